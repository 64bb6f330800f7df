//! Blocks of the simulated world: plain vectors, handed out with stale content.

use ringmq_core::interface::{LogBlock, Memory};

/// Fills fresh blocks, to expose code that relies on zeroed memory.
const POISON_BYTE: u8 = 0xa7;

/// Hands out plain vectors.
#[derive(Debug, Clone, Copy)]
pub struct SimMemory;

impl Memory for SimMemory {
    fn allocate(&mut self, bytes: usize) -> LogBlock {
        vec![POISON_BYTE; bytes].into()
    }
}
