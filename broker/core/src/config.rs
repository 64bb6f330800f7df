//! Settings, limits and figures of a shard.

use crate::discard::ReasonCounts;
use crate::format::Format;
use crate::left::Left;
use crate::settings::{Retention, SharedSettings};
use ringmq_access::rates::Rates;
use std::sync::Arc;

/// How durable a message is when it is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlushMode {
    /// When it is durable.
    Sync,
    /// When it survives `kill -9`. It is durable at most [`ShardConfig::async_flush_ms`] later.
    Async,
}

/// How a log is copied to other brokers of the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replication {
    /// Number of this broker among them; it never changes.
    pub replica: u32,
    /// Random; used when the shard has no replica page yet.
    pub replica_id: u64,
    /// Random id of the epoch that a master begins, another one at each start.
    pub epoch_id: u64,
    /// host:port of this broker, for people.
    pub address: String,
    /// Whether a master acknowledges a message only when its slaves have it too (`sync_master`).
    pub waits: bool,
    /// Copies that an acknowledgement stands for, the master's included.
    pub min_in_sync: u32,
    /// With fewer, messages are rejected instead of stored.
    pub rejects: bool,
    /// An idle master sends its slaves a sign of life after this time, ms.
    pub beat_ms: u64,
    /// A slave that was not heard for this long is not waited for, ms.
    pub silence_ms: u64,
    /// Nor is one that lacks data which was written this long ago, ms.
    pub lag_ms: u64,
    /// A message that the slaves do not have after this time is acknowledged with
    /// `FlushSlaveTimeout`, ms.
    pub timeout_ms: u64,
    /// Consumers and delayed messages wait this long for the repair of a corrupt range, ms. The time runs
    /// while all replicas are online.
    pub repair_wait_ms: u64,
    /// It runs while one is offline too.
    pub skips_unrepaired: bool,
    /// With a controller, a master answers until no slave has acknowledged anything for this long, ms.
    pub lease_ms: u64,
    /// What the controller decided, if there is one and it elected this broker.
    pub elected: Option<Elected>,
    /// Consumers that read old messages are sent to a slave that has them.
    pub read_from_slaves: bool,
    /// What this broker's own configuration retains, without overrides.
    pub retention: Retention,
    /// The settings of the replica set that the runtime has put in force.
    pub settings: Arc<SharedSettings>,
}

/// A broker is the master of its set in this epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Elected {
    /// Number of the epoch.
    pub epoch: u32,
    /// The slaves that were in sync then.
    pub in_sync: InSync,
}

/// A slave that the master waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Counted {
    /// Its number in the set.
    pub replica: u32,
    /// Its replica id. 0: that disk is gone.
    pub id: u64,
    /// The controller counts it. Otherwise it is about to be asked, or its answer may be lost.
    pub is_approved: bool,
}

/// Whom a master waits for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InSync {
    /// Later ones have higher numbers.
    pub number: u64,
    /// All but the master itself.
    pub members: Vec<Counted>,
}

impl Default for Replication {
    fn default() -> Replication {
        Replication {
            replica: 0,
            replica_id: 0,
            epoch_id: 0,
            address: String::new(),
            waits: false,
            min_in_sync: 2,
            rejects: false,
            beat_ms: 200,
            silence_ms: 600,
            lag_ms: 2_000,
            timeout_ms: 2_500,
            repair_wait_ms: 60_000,
            skips_unrepaired: false,
            lease_ms: 1_000,
            elected: None,
            read_from_slaves: false,
            retention: Retention::default(),
            settings: Arc::default(),
        }
    }
}

/// Limits of filter functions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FunctionConfig {
    /// Without it, deploys are refused, and consumers wait as for a missing function.
    pub is_enabled: bool,
    /// Without it, functions are called although the broker may have missed a deploy.
    pub needs_confirmation: bool,
    /// Most functions.
    pub count: usize,
    /// Largest module.
    pub module_bytes: usize,
    /// Most bytes of all modules. Every snapshot of every shard has them.
    pub total_bytes: usize,
    /// Most instances that a shard keeps.
    pub instances: usize,
    /// Percentage of a shard's time that functions may use.
    pub share_percent: u32,
    /// Limits of each call.
    pub call: ringmq_function::Limits,
}

