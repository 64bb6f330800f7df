//! Messages acknowledged just before a crash are above the watermark in the replica page. A replica
//! saves them before it truncates them, and `ringmq log truncated` recovers them.
#![cfg(target_os = "linux")]

use super::candidates::{
    TOPIC, assert_stored, create_topic, numbered_messages, send_until_acked, start_with_messages,
    with_long_timeouts,
};
use ringmq::Message;
use ringmq_test_kit::{CliCommand, Cluster, kill_together};
use ringmq_tests::elected::{back_up, replica, resume_with_name_servers};
use ringmq_tests::{FIRST_SET, corruption};
use serde_json::Value;
use std::fs;
use std::time::Duration;

/// Returns a healed replica set whose log is missing the numbers 200 to 400, one delayed message,
/// and the topic `recent` with its message. Only the replica `holder` had them, and the other two
/// elected a master without it.
fn elect_master_missing_messages(holder: usize) -> Cluster {
    let builder = with_long_timeouts().name_server_flags(&["--elect-by-majority=on"]);
    let set = start_with_messages(builder.build());
    let backup = |number: usize| set.directory().join(format!("backup-{number}"));
    let others = [(holder + 1) % 3, (holder + 2) % 3];
    [holder].into_iter().chain(others).for_each(|it| back_up(replica(&set, it), &backup(it)));
    send_until_acked(&set, numbered_messages(200..399));
    // The producer compresses a body of this size.
    send_until_acked(&set, vec![Message::new(TOPIC, format!("{:60000}", 399)).tag("large")]);
    let delayed = Message::new(TOPIC, "1000").deliver_after(Duration::from_secs(86_400));
    send_until_acked(&set, vec![delayed]);
    create_topic(&set, "recent");
    send_until_acked(&set, vec![Message::new("recent", "first")]);
    kill_together(set.servers());
    for number in others {
        corruption::copy_directory(&backup(number), &replica(&set, number).directory());
    }
    // As if the crash had come before the next write of the replica pages.
    for page in ["shard-0000/replica", "shard-0001/replica"] {
        fs::copy(backup(holder).join(page), replica(&set, holder).directory().join(page)).unwrap();
    }
    resume_with_name_servers(&set, &others);
    assert_stored(&set, 200);
    replica(&set, holder).spawn();
    set.wait_until_healed(FIRST_SET);
    set
}

/// `log truncated` with these flags, for the directory of a replica.
fn log_truncated(set: &Cluster, number: usize, flags: &str) -> CliCommand {
    set.cli(&format!("log truncated {flags}")).arg(replica(set, number).directory())
}

fn list_truncated(set: &Cluster, number: usize, flags: &str) -> Vec<Value> {
    log_truncated(set, number, flags).json()["truncated"].as_array().unwrap().clone()
}

fn export_and_resend_truncated(set: &Cluster, holder: usize) {
    let export = log_truncated(set, holder, &format!("--export {TOPIC} --timeout=60s"));
    let exported = export.exits_with(0);
    assert!(exported.stderr.contains("--kind delayed"), "{}", exported.stderr);
    let produce = set.cli(&format!("topic produce {TOPIC} --input=json --timeout=60s"));
    produce.stdin(exported.stdout).succeeds();
    assert_stored(set, 400);
}

/// promise: ack-is-durable
#[test]
fn a_former_master_saves_the_messages_that_a_restored_majority_is_missing() {
    let set = elect_master_missing_messages(0);
    export_and_resend_truncated(&set, 0);
    assert!(set.logs().contains("`ringmq log truncated`"), "the replica warns");
    let listed = list_truncated(&set, 0, "");
    let listed: Vec<_> = listed.iter().map(|row| [&row["topic"], &row["kind"]]).collect();
    assert_eq!(listed, [[TOPIC, "normal"], [TOPIC, "delayed"], ["recent", "normal"]]);
    assert!(list_truncated(&set, 1, "").is_empty());
    assert!(list_truncated(&set, 0, "--from=2200-01-01T00:00:00Z").is_empty());
    let lines = log_truncated(&set, 0, &format!("--export {TOPIC} --kind=delayed")).output().stdout;
    let delayed: Value = serde_json::from_str(lines.lines().next().unwrap()).unwrap();
    assert_eq!(delayed["body"], "1000");
    assert!(delayed["deliver_ms"].as_u64() > delayed["stored_ms"].as_u64(), "{delayed}");
    let other = log_truncated(&set, 0, "--export other").output();
    assert!(other.code != Some(0) && other.stderr.contains("without --export"), "{other:?}");
    set.wait_for_finding("messages_truncated", true);
    let moved = set.directory().join("moved");
    fs::rename(replica(&set, 0).directory().join("truncated"), &moved).unwrap();
    set.wait_for_finding("messages_truncated", false);
    let output = set.cli("log truncated --export=recent").arg(moved).output();
    assert!(output.stdout.contains(r#""body":"first""#), "{output:?}");
}

/// promise: ack-is-durable
#[test]
fn a_slave_saves_truncated_messages_and_its_files_are_read_without_a_cluster() {
    let set = elect_master_missing_messages(2);
    export_and_resend_truncated(&set, 2);
    kill_together(set.servers());
    let row = list_truncated(&set, 2, "--timeout=200ms").remove(0);
    let topic = row["topic"].as_str().unwrap();
    let total = row["messages"].as_u64().unwrap();
    assert_eq!(topic, format!("id:{}", row["topic_id"]));
    let export = |topic: &str| {
        let output = log_truncated(&set, 2, &format!("--export {topic} --timeout=200ms")).output();
        (output.code.unwrap(), output.stdout.lines().count() as u64)
    };
    assert_eq!(export(TOPIC).0, 5, "not \"not found\"");
    let files = fs::read_dir(replica(&set, 2).directory().join("truncated")).unwrap();
    let file = files.flatten().max_by_key(|file| file.metadata().unwrap().len()).unwrap().path();
    let duplicate = file.with_extension("again.records");
    fs::copy(&file, &duplicate).unwrap();
    assert_eq!(export(topic), (0, total), "what was saved twice is exported once");
    fs::remove_file(duplicate).unwrap();
    corruption::flip_bit(&file, 8 * 200);
    assert_eq!(export(topic), (1, total - 1), "a corrupt body costs one message");
}
