//! Values of settings that only the name server has.

use crate::wire::check_address;
use ringmq_service::settings::{Bytes, Format, Seconds, Value};
use std::collections::BTreeMap;
use std::time::Duration;

/// The name servers of a controller: number and host:port of each, as in `1=a:9876,2=b:9876`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peers(pub BTreeMap<u64, String>);

impl Value for Peers {
    fn parse(text: &str) -> Result<Peers, String> {
        let mut peers = Peers::default();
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
pub(super) struct Name;

impl Format<String> for Name {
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

/// A size that the length of a frame can have.
pub(super) struct FrameBytes;

impl Format<u32> for FrameBytes {
    fn parse(text: &str) -> Result<u32, String> {
        u32::try_from(Bytes::parse(text)?.0).map_err(|_| "at most 4095 MiB are possible".to_owned())
    }

    fn show(bytes: &u32) -> String {
        Bytes(u64::from(*bytes)).show()
    }
}

/// Whole milliseconds, and more than 0.
pub(super) struct Timeout;

impl Format<Duration> for Timeout {
    fn parse(text: &str) -> Result<Duration, String> {
        let time = Some(Duration::parse(text)?).filter(|time| !time.is_zero());
        time.ok_or_else(|| "more than 0 is needed".to_owned())
    }

    fn show(time: &Duration) -> String {
        Seconds::show(time)
    }

    fn doubt(text: &str) -> Option<String> {
        Seconds::doubt(text)
    }
}
