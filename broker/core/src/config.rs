//! Settings, limits and metrics of a shard.

mod host_stats;
mod replication;

pub use host_stats::HostStats;
pub use replication::{ElectedEpoch, InSyncMember, InSyncSet, ReplicationConfig, ReplicationMode};

use crate::discard::MessagesByDiscardReason;
use crate::format::DataFormat;
use crate::leave_reason::MemberLeaveReason;
use crate::read_owner::FailingReaders;
use crate::settings::RETENTION_DEFAULT_MS;
use ringmq_access::rates::MessageRateLimiters;
use std::sync::Arc;

/// How durable a message is when it is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlushMode {
    /// Acknowledged once it is durable.
    Sync,
    /// Acknowledged once it survives `kill -9`. It is durable at most
    /// [`ShardConfig::async_flush_ms`] later.
    Async,
}

/// Limits of filter functions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FilterFunctionConfig {
    /// If false, deploys are rejected, and consumers wait as for a missing function.
    pub is_enabled: bool,
    /// If false, functions are called although the broker may have missed a deploy.
    pub needs_confirmed_deploys: bool,
    /// Maximum number of functions.
    pub functions_max: usize,
    /// Maximum size of a module.
    pub module_bytes: usize,
    /// Maximum total size of all modules. Every snapshot of every shard has them.
    pub total_bytes: usize,
    /// Maximum number of instances that a shard keeps.
    pub instances_max: usize,
    /// Percentage of a shard's time that functions may use.
    pub shard_time_percent: u32,
    /// Limits of each call.
    pub call_limits: ringmq_function::FunctionLimits,
}

impl Default for FilterFunctionConfig {
    fn default() -> FilterFunctionConfig {
        FilterFunctionConfig {
            is_enabled: true,
            needs_confirmed_deploys: true,
            functions_max: 64,
            module_bytes: 256 << 10,
            total_bytes: 4 << 20,
            instances_max: 16,
            shard_time_percent: 25,
            call_limits: ringmq_function::FunctionLimits::default(),
        }
    }
}

