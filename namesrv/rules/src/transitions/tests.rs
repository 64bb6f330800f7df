//! Unit tests of each state transition. `tests/model.rs` explores all sequences of the common ones.

use super::*;

/// A broker whose log has one epoch. Its id is 10 + its number, and this is its first incarnation.
fn registration(number: ReplicaNumber, claims: bool) -> ReplicaRegistration {
    let id = u64::from(number) + 10;
    let address = format!("b{number}:1");
    let known =
        ReplicaRegistration { number, id, address, claims, ..ReplicaRegistration::default() };
    ReplicaRegistration { run: 1, log_epoch: 1, seen: 1, votes: true, ..known }
}

/// A replica set with replica 0 as master of epoch 1, and `others` in sync.
fn set_with_master_0(others: &[ReplicaNumber]) -> ReplicaSetState {
    let mut set = ReplicaSetState::default();
    set.register(&ReplicaRegistration { leads: 1, ..registration(0, true) }).unwrap();
    set.apply(&ControllerCommand::Settle { epoch: 1 }).unwrap();
    for number in others {
        set.register(&registration(*number, false)).unwrap();
        change_in_sync(&mut set, *number, true).unwrap();
    }
    set
}

fn change_in_sync(
    set: &mut ReplicaSetState,
    number: ReplicaNumber,
    add: bool,
) -> Result<(), CommandRejection> {
    let epoch = set.epoch;
    let version = set.version;
    let id = u64::from(number) + 10;
    set.apply(&ControllerCommand::Change { epoch, version, number, id, add })
}

fn call_election(
    set: &mut ReplicaSetState,
    leaving: Option<ReplicaNumber>,
) -> Result<(), CommandRejection> {
    let epoch = set.epoch;
    let version = set.version;
    set.apply(&ControllerCommand::Call {
        epoch,
        version,
        leaving,
        is_cut_off: false,
        forbids_loss: false,
    })
}

fn fail_over(
    set: &mut ReplicaSetState,
    to: Option<ReplicaNumber>,
    accept_loss: bool,
) -> Result<(), CommandRejection> {
    let epoch = set.epoch;
    let version = set.version;
    set.apply(&ControllerCommand::FailOver { epoch, version, to, accept_loss })
}

fn promise_with_log(number: ReplicaNumber, log_epoch: u32, length: u64) -> ElectionPromise {
    ElectionPromise { id: u64::from(number) + 10, log_epoch, length, ..ElectionPromise::default() }
}

fn promise(
    set: &mut ReplicaSetState,
    number: ReplicaNumber,
    promise: ElectionPromise,
) -> Result<(), CommandRejection> {
    let epoch = set.election.as_ref().map_or(0, |election| election.epoch);
    set.apply(&ControllerCommand::Promise { epoch, number, promise })
}

fn elect_master(
    set: &mut ReplicaSetState,
    present: &[ReplicaNumber],
) -> Result<ReplicaNumber, CommandRejection> {
    let epoch = set.election.as_ref().map_or(0, |election| election.epoch);
    set.apply(&ControllerCommand::Choose { epoch, present: present.iter().copied().collect() })?;
    Ok(set.master.unwrap().number)
}

#[track_caller]
fn assert_rejected(result: Result<(), CommandRejection>, part: &str) {
    let text = result.unwrap_err().to_string();
    assert!(text.contains(part), "{text}");
}

#[test]
fn a_master_that_runs_keeps_its_epoch_and_one_that_starts_is_elected() {
    let set = set_with_master_0(&[]);
    assert_eq!((set.epoch, set.version), (1, 1));
    assert_eq!(set.master, Some(ElectedMaster { number: 0, run: 1 }));
    let mut set = ReplicaSetState::default();
    set.register(&registration(1, false)).unwrap();
    assert!(set.election.is_none(), "a slave alone leads nothing");
    set.register(&ReplicaRegistration { seen: 7, ..registration(0, true) }).unwrap();
    assert_eq!(set.election.as_ref().unwrap().epoch, 8);
    promise(&mut set, 0, promise_with_log(0, 1, 5)).unwrap();
    assert_rejected(promise(&mut set, 1, promise_with_log(1, 1, 9)), "not in sync");
    assert_eq!(elect_master(&mut set, &[0]), Ok(0));
    assert_eq!(set.epoch, 8);
}

