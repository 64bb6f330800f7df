//! Lanes: a lane has the batches of one queue, from the open ones that collect messages to those in
//! flight.
//!
//! Either all messages of a batch are delayed or none, so a lane has one open batch for messages
//! that wait for their delivery time, and one for all others.
//!
//! Invariants:
//! - messages of an open batch are in the order in which they were accepted, and both open batches
//!   are sealed together;
//! - sealed batches are sent in order, and a batch that is retried on the same queue goes first;
//! - so the batches that have a sequence number of the lane wait before all others;
//! - an ordered lane has at most one batch in flight, so no batch overtakes one that is retried.

use super::order::GroupedMessage;
use super::receipt::BatchOutcome;
use super::select::SendTarget;
use super::window::WindowSpace;
use crate::connection::Connection;
use crate::error::Error;
use crate::fence::Fence;
use crate::types::{Flush, Queue};
use bytes::Bytes;
use ringmq_schema::limits;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

/// Maximum number of batches in flight on a plain lane. Further messages collect in larger batches.
const IN_FLIGHT_MAX: usize = 16;

/// Kind of a lane's messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LaneClass {
    /// Messages that may go to another queue if they must be sent again.
    AnyQueue = 0,
    /// Messages with a message group or an explicit queue. They stay on their queue, and in order.
    Ordered = 1,
    /// Messages without an acknowledgement.
    OneWay = 2,
}

/// Number of variants of [`LaneClass`].
pub(super) const LANE_CLASSES: usize = 3;

/// Which open batch of a lane a message joins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OpenBatchKind {
    /// Messages that get their offset when they are stored: those without a delivery time, and
    /// those whose time has come.
    Immediate = 0,
    /// Messages that get their offset when their time comes.
    Delayed = 1,
}

/// Messages that are sent together. It is boxed, because it is large and moves at every step.
pub(super) struct ProducerBatch {
    /// The records, while the batch is open.
    pub(super) open_records: Vec<u8>,
    /// The records, once the batch is sealed.
    pub(super) sealed_records: Bytes,
    pub(super) record_count: u32,
    /// The batch's entry in the ledger.
    pub(super) ledger_sequence: u64,
    /// Number of its messages whose `Delivery` the application got.
    pub(super) enqueued_count: u32,
    /// Number of its messages that came from `send_oneway`.
    pub(super) one_way_count: u32,
    /// Window space that its messages hold.
    pub(super) space: WindowSpace,
    /// Space that its messages hold in the window for unresponsive brokers.
    pub(super) unresponsive_window_space: WindowSpace,
    pub(super) outcome: Arc<BatchOutcome>,
    pub(super) flush: Flush,
    /// Whether its messages have a delivery time.
    pub(super) delayed: bool,
    /// Whether the delivery times were calculated from delays.
    pub(super) has_relative_delays: bool,
    /// Whether one of its messages has RocketMQ's higher limits for keys and properties.
    pub(super) has_rocketmq_limits: bool,
    /// Whether the producer of one of its messages would not learn of an error.
    pub(super) skips_rate_limit_rejection: bool,
    /// The batch has forwarded records, whose sender flushes the lanes when it gets the result.
    pub(super) is_forwarded: bool,
    /// How far the clock for the delivery times is ahead of ours, in ms.
    pub(super) broker_clock_ahead_ms: i64,
    pub(super) opened_at: Instant,
    pub(super) deadline: Instant,
    /// Topic id and queue in the headers of its records.
    pub(super) topic_and_queue_id: (u32, u32),
    /// Number of attempts that count as retries: those that reached a broker, or may have.
    pub(super) counted_attempts: u32,
    /// Number of all attempts.
    pub(super) total_attempts: u32,
    pub(super) last_error: Option<Error>,
    /// An earlier attempt may have stored the batch.
    pub(super) maybe_stored: bool,
    /// The lane that assigned the batch's idempotence sequence number. See
    /// [`QueueSendLane::next_producer_id_and_sequence`].
    pub(super) idempotence_lane: Option<usize>,
    /// Fences with the bytes of their records, in order. A batch without records raises them.
    pub(super) fences: Vec<(Arc<Fence>, Range<usize>)>,
    /// Its messages that keep their order within a message group.
    pub(super) grouped: Vec<GroupedMessage>,
}

