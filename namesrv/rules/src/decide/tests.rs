//! Each rule of a set by itself. `tests/model.rs` has all courses of the usual ones.

use super::*;

/// A broker whose log has one epoch. Its id is 10 + its number, and this is its first run.
fn broker(number: Number, claims: bool) -> Registration {
    let (id, address) = (u64::from(number) + 10, format!("b{number}:1"));
    let known = Registration { number, id, address, claims, ..Registration::default() };
    Registration { run: 1, log_epoch: 1, seen: 1, votes: true, ..known }
}

/// Replica 0 leads epoch 1, and these are in sync too.
fn led_by_0(others: &[Number]) -> BrokerSet {
    let mut set = BrokerSet::default();
    set.register(&Registration { leads: 1, ..broker(0, true) }).unwrap();
    set.apply(&Command::Settle { epoch: 1 }).unwrap();
    for number in others {
        set.register(&broker(*number, false)).unwrap();
        change(&mut set, *number, true).unwrap();
    }
    set
}

fn change(set: &mut BrokerSet, number: Number, add: bool) -> Result<(), Refused> {
    let (epoch, version, id) = (set.epoch, set.version, u64::from(number) + 10);
    set.apply(&Command::Change { epoch, version, number, id, add })
}

fn call(set: &mut BrokerSet, leaving: Option<Number>) -> Result<(), Refused> {
    let (epoch, version) = (set.epoch, set.version);
    set.apply(&Command::Call { epoch, version, leaving, is_cut_off: false, forbids_loss: false })
}

fn fail_over(set: &mut BrokerSet, to: Option<Number>, accept_loss: bool) -> Result<(), Refused> {
    let (epoch, version) = (set.epoch, set.version);
    set.apply(&Command::FailOver { epoch, version, to, accept_loss })
}

fn said(number: Number, log_epoch: u32, length: u64) -> Promise {
    Promise { id: u64::from(number) + 10, log_epoch, length, ..Promise::default() }
}

fn promise(set: &mut BrokerSet, number: Number, promise: Promise) -> Result<(), Refused> {
    let epoch = set.election.as_ref().map_or(0, |election| election.epoch);
    set.apply(&Command::Promise { epoch, number, promise })
}

fn choose(set: &mut BrokerSet, present: &[Number]) -> Result<Number, Refused> {
    let epoch = set.election.as_ref().map_or(0, |election| election.epoch);
    set.apply(&Command::Choose { epoch, present: present.iter().copied().collect() })?;
    Ok(set.master.unwrap().number)
}

#[track_caller]
fn refused(result: Result<(), Refused>, part: &str) {
    let text = result.unwrap_err().to_string();
    assert!(text.contains(part), "{text}");
}

#[test]
fn a_master_that_runs_keeps_its_epoch_and_one_that_starts_is_elected() {
    let set = led_by_0(&[]);
    assert_eq!((set.epoch, set.version), (1, 1));
    assert_eq!(set.master, Some(Master { number: 0, run: 1 }));
    let mut set = BrokerSet::default();
    set.register(&broker(1, false)).unwrap();
    assert!(set.election.is_none(), "a slave alone leads nothing");
    set.register(&Registration { seen: 7, ..broker(0, true) }).unwrap();
    assert_eq!(set.election.as_ref().unwrap().epoch, 8);
    promise(&mut set, 0, said(0, 1, 5)).unwrap();
    refused(promise(&mut set, 1, said(1, 1, 9)), "not in sync");
    assert_eq!(choose(&mut set, &[0]), Ok(0));
    assert_eq!(set.epoch, 8);
}

#[test]
fn a_master_alone_leads_with_restored_data_if_messages_may_be_lost() {
    let mut set = led_by_0(&[]);
    let restored = Registration { id: 99, run: 2, ..broker(0, true) };
    set.register(&restored).unwrap();
    refused(fail_over(&mut set, None, false), "add --accept-loss");
    fail_over(&mut set, None, true).unwrap();
    promise(&mut set, 0, Promise { id: 99, ..said(0, 1, 5) }).unwrap();
    assert_eq!(choose(&mut set, &[0]), Ok(0));
}

#[test]
fn a_master_that_was_to_be_replaced_stays_if_the_others_have_lost_their_disks() {
    let mut set = led_by_0(&[1]);
    fail_over(&mut set, None, false).unwrap();
    promise(&mut set, 0, said(0, 1, 50)).unwrap();
    assert!(choose(&mut set, &[0]).is_err(), "replica 1 may come");
    set.register(&Registration { id: 99, run: 2, log_epoch: 0, ..broker(1, false) }).unwrap();
    assert_eq!(choose(&mut set, &[0]), Ok(0));
}

