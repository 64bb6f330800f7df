//! The records by which gateways announce connections, and what each record means for another
//! connection with the same client id. No I/O.
//!
//! Invariant: unknown fields are ignored and missing ones have defaults, so that gateways of
//! several versions work side by side.

use crate::packet::{PublishPacket, PublishProperties};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering::{Greater, Less};
use std::net::IpAddr;

/// Prefix of the keys of connections.
pub(super) const CLIENT_PREFIX: &str = "client/";

/// The key of a client. Names of users have no slash.
pub(super) fn client_key(user: &str, client: &str) -> String {
    format!("{CLIENT_PREFIX}{user}/{client}")
}

/// The user and the client id in a key.
pub(super) fn parse_key(key: &str) -> Option<(&str, &str)> {
    key.strip_prefix(CLIENT_PREFIX)?.split_once('/')
}

/// The record of an MQTT connection in the gateways' compacted topic.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ConnectionRecord {
    /// The gateway, and the number of the connection there.
    pub(super) holder: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) will: Option<Box<StoredWill>>,
    /// The connection has ended, and its will waits until this time, in ms since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) due_ms: Option<u64>,
    /// The gateway ended the connection in order to stop, so any return of the client cancels the will.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_handed_over: bool,
    /// An earlier holder that did not respond. It must not publish its will any more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) settled: Option<String>,
    /// The offset of the holder's first record, if this is a later one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) claimed: Option<u64>,
    /// The record was written some time after its client was admitted.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_late: bool,
    /// When its client connected, in ms since 1970. The position of a late record does not tell that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) since_ms: Option<u64>,
}

impl ConnectionRecord {
    pub(super) fn encode(&self) -> Bytes {
        // Serialization cannot fail: all keys are strings.
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    pub(super) fn decode(bytes: &Bytes) -> Option<ConnectionRecord> {
        serde_json::from_slice(bytes).ok()
    }

    /// Whether a connection with the same user and will, begun at `connected_at_ms`, is this one's client. One that
    /// began before `gateway_last_alive_ms`, when a crashed gateway was last alive, is another device.
    pub(super) fn is_same_device_reconnect(
        &self,
        connected_at_ms: u64,
        gateway_last_alive_ms: u64,
    ) -> bool {
        let follows_crash = self.due_ms.is_none() && connected_at_ms >= gateway_last_alive_ms;
        (self.is_handed_over || follows_crash) && Some(connected_at_ms) > self.since_ms
    }

    /// The gateway that has the connection.
    pub(super) fn gateway(&self) -> &str {
        self.holder.split_once('/').map_or("", |(gateway, _)| gateway)
    }
}

/// A message to publish when a connection is lost.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StoredWill {
    pub(super) name: String,
    qos: u8,
    retain: bool,
    /// In base64.
    pub(super) body: String,
    properties: PublishProperties,
    /// Seconds from the end of the connection until it is published.
    pub(super) delay: u32,
    /// The client's address, on which its permissions may depend.
    pub(super) address: Option<IpAddr>,
    /// The stamp of the will's user, which tells it from a later user of the same name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) owner: Option<u64>,
}

impl StoredWill {
    pub(super) fn new(
        publish: PublishPacket,
        delay: u32,
        address: IpAddr,
        user_stamp: Option<u64>,
    ) -> StoredWill {
        let PublishPacket { mqtt_topic: name, qos, retain, body, properties, .. } = publish;
        let body = STANDARD.encode(body);
        let address = Some(address);
        StoredWill { name, qos, retain, body, properties, delay, address, owner: user_stamp }
    }

    pub(super) fn into_publish(self) -> PublishPacket {
        let StoredWill { name, qos, retain, body, properties, .. } = self;
        PublishPacket {
            mqtt_topic: name,
            qos,
            retain,
            body: STANDARD.decode(body).unwrap_or_default().into(),
            properties,
            ..PublishPacket::default()
        }
    }
}

