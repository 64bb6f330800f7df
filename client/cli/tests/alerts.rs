//! The Prometheus alerts agree with `doctor` and the dashboard.

use ringmq_inspect::findings::Kind;
use ringmq_inspect::thresholds::{
    CERTIFICATE_LEFT, CLOCK_JUMP, GROUP_FAILURES, GROUP_LAG, SLAVE_LAG, WATERMARKS_FREE,
};

const ALERTS: &str = include_str!("../assets/alerts.yml");

/// The first line of the expression of a kind's alert.
fn expression(kind: Kind) -> &'static str {
    let name = kind.alert().expect("it has an alert");
    let (_, rule) = ALERTS.split_once(&format!("- alert: {name}\n")).expect(name);
    rule.lines().next().and_then(|line| line.trim().strip_prefix("expr: ")).expect(name)
}

#[test]
fn alerts_have_the_thresholds_of_the_findings() {
    let days = CERTIFICATE_LEFT.as_secs_f64() / 86_400.0;
    for (kind, end) in [
        (Kind::DiskSpace, format!("< {WATERMARKS_FREE} * ringmq_disk_watermark_bytes")),
        (Kind::GroupLag, format!("(ringmq_consumer_lag_seconds) > {}", GROUP_LAG.as_secs())),
        (Kind::GroupFailing, format!("/ 2) >= {GROUP_FAILURES}")),
        (Kind::SlaveBehind, format!("(ringmq_replica_lag_seconds) > {}", SLAVE_LAG.as_secs())),
        (Kind::ClockJump, format!("(ringmq_clock_ahead_seconds) > {}", CLOCK_JUMP.as_secs())),
        (Kind::Certificate, format!("- time() < {days} * 86400")),
        (Kind::ShardFailed, "> 0".to_owned()),
        (Kind::RejectsMessages, "> 0".to_owned()),
        (Kind::Corruption, "> 0".to_owned()),
        (Kind::BrokerOffline, "> 0".to_owned()),
        (Kind::UnderReplicated, "> 0".to_owned()),
        (Kind::DeadLetters, "> 0".to_owned()),
        (Kind::NoQuorum, "== 0".to_owned()),
    ] {
        assert!(expression(kind).ends_with(&end), "{}: not {end}", expression(kind));
    }
}
