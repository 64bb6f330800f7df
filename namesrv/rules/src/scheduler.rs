//! Decides when the controller's leader begins and ends elections. No I/O; the time is a parameter.

use crate::candidates::{ElectionCandidates, ElectionPolicy};
use crate::liveness::{HANDOVER_SILENCE_MS, LivenessTracker, LivenessVerdict, ReplicaHeartbeat};
use crate::replica_set::{
    ControllerCommand, ElectedMaster, InSyncMember, ReplicaNumber, ReplicaSetState,
};
use crate::table::{CommandProposal, ControllerTable};
use std::collections::{BTreeMap, BTreeSet};

/// A second master can dispute the adoption of a replica set for this long. Brokers that start
/// together find a name server within it.
const DISPUTE_WINDOW_MS: u64 = 3_000;

/// An elected broker is silent while it stops as a slave and waits for its predecessor's lease, and
/// between two reads of its recovery, for at most this long. The recovery itself has no limit.
const RECOVERY_SILENCE_MS: u64 = 5_000;

/// A new master is silent while it waits for a member that it cannot reach, for at most this long.
const MEMBER_WAIT_MS: u64 = 2_500;

/// High watermarks are recorded at most this often.
const WATERMARK_INTERVAL_MS: u64 = 1_000;

/// A master is replaced when its disk has been full, or its clock wrong, for this long. Retention may
/// free space sooner.
const UNFIT_GRACE_MS: u64 = 2_000;

/// A replica set replaces a master for a slow disk at most this often. A disk that the work of a
/// master has made slow, such as reading a backlog, is as slow at its successor.
const SLOW_MASTER_INTERVAL_MS: u64 = 300_000;

/// An action that the controller's leader must take for a replica set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaderAction {
    /// Propose this command.
    Propose(CommandProposal),
    /// The master's heartbeats have stopped. Propose this command if a majority of the name servers
    /// agrees.
    SuspectMaster(ElectedMaster, CommandProposal),
}

/// The policy and the timers by which the controller's leader begins and ends elections.
#[derive(Debug)]
pub struct ElectionScheduler {
    policy: ElectionPolicy,
    /// By replica set: since when the election for this epoch has had a candidate, or only a master
    /// that is stepping down.
    candidate_since: BTreeMap<String, ((u32, bool), u64)>,
    /// When the leader first saw each newly adopted replica set.
    first_seen_ms_by_new_set: BTreeMap<String, u64>,
    /// By replica set: since when the master's disk has been full, or its clock wrong.
    unfit_since: BTreeMap<String, u64>,
    /// By replica set: the last epoch whose master was to be replaced for a slow disk, and when.
    slow_masters: BTreeMap<String, (u32, u64)>,
    /// When high watermarks were last recorded, for any replica set.
    watermarks_recorded_ms: Option<u64>,
}

impl ElectionScheduler {
    /// Creates a scheduler with no timer running.
    pub fn new(policy: ElectionPolicy) -> ElectionScheduler {
        let candidates = BTreeMap::new();
        let adopted = BTreeMap::new();
        ElectionScheduler {
            policy,
            candidate_since: candidates,
            first_seen_ms_by_new_set: adopted,
            unfit_since: BTreeMap::new(),
            slow_masters: BTreeMap::new(),
            watermarks_recorded_ms: None,
        }
    }

    /// Resets all timers, because this name server is not the leader.
    pub fn reset(&mut self) {
        *self = ElectionScheduler::new(self.policy);
    }