/// Whether a connection still has its client id.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ClaimStatus {
    #[default]
    Held,
    /// A newer connection has the id, and waits until this one has dealt with its will.
    Replaced,
    /// Another gateway has dealt with the will, or a newer connection was admitted without it.
    WillResolved,
}

/// What one connection has learned from the records of its client id.
#[derive(Debug, Default)]
pub(super) struct ClaimView {
    pub(super) status: ClaimStatus,
    /// The offset of the connection's first record, once that was read.
    pub(super) claim_offset: Option<u64>,
    /// The client is admitted, and its first record is not written yet.
    pub(super) is_first_write_deferred: bool,
    /// This and `connected_at_ms` are as in the connection's [`ConnectionRecord`].
    pub(super) is_admitted_before_write: bool,
    pub(super) connected_at_ms: Option<u64>,
    /// The last record of the earlier connection. `None`: that has left nothing to do.
    pub(super) previous_connection: Option<ConnectionRecord>,
    /// A late record of an earlier connection has overwritten this connection's record.
    pub(super) is_overwritten: bool,
    /// A newer connection at this gateway has the id, so the table has nothing more to tell.
    pub(super) is_replaced_here: bool,
    /// The will is published, or not needed.
    pub(super) is_will_settled: bool,
}

impl ClaimView {
    /// Applies the next record of the key. `own_connection_id`: the holder of this connection.
    pub(super) fn apply_record(
        &mut self,
        own_connection_id: &str,
        offset: u64,
        record: Option<ConnectionRecord>,
    ) {
        let is_newer =
            |entry: &ConnectionRecord| entry.claimed.is_none() || entry.claimed > self.claim_offset;
        let times = record.as_ref().and_then(|entry| entry.since_ms.zip(self.connected_at_ms));
        let connected = times.map(|(other_ms, own_ms)| other_ms.cmp(&own_ms));
        match record {
            Some(entry) if entry.holder == own_connection_id => {
                self.claim_offset.get_or_insert(offset);
                self.is_overwritten = false;
            }
            Some(ConnectionRecord { due_ms: None, claimed: None, is_late: false, .. })
                if self.is_first_write_deferred =>
            {
                self.status = ClaimStatus::Replaced;
            }
            Some(ConnectionRecord { due_ms: None, settled: None, .. })
                if self.is_admitted_before_write && connected == Some(Greater) =>
            {
                self.status = ClaimStatus::Replaced;
            }
            record if self.claim_offset.is_none() => self.previous_connection = record,
            Some(entry) if entry.settled.as_deref() == Some(own_connection_id) => {
                self.status = ClaimStatus::WillResolved
            }
            Some(entry)
                if entry.due_ms.is_none()
                    && is_newer(&entry)
                    && !(entry.is_late && connected == Some(Less)) =>
            {
                self.status = self.status.max(ClaimStatus::Replaced);
            }
            record => (self.previous_connection, self.is_overwritten) = (record, true),
        }
    }

