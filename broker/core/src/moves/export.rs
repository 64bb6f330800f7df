//! Exports the state of a moving queue from the source broker. Messages are read with `Fetch`, and
//! delayed ones by `timers/requests.rs`.

use super::steps::move_at_expected_stage;
use crate::context::ShardContext;
use crate::context::checks::unknown_topic;
use crate::groups::start_offsets::has_consumed;
use crate::interface::Outbox;
use crate::peer::QueueId;
use crate::request::{ReplyTo, RequestResult, parse_table};
use crate::state::ShardState;
use crate::state::in_flight::QueuePopState;
use crate::state::pop_ops::{PopOp, PopOpWriter};
use crate::state::records::StartOffsetEntry;
use crate::state::registry::RegisteredGroup;
use crate::state::snapshot::SnapshotSlice;
use crate::state::start_offsets::topic_name_hash;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::moves::{self as wire, StateKey};
use ringmq_schema::names;
use ringmq_schema::placement::is_lock_holder;

/// A page ends when it has this many bytes.
const PAGE_BYTES: usize = 256 << 10;
/// A slice, which becomes one record on the target, ends at this length.
pub(super) const SLICE_BYTES: usize = 8 << 10;
/// Sections of a [`StateKey`].
const SECTION_GROUPS: u64 = 0;
const SECTION_PRODUCERS: u64 = 1;

pub(crate) fn inspect_move(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<wire::InspectMove<'_>>(table)?;
    let state = &cx.state;
    let topic = request.topic();
    let settings = &state.registry.topic(topic).ok_or_else(|| unknown_topic(topic))?.settings;
    let entry = move_at_expected_stage(
        settings.moves.as_deref(),
        request.id(),
        request.stage(),
        request.round(),
    )?;
    let id = QueueId { topic, queue: entry.local_queue_number };
    cx.check_queue_shard(id)?;
    cx.check_can_write_cleanup()?;
    let (min, next, bytes) =
        state.queues.get(id).map_or((0, 0, 0), |it| (it.min_offset, it.next, it.bytes));
    let mut to_forward = request.offset().max(min)..next;
    let retrying = settings.name.strip_prefix(names::RETRY_PREFIX);
    if let Some(group) = retrying.and_then(|name| state.registry.group_named(name)) {
        let done = state.pops.get(group.id, id).map(QueuePopState::first_unacked_offset);
        let consumed = done.or(state.offsets.get(group.id, id).committed);
        to_forward.start = to_forward.start.max(consumed.unwrap_or(0));
    }
    for handled in state.removals.handled_dead_letter_ranges(id, to_forward.start).take(2) {
        match handled.start <= to_forward.start {
            true => to_forward.start = handled.end,
            false => to_forward.end = to_forward.end.min(handled.start),
        }
    }
    let owners = || state.registry.groups().map(|group| state.offsets.get(group.id, id).owner);
    let halves = || state.transactions.open_after(None).filter(|(_, half)| half.queue == id);
    let args = wire::InspectMoveAnswerArgs {
        min,
        next,
        bytes,
        is_owned: entry.stage == wire::Stage::Releasing
            && owners().any(|it| it != 0 && !is_lock_holder(it)),
        delayed: state.delayed.count(id),
        transactions: halves().count() as u64,
        delayed_transactions: halves().filter(|(_, half)| half.is_delayed).count() as u64,
        wanted_from: to_forward.start,
        wanted_to: to_forward.end,
    };
    cx.respond_when_durable(reply_to, |fbb| wire::InspectMoveAnswer::create(fbb, &args));
    cx.log.group_commit(cx.now, out);
    Ok(())
}

/// Exports a page of a queue's group and producer state. Every shard is queried, the queue's own
/// first: another one may know that a group has started.
pub(crate) fn export_state(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<wire::ExportState<'_>>(table)?;
    let id = QueueId { topic: request.topic(), queue: request.number() };
    let topic = cx.state.registry.topic(id.topic).ok_or_else(|| unknown_topic(id.topic))?;
    let mut page =
        QueueStateExportPage::new(id, &topic.settings.name, cx.state.pops.now_ms(cx.now));
    let next = page.fill(&cx.state, request.from().copied().unwrap_or_default()).err();
    cx.respond(reply_to, out, |fbb| write_state_slices(fbb, &page.slices, next));
    Ok(())
}

/// A snapshot slice, with the name and creation stamp of its group.
pub(super) type StateSlice = (Option<(String, u64)>, SnapshotSlice);

pub(super) fn write_state_slices<'a>(
    fbb: &mut FlatBufferBuilder<'a>,
    all: &[StateSlice],
    next: Option<StateKey>,
) -> WIPOffset<wire::ExportStateAnswer<'a>> {
    let mut slices = Vec::with_capacity(all.len());
    for (group, slice) in all {
        let life = group.as_ref().map_or(0, |(_, life)| *life);
        let group = group.as_ref().map(|(name, _)| fbb.create_string(name));
        let bytes = Some(fbb.create_vector(slice.payload()));
        slices.push(wire::StateSlice::create(fbb, &wire::StateSliceArgs { group, bytes, life }));
    }
    let slices = Some(fbb.create_vector(&slices));
    wire::ExportStateAnswer::create(
        fbb,
        &wire::ExportStateAnswerArgs { slices, next: next.as_ref() },
    )
}

