//! The slaves that a controller counts as in sync.
//!
//! Without a controller, a master decides alone which slaves it waits for. With one, it waits for
//! every member of the latest in-sync set, also while such a slave is offline: another broker may
//! elect it at any time.
//!
//! The members also grant the master its *lease*. Until it expires, none of them can become master.

use super::slave::ConnectedSlave;
use crate::config::{InSyncMember, InSyncSet, ReplicationConfig};
use crate::interface::Now;
use crate::position::LogPosition;

/// After a start, members have this long to find their master.
const CONNECT_GRACE_US: u64 = 1_500_000;

#[derive(Debug)]
struct InSyncSlave {
    entry: InSyncMember,
    flushed: LogPosition,
    /// When the slave last sent a request, and when it was last caught up.
    last_contact_us: u64,
    caught_up_us: u64,
    /// Send time of the last response that the slave has acknowledged.
    acknowledged_us: u64,
}

/// The in-sync slaves that the controller named last, connected or not.
#[derive(Debug)]
pub(super) struct InSyncTracker {
    pub(super) version: u64,
    slaves: Vec<InSyncSlave>,
    /// From this time a lease was presumed, so that members can find their master.
    lease_presumed_since_us: u64,
}

impl InSyncTracker {
    /// Starts with the set that is known before the shard serves.
    pub(super) fn at_start(in_sync: &InSyncSet, now: Now) -> InSyncTracker {
        let mut members =
            InSyncTracker { version: 0, slaves: Vec::new(), lease_presumed_since_us: now.mono_us };
        members.update(in_sync, now);
        for member in &mut members.slaves {
            (member.last_contact_us, member.acknowledged_us) =
                (now.mono_us + CONNECT_GRACE_US, now.mono_us);
        }
        members
    }

    /// Applies an in-sync set from the controller, unless it is outdated.
    pub(super) fn update(&mut self, in_sync: &InSyncSet, now: Now) {
        if in_sync.version < self.version {
            return;
        }
        self.version = in_sync.version;
        let now_us = now.mono_us;
        let mut before = std::mem::take(&mut self.slaves);
        let acknowledged: Vec<_> =
            before.iter().map(|m| (m.entry.replica_number, m.acknowledged_us)).collect();
        for counted in &in_sync.members {
            let is_same = |member: &InSyncSlave| {
                (member.entry.replica_number, member.entry.disk_id)
                    == (counted.replica_number, counted.disk_id)
            };
            let known = before.iter().position(is_same).map(|at| before.swap_remove(at));
            // Nothing but an acknowledgement grants a lease.
            let last = acknowledged.iter().find(|(replica, _)| *replica == counted.replica_number);
            let new = || InSyncSlave {
                entry: *counted,
                flushed: LogPosition::ZERO,
                last_contact_us: now_us,
                caught_up_us: now_us,
                acknowledged_us: last.map_or(0, |(_, acknowledged_us)| *acknowledged_us),
            };
            let member = known.unwrap_or_else(new);
            self.slaves.push(InSyncSlave { entry: *counted, ..member });
        }
    }

    /// Updates a member from the state of its connection.
    pub(super) fn record_progress(&mut self, replica: u32, slave: &ConnectedSlave) {
        let is_same = |member: &&mut InSyncSlave| {
            (member.entry.replica_number, member.entry.disk_id) == (replica, slave.replica_id)
        };
        if let Some(member) = self.slaves.iter_mut().find(is_same) {
            member.flushed = member.flushed.max(slave.flushed);
            member.last_contact_us = member.last_contact_us.max(slave.last_contact_us);
            member.caught_up_us = member.caught_up_us.max(slave.caught_up_us.unwrap_or(0));
            member.acknowledged_us = member.acknowledged_us.max(slave.acknowledged_us);
        }
    }

    /// Marks a member offline, because its connection was closed.
    pub(super) fn mark_disconnected(&mut self, replica: u32) {
        let matching =
            self.slaves.iter_mut().filter(|member| member.entry.replica_number == replica);
        matching.for_each(|member| member.last_contact_us = 0);
    }

    /// Up to where all members have the log durably.
    pub(super) fn min_flushed_position(&self) -> Option<LogPosition> {
        self.slaves.iter().map(|member| member.flushed).min()
    }

    /// Number of members that the controller has approved.
    pub(super) fn approved_count(&self) -> u32 {
        self.slaves.iter().filter(|member| member.entry.is_controller_approved).count() as u32
    }

    /// The numbers of all members, approved or not.
    pub(super) fn replica_numbers(&self) -> impl Iterator<Item = u32> {
        self.slaves.iter().map(|member| member.entry.replica_number)
    }

    /// Whether a replica is a member that the controller is not known to have approved.
    pub(super) fn is_joining(&self, replica: u32) -> bool {
        self.replica_numbers().any(|it| it == replica) && !self.is_approved(replica)
    }

    pub(super) fn is_approved(&self, replica: u32) -> bool {
        self.slaves
            .iter()
            .any(|m| m.entry.replica_number == replica && m.entry.is_controller_approved)
    }

