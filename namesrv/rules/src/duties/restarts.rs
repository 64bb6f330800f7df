//! Elections among replicas that restarted, are full or have wrong clocks, and handovers.

use super::tests::{World, chosen};
use super::*;
use crate::handover::weigh;
use crate::set::{Promise, Registration, ShardEnd};

impl World {
    /// A replica promises with these ends and watermarks of its shards.
    fn offers(&mut self, number: Number, restarted: bool, logs: &[(u64, u64)]) {
        let shard = |&(end, watermark): &(u64, u64)| ShardEnd { epoch: 1, end, watermark };
        let ends: Vec<u64> = logs.iter().map(|(end, _)| *end).collect();
        let promise = Promise {
            id: u64::from(number) + 10,
            log_epoch: 1,
            length: ends.iter().sum(),
            outdated: self.presence.is_outdated("s", self.set(), &ends),
            restarted,
            shards: logs.iter().map(shard).collect(),
            ..Promise::default()
        };
        let epoch = self.set().election.as_ref().unwrap().epoch;
        self.give(Command::Promise { epoch, number, promise });
    }

    /// Gives all commands that are due within a minute. Returns the master, if the election ends.
    fn elects(&mut self, numbers: &[Number]) -> Option<Number> {
        while self.set().election.is_some() {
            let Duty::Give(order) = self.pass(60_000, numbers)? else { panic!("a doubt") };
            self.give(order.command);
        }
        self.set().master.map(|master| master.number)
    }

    fn obstacle(&self) -> String {
        let candidates =
            Candidates::of(("s", self.set()), &self.presence, Policy::default(), self.now_ms);
        candidates.unwrap().obstacle().unwrap()
    }

    fn fail_over(&mut self, to: Option<Number>, accept_loss: bool) {
        let BrokerSet { epoch, version, .. } = *self.set();
        self.give(Command::FailOver { epoch, version, to, accept_loss });
    }

    fn removal(&mut self, number: Number, min_in_sync: u32) -> Option<Command> {
        let (set, id) = (self.set().clone(), u64::from(number) + 10);
        let change =
            Command::Change { epoch: set.epoch, version: set.version, number, id, add: false };
        weigh(("s", &set), &mut self.presence, (change, min_in_sync), self.now_ms)
    }
}

#[test]
fn restarted_replicas_wait_for_every_member_and_an_old_copy_leaves() {
    let mut world = World::new();
    world.call();
    world.offers(1, true, &[(20, 20)]);
    assert_eq!(world.elects(&[1]), None);
    assert!(world.obstacle().starts_with("waiting for replica 0 and 2"));
    world.offers(2, true, &[(40, 30)]);
    assert_eq!(world.elects(&[1, 2]), None, "both may be old copies");
    world.offers(0, true, &[(50, 40)]);
    assert_eq!(world.elects(&[0, 1, 2]), Some(0));
    assert!(world.set().in_sync.keys().eq(&[0, 2]));
}

#[test]
fn an_accepted_loss_that_elects_nobody_expires() {
    let mut world = World::new();
    world.call();
    world.fail_over(None, true);
    assert_eq!(world.elects(&[]), None);
    world.offers(1, true, &[(20, 20)]);
    assert_eq!(world.elects(&[1]), None, "an old copy that starts first");
    world.fail_over(None, true);
    assert_eq!(world.elects(&[1]), Some(1));
}

#[test]
fn an_accepted_loss_does_not_outlast_an_outage_of_the_controller() {
    for is_new_leader in [false, true] {
        let mut world = World::new();
        world.call();
        world.fail_over(None, true);
        world.duties.rest();
        if is_new_leader {
            world.presence = Presence::new(600, world.now_ms);
        } else {
            world.now_ms += 4_000;
        }
        world.offers(1, true, &[(20, 20)]);
        assert_eq!(world.elects(&[1]), None);
    }
}

#[test]
fn a_loss_is_accepted_only_for_the_replica_that_is_named() {
    let mut world = World::new();
    world.fail_over(Some(2), true);
    world.offers(1, true, &[(20, 20)]);
    assert_eq!(world.elects(&[1]), None);
    world.offers(0, false, &[(40, 40)]);
    assert_eq!(world.elects(&[0, 1]), Some(0));
    assert_eq!(world.set().loss_epoch, 0);
}

#[test]
fn a_replica_that_kept_running_needs_no_other() {
    let mut world = World::new();
    world.call();
    world.offers(1, true, &[(20, 20)]);
    world.offers(2, false, &[(40, 40)]);
    assert_eq!(chosen(world.pass(100, &[1, 2])), [2]);
}