    /// Whether an earlier connection has not recorded yet what becomes of its will.
    pub(super) fn awaits_earlier_will(&self) -> bool {
        let is_open = |entry: &ConnectionRecord| entry.will.is_some() && entry.due_ms.is_none();
        self.previous_connection.as_ref().is_some_and(is_open)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(holder: &str, due_ms: Option<u64>, settled: Option<&str>) -> Option<ConnectionRecord> {
        Some(ConnectionRecord {
            holder: holder.to_owned(),
            will: Some(Box::default()),
            due_ms,
            settled: settled.map(str::to_owned),
            ..ConnectionRecord::default()
        })
    }

    fn view_after(records: Vec<Option<ConnectionRecord>>) -> (ClaimStatus, bool, bool) {
        let mut view = ClaimView::default();
        (0..).zip(records).for_each(|(offset, record)| view.apply_record("b/1", offset, record));
        (view.status, view.awaits_earlier_will(), view.is_overwritten)
    }

    #[test]
    fn the_order_of_the_records_decides_who_has_a_client_id() {
        let [older, own, newer] = ["a/1", "b/1", "c/1"].map(|holder| entry(holder, None, None));
        let claimed = |more: &[Option<ConnectionRecord>]| {
            view_after([&[older.clone(), own.clone()], more].concat())
        };
        assert_eq!(claimed(&[]), (ClaimStatus::Held, true, false));
        // The older connection ends, with a will that waits or without one.
        assert_eq!(claimed(&[None]), (ClaimStatus::Held, false, true));
        assert_eq!(claimed(&[entry("a/1", Some(5), None)]), (ClaimStatus::Held, false, true));
        assert_eq!(claimed(&[None, own.clone()]), (ClaimStatus::Held, false, false));
        assert_eq!(claimed(&[None, own.clone(), newer.clone()]).0, ClaimStatus::Replaced);
        // The older connection writes its record again, and has not seen the claim yet.
        let again = older.clone().map(|entry| ConnectionRecord { claimed: Some(0), ..entry });
        assert_eq!(claimed(&[again]), (ClaimStatus::Held, true, true));
        // A gateway took this one for dead.
        assert_eq!(
            claimed(&[entry("c/1", Some(5), Some("b/1")), newer]).0,
            ClaimStatus::WillResolved
        );
    }

    #[test]
    fn a_connection_without_a_record_yields_only_to_a_newer_one() {
        for (is_late, status) in [(true, ClaimStatus::Held), (false, ClaimStatus::Replaced)] {
            let mut view = ClaimView { is_first_write_deferred: true, ..ClaimView::default() };
            view.apply_record(
                "b/1",
                0,
                Some(ConnectionRecord { is_late, ..ConnectionRecord::default() }),
            );
            assert_eq!(view.status, status);
        }
    }

    #[test]
    fn the_newer_connection_keeps_the_id_whichever_late_record_comes_first() {
        let record = |holder: &str, since_ms| {
            let holder = holder.to_owned();
            let since_ms = Some(since_ms);
            ConnectionRecord { holder, since_ms, is_late: true, ..ConnectionRecord::default() }
        };
        let older = record("a/1", 10);
        let newer = record("b/1", 11);
        for log in [[&older, &newer], [&newer, &older]] {
            let statuses = [&older, &newer].map(|own| {
                let mut view = ClaimView {
                    is_admitted_before_write: true,
                    connected_at_ms: own.since_ms,
                    ..ClaimView::default()
                };
                (0..)
                    .zip(log)
                    .for_each(|(at, read)| view.apply_record(&own.holder, at, Some(read.clone())));
                view.status
            });
            assert_eq!(statuses, [ClaimStatus::Replaced, ClaimStatus::Held]);
        }
    }

    #[test]
    fn only_a_connection_after_the_crash_continues_an_open_one() {
        let open = ConnectionRecord { since_ms: Some(10), ..ConnectionRecord::default() };
        assert!(open.is_same_device_reconnect(30, 20));
        assert!(!open.is_same_device_reconnect(15, 20) && !open.is_same_device_reconnect(9, 5));
        assert!(!ConnectionRecord { due_ms: Some(50), ..open }.is_same_device_reconnect(30, 20));
    }

    #[test]
    fn a_will_round_trips_through_its_record() {
        let properties =
            PublishProperties { correlation: Some(vec![0, 255]), ..PublishProperties::default() };
        let sent = PublishPacket {
            mqtt_topic: "gone/7".to_owned(),
            qos: 2,
            retain: true,
            body: Bytes::from_static(&[0, 159, 146]),
            properties,
            ..PublishPacket::default()
        };
        let will = StoredWill::new(sent.clone(), 5, [192, 0, 2, 7].into(), Some(1));
        let written =
            ConnectionRecord { will: Some(Box::new(will)), ..ConnectionRecord::default() }.encode();
        assert_eq!(ConnectionRecord::decode(&written).unwrap().will.unwrap().into_publish(), sent);
        assert_eq!(parse_key(&client_key("", "a/b")), Some(("", "a/b")));
    }
}