    /// Members that should leave the in-sync set, because they are offline or lagging.
    pub(super) fn stale_members(
        &self,
        now: Now,
        settings: &ReplicationConfig,
    ) -> impl Iterator<Item = u32> {
        let now_us = now.mono_us;
        let lag_us = settings.slave_lag_ms_max * 1000;
        let silence_us = settings.slave_silence_ms_max * 1000;
        let is_stale = move |member: &&InSyncSlave| {
            now_us > member.last_contact_us + silence_us || now_us > member.caught_up_us + lag_us
        };
        self.slaves.iter().filter(is_stale).map(|member| member.entry.replica_number)
    }

    /// When the next member may become stale, in `Now::mono_us`.
    pub(super) fn next_wake(&self, now: Now, settings: &ReplicationConfig) -> Option<u64> {
        let dues = self.slaves.iter().flat_map(|member| {
            [
                member.last_contact_us + settings.slave_silence_ms_max * 1000 + 1,
                member.caught_up_us + settings.slave_lag_ms_max * 1000 + 1,
            ]
        });
        dues.filter(|due| *due > now.mono_us).min()
    }

    /// Whether the master's lease holds, so no member can become master yet. A master without
    /// members needs no lease. The controller may have approved a member, and elected it, although
    /// its response never came.
    pub(super) fn is_lease_valid(&self, now: Now, settings: &ReplicationConfig) -> bool {
        let grants =
            |member: &InSyncSlave| now.mono_us < member.acknowledged_us + settings.lease_ms * 1000;
        self.slaves.iter().all(grants)
    }

    /// Whether a member has acknowledged nothing since the start. It may have been elected since.
    pub(super) fn is_lease_presumed(&self) -> bool {
        self.slaves.iter().any(|member| member.acknowledged_us <= self.lease_presumed_since_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, wall_ms: 0 }
    }

    fn in_sync_set(number: u64, members: &[(u32, u64, bool)]) -> InSyncSet {
        let counted = |&(replica, id, is_approved): &(u32, u64, bool)| InSyncMember {
            replica_number: replica,
            disk_id: id,
            is_controller_approved: is_approved,
        };
        InSyncSet { version: number, members: members.iter().map(counted).collect() }
    }

    #[test]
    fn a_member_is_waited_for_until_the_controller_removes_it() {
        let settings = ReplicationConfig::default();
        let mut members = InSyncTracker::at_start(&in_sync_set(0, &[]), at(0));
        assert_eq!((members.min_flushed_position(), members.approved_count()), (None, 0));
        members.update(&in_sync_set(1, &[(1, 7, false)]), at(10));
        let mut slave = ConnectedSlave::new(LogPosition::ZERO, at(10));
        slave.replica_id = 7;
        slave.record_response(true, at(20));
        slave.record_ack(LogPosition(4096), 20_000, at(21));
        members.record_progress(1, &slave);
        assert_eq!(
            (members.min_flushed_position(), members.approved_count()),
            (Some(LogPosition(4096)), 0)
        );
        members.update(&in_sync_set(2, &[(1, 7, true)]), at(30));
        assert_eq!(
            (members.min_flushed_position(), members.approved_count()),
            (Some(LogPosition(4096)), 1)
        );
        assert_eq!(members.stale_members(at(30), &settings).count(), 0);
        members.mark_disconnected(1);
        assert_eq!(members.stale_members(at(700), &settings).collect::<Vec<_>>(), [1]);
        assert_eq!(
            members.min_flushed_position(),
            Some(LogPosition(4096)),
            "it may still be elected"
        );
        members.update(&in_sync_set(1, &[]), at(800));
        assert_eq!(members.approved_count(), 1, "an older set changes nothing");
        members.update(&in_sync_set(3, &[]), at(800));
        assert_eq!(members.min_flushed_position(), None);
    }

    #[test]
    fn the_lease_ends_when_one_member_has_acknowledged_nothing_for_long() {
        let settings = ReplicationConfig::default();
        let mut members =
            InSyncTracker::at_start(&in_sync_set(1, &[(1, 7, true), (2, 8, true)]), at(0));
        assert!(members.is_lease_valid(at(settings.lease_ms - 1), &settings));
        let mut slave = ConnectedSlave::new(LogPosition::ZERO, at(0));
        slave.replica_id = 7;
        slave.record_ack(LogPosition::ZERO, 500_000, at(510));
        members.record_progress(1, &slave);
        assert!(!members.is_lease_valid(at(settings.lease_ms), &settings));
        assert!(members.is_lease_presumed());
        slave.replica_id = 8;
        members.record_progress(2, &slave);
        assert!(!members.is_lease_presumed());
        assert!(members.is_lease_valid(at(settings.lease_ms), &settings));
        assert!(!members.is_lease_valid(at(500 + settings.lease_ms), &settings));
        members.update(&in_sync_set(2, &[]), at(2_000));
        assert!(members.is_lease_valid(at(9_000), &settings), "nobody else can lead");
        members.update(&in_sync_set(3, &[(1, 7, false)]), at(9_000));
        assert!(!members.is_lease_valid(at(9_000), &settings), "it has acknowledged nothing");
        slave.replica_id = 7;
        slave.record_ack(LogPosition::ZERO, 8_500_000, at(9_000));
        members.record_progress(1, &slave);
        assert!(members.is_lease_valid(at(9_499), &settings));
        assert!(!members.is_lease_valid(at(9_500), &settings), "it may have been approved");
    }
}
