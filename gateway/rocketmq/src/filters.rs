//! Filter expressions of RocketMQ's clients.

use crate::codec::properties::{KEYS, SHARDING_KEY, UNIQ_KEY};
use ringmq::Filter;
use ringmq_gateway_base::expressions::{ID_PROPERTY, rename_identifiers};

/// Properties of RocketMQ that are other parts of a message in RingMQ.
const RENAMED_PROPERTIES: [(&str, &str); 3] = [
    (KEYS, ringmq_filter::KEYS),
    (UNIQ_KEY, ID_PROPERTY),
    (SHARDING_KEY, ringmq_filter::MESSAGE_GROUP),
];

/// The filter that an expression of this type stands for.
pub(crate) fn from_expression(kind: Option<&str>, expression: &str) -> Filter {
    match kind {
        Some("SQL92") => {
            Filter::sql(rename_identifiers(&without_comments(expression), &RENAMED_PROPERTIES))
        }
        _ => Filter::tags(expression),
    }
}

/// Replaces each comment by a space. As in RocketMQ, one that begins with `--` needs a line break.
fn without_comments(mut rest: &str) -> String {
    let mut out = String::with_capacity(rest.len());
    while let Some(first) = rest.chars().next() {
        let comment = match rest.split_at_checked(2) {
            Some(("--", text)) => text.split_once(['\n', '\r']),
            Some(("/*", text)) => text.split_once("*/"),
            _ => {
                let bytes = match first {
                    '\'' | '"' => rest[1..].find(first).map_or(rest.len(), |end| end + 2),
                    _ => first.len_utf8(),
                };
                out += &rest[..bytes];
                rest = &rest[bytes..];
                continue;
            }
        };
        // An unterminated comment is left to the parser.
        let Some((_, after)) = comment else { break };
        out.push(' ');
        rest = after;
    }
    out + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_are_removed_outside_strings() {
        assert_eq!(without_comments("a/* it's */= 1 -- one\nOR b"), "a = 1  OR b");
        for same in ["a = '/* */' OR \"--\n\" = 'it''s'", "a--1 = 2", "a /*/", "'\u{20ac}"] {
            assert_eq!(without_comments(same), same);
        }
    }

    #[test]
    fn every_short_expression_keeps_its_length_or_loses_a_comment() {
        let alphabet = ['-', '/', '*', '\'', '\n', '\u{20ac}'];
        for number in 0..6_usize.pow(5) {
            let text: String = (0..5).map(|at| alphabet[number / 6_usize.pow(at) % 6]).collect();
            let left = without_comments(&text);
            assert!(left == text || left.len() < text.len() && left.contains(' '), "{text:?}");
        }
    }
}
