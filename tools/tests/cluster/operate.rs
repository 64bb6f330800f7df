//! Tests of the operator's commands `doctor`, `top`, `config` and `bundle`.

use std::collections::BTreeMap;
use std::io::Read as _;

use ringmq_test_kit::Cluster;
use serde_json::Value;

use crate::support::{VersionedJson as _, parse_json, start_cluster, start_cluster_with_topic};

/// A message body that must not appear in any report.
const BODY: &str = "the body of a message";

/// The findings of `doctor` that need action, except those about the host that runs the test.
fn cluster_findings(cluster: &Cluster) -> Vec<String> {
    let output = cluster.cli("doctor -o json").output();
    let document = parse_json(&output.stdout);
    let all = document["doctor"]["findings"].as_array().expect("a list").clone();
    let needs_action = |finding: &&Value| finding["urgency"] != "note";
    let actionable = all.iter().filter(needs_action);
    assert_eq!(output.code, Some(i32::from(actionable.clone().count() > 0)));
    actionable.filter(|finding| finding["subject"] != "this host").map(Value::to_string).collect()
}

#[test]
fn an_operator_sees_load_and_settings_and_reports_without_messages() {
    let cluster = start_cluster_with_topic("orders --queues 2");
    cluster.cli("topic produce orders").stdin(format!("{BODY}\n").repeat(10)).succeeds();
    cluster.cli("topic consume orders --group billing --from first").succeeds();
    assert_eq!(cluster_findings(&cluster), [""; 0]);

    let top = cluster.cli("top --once --every 100ms").document();
    let topics = top["top"]["topics"].as_array().expect("a list");
    let orders = topics.iter().find(|row| row["topic"] == "orders").expect("the topic is there");
    assert_eq!(orders["messages"], 10);
    assert!(!top["top"]["shards"].as_array().expect("a list").is_empty());
    let text = cluster.cli("top --once --every 100ms").succeeds();
    assert!(text.contains("TOPIC") && text.contains("GROUP") && text.contains("SHARD"), "{text}");

    let bundle = cluster.directory().join("report.tar.gz");
    let log = cluster.directory().join("broker.log");
    std::fs::write(&log, "one\ntwo\n").expect("it can be written");
    let file = bundle.to_str().expect("text");
    let log = log.to_str().expect("text");
    let listed = cluster.cli("bundle --file").args([file, "--log", log]).succeeds();
    // No file is replaced.
    cluster.cli("bundle --file").arg(file).exits_with(1);
    let parts = unpack_bundle(&bundle);
    for part in
        ["status.json", "doctor.json", "host.json", "settings.toml", "metrics.txt", "broker.log"]
    {
        assert!(parts.keys().any(|name| name.ends_with(part)) && listed.contains(part), "{part}");
    }
    assert!(parts.values().all(|text| !text.contains(BODY)));
    cluster.shut_down();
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
    let cluster = start_cluster();
    let value = |key: &str| {
        let shown = cluster.cli("config show broker-a").arg(key).document();
        let setting = &shown["settings"][0];
        let text = |name: &str| setting[name].as_str().unwrap_or_default().to_owned();
        (text("value"), text("source"))
    };
    assert_eq!(value("max-topics"), ("100000".to_owned(), "default".to_owned()));
    let stdout = cluster.cli("config set broker-a max_topics=1 --dry-run").succeeds();
    assert!(stdout.contains("100000"), "{stdout}");
    assert_eq!(value("max_topics").0, "100000", "a dry run changes nothing");
    cluster.cli("config set broker-a max_topics=1 retention=24h --yes").succeeds();
    cluster.cli("topic create one").succeeds();
    // The new limit holds at once.
    cluster.cli("topic create two").exits_with(1);
    for (wrong, reason) in [
        ("port=1", "max_topics"),
        ("max_topics=x", "not a number"),
        ("x=1", "no setting"),
        ("retention=24", "24h"),
    ] {
        cluster.cli("config set broker-a").arg(wrong).fails_with(1, reason);
    }
    let shorter = cluster.cli("config set broker-a retention=23h");
    // It deletes messages, and nobody can confirm that.
    shorter.exits_with(2);
    assert_eq!(value("retention").0, "1d");
    shorter.arg("--yes").succeeds();
    cluster.cli("config show nobody").exits_with(3);
    cluster.cli("config show broker-a x").exits_with(3);

    cluster.first_broker().stop_and_restart();
    cluster.wait_for_registrations();
    let (topics, source) = value("max_topics");
    assert!(topics == "1" && source.starts_with("config set"), "{source}");
    let set = cluster.cli("config show broker-a --set").succeeds();
    assert!(set.contains("retention") && !set.contains("idle_timeout"), "{set}");
    cluster.cli("config set broker-a max_topics=default").succeeds();
    cluster.cli("topic create two").succeeds();
    assert_eq!(value("max_topics"), ("100000".to_owned(), "default".to_owned()));
    cluster.shut_down();
}
