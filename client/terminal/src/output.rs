//! Output to stdout: tables for people, JSON for programs.
//!
//! A listing is declared once, as columns of a row type. `-o wide` shows all columns, `-o table`
//! those that fit a terminal, and `-o json` the fields of the row type.

use std::io::{self, Write as _};
use std::time::Duration;

use clap::ValueEnum;
use comfy_table::{CellAlignment, ContentArrangement, Table, presets};
use ringmq_units::{DisplayPrecision, format_age, format_bytes};
use serde::Serialize;

use crate::failure::CommandError;

pub use ringmq_units::epoch_ms;

/// Version of the format of all JSON documents.
pub const SCHEMA: u32 = 1;

/// Format of the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Default)]
pub enum OutputFormat {
    /// Columns that fit a terminal
    #[default]
    Table,
    /// All columns
    Wide,
    /// JSON with raw numbers, for scripts
    Json,
}

/// A column of a listing.
pub struct ListColumn<T> {
    title: &'static str,
    wide_only: bool,
    is_optional: bool,
    is_numeric: bool,
    cell: fn(&T) -> String,
}

impl<T> ListColumn<T> {
    /// A column of text.
    pub const fn text(title: &'static str, cell: fn(&T) -> String) -> ListColumn<T> {
        ListColumn { title, wide_only: false, is_optional: false, is_numeric: false, cell }
    }

    /// A column of numbers, aligned to the right.
    pub const fn number(title: &'static str, cell: fn(&T) -> String) -> ListColumn<T> {
        ListColumn { title, wide_only: false, is_optional: false, is_numeric: true, cell }
    }

    /// Shows the column only in the wide format.
    pub const fn wide(mut self) -> ListColumn<T> {
        self.wide_only = true;
        self
    }

    /// Omits the column if each of its cells is a dash.
    pub const fn optional(mut self) -> ListColumn<T> {
        self.is_optional = true;
        self
    }

    fn is_shown(&self, format: OutputFormat, rows: &[T]) -> bool {
        (format == OutputFormat::Wide || !self.wide_only)
            && (!self.is_optional || rows.iter().any(|row| (self.cell)(row) != "-"))
    }
}

/// Prints a listing. `key` is the name of the rows in JSON.
pub fn list<T: Serialize>(
    format: OutputFormat,
    key: &'static str,
    rows: &[T],
    columns: &[ListColumn<T>],
) -> Result<(), CommandError> {
    match format {
        OutputFormat::Json => json(key, &rows),
        OutputFormat::Table | OutputFormat::Wide => print(&table(format, rows, columns)),
    }
}

/// Prints one JSON document with the schema's version, and `value` under `key`.
pub fn json(key: &'static str, value: &impl Serialize) -> Result<(), CommandError> {
    let document = serde_json::json!({ "schema": SCHEMA, key: value });
    print(&format!("{document:#}\n"))
}

/// Like [`json`], for a listing that omits the data of offline brokers, which it names. `more` are
/// additional fields.
pub fn json_with_offline(
    key: &'static str,
    value: &impl Serialize,
    offline_brokers: &[String],
    more: impl IntoIterator<Item = (&'static str, serde_json::Value)>,
) -> Result<(), CommandError> {
    let mut document =
        serde_json::json!({ "schema": SCHEMA, key: value, "brokers_away": offline_brokers });
    for (key, value) in more {
        document[key] = value;
    }
    print(&format!("{document:#}\n"))
}

/// Prints text unchanged.
pub fn print(text: &str) -> Result<(), CommandError> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()?;
    Ok(())
}

/// Formats a listing.
pub fn table<T>(format: OutputFormat, rows: &[T], columns: &[ListColumn<T>]) -> String {
    let shown: Vec<&ListColumn<T>> =
        columns.iter().filter(|column| column.is_shown(format, rows)).collect();
    let mut table = Table::new();
    // Lines are never wrapped, so that scripts find one row per line.
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(shown.iter().map(|column| column.title));
    for row in rows {
        table.add_row(shown.iter().map(|column| (column.cell)(row)));
    }
    for (at, column) in shown.iter().enumerate() {
        if let (true, Some(cells)) = (column.is_numeric, table.column_mut(at)) {
            cells.set_cell_alignment(CellAlignment::Right);
        }
    }
    let mut text = String::new();
    for line in table.to_string().lines() {
        // The preset pads every cell with one blank, also at the edges, where none is wanted.
        text.push_str(line.strip_prefix(' ').unwrap_or(line).trim_end());
        text.push('\n');
    }
    text
}

/// Formats a number of bytes, as in `1.5 MiB`.
pub fn bytes(count: u64) -> String {
    format_bytes(count, DisplayPrecision::Fixed)
}

/// Formats a number with its noun: `1 message`, `2 messages`.
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a duration with its two largest units, as in `3d 4h`, `5m 12s` or `830ms`.
pub fn age(duration: Duration) -> String {
    format_age(duration, DisplayPrecision::Fixed)
}

/// Formats a table cell, with `-` for `None` and for an empty text.
pub fn value_or_dash(value: Option<impl ToString>) -> String {
    let text = value.map(|value| value.to_string());
    text.filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned())
}

/// Like [`sanitize_line`], with `-` for `None` and for an empty text.
pub fn line_or_dash(text: Option<&str>, characters: usize) -> String {
    value_or_dash(text.map(|text| sanitize_line(text, characters)))
}

/// Like [`age`], with `-` for `None`.
pub fn age_or_dash(duration: Option<Duration>) -> String {
    value_or_dash(duration.map(age))
}

/// Prepares text for a terminal: one line without control characters, truncated after this many
/// characters.
pub fn sanitize_line(text: &str, characters: usize) -> String {
    let escaped = |character: char| {
        let (plain, escape) = if character.is_control() {
            (None, Some(character.escape_default()))
        } else {
            (Some(character), None)
        };
        plain.into_iter().chain(escape.into_iter().flatten())
    };
    let mut shown: String = text.chars().take(characters).flat_map(escaped).collect();
    if text.chars().nth(characters).is_some() {
        shown.push('…');
    }
    shown
}

/// Converts a duration to whole milliseconds.
pub fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    struct TestRow {
        name: &'static str,
        size_bytes: u64,
    }

    const COLUMNS: &[ListColumn<TestRow>] = &[
        ListColumn::text("NAME", |row: &TestRow| row.name.to_owned()),
        ListColumn::number("SIZE", |row: &TestRow| bytes(row.size_bytes)),
        ListColumn::number("BYTES", |row: &TestRow| row.size_bytes.to_string()).wide(),
    ];

    #[test]
    fn wide_shows_more_columns_and_tables_have_no_borders() {
        let rows =
            [TestRow { name: "a", size_bytes: 5 }, TestRow { name: "long", size_bytes: 3 << 20 }];
        let narrow = table(OutputFormat::Table, &rows, COLUMNS);
        assert_eq!(narrow, "NAME     SIZE\na         5 B\nlong  3.0 MiB\n");
        assert!(table(OutputFormat::Wide, &rows, COLUMNS).contains("3145728"));
    }

    #[test]
    fn sizes_and_ages_are_formatted_for_humans() {
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(age(Duration::from_millis(830)), "830ms");
        assert_eq!(age(Duration::from_secs(312)), "5m 12s");
        assert_eq!(age(Duration::from_secs(3 * 86_400 + 4 * 3_600)), "3d 4h");
    }
}
