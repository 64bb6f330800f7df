//! Messages acknowledged just before a crash are above the watermark in the replica page. A replica
//! saves them before it truncates them, and `ringmq log truncated` recovers them.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::candidates::{
    TOPIC, assert_stored, create_topic, numbered_messages, replica_set_with_long_timeouts,
    send_until_acked, start_with_messages, tempdir_on_build_disk,
};
use ringmq::Message;
use ringmq_tests::corruption;
use ringmq_tests::replica_set::ServerId::{self, Replica};
use ringmq_tests::replica_set::SupervisedCluster;
use ringmq_tests::server::binary;
use serde_json::Value;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Returns a healed replica set whose log is missing the numbers 200 to 400, one delayed message,
/// and the topic `recent` with its message. Only the replica `only_complete_replica` had them, and the other two
/// elected a master without it.
fn elect_master_missing_messages(dir: &Path, only_complete_replica: usize) -> SupervisedCluster {
    let mut set = replica_set_with_long_timeouts(dir);
    ServerId::NAME_SERVERS
        .into_iter()
        .for_each(|name_server| set.add_flags(name_server, &["--elect-by-majority=on"]));
    start_with_messages(&mut set);
    let backup = |number: usize| dir.join(format!("backup-{number}"));
    let others = [(only_complete_replica + 1) % 3, (only_complete_replica + 2) % 3];
    [only_complete_replica]
        .into_iter()
        .chain(others)
        .for_each(|it| set.back_up(Replica(it), &backup(it)));
    send_until_acked(&set, numbered_messages(200..399));
    // The producer compresses a body of this size.
    send_until_acked(&set, vec![Message::new(TOPIC, format!("{:60000}", 399)).tag("large")]);
    send_until_acked(
        &set,
        vec![Message::new(TOPIC, "1000").deliver_after(Duration::from_secs(86_400))],
    );
    create_topic(&mut set, "recent");
    send_until_acked(&set, vec![Message::new("recent", "first")]);
    set.kill(&ServerId::ALL);
    others
        .into_iter()
        .for_each(|it| corruption::copy_directory(&backup(it), &set.directory(Replica(it))));
    // As if the crash had come before the next write of the replica pages.
    for page in ["shard-0000/replica", "shard-0001/replica"] {
        fs::copy(
            backup(only_complete_replica).join(page),
            set.directory(Replica(only_complete_replica)).join(page),
        )
        .unwrap();
    }
    ServerId::NAME_SERVERS
        .into_iter()
        .chain(others.map(Replica))
        .for_each(|server| set.start_or_resume(server));
    assert_stored(&mut set, 200);
    set.start_or_resume(Replica(only_complete_replica));
    set.wait_until_in_sync();
    set
}

fn ringmq_command(set: &SupervisedCluster) -> Command {
    let mut command = Command::new(binary("ringmq"));
    command.args(["--namesrv", &set.namesrv()]);
    command
}

