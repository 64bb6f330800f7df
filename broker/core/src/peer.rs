//! Messages between the shards of one broker. Plain data: it crosses threads.

use crate::discard::InterShardDeletionMessage;
pub use crate::group_start::GroupStartTime;
pub use crate::selection::FilterSelection;
use crate::settings::ReplicaSetSettings;
use crate::topic_moves::{QueueMove, TopicMoves};
use ringmq_access::User;
use ringmq_schema::consume::MemberId;
use ringmq_schema::entries::FieldEntries;
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::ordering_layout::OrderingLayout;
use ringmq_schema::places::{OriginalQueueId, QueuePlaces};
use ringmq_schema::split::GroupSplit;
use std::sync::Arc;

/// A member of a group, 128 random bits chosen by the client.
pub type GroupMemberId = u128;

/// The member id of a request.
pub fn decode_member_id(id: Option<&MemberId>) -> GroupMemberId {
    id.map_or(0, |id| (u128::from(id.high()) << 64) | u128::from(id.low()))
}

/// A member id for a response.
pub fn encode_member_id(member: GroupMemberId) -> MemberId {
    MemberId::new((member >> 64) as u64, member as u64)
}

/// A queue of this broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct QueueId {
    /// Topic id on this broker.
    pub topic: u32,
    /// Number in the topic.
    pub queue: u32,
}

/// What consumers can read of a topic on one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TopicSizeOnShard {
    /// Topic id.
    pub topic: u32,
    /// Version of the topic's last change when it was measured.
    pub version: u64,
    /// Bytes of records.
    pub bytes: u64,
}

/// What the topics of a user with limits hold on one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserUsageOnShard {
    /// Name of the user.
    pub user: Arc<str>,
    /// Stored bytes.
    pub stored_bytes: u64,
    /// Pending delayed messages.
    pub delayed_messages: u64,
}

/// Which member may consume a queue for a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueOwnership {
    /// Group id.
    pub group: u32,
    /// The queue.
    pub queue: QueueId,
    /// Owner; 0: nobody.
    pub member: GroupMemberId,
    /// Grows with every change of owner. Commits with an older one are rejected.
    pub generation: u32,
}

/// A topic as the registry keeps it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TopicSettings {
    /// The topic name.
    pub name: String,
    /// Queues that can be read.
    pub read_queues: u32,
    /// Queues that can be written.
    pub write_queues: u32,
    /// Permission bits: 4 read, 2 write.
    pub permission: u8,
    /// `admin::MessageType`.
    pub message_type: u8,
    /// Retention time; 0: the broker's default.
    pub retention_ms: u64,
    /// Retention size; 0: no limit.
    pub retention_bytes: u64,
    /// `produce::Flush`.
    pub flush: u8,
    /// Not 0: queues from this number on are closed to readers as soon as they are empty.
    pub first_closing_queue: u32,
    /// A compacted topic: the newest message of each key is kept for ever.
    pub latest_per_key: bool,
    /// The queues of a fixed topic on all brokers. `write_queues` is this broker's number there.
    pub layout: Option<TopicLayout>,
    /// The queues that the topic was created with, on all brokers. Producers hash message groups over
    /// them, so queues that are added later move none.
    pub ordering_layout: Option<OrderingLayout>,
    /// Set from the topic's first move on. The queue counts then reach up to the last one that is
    /// here.
    pub moves: Option<Arc<TopicMoves>>,
    /// Maximum messages per second that the broker accepts for the topic. 0: no limit.
    pub send_rate: u32,
    /// Maximum messages per second that the broker delivers from the topic. 0: no limit.
    pub consume_rate: u32,
}

impl TopicSettings {
    /// The places of the topic's moved queues.
    pub fn places(&self) -> QueuePlaces {
        self.moves.as_ref().map(|moves| moves.places.clone()).unwrap_or_default()
    }

    /// The topic's queue moves in progress, from or to this broker.
    pub fn moves(&self) -> impl Iterator<Item = &QueueMove> {
        self.moves.iter().flat_map(|moves| &moves.list).map(Arc::as_ref)
    }

