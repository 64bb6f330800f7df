//! Runs the program of an expression. It allocates nothing and runs each instruction at most once.
//! Numbers are calculated by recursion, which is as deep as `TERMS_MAX` at most.

use crate::MessageProperties;
use crate::compile::{CompiledArithmetic, FilterExpression, Instruction, Operand, STACK_DEPTH_MAX};
use crate::number::Number;
use crate::token::CompareOp;
use crate::tree::SubstringPosition;
use std::cmp::Ordering;

/// Evaluates an expression for a message. `None` means unknown. Only `Some(true)` selects the
/// message.
pub fn evaluate(
    expression: &FilterExpression,
    properties: &(impl MessageProperties + ?Sized),
) -> Option<bool> {
    let evaluator = Evaluator { expression, properties };
    let mut stack = [None; STACK_DEPTH_MAX];
    let mut top = 0;
    let mut value = None;
    let mut at = 0;
    while let Some(step) = expression.program.get(at) {
        at += 1;
        match *step {
            Instruction::JumpIfFalse(to) if value == Some(false) => at = usize::from(to),
            Instruction::JumpIfTrue(to) if value == Some(true) => at = usize::from(to),
            Instruction::JumpIfFalse(_) | Instruction::JumpIfTrue(_) => {}
            Instruction::PushResult => {
                stack[top] = value;
                top += 1;
            }
            Instruction::And => {
                top -= 1;
                value = and(stack[top], value);
            }
            Instruction::Or => {
                top -= 1;
                value = or(stack[top], value);
            }
            term => value = evaluator.evaluate_term(term),
        }
    }
    value
}

fn and(a: Option<bool>, b: Option<bool>) -> Option<bool> {
    match (a, b) {
        (Some(false), _) | (_, Some(false)) => Some(false),
        (Some(true), Some(true)) => Some(true),
        _ => None,
    }
}

fn or(a: Option<bool>, b: Option<bool>) -> Option<bool> {
    match (a, b) {
        (Some(true), _) | (_, Some(true)) => Some(true),
        (Some(false), Some(false)) => Some(false),
        _ => None,
    }
}

struct Evaluator<'a, P: ?Sized> {
    expression: &'a FilterExpression,
    properties: &'a P,
}

impl<'a, P: MessageProperties + ?Sized> Evaluator<'a, P> {
    fn evaluate_term(&self, step: Instruction) -> Option<bool> {
        match step {
            Instruction::Constant(value) => Some(value),
            Instruction::CompareNumbers { left, op, right } => Some(comparison_holds(
                op,
                self.number_operand(left)?.compare(self.number_operand(right)?),
            )),
            Instruction::CompareStrings { left, right, negated } => {
                Some((self.text_operand(left)? == self.text_operand(right)?) != negated)
            }
            Instruction::CompareBool { name, expected } => {
                parse_bool(self.property(name)?).map(|result| result == expected)
            }
            Instruction::Between { value, low, high, negated } => {
                let value = self.number_operand(value);
                let compare = |bound| Some(value?.compare(self.number_operand(bound)?));
                let above = compare(low).map(Ordering::is_ge);
                let below = compare(high).map(Ordering::is_le);
                and(above, below).map(|result| result != negated)
            }
            Instruction::In { name, first, count, negated } => {
                let value = self.property(name)?;
                let texts =
                    &self.expression.string_constants[usize::from(first)..][..usize::from(count)];
                let found = texts.binary_search_by(|text| (**text).cmp(value));
                Some(found.is_ok() != negated)
            }
            Instruction::Substring { name, part, text, negated } => {
                let value = self.property(name)?;
                let text = self.string_constant(text);
                let result = match part {
                    SubstringPosition::Anywhere => value.contains(text),
                    SubstringPosition::Start => value.starts_with(text),
                    SubstringPosition::End => value.ends_with(text),
                };
                Some(result != negated)
            }
            Instruction::Like { name, pattern, negated } => {
                let value = self.property(name)?;
                let mut steps = 0;
                let result =
                    self.expression.patterns[usize::from(pattern)].matches(value, &mut steps);
                self.properties.record_like_comparisons(steps);
                Some(result != negated)
            }
            Instruction::Call { call, negated } => {
                let result =
                    self.properties.call_function(call.into()).map(|result| result != negated);
                if self.properties.has_call_failed() { Some(true) } else { result }
            }
            Instruction::IsNull { name, negated } => Some(self.property(name).is_none() != negated),
            Instruction::JumpIfFalse(_)
            | Instruction::JumpIfTrue(_)
            | Instruction::PushResult
            | Instruction::And
            | Instruction::Or => {
                unreachable!("no terms")
            }
        }
    }

    fn property(&self, name: u16) -> Option<&'a str> {
        self.properties.get(&self.expression.property_names[usize::from(name)])
    }

    fn string_constant(&self, text: u16) -> &'a str {
        &self.expression.string_constants[usize::from(text)]
    }

    fn text_operand(&self, operand: Operand) -> Option<&'a str> {
        match operand {
            Operand::Property(name) => self.property(name),
            Operand::Constant(text) => Some(self.string_constant(text)),
            Operand::Calculated(_) => unreachable!("numbers are not compared as texts"),
        }
    }

    fn number_operand(&self, operand: Operand) -> Option<Number> {
        match operand {
            Operand::Property(name) => Number::parse_property(self.property(name)?),
            Operand::Constant(number) => {
                Some(self.expression.number_constants[usize::from(number)])
            }
            Operand::Calculated(at) => match self.expression.calculations[usize::from(at)] {
                CompiledArithmetic::Unary { is_negative, value } => {
                    let value = self.number_operand(value)?;
                    Some(if is_negative { value.negated() } else { value })
                }
                CompiledArithmetic::Binary { left, op, right } => {
                    self.number_operand(left)?.calculate(op, self.number_operand(right)?)
                }
            },
        }
    }
}

fn comparison_holds(op: CompareOp, ordering: Ordering) -> bool {
    match op {
        CompareOp::Equal => ordering.is_eq(),
        CompareOp::NotEqual => ordering.is_ne(),
        CompareOp::Less => ordering.is_lt(),
        CompareOp::AtMost => ordering.is_le(),
        CompareOp::Greater => ordering.is_gt(),
        CompareOp::AtLeast => ordering.is_ge(),
    }
}

fn parse_bool(text: &str) -> Option<bool> {
    match text {
        _ if text.eq_ignore_ascii_case("true") => Some(true),
        _ if text.eq_ignore_ascii_case("false") => Some(false),
        _ => None,
    }
}
