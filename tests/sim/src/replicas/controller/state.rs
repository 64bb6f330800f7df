//! The name servers' controller. They all agree on its table, so the simulation has a single copy.

use super::outage::WRONG_CLOCK_MS;
use ringmq_core::election::{RegisteredReplica, ReplicaSetEntry};
use ringmq_rules::candidates::ElectionPolicy;
use ringmq_rules::handover::{ask_master_instead, in_sync_change_or_handover};
use ringmq_rules::liveness::{HandoverRequest, LivenessTracker, ReplicaHeartbeat};
use ringmq_rules::replica_set::{
    CommandRejection, ControllerCommand, ElectionPromise, ReplicaSetState,
};
use ringmq_rules::scheduler::{ElectionScheduler, LeaderAction};
use ringmq_rules::table::{CommandProposal, ControllerTable, unknown_replica_set};

const SET_NAME: &str = "set";

/// Runs the real election rules for one replica set, without Raft.
pub(super) struct SimController {
    pub(super) table: ControllerTable,
    liveness: LivenessTracker,
    scheduler: ElectionScheduler,
    silence_ms: u64,
    /// Number of commands that changed the table.
    changes: u64,
    /// The name servers have no quorum until this time.
    pub(super) unavailable_until_us: u64,
    /// The last election began while the controller heard from the master.
    is_election_planned: bool,
    /// The highest epoch of any other election.
    pub(super) unplanned_epoch: u32,
}

impl SimController {
    pub(super) fn new(silence_ms: u64) -> SimController {
        SimController {
            table: ControllerTable { group: 1, ..ControllerTable::default() },
            liveness: LivenessTracker::new(silence_ms, 0),
            scheduler: ElectionScheduler::new(ElectionPolicy {
                heartbeat_timeout_ms: silence_ms,
                ..ElectionPolicy::default()
            }),
            silence_ms,
            changes: 0,
            unavailable_until_us: 0,
            is_election_planned: false,
            unplanned_epoch: 0,
        }
    }

    pub(super) fn is_unavailable(&self, now_us: u64) -> bool {
        now_us < self.unavailable_until_us
    }

    pub(super) fn replica_set(&self) -> Option<&ReplicaSetState> {
        self.table.sets.get(SET_NAME).map(|entry| &entry.set)
    }

    /// Number of the last change.
    pub(super) fn last_change(&self) -> u64 {
        self.table.sets.get(SET_NAME).map_or(0, |entry| entry.change)
    }

    /// Simulates a new controller leader, which restarts all timers.
    pub(super) fn change_leader(&mut self) {
        self.scheduler.reset();
    }

    /// Restarts all name servers, optionally with empty disks.
    pub(super) fn restart(&mut self, now_ms: u64, loses_disks: bool) {
        self.liveness = LivenessTracker::new(self.silence_ms, now_ms);
        self.scheduler.reset();
        if loses_disks {
            self.table.sets.clear();
            self.table.group += 1;
        }
    }

    /// Returns the command to execute in place of `command`; `None`: nothing yet.
    pub(super) fn review_command(
        &mut self,
        command: ControllerCommand,
        min_in_sync: u32,
        now_ms: u64,
    ) -> Option<ControllerCommand> {
        let Some(entry) = self.table.sets.get(SET_NAME) else { return Some(command) };
        in_sync_change_or_handover(
            SET_NAME,
            &entry.set,
            &mut self.liveness,
            command,
            min_in_sync,
            now_ms,
        )
    }

    /// Whether the master is asked to hand over in place of this command.
    pub(super) fn ask_master_instead(&mut self, command: &ControllerCommand, now_ms: u64) -> bool {
        let entry = self.table.sets.get(SET_NAME);
        entry.is_some_and(|it| {
            ask_master_instead(SET_NAME, &it.set, &mut self.liveness, command, now_ms)
        })
    }

    /// Whether the controller regards a promised log as an old copy.
    pub(super) fn is_promised_log_outdated(&self, promise: &ElectionPromise) -> bool {
        let set = self.replica_set();
        set.is_some_and(|set| {
            self.liveness.is_below_reported_watermark(SET_NAME, set, &[promise.length])
        })
    }

    /// Executes a command, as the name servers' leader does.
    pub(super) fn execute(
        &mut self,
        mut command: ControllerCommand,
        now_ms: u64,
    ) -> Result<ReplicaSetEntry, CommandRejection> {
        if let ControllerCommand::Promise { promise, .. } = &mut command {
            promise.outdated = self.is_promised_log_outdated(promise);
        }
        let order = CommandProposal { set: SET_NAME.to_owned(), command };
        let changes = self.table.dry_run(&order)?.is_some();
        let sender = match &order.command {
            ControllerCommand::Register(broker) => Some((broker.number, broker.id)),
            ControllerCommand::Promise { number, promise, .. } => Some((*number, promise.id)),
            _ => None,
        };
        if let Some((number, id)) = sender {
            self.liveness.mark_alive(SET_NAME, number, id, now_ms);
        }
        if changes {
            self.changes += 1;
            if self.electing_epoch().is_none() {
                self.is_election_planned = self.hears_master(now_ms);
            }
            self.table.apply(self.changes, &order)?;
            if let Some(epoch) = self.electing_epoch().filter(|_| !self.is_election_planned) {
                self.unplanned_epoch = self.unplanned_epoch.max(epoch);
            }
        }
        self.entry().ok_or_else(|| unknown_replica_set(SET_NAME))
    }

