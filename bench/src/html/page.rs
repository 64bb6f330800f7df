//! The parts that every page consists of.

use anyhow::Context as _;
use askama::Template;

#[derive(Template)]
#[template(path = "report.html")]
pub(super) struct ReportPage {
    pub(super) title: String,
    pub(super) subtitle: String,
    pub(super) badges: Vec<StatusBadge>,
    pub(super) cards: Vec<Vec<MetricCard>>,
    pub(super) sections: Vec<ReportSection>,
    pub(super) lists: Vec<KeyValueList>,
}

pub(super) struct StatusBadge {
    pub(super) kind: &'static str,
    pub(super) text: String,
}

pub(super) struct MetricCard {
    pub(super) name: String,
    pub(super) value: String,
    pub(super) note: String,
}

#[derive(Default)]
pub(super) struct ReportSection {
    pub(super) title: &'static str,
    pub(super) note: String,
    pub(super) plots: Vec<String>,
    pub(super) head: Vec<&'static str>,
    pub(super) rows: Vec<Vec<String>>,
    /// All columns except the first are numbers.
    pub(super) numbers: bool,
    /// The last column is text, even if `numbers` is set.
    pub(super) words_last: bool,
}

pub(super) struct KeyValueList {
    pub(super) title: String,
    pub(super) rows: Vec<(String, String)>,
}

pub(super) fn badge(kind: &'static str, text: impl Into<String>) -> StatusBadge {
    StatusBadge { kind, text: text.into() }
}

impl ReportPage {
    /// The page as HTML.
    pub(super) fn to_html(&self) -> anyhow::Result<String> {
        self.render().context("making the page")
    }
}
