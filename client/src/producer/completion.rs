//! Handles batches that were acknowledged or rejected, lost their connection, or timed out.
//!
//! If a broker cannot be reached, or rejects a batch for a temporary reason (a full disk, a busy or
//! starting broker), nothing was stored. Such attempts are retried until the deadline. All other
//! failures use up the producer's retries, because the batch might be stored twice, or rejected
//! each time.
//!
//! No batch waits for a broker that is unresponsive or offline while another broker can take it,
//! unless it may be stored there: only its own queue recognises a second copy, so it waits for half of
//! the timeout. Batches of message groups and of chosen queues have no other broker.

use super::engine::ProducerEngine;
use super::lane::{LaneClass, ProducerBatch, QueueSendLane};
use super::receipt::BatchAck;
use super::state::{InFlightBatch, ProducerState};
use crate::connection::ResponseFrame;
use crate::error::{Error, ErrorKind, Result};
use crate::retry::BACKOFF;
use crate::types::{Queue, SendStatus};
use ringmq_schema::error::{Retry, Status};
use ringmq_schema::tables::read_produce_response;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// If a broker has not responded for this long, or has not accepted a connection, it gets no more
/// plain messages while others respond.
pub(super) const SLOW_THRESHOLD: Duration = Duration::from_millis(550);
/// A plain batch that may be stored is sent to another broker after half of its timeout, or after
/// this long.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);

impl ProducerEngine {
    /// Handles the response to a batch, or the end of its connection.
    pub(super) fn handle_response(self: &Arc<Self>, id: u64, response: Result<ResponseFrame>) {
        let now = Instant::now();
        let mut guard = self.lock();
        let state = &mut *guard;
        self.extend_deadlines_by_stall(state, now);
        // A batch that is no longer in flight has timed out, and its failure was already handled.
        let Some(InFlightBatch {
            queue_and_shard: (queue, shard), batch, lane, sent_at: sent, ..
        }) = state.in_flight.remove(&id)
        else {
            return;
        };
        state.lanes[lane].in_flight -= 1;

        let mut needs_driver = true;
        match response.and_then(|response| parse_ack(&response, &batch, &queue, Some(shard))) {
            Ok(stored) => {
                let latency = now - sent;
                state.faults.record_response(queue.host(), latency, now);
                state.admission.record_ack(batch.space.bytes, latency);
                state.lanes[lane].first_acked_since_sweep.get_or_insert(id);
                state.lanes[lane].last_acknowledged_at = Some(now);
                state.lanes[lane].is_failing = false;
                // A second ready task would wake another thread.
                needs_driver = !batch.is_forwarded || Arc::strong_count(&batch.outcome) == 1;
                if stored.status != SendStatus::SendOk && !self.settings.accept_weaker {
                    state.stop_message_groups(lane, &batch, &stored.durability_error());
                }
                state.completed.push((batch, Ok(stored)));
            }
            Err(error) => self.handle_failure(state, lane, batch, error, now),
        }
        self.send_sealed_batches(state, lane, now, None);
        if state.lanes[lane].has_open_batch() && !state.lanes[lane].flush_scheduled {
            state.schedule_flush(lane);
        }
        if needs_driver && !state.to_flush.is_empty() {
            self.wake_driver.notify_one();
        }
        self.unlock_and_deliver(guard);
    }

