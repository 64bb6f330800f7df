//! Every metric of the broker. Scrapes are made from this list, and dashboards are compared with
//! it.
//!
//! Names and labels are those of RocketMQ 5 where it has the same metric. Others start with
//! `ringmq_`. The figures of a shard count from the time at which it was opened.

use super::shared::{Latency, Published, Shared};
use hdrhistogram::Histogram;
use ringmq_core::FunctionUsage;
use ringmq_core::discard::Reason;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

/// Kind of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Only grows while the broker runs.
    Counter,
    /// Goes up and down.
    Gauge,
    /// Cumulative counts by size, in seconds.
    Histogram,
    /// Always 1. The information is in its labels.
    Build,
}

/// One metric.
#[derive(Clone, Copy)]
pub struct Metric {
    /// Name of its samples, without the `_sum`, `_count` and `_bucket` of histograms.
    pub name: &'static str,
    /// What it is.
    pub kind: Kind,
    /// What it tells, for people.
    pub help: &'static str,
    pub(super) source: Source,
}

impl fmt::Debug for Metric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({:?})", self.name, self.kind)
    }
}

/// How many messages a group has not consumed of a topic, over all shards.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Behind {
    pub(super) messages: u64,
    pub(super) in_flight: u64,
    pub(super) oldest_ms: i64,
    pub(super) attempts: ringmq_core::AttemptCounts,
}

#[derive(Clone, Copy)]
pub(super) enum Source {
    Shard(fn(&Published) -> u64),
    Latency(fn(&Latency) -> &Histogram<u64>),
    Lateness,
    Left,
    ByReason(fn(&Published, Reason) -> Option<u64>),
    Function(fn(&FunctionUsage) -> u64),
    FunctionFaults,
    Lag(fn(&Behind, i64) -> f64),
    Flags(fn(&Shared) -> Vec<bool>),
    Broker(fn(&Shared) -> i64),
    Total(fn(&Shared) -> &AtomicU64),
    AwaitedPeers,
    Certificate,
    Build,
}

const fn counter(name: &'static str, help: &'static str, source: fn(&Published) -> u64) -> Metric {
    Metric { name, kind: Kind::Counter, help, source: Source::Shard(source) }
}

const fn of_function(
    name: &'static str,
    help: &'static str,
    source: fn(&FunctionUsage) -> u64,
) -> Metric {
    Metric { name, kind: Kind::Counter, help, source: Source::Function(source) }
}

const fn gauge(name: &'static str, help: &'static str, source: fn(&Published) -> u64) -> Metric {
    Metric { name, kind: Kind::Gauge, help, source: Source::Shard(source) }
}

const fn histogram(
    name: &'static str,
    help: &'static str,
    source: fn(&Latency) -> &Histogram<u64>,
) -> Metric {
    Metric { name, kind: Kind::Histogram, help, source: Source::Latency(source) }
}

const fn broker(name: &'static str, help: &'static str, source: fn(&Shared) -> i64) -> Metric {
    Metric { name, kind: Kind::Gauge, help, source: Source::Broker(source) }
}

const fn total(
    name: &'static str,
    help: &'static str,
    source: fn(&Shared) -> &AtomicU64,
) -> Metric {
    Metric { name, kind: Kind::Counter, help, source: Source::Total(source) }
}

