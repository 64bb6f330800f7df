//! The state of one assigned queue: its buffered records, and how far it is consumed.
//!
//! The invariants are those of `feed`, which has the lock.

use super::budget::BufferLimits;
use super::lanes::{BufferedPayload, BufferedRecord, MessageGroupLaneId, MessageGroupLanes};
use super::missed::{Missed, MissedCause};
use super::progress::QueueGaps;
use super::queue_assignment::{AssignmentId, QueueAssignment};
use crate::filter::Filter;
use crate::queues::MOVE_BACKOFF;
use crate::record::Record;
use crate::types::Queue;
use bytes::Bytes;
use ringmq_schema::consume::FetchedQueue;
use ringmq_schema::error::Status;
use ringmq_schema::limits::UNFINISHED_MAX;
use ringmq_schema::record as wire;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Backoff before fetching a queue again after the broker rejected it.
const REJECTED_BACKOFF: Duration = Duration::from_millis(500);
/// Consumed offsets behind an unfinished one are forgotten when there are this many.
const CONSUMED_OFFSETS_MAX: usize = 16_384;

/// How far a queue is consumed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ConsumePosition {
    /// Next offset to consume.
    pub(super) offset: u64,
    /// How often the message at this offset has failed.
    pub(super) failed_attempts: u16,
}

impl ConsumePosition {
    /// A position whose message has not failed.
    pub(super) fn new(offset: u64) -> ConsumePosition {
        ConsumePosition { offset, failed_attempts: 0 }
    }
}

/// Whether a queue waits for its parents; see `growth_gate`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ParentWait {
    /// If it has parents, it is withheld when a fetch brings its first message.
    Unchecked,
    Withheld,
    Done,
}

/// The fetched records and the consume progress of one assigned queue.
pub(super) struct QueueBuffer {
    pub(super) assignment: QueueAssignment,
    /// Position at which the queue was acquired.
    pub(super) start_position: ConsumePosition,
    /// Messages that wait for another attempt here, and how often they failed.
    pub(super) failed_attempts: BTreeMap<u64, u16>,
    /// Attempts that are committed before their calls; see `suspects`.
    pub(super) attempts_ahead: BTreeMap<u64, u16>,
    /// After a seek beyond its uncommitted records, the application also gets what its group has finished.
    pub(super) is_replaying: bool,
    pub(super) next_fetch_offset: u64,
    pub(super) in_flight_fetch_token: Option<u64>,
    pub(super) lanes: MessageGroupLanes,
    pub(super) offsets_with_done_flag: VecDeque<(u64, bool)>,
    /// Number and bytes of the records that are not consumed.
    pub(super) unconsumed_records: usize,
    pub(super) unconsumed_bytes: usize,
    pub(super) in_process: usize,
    /// Listener calls of earlier assignments of this queue that still run. An orderly queue waits
    /// for them.
    pub(super) calls_of_earlier_assignments: usize,
    pub(super) committed: Option<ConsumePosition>,
    /// The gaps of the last commit, and whether the broker has kept them.
    pub(super) committed_gaps: Option<(Arc<QueueGaps>, bool)>,
    /// The highest offset that was committed, or at which the assignment began.
    pub(super) committed_to: u64,
    /// The offset after the last delivered record, or the target of a later seek.
    pub(super) delivered_to: u64,
    /// The offset after the last record that was consumed before an earlier one.
    pub(super) consumed_out_of_order_to: u64,
    /// Set while the queue drains: it fetches nothing, and delivers only before this offset.
    pub(super) drain_to: Option<u64>,
    /// The queue is in the list of those with records to take.
    pub(super) in_ready_list: bool,
    pub(super) revoked: bool,
    pub(super) was_revoked_before_close: bool,
    /// Only the budget kept the queue out of the last fetch.
    pub(super) exceeds_budget: bool,
    pub(super) paused: bool,
    pub(super) parent_wait: ParentWait,
    pub(super) fetch_backoff_until: Option<Instant>,
    /// The broker must verify the records of the next response, because the last one could not be
    /// read.
    pub(super) verify_on_broker: bool,
    /// The broker could not read the records of the last fetch.
    pub(super) is_unreadable: bool,
    /// Offsets of corrupt messages that were skipped and are not reported yet: more may follow, and
    /// they are reported together.
    pub(super) unreported_corrupt_offsets: Range<u64>,
    /// Wakes the shard's fetch loop.
    pub(super) fetch_waker: Arc<Notify>,
}

