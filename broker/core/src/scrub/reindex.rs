//! Updates caches and indexes for the records that a repair has restored.

use crate::context::ShardContext;
use crate::log::salvage::intact_records;
use crate::peer::QueueId;
use crate::queue::EntryLocation;
use ringmq_schema::record::{RecordHeader, RecordKind};

/// Invalidates cached reads of a repaired range, and flags the segment's index if it is missing
/// restored records.
pub(super) fn reindex_repaired(cx: &mut ShardContext, position: u64, units: &[u8]) {
    let end = position + units.len() as u64;
    cx.reads.windows.invalidate(position, end);
    let is_incomplete =
        intact_records(position, units).any(|found| is_missing_from_index(cx, found.header));
    if is_incomplete && let Some(segment) = cx.log.segment_of(position) {
        cx.indexes.mark_incomplete(segment.base);
        cx.repairs.mark_rows_missing(position, cx.now);
    }
}

/// Whether the index of a segment may be missing a record that was just repaired.
fn is_missing_from_index(cx: &ShardContext, header: &RecordHeader) -> bool {
    match RecordKind::from_code(header.prefix.kind) {
        Some(RecordKind::Message) => {
            let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
            let location =
                cx.state.queues.get(id).and_then(|queue| queue.find(header.offset.get()));
            matches!(location, Some(EntryLocation::LostUntil(_)))
        }
        // Timers are in no queue, so they are assumed to be missing.
        Some(RecordKind::Timer) => true,
        _ => false,
    }
}
