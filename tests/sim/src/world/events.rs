//! The events of the single-broker simulation.

use ringmq_core::peer::PeerMessage;
use ringmq_core::route::TopicRoutes;

/// A simulation event. Events for the broker carry its incarnation, and are dropped in any other.
#[derive(Debug)]
pub(super) enum SimEvent {
    Wake {
        client: usize,
    },
    /// A connection's next request reaches its shard.
    Request {
        incarnation: u32,
        connection: u64,
    },
    /// A connection's next response reaches its client.
    Response {
        incarnation: u32,
        connection: u64,
    },
    Closed {
        incarnation: u32,
        connection: u64,
        shard: u16,
    },
    TurnEnd {
        incarnation: u32,
        shard: u16,
    },
    Tick {
        incarnation: u32,
        shard: u16,
        at_us: u64,
    },
    DiskDone {
        incarnation: u32,
        shard: u16,
        op: u64,
    },
    /// A staging ring operation has completed.
    StagingRingDone {
        incarnation: u32,
        shard: u16,
    },
    /// A write is reported before it has completed (only planted bugs do).
    WriteReportedEarly {
        incarnation: u32,
        shard: u16,
        write: u64,
    },
    Peer {
        incarnation: u32,
        from: u16,
        to: u16,
    },
    Routes {
        incarnation: u32,
        shard: u16,
        routes: TopicRoutes,
    },
    /// The periodic check of the disks' free space.
    PollFreeSpace {
        incarnation: u32,
    },
    /// The wall clock is corrected after a jump of days.
    UndoClockJump,
    DiskSpaceChanged {
        incarnation: u32,
        shard: u16,
        has_space: bool,
    },
}

/// Messages between two shards, in their order.
pub(super) type InterShardQueue = std::collections::VecDeque<PeerMessage>;