/// Settings of one shard. [`ShardConfig::new`] has the defaults.
#[derive(Debug, Clone)]
pub struct ShardConfig {
    /// Number of this shard.
    pub shard: u16,
    /// Number of shards of the broker, fixed when the data directory is created.
    pub shards: u16,
    /// Identity of this shard's log: random, made with the data directory.
    pub log_id: u64,
    /// Format of the data directory. Finalizing an upgrade raises it.
    pub format: DataFormat,
    /// The log may have lost its end, as in a restore, so a master lets its queues jump.
    pub is_restored: bool,
    /// State of the rate limits of topics and groups, which all shards of a broker share.
    pub rates: Arc<MessageRateLimiters>,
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
    /// Maximum number of concurrent writes of units shorter than `small_unit_bytes`.
    pub small_units_in_flight: usize,
    /// A unit is closed at this length. 4 writes of 1 MiB at a time saturate the disks measured.
    pub unit_bytes: usize,
    /// Maximum number of concurrent writes of units of any size.
    pub units_in_flight: usize,
    /// If more bytes than this wait for the device, the runtime stops reading from connections. At
    /// twice this, requests are rejected with `Busy`.
    pub backlog_bytes: usize,
    /// Newest bytes of the log that are kept in memory, for consumers near its end.
    pub tail_cache_bytes: usize,
    /// Longest time between an ASYNC acknowledgement and durability, ms.
    pub async_flush_ms: u64,
    /// The log is synced before `async_flush_ms` has passed once this many bytes were written.
    pub async_flush_bytes: usize,
    /// Length of the staging ring, if a segment is as long; 0: there is none.
    pub staging_bytes: u64,
    /// After this time an idle shard writes its flushed position into the log, ms.
    pub idle_mark_ms: u64,
    /// A snapshot of the state is written when the log has grown by this many bytes since the last
    /// one, or by 32 times the length of the last one if that is more. Recovery reads at most this
    /// much besides the active segment, and twice as much if the log grows fast. 256 MiB take less
    /// than half a second on the disks measured.
    pub snapshot_bytes: u64,
    /// Shortest time between two snapshots, ms, unless the log grew by twice `snapshot_bytes`.
    pub snapshot_interval_ms: u64,
    /// The space of expired messages is freed by punching holes, in ranges of at least this many
    /// bytes; 0: never.
    pub hole_bytes_min: u64,
    /// A segment has about this many holes at most, the longest ones: each costs memory and disk
    /// time.
    pub holes_per_segment: usize,
    /// How long messages of a topic are kept unless the topic sets it, ms; 0: for ever.
    pub retention_ms: u64,
    /// Somebody has set `retention_ms`. Its default keeps unread messages (`context/unread.rs`).
    pub is_retention_set: bool,
    /// How many bytes of a topic are kept on this broker unless the topic sets it; 0: any number.
    pub retention_bytes: u64,
    /// After a clock jump the wall clock must hold for this long before messages are deleted by its
    /// time, ms; 0: the clock is always trusted.
    pub clock_hold_ms: u64,
    /// Like `clock_hold_ms`, for the delivery of delayed messages. It is shorter, as they must not
    /// be late for long either.
    pub delay_hold_ms: u64,
    /// Bytes of index pages kept in memory for look-ups and for consumers that are behind; at least
    /// 512 KiB.
    pub index_cache_bytes: usize,
    /// Maximum number of look-ups by time, key or id that wait for the disk at a time.
    pub lookups: usize,
    /// Maximum number of segments that one request for messages by key or id searches. The response
    /// says where to continue.
    pub lookup_segments: usize,
    /// Bytes of log windows that are kept in memory after they were read for consumers that are
    /// behind.
    pub read_cache_bytes: usize,
    /// Maximum size of a fetch response; one record always fits.
    pub fetch_bytes: usize,
    /// Records of a sealed segment are sent from file to socket in runs of at least this many
    /// bytes; 0: never. The benchmarks in `bench` show where it pays.
    pub transfer_bytes_min: usize,
    /// The log is read ahead of a consumer that gets most of it in quick runs, by one more window
    /// after each this many bytes; 0: never.
    pub direct_read_step_bytes: usize,
    /// Longest delay of a message, ms.
    pub delay_ms_max: u64,
    /// Maximum number of delayed messages that are due before one that was already delivered. There
    /// are such messages after the clock was set back, and while they wait for the source of a move.
    pub timers_behind: usize,
    /// Maximum number of recalled delayed messages that are not due yet.
    pub timers_recalled: usize,
    /// Maximum number of pairs of an idempotent producer and a queue that are remembered.
    pub idempotent_producers: usize,
    /// Idempotent producers are remembered for this time after their last message, ms.
    pub idempotence_memory_ms: u64,
    /// Maximum number of keys in compacted topics. Each takes about 80 bytes of memory.
    pub compacted_keys_max: usize,
    /// How long a compacted topic keeps a tombstone, ms.
    pub tombstone_retention_ms: u64,
    /// Maximum number of open transactions.
    pub transactions: usize,
    /// Maximum number of resolved transactions whose outcome is remembered.
    pub transactions_resolved: usize,
    /// How long the outcome of a resolved transaction is remembered, ms.
    pub transaction_memory_ms: u64,
    /// Time until the first check-back of an open transaction, ms, unless its half message sets
    /// another.
    pub transaction_check_ms: u64,
    /// Time between two check-backs, ms.
    pub transaction_check_interval_ms: u64,
    /// After this many check-backs the message goes to `RMQ_SYS_TRANS_CHECK_MAX_TIME_TOPIC`.
    pub transaction_checks: u32,
    /// Maximum number of messages that a group has popped from one queue without acknowledging
    /// them. At this limit it gets no new ones from the queue.
    pub pop_in_flight: usize,
    /// Maximum number of messages of one queue that one filter of a group has skipped and left for
    /// its other filters. At this limit their pops get no new ones from the queue.
    pub pop_unmatched: usize,
    /// Maximum number of messages that are popped, or left to other filters, of all groups and
    /// queues together.
    pub pops_in_flight: usize,
    /// Maximum number of lanes that are bound to consumers. Above it, the least recently used
    /// binding ends.
    pub pop_bindings: usize,
    /// Bytes per second of sealed segments that all shards together read to detect corruption; 0:
    /// only where a read hit corruption.
    pub scrub_rate: u64,
    /// How queues move to other brokers.
    pub moves: QueueMoveConfig,
    /// Maximum number of fetches waiting for messages. The same limit holds for pops.
    pub waiting_fetches: usize,
    /// Maximum number of fetches waiting for messages of one queue.
    pub queue_fetches: usize,
    /// Maximum number of fetches of one connection that read from the disk at a time. The others
    /// wait for their turn, so that a connection with many of them holds up no other.
    pub connection_reads: usize,
    /// Maximum number of filters of one fetch.
    pub fetch_filters: usize,
    /// Maximum number of tags of one filter: each record is compared with each tag.
    pub filter_tags: usize,
    /// Maximum bytes of SQL expressions in one fetch: each may have to be parsed.
    pub filter_bytes: usize,
    /// Limits of filter functions.
    pub functions: FilterFunctionConfig,
    /// Maximum number of produce requests waiting for their write.
    pub waiting_produces: usize,
    /// Messages that waited for longer than this before the shard could take them are rejected, ms.
    /// RocketMQ `waitTimeMillsInSendQueue`, 200 there. Senders at full speed wait for longer than
    /// that behind a disk at its limit, and would have to send everything again.
    pub request_wait_ms: u64,
    /// Maximum number of sealed segments whose indexes are not written yet. Their rows stay in
    /// memory until then: up to 50 MiB for a segment of 256 MiB with small messages (measured:
    /// `goals memory`).
    pub unindexed_segments: usize,
    /// Maximum number of inboxes in which requesters await replies.
    pub inboxes: usize,
    /// How long a reply inbox is kept while no request polls it, ms.
    pub inbox_expiry_ms: u64,
    /// Maximum number of replies that wait for their requesters.
    pub waiting_replies: usize,
    /// Maximum total size of the waiting replies.
    pub reply_bytes: usize,
    /// Maximum number of clients that register on one connection.
    pub connection_clients: usize,
    /// Maximum number of registered clients.
    pub clients: usize,
    /// Maximum memory of all client registrations.
    pub client_bytes: usize,
    /// Maximum number of topics.
    pub topics: usize,
    /// Maximum number of queues of all topics together.
    pub queues: u64,
    /// Maximum number of consumer groups.
    pub groups: usize,
    /// How long deleted topics and groups are remembered, ms. A broker that was offline for longer
    /// brings them back.
    pub remember_deletions_ms: u64,
    /// How long the trash is kept, and retention waits for offline brokers, ms.
    pub deletion_grace_ms: u64,
    /// A message that seems at most this much older than a peer's deletion may be newer, ms.
    pub clock_skew_ms: u64,
    /// Maximum number of members of a group.
    pub members: usize,
    /// Longest session timeout that a member may request, ms. A timeout below 1000 is raised to
    /// 1000.
    pub session_timeout_ms: u64,
    /// How long a member may take to reconnect after its connection closed, ms. After that its
    /// queues go to others.
    pub reconnect_ms: u64,
    /// Whether an unknown group is created on first use.
    pub create_groups: bool,
    /// How the log is replicated.
    pub replication: ReplicationConfig,
}

