//! What findings need of a broker's report: its settings, metrics and clock. Slaves report too.

use crate::figures::Figures;
use ringmq::BrokerReport;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const PEER_WAIT: &str = "ringmq_peer_wait_seconds";

/// The part of a report that is kept. The whole grows with the number of topics and groups.
#[derive(Debug, Clone, Default)]
pub struct Upkeep {
    /// Its data directory, on its own host.
    pub data_dir: String,
    pub(crate) release: String,
    pub(crate) is_finalized: Option<bool>,
    /// The brokers that keep it from being caught up, and for how long it has not been.
    pub(crate) awaited: Vec<String>,
    pub(crate) waited: Duration,
    /// How far its clock is ahead of the one here; negative: behind.
    pub(crate) clock_ahead_ms: i64,
    /// The largest error of `clock_ahead_ms`.
    pub(crate) clock_error_ms: u64,
    /// How far its clock is ahead of the time that retention uses.
    pub(crate) clock_jump: Duration,
    pub(crate) certificate_ends: Option<SystemTime>,
    /// How long it keeps messages of topics that say nothing else.
    pub(crate) retention: Option<Duration>,
    /// Replicas that it needs in sync, itself included, if it waits for them.
    pub(crate) min_in_sync: Option<usize>,
    /// Free bytes on its disk, and the minimum; `None`: not measured yet.
    pub(crate) disk: Option<(u64, u64)>,
    pub(crate) segment_bytes: u64,
    pub(crate) has_failed: bool,
    pub(crate) unrepaired_bytes: u64,
    pub(crate) queues_set_back: u64,
    pub(crate) truncated_files: u64,
    /// Messages in its trash, by reason.
    pub(crate) trashed_conflicts: u64,
    pub(crate) trashed_deletions: u64,
    /// Moves of queues whose last attempt failed.
    pub(crate) failing_moves: u64,
}

/// The release of a broker. Brokers of 0.2.0 call themselves 0.1.0, and those of 0.1.0 give no report.
pub fn release_of(report: &BrokerReport) -> &str {
    if report.version == "0.1.0" { "0.2.0" } else { &report.version }
}

impl Upkeep {
    pub(super) fn read(report: &BrokerReport) -> Upkeep {
        let figures = Figures::read(&report.metrics);
        let sum = |name| figures.sum(name) as u64;
        let trashed = |reason: &str| {
            let samples = figures.all("ringmq_trash_messages");
            samples.filter(|it| it.label("reason") == reason).map(|it| it.value).sum::<f64>() as u64
        };
        let seconds = |name| Duration::try_from_secs_f64(figures.max(name)).unwrap_or_default();
        let setting = |key: &str| {
            let found = report.settings.iter().find(|setting| setting.key == key);
            found.map_or("", |setting| setting.value.as_str())
        };
        let expiry = Some(seconds("ringmq_certificate_expiry_seconds")).filter(|at| !at.is_zero());
        let disk = (sum("ringmq_disk_free_bytes"), sum("ringmq_disk_watermark_bytes"));
        let waits = setting("role") == "sync_master";
        Upkeep {
            data_dir: setting("data_dir").to_owned(),
            release: release_of(report).to_owned(),
            is_finalized: report.is_finalized,
            awaited: figures.all(PEER_WAIT).map(|it| it.label("peer").to_owned()).collect(),
            waited: seconds(PEER_WAIT),
            clock_ahead_ms: report.clock_ahead_ms,
            clock_error_ms: report.took_ms / 2,
            clock_jump: seconds("ringmq_clock_ahead_seconds"),
            certificate_ends: expiry.and_then(|since| UNIX_EPOCH.checked_add(since)),
            retention: ringmq_units::duration(setting("retention")).ok(),
            min_in_sync: setting("min_in_sync").parse().ok().filter(|_| waits),
            disk: Some(disk).filter(|disk| *disk != (0, 0)),
            segment_bytes: ringmq_units::bytes(setting("segment_bytes")).unwrap_or(0),
            has_failed: sum("ringmq_shard_failed") > 0,
            unrepaired_bytes: sum("ringmq_unrepaired_bytes"),
            queues_set_back: sum("ringmq_queues_set_back_total"),
            truncated_files: sum("ringmq_truncated_files"),
            trashed_conflicts: trashed("conflict"),
            trashed_deletions: trashed("deleted"),
            failing_moves: sum("ringmq_moves_failing"),
        }
    }

    /// The free bytes, if the next segment of its log does not fit into them.
    pub(crate) fn too_little_space(&self) -> Option<u64> {
        self.disk.map(|(free, _)| free).filter(|free| *free < self.segment_bytes)
    }
}
