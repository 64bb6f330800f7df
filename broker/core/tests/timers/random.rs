//! Random delays, recalls, clock jumps and restarts.

use super::{config, fetch, list_timers, recall, reopen, run_for, send_delayed};
use crate::harness::TestShard;
use crate::lag::query_lag;
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::error::Status;
use ringmq_schema::placement::mix_bits;
use ringmq_schema::produce::Flush;
use std::collections::{BTreeMap, BTreeSet};

/// Drives a shard through random sends, recalls, clock jumps, restarts and index losses, and checks
/// delivery against a model.
struct TimerFuzzer {
    shard: TestShard,
    config: ShardConfig,
    topic: u32,
    seed: u64,
    next_offset: u64,
    /// Wall-clock time of the last fetch.
    last_fetch_wall_ms: i64,
    /// Due time and log position of each undelivered message, by message number.
    due_ms_and_position_by_number: BTreeMap<u64, (i64, u64)>,
    delivered_numbers: BTreeSet<u64>,
    last_delivered_number_by_due_ms: BTreeMap<i64, u64>,
    next_number: u64,
}

impl TimerFuzzer {
    fn new(seed: u64) -> TimerFuzzer {
        let (retention_ms, hole_bytes_min) =
            if seed.is_multiple_of(2) { (0, 0) } else { (3_000, 8 << 10) };
        let config = ShardConfig { retention_ms, hole_bytes_min, ..config() };
        let (shard, topic) = TestShard::with_topic(config.clone(), "orders", 1);
        let fetched_ms = shard.now.wall_ms;
        TimerFuzzer {
            shard,
            config,
            topic,
            seed,
            next_offset: 0,
            last_fetch_wall_ms: fetched_ms,
            due_ms_and_position_by_number: BTreeMap::new(),
            delivered_numbers: BTreeSet::new(),
            last_delivered_number_by_due_ms: BTreeMap::new(),
            next_number: 0,
        }
    }

    fn random_below(&mut self, bound: u64) -> u64 {
        self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix_bits(self.seed) % bound
    }

    fn step(&mut self) {
        let choice = self.random_below(20);
        // Messages are fetched before they expire.
        self.fetch_and_check();
        match choice {
            0..8 => self.send_random_batch(),
            8..12 => {
                let number = 1 << 40;
                self.shard.produce_in_turn(self.topic, 0, number, 1, 1500, Flush::Sync);
            }
            12..15 => {
                let ms = self.random_below(1_500);
                run_for(&mut self.shard, ms);
            }
            15 => {
                let ms = self.random_below(8_000) as i64 - 4_000;
                self.shard.now.wall_ms += ms;
                self.shard.handle(Input::Tick);
            }
            16 => self.recall_random(),
            17 => self.restart(),
            18 => self.check_timer_list(),
            _ => self.fetch_and_check(),
        }
    }

    fn send_random_batch(&mut self) {
        let count = 1 + self.random_below(3);
        let now = self.shard.now.wall_ms;
        let mut messages = Vec::new();
        for _ in 0..count {
            let max_delay_ms = if self.random_below(4) == 0 { 60_000 } else { 4_000 };
            let due = now + 1 + self.random_below(max_delay_ms) as i64;
            // Many messages share a due time.
            let step_ms = max_delay_ms as i64 / 4;
            let due = if due % 2 == 0 { (due / step_ms + 1) * step_ms } else { due };
            messages.push((self.next_number, due));
            self.next_number += 1;
        }
        let positions = send_delayed(&mut self.shard, self.topic, &messages, 300);
        for ((number, due), position) in messages.into_iter().zip(positions) {
            self.due_ms_and_position_by_number.insert(number, (due, position));
        }
    }

    fn recall_random(&mut self) {
        let Some((number, due, position)) = self.pick_pending() else { return };
        let status = recall(&mut self.shard, self.topic, number, due, position);
        match status {
            Status::Ok => drop(self.due_ms_and_position_by_number.remove(&number)),
            Status::NotFound => {
                // The message arrived, but was not fetched yet.
                self.fetch_and_check();
                assert!(
                    !self.due_ms_and_position_by_number.contains_key(&number),
                    "{number} is pending"
                );
            }
            other => panic!("{other}"),
        }
    }

    /// How many delayed messages the shard counts for the queue.
    fn delayed_count(&mut self) -> u64 {
        let group = self.shard.create_group("g");
        query_lag(&mut self.shard, group, self.topic).delayed()
    }

