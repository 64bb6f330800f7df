//! Parsers for command-line values, such as durations, sizes and queue positions.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use ringmq::{MessageRef, RecallHandle, SeekTo, StoredMessageId};
use ringmq_inspect::text::TIMESTAMP_MIN_MS;
use ringmq_terminal::failure::print_note;
pub use ringmq_terminal::options::duration;

/// A position in a queue, as given on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueuePositionArg {
    /// The first message that is still stored.
    First,
    /// After the last message.
    Last,
    /// The messages stored since this long ago.
    Ago(Duration),
    /// The messages stored since this time.
    Time(SystemTime),
    /// The message with this offset.
    Offset(u64),
}

impl QueuePositionArg {
    /// The position's time by the local clock, if it is given as a time.
    pub fn time(self) -> Option<SystemTime> {
        match self {
            QueuePositionArg::Ago(ago) => {
                Some(SystemTime::now().checked_sub(ago).unwrap_or(UNIX_EPOCH))
            }
            QueuePositionArg::Time(time) => Some(time),
            _ => None,
        }
    }

    /// Converts the position to the client's seek target.
    pub fn to_seek(self) -> SeekTo {
        match self {
            QueuePositionArg::First => SeekTo::First,
            QueuePositionArg::Last => SeekTo::Last,
            // The client computes this by the clock of each broker, which may differ from ours.
            QueuePositionArg::Ago(ago) => {
                Instant::now().checked_sub(ago).map_or(SeekTo::First, SeekTo::since)
            }
            QueuePositionArg::Time(time) => SeekTo::Time(time),
            QueuePositionArg::Offset(offset) => SeekTo::Offset(offset),
        }
    }
}

/// Numbers at least this large may be meant as seconds since 1970.
const MIN_TIMESTAMP_S: u64 = 1_000_000_000;

/// Parses a queue position: `first`, `last`, `-10m`, a time, or an offset.
pub fn queue_position(text: &str) -> Result<QueuePositionArg, String> {
    const EXPECTED_FORMATS: &str =
        "expected first, last, -10m (this long ago), 2026-01-31T12:00:00Z or an offset";
    match text {
        "first" | "earliest" | "oldest" | "start" | "beginning" => {
            return Ok(QueuePositionArg::First);
        }
        "last" | "latest" | "newest" | "end" | "now" => return Ok(QueuePositionArg::Last),
        _ => {}
    }
    if let Some(ago) = text.strip_prefix('-') {
        let time = ringmq_units::parse_duration(ago)?;
        if ago.trim().parse::<u64>().is_ok_and(|number| number > 0) {
            print_note(&format!(
                "{text} is read as {ago} seconds ago, not as a number of messages: write {text}s \
                 for the time; `ringmq topic consume TOPIC --last {ago}` prints the newest messages"
            ));
        } else if let Some(warning) = ringmq_units::ambiguous_duration_warning(ago) {
            print_note(&warning);
        }
        return Ok(QueuePositionArg::Ago(time));
    }
    if text.parse::<u64>().is_err() && ringmq_units::parse_duration(text).is_ok() {
        return Err(format!("this is a duration: write -{text} for {text} ago"));
    }
    match text.parse() {
        Ok(number @ TIMESTAMP_MIN_MS..) => time_from_ms(number).map(QueuePositionArg::Time),
        Ok(offset @ MIN_TIMESTAMP_S..) => {
            let time = format_utc(offset as i64 * 1_000);
            eprintln!("note: {offset} is read as an offset; if you mean a time, write {time}");
            Ok(QueuePositionArg::Offset(offset))
        }
        Ok(offset) if text.starts_with('+') => {
            print_note(&format!("{text} is read as the offset {offset}, not as a distance"));
            Ok(QueuePositionArg::Offset(offset))
        }
        Ok(offset) => Ok(QueuePositionArg::Offset(offset)),
        Err(_) if !text.starts_with(|first: char| first.is_ascii_digit()) => {
            Err(EXPECTED_FORMATS.to_owned())
        }
        Err(_) => parse_date(text)
            .map(QueuePositionArg::Time)
            .map_err(|error| format!("{error}; {EXPECTED_FORMATS}")),
    }
}

/// Parses a time: `-10m` or `2026-01-31T12:00:00Z`.
pub fn time(text: &str) -> Result<QueuePositionArg, String> {
    let error = || "expected -10m (this long ago) or 2026-01-31T12:00:00Z".to_owned();
    queue_position(text).ok().filter(|place| place.time().is_some()).ok_or_else(error)
}

/// Parses the unique or the stored id of a message.
pub fn message_id(text: &str) -> Result<MessageRef, String> {
    text.parse().map_err(|_| {
        "expected an id, or a stored id with its broker, as in broker-a/0003-00000000000a1b2c"
            .to_owned()
    })
}

