//! Sizes and durations as people write them: `64 MiB`, `1.5GB`, `72h`, `1d 12h`.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! All settings of the servers and all flags of the programs are read here, so they take the same
//! forms. [`format_age`] and [`format_bytes`] write them for people. [`unix_ms`] converts times.
//!
//! - A size is a number and a unit. `KiB` to `TiB` are powers of 1024, `kB` to `TB` powers of 1000.
//!   `k`, `M`, `G` and `T` are short for `kB` to `TB`, and `K` for `KiB`. A number without a unit
//!   is bytes.
//! - A duration is one or more numbers, each with a unit from `ms` to `d` or its full name. A
//!   single number without a unit is seconds, see [`ambiguous_duration_warning`]. A duration that
//!   decides when data is deleted needs its unit, see [`parse_deletion_time`].
//! - Upper and lower case only matter between units that differ in nothing else.

mod format;
mod time;

use std::time::Duration;

pub use format::{DisplayPrecision, format_age, format_bytes};
pub use time::{epoch_ms, from_unix_ms, unix_ms, wall_ms};

const SIZE_UNITS: &[(&str, u128)] = &[
    ("B", 1),
    ("kB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("k", 1_000),
    ("K", 1 << 10),
    ("M", 1_000_000),
    ("G", 1_000_000_000),
    ("T", 1_000_000_000_000),
];

/// Time units are in nanoseconds.
const MILLISECOND: u128 = 1_000_000;
const SECOND: u128 = 1_000 * MILLISECOND;
const MINUTE: u128 = 60 * SECOND;
const HOUR: u128 = 60 * MINUTE;
const DAY: u128 = 24 * HOUR;

/// Units of time. The longer names may also end with an `s`.
const TIME_UNITS: &[(&str, u128)] = &[
    ("ms", MILLISECOND),
    ("s", SECOND),
    ("m", MINUTE),
    ("h", HOUR),
    ("d", DAY),
    ("msec", MILLISECOND),
    ("millisecond", MILLISECOND),
    ("sec", SECOND),
    ("second", SECOND),
    ("min", MINUTE),
    ("minute", MINUTE),
    ("hr", HOUR),
    ("hour", HOUR),
    ("day", DAY),
];

/// Parses a number of bytes, as in `256 MiB`. Rounds down to a whole byte.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    const EXPECTED: &str = "a number and a unit, as in 256MiB";
    let (number, unit, rest) =
        split_quantity(text.trim()).ok_or_else(|| syntax_error(text, EXPECTED))?;
    let factor = match unit {
        "" => 1,
        _ => unit_factor(SIZE_UNITS, unit).ok_or_else(|| {
            format!("\"{unit}\" is not a unit of size: use B, KiB, MiB, GiB or TiB")
        })?,
    };
    if !rest.is_empty() {
        return Err(syntax_error(text, EXPECTED));
    }
    let bytes = number.scaled_by(factor).and_then(|bytes| u64::try_from(bytes).ok());
    bytes.ok_or_else(|| format!("{text} is too large"))
}

/// Parses a duration, as in `72h`, `1h30m` or `1d 12h`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    const EXPECTED: &str = "a number and a unit, as in 10s or 72h";
    let mut sum = 0u128;
    let mut rest = text.trim();
    let mut is_first = true;
    loop {
        let (number, unit, after) =
            split_quantity(rest).ok_or_else(|| syntax_error(text, EXPECTED))?;
        let factor = match unit {
            "" if is_first && after.is_empty() => SECOND,
            "" => return Err(format!("\"{text}\" has no unit: use ms, s, m, h or d, as in 72h")),
            _ => nanos_per_time_unit(unit).ok_or_else(|| {
                format!("\"{unit}\" is not a unit of time: use ms, s, m, h or d, as in 72h")
            })?,
        };
        let too_long = || format!("{text} is too long");
        sum =
            number.scaled_by(factor).and_then(|part| sum.checked_add(part)).ok_or_else(too_long)?;
        (is_first, rest) = (false, after);
        if rest.is_empty() {
            // Other parts of RingMQ count milliseconds in 64 bits.
            let ms = u64::try_from(sum / MILLISECOND).map_err(|_| too_long())?;
            let extra_ns = (sum % MILLISECOND) as u64;
            return Ok(Duration::from_millis(ms) + Duration::from_nanos(extra_ns));
        }
    }
}

/// Parses a duration after which data is deleted. `72` may be meant as hours, and `3M` as months.
pub fn parse_deletion_time(text: &str) -> Result<Duration, String> {
    let time = parse_duration(text)?;
    let (digits, unit) = split_quantity(text.trim()).map_or(("", ""), |it| (it.0.text, it.1));
    match unit {
        "" if !time.is_zero() => {
            Err(format!("{digits} needs a unit: {digits}s for seconds, {digits}h or {digits}d"))
        }
        "M" => {
            Err(format!("the unit M is unclear: write {digits}m for minutes, or days as in 90d"))
        }
        _ => Ok(time),
    }
}

