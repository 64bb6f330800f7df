//! What of a broker changes slowly: its clock, its certificate, and how long it keeps messages. It is
//! asked once a minute.

use ringmq::{Admin, BrokerReport, BrokerStatus};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Pause between two questions.
const PAUSE: Duration = Duration::from_secs(60);
/// The answer may take this long. Everything else of the broker does not wait for it.
const PATIENCE: Duration = Duration::from_secs(1);
/// Clocks that differ by less are right.
const CLOCKS_MS: i64 = 1_000;
const CERTIFICATE: &str = "ringmq_certificate_expiry_seconds";

/// See the module.
#[derive(Debug, Clone, Copy, Default)]
pub struct Upkeep {
    at: Option<Instant>,
    /// How far its clock is ahead of the one here; negative: behind. With the largest error.
    clock_ms: Option<(i64, i64)>,
    /// When its certificate expires.
    pub certificate_ends: Option<SystemTime>,
    /// How long it keeps messages of topics that say nothing else.
    pub retention: Option<Duration>,
}

impl Upkeep {
    /// Returns what was known before, if that is new enough. A broker that does not answer is asked
    /// again in time.
    pub(super) async fn ask(admin: &Admin, broker: &BrokerStatus, before: Upkeep) -> Upkeep {
        if before.at.is_some_and(|at| at.elapsed() < PAUSE) {
            return before;
        }
        let at = Some(Instant::now());
        match tokio::time::timeout(PATIENCE, admin.broker_report(broker)).await {
            Ok(Ok(report)) => Upkeep { at, ..Upkeep::read(&report) },
            _ => Upkeep { at, ..before },
        }
    }

    fn read(report: &BrokerReport) -> Upkeep {
        let expiry = report.metrics.lines().find_map(|line| line.strip_prefix(CERTIFICATE));
        let expiry = expiry.and_then(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok());
        let expiry = expiry.filter(|seconds| *seconds > 0.0);
        let expiry = expiry.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
        let retention = report.settings.iter().find(|setting| setting.key == "retention");
        let error_ms = i64::try_from(report.took_ms / 2 + 1).unwrap_or(i64::MAX);
        Upkeep {
            at: None,
            clock_ms: Some((report.clock_ahead_ms, error_ms)),
            certificate_ends: expiry.and_then(|since| UNIX_EPOCH.checked_add(since)),
            retention: retention.and_then(|kept| ringmq_units::duration(&kept.value).ok()),
        }
    }
}

/// The brokers whose clocks differ most, and by how much at least. `None`: all are right.
pub fn clocks<'a>(
    brokers: impl IntoIterator<Item = (&'a str, Upkeep)>,
) -> Option<(&'a str, &'a str, Duration)> {
    let known = brokers.into_iter().filter_map(|(name, upkeep)| Some((name, upkeep.clock_ms?)));
    let known: Vec<(&str, (i64, i64))> = known.collect();
    // One is behind by at least this, and another one ahead.
    let (behind, least) =
        known.iter().map(|(name, (ms, error))| (*name, ms + error)).min_by_key(|c| c.1)?;
    let (ahead, most) =
        known.iter().map(|(name, (ms, error))| (*name, ms - error)).max_by_key(|c| c.1)?;
    let differ_ms = u64::try_from(most - least).ok().filter(|_| most - least > CLOCKS_MS)?;
    Some((ahead, behind, Duration::from_millis(differ_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_differ_only_by_more_than_the_questions_took() {
        let clock = |ms, error| Upkeep { clock_ms: Some((ms, error)), ..Upkeep::default() };
        let brokers = [("a", clock(0, 10)), ("b", clock(4_020, 10)), ("c", Upkeep::default())];
        assert_eq!(clocks(brokers), Some(("b", "a", Duration::from_secs(4))));
        assert_eq!(clocks([("a", clock(0, 10)), ("b", clock(4_000, 3_000))]), None);
        assert_eq!(clocks([("a", clock(9_000, 1))]), None, "it is the clock here");
        assert_eq!(clocks([]), None);
    }
}
