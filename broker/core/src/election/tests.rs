//! Tests of a broker's requests to the controller, step by step.

use super::*;
use crate::replicate::view::{HandoverView, SlaveView};

const INCARNATION: u64 = 5;

fn registered_replica(replica: u32, in_sync: bool) -> RegisteredReplica {
    let id = u64::from(replica) + 10;
    let address = format!("host-{replica}:1");
    RegisteredReplica {
        replica_number: replica,
        disk_id: id,
        address,
        in_sync,
        in_sync_with_other_disk: false,
        may_join_in_sync_set: true,
    }
}

fn entry(revision: u64, version: u64, in_sync: &[u32]) -> ReplicaSetEntry {
    let replicas =
        (0..3).map(|replica| registered_replica(replica, in_sync.contains(&replica))).collect();
    ReplicaSetEntry {
        controller_id: 1,
        revision,
        epoch: 4,
        in_sync_version: version,
        master_incarnation: INCARNATION,
        replicas,
        ..ReplicaSetEntry::default()
    }
}

fn view(is_master: bool, in_sync_version: u64, caught_up: &[u32]) -> ShardReplicationView {
    let slave = |replica: &u32| SlaveView {
        replica: *replica,
        id: u64::from(*replica) + 10,
        is_caught_up: true,
    };
    let slaves = caught_up.iter().map(slave).collect();
    let is_open = true;
    let epoch = 4;
    let replica_id = 10;
    let is_quiet = true;
    ShardReplicationView {
        is_open,
        is_master,
        in_sync_version,
        slaves,
        epoch,
        replica_id,
        is_quiescent: is_quiet,
        ..ShardReplicationView::default()
    }
}

fn participant(is_master: bool) -> ElectionParticipant {
    ElectionParticipant::new(
        LocalReplica {
            replica_number: 0,
            incarnation: INCARNATION,
            is_configured_master: true,
            is_master,
            has_had_complete_log: false,
        },
        1_000,
        None,
    )
}

/// The version of the desired in-sync set, and for each slave whether the controller has approved
/// it.
fn in_sync_of(desired: &DesiredRole) -> (u64, Vec<(u32, bool)>) {
    let InSyncSet { version: number, members } = desired.in_sync.clone().unwrap();
    (number, members.iter().map(|m| (m.replica_number, m.is_controller_approved)).collect())
}

#[test]
fn a_slave_joins_at_the_master_first_and_leaves_at_the_controller_first() {
    let mut master = participant(true);
    master.update_entry(entry(1, 1, &[0]));
    // One shard has no caught-up slave yet.
    let desired = master.desired_role(&[view(true, 0, &[1]), view(true, 0, &[])]);
    assert_eq!((in_sync_of(&desired), master.in_sync_change_to_request()), ((1, vec![]), None));
    let both = |number| [view(true, number, &[1]), view(true, number, &[1])];
    assert_eq!(in_sync_of(&master.desired_role(&both(1))), (2, vec![(1, false)]));
    master.desired_role(&[view(true, 2, &[1]), view(true, 1, &[1])]);
    assert_eq!(master.in_sync_change_to_request(), None, "a shard does not wait for it yet");
    master.desired_role(&both(2));
    let joins =
        InSyncChange { epoch: 4, version: 1, replica_number: 1, disk_id: 11, is_joining: true };
    assert_eq!(master.in_sync_change_to_request(), Some(joins));
    // The slave has fallen behind, but the controller may have added it.
    let mut gone = view(true, 2, &[1]);
    gone.slaves[0].is_caught_up = false;
    let gone = [gone, view(true, 2, &[1])];
    assert_eq!(in_sync_of(&master.desired_role(&gone)), (2, vec![(1, false)]));
    assert_eq!(master.in_sync_change_to_request(), Some(joins));
    master.update_entry(entry(2, 2, &[0, 1]));
    assert_eq!(in_sync_of(&master.desired_role(&gone)), (3, vec![(1, true)]));
    let mut gone = gone;
    gone.iter_mut().for_each(|view| view.in_sync_version = 3);
    assert_eq!(in_sync_of(&master.desired_role(&gone)), (3, vec![(1, true)]));
    let leaves =
        InSyncChange { epoch: 4, version: 2, replica_number: 1, disk_id: 11, is_joining: false };
    assert_eq!(master.in_sync_change_to_request(), Some(leaves));
    master.update_entry(entry(3, 3, &[0]));
    assert_eq!(in_sync_of(&master.desired_role(&gone)), (4, vec![]));
    assert_eq!(master.in_sync_change_to_request(), None);
}

