//! Tells the tables what a repair has brought back.

use crate::context::Context;
use crate::log::salvage::intact_records;
use crate::peer::QueueId;
use crate::queue::Place;
use crate::seam::Memory;
use ringmq_schema::record::{Kind, RecordHeader};

/// These bytes were written over a corrupt range, from `position` on.
pub(super) fn regain<M: Memory>(cx: &mut Context<M>, position: u64, units: &[u8]) {
    let end = position + units.len() as u64;
    cx.reads.windows.forget(position, end);
    let is_lacking = intact_records(position, units).any(|found| is_lacking(cx, found.header));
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