    fn electing_epoch(&self) -> Option<u32> {
        Some(self.replica_set()?.election.as_ref()?.epoch)
    }

    /// Whether a recent heartbeat says that the elected master is serving.
    fn hears_master(&self, now_ms: u64) -> bool {
        let Some(set) = self.replica_set() else { return false };
        let Some(master) = set.master else { return false };
        let last = self.liveness.last_heartbeat(SET_NAME, master.number, now_ms);
        last.is_some_and(|(idle_ms, it)| {
            idle_ms < self.silence_ms
                && (it.incarnation, it.master_epoch) == (master.run, set.epoch)
        })
    }

    /// Records a heartbeat, unless its replica is not registered.
    pub(super) fn record_heartbeat(
        &mut self,
        number: u32,
        heartbeat: ReplicaHeartbeat,
        now_ms: u64,
    ) -> Result<Option<HandoverRequest>, CommandRejection> {
        let replica = self.replica_set().and_then(|set| set.replicas.get(&number));
        if replica.is_none_or(|replica| {
            (replica.id, replica.run) != (heartbeat.data_dir_id, heartbeat.incarnation)
        }) {
            return Err(unknown_replica_set(SET_NAME));
        }
        let master_epoch = heartbeat.master_epoch;
        self.liveness.record_heartbeat(SET_NAME, number, heartbeat, now_ms);
        Ok(self.liveness.take_handover_request(SET_NAME, master_epoch, now_ms))
    }

    /// Starts and completes the elections that are due.
    pub(super) fn run_elections(&mut self, now_ms: u64) -> Result<(), String> {
        for duty in self.scheduler.due_actions(&self.table, &self.liveness, now_ms) {
            let (LeaderAction::Propose(order) | LeaderAction::SuspectMaster(_, order)) = duty;
            if self.ask_master_instead(&order.command, now_ms) {
                continue;
            }
            let before = self.replica_set().cloned().unwrap_or_default();
            // An earlier command of this round may have made this one stale, so only `Impossible`
            // is an error.
            if let Err(error @ CommandRejection::Impossible(_)) =
                self.execute(order.command.clone(), now_ms)
            {
                return Err(format!("the controller wants {order:?}, and refuses it: {error}"));
            }
            if matches!(order.command, ControllerCommand::Choose { .. }) {
                self.check_new_master_clock(&before, now_ms)?;
            }
        }
        Ok(())
    }

    /// Checks that a new master's clock is right, unless no other in-sync replica had its disk.
    fn check_new_master_clock(&self, before: &ReplicaSetState, now_ms: u64) -> Result<(), String> {
        let Some(master) = self.replica_set().and_then(|set| set.master) else { return Ok(()) };
        let last = self.liveness.last_heartbeat(SET_NAME, master.number, now_ms);
        let ahead_ms = last.and_then(|(_, heartbeat)| heartbeat.clock_ahead_ms).unwrap_or(0);
        let has_others = before.in_sync.iter().any(|(number, member)| {
            *number != master.number
                && before.replicas.get(number).is_some_and(|r| r.id == member.id)
        });
        // Its clock may have gone wrong after it was named.
        let was_named = before.election.as_ref().is_some_and(|e| e.wanted == Some(master.number));
        match ahead_ms > WRONG_CLOCK_MS / 2 && has_others && !was_named {
            true => Err(format!("{master:?} is elected with a clock that is {ahead_ms} ms ahead")),
            false => Ok(()),
        }
    }

    /// The replica set's state as it is sent to brokers.
    pub(super) fn entry(&self) -> Option<ReplicaSetEntry> {
        let set = self.replica_set()?;
        let known = |(number, replica): (&u32, &ringmq_rules::replica_set::RegisteredReplica)| {
            let member = set.in_sync.get(number).map(|member| member.id);
            RegisteredReplica {
                replica_number: *number,
                disk_id: replica.id,
                address: replica.address.clone(),
                in_sync: member == Some(replica.id),
                in_sync_with_other_disk: member.is_some_and(|id| id != replica.id),
                may_join_in_sync_set: replica.votes,
            }
        };
        let election = set.election.as_ref();
        Some(ReplicaSetEntry {
            controller_id: self.table.group,
            revision: self.last_change(),
            epoch: set.epoch,
            in_sync_version: set.version,
            master: set.master.map_or(0, |master| master.number),
            master_incarnation: set.master.map_or(0, |master| master.run),
            loss_accepted: set.loss_accepted,
            loss_epoch: set.loss_epoch,
            electing_epoch: election.map_or(0, |election| election.epoch),
            polls_all_replicas: election.is_some_and(|election| election.accept_loss),
            is_disputed: !set.rivals.is_empty(),
            replicas: set.replicas.iter().map(known).collect(),
        })
    }
}
