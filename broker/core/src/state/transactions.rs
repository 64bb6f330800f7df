//! Which transactions are open, and how others ended.
//!
//! A transaction is known by the first position of its half message. It keeps that name when the
//! half message is appended again.

use crate::peer::QueueId;
use crate::reader::Reader;
use ringmq_schema::record::{FLAG_DELAYED, RecordRef};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// The half message of an open transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Half {
    /// Where its record lies.
    pub(crate) position: u64,
    pub(crate) bytes: u32,
    pub(crate) queue: QueueId,
    pub(crate) message_id: [u8; 16],
    /// When it came, ms since epoch.
    pub(crate) begun_ms: i64,
    /// When its producers are asked first, ms after `begun_ms`; 0: after the usual time.
    pub(crate) check_after_ms: u32,
    /// Its producers are asked no more.
    pub(crate) is_given_up: bool,
    /// Its commit may set a timer.
    pub(crate) is_delayed: bool,
    /// Group of its producers.
    pub(crate) group: Box<str>,
}

impl Half {
    /// What a half message's record says; its place is `position`.
    pub(crate) fn read(record: &RecordRef<'_>, position: u64) -> Half {
        let header = record.header;
        let begun_ms = header.store_ms.get();
        // When its group is to be asked first.
        let check_ms = header.deliver_ms.get();
        let born_ms = header.born_ms.get();
        let after_ms = if check_ms > 0 { check_ms.saturating_sub(born_ms).max(1) } else { 0 };
        let group = record.message().ok().and_then(|message| message.producer_group());
        Half {
            position,
            bytes: header.prefix.length.get(),
            queue: QueueId { topic: header.topic.get(), queue: header.queue.get() },
            message_id: header.message_id,
            begun_ms,
            check_after_ms: u32::try_from(after_ms).unwrap_or(u32::MAX),
            is_given_up: false,
            is_delayed: header.flags.get() & FLAG_DELAYED != 0,
            group: group.unwrap_or_default().into(),
        }
    }
}

/// An open transaction in a snapshot.
pub(crate) fn write_half(first: u64, half: &Half, out: &mut Vec<u8>) {
    out.extend_from_slice(&first.to_le_bytes());
    out.extend_from_slice(&half.position.to_le_bytes());
    out.extend_from_slice(&half.bytes.to_le_bytes());
    out.extend_from_slice(&half.queue.topic.to_le_bytes());
    out.extend_from_slice(&half.queue.queue.to_le_bytes());
    out.extend_from_slice(&half.message_id);
    out.extend_from_slice(&half.begun_ms.to_le_bytes());
    out.extend_from_slice(&half.check_after_ms.to_le_bytes());
    out.push(u8::from(half.is_given_up) | u8::from(half.is_delayed) << 1);
    out.extend_from_slice(&(half.group.len() as u16).to_le_bytes());
    out.extend_from_slice(half.group.as_bytes());
}

/// Reads what [`write_half`] wrote.
pub(crate) fn read_half(reader: &mut Reader<'_>) -> Option<(u64, Half)> {
    let first = reader.u64()?;
    let (position, bytes) = (reader.u64()?, reader.u32()?);
    let queue = QueueId { topic: reader.u32()?, queue: reader.u32()? };
    let message_id = reader.take(16)?.try_into().ok()?;
    let begun_ms = reader.u64()? as i64;
    let check_after_ms = reader.u32()?;
    let flags = reader.u8()?;
    let length = usize::from(reader.u16()?);
    let group = std::str::from_utf8(reader.take(length)?).ok()?.into();
    let half = Half {
        position,
        bytes,
        queue,
        message_id,
        begun_ms,
        check_after_ms,
        is_given_up: flags & 1 != 0,
        is_delayed: flags & 2 != 0,
        group,
    };
    Some((first, half))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Committed,
    RolledBack,
}

/// How a transaction ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct End {
    pub(crate) outcome: Outcome,
    pub(crate) queue: QueueId,
    /// Of a committed message in its queue.
    pub(crate) offset: u64,
    pub(crate) at_ms: i64,
}

/// See the module. Transactions are in the order in which they began.
#[derive(Debug, Default)]
pub(crate) struct Transactions {
    open: BTreeMap<u64, Half>,
    /// How many of `open` are given up.
    given_up: usize,
    ended: BTreeMap<u64, End>,
    /// The oldest end first.
    ends: VecDeque<u64>,
    /// By base of a segment: end of the last record that says that a half message there is over.
    settling: BTreeMap<u64, u64>,
    /// Range of the log whose half messages are to be appended again.
    emptied: Option<Range<u64>>,
}

impl Transactions {
    pub(crate) fn begin(&mut self, first: u64, half: Half) {
        self.given_up += usize::from(half.is_given_up);
        let before = self.open.insert(first, half);
        self.given_up -= usize::from(before.is_some_and(|half| half.is_given_up));
    }

    /// The half message was appended again.
    pub(crate) fn move_to(&mut self, first: u64, position: u64) {
        if let Some(half) = self.open.get_mut(&first) {
            half.position = position;
        }
    }

