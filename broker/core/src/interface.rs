//! The interface between a shard and whatever runs it.
//!
//! A shard takes an [`Input`] with the time and leaves [`Action`]s in an [`Outbox`]; there is no
//! other way in or out. The executors of `ringmq-broker` are one runtime, the simulated world of
//! the tests is another.
//!
//! Rules for the runtime:
//! - actions are carried out in their order in the outbox, then the outbox is cleared;
//! - `Write`, `Sync`, `MakeSegment` and `Read` are started at once and may end in any order; each
//!   is completed by exactly one input. Their positions and lengths are multiples of
//!   [`BLOCK_BYTES`] and lie in one segment;
//! - a *durable* write has reached the medium itself (O_DSYNC, or write and fdatasync) before
//!   `Written` is reported; a plain write has been accepted by the device;
//! - a block that was handed out in an action is never changed again;
//! - the rows of [`Action::WriteIndex`] are encoded and written outside the event loop. An index
//!   can be rebuilt, so nothing waits for it and nothing is lost with it;
//! - a segment is removed or recycled, and a hole is punched, only while no read or transfer of it
//!   is in flight;
//! - `TurnEnd` follows the requests that arrived together. Their records go to the device then, so
//!   what arrives together is written together. `Tick` comes at [`crate::Shard::next_wake`] at the
//!   latest, and at least once a second.

use crate::config::{InSyncSet, ShardConfig};
use crate::discard::DiscardEvent;
use crate::format::DataFormat;
use crate::index::{IndexSummary, SegmentIndexRows};
use crate::leave_reason::MemberLeaveReason;
use crate::peer::{GroupMemberId, PeerMessage};
use crate::route::{TopicChange, TopicRoutes, UserChange};
use crate::settings::{ReplicaSetSettings, SettingOverridesRequest};
use ringmq_access::Caller;
use ringmq_schema::frame::Frame;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

pub use crate::memory::{AppendStamp, BLOCK_BYTES, Block, BlockSlice, LogBlock, Memory};

/// The time, as the runtime gives it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Now {
    /// Microseconds since some start; never goes backwards.
    pub mono_us: u64,
    /// Wall clock, ms since epoch; may jump.
    pub wall_ms: i64,
}

/// What the tail cache of a master may use beyond `ShardConfig::tail_cache_bytes`.
#[derive(Debug, Clone, Copy)]
pub struct TailCacheAllowance {
    /// Additional bytes.
    pub extra_bytes: usize,
    /// For how long a record may stay cached after it was written.
    pub max_cached_age_us: u64,
}

/// Whether a master has the definitions of all other brokers: see [`metadata_sync`](crate::metadata_sync).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MetadataSyncStatus {
    /// The first exchange has not ended, so sends and delayed messages wait.
    pub is_starting: bool,
    /// For how much longer the master is caught up, unless this is renewed. 0: it is not.
    pub caught_up_for_us: u64,
    /// The version of the registry that has what the other brokers had.
    pub registry_version: u64,
}

/// Number of a connection, given by the runtime and never used again.
pub type ConnectionId = u64;

/// What is known of a new connection.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClientHello<'a> {
    /// Name of the client, from its `Hello`.
    pub name: &'a str,
    /// Id of the client, from its `Hello`.
    pub client: &'a str,
    /// host:port of the other side.
    pub address: &'a str,
}

/// A write unit for the staging ring: see
/// [`StagingRingLayout::write_unit`](crate::StagingRingLayout::write_unit).
#[derive(Debug)]
pub struct StagedUnit {
    /// Position in the shard's log.
    pub position: u64,
    /// The whole unit.
    pub block: Rc<LogBlock>,
    /// The unit's length without the padding.
    pub unpadded_bytes: usize,
}

/// A device operation that failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{operation} failed: {reason}")]
pub struct DiskError {
    /// The operation, with file and position.
    pub operation: String,
    /// What the system reported.
    pub reason: String,
}

