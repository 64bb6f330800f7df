//! What gateways store of a session, so that any of them can continue it: a record for each session, and a
//! checkpoint for each gateway, from time to time.
//!
//! Invariants:
//! - of a session's record and the checkpoint of its gateway, the newer one has the session's
//!   cursors. Each record names the last checkpoint that was begun before it;
//! - a client has received, or does not want, everything before a [`QueueCursor`] that is not
//!   listed as unacknowledged;
//! - a record that arrives late does not replace one of a later connection ([`SessionVersion`]);
//! - unknown fields are ignored and missing ones have defaults, so that gateways of several versions work
//!   side by side.

use super::packet::MqttSubscription;
use super::qos2::Qos2State;
use bytes::Bytes;
use ringmq::Queue;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Prefix of session keys. With access control, the user follows.
const SESSION_PREFIX: &str = "session/";
/// Prefix of checkpoint keys.
const GATEWAY_PREFIX: &str = "gateway/";

/// The key of a session. Names of users have no slash.
pub(crate) fn key(user: &str, client: &str) -> String {
    format!("{SESSION_PREFIX}{user}/{client}")
}

/// The user in the key of a session.
pub(crate) fn key_user(key: &str) -> &str {
    key.split('/').nth(1).unwrap_or_default()
}

/// Whether a key is that of a session. The others are of gateways.
pub(crate) fn is_session(key: &str) -> bool {
    key.starts_with(SESSION_PREFIX)
}

/// The key of a gateway's checkpoint.
pub(crate) fn gateway_checkpoint_key(gateway: &str) -> String {
    format!("{GATEWAY_PREFIX}{gateway}")
}

/// A session's delivery progress in one queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QueueCursor {
    /// The first message that was not sent.
    pub(crate) next: u64,
    /// Earlier offsets that the client has not acknowledged.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) owed: BTreeSet<u64>,
    /// The unacknowledged offsets that were sent with QoS 2.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) qos_2: BTreeSet<u64>,
    /// The topic id that these offsets refer to. A recreated topic begins at offset 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) topic_id: Option<u32>,
}

/// Cursors by queue name, as in `orders/broker-a/3`.
pub(crate) type QueueCursors = BTreeMap<String, QueueCursor>;

/// The queue that a name in [`QueueCursors`] stands for.
pub(crate) fn parse_queue(name: &str) -> Option<Queue> {
    let (rest, id) = name.rsplit_once('/')?;
    let (topic, broker) = rest.split_once('/')?;
    Some(Queue::new(topic, broker, id.parse().ok()?))
}

/// Orders the records of a session. A gateway that was frozen, or waited for a broker, may write
/// one long after its client has reconnected elsewhere.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct SessionVersion {
    pub(crate) holder: String,
    pub(crate) generation: u64,
    pub(crate) sequence: u64,
}

impl SessionVersion {
    /// Of two connections with the same generation, the one that wrote first has the session.
    pub(crate) fn replaces(&self, known: &SessionVersion) -> bool {
        let is_next = self.holder == known.holder && self.sequence >= known.sequence;
        self.generation == 0 || self.generation > known.generation || is_next
    }
}

/// Whether the second record of a key replaces the first. Checkpoints always do.
pub(crate) fn replaces(known: &Bytes, new: &Bytes) -> bool {
    let read = |bytes| serde_json::from_slice::<SessionVersion>(bytes).unwrap_or_default();
    read(new).replaces(&read(known))
}

/// The stored state of a persistent session.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SessionRecord {
    /// The connection that has the session, or had it last: its gateway, and its number there.
    pub(crate) holder: String,
    /// Rises with each holder. 0 if not recorded: such a record is always accepted.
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
    /// The user's stamp, which distinguishes it from a later user with the same name. `None` if not recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) owner: Option<u64>,
    /// A unique name of the session, from which the ids of its QoS 2 messages derive.
    pub(crate) name: String,
    /// Number of the last checkpoint that was begun before this.
    pub(crate) checkpoint: u64,
    pub(crate) subscriptions: Vec<MqttSubscription>,
    pub(crate) places: QueueCursors,
    pub(crate) once: Qos2State,
    /// The number of PUBRECs on this connection that the record covers.
    #[serde(skip)]
    pub(crate) received: u64,
}

impl SessionRecord {
    pub(crate) fn version(&self) -> SessionVersion {
        let generation = self.generation;
        let sequence = self.sequence;
        SessionVersion { holder: self.holder.clone(), generation, sequence }
    }

    /// The gateway that has the session, or had it last.
    pub(crate) fn gateway(&self) -> &str {
        self.holder.split_once('/').map_or("", |(gateway, _)| gateway)
    }