#[test]
fn two_masters_that_claim_a_set_are_both_refused_until_one_is_chosen() {
    let mut set = BrokerSet::default();
    set.register(&Registration { leads: 1, ..broker(0, true) }).unwrap();
    let empty = Registration { log_epoch: 0, seen: 0, ..broker(2, true) };
    set.register(&empty).unwrap();
    assert!(set.rivals.is_empty(), "an empty broker disputes nothing");
    let same = Registration { id: 99, ..broker(0, true) };
    refused(set.register(&same), "another broker_id");
    set.register(&broker(1, true)).unwrap();
    assert!(set.rivals.iter().eq(&[0, 1]) && set.master.is_none());
    refused(change(&mut set, 2, true), "failover SET --to N");
    refused(call(&mut set, None), "both claim");
    refused(fail_over(&mut set, None, false), "both claim");
    fail_over(&mut set, Some(1), false).unwrap();
    refused(promise(&mut set, 0, said(0, 1, 9)), "not in sync");
    promise(&mut set, 1, said(1, 1, 5)).unwrap();
    assert_eq!(choose(&mut set, &[0, 1]), Ok(1));
    // From now on a second master is only a replica that has to follow.
    set.register(&Registration { leads: 1, ..broker(0, true) }).unwrap();
    assert!(set.rivals.is_empty() && set.master.unwrap().number == 1);
}

#[test]
fn the_longest_undamaged_log_of_a_member_wins() {
    let mut set = led_by_0(&[1, 2, 3]);
    set.register(&broker(4, false)).unwrap();
    call(&mut set, None).unwrap();
    refused(change(&mut set, 1, false), "being assigned");
    promise(&mut set, 1, said(1, 1, 50)).unwrap();
    promise(&mut set, 2, said(2, 1, 70)).unwrap();
    promise(&mut set, 3, Promise { damaged: true, ..said(3, 1, 90) }).unwrap();
    refused(promise(&mut set, 4, said(4, 1, 99)), "not in sync");
    assert_eq!(choose(&mut set, &[1, 2, 3]), Ok(2));
    assert!(set.in_sync.keys().eq(&[1, 2, 3]), "the old master is out");
    assert_eq!((set.epoch, set.version, set.loss_accepted), (2, 5, false));
}

#[test]
fn a_newer_epoch_counts_more_than_a_longer_tail_of_an_old_one() {
    let mut set = led_by_0(&[1]);
    call(&mut set, None).unwrap();
    promise(&mut set, 0, said(0, 1, 50)).unwrap();
    promise(&mut set, 1, said(1, 1, 40)).unwrap();
    assert_eq!(choose(&mut set, &[0, 1]), Ok(0));
    call(&mut set, None).unwrap();
    promise(&mut set, 0, said(0, 2, 60)).unwrap();
    promise(&mut set, 1, said(1, 1, 90)).unwrap();
    assert_eq!(choose(&mut set, &[0, 1]), Ok(0));
}

#[test]
fn a_replaced_disk_and_an_old_copy_of_a_disk_do_not_count() {
    let mut set = led_by_0(&[1, 2, 3]);
    let version = set.version;
    set.apply(&Command::Reached { epoch: 1, version, numbers: [2].into(), watermarks: Vec::new() })
        .unwrap();
    set.register(&Registration { id: 99, ..broker(1, false) }).unwrap();
    call(&mut set, None).unwrap();
    promise(&mut set, 1, Promise { id: 99, ..said(1, 1, 900) }).unwrap();
    promise(&mut set, 2, said(2, 0, 900)).unwrap();
    promise(&mut set, 3, Promise { outdated: true, ..said(3, 1, 900) }).unwrap();
    refused(choose(&mut set, &[1, 2, 3]).map(|_| ()), "no replica that can be the master");
    assert_eq!(set.in_sync.len(), 4, "the old disks may come back");
    set.register(&Registration { run: 2, ..broker(1, false) }).unwrap();
    promise(&mut set, 1, said(1, 1, 5)).unwrap();
    assert_eq!(choose(&mut set, &[1, 2, 3]), Ok(1));
}

#[test]
fn a_master_that_was_replaced_disputes_nothing() {
    let mut set = led_by_0(&[1]);
    set.settled = false;
    call(&mut set, None).unwrap();
    promise(&mut set, 1, said(1, 1, 5)).unwrap();
    assert_eq!(choose(&mut set, &[1]), Ok(1));
    set.register(&Registration { run: 2, ..broker(0, true) }).unwrap();
    assert!(set.rivals.is_empty() && set.election.is_none());
}