/// What the runtime reports to a shard.
#[derive(Debug)]
pub enum Input<'a> {
    /// A request arrived. The runtime itself responds to `Hello` and `Ping`; all other requests
    /// come here.
    Request {
        /// Where it came from and where the response goes.
        connection: ConnectionId,
        /// Parsed and within the limits; its table is not verified yet.
        frame: Frame<'a>,
    },
    /// Like `Request`, while access control is on: it is served if its sender may send it.
    GuardedRequest {
        /// The connection of the request.
        connection: ConnectionId,
        /// The request frame, as in `Request`.
        frame: Frame<'a>,
        /// Upper bound of how long the request has waited.
        waited_us: u64,
        /// Who sends it. Without a name: a client that has not authenticated.
        caller: &'a Caller,
    },
    /// A connection to this shard was opened. Only lists of clients show it.
    Connected {
        /// The new connection.
        connection: ConnectionId,
        /// The client's identity and address.
        hello: ClientHello<'a>,
    },
    /// The client of a connection to this shard proved who it is. Only lists of clients show it.
    Authenticated {
        /// The authenticated connection.
        connection: ConnectionId,
        /// Name of the user.
        user: &'a str,
    },
    /// Like `Request`, but it may have waited while the runtime accepted no requests: see
    /// [`Shard::is_write_backlog_full`](crate::Shard::is_write_backlog_full).
    LateRequest {
        /// The connection of the request.
        connection: ConnectionId,
        /// The request frame, as in `Request`.
        frame: Frame<'a>,
        /// Upper bound of how long the request has waited.
        waited_us: u64,
    },
    /// A connection is closed: responses to it would be dropped.
    ConnectionClosed {
        /// The closed connection.
        connection: ConnectionId,
    },
    /// A write ended.
    Written {
        /// The id from the write action.
        write: u64,
        /// The result of the write.
        result: Result<(), DiskError>,
    },
    /// The staging ring was created, or could not be.
    RingReady {
        /// The result of creating the ring.
        result: Result<(), DiskError>,
    },
    /// Completes each [`Action::Stage`] up to a position. After a failure, the ring accepts no more
    /// units.
    Staged {
        /// End of the last unit.
        end: u64,
        /// For how long the longest copy blocked, in µs.
        result: Result<u64, DiskError>,
    },
    /// A sync ended.
    Synced {
        /// The id from `Action::Sync`.
        sync: u64,
        /// The result of the sync.
        result: Result<(), DiskError>,
    },
    /// A segment was created and its name is durable, or it could not be created.
    SegmentReady {
        /// Base position of the segment.
        base: u64,
        /// The result of creating the segment.
        result: Result<(), DiskError>,
    },
    /// The disk can no longer be used, as after a failed write. It is also reported when creating a
    /// segment hangs.
    DiskFailed {
        /// What failed.
        error: DiskError,
    },
    /// A read ended; the block has as many bytes as were requested.
    Read {
        /// The id from `Action::Read`.
        read: u64,
        /// The bytes, or the error.
        result: Result<Rc<LogBlock>, DiskError>,
    },
    /// A read of an index ended; the block has as many bytes as were requested.
    IndexRead {
        /// The id from `Action::ReadIndex`.
        read: u64,
        /// The bytes, or the error.
        result: Result<Rc<LogBlock>, DiskError>,
    },
    /// The index of a segment was written and has its name durably, or it could not be written.
    IndexWritten {
        /// Base of the segment.
        base: u64,
        /// What is in the index ([`SegmentIndexRows::summary`]), or why it was not written.
        result: Result<IndexSummary, DiskError>,
    },
    /// A hole was punched, or could not be.
    Punched {
        /// Start of the hole.
        position: u64,
        /// The result of punching the hole.
        result: Result<(), DiskError>,
    },
    /// A message from another shard of this broker.
    Peer {
        /// The sender.
        from: u16,
        /// The message.
        message: PeerMessage,
    },
    /// The routes of a topic, requested with `WatchRoute`, changed at the name servers.
    Routes(TopicRoutes),
    /// Whether the disk has its minimum free space. Assumed to be true until this input comes.
    DiskHasSpace(bool),
    /// The memory that the tail cache may borrow. Sent regularly, because the cache shrinks only
    /// then. It does not grow before the first.
    SpareMemory(TailCacheAllowance),
    /// For a master: whether it has missed no deploy of a function. Until then, it calls none.
    FunctionsConfirmed(bool),
    /// A master's metadata sync status, each second and after a change. Until the first, it counts
    /// as caught up.
    CatchUp(MetadataSyncStatus),
    /// For a master: this log began empty under a name that has had another log. It is repeated,
    /// and comes before the first exchange with other brokers ends.
    ReplacesLostLog,
    /// New settings. Those that `ShardConfig::apply_live_settings` names apply from here on.
    Settings(Box<ShardConfig>),
    /// For the home shard of a master: change the settings of the replica set.
    ChangeSettings(Box<SettingOverridesRequest>),
    /// Whether [`Action::Transfer`] can be carried out. Assumed to be true until this input comes.
    CanTransfer(bool),
    /// Whether any shard keeps this shard's disk busy with durable writes, which long reads would
    /// delay. Assumed to be false until this input comes.
    DurableWritesOnDisk(bool),
    /// The connection to the master is open. This and the next two inputs are for shards that
    /// replicate the log of a master ([`SlaveShard`](crate::SlaveShard)).
    MasterConnected,
    /// The connection to the master is closed.
    MasterDisconnected,
    /// For a slave: a part of a response has arrived, so the master is slow to reach, but not silent.
    MasterIsSending,
    /// A response from the master.
    FromMaster {
        /// Parsed and within the limits; its table is not verified yet.
        frame: Frame<'a>,
    },
    /// A block of the replica page was written, or could not be.
    PageWritten {
        /// The result of the write.
        result: Result<(), DiskError>,
    },
    /// For a master: the controller's in-sync set, the slaves to wait for.
    InSync(Arc<InSyncSet>),
    /// For a master: reject writes for the [handover](crate::election::Handover) with this number,
    /// or accept them again.
    Handover(Option<u64>),
    /// The numbers of all replicas that the controller knows, at most
    /// [`ROSTER_MAX`](crate::log::replica_page::ROSTER_MAX).
    Roster(&'a [u32]),
    /// For a slave: accept nothing from masters of lower epochs any more, and persist that promise.
    Promise {
        /// Number of the epoch.
        epoch: u32,
        /// An operator accepted that the next master may be missing messages which consumers saw.
        may_lose: bool,
    },
    /// Another replica sent the range that [`Action::ReadFromReplica`] requested, or could not.
    ReplicaResponse {
        /// The bytes as they are on its disk, or an error message.
        result: Result<&'a [u8], String>,
    },
    /// A corrupt range was overwritten, or could not be.
    RepairWritten {
        /// The result of the write.
        result: Result<(), DiskError>,
    },
    /// All requests that arrived together have been handed over.
    TurnEnd,
    /// Time has passed.
    Tick,
    /// Accept no more requests, finish those in progress, then emit `Stopped`.
    Stop,
}

