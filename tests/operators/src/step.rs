//! The steps of a history: what operators, applications and hosts do to a cluster.
//!
//! Every name displays as the name that the cluster knows.

use std::fmt;
use std::ops::Range;

/// The only retention that expires during a history, in seconds.
pub const SHORT_RETENTION_S: u64 = 1;

/// A single broker or a replica set: `a`, `b` and so on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Broker(pub u8);

/// Identifies a message within a history. Drivers put it into the body.
pub type MessageNumber = u32;

/// A topic, named after its type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Topic {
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
pub enum Group {
    /// Pulls and commits, and starts at the first message.
    Earliest,
    /// Pulls and commits, and starts after the last message.
    Latest,
    /// Pops and acknowledges, and starts after the last message.
    Pop,
}

/// What has settings. A history has one user and one function.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Object {
    Topic(Topic),
    Group(Group),
    User,
    Function,
}

/// A setting. Its values are numbers, and 0 is the default, which no command names unless stated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Field {
    /// Of a topic: writable queues on each broker.
    Queues,
    /// Of a topic, in seconds.
    Retention,
    /// Of a topic.
    RetentionBytes,
    /// Of a topic: 1 is async, 2 is sync.
    Flush,
    /// Of a topic.
    SendRate,
    /// Of a topic or a group.
    ConsumeRate,
    /// Of a group.
    MaxAttempts,
    /// Of a group: 1 turns it on, 0 off.
    Orderly,
    /// Of the user.
    MaxConnections,
    /// Of the user.
    MaxTopics,
    /// A deny ACL of the user: 1 creates it, 0 removes it.
    Acl(u8),
    /// An access key of the user: 1 creates it, 0 removes it.
    AccessKey(u8),
    /// The version of the function.
    Module,
}

/// The fields that a command names, with their values.
pub type Fields = Vec<(Field, u64)>;

/// The messages of one send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// Where they go.
    pub topic: Topic,
    /// No two batches share a number.
    pub numbers: Range<MessageNumber>,
    /// The size of each body, which must not be compressed.
    pub body_bytes: u32,
    /// A message's key or message group is its number modulo this. With 1, all go to one queue.
    pub keys: u32,
    /// They are due long after the history has ended, or their transactions stay open.
    pub pending: bool,
}

/// One thing that happens. A step is over before the next begins.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Step {
    /// Starts a new or stopped broker, and waits until it is registered.
    Start { broker: Broker, released: bool },
    /// SIGTERM or SIGKILL; waits until the name servers have noticed.
    Stop { broker: Broker, kill: bool },
    /// Stops a broker that has just been retired, and destroys its disk.
    Decommission(Broker),
    /// Replaces the broker's only backup. The broker may be running.
    Backup(Broker),
    /// Replaces the directory of a stopped broker with its backup, which is used up.
    Restore(Broker),
    /// Moves a shard of a stopped broker to another disk.
    MoveShard(Broker),
    /// Destroys one of a stopped broker's two shards, and salvages the other. Reports the messages
    /// whose bodies were in the destroyed files.
    Salvage { broker: Broker, lost_shard: u16 },
    /// Restarts all name servers, and waits until the online brokers are registered.
    RestartNameServers,
    /// Lets retention, moves and the exchange of metadata run.
    Wait { ms: u64 },

    /// Creates an object, or deploys the function.
    Create { object: Object, fields: Fields },
    /// Changes the named fields. Several ACLs are changed by parallel commands.
    Alter { object: Object, fields: Fields, only_on: Option<Broker> },
    /// Deletes an object.
    Delete { object: Object, no_trash: bool },
    /// `topic purge`.
    Purge(Topic),
    /// `topic alter --fixed`.
    Fix(Topic),
    /// `topic grow`.
    Grow(Topic),
    /// The user changes its own password.
    ChangePassword,
    /// `config set`: the rate of the broker's moves, in bytes per second.
    SetMoveRate { broker: Broker, bytes: u64 },

    /// Reports the acknowledged messages, each with its host.
    Send(Batch),
    /// Consumes and commits up to `max` messages of the online brokers, and reports them. It is done
    /// if the group has begun on all of them. With `reject`, the messages become dead letters.
    Consume { group: Group, topic: Topic, max: u32, reject: bool },
    /// `group reset`, to the first or the last offset.
    Reset { group: Group, topic: Topic, to_last: bool },
    /// `group offset-delete`.
    DeleteOffsets { group: Group, topic: Topic },
    /// Sends one stored message of the topic again, and reports it.
    Resend(Topic),
    /// Recalls or rolls back some pending messages, and reports them even if it fails.
    Discard(Topic),
    /// Commits all open transactions, and reports their messages even if it fails.
    Commit,
    /// `dlq retry --all`, for [`Group::Pop`].
    RetryDeadLetters,
    /// `dlq resend --all`.
    ResendDeadLetters,
    /// `dlq rm --all`.
    DiscardDeadLetters,

    /// `cluster rebalance --topic`.
    Rebalance { topic: Topic, wait: bool },
    /// `cluster retire`.
    Retire { broker: Broker, to: Option<Broker>, wait: bool },
    /// `cluster moves --cancel`.
    CancelMoves,
    /// `cluster drain`.
    Drain(Broker),
    /// `cluster undrain`.
    Undrain(Broker),
    /// `cluster forget`, of a broker that is decommissioned or will return after all.
    Forget(Broker),
    /// `cluster finalize`.
    Finalize,
    /// `trash rm`.
    EmptyTrash(Topic),

    /// Makes the slave of a replica set its master, with or without the controller.
    Failover(Broker),
    /// `cluster isr --alone` while the controller and the slave are offline. Then both return.
    ContinueAlone(Broker),
    /// Stops the slave of a replica set, repairs its log from the master, and starts it.
    RepairSlave(Broker),
}

impl Step {
    /// The objects that it names.
    pub fn objects(&self) -> Vec<Object> {
        match *self {
            Step::Create { object, .. }
            | Step::Alter { object, .. }
            | Step::Delete { object, .. } => vec![object],
            Step::Purge(topic)
            | Step::Fix(topic)
            | Step::Grow(topic)
            | Step::Resend(topic)
            | Step::Discard(topic)
            | Step::Rebalance { topic, .. }
            | Step::Send(Batch { topic, .. }) => vec![Object::Topic(topic)],
            Step::Consume { group, topic, .. }
            | Step::Reset { group, topic, .. }
            | Step::DeleteOffsets { group, topic } => {
                vec![Object::Group(group), Object::Topic(topic)]
            }
            Step::Commit => vec![Object::Topic(Topic::Transaction)],
            Step::ChangePassword => vec![Object::User],
            _ => Vec::new(),
        }
    }
}

impl Topic {
    /// Every type.
    pub const ALL: [Topic; 7] = [
        Topic::Normal,
        Topic::Fifo,
        Topic::Compacted,
        Topic::Delay,
        Topic::Transaction,
        Topic::Priority,
        Topic::Unspecified,
    ];
}

impl Group {
    /// Every group.
    pub const ALL: [Group; 3] = [Group::Earliest, Group::Latest, Group::Pop];
}

impl fmt::Display for Broker {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", char::from(b'a' + self.0))
    }
}

impl fmt::Display for Topic {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl fmt::Display for Group {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl fmt::Display for Object {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Object::Topic(topic) => topic.fmt(out),
            Object::Group(group) => group.fmt(out),
            Object::User => out.write_str("shop"),
            Object::Function => out.write_str("wanted"),
        }
    }
}
