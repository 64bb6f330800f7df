//! promise: no-trust. Every text is either an expression or rejected with a position in it.

#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::model;
use crate::model::Random;
use ringmq_filter::{FilterExpression, evaluate};

const WORDS: [&str; 46] = [
    "AND",
    "or",
    "NOT",
    "IS",
    "NULL",
    "BETWEEN",
    "in",
    "like",
    "ESCAPE",
    "'%a_b!%%'",
    "'!'",
    "*",
    "/",
    "CONTAINS",
    "startswith",
    "ENDSWITH",
    "TRUE",
    "false",
    "a",
    "TAGS",
    "\"b c\"",
    "'x'",
    "'",
    "''",
    "\"",
    "1",
    "-1.5",
    "1e",
    "9223372036854775808",
    "=",
    "<>",
    "<",
    "<=",
    ">",
    ">=",
    "(",
    ")",
    ",",
    "+",
    "-",
    ".",
    " ",
    "\n",
    "ä",
    "\u{0}",
    "€",
];

fn parse_and_check(text: &str) -> bool {
    match FilterExpression::parse(text) {
        Ok(expression) => {
            evaluate(&expression, &[("a", "1"), ("TAGS", "x"), ("b c", "")]);
            assert_eq!(
                FilterExpression::parse(expression.as_str()).unwrap(),
                expression,
                "{text:?}"
            );
            true
        }
        Err(error) => {
            assert!(error.position() <= text.len() && text.is_char_boundary(error.position()));
            assert_eq!(error.excerpt_with_caret().lines().count(), 2, "{text:?}");
            assert!(!error.to_string().is_empty());
            false
        }
    }
}

#[test]
fn random_bytes_and_tokens_never_panic() {
    let mut accepted = 0;
    for seed in 0..100_000 {
        let random = &mut Random::new(seed);
        let count = random.below(24);
        let text = match seed % 2 {
            0 => {
                let bytes: Vec<u8> = (0..count * 4).map(|_| random.next() as u8).collect();
                String::from_utf8_lossy(&bytes).into_owned()
            }
            _ => {
                let words = (0..count).map(|_| random.pick(&WORDS)).collect::<Vec<_>>();
                words.join(random.pick(&["", " "]))
            }
        };
        accepted += u32::from(parse_and_check(&text));
    }
    assert!(accepted > 100, "{accepted} are expressions");
}

/// Changes a valid expression in one place.
#[test]
fn mutated_expressions_never_panic() {
    for seed in 0..20_000 {
        let random = &mut Random::new(seed);
        let tree = model::random_expr(random, 3);
        let mut text: Vec<char> = model::random_spelling(&tree, random).chars().collect();
        let at = random.below(text.len());
        match random.below(3) {
            0 => drop(text.remove(at)),
            1 => text
                .insert(at, random.pick(&['(', ')', '\'', '"', ' ', 'N', '0', '-', '=', '\u{7f}'])),
            _ => text.truncate(at),
        }
        parse_and_check(&text.into_iter().collect::<String>());
    }
}

/// The longest expressions of each kind are parsed and evaluated quickly.
#[test]
fn pathological_expressions_are_handled() {
    for part in [
        "(",
        "NOT ",
        "a=1 OR ",
        "a AND (",
        "'",
        "''",
        "\"",
        "1",
        "-",
        "a.",
        "a IN ('x',",
        "a IN (1,",
        "a+",
        "- ",
        "-(",
        "a*b/",
        "a LIKE '%_x%' OR ",
        "€",
        "\0",
    ] {
        parse_and_check(&part.repeat(5000 / part.len()));
        parse_and_check(&part.repeat(4096 / part.len()));
        parse_and_check(&part.repeat(1_000_000));
    }
}
