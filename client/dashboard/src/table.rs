//! Tables of pages. Numbers stand right, words left; the least needed columns disappear on narrow
//! screens.

use crate::pages::Pager;
use crate::prose::Prose;
use crate::strip::Strip;
use askama::Template;
use jiff::Timestamp;
use std::time::SystemTime;

/// Rows of a page of a long table.
pub(crate) const ROWS: usize = 50;
/// Longest text of a cell, in characters. Users choose keys, filters and errors of any length.
const CELL_CHARACTERS: usize = 300;
const SHORT_CHARACTERS: usize = 14;

/// See the module.
#[derive(Debug, Default, Template)]
#[template(path = "table.html")]
pub(crate) struct Table {
    /// Tells the tables of a page apart.
    pub(crate) id: &'static str,
    pub(crate) heads: Vec<Head>,
    pub(crate) rows: Vec<Row>,
    /// Rows are only added at the top: the page says how many are new, and shows them on request.
    pub(crate) grows: bool,
    /// What the page says instead if there are no rows.
    pub(crate) empty: String,
    /// Follows `empty`: how to get a first row.
    pub(crate) hint: Prose,
    /// Stands below the rows.
    pub(crate) pager: Pager,
}

/// Heading of a column.
#[derive(Debug, Default)]
pub(crate) struct Head {
    pub(crate) text: &'static str,
    /// `n`: numbers; `opt`: gone below 1000 px; `min`: gone below 720 px.
    pub(crate) class: &'static str,
    /// Where a click sorts by the column.
    pub(crate) link: Option<String>,
    pub(crate) is_sorted: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Row {
    /// Tells the rows of a table apart, for live values.
    pub(crate) key: String,
    pub(crate) is_chosen: bool,
    pub(crate) cells: Vec<Cell>,
}

#[derive(Debug, Default)]
pub(crate) struct Cell {
    pub(crate) text: String,
    pub(crate) link: Option<String>,
    /// `late`, `warn`, `quiet`, `mono wide`, or nothing.
    pub(crate) tone: &'static str,
    pub(crate) strip: Option<Strip>,
    pub(crate) bar: Option<Bar>,
    /// 1: it grows, -1: it shrinks.
    pub(crate) trend: i8,
    /// The row can be chosen for a form with this id, under this value.
    pub(crate) choice: Option<(&'static str, String)>,
    pub(crate) button: Option<Button>,
    pub(crate) moment: Option<Moment>,
}

/// A time in UTC, which `page.js` rewrites in the viewer's zone. Either way it names its zone.
#[derive(Debug, Template)]
#[template(source = r#"<time datetime="{{ exact }}">{{ text }} UTC</time>"#, ext = "html")]
pub(crate) struct Moment {
    exact: String,
    text: String,
}

impl Moment {
    pub(crate) fn of(at: SystemTime) -> Moment {
        let exact = Timestamp::try_from(at).map(|at| format!("{at:.3}")).unwrap_or_default();
        Moment { exact, text: crate::text::exact_time(at) }
    }
}

/// The beginning of a long text, with an ellipsis.
pub(crate) fn clipped(text: &str, characters: usize) -> String {
    match text.char_indices().nth(characters) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Sends a form that stands elsewhere on the page, with one more value.
#[derive(Debug)]
pub(crate) struct Button {
    pub(crate) form: &'static str,
    pub(crate) name: &'static str,
    pub(crate) value: String,
    pub(crate) text: &'static str,
}

/// How full something is, in percent.
#[derive(Debug)]
pub(crate) struct Bar {
    pub(crate) full: u64,
    /// Is marked.
    pub(crate) limit: Option<u64>,
    pub(crate) tone: &'static str,
}

/// This close to its limit, something needs attention.
const NEAR: u64 = 10;

impl Bar {
    pub(crate) fn new(full: u64, limit: u64) -> Bar {
        let tone = match full {
            _ if full >= limit => "hot",
            _ if full + NEAR >= limit => "near",
            _ => "",
        };
        Bar { full, limit: Some(limit), tone }
    }
}

impl Table {
    pub(crate) fn new(id: &'static str, heads: &[(&'static str, &'static str)]) -> Table {
        let head =
            |(text, class): &(&'static str, &'static str)| Head { text, class, ..Head::default() };
        Table { id, heads: heads.iter().map(head).collect(), ..Table::default() }
    }

    pub(crate) fn push(&mut self, key: impl Into<String>, mut cells: Vec<Cell>) {
        for cell in cells.iter_mut().filter(|cell| cell.text.len() > CELL_CHARACTERS) {
            cell.text = clipped(&cell.text, CELL_CHARACTERS);
        }
        self.rows.push(Row { key: key.into(), is_chosen: false, cells });
    }
}

impl Row {
    /// The cells with their columns.
    fn under<'a>(&'a self, heads: &'a [Head]) -> impl Iterator<Item = (&'a Cell, &'a Head)> {
        self.cells.iter().zip(heads)
    }
}

impl Cell {
    pub(crate) fn link(text: impl Into<String>, link: String) -> Cell {
        Cell { text: text.into(), link: Some(link), ..Cell::default() }
    }

    pub(crate) fn tone(mut self, tone: &'static str) -> Cell {
        self.tone = tone;
        self
    }

    /// A count that is quiet if it is 0.
    pub(crate) fn count(number: u64) -> Cell {
        let tone = if number == 0 { "quiet" } else { "" };
        Cell::from(crate::text::count(number)).tone(tone)
    }

    pub(crate) fn quiet(text: impl Into<String>) -> Cell {
        Cell::from(text.into()).tone("quiet")
    }

    /// Whether the text may wrap. Short ones, such as numbers, never do.
    fn is_long(&self) -> bool {
        self.text.chars().count() > SHORT_CHARACTERS
    }

    pub(crate) fn time(at: SystemTime) -> Cell {
        Cell { moment: Some(Moment::of(at)), ..Cell::default() }
    }

    pub(crate) fn strip(strip: Strip) -> Cell {
        Cell { strip: Some(strip), ..Cell::default() }
    }
}

impl From<String> for Cell {
    fn from(text: String) -> Cell {
        Cell { text, ..Cell::default() }
    }
}

impl From<&str> for Cell {
    fn from(text: &str) -> Cell {
        Cell::from(text.to_owned())
    }
}
