//! Builds a fetch response from records in the tail cache or in a block that was read from disk.

use crate::context::ShardContext;
use crate::fetch::FILTER_WORK_MAX;
use crate::fetch::cursors::FetchQueueCursor;
use crate::fetch::pending::PendingFetch;
use crate::fetch::skipped::record_skipped;
use crate::fetch::steps::FetchDiskRead;
use crate::filter::MessageFilter;
use crate::index::IndexEntry;
use crate::interface::{Action, BlockSlice, LogBlock, Outbox};
use crate::peer::QueueId;
use crate::queue::locate::{LocateResult, end_offset_before, locate, record_position};
use crate::reads::record_slices::{is_intact, slice_record};
use crate::state::ShardState;
use ringmq_schema::consume::{FetchAnswer, FetchAnswerArgs, FetchedQueue, OffsetRange};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use std::ops::Range;
use std::rc::Rc;

/// Sentinel value of a fetch's work counter: a filter needs a turn to call functions.
const NEEDS_TURN: u32 = u32::MAX;

/// Where the records of a fetch response come from.
pub(crate) enum RecordSource<'a> {
    TailCache,
    /// A block that was read from disk.
    Disk(&'a FetchDiskRead, &'a Rc<LogBlock>),
}

impl RecordSource<'_> {
    /// The range of log positions that this source may contain.
    fn range(&self, tail_start: Option<u64>) -> Range<u64> {
        match self {
            RecordSource::TailCache => tail_start.unwrap_or(u64::MAX)..u64::MAX,
            RecordSource::Disk(reading, block) => {
                reading.start..reading.start + block.bytes().len() as u64
            }
        }
    }
}

/// The outcome of [`gather_records`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct GatherOutcome {
    /// Bytes of records.
    pub(crate) bytes: u64,
    /// Stopped early, with more to come: the filters' work is spent, something must be read first,
    /// or the response is full.
    pub(crate) stopped_early: bool,
    /// The filters have spent the work that one fetch may cost.
    pub(super) is_filter_budget_spent: bool,
    /// The response reports that records of a queue are lost to corruption, or wait for their
    /// repair.
    pub(crate) has_loss: bool,
    /// Records that SQL filters skipped in the queues of the response. They are counted only when
    /// it is sent: until then they may be examined again.
    pub(crate) filtered_out: u64,
    /// Consumers may see a record that `source` does not have, or whose index is not in memory.
    pub(super) has_records_elsewhere: bool,
    /// A filter needs a turn to call functions. That counts as `is_filter_budget_spent` too.
    pub(super) needs_function_turn: bool,
}

