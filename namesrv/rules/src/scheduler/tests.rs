//! Tests of the actions that the controller's leader takes, and their timing.

mod outliers;
mod restarts;

use super::*;
use crate::liveness::ReplicaHeartbeat;
use crate::replica_set::{ElectionPromise, ReplicaRegistration};

/// A controller with one replica set: replica 0 is master of epoch 1, and 1 and 2 are in sync. Ids
/// are 10 + the number, incarnations 1.
struct TestController {
    table: ControllerTable,
    liveness: LivenessTracker,
    scheduler: ElectionScheduler,
    now_ms: u64,
    /// What each replica reports besides its identity.
    heartbeats: [ReplicaHeartbeat; 3],
}

impl TestController {
    fn new() -> TestController {
        let table = ControllerTable::default();
        let liveness = LivenessTracker::new(600, 0);
        let scheduler = ElectionScheduler::new(ElectionPolicy::default());
        let mut controller = TestController {
            table,
            liveness,
            scheduler,
            now_ms: 10_000,
            heartbeats: Default::default(),
        };
        for number in 0..3 {
            let id = u64::from(number) + 10;
            let leads = u32::from(number == 0);
            let known =
                ReplicaRegistration { number, id, leads, run: 1, ..ReplicaRegistration::default() };
            controller.apply(ControllerCommand::Register(ReplicaRegistration {
                log_epoch: 1,
                seen: 1,
                votes: true,
                ..known
            }));
            if number > 0 {
                let version = u64::from(number);
                controller.apply(ControllerCommand::Change {
                    epoch: 1,
                    version,
                    number,
                    id,
                    add: true,
                });
            }
        }
        controller.apply(ControllerCommand::Settle { epoch: 1 });
        controller
    }

    fn set(&self) -> &ReplicaSetState {
        &self.table.sets["s"].set
    }

    fn apply(&mut self, command: ControllerCommand) {
        if matches!(command, ControllerCommand::FailOver { accept_loss: true, .. }) {
            self.liveness.record_loss_accepted("s", self.now_ms);
        }
        let proposal = CommandProposal { set: "s".to_owned(), command };
        self.table.apply(1, &proposal).unwrap();
    }

    fn receive_heartbeats(&mut self, numbers: &[ReplicaNumber]) {
        for number in numbers {
            let leads = u32::from(*number == 0);
            let heartbeat = ReplicaHeartbeat {
                data_dir_id: u64::from(*number) + 10,
                incarnation: 1,
                master_epoch: leads,
                ..self.heartbeats[*number as usize].clone()
            };
            self.liveness.record_heartbeat("s", *number, heartbeat, self.now_ms);
        }
    }

    fn promise(&mut self, number: ReplicaNumber, crashed: bool) {
        let epoch = self.set().election.as_ref().unwrap().epoch;
        let id = u64::from(number) + 10;
        let promise = ElectionPromise { id, log_epoch: 1, crashed, ..ElectionPromise::default() };
        self.apply(ControllerCommand::Promise { epoch, number, promise });
    }

    /// Advances time by up to `ms` with heartbeats from these replicas, and returns the first
    /// action that is due.
    fn advance_until_action(
        &mut self,
        ms: u64,
        live_replicas: &[ReplicaNumber],
    ) -> Option<LeaderAction> {
        for _ in 0..ms / 100 {
            self.now_ms += 100;
            self.receive_heartbeats(live_replicas);
            let due = self.scheduler.due_actions(&self.table, &self.liveness, self.now_ms);
            if let Some(first) = due.into_iter().next() {
                return Some(first);
            }
        }
        None
    }

    fn call_election(&mut self) {
        let ReplicaSetState { epoch, version, .. } = *self.set();
        self.apply(ControllerCommand::Call {
            epoch,
            version,
            leaving: None,
            is_cut_off: false,
            forbids_loss: false,
        });
    }
}

fn chosen_replicas(action: Option<LeaderAction>) -> Vec<ReplicaNumber> {
    match action {
        Some(LeaderAction::Propose(CommandProposal {
            command: ControllerCommand::Choose { present, .. },
            ..
        })) => present.into_iter().collect(),
        other => panic!("nobody is chosen: {other:?}"),
    }
}

#[test]
fn a_silent_master_is_suspected_if_another_replica_is_eligible() {
    let mut controller = TestController::new();
    assert_eq!(controller.advance_until_action(2_000, &[0, 1, 2]), None);
    assert_eq!(controller.advance_until_action(2_000, &[0]), None, "slaves may come and go");
    assert_eq!(controller.advance_until_action(2_000, &[]), None, "nobody could lead");
    let action = controller.advance_until_action(2_000, &[1]);
    assert!(
        matches!(action, Some(LeaderAction::SuspectMaster(ElectedMaster { number: 0, run: 1 }, _))),
        "{action:?}"
    );
}