    /// Handles a failed attempt. Sends the batch again if that can help; otherwise its messages
    /// fail.
    pub(super) fn handle_failure(
        self: &Arc<Self>,
        state: &mut ProducerState,
        lane: usize,
        mut batch: Box<ProducerBatch>,
        error: Error,
        now: Instant,
    ) {
        if let Some((fence, _)) = error.outdated_fence_index().and_then(|at| batch.fences.get(at)) {
            // The messages of other senders are resent at once.
            fence.revoke();
            return state.lanes[lane].sealed.push_front(batch);
        }
        if error.status() == Some(Status::OutOfSequence) && !batch.maybe_stored {
            // The broker has rejected the batch until too many later ones had passed it.
            return state.lanes[lane].push_as_new(batch);
        }
        let retry = retry_policy(&error);
        self.record_throttle(state, lane, &error, now);
        state.lanes[lane].is_failing = true;
        batch.total_attempts += 1;
        batch.maybe_stored |= error.kind() == ErrorKind::Unknown;
        let is_transient = match error.kind() {
            ErrorKind::Unreachable => true,
            // An application without retries wants to know this at once.
            ErrorKind::Busy => self.settings.retries > 0,
            _ => false,
        };
        batch.counted_attempts += u32::from(!is_transient);
        let is_plain = state.lanes[lane].class != LaneClass::Ordered;
        let is_pinned = !is_plain || batch.may_be_in_its_queue() && self.forbids_copies(&batch);
        let is_movable = is_plain && self.may_switch_queue(&batch, now);
        let used_up = !is_pinned && batch.counted_attempts > self.settings.retries;
        if error.kind() == ErrorKind::Unreachable && !used_up && now >= batch.deadline {
            // The result must not depend on whether this attempt or the sweep meets the deadline.
            batch.last_error = Some(error);
            let error = deadline_error(&state.lanes[lane]);
            return fail_batch(state, lane, batch, error);
        }
        if retry == Retry::Never || used_up || now >= batch.deadline {
            return fail_batch(state, lane, batch, error);
        }
        let queue = Arc::clone(&state.lanes[lane].queue);
        if let (Some(Status::DiskFull | Status::ShardFailed), Some(target)) =
            (error.status(), &state.lanes[lane].target)
        {
            state.faults.mark_shard_failed(target, now);
        }
        match (retry, error.status()) {
            (Retry::Elsewhere, Some(Status::Busy)) => {
                state.faults.mark_slow_if_overdue(queue.host(), SLOW_THRESHOLD, now);
            }
            (Retry::Elsewhere, _) => state.faults.mark_failed(queue.host(), now),
            (Retry::AfterRefresh, _) => {
                state.to_refresh.push(Arc::clone(&queue.topic));
                self.wake_driver.notify_one();
            }
            _ => {}
        }
        tracing::debug!(%queue, %error, tries = batch.total_attempts, "sending again");
        let backoff =
            error.retry_after().unwrap_or_else(|| BACKOFF.delay_after(batch.total_attempts));
        // A lost response does not show that the cause of an earlier rejection has ended.
        let is_lost_response = error.kind() == ErrorKind::Unknown && error.status().is_none();
        if !is_lost_response || batch.last_error.as_ref().is_none_or(|it| it.status().is_none()) {
            batch.last_error = Some(error);
        }
        // Between brokers with the same fault, the batch would only go back and forth.
        if is_movable
            && retry != Retry::Here
            && let Some(other) = state.healthier_lane(lane, now)
        {
            state.lanes[other].push_as_new(batch);
            return self.send_sealed_batches(state, other, now, None);
        }
        let at = &mut state.lanes[lane];
        at.sealed.push_front(batch);
        at.backoff_until = Some(now + backoff);
        self.wake_driver.notify_one();
    }

    /// Whether a plain batch must never be stored in two queues. Nobody would get the handle to recall a
    /// second copy of a delayed message.
    fn forbids_copies(&self, batch: &ProducerBatch) -> bool {
        self.settings.idempotent || batch.delayed
    }

    /// Whether a plain batch may go to another queue at this time.
    fn may_switch_queue(&self, batch: &ProducerBatch, now: Instant) -> bool {
        let timeout = self.settings.timeout;
        // The deadline leaves out stalls of this process.
        let waited = timeout.saturating_sub(batch.deadline.saturating_duration_since(now));
        !batch.may_be_in_its_queue()
            || !self.forbids_copies(batch) && waited >= (timeout / 2).min(FAILOVER_TIMEOUT)
    }

