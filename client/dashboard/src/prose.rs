//! Sentences that can have commands in them.
//!
//! RingMQ writes a command between backticks, and a page shows it as code. Backticks in a user's text
//! stay backticks, so that an application's error cannot pass for RingMQ's advice.

use crate::cause::Cause;
use askama::Template;

/// Escaped text, in which commands are `<code>`. One made from a `String` has no commands.
#[derive(Debug, Default, Template)]
#[template(path = "prose.html")]
pub(crate) struct Prose {
    spans: Vec<TextSpan>,
}

#[derive(Debug)]
struct TextSpan {
    text: String,
    is_code: bool,
}

impl Prose {
    /// RingMQ's own words. They may have names of topics and groups, which cannot have backticks.
    pub(crate) fn advice(text: &str) -> Prose {
        if text.matches('`').count() % 2 == 1 {
            return Prose::from(text.to_owned());
        }
        let parts = text.split('`').enumerate();
        let spans =
            parts.map(|(at, part)| TextSpan { text: part.to_owned(), is_code: at % 2 == 1 });
        Prose { spans: spans.collect() }
    }

    /// An error that may quote this input, which can be percent-encoded.
    pub(crate) fn error(text: &str, input: &str) -> Prose {
        if input.contains('`') || input.contains("%60") {
            return Prose::from(text.to_owned());
        }
        Prose::advice(text)
    }

    /// The detail of a cause of lag.
    pub(crate) fn detail_of(cause: &Cause) -> Prose {
        if cause.has_command { Prose::advice(&cause.detail) } else { cause.detail.clone().into() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.spans.iter().all(|span| span.text.is_empty())
    }

    /// The words alone, for the title of a tab.
    pub(crate) fn plain(&self) -> String {
        self.spans.iter().map(|span| span.text.as_str()).collect()
    }
}

impl From<String> for Prose {
    fn from(text: String) -> Prose {
        Prose { spans: vec![TextSpan { text, is_code: false }] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paired_backticks_of_our_own_become_code() {
        assert_eq!(Prose::advice("<`a > b`.").to_string(), "&#60;<code>a &#62; b</code>.");
        assert_eq!(Prose::advice("`a` `b").to_string(), "`a` `b");
        assert_eq!(Prose::error("no `a`", "`a`").to_string(), "no `a`");
    }
}