/// What the runtime has to do.
#[derive(Debug)]
pub enum Action {
    /// Write the whole block.
    Write {
        /// Number for `Written`.
        write: u64,
        /// Position in the shard's log.
        position: u64,
        /// The content; shared with the shard's tail cache.
        block: Rc<LogBlock>,
        /// Whether it must have reached the medium before `Written` is reported.
        durable: bool,
    },
    /// As `Write`, for adjacent units in one operation.
    WriteUnits {
        /// Number for `Written`.
        write: u64,
        /// Position of the first unit.
        position: u64,
        /// The units, in order.
        blocks: Vec<Rc<LogBlock>>,
        /// Whether the write must be durable, as in `Write`.
        durable: bool,
    },
    /// Create an empty staging ring, in place of an older one. It gets its name only when its header
    /// is durable. Until [`Input::RingReady`], the shard works without it.
    OpenRing {
        /// Identity of the log.
        log_id: u64,
        /// Space for units.
        bytes: u64,
    },
    /// Copy a unit to the staging ring, where it survives `kill -9`. Completed by
    /// [`Input::Staged`].
    Stage(StagedUnit),
    /// Record durably that the data directory has at least this format, before any later action
    /// begins. There is no completion. If it fails, every later write must fail.
    RaiseFormat(DataFormat),
    /// Log that messages or offsets were destroyed. There is no completion.
    Discarded(Box<DiscardEvent>),
    /// Make durable what was written between these positions before this action.
    Sync {
        /// Number for `Synced`.
        sync: u64,
        /// First position.
        from: u64,
        /// End of the range.
        to: u64,
    },
    /// Make the segment that begins at `base` ready to be written. Segments are made in order and
    /// adjoin each other.
    MakeSegment {
        /// The segment's first position.
        base: u64,
        /// The segment's length.
        bytes: u64,
    },
    /// Read from the log.
    Read {
        /// Number for `Read`.
        read: u64,
        /// First position.
        position: u64,
        /// How many bytes.
        bytes: u32,
    },
    /// Encode the rows as the index of their segment ([`SegmentIndexRows::encode`]) and write it beside
    /// the segment, in place of an older one. Completed by [`Input::IndexWritten`].
    WriteIndex {
        /// Content of the index; goes to another thread.
        rows: Arc<SegmentIndexRows>,
    },
    /// Read from the index of a segment. Completed by [`Input::IndexRead`].
    ReadIndex {
        /// Number for `IndexRead`.
        read: u64,
        /// Base of the segment.
        base: u64,
        /// Position in the index, a multiple of [`BLOCK_BYTES`].
        at: u64,
        /// How many bytes, a multiple of [`BLOCK_BYTES`].
        bytes: u32,
    },
    /// Nothing needs the segment any more: delete its index, then delete its file or keep it to
    /// become a later segment. Segments are retired in order from the first. There is no
    /// completion.
    RetireSegment {
        /// Base of the segment.
        base: u64,
    },
    /// Free the space of a range in one segment, a multiple of [`BLOCK_BYTES`]; it then reads as
    /// zeros. Completed by [`Input::Punched`].
    PunchHole {
        /// First position.
        position: u64,
        /// How many bytes.
        bytes: u64,
    },
    /// Send a frame whose records are a range of the log on disk, from file to socket. If the file
    /// or the socket fails, close the connection.
    Transfer {
        /// Where to send it.
        connection: ConnectionId,
        /// Header and table: a range of [`Outbox::response_heads`].
        head: Range<usize>,
        /// First position of the records; the range lies in one segment, below `flushed`.
        position: u64,
        /// Length of the range, a multiple of 8.
        bytes: u32,
    },
    /// Send a response frame, or several in a row, which then have no records.
    Respond {
        /// Where to send it.
        connection: ConnectionId,
        /// Header and table: a range of [`Outbox::response_heads`].
        head: Range<usize>,
        /// The records that follow: a range of [`Outbox::record_slices`].
        slices: Range<usize>,
    },
    /// Send a message to another shard of this broker.
    Peer {
        /// The receiver.
        to: u16,
        /// The message.
        message: PeerMessage,
    },
    /// Tell the name servers that a topic was created, changed or deleted, durably and on all
    /// shards. Only the home shard emits this action; after opening it does so for every topic.
    Topic(TopicChange),
    /// Tell the name servers that a user was created, changed or deleted, in the same way.
    User(UserChange),
    /// The replica set has these settings, whatever was known before: apply them with
    /// [`Input::Settings`], and keep them for the next start. Only the home shard emits this
    /// action.
    Settings(Arc<ReplicaSetSettings>),
    /// Send the routes of this topic over all brokers, now and after each change.
    WatchRoute {
        /// The topic name.
        topic: String,
    },
    /// Log that a group's other filters have expired, while messages still waited for them.
    FilterExpired {
        /// Name of the consumer group.
        group: String,
        /// Name of the topic.
        topic: String,
        /// How many messages were left. Those that the remaining filter rejects are discarded.
        messages: usize,
    },
    /// Log that a member is no longer in its group.
    MemberLeft {
        /// Name of the group.
        group: String,
        /// The member.
        member: GroupMemberId,
        /// Name of its client, chosen by the client.
        client: String,
        /// Why the member left.
        reason: MemberLeaveReason,
    },
    /// Write a block of the replica page, durably. Completed by [`Input::PageWritten`].
    WritePage {
        /// Number of the block in the file.
        block: u64,
        /// Its content, [`BLOCK_BYTES`] long.
        bytes: Vec<u8>,
    },
    /// Send requests to the master.
    ToMaster {
        /// Complete frames: a range of [`Outbox::response_heads`].
        head: Range<usize>,
    },
    /// Close the connection to the master, and open another one after a backoff.
    DisconnectMaster {
        /// A human-readable reason.
        reason: String,
    },
    /// Ask another replica of this shard for a range of its log (`ReplicateRead`). At most one
    /// request is in flight. Completed by [`Input::ReplicaResponse`].
    ReadFromReplica {
        /// host:port; empty: the master's.
        address: String,
        /// First position.
        position: u64,
        /// How many bytes.
        bytes: u32,
    },
    /// Write the whole block, durably, over a corrupt range of one segment: the only write over old
    /// bytes. Completed by [`Input::RepairWritten`]. A crash leaves a corrupt range, as before.
    WriteRepair {
        /// First position.
        position: u64,
        /// Complete write units.
        block: Rc<LogBlock>,
    },
    /// Log that corruption was found, repaired or not repairable.
    Report(CorruptionEvent),
    /// Open the shard again: it has to truncate its log first, to begin a new one, or to replay a
    /// range that was repaired. [`SlaveShard::truncate_in_place`](crate::SlaveShard::truncate_in_place)
    /// may make that unnecessary.
    Reopen {
        /// A human-readable reason.
        reason: String,
    },
    /// After `Stop`: everything that was begun is done and durable.
    Stopped,
}

