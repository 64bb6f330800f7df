//! Collects records for one answer, from memory or from what was read.

use crate::context::Context;
use crate::fetch::WORK_MAX;
use crate::fetch::waiting::{Parked, Reading, Wanted};
use crate::filter::Filter;
use crate::index::Entry;
use crate::peer::QueueId;
use crate::queue::locate::{Located, locate, position};
use crate::reads::cut::{cut, is_intact};
use crate::seam::{Action, Block, Memory, Outbox, Slice};
use crate::state::State;
use ringmq_schema::consume::{FetchAnswer, FetchAnswerArgs, FetchedQueue};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use std::ops::Range;
use std::rc::Rc;

/// In place of the work of a fetch: a filter needs a turn to call functions.
const NEEDS_TURN: u32 = u32::MAX;

/// Where records come from.
pub(crate) enum Source<'a, B> {
    Tail,
    /// A block that was read from disk.
    Disk(&'a Reading, &'a Rc<B>),
}

impl<B: Block> Source<'_, B> {
    /// The positions of the records that it may have.
    fn range(&self, tail_start: Option<u64>) -> Range<u64> {
        match self {
            Source::Tail => tail_start.unwrap_or(u64::MAX)..u64::MAX,
            Source::Disk(reading, block) => {
                reading.start..reading.start + block.bytes().len() as u64
            }
        }
    }
}

/// The outcome of [`gather`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Gathered {
    /// Bytes of records.
    pub(crate) bytes: u64,
    /// Stopped early, with more to come: the filters' work is spent, something must be read first,
    /// or the answer is full.
    pub(crate) cut_short: bool,
    /// The filters have spent the work that one fetch may cost.
    pub(super) exhausted: bool,
    /// The answer reports that records of a queue are lost to damage, or wait for their repair.
    pub(crate) has_loss: bool,
    /// Records that SQL filters left out of queues that are in the answer. They count when it is
    /// sent: until then they may be examined again.
    pub(crate) left_out: u64,
    /// Consumers may see a record that `source` does not have, or whose index is not in memory.
    pub(super) is_partial: bool,
    /// A filter needs a turn to call functions. That counts as `exhausted` too.
    pub(super) needs_turn: bool,
}