impl Default for FunctionConfig {
    fn default() -> FunctionConfig {
        FunctionConfig {
            is_enabled: true,
            needs_confirmation: true,
            count: 64,
            module_bytes: 256 << 10,
            total_bytes: 4 << 20,
            instances: 16,
            share_percent: 25,
            call: ringmq_function::Limits::default(),
        }
    }
}

/// Settings of one shard. [`ShardConfig::new`] has the defaults.
#[derive(Debug, Clone)]
pub struct ShardConfig {
    /// This shard, and how many the broker has: fixed when the data directory is made.
    pub shard: u16,
    /// See `shard`.
    pub shards: u16,
    /// Identity of this shard's log: random, made with the data directory.
    pub log_id: u64,
    /// Format of the data directory when the shard is opened.
    pub format: Format,
    /// The newest format that it may get. Finalizing an upgrade raises it.
    pub format_max: Format,
    /// State of the rate limits of topics and groups, which all shards of a broker share.
    pub rates: Arc<Rates>,
    /// Name of the broker.
    pub broker: String,
    /// Flush mode of topics and messages that do not set one.
    pub flush: FlushMode,
    /// Length of a segment; a multiple of 4096, at least twice the largest write unit.
    pub segment_bytes: u64,
    /// Length of the first segment of a new log; a multiple of 4096.
    /// [`ShardConfig::segment_bytes_at`] has the lengths of the next ones.
    pub first_segment_bytes: u64,
    /// A unit shorter than this is small. At most `small_units_in_flight` small units are written
    /// at a time; meanwhile records collect in the next unit. 128 KiB: above it the cost of a
    /// device write depends on its bytes, not on the number of writes.
    pub small_unit_bytes: usize,
    /// See `small_unit_bytes`.
    pub small_units_in_flight: usize,
    /// A unit is closed at this length. 4 writes of 1 MiB at a time saturate the disks measured.
    pub unit_bytes: usize,
    /// Most units of any size that are written at a time.
    pub units_in_flight: usize,
    /// If more bytes than this wait for the device, the runtime stops reading from connections. At
    /// twice this, requests are refused with `Busy`.
    pub backlog_bytes: usize,
    /// Newest bytes of the log that are kept in memory, for consumers near its end.
    pub tail_cache_bytes: usize,
    /// Longest time between an ASYNC acknowledgement and durability, ms.
    pub async_flush_ms: u64,
    /// After this many written bytes at the latest, the log is synced before that time.
    pub async_flush_bytes: usize,
    /// Length of the staging ring, if a segment is as long; 0: there is none.
    pub staging_bytes: u64,
    /// After this time an idle shard writes its `flushed` into the log, ms.
    pub idle_mark_ms: u64,
    /// A snapshot of the state is written when the log has grown by this many bytes since the last
    /// one, or by 32 times the length of the last one if that is more. Recovery reads at most this
    /// much besides the active segment, and twice as much if the log grows fast. 256 MiB take less
    /// than half a second on the disks measured.
    pub snapshot_bytes: u64,
    /// Shortest time between two snapshots, ms, unless the log grew by twice `snapshot_bytes`.
    pub snapshot_pause_ms: u64,
    /// The space of expired messages is given back in ranges of at least this many bytes; 0: never.
    pub hole_bytes_min: u64,
    /// A segment has about this many holes at most, the longest ones: each costs memory and time of
    /// the disk.
    pub holes_per_segment: usize,
    /// How long messages of a topic are kept unless the topic sets it, ms; 0: for ever. RocketMQ
    /// `fileReservedTime`, 72 h.
    pub retention_ms: u64,
    /// How many bytes of a topic are kept on this broker unless the topic sets it; 0: any number.
    pub retention_bytes: u64,
    /// After a leap the wall clock must hold for this long before messages are deleted by its time,
    /// ms; 0: the clock is always believed.
    pub clock_hold_ms: u64,
    /// The same for the delivery of delayed messages. It is shorter, as they must not be late for
    /// long either.
    pub delay_hold_ms: u64,
    /// Bytes of index pages kept in memory for look-ups and for consumers that are behind; at least
    /// 512 KiB.
    pub index_cache_bytes: usize,
    /// Most look-ups by time, key or id that wait for the disk at a time.
    pub lookups: usize,
    /// Most segments that one request for messages by key or id searches. The answer says where to
    /// continue.
    pub lookup_segments: usize,
    /// Bytes of log windows that are kept in memory after they were read for consumers that are
    /// behind.
    pub read_cache_bytes: usize,
    /// Most bytes in one answer to a fetch; one record always fits.
    pub fetch_bytes: usize,
    /// Records of a sealed segment are sent from file to socket in runs of at least this many
    /// bytes; 0: never. The benchmarks in `bench` show where it pays.
    pub transfer_bytes_min: usize,
    /// Longest delay of a message, ms.
    pub delay_ms_max: u64,
    /// Most delayed messages that are due before one that was already delivered. There are such
    /// messages after the clock was set back.
    pub timers_behind: usize,
    /// Most recalled messages whose time has not come yet.
    pub timers_recalled: usize,
    /// Most pairs of an idempotent producer and a queue that are remembered.
    pub idempotent_producers: usize,
    /// Idempotent producers are remembered for this time after their last message, ms.
    pub idempotence_memory_ms: u64,
    /// Most keys of which topics keep the newest message. Each takes about 80 bytes of memory.
    pub latest_keys: usize,
    /// How long such a topic keeps a message that deleted its key, ms.
    pub deleted_keys_ms: u64,
    /// Most open transactions.
    pub transactions: usize,
    /// Most ended transactions whose end is remembered, and for how long, ms.
    pub transactions_ended: usize,
    /// See `transactions_ended`.
    pub transaction_memory_ms: u64,
    /// After this the producers of an open transaction are asked how it ends, ms, unless its half message says another
    /// time.
    pub transaction_check_ms: u64,
    /// Time between two such questions, ms.
    pub transaction_check_pause_ms: u64,
    /// After this many questions the message goes to `RMQ_SYS_TRANS_CHECK_MAX_TIME_TOPIC`.
    pub transaction_checks: u32,
    /// Most messages that a group has popped from one queue without acknowledging them. At this
    /// limit it gets no new ones from the queue.
    pub pop_in_flight: usize,
    /// Most messages of one queue that the filters of a group have left to each other. At this limit
    /// their pops get no new ones from the queue.
    pub pop_unwanted: usize,
    /// Most messages that are popped, or left to other filters, of all groups and queues together.
    pub pops_in_flight: usize,
    /// Most lanes that are bound to consumers. Above it, the least recently used binding ends.
    pub pop_bindings: usize,
    /// All shards of the broker together read this many bytes a second of full segments, to find damage;
    /// 0: only where damage was met.
    pub scrub_rate: u64,
    /// How queues move to other brokers.
    pub moves: MoveConfig,
    /// Most fetches waiting for messages. The same limit holds for pops.
    pub waiting_fetches: usize,
    /// Most fetches waiting for messages of one queue.
    pub queue_fetches: usize,
    /// Most fetches of one connection that read from the disk at a time. The others wait for their
    /// turn, so that a connection with many of them holds up no other.
    pub connection_reads: usize,
    /// Most filters of one fetch.
    pub fetch_filters: usize,
    /// Most tags of one filter: each record is compared with each tag.
    pub filter_tags: usize,
    /// Most bytes of SQL expressions in one fetch: each may have to be parsed.
    pub filter_bytes: usize,
    /// Limits of filter functions.
    pub functions: FunctionConfig,
    /// Most produce requests waiting for their write.
    pub waiting_produces: usize,
    /// Messages that waited for longer than this before the shard could take them are refused, ms.
    /// RocketMQ `waitTimeMillsInSendQueue`, 200 there. Senders at full speed wait for longer than
    /// that behind a disk at its limit, and would have to send everything again.
    pub request_wait_ms: u64,
    /// Most sealed segments whose indexes are not written yet. Their rows stay in memory until
    /// then: up to 50 MiB for a segment of 256 MiB with small messages (measured: `goals
    /// memory`).
    pub unindexed_segments: usize,
    /// Most inboxes in which requesters await replies.
    pub inboxes: usize,
    /// How long an inbox lasts for which no request waits, ms.
    pub inbox_expiry_ms: u64,
    /// Most replies that wait for their requesters.
    pub waiting_replies: usize,
    /// Most bytes of these replies.
    pub reply_bytes: usize,
    /// Most clients that register on one connection.
    pub connection_clients: usize,
    /// Most registered clients.
    pub clients: usize,
    /// Most bytes that they take.
    pub client_bytes: usize,
    /// Most topics.
    pub topics: usize,
    /// Most queues of all topics together.
    pub queues: u64,
    /// Most groups.
    pub groups: usize,
    /// How long deleted topics and groups are remembered, ms. A broker that was away for longer
    /// brings them back.
    pub remember_deletions_ms: u64,
    /// How long the trash is kept, and retention waits for offline brokers, ms.
    pub deletion_grace_ms: u64,
    /// Most members of a group.
    pub members: usize,
    /// Longest session timeout that a member may ask for, ms. A timeout below 1000 is raised to
    /// 1000.
    pub session_timeout_ms: u64,
    /// How long a member may take to reconnect after its connection closed, ms. After that its
    /// queues go to others.
    pub reconnect_ms: u64,
    /// Whether an unknown group is created on first use.
    pub create_groups: bool,
    /// How the log is copied.
    pub replication: Replication,
}

