//! Segments for tests, made from a seed.

use crate::index::{
    IndexEntry, LogOrderRow, NO_QUEUE, PLACE_BYTES, QueueIndexRows, SegmentIndexRows, TimerRow,
};
use crate::peer::QueueId;
use ringmq_schema::placement::mix_bits;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Position of the sample's first byte.
pub(crate) const BASE: u64 = 7 << 28;

/// The shape of a sample segment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SegmentShape {
    pub(crate) records: u32,
    pub(crate) queues: u32,
    /// A queue loses offsets after this many records; 0: never.
    pub(super) gap_after: u32,
    /// Number of different keys; 0: no message has a key.
    pub(crate) keys: u32,
}

/// A segment of this shape. Every eighth record is one of the shard's own state.
pub(crate) fn sample_segment(seed: u64, shape: SegmentShape) -> SegmentIndexRows {
    let mut state = seed;
    let mut random = |below: u32| {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        (mix_bits(state) % u64::from(below.max(1))) as u32
    };
    let mut rows =
        SegmentIndexRows { base: BASE, epoch: 3, shard: 2, log_id: 77, ..Default::default() };
    // For each queue: its slot and number in `rows.queues`, its records so far, and its time.
    let mut open: BTreeMap<u32, (usize, u32, i64)> = BTreeMap::new();
    let mut place = 512;
    for row in 0..shape.records {
        let bytes = 100 + random(300);
        let queue = if random(8) == 0 { NO_QUEUE } else { random(shape.queues) };
        let slot = if queue == NO_QUEUE { NO_QUEUE } else { 9_000 - queue };
        rows.log_order.push(LogOrderRow { place_in_segment: place, bytes, queue: slot });
        if queue == NO_QUEUE && random(2) == 0 {
            let due_ms = 2_000_000 + i64::from(random(50));
            rows.timers.push(TimerRow {
                due_ms,
                copy_of: TimerRow::NO_COPY,
                place_in_segment: place,
                bytes,
            });
            rows.newest_timer_store_ms = 1_000_000;
        }
        if queue != NO_QUEUE {
            let (at, count, latest_ms) = open.entry(queue).or_insert((usize::MAX, 0, 1_000_000));
            let gap = shape.gap_after > 0 && *count > 0 && *count % shape.gap_after == 0;
            if *at == usize::MAX || gap {
                let lost = if gap { 5 } else { 0 };
                *at = rows.queues.len();
                rows.queues.push(QueueIndexRows {
                    id: QueueId { topic: queue % 7, queue: queue / 7 },
                    slot,
                    first_offset: u64::from(*count) + 40 + lost * u64::from(*count),
                    entries: Vec::new(),
                });
            }
            *count += 1;
            *latest_ms += i64::from(random(3));
            let tag_hash = random(4);
            let entry = IndexEntry {
                place_in_segment: place,
                log_order_row: row,
                bytes,
                tag_hash,
                max_store_ms: *latest_ms,
            };
            push_entry(&mut rows.queues[*at], entry);
            rows.id_hashes.push((mix_bits(seed ^ u64::from(row)) as u32, place));
            for _ in 0..if shape.keys == 0 { 0 } else { random(4) } {
                rows.key_hashes.push((mix_bits(u64::from(random(shape.keys))) as u32, place));
            }
        }
        place += bytes.div_ceil(8) + random(2);
    }
    rows.end = BASE + u64::from(place) * PLACE_BYTES;
    rows.bytes = u64::from(place) * PLACE_BYTES + 4096;
    rows
}

/// Adds an entry in chunks of 100, as a shard does that continues to append.
fn push_entry(queue: &mut QueueIndexRows, entry: IndexEntry) {
    match queue.entries.last_mut() {
        Some(chunk) if chunk.len() < 100 => Arc::make_mut(chunk).push(entry),
        _ => queue.entries.push(Arc::new(vec![entry])),
    }
}

/// The rows that must result when the segment's index is read.
pub(super) fn expected_after_read(rows: &SegmentIndexRows) -> SegmentIndexRows {
    let mut rows = rows.clone();
    rows.queues.sort_by_key(|queue| (queue.id, queue.first_offset));
    for row in rows.log_order.iter_mut() {
        row.queue = NO_QUEUE;
    }
    for (number, queue) in rows.queues.iter_mut().enumerate() {
        let entries: Vec<IndexEntry> =
            queue.entries.iter().flat_map(|c| c.iter().copied()).collect();
        for entry in &entries {
            rows.log_order[entry.log_order_row as usize].queue = number as u32;
        }
        queue.slot = number as u32;
        queue.entries = vec![Arc::new(entries)];
    }
    for hashes in [&mut rows.id_hashes, &mut rows.key_hashes] {
        let mut all: Vec<_> = hashes.iter().copied().collect();
        all.sort_unstable();
        *hashes = all.into_iter().collect();
    }
    rows.timers.sort_unstable();
    rows
}