/// Parses the id of a transaction.
pub fn transaction_id(text: &str) -> Result<StoredMessageId, String> {
    text.parse().map_err(|_| {
        "expected the id of a transaction with its broker, as in broker-a/0003-00000000000a1b2c"
            .to_owned()
    })
}

/// Parses the handle by which a delayed message is recalled.
pub fn recall_handle(text: &str) -> Result<RecallHandle, String> {
    text.parse().map_err(|_| {
        "expected broker/topic/queue/position/time/id, as `ringmq timer ls` prints it".to_owned()
    })
}

/// Formats milliseconds since 1970, as in `2026-01-31T12:00:05.250Z`. Returns `-` for times before
/// 1970 and after the year 9999.
pub fn format_utc(ms: i64) -> String {
    match Timestamp::from_millisecond(ms) {
        Ok(at) if at >= Timestamp::UNIX_EPOCH => format!("{at:.3}"),
        _ => "-".to_owned(),
    }
}

/// Parses a limit of attempts. `default` becomes 0.
pub fn max_attempts(text: &str) -> Result<u16, String> {
    if text == "default" {
        return Ok(0);
    }
    let limit = text.parse::<u16>().ok().filter(|limit| *limit > 0);
    limit.ok_or_else(|| format!("write a number from 1 to {}, or `default`", u16::MAX))
}

/// Parses a retention time: a duration, or `broker` for the broker's own setting.
pub fn retention(text: &str) -> Result<Duration, String> {
    if text == "broker" {
        return Ok(Duration::ZERO);
    }
    if text.trim_start().starts_with('-') {
        // Its error says that no duration is negative.
        return duration(text);
    }
    match ringmq_units::parse_deletion_time(text)? {
        // Brokers count milliseconds, and take 0 for their own setting.
        time if time.as_millis() == 0 => {
            Err("0 does not mean for ever: write a time such as 3650d, or `broker`".to_owned())
        }
        time => Ok(time),
    }
}

/// Parses a number of bytes, as in `64KiB` or `1.5GB`.
pub fn byte_count(text: &str) -> Result<u64, String> {
    ringmq_units::parse_bytes(text)
}

/// Parses a limit: a number above 0, or `none`, which is returned as 0.
pub fn count_limit(text: &str) -> Result<u32, String> {
    parse_limit(text, |text| text.parse().map_err(|_| "a number or `none` is expected".to_owned()))
}

/// Parses a byte limit, as in `10MiB`, or `none`, which is returned as 0.
pub fn byte_limit(text: &str) -> Result<u64, String> {
    parse_limit(text, byte_count)
}

fn parse_limit<T: Default + PartialEq>(
    text: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<T, String> {
    if text == "none" {
        return Ok(T::default());
    }
    match parse(text)? {
        zero if zero == T::default() => {
            Err("a limit must be above 0; `none` removes it".to_owned())
        }
        limit => Ok(limit),
    }
}

/// Parses a property, as in `key=value`.
pub fn property(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected key=value, as in -p region=eu".to_owned()),
    }
}

/// Parses the separator between key and body. `\t` is a tab, which is hard to type.
pub fn separator(text: &str) -> Result<String, String> {
    match text.replace("\\t", "\t") {
        text if text.is_empty() || text.contains(['\n', '\r']) => {
            Err("expected text within a line, as in : or \\t".to_owned())
        }
        text => Ok(text),
    }
}

fn time_from_ms(ms: u64) -> Result<SystemTime, String> {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let error = || format!("{ms} is too large for an offset and for a time in ms since 1970");
    time.and_then(|time| time.try_into().ok()).ok_or_else(error)
}