    /// Fails batches whose deadline has passed, and moves those whose queue is gone or whose broker
    /// is unresponsive.
    pub(super) fn sweep_deadlines(self: &Arc<Self>, state: &mut ProducerState, now: Instant) {
        self.extend_on_progress(state, now);
        self.handle_slow_brokers(state, now);
        let expired: Vec<u64> = state
            .in_flight
            .iter()
            .filter(|(_, request)| request.batch.deadline <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in expired {
            let Some(InFlightBatch { batch, lane, connection, correlation, .. }) =
                state.in_flight.remove(&id)
            else {
                continue;
            };
            connection.remove_waiter(correlation);
            state.lanes[lane].in_flight -= 1;
            let broker = Arc::clone(state.lanes[lane].queue.host());
            state.faults.mark_failed(&broker, now);
            let text = "the broker did not respond before the deadline; the message may be stored";
            fail_batch(state, lane, batch, Error::new(ErrorKind::Unknown, "send", text));
        }
        state.deactivate_idle_lanes();
        for lane in state.active_lanes.clone() {
            self.reroute_batches(state, lane, now);
            // The route may have its queue again, or its connection may have ended with no batch in
            // flight.
            if !state.lanes[lane].sealed.is_empty() {
                self.send_sealed_batches(state, lane, now, None);
            }
            let at = &mut state.lanes[lane];
            if at.open_deadline().is_some_and(|deadline| deadline <= now) {
                at.seal();
            }
            if !at.sealed.iter().any(|batch| batch.deadline <= now) {
                continue;
            }
            let (waiting, expired) =
                std::mem::take(&mut at.sealed).into_iter().partition(|batch| batch.deadline > now);
            at.sealed = waiting;
            for batch in expired {
                let error = deadline_error(&state.lanes[lane]);
                fail_batch(state, lane, batch, error);
            }
        }
    }

    /// Avoids brokers whose responses or connections are slow, and sends overdue batches to others.
    fn handle_slow_brokers(self: &Arc<Self>, state: &mut ProducerState, now: Instant) {
        let mut overdue = Vec::new();
        for (id, request) in &state.in_flight {
            let waited = now - request.waiting_since;
            if waited < SLOW_THRESHOLD {
                continue;
            }
            let lane = &state.lanes[request.lane];
            state.faults.mark_slow_if_overdue(lane.queue.host(), waited, now);
            let half = request.batch.deadline.saturating_duration_since(request.waiting_since) / 2;
            let may_move = lane.class == LaneClass::AnyQueue
                && !self.forbids_copies(&request.batch)
                && request.batch.counted_attempts < self.settings.retries;
            if may_move && waited >= half.min(FAILOVER_TIMEOUT) {
                overdue.push(*id);
            }
        }
        let ProducerState { lanes, active_lanes: watched, faults, .. } = &mut *state;
        let is_late = |lane: &&QueueSendLane| {
            lane.connecting_since.is_some_and(|since| now - since >= SLOW_THRESHOLD)
        };
        // Recorded after the slow responses, because a broker that accepts no connection is worse.
        let watched = watched.iter().map(|lane| &lanes[*lane]);
        watched.filter(is_late).for_each(|lane| faults.mark_failed(lane.queue.host(), now));
        for id in overdue {
            let Some(lane) = state.in_flight.get(&id).map(|request| request.lane) else { continue };
            if state.healthier_lane(lane, now).is_none() {
                // The response may still come.
                continue;
            }
            if let Some(InFlightBatch { batch, connection, correlation, .. }) =
                state.in_flight.remove(&id)
            {
                connection.remove_waiter(correlation);
                state.lanes[lane].in_flight -= 1;
                let text = "the broker did not respond in time";
                self.handle_failure(
                    state,
                    lane,
                    batch,
                    Error::new(ErrorKind::Unknown, "send", text),
                    now,
                );
            }
        }
    }

    /// Gives the lane's batches to another queue if its own is gone from the route, or its broker
    /// is offline or unresponsive.
    fn reroute_batches(self: &Arc<Self>, state: &mut ProducerState, lane: usize, now: Instant) {
        let at = &state.lanes[lane];
        let is_fine = at.is_online() && !state.faults.is_avoided(at.queue.host(), now);
        let is_empty = at.sealed.is_empty() && !at.has_open_batch();
        // The queue of a message group may return before the deadline, if its broker restarts.
        if is_fine || is_empty || at.class == LaneClass::Ordered {
            return;
        }
        let other = match at.target {
            Some(_) => state.healthier_lane(lane, now),
            None => state.lane_on_other_broker(lane, now).filter(|other| *other != lane),
        };
        let Some(other) = other else { return };
        state.lanes[lane].seal();
        let batches = std::mem::take(&mut state.lanes[lane].sealed);
        let (moving, staying): (Vec<_>, Vec<_>) =
            batches.into_iter().partition(|batch| self.may_switch_queue(batch, now));
        state.lanes[lane].sealed.extend(staying);
        moving.into_iter().for_each(|batch| state.lanes[other].push_as_new(batch));
        self.send_sealed_batches(state, other, now, None);
    }
}

/// The error of a batch that is still in this lane at its deadline.
fn deadline_error(lane: &QueueSendLane) -> Error {
    let (kind, text) = match &lane.target {
        None => {
            let text =
                "the topic was deleted, or no longer has this queue, or its broker is drained";
            (ErrorKind::NotFound, text.to_owned())
        }
        Some(_) if lane.is_online() => {
            (ErrorKind::Timeout, "the message could not be sent before the deadline".to_owned())
        }
        Some(target) => {
            let text = format!(
                "broker {} was offline until the deadline: start it, or run `ringmq cluster forget` \
                 if it will not return",
                target.queue.host()
            );
            (ErrorKind::Timeout, text)
        }
    };
    Error::new(kind, "send", text)
}

fn parse_ack(
    response: &ResponseFrame,
    batch: &ProducerBatch,
    queue: &Arc<Queue>,
    shard: Option<u16>,
) -> Result<BatchAck> {
    let table =
        read_produce_response(response.table()).map_err(|error| Error::protocol("send", error))?;
    if table.records != batch.record_count {
        let sent = batch.record_count;
        let stored = table.records;
        return Err(Error::protocol("send", format!("{sent} records sent, {stored} acknowledged")));
    }
    let status = match table.status.0 {
        1 => SendStatus::FlushDiskTimeout,
        2 => SendStatus::FlushSlaveTimeout,
        3 => SendStatus::SlaveNotAvailable,
        _ => SendStatus::SendOk,
    };
    let queue = Arc::clone(queue);
    let position = table.position;
    let base_offset = table.base_offset;
    let ahead_ms = batch.broker_clock_ahead_ms;
    Ok(BatchAck { queue, base_offset, position, shard, broker_clock_ahead_ms: ahead_ms, status })
}

fn retry_policy(error: &Error) -> Retry {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<Error>());
    let is_closed_here = cause.is_some_and(|cause| cause.kind() == ErrorKind::Closed);
    match (error.status(), error.kind()) {
        (Some(status), _) => status.retry(),
        // The connection's runtime is ending. The broker is healthy, so a retry is a duplicate.
        (None, ErrorKind::Unknown) if is_closed_here => Retry::Never,
        (None, ErrorKind::Unreachable | ErrorKind::Unknown) => Retry::Elsewhere,
        _ => Retry::Never,
    }
}

