//! What the source of a move says about its queue. Messages are read with `Fetch`, and delayed ones by
//! `timers/jobs.rs`.

use super::steps::expected;
use crate::context::Context;
use crate::context::checks::unknown_topic;
use crate::groups::begin::has_consumed;
use crate::peer::QueueId;
use crate::request::{Handled, ReplyTo, read};
use crate::seam::{Memory, Outbox};
use crate::state::beginnings::name_of;
use crate::state::flights::Flights;
use crate::state::ops::{Op, OpWriter};
use crate::state::records::Began;
use crate::state::registry::Group;
use crate::state::snapshot::Slice;
use ringmq_schema::moves::{self as wire, StateKey};
use ringmq_schema::names;
use ringmq_schema::placement::is_holder;

/// A page ends when it has this many bytes.
const PAGE_BYTES: usize = 256 << 10;
/// A slice, which becomes one record on the target, ends at this length.
pub(super) const SLICE_BYTES: usize = 8 << 10;
/// Sections of a [`StateKey`].
const GROUPS: u64 = 0;
const PRODUCERS: u64 = 1;

pub(crate) fn inspect_move<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let request = read::<wire::InspectMove<'_>>(table)?;
    let (state, topic) = (&cx.state, request.topic());
    let settings = &state.registry.topic(topic).ok_or_else(|| unknown_topic(topic))?.settings;
    let entry =
        expected(settings.moves.as_deref(), request.id(), (request.stage(), request.round()))?;
    let id = QueueId { topic, queue: entry.number };
    cx.check_shard(id)?;
    cx.check_relief()?;
    let (min, next, bytes) =
        state.queues.get(id).map_or((0, 0, 0), |it| (it.min, it.next, it.bytes));
    let mut wanted = request.offset().max(min)..next;
    let retrying = settings.name.strip_prefix(names::RETRY_PREFIX);
    if let Some(group) = retrying.and_then(|name| state.registry.group_named(name)) {
        let done = state.pops.get(group.id, id).map(Flights::done);
        let consumed = done.or(state.offsets.get(group.id, id).committed);
        wanted.start = wanted.start.max(consumed.unwrap_or(0));
    }
    for handled in state.removals.handled(id, wanted.start).take(2) {
        match handled.start <= wanted.start {
            true => wanted.start = handled.end,
            false => wanted.end = wanted.end.min(handled.start),
        }
    }
    let owners = || state.registry.groups().map(|group| state.offsets.get(group.id, id).owner);
    let halves = || state.transactions.open_after(None).filter(|(_, half)| half.queue == id);
    let args = wire::InspectMoveAnswerArgs {
        min,
        next,
        bytes,
        is_owned: entry.stage == wire::Stage::Releasing
            && owners().any(|it| it != 0 && !is_holder(it)),
        delayed: state.delayed.of(id),
        transactions: halves().count() as u64,
        delayed_transactions: halves().filter(|(_, half)| half.is_delayed).count() as u64,
        wanted_from: wanted.start,
        wanted_to: wanted.end,
    };
    cx.answer_when_durable(asker, |fbb| wire::InspectMoveAnswer::create(fbb, &args));
    cx.log.pump(cx.now, out);
    Ok(())
}

/// Every shard is asked, the queue's own first: another one may know that a group has begun.
pub(crate) fn export_state<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let request = read::<wire::ExportState<'_>>(table)?;
    let id = QueueId { topic: request.topic(), queue: request.number() };
    let topic = cx.state.registry.topic(id.topic).ok_or_else(|| unknown_topic(id.topic))?;
    let mut page = Page { id, name: name_of(&topic.settings.name), slices: Vec::new(), bytes: 0 };
    let next = page.fill(cx, request.from().copied().unwrap_or_default()).err();
    cx.answer(asker, out, |fbb| {
        let mut slices = Vec::with_capacity(page.slices.len());
        for (group, slice) in &page.slices {
            let life = group.as_ref().map_or(0, |(_, life)| *life);
            let group = group.as_ref().map(|(name, _)| fbb.create_string(name));
            let bytes = Some(fbb.create_vector(slice.payload()));
            slices
                .push(wire::StateSlice::create(fbb, &wire::StateSliceArgs { group, bytes, life }));
        }
        let args = wire::ExportStateAnswerArgs {
            slices: Some(fbb.create_vector(&slices)),
            next: next.as_ref(),
        };
        wire::ExportStateAnswer::create(fbb, &args)
    });
    Ok(())
}

