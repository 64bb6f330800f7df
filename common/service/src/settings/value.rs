//! Values of settings as people write them: "256 MiB", "72h", "500ms".
//!
//! A type has one default text form, its [`SettingValue`]. A setting that is written differently, or whose
//! type belongs to another crate, names a [`SettingFormat`].
//!
//! Invariant: `parse` reads what `show` writes as the same value, to the millisecond.

use ringmq_schema::limits::RACK_NAME_BYTES_MAX;
use ringmq_schema::names::check_server_label;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// A type that a setting can have, with its default text form.
pub trait SettingValue: Sized {
    /// Parses a value. The error says what is expected.
    fn parse(text: &str) -> Result<Self, String>;
    /// Formats the value so that `parse` accepts it.
    fn show(&self) -> String;
    /// Returns a warning if the text is ambiguous.
    fn ambiguity(_text: &str) -> Option<String> {
        None
    }
}

/// A text form for settings of type `T`. Its functions are those of [`SettingValue`].
pub trait SettingFormat<T> {
    /// Parses a value. The error says what is expected.
    fn parse(text: &str) -> Result<T, String>;
    /// Formats the value so that `parse` accepts it.
    fn show(value: &T) -> String;
    /// Returns a warning if the text is ambiguous.
    fn ambiguity(_text: &str) -> Option<String> {
        None
    }
}

/// The format of a setting that specifies none: delegates to [`SettingValue`].
#[derive(Debug)]
pub struct DefaultFormat;

impl<T: SettingValue> SettingFormat<T> for DefaultFormat {
    fn parse(text: &str) -> Result<T, String> {
        T::parse(text)
    }

    fn show(value: &T) -> String {
        value.show()
    }

    fn ambiguity(text: &str) -> Option<String> {
        T::ambiguity(text)
    }
}

/// A number of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct ByteSize(pub u64);

impl ByteSize {
    /// This many MiB.
    pub const fn mib(count: u64) -> ByteSize {
        ByteSize(count << 20)
    }

    /// Returns the size as a `usize`, saturating.
    pub fn as_usize(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }
}

/// Units of size, largest first. A value is shown in the largest unit that divides it.
const BYTE_UNITS: &[(&str, u64)] = &[
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("kB", 1_000),
    ("B", 1),
];

