//! A model of expressions for tests: a tree, its evaluation, and its many spellings.
//!
//! Nothing here is shared with the crate. Truth is -1, 0 or 1, so that AND is the minimum and OR
//! the maximum, and numbers are compared digit by digit.

#![allow(clippy::unwrap_used)] // A failure here is the test's.
#![allow(dead_code, unreachable_pub, reason = "each test uses a part of it")]

use std::cmp::Ordering;

/// Random numbers that depend only on the seed.
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 11
    }

    pub fn below(&mut self, end: usize) -> usize {
        (self.next() % end as u64) as usize
    }

    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    pub fn once_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }
}

/// A property's name, and its spelling in an expression.
pub type PropertyNameAndSpelling = (&'static str, &'static str);

pub const NAMES: [PropertyNameAndSpelling; 6] = [
    ("a", "a"),
    ("b", "\"b\""),
    ("TAGS", "TAGS"),
    ("x.y$_1", "x.y$_1"),
    ("order-id", "\"order-id\""),
    ("in", "\"in\""),
];

/// Values of properties, and strings in expressions.
pub const TEXTS: [&str; 23] = [
    "",
    "x",
    "xy",
    "it's",
    "it''s",
    "true",
    "FALSE",
    "tRuE",
    "null",
    "1",
    "1.0",
    "-2.5",
    "1.5",
    "+3",
    "1e2",
    " 1",
    "9007199254740993",
    "9007199254740992.0",
    "9223372036854775808",
    "1e400",
    ".",
    "ä€😀",
    "yx",
];

/// Constants and their spellings.
pub const NUMBERS: [&str; 16] = [
    "1",
    "01",
    "1.0",
    "-2.5",
    "-2",
    "1.5",
    "-25e-1",
    "+3",
    "1e2",
    "100L",
    "9007199254740992",
    "9007199254740993",
    "9007199254740992.0",
    "-9223372036854775808",
    "1e300",
    ".5",
];