/// Returns a warning for an ambiguous duration: one without a unit, or with `M`.
pub fn ambiguous_duration_warning(text: &str) -> Option<String> {
    let (number, unit, _) = split_quantity(text.trim())?;
    let digits = number.text;
    match unit {
        "" if number.scaled_by(SECOND) != Some(0) => Some(format!(
            "{digits} is read as {digits} seconds: write {digits}s, or another unit, as in {digits}ms or {digits}h"
        )),
        "M" => Some(format!("{digits}M is read as {digits} minutes: write {digits}m")),
        _ => None,
    }
}

fn syntax_error(text: &str, expected: &str) -> String {
    format!("\"{text}\" is not {expected}")
}

/// A number in the text, perhaps with a fraction.
struct DecimalNumber<'a> {
    text: &'a str,
    whole: u128,
    /// The fractional part, as numerator and denominator.
    fraction: (u128, u128),
}

impl DecimalNumber<'_> {
    fn scaled_by(&self, factor: u128) -> Option<u128> {
        let (fraction, denominator) = self.fraction;
        self.whole.checked_mul(factor)?.checked_add(fraction.checked_mul(factor)? / denominator)
    }
}

/// Splits the text into a number, its unit, and the rest.
fn split_quantity(text: &str) -> Option<(DecimalNumber<'_>, &str, &str)> {
    let end = |text: &str, belongs: fn(char) -> bool| {
        text.find(|character| !belongs(character)).unwrap_or(text.len())
    };
    let (digits, rest) = text.split_at(end(text, |c| c.is_ascii_digit() || c == '_' || c == '.'));
    let plain = digits.replace('_', "");
    let (whole, fraction) = plain.split_once('.').unwrap_or((&plain, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }
    let read = |digits: &str| if digits.is_empty() { Some(0) } else { digits.parse().ok() };
    let denominator = 10u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let number = DecimalNumber {
        text: digits,
        whole: read(whole)?,
        fraction: (read(fraction)?, denominator),
    };
    let rest = rest.trim_start();
    let (unit, rest) = rest.split_at(end(rest, char::is_alphabetic));
    Some((number, unit, rest.trim_start()))
}

fn unit_factor(units: &[(&str, u128)], unit: &str) -> Option<u128> {
    let exact = units.iter().find(|(name, _)| *name == unit);
    let found = exact.or_else(|| units.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit)));
    found.map(|(_, factor)| *factor)
}

fn nanos_per_time_unit(unit: &str) -> Option<u128> {
    let singular = || unit.strip_suffix(['s', 'S']).filter(|singular| singular.len() > 1);
    unit_factor(TIME_UNITS, unit).or_else(|| unit_factor(TIME_UNITS, singular()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read() {
        for (text, expected) in [
            ("0", 0),
            ("1024", 1024),
            ("10G", 10_000_000_000),
            ("64M", 64_000_000),
            ("4k", 4_000),
            ("4K", 4_096),
            ("2 gb", 2_000_000_000),
            ("1.5GB", 1_500_000_000),
            ("1KiB", 1_024),
            (" 256 MiB ", 256 << 20),
            ("1_000 B", 1_000),
            ("0.0001k", 0),
        ] {
            assert_eq!(parse_bytes(text), Ok(expected), "{text}");
        }
        for text in ["", "MiB", ".", "1 XB", "-1", "1.2.3", "1GiB 5MiB", "99999999999 TiB"] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_are_read() {
        let hour = 3_600_000;
        for (text, ms) in [
            ("500ms", 500),
            ("5", 5_000),
            ("0", 0),
            ("1.5", 1_500),
            ("5 s", 5_000),
            ("30 sec", 30_000),
            ("10min", 600_000),
            ("1M", 60_000),
            ("1.5h", 3 * hour / 2),
            ("1h30m", 3 * hour / 2),
            ("1d 12h", 36 * hour),
            ("7d", 168 * hour),
            ("7days", 168 * hour),
            ("1 Day 2 hours", 26 * hour),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "h", "1 2", "3d 4", "1h-5m", "5 parsecs", "1 ds", "99999999999999999d"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        let error = parse_duration("5 parsecs").unwrap_err();
        assert!(error.contains("\"parsecs\" is not a unit of time"), "{error}");
    }

    #[test]
    fn a_time_after_which_data_is_deleted_needs_a_clear_unit() {
        for text in ["7", " 72 ", "1.5", "3M"] {
            assert!(parse_deletion_time(text).unwrap_err().contains("unit"), "{text}");
        }
        assert!(parse_deletion_time("259200").unwrap_err().contains("259200s for seconds"));
        for text in ["0", "7s", "3m", "1d 12h"] {
            assert_eq!(parse_deletion_time(text), parse_duration(text), "{text}");
        }
    }

    #[test]
    fn ambiguous_durations_get_a_warning() {
        let warning = |text| ambiguous_duration_warning(text).unwrap_or_default();
        assert!(warning("72").contains("72 seconds") && warning("72").contains("72h"));
        assert!(warning("5M").contains("5 minutes"));
        for text in ["0", "72h", "5m", "1d 12h", "off"] {
            assert_eq!(warning(text), "", "{text}");
        }
    }
}
