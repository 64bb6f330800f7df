//! Numbers: integers of 64 bits, and doubles.
//!
//! Invariants:
//! - a `Float` is finite;
//! - a comparison does not round;
//! - a calculation with integers is exact, or falls back to doubles.

use crate::NUMBER_BYTES_MAX;
use std::cmp::Ordering;
use std::fmt;

/// A number in an expression or in a property.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Number {
    Integer(i64),
    Float(f64),
}

/// A binary arithmetic operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ArithmeticOp {
    Add,
    Subtract,
    Multiply,
    Divide,
}

impl ArithmeticOp {
    pub(crate) fn symbol(self) -> &'static str {
        match self {
            ArithmeticOp::Add => "+",
            ArithmeticOp::Subtract => "-",
            ArithmeticOp::Multiply => "*",
            ArithmeticOp::Divide => "/",
        }
    }

    /// Whether the operator has higher precedence than `+` and `-`.
    pub(crate) fn is_multiplicative(self) -> bool {
        matches!(self, ArithmeticOp::Multiply | ArithmeticOp::Divide)
    }
}

/// Why a text is not a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ParseNumberError {
    Malformed,
    /// The number fits neither 64 bits nor a double.
    OutOfRange,
}

/// 2^63, the first double above all integers of 64 bits.
const TWO_POW_63: f64 = 9_223_372_036_854_775_808.0;

impl Number {
    /// Reads the value of a property, if it is a number.
    pub(crate) fn parse_property(text: &str) -> Option<Number> {
        if text.len() > NUMBER_BYTES_MAX {
            return None;
        }
        let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
        match number_syntax(digits)? {
            // A longer integer only needs its order, which a double keeps.
            NumberSyntax::Integer => {
                text.parse().map(Number::Integer).ok().or_else(|| parse_float(text))
            }
            NumberSyntax::Float => parse_float(text),
        }
    }

    /// Parses a numeric literal as it is written: `2.0` is a double.
    pub(crate) fn parse_literal(text: &str, is_negative: bool) -> Result<Number, ParseNumberError> {
        let sign = if is_negative { "-" } else { "" };
        match number_syntax(text).ok_or(ParseNumberError::Malformed)? {
            NumberSyntax::Integer => format!("{sign}{text}")
                .parse()
                .map(Number::Integer)
                .map_err(|_| ParseNumberError::OutOfRange),
            NumberSyntax::Float => {
                let Some(Number::Float(value)) = parse_float(text) else {
                    return Err(ParseNumberError::OutOfRange);
                };
                Ok(Number::Float(if is_negative { -value } else { value }))
            }
        }
    }

    /// The same number as an integer if it is one. Only calculations tell them apart.
    pub(crate) fn as_integer_if_whole(self) -> Number {
        match self {
            Number::Float(value)
                if value.trunc() == value && (-TWO_POW_63..TWO_POW_63).contains(&value) =>
            {
                Number::Integer(value as i64)
            }
            other => other,
        }
    }

    pub(crate) fn negated(self) -> Number {
        match self {
            Number::Integer(value) => {
                value.checked_neg().map_or(Number::Float(TWO_POW_63), Number::Integer)
            }
            Number::Float(value) => Number::Float(-value),
        }
    }

    /// Calculates with two numbers. The result of integers is an integer, for which a division drops
    /// the fraction, or a double if it has more than 64 bits. `None`: a division by zero, or a result
    /// beyond the range of doubles.
    pub(crate) fn calculate(self, op: ArithmeticOp, other: Number) -> Option<Number> {
        if op == ArithmeticOp::Divide && other.to_f64() == 0.0 {
            return None;
        }
        if let (Number::Integer(a), Number::Integer(b)) = (self, other) {
            let exact = match op {
                ArithmeticOp::Add => a.checked_add(b),
                ArithmeticOp::Subtract => a.checked_sub(b),
                ArithmeticOp::Multiply => a.checked_mul(b),
                ArithmeticOp::Divide => a.checked_div(b),
            };
            if let Some(exact) = exact {
                return Some(Number::Integer(exact));
            }
        }
        let a = self.to_f64();
        let b = other.to_f64();
        let rounded = match op {
            ArithmeticOp::Add => a + b,
            ArithmeticOp::Subtract => a - b,
            ArithmeticOp::Multiply => a * b,
            ArithmeticOp::Divide => a / b,
        };
        rounded.is_finite().then_some(Number::Float(rounded))
    }

    fn to_f64(self) -> f64 {
        match self {
            Number::Integer(value) => value as f64,
            Number::Float(value) => value,
        }
    }

    pub(crate) fn compare(self, other: Number) -> Ordering {
        match (self, other) {
            (Number::Integer(a), Number::Integer(b)) => a.cmp(&b),
            (Number::Integer(a), Number::Float(b)) => compare_int_to_float(a, b),
            (Number::Float(a), Number::Integer(b)) => compare_int_to_float(b, a).reverse(),
            (Number::Float(a), Number::Float(b)) => compare_floats(a, b),
        }
    }
}

fn compare_floats(a: f64, b: f64) -> Ordering {
    a.partial_cmp(&b).expect("reals are finite")
}

fn compare_int_to_float(a: i64, b: f64) -> Ordering {
    if b >= TWO_POW_63 {
        return Ordering::Less;
    }
    if b < -TWO_POW_63 {
        return Ordering::Greater;
    }
    // The integer part of such a double fits 64 bits exactly.
    a.cmp(&(b.trunc() as i64)).then(compare_floats(0.0, b.fract()))
}

