//! Sizes and durations for people to read.

use std::time::Duration;

/// How many digits a size or an age shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DisplayPrecision {
    /// Whole seconds, and sizes with one decimal, so that columns line up: `2s`, `512.0 MiB`.
    Fixed,
    /// A decimal only for small numbers: `2.1s`, `1.5 MiB`, `512 MiB`.
    Significant,
}

/// Formats a duration with its two largest units, as in `3d 4h`, `4m 12s` or `830ms`.
pub fn format_age(duration: Duration, precision: DisplayPrecision) -> String {
    let seconds = duration.as_secs();
    let ms = duration.as_millis();
    let days = seconds / 86_400;
    let hours = seconds / 3_600 % 24;
    let minutes = seconds / 60 % 60;
    match (seconds, precision) {
        (0, DisplayPrecision::Significant) if ms == 0 => "0".to_owned(),
        (0, _) => format!("{ms}ms"),
        (1..10, DisplayPrecision::Significant) => format!("{:.1}s", ms as f64 / 1000.0),
        (1..60, _) => format!("{seconds}s"),
        (60..3_600, _) => format!("{minutes}m {}s", seconds % 60),
        (3_600..86_400, _) => format!("{hours}h {minutes}m"),
        _ => format!("{days}d {hours}h"),
    }
}

/// Formats a number of bytes, as in `1.5 MiB`.
pub fn format_bytes(count: u64, precision: DisplayPrecision) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = count as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    let is_whole = unit == 0 || (precision == DisplayPrecision::Significant && value >= 100.0);
    format!("{value:.decimals$} {}", UNITS[unit], decimals = usize::from(!is_whole))
}

#[cfg(test)]
mod tests {
    use super::DisplayPrecision::{Fixed, Significant};
    use super::*;

    #[test]
    fn each_precision_has_its_digits() {
        for (ms, fixed, significant) in [
            (0, "0ms", "0"),
            (830, "830ms", "830ms"),
            (2_140, "2s", "2.1s"),
            (252_000, "4m 12s", "4m 12s"),
            (273_600_000, "3d 4h", "3d 4h"),
        ] {
            let age = |precision| format_age(Duration::from_millis(ms), precision);
            assert_eq!([age(Fixed), age(Significant)], [fixed, significant]);
        }
        for (count, fixed, significant) in [
            (1023, "1023 B", "1023 B"),
            (1536, "1.5 KiB", "1.5 KiB"),
            (512 << 20, "512.0 MiB", "512 MiB"),
        ] {
            let bytes = |precision| format_bytes(count, precision);
            assert_eq!([bytes(Fixed), bytes(Significant)], [fixed, significant]);
        }
    }
}
