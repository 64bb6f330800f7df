//! Numbers: integers of 64 bits, and doubles.
//!
//! Invariants:
//! - a `Real` is finite;
//! - a comparison does not round;
//! - a calculation with integers is exact, or is one with doubles.

use crate::NUMBER_BYTES_MAX;
use std::cmp::Ordering;
use std::fmt;

/// A number in an expression or in a property.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Number {
    Whole(i64),
    Real(f64),
}

/// What is calculated from two numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
}

impl Operator {
    pub(crate) fn symbol(self) -> &'static str {
        match self {
            Operator::Add => "+",
            Operator::Subtract => "-",
            Operator::Multiply => "*",
            Operator::Divide => "/",
        }
    }

    /// Whether it binds closer than a sum.
    pub(crate) fn is_product(self) -> bool {
        matches!(self, Operator::Multiply | Operator::Divide)
    }
}

/// Why a text is not a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NotANumber {
    Malformed,
    /// It is a number that fits neither 64 bits nor a double.
    Range,
}

/// 2^63, the first double above all integers of 64 bits.
const ABOVE: f64 = 9_223_372_036_854_775_808.0;

impl Number {
    /// Reads the value of a property, if it is a number.
    pub(crate) fn read(text: &str) -> Option<Number> {
        if text.len() > NUMBER_BYTES_MAX {
            return None;
        }
        let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
        match shape(digits)? {
            // A longer integer only needs its order, which a double keeps.
            Shape::Whole => text.parse().map(Number::Whole).ok().or_else(|| real(text)),
            Shape::Real => real(text),
        }
    }

    /// Reads a number of an expression as it is written: `2.0` is a double.
    pub(crate) fn written(text: &str, is_negative: bool) -> Result<Number, NotANumber> {
        let sign = if is_negative { "-" } else { "" };
        match shape(text).ok_or(NotANumber::Malformed)? {
            Shape::Whole => {
                format!("{sign}{text}").parse().map(Number::Whole).map_err(|_| NotANumber::Range)
            }
            Shape::Real => {
                let Some(Number::Real(value)) = real(text) else { return Err(NotANumber::Range) };
                Ok(Number::Real(if is_negative { -value } else { value }))
            }
        }
    }

    /// The same number as an integer if it is one. Only calculations tell them apart.
    pub(crate) fn plain(self) -> Number {
        match self {
            Number::Real(value) if value.trunc() == value && (-ABOVE..ABOVE).contains(&value) => {
                Number::Whole(value as i64)
            }
            other => other,
        }
    }

    pub(crate) fn negated(self) -> Number {
        match self {
            Number::Whole(value) => value.checked_neg().map_or(Number::Real(ABOVE), Number::Whole),
            Number::Real(value) => Number::Real(-value),
        }
    }

    /// Calculates with two numbers. The result of integers is an integer, for which a division drops
    /// the fraction, or a double if it has more than 64 bits. `None`: a division by zero, or a result
    /// beyond the range of doubles.
    pub(crate) fn calculate(self, by: Operator, other: Number) -> Option<Number> {
        if by == Operator::Divide && other.real() == 0.0 {
            return None;
        }
        if let (Number::Whole(a), Number::Whole(b)) = (self, other) {
            let exact = match by {
                Operator::Add => a.checked_add(b),
                Operator::Subtract => a.checked_sub(b),
                Operator::Multiply => a.checked_mul(b),
                Operator::Divide => a.checked_div(b),
            };
            if let Some(exact) = exact {
                return Some(Number::Whole(exact));
            }
        }
        let (a, b) = (self.real(), other.real());
        let rounded = match by {
            Operator::Add => a + b,
            Operator::Subtract => a - b,
            Operator::Multiply => a * b,
            Operator::Divide => a / b,
        };
        rounded.is_finite().then_some(Number::Real(rounded))
    }

    fn real(self) -> f64 {
        match self {
            Number::Whole(value) => value as f64,
            Number::Real(value) => value,
        }
    }

    pub(crate) fn compare(self, other: Number) -> Ordering {
        match (self, other) {
            (Number::Whole(a), Number::Whole(b)) => a.cmp(&b),
            (Number::Whole(a), Number::Real(b)) => whole_with_real(a, b),
            (Number::Real(a), Number::Whole(b)) => whole_with_real(b, a).reverse(),
            (Number::Real(a), Number::Real(b)) => order(a, b),
        }
    }
}

