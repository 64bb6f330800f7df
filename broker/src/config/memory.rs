//! Fits settings to the machine: smaller caches with little memory, and smaller segments on a small
//! disk.
//!
//! Invariant: a value that was set explicitly is never changed.

use super::{BrokerConfig, ByteSize};
use ringmq_core::TailCacheAllowance;

/// Default index cache size per shard, if there is enough memory.
const INDEX_CACHE: ByteSize = ByteSize::mib(16);
const READ_CACHE: ByteSize = ByteSize::mib(16);
const TAIL_CACHE: ByteSize = ByteSize::mib(64);
const TAIL_GROWTH: ByteSize = ByteSize::mib(4096);
/// Available memory that tail caches never grow into, because they shrink only once a second.
const AVAILABLE_MIN: u64 = 1 << 30;
/// Default write backlog per shard. Up to twice this may be queued.
const BACKLOG: ByteSize = ByteSize::mib(16);
/// Default preallocated memory per executor.
const PREALLOCATED: ByteSize = ByteSize::mib(32);
/// The disk should have space for this many segments of each shard.
const SEGMENTS_PER_SHARD: u64 = 16;
/// Minimum size of each cache or buffer that is sized automatically.
const PART_BYTES_MIN: u64 = 1 << 20;

/// Sizes of one shard's caches and backlog, and of its executor's preallocated memory, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemoryBudget {
    pub(crate) index_cache: usize,
    pub(crate) read_cache: usize,
    pub(crate) tail_cache: usize,
    pub(crate) write_backlog: usize,
    pub(crate) preallocated: usize,
}

impl MemoryBudget {
    /// Returns the bytes of one shard's caches.
    pub(crate) fn cache_bytes(&self) -> usize {
        self.index_cache + self.read_cache + self.tail_cache
    }
}

impl BrokerConfig {
    /// Returns the effective memory sizes.
    pub(crate) fn memory_budget(&self) -> MemoryBudget {
        let part = |configured: Option<ByteSize>, default: ByteSize| {
            configured.unwrap_or(default).as_usize()
        };
        MemoryBudget {
            index_cache: part(self.index_cache_bytes, INDEX_CACHE),
            read_cache: part(self.read_cache_bytes, READ_CACHE),
            tail_cache: part(self.tail_cache_bytes, TAIL_CACHE),
            write_backlog: part(self.backlog_bytes, BACKLOG),
            preallocated: part(self.ready_memory_bytes, PREALLOCATED),
        }
    }

    /// Gives every size that is `auto` its share of half of `memory`. The other half is for
    /// connections, indexes that are being written, instances of functions, and the page cache.
    pub(crate) fn fit_memory(&mut self, memory: u64, shards: u16, cores: usize) {
        let shard = INDEX_CACHE.0 + READ_CACHE.0 + TAIL_CACHE.0 + 2 * BACKLOG.0;
        let wanted = u64::from(shards) * shard + cores as u64 * PREALLOCATED.0;
        let budget = (memory / 2).min(wanted);
        let fit = |configured: &mut Option<ByteSize>, default: ByteSize| {
            let part = u128::from(default.0) * u128::from(budget) / u128::from(wanted);
            let part = u64::try_from(part).unwrap_or(default.0).next_multiple_of(64 << 10);
            configured.get_or_insert(ByteSize(part.clamp(PART_BYTES_MIN, default.0)));
        };
        let growth = if self.tail_cache_bytes.is_none() { TAIL_GROWTH } else { ByteSize(0) };
        self.tail_cache_growth_bytes.get_or_insert(growth);
        fit(&mut self.index_cache_bytes, INDEX_CACHE);
        fit(&mut self.read_cache_bytes, READ_CACHE);
        fit(&mut self.tail_cache_bytes, TAIL_CACHE);
        fit(&mut self.backlog_bytes, BACKLOG);
        fit(&mut self.ready_memory_bytes, PREALLOCATED);
        self.fit_function_instances(memory, shards);
    }

