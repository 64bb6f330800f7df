//! Collects messages for a pop: first those that are available again, then new ones, as far as
//! their bytes are in memory.
//!
//! A message that is collected is taken: the record of it is appended in the same step. Messages
//! are not reserved while they are read from disk: the first pop to continue gets them.

use crate::context::Context;
use crate::context::pages::prepare_pages;
use crate::context::records::{came_to, kept_record, prepare_record};
use crate::filter::{Filter, Sql};
use crate::pop::Piece;
use crate::pop::dead::bury;
use crate::pop::missed::note_missed;
use crate::pop::parked::{Parked, Poppers, Wanted};
use crate::pop::receipts::wake_if_held_back;
use crate::queue::locate::{Located, PageName, locate, position};
use crate::reads::cut::{cut_from, is_intact};
use crate::seam::{Block, Memory, Outbox, Slice};
use crate::state::State;
use crate::state::flights::{Flight, Flights};
use crate::state::ops::{Op, OpWriter};
use ringmq_schema::admin::MessageType;
use ringmq_schema::pop::Popped;
use std::rc::Rc;

/// Most messages that one step moves to the dead letters.
pub(super) const DEAD_A_STEP: usize = 64;
/// Most work of a filter in one step, the same as for a fetch.
pub(super) const WORK_MAX: u32 = 50_000;
/// This many available messages are listed at once for a filter.
const EXAMINED_AT_ONCE: usize = 64;

/// What must be read before a pop continues.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Need {
    /// Pages of an index.
    Page(PageName),
    /// A record, by position and length.
    Record(u64, u32),
}

/// The outcome of `collect`.
#[derive(Debug)]
pub(crate) struct Collected<B> {
    pub(crate) records: Vec<Popped>,
    pub(crate) pieces: Vec<Piece<B>>,
    /// The first read that is needed, with the index of its queue.
    pub(crate) need: Option<(usize, Need)>,
    /// Stopped early because one step may not do more: there may be more messages.
    pub(crate) is_cut_short: bool,
    /// It was cut short because the filter needs a turn to call functions.
    pub(crate) needs_turn: bool,
}

/// A pop that is being served.
pub(crate) struct Taking<'a, B> {
    pub(crate) parked: &'a mut Parked<B>,
    pub(crate) ops: &'a mut OpWriter,
    /// By [`crate::pop::Pops::now_ms`].
    pub(crate) now_ms: i64,
    /// Each message has a lane, which has one message in flight at a time.
    pub(crate) is_fifo: bool,
    /// That lane is the whole queue, and not the message group.
    pub(super) is_queue_ordered: bool,
    nonce: u64,
    bytes: u64,
    is_full: bool,
    /// Most messages that it may take.
    most: usize,
    /// Work of the filter so far.
    pub(crate) filter_work: u32,
    pub(super) held_back: u32,
    pub(crate) dead: usize,
    pub(super) got: Collected<B>,
    /// The window that had the last record from disk, with its position.
    window: Option<(u64, Rc<B>)>,
    /// What the queue needs that was served last.
    last_need: Option<Need>,
}

/// The outcome of looking for a record.
pub(crate) enum Record<B> {
    There(Slice<B>),
    /// It expired, or is lost to damage.
    Gone,
    /// It must be read or repaired first, or cannot be read.
    Wait,
    /// The filter leaves it out.
    Unwanted,
}

