//! Human-readable formatting of numbers, durations, errors and tables.

use std::ops::Range;

use comfy_table::{CellAlignment, Table, presets};

/// Formats a number with thousands separators: `1 234 567`.
pub fn group_digits(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() * 4 / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(' ');
        }
        text.push(digit);
    }
    text
}

/// A duration with three digits and a fitting unit.
pub fn format_ns(ns: u64) -> String {
    let value = ns as f64;
    let (value, unit) = match ns {
        0..1_000 => return format!("{ns} ns"),
        1_000..1_000_000 => (value / 1e3, "µs"),
        1_000_000..1_000_000_000 => (value / 1e6, "ms"),
        _ => (value / 1e9, "s"),
    };
    match value {
        ..10.0 => format!("{value:.2} {unit}"),
        10.0..100.0 => format!("{value:.1} {unit}"),
        _ => format!("{value:.0} {unit}"),
    }
}

/// Like [`format_ns`], for microseconds.
pub fn format_us(us: f64) -> String {
    format_ns((us * 1e3).round() as u64)
}

/// An error and its causes in one line.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

/// A table without borders. The columns `right` are aligned to the right.
pub fn format_table<const COLUMNS: usize>(
    head: [&str; COLUMNS],
    rows: impl IntoIterator<Item = [String; COLUMNS]>,
    right: Range<usize>,
) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(head).add_rows(rows);
    for column in table.column_iter_mut().skip(right.start).take(right.len()) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table.to_string().lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped() {
        assert_eq!(group_digits(0), "0");
        assert_eq!(group_digits(999), "999");
        assert_eq!(group_digits(1_234_567), "1 234 567");
    }

    #[test]
    fn durations_have_three_digits() {
        let cases = [
            (999, "999 ns"),
            (1_234, "1.23 µs"),
            (56_780, "56.8 µs"),
            (250_400, "250 µs"),
            (12_345_678, "12.3 ms"),
            (3_000_000_000, "3.00 s"),
        ];
        for (ns, expected) in cases {
            assert_eq!(format_ns(ns), expected);
        }
    }

    #[test]
    fn tables_have_no_trailing_spaces() {
        let rows = [["a".to_owned(), "1".to_owned()], ["bcd".to_owned(), "23".to_owned()]];
        assert_eq!(format_table(["", "n"], rows, 1..2), "       n\n a     1\n bcd  23\n");
    }
}
