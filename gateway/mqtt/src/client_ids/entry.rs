//! What gateways tell each other of a connection, and what each record means for another one with
//! the same client id. No I/O.
//!
//! Invariant: unknown fields are ignored and missing ones have defaults, so that gateways of
//! several versions work side by side.

use crate::packet::{Properties, Publish};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering::{Greater, Less};
use std::net::IpAddr;

/// Begins the keys of connections.
pub(super) const CLIENT: &str = "client/";

/// The key of a client. Names of users have no slash.
pub(super) fn key(user: &str, client: &str) -> String {
    format!("{CLIENT}{user}/{client}")
}

/// The user and the client id in a key.
pub(super) fn names(key: &str) -> Option<(&str, &str)> {
    key.strip_prefix(CLIENT)?.split_once('/')
}

/// The record of a connection.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Entry {
    /// The gateway, and the number of the connection there.
    pub(super) holder: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) will: Option<Box<Will>>,
    /// The connection has ended, and its will waits until this time, in ms since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) due_ms: Option<u64>,
    /// The gateway ended the connection in order to stop, so any return of the client cancels the will.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_handed_over: bool,
    /// An earlier holder that did not answer. It must not publish its will any more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) settled: Option<String>,
    /// The offset of the holder's first record, if this is a later one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) claimed: Option<u64>,
    /// It was written a while after its client was let in.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_late: bool,
    /// When its client connected, in ms since 1970. The position of a late record does not tell that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) since_ms: Option<u64>,
}

impl Entry {
    pub(super) fn bytes(&self) -> Bytes {
        // Its keys are strings, so it can be written.
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    pub(super) fn read(bytes: &Bytes) -> Option<Entry> {
        serde_json::from_slice(bytes).ok()
    }

    /// Whether a connection with the same user and will, begun at `since_ms`, is this one's client. One that
    /// began before `alive_ms`, when a crashed gateway was last alive, is another device.
    pub(super) fn is_continued_at(&self, since_ms: u64, alive_ms: u64) -> bool {
        let follows_crash = self.due_ms.is_none() && since_ms >= alive_ms;
        (self.is_handed_over || follows_crash) && Some(since_ms) > self.since_ms
    }

    /// The gateway that has the connection.
    pub(super) fn gateway(&self) -> &str {
        self.holder.split_once('/').map_or("", |(gateway, _)| gateway)
    }
}

/// A message to publish when a connection is lost.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Will {
    pub(super) name: String,
    qos: u8,
    retain: bool,
    /// In base64.
    pub(super) body: String,
    properties: Properties,
    /// Seconds from the end of the connection until it is published.
    pub(super) delay: u32,
    /// Where the client was: its rights may depend on that.
    pub(super) address: Option<IpAddr>,
    /// The stamp of its user, by which a later user of that name differs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) owner: Option<u64>,
}

impl Will {
    pub(super) fn new(publish: Publish, delay: u32, address: IpAddr, owner: Option<u64>) -> Will {
        let Publish { name, qos, retain, body, properties, .. } = publish;
        let (body, address) = (STANDARD.encode(body), Some(address));
        Will { name, qos, retain, body, properties, delay, address, owner }
    }

    pub(super) fn into_publish(self) -> Publish {
        let Will { name, qos, retain, body, properties, .. } = self;
        let body = STANDARD.decode(body).unwrap_or_default().into();
        Publish { name, qos, retain, body, properties, ..Publish::default() }
    }
}

/// Whether a connection still has its client id.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fate {
    #[default]
    Held,
    /// A newer connection has the id, and waits until this one has dealt with its will.
    Replaced,
    /// Another gateway has dealt with the will, or a newer connection was let in without it.
    Settled,
}

/// What one connection knows of its key.
#[derive(Debug, Default)]
pub(super) struct Knowledge {
    pub(super) fate: Fate,
    /// The offset of its own first record, once that was read.
    pub(super) claimed: Option<u64>,
    /// Its client is let in, and its first record is not written yet.
    pub(super) is_deferred: bool,
    /// As in its record.
    pub(super) is_late: bool,
    pub(super) since_ms: Option<u64>,
    /// The last record of the earlier connection. `None`: that has left nothing to do.
    pub(super) earlier: Option<Entry>,
    /// A late record of an earlier connection hides its own.
    pub(super) is_hidden: bool,
    /// A newer connection at this gateway has the id, so the table has nothing more to tell.
    pub(super) is_replaced_here: bool,
    /// Its will is published, or not needed.
    pub(super) is_over: bool,
}

