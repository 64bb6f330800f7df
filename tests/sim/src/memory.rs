//! Blocks of the simulated world: plain vectors, handed out with stale content.

use ringmq_core::BlockSlice;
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

/// The bytes of a response as they are sent: its head, and then its records.
pub fn concat_response(head: &[u8], slices: &[BlockSlice]) -> Vec<u8> {
    let mut bytes = head.to_vec();
    slices.iter().for_each(|slice| bytes.extend_from_slice(slice.bytes()));
    bytes
}
