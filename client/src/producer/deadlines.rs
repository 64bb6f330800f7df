//! Postpones the deadlines of batches for time that is not the broker's fault: a stall of the
//! driver, or waiting behind data that is getting through a link or a rate limit.
//!
//! Invariants:
//! - only the producer's own data for the same broker counts as progress, so the batches for a dead
//!   broker fail within one timeout;
//! - on a link, only earlier data counts, and not for a batch that has failed before, or waits
//!   behind one that has;
//! - a rate limit accepts a whole batch at once, and then nothing for as long as that batch should
//!   have taken. So after a recent acknowledgement for the same topic, the progress lasts for the time
//!   that the limit names.

use super::engine::ProducerEngine;
use super::lane::{LaneThrottle, ProducerBatch, QueueSendLane};
use super::state::{InFlightBatch, ProducerState, SocketPollAfterStall};
use crate::deadline::{self, STALL_CHECKS};
use crate::error::Error;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

impl ProducerEngine {
    /// Discounts the time since the driver was due, if that was a stall.
    pub(super) fn extend_deadlines_by_stall(&self, state: &mut ProducerState, now: Instant) {
        let due = state.driver_due;
        if deadline::runtime_stall_duration(due, now).is_none() {
            return;
        }
        state.driver_due = now;
        let stalled_since = |since: Instant| now - since.max(due);
        // Part of a stall counts against the timeout, so that sends to a dead broker fail even if
        // one stall follows another. Stalls without a poll of the sockets between them are one: no
        // response could be read.
        let is_new = state.io_poll == SocketPollAfterStall::Done;
        if is_new {
            state.io_poll = SocketPollAfterStall::Needed;
        }
        let counted = self.settings.timeout / STALL_CHECKS * u32::from(is_new);
        let postpone = |batch: &mut ProducerBatch| {
            batch.deadline += stalled_since(batch.opened_at).saturating_sub(counted);
        };
        for request in state.in_flight.values_mut() {
            postpone(&mut request.batch);
            request.sent_at += stalled_since(request.sent_at);
            request.waiting_since += stalled_since(request.waiting_since);
        }
        for lane in &state.active_lanes {
            let lane = &mut state.lanes[*lane];
            lane.unsent().for_each(postpone);
            lane.connecting_since = lane.connecting_since.map(|since| since + stalled_since(since));
        }
    }

    /// Records whether a rate limit or quota has caused this failure of a lane. A gateway does not
    /// wait for one, because its clients have timeouts of their own, and send again.
    pub(super) fn record_throttle(
        &self,
        state: &mut ProducerState,
        lane: usize,
        error: &Error,
        now: Instant,
    ) {
        let at = &state.lanes[lane];
        let throttled_for = error.throttled_for().filter(|_| !self.settings.is_relaying);
        let throttle = throttled_for.map(|throttled_for| {
            let is_recent = |acked: Instant| now <= acked + self.settings.timeout;
            let has_got_through = |other: &QueueSendLane| {
                other.last_acknowledged_at.is_some_and(is_recent) && other.shares_limit_with(at)
            };
            let has_progressed = match at.throttle {
                Some(earlier) => earlier.has_progressed,
                None => state.lanes.iter().any(has_got_through),
            };
            let ends_at = now + throttled_for;
            let excused_until = if has_progressed {
                Some(ends_at)
            } else {
                at.throttle.and_then(|it| it.excused_until)
            };
            LaneThrottle { ends_at, excused_until, has_progressed: false }
        });
        state.lanes[lane].throttle = throttle;
    }

    /// Restarts the timeout of the batches that have moved up since the last call.
    pub(super) fn extend_on_progress(&self, state: &mut ProducerState, now: Instant) {
        let restart = |batch: &mut ProducerBatch| {
            if batch.total_attempts == 0 {
                batch.deadline = now + self.settings.timeout;
            }
        };
        let mut progressing = Vec::new();
        let mut first_acknowledged = BTreeMap::new();
        for index in &state.active_lanes {
            let lane = &mut state.lanes[*index];
            if let Some(id) = lane.first_acked_since_sweep.take() {
                let first = first_acknowledged.entry(Arc::clone(lane.queue.host())).or_insert(id);
                *first = id.min(*first);
                progressing.push(*index);
            }
        }
        for index in &state.active_lanes {
            if state.lanes[*index].throttle.is_none() {
                continue;
            }
            let has_got_through = progressing
                .iter()
                .any(|acked: &usize| state.lanes[*acked].shares_limit_with(&state.lanes[*index]));
            let lane = &mut state.lanes[*index];
            // Such a lane makes no attempt, so no failure would end its wait for the limit.
            if !lane.is_online() || lane.connecting_since.is_some() {
                lane.throttle = None;
            }
            let Some(throttle) = &mut lane.throttle else { continue };
            // The rejection can arrive before the acknowledgement of the batch that has caused it.
            if has_got_through {
                throttle.has_progressed = true;
                throttle.excused_until = Some(throttle.ends_at.max(now));
            }
            if throttle.excused_until >= Some(now) {
                lane.unsent().for_each(|batch| batch.deadline = now + self.settings.timeout);
            }
        }
        for (id, request) in &mut state.in_flight {
            let first = first_acknowledged.get(request.queue_and_shard.0.host());
            let has_moved_up =
                request.check_write_progress() || first.is_some_and(|first| first < id);
            if has_moved_up && !state.lanes[request.lane].is_failing {
                request.waiting_since = now;
                restart(&mut request.batch);
                progressing.push(request.lane);
            }
        }
        progressing.sort_unstable();
        progressing.dedup();
        for lane in progressing {
            if !state.lanes[lane].is_failing {
                state.lanes[lane].unsent().for_each(restart);
            }
        }
    }
}

impl InFlightBatch {
    /// Whether the socket has taken more of the bytes that were queued at the first call. One large
    /// batch can take longer than the timeout.
    fn check_write_progress(&mut self) -> bool {
        let queued = self.connection.unwritten_stream_range();
        let known = self.unwritten_stream_range.get_or_insert(queued.clone());
        let has_advanced = !known.is_empty() && queued.start > known.start;
        known.start = queued.start;
        has_advanced
    }
}