impl<'a, B> Taking<'a, B> {
    pub(crate) fn new(
        parked: &'a mut Parked<B>,
        ops: &'a mut OpWriter,
        now_ms: i64,
        nonce: u64,
        is_fifo: bool,
    ) -> Taking<'a, B> {
        let got = Collected {
            records: Vec::new(),
            pieces: Vec::new(),
            need: None,
            is_cut_short: false,
            needs_turn: false,
        };
        Taking {
            most: parked.max_records,
            parked,
            ops,
            now_ms,
            is_fifo,
            is_queue_ordered: false,
            nonce,
            bytes: 0,
            is_full: false,
            filter_work: 0,
            held_back: 0,
            dead: 0,
            got,
            window: None,
            last_need: None,
        }
    }

    pub(crate) fn wanted(&self, at: usize) -> Wanted {
        self.parked.queues[at]
    }

    /// How many more messages it may take.
    pub(crate) fn room(&self) -> usize {
        if self.is_full { 0 } else { self.most.saturating_sub(self.got.records.len()) }
    }

    pub(super) fn needs(&mut self, at: usize, need: Need) {
        self.got.need.get_or_insert((at, need));
        self.last_need = Some(need);
    }

    /// Whether a message still fits into the answer. The first one always does.
    fn fits(&mut self, piece: &Piece<B>) -> bool {
        let bytes = piece.len();
        self.is_full |= self.bytes > 0 && self.bytes + bytes > self.parked.max_bytes;
        self.bytes += if self.is_full { 0 } else { bytes };
        !self.is_full
    }
}

