//! Disk usage: the preallocated size of segments minus their holes, plus indexes and the staging
//! ring.

use super::{DiskOp, SimDisk};
use ringmq_core::interface::BLOCK_BYTES;

impl SimDisk {
    /// Bytes in use.
    pub fn used_bytes(&self) -> u64 {
        let segments: usize =
            self.segments.values().map(|segment| segment.visible_bytes.len()).sum();
        (segments + self.ring.bytes() + self.maintenance.index_bytes()
            - self.maintenance.freed_block_count() * BLOCK_BYTES) as u64
    }

    /// Whether an operation in flight runs out of space. A segment needs its full size; an index
    /// needs any free space.
    pub fn is_too_full_for(&self, op_id: u64) -> bool {
        let Some(capacity) = self.device.capacity else { return false };
        match self.in_flight.get(&op_id) {
            Some(DiskOp::CreateSegment { bytes, .. }) => self.used_bytes() + bytes > capacity,
            Some(DiskOp::WriteIndex { .. }) => self.is_full(),
            _ => false,
        }
    }

    /// Whether nothing is left, not even for an index.
    pub fn is_full(&self) -> bool {
        self.device.capacity.is_some_and(|capacity| self.used_bytes() >= capacity)
    }

    /// Whether the broker's minimum free space is available.
    pub fn has_min_free_space(&self) -> bool {
        let free = self.device.capacity.map(|capacity| capacity.saturating_sub(self.used_bytes()));
        free.is_none_or(|free| free >= self.device.min_free_bytes)
    }
}