#[test]
fn nobody_waits_for_a_member_that_has_lost_its_disk() {
    let mut world = World::new();
    world.call();
    world.offers(1, true, &[(40, 40)]);
    world.offers(2, true, &[(40, 40)]);
    let empty = Registration { number: 0, id: 99, run: 2, votes: true, ..Registration::default() };
    world.give(Command::Register(empty));
    assert_eq!(world.elects(&[1, 2]), Some(1));
}

#[test]
fn a_majority_is_enough_after_return_wait_if_the_operator_says_so() {
    let mut world = World::new();
    world.duties = Duties::new(Policy { by_majority: true, ..Policy::default() });
    world.call();
    world.offers(1, true, &[(30, 20)]);
    assert_eq!(world.elects(&[1]), None);
    world.offers(2, true, &[(40, 30)]);
    world.duties.rest();
    assert_eq!(world.pass(9_900, &[1, 2]), None);
    assert_eq!(world.elects(&[1, 2]), Some(2));
}

#[test]
fn a_log_that_is_the_shortest_in_one_shard_loses_although_it_is_the_longest_in_all() {
    let mut world = World::new();
    world.call();
    world.offers(0, true, &[(30, 10), (90, 10)]);
    world.offers(1, true, &[(40, 10), (50, 10)]);
    world.offers(2, true, &[(40, 10), (50, 10)]);
    assert_eq!(world.elects(&[0, 1, 2]), Some(1));
}

#[test]
fn two_old_copies_do_not_outvote_the_log_that_has_everything() {
    for restarted in [true, false] {
        let mut world = World::new();
        world.fail_over(Some(1), false);
        world.offers(0, true, &[(30, 10)]);
        world.offers(1, true, &[(30, 10)]);
        world.offers(2, restarted, &[(40, 10)]);
        assert_eq!(world.elects(&[0, 1, 2]), Some(2));
    }
}

#[test]
fn a_sole_member_that_was_restored_is_known_after_the_name_servers_restart() {
    let mut world = World::new();
    for number in [1, 2] {
        let removal = world.removal(number, 0).unwrap();
        world.give(removal);
    }
    let beat =
        Beat { id: 10, run: 1, leads: 1, ends: vec![50], watermarks: vec![50], ..Beat::default() };
    world.presence.beat("s", 0, beat, world.now_ms);
    let due = world.duties.due(&world.table, &world.presence, world.now_ms);
    let [Duty::Give(order)] = &due[..] else { panic!("{due:?}") };
    world.give(order.command.clone());
    world.presence = Presence::new(600, world.now_ms);
    world.call();
    world.offers(0, true, &[(20, 20)]);
    assert_eq!(world.elects(&[0]), None);
    assert!(world.obstacle().starts_with("replica 0 lacks acknowledged messages"));
    world.fail_over(None, true);
    assert_eq!(world.elects(&[0]), Some(0));
    assert_eq!((world.set().loss_epoch, world.set().watermarks.len()), (2, 0));
}

#[test]
fn a_controller_that_lost_its_entries_waits_for_all_replicas_or_a_running_master() {
    let returns = |world: &mut World, number: Number, leads| {
        let (id, roster) = (u64::from(number) + 10, [0, 1, 2].into());
        let known = Registration { number, id, roster, leads, ..Registration::default() };
        let (run, log_epoch, begun, seen) = (1, 1, 1, 1);
        let claims = number == 0;
        world.give(Command::Register(Registration {
            run,
            log_epoch,
            begun,
            seen,
            claims,
            votes: true,
            ..known
        }));
    };
    let mut world = World { table: Table::default(), ..World::new() };
    returns(&mut world, 0, 0);
    world.offers(0, true, &[(20, 20)]);
    assert_eq!(world.elects(&[0]), None);
    returns(&mut world, 1, 0);
    world.offers(1, false, &[(30, 30)]);
    assert_eq!(world.elects(&[0, 1]), None, "it may have run without being in sync");
    returns(&mut world, 2, 0);
    world.offers(2, true, &[(40, 30)]);
    assert_eq!(world.elects(&[0, 1, 2]), Some(2));
    assert!(world.set().in_sync.keys().eq(&[2]));

    let mut world = World { table: Table::default(), ..World::new() };
    returns(&mut world, 1, 0);
    returns(&mut world, 0, 1);
    world.offers(0, false, &[(40, 40)]);
    assert_eq!(world.elects(&[0, 1]), Some(0));
}

