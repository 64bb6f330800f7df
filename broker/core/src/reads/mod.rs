//! Reads of the disk: the owner of each, and those that fetches and pops share. `context/index_reads.rs`
//! and `context/record_reads.rs` begin the shared ones.
//!
//! Invariants:
//! - a page or a window is read once for all that wait for it;
//! - only durable bytes are read;
//! - a read that fails or times out is no evidence of corruption: its owner tries again, or tells
//!   its client to.

pub(crate) mod record_slices;
pub(crate) mod windows;

use crate::hash_map::IntMap;
use crate::queue::ConsumerWaiter;
use crate::queue::locate::IndexPageRange;
use crate::read_owner::{NUMBER_BITS, ReadFailures};
use crate::reads::windows::LogWindowCache;
use std::collections::BTreeMap;

pub(crate) use crate::read_owner::DiskReadOwner;

/// Identifies a read. The runtime returns the id with the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadId {
    pub(crate) owner: DiskReadOwner,
    /// Each owner numbers its own reads.
    pub(crate) number: u64,
}

impl ReadId {
    pub(crate) fn encode(self) -> u64 {
        debug_assert!(self.number >> NUMBER_BITS == 0);
        (self.owner as u64) << NUMBER_BITS | self.number
    }

    /// `None`: no read has this code.
    pub(crate) fn decode(code: u64) -> Option<ReadId> {
        let owner = DiskReadOwner::of_read(code)?;
        Some(ReadId { owner, number: code & ((1 << NUMBER_BITS) - 1) })
    }
}

/// Reads for fetches and pops, and the windows that they read recently.
#[derive(Debug)]
pub(crate) struct ConsumerDiskReads {
    pub(crate) windows: LogWindowCache,
    pub(crate) index_reads_by_id: IntMap<u64, PendingIndexRead>,
    pub(crate) read_ids_by_pages: BTreeMap<IndexPageRange, u64>,
    last_id: u64,
    /// Positions that readers found corrupt or unreadable since the last `take_scrub_requests`.
    scrub_requests: Vec<u64>,
    /// Of all owners.
    pub(crate) failures: ReadFailures,
}

/// Maximum positions in [`ConsumerDiskReads::scrub_requests`].
const SCRUB_REQUESTS_MAX: usize = 64;

/// An index read in flight, and the requests that wait for it.
#[derive(Debug)]
pub(crate) struct PendingIndexRead {
    pub(crate) pages: IndexPageRange,
    pub(crate) waiters: Vec<ConsumerWaiter>,
    /// The number of index changes when the read began.
    pub(crate) index_generation: u64,
}

impl ConsumerDiskReads {
    /// `cache_bytes_max` is the capacity of the window cache, in bytes.
    pub(crate) fn new(cache_bytes_max: usize) -> ConsumerDiskReads {
        let pages = IntMap::default();
        let pages_in_flight = BTreeMap::new();
        let windows = LogWindowCache::new(cache_bytes_max);
        ConsumerDiskReads {
            windows,
            index_reads_by_id: pages,
            read_ids_by_pages: pages_in_flight,
            last_id: 0,
            scrub_requests: Vec::new(),
            failures: ReadFailures::default(),
        }
    }

    /// Has the scrubber scan the segment of this position, and repair what is corrupt or unreadable.
    pub(crate) fn request_scrub(&mut self, position: u64) {
        if self.scrub_requests.len() < SCRUB_REQUESTS_MAX {
            self.scrub_requests.push(position);
        }
    }

    pub(crate) fn has_scrub_requests(&self) -> bool {
        !self.scrub_requests.is_empty()
    }

    pub(crate) fn take_scrub_requests(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.scrub_requests)
    }

    /// The waiters of all reads in flight. One that waits for two reads is listed twice.
    pub(crate) fn waiters(&self) -> impl Iterator<Item = &ConsumerWaiter> {
        self.windows.waiters().chain(self.index_reads_by_id.values().flat_map(|read| &read.waiters))
    }

    pub(crate) fn next_id(&mut self) -> ReadId {
        self.last_id += 1;
        ReadId { owner: DiskReadOwner::Consumers, number: self.last_id }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_id_round_trips_through_its_code() {
        for owner in DiskReadOwner::ALL {
            for number in [0, 1, (1 << NUMBER_BITS) - 1] {
                let read = ReadId { owner, number };
                assert_eq!(ReadId::decode(read.encode()), Some(read));
            }
        }
        assert_eq!(ReadId::decode(u64::MAX), None);
    }
}
