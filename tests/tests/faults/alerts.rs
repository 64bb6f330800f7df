//! The alerts for Prometheus, with its own tool.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_tests::cli::Ran;
use ringmq_tests::remoting::gateway;
use ringmq_tests::server::{BrokerOptions, Process, binary};
use ringmq_tests::wait::eventually_ok;
use std::process::Command;

#[test]
fn each_alert_comes_and_ends_with_its_cause() {
    let folder = tempfile::tempdir().unwrap();
    let rules =
        Command::new(binary("ringmq")).args(["generate", "prometheus-rules"]).output().unwrap();
    std::fs::write(folder.path().join("rules.yml"), rules.stdout).unwrap();
    std::fs::copy("tests/faults/alerts.yml", folder.path().join("alerts.yml")).unwrap();
    let mut promtool = Command::new("promtool");
    let tested = promtool.current_dir(&folder).args(["test", "rules", "alerts.yml"]).output();
    let tested = tested.unwrap();
    let said = [tested.stdout, tested.stderr].concat();
    assert!(tested.status.success(), "{}", String::from_utf8_lossy(&said));
}

/// An alert for a metric that nobody has never comes.
#[test]
fn alerts_use_the_metrics_that_servers_have() {
    let folder = tempfile::tempdir().unwrap();
    let data = format!("--data-dir={}", folder.path().join("names").display());
    let args = ["--listen=127.0.0.1:0", "--http-listen=127.0.0.1:0", "--controller=1", &data];
    let names = Process::start("names", "ringmq-namesrv", &args.map(str::to_owned));
    let mut options = BrokerOptions::new("broker-a", &folder.path().join("broker"));
    options.namesrv = vec![names.address()];
    let broker = options.start();
    let gateway = gateway(&names.address().to_string(), &["--http-listen=127.0.0.1:0"]);
    let mut backup = Command::new(binary("ringmq"));
    backup.current_dir(&folder).args(["log", "copy", "broker", "file://./store", "--every=1h"]);
    backup.arg("--http-listen=127.0.0.1:0");
    let backup = Process::spawn("backup", backup).unwrap();
    let rules =
        Command::new(binary("ringmq")).args(["generate", "prometheus-rules"]).output().unwrap();
    let rules = String::from_utf8(rules.stdout).unwrap();
    let words = rules.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let metrics = words.filter(|word| word.starts_with("ringmq_"));
    let metrics: Vec<&str> = metrics.map(|word| word.trim_end_matches("_bucket")).collect();
    assert!(metrics.len() >= 14, "{metrics:?}");
    eventually_ok("all metrics are there", || {
        let text = [&broker, &names, &gateway].map(|server| server.http("/metrics").1).concat();
        let log = backup.log();
        let url = log.lines().find_map(|line| line.strip_prefix("metrics at ")).ok_or("no port")?;
        let text = text + &Ran::of(Command::new("curl").args(["--noproxy", "*", url])).out;
        // Some have no sample before there are groups.
        let missing = |metric: &&&str| !text.contains(&format!("# TYPE {metric} "));
        metrics.iter().find(missing).map_or(Ok(()), |missing| Err((*missing).to_owned()))
    });
}