    /// The moves for which this broker's [`QueueMover`](crate::moves::QueueMover) has work to do. A
    /// restore precedes the awaited move whose id it has.
    pub fn mover_tasks(&self) -> impl Iterator<Item = &QueueMove> {
        let awaited = self.moves.iter().flat_map(|moves| moves.awaited.values());
        self.moves().filter(|it| it.needs_mover()).chain(awaited)
    }

    /// Whether the queue with this number is frozen, has left, or has not arrived.
    pub(crate) fn is_queue_closed_by_move(&self, queue_number: u32) -> bool {
        self.moves.as_ref().is_some_and(|moves| moves.is_closed(queue_number))
    }

    /// The name of the queue with this number, if queues of the topic have moved.
    pub(crate) fn moved_queue_name(&self, queue_number: u32) -> Option<OriginalQueueId> {
        self.moves.as_ref()?.queue_name(queue_number)
    }

    /// Whether a drained broker still accepts its messages, because message groups or keys must
    /// stay in their queues.
    pub(crate) fn ignores_drain(&self) -> bool {
        self.latest_per_key || self.layout.is_some()
    }

    /// Whether the topic has a rate limit or is a priority topic.
    pub(crate) fn has_flow_control(&self) -> bool {
        self.send_rate > 0
            || self.consume_rate > 0
            || self.message_type == ringmq_schema::admin::MessageType::Priority.0
    }
}

/// A group as the registry keeps it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupSettings {
    /// If false, its members get no messages.
    pub consume_enabled: bool,
    /// After this many failed attempts a message goes to the dead letters; at least 1.
    pub max_attempts: u16,
    /// Somebody has set `max_attempts` to the value of its default, so it limits ordered delivery too.
    pub limits_ordered: bool,
    /// Backoff before a failed message is delivered again.
    pub retry: RetryBackoff,
    /// Free text that applications store with the group.
    pub note: String,
    /// Shortest invisible time of its pops, ms.
    pub shortest_invisible_ms: u32,
    /// Maximum messages per second that the broker delivers to the group. 0: no limit.
    pub consume_rate: u32,
    /// Its pops get the messages of a queue in order, also outside FIFO topics.
    pub orderly: bool,
    /// The last split of which it is the stable group. It merges by its rank, and not as a field.
    pub split: Option<Arc<GroupSplit>>,
}

/// The backoff between the delivery attempts of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RetryBackoff {
    /// The delays of `limits::RETRY_DELAYS_MS`.
    Default,
    /// A delay for each attempt, ms; the last applies to all further attempts. Not empty.
    List(Vec<u64>),
    /// Exponential backoff.
    Exponential {
        /// Delay after the first attempt, ms.
        first_ms: u64,
        /// Each further delay, in percent of the one before.
        factor_percent: u32,
        /// Maximum delay, ms.
        max_ms: u64,
    },
}

/// What brokers compare to agree about a topic or a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DefinitionOrigin {
    /// Tells apart topics or groups that had the same name: the stamp of the change that created
    /// this one. 0: created by a release without stamps.
    pub created_stamp: u64,
    /// Stamp of the change that last set its settings, or deleted it. 0: older than all others.
    pub changed_stamp: u64,
    /// The topic or group belongs on every broker.
    pub is_cluster_wide: bool,
    /// Some of its settings are for this broker only.
    pub has_local_settings: bool,
    /// A user created the group ahead of its consumers. Release 0.5.0 ignores this flag.
    pub is_declared: bool,
}

