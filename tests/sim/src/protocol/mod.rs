//! The client side of the wire protocol: building requests ([`request`]), parsing responses
//! ([`response`]), sequence numbers of batches ([`sequences`]), transactions ([`transactions`]),
//! and consumers' filters ([`filter`]).
#![allow(missing_docs)] // The names of most fields say all.

pub mod filter;
pub mod request;
pub mod response;
pub mod sequences;
pub mod transactions;

pub use filter::{MessageAttributes, SimFilter};
pub use request::{HeartbeatParams, RequestBuilder, RetentionLimits, SendBackParams};
pub use response::{parse_response, send_status};
use ringmq_schema::error::Status;

/// The time with which a search asks for the end of a queue.
pub const SEARCH_LATEST: i64 = -2;

/// A queue: topic id and number.
pub type QueueKey = (u32, u32);

/// One queue in a fetch.
#[derive(Debug, Clone, Copy)]
pub struct FetchTarget {
    pub queue: QueueKey,
    pub offset: u64,
    pub generation: u32,
    /// The queue's filter, if any.
    pub filter: Option<SimFilter>,
}

impl FetchTarget {
    /// The target of a consumer without a group or a filter.
    pub fn new(queue: QueueKey, offset: u64) -> FetchTarget {
        FetchTarget { queue, offset, generation: 0, filter: None }
    }
}

/// One queue in a commit or reset.
#[derive(Debug, Clone, Copy)]
pub struct OffsetCommit {
    pub queue: QueueKey,
    pub offset: u64,
    pub generation: u32,
}

/// The parameters of a pop request.
#[derive(Debug, Clone, Copy)]
pub struct PopParams {
    pub group: u32,
    pub topic: u32,
    pub max_records: u32,
    pub max_bytes: u32,
    pub invisible_ms: u32,
    pub wait_ms: u32,
    pub filter: Option<SimFilter>,
    /// Messages that do not match the filter stay available to other consumers of the group.
    pub keeps_unmatched: bool,
}

/// Identifies one delivery of a popped message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SimReceipt {
    pub queue: QueueKey,
    pub offset: u64,
    pub nonce: u64,
}

/// One message of a pop response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoppedEntry {
    pub queue: QueueKey,
    pub offset: u64,
    pub nonce: u64,
    pub attempt: u16,
}

impl PoppedEntry {
    /// The receipt of this delivery.
    pub fn receipt(&self) -> SimReceipt {
        SimReceipt { queue: self.queue, offset: self.offset, nonce: self.nonce }
    }
}

/// What a request is for: kept until its response comes, for the client and the oracle.
#[derive(Debug, Clone)]
pub enum RequestIntent {
    /// Messages `first .. first + count` of the journal.
    Produce {
        queue: QueueKey,
        first: u32,
        count: u32,
    },
    /// Like `Produce`, from an idempotent producer. `is_resend`: the batch is being resent.
    IdempotentProduce {
        queue: QueueKey,
        first: u32,
        count: u32,
        is_resend: bool,
    },
    /// Recalls a delayed message of the journal.
    Recall {
        index: u32,
    },
    /// A corrupt batch, which must be rejected.
    CorruptProduce {
        first: u32,
        count: u32,
    },
    Fetch {
        group: u32,
        targets: Vec<FetchTarget>,
        max_bytes: u32,
        max_records: u32,
        reads_unflushed: bool,
    },
    Commit {
        group: u32,
        member: u128,
        entries: Vec<OffsetCommit>,
    },
    ResetOffset {
        group: u32,
        entry: OffsetCommit,
    },
    QueryOffsets {
        group: u32,
        queues: Vec<QueueKey>,
    },
    SearchOffsets {
        at_ms: i64,
        queues: Vec<QueueKey>,
    },
    Heartbeat {
        group: String,
        member: u128,
    },
    Leave {
        member: u128,
    },
    /// A message that a member sends back, under an id of its own.
    SendBack {
        group: u32,
        queue: QueueKey,
        generation: u32,
        offset: u64,
        message_id: [u8; 16],
    },
    CreateTopic {
        topic: usize,
    },
    DeleteTopic {
        topic: usize,
    },
    ListTopics,
    /// Creates a group, or looks up its id.
    CreateGroup,
    Pop(PopParams),
    Ack {
        group: u32,
        receipts: Vec<SimReceipt>,
    },
    ChangeInvisible {
        group: u32,
        receipts: Vec<SimReceipt>,
        ms: u32,
        uncounted: bool,
    },
    /// Queries the offsets up to which a pop group is done.
    QueryPopProgress {
        group: u32,
        filter: Option<SimFilter>,
        queues: Vec<QueueKey>,
    },
    /// Sends a half message of the journal.
    SendHalfMessage {
        index: u32,
        queue: QueueKey,
    },
    /// Commits or rolls back a transaction.
    EndTransaction {
        transaction: u64,
        commits: bool,
        following: Vec<u64>,
    },
    /// A producer's long poll for check-backs.
    CheckBack,
    /// Lists the open transactions after number `after`.
    ListOpenTransactions {
        after: u64,
    },
    /// Creates a compacted topic, or looks up its id.
    CreateCompactedTopic,
    /// Writes a key of a compacted topic.
    PutCompactedKey {
        key: u32,
        number: u32,
    },
    /// Fetches from a queue of a compacted topic.
    FetchCompacted,
    /// Any request whose response is parsed but not checked.
    Unchecked,
    /// An invalid request, which must not succeed.
    Invalid,
}

