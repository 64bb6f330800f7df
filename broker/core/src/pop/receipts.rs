//! Requests with receipts of popped messages: to acknowledge them, or to change their invisible
//! time.
//!
//! Invariants:
//! - an acknowledgement is answered after the device has taken its record, so it survives kill -9;
//! - a receipt counts until the message is handed out again, or gets a new receipt.

use crate::context::Context;
use crate::peer::QueueId;
use crate::pop::bindings::Lane;
use crate::pop::parked::Poppers;
use crate::request::{Handled, ReplyTo, read, refuse};
use crate::seam::{Block, Memory, Outbox};
use crate::state::flights::{Flight, Flights};
use crate::state::ops::{Op, OpWriter};
use crate::state::records::Committed;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::limits::{INVISIBLE_MS_MAX, RECEIPTS_MAX};
use ringmq_schema::pop::{
    Ack, AckAnswer, AckAnswerArgs, ChangeInvisible, ChangeInvisibleAnswer,
    ChangeInvisibleAnswerArgs, Changed, Receipt,
};
use ringmq_schema::record::Kind;

impl<B: Block> Poppers<B> {
    pub(crate) fn change_invisible<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let now = cx.now;
        let request = read::<ChangeInvisible<'_>>(table)?;
        let group = request.group();
        let receipts = request.receipts().unwrap_or_default();
        check_receipts(cx, group, receipts.len())?;
        if request.invisible_ms() > INVISIBLE_MS_MAX {
            let text = format!(
                "the invisible time is {} ms, at most {INVISIBLE_MS_MAX} are allowed",
                request.invisible_ms()
            );
            return Err(refuse(Status::BadRequest, text));
        }
        let is_release = request.uncounted() || request.in_order();
        if is_release && request.invisible_ms() > 0 {
            let text = format!(
                "released messages are available immediately: their invisible time must be 0, not \
                 {} ms",
                request.invisible_ms()
            );
            return Err(refuse(Status::BadRequest, text));
        }
        let until_ms = cx.state.pops.now_ms(now).saturating_add(i64::from(request.invisible_ms()));
        let nonce = if is_release { 0 } else { cx.state.pops.new_nonce() };
        let mut ops = OpWriter::new(group, cx.state.pops.now_ms(now));
        let keeps_receipt = request.keeps_receipt() && !is_release;
        let mut changed = Vec::with_capacity(receipts.len());
        for receipt in receipts {
            let id = QueueId { topic: receipt.topic(), queue: receipt.queue() };
            changed.push(match in_flight(cx, group, id, receipt) {
                Err(status) => Changed::new(0, 0, status.code(), 0, 0),
                // Its time was over, and a filter has left it to others. It no longer holds back its
                // message group, which would overtake it while it is hidden.
                Ok(flight) if flight.is_left() && !is_release => {
                    Changed::new(0, 0, Status::BadReceipt.code(), 0, 0)
                }
                Ok(flight) => {
                    let nonce = if keeps_receipt { flight.nonce } else { nonce };
                    let flight = if request.uncounted() {
                        flight.given_back()
                    } else if is_release {
                        Flight { attempt: flight.attempt, ..flight.given_back() }
                    } else {
                        Flight { until_ms, nonce, ..flight }
                    };
                    let op = Op::Out { offset: receipt.offset(), flight };
                    cx.state.pops.apply(group, id, op);
                    ops.add(id, op);
                    self.note_available(until_ms);
                    let lane = Lane { group, queue: id, hash: flight.lane };
                    match request.invisible_ms() {
                        0 => self.offer_to_holder(cx, lane, receipt.offset()),
                        _ => self.bindings.renewed(lane, cx.state.pops.now_ms(now)),
                    }
                    Changed::new(nonce, until_ms, Status::Ok.code(), 0, 0)
                }
            });
        }
        answer_receipts(cx, ops, asker, out, |fbb| {
            let receipts = Some(fbb.create_vector(&changed));
            ChangeInvisibleAnswer::create(fbb, &ChangeInvisibleAnswerArgs { receipts })
        });
        Ok(())
    }
}

impl<M: Memory> Context<M> {
    /// Whether pops with filters get none of a queue's new messages, because too many match no filter.
    pub(crate) fn is_blocked(&self, group: u32, id: QueueId) -> bool {
        let both = self.state.pops.get(group, id).zip(self.state.queues.get(id));
        both.is_some_and(|(flights, queue)| {
            flights.left() >= self.config.pop_unwanted && flights.next() < queue.visible
        })
    }

    /// Sets a group to another offset. What it has in flight is forgotten, and its receipts count
    /// no more.
    pub(crate) fn reset_popped(
        &mut self,
        group: u32,
        id: QueueId,
        next: u64,
        out: &mut Outbox<M::Block>,
    ) {
        let now = self.now;
        if self.state.pops.get(group, id).is_none() {
            return;
        }
        let mut ops = OpWriter::new(group, self.state.pops.now_ms(now));
        let op = Op::Begin { next };
        self.state.pops.apply(group, id, op);
        ops.add(id, op);
        self.log.append_state(Kind::Pop, &ops.finish(), false, now, out);
        if let Some(slot) = self.state.queues.slot(id) {
            let waiting = std::mem::take(&mut self.state.queues.at_mut(slot).waiting);
            self.wake(waiting);
        }
    }