    pub(crate) fn give_up(&mut self, first: u64) {
        if let Some(half) = self.open.get_mut(&first) {
            self.given_up += usize::from(!half.is_given_up);
            half.is_given_up = true;
        }
    }

    pub(crate) fn end(&mut self, first: u64, end: End) {
        let before = self.open.remove(&first);
        self.given_up -= usize::from(before.is_some_and(|half| half.is_given_up));
        if self.ended.insert(first, end).is_none() {
            self.ends.push_back(first);
        }
    }

    pub(crate) fn half(&self, first: u64) -> Option<&Half> {
        self.open.get(&first)
    }

    pub(crate) fn ended(&self, first: u64) -> Option<End> {
        self.ended.get(&first).copied()
    }

    pub(crate) fn open_len(&self) -> usize {
        self.open.len()
    }

    /// How many open ones wait for an operator.
    pub(crate) fn given_up_len(&self) -> usize {
        self.given_up
    }

    /// Open transactions after this one.
    pub(crate) fn open_after(&self, last: Option<u64>) -> impl Iterator<Item = (u64, &Half)> {
        let from = last.map_or(0, |last| last.saturating_add(1));
        self.open.range(from..).map(|(first, half)| (*first, half))
    }

    /// Ended transactions after this one.
    pub(crate) fn ended_after(&self, last: Option<u64>) -> impl Iterator<Item = (u64, End)> {
        let from = last.map_or(0, |last| last.saturating_add(1));
        self.ended.range(from..).map(|(first, end)| (*first, *end))
    }

    /// Forgets ends from before this time, and the oldest when there are more than `most`.
    pub(crate) fn forget_ends(&mut self, before_ms: i64, most: usize) {
        while let Some(first) = self.ends.front() {
            let is_old = self.ended.get(first).is_none_or(|end| end.at_ms < before_ms);
            if !is_old && self.ended.len() <= most {
                break;
            }
            self.ended.remove(first);
            self.ends.pop_front();
        }
    }

    /// A topic is gone, and the messages that were to go there.
    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.open.retain(|_, half| half.queue.topic != topic);
        self.given_up = self.open.values().filter(|half| half.is_given_up).count();
    }

    /// A record up to `end` says that a half message of this segment is over, or lies elsewhere.
    pub(crate) fn settle(&mut self, base: u64, end: u64) {
        self.settling.insert(base, end);
    }

    /// Whether no half message of a segment is needed any more, and that is durable.
    pub(crate) fn is_clear_of(&self, base: u64, end: u64, flushed: u64) -> bool {
        self.settling.get(&base).is_none_or(|settled| *settled <= flushed)
            && self.halves_in(base, end).next().is_none()
    }

    /// Open transactions whose half messages lie in this range of the log.
    pub(crate) fn halves_in(&self, from: u64, to: u64) -> impl Iterator<Item = u64> + '_ {
        let is_in = move |half: &Half| (from..to).contains(&half.position);
        // None lies before its first position.
        self.open.range(..to).filter(move |(_, half)| is_in(half)).map(|(first, _)| *first)
    }

    /// The half messages in this range of the log are to be appended again.
    pub(crate) fn empty(&mut self, range: Range<u64>) {
        self.emptied = Some(range);
    }

    /// The next ones of them; the range is asked for again while there are more.
    pub(crate) fn take_emptied(&mut self, most: usize) -> Vec<u64> {
        let Some(range) = self.emptied.take() else { return Vec::new() };
        self.halves_in(range.start, range.end).take(most).collect()
    }

    /// The segment is gone.
    pub(crate) fn forget_segment(&mut self, base: u64) {
        self.settling.remove(&base);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn half(position: u64) -> Half {
        Half {
            position,
            bytes: 200,
            queue: QueueId { topic: 1, queue: 0 },
            message_id: [7; 16],
            begun_ms: 5,
            check_after_ms: 0,
            is_given_up: false,
            is_delayed: false,
            group: "shop".into(),
        }
    }

    #[test]
    fn a_segment_is_clear_when_what_says_so_is_durable() {
        let mut table = Transactions::default();
        table.begin(4160, half(4160));
        assert!(!table.is_clear_of(4096, 8192, u64::MAX));
        table.move_to(4160, 20_000);
        table.settle(4096, 20_200);
        assert!(!table.is_clear_of(4096, 8192, 20_199));
        assert!(table.is_clear_of(4096, 8192, 20_200) && !table.is_clear_of(16_384, 32_768, 0));
    }

    #[test]
    fn ends_are_remembered_for_a_while() {
        let mut table = Transactions::default();
        let queue = QueueId { topic: 1, queue: 0 };
        for n in 0..5 {
            table.begin(n, half(n));
            table.end(n, End { outcome: Outcome::Committed, queue, offset: n, at_ms: n as i64 });
        }
        table.forget_ends(2, 10);
        assert!(table.ended(1).is_none() && table.ended(2).is_some());
        table.forget_ends(0, 1);
        assert_eq!(table.ended_after(None).map(|(first, _)| first).collect::<Vec<_>>(), [4]);
        assert_eq!(table.open_len(), 0);
    }
}
