//! Elections among replicas that restarted, have full disks or have wrong clocks, and handovers.

use super::*;
use crate::handover::{ask_master_instead, in_sync_change_or_handover};
use crate::liveness::HANDOVER_SILENCE_MS;
use crate::replica_set::{ElectionPromise, ReplicaRegistration, ShardLogEnd};

impl TestController {
    /// Records a replica's promise, with the log end and watermark of each shard.
    fn promise_with_log_ends(
        &mut self,
        number: ReplicaNumber,
        restarted: bool,
        logs: &[(u64, u64)],
    ) {
        let shard = |&(end, watermark): &(u64, u64)| ShardLogEnd { epoch: 1, end, watermark };
        let ends: Vec<u64> = logs.iter().map(|(end, _)| *end).collect();
        let promise = ElectionPromise {
            id: u64::from(number) + 10,
            log_epoch: 1,
            length: ends.iter().sum(),
            outdated: self.liveness.is_below_reported_watermark("s", self.set(), &ends),
            restarted,
            shards: logs.iter().map(shard).collect(),
            ..ElectionPromise::default()
        };
        let epoch = self.set().election.as_ref().unwrap().epoch;
        self.apply(ControllerCommand::Promise { epoch, number, promise });
    }

    /// Applies all commands that are due within a minute. Returns the master, if the election ends.
    fn run_election(&mut self, numbers: &[ReplicaNumber]) -> Option<ReplicaNumber> {
        while self.set().election.is_some() {
            let LeaderAction::Propose(proposal) = self.advance_until_action(60_000, numbers)?
            else {
                panic!("a doubt")
            };
            self.apply(proposal.command);
        }
        self.set().master.map(|master| master.number)
    }

    fn blocked_reason(&self) -> String {
        let candidates = ElectionCandidates::new(
            "s",
            self.set(),
            &self.liveness,
            ElectionPolicy::default(),
            self.now_ms,
        );
        candidates.unwrap().blocking_reason().unwrap()
    }

    fn fail_over(&mut self, to: Option<ReplicaNumber>, accept_loss: bool) {
        let ReplicaSetState { epoch, version, .. } = *self.set();
        self.apply(ControllerCommand::FailOver { epoch, version, to, accept_loss });
    }

    fn request_in_sync_removal(
        &mut self,
        number: ReplicaNumber,
        min_in_sync: u32,
    ) -> Option<ControllerCommand> {
        let set = self.set().clone();
        let id = u64::from(number) + 10;
        let change = ControllerCommand::Change {
            epoch: set.epoch,
            version: set.version,
            number,
            id,
            add: false,
        };
        in_sync_change_or_handover("s", &set, &mut self.liveness, change, min_in_sync, self.now_ms)
    }
}

#[test]
fn restarted_replicas_wait_for_every_member_and_an_old_copy_leaves() {
    let mut controller = TestController::new();
    controller.call_election();
    controller.promise_with_log_ends(1, true, &[(20, 20)]);
    assert_eq!(controller.run_election(&[1]), None);
    assert!(controller.blocked_reason().starts_with("waiting for replica 0 and 2"));
    controller.promise_with_log_ends(2, true, &[(40, 30)]);
    assert_eq!(controller.run_election(&[1, 2]), None, "both may be old copies");
    controller.promise_with_log_ends(0, true, &[(50, 40)]);
    assert_eq!(controller.run_election(&[0, 1, 2]), Some(0));
    assert!(controller.set().in_sync.keys().eq(&[0, 2]));
}

#[test]
fn an_accepted_loss_that_elects_nobody_expires() {
    let mut controller = TestController::new();
    controller.call_election();
    controller.fail_over(None, true);
    assert_eq!(controller.run_election(&[]), None);
    controller.promise_with_log_ends(1, true, &[(20, 20)]);
    assert_eq!(controller.run_election(&[1]), None, "an old copy that starts first");
    controller.fail_over(None, true);
    assert_eq!(controller.run_election(&[1]), Some(1));
}

#[test]
fn an_accepted_loss_does_not_outlast_an_outage_of_the_controller() {
    for is_new_leader in [false, true] {
        let mut controller = TestController::new();
        controller.call_election();
        controller.fail_over(None, true);
        controller.scheduler.reset();
        if is_new_leader {
            controller.liveness = LivenessTracker::new(600, controller.now_ms);
        } else {
            controller.now_ms += 4_000;
        }
        controller.promise_with_log_ends(1, true, &[(20, 20)]);
        assert_eq!(controller.run_election(&[1]), None);
    }
}

