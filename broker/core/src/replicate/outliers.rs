//! Compares the disks of a replica set at its master, which stops waiting for a slow one.
//!
//! A replica's time on its disk is compared with the time that the master has waited for the
//! others. So a distant slave is not slow, and neither is a master whose event loop is busy: it
//! sees the acknowledgements of its slaves as late as its own writes.
//!
//! Invariants:
//! - a slow slave is left out only while `min_in_sync` replicas, and at least two, are in sync
//!   without it;
//! - that needs a controller. Without one, the slave could be promoted without knowing that it is
//!   behind.

use super::MasterReplication;
use super::pace::{WINDOW_US, WritePace, is_slow_write};
use super::slave::{ConnectedSlave, SlaveSyncState};
use crate::config::ReplicationConfig;
use crate::context::ShardContext;
use crate::position::LogPosition;

/// A slave whose first write is slow joins no sooner than this, so that a whole window has judged it.
/// A former master that was replaced for its disk would otherwise slow down its successor.
const JOIN_DELAY_US: u64 = 2 * WINDOW_US;

/// The master's part of the comparison. Each slave has its own [`WritePace`].
#[derive(Debug, Default)]
pub(super) struct DiskComparison {
    own: WritePace,
    /// The end of the master's write that is being timed, and when it began.
    timed_write: Option<(LogPosition, u64)>,
    window_end_us: u64,
    /// How long the master has waited for the in-sync replicas in the last window.
    typical_us: Option<u64>,
}

impl DiskComparison {
    /// Records that a slave has acknowledged the response sent at `sent_us`, which it took
    /// `write_us` to write.
    pub(super) fn record_slave_write(
        &self,
        slave: &mut ConnectedSlave,
        sent_us: u64,
        write_us: u64,
        now_us: u64,
    ) {
        if slave.caught_up_us != Some(sent_us) {
            return slave.pace.record_catch_up_write(write_us, self.typical_us, now_us);
        }
        slave.pace.record_write(write_us, now_us.saturating_sub(sent_us));
        let delay_us = if is_slow_write(write_us, self.typical_us) { JOIN_DELAY_US } else { 0 };
        slave.joins_from_us.get_or_insert(now_us + delay_us);
    }

    fn time_own_write(&mut self, cx: &ShardContext) {
        let now_us = cx.now.mono_us;
        let flushed = cx.log.progress().flushed();
        if let Some((_, began_us)) = self.timed_write.take_if(|(end, _)| *end <= flushed) {
            let write_us = now_us.saturating_sub(began_us);
            self.own.record_write(write_us, write_us);
        }
        if self.timed_write.is_none() {
            self.timed_write = cx.log.pending_durable_end().map(|end| (end, now_us));
        }
    }
}

impl MasterReplication {
    /// Compares the replicas' disks, and marks the slaves that the master does not wait for.
    pub(super) fn leave_out_slow_slaves(&mut self, cx: &ShardContext) {
        let settings = &cx.config.replication;
        let now_us = cx.now.mono_us;
        self.disks.time_own_write(cx);
        if now_us >= self.disks.window_end_us {
            self.close_window(settings.replica_number, now_us);
        }
        let mut in_sync = self.working_slave_count();
        let Some(members) = &self.controller_in_sync_set else { return };
        for (replica, slave) in &mut self.slaves {
            let is_member = members.is_approved(*replica);
            let is_counted = is_member && slave.sync_state == SlaveSyncState::InSync;
            let is_joining = !is_member && slave.sync_state == SlaveSyncState::OutOfSync;
            let is_suspect = slave.pace.was_last_window_slow()
                || slave.joins_from_us.is_some_and(|from_us| now_us < from_us);
            let is_slow = slave.pace.slow_write_us(now_us).is_some() || is_joining && is_suspect;
            let others = 1 + in_sync - u32::from(is_counted);
            slave.is_left_out = is_slow && others >= replicas_to_keep(settings);
            in_sync -= u32::from(slave.is_left_out && is_counted);
        }
    }

    fn close_window(&mut self, own_number: u32, now_us: u64) {
        let own = (own_number, &self.disks.own);
        let in_sync = self.slaves.iter().filter(|(_, it)| it.sync_state == SlaveSyncState::InSync);
        let paces = in_sync.map(|(replica, slave)| (*replica, &slave.pace)).chain([own]);
        let means = paces.filter_map(|(replica, pace)| Some((pace.mean_awaited_us()?, replica)));
        let mut means = Vec::from_iter(means);
        means.sort_unstable();
        // The upper median: of two other replicas, both must be faster.
        let median_without = |replica: Option<u32>| {
            let mut others = means.iter().filter(|(_, other)| Some(*other) != replica);
            let middle = others.clone().count() / 2;
            others.nth(middle).map(|(mean_us, _)| *mean_us)
        };
        self.disks.own.close_window(median_without(Some(own_number)), now_us);
        for (replica, slave) in &mut self.slaves {
            slave.pace.close_window(median_without(Some(*replica)), now_us);
        }
        self.disks.typical_us = median_without(None);
        self.disks.window_end_us = now_us + WINDOW_US;
    }

    /// Number of slaves that count for `min_in_sync`, and keep up.
    fn working_slave_count(&self) -> u32 {
        let is_working = |(replica, slave): &(&u32, &ConnectedSlave)| {
            slave.sync_state == SlaveSyncState::InSync && self.is_in_sync(**replica)
        };
        self.slaves.iter().filter(is_working).count() as u32
    }

    /// Whether this master's disk is slow, and its slaves could do without it.
    pub(super) fn should_yield_to_slaves(&self, settings: &ReplicationConfig) -> bool {
        self.disks.own.is_still_slow() && self.working_slave_count() >= replicas_to_keep(settings)
    }

    /// The number of the slowest replica whose disk is slow, and the time of its writes in µs.
    pub(crate) fn slow_replica(&self, cx: &ShardContext) -> Option<(u32, u64)> {
        let own = (cx.config.replication.replica_number, &self.disks.own);
        let paces = self.slaves.iter().map(|(replica, slave)| (*replica, &slave.pace)).chain([own]);
        paces
            .filter_map(|(replica, pace)| Some((replica, pace.slow_write_us(cx.now.mono_us)?)))
            .max_by_key(|(_, write_us)| *write_us)
    }
}

/// The last slave stays however slow it is, because a master that stops needs a successor.
fn replicas_to_keep(settings: &ReplicationConfig) -> u32 {
    settings.min_in_sync.max(2)
}
