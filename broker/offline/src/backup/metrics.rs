//! What a continuous backup reports on its HTTP port.

use std::fmt::{self, Write as _};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use indicatif::ProgressBar;
use ringmq_service::http::StatusReporter;

use super::writer::CLOCK_SKEW_MS_MAX;
use crate::report::epoch_ms;

/// The age of the newest restore point, and the counts of uploads and failures.
#[derive(Debug)]
pub struct BackupMetrics {
    interval: Duration,
    /// Time up to which the newest restore point is complete; 0: no point is known.
    pub(super) newest_restore_point_ms: AtomicU64,
    /// The data time of the newest restore point; 0: it is unknown.
    pub(super) data_time_ms: AtomicU64,
    /// Counts uploaded bytes, even while the bar is hidden.
    pub(super) uploaded_bytes: ProgressBar,
    failures: AtomicU64,
}

impl BackupMetrics {
    pub(super) fn new(interval: Duration, uploaded_bytes: ProgressBar) -> BackupMetrics {
        let (newest_restore_point_ms, data_time_ms, failures) = Default::default();
        BackupMetrics { interval, newest_restore_point_ms, data_time_ms, uploaded_bytes, failures }
    }

    /// Counts a round or a deletion that has failed.
    pub fn count_failure(&self) {
        self.failures.fetch_add(1, Relaxed);
    }
}

impl StatusReporter for BackupMetrics {
    fn metrics(&self) -> Result<String, fmt::Error> {
        let now_ms = epoch_ms(SystemTime::now());
        let age = |time_ms: &AtomicU64| match time_ms.load(Relaxed) {
            // A time in the future says nothing of the age.
            ms if ms == 0 || ms > now_ms + CLOCK_SKEW_MS_MAX => "+Inf".to_owned(),
            ms => (now_ms.saturating_sub(ms) as f64 / 1e3).to_string(),
        };
        let mut text = String::new();
        let mut add = |name: &str, help: &str, value: &dyn fmt::Display| {
            let (family, kind) =
                name.strip_suffix("_total").map_or((name, "gauge"), |family| (family, "counter"));
            writeln!(text, "# HELP {family} {help}\n# TYPE {family} {kind}\n{name} {value}")
        };
        add(
            "ringmq_backup_age_seconds",
            "Age of the newest restore point.",
            &age(&self.newest_restore_point_ms),
        )?;
        add(
            "ringmq_backup_data_age_seconds",
            "Age of the data in the newest restore point.",
            &age(&self.data_time_ms),
        )?;
        add("ringmq_backup_interval_seconds", "Value of --every.", &self.interval.as_secs_f64())?;
        add(
            "ringmq_backup_uploaded_bytes_total",
            "Bytes uploaded.",
            &self.uploaded_bytes.position(),
        )?;
        let failures = self.failures.load(Relaxed);
        add("ringmq_backup_failures_total", "Rounds and deletions that failed.", &failures)?;
        Ok(text + "# EOF\n")
    }

    fn readiness(&self) -> Result<String, String> {
        match self.newest_restore_point_ms.load(Relaxed) {
            0 => Err("no restore point is known".to_owned()),
            _ => Ok("ready".to_owned()),
        }
    }
}