/// Collects records from `source` into `out.slices`, one queue after the other, except queues with
/// an error. A queue that gets none moves past the records that filters skipped, so that they are
/// not examined again.
pub(crate) fn gather_records(
    cx: &mut ShardContext,
    pending: &mut PendingFetch,
    rotation: usize,
    source: &RecordSource<'_>,
    first_slice: usize,
    fetched: &mut Vec<FetchedQueue>,
    out: &mut Outbox,
) -> GatherOutcome {
    let max_bytes = pending.max_bytes;
    let max_records = pending.max_records;
    let mut bytes = 0u64;
    let mut records = 0u32;
    let mut stopped_early = false;
    let mut is_full = false;
    let mut has_loss = false;
    let mut filtered_out = 0;
    let mut is_partial = false;
    pending.next_offsets.clear();
    let source_range = source.range(cx.log.tail.start());
    let changes = cx.indexes.generation() as u32;
    let verify_payloads = cx.repairs.has_replicas | pending.is_for_queue_move;
    let reads_unflushed = pending.may_read_unflushed() && matches!(source, RecordSource::TailCache);
    let unflushed_end = if reads_unflushed { cx.unflushed_readable_end() } else { None };
    for index in (rotation..pending.queues.len()).chain(0..rotation) {
        let PendingFetch { queues: all, filters, filter_work: work, next_offsets: passed, .. } =
            &mut *pending;
        let cursor = &mut all[index];
        if !cursor.is_served() {
            continue;
        }
        let ShardContext {
            log,
            index_pages,
            index_entry_buffer: scratch,
            state: ShardState { queues, .. },
            ..
        } = cx;
        let queue = queues.at(cursor.slot);
        let mut end = queue.visible_end;
        if end < queue.next {
            match unflushed_end {
                Some(position) => end = end_offset_before(queue, log, position),
                None => log.request_sync(log.appended()),
            }
        }
        let filter = cursor.filter_number.checked_sub(1).map(|n| &filters[usize::from(n)]);
        // Fast path: of thousands of queues most have nothing in `source`.
        if filter.is_none()
            && let Some(found) = queue.cached_location(cursor.offset, changes)
            && let Some(segment) = log.segment_by_number(found.segment)
            && !source_range.contains(&record_position(segment.base, &found.entry))
        {
            is_partial = true;
            continue;
        }
        let mut offset = cursor.offset;
        let mut count = 0u32;
        let mut lost = 0;
        let mut corrupt_at = None;
        let mut awaits_repair = false;
        let mut skipped = 0;
        'queue: while offset < end {
            let known;
            let located = locate(queues, log, index_pages, scratch, cursor.slot, offset, u32::MAX);
            let (base, entries) = match (located, source) {
                (LocateResult::Found(base, entries), _) => (base, entries),
                // Records before the loss are sent first; the next response reports the loss and
                // the offset after it.
                (LocateResult::LostUntil(next), _) => {
                    awaits_repair = count == 0 && cx.repairs.awaits_missing_rows(cx.now);
                    if count == 0 && !awaits_repair {
                        (lost, offset) = (next - offset, next);
                    }
                    break;
                }
                // The records of one response have no jump between them, which a move relies on.
                (LocateResult::JumpedTo(_), _) if count > 0 => {
                    stopped_early = true;
                    break;
                }
                (LocateResult::JumpedTo(next), _) => {
                    offset = next;
                    continue;
                }
                // The index page that led to this read was evicted meanwhile.
                (
                    LocateResult::NeedsPages(_) | LocateResult::Unreadable,
                    RecordSource::Disk(reading, _),
                ) if reading.queue_index == index && offset == cursor.offset => {
                    known = [reading.entry];
                    (reading.base, &known[..])
                }
                (
                    LocateResult::NeedsPages(_) | LocateResult::Unreadable | LocateResult::NotFound,
                    _,
                ) => {
                    stopped_early |= offset > cursor.offset;
                    is_partial = true;
                    break;
                }
            };
            let visible_count = usize::try_from(end - offset).unwrap_or(usize::MAX);
            let mut entries = &entries[..entries.len().min(visible_count)];
            while let Some((entry, rest)) = entries.split_first() {
                entries = rest;
                if filter.is_some_and(|filter| !filter.may_match(entry)) {
                    if *work >= FILTER_WORK_MAX {
                        break 'queue;
                    }
                    *work += 1;
                    offset += 1;
                    skipped += 1;
                    continue;
                }
                let length = u64::from(entry.bytes);
                if records > 0 && (bytes + length > max_bytes || records >= max_records) {
                    is_full = true;
                    break 'queue;
                }
                let at = record_position(base, entry);
                let slice = match source {
                    RecordSource::TailCache => log.tail.slice(at, entry.bytes),
                    RecordSource::Disk(reading, block) => {
                        slice_record(reading.start, block, at, entry.bytes)
                    }
                };
                let Some(slice) = slice else {
                    stopped_early |= offset > cursor.offset;
                    is_partial = true;
                    break 'queue;
                };
                if matches!(source, RecordSource::Disk(..))
                    && !is_intact(&slice, cursor.id, offset, verify_payloads)
                {
                    corrupt_at = Some(at);
                    awaits_repair = count == 0 && cx.repairs.should_wait(at, cx.now);
                    if count == 0 && !awaits_repair {
                        lost = count_corrupt(
                            source,
                            cursor.id,
                            offset,
                            base,
                            entry,
                            entries,
                            verify_payloads,
                        );
                        offset += lost;
                    }
                    break 'queue;
                }
                match apply_filter(filter, cursor, index, offset, source, &slice, work) {
                    FilterDecision::Deliver => {}
                    FilterDecision::Skip => {
                        offset += 1;
                        skipped += 1;
                        continue;
                    }
                    FilterDecision::Undecided => break 'queue,
                }
                push_slice(slice, first_slice, out);
                bytes += length;
                records += 1;
                count += 1;
                offset += 1;
                if matches!(source, RecordSource::TailCache)
                    && !filter.is_some_and(MessageFilter::needs_record)
                {
                    let max = max_records.saturating_sub(records) as usize;
                    let next = &entries[..entries.len().min(max)];
                    let max = max_bytes.saturating_sub(bytes);
                    let (more, length) =
                        extend_last_slice(out, base, next, at + length, filter, max);
                    entries = &entries[more as usize..];
                    bytes += length;
                    records += more;
                    count += more;
                    offset += u64::from(more);
                }
            }
        }
        let is_lost = lost > 0 || awaits_repair;
        cx.metrics.corrupt_reads += lost;
        if let Some(at) = corrupt_at {
            cx.reads.request_scrub(at);
        }
        has_loss |= is_lost;
        let skipped = if filter.is_some_and(MessageFilter::needs_record) { skipped } else { 0 };
        if count == 0 && !is_lost {
            cx.metrics.sql_filtered_out += skipped;
            cursor.offset = offset;
        } else {
            filtered_out += skipped;
        }
        if offset > cursor.requested_offset || awaits_repair {
            passed.push((index, offset));
            // Consumers of all versions retry after `ReadFailed`, and skip after `Corrupt`.
            let status = match is_lost {
                true if awaits_repair => Status::ReadFailed,
                true => Status::Corrupt,
                false => Status::Ok,
            };
            fetched.push(FetchedQueue::new(
                cursor.id.topic,
                cursor.id.queue,
                offset,
                queue.visible_end,
                queue.min_offset,
                count,
                status.code(),
                0,
            ));
        }
        // Thousands of queues may be left.
        if is_full {
            break;
        }
    }
    let exhausted = pending.filter_work >= FILTER_WORK_MAX;
    let stopped_early = stopped_early || is_full || exhausted;
    let needs_turn = pending.filter_work == NEEDS_TURN;
    GatherOutcome {
        bytes,
        stopped_early,
        is_filter_budget_spent: exhausted,
        has_loss,
        filtered_out,
        has_records_elsewhere: is_partial,
        needs_function_turn: needs_turn,
    }
}

