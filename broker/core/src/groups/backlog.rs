//! Computes the backlog of groups in the queues of a shard, for both metrics and listings.
//!
//! A group consumes a topic if it has owned, committed in or popped from any of its queues, on any
//! shard. All queues of the topic then count, also those that the group has never read.
//!
//! Invariants:
//! - no request waits for a disk read;
//! - an age is never too low. It is exact while the message's entry is in memory. Otherwise the time of
//!   an earlier message is taken, until a round has read the entry from the index.

use crate::context::ShardContext;
use crate::context::index_reads::prefetch_pages;
use crate::context::unread::NO_GROUP;
use crate::interface::Outbox;
use crate::peer::QueueId;
use crate::queue::locate::{IndexPageRange, LocateResult, locate};
use crate::queue::{EntryLocation, Queue};
use std::collections::{BTreeMap, BTreeSet};

/// An estimated age below this is not worth a read of the index.
const LOOKUP_AGE_MS: i64 = 10_000;

/// A group id and a queue.
pub(super) type GroupQueueKey = (u32, QueueId);

/// No queue has this number. It ends the queues of a topic in [`BacklogTracker::group_queues_after`].
pub(super) const END_OF_TOPIC: u32 = u32::MAX;

/// A group's committed offset and unconsumed messages in one queue.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueueBacklog {
    /// Everything before this offset is consumed.
    pub(super) committed: u64,
    /// Messages that are not consumed, whatever the group's filter.
    pub(super) messages: u64,
    /// Unconsumed messages that were delivered to consumers.
    pub(super) in_flight: u64,
    /// Lower bound of the store time of the oldest unconsumed message, ms since epoch; 0: there is
    /// none.
    pub(super) oldest_store_ms: i64,
}

/// What a shard knows of lag besides its tables. None of it is in the log.
#[derive(Debug, Default)]
pub(super) struct BacklogTracker {
    /// Groups with the topics that they consume.
    group_topic_pairs: BTreeSet<(u32, u32)>,
    store_time_bounds: BTreeMap<GroupQueueKey, StoreTimeLowerBound>,
}

/// A time before which no message from `offset` on was stored.
#[derive(Debug, Default)]
struct StoreTimeLowerBound {
    offset: u64,
    ms: i64,
    /// `ms` is the store time of the message at `offset`.
    is_exact: bool,
}

impl BacklogTracker {
    /// Records that a group consumes a topic. Returns whether that is new.
    pub(super) fn track(&mut self, pair: (u32, u32)) -> bool {
        self.group_topic_pairs.insert(pair)
    }

    /// Forgets a group in a topic, because one of them was deleted.
    pub(super) fn untrack(&mut self, (group, topic): (u32, u32)) {
        self.group_topic_pairs.remove(&(group, topic));
        let key = |queue| (group, QueueId { topic, queue });
        self.store_time_bounds.extract_if(key(0)..=key(END_OF_TOPIC), |_, _| true).for_each(drop);
    }

    /// All queues of consumed topics after this one, in order. [`END_OF_TOPIC`] follows each topic,
    /// so that a caller who takes a bounded number does bounded work.
    pub(super) fn group_queues_after(
        &self,
        cx: &ShardContext,
        last: GroupQueueKey,
    ) -> impl Iterator<Item = GroupQueueKey> {
        let first = self.next_group_topic_pair(cx, (last.0, last.1.topic));
        let next = move |&(group, topic): &(u32, u32)| {
            let after = topic.checked_add(1).map(|topic| (group, topic));
            self.next_group_topic_pair(cx, after.or_else(|| Some((group.checked_add(1)?, 0)))?)
        };
        let keys = std::iter::successors(first, next).flat_map(move |pair| queue_keys_of(cx, pair));
        keys.filter(move |key| *key > last)
    }

    fn next_group_topic_pair(&self, cx: &ShardContext, first: (u32, u32)) -> Option<(u32, u32)> {
        let learned = self.group_topic_pairs.range(first..).next().copied();
        next_pair_with_consumer_state(cx, first).into_iter().chain(learned).min()
    }

    /// Returns a group's backlog in a queue, or `None` if the queue never had a message, or is
    /// closed by a move.
    pub(super) fn backlog(&self, cx: &ShardContext, key: GroupQueueKey) -> Option<QueueBacklog> {
        let (group, id) = key;
        let queue =
            cx.state.queues.get(id).filter(|_| !cx.state.registry.is_queue_closed_by_move(id))?;
        let (committed, messages, delivered) = if let Some(flights) = cx.state.pops.get(group, id) {
            // Expired messages stay in flight until a sweep ends them.
            let expired = flights
                .iter_after(None)
                .take_while(|(offset, _)| *offset < queue.min_offset)
                .count();
            let in_flight = flights.len() - expired;
            let ahead = queue
                .messages_between(flights.next_offset().max(queue.min_offset), queue.visible_end);
            let delivered = flights.claimed_count().min(in_flight);
            (
                flights.first_unacked_offset().max(queue.min_offset),
                ahead + in_flight as u64,
                delivered as u64,
            )
        } else {
            let progress = cx.state.offsets.get(group, id);
            let from = cx.resume_offset(group, id);
            let sent =
                progress.next_fetch_offset.unwrap_or(from).clamp(from, queue.visible_end.max(from));
            (
                from,
                queue.messages_between(from, queue.visible_end),
                queue.messages_between(from, sent),
            )
        };
        let oldest_ms =
            if messages > 0 { self.store_time_bound(cx, key, queue, committed) } else { 0 };
        Some(QueueBacklog { committed, messages, in_flight: delivered, oldest_store_ms: oldest_ms })
    }