#[test]
fn a_sole_master_with_restored_data_is_elected_only_if_loss_is_accepted() {
    let mut set = set_with_master_0(&[]);
    let restored = ReplicaRegistration { id: 99, run: 2, ..registration(0, true) };
    set.register(&restored).unwrap();
    assert_rejected(fail_over(&mut set, None, false), "add --accept-loss");
    fail_over(&mut set, None, true).unwrap();
    promise(&mut set, 0, ElectionPromise { id: 99, ..promise_with_log(0, 1, 5) }).unwrap();
    assert_eq!(elect_master(&mut set, &[0]), Ok(0));
}

#[test]
fn a_master_that_was_to_be_replaced_stays_if_the_others_have_lost_their_disks() {
    let mut set = set_with_master_0(&[1]);
    fail_over(&mut set, None, false).unwrap();
    promise(&mut set, 0, promise_with_log(0, 1, 50)).unwrap();
    assert!(elect_master(&mut set, &[0]).is_err(), "replica 1 may come");
    set.register(&ReplicaRegistration { id: 99, run: 2, log_epoch: 0, ..registration(1, false) })
        .unwrap();
    assert_eq!(elect_master(&mut set, &[0]), Ok(0));
}

#[test]
fn two_masters_that_claim_a_set_are_both_refused_until_one_is_chosen() {
    let mut set = ReplicaSetState::default();
    set.register(&ReplicaRegistration { leads: 1, ..registration(0, true) }).unwrap();
    let empty = ReplicaRegistration { log_epoch: 0, seen: 0, ..registration(2, true) };
    set.register(&empty).unwrap();
    assert!(set.rivals.is_empty(), "an empty broker disputes nothing");
    let same = ReplicaRegistration { id: 99, ..registration(0, true) };
    assert_rejected(set.register(&same), "another broker_id");
    set.register(&registration(1, true)).unwrap();
    assert!(set.rivals.iter().eq(&[0, 1]) && set.master.is_none());
    assert_rejected(change_in_sync(&mut set, 2, true), "failover SET --to N");
    assert_rejected(call_election(&mut set, None), "both claim");
    assert_rejected(fail_over(&mut set, None, false), "both claim");
    fail_over(&mut set, Some(1), false).unwrap();
    assert_rejected(promise(&mut set, 0, promise_with_log(0, 1, 9)), "not in sync");
    promise(&mut set, 1, promise_with_log(1, 1, 5)).unwrap();
    assert_eq!(elect_master(&mut set, &[0, 1]), Ok(1));
    // From now on a second master is only a replica that has to follow.
    set.register(&ReplicaRegistration { leads: 1, ..registration(0, true) }).unwrap();
    assert!(set.rivals.is_empty() && set.master.unwrap().number == 1);
}

#[test]
fn the_member_with_the_longest_intact_log_wins() {
    let mut set = set_with_master_0(&[1, 2, 3]);
    set.register(&registration(4, false)).unwrap();
    call_election(&mut set, None).unwrap();
    assert_rejected(change_in_sync(&mut set, 1, false), "being assigned");
    promise(&mut set, 1, promise_with_log(1, 1, 50)).unwrap();
    promise(&mut set, 2, promise_with_log(2, 1, 70)).unwrap();
    promise(&mut set, 3, ElectionPromise { damaged: true, ..promise_with_log(3, 1, 90) }).unwrap();
    assert_rejected(promise(&mut set, 4, promise_with_log(4, 1, 99)), "not in sync");
    assert_eq!(elect_master(&mut set, &[1, 2, 3]), Ok(2));
    assert!(set.in_sync.keys().eq(&[1, 2, 3]), "the old master is out");
    assert_eq!((set.epoch, set.version, set.loss_accepted), (2, 5, false));
}