/// How queues move to other brokers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueMoveConfig {
    /// Bytes a second, for the whole broker; 0: no limit.
    pub bytes_per_second: u64,
    /// Queues that are copied at a time.
    pub concurrency: u32,
    /// Maximum time to wait for consumers to release a moving queue.
    pub consumer_release_timeout_ms: u64,
    /// Maximum time for which a moving queue is frozen, so that no broker serves it.
    pub freeze_timeout_ms: u64,
    /// Delayed messages that are due within this time are not copied.
    pub timer_lead_ms: u64,
}

impl ShardConfig {
    /// Length of the segment that begins at `base`, if the disk has space for it. Each segment is
    /// up to twice as long as the one before, so an unused shard takes little of the disk.
    pub fn segment_bytes_at(&self, base: u64) -> u64 {
        segment_bytes_at(base, self.first_segment_bytes, self.segment_bytes)
    }

    /// Applies the settings that can change while the shard is open. They are never cached, so they
    /// take effect at once.
    pub(crate) fn apply_live_settings(&mut self, new: &ShardConfig) {
        self.retention_ms = new.retention_ms;
        self.is_retention_set = new.is_retention_set;
        self.retention_bytes = new.retention_bytes;
        self.deletion_grace_ms = new.deletion_grace_ms;
        self.scrub_rate = new.scrub_rate;
        self.moves = new.moves;
        self.request_wait_ms = new.request_wait_ms;
        self.compacted_keys_max = new.compacted_keys_max;
        self.tombstone_retention_ms = new.tombstone_retention_ms;
        self.transactions = new.transactions;
        self.pop_in_flight = new.pop_in_flight;
        self.pop_unmatched = new.pop_unmatched;
        self.functions.is_enabled = new.functions.is_enabled;
        self.functions.needs_confirmed_deploys = new.functions.needs_confirmed_deploys;
        self.functions.shard_time_percent = new.functions.shard_time_percent;
        self.topics = new.topics;
        self.queues = new.queues;
        self.groups = new.groups;
        self.members = new.members;
        self.create_groups = new.create_groups;
        self.replication.replica_set_settings = Arc::clone(&new.replication.replica_set_settings);
    }

