//! What was acknowledged just before a crash is above the watermark in the replica page. A replica that
//! truncates it saves it first, and `ringmq log truncated` brings it back.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::candidates::{TOPIC, assert_stored, create, folder, numbers, patient_set, send, start};
use ringmq::Message;
use ringmq_tests::damage;
use ringmq_tests::replica_set::ReplicaSet;
use ringmq_tests::replica_set::Server::{self, Replica};
use ringmq_tests::server::binary;
use serde_json::Value;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Returns a healed set whose log lacks the numbers 200 to 400, one delayed message, and the topic
/// `recent` with its message. Only the replica `holder` had them, and the other two elected a master
/// without it.
fn outvote(folder: &Path, holder: usize) -> ReplicaSet {
    let mut set = patient_set(folder);
    Server::NAMES.into_iter().for_each(|names| set.add_flags(names, &["--elect-by-majority=on"]));
    start(&mut set);
    let backup = |number: usize| folder.join(format!("backup-{number}"));
    let others = [(holder + 1) % 3, (holder + 2) % 3];
    [holder].into_iter().chain(others).for_each(|it| set.back_up(Replica(it), &backup(it)));
    send(&set, numbers(200..399));
    // The producer compresses a body of this size.
    send(&set, vec![Message::new(TOPIC, format!("{:60000}", 399)).tag("large")]);
    send(&set, vec![Message::new(TOPIC, "1000").deliver_after(Duration::from_secs(86_400))]);
    create(&mut set, "recent");
    send(&set, vec![Message::new("recent", "first")]);
    set.kill(&Server::ALL);
    others.into_iter().for_each(|it| damage::copy(&backup(it), &set.directory(Replica(it))));
    // As if the crash had come before the next write of the pages.
    for page in ["shard-0000/replica", "shard-0001/replica"] {
        fs::copy(backup(holder).join(page), set.directory(Replica(holder)).join(page)).unwrap();
    }
    Server::NAMES.into_iter().chain(others.map(Replica)).for_each(|server| set.start(server));
    assert_stored(&mut set, 200);
    set.start(Replica(holder));
    set.wait_until_healed();
    set
}

fn ringmq(set: &ReplicaSet) -> Command {
    let mut command = Command::new(binary("ringmq"));
    command.args(["--namesrv", &set.namesrv()]);
    command
}

/// Exit code, standard output and standard error of `log truncated`.
fn truncated(set: &ReplicaSet, replica: usize, flags: &[&str]) -> (i32, String, String) {
    let directory = set.directory(Replica(replica));
    let ran = ringmq(set).args(["log", "truncated"]).arg(directory).args(flags).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (ran.status.code().unwrap(), text(ran.stdout), text(ran.stderr))
}

fn rows(set: &ReplicaSet, replica: usize, flags: &[&str]) -> Vec<Value> {
    let (code, listed, errors) = truncated(set, replica, &[flags, &["-o", "json"]].concat());
    assert_eq!(code, 0, "{errors}");
    serde_json::from_str::<Value>(&listed).unwrap()["truncated"].as_array().unwrap().clone()
}

fn send_again(set: &mut ReplicaSet, holder: usize, folder: &Path) {
    let (code, lines, errors) = truncated(set, holder, &["--export", TOPIC, "--timeout=30s"]);
    assert!(code == 0 && errors.contains("--kind delayed"), "{errors}");
    let file = folder.join("exported");
    fs::write(&file, lines).unwrap();
    let mut produce = ringmq(set);
    produce.args(["topic", "produce", TOPIC, "--input=json", "--timeout=30s"]);
    let sent = produce.stdin(File::open(file).unwrap()).output().unwrap();
    assert!(sent.status.success(), "{sent:?}");
    assert_stored(set, 400);
}

/// promise: ack-is-durable
#[test]
fn a_former_master_saves_what_a_restored_majority_lacks() {
    let folder = folder();
    let mut set = outvote(folder.path(), 0);
    send_again(&mut set, 0, folder.path());
    assert!(set.log().contains("`ringmq log truncated`"), "the replica warns");
    let listed = rows(&set, 0, &[]);
    let listed: Vec<_> = listed.iter().map(|row| [&row["topic"], &row["kind"]]).collect();
    assert_eq!(listed, [[TOPIC, "normal"], [TOPIC, "delayed"], ["recent", "normal"]]);
    assert!(rows(&set, 1, &[]).is_empty());
    assert!(rows(&set, 0, &["--from=2200-01-01T00:00:00Z"]).is_empty());
    let (_, lines, _) = truncated(&set, 0, &["--export", TOPIC, "--kind=delayed"]);
    let delayed: Value = serde_json::from_str(lines.lines().next().unwrap()).unwrap();
    assert_eq!(delayed["body"], "1000");
    assert!(delayed["deliver_ms"].as_u64() > delayed["stored_ms"].as_u64(), "{delayed}");
    let (code, _, errors) = truncated(&set, 0, &["--export", "other"]);
    assert!(code != 0 && errors.contains("without --export"), "{errors}");
    let doctor_notes = |set: &mut ReplicaSet, is_noted: bool| {
        set.wait("doctor knows whether there are files", |set| {
            let ran = ringmq(set).args(["doctor", "-o", "json"]).output().unwrap();
            let text = String::from_utf8(ran.stdout).unwrap();
            if text.contains("messages_truncated") == is_noted { Ok(()) } else { Err(text) }
        });
    };
    doctor_notes(&mut set, true);
    let moved = folder.path().join("moved");
    fs::rename(set.directory(Replica(0)).join("truncated"), &moved).unwrap();
    doctor_notes(&mut set, false);
    let ran = ringmq(&set).args(["log", "truncated", "--export=recent"]).arg(moved).output();
    assert!(String::from_utf8(ran.unwrap().stdout).unwrap().contains(r#""body":"first""#));
}

/// promise: ack-is-durable
#[test]
fn a_slave_saves_them_too_and_its_files_are_read_without_a_cluster() {
    let folder = folder();
    let mut set = outvote(folder.path(), 2);
    send_again(&mut set, 2, folder.path());
    set.kill(&Server::ALL);
    let row = rows(&set, 2, &["--timeout=200ms"]).remove(0);
    let (topic, all) = (row["topic"].as_str().unwrap(), row["messages"].as_u64().unwrap());
    assert_eq!(topic, format!("id:{}", row["topic_id"]));
    assert_eq!(
        truncated(&set, 2, &["--export", TOPIC, "--timeout=200ms"]).0,
        5,
        "not \"not found\""
    );
    let export = || {
        let (code, lines, _) = truncated(&set, 2, &["--export", topic, "--timeout=200ms"]);
        (code, lines.lines().count() as u64)
    };
    let files = fs::read_dir(set.directory(Replica(2)).join("truncated")).unwrap();
    let file = files.flatten().max_by_key(|file| file.metadata().unwrap().len()).unwrap().path();
    let again = file.with_extension("again.records");
    fs::copy(&file, &again).unwrap();
    assert_eq!(export(), (0, all), "what was saved twice is exported once");
    fs::remove_file(again).unwrap();
    damage::flip(&file, 8 * 200);
    assert_eq!(export(), (1, all - 1), "a corrupt body costs one message");
}