impl<B: Block> Poppers<B> {
    /// Takes messages for a pop, and adds to `ops` what the log must have.
    pub(crate) fn collect<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        parked: &mut Parked<M::Block>,
        ops: &mut OpWriter,
        out: &mut Outbox<M::Block>,
    ) -> Collected<M::Block> {
        let now = cx.now;
        let settings = cx.state.registry.topic(parked.topic).map(|topic| &topic.settings);
        let is_fifo = settings.is_some_and(|s| s.message_type == MessageType::Fifo.0);
        let mut is_limited = settings.is_some_and(|s| s.consume_rate > 0);
        let order = self.order_of(cx, parked);
        let (now_ms, nonce) = (cx.state.pops.now_ms(now), cx.state.pops.new_nonce());
        if parked.binds_by.is_some() {
            self.bindings.keep(parked.asker.connection, now_ms);
        }
        let mut taking = Taking::new(parked, ops, now_ms, nonce, is_fifo);
        let group = cx.state.registry.group(taking.parked.group);
        taking.is_queue_ordered = !is_fifo && group.is_some_and(|group| group.settings.orderly);
        taking.is_fifo |= taking.is_queue_ordered;
        let may_consume = group.is_some_and(|group| group.settings.consume_enabled);
        is_limited |= group.is_some_and(|group| group.settings.consume_rate > 0);
        (taking.parked.resume_us, taking.parked.is_throttled) = (None, false);
        if is_limited {
            taking.most = taking.most.min(allowed(cx, taking.parked, now_ms));
        }
        for at in order.take_while(|_| may_consume) {
            let wanted = taking.wanted(at);
            if taking.room() == 0 {
                break;
            }
            let queue = cx.state.queues.at(wanted.slot);
            if queue.visible < queue.next {
                cx.sync_wanted = cx.log.appended();
            }
            if !wanted.failed
                && self.take_expired(cx, at, &mut taking, out)
                && self.take_bound(cx, at, &mut taking)
            {
                self.take_fresh(cx, at, &mut taking);
            }
            // What this queue needs is read ahead: while others have enough messages, no pop would
            // ever wait for it.
            if let Some(need) = taking.last_need.take()
                && !prepare(cx, need, out)
            {
                break;
            }
        }
        if let Some((start, _)) = taking.window {
            came_to(cx, start, out);
        }
        if is_limited {
            let Parked { group, topic, .. } = *taking.parked;
            cx.count_delivered(group, topic, taking.got.records.len() as u32);
        }
        taking.got
    }

    /// The order in which the queues of a pop are served. The queue for which something was just
    /// read comes first, then the one whose next message is furthest back in the log, so that one
    /// window serves several queues. Equal ones take turns.
    fn order_of<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        parked: &Parked<M::Block>,
    ) -> impl Iterator<Item = usize> + use<M, B> {
        let count = parked.queues.len();
        let rotation = self.rotation;
        self.rotation = rotation.wrapping_add(1);
        let turns = (0..count).map(|turn| (rotation % count + turn) % count);
        let mut order: Vec<(u64, usize)> = turns
            .map(|at| {
                let flights = cx.state.pops.get(parked.group, parked.queues[at].id);
                (flights.map_or(0, Flights::reached), at)
            })
            .collect();
        order.sort_by_key(|(reached, at)| (parked.first != Some(*at), *reached));
        order.into_iter().map(|(_, at)| at)
    }

    /// Hands out messages that are available again, and those that other filters left. Returns
    /// whether new ones may follow.
    fn take_expired<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        at: usize,
        taking: &mut Taking<'_, M::Block>,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        let (group, id) = (taking.parked.group, taking.wanted(at).id);
        loop {
            let Some(flights) = cx.state.pops.get(group, id) else { return false };
            let room = taking.room();
            let is_open = |flight: &Flight| self.is_open(at, flight.lane, taking);
            let expired: Vec<(u64, Flight)> = match &taking.parked.leaves {
                _ if room == 0 => Vec::new(),
                Some(filter) => flights
                    .to_examine(filter, taking.now_ms)
                    .filter(|(_, it)| is_open(it))
                    .take(EXAMINED_AT_ONCE)
                    .collect(),
                None => flights
                    .expired(taking.now_ms)
                    .filter(|(_, it)| is_open(it))
                    .take(room)
                    .collect(),
            };
            if expired.is_empty() {
                return true;
            }
            let filter = taking.parked.filter.clone();
            for (offset, flight) in expired {
                // It was handed out before it was durable, and the device has not finished its
                // write.
                if offset >= cx.state.queues.at(taking.wanted(at).slot).visible {
                    return true;
                }
                let is_dead = flight.attempt >= cx.max_attempts(group);
                let is_examined = !is_dead && (taking.parked.leaves.is_some() || flight.is_left());
                let filter = filter.as_ref().filter(|_| is_examined);
                let slice = match find_wanted(cx, at, offset, filter, taking) {
                    Record::There(slice) => slice,
                    Record::Unwanted => {
                        self.pass_over(cx, at, offset, flight, taking);
                        continue;
                    }
                    Record::Gone => {
                        note_missed(cx, at, offset..offset + 1, taking);
                        note_pop(cx, at, Op::Done { offset }, taking);
                        continue;
                    }
                    Record::Wait => return false,
                };
                let was_left = flight.is_left();
                let flights = cx.state.pops.get(group, id);
                // The message group of a message that was left is not known before.
                let is_new = flight.lane == 0 && taking.has_lanes() && !is_dead;
                let lane = if is_new { taking.lane_of(&slice) } else { flight.lane };
                let flight = Flight { lane, ..flight };
                let is_behind =
                    lane != 0 && flights.is_some_and(|f| f.is_taken_before(lane, offset));
                if is_behind || !self.is_open(at, lane, taking) {
                    self.hold_back(cx, at, (offset, flight), taking);
                    continue;
                }
                if is_dead {
                    taking.dead += 1;
                    if taking.dead > DEAD_A_STEP {
                        taking.got.is_cut_short = true;
                        return false;
                    }
                    bury(cx, at, offset, flight, &slice, taking, out);
                } else {
                    if was_left {
                        wake_if_held_back(cx, group, id);
                    }
                    if !self.hand_out(cx, at, offset, flight, Piece::There(slice), taking) {
                        return false;
                    }
                }
            }
        }
    }

    /// Hands out a message. Returns `false` if the answer has no room for it.
    pub(super) fn hand_out<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        at: usize,
        offset: u64,
        flight: Flight,
        piece: Piece<M::Block>,
        taking: &mut Taking<'_, M::Block>,
    ) -> bool {
        if taking.room() == 0 || !taking.fits(&piece) {
            return false;
        }
        assert!(flight.until_ms <= taking.now_ms, "an invisible message is not handed out");
        let until_ms = taking.now_ms.saturating_add(taking.parked.invisible_ms);
        let (nonce, attempt) = (taking.nonce, flight.attempt.saturating_add(1));
        let flight = Flight { until_ms, nonce, attempt, lane: flight.lane };
        if attempt > 1 {
            cx.figures.popped_again += 1;
            cx.attempts
                .of(taking.parked.group, taking.wanted(at).id.topic)
                .failed(1, cx.now.mono_us);
        }
        note_pop(cx, at, Op::Out { offset, flight }, taking);
        self.note_available(until_ms);
        if flight.lane != 0 {
            self.take_lane(cx, taking.lane(at, flight.lane), (offset, &piece), taking);
        }
        let queue = taking.wanted(at).id.queue;
        taking.got.records.push(Popped::new(offset, nonce, until_ms, queue, attempt, 0));
        taking.got.pieces.push(piece);
        true
    }

    /// Leaves an available message to other filters, or is done with it if there are none.
    pub(super) fn pass_over<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        at: usize,
        offset: u64,
        flight: Flight,
        taking: &mut Taking<'_, M::Block>,
    ) {
        let (group, id) = (taking.parked.group, taking.wanted(at).id);
        if taking.parked.leaves.is_none() {
            wake_if_held_back(cx, group, id);
            return note_pop(cx, at, Op::Done { offset }, taking);
        }
        if flight.lane != 0 {
            // A consumer that wants the message can take over its lane.
            if self.bindings.unbind(taking.lane(at, flight.lane)) {
                self.note_available(taking.now_ms);
            }
            // It must not hold back others of its message group that are wanted, and still comes before
            // those that are left, too.
            let flight = Flight { lane: 0, until_ms: i64::MIN, ..flight };
            note_pop(cx, at, Op::Out { offset, flight }, taking);
        }
        if let Some(filter) = &taking.parked.leaves {
            cx.state.pops.leaves(group, id, offset, filter);
        }
    }
}

