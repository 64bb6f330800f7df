//! What gateways store of a session, so that any of them can continue it: a record for each session, and a
//! checkpoint for each gateway, from time to time.
//!
//! Invariants:
//! - of a session's record and the checkpoint of its gateway, the newer one says where the session is. Each
//!   record names the last checkpoint that was begun before it;
//! - a client had, or does not want, everything before a [`Place`] that it does not owe an answer for;
//! - a record that arrives late does not replace one of a later connection ([`Version`]);
//! - unknown fields are ignored and missing ones have defaults, so that gateways of several versions work
//!   side by side.

use super::packet::Wanted;
use super::qos2::Once;
use bytes::Bytes;
use ringmq::Queue;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Begins the keys of sessions. With access control, the user follows.
const SESSION: &str = "session/";
/// Begins the keys of checkpoints.
const GATEWAY: &str = "gateway/";

/// The key of a session. Names of users have no slash.
pub(crate) fn key(user: &str, client: &str) -> String {
    format!("{SESSION}{user}/{client}")
}

/// The user in the key of a session.
pub(crate) fn user(key: &str) -> &str {
    key.split('/').nth(1).unwrap_or_default()
}

/// Whether a key is that of a session. The others are of gateways.
pub(crate) fn is_session(key: &str) -> bool {
    key.starts_with(SESSION)
}

/// The key of a gateway's checkpoint.
pub(crate) fn gateway_key(gateway: &str) -> String {
    format!("{GATEWAY}{gateway}")
}

/// Where a session is in a queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    /// The first message that was not sent.
    pub(crate) next: u64,
    /// Earlier ones that the client has not acknowledged.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) owed: BTreeSet<u64>,
    /// Those of them that were sent with QoS 2.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) qos_2: BTreeSet<u64>,
    /// The topic in which these offsets count. One that is created again begins at offset 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) topic_id: Option<u32>,
}

/// By queue, as in `orders/broker-a/3`.
pub(crate) type Places = BTreeMap<String, Place>;

/// The queue that a name in [`Places`] stands for.
pub(crate) fn queue(name: &str) -> Option<Queue> {
    let (rest, id) = name.rsplit_once('/')?;
    let (topic, broker) = rest.split_once('/')?;
    Some(Queue::new(topic, broker, id.parse().ok()?))
}

/// Orders the records of a session. A gateway that was frozen, or waited for a broker, may write one
/// long after its client has gone on elsewhere.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Version {
    pub(crate) holder: String,
    pub(crate) generation: u64,
    pub(crate) sequence: u64,
}

impl Version {
    /// Of two connections with the same generation, the one that wrote first has the session.
    pub(crate) fn replaces(&self, known: &Version) -> bool {
        let is_next = self.holder == known.holder && self.sequence >= known.sequence;
        self.generation == 0 || self.generation > known.generation || is_next
    }
}

/// Whether the second record of a key replaces the first. Checkpoints always do.
pub(crate) fn replaces(known: &Bytes, new: &Bytes) -> bool {
    let read = |bytes| serde_json::from_slice::<Version>(bytes).unwrap_or_default();
    read(new).replaces(&read(known))
}

/// The record of a session.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Stored {
    /// The connection that has the session, or had it last: its gateway, and its number there.
    pub(crate) holder: String,
    /// Rises with each holder. Gateways of 0.2.0 write none, and their records always count.
    pub(crate) generation: u64,
    /// Rises with each record of the holder.
    pub(crate) sequence: u64,
    pub(crate) is_connected: bool,
    /// The holder who is to hand the session over.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) after: Option<String>,
    /// When this was written, in ms since 1970.
    pub(crate) at_ms: u64,
    /// For how many seconds the session outlives the connection.
    pub(crate) expiry: u32,
    /// The stamp of its user, by which a later user of that name differs. Gateways of 0.3.0 write none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) owner: Option<u64>,
    /// Begins the ids of the client's messages.
    pub(crate) name: String,
    /// Number of the last checkpoint that was begun before this.
    pub(crate) checkpoint: u64,
    pub(crate) subscriptions: Vec<Wanted>,
    pub(crate) places: Places,
    pub(crate) once: Once,
    /// Messages with quality of service 2 that the client had received on this connection by then.
    #[serde(skip)]
    pub(crate) received: u64,
}

impl Stored {
    pub(crate) fn version(&self) -> Version {
        let (generation, sequence) = (self.generation, self.sequence);
        Version { holder: self.holder.clone(), generation, sequence }
    }

    /// The gateway that has the session, or had it last.
    pub(crate) fn gateway(&self) -> &str {
        self.holder.split_once('/').map_or("", |(gateway, _)| gateway)
    }

    /// Whether the session had ended at this time. `seen_ms`: when its gateway was last there.
    pub(crate) fn has_ended(&self, seen_ms: u64, now_ms: u64) -> bool {
        let since = if self.is_connected { self.at_ms.max(seen_ms) } else { self.at_ms };
        now_ms >= since.saturating_add(u64::from(self.expiry) * 1_000)
    }

