//! Assertions about texts and errors, which print what they found.

use ringmq::ErrorKind;
use std::fmt::Display;

/// Asserts that a text, or an error's message, has each of these parts.
#[track_caller]
pub fn assert_contains(text: impl Display, parts: &[&str]) {
    let text = text.to_string();
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in: {text}");
    }
}

/// Asserts an error of this kind.
#[track_caller]
pub fn assert_error_kind<T>(result: ringmq::Result<T>, kind: ErrorKind) {
    assert_error(result, kind, "");
}

/// Asserts an error of this kind whose message has this text.
#[track_caller]
pub fn assert_error<T>(result: ringmq::Result<T>, kind: ErrorKind, text: &str) {
    let Err(error) = result else { panic!("it succeeds, instead of failing with {kind:?}") };
    assert_eq!(error.kind(), kind, "{error}");
    assert_contains(error, &[text]);
}
