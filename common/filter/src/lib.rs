//! SQL92 filters: they select messages by their properties and their tag.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! [`FilterExpression::parse`] checks an expression and turns it into a flat program. [`evaluate`] runs
//! the program on the [`MessageProperties`] of a message. `Display` of a [`FilterExpression`] is its canonical
//! text, which is the same for all spellings of an expression.
//!
//! ```
//! use ringmq_filter::{FilterExpression, evaluate};
//! let wanted = FilterExpression::parse("region='eu' and amount > 1e2").unwrap();
//! assert_eq!(wanted.to_string(), "region = 'eu' AND amount > 100");
//! let message = [("region", "eu"), ("amount", "120.50")];
//! assert_eq!(evaluate(&wanted, &message), Some(true));
//! let wrong = FilterExpression::parse("region = 'eu' AND").unwrap_err();
//! assert_eq!(wrong.excerpt_with_caret(), "region = 'eu' AND\n                 ^");
//! ```
//!
//! # Syntax
//!
//! | form | TRUE if |
//! |---|---|
//! | `a = x`, `a <> x` | they are equal, not equal |
//! | `a > x`, `a >= x`, `a < x`, `a <= x` | the numbers have this order |
//! | `a [NOT] BETWEEN x AND y` | `a >= x AND a <= y`; the bounds are numbers, properties or calculations |
//! | `a [NOT] IN ('x', 'y')` | `a` is one of the strings |
//! | `a [NOT] IN (1, b + 2)` | `a` is one of the numbers |
//! | `a [NOT] CONTAINS 'x'`, `STARTSWITH`, `ENDSWITH` | `a` contains `'x'`, begins or ends with it; `''` always matches |
//! | `a [NOT] LIKE 'x_%'` | `a` is like the pattern: `_` stands for one character, `%` for any text |
//! | `a [NOT] LIKE '5!%' ESCAPE '!'` | the same; a wildcard after the escape character stands for itself |
//! | `a IS [NOT] NULL` | the message lacks (has) the property |
//! | `a` | `a = TRUE` |
//! | `name(1, 'x')` | the function of this name matches the message; its arguments are constants |
//! | `NOT c`, `c AND d`, `c OR d`, `(c)` | `NOT` binds closest, `OR` loosest |
//!
//! - Keywords may be in upper or lower case.
//! - Names of properties are case-sensitive. They have letters, digits, `_`, `$` and `.`, and do
//!   not begin with a digit. All other names need double quotes: `"order-id"`, with `""` for a
//!   quote.
//! - [`TAGS`] is the message's tag. Brokers also know [`MESSAGE_GROUP`], and [`KEYS`]: its keys, with
//!   a blank between.
//! - Strings stand in single quotes, with `''` for a quote.
//! - Numbers: `12`, `-3`, `2.5`, `.5`, `1e6`, `12L`.
//! - Wherever a number can stand, it can be calculated: `+ - * /`, signs and parentheses, as in
//!   `(price + tax) * count > 100`.
//!
//! # How types compare
//!
//! Properties are strings. The other side of a comparison decides how they are read.
//!
//! | a property with | `=` `<>` | `<` `<=` `>` `>=` `BETWEEN` |
//! |---|---|---|
//! | a number | as numbers; unknown if the property is not a number | the same |
//! | a string | byte by byte | an error when parsed |
//! | `TRUE`, `FALSE` | as `true` or `false` in upper or lower case; otherwise unknown | an error when parsed |
//! | a property | byte by byte | as numbers; unknown if one is not a number |
//!
//! Comparing constants of different kinds is an error, and so is `NULL` except after `IS`.
//!
//! A number has an optional sign, digits with or without a fraction, and an optional exponent,
//! without blanks around it. Whole numbers of 64 bits are exact, all others are IEEE doubles. The
//! two are compared without rounding: 9007199254740993 is greater than 9007199254740992.0. A text
//! beyond the range of doubles or longer than [`NUMBER_BYTES_MAX`] is not a number.
//!
//! # Calculations
//!
//! Properties in a calculation are read as numbers. If the message lacks one, or one is not a number,
//! the result is unknown, and so it is after a division by zero and beyond the range of doubles. A
//! fraction or an exponent makes a number a double. Whole numbers are calculated as in Java and in most
//! databases: 7 / 2 is 3, and 7 / 2.0 is 3.5. But a result that needs more than 64 bits becomes a
//! double.
//!
//! `a = b` compares the texts of two properties, and `+a = +b` their numbers.
//!
//! # Three values
//!
//! A term about a property that the message lacks is *unknown*, except `IS [NOT] NULL`, and so is
//! its `NOT`. `AND` and `OR` follow SQL92: `FALSE AND unknown` is FALSE, `TRUE OR unknown` is TRUE.
//! Only TRUE selects a message.
//!
//! # Differences from RocketMQ
//!
//! - `NOT a = 1` means `NOT (a = 1)`, as in SQL. RocketMQ reads it as `(NOT a) = 1`.
//! - A property that is neither true nor false is unknown. For RocketMQ, it is FALSE.
//! - If a property cannot be read as a number, only its own term is unknown. RocketMQ gives up the
//!   whole expression.
//! - RocketMQ has no `LIKE` and no calculations, and takes only strings in an `IN`.
//! - There are no comments.
//!
//! # Limits
//!
//! The limits are constants: [`EXPRESSION_BYTES_MAX`], [`DEPTH_MAX`], [`TERMS_MAX`],
//! [`LIKE_SEARCH_CHARS_MAX`] and [`NUMBER_BYTES_MAX`]. Evaluation visits each term at most once, and a term
//! reads at most three properties, each once. So it costs at most [`TERMS_MAX`] times as much as
//! reading the properties of the message. Only parts with `_` between two `%` cost more: their length
//! times that of the property. It allocates nothing.

