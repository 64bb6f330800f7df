//! A checked expression: its canonical text, and the flat program that runs for each message.
//!
//! The program is postfix with jumps. A term leaves its value, `Save` puts the value aside, and
//! `And` and `Or` combine it with the next one. A jump skips the rest of an AND that is already
//! FALSE, or of an OR that is already TRUE.
//!
//! Invariants:
//! - jumps lead forwards, so each step runs at most once;
//! - at most [`STACK`] values are aside at any time;
//! - every index of a name, text or number is within its list.

use crate::call::Call;
use crate::error::{Error, ErrorKind};
use crate::like::Like;
use crate::number::{Number, Operator};
use crate::token::Comparison;
use crate::tree::{Calculation, Node, Part, Test, Value};
use crate::{DEPTH_MAX, EXPRESSION_BYTES_MAX, SEARCHED_MAX};
use std::fmt;

/// Highest number of values aside: an AND and an OR for each pair of parentheses, and one more of
/// each outside.
pub(crate) const STACK: usize = 2 * (DEPTH_MAX + 1);

/// A checked SQL92 filter, ready to be evaluated.
#[derive(Debug, Clone)]
pub struct Expression {
    text: Box<str>,
    pub(crate) steps: Vec<Step>,
    pub(crate) names: Vec<Box<str>>,
    pub(crate) texts: Vec<Box<str>>,
    pub(crate) numbers: Vec<Number>,
    pub(crate) patterns: Vec<Like>,
    pub(crate) calculations: Vec<Calculated>,
    tags: Option<Vec<Box<str>>>,
    calls: Vec<Call>,
    bare_names: Vec<String>,
}

/// One step. The numbers are indexes of the lists, or of steps.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Step {
    Constant(bool),
    Numbers { left: Operand, by: Comparison, right: Operand },
    Texts { left: Operand, right: Operand, negated: bool },
    Truth { name: u16, wanted: bool },
    Between { value: Operand, low: Operand, high: Operand, negated: bool },
    In { name: u16, first: u16, count: u16, negated: bool },
    Part { name: u16, part: Part, text: u16, negated: bool },
    Like { name: u16, pattern: u16, negated: bool },
    IsNull { name: u16, negated: bool },
    Call { call: u16, negated: bool },
    JumpIfFalse(u16),
    JumpIfTrue(u16),
    Save,
    And,
    Or,
}

/// A property, a constant of the kind that the step compares, or the result of a calculation.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Operand {
    Name(u16),
    Constant(u16),
    Calculated(u16),
}

/// How a number is calculated.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Calculated {
    Signed { is_negative: bool, value: Operand },
    Both { left: Operand, by: Operator, right: Operand },
}

impl Expression {
    /// Checks an expression and prepares it for evaluation.
    pub fn parse(text: &str) -> Result<Expression, Error> {
        let (node, bare_names) = crate::parse::parse(text)?;
        let canonical = node.to_string();
        if canonical.len() > EXPRESSION_BYTES_MAX {
            let kind = ErrorKind::TooLongWritten { bytes: canonical.len() };
            return Err(Error::new(kind, text.len(), text));
        }
        let tags = node.tags().map(|tags| tags.into_iter().map(Into::into).collect());
        let mut made = Expression {
            text: canonical.into(),
            steps: Vec::new(),
            names: Vec::new(),
            texts: Vec::new(),
            numbers: Vec::new(),
            patterns: Vec::new(),
            calculations: Vec::new(),
            tags,
            calls: Vec::new(),
            bare_names,
        };
        made.node(&node, 0);
        let searched = made.patterns.iter().map(Like::searched).sum();
        if searched > SEARCHED_MAX {
            let kind = ErrorKind::LongPatterns { characters: searched };
            return Err(Error::new(kind, 0, text));
        }
        Ok(made)
    }

