//! The tail cache grows into spare memory and gives it back. Consumers do not notice.

use crate::desk::{Desk, Files, config, numbers, run};
use crate::lag::{commit, group};
use crate::replicas::{Slave, master};
use ringmq_core::{Input, ShardConfig, SpareMemory};
use ringmq_schema::consume::FetchQueue;
use ringmq_schema::produce::Flush;

const KEEP_MS: u64 = 60_000;
/// Messages of 4 KiB: 6 MiB, where the cache usually has one.
const MESSAGES: u64 = 1500;

/// Returns the MiB in the cache afterwards, rounded up.
fn spare(desk: &mut Desk, mib: usize) -> u64 {
    desk.handle(Input::SpareMemory(SpareMemory { bytes: mib << 20, keep_us: KEEP_MS * 1000 }));
    desk.shard.figures().tail_bytes.div_ceil(1 << 20)
}

/// Creates a consumer group that stands at the start of the topic.
fn subscribe(desk: &mut Desk, topic: u32) -> u32 {
    let group = group(desk, "billing");
    commit(desk, group, topic, (0, 0));
    desk.advance(2000);
    group
}

/// Calls `after` with the end of the queue after each batch.
fn fill(desk: &mut Desk, topic: u32, batch: u32, mut after: impl FnMut(&mut Desk, u64)) {
    for first in (0..MESSAGES).step_by(batch as usize) {
        desk.produce(topic, 0, &run(topic, 0, first, batch.into(), 4096), batch, Flush::Sync);
        desk.handle(Input::TurnEnd);
        after(desk, first + u64::from(batch));
    }
}

fn filled(spare_mib: usize, batch: u32) -> (Desk, u32) {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    subscribe(&mut desk, topic);
    spare(&mut desk, spare_mib);
    fill(&mut desk, topic, batch, |_, _| {});
    (desk, topic)
}

fn assert_all_are_read(desk: &mut Desk, topic: u32) {
    let mut found = Vec::new();
    while (found.len() as u64) < MESSAGES {
        let sent = desk.fetch(&[FetchQueue::new(topic, 0, found.len() as u64, 0, 0, 0)], 0);
        let more = numbers(&desk.take(sent).unwrap().run);
        assert!(!more.is_empty());
        found.extend(more);
    }
    assert!(found.into_iter().eq(0..MESSAGES));
}

#[test]
fn only_bulk_writes_make_it_grow_and_only_into_spare_memory() {
    for (spare_mib, batch, mib) in [(64, 20, 7), (2, 20, 3), (0, 20, 1), (64, 2, 1)] {
        let (mut desk, topic) = filled(spare_mib, batch);
        assert_eq!(spare(&mut desk, 64), mib, "{spare_mib} MiB, batches of {batch}");
        assert_all_are_read(&mut desk, topic);
    }
}

#[test]
fn it_shrinks_when_memory_is_short_or_its_time_is_over() {
    let (mut desk, topic) = filled(64, 20);
    desk.advance(KEEP_MS - 1000);
    assert_eq!([64, 3].map(|mib| spare(&mut desk, mib)), [7, 4]);
    assert_all_are_read(&mut desk, topic);
    desk.advance(2000);
    assert_eq!(spare(&mut desk, 64), 0);
    assert_all_are_read(&mut desk, topic);
}

#[test]
fn it_does_not_grow_for_messages_that_nobody_waits_for() {
    for has_group in [false, true] {
        let mut desk = Desk::open(config(), Files::default());
        let topic = desk.create_topic("orders", 1);
        let group = has_group.then(|| subscribe(&mut desk, topic));
        spare(&mut desk, 64);
        fill(&mut desk, topic, 20, |desk, end| {
            if let Some(group) = group {
                commit(desk, group, topic, (end, 0));
            }
        });
        assert_eq!(spare(&mut desk, 64), 1, "with a group: {has_group}");
        assert_all_are_read(&mut desk, topic);
    }
}

#[test]
fn it_grows_for_a_slave_that_is_behind() {
    let mut master = master();
    let topic = master.create_topic("orders", 1);
    Slave::open(Files::default(), master.now).link(&mut master);
    spare(&mut master, 64);
    fill(&mut master, topic, 20, |_, _| {});
    assert_eq!(spare(&mut master, 64), 7);
}

#[test]
fn single_messages_recycle_a_part_of_it_unless_a_group_is_behind() {
    for (has_group, mib) in [(false, 8), (true, 10)] {
        let config = ShardConfig { tail_cache_bytes: 10 << 20, ..config() };
        let mut desk = Desk::open(config, Files::default());
        let topic = desk.create_topic("orders", 1);
        if has_group {
            subscribe(&mut desk, topic);
        }
        fill(&mut desk, topic, 1, |_, _| {});
        assert_eq!(spare(&mut desk, 64), mib);
    }
}
