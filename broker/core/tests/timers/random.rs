//! Random delays, recalls, clock jumps and restarts.

use super::{config, fetch, list, pass, recall, reopen, send};
use crate::desk::{Desk, Files, run};
use ringmq_core::ShardConfig;
use ringmq_schema::admin::{CreateGroup, CreateGroupArgs, GroupAnswer};
use ringmq_schema::consume::{QueryLag, QueryLagAnswer, QueryLagArgs, QueueRef};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::mix;
use ringmq_schema::produce::Flush;
use std::collections::{BTreeMap, BTreeSet};

/// A shard with a clock that jumps, restarts, lost indexes, and messages that are recalled.
struct World {
    desk: Desk,
    config: ShardConfig,
    topic: u32,
    seed: u64,
    next: u64,
    /// What the wall clock showed when the messages were last fetched.
    fetched_ms: i64,
    /// Due time and position, by number.
    pending: BTreeMap<u64, (i64, u64)>,
    arrived: BTreeSet<u64>,
    numbers: u64,
}

impl World {
    fn new(seed: u64) -> World {
        let (retention_ms, hole_bytes_min) =
            if seed.is_multiple_of(2) { (0, 0) } else { (3_000, 8 << 10) };
        let config = ShardConfig { retention_ms, hole_bytes_min, ..config() };
        let mut desk = Desk::open(config.clone(), Files::default());
        let topic = desk.create_topic("orders", 1);
        let fetched_ms = desk.now.wall_ms;
        let (pending, arrived) = (BTreeMap::new(), BTreeSet::new());
        World { desk, config, topic, seed, next: 0, fetched_ms, pending, arrived, numbers: 0 }
    }