    /// Returns the canonical text, which parses to the same expression.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the names of the properties in the expression, each once.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(AsRef::as_ref)
    }

    /// Returns the properties that the parsed text has as conditions by themselves. The canonical text
    /// compares them with TRUE.
    pub fn bare_names(&self) -> &[String] {
        &self.bare_names
    }

    /// Returns the function calls, in the order of the text.
    pub fn calls(&self) -> &[Call] {
        &self.calls
    }

    /// Returns the sorted tags of which a message must have one for the expression to be TRUE. A
    /// message with another tag need not be evaluated. `None` if every tag is possible.
    pub fn tags(&self) -> Option<impl Iterator<Item = &str>> {
        self.tags.as_ref().map(|tags| tags.iter().map(AsRef::as_ref))
    }

    fn node(&mut self, node: &Node, depth: usize) {
        assert!(depth <= STACK, "the parser bounds the depth");
        let (nodes, jump, join): (_, fn(u16) -> Step, _) = match node {
            Node::Constant(value) => return self.steps.push(Step::Constant(*value)),
            Node::Test(test) => return self.test(test),
            Node::All(nodes) => (nodes, Step::JumpIfFalse, Step::And),
            Node::Any(nodes) => (nodes, Step::JumpIfTrue, Step::Or),
        };
        let mut jumps = Vec::with_capacity(nodes.len());
        for (at, node) in nodes.iter().enumerate() {
            if at > 0 {
                jumps.push(self.steps.len());
                self.steps.extend([jump(0), Step::Save]);
            }
            self.node(node, depth + 1);
            if at > 0 {
                self.steps.push(join);
            }
        }
        let end = number(self.steps.len());
        for at in jumps {
            self.steps[at] = jump(end);
        }
    }

    fn test(&mut self, test: &Test) {
        let step = match test {
            Test::Compare { left, by, right } => self.comparison(left, *by, right),
            Test::Between { value, low, high, negated } => Step::Between {
                value: self.operand(value),
                low: self.operand(low),
                high: self.operand(high),
                negated: *negated,
            },
            Test::In { name, texts, negated } => {
                let (first, count) = (number(self.texts.len()), number(texts.len()));
                self.texts.extend(texts.iter().map(|text| text.as_str().into()));
                Step::In { name: self.name(name), first, count, negated: *negated }
            }
            Test::Part { name, part, text, negated } => {
                let (name, text) = (self.name(name), self.text(text));
                Step::Part { name, part: *part, text, negated: *negated }
            }
            Test::Like { name, pattern, negated } => {
                self.patterns.push(pattern.compiled());
                let pattern = number(self.patterns.len() - 1);
                Step::Like { name: self.name(name), pattern, negated: *negated }
            }
            Test::Call { name, arguments, negated } => {
                self.calls.push(Call::new(name, arguments));
                Step::Call { call: number(self.calls.len() - 1), negated: *negated }
            }
            Test::IsNull { name, negated } => {
                Step::IsNull { name: self.name(name), negated: *negated }
            }
        };
        self.steps.push(step);
    }

    fn comparison(&mut self, left: &Value, by: Comparison, right: &Value) -> Step {
        let is_number = |value| matches!(value, &Value::Number(_) | &Value::Calculated(_));
        let has_number = is_number(left) || is_number(right);
        if let (Value::Name(name), Value::Truth(value)) = (left, right) {
            let wanted = *value == (by == Comparison::Equal);
            return Step::Truth { name: self.name(name), wanted };
        }
        let (left, right) = (self.operand(left), self.operand(right));
        if has_number || by.is_order() {
            Step::Numbers { left, by, right }
        } else {
            Step::Texts { left, right, negated: by == Comparison::NotEqual }
        }
    }

    fn operand(&mut self, value: &Value) -> Operand {
        match value {
            Value::Name(name) => Operand::Name(self.name(name)),
            Value::Text(text) => Operand::Constant(self.text(text)),
            Value::Number(constant) => {
                self.numbers.push(*constant);
                Operand::Constant(number(self.numbers.len() - 1))
            }
            Value::Truth(_) => unreachable!("the parser leaves them only beside a name"),
            Value::Calculated(calculation) => {
                let calculated = match &**calculation {
                    Calculation::Signed { is_negative, value } => {
                        Calculated::Signed { is_negative: *is_negative, value: self.operand(value) }
                    }
                    Calculation::Both { left, by, right } => {
                        let (left, right) = (self.operand(left), self.operand(right));
                        Calculated::Both { left, by: *by, right }
                    }
                };
                self.calculations.push(calculated);
                Operand::Calculated(number(self.calculations.len() - 1))
            }
        }
    }

    fn name(&mut self, name: &str) -> u16 {
        let at = self.names.iter().position(|known| **known == *name).unwrap_or_else(|| {
            self.names.push(name.into());
            self.names.len() - 1
        });
        number(at)
    }

    fn text(&mut self, text: &str) -> u16 {
        self.texts.push(text.into());
        number(self.texts.len() - 1)
    }
}

fn number(at: usize) -> u16 {
    u16::try_from(at).expect("TERMS_MAX bounds every list")
}

impl fmt::Display for Expression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl PartialEq for Expression {
    fn eq(&self, other: &Expression) -> bool {
        self.text == other.text
    }
}

impl Eq for Expression {}

const _: () = assert!(4 * crate::TERMS_MAX + 4 < u16::MAX as usize, "indexes have two bytes");
