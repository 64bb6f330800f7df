//! Requests with receipts of popped messages: to acknowledge them, or to change their invisible
//! time.
//!
//! Invariants:
//! - an acknowledgement is confirmed after its record is written, so it survives kill -9;
//! - a receipt is valid until the message is redelivered, or gets a new receipt.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::peer::QueueId;
use crate::pop::bindings::OrderingLane;
use crate::pop::pending::PendingPops;
use crate::request::{ReplyTo, RequestResult, parse_table, request_error};
use crate::state::in_flight::{DeliveryNote, InFlightMessage, QueuePopState};
use crate::state::pop_ops::{PopOp, PopOpWriter};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::limits::{INVISIBLE_MS_MAX, RECEIPTS_MAX};
use ringmq_schema::pop::{
    Ack, AckAnswer, AckAnswerArgs, ChangeInvisible, ChangeInvisibleAnswer,
    ChangeInvisibleAnswerArgs, Changed, Receipt,
};
use ringmq_schema::record::RecordKind;

impl PendingPops {
    pub(crate) fn change_invisible(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let now = cx.now;
        let request = parse_table::<ChangeInvisible<'_>>(table)?;
        let group = request.group();
        let receipts = request.receipts().unwrap_or_default();
        check_receipts(cx, group, receipts.len())?;
        if request.invisible_ms() > INVISIBLE_MS_MAX {
            let text = format!(
                "the invisible time is {} ms, at most {INVISIBLE_MS_MAX} are allowed",
                request.invisible_ms()
            );
            return Err(request_error(Status::BadRequest, text));
        }
        let is_release = request.uncounted() || request.in_order();
        if is_release && request.invisible_ms() > 0 {
            let text = format!(
                "released messages are available immediately: their invisible time must be 0, not \
                 {} ms",
                request.invisible_ms()
            );
            return Err(request_error(Status::BadRequest, text));
        }
        let now_ms = cx.state.pops.now_ms(now);
        let until_ms = now_ms.saturating_add(i64::from(request.invisible_ms()));
        let nonce = if is_release { 0 } else { cx.state.pops.new_nonce() };
        let mut ops = PopOpWriter::new(group, cx.state.pops.now_ms(now));
        let keeps_receipt = request.keeps_receipt() && !is_release;
        let mut changed = Vec::with_capacity(receipts.len());
        for receipt in receipts {
            let id = QueueId { topic: receipt.topic(), queue: receipt.queue() };
            changed.push(match resolve_receipt(cx, group, id, receipt) {
                Err(status) => Changed::new(0, 0, status.code(), 0, 0),
                // The message's invisible time expired, and a filter has left it to others. It no
                // longer holds back its message group, which would overtake it while it is
                // invisible.
                Ok(flight) if flight.is_unclaimed() && !is_release => {
                    Changed::new(0, 0, Status::BadReceipt.code(), 0, 0)
                }
                Ok(flight) => {
                    let offset = receipt.offset();
                    let nonce = if keeps_receipt { flight.receipt_nonce } else { nonce };
                    let note = cx.state.pops.get(group, id).and_then(|state| state.note(offset));
                    let was_uncounted = note == Some(DeliveryNote::Uncounted);
                    let attempt = flight.attempt.saturating_add(was_uncounted.into());
                    let flight = InFlightMessage { attempt, ..flight };
                    let until_ms = match cx.state.registry.group(group) {
                        Some(group) if request.uses_backoff() => {
                            let backoff_ms = group.settings.backoff_ms(attempt);
                            now_ms.saturating_add_unsigned(backoff_ms.min(INVISIBLE_MS_MAX.into()))
                        }
                        _ => until_ms,
                    };
                    let flight = if request.uncounted() {
                        flight.to_released()
                    } else if is_release {
                        InFlightMessage { attempt, ..flight.to_released() }
                    } else {
                        InFlightMessage {
                            invisible_until_ms: until_ms,
                            receipt_nonce: nonce,
                            ..flight
                        }
                    };
                    let op = PopOp::InFlight { offset, message: flight };
                    cx.state.pops.apply(group, id, op);
                    ops.add(id, op);
                    if request.failed() {
                        cx.state.pops.set_note(group, id, offset, DeliveryNote::Failed);
                    }
                    self.schedule_redelivery(until_ms);
                    let lane = OrderingLane {
                        group,
                        queue: id,
                        ordering_key_hash: flight.ordering_key_hash,
                    };
                    match request.invisible_ms() {
                        0 => self.notify_lane_holder(cx, lane, receipt.offset()),
                        _ => self.bindings.renew_holder(lane, cx.state.pops.now_ms(now)),
                    }
                    Changed::new(nonce, until_ms, Status::Ok.code(), 0, 0)
                }
            });
        }
        log_and_respond(cx, ops, reply_to, out, |fbb| {
            let receipts = Some(fbb.create_vector(&changed));
            ChangeInvisibleAnswer::create(fbb, &ChangeInvisibleAnswerArgs { receipts })
        });
        Ok(())
    }
}

