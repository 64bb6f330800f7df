//! How warnings and progress reach the user, and how they write numbers and times.

use std::time::Duration;

use indicatif::ProgressBar;
use jiff::Timestamp;
pub(crate) use ringmq_units::epoch_ms;
use ringmq_units::{DisplayPrecision, format_age, format_bytes};

/// Where an operation reports while it runs.
#[derive(Debug, Clone, Copy)]
pub struct Reporter {
    /// Only warnings and notes are wanted: neither progress, nor advice that takes long to find.
    pub is_quiet: bool,
    /// Prints a line.
    pub print: fn(&str),
    /// Starts to show the progress of this many bytes.
    pub progress_bar: fn(u64) -> ProgressBar,
}

impl Reporter {
    #[cfg(test)]
    pub(crate) const SILENT: Reporter =
        Reporter { is_quiet: true, print: |_| {}, progress_bar: |_| ProgressBar::hidden() };

    pub(crate) fn warn(self, text: &str) {
        (self.print)(&format!("warning: {text}"));
    }

    pub(crate) fn note(self, text: &str) {
        (self.print)(&format!("note: {text}"));
    }

    /// Prints a line of progress.
    pub(crate) fn inform(self, text: &str) {
        if !self.is_quiet {
            (self.print)(text);
        }
    }

    pub(crate) fn progress(self, bytes: u64) -> ProgressBar {
        if self.is_quiet { ProgressBar::hidden() } else { (self.progress_bar)(bytes) }
    }
}

pub(crate) fn bytes(count: u64) -> String {
    format_bytes(count, DisplayPrecision::Fixed)
}

pub(crate) fn age(duration: Duration) -> String {
    format_age(duration, DisplayPrecision::Fixed)
}

/// Formats milliseconds since 1970 as `--at` takes them.
pub(crate) fn format_utc(ms: i64) -> String {
    let at = Timestamp::from_millisecond(ms).ok().filter(|at| *at >= Timestamp::UNIX_EPOCH);
    at.map_or_else(|| "-".to_owned(), |at| format!("{at:.3}"))
}

pub(crate) fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
