//! An expression as a tree without NOT: each NOT is moved down to the terms when the tree is built.
//!
//! This is right in three-valued logic too: `NOT (c AND d)` is `NOT c OR NOT d`, and each term has
//! an opposite that is unknown in the same cases.
//!
//! Invariants:
//! - `And` and `Or` have at least two operands, and none of their own kind;
//! - so at most `2 * (DEPTH_MAX + 1)` of them are nested.

use crate::TAGS;
use crate::like::LikePattern;
use crate::number::{ArithmeticOp, Number};
use crate::token::CompareOp;
use std::collections::BTreeSet;

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ConditionNode {
    Constant(bool),
    Predicate(Predicate),
    And(Vec<ConditionNode>),
    Or(Vec<ConditionNode>),
}

/// A single term of a filter, such as a comparison or an IN.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Predicate {
    Compare {
        left: ValueExpr,
        op: CompareOp,
        right: ValueExpr,
    },
    Between {
        value: ValueExpr,
        low: ValueExpr,
        high: ValueExpr,
        negated: bool,
    },
    /// The strings are sorted, each once.
    In {
        name: String,
        texts: Vec<String>,
        negated: bool,
    },
    Substring {
        name: String,
        part: SubstringPosition,
        text: String,
        negated: bool,
    },
    Like {
        name: String,
        pattern: LikePattern,
        negated: bool,
    },
    /// The arguments are constants.
    Call {
        name: String,
        arguments: Vec<ValueExpr>,
        negated: bool,
    },
    IsNull {
        name: String,
        negated: bool,
    },
}

/// One side of a comparison.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ValueExpr {
    Property(String),
    Number(Number),
    Text(String),
    Bool(bool),
    Calculated(Box<ArithmeticExpr>),
}

/// An arithmetic expression. At most `TERMS_MAX` of them are nested.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ArithmeticExpr {
    /// A sign before a property or a calculation. A plus only reads a property as a number.
    Unary {
        is_negative: bool,
        value: ValueExpr,
    },
    Binary {
        left: ValueExpr,
        op: ArithmeticOp,
        right: ValueExpr,
    },
}

/// Where a substring must occur: CONTAINS, STARTSWITH or ENDSWITH.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubstringPosition {
    Anywhere,
    Start,
    End,
}

impl ConditionNode {
    /// A node that is TRUE if all parts are. A single part stays as it is.
    pub(crate) fn all(nodes: Vec<ConditionNode>) -> ConditionNode {
        let mut flat = Vec::with_capacity(nodes.len());
        for node in nodes {
            match node {
                ConditionNode::And(inner) => flat.extend(inner),
                other => flat.push(other),
            }
        }
        ConditionNode::try_single(flat).unwrap_or_else(ConditionNode::And)
    }

    /// A node that is TRUE if any part is. A single part stays as it is.
    pub(crate) fn any(nodes: Vec<ConditionNode>) -> ConditionNode {
        let mut flat = Vec::with_capacity(nodes.len());
        for node in nodes {
            match node {
                ConditionNode::Or(inner) => flat.extend(inner),
                other => flat.push(other),
            }
        }
        ConditionNode::try_single(flat).unwrap_or_else(ConditionNode::Or)
    }

    fn try_single(mut nodes: Vec<ConditionNode>) -> Result<ConditionNode, Vec<ConditionNode>> {
        match nodes.len() {
            1 => nodes.pop().ok_or(nodes),
            _ => Err(nodes),
        }
    }

    pub(crate) fn negated(self) -> ConditionNode {
        let all =
            |nodes: Vec<ConditionNode>| nodes.into_iter().map(ConditionNode::negated).collect();
        match self {
            ConditionNode::Constant(value) => ConditionNode::Constant(!value),
            ConditionNode::Predicate(predicate) => ConditionNode::Predicate(predicate.negated()),
            ConditionNode::And(nodes) => ConditionNode::any(all(nodes)),
            ConditionNode::Or(nodes) => ConditionNode::all(all(nodes)),
        }
    }

    /// The tags of which a message has one if the expression is TRUE. `None` if every tag is
    /// possible.
    pub(crate) fn required_tags(&self) -> Option<BTreeSet<String>> {
        match self {
            ConditionNode::Constant(value) => (!value).then(BTreeSet::new),
            ConditionNode::Predicate(predicate) => predicate.required_tags(),
            ConditionNode::And(nodes) => {
                let tag_sets = nodes.iter().filter_map(ConditionNode::required_tags);
                tag_sets.reduce(|all, some| all.intersection(&some).cloned().collect())
            }
            ConditionNode::Or(nodes) => nodes.iter().try_fold(BTreeSet::new(), |mut all, node| {
                all.extend(node.required_tags()?);
                Some(all)
            }),
        }
    }
}

impl Predicate {
    fn negated(self) -> Predicate {
        match self {
            Predicate::Compare { left, op, right } => {
                Predicate::Compare { left, op: op.negated(), right }
            }
            Predicate::Between { value, low, high, negated } => {
                Predicate::Between { value, low, high, negated: !negated }
            }
            Predicate::In { name, texts, negated } => {
                Predicate::In { name, texts, negated: !negated }
            }
            Predicate::Substring { name, part, text, negated } => {
                Predicate::Substring { name, part, text, negated: !negated }
            }
            Predicate::Like { name, pattern, negated } => {
                Predicate::Like { name, pattern, negated: !negated }
            }
            Predicate::Call { name, arguments, negated } => {
                Predicate::Call { name, arguments, negated: !negated }
            }
            Predicate::IsNull { name, negated } => Predicate::IsNull { name, negated: !negated },
        }
    }

    fn required_tags(&self) -> Option<BTreeSet<String>> {
        match self {
            Predicate::Compare {
                left: ValueExpr::Property(name),
                op: CompareOp::Equal,
                right: ValueExpr::Text(text),
            } if name == TAGS => Some(BTreeSet::from([text.clone()])),
            Predicate::In { name, texts, negated: false } if name == TAGS => {
                Some(texts.iter().cloned().collect())
            }
            _ => None,
        }
    }
}
