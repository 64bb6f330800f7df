//! An expression as a tree without NOT: each NOT is moved down to the terms when the tree is built.
//!
//! This is right in three-valued logic too: `NOT (c AND d)` is `NOT c OR NOT d`, and each term has
//! an opposite that is unknown in the same cases.
//!
//! Invariants:
//! - `All` and `Any` have at least two parts, and no part of their own kind;
//! - so at most `2 * (DEPTH_MAX + 1)` of them are nested.

use crate::TAGS;
use crate::like::Pattern;
use crate::number::{Number, Operator};
use crate::token::Comparison;
use std::collections::BTreeSet;

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Node {
    Constant(bool),
    Test(Test),
    All(Vec<Node>),
    Any(Vec<Node>),
}

/// A term.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Test {
    Compare {
        left: Value,
        by: Comparison,
        right: Value,
    },
    Between {
        value: Value,
        low: Value,
        high: Value,
        negated: bool,
    },
    /// The strings are sorted, each once.
    In {
        name: String,
        texts: Vec<String>,
        negated: bool,
    },
    Part {
        name: String,
        part: Part,
        text: String,
        negated: bool,
    },
    Like {
        name: String,
        pattern: Pattern,
        negated: bool,
    },
    /// The arguments are constants.
    Call {
        name: String,
        arguments: Vec<Value>,
        negated: bool,
    },
    IsNull {
        name: String,
        negated: bool,
    },
}

/// One side of a comparison.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value {
    Name(String),
    Number(Number),
    Text(String),
    Truth(bool),
    Calculated(Box<Calculation>),
}

/// How a number is calculated. At most `TERMS_MAX` of them are nested.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Calculation {
    /// A sign before a property or a calculation. A plus only reads a property as a number.
    Signed {
        is_negative: bool,
        value: Value,
    },
    Both {
        left: Value,
        by: Operator,
        right: Value,
    },
}

/// The part of a property's value that a term examines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Any,
    Start,
    End,
}

impl Node {
    /// A node that is TRUE if all parts are. A single part stays as it is.
    pub(crate) fn all(nodes: Vec<Node>) -> Node {
        let mut flat = Vec::with_capacity(nodes.len());
        for node in nodes {
            match node {
                Node::All(inner) => flat.extend(inner),
                other => flat.push(other),
            }
        }
        Node::only(flat).unwrap_or_else(Node::All)
    }

    /// A node that is TRUE if any part is. A single part stays as it is.
    pub(crate) fn any(nodes: Vec<Node>) -> Node {
        let mut flat = Vec::with_capacity(nodes.len());
        for node in nodes {
            match node {
                Node::Any(inner) => flat.extend(inner),
                other => flat.push(other),
            }
        }
        Node::only(flat).unwrap_or_else(Node::Any)
    }

    fn only(mut nodes: Vec<Node>) -> Result<Node, Vec<Node>> {
        match nodes.len() {
            1 => nodes.pop().ok_or(nodes),
            _ => Err(nodes),
        }
    }

    pub(crate) fn negated(self) -> Node {
        let all = |nodes: Vec<Node>| nodes.into_iter().map(Node::negated).collect();
        match self {
            Node::Constant(value) => Node::Constant(!value),
            Node::Test(test) => Node::Test(test.negated()),
            Node::All(nodes) => Node::any(all(nodes)),
            Node::Any(nodes) => Node::all(all(nodes)),
        }
    }

    /// The tags of which a message has one if the expression is TRUE. `None` if every tag is
    /// possible.
    pub(crate) fn tags(&self) -> Option<BTreeSet<String>> {
        match self {
            Node::Constant(value) => (!value).then(BTreeSet::new),
            Node::Test(test) => test.tags(),
            Node::All(nodes) => {
                let of = nodes.iter().filter_map(Node::tags);
                of.reduce(|all, some| all.intersection(&some).cloned().collect())
            }
            Node::Any(nodes) => nodes.iter().try_fold(BTreeSet::new(), |mut all, node| {
                all.extend(node.tags()?);
                Some(all)
            }),
        }
    }
}

impl Test {
    fn negated(self) -> Test {
        match self {
            Test::Compare { left, by, right } => Test::Compare { left, by: by.negated(), right },
            Test::Between { value, low, high, negated } => {
                Test::Between { value, low, high, negated: !negated }
            }
            Test::In { name, texts, negated } => Test::In { name, texts, negated: !negated },
            Test::Part { name, part, text, negated } => {
                Test::Part { name, part, text, negated: !negated }
            }
            Test::Like { name, pattern, negated } => {
                Test::Like { name, pattern, negated: !negated }
            }
            Test::Call { name, arguments, negated } => {
                Test::Call { name, arguments, negated: !negated }
            }
            Test::IsNull { name, negated } => Test::IsNull { name, negated: !negated },
        }
    }

    fn tags(&self) -> Option<BTreeSet<String>> {
        match self {
            Test::Compare {
                left: Value::Name(name),
                by: Comparison::Equal,
                right: Value::Text(text),
            } if name == TAGS => Some(BTreeSet::from([text.clone()])),
            Test::In { name, texts, negated: false } if name == TAGS => {
                Some(texts.iter().cloned().collect())
            }
            _ => None,
        }
    }
}
