//! Tests the Prometheus alert rules with `promtool`.
#![allow(clippy::unwrap_used)] // A panic fails the test.

use ringmq_tests::cli::CommandOutput;
use ringmq_tests::remoting::start_gateway;
use ringmq_tests::server::{BrokerOptions, ServerProcess, binary};
use ringmq_tests::wait::eventually_ok;
use std::process::Command;

#[test]
fn each_alert_fires_and_resolves_with_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let rules =
        Command::new(binary("ringmq")).args(["generate", "prometheus-rules"]).output().unwrap();
    std::fs::write(dir.path().join("rules.yml"), rules.stdout).unwrap();
    std::fs::copy("tests/faults/alerts.yml", dir.path().join("alerts.yml")).unwrap();
    let mut promtool = Command::new("promtool");
    let output = promtool.current_dir(&dir).args(["test", "rules", "alerts.yml"]).output();
    let output = output.unwrap();
    let text = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
}

/// An alert on a metric that no server exports would never fire.
#[test]
fn alerts_use_the_metrics_that_servers_have() {
    let dir = tempfile::tempdir().unwrap();
    let data = format!("--data-dir={}", dir.path().join("names").display());
    let args = ["--listen=127.0.0.1:0", "--http-listen=127.0.0.1:0", "--controller=1", &data];
    let name_server = ServerProcess::start("names", "ringmq-namesrv", &args.map(str::to_owned));
    let mut options = BrokerOptions::new("broker-a", &dir.path().join("broker"));
    options.namesrv = vec![name_server.address()];
    let broker = options.start();
    let gateway = start_gateway(&name_server.address().to_string(), &["--http-listen=127.0.0.1:0"]);
    std::fs::create_dir(dir.path().join("store")).unwrap();
    let mut backup = Command::new(binary("ringmq"));
    backup.current_dir(&dir).args(["log", "copy", "broker", "file://./store", "--every=1h"]);
    backup.arg("--http-listen=127.0.0.1:0");
    let backup = ServerProcess::spawn("backup", backup).unwrap();
    let rules =
        Command::new(binary("ringmq")).args(["generate", "prometheus-rules"]).output().unwrap();
    let rules = String::from_utf8(rules.stdout).unwrap();
    let words = rules.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let metrics = words.filter(|word| word.starts_with("ringmq_"));
    let metrics: Vec<&str> = metrics.map(|word| word.trim_end_matches("_bucket")).collect();
    assert!(metrics.len() >= 14, "{metrics:?}");
    eventually_ok("all metrics are there", || {
        let text =
            [&broker, &name_server, &gateway].map(|server| server.http_get("/metrics").1).concat();
        let log = backup.log();
        let url = log.lines().find_map(|line| line.strip_prefix("metrics at ")).ok_or("no port")?;
        let text = text
            + &CommandOutput::capture(Command::new("curl").args(["--noproxy", "*", url])).stdout;
        // Look for the TYPE line: some metrics have no sample until a consumer group exists.
        let missing = |metric: &&&str| !text.contains(&format!("# TYPE {metric} "));
        metrics.iter().find(missing).map_or(Ok(()), |missing| Err((*missing).to_owned()))
    });
}
