//! Tells the tables what a repair has brought back.

use crate::context::Context;
use crate::peer::QueueId;
use crate::queue::Place;
use crate::seam::Memory;
use ringmq_schema::record::{self, Kind, RecordHeader, UNIT_HEADER_BYTES, UnitHeader};

/// These units are whole again, from `position` on.
pub(super) fn regain<M: Memory>(cx: &mut Context<M>, position: u64, units: &[u8]) {
    let end = position + units.len() as u64;
    cx.reads.windows.forget(position, end);
    let is_lacking = headers(units).any(|header| is_lacking(cx, header));
    if is_lacking && let Some(segment) = cx.log.segment_of(position) {
        cx.indexes.note_lack(segment.base);
        cx.repairs.note_missing_rows(position, cx.now);
    }
}

/// Whether the index of a segment may lack a record that was just repaired.
fn is_lacking<M: Memory>(cx: &Context<M>, header: &RecordHeader) -> bool {
    match Kind::from_code(header.prefix.kind) {
        Some(Kind::Message) => {
            let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
            let place = cx.state.queues.get(id).and_then(|queue| queue.find(header.offset.get()));
            matches!(place, Some(Place::Lost(_)))
        }
        // Queues do not have them.
        Some(Kind::Timer) => true,
        _ => false,
    }
}

/// The records of whole units.
fn headers(units: &[u8]) -> impl Iterator<Item = &RecordHeader> {
    let (mut at, mut end) = (0, 0);
    std::iter::from_fn(move || {
        loop {
            if at >= end {
                end = at + UnitHeader::read(units.get(at..)?)?.unit_bytes.get() as usize;
                at += UNIT_HEADER_BYTES;
            }
            let (next, found) = record::read_one(units.get(..end)?, at).ok()?;
            at = next;
            if let Some(found) = found {
                return Some(found.header);
            }
        }
    })
}