    /// Returns how much each tail cache may grow while `available` bytes are free. A quarter of the
    /// remaining memory equals a fifth of the original amount, and lets several brokers on a host
    /// adapt to each other.
    pub(crate) fn tail_cache_growth_allowance(
        &self,
        available: u64,
        shards: u16,
    ) -> TailCacheAllowance {
        let share = available.saturating_sub(AVAILABLE_MIN) / 4 / u64::from(shards);
        let max = self.tail_cache_growth_bytes.map_or(0, |max| max.0);
        let keep_us = u64::try_from(self.tail_cache_growth_time.as_micros()).unwrap_or(u64::MAX);
        // A cache counts bytes of the log, and its blocks can be little more than half full.
        TailCacheAllowance {
            extra_bytes: ByteSize(share.min(max) / 2).as_usize(),
            max_cached_age_us: keep_us,
        }
    }

    /// Shrinks segments if the default size is a large part of the disk: space is freed by whole
    /// segments, and a log needs several. An explicit size is kept.
    pub(crate) fn fit_segment_size_to_disk(&mut self, disk: u64, shards: u16) {
        let default = BrokerConfig::default().segment_bytes;
        if self.segment_bytes != default || disk == 0 {
            return;
        }
        let share = disk / SEGMENTS_PER_SHARD / u64::from(shards);
        let min = (2 * self.unit_bytes.0).max(self.first_segment_bytes.0);
        let fits = 1 << share.max(1).ilog2();
        self.segment_bytes = ByteSize(default.0.min(fits).max(min));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_sizes_fit_the_memory_and_explicit_ones_are_kept() {
        let default = BrokerConfig::default().memory_budget();
        let mut plenty = BrokerConfig::default();
        plenty.fit_memory(64 << 30, 16, 16);
        assert_eq!(plenty.memory_budget(), default);
        let mut little =
            BrokerConfig { read_cache_bytes: Some(ByteSize::mib(20)), ..BrokerConfig::default() };
        little.fit_memory(512 << 20, 16, 4);
        let budget = little.memory_budget();
        assert_eq!(budget.read_cache, 20 << 20);
        let shard = budget.index_cache + budget.tail_cache + 2 * budget.write_backlog;
        let all = 16 * shard + 4 * budget.preallocated;
        assert!((100 << 20..256 << 20).contains(&all), "{all}");
    }

    #[test]
    fn tail_caches_grow_with_available_memory_unless_their_size_was_set() {
        let spare_mib = |tail_cache_bytes, tail_cache_growth_bytes, available_gib: u64| {
            let mut config =
                BrokerConfig { tail_cache_bytes, tail_cache_growth_bytes, ..Default::default() };
            config.fit_memory(64 << 30, 2, 2);
            config.tail_cache_growth_allowance(available_gib << 30, 2).extra_bytes >> 20
        };
        assert_eq!([0, 1, 9, 64].map(|gib| spare_mib(None, None, gib)), [0, 0, 512, 2048]);
        let configured = Some(ByteSize::mib(8));
        assert_eq!([None, configured].map(|growth| spare_mib(configured, growth, 64)), [0, 4]);
    }

    #[test]
    fn segments_fit_the_disk_and_an_explicit_size_is_kept() {
        let fitted = |mut config: BrokerConfig, disk, shards| {
            config.fit_segment_size_to_disk(disk, shards);
            config.segment_bytes
        };
        let default = BrokerConfig::default;
        for (disk, shards, mib) in [
            (1 << 40, 64, 256),
            (20 << 30, 4, 256),
            (0, 2, 256),
            (200 << 20, 2, 4),
            (50 << 20, 8, 2),
        ] {
            assert_eq!(fitted(default(), disk, shards), ByteSize::mib(mib), "{disk} {shards}");
        }
        let configured = BrokerConfig { segment_bytes: ByteSize::mib(64), ..default() };
        assert_eq!(fitted(configured, 200 << 20, 2), ByteSize::mib(64));
    }
}
