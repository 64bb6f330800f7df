//! The heartbeats that members and gateways leave waiting at their group's shard.

use crate::interface::ConnectionId;

/// A long poll of a member or a gateway that waits for its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PendingHeartbeat {
    pub(crate) connection: ConnectionId,
    pub(crate) correlation: u64,
    pub(crate) due_us: u64,
}
