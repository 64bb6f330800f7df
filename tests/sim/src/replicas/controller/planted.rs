//! Bugs planted between brokers and the controller: in what a shard reports, in what it receives,
//! and in the controller's responses.

use super::super::planted::{ReplicationBug, ReplicationBugInjector};
use super::agent::ControllerAgent;
use super::network::ControllerPayload;
use ringmq_core::config::InSyncSet;
use ringmq_core::election::ReplicaSetEntry;
use ringmq_core::replicate::view::ShardReplicationView;
use ringmq_rules::replica_set::ControllerCommand;

/// An agent's state that survives broker restarts, for fault injection and for the oracle.
#[derive(Debug, Default)]
pub(super) struct AgentFaultState {
    /// The broker has an old copy of its disk, and has not caught up yet.
    pub(super) has_old_disk: bool,
    /// After a restart of everything the broker stays down until then.
    pub(super) down_until_us: u64,
    /// The name servers are new, and do not respond before this time.
    pub(super) unreachable_until_us: u64,
    /// Until these times the broker reports a full disk, and a clock that is days ahead.
    pub(super) disk_full_until_us: u64,
    pub(super) clock_ahead_until_us: u64,
    /// The master that it connected to last.
    pub(super) last_master: Option<usize>,
    /// The longest log that it had, and its epoch.
    longest_log: (u64, u32),
    /// Replica set entries received from the controller.
    received_entries: Vec<ReplicaSetEntry>,
}

/// Applies the planted bug to a request for the controller. Returns whether it is sent.
pub(super) fn tamper_request(
    planted: &ReplicationBugInjector,
    view: &ShardReplicationView,
    payload: &mut ControllerPayload,
) -> bool {
    match payload {
        ControllerPayload::Heartbeat(heartbeat) => {
            heartbeat.can_hand_over &= !planted.is(ReplicationBug::ElectsWithoutHandover);
            return !(view.is_lease_expired && planted.is(ReplicationBug::SilentWithoutLease));
        }
        ControllerPayload::Command(ControllerCommand::Promise { promise, .. })
            if planted.is(ReplicationBug::RestartIsUnnoticed) =>
        {
            promise.restarted = false;
        }
        ControllerPayload::Command(ControllerCommand::Register(broker))
            if planted.is(ReplicationBug::RosterIsForgotten) =>
        {
            broker.roster.clear();
        }
        _ => {}
    }
    true
}

impl ControllerAgent {
    /// Applies the planted bug to the state that a shard reports.
    pub(super) fn tamper_view(
        &mut self,
        planted: &ReplicationBugInjector,
        view: &mut ShardReplicationView,
    ) {
        let electing = self.participant.entry().electing_epoch;
        if planted.is(ReplicationBug::PromiseIsIgnored) && electing > 0 && !view.is_master {
            (view.promised_epoch, view.is_quiescent) = (electing.max(view.promised_epoch), true);
        }
        if planted.is(ReplicationBug::EmptyIsElected) && !view.is_master {
            let longest = &mut self.history.longest_log;
            *longest = (longest.0.max(view.log_end), longest.1.max(view.epoch));
            (view.log_end, view.epoch) = *longest;
        }
    }

    /// Applies the planted bug to the in-sync set that a master waits for.
    pub(super) fn tamper_in_sync(
        &self,
        planted: &ReplicationBugInjector,
        mut in_sync: InSyncSet,
    ) -> InSyncSet {
        let requested = self.participant.in_sync_change_to_request();
        if planted.is(ReplicationBug::GrowsAtController) {
            in_sync.members.retain(|member| member.is_controller_approved);
        }
        if planted.is(ReplicationBug::ShrinksTooEarly)
            && let Some(removal) = requested.filter(|change| !change.is_joining)
        {
            in_sync.members.retain(|member| member.replica_number != removal.replica_number);
        }
        in_sync
    }

    /// Applies an entry from the controller. The planted bug also keeps it, to replay it later.
    pub(super) fn handle_entry(
        &mut self,
        planted: &ReplicationBugInjector,
        entry: ReplicaSetEntry,
    ) {
        if planted.is(ReplicationBug::OldApprovalCounts) {
            self.history.received_entries.push(entry.clone());
        }
        self.participant.update_entry(entry);
    }

    /// Planted bug: takes an earlier entry for the approval of a pending removal from the in-sync
    /// set.
    pub(super) fn replay_old_approval(&mut self, planted: &ReplicationBugInjector) {
        let Some(requested) =
            self.participant.in_sync_change_to_request().filter(|change| !change.is_joining)
        else {
            return;
        };
        let is_without = |entry: &&ReplicaSetEntry| {
            let mut replicas = entry.replicas.iter();
            let is_in_sync = replicas
                .any(|known| known.replica_number == requested.replica_number && known.in_sync);
            entry.epoch == requested.epoch && entry.electing_epoch == 0 && !is_in_sync
        };
        if planted.is(ReplicationBug::OldApprovalCounts)
            && let Some(old) = self.history.received_entries.iter().rev().find(is_without)
        {
            let change = self.participant.entry().revision;
            self.participant.update_entry(ReplicaSetEntry { revision: change, ..old.clone() });
        }
    }
}
