//! A checked expression: its canonical text, and the flat program that runs for each message.
//!
//! The program is postfix with jumps. A term leaves its value, `PushResult` pushes the value on a stack,
//! and `And` and `Or` combine it with the next one. A jump skips the rest of an AND that is already
//! FALSE, or of an OR that is already TRUE.
//!
//! Invariants:
//! - jumps only go forwards, so each instruction runs at most once;
//! - at most [`STACK_DEPTH_MAX`] values are on the stack at any time;
//! - every index of a name, text or number is within its list.

use crate::call::FunctionCall;
use crate::error::{Error, ErrorKind};
use crate::like::LikeMatcher;
use crate::number::{ArithmeticOp, Number};
use crate::token::CompareOp;
use crate::tree::{ArithmeticExpr, ConditionNode, Predicate, SubstringPosition, ValueExpr};
use crate::{DEPTH_MAX, EXPRESSION_BYTES_MAX, LIKE_SEARCH_CHARS_MAX};
use std::fmt;

/// Maximum depth of the value stack: an AND and an OR for each pair of parentheses, and one more of
/// each outside.
pub(crate) const STACK_DEPTH_MAX: usize = 2 * (DEPTH_MAX + 1);

/// A checked SQL92 filter, ready to be evaluated.
#[derive(Debug, Clone)]
pub struct FilterExpression {
    canonical_text: Box<str>,
    pub(crate) program: Vec<Instruction>,
    pub(crate) property_names: Vec<Box<str>>,
    pub(crate) string_constants: Vec<Box<str>>,
    pub(crate) number_constants: Vec<Number>,
    pub(crate) patterns: Vec<LikeMatcher>,
    pub(crate) calculations: Vec<CompiledArithmetic>,
    required_tags: Option<Vec<Box<str>>>,
    calls: Vec<FunctionCall>,
    bare_boolean_properties: Vec<String>,
}

/// One instruction of a compiled filter. The numbers index the expression's lists, or are jump
/// targets.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Instruction {
    Constant(bool),
    CompareNumbers { left: Operand, op: CompareOp, right: Operand },
    CompareStrings { left: Operand, right: Operand, negated: bool },
    CompareBool { name: u16, expected: bool },
    Between { value: Operand, low: Operand, high: Operand, negated: bool },
    In { name: u16, first: u16, count: u16, negated: bool },
    Substring { name: u16, part: SubstringPosition, text: u16, negated: bool },
    Like { name: u16, pattern: u16, negated: bool },
    IsNull { name: u16, negated: bool },
    Call { call: u16, negated: bool },
    JumpIfFalse(u16),
    JumpIfTrue(u16),
    PushResult,
    And,
    Or,
}

/// A property, a constant of the kind that the instruction compares, or the result of a
/// calculation.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Operand {
    Property(u16),
    Constant(u16),
    Calculated(u16),
}

/// A compiled arithmetic operation.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum CompiledArithmetic {
    Unary { is_negative: bool, value: Operand },
    Binary { left: Operand, op: ArithmeticOp, right: Operand },
}

impl FilterExpression {
    /// Checks an expression and prepares it for evaluation.
    pub fn parse(text: &str) -> Result<FilterExpression, Error> {
        let (node, bare_names) = crate::parse::parse(text)?;
        let canonical = node.to_string();
        if canonical.len() > EXPRESSION_BYTES_MAX {
            let kind = ErrorKind::CanonicalTooLong { bytes: canonical.len() };
            return Err(Error::new(kind, text.len(), text));
        }
        let tags = node.required_tags().map(|tags| tags.into_iter().map(Into::into).collect());
        let mut expression = FilterExpression {
            canonical_text: canonical.into(),
            program: Vec::new(),
            property_names: Vec::new(),
            string_constants: Vec::new(),
            number_constants: Vec::new(),
            patterns: Vec::new(),
            calculations: Vec::new(),
            required_tags: tags,
            calls: Vec::new(),
            bare_boolean_properties: bare_names,
        };
        expression.compile_node(&node, 0);
        let searched =
            expression.patterns.iter().map(LikeMatcher::longest_wildcard_search_chars).sum();
        if searched > LIKE_SEARCH_CHARS_MAX {
            let kind = ErrorKind::LongPatterns { characters: searched };
            return Err(Error::new(kind, 0, text));
        }
        Ok(expression)
    }

    /// Returns the canonical text, which parses to the same expression.
    pub fn as_str(&self) -> &str {
        &self.canonical_text
    }

    /// Returns the names of the properties in the expression, each once.
    pub fn property_names(&self) -> impl Iterator<Item = &str> {
        self.property_names.iter().map(AsRef::as_ref)
    }

    /// Returns the properties that the parsed text has as conditions by themselves. The canonical text
    /// compares them with TRUE.
    pub fn bare_boolean_properties(&self) -> &[String] {
        &self.bare_boolean_properties
    }

    /// Returns the function calls, in the order of the text.
    pub fn calls(&self) -> &[FunctionCall] {
        &self.calls
    }

    /// Returns the sorted tags of which a message must have one for the expression to be TRUE. A
    /// message with another tag need not be evaluated. `None` if every tag is possible.
    pub fn required_tags(&self) -> Option<impl Iterator<Item = &str>> {
        self.required_tags.as_ref().map(|tags| tags.iter().map(AsRef::as_ref))
    }