#![forbid(unsafe_code)]

mod call;
mod canonical;
mod compile;
mod covers;
mod error;
mod evaluate;
mod like;
mod number;
mod parse;
mod token;
mod tree;

pub use call::{ARGUMENTS_MAX, CALLS_MAX, FunctionCall, check_function_name};
pub use compile::FilterExpression;
pub use covers::covers;
pub use error::{Error, ErrorKind};
pub use evaluate::evaluate;

/// Longest expression and longest canonical text, in bytes.
pub const EXPRESSION_BYTES_MAX: usize = 4 << 10;
/// Deepest nesting of parentheses.
pub const DEPTH_MAX: usize = 32;
/// Highest number of terms. Each comparison, each value of an `IN`, and each sign and operator of a
/// calculation is a term.
pub const TERMS_MAX: usize = 256;
/// Maximum total characters of pattern parts that have `_` and stand between two `%`, such as `a_b`
/// in `'%a_b%'`. Of each `LIKE`, the longest one counts.
pub const LIKE_SEARCH_CHARS_MAX: usize = 64;
/// Longest number in a property, in bytes. A longer text is not a number.
pub const NUMBER_BYTES_MAX: usize = 512;
/// The name of the message's tag in expressions.
pub const TAGS: &str = "TAGS";
/// The name of the message's keys in expressions.
pub const KEYS: &str = "RMQ_SYS_KEYS";
/// The name of the message's message group in expressions.
pub const MESSAGE_GROUP: &str = "RMQ_SYS_MESSAGE_GROUP";
/// The name, in expressions, of the topic that a retry or a dead letter came from.
pub const ORIGIN_TOPIC: &str = "RMQ_SYS_ORIGIN_TOPIC";

/// The properties and the tag of a message.
pub trait MessageProperties {
    /// Returns the value of a property, or the tag for the name [`TAGS`].
    fn get(&self, name: &str) -> Option<&str>;

    /// Reports how many characters a `LIKE` has compared beyond reading the property once.
    fn record_like_comparisons(&self, characters: usize) {
        let _ = characters;
    }

    /// Calls a function for the message. `index` is its position in [`FilterExpression::calls`]. Code
    /// that cannot run functions must reject expressions with calls, because unknown selects
    /// nothing.
    fn call_function(&self, index: usize) -> Option<bool> {
        let _ = index;
        None
    }

    /// Whether the last call failed. Its term is then TRUE, with or without `NOT`.
    fn has_call_failed(&self) -> bool {
        false
    }
}

/// Pairs of name and value, for tests and small tools.
impl<const N: usize> MessageProperties for [(&str, &str); N] {
    fn get(&self, name: &str) -> Option<&str> {
        MessageProperties::get(self.as_slice(), name)
    }
}

impl MessageProperties for [(&str, &str)] {
    fn get(&self, name: &str) -> Option<&str> {
        self.iter().find(|(key, _)| *key == name).map(|(_, value)| *value)
    }
}
