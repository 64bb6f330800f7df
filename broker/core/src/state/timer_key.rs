//! The key that identifies and orders a pending timer.
//!
//! A shard delivers timers strictly in key order. So one mark records which were delivered
//! ([`TimerDeliveryMarks`](super::timer_marks::TimerDeliveryMarks)), and a delivery writes nothing but the message.
//!
//! Invariant (promise: fifo): timers with one due time sort in the order in which they were sent,
//! wherever they were copied to.

use crate::index::TimerRow;
use crate::reader::ByteReader;
use ringmq_schema::record::RecordHeader;
use std::cmp::{Ordering, Reverse};

/// Set in an encoded position if the first position follows. Positions are multiples of 8.
const HAS_FIRST_POSITION: u64 = 1;

/// Identifies the record of a delayed message. Keys sort in delivery order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct TimerKey {
    /// Delivery time, ms since epoch.
    pub(crate) due_ms: i64,
    /// See [`RecordHeader::first_timer_position`].
    pub(crate) first_position: u64,
    /// Log position of the timer's record.
    pub(crate) position: u64,
}

impl TimerKey {
    /// The smallest key.
    pub(crate) const MIN: TimerKey = TimerKey::new(i64::MIN, 0);

    /// The key of a timer that lies at its first position.
    pub(crate) const fn new(due_ms: i64, position: u64) -> TimerKey {
        TimerKey { due_ms, first_position: position, position }
    }

    /// The key of a `Timer` record.
    pub(crate) fn of_record(header: &RecordHeader) -> TimerKey {
        TimerKey {
            due_ms: header.deliver_ms.get(),
            first_position: header.first_timer_position(),
            position: header.position.get(),
        }
    }

    /// The key of a row in the index of the segment at `base`.
    pub(crate) fn of_row(base: u64, row: &TimerRow) -> TimerKey {
        TimerKey {
            due_ms: row.due_ms,
            first_position: row.first_position(base),
            position: row.position(base),
        }
    }

    /// The key that the timer had at its first position.
    pub(crate) fn original(self) -> TimerKey {
        TimerKey::new(self.due_ms, self.first_position)
    }

    pub(crate) fn is_copy(self) -> bool {
        self.position != self.first_position
    }

    /// Appends `i64 due, u64 position`. A copy has `position + 1`, and then `u64 first position`.
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.due_ms.to_le_bytes());
        if self.is_copy() {
            out.extend_from_slice(&(self.position | HAS_FIRST_POSITION).to_le_bytes());
        }
        out.extend_from_slice(&self.first_position.to_le_bytes());
    }

    /// Reads what [`TimerKey::write`] wrote.
    pub(crate) fn read(reader: &mut ByteReader<'_>) -> Option<TimerKey> {
        let due_ms = reader.u64()? as i64;
        let position = reader.u64()?;
        let first_position =
            if position & HAS_FIRST_POSITION == 0 { position } else { reader.u64()? };
        Some(TimerKey { due_ms, first_position, position: position & !HAS_FIRST_POSITION })
    }
}

impl Ord for TimerKey {
    /// Copies sort directly before their original. A mark or a cursor at the original therefore
    /// covers them, and needs only one position.
    fn cmp(&self, other: &TimerKey) -> Ordering {
        let rank = |key: &TimerKey| (key.due_ms, key.first_position, Reverse(key.position));
        rank(self).cmp(&rank(other))
    }
}

impl PartialOrd for TimerKey {
    fn partial_cmp(&self, other: &TimerKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