/// How queues move to other brokers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MoveConfig {
    /// Bytes a second, for the whole broker; 0: no limit.
    pub rate: u64,
    /// Queues that are copied at a time.
    pub at_once: u32,
    /// Longest wait for the owners of a queue.
    pub release_ms: u64,
    /// Longest time for which nobody serves it.
    pub freeze_ms: u64,
    /// Delayed messages that are due within this time are not copied.
    pub timer_lead_ms: u64,
}

impl ShardConfig {
    /// Length of the segment that begins at `base`, if the disk has room for it. Each segment is up
    /// to twice as long as the one before, so an unused shard takes little of the disk.
    pub fn segment_bytes_at(&self, base: u64) -> u64 {
        segment_bytes_at(base, self.first_segment_bytes, self.segment_bytes)
    }

    /// Takes over those settings that can change while the shard is open. Everything reads them here
    /// each time, so they count at once.
    pub(crate) fn take_over(&mut self, new: &ShardConfig) {
        self.retention_ms = new.retention_ms;
        self.retention_bytes = new.retention_bytes;
        self.deletion_grace_ms = new.deletion_grace_ms;
        self.scrub_rate = new.scrub_rate;
        self.moves = new.moves;
        self.request_wait_ms = new.request_wait_ms;
        self.latest_keys = new.latest_keys;
        self.deleted_keys_ms = new.deleted_keys_ms;
        self.transactions = new.transactions;
        self.pop_in_flight = new.pop_in_flight;
        self.pop_unwanted = new.pop_unwanted;
        self.functions.is_enabled = new.functions.is_enabled;
        self.functions.needs_confirmation = new.functions.needs_confirmation;
        self.functions.share_percent = new.functions.share_percent;
        self.topics = new.topics;
        self.queues = new.queues;
        self.groups = new.groups;
        self.members = new.members;
        self.create_groups = new.create_groups;
        self.replication.settings = Arc::clone(&new.replication.settings);
    }

