//! Remembers what a consumer has read before the flush, and finds what a power loss has truncated.
//!
//! Invariants:
//! - an offset is remembered until a response shows that it is durable, or the broker has restarted.
//!   That outlasts the queue's assignment, which a long outage ends;
//! - a message that got a truncated offset has a later epoch than the response that had the old
//!   one. So the search is exact, however often the broker has restarted;
//! - if the broker cannot tell, a held queue counts as truncated and is read again. Nothing is skipped.

use super::missed::{Missed, MissedCause};
use crate::connection::{Connection, RequestHeader, ResponseFrame};
use crate::error::{ErrorKind, Result};
use crate::types::Queue;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

const OPERATION: &str = "check unflushed messages";
/// Queues that are searched at the same time.
const SEARCHES_MAX: usize = 16;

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
        is_held: impl Fn(QueueOnBroker) -> bool,
        connection: &Connection,
        timeout: Duration,
    ) -> Result<BTreeMap<QueueOnBroker, Missed>> {
        let mut truncated = BTreeMap::new();
        let mut searches = FuturesUnordered::new();
        let mut waiting = self.0.iter();
        loop {
            for (key, range) in waiting.by_ref().take(SEARCHES_MAX - searches.len()) {
                let search = TruncationSearch { key: *key, range, connection, timeout };
                searches.push(async move { (key, range, search.first_truncated_offset().await) });
            }
            let Some((key, range, found)) = searches.next().await else { return Ok(truncated) };
            let found = match found {
                // The consumer's other queues on this broker must not wait for this one.
                Err(error) if error.kind() == ErrorKind::Denied => None,
                found => found?,
            };
            let Range { start, end } = range.offsets;
            let offsets = found.unwrap_or(if is_held(*key) { start } else { end })..end;
            if !offsets.is_empty() {
                let queue = Queue::clone(&range.queue);
                truncated.insert(*key, Missed { queue, offsets, cause: MissedCause::Truncated });
            }
        }
    }
}

/// The requests about one range.
struct TruncationSearch<'a> {
    key: QueueOnBroker,
    range: &'a UnflushedRange,
    connection: &'a Connection,
    timeout: Duration,
}

impl TruncationSearch<'_> {
    /// The end of the range if all of it has survived. `None`: the broker cannot tell.
    async fn first_truncated_offset(&self) -> Result<Option<u64>> {
        let Range { start: mut low, end: mut high } = self.range.offsets;
        // The last offset comes first, because most restarts truncate nothing.
        let mut probe = high - 1;
        while low < high {
            let response = self.fetch_one(probe).await?;
            let table = response.read::<wire::FetchAnswer<'_>>(OPERATION)?;
            let fetched = table.queues().into_iter().flatten().next();
            let status = fetched.map_or(Status::Ok, |it| Status::from_code(it.status()));
            let has_survived = match record::records(&response.records()).flatten().next() {
                Some(found) => found.header.epoch.get() <= self.range.epoch,
                None if status == Status::UnknownTopic => true,
                None if status == Status::Ok => false,
                None if status == Status::OffsetOutOfRange
                    && fetched.is_some_and(|it| probe >= it.min_offset()) =>
                {
                    false
                }
                // The message has expired, is corrupt, or its queue is closed or has moved.
                None if table.epoch().checked_sub(1) == Some(self.range.epoch) => {
                    return Ok(self.end_at_broker_start().await?.filter(|end| *end >= low));
                }
                None => return Ok(None),
            };
            (low, high) = if has_survived { (probe + 1, high) } else { (low, probe) };
            probe = low.midpoint(high);
        }
        Ok(Some(low))
    }

    async fn fetch_one(&self, offset: u64) -> Result<ResponseFrame> {
        let request = RequestHeader::new(Opcode::Fetch, OPERATION).shard(self.range.shard);
        let call = self.connection.call(request, self.timeout, |fbb| {
            let queues = [wire::FetchQueue::new(self.key.0, self.key.1, offset, 0, 0, 0)];
            let queues = Some(fbb.create_vector(&queues));
            let args =
                wire::FetchArgs { queues, max_records: 1, checked: true, ..Default::default() };
            wire::Fetch::create(fbb, &args)
        });
        call.await
    }

    async fn end_at_broker_start(&self) -> Result<Option<u64>> {
        let (shard, queues) = (self.range.shard, [wire::QueueRef::new(self.key.0, self.key.1)]);
        let response = self.connection.query_offsets(shard, 0, &queues, None, self.timeout).await?;
        let table = response.read::<wire::QueryOffsetsAnswer<'_>>(OPERATION)?;
        Ok(table.opened().into_iter().flatten().next())
    }
}
