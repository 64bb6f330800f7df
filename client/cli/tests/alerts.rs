//! The Prometheus alerts agree with `doctor` and the dashboard.

use ringmq_inspect::thresholds::*;

#[test]
fn the_alerts_have_the_same() {
    let alerts = include_str!("../assets/alerts.yml");
    for expression in [
        format!("ringmq_disk_free_bytes < {WATERMARKS_FREE} * ringmq_disk_watermark_bytes"),
        format!("(ringmq_consumer_lag_seconds) > {GROUP_LATE_S}\n"),
        format!("- time() < {CERTIFICATE_DAYS} * 86400\n"),
        format!("(ringmq_replica_lag_seconds) > {SLAVE_BEHIND_S}\n"),
    ] {
        assert!(alerts.contains(&expression), "{expression}");
    }
}
