//! Chooses which of a queue's waiting records may be delivered.
//!
//! A concurrent consumer gets them in the order of their arrival. An orderly consumer has one call
//! for each *lane* at a time. A lane is a message group, or all messages without a group.
//!
//! Invariants:
//! - a lane is in `busy` from when one of its records is delivered until no further one waits;
//! - records of a lane are delivered in the order of their offsets, also after failures;
//! - `stuck_record_count` is the number of records that wait in stuck lanes. These records have memory of
//!   their own, so that they do not pin the responses that they came with.

use crate::record::Record;
use bytes::Bytes;
use ringmq_schema::placement::fnv1a;
use ringmq_schema::record as wire;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

/// Hash of a message group. Two groups with the same hash share a lane, which breaks no order.
pub(super) type MessageGroupLaneId = u64;

/// The lane of messages without a group.
const NO_GROUP: MessageGroupLaneId = 0;
/// A message group is stuck if it consumes nothing between two checks that are this far apart.
const STUCK_AFTER: Duration = Duration::from_secs(1);

/// The content of a buffered record: raw bytes as fetched, or a decoded record that is retried.
#[derive(Debug, Clone)]
pub(super) enum BufferedPayload {
    /// The header was verified on arrival. The rest is verified on delivery.
    Raw(Bytes),
    Retry(Box<Record>),
}

/// A fetched record that waits for its delivery.
pub(super) struct BufferedRecord {
    pub(super) offset: u64,
    /// Bytes charged to the consumer's memory budget.
    pub(super) bytes: u32,
    is_copied_from_response: bool,
    pub(super) payload: BufferedPayload,
}

/// The buffered records of one queue. For an orderly consumer, each message group is a lane with
/// one call at a time.
#[derive(Default)]
pub(super) struct MessageGroupLanes {
    orderly: bool,
    /// Records in the order of their arrival.
    arrived: VecDeque<BufferedRecord>,
    /// Records that may be delivered. Their lanes are reserved for them.
    ready: VecDeque<(MessageGroupLaneId, BufferedRecord)>,
    busy: HashMap<MessageGroupLaneId, BusyMessageGroupLane>,
    stuck_record_count: usize,
    progress_checked_at: Option<Instant>,
}

#[derive(Default)]
struct BusyMessageGroupLane {
    /// Number of the lane's records that are ready, in a call or in a backoff.
    active_count: usize,
    /// Records that wait for the lane's active ones.
    blocked: VecDeque<BufferedRecord>,
    progress: LaneProgress,
}

#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum LaneProgress {
    #[default]
    Recent,
    NoneSinceCheck,
    Stuck,
}

impl BufferedPayload {
    /// The same record on its next attempt.
    pub(super) fn next_attempt(self) -> BufferedPayload {
        match self {
            BufferedPayload::Retry(record) => {
                BufferedPayload::Retry(Box::new(record.next_attempt()))
            }
            raw @ BufferedPayload::Raw(_) => raw,
        }
    }
}

impl BufferedRecord {
    pub(super) fn new(offset: u64, bytes: u32, payload: BufferedPayload) -> BufferedRecord {
        BufferedRecord { offset, bytes, is_copied_from_response: false, payload }
    }

    pub(super) fn is_retry(&self) -> bool {
        matches!(self.payload, BufferedPayload::Retry(_))
    }

    fn copy_out_of_response(&mut self) {
        if let BufferedPayload::Raw(raw) = &mut self.payload
            && !std::mem::replace(&mut self.is_copied_from_response, true)
        {
            *raw = Bytes::copy_from_slice(raw);
        }
    }
}

impl BusyMessageGroupLane {
    fn stuck_record_count(&self) -> usize {
        if self.progress == LaneProgress::Stuck { self.blocked.len() } else { 0 }
    }
}

impl MessageGroupLanes {
    pub(super) fn new(orderly: bool) -> MessageGroupLanes {
        MessageGroupLanes { orderly, ..MessageGroupLanes::default() }
    }

    pub(super) fn add(&mut self, record: BufferedRecord) {
        self.arrived.push_back(record);
    }

    /// Whether there may be a record to deliver.
    pub(super) fn may_deliver(&self) -> bool {
        !self.ready.is_empty() || !self.arrived.is_empty()
    }

    /// Returns the first record of a listener call.
    #[inline]
    pub(super) fn take(&mut self) -> Option<(MessageGroupLaneId, BufferedRecord)> {
        self.ready.pop_front().or_else(|| self.take_arrived(&[]))
    }

    /// Returns a further record for a call that has these lanes, but no retry.
    pub(super) fn take_next_for_batch(
        &mut self,
        lanes: &[MessageGroupLaneId],
    ) -> Option<(MessageGroupLaneId, BufferedRecord)> {
        if let Some(lane) = lanes.last()
            && let Some(busy) = self.busy.get_mut(lane)
            && let Some(next) = busy.blocked.pop_front_if(|next| !next.is_retry())
        {
            busy.active_count += 1;
            self.stuck_record_count -= usize::from(busy.progress == LaneProgress::Stuck);
            return Some((*lane, next));
        }
        self.ready.pop_front_if(|(_, next)| !next.is_retry()).or_else(|| self.take_arrived(lanes))
    }

