//! The interface between a shard and whatever runs it.
//!
//! A shard takes an [`Input`] with the time and leaves [`Action`]s in an [`Outbox`]; there is no
//! other way in or out. The executors of `ringmq-broker` are one runtime, the simulated world of
//! the tests is another.
//!
//! Rules for the runtime:
//! - actions are carried out in their order in the outbox, then the outbox is cleared;
//! - `Write`, `Sync`, `MakeSegment` and `Read` are started at once and may end in any order; each
//!   is answered by exactly one input. Their positions and lengths are multiples of [`BLOCK_BYTES`]
//!   and lie in one segment;
//! - a *durable* write has reached the medium itself (O_DSYNC, or write and fdatasync) before
//!   `Written` is reported; a plain write has been taken by the device;
//! - a block that was handed out in an action is never changed again;
//! - the rows of [`Action::WriteIndex`] are encoded and written beside the event loop. An index can
//!   be rebuilt, so nothing waits for it and nothing is lost with it;
//! - a segment is removed or recycled, and a hole is punched, only while no read or transfer of it
//!   is under way;
//! - `TurnEnd` follows the requests that arrived together. Their records go to the device then, so
//!   what arrives together is written together. `Tick` comes at [`crate::Shard::next_wake`] at the
//!   latest, and at least once a second.

use crate::config::{InSync, ShardConfig};
use crate::discard::DiscardEvent;
use crate::format::Format;
use crate::index::{Indexed, SegmentRows};
use crate::left::Left;
use crate::peer::{Member, PeerMessage};
use crate::route::{TopicChange, TopicRoutes, UserChange};
use crate::settings::{SettingsChange, SharedSettings};
use ringmq_access::Caller;
use ringmq_schema::checksum::crc32;
use ringmq_schema::frame::Frame;
use ringmq_schema::record::{HEADER_BYTES, RecordHeader};
use ringmq_schema::zerocopy::{FromBytes as _, IntoBytes as _};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

/// Alignment of device access: every write unit is a multiple of it. STATX_DIOALIGN is at most this
/// on the disks measured.
pub const BLOCK_BYTES: usize = 4096;

/// The time, as the runtime gives it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Now {
    /// Microseconds since some start; never goes backwards.
    pub mono_us: u64,
    /// Wall clock, ms since epoch; may leap.
    pub wall_ms: i64,
}

/// Memory that can be handed to the device: aligned to [`BLOCK_BYTES`].
pub trait Block: 'static {
    /// Its content.
    fn bytes(&self) -> &[u8];
    /// Its content, to be filled.
    fn bytes_mut(&mut self) -> &mut [u8];
    /// Copies bytes to `at`. Nothing is expected to read them soon, so pieces copied one after the
    /// other may bypass the CPU's caches.
    fn put(&mut self, at: usize, bytes: &[u8]) {
        self.bytes_mut()[at..at + bytes.len()].copy_from_slice(bytes);
    }
    /// Copies a record to `at`, as [`Block::put`] does, with `stamp` filled into its header and a
    /// new header checksum. Returns the CRC-32 of its payload.
    ///
    /// Panics if `record` is not one whole record.
    fn put_record(&mut self, at: usize, record: &[u8], stamp: &Stamp) -> u32 {
        let (mut header, payload) =
            RecordHeader::read_from_prefix(record).expect("a record begins with its header");
        stamp.fill_in(&mut header);
        header.seal();
        self.put(at, header.as_bytes());
        self.put(at + HEADER_BYTES, payload);
        crc32(&payload[..header.payload_bytes.get() as usize])
    }
    /// Shortens it to a multiple of [`BLOCK_BYTES`]. The rest may be lost.
    fn truncate(&mut self, bytes: usize);
}

/// The fields of a message's header that the broker fills in when it appends the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    /// Epoch of the log.
    pub epoch: u32,
    /// Offset in the queue.
    pub offset: u64,
    /// Position in the shard's log.
    pub position: u64,
    /// When it was stored, ms since epoch.
    pub store_ms: i64,
}

impl Stamp {
    /// Reads the fields from a header.
    pub(crate) fn of(header: &RecordHeader) -> Stamp {
        Stamp {
            epoch: header.epoch.get(),
            offset: header.offset.get(),
            position: header.position.get(),
            store_ms: header.store_ms.get(),
        }
    }

