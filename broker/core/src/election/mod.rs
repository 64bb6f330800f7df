//! A broker's side of master elections: what it requests from the controller, and how it acts on
//! the responses. Plain data in and out.
//!
//! Invariants:
//! - a broker is the master of an epoch only if the controller elected this incarnation of it, and
//!   only when the lease of the previous master has ended;
//! - a slave joins the in-sync set at the master first: on all shards the master waits for it before
//!   the controller is asked. A slave leaves at the controller first;
//! - one change of the in-sync set is in flight at a time. It is retried until the controller has
//!   decided, because an earlier attempt may still be applied;
//! - a master hands over only to a slave whose removal it has not requested, and afterwards
//!   requests no other change. So the controller has a replica to elect;
//! - a process that has not had the complete log since it started says so when it promises, because
//!   its disk may be an old copy.

mod entry;
mod handover;
#[cfg(test)]
mod tests;

pub use entry::{RegisteredReplica, ReplicaSetEntry};
pub use handover::{HANDOVER_STALL_US, Handover, HandoverFailure};

use crate::config::{ElectedEpoch, InSyncMember, InSyncSet};
use crate::log::replica_page::ROSTER_MAX;
use crate::replicate::view::ShardReplicationView;

/// This broker's identity and initial role in its replica set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LocalReplica {
    /// Its number in the replica set.
    pub replica_number: u32,
    /// A different number at each start, but a slave that is elected keeps it.
    pub incarnation: u64,
    /// It would be the master if there were no controller.
    pub is_configured_master: bool,
    /// It was started as the master.
    pub is_master: bool,
    /// This process has had the complete log, in this role or an earlier one.
    pub has_had_complete_log: bool,
}

/// The part of a registration that can change while a broker is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ControllerRegistration {
    /// The epoch of which it is certainly the master; 0: none.
    pub master_epoch: u32,
    /// The highest epoch that it has promised.
    pub promised_epoch: u32,
    /// [`ElectionParticipant::replicas_controller_awaits`] names other replicas.
    pub knows_other_replicas: bool,
}

/// A change of the in-sync set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InSyncChange {
    /// The epoch that the change applies to.
    pub epoch: u32,
    /// The version of the in-sync set that the change applies to.
    pub version: u64,
    /// The number of the replica that joins or leaves.
    pub replica_number: u32,
    /// Its replica id.
    pub disk_id: u64,
    /// Whether it joins.
    pub is_joining: bool,
}

/// The role in which a broker restarts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestartRole {
    /// As the master of an epoch, but not before this time (`Now::mono_us`): the previous master
    /// may still serve requests.
    Master(ElectedEpoch, u64),
    /// As a slave.
    Slave,
}

/// The replication role that the broker should assume. It applies until the next one is computed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredRole {
    /// All shards of a slave promise this epoch.
    pub epoch_to_promise: u32,
    /// The next master may be missing messages that consumers saw.
    pub accepts_data_loss: bool,
    /// host:port of the master to follow.
    pub master_address: Option<String>,
    /// A master waits for these slaves.
    pub in_sync: Option<InSyncSet>,
    /// The broker restarts in this role.
    pub restart_as: Option<RestartRole>,
    /// The numbers of all replicas, for the replica pages; empty: they keep what they have.
    pub replica_numbers: Vec<u32>,
}

/// How far the controller has come in replacing a master.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Succession {
    /// Another replica is in sync, and could take over.
    Possible,
    /// An election has begun.
    Electing,
    /// There is nothing to wait for: another master is elected, or none can be.
    Settled,
}

/// A broker's part in elections: the controller's last entry, and the in-sync change in flight.
#[derive(Debug, Default)]
pub struct ElectionParticipant {
    local: LocalReplica,
    lease_us: u64,
    controller_entry: ReplicaSetEntry,
    /// The in-sync change in flight, and whether it may have been sent to the controller.
    in_flight_change: Option<(InSyncChange, bool)>,
    /// The in-sync set that the shards were given last. `None`: no controller manages them.
    published_in_sync: Option<InSyncSet>,
    has_handed_over: bool,
}

