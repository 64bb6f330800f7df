//! Who may win an election, who should, and why it has to wait. No I/O; each call gets the time.
//!
//! A member that has run without a restart since it had the whole log is *confirmed*: it has every
//! acknowledged message. A replica that restarted may run on an old copy of its disk, and cannot tell.
//!
//! Invariants, unless an operator accepts a loss:
//! - without a confirmed member, nobody wins before all members have promised or are known to have
//!   lost their disks;
//! - a member that is not confirmed wins only with all that a confirmed one has. Without a confirmed
//!   one, a log that has all of every other wins, whatever else speaks against its replica;
//! - a log that ends below a high watermark which any member knows never wins;
//! - a replica whose clock is far ahead does not win while another member exists: it would deliver
//!   delayed messages early, and delete others.

use crate::liveness::Presence;
use crate::set::{BrokerSet, Election, Number, Promise};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A clock that differs by less is as good as any other: heartbeats may be this late.
const CLOCK_NOISE_MS: u64 = 2_000;

/// Settings of elections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// A replica counts as offline after this time without a heartbeat.
    pub silence_ms: u64,
    /// How long an election waits for offline members, where it may go on without them.
    pub return_wait_ms: u64,
    /// A replica whose clock is further ahead is not elected while another member exists.
    pub clock_skew_ms_max: u64,
    /// After all members restarted, a majority of them is enough.
    pub by_majority: bool,
}

impl Default for Policy {
    fn default() -> Policy {
        let (silence_ms, return_wait_ms, clock_skew_ms_max) = (600, 10_000, 60_000);
        Policy { silence_ms, return_wait_ms, clock_skew_ms_max, by_majority: false }
    }
}

/// Whether one log is at least as new as the other in every shard.
fn covers(one: &Promise, other: &Promise) -> bool {
    let mut shards = one.shards.iter().zip(&other.shards);
    shards.all(|(own, its)| (own.epoch, own.end) >= (its.epoch, its.end))
}

/// An election at one moment.
#[derive(Debug)]
pub struct Candidates<'a> {
    name: &'a str,
    set: &'a BrokerSet,
    election: &'a Election,
    presence: &'a Presence,
    policy: Policy,
    now_ms: u64,
}