/// Identifies a delivered record when it is finished, abandoned or retried.
#[derive(Debug, Clone, Copy)]
pub(super) struct DeliveryTicket {
    pub(super) assignment_id: AssignmentId,
    pub(super) offset: u64,
    /// Size of the record, as the queue counts it.
    pub(super) bytes: u32,
    pub(super) lane: MessageGroupLaneId,
    pub(super) is_orderly: bool,
}

/// A record taken from the buffer and decoded, about to be delivered to the application.
pub(super) struct DecodedRecord {
    pub(super) ticket: DeliveryTicket,
    /// `Err` if it cannot be read.
    pub(super) record: Result<Record, UnreadableRecord>,
    /// Whether the filter selects its tag.
    pub(super) matches_filter: bool,
    /// Whether it has had calls at an earlier owner, and none here.
    pub(super) is_resumed: bool,
}

impl DecodedRecord {
    /// Continues the count of attempts of a message that failed at the queue's previous owner.
    pub(super) fn resume_attempts(&mut self, attempts: u16) {
        let attempt = u32::from(attempts) + 1;
        if let Ok(record) = &mut self.record
            && record.delivery_attempt() < attempt
        {
            *record = record.clone().with_attempt(attempt);
        }
    }
}

/// A record with a valid header and an invalid message.
pub(super) struct UnreadableRecord {
    pub(super) reason: String,
    pub(super) raw: Bytes,
}

impl QueueBuffer {
    pub(super) fn position(&self) -> ConsumePosition {
        let offset = self
            .offsets_with_done_flag
            .front()
            .map_or(self.next_fetch_offset, |(offset, _)| *offset);
        let before =
            (offset == self.start_position.offset).then_some(self.start_position.failed_attempts);
        let attempts = self.failed_attempts.get(&offset).copied().or(before).unwrap_or(0);
        ConsumePosition { offset, failed_attempts: attempts }
    }

    /// The calls that a message has had at earlier owners.
    fn inherited_attempts(&self, offset: u64) -> u16 {
        let ConsumePosition { offset: first, failed_attempts } = self.start_position;
        let listed = self.assignment.inherited.by_offset.get(&offset).copied().unwrap_or(0);
        if offset == first { listed.max(failed_attempts) } else { listed }
    }

    /// Whether a message at this offset or a later one has had calls at earlier owners.
    pub(super) fn has_inherited_attempts_from(&self, offset: u64) -> bool {
        let last = self.assignment.inherited.by_offset.last_key_value();
        last.is_some_and(|(last, _)| offset <= *last) || self.inherited_attempts(offset) > 0
    }

    /// Whether messages that an owner had when it vanished are yet to be called.
    pub(super) fn has_suspects(&self) -> bool {
        let end = self.assignment.inherited.suspect_end;
        let is_called = self.next_fetch_offset >= end && !self.lanes.may_deliver();
        let is_resumed = |offset: &u64| {
            let inherited = self.inherited_attempts(*offset);
            inherited > 0 && self.failed_attempts.get(offset).is_none_or(|it| *it <= inherited)
        };
        self.position().offset < end
            && (self.delivered_to < end && !is_called
                || self.unfinished_offsets().any(|it| is_resumed(&it)))
    }

    fn unfinished_offsets(&self) -> impl Iterator<Item = u64> {
        self.offsets_with_done_flag.iter().filter(|(_, done)| !done).map(|(offset, _)| *offset)
    }