    /// Goes on to where the session was at the last checkpoint of its gateway, which did not hand it over.
    pub(crate) fn go_on(&mut self, key: &str, checkpoint: &Checkpoint) {
        if checkpoint.number <= self.checkpoint || checkpoint.unsure.contains(key) {
            return;
        }
        self.checkpoint = checkpoint.number;
        if let Some(places) = checkpoint.late.get(key) {
            self.places.clone_from(places);
            return;
        }
        for (queue, next) in &checkpoint.next {
            let Some(place) = self.places.get_mut(queue) else { continue };
            place.next = place.next.max(*next);
            place.owed.retain(|offset| offset >= next);
        }
    }
}

/// Where the connected sessions of a gateway are.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Checkpoint {
    pub(crate) number: u64,
    /// When this was written, in ms since 1970.
    pub(crate) at_ms: u64,
    /// By queue, the offset before which all sessions have everything but the late ones.
    pub(crate) next: BTreeMap<String, u64>,
    /// By key, the sessions that are further back.
    pub(crate) late: BTreeMap<String, Places>,
    /// Sessions of which only their own record counts. They have messages with quality of service 2 whose
    /// packet ids are not durable yet.
    pub(crate) unsure: BTreeSet<String>,
}

impl Checkpoint {
    /// Adds a session.
    pub(crate) fn add(&mut self, key: &str, places: Places) {
        let is_late = |(queue, place): (&String, &Place)| {
            let next = self.next.get(queue).copied().unwrap_or(0);
            place.next < next || place.owed.first().is_some_and(|first| *first < next)
        };
        if places.iter().any(is_late) {
            self.late.insert(key.to_owned(), places);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(next: u64, owed: &[u64]) -> Places {
        let place = Place { next, owed: owed.iter().copied().collect(), ..Place::default() };
        Places::from([("mqtt/a/0".to_owned(), place)])
    }

    #[test]
    fn a_session_continues_at_the_newer_of_record_and_checkpoint() {
        let next = BTreeMap::from([("mqtt/a/0".to_owned(), 50)]);
        let mut checkpoint = Checkpoint { number: 3, next, ..Checkpoint::default() };
        checkpoint.add("quick", places(60, &[55]));
        checkpoint.add("slow", places(60, &[20, 55]));
        assert_eq!(checkpoint.late.keys().collect::<Vec<_>>(), ["slow"]);
        checkpoint.unsure.insert("unsure".to_owned());
        for (key, written, expected) in [
            ("unsure", 2, places(10, &[4])),
            ("quick", 2, places(50, &[])),
            ("slow", 2, places(60, &[20, 55])),
            // The record is newer.
            ("quick", 3, places(10, &[4])),
            ("slow", 3, places(10, &[4])),
        ] {
            let places = places(10, &[4]);
            let mut stored = Stored { checkpoint: written, places, ..Stored::default() };
            stored.go_on(key, &checkpoint);
            assert_eq!(stored.places, expected, "{key} {written}");
        }
    }

    #[test]
    fn a_session_ends_after_its_time_without_a_connection() {
        let mut stored = Stored { at_ms: 1_000, expiry: 10, ..Stored::default() };
        assert!(!stored.has_ended(5_000, 10_999) && stored.has_ended(5_000, 11_000));
        // Its gateway was there for longer.
        stored.is_connected = true;
        assert!(!stored.has_ended(5_000, 14_999) && stored.has_ended(5_000, 15_000));
    }

    #[test]
    fn a_late_record_does_not_replace_a_newer_one() {
        let record = |holder: &str, generation, sequence| {
            Stored { holder: holder.to_owned(), generation, sequence, ..Stored::default() }.bytes()
        };
        let known = record("b/1", 5, 3);
        for new in [record("b/1", 5, 3), record("b/1", 5, 4), record("a/2", 6, 1)] {
            assert!(replaces(&known, &new), "{new:?}");
        }
        for late in [record("b/1", 5, 2), record("a/1", 4, 9), record("a/2", 5, 9)] {
            assert!(!replaces(&known, &late), "{late:?}");
        }
        assert!(replaces(&known, &r#"{"holder":"released/1"}"#.into()));
    }

    #[test]
    fn records_of_other_versions_are_read() {
        let text = r#"{"holder":"g/7","expiry":5,"new":[1],"places":{"a/b/0":{"next":3}}}"#;
        let stored: Stored = serde_json::from_str(text).unwrap();
        assert_eq!((stored.gateway(), stored.places["a/b/0"].next), ("g", 3));
        assert_eq!(queue("a/b/0"), Some(Queue::new("a", "b", 0)));
        assert_eq!((queue("a/b"), queue("")), (None, None));
    }
}
