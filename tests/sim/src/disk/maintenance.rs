//! File operations other than log I/O: indexes, segment retirement, holes and transfers.
//!
//! They behave as in the runtime (`broker/src/disk/blocking_pool.rs`):
//! - an index is written under another name, made durable, renamed, its directory synced; so after
//!   a crash there is the old one or the new one, always complete;
//! - retirement durably removes a segment's index, then its name, before the next segment is
//!   retired; the file may be recycled;
//! - a hole reads as zeros at once; a power loss may restore the old content, block by block, until
//!   a sync;
//! - these operations run one at a time in request order, and never while an earlier read or
//!   transfer is in flight in the segment.

use super::{CrashKind, DiskOp, SimDisk};
use crate::random::SeededRng;
use crate::{CheckResult, violation};
use ringmq_core::index::{IndexHeader, IndexSection, PAGE_BYTES};
use ringmq_core::interface::BLOCK_BYTES;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// Maximum retired files kept for recycling.
const SPARE_SEGMENTS_MAX: usize = 2;

/// Corruption applied to an index file between incarnations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexFault {
    /// The file is deleted.
    Deleted,
    /// The file is truncated at a random length.
    Truncated,
    /// A bit flips in the part that is read at startup.
    BitFlippedInStartupPart,
    /// A bit flips anywhere in the file.
    AnyBitFlipped,
}

impl IndexFault {
    /// Every index fault.
    pub const ALL: [IndexFault; 4] = [
        IndexFault::Deleted,
        IndexFault::Truncated,
        IndexFault::BitFlippedInStartupPart,
        IndexFault::AnyBitFlipped,
    ];
}

/// A disk's indexes, retired segments, holes and corrupt ranges.
#[derive(Debug, Clone, Default)]
pub(super) struct DiskMaintenanceState {
    indexes: BTreeMap<u64, Vec<u8>>,
    /// Segments whose retirement was requested in this incarnation.
    retiring: BTreeSet<u64>,
    spare_segment_files: Vec<Vec<u8>>,
    /// Holes that no sync has covered, by block.
    unsynced_hole_blocks: BTreeSet<u64>,
    /// Blocks that were ever punched.
    pub(super) ever_punched_blocks: BTreeSet<u64>,
    /// Punched blocks that count as free space.
    freed_blocks: BTreeSet<u64>,
    /// Ranges of corrupted write units.
    pub(super) corrupt_units: Vec<Range<u64>>,
}

impl DiskMaintenanceState {
    /// Bytes of all indexes.
    pub(super) fn index_bytes(&self) -> usize {
        self.indexes.values().map(Vec::len).sum()
    }

    /// Number of blocks that holes have freed.
    pub(super) fn freed_block_count(&self) -> usize {
        self.freed_blocks.len()
    }
}

impl SimDisk {
    /// Whether a segment is retired or about to be.
    pub(super) fn is_retired(&self, base: u64) -> bool {
        self.maintenance.retiring.contains(&base)
    }

    /// Segments that have an index.
    pub fn indexed_segment_bases(&self) -> Vec<u64> {
        self.maintenance.indexes.keys().copied().collect()
    }

    /// The index of a segment.
    pub fn index(&self, base: u64) -> Option<&[u8]> {
        self.maintenance.indexes.get(&base).map(Vec::as_slice)
    }

    /// Removes the index of a segment.
    pub fn remove_index(&mut self, base: u64) {
        self.maintenance.indexes.remove(&base);
    }

    /// Writes an index in place of what is there.
    pub fn write_index(&mut self, base: u64, bytes: &[u8]) {
        self.maintenance.indexes.insert(base, bytes.to_vec());
    }

    /// Simulates a crash while recovery writes an index: it is written completely or not at all.
    pub fn maybe_write_index(&mut self, base: u64, bytes: &[u8]) {
        if self.random.percent(50) {
            self.write_index(base, bytes);
        }
    }

    /// Simulates a crash while recovery removes an index.
    pub fn maybe_remove_index(&mut self, base: u64) {
        if self.random.percent(50) {
            self.remove_index(base);
        }
    }

