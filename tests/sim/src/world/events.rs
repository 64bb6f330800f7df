//! The events of the single-broker simulation.

use super::SingleBrokerSimulation;
use ringmq_core::peer::PeerMessage;
use ringmq_core::route::TopicRoutes;

/// A simulation event. Those for the broker are dropped if it has crashed since they were scheduled.
#[derive(Debug)]
pub(super) enum SimEvent {
    Wake {
        client: usize,
    },
    /// A connection's next request reaches its shard.
    Request {
        connection: u64,
    },
    /// A connection's next response reaches its client.
    Response {
        connection: u64,
    },
    Closed {
        connection: u64,
        shard: u16,
    },
    TurnEnd {
        shard: u16,
    },
    Tick {
        shard: u16,
        at_us: u64,
    },
    DiskDone {
        shard: u16,
        op: u64,
    },
    /// A staging ring operation has completed.
    StagingRingDone {
        shard: u16,
    },
    /// A write is reported before it has completed (only planted bugs do).
    WriteReportedEarly {
        shard: u16,
        write: u64,
    },
    Peer {
        from: u16,
        to: u16,
    },
    Routes {
        shard: u16,
        routes: TopicRoutes,
    },
    /// The periodic check of the disks' free space.
    PollFreeSpace,
    /// The wall clock is corrected after a jump of days.
    UndoClockJump,
    DiskSpaceChanged {
        shard: u16,
        has_space: bool,
    },
}

/// Messages between two shards, in their order.
pub(super) type InterShardQueue = std::collections::VecDeque<PeerMessage>;

impl SingleBrokerSimulation {
    pub(super) fn schedule_at(&mut self, at_us: u64, event: SimEvent) {
        self.events.schedule(at_us, (self.incarnation, event));
    }

    /// Schedules an event at a random time within `us`.
    pub(super) fn schedule_within(&mut self, us: u64, event: SimEvent) {
        let at_us = self.clock.mono_us() + self.random.between(1, us);
        self.schedule_at(at_us, event);
    }
}
