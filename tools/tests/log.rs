//! `log inspect`, `verify` and `dump` with the files of a real broker.
#![cfg(target_os = "linux")]

use std::fs::OpenOptions;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use serde_json::Value;
use tempfile::TempDir;

fn ringmq(arguments: &[&str]) -> Output {
    let mut command = Command::new(ringmq_test_kit::binary("ringmq"));
    command.args(arguments).env_remove("NAMESRV_ADDR").output().expect("the binary runs")
}

/// A `ringmq dev` with one shard. Dropping it kills it, without a clean stop.
struct DevProcess(Child);

impl Drop for DevProcess {
    fn drop(&mut self) {
        // If a test has failed, the process may have ended before.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start_dev(directory: &Path) -> (DevProcess, String) {
    let mut child = Command::new(ringmq_test_kit::binary("ringmq"))
        .args(["dev", "--namesrv-port", "0", "--broker-port", "0", "--http-port", "0"])
        .args(["--shards", "1"])
        .current_dir(directory)
        .stdout(Stdio::piped())
        .spawn()
        .expect("the binary runs");
    let out = child.stdout.take().expect("it is piped");
    let dev = DevProcess(child);
    let mut lines = BufReader::new(out).lines().map(|line| line.expect("text"));
    let namesrv = lines.find_map(|line| line.trim().strip_prefix("name server").map(str::to_owned));
    assert!(lines.any(|line| line.contains("Ctrl-C stops")), "it gets ready");
    (dev, namesrv.expect("the greeting names it").trim().to_owned())
}

struct KilledBrokerFiles {
    _directory: TempDir,
    data: PathBuf,
    segment: PathBuf,
}

impl KilledBrokerFiles {
    fn data(&self) -> &str {
        self.data.to_str().expect("text")
    }

    fn segment(&self) -> &str {
        self.segment.to_str().expect("text")
    }

    fn overwrite_segment(&self, position: u64, bytes: &[u8]) {
        let file = OpenOptions::new().write(true).open(&self.segment).expect("it is there");
        file.write_all_at(bytes, position).expect("written");
    }

    fn verify(&self) -> (Option<i32>, Value) {
        let output = ringmq(&["log", "verify", self.data(), "-o", "json"]);
        (output.status.code(), stdout_json(&output)["verify"].take())
    }
}

/// Creates a directory with 2001 messages in one segment, and kills its broker. Calls
/// `while_running` before that.
fn populate_and_kill(while_running: impl FnOnce(&KilledBrokerFiles)) -> KilledBrokerFiles {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("can be written");
    let (dev, namesrv) = start_dev(directory.path());
    let data = directory.path().join("ringmq-data");
    let segment = data.join("shard-0000/00000000000000000000.log");
    let fixture = KilledBrokerFiles { _directory: directory, data, segment };
    for arguments in [
        &["topic", "create", "t", "--queues", "2"][..],
        &["topic", "produce", "t", "--count", "2000", "--size", "200"],
        &["topic", "produce", "t", "--count", "1", "--tag", "last"],
    ] {
        let output = ringmq(&[&["--namesrv", &namesrv], arguments].concat());
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    while_running(&fixture);
    drop(dev);
    fixture
}

fn stdout_json(output: &Output) -> Value {
    let value: Value = serde_json::from_slice(&output.stdout).expect("one JSON document");
    assert_eq!(value["schema"], 1);
    value
}

fn stdout_json_lines(output: &Output) -> Vec<Value> {
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.lines().map(|line| serde_json::from_str(line).expect("a JSON object a line")).collect()
}

fn u64_field(value: &Value, key: &str) -> u64 {
    value[key].as_u64().unwrap_or_else(|| panic!("{key} is a number in {value}"))
}

#[test]
fn a_log_is_shown_checked_and_listed_also_while_it_is_in_use() {
    let fixture = populate_and_kill(|fixture| {
        let output = ringmq(&["log", "inspect", fixture.data()]);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains("has") && stderr.contains("open"), "it warns: {stderr}");
        assert_eq!(output.status.code(), Some(0), "{stderr}");
    });
    let before = std::fs::read_dir(&fixture.data).expect("a folder").count();

    let output = ringmq(&["log", "inspect", fixture.data(), "-o", "json"]);
    assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(0), &b""[..]));
    let log = stdout_json(&output)["log"].take();
    assert_eq!(log["identity"]["shards"], 1);
    assert_eq!(log["segments"][0]["state"], "active");
    assert_eq!(log["totals"]["messages"], 2_001);
    let text = ringmq(&["log", "inspect", fixture.data()]);
    let text = String::from_utf8_lossy(&text.stdout).into_owned();
    assert!(text.starts_with("cluster ") && text.contains("SHARD"), "{text}");

    let (code, verified) = fixture.verify();
    assert_eq!((code, &verified["damages"]), (Some(0), &serde_json::json!([])));
    assert_eq!(verified["shards"][0]["messages"], 2_001);
    let shard_dir = fixture.data.join("shard-0000");
    let shard_dir = ringmq(&["log", "verify", shard_dir.to_str().expect("text"), "-o", "json"]);
    assert_eq!(stdout_json(&shard_dir)["verify"]["shards"], verified["shards"]);

    let all = stdout_json_lines(&ringmq(&["log", "dump", fixture.segment(), "-o", "json"]));
    let messages: Vec<&Value> = all.iter().filter(|line| line["kind"] == "message").collect();
    assert_eq!(messages.len(), 2_001);
    assert_ne!(messages[2_000]["tag_hash"], 0);
    let from = u64_field(messages[1_000], "position").to_string();
    let some = ["log", "dump", fixture.segment(), "-o", "json", "--from", &from, "--limit", "3"];
    let some = stdout_json_lines(&ringmq(&some));
    assert_eq!((some.len(), &some[0]), (3, messages[1_000]));
    let wide = ringmq(&["log", "dump", fixture.segment(), "-o", "wide", "--limit", "2"]);
    let wide = String::from_utf8_lossy(&wide.stdout).into_owned();
    assert!(wide.lines().nth(1).is_some_and(|line| line.starts_with("0 unit ")), "{wide}");
    assert_eq!(std::fs::read_dir(&fixture.data).expect("a folder").count(), before);
}