#[test]
fn a_master_that_restarts_is_elected_again_or_replaced() {
    let mut set = led_by_0(&[1]);
    set.register(&broker(0, true)).unwrap();
    assert!(set.election.is_none(), "the same run only connected again");
    set.register(&Registration { run: 2, ..broker(0, true) }).unwrap();
    promise(&mut set, 0, said(0, 1, 5)).unwrap();
    promise(&mut set, 1, said(1, 1, 5)).unwrap();
    assert_eq!(choose(&mut set, &[0, 1]), Ok(0));
    assert_eq!(set.master, Some(Master { number: 0, run: 2 }));
}

#[test]
fn a_master_that_leaves_is_replaced_and_stays_in_sync() {
    let mut set = led_by_0(&[]);
    refused(call(&mut set, Some(0)), "no other replica is in sync");
    let mut set = led_by_0(&[1]);
    call(&mut set, Some(0)).unwrap();
    promise(&mut set, 0, said(0, 1, 90)).unwrap();
    refused(choose(&mut set, &[0]).map(|_| ()), "no replica that can be the master");
    promise(&mut set, 1, said(1, 1, 80)).unwrap();
    assert_eq!(choose(&mut set, &[0, 1]), Ok(1));
    assert!(set.in_sync.keys().eq(&[0, 1]));
}

#[test]
fn an_operator_chooses_and_may_accept_a_loss() {
    let mut set = led_by_0(&[1]);
    set.register(&broker(2, false)).unwrap();
    refused(fail_over(&mut set, Some(7), true), "no replica 7");
    refused(fail_over(&mut set, Some(0), false), "already the master");
    refused(fail_over(&mut set, Some(2), false), "--accept-loss");
    fail_over(&mut set, Some(1), false).unwrap();
    promise(&mut set, 0, said(0, 1, 90)).unwrap();
    promise(&mut set, 1, said(1, 1, 80)).unwrap();
    assert_eq!(choose(&mut set, &[0, 1]), Ok(1));
    fail_over(&mut set, Some(2), true).unwrap();
    promise(&mut set, 2, said(2, 1, 10)).unwrap();
    assert_eq!(choose(&mut set, &[2]), Ok(2));
    assert!(set.loss_accepted && set.in_sync.keys().eq(&[2]));
}

#[test]
fn a_master_whose_disk_was_replaced_leads_again_only_with_a_loss() {
    let mut set = led_by_0(&[]);
    set.register(&Registration { id: 77, run: 2, ..broker(0, false) }).unwrap();
    refused(fail_over(&mut set, Some(0), false), "--accept-loss");
    fail_over(&mut set, Some(0), true).unwrap();
    promise(&mut set, 0, Promise { id: 77, log_epoch: 1, length: 5, ..Promise::default() })
        .unwrap();
    assert_eq!(choose(&mut set, &[0]), Ok(0));
    assert!(set.loss_accepted);
}

#[test]
fn a_loss_is_accepted_only_if_no_member_can_lead() {
    let mut set = led_by_0(&[1]);
    set.register(&broker(2, false)).unwrap();
    fail_over(&mut set, None, true).unwrap();
    promise(&mut set, 2, said(2, 1, 99)).unwrap();
    promise(&mut set, 1, said(1, 1, 10)).unwrap();
    assert_eq!(choose(&mut set, &[1, 2]), Ok(1));
    assert!(!set.loss_accepted && set.in_sync.keys().eq(&[1]));
}

#[test]
fn one_that_an_operator_names_leads_although_members_could() {
    let mut set = led_by_0(&[1]);
    set.register(&broker(2, false)).unwrap();
    fail_over(&mut set, Some(2), true).unwrap();
    promise(&mut set, 1, said(1, 1, 99)).unwrap();
    promise(&mut set, 2, said(2, 1, 10)).unwrap();
    assert_eq!(choose(&mut set, &[1, 2]), Ok(2));
    assert!(set.loss_accepted && set.in_sync.keys().eq(&[2]));
}

#[test]
fn what_a_master_did_alone_is_taken_over() {
    let mut set = led_by_0(&[1]);
    call(&mut set, None).unwrap();
    promise(&mut set, 1, said(1, 1, 80)).unwrap();
    let alone = Command::Alone { epoch: 1, led: 2, number: 0, id: 10, run: 1 };
    set.apply(&alone).unwrap();
    assert!(set.in_sync.keys().eq(&[0]) && set.epoch == 2);
    refused(choose(&mut set, &[1]).map(|_| ()), "ask for its entry");
    refused(set.apply(&alone), "ask for its entry");
    let not_master = Command::Alone { epoch: 2, led: 3, number: 1, id: 11, run: 1 };
    refused(set.apply(&not_master), "cannot have been the sole master");
}

