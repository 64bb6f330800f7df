//! Types that administration takes and returns.

use super::GroupSettings;
use crate::message::Flush;
use crate::queues::SeekTo;
use crate::types::Queue;
use ringmq_schema::field_ids::{FieldSet, topic as field};
use std::fmt;
use std::time::{Duration, SystemTime};

/// The position that offsets are reset to.
pub type ResetTo = SeekTo;

/// Type of the messages that a topic accepts. The broker rejects others with an error of kind
/// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum MessageType {
    /// Messages of every type.
    Unspecified,
    /// Messages without a delivery time. They may have a message group.
    #[default]
    Normal,
    /// Messages with a message group, and without a delivery time.
    Fifo,
    /// Messages with a delivery time; see
    /// [`Message::deliver_after`](crate::Message::deliver_after).
    Delay,
    /// Messages of transactions, without a delivery time.
    Transaction,
    /// Messages without a delivery time, in one queue for each [priority](crate::Message::priority).
    /// Simple consumers get those with the highest priority first.
    Priority,
}

impl MessageType {
    pub(crate) fn from_code(code: u8) -> MessageType {
        match code {
            1 => MessageType::Normal,
            2 => MessageType::Fifo,
            3 => MessageType::Delay,
            4 => MessageType::Transaction,
            5 => MessageType::Priority,
            _ => MessageType::Unspecified,
        }
    }

    pub(crate) fn code(self) -> u8 {
        match self {
            MessageType::Unspecified => 0,
            MessageType::Normal => 1,
            MessageType::Fifo => 2,
            MessageType::Delay => 3,
            MessageType::Transaction => 4,
            MessageType::Priority => 5,
        }
    }
}

impl fmt::Display for MessageType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            MessageType::Unspecified => "unspecified",
            MessageType::Normal => "normal",
            MessageType::Fifo => "fifo",
            MessageType::Delay => "delay",
            MessageType::Transaction => "transaction",
            MessageType::Priority => "priority",
        })
    }
}

/// Permissions of clients on a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Permission {
    /// Neither read nor write.
    None,
    /// Write only.
    Write,
    /// Read only.
    Read,
    /// Read and write.
    #[default]
    ReadWrite,
}

impl Permission {
    pub(crate) fn from_code(code: u8) -> Permission {
        match (code & 4 != 0, code & 2 != 0) {
            (true, true) => Permission::ReadWrite,
            (true, false) => Permission::Read,
            (false, true) => Permission::Write,
            (false, false) => Permission::None,
        }
    }

    pub(crate) fn code(self) -> u8 {
        match self {
            Permission::None => 0,
            Permission::Write => 2,
            Permission::Read => 4,
            Permission::ReadWrite => 6,
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Permission::None => "-",
            Permission::Write => "W",
            Permission::Read => "R",
            Permission::ReadWrite => "RW",
        })
    }
}

/// Settings of a topic. Those whose method you call are *named*: see
/// [`update_topic`](super::Admin::update_topic).
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct TopicSpec {
    pub(crate) name: String,
    pub(crate) read_queues: u32,
    pub(crate) write_queues: u32,
    pub(crate) permission: Permission,
    pub(crate) message_type: MessageType,
    pub(crate) retention: Option<Duration>,
    pub(crate) retention_bytes: u64,
    pub(crate) flush: Flush,
    pub(crate) closes_from: u32,
    pub(crate) latest_per_key: bool,
    pub(crate) max_send_rate: Option<u32>,
    pub(crate) max_consume_rate: Option<u32>,
    pub(crate) brokers: Vec<String>,
    pub(crate) named: FieldSet,
}

impl TopicSpec {
    /// A topic with 8 queues on every broker.
    pub fn new(name: impl Into<String>) -> TopicSpec {
        TopicSpec {
            name: name.into(),
            read_queues: ringmq_schema::limits::QUEUES_DEFAULT,
            write_queues: ringmq_schema::limits::QUEUES_DEFAULT,
            permission: Permission::default(),
            message_type: MessageType::default(),
            retention: None,
            retention_bytes: 0,
            flush: Flush::Default,
            closes_from: 0,
            latest_per_key: false,
            max_send_rate: None,
            max_consume_rate: None,
            brokers: Vec::new(),
            named: FieldSet::default(),
        }
    }