/// A corrupt range of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptRange {
    /// First position.
    pub from: u64,
    /// End of the range.
    pub to: u64,
    /// What is wrong at the first position.
    pub reason: &'static str,
}

/// What a shard found out about corruption in its log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CorruptionEvent {
    /// This range is corrupt.
    Detected(CorruptRange),
    /// A corrupt range is intact again.
    Repaired {
        /// First position.
        from: u64,
        /// End of the range.
        to: u64,
        /// Address of the replica that had it; empty: the master.
        replica: String,
        /// Recovery built the tables without this range, so the shard is reopened.
        needs_replay: bool,
    },
    /// No replica can help at present. This is reported once for each range.
    NotRepaired {
        /// First position.
        from: u64,
        /// End of the range.
        to: u64,
        /// Why the last replica could not help.
        reason: String,
    },
}

/// Actions and the bytes that belong to them. It is reused: nothing is allocated after warm-up.
#[derive(Debug, Default)]
pub struct Outbox {
    /// To be carried out in this order.
    pub actions: Vec<Action>,
    /// Headers and tables of responses.
    pub response_heads: Vec<u8>,
    /// Record bytes of responses.
    pub record_slices: Vec<BlockSlice>,
}

impl Outbox {
    /// Forgets what was carried out and keeps the memory.
    pub fn clear(&mut self) {
        self.actions.clear();
        self.response_heads.clear();
        self.record_slices.clear();
    }
}

