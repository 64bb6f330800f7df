//! Values of settings that only the name server has.

use crate::wire::check_address;
use ringmq_service::settings::{
    ByteSize, DeletionTimeFormat, SecondsFormat, SettingFormat, SettingValue,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// The name servers of a controller: number and host:port of each, as in `1=a:9876,2=b:9876`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QuorumPeers(pub BTreeMap<u64, String>);

impl SettingValue for QuorumPeers {
    fn parse(text: &str) -> Result<QuorumPeers, String> {
        let mut peers = QuorumPeers::default();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let (number, address) = part.split_once('=').unwrap_or(("", part));
            let number = number.trim().parse().ok().filter(|number: &u64| *number > 0);
            let number = number.ok_or_else(|| {
                format!("{part:?} needs a number above 0 and an address, as in 1=10.0.0.1:9876")
            })?;
            check_address(address.trim())?;
            if peers.0.insert(number, address.trim().to_owned()).is_some() {
                return Err(format!("name server {number} is there twice"));
            }
        }
        Ok(peers)
    }

    fn show(&self) -> String {
        let peers = self.0.iter().map(|(number, address)| format!("{number}={address}"));
        peers.collect::<Vec<_>>().join(",")
    }
}

/// Text that is not empty, and fits into a response.
pub(super) struct NameSettingFormat;

impl SettingFormat<String> for NameSettingFormat {
    fn parse(text: &str) -> Result<String, String> {
        if text.is_empty() || text.len() > 255 {
            return Err("1 to 255 characters are needed".to_owned());
        }
        Ok(text.to_owned())
    }

    fn show(name: &String) -> String {
        name.clone()
    }
}

/// A size that fits into a frame's length field.
pub(super) struct FrameSizeSettingFormat;

impl SettingFormat<u32> for FrameSizeSettingFormat {
    fn parse(text: &str) -> Result<u32, String> {
        u32::try_from(ByteSize::parse(text)?.0)
            .map_err(|_| "at most 4095 MiB are possible".to_owned())
    }

    fn show(bytes: &u32) -> String {
        ByteSize(u64::from(*bytes)).show()
    }
}

/// A duration above 0, in whole milliseconds.
pub(super) struct TimeoutSettingFormat;

impl SettingFormat<Duration> for TimeoutSettingFormat {
    fn parse(text: &str) -> Result<Duration, String> {
        let time = Some(Duration::parse(text)?).filter(|time| !time.is_zero());
        time.ok_or_else(|| "more than 0 is needed".to_owned())
    }

    fn show(time: &Duration) -> String {
        SecondsFormat::show(time)
    }

    fn ambiguity(text: &str) -> Option<String> {
        SecondsFormat::ambiguity(text)
    }
}

/// "forever", or a duration above 0.
#[derive(Debug)]
pub(super) struct ForeverSettingFormat;

impl SettingFormat<Option<Duration>> for ForeverSettingFormat {
    fn parse(text: &str) -> Result<Option<Duration>, String> {
        // After this time, brokers expire messages by settings that may be outdated.
        let parse = || DeletionTimeFormat::parse(text).and(TimeoutSettingFormat::parse(text));
        (text != "forever").then(parse).transpose()
    }

    fn show(time: &Option<Duration>) -> String {
        time.as_ref().map_or_else(|| "forever".to_owned(), TimeoutSettingFormat::show)
    }
}