/// A delayed message that can be recalled.
#[derive(Debug, Clone, Copy)]
pub struct RecallTarget {
    pub index: u32,
    pub shard: u16,
    pub queue: QueueKey,
    pub message_id: [u8; 16],
    pub due_ms: i64,
    pub position: u64,
}

/// An encoded request frame with its intent.
#[derive(Debug)]
pub struct SimRequest {
    pub shard: u16,
    pub correlation: u64,
    pub one_way: bool,
    pub bytes: Vec<u8>,
    /// How long the request may long-poll, ms.
    pub wait_ms: u32,
    pub intent: RequestIntent,
}

/// A record as a consumer received it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceivedRecord {
    pub queue: QueueKey,
    pub offset: u64,
    pub position: u64,
    pub message_id: [u8; 16],
    pub payload_checksum: u32,
    pub payload_bytes: u32,
    pub tag_hash: u32,
    /// The number of the message group; 0: none.
    pub message_group: u8,
    pub born_ms: i64,
    pub deliver_ms: i64,
    pub store_ms: i64,
    pub attempts: u16,
    /// The payload fails its checksum.
    pub is_corrupt: bool,
}

/// The broker's acknowledgement of a batch.
#[derive(Debug, Clone, Copy)]
pub struct ProduceAck {
    /// Offset of the first message, or `NO_OFFSET` if it is delayed.
    pub base_offset: u64,
    /// Number of messages stored.
    pub records: u32,
    /// Log position of the first message.
    pub position: u64,
}

/// One queue of a fetch response.
#[derive(Debug, Clone)]
pub struct QueueFetchResult {
    pub queue: QueueKey,
    pub next_offset: u64,
    pub high_watermark: u64,
    pub min_offset: u64,
    pub status: Status,
    pub records: Vec<ReceivedRecord>,
}

/// One queue of an offsets response.
#[derive(Debug, Clone, Copy)]
pub struct ReportedOffsets {
    pub queue: QueueKey,
    pub committed: i64,
    pub min_offset: u64,
    pub max_offset: u64,
    pub status: Status,
}

/// An entry in a list of open transactions.
#[derive(Debug, Clone, Copy)]
pub struct ListedTransaction {
    pub number: u64,
    pub message_id: [u8; 16],
    /// The broker has stopped checking back.
    pub is_given_up: bool,
}

/// A topic as a response describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportedTopic {
    pub name: String,
    pub id: u32,
    pub queues: u32,
    pub flush: u8,
    pub is_fifo: bool,
}

/// A broker's response, decoded according to its request's intent.
#[derive(Debug, Clone)]
pub enum ParsedResponse {
    Rejected {
        status: Status,
        message: String,
        maybe_stored: bool,
    },
    Done,
    Produced(ProduceAck),
    Fetched(Vec<QueueFetchResult>),
    Committed(Vec<(QueueKey, Status)>),
    Offsets(Vec<ReportedOffsets>),
    OffsetsByTime(Vec<(QueueKey, u64, Status)>),
    Heartbeat {
        group: u32,
        version: u64,
        queues: Vec<(QueueKey, u32)>,
    },
    Retried {
        dead_lettered: bool,
        deliver_ms: i64,
    },
    Topic(Option<ReportedTopic>),
    Topics(Vec<ReportedTopic>),
    GroupId(u32),
    Popped(Vec<(PoppedEntry, ReceivedRecord)>),
    Acked(Vec<Status>),
    /// The new nonces after a change of invisible time.
    InvisibleChanged(Vec<(u64, Status)>),
    /// The outcome of a transaction.
    TransactionResolved {
        committed: bool,
        offset: u64,
        following: Vec<u64>,
    },
    /// Check-backs: unresolved transactions with their half messages.
    CheckBacks(Vec<(u64, ReceivedRecord)>),
    /// Open transactions.
    OpenTransactions {
        transactions: Vec<ListedTransaction>,
        more: bool,
    },
}
