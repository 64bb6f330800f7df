//! Blocks of the simulated world: plain vectors, handed out with stale content.

use ringmq_core::interface::{LogBlock, Memory};
use std::rc::Rc;

/// Fills fresh blocks, to expose code that relies on zeroed memory.
const POISON_BYTE: u8 = 0xa7;

/// Concatenates the units of `Action::WriteUnits` into one block.
pub fn concat_blocks(blocks: &[Rc<LogBlock>]) -> Rc<LogBlock> {
    let units: Vec<&[u8]> = blocks.iter().map(|block| block.bytes()).collect();
    Rc::new(units.concat().into())
}

/// Hands out plain vectors.
#[derive(Debug, Clone, Copy)]
pub struct SimMemory;

impl Memory for SimMemory {
    fn allocate(&mut self, bytes: usize) -> LogBlock {
        vec![POISON_BYTE; bytes].into()
    }
}