#[test]
fn a_newer_epoch_counts_more_than_a_longer_tail_of_an_old_one() {
    let mut set = set_with_master_0(&[1]);
    call_election(&mut set, None).unwrap();
    promise(&mut set, 0, promise_with_log(0, 1, 50)).unwrap();
    promise(&mut set, 1, promise_with_log(1, 1, 40)).unwrap();
    assert_eq!(elect_master(&mut set, &[0, 1]), Ok(0));
    call_election(&mut set, None).unwrap();
    promise(&mut set, 0, promise_with_log(0, 2, 60)).unwrap();
    promise(&mut set, 1, promise_with_log(1, 1, 90)).unwrap();
    assert_eq!(elect_master(&mut set, &[0, 1]), Ok(0));
}

#[test]
fn a_replaced_disk_and_an_old_copy_of_a_disk_do_not_count() {
    let mut set = set_with_master_0(&[1, 2, 3]);
    let version = set.version;
    set.apply(&ControllerCommand::Reached {
        epoch: 1,
        version,
        numbers: [2].into(),
        watermarks: Vec::new(),
    })
    .unwrap();
    set.register(&ReplicaRegistration { id: 99, ..registration(1, false) }).unwrap();
    call_election(&mut set, None).unwrap();
    promise(&mut set, 1, ElectionPromise { id: 99, ..promise_with_log(1, 1, 900) }).unwrap();
    promise(&mut set, 2, promise_with_log(2, 0, 900)).unwrap();
    promise(&mut set, 3, ElectionPromise { outdated: true, ..promise_with_log(3, 1, 900) })
        .unwrap();
    assert_rejected(
        elect_master(&mut set, &[1, 2, 3]).map(|_| ()),
        "no replica that can be the master",
    );
    assert_eq!(set.in_sync.len(), 4, "the old disks may come back");
    set.register(&ReplicaRegistration { run: 2, ..registration(1, false) }).unwrap();
    promise(&mut set, 1, promise_with_log(1, 1, 5)).unwrap();
    assert_eq!(elect_master(&mut set, &[1, 2, 3]), Ok(1));
}

#[test]
fn a_master_that_was_replaced_disputes_nothing() {
    let mut set = set_with_master_0(&[1]);
    set.settled = false;
    call_election(&mut set, None).unwrap();
    promise(&mut set, 1, promise_with_log(1, 1, 5)).unwrap();
    assert_eq!(elect_master(&mut set, &[1]), Ok(1));
    set.register(&ReplicaRegistration { run: 2, ..registration(0, true) }).unwrap();
    assert!(set.rivals.is_empty() && set.election.is_none());
}

#[test]
fn a_master_that_restarts_is_elected_again_or_replaced() {
    let mut set = set_with_master_0(&[1]);
    set.register(&registration(0, true)).unwrap();
    assert!(set.election.is_none(), "the same run only connected again");
    set.register(&ReplicaRegistration { run: 2, ..registration(0, true) }).unwrap();
    promise(&mut set, 0, promise_with_log(0, 1, 5)).unwrap();
    promise(&mut set, 1, promise_with_log(1, 1, 5)).unwrap();
    assert_eq!(elect_master(&mut set, &[0, 1]), Ok(0));
    assert_eq!(set.master, Some(ElectedMaster { number: 0, run: 2 }));
}

#[test]
fn a_master_that_leaves_is_replaced_and_stays_in_sync() {
    let mut set = set_with_master_0(&[]);
    assert_rejected(call_election(&mut set, Some(0)), "no other replica is in sync");
    let mut set = set_with_master_0(&[1]);
    call_election(&mut set, Some(0)).unwrap();
    promise(&mut set, 0, promise_with_log(0, 1, 90)).unwrap();
    assert_rejected(elect_master(&mut set, &[0]).map(|_| ()), "no replica that can be the master");
    promise(&mut set, 1, promise_with_log(1, 1, 80)).unwrap();
    assert_eq!(elect_master(&mut set, &[0, 1]), Ok(1));
    assert!(set.in_sync.keys().eq(&[0, 1]));
}