impl ProducerBatch {
    pub(super) fn new(
        building: Vec<u8>,
        flush: Flush,
        topic_id: u32,
        queue: u32,
        opened: Instant,
        deadline: Instant,
    ) -> Box<ProducerBatch> {
        Box::new(ProducerBatch {
            open_records: building,
            sealed_records: Bytes::new(),
            record_count: 0,
            ledger_sequence: 0,
            enqueued_count: 0,
            one_way_count: 0,
            space: WindowSpace::default(),
            unresponsive_window_space: WindowSpace::default(),
            outcome: Arc::default(),
            flush,
            delayed: false,
            has_relative_delays: false,
            has_rocketmq_limits: false,
            skips_rate_limit_rejection: false,
            is_forwarded: false,
            broker_clock_ahead_ms: 0,
            opened_at: opened,
            deadline,
            topic_and_queue_id: (topic_id, queue),
            counted_attempts: 0,
            total_attempts: 0,
            last_error: None,
            maybe_stored: false,
            idempotence_lane: None,
            fences: Vec::new(),
            grouped: Vec::new(),
        })
    }

    pub(super) fn is_full(&self, batch_bytes: usize) -> bool {
        self.open_records.len() >= batch_bytes
            || self.record_count as usize >= limits::BATCH_RECORDS_MAX
            || self.fences.len() >= limits::FENCES_MAX
    }

    /// Closes the batch for further messages.
    pub(super) fn seal(mut self: Box<Self>) -> Box<ProducerBatch> {
        self.sealed_records = Bytes::from(std::mem::take(&mut self.open_records));
        self
    }

    /// Writes the lane's producer id and the sequence number of the batch into its records.
    pub(super) fn set_idempotence_sequence(&mut self, lane: usize, producer: u64, number: u32) {
        let mut encoded = Vec::from(std::mem::take(&mut self.sealed_records));
        ringmq_schema::build::set_producer_sequence(&mut encoded, producer, number);
        self.sealed_records = Bytes::from(encoded);
        self.idempotence_lane = Some(lane);
    }

    /// Whether the queue that gave the batch its sequence number may have stored it. No other queue can
    /// deduplicate it.
    pub(super) fn may_be_in_its_queue(&self) -> bool {
        self.idempotence_lane.is_some() && self.maybe_stored
    }

    /// Writes this topic id and queue into its records, if they have others.
    pub(super) fn set_destination(&mut self, topic_id: u32, queue: u32) {
        if self.topic_and_queue_id == (topic_id, queue) {
            return;
        }
        // If a broken connection still holds the bytes of an earlier attempt, this copies them.
        let mut encoded = Vec::from(std::mem::take(&mut self.sealed_records));
        ringmq_schema::build::set_topic_and_queue(&mut encoded, topic_id, queue);
        self.sealed_records = Bytes::from(encoded);
        self.topic_and_queue_id = (topic_id, queue);
    }

    /// Takes out revoked fences and their records. Returns whether anything is left to send.
    ///
    /// The batch keeps its sequence number: if an earlier attempt is stored, so are the records
    /// that stay.
    pub(super) fn drop_revoked_fence_records(&mut self) -> bool {
        if !self.fences.iter().any(|(fence, _)| fence.is_revoked()) {
            return true;
        }
        let mut encoded = Vec::with_capacity(self.sealed_records.len());
        let mut from = 0;
        self.fences.retain_mut(|(fence, bytes)| {
            let stays = !fence.is_revoked();
            encoded.extend_from_slice(&self.sealed_records[from..bytes.start]);
            let start = encoded.len();
            if stays {
                encoded.extend_from_slice(&self.sealed_records[bytes.clone()]);
            } else if bytes.start < bytes.end {
                self.record_count -= 1;
            }
            (from, *bytes) = (bytes.end, start..encoded.len());
            stays
        });
        encoded.extend_from_slice(&self.sealed_records[from..]);
        self.sealed_records = Bytes::from(encoded);
        self.record_count > 0 || !self.fences.is_empty()
    }

