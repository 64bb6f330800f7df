//! Parses the text of an expression into a tree.
//!
//! There is one function for each level of precedence, with one word of look-ahead. Only
//! parentheses lead back to the top. They are counted, so the depth of the stack is bounded for
//! every text.

use crate::error::{Error, ErrorKind};
use crate::like::Pattern;
use crate::token::{self, Comparison, Keyword, Token, Word};
use crate::tree::{Node, Part, Test, Value};
use crate::{EXPRESSION_BYTES_MAX, TERMS_MAX};
use std::cmp::Ordering;

mod values;

type Parsed<T> = Result<T, Error>;

/// Like ESCAPE, this is a keyword only where no name can stand.
const LIKE: &str = "LIKE";

/// Parses an expression. Also returns the properties that are conditions by themselves.
pub(crate) fn parse(text: &str) -> Parsed<(Node, Vec<String>)> {
    if text.len() > EXPRESSION_BYTES_MAX {
        let kind = ErrorKind::TooLong { bytes: text.len() };
        return Err(Error::new(kind, EXPRESSION_BYTES_MAX, text));
    }
    let token = Token { word: Word::End, at: 0 };
    let mut parser =
        Parser { text, token, end: 0, depth: 0, terms: 0, calls: 0, bare_names: Vec::new() };
    parser.advance()?;
    if parser.token.word == Word::End {
        return Err(parser.wrong(ErrorKind::Empty, 0));
    }
    let read = parser.any()?;
    if parser.token.word != Word::End {
        let expected = match read.what {
            What::Value(_) => "a comparison, AND, OR or the end",
            What::Condition(_) => "AND, OR or the end",
        };
        return Err(parser.unexpected(expected));
    }
    Ok((parser.condition(read)?, parser.bare_names))
}

/// A part of an expression, and where it begins.
struct Read {
    what: What,
    at: usize,
}

/// The kind of a part. Both kinds may stand in parentheses.
enum What {
    Value(Value),
    Condition(Node),
}

struct Parser<'a> {
    text: &'a str,
    /// The next word.
    token: Token<'a>,
    /// Where the next word ends.
    end: usize,
    depth: usize,
    terms: usize,
    calls: usize,
    bare_names: Vec<String>,
}

impl<'a> Parser<'a> {
    fn wrong(&self, kind: ErrorKind, at: usize) -> Error {
        Error::new(kind, at, self.text)
    }

    fn unexpected(&self, expected: &'static str) -> Error {
        let found = self.token.word.to_string();
        self.wrong(ErrorKind::Expected { expected, found }, self.token.at)
    }

