//! Tests of the operator's commands `doctor`, `top`, `config` and `bundle`.

use std::collections::BTreeMap;
use std::io::Read as _;

use rustix::process::Signal;
use serde_json::Value;

use crate::dev::{DevCluster, parse_json, temp_dir};

/// A message body that must not appear in any report.
const BODY: &str = "the body of a message";

/// The findings of `doctor` that need action, except those about the host that runs the test.
fn cluster_findings(dev: &DevCluster) -> Vec<String> {
    let output = dev.run(&["doctor", "-o", "json"]);
    let document = parse_json(&String::from_utf8(output.stdout).expect("text"));
    let all = document["doctor"]["findings"].as_array().expect("a list").clone();
    let needs_action = |finding: &&Value| finding["urgency"] != "note";
    let actionable = all.iter().filter(needs_action);
    assert_eq!(output.status.code(), Some(i32::from(actionable.clone().count() > 0)));
    actionable.filter(|finding| finding["subject"] != "this host").map(Value::to_string).collect()
}

#[test]
fn an_operator_sees_load_and_settings_and_reports_without_messages() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    dev.run_ok(&["topic", "create", "orders", "--queues", "2"]);
    dev.produce_lines("orders", &format!("{BODY}\n").repeat(10), &[]);
    dev.run_ok(&["topic", "consume", "orders", "--group", "billing", "--from", "first"]);
    assert_eq!(cluster_findings(&dev), [""; 0]);

    let top = parse_json(&dev.run_ok(&["top", "--once", "--every", "100ms", "-o", "json"]));
    let topics = top["top"]["topics"].as_array().expect("a list");
    let orders = topics.iter().find(|row| row["topic"] == "orders").expect("the topic is there");
    assert_eq!(orders["messages"], 10);
    assert!(!top["top"]["shards"].as_array().expect("a list").is_empty());
    let text = dev.run_ok(&["top", "--once", "--every", "100ms"]);
    assert!(text.contains("TOPIC") && text.contains("GROUP") && text.contains("SHARD"), "{text}");

    let bundle = directory.path().join("report.tar.gz");
    let log = directory.path().join("broker.log");
    std::fs::write(&log, "one\ntwo\n").expect("it can be written");
    let file = bundle.to_str().expect("text");
    let log = log.to_str().expect("text");
    let listed = dev.run_ok(&["bundle", "--file", file, "--log", log]);
    assert_eq!(dev.exit_code(&["bundle", "--file", file]), Some(1), "no file is replaced");
    let parts = unpack_bundle(&bundle);
    for part in
        ["status.json", "doctor.json", "host.json", "settings.toml", "metrics.txt", "broker.log"]
    {
        assert!(parts.keys().any(|name| name.ends_with(part)) && listed.contains(part), "{part}");
    }
    assert!(parts.values().all(|text| !text.contains(BODY)));
    dev.stop(Signal::INT);
}

fn unpack_bundle(bundle: &std::path::Path) -> BTreeMap<String, String> {
    let file = std::fs::File::open(bundle).expect("the file is there");
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(file));
    let entries = archive.entries().expect("an archive").map(|entry| {
        let mut entry = entry.expect("whole");
        let mut text = String::new();
        entry.read_to_string(&mut text).expect("text");
        (entry.path().expect("a path").display().to_string(), text)
    });
    entries.collect()
}

#[test]
fn a_changed_setting_applies_at_once_and_survives_a_restart() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    let value = |dev: &DevCluster, key: &str| {
        let shown = parse_json(&dev.run_ok(&["config", "show", "broker-a", key, "-o", "json"]));
        let setting = &shown["settings"][0];
        let text = |name: &str| setting[name].as_str().unwrap_or_default().to_owned();
        (text("value"), text("source"))
    };
    assert_eq!(value(&dev, "max-topics"), ("100000".to_owned(), "default".to_owned()));
    let stdout = dev.run_ok(&["config", "set", "broker-a", "max_topics=1", "--dry-run"]);
    assert!(stdout.contains("100000"), "{stdout}");
    assert_eq!(value(&dev, "max_topics").0, "100000", "a dry run changes nothing");
    dev.run_ok(&["config", "set", "broker-a", "max_topics=1", "retention=24h"]);
    dev.run_ok(&["topic", "create", "one"]);
    assert_eq!(dev.exit_code(&["topic", "create", "two"]), Some(1), "the new limit holds at once");
    for (wrong, reason) in [
        ("port=1", "max_topics"),
        ("max_topics=x", "not a number"),
        ("x=1", "no setting"),
        ("retention=24", "24h"),
    ] {
        let output = dev.run(&["config", "set", "broker-a", wrong]);
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.code() == Some(1) && text.contains(reason), "{wrong}: {text}");
    }
    let much_less = ["config", "set", "broker-a", "retention=10m"];
    assert_eq!(
        dev.exit_code(&much_less),
        Some(2),
        "it deletes messages, and nobody can confirm that"
    );
    assert_eq!(value(&dev, "retention").0, "1d");
    dev.run_ok(&[&much_less[..], &["--yes"]].concat());
    assert_eq!(dev.exit_code(&["config", "show", "nobody"]), Some(3));
    assert_eq!(dev.exit_code(&["config", "show", "broker-a", "x"]), Some(3));
    dev.stop(Signal::INT);

    let dev = DevCluster::start(directory.path());
    let (topics, source) = value(&dev, "max_topics");
    assert!(topics == "1" && source.ends_with("config-set.toml"), "{source}");
    let set = dev.run_ok(&["config", "show", "broker-a", "--set"]);
    assert!(set.contains("retention") && !set.contains("idle_timeout"), "{set}");
    dev.run_ok(&["config", "set", "broker-a", "max_topics=default"]);
    dev.run_ok(&["topic", "create", "two"]);
    assert_eq!(value(&dev, "max_topics"), ("100000".to_owned(), "default".to_owned()));
    dev.stop(Signal::INT);
}
