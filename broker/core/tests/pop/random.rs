//! Random pops, acknowledgements and restarts, compared with an oracle.

use super::{PopSpec, ack, change_invisible, produce, receipts, seeded_below};
use crate::harness::{TestShard, config};
use ringmq_core::ShardConfig;
use ringmq_schema::error::Status;
use ringmq_schema::pop::{Popped, Receipt};
use std::collections::BTreeMap;

/// What must hold for a group, whatever its members do.
#[derive(Default)]
struct PopOracle {
    /// By offset: the valid receipt, and until when no other member may get the message.
    in_flight: BTreeMap<u64, (Popped, i64)>,
    stale_receipts: Vec<(u64, u64)>,
    acked: BTreeMap<u64, bool>,
}

impl PopOracle {
    fn record_deliveries(&mut self, popped: &[(u64, Popped)], now_ms: i64, context: &str) {
        for (number, found) in popped {
            assert_eq!(*number, found.offset(), "{context}");
            assert!(!self.acked.contains_key(number), "{context}: {number} was acknowledged");
            let mut attempt = 0;
            if let Some((before, until_ms)) = self.in_flight.get(number) {
                assert!(*until_ms <= now_ms, "{context}: {number} is held by another consumer");
                attempt = before.attempt();
                self.stale_receipts.push((*number, before.nonce()));
            }
            assert_eq!(found.attempt(), attempt + 1, "{context}");
            self.in_flight.insert(*number, (*found, found.until_ms()));
        }
    }
}

/// Random members and times, kills at any point, and snapshots in between.
#[test]
fn whatever_happens_no_message_is_lost_or_held_by_two_consumers() {
    for seed in 0..24u64 {
        let config = || ShardConfig {
            snapshot_bytes: 20 << 10,
            snapshot_interval_ms: 0,
            segment_bytes: 256 << 10,
            unit_bytes: 64 << 10,
            small_unit_bytes: 16 << 10,
            tail_cache_bytes: 64 << 10,
            ..config()
        };
        let mut below = seeded_below(seed);
        let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
        let mut oracle = PopOracle::default();
        let mut sent = 0;
        let mut snapshots = 0;
        for step in 0..400 {
            let context = format!("seed {seed}, step {step}");
            let now_ms = shard.now.wall_ms;
            match below(12) {
                0..=2 => {
                    let count = below(8) + 1;
                    produce(&mut shard, topic, sent, count);
                    sent += count;
                }
                3..=5 => {
                    let max = below(20) as u32 + 1;
                    let spec = PopSpec { max, invisible_ms: 10_000, ..PopSpec::new(group, topic) };
                    oracle.record_deliveries(&spec.pop(&mut shard), now_ms, &context);
                }
                6..=7 => {
                    let at = |(offset, (popped, _)): (&u64, &(Popped, i64))| {
                        Receipt::new(topic, 0, *offset, popped.nonce())
                    };
                    let mine: Vec<Receipt> =
                        oracle.in_flight.iter().map(at).filter(|_| below(3) == 0).collect();
                    if mine.is_empty() {
                        continue;
                    }
                    let statuses = ack(&mut shard, group, &mine);
                    assert!(statuses.iter().all(|status| *status == Status::Ok), "{context}");
                    for receipt in mine {
                        oracle.in_flight.remove(&receipt.offset());
                        oracle.acked.insert(receipt.offset(), true);
                        oracle.stale_receipts.push((receipt.offset(), receipt.nonce()));
                    }
                }
                8 if !oracle.stale_receipts.is_empty() => {
                    let (offset, nonce) =
                        oracle.stale_receipts[below(oracle.stale_receipts.len() as u64) as usize];
                    let old = Receipt::new(topic, 0, offset, nonce);
                    assert_eq!(ack(&mut shard, group, &[old]), [Status::BadReceipt], "{context}");
                }
                9 if !oracle.in_flight.is_empty() => {
                    let nth = below(oracle.in_flight.len() as u64) as usize;
                    let (&offset, &(popped, _)) = oracle.in_flight.iter().nth(nth).unwrap();
                    let receipt = Receipt::new(topic, 0, offset, popped.nonce());
                    let changed =
                        change_invisible(&mut shard, group, &[receipt], below(20_000) as u32)[0];
                    assert_eq!(changed.status(), 0, "{context}");
                    let renewed = Popped::new(
                        offset,
                        changed.nonce(),
                        changed.until_ms(),
                        0,
                        popped.attempt(),
                        0,
                    );
                    oracle.in_flight.insert(offset, (renewed, changed.until_ms()));
                    oracle.stale_receipts.push((offset, popped.nonce()));
                }
                10 => {
                    shard.advance(below(15_000));
                }
                _ => {
                    snapshots += shard.core.metrics().snapshots;
                    shard = TestShard::open_at(config(), shard.files.deep_copy(), shard.now);
                }
            }
        }
        // At the end, all messages are delivered and acknowledged.
        while (oracle.acked.len() as u64) < sent {
            shard.advance(20_000);
            let popped = PopSpec::new(group, topic).pop(&mut shard);
            assert!(!popped.is_empty(), "seed {seed}: {} of {sent} are done", oracle.acked.len());
            oracle.record_deliveries(&popped, shard.now.wall_ms, "at the end");
            ack(&mut shard, group, &receipts(topic, &popped));
            oracle.acked.extend(popped.iter().map(|(number, _)| (*number, true)));
            popped.iter().for_each(|(number, _)| _ = oracle.in_flight.remove(number));
        }
        snapshots += shard.core.metrics().snapshots;
        assert!(snapshots > 0 || sent < 100, "seed {seed}");
    }
}