/// Parses `2026-01-31`, `2026-01-31 12:00`, `2026-01-31T12:00:05.250Z`: UTC, unless it ends with
/// another offset like `+02:00`.
fn parse_date(text: &str) -> Result<SystemTime, String> {
    let text = zero_pad_fields(text);
    let time = text.parse::<Timestamp>().or_else(|_| {
        let time: DateTime = text.strip_suffix('Z').unwrap_or(&text).parse()?;
        if !text.ends_with('Z') {
            print_note(&format!(
                "{text} is read as UTC: write {time}Z, or a zone as in {time}+02:00"
            ));
        }
        TimeZone::UTC.to_timestamp(time)
    });
    match time {
        Ok(time) if time >= Timestamp::UNIX_EPOCH => {
            time.try_into().map_err(|error: jiff::Error| error.to_string())
        }
        Ok(_) => Err("the time is before 1970".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Turns `2026-1-5 9:30` into `2026-01-05 09:30`.
fn zero_pad_fields(text: &str) -> String {
    let (time, fraction) = text.split_at(text.find('.').unwrap_or(text.len()));
    let is_digit = |character: char| character.is_ascii_digit();
    let parts = time.split_inclusive(|character: char| !is_digit(character));
    let padded = parts.map(|part| match part.chars().take_while(|c| is_digit(*c)).count() {
        1 => format!("0{part}"),
        _ => part.to_owned(),
    });
    padded.collect::<String>() + fraction
}

/// A set of CPUs, by number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CpuList(std::collections::BTreeSet<u32>);

impl CpuList {
    /// Whether the set contains this CPU.
    pub fn contains(&self, cpu: u32) -> bool {
        self.0.contains(&cpu)
    }

    /// Number of CPUs.
    pub fn count(&self) -> usize {
        self.0.len()
    }
}

/// Parses a CPU list in the kernel's format, as in `0-3,8`.
pub fn cpus(text: &str) -> Result<CpuList, String> {
    const CPUS_MAX: u32 = 65_536;
    let mut cpus = std::collections::BTreeSet::new();
    for part in text.trim().split(',') {
        let invalid = || format!("\"{part}\" is not a CPU or a range: write 0-3,8");
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let number = |text: &str| text.trim().parse::<u32>().map_err(|_| invalid());
        let first = number(first)?;
        let last = number(last)?;
        if first > last || last >= CPUS_MAX {
            return Err(invalid());
        }
        cpus.extend(first..=last);
    }
    Ok(CpuList(cpus))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_positions_are_parsed() {
        assert_eq!(queue_position("first"), Ok(QueuePositionArg::First));
        assert_eq!(queue_position("-10m"), Ok(QueuePositionArg::Ago(Duration::from_secs(600))));
        assert_eq!(queue_position("17"), Ok(QueuePositionArg::Offset(17)));
        let noon = UNIX_EPOCH + Duration::from_secs(1_769_860_800);
        assert_eq!(queue_position("2026-01-31T12:00:00Z"), Ok(QueuePositionArg::Time(noon)));
        assert_eq!(queue_position("2026-01-31 12:00"), Ok(QueuePositionArg::Time(noon)));
        let leap = UNIX_EPOCH + Duration::from_secs(951_782_400);
        assert_eq!(queue_position("2000-02-29"), Ok(QueuePositionArg::Time(leap)));
        let wrong =
            ["", "yesterday", "2026-13-01", "-10 parsecs", "2026-01-31T25:00", "1969-01-01"];
        for wrong in
            wrong.into_iter().chain(["2026-02-30", "2026-04-31T12:00:00Z", "99999999999999999"])
        {
            assert!(queue_position(wrong).is_err(), "{wrong}");
        }
        let error = queue_position("2026-02-30").unwrap_err();
        assert!(error.contains("day"), "{error}");
    }

    #[test]
    fn times_are_printed_in_utc() {
        assert_eq!(format_utc(1_769_860_805_250), "2026-01-31T12:00:05.250Z");
        assert_eq!(format_utc(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(
            (format_utc(0).as_str(), format_utc(-1).as_str()),
            ("1970-01-01T00:00:00.000Z", "-")
        );
        assert_eq!(format_utc(i64::MAX), "-");
    }

    #[test]
    fn every_printed_time_format_is_parsed() {
        let ms = 1_769_860_805_250;
        let time = QueuePositionArg::Time(UNIX_EPOCH + Duration::from_millis(ms));
        assert_eq!(queue_position(&format_utc(ms as i64)), Ok(time));
        assert_eq!(queue_position(&ms.to_string()), Ok(time), "as %T and JSON have it");
        assert_eq!(queue_position("2026-01-31T14:00:05.250+02:00"), Ok(time));
        let morning = QueuePositionArg::Time(UNIX_EPOCH + Duration::from_secs(1_767_605_400));
        assert_eq!(queue_position("2026-1-5 9:30"), Ok(morning));
        let ago = Duration::from_secs(3 * 86_400 + 4 * 3_600);
        assert_eq!(
            queue_position(&format!("-{}", ringmq_terminal::output::age(ago))),
            Ok(QueuePositionArg::Ago(ago))
        );
        assert_eq!(queue_position("999999999999"), Ok(QueuePositionArg::Offset(999_999_999_999)));
    }

    #[test]
    fn a_relative_time_without_a_minus_gets_a_hint() {
        let error = queue_position("10m").unwrap_err();
        assert!(error.contains("-10m for 10m ago"), "{error}");
        assert!(duration("-5s").unwrap_err().contains("not negative"));
        assert_eq!(retention("broker"), Ok(Duration::ZERO));
    }

    #[test]
    fn cpu_lists_in_the_kernel_format_are_parsed() {
        let some = cpus("0-2,8\n").unwrap();
        assert!(some.contains(1) && some.contains(8) && !some.contains(3));
        assert_eq!(some.count(), 4);
        for wrong in ["", "a", "3-1", "1-", "0-4000000000"] {
            assert!(cpus(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn properties_have_a_key() {
        assert_eq!(property("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
        assert!(property("=b").is_err() && property("a").is_err());
    }
}
