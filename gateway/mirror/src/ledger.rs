//! What the mirror remembers beyond the copies, in a compacted topic of this cluster.
//!
//! Invariants:
//! - a queue's assignment is stored before its first copy;
//! - an offset, a retry or a dead letter is noted after it has arrived. After a crash in between, it is
//!   copied again.

use super::targets::Target;
use super::waiting::Due;
use anyhow::Context;
use ringmq::{Client, Queue};
use ringmq_gateway_base::compacted::Table;
use ringmq_gateway_base::homes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

pub(super) const TOPIC: &str = "ringmq-mirror";
/// Longest wait until a change is durable.
const LIMIT: Duration = Duration::from_secs(30);

/// The queue that takes the copies of a source queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Assignment {
    pub(super) broker: String,
    pub(super) id: u32,
    /// A topic that is created again has another.
    pub(super) topic_id: u32,
    /// No copy is before this offset.
    pub(super) floor: u64,
    /// It had copies before it was in the ledger.
    pub(super) was_found: bool,
    /// Offsets of copies whose originals the source has lost, as in a failover.
    pub(super) orphans: Vec<Range<u64>>,
    /// Source offsets that were skipped as invalid.
    pub(super) skipped: BTreeSet<u64>,
    /// Source offsets that were deleted before they could be copied.
    pub(super) deleted: Vec<Range<u64>>,
}

impl Assignment {
    pub(super) fn is_orphan(&self, offset: u64) -> bool {
        self.orphans.iter().any(|orphans| orphans.contains(&offset))
    }

    pub(super) fn queue(&self, from: &Queue) -> Queue {
        Queue::new(Arc::clone(&from.topic), &*self.broker, self.id)
    }
}

/// What became of a retry or a dead letter.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum Outcome {
    /// Its copy lasts as long as all of these do.
    CopiedTo(Vec<Target>),
    /// Whether it was copied, or skipped as invalid.
    Final(bool),
}

/// What an entry is about.
#[derive(Debug, Clone, Copy)]
pub(super) enum Key<'a> {
    /// A broker of the source has been seen.
    Broker(&'a str),
    /// The [`Assignment`] of a source queue.
    Queue(&'a Queue),
    /// The retry settings that a group had in the source when they were copied.
    Group(&'a str),
    /// Whether a group was orderly in the source when that was copied.
    Orderly(&'a str),
    /// A group's offset in a source queue when it was translated, for the topic with this ID here.
    Offset(&'a str, &'a Queue, u32),
    /// A group's retry, by the message's name and its deliveries so far.
    Retry(&'a str, &'a str, u32),
    /// A dead letter, by its queue, its offset and when it was stored.
    Letter(&'a Queue, u64, u64),
    /// A waiting delayed message was skipped as invalid.
    SkippedDelayed(&'a Due),
}

impl Key<'_> {
    fn text(self) -> String {
        let of = |queue: &Queue| format!("{}/{}/{}", queue.topic, queue.broker, queue.id);
        match self {
            Key::Broker(name) => format!("broker/{name}"),
            Key::Queue(queue) => format!("queue/{}", of(queue)),
            Key::Group(name) => format!("group/{name}"),
            Key::Orderly(name) => format!("orderly/{name}"),
            Key::Offset(group, queue, topic_id) => {
                format!("offset/{group}/{}/{topic_id}", of(queue))
            }
            // An ID can be any text, of any length.
            Key::Retry(group, id, attempts) => {
                format!("retry/{group}/{}/{attempts}", ringmq::MessageId::of(id))
            }
            Key::SkippedDelayed(Due { at_ms, topic, id }) => {
                format!("delayed/{topic}/{}/{at_ms}", ringmq::MessageId::of(id))
            }
            Key::Letter(queue, offset, stored_ms) => {
                format!("letter/{}/{offset}/{stored_ms}", of(queue))
            }
        }
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Ledger(Arc<Table>);

impl Ledger {
    pub(super) async fn exists(client: &Client) -> anyhow::Result<bool> {
        Ok(homes::exists(&client.admin(), TOPIC).await?)
    }

    /// Creates the topic if it does not exist.
    pub(super) async fn open(client: &Client) -> anyhow::Result<Ledger> {
        let table = Table::open(client, TOPIC, LIMIT).await;
        Ok(Ledger(table.with_context(|| format!("opening the topic {TOPIC}"))?))
    }

    pub(super) fn get<T: DeserializeOwned>(&self, key: Key<'_>) -> anyhow::Result<Option<T>> {
        let key = key.text();
        let read = self.0.get(&key).map(|value| serde_json::from_slice(&value)).transpose();
        let unknown =
            |error| format!("the entry {key} in the topic {TOPIC} cannot be read: {error}");
        Ok(read.map_err(|error| super::errors::Permanent(unknown(error)))?)
    }

    pub(super) fn has(&self, key: Key<'_>) -> bool {
        self.0.get(&key.text()).is_some()
    }

    pub(super) async fn put(&self, key: Key<'_>, value: &impl Serialize) -> anyhow::Result<()> {
        self.0.put(&key.text(), serde_json::to_vec(value)?).await?;
        Ok(())
    }

    /// The brokers of the source that a mirror has seen.
    pub(super) fn brokers(&self) -> Vec<String> {
        let prefix = Key::Broker("").text();
        let (found, _) = self.0.page(&prefix, None, usize::MAX, |_| true);
        found.iter().map(|found| found.key[prefix.len()..].to_owned()).collect()
    }
}
