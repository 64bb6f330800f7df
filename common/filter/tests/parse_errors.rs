//! A parse error shows its position in the expression.

#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_filter::{
    DEPTH_MAX, EXPRESSION_BYTES_MAX, ErrorKind, FilterExpression, LIKE_SEARCH_CHARS_MAX, TERMS_MAX,
};

/// Each expression, the caret below its error, and a part of the error message.
const INVALID_EXPRESSIONS: &[(&str, &str, &str)] = &[
    ("", "^", "empty"),
    ("   ", "^", "empty"),
    ("a = ", "    ^", "expected a property, a constant or (, found the end"),
    ("a = 1 AND", "         ^", "found the end"),
    ("a = 1 b = 2", "      ^", "expected AND, OR or the end, found the name b"),
    ("a b", "  ^", "expected a comparison, AND, OR or the end, found the name b"),
    ("a = 1)", "     ^", "found )"),
    ("(a = 1", "      ^", "expected AND, OR or ), found the end"),
    ("a = = 1", "    ^", "found ="),
    ("a == 1", "  ^", "equal is a single ="),
    ("a != 1", "  ^", "not equal is <>"),
    ("a = 1 && b = 2", "      ^", "use AND"),
    ("a = 1 || b = 2", "      ^", "use OR"),
    ("a = ‘x’", "    ^", "single quotes"),
    ("ä = 1", "^", "'ä' is not allowed"),
    ("'ä' = a AND ; ", "            ^", "';' is not allowed"),
    ("a = 'x", "    ^", "single quote is missing"),
    ("a = 'x''", "    ^", "single quote is missing"),
    ("\"a = 1", "^", "double quote is missing"),
    ("\"\" = 1", "^", "name is empty"),
    ("a > 12x", "    ^", "not a number"),
    ("a > 1e", "    ^", "not a number"),
    ("a > 1.2.3", "    ^", "not a number"),
    ("a > .", "    ^", "not a number"),
    ("a > 9223372036854775808", "    ^", "out of range"),
    ("a > -1e999", "    ^", "out of range"),
    ("a > -'b'", "     ^", "a number, a property or ( after the sign"),
    ("a > - -1", "      ^", "a number, a property or ( after the sign"),
    ("a > --1", "     ^", "-- begins a comment"),
    ("a > 5 --1", "       ^", "-- begins a comment"),
    ("a > 5 /* x */", "       ^", "found *"),
    ("a + 'x' > 1", "    ^", "a string cannot be calculated with"),
    ("TRUE * 2 = 2", "^", "a truth value cannot be calculated with"),
    ("(a = 1) + 2 = 3", "^", "a condition cannot be compared"),
    ("a + 1 = 'x'", "        ^", "a number cannot be compared with a string"),
    ("a + 1", "^", "a number alone is not a condition"),
    ("a + 1 IN ('x')", "^", "IN needs a property before it, not a number"),
    ("a IN (1, 'x')", "         ^", "a string cannot be calculated with"),
    ("'x' IN (1)", "^", "IN needs a property before it, not a string"),
    ("a \"like\" 'x'", "  ^", "expected a comparison"),
    ("a LIKE b", "       ^", "a string in single quotes"),
    ("1 LIKE 'x'", "^", "LIKE needs a property"),
    ("a LIKE 'x' ESCAPE 'ab'", "                  ^", "a single character"),
    ("a LIKE 'x' ESCAPE ''", "                  ^", "a single character"),
    ("a LIKE 'x!y' ESCAPE '!'", "       ^", "only %, _ or itself can follow it"),
    ("a LIKE 'x!' ESCAPE '!'", "       ^", "only %, _ or itself can follow it"),
    ("a > 'x'", "    ^", "strings are compared with = and <> only"),
    ("'x' <= a", "^", "strings are compared with = and <> only"),
    ("a < TRUE", "    ^", "TRUE and FALSE are compared"),
    ("a BETWEEN 'a' AND 'b'", "          ^", "strings are compared"),
    ("a BETWEEN 1 AND 'b'", "                ^", "strings are compared"),
    ("a BETWEEN 1 OR 2", "            ^", "AND and the upper bound"),
    ("a BETWEEN 2 AND 1", "          ^", "nothing lies between"),
    ("TRUE BETWEEN 1 AND 2", "^", "TRUE and FALSE"),
    ("1 = 'x'", "    ^", "a number cannot be compared with a string"),
    ("'x' <> FALSE", "       ^", "a string cannot be compared with a truth value"),
    ("a = NULL", "    ^", "IS NULL"),
    ("NULL", "^", "IS NULL"),
    ("a IS 1", "     ^", "expected NULL or NOT NULL"),
    ("a IS NOT 1", "         ^", "expected NULL, found the number 1"),
    ("1 IS NULL", "^", "IS NULL needs a property before it, not a number"),
    ("(a = 1) IS NULL", "^", "a condition cannot be compared"),
    ("a NOT = 1", "      ^", "BETWEEN, IN, CONTAINS"),
    ("a NOT NULL", "      ^", "BETWEEN, IN, CONTAINS"),
    ("a IN 'x'", "     ^", "( and strings"),
    ("a IN ()", "      ^", "a string in single quotes, found )"),
    ("a IN ('x', 1)", "           ^", "a string in single quotes, found the number 1"),
    ("a IN ('x' 'y')", "          ^", "a comma or )"),
    ("'x' IN ('x')", "^", "IN needs a property before it, not a string"),
    ("a CONTAINS b", "           ^", "a string in single quotes"),
    ("a STARTSWITH 1", "             ^", "a string in single quotes"),
    ("1 ENDSWITH '1'", "^", "ENDSWITH needs a property"),
    ("a = 1 = TRUE", "      ^", "expected AND, OR or the end, found ="),
    ("(a = 1) = TRUE", "^", "a condition cannot be compared"),
    ("a = (b = 1)", "    ^", "a condition cannot be compared"),
    ("1", "^", "a number alone is not a condition"),
    ("a = 1 OR 'x'", "         ^", "a string alone is not a condition"),
    ("NOT 5", "    ^", "a number alone is not a condition"),
    ("AND a", "^", "found AND"),
    ("a\n= \t;", "     ^", "';' is not allowed"),
];

