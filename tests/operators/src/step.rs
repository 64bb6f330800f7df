//! The steps of a history: what operators, applications and hosts do to a cluster.
//!
//! Every name displays as the name that the cluster knows.

use std::fmt;
use std::ops::Range;

/// The only retention that a history sets and outlasts, in seconds.
pub const SHORT_RETENTION_S: u64 = 1;

/// A wait that outlasts the default retention, and no longer one that a history sets.
pub const LONG_WEEKEND_MS: u64 = 80 * 3_600_000;

/// The topic of the application that sends and consumes throughout a history.
pub const TRAFFIC_TOPIC: HistoryTopic = HistoryTopic::Fifo;
/// Its messages are numbered from here on, above those of any step.
pub const TRAFFIC_NUMBER_BASE: MessageNumber = 1_000_000;
/// Each of them is in the message group of its number modulo this.
pub const TRAFFIC_MESSAGE_GROUPS: u32 = 8;

/// A single broker or a replica set: `a`, `b` and so on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HistoryBroker(pub u8);

/// Identifies a message within a history. Drivers put it into the body.
pub type MessageNumber = u32;

/// A topic, named after its type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum HistoryTopic {
    Normal,
    Fifo,
    Compacted,
    Delay,
    Transaction,
    Priority,
    Unspecified,
}

/// A consumer group, named after how it consumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HistoryGroup {
    /// Pulls and commits, and starts at the first message.
    Earliest,
    /// Pulls and commits, and chooses to start after the last message.
    Latest,
    /// Pops and acknowledges, and has the default start.
    Pop,
}

/// A topic, group, user or function: anything that has settings. A history has one user and one
/// function.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum MetadataObject {
    Topic(HistoryTopic),
    Group(HistoryGroup),
    User,
    Function,
}

/// A setting. Its values are numbers, and 0 is the default, which no command sets unless stated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectField {
    /// A topic's number of writable queues on each broker.
    Queues,
    /// A topic's retention, in seconds.
    Retention,
    /// A topic's size limit.
    RetentionBytes,
    /// A topic's flush mode: 1 is async, 2 is sync.
    Flush,
    /// A topic's maximum send rate.
    SendRate,
    /// The maximum consume rate of a topic or a group.
    ConsumeRate,
    /// A group's maximum number of delivery attempts.
    MaxAttempts,
    /// A group's orderly consumption: 1 turns it on, 0 off.
    Orderly,
    /// The user's quota of connections.
    MaxConnections,
    /// The user's quota of topics.
    MaxTopics,
    /// A deny ACL of the user: 1 creates it, 0 removes it.
    Acl(u8),
    /// An access key of the user: 1 creates it, 0 removes it.
    AccessKey(u8),
    /// The version of the function.
    Module,
}

/// The fields that a command sets, with their values.
pub type FieldValues = Vec<(ObjectField, u64)>;

/// The messages of one send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryBatch {
    /// The topic to which the messages are sent.
    pub topic: HistoryTopic,
    /// The messages' numbers. No two batches share one.
    pub numbers: Range<MessageNumber>,
    /// The size of each body, which must not be compressed.
    pub body_bytes: u32,
    /// A message's key or message group is its number modulo this. With 1, all go to one queue.
    pub keys: u32,
    /// The messages are due long after the history has ended, or their transactions stay open.
    pub pending: bool,
}

/// What happens to the master of a replica set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MasterEvent {
    /// Nothing.
    None,
    /// The commands of [`HistoryStep::Failover`].
    Failover,
    /// SIGTERM. The master starts again when it is replaced, or at once without the controller.
    Stop,
    /// The same with SIGKILL.
    Kill,
}

/// What happens to the learners shortly before the first site is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LearnerFault {
    /// Nothing.
    None,
    /// SIGSTOP. They resume after the loss, and read what has waited in their sockets.
    Freeze,
    /// SIGKILL.
    Kill,
}

