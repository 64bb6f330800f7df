//! Operations on the pop state, and their encoding in the log.
//!
//! ```text
//! u8 version, then
//! 7 Time   i64 when the group used the queues that follow. The last one: when it was written
//! 1 Queue  u32 group, u32 topic, u32 queue: what follows is about it
//! 2 Begin  u64 next: the group begins here, or was set back; nothing is in flight
//! 3 Next   u64 next: messages below it are in flight or done
//! 4 Out    u64 first offset, u32 count, i64 until, u64 nonce, u16 attempt
//! 5 Lane   u64 offset, i64 until, u64 nonce, u16 attempt, u64 lane: as Out, in a lane
//! 6 Done   u64 first offset, u32 count
//! 8 End    the committed offset alone has the group's progress
//! 9 Filter u64 hash, i64 idle after: the group reads the topic with this filter
//! 10 Filters u32 group, u32 topic: the filters that follow replace its known ones
//! ```

use crate::peer::QueueId;
use crate::reader::ByteReader;
use crate::state::in_flight::InFlightMessage;

const VERSION: u8 = 1;
/// The version and the first time.
const HEADER_BYTES: usize = 10;
/// Maximum number of offsets in one run: more than any record has.
const RUN_LENGTH_MAX: u32 = 1 << 20;

/// One logged change of a group's pop state in a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PopOp {
    /// The group starts at `next`, with nothing in flight.
    StartAt { next: u64 },
    /// Messages below `next` are done unless they are in flight.
    AdvanceTo { next: u64 },
    /// The message is in flight, with this state.
    InFlight { offset: u64, message: InFlightMessage },
    /// The message is acknowledged or otherwise finished.
    Done { offset: u64 },
    /// The group used the queue at this time. A reader gets it before the queue's other ops. Only a copy of
    /// older state writes it: otherwise it is the time of the record.
    LastUsed { at_ms: i64 },
    /// The committed offset covers everything, so the pop state is dropped.
    End,
    /// The group has no filters in the queue's topic but those that follow.
    ClearFilters,
    /// A consumer uses this filter in the queue's topic, at least until this time. It follows
    /// [`PopOp::ClearFilters`].
    Filter { hash: u64, idle_after_ms: i64 },
}

/// Consecutive offsets with the same change, to which more may be added.
#[derive(Debug, Clone, Copy)]
struct SameOpOffsetRun {
    first: u64,
    count: u32,
    /// `None`: the messages are done.
    in_flight_state: Option<InFlightMessage>,
}

/// Writes the payload of a `Pop` record.
#[derive(Debug)]
pub(crate) struct PopOpWriter {
    bytes: Vec<u8>,
    group: u32,
    queue: Option<QueueId>,
    open_run: Option<SameOpOffsetRun>,
    now_ms: i64,
    /// The last timestamp written to `bytes`.
    last_written_ms: i64,
}

impl PopOpWriter {
    pub(crate) fn new(group: u32, now_ms: i64) -> PopOpWriter {
        let mut bytes = vec![VERSION, 7];
        bytes.extend_from_slice(&now_ms.to_le_bytes());
        PopOpWriter { bytes, group, queue: None, open_run: None, now_ms, last_written_ms: now_ms }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.len() == HEADER_BYTES
    }

    /// Sets the group of the following changes.
    pub(crate) fn set_group(&mut self, group: u32) {
        self.flush_run();
        if self.group != group {
            (self.group, self.queue) = (group, None);
        }
    }

