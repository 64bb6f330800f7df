//! Checks for compacted topics.
//!
//! After any expiry or crash, reading a queue from its first offset yields each key's last
//! acknowledged message, or a later one whose outcome is unknown. Only a key that may have been
//! deleted may be missing.

use crate::protocol::ReceivedRecord;
use crate::{CheckResult, violation};
use std::collections::BTreeMap;

/// A key's message is a tombstone if its number is a multiple of this.
const TOMBSTONE_INTERVAL: u32 = 5;

/// The keys of one compacted topic. Their messages are numbered, and are sent one after the other.
#[derive(Debug, Default)]
pub struct CompactedTopicOracle {
    /// By key: number of the last message that was sent, and of the last one that was acknowledged.
    last_sent_and_acked_by_key: BTreeMap<u32, (u32, u32)>,
}

/// Whether a message deletes its key.
pub fn is_tombstone(number: u32) -> bool {
    number.is_multiple_of(TOMBSTONE_INTERVAL)
}

/// Encodes a key and a message number as a message id.
pub fn keyed_message_id(key: u32, number: u32) -> [u8; 16] {
    ((0x7ab1 << 112) | (u128::from(key) << 32) | u128::from(number)).to_be_bytes()
}

fn decode_id(id: [u8; 16]) -> (u32, u32) {
    let id = u128::from_be_bytes(id);
    ((id >> 32) as u32, id as u32)
}

impl CompactedTopicOracle {
    /// Records the next write of a key. Returns its number.
    pub fn record_send(&mut self, key: u32) -> u32 {
        let (sent, _) = self.last_sent_and_acked_by_key.entry(key).or_default();
        *sent += 1;
        *sent
    }

    /// Records that write `number` of a key was acknowledged.
    pub fn record_ack(&mut self, key: u32, number: u32) {
        if let Some((_, acknowledged)) = self.last_sent_and_acked_by_key.get_mut(&key) {
            *acknowledged = number;
        }
    }

    /// Checks the messages of a queue that was read from its first offset while nothing was sent.
    pub fn check_latest_values(
        &self,
        is_of_queue: impl Fn(u32) -> bool,
        records: &[ReceivedRecord],
    ) -> CheckResult {
        let mut newest: BTreeMap<u32, u32> = BTreeMap::new();
        for record in records {
            let (key, number) = decode_id(record.message_id);
            newest.insert(key, number);
        }
        for (key, (sent, acknowledged)) in
            self.last_sent_and_acked_by_key.iter().filter(|(key, _)| is_of_queue(**key))
        {
            let found = newest.get(key).copied();
            let is_fine = match found {
                Some(number) => (*acknowledged..=*sent).contains(&number),
                None => *acknowledged == 0 || (*acknowledged..=*sent).any(is_tombstone),
            };
            if !is_fine {
                return violation(format!(
                    "the newest message of key {key} is lost: {found:?} was read, {acknowledged} is acknowledged and {sent} sent"
                ));
            }
        }
        Ok(())
    }
}
