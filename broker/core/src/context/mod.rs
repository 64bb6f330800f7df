//! State shared by all subsystems of a shard: the log, the tables replayed from it, disk reads, and
//! the list of steps that wait for the log.
//!
//! A subsystem (`fetch`, `pop`, `timers` …) owns its waiting requests and its work in progress.
//! Its methods take this context and, where they need one, another subsystem by name; none sees the
//! whole [`Shard`].
//!
//! [`Shard`]: crate::Shard

pub(crate) mod append;
pub(crate) mod catch_up;
pub(crate) mod checks;
pub(crate) mod deferred;
pub(crate) mod discard;
mod functions;
pub(crate) mod index_reads;
pub(crate) mod indexes;
mod jumps;
pub(crate) mod rate_limits;
pub(crate) mod record_reads;
pub(crate) mod repairs;
mod responses;
pub(crate) mod role;
mod splits;
mod trash;
mod unflushed;
pub(crate) mod unread;

use crate::attempts::AttemptWindowsByGroupTopic;
use crate::calls::runner::FunctionRunner;
use crate::calls::time_share::FunctionTimeShare;
use crate::calls::wait_queue::FunctionWaitQueue;
use crate::clock::JumpGuardedWallClock;
use crate::config::{ShardConfig, ShardMetrics};
use crate::context::deferred::DeferredSteps;
use crate::context::discard::DeletionOrigin;
use crate::context::indexes::IndexMaintenance;
use crate::context::repairs::RepairWaits;
use crate::context::role::ReplicationRole;
use crate::discard::ObjectId;
use crate::filter::SqlFilterCache;
use crate::index::{IndexEntry, IndexPageCache};
use crate::interface::Now;
use crate::log::Log;
use crate::peer::{PeerMessage, QueueId};
use crate::position::LogPosition;
use crate::queue::ConsumerWaiter;
use crate::reads::ConsumerDiskReads;
use crate::state::ShardState;
use crate::state::quota_usage::QuotaUsageTable;
use crate::state::sealing::SegmentSealer;
use ringmq_access::Caller;
use ringmq_schema::build::FrameBuilder;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// Lower bound for the index cache: the pages that one fetch reads at once must fit, whatever the
/// setting.
const INDEX_CACHE_BYTES_MIN: usize = 512 << 10;

/// State shared by all subsystems of a shard: the log, its replayed tables, disk reads and deferred
/// steps. The fields are sorted by who may change them.
pub(crate) struct ShardContext {
    // Any subject changes these.
    pub(crate) log: Log,
    pub(crate) state: ShardState,
    pub(crate) indexes: IndexMaintenance,
    /// Recently used pages of indexes.
    pub(crate) index_pages: IndexPageCache,
    /// Buffer for entries read from an index.
    pub(crate) index_entry_buffer: Vec<IndexEntry>,
    pub(crate) sealing: SegmentSealer,
    pub(crate) reads: ConsumerDiskReads,
    pub(crate) repairs: RepairWaits,
    /// Recently used filters.
    pub(crate) sql_filter_cache: SqlFilterCache,
    /// Requests that wait for a turn to call functions, and when the next turn is.
    pub(crate) function_queue: FunctionWaitQueue,
    /// Steps that wait for the log to reach a position.
    pub(crate) deferred: DeferredSteps,
    /// Fetches and pops to serve again at the end of the step.
    pub(crate) woken_waiters: Vec<ConsumerWaiter>,
    /// Queues that got messages while a pop waited for them.
    pub(crate) appended_pop_slots: Vec<u32>,
    pub(crate) unflushed_readers: unflushed::UnflushedReaders,
    pub(crate) attempts: AttemptWindowsByGroupTopic,
    pub(crate) frames: FrameBuilder,
    pub(crate) metrics: ShardMetrics,

    // Only `shard/` changes these, or `follow/` on a slave.
    pub(crate) config: ShardConfig,
    /// Time of the current step.
    pub(crate) now: Now,
    pub(crate) opened_at: Now,
    pub(crate) role: ReplicationRole,
    /// The sender of the current request, if the response depends on it: lists show only what the
    /// user may see, and quotas apply. `None`: unrestricted.
    pub(crate) caller: Option<Caller>,
    pub(crate) stopping: bool,
    pub(crate) epoch_is_durable: bool,
    pub(crate) disk_has_space: bool,
    pub(crate) can_transfer: bool,
    /// See [`Input::DurableWritesOnDisk`](crate::Input::DurableWritesOnDisk).
    pub(crate) has_durable_writes_on_disk: bool,
    pub(crate) has_slave_under_pressure: bool,
    /// Calls functions, for the filters that share it.
    pub(crate) function_runner: Rc<RefCell<FunctionRunner>>,
    pub(crate) function_share: FunctionTimeShare,
    /// From this position on, the log contains every function deploy. The maximum position while
    /// that is unknown.
    pub(crate) functions_confirmed_from: LogPosition,

    // `shard/`, a drain and the reports of group starts each change their own part of this.
    pub(crate) catch_up: catch_up::MetadataCatchUpState,

