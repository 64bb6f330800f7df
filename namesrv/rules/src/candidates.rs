//! Decides which replicas may win an election, which is best, and why an election must wait. No
//! I/O; each call gets the time.
//!
//! A member of the in-sync set that has run without a restart since it had the complete log is
//! *confirmed*: it has every acknowledged message. A replica that restarted may run on an old copy
//! of its disk, and cannot tell.
//!
//! Invariants, unless an operator accepts a loss:
//! - without a confirmed member, nobody wins before all members have promised or are known to have
//!   lost their disks;
//! - an unconfirmed member wins only if its log covers that of a confirmed one. Without a confirmed
//!   one, a log that covers all others wins, whatever else counts against its replica;
//! - a log that ends below a high watermark which any member knows never wins;
//! - a replica whose clock is far ahead does not win while another member exists: it would deliver
//!   delayed messages early, and delete others.

use crate::liveness::LivenessTracker;
use crate::replica_set::{ElectionPromise, MasterElection, ReplicaNumber, ReplicaSetState};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// Clock skew below this is ignored, because heartbeats can be delayed this much.
const CLOCK_NOISE_MS: u64 = 2_000;

/// Settings of elections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ElectionPolicy {
    /// A replica counts as offline after this time without a heartbeat.
    pub heartbeat_timeout_ms: u64,
    /// How long an election waits for offline members, where it may proceed without them.
    pub offline_member_wait_ms: u64,
    /// A replica whose clock is further ahead is not elected while another member exists.
    pub clock_skew_ms_max: u64,
    /// After all members restarted, a majority of them is enough.
    pub majority_after_full_restart: bool,
}

impl Default for ElectionPolicy {
    fn default() -> ElectionPolicy {
        let silence_ms = 600;
        let return_wait_ms = 10_000;
        let clock_skew_ms_max = 60_000;
        ElectionPolicy {
            heartbeat_timeout_ms: silence_ms,
            offline_member_wait_ms: return_wait_ms,
            clock_skew_ms_max,
            majority_after_full_restart: false,
        }
    }
}

/// Whether one log is at least as new as the other in every shard.
fn is_log_at_least_as_new(one: &ElectionPromise, other: &ElectionPromise) -> bool {
    let mut shards = one.shards.iter().zip(&other.shards);
    shards.all(|(own, theirs)| (own.epoch, own.end) >= (theirs.epoch, theirs.end))
}

/// Evaluates the candidates of one election at a given time.
#[derive(Debug)]
pub struct ElectionCandidates<'a> {
    name: &'a str,
    set: &'a ReplicaSetState,
    election: &'a MasterElection,
    liveness: &'a LivenessTracker,
    policy: ElectionPolicy,
    now_ms: u64,
}

