//! The canonical text of an expression, which is the same for all of its spellings.
//!
//! Keywords are in capitals, with single blanks between words and without needless parentheses. NOT
//! stands only within a term, properties on the left, and numbers in their shortest form. The
//! strings of an IN are sorted, and one of numbers is written as comparisons. A LIKE is written as `=`,
//! CONTAINS, STARTSWITH or ENDSWITH where that means the same. Terms keep their order.
//!
//! Invariant: the canonical text parses to the same tree.

use crate::token::{Keyword, begins_name, continues_name};
use crate::tree::{ArithmeticExpr, ConditionNode, Predicate, SubstringPosition, ValueExpr};
use std::fmt;

impl fmt::Display for ConditionNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConditionNode::Constant(value) => f.write_str(bool_keyword(*value)),
            ConditionNode::Predicate(test) => write!(f, "{test}"),
            ConditionNode::And(nodes) => {
                for (at, node) in nodes.iter().enumerate() {
                    f.write_str(if at > 0 { " AND " } else { "" })?;
                    match node {
                        ConditionNode::Or(_) => write!(f, "({node})")?,
                        _ => write!(f, "{node}")?,
                    }
                }
                Ok(())
            }
            ConditionNode::Or(nodes) => {
                for (at, node) in nodes.iter().enumerate() {
                    f.write_str(if at > 0 { " OR " } else { "" })?;
                    write!(f, "{node}")?;
                }
                Ok(())
            }
        }
    }
}

impl fmt::Display for Predicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let not = |negated: &bool| if *negated { "NOT " } else { "" };
        match self {
            Predicate::Compare { left, op: by, right } => {
                write!(f, "{left} {} {right}", by.symbol())
            }
            Predicate::Between { value, low, high, negated } => {
                write!(f, "{value} {}BETWEEN {low} AND {high}", not(negated))
            }
            Predicate::In { name, texts, negated } => {
                write!(f, "{} {}IN (", PropertyName(name), not(negated))?;
                for (at, text) in texts.iter().enumerate() {
                    f.write_str(if at > 0 { ", " } else { "" })?;
                    quote(text, '\'', f)?;
                }
                f.write_str(")")
            }
            Predicate::Substring { name, part, text, negated } => {
                let keyword = match part {
                    SubstringPosition::Anywhere => Keyword::Contains,
                    SubstringPosition::Start => Keyword::StartsWith,
                    SubstringPosition::End => Keyword::EndsWith,
                };
                write!(f, "{} {}{} ", PropertyName(name), not(negated), keyword.text())?;
                quote(text, '\'', f)
            }
            Predicate::Like { name, pattern, negated } => {
                let (text, escape) = pattern.canonical_text();
                write!(f, "{} {}LIKE ", PropertyName(name), not(negated))?;
                quote(&text, '\'', f)?;
                match escape {
                    Some(escape) => write!(f, " ESCAPE '{escape}'"),
                    None => Ok(()),
                }
            }
            Predicate::Call { name, arguments, negated } => {
                let arguments: Vec<String> = arguments.iter().map(ValueExpr::to_string).collect();
                write!(f, "{}{name}({})", not(negated), arguments.join(", "))
            }
            Predicate::IsNull { name, negated } => {
                write!(f, "{} IS {}NULL", PropertyName(name), not(negated))
            }
        }
    }
}

impl fmt::Display for ValueExpr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ValueExpr::Property(name) => write!(f, "{}", PropertyName(name)),
            ValueExpr::Number(number) => write!(f, "{number}"),
            ValueExpr::Text(text) => quote(text, '\'', f),
            ValueExpr::Bool(value) => f.write_str(bool_keyword(*value)),
            ValueExpr::Calculated(calculation) => match &**calculation {
                ArithmeticExpr::Unary { is_negative, value } => {
                    f.write_str(if *is_negative { "-" } else { "+" })?;
                    write_operand(value, Precedence::Atom, f)
                }
                ArithmeticExpr::Binary { left, op: by, right } => {
                    let (left_min, right_min) = if by.is_multiplicative() {
                        (Precedence::Product, Precedence::Signed)
                    } else {
                        (Precedence::Sum, Precedence::Product)
                    };
                    write_operand(left, left_min, f)?;
                    write!(f, " {} ", by.symbol())?;
                    write_operand(right, right_min, f)
                }
            },
        }
    }
}

/// Operator precedence of a value, from loosest to tightest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    Sum,
    Product,
    Signed,
    Atom,
}

/// Writes an arithmetic operand, in parentheses if its precedence is below `min`.
fn write_operand(value: &ValueExpr, min: Precedence, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let precedence = match value {
        ValueExpr::Calculated(calculation) => match &**calculation {
            ArithmeticExpr::Unary { .. } => Precedence::Signed,
            ArithmeticExpr::Binary { op: by, .. } if by.is_multiplicative() => Precedence::Product,
            ArithmeticExpr::Binary { .. } => Precedence::Sum,
        },
        _ => Precedence::Atom,
    };
    if precedence < min { write!(f, "({value})") } else { write!(f, "{value}") }
}

/// Displays a property name, in quotes only if it needs them.
struct PropertyName<'a>(&'a str);

impl fmt::Display for PropertyName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_plain = self.0.starts_with(begins_name) && self.0.chars().all(continues_name);
        if is_plain && Keyword::find(self.0).is_none() {
            return f.write_str(self.0);
        }
        quote(self.0, '"', f)
    }
}

fn bool_keyword(value: bool) -> &'static str {
    if value { Keyword::True.text() } else { Keyword::False.text() }
}

fn quote(text: &str, quote: char, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    write!(f, "{quote}")?;
    for (at, part) in text.split(quote).enumerate() {
        if at > 0 {
            write!(f, "{quote}{quote}")?;
        }
        f.write_str(part)?;
    }
    write!(f, "{quote}")
}
