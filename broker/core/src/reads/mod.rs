//! Reads of the disk: the owner of each, and those that fetches and pops share. `context/index_reads.rs`
//! and `context/record_reads.rs` begin the shared ones.
//!
//! Invariants:
//! - a page or a window is read once for all that wait for it;
//! - only durable bytes are read.

pub(crate) mod record_slices;
pub(crate) mod windows;

use crate::hash_map::IntMap;
use crate::interface::Block;
use crate::queue::ConsumerWaiter;
use crate::queue::locate::IndexPageRange;
use crate::reads::windows::WindowCache;
use std::collections::BTreeMap;

/// The part of the shard that began a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadOwner {
    /// Fetches and pops.
    Consumers,
    Timers,
    Lookups,
    HolePunching,
    IndexRebuild,
    Transactions,
    Replication,
    Scrubbing,
    Compaction,
}

/// Identifies a read. The runtime returns the id with the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadId {
    pub(crate) owner: ReadOwner,
    /// Each owner numbers its own reads.
    pub(crate) number: u64,
}

/// Bits of a read's number. The higher bits identify the owner.
const NUMBER_BITS: u32 = 60;

impl ReadId {
    pub(crate) fn code(self) -> u64 {
        debug_assert!(self.number >> NUMBER_BITS == 0);
        (self.owner as u64) << NUMBER_BITS | self.number
    }

    /// `None`: no read has this code.
    pub(crate) fn from_code(code: u64) -> Option<ReadId> {
        let owner = match code >> NUMBER_BITS {
            0 => ReadOwner::Consumers,
            1 => ReadOwner::Timers,
            2 => ReadOwner::Lookups,
            3 => ReadOwner::HolePunching,
            4 => ReadOwner::IndexRebuild,
            5 => ReadOwner::Transactions,
            6 => ReadOwner::Replication,
            7 => ReadOwner::Scrubbing,
            8 => ReadOwner::Compaction,
            _ => return None,
        };
        Some(ReadId { owner, number: code & ((1 << NUMBER_BITS) - 1) })
    }
}

/// Reads for fetches and pops, and the windows that they read recently.
#[derive(Debug)]
pub(crate) struct ConsumerReads<B> {
    pub(crate) windows: WindowCache<B>,
    pub(crate) pages: IntMap<u64, PendingIndexRead>,
    pub(crate) pages_in_flight: BTreeMap<IndexPageRange, u64>,
    last_id: u64,
    /// Positions of corrupt records that consumers hit since the last `take_corrupt`.
    corrupt: Vec<u64>,
}

/// Maximum positions in [`ConsumerReads::corrupt`].
const CORRUPT_POSITIONS_MAX: usize = 64;

/// An index read in flight, and the requests that wait for it.
#[derive(Debug)]
pub(crate) struct PendingIndexRead {
    pub(crate) pages: IndexPageRange,
    pub(crate) waiters: Vec<ConsumerWaiter>,
    /// The number of index changes when the read began.
    pub(crate) changes: u64,
}

impl<B: Block> ConsumerReads<B> {
    /// `limit` is the capacity of the window cache, in bytes.
    pub(crate) fn new(limit: usize) -> ConsumerReads<B> {
        let pages = IntMap::default();
        let pages_in_flight = BTreeMap::new();
        let windows = WindowCache::new(limit);
        ConsumerReads { windows, pages, pages_in_flight, last_id: 0, corrupt: Vec::new() }
    }

    /// The record at this position was read for a consumer, and is corrupt or cannot be read.
    pub(crate) fn report_corrupt(&mut self, position: u64) {
        if self.corrupt.len() < CORRUPT_POSITIONS_MAX {
            self.corrupt.push(position);
        }
    }

    pub(crate) fn has_corrupt(&self) -> bool {
        !self.corrupt.is_empty()
    }

    pub(crate) fn take_corrupt(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.corrupt)
    }

    /// The waiters of all reads in flight. One that waits for two reads is listed twice.
    pub(crate) fn waiters(&self) -> impl Iterator<Item = &ConsumerWaiter> {
        self.windows.waiters().chain(self.pages.values().flat_map(|read| &read.waiters))
    }

    pub(crate) fn next_id(&mut self) -> ReadId {
        self.last_id += 1;
        ReadId { owner: ReadOwner::Consumers, number: self.last_id }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_id_round_trips_through_its_code() {
        use ReadOwner::{
            Compaction, Consumers, HolePunching, IndexRebuild, Lookups, Replication, Scrubbing,
            Timers, Transactions,
        };
        let consumers = [Consumers, Timers, Lookups, Transactions];
        let others = [HolePunching, IndexRebuild, Replication, Scrubbing, Compaction];
        for owner in consumers.into_iter().chain(others) {
            for number in [0, 1, (1 << NUMBER_BITS) - 1] {
                let read = ReadId { owner, number };
                assert_eq!(ReadId::from_code(read.code()), Some(read));
            }
        }
        assert_eq!(ReadId::from_code(u64::MAX), None);
    }
}