#[test]
fn an_operator_chooses_and_may_accept_a_loss() {
    let mut set = set_with_master_0(&[1]);
    set.register(&registration(2, false)).unwrap();
    assert_rejected(fail_over(&mut set, Some(7), true), "no replica 7");
    assert_rejected(fail_over(&mut set, Some(0), false), "already the master");
    assert_rejected(fail_over(&mut set, Some(2), false), "--accept-loss");
    fail_over(&mut set, Some(1), false).unwrap();
    promise(&mut set, 0, promise_with_log(0, 1, 90)).unwrap();
    promise(&mut set, 1, promise_with_log(1, 1, 80)).unwrap();
    assert_eq!(elect_master(&mut set, &[0, 1]), Ok(1));
    fail_over(&mut set, Some(2), true).unwrap();
    promise(&mut set, 2, promise_with_log(2, 1, 10)).unwrap();
    assert_eq!(elect_master(&mut set, &[2]), Ok(2));
    assert!(set.loss_accepted && set.in_sync.keys().eq(&[2]));
}

#[test]
fn a_master_with_a_replaced_disk_is_reelected_only_if_loss_is_accepted() {
    let mut set = set_with_master_0(&[]);
    set.register(&ReplicaRegistration { id: 77, run: 2, ..registration(0, false) }).unwrap();
    assert_rejected(fail_over(&mut set, Some(0), false), "--accept-loss");
    fail_over(&mut set, Some(0), true).unwrap();
    promise(
        &mut set,
        0,
        ElectionPromise { id: 77, log_epoch: 1, length: 5, ..ElectionPromise::default() },
    )
    .unwrap();
    assert_eq!(elect_master(&mut set, &[0]), Ok(0));
    assert!(set.loss_accepted);
}

#[test]
fn a_loss_is_accepted_only_if_no_member_is_eligible() {
    let mut set = set_with_master_0(&[1]);
    set.register(&registration(2, false)).unwrap();
    fail_over(&mut set, None, true).unwrap();
    promise(&mut set, 2, promise_with_log(2, 1, 99)).unwrap();
    promise(&mut set, 1, promise_with_log(1, 1, 10)).unwrap();
    assert_eq!(elect_master(&mut set, &[1, 2]), Ok(1));
    assert!(!set.loss_accepted && set.in_sync.keys().eq(&[1]));
}

#[test]
fn a_replica_named_by_an_operator_wins_over_in_sync_members() {
    let mut set = set_with_master_0(&[1]);
    set.register(&registration(2, false)).unwrap();
    fail_over(&mut set, Some(2), true).unwrap();
    promise(&mut set, 1, promise_with_log(1, 1, 99)).unwrap();
    promise(&mut set, 2, promise_with_log(2, 1, 10)).unwrap();
    assert_eq!(elect_master(&mut set, &[1, 2]), Ok(2));
    assert!(set.loss_accepted && set.in_sync.keys().eq(&[2]));
}

#[test]
fn an_epoch_begun_without_the_controller_is_accepted() {
    let mut set = set_with_master_0(&[1]);
    call_election(&mut set, None).unwrap();
    promise(&mut set, 1, promise_with_log(1, 1, 80)).unwrap();
    let alone = ControllerCommand::Alone { epoch: 1, led: 2, number: 0, id: 10, run: 1 };
    set.apply(&alone).unwrap();
    assert!(set.in_sync.keys().eq(&[0]) && set.epoch == 2);
    assert_rejected(elect_master(&mut set, &[1]).map(|_| ()), "ask for its entry");
    assert_rejected(set.apply(&alone), "ask for its entry");
    let not_master = ControllerCommand::Alone { epoch: 2, led: 3, number: 1, id: 11, run: 1 };
    assert_rejected(set.apply(&not_master), "cannot have been the sole master");
}

#[test]
fn stale_requests_and_impossible_changes_are_rejected_and_change_nothing() {
    let mut set = set_with_master_0(&[1]);
    let before = set.clone();
    let stale = ControllerCommand::Change { epoch: 1, version: 1, number: 1, id: 11, add: false };
    assert_rejected(set.apply(&stale), "the replica set is at epoch 1 and version 2");
    assert_rejected(change_in_sync(&mut set, 0, false), "is the master");
    assert_rejected(change_in_sync(&mut set, 1, true), "already");
    assert_rejected(change_in_sync(&mut set, 2, false), "not in the in-sync set");
    assert_rejected(change_in_sync(&mut set, 2, true), "has not registered");
    assert_rejected(
        set.apply(&ControllerCommand::Register(ReplicaRegistration {
            seen: 1 << 24,
            ..registration(2, false)
        })),
        "stay below",
    );
    assert_eq!(set, before);
    set.register(&ReplicaRegistration { votes: false, ..registration(2, false) }).unwrap();
    assert_rejected(change_in_sync(&mut set, 2, true), "replica_votes");
    for number in 3..16 {
        set.register(&registration(number, false)).unwrap();
    }
    assert_rejected(set.register(&registration(16, false)), "16 replicas; that is the limit");
}

