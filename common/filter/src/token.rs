//! The lexer: splits an expression into tokens.
//!
//! Invariant: tokens do not overlap, and only the last one, the end, is empty.

use crate::error::ErrorKind;
use std::borrow::Cow;
use std::fmt;

/// A token of a filter expression, with its position.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Token<'a> {
    pub(crate) kind: TokenKind<'a>,
    /// Offset of the token's first byte.
    pub(crate) byte_offset: usize,
}

/// The kind and content of a token.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum TokenKind<'a> {
    Keyword(Keyword),
    /// The name of a property.
    Name(Cow<'a, str>),
    Text(Cow<'a, str>),
    /// Digits, fraction and exponent, not checked yet.
    Number(&'a str),
    Compare(CompareOp),
    LeftParen,
    RightParen,
    Comma,
    Plus,
    Minus,
    Star,
    Slash,
    End,
}

/// A comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CompareOp {
    Equal,
    NotEqual,
    Less,
    AtMost,
    Greater,
    AtLeast,
}

impl CompareOp {
    pub(crate) fn negated(self) -> CompareOp {
        match self {
            CompareOp::Equal => CompareOp::NotEqual,
            CompareOp::NotEqual => CompareOp::Equal,
            CompareOp::Less => CompareOp::AtLeast,
            CompareOp::AtLeast => CompareOp::Less,
            CompareOp::Greater => CompareOp::AtMost,
            CompareOp::AtMost => CompareOp::Greater,
        }
    }

    /// The comparison with left and right exchanged.
    pub(crate) fn with_operands_swapped(self) -> CompareOp {
        match self {
            CompareOp::Less => CompareOp::Greater,
            CompareOp::Greater => CompareOp::Less,
            CompareOp::AtMost => CompareOp::AtLeast,
            CompareOp::AtLeast => CompareOp::AtMost,
            same => same,
        }
    }

    pub(crate) fn is_ordering(self) -> bool {
        !matches!(self, CompareOp::Equal | CompareOp::NotEqual)
    }

    pub(crate) fn symbol(self) -> &'static str {
        match self {
            CompareOp::Equal => "=",
            CompareOp::NotEqual => "<>",
            CompareOp::Less => "<",
            CompareOp::AtMost => "<=",
            CompareOp::Greater => ">",
            CompareOp::AtLeast => ">=",
        }
    }
}

macro_rules! keywords {
    ($($name:ident = $text:literal),* $(,)?) => {
        /// Reserved words. A property with such a name must be quoted.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Keyword { $($name,)* }

        impl Keyword {
            pub(crate) fn find(text: &str) -> Option<Keyword> {
                $(if text.eq_ignore_ascii_case($text) { return Some(Keyword::$name); })*
                None
            }

            pub(crate) fn text(self) -> &'static str {
                match self { $(Keyword::$name => $text,)* }
            }
        }
    };
}

keywords! {
    And = "AND", Or = "OR", Not = "NOT", Is = "IS", Null = "NULL", Between = "BETWEEN", In = "IN",
    Contains = "CONTAINS", StartsWith = "STARTSWITH", EndsWith = "ENDSWITH", True = "TRUE", False = "FALSE",
}

impl fmt::Display for TokenKind<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TokenKind::Keyword(keyword) => f.write_str(keyword.text()),
            TokenKind::Name(name) => write!(f, "the name {name}"),
            TokenKind::Text(_) => f.write_str("a string"),
            TokenKind::Number(text) => write!(f, "the number {text}"),
            TokenKind::Compare(comparison) => write!(f, "{}", comparison.symbol()),
            TokenKind::LeftParen => f.write_str("("),
            TokenKind::RightParen => f.write_str(")"),
            TokenKind::Comma => f.write_str("a comma"),
            TokenKind::Plus => f.write_str("+"),
            TokenKind::Minus => f.write_str("-"),
            TokenKind::Star => f.write_str("*"),
            TokenKind::Slash => f.write_str("/"),
            TokenKind::End => f.write_str("the end"),
        }
    }
}

pub(crate) fn begins_name(c: char) -> bool {
    c.is_ascii_alphabetic() || c == '_' || c == '$'
}

pub(crate) fn continues_name(c: char) -> bool {
    begins_name(c) || c.is_ascii_digit() || c == '.'
}