/// The view of a master's only shard during handover 7, with a slave that has the whole log.
fn handing_over(version: u64, is_caught_up: bool) -> [ShardReplicationView; 1] {
    let mut view = view(true, version, &[1]);
    view.slaves[0].is_caught_up = is_caught_up;
    view.handover = Some(HandoverView {
        number: 7,
        missing_bytes: vec![(1, 0)],
        in_sync: vec![1],
        is_replicated: true,
        has_had_slaves: true,
    });
    [view]
}

#[test]
fn a_master_does_not_hand_over_before_the_controller_knows_its_epoch() {
    let views = handing_over(0, true);
    let mut master = participant(true);
    let poll = |master: &mut ElectionParticipant| {
        master.desired_role(&views);
        master.poll_handover(&mut Handover::new(7, None, 0, 0), &views, 0)
    };
    assert_eq!(poll(&mut participant(true)), Some(Ok(())), "without a controller");
    master.update_entry(ReplicaSetEntry { epoch: 3, ..entry(1, 1, &[0, 1]) });
    assert_eq!(poll(&mut master), Some(Err(HandoverFailure::ControllerUndecided)));
}

#[test]
fn a_master_hands_over_only_to_a_slave_that_stays_in_the_in_sync_set() {
    let mut master = participant(true);
    let mut handover = Handover::new(7, None, HANDOVER_STALL_US, 0);
    let mut step = |next: ReplicaSetEntry, views: [ShardReplicationView; 1]| {
        master.update_entry(next);
        master.desired_role(&views);
        let joins = master.in_sync_change_to_request().map(|change| change.is_joining);
        (joins, master.poll_handover(&mut handover, &views, 0))
    };
    // It lags for a moment, and has the whole log before the controller has removed it.
    assert_eq!(step(entry(1, 1, &[0, 1]), handing_over(0, false)), (Some(false), None));
    assert_eq!(step(entry(1, 1, &[0, 1]), handing_over(1, true)), (Some(false), None));
    assert_eq!(step(entry(2, 2, &[0]), handing_over(1, false)), (None, None));
    assert_eq!(step(entry(2, 2, &[0]), handing_over(2, true)), (None, None));
    assert_eq!(step(entry(2, 2, &[0]), handing_over(3, true)), (Some(true), None));
    assert_eq!(step(entry(3, 3, &[0, 1]), handing_over(3, true)), (None, Some(Ok(()))));
    // It lags again while the master stops.
    assert_eq!(step(entry(3, 3, &[0, 1]), handing_over(4, false)).0, None);
}

#[test]
fn a_slave_whose_disk_is_replaced_while_it_joins_can_join_with_the_new_one() {
    let mut master = participant(true);
    master.update_entry(entry(1, 1, &[0]));
    (0..3).for_each(|number| _ = master.desired_role(&[view(true, number, &[1])]));
    assert_eq!(master.in_sync_change_to_request().map(|change| change.disk_id), Some(11));
    let mut replaced = entry(2, 1, &[0]);
    replaced.replicas[1].disk_id = 99;
    master.update_entry(replaced);
    let mut now = view(true, 2, &[1]);
    now.slaves[0].id = 99;
    let next = in_sync_of(&master.desired_role(&[now.clone()])).0;
    now.in_sync_version = next;
    master.desired_role(&[now]);
    assert_eq!(master.in_sync_change_to_request().map(|change| change.disk_id), Some(99));
}

