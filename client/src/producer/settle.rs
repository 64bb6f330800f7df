//! Handles batches that were answered, refused, cut off or late.
//!
//! If a broker cannot be reached, or refuses a batch for a temporary reason (a full disk, a busy or
//! starting broker), nothing was stored. Such attempts are repeated until the deadline. All other
//! failures use up the producer's retries, because the batch might be stored twice, or refused each
//! time.
//!
//! No batch waits for a broker that is silent or away while another broker can take it. Batches of
//! message groups and of chosen queues have no other broker.

use super::engine::Engine;
use super::lane::{Batch, Class, Lane};
use super::receipt::Stored;
use super::state::{InFlight, State};
use crate::connection::Answer;
use crate::error::{Error, ErrorKind, Result};
use crate::retry::BACKOFF;
use crate::types::{Queue, SendStatus};
use ringmq_schema::error::{Retry, Status};
use ringmq_schema::tables::read_produce_response;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// If a broker has not answered for this long, or has not accepted a connection, it gets no more
/// plain messages while others answer.
pub(super) const LATE: Duration = Duration::from_millis(550);
/// A plain batch is sent to another broker if it has no answer after half of its time, or after
/// this long.
const OVERDUE: Duration = Duration::from_secs(5);

impl Engine {
    /// Handles the answer to a batch, or the end of its connection.
    pub(super) fn finished(self: &Arc<Self>, id: u64, answer: Result<Answer>) {
        let now = Instant::now();
        let mut guard = self.lock();
        let state = &mut *guard;
        self.discount_stall(state, now);
        // If it is absent, it was late, and its messages have already failed.
        let Some(InFlight { to: (queue, shard), batch, lane, sent, .. }) =
            state.in_flight.remove(&id)
        else {
            return;
        };
        state.lanes[lane].in_flight -= 1;

        let mut needs_driver = true;
        match answer.and_then(|answer| read_stored(&answer, &batch, &queue, Some(shard))) {
            Ok(stored) => {
                let latency = now - sent;
                state.faults.answered(queue.host(), latency, now);
                state.admission.acknowledged(batch.room.bytes, latency);
                state.lanes[lane].first_acknowledged.get_or_insert(id);
                state.lanes[lane].is_failing = false;
                // A second ready task would wake another thread.
                needs_driver = !batch.is_forwarded || Arc::strong_count(&batch.outcome) == 1;
                state.ended.push((batch, Ok(stored)));
            }
            Err(error) => self.failed(state, lane, batch, error, now),
        }
        self.dispatch(state, lane, now, None);
        if state.lanes[lane].is_gathering() && !state.lanes[lane].listed {
            state.list(lane);
        }
        if needs_driver && !state.to_flush.is_empty() {
            self.work.notify_one();
        }
        self.leave(guard);
    }

    /// Handles a failed attempt. Sends the batch again if that can help; otherwise its messages
    /// fail.
    pub(super) fn failed(
        self: &Arc<Self>,
        state: &mut State,
        lane: usize,
        mut batch: Box<Batch>,
        error: Error,
        now: Instant,
    ) {
        if let Some((fence, _)) = error.outdated_fence().and_then(|at| batch.fences.get(at)) {
            // The messages of other senders go again at once.
            fence.revoke();
            return state.lanes[lane].sealed.push_front(batch);
        }
        let retry = retry_of(&error);
        state.lanes[lane].is_failing = true;
        batch.tries += 1;
        batch.maybe_stored |= error.kind() == ErrorKind::Unknown;
        let is_waited_out = match error.kind() {
            ErrorKind::Unreachable => true,
            // A program without retries wants to know this at once.
            ErrorKind::Busy => self.settings.retries > 0,
            _ => false,
        };
        batch.attempts += u32::from(!is_waited_out);
        let is_free = state.lanes[lane].class != Class::Ordered && batch.may_move();
        let used_up = is_free && batch.attempts > self.settings.retries;
        if error.kind() == ErrorKind::Unreachable && !used_up && now >= batch.deadline {
            // The result must not depend on whether this attempt or the sweep meets the deadline.
            batch.last_error = Some(error);
            let error = deadline_error(&state.lanes[lane]);
            return end(state, lane, batch, error);
        }
        if retry == Retry::Never || used_up || now >= batch.deadline {
            return end(state, lane, batch, error);
        }
        let queue = Arc::clone(&state.lanes[lane].queue);
        if let (Some(Status::DiskFull | Status::ShardFailed), Some(target)) =
            (error.status(), &state.lanes[lane].target)
        {
            state.faults.shard_failed(target, now);
        }
        match (retry, error.status()) {
            (Retry::Elsewhere, Some(Status::Busy)) => {
                state.faults.waited(queue.host(), LATE, now);
            }
            (Retry::Elsewhere, _) => state.faults.failed(queue.host(), now),
            (Retry::AfterRefresh, _) => {
                state.to_refresh.push(Arc::clone(&queue.topic));
                self.work.notify_one();
            }
            _ => {}
        }
        tracing::debug!(%queue, %error, tries = batch.tries, "sending again");
        let pause = error.retry_after().unwrap_or_else(|| BACKOFF.after(batch.tries));
        batch.last_error = Some(error);
        // Between brokers with the same fault, the batch would only go back and forth.
        if is_free
            && retry != Retry::Here
            && let Some(other) = state.better_lane(lane, now)
        {
            state.lanes[other].sealed.push_back(batch);
            return self.dispatch(state, other, now, None);
        }
        let at = &mut state.lanes[lane];
        at.sealed.push_front(batch);
        at.blocked_until = Some(now + pause);
        self.work.notify_one();
    }