    // Only `timers/` changes this.
    pub(crate) delay_clock: DelayedDeliveryClock,

    // Only `maintenance/` changes this.
    /// Base of the segment that gets a hole as soon as all in-sync replicas have the hole's record.
    pub(crate) pending_hole_segment: Option<u64>,

    // Only `users/` and the reports of other shards change this.
    pub(crate) quota_usage: QuotaUsageTable,

    // Only the methods in this folder change these.
    /// Messages from this shard to itself: a shard that addresses another may address itself too.
    messages_to_self: VecDeque<PeerMessage>,
    /// The topics and groups that are being deleted.
    pending_deletions: BTreeMap<ObjectId, DeletionOrigin>,
    /// The broker is drained or a topic is being deleted. Sends test only this flag.
    restricts_sends: bool,
    unread_losses: unread::UnreadLosses,
    unowned_reads: unread::UnownedReadsByTopic,
}

impl ShardContext {
    /// The context of a shard whose log has been replayed.
    pub(crate) fn new(
        config: ShardConfig,
        log: Log,
        state: ShardState,
        sealing: SegmentSealer,
        repairs: RepairWaits,
        metrics: ShardMetrics,
        now: Now,
    ) -> ShardContext {
        ShardContext {
            function_runner: Rc::new(RefCell::new(FunctionRunner::new(config.functions))),
            function_queue: FunctionWaitQueue::default(),
            function_share: FunctionTimeShare::default(),
            functions_confirmed_from: LogPosition::MAX,
            catch_up: Default::default(),
            now,
            log,
            indexes: IndexMaintenance::new(state.holes.iter().map(|hole| hole.base)),
            pending_deletions: BTreeMap::new(),
            restricts_sends: state.registry.is_drained(),
            state,
            index_pages: IndexPageCache::new(config.index_cache_bytes.max(INDEX_CACHE_BYTES_MIN)),
            index_entry_buffer: Vec::new(),
            sealing,
            reads: ConsumerDiskReads::new(config.read_cache_bytes),
            repairs,
            sql_filter_cache: SqlFilterCache::default(),
            delay_clock: DelayedDeliveryClock::default(),
            deferred: DeferredSteps::default(),
            woken_waiters: Vec::new(),
            appended_pop_slots: Vec::new(),
            messages_to_self: VecDeque::new(),
            frames: FrameBuilder::new(),
            metrics,
            opened_at: now,
            epoch_is_durable: false,
            disk_has_space: true,
            can_transfer: true,
            has_durable_writes_on_disk: false,
            unflushed_readers: Default::default(),
            stopping: false,
            has_slave_under_pressure: false,
            pending_hole_segment: None,
            role: ReplicationRole::STANDALONE,
            caller: None,
            quota_usage: Default::default(),
            unread_losses: Default::default(),
            unowned_reads: Default::default(),
            attempts: Default::default(),
            config,
        }
    }

    /// Serves these fetches and pops again at the end of the current step.
    pub(crate) fn wake(&mut self, mut waiting: Vec<ConsumerWaiter>) {
        self.woken_waiters.append(&mut waiting);
    }

    /// The position up to which all in-sync replicas have the log. A new master does not know
    /// before they have the first unit of its epoch: its own log may be longer than theirs.
    pub(crate) fn replicated_end(&self) -> LogPosition {
        if self.epoch_is_durable { self.log.progress().watermark() } else { LogPosition::ZERO }
    }

    /// Reports the record at this position as corrupt, so that it is scrubbed at once. Returns
    /// whether its reader should wait for the repair.
    pub(crate) fn report_corrupt_should_wait(&mut self, position: u64) -> bool {
        self.reads.request_scrub(position);
        self.repairs.should_wait(position, self.now)
    }

    /// Where a new owner of the queue would continue for the group.
    pub(crate) fn resume_offset(&self, group: u32, id: QueueId) -> u64 {
        let committed = self.state.offsets.get(group, id).committed;
        let start = committed.or_else(|| self.state.start_offsets.start_offset(group, id));
        start.max(self.state.queues.get(id).map(|queue| queue.min_offset)).unwrap_or(0)
    }

    pub(crate) fn take_woken(&mut self) -> Vec<ConsumerWaiter> {
        std::mem::take(&mut self.woken_waiters)
    }
}

/// The wall-clock time that decides when delayed messages are due. A clock jump takes effect only
/// after the clock has held its new time.
#[derive(Debug, Default)]
pub(crate) struct DelayedDeliveryClock {
    clock: Option<JumpGuardedWallClock>,
    /// The last result of [`DelayedDeliveryClock::trusted_wall_ms`], ms since epoch. Messages due by then are delivered.
    pub(crate) wall_ms: i64,
}

impl DelayedDeliveryClock {
    /// Returns the trusted wall-clock time.
    pub(crate) fn trusted_wall_ms(&mut self, hold_ms: u64, now: Now) -> i64 {
        self.wall_ms = self
            .clock
            .get_or_insert_with(|| JumpGuardedWallClock::new(now, hold_ms))
            .trusted_wall_ms(now);
        self.wall_ms
    }
}