    /// What a commit must say beyond the position, if anything.
    pub(super) fn gaps(&self) -> Option<QueueGaps> {
        let last_counted = self.attempts_ahead.last_key_value().map_or(0, |(last, _)| last + 1);
        let last_failed = self.failed_attempts.last_key_value().map_or(0, |(last, _)| last + 1);
        // The position has the attempts of its own message.
        let last_failed = if last_failed > self.position().offset + 1 { last_failed } else { 0 };
        let end = self.consumed_out_of_order_to.max(last_counted).max(last_failed);
        let attempts = |offset: u64| {
            let counted = self.attempts_ahead.get(&offset).max(self.failed_attempts.get(&offset));
            (offset, counted.copied().unwrap_or(0).max(self.inherited_attempts(offset)))
        };
        let mut offsets = self.unfinished_offsets().take_while(|offset| *offset < end);
        let unfinished: Vec<_> = offsets.by_ref().take(UNFINISHED_MAX).map(attempts).collect();
        let finished_to = offsets.next().unwrap_or(end);
        (!unfinished.is_empty()).then_some(QueueGaps { finished_to, unfinished })
    }

    /// The offset below which the broker knows of every finished record.
    pub(super) fn finished_and_committed_to(&self) -> u64 {
        let kept = self.committed_gaps.as_ref().filter(|(_, is_kept)| *is_kept);
        let current = kept.filter(|(gaps, _)| self.gaps().as_ref() == Some(gaps));
        current.map_or(0, |(gaps, _)| gaps.finished_to).max(self.committed_to)
    }

    /// Whether records that the group has finished are left out: the consumer continues for its group.
    pub(super) fn skips_finished(&self) -> bool {
        self.assignment.generation != 0 && !self.is_replaying
    }

    /// Records the failed attempts of a message that waits for a local retry.
    pub(super) fn record_failure(&mut self, offset: u64, payload: &BufferedPayload) {
        if let BufferedPayload::Retry(record) = payload
            && record.delivery_attempt() > 1
        {
            let failed = u16::try_from(record.delivery_attempt() - 1).unwrap_or(u16::MAX);
            self.failed_attempts.insert(offset, failed);
        }
    }

    pub(super) fn may_fetch(&self) -> bool {
        self.in_flight_fetch_token.is_none()
            && self.drain_to.is_none()
            && !self.paused
            && self.parent_wait != ParentWait::Withheld
    }

    /// The records that count for the queue's limit. A stuck message group must not fill it.
    pub(super) fn record_count_without_stuck(&self) -> usize {
        self.unconsumed_records - self.lanes.stuck_record_count()
    }

    pub(super) fn has_space(&self, limits: &BufferLimits) -> bool {
        limits.has_space(self.record_count_without_stuck(), self.unconsumed_bytes)
    }

    pub(super) fn can_deliver(&self) -> bool {
        self.lanes.may_deliver() && !self.paused && self.calls_of_earlier_assignments == 0
    }

    pub(super) fn will_deliver(&self, offset: u64) -> bool {
        self.drain_to.is_none_or(|end| offset < end)
    }

    /// Whether records after the position are consumed.
    pub(super) fn has_consumed_out_of_order(&self) -> bool {
        self.offsets_with_done_flag
            .front()
            .is_some_and(|(first, _)| *first < self.consumed_out_of_order_to)
    }

    /// The offset after the last delivered record that the application has processed, or may still
    /// process. Failed and abandoned deliveries do not count: they are due again anyway.
    pub(super) fn processed_to(&self) -> u64 {
        if self.in_process > 0 {
            return self.delivered_to;
        }
        self.position().offset.max(self.consumed_out_of_order_to).min(self.delivered_to)
    }

    /// Buffers a fetched record. Returns the bytes that it takes of the budget.
    pub(super) fn add(&mut self, offset: u64, bytes: u32, raw: Bytes) -> usize {
        // An earlier record was already delivered.
        if offset < self.next_fetch_offset {
            return 0;
        }
        self.next_fetch_offset = offset + 1;
        self.unconsumed_records += 1;
        self.unconsumed_bytes += bytes as usize;
        self.offsets_with_done_flag.push_back((offset, false));
        self.lanes.add(BufferedRecord::new(offset, bytes, BufferedPayload::Raw(raw)));
        bytes as usize
    }