#[test]
fn a_full_disk_loses_an_election_and_ends_a_master() {
    let mut world = World::new();
    world.beats[0].is_full = true;
    world.beats[1].is_full = true;
    assert_eq!(world.pass(5_000, &[0, 1]), None, "no replica has space");
    let Some(Duty::Give(order)) = world.pass(2_200, &[0, 1, 2]) else { panic!("it stays") };
    world.give(order.command);
    (0..3).for_each(|number| world.offers(number, false, &[(40, 40)]));
    assert_eq!(world.elects(&[0, 1, 2]), Some(2));
    assert!(world.set().in_sync.keys().eq(&[0, 1, 2]));
}

#[test]
fn a_clock_that_is_far_ahead_wins_only_if_an_operator_names_it() {
    let mut world = World::new();
    world.beats.iter_mut().for_each(|beat| beat.clock_ahead_ms = Some(-3_600_000));
    world.beats[1].clock_ahead_ms = Some(0);
    world.hear(&[0, 1, 2]);
    world.call();
    world.offers(1, false, &[(50, 40)]);
    assert_eq!(world.elects(&[1]), None, "this name server has the same wrong clock");
    assert!(world.obstacle().starts_with("the clock of replica 1 is 3600 s ahead"));
    world.offers(2, false, &[(40, 40)]);
    assert_eq!(world.elects(&[1, 2]), Some(2));
    world.fail_over(Some(1), false);
    world.offers(1, false, &[(40, 40)]);
    assert_eq!(world.elects(&[1]), Some(1));
}

#[test]
fn a_shorter_log_does_not_win_because_the_longest_has_a_wrong_clock() {
    let mut world = World::new();
    let removal = world.removal(2, 0).unwrap();
    world.give(removal);
    world.beats[0].clock_ahead_ms = Some(3_600_000);
    world.call();
    world.offers(0, true, &[(50, 20)]);
    world.offers(1, true, &[(30, 20)]);
    assert_eq!(world.elects(&[0, 1]), None);
    assert!(world.obstacle().starts_with("the clock of replica 0"));
    world.beats[0].clock_ahead_ms = Some(0);
    assert_eq!(world.elects(&[0, 1]), Some(0));
}

#[test]
fn a_master_that_stepped_down_goes_on_if_nobody_can_take_over() {
    let mut world = World::new();
    world.fail_over(None, false);
    world.offers(0, false, &[(40, 40)]);
    world.offers(1, true, &[(20, 20)]);
    world.offers(2, true, &[(30, 30)]);
    assert_eq!(world.elects(&[0, 1, 2]), Some(0));
}

#[test]
fn a_master_that_is_cut_off_hands_over_and_one_whose_slaves_died_does_not() {
    let is_removal = |command| matches!(command, Some(Command::Change { .. }));
    let mut world = World::new();
    world.hear(&[0, 1, 2]);
    let first = world.removal(1, 2).unwrap();
    world.give(first);
    assert_eq!(world.removal(2, 2), None, "both were heard a moment ago");
    assert!(is_removal(world.removal(2, 0)), "an async_master has no minimum");
    world.pass(700, &[0]);
    assert_eq!(world.removal(2, 2), None, "they may only have stalled");
    world.pass(200, &[0]);
    assert!(is_removal(world.removal(2, 2)), "they are dead");
    world.pass(300, &[0, 1, 2]);
    assert!(is_removal(world.removal(2, 2)), "they are only slow");

    world.beats.iter_mut().for_each(|beat| beat.lacks_master = true);
    world.hear(&[0, 1, 2]);
    assert!(is_removal(world.removal(2, 3)), "two cannot reach that minimum either");
    let handover = world.removal(2, 2).unwrap();
    world.give(handover);
    world.offers(0, false, &[(50, 40)]);
    world.offers(2, false, &[(40, 40)]);
    assert_eq!(world.elects(&[0, 1, 2]), Some(2));
    assert!(world.set().in_sync.keys().eq(&[2]));
}

#[test]
fn a_name_server_that_has_not_seen_the_first_removal_does_not_pass_on_the_second() {
    let mut world = World::new();
    world.hear(&[0, 1, 2]);
    let (lagging, first) = (world.set().clone(), world.removal(1, 2).unwrap());
    world.give(first);
    let (epoch, version) = (world.set().epoch, world.set().version);
    let second = Command::Change { epoch, version, number: 2, id: 12, add: false };
    assert_eq!(weigh(("s", &lagging), &mut world.presence, (second, 2), world.now_ms), None);
}