#[test]
fn corruption_is_reported_and_a_torn_tail_is_tolerated() {
    let fixture = populate_and_kill(|_| ());
    let (_, intact) = fixture.verify();
    let end = u64_field(&intact["shards"][0], "end_position");
    fixture.overwrite_segment(end, &[0x5a; 5_000]);
    let (code, torn) = fixture.verify();
    assert_eq!(code, Some(0), "{torn}");
    assert_eq!(torn["damages"][0]["state"], "torn tail");
    assert_eq!(torn["damages"][0]["position"], end);

    let all = stdout_json_lines(&ringmq(&["log", "dump", fixture.segment(), "-o", "json"]));
    let message = all.iter().filter(|line| line["kind"] == "message").nth(700).expect("messages");
    let at = u64_field(message, "position");
    fixture.overwrite_segment(at + 140, b"~damage~");
    let (code, corrupt) = fixture.verify();
    assert_eq!(code, Some(1), "{corrupt}");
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

    let output = ringmq(&["log", "verify", fixture.data()]);
    assert_eq!(output.status.code(), Some(1));
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stdout.contains(&from.to_string()) && stdout.contains("interior"), "{stdout}");
    assert!(stderr.contains("MiB/s") && stderr.contains("try: "), "{stderr}");
    assert_eq!(
        ringmq(&["log", "inspect", fixture.data()]).status.code(),
        Some(0),
        "no payloads read"
    );
    let dump = ringmq(&["log", "dump", fixture.segment()]);
    assert_eq!(dump.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&dump.stdout).contains("(in a corrupt unit)"));
}

#[test]
fn a_path_that_is_not_a_log_is_rejected() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("can be written");
    let path = directory.path().to_str().expect("text");
    let file = directory.path().join("notes.txt");
    std::fs::write(&file, "no segment").expect("written");
    let file = file.to_str().expect("text");
    let nowhere = format!("{path}/nowhere");
    for (arguments, code) in [
        (["log", "inspect", path], 3),
        (["log", "verify", nowhere.as_str()], 3),
        (["log", "dump", nowhere.as_str()], 3),
        (["log", "verify", file], 2),
        (["log", "dump", file], 2),
    ] {
        let output = ringmq(&arguments);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {stderr}");
        assert!(stderr.contains("try: ") && output.stdout.is_empty(), "{arguments:?}: {stderr}");
    }
    let garbage = directory.path().join("18446744073709551600.log");
    std::fs::write(&garbage, [0xa7; 9_000]).expect("written");
    for verb in ["inspect", "verify"] {
        let output = ringmq(&["log", verb, path]);
        assert_eq!(output.status.code(), Some(0), "nothing durable is known: {output:?}");
    }
    let output = ringmq(&["log", "dump", garbage.to_str().expect("text")]);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    std::fs::write(directory.path().join("ringmq.toml"), "format = 1\ncluster =").expect("written");
    assert_eq!(ringmq(&["log", "verify", path]).status.code(), Some(1));
}
