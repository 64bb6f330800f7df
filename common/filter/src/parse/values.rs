//! Parses the values that are compared: properties, constants and calculations. A function call begins
//! like a property, so it is parsed here too.
//!
//! Each sign and operator of a calculation counts as a term, so that the tree has a bounded depth.

use super::{FilterParser, ParseResult, Subexpr, SubexprKind, predicate_expr, type_name};
use crate::DEPTH_MAX;
use crate::call::{ARGUMENTS_MAX, CALLS_MAX, check_function_name};
use crate::error::ErrorKind;
use crate::number::{ArithmeticOp, Number, ParseNumberError};
use crate::token::{Keyword, TokenKind};
use crate::tree::{ArithmeticExpr, Predicate, ValueExpr};

impl FilterParser<'_> {
    /// Parses a value, with the operators that bind loosest. Without an operator, it may also be a
    /// condition in parentheses.
    pub(super) fn parse_sum(&mut self) -> ParseResult<Subexpr> {
        let mut left = self.parse_product()?;
        while let TokenKind::Plus | TokenKind::Minus = self.lookahead.kind {
            let is_sum = self.lookahead.kind == TokenKind::Plus;
            let op = if is_sum { ArithmeticOp::Add } else { ArithmeticOp::Subtract };
            left = self.parse_binary(left, op, FilterParser::parse_product)?;
        }
        Ok(left)
    }

    fn parse_product(&mut self) -> ParseResult<Subexpr> {
        let mut left = self.parse_unary()?;
        while let TokenKind::Star | TokenKind::Slash = self.lookahead.kind {
            let is_product = self.lookahead.kind == TokenKind::Star;
            let op = if is_product { ArithmeticOp::Multiply } else { ArithmeticOp::Divide };
            left = self.parse_binary(left, op, FilterParser::parse_unary)?;
        }
        Ok(left)
    }

    /// Parses an operator and its right operand.
    fn parse_binary(
        &mut self,
        left: Subexpr,
        op: ArithmeticOp,
        operand: impl Fn(&mut Self) -> ParseResult<Subexpr>,
    ) -> ParseResult<Subexpr> {
        let at = left.byte_offset;
        let left = self.require_numeric(left)?;
        self.count_term(self.lookahead.byte_offset)?;
        self.advance()?;
        let right = operand(self)?;
        let right = self.require_numeric(right)?;
        let calculation = ArithmeticExpr::Binary { left, op, right };
        Ok(Subexpr {
            kind: SubexprKind::Value(ValueExpr::Calculated(Box::new(calculation))),
            byte_offset: at,
        })
    }

    /// Returns the subexpression as an arithmetic operand. Strings, booleans and conditions are
    /// errors.
    pub(super) fn require_numeric(&self, expr: Subexpr) -> ParseResult<ValueExpr> {
        let at = expr.byte_offset;
        match self.require_value(expr)? {
            value @ (ValueExpr::Text(_) | ValueExpr::Bool(_)) => {
                Err(self.error(ErrorKind::NotNumeric { found: type_name(&value) }, at))
            }
            value => Ok(value),
        }
    }

    fn parse_unary(&mut self) -> ParseResult<Subexpr> {
        match self.lookahead.kind {
            TokenKind::Plus | TokenKind::Minus => self.parse_signed(self.lookahead.byte_offset),
            _ => self.parse_primary(),
        }
    }

    fn parse_primary(&mut self) -> ParseResult<Subexpr> {
        let at = self.lookahead.byte_offset;
        let value = match &self.lookahead.kind {
            TokenKind::LeftParen => return self.parse_parenthesized(at),
            TokenKind::Number(text) => ValueExpr::Number(self.parse_number(text, false, at)?),
            TokenKind::Name(name) => ValueExpr::Property(name.clone().into_owned()),
            TokenKind::Text(text) => ValueExpr::Text(text.clone().into_owned()),
            TokenKind::Keyword(Keyword::True) => ValueExpr::Bool(true),
            TokenKind::Keyword(Keyword::False) => ValueExpr::Bool(false),
            TokenKind::Keyword(Keyword::Null) => return Err(self.error(ErrorKind::NullValue, at)),
            _ => return Err(self.unexpected("a property, a constant or (")),
        };
        self.advance()?;
        match value {
            ValueExpr::Property(name) if self.lookahead.kind == TokenKind::LeftParen => {
                self.parse_call(name, at)
            }
            value => Ok(Subexpr { kind: SubexprKind::Value(value), byte_offset: at }),
        }
    }

    /// Parses the arguments of a call, from its parenthesis on.
    fn parse_call(&mut self, name: String, at: usize) -> ParseResult<Subexpr> {
        check_function_name(&name).map_err(|kind| self.error(kind, at))?;
        self.count_term(at)?;
        self.call_count += 1;
        if self.call_count > CALLS_MAX {
            return Err(self.error(ErrorKind::TooManyCalls, at));
        }
        self.advance()?;
        let mut arguments = Vec::new();
        while !self.accept(&TokenKind::RightParen)? {
            if !arguments.is_empty() {
                self.expect(&TokenKind::Comma, "a comma or )")?;
            }
            if arguments.len() == ARGUMENTS_MAX {
                return Err(self.error(ErrorKind::TooManyArguments, self.lookahead.byte_offset));
            }
            arguments.push(self.parse_argument()?);
        }
        Ok(predicate_expr(Predicate::Call { name, arguments, negated: false }, at))
    }

    fn parse_argument(&mut self) -> ParseResult<ValueExpr> {
        let at = self.lookahead.byte_offset;
        let is_negative = self.accept(&TokenKind::Minus)?;
        let is_signed = is_negative || self.accept(&TokenKind::Plus)?;
        let value = match &self.lookahead.kind {
            TokenKind::Number(text) => {
                ValueExpr::Number(self.parse_number(text, is_negative, at)?.as_integer_if_whole())
            }
            _ if is_signed => return Err(self.unexpected("a number after the sign")),
            TokenKind::Text(text) => ValueExpr::Text(text.clone().into_owned()),
            TokenKind::Keyword(Keyword::True) => ValueExpr::Bool(true),
            TokenKind::Keyword(Keyword::False) => ValueExpr::Bool(false),
            _ => return Err(self.unexpected("a constant (a function reads properties itself)")),
        };
        self.advance()?;
        Ok(value)
    }

    fn parse_parenthesized(&mut self, at: usize) -> ParseResult<Subexpr> {
        if self.depth == DEPTH_MAX {
            return Err(self.error(ErrorKind::TooDeep, at));
        }
        self.depth += 1;
        self.advance()?;
        let inner = self.parse_or()?;
        self.expect(&TokenKind::RightParen, "AND, OR or )")?;
        self.depth -= 1;
        Ok(Subexpr { kind: inner.kind, byte_offset: at })
    }

    fn parse_signed(&mut self, at: usize) -> ParseResult<Subexpr> {
        let is_negative = self.advance()?.kind == TokenKind::Minus;
        let value = match self.lookahead.kind {
            TokenKind::Number(text) => {
                let number = self.parse_number(text, is_negative, at)?;
                self.advance()?;
                ValueExpr::Number(number)
            }
            TokenKind::Name(_) | TokenKind::LeftParen => {
                let operand = self.parse_primary()?;
                self.count_term(at)?;
                self.require_numeric(operand)?.with_sign(is_negative)
            }
            _ => return Err(self.unexpected("a number, a property or ( after the sign")),
        };
        Ok(Subexpr { kind: SubexprKind::Value(value), byte_offset: at })
    }

    fn parse_number(&self, text: &str, is_negative: bool, at: usize) -> ParseResult<Number> {
        Number::parse_literal(text, is_negative).map_err(|error| match error {
            ParseNumberError::Malformed => self.error(ErrorKind::BadNumber, at),
            ParseNumberError::OutOfRange => self.error(ErrorKind::NumberRange, at),
        })
    }
}

