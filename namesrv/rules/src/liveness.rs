//! The last heartbeat that this name server received from each replica. No I/O; the time is a
//! parameter.
//!
//! This state is neither persisted nor replicated. It decides only *when* a command is proposed,
//! never whether it is valid.

use crate::replica_set::{ReplicaNumber, ReplicaSetState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Every running broker has reconnected this long after a name server starts: brokers retry at
/// least every 2 s. Until then, missing heartbeats mean nothing.
pub const BROKER_RECONNECT_MS: u64 = 2_500;

/// A master that has been silent for this long is not asked to hand over, however long elections
/// wait for it.
pub(crate) const HANDOVER_SILENCE_MS: u64 = 2_000;

/// An operator's acceptance of a loss holds for this long. `ringmq cluster failover` waits longer.
const ACCEPT_LOSS_TTL_MS: u64 = 4_000;

/// What a replica reports to the controller in each heartbeat.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaHeartbeat {
    /// Id of the replica's data directory.
    pub data_dir_id: u64,
    /// Identifies this start of the broker.
    pub incarnation: u64,
    /// End of each shard's log.
    pub log_end_by_shard: Vec<u64>,
    /// The epoch in which the replica is master; 0: none.
    pub master_epoch: u32,
    /// The replica began that epoch without the controller.
    pub began_without_controller: bool,
    /// Masters only: the high watermark of each shard.
    pub watermarks: Vec<u64>,
    /// Masters only: the members that have the first write unit of the epoch.
    pub members_with_epoch_start: Vec<ReplicaNumber>,
    /// How far the replica's wall clock was ahead of this name server's; `None`: not reported.
    pub clock_ahead_ms: Option<i64>,
    /// The replica's disk has no space for messages.
    pub is_disk_full: bool,
    /// Masters only: the disk is much slower than those of the slaves, which could do without it.
    pub is_disk_slow: bool,
    /// Slaves only: the replica receives nothing from a master.
    pub master_unreachable: bool,
    /// Masters only: the replica hands over when it is asked to.
    pub can_hand_over: bool,
}

/// Asks a running master to hand over, and then to request an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HandoverRequest {
    /// The replica that an operator has named.
    pub successor: Option<ReplicaNumber>,
}

/// Whether a master is alive, as seen by one name server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LivenessVerdict {
    /// A heartbeat arrived recently.
    Alive,
    /// No heartbeat arrived within the timeout.
    Silent,
    /// This name server started too recently to tell.
    Unknown,
}

/// The last heartbeat of each replica, and what masters have reported about their replica sets.
#[derive(Debug)]
pub struct LivenessTracker {
    started_ms: u64,
    heartbeat_timeout_ms: u64,
    heartbeats: BTreeMap<(String, ReplicaNumber), (u64, ReplicaHeartbeat)>,
    /// By replica set: the epoch of the reporting master, and the high watermark of each shard.
    watermarks: BTreeMap<String, (u32, Vec<u64>)>,
    /// By replica set: the version from which its master wants to remove a slave, and since when.
    pending_in_sync_removals: BTreeMap<String, (u64, u64)>,
    /// By replica set: when an operator accepted a loss. It is not durable, so it ends with an
    /// outage of the leader.
    loss_accepted_at: BTreeMap<String, u64>,
    /// By replica set: the epoch whose master is to hand over, and when that was requested.
    handover_requests: BTreeMap<String, (u32, u64, HandoverRequest)>,
}

impl LivenessTracker {
    /// Creates a tracker in which replicas are offline after `silence_ms` without a heartbeat.
    pub fn new(silence_ms: u64, now_ms: u64) -> LivenessTracker {
        let (heartbeats, watermarks, removals, loss_accepted_at) = Default::default();
        LivenessTracker {
            started_ms: now_ms,
            heartbeat_timeout_ms: silence_ms,
            heartbeats,
            watermarks,
            pending_in_sync_removals: removals,
            loss_accepted_at,
            handover_requests: BTreeMap::new(),
        }
    }