    /// Corrupts an index between two incarnations.
    pub fn corrupt_index(&mut self, base: u64, fault: IndexFault, random: &mut SeededRng) {
        let Some(bytes) = self.maintenance.indexes.get_mut(&base) else { return };
        match fault {
            IndexFault::Deleted => drop(self.maintenance.indexes.remove(&base)),
            IndexFault::Truncated => bytes.truncate(random.index(bytes.len())),
            // An index that was truncated to zero bytes has no bit to flip.
            _ if bytes.is_empty() => {}
            IndexFault::BitFlippedInStartupPart | IndexFault::AnyBitFlipped => {
                let read = match fault {
                    IndexFault::BitFlippedInStartupPart => bytes_read_at_startup(base, bytes),
                    _ => bytes.len(),
                };
                let at = random.index(read);
                bytes[at] ^= 1 << random.below(8);
            }
        }
    }

    /// Whether a range is completely on the medium, with no part only in the cache.
    pub fn is_durable(&self, position: u64, bytes: u64) -> bool {
        if !self.contains_range(position, bytes) {
            return false;
        }
        let (base, segment) = self.segment_at(position);
        let from = (position - base) as usize;
        let to = (position - base + bytes) as usize;
        let end = position + bytes;
        let overlaps = |cached: &super::CachedWrite| {
            let begin = cached.from as u64;
            let finish = cached.to as u64;
            cached.position + begin < end && cached.position + finish > position
        };
        let is_dirty = self.cached.iter().any(overlaps);
        !is_dirty && segment.visible_bytes[from..to] == segment.durable_bytes[from..to]
    }

    pub(super) fn check_maintenance_op(&mut self, op: &DiskOp) -> CheckResult {
        match op {
            DiskOp::WriteIndex { rows } => self.check_index_write(rows.base, rows.bytes, rows.end),
            DiskOp::ReadIndex { base, at, bytes, .. } => {
                self.check_index_read(*base, *at, u64::from(*bytes))
            }
            DiskOp::RetireSegment { base } => self.check_retirement(*base),
            DiskOp::PunchHole { position, bytes } => self.check_punch(*position, *bytes),
            DiskOp::Transfer { position, bytes, .. } => {
                self.check_transfer(*position, u64::from(*bytes))
            }
            DiskOp::Write { .. }
            | DiskOp::Sync { .. }
            | DiskOp::CreateSegment { .. }
            | DiskOp::Read { .. } => Ok(()),
            DiskOp::WriteReplicaPage { .. } | DiskOp::Repair { .. } => Ok(()),
        }
    }

    fn check_index_write(&self, base: u64, bytes: u64, end: u64) -> CheckResult {
        let segment = self.segments.get(&base).map(|segment| segment.visible_bytes.len() as u64);
        if segment != Some(bytes) || end < base || end > base + bytes || self.is_retired(base) {
            return violation(format!(
                "an index of {base}..{end} of {bytes} bytes, where a segment has {segment:?}"
            ));
        }
        Ok(())
    }

    fn check_index_read(&self, base: u64, at: u64, bytes: u64) -> CheckResult {
        if bytes == 0 || !at.is_multiple_of(BLOCK) || !bytes.is_multiple_of(BLOCK) {
            return violation(format!("a read of {bytes} bytes at {at} of index {base}"));
        }
        if self.is_retired(base) {
            return violation(format!("a read of the index of {base}, which was retired"));
        }
        match self.index(base) {
            Some(index) if at + bytes > index.len() as u64 => violation(format!(
                "a read of {bytes} bytes at {at} of index {base} of {} bytes",
                index.len()
            )),
            // Reading a missing index is allowed; the read fails.
            _ => Ok(()),
        }
    }

    fn check_retirement(&mut self, base: u64) -> CheckResult {
        let mut left = self.segments.iter().filter(|(base, _)| !self.is_retired(**base));
        let first = left.next();
        let next = left.next();
        let Some(((first, segment), _)) = first.zip(next) else {
            return violation(format!("the last segment is retired: {base}"));
        };
        if *first != base {
            return violation(format!("segment {base} is retired before {first}"));
        }
        let bytes = segment.visible_bytes.len() as u64;
        let is_written = |op: &DiskOp| match op {
            DiskOp::Write { position, .. } => (base..base + bytes).contains(position),
            _ => false,
        };
        if !self.is_durable(base, bytes)
            && self.maintenance.unsynced_hole_blocks.range(base..base + bytes).count() == 0
            || self.in_flight.values().any(is_written)
        {
            return violation(format!("segment {base} is retired while it is written"));
        }
        self.maintenance.retiring.insert(base);
        Ok(())
    }

