//! Finds the copies in a queue of this cluster. Each names its original in a property, so no index is kept.

use super::ledger::QueueMapping;
use ringmq::{Admin, Queue, Record};
use ringmq_gateway_rocketmq::codec::stored::MIRRORED;
use std::collections::HashMap;
use std::ops::Range;

/// Messages that are read in one step.
pub(super) const PAGE_MESSAGES: u64 = 256;
/// The mark of a delayed message that was copied before it was due.
pub(super) const STANDBY_MARK: &str = "timer";

/// The source queue and offset that a copy records in its `MIRRORED` property.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OriginMark<'a> {
    /// The [`queue_name`] of the source queue.
    pub(super) queue: &'a str,
    pub(super) offset: u64,
    /// The number of gaps in the source offsets of this queue's copies so far. Between two copies
    /// with the same number, no original is missing.
    pub(super) offset_gap_count: u64,
}

/// Names a source queue within its topic, as `broker/id`.
pub(super) fn queue_name(queue: &Queue) -> String {
    format!("{}/{}", queue.broker, queue.id)
}

impl OriginMark<'_> {
    pub(super) fn from_record(record: &Record) -> Option<OriginMark<'_>> {
        OriginMark::parse(record.property(MIRRORED)?)
    }

    fn parse(text: &str) -> Option<OriginMark<'_>> {
        let (queue, position) = text.rsplit_once('/')?;
        let (offset, gaps) = position.split_once('+').unwrap_or((position, "0"));
        Some(OriginMark {
            queue,
            offset: offset.parse().ok()?,
            offset_gap_count: gaps.parse().ok()?,
        })
    }

    pub(super) fn encode(self) -> String {
        match self {
            OriginMark { queue, offset, offset_gap_count: 0 } => format!("{queue}/{offset}"),
            OriginMark { queue, offset, offset_gap_count: gaps } => {
                format!("{queue}/{offset}+{gaps}")
            }
        }
    }
}

/// The mark of a record if it is a copy from the queue with this name, and no orphan.
pub(super) fn mark_if_copy_of<'a>(
    record: &'a Record,
    from: &str,
    to: &QueueMapping,
) -> Option<OriginMark<'a>> {
    OriginMark::from_record(record)
        .filter(|mark| mark.queue == from && !to.is_original_lost(record.offset()))
}

/// Reads the messages that a queue has at these offsets.
pub(super) async fn read_range(
    admin: &Admin,
    queue: &Queue,
    offsets: Range<u64>,
) -> ringmq::Result<Vec<Record>> {
    let Range { start: mut at, end } = offsets;
    let mut records = Vec::new();
    while at < end {
        let pulled = admin.pull(queue, at, (end - at) as usize).await?;
        records.extend(pulled.records.into_iter().filter(|record| record.offset() < end));
        at = if pulled.next_offset > at { pulled.next_offset } else { end };
    }
    Ok(records)
}

/// The source offset of the first copy of `from` at these offsets.
pub(super) async fn first_copy_source_offset(
    admin: &Admin,
    from: &Queue,
    to: &QueueMapping,
    offsets: Range<u64>,
) -> ringmq::Result<Option<u64>> {
    let queue = to.target_queue(from);
    let name = queue_name(from);
    // Usually the first message is the one that is looked for.
    let mut at = offsets.start.max(to.floor);
    let mut step = 1;
    while at < offsets.end {
        let pulled = admin.pull(&queue, at, step.min(offsets.end - at) as usize).await?;
        let first = first_mark_before(&pulled.records, offsets.end, &name, to);
        if first.is_some() || pulled.next_offset <= at {
            return Ok(first.map(|mark| mark.offset));
        }
        (at, step) = (pulled.next_offset, PAGE_MESSAGES);
    }
    Ok(None)
}

/// The mark of the first copy of `from` before offset `end`. A pull is limited by count, so after a
/// gap in the offsets it can return later records.
fn first_mark_before<'a>(
    records: &'a [Record],
    end: u64,
    from: &str,
    to: &QueueMapping,
) -> Option<OriginMark<'a>> {
    records
        .iter()
        .take_while(|record| record.offset() < end)
        .find_map(|record| mark_if_copy_of(record, from, to))
}

/// Reads a queue backwards.
pub(super) struct ReverseReader<'a> {
    admin: &'a Admin,
    queue: &'a Queue,
    /// The first offset that the queue has, and its end.
    pub(super) min_offset: u64,
    pub(super) end_offset: u64,
    unread: Range<u64>,
    jumps: ringmq::OffsetJumps,
    page_size: u64,
    page: Vec<Record>,
}