    /// Reduces the topic to this many queues on each broker. The other queues accept no more
    /// messages from now on. They can be read until their messages have expired.
    pub fn shrink_to(mut self, queues: u32) -> TopicSpec {
        self.write_queues = queues;
        self.closes_from = queues;
        self.named.add(field::RESIZE);
        self
    }

    /// Number of queues on each broker.
    pub fn queues(mut self, queues: u32) -> TopicSpec {
        self.read_queues = queues;
        self.write_queues = queues;
        self.named.add(field::RESIZE);
        self
    }

    /// Number of readable queues on each broker.
    pub fn read_queues(mut self, queues: u32) -> TopicSpec {
        self.read_queues = queues;
        self.mark_count_named(field::READ_QUEUES)
    }

    /// Number of queues on each broker that accept messages.
    pub fn write_queues(mut self, queues: u32) -> TopicSpec {
        self.write_queues = queues;
        self.mark_count_named(field::QUEUES)
    }

    /// Marks a queue count as named. After [`TopicSpec::queues`], a single count makes both counts
    /// exact.
    fn mark_count_named(mut self, count: u8) -> TopicSpec {
        if self.named.has(field::RESIZE) && self.closes_from == 0 {
            self.named = self.named.with(field::RESIZE, false);
            self.named.add(field::QUEUES);
            self.named.add(field::READ_QUEUES);
        }
        self.named.add(count);
        self
    }

    /// Permissions of clients.
    pub fn permission(mut self, permission: Permission) -> TopicSpec {
        self.permission = permission;
        self.named.add(field::PERMISSION);
        self
    }

    /// Type of the messages that the topic accepts.
    pub fn message_type(mut self, message_type: MessageType) -> TopicSpec {
        self.message_type = message_type;
        self.named.add(field::MESSAGE_TYPE);
        self
    }

    /// How long messages are kept. Default, or zero: the broker's setting.
    pub fn retention(mut self, retention: Duration) -> TopicSpec {
        self.retention = Some(retention);
        self.named.add(field::RETENTION);
        self
    }

    /// How many bytes of messages are kept. Default: the broker's setting.
    pub fn retention_bytes(mut self, bytes: u64) -> TopicSpec {
        self.retention_bytes = bytes;
        self.named.add(field::RETENTION_BYTES);
        self
    }

    /// The flush mode of messages that have no [`flush`](crate::Message::flush) of their own.
    /// Default: the broker's setting.
    pub fn flush(mut self, flush: Flush) -> TopicSpec {
        self.flush = flush;
        self.named.add(field::FLUSH);
        self
    }

    /// Makes this a compacted topic, which keeps the newest message of each key indefinitely: a
    /// consumer that reads it from the beginning gets the newest message of every key. A message's
    /// key is its first [`key`](crate::Message::key), and a message without a key is rejected. A
    /// message with an empty body is a tombstone, which deletes its key.
    ///
    /// All messages of a key are in one queue, unless the application names a queue or a
    /// [`Message::group`](crate::Message::group). [`alter_topic`](super::Admin::alter_topic) cannot
    /// change this setting.
    pub fn latest_per_key(mut self) -> TopicSpec {
        self.latest_per_key = true;
        self
    }

    /// Maximum messages per second that each broker accepts for the topic; 0 removes the limit.
    /// Beyond it, sends wait until their timeout. Default: an existing topic keeps its limit.
    pub fn max_send_rate(mut self, messages: u32) -> TopicSpec {
        self.max_send_rate = Some(messages);
        self
    }

    /// Maximum messages per second that each broker delivers from the topic, to all consumers
    /// together; 0 removes the limit. Default: an existing topic keeps its limit.
    pub fn max_consume_rate(mut self, messages: u32) -> TopicSpec {
        self.max_consume_rate = Some(messages);
        self
    }

    pub(super) fn has_flow_control(&self) -> bool {
        self.message_type == MessageType::Priority
            || self.max_send_rate.max(self.max_consume_rate) > Some(0)
    }

    /// Places the topic only on this broker, and on others that you name like this.
    pub fn on_broker(mut self, broker: impl Into<String>) -> TopicSpec {
        self.brokers.push(broker.into());
        self
    }
}