    /// Defaults for shard `shard` of `shards`.
    pub fn new(shard: u16, shards: u16, log_id: u64) -> ShardConfig {
        ShardConfig {
            shard,
            shards,
            log_id,
            format: DataFormat::NEWEST,
            is_restored: false,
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
            snapshot_interval_ms: 10_000,
            hole_bytes_min: 64 << 10,
            holes_per_segment: 1024,
            retention_ms: RETENTION_DEFAULT_MS,
            is_retention_set: false,
            retention_bytes: 0,
            clock_hold_ms: 600_000,
            delay_hold_ms: 10_000,
            index_cache_bytes: 16 << 20,
            lookups: 256,
            lookup_segments: 4096,
            read_cache_bytes: 16 << 20,
            fetch_bytes: 4 << 20,
            transfer_bytes_min: 64 << 10,
            direct_read_step_bytes: 512 << 10,
            delay_ms_max: ringmq_schema::limits::DELAY_MS_MAX,
            timers_behind: 65_536,
            timers_recalled: 100_000,
            idempotent_producers: 100_000,
            idempotence_memory_ms: 3_600_000,
            compacted_keys_max: 5_000_000,
            tombstone_retention_ms: 24 * 3_600_000,
            transactions: 5_000_000,
            transactions_resolved: 100_000,
            transaction_memory_ms: 24 * 3_600_000,
            transaction_check_ms: 6_000,
            transaction_check_interval_ms: 30_000,
            transaction_checks: 15,
            pop_in_flight: 10_000,
            pop_unmatched: 10_000,
            pop_bindings: 100_000,
            pops_in_flight: 1_000_000,
            scrub_rate: 10 << 20,
            moves: QueueMoveConfig {
                bytes_per_second: 100 << 20,
                concurrency: 4,
                consumer_release_timeout_ms: 10_000,
                freeze_timeout_ms: 2_000,
                timer_lead_ms: 600_000,
            },
            waiting_fetches: 65_536,
            queue_fetches: 1024,
            connection_reads: 16,
            fetch_filters: 1024,
            filter_tags: 64,
            filter_bytes: 64 << 10,
            functions: FilterFunctionConfig::default(),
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
            clock_skew_ms: 60_000,
            members: 10_000,
            session_timeout_ms: 300_000,
            reconnect_ms: 2000,
            create_groups: true,
            replication: ReplicationConfig::default(),
        }
    }
}

