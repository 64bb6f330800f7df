//! HTML tables. Numbers are aligned right, text left; the least needed columns disappear on narrow
//! screens.

use crate::pages::Pager;
use crate::rich_text::RichText;
use crate::strip::QueueLagStrip;
use askama::Template;
use jiff::Timestamp;
use std::time::SystemTime;

/// Rows of a page of a long table.
pub(crate) const ROWS_PER_PAGE: usize = 50;
/// Longest text of a cell, in characters. Users choose keys, filters and errors of any length.
const CELL_CHARACTERS: usize = 300;
const NO_WRAP_CHARACTERS_MAX: usize = 14;

/// A table on a dashboard page, with its pager and the text for when it is empty.
#[derive(Debug, Default, Template)]
#[template(path = "table.html")]
pub(crate) struct HtmlTable {
    /// Identifies the table within its page.
    pub(crate) id: &'static str,
    pub(crate) heads: Vec<ColumnHeader>,
    pub(crate) rows: Vec<HtmlRow>,
    /// Rows are only added at the top: the page says how many are new, and shows them on request.
    pub(crate) grows: bool,
    /// Text shown instead of the table if there are no rows.
    pub(crate) empty: String,
    /// Advice shown after `empty`, on how to create the first row.
    pub(crate) hint: RichText,
    /// Pagination links below the rows.
    pub(crate) pager: Pager,
}

/// Heading of a column.
#[derive(Debug, Default)]
pub(crate) struct ColumnHeader {
    pub(crate) text: &'static str,
    /// CSS classes. `n`: numeric; `opt`: hidden below 1000 px; `min`: hidden below 720 px.
    pub(crate) class: &'static str,
    /// URL that sorts by this column.
    pub(crate) link: Option<String>,
    pub(crate) is_sorted: bool,
}

#[derive(Debug, Default)]
pub(crate) struct HtmlRow {
    /// Identifies the row within its table, for live updates.
    pub(crate) key: String,
    pub(crate) is_chosen: bool,
    pub(crate) cells: Vec<HtmlCell>,
}

#[derive(Debug, Default)]
pub(crate) struct HtmlCell {
    pub(crate) text: String,
    pub(crate) link: Option<String>,
    /// CSS classes: `late`, `warn`, `quiet`, `mono wide`, or empty.
    pub(crate) tone: &'static str,
    pub(crate) strip: Option<QueueLagStrip>,
    pub(crate) bar: Option<UsageBar>,
    /// 1 if the value is rising, -1 if it is falling.
    pub(crate) trend: i8,
    /// A checkbox that selects the row: the id of its form, and its value.
    pub(crate) choice: Option<(&'static str, String)>,
    pub(crate) button: Option<SubmitButton>,
    pub(crate) moment: Option<TimeElement>,
}

/// A time in UTC, which `page.js` rewrites in the viewer's zone. Either way it names its zone.
#[derive(Debug, Template)]
#[template(source = r#"<time datetime="{{ exact }}">{{ text }} UTC</time>"#, ext = "html")]
pub(crate) struct TimeElement {
    exact: String,
    text: String,
}

impl TimeElement {
    pub(crate) fn new(at: SystemTime) -> TimeElement {
        let exact = Timestamp::try_from(at).map(|at| format!("{at:.3}")).unwrap_or_default();
        TimeElement { exact, text: crate::text::exact_time(at) }
    }
}

/// The beginning of a long text, with an ellipsis.
pub(crate) fn ellipsize(text: &str, characters: usize) -> String {
    match text.char_indices().nth(characters) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// A button that submits a form elsewhere on the page, with one more value.
#[derive(Debug)]
pub(crate) struct SubmitButton {
    pub(crate) form: &'static str,
    pub(crate) name: &'static str,
    pub(crate) value: String,
    pub(crate) text: &'static str,
}

/// A bar that shows usage in percent.
#[derive(Debug)]
pub(crate) struct UsageBar {
    pub(crate) full: u64,
    /// The percentage at which a limit marker is drawn.
    pub(crate) limit: Option<u64>,
    pub(crate) tone: &'static str,
}

/// A bar gets the warning colour within this many percentage points of its limit.
const NEAR_LIMIT_PERCENT: u64 = 10;

impl UsageBar {
    pub(crate) fn new(full: u64, limit: u64) -> UsageBar {
        let tone = match full {
            _ if full >= limit => "hot",
            _ if full + NEAR_LIMIT_PERCENT >= limit => "near",
            _ => "",
        };
        UsageBar { full, limit: Some(limit), tone }
    }
}

impl HtmlTable {
    pub(crate) fn new(id: &'static str, heads: &[(&'static str, &'static str)]) -> HtmlTable {
        let head = |(text, class): &(&'static str, &'static str)| ColumnHeader {
            text,
            class,
            ..ColumnHeader::default()
        };
        HtmlTable { id, heads: heads.iter().map(head).collect(), ..HtmlTable::default() }
    }

    pub(crate) fn push(&mut self, key: impl Into<String>, mut cells: Vec<HtmlCell>) {
        for cell in cells.iter_mut().filter(|cell| cell.text.len() > CELL_CHARACTERS) {
            cell.text = ellipsize(&cell.text, CELL_CHARACTERS);
        }
        self.rows.push(HtmlRow { key: key.into(), is_chosen: false, cells });
    }
}

impl HtmlRow {
    /// The cells with their columns.
    fn under<'a>(
        &'a self,
        heads: &'a [ColumnHeader],
    ) -> impl Iterator<Item = (&'a HtmlCell, &'a ColumnHeader)> {
        self.cells.iter().zip(heads)
    }
}

impl HtmlCell {
    pub(crate) fn link(text: impl Into<String>, link: String) -> HtmlCell {
        HtmlCell { text: text.into(), link: Some(link), ..HtmlCell::default() }
    }

    pub(crate) fn tone(mut self, tone: &'static str) -> HtmlCell {
        self.tone = tone;
        self
    }

    /// A cell with a count, muted if it is 0.
    pub(crate) fn count(number: u64) -> HtmlCell {
        let tone = if number == 0 { "quiet" } else { "" };
        HtmlCell::from(crate::text::format_count(number)).tone(tone)
    }

    pub(crate) fn muted(text: impl Into<String>) -> HtmlCell {
        HtmlCell::from(text.into()).tone("quiet")
    }

    /// Whether the text may wrap. Short ones, such as numbers, never do.
    fn is_long(&self) -> bool {
        self.text.chars().count() > NO_WRAP_CHARACTERS_MAX
    }

    pub(crate) fn time(at: SystemTime) -> HtmlCell {
        HtmlCell { moment: Some(TimeElement::new(at)), ..HtmlCell::default() }
    }

    pub(crate) fn strip(strip: QueueLagStrip) -> HtmlCell {
        HtmlCell { strip: Some(strip), ..HtmlCell::default() }
    }
}

impl From<String> for HtmlCell {
    fn from(text: String) -> HtmlCell {
        HtmlCell { text, ..HtmlCell::default() }
    }
}

impl From<&str> for HtmlCell {
    fn from(text: &str) -> HtmlCell {
        HtmlCell::from(text.to_owned())
    }
}