#[test]
fn a_master_that_returns_with_an_empty_disk_is_replaced() {
    let mut controller = TestController::new();
    let lost = ReplicaRegistration {
        number: 0,
        id: 99,
        run: 2,
        votes: true,
        ..ReplicaRegistration::default()
    };
    controller.apply(ControllerCommand::Register(lost));
    controller.now_ms += 5_000;
    let heartbeat =
        ReplicaHeartbeat { data_dir_id: 99, incarnation: 2, ..ReplicaHeartbeat::default() };
    controller.liveness.record_heartbeat("s", 0, heartbeat, controller.now_ms);
    let action = controller.advance_until_action(100, &[1]);
    assert!(
        matches!(action, Some(LeaderAction::SuspectMaster(ElectedMaster { number: 0, run: 1 }, _))),
        "{action:?}"
    );
}

#[test]
fn an_elected_master_is_replaced_only_when_its_recovery_stalls() {
    let mut controller = TestController::new();
    controller.call_election();
    controller.promise(1, false);
    controller.promise(2, false);
    let Some(LeaderAction::Propose(CommandProposal { command, .. })) =
        controller.advance_until_action(100, &[1, 2])
    else {
        panic!("one is chosen")
    };
    controller.apply(command);
    for _ in 0..10 {
        controller.receive_heartbeats(&[1]);
        assert_eq!(controller.advance_until_action(RECOVERY_SILENCE_MS - 200, &[2]), None);
    }
    assert!(matches!(
        controller.advance_until_action(1_000, &[2]),
        Some(LeaderAction::SuspectMaster(ElectedMaster { number: 1, .. }, _))
    ));
}

#[test]
fn an_election_waits_for_members_that_are_connected() {
    let mut controller = TestController::new();
    controller.call_election();
    assert_eq!(controller.advance_until_action(2_000, &[1, 2]), None, "nobody has promised");
    controller.promise(1, false);
    assert_eq!(controller.advance_until_action(500, &[1, 2]), None);
    controller.promise(2, false);
    assert_eq!(chosen_replicas(controller.advance_until_action(100, &[1, 2])), [1, 2]);

    let mut controller = TestController::new();
    controller.call_election();
    controller.promise(1, false);
    assert_eq!(
        chosen_replicas(controller.advance_until_action(100, &[1])),
        [1],
        "the others are offline"
    );

    let mut controller = TestController::new();
    controller.call_election();
    controller.promise(1, false);
    assert_eq!(controller.advance_until_action(500, &[1, 2]), None);
    assert_eq!(
        chosen_replicas(controller.advance_until_action(300, &[1, 2])),
        [1],
        "the other one does not answer"
    );
}

#[test]
fn after_all_members_died_the_first_to_return_waits_for_the_others() {
    let mut controller = TestController::new();
    controller.call_election();
    controller.promise(1, true);
    assert_eq!(controller.advance_until_action(9_900, &[1]), None);
    assert_eq!(chosen_replicas(controller.advance_until_action(300, &[1])), [1]);
    controller.promise(0, true);
    controller.promise(2, true);
    controller.scheduler.reset();
    assert_eq!(
        chosen_replicas(controller.advance_until_action(100, &[0, 1, 2])),
        [0, 1, 2],
        "all are back"
    );
}

#[test]
fn what_a_master_reports_is_recorded_once() {
    let mut controller = TestController::new();
    let id = controller.set().in_sync[&0].id;
    let heartbeat = ReplicaHeartbeat {
        data_dir_id: id,
        incarnation: 1,
        master_epoch: 1,
        members_with_epoch_start: vec![0, 1, 7],
        ..ReplicaHeartbeat::default()
    };
    controller.liveness.record_heartbeat("s", 0, heartbeat.clone(), controller.now_ms);
    // Members that joined in this epoch are known to have its first unit.
    assert_eq!(
        controller.scheduler.due_actions(
            &controller.table,
            &controller.liveness,
            controller.now_ms
        ),
        []
    );
    let alone = ReplicaHeartbeat { master_epoch: 2, began_without_controller: true, ..heartbeat };
    controller.liveness.record_heartbeat("s", 0, alone, controller.now_ms);
    let due = controller.scheduler.due_actions(
        &controller.table,
        &controller.liveness,
        controller.now_ms,
    );
    let [LeaderAction::Propose(CommandProposal { command, .. })] = &due[..] else {
        panic!("{due:?}")
    };
    assert_eq!(*command, ControllerCommand::Alone { epoch: 1, led: 2, number: 0, id, run: 1 });
    controller.apply(command.clone());
    assert_eq!(
        controller.scheduler.due_actions(
            &controller.table,
            &controller.liveness,
            controller.now_ms
        ),
        []
    );
}

#[test]
fn an_adoption_can_be_disputed_for_a_while() {
    let mut controller = TestController::new();
    controller.table.sets.get_mut("s").unwrap().set.settled = false;
    assert_eq!(controller.advance_until_action(2_900, &[0, 1, 2]), None);
    let settle =
        CommandProposal { set: "s".to_owned(), command: ControllerCommand::Settle { epoch: 1 } };
    assert_eq!(
        controller.advance_until_action(300, &[0, 1, 2]),
        Some(LeaderAction::Propose(settle))
    );
}