/// A segment that exists at start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentFile {
    /// Position of its first byte, which is its name.
    pub base: u64,
    /// Length of the file.
    pub bytes: u64,
}

/// The log's files at start, before the shard serves. The calls block, so that recovery reads from
/// top to bottom.
pub trait LogFiles {
    /// Segments by rising base.
    fn segments(&mut self) -> Result<Vec<SegmentFile>, DiskError>;
    /// Fills `out` from `position` on; both lie in one segment.
    fn read(&mut self, position: u64, out: &mut [u8]) -> Result<(), DiskError>;
    /// Writes zeros, durably; the range lies in one segment.
    fn write_zeros(&mut self, position: u64, bytes: u64) -> Result<(), DiskError>;
    /// Writes complete units over a corrupt range, durably; the range lies in one segment.
    fn write_repair(&mut self, position: u64, units: &[u8]) -> Result<(), DiskError>;
    /// Length of a segment's index in bytes; `None` when there is none.
    fn index_bytes(&mut self, base: u64) -> Result<Option<u64>, DiskError>;
    /// Fills `out` from the byte `at` of a segment's index on.
    fn read_index(&mut self, base: u64, at: u64, out: &mut [u8]) -> Result<(), DiskError>;
    /// Writes a segment's index, in place of an older one. It gets its name only when it is
    /// complete.
    fn write_index(&mut self, base: u64, bytes: &[u8]) -> Result<(), DiskError>;
    /// Removes a segment's index, durably, if there is one.
    fn remove_index(&mut self, base: u64) -> Result<(), DiskError>;
    /// Removes a segment and its index, durably. It does not become a later segment.
    fn remove_segment(&mut self, base: u64) -> Result<(), DiskError>;
    /// The blocks of the replica page; empty: there is none.
    fn replica_page(&mut self) -> Result<Vec<u8>, DiskError>;
    /// Writes a block of the replica page, durably.
    fn write_replica_page(&mut self, block: u64, bytes: &[u8]) -> Result<(), DiskError>;
    /// The file of the staging ring, if [`Action::OpenRing`] has left one.
    fn read_staging_ring(&mut self) -> Result<Option<Vec<u8>>, DiskError> {
        Ok(None)
    }
    /// Removes the file of the staging ring, durably.
    fn remove_staging_ring(&mut self) -> Result<(), DiskError> {
        Ok(())
    }
    /// Makes everything in the files durable.
    fn sync(&mut self) -> Result<(), DiskError>;
}