/// One action of an operator, an application or a host. A step is over before the next begins.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum HistoryStep {
    /// Starts a new or stopped broker, and waits until it is registered.
    Start { broker: HistoryBroker, released: bool },
    /// SIGTERM or SIGKILL; waits until the name servers have noticed.
    Stop { broker: HistoryBroker, kill: bool },
    /// Stops a broker that has just been retired, and destroys its disk.
    Decommission(HistoryBroker),
    /// Replaces the broker's only backup. The broker may be running.
    Backup(HistoryBroker),
    /// Replaces the directory of a stopped broker with its backup, which is used up.
    Restore(HistoryBroker),
    /// Moves a shard of a stopped broker to another disk.
    MoveShard(HistoryBroker),
    /// Destroys one of a stopped broker's two shards, and salvages the other. Reports the messages
    /// whose bodies were in the destroyed files.
    Salvage { broker: HistoryBroker, lost_shard: u16 },
    /// Runs a stopped broker on an empty directory, as if its disk were not mounted, sends a batch, and
    /// stops it again. Its own directory is back for the next start.
    RunOnEmptyDirectory { broker: HistoryBroker, batch: HistoryBatch },
    /// Restarts all name servers, and waits until the online brokers are registered.
    RestartNameServers,
    /// Lets retention, moves and the exchange of metadata run.
    Wait { ms: u64 },

    /// Creates an object, or deploys the function.
    Create { object: MetadataObject, fields: FieldValues },
    /// Changes the named fields. Several ACLs are changed by parallel commands.
    Alter { object: MetadataObject, fields: FieldValues, only_on: Option<HistoryBroker> },
    /// Deletes an object.
    Delete { object: MetadataObject, no_trash: bool },
    /// `topic restore`, from the backups of these brokers.
    RestoreTopic { topic: HistoryTopic, from: Vec<HistoryBroker> },
    /// `topic purge`.
    Purge(HistoryTopic),
    /// `topic alter --fixed`.
    Fix(HistoryTopic),
    /// `topic grow`. If all brokers run, a topic that is not FIFO is made read-only for it.
    Grow(HistoryTopic),
    /// `topic grow` of [`TRAFFIC_TOPIC`], while it is read-only and its consumer has caught up.
    GrowInOrder,
    /// `config set`: a default retention that outlasts the history, for one broker or the cluster.
    LengthenRetention(Option<HistoryBroker>),
    /// The user changes its own password.
    ChangePassword,
    /// `config set`: the rate of the broker's moves, in bytes per second.
    SetMoveRate { broker: HistoryBroker, bytes: u64 },

    /// Sends a batch. Reports the acknowledged messages, each with its host.
    Send(HistoryBatch),
    /// Consumes and commits up to `max` messages of the online brokers, and reports them. It is done
    /// if the group has begun on all of them. With `reject`, the messages become dead letters.
    Consume { group: HistoryGroup, topic: HistoryTopic, max: u32, reject: bool },
    /// `group reset`, to the first or the last offset.
    Reset { group: HistoryGroup, topic: HistoryTopic, to_last: bool },
    /// `group offset-delete`.
    DeleteOffsets { group: HistoryGroup, topic: HistoryTopic },
    /// Sends one stored message of the topic again, and reports it.
    Resend(HistoryTopic),
    /// Recalls or rolls back some pending messages, and reports them even if it fails.
    Discard(HistoryTopic),
    /// Commits all open transactions, and reports their messages even if it fails.
    Commit,
    /// `dlq retry --all`, for [`HistoryGroup::Pop`].
    RetryDeadLetters,
    /// `dlq resend --all`.
    ResendDeadLetters,
    /// `dlq rm --all`.
    DiscardDeadLetters,

    /// `cluster rebalance --topic`.
    Rebalance { topic: HistoryTopic, wait: bool },
    /// `cluster retire`.
    Retire { broker: HistoryBroker, to: Option<HistoryBroker>, wait: bool },
    /// `cluster moves --cancel`.
    CancelMoves,
    /// `cluster drain`.
    Drain(HistoryBroker),
    /// `cluster undrain`.
    Undrain(HistoryBroker),
    /// `cluster forget`, of a broker that is decommissioned or will return after all.
    Forget(HistoryBroker),
    /// `cluster finalize`.
    Finalize,
    /// `trash rm`.
    EmptyTrash(HistoryTopic),

    /// Makes the slave of a replica set its master, with or without the controller.
    Failover(HistoryBroker),
    /// Lets the slave fall behind for this long under traffic. Then the event strikes the master, and
    /// the slave's link recovers.
    DisturbMaster { broker: HistoryBroker, slow_slave_ms: u64, event: MasterEvent },
    /// `cluster isr --alone` while the controller and the slave are offline. Then both return.
    ContinueAlone(HistoryBroker),
    /// Stops the slave of a replica set, repairs its log from the master, and starts it.
    RepairSlave(HistoryBroker),

    /// Lets the learners catch up, and sends a batch, in the middle of which the fault strikes them. Then
    /// all other servers lose their disks, the learners are promoted, and they get new learners.
    LoseFirstSite { batch: HistoryBatch, fault: LearnerFault },
}

