//! The replica page: blocks that are written one at a time, each durably.

use super::SimDisk;
use ringmq_core::interface::BLOCK_BYTES;

impl SimDisk {
    /// The replica page's blocks; empty if there is none.
    pub fn page(&self) -> &[u8] {
        &self.page
    }

    /// Writes one block of the replica page.
    pub fn write_page(&mut self, block: u64, bytes: &[u8]) {
        let at = block as usize * BLOCK_BYTES;
        let length = self.page.len().max(at + bytes.len());
        self.page.resize(length, 0);
        self.page[at..at + bytes.len()].copy_from_slice(bytes);
    }

    /// Simulates a crash during a block write: random sectors are written.
    pub fn write_page_torn(&mut self, block: u64, bytes: &[u8]) {
        let at = block as usize * BLOCK_BYTES;
        let mut mixed = vec![0; bytes.len()];
        if let Some(before) = self.page.get(at..at + bytes.len()) {
            mixed.copy_from_slice(before);
        }
        let sector = self.device.sector;
        for from in (0..bytes.len()).step_by(sector) {
            if self.random.percent(50) {
                mixed[from..from + sector].copy_from_slice(&bytes[from..from + sector]);
            }
        }
        self.write_page(block, &mixed);
    }
}
