//! Limits on how much a consumer prefetches.
//!
//! Invariants:
//! - a record counts from its arrival until it is consumed, with its body decompressed;
//! - half of the budget is shared evenly, so that one queue's backlog does not starve the others;
//! - the budget is exceeded by at most one response for each queue. A response's decoded size is
//!   not known in advance, and a consumer with nothing to deliver must be able to fetch.

use ringmq_schema::limits::BODY_BYTES_MAX;
use ringmq_schema::record::{FLAG_COMPRESSION_LZ4, FLAG_COMPRESSION_MASK, RecordRef};

/// The default budget: space for 32 messages of the largest size.
pub(super) const BUDGET_BYTES: usize = 128 << 20;

/// Limits for the records that are fetched and not consumed.
#[derive(Debug, Clone, Copy)]
pub(super) struct BufferLimits {
    pub(super) queue_records: usize,
    pub(super) queue_bytes: usize,
    /// For all queues together.
    pub(super) budget_bytes: usize,
}

/// What a consumer has buffered.
#[derive(Debug, Clone, Copy)]
pub(super) struct BufferUsage {
    pub(super) bytes: usize,
    pub(super) queue_count: usize,
    /// No record can be delivered: all are in listener calls, paused or behind others.
    pub(super) has_nothing_deliverable: bool,
}

impl BufferLimits {
    /// Half of a queue's buffer must be free, so that fetches are large.
    pub(super) fn has_space(&self, records: usize, bytes: usize) -> bool {
        records <= self.queue_records / 2 && bytes <= self.queue_bytes / 2
    }

    /// Whether the budget allows a fetch for a queue that has `queue_bytes`.
    pub(super) fn allows_fetch(&self, queue_bytes: usize, usage: BufferUsage) -> bool {
        let half = self.budget_bytes / 2;
        usage.bytes <= half
            || (usage.bytes < self.budget_bytes && queue_bytes <= half / usage.queue_count)
            || (usage.has_nothing_deliverable && queue_bytes == 0)
    }
}

/// The memory that a record takes when it is delivered.
#[inline]
pub(super) fn decoded_bytes(record: &RecordRef<'_>) -> u32 {
    let body_bytes = match record.header.flags.get() & FLAG_COMPRESSION_MASK {
        0 => 0,
        codec => declared_body_bytes(record, codec).unwrap_or(u64::MAX).min(BODY_BYTES_MAX as u64),
    };
    record.bytes.len() as u32 + body_bytes as u32
}

/// The length that a compressed body states. Decompressing never yields more.
fn declared_body_bytes(record: &RecordRef<'_>, codec: u16) -> Option<u64> {
    let body =
        record.body_if_only_field().or_else(|| Some(record.message().ok()?.body()?.bytes()))?;
    match codec {
        FLAG_COMPRESSION_LZ4 => Some(u32::from_le_bytes(*body.first_chunk()?).into()),
        _ => zstd::decompressed_size(body),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_budget_admits_only_the_empty_queues_of_a_starved_consumer() {
        let limits = BufferLimits { queue_records: 1, queue_bytes: 1, budget_bytes: 100 };
        let usage = |bytes, is_starved| BufferUsage {
            bytes,
            queue_count: 5,
            has_nothing_deliverable: is_starved,
        };
        assert!(limits.allows_fetch(50, usage(50, false)));
        assert!(
            limits.allows_fetch(10, usage(99, false)) && !limits.allows_fetch(11, usage(51, false))
        );
        assert!(!limits.allows_fetch(0, usage(100, false)));
        assert!(
            limits.allows_fetch(0, usage(100, true)) && !limits.allows_fetch(1, usage(100, true))
        );
    }
}