struct Page {
    id: QueueId,
    /// The hash of the topic's name.
    name: u64,
    /// Each with the name and the life of its group.
    slices: Vec<(Option<(String, u64)>, Slice)>,
    bytes: usize,
}

impl Page {
    /// The error says where the next page begins.
    fn fill<M: Memory>(&mut self, cx: &Context<M>, from: StateKey) -> Result<(), StateKey> {
        let mut first = from.key();
        if from.section() == GROUPS {
            for group in cx.state.registry.groups().filter(|it| u64::from(it.id) >= first) {
                let offset = if u64::from(group.id) == first { from.offset() } else { 0 };
                self.add_group(cx, group, offset)?;
            }
            first = 0;
        }
        let mut slice = Slice::sent();
        for (producer, sent) in cx.state.sequences.of_queue(self.id, first) {
            if slice.payload().len() >= SLICE_BYTES {
                self.add(None, std::mem::replace(&mut slice, Slice::sent()));
                self.check_room(StateKey::new(PRODUCERS, producer, 0))?;
            }
            slice.add_sent(self.id, producer, sent);
        }
        self.add(None, slice);
        Ok(())
    }

    /// `from`: the first message in flight that an earlier page does not have.
    fn add_group<M: Memory>(
        &mut self,
        cx: &Context<M>,
        group: &Group,
        from: u64,
    ) -> Result<(), StateKey> {
        let (state, queue) = (&cx.state, self.id);
        self.check_room(StateKey::new(GROUPS, group.id.into(), from))?;
        let progress = state.offsets.get(group.id, queue);
        if progress.committed.is_some() || progress.generation > 0 {
            let mut slice = Slice::offsets();
            slice.add_offset(group.id, queue, &progress);
            self.add(Some(group), slice);
        }
        // The target may not know that the group has begun, and would start it at the last message.
        let has_begun = state.beginnings.topic(group.id, self.name).is_some()
            || has_consumed(cx, group.id, queue.topic);
        let end = state.beginnings.end(group.id, queue).or(has_begun.then_some(0));
        if let Some(end) = end.filter(|_| progress.committed.is_none()) {
            let mut slice = Slice::began();
            slice.add_began(&Began::Queue { group: group.id, queue, end });
            self.add(Some(group), slice);
        }
        let Some(flights) = state.pops.get(group.id, queue) else { return Ok(()) };
        let writer = || {
            let mut ops = OpWriter::new(group.id, state.pops.now_ms(cx.now));
            ops.add(queue, Op::Used { at_ms: flights.used_ms() });
            ops
        };
        let mut ops = writer();
        if from == 0 {
            ops.add(queue, Op::Begin { next: flights.next() });
        }
        for (offset, flight) in flights.after(from.checked_sub(1)) {
            if ops.len() >= SLICE_BYTES {
                self.add(Some(group), Slice::pops(std::mem::replace(&mut ops, writer())));
                self.check_room(StateKey::new(GROUPS, group.id.into(), offset))?;
            }
            ops.add(queue, Op::Out { offset, flight });
        }
        self.add(Some(group), Slice::pops(ops));
        Ok(())
    }

    fn add(&mut self, group: Option<&Group>, slice: Slice) {
        if !slice.is_empty() {
            // With the header of its record, which also covers the group's name.
            self.bytes += ringmq_schema::record::record_bytes(slice.payload().len());
            self.slices.push((group.map(|it| (it.name.clone(), it.origin.life)), slice));
        }
    }

    fn check_room(&self, next: StateKey) -> Result<(), StateKey> {
        if self.bytes < PAGE_BYTES { Ok(()) } else { Err(next) }
    }
}