    /// Skips new messages that a member of the group has read and committed. Messages that were
    /// handed out to a pop stay in flight: only a receipt ends them.
    pub(crate) fn skip_committed(
        &mut self,
        group: u32,
        moved: &[Committed],
        out: &mut Outbox<M::Block>,
    ) {
        let now = self.now;
        let mut ops = OpWriter::new(group, self.state.pops.now_ms(now));
        for Committed { queue, offset, .. } in moved {
            if self.state.pops.get(group, *queue).is_some_and(|flights| flights.next() < *offset) {
                let op = Op::Next { next: *offset };
                self.state.pops.apply(group, *queue, op);
                ops.add(*queue, op);
            }
        }
        if !ops.is_empty() {
            self.log.append_state(Kind::Pop, &ops.finish(), false, now, out);
        }
    }
}

pub(crate) fn ack<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let now = cx.now;
    let request = read::<Ack<'_>>(table)?;
    let group = request.group();
    let receipts = request.receipts().unwrap_or_default();
    check_receipts(cx, group, receipts.len())?;
    let mut ops = OpWriter::new(group, cx.state.pops.now_ms(now));
    let mut statuses = Vec::with_capacity(receipts.len());
    let acked_before = cx.figures.popped_acked;
    for receipt in receipts {
        let id = QueueId { topic: receipt.topic(), queue: receipt.queue() };
        let status = match in_flight(cx, group, id, receipt) {
            Err(status) => status,
            Ok(_) => {
                cx.figures.popped_acked += 1;
                wake_if_held_back(cx, group, id);
                let op = Op::Done { offset: receipt.offset() };
                cx.state.pops.apply(group, id, op);
                ops.add(id, op);
                Status::Ok
            }
        };
        statuses.push(status.code());
    }
    // The receipts of a request are nearly always of one topic.
    if let Some(first) = statuses.iter().position(|status| *status == Status::Ok.code()) {
        let acked = cx.figures.popped_acked - acked_before;
        cx.attempts.of(group, receipts.get(first).topic()).succeeded(acked, now.mono_us);
    }
    answer_receipts(cx, ops, asker, out, |fbb| {
        let statuses = Some(fbb.create_vector(&statuses));
        AckAnswer::create(fbb, &AckAnswerArgs { statuses })
    });
    Ok(())
}

fn check_receipts<M: Memory>(cx: &Context<M>, group: u32, count: usize) -> Handled {
    cx.check_group(group)?;
    cx.check_relief()?;
    if count == 0 {
        return Err(refuse(Status::BadRequest, "the request names no receipts"));
    }
    if count > RECEIPTS_MAX {
        let text = format!("the request has {count} receipts, at most {RECEIPTS_MAX} are allowed");
        return Err(refuse(Status::BadRequest, text));
    }
    Ok(())
}

/// The message in flight that a receipt names.
fn in_flight<M: Memory>(
    cx: &Context<M>,
    group: u32,
    id: QueueId,
    receipt: &Receipt,
) -> Result<Flight, Status> {
    if cx.state.registry.topic(id.topic).ok_or(Status::UnknownTopic)?.settings.is_closed(id.queue) {
        return Err(Status::NotReady);
    }
    let flights = cx.state.pops.get(group, id);
    let flight = flights.and_then(|f| f.of_receipt(receipt.offset(), receipt.nonce()));
    flight.ok_or(Status::BadReceipt)
}

/// Wakes pops that wait until a message is done. The caller ends one.
pub(super) fn wake_if_held_back<M: Memory>(cx: &mut Context<M>, group: u32, id: QueueId) {
    let is_full = |flights: &Flights| {
        flights.taken() >= cx.config.pop_in_flight || flights.left() >= cx.config.pop_unwanted
    };
    let flights = cx.state.pops.get(group, id);
    let all_full = cx.state.pops.in_flight() >= cx.config.pops_in_flight;
    let waits = flights.is_some_and(|flights| flights.holds_back() || is_full(flights));
    if let Some(slot) = cx.state.queues.slot(id).filter(|_| waits || all_full) {
        let waiting = std::mem::take(&mut cx.state.queues.at_mut(slot).waiting);
        cx.wake(waiting);
    }
}

/// Logs the changes, and answers when the device has taken them.
fn answer_receipts<M: Memory, T>(
    cx: &mut Context<M>,
    ops: OpWriter,
    asker: ReplyTo,
    out: &mut Outbox<M::Block>,
    build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
) {
    let now = cx.now;
    if ops.is_empty() {
        return cx.answer(asker, out, build);
    }
    let end = cx.log.append_state(Kind::Pop, &ops.finish(), false, now, out);
    cx.answer_at(end, false, asker, build);
}