/// Counts the corrupt records of a queue from `offset` on, as far as they were read. The response
/// reports all of them together.
fn count_corrupt(
    source: &RecordSource<'_>,
    id: QueueId,
    offset: u64,
    base: u64,
    first: &IndexEntry,
    rest: &[IndexEntry],
    verify_payloads: bool,
) -> u64 {
    let RecordSource::Disk(reading, block) = source else { return 1 };
    let is_corrupt = |(offset, entry): &(u64, &IndexEntry)| {
        let slice = slice_record(reading.start, block, record_position(base, entry), entry.bytes);
        slice.is_some_and(|slice| !is_intact(&slice, id, *offset, verify_payloads))
    };
    let all = std::iter::once(first).chain(rest);
    (offset..).zip(all).take_while(is_corrupt).count().max(1) as u64
}

/// The filter's decision on a record whose index entry matches.
enum FilterDecision {
    Deliver,
    Skip,
    /// The filters' work is spent, or they need a turn, so it is not known yet.
    Undecided,
}

fn apply_filter(
    filter: Option<&MessageFilter>,
    cursor: &FetchQueueCursor,
    index: usize,
    offset: u64,
    source: &RecordSource<'_>,
    slice: &BlockSlice,
    work: &mut u32,
) -> FilterDecision {
    let Some(filter) = filter.filter(|it| it.needs_record()) else {
        return FilterDecision::Deliver;
    };
    if cursor.matched_offset == Some(offset) {
        return FilterDecision::Deliver;
    }
    // The record that was read for this fetch is examined in any case, so that the fetch moves on.
    let is_target = matches!(source, RecordSource::Disk(reading, _)
        if reading.queue_index == index && offset == cursor.offset);
    if *work >= FILTER_WORK_MAX && !is_target {
        return FilterDecision::Undecided;
    }
    let Some(verdict) =
        filter.try_evaluate(slice.bytes(), matches!(source, RecordSource::Disk(..)))
    else {
        *work = NEEDS_TURN;
        return FilterDecision::Undecided;
    };
    *work = work.saturating_add(verdict.work_cost);
    if verdict.is_match { FilterDecision::Deliver } else { FilterDecision::Skip }
}

