//! A queue that a consumer holds: its waiting records, and how far it is consumed.
//!
//! The invariants are those of `feed`, which has the lock.

use super::budget::BufferLimits;
use super::feed::{HeldId, Holding};
use super::lanes::{Buffered, Lane, Lanes};
use super::missed::{Missed, MissedCause};
use crate::filter::Filter;
use crate::queues::CLOSED_PAUSE;
use crate::record::Record;
use crate::types::Queue;
use bytes::Bytes;
use ringmq_schema::consume::FetchedQueue;
use ringmq_schema::error::Status;
use ringmq_schema::record as wire;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Pause before a queue is fetched again that a broker refused.
const REFUSED_PAUSE: Duration = Duration::from_millis(500);
/// Consumed offsets behind an unfinished one are forgotten when there are this many.
const CONSUMED_OFFSETS_MAX: usize = 16_384;

/// How far a queue is consumed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Position {
    /// Next offset to consume.
    pub(super) offset: u64,
    /// How often the message at this offset has failed.
    pub(super) attempts: u16,
}

impl Position {
    /// A position whose message has not failed.
    pub(super) fn new(offset: u64) -> Position {
        Position { offset, attempts: 0 }
    }
}

/// See the module.
pub(super) struct Held {
    pub(super) holding: Holding,
    /// Position at which the queue was taken over.
    pub(super) resumed: Position,
    /// Messages that wait for another attempt here, and how often they failed.
    pub(super) failed: BTreeMap<u64, u16>,
    pub(super) next_fetch: u64,
    pub(super) asked: Option<u64>,
    pub(super) waiting: Lanes,
    pub(super) unfinished: VecDeque<(u64, bool)>,
    /// Number and bytes of the records that are not consumed.
    pub(super) records: usize,
    pub(super) bytes: usize,
    pub(super) in_process: usize,
    /// Listener calls of earlier holdings of this queue that still run. An orderly queue waits for
    /// them.
    pub(super) earlier_calls: usize,
    pub(super) committed: Option<Position>,
    /// The highest offset that was committed, or at which the holding began.
    pub(super) committed_to: u64,
    /// The offset after the last delivered record, or the target of a later seek.
    pub(super) delivered_to: u64,
    /// The offset after the last record that was consumed before an earlier one.
    pub(super) overtaken_to: u64,
    /// Set while the queue drains: it fetches nothing, and delivers only before this offset.
    pub(super) drain_to: Option<u64>,
    /// The queue is in the list of those with records to take.
    pub(super) listed: bool,
    pub(super) revoked: bool,
    pub(super) was_revoked_before_close: bool,
    /// Only the budget kept the queue out of the last fetch.
    pub(super) exceeds_budget: bool,
    pub(super) paused: bool,
    pub(super) blocked_until: Option<Instant>,
    /// The broker must check the records of the next answer, because the last one could not be
    /// read.
    pub(super) checked: bool,
    /// The broker could not read the records of the last fetch.
    pub(super) is_unreadable: bool,
    /// Damaged messages that were skipped and are not reported yet: more may follow, and they are
    /// reported together.
    pub(super) damaged: Range<u64>,
    /// Wakes the shard's fetch loop.
    pub(super) fetcher: Arc<Notify>,
}

/// A waiting record.
#[derive(Debug, Clone)]
pub(super) enum Waiting {
    /// Its header was verified when it came. The rest is verified when it is taken.
    Raw(Bytes),
    Again(Box<Record>),
}

/// Identifies a record that was taken, when it is handed back.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ticket {
    pub(super) id: HeldId,
    pub(super) offset: u64,
    /// Size of the record, as the queue counts it.
    pub(super) bytes: u32,
    pub(super) lane: Lane,
}

/// A record on its way to the user.
pub(super) struct Taken {
    pub(super) ticket: Ticket,
    /// `Err` if it cannot be read.
    pub(super) record: Result<Record, Unreadable>,
    /// Whether the filter selects its tag.
    pub(super) wanted: bool,
}

impl Taken {
    /// Continues the count of attempts of a message that failed at the queue's previous owner.
    pub(super) fn resume(&mut self, resumed: Position) {
        if self.ticket.offset != resumed.offset || resumed.attempts == 0 {
            return;
        }
        let attempt = u32::from(resumed.attempts) + 1;
        if let Ok(record) = &mut self.record
            && record.delivery_attempt() < attempt
        {
            *record = record.clone().on_attempt(attempt);
        }
    }
}