    fn check_punch(&self, position: u64, bytes: u64) -> CheckResult {
        self.check_range("a hole", position, bytes)?;
        // A block may be punched again, as part of a longer hole.
        let is_again = self
            .maintenance
            .unsynced_hole_blocks
            .range(position..position + bytes)
            .next()
            .is_some();
        if !self.is_durable(position, bytes) && !is_again {
            return violation(format!("a hole of {bytes} bytes at {position}, not yet durable"));
        }
        Ok(())
    }

    fn check_transfer(&self, position: u64, bytes: u64) -> CheckResult {
        if bytes == 0 || !position.is_multiple_of(8) || !bytes.is_multiple_of(8) {
            return violation(format!("a transfer of {bytes} bytes at {position}"));
        }
        if !self.contains_range(position, bytes) || self.is_retired(self.segment_at(position).0) {
            return violation(format!("a transfer of {bytes} bytes at {position}: no segment"));
        }
        // promise: prefix
        if !self.is_durable(position, bytes) {
            return violation(format!("a transfer of {bytes} bytes at {position}, not durable"));
        }
        Ok(())
    }

    /// Whether an operation has to wait for others that began before it.
    pub fn is_blocked_by_earlier_op(&self, op_id: u64) -> bool {
        let Some(op) = self.in_flight.get(&op_id) else { return false };
        let before = || self.in_flight.range(..op_id).map(|(_, op)| op);
        let range = match op {
            DiskOp::WriteIndex { .. } => None,
            DiskOp::RetireSegment { base } => {
                Some((*base, base + self.segments[base].visible_bytes.len() as u64))
            }
            DiskOp::PunchHole { position, .. } => {
                let (base, segment) = self.segment_at(*position);
                Some((base, base + segment.visible_bytes.len() as u64))
            }
            _ => return false,
        };
        before().any(|op| match op {
            DiskOp::WriteIndex { .. } | DiskOp::RetireSegment { .. } | DiskOp::PunchHole { .. } => {
                true
            }
            DiskOp::Read { position, .. } | DiskOp::Transfer { position, .. } => {
                range.is_some_and(|(from, to)| (from..to).contains(position))
            }
            DiskOp::ReadIndex { base, .. } => range.is_some_and(|(from, _)| from == *base),
            _ => false,
        })
    }

    pub(super) fn finish_maintenance_op(&mut self, op: &DiskOp) -> Option<Vec<u8>> {
        match op {
            DiskOp::WriteIndex { rows } => self.write_index(rows.base, &rows.encode()),
            DiskOp::ReadIndex { base, at, bytes, .. } => {
                let from = *at as usize;
                let to = *at as usize + *bytes as usize;
                return self.index(*base).and_then(|index| index.get(from..to)).map(<[u8]>::to_vec);
            }
            DiskOp::RetireSegment { base } => self.retire(*base),
            DiskOp::PunchHole { position, bytes } => self.punch(*position, *bytes),
            DiskOp::Transfer { position, bytes, .. } => {
                let mut out = vec![0; *bytes as usize];
                self.read(*position, &mut out);
                return Some(out);
            }
            DiskOp::WriteReplicaPage { block, bytes } => self.write_page(*block, bytes),
            DiskOp::Write { .. } | DiskOp::Sync { .. } | DiskOp::CreateSegment { .. } => {}
            DiskOp::Read { .. } | DiskOp::Repair { .. } => {}
        }
        None
    }

    /// Removes the index, then the segment, without checking that this is allowed.
    pub fn retire(&mut self, base: u64) {
        self.maintenance.indexes.remove(&base);
        self.recycle_segment(base);
    }

    /// Removes a segment and its index without recycling the file.
    pub fn remove_segment(&mut self, base: u64) {
        self.maintenance.indexes.remove(&base);
        if self.recycles_removed_segments {
            self.recycle_segment(base);
        } else {
            self.take_segment(base);
        }
    }

    /// Simulates a crash while a segment is removed.
    pub fn maybe_remove_segment(&mut self, base: u64) {
        self.maybe_remove_index(base);
        if self.random.percent(50) {
            self.remove_segment(base);
        }
    }

    /// Removes a segment, and may keep its file for recycling.
    fn recycle_segment(&mut self, base: u64) {
        let (spare, has_holes) = self.take_segment(base);
        if self.maintenance.spare_segment_files.len() < SPARE_SEGMENTS_MAX && !has_holes {
            self.maintenance.spare_segment_files.extend(spare);
        }
    }

