//! Why members are no longer in their group.

use ringmq_schema::consume::LeaveReason;
use std::collections::BTreeMap;

/// Why a member is no longer in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberLeaveReason {
    /// The application closed the consumer.
    Closed,
    /// Another member takes over its work.
    Rebalanced,
    /// The consumer reported a failure.
    Failed,
    /// The member was silent for too long, or did not reconnect in time.
    Lost,
}

impl MemberLeaveReason {
    /// Every reason, in the order of [`ShardMetrics::members_left`](crate::ShardMetrics::members_left).
    pub const ALL: [MemberLeaveReason; 4] = [
        MemberLeaveReason::Closed,
        MemberLeaveReason::Rebalanced,
        MemberLeaveReason::Failed,
        MemberLeaveReason::Lost,
    ];

    /// Returns the reason in one word, for logs and metrics.
    pub fn name(self) -> &'static str {
        match self {
            MemberLeaveReason::Closed => "closed",
            MemberLeaveReason::Rebalanced => "rebalanced",
            MemberLeaveReason::Failed => "failed",
            MemberLeaveReason::Lost => "lost",
        }
    }

    /// The reason that a member gives. One that this version does not know counts as closed.
    pub(crate) fn from_wire(reason: LeaveReason) -> MemberLeaveReason {
        match reason {
            LeaveReason::Rebalanced => MemberLeaveReason::Rebalanced,
            LeaveReason::Failed => MemberLeaveReason::Failed,
            _ => MemberLeaveReason::Closed,
        }
    }
}

/// A member that left a group.
#[derive(Debug, Clone)]
pub(crate) struct MemberDeparture {
    pub(crate) client: String,
    pub(crate) reason: MemberLeaveReason,
    pub(crate) mono_us: u64,
}

/// The last member that left each group since the shard was opened. There is at most one for each group
/// that exists.
#[derive(Debug, Default)]
pub(crate) struct LastDepartureByGroup(BTreeMap<u32, MemberDeparture>);

impl LastDepartureByGroup {
    pub(crate) fn get(&self, group: u32) -> Option<&MemberDeparture> {
        self.0.get(&group)
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn record(&mut self, group: u32, departure: MemberDeparture) {
        self.0.insert(group, departure);
    }

    pub(crate) fn retain(&mut self, exists: impl Fn(u32) -> bool) {
        self.0.retain(|group, _| exists(*group));
    }
}
