//! Text in which commands are rendered as code.
//!
//! RingMQ writes a command between backticks, and a page shows it as code. Backticks in a user's text
//! stay backticks, so that an application's error cannot pass for RingMQ's advice.

use crate::cause::LagCause;
use askama::Template;

/// Escaped text, in which commands are `<code>`. One made from a `String` has no commands.
#[derive(Debug, Default, Template)]
#[template(path = "rich-text.html")]
pub(crate) struct RichText {
    spans: Vec<TextSpan>,
}

#[derive(Debug)]
struct TextSpan {
    text: String,
    is_code: bool,
}

impl RichText {
    /// Parses RingMQ's own text, with commands between backticks. It may contain names of topics
    /// and groups, which cannot have backticks.
    pub(crate) fn with_commands(text: &str) -> RichText {
        if text.matches('`').count() % 2 == 1 {
            return RichText::from(text.to_owned());
        }
        let parts = text.split('`').enumerate();
        let spans =
            parts.map(|(at, part)| TextSpan { text: part.to_owned(), is_code: at % 2 == 1 });
        RichText { spans: spans.collect() }
    }

    /// Parses an error that may quote `input`. It stays plain text if `input` has a backtick, even
    /// a percent-encoded one.
    pub(crate) fn from_error(text: &str, input: &str) -> RichText {
        if input.contains('`') || input.contains("%60") {
            return RichText::from(text.to_owned());
        }
        RichText::with_commands(text)
    }

    /// The detail of a cause of lag.
    pub(crate) fn from_cause(cause: &LagCause) -> RichText {
        if cause.has_command {
            RichText::with_commands(&cause.detail)
        } else {
            cause.detail.clone().into()
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.spans.iter().all(|span| span.text.is_empty())
    }

    /// The text without markup, for the title of the browser tab.
    pub(crate) fn plain_text(&self) -> String {
        self.spans.iter().map(|span| span.text.as_str()).collect()
    }
}

impl From<String> for RichText {
    fn from(text: String) -> RichText {
        RichText { spans: vec![TextSpan { text, is_code: false }] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paired_backticks_of_our_own_become_code() {
        assert_eq!(
            RichText::with_commands("<`a > b`.").to_string(),
            "&#60;<code>a &#62; b</code>."
        );
        assert_eq!(RichText::with_commands("`a` `b").to_string(), "`a` `b");
        assert_eq!(RichText::from_error("no `a`", "`a`").to_string(), "no `a`");
    }
}