/// A topic's settings on one broker.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicDescription {
    /// The topic.
    pub name: String,
    /// The broker.
    pub broker: String,
    /// Id of the topic on this broker.
    pub id: u32,
    /// Grows with each change.
    pub version: u64,
    /// Number of readable queues.
    pub read_queues: u32,
    /// Number of queues that accept messages.
    pub write_queues: u32,
    /// Permissions of clients.
    pub permission: Permission,
    /// Type of the messages that the topic accepts.
    pub message_type: MessageType,
    /// How long messages are kept; `None`: the broker's default.
    pub retention: Option<Duration>,
    /// How many bytes of messages are kept; 0: the broker's default.
    pub retention_bytes: u64,
    /// The flush mode of messages that have no [`flush`](crate::Message::flush) of their own.
    pub flush: Flush,
    /// Whether the topic is compacted: the newest message of each key is kept for ever. See
    /// [`TopicSpec::latest_per_key`].
    pub latest_per_key: bool,
    /// Message groups and keys keep their queues. See [`Admin::fix_topic`](super::Admin::fix_topic).
    pub fixed: bool,
    /// See [`TopicSpec::max_send_rate`]. `None`: no limit.
    pub max_send_rate: Option<u32>,
    /// See [`TopicSpec::max_consume_rate`]. `None`: no limit.
    pub max_consume_rate: Option<u32>,
}

/// Statistics of a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueStats {
    /// The queue.
    pub queue: Queue,
    /// Shard that has the queue.
    pub shard: u16,
    /// First offset that is still stored.
    pub min_offset: u64,
    /// Offset of the next message.
    pub max_offset: u64,
    /// When the last message was stored.
    pub last_stored_at: Option<SystemTime>,
    /// How long ago the last message was stored, by the broker's clock.
    pub last_stored_age: Option<Duration>,
    /// Size of the stored messages.
    pub bytes: u64,
}

/// A consumer group's settings and members.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupDescription {
    /// The group's name.
    pub name: String,
    /// The group's settings, as the first broker that has the group reports them.
    pub settings: GroupSettings,
    /// The group's members, on all brokers.
    pub members: Vec<GroupMember>,
    /// The member that left last, since the brokers started.
    pub last_left: Option<LeftMember>,
    /// A rate limit that has held back the group's messages in the last seconds.
    pub throttled: Option<Throttled>,
}

/// A rate limit that holds back messages of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Throttled {
    /// A broker on which the group is throttled.
    pub broker: String,
    /// The topic that has the limit. `None`: it is the group's.
    pub topic: Option<String>,
    /// The limit, in messages a second.
    pub rate: u32,
}

/// A member that is no longer in its group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeftMember {
    /// Name of the client, for display.
    pub client: String,
    /// How long ago the member left.
    pub ago: Duration,
    /// Why the member left.
    pub how: Departure,
}

/// How a member left its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Departure {
    /// The application closed the consumer.
    Closed,
    /// Another member took over its work.
    Rebalanced,
    /// The member reported that it failed.
    Failed,
    /// The member stopped responding.
    Lost,
}

impl Departure {
    pub(crate) fn from_code(code: u8) -> Departure {
        match code {
            1 => Departure::Rebalanced,
            2 => Departure::Failed,
            3 => Departure::Lost,
            _ => Departure::Closed,
        }
    }
}

impl fmt::Display for Departure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Departure::Closed => "left cleanly",
            Departure::Rebalanced => "was replaced",
            Departure::Failed => "failed",
            Departure::Lost => "stopped responding",
        })
    }
}

/// A member of a consumer group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupMember {
    /// Id of the member.
    pub id: String,
    /// Name of the client, for display.
    pub client: String,
    /// Topics and filter expressions.
    pub subscriptions: Vec<(String, String)>,
    /// Queues that the member owns.
    pub queues: Vec<OwnedQueue>,
    /// Time since the member's last heartbeat, at any broker.
    pub idle: Duration,
    /// The message that the member's listeners have worked on for longest, as its last heartbeats
    /// reported; `None` if none takes longer than a few seconds.
    pub longest_running: Option<RunningMessage>,
    /// Bytes that wait behind stuck message groups, in queues that have stopped at a memory limit of
    /// this orderly consumer.
    pub blocked_bytes: u64,
}