    /// Returns the actions that are due now.
    pub fn due_actions(
        &mut self,
        table: &ControllerTable,
        liveness: &LivenessTracker,
        now_ms: u64,
    ) -> Vec<LeaderAction> {
        let mut due = Vec::new();
        let watermarks_due =
            self.watermarks_recorded_ms.is_none_or(|at_ms| now_ms >= at_ms + WATERMARK_INTERVAL_MS);
        for (name, entry) in table.sets.iter().filter(|(_, entry)| entry.set.rivals.is_empty()) {
            let view = ReplicaSetWithLiveness { name, set: &entry.set, liveness, now_ms };
            let propose =
                |command| LeaderAction::Propose(CommandProposal { set: name.clone(), command });
            let reported = view.command_from_heartbeat(watermarks_due);
            if matches!(&reported, Some(ControllerCommand::Reached { watermarks, .. }) if !watermarks.is_empty())
            {
                self.watermarks_recorded_ms = Some(now_ms);
            }
            due.extend(reported.map(propose));
            due.extend(self.settle_after_dispute_window(&view).map(propose));
            if entry.set.election.is_some() {
                due.extend(
                    view.revoke_expired_accept_loss()
                        .or_else(|| self.choose_master_when_ready(&view))
                        .map(propose),
                );
            } else {
                self.candidate_since.remove(name);
                due.extend(
                    view.suspect_silent_master()
                        .or_else(|| self.replace_unfit_master(&view).map(propose)),
                );
            }
        }
        due
    }

    fn settle_after_dispute_window(
        &mut self,
        view: &ReplicaSetWithLiveness<'_>,
    ) -> Option<ControllerCommand> {
        if view.set.settled || view.set.in_sync.is_empty() {
            self.first_seen_ms_by_new_set.remove(view.name);
            return None;
        }
        let since_ms =
            *self.first_seen_ms_by_new_set.entry(view.name.to_owned()).or_insert(view.now_ms);
        let is_over = view.now_ms.saturating_sub(since_ms) >= DISPUTE_WINDOW_MS;
        is_over.then_some(ControllerCommand::Settle { epoch: view.set.epoch })
    }

    /// Replaces a master whose disk is full or slow, or whose clock is wrong, if another member has
    /// space and a good clock.
    fn replace_unfit_master(
        &mut self,
        view: &ReplicaSetWithLiveness<'_>,
    ) -> Option<ControllerCommand> {
        let ReplicaSetWithLiveness { name, set, liveness, now_ms } = *view;
        let skew_ms_max = self.policy.clock_skew_ms_max;
        let master = set.master?.number;
        let is_full = |n: ReplicaNumber| {
            liveness.last_heartbeat(name, n, now_ms).is_some_and(|(_, b)| b.is_disk_full)
        };
        let is_better = |(number, member): (&ReplicaNumber, &InSyncMember)| {
            let skew_ms = liveness.clock_skew_ms(name, set, *number).unsigned_abs();
            let is_online = view.is_online(*number, member.id);
            *number != master && is_online && !is_full(*number) && skew_ms <= skew_ms_max
        };
        let has_successor = set.in_sync.iter().any(is_better);
        // A master that still serves is replaced only by a handover.
        let serving = liveness.last_heartbeat(name, master, now_ms).filter(|(idle_ms, it)| {
            let is_online = *idle_ms < self.policy.heartbeat_timeout_ms.min(HANDOVER_SILENCE_MS);
            is_online && it.can_hand_over && it.master_epoch == set.epoch
        });
        let has_wrong_clock = serving.is_some_and(|(_, heartbeat)| {
            let skew_ms = liveness.clock_skew_ms(name, set, master);
            // Slaves that share a clock which is ahead would deliver delayed messages early. So
            // this name server's clock must confirm that the master is behind.
            let own_skew_ms = heartbeat.clock_ahead_ms.unwrap_or(0);
            let confirmed_ms = if skew_ms > 0 { skew_ms } else { skew_ms.max(own_skew_ms).min(0) };
            confirmed_ms.unsigned_abs() > skew_ms_max
        });
        if has_successor && (is_full(master) || has_wrong_clock) {
            let since_ms = *self.unfit_since.entry(name.to_owned()).or_insert(now_ms);
            if now_ms.saturating_sub(since_ms) < UNFIT_GRACE_MS {
                return None;
            }
            self.unfit_since.remove(name);
        } else {
            self.unfit_since.remove(name);
            // The master has watched its disk for several seconds already.
            let is_slow = serving.is_some_and(|(_, heartbeat)| heartbeat.is_disk_slow);
            let is_due = self.slow_masters.get(name).is_none_or(|(epoch, at_ms)| {
                let is_retry = *epoch == set.epoch;
                now_ms >= at_ms + if is_retry { UNFIT_GRACE_MS } else { SLOW_MASTER_INTERVAL_MS }
            });
            if !(has_successor && is_slow && is_due) {
                return None;
            }
            self.slow_masters.insert(name.to_owned(), (set.epoch, now_ms));
        }
        let ReplicaSetState { epoch, version, .. } = *set;
        Some(ControllerCommand::Call {
            epoch,
            version,
            leaving: Some(master),
            is_cut_off: false,
            forbids_loss: false,
        })
    }