    /// Defaults for shard `shard` of `shards`.
    pub fn new(shard: u16, shards: u16, log_id: u64) -> ShardConfig {
        ShardConfig {
            shard,
            shards,
            log_id,
            format: Format::FIRST,
            format_max: Format::NEWEST,
            rates: Arc::default(),
            broker: "broker-a".to_owned(),
            flush: FlushMode::Sync,
            segment_bytes: 256 << 20,
            first_segment_bytes: 1 << 20,
            small_unit_bytes: 128 << 10,
            small_units_in_flight: 2,
            unit_bytes: 1 << 20,
            units_in_flight: 8,
            backlog_bytes: 16 << 20,
            tail_cache_bytes: 64 << 20,
            async_flush_ms: 500,
            async_flush_bytes: 16 << 20,
            staging_bytes: 32 << 20,
            idle_mark_ms: 500,
            snapshot_bytes: 256 << 20,
            snapshot_pause_ms: 10_000,
            hole_bytes_min: 64 << 10,
            holes_per_segment: 1024,
            retention_ms: 72 * 3_600_000,
            retention_bytes: 0,
            clock_hold_ms: 600_000,
            delay_hold_ms: 10_000,
            index_cache_bytes: 16 << 20,
            lookups: 256,
            lookup_segments: 4096,
            read_cache_bytes: 16 << 20,
            fetch_bytes: 4 << 20,
            transfer_bytes_min: 64 << 10,
            delay_ms_max: ringmq_schema::limits::DELAY_MS_MAX,
            timers_behind: 65_536,
            timers_recalled: 100_000,
            idempotent_producers: 100_000,
            idempotence_memory_ms: 3_600_000,
            latest_keys: 5_000_000,
            deleted_keys_ms: 24 * 3_600_000,
            transactions: 100_000,
            transactions_ended: 100_000,
            transaction_memory_ms: 24 * 3_600_000,
            transaction_check_ms: 6_000,
            transaction_check_pause_ms: 30_000,
            transaction_checks: 15,
            pop_in_flight: 10_000,
            pop_unwanted: 10_000,
            pop_bindings: 100_000,
            pops_in_flight: 1_000_000,
            scrub_rate: 10 << 20,
            moves: MoveConfig {
                rate: 100 << 20,
                at_once: 4,
                release_ms: 10_000,
                freeze_ms: 2_000,
                timer_lead_ms: 600_000,
            },
            waiting_fetches: 65_536,
            queue_fetches: 1024,
            connection_reads: 16,
            fetch_filters: 1024,
            filter_tags: 64,
            filter_bytes: 64 << 10,
            functions: FunctionConfig::default(),
            waiting_produces: 262_144,
            request_wait_ms: 3_000,
            unindexed_segments: 8,
            inboxes: 65_536,
            inbox_expiry_ms: 30_000,
            waiting_replies: 65_536,
            reply_bytes: 16 << 20,
            connection_clients: 10_000,
            clients: 100_000,
            client_bytes: 32 << 20,
            topics: 100_000,
            queues: 1_000_000,
            groups: 10_000,
            remember_deletions_ms: 30 * 24 * 3_600_000,
            deletion_grace_ms: 24 * 3_600_000,
            members: 10_000,
            session_timeout_ms: 300_000,
            reconnect_ms: 2000,
            create_groups: true,
            replication: Replication::default(),
        }
    }
}

