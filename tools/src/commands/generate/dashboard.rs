//! A dashboard for Grafana: one row for each question of an operator.

use serde_json::{Value, json};

/// Three panels fit in a row.
const PANEL_WIDTH: usize = 8;
const PANEL_HEIGHT: usize = 7;

/// A graph: its title, its unit, and queries with their legends.
struct GrafanaPanel(&'static str, &'static str, &'static [(&'static str, &'static str)]);

const PANELS: &[GrafanaPanel] = &[
    GrafanaPanel(
        "Messages in",
        "ops",
        &[("sum by (node_id) (rate(rocketmq_messages_in_total[$__rate_interval]))", "{{node_id}}")],
    ),
    GrafanaPanel(
        "Messages out",
        "ops",
        &[(
            "sum by (node_id) (rate(rocketmq_messages_out_total[$__rate_interval]))",
            "{{node_id}}",
        )],
    ),
    GrafanaPanel(
        "Bytes in and out",
        "Bps",
        &[
            ("sum(rate(rocketmq_throughput_in_total[$__rate_interval]))", "in"),
            ("sum(rate(rocketmq_throughput_out_total[$__rate_interval]))", "out"),
        ],
    ),
    GrafanaPanel(
        "Acknowledgement latency",
        "s",
        &[
            (
                "histogram_quantile(0.5, sum by (le) (rate(ringmq_append_seconds_bucket[$__rate_interval])))",
                "half",
            ),
            (
                "histogram_quantile(0.99, sum by (le) (rate(ringmq_append_seconds_bucket[$__rate_interval])))",
                "99 %",
            ),
        ],
    ),
    GrafanaPanel(
        "Flush latency",
        "s",
        &[
            (
                "histogram_quantile(0.5, sum by (le) (rate(ringmq_flush_seconds_bucket[$__rate_interval])))",
                "half",
            ),
            (
                "histogram_quantile(0.99, sum by (le) (rate(ringmq_flush_seconds_bucket[$__rate_interval])))",
                "99 %",
            ),
        ],
    ),
    GrafanaPanel(
        "Rejected requests",
        "ops",
        &[(
            "sum by (node_id) (rate(ringmq_requests_refused_total[$__rate_interval]))",
            "{{node_id}}",
        )],
    ),
    GrafanaPanel(
        "Consumer lag, in messages",
        "short",
        &[(
            "topk(10, sum by (consumer_group) (rocketmq_consumer_lag_messages))",
            "{{consumer_group}}",
        )],
    ),
    GrafanaPanel(
        "Consumer lag, in time",
        "s",
        &[(
            "topk(10, max by (consumer_group) (ringmq_consumer_lag_seconds))",
            "{{consumer_group}}",
        )],
    ),
    GrafanaPanel(
        "Failed messages",
        "ops",
        &[
            ("sum(rate(ringmq_retries_total[$__rate_interval]))", "retried"),
            ("sum(rate(ringmq_dead_letters_total[$__rate_interval]))", "dead letters"),
        ],
    ),
    GrafanaPanel(
        "Free disk space and its minimum",
        "bytes",
        &[
            ("ringmq_disk_free_bytes", "{{node_id}}"),
            ("ringmq_disk_watermark_bytes", "{{node_id}}: minimum free space"),
        ],
    ),
    GrafanaPanel(
        "Replication lag",
        "bytes",
        &[("max by (node_id) (ringmq_replica_lag_bytes)", "{{node_id}}")],
    ),
    GrafanaPanel("Connections", "short", &[("ringmq_connections", "{{node_id}}")]),
];

/// Returns the dashboard, for `Import` in Grafana.
pub(super) fn json() -> Value {
    let source = json!({ "type": "prometheus", "uid": "${source}" });
    let panels = PANELS.iter().enumerate().map(|(index, GrafanaPanel(title, unit, queries))| {
        let targets = queries.iter().enumerate().map(|(query, (expression, legend))| {
            let name = char::from(b'A' + query as u8).to_string();
            json!({ "refId": name, "expr": expression, "legendFormat": legend, "datasource": source })
        });
        json!({
            "id": index + 1,
            "type": "timeseries",
            "title": title,
            "datasource": source,
            "gridPos": { "x": index * PANEL_WIDTH % 24, "y": index * PANEL_WIDTH / 24 * PANEL_HEIGHT, "w": PANEL_WIDTH, "h": PANEL_HEIGHT },
            "fieldConfig": { "defaults": { "unit": unit, "min": 0 }, "overrides": [] },
            "targets": targets.collect::<Vec<_>>(),
        })
    });
    json!({
        "title": "RingMQ",
        "uid": "ringmq",
        "schemaVersion": 39,
        "refresh": "10s",
        "time": { "from": "now-1h", "to": "now" },
        "templating": { "list": [{
            "name": "source", "label": "Prometheus", "type": "datasource", "query": "prometheus",
        }] },
        "panels": panels.collect::<Vec<_>>(),
    })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use ringmq_broker::control::METRICS;

    #[test]
    fn every_query_is_about_metrics_that_brokers_have() {
        for (expression, _) in PANELS.iter().flat_map(|panel| panel.2) {
            let words = expression.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let names =
                words.filter(|word| word.starts_with("ringmq_") || word.starts_with("rocketmq_"));
            let names: Vec<&str> = names.map(|name| name.trim_end_matches("_bucket")).collect();
            assert_eq!(names.len(), 1, "{expression}");
            assert!(METRICS.iter().any(|metric| metric.name == names[0]), "{expression}");
        }
        let text = json().to_string();
        assert!(text.contains("timeseries") && json()["panels"].as_array().unwrap().len() > 10);
    }
}