/// Returns the next token from byte `from` on, and its end; or the error, and its position.
pub(crate) fn next(text: &str, from: usize) -> Result<(Token<'_>, usize), (ErrorKind, usize)> {
    let rest = text[from..].trim_start_matches(|c: char| c.is_ascii_whitespace());
    let at = text.len() - rest.len();
    let Some(first) = rest.chars().next() else {
        return Ok((Token { kind: TokenKind::End, byte_offset: at }, at));
    };
    let (word, bytes) = match first {
        '(' => (TokenKind::LeftParen, 1),
        ')' => (TokenKind::RightParen, 1),
        ',' => (TokenKind::Comma, 1),
        '+' => (TokenKind::Plus, 1),
        '-' if rest.starts_with("--") => {
            let hint = ": in SQL, -- begins a comment; put a blank between two signs";
            return Err((ErrorKind::UnknownCharacter { found: '-', hint }, at + 1));
        }
        '-' => (TokenKind::Minus, 1),
        '*' => (TokenKind::Star, 1),
        '/' => (TokenKind::Slash, 1),
        '=' | '<' | '>' => lex_comparison(rest).map_err(|kind| (kind, at))?,
        '\'' => {
            let (content, bytes) =
                lex_quoted(rest, '\'').ok_or((ErrorKind::UnterminatedString, at))?;
            (TokenKind::Text(content), bytes)
        }
        '"' => {
            let (content, bytes) =
                lex_quoted(rest, '"').ok_or((ErrorKind::UnterminatedName, at))?;
            if content.is_empty() {
                return Err((ErrorKind::EmptyName, at));
            }
            (TokenKind::Name(content), bytes)
        }
        '.' | '0'..='9' => lex_number(rest),
        c if begins_name(c) => {
            let end = rest.find(|c| !continues_name(c)).unwrap_or(rest.len());
            let name = &rest[..end];
            (Keyword::find(name).map_or(TokenKind::Name(name.into()), TokenKind::Keyword), end)
        }
        found => {
            let hint = match found {
                '!' => ": not equal is <>",
                '&' => ": use AND",
                '|' => ": use OR",
                '`' | '‘' | '’' => ": strings stand in straight single quotes, '",
                '“' | '”' => ": names stand in straight double quotes, \"",
                _ => "",
            };
            return Err((ErrorKind::UnknownCharacter { found, hint }, at));
        }
    };
    Ok((Token { kind: word, byte_offset: at }, at + bytes))
}

fn lex_comparison(rest: &str) -> Result<(TokenKind<'_>, usize), ErrorKind> {
    let operators = [
        ("<>", CompareOp::NotEqual),
        ("<=", CompareOp::AtMost),
        (">=", CompareOp::AtLeast),
        ("<", CompareOp::Less),
        (">", CompareOp::Greater),
        ("=", CompareOp::Equal),
    ];
    if rest.starts_with("==") {
        return Err(ErrorKind::UnknownCharacter { found: '=', hint: ": equal is a single =" });
    }
    let found = operators.iter().find(|(symbol, _)| rest.starts_with(symbol));
    let (symbol, comparison) = found.expect("each first character stands alone in the list");
    Ok((TokenKind::Compare(*comparison), symbol.len()))
}

/// Returns the text between quotes, and its length including them.
fn lex_quoted(rest: &str, quote: char) -> Option<(Cow<'_, str>, usize)> {
    let mut from = 1;
    let mut has_quotes = false;
    loop {
        let end = from + rest[from..].find(quote)?;
        if !rest[end + 1..].starts_with(quote) {
            let content = &rest[1..end];
            let single = quote.encode_utf8(&mut [0; 4]).to_owned();
            let content = if has_quotes {
                Cow::Owned(content.replace(&single.repeat(2), &single))
            } else {
                Cow::Borrowed(content)
            };
            return Some((content, end + 1));
        }
        has_quotes = true;
        from = end + 2;
    }
}

/// Returns everything that may belong to a number. The parser checks whether it is one.
fn lex_number(rest: &str) -> (TokenKind<'_>, usize) {
    let mut before = ' ';
    let ends_number = |c: char| {
        let is_sign = (c == '+' || c == '-') && (before == 'e' || before == 'E');
        before = c;
        !(is_sign || continues_name(c))
    };
    let end = rest.find(ends_number).unwrap_or(rest.len());
    // A `long` of Java ends with an L.
    let digits = rest[..end].strip_suffix(['l', 'L']);
    let digits = digits.filter(|digits| digits.bytes().all(|b| b.is_ascii_digit()));
    (TokenKind::Number(digits.unwrap_or(&rest[..end])), end)
}
