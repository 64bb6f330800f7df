//! Parses the text of an expression into a tree.
//!
//! There is one function for each level of precedence, with one token of look-ahead. Only
//! parentheses lead back to the top. They are counted, so the depth of the stack is bounded for
//! every text.

use crate::error::{Error, ErrorKind};
use crate::like::LikePattern;
use crate::token::{self, CompareOp, Keyword, Token, TokenKind};
use crate::tree::{ConditionNode, Predicate, SubstringPosition, ValueExpr};
use crate::{EXPRESSION_BYTES_MAX, TERMS_MAX};
use std::cmp::Ordering;

mod values;

type ParseResult<T> = Result<T, Error>;

/// Like ESCAPE, this is a keyword only where no name can stand.
const LIKE: &str = "LIKE";

/// Parses an expression. Also returns the properties that are conditions by themselves.
pub(crate) fn parse(text: &str) -> ParseResult<(ConditionNode, Vec<String>)> {
    if text.len() > EXPRESSION_BYTES_MAX {
        let kind = ErrorKind::TooLong { bytes: text.len() };
        return Err(Error::new(kind, EXPRESSION_BYTES_MAX, text));
    }
    let mut parser = FilterParser {
        text,
        lookahead: Token { kind: TokenKind::End, byte_offset: 0 },
        lookahead_end: 0,
        depth: 0,
        term_count: 0,
        call_count: 0,
        bare_boolean_properties: Vec::new(),
    };
    parser.advance()?;
    if parser.lookahead.kind == TokenKind::End {
        return Err(parser.error(ErrorKind::Empty, 0));
    }
    let expr = parser.parse_or()?;
    if parser.lookahead.kind != TokenKind::End {
        let expected = match expr.kind {
            SubexprKind::Value(_) => "a comparison, AND, OR or the end",
            SubexprKind::Condition(_) => "AND, OR or the end",
        };
        return Err(parser.unexpected(expected));
    }
    Ok((parser.require_condition(expr)?, parser.bare_boolean_properties))
}

/// A parsed subexpression and its byte offset.
struct Subexpr {
    kind: SubexprKind,
    byte_offset: usize,
}

/// A subexpression is a value or a condition. Both may be parenthesized.
enum SubexprKind {
    Value(ValueExpr),
    Condition(ConditionNode),
}

struct FilterParser<'a> {
    text: &'a str,
    /// The look-ahead token.
    lookahead: Token<'a>,
    /// Byte offset at which the look-ahead token ends.
    lookahead_end: usize,
    depth: usize,
    term_count: usize,
    call_count: usize,
    bare_boolean_properties: Vec<String>,
}

impl<'a> FilterParser<'a> {
    fn error(&self, kind: ErrorKind, at: usize) -> Error {
        Error::new(kind, at, self.text)
    }

    fn unexpected(&self, expected: &'static str) -> Error {
        let found = self.lookahead.kind.to_string();
        self.error(ErrorKind::Expected { expected, found }, self.lookahead.byte_offset)
    }