/// Exit code, standard output and standard error of `log truncated`.
fn run_log_truncated(
    set: &SupervisedCluster,
    replica: usize,
    flags: &[&str],
) -> (i32, String, String) {
    let directory = set.directory(Replica(replica));
    let output =
        ringmq_command(set).args(["log", "truncated"]).arg(directory).args(flags).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

fn list_truncated(set: &SupervisedCluster, replica: usize, flags: &[&str]) -> Vec<Value> {
    let (code, listed, errors) =
        run_log_truncated(set, replica, &[flags, &["-o", "json"]].concat());
    assert_eq!(code, 0, "{errors}");
    serde_json::from_str::<Value>(&listed).unwrap()["truncated"].as_array().unwrap().clone()
}

fn export_and_resend_truncated(set: &mut SupervisedCluster, holder: usize, dir: &Path) {
    let (code, lines, errors) =
        run_log_truncated(set, holder, &["--export", TOPIC, "--timeout=30s"]);
    assert!(code == 0 && errors.contains("--kind delayed"), "{errors}");
    let file = dir.join("exported");
    fs::write(&file, lines).unwrap();
    let mut produce = ringmq_command(set);
    produce.args(["topic", "produce", TOPIC, "--input=json", "--timeout=30s"]);
    let sent = produce.stdin(File::open(file).unwrap()).output().unwrap();
    assert!(sent.status.success(), "{sent:?}");
    assert_stored(set, 400);
}

/// promise: ack-is-durable
#[test]
fn a_former_master_saves_the_messages_that_a_restored_majority_is_missing() {
    let dir = tempdir_on_build_disk();
    let mut set = elect_master_missing_messages(dir.path(), 0);
    export_and_resend_truncated(&mut set, 0, dir.path());
    assert!(set.log().contains("`ringmq log truncated`"), "the replica warns");
    let listed = list_truncated(&set, 0, &[]);
    let listed: Vec<_> = listed.iter().map(|row| [&row["topic"], &row["kind"]]).collect();
    assert_eq!(listed, [[TOPIC, "normal"], [TOPIC, "delayed"], ["recent", "normal"]]);
    assert!(list_truncated(&set, 1, &[]).is_empty());
    assert!(list_truncated(&set, 0, &["--from=2200-01-01T00:00:00Z"]).is_empty());
    let (_, lines, _) = run_log_truncated(&set, 0, &["--export", TOPIC, "--kind=delayed"]);
    let delayed: Value = serde_json::from_str(lines.lines().next().unwrap()).unwrap();
    assert_eq!(delayed["body"], "1000");
    assert!(delayed["deliver_ms"].as_u64() > delayed["stored_ms"].as_u64(), "{delayed}");
    let (code, _, errors) = run_log_truncated(&set, 0, &["--export", "other"]);
    assert!(code != 0 && errors.contains("without --export"), "{errors}");
    let wait_for_doctor = |set: &mut SupervisedCluster, is_reported: bool| {
        set.wait_until("doctor knows whether there are files", |set| {
            let output = ringmq_command(set).args(["doctor", "-o", "json"]).output().unwrap();
            let text = String::from_utf8(output.stdout).unwrap();
            if text.contains("messages_truncated") == is_reported { Ok(()) } else { Err(text) }
        });
    };
    wait_for_doctor(&mut set, true);
    let moved = dir.path().join("moved");
    fs::rename(set.directory(Replica(0)).join("truncated"), &moved).unwrap();
    wait_for_doctor(&mut set, false);
    let output =
        ringmq_command(&set).args(["log", "truncated", "--export=recent"]).arg(moved).output();
    assert!(String::from_utf8(output.unwrap().stdout).unwrap().contains(r#""body":"first""#));
}

/// promise: ack-is-durable
#[test]
fn a_slave_saves_truncated_messages_and_its_files_are_read_without_a_cluster() {
    let dir = tempdir_on_build_disk();
    let mut set = elect_master_missing_messages(dir.path(), 2);
    export_and_resend_truncated(&mut set, 2, dir.path());
    set.kill(&ServerId::ALL);
    let row = list_truncated(&set, 2, &["--timeout=200ms"]).remove(0);
    let topic = row["topic"].as_str().unwrap();
    let total = row["messages"].as_u64().unwrap();
    assert_eq!(topic, format!("id:{}", row["topic_id"]));
    assert_eq!(
        run_log_truncated(&set, 2, &["--export", TOPIC, "--timeout=200ms"]).0,
        5,
        "not \"not found\""
    );
    let export = || {
        let (code, lines, _) = run_log_truncated(&set, 2, &["--export", topic, "--timeout=200ms"]);
        (code, lines.lines().count() as u64)
    };
    let files = fs::read_dir(set.directory(Replica(2)).join("truncated")).unwrap();
    let file = files.flatten().max_by_key(|file| file.metadata().unwrap().len()).unwrap().path();
    let duplicate = file.with_extension("again.records");
    fs::copy(&file, &duplicate).unwrap();
    assert_eq!(export(), (0, total), "what was saved twice is exported once");
    fs::remove_file(duplicate).unwrap();
    corruption::flip_bit(&file, 8 * 200);
    assert_eq!(export(), (1, total - 1), "a corrupt body costs one message");
}
