//! Lanes: a lane has the batches of one queue, from the open ones that collect messages to those on
//! their way.
//!
//! Either all messages of a batch are delayed or none, so a lane has one open batch for messages
//! that wait for their delivery time, and one for all others.
//!
//! Invariants:
//! - messages of an open batch are in the order in which they were taken, and both open batches are
//!   sealed together;
//! - sealed batches are sent in order, and a batch that is repeated on the same queue goes first;
//! - an ordered lane has at most one batch on its way, so no batch overtakes one that is repeated.

use super::receipt::Outcome;
use super::select::Target;
use super::window::Room;
use crate::connection::Connection;
use crate::error::Error;
use crate::fence::Fence;
use crate::message::Flush;
use crate::types::Queue;
use bytes::Bytes;
use ringmq_schema::limits;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

/// Most batches of a plain lane that are on their way. Further messages collect in larger batches.
const IN_FLIGHT_MAX: usize = 16;

/// Kind of a lane's messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// Messages that may go to another queue if they must be sent again.
    Plain = 0,
    /// Messages with a message group or an explicit queue. They stay on their queue, and in order.
    Ordered = 1,
    /// Messages without an acknowledgement.
    OneWay = 2,
}

/// Number of [`Class`]es.
pub(super) const CLASSES: usize = 3;

/// Which open batch of a lane a message joins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Slot {
    /// Messages that get their offset when they are stored: those without a delivery time, and
    /// those whose time has come.
    Now = 0,
    /// Messages that get their offset when their time comes.
    Later = 1,
}

/// Messages that are sent together. It is boxed, because it is large and moves at every step.
pub(super) struct Batch {
    /// The records, while the batch is open.
    pub(super) building: Vec<u8>,
    /// The records, once the batch is sealed.
    pub(super) run: Bytes,
    pub(super) records: u32,
    /// Its entry in the ledger.
    pub(super) sequence: u64,
    /// Number of its messages whose `Delivery` the application got.
    pub(super) enqueued: u32,
    /// Number of its messages that came from `send_oneway`.
    pub(super) one_way: u32,
    /// Window room that its messages hold.
    pub(super) room: Room,
    /// The same among the messages for brokers that do not answer.
    pub(super) stalled_room: Room,
    pub(super) outcome: Arc<Outcome>,
    pub(super) flush: Flush,
    /// Whether its messages have a delivery time.
    pub(super) delayed: bool,
    /// Whether these times were calculated from delays.
    pub(super) relative: bool,
    /// Whether one of its messages is lenient.
    pub(super) lenient: bool,
    /// The same for `Message::unattended`.
    pub(super) unattended: bool,
    /// It has forwarded records, whose sender flushes the lanes when it gets the result.
    pub(super) is_forwarded: bool,
    /// How far the clock for these times is ahead of ours, in ms.
    pub(super) ahead_ms: i64,
    pub(super) opened: Instant,
    pub(super) deadline: Instant,
    /// Topic id and queue in the headers of its records.
    pub(super) addressed: (u32, u32),
    /// Number of attempts that count as retries: those that reached a broker, or may have.
    pub(super) attempts: u32,
    /// Number of all attempts.
    pub(super) tries: u32,
    pub(super) last_error: Option<Error>,
    /// An earlier attempt may have stored it.
    pub(super) maybe_stored: bool,
    /// Lane for which it has a number. See [`Lane::number`].
    pub(super) numbered: Option<usize>,
    /// Fences with the bytes of their records, in order. A batch without records raises them.
    pub(super) fences: Vec<(Arc<Fence>, Range<usize>)>,
}

impl Batch {
    pub(super) fn new(
        building: Vec<u8>,
        flush: Flush,
        addressed: (u32, u32),
        opened: Instant,
        deadline: Instant,
    ) -> Box<Batch> {
        Box::new(Batch {
            building,
            run: Bytes::new(),
            records: 0,
            sequence: 0,
            enqueued: 0,
            one_way: 0,
            room: Room::default(),
            stalled_room: Room::default(),
            outcome: Arc::default(),
            flush,
            delayed: false,
            relative: false,
            lenient: false,
            unattended: false,
            is_forwarded: false,
            ahead_ms: 0,
            opened,
            deadline,
            addressed,
            attempts: 0,
            tries: 0,
            last_error: None,
            maybe_stored: false,
            numbered: None,
            fences: Vec::new(),
        })
    }