    /// Records a heartbeat. The caller checks that the replica is registered, so this map is no
    /// larger than the controller's table.
    pub fn record_heartbeat(
        &mut self,
        set: &str,
        number: ReplicaNumber,
        mut heartbeat: ReplicaHeartbeat,
        now_ms: u64,
    ) {
        if !heartbeat.watermarks.is_empty() {
            self.record_watermarks(set, &heartbeat);
        }
        let key = (set.to_owned(), number);
        // An elected broker reports empty logs until it has recovered them. No log shrinks within
        // one incarnation.
        if heartbeat.log_end_by_shard.iter().all(|end| *end == 0)
            && let Some((_, last)) = self.heartbeats.get(&key)
            && last.data_dir_id == heartbeat.data_dir_id
            && last.incarnation == heartbeat.incarnation
        {
            heartbeat.log_end_by_shard.clone_from(&last.log_end_by_shard);
        }
        self.heartbeats.insert(key, (now_ms, heartbeat));
    }

    fn record_watermarks(&mut self, set: &str, heartbeat: &ReplicaHeartbeat) {
        let (epoch, common) = self.watermarks.entry(set.to_owned()).or_default();
        if heartbeat.master_epoch < *epoch {
            return;
        }
        *epoch = heartbeat.master_epoch;
        // If the master's log ends below a watermark, an operator accepted a loss.
        let has_less =
            common.iter().zip(&heartbeat.log_end_by_shard).any(|(common, end)| end < common);
        if has_less || common.len() != heartbeat.watermarks.len() {
            common.clone_from(&heartbeat.watermarks);
        }
        for (common, watermark) in common.iter_mut().zip(&heartbeat.watermarks) {
            *common = (*common).max(*watermark);
        }
    }

    /// Marks a replica as alive because its request arrived, perhaps through another name server.
    /// The request was accepted, so the replica is registered.
    pub fn mark_alive(&mut self, set: &str, number: ReplicaNumber, id: u64, now_ms: u64) {
        let entry = self.heartbeats.entry((set.to_owned(), number)).or_default();
        if entry.1.data_dir_id != id {
            entry.1 = ReplicaHeartbeat { data_dir_id: id, ..ReplicaHeartbeat::default() };
        }
        entry.0 = now_ms;
    }

    /// Records that a failover that accepts data loss has reached this name server as the leader.
    pub fn record_loss_accepted(&mut self, set: &str, now_ms: u64) {
        self.loss_accepted_at.insert(set.to_owned(), now_ms);
    }

    pub(crate) fn accepts_loss(&self, set: &str, now_ms: u64) -> bool {
        // An election waits for one heartbeat timeout before it ends.
        let ttl_ms = ACCEPT_LOSS_TTL_MS.max(self.heartbeat_timeout_ms.saturating_mul(2));
        self.loss_accepted_at.get(set).is_some_and(|at_ms| now_ms.saturating_sub(*at_ms) < ttl_ms)
    }

    pub(crate) fn request_handover(
        &mut self,
        set: &str,
        epoch: u32,
        request: HandoverRequest,
        now_ms: u64,
    ) {
        self.handover_requests.insert(set.to_owned(), (epoch, now_ms, request));
    }

    /// Takes the request that the response to a heartbeat of this epoch's master carries. One that
    /// has waited for long is dropped: nobody expects it any more.
    pub fn take_handover_request(
        &mut self,
        set: &str,
        master_epoch: u32,
        now_ms: u64,
    ) -> Option<HandoverRequest> {
        self.handover_requests.get(set).filter(|(epoch, ..)| *epoch <= master_epoch)?;
        let (epoch, at_ms, request) = self.handover_requests.remove(set)?;
        let is_fresh = now_ms.saturating_sub(at_ms) < HANDOVER_SILENCE_MS;
        (epoch == master_epoch && is_fresh).then_some(request)
    }