impl<'a> Candidates<'a> {
    /// Returns `None` if the replica set has no election.
    pub fn of(
        (name, set): (&'a str, &'a BrokerSet),
        presence: &'a Presence,
        policy: Policy,
        now_ms: u64,
    ) -> Option<Candidates<'a>> {
        Some(Candidates { name, set, election: set.election.as_ref()?, presence, policy, now_ms })
    }

    /// The promises of replicas that are connected.
    pub(crate) fn promised(&self) -> impl Iterator<Item = (Number, &'a Promise)> {
        let all = self.election.promises.iter().map(|(number, promise)| (*number, promise));
        all.filter(|(n, promise)| self.presence.is_here(self.name, *n, promise.id, self.now_ms))
    }

    /// The promises of members, connected or not.
    fn of_members(&self) -> impl Iterator<Item = (Number, &'a Promise)> {
        let all = self.election.promises.iter().map(|(number, promise)| (*number, promise));
        all.filter(|(n, promise)| self.set.in_sync.get(n).is_some_and(|m| m.id == promise.id))
    }

    /// Connected members that are not known to lack anything.
    pub(crate) fn counted(&self) -> impl Iterator<Item = (Number, &'a Promise)> {
        self.promised().filter(|(n, promise)| self.set.counts(*n, promise) && !self.lacks(promise))
    }

    /// Whether a log ends below a high watermark that a member knows, this one included.
    fn lacks(&self, promise: &Promise) -> bool {
        let shards = |(_, other): (Number, &'a Promise)| promise.shards.iter().zip(&other.shards);
        self.of_members().flat_map(shards).any(|(own, other)| {
            // A recovery also asks replicas that were offline when a loss was accepted.
            let is_waived = self.election.is_recovery && other.epoch < own.epoch;
            own.end < other.watermark && !is_waived
        })
    }

    /// Whether every other member has more of some shard. If one disk is bad, it is such a one.
    fn is_shortest(&self, number: Number, promise: &Promise) -> bool {
        let others = || self.of_members().filter(|(other, _)| *other != number);
        let is_behind = |shard: usize| {
            let end = |of: &Promise| of.shards.get(shard).map(|log| (log.epoch, log.end));
            others().all(|(_, other)| end(promise) < end(other))
        };
        others().next().is_some() && (0..promise.shards.len()).any(is_behind)
    }

    fn is_confirmed(&self, promise: &Promise) -> bool {
        !promise.restarted && !self.election.is_recovery
    }

    pub(crate) fn has_confirmed(&self) -> bool {
        self.counted().any(|(_, promise)| self.is_confirmed(promise))
    }

    /// Whether another member may have acknowledged messages that this one lacks, and is the safer choice.
    pub(crate) fn is_surpassed(&self, promise: &Promise) -> bool {
        if self.has_confirmed() {
            let is_matched = |(_, other)| self.is_confirmed(other) && covers(promise, other);
            return !self.is_confirmed(promise) && !self.counted().any(is_matched);
        }
        let has_all = |own: &Promise| self.counted().all(|(_, other)| covers(own, other));
        !has_all(promise) && self.counted().any(|(_, other)| has_all(other))
    }

    /// Members whose disks may still exist.
    fn members(&self) -> impl Iterator<Item = Number> {
        let has_disk = |number: &Number| !self.set.has_lost_disk(*number);
        self.set.in_sync.keys().copied().filter(has_disk)
    }

    /// Members that have not promised, or have gone offline since.
    pub(crate) fn awaited(&self) -> Vec<Number> {
        self.members().filter(|n| !self.promised().any(|(promised, _)| promised == *n)).collect()
    }

    /// Whether no offline member can have acknowledged messages that the best candidate lacks.
    pub(crate) fn is_certain(&self) -> bool {
        self.has_confirmed() || self.awaited().is_empty()
    }

    /// Whether the operator lets these members decide without the others.
    pub(crate) fn has_majority(&self) -> bool {
        self.policy.by_majority && self.counted().count() * 2 > self.set.in_sync.len()
    }

    fn skew_ms(&self, number: Number) -> i64 {
        self.presence.clock_skew_ms(self.name, self.set, number)
    }

    fn is_held_back(&self, number: Number) -> bool {
        let skew_ms = u64::try_from(self.skew_ms(number)).unwrap_or(0);
        let is_asked_for = self.election.accept_loss || self.election.wanted == Some(number);
        let has_others = self.members().any(|other| other != number);
        skew_ms > self.policy.clock_skew_ms_max && has_others && !is_asked_for
    }

    /// Whether a replica that is held back may have acknowledged messages that this one lacks.
    fn stands_in(&self, number: Number, promise: &Promise) -> bool {
        let log = |of: &Promise| (of.log_epoch, of.length);
        let is_better =
            |(other, its): (Number, &Promise)| self.is_held_back(other) && log(its) > log(promise);
        // In a recovery, a log of middle length may be of a replica that was not in sync.
        let is_doubtful = self.election.is_recovery || self.is_shortest(number, promise);
        is_doubtful && !self.has_confirmed() && self.counted().any(is_better)
    }

    /// The replica that should win if the election ended at this moment.
    pub(crate) fn best(&self) -> Option<Number> {
        let Election { wanted, accept_loss, .. } = *self.election;
        let (barred, has_confirmed) = (self.set.barred(), self.has_confirmed());
        let can_lead = |&(n, promise): &(Number, &Promise)| {
            let is_unsafe =
                !accept_loss && self.is_surpassed(promise) || self.stands_in(n, promise);
            barred != Some(n) && !self.is_held_back(n) && !is_unsafe
        };
        let named = self.promised().find(|(number, _)| accept_loss && wanted == Some(*number));
        let rank = |(number, promise): &(Number, &Promise)| {
            let last = self.presence.last(self.name, *number, self.now_ms);
            let is_doubtful = !self.is_confirmed(promise) && self.is_shortest(*number, promise);
            let is_wanted = wanted == Some(*number) && (has_confirmed || !is_doubtful);
            // Not all who are asked in a recovery were in sync, so only their logs count there.
            let faults = (!self.election.is_recovery).then(|| {
                let is_skewed = self.skew_ms(*number).unsigned_abs() > CLOCK_NOISE_MS;
                (last.is_some_and(|(_, beat)| beat.is_full), promise.damaged, is_skewed)
            });
            let log = Reverse((promise.log_epoch, promise.length));
            (self.is_surpassed(promise), !is_wanted, is_doubtful, faults, log, *number)
        };
        let any = || self.promised().filter(can_lead).min_by_key(rank).filter(|_| accept_loss);
        let best = named.or_else(|| self.counted().filter(can_lead).min_by_key(rank)).or_else(any);
        best.map(|(number, _)| number)
    }

    /// The replicas that stay in sync if `winner` wins.
    pub(crate) fn present(&self, winner: Number) -> BTreeSet<Number> {
        let cut_off = self.set.barred().filter(|_| self.election.is_cut_off);
        let stays = |number: &Number| !self.election.is_recovery && cut_off != Some(*number);
        self.counted().map(|(number, _)| number).filter(stays).chain([winner]).collect()
    }

    /// Why no master can be elected at this moment, and what an operator can do. `None`: one can, or
    /// no member has promised yet.
    pub fn obstacle(&self) -> Option<String> {
        let name = self.name;
        self.promised().next()?;
        let awaited = self.awaited();
        let listed = awaited.iter().map(Number::to_string).collect::<Vec<_>>().join(" and ");
        if self.best().is_some() && !self.is_certain() && self.has_majority() {
            return Some(format!(
                "waiting for replica {listed}, for {} s (`return_wait`): a master is elected \
                 without it after that",
                self.policy.return_wait_ms / 1000
            ));
        }
        if self.best().is_some() {
            return (!self.is_certain() && !self.election.accept_loss).then(|| {
                format!(
                    "waiting for replica {listed}, which may have messages that the restarted \
                     replicas lack: start it, with an empty data directory if its disk is lost, or \
                     run `ringmq cluster failover {name} --accept-loss`"
                )
            });
        }
        if let Some((number, _)) = self.counted().find(|(number, _)| self.is_held_back(*number)) {
            return Some(format!(
                "the clock of replica {number} is {} s ahead, and `max_clock_skew` is {} s: correct \
                 it, or run `ringmq cluster failover {name} --to {number}`",
                self.skew_ms(number) / 1000,
                self.policy.clock_skew_ms_max / 1000
            ));
        }
        let counts = |number: Number| self.counted().any(|(counted, _)| counted == number);
        let (number, _) = self.promised().find(|(number, _)| !counts(*number))?;
        let start = if awaited.is_empty() {
            "start all other replicas, then ".to_owned()
        } else {
            format!("start replica {listed}, or ")
        };
        Some(format!(
            "replica {number} lacks acknowledged messages, as after a restore: {start}run `ringmq \
             cluster failover {name} --accept-loss`"
        ))
    }
}
