//! `metrics.md`: the metrics that the servers have.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use ringmq_broker::control::{METRICS, MetricKind};
use ringmq_namesrv::{NameServer, NamesrvConfig};

const TABLE_HEADER: &str = "\n| name | kind | what it is |\n|---|---|---|\n";

fn broker_metric_rows() -> String {
    let rows = METRICS.iter().map(|metric| {
        let kind = match metric.kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge | MetricKind::BuildInfo => "gauge",
            MetricKind::Histogram => "histogram",
        };
        format!("| `{}` | {kind} | {} |\n", metric.name, metric.help)
    });
    rows.collect()
}

fn gateway_metric_rows() -> String {
    let rows = ringmq_gateway::METRICS.iter().map(|metric| {
        let (kind, suffix) = if metric.is_counter { ("counter", "_total") } else { ("gauge", "") };
        format!("| `{}{suffix}` | {kind} | {} |\n", metric.name, metric.help)
    });
    rows.collect()
}

/// Name servers have no static list of metrics, so this scrapes a running one.
fn namesrv_metric_rows() -> String {
    let dir = tempfile::tempdir().unwrap();
    let loopback = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0);
    let server = NameServer::start(NamesrvConfig {
        listen: loopback,
        http_listen: Some(loopback),
        controller: 1,
        data_dir: Some(dir.path().join("names")),
        ..NamesrvConfig::default()
    });
    let server = server.unwrap();
    let mut stream = TcpStream::connect(server.http_address().unwrap()).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: t\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    server.stop().unwrap();
    let mut rows = String::new();
    let mut help = "";
    for line in text.lines() {
        if let Some((_, text)) = line.strip_prefix("# HELP ").and_then(|line| line.split_once(' '))
        {
            help = text;
        } else if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|line| line.split_once(' '))
        {
            rows.push_str(&format!("| `{name}` | {kind} | {help} |\n"));
        }
    }
    rows
}

#[test]
fn the_page_lists_every_metric() {
    let brokers = broker_metric_rows();
    let names = namesrv_metric_rows();
    let gateways = gateway_metric_rows();
    super::assert_page_is_up_to_date(
        "metrics.md",
        &format!(
            "## Brokers\n{TABLE_HEADER}{brokers}\n## Name servers\n{TABLE_HEADER}{names}\n## Gateways\n{TABLE_HEADER}{gateways}"
        ),
    );
}