    /// Returns the replica's last heartbeat and its age in milliseconds.
    pub fn last_heartbeat(
        &self,
        set: &str,
        number: ReplicaNumber,
        now_ms: u64,
    ) -> Option<(u64, &ReplicaHeartbeat)> {
        let (received_ms, heartbeat) = self.heartbeats.get(&(set.to_owned(), number))?;
        Some((now_ms.saturating_sub(*received_ms), heartbeat))
    }

    /// Whether the replica, with this disk id, was seen within the heartbeat timeout.
    pub fn is_online(&self, set: &str, number: ReplicaNumber, id: u64, now_ms: u64) -> bool {
        let last = self.last_heartbeat(set, number, now_ms);
        last.is_some_and(|(idle_ms, heartbeat)| {
            heartbeat.data_dir_id == id && idle_ms < self.heartbeat_timeout_ms
        })
    }

    /// Returns whether one incarnation of a replica is alive.
    pub fn verdict(
        &self,
        set: &str,
        number: ReplicaNumber,
        incarnation: u64,
        now_ms: u64,
    ) -> LivenessVerdict {
        match self
            .last_heartbeat(set, number, now_ms)
            .filter(|(_, heartbeat)| heartbeat.incarnation == incarnation)
        {
            Some((idle_ms, _)) if idle_ms < self.heartbeat_timeout_ms => LivenessVerdict::Alive,
            Some(_) => LivenessVerdict::Silent,
            None if now_ms.saturating_sub(self.started_ms) < BROKER_RECONNECT_MS => {
                LivenessVerdict::Unknown
            }
            None => LivenessVerdict::Silent,
        }
    }

    /// Whether a log with these ends is below a high watermark that a master of `set` reported, and
    /// so is a stale copy of the disk.
    pub fn is_below_reported_watermark(
        &self,
        name: &str,
        set: &ReplicaSetState,
        ends: &[u64],
    ) -> bool {
        let is_behind = |common: &[u64]| {
            common.len() == ends.len() && common.iter().zip(ends).any(|(common, end)| end < common)
        };
        let waived_below = set.loss_epoch.max(if set.loss_accepted { set.epoch } else { 0 });
        let reported = self.watermarks.get(name).filter(|(epoch, _)| *epoch >= waived_below);
        is_behind(&set.watermarks) || reported.is_some_and(|(_, common)| is_behind(common))
    }

    /// How far the clock of a replica is ahead of the median of its replica set, offline replicas
    /// included. This name server's own clock only breaks a tie between two: it may share a host
    /// with the wrong one.
    pub(crate) fn clock_skew_ms(
        &self,
        name: &str,
        set: &ReplicaSetState,
        number: ReplicaNumber,
    ) -> i64 {
        let clock = |number: &ReplicaNumber| {
            self.heartbeats.get(&(name.to_owned(), *number))?.1.clock_ahead_ms
        };
        let Some(own) = clock(&number) else { return 0 };
        let mut clocks: Vec<i64> = set.replicas.keys().filter_map(clock).collect();
        if clocks.len() < 3 {
            clocks.push(0);
        }
        clocks.sort_unstable();
        own.saturating_sub(clocks[(clocks.len() - 1) / 2])
    }