    /// Ends an election as soon as no better candidate can be expected.
    fn choose_master_when_ready(
        &mut self,
        view: &ReplicaSetWithLiveness<'_>,
    ) -> Option<ControllerCommand> {
        let ReplicaSetWithLiveness { name, set, liveness, now_ms } = *view;
        let election = set.election.as_ref()?;
        let candidates = ElectionCandidates::new(name, set, liveness, self.policy, now_ms)?;
        let barred = set.replica_barred_from_winning();
        let best = candidates.best_candidate();
        // If no replica can take over, the master that wanted to step down stays.
        let can_stay = |(n, promise)| barred == Some(n) && !candidates.has_safer_rival(promise);
        let stays = || barred.filter(|_| candidates.eligible_members().any(can_stay));
        // The replica that an operator names would discard what another winner lacks.
        let is_acceptable =
            |n: &ReplicaNumber| !election.accept_loss || election.wanted.is_none_or(|it| it == *n);
        let Some(winner) = best.or_else(stays).filter(is_acceptable) else {
            self.candidate_since.remove(name);
            return None;
        };
        let stage = (election.epoch, best.is_some());
        let first = self.candidate_since.entry(name.to_owned()).or_insert((stage, now_ms));
        if first.0 != stage {
            *first = (stage, now_ms);
        }
        let waited_ms = now_ms.saturating_sub(first.1);
        let awaited = candidates.awaited_members();
        // Connected members are being asked for their promise now. One that steps down may have no
        // disk.
        let is_promise_pending =
            |n: &ReplicaNumber| barred != Some(*n) && view.is_online(*n, set.in_sync[n].id);
        let has_promised =
            |wanted: ReplicaNumber| candidates.connected_promises().any(|(n, _)| n == wanted);
        let awaits_preferred = election.wanted.is_some_and(|wanted| !has_promised(wanted));
        let mut others =
            candidates.eligible_members().filter(|(number, _)| barred != Some(*number));
        let all_crashed = others.all(|(_, promise)| promise.crashed);
        let all_restarted = !candidates.has_unrestarted_candidate();
        let wait_ms = if awaited.is_empty()
            && !awaits_preferred
            && candidates.eligible_members().next().is_some()
        {
            0
        } else if !election.accept_loss && !candidates.is_safe_without_offline() {
            candidates.has_majority().then_some(self.policy.offline_member_wait_ms)?
        } else if all_crashed && !election.accept_loss {
            self.policy.offline_member_wait_ms
        } else if awaited.iter().any(is_promise_pending) || awaits_preferred || all_restarted {
            self.policy.heartbeat_timeout_ms
        } else {
            0
        };
        if waited_ms < wait_ms {
            return None;
        }
        let present = candidates.next_in_sync(winner);
        if set.winner_and_is_in_sync(&present).is_some_and(|(number, _)| number == winner) {
            return Some(ControllerCommand::Choose { epoch: election.epoch, present });
        }
        // The state machine ranks by logs alone, so name the winner with a `FailOver` first.
        let ReplicaSetState { epoch, version, .. } = *set;
        Some(ControllerCommand::FailOver {
            epoch,
            version,
            to: Some(winner),
            accept_loss: election.accept_loss,
        })
    }
}

/// A replica set and the liveness of its replicas at one point in time.
#[derive(Clone, Copy)]
struct ReplicaSetWithLiveness<'a> {
    name: &'a str,
    set: &'a ReplicaSetState,
    liveness: &'a LivenessTracker,
    now_ms: u64,
}