/// The other replicas of a shard, for a master that finds corruption at its start. The calls block.
pub trait StartupRepairReplicas {
    /// The replicas' addresses, including those that are offline. A round of requests begins with
    /// this.
    fn addresses(&mut self) -> Vec<String>;
    /// Whether the last round found that a controller elects the master of the replica set.
    fn has_controller(&self) -> bool {
        false
    }
    /// Names the slaves that may have the master's last writes. Each counts as offline until it is
    /// found, because name servers forget a slave that has stopped.
    fn expect_slaves(&mut self, _replica_numbers: Vec<u32>) {}
    /// Reads a range of a replica's log, as [`Action::ReadFromReplica`] does. The error is
    /// human-readable.
    fn read(&mut self, address: &str, position: u64, bytes: u32) -> Result<Vec<u8>, String>;
    /// A round has not brought what is `awaited`. Returns whether another round may help, after a
    /// backoff: a replica was offline, and the time to wait for it is not over. An error aborts the
    /// start.
    fn wait_for_retry(&mut self, awaited: StartupRepairNeed) -> Result<bool, DiskError>;
    /// See [`Action::Report`].
    fn report(&mut self, finding: CorruptionEvent);
}

/// What a starting master needs from other replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartupRepairNeed {
    /// A corrupt range within its log.
    CorruptRange,
    /// The last writes of a master that has crashed, which may be torn, corrupt or lost. A torn one
    /// is normal after a power failure, and no slave has it.
    TornLastWrite,
}

/// The [`StartupRepairReplicas`] of a shard that has none.
#[derive(Debug)]
pub struct NoReplicas;

impl StartupRepairReplicas for NoReplicas {
    fn addresses(&mut self) -> Vec<String> {
        Vec::new()
    }
    fn read(&mut self, _: &str, _: u64, _: u32) -> Result<Vec<u8>, String> {
        Err("there is no other replica".to_owned())
    }
    fn wait_for_retry(&mut self, _: StartupRepairNeed) -> Result<bool, DiskError> {
        Ok(false)
    }
    fn report(&mut self, _: CorruptionEvent) {}
}