/// A message that a listener has not finished.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RunningMessage {
    /// The message's queue.
    pub queue: Queue,
    /// The message's queue offset.
    pub offset: u64,
    /// How long the listener has been processing the message.
    pub lasts: Duration,
}

/// A queue and the generation under which a member owns it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OwnedQueue {
    /// The queue.
    pub queue: Queue,
    /// The generation of the queue's ownership.
    pub generation: u32,
}

/// Lag of a group in one queue.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueLag {
    /// The queue.
    pub queue: Queue,
    /// Next offset that the group consumes; `None` if it never committed here.
    pub committed: Option<u64>,
    /// First offset that is still stored.
    pub min_offset: u64,
    /// Offset of the next message.
    pub max_offset: u64,
    /// Messages that the group's filter selects and the group has not consumed: `ready` and
    /// `in_flight` together. These are the messages from `committed`, or from the first stored one,
    /// up to `max_offset`. For a group that pops, they are those that are not acknowledged. The
    /// number is exact for the moment when `max_offset` was read, unless `at_least` is set.
    pub messages: u64,
    /// Those of `messages` that no member holds. They were not delivered yet, or were popped and
    /// not acknowledged in time, or wait until an earlier message of their message group is
    /// acknowledged.
    pub ready: u64,
    /// Those of `messages` that a member holds. The owner of the queue received them and has not
    /// committed them, or they were popped and are invisible.
    pub in_flight: u64,
    /// Delayed messages that enter this queue when they are due. No other number includes them, and
    /// they count whether the filter selects them or not. In the group's retry topic, these are the
    /// messages that wait for their next attempt.
    pub delayed: u64,
    /// Unconsumed messages that are corrupt or cannot be read. `messages` does not include them.
    pub unreadable: u64,
    /// There may be more than `messages`: counting with an SQL filter reached its [`LagBounds`], or
    /// a broker could not count to the end.
    pub at_least: bool,
    /// The group's filter on the topic; `None` if it selects every message. For a group that
    /// commits, this is the filter of its members, and `None` without members. For a group that
    /// pops, it is the filter of its last pop since the broker started.
    pub filter: Option<String>,
    /// Age of the first of `messages`; `None` if there are none.
    pub age: Option<Duration>,
    /// Time of the last commit.
    pub committed_at: Option<SystemTime>,
    /// The member that owns the queue.
    pub owner: Option<String>,
}

/// Total lag of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct GroupLag {
    /// Messages that the group has not consumed, without those of its retry topic. See
    /// [`QueueLag::messages`].
    pub messages: u64,
    /// Those of `messages` that no member holds. See [`QueueLag::ready`].
    pub ready: u64,
    /// Those of `messages` that a member holds. See [`QueueLag::in_flight`].
    pub in_flight: u64,
    /// Delayed messages of the group's topics that are not due yet. See [`QueueLag::delayed`].
    pub delayed: u64,
    /// Failed messages that the group has not consumed since. They are in its retry topic, or wait
    /// there for the next attempt. Popped messages are not included, because they stay in their
    /// queue when they fail.
    pub retrying: u64,
    /// Not all messages were counted: the numbers are lower bounds.
    pub at_least: bool,
    /// Age of the oldest message that the group has not consumed.
    pub age: Option<Duration>,
}

impl GroupLag {
    /// Adds up the lag of all queues, as [`Admin::lag`](super::Admin::lag) returns it.
    pub fn of(group: &str, queues: &[QueueLag]) -> GroupLag {
        let retry_topic = ringmq_schema::names::retry_topic(group);
        let mut all = GroupLag::default();
        for lag in queues {
            if *lag.queue.topic == *retry_topic {
                all.retrying += lag.messages + lag.delayed;
            } else {
                all.messages += lag.messages;
                all.ready += lag.ready;
                all.in_flight += lag.in_flight;
                all.delayed += lag.delayed;
            }
            all.at_least |= lag.at_least;
            all.age = all.age.max(lag.age);
        }
        all
    }
}

/// Limits for counting with an SQL filter, in each queue. The broker must read the messages for
/// that. With a filter by tags, and without a filter, all messages are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct LagBounds {
    pub(crate) time: Duration,
    pub(crate) messages: u64,
}

impl Default for LagBounds {
    fn default() -> LagBounds {
        LagBounds { time: Duration::from_secs(60), messages: 10_000_000 }
    }
}

