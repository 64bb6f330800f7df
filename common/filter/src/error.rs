//! Errors in expressions: what is wrong, and where.
//!
//! Invariants:
//! - the position is the first byte of a character, or the end of the expression;
//! - an error keeps at most [`EXPRESSION_BYTES_MAX`] bytes of the expression.

use crate::call::{ARGUMENTS_MAX, CALLS_MAX, NAME_BYTES_MAX};
use crate::{DEPTH_MAX, EXPRESSION_BYTES_MAX, LIKE_SEARCH_CHARS_MAX, TERMS_MAX};

/// Number of characters that are shown on either side of the error.
const CONTEXT_CHARS_MAX: usize = 60;

/// Why an expression cannot be used. `Display` says what is wrong, and [`Error::excerpt_with_caret`] shows
/// where.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind} (at byte {at})")]
pub struct Error {
    kind: ErrorKind,
    at: usize,
    text: Box<str>,
}

/// What is wrong with an expression.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The expression has only blanks.
    #[error("the expression is empty")]
    Empty,
    /// The expression is longer than [`EXPRESSION_BYTES_MAX`].
    #[error(
        "the expression has {bytes} bytes; at most {max} are allowed",
        max = EXPRESSION_BYTES_MAX
    )]
    TooLong {
        /// Length of the expression.
        bytes: usize,
    },
    /// The canonical text is longer than [`EXPRESSION_BYTES_MAX`].
    #[error(
        "with blanks between its words, the expression has {bytes} bytes; at most {max} are allowed",
        max = EXPRESSION_BYTES_MAX
    )]
    CanonicalTooLong {
        /// Length of the canonical text.
        bytes: usize,
    },
    /// Parentheses are nested deeper than [`DEPTH_MAX`].
    #[error("parentheses are nested deeper than {max}", max = DEPTH_MAX)]
    TooDeep,
    /// There are more terms than [`TERMS_MAX`].
    #[error(
        "more than {max} terms (each value of an IN and each + - * / is one)",
        max = TERMS_MAX
    )]
    TooManyTerms,
    /// A character that is not allowed here.
    #[error("{found:?} is not allowed here{hint}")]
    UnknownCharacter {
        /// The character.
        found: char,
        /// What the user may have meant, or nothing.
        hint: &'static str,
    },
    /// A string without a closing quote.
    #[error("the string that begins here does not end: a single quote is missing")]
    UnterminatedString,
    /// A quoted name without a closing quote.
    #[error("the name that begins here does not end: a double quote is missing")]
    UnterminatedName,
    /// An empty quoted name.
    #[error("the name is empty")]
    EmptyName,
    /// Digits that are not a number.
    #[error("this is not a number: expected digits, with an optional fraction and exponent")]
    BadNumber,
    /// A number that fits neither 64 bits nor a double.
    #[error("the number is out of range: whole numbers have 64 bits, all others are doubles")]
    NumberRange,
    /// Another token is expected here.
    #[error("expected {expected}, found {found}")]
    Expected {
        /// The tokens that are allowed here.
        expected: &'static str,
        /// The token that was found.
        found: String,
    },
    /// Strings and booleans have no order.
    #[error("{what} are compared with = and <> only: they have no order")]
    NoOrder {
        /// The kind of the constants.
        what: &'static str,
    },
    /// Two constants of different types are compared.
    #[error("a {left} cannot be compared with a {right}")]
    TypeMismatch {
        /// The type of the left constant.
        left: &'static str,
        /// The type of the right constant.
        right: &'static str,
    },
    /// `NULL` in the place of a value.
    #[error("NULL is not a value: use IS NULL or IS NOT NULL")]
    NullValue,
    /// A constant on the left of an operator for properties.
    #[error("{operator} needs a property before it, not a {found}")]
    NotAProperty {
        /// The operator.
        operator: &'static str,
        /// The type of the constant that was found.
        found: &'static str,
    },
    /// A single constant that is neither TRUE nor FALSE.
    #[error("a {found} alone is not a condition")]
    NotACondition {
        /// The kind of the constant.
        found: &'static str,
    },
    /// A condition in the place of a value.
    #[error("a condition cannot be compared: expected a property or a constant")]
    NotAValue,
    /// A string or a boolean in a calculation.
    #[error("a {found} cannot be calculated with: expected a number or a property")]
    NotNumeric {
        /// The kind of the constant.
        found: &'static str,
    },
    /// The text after `ESCAPE` is not one character.
    #[error("ESCAPE needs a single character, as in ESCAPE '\\'")]
    BadEscape,
    /// The escape character of a pattern stands before an ordinary character, or at the end.
    #[error("{escape:?} is the escape character: only %, _ or itself can follow it")]
    BadPattern {
        /// The escape character.
        escape: char,
    },
    /// Parts of patterns that are slow to search are longer than [`LIKE_SEARCH_CHARS_MAX`].
    #[error(
        "the longest parts with _ between two % of each LIKE have {characters} characters together; \
         at most {max} are allowed",
        max = LIKE_SEARCH_CHARS_MAX
    )]
    LongPatterns {
        /// Total length of those parts.
        characters: usize,
    },
    /// The lower bound of a `BETWEEN` is above the upper one.
    #[error("the lower bound of BETWEEN is above the upper one: nothing lies between")]
    ReversedBounds,
    /// No function can have this name.
    #[error(
        "a function name has at most {max} of a-z, 0-9 and _, begins with a letter, and is not an \
         SQL keyword",
        max = NAME_BYTES_MAX
    )]
    FunctionName,
    /// There are more calls than [`CALLS_MAX`].
    #[error("more than {max} function calls", max = CALLS_MAX)]
    TooManyCalls,
    /// A call has more arguments than [`ARGUMENTS_MAX`].
    #[error("more than {max} arguments", max = ARGUMENTS_MAX)]
    TooManyArguments,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, at: usize, text: &str) -> Error {
        let kept = text.floor_char_boundary(EXPRESSION_BYTES_MAX);
        let at = text.floor_char_boundary(at.min(kept));
        Error { kind, at, text: text[..kept].into() }
    }

    /// Returns what is wrong.
    pub fn kind(&self) -> &ErrorKind {
        &self.kind
    }

    /// Returns the byte of the expression at which the error begins.
    pub fn position(&self) -> usize {
        self.at
    }

    /// Returns the expression on one line, with a `^` below the error. Shortens a long expression
    /// with `…`.
    pub fn excerpt_with_caret(&self) -> String {
        let (before, after) = self.text.split_at(self.at);
        let printable = |c: char| if c.is_control() { ' ' } else { c };
        let hidden = before.chars().count().saturating_sub(CONTEXT_CHARS_MAX);
        let mut line: String = if hidden > 0 { "…".to_owned() } else { String::new() };
        line.extend(before.chars().skip(hidden).map(printable));
        let blanks = " ".repeat(line.chars().count());
        line.extend(after.chars().take(CONTEXT_CHARS_MAX).map(printable));
        line.push_str(if after.chars().nth(CONTEXT_CHARS_MAX).is_some() { "…" } else { "" });
        format!("{line}\n{blanks}^")
    }
}