/// A record with a valid header and an invalid message.
pub(super) struct Unreadable {
    pub(super) why: String,
    pub(super) raw: Bytes,
}

impl Held {
    pub(super) fn position(&self) -> Position {
        let offset = self.unfinished.front().map_or(self.next_fetch, |(offset, _)| *offset);
        let before = (offset == self.resumed.offset).then_some(self.resumed.attempts);
        let attempts = self.failed.get(&offset).copied().or(before).unwrap_or(0);
        Position { offset, attempts }
    }

    /// Notes that a message failed and waits for another attempt here.
    pub(super) fn fail(&mut self, offset: u64, waiting: &Waiting) {
        if let Waiting::Again(record) = waiting
            && record.delivery_attempt() > 1
        {
            let failed = u16::try_from(record.delivery_attempt() - 1).unwrap_or(u16::MAX);
            self.failed.insert(offset, failed);
        }
    }

    pub(super) fn may_fetch(&self) -> bool {
        self.asked.is_none() && self.drain_to.is_none() && !self.paused
    }

    /// The records that count for the queue's limit. A stuck message group must not fill it.
    pub(super) fn flowing_records(&self) -> usize {
        self.records - self.waiting.stuck_count()
    }

    /// Half of the queue's buffer must be free, so that fetches are large.
    pub(super) fn has_space(&self, limits: &BufferLimits) -> bool {
        self.flowing_records() <= limits.queue_records / 2 && self.bytes <= limits.queue_bytes / 2
    }

    pub(super) fn can_give(&self) -> bool {
        self.waiting.may_give() && !self.paused && self.earlier_calls == 0
    }

    pub(super) fn will_deliver(&self, offset: u64) -> bool {
        self.drain_to.is_none_or(|end| offset < end)
    }

    /// Whether records after the position are consumed.
    pub(super) fn has_gap(&self) -> bool {
        self.unfinished.front().is_some_and(|(first, _)| *first < self.overtaken_to)
    }

    /// Returns the bytes that the record takes of the budget.
    pub(super) fn add(&mut self, offset: u64, bytes: u32, raw: Bytes) -> usize {
        // An earlier record was already delivered.
        if offset < self.next_fetch {
            return 0;
        }
        self.next_fetch = offset + 1;
        self.records += 1;
        self.bytes += bytes as usize;
        self.unfinished.push_back((offset, false));
        self.waiting.add(Buffered::new(offset, bytes, Waiting::Raw(raw)));
        bytes as usize
    }

    /// Starts the delivery of a record that has left `waiting`.
    #[inline]
    pub(super) fn deliver(&mut self, id: HeldId, lane: Lane, record: Buffered) -> Next {
        let Buffered { offset, bytes, waiting, .. } = record;
        self.in_process += 1;
        self.delivered_to = self.delivered_to.max(offset + 1);
        Next {
            ticket: Ticket { id, offset, bytes, lane },
            waiting,
            queue: Arc::clone(&self.holding.queue),
            shard: self.holding.place.shard,
            filter: Some(&self.holding.filter).filter(|filter| !filter.is_all()).cloned(),
            resumed: self.resumed,
        }
    }

    /// Returns the bytes of the budget that become free.
    pub(super) fn finish(&mut self, offset: u64, bytes: u32) -> usize {
        if self.unfinished.pop_front_if(|(first, _)| *first == offset).is_some() {
            while self.unfinished.pop_front_if(|(_, done)| *done).is_some() {}
        } else {
            let found = self.unfinished.binary_search_by_key(&offset, |(offset, _)| *offset);
            // Otherwise, a seek has dropped the record.
            let Ok(at) = found else { return 0 };
            self.unfinished[at].1 = true;
            self.overtaken_to = self.overtaken_to.max(offset + 1);
            if self.unfinished.len() >= self.records + CONSUMED_OFFSETS_MAX {
                self.unfinished.retain(|(_, done)| !done);
            }
        }
        if !self.failed.is_empty() {
            self.failed.remove(&offset);
        }
        self.records -= 1;
        self.bytes -= bytes as usize;
        bytes as usize
    }

    /// Handles an answer that could not be read. The broker must check the next one. If it already
    /// did, the next fetch waits for a pause.
    pub(super) fn doubt(&mut self) {
        self.asked = None;
        if std::mem::replace(&mut self.checked, true) {
            self.blocked_until = Some(Instant::now() + REFUSED_PAUSE);
        }
    }