impl LagBounds {
    /// Counts for at most this long. Default: 1 minute. Failed requests are retried for at most the
    /// same time.
    pub fn time(mut self, time: Duration) -> LagBounds {
        self.time = time;
        self
    }

    /// Examines at most this many messages, whether the filter selects them or not. Default: 10
    /// million.
    pub fn messages(mut self, messages: u64) -> LagBounds {
        self.messages = messages;
        self
    }
}

/// A broker as the name servers know it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerStatus {
    /// Name of the broker's cluster.
    pub cluster: String,
    /// The broker name, which a master shares with its slaves.
    pub broker: String,
    /// 0: master, above: slave.
    pub broker_id: u32,
    /// `host:port`.
    pub address: String,
    /// A number that is new at every start of the broker.
    pub instance: u64,
    /// Number of the broker's shards.
    pub shards: u16,
    /// Number of the broker's topics.
    pub topics: u32,
    /// Version of the broker's topic metadata.
    pub version: u64,
    /// Time since the broker's last heartbeat.
    pub idle: Duration,
    /// If not 0, the broker returned with another data directory than before, and is missing the
    /// messages of this many topics.
    pub topics_lost: u32,
}

/// Statistics of a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardStatus {
    /// Name of the shard's broker.
    pub broker: String,
    /// The shard's number on its broker.
    pub shard: u16,
    /// Epoch of the shard's log.
    pub epoch: u32,
    /// Log position after the last appended record.
    pub appended: u64,
    /// Log position up to which writes to the device have completed.
    pub written: u64,
    /// Log position up to which the data survives a power loss.
    pub flushed: u64,
    /// Messages stored since the start.
    pub messages_in: u64,
    /// Messages sent to consumers since the start.
    pub messages_out: u64,
    /// Bytes stored since the start.
    pub bytes_in: u64,
    /// Bytes sent to consumers since the start.
    pub bytes_out: u64,
    /// Number of the shard's queues.
    pub queues: u32,
    /// Number of the shard's connections.
    pub connections: u32,
    /// Time since the start.
    pub uptime: Duration,
    /// Why the shard stopped writing, if it did.
    pub failed: Option<String>,
    /// Corrupt bytes that were found in the shard's log at startup.
    pub damaged_bytes: u64,
    /// How often a client requested a corrupt message since the start.
    pub damaged_messages: u64,
    /// The broker is being drained.
    pub drained: bool,
    /// Sum over all groups of the messages that they have not consumed, in queues where they
    /// committed or popped, and delayed messages that are not due yet. Updated once a second.
    pub behind: u64,
    /// Why the shard rejects messages at the moment, although it can write: a full disk, for
    /// example.
    pub refuses: Option<String>,
    /// Disk space that the shard's log takes, in bytes; 0 from brokers of 0.1.0.
    pub log_bytes: u64,
    /// Number of queues from which consumers had read more messages than the shard had at its
    /// start. If not 0, its data directory is an older backup.
    pub queues_set_back: u64,
    /// The shard replicates the log of its master.
    pub follows: bool,
    /// Slaves that replicate this shard's log.
    pub slaves: Vec<SlaveStatus>,
    /// Size of the disk with the shard's log, in bytes; 0 from brokers of 0.1.0.
    pub disk_bytes: u64,
    /// Free space on this disk.
    pub disk_free_bytes: u64,
    /// The shard rejects messages while less than this is free.
    pub disk_reserve_bytes: u64,
    /// 99th percentile of the time to store and acknowledge a message, since the start.
    pub append_p99: Duration,
    /// 99th percentile of the latency of durable writes, since the start.
    pub flush_p99: Duration,
    /// CPU time of the thread that runs the shard, since the start. Shards that share a thread report
    /// the same; 0 from brokers of 0.1.0.
    pub busy: Duration,
}

/// A slave, as its master sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SlaveStatus {
    /// The slave's number in its replica set.
    pub number: u32,
    /// `host:port`.
    pub address: String,
    /// The slave has everything that consumers can see, and the master waits for it.
    pub is_in_sync: bool,
    /// Replication lag in bytes.
    pub lacks: u64,
    /// How long the slave has been behind.
    pub behind: Duration,
}
