//! Reads of the disk: the owner of each, and those that fetches and pops share. `context/pages.rs`
//! and `context/records.rs` begin the shared ones.
//!
//! Invariants:
//! - a page or a window is read once for all that wait for it;
//! - only durable bytes are read.

pub(crate) mod cut;
pub(crate) mod windows;

use crate::queue::Waiter;
use crate::queue::locate::PageName;
use crate::reads::windows::Windows;
use crate::seam::Block;
use crate::table::Map;
use std::collections::BTreeMap;

/// The part of the shard that began a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// Fetches and pops.
    Consumers,
    Timers,
    Lookups,
    Punching,
    Mending,
    Transactions,
    Replication,
    Scrubbing,
    Latest,
}

/// Names a read to the runtime, which returns the name with the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadId {
    pub(crate) owner: Owner,
    /// Each owner numbers its own reads.
    pub(crate) number: u64,
}

/// The bits above these name the owner.
const NUMBER_BITS: u32 = 60;

impl ReadId {
    pub(crate) fn code(self) -> u64 {
        debug_assert!(self.number >> NUMBER_BITS == 0);
        (self.owner as u64) << NUMBER_BITS | self.number
    }

    /// `None`: no read has this code.
    pub(crate) fn from_code(code: u64) -> Option<ReadId> {
        let owner = match code >> NUMBER_BITS {
            0 => Owner::Consumers,
            1 => Owner::Timers,
            2 => Owner::Lookups,
            3 => Owner::Punching,
            4 => Owner::Mending,
            5 => Owner::Transactions,
            6 => Owner::Replication,
            7 => Owner::Scrubbing,
            8 => Owner::Latest,
            _ => return None,
        };
        Some(ReadId { owner, number: code & ((1 << NUMBER_BITS) - 1) })
    }
}

/// Reads for fetches and pops, and the windows that they read recently.
#[derive(Debug)]
pub(crate) struct Reads<B> {
    pub(crate) windows: Windows<B>,
    pub(crate) pages: Map<u64, PagesRead>,
    pub(crate) pages_under_way: BTreeMap<PageName, u64>,
    next: u64,
    /// Positions of records that consumers asked for and that are damaged, since the last look.
    damaged: Vec<u64>,
}

/// Most positions in [`Reads::damaged`].
const DAMAGED_MAX: usize = 64;

/// A read of an index.
#[derive(Debug)]
pub(crate) struct PagesRead {
    pub(crate) pages: PageName,
    pub(crate) waiters: Vec<Waiter>,
    /// The number of index changes when it began.
    pub(crate) changes: u64,
}

impl<B: Block> Reads<B> {
    /// `limit`: most bytes of windows that are kept.
    pub(crate) fn new(limit: usize) -> Reads<B> {
        let (pages, pages_under_way) = (Map::default(), BTreeMap::new());
        let windows = Windows::new(limit);
        Reads { windows, pages, pages_under_way, next: 0, damaged: Vec::new() }
    }

    /// The record at this position was read for a consumer, and is damaged or cannot be read.
    pub(crate) fn is_damaged(&mut self, position: u64) {
        if self.damaged.len() < DAMAGED_MAX {
            self.damaged.push(position);
        }
    }

    pub(crate) fn has_damaged(&self) -> bool {
        !self.damaged.is_empty()
    }

    pub(crate) fn take_damaged(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.damaged)
    }

    /// The waiters of all reads under way. One that waits for two reads is named twice.
    pub(crate) fn waiters(&self) -> impl Iterator<Item = &Waiter> {
        self.windows.waiters().chain(self.pages.values().flat_map(|read| &read.waiters))
    }

    pub(crate) fn next_id(&mut self) -> ReadId {
        self.next += 1;
        ReadId { owner: Owner::Consumers, number: self.next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_is_known_by_its_code() {
        use Owner::{
            Consumers, Latest, Lookups, Mending, Punching, Replication, Scrubbing, Timers,
            Transactions,
        };
        let consumers = [Consumers, Timers, Lookups, Transactions];
        let others = [Punching, Mending, Replication, Scrubbing, Latest];
        for owner in consumers.into_iter().chain(others) {
            for number in [0, 1, (1 << NUMBER_BITS) - 1] {
                let read = ReadId { owner, number };
                assert_eq!(ReadId::from_code(read.code()), Some(read));
            }
        }
        assert_eq!(ReadId::from_code(u64::MAX), None);
    }
}