impl ElectionParticipant {
    /// Creates the state of a broker that has no entry from the controller yet.
    pub fn new(
        local: LocalReplica,
        lease_ms: u64,
        elected: Option<&ElectedEpoch>,
    ) -> ElectionParticipant {
        ElectionParticipant {
            local,
            lease_us: lease_ms * 1000,
            published_in_sync: elected.map(|elected| elected.in_sync.clone()),
            ..ElectionParticipant::default()
        }
    }

    /// This broker's identity.
    pub fn local_replica(&self) -> LocalReplica {
        self.local
    }

    /// The controller's newest entry for this replica set.
    pub fn entry(&self) -> &ReplicaSetEntry {
        &self.controller_entry
    }

    /// Stores an entry from the controller unless it is stale: entries arrive in any order.
    pub fn update_entry(&mut self, entry: ReplicaSetEntry) {
        if entry.controller_id != self.controller_entry.controller_id
            || entry.revision >= self.controller_entry.revision
        {
            // A former master that has a successor must not claim the replica set from a new
            // controller.
            self.local.is_configured_master &=
                entry.master_incarnation == 0 || entry.master == self.local.replica_number;
            self.controller_entry = entry;
        }
    }

    /// Computes the broker's role from the controller's entry and the `views` of all its shards.
    pub fn desired_role(&mut self, views: &[ShardReplicationView]) -> DesiredRole {
        let is_open = !views.is_empty() && views.iter().all(|view| view.is_open);
        if !is_open || self.controller_entry.revision == 0 || self.controller_entry.is_disputed {
            return DesiredRole::default();
        }
        let has_complete_log = |view: &ShardReplicationView| {
            let is_current = self.controller_entry.master_incarnation != 0
                && view.epoch >= self.controller_entry.epoch;
            is_current && if view.is_master { self.is_elected() } else { view.has_caught_up }
        };
        self.local.has_had_complete_log |= views.iter().all(has_complete_log);
        let desired = match self.local.is_master {
            true => self.desired_as_master(views),
            false => self.desired_as_slave(views),
        };
        assert!(
            desired.in_sync.is_none() || self.local.is_master,
            "only a master waits for slaves"
        );
        if let Some(RestartRole::Master(elected, _)) = &desired.restart_as {
            let is_this_run = self.is_elected() && elected.epoch == self.controller_entry.epoch;
            assert!(is_this_run, "a broker leads only the epoch that it was elected for");
        }
        // A controller that has lost its entries knows only the replicas that have registered
        // since.
        let is_complete = self.controller_entry.master_incarnation != 0
            && self.controller_entry.electing_epoch == 0;
        let roster = self
            .controller_entry
            .replicas
            .iter()
            .filter(|record| is_complete && record.may_join_in_sync_set);
        DesiredRole {
            replica_numbers: roster.map(|record| record.replica_number).take(ROSTER_MAX).collect(),
            ..desired
        }
    }

