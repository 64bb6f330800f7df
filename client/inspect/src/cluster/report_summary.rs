//! What findings need of a broker's report: its settings, metrics and clock. Slaves report too.

use super::groups::UnreadExpiry;
use ringmq::BrokerReport;
use ringmq::gateway::{MetricSample, MetricsScrape};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const PEER_WAIT_METRIC: &str = "ringmq_peer_wait_seconds";
const MIN_IN_SYNC_METRIC: &str = "ringmq_min_in_sync_replicas";

/// The part of a broker's report that findings need. The full report grows with the number of
/// topics and groups.
#[derive(Debug, Clone, Default)]
pub struct BrokerReportSummary {
    /// The broker's data directory, on its own host.
    pub data_dir: String,
    /// Empty if the broker has none.
    pub(crate) rack: String,
    pub(crate) release: String,
    pub(crate) is_upgrade_finalized: Option<bool>,
    /// The peers whose definitions the broker is waiting for, and how long it has waited.
    pub(crate) awaited_peers: Vec<String>,
    pub(crate) peer_wait_time: Duration,
    /// How far the broker's clock is ahead of the local one; negative if it is behind.
    pub(crate) clock_ahead_ms: i64,
    /// The largest error of `clock_ahead_ms`.
    pub(crate) clock_error_ms: u64,
    /// How far the broker's clock is ahead of the time that retention uses.
    pub(crate) clock_jump: Duration,
    pub(crate) certificate_expiry: Option<SystemTime>,
    /// The broker's default retention.
    pub(crate) retention: Option<Duration>,
    /// The groups that lose unread messages here, by name.
    pub(crate) unread_expiries: Vec<(String, UnreadExpiry)>,
    /// Required in-sync replicas, including the broker itself. `None` if it needs no slave.
    pub(crate) min_in_sync: Option<usize>,
    /// A replica whose disk is slow, as a master sees it: the slave's number, or `None` for the
    /// master itself, and the time of a write.
    pub(crate) slow_replica: Option<(Option<u32>, Duration)>,
    pub(crate) durability: DurabilitySettings,
    /// Free bytes on its disk, and the minimum; `None`: not measured yet.
    pub(crate) disk: Option<(u64, u64)>,
    pub(crate) segment_bytes: u64,
    pub(crate) has_failed: bool,
    pub(crate) unrepaired_bytes: u64,
    /// The parts of the broker whose disk reads fail.
    pub(crate) failing_readers: Vec<String>,
    pub(crate) queues_set_back: u64,
    pub(crate) truncated_files: u64,
    /// Messages in the broker's trash, by reason.
    pub(crate) trashed_conflicts: u64,
    pub(crate) trashed_deletions: u64,
    /// Messages that the trash reports as lost.
    pub(crate) lost_messages: u64,
    /// Moves of queues whose last attempt failed.
    pub(crate) failing_moves: u64,
    /// `None` if the operator has chosen the number of threads.
    pub(crate) cpus_and_shard_threads: Option<(u64, u64)>,
}

/// The settings that decide which failures an acknowledged message survives.
#[derive(Debug, Clone, Default)]
pub(crate) struct DurabilitySettings {
    pub(crate) is_async_master: bool,
    pub(crate) min_in_sync: usize,
    pub(crate) stores_under_replicated: bool,
    pub(crate) has_async_flush: bool,
    pub(crate) skips_unrepaired: bool,
    /// The broker is of 0.5.0, where a master without a `role` is an `async_master`.
    pub(crate) has_async_default: bool,
}

fn unread_expiries(metrics: &MetricsScrape) -> Vec<(String, UnreadExpiry)> {
    let entry = |it: &MetricSample, time_left, expired| {
        let topic = it.label("topic").to_owned();
        (it.label("consumer_group").to_owned(), UnreadExpiry { topic, time_left, expired })
    };
    let soon = metrics.samples("ringmq_consumer_expiry_seconds");
    let soon = soon.map(|it| entry(it, Duration::try_from_secs_f64(it.value).ok(), 0));
    let lost = metrics.samples("ringmq_consumer_expired_messages");
    soon.chain(lost.map(|it| entry(it, None, it.value as u64))).collect()
}