    /// Keeps the time of a group's next message for when its entry has left the memory, and looks
    /// it up if only an old lower bound is known. Returns the time, as in
    /// [`QueueBacklog::oldest_store_ms`].
    pub(super) fn update_oldest_time(
        &mut self,
        cx: &mut ShardContext,
        key: GroupQueueKey,
        backlog: QueueBacklog,
        out: &mut Outbox,
    ) -> i64 {
        let Some(slot) = cx.state.queues.slot(key.1) else { return backlog.oldest_store_ms };
        if backlog.oldest_store_ms <= 0 {
            let offset = cx.state.queues.at(slot).next;
            self.store_time_bounds
                .insert(key, StoreTimeLowerBound { offset, ms: cx.now.wall_ms, is_exact: false });
            return 0;
        }
        let offset = backlog.committed;
        let time = self.store_time_bounds.entry(key).or_default();
        *time = StoreTimeLowerBound {
            offset,
            ms: backlog.oldest_store_ms,
            is_exact: time.is_exact && time.offset == offset,
        };
        if !time.is_exact && cx.now.wall_ms - time.ms > LOOKUP_AGE_MS {
            match locate(
                &cx.state.queues,
                &cx.log,
                &mut cx.index_pages,
                &mut cx.index_entry_buffer,
                slot,
                cx.state.queues.at(slot).jumps().skip(offset),
                1,
            ) {
                LocateResult::Found(_, entries) => {
                    *time =
                        StoreTimeLowerBound { offset, ms: entries[0].max_store_ms, is_exact: true }
                }
                LocateResult::NeedsPages(pages) => {
                    prefetch_pages(cx, IndexPageRange { count: 1, ..pages }, out)
                }
                LocateResult::LostUntil(_)
                | LocateResult::JumpedTo(_)
                | LocateResult::Unreadable
                | LocateResult::NotFound => {}
            }
        }
        time.ms
    }

    /// Lower bound of the store time of the oldest message of a topic that [`NO_GROUP`] has not
    /// finished.
    pub(super) fn oldest_without_group_ms(&self, cx: &ShardContext, topic: u32) -> Option<i64> {
        let queues = &cx.state.queues;
        let oldest_ms = |slot: &u32| {
            let queue = queues.at(*slot);
            let first = queue.min_offset;
            let handled = cx.state.removals.handled_dead_letter_ranges(queue.id, first).next();
            let from = handled.filter(|it| it.start <= first).map_or(first, |it| it.end);
            let is_waiting = queue.messages_between(from, queue.visible_end) > 0
                && !cx.state.registry.is_queue_closed_by_move(queue.id);
            is_waiting.then(|| self.store_time_bound(cx, (NO_GROUP, queue.id), queue, from))
        };
        queues.slots_of(topic).iter().filter_map(oldest_ms).min()
    }

    /// Lower bound of the store time of the first readable message at or after this offset.
    fn store_time_bound(
        &self,
        cx: &ShardContext,
        key: GroupQueueKey,
        queue: &Queue,
        from: u64,
    ) -> i64 {
        let known =
            self.store_time_bounds.get(&key).filter(|time| time.offset <= from).map(|time| time.ms);
        let place = match queue.find(queue.jumps().skip(from)) {
            Some(EntryLocation::LostUntil(next)) if known.is_none() => queue.find(next),
            place => place,
        };
        match place {
            Some(EntryLocation::Memory(_, entries)) => entries[0].max_store_ms,
            Some(EntryLocation::Disk(stretch, _)) => {
                let index = cx.log.segment_by_number(stretch.segment).and_then(|it| it.index);
                let earliest = index.map(|index| index.oldest_ms).max(known);
                // If the clock was set back, the known time can be later than the message's.
                let latest = cx.state.segment_topics.newest_ms(queue.id.topic, stretch.segment);
                earliest.into_iter().chain(latest).min().unwrap_or(queue.last_store_ms)
            }
            Some(EntryLocation::LostUntil(_) | EntryLocation::JumpedTo(_)) | None => {
                known.unwrap_or(queue.last_store_ms)
            }
        }
    }
}

/// The queues that a topic has on this shard, in order, and then [`END_OF_TOPIC`].
pub(super) fn queue_keys_of(cx: &ShardContext, (group, topic): (u32, u32)) -> Vec<GroupQueueKey> {
    let queues = &cx.state.queues;
    let ids = queues.slots_of(topic).iter().map(|slot| queues.at(*slot).id);
    let ids = ids.chain([QueueId { topic, queue: END_OF_TOPIC }]);
    let mut keys: Vec<GroupQueueKey> = ids.map(|id| (group, id)).collect();
    keys.sort_unstable();
    keys
}

/// The first pair of group and topic, at or after this one, for which this shard has an offset, an
/// owner or a pop.
fn next_pair_with_consumer_state(
    cx: &ShardContext,
    (group, topic): (u32, u32),
) -> Option<(u32, u32)> {
    let first = (group, QueueId { topic, queue: 0 });
    let owned = cx.state.offsets.first_key_from(first);
    let popped = cx.state.pops.iter_from(first).next().map(|(group, queue, _)| (group, queue));
    owned.into_iter().chain(popped).min().map(|(group, queue)| (group, queue.topic))
}