const TIME_UNITS: &[(&str, u64)] =
    &[("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

fn show_with_unit(value: u64, units: &[(&str, u64)], space: &str) -> String {
    let fits = |(_, factor): &&(&str, u64)| value >= *factor && value.is_multiple_of(*factor);
    // Binary units come first in the table, so a value is shown in the unit that it was written in.
    match units.iter().find(fits) {
        Some((name, factor)) => format!("{}{space}{name}", value / factor),
        None => format!("{value}{space}{}", units.last().map_or("", |(name, _)| name)),
    }
}

impl SettingValue for ByteSize {
    fn parse(text: &str) -> Result<ByteSize, String> {
        ringmq_units::parse_bytes(text).map(ByteSize)
    }

    fn show(&self) -> String {
        show_with_unit(self.0, BYTE_UNITS, " ")
    }
}

impl SettingValue for Duration {
    fn parse(text: &str) -> Result<Duration, String> {
        let time = ringmq_units::parse_duration(text)?;
        match time.subsec_nanos() % 1_000_000 {
            0 => Ok(time),
            _ => Err(format!("{text:?} is not a whole number of milliseconds")),
        }
    }

    fn ambiguity(text: &str) -> Option<String> {
        ringmq_units::ambiguous_duration_warning(text)
    }

    fn show(&self) -> String {
        let ms = u64::try_from(self.as_millis()).unwrap_or(u64::MAX);
        if ms == 0 { "0s".to_owned() } else { show_with_unit(ms, TIME_UNITS, "") }
    }
}

macro_rules! plain {
    ($($type:ty: $what:literal),*) => {$(
        impl SettingValue for $type {
            fn parse(text: &str) -> Result<$type, String> {
                text.trim().parse().map_err(|_| format!(concat!("{:?} is not ", $what), text))
            }
            fn show(&self) -> String {
                self.to_string()
            }
        }
    )*};
}

plain! {
    u16: "a number from 0 to 65535", u32: "a number", u64: "a number", usize: "a number",
    bool: "\"true\" or \"false\"", IpAddr: "an IP address",
    SocketAddr: "an IP address with a port, as in 127.0.0.1:9876"
}

impl SettingValue for String {
    fn parse(text: &str) -> Result<String, String> {
        Ok(text.to_owned())
    }

    fn show(&self) -> String {
        self.clone()
    }
}

impl SettingValue for PathBuf {
    fn parse(text: &str) -> Result<PathBuf, String> {
        if text.is_empty() { Err("the path is empty".to_owned()) } else { Ok(PathBuf::from(text)) }
    }

    fn show(&self) -> String {
        self.display().to_string()
    }
}

/// Names, separated by `;`.
impl SettingValue for Vec<String> {
    fn parse(text: &str) -> Result<Vec<String>, String> {
        let names = text.split(';').map(str::trim).filter(|name| !name.is_empty());
        Ok(names.map(str::to_owned).collect())
    }

    fn show(&self) -> String {
        self.join(";")
    }
}

/// `auto` or a number of bytes.
impl SettingValue for Option<ByteSize> {
    fn parse(text: &str) -> Result<Option<ByteSize>, String> {
        if text == "auto" { Ok(None) } else { ByteSize::parse(text).map(Some) }
    }

    fn show(&self) -> String {
        self.map_or_else(|| "auto".to_owned(), |bytes| bytes.show())
    }
}

/// `auto` or a number.
impl SettingValue for Option<u16> {
    fn parse(text: &str) -> Result<Option<u16>, String> {
        if text == "auto" {
            return Ok(None);
        }
        match text.trim().parse() {
            Ok(0) | Err(_) => Err(format!("{text:?} is neither \"auto\" nor a number above 0")),
            Ok(number) => Ok(Some(number)),
        }
    }

    fn show(&self) -> String {
        self.map_or_else(|| "auto".to_owned(), |number| number.to_string())
    }
}

/// `auto` or text.
impl SettingValue for Option<String> {
    fn parse(text: &str) -> Result<Option<String>, String> {
        Ok((text != "auto" && !text.is_empty()).then(|| text.to_owned()))
    }

    fn show(&self) -> String {
        self.clone().unwrap_or_else(|| "auto".to_owned())
    }
}

/// Empty, or a path.
impl SettingValue for Option<PathBuf> {
    fn parse(text: &str) -> Result<Option<PathBuf>, String> {
        Ok((!text.is_empty()).then(|| PathBuf::from(text)))
    }

    fn show(&self) -> String {
        self.as_ref().map_or_else(String::new, |path| path.display().to_string())
    }
}

/// `off`, empty, or an IP address with a port.
impl SettingValue for Option<SocketAddr> {
    fn parse(text: &str) -> Result<Option<SocketAddr>, String> {
        let text = text.trim();
        if matches!(text, "" | "off") {
            return Ok(None);
        }
        let expected =
            |_| format!("{text:?} is neither \"off\" nor an address such as \"127.0.0.1:5557\"");
        text.parse().map(Some).map_err(expected)
    }

    fn show(&self) -> String {
        self.map_or_else(|| "off".to_owned(), |address| address.to_string())
    }
}

/// Empty, or an IP address.
impl SettingValue for Option<IpAddr> {
    fn parse(text: &str) -> Result<Option<IpAddr>, String> {
        if text.trim().is_empty() { Ok(None) } else { IpAddr::parse(text).map(Some) }
    }

    fn show(&self) -> String {
        self.map_or_else(String::new, |ip| ip.to_string())
    }
}

/// The name of a rack or an availability zone; empty for none.
#[derive(Debug)]
pub struct RackFormat;

impl SettingFormat<String> for RackFormat {
    fn parse(text: &str) -> Result<String, String> {
        if !text.is_empty() {
            check_server_label(text, RACK_NAME_BYTES_MAX)?;
        }
        Ok(text.to_owned())
    }

    fn show(rack: &String) -> String {
        rack.clone()
    }
}

/// Writes a boolean setting as `on` or `off`. Its flag needs a value, unlike that of a plain
/// `bool`.
#[derive(Debug)]
pub struct OnOffFormat;

impl SettingFormat<bool> for OnOffFormat {
    fn parse(text: &str) -> Result<bool, String> {
        match text.trim().to_ascii_lowercase().as_str() {
            "on" | "true" => Ok(true),
            "off" | "false" => Ok(false),
            _ => Err(format!("{text:?} is neither \"on\" nor \"off\"")),
        }
    }

    fn show(is_on: &bool) -> String {
        if *is_on { "on" } else { "off" }.to_owned()
    }
}

/// Any duration, shown in seconds or milliseconds.
#[derive(Debug)]
pub struct SecondsFormat;

impl SettingFormat<Duration> for SecondsFormat {
    fn parse(text: &str) -> Result<Duration, String> {
        ringmq_units::parse_duration(text)
    }

    fn show(time: &Duration) -> String {
        match time.as_millis() {
            ms if ms.is_multiple_of(1_000) => format!("{} s", ms / 1_000),
            ms => format!("{ms} ms"),
        }
    }

    fn ambiguity(text: &str) -> Option<String> {
        ringmq_units::ambiguous_duration_warning(text)
    }
}

/// A duration after which data is deleted, and which therefore needs its unit.
#[derive(Debug)]
pub struct DeletionTimeFormat;

impl SettingFormat<Duration> for DeletionTimeFormat {
    fn parse(text: &str) -> Result<Duration, String> {
        ringmq_units::parse_deletion_time(text).and_then(|_| Duration::parse(text))
    }

    fn show(time: &Duration) -> String {
        time.show()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rack_has_a_short_plain_name() {
        let longest = "r".repeat(RACK_NAME_BYTES_MAX);
        for name in ["", "eu-west_1.a", &longest] {
            assert_eq!(RackFormat::parse(name).as_deref(), Ok(name));
        }
        for name in ["a b", "ä", "a\n", &format!("{longest}r")] {
            assert!(RackFormat::parse(name).unwrap_err().contains("1 to 64"), "{name:?}");
        }
    }

    #[test]
    fn units_are_read_and_shown() {
        for (text, bytes) in [
            ("256 MiB", 256 << 20),
            ("1KiB", 1024),
            ("7", 7),
            ("2 gb", 2_000_000_000),
            ("0", 0),
            ("64M", 64_000_000),
            ("4k", 4000),
            ("4K", 4096),
        ] {
            let value = ByteSize::parse(text).unwrap();
            assert_eq!(value.0, bytes, "{text}");
            assert_eq!(ByteSize::parse(&value.show()), Ok(value), "{text}");
        }
        for (text, ms) in [("72h", 259_200_000), ("500ms", 500), ("5 s", 5000), ("1m", 60_000)] {
            let value = Duration::parse(text).unwrap();
            assert_eq!(value, Duration::from_millis(ms), "{text}");
            assert_eq!(Duration::parse(&value.show()), Ok(value), "{text} {}", value.show());
        }
        for bad in ["", "MiB", "1 XB", "-1", "99999999999 TiB"] {
            assert!(ByteSize::parse(bad).is_err(), "{bad}");
        }
        assert!(Duration::parse("1.5ms").is_err(), "it would be shown as another");
    }
}
