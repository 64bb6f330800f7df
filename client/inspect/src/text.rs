//! Numbers, times and names for pages and sentences. Every name in a command to copy goes through
//! [`shell_quote`].

use jiff::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ringmq_units::DisplayPrecision;
use std::time::{Duration, SystemTime};

/// Groups the digits of a count with a narrow space. Offsets and ids stay as they are, because people
/// copy them.
pub fn format_count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() * 2);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push('\u{202f}');
        }
        text.push(digit);
    }
    text
}

/// Formats a number with its noun: `1 message`, `2 messages`.
pub fn pluralize(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", format_count(number), if number == 1 { "" } else { "s" })
}

/// Formats a number with its noun and a verb: `1 group gets`, `2 groups get`.
pub fn pluralize_with_verb(number: u64, noun: &str, verb: &str) -> String {
    format!("{} {verb}{}", pluralize(number, noun), if number == 1 { "s" } else { "" })
}

/// Lists the first names, and how many more there are.
pub fn format_names(names: &[String]) -> String {
    /// Maximum number of names in one line.
    const NAMES_MAX: usize = 10;
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => names.join(", "),
    }
}

/// Formats a rate in messages per second. Small rates keep one decimal.
pub fn rate(per_second: f64) -> String {
    if !(0.05..9.95).contains(&per_second) {
        format_count(per_second.round() as u64)
    } else {
        format!("{per_second:.1}")
    }
}

/// Formats a duration with its two largest units, as in `3d 4h`, `4m 12s`, `2.1s` or `830ms`.
pub fn age(duration: Duration) -> String {
    ringmq_units::format_age(duration, DisplayPrecision::Significant)
}

/// Formats a duration setting, as in `72h` or `1m`: without units that are zero.
pub fn format_duration_setting(duration: Duration) -> String {
    let text = age(duration);
    match duration.as_secs() {
        seconds @ 3_600..=864_000 if seconds.is_multiple_of(3_600) => {
            format!("{}h", seconds / 3_600)
        }
        _ => text.trim_end_matches(" 0s").trim_end_matches(" 0h").replace(".0s", "s"),
    }
}

/// Formats a long, estimated duration, as in `31 hours`.
pub fn rough_duration(duration: Duration) -> String {
    let hours = duration.as_secs() / 3600;
    let days = duration.as_secs() / 86_400;
    match hours {
        0..2 => pluralize(duration.as_secs() / 60, "minute"),
        2..72 => format!("{hours} hours"),
        72..168 => format!("{days} days"),
        _ => "over a week".to_owned(),
    }
}

/// Formats a number of bytes, as in `1.5 MiB`.
pub fn bytes(count: u64) -> String {
    ringmq_units::format_bytes(count, DisplayPrecision::Significant)
}

/// Formats a time of today as in `14:02:31`, and an earlier or later one with its day.
pub fn time(at: SystemTime) -> String {
    format_time(at, "%H:%M:%S", "%-d %b %H:%M")
}

/// Like [`time`], with milliseconds.
pub fn exact_time(at: SystemTime) -> String {
    format_time(at, "%H:%M:%S.%3f", "%-d %b %H:%M:%S.%3f")
}

fn format_time(at: SystemTime, today: &str, other: &str) -> String {
    let stamp = |at| Timestamp::from_millisecond(ringmq_units::unix_ms(at)).ok();
    let (Some(at), Some(now)) = (stamp(at), stamp(SystemTime::now())) else {
        return "–".to_owned();
    };
    let is_today = at.as_second().div_euclid(86_400) == now.as_second().div_euclid(86_400);
    at.strftime(if is_today { today } else { other }).to_string()
}

/// Percent-encodes text for a URL's path segment or query value.
pub fn url_encode(text: &str) -> String {
    const ENCODE_SET: AsciiSet =
        NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(text, &ENCODE_SET).to_string()
}

/// Numbers from this one on are read as Unix times in ms, not as offsets, as `topic consume -f %T`
/// and JSON show them. It is in 2001, and no queue has this many messages.
pub const TIMESTAMP_MIN_MS: u64 = 1_000_000_000_000;

/// Quotes text for a shell, if it needs that.
pub fn shell_quote(text: &str) -> String {
    let quoted = shlex::Quoter::new().allow_nul(true).quote(text);
    quoted.expect("only a NUL can be refused").into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_formatted_for_humans() {
        assert_eq!(format_count(1_234_567), "1\u{202f}234\u{202f}567");
        assert_eq!(
            (format_count(999), pluralize(1, "message")),
            ("999".to_owned(), "1 message".to_owned())
        );
        assert_eq!(
            (rate(0.42).as_str(), rate(860.4).as_str(), rate(0.0).as_str()),
            ("0.4", "860", "0")
        );
        assert_eq!(age(Duration::from_millis(2_140)), "2.1s");
        assert_eq!(age(Duration::from_secs(252)), "4m 12s");
        assert_eq!(format_duration_setting(Duration::from_secs(72 * 3600)), "72h");
        assert_eq!(format_duration_setting(Duration::from_secs(60)), "1m");
        assert_eq!(bytes(318), "318 B");
        let about = |hours: u64| rough_duration(Duration::from_secs(hours * 3600));
        assert_eq!(
            (about(31), about(80), about(200)),
            ("31 hours".into(), "3 days".into(), "over a week".into())
        );
    }

    #[test]
    fn user_text_is_escaped_for_urls_and_shells() {
        assert_eq!(url_encode("%DLQ%a|b"), "%25DLQ%25a%7Cb");
        assert_eq!(shell_quote("orders"), "orders");
        for text in ["$(rm -r ~)'", "%DLQ%a|b", "a\0", ""] {
            let quoted = shell_quote(text);
            assert!(quoted.starts_with('\''), "{quoted}");
            assert_eq!(shlex::split(&quoted).unwrap(), [text]);
        }
    }
}
