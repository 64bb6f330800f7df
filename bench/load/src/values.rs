//! Values on the command line, and their form in `run.json`.

use std::time::Duration;

use serde::Serialize;

use crate::payload::STAMP_BYTES;

/// Rate of sending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SendRate {
    /// As fast as responses arrive: a closed loop.
    Max,
    /// This many messages per second: an open loop.
    PerSecond(u64),
}

/// Parses a duration, such as `10s`, `500ms` or `1h 30m`. A bare number is seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    ringmq_units::parse_duration(text)
}

pub(crate) fn rate(text: &str) -> Result<SendRate, String> {
    match text.replace('_', "").parse() {
        _ if text == "max" => Ok(SendRate::Max),
        Ok(0) | Err(_) => Err("a number of messages per second above 0, or max".to_owned()),
        Ok(per_second) => Ok(SendRate::PerSecond(per_second)),
    }
}

/// Parses the size of a body, which must hold its stamp.
pub fn body_bytes(text: &str) -> Result<usize, String> {
    match ringmq_units::parse_bytes(text).map(|bytes| bytes as usize) {
        Ok(bytes) if (STAMP_BYTES..=4 << 20).contains(&bytes) => Ok(bytes),
        _ => Err(format!("bytes from {STAMP_BYTES} (what identifies a message) to 4194304")),
    }
}

/// Parses a percentage, written as `5%` or `0.05`: above 0 and at most 1.
pub fn percent(text: &str) -> Result<f64, String> {
    let (number, divisor) = match text.strip_suffix('%') {
        Some(number) => (number, 100.0),
        None => (text, 1.0),
    };
    match number.trim().parse::<f64>() {
        Ok(value) if value > 0.0 && value / divisor <= 1.0 => Ok(value / divisor),
        _ => Err("a share, as 5% or 0.05".to_owned()),
    }
}

/// Parses the percentage by which a result may be worse.
pub fn tolerance(text: &str) -> Result<f64, String> {
    match text {
        "0" | "0%" => Ok(0.0),
        _ => percent(text),
    }
}

/// Parses the factor by which a workload is scaled.
pub fn scale(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(value) if value > 0.0 && value <= 1.0 => Ok(value),
        _ => Err("a number above 0 and at most 1".to_owned()),
    }
}

pub(crate) fn rate_as_text<S: serde::Serializer>(
    rate: &SendRate,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match rate {
        SendRate::Max => serializer.serialize_str("max"),
        SendRate::PerSecond(per_second) => serializer.serialize_u64(*per_second),
    }
}

/// Serializes an optional duration as milliseconds.
pub fn as_ms<S: serde::Serializer>(
    duration: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    duration.map(|duration| duration.as_millis() as u64).serialize(serializer)
}

/// Serializes a duration as milliseconds.
pub fn in_ms<S: serde::Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(duration.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_rates_are_read() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(duration("1.5"), Ok(Duration::from_millis(1_500)));
        assert!(duration("10 parsecs").is_err());
        assert!(duration("s").is_err());
        assert_eq!(rate("max"), Ok(SendRate::Max));
        assert_eq!(rate("10_000"), Ok(SendRate::PerSecond(10_000)));
        assert!(rate("0").is_err());
        assert!(body_bytes("39").is_err() && body_bytes("1KiB") == Ok(1024));
        assert_eq!((percent("5%"), percent("0.05")), (Ok(0.05), Ok(0.05)));
        assert!(percent("0").is_err() && percent("200%").is_err() && scale("2").is_err());
        assert_eq!(tolerance("0"), Ok(0.0));
    }
}