#[test]
fn an_epoch_is_above_every_promise_that_was_given() {
    let mut set = set_with_master_0(&[1]);
    call_election(&mut set, None).unwrap();
    promise(&mut set, 0, promise_with_log(0, 1, 5)).unwrap();
    set.register(&ReplicaRegistration { run: 2, seen: 9, ..registration(1, false) }).unwrap();
    let election = set.election.as_ref().unwrap();
    assert!(election.epoch == 10 && election.promises.is_empty());
}

#[test]
fn no_epoch_is_assigned_that_a_master_began_by_itself() {
    let mut set = set_with_master_0(&[]);
    set.register(&ReplicaRegistration {
        run: 2,
        seen: 2,
        begun: 2,
        leads: 2,
        ..registration(0, true)
    })
    .unwrap();
    assert_eq!(set.election.as_ref().unwrap().epoch, 3);
    // The master restarted without the controller, and began epoch 3.
    set.register(&ReplicaRegistration { run: 3, seen: 3, begun: 3, ..registration(0, true) })
        .unwrap();
    assert_eq!(set.election.as_ref().unwrap().epoch, 4);
    set.register(&ReplicaRegistration { run: 3, seen: 4, begun: 3, ..registration(0, true) })
        .unwrap();
    assert_eq!(set.election.as_ref().unwrap().epoch, 4, "it has promised this one");
}

#[test]
fn a_late_request_to_be_replaced_does_not_bar_a_master_that_started_again() {
    let mut set = set_with_master_0(&[1]);
    call_election(&mut set, Some(0)).unwrap();
    assert_eq!(set.election.as_ref().unwrap().leaving, Some(0));
    set.register(&ReplicaRegistration { run: 2, ..registration(0, true) }).unwrap();
    call_election(&mut set, Some(0)).unwrap();
    promise(&mut set, 0, promise_with_log(0, 1, 5)).unwrap();
    assert_eq!(elect_master(&mut set, &[0]), Ok(0));
}

#[test]
fn a_replica_that_is_not_in_sync_can_be_forgotten() {
    let mut set = set_with_master_0(&[1, 2]);
    assert_rejected(
        set.apply(&ControllerCommand::Forget { number: Some(2) }),
        "replica 2 is in sync",
    );
    change_in_sync(&mut set, 2, false).unwrap();
    set.apply(&ControllerCommand::Forget { number: Some(2) }).unwrap();
    assert_eq!(set.replicas.keys().copied().collect::<Vec<_>>(), [0, 1]);
    assert_rejected(set.apply(&ControllerCommand::Forget { number: Some(2) }), "no replica 2");
    call_election(&mut set, None).unwrap();
    assert_rejected(set.apply(&ControllerCommand::Forget { number: Some(1) }), "is being assigned");
}

#[test]
fn an_adopted_master_gets_a_new_epoch_if_a_slave_has_promised_one() {
    let master = ReplicaRegistration { leads: 1, begun: 1, ..registration(0, true) };
    let slave = ReplicaRegistration { begun: 1, seen: 2, ..registration(1, false) };
    for order in [[&master, &slave], [&slave, &master]] {
        let mut set = ReplicaSetState::default();
        order.into_iter().for_each(|one| set.register(one).unwrap());
        assert_eq!(set.election.map(|election| election.epoch), Some(3));
    }
}

#[test]
fn a_former_master_that_has_had_elections_is_no_rival() {
    for (roster, is_disputed) in [(BTreeSet::new(), true), (BTreeSet::from([0, 1]), false)] {
        let mut set = ReplicaSetState::default();
        set.register(&ReplicaRegistration { leads: 2, seen: 2, ..registration(1, false) }).unwrap();
        set.register(&ReplicaRegistration { roster, ..registration(0, true) }).unwrap();
        assert_eq!(!set.rivals.is_empty(), is_disputed);
    }
}