    /// The length so far, without the last run.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn add(&mut self, queue: QueueId, op: PopOp) {
        if let PopOp::LastUsed { at_ms } = op {
            self.set_time(at_ms);
        }
        // A queue's header would begin a pop state there.
        if self.queue != Some(queue) && !matches!(op, PopOp::ClearFilters | PopOp::Filter { .. }) {
            self.flush_run();
            self.queue = Some(queue);
            self.bytes.push(1);
            self.put_u32(self.group);
            self.put_u32(queue.topic);
            self.put_u32(queue.queue);
        }
        match op {
            PopOp::StartAt { next } => self.put_tagged(2, next),
            PopOp::AdvanceTo { next } => self.put_tagged(3, next),
            PopOp::InFlight { offset, message } if message.ordering_key_hash != 0 => {
                self.flush_run();
                self.bytes.push(5);
                self.put_u64(offset);
                self.put_in_flight(&message);
                self.put_u64(message.ordering_key_hash);
            }
            PopOp::InFlight { offset, message } => self.extend_run(offset, Some(message)),
            PopOp::Done { offset } => self.extend_run(offset, None),
            PopOp::LastUsed { .. } => {}
            PopOp::End => {
                self.flush_run();
                self.bytes.push(8);
            }
            PopOp::ClearFilters => {
                self.flush_run();
                self.queue = None;
                self.bytes.push(10);
                self.put_u32(self.group);
                self.put_u32(queue.topic);
            }
            PopOp::Filter { hash, idle_after_ms } => {
                self.put_tagged(9, hash);
                self.put_u64(idle_after_ms as u64);
            }
        }
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.flush_run();
        self.set_time(self.now_ms);
        self.bytes
    }

    fn set_time(&mut self, at_ms: i64) {
        if self.last_written_ms != at_ms {
            self.put_tagged(7, at_ms as u64);
            self.last_written_ms = at_ms;
            self.queue = None;
        }
    }

    fn extend_run(&mut self, offset: u64, message: Option<InFlightMessage>) {
        if let Some(run) = &mut self.open_run
            && run.in_flight_state == message
            && run.first + u64::from(run.count) == offset
            && run.count < RUN_LENGTH_MAX
        {
            run.count += 1;
            return;
        }
        self.flush_run();
        self.open_run = Some(SameOpOffsetRun { first: offset, count: 1, in_flight_state: message });
    }

    fn flush_run(&mut self) {
        let Some(SameOpOffsetRun { first, count, in_flight_state: message }) = self.open_run.take()
        else {
            return;
        };
        self.bytes.push(if message.is_some() { 4 } else { 6 });
        self.put_u64(first);
        self.put_u32(count);
        if let Some(message) = message {
            self.put_in_flight(&message);
        }
    }

    fn put_tagged(&mut self, tag: u8, value: u64) {
        self.flush_run();
        self.bytes.push(tag);
        self.put_u64(value);
    }

    fn put_in_flight(&mut self, message: &InFlightMessage) {
        self.bytes.extend_from_slice(&message.invisible_until_ms.to_le_bytes());
        self.put_u64(message.receipt_nonce);
        self.bytes.extend_from_slice(&message.attempt.to_le_bytes());
    }

    fn put_u32(&mut self, value: u32) {
        self.bytes.extend_from_slice(&value.to_le_bytes());
    }

    fn put_u64(&mut self, value: u64) {
        self.bytes.extend_from_slice(&value.to_le_bytes());
    }
}

/// Reads what a [`PopOpWriter`] wrote, and calls `visit` for each change. Returns the time at which
/// it was written, or `None` if it does not parse.
pub(crate) fn read_pop_ops(
    payload: &[u8],
    mut visit: impl FnMut(u32, QueueId, PopOp),
) -> Option<i64> {
    let mut reader = ByteReader(payload);
    if reader.u8()? != VERSION {
        return None;
    }
    let mut current_queue = None;
    let mut written_ms = i64::MIN;
    while !reader.0.is_empty() {
        let tag = reader.u8()?;
        if tag == 1 {
            let group = reader.u32()?;
            let queue = QueueId { topic: reader.u32()?, queue: reader.u32()? };
            current_queue = Some((group, queue));
            visit(group, queue, PopOp::LastUsed { at_ms: written_ms });
            continue;
        }
        if tag == 10 {
            let (group, queue) = (reader.u32()?, QueueId { topic: reader.u32()?, queue: 0 });
            current_queue = Some((group, queue));
            visit(group, queue, PopOp::ClearFilters);
            continue;
        }
        if tag == 7 {
            written_ms = reader.u64()? as i64;
            continue;
        }
        let (group, queue) = current_queue?;
        match tag {
            2 => visit(group, queue, PopOp::StartAt { next: reader.u64()? }),
            3 => visit(group, queue, PopOp::AdvanceTo { next: reader.u64()? }),
            4 | 6 => {
                let first = reader.u64()?;
                let count = reader.u32()?;
                let message = if tag == 4 { Some(read_in_flight(&mut reader)?) } else { None };
                if count > RUN_LENGTH_MAX || first > u64::MAX - u64::from(RUN_LENGTH_MAX) {
                    return None;
                }
                for offset in first..first + u64::from(count) {
                    let op = match message {
                        Some(message) => PopOp::InFlight { offset, message },
                        None => PopOp::Done { offset },
                    };
                    visit(group, queue, op);
                }
            }
            5 => {
                let offset = reader.u64()?;
                let message = read_in_flight(&mut reader)?;
                let message = InFlightMessage { ordering_key_hash: reader.u64()?, ..message };
                visit(group, queue, PopOp::InFlight { offset, message });
            }
            8 => visit(group, queue, PopOp::End),
            9 => {
                let op = PopOp::Filter { hash: reader.u64()?, idle_after_ms: reader.u64()? as i64 };
                visit(group, queue, op);
            }
            _ => return None,
        }
    }
    Some(written_ms)
}

fn read_in_flight(reader: &mut ByteReader<'_>) -> Option<InFlightMessage> {
    let until_ms = reader.u64()? as i64;
    let nonce = reader.u64()?;
    let attempt = u16::from_le_bytes(reader.take(2)?.try_into().ok()?);
    Some(InFlightMessage {
        invisible_until_ms: until_ms,
        receipt_nonce: nonce,
        ordering_key_hash: 0,
        attempt,
    })
}
