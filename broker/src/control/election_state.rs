//! Election state shared between executors and control plane: the shards' status for the
//! controller, and its decisions for the shards.

use super::shared::{ControlPlaneState, lock};
use ringmq_core::config::{ElectedEpoch, InSyncSet};
use ringmq_core::election::{
    DesiredRole, ElectionParticipant, Handover, HandoverFailure, RestartRole, Succession,
};
use ringmq_core::replicate::view::ShardReplicationView;
use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

/// A copy to the staging ring that takes longer than a lease indicates a hung disk.
const STAGING_COPY_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval for checking whether the controller has followed a master's request for an election.
const STEP_DOWN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The controller's decisions, and the broker's own handover, which every shard must apply.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ControllerDirectives {
    /// A slave accepts no data from epochs below this one.
    pub(crate) promised_epoch: u32,
    /// The next master may be missing messages that consumers have seen.
    pub(crate) allows_message_loss: bool,
    /// A master waits for these slaves.
    pub(crate) in_sync: Option<Arc<InSyncSet>>,
    /// See [`DesiredRole::replica_numbers`].
    pub(crate) known_replicas: Vec<u32>,
    /// The number of the handover for which a master rejects writes.
    pub(crate) handover: Option<u64>,
}

/// How far a master has come in giving up its role.
#[derive(Debug, Default)]
struct StepDownProgress {
    /// The controller asks this master to hand over: to this replica, or to any.
    requested_handover: Option<Option<u32>>,
    /// The replica to which this master has handed over, if an operator named one.
    successor: Option<u32>,
    /// The shards of this master have stopped, so it asks for an election.
    has_stopped: bool,
    /// `None`: the controller has said nothing, so there is nothing to wait for.
    succession: Option<Succession>,
}

/// Election state that the executors and the control plane share.
#[derive(Debug, Default)]
pub(super) struct SharedElectionState {
    /// A name server may run a controller, which needs the shards' views.
    needs_shard_views: AtomicBool,
    /// A controller elects the master.
    has_controller: AtomicBool,
    /// The last name server to respond has said that it runs no controller.
    lacks_controller: AtomicBool,
    /// See [`LocalReplica::has_had_complete_log`](ringmq_core::election::LocalReplica::has_had_complete_log).
    has_had_complete_log: AtomicBool,
    /// It is locked before any other part of this state.
    participant: Mutex<ElectionParticipant>,
    views: Vec<Mutex<ShardReplicationView>>,
    /// For each shard: when its executor began the current copy to the staging ring.
    staging_copy_starts: Vec<Mutex<Option<Instant>>>,
    directives: Mutex<ControllerDirectives>,
    /// Incremented whenever the directives change.
    directives_version: AtomicU64,
    next_role: Mutex<Option<RestartRole>>,
    step_down: Mutex<StepDownProgress>,
    /// Sockets that wake the executors.
    executor_wakers: OnceLock<Vec<UnixStream>>,
    /// The identity of the disk, which no view tells until the shards are open.
    replica_id: AtomicU64,
    /// Reads that the recovery of all shards has completed.
    recovery_reads: Arc<AtomicU64>,
    /// A recovery has waited for an offline replica.
    has_recovery_waited: AtomicBool,
}

impl SharedElectionState {
    pub(super) fn new(shards: u16) -> SharedElectionState {
        SharedElectionState {
            views: (0..shards).map(|_| Mutex::default()).collect(),
            staging_copy_starts: (0..shards).map(|_| Mutex::default()).collect(),
            ..SharedElectionState::default()
        }
    }
}

impl ControlPlaneState {
    /// Registers the sockets that wake the executors.
    pub(crate) fn set_wakers(&self, wakers: Vec<UnixStream>) {
        // A broker starts its executors once.
        let _ = self.elections.executor_wakers.set(wakers);
    }

    /// Returns the counter to which the recovery of a shard on this disk adds its reads.
    pub(crate) fn begin_recovery(&self, replica_id: u64) -> Arc<AtomicU64> {
        self.elections.replica_id.store(replica_id, Ordering::Relaxed);
        Arc::clone(&self.elections.recovery_reads)
    }

    /// Records that a recovery waits for an offline replica. Each attempt reads the log again, which
    /// is no progress.
    pub(crate) fn mark_recovery_waiting(&self) {
        self.elections.has_recovery_waited.store(true, Ordering::Relaxed);
    }

    /// Returns the identity of the disk, and the reads that recovery has completed on it, unless it
    /// has had to wait.
    pub(super) fn recovery_progress(&self) -> Option<(u64, u64)> {
        let reads = self.elections.recovery_reads.load(Ordering::Acquire);
        let has_waited = self.elections.has_recovery_waited.load(Ordering::Relaxed);
        (!has_waited).then_some((self.elections.replica_id.load(Ordering::Relaxed), reads))
    }

