//! Calls of users' functions. This crate only parses them; brokers run them.

use crate::error::ErrorKind;
use crate::token::Keyword;
use crate::tree::ValueExpr;

/// Maximum number of function calls in an expression.
pub const CALLS_MAX: usize = 3;
/// Maximum number of arguments of a call.
pub const ARGUMENTS_MAX: usize = 8;
/// Longest name of a function.
pub(crate) const NAME_BYTES_MAX: usize = 64;

/// A call of a filter function in an expression.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FunctionCall {
    /// Name of the function.
    pub name: String,
    /// The arguments as the function gets them: strings without quotes, numbers in their shortest
    /// form, `true` and `false`.
    pub arguments: Vec<String>,
}

impl FunctionCall {
    pub(crate) fn new(name: &str, arguments: &[ValueExpr]) -> FunctionCall {
        let text = |value: &ValueExpr| match value {
            ValueExpr::Text(text) => text.clone(),
            ValueExpr::Bool(truth) => truth.to_string(),
            number => number.to_string(),
        };
        FunctionCall { name: name.to_owned(), arguments: arguments.iter().map(text).collect() }
    }
}

/// Checks that an expression can call a function of this name.
pub fn check_function_name(name: &str) -> Result<(), ErrorKind> {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && name.bytes().all(is_allowed)
        && Keyword::find(name).is_none()
        && !["like", "escape"].contains(&name);
    if is_valid { Ok(()) } else { Err(ErrorKind::FunctionName) }
}

#[cfg(test)]
mod tests {
    use crate::{FilterExpression, MessageProperties, evaluate};
    use std::cell::RefCell;

    #[test]
    fn calls_have_a_canonical_text_and_keep_the_tags() {
        let text = "TAGS='paid' and not (big ( 1e2,'it''s' , -2.50,true) or small())";
        let expression = FilterExpression::parse(text).unwrap();
        let canonical = "TAGS = 'paid' AND NOT big(100, 'it''s', -2.5, TRUE) AND NOT small()";
        assert_eq!(expression.as_str(), canonical);
        assert_eq!(FilterExpression::parse(canonical).unwrap(), expression);
        assert_eq!(expression.calls()[0].arguments, ["100", "it's", "-2.5", "true"]);
        assert_eq!(expression.required_tags().unwrap().collect::<Vec<_>>(), ["paid"]);
    }

    #[test]
    fn a_call_has_three_values_and_runs_only_if_it_matters() {
        struct StubCallResults([Option<bool>; 2], RefCell<usize>);
        impl MessageProperties for StubCallResults {
            fn get(&self, _: &str) -> Option<&str> {
                None
            }
            fn call_function(&self, index: usize) -> Option<bool> {
                *self.1.borrow_mut() += 1;
                self.0[index]
            }
        }
        let expression = FilterExpression::parse("a() AND NOT b()").unwrap();
        for (results, expected, calls) in [
            ([Some(true), Some(false)], Some(true), 2),
            ([Some(true), None], None, 2),
            ([Some(false), None], Some(false), 1),
        ] {
            let results = StubCallResults(results, RefCell::new(0));
            assert_eq!(evaluate(&expression, &results), expected);
            assert_eq!(results.1.into_inner(), calls);
        }
    }

    #[test]
    fn invalid_calls_are_rejected() {
        assert!(FilterExpression::parse(&format!("{}(1,2,3,4,5,6,7,8)", "f".repeat(64))).is_ok());
        for (text, words) in [
            ("Big(1)", "a function name"),
            ("\"and\"(1)", "a function name"),
            (&format!("{}()", "f".repeat(65)), "at most 64"),
            ("f(amount)", "expected a constant"),
            ("f(-amount)", "expected a number"),
            (&"f(".repeat(2000), "expected a constant"),
            ("f(1,)", "expected a constant"),
            ("f(1", "a comma or )"),
            ("f(1) > 2", "cannot be compared"),
            ("f(1,2,3,4,5,6,7,8,9)", "more than 8 arguments"),
            ("f() OR f() OR f() OR f()", "more than 3 function calls"),
        ] {
            let error = FilterExpression::parse(text).unwrap_err().to_string();
            assert!(error.contains(words), "{text}: {error}");
        }
    }
}
