//! The tail cache grows into spare memory and gives it back. Consumers do not notice.

use crate::desk::{Desk, Files, config, numbers, run};
use ringmq_core::{Input, SpareMemory};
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

fn filled(spare_mib: usize, batch: u32) -> (Desk, u32) {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    spare(&mut desk, spare_mib);
    for first in (0..MESSAGES).step_by(batch as usize) {
        desk.produce(topic, 0, &run(topic, 0, first, batch.into(), 4096), batch, Flush::Sync);
        desk.handle(Input::TurnEnd);
    }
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
