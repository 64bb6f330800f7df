//! The rows of a segment's index, made from its records alone.

use crate::config::ShardConfig;
use crate::index::{IndexCoverage, IndexEntry, NO_QUEUE, QueueIndexRows, SegmentIndexRows};
use crate::log::{Segment, index_record};
use crate::peer::QueueId;
use ringmq_schema::record::RecordRef;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Entries of one queue without a gap, and the offset of the first.
type ContiguousEntries = (QueueId, u64, Vec<IndexEntry>);

/// Builds the index rows of a segment from its records.
#[derive(Debug)]
pub(crate) struct SegmentRowsBuilder {
    rows: SegmentIndexRows,
    /// Index entries by queue slot.
    queues: BTreeMap<u32, Vec<ContiguousEntries>>,
}

impl SegmentRowsBuilder {
    /// An empty builder for this segment.
    pub(crate) fn new(segment: Segment, config: &ShardConfig) -> SegmentRowsBuilder {
        let rows = SegmentIndexRows {
            base: segment.base,
            bytes: segment.bytes,
            end: segment.end(),
            shard: config.shard,
            log_id: config.log_id,
            ..SegmentIndexRows::default()
        };
        SegmentRowsBuilder { rows, queues: BTreeMap::new() }
    }

    /// Adds the next record in log order. `slot` is that of its queue, if it is a message in a
    /// queue.
    pub(crate) fn add_record(&mut self, slot: Option<u32>, record: &RecordRef<'_>) {
        let header = record.header;
        let placement =
            index_record(&mut self.rows, slot.unwrap_or(NO_QUEUE), header, record.bytes);
        let Some(slot) = slot else { return };
        let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
        let offset = header.offset.get();
        let parts = self.queues.entry(slot).or_default();
        // This is the highest time within the segment only. If the clock was set back between two
        // segments, a search by time may begin a little early.
        let before = parts.last().and_then(|(_, _, entries)| entries.last());
        let store_ms = header.store_ms.get();
        let latest_ms = before.map_or(store_ms, |before| before.max_store_ms.max(store_ms));
        let place = placement.place_in_segment;
        let row = placement.log_order_row;
        let bytes = header.prefix.length.get();
        let entry = IndexEntry {
            place_in_segment: place,
            log_order_row: row,
            bytes,
            tag_hash: header.tag_hash.get(),
            max_store_ms: latest_ms,
        };
        match parts.last_mut() {
            Some((_, first, entries)) if *first + entries.len() as u64 == offset => {
                entries.push(entry);
            }
            _ => parts.push((id, offset, vec![entry])),
        }
    }

    /// Sets whether the rows cover all records of the segment.
    pub(crate) fn set_coverage(&mut self, coverage: IndexCoverage) {
        self.rows.coverage = coverage;
    }

    /// The entries of each queue.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (QueueId, &[IndexEntry])> {
        self.queues.values().flatten().map(|(id, _, entries)| (*id, entries.as_slice()))
    }

    /// Returns all rows. `epoch` is that of the last unit.
    pub(crate) fn finish(self, epoch: u32) -> SegmentIndexRows {
        let mut rows = SegmentIndexRows { epoch, ..self.rows };
        for (slot, parts) in self.queues {
            rows.queues.extend(parts.into_iter().map(|(id, first_offset, entries)| {
                QueueIndexRows { id, slot, first_offset, entries: vec![Arc::new(entries)] }
            }));
        }
        rows
    }
}