    /// Removes a segment. Returns its content, and whether it had holes that no sync had covered.
    fn take_segment(&mut self, base: u64) -> (Option<Vec<u8>>, bool) {
        let Some(segment) = self.segments.remove(&base) else { return (None, false) };
        let end = base + segment.visible_bytes.len() as u64;
        self.discard_cached(base, end);
        let has_holes = self.maintenance.unsynced_hole_blocks.range(base..end).next().is_some();
        self.maintenance.unsynced_hole_blocks.retain(|block| !(base..end).contains(block));
        self.maintenance.freed_blocks.retain(|block| !(base..end).contains(block));
        (Some(std::rc::Rc::unwrap_or_clone(segment.visible_bytes)), has_holes)
    }

    /// Replaces `content` with a retired file of the same size. Returns whether there was one.
    pub(super) fn take_spare(&mut self, content: &mut Vec<u8>) -> bool {
        let same = |spare: &Vec<u8>| spare.len() == content.len();
        let Some(at) = self.maintenance.spare_segment_files.iter().position(same) else {
            return false;
        };
        *content = self.maintenance.spare_segment_files.swap_remove(at);
        true
    }

    /// Punches a hole, without checking that this is allowed.
    pub fn punch(&mut self, position: u64, bytes: u64) {
        self.write_visible_bytes(position, &vec![0; bytes as usize]);
        let blocks = (position..position + bytes).step_by(BLOCK_BYTES);
        self.maintenance.unsynced_hole_blocks.extend(blocks.clone());
        self.maintenance.ever_punched_blocks.extend(blocks.clone());
        self.maintenance.freed_blocks.extend(blocks);
    }

    /// The range was written, so a sync no longer makes a hole of it.
    pub(super) fn cancel_unsynced_holes(&mut self, range: &Range<u64>) {
        self.maintenance.unsynced_hole_blocks.retain(|block| !range.contains(block));
    }

    /// Makes the holes in the range durable.
    pub(super) fn persist_holes(&mut self, from: u64, to: u64) {
        let kept: Vec<u64> =
            self.maintenance.unsynced_hole_blocks.range(from..to).copied().collect();
        for block in kept {
            self.maintenance.unsynced_hole_blocks.remove(&block);
            self.write_durable_bytes(block, &[0; BLOCK_BYTES]);
        }
    }

    /// Simulates a power loss: each unsynced hole either persists or gets its old content back.
    pub(super) fn lose_unsynced_holes(&mut self) {
        let percent = *self.random.pick(&[0, 50, 100]);
        for block in std::mem::take(&mut self.maintenance.unsynced_hole_blocks) {
            // A file system reuses freed blocks only once the hole is durable.
            if self.random.percent(percent) || self.is_full() {
                self.write_durable_bytes(block, &[0; BLOCK_BYTES]);
            } else {
                self.maintenance.freed_blocks.remove(&block);
            }
        }
    }

    /// Applies a random prefix of the maintenance operations that were in flight at a crash.
    pub(super) fn crash_maintenance_ops<'a>(
        &mut self,
        kind: CrashKind,
        ops: impl Iterator<Item = &'a DiskOp>,
    ) {
        for op in ops {
            let is_maintenance = matches!(
                op,
                DiskOp::WriteIndex { .. } | DiskOp::RetireSegment { .. } | DiskOp::PunchHole { .. }
            );
            if !is_maintenance {
                continue;
            }
            match (self.random.below(4), op) {
                // This operation had not started, so no later one had.
                (0, _) => break,
                (1, DiskOp::RetireSegment { base }) => {
                    drop(self.maintenance.indexes.remove(base));
                    break;
                }
                // Directory changes may reach the medium out of order.
                (2, DiskOp::RetireSegment { base }) if kind == CrashKind::PowerLoss => {
                    self.recycle_segment(*base);
                    break;
                }
                (1, DiskOp::PunchHole { position, bytes }) => {
                    self.punch(*position, BLOCK.min(*bytes));
                    break;
                }
                _ => drop(self.finish_maintenance_op(op)),
            }
        }
        self.maintenance.retiring.clear();
    }
}

/// Bytes of an intact index that are read at startup: its header, directory and topics.
fn bytes_read_at_startup(base: u64, index: &[u8]) -> usize {
    let header =
        index.first_chunk::<PAGE_BYTES>().and_then(|page| IndexHeader::read(page, base).ok());
    let pages = header.map_or(1, |header| header.pages_of(IndexSection::Topics).end as usize);
    (pages * PAGE_BYTES).min(index.len())
}

#[cfg(test)]
mod tests;