    fn compile_node(&mut self, node: &ConditionNode, depth: usize) {
        assert!(depth <= STACK_DEPTH_MAX, "the parser bounds the depth");
        let (nodes, jump, join): (_, fn(u16) -> Instruction, _) = match node {
            ConditionNode::Constant(value) => {
                return self.program.push(Instruction::Constant(*value));
            }
            ConditionNode::Predicate(predicate) => return self.compile_predicate(predicate),
            ConditionNode::And(nodes) => (nodes, Instruction::JumpIfFalse, Instruction::And),
            ConditionNode::Or(nodes) => (nodes, Instruction::JumpIfTrue, Instruction::Or),
        };
        let mut jumps = Vec::with_capacity(nodes.len());
        for (at, node) in nodes.iter().enumerate() {
            if at > 0 {
                jumps.push(self.program.len());
                self.program.extend([jump(0), Instruction::PushResult]);
            }
            self.compile_node(node, depth + 1);
            if at > 0 {
                self.program.push(join);
            }
        }
        let end = to_index(self.program.len());
        for at in jumps {
            self.program[at] = jump(end);
        }
    }

    fn compile_predicate(&mut self, predicate: &Predicate) {
        let step = match predicate {
            Predicate::Compare { left, op, right } => self.compile_comparison(left, *op, right),
            Predicate::Between { value, low, high, negated } => Instruction::Between {
                value: self.compile_operand(value),
                low: self.compile_operand(low),
                high: self.compile_operand(high),
                negated: *negated,
            },
            Predicate::In { name, texts, negated } => {
                let first = to_index(self.string_constants.len());
                let count = to_index(texts.len());
                self.string_constants.extend(texts.iter().map(|text| text.as_str().into()));
                Instruction::In { name: self.intern_name(name), first, count, negated: *negated }
            }
            Predicate::Substring { name, part, text, negated } => {
                let name = self.intern_name(name);
                let text = self.add_text(text);
                Instruction::Substring { name, part: *part, text, negated: *negated }
            }
            Predicate::Like { name, pattern, negated } => {
                self.patterns.push(pattern.compile());
                let pattern = to_index(self.patterns.len() - 1);
                Instruction::Like { name: self.intern_name(name), pattern, negated: *negated }
            }
            Predicate::Call { name, arguments, negated } => {
                self.calls.push(FunctionCall::new(name, arguments));
                Instruction::Call { call: to_index(self.calls.len() - 1), negated: *negated }
            }
            Predicate::IsNull { name, negated } => {
                Instruction::IsNull { name: self.intern_name(name), negated: *negated }
            }
        };
        self.program.push(step);
    }

    fn compile_comparison(
        &mut self,
        left: &ValueExpr,
        op: CompareOp,
        right: &ValueExpr,
    ) -> Instruction {
        let is_number = |value| matches!(value, &ValueExpr::Number(_) | &ValueExpr::Calculated(_));
        let has_number = is_number(left) || is_number(right);
        if let (ValueExpr::Property(name), ValueExpr::Bool(value)) = (left, right) {
            let expected = *value == (op == CompareOp::Equal);
            return Instruction::CompareBool { name: self.intern_name(name), expected };
        }
        let left = self.compile_operand(left);
        let right = self.compile_operand(right);
        if has_number || op.is_ordering() {
            Instruction::CompareNumbers { left, op, right }
        } else {
            Instruction::CompareStrings { left, right, negated: op == CompareOp::NotEqual }
        }
    }

    fn compile_operand(&mut self, value: &ValueExpr) -> Operand {
        match value {
            ValueExpr::Property(name) => Operand::Property(self.intern_name(name)),
            ValueExpr::Text(text) => Operand::Constant(self.add_text(text)),
            ValueExpr::Number(constant) => {
                self.number_constants.push(*constant);
                Operand::Constant(to_index(self.number_constants.len() - 1))
            }
            ValueExpr::Bool(_) => unreachable!("the parser leaves them only beside a name"),
            ValueExpr::Calculated(calculation) => {
                let calculated = match &**calculation {
                    ArithmeticExpr::Unary { is_negative, value } => CompiledArithmetic::Unary {
                        is_negative: *is_negative,
                        value: self.compile_operand(value),
                    },
                    ArithmeticExpr::Binary { left, op, right } => {
                        let left = self.compile_operand(left);
                        let right = self.compile_operand(right);
                        CompiledArithmetic::Binary { left, op: *op, right }
                    }
                };
                self.calculations.push(calculated);
                Operand::Calculated(to_index(self.calculations.len() - 1))
            }
        }
    }

    fn intern_name(&mut self, name: &str) -> u16 {
        let at =
            self.property_names.iter().position(|known| **known == *name).unwrap_or_else(|| {
                self.property_names.push(name.into());
                self.property_names.len() - 1
            });
        to_index(at)
    }

    fn add_text(&mut self, text: &str) -> u16 {
        self.string_constants.push(text.into());
        to_index(self.string_constants.len() - 1)
    }
}

fn to_index(at: usize) -> u16 {
    u16::try_from(at).expect("TERMS_MAX bounds every list")
}

impl fmt::Display for FilterExpression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.canonical_text)
    }
}

impl PartialEq for FilterExpression {
    fn eq(&self, other: &FilterExpression) -> bool {
        self.canonical_text == other.canonical_text
    }
}

impl Eq for FilterExpression {}

const _: () = assert!(4 * crate::TERMS_MAX + 4 < u16::MAX as usize, "indexes have two bytes");