#[test]
fn late_requests_and_impossible_changes_are_refused_and_change_nothing() {
    let mut set = led_by_0(&[1]);
    let before = set.clone();
    let late = Command::Change { epoch: 1, version: 1, number: 1, id: 11, add: false };
    refused(set.apply(&late), "the replica set is at epoch 1 and version 2");
    refused(change(&mut set, 0, false), "is the master");
    refused(change(&mut set, 1, true), "already");
    refused(change(&mut set, 2, false), "not in the in-sync set");
    refused(change(&mut set, 2, true), "has not registered");
    refused(
        set.apply(&Command::Register(Registration { seen: 1 << 24, ..broker(2, false) })),
        "stay below",
    );
    assert_eq!(set, before);
    set.register(&Registration { votes: false, ..broker(2, false) }).unwrap();
    refused(change(&mut set, 2, true), "replica_votes");
    for number in 3..16 {
        set.register(&broker(number, false)).unwrap();
    }
    refused(set.register(&broker(16, false)), "16 replicas; that is the limit");
}

#[test]
fn an_epoch_is_above_every_promise_that_was_given() {
    let mut set = led_by_0(&[1]);
    call(&mut set, None).unwrap();
    promise(&mut set, 0, said(0, 1, 5)).unwrap();
    set.register(&Registration { run: 2, seen: 9, ..broker(1, false) }).unwrap();
    let election = set.election.as_ref().unwrap();
    assert!(election.epoch == 10 && election.promises.is_empty());
}

#[test]
fn no_epoch_is_assigned_that_a_master_began_by_itself() {
    let mut set = led_by_0(&[]);
    set.register(&Registration { run: 2, seen: 2, begun: 2, leads: 2, ..broker(0, true) }).unwrap();
    assert_eq!(set.election.as_ref().unwrap().epoch, 3);
    // It started once more without the controller, and led epoch 3.
    set.register(&Registration { run: 3, seen: 3, begun: 3, ..broker(0, true) }).unwrap();
    assert_eq!(set.election.as_ref().unwrap().epoch, 4);
    set.register(&Registration { run: 3, seen: 4, begun: 3, ..broker(0, true) }).unwrap();
    assert_eq!(set.election.as_ref().unwrap().epoch, 4, "it has promised this one");
}

#[test]
fn a_late_request_to_be_replaced_does_not_bar_a_master_that_started_again() {
    let mut set = led_by_0(&[1]);
    call(&mut set, Some(0)).unwrap();
    assert_eq!(set.election.as_ref().unwrap().leaving, Some(0));
    set.register(&Registration { run: 2, ..broker(0, true) }).unwrap();
    call(&mut set, Some(0)).unwrap();
    promise(&mut set, 0, said(0, 1, 5)).unwrap();
    assert_eq!(choose(&mut set, &[0]), Ok(0));
}

#[test]
fn a_replica_that_is_not_in_sync_can_be_forgotten() {
    let mut set = led_by_0(&[1, 2]);
    refused(set.apply(&Command::Forget { number: Some(2) }), "replica 2 is in sync");
    change(&mut set, 2, false).unwrap();
    set.apply(&Command::Forget { number: Some(2) }).unwrap();
    assert_eq!(set.replicas.keys().copied().collect::<Vec<_>>(), [0, 1]);
    refused(set.apply(&Command::Forget { number: Some(2) }), "no replica 2");
    call(&mut set, None).unwrap();
    refused(set.apply(&Command::Forget { number: Some(1) }), "is being assigned");
}

#[test]
fn an_adopted_master_gets_a_new_epoch_if_a_slave_has_promised_one() {
    let master = Registration { leads: 1, begun: 1, ..broker(0, true) };
    let slave = Registration { begun: 1, seen: 2, ..broker(1, false) };
    for order in [[&master, &slave], [&slave, &master]] {
        let mut set = BrokerSet::default();
        order.into_iter().for_each(|one| set.register(one).unwrap());
        assert_eq!(set.election.map(|election| election.epoch), Some(3));
    }
}

#[test]
fn a_former_master_that_has_had_elections_is_no_rival() {
    for (roster, is_disputed) in [(BTreeSet::new(), true), (BTreeSet::from([0, 1]), false)] {
        let mut set = BrokerSet::default();
        set.register(&Registration { leads: 2, seen: 2, ..broker(1, false) }).unwrap();
        set.register(&Registration { roster, ..broker(0, true) }).unwrap();
        assert_eq!(!set.rivals.is_empty(), is_disputed);
    }
}