    /// This broker's part in elections, which all links to name servers share.
    pub(super) fn participant(&self) -> MutexGuard<'_, ElectionParticipant> {
        lock(&self.elections.participant)
    }

    /// Whether a controller elects the master.
    pub(crate) fn has_controller(&self) -> bool {
        self.elections.has_controller.load(Ordering::Relaxed)
    }

    /// Whether no controller elects the master. Both this and `has_controller` are false until a
    /// name server has responded, and while its controller has no leader.
    pub(super) fn lacks_controller(&self) -> bool {
        self.elections.lacks_controller.load(Ordering::Relaxed) && !self.has_controller()
    }

    pub(super) fn set_lacks_controller(&self, lacks: bool) {
        self.elections.lacks_controller.store(lacks, Ordering::Relaxed);
    }

    /// Whether this process has had the complete log in its current role.
    pub(crate) fn has_had_complete_log(&self) -> bool {
        self.elections.has_had_complete_log.load(Ordering::Relaxed)
    }

    /// Whether the control plane reads the shards' views.
    pub(crate) fn needs_shard_views(&self) -> bool {
        self.elections.needs_shard_views.load(Ordering::Relaxed)
    }

    /// Publishes a shard's replication status for the controller. `is_urgent`: the controller is
    /// waiting for it.
    pub(crate) fn publish_view(&self, shard: u16, view: ShardReplicationView, is_urgent: bool) {
        let Some(slot) = self.elections.views.get(usize::from(shard)) else { return };
        *lock(slot) = view;
        if is_urgent {
            self.changed.notify_one();
        }
    }

    /// Records the start (`Some`) or end (`None`) of a copy to the staging ring. An executor that
    /// is blocked in the copy cannot report that it is stuck.
    pub(crate) fn set_staging_copy_start(&self, shard: u16, since: Option<Instant>) {
        *lock(&self.elections.staging_copy_starts[usize::from(shard)]) = since;
    }

    /// Returns the latest view of each shard, or `None` if some shards are not open yet.
    pub(super) fn shard_replication_views(&self) -> Option<Vec<ShardReplicationView>> {
        let views = self.latest_views();
        views.iter().all(|view| view.is_open).then_some(views)
    }

    /// Returns what each shard has published last.
    fn latest_views(&self) -> Vec<ShardReplicationView> {
        self.elections.needs_shard_views.store(true, Ordering::Relaxed);
        let mut views: Vec<ShardReplicationView> =
            self.elections.views.iter().map(|view| lock(view).clone()).collect();
        for (shard, view) in views.iter_mut().enumerate() {
            view.is_disk_stuck |= self.is_blocked_in_staging_copy(shard);
        }
        views
    }

    pub(super) fn is_blocked_in_staging_copy(&self, shard: usize) -> bool {
        let since = *lock(&self.elections.staging_copy_starts[shard]);
        since.is_some_and(|since| since.elapsed() > STAGING_COPY_TIMEOUT)
    }

    /// Applies the controller's decision.
    pub(super) fn apply_desired_role(&self, desired: DesiredRole, is_confirmed: bool) {
        let next = desired.restart_as;
        self.elections.has_had_complete_log.store(is_confirmed, Ordering::Relaxed);
        let is_slave = desired.in_sync.is_none() && next != Some(RestartRole::Slave);
        self.elections.has_controller.store(true, Ordering::Relaxed);
        if is_slave && next.is_none() {
            self.set_master(desired.master_address.as_deref());
        }
        if let Some(next) = next {
            lock(&self.elections.next_role).get_or_insert(next);
        }
        self.change_directives(|directives| {
            *directives = ControllerDirectives {
                promised_epoch: desired.epoch_to_promise,
                allows_message_loss: desired.accepts_data_loss,
                in_sync: desired.in_sync.map(Arc::new),
                known_replicas: desired.replica_numbers,
                handover: directives.handover,
            };
        });
    }

    pub(super) fn request_handover(&self, successor: Option<u32>) {
        lock(&self.elections.step_down).requested_handover = Some(successor);
    }

    /// Takes the controller's request for a handover, which may name a successor.
    pub(crate) fn take_requested_handover(&self) -> Option<Option<u32>> {
        lock(&self.elections.step_down).requested_handover.take()
    }

    /// Makes the shards reject writes, unless they do already. Returns whether it did. A handover
    /// that `is_final` replaces any other, which could be cancelled.
    pub(crate) fn begin_handover(&self, handover: &Handover, is_final: bool) -> bool {
        self.elections.needs_shard_views.store(true, Ordering::Relaxed);
        let mut has_begun = false;
        self.change_directives(|directives| {
            if is_final || directives.handover.is_none() {
                (directives.handover, has_begun) = (Some(handover.number()), true);
            }
        });
        has_begun
    }

    /// See [`ElectionParticipant::poll_handover`].
    pub(crate) fn poll_handover(
        &self,
        handover: &mut Handover,
        now_us: u64,
    ) -> Option<Result<(), HandoverFailure>> {
        self.participant().poll_handover(handover, &self.latest_views(), now_us)
    }

    /// See [`ShardReplicationView::expects_slaves`].
    pub(crate) fn expects_slaves(&self) -> bool {
        self.latest_views().iter().any(|view| view.expects_slaves)
    }

    pub(crate) fn is_handing_over(&self) -> bool {
        lock(&self.elections.directives).handover.is_some()
    }

    /// Lets the shards accept writes again, unless another handover has begun since.
    pub(crate) fn cancel_handover(&self, handover: &Handover) {
        self.change_directives(|directives| {
            directives.handover.take_if(|number| *number == handover.number());
        });
    }

    /// Names the replica that the controller is to elect when this master steps down.
    pub(crate) fn name_successor(&self, replica: u32) {
        lock(&self.elections.step_down).successor.get_or_insert(replica);
    }

    pub(super) fn successor(&self) -> Option<u32> {
        lock(&self.elections.step_down).successor
    }

    /// Asks the controller for an election until it has come as far as `awaited`, or for `timeout`.
    /// This blocks the thread.
    pub(crate) fn step_down(&self, awaited: Succession, timeout: Duration) {
        lock(&self.elections.step_down).has_stopped = true;
        self.changed.notify_one();
        let started = Instant::now();
        let succession = || lock(&self.elections.step_down).succession;
        while succession().is_some_and(|it| it < awaited) && self.namesrv_link_count() > 0 {
            if started.elapsed() > timeout {
                return tracing::warn!(
                    "the controller has elected no successor within {timeout:?}"
                );
            }
            std::thread::sleep(STEP_DOWN_POLL_INTERVAL);
        }
    }

    pub(super) fn is_stepping_down(&self) -> bool {
        lock(&self.elections.step_down).has_stopped
    }

    pub(super) fn set_succession(&self, succession: Succession) {
        lock(&self.elections.step_down).succession = Some(succession);
    }

    /// Wakes the executors if `change` changes their directives.
    fn change_directives(&self, change: impl FnOnce(&mut ControllerDirectives)) {
        let mut current = lock(&self.elections.directives);
        let before = current.clone();
        change(&mut current);
        if *current == before {
            return;
        }
        self.elections.directives_version.fetch_add(1, Ordering::Release);
        drop(current);
        for mut waker in
            self.elections.executor_wakers.get().iter().flat_map(|wakers| wakers.iter())
        {
            // A full socket already has a wake-up pending.
            let _ = waker.write(&[1]);
        }
    }

    /// Returns the directives if they changed since `seen_version`, which it updates.
    pub(crate) fn poll_directives(&self, seen_version: &mut u64) -> Option<ControllerDirectives> {
        let version = self.elections.directives_version.load(Ordering::Acquire);
        (std::mem::replace(seen_version, version) != version)
            .then(|| lock(&self.elections.directives).clone())
    }

    /// If this master has lost its lease, schedules a restart in a new epoch without its slaves,
    /// which the controller cannot remove from the in-sync set. Returns whether it did.
    pub(crate) fn restart_alone_if_lease_lost(&self) -> bool {
        let views = self.shard_replication_views().unwrap_or_default();
        let epoch = views.iter().map(|view| view.epoch).max().unwrap_or(0) + 1;
        let has_lost_lease = views.iter().any(|view| view.is_master && view.is_lease_expired);
        if has_lost_lease {
            let in_sync = InSyncSet { version: 1, members: Vec::new() };
            let next = RestartRole::Master(
                ElectedEpoch { epoch, loss_epoch: 0, in_sync, is_alone: true },
                0,
            );
            lock(&self.elections.next_role).get_or_insert(next);
        }
        has_lost_lease
    }

    /// Returns the role in which the broker must restart, if any.
    pub(crate) fn pending_role(&self) -> Option<RestartRole> {
        lock(&self.elections.next_role).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_stuck_while_a_copy_blocks_its_executor() {
        let shared = ControlPlaneState::new(1);
        shared.publish_view(
            0,
            ShardReplicationView { is_open: true, ..ShardReplicationView::default() },
            false,
        );
        shared.set_ready(true);
        for since in [Some(Instant::now() - 2 * STAGING_COPY_TIMEOUT), None] {
            shared.set_staging_copy_start(0, since);
            assert_eq!(shared.shard_replication_views().unwrap()[0].is_disk_stuck, since.is_some());
            assert_eq!(shared.unready_reason().is_some(), since.is_some());
            assert_eq!(shared.rejecting_shards(), [since.is_some()]);
        }
    }
}