    /// The replicas that a controller without an entry has to wait for. A confirmed slave names none
    /// while its master serves it: that master needs no election. A former master that has not heard
    /// of its successor names them, or its claim would make it a rival.
    pub fn replicas_controller_awaits<'a>(&self, views: &'a [ShardReplicationView]) -> &'a [u32] {
        let lacks_master = views.iter().any(|view| view.is_master_silent);
        let names = self.local.is_master
            || self.local.is_configured_master
            || !self.local.has_had_complete_log
            || lacks_master;
        let rosters = views.iter().filter(|_| names).map(|view| &view.known_replicas[..]);
        rosters.max_by_key(|roster| roster.len()).unwrap_or_default()
    }

    fn is_elected(&self) -> bool {
        let ReplicaSetEntry {
            master,
            master_incarnation: master_run,
            electing_epoch: electing,
            ..
        } = self.controller_entry;
        electing == 0 && (master, master_run) == (self.local.replica_number, self.local.incarnation)
    }

    /// Whether the controller waits for this broker's promise.
    fn is_promise_requested(&self, views: &[ShardReplicationView]) -> bool {
        let id = views.first().map_or(0, |view| view.replica_id);
        let is_in_sync = || {
            self.controller_entry
                .find(self.local.replica_number, id)
                .is_some_and(|local| local.in_sync)
        };
        self.controller_entry.electing_epoch > 0
            && (self.controller_entry.polls_all_replicas || is_in_sync())
    }

    fn desired_as_slave(&self, views: &[ShardReplicationView]) -> DesiredRole {
        let entry = &self.controller_entry;
        let promise =
            if self.is_promise_requested(views) { entry.electing_epoch } else { entry.epoch };
        let missed_loss = views.iter().any(|view| view.epoch < entry.loss_epoch);
        let may_lose = entry.loss_accepted || missed_loss;
        let mut desired = DesiredRole {
            epoch_to_promise: promise,
            accepts_data_loss: may_lose,
            ..DesiredRole::default()
        };
        if self.is_elected() {
            let acknowledged = views.iter().map(|view| view.acknowledged_us).max().unwrap_or(0);
            // The previous master's clock may be 5 % slower.
            let lease_us = if acknowledged == 0 { 0 } else { self.lease_us * 21 / 20 };
            let in_sync = InSyncSet { version: 1, members: self.in_sync_members() };
            // The master of that epoch may have crashed before its queues had jumped.
            let is_recent = views.iter().any(|view| view.epoch <= entry.loss_epoch);
            let loss_epoch = if is_recent { entry.loss_epoch } else { 0 };
            let elected = ElectedEpoch { epoch: entry.epoch, loss_epoch, in_sync, is_alone: false };
            desired.restart_as = Some(RestartRole::Master(elected, acknowledged + lease_us));
        } else if entry.electing_epoch == 0
            && entry.master_incarnation != 0
            && entry.master != self.local.replica_number
        {
            let master = entry.replicas.iter().find(|record| record.replica_number == entry.master);
            desired.master_address = master.map(|master| master.address.clone());
        }
        desired
    }

    /// The controller's in-sync replicas, without this broker.
    fn in_sync_members(&self) -> Vec<InSyncMember> {
        let others = self
            .controller_entry
            .replicas
            .iter()
            .filter(|record| record.replica_number != self.local.replica_number);
        let counted = others.filter(|record| record.in_sync || record.in_sync_with_other_disk);
        let counted = counted.map(|record| InSyncMember {
            replica_number: record.replica_number,
            disk_id: if record.in_sync { record.disk_id } else { 0 },
            is_controller_approved: true,
        });
        counted.collect()
    }

    fn desired_as_master(&mut self, views: &[ShardReplicationView]) -> DesiredRole {
        let master_epoch = views.iter().map(|view| view.epoch).max().unwrap_or(0);
        if self.is_promise_requested(views)
            || self.controller_entry.electing_epoch == 0 && !self.is_elected()
        {
            return DesiredRole { restart_as: Some(RestartRole::Slave), ..DesiredRole::default() };
        }
        if self.controller_entry.electing_epoch > 0 || self.controller_entry.epoch != master_epoch {
            return DesiredRole {
                in_sync: Some(self.published_in_sync.get_or_insert_default().clone()),
                ..DesiredRole::default()
            };
        }
        self.advance_in_sync_change(views);
        let mut members = self.in_sync_members();
        let added = self.in_flight_change.filter(|(change, _)| change.is_joining);
        members.extend(added.map(
            |(InSyncChange { replica_number: replica, disk_id: id, .. }, _)| InSyncMember {
                replica_number: replica,
                disk_id: id,
                is_controller_approved: false,
            },
        ));
        let published = self.published_in_sync.get_or_insert_default();
        if members != published.members || published.version == 0 {
            *published = InSyncSet { version: published.version + 1, members };
        }
        DesiredRole { in_sync: Some(published.clone()), ..DesiredRole::default() }
    }

    /// Finishes the in-sync change in flight, or begins one.
    fn advance_in_sync_change(&mut self, views: &[ShardReplicationView]) {
        // A disk that was replaced since is never added.
        let is_over = |change: &InSyncChange| {
            (self.controller_entry.epoch, self.controller_entry.in_sync_version)
                != (change.epoch, change.version)
                || change.is_joining
                    && self.controller_entry.find(change.replica_number, change.disk_id).is_none()
        };
        let is_caught_up = |replica, id| {
            let found = |view: &ShardReplicationView| {
                let mut slaves = view.slaves.iter();
                slaves.any(|s| s.is_caught_up && (s.replica, s.id) == (replica, id))
            };
            views.iter().all(found)
        };
        let is_void = |(change, was_requested): &(InSyncChange, bool)| {
            is_over(change)
                || !was_requested
                    && change.is_joining
                    && !is_caught_up(change.replica_number, change.disk_id)
        };
        if self.in_flight_change.as_ref().is_some_and(is_void) {
            self.in_flight_change = None;
        }
        let published = self.published_in_sync.get_or_insert_default();
        let is_applied = views.iter().all(|view| view.in_sync_version >= published.version);
        if let Some((change, was_requested)) = &mut self.in_flight_change {
            // The shards wait for the joining slave from now on.
            let is_counted =
                published.members.iter().any(|m| m.replica_number == change.replica_number);
            *was_requested |= !change.is_joining || is_counted && is_applied;
            return;
        }
        if self.has_handed_over {
            return;
        }
        let is_gone = |replica| {
            views.iter().any(|v| v.slaves.iter().any(|s| !s.is_caught_up && s.replica == replica))
        };
        let epoch = self.controller_entry.epoch;
        let version = self.controller_entry.in_sync_version;
        let others = self
            .controller_entry
            .replicas
            .iter()
            .filter(|record| record.replica_number != self.local.replica_number);
        let mut changes = others.filter_map(|record| {
            let add = !record.in_sync && !record.in_sync_with_other_disk;
            let is_due = match add {
                true => {
                    record.may_join_in_sync_set
                        && is_caught_up(record.replica_number, record.disk_id)
                }
                false => {
                    record.in_sync_with_other_disk || is_applied && is_gone(record.replica_number)
                }
            };
            let RegisteredReplica { replica_number: replica, disk_id: id, .. } = *record;
            is_due.then_some(InSyncChange {
                epoch,
                version,
                replica_number: replica,
                disk_id: id,
                is_joining: add,
            })
        });
        self.in_flight_change = changes.next().map(|change| (change, !change.is_joining));
    }

    /// The in-sync change to request from the controller, repeatedly until it has decided.
    pub fn in_sync_change_to_request(&self) -> Option<InSyncChange> {
        self.in_flight_change.filter(|(_, may_be_sent)| *may_be_sent).map(|(change, _)| change)
    }

    /// Polls a master's handover: see [`Handover::poll`]. The shards alone cannot decide it, because
    /// they wait for a slave before the controller has added it, and until it has removed it.
    pub fn poll_handover(
        &mut self,
        handover: &mut Handover,
        views: &[ShardReplicationView],
        now_us: u64,
    ) -> Option<Result<(), HandoverFailure>> {
        let changing = self.in_flight_change.map(|(change, _)| change.replica_number);
        let mut electable = self.published_in_sync.clone();
        if let Some(InSyncSet { members, .. }) = &mut electable {
            members.retain(|it| it.disk_id != 0 && Some(it.replica_number) != changing);
        }
        let result = handover.poll(views, electable.as_ref(), now_us);
        self.has_handed_over |= result == Some(Ok(()));
        result
    }

    /// The epoch that this broker keeps promising to the controller during an election.
    pub fn promised_epoch(&self, views: &[ShardReplicationView]) -> Option<u32> {
        let electing = self.controller_entry.electing_epoch;
        let has_promised = |view: &ShardReplicationView| {
            !view.is_master && view.is_quiescent && view.promised_epoch == electing
        };
        (self.is_promise_requested(views) && views.iter().all(has_promised)).then_some(electing)
    }

    /// What this broker registers with, unless the controller knows enough. `last`: what it has
    /// registered with on this connection.
    pub fn registration_to_send(
        &self,
        views: &[ShardReplicationView],
        last: Option<ControllerRegistration>,
    ) -> Option<ControllerRegistration> {
        let promised = views.iter().map(|view| view.promised_epoch).max().unwrap_or(0);
        let has_roster = self.replicas_controller_awaits(views).len() > 1;
        // Without a lease from its slaves a master may have a successor, which only its roster can
        // tell.
        let is_unsure =
            |view: &ShardReplicationView| view.is_lease_expired || view.is_lease_presumed;
        let is_in_doubt = has_roster && views.iter().any(is_unsure);
        let master_epoch = if is_in_doubt { 0 } else { self.master_epoch(views) };
        let registration = ControllerRegistration {
            master_epoch,
            promised_epoch: promised,
            knows_other_replicas: has_roster,
        };
        let is_too_low =
            self.is_promise_requested(views) && self.controller_entry.electing_epoch < promised;
        let has_members = self
            .controller_entry
            .replicas
            .iter()
            .any(|record| record.in_sync || record.in_sync_with_other_disk);
        let is_leaderless = self.controller_entry.revision > 0 && !has_members && has_roster;
        let is_due = last.is_none_or(|last| last != registration && (is_too_low || is_leaderless));
        is_due.then_some(registration)
    }

    /// The epoch of which this broker is the master; 0: none.
    pub fn master_epoch(&self, views: &[ShardReplicationView]) -> u32 {
        let epochs = views.iter().filter(|view| view.is_master).map(|view| view.epoch);
        epochs.max().unwrap_or(0)
    }

    /// Whether this master began its epoch without the controller.
    pub fn is_self_appointed(&self, views: &[ShardReplicationView]) -> bool {
        self.is_elected() && self.master_epoch(views) > self.controller_entry.epoch
    }

    /// Whether this master requests a failover, because its disk hangs.
    pub fn wants_failover(&self, views: &[ShardReplicationView]) -> bool {
        self.succession() == Succession::Possible && views.iter().any(|view| view.is_disk_stuck)
    }

    /// How far the controller has come in replacing this broker as the master.
    pub fn succession(&self) -> Succession {
        let entry = &self.controller_entry;
        let can_lead = |record: &RegisteredReplica| {
            record.in_sync && record.replica_number != self.local.replica_number
        };
        if !self.local.is_master || !entry.replicas.iter().any(can_lead) {
            Succession::Settled
        } else if entry.electing_epoch > 0 {
            Succession::Electing
        } else if self.is_elected() {
            Succession::Possible
        } else {
            Succession::Settled
        }
    }

    /// Members that have the first unit of the epoch, this broker included.
    pub fn replicas_caught_up_to_epoch(&self, views: &[ShardReplicationView]) -> Vec<u32> {
        let is_caught_up = |record: &&RegisteredReplica| {
            let replica = record.replica_number;
            let id = record.disk_id;
            let has = |view: &ShardReplicationView| {
                view.slaves.iter().any(|s| s.is_caught_up && (s.replica, s.id) == (replica, id))
            };
            record.in_sync && (replica == self.local.replica_number || views.iter().all(has))
        };
        self.controller_entry
            .replicas
            .iter()
            .filter(is_caught_up)
            .map(|record| record.replica_number)
            .collect()
    }
}