fn order(a: f64, b: f64) -> Ordering {
    a.partial_cmp(&b).expect("reals are finite")
}

fn whole_with_real(a: i64, b: f64) -> Ordering {
    if b >= ABOVE {
        return Ordering::Less;
    }
    if b < -ABOVE {
        return Ordering::Greater;
    }
    // The integer part of such a double fits 64 bits exactly.
    a.cmp(&(b.trunc() as i64)).then(order(0.0, b.fract()))
}

fn real(text: &str) -> Option<Number> {
    text.parse().ok().filter(|value: &f64| value.is_finite()).map(Number::Real)
}

enum Shape {
    Whole,
    Real,
}

/// Returns the form of a number without its sign; `None` if the text is not a number.
fn shape(text: &str) -> Option<Shape> {
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let mut digits = text.len() - rest.len();
    if rest.is_empty() {
        return (digits > 0).then_some(Shape::Whole);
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
    (digits > 0 && ends).then_some(Shape::Real)
}

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Number::Whole(value) => write!(f, "{value}"),
            // The shortest text that reads back as the same number.
            Number::Real(value) => write!(f, "{value:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Number {
        Number::read(text).unwrap_or_else(|| panic!("{text} is a number"))
    }

    #[test]
    fn whole_and_real_compare_without_rounding() {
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
            assert_eq!(read(equal).compare(Number::Whole(1)), Ordering::Equal, "{equal}");
        }
    }

    #[test]
    fn what_is_no_number() {
        let none = [
            "", " 1", "1 ", "-", "+-1", "--1", ".", "e5", ".e5", "1e", "1e+", "0x10", "inf", "NaN",
            "infinity", "1_000", "1,5", "1.2.3", "1e999", "-1e999", "1e5.0", "12L", "٣",
        ];
        for text in none {
            assert_eq!(Number::read(text), None, "{text:?}");
        }
        let long = "0".repeat(NUMBER_BYTES_MAX - 1) + "7";
        assert_eq!(Number::read(&long), Some(Number::Whole(7)));
        assert_eq!(Number::read(&format!("0{long}")), None);
    }

    #[test]
    fn constants_are_whole_where_they_can_be() {
        let constant = |text, is_negative| Number::written(text, is_negative).map(Number::plain);
        assert_eq!(constant("1e2", false), Ok(Number::Whole(100)));
        assert_eq!(constant("9223372036854775808", true), Ok(Number::Whole(i64::MIN)));
        assert_eq!(constant("9223372036854775808", false), Err(NotANumber::Range));
        assert_eq!(constant("1e999", false), Err(NotANumber::Range));
        assert_eq!(constant("0.0", true), Ok(Number::Whole(0)));
        assert_eq!(constant("1e300", true).map(|n| n.to_string()), Ok("-1e300".to_owned()));
        assert_eq!(constant("1x", false), Err(NotANumber::Malformed));
        assert_eq!(Number::written("2.0", false), Ok(Number::Real(2.0)));
    }

    #[test]
    fn calculations_are_exact_or_doubles() {
        use Number::{Real, Whole};
        use Operator::{Add, Divide, Multiply, Subtract};
        for (left, by, right, result) in [
            (Whole(7), Divide, Whole(2), Some(Whole(3))),
            (Whole(-7), Divide, Whole(2), Some(Whole(-3))),
            (Whole(7), Divide, Real(2.0), Some(Real(3.5))),
            (Real(0.5), Add, Whole(1), Some(Real(1.5))),
            (Whole(7), Divide, Whole(0), None),
            (Real(7.0), Divide, Real(-0.0), None),
            (Whole(i64::MAX), Add, Whole(1), Some(Real(ABOVE))),
            (Whole(i64::MIN), Subtract, Whole(1), Some(Real(-ABOVE))),
            (Whole(i64::MIN), Divide, Whole(-1), Some(Real(ABOVE))),
            (Whole(1 << 40), Multiply, Whole(1 << 40), Some(Real(2f64.powi(80)))),
            (Real(1e300), Multiply, Real(1e300), None),
        ] {
            assert_eq!(left.calculate(by, right), result, "{left} {} {right}", by.symbol());
        }
        assert_eq!(Whole(i64::MIN).negated(), Real(ABOVE));
    }
}
