//! Every metric of the broker. Scrapes are made from this list, and dashboards are compared with
//! it.
//!
//! Names and labels are those of RocketMQ 5 where it has the same metric. Others start with
//! `ringmq_`. The counters of a shard count from the time at which it was opened.

use super::shared::{ControlPlaneState, PublishedMetrics, ShardLatencies};
use hdrhistogram::Histogram;
use ringmq_core::discard::DiscardReason;
use ringmq_core::{FilterFunctionStats, UnreadExpiry};
use std::sync::atomic::{AtomicU64, Ordering};

/// Prometheus type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    /// Only grows while the broker runs.
    Counter,
    /// Goes up and down.
    Gauge,
    /// Cumulative counts by size, in seconds.
    Histogram,
    /// Always 1. The information is in its labels.
    BuildInfo,
}

/// Name, type and help text of one metric, and the source of its value.
#[derive(Debug, Clone, Copy)]
pub struct BrokerMetric {
    /// Name of its samples, without the `_sum`, `_count` and `_bucket` of histograms.
    pub name: &'static str,
    /// Prometheus type.
    pub kind: MetricKind,
    /// Help text.
    pub help: &'static str,
    pub(super) source: MetricSource,
}

/// A consumer group's lag on one topic, summed over all shards.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct GroupTopicLagTotal {
    pub(super) messages: u64,
    pub(super) in_flight: u64,
    pub(super) oldest_ms: i64,
    pub(super) attempts: ringmq_core::DeliveryAttemptCounts,
}

/// Where a scrape reads the value of a metric.
#[derive(Debug, Clone, Copy)]
pub(super) enum MetricSource {
    Shard(fn(&PublishedMetrics) -> u64),
    Latency(fn(&ShardLatencies) -> &Histogram<u64>),
    TimerLateness,
    MembersLeft,
    FailingReaders,
    SlowReplica,
    ByDiscardReason(fn(&PublishedMetrics, DiscardReason) -> Option<u64>),
    Function(fn(&FilterFunctionStats) -> u64),
    FunctionFaults,
    Lag(fn(&GroupTopicLagTotal, i64) -> f64),
    Expiry(fn(&UnreadExpiry) -> Option<f64>),
    ShardFlags(fn(&ControlPlaneState) -> Vec<bool>),
    BrokerGauge(fn(&ControlPlaneState) -> i64),
    BrokerCounter(fn(&ControlPlaneState) -> &AtomicU64),
    AwaitedPeers,
    Certificate,
    Build,
}

const fn counter_from(
    name: &'static str,
    help: &'static str,
    source: MetricSource,
) -> BrokerMetric {
    BrokerMetric { name, kind: MetricKind::Counter, help, source }
}

const fn gauge_from(name: &'static str, help: &'static str, source: MetricSource) -> BrokerMetric {
    BrokerMetric { name, kind: MetricKind::Gauge, help, source }
}

const fn counter(
    name: &'static str,
    help: &'static str,
    source: fn(&PublishedMetrics) -> u64,
) -> BrokerMetric {
    counter_from(name, help, MetricSource::Shard(source))
}

const fn function_counter(
    name: &'static str,
    help: &'static str,
    source: fn(&FilterFunctionStats) -> u64,
) -> BrokerMetric {
    counter_from(name, help, MetricSource::Function(source))
}

const fn gauge(
    name: &'static str,
    help: &'static str,
    source: fn(&PublishedMetrics) -> u64,
) -> BrokerMetric {
    gauge_from(name, help, MetricSource::Shard(source))
}

const fn histogram(
    name: &'static str,
    help: &'static str,
    source: fn(&ShardLatencies) -> &Histogram<u64>,
) -> BrokerMetric {
    BrokerMetric { name, kind: MetricKind::Histogram, help, source: MetricSource::Latency(source) }
}

const fn broker_gauge(
    name: &'static str,
    help: &'static str,
    source: fn(&ControlPlaneState) -> i64,
) -> BrokerMetric {
    gauge_from(name, help, MetricSource::BrokerGauge(source))
}

const fn broker_counter(
    name: &'static str,
    help: &'static str,
    source: fn(&ControlPlaneState) -> &AtomicU64,
) -> BrokerMetric {
    counter_from(name, help, MetricSource::BrokerCounter(source))
}

