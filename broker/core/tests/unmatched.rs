//! Pops of one consumer group with different filters. Each leaves the messages that it does not
//! match to the others.

use crate::harness::{TestShard, config};
use crate::pop::{
    PopSpec, ack, attempts, batch_with_message_groups, committed_offset, make_fifo, numbers,
    parse_popped, pop_and_ack, produce, receipts, release, seeded_below,
};
use ringmq_core::ShardConfig;
use ringmq_schema::error::Status;
use ringmq_schema::pop::{Popped, Receipt};
use ringmq_schema::record::tag_hash;
use std::collections::{BTreeMap, BTreeSet};

const ODD: &str = "TAGS = 'odd'";
const EVEN: &str = "TAGS LIKE 'e_en'";

fn filtered_pop(group: u32, topic: u32, sql: &'static str) -> PopSpec<'static> {
    PopSpec { sql: Some(sql), keeps_unmatched: true, ..PopSpec::new(group, topic) }
}

fn pop_and_ack_all(shard: &mut TestShard, request: PopSpec<'_>) -> Vec<u64> {
    let popped = pop_and_ack(shard, request);
    assert!(popped.iter().all(|(_, message)| message.attempt() == 1));
    numbers(&popped)
}

#[test]
fn each_filter_gets_its_messages_in_order_and_a_pop_without_one_the_rest() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    produce(&mut shard, topic, 0, 100);
    let odd = [tag_hash("odd")];
    let by_tag = PopSpec { tags: &odd, keeps_unmatched: true, ..PopSpec::new(group, topic) };
    assert_eq!(
        pop_and_ack_all(&mut shard, by_tag),
        (0..100).filter(|n| n % 2 == 1).collect::<Vec<u64>>()
    );
    assert_eq!(committed_offset(&mut shard, group, topic), 0, "the others are not done");
    assert_eq!(shard.core.metrics().popped_in_flight, 0);
    // The unmatched messages are still available after a restart.
    let mut shard = TestShard::open(config(), shard.files.deep_copy());
    assert!(pop_and_ack_all(&mut shard, filtered_pop(group, topic, ODD)).is_empty());
    let batch = PopSpec { max: 10, ..filtered_pop(group, topic, EVEN) }.pop(&mut shard);
    let first: Vec<(u64, u16)> = (0..10).map(|n| (2 * n, 1)).collect();
    assert_eq!(attempts(&batch), first);
    ack(&mut shard, group, &receipts(topic, &batch));
    produce(&mut shard, topic, 100, 10);
    let rest: Vec<u64> = (20..100).filter(|n| n % 2 == 0).chain(100..110).collect();
    assert_eq!(pop_and_ack_all(&mut shard, PopSpec::new(group, topic)), rest);
    assert_eq!(committed_offset(&mut shard, group, topic), 110);
}

#[test]
fn a_message_is_redelivered_only_to_matching_filters() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    produce(&mut shard, topic, 0, 6);
    let held = filtered_pop(group, topic, ODD).pop(&mut shard);
    assert_eq!(attempts(&held), [(1, 1), (3, 1), (5, 1)]);
    assert_eq!(pop_and_ack_all(&mut shard, filtered_pop(group, topic, EVEN)), [0, 2, 4]);
    assert_eq!(release(&mut shard, group, &receipts(topic, &held[..1])), [Status::Ok]);
    shard.advance(30_000);
    assert!(filtered_pop(group, topic, EVEN).pop(&mut shard).is_empty());
    assert!(filtered_pop(group, topic, EVEN).pop(&mut shard).is_empty(), "examined once");
    assert_eq!(
        attempts(&filtered_pop(group, topic, ODD).pop(&mut shard)),
        [(1, 1), (3, 2), (5, 2)]
    );
}

#[test]
fn a_long_polling_pop_gets_the_messages_that_another_filter_skips() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    let wait = |sql| PopSpec { wait_ms: 40_000, ..filtered_pop(group, topic, sql) };
    for round in 0..10 {
        let odd = wait(ODD).send(&mut shard);
        let even = wait(EVEN).send_in_turn(&mut shard);
        produce(&mut shard, topic, 2 * round, 2);
        shard.advance(0);
        let got =
            [odd, even].map(|sent| parse_popped(&shard.take_response(sent).expect("its message")));
        assert_eq!(got.each_ref().map(|got| got[0].0), [2 * round + 1, 2 * round]);
        got.iter().for_each(|got| _ = ack(&mut shard, group, &receipts(topic, got)));
    }
    assert_eq!(committed_offset(&mut shard, group, topic), 20);
}

/// promise: bounded
#[test]
fn a_pop_waits_at_the_limit_of_unmatched_messages() {
    let config = ShardConfig { pop_unmatched: 20, ..config() };
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config);
    produce(&mut shard, topic, 0, 100);
    assert_eq!(
        pop_and_ack_all(&mut shard, filtered_pop(group, topic, ODD)),
        (0..20).map(|n| 2 * n + 1).collect::<Vec<_>>()
    );
    let waiting =
        PopSpec { wait_ms: 40_000, ..filtered_pop(group, topic, ODD) }.send_in_turn(&mut shard);
    shard.advance(2_000);
    assert!(shard.take_response(waiting).is_none(), "20 even messages are left");
    let even = PopSpec { max: 1, ..filtered_pop(group, topic, EVEN) }.pop(&mut shard);
    assert_eq!(attempts(&even), [(0, 1)]);
    assert_eq!(
        attempts(&parse_popped(&shard.take_response(waiting).expect("there is room"))),
        [(41, 1)]
    );
    // A pop without a filter skips nothing, so the limit does not stop it.
    assert_eq!(PopSpec::new(group, topic).pop(&mut shard).len(), 32);
}