#[test]
fn a_loss_is_accepted_only_for_the_replica_that_is_named() {
    let mut controller = TestController::new();
    controller.fail_over(Some(2), true);
    controller.promise_with_log_ends(1, true, &[(20, 20)]);
    assert_eq!(controller.run_election(&[1]), None);
    controller.promise_with_log_ends(0, false, &[(40, 40)]);
    assert_eq!(controller.run_election(&[0, 1]), Some(0));
    assert_eq!(controller.set().loss_epoch, 0);
}

#[test]
fn a_replica_that_kept_running_needs_no_other() {
    let mut controller = TestController::new();
    controller.call_election();
    controller.promise_with_log_ends(1, true, &[(20, 20)]);
    controller.promise_with_log_ends(2, false, &[(40, 40)]);
    assert_eq!(chosen_replicas(controller.advance_until_action(100, &[1, 2])), [2]);
}

#[test]
fn nobody_waits_for_a_member_that_has_lost_its_disk() {
    let mut controller = TestController::new();
    controller.call_election();
    controller.promise_with_log_ends(1, true, &[(40, 40)]);
    controller.promise_with_log_ends(2, true, &[(40, 40)]);
    let empty = ReplicaRegistration {
        number: 0,
        id: 99,
        run: 2,
        votes: true,
        ..ReplicaRegistration::default()
    };
    controller.apply(ControllerCommand::Register(empty));
    assert_eq!(controller.run_election(&[1, 2]), Some(1));
}

#[test]
fn a_majority_is_enough_after_return_wait_if_the_operator_says_so() {
    let mut controller = TestController::new();
    controller.scheduler = ElectionScheduler::new(ElectionPolicy {
        majority_after_full_restart: true,
        ..ElectionPolicy::default()
    });
    controller.call_election();
    controller.promise_with_log_ends(1, true, &[(30, 20)]);
    assert_eq!(controller.run_election(&[1]), None);
    controller.promise_with_log_ends(2, true, &[(40, 30)]);
    controller.scheduler.reset();
    assert_eq!(controller.advance_until_action(9_900, &[1, 2]), None);
    assert_eq!(controller.run_election(&[1, 2]), Some(2));
}

#[test]
fn a_log_that_is_the_shortest_in_one_shard_loses_although_it_is_the_longest_in_all() {
    let mut controller = TestController::new();
    controller.call_election();
    controller.promise_with_log_ends(0, true, &[(30, 10), (90, 10)]);
    controller.promise_with_log_ends(1, true, &[(40, 10), (50, 10)]);
    controller.promise_with_log_ends(2, true, &[(40, 10), (50, 10)]);
    assert_eq!(controller.run_election(&[0, 1, 2]), Some(1));
}

#[test]
fn two_old_copies_do_not_outvote_the_log_that_has_everything() {
    for restarted in [true, false] {
        let mut controller = TestController::new();
        controller.fail_over(Some(1), false);
        controller.promise_with_log_ends(0, true, &[(30, 10)]);
        controller.promise_with_log_ends(1, true, &[(30, 10)]);
        controller.promise_with_log_ends(2, restarted, &[(40, 10)]);
        assert_eq!(controller.run_election(&[0, 1, 2]), Some(2));
    }
}

#[test]
fn a_sole_member_that_was_restored_is_known_after_the_name_servers_restart() {
    let mut controller = TestController::new();
    for number in [1, 2] {
        let removal = controller.request_in_sync_removal(number, 0).unwrap();
        controller.apply(removal);
    }
    let heartbeat = ReplicaHeartbeat {
        data_dir_id: 10,
        incarnation: 1,
        master_epoch: 1,
        log_end_by_shard: vec![50],
        watermarks: vec![50],
        ..ReplicaHeartbeat::default()
    };
    controller.liveness.record_heartbeat("s", 0, heartbeat, controller.now_ms);
    let due = controller.scheduler.due_actions(
        &controller.table,
        &controller.liveness,
        controller.now_ms,
    );
    let [LeaderAction::Propose(proposal)] = &due[..] else { panic!("{due:?}") };
    controller.apply(proposal.command.clone());
    controller.liveness = LivenessTracker::new(600, controller.now_ms);
    controller.call_election();
    controller.promise_with_log_ends(0, true, &[(20, 20)]);
    assert_eq!(controller.run_election(&[0]), None);
    assert!(controller.blocked_reason().starts_with("replica 0 lacks acknowledged messages"));
    controller.fail_over(None, true);
    assert_eq!(controller.run_election(&[0]), Some(0));
    assert_eq!((controller.set().loss_epoch, controller.set().watermarks.len()), (2, 0));
}

