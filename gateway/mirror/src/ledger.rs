//! What the mirror remembers beyond the copies, in a compacted topic of this cluster.
//!
//! Invariants:
//! - a queue's assignment is stored before its first copy;
//! - an offset, a retry or a dead letter is recorded after it has arrived. After a crash in
//!   between, it is copied again.

use super::pending::DelayedKey;
use super::targets::TargetTopicOrGroup;
use anyhow::Context;
use ringmq::{Client, Queue};
use ringmq_gateway_base::compacted::CompactedTable;
use ringmq_gateway_base::table_locations;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

pub(super) const LEDGER_TOPIC: &str = "ringmq-mirror";
/// Longest wait until a change is durable.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The target queue that holds the copies of a source queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct QueueMapping {
    pub(super) broker: String,
    pub(super) id: u32,
    /// The ID of the target topic. It changes if the topic is recreated.
    pub(super) topic_id: u32,
    /// No copy is before this offset.
    pub(super) floor: u64,
    /// The queue had copies before it was in the ledger.
    pub(super) was_found: bool,
    /// Offsets of copies whose originals the source has lost, as in a failover.
    pub(super) orphans: Vec<Range<u64>>,
    /// Source offsets that were skipped as invalid.
    pub(super) skipped: BTreeSet<u64>,
    /// Source offsets that were deleted before they could be copied.
    pub(super) deleted: Vec<Range<u64>>,
}

impl QueueMapping {
    pub(super) fn is_original_lost(&self, target_offset: u64) -> bool {
        self.orphans.iter().any(|orphans| orphans.contains(&target_offset))
    }

    pub(super) fn target_queue(&self, from: &Queue) -> Queue {
        Queue::new(Arc::clone(&from.topic), &*self.broker, self.id)
    }
}

/// What became of a retry or a dead letter.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum CopyOutcome {
    /// The copy lasts as long as all of these topics and groups do.
    CopiedTo(Vec<TargetTopicOrGroup>),
    /// `true`: the message was copied. `false`: it was skipped as invalid.
    Final(bool),
}

/// The key of an entry in the mirror's ledger.
#[derive(Debug, Clone, Copy)]
pub(super) enum LedgerKey<'a> {
    /// A broker of the source has been seen.
    SeenBroker(&'a str),
    /// The [`QueueMapping`] of a source queue.
    QueueMapping(&'a Queue),
    /// The retry settings that a group had in the source when they were copied.
    GroupRetrySettings(&'a str),
    /// Whether a group was orderly in the source when that was copied.
    GroupIsOrderly(&'a str),
    /// A group's offset in a source queue when it was translated, for the topic with this ID here.
    TranslatedOffset(&'a str, &'a Queue, u32),
    /// A group's retry, by the message's name and its deliveries so far.
    Retry(&'a str, &'a str, u32),
    /// A dead letter, by its queue, its offset and when it was stored.
    DeadLetter(&'a Queue, u64, u64),
    /// A waiting delayed message was skipped as invalid.
    SkippedDelayed(&'a DelayedKey),
}

impl LedgerKey<'_> {
    fn encode(self) -> String {
        let queue_path = |queue: &Queue| format!("{}/{}/{}", queue.topic, queue.broker, queue.id);
        match self {
            LedgerKey::SeenBroker(name) => format!("broker/{name}"),
            LedgerKey::QueueMapping(queue) => format!("queue/{}", queue_path(queue)),
            LedgerKey::GroupRetrySettings(name) => format!("group/{name}"),
            LedgerKey::GroupIsOrderly(name) => format!("orderly/{name}"),
            LedgerKey::TranslatedOffset(group, queue, topic_id) => {
                format!("offset/{group}/{}/{topic_id}", queue_path(queue))
            }
            // An ID can be any text, of any length.
            LedgerKey::Retry(group, id, attempts) => {
                format!("retry/{group}/{}/{attempts}", ringmq::MessageId::of(id))
            }
            LedgerKey::SkippedDelayed(DelayedKey { due_ms: at_ms, topic, id }) => {
                format!("delayed/{topic}/{}/{at_ms}", ringmq::MessageId::of(id))
            }
            LedgerKey::DeadLetter(queue, offset, stored_ms) => {
                format!("letter/{}/{offset}/{stored_ms}", queue_path(queue))
            }
        }
    }
}

/// The mirror's persistent state, in a compacted topic of the target cluster.
#[derive(Debug)]
pub(super) struct MirrorLedger(Arc<CompactedTable>);

impl MirrorLedger {
    pub(super) async fn exists(client: &Client) -> anyhow::Result<bool> {
        Ok(table_locations::exists(&client.admin(), LEDGER_TOPIC).await?)
    }

    /// Creates the topic if it does not exist.
    pub(super) async fn open(client: &Client) -> anyhow::Result<MirrorLedger> {
        let table = CompactedTable::open(client, LEDGER_TOPIC, WRITE_TIMEOUT).await;
        Ok(MirrorLedger(table.with_context(|| format!("opening the topic {LEDGER_TOPIC}"))?))
    }

    pub(super) fn get<T: DeserializeOwned>(&self, key: LedgerKey<'_>) -> anyhow::Result<Option<T>> {
        let key = key.encode();
        let read = self.0.get(&key).map(|value| serde_json::from_slice(&value)).transpose();
        let unknown =
            |error| format!("the entry {key} in the topic {LEDGER_TOPIC} cannot be read: {error}");
        Ok(read.map_err(|error| super::errors::PermanentError(unknown(error)))?)
    }

    pub(super) fn has(&self, key: LedgerKey<'_>) -> bool {
        self.0.get(&key.encode()).is_some()
    }

    pub(super) async fn put(
        &self,
        key: LedgerKey<'_>,
        value: &impl Serialize,
    ) -> anyhow::Result<()> {
        self.0.put(&key.encode(), serde_json::to_vec(value)?).await?;
        Ok(())
    }

    /// The brokers of the source that a mirror has seen.
    pub(super) fn seen_source_brokers(&self) -> Vec<String> {
        let prefix = LedgerKey::SeenBroker("").encode();
        let (found, _) = self.0.page(&prefix, None, usize::MAX, |_| true);
        found.iter().map(|found| found.key[prefix.len()..].to_owned()).collect()
    }
}