impl BrokerReportSummary {
    pub(super) fn from_report(report: &BrokerReport) -> BrokerReportSummary {
        let metrics = MetricsScrape::parse(&report.metrics);
        let sum = |name| metrics.sum(name) as u64;
        let trashed = |reason: &str| {
            let samples = metrics.samples("ringmq_trash_messages");
            samples.filter(|it| it.label("reason") == reason).map(|it| it.value).sum::<f64>() as u64
        };
        let seconds = |name| Duration::try_from_secs_f64(metrics.max(name)).unwrap_or_default();
        let setting = |key: &str| {
            let found = report.settings.iter().find(|setting| setting.key == key);
            found.map_or("", |setting| setting.value.as_str())
        };
        let expiry = Some(seconds("ringmq_certificate_expiry_seconds")).filter(|at| !at.is_zero());
        let disk = (sum("ringmq_disk_free_bytes"), sum("ringmq_disk_watermark_bytes"));
        let durability = DurabilitySettings {
            is_async_master: setting("role") == "async_master",
            min_in_sync: setting("min_in_sync").parse().unwrap_or(0),
            stores_under_replicated: setting("reject_under_replicated") == "false",
            has_async_flush: setting("flush") == "async",
            skips_unrepaired: setting("skip_unrepaired") == "true",
            has_async_default: metrics.samples(MIN_IN_SYNC_METRIC).next().is_none(),
        };
        let needs_slaves =
            setting("role") == "sync_master" || metrics.max(MIN_IN_SYNC_METRIC) > 1.0;
        let slow = metrics.samples("ringmq_slow_replica_write_seconds");
        let slow_replica = slow.max_by(|one, other| one.value.total_cmp(&other.value)).map(|it| {
            let slave = Some(it.label("replica")).filter(|number| *number != setting("broker_id"));
            let write_time = Duration::try_from_secs_f64(it.value).unwrap_or_default();
            (slave.and_then(|number| number.parse().ok()), write_time)
        });
        BrokerReportSummary {
            data_dir: setting("data_dir").to_owned(),
            rack: setting("rack").to_owned(),
            release: report.version.clone(),
            is_upgrade_finalized: report.is_finalized,
            awaited_peers: metrics
                .samples(PEER_WAIT_METRIC)
                .map(|it| it.label("peer").to_owned())
                .collect(),
            peer_wait_time: seconds(PEER_WAIT_METRIC),
            clock_ahead_ms: report.clock_ahead_ms,
            clock_error_ms: report.took_ms / 2,
            clock_jump: seconds("ringmq_clock_ahead_seconds"),
            certificate_expiry: expiry.and_then(|since| UNIX_EPOCH.checked_add(since)),
            retention: ringmq_units::parse_duration(setting("retention")).ok(),
            unread_expiries: unread_expiries(&metrics),
            min_in_sync: needs_slaves.then_some(durability.min_in_sync),
            slow_replica,
            durability,
            disk: Some(disk).filter(|disk| *disk != (0, 0)),
            segment_bytes: ringmq_units::parse_bytes(setting("segment_bytes")).unwrap_or(0),
            has_failed: sum("ringmq_shard_failed") > 0,
            unrepaired_bytes: sum("ringmq_unrepaired_bytes"),
            failing_readers: metrics
                .samples("ringmq_failing_readers")
                .filter(|it| it.value > 0.0)
                .map(|it| it.label("reader").to_owned())
                .collect(),
            queues_set_back: sum("ringmq_queues_set_back_total"),
            truncated_files: sum("ringmq_truncated_files"),
            trashed_conflicts: trashed("conflict"),
            trashed_deletions: trashed("deleted"),
            lost_messages: trashed("lost"),
            failing_moves: sum("ringmq_moves_failing"),
            cpus_and_shard_threads: (setting("cores") == "auto")
                .then(|| (sum("ringmq_cpus"), sum("ringmq_shard_threads"))),
        }
    }

    /// The free bytes, if the next segment of its log does not fit into them.
    pub(crate) fn free_bytes_if_full(&self) -> Option<u64> {
        self.disk.map(|(free, _)| free).filter(|free| *free < self.segment_bytes)
    }
}
