//! Parses the values that are compared: properties, constants and calculations. A function call begins
//! like a property, so it is parsed here too.
//!
//! Each sign and operator of a calculation counts as a term, so that the tree has a bounded depth.

use super::{Parsed, Parser, Read, What, kind_of, test};
use crate::DEPTH_MAX;
use crate::call::{ARGUMENTS_MAX, CALLS_MAX, check_function_name};
use crate::error::ErrorKind;
use crate::number::{NotANumber, Number, Operator};
use crate::token::{Keyword, Word};
use crate::tree::{Calculation, Test, Value};

impl Parser<'_> {
    /// Parses a value, with the operators that bind loosest. Without an operator, it may also be a
    /// condition in parentheses.
    pub(super) fn sum(&mut self) -> Parsed<Read> {
        let mut left = self.product()?;
        while let Word::Plus | Word::Minus = self.token.word {
            let is_sum = self.token.word == Word::Plus;
            let by = if is_sum { Operator::Add } else { Operator::Subtract };
            left = self.operation(left, by, Parser::product)?;
        }
        Ok(left)
    }

    fn product(&mut self) -> Parsed<Read> {
        let mut left = self.perhaps_signed()?;
        while let Word::Star | Word::Slash = self.token.word {
            let is_product = self.token.word == Word::Star;
            let by = if is_product { Operator::Multiply } else { Operator::Divide };
            left = self.operation(left, by, Parser::perhaps_signed)?;
        }
        Ok(left)
    }

    /// Parses an operator and what follows it.
    fn operation(
        &mut self,
        left: Read,
        by: Operator,
        operand: impl Fn(&mut Self) -> Parsed<Read>,
    ) -> Parsed<Read> {
        let at = left.at;
        let left = self.calculable(left)?;
        self.count(self.token.at)?;
        self.advance()?;
        let right = operand(self)?;
        let right = self.calculable(right)?;
        let calculation = Calculation::Both { left, by, right };
        Ok(Read { what: What::Value(Value::Calculated(Box::new(calculation))), at })
    }

    /// Returns a value of which a number can be calculated.
    pub(super) fn calculable(&self, read: Read) -> Parsed<Value> {
        let at = read.at;
        match self.value(read)? {
            value @ (Value::Text(_) | Value::Truth(_)) => {
                Err(self.wrong(ErrorKind::NotCalculable { found: kind_of(&value) }, at))
            }
            value => Ok(value),
        }
    }

    fn perhaps_signed(&mut self) -> Parsed<Read> {
        match self.token.word {
            Word::Plus | Word::Minus => self.signed(self.token.at),
            _ => self.primary(),
        }
    }

    fn primary(&mut self) -> Parsed<Read> {
        let at = self.token.at;
        let value = match &self.token.word {
            Word::Open => return self.parenthesis(at),
            Word::Number(text) => Value::Number(self.number(text, false, at)?),
            Word::Name(name) => Value::Name(name.clone().into_owned()),
            Word::Text(text) => Value::Text(text.clone().into_owned()),
            Word::Keyword(Keyword::True) => Value::Truth(true),
            Word::Keyword(Keyword::False) => Value::Truth(false),
            Word::Keyword(Keyword::Null) => return Err(self.wrong(ErrorKind::NullValue, at)),
            _ => return Err(self.unexpected("a property, a constant or (")),
        };
        self.advance()?;
        match value {
            Value::Name(name) if self.token.word == Word::Open => self.call(name, at),
            value => Ok(Read { what: What::Value(value), at }),
        }
    }

    /// Parses the arguments of a call, from its parenthesis on.
    fn call(&mut self, name: String, at: usize) -> Parsed<Read> {
        check_function_name(&name).map_err(|kind| self.wrong(kind, at))?;
        self.count(at)?;
        self.calls += 1;
        if self.calls > CALLS_MAX {
            return Err(self.wrong(ErrorKind::TooManyCalls, at));
        }
        self.advance()?;
        let mut arguments = Vec::new();
        while !self.take(&Word::Close)? {
            if !arguments.is_empty() {
                self.expect(&Word::Comma, "a comma or )")?;
            }
            if arguments.len() == ARGUMENTS_MAX {
                return Err(self.wrong(ErrorKind::TooManyArguments, self.token.at));
            }
            arguments.push(self.argument()?);
        }
        Ok(test(Test::Call { name, arguments, negated: false }, at))
    }

    fn argument(&mut self) -> Parsed<Value> {
        let at = self.token.at;
        let is_negative = self.take(&Word::Minus)?;
        let is_signed = is_negative || self.take(&Word::Plus)?;
        let value = match &self.token.word {
            Word::Number(text) => Value::Number(self.number(text, is_negative, at)?.plain()),
            _ if is_signed => return Err(self.unexpected("a number after the sign")),
            Word::Text(text) => Value::Text(text.clone().into_owned()),
            Word::Keyword(Keyword::True) => Value::Truth(true),
            Word::Keyword(Keyword::False) => Value::Truth(false),
            _ => return Err(self.unexpected("a constant (a function reads properties itself)")),
        };
        self.advance()?;
        Ok(value)
    }

    fn parenthesis(&mut self, at: usize) -> Parsed<Read> {
        if self.depth == DEPTH_MAX {
            return Err(self.wrong(ErrorKind::TooDeep, at));
        }
        self.depth += 1;
        self.advance()?;
        let inner = self.any()?;
        self.expect(&Word::Close, "AND, OR or )")?;
        self.depth -= 1;
        Ok(Read { what: inner.what, at })
    }

    fn signed(&mut self, at: usize) -> Parsed<Read> {
        let is_negative = self.advance()?.word == Word::Minus;
        let value = match self.token.word {
            Word::Number(text) => {
                let number = self.number(text, is_negative, at)?;
                self.advance()?;
                Value::Number(number)
            }
            Word::Name(_) | Word::Open => {
                let operand = self.primary()?;
                self.count(at)?;
                self.calculable(operand)?.signed(is_negative)
            }
            _ => return Err(self.unexpected("a number, a property or ( after the sign")),
        };
        Ok(Read { what: What::Value(value), at })
    }

    fn number(&self, text: &str, is_negative: bool, at: usize) -> Parsed<Number> {
        Number::written(text, is_negative).map_err(|why| match why {
            NotANumber::Malformed => self.wrong(ErrorKind::BadNumber, at),
            NotANumber::Range => self.wrong(ErrorKind::NumberRange, at),
        })
    }
}

impl Value {
    /// The value as it is compared: there is no difference between 2 and 2.0.
    pub(super) fn plain(self) -> Value {
        match self {
            Value::Number(number) => Value::Number(number.plain()),
            other => other,
        }
    }

    /// The value with a sign, which makes a number of a property.
    fn signed(self, is_negative: bool) -> Value {
        match self {
            Value::Number(number) if is_negative => Value::Number(number.negated()),
            Value::Number(_) | Value::Calculated(_) if !is_negative => self,
            value => Value::Calculated(Box::new(Calculation::Signed { is_negative, value })),
        }
    }

    /// The value, read as a number if it is a property.
    pub(super) fn numeric(self) -> Value {
        self.signed(false)
    }

    /// Number of signs and operators in it.
    pub(super) fn calculations(&self) -> usize {
        let Value::Calculated(calculation) = self else { return 0 };
        match &**calculation {
            Calculation::Signed { value, .. } => 1 + value.calculations(),
            Calculation::Both { left, right, .. } => 1 + left.calculations() + right.calculations(),
        }
    }
}
