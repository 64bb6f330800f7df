//! The event queue of the single-broker simulation, ordered by time. Ties are broken at random.

use crate::random::SeededRng;
use ringmq_core::peer::PeerMessage;
use ringmq_core::route::TopicRoutes;
use std::cmp::Ordering;
use std::collections::BinaryHeap;

/// A simulation event. Events for the broker carry its incarnation, and are dropped in any other.
#[derive(Debug)]
#[allow(missing_docs)]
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

#[derive(Debug)]
struct ScheduledEvent {
    at_us: u64,
    tie_breaker: u64,
    event: SimEvent,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &ScheduledEvent) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &ScheduledEvent) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    // Reversed, because `BinaryHeap` pops its greatest element first.
    fn cmp(&self, other: &ScheduledEvent) -> Ordering {
        (other.at_us, other.tie_breaker).cmp(&(self.at_us, self.tie_breaker))
    }
}

/// A priority queue of future events.
#[derive(Debug)]
pub(super) struct SimEventQueue {
    heap: BinaryHeap<ScheduledEvent>,
    random: SeededRng,
}

impl SimEventQueue {
    /// Creates an empty queue.
    pub(super) fn new(random: SeededRng) -> SimEventQueue {
        SimEventQueue { heap: BinaryHeap::new(), random }
    }

    /// Schedules an event for `at_us`.
    pub(super) fn schedule(&mut self, at_us: u64, event: SimEvent) {
        let tie_breaker = self.random.next_u64();
        self.heap.push(ScheduledEvent { at_us, tie_breaker, event });
    }

    /// The time of the next event.
    pub(super) fn next_us(&self) -> Option<u64> {
        self.heap.peek().map(|scheduled| scheduled.at_us)
    }

    /// Removes the next event, and returns it with its time.
    pub(super) fn pop(&mut self) -> Option<(u64, SimEvent)> {
        self.heap.pop().map(|scheduled| (scheduled.at_us, scheduled.event))
    }
}
