//! Records which messages a fetch has skipped although a wider filter of its group may select them.

use crate::context::ShardContext;
use crate::fetch::cursors::FetchQueueCursor;
use crate::fetch::pending::PendingFetch;
use crate::filter::MessageFilter;
use crate::interface::BlockSlice;
use crate::peer::QueueId;
use crate::queue::locate::{LocateResult, locate};
use crate::selection::FilterSelection;
use crate::state::skipped::{SkippedMessages, UNKNOWN_READER};
use ringmq_schema::consume::FetchedQueue;
use ringmq_schema::error::Status;
use ringmq_schema::record;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Notes what a response passes over. `slices` has its records, at least those of filtered queues.
#[cold]
#[inline(never)]
pub(super) fn record_skipped(
    cx: &mut ShardContext,
    pending: &PendingFetch,
    fetched: &[FetchedQueue],
    slices: &[BlockSlice],
) {
    let group = pending.group;
    // Only the progress of the consumer that commits the queue matters.
    let commits = |it: &&FetchQueueCursor| {
        (it.generation != 0 || pending.only_unowned_queues)
            && cx.state.offsets.may_consume(group, it.id, pending.member, it.generation)
    };
    let cursors: BTreeMap<QueueId, &FetchQueueCursor> =
        pending.queues.iter().filter(commits).map(|it| (it.id, it)).collect();
    let mut sent = None;
    for found in fetched {
        let id = QueueId { topic: found.topic(), queue: found.queue() };
        let has_advanced =
            [Status::Ok, Status::Corrupt].iter().any(|it| it.code() == found.status());
        let Some(cursor) = cursors.get(&id).filter(|_| has_advanced) else { continue };
        let examined = cursor.requested_offset..found.next_offset();
        let filter = cursor.filter_number.checked_sub(1).map(|n| &pending.filters[usize::from(n)]);
        let filter = MessageFilter::selection(filter);
        let (pops, key) = (&mut cx.state.pops, (group, id.topic));
        let wider = pops.filters.wider_than(key, &filter).filter(|_| pops.filters.count(key) > 1);
        let wider = Vec::from_iter(wider.cloned());
        if wider.is_empty() {
            pops.skipped.remove_before((group, id, UNKNOWN_READER), examined.end);
        }
        let reader = (group, id, pending.member);
        let known = pops.skipped.take(reader);
        let mut skipped = known.unwrap_or_else(|| SkippedMessages::new(filter.clone()));
        if skipped.filter != filter && pending.member != UNKNOWN_READER {
            // The consumer has changed its subscription, and may want what it has skipped.
            let end = cx.state.queues.get(id).map_or(0, |queue| queue.next);
            cx.state.pops.skipped.restart_readers(group, id, end);
            continue;
        }
        cx.state.pops.skipped.note_reached(reader, examined.end);
        skipped.remove_range(examined.clone());
        if !wider.is_empty() {
            let sent = sent.get_or_insert_with(|| offsets_in(slices));
            add_unsent(cx, (group, cursor), examined, sent, &wider, &mut skipped);
        }
        cx.state.pops.skipped.put(reader, skipped);
    }
}

/// The queues and offsets of these records.
fn offsets_in(slices: &[BlockSlice]) -> BTreeSet<(QueueId, u64)> {
    let mut offsets = BTreeSet::new();
    for run in slices.iter().map(BlockSlice::bytes) {
        let mut at = 0;
        while let Ok((next, found)) = record::read_at(run, at) {
            offsets.extend(found.map(|it| {
                let id = QueueId { topic: it.header.topic.get(), queue: it.header.queue.get() };
                (id, it.header.offset.get())
            }));
            at = next;
        }
    }
    offsets
}

/// Adds the examined messages that are neither sent nor finished, if a wider filter may select them.
fn add_unsent(
    cx: &mut ShardContext,
    (group, cursor): (u32, &FetchQueueCursor),
    examined: Range<u64>,
    sent: &BTreeSet<(QueueId, u64)>,
    wider: &[FilterSelection],
    skipped: &mut SkippedMessages,
) {
    let ShardContext { state, log, index_pages, index_entry_buffer, config, .. } = cx;
    let limit =
        config.pop_unmatched.min(config.pops_in_flight.saturating_sub(state.pops.skipped.count()));
    let progress = state.pops.get(group, cursor.id);
    let examined = examined.start..examined.end.min(skipped.overflow_from.unwrap_or(u64::MAX));
    for offset in state.queues.jumps(cursor.id).parts(examined).flatten() {
        if sent.contains(&(cursor.id, offset)) || progress.is_some_and(|it| it.is_done(offset)) {
            continue;
        }
        match locate(&state.queues, log, index_pages, index_entry_buffer, cursor.slot, offset, 1) {
            LocateResult::Found(_, [entry, ..])
                if !wider.iter().any(|it| it.may_select(entry.tag_hash)) => {}
            LocateResult::LostUntil(_) | LocateResult::NotFound => {}
            _ if skipped.offsets.len() >= limit => return skipped.overflow_from = Some(offset),
            _ => _ = skipped.offsets.insert(offset),
        }
    }
}
