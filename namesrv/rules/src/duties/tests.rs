//! What the leading name server does by itself, and when.

use super::*;
use crate::liveness::Beat;
use crate::set::{Promise, Registration};

/// A set whose replica 0 leads epoch 1, with 1 and 2 in sync. Ids are 10 + the number, runs 1.
pub(super) struct World {
    pub(super) table: Table,
    pub(super) presence: Presence,
    pub(super) duties: Duties,
    pub(super) now_ms: u64,
    /// What each replica reports besides its identity.
    pub(super) beats: [Beat; 3],
}

impl World {
    pub(super) fn new() -> World {
        let (table, presence) = (Table::default(), Presence::new(600, 0));
        let duties = Duties::new(Policy::default());
        let mut world =
            World { table, presence, duties, now_ms: 10_000, beats: Default::default() };
        for number in 0..3 {
            let (id, leads) = (u64::from(number) + 10, u32::from(number == 0));
            let known = Registration { number, id, leads, run: 1, ..Registration::default() };
            world.give(Command::Register(Registration {
                log_epoch: 1,
                seen: 1,
                votes: true,
                ..known
            }));
            if number > 0 {
                let version = u64::from(number);
                world.give(Command::Change { epoch: 1, version, number, id, add: true });
            }
        }
        world.give(Command::Settle { epoch: 1 });
        world
    }

    pub(super) fn set(&self) -> &BrokerSet {
        &self.table.sets["s"].set
    }

    pub(super) fn give(&mut self, command: Command) {
        if matches!(command, Command::FailOver { accept_loss: true, .. }) {
            self.presence.accept_loss("s", self.now_ms);
        }
        let order = Order { set: "s".to_owned(), command };
        self.table.apply(1, &order).unwrap();
    }

    pub(super) fn hear(&mut self, numbers: &[Number]) {
        for number in numbers {
            let leads = u32::from(*number == 0);
            let beat = Beat {
                id: u64::from(*number) + 10,
                run: 1,
                leads,
                ..self.beats[*number as usize].clone()
            };
            self.presence.beat("s", *number, beat, self.now_ms);
        }
    }

    fn promise(&mut self, number: Number, crashed: bool) {
        let epoch = self.set().election.as_ref().unwrap().epoch;
        let id = u64::from(number) + 10;
        let promise = Promise { id, log_epoch: 1, crashed, ..Promise::default() };
        self.give(Command::Promise { epoch, number, promise });
    }

    /// Hears of these replicas for `ms`, and returns what was done in the end, if anything was.
    pub(super) fn pass(&mut self, ms: u64, numbers: &[Number]) -> Option<Duty> {
        for _ in 0..ms / 100 {
            self.now_ms += 100;
            self.hear(numbers);
            let due = self.duties.due(&self.table, &self.presence, self.now_ms);
            if let Some(first) = due.into_iter().next() {
                return Some(first);
            }
        }
        None
    }

    pub(super) fn call(&mut self) {
        let BrokerSet { epoch, version, .. } = *self.set();
        self.give(Command::Call {
            epoch,
            version,
            leaving: None,
            is_cut_off: false,
            forbids_loss: false,
        });
    }
}

pub(super) fn chosen(duty: Option<Duty>) -> Vec<Number> {
    match duty {
        Some(Duty::Give(Order { command: Command::Choose { present, .. }, .. })) => {
            present.into_iter().collect()
        }
        other => panic!("nobody is chosen: {other:?}"),
    }
}

#[test]
fn a_silent_master_is_doubted_if_another_replica_could_lead() {
    let mut world = World::new();
    assert_eq!(world.pass(2_000, &[0, 1, 2]), None);
    assert_eq!(world.pass(2_000, &[0]), None, "slaves may come and go");
    assert_eq!(world.pass(2_000, &[]), None, "nobody could lead");
    let doubt = world.pass(2_000, &[1]);
    assert!(matches!(doubt, Some(Duty::Doubt(Master { number: 0, run: 1 }, _))), "{doubt:?}");
}