    /// Writes the fields into a header, whose checksum is wrong from then on.
    pub fn fill_in(&self, header: &mut RecordHeader) {
        header.epoch = self.epoch.into();
        header.offset = self.offset.into();
        header.position = self.position.into();
        header.store_ms = self.store_ms.into();
    }
}

/// Allocates blocks.
pub trait Memory {
    /// Kind of block.
    type Block: Block;
    /// Returns a block of exactly `bytes`, a multiple of [`BLOCK_BYTES`], with any content.
    fn allocate(&mut self, bytes: usize) -> Self::Block;
    /// Whether the next blocks can be had without waiting for the system, even if none is freed.
    fn has_reserve(&self) -> bool {
        true
    }
}

/// What the tail cache of a master may use beyond `ShardConfig::tail_cache_bytes`.
#[derive(Debug, Clone, Copy)]
pub struct SpareMemory {
    /// How much.
    pub bytes: usize,
    /// For how long after a record was written.
    pub keep_us: u64,
}

/// Whether a master has the definitions of all other brokers: see [`exchange`](crate::exchange).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CatchUp {
    /// The first exchange has not ended, so sends and delayed messages wait.
    pub is_starting: bool,
    /// For how much longer it is caught up, unless this is renewed. 0: it is not.
    pub lease_us: u64,
    /// The version of the registry that has what the other brokers had.
    pub version: u64,
}

/// Number of a connection, given by the runtime and never used again.
pub type ConnectionId = u64;

/// What is known of a new connection.
#[derive(Debug, Clone, Copy, Default)]
pub struct Greeting<'a> {
    /// Name and id of the client, as its `Hello` has them.
    pub name: &'a str,
    /// See `name`.
    pub client: &'a str,
    /// host:port of the other side.
    pub address: &'a str,
    /// What the client understands.
    pub features: u64,
}

/// Part of a block.
#[derive(Debug)]
pub struct Slice<B> {
    /// The block, held until the bytes are sent.
    pub block: Rc<B>,
    /// Which of its bytes.
    pub range: Range<u32>,
}

impl<B: Block> Slice<B> {
    /// The bytes themselves.
    pub fn bytes(&self) -> &[u8] {
        &self.block.bytes()[self.range.start as usize..self.range.end as usize]
    }
}

