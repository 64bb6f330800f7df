//! The events of the replica simulation.

use super::handover::HandoverCause;

/// An event for one incarnation of a broker. It is dropped if the broker has restarted.
#[derive(Debug, Clone, Copy)]
pub(super) enum BrokerEvent {
    TurnEnd,
    Tick {
        at_us: u64,
    },
    /// A disk operation has completed.
    DiskDone {
        op: u64,
    },
    /// A staging ring operation has completed.
    StagingRingDone,
    /// The next request of a client comes in.
    Request {
        client: usize,
    },
    /// The slave connects to its master.
    ConnectToMaster,
    /// A connection is found to be closed.
    Closed {
        link: u64,
    },
    /// Another replica returns a requested range, or is offline.
    RepairRangeResponse {
        source: usize,
        position: u64,
        bytes: u32,
    },
    /// The broker shuts down, to start in another role.
    Stop,
    /// The broker is asked to give up its role, or to shut down.
    HandOver(HandoverCause),
    /// A master checks whether its handover has ended.
    PollHandover,
    /// An operator restarts a broker whose disk has failed.
    Killed,
    /// The broker's agent polls, periodically or because its shard has changed.
    PollAgent {
        is_periodic: bool,
    },
}

/// An event of the replica simulation.
#[derive(Debug, Clone, Copy)]
pub(super) enum ReplicaSimEvent {
    Broker {
        broker: usize,
        incarnation: u64,
        kind: BrokerEvent,
    },
    /// The next frame of a link arrives.
    Frame {
        link: u64,
        to_master: bool,
    },
    /// A message between a broker and the controller arrives.
    ControlMessage {
        number: u64,
    },
    /// The controller runs its periodic work.
    PollController,
    /// A client takes its next step.
    Wake {
        client: usize,
    },
    /// A fault or an operator's action is injected.
    Fault,
    /// A broker that is down starts again.
    Restart {
        broker: usize,
    },
    /// The learner and its link do what is due.
    StepLearner,
}
