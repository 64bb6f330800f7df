//! When this name server last heard of each replica, and what it said. Plain data: each call gets
//! the time.
//!
//! Nothing of this is kept on disk or agreed on. It decides only *when* something is asked of the
//! table, never what is right.

use crate::set::{BrokerSet, Number};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A name server that started has heard of every running broker after this time: brokers try again
/// at least every 2 s. Until then its silence means nothing.
pub const BROKERS_RETURN_MS: u64 = 2_500;

/// An operator's acceptance of a loss holds for this long. `ringmq cluster failover` waits longer.
const LOSS_MS: u64 = 4_000;

/// What a replica says in each sign of life.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Beat {
    /// Its id.
    pub id: u64,
    /// Its run.
    pub run: u64,
    /// End of each shard's log.
    pub ends: Vec<u64>,
    /// The epoch in which it leads; 0: none.
    pub leads: u32,
    /// It began that epoch without the controller.
    pub alone: bool,
    /// Of a master: the high watermark of each shard.
    pub watermarks: Vec<u64>,
    /// Of a master: the members that have the first unit of the epoch.
    pub reached: Vec<Number>,
    /// How far its time of day was ahead of this name server's; `None`: it does not say.
    pub clock_ahead_ms: Option<i64>,
    /// Its disk has no space for messages.
    pub is_full: bool,
    /// Of a slave: it hears no master.
    pub lacks_master: bool,
}

/// What one name server thinks of a master.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Opinion {
    /// Heard of a moment ago.
    Alive,
    /// Silent for too long.
    Silent,
    /// This name server started a moment ago.
    Unknown,
}

/// The last heartbeat of each replica, and what masters have reported of their sets.
#[derive(Debug)]
pub struct Presence {
    started_ms: u64,
    silence_ms: u64,
    heard: BTreeMap<(String, Number), (u64, Beat)>,
    /// By set: up to where all members have the log of each shard, and the epoch whose master said so.
    common: BTreeMap<String, (u32, Vec<u64>)>,
    /// By set: the version from which its master wants to remove a slave, and since when.
    removals: BTreeMap<String, (u64, u64)>,
    /// By set: when an operator accepted a loss. It is not durable, so it ends with an outage of the leader.
    losses: BTreeMap<String, u64>,
}

impl Presence {
    /// Replicas count as away after `silence_ms` without a sign of life.
    pub fn new(silence_ms: u64, now_ms: u64) -> Presence {
        let (heard, common, removals, losses) = Default::default();
        Presence { started_ms: now_ms, silence_ms, heard, common, removals, losses }
    }

    /// A replica sent a sign of life. The caller checks that it is registered, so the table here is
    /// no larger than the controller's.
    pub fn beat(&mut self, set: &str, number: Number, beat: Beat, now_ms: u64) {
        if !beat.watermarks.is_empty() {
            self.note(set, &beat);
        }
        self.heard.insert((set.to_owned(), number), (now_ms, beat));
    }

    fn note(&mut self, set: &str, beat: &Beat) {
        let (epoch, common) = self.common.entry(set.to_owned()).or_default();
        if beat.leads < *epoch {
            return;
        }
        *epoch = beat.leads;
        // If a master has less, an operator accepted a loss.
        let has_less = common.iter().zip(&beat.ends).any(|(common, end)| end < common);
        if has_less || common.len() != beat.watermarks.len() {
            common.clone_from(&beat.watermarks);
        }
        for (common, watermark) in common.iter_mut().zip(&beat.watermarks) {
            *common = (*common).max(*watermark);
        }
    }

    /// A request of a replica arrived, perhaps by way of another name server. The table took it, so the
    /// set knows the replica.
    pub fn touch(&mut self, set: &str, number: Number, id: u64, now_ms: u64) {
        let entry = self.heard.entry((set.to_owned(), number)).or_default();
        if entry.1.id != id {
            entry.1 = Beat { id, ..Beat::default() };
        }
        entry.0 = now_ms;
    }

    /// A failover that accepts a loss has reached this name server as the leader.
    pub fn accept_loss(&mut self, set: &str, now_ms: u64) {
        self.losses.insert(set.to_owned(), now_ms);
    }

    pub(crate) fn accepts_loss(&self, set: &str, now_ms: u64) -> bool {
        // An election waits for one silence before it ends.
        let limit_ms = LOSS_MS.max(self.silence_ms.saturating_mul(2));
        self.losses.get(set).is_some_and(|at_ms| now_ms.saturating_sub(*at_ms) < limit_ms)
    }

    /// Returns what the replica said last, and how long ago.
    pub fn last(&self, set: &str, number: Number, now_ms: u64) -> Option<(u64, &Beat)> {
        let (heard_ms, beat) = self.heard.get(&(set.to_owned(), number))?;
        Some((now_ms.saturating_sub(*heard_ms), beat))
    }

    /// Whether the replica, on this disk, was heard of a moment ago.
    pub fn is_here(&self, set: &str, number: Number, id: u64, now_ms: u64) -> bool {
        let last = self.last(set, number, now_ms);
        last.is_some_and(|(idle_ms, beat)| beat.id == id && idle_ms < self.silence_ms)
    }