    pub(super) fn is_full(&self, batch_bytes: usize) -> bool {
        self.building.len() >= batch_bytes
            || self.records as usize >= limits::BATCH_RECORDS_MAX
            || self.fences.len() >= limits::FENCES_MAX
    }

    /// Closes the batch for further messages.
    pub(super) fn seal(mut self: Box<Self>) -> Box<Batch> {
        self.run = Bytes::from(std::mem::take(&mut self.building));
        self
    }

    /// Writes the lane's producer id and the number of the batch into its records.
    pub(super) fn number(&mut self, lane: usize, producer: u64, number: u32) {
        let mut run = Vec::from(std::mem::take(&mut self.run));
        ringmq_schema::build::number(&mut run, producer, number);
        self.run = Bytes::from(run);
        self.numbered = Some(lane);
    }

    /// Whether it may go to another queue. A numbered batch that may be stored must not: only its
    /// own queue recognises it.
    pub(super) fn may_move(&self) -> bool {
        self.numbered.is_none() || !self.maybe_stored
    }

    /// Writes this topic id and queue into its records, if they have others.
    pub(super) fn address(&mut self, topic_id: u32, queue: u32) {
        if self.addressed == (topic_id, queue) {
            return;
        }
        // If a broken connection still holds the bytes of an earlier attempt, this copies them.
        let mut run = Vec::from(std::mem::take(&mut self.run));
        ringmq_schema::build::readdress(&mut run, topic_id, queue);
        self.run = Bytes::from(run);
        self.addressed = (topic_id, queue);
    }

    /// Takes out revoked fences and their records. Returns whether anything is left to send.
    ///
    /// The batch keeps its number: if an earlier attempt is stored, so are the records that stay.
    pub(super) fn drop_revoked(&mut self) -> bool {
        if !self.fences.iter().any(|(fence, _)| fence.is_revoked()) {
            return true;
        }
        let (mut run, mut from) = (Vec::with_capacity(self.run.len()), 0);
        self.fences.retain_mut(|(fence, bytes)| {
            let stays = !fence.is_revoked();
            run.extend_from_slice(&self.run[from..bytes.start]);
            let start = run.len();
            if stays {
                run.extend_from_slice(&self.run[bytes.clone()]);
            } else if bytes.start < bytes.end {
                self.records -= 1;
            }
            (from, *bytes) = (bytes.end, start..run.len());
            stays
        });
        run.extend_from_slice(&self.run[from..]);
        self.run = Bytes::from(run);
        self.records > 0 || !self.fences.is_empty()
    }

    /// Makes delays pass by a clock that is this far ahead of ours.
    pub(super) fn go_by(&mut self, ahead_ms: i64) {
        if self.ahead_ms == ahead_ms {
            return;
        }
        let mut run = Vec::from(std::mem::take(&mut self.run));
        ringmq_schema::build::postpone(&mut run, ahead_ms - self.ahead_ms);
        self.run = Bytes::from(run);
        self.ahead_ms = ahead_ms;
    }
}

fn new_producer_id() -> u64 {
    // 0 means that the producer is not idempotent.
    uuid::Uuid::new_v4().as_u128() as u64 | 1
}

/// See the module.
pub(super) struct Lane {
    pub(super) queue: Arc<Queue>,
    pub(super) class: Class,
    /// Where the queue is; `None` if the route no longer has it.
    pub(super) target: Option<Target>,
    pub(super) connection: Option<Arc<Connection>>,
    /// Since when its connection is being opened.
    pub(super) connecting: Option<Instant>,
    /// By [`Slot`].
    open: [Option<Box<Batch>>; 2],
    pub(super) sealed: VecDeque<Box<Batch>>,
    pub(super) in_flight: usize,
    /// Id of the first request that was acknowledged since the deadlines were last checked.
    pub(super) first_acknowledged: Option<u64>,
    /// An attempt has failed since the last acknowledgement.
    pub(super) is_failing: bool,
    /// Nothing is sent before this moment, because an attempt failed.
    pub(super) blocked_until: Option<Instant>,
    /// The lane is on the list of those with open batches to send.
    pub(super) listed: bool,
    /// The lane is on the list of those that the driver looks at.
    pub(super) watched: bool,
    /// Names this lane to the broker if the producer is idempotent.
    producer_id: u64,
    /// Number of the next batch.
    next_number: u32,
}

impl Lane {
    pub(super) fn new(target: Target, class: Class) -> Lane {
        Lane {
            queue: Arc::clone(&target.queue),
            class,
            target: Some(target),
            connection: None,
            connecting: None,
            open: [None, None],
            sealed: VecDeque::new(),
            in_flight: 0,
            first_acknowledged: None,
            is_failing: false,
            blocked_until: None,
            listed: false,
            watched: false,
            producer_id: new_producer_id(),
            next_number: 0,
        }
    }