    /// Starts the delivery of a record that has left `lanes`.
    #[inline]
    pub(super) fn deliver(
        &mut self,
        id: AssignmentId,
        lane: MessageGroupLaneId,
        record: BufferedRecord,
    ) -> UnverifiedRecord {
        let BufferedRecord { offset, bytes, payload, .. } = record;
        self.in_process += 1;
        self.delivered_to = self.delivered_to.max(offset + 1);
        let is_orderly = self.assignment.is_orderly;
        UnverifiedRecord {
            ticket: DeliveryTicket { assignment_id: id, offset, bytes, lane, is_orderly },
            payload,
            queue: Arc::clone(&self.assignment.queue),
            shard: self.assignment.place.shard,
            filter: Some(&self.assignment.filter).filter(|filter| !filter.is_all()).cloned(),
            inherited_attempts: self.inherited_attempts(offset),
        }
    }

    /// Marks a record as consumed. Returns the bytes of the budget that become free.
    pub(super) fn finish(&mut self, offset: u64, bytes: u32) -> usize {
        if self.offsets_with_done_flag.pop_front_if(|(first, _)| *first == offset).is_some() {
            while self.offsets_with_done_flag.pop_front_if(|(_, done)| *done).is_some() {}
        } else {
            let found =
                self.offsets_with_done_flag.binary_search_by_key(&offset, |(offset, _)| *offset);
            // Otherwise, a seek has dropped the record.
            let Ok(at) = found else { return 0 };
            self.offsets_with_done_flag[at].1 = true;
            self.consumed_out_of_order_to = self.consumed_out_of_order_to.max(offset + 1);
            if self.offsets_with_done_flag.len() >= self.unconsumed_records + CONSUMED_OFFSETS_MAX {
                self.offsets_with_done_flag.retain(|(_, done)| !done);
            }
        }
        if !self.failed_attempts.is_empty() {
            self.failed_attempts.remove(&offset);
        }
        if !self.attempts_ahead.is_empty() {
            self.attempts_ahead.remove(&offset);
        }
        self.unconsumed_records -= 1;
        self.unconsumed_bytes -= bytes as usize;
        bytes as usize
    }

    /// Handles a response that could not be read. The broker must verify the next one. If it
    /// verified this one, the next fetch backs off.
    pub(super) fn handle_bad_response(&mut self) {
        self.in_flight_fetch_token = None;
        if std::mem::replace(&mut self.verify_on_broker, true) {
            self.fetch_backoff_until = Some(Instant::now() + REJECTED_BACKOFF);
        }
    }

    /// Takes the corrupt messages that are not reported yet.
    pub(super) fn take_corrupt(&mut self) -> Option<Missed> {
        let offsets = std::mem::take(&mut self.unreported_corrupt_offsets);
        (!offsets.is_empty()).then(|| self.missed(offsets, MissedCause::Damaged))
    }

    pub(super) fn missed(&self, offsets: Range<u64>, cause: MissedCause) -> Missed {
        Missed { queue: (*self.assignment.queue).clone(), offsets, cause }
    }