    /// Returns the next word and moves on.
    fn advance(&mut self) -> Parsed<Token<'a>> {
        let next = token::next(self.text, self.end);
        let (token, end) = next.map_err(|(kind, at)| self.wrong(kind, at))?;
        self.end = end;
        Ok(std::mem::replace(&mut self.token, token))
    }

    fn take(&mut self, word: &Word<'_>) -> Parsed<bool> {
        let is_next = self.token.word == *word;
        if is_next {
            self.advance()?;
        }
        Ok(is_next)
    }

    fn take_keyword(&mut self, keyword: Keyword) -> Parsed<bool> {
        self.take(&Word::Keyword(keyword))
    }

    fn expect(&mut self, word: &Word<'_>, expected: &'static str) -> Parsed<()> {
        if self.take(word)? { Ok(()) } else { Err(self.unexpected(expected)) }
    }

    /// Counts one more term, which begins at `at`.
    fn count(&mut self, at: usize) -> Parsed<()> {
        self.terms += 1;
        if self.terms > TERMS_MAX {
            return Err(self.wrong(ErrorKind::TooManyTerms, at));
        }
        Ok(())
    }

    fn any(&mut self) -> Parsed<Read> {
        let first = self.all()?;
        if self.token.word != Word::Keyword(Keyword::Or) {
            return Ok(first);
        }
        let at = first.at;
        let mut nodes = vec![self.condition(first)?];
        while self.take_keyword(Keyword::Or)? {
            let next = self.all()?;
            nodes.push(self.condition(next)?);
        }
        Ok(Read { what: What::Condition(Node::any(nodes)), at })
    }

    fn all(&mut self) -> Parsed<Read> {
        let first = self.perhaps_negated()?;
        if self.token.word != Word::Keyword(Keyword::And) {
            return Ok(first);
        }
        let at = first.at;
        let mut nodes = vec![self.condition(first)?];
        while self.take_keyword(Keyword::And)? {
            let next = self.perhaps_negated()?;
            nodes.push(self.condition(next)?);
        }
        Ok(Read { what: What::Condition(Node::all(nodes)), at })
    }

    fn perhaps_negated(&mut self) -> Parsed<Read> {
        let (at, mut nots) = (self.token.at, 0);
        while self.take_keyword(Keyword::Not)? {
            nots += 1;
        }
        let read = self.test()?;
        if nots == 0 {
            return Ok(read);
        }
        let node = self.condition(read)?;
        let node = if nots % 2 == 1 { node.negated() } else { node };
        Ok(Read { what: What::Condition(node), at })
    }

    /// Parses a comparison or another test, or a value without one.
    fn test(&mut self) -> Parsed<Read> {
        let left = self.sum()?;
        let at = left.at;
        let by = match self.token.word {
            Word::Compare(by) => by,
            Word::Keyword(Keyword::Is) => return self.is_null(left),
            Word::Keyword(
                Keyword::Not
                | Keyword::Between
                | Keyword::In
                | Keyword::Contains
                | Keyword::StartsWith
                | Keyword::EndsWith,
            ) => return self.perhaps_not(left),
            _ if self.is_word(LIKE) => return self.like(left, false),
            _ => return Ok(left),
        };
        let left = self.value(left)?;
        self.advance()?;
        let right_read = self.sum()?;
        let right_at = right_read.at;
        let right = self.value(right_read)?;
        self.count(at)?;
        let node = self.comparison((left, at), by, (right, right_at))?;
        Ok(Read { what: What::Condition(node), at })
    }

    fn comparison(
        &self,
        (left, left_at): (Value, usize),
        by: Comparison,
        (right, right_at): (Value, usize),
    ) -> Parsed<Node> {
        if by.is_order() {
            self.check_order(&left, left_at)?;
            self.check_order(&right, right_at)?;
        }
        let has_name = matches!(left, Value::Name(_)) || matches!(right, Value::Name(_));
        if !has_name && kind_of(&left) != kind_of(&right) {
            let kind = ErrorKind::Kinds { left: kind_of(&left), right: kind_of(&right) };
            return Err(self.wrong(kind, right_at));
        }
        let (left, by, right) = match (left, right) {
            (Value::Truth(a), Value::Truth(b)) => {
                return Ok(Node::Constant((a == b) == (by == Comparison::Equal)));
            }
            (left, right) if is_constant(&left) && !is_constant(&right) => {
                (right, by.mirrored(), left)
            }
            (left, right) => (left, by, right),
        };
        let (left, right) = (left.plain(), right.plain());
        Ok(Node::Test(Test::Compare { left, by, right }))
    }

    fn check_order(&self, value: &Value, at: usize) -> Parsed<()> {
        let what = match value {
            Value::Name(_) | Value::Number(_) | Value::Calculated(_) => return Ok(()),
            Value::Text(_) => "strings",
            Value::Truth(_) => "TRUE and FALSE",
        };
        Err(self.wrong(ErrorKind::NoOrder { what }, at))
    }

    fn is_null(&mut self, left: Read) -> Parsed<Read> {
        let at = left.at;
        let name = self.name(left, "IS NULL")?;
        self.advance()?;
        let negated = self.take_keyword(Keyword::Not)?;
        let expected = if negated { "NULL" } else { "NULL or NOT NULL" };
        self.expect(&Word::Keyword(Keyword::Null), expected)?;
        self.count(at)?;
        Ok(test(Test::IsNull { name, negated }, at))
    }

    /// Parses the operators that may have a NOT before them.
    fn perhaps_not(&mut self, left: Read) -> Parsed<Read> {
        let at = left.at;
        let negated = self.take_keyword(Keyword::Not)?;
        if self.is_word(LIKE) {
            return self.like(left, negated);
        }
        let expected = "BETWEEN, IN, CONTAINS, STARTSWITH, ENDSWITH or LIKE";
        let Word::Keyword(keyword) = self.token.word else {
            return Err(self.unexpected(expected));
        };
        let part = match keyword {
            Keyword::Between => return self.between(left, negated),
            Keyword::In => return self.in_list(left, negated),
            Keyword::Contains => Part::Any,
            Keyword::StartsWith => Part::Start,
            Keyword::EndsWith => Part::End,
            _ => return Err(self.unexpected(expected)),
        };
        let name = self.name(left, keyword.text())?;
        self.advance()?;
        let text = self.string()?;
        self.count(at)?;
        Ok(test(Test::Part { name, part, text, negated }, at))
    }

    fn between(&mut self, value: Read, negated: bool) -> Parsed<Read> {
        let at = value.at;
        let value = self.value(value)?.plain();
        self.check_order(&value, at)?;
        self.advance()?;
        let (low, low_at) = self.bound()?;
        self.expect(&Word::Keyword(Keyword::And), "AND and the upper bound")?;
        let (high, _) = self.bound()?;
        if let (Value::Number(low), Value::Number(high)) = (&low, &high)
            && low.compare(*high) == Ordering::Greater
        {
            return Err(self.wrong(ErrorKind::Bounds, low_at));
        }
        self.count(at)?;
        Ok(test(Test::Between { value, low, high, negated }, at))
    }

    fn bound(&mut self) -> Parsed<(Value, usize)> {
        let read = self.sum()?;
        let at = read.at;
        let value = self.value(read)?;
        self.check_order(&value, at)?;
        Ok((value.plain(), at))
    }

    fn in_list(&mut self, left: Read, negated: bool) -> Parsed<Read> {
        let at = left.at;
        if matches!(left.what, What::Condition(_)) {
            return Err(self.wrong(ErrorKind::NotAValue, at));
        }
        self.advance()?;
        self.expect(&Word::Open, "( and strings or numbers")?;
        match self.token.word {
            Word::Text(_) => {}
            Word::Name(_) | Word::Number(_) | Word::Plus | Word::Minus | Word::Open => {
                return self.in_numbers(left, negated);
            }
            _ => return Err(self.unexpected("a number or a string in single quotes")),
        }
        let name = self.name(left, "IN")?;
        let mut texts = Vec::new();
        loop {
            self.count(self.token.at)?;
            texts.push(self.string()?);
            if !self.take(&Word::Comma)? {
                break;
            }
        }
        self.expect(&Word::Close, "a comma or )")?;
        texts.sort_unstable();
        texts.dedup();
        Ok(test(Test::In { name, texts, negated }, at))
    }

    /// Parses the rest of an IN with numbers. It means one comparison for each.
    fn in_numbers(&mut self, left: Read, negated: bool) -> Parsed<Read> {
        let at = left.at;
        let left = self.value(left)?;
        if matches!(left, Value::Text(_) | Value::Truth(_)) {
            let kind = ErrorKind::NotAProperty { operator: "IN", found: kind_of(&left) };
            return Err(self.wrong(kind, at));
        }
        let by = if negated { Comparison::NotEqual } else { Comparison::Equal };
        let copied = left.calculations();
        let mut nodes = Vec::new();
        loop {
            let next = self.sum()?;
            let next_at = next.at;
            let right = self.calculable(next)?.numeric();
            // Each comparison has a copy of the left side.
            (0..=copied).try_for_each(|_| self.count(next_at))?;
            nodes.push(self.comparison((left.clone(), at), by, (right, next_at))?);
            if !self.take(&Word::Comma)? {
                break;
            }
        }
        self.expect(&Word::Close, "a comma or )")?;
        let node = if negated { Node::all(nodes) } else { Node::any(nodes) };
        Ok(Read { what: What::Condition(node), at })
    }

    /// Whether the next word is this one, which is a keyword only where no name can stand. So
    /// properties of that name need no quotes.
    fn is_word(&self, word: &str) -> bool {
        let is_quoted = self.text[self.token.at..].starts_with('"');
        matches!(&self.token.word, Word::Name(name) if name.eq_ignore_ascii_case(word))
            && !is_quoted
    }

    fn like(&mut self, left: Read, negated: bool) -> Parsed<Read> {
        let at = left.at;
        let name = self.name(left, LIKE)?;
        self.advance()?;
        let text_at = self.token.at;
        let text = self.string()?;
        let mut escape = None;
        if self.is_word("ESCAPE") {
            self.advance()?;
            let escape_at = self.token.at;
            let written = self.string()?;
            let mut characters = written.chars();
            escape = characters.next().filter(|_| characters.next().is_none());
            if escape.is_none() {
                return Err(self.wrong(ErrorKind::BadEscape, escape_at));
            }
        }
        let Some(pattern) = Pattern::read(&text, escape) else {
            let escape = escape.unwrap_or_default();
            return Err(self.wrong(ErrorKind::BadPattern { escape }, text_at));
        };
        self.count(at)?;
        Ok(test(
            match pattern.simple().map(|(part, text)| (part, text.to_owned())) {
                Some((Some(part), text)) => Test::Part { name, part, text, negated },
                Some((None, text)) => {
                    let by = if negated { Comparison::NotEqual } else { Comparison::Equal };
                    Test::Compare { left: Value::Name(name), by, right: Value::Text(text) }
                }
                None => Test::Like { name, pattern, negated },
            },
            at,
        ))
    }

    fn string(&mut self) -> Parsed<String> {
        match self.token.word {
            Word::Text(_) => {}
            _ => return Err(self.unexpected("a string in single quotes")),
        }
        match self.advance()?.word {
            Word::Text(text) => Ok(text.into_owned()),
            _ => unreachable!("checked above"),
        }
    }

    fn value(&self, read: Read) -> Parsed<Value> {
        match read.what {
            What::Value(value) => Ok(value),
            What::Condition(_) => Err(self.wrong(ErrorKind::NotAValue, read.at)),
        }
    }

    fn name(&self, read: Read, operator: &'static str) -> Parsed<String> {
        let at = read.at;
        match self.value(read)? {
            Value::Name(name) => Ok(name),
            other => {
                let found = kind_of(&other);
                Err(self.wrong(ErrorKind::NotAProperty { operator, found }, at))
            }
        }
    }

    /// Turns a part into a condition: a single property means `= TRUE`.
    fn condition(&mut self, read: Read) -> Parsed<Node> {
        let at = read.at;
        let node = match read.what {
            What::Condition(node) => return Ok(node),
            What::Value(Value::Truth(value)) => Node::Constant(value),
            What::Value(Value::Name(name)) => {
                self.bare_names.push(name.clone());
                let left = Value::Name(name);
                let (by, right) = (Comparison::Equal, Value::Truth(true));
                Node::Test(Test::Compare { left, by, right })
            }
            What::Value(other) => {
                return Err(self.wrong(ErrorKind::NotACondition { found: kind_of(&other) }, at));
            }
        };
        self.count(at)?;
        Ok(node)
    }
}

fn test(test: Test, at: usize) -> Read {
    Read { what: What::Condition(Node::Test(test)), at }
}

/// Whether a value is the same for each message, as far as the parser calculates.
fn is_constant(value: &Value) -> bool {
    !matches!(value, Value::Name(_) | Value::Calculated(_))
}

fn kind_of(value: &Value) -> &'static str {
    match value {
        Value::Name(_) => "property",
        Value::Number(_) | Value::Calculated(_) => "number",
        Value::Text(_) => "string",
        Value::Truth(_) => "truth value",
    }
}
