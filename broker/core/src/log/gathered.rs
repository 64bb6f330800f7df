//! The rows of a segment's index, made from its records alone.

use crate::config::ShardConfig;
use crate::index::{Coverage, Entry, NO_QUEUE, QueueRows, SegmentRows};
use crate::log::{Segment, note};
use crate::peer::QueueId;
use ringmq_schema::record::RecordRef;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Entries of one queue without a gap, and the offset of the first.
type Part = (QueueId, u64, Vec<Entry>);

/// See the module.
#[derive(Debug)]
pub(crate) struct Gathered {
    rows: SegmentRows,
    /// By slot.
    queues: BTreeMap<u32, Vec<Part>>,
}

impl Gathered {
    /// Nothing of this segment yet.
    pub(crate) fn new(segment: Segment, config: &ShardConfig) -> Gathered {
        let rows = SegmentRows {
            base: segment.base,
            bytes: segment.bytes,
            end: segment.end(),
            shard: config.shard,
            log_id: config.log_id,
            ..SegmentRows::default()
        };
        Gathered { rows, queues: BTreeMap::new() }
    }

    /// Takes a record, in the order of the log. `slot`: of its queue, if it is a message of one.
    pub(crate) fn take(&mut self, slot: Option<u32>, record: &RecordRef<'_>) {
        let header = record.header;
        let put = note(&mut self.rows, slot.unwrap_or(NO_QUEUE), header, record.bytes);
        let Some(slot) = slot else { return };
        let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
        let offset = header.offset.get();
        let parts = self.queues.entry(slot).or_default();
        // This is the highest time within the segment only. If the clock was set back between two
        // segments, a search by time may begin a little early.
        let before = parts.last().and_then(|(_, _, entries)| entries.last());
        let store_ms = header.store_ms.get();
        let latest_ms = before.map_or(store_ms, |before| before.latest_ms.max(store_ms));
        let (place, row) = (put.place, put.row);
        let bytes = header.prefix.length.get();
        let entry = Entry { place, row, bytes, tag_hash: header.tag_hash.get(), latest_ms };
        match parts.last_mut() {
            Some((_, first, entries)) if *first + entries.len() as u64 == offset => {
                entries.push(entry);
            }
            _ => parts.push((id, offset, vec![entry])),
        }
    }

    /// Records may be missing.
    pub(crate) fn set_coverage(&mut self, coverage: Coverage) {
        self.rows.coverage = coverage;
    }

    /// The entries of each queue.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (QueueId, &[Entry])> {
        self.queues.values().flatten().map(|(id, _, entries)| (*id, entries.as_slice()))
    }

    /// All rows. `epoch`: of the last unit.
    pub(crate) fn finish(self, epoch: u32) -> SegmentRows {
        let mut rows = SegmentRows { epoch, ..self.rows };
        for (slot, parts) in self.queues {
            rows.queues.extend(parts.into_iter().map(|(id, first_offset, entries)| QueueRows {
                id,
                slot,
                first_offset,
                entries: vec![Arc::new(entries)],
            }));
        }
        rows
    }
}
