//! The interface between a history and the cluster that it runs on, real or simulated.
//!
//! A driver checks nothing. It performs steps, and reports what a user would see.

use crate::step::{HistoryBroker, HistoryStep, MessageNumber, MetadataObject, ObjectField};
use ringmq_test_support::settings::SeedSettings;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of brokers in a history.
pub const MAX_BROKERS: usize = 4;

/// A cluster that begins with its name servers, and without a broker.
///
/// Its brokers have no `clock_hold`, and segments that grow from 64 KiB to at most 1 MiB. Their
/// `deletion_grace` outlasts the history, but not a long weekend.
pub trait ClusterDriver {
    /// Performs a step.
    fn apply(&mut self, step: &HistoryStep) -> StepOutcome;

    /// Reads the whole cluster, and changes nothing. All brokers are online. After an error, it is
    /// called again later.
    fn observe(&mut self) -> Result<ClusterObservation, String>;
}

/// The cluster's configuration, which stays the same throughout a history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterSetup {
    /// The number of shards of each broker.
    pub shards: [u16; MAX_BROKERS],
    /// With the defaults, a master has no `role`. Otherwise it has one, and timeouts are long.
    pub settings: SeedSettings,
    /// The replica set has chosen `async_master`, so a failover may lose messages.
    pub has_async_master: bool,
    /// This broker is a master with one slave. They stop and start together.
    pub replica_set: Option<HistoryBroker>,
    /// Each broker has a learner at a second site, which runs from its first start until it is
    /// decommissioned.
    pub has_learners: bool,
    /// The name server runs the controller.
    pub controller: bool,
    /// Clients must authenticate.
    pub access_control: bool,
    /// The name server is of the last release, until its first restart.
    pub released_name_server: bool,
    /// Every other command is given with the last release's program.
    pub released_client: bool,
    /// An application sends to [`TRAFFIC_TOPIC`](crate::TRAFFIC_TOPIC) from its creation to the first
    /// observation, and consumes it in order.
    pub has_traffic: bool,
    /// The retention in the brokers' settings files is short. Otherwise it outlasts the history.
    pub has_short_default_retention: bool,
    /// Backups go to an object store that fails, from a host whose clock may be wrong. The driver
    /// draws both from this seed.
    pub backup_fault_seed: Option<u64>,
    /// The hosts' clocks differ. The generator never sets this; a driver that skews them does.
    pub clock_skew: bool,
    /// The consumers stay away for [`LONG_WEEKEND_MS`](crate::LONG_WEEKEND_MS) before they read for the
    /// last time. Only a driver with its own clock sets this.
    pub has_long_weekend: bool,
}

/// How a step ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepStatus {
    /// Exit code 0, or `Ok`.
    Done,
    /// An error. The step may have applied, in whole or in part.
    Failed(String),
    /// The driver did nothing. It may skip any step but `Start`, `Stop` and `Wait`.
    Skipped,
    /// A server has crashed or does not start, which ends the history.
    Crashed(String),
    /// A client does not see messages that it has just sent, which ends the history.
    Invisible(String),
}

/// The result of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepOutcome {
    /// How the step ended.
    pub status: StepStatus,
    /// The messages that the step reports. A send adds the broker that stored each, if it is known.
    pub reported_messages: Vec<(MessageNumber, Option<HistoryBroker>)>,
    /// The offsets that the messages of a send have got.
    pub receipts: Vec<TrafficReceipt>,
    /// The brokers whose disks were full during the step.
    pub full_disks: BTreeSet<HistoryBroker>,
    /// The replica set whose `async_master` was killed or seemed dead during the step, and may be
    /// replaced. Its slave had everything from before the step.
    pub failed_over: Option<HistoryBroker>,
    /// The messages that a broker did not acknowledge before the time that `log promote` has printed
    /// for its learner during the step.
    pub after_printed_time: BTreeSet<MessageNumber>,
    /// After the step, all brokers were online and listed no move.
    pub have_moves_ended: bool,
    /// What the application that runs throughout has done since the step before.
    pub traffic: TrafficReport,
}

/// The messages of the application that runs throughout a history. It waits for each acknowledgement
/// before the message group's next send.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrafficReport {
    /// In the order of their acknowledgements.
    pub acknowledged: Vec<TrafficReceipt>,
    /// In the order of the calls of its orderly listener.
    pub delivered: Vec<MessageNumber>,
}

/// What the producer was told of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrafficReceipt {
    /// The message.
    pub number: MessageNumber,
    /// The broker that has stored it.
    pub host: HistoryBroker,
    /// The name of its queue, which a move does not change.
    pub queue: (HistoryBroker, u32),
    /// Its offset in that queue.
    pub offset: u64,
}

/// The messages, definitions and moves that a driver finds in a cluster.
#[derive(Debug, Clone, Default)]
pub struct ClusterObservation {
    /// Messages that a consumer can read in their topic.
    pub readable: BTreeSet<MessageNumber>,
    /// Delayed messages that are not due, and those of open transactions.
    pub delayed_or_half: BTreeSet<MessageNumber>,
    /// Unhandled dead letters.
    pub dead_letters: BTreeSet<MessageNumber>,
    /// Messages that can be exported from a broker's trash.
    pub trash: BTreeSet<MessageNumber>,
    /// Each broker's definitions. A field that is left out counts as 0.
    pub definitions: BTreeMap<(MetadataObject, HistoryBroker), BTreeMap<ObjectField, u64>>,
    /// A description of each move that has not ended.
    pub unfinished_moves: Vec<String>,
    /// The messages of the traffic's topic, in the order in which a new group gets them.
    pub replayed: Vec<MessageNumber>,
    /// The kinds of the findings of `ringmq doctor`, if the driver has that command.
    pub findings: Option<BTreeSet<String>>,
}

impl From<StepStatus> for StepOutcome {
    fn from(status: StepStatus) -> StepOutcome {
        StepOutcome {
            status,
            reported_messages: Vec::new(),
            receipts: Vec::new(),
            full_disks: BTreeSet::new(),
            failed_over: None,
            after_printed_time: BTreeSet::new(),
            have_moves_ended: false,
            traffic: TrafficReport::default(),
        }
    }
}
