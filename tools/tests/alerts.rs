//! The Prometheus alerts agree with `doctor` and the dashboard.

use ringmq_inspect::findings::FindingKind;
use ringmq_inspect::thresholds::{
    CERTIFICATE_EXPIRY_WARNING, CLOCK_JUMP, FAILING_GROUP_MIN_FAILURES, GROUP_LAG, MIN_FREE_FACTOR,
    SLAVE_LAG,
};

const ALERTS: &str = include_str!("../assets/alerts.yml");

/// The first line of the expression of a kind's alert.
fn alert_expression(kind: FindingKind) -> &'static str {
    let name = kind.prometheus_alert_name().expect("it has an alert");
    let (_, rule) = ALERTS.split_once(&format!("- alert: {name}\n")).expect(name);
    rule.lines().next().and_then(|line| line.trim().strip_prefix("expr: ")).expect(name)
}

#[test]
fn alerts_have_the_thresholds_of_the_findings() {
    let days = CERTIFICATE_EXPIRY_WARNING.as_secs_f64() / 86_400.0;
    for (kind, end) in [
        (FindingKind::DiskSpace, format!("< {MIN_FREE_FACTOR} * ringmq_disk_watermark_bytes")),
        (FindingKind::GroupLag, format!("(ringmq_consumer_lag_seconds) > {}", GROUP_LAG.as_secs())),
        (FindingKind::GroupFailing, format!("/ 2) >= {FAILING_GROUP_MIN_FAILURES}")),
        (
            FindingKind::SlaveBehind,
            format!("unless ringmq_is_learner == 1) > {}", SLAVE_LAG.as_secs()),
        ),
        (
            FindingKind::LearnerBehind,
            format!("and ringmq_is_learner == 1) > {}", SLAVE_LAG.as_secs()),
        ),
        (
            FindingKind::ClockJump,
            format!("(ringmq_clock_ahead_seconds) > {}", CLOCK_JUMP.as_secs()),
        ),
        (FindingKind::Certificate, format!("- time() < {days} * 86400")),
        (FindingKind::ShardFailed, "> 0".to_owned()),
        (FindingKind::RejectsMessages, "> 0".to_owned()),
        (FindingKind::Corruption, "> 0".to_owned()),
        (FindingKind::BrokerOffline, "> 0".to_owned()),
        (FindingKind::UnderReplicated, "> 0".to_owned()),
        (FindingKind::UnreadExpire, "> 0".to_owned()),
        (FindingKind::DeadLetters, "> 0".to_owned()),
        (FindingKind::NoQuorum, "== 0".to_owned()),
    ] {
        assert!(alert_expression(kind).ends_with(&end), "{}: not {end}", alert_expression(kind));
    }
}
