//! Remembers what a consumer has read before the flush, and finds what a power loss has truncated.
//!
//! Invariants:
//! - an offset is remembered until a response shows that it is durable, or the broker has restarted.
//!   That outlasts the queue's assignment, which a long outage ends;
//! - a message that got a truncated offset has a later epoch than the response that had the old
//!   one. So the search is exact, however often the broker has restarted.

use super::missed::{Missed, MissedCause};
use crate::connection::{Connection, RequestHeader};
use crate::error::{Error, ErrorKind, Result};
use crate::types::Queue;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

const OPERATION: &str = "check unflushed messages";

/// A topic's id and a queue's number on one broker.
pub(super) type QueueOnBroker = (u32, u32);

/// The offsets of a queue that were read, and are not known to be durable.
#[derive(Debug, Clone)]
pub(super) struct UnflushedRange {
    queue: Arc<Queue>,
    shard: u16,
    epoch: u32,
    pub(super) offsets: Range<u64>,
}

/// The unflushed ranges on one broker.
#[derive(Debug, Clone, Default)]
pub(super) struct UnflushedRanges(pub(super) BTreeMap<QueueOnBroker, UnflushedRange>);

impl UnflushedRanges {
    /// Takes note of one queue of a fetch response.
    pub(super) fn update(
        &mut self,
        queue: &Arc<Queue>,
        shard: u16,
        epoch: u32,
        fetched: &wire::FetchedQueue,
    ) {
        let key = (fetched.topic(), fetched.queue());
        let read_end = self.0.get(&key).map_or(0, |known| known.offsets.end);
        let offsets = fetched.high_watermark()..fetched.next_offset().max(read_end);
        if offsets.is_empty() {
            self.0.remove(&key);
        } else {
            self.0.insert(key, UnflushedRange { queue: Arc::clone(queue), shard, epoch, offsets });
        }
    }

    /// Asks a broker that has restarted which of the offsets it has truncated.
    pub(super) async fn find_truncated(
        &self,
        connection: &Connection,
        timeout: Duration,
    ) -> Result<BTreeMap<QueueOnBroker, Missed>> {
        let mut truncated = BTreeMap::new();
        for (key, range) in &self.0 {
            let Range { start: mut low, end: mut high } = range.offsets;
            // The last offset comes first, because most restarts truncate nothing.
            let mut probe = high - 1;
            while low < high {
                match range.has_survived(*key, probe, connection, timeout).await? {
                    true => low = probe + 1,
                    false => high = probe,
                }
                probe = low.midpoint(high);
            }
            let (queue, offsets) = (Queue::clone(&range.queue), low..range.offsets.end);
            if !offsets.is_empty() {
                truncated.insert(*key, Missed { queue, offsets, cause: MissedCause::Truncated });
            }
        }
        Ok(truncated)
    }
}

impl UnflushedRange {
    /// Whether the offset has the message that was read, or can give no other message.
    async fn has_survived(
        &self,
        (topic, queue): QueueOnBroker,
        offset: u64,
        connection: &Connection,
        timeout: Duration,
    ) -> Result<bool> {
        let request = RequestHeader::new(Opcode::Fetch, OPERATION).shard(self.shard);
        let call = connection.call(request, timeout, |fbb| {
            let queues = [wire::FetchQueue::new(topic, queue, offset, 0, 0, 0)];
            let queues = Some(fbb.create_vector(&queues));
            let args =
                wire::FetchArgs { queues, max_records: 1, checked: true, ..Default::default() };
            wire::Fetch::create(fbb, &args)
        });
        let response = match call.await {
            // The consumer's other queues on this broker must not wait for this one.
            Err(error) if error.kind() == ErrorKind::Denied => return Ok(true),
            response => response?,
        };
        if let Some(found) = record::records(&response.records()).flatten().next() {
            return Ok(found.header.epoch.get() <= self.epoch);
        }
        let table = response.read::<wire::FetchAnswer<'_>>(OPERATION)?;
        let Some(fetched) = table.queues().into_iter().flatten().next() else { return Ok(false) };
        match Status::from_code(fetched.status()) {
            Status::OffsetOutOfRange => Ok(offset < fetched.min_offset()),
            Status::Ok | Status::Corrupt => Ok(false),
            status @ Status::ReadFailed => Err(Error::from_status(OPERATION, status)),
            // The queue was deleted, closed or moved.
            _ => Ok(true),
        }
    }
}