/// A change of the registry of topics and groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RegistryOp {
    /// A topic is created or has new settings.
    Topic {
        /// The topic id.
        id: u32,
        /// All of its settings.
        settings: TopicSettings,
    },
    /// A topic is deleted.
    TopicDeleted {
        /// The topic id.
        id: u32,
    },
    /// A group is created or has new settings.
    Group {
        /// The group id.
        id: u32,
        /// The group name.
        name: String,
        /// All of its settings.
        settings: GroupSettings,
    },
    /// A group is deleted.
    GroupDeleted {
        /// The group id.
        id: u32,
    },
    /// True: the broker accepts no messages and no new topics. False: it accepts them again.
    BrokerDrained(bool),
    /// Records since when a group consumes a topic, or that it no longer does.
    GroupStart(Arc<GroupStartTime>),
    /// The replica set has new settings.
    ReplicaSetSettings(Arc<ReplicaSetSettings>),
    /// A topic or group that does not exist here was deleted on another broker.
    DeletedElsewhere {
        /// True for a group, false for a topic.
        is_group: bool,
        /// The name of the topic or group.
        name: String,
    },
    /// A user is created, changed or deleted.
    User {
        /// The user name.
        name: String,
        /// `None`: the user is deleted.
        user: Option<Arc<User>>,
    },
    /// A filter function is deployed or deleted.
    Function {
        /// The function name.
        name: String,
        /// `None`: the function is deleted.
        module: Option<Arc<FunctionModule>>,
    },
}

/// One version of a filter function.
#[derive(Clone, PartialEq, Eq)]
pub struct FunctionModule {
    /// The module in binary format.
    pub wasm: Box<[u8]>,
    /// The hash of `wasm`.
    pub sha256: [u8; 32],
    /// Name of a user; empty without access control.
    pub deployed_by: String,
}

impl FunctionModule {
    /// The SHA-256 of a module.
    pub fn hash(wasm: &[u8]) -> [u8; 32] {
        let mut sha256 = [0; 32];
        sha256.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, wasm).as_ref());
        sha256
    }

    pub(crate) fn new(wasm: &[u8], deployed_by: &str) -> Arc<FunctionModule> {
        let sha256 = FunctionModule::hash(wasm);
        Arc::new(FunctionModule { wasm: wasm.into(), sha256, deployed_by: deployed_by.to_owned() })
    }
}

impl std::fmt::Debug for FunctionModule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes, {:02x?}", self.wasm.len(), &self.sha256[..6])
    }
}

impl RegistryOp {
    /// Whether the previous release cannot read this change.
    pub(crate) fn needs_newest_format(&self) -> bool {
        match self {
            RegistryOp::Topic { settings, .. } => settings.ordering_layout.is_some(),
            RegistryOp::Group { settings, .. } => settings.limits_ordered,
            _ => false,
        }
    }
}

/// One change of the registry of topics and groups. Versions count up from 1 without a gap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryChange {
    /// The registry version that this change creates.
    pub version: u64,
    /// The stamps that brokers compare to find the newer definition.
    pub origin: DefinitionOrigin,
    /// The operation.
    pub change: RegistryOp,
    /// All entries of the topic, group or user afterwards. Empty: its origin and settings imply them.
    pub entries: FieldEntries,
}

impl RegistryChange {
    /// A change without entries.
    pub fn new(version: u64, origin: DefinitionOrigin, change: RegistryOp) -> RegistryChange {
        RegistryChange { version, origin, change, entries: FieldEntries::default() }
    }
}

/// All topics and groups, as the home shard has them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FullRegistry {
    /// Version of the last change.
    pub version: u64,
    /// The last topic id that was assigned.
    pub last_topic_id: u32,
    /// The last group id that was assigned.
    pub last_group_id: u32,
    /// Each topic, group and tombstone with the version of its own last change.
    pub changes: Vec<RegistryChange>,
}