/// See [`ShardConfig::segment_bytes_at`].
pub(crate) fn segment_bytes_at(base: u64, first: u64, whole: u64) -> u64 {
    let steps = (base / first.max(1)).saturating_add(1).ilog2();
    let bytes = first.checked_shl(steps).filter(|bytes| bytes >> steps == first);
    bytes.unwrap_or(whole).min(whole)
}

#[cfg(test)]
#[test]
fn segments_grow_with_the_log() {
    let mut base = 0;
    let lengths: Vec<u64> = std::iter::from_fn(|| {
        let bytes = segment_bytes_at(base, 4096, 20_480);
        base += bytes;
        Some(bytes)
    })
    .take(5)
    .collect();
    assert_eq!(lengths, [4096, 8192, 16_384, 20_480, 20_480]);
    // Any position works, also one that follows a short segment.
    assert_eq!(segment_bytes_at(u64::MAX, 4096, 1 << 40), 1 << 40);
    assert_eq!(segment_bytes_at(5 * 4096, 4096, 1 << 40), 4 * 4096);
    assert_eq!(segment_bytes_at(0, 8192, 4096), 4096);
}

/// What the runtime knows and the shard reports when it is asked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Host {
    /// Connections to the shard.
    pub connections: u32,
    /// Size of the disk with the data directory.
    pub disk_bytes: u64,
    /// Free space on it.
    pub disk_free: u64,
    /// The broker takes no messages while less than this is free.
    pub disk_reserve: u64,
    /// 99 of 100 messages were stored and acknowledged within this time, µs.
    pub append_p99_us: u64,
    /// 99 of 100 durable writes ended within this time, µs.
    pub flush_p99_us: u64,
    /// CPU time of the thread that runs the shard, µs.
    pub busy_us: u64,
}

impl Host {
    /// A disk is under pressure below this multiple of its minimum free space.
    const PRESSURE_RESERVES: u64 = 2;

    pub(crate) fn is_under_pressure(&self) -> bool {
        self.disk_free < self.disk_reserve.saturating_mul(Host::PRESSURE_RESERVES)
    }
}

