//! Whether one expression selects every message that another one selects.
//!
//! Invariants:
//! - `true` is certain. `false` only means that the form of the expressions does not show it;
//! - `a OR b` covers `a` and `b`, whatever they are;
//! - each term of one expression is compared with each of the other at most once.

use crate::parse::parse;
use crate::token::CompareOp::{AtLeast, AtMost, Equal, Greater, Less};
use crate::tree::{ConditionNode, Predicate, ValueExpr};
use std::slice::from_ref;

/// Whether `wide` selects every message that `narrow` selects. An invalid expression gives `false`.
pub fn covers(wide: &str, narrow: &str) -> bool {
    let Ok((wide, _)) = parse(wide) else { return false };
    let Ok((narrow, _)) = parse(narrow) else { return false };
    let wide = disjuncts(wide);
    disjuncts(narrow).iter().all(|narrow| {
        let is_implied =
            |wide: &ConditionNode| conjuncts(narrow).iter().any(|it| implies(it, wide));
        wide.iter().any(|wide| conjuncts(wide).iter().all(is_implied))
    })
}

/// The operands of the outermost OR. An IN gives one for each string.
fn disjuncts(node: ConditionNode) -> Vec<ConditionNode> {
    match node {
        ConditionNode::Or(nodes) => nodes.into_iter().flat_map(disjuncts).collect(),
        ConditionNode::Predicate(Predicate::In { name, texts, negated: false }) => {
            let single =
                |text| Predicate::In { name: name.clone(), texts: vec![text], negated: false };
            texts.into_iter().map(single).map(ConditionNode::Predicate).collect()
        }
        other => vec![other],
    }
}

fn conjuncts(node: &ConditionNode) -> &[ConditionNode] {
    match node {
        ConditionNode::And(nodes) => nodes,
        other => from_ref(other),
    }
}

fn implies(narrow: &ConditionNode, wide: &ConditionNode) -> bool {
    if let Some((name, texts)) = property_and_allowed_values(narrow)
        && let Some((wide_name, wide_texts)) = property_and_allowed_values(wide)
    {
        return name == wide_name && texts.iter().all(|text| wide_texts.contains(text));
    }
    if let ConditionNode::Predicate(Predicate::Compare {
        left,
        op,
        right: ValueExpr::Number(bound),
    }) = narrow
        && let ConditionNode::Predicate(Predicate::Compare { left: wide_left, op: wide_op, right }) =
            wide
        && let ValueExpr::Number(wide_bound) = right
        && left == wide_left
    {
        let order = bound.compare(*wide_bound);
        match (op, wide_op) {
            (Greater, Greater) | (Greater | AtLeast, AtLeast) => return order.is_ge(),
            (AtLeast, Greater) => return order.is_gt(),
            (Less, Less) | (Less | AtMost, AtMost) => return order.is_le(),
            (AtMost, Less) => return order.is_lt(),
            _ => {}
        }
    }
    narrow == wide || *wide == ConditionNode::Constant(true)
}

/// The property of an IN or of an equality with a string, and the values that it may have.
fn property_and_allowed_values(node: &ConditionNode) -> Option<(&str, &[String])> {
    match node {
        ConditionNode::Predicate(Predicate::In { name, texts, negated: false }) => {
            Some((name, texts))
        }
        ConditionNode::Predicate(Predicate::Compare {
            left: ValueExpr::Property(name),
            op: Equal,
            right: ValueExpr::Text(text),
        }) => Some((name, from_ref(text))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FilterExpression, evaluate};

    const WIDER: [(&str, &str); 9] = [
        ("a IN ('x', 'y')", "a = 'x'"),
        ("a = 'y' OR a = 'x' OR n = 1", "a IN ('x', 'y')"),
        ("a = 'x'", "n > 1 AND a = 'x'"),
        ("a IN ('x', 'y') AND n > 1", "a = 'y' AND n > 2"),
        ("n >= 2", "n > 2"),
        ("n > 1", "n >= 2"),
        ("n <= 2", "n < 2"),
        ("n < 3", "n <= 2"),
        ("TRUE", "a NOT IN ('x') AND (n <> 1 OR a LIKE '_')"),
    ];

    #[test]
    fn an_expression_covers_only_what_it_selects() {
        for (wide, narrow) in WIDER {
            assert!(covers(wide, narrow) && !covers(narrow, wide), "{wide}, {narrow}");
        }
        let all = || WIDER.into_iter().flat_map(<[&str; 2]>::from);
        let messages = ["x", "y", "z"].map(|a| ["1", "2", "3", "?"].map(|n| [("a", a), ("n", n)]));
        for (one, other) in all().flat_map(|one| all().map(move |other| (one, other))) {
            assert!(covers(&format!("({other}) OR ({one})"), one), "{other}, {one}");
            for message in messages.iter().flatten().filter(|_| covers(one, other)) {
                let selects =
                    |text| evaluate(&FilterExpression::parse(text).unwrap(), message) == Some(true);
                assert!(selects(one) || !selects(other), "{one}, {other}, {message:?}");
            }
        }
    }
}