    /// Takes the damaged messages that are not reported yet.
    pub(super) fn take_damaged(&mut self) -> Option<Missed> {
        let offsets = std::mem::take(&mut self.damaged);
        (!offsets.is_empty()).then(|| self.missed(offsets, MissedCause::Damaged))
    }

    pub(super) fn missed(&self, offsets: Range<u64>, cause: MissedCause) -> Missed {
        Missed { queue: (*self.holding.queue).clone(), offsets, cause }
    }

    /// Continues fetching where the broker says. Returns whether the queue is fenced.
    pub(super) fn go_on(&mut self, fetched: &FetchedQueue, missed: &mut Vec<Missed>) -> bool {
        self.is_unreadable = false;
        let from = self.next_fetch;
        match (fetched.status() != 0).then(|| Status::from_code(fetched.status())) {
            None => {
                missed.extend(self.take_damaged());
                self.next_fetch = from.max(fetched.next_offset());
            }
            Some(Status::OffsetOutOfRange) => {
                missed.extend(self.take_damaged());
                let (min, max) = (fetched.min_offset(), fetched.high_watermark());
                let to = from.clamp(min, max.max(min));
                if to > from {
                    missed.push(self.missed(from..to, MissedCause::Expired));
                } else if to == from {
                    self.blocked_until = Some(Instant::now() + REFUSED_PAUSE);
                } else {
                    let queue = &self.holding.queue;
                    tracing::warn!(%queue, from, to, "the queue is shorter than before");
                    self.delivered_to = self.delivered_to.min(to);
                    self.committed_to = self.committed_to.min(to);
                }
                self.next_fetch = to;
            }
            Some(Status::Corrupt) => {
                let to = fetched.next_offset();
                if to <= from {
                    self.blocked_until = Some(Instant::now() + REFUSED_PAUSE);
                } else if self.damaged.end == from && !self.damaged.is_empty() {
                    self.damaged.end = to;
                } else {
                    missed.extend(self.take_damaged());
                    self.damaged = from..to;
                }
                self.next_fetch = from.max(to);
                if to >= fetched.high_watermark() {
                    // These are the last messages, and the next answer may take long.
                    missed.extend(self.take_damaged());
                }
            }
            Some(Status::Fenced | Status::UnknownMember) => return true,
            Some(Status::NotReady) => self.blocked_until = Some(Instant::now() + CLOSED_PAUSE),
            Some(Status::ReadFailed) => {
                let (queue, offset) = (&self.holding.queue, from);
                tracing::warn!(%queue, offset, "waiting: the broker cannot read or is repairing this message");
                self.is_unreadable = true;
                self.blocked_until = Some(Instant::now() + REFUSED_PAUSE);
            }
            Some(status) => {
                let queue = &self.holding.queue;
                tracing::warn!(%queue, %status, "the broker refuses to read a queue");
                self.blocked_until = Some(Instant::now() + REFUSED_PAUSE);
            }
        }
        false
    }
}

/// Whether a record that arrives can be accepted. Its payload is normally verified when it is taken,
/// which is too late to fetch it again.
pub(super) fn is_intact(found: Option<&wire::RecordRef<'_>>, payload: bool) -> bool {
    found.is_none_or(|found| {
        found.check_header().is_ok() && (!payload || found.check_payload().is_ok())
    })
}

/// A record that left its queue and is not verified yet. That needs no lock.
pub(super) struct Next {
    pub(super) ticket: Ticket,
    pub(super) waiting: Waiting,
    pub(super) queue: Arc<Queue>,
    pub(super) shard: u16,
    /// `None` if it selects every message.
    pub(super) filter: Option<Arc<Filter>>,
    pub(super) resumed: Position,
}

impl Next {
    /// Verifies the record.
    pub(super) fn open(self) -> Taken {
        let Next { ticket, waiting, queue, shard, filter, resumed } = self;
        let mut taken = match waiting {
            Waiting::Again(record) => Taken { ticket, record: Ok(*record), wanted: true },
            Waiting::Raw(raw) => match Record::verify_payload(queue, shard, raw) {
                Ok(record) => {
                    let wanted = filter.is_none_or(|filter| filter.matches(record.tag()));
                    Taken { ticket, record: Ok(record), wanted }
                }
                Err((why, raw)) => {
                    Taken { ticket, record: Err(Unreadable { why, raw }), wanted: false }
                }
            },
        };
        taken.resume(resumed);
        taken
    }
}