#[test]
fn every_error_points_at_its_position() {
    for (text, mark, words) in INVALID_EXPRESSIONS {
        let error = FilterExpression::parse(text).expect_err(text);
        let line: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
        assert_eq!(error.excerpt_with_caret(), format!("{line}\n{mark}"), "{text}: {error}");
        assert!(error.to_string().contains(words), "{text}: {error}");
        let columns = text[..error.position()].chars().count();
        assert_eq!(columns, mark.len() - 1, "{text}: {}", error.position());
        assert!(error.to_string().contains(&format!("byte {}", error.position())));
    }
}

#[test]
fn a_long_expression_is_shortened_around_the_error() {
    let text = format!(
        "{} OR a > 'ä' OR {}",
        vec!["a = 1"; 30].join(" OR "),
        vec!["b = 2"; 30].join(" OR ")
    );
    let error = FilterExpression::parse(&text).unwrap_err();
    let caret = error.excerpt_with_caret();
    let (line, mark) = caret.split_once('\n').unwrap();
    assert!(line.starts_with('…') && line.ends_with('…') && line.chars().count() <= 122, "{line}");
    assert_eq!(line.chars().nth(mark.chars().count() - 1), Some('\''), "{caret}");
}

#[test]
fn length_is_limited() {
    let text = |bytes: usize| format!("a = '{}'", "x".repeat(bytes - 6));
    assert!(FilterExpression::parse(&text(EXPRESSION_BYTES_MAX)).is_ok());
    let error = FilterExpression::parse(&text(EXPRESSION_BYTES_MAX + 1)).unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::TooLong { bytes: EXPRESSION_BYTES_MAX + 1 });
    assert_eq!(error.position(), EXPRESSION_BYTES_MAX);
    // The text is cut between characters.
    let error = FilterExpression::parse(&"€".repeat(EXPRESSION_BYTES_MAX)).unwrap_err();
    assert!(error.position() <= EXPRESSION_BYTES_MAX && error.excerpt_with_caret().ends_with('^'));
    // The canonical text is longer than the expression.
    let name = "n".repeat(EXPRESSION_BYTES_MAX - 2);
    let error = FilterExpression::parse(&format!("{name}=1")).unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::CanonicalTooLong { bytes: EXPRESSION_BYTES_MAX + 2 });
}