    /// Applies the queue's status and next offset from a fetch response. Returns whether the queue
    /// is fenced.
    pub(super) fn apply_status_and_check_fenced(
        &mut self,
        fetched: &FetchedQueue,
        missed: &mut Vec<Missed>,
    ) -> bool {
        self.is_unreadable = false;
        let from = self.next_fetch_offset;
        match (fetched.status() != 0).then(|| Status::from_code(fetched.status())) {
            None => {
                missed.extend(self.take_corrupt());
                self.next_fetch_offset = from.max(fetched.next_offset());
            }
            Some(Status::OffsetOutOfRange) => {
                missed.extend(self.take_corrupt());
                let min = fetched.min_offset();
                let max = fetched.high_watermark();
                let to = from.clamp(min, max.max(min));
                if to > from {
                    missed.push(self.missed(from..to, MissedCause::Expired));
                } else if to == from {
                    self.fetch_backoff_until = Some(Instant::now() + REJECTED_BACKOFF);
                } else {
                    let queue = &self.assignment.queue;
                    tracing::warn!(%queue, from, to, "the queue is shorter than before");
                    self.delivered_to = self.delivered_to.min(to);
                    self.committed_to = self.committed_to.min(to);
                }
                self.next_fetch_offset = to;
            }
            Some(Status::Corrupt) => {
                let to = fetched.next_offset();
                if to <= from {
                    self.fetch_backoff_until = Some(Instant::now() + REJECTED_BACKOFF);
                } else if self.unreported_corrupt_offsets.end == from
                    && !self.unreported_corrupt_offsets.is_empty()
                {
                    self.unreported_corrupt_offsets.end = to;
                } else {
                    missed.extend(self.take_corrupt());
                    self.unreported_corrupt_offsets = from..to;
                }
                self.next_fetch_offset = from.max(to);
                if to >= fetched.high_watermark() {
                    // These are the last messages, and the next response may take long.
                    missed.extend(self.take_corrupt());
                }
            }
            Some(Status::Fenced | Status::UnknownMember) => return true,
            Some(Status::NotReady) => {
                self.fetch_backoff_until = Some(Instant::now() + MOVE_BACKOFF)
            }
            Some(Status::ReadFailed) => {
                let queue = &self.assignment.queue;
                let offset = from;
                tracing::warn!(%queue, offset, "waiting: the broker cannot read or is repairing this message");
                self.is_unreadable = true;
                self.fetch_backoff_until = Some(Instant::now() + REJECTED_BACKOFF);
            }
            Some(status) => {
                let queue = &self.assignment.queue;
                tracing::warn!(%queue, %status, "the broker refuses to read a queue");
                self.fetch_backoff_until = Some(Instant::now() + REJECTED_BACKOFF);
            }
        }
        false
    }
}

/// Whether a record that arrives can be accepted. Its payload is normally verified when it is taken,
/// which is too late to fetch it again.
pub(super) fn is_intact(found: &wire::RecordRef<'_>, verify_payload: bool) -> bool {
    found.check_header().is_ok() && (!verify_payload || found.check_payload().is_ok())
}

/// A record taken from the buffer and not yet verified. Verification needs no lock.
pub(super) struct UnverifiedRecord {
    pub(super) ticket: DeliveryTicket,
    pub(super) payload: BufferedPayload,
    pub(super) queue: Arc<Queue>,
    pub(super) shard: u16,
    /// `None` if the filter selects every message.
    pub(super) filter: Option<Arc<Filter>>,
    pub(super) inherited_attempts: u16,
}

impl UnverifiedRecord {
    /// Verifies and decodes the record, and applies the tag filter.
    pub(super) fn decode(self) -> DecodedRecord {
        let UnverifiedRecord { ticket, payload, queue, shard, filter, inherited_attempts } = self;
        let is_resumed = inherited_attempts > 0
            && match &payload {
                BufferedPayload::Raw(_) => true,
                BufferedPayload::Retry(it) => {
                    it.delivery_attempt() <= u32::from(inherited_attempts) + 1
                }
            };
        let mut taken = match payload {
            BufferedPayload::Retry(record) => {
                DecodedRecord { ticket, record: Ok(*record), matches_filter: true, is_resumed }
            }
            BufferedPayload::Raw(raw) => match Record::verify_payload(queue, shard, raw) {
                Ok(record) => {
                    let matches_filter = filter.is_none_or(|filter| filter.matches(record.tag()));
                    DecodedRecord { ticket, record: Ok(record), matches_filter, is_resumed }
                }
                Err((reason, raw)) => DecodedRecord {
                    ticket,
                    record: Err(UnreadableRecord { reason, raw }),
                    matches_filter: false,
                    is_resumed,
                },
            },
        };
        if is_resumed {
            taken.resume_attempts(inherited_attempts);
        }
        taken
    }
}