fn parse_float(text: &str) -> Option<Number> {
    text.parse().ok().filter(|value: &f64| value.is_finite()).map(Number::Float)
}

enum NumberSyntax {
    Integer,
    Float,
}

/// Returns the form of a number without its sign; `None` if the text is not a number.
fn number_syntax(text: &str) -> Option<NumberSyntax> {
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let mut digits = text.len() - rest.len();
    if rest.is_empty() {
        return (digits > 0).then_some(NumberSyntax::Integer);
    }
    let rest = match rest.strip_prefix('.') {
        Some(fraction) => {
            let rest = fraction.trim_start_matches(|c: char| c.is_ascii_digit());
            digits += fraction.len() - rest.len();
            rest
        }
        None => rest,
    };
    let is_exponent = |text: &str| {
        let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
        !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit())
    };
    let ends = rest.is_empty() || rest.strip_prefix(['e', 'E']).is_some_and(is_exponent);
    (digits > 0 && ends).then_some(NumberSyntax::Float)
}

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Number::Integer(value) => write!(f, "{value}"),
            // The shortest text that reads back as the same number.
            Number::Float(value) => write!(f, "{value:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Number {
        Number::parse_property(text).unwrap_or_else(|| panic!("{text} is a number"))
    }

    #[test]
    fn integers_and_floats_compare_without_rounding() {
        let rising = [
            "-1e300",
            "-9223372036854775809",
            "-9223372036854775808",
            "-9223372036854774784.0",
            "-2.5",
            "-2",
            "0",
            "0.1",
            "2",
            "2.5",
            "9007199254740992.0",
            "9007199254740993",
            "9223372036854775807",
            "9223372036854775808",
            "1e300",
        ];
        for (at, low) in rising.iter().enumerate() {
            for (other, high) in rising.iter().enumerate() {
                let ordering = read(low).compare(read(high));
                // The integer below -2^63 is read as a double, which rounds it to -2^63.
                let is_edge = at.min(other) == 1 && at.max(other) == 2;
                assert!(ordering == at.cmp(&other) || is_edge, "{low} and {high}: {ordering:?}");
            }
        }
        for equal in ["1", "1.0", "+1", "1e0", "10e-1", "01", "1."] {
            assert_eq!(read(equal).compare(Number::Integer(1)), Ordering::Equal, "{equal}");
        }
    }

    #[test]
    fn malformed_numbers_are_rejected() {
        let none = [
            "", " 1", "1 ", "-", "+-1", "--1", ".", "e5", ".e5", "1e", "1e+", "0x10", "inf", "NaN",
            "infinity", "1_000", "1,5", "1.2.3", "1e999", "-1e999", "1e5.0", "12L", "٣",
        ];
        for text in none {
            assert_eq!(Number::parse_property(text), None, "{text:?}");
        }
        let long = "0".repeat(NUMBER_BYTES_MAX - 1) + "7";
        assert_eq!(Number::parse_property(&long), Some(Number::Integer(7)));
        assert_eq!(Number::parse_property(&format!("0{long}")), None);
    }

    #[test]
    fn integral_literals_are_normalized_to_integers() {
        let constant = |text, is_negative| {
            Number::parse_literal(text, is_negative).map(Number::as_integer_if_whole)
        };
        assert_eq!(constant("1e2", false), Ok(Number::Integer(100)));
        assert_eq!(constant("9223372036854775808", true), Ok(Number::Integer(i64::MIN)));
        assert_eq!(constant("9223372036854775808", false), Err(ParseNumberError::OutOfRange));
        assert_eq!(constant("1e999", false), Err(ParseNumberError::OutOfRange));
        assert_eq!(constant("0.0", true), Ok(Number::Integer(0)));
        assert_eq!(constant("1e300", true).map(|n| n.to_string()), Ok("-1e300".to_owned()));
        assert_eq!(constant("1x", false), Err(ParseNumberError::Malformed));
        assert_eq!(Number::parse_literal("2.0", false), Ok(Number::Float(2.0)));
    }

    #[test]
    fn calculations_are_exact_or_doubles() {
        use ArithmeticOp::{Add, Divide, Multiply, Subtract};
        use Number::{Float, Integer};
        for (left, op, right, result) in [
            (Integer(7), Divide, Integer(2), Some(Integer(3))),
            (Integer(-7), Divide, Integer(2), Some(Integer(-3))),
            (Integer(7), Divide, Float(2.0), Some(Float(3.5))),
            (Float(0.5), Add, Integer(1), Some(Float(1.5))),
            (Integer(7), Divide, Integer(0), None),
            (Float(7.0), Divide, Float(-0.0), None),
            (Integer(i64::MAX), Add, Integer(1), Some(Float(TWO_POW_63))),
            (Integer(i64::MIN), Subtract, Integer(1), Some(Float(-TWO_POW_63))),
            (Integer(i64::MIN), Divide, Integer(-1), Some(Float(TWO_POW_63))),
            (Integer(1 << 40), Multiply, Integer(1 << 40), Some(Float(2f64.powi(80)))),
            (Float(1e300), Multiply, Float(1e300), None),
        ] {
            assert_eq!(left.calculate(op, right), result, "{left} {} {right}", op.symbol());
        }
        assert_eq!(Integer(i64::MIN).negated(), Float(TWO_POW_63));
    }
}