/// How many messages the rate limits allow a pop. If none, it notes when to continue.
#[cold]
fn allowed<M: Memory>(cx: &mut Context<M>, parked: &mut Parked<M::Block>, now_ms: i64) -> usize {
    let (limit, resume_us) = match cx.may_deliver(parked.group, parked.topic) {
        Ok(allowed) => return allowed as usize,
        Err(throttled) => throttled,
    };
    let has_ready = |wanted: &Wanted| {
        cx.state.pops.get(parked.group, wanted.id).is_some_and(|flights| {
            flights.next() < cx.state.queues.at(wanted.slot).visible
                || flights.earliest_ms().is_some_and(|until_ms| until_ms <= now_ms)
        })
    };
    parked.is_throttled = parked.queues.iter().any(has_ready);
    if parked.is_throttled {
        cx.note_throttled(parked.group, limit);
    }
    parked.resume_us = Some(resume_us);
    0
}

/// Reads ahead what a queue needs. Returns `false` if nothing would be kept of it: then only a pop
/// that waits can use the read.
fn prepare<M: Memory>(cx: &mut Context<M>, need: Need, out: &mut Outbox<M::Block>) -> bool {
    match need {
        Need::Page(pages) => {
            prepare_pages(cx, pages, out);
            true
        }
        Need::Record(position, bytes) => prepare_record(cx, position, bytes, out),
    }
}

/// Changes what is in flight, in memory and in the log.
pub(super) fn note_pop<M: Memory>(
    cx: &mut Context<M>,
    at: usize,
    op: Op,
    taking: &mut Taking<'_, M::Block>,
) {
    let id = taking.wanted(at).id;
    cx.state.pops.apply(taking.parked.group, id, op);
    taking.ops.add(id, op);
}