/// A message from one shard to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerMessage {
    /// From the home shard to the others: make this change durable, then confirm it with
    /// `RegistryDone`.
    Registry(RegistryChange),
    /// To the home shard: changes up to this version are durable here. The home shard also sends it
    /// to itself, for the first time at start.
    RegistryDone {
        /// Last version.
        version: u64,
    },
    /// To the home shard at start: what this shard has durably.
    RegistryStatus {
        /// Last version.
        version: u64,
        /// Digest of all topics and groups. Corruption of the log may have lost some without
        /// lowering the version.
        digest: u64,
    },
    /// To the home shard: this shard's part of the queues that the topic is closing is empty.
    QueuesEmptied {
        /// Topic id.
        topic: u32,
        /// Version of the topic's last change, as the sender knows it.
        version: u64,
    },
    /// From the home shard to one whose registry differs: make the missing changes durable, then
    /// confirm with `RegistryDone`.
    RegistryFull(Arc<FullRegistry>),
    /// From a home shard with an empty log: respond with `RegistryFull`.
    RegistryRequest,
    /// A step in the deletion of a topic or group.
    Deletion(Box<InterShardDeletionMessage>),
    /// From a group's shard to all shards: the group starts consuming these topics.
    StartOffsets {
        /// Number of the request.
        request_id: u64,
        /// Group id.
        group: u32,
        /// Topic ids, each with how long ago the group started there on another broker, ms.
        topics: Arc<[(u32, u64)]>,
        /// True: make durable where the queues of these topics end. False: only report in which of
        /// them the group has committed offsets.
        write: bool,
    },
    /// To the group's shard: the response to `StartOffsets`.
    StartOffsetsDone {
        /// Number of the request.
        request_id: u64,
        /// Group id.
        group: u32,
        /// If `write` was false: for each topic, whether the group has committed an offset there.
        has_commits_by_topic: Vec<bool>,
    },
    /// To the home shard: create this group if it does not exist.
    EnsureGroup {
        /// The group name.
        name: String,
    },
    /// To the home shard: create this group of another broker, unless it exists or was deleted.
    AdoptGroup {
        /// The group name.
        name: String,
        /// The group's creation stamp on that broker.
        created_stamp: u64,
    },
    /// To the home shard: create the group's retry topic or its dead-letter topic if it does not
    /// exist.
    EnsureGroupTopic {
        /// Id of the group.
        group: u32,
        /// True for the dead-letter topic, false for the retry topic.
        dead_letters: bool,
    },
    /// To the home shard: send a check-back for a transaction to a producer of this group.
    CheckBack {
        /// The transaction's number.
        transaction: u64,
        /// The producer group.
        group: Arc<str>,
        /// Number of check-backs, including this one.
        checks: u32,
        /// The half message.
        record: Arc<[u8]>,
    },
    /// From the home shard: a producer received the check-back for this transaction.
    CheckedBack {
        /// First position of its half message.
        position: u64,
        /// Number of check-backs delivered, including this one.
        checks: u32,
    },
    /// To the home shard: create the topic for abandoned transactions if it does not exist.
    EnsureGivenUpTopic,
    /// A group consumes a topic. Its shard adds since when, and the home shard records it.
    GroupStarted(Box<GroupStartTime>),
    /// From a group's shard to a queue's shard: make this ownership durable, then respond with
    /// `Assigned`.
    Assign(QueueOwnership),
    /// From a group's shard to the shards of a topic's queues: the filters with which members and the
    /// consumers of gateways subscribe to the topic.
    SubscribedFilters {
        /// The group's id.
        group: u32,
        /// The topic's id.
        topic: u32,
        /// Empty when the last of them has left.
        filters: Arc<[FilterSelection]>,
    },
    /// From a group's shard to a queue's shard: this owner has vanished without releasing the queue.
    OwnerVanished(QueueOwnership),
    /// From a queue's shard to the group's shard: `ownership` is durable. If the queue already had
    /// this generation or a newer one, `accepted` is false and `ownership` is what the queue had.
    Assigned {
        /// The ownership as the queue's shard has it.
        ownership: QueueOwnership,
        /// Whether it is the one that was requested.
        accepted: bool,
    },
    /// From a queue's shard to the group's shard at start: the last owner of a queue.
    RecoveredOwnership(QueueOwnership),
    /// To the home shard: this queue is missing messages that it had when it moved here.
    QueueIncomplete(QueueId),
    /// To all shards: the upgrade is finalized.
    UpgradeFinalized,
    /// To all shards: these groups consume these topics, so their lag counts on every shard.
    ConsumedGroupTopics(Arc<[(u32, u32)]>),
    /// To the other shards of topics with a `retention_bytes`: what these hold on the sender.
    TopicSizes(Vec<TopicSizeOnShard>),
    /// To all shards: the users with limits whose usage on the sender has changed.
    QuotaUsage(Arc<[UserUsageOnShard]>),
}