impl<'a> ElectionCandidates<'a> {
    /// Returns `None` if the replica set has no election.
    pub fn new(
        name: &'a str,
        set: &'a ReplicaSetState,
        presence: &'a LivenessTracker,
        policy: ElectionPolicy,
        now_ms: u64,
    ) -> Option<ElectionCandidates<'a>> {
        Some(ElectionCandidates {
            name,
            set,
            election: set.election.as_ref()?,
            liveness: presence,
            policy,
            now_ms,
        })
    }

    /// The promises of replicas that are connected.
    pub(crate) fn connected_promises(
        &self,
    ) -> impl Iterator<Item = (ReplicaNumber, &'a ElectionPromise)> {
        let all = self.election.promises.iter().map(|(replica, promise)| (*replica, promise));
        all.filter(|(n, promise)| self.liveness.is_online(self.name, *n, promise.id, self.now_ms))
    }

    /// The promises of in-sync members, connected or not.
    fn member_promises(&self) -> impl Iterator<Item = (ReplicaNumber, &'a ElectionPromise)> {
        let all = self.election.promises.iter().map(|(replica, promise)| (*replica, promise));
        all.filter(|(n, promise)| self.set.in_sync.get(n).is_some_and(|m| m.id == promise.id))
    }

    /// Connected in-sync members that are not known to be missing messages.
    pub(crate) fn eligible_members(
        &self,
    ) -> impl Iterator<Item = (ReplicaNumber, &'a ElectionPromise)> {
        self.connected_promises().filter(|(n, promise)| {
            self.set.is_valid_promise(*n, promise) && !self.is_below_watermark(promise)
        })
    }

    /// Whether a log ends below a high watermark that a member knows, this one included.
    fn is_below_watermark(&self, promise: &ElectionPromise) -> bool {
        let shards = |(_, other): (ReplicaNumber, &'a ElectionPromise)| {
            promise.shards.iter().zip(&other.shards)
        };
        self.member_promises().flat_map(shards).any(|(own, other)| {
            // A recovery also includes replicas that were offline when a loss was accepted.
            let is_waived = self.election.is_recovery && other.epoch < own.epoch;
            own.end < other.watermark && !is_waived
        })
    }

    /// Whether this replica is behind every other member in some shard. If one disk is bad, it
    /// belongs to such a replica.
    fn is_behind_all_in_some_shard(
        &self,
        replica: ReplicaNumber,
        promise: &ElectionPromise,
    ) -> bool {
        let others = || self.member_promises().filter(|(other, _)| *other != replica);
        let is_behind = |shard: usize| {
            let end = |candidate: &ElectionPromise| {
                candidate.shards.get(shard).map(|log| (log.epoch, log.end))
            };
            others().all(|(_, other)| end(promise) < end(other))
        };
        others().next().is_some() && (0..promise.shards.len()).any(is_behind)
    }

    fn is_log_trusted_without_restart(&self, promise: &ElectionPromise) -> bool {
        !promise.restarted && !self.election.is_recovery
    }

    pub(crate) fn has_unrestarted_candidate(&self) -> bool {
        self.eligible_members().any(|(_, promise)| self.is_log_trusted_without_restart(promise))
    }

    /// Whether another member may have acknowledged messages that this one is missing, and is the
    /// safer choice.
    pub(crate) fn has_safer_rival(&self, promise: &ElectionPromise) -> bool {
        if self.has_unrestarted_candidate() {
            let is_matched = |(_, other)| {
                self.is_log_trusted_without_restart(other) && is_log_at_least_as_new(promise, other)
            };
            return !self.is_log_trusted_without_restart(promise)
                && !self.eligible_members().any(is_matched);
        }
        let has_all = |own: &ElectionPromise| {
            self.eligible_members().all(|(_, other)| is_log_at_least_as_new(own, other))
        };
        !has_all(promise) && self.eligible_members().any(|(_, other)| has_all(other))
    }

    /// In-sync members whose disks may still exist.
    fn in_sync_members_with_disk(&self) -> impl Iterator<Item = ReplicaNumber> {
        let has_disk = |replica: &ReplicaNumber| !self.set.has_lost_disk(*replica);
        self.set.in_sync.keys().copied().filter(has_disk)
    }

    /// Members that have not promised, or have gone offline since.
    pub(crate) fn awaited_members(&self) -> Vec<ReplicaNumber> {
        self.in_sync_members_with_disk()
            .filter(|n| !self.connected_promises().any(|(promised, _)| promised == *n))
            .collect()
    }

    /// Whether no offline member can have acknowledged messages that the best candidate is missing.
    pub(crate) fn is_safe_without_offline(&self) -> bool {
        self.has_unrestarted_candidate() || self.awaited_members().is_empty()
    }

    /// Whether the policy allows a majority to decide, and the eligible members form one.
    pub(crate) fn has_majority(&self) -> bool {
        self.policy.majority_after_full_restart
            && self.eligible_members().count() * 2 > self.set.in_sync.len()
    }

    fn skew_ms(&self, replica: ReplicaNumber) -> i64 {
        self.liveness.clock_skew_ms(self.name, self.set, replica)
    }

    fn is_barred_by_skew(&self, replica: ReplicaNumber) -> bool {
        let skew_ms = u64::try_from(self.skew_ms(replica)).unwrap_or(0);
        let is_requested = self.election.accept_loss || self.election.wanted == Some(replica);
        let has_others = self.in_sync_members_with_disk().any(|other| other != replica);
        skew_ms > self.policy.clock_skew_ms_max && has_others && !is_requested
    }

    /// Whether a replica that is barred for clock skew may have acknowledged messages that this one
    /// is missing.
    fn trails_skewed_replica(&self, replica: ReplicaNumber, promise: &ElectionPromise) -> bool {
        let log = |candidate: &ElectionPromise| (candidate.log_epoch, candidate.length);
        let is_better = |(other, theirs): (ReplicaNumber, &ElectionPromise)| {
            self.is_barred_by_skew(other) && log(theirs) > log(promise)
        };
        // In a recovery, a log of middle length may be of a replica that was not in sync.
        let is_doubtful =
            self.election.is_recovery || self.is_behind_all_in_some_shard(replica, promise);
        is_doubtful && !self.has_unrestarted_candidate() && self.eligible_members().any(is_better)
    }

    /// The replica that should win if the election ended at this moment.
    pub(crate) fn best_candidate(&self) -> Option<ReplicaNumber> {
        let MasterElection { wanted, accept_loss, .. } = *self.election;
        let barred = self.set.replica_barred_from_winning();
        let has_confirmed = self.has_unrestarted_candidate();
        let can_lead = |&(n, promise): &(ReplicaNumber, &ElectionPromise)| {
            let is_unsafe = !accept_loss && self.has_safer_rival(promise)
                || self.trails_skewed_replica(n, promise);
            barred != Some(n) && !self.is_barred_by_skew(n) && !is_unsafe
        };
        let named =
            self.connected_promises().find(|(replica, _)| accept_loss && wanted == Some(*replica));
        let rank = |(replica, promise): &(ReplicaNumber, &ElectionPromise)| {
            let last = self.liveness.last_heartbeat(self.name, *replica, self.now_ms);
            let is_doubtful = !self.is_log_trusted_without_restart(promise)
                && self.is_behind_all_in_some_shard(*replica, promise);
            let is_wanted = wanted == Some(*replica) && (has_confirmed || !is_doubtful);
            // Not all candidates of a recovery were in sync, so only their logs are compared.
            let faults = (!self.election.is_recovery).then(|| {
                let is_skewed = self.skew_ms(*replica).unsigned_abs() > CLOCK_NOISE_MS;
                (
                    last.is_some_and(|(_, heartbeat)| heartbeat.is_disk_full),
                    promise.damaged,
                    is_skewed,
                )
            });
            let log = Reverse((promise.log_epoch, promise.length));
            (self.has_safer_rival(promise), !is_wanted, is_doubtful, faults, log, *replica)
        };
        let any =
            || self.connected_promises().filter(can_lead).min_by_key(rank).filter(|_| accept_loss);
        let best = named
            .or_else(|| self.eligible_members().filter(can_lead).min_by_key(rank))
            .or_else(any);
        best.map(|(replica, _)| replica)
    }

    /// The replicas that stay in sync if `winner` wins.
    pub(crate) fn next_in_sync(&self, winner: ReplicaNumber) -> BTreeSet<ReplicaNumber> {
        let cut_off = self.set.replica_barred_from_winning().filter(|_| self.election.is_cut_off);
        let stays =
            |replica: &ReplicaNumber| !self.election.is_recovery && cut_off != Some(*replica);
        self.eligible_members().map(|(replica, _)| replica).filter(stays).chain([winner]).collect()
    }

    /// Why no master can be elected at this moment, and what an operator can do. `None`: one can, or
    /// no member has promised yet.
    pub fn blocking_reason(&self) -> Option<String> {
        let name = self.name;
        self.connected_promises().next()?;
        let awaited = self.awaited_members();
        let listed = awaited.iter().map(ReplicaNumber::to_string).collect::<Vec<_>>().join(" and ");
        if self.best_candidate().is_some() && !self.is_safe_without_offline() && self.has_majority()
        {
            return Some(format!(
                "waiting for replica {listed}, for {} s (`return_wait`): a master is elected \
                 without it after that",
                self.policy.offline_member_wait_ms / 1000
            ));
        }
        if self.best_candidate().is_some() {
            return (!self.is_safe_without_offline() && !self.election.accept_loss).then(|| {
                format!(
                    "waiting for replica {listed}, which may have messages that the restarted \
                     replicas lack: start it, with an empty data directory if its disk is lost, or \
                     run `ringmq cluster failover {name} --accept-loss`"
                )
            });
        }
        if let Some((replica, _)) =
            self.eligible_members().find(|(replica, _)| self.is_barred_by_skew(*replica))
        {
            return Some(format!(
                "the clock of replica {replica} is {} s ahead, and `max_clock_skew` is {} s: correct \
                 it, or run `ringmq cluster failover {name} --to {replica}`",
                self.skew_ms(replica) / 1000,
                self.policy.clock_skew_ms_max / 1000
            ));
        }
        let is_eligible = |replica: ReplicaNumber| {
            self.eligible_members().any(|(eligible, _)| eligible == replica)
        };
        let (replica, _) = self.connected_promises().find(|(replica, _)| !is_eligible(*replica))?;
        let start = if awaited.is_empty() {
            "start all other replicas, then ".to_owned()
        } else {
            format!("start replica {listed}, or ")
        };
        Some(format!(
            "replica {replica} lacks acknowledged messages, as after a restore: {start}run `ringmq \
             cluster failover {name} --accept-loss`"
        ))
    }
}
