//! Finds the intact records in parts of a log, which the caller reads from files or from a broker.
//!
//! Invariant: whatever the bytes are, each step advances by a block or by a whole unit of this log.

use crate::interface::BLOCK_BYTES;
use crate::log::header_matches;
use ringmq_schema::record::{self, RecordRef, UNIT_HEADER_BYTES, UnitHeader};
use std::collections::VecDeque;
use std::ops::Range;

/// Bytes of one read.
const READ_BYTES: u64 = 1 << 20;

/// One pass over ranges of a log. Each begins with a unit, and lies in one segment.
pub(super) struct LogScan {
    log_id: u64,
    shard: u16,
    /// The first one begins at the first byte of `unparsed`.
    ranges: VecDeque<Range<u64>>,
    /// The beginning of a unit that the next read continues.
    unparsed: Vec<u8>,
    /// The units that the last read has completed.
    pub(super) last_units: Range<u64>,
}

impl LogScan {
    pub(super) fn new(log_id: u64, shard: u16, ranges: &[Range<u64>]) -> LogScan {
        let ranges = ranges.iter().filter(|it| !it.is_empty()).cloned().collect();
        LogScan { log_id, shard, ranges, unparsed: Vec::new(), last_units: 0..0 }
    }

    /// The position and the length of the next read. `None`: the pass has ended.
    pub(super) fn next_read(&self) -> Option<(u64, u32)> {
        let range = self.ranges.front()?;
        let position = range.start + self.unparsed.len() as u64;
        Some((position, READ_BYTES.min(range.end.saturating_sub(position)) as u32))
    }

    /// Takes the bytes of the next read, and returns the intact records that `is_wanted` selects
    /// among those that it completes.
    pub(super) fn records_of_read(
        &mut self,
        bytes: &[u8],
        mut is_wanted: impl FnMut(&RecordRef<'_>) -> bool,
    ) -> Vec<u8> {
        let mut run = Vec::new();
        let Some(range) = self.ranges.front_mut() else { return run };
        self.unparsed.extend_from_slice(bytes);
        let start = range.start;
        let mut rest = &self.unparsed[..];
        while rest.len() >= BLOCK_BYTES {
            let position = range.start;
            let header = UnitHeader::read(rest)
                .filter(|it| header_matches(it, self.log_id, self.shard.into(), position));
            let unit_bytes = header.map(|it| it.unit_bytes.get() as usize).filter(|bytes| {
                (BLOCK_BYTES as u64..=range.end.saturating_sub(position)).contains(&(*bytes as u64))
                    && bytes.is_multiple_of(BLOCK_BYTES)
            });
            let Some((unit, later)) = rest.split_at_checked(unit_bytes.unwrap_or(BLOCK_BYTES))
            else {
                break;
            };
            let records = record::records(&unit[UNIT_HEADER_BYTES..]).flatten();
            for found in records.take_while(|it| unit_bytes.is_some() && it.check_header().is_ok())
            {
                if is_wanted(&found) && found.check_payload().is_ok() {
                    run.extend_from_slice(found.bytes);
                }
            }
            range.start += unit.len() as u64;
            rest = later;
        }
        let left = rest.len();
        self.last_units = start..range.start;
        self.unparsed.drain(..self.unparsed.len() - left);
        if bytes.is_empty() || range.start + left as u64 >= range.end {
            self.ranges.pop_front();
            self.unparsed.clear();
        }
        run
    }
}