    /// Ends batches whose deadline has passed, and moves those whose queue is gone or whose broker
    /// is silent.
    pub(super) fn sweep(self: &Arc<Self>, state: &mut State, now: Instant) {
        self.note_progress(state, now);
        self.note_silence(state, now);
        let late: Vec<u64> = state
            .in_flight
            .iter()
            .filter(|(_, flying)| flying.batch.deadline <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in late {
            let Some(InFlight { batch, lane, connection, correlation, .. }) =
                state.in_flight.remove(&id)
            else {
                continue;
            };
            connection.forget(correlation);
            state.lanes[lane].in_flight -= 1;
            let broker = Arc::clone(state.lanes[lane].queue.host());
            state.faults.failed(&broker, now);
            let text = "the broker did not respond before the deadline; the message may be stored";
            end(state, lane, batch, Error::new(ErrorKind::Unknown, "send", text));
        }
        state.forget_idle();
        for lane in state.watched.clone() {
            self.move_away(state, lane, now);
            // The route may have its queue again, or its connection may have ended with no batch on
            // its way.
            if !state.lanes[lane].sealed.is_empty() {
                self.dispatch(state, lane, now, None);
            }
            let at = &mut state.lanes[lane];
            if at.open_deadline().is_some_and(|deadline| deadline <= now) {
                at.seal();
            }
            if !at.sealed.iter().any(|batch| batch.deadline <= now) {
                continue;
            }
            for batch in std::mem::take(&mut state.lanes[lane].sealed) {
                if batch.deadline > now {
                    state.lanes[lane].sealed.push_back(batch);
                    continue;
                }
                let error = deadline_error(&state.lanes[lane]);
                end(state, lane, batch, error);
            }
        }
    }

    /// Avoids brokers whose answers or connections are late, and sends overdue batches to others.
    fn note_silence(self: &Arc<Self>, state: &mut State, now: Instant) {
        let mut overdue = Vec::new();
        for (id, flying) in &state.in_flight {
            let waited = now - flying.waiting_since;
            if waited < LATE {
                continue;
            }
            let lane = &state.lanes[flying.lane];
            state.faults.waited(lane.queue.host(), waited, now);
            let half = flying.batch.deadline.saturating_duration_since(flying.waiting_since) / 2;
            let may_move = lane.class == Class::Plain
                && flying.batch.numbered.is_none()
                && flying.batch.attempts < self.settings.retries;
            if may_move && waited >= half.min(OVERDUE) {
                overdue.push(*id);
            }
        }
        let State { lanes, watched, faults, .. } = &mut *state;
        let is_late = |lane: &&Lane| lane.connecting.is_some_and(|since| now - since >= LATE);
        // After the late answers, because a broker that accepts no connection is worse.
        let watched = watched.iter().map(|lane| &lanes[*lane]);
        watched.filter(is_late).for_each(|lane| faults.failed(lane.queue.host(), now));
        for id in overdue {
            let Some(lane) = state.in_flight.get(&id).map(|flying| flying.lane) else { continue };
            if state.better_lane(lane, now).is_none() {
                // The answer may still come.
                continue;
            }
            if let Some(InFlight { batch, connection, correlation, .. }) =
                state.in_flight.remove(&id)
            {
                connection.forget(correlation);
                state.lanes[lane].in_flight -= 1;
                let text = "the broker did not respond in time";
                self.failed(state, lane, batch, Error::new(ErrorKind::Unknown, "send", text), now);
            }
        }
    }

    /// Gives the lane's batches to another queue if its own is gone from the route, or its broker
    /// is away or silent.
    fn move_away(self: &Arc<Self>, state: &mut State, lane: usize, now: Instant) {
        let at = &state.lanes[lane];
        let is_fine = at.is_here() && !state.faults.is_avoided(at.queue.host(), now);
        let is_empty = at.sealed.is_empty() && !at.is_gathering();
        // The queue of a message group may return before the deadline, if its broker restarts.
        if is_fine || is_empty || at.class == Class::Ordered {
            return;
        }
        let other = match at.target {
            Some(_) => state.better_lane(lane, now),
            None => state.other_lane(lane, now).filter(|other| *other != lane),
        };
        let Some(other) = other else { return };
        state.lanes[lane].seal();
        let batches = std::mem::take(&mut state.lanes[lane].sealed);
        let (moving, staying): (Vec<_>, Vec<_>) =
            batches.into_iter().partition(|batch| batch.may_move());
        state.lanes[lane].sealed.extend(staying);
        state.lanes[other].sealed.extend(moving);
        self.dispatch(state, other, now, None);
    }
}

/// The error of a batch that is still in this lane at its deadline.
fn deadline_error(lane: &Lane) -> Error {
    let (kind, text) = match &lane.target {
        None => {
            (ErrorKind::NotFound, "the topic was deleted, or no longer has this queue".to_owned())
        }
        Some(_) if lane.is_here() => {
            (ErrorKind::Timeout, "the message could not be sent before the deadline".to_owned())
        }
        Some(target) => {
            let text = format!("broker {} was offline until the deadline", target.queue.host());
            (ErrorKind::Timeout, text)
        }
    };
    Error::new(kind, "send", text)
}

fn read_stored(
    answer: &Answer,
    batch: &Batch,
    queue: &Arc<Queue>,
    shard: Option<u16>,
) -> Result<Stored> {
    let table =
        read_produce_response(answer.table()).map_err(|error| Error::protocol("send", error))?;
    if table.records != batch.records {
        let (sent, stored) = (batch.records, table.records);
        return Err(Error::protocol("send", format!("{sent} records sent, {stored} acknowledged")));
    }
    let status = match table.status.0 {
        1 => SendStatus::FlushDiskTimeout,
        2 => SendStatus::FlushSlaveTimeout,
        3 => SendStatus::SlaveNotAvailable,
        _ => SendStatus::SendOk,
    };
    let (queue, position) = (Arc::clone(queue), table.position);
    let (base_offset, ahead_ms) = (table.base_offset, batch.ahead_ms);
    Ok(Stored { queue, base_offset, position, shard, ahead_ms, status })
}

fn retry_of(error: &Error) -> Retry {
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

/// Ends a batch: its messages fail with this error.
pub(super) fn end(state: &mut State, lane: usize, mut batch: Box<Batch>, error: Error) {
    state.lanes[lane].is_failing = true;
    let queue = state.lanes[lane].queue.to_string();
    let maybe_stored = batch.maybe_stored && error.kind() != ErrorKind::Unknown;
    let mut error = error.during("send").on(queue);
    if maybe_stored {
        let text =
            format!("an attempt may have stored the message, and the last one failed: {error}");
        error = Error::new(ErrorKind::Unknown, "send", text).on(error.target()).because(error);
    } else if let (ErrorKind::Timeout, Some(last)) = (error.kind(), batch.last_error.take()) {
        if last.status().is_some() {
            // The last refusal says more than that the batch was late.
            error = last.during("send").on(error.target());
        } else {
            error.say(format!("{}; last: {last}", error.message()));
            error = error.because(last);
        }
    }
    // Before the next batch of the lane leaves.
    batch.fences.iter().for_each(|(fence, _)| fence.fail(&error));
    state.ended.push((batch, Err(error)));
}