impl ValueExpr {
    /// The value as it is compared: there is no difference between 2 and 2.0.
    pub(super) fn normalized(self) -> ValueExpr {
        match self {
            ValueExpr::Number(number) => ValueExpr::Number(number.as_integer_if_whole()),
            other => other,
        }
    }

    /// Applies a unary sign, which makes a property numeric.
    fn with_sign(self, is_negative: bool) -> ValueExpr {
        match self {
            ValueExpr::Number(number) if is_negative => ValueExpr::Number(number.negated()),
            ValueExpr::Number(_) | ValueExpr::Calculated(_) if !is_negative => self,
            value => ValueExpr::Calculated(Box::new(ArithmeticExpr::Unary { is_negative, value })),
        }
    }

    /// The value, read as a number if it is a property.
    pub(super) fn coerced_to_number(self) -> ValueExpr {
        self.with_sign(false)
    }

    /// Number of signs and operators in the value.
    pub(super) fn operator_count(&self) -> usize {
        let ValueExpr::Calculated(calculation) = self else { return 0 };
        match &**calculation {
            ArithmeticExpr::Unary { value, .. } => 1 + value.operator_count(),
            ArithmeticExpr::Binary { left, right, .. } => {
                1 + left.operator_count() + right.operator_count()
            }
        }
    }
}
