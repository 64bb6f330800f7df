//! Random pops, acknowledgements and restarts, compared with an oracle.

use super::{Asked, ack, change, group, produce, receipts};
use crate::desk::{Desk, Files, config};
use ringmq_core::ShardConfig;
use ringmq_schema::error::Status;
use ringmq_schema::placement::mix;
use ringmq_schema::pop::{Popped, Receipt};
use std::collections::BTreeMap;

/// What must hold for a group, whatever its members do.
#[derive(Default)]
struct Oracle {
    /// By offset: the valid receipt, and until when no other member may get the message.
    held: BTreeMap<u64, (Popped, i64)>,
    old: Vec<(u64, u64)>,
    done: BTreeMap<u64, bool>,
}

impl Oracle {
    fn handed_out(&mut self, popped: &[(u64, Popped)], now_ms: i64, context: &str) {
        for (number, found) in popped {
            assert_eq!(*number, found.offset(), "{context}");
            assert!(!self.done.contains_key(number), "{context}: {number} was acknowledged");
            let mut attempt = 0;
            if let Some((before, until_ms)) = self.held.get(number) {
                assert!(*until_ms <= now_ms, "{context}: {number} is held by another consumer");
                attempt = before.attempt();
                self.old.push((*number, before.nonce()));
            }
            assert_eq!(found.attempt(), attempt + 1, "{context}");
            self.held.insert(*number, (*found, found.until_ms()));
        }
    }
}

/// Random members and times, kills at any point, and snapshots in between.
#[test]
fn whatever_happens_no_message_is_lost_or_held_by_two_consumers() {
    for seed in 0..24u64 {
        let config = || ShardConfig {
            snapshot_bytes: 20 << 10,
            snapshot_pause_ms: 0,
            segment_bytes: 256 << 10,
            unit_bytes: 64 << 10,
            small_unit_bytes: 16 << 10,
            tail_cache_bytes: 64 << 10,
            ..config()
        };
        let mut state = seed << 32;
        let mut below = |end: u64| {
            state += 1;
            mix(state) % end
        };
        let mut desk = Desk::open(config(), Files::default());
        let topic = desk.create_topic("orders", 1);
        let group = group(&mut desk, "billing");
        let mut oracle = Oracle::default();
        let (mut sent, mut snapshots) = (0, 0);
        for step in 0..400 {
            let context = format!("seed {seed}, step {step}");
            let now_ms = desk.now.wall_ms;
            match below(12) {
                0..=2 => {
                    let count = below(8) + 1;
                    produce(&mut desk, topic, sent, count);
                    sent += count;
                }
                3..=5 => {
                    let max = below(20) as u32 + 1;
                    let ask = Asked { max, invisible_ms: 10_000, ..Asked::new(group, topic) };
                    oracle.handed_out(&ask.take(&mut desk), now_ms, &context);
                }
                6..=7 => {
                    let at = |(offset, (popped, _)): (&u64, &(Popped, i64))| {
                        Receipt::new(topic, 0, *offset, popped.nonce())
                    };
                    let mine: Vec<Receipt> =
                        oracle.held.iter().map(at).filter(|_| below(3) == 0).collect();
                    if mine.is_empty() {
                        continue;
                    }
                    let statuses = ack(&mut desk, group, &mine);
                    assert!(statuses.iter().all(|status| *status == Status::Ok), "{context}");
                    for receipt in mine {
                        oracle.held.remove(&receipt.offset());
                        oracle.done.insert(receipt.offset(), true);
                        oracle.old.push((receipt.offset(), receipt.nonce()));
                    }
                }
                8 if !oracle.old.is_empty() => {
                    let (offset, nonce) = oracle.old[below(oracle.old.len() as u64) as usize];
                    let old = Receipt::new(topic, 0, offset, nonce);
                    assert_eq!(ack(&mut desk, group, &[old]), [Status::BadReceipt], "{context}");
                }
                9 if !oracle.held.is_empty() => {
                    let nth = below(oracle.held.len() as u64) as usize;
                    let (&offset, &(popped, _)) = oracle.held.iter().nth(nth).unwrap();
                    let receipt = Receipt::new(topic, 0, offset, popped.nonce());
                    let changed = change(&mut desk, group, &[receipt], below(20_000) as u32)[0];
                    assert_eq!(changed.status(), 0, "{context}");
                    let renewed = Popped::new(
                        offset,
                        changed.nonce(),
                        changed.until_ms(),
                        0,
                        popped.attempt(),
                        0,
                    );
                    oracle.held.insert(offset, (renewed, changed.until_ms()));
                    oracle.old.push((offset, popped.nonce()));
                }
                10 => {
                    desk.advance(below(15_000));
                }
                _ => {
                    snapshots += desk.shard.figures().snapshots;
                    desk = Desk::open_at(config(), desk.files.deep_copy(), desk.now);
                }
            }
        }
        // At the end, all messages are delivered and acknowledged.
        while (oracle.done.len() as u64) < sent {
            desk.advance(20_000);
            let popped = Asked::new(group, topic).take(&mut desk);
            assert!(!popped.is_empty(), "seed {seed}: {} of {sent} are done", oracle.done.len());
            oracle.handed_out(&popped, desk.now.wall_ms, "at the end");
            ack(&mut desk, group, &receipts(topic, &popped));
            oracle.done.extend(popped.iter().map(|(number, _)| (*number, true)));
            popped.iter().for_each(|(number, _)| _ = oracle.held.remove(number));
        }
        snapshots += desk.shard.figures().snapshots;
        assert!(snapshots > 0 || sent < 100, "seed {seed}");
    }
}