#[derive(Debug, Clone, Copy)]
pub enum ModelValue {
    Property(PropertyNameAndSpelling),
    Number(&'static str),
    Text(&'static str),
    Bool(bool),
    /// A sign and its operand. Operands are leaked, so that values can be copied.
    Unary(char, &'static ModelValue),
    Binary(&'static ModelValue, char, &'static ModelValue),
}

#[derive(Debug, Clone)]
pub enum ModelExpr {
    Or(Box<ModelExpr>, Box<ModelExpr>),
    And(Box<ModelExpr>, Box<ModelExpr>),
    Not(Box<ModelExpr>),
    Compare(ModelValue, &'static str, ModelValue),
    Between(ModelValue, bool, ModelValue, ModelValue),
    In(PropertyNameAndSpelling, bool, Vec<&'static str>),
    Substring(PropertyNameAndSpelling, bool, &'static str, &'static str),
    /// Characters, and whether each is a wildcard.
    Like(PropertyNameAndSpelling, bool, Vec<(char, bool)>),
    InNumbers(ModelValue, bool, Vec<ModelValue>),
    IsNull(PropertyNameAndSpelling, bool),
    BareValue(ModelValue),
}

pub fn random_expr(random: &mut Random, depth: usize) -> ModelExpr {
    let inner = |random: &mut Random| Box::new(random_expr(random, depth - 1));
    match random.below(if depth == 0 { 8 } else { 14 }) {
        12 | 13 => ModelExpr::Or(inner(random), inner(random)),
        8 | 9 => ModelExpr::And(inner(random), inner(random)),
        10 | 11 => ModelExpr::Not(inner(random)),
        0 => ModelExpr::BareValue(match random.below(3) {
            0 => ModelValue::Bool(random.once_in(2)),
            _ => ModelValue::Property(random.pick(&NAMES)),
        }),
        6 => {
            let pieces = (0..random.below(5)).map(|_| match random.below(6) {
                0 | 1 => ('%', true),
                2 => ('_', true),
                _ => (random.pick(&['x', 'y', '\'', '1', '.', '%', '_', '\\', '€']), false),
            });
            let pieces = pieces.collect();
            ModelExpr::Like(random.pick(&NAMES), random.once_in(2), pieces)
        }
        7 => {
            let numbers = (0..=random.below(2)).map(|_| random_numeric(random)).collect();
            ModelExpr::InNumbers(random_numeric(random), random.once_in(2), numbers)
        }
        1 => ModelExpr::IsNull(random.pick(&NAMES), random.once_in(2)),
        2 => {
            let keyword = random.pick(&["CONTAINS", "STARTSWITH", "ENDSWITH"]);
            ModelExpr::Substring(
                random.pick(&NAMES),
                random.once_in(2),
                keyword,
                random.pick(&TEXTS),
            )
        }
        3 => {
            let texts = (0..=random.below(4)).map(|_| random.pick(&TEXTS)).collect();
            ModelExpr::In(random.pick(&NAMES), random.once_in(2), texts)
        }
        4 => random_between(random),
        _ => random_comparison(random),
    }
}

fn random_numeric(random: &mut Random) -> ModelValue {
    let depth = if random.once_in(4) { 1 + random.below(3) } else { 0 };
    random_arithmetic(random, depth)
}

fn random_arithmetic(random: &mut Random, depth: usize) -> ModelValue {
    let mut inner = || -> &'static ModelValue {
        let depth = random.below(depth.max(1));
        Box::leak(Box::new(random_arithmetic(random, depth)))
    };
    if depth > 0 {
        let left = inner();
        let right = inner();
        return match random.below(6) {
            0 => ModelValue::Unary('-', left),
            1 => ModelValue::Unary('+', left),
            _ => ModelValue::Binary(left, random.pick(&['+', '-', '*', '/']), right),
        };
    }
    if random.once_in(2) {
        ModelValue::Property(random.pick(&NAMES))
    } else {
        ModelValue::Number(random.pick(&NUMBERS))
    }
}

fn random_between(random: &mut Random) -> ModelExpr {
    let mut low = random_numeric(random);
    let mut high = random_numeric(random);
    let constant = |value| evaluate_number(value, &ModelMessage::new());
    if let (Some(a), Some(b)) = (constant(low), constant(high))
        && compare_decimals(a.digits(), b.digits()) == Ordering::Greater
    {
        (low, high) = (high, low);
    }
    ModelExpr::Between(random_numeric(random), random.once_in(2), low, high)
}

fn random_comparison(random: &mut Random) -> ModelExpr {
    if random.once_in(2) {
        let order = random.pick(&["<", "<=", ">", ">=", "=", "<>"]);
        return ModelExpr::Compare(random_numeric(random), order, random_numeric(random));
    }
    let property = ModelValue::Property(random.pick(&NAMES));
    let constant = match random.below(3) {
        0 => ModelValue::Bool(random.once_in(2)),
        1 => ModelValue::Number(random.pick(&NUMBERS)),
        _ => ModelValue::Text(random.pick(&TEXTS)),
    };
    let equal = random.pick(&["=", "<>"]);
    match random.below(5) {
        0 => ModelExpr::Compare(constant, equal, property),
        1 => match constant {
            ModelValue::Text(_) => {
                ModelExpr::Compare(constant, equal, ModelValue::Text(random.pick(&TEXTS)))
            }
            ModelValue::Bool(_) => {
                ModelExpr::Compare(constant, equal, ModelValue::Bool(random.once_in(2)))
            }
            _ => ModelExpr::Compare(constant, equal, ModelValue::Number(random.pick(&NUMBERS))),
        },
        _ => ModelExpr::Compare(property, equal, constant),
    }
}

/// The names and values of a message's properties.
pub type ModelMessage = Vec<(&'static str, &'static str)>;

pub fn random_message(random: &mut Random) -> ModelMessage {
    let mut message = ModelMessage::new();
    for (name, _) in NAMES {
        if !random.once_in(4) {
            message.push((name, random.pick(&TEXTS)));
        }
    }
    message
}

/// Evaluates an expression for a message: -1 false, 0 unknown, 1 true.
pub fn evaluate(tree: &ModelExpr, message: &ModelMessage) -> i8 {
    let sign = |negated: bool, truth: i8| if negated { -truth } else { truth };
    match tree {
        ModelExpr::Or(a, b) => evaluate(a, message).max(evaluate(b, message)),
        ModelExpr::And(a, b) => evaluate(a, message).min(evaluate(b, message)),
        ModelExpr::Not(a) => -evaluate(a, message),
        ModelExpr::BareValue(ModelValue::Property(name)) => {
            property_value(message, *name).map_or(0, parse_truth)
        }
        ModelExpr::BareValue(ModelValue::Bool(is)) => {
            if *is {
                1
            } else {
                -1
            }
        }
        ModelExpr::BareValue(_) => unreachable!("not made"),
        ModelExpr::IsNull((name, _), negated) => {
            let has = message.iter().any(|(key, _)| key == name);
            sign(*negated, if has { -1 } else { 1 })
        }
        ModelExpr::Substring(name, negated, keyword, text) => {
            match property_value(message, *name) {
                None => 0,
                Some(value) => {
                    let at = value.windows(text.len().max(1)).position(|w| w == text.as_bytes());
                    let is = match *keyword {
                        _ if text.is_empty() => true,
                        "CONTAINS" => at.is_some(),
                        "STARTSWITH" => at == Some(0),
                        _ => {
                            let from = value.len().checked_sub(text.len());
                            from.is_some_and(|from| value[from..] == *text.as_bytes())
                        }
                    };
                    sign(*negated, if is { 1 } else { -1 })
                }
            }
        }
        ModelExpr::Like(name, negated, pattern) => match property_value(message, *name) {
            None => 0,
            Some(value) => {
                let value: Vec<char> = std::str::from_utf8(value).unwrap().chars().collect();
                sign(*negated, if is_like(&value, pattern) { 1 } else { -1 })
            }
        },
        ModelExpr::InNumbers(value, negated, numbers) => {
            let equal = |number: &ModelValue| {
                let number = ModelValue::Unary('+', Box::leak(Box::new(*number)));
                evaluate(&ModelExpr::Compare(*value, "=", number), message)
            };
            sign(*negated, numbers.iter().map(equal).max().unwrap())
        }
        ModelExpr::In(name, negated, texts) => {
            let equal = |text: &&'static str| {
                let property = ModelValue::Property(*name);
                let text = ModelValue::Text(text);
                evaluate(&ModelExpr::Compare(property, "=", text), message)
            };
            sign(*negated, texts.iter().map(equal).max().unwrap())
        }
        ModelExpr::Between(value, negated, low, high) => {
            let above = evaluate(&ModelExpr::Compare(*value, ">=", *low), message);
            let below = evaluate(&ModelExpr::Compare(*value, "<=", *high), message);
            sign(*negated, above.min(below))
        }
        ModelExpr::Compare(left, op, right) => evaluate_comparison(*left, op, *right, message),
    }
}

fn is_like(value: &[char], pattern: &[(char, bool)]) -> bool {
    match pattern.split_first() {
        None => value.is_empty(),
        Some((('%', true), rest)) => (0..=value.len()).any(|from| is_like(&value[from..], rest)),
        Some(((c, is_wildcard), rest)) => {
            let first = value.first();
            first.is_some_and(|first| *is_wildcard || first == c) && is_like(&value[1..], rest)
        }
    }
}

/// A number in a calculation.
#[derive(Debug, Clone, Copy)]
enum ModelNumber {
    Integer(i128),
    Float(f64),
}

impl ModelNumber {
    fn digits(self) -> DecimalDigits {
        match self {
            ModelNumber::Integer(whole) => digits_of(&format!("{whole}.0")),
            ModelNumber::Float(real) => digits_of(&format!("{real:.1074}")),
        }
    }
}

/// Evaluates a numeric value. `None` is unknown.
fn evaluate_number(operand: ModelValue, message: &ModelMessage) -> Option<ModelNumber> {
    let real = |size| match size {
        ModelNumber::Integer(whole) => whole as f64,
        ModelNumber::Float(real) => real,
    };
    let read = |text: &str| {
        parse_decimal(text)?;
        let text = text.trim_end_matches('L');
        let whole = text.parse::<i64>().map(|whole| ModelNumber::Integer(whole.into()));
        whole.ok().or_else(|| text.parse().ok().map(ModelNumber::Float))
    };
    match operand {
        ModelValue::Property(name) => {
            read(std::str::from_utf8(property_value(message, name)?).unwrap())
        }
        ModelValue::Number(text) => read(text),
        ModelValue::Text(_) | ModelValue::Bool(_) => unreachable!("not made"),
        ModelValue::Unary(sign, operand) => {
            let zero = ModelNumber::Integer(0);
            match (evaluate_number(*operand, message)?, sign) {
                (operand, '+') => Some(operand),
                (ModelNumber::Float(real), _) => Some(ModelNumber::Float(-real)),
                (operand, _) => apply_operator(zero, '-', operand, real),
            }
        }
        ModelValue::Binary(left, op, right) => apply_operator(
            evaluate_number(*left, message)?,
            op,
            evaluate_number(*right, message)?,
            real,
        ),
    }
}

fn apply_operator(
    left: ModelNumber,
    op: char,
    right: ModelNumber,
    real: impl Fn(ModelNumber) -> f64,
) -> Option<ModelNumber> {
    let a = real(left);
    let b = real(right);
    if let (ModelNumber::Integer(a), ModelNumber::Integer(b)) = (left, right) {
        let exact = match op {
            '+' => a + b,
            '-' => a - b,
            '*' => a * b,
            _ => a.checked_div(b)?,
        };
        if i64::try_from(exact).is_ok() {
            return Some(ModelNumber::Integer(exact));
        }
    }
    let rounded = match op {
        '+' => a + b,
        '-' => a - b,
        '*' => a * b,
        _ => a / b,
    };
    (rounded.is_finite() && (op != '/' || b != 0.0)).then_some(ModelNumber::Float(rounded))
}

fn property_value(message: &ModelMessage, (name, _): PropertyNameAndSpelling) -> Option<&[u8]> {
    message.iter().find(|(key, _)| *key == name).map(|(_, value)| value.as_bytes())
}

fn parse_truth(text: &[u8]) -> i8 {
    match text.to_ascii_uppercase().as_slice() {
        b"TRUE" => 1,
        b"FALSE" => -1,
        _ => 0,
    }
}

fn evaluate_comparison(
    left: ModelValue,
    op: &str,
    right: ModelValue,
    message: &ModelMessage,
) -> i8 {
    let is_one_of = |wanted: fn(&ModelValue) -> bool| wanted(&left) || wanted(&right);
    let equality = |equal: bool| if equal == (op == "=") { 1 } else { -1 };
    if is_one_of(|v| matches!(v, ModelValue::Bool(_))) {
        let truth = |v: ModelValue| match v {
            ModelValue::Bool(is) => {
                if is {
                    1
                } else {
                    -1
                }
            }
            ModelValue::Property(name) => property_value(message, name).map_or(0, parse_truth),
            _ => unreachable!("not made"),
        };
        let left = truth(left);
        let right = truth(right);
        return if left * right == 0 { 0 } else { equality(left == right) };
    }
    let is_calculated =
        |v: &ModelValue| matches!(v, ModelValue::Unary(..) | ModelValue::Binary(..));
    if is_calculated(&left) || is_calculated(&right) {
        let (Some(left), Some(right)) =
            (evaluate_number(left, message), evaluate_number(right, message))
        else {
            return 0;
        };
        return truth_of_ordering(compare_decimals(left.digits(), right.digits()), op);
    }
    let has_number = is_one_of(|v| matches!(v, ModelValue::Number(_)));
    let text = |v: ModelValue| match v {
        ModelValue::Property(name) => {
            property_value(message, name).map(|v| String::from_utf8(v.to_vec()).unwrap())
        }
        ModelValue::Text(text) | ModelValue::Number(text) => {
            Some(text.trim_end_matches('L').to_owned())
        }
        ModelValue::Bool(_) | ModelValue::Unary(..) | ModelValue::Binary(..) => {
            unreachable!("seen above")
        }
    };
    let (Some(left), Some(right)) = (text(left), text(right)) else { return 0 };
    if !has_number && (op == "=" || op == "<>") {
        return equality(left == right);
    }
    let (Some(left), Some(right)) = (parse_decimal(&left), parse_decimal(&right)) else { return 0 };
    truth_of_ordering(compare_decimals(left, right), op)
}

fn truth_of_ordering(order: Ordering, op: &str) -> i8 {
    let is = match op {
        "=" => order == Ordering::Equal,
        "<>" => order != Ordering::Equal,
        "<" => order == Ordering::Less,
        "<=" => order != Ordering::Greater,
        ">" => order == Ordering::Greater,
        _ => order != Ordering::Less,
    };
    if is { 1 } else { -1 }
}

/// The exact value of a number: its sign and the digits of its integer part and fraction.
pub fn parse_decimal(text: &str) -> Option<DecimalDigits> {
    let text = text.trim_end_matches('L');
    let digits: Vec<char> = text.chars().collect();
    let is_written = digits.iter().all(|c| c.is_ascii_digit() || "+-.eE".contains(*c));
    let real: f64 = text.parse().ok().filter(|f: &f64| f.is_finite() && is_written)?;
    let is_whole = digits.iter().skip(1).all(char::is_ascii_digit) && digits[0] != '.';
    let exact = match text.parse::<i64>() {
        Ok(whole) if is_whole => format!("{whole}.0"),
        _ => format!("{real:.150}"),
    };
    Some(digits_of(&exact))
}

/// An exact decimal number, without leading or trailing zeros.
pub struct DecimalDigits {
    is_negative: bool,
    whole: String,
    fraction: String,
}

fn digits_of(exact: &str) -> DecimalDigits {
    let (is_negative, exact) = match exact.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, exact),
    };
    let (whole, fraction) = exact.split_once('.').unwrap();
    let whole = whole.trim_start_matches('0');
    let fraction = fraction.trim_end_matches('0');
    let is_zero = whole.is_empty() && fraction.is_empty();
    DecimalDigits {
        is_negative: is_negative && !is_zero,
        whole: whole.to_owned(),
        fraction: fraction.to_owned(),
    }
}

pub fn compare_decimals(a: DecimalDigits, b: DecimalDigits) -> Ordering {
    if a.is_negative != b.is_negative {
        return if a.is_negative { Ordering::Less } else { Ordering::Greater };
    }
    let whole = a.whole.len().cmp(&b.whole.len()).then(a.whole.cmp(&b.whole));
    let magnitude = whole.then(a.fraction.cmp(&b.fraction));
    if a.is_negative { magnitude.reverse() } else { magnitude }
}

/// Returns a random spelling of an expression.
pub fn random_spelling(tree: &ModelExpr, random: &mut Random) -> String {
    let mut text = String::new();
    write_expr(tree, 0, random, &mut text);
    text
}

/// Writes an expression. `level` is 0 within OR or at the top, 1 within AND, and 2 after NOT.
fn write_expr(tree: &ModelExpr, level: u8, random: &mut Random, out: &mut String) {
    let own = match tree {
        ModelExpr::Or(..) => 0,
        ModelExpr::And(..) => 1,
        _ => 2,
    };
    let parentheses = own < level || random.once_in(8);
    let level = if parentheses { 0 } else { level };
    out.push_str(if parentheses { "(" } else { "" });
    let not = |negated: bool| if negated { "NOT" } else { "" };
    match tree {
        ModelExpr::Or(a, b) => {
            write_expr(a, 0, random, out);
            render_keyword("OR", random, out);
            write_expr(b, 0, random, out);
        }
        ModelExpr::And(a, b) => {
            write_expr(a, 1, random, out);
            render_keyword("AND", random, out);
            write_expr(b, 1, random, out);
        }
        ModelExpr::Not(a) => {
            render_keyword("NOT", random, out);
            write_expr(a, level.max(2), random, out);
        }
        ModelExpr::BareValue(value) => write_value(*value, random, out),
        ModelExpr::IsNull((_, name), negated) => {
            out.push_str(name);
            render_keyword("IS", random, out);
            render_keyword(not(*negated), random, out);
            render_keyword("NULL", random, out);
        }
        ModelExpr::Substring((_, name), negated, keyword, text) => {
            out.push_str(name);
            render_keyword(not(*negated), random, out);
            render_keyword(keyword, random, out);
            write_value(ModelValue::Text(text), random, out);
        }
        ModelExpr::Like((_, name), negated, pattern) => {
            out.push_str(name);
            render_keyword(not(*negated), random, out);
            render_keyword("LIKE", random, out);
            let needs_escape = |(c, is_wildcard): &(char, bool)| !is_wildcard && "%_".contains(*c);
            let has_escape = pattern.iter().any(needs_escape) || random.once_in(4);
            let escape = has_escape.then_some(random.pick(&['!', '\\', 'x', '€']));
            let mut text = String::new();
            for (c, is_wildcard) in pattern {
                let is_escaped = !is_wildcard && (Some(*c) == escape || "%_".contains(*c));
                text.extend(escape.filter(|_| is_escaped));
                text.push(*c);
            }
            out.push_str(&format!("'{}'", text.replace('\'', "''")));
            if let Some(escape) = escape {
                render_keyword("ESCAPE", random, out);
                out.push_str(&format!("'{escape}'"));
            }
        }
        ModelExpr::InNumbers(value, negated, numbers) => {
            write_value(*value, random, out);
            render_keyword(not(*negated), random, out);
            render_keyword("IN", random, out);
            out.push('(');
            for (at, number) in numbers.iter().enumerate() {
                out.push_str(if at > 0 { "," } else { "" });
                write_value(*number, random, out);
            }
            out.push(')');
        }
        ModelExpr::In((_, name), negated, texts) => {
            out.push_str(name);
            render_keyword(not(*negated), random, out);
            render_keyword("IN", random, out);
            out.push('(');
            for (at, text) in texts.iter().enumerate() {
                out.push_str(if at > 0 { "," } else { "" });
                write_value(ModelValue::Text(text), random, out);
            }
            out.push(')');
        }
        ModelExpr::Between(value, negated, low, high) => {
            write_value(*value, random, out);
            render_keyword(not(*negated), random, out);
            render_keyword("BETWEEN", random, out);
            write_value(*low, random, out);
            render_keyword("AND", random, out);
            write_value(*high, random, out);
        }
        ModelExpr::Compare(left, op, right) => {
            write_value(*left, random, out);
            out.push_str(random.pick(&["", " ", "\n"]));
            out.push_str(op);
            write_value(*right, random, out);
        }
    }
    out.push_str(if parentheses { ")" } else { "" });
}

fn render_keyword(word: &str, random: &mut Random, out: &mut String) {
    let blank = random.pick(&[" ", "  ", "\t", "\r\n"]);
    let word = if random.once_in(2) { word.to_ascii_lowercase() } else { word.to_owned() };
    out.push_str(blank);
    out.push_str(&word);
    out.push_str(blank);
}

fn write_value(value: ModelValue, random: &mut Random, out: &mut String) {
    match value {
        ModelValue::Property((_, name)) => out.push_str(name),
        ModelValue::Number(text) => out.push_str(text),
        ModelValue::Text(text) => out.push_str(&format!("'{}'", text.replace('\'', "''"))),
        ModelValue::Bool(is) => render_keyword(if is { "TRUE" } else { "FALSE" }, random, out),
        ModelValue::Unary(sign, operand) => {
            out.push(sign);
            write_operand(*operand, random, out);
        }
        ModelValue::Binary(left, op, right) => {
            write_operand(*left, random, out);
            out.push_str(random.pick(&["", " ", "\n"]));
            out.push(op);
            out.push_str(random.pick(&[" ", "\t"]));
            write_operand(*right, random, out);
        }
    }
}

/// Writes an operand. Anything but a property name is parenthesized, needed or not.
fn write_operand(value: ModelValue, random: &mut Random, out: &mut String) {
    let is_name = matches!(value, ModelValue::Property(_)) && !random.once_in(4);
    out.push_str(if is_name { "" } else { "(" });
    write_value(value, random, out);
    out.push_str(if is_name { "" } else { ")" });
}