    /// Returns the opinion about one run of a replica.
    pub fn opinion(&self, set: &str, number: Number, run: u64, now_ms: u64) -> Opinion {
        match self.last(set, number, now_ms).filter(|(_, beat)| beat.run == run) {
            Some((idle_ms, _)) if idle_ms < self.silence_ms => Opinion::Alive,
            Some(_) => Opinion::Silent,
            None if now_ms.saturating_sub(self.started_ms) < BROKERS_RETURN_MS => Opinion::Unknown,
            None => Opinion::Silent,
        }
    }

    /// Whether a log with these ends lacks what a master of `set` said every member has: it is an old
    /// copy of the disk.
    pub fn is_outdated(&self, name: &str, set: &BrokerSet, ends: &[u64]) -> bool {
        let lacks = |common: &[u64]| {
            common.len() == ends.len() && common.iter().zip(ends).any(|(common, end)| end < common)
        };
        let waived_below = set.loss_epoch.max(if set.loss_accepted { set.epoch } else { 0 });
        let heard = self.common.get(name).filter(|(epoch, _)| *epoch >= waived_below);
        lacks(&set.watermarks) || heard.is_some_and(|(_, common)| lacks(common))
    }

    /// How far the clock of a replica is ahead of the median of its set, offline replicas included.
    /// This name server's own clock decides only between two: it may share a host with the wrong one.
    pub(crate) fn clock_skew_ms(&self, name: &str, set: &BrokerSet, number: Number) -> i64 {
        let clock = |number: &Number| self.heard.get(&(name.to_owned(), *number))?.1.clock_ahead_ms;
        let Some(own) = clock(&number) else { return 0 };
        let mut clocks: Vec<i64> = set.replicas.keys().filter_map(clock).collect();
        if clocks.len() < 3 {
            clocks.push(0);
        }
        clocks.sort_unstable();
        own.saturating_sub(clocks[(clocks.len() - 1) / 2])
    }

    /// Notes that a master wants to remove a slave from this version of the in-sync set. Returns whether
    /// it has wanted that for long enough to know which slaves are alive.
    pub(crate) fn has_waited(&mut self, name: &str, version: u64, now_ms: u64) -> bool {
        let asked = self.removals.entry(name.to_owned()).or_insert((version, now_ms));
        if asked.0 != version {
            *asked = (version, now_ms);
        }
        now_ms.saturating_sub(asked.1) >= self.silence_ms * 3 / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_counts_only_after_brokers_had_time_to_return() {
        let mut presence = Presence::new(600, 1_000);
        assert_eq!(presence.opinion("s", 0, 7, 3_400), Opinion::Unknown);
        assert_eq!(presence.opinion("s", 0, 7, 3_500), Opinion::Silent);
        let beat = Beat { id: 1, run: 7, ..Beat::default() };
        presence.beat("s", 0, beat, 1_000);
        assert_eq!(presence.opinion("s", 0, 7, 1_599), Opinion::Alive);
        assert_eq!(presence.opinion("s", 0, 7, 1_600), Opinion::Silent);
        assert_eq!(presence.opinion("s", 0, 8, 1_100), Opinion::Unknown, "another run");
        assert!(presence.is_here("s", 0, 1, 1_100) && !presence.is_here("s", 0, 2, 1_100));
        presence.touch("s", 0, 2, 1_700);
        assert!(presence.is_here("s", 0, 2, 1_800));
    }

    #[test]
    fn a_log_that_ends_below_the_watermark_is_an_old_copy() {
        let mut presence = Presence::new(600, 0);
        let mut set = BrokerSet { epoch: 3, ..BrokerSet::default() };
        assert!(!presence.is_outdated("s", &set, &[0, 0]));
        let ends = vec![90, 90];
        let beat = Beat { leads: 3, ends, watermarks: vec![10, 20], ..Beat::default() };
        presence.beat("s", 0, beat.clone(), 1);
        assert!(!presence.is_outdated("s", &set, &[10, 20]));
        assert!(presence.is_outdated("s", &set, &[90, 19]));
        // A new master does not know yet what the others have.
        set.epoch = 4;
        presence.beat("s", 1, Beat { leads: 4, watermarks: vec![0, 0], ..beat.clone() }, 2);
        presence.beat("s", 0, Beat { watermarks: vec![80, 80], ..beat.clone() }, 3);
        assert!(!presence.is_outdated("s", &set, &[10, 20]), "a master that was replaced");
        assert!(presence.is_outdated("s", &set, &[90, 19]));
        (set.epoch, set.loss_accepted) = (5, true);
        assert!(!presence.is_outdated("s", &set, &[5, 5]), "a loss was accepted");
        let after = Beat { leads: 5, ends: vec![5, 5], watermarks: vec![4, 4], ..beat };
        presence.beat("s", 2, after, 4);
        assert!(!presence.is_outdated("s", &set, &[4, 4]));
        assert!(presence.is_outdated("s", &set, &[3, 4]));
    }
}