/// Extends the last slice, which ends at `from` in the log, by the matching records that follow it
/// without a gap, up to `max_bytes`. Most records do, and finding each by itself would be most of
/// the work. Returns their number and their bytes.
fn extend_last_slice(
    out: &mut Outbox,
    base: u64,
    entries: &[IndexEntry],
    from: u64,
    filter: Option<&MessageFilter>,
    max_bytes: u64,
) -> (u32, u64) {
    let Some(last) = out.record_slices.last_mut() else { return (0, 0) };
    let Some(first) = entries.first().filter(|first| record_position(base, first) == from) else {
        return (0, 0);
    };
    let to = from + max_bytes.min(last.block.bytes().len() as u64 - u64::from(last.range.end));
    let end_of = |entry: &IndexEntry| record_position(base, entry) + u64::from(entry.bytes);
    // Within a unit, records with consecutive rows lie side by side: a binary search finds the last
    // one that fits.
    let mut count = 0;
    let mut more = entries.len();
    while count < more {
        let middle = count.midpoint(more);
        let entry = &entries[middle];
        if entry.log_order_row - first.log_order_row == middle as u32 && end_of(entry) <= to {
            count = middle + 1;
        } else {
            more = middle;
        }
    }
    if let Some(filter) = filter {
        count = entries[..count].iter().take_while(|entry| filter.may_match(entry)).count();
    }
    let length = entries[..count].last().map_or(0, |entry| end_of(entry) - from);
    last.range.end += length as u32;
    (count as u32, length)
}

/// Adds a slice, or extends the last one if they adjoin.
pub(crate) fn push_slice(slice: BlockSlice, first_slice: usize, out: &mut Outbox) {
    if out.record_slices.len() > first_slice
        && let Some(last) = out.record_slices.last_mut()
        && Rc::ptr_eq(&last.block, &slice.block)
        && last.range.end == slice.range.start
    {
        last.range.end = slice.range.end;
        return;
    }
    out.record_slices.push(slice);
}

/// Sends a fetch response with the slices from `first_slice` on.
pub(super) fn send_fetch_response(
    cx: &mut ShardContext,
    pending: &PendingFetch,
    run_bytes: u64,
    first_slice: usize,
    fetched: &[FetchedQueue],
    out: &mut Outbox,
) {
    let head = encode_fetch_response(cx, pending, run_bytes, Some(first_slice), fetched, out);
    out.actions.push(Action::Respond {
        connection: pending.connection,
        head,
        slices: first_slice..out.record_slices.len(),
    });
}