    /// Returns the producer id and the number for the next batch. They let the broker recognise a
    /// batch that is sent again.
    pub(super) fn number(&mut self) -> (u64, u32) {
        if self.next_number == u32::MAX {
            (self.producer_id, self.next_number) = (new_producer_id(), 0);
        }
        self.next_number += 1;
        (self.producer_id, self.next_number - 1)
    }

    /// Sets where the queue is now.
    pub(super) fn moved(&mut self, target: Option<Target>) {
        let place = |queue: &Queue| (Arc::clone(queue.host()), queue.number());
        let queue = target.as_ref().map_or(&self.queue, |it| &it.queue);
        if self.target != target || place(queue) != place(&self.queue) {
            self.queue = Arc::clone(queue);
            self.connection = None;
            self.target = target;
            // The pause was for the old place.
            self.blocked_until = None;
        }
    }

    /// Whether its broker is connected to a name server.
    pub(super) fn is_here(&self) -> bool {
        self.target.as_ref().is_some_and(|target| target.is_here)
    }

    pub(super) fn is_blocked(&self, now: Instant) -> bool {
        self.blocked_until.is_some_and(|until| until > now)
    }

    /// Whether a batch may be sent now.
    pub(super) fn has_room(&self, now: Instant) -> bool {
        let most = if self.class == Class::Ordered { 1 } else { IN_FLIGHT_MAX };
        self.in_flight < most && !self.is_blocked(now)
    }

    /// Whether one-way messages may still wait to be written to the socket. They have no answer
    /// that confirms this, and would be lost with the connection.
    pub(super) fn is_writing_one_way(&self) -> bool {
        let is_writing = |at: &Arc<Connection>| !at.is_closed() && at.unwritten_bytes() > 0;
        self.class == Class::OneWay && self.connection.as_ref().is_some_and(is_writing)
    }

    /// The open batch for these messages, if there is one.
    pub(super) fn open(&mut self, slot: Slot) -> &mut Option<Box<Batch>> {
        &mut self.open[slot as usize]
    }

    /// The batches that are not in flight.
    pub(super) fn unsent(&mut self) -> impl Iterator<Item = &mut Batch> {
        self.sealed.iter_mut().chain(self.open.iter_mut().flatten()).map(Box::as_mut)
    }

    /// Whether messages collect in an open batch.
    pub(super) fn is_gathering(&self) -> bool {
        self.open.iter().any(Option::is_some)
    }

    /// Whether it has no message, and waits for nothing.
    pub(super) fn is_idle(&self) -> bool {
        let has_messages = self.is_gathering() || !self.sealed.is_empty() || self.in_flight > 0;
        !has_messages && !self.listed && self.blocked_until.is_none() && self.connecting.is_none()
    }

    /// When the first message of the open batches was taken.
    pub(super) fn gathers_since(&self) -> Option<Instant> {
        self.open.iter().flatten().map(|open| open.opened).min()
    }

    /// The earliest deadline of the open batches.
    pub(super) fn open_deadline(&self) -> Option<Instant> {
        self.open.iter().flatten().map(|open| open.deadline).min()
    }

    /// Closes the open batches, the older one first.
    pub(super) fn seal(&mut self) {
        let [now, later] = std::mem::take(&mut self.open);
        let is_later_first =
            matches!((&now, &later), (Some(now), Some(later)) if later.opened < now.opened);
        let in_turn = if is_later_first { [later, now] } else { [now, later] };
        self.sealed.extend(in_turn.into_iter().flatten().map(Batch::seal));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_records_of_revoked_fences_leave_a_batch() {
        let now = Instant::now();
        let mut batch = Batch::new(b"aa-bbba=b".into(), Flush::Sync, (1, 0), now, now).seal();
        let [a, b] = [2, 4].map(|sender| Arc::new(Fence::new(sender, 1)));
        let fences = [(&a, 0..2), (&b, 3..6), (&a, 6..7), (&b, 8..9)];
        (batch.records, batch.fences) = (6, fences.map(|(it, at)| (Arc::clone(it), at)).into());
        for (fence, left, records) in [(a, "-bbb=b", 4), (b, "-=", 2)] {
            fence.revoke();
            assert!(batch.drop_revoked());
            assert_eq!((&batch.run[..], batch.records), (left.as_bytes(), records));
        }
    }
}
