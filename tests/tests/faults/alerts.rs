//! Tests the Prometheus alert rules with `promtool`.

use ringmq_test_kit::{CliCommand, Cluster, CommandOutput, eventually_ok, run_checked};
use std::process::Command;

#[test]
fn each_alert_fires_and_resolves_with_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let rules = CliCommand::new("generate prometheus-rules").succeeds();
    std::fs::write(dir.path().join("rules.yml"), rules).unwrap();
    std::fs::copy("tests/faults/alerts.yml", dir.path().join("alerts.yml")).unwrap();
    run_checked(Command::new("promtool").current_dir(&dir).args(["test", "rules", "alerts.yml"]));
}

/// An alert on a metric that no server exports would never fire.
#[test]
fn alerts_use_the_metrics_that_servers_have() {
    let http = ["--http-listen=127.0.0.1:0"];
    let cluster = Cluster::builder().name_servers(1).controller().name_server_flags(&http);
    let cluster = cluster.broker("broker-a").gateway().gateway_flags(&http).start();
    std::fs::create_dir(cluster.directory().join("store")).unwrap();
    let backup = CliCommand::new("log copy").arg(cluster.first_broker().directory());
    let backup = backup.args(["file://./store", "--every=1h"]).args(http);
    let backup = backup.current_dir(cluster.directory()).spawn();
    let rules = CliCommand::new("generate prometheus-rules").succeeds();
    let words = rules.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let metrics = words.filter(|word| word.starts_with("ringmq_"));
    let metrics: Vec<&str> = metrics.map(|word| word.trim_end_matches("_bucket")).collect();
    assert!(metrics.len() >= 14, "{metrics:?}");
    eventually_ok("all metrics are there", || {
        let text: String = cluster.servers().map(|server| server.http_get("/metrics").1).collect();
        let log = backup.log();
        let url = log.lines().find_map(|line| line.strip_prefix("metrics at ")).ok_or("no port")?;
        let text = text
            + &CommandOutput::capture(Command::new("curl").args(["--noproxy", "*", url])).stdout;
        // Look for the TYPE line: some metrics have no sample until a consumer group exists.
        let missing = |metric: &&&str| !text.contains(&format!("# TYPE {metric} "));
        metrics.iter().find(missing).map_or(Ok(()), |missing| Err((*missing).to_owned()))
    });
}