impl<'a> ReverseReader<'a> {
    /// Reads from the end of the queue down to `floor`.
    pub(super) async fn new(
        admin: &'a Admin,
        queue: &'a Queue,
        floor: u64,
    ) -> ringmq::Result<ReverseReader<'a>> {
        let ends = admin.pull(queue, u64::MAX, 1).await?;
        let min = ends.min_offset;
        let end = ends.max_offset;
        Ok(ReverseReader {
            admin,
            queue,
            min_offset: min,
            end_offset: end,
            unread: min.max(floor)..end,
            jumps: admin.offset_jumps(queue, end).await?,
            page_size: 1,
            page: Vec::new(),
        })
    }

    /// Leaves out the messages from this offset on.
    pub(super) fn skip_back_to(&mut self, end: u64) {
        self.unread.end = self.unread.end.min(end);
    }

    pub(super) async fn next(&mut self) -> ringmq::Result<Option<Record>> {
        while self.page.is_empty() && !self.unread.is_empty() {
            let end = self.unread.end;
            let at = self.jumps.start_of_last(self.page_size, self.unread.clone());
            // Usually the last message is the one that is looked for.
            (self.unread.end, self.page_size) = (at, (self.page_size * 4).min(PAGE_MESSAGES));
            self.page = read_range(self.admin, self.queue, at..end).await?;
        }
        Ok(self.page.pop())
    }
}

/// By the [`queue_name`] of a source queue: a group's offset there, and where the copies are.
pub(super) type ConsumedOffsets<'a> = HashMap<String, (u64, &'a QueueMapping)>;

/// Returns the offset in `queue` at which a group continues that has consumed each source queue up to
/// `consumed`. It is never beyond a message that the source would still deliver to the group. The search begins
/// at `start`.
pub(super) async fn translate_offset(
    admin: &Admin,
    queue: &Queue,
    start: u64,
    consumed: &ConsumedOffsets<'_>,
) -> ringmq::Result<u64> {
    let consumed_after = |mark: &OriginMark<'_>| {
        consumed.get(mark.queue)?.0.checked_sub(mark.offset)?.checked_sub(1)
    };
    let is_orphan = |mark: &OriginMark<'_>, offset| {
        consumed.get(mark.queue).is_some_and(|(_, to)| to.is_original_lost(offset))
    };
    let mut at = start;
    let mut done = start;
    let mut step = 1;
    loop {
        let pulled = admin.pull(queue, at, step).await?;
        done = done.max(pulled.min_offset);
        for record in &pulled.records {
            match OriginMark::from_record(record) {
                Some(mark) if consumed_after(&mark).is_some() => done = record.offset() + 1,
                // The group is past an orphan once it has consumed a message that replaced it.
                Some(mark) if is_orphan(&mark, record.offset()) => {}
                // The source delivers this message too, and that one has a copy of its own.
                None if record.property(MIRRORED) == Some(STANDBY_MARK) => {}
                _ => return Ok(done),
            }
        }
        if pulled.next_offset <= at {
            return Ok(done);
        }
        (at, step) = (pulled.next_offset, PAGE_MESSAGES as usize);
        let last = pulled
            .records
            .last()
            .and_then(|last| Some((last.offset(), OriginMark::from_record(last)?)));
        let Some((offset, mark)) = last.filter(|(offset, mark)| !is_orphan(mark, *offset)) else {
            continue;
        };
        // If a later copy is as far from this one as its original is, only copies lie between them.
        let mut distance =
            consumed_after(&mark).unwrap_or(0).min(pulled.max_offset.saturating_sub(offset + 1));
        while distance > 0 {
            let probe = admin.pull(queue, offset + distance, 1).await?.records.pop();
            let probe = probe.filter(|probe| probe.offset() == offset + distance);
            if probe.as_ref().and_then(OriginMark::from_record)
                == Some(OriginMark { offset: mark.offset + distance, ..mark })
            {
                (at, done, step) = (offset + distance + 1, offset + distance + 1, 1);
                break;
            }
            distance = if distance > PAGE_MESSAGES { distance / 2 } else { 0 };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_at_the_end_offset_is_outside_the_range() {
        let copy = ringmq::Message::new("t", "x").property(MIRRORED, "a/0/12");
        let records = [Record::from_message(copy).unwrap()];
        let to = QueueMapping::default();
        let original = |end| first_mark_before(&records, end, "a/0", &to).map(|mark| mark.offset);
        assert_eq!(original(records[0].offset()), None);
        assert_eq!(original(records[0].offset() + 1), Some(12));
    }

    #[test]
    fn a_copy_names_its_original() {
        let queue = queue_name(&Queue::new("t", "a/b", 7));
        for (gaps, text) in [(0, "a/b/7/12"), (3, "a/b/7/12+3")] {
            let mark = OriginMark { queue: &queue, offset: 12, offset_gap_count: gaps };
            assert_eq!((&*mark.encode(), OriginMark::parse(text)), (text, Some(mark)));
        }
        for wrong in ["", "a", "a/1/x", "a/1/2+", STANDBY_MARK] {
            assert_eq!(OriginMark::parse(wrong), None, "{wrong}");
        }
    }
}