/// See [`ShardConfig::segment_bytes_at`].
pub(crate) fn segment_bytes_at(base: u64, first: u64, max: u64) -> u64 {
    let steps = (base / first.max(1)).saturating_add(1).ilog2();
    let bytes = first.checked_shl(steps).filter(|bytes| bytes >> steps == first);
    bytes.unwrap_or(max).min(max)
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

/// Metrics of one shard since it was opened; the runtime publishes them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardMetrics {
    /// The broker is being drained.
    pub drained: bool,
    /// Messages that are left to consume: those that groups have not consumed in the topics
    /// that they consume, over all groups, and delayed messages that wait. While the broker is
    /// drained, messages that no group reads count too.
    pub backlog: u64,
    /// Current epoch.
    pub epoch: u32,
    /// Log position up to which records are appended in memory.
    pub appended: u64,
    /// Log position up to which all writes have completed.
    pub written: u64,
    /// Log position up to which everything is durable.
    pub flushed: u64,
    /// Messages stored.
    pub messages_in: u64,
    /// Record bytes of the messages stored.
    pub bytes_in: u64,
    /// Messages sent to consumers.
    pub messages_out: u64,
    /// Record bytes of the messages sent to consumers.
    pub bytes_out: u64,
    /// Write units submitted to the device.
    pub units: u64,
    /// Bytes of the submitted write units.
    pub unit_bytes: u64,
    /// Bytes of padding in the submitted write units.
    pub padding_bytes: u64,
    /// Explicit syncs (not O_DSYNC writes).
    pub syncs: u64,
    /// Bytes of units that were copied to the staging ring.
    pub staged_bytes: u64,
    /// Requests rejected.
    pub rejected: u64,
    /// Produce requests rejected.
    pub produces_rejected: u64,
    /// Batches acknowledged with another status than `SendOk`: under-replicated, or not flushed.
    pub degraded_acks: u64,
    /// How often a master could not respond, because another one might have been elected.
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
    /// Fetches that waited although messages were ready for them, until the shard found them: a bug
    /// in the broker.
    pub stalled_fetches: u64,
    /// Bytes of the log in memory.
    pub tail_bytes: u64,
    /// Bytes read back from disk for consumers.
    pub read_bytes: u64,
    /// Look-ups by time, key or id that needed more than the queues' entries in memory.
    pub lookups: u64,
    /// Pages of indexes read from disk.
    pub index_reads: u64,
    /// Records replayed at startup.
    pub replayed: u64,
    /// Bytes of a torn tail that were truncated at startup.
    pub torn_bytes: u64,
    /// The part of `torn_bytes` that was in a staging ring which begins after the end of the log.
    pub unreplayed_bytes: u64,
    /// Bytes in corrupt ranges of the log. Their records are lost; everything around them is kept.
    pub corrupt_bytes: u64,
    /// Corrupt bytes that are known and not repaired yet.
    pub unrepaired_bytes: u64,
    /// Corrupt bytes that were repaired from another replica.
    pub repaired_bytes: u64,
    /// Bytes of sealed segments that were read to detect corruption.
    pub scrubbed_bytes: u64,
    /// Topics and groups that the home shard had to send again, because a crash or corruption lost
    /// them.
    pub registry_restored: u64,
    /// Indexes of segments written.
    pub segments_indexed: u64,
    /// Corrupt indexes that were rebuilt.
    pub indexes_rebuilt: u64,
    /// Segments that retention has retired.
    pub segments_retired: u64,
    /// Messages that have expired, so consumers can no longer read them.
    pub expired_messages: u64,
    /// Expired messages that were not finished, once for each group that they waited for.
    pub expired_unread: u64,
    /// Messages that were destroyed.
    pub discarded: MessagesByDiscardReason,
    /// Messages in the trash.
    pub trashed: MessagesByDiscardReason,
    /// How far the wall clock is ahead of the time that retention uses, ms. It is not 0 after a
    /// clock jump, until the clock has held for long enough.
    pub clock_ahead_ms: u64,
    /// Like `clock_ahead_ms`, but 0 if the clock has not jumped since startup: then the gap is
    /// downtime.
    pub clock_jumped_ms: u64,
    /// Runs of records sent from file to socket.
    pub transfers: u64,
    /// Bytes sent from file to socket.
    pub transfer_bytes: u64,
    /// Bytes of runs that were sent from windows instead.
    pub read_ahead_bytes: u64,
    /// Records that could not be read.
    pub failed_reads: u64,
    /// The parts of the shard that wait because their reads fail.
    pub failing_readers: FailingReaders,
    /// Records that were read but are corrupt.
    pub corrupt_reads: u64,
    /// Bytes freed by punching holes.
    pub punched_bytes: u64,
    /// Queues in which a consumer or a group was ahead of the log when it was opened: the log is an
    /// older copy, or offsets of another broker were committed here. Each queue counts once.
    pub queues_rewound: u64,
    /// How long the shard had been open when it found the last of them, ms.
    pub last_rewound_uptime_ms: u64,
    /// Fetches from an offset that does not exist, or no longer.
    pub out_of_range: u64,
    /// Records that did not match an SQL filter.
    pub sql_filtered_out: u64,
    /// Times that a rate limit rejected a batch.
    pub sends_throttled: u64,
    /// Times that a rate limit held back messages of a fetch or pop.
    pub reads_throttled: u64,
    /// Time spent in turns of filter functions, µs.
    pub function_busy_us: u64,
    /// Time that requests waited for their turn to call filter functions, µs.
    pub function_wait_us: u64,
    /// Fetches and pops that were rejected because a function is missing.
    pub function_missing: u64,
    /// Snapshots of the state written.
    pub snapshots: u64,
    /// Delayed messages that are not delivered yet.
    pub timers_pending: u64,
    /// Like `timers_pending`, plus the delayed messages of deleted topics and moved queues that the
    /// log still holds.
    pub timers_stored: u64,
    /// Delayed messages delivered.
    pub timers_fired: u64,
    /// Delayed messages recalled.
    pub timers_recalled: u64,
    /// Delayed messages copied before their segment was deleted.
    pub timers_moved: u64,
    /// Delayed messages lost to corruption.
    pub timers_lost: u64,
    /// Keys in compacted topics.
    pub compacted_keys: u64,
    /// Messages of compacted topics that were appended again before their segment was deleted.
    pub compacted_rewritten: u64,
    /// Messages of compacted topics that were lost to corruption.
    pub compacted_lost: u64,
    /// On the home shard: queues that are moving away.
    pub moves: u64,
    /// Queue moves whose last attempt failed.
    pub moves_failing: u64,
    /// Bytes that queue moves have yet to copy.
    pub move_left_bytes: u64,
    /// Bytes that moves have copied to this shard.
    pub moved_in_bytes: u64,
    /// The statistics that the runtime last reported.
    pub host: HostStats,
    /// Registered clients.
    pub clients: u64,
    /// Members that left their group, for each reason of [`MemberLeaveReason::ALL`].
    pub members_left: [u64; MemberLeaveReason::ALL.len()],
    /// Batches of idempotent producers that arrived again and were not stored twice.
    pub duplicate_batches: u64,
    /// Transactions that are open.
    pub transactions_open: u64,
    /// Transactions begun.
    pub transactions_begun: u64,
    /// Transactions committed.
    pub transactions_committed: u64,
    /// Transactions rolled back.
    pub transactions_rolled_back: u64,
    /// Transactions abandoned because no producer knew their outcome.
    pub transactions_abandoned: u64,
    /// Check-backs sent to producers for open transactions.
    pub transaction_checks: u64,
    /// Pops waiting for messages.
    pub waiting_pops: u64,
    /// Messages that were popped and not acknowledged.
    pub popped_in_flight: u64,
    /// Messages popped.
    pub popped: u64,
    /// Popped messages that were redelivered.
    pub popped_again: u64,
    /// Popped messages that were acknowledged.
    pub popped_acked: u64,
    /// Popped messages withheld because their attempts are exhausted and there is no dead-letter
    /// topic.
    pub popped_withheld: u64,
    /// Messages that were left for another filter of their group, and discarded after it ended.
    pub popped_unmatched_discarded: u64,
    /// Histogram of how late delayed messages were delivered: a bucket for each of
    /// [`LATENESS_BOUNDS_MS`], and one for the rest.
    pub timers_late: [u64; LATENESS_BOUNDS_MS.len() + 1],
    /// Sum of the lateness of delivered delayed messages, ms.
    pub timers_late_ms: u64,
    /// Inboxes in which requesters await replies.
    pub inboxes: u64,
    /// Replies that wait for their requesters.
    pub waiting_replies: u64,
    /// Replies accepted.
    pub replies: u64,
    /// Replies for which no requester waited any more.
    pub replies_dropped: u64,
    /// Messages that consumers returned for a later attempt.
    pub retries: u64,
    /// Messages that went to a dead-letter topic.
    pub dead_letters: u64,
    /// Dead letters that were neither retried nor discarded, and have not expired.
    pub dead_letters_unhandled: u64,
    /// Log position up to which all replicas have flushed.
    pub watermark: u64,
    /// The shard replicates the log of a master.
    pub is_slave: bool,
    /// The shard is a learner's.
    pub is_learner: bool,
    /// Learners that replicate this log.
    pub learners: u32,
    /// Slaves that replicate this log.
    pub slaves: u32,
    /// Replicas that have everything up to the watermark, the master included.
    pub in_sync: u32,
    /// How many of them a master needs at present to acknowledge a message with `SendOk`.
    pub min_in_sync: u32,
    /// Replication lag in bytes: of the slowest slave on a master, or of this slave.
    pub replica_lag_bytes: u64,
    /// The log has been replicated to or from another broker.
    pub is_replicated: bool,
    /// The master may have continued without this slave.
    pub is_in_doubt: bool,
    /// Bytes that consumers of the master may have seen and this slave is missing.
    pub seen_elsewhere_bytes: u64,
    /// Replication lag as time: for how long the slave has been behind, ms.
    pub replica_lag_ms: u64,
    /// On a master: the number of a replica whose disk is much slower than the others, and the time
    /// of its writes in µs.
    pub slow_replica: Option<(u32, u64)>,
    /// Bytes of the log that were sent to slaves, or copied from the master.
    pub replicated_bytes: u64,
    /// Bytes that this replica truncated because its master does not have them.
    pub truncated_bytes: u64,
}

/// Upper bounds of the histogram buckets for the lateness of delayed messages, ms.
pub const LATENESS_BOUNDS_MS: [u64; 13] =
    [1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 5_000, 30_000, 300_000];
