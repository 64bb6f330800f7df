//! Finds the copies in a queue of this cluster. Each names its original in a property, so no index is kept.

use super::ledger::Assignment;
use ringmq::{Admin, Queue, Record};
use ringmq_gateway_rocketmq::codec::stored::MIRRORED;
use std::collections::HashMap;
use std::ops::Range;

/// Messages that are read in one step.
pub(super) const PAGE: u64 = 256;
/// The mark of a delayed message that was copied while it waited.
pub(super) const STANDBY: &str = "timer";

/// What a copy says of its original.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Mark<'a> {
    /// The [`name`] of its queue.
    pub(super) queue: &'a str,
    pub(super) offset: u64,
    /// How often the offsets of this queue's copies did not follow each other so far. Between two copies
    /// with the same number, no original is missing.
    pub(super) gaps: u64,
}

/// A source queue within its topic.
pub(super) fn name(queue: &Queue) -> String {
    format!("{}/{}", queue.broker, queue.id)
}

impl Mark<'_> {
    pub(super) fn of(record: &Record) -> Option<Mark<'_>> {
        Mark::read(record.property(MIRRORED)?)
    }

    fn read(text: &str) -> Option<Mark<'_>> {
        let (queue, place) = text.rsplit_once('/')?;
        let (offset, gaps) = place.split_once('+').unwrap_or((place, "0"));
        Some(Mark { queue, offset: offset.parse().ok()?, gaps: gaps.parse().ok()? })
    }

    pub(super) fn text(self) -> String {
        match self {
            Mark { queue, offset, gaps: 0 } => format!("{queue}/{offset}"),
            Mark { queue, offset, gaps } => format!("{queue}/{offset}+{gaps}"),
        }
    }
}

/// The mark of a record if it is a copy from the queue with this name, and no orphan.
pub(super) fn own<'a>(record: &'a Record, from: &str, to: &Assignment) -> Option<Mark<'a>> {
    Mark::of(record).filter(|mark| mark.queue == from && !to.is_orphan(record.offset()))
}

/// Reads the messages that a queue has at these offsets.
pub(super) async fn read(
    admin: &Admin,
    queue: &Queue,
    offsets: Range<u64>,
) -> ringmq::Result<Vec<Record>> {
    let (Range { start: mut at, end }, mut records) = (offsets, Vec::new());
    while at < end {
        let pulled = admin.pull(queue, at, (end - at) as usize).await?;
        records.extend(pulled.records.into_iter().filter(|record| record.offset() < end));
        at = if pulled.next_offset > at { pulled.next_offset } else { end };
    }
    Ok(records)
}

/// The source offset of the first copy of `from` at these offsets.
pub(super) async fn first_original(
    admin: &Admin,
    (from, to): (&Queue, &Assignment),
    offsets: Range<u64>,
) -> ringmq::Result<Option<u64>> {
    let (queue, name) = (to.queue(from), name(from));
    // Usually the first message is the one that is looked for.
    let (mut at, mut step) = (offsets.start.max(to.floor), 1);
    while at < offsets.end {
        let pulled = admin.pull(&queue, at, step.min(offsets.end - at) as usize).await?;
        let first = pulled.records.iter().find_map(|record| own(record, &name, to));
        if first.is_some() || pulled.next_offset <= at {
            return Ok(first.map(|mark| mark.offset));
        }
        (at, step) = (pulled.next_offset, PAGE);
    }
    Ok(None)
}

/// Reads a queue backwards.
pub(super) struct Backwards<'a> {
    admin: &'a Admin,
    queue: &'a Queue,
    /// The first offset that the queue has, and its end.
    pub(super) min: u64,
    pub(super) end: u64,
    unread: Range<u64>,
    step: u64,
    page: Vec<Record>,
}

