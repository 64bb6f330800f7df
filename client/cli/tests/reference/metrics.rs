//! `metrics.md`: the metrics that the servers have.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use ringmq_broker::control::{Kind, METRICS};
use ringmq_namesrv::{NameServer, NamesrvConfig};

const HEAD: &str = "\n| name | kind | what it is |\n|---|---|---|\n";

fn brokers() -> String {
    let rows = METRICS.iter().map(|metric| {
        let kind = match metric.kind {
            Kind::Counter => "counter",
            Kind::Gauge | Kind::Build => "gauge",
            Kind::Histogram => "histogram",
        };
        format!("| `{}` | {kind} | {} |\n", metric.name, metric.help)
    });
    rows.collect()
}

fn gateways() -> String {
    let rows = ringmq_gateway::METRICS.iter().map(|metric| {
        let (kind, ending) = if metric.is_counter { ("counter", "_total") } else { ("gauge", "") };
        format!("| `{}{ending}` | {kind} | {} |\n", metric.name, metric.help)
    });
    rows.collect()
}

/// Name servers have no list: a scrape says what there is.
fn name_servers() -> String {
    let folder = tempfile::tempdir().unwrap();
    let loopback = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0);
    let server = NameServer::start(NamesrvConfig {
        listen: loopback,
        http_listen: Some(loopback),
        controller: 1,
        data_dir: folder.path().join("names"),
        ..NamesrvConfig::default()
    });
    let server = server.unwrap();
    let mut stream = TcpStream::connect(server.http_address().unwrap()).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: t\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    server.stop().unwrap();
    let (mut rows, mut help) = (String::new(), "");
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
    let (brokers, names, gateways) = (brokers(), name_servers(), gateways());
    super::check(
        "metrics.md",
        &format!(
            "## Brokers\n{HEAD}{brokers}\n## Name servers\n{HEAD}{names}\n## Gateways\n{HEAD}{gateways}"
        ),
    );
}