#[test]
fn a_controller_that_lost_its_entries_waits_for_all_replicas_or_a_running_master() {
    let register = |controller: &mut TestController, number: ReplicaNumber, leads| {
        let id = u64::from(number) + 10;
        let roster = [0, 1, 2].into();
        let known =
            ReplicaRegistration { number, id, roster, leads, ..ReplicaRegistration::default() };
        let run = 1;
        let log_epoch = 1;
        let begun = 1;
        let seen = 1;
        let claims = number == 0;
        controller.apply(ControllerCommand::Register(ReplicaRegistration {
            run,
            log_epoch,
            begun,
            seen,
            claims,
            votes: true,
            ..known
        }));
    };
    let mut controller =
        TestController { table: ControllerTable::default(), ..TestController::new() };
    register(&mut controller, 0, 0);
    controller.promise_with_log_ends(0, true, &[(20, 20)]);
    assert_eq!(controller.run_election(&[0]), None);
    register(&mut controller, 1, 0);
    controller.promise_with_log_ends(1, false, &[(30, 30)]);
    assert_eq!(controller.run_election(&[0, 1]), None, "it may have run without being in sync");
    register(&mut controller, 2, 0);
    controller.promise_with_log_ends(2, true, &[(40, 30)]);
    assert_eq!(controller.run_election(&[0, 1, 2]), Some(2));
    assert!(controller.set().in_sync.keys().eq(&[2]));

    let mut controller =
        TestController { table: ControllerTable::default(), ..TestController::new() };
    register(&mut controller, 1, 0);
    register(&mut controller, 0, 1);
    controller.promise_with_log_ends(0, false, &[(40, 40)]);
    assert_eq!(controller.run_election(&[0, 1]), Some(0));
}

#[test]
fn a_full_disk_loses_an_election_and_demotes_a_master() {
    let mut controller = TestController::new();
    controller.heartbeats[0].is_disk_full = true;
    controller.heartbeats[1].is_disk_full = true;
    assert_eq!(controller.advance_until_action(5_000, &[0, 1]), None, "no replica has space");
    let Some(LeaderAction::Propose(proposal)) = controller.advance_until_action(2_200, &[0, 1, 2])
    else {
        panic!("it stays")
    };
    controller.apply(proposal.command);
    (0..3).for_each(|number| controller.promise_with_log_ends(number, false, &[(40, 40)]));
    assert_eq!(controller.run_election(&[0, 1, 2]), Some(2));
    assert!(controller.set().in_sync.keys().eq(&[0, 1, 2]));
}

#[test]
fn a_clock_that_is_far_ahead_wins_only_if_an_operator_names_it() {
    let mut controller = TestController::new();
    controller
        .heartbeats
        .iter_mut()
        .for_each(|heartbeat| heartbeat.clock_ahead_ms = Some(-3_600_000));
    controller.heartbeats[1].clock_ahead_ms = Some(0);
    controller.receive_heartbeats(&[0, 1, 2]);
    controller.call_election();
    controller.promise_with_log_ends(1, false, &[(50, 40)]);
    assert_eq!(controller.run_election(&[1]), None, "this name server has the same wrong clock");
    assert!(controller.blocked_reason().starts_with("the clock of replica 1 is 3600 s ahead"));
    controller.promise_with_log_ends(2, false, &[(40, 40)]);
    assert_eq!(controller.run_election(&[1, 2]), Some(2));
    controller.fail_over(Some(1), false);
    controller.promise_with_log_ends(1, false, &[(40, 40)]);
    assert_eq!(controller.run_election(&[1]), Some(1));
}

#[test]
fn a_shorter_log_does_not_win_because_the_longest_has_a_wrong_clock() {
    let mut controller = TestController::new();
    let removal = controller.request_in_sync_removal(2, 0).unwrap();
    controller.apply(removal);
    controller.heartbeats[0].clock_ahead_ms = Some(3_600_000);
    controller.call_election();
    controller.promise_with_log_ends(0, true, &[(50, 20)]);
    controller.promise_with_log_ends(1, true, &[(30, 20)]);
    assert_eq!(controller.run_election(&[0, 1]), None);
    assert!(controller.blocked_reason().starts_with("the clock of replica 0"));
    controller.heartbeats[0].clock_ahead_ms = Some(0);
    assert_eq!(controller.run_election(&[0, 1]), Some(0));
}