impl Knowledge {
    /// Takes the next record of the key. `own`: the holder of this connection.
    pub(super) fn read(&mut self, own: &str, offset: u64, record: Option<Entry>) {
        let is_newer = |entry: &Entry| entry.claimed.is_none() || entry.claimed > self.claimed;
        let times = record.as_ref().and_then(|entry| entry.since_ms.zip(self.since_ms));
        let connected = times.map(|(other_ms, own_ms)| other_ms.cmp(&own_ms));
        match record {
            Some(entry) if entry.holder == own => {
                self.claimed.get_or_insert(offset);
                self.is_hidden = false;
            }
            Some(Entry { due_ms: None, claimed: None, is_late: false, .. }) if self.is_deferred => {
                self.fate = Fate::Replaced;
            }
            Some(Entry { due_ms: None, settled: None, .. })
                if self.is_late && connected == Some(Greater) =>
            {
                self.fate = Fate::Replaced;
            }
            record if self.claimed.is_none() => self.earlier = record,
            Some(entry) if entry.settled.as_deref() == Some(own) => self.fate = Fate::Settled,
            Some(entry)
                if entry.due_ms.is_none()
                    && is_newer(&entry)
                    && !(entry.is_late && connected == Some(Less)) =>
            {
                self.fate = self.fate.max(Fate::Replaced);
            }
            record => (self.earlier, self.is_hidden) = (record, true),
        }
    }

    /// Whether an earlier connection has not said yet what becomes of its will.
    pub(super) fn waits(&self) -> bool {
        let is_open = |entry: &Entry| entry.will.is_some() && entry.due_ms.is_none();
        self.earlier.as_ref().is_some_and(is_open)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(holder: &str, due_ms: Option<u64>, settled: Option<&str>) -> Option<Entry> {
        let (will, settled) = (Some(Box::default()), settled.map(str::to_owned));
        Some(Entry { holder: holder.to_owned(), will, due_ms, settled, ..Entry::default() })
    }

    fn after(records: Vec<Option<Entry>>) -> (Fate, bool, bool) {
        let mut known = Knowledge::default();
        (0..).zip(records).for_each(|(offset, record)| known.read("b/1", offset, record));
        (known.fate, known.waits(), known.is_hidden)
    }

    #[test]
    fn the_order_of_the_records_decides_who_has_a_client_id() {
        let [older, own, newer] = ["a/1", "b/1", "c/1"].map(|holder| entry(holder, None, None));
        let claimed =
            |more: &[Option<Entry>]| after([&[older.clone(), own.clone()], more].concat());
        assert_eq!(claimed(&[]), (Fate::Held, true, false));
        // The older connection ends, with a will that waits or without one.
        assert_eq!(claimed(&[None]), (Fate::Held, false, true));
        assert_eq!(claimed(&[entry("a/1", Some(5), None)]), (Fate::Held, false, true));
        assert_eq!(claimed(&[None, own.clone()]), (Fate::Held, false, false));
        assert_eq!(claimed(&[None, own.clone(), newer.clone()]).0, Fate::Replaced);
        // The older connection writes its record again, and has not seen the claim yet.
        let again = older.clone().map(|entry| Entry { claimed: Some(0), ..entry });
        assert_eq!(claimed(&[again]), (Fate::Held, true, true));
        // A gateway took this one for dead.
        assert_eq!(claimed(&[entry("c/1", Some(5), Some("b/1")), newer]).0, Fate::Settled);
    }

    #[test]
    fn a_connection_without_a_record_yields_only_to_a_newer_one() {
        for (is_late, fate) in [(true, Fate::Held), (false, Fate::Replaced)] {
            let mut known = Knowledge { is_deferred: true, ..Knowledge::default() };
            known.read("b/1", 0, Some(Entry { is_late, ..Entry::default() }));
            assert_eq!(known.fate, fate);
        }
    }

    #[test]
    fn the_newer_connection_keeps_the_id_whichever_late_record_comes_first() {
        let record = |holder: &str, since_ms| {
            let (holder, since_ms) = (holder.to_owned(), Some(since_ms));
            Entry { holder, since_ms, is_late: true, ..Entry::default() }
        };
        let (older, newer) = (record("a/1", 10), record("b/1", 11));
        for log in [[&older, &newer], [&newer, &older]] {
            let fates = [&older, &newer].map(|own| {
                let since_ms = own.since_ms;
                let mut known = Knowledge { is_late: true, since_ms, ..Knowledge::default() };
                (0..)
                    .zip(log)
                    .for_each(|(at, read)| known.read(&own.holder, at, Some(read.clone())));
                known.fate
            });
            assert_eq!(fates, [Fate::Replaced, Fate::Held]);
        }
    }

    #[test]
    fn only_a_connection_after_the_crash_continues_an_open_one() {
        let open = Entry { since_ms: Some(10), ..Entry::default() };
        assert!(open.is_continued_at(30, 20));
        assert!(!open.is_continued_at(15, 20) && !open.is_continued_at(9, 5));
        assert!(!Entry { due_ms: Some(50), ..open }.is_continued_at(30, 20));
    }

    #[test]
    fn a_will_comes_back_as_it_was() {
        let properties = Properties { correlation: Some(vec![0, 255]), ..Properties::default() };
        let (name, body) = ("gone/7".to_owned(), Bytes::from_static(&[0, 159, 146]));
        let sent = Publish { name, qos: 2, retain: true, body, properties, ..Publish::default() };
        let will = Will::new(sent.clone(), 5, [192, 0, 2, 7].into(), Some(1));
        let written = Entry { will: Some(Box::new(will)), ..Entry::default() }.bytes();
        assert_eq!(Entry::read(&written).unwrap().will.unwrap().into_publish(), sent);
        assert_eq!(names(&key("", "a/b")), Some(("", "a/b")));
    }
}