/// Fails all messages of a batch with this error.
pub(super) fn fail_batch(
    state: &mut ProducerState,
    lane: usize,
    mut batch: Box<ProducerBatch>,
    error: Error,
) {
    state.lanes[lane].is_failing = true;
    let queue = state.lanes[lane].queue.to_string();
    let maybe_stored = batch.maybe_stored && error.kind() != ErrorKind::Unknown;
    let mut error = error.during("send").on(queue);
    // A rejection names the cause and the remedy, which an error at the deadline does not know.
    if let Some(last) = batch.last_error.take().filter(|_| error.status().is_none()) {
        let is_timeout = error.kind() == ErrorKind::Timeout;
        if is_timeout && last.status().is_some() {
            error = last.during("send").on(error.target());
        } else if is_timeout || last.status().is_some() {
            error.set_message(format!("{}; last error: {last}", error.message()));
            error = error.caused_by(last);
        }
    }
    if maybe_stored {
        let text =
            format!("an attempt may have stored the message, and the last one failed: {error}");
        error = Error::new(ErrorKind::Unknown, "send", text).on(error.target()).caused_by(error);
    }
    // Fences must be revoked before the lane's next batch is sent.
    batch.fences.iter().for_each(|(fence, _)| fence.fail(&error));
    let index = state.completed.len();
    state.stop_message_groups(lane, &batch, &error);
    // `close` reports the first error, which must be the cause of the others.
    state.completed.insert(index, (batch, Err(error)));
}