    fn chance(&mut self, below: u64) -> u64 {
        self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.seed) % below
    }

    fn step(&mut self) {
        let what = self.chance(20);
        // Messages are fetched before they expire.
        self.fetch();
        match what {
            0..8 => self.send(),
            8..12 => {
                let number = 1 << 40;
                let run = run(self.topic, 0, number, 1, 1500);
                self.desk.produce(self.topic, 0, &run, 1, Flush::Sync);
                self.desk.handle(ringmq_core::Input::TurnEnd);
            }
            12..15 => {
                let ms = self.chance(1_500);
                pass(&mut self.desk, ms);
            }
            15 => {
                let ms = self.chance(8_000) as i64 - 4_000;
                self.desk.now.wall_ms += ms;
                self.desk.handle(ringmq_core::Input::Tick);
            }
            16 => self.recall(),
            17 => self.restart(),
            18 => self.look(),
            _ => self.fetch(),
        }
    }

    fn send(&mut self) {
        let count = 1 + self.chance(3);
        let now = self.desk.now.wall_ms;
        let mut messages = Vec::new();
        for _ in 0..count {
            let far = if self.chance(4) == 0 { 60_000 } else { 4_000 };
            let due = now + 1 + self.chance(far) as i64;
            messages.push((self.numbers, due));
            self.numbers += 1;
        }
        let positions = send(&mut self.desk, self.topic, &messages, 300);
        for ((number, due), position) in messages.into_iter().zip(positions) {
            self.pending.insert(number, (due, position));
        }
    }

    fn recall(&mut self) {
        let Some((number, due, position)) = self.choose() else { return };
        let status = recall(&mut self.desk, self.topic, number, due, position);
        match status {
            Status::Ok => drop(self.pending.remove(&number)),
            Status::NotFound => {
                // The message arrived, but was not fetched yet.
                self.fetch();
                assert!(!self.pending.contains_key(&number), "{number} is pending");
            }
            other => panic!("{other}"),
        }
    }

    /// How many delayed messages the shard counts for the queue.
    fn waiting(&mut self) -> u64 {
        let answer = self.desk.call(Opcode::CreateGroup, &[], |fbb| {
            let name = Some(fbb.create_string("g"));
            CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None })
        });
        let group = read_table::<GroupAnswer<'_>>(&answer.table).unwrap().group().unwrap().id();
        let answer = self.desk.call(Opcode::QueryLag, &[], |fbb| {
            let queues = Some(fbb.create_vector(&[QueueRef::new(self.topic, 0)]));
            QueryLag::create(fbb, &QueryLagArgs { group, queues, unacked_from: None })
        });
        let table = read_table::<QueryLagAnswer<'_>>(&answer.table).unwrap();
        table.queues().unwrap().get(0).delayed()
    }

    fn choose(&mut self) -> Option<(u64, i64, u64)> {
        let at = self.chance(self.pending.len().max(1) as u64) as usize;
        self.pending.iter().nth(at).map(|(number, (due, position))| (*number, *due, *position))
    }

    fn restart(&mut self) {
        let clean = self.chance(2) == 0;
        let desk = std::mem::replace(&mut self.desk, Desk::open(config(), Files::default()));
        let files = desk.files.clone();
        let config = self.config.clone();
        if self.chance(3) == 0 {
            let now = desk.now;
            drop(desk);
            let gone = self.chance(1 + files.1.borrow().len() as u64) as usize;
            let bases: Vec<u64> = files.1.borrow().keys().copied().skip(gone).collect();
            bases.iter().for_each(|base| drop(files.1.borrow_mut().remove(base)));
            self.desk = Desk::open_at(config, files, now);
        } else {
            self.desk = reopen(desk, config, clean);
        }
    }

    /// Compares the list with the pending messages. It must be sorted.
    fn look(&mut self) {
        self.fetch();
        let fired = self.desk.shard.figures().timers_fired;
        let listed = list(&mut self.desk, self.topic, 7);
        let waiting = self.waiting();
        if fired == self.desk.shard.figures().timers_fired {
            assert_eq!(waiting, listed.len() as u64);
        }
        let keys: Vec<(i64, u64)> = listed.iter().map(|t| (t.due_ms(), t.position())).collect();
        assert!(keys.is_sorted(), "{keys:?}");
        // Messages that are due may be delivered between the two calls.
        self.fetch();
        let listed: BTreeSet<u64> = listed.iter().map(|timer| timer.id_low() - 1).collect();
        let missing: Vec<_> =
            self.pending.iter().filter(|(number, _)| !listed.contains(number)).collect();
        assert_eq!(missing, [], "at {}", self.desk.now.wall_ms);
        assert!(listed.iter().all(|n| self.pending.contains_key(n) || self.arrived.contains(n)));
    }

    fn fetch(&mut self) {
        let now = self.desk.now.wall_ms;
        let before = std::mem::replace(&mut self.fetched_ms, now);
        let meanwhile = before.min(now)..=before.max(now);
        for (number, due, stored) in fetch(&mut self.desk, self.topic, &mut self.next) {
            if number == 1 << 40 {
                continue;
            }
            assert!(meanwhile.contains(&stored), "{number}: {stored} is not in {meanwhile:?}");
            // promise: never-early
            assert!(stored >= due, "{number} arrived early");
            assert!(self.arrived.insert(number), "{number} arrived twice");
            let known = self.pending.remove(&number).expect("it was sent and not recalled");
            assert_eq!(known.0, due);
        }
    }

    fn finish(mut self) {
        // Messages are fetched before they expire.
        self.fetch();
        let last_ms = self.pending.values().map(|(due, _)| *due).max().unwrap_or(0);
        while self.desk.now.wall_ms < last_ms {
            pass(&mut self.desk, 2_000);
            self.fetch();
        }
        // Recalled messages do not arrive later either.
        pass(&mut self.desk, 80_000);
        self.fetch();
        assert!(self.pending.is_empty(), "lost: {:?}", self.pending);
        assert_eq!((self.desk.shard.figures().timers_stored, self.waiting()), (0, 0));
        assert_eq!(self.desk.shard.figures().timers_lost, 0);
    }
}

/// promise: never-early. No delayed message is lost or delivered twice either.
#[test]
fn delayed_messages_arrive_once_and_never_early_whatever_clock_and_restarts_do() {
    let mut moved = 0;
    for seed in 0..200 {
        let mut world = World::new(seed);
        for _ in 0..250 {
            world.step();
        }
        moved += world.desk.shard.figures().timers_moved;
        world.finish();
    }
    assert!(moved > 10, "{moved}");
}
