//! The replica page: blocks that are written one at a time, each durably.

use super::SimDisk;
use ringmq_core::interface::BLOCK_BYTES;

impl SimDisk {
    /// The replica page's blocks; empty if there is none.
    pub fn replica_page(&self) -> &[u8] {
        &self.replica_page
    }

    /// Removes the replica page.
    pub fn remove_page(&mut self) {
        self.replica_page.clear();
    }

    /// Writes one block of the replica page.
    pub fn write_page(&mut self, block: u64, bytes: &[u8]) {
        let at = block as usize * BLOCK_BYTES;
        let length = self.replica_page.len().max(at + bytes.len());
        self.replica_page.resize(length, 0);
        self.replica_page[at..at + bytes.len()].copy_from_slice(bytes);
    }

    /// Simulates a crash during a block write: random sectors are written.
    pub fn write_page_torn(&mut self, block: u64, bytes: &[u8]) {
        let at = block as usize * BLOCK_BYTES;
        let mut mixed = vec![0; bytes.len()];
        if let Some(before) = self.replica_page.get(at..at + bytes.len()) {
            mixed.copy_from_slice(before);
        }
        let sector = self.device.sector_bytes;
        for from in (0..bytes.len()).step_by(sector) {
            if self.random.percent(50) {
                mixed[from..from + sector].copy_from_slice(&bytes[from..from + sector]);
            }
        }
        self.write_page(block, &mixed);
    }
}