/// Finds the record of an offset.
pub(crate) fn find_record<M: Memory>(
    cx: &mut Context<M>,
    at: usize,
    offset: u64,
    taking: &mut Taking<'_, M::Block>,
) -> Record<M::Block> {
    find_wanted(cx, at, offset, None, taking)
}

/// Finds the record of an offset if a filter wants it.
pub(super) fn find_wanted<M: Memory>(
    cx: &mut Context<M>,
    at: usize,
    offset: u64,
    filter: Option<&Filter>,
    taking: &mut Taking<'_, M::Block>,
) -> Record<M::Block> {
    if filter.is_some() && taking.filter_work >= WORK_MAX {
        taking.got.is_cut_short = true;
        return Record::Wait;
    }
    let Context { log, index_pages, scratch, figures, state: State { queues, .. }, .. } = cx;
    let slot = taking.wanted(at).slot;
    let (position, bytes) = match locate(queues, log, index_pages, scratch, (slot, offset), 1) {
        Located::At(_, entries) if filter.is_some_and(|filter| !filter.admits(&entries[0])) => {
            taking.filter_work += 1;
            return Record::Unwanted;
        }
        Located::At(base, entries) => (position(base, &entries[0]), entries[0].bytes),
        Located::Need(page) => {
            taking.needs(at, Need::Page(page));
            return Record::Wait;
        }
        Located::Lost(_) if cx.repairs.awaits_rows(cx.now) => return Record::Wait,
        Located::Lost(_) => {
            figures.corrupt_reads += 1;
            return Record::Gone;
        }
        Located::Nowhere => return Record::Gone,
        Located::Unreadable => {
            taking.parked.queues[at].failed = true;
            return Record::Wait;
        }
    };
    match (record_of(cx, at, offset, position, bytes, taking), filter) {
        (Record::There(slice), Some(Filter::Sql(sql))) => {
            match is_wanted(cx, sql, &slice, (position, bytes), taking) {
                Some(true) => Record::There(slice),
                Some(false) => Record::Unwanted,
                None => Record::Wait,
            }
        }
        (found, _) => found,
    }
}

/// Whether an expression selects a record. Counts the work. `None`: it needs a turn to call functions.
pub(super) fn is_wanted<M: Memory>(
    cx: &mut Context<M>,
    sql: &Sql,
    slice: &Slice<M::Block>,
    (position, bytes): (u64, u32),
    taking: &mut Taking<'_, M::Block>,
) -> Option<bool> {
    let is_from_disk = cx.log.tail.slice(position, bytes).is_none();
    let Some(judged) = sql.judge(slice.bytes(), is_from_disk) else {
        (taking.got.needs_turn, taking.got.is_cut_short) = (true, true);
        taking.filter_work = WORK_MAX;
        return None;
    };
    taking.filter_work = taking.filter_work.saturating_add(judged.work);
    cx.figures.sql_left_out += u64::from(!judged.is_wanted);
    Some(judged.is_wanted)
}

/// Takes the record at this position from memory, or notes that it must be read.
pub(super) fn record_of<M: Memory>(
    cx: &mut Context<M>,
    at: usize,
    offset: u64,
    position: u64,
    bytes: u32,
    taking: &mut Taking<'_, M::Block>,
) -> Record<M::Block> {
    if let Some(slice) = cx.log.tail.slice(position, bytes) {
        return Record::There(slice);
    }
    let held = cut_from(taking.parked.block.as_ref(), position, bytes);
    let found = held.or_else(|| kept_record(cx, position, bytes, &mut taking.window));
    let Some(slice) = found else {
        taking.needs(at, Need::Record(position, bytes));
        return Record::Wait;
    };
    if is_intact(&slice, taking.wanted(at).id, offset, cx.repairs.has_replicas) {
        return Record::There(slice);
    }
    if cx.awaits_repair(position) {
        return Record::Wait;
    }
    cx.figures.corrupt_reads += 1;
    Record::Gone
}