/// Collects records from `source` into `out.slices`, one queue after the other, without those at
/// fault. A queue that gets none moves past the records that filters left out, so that they are not
/// examined again.
pub(crate) fn gather<M: Memory>(
    cx: &mut Context<M>,
    parked: &mut Parked,
    rotation: usize,
    source: &Source<'_, M::Block>,
    first_slice: usize,
    fetched: &mut Vec<FetchedQueue>,
    out: &mut Outbox<M::Block>,
) -> Gathered {
    let (max_bytes, max_records) = (parked.max_bytes, parked.max_records);
    let (mut bytes, mut records) = (0u64, 0u32);
    let (mut cut_short, mut is_full, mut has_loss, mut left_out) = (false, false, false, 0);
    let mut is_partial = false;
    parked.passed.clear();
    let here = source.range(cx.log.tail.start());
    let changes = cx.indexes.changes() as u32;
    let payloads = cx.repairs.has_replicas | parked.moving;
    for index in (rotation..parked.queues.len()).chain(0..rotation) {
        let Parked { queues: all, filters, work, passed, .. } = &mut *parked;
        let wanted = &mut all[index];
        if !wanted.is_served() {
            continue;
        }
        let Context { log, index_pages, scratch, state: State { queues, .. }, .. } = cx;
        let queue = queues.at(wanted.slot);
        if queue.visible < queue.next {
            cx.sync_wanted = log.appended();
        }
        let filter = wanted.filter.checked_sub(1).map(|n| &filters[usize::from(n)]);
        // A short cut: of thousands of queues most have nothing in `source`.
        if filter.is_none()
            && let Some(found) = queue.found_at(wanted.offset, changes)
            && let Some(segment) = log.segment_numbered(found.segment)
            && !here.contains(&position(segment.base, &found.entry))
        {
            is_partial = true;
            continue;
        }
        let (mut offset, mut count, mut lost) = (wanted.offset, 0u32, 0);
        let (mut damaged_at, mut awaits_repair) = (None, false);
        let mut passed_over = 0;
        'queue: while offset < queue.visible {
            let known;
            let located =
                locate(queues, log, index_pages, scratch, (wanted.slot, offset), u32::MAX);
            let (base, entries) = match (located, source) {
                (Located::At(base, entries), _) => (base, entries),
                // Records before the loss are sent first; the next answer reports the loss and the
                // offset after it.
                (Located::Lost(next), _) => {
                    awaits_repair = count == 0 && cx.repairs.awaits_rows(cx.now);
                    if count == 0 && !awaits_repair {
                        (lost, offset) = (next - offset, next);
                    }
                    break;
                }
                // The index page that led to this read was evicted meanwhile.
                (Located::Need(_) | Located::Unreadable, Source::Disk(reading, _))
                    if reading.wanted == index && offset == wanted.offset =>
                {
                    known = [reading.entry];
                    (reading.base, &known[..])
                }
                (Located::Need(_) | Located::Unreadable | Located::Nowhere, _) => {
                    cut_short |= offset > wanted.offset;
                    is_partial = true;
                    break;
                }
            };
            let are_visible = usize::try_from(queue.visible - offset).unwrap_or(usize::MAX);
            let mut entries = &entries[..entries.len().min(are_visible)];
            while let Some((entry, rest)) = entries.split_first() {
                entries = rest;
                if filter.is_some_and(|filter| !filter.admits(entry)) {
                    if *work >= WORK_MAX {
                        break 'queue;
                    }
                    *work += 1;
                    offset += 1;
                    passed_over += 1;
                    continue;
                }
                let length = u64::from(entry.bytes);
                if records > 0 && (bytes + length > max_bytes || records >= max_records) {
                    is_full = true;
                    break 'queue;
                }
                let at = position(base, entry);
                let slice = match source {
                    Source::Tail => log.tail.slice(at, entry.bytes),
                    Source::Disk(reading, block) => cut(reading.start, block, at, entry.bytes),
                };
                let Some(slice) = slice else {
                    cut_short |= offset > wanted.offset;
                    is_partial = true;
                    break 'queue;
                };
                if matches!(source, Source::Disk(..))
                    && !is_intact(&slice, wanted.id, offset, payloads)
                {
                    damaged_at = Some(at);
                    awaits_repair = count == 0 && cx.repairs.awaits(at, cx.now);
                    if count == 0 && !awaits_repair {
                        lost =
                            damaged(source, (wanted.id, offset), (base, entry, entries), payloads);
                        offset += lost;
                    }
                    break 'queue;
                }
                match fate(filter, wanted, (index, offset), (source, &slice), work) {
                    Fate::Sent => {}
                    Fate::LeftOut => {
                        offset += 1;
                        passed_over += 1;
                        continue;
                    }
                    Fate::Later => break 'queue,
                }
                push_slice(slice, first_slice, out);
                bytes += length;
                records += 1;
                count += 1;
                offset += 1;
                if matches!(source, Source::Tail) && !matches!(filter, Some(Filter::Sql(_))) {
                    let most = max_records.saturating_sub(records) as usize;
                    let next = &entries[..entries.len().min(most)];
                    let most = max_bytes.saturating_sub(bytes);
                    let (more, length) = lengthen(out, (base, next), at + length, filter, most);
                    entries = &entries[more as usize..];
                    bytes += length;
                    records += more;
                    count += more;
                    offset += u64::from(more);
                }
            }
        }
        let is_lost = lost > 0 || awaits_repair;
        cx.figures.corrupt_reads += lost;
        if let Some(at) = damaged_at {
            cx.reads.is_damaged(at);
        }
        has_loss |= is_lost;
        let passed_over = if matches!(filter, Some(Filter::Sql(_))) { passed_over } else { 0 };
        if count == 0 && !is_lost {
            cx.figures.sql_left_out += passed_over;
            wanted.offset = offset;
        } else {
            left_out += passed_over;
        }
        if offset > wanted.asked || awaits_repair {
            passed.push((index, offset));
            // Consumers of all versions retry after `ReadFailed`, and skip after `Corrupt`.
            let status = match is_lost {
                true if awaits_repair => Status::ReadFailed,
                true => Status::Corrupt,
                false => Status::Ok,
            };
            fetched.push(FetchedQueue::new(
                wanted.id.topic,
                wanted.id.queue,
                offset,
                queue.visible,
                queue.min,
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
    let exhausted = parked.work >= WORK_MAX;
    let cut_short = cut_short || is_full || exhausted;
    let needs_turn = parked.work == NEEDS_TURN;
    Gathered { bytes, cut_short, exhausted, has_loss, left_out, is_partial, needs_turn }
}

/// Counts the damaged records of a queue from `offset` on, as far as they were read. The answer
/// reports all of them together.
fn damaged<B: Block>(
    source: &Source<'_, B>,
    (id, offset): (QueueId, u64),
    (base, first, rest): (u64, &Entry, &[Entry]),
    payloads: bool,
) -> u64 {
    let Source::Disk(reading, block) = source else { return 1 };
    let is_damaged = |(offset, entry): &(u64, &Entry)| {
        let slice = cut(reading.start, block, position(base, entry), entry.bytes);
        slice.is_some_and(|slice| !is_intact(&slice, id, *offset, payloads))
    };
    let all = std::iter::once(first).chain(rest);
    (offset..).zip(all).take_while(is_damaged).count().max(1) as u64
}

/// What happens to a record that the index admits.
enum Fate {
    Sent,
    LeftOut,
    /// The filters' work is spent, or they need a turn, so it is not known yet.
    Later,
}

fn fate<B: Block>(
    filter: Option<&Filter>,
    wanted: &Wanted,
    (index, offset): (usize, u64),
    (source, slice): (&Source<'_, B>, &Slice<B>),
    work: &mut u32,
) -> Fate {
    let Some(Filter::Sql(sql)) = filter else { return Fate::Sent };
    if wanted.known == Some(offset) {
        return Fate::Sent;
    }
    // The record that was read for this fetch is examined in any case, so that the fetch moves on.
    let is_target = matches!(source, Source::Disk(reading, _)
        if reading.wanted == index && offset == wanted.offset);
    if *work >= WORK_MAX && !is_target {
        return Fate::Later;
    }
    let Some(judged) = sql.judge(slice.bytes(), matches!(source, Source::Disk(..))) else {
        *work = NEEDS_TURN;
        return Fate::Later;
    };
    *work = work.saturating_add(judged.work);
    if judged.is_wanted { Fate::Sent } else { Fate::LeftOut }
}

/// Extends the last slice, which ends at `from` in the log, by the wanted records that follow it
/// without a gap, up to `most` bytes. Most records do, and finding each by itself would be most of
/// the work. Returns their number and their bytes.
fn lengthen<B: Block>(
    out: &mut Outbox<B>,
    (base, entries): (u64, &[Entry]),
    from: u64,
    filter: Option<&Filter>,
    most: u64,
) -> (u32, u64) {
    let Some(last) = out.slices.last_mut() else { return (0, 0) };
    let Some(first) = entries.first().filter(|first| position(base, first) == from) else {
        return (0, 0);
    };
    let to = from + most.min(last.block.bytes().len() as u64 - u64::from(last.range.end));
    let end_of = |entry: &Entry| position(base, entry) + u64::from(entry.bytes);
    // Within a unit, records with consecutive rows lie side by side: a binary search finds the last
    // one that fits.
    let (mut count, mut more) = (0, entries.len());
    while count < more {
        let middle = count.midpoint(more);
        let entry = &entries[middle];
        if entry.row - first.row == middle as u32 && end_of(entry) <= to {
            count = middle + 1;
        } else {
            more = middle;
        }
    }
    if let Some(filter) = filter {
        count = entries[..count].iter().take_while(|entry| filter.admits(entry)).count();
    }
    let length = entries[..count].last().map_or(0, |entry| end_of(entry) - from);
    last.range.end += length as u32;
    (count as u32, length)
}

/// Adds a slice, or extends the last one if they adjoin.
pub(crate) fn push_slice<B>(slice: Slice<B>, first_slice: usize, out: &mut Outbox<B>) {
    if out.slices.len() > first_slice
        && let Some(last) = out.slices.last_mut()
        && Rc::ptr_eq(&last.block, &slice.block)
        && last.range.end == slice.range.start
    {
        last.range.end = slice.range.end;
        return;
    }
    out.slices.push(slice);
}

/// Sends an answer with the slices from `first_slice` on.
pub(super) fn answer_fetch<M: Memory>(
    cx: &mut Context<M>,
    parked: &Parked,
    run_bytes: u64,
    first_slice: usize,
    fetched: &[FetchedQueue],
    out: &mut Outbox<M::Block>,
) {
    let head = write_answer(cx, parked, (run_bytes, false), fetched, out);
    out.actions.push(Action::Answer {
        connection: parked.connection,
        head,
        slices: first_slice..out.slices.len(),
    });
}

/// Writes the header and the table of an answer to `out.heads`. `is_unread`: the run goes from the
/// file to the socket.
pub(super) fn write_answer<M: Memory>(
    cx: &mut Context<M>,
    parked: &Parked,
    (run_bytes, is_unread): (u64, bool),
    fetched: &[FetchedQueue],
    out: &mut Outbox<M::Block>,
) -> Range<usize> {
    let out_of_range = Status::OffsetOutOfRange.code();
    for found in fetched {
        cx.figures.messages_out += u64::from(found.records());
        cx.figures.out_of_range += u64::from(found.status() == out_of_range);
        if parked.group != 0 && found.records() > 0 {
            let id = QueueId { topic: found.topic(), queue: found.queue() };
            if !parked.filters.is_empty() {
                let from = cx
                    .state
                    .offsets
                    .get(parked.group, id)
                    .fetched
                    .unwrap_or(0)
                    .max(cx.resume_offset(parked.group, id));
                let examined = found.next_offset().saturating_sub(from);
                cx.attempts.of(parked.group, id.topic).filtered(examined, found.records().into());
            }
            cx.state.offsets.sent(parked.group, id, parked.member, found.next_offset());
        }
    }
    if parked.throttle.is_some() {
        for found in fetched {
            cx.count_delivered(parked.group, found.topic(), found.records());
        }
    }
    cx.figures.bytes_out += run_bytes;
    let slave = if parked.was_on_disk { cx.role.reads_at() } else { 0 };
    let verify_payloads = is_unread && cx.repairs.has_replicas;
    let start = out.heads.len();
    let opcode = Opcode::Fetch.code();
    let (correlation, epoch) = (parked.correlation, cx.log.epoch());
    cx.frames.answer(&mut out.heads, opcode, correlation, run_bytes as usize, |fbb| {
        let queues = Some(fbb.create_vector(fetched));
        FetchAnswer::create(fbb, &FetchAnswerArgs { queues, slave, epoch, verify_payloads })
    });
    start..out.heads.len()
}