#[test]
fn an_elected_slave_becomes_master_after_the_old_lease_expires() {
    let mut slave = participant(false);
    let mut now = view(false, 0, &[]);
    now.acknowledged_us = 500_000;
    assert_eq!(slave.desired_role(&[now.clone()]), DesiredRole::default());
    let electing = ReplicaSetEntry { electing_epoch: 5, master: 1, ..entry(1, 1, &[0, 1]) };
    slave.update_entry(electing);
    assert_eq!(slave.desired_role(&[now.clone()]).epoch_to_promise, 5);
    assert_eq!(slave.promised_epoch(&[now.clone()]), None);
    now.promised_epoch = 5;
    assert_eq!(slave.promised_epoch(&[now.clone()]), Some(5));
    slave.update_entry(ReplicaSetEntry { epoch: 5, ..entry(2, 2, &[0, 2]) });
    let Some(RestartRole::Master(elected, from_us)) = slave.desired_role(&[now.clone()]).restart_as
    else {
        panic!("it leads")
    };
    assert_eq!(from_us, 1_550_000, "the lease of a second, and a twentieth");
    assert_eq!((elected.epoch, elected.in_sync.members.len()), (5, 1));
    // An older entry changes nothing.
    slave.update_entry(entry(1, 1, &[0, 1]));
    assert_eq!(slave.entry().epoch, 5);
}

#[test]
fn a_master_steps_down_for_an_election_and_after_one() {
    let now = [view(true, 0, &[])];
    let mut master = participant(true);
    master.update_entry(ReplicaSetEntry { electing_epoch: 5, ..entry(1, 1, &[0, 1]) });
    assert_eq!(master.desired_role(&now).restart_as, Some(RestartRole::Slave));
    let mut master = participant(true);
    master.update_entry(ReplicaSetEntry {
        master: 1,
        master_incarnation: 9,
        epoch: 5,
        ..entry(2, 2, &[1])
    });
    assert_eq!(master.desired_role(&now).restart_as, Some(RestartRole::Slave));
    let mut master = participant(true);
    master.update_entry(ReplicaSetEntry {
        is_disputed: true,
        master_incarnation: 0,
        ..entry(1, 1, &[])
    });
    assert_eq!(master.desired_role(&now), DesiredRole::default(), "an operator has to choose");
}

#[test]
fn a_master_whose_disk_hangs_requests_a_failover() {
    let mut stuck = view(true, 0, &[]);
    stuck.is_disk_stuck = true;
    let mut master = participant(true);
    master.update_entry(entry(1, 1, &[0]));
    assert!(!master.wants_failover(&[stuck.clone()]), "nobody else has the messages");
    master.update_entry(entry(2, 2, &[0, 1]));
    assert!(!master.wants_failover(&[view(true, 0, &[])]));
    assert!(master.wants_failover(&[view(true, 0, &[]), stuck]));
}

#[test]
fn a_replica_in_doubt_sends_its_roster_to_a_controller_without_a_master() {
    let with_roster =
        |leads| ShardReplicationView { known_replicas: vec![0, 1, 2], ..view(leads, 0, &[]) };
    let me = LocalReplica { has_had_complete_log: true, ..participant(false).local_replica() };
    let claiming =
        ElectionParticipant::new(me, 1_000, None).registration_to_send(&[with_roster(false)], None);
    assert!(claiming.is_some_and(|registration| registration.knows_other_replicas));
    let mut slave =
        ElectionParticipant::new(LocalReplica { is_configured_master: false, ..me }, 1_000, None);
    let served = slave.registration_to_send(&[with_roster(false)], None);
    assert!(served.is_some_and(|registration| !registration.knows_other_replicas));
    let abandoned = [ShardReplicationView { is_master_silent: true, ..with_roster(false) }];
    slave.update_entry(entry(1, 1, &[1]));
    assert_eq!(
        slave.registration_to_send(&abandoned, served),
        None,
        "the controller knows the set"
    );
    slave.update_entry(ReplicaSetEntry {
        controller_id: 2,
        master_incarnation: 0,
        ..entry(1, 0, &[])
    });
    let again = slave.registration_to_send(&abandoned, served);
    assert!(again.is_some_and(|registration| registration.knows_other_replicas));
    assert_eq!(slave.registration_to_send(&abandoned, again), None);

    let leads = |view| {
        participant(true)
            .registration_to_send(&[view], None)
            .map(|registration| registration.master_epoch)
    };
    assert_eq!(leads(with_roster(true)), Some(4));
    assert_eq!(
        leads(ShardReplicationView { is_lease_expired: true, ..with_roster(true) }),
        Some(0)
    );
    assert_eq!(
        leads(ShardReplicationView { is_lease_presumed: true, ..with_roster(true) }),
        Some(0)
    );
}
