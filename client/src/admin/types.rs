//! Types that administration takes and returns.

use super::{Canary, GroupSettings};
use crate::queues::SeekTo;
use crate::types::{Flush, MessageType, Permission, Queue};
use ringmq_schema::jumps::OffsetJumps;
use std::fmt;
use std::time::{Duration, SystemTime};

/// The position that offsets are reset to.
pub type ResetTo = SeekTo;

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
    /// [`TopicSpec::latest_per_key`](crate::TopicSpec::latest_per_key).
    pub latest_per_key: bool,
    /// Message groups and keys keep their queues. See [`Admin::fix_topic`](super::Admin::fix_topic).
    pub fixed: bool,
    /// Number of this broker's queues over which the message groups of a topic that is not fixed are
    /// hashed. `None`: the topic is fixed, or its message groups follow the queues that accept messages.
    pub message_group_queues: Option<u32>,
    /// See [`TopicSpec::max_send_rate`](crate::TopicSpec::max_send_rate). `None`: no limit.
    pub max_send_rate: Option<u32>,
    /// See [`TopicSpec::max_consume_rate`](crate::TopicSpec::max_consume_rate). `None`: no limit.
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
    /// The offsets that no message has.
    pub jumps: OffsetJumps,
}

impl QueueStats {
    /// Number of stored messages.
    pub fn messages(&self) -> u64 {
        self.jumps.count(self.min_offset..self.max_offset)
    }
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
    /// The canary of which this is the stable or the canary group.
    pub canary: Option<Canary>,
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
    /// The offsets that no message has.
    pub jumps: OffsetJumps,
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
    /// Disk space that the shard's log takes, in bytes.
    pub log_bytes: u64,
    /// Number of queues from which consumers had read more messages than the shard had at its
    /// start. If not 0, its data directory is an older backup.
    pub queues_set_back: u64,
    /// The shard replicates the log of its master.
    pub follows: bool,
    /// Slaves that replicate this shard's log.
    pub slaves: Vec<SlaveStatus>,
    /// Learners that are connected to this shard.
    pub learners: Vec<LearnerStatus>,
    /// Size of the disk with the shard's log, in bytes.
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
    /// the same.
    pub busy: Duration,
}

/// A learner, as its master sees it: a broker at a second site, for which the master does not wait.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LearnerStatus {
    /// Identifies the learner's data directory, and is the same for all its shards.
    pub id: u64,
    /// `host:port`.
    pub address: String,
    /// Replication lag in bytes.
    pub behind_bytes: u64,
    /// How long the learner has been behind, or has been connected if that is shorter.
    pub behind: Duration,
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