/// Writes the header and the table of a fetch response to `out.heads`. Without a `first_slice`, the
/// run is sent as it lies in the file, unverified.
pub(super) fn encode_fetch_response(
    cx: &mut ShardContext,
    pending: &PendingFetch,
    run_bytes: u64,
    first_slice: Option<usize>,
    fetched: &[FetchedQueue],
    out: &mut Outbox,
) -> Range<usize> {
    let out_of_range = Status::OffsetOutOfRange.code();
    for found in fetched {
        cx.metrics.messages_out += u64::from(found.records());
        cx.metrics.out_of_range += u64::from(found.status() == out_of_range);
        if pending.group != 0 && found.records() > 0 {
            let id = QueueId { topic: found.topic(), queue: found.queue() };
            if !pending.filters.is_empty() {
                let from = cx
                    .state
                    .offsets
                    .get(pending.group, id)
                    .next_fetch_offset
                    .unwrap_or(0)
                    .max(cx.resume_offset(pending.group, id));
                let examined = found.next_offset().saturating_sub(from);
                cx.attempts
                    .window_mut(pending.group, id.topic)
                    .record_filter_sample(examined, found.records().into());
            }
            cx.state.offsets.record_sent(pending.group, id, pending.member, found.next_offset());
        }
    }
    if pending.throttle.is_some() {
        for found in fetched {
            cx.count_delivered(pending.group, found.topic(), found.records());
        }
    }
    cx.metrics.bytes_out += run_bytes;
    let finished = finished_ranges(cx, pending, fetched);
    let filters_differ = cx.state.pops.filters.differ_for(pending.group);
    if (filters_differ || cx.state.pops.skipped.has_group(pending.group)) && !cx.role.is_slave() {
        let slices = first_slice.map_or(&[][..], |first| &out.record_slices[first..]);
        record_skipped(cx, pending, fetched, slices);
    }
    // A slave would not say what is finished, nor keep what is skipped, nor know the filters that a
    // canary must cover.
    let may_redirect = pending.was_on_disk
        && finished.is_empty()
        && !filters_differ
        && cx.split_of(pending.group).is_none();
    let slave = if may_redirect { cx.role.read_replica() } else { 0 };
    let verify_payloads = first_slice.is_none() && cx.repairs.has_replicas;
    let start = out.response_heads.len();
    let opcode = Opcode::Fetch.code();
    let correlation = pending.correlation;
    let epoch = cx.log.epoch();
    cx.frames.response(&mut out.response_heads, opcode, correlation, run_bytes as usize, |fbb| {
        let queues = Some(fbb.create_vector(fetched));
        let finished = (!finished.is_empty()).then(|| fbb.create_vector(&finished));
        let args = FetchAnswerArgs { queues, slave, epoch, verify_payloads, finished };
        FetchAnswer::create(fbb, &args)
    });
    start..out.response_heads.len()
}

/// What the fetch's group has finished among the offsets of a response, and directly after them.
fn finished_ranges(
    cx: &ShardContext,
    pending: &PendingFetch,
    fetched: &[FetchedQueue],
) -> Vec<OffsetRange> {
    let group = pending.group;
    let mut finished = Vec::new();
    let first = cx.state.pops.iter_from((group, QueueId { topic: 0, queue: 0 })).next();
    // A slave may not know of a reset yet.
    if first.is_none_or(|(found, ..)| found != group) || cx.role.is_slave() {
        return finished;
    }
    for cursor in &pending.queues {
        let QueueId { topic, queue } = cursor.id;
        let Some(state) = cx.state.pops.get(group, cursor.id) else { continue };
        // A group that began with a pop has finished nothing before its start.
        let committed = cx.state.offsets.get(group, cursor.id).committed;
        let floor = committed.unwrap_or_else(|| state.first_unacked_offset());
        let mut from = cursor.requested_offset.max(floor);
        if from >= state.next_offset() {
            continue;
        }
        let found = fetched.iter().find(|it| (it.topic(), it.queue()) == (topic, queue));
        let Some(found) = found.filter(|it| it.status() == Status::Ok.code()) else { continue };
        let unfinished = state.iter_after(from.checked_sub(1)).map(|(offset, _)| offset);
        let end = state.next_offset().min(found.high_watermark());
        for to in unfinished.take_while(|offset| *offset < end).chain([end]) {
            if from > found.next_offset() {
                break;
            }
            finished.extend((from < to).then(|| OffsetRange::new(topic, queue, from, to)));
            from = to + 1;
        }
    }
    finished
}