    fn pick_pending(&mut self) -> Option<(u64, i64, u64)> {
        let at = self.random_below(self.due_ms_and_position_by_number.len().max(1) as u64) as usize;
        self.due_ms_and_position_by_number
            .iter()
            .nth(at)
            .map(|(number, (due, position))| (*number, *due, *position))
    }

    fn restart(&mut self) {
        let clean = self.random_below(2) == 0;
        let shard = std::mem::replace(&mut self.shard, TestShard::empty(config()));
        let files = shard.files.clone();
        let config = self.config.clone();
        if self.random_below(3) == 0 {
            let now = shard.now;
            drop(shard);
            let first_lost = self.random_below(1 + files.1.borrow().len() as u64) as usize;
            let bases: Vec<u64> = files.1.borrow().keys().copied().skip(first_lost).collect();
            bases.iter().for_each(|base| drop(files.1.borrow_mut().remove(base)));
            self.shard = TestShard::open_at(config, files, now);
        } else {
            self.shard = reopen(shard, config, clean);
        }
    }

    /// Asserts that `ListTimers` returns the model's pending messages, in sorted order.
    fn check_timer_list(&mut self) {
        self.fetch_and_check();
        let fired = self.shard.core.metrics().timers_fired;
        let listed = list_timers(&mut self.shard, self.topic, 7);
        let delayed_count = self.delayed_count();
        if fired == self.shard.core.metrics().timers_fired {
            assert_eq!(delayed_count, listed.len() as u64);
        }
        let keys: Vec<(i64, u64)> = listed.iter().map(|t| (t.due_ms(), t.position())).collect();
        assert!(keys.is_sorted(), "{keys:?}");
        // Messages that are due may be delivered between the two calls.
        self.fetch_and_check();
        let listed: BTreeSet<u64> = listed.iter().map(|timer| timer.id_low() - 1).collect();
        let missing: Vec<_> = self
            .due_ms_and_position_by_number
            .iter()
            .filter(|(number, _)| !listed.contains(number))
            .collect();
        assert_eq!(missing, [], "at {}", self.shard.now.wall_ms);
        assert!(listed.iter().all(|n| self.due_ms_and_position_by_number.contains_key(n)
            || self.delivered_numbers.contains(n)));
    }

    fn fetch_and_check(&mut self) {
        let now = self.shard.now.wall_ms;
        let before = std::mem::replace(&mut self.last_fetch_wall_ms, now);
        let meanwhile = before.min(now)..=before.max(now);
        for (number, due, stored) in fetch(&mut self.shard, self.topic, &mut self.next_offset) {
            if number == 1 << 40 {
                continue;
            }
            assert!(meanwhile.contains(&stored), "{number}: {stored} is not in {meanwhile:?}");
            // promise: never-early
            assert!(stored >= due, "{number} arrived early");
            assert!(self.delivered_numbers.insert(number), "{number} arrived twice");
            // promise: fifo
            let last = self.last_delivered_number_by_due_ms.insert(due, number);
            assert!(last < Some(number), "{number} arrived after {last:?}");
            let known = self
                .due_ms_and_position_by_number
                .remove(&number)
                .expect("it was sent and not recalled");
            assert_eq!(known.0, due);
        }
    }

    fn finish(mut self) {
        // Messages are fetched before they expire.
        self.fetch_and_check();
        let last_ms =
            self.due_ms_and_position_by_number.values().map(|(due, _)| *due).max().unwrap_or(0);
        while self.shard.now.wall_ms < last_ms {
            run_for(&mut self.shard, 2_000);
            self.fetch_and_check();
        }
        // Recalled messages do not arrive later either.
        run_for(&mut self.shard, 80_000);
        self.fetch_and_check();
        assert!(
            self.due_ms_and_position_by_number.is_empty(),
            "lost: {:?}",
            self.due_ms_and_position_by_number
        );
        assert_eq!((self.shard.core.metrics().timers_stored, self.delayed_count()), (0, 0));
        assert_eq!(self.shard.core.metrics().timers_lost, 0);
    }
}

/// promise: never-early. No delayed message is lost or delivered twice either.
#[test]
fn delayed_messages_arrive_once_and_never_early_whatever_clock_and_restarts_do() {
    let mut moved = 0;
    for seed in 0..200 {
        let mut fuzzer = TimerFuzzer::new(seed);
        for _ in 0..250 {
            fuzzer.step();
        }
        moved += fuzzer.shard.core.metrics().timers_moved;
        fuzzer.finish();
    }
    assert!(moved > 10, "{moved}");
}
