//! Blocks of the simulated world: plain vectors, handed out with stale content.

use ringmq_core::interface::{Block, Memory};
use std::rc::Rc;

/// Fills fresh blocks, to expose code that relies on zeroed memory.
const POISON_BYTE: u8 = 0xa7;

/// A memory block backed by a plain vector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SimBlock {
    bytes: Vec<u8>,
}

impl SimBlock {
    /// A block that holds `bytes`.
    pub fn from_bytes(bytes: Vec<u8>) -> SimBlock {
        SimBlock { bytes }
    }

    /// Concatenates the units of `Action::WriteUnits` into one block.
    pub fn concat(blocks: &[Rc<SimBlock>]) -> Rc<SimBlock> {
        let units: Vec<&[u8]> = blocks.iter().map(|block| block.bytes()).collect();
        Rc::new(SimBlock::from_bytes(units.concat()))
    }
}

impl Block for SimBlock {
    fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }

    fn truncate(&mut self, bytes: usize) {
        self.bytes.truncate(bytes);
    }
}

/// Hands out [`SimBlock`]s.
#[derive(Debug, Clone, Copy)]
pub struct SimMemory;

impl Memory for SimMemory {
    type Block = SimBlock;

    fn allocate(&mut self, bytes: usize) -> SimBlock {
        SimBlock { bytes: vec![POISON_BYTE; bytes] }
    }
}