/// Figures of one shard since it was opened; the runtime publishes them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Figures {
    /// The broker is being drained.
    pub drained: bool,
    /// Retention runs although other brokers may have newer settings.
    pub ignores_peers: bool,
    /// Messages that are left to consume: those that groups have not consumed in the topics
    /// that they consume, over all groups, and delayed messages that wait. While the broker is
    /// drained, messages that no group reads count too.
    pub behind: u64,
    /// Current epoch.
    pub epoch: u32,
    /// End of what is in memory.
    pub appended: u64,
    /// End of what the device took without a gap.
    pub written: u64,
    /// End of what is durable without a gap.
    pub flushed: u64,
    /// Messages stored, and their records' bytes.
    pub messages_in: u64,
    /// See `messages_in`.
    pub bytes_in: u64,
    /// Messages sent to consumers, and their records' bytes.
    pub messages_out: u64,
    /// See `messages_out`.
    pub bytes_out: u64,
    /// Write units handed to the device, their bytes, and the padding among them.
    pub units: u64,
    /// See `units`.
    pub unit_bytes: u64,
    /// See `units`.
    pub padding_bytes: u64,
    /// Syncs of their own (not O_DSYNC writes).
    pub syncs: u64,
    /// Bytes of units that were copied to the staging ring.
    pub staged_bytes: u64,
    /// Requests refused.
    pub refused: u64,
    /// Refused requests that had messages to store.
    pub produces_refused: u64,
    /// Batches acknowledged with another status than `SendOk`: with fewer copies, or not durable.
    pub stored_weaker: u64,
    /// How often a master could not answer, because another one might have been elected.
    pub leases_lost: u64,
    /// Bytes that the log takes on the disk.
    pub log_bytes: u64,
    /// Queues that hold messages.
    pub queues: u64,
    /// Topics known.
    pub topics: u64,
    /// Groups with members here.
    pub active_groups: u64,
    /// Fetches waiting for messages.
    pub waiting_fetches: u64,
    /// Fetches that waited although messages were ready for them, until the shard found them: a
    /// fault of the broker.
    pub stalled_fetches: u64,
    /// Bytes of the log in memory.
    pub tail_bytes: u64,
    /// Bytes read back from disk for consumers.
    pub read_bytes: u64,
    /// Look-ups by time, key or id that needed more than the queues' entries in memory.
    pub lookups: u64,
    /// Pages of indexes read from disk.
    pub index_reads: u64,
    /// Records replayed at start, and bytes cut off as a torn tail.
    pub replayed: u64,
    /// See `replayed`.
    pub torn_bytes: u64,
    /// Damaged bytes of the log. What lay there is lost, everything around it is kept.
    pub fenced_bytes: u64,
    /// Damaged bytes that are known and not repaired yet.
    pub unrepaired_bytes: u64,
    /// Damaged bytes that another replica had.
    pub repaired_bytes: u64,
    /// Bytes of full segments that were read to find damage.
    pub scrubbed_bytes: u64,
    /// Topics and groups that the home shard had to send again, because a crash or damage lost
    /// them.
    pub registry_restored: u64,
    /// Indexes of segments written.
    pub segments_indexed: u64,
    /// Damaged indexes that were rebuilt.
    pub indexes_mended: u64,
    /// Segments retired, and messages that consumers can no longer read.
    pub segments_retired: u64,
    /// See `segments_retired`.
    pub expired_messages: u64,
    /// Messages that were destroyed.
    pub discarded: ReasonCounts,
    /// Messages in the trash.
    pub trashed: ReasonCounts,
    /// How far the wall clock is ahead of the time that retention uses, ms. It is not 0 after a
    /// leap, until the clock has held for long enough.
    pub clock_ahead_ms: u64,
    /// The same, but 0 if the clock did not leap since the start: the broker was off.
    pub clock_leapt_ms: u64,
    /// Runs sent from file to socket, and their bytes.
    pub transfers: u64,
    /// See `transfers`.
    pub transfer_bytes: u64,
    /// Records that could not be read, and records that were read but are damaged.
    pub failed_reads: u64,
    /// See `failed_reads`.
    pub corrupt_reads: u64,
    /// Bytes given back by holes.
    pub punched_bytes: u64,
    /// Queues in which a consumer or a group had come further than the log when it was opened: the
    /// log is an older copy, or positions of another broker were committed here. Each queue counts
    /// once.
    pub queues_set_back: u64,
    /// Fetches from an offset that does not exist, or no longer.
    pub out_of_range: u64,
    /// Records that SQL filters left out.
    pub sql_left_out: u64,
    /// Times that a rate limit rejected a batch, and that one held back messages of a fetch or pop.
    pub sends_throttled: u64,
    /// See `sends_throttled`.
    pub reads_throttled: u64,
    /// Time of the turns in which functions ran, and time that requests waited for a turn, µs.
    pub function_busy_us: u64,
    /// See `function_busy_us`.
    pub function_wait_us: u64,
    /// Fetches and pops that were refused because a function is missing.
    pub function_missing: u64,
    /// Snapshots of the state written.
    pub snapshots: u64,
    /// Delayed messages that wait for their time.
    pub timers_pending: u64,
    /// The same, with those of deleted topics and moved queues that the log still holds.
    pub timers_stored: u64,
    /// Delayed messages delivered, recalled, copied before their segment was deleted, and lost to
    /// damage.
    pub timers_fired: u64,
    /// See `timers_fired`.
    pub timers_recalled: u64,
    /// See `timers_fired`.
    pub timers_moved: u64,
    /// See `timers_fired`.
    pub timers_lost: u64,
    /// Keys of which topics keep the newest message.
    pub latest_keys: u64,
    /// Such messages that were appended again before their segment was deleted, and lost to damage.
    pub latest_renewed: u64,
    /// See `latest_renewed`.
    pub latest_lost: u64,
    /// On the home shard: queues that are moving away.
    pub moves: u64,
    /// Those whose last attempt failed.
    pub moves_failing: u64,
    /// Bytes that they have yet to copy.
    pub move_left_bytes: u64,
    /// Bytes that moves have copied to this shard.
    pub moved_in_bytes: u64,
    /// As the runtime last set it.
    pub host: Host,
    /// Registered clients.
    pub clients: u64,
    /// Members that left their group, for each reason of [`Left::ALL`].
    pub members_left: [u64; Left::ALL.len()],
    /// Batches of idempotent producers that arrived again and were not stored twice.
    pub repeated_batches: u64,
    /// Transactions that are open.
    pub transactions_open: u64,
    /// Transactions begun, committed, rolled back, and given up because no producer knew their end.
    pub transactions_begun: u64,
    /// See `transactions_begun`.
    pub transactions_committed: u64,
    /// See `transactions_begun`.
    pub transactions_rolled_back: u64,
    /// See `transactions_begun`.
    pub transactions_given_up: u64,
    /// Questions to producers about open transactions.
    pub transaction_checks: u64,
    /// Pops waiting for messages.
    pub waiting_pops: u64,
    /// Messages that were popped and not acknowledged.
    pub popped_in_flight: u64,
    /// Messages popped; popped again; acknowledged; and kept back, because their attempts are used
    /// up and there is no dead-letter topic.
    pub popped: u64,
    /// See `popped`.
    pub popped_again: u64,
    /// See `popped`.
    pub popped_acked: u64,
    /// See `popped`.
    pub popped_kept_back: u64,
    /// Lateness of delivered messages: how many were late by at most each of
    /// [`LATENESS_BOUNDS_MS`], the last one by more; and the sum, ms.
    pub timers_late: [u64; LATENESS_BOUNDS_MS.len() + 1],
    /// See `timers_late`.
    pub timers_late_ms: u64,
    /// Inboxes in which requesters await replies.
    pub inboxes: u64,
    /// Replies that wait for their requesters.
    pub waiting_replies: u64,
    /// Replies that were taken in.
    pub replies: u64,
    /// Replies for which no requester waited any more.
    pub replies_dropped: u64,
    /// Messages that consumers returned for a later attempt.
    pub retries: u64,
    /// Messages that went to a dead-letter topic.
    pub dead_letters: u64,
    /// Dead letters that were neither retried nor discarded, and have not expired.
    pub dead_letters_unhandled: u64,
    /// End of what all replicas have durably.
    pub watermark: u64,
    /// The shard copies the log of a master.
    pub follows: bool,
    /// Slaves that copy this log.
    pub slaves: u32,
    /// Replicas that have everything up to the watermark, the master included.
    pub in_sync: u32,
    /// Bytes of the log that the slave which is furthest behind lacks, or that this slave lacks.
    pub replica_lag_bytes: u64,
    /// The log has been copied to others, or from another.
    pub is_in_set: bool,
    /// The master may have gone on without this slave.
    pub is_in_doubt: bool,
    /// Bytes that consumers of the master may have seen and this slave lacks.
    pub seen_elsewhere_bytes: u64,
    /// For how long it has lacked something, ms.
    pub replica_lag_ms: u64,
    /// Bytes of the log that were sent to slaves, or copied from the master.
    pub replicated_bytes: u64,
    /// Bytes that this replica cut off because its master does not have them.
    pub cut_bytes: u64,
}

/// Upper bounds of the classes of lateness, ms.
pub const LATENESS_BOUNDS_MS: [u64; 13] =
    [1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 5_000, 30_000, 300_000];