    /// Consumes and returns the next token.
    fn advance(&mut self) -> ParseResult<Token<'a>> {
        let next = token::next(self.text, self.lookahead_end);
        let (token, end) = next.map_err(|(kind, at)| self.error(kind, at))?;
        self.lookahead_end = end;
        Ok(std::mem::replace(&mut self.lookahead, token))
    }

    fn accept(&mut self, kind: &TokenKind<'_>) -> ParseResult<bool> {
        let is_next = self.lookahead.kind == *kind;
        if is_next {
            self.advance()?;
        }
        Ok(is_next)
    }

    fn accept_keyword(&mut self, keyword: Keyword) -> ParseResult<bool> {
        self.accept(&TokenKind::Keyword(keyword))
    }

    fn expect(&mut self, kind: &TokenKind<'_>, expected: &'static str) -> ParseResult<()> {
        if self.accept(kind)? { Ok(()) } else { Err(self.unexpected(expected)) }
    }

    /// Counts one more term, which begins at `at`.
    fn count_term(&mut self, at: usize) -> ParseResult<()> {
        self.term_count += 1;
        if self.term_count > TERMS_MAX {
            return Err(self.error(ErrorKind::TooManyTerms, at));
        }
        Ok(())
    }

    fn parse_or(&mut self) -> ParseResult<Subexpr> {
        let first = self.parse_and()?;
        if self.lookahead.kind != TokenKind::Keyword(Keyword::Or) {
            return Ok(first);
        }
        let at = first.byte_offset;
        let mut nodes = vec![self.require_condition(first)?];
        while self.accept_keyword(Keyword::Or)? {
            let next = self.parse_and()?;
            nodes.push(self.require_condition(next)?);
        }
        Ok(Subexpr { kind: SubexprKind::Condition(ConditionNode::any(nodes)), byte_offset: at })
    }

    fn parse_and(&mut self) -> ParseResult<Subexpr> {
        let first = self.parse_not()?;
        if self.lookahead.kind != TokenKind::Keyword(Keyword::And) {
            return Ok(first);
        }
        let at = first.byte_offset;
        let mut nodes = vec![self.require_condition(first)?];
        while self.accept_keyword(Keyword::And)? {
            let next = self.parse_not()?;
            nodes.push(self.require_condition(next)?);
        }
        Ok(Subexpr { kind: SubexprKind::Condition(ConditionNode::all(nodes)), byte_offset: at })
    }

    fn parse_not(&mut self) -> ParseResult<Subexpr> {
        let at = self.lookahead.byte_offset;
        let mut nots = 0;
        while self.accept_keyword(Keyword::Not)? {
            nots += 1;
        }
        let expr = self.parse_predicate()?;
        if nots == 0 {
            return Ok(expr);
        }
        let node = self.require_condition(expr)?;
        let node = if nots % 2 == 1 { node.negated() } else { node };
        Ok(Subexpr { kind: SubexprKind::Condition(node), byte_offset: at })
    }

    /// Parses a comparison or another predicate, or a value without one.
    fn parse_predicate(&mut self) -> ParseResult<Subexpr> {
        let left = self.parse_sum()?;
        let at = left.byte_offset;
        let op = match self.lookahead.kind {
            TokenKind::Compare(op) => op,
            TokenKind::Keyword(Keyword::Is) => return self.parse_is_null(left),
            TokenKind::Keyword(
                Keyword::Not
                | Keyword::Between
                | Keyword::In
                | Keyword::Contains
                | Keyword::StartsWith
                | Keyword::EndsWith,
            ) => return self.parse_negatable(left),
            _ if self.at_contextual_keyword(LIKE) => return self.parse_like(left, false),
            _ => return Ok(left),
        };
        let left = self.require_value(left)?;
        self.advance()?;
        let right_expr = self.parse_sum()?;
        let right_at = right_expr.byte_offset;
        let right = self.require_value(right_expr)?;
        self.count_term(at)?;
        let node = self.build_comparison(left, at, op, right, right_at)?;
        Ok(Subexpr { kind: SubexprKind::Condition(node), byte_offset: at })
    }

    fn build_comparison(
        &self,
        left: ValueExpr,
        left_at: usize,
        op: CompareOp,
        right: ValueExpr,
        right_at: usize,
    ) -> ParseResult<ConditionNode> {
        if op.is_ordering() {
            self.check_orderable(&left, left_at)?;
            self.check_orderable(&right, right_at)?;
        }
        let has_name =
            matches!(left, ValueExpr::Property(_)) || matches!(right, ValueExpr::Property(_));
        if !has_name && type_name(&left) != type_name(&right) {
            let kind = ErrorKind::TypeMismatch { left: type_name(&left), right: type_name(&right) };
            return Err(self.error(kind, right_at));
        }
        let (left, op, right) = match (left, right) {
            (ValueExpr::Bool(a), ValueExpr::Bool(b)) => {
                return Ok(ConditionNode::Constant((a == b) == (op == CompareOp::Equal)));
            }
            (left, right) if is_constant(&left) && !is_constant(&right) => {
                (right, op.with_operands_swapped(), left)
            }
            (left, right) => (left, op, right),
        };
        let left = left.normalized();
        let right = right.normalized();
        Ok(ConditionNode::Predicate(Predicate::Compare { left, op, right }))
    }

    fn check_orderable(&self, value: &ValueExpr, at: usize) -> ParseResult<()> {
        let what = match value {
            ValueExpr::Property(_) | ValueExpr::Number(_) | ValueExpr::Calculated(_) => {
                return Ok(());
            }
            ValueExpr::Text(_) => "strings",
            ValueExpr::Bool(_) => "TRUE and FALSE",
        };
        Err(self.error(ErrorKind::NoOrder { what }, at))
    }

    fn parse_is_null(&mut self, left: Subexpr) -> ParseResult<Subexpr> {
        let at = left.byte_offset;
        let name = self.require_property(left, "IS NULL")?;
        self.advance()?;
        let negated = self.accept_keyword(Keyword::Not)?;
        let expected = if negated { "NULL" } else { "NULL or NOT NULL" };
        self.expect(&TokenKind::Keyword(Keyword::Null), expected)?;
        self.count_term(at)?;
        Ok(predicate_expr(Predicate::IsNull { name, negated }, at))
    }

    /// Parses the operators that may have a NOT before them.
    fn parse_negatable(&mut self, left: Subexpr) -> ParseResult<Subexpr> {
        let at = left.byte_offset;
        let negated = self.accept_keyword(Keyword::Not)?;
        if self.at_contextual_keyword(LIKE) {
            return self.parse_like(left, negated);
        }
        let expected = "BETWEEN, IN, CONTAINS, STARTSWITH, ENDSWITH or LIKE";
        let TokenKind::Keyword(keyword) = self.lookahead.kind else {
            return Err(self.unexpected(expected));
        };
        let part = match keyword {
            Keyword::Between => return self.parse_between(left, negated),
            Keyword::In => return self.parse_in(left, negated),
            Keyword::Contains => SubstringPosition::Anywhere,
            Keyword::StartsWith => SubstringPosition::Start,
            Keyword::EndsWith => SubstringPosition::End,
            _ => return Err(self.unexpected(expected)),
        };
        let name = self.require_property(left, keyword.text())?;
        self.advance()?;
        let text = self.parse_string()?;
        self.count_term(at)?;
        Ok(predicate_expr(Predicate::Substring { name, part, text, negated }, at))
    }

    fn parse_between(&mut self, value: Subexpr, negated: bool) -> ParseResult<Subexpr> {
        let at = value.byte_offset;
        let value = self.require_value(value)?.normalized();
        self.check_orderable(&value, at)?;
        self.advance()?;
        let (low, low_at) = self.parse_between_bound()?;
        self.expect(&TokenKind::Keyword(Keyword::And), "AND and the upper bound")?;
        let (high, _) = self.parse_between_bound()?;
        if let (ValueExpr::Number(low), ValueExpr::Number(high)) = (&low, &high)
            && low.compare(*high) == Ordering::Greater
        {
            return Err(self.error(ErrorKind::ReversedBounds, low_at));
        }
        self.count_term(at)?;
        Ok(predicate_expr(Predicate::Between { value, low, high, negated }, at))
    }

    fn parse_between_bound(&mut self) -> ParseResult<(ValueExpr, usize)> {
        let expr = self.parse_sum()?;
        let at = expr.byte_offset;
        let value = self.require_value(expr)?;
        self.check_orderable(&value, at)?;
        Ok((value.normalized(), at))
    }

    fn parse_in(&mut self, left: Subexpr, negated: bool) -> ParseResult<Subexpr> {
        let at = left.byte_offset;
        if matches!(left.kind, SubexprKind::Condition(_)) {
            return Err(self.error(ErrorKind::NotAValue, at));
        }
        self.advance()?;
        self.expect(&TokenKind::LeftParen, "( and strings or numbers")?;
        match self.lookahead.kind {
            TokenKind::Text(_) => {}
            TokenKind::Name(_)
            | TokenKind::Number(_)
            | TokenKind::Plus
            | TokenKind::Minus
            | TokenKind::LeftParen => {
                return self.parse_numeric_in(left, negated);
            }
            _ => return Err(self.unexpected("a number or a string in single quotes")),
        }
        let name = self.require_property(left, "IN")?;
        let mut texts = Vec::new();
        loop {
            self.count_term(self.lookahead.byte_offset)?;
            texts.push(self.parse_string()?);
            if !self.accept(&TokenKind::Comma)? {
                break;
            }
        }
        self.expect(&TokenKind::RightParen, "a comma or )")?;
        texts.sort_unstable();
        texts.dedup();
        Ok(predicate_expr(Predicate::In { name, texts, negated }, at))
    }

    /// Parses the rest of an IN with numbers. It means one comparison for each.
    fn parse_numeric_in(&mut self, left: Subexpr, negated: bool) -> ParseResult<Subexpr> {
        let at = left.byte_offset;
        let left = self.require_value(left)?;
        if matches!(left, ValueExpr::Text(_) | ValueExpr::Bool(_)) {
            let kind = ErrorKind::NotAProperty { operator: "IN", found: type_name(&left) };
            return Err(self.error(kind, at));
        }
        let op = if negated { CompareOp::NotEqual } else { CompareOp::Equal };
        let copied = left.operator_count();
        let mut nodes = Vec::new();
        loop {
            let next = self.parse_sum()?;
            let next_at = next.byte_offset;
            let right = self.require_numeric(next)?.coerced_to_number();
            // Each comparison has a copy of the left side.
            (0..=copied).try_for_each(|_| self.count_term(next_at))?;
            nodes.push(self.build_comparison(left.clone(), at, op, right, next_at)?);
            if !self.accept(&TokenKind::Comma)? {
                break;
            }
        }
        self.expect(&TokenKind::RightParen, "a comma or )")?;
        let node = if negated { ConditionNode::all(nodes) } else { ConditionNode::any(nodes) };
        Ok(Subexpr { kind: SubexprKind::Condition(node), byte_offset: at })
    }

    /// Whether the next token is this contextual keyword. It is a keyword only where no name can
    /// occur, so properties of that name need no quotes.
    fn at_contextual_keyword(&self, word: &str) -> bool {
        let is_quoted = self.text[self.lookahead.byte_offset..].starts_with('"');
        matches!(&self.lookahead.kind, TokenKind::Name(name) if name.eq_ignore_ascii_case(word))
            && !is_quoted
    }

    fn parse_like(&mut self, left: Subexpr, negated: bool) -> ParseResult<Subexpr> {
        let at = left.byte_offset;
        let name = self.require_property(left, LIKE)?;
        self.advance()?;
        let text_at = self.lookahead.byte_offset;
        let text = self.parse_string()?;
        let mut escape = None;
        if self.at_contextual_keyword("ESCAPE") {
            self.advance()?;
            let escape_at = self.lookahead.byte_offset;
            let written = self.parse_string()?;
            let mut characters = written.chars();
            escape = characters.next().filter(|_| characters.next().is_none());
            if escape.is_none() {
                return Err(self.error(ErrorKind::BadEscape, escape_at));
            }
        }
        let Some(pattern) = LikePattern::parse(&text, escape) else {
            let escape = escape.unwrap_or_default();
            return Err(self.error(ErrorKind::BadPattern { escape }, text_at));
        };
        self.count_term(at)?;
        Ok(predicate_expr(
            match pattern.as_substring_test().map(|(part, text)| (part, text.to_owned())) {
                Some((Some(part), text)) => Predicate::Substring { name, part, text, negated },
                Some((None, text)) => {
                    let op = if negated { CompareOp::NotEqual } else { CompareOp::Equal };
                    Predicate::Compare {
                        left: ValueExpr::Property(name),
                        op,
                        right: ValueExpr::Text(text),
                    }
                }
                None => Predicate::Like { name, pattern, negated },
            },
            at,
        ))
    }

    fn parse_string(&mut self) -> ParseResult<String> {
        match self.lookahead.kind {
            TokenKind::Text(_) => {}
            _ => return Err(self.unexpected("a string in single quotes")),
        }
        match self.advance()?.kind {
            TokenKind::Text(text) => Ok(text.into_owned()),
            _ => unreachable!("checked above"),
        }
    }

    fn require_value(&self, expr: Subexpr) -> ParseResult<ValueExpr> {
        match expr.kind {
            SubexprKind::Value(value) => Ok(value),
            SubexprKind::Condition(_) => Err(self.error(ErrorKind::NotAValue, expr.byte_offset)),
        }
    }

    fn require_property(&self, expr: Subexpr, operator: &'static str) -> ParseResult<String> {
        let at = expr.byte_offset;
        match self.require_value(expr)? {
            ValueExpr::Property(name) => Ok(name),
            other => {
                let found = type_name(&other);
                Err(self.error(ErrorKind::NotAProperty { operator, found }, at))
            }
        }
    }

    /// Turns a subexpression into a condition: a single property means `= TRUE`.
    fn require_condition(&mut self, expr: Subexpr) -> ParseResult<ConditionNode> {
        let at = expr.byte_offset;
        let node = match expr.kind {
            SubexprKind::Condition(node) => return Ok(node),
            SubexprKind::Value(ValueExpr::Bool(value)) => ConditionNode::Constant(value),
            SubexprKind::Value(ValueExpr::Property(name)) => {
                self.bare_boolean_properties.push(name.clone());
                let left = ValueExpr::Property(name);
                let op = CompareOp::Equal;
                let right = ValueExpr::Bool(true);
                ConditionNode::Predicate(Predicate::Compare { left, op, right })
            }
            SubexprKind::Value(other) => {
                return Err(self.error(ErrorKind::NotACondition { found: type_name(&other) }, at));
            }
        };
        self.count_term(at)?;
        Ok(node)
    }
}

fn predicate_expr(test: Predicate, at: usize) -> Subexpr {
    Subexpr { kind: SubexprKind::Condition(ConditionNode::Predicate(test)), byte_offset: at }
}

/// Whether a value is the same for each message, as far as the parser calculates.
fn is_constant(value: &ValueExpr) -> bool {
    !matches!(value, ValueExpr::Property(_) | ValueExpr::Calculated(_))
}

fn type_name(value: &ValueExpr) -> &'static str {
    match value {
        ValueExpr::Property(_) => "property",
        ValueExpr::Number(_) | ValueExpr::Calculated(_) => "number",
        ValueExpr::Text(_) => "string",
        ValueExpr::Bool(_) => "truth value",
    }
}