    /// Records that a master wants to remove a slave from this version of the in-sync set. Returns
    /// whether it has wanted that for long enough to know which slaves are alive.
    pub(crate) fn removal_wait_elapsed(&mut self, name: &str, version: u64, now_ms: u64) -> bool {
        let pending =
            self.pending_in_sync_removals.entry(name.to_owned()).or_insert((version, now_ms));
        if pending.0 != version {
            *pending = (version, now_ms);
        }
        now_ms.saturating_sub(pending.1) >= self.heartbeat_timeout_ms * 3 / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_counts_only_after_brokers_had_time_to_return() {
        let mut liveness = LivenessTracker::new(600, 1_000);
        assert_eq!(liveness.verdict("s", 0, 7, 3_400), LivenessVerdict::Unknown);
        assert_eq!(liveness.verdict("s", 0, 7, 3_500), LivenessVerdict::Silent);
        let heartbeat =
            ReplicaHeartbeat { data_dir_id: 1, incarnation: 7, ..ReplicaHeartbeat::default() };
        liveness.record_heartbeat("s", 0, heartbeat, 1_000);
        assert_eq!(liveness.verdict("s", 0, 7, 1_599), LivenessVerdict::Alive);
        assert_eq!(liveness.verdict("s", 0, 7, 1_600), LivenessVerdict::Silent);
        assert_eq!(liveness.verdict("s", 0, 8, 1_100), LivenessVerdict::Unknown, "another run");
        assert!(liveness.is_online("s", 0, 1, 1_100) && !liveness.is_online("s", 0, 2, 1_100));
        liveness.mark_alive("s", 0, 2, 1_700);
        assert!(liveness.is_online("s", 0, 2, 1_800));
    }

    #[test]
    fn the_heartbeats_of_a_recovery_keep_the_known_log_ends() {
        let mut liveness = LivenessTracker::new(600, 0);
        let mut ends_after = |incarnation: u64, ends: [u64; 2]| {
            let heartbeat = ReplicaHeartbeat {
                data_dir_id: 1,
                incarnation,
                log_end_by_shard: ends.to_vec(),
                ..ReplicaHeartbeat::default()
            };
            liveness.record_heartbeat("s", 0, heartbeat, 1);
            liveness.last_heartbeat("s", 0, 1).unwrap().1.log_end_by_shard.clone()
        };
        assert_eq!(ends_after(7, [40, 50]), [40, 50]);
        assert_eq!(ends_after(7, [0, 0]), [40, 50]);
        assert_eq!(ends_after(7, [0, 0]), [40, 50]);
        assert_eq!(ends_after(7, [60, 50]), [60, 50]);
        assert_eq!(ends_after(8, [0, 0]), [0, 0], "another incarnation may have truncated its log");
    }

    #[test]
    fn a_log_that_ends_below_the_watermark_is_an_old_copy() {
        let mut liveness = LivenessTracker::new(600, 0);
        let mut set = ReplicaSetState { epoch: 3, ..ReplicaSetState::default() };
        assert!(!liveness.is_below_reported_watermark("s", &set, &[0, 0]));
        let ends = vec![90, 90];
        let heartbeat = ReplicaHeartbeat {
            master_epoch: 3,
            log_end_by_shard: ends,
            watermarks: vec![10, 20],
            ..ReplicaHeartbeat::default()
        };
        liveness.record_heartbeat("s", 0, heartbeat.clone(), 1);
        assert!(!liveness.is_below_reported_watermark("s", &set, &[10, 20]));
        assert!(liveness.is_below_reported_watermark("s", &set, &[90, 19]));
        // A new master does not know yet what the others have.
        set.epoch = 4;
        liveness.record_heartbeat(
            "s",
            1,
            ReplicaHeartbeat { master_epoch: 4, watermarks: vec![0, 0], ..heartbeat.clone() },
            2,
        );
        liveness.record_heartbeat(
            "s",
            0,
            ReplicaHeartbeat { watermarks: vec![80, 80], ..heartbeat.clone() },
            3,
        );
        assert!(
            !liveness.is_below_reported_watermark("s", &set, &[10, 20]),
            "a master that was replaced"
        );
        assert!(liveness.is_below_reported_watermark("s", &set, &[90, 19]));
        (set.epoch, set.loss_accepted) = (5, true);
        assert!(!liveness.is_below_reported_watermark("s", &set, &[5, 5]), "a loss was accepted");
        let after = ReplicaHeartbeat {
            master_epoch: 5,
            log_end_by_shard: vec![5, 5],
            watermarks: vec![4, 4],
            ..heartbeat
        };
        liveness.record_heartbeat("s", 2, after, 4);
        assert!(!liveness.is_below_reported_watermark("s", &set, &[4, 4]));
        assert!(liveness.is_below_reported_watermark("s", &set, &[3, 4]));
    }
}