    #[inline]
    fn take_arrived(
        &mut self,
        own: &[MessageGroupLaneId],
    ) -> Option<(MessageGroupLaneId, BufferedRecord)> {
        if self.orderly {
            return self.sort_into_lanes_until_ready(own);
        }
        self.arrived.pop_front().map(|record| (NO_GROUP, record))
    }

    /// Moves records to their lanes, until one is the next of a free lane or of an `batch_lanes` one.
    fn sort_into_lanes_until_ready(
        &mut self,
        batch_lanes: &[MessageGroupLaneId],
    ) -> Option<(MessageGroupLaneId, BufferedRecord)> {
        while let Some(mut record) = self.arrived.pop_front() {
            let lane = lane_of(&record.payload);
            let busy = self.busy.entry(lane).or_default();
            if busy.active_count == 0 || (busy.blocked.is_empty() && batch_lanes.contains(&lane)) {
                busy.active_count += 1;
                return Some((lane, record));
            }
            if busy.progress == LaneProgress::Stuck {
                record.copy_out_of_response();
                self.stuck_record_count += 1;
            }
            busy.blocked.push_back(record);
        }
        None
    }

    /// Marks a lane's record as consumed, so that the next one may follow.
    #[inline]
    pub(super) fn finish(&mut self, lane: MessageGroupLaneId) {
        if self.orderly {
            self.advance_lane(lane, None);
        }
    }

    /// Delivers a record again, before the later ones of its lane.
    pub(super) fn requeue(&mut self, lane: MessageGroupLaneId, record: BufferedRecord) {
        if self.orderly {
            self.advance_lane(lane, Some(record));
        } else {
            self.ready.push_front((lane, record));
        }
    }

    fn advance_lane(&mut self, lane: MessageGroupLaneId, retry: Option<BufferedRecord>) {
        let Entry::Occupied(mut entry) = self.busy.entry(lane) else { return };
        let busy = entry.get_mut();
        self.stuck_record_count -= busy.stuck_record_count();
        match retry {
            Some(retry) => {
                let index = busy.blocked.partition_point(|other| other.offset < retry.offset);
                busy.blocked.insert(index, retry);
            }
            None => busy.progress = LaneProgress::Recent,
        }
        if busy.active_count > 1 {
            busy.active_count -= 1;
        } else if let Some(next) = busy.blocked.pop_front() {
            self.ready.push_back((lane, next));
        } else {
            entry.remove();
            return;
        }
        self.stuck_record_count += busy.stuck_record_count();
    }

    /// Drops the waiting records from this offset on. Their lanes stay blocked.
    pub(super) fn truncate(&mut self, offset: u64) {
        self.arrived.retain(|record| record.offset < offset);
        self.ready.retain(|(_, record)| record.offset < offset);
        for busy in self.busy.values_mut() {
            busy.blocked.retain(|record| record.offset < offset);
        }
        self.stuck_record_count =
            self.busy.values().map(BusyMessageGroupLane::stuck_record_count).sum();
    }

    pub(super) fn stuck_record_count(&self) -> usize {
        self.stuck_record_count
    }

    /// Finds the stuck message groups, if listeners have nothing else to do in this queue.
    pub(super) fn mark_stuck_lanes(&mut self, now: Instant) {
        if self.may_deliver() || self.progress_checked_at.is_some_and(|at| now < at + STUCK_AFTER) {
            return;
        }
        self.progress_checked_at = Some(now);
        for (_, busy) in self.busy.iter_mut().filter(|(lane, _)| **lane != NO_GROUP) {
            match busy.progress {
                LaneProgress::Recent => busy.progress = LaneProgress::NoneSinceCheck,
                LaneProgress::NoneSinceCheck => {
                    busy.progress = LaneProgress::Stuck;
                    busy.blocked.iter_mut().for_each(BufferedRecord::copy_out_of_response);
                    self.stuck_record_count += busy.blocked.len();
                }
                LaneProgress::Stuck => {}
            }
        }
    }
}

fn lane_of(payload: &BufferedPayload) -> MessageGroupLaneId {
    let hash_group = |group: Option<&str>| group.map_or(NO_GROUP, |group| fnv1a(group.as_bytes()));
    match payload {
        BufferedPayload::Retry(record) => hash_group(record.group()),
        BufferedPayload::Raw(raw) => {
            let found = wire::read_at(raw, 0).ok().and_then(|(_, found)| found);
            // A record that cannot be read has no group.
            let message = found.and_then(|found| found.message().ok());
            hash_group(message.and_then(|message| message.group()))
        }
    }
}