impl ShardContext {
    /// Whether pops with filters get none of a queue's new messages, because too many match no filter.
    pub(crate) fn is_blocked_by_unmatched(&self, group: u32, id: QueueId) -> bool {
        let both = self.state.pops.get(group, id).zip(self.state.queues.get(id));
        both.is_some_and(|(flights, queue)| {
            flights.unclaimed_count() >= self.config.pop_unmatched
                && flights.next_offset() < queue.visible_end
        })
    }

    /// Resets a group to another offset. What it has in flight is forgotten, and its receipts
    /// become invalid.
    pub(crate) fn reset_pop_offset(
        &mut self,
        group: u32,
        id: QueueId,
        next: u64,
        out: &mut Outbox,
    ) {
        let now = self.now;
        if self.state.pops.get(group, id).is_none() {
            return;
        }
        let mut ops = PopOpWriter::new(group, self.state.pops.now_ms(now));
        let op = PopOp::StartAt { next };
        self.state.pops.apply(group, id, op);
        ops.add(id, op);
        self.log.append_state(RecordKind::Pop, &ops.finish(), false, now, out);
        if let Some(slot) = self.state.queues.slot(id) {
            let waiting = std::mem::take(&mut self.state.queues.at_mut(slot).waiters);
            self.wake(waiting);
        }
    }
}

pub(crate) fn ack(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let now = cx.now;
    let request = parse_table::<Ack<'_>>(table)?;
    let group = request.group();
    let receipts = request.receipts().unwrap_or_default();
    check_receipts(cx, group, receipts.len())?;
    let mut ops = PopOpWriter::new(group, cx.state.pops.now_ms(now));
    let mut statuses = Vec::with_capacity(receipts.len());
    let acked_before = cx.metrics.popped_acked;
    for receipt in receipts {
        let id = QueueId { topic: receipt.topic(), queue: receipt.queue() };
        let status = match resolve_receipt(cx, group, id, receipt) {
            Err(status) => status,
            Ok(_) => {
                cx.metrics.popped_acked += 1;
                wake_if_held_back(cx, group, id);
                let op = PopOp::Done { offset: receipt.offset() };
                cx.state.pops.apply(group, id, op);
                ops.add(id, op);
                Status::Ok
            }
        };
        statuses.push(status.code());
    }
    // The receipts of a request are nearly always of one topic.
    if let Some(first) = statuses.iter().position(|status| *status == Status::Ok.code()) {
        let acked = cx.metrics.popped_acked - acked_before;
        cx.attempts
            .window_mut(group, receipts.get(first).topic())
            .record_successes(acked, now.mono_us);
    }
    log_and_respond(cx, ops, reply_to, out, |fbb| {
        let statuses = Some(fbb.create_vector(&statuses));
        AckAnswer::create(fbb, &AckAnswerArgs { statuses })
    });
    Ok(())
}

fn check_receipts(cx: &ShardContext, group: u32, count: usize) -> RequestResult {
    cx.check_group_exists(group)?;
    cx.check_can_write_cleanup()?;
    if count == 0 {
        return Err(request_error(Status::BadRequest, "the request names no receipts"));
    }
    if count > RECEIPTS_MAX {
        let text = format!("the request has {count} receipts, at most {RECEIPTS_MAX} are allowed");
        return Err(request_error(Status::BadRequest, text));
    }
    Ok(())
}

/// The message in flight that a receipt names.
fn resolve_receipt(
    cx: &ShardContext,
    group: u32,
    id: QueueId,
    receipt: &Receipt,
) -> Result<InFlightMessage, Status> {
    if cx
        .state
        .registry
        .topic(id.topic)
        .ok_or(Status::UnknownTopic)?
        .settings
        .is_queue_closed_by_move(id.queue)
    {
        return Err(Status::NotReady);
    }
    let flights = cx.state.pops.get(group, id);
    let flight = flights.and_then(|f| f.find_by_receipt(receipt.offset(), receipt.nonce()));
    flight.ok_or(Status::BadReceipt)
}

/// Wakes pops that are blocked by in-flight messages. Called when one of these is settled.
pub(super) fn wake_if_held_back(cx: &mut ShardContext, group: u32, id: QueueId) {
    let is_full = |flights: &QueuePopState| {
        flights.claimed_count() >= cx.config.pop_in_flight
            || flights.unclaimed_count() >= cx.config.pop_unmatched
    };
    let flights = cx.state.pops.get(group, id);
    let all_full = cx.state.pops.in_flight() >= cx.config.pops_in_flight;
    let waits = flights.is_some_and(|flights| flights.has_blocked_messages() || is_full(flights));
    if let Some(slot) = cx.state.queues.slot(id).filter(|_| waits || all_full) {
        let waiting = std::mem::take(&mut cx.state.queues.at_mut(slot).waiters);
        cx.wake(waiting);
    }
}

/// Logs the changes, and responds when they are written.
fn log_and_respond<T>(
    cx: &mut ShardContext,
    ops: PopOpWriter,
    reply_to: ReplyTo,
    out: &mut Outbox,
    build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
) {
    let now = cx.now;
    if ops.is_empty() {
        return cx.respond(reply_to, out, build);
    }
    let end = cx.log.append_state(RecordKind::Pop, &ops.finish(), false, now, out);
    cx.respond_at_log_position(end, false, reply_to, build);
}