#[test]
fn depth_is_limited() {
    let nested = |depth: usize| format!("{}a = 1{}", "(".repeat(depth), ")".repeat(depth));
    assert!(FilterExpression::parse(&nested(DEPTH_MAX)).is_ok());
    let error = FilterExpression::parse(&nested(DEPTH_MAX + 1)).unwrap_err();
    assert_eq!((error.kind(), error.position()), (&ErrorKind::TooDeep, DEPTH_MAX));
    // Parentheses side by side do not add up, and NOT does not nest.
    let beside = vec!["(a = 1)"; DEPTH_MAX + 1].join(" OR ");
    assert!(FilterExpression::parse(&beside).is_ok());
    let nots = format!("{}a = 1", "NOT ".repeat(1000));
    assert_eq!(FilterExpression::parse(&nots).unwrap().as_str(), "a = 1");
    // The deepest expression to evaluate: alternating AND and OR.
    let mut text = "a OR b AND c".to_owned();
    for _ in 0..DEPTH_MAX {
        text = format!("a OR b AND ({text})");
    }
    let expression = FilterExpression::parse(&text).unwrap();
    let message = [("a", "false"), ("b", "true"), ("c", "true")];
    assert_eq!(ringmq_filter::evaluate(&expression, &message), Some(true));
    let message = [("a", "false"), ("b", "true")];
    assert_eq!(ringmq_filter::evaluate(&expression, &message), None);
}

#[test]
fn parts_that_are_slow_to_search_are_limited() {
    let like = |count: usize| format!("a LIKE '%{}_%'", "x".repeat(count - 1));
    assert!(FilterExpression::parse(&like(LIKE_SEARCH_CHARS_MAX)).is_ok());
    let error = FilterExpression::parse(&like(LIKE_SEARCH_CHARS_MAX + 1)).unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::LongPatterns { characters: LIKE_SEARCH_CHARS_MAX + 1 });
    let both = format!("{} OR {}", like(LIKE_SEARCH_CHARS_MAX - 1), like(2));
    assert!(FilterExpression::parse(&both).is_err(), "together");
    // Only the longest part of a pattern counts, and none at its start or end.
    let text = format!("a LIKE '{0}_%{1}_%{1}_%{0}_'", "x".repeat(500), "x".repeat(63));
    assert!(FilterExpression::parse(&text).is_ok());
}

#[test]
fn terms_are_limited() {
    let terms = |count: usize| vec!["a = 1"; count].join(" OR ");
    assert!(FilterExpression::parse(&terms(TERMS_MAX)).is_ok());
    let error = FilterExpression::parse(&terms(TERMS_MAX + 1)).unwrap_err();
    assert_eq!((error.kind(), error.position()), (&ErrorKind::TooManyTerms, TERMS_MAX * 9));
    let listed = |count: usize| format!("a IN ({})", vec!["'x'"; count].join(","));
    assert!(FilterExpression::parse(&listed(TERMS_MAX)).is_ok());
    let error = FilterExpression::parse(&listed(TERMS_MAX + 1)).unwrap_err();
    assert_eq!((error.kind(), error.position()), (&ErrorKind::TooManyTerms, 6 + TERMS_MAX * 4));
    let sum = |count: usize| format!("a{} > 0", "+a".repeat(count - 1));
    assert!(FilterExpression::parse(&sum(TERMS_MAX)).is_ok());
    let error = FilterExpression::parse(&sum(TERMS_MAX + 2)).unwrap_err();
    assert_eq!((error.kind(), error.position()), (&ErrorKind::TooManyTerms, 1 + TERMS_MAX * 2));
    // Each number of an IN is compared with the whole left side.
    let copied = format!("a{} IN ({})", "+a".repeat(20), vec!["1"; 20].join(","));
    assert_eq!(*FilterExpression::parse(&copied).unwrap_err().kind(), ErrorKind::TooManyTerms);
}
