//! The parameters of a URL.
//!
//! Invariant: none is ignored or repaired. One that is unknown, repeated or not UTF-8 is rejected.

use crate::problem::{HttpProblem, Result};
use percent_encoding::percent_decode_str;
use std::borrow::Cow;
use std::fmt::Display;
use std::time::Duration;

/// Names and values, in the order of the URL.
pub(crate) struct QueryParams(Vec<(&'static str, String)>);

impl QueryParams {
    pub(crate) fn parse(text: &str, allowed_names: &[&'static str]) -> Result<QueryParams> {
        let mut parameters = Vec::new();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let known = allowed_names.iter().find(|known| **known == name).ok_or_else(|| {
                let allowed_names = if allowed_names.is_empty() {
                    "none".to_owned()
                } else {
                    allowed_names.join(", ")
                };
                HttpProblem::bad_request(format!(
                    "the parameter '{name}' is unknown; this path takes {allowed_names}"
                ))
            })?;
            parameters.push((*known, percent_decode(&value.replace('+', " "))?));
        }
        Ok(QueryParams(parameters))
    }

    /// The values of a parameter that can be repeated.
    pub(crate) fn all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(known, _)| *known == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn get<T, E: Display>(
        &self,
        name: &'static str,
        parse: impl FnOnce(&str) -> std::result::Result<T, E>,
    ) -> Result<Option<T>> {
        let parsed = self.text(name)?.map(parse).transpose();
        parsed
            .map_err(|reason| HttpProblem::bad_request(format!("the parameter '{name}': {reason}")))
    }

    pub(crate) fn text(&self, name: &'static str) -> Result<Option<&str>> {
        let mut values = self.all(name);
        match (values.next(), values.next()) {
            (value, None) => Ok(value),
            _ => Err(HttpProblem::bad_request(format!(
                "the parameter '{name}' is given more than once"
            ))),
        }
    }

    pub(crate) fn required_topic(&self) -> Result<&str> {
        self.text("topic")?.ok_or_else(|| HttpProblem::bad_request("the URL needs ?topic=NAME"))
    }

    pub(crate) fn duration(&self, name: &'static str) -> Result<Option<Duration>> {
        self.get(name, ringmq_units::parse_duration)
    }
}

pub(crate) fn percent_decode(text: &str) -> Result<String> {
    let decoded = percent_decode_str(text).decode_utf8().map(Cow::into_owned);
    decoded.map_err(|_| HttpProblem::bad_request(format!("'{text}' is not percent-encoded UTF-8")))
}