    /// Whether the session has expired at `now_ms`. `gateway_last_alive_ms`: when its gateway was last known to
    /// be alive.
    pub(crate) fn has_expired(&self, gateway_last_alive_ms: u64, now_ms: u64) -> bool {
        let since =
            if self.is_connected { self.at_ms.max(gateway_last_alive_ms) } else { self.at_ms };
        now_ms >= since.saturating_add(u64::from(self.expiry) * 1_000)
    }

    /// Advances the cursors to the last checkpoint of the session's gateway, which did not hand it
    /// over.
    pub(crate) fn apply_checkpoint(&mut self, key: &str, checkpoint: &GatewayCheckpoint) {
        if checkpoint.number <= self.checkpoint || checkpoint.unsure.contains(key) {
            return;
        }
        self.checkpoint = checkpoint.number;
        if let Some(cursors) = checkpoint.late.get(key) {
            self.places.clone_from(cursors);
            return;
        }
        for (queue, next) in &checkpoint.next {
            let Some(cursor) = self.places.get_mut(queue) else { continue };
            cursor.next = cursor.next.max(*next);
            cursor.owed.retain(|offset| offset >= next);
        }
    }
}

/// The cursors of all sessions that are connected to one gateway.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct GatewayCheckpoint {
    pub(crate) number: u64,
    /// When this was written, in ms since 1970.
    pub(crate) at_ms: u64,
    /// By queue, the offset before which all sessions except the lagging ones have everything.
    pub(crate) next: BTreeMap<String, u64>,
    /// The cursors of lagging sessions, by session key.
    pub(crate) late: BTreeMap<String, QueueCursors>,
    /// Sessions to which this checkpoint does not apply. They have messages with QoS 2 whose packet
    /// ids are not durable yet.
    pub(crate) unsure: BTreeSet<String>,
}

impl GatewayCheckpoint {
    /// Adds a session's cursors if it lags behind `next`.
    pub(crate) fn add_session_if_lagging(&mut self, key: &str, cursors: QueueCursors) {
        let is_lagging = |(queue, cursor): (&String, &QueueCursor)| {
            let next = self.next.get(queue).copied().unwrap_or(0);
            cursor.next < next || cursor.owed.first().is_some_and(|first| *first < next)
        };
        if cursors.iter().any(is_lagging) {
            self.late.insert(key.to_owned(), cursors);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cursors(next: u64, owed: &[u64]) -> QueueCursors {
        let cursor =
            QueueCursor { next, owed: owed.iter().copied().collect(), ..QueueCursor::default() };
        QueueCursors::from([("mqtt/a/0".to_owned(), cursor)])
    }

    #[test]
    fn a_session_continues_at_the_newer_of_record_and_checkpoint() {
        let next = BTreeMap::from([("mqtt/a/0".to_owned(), 50)]);
        let mut checkpoint = GatewayCheckpoint { number: 3, next, ..GatewayCheckpoint::default() };
        checkpoint.add_session_if_lagging("quick", cursors(60, &[55]));
        checkpoint.add_session_if_lagging("slow", cursors(60, &[20, 55]));
        assert_eq!(checkpoint.late.keys().collect::<Vec<_>>(), ["slow"]);
        checkpoint.unsure.insert("unsure".to_owned());
        for (key, written, expected) in [
            ("unsure", 2, cursors(10, &[4])),
            ("quick", 2, cursors(50, &[])),
            ("slow", 2, cursors(60, &[20, 55])),
            // The record is newer.
            ("quick", 3, cursors(10, &[4])),
            ("slow", 3, cursors(10, &[4])),
        ] {
            let places = cursors(10, &[4]);
            let mut stored =
                SessionRecord { checkpoint: written, places, ..SessionRecord::default() };
            stored.apply_checkpoint(key, &checkpoint);
            assert_eq!(stored.places, expected, "{key} {written}");
        }
    }

    #[test]
    fn a_session_ends_after_its_time_without_a_connection() {
        let mut stored = SessionRecord { at_ms: 1_000, expiry: 10, ..SessionRecord::default() };
        assert!(!stored.has_expired(5_000, 10_999) && stored.has_expired(5_000, 11_000));
        // The expiry of a connected session starts when its gateway was last alive.
        stored.is_connected = true;
        assert!(!stored.has_expired(5_000, 14_999) && stored.has_expired(5_000, 15_000));
    }

    #[test]
    fn a_late_record_does_not_replace_a_newer_one() {
        let record = |holder: &str, generation, sequence| {
            SessionRecord {
                holder: holder.to_owned(),
                generation,
                sequence,
                ..SessionRecord::default()
            }
            .encode()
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
        let stored: SessionRecord = serde_json::from_str(text).unwrap();
        assert_eq!((stored.gateway(), stored.places["a/b/0"].next), ("g", 3));
        assert_eq!(parse_queue("a/b/0"), Some(Queue::new("a", "b", 0)));
        assert_eq!((parse_queue("a/b"), parse_queue("")), (None, None));
    }
}