/// All that one shard has of a queue's state, with the clock of its pops at `pop_ms`.
pub(super) fn all_state_slices(
    state: &ShardState,
    id: QueueId,
    topic: &str,
    pop_ms: i64,
) -> Vec<StateSlice> {
    let mut page = QueueStateExportPage::new(id, topic, pop_ms);
    let mut next = Some(StateKey::default());
    while let Some(from) = next {
        page.bytes = 0;
        next = page.fill(state, from).err();
    }
    page.slices
}

struct QueueStateExportPage {
    id: QueueId,
    /// The hash of the topic's name.
    topic_hash: u64,
    /// The clock of the shard's pops.
    pop_ms: i64,
    slices: Vec<StateSlice>,
    bytes: usize,
}

impl QueueStateExportPage {
    fn new(id: QueueId, topic: &str, pop_ms: i64) -> QueueStateExportPage {
        let topic_hash = topic_name_hash(topic);
        QueueStateExportPage { id, topic_hash, pop_ms, slices: Vec::new(), bytes: 0 }
    }

    /// Fills the page, starting at `from`. `Err` has the key at which the next page begins.
    fn fill(&mut self, state: &ShardState, from: StateKey) -> Result<(), StateKey> {
        let mut first = from.key();
        if from.section() == SECTION_GROUPS {
            for group in state.registry.groups().filter(|it| u64::from(it.id) >= first) {
                let offset = if u64::from(group.id) == first { from.offset() } else { 0 };
                self.add_group(state, group, offset)?;
            }
            first = 0;
        }
        let mut slice = SnapshotSlice::producer_histories();
        for (producer, sent) in state.sequences.iter_queue(self.id, first) {
            if slice.payload().len() >= SLICE_BYTES {
                self.add(None, std::mem::replace(&mut slice, SnapshotSlice::producer_histories()));
                self.check_capacity(StateKey::new(SECTION_PRODUCERS, producer, 0))?;
            }
            slice.add_producer_history(self.id, producer, sent);
        }
        self.add(None, slice);
        Ok(())
    }

    /// Adds a group's state. `from` is the offset of the first in-flight message that no earlier
    /// page has.
    fn add_group(
        &mut self,
        state: &ShardState,
        group: &RegisteredGroup,
        from: u64,
    ) -> Result<(), StateKey> {
        let queue = self.id;
        self.check_capacity(StateKey::new(SECTION_GROUPS, group.id.into(), from))?;
        let progress = state.offsets.get(group.id, queue);
        if progress.committed.is_some() || progress.generation > 0 {
            let mut slice = SnapshotSlice::offsets();
            slice.add_offset(group.id, queue, &progress);
            self.add(Some(group), slice);
        }
        // The target may not know that the group has started consuming, and would start it at the
        // last message.
        let has_begun = state.start_offsets.started_at_ms(group.id, self.topic_hash).is_some()
            || has_consumed(state, group.id, queue.topic);
        let end = state.start_offsets.start_offset(group.id, queue).or(has_begun.then_some(0));
        if let Some(end) = end.filter(|_| progress.committed.is_none()) {
            let mut slice = SnapshotSlice::start_offsets();
            slice.add_start_offset(&StartOffsetEntry::Queue {
                group: group.id,
                queue,
                end_offset_at_start: end,
            });
            self.add(Some(group), slice);
        }
        let pop_ms = self.pop_ms;
        let mut filters = PopOpWriter::new(group.id, pop_ms);
        state.pops.filters.write_logged((group.id, queue.topic), &mut filters);
        self.add(Some(group), SnapshotSlice::pops(filters));
        let Some(flights) = state.pops.get(group.id, queue) else { return Ok(()) };
        let writer = || {
            let mut ops = PopOpWriter::new(group.id, pop_ms);
            ops.add(queue, PopOp::LastUsed { at_ms: flights.last_used_ms() });
            ops
        };
        let mut ops = writer();
        if from == 0 {
            ops.add(queue, PopOp::StartAt { next: flights.next_offset() });
        }
        for (offset, flight) in flights.iter_after(from.checked_sub(1)) {
            if ops.len() >= SLICE_BYTES {
                self.add(Some(group), SnapshotSlice::pops(std::mem::replace(&mut ops, writer())));
                self.check_capacity(StateKey::new(SECTION_GROUPS, group.id.into(), offset))?;
            }
            ops.add(queue, PopOp::InFlight { offset, message: flight });
        }
        self.add(Some(group), SnapshotSlice::pops(ops));
        Ok(())
    }

    fn add(&mut self, group: Option<&RegisteredGroup>, slice: SnapshotSlice) {
        if !slice.is_empty() {
            // Counts the record header too, which also covers the group's name.
            self.bytes += ringmq_schema::record::record_bytes(slice.payload().len());
            self.slices.push((group.map(|it| (it.name.clone(), it.origin.created_stamp)), slice));
        }
    }

    fn check_capacity(&self, next: StateKey) -> Result<(), StateKey> {
        if self.bytes < PAGE_BYTES { Ok(()) } else { Err(next) }
    }
}