#[test]
fn an_unmatched_message_does_not_block_its_message_group() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    let messages: Vec<(u64, &str)> = (0..6).map(|number| (number, "a")).collect();
    shard.store(topic, 0, &batch_with_message_groups(topic, &messages), 6);
    make_fifo(&mut shard, "orders");
    // These messages have no tag: one filter matches all of them, the other none.
    let none = filtered_pop(group, topic, "TAGS = 'x'");
    let all = filtered_pop(group, topic, "TAGS IS NULL");
    assert!(none.pop(&mut shard).is_empty());
    for number in 0..6 {
        let got = all.pop(&mut shard);
        assert_eq!(attempts(&got), [(number, 1)], "one at a time");
        assert!(all.pop(&mut shard).is_empty());
        assert!(none.pop(&mut shard).is_empty());
        ack(&mut shard, group, &receipts(topic, &got));
    }
    assert_eq!(committed_offset(&mut shard, group, topic), 6);
}

/// Consumers with four filters randomly pop, acknowledge, abandon and release messages, across
/// restarts.
#[test]
fn whatever_happens_each_filter_gets_its_messages_and_none_is_lost_or_held_twice() {
    const FILTERS: [(&str, u64); 3] = [(ODD, 1), (EVEN, 0), ("TAGS IN ('odd', 'x')", 1)];
    for seed in 0..60u64 {
        let mut below = seeded_below(seed);
        let config = || ShardConfig { pop_unmatched: 30, ..config() };
        let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
        let mut sent = 0;
        let mut acked = BTreeSet::new();
        let mut held: BTreeMap<u64, (Popped, i64)> = BTreeMap::new();
        // For each tag, the last message that was delivered for the first time.
        let mut latest = [None, None];
        let mut check_popped = |shard: &TestShard,
                                popped: Vec<(u64, Popped)>,
                                expected_tag: Option<u64>,
                                held: &mut BTreeMap<u64, (Popped, i64)>,
                                acked: &BTreeSet<u64>| {
            for (number, message) in popped {
                let context = format!("seed {seed}: {number} {message:?}");
                assert!(expected_tag.is_none_or(|tag| number % 2 == tag), "{context}: unwanted");
                assert!(!acked.contains(&number), "{context}: done");
                let before = held.insert(number, (message, message.until_ms()));
                let is_free = before.is_none_or(|(_, until_ms)| until_ms <= shard.now.wall_ms);
                assert!(is_free, "{context}: in two hands");
                let latest: &mut Option<u64> = &mut latest[(number % 2) as usize];
                if before.is_none() && latest.is_none_or(|latest| latest < number) {
                    let expected = latest.map_or(number % 2, |latest| latest + 2);
                    assert_eq!(expected, number, "{context}: out of order");
                    *latest = Some(number);
                }
            }
        };
        for _ in 0..120 {
            match below(12) {
                0..=2 => {
                    let count = 1 + below(20);
                    produce(&mut shard, topic, sent, count);
                    sent += count;
                }
                3..=6 => {
                    let (sql, tag) = FILTERS[below(3) as usize];
                    let max = 1 + below(12) as u32;
                    let request =
                        PopSpec { max, invisible_ms: 10_000, ..filtered_pop(group, topic, sql) };
                    let popped = request.pop(&mut shard);
                    check_popped(&shard, popped, Some(tag), &mut held, &acked);
                }
                7 if below(4) == 0 => {
                    let max = 1 + below(12) as u32;
                    let popped = PopSpec { max, ..PopSpec::new(group, topic) }.pop(&mut shard);
                    check_popped(&shard, popped, None, &mut held, &acked);
                }
                8..=9 => {
                    let to_settle: Vec<u64> =
                        held.keys().copied().filter(|_| below(2) == 0).collect();
                    for number in to_settle {
                        let (message, _) = held.remove(&number).unwrap();
                        let receipt = [Receipt::new(topic, 0, message.offset(), message.nonce())];
                        if below(4) == 0 {
                            assert_eq!(release(&mut shard, group, &receipt), [Status::Ok]);
                        } else {
                            assert_eq!(ack(&mut shard, group, &receipt), [Status::Ok]);
                            acked.insert(number);
                        }
                    }
                }
                10 => shard.advance(below(15_000)),
                11 => shard = TestShard::open_at(config(), shard.files.deep_copy(), shard.now),
                _ => {}
            }
        }
        let mut idle = 0;
        while (acked.len() as u64) < sent {
            let (sql, tag) = FILTERS[below(2) as usize];
            let popped = filtered_pop(group, topic, sql).pop(&mut shard);
            idle = if popped.is_empty() { idle + 1 } else { 0 };
            assert!(idle < 100, "seed {seed}: {} of {sent} are done", acked.len());
            if popped.is_empty() {
                shard.advance(10_000);
                continue;
            }
            ack(&mut shard, group, &receipts(topic, &popped)).into_iter().for_each(|status| {
                assert_eq!(status, Status::Ok, "seed {seed}");
            });
            let numbers = numbers(&popped);
            check_popped(&shard, popped, Some(tag), &mut held, &acked);
            acked.extend(numbers);
        }
        assert_eq!(committed_offset(&mut shard, group, topic), sent as i64, "seed {seed}");
    }
}