impl<'a> Backwards<'a> {
    /// From the end of the queue down to `floor`.
    pub(super) async fn new(
        admin: &'a Admin,
        queue: &'a Queue,
        floor: u64,
    ) -> ringmq::Result<Backwards<'a>> {
        let ends = admin.pull(queue, u64::MAX, 1).await?;
        let (min, end) = (ends.min_offset, ends.max_offset);
        Ok(Backwards {
            admin,
            queue,
            min,
            end,
            unread: min.max(floor)..end,
            step: 1,
            page: Vec::new(),
        })
    }

    /// Leaves out the messages from this offset on.
    pub(super) fn skip_to(&mut self, end: u64) {
        self.unread.end = self.unread.end.min(end);
    }

    pub(super) async fn next(&mut self) -> ringmq::Result<Option<Record>> {
        while self.page.is_empty() && !self.unread.is_empty() {
            let end = self.unread.end;
            let at = end.saturating_sub(self.step).max(self.unread.start);
            // Usually the last message is the one that is looked for.
            (self.unread.end, self.step) = (at, (self.step * 4).min(PAGE));
            self.page = read(self.admin, self.queue, at..end).await?;
        }
        Ok(self.page.pop())
    }
}

/// By the [`name`] of a source queue: a group's offset there, and where the copies are.
pub(super) type Consumed<'a> = HashMap<String, (u64, &'a Assignment)>;

/// Returns the offset in `queue` at which a group continues that has consumed each source queue up to
/// `consumed`. It is never beyond a message that the source would still deliver to the group. The search begins
/// at `start`.
pub(super) async fn translate(
    admin: &Admin,
    queue: &Queue,
    start: u64,
    consumed: &Consumed<'_>,
) -> ringmq::Result<u64> {
    let left =
        |mark: &Mark<'_>| consumed.get(mark.queue)?.0.checked_sub(mark.offset)?.checked_sub(1);
    let is_orphan = |mark: &Mark<'_>, offset| {
        consumed.get(mark.queue).is_some_and(|(_, to)| to.is_orphan(offset))
    };
    let (mut at, mut done, mut step) = (start, start, 1);
    loop {
        let pulled = admin.pull(queue, at, step).await?;
        done = done.max(pulled.min_offset);
        for record in &pulled.records {
            match Mark::of(record) {
                Some(mark) if left(&mark).is_some() => done = record.offset() + 1,
                // The group is past it once it has had a message that took its place.
                Some(mark) if is_orphan(&mark, record.offset()) => {}
                // The source delivers this message too, and that one has a copy of its own.
                None if record.property(MIRRORED) == Some(STANDBY) => {}
                _ => return Ok(done),
            }
        }
        if pulled.next_offset <= at {
            return Ok(done);
        }
        (at, step) = (pulled.next_offset, PAGE as usize);
        let last = pulled.records.last().and_then(|last| Some((last.offset(), Mark::of(last)?)));
        let Some((offset, mark)) = last.filter(|(offset, mark)| !is_orphan(mark, *offset)) else {
            continue;
        };
        // If a later copy is as far from this one as its original is, only copies lie between them.
        let mut distance =
            left(&mark).unwrap_or(0).min(pulled.max_offset.saturating_sub(offset + 1));
        while distance > 0 {
            let probe = admin.pull(queue, offset + distance, 1).await?.records.pop();
            let probe = probe.filter(|probe| probe.offset() == offset + distance);
            if probe.as_ref().and_then(Mark::of)
                == Some(Mark { offset: mark.offset + distance, ..mark })
            {
                (at, done, step) = (offset + distance + 1, offset + distance + 1, 1);
                break;
            }
            distance = if distance > PAGE { distance / 2 } else { 0 };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_names_its_original() {
        let queue = name(&Queue::new("t", "a/b", 7));
        for (gaps, text) in [(0, "a/b/7/12"), (3, "a/b/7/12+3")] {
            let mark = Mark { queue: &queue, offset: 12, gaps };
            assert_eq!((&*mark.text(), Mark::read(text)), (text, Some(mark)));
        }
        for wrong in ["", "a", "a/1/x", "a/1/2+", STANDBY] {
            assert_eq!(Mark::read(wrong), None, "{wrong}");
        }
    }
}