impl ReplicaSetWithLiveness<'_> {
    fn is_online(&self, number: ReplicaNumber, id: u64) -> bool {
        self.liveness.is_online(self.name, number, id, self.now_ms)
    }

    /// Returns the command that records what the master's last heartbeat reported, if anything is
    /// new.
    fn command_from_heartbeat(&self, watermarks_due: bool) -> Option<ControllerCommand> {
        let ReplicaSetState { epoch, version, .. } = *self.set;
        let number = self.set.master?.number;
        let (_, heartbeat) = self.liveness.last_heartbeat(self.name, number, self.now_ms)?;
        let id = self.set.in_sync.get(&number)?.id;
        if heartbeat.data_dir_id != id {
            return None;
        }
        if heartbeat.began_without_controller && heartbeat.master_epoch > epoch {
            return Some(ControllerCommand::Alone {
                epoch,
                led: heartbeat.master_epoch,
                number,
                id,
                run: heartbeat.incarnation,
            });
        }
        let is_new =
            |number: &ReplicaNumber| self.set.in_sync.get(number).is_some_and(|m| m.epoch < epoch);
        let numbers: BTreeSet<_> =
            heartbeat.members_with_epoch_start.iter().copied().filter(is_new).collect();
        let recorded = |shard: usize| self.set.watermarks.get(shard).copied().unwrap_or(0);
        let has_risen = (0..).zip(&heartbeat.watermarks).any(|(shard, end)| *end > recorded(shard));
        let is_needed = self.set.replicas.len() > self.set.in_sync.len();
        let watermarks_due = watermarks_due && is_needed && has_risen;
        let watermarks = if watermarks_due { heartbeat.watermarks.clone() } else { Vec::new() };
        let is_master = heartbeat.master_epoch == epoch && self.set.election.is_none();
        (is_master && (watermarks_due || !numbers.is_empty()))
            .then_some(ControllerCommand::Reached { epoch, version, numbers, watermarks })
    }

    /// Revokes an expired acceptance of data loss: the next replica to start must not win by it.
    fn revoke_expired_accept_loss(&self) -> Option<ControllerCommand> {
        let is_accepted = self.set.election.as_ref()?.accept_loss;
        let ReplicaSetState { epoch, version, .. } = *self.set;
        let call = ControllerCommand::Call {
            epoch,
            version,
            leaving: None,
            is_cut_off: false,
            forbids_loss: true,
        };
        (is_accepted && !self.liveness.accepts_loss(self.name, self.now_ms)).then_some(call)
    }

    /// Suspects a master whose heartbeats have stopped, if another in-sync replica is online.
    fn suspect_silent_master(&self) -> Option<LeaderAction> {
        let master = self.set.master?;
        let others = || self.set.in_sync.iter().filter(|(number, _)| **number != master.number);
        let opinion = self.liveness.verdict(self.name, master.number, master.run, self.now_ms);
        // An elected broker first restarts and recovers its log. Its incarnation stays the same:
        // another incarnation has lost the master's disk, and will not become master.
        let last = self.liveness.last_heartbeat(self.name, master.number, self.now_ms);
        let is_starting = |(idle_ms, heartbeat): (u64, &ReplicaHeartbeat)| {
            let is_elected_incarnation = [0, master.run].contains(&heartbeat.incarnation);
            let seeks_member = others().any(|(_, member)| member.epoch < self.set.epoch);
            let wait_ms = if seeks_member { MEMBER_WAIT_MS } else { 0 };
            is_elected_incarnation
                && idle_ms
                    < if heartbeat.master_epoch < self.set.epoch {
                        RECOVERY_SILENCE_MS
                    } else {
                        wait_ms
                    }
        };
        if last.is_some_and(is_starting) {
            return None;
        }
        if opinion != LivenessVerdict::Silent
            || !others().any(|(number, m)| self.is_online(*number, m.id))
        {
            return None;
        }
        let ReplicaSetState { epoch, version, .. } = *self.set;
        let command = ControllerCommand::Call {
            epoch,
            version,
            leaving: None,
            is_cut_off: false,
            forbids_loss: false,
        };
        Some(LeaderAction::SuspectMaster(
            master,
            CommandProposal { set: self.name.to_owned(), command },
        ))
    }
}

#[cfg(test)]
mod tests;