impl HistoryStep {
    /// The objects that the step refers to.
    pub fn objects(&self) -> Vec<MetadataObject> {
        match *self {
            HistoryStep::Create { object, .. }
            | HistoryStep::Alter { object, .. }
            | HistoryStep::Delete { object, .. } => vec![object],
            HistoryStep::Purge(topic)
            | HistoryStep::Fix(topic)
            | HistoryStep::Grow(topic)
            | HistoryStep::Resend(topic)
            | HistoryStep::Discard(topic)
            | HistoryStep::Rebalance { topic, .. }
            | HistoryStep::RestoreTopic { topic, .. }
            | HistoryStep::Send(HistoryBatch { topic, .. }) => vec![MetadataObject::Topic(topic)],
            HistoryStep::Consume { group, topic, .. }
            | HistoryStep::Reset { group, topic, .. }
            | HistoryStep::DeleteOffsets { group, topic } => {
                vec![MetadataObject::Group(group), MetadataObject::Topic(topic)]
            }
            HistoryStep::RunOnEmptyDirectory { ref batch, .. }
            | HistoryStep::LoseFirstSite { ref batch, .. } => {
                vec![MetadataObject::Topic(batch.topic)]
            }
            HistoryStep::GrowInOrder => vec![MetadataObject::Topic(TRAFFIC_TOPIC)],
            HistoryStep::Commit => vec![MetadataObject::Topic(HistoryTopic::Transaction)],
            HistoryStep::ChangePassword => vec![MetadataObject::User],
            _ => Vec::new(),
        }
    }
}

impl HistoryTopic {
    /// One topic of every type.
    pub const ALL: [HistoryTopic; 7] = [
        HistoryTopic::Normal,
        HistoryTopic::Fifo,
        HistoryTopic::Compacted,
        HistoryTopic::Delay,
        HistoryTopic::Transaction,
        HistoryTopic::Priority,
        HistoryTopic::Unspecified,
    ];
}

impl HistoryGroup {
    /// Every group.
    pub const ALL: [HistoryGroup; 3] =
        [HistoryGroup::Earliest, HistoryGroup::Latest, HistoryGroup::Pop];
}

impl fmt::Display for HistoryBroker {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", char::from(b'a' + self.0))
    }
}

impl fmt::Display for HistoryTopic {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl fmt::Display for HistoryGroup {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl fmt::Display for MetadataObject {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MetadataObject::Topic(topic) => topic.fmt(out),
            MetadataObject::Group(group) => group.fmt(out),
            MetadataObject::User => out.write_str("shop"),
            MetadataObject::Function => out.write_str("wanted"),
        }
    }
}