/// A write unit for the staging ring: see [`RingLayout::place`](crate::RingLayout::place).
#[derive(Debug)]
pub struct StagedUnit<B> {
    /// Position in the shard's log.
    pub position: u64,
    /// The whole unit.
    pub block: Rc<B>,
    /// Its length without the padding.
    pub used: usize,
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
pub enum Input<'a, B> {
    /// A request arrived. The runtime itself answers `Hello` and `Ping`; all other requests come
    /// here.
    Request {
        /// Where it came from and where the answer goes.
        connection: ConnectionId,
        /// Parsed and within the limits; its table is not verified yet.
        frame: Frame<'a>,
    },
    /// Like the requests above, while access control is on: it is served if its sender may send it.
    GuardedRequest {
        /// See `Request`.
        connection: ConnectionId,
        /// See `Request`.
        frame: Frame<'a>,
        /// See `LateRequest`.
        waited_us: u64,
        /// Who sends it. Without a name: a client that has not authenticated.
        caller: &'a Caller,
    },
    /// A connection to this shard was opened. Only lists of clients show it.
    Connected {
        /// Which.
        connection: ConnectionId,
        /// What is known of it.
        greeting: Greeting<'a>,
    },
    /// The client of a connection to this shard proved who it is. Only lists of clients show it.
    Authenticated {
        /// Which.
        connection: ConnectionId,
        /// Name of the user.
        user: &'a str,
    },
    /// Like `Request`, but it may have waited while the runtime took none: see
    /// [`Shard::is_congested`](crate::Shard::is_congested).
    LateRequest {
        /// See `Request`.
        connection: ConnectionId,
        /// See `Request`.
        frame: Frame<'a>,
        /// For how long, at most.
        waited_us: u64,
    },
    /// A connection is closed: answers to it would be dropped.
    ConnectionClosed {
        /// Which.
        connection: ConnectionId,
    },
    /// A write ended.
    Written {
        /// From its action.
        write: u64,
        /// Its result.
        result: Result<(), DiskError>,
    },
    /// The staging ring was created, or could not be.
    RingReady {
        /// Its result.
        result: Result<(), DiskError>,
    },
    /// Answers each [`Action::Stage`] up to a position. After a failure, the ring takes no more.
    Staged {
        /// End of the last unit.
        end: u64,
        /// For how long the longest copy blocked, in µs.
        result: Result<u64, DiskError>,
    },
    /// A sync ended.
    Synced {
        /// From its action.
        sync: u64,
        /// Its result.
        result: Result<(), DiskError>,
    },
    /// A segment was made and its name is durable, or it could not be made.
    SegmentReady {
        /// From its action.
        base: u64,
        /// Its result.
        result: Result<(), DiskError>,
    },
    /// The disk can no longer be used, as after a failed write. It is also reported when making a
    /// segment does not end.
    DiskFailed {
        /// What failed.
        error: DiskError,
    },
    /// A read ended; the block has as many bytes as were asked for.
    Read {
        /// From its action.
        read: u64,
        /// Its result.
        result: Result<Rc<B>, DiskError>,
    },
    /// A read of an index ended; the block has as many bytes as were asked for.
    IndexRead {
        /// From its action.
        read: u64,
        /// Its result.
        result: Result<Rc<B>, DiskError>,
    },
    /// The index of a segment was written and has its name durably, or it could not be written.
    IndexWritten {
        /// Base of the segment.
        base: u64,
        /// What is in the index ([`SegmentRows::indexed`]), or why it was not written.
        result: Result<Indexed, DiskError>,
    },
    /// A hole was punched, or could not be.
    Punched {
        /// From its action.
        position: u64,
        /// Its result.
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
    /// Whether the disk is below its watermark. Assumed to be true until this input comes.
    DiskHasRoom(bool),
    /// Comes regularly, because the tail cache shrinks only then. Until the first, it does not grow.
    SpareMemory(SpareMemory),
    /// For a master: whether it has missed no deploy of a function. Until then, it calls none.
    FunctionsConfirmed(bool),
    /// For a master, each second and after a change. Until the first, it is caught up.
    CatchUp(CatchUp),
    /// New settings. Those that `ShardConfig::take_over` names count from here on.
    Settings(Box<ShardConfig>),
    /// For the home shard of a master: change the settings of the replica set.
    ChangeSettings(Box<SettingsChange>),
    /// Whether [`Action::Transfer`] can be carried out. Assumed to be true until this input comes.
    CanTransfer(bool),
    /// The connection to the master is open. This and the next two inputs are for shards that copy
    /// the log of a master ([`Follower`](crate::Follower)).
    Linked,
    /// The connection to the master is closed.
    Unlinked,
    /// An answer of the master.
    FromMaster {
        /// Parsed and within the limits; its table is not verified yet.
        frame: Frame<'a>,
    },
    /// A block of the replica page was written, or could not be.
    PageWritten {
        /// Its result.
        result: Result<(), DiskError>,
    },
    /// For a master: the controller says which slaves it waits for.
    InSync(Arc<InSync>),
    /// The numbers of all replicas that the controller knows, at most
    /// [`ROSTER_MAX`](crate::log::replica_page::ROSTER_MAX).
    Roster(&'a [u32]),
    /// For a slave: take nothing from masters of lower epochs any more, and write that down.
    Promise {
        /// Number of the epoch.
        epoch: u32,
        /// An operator accepted that the next master may lack messages which consumers saw.
        may_lose: bool,
    },
    /// Another replica sent the range that [`Action::AskReplica`] asked for, or could not.
    ReplicaAnswered {
        /// The bytes as they are on its disk, or the reason, for people.
        result: Result<&'a [u8], String>,
    },
    /// A damaged range was written over, or could not be.
    Mended {
        /// Its result.
        result: Result<(), DiskError>,
    },
    /// All requests that arrived together have been handed over.
    TurnEnd,
    /// Time has passed.
    Tick,
    /// Take no more requests, finish what was begun, then leave `Stopped`.
    Stop,
}

/// What the runtime has to do.
#[derive(Debug)]
pub enum Action<B> {
    /// Write the whole block.
    Write {
        /// Number for `Written`.
        write: u64,
        /// Position in the shard's log.
        position: u64,
        /// The content; shared with the shard's tail cache.
        block: Rc<B>,
        /// Whether it must have reached the medium before `Written` is reported.
        durable: bool,
    },
    /// As `Write`, for adjacent units in one operation.
    WriteUnits {
        /// Number for `Written`.
        write: u64,
        /// Position of the first.
        position: u64,
        /// The units, in order.
        blocks: Vec<Rc<B>>,
        /// See `Write`.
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
    /// Copy a unit to the staging ring, where it survives `kill -9`. Answered by [`Input::Staged`].
    Stage(StagedUnit<B>),
    /// Record durably that the data directory has at least this format, before any later action
    /// begins. There is no answer. If it fails, every later write must fail.
    RaiseFormat(Format),
    /// Log that messages or offsets were destroyed. There is no answer.
    Discarded(Box<DiscardEvent>),
    /// Make durable what was written between these positions before this action.
    Sync {
        /// Number for `Synced`.
        sync: u64,
        /// First position.
        from: u64,
        /// End.
        to: u64,
    },
    /// Make the segment that begins at `base` ready to be written. Segments are made in order and
    /// adjoin each other.
    MakeSegment {
        /// Its first position.
        base: u64,
        /// Its length.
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
    /// Encode the rows as the index of their segment ([`SegmentRows::encode`]) and write it beside
    /// the segment, in place of an older one. Answered by [`Input::IndexWritten`].
    WriteIndex {
        /// Content of the index; goes to another thread.
        rows: Arc<SegmentRows>,
    },
    /// Read from the index of a segment. Answered by [`Input::IndexRead`].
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
    /// become a later segment. Segments are retired in order from the first. There is no answer.
    Retire {
        /// Base of the segment.
        base: u64,
    },
    /// Give back the space of a range in one segment, a multiple of [`BLOCK_BYTES`]; it then reads
    /// as zeros. Answered by [`Input::Punched`].
    Punch {
        /// First position.
        position: u64,
        /// How many bytes.
        bytes: u64,
    },
    /// Send a frame whose run is a range of the log on disk, from file to socket. If the file or
    /// the socket fails, close the connection.
    Transfer {
        /// Where to send it.
        connection: ConnectionId,
        /// Header and table: a range of [`Outbox::heads`].
        head: Range<usize>,
        /// First position of the run; the range lies in one segment, below `flushed`.
        position: u64,
        /// Its length, a multiple of 8.
        bytes: u32,
    },
    /// Send a frame, or several in a row, which then have no run.
    Answer {
        /// Where to send it.
        connection: ConnectionId,
        /// Header and table: a range of [`Outbox::heads`].
        head: Range<usize>,
        /// The run that follows: a range of [`Outbox::slices`].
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
    /// shards. Only the home shard leaves this action; after opening it does so for every topic.
    Topic(TopicChange),
    /// Tell the name servers that a user was created, changed or deleted, in the same way.
    User(UserChange),
    /// The replica set has these settings, whatever was known before: put them in force with
    /// [`Input::Settings`], and keep them for the next start. Only the home shard leaves this action.
    Settings(Arc<SharedSettings>),
    /// Send the routes of this topic over all brokers, now and after each change.
    WatchRoute {
        /// Its name.
        topic: String,
    },
    /// Log that a member is no longer in its group.
    MemberLeft {
        /// Name of the group.
        group: String,
        /// The member.
        member: Member,
        /// Name of its client, chosen by the client.
        client: String,
        /// The reason.
        why: Left,
    },
    /// Write a block of the replica page, durably. Answered by [`Input::PageWritten`].
    WritePage {
        /// Number of the block in the file.
        block: u64,
        /// Its content, [`BLOCK_BYTES`] long.
        bytes: Vec<u8>,
    },
    /// Send requests to the master.
    ToMaster {
        /// Whole frames: a range of [`Outbox::heads`].
        head: Range<usize>,
    },
    /// Close the connection to the master, and open another one after a pause.
    Unlink {
        /// The reason, for people.
        why: String,
    },
    /// Ask another replica of this shard for a range of its log (`ReplicateRead`). At most one request is
    /// under way. Answered by [`Input::ReplicaAnswered`].
    AskReplica {
        /// host:port; empty: the master's.
        address: String,
        /// First position.
        position: u64,
        /// How many bytes.
        bytes: u32,
    },
    /// Write the whole block, durably, over a damaged range of one segment: the only write over old bytes.
    /// Answered by [`Input::Mended`]. A crash leaves a damaged range, as before.
    Mend {
        /// First position.
        position: u64,
        /// Whole write units.
        block: Rc<B>,
    },
    /// Log what was found out about damage.
    Report(Finding),
    /// Open the shard again: it has to cut its log first, to begin a new one, or to replay a range that
    /// was repaired.
    Reopen {
        /// The reason, for people.
        why: String,
    },
    /// After `Stop`: everything that was begun is done and durable.
    Stopped,
}

/// A damaged range of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedRange {
    /// First position.
    pub from: u64,
    /// End.
    pub to: u64,
    /// What is wrong at the first position.
    pub what: &'static str,
}

/// What a shard found out about damage in its log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    /// This range is damaged.
    Damaged(DamagedRange),
    /// A damaged range is whole again.
    Repaired {
        /// First position.
        from: u64,
        /// End.
        to: u64,
        /// Address of the replica that had it; empty: the master.
        replica: String,
        /// The tables were made without it when the shard was opened. So the shard is opened again.
        was_replayed: bool,
    },
    /// No replica can help at present. This is reported once for each range.
    NotRepaired {
        /// First position.
        from: u64,
        /// End.
        to: u64,
        /// What the last replica said.
        why: String,
    },
}

/// Actions and the bytes that belong to them. It is reused: nothing is allocated after warm-up.
#[derive(Debug)]
pub struct Outbox<B> {
    /// To be carried out in this order.
    pub actions: Vec<Action<B>>,
    /// Headers and tables of answers.
    pub heads: Vec<u8>,
    /// Runs of answers.
    pub slices: Vec<Slice<B>>,
}

impl<B> Default for Outbox<B> {
    fn default() -> Self {
        Outbox { actions: Vec::new(), heads: Vec::new(), slices: Vec::new() }
    }
}

impl<B> Outbox<B> {
    /// Forgets what was carried out and keeps the memory.
    pub fn clear(&mut self) {
        self.actions.clear();
        self.heads.clear();
        self.slices.clear();
    }
}

/// A segment that exists at start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentFile {
    /// Position of its first byte, which is its name.
    pub base: u64,
    /// Its length.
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
    fn wipe(&mut self, position: u64, bytes: u64) -> Result<(), DiskError>;
    /// Writes whole units over a corrupt range, durably; the range lies in one segment.
    fn mend(&mut self, position: u64, units: &[u8]) -> Result<(), DiskError>;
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
    fn ring(&mut self) -> Result<Option<Vec<u8>>, DiskError> {
        Ok(None)
    }
    /// Removes that file, durably.
    fn remove_ring(&mut self) -> Result<(), DiskError> {
        Ok(())
    }
    /// Makes everything in the files durable.
    fn sync(&mut self) -> Result<(), DiskError>;
}

/// The other replicas of a shard, for a master that finds corruption at its start. The calls block.
pub trait OtherReplicas {
    /// Their addresses, including those that are offline. A round of requests begins with this.
    fn addresses(&mut self) -> Vec<String>;
    /// Whether the last round found that a controller elects the master of the set.
    fn has_controller(&self) -> bool {
        false
    }
    /// Asks one for a range of its log, as [`Action::AskReplica`] does. The error is for people.
    fn read(&mut self, address: &str, position: u64, bytes: u32) -> Result<Vec<u8>, String>;
    /// A round has not brought what is `awaited`. Returns whether another round may help, after a pause: a
    /// replica was offline, and the time to wait for it is not over. An error ends the start.
    fn wait(&mut self, awaited: Awaited) -> Result<bool, DiskError>;
    /// See [`Action::Report`].
    fn report(&mut self, finding: Finding);
}

/// What a master that starts waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Awaited {
    /// A corrupt range within its log.
    Range,
    /// Its last write, which is torn or corrupt. A torn one is normal after a power failure, and no slave has it.
    LastWrite,
}

/// There are no others.
#[derive(Debug)]
pub struct NoReplicas;

impl OtherReplicas for NoReplicas {
    fn addresses(&mut self) -> Vec<String> {
        Vec::new()
    }
    fn read(&mut self, _: &str, _: u64, _: u32) -> Result<Vec<u8>, String> {
        Err("there is no other replica".to_owned())
    }
    fn wait(&mut self, _: Awaited) -> Result<bool, DiskError> {
        Ok(false)
    }
    fn report(&mut self, _: Finding) {}
}

/// A block for unit tests.
#[cfg(test)]
pub(crate) mod heap {
    use super::Block;

    pub(crate) struct Bytes(pub(crate) Vec<u8>);

    impl Block for Bytes {
        fn bytes(&self) -> &[u8] {
            &self.0
        }
        fn bytes_mut(&mut self) -> &mut [u8] {
            &mut self.0
        }
        fn truncate(&mut self, bytes: usize) {
            self.0.truncate(bytes);
        }
    }
}
