//! Fits settings to the machine: less memory where there is little, and shorter segments on a small
//! disk.
//!
//! Invariant: a value that was set explicitly stays.

use super::{BrokerConfig, Bytes};
use ringmq_core::SpareMemory;

/// For each shard, if there is enough memory.
const INDEX_CACHE: Bytes = Bytes::mib(16);
const READ_CACHE: Bytes = Bytes::mib(16);
const TAIL_CACHE: Bytes = Bytes::mib(64);
const TAIL_GROWTH: Bytes = Bytes::mib(4096);
/// Tail caches leave this much alone, because they shrink only once a second.
const AVAILABLE_MIN: u64 = 1 << 30;
/// Up to twice this may wait.
const BACKLOG: Bytes = Bytes::mib(16);
/// For each executor.
const READY: Bytes = Bytes::mib(32);
/// The disk should have room for this many segments of each shard.
const SEGMENTS_A_SHARD: u64 = 16;
/// No part becomes smaller than this.
const LEAST: u64 = 1 << 20;

/// Memory of one shard, and what its executor keeps ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Parts {
    pub(crate) index_cache: usize,
    pub(crate) read_cache: usize,
    pub(crate) tail_cache: usize,
    pub(crate) backlog: usize,
    pub(crate) ready: usize,
}

impl Parts {
    /// Returns the bytes of one shard's caches.
    pub(crate) fn caches(&self) -> usize {
        self.index_cache + self.read_cache + self.tail_cache
    }
}

impl BrokerConfig {
    /// Returns the values in force.
    pub(crate) fn memory(&self) -> Parts {
        let part = |set: Option<Bytes>, usual: Bytes| set.unwrap_or(usual).as_usize();
        Parts {
            index_cache: part(self.index_cache_bytes, INDEX_CACHE),
            read_cache: part(self.read_cache_bytes, READ_CACHE),
            tail_cache: part(self.tail_cache_bytes, TAIL_CACHE),
            backlog: part(self.backlog_bytes, BACKLOG),
            ready: part(self.ready_memory_bytes, READY),
        }
    }

    /// Gives every part that is `auto` its share of half of this memory. The other half is for
    /// connections, indexes that are being written, instances of functions, and the system's cache.
    pub(crate) fn fit_memory(&mut self, memory: u64, shards: u16, cores: usize) {
        let shard = INDEX_CACHE.0 + READ_CACHE.0 + TAIL_CACHE.0 + 2 * BACKLOG.0;
        let wanted = u64::from(shards) * shard + cores as u64 * READY.0;
        let given = (memory / 2).min(wanted);
        let fit = |set: &mut Option<Bytes>, usual: Bytes| {
            let part = u128::from(usual.0) * u128::from(given) / u128::from(wanted);
            let part = u64::try_from(part).unwrap_or(usual.0).next_multiple_of(64 << 10);
            set.get_or_insert(Bytes(part.clamp(LEAST, usual.0)));
        };
        let growth = if self.tail_cache_bytes.is_none() { TAIL_GROWTH } else { Bytes(0) };
        self.tail_cache_growth_bytes.get_or_insert(growth);
        fit(&mut self.index_cache_bytes, INDEX_CACHE);
        fit(&mut self.read_cache_bytes, READ_CACHE);
        fit(&mut self.tail_cache_bytes, TAIL_CACHE);
        fit(&mut self.backlog_bytes, BACKLOG);
        fit(&mut self.ready_memory_bytes, READY);
        self.fit_functions(memory, shards);
    }

    /// What each tail cache may add while this much memory is available. A quarter of what is left
    /// is a fifth of what there was, and several brokers on a host make way for each other.
    pub(crate) fn spare_memory(&self, available: u64, shards: u16) -> SpareMemory {
        let share = available.saturating_sub(AVAILABLE_MIN) / 4 / u64::from(shards);
        let most = self.tail_cache_growth_bytes.map_or(0, |most| most.0);
        let keep_us = u64::try_from(self.tail_cache_growth_time.as_micros()).unwrap_or(u64::MAX);
        // A cache counts bytes of the log, and its blocks can be little more than half full.
        SpareMemory { bytes: Bytes(share.min(most) / 2).as_usize(), keep_us }
    }

    /// Makes segments shorter if the usual length is a large part of the disk: space is freed by
    /// whole segments, and a log needs room for several. A length that was set explicitly stays.
    pub(crate) fn fit_disk(&mut self, disk: u64, shards: u16) {
        let usual = BrokerConfig::default().segment_bytes;
        if self.segment_bytes != usual || disk == 0 {
            return;
        }
        let share = disk / SEGMENTS_A_SHARD / u64::from(shards);
        let least = (2 * self.unit_bytes.0).max(self.first_segment_bytes.0);
        let fits = 1 << share.max(1).ilog2();
        self.segment_bytes = Bytes(usual.0.min(fits).max(least));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_says_auto_fits_the_memory_and_what_was_set_stays() {
        let usual = BrokerConfig::default().memory();
        let mut plenty = BrokerConfig::default();
        plenty.fit_memory(64 << 30, 16, 16);
        assert_eq!(plenty.memory(), usual);
        let mut little =
            BrokerConfig { read_cache_bytes: Some(Bytes::mib(20)), ..BrokerConfig::default() };
        little.fit_memory(512 << 20, 16, 4);
        let Parts { index_cache, read_cache, tail_cache, backlog, ready } = little.memory();
        assert_eq!(read_cache, 20 << 20);
        let all = 16 * (index_cache + tail_cache + 2 * backlog) + 4 * ready;
        assert!((100 << 20..256 << 20).contains(&all), "{all}");
    }

    #[test]
    fn tail_caches_grow_with_available_memory_unless_their_size_was_set() {
        let spare_mib = |tail_cache_bytes, tail_cache_growth_bytes, available_gib: u64| {
            let mut config =
                BrokerConfig { tail_cache_bytes, tail_cache_growth_bytes, ..Default::default() };
            config.fit_memory(64 << 30, 2, 2);
            config.spare_memory(available_gib << 30, 2).bytes >> 20
        };
        assert_eq!([0, 1, 9, 64].map(|gib| spare_mib(None, None, gib)), [0, 0, 512, 2048]);
        let set = Some(Bytes::mib(8));
        assert_eq!([None, set].map(|growth| spare_mib(set, growth, 64)), [0, 4]);
    }

    #[test]
    fn segments_fit_the_disk_and_what_was_set_stays() {
        let fitted = |mut config: BrokerConfig, disk, shards| {
            config.fit_disk(disk, shards);
            config.segment_bytes
        };
        let usual = BrokerConfig::default;
        for (disk, shards, mib) in [
            (1 << 40, 64, 256),
            (20 << 30, 4, 256),
            (0, 2, 256),
            (200 << 20, 2, 4),
            (50 << 20, 8, 2),
        ] {
            assert_eq!(fitted(usual(), disk, shards), Bytes::mib(mib), "{disk} {shards}");
        }
        let set = BrokerConfig { segment_bytes: Bytes::mib(64), ..usual() };
        assert_eq!(fitted(set, 200 << 20, 2), Bytes::mib(64));
    }
}
