//! What is to happen to a set of replicas, by time; chance decides among things of one moment.

use crate::random::Random;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// Something that happens to one life of a broker, and is nothing in another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub(super) enum Happens {
    TurnEnd,
    Tick {
        at_us: u64,
    },
    /// An operation of its disk ended.
    Done {
        op: u64,
    },
    /// The next report of its staging ring.
    Ring,
    /// The next request of a client comes in.
    Request {
        client: usize,
    },
    /// It connects to its master.
    Connect,
    /// A connection is found to be closed.
    Closed {
        link: u64,
    },
    /// Another replica sends a range that it asked for, or is away.
    Answered {
        of: usize,
        position: u64,
        bytes: u32,
    },
    /// It is told to stop.
    Stops,
    /// An operator restarts a broker whose disk has failed.
    Killed,
    /// It speaks with the controller, because it is time or because it has news.
    Speaks {
        is_beat: bool,
    },
}

/// Something that happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub(super) enum Event {
    Broker {
        broker: usize,
        life: u64,
        what: Happens,
    },
    /// The next frame of a link arrives.
    Frame {
        link: u64,
        to_master: bool,
    },
    /// Something arrives at the controller, or at a broker from there.
    Letter {
        number: u64,
    },
    /// The controller looks for something to do.
    Looks,
    /// A client does something.
    Wake {
        client: usize,
    },
    /// A fault, or something that operators do.
    Trouble,
    /// A broker that is down starts again.
    Return {
        broker: usize,
    },
}

/// See the module.
#[derive(Debug)]
pub(super) struct Events {
    /// By time, chance, and count.
    all: BinaryHeap<Reverse<(u64, u64, u64, Event)>>,
    count: u64,
    random: Random,
}

impl Events {
    /// Nothing yet.
    pub(super) fn new(random: Random) -> Events {
        Events { all: BinaryHeap::new(), count: 0, random }
    }

    /// It happens at that time.
    pub(super) fn at(&mut self, at_us: u64, event: Event) {
        self.count += 1;
        self.all.push(Reverse((at_us, self.random.number(), self.count, event)));
    }

    /// The next thing and its time, unless it is later than `end_us`.
    pub(super) fn pop_until(&mut self, end_us: u64) -> Option<(u64, Event)> {
        self.all.peek().filter(|Reverse((at_us, ..))| *at_us <= end_us)?;
        let Reverse((at_us, .., event)) = self.all.pop()?;
        Some((at_us, event))
    }
}