/// Every metric, in the order of a scrape.
pub const METRICS: &[Metric] = &[
    counter("rocketmq_messages_in_total", "Messages stored.", |p| p.figures.messages_in),
    counter("rocketmq_messages_out_total", "Messages sent to consumers.", |p| {
        p.figures.messages_out
    }),
    counter("rocketmq_throughput_in_total", "Bytes of records stored.", |p| p.figures.bytes_in),
    counter("rocketmq_throughput_out_total", "Bytes of records sent to consumers.", |p| {
        p.figures.bytes_out
    }),
    histogram(
        "ringmq_append_seconds",
        "Time from a record's arrival to its acknowledgement.",
        |l| &l.append,
    ),
    histogram("ringmq_flush_seconds", "Duration of one durable write or sync.", |l| &l.flush),
    histogram("ringmq_index_write_seconds", "Time to write the index of one segment.", |l| {
        &l.index
    }),
    gauge("ringmq_log_appended_position", "End of the log in memory.", |p| p.figures.appended),
    gauge("ringmq_log_written_position", "End of the log that was written to the device.", |p| {
        p.figures.written
    }),
    gauge(
        "ringmq_log_flushed_position",
        "End of the log that is flushed to disk and survives power loss.",
        |p| p.figures.flushed,
    ),
    gauge(
        "ringmq_high_watermark_position",
        "High watermark: end of the log that all in-sync replicas have.",
        |p| p.figures.watermark,
    ),
    gauge("ringmq_replica_follows", "1 if the broker replicates from a master.", |p| {
        u64::from(p.figures.follows)
    }),
    gauge(
        "ringmq_replica_in_doubt",
        "1 if this slave may be missing acknowledged messages because it was recently paused or \
         restarted.",
        |p| u64::from(p.figures.is_in_doubt),
    ),
    gauge("ringmq_slaves", "Connected slaves.", |p| u64::from(p.figures.slaves)),
    gauge("ringmq_in_sync_replicas", "In-sync replicas, including this one.", |p| {
        u64::from(p.figures.in_sync)
    }),
    gauge(
        "ringmq_replica_lag_bytes",
        "Replication lag in bytes: on a master, of the slave that is furthest behind; on a slave, \
         its own.",
        |p| p.figures.replica_lag_bytes,
    ),
    gauge(
        "ringmq_replica_lag_seconds",
        "Replication lag in seconds: on a master, of the slave that is furthest behind; on a \
         slave, its own.",
        |p| p.figures.replica_lag_ms / 1000,
    ),
    counter(
        "ringmq_replicated_bytes_total",
        "Log bytes sent to slaves or replicated from the master.",
        |p| p.figures.replicated_bytes,
    ),
    counter(
        "ringmq_cut_bytes_total",
        "Log bytes truncated at startup because the master does not have them.",
        |p| p.figures.cut_bytes,
    ),
    counter(
        "ringmq_stored_weaker_total",
        "Batches acknowledged with a status other than SendOk: under-replicated or not flushed.",
        |p| p.figures.stored_weaker,
    ),
    counter(
        "ringmq_leases_lost_total",
        "Times that the master's lease expired and it stopped accepting writes.",
        |p| p.figures.leases_lost,
    ),
    gauge("ringmq_log_epoch", "Epoch of the log; incremented at every start.", |p| {
        u64::from(p.figures.epoch)
    }),
    counter("ringmq_units_total", "Log writes submitted to the device.", |p| p.figures.units),
    counter("ringmq_unit_bytes_total", "Bytes of log writes, including padding.", |p| {
        p.figures.unit_bytes
    }),
    counter("ringmq_padding_bytes_total", "Bytes of padding in log writes.", |p| {
        p.figures.padding_bytes
    }),
    counter("ringmq_staged_bytes_total", "Bytes copied to the staging ring.", |p| {
        p.figures.staged_bytes
    }),
    counter("ringmq_syncs_total", "Separate syncs, not counting durable writes.", |p| {
        p.figures.syncs
    }),
    counter("ringmq_requests_refused_total", "Requests rejected.", |p| p.figures.refused),
    counter("ringmq_produces_refused_total", "Produce requests rejected.", |p| {
        p.figures.produces_refused
    }),
    gauge("ringmq_log_bytes", "Size of the log on disk, in bytes.", |p| p.figures.log_bytes),
    gauge("ringmq_queues", "Queues that hold messages.", |p| p.figures.queues),
    gauge("ringmq_topics", "Topics known.", |p| p.figures.topics),
    gauge("ringmq_active_groups", "Consumer groups with members.", |p| p.figures.active_groups),
    gauge("ringmq_waiting_fetches", "Long-polling fetch requests waiting for messages.", |p| {
        p.figures.waiting_fetches
    }),
    gauge("ringmq_waiting_pops", "Long-polling pop requests waiting for messages.", |p| {
        p.figures.waiting_pops
    }),
    gauge("ringmq_popped_in_flight", "Messages popped and not acknowledged.", |p| {
        p.figures.popped_in_flight
    }),
    counter("ringmq_popped_total", "Messages popped.", |p| p.figures.popped),
    counter("ringmq_popped_again_total", "Popped messages that were redelivered.", |p| {
        p.figures.popped_again
    }),
    counter("ringmq_popped_acked_total", "Popped messages that were acknowledged.", |p| {
        p.figures.popped_acked
    }),
    counter(
        "ringmq_popped_kept_back_total",
        "Postponed moves of popped messages to the dead-letter topic after their last attempt.",
        |p| p.figures.popped_kept_back,
    ),
    gauge("ringmq_registered_clients", "Registered clients.", |p| p.figures.clients),
    Metric {
        name: "ringmq_group_members_left_total",
        kind: Kind::Counter,
        help: "Members that left their consumer group: closed, rebalanced, failed, or lost without \
               notice.",
        source: Source::Left,
    },
    gauge("ringmq_reply_inboxes", "Request-reply inboxes.", |p| p.figures.inboxes),
    gauge("ringmq_waiting_replies", "Replies waiting to be fetched by their producers.", |p| {
        p.figures.waiting_replies
    }),
    counter("ringmq_replies_total", "Replies that consumers sent.", |p| p.figures.replies),
    counter(
        "ringmq_replies_dropped_total",
        "Replies dropped because no producer was waiting for them.",
        |p| p.figures.replies_dropped,
    ),
    gauge("ringmq_tail_bytes", "Newest bytes of the log kept in memory.", |p| p.figures.tail_bytes),
    counter("ringmq_read_bytes_total", "Bytes read back from disk for consumers.", |p| {
        p.figures.read_bytes
    }),
    counter("ringmq_lookups_total", "Lookups by time, key or ID that needed an index.", |p| {
        p.figures.lookups
    }),
    counter("ringmq_index_pages_read_total", "Index pages read from disk.", |p| {
        p.figures.index_reads
    }),
    counter("ringmq_replayed_records_total", "Records replayed at start.", |p| p.figures.replayed),
    counter(
        "ringmq_torn_bytes_total",
        "Bytes of incomplete writes truncated from the end of the log at startup.",
        |p| p.figures.torn_bytes,
    ),
    counter("ringmq_fenced_bytes_total", "Corrupt log bytes found at startup.", |p| {
        p.figures.fenced_bytes
    }),
    gauge("ringmq_unrepaired_bytes", "Corrupt log bytes that are not yet repaired.", |p| {
        p.figures.unrepaired_bytes
    }),
    counter(
        "ringmq_repaired_bytes_total",
        "Corrupt log bytes repaired from another replica.",
        |p| p.figures.repaired_bytes,
    ),
    counter("ringmq_scrubbed_bytes_total", "Log bytes scanned for corruption.", |p| {
        p.figures.scrubbed_bytes
    }),
    counter(
        "ringmq_restored_topics_total",
        "Topics and groups that were missing from a shard at startup and were restored.",
        |p| p.figures.registry_restored,
    ),
    counter("ringmq_corrupt_records_total", "Corrupt records requested by consumers.", |p| {
        p.figures.corrupt_reads
    }),
    counter(
        "ringmq_failed_reads_total",
        "Records requested by consumers that could not be read from disk.",
        |p| p.figures.failed_reads,
    ),
    counter(
        "ringmq_queues_set_back_total",
        "Queues that had fewer messages at startup than consumers had read: the data directory was \
         restored from an older backup.",
        |p| p.figures.queues_set_back,
    ),
    counter("ringmq_out_of_range_total", "Fetches from an offset that does not exist.", |p| {
        p.figures.out_of_range
    }),
    counter(
        "ringmq_stalled_fetches_total",
        "Fetches that waited although messages were available. This is a broker bug; please report \
         it.",
        |p| p.figures.stalled_fetches,
    ),
    counter(
        "ringmq_sql_left_out_records_total",
        "Records that did not match an SQL filter.",
        |p| p.figures.sql_left_out,
    ),
    counter(
        "ringmq_throttled_sends_total",
        "Batches that the rate limit of a topic rejected.",
        |p| p.figures.sends_throttled,
    ),
    counter(
        "ringmq_throttled_reads_total",
        "Times that the rate limit of a group or topic held back messages from a consumer.",
        |p| p.figures.reads_throttled,
    ),
    of_function("ringmq_function_calls_total", "Calls of a filter function.", |f| f.calls),
    of_function("ringmq_function_matches_total", "Calls that returned TRUE.", |f| f.matches),
    of_function("ringmq_function_fuel_total", "Fuel that the calls used.", |f| f.fuel),
    Metric {
        name: "ringmq_function_faults_total",
        kind: Kind::Counter,
        help: "Calls that failed, by `kind`. They counted as matches.",
        source: Source::FunctionFaults,
    },
    counter(
        "ringmq_function_missing_total",
        "Fetches and pops that were rejected because a function is missing or disabled.",
        |p| p.figures.function_missing,
    ),
    counter(
        "ringmq_function_busy_microseconds_total",
        "Time that the shard spent on filters with functions; `function_share` limits it.",
        |p| p.figures.function_busy_us,
    ),
    counter(
        "ringmq_function_wait_microseconds_total",
        "Time that requests waited for `function_share`, summed over all requests.",
        |p| p.figures.function_wait_us,
    ),
    counter(
        "ringmq_retries_total",
        "Messages that consumers sent back for another attempt.",
        |p| p.figures.retries,
    ),
    counter("ringmq_dead_letters_total", "Messages that went to a dead-letter topic.", |p| {
        p.figures.dead_letters
    }),
    gauge(
        "ringmq_dead_letters_unhandled",
        "Dead letters that were neither retried nor discarded, and have not expired.",
        |p| p.figures.dead_letters_unhandled,
    ),
    counter("ringmq_transfers_total", "Zero-copy transfers of records from file to socket.", |p| {
        p.figures.transfers
    }),
    counter(
        "ringmq_transferred_records_bytes_total",
        "Bytes of records in zero-copy transfers.",
        |p| p.figures.transfer_bytes,
    ),
    counter("ringmq_segments_indexed_total", "Indexes of sealed segments written.", |p| {
        p.figures.segments_indexed
    }),
    counter("ringmq_indexes_mended_total", "Corrupt indexes that were rebuilt.", |p| {
        p.figures.indexes_mended
    }),
    counter("ringmq_punched_bytes_total", "Log bytes freed by hole punching.", |p| {
        p.figures.punched_bytes
    }),
    gauge("ringmq_drained", "1 while the broker is drained.", |p| u64::from(p.figures.drained)),
    gauge(
        "ringmq_clock_ahead_seconds",
        "How far the system clock is ahead of the time used for retention, after a clock jump.",
        |p| p.figures.clock_leapt_ms / 1000,
    ),
    counter(
        "ringmq_segments_retired_total",
        "Segments that were removed because they were not needed any more.",
        |p| p.figures.segments_retired,
    ),
    counter(
        "ringmq_expired_messages_total",
        "Messages that were deleted because of their topic's retention.",
        |p| p.figures.expired_messages,
    ),
    Metric {
        name: "ringmq_discarded_messages_total",
        kind: Kind::Counter,
        help: "Messages that this broker removed, by `reason`: command, retention, cancelled, \
               moved, deleted or conflict.",
        source: Source::ByReason(|p, reason| Some(p.figures.discarded.of(reason))),
    },
    Metric {
        name: "ringmq_trash_messages",
        kind: Kind::Gauge,
        help: "Messages in the trash, by `reason`: moved, deleted or conflict.",
        source: Source::ByReason(|p, reason| {
            reason.is_trashed().then(|| p.figures.trashed.of(reason))
        }),
    },
    counter("ringmq_snapshots_total", "Snapshots of the state written.", |p| p.figures.snapshots),
    gauge("ringmq_timers_pending", "Delayed messages that are not yet due.", |p| {
        p.figures.timers_pending
    }),
    counter(
        "ringmq_repeated_batches_total",
        "Duplicate batches from idempotent producers that were not stored again.",
        |p| p.figures.repeated_batches,
    ),
    gauge(
        "ringmq_transactions_open",
        "Transactions that are neither committed nor rolled back.",
        |p| p.figures.transactions_open,
    ),
    counter("ringmq_transactions_begun_total", "Half messages stored.", |p| {
        p.figures.transactions_begun
    }),
    counter("ringmq_transactions_committed_total", "Transactions committed.", |p| {
        p.figures.transactions_committed
    }),
    counter("ringmq_transactions_rolled_back_total", "Transactions rolled back.", |p| {
        p.figures.transactions_rolled_back
    }),
    counter(
        "ringmq_transactions_given_up_total",
        "Transactions still unresolved after the last check-back; an operator must commit or roll \
         them back.",
        |p| p.figures.transactions_given_up,
    ),
    counter("ringmq_transaction_checks_total", "Transaction check-backs sent to producers.", |p| {
        p.figures.transaction_checks
    }),
    counter("ringmq_timers_fired_total", "Delayed messages delivered to their queues.", |p| {
        p.figures.timers_fired
    }),
    counter("ringmq_timers_recalled_total", "Delayed messages that were recalled.", |p| {
        p.figures.timers_recalled
    }),
    counter(
        "ringmq_timers_moved_total",
        "Delayed messages that were rewritten before their segment was removed.",
        |p| p.figures.timers_moved,
    ),
    counter("ringmq_timers_lost_total", "Delayed messages that are corrupt on disk.", |p| {
        p.figures.timers_lost
    }),
    gauge("ringmq_moves", "Queues that are moving away from this broker.", |p| p.figures.moves),
    gauge("ringmq_moves_failing", "Moves whose last attempt failed.", |p| p.figures.moves_failing),
    gauge("ringmq_move_left_bytes", "Bytes that moves have yet to copy.", |p| {
        p.figures.move_left_bytes
    }),
    counter("ringmq_moved_in_bytes_total", "Bytes that moves have copied to this broker.", |p| {
        p.figures.moved_in_bytes
    }),
    gauge("ringmq_latest_keys", "Keys in compacted topics.", |p| p.figures.latest_keys),
    counter(
        "ringmq_latest_renewed_total",
        "Latest messages in compacted topics that were rewritten before their segment was removed.",
        |p| p.figures.latest_renewed,
    ),
    counter(
        "ringmq_latest_lost_total",
        "Latest messages in compacted topics that are corrupt on disk.",
        |p| p.figures.latest_lost,
    ),
    Metric {
        name: "rocketmq_consumer_lag_messages",
        kind: Kind::Gauge,
        help: "Consumer lag: messages that a group has not consumed, before filtering. Reported \
               only for the groups with the highest or the oldest lag.",
        source: Source::Lag(|behind, _| behind.messages as f64),
    },
    Metric {
        name: "rocketmq_consumer_ready_messages",
        kind: Kind::Gauge,
        help: "Unconsumed messages that are ready for delivery: neither sent to a member nor \
               popped and invisible.",
        source: Source::Lag(|behind, _| behind.messages.saturating_sub(behind.in_flight) as f64),
    },
    Metric {
        name: "rocketmq_consumer_inflight_messages",
        kind: Kind::Gauge,
        help: "Unconsumed messages in flight: sent to a member and not committed, or popped.",
        source: Source::Lag(|behind, _| behind.in_flight as f64),
    },
    Metric {
        name: "ringmq_consumer_lag_seconds",
        kind: Kind::Gauge,
        help: "Age of the oldest unconsumed message.",
        source: Source::Lag(|behind, now_ms| match behind.oldest_ms {
            0 => 0.0,
            oldest_ms => (now_ms - oldest_ms).max(0) as f64 / 1e3,
        }),
    },
    Metric {
        name: "ringmq_consumer_recent_attempts",
        kind: Kind::Gauge,
        help: "A group's delivery attempts of the last 20 to 40 s in which it was active, or its \
               last 10 to 20. It is 0 after 10 idle minutes.",
        source: Source::Lag(|behind, _| behind.attempts.all as f64),
    },
    Metric {
        name: "ringmq_consumer_recent_failures",
        kind: Kind::Gauge,
        help: "Those of the recent attempts that failed.",
        source: Source::Lag(|behind, _| behind.attempts.failed as f64),
    },
    Metric {
        name: "ringmq_timer_lateness_seconds",
        kind: Kind::Histogram,
        help: "Time between a delayed message's due time and its delivery.",
        source: Source::Lateness,
    },
    Metric {
        name: "ringmq_shard_failed",
        kind: Kind::Gauge,
        help: "1 when the shard stopped writing after a disk error.",
        source: Source::Flags(Shared::failed),
    },
    Metric {
        name: "ringmq_shard_refuses_messages",
        kind: Kind::Gauge,
        help: "1 while the shard rejects messages because its disk is full or its slaves are \
               unreachable.",
        source: Source::Flags(Shared::refusing),
    },
    broker(
        "ringmq_disk_free_bytes",
        "Bytes free on the disk of the data directory, or on the fullest of several.",
        |s| s.disk.0.load(Ordering::Relaxed),
    ),
    broker(
        "ringmq_disk_watermark_bytes",
        "Minimum free disk space, in bytes. Below it, messages are rejected.",
        |s| s.disk.1.load(Ordering::Relaxed),
    ),
    broker(
        "ringmq_truncated_files",
        "Files in which this replica saved messages before it truncated its log.",
        |s| s.truncated_files.load(Ordering::Relaxed),
    ),
    Metric {
        name: "ringmq_peer_wait_seconds",
        kind: Kind::Gauge,
        help: "How long this master has waited to catch up, for each `peer` that it has yet to read.",
        source: Source::AwaitedPeers,
    },
    total("ringmq_transfer_bytes_total", "Bytes sent from file to socket.", |s| &s.transferred),
    total(
        "ringmq_segments_recycled_total",
        "Removed segments whose files were reused for new segments.",
        |s| &s.recycled,
    ),
    total(
        "ringmq_quota_refusals_total",
        "Requests rejected because their user exceeded a connection or byte rate quota.",
        |s| &s.over_quota,
    ),
    broker("ringmq_connections", "Connections open.", Shared::connection_count),
    broker("ringmq_ready", "1 when the broker is ready to serve requests.", |s| {
        i64::from(s.unserving().is_none())
    }),
    broker(
        "ringmq_namesrv_links",
        "Name servers that the broker is registered with.",
        Shared::link_count,
    ),
    Metric {
        name: "ringmq_certificate_expiry_seconds",
        kind: Kind::Gauge,
        help: "Expiry time of the broker's certificate as a Unix timestamp; 0 if there is none.",
        source: Source::Certificate,
    },
    Metric {
        name: "ringmq_build_info",
        kind: Kind::Build,
        help: "Version of the broker.",
        source: Source::Build,
    },
];