#[test]
fn a_master_that_stepped_down_is_reelected_if_no_replica_can_take_over() {
    let mut controller = TestController::new();
    controller.fail_over(None, false);
    controller.promise_with_log_ends(0, false, &[(40, 40)]);
    controller.promise_with_log_ends(1, true, &[(20, 20)]);
    controller.promise_with_log_ends(2, true, &[(30, 30)]);
    assert_eq!(controller.run_election(&[0, 1, 2]), Some(0));
}

#[test]
fn a_master_that_is_cut_off_hands_over_and_one_whose_slaves_died_does_not() {
    let is_removal = |command| matches!(command, Some(ControllerCommand::Change { .. }));
    let mut controller = TestController::new();
    controller.receive_heartbeats(&[0, 1, 2]);
    let first = controller.request_in_sync_removal(1, 2).unwrap();
    controller.apply(first);
    assert_eq!(controller.request_in_sync_removal(2, 2), None, "both were heard a moment ago");
    assert!(is_removal(controller.request_in_sync_removal(2, 0)), "an async_master has no minimum");
    controller.advance_until_action(700, &[0]);
    assert_eq!(controller.request_in_sync_removal(2, 2), None, "they may only have stalled");
    controller.advance_until_action(200, &[0]);
    assert!(is_removal(controller.request_in_sync_removal(2, 2)), "they are dead");
    controller.advance_until_action(300, &[0, 1, 2]);
    assert!(is_removal(controller.request_in_sync_removal(2, 2)), "they are only slow");

    controller.heartbeats.iter_mut().for_each(|heartbeat| heartbeat.master_unreachable = true);
    controller.receive_heartbeats(&[0, 1, 2]);
    assert!(
        is_removal(controller.request_in_sync_removal(2, 3)),
        "two cannot reach that minimum either"
    );
    let handover = controller.request_in_sync_removal(2, 2).unwrap();
    controller.apply(handover);
    controller.promise_with_log_ends(0, false, &[(50, 40)]);
    controller.promise_with_log_ends(2, false, &[(40, 40)]);
    assert_eq!(controller.run_election(&[0, 1, 2]), Some(2));
    assert!(controller.set().in_sync.keys().eq(&[2]));
}

#[test]
fn a_name_server_that_has_not_seen_the_first_removal_does_not_pass_on_the_second() {
    let mut controller = TestController::new();
    controller.receive_heartbeats(&[0, 1, 2]);
    let lagging = controller.set().clone();
    let first = controller.request_in_sync_removal(1, 2).unwrap();
    controller.apply(first);
    let epoch = controller.set().epoch;
    let version = controller.set().version;
    let second = ControllerCommand::Change { epoch, version, number: 2, id: 12, add: false };
    assert_eq!(
        in_sync_change_or_handover(
            "s",
            &lagging,
            &mut controller.liveness,
            second,
            2,
            controller.now_ms
        ),
        None
    );
}

#[test]
fn a_planned_election_is_left_to_a_master_that_is_heard_and_can_hand_over() {
    let mut controller = TestController::new();
    let (set, start_ms) = (controller.set().clone(), controller.now_ms);
    let liveness = &mut controller.liveness;
    let ReplicaSetState { epoch, version, .. } = set;
    let to = |to, accept_loss| ControllerCommand::FailOver { epoch, version, to, accept_loss };
    let older = ReplicaHeartbeat { incarnation: 1, master_epoch: epoch, ..Default::default() };
    liveness.record_heartbeat("s", 0, older.clone(), start_ms);
    assert!(!ask_master_instead("s", &set, liveness, &to(None, false), start_ms));
    liveness.record_heartbeat("s", 0, ReplicaHeartbeat { can_hand_over: true, ..older }, start_ms);
    let silent_ms = start_ms + HANDOVER_SILENCE_MS;
    assert!(!ask_master_instead("s", &set, liveness, &to(None, false), silent_ms));
    assert!(!ask_master_instead("s", &set, liveness, &to(None, true), start_ms));
    assert!(!ask_master_instead("s", &set, liveness, &to(Some(9), false), start_ms));
    assert!(ask_master_instead("s", &set, liveness, &to(Some(2), false), start_ms));
    assert_eq!(liveness.take_handover_request("s", 0, start_ms), None, "a slave's heartbeat");
    let request = liveness.take_handover_request("s", epoch, start_ms);
    assert_eq!(request.unwrap().successor, Some(2));
    assert!(ask_master_instead("s", &set, liveness, &to(None, false), start_ms));
    assert_eq!(liveness.take_handover_request("s", epoch, silent_ms), None);
}