#[test]
fn a_master_that_returns_with_an_empty_disk_is_replaced() {
    let mut world = World::new();
    let lost = Registration { number: 0, id: 99, run: 2, votes: true, ..Registration::default() };
    world.give(Command::Register(lost));
    world.now_ms += 5_000;
    let beat = Beat { id: 99, run: 2, ..Beat::default() };
    world.presence.beat("s", 0, beat, world.now_ms);
    let doubt = world.pass(100, &[1]);
    assert!(matches!(doubt, Some(Duty::Doubt(Master { number: 0, run: 1 }, _))), "{doubt:?}");
}

#[test]
fn an_elected_master_may_be_silent_while_it_starts() {
    let mut world = World::new();
    world.call();
    world.promise(1, false);
    world.promise(2, false);
    let Some(Duty::Give(Order { command, .. })) = world.pass(100, &[1, 2]) else {
        panic!("one is chosen")
    };
    world.give(command);
    assert_eq!(world.pass(START_MS - 200, &[2]), None);
    assert!(matches!(world.pass(1_000, &[2]), Some(Duty::Doubt(Master { number: 1, .. }, _))));
}

#[test]
fn an_election_waits_for_members_that_are_connected() {
    let mut world = World::new();
    world.call();
    assert_eq!(world.pass(2_000, &[1, 2]), None, "nobody has promised");
    world.promise(1, false);
    assert_eq!(world.pass(500, &[1, 2]), None);
    world.promise(2, false);
    assert_eq!(chosen(world.pass(100, &[1, 2])), [1, 2]);

    let mut world = World::new();
    world.call();
    world.promise(1, false);
    assert_eq!(chosen(world.pass(100, &[1])), [1], "the others are away");

    let mut world = World::new();
    world.call();
    world.promise(1, false);
    assert_eq!(world.pass(500, &[1, 2]), None);
    assert_eq!(chosen(world.pass(300, &[1, 2])), [1], "the other one does not answer");
}

#[test]
fn after_all_members_died_the_first_to_return_waits_for_the_others() {
    let mut world = World::new();
    world.call();
    world.promise(1, true);
    assert_eq!(world.pass(9_900, &[1]), None);
    assert_eq!(chosen(world.pass(300, &[1])), [1]);
    world.promise(0, true);
    world.promise(2, true);
    world.duties.rest();
    assert_eq!(chosen(world.pass(100, &[0, 1, 2])), [0, 1, 2], "all are back");
}

#[test]
fn what_a_master_reports_is_written_down_once() {
    let mut world = World::new();
    let id = world.set().in_sync[&0].id;
    let beat = Beat { id, run: 1, leads: 1, reached: vec![0, 1, 7], ..Beat::default() };
    world.presence.beat("s", 0, beat.clone(), world.now_ms);
    // Members that joined in this epoch are known to have its first unit.
    assert_eq!(world.duties.due(&world.table, &world.presence, world.now_ms), []);
    let alone = Beat { leads: 2, alone: true, ..beat };
    world.presence.beat("s", 0, alone, world.now_ms);
    let due = world.duties.due(&world.table, &world.presence, world.now_ms);
    let [Duty::Give(Order { command, .. })] = &due[..] else { panic!("{due:?}") };
    assert_eq!(*command, Command::Alone { epoch: 1, led: 2, number: 0, id, run: 1 });
    world.give(command.clone());
    assert_eq!(world.duties.due(&world.table, &world.presence, world.now_ms), []);
}

#[test]
fn an_adoption_can_be_disputed_for_a_while() {
    let mut world = World::new();
    world.table.sets.get_mut("s").unwrap().set.settled = false;
    assert_eq!(world.pass(2_900, &[0, 1, 2]), None);
    let settle = Order { set: "s".to_owned(), command: Command::Settle { epoch: 1 } };
    assert_eq!(world.pass(300, &[0, 1, 2]), Some(Duty::Give(settle)));
}