    /// Shifts the delivery times to a broker clock that is this far ahead of ours.
    pub(super) fn set_clock_offset(&mut self, ahead_ms: i64) {
        if self.broker_clock_ahead_ms == ahead_ms {
            return;
        }
        let mut encoded = Vec::from(std::mem::take(&mut self.sealed_records));
        ringmq_schema::build::shift_delivery_times(
            &mut encoded,
            ahead_ms - self.broker_clock_ahead_ms,
        );
        self.sealed_records = Bytes::from(encoded);
        self.broker_clock_ahead_ms = ahead_ms;
    }
}

fn new_producer_id() -> u64 {
    // 0 means that the producer is not idempotent.
    uuid::Uuid::new_v4().as_u128() as u64 | 1
}

/// A rate limit or quota that has rejected the last failed batch of a lane.
#[derive(Debug, Clone, Copy)]
pub(super) struct LaneThrottle {
    /// When the limit accepts messages again.
    pub(super) ends_at: Instant,
    /// Until this time, the limit is busy with this producer's own messages.
    pub(super) excused_until: Option<Instant>,
    /// The broker has acknowledged a batch of the topic since the rejection.
    pub(super) has_progressed: bool,
}

/// The send pipeline for one queue and class of messages: its open and sealed batches, and its
/// connection.
pub(super) struct QueueSendLane {
    pub(super) queue: Arc<Queue>,
    pub(super) class: LaneClass,
    /// Where the queue is; `None` if the route no longer has it.
    pub(super) target: Option<SendTarget>,
    pub(super) connection: Option<Arc<Connection>>,
    /// Since when its connection is being opened.
    pub(super) connecting_since: Option<Instant>,
    /// The open batches, indexed by [`OpenBatchKind`].
    open: [Option<Box<ProducerBatch>>; 2],
    pub(super) sealed: VecDeque<Box<ProducerBatch>>,
    pub(super) in_flight: usize,
    /// Id of the first request that was acknowledged since the deadlines were last checked.
    pub(super) first_acked_since_sweep: Option<u64>,
    pub(super) last_acknowledged_at: Option<Instant>,
    pub(super) throttle: Option<LaneThrottle>,
    /// An attempt has failed since the last acknowledgement.
    pub(super) is_failing: bool,
    /// Nothing is sent before this moment, because an attempt failed.
    pub(super) backoff_until: Option<Instant>,
    /// The lane is on the list of those with open batches to send.
    pub(super) flush_scheduled: bool,
    /// The lane is on the list of those that the driver checks.
    pub(super) is_in_active_list: bool,
    /// Identifies this lane to the broker.
    producer_id: u64,
    /// Sequence number of the next batch.
    next_batch_sequence: u32,
}

impl QueueSendLane {
    pub(super) fn new(target: SendTarget, class: LaneClass) -> QueueSendLane {
        QueueSendLane {
            queue: Arc::clone(&target.queue),
            class,
            target: Some(target),
            connection: None,
            connecting_since: None,
            open: [None, None],
            sealed: VecDeque::new(),
            in_flight: 0,
            first_acked_since_sweep: None,
            last_acknowledged_at: None,
            throttle: None,
            is_failing: false,
            backoff_until: None,
            flush_scheduled: false,
            is_in_active_list: false,
            producer_id: new_producer_id(),
            next_batch_sequence: 0,
        }
    }

    /// Returns the producer id and the sequence number for the next batch. They let the broker
    /// recognise a batch that is sent again.
    pub(super) fn next_producer_id_and_sequence(&mut self) -> (u64, u32) {
        if self.next_batch_sequence == u32::MAX {
            (self.producer_id, self.next_batch_sequence) = (new_producer_id(), 0);
        }
        self.next_batch_sequence += 1;
        (self.producer_id, self.next_batch_sequence - 1)
    }

    /// Adds a batch that gets a new sequence number when it is sent.
    pub(super) fn push_as_new(&mut self, mut batch: Box<ProducerBatch>) {
        batch.idempotence_lane = None;
        self.sealed.push_back(batch);
    }

    /// Whether a batch that has a sequence number is in flight, or waits to be sent again.
    pub(super) fn has_unfinished_sequence(&self) -> bool {
        self.in_flight > 0 || self.sealed.front().is_some_and(|it| it.idempotence_lane.is_some())
    }

