//! `log inspect`, `verify` and `dump` with the files of a real broker.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use ringmq_test_kit::{CliCommand, Cluster, CommandOutput};
use serde_json::Value;

use crate::support::{VersionedJson as _, parse_json, temp_dir};

/// `ringmq log VERB PATH`. The verb may be followed by flags.
fn log(verb: &str, path: &Path) -> CliCommand {
    CliCommand::new(&format!("log {verb}")).arg(path)
}

struct KilledBrokerFiles {
    _cluster: Cluster,
    data: PathBuf,
    segment: PathBuf,
}

impl KilledBrokerFiles {
    fn overwrite_segment(&self, position: u64, bytes: &[u8]) {
        let file = OpenOptions::new().write(true).open(&self.segment).expect("it is there");
        file.write_all_at(bytes, position).expect("written");
    }

    #[track_caller]
    fn verify(&self, code: i32) -> Value {
        parse_json(&log("verify -o json", &self.data).exits_with(code).stdout)["verify"].take()
    }

    /// The lines of `log dump -o json`.
    fn dump(&self, flags: &str) -> Vec<Value> {
        log(&format!("dump {flags}"), &self.segment).documents()
    }
}

/// Creates a directory with 2001 messages in one segment, and kills its broker. Calls
/// `while_running` with the directory before that.
fn populate_and_kill(while_running: impl FnOnce(&Path)) -> KilledBrokerFiles {
    let broker = Cluster::builder().broker("broker-a").broker_flags(&["--shards=1"]);
    let cluster = broker.topic("t", 2).start();
    cluster.cli("topic produce t --count 2000 --size 200").succeeds();
    cluster.cli("topic produce t --count 1 --tag last").succeeds();
    let data = cluster.first_broker().directory();
    while_running(&data);
    cluster.first_broker().kill();
    let segment = data.join("shard-0000/00000000000000000000.log");
    KilledBrokerFiles { _cluster: cluster, data, segment }
}

fn u64_field(value: &Value, key: &str) -> u64 {
    value[key].as_u64().unwrap_or_else(|| panic!("{key} is a number in {value}"))
}

#[test]
fn a_log_is_shown_checked_and_listed_also_while_it_is_in_use() {
    let fixture = populate_and_kill(|data| {
        let stderr = log("inspect", data).exits_with(0).stderr;
        assert!(stderr.contains("has") && stderr.contains("open"), "it warns: {stderr}");
    });
    let before = std::fs::read_dir(&fixture.data).expect("a folder").count();

    let output = log("inspect -o json", &fixture.data).exits_with(0);
    assert_eq!(output.stderr, "");
    let shown = parse_json(&output.stdout)["log"].take();
    assert_eq!(shown["identity"]["shards"], 1);
    assert_eq!(shown["segments"][0]["state"], "active");
    assert_eq!(shown["totals"]["messages"], 2_001);
    let text = log("inspect", &fixture.data).succeeds();
    assert!(text.starts_with("cluster ") && text.contains("SHARD"), "{text}");

    let verified = fixture.verify(0);
    assert_eq!(verified["damages"], serde_json::json!([]));
    assert_eq!(verified["shards"][0]["messages"], 2_001);
    let shard_dir = log("verify", &fixture.data.join("shard-0000")).document();
    assert_eq!(shard_dir["verify"]["shards"], verified["shards"]);

    let all = fixture.dump("");
    let messages: Vec<&Value> = all.iter().filter(|line| line["kind"] == "message").collect();
    assert_eq!(messages.len(), 2_001);
    assert_ne!(messages[2_000]["tag_hash"], 0);
    let some =
        fixture.dump(&format!("--from {} --limit 3", u64_field(messages[1_000], "position")));
    assert_eq!((some.len(), &some[0]), (3, messages[1_000]));
    let wide = log("dump -o wide --limit 2", &fixture.segment).succeeds();
    assert!(wide.lines().nth(1).is_some_and(|line| line.starts_with("0 unit ")), "{wide}");
    assert_eq!(std::fs::read_dir(&fixture.data).expect("a folder").count(), before);
}

#[test]
fn corruption_is_reported_and_a_torn_tail_is_tolerated() {
    let fixture = populate_and_kill(|_| ());
    let intact = fixture.verify(0);
    let end = u64_field(&intact["shards"][0], "end_position");
    fixture.overwrite_segment(end, &[0x5a; 5_000]);
    let torn = fixture.verify(0);
    assert_eq!(torn["damages"][0]["state"], "torn tail");
    assert_eq!(torn["damages"][0]["position"], end);

    let all = fixture.dump("");
    let message = all.iter().filter(|line| line["kind"] == "message").nth(700).expect("messages");
    let at = u64_field(message, "position");
    fixture.overwrite_segment(at + 140, b"~damage~");
    let corrupt = fixture.verify(1);
    let range = &corrupt["damages"][0];
    let from = u64_field(range, "position");
    assert_eq!(range["state"], "interior");
    assert!((from..from + u64_field(range, "length_bytes")).contains(&at), "{range}");
    let covers = range["covers"].as_array().expect("a list");
    let offset = u64_field(message, "offset");
    let covered = covers.iter().any(|cover| {
        cover["queue"] == message["queue"]
            && (u64_field(cover, "first_offset")..u64_field(cover, "end_offset")).contains(&offset)
    });
    assert!(covered, "{range}");

    let CommandOutput { stdout, stderr, .. } = log("verify", &fixture.data).exits_with(1);
    assert!(stdout.contains(&from.to_string()) && stdout.contains("interior"), "{stdout}");
    assert!(stderr.contains("MiB/s") && stderr.contains("try: "), "{stderr}");
    // It reads no payloads.
    log("inspect", &fixture.data).succeeds();
    assert!(log("dump", &fixture.segment).exits_with(1).stdout.contains("(in a corrupt unit)"));
}

#[test]
fn a_path_that_is_not_a_log_is_rejected() {
    let directory = temp_dir();
    let path = directory.path();
    let (file, nowhere) = (path.join("notes.txt"), path.join("nowhere"));
    std::fs::write(&file, "no segment").expect("written");
    for (verb, path, code) in [
        ("inspect", path, 3),
        ("verify", &nowhere, 3),
        ("dump", &nowhere, 3),
        ("verify", &file, 2),
        ("dump", &file, 2),
    ] {
        let output = log(verb, path).exits_with(code);
        assert!(output.stderr.contains("try: ") && output.stdout.is_empty(), "{verb}: {output:?}");
    }
    let garbage = path.join("18446744073709551600.log");
    std::fs::write(&garbage, [0xa7; 9_000]).expect("written");
    // Nothing durable is known.
    log("inspect", path).succeeds();
    log("verify", path).succeeds();
    log("dump", &garbage).succeeds();
    std::fs::write(path.join("ringmq.toml"), "format = 1\ncluster =").expect("written");
    log("verify", path).exits_with(1);
}

#[test]
fn other_users_of_the_host_can_read_neither_a_data_directory_nor_its_copy() {
    fn assert_private(directory: &Path) {
        for entry in fs::read_dir(directory).expect("it is there") {
            let path = entry.expect("it is listed").path();
            let metadata = fs::metadata(&path).expect("it is there");
            assert_eq!(metadata.mode() & 0o007, 0, "{}", path.display());
            if metadata.is_dir() {
                assert_private(&path);
            }
        }
    }
    let files = populate_and_kill(|_| {});
    assert_private(&files.data);
    let backups = temp_dir();
    log("copy", &files.data).arg(backups.path().join("copy")).succeeds();
    assert_private(backups.path());
}
