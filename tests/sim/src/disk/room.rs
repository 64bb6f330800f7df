//! How full a disk is: segments with all that was asked for, less their holes, indexes and the ring.

use super::{Disk, Op};
use ringmq_core::seam::BLOCK_BYTES;

impl Disk {
    /// Bytes in use.
    pub fn used(&self) -> u64 {
        let segments: usize = self.segments.values().map(|segment| segment.view.len()).sum();
        (segments + self.ring.bytes() + self.beside.index_bytes()
            - self.beside.holes_made() * BLOCK_BYTES) as u64
    }

    /// Whether an operation under way finds no room. Files are made whole; an index takes what is left.
    pub fn is_too_full_for(&self, number: u64) -> bool {
        let Some(capacity) = self.device.capacity else { return false };
        match self.in_flight.get(&number) {
            Some(Op::Make { bytes, .. }) => self.used() + bytes > capacity,
            Some(Op::WriteIndex { .. }) => self.is_full(),
            _ => false,
        }
    }

    /// Whether nothing is left, not even for an index.
    pub fn is_full(&self) -> bool {
        self.device.capacity.is_some_and(|capacity| self.used() >= capacity)
    }

    /// Whether as much is free as the broker wants to keep.
    pub fn has_room(&self) -> bool {
        let free = self.device.capacity.map(|capacity| capacity.saturating_sub(self.used()));
        free.is_none_or(|free| free >= self.device.watermark)
    }
}