    /// Sets where the queue is now.
    pub(super) fn set_target(&mut self, target: Option<SendTarget>) {
        let place = |queue: &Queue| (Arc::clone(queue.host()), queue.number_on_host());
        let queue = target.as_ref().map_or(&self.queue, |it| &it.queue);
        if self.target != target || place(queue) != place(&self.queue) {
            self.queue = Arc::clone(queue);
            self.connection = None;
            self.target = target;
            // The backoff applied to the old target.
            self.backoff_until = None;
        }
    }

    /// Whether its broker is connected to a name server.
    pub(super) fn is_online(&self) -> bool {
        self.target.as_ref().is_some_and(|target| target.is_online)
    }

    /// Whether both lanes send one topic to one broker, so that the same rate limit applies.
    pub(super) fn shares_limit_with(&self, other: &QueueSendLane) -> bool {
        self.queue.topic == other.queue.topic && self.queue.host() == other.queue.host()
    }

    pub(super) fn is_backing_off(&self, now: Instant) -> bool {
        self.backoff_until.is_some_and(|until| until > now)
    }

    /// Whether a batch may be sent now.
    pub(super) fn can_send(&self, now: Instant) -> bool {
        let max = if self.class == LaneClass::Ordered { 1 } else { IN_FLIGHT_MAX };
        self.in_flight < max && !self.is_backing_off(now)
    }

    /// Whether one-way messages may still wait to be written to the socket. They have no response
    /// that confirms this, and would be lost with the connection.
    pub(super) fn is_writing_one_way(&self) -> bool {
        let is_writing = |at: &Arc<Connection>| !at.is_closed() && at.unwritten_bytes() > 0;
        self.class == LaneClass::OneWay && self.connection.as_ref().is_some_and(is_writing)
    }

    /// The open batch for these messages, if there is one.
    pub(super) fn open_batch(&mut self, slot: OpenBatchKind) -> &mut Option<Box<ProducerBatch>> {
        &mut self.open[slot as usize]
    }

    /// The batches that are not in flight.
    pub(super) fn unsent(&mut self) -> impl Iterator<Item = &mut ProducerBatch> {
        self.sealed.iter_mut().chain(self.open.iter_mut().flatten()).map(Box::as_mut)
    }

    /// Whether messages collect in an open batch.
    pub(super) fn has_open_batch(&self) -> bool {
        self.open.iter().any(Option::is_some)
    }

    /// Whether it has no message, and waits for nothing.
    pub(super) fn is_idle(&self) -> bool {
        let has_messages = self.has_open_batch() || !self.sealed.is_empty() || self.in_flight > 0;
        !has_messages
            && !self.flush_scheduled
            && self.backoff_until.is_none()
            && self.connecting_since.is_none()
    }

    /// When the first message of the open batches was accepted.
    pub(super) fn open_since(&self) -> Option<Instant> {
        self.open.iter().flatten().map(|open| open.opened_at).min()
    }

    /// The earliest deadline of the open batches.
    pub(super) fn open_deadline(&self) -> Option<Instant> {
        self.open.iter().flatten().map(|open| open.deadline).min()
    }

    /// Closes the open batches, the older one first.
    pub(super) fn seal(&mut self) {
        let [now, later] = std::mem::take(&mut self.open);
        let is_later_first =
            matches!((&now, &later), (Some(now), Some(later)) if later.opened_at < now.opened_at);
        let ordered = if is_later_first { [later, now] } else { [now, later] };
        self.sealed.extend(ordered.into_iter().flatten().map(ProducerBatch::seal));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_records_of_revoked_fences_leave_a_batch() {
        let now = Instant::now();
        let mut batch = ProducerBatch::new(b"aa-bbba=b".into(), Flush::Sync, 1, 0, now, now).seal();
        let [a, b] = [2, 4].map(|sender| Arc::new(Fence::new(sender, 1)));
        let fences = [(&a, 0..2), (&b, 3..6), (&a, 6..7), (&b, 8..9)];
        (batch.record_count, batch.fences) =
            (6, fences.map(|(it, at)| (Arc::clone(it), at)).into());
        for (fence, left, records) in [(a, "-bbb=b", 4), (b, "-=", 2)] {
            fence.revoke();
            assert!(batch.drop_revoked_fence_records());
            assert_eq!((&batch.sealed_records[..], batch.record_count), (left.as_bytes(), records));
        }
    }
}