/// Every metric, in the order of a scrape.
pub const METRICS: &[BrokerMetric] = &[
    counter("rocketmq_messages_in_total", "Messages stored.", |p| p.stats.messages_in),
    counter("rocketmq_messages_out_total", "Messages sent to consumers.", |p| p.stats.messages_out),
    counter("rocketmq_throughput_in_total", "Bytes of records stored.", |p| p.stats.bytes_in),
    counter("rocketmq_throughput_out_total", "Bytes of records sent to consumers.", |p| {
        p.stats.bytes_out
    }),
    histogram(
        "ringmq_append_seconds",
        "Time from a record's arrival to its acknowledgement.",
        |l| &l.append_to_ack,
    ),
    histogram("ringmq_flush_seconds", "Duration of one durable write or sync.", |l| &l.flush),
    histogram("ringmq_index_write_seconds", "Time to write the index of one segment.", |l| {
        &l.index_write
    }),
    gauge("ringmq_log_appended_position", "End of the log in memory.", |p| p.stats.appended),
    gauge("ringmq_log_written_position", "End of the log that was written to the device.", |p| {
        p.stats.written
    }),
    gauge(
        "ringmq_log_flushed_position",
        "End of the log that is flushed to disk and survives power loss.",
        |p| p.stats.flushed,
    ),
    gauge(
        "ringmq_high_watermark_position",
        "High watermark: end of the log that all in-sync replicas have.",
        |p| p.stats.watermark,
    ),
    gauge("ringmq_replica_follows", "1 if the broker replicates from a master.", |p| {
        u64::from(p.stats.is_slave)
    }),
    gauge(
        "ringmq_replica_in_doubt",
        "1 if this slave may be missing acknowledged messages because it was recently paused or \
         restarted.",
        |p| u64::from(p.stats.is_in_doubt),
    ),
    gauge("ringmq_is_learner", "1 if the broker is a learner.", |p| u64::from(p.stats.is_learner)),
    gauge("ringmq_learners", "Connected learners.", |p| u64::from(p.stats.learners)),
    gauge("ringmq_slaves", "Connected slaves.", |p| u64::from(p.stats.slaves)),
    gauge("ringmq_in_sync_replicas", "In-sync replicas, including this one.", |p| {
        u64::from(p.stats.in_sync)
    }),
    gauge(
        "ringmq_min_in_sync_replicas",
        "In-sync replicas that a master needs at present to acknowledge a message; 0 on a slave.",
        |p| u64::from(p.stats.min_in_sync),
    ),
    gauge(
        "ringmq_replica_lag_bytes",
        "Replication lag in bytes: on a master, of the slave that is furthest behind; on a slave, \
         its own.",
        |p| p.stats.replica_lag_bytes,
    ),
    gauge(
        "ringmq_replica_lag_seconds",
        "Replication lag in seconds: on a master, of the slave that is furthest behind; on a \
         slave, its own; on a learner, the time that a promotion would lose.",
        |p| p.stats.replica_lag_ms / 1000,
    ),
    gauge_from(
        "ringmq_slow_replica_write_seconds",
        "On a master: how long a write takes on the `replica` whose disk is much slower than \
         the others, if there is one.",
        MetricSource::SlowReplica,
    ),
    counter(
        "ringmq_replicated_bytes_total",
        "Log bytes sent to slaves or replicated from the master.",
        |p| p.stats.replicated_bytes,
    ),
    counter(
        "ringmq_cut_bytes_total",
        "Log bytes truncated because the master does not have them.",
        |p| p.stats.truncated_bytes,
    ),
    counter(
        "ringmq_stored_weaker_total",
        "Batches acknowledged with a status other than SendOk: under-replicated or not flushed.",
        |p| p.stats.degraded_acks,
    ),
    counter(
        "ringmq_leases_lost_total",
        "Times that the master's lease expired and it stopped accepting writes.",
        |p| p.stats.leases_lost,
    ),
    gauge("ringmq_log_epoch", "Epoch of the log; incremented at every start.", |p| {
        u64::from(p.stats.epoch)
    }),
    counter("ringmq_units_total", "Log writes submitted to the device.", |p| p.stats.units),
    counter("ringmq_unit_bytes_total", "Bytes of log writes, including padding.", |p| {
        p.stats.unit_bytes
    }),
    counter("ringmq_padding_bytes_total", "Bytes of padding in log writes.", |p| {
        p.stats.padding_bytes
    }),
    counter("ringmq_staged_bytes_total", "Bytes copied to the staging ring.", |p| {
        p.stats.staged_bytes
    }),
    counter("ringmq_syncs_total", "Separate syncs, not counting durable writes.", |p| {
        p.stats.syncs
    }),
    counter("ringmq_requests_refused_total", "Requests rejected.", |p| p.stats.rejected),
    counter("ringmq_produces_refused_total", "Produce requests rejected.", |p| {
        p.stats.produces_rejected
    }),
    gauge("ringmq_log_bytes", "Size of the log on disk, in bytes.", |p| p.stats.log_bytes),
    gauge("ringmq_queues", "Queues that hold messages.", |p| p.stats.queues),
    gauge("ringmq_topics", "Topics known.", |p| p.stats.topics),
    gauge("ringmq_active_groups", "Consumer groups with members.", |p| p.stats.active_groups),
    gauge("ringmq_waiting_fetches", "Long-polling fetch requests waiting for messages.", |p| {
        p.stats.waiting_fetches
    }),
    gauge("ringmq_waiting_pops", "Long-polling pop requests waiting for messages.", |p| {
        p.stats.waiting_pops
    }),
    gauge("ringmq_popped_in_flight", "Messages popped and not acknowledged.", |p| {
        p.stats.popped_in_flight
    }),
    counter("ringmq_popped_total", "Messages popped.", |p| p.stats.popped),
    counter("ringmq_popped_again_total", "Popped messages that were redelivered.", |p| {
        p.stats.popped_again
    }),
    counter("ringmq_popped_acked_total", "Popped messages that were acknowledged.", |p| {
        p.stats.popped_acked
    }),
    counter(
        "ringmq_popped_kept_back_total",
        "Postponed moves of popped messages to the dead-letter topic after their last attempt.",
        |p| p.stats.popped_withheld,
    ),
    counter(
        "ringmq_popped_unmatched_discarded_total",
        "Messages that waited for another filter of their consumer group until it expired.",
        |p| p.stats.popped_unmatched_discarded,
    ),
    gauge("ringmq_registered_clients", "Registered clients.", |p| p.stats.clients),
    counter_from(
        "ringmq_group_members_left_total",
        "Members that left their consumer group: closed, rebalanced, failed, or lost without \
         notice.",
        MetricSource::MembersLeft,
    ),
    gauge("ringmq_reply_inboxes", "Request-reply inboxes.", |p| p.stats.inboxes),
    gauge("ringmq_waiting_replies", "Replies waiting to be fetched by their producers.", |p| {
        p.stats.waiting_replies
    }),
    counter("ringmq_replies_total", "Replies that consumers sent.", |p| p.stats.replies),
    counter(
        "ringmq_replies_dropped_total",
        "Replies dropped because no producer was waiting for them.",
        |p| p.stats.replies_dropped,
    ),
    gauge("ringmq_tail_bytes", "Newest bytes of the log kept in memory.", |p| p.stats.tail_bytes),
    counter("ringmq_read_bytes_total", "Bytes read back from disk for consumers.", |p| {
        p.stats.read_bytes
    }),
    counter("ringmq_lookups_total", "Lookups by time, key or ID that needed an index.", |p| {
        p.stats.lookups
    }),
    counter("ringmq_index_pages_read_total", "Index pages read from disk.", |p| {
        p.stats.index_reads
    }),
    counter("ringmq_replayed_records_total", "Records replayed at start.", |p| p.stats.replayed),
    counter(
        "ringmq_torn_bytes_total",
        "Bytes of incomplete writes truncated from the end of the log at startup.",
        |p| p.stats.torn_bytes,
    ),
    counter("ringmq_fenced_bytes_total", "Corrupt log bytes found at startup.", |p| {
        p.stats.corrupt_bytes
    }),
    gauge("ringmq_unrepaired_bytes", "Corrupt log bytes that are not yet repaired.", |p| {
        p.stats.unrepaired_bytes
    }),
    counter(
        "ringmq_repaired_bytes_total",
        "Corrupt log bytes repaired from another replica.",
        |p| p.stats.repaired_bytes,
    ),
    counter("ringmq_scrubbed_bytes_total", "Log bytes scanned for corruption.", |p| {
        p.stats.scrubbed_bytes
    }),
    counter(
        "ringmq_restored_topics_total",
        "Topics and groups that were missing from a shard at startup and were restored.",
        |p| p.stats.registry_restored,
    ),
    counter("ringmq_corrupt_records_total", "Corrupt records requested by consumers.", |p| {
        p.stats.corrupt_reads
    }),
    counter(
        "ringmq_failed_reads_total",
        "Records requested by consumers that could not be read from disk.",
        |p| p.stats.failed_reads,
    ),
    gauge_from(
        "ringmq_failing_readers",
        "Shards on which a disk read of this `reader` has hung for 5 s, or has failed in the last 35 s.",
        MetricSource::FailingReaders,
    ),
    counter(
        "ringmq_queues_set_back_total",
        "Queues that had fewer messages at startup than consumers had read: the data directory was \
         restored from an older backup.",
        |p| p.stats.queues_rewound,
    ),
    counter("ringmq_out_of_range_total", "Fetches from an offset that does not exist.", |p| {
        p.stats.out_of_range
    }),
    counter(
        "ringmq_stalled_fetches_total",
        "Fetches that waited although messages were available. This is a broker bug; please report \
         it.",
        |p| p.stats.stalled_fetches,
    ),
    counter(
        "ringmq_sql_left_out_records_total",
        "Records that did not match an SQL filter.",
        |p| p.stats.sql_filtered_out,
    ),
    counter(
        "ringmq_throttled_sends_total",
        "Batches that the rate limit of a topic rejected.",
        |p| p.stats.sends_throttled,
    ),
    counter(
        "ringmq_throttled_reads_total",
        "Times that the rate limit of a group or topic held back messages from a consumer.",
        |p| p.stats.reads_throttled,
    ),
    function_counter("ringmq_function_calls_total", "Calls of a filter function.", |f| f.calls),
    function_counter("ringmq_function_matches_total", "Calls that returned TRUE.", |f| f.matches),
    function_counter("ringmq_function_fuel_total", "Fuel that the calls used.", |f| f.fuel),
    counter_from(
        "ringmq_function_faults_total",
        "Calls that failed, by `kind`. They counted as matches.",
        MetricSource::FunctionFaults,
    ),
    counter(
        "ringmq_function_missing_total",
        "Fetches and pops that were rejected because a function is missing or disabled.",
        |p| p.stats.function_missing,
    ),
    counter(
        "ringmq_function_busy_microseconds_total",
        "Time that the shard spent on filters with functions; `function_share` limits it.",
        |p| p.stats.function_busy_us,
    ),
    counter(
        "ringmq_function_wait_microseconds_total",
        "Time that requests waited for `function_share`, summed over all requests.",
        |p| p.stats.function_wait_us,
    ),
    counter(
        "ringmq_retries_total",
        "Messages that consumers sent back for another attempt.",
        |p| p.stats.retries,
    ),
    counter("ringmq_dead_letters_total", "Messages that went to a dead-letter topic.", |p| {
        p.stats.dead_letters
    }),
    gauge(
        "ringmq_dead_letters_unhandled",
        "Dead letters that were neither retried nor discarded, and have not expired.",
        |p| p.stats.dead_letters_unhandled,
    ),
    counter("ringmq_transfers_total", "Zero-copy transfers of records from file to socket.", |p| {
        p.stats.transfers
    }),
    counter(
        "ringmq_transferred_records_bytes_total",
        "Bytes of records in zero-copy transfers.",
        |p| p.stats.transfer_bytes,
    ),
    counter(
        "ringmq_read_ahead_records_bytes_total",
        "Bytes of records that were sent from direct reads ahead of a consumer, instead of zero-copy transfers.",
        |p| p.stats.read_ahead_bytes,
    ),
    counter("ringmq_segments_indexed_total", "Indexes of sealed segments written.", |p| {
        p.stats.segments_indexed
    }),
    counter("ringmq_indexes_mended_total", "Corrupt indexes that were rebuilt.", |p| {
        p.stats.indexes_rebuilt
    }),
    counter("ringmq_punched_bytes_total", "Log bytes freed by hole punching.", |p| {
        p.stats.punched_bytes
    }),
    gauge("ringmq_drained", "1 while the broker is drained.", |p| u64::from(p.stats.drained)),
    gauge(
        "ringmq_clock_ahead_seconds",
        "How far the system clock is ahead of the time used for retention, after a clock jump.",
        |p| p.stats.clock_jumped_ms / 1000,
    ),
    counter(
        "ringmq_segments_retired_total",
        "Segments that were removed because they were not needed any more.",
        |p| p.stats.segments_retired,
    ),
    counter(
        "ringmq_expired_messages_total",
        "Messages that were deleted because of their topic's retention.",
        |p| p.stats.expired_messages,
    ),
    counter(
        "ringmq_expired_unread_messages_total",
        "Expired messages that a consumer group had not finished, once for each such group, those \
         that waited for a topic's first group, and dead letters that were not handled.",
        |p| p.stats.expired_unread,
    ),
    counter_from(
        "ringmq_discarded_messages_total",
        "Messages that this broker removed, by `reason`: command, retention, cancelled, \
         moved, deleted, conflict or lost.",
        MetricSource::ByDiscardReason(|p, reason| Some(p.stats.discarded.count(reason))),
    ),
    gauge_from(
        "ringmq_trash_messages",
        "Messages in the trash, by `reason`: moved, deleted, conflict or lost.",
        MetricSource::ByDiscardReason(|p, reason| {
            reason.goes_to_trash().then(|| p.stats.trashed.count(reason))
        }),
    ),
    counter("ringmq_snapshots_total", "Snapshots of the state written.", |p| p.stats.snapshots),
    gauge("ringmq_timers_pending", "Delayed messages that are not yet due.", |p| {
        p.stats.timers_pending
    }),
    counter(
        "ringmq_repeated_batches_total",
        "Duplicate batches from idempotent producers that were not stored again.",
        |p| p.stats.duplicate_batches,
    ),
    gauge(
        "ringmq_transactions_open",
        "Transactions that are neither committed nor rolled back.",
        |p| p.stats.transactions_open,
    ),
    counter("ringmq_transactions_begun_total", "Half messages stored.", |p| {
        p.stats.transactions_begun
    }),
    counter("ringmq_transactions_committed_total", "Transactions committed.", |p| {
        p.stats.transactions_committed
    }),
    counter("ringmq_transactions_rolled_back_total", "Transactions rolled back.", |p| {
        p.stats.transactions_rolled_back
    }),
    counter(
        "ringmq_transactions_given_up_total",
        "Transactions still unresolved after the last check-back; an operator must commit or roll \
         them back.",
        |p| p.stats.transactions_abandoned,
    ),
    counter("ringmq_transaction_checks_total", "Transaction check-backs sent to producers.", |p| {
        p.stats.transaction_checks
    }),
    counter("ringmq_timers_fired_total", "Delayed messages delivered to their queues.", |p| {
        p.stats.timers_fired
    }),
    counter("ringmq_timers_recalled_total", "Delayed messages that were recalled.", |p| {
        p.stats.timers_recalled
    }),
    counter(
        "ringmq_timers_moved_total",
        "Delayed messages that were rewritten before their segment was removed.",
        |p| p.stats.timers_moved,
    ),
    counter("ringmq_timers_lost_total", "Delayed messages that are corrupt on disk.", |p| {
        p.stats.timers_lost
    }),
    gauge("ringmq_moves", "Queues that are moving away from this broker.", |p| p.stats.moves),
    gauge("ringmq_moves_failing", "Moves whose last attempt failed.", |p| p.stats.moves_failing),
    gauge("ringmq_move_left_bytes", "Bytes that moves have yet to copy.", |p| {
        p.stats.move_left_bytes
    }),
    counter("ringmq_moved_in_bytes_total", "Bytes that moves have copied to this broker.", |p| {
        p.stats.moved_in_bytes
    }),
    gauge("ringmq_latest_keys", "Keys in compacted topics.", |p| p.stats.compacted_keys),
    counter(
        "ringmq_latest_renewed_total",
        "Latest messages in compacted topics that were rewritten before their segment was removed.",
        |p| p.stats.compacted_rewritten,
    ),
    counter(
        "ringmq_latest_lost_total",
        "Latest messages in compacted topics that are corrupt on disk.",
        |p| p.stats.compacted_lost,
    ),
    gauge_from(
        "rocketmq_consumer_lag_messages",
        "Consumer lag: messages that a group has not consumed, before filtering. Reported \
         only for the groups with the highest or the oldest lag.",
        MetricSource::Lag(|lag, _| lag.messages as f64),
    ),
    gauge_from(
        "rocketmq_consumer_ready_messages",
        "Unconsumed messages that are ready for delivery: neither sent to a member nor \
         popped and invisible.",
        MetricSource::Lag(|lag, _| lag.messages.saturating_sub(lag.in_flight) as f64),
    ),
    gauge_from(
        "rocketmq_consumer_inflight_messages",
        "Unconsumed messages in flight: sent to a member and not committed, or popped.",
        MetricSource::Lag(|lag, _| lag.in_flight as f64),
    ),
    gauge_from(
        "ringmq_consumer_lag_seconds",
        "Age of the oldest unconsumed message.",
        MetricSource::Lag(|lag, now_ms| match lag.oldest_ms {
            0 => 0.0,
            oldest_ms => (now_ms - oldest_ms).max(0) as f64 / 1e3,
        }),
    ),
    gauge_from(
        "ringmq_consumer_expiry_seconds",
        "Time until a group can lose its oldest unread message. Reported in the last quarter \
         of the retention time, and with the default retention only while space runs low.",
        MetricSource::Expiry(|it| it.time_left_ms.map(|ms| ms as f64 / 1e3)),
    ),
    gauge_from(
        "ringmq_consumer_expired_messages",
        "Messages that expired before a group had finished them. Reported for a day, and \
         until the group has moved past them.",
        MetricSource::Expiry(|it| (it.expired > 0).then_some(it.expired as f64)),
    ),
    gauge_from(
        "ringmq_consumer_recent_attempts",
        "A group's delivery attempts of the last 20 to 40 s in which it was active, or its \
         last 10 to 20. It is 0 after 10 idle minutes.",
        MetricSource::Lag(|lag, _| lag.attempts.total as f64),
    ),
    gauge_from(
        "ringmq_consumer_recent_failures",
        "Those of the recent attempts that failed.",
        MetricSource::Lag(|lag, _| lag.attempts.failed as f64),
    ),
    BrokerMetric {
        name: "ringmq_timer_lateness_seconds",
        kind: MetricKind::Histogram,
        help: "Time between a delayed message's due time and its delivery.",
        source: MetricSource::TimerLateness,
    },
    gauge_from(
        "ringmq_shard_failed",
        "1 when the shard stopped writing after a disk error.",
        MetricSource::ShardFlags(ControlPlaneState::failed_shards),
    ),
    gauge_from(
        "ringmq_shard_refuses_messages",
        "1 while the shard rejects messages because its disk is full or its slaves are \
         unreachable.",
        MetricSource::ShardFlags(ControlPlaneState::rejecting_shards),
    ),
    broker_gauge(
        "ringmq_disk_free_bytes",
        "Bytes free on the disk of the data directory, or on the fullest of several.",
        |s| s.disk_free_and_min_bytes.0.load(Ordering::Relaxed),
    ),
    broker_gauge(
        "ringmq_disk_watermark_bytes",
        "Minimum free disk space, in bytes. Below it, messages are rejected.",
        |s| s.disk_free_and_min_bytes.1.load(Ordering::Relaxed),
    ),
    broker_gauge(
        "ringmq_truncated_files",
        "Files in which this replica saved messages before it truncated its log.",
        |s| s.truncated_files.load(Ordering::Relaxed),
    ),
    gauge_from(
        "ringmq_peer_wait_seconds",
        "How long this master has waited to catch up, for each `peer` that it has yet to read.",
        MetricSource::AwaitedPeers,
    ),
    broker_counter("ringmq_transfer_bytes_total", "Bytes sent from file to socket.", |s| {
        &s.file_to_socket_bytes
    }),
    broker_counter(
        "ringmq_segments_recycled_total",
        "Removed segments whose files were reused for new segments.",
        |s| &s.recycled_segments,
    ),
    broker_counter(
        "ringmq_quota_refusals_total",
        "Requests rejected because their user exceeded a connection or byte rate quota.",
        |s| &s.over_quota,
    ),
    broker_gauge("ringmq_cpus", "CPUs that the broker may use.", |s| {
        s.cpus.load(Ordering::Relaxed)
    }),
    broker_gauge("ringmq_shard_threads", "Threads that run the shards.", |s| {
        s.shard_threads.load(Ordering::Relaxed)
    }),
    broker_gauge("ringmq_connections", "Connections open.", ControlPlaneState::connection_count),
    broker_gauge("ringmq_ready", "1 when the broker is ready to serve requests.", |s| {
        i64::from(s.unavailable_reason().is_none())
    }),
    broker_gauge(
        "ringmq_namesrv_links",
        "Name servers that the broker is registered with.",
        ControlPlaneState::namesrv_link_count,
    ),
    broker_gauge(
        "ringmq_namesrv_configured",
        "Name servers that the broker's settings or discovery endpoint list.",
        |s| s.namesrv_hosts.load(Ordering::Relaxed),
    ),
    gauge_from(
        "ringmq_certificate_expiry_seconds",
        "Expiry time of the broker's certificate as a Unix timestamp; 0 if there is none.",
        MetricSource::Certificate,
    ),
    BrokerMetric {
        name: "ringmq_build_info",
        kind: MetricKind::BuildInfo,
        help: "Version of the broker.",
        source: MetricSource::Build,
    },
];
