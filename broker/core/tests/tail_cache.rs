//! The tail cache grows into spare memory and releases it again. Consumers do not notice.

use crate::harness::{MemoryFiles, TestShard, body_numbers, config};
use crate::lag::commit;
use crate::replicas::{TestSlave, open_master};
use ringmq_core::{Input, ShardConfig, TailCacheAllowance};
use ringmq_schema::produce::Flush;

const KEEP_MS: u64 = 60_000;
/// Number of 4 KiB messages: 6 MiB in total, while the cache normally holds 1 MiB.
const MESSAGES: u64 = 1500;

/// Offers the shard `spare_mib` MiB of spare memory. Returns the resulting cache size in MiB, rounded up.
fn cache_mib_after_offering(shard: &mut TestShard, spare_mib: usize) -> u64 {
    shard.handle(Input::SpareMemory(TailCacheAllowance {
        extra_bytes: spare_mib << 20,
        max_cached_age_us: KEEP_MS * 1000,
    }));
    shard.core.metrics().tail_bytes.div_ceil(1 << 20)
}

/// Creates a consumer group whose committed offset is at the start of the topic.
fn create_group_at_offset_zero(shard: &mut TestShard, topic: u32) -> u32 {
    let group = shard.create_group("billing");
    commit(shard, group, topic, 0, 0);
    shard.advance(2000);
    group
}

/// Produces `MESSAGES` messages in batches. Calls `after_batch` with the queue's end offset after
/// each.
fn fill(
    shard: &mut TestShard,
    topic: u32,
    batch: u32,
    mut after_batch: impl FnMut(&mut TestShard, u64),
) {
    for first in (0..MESSAGES).step_by(batch as usize) {
        shard.produce_in_turn(topic, 0, first, batch.into(), 4096, Flush::Sync);
        after_batch(shard, first + u64::from(batch));
    }
}

fn filled_shard(spare_mib: usize, batch: u32) -> (TestShard, u32) {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    create_group_at_offset_zero(&mut shard, topic);
    cache_mib_after_offering(&mut shard, spare_mib);
    fill(&mut shard, topic, batch, |_, _| {});
    (shard, topic)
}

fn assert_all_readable(shard: &mut TestShard, topic: u32) {
    let mut found = Vec::new();
    while (found.len() as u64) < MESSAGES {
        let more = body_numbers(&shard.fetch_at_once(topic, 0, found.len() as u64).records);
        assert!(!more.is_empty());
        found.extend(more);
    }
    assert!(found.into_iter().eq(0..MESSAGES));
}

#[test]
fn the_cache_grows_only_for_bulk_writes_and_only_into_spare_memory() {
    for (spare_mib, batch, mib) in [(64, 20, 7), (2, 20, 3), (0, 20, 1), (64, 2, 1)] {
        let (mut shard, topic) = filled_shard(spare_mib, batch);
        assert_eq!(
            cache_mib_after_offering(&mut shard, 64),
            mib,
            "{spare_mib} MiB, batches of {batch}"
        );
        assert_all_readable(&mut shard, topic);
    }
}

#[test]
fn the_cache_shrinks_when_memory_is_short_or_its_entries_expire() {
    let (mut shard, topic) = filled_shard(64, 20);
    shard.advance(KEEP_MS - 1000);
    assert_eq!([64, 3].map(|mib| cache_mib_after_offering(&mut shard, mib)), [7, 4]);
    assert_all_readable(&mut shard, topic);
    shard.advance(2000);
    assert_eq!(cache_mib_after_offering(&mut shard, 64), 0);
    assert_all_readable(&mut shard, topic);
}

#[test]
fn the_cache_does_not_grow_without_a_lagging_group() {
    for has_group in [false, true] {
        let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
        let group = has_group.then(|| create_group_at_offset_zero(&mut shard, topic));
        cache_mib_after_offering(&mut shard, 64);
        fill(&mut shard, topic, 20, |shard, end| {
            if let Some(group) = group {
                commit(shard, group, topic, end, 0);
            }
        });
        assert_eq!(cache_mib_after_offering(&mut shard, 64), 1, "with a group: {has_group}");
        assert_all_readable(&mut shard, topic);
    }
}

#[test]
fn the_cache_grows_for_a_slave_that_is_behind() {
    let mut master = open_master();
    let topic = master.create_topic("orders", 1);
    TestSlave::open(MemoryFiles::default(), master.now).connect(&mut master);
    cache_mib_after_offering(&mut master, 64);
    fill(&mut master, topic, 20, |_, _| {});
    assert_eq!(cache_mib_after_offering(&mut master, 64), 7);
}

#[test]
fn single_messages_recycle_part_of_the_cache_unless_a_group_lags() {
    for (has_group, mib) in [(false, 8), (true, 10)] {
        let config = ShardConfig { tail_cache_bytes: 10 << 20, ..config() };
        let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
        if has_group {
            create_group_at_offset_zero(&mut shard, topic);
        }
        fill(&mut shard, topic, 1, |_, _| {});
        assert_eq!(cache_mib_after_offering(&mut shard, 64), mib);
    }
}
