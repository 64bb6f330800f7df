//! The input formats of `topic produce`: lines with keys, a whole file, and exported JSON.

use std::fs;
use std::io::{Seek as _, Write as _};
use std::os::fd::AsFd;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use ringmq::Message;
use ringmq_test_kit::{CliCommand, Cluster, Signal, eventually, eventually_ok};
use serde_json::{Value, json};

use crate::support::{
    VersionedJson as _, finish_with, full_disk, seeded_random, send_signal, spawn_piped,
    start_cluster, start_cluster_with_topic,
};

const BOM: &str = "\u{feff}";

/// Creates a topic with one queue and a file. Returns the command that sends it there.
fn send_file(cluster: &Cluster, topic: &str, options: &str, content: &[u8]) -> CliCommand {
    let file = cluster.directory().join(topic);
    fs::write(&file, content).unwrap();
    cluster.cli(&format!("topic create {topic} --queues 1")).succeeds();
    cluster.cli(&format!("topic produce {topic} {options} --file")).arg(file)
}

fn keys_and_bodies(cluster: &Cluster, topic: &str) -> String {
    cluster.cli("topic consume").args([topic, "-f", "%k=%v|"]).succeeds()
}

/// The fields that a re-imported message shares with its original.
fn preserved_fields(messages: Vec<Value>) -> Vec<Value> {
    let fields =
        ["body", "body_hex", "tag", "keys", "properties", "group", "message_id", "born_ms"];
    messages.iter().map(|message| json!(fields.map(|field| &message[field]))).collect()
}

#[test]
fn the_id_of_what_was_sent_is_printed_and_sizes_are_exact() {
    let cluster = start_cluster_with_topic("t --queues 1");
    let text = cluster.cli("topic produce t --count 1 --size 0").exits_with(0).stderr;
    let summary = cluster.cli("topic produce t --count 3 --size 1").document();
    let stored = cluster.cli("topic consume t").documents();
    assert_eq!(stored[0]["body_bytes"], 0);
    assert!(text.contains(&format!("ID {}", stored[0]["message_id"].as_str().unwrap())), "{text}");
    assert_eq!(summary["produced"]["first_message_id"], stored[1]["message_id"]);
    assert_eq!(summary["produced"]["last_message_id"], stored[3]["message_id"]);
    cluster.cli("topic produce t --count 1 --size 9000TB").fails_with(1, "4194304 bytes");
}

#[test]
fn an_empty_line_deletes_a_key_only_on_request() {
    let cluster = start_cluster_with_topic("prices --latest-per-key --queues 1");
    let send = |options: &str, input: &str| {
        let command = format!("topic produce prices -q {options}");
        cluster.cli(&command).stdin(input).exits_with(0).stderr
    };
    let refuse = |options: &str, input: &str| {
        let command = format!("topic produce prices -q {options}");
        let text = cluster.cli(&command).stdin(input).exits_with(1).stderr;
        assert!(text.contains("would delete its key"), "{text}");
        text
    };
    let text = refuse("--key a", "1\n\n");
    assert!(text.contains("line 2"), "{text}");
    let text = send("--key b --skip-empty", "2\n\n\r\n");
    assert!(text.contains("carriage return") && text.lines().count() == 1, "{text}");
    assert_eq!(send("--key c --tombstone", "\n"), "");
    assert_eq!(send("-K :", "d:4\n\n"), "");
    refuse("-K :", "e:\n");
    refuse("--key f --input whole", "");
    assert_eq!(send("--key g", BOM), "", "an empty file, as Notepad saves it");
    assert_eq!(keys_and_bodies(&cluster, "prices"), "a=1|b=2|c=|d=4|");
    assert_eq!(cluster.cli("topic produce plain -q").stdin(b"1\n\n").exits_with(0).stderr, "");
}

#[test]
fn each_line_can_have_its_key() {
    let cluster = start_cluster();
    let windows = format!("{BOM}tea:5:00\r\n\r\n  \r\n:none\r\ncafé:6");
    send_file(&cluster, "a", "-K :", windows.as_bytes()).exits_with(0);
    assert_eq!(keys_and_bodies(&cluster, "a"), "tea=5:00|=none|café=6|");
    send_file(&cluster, "b", "-K \\t --key all", b"k\tv\tw\n").exits_with(0);
    assert_eq!(keys_and_bodies(&cluster, "b"), "k all=v\tw|");
    let text = send_file(&cluster, "c", "-K ::", b"a::1\nb::2\r\n").exits_with(0).stderr;
    assert!(text.contains("only some lines end with a carriage return"), "{text}");
    assert_eq!(keys_and_bodies(&cluster, "c"), "a=1|b=2\r|");
    let text = send_file(&cluster, "mac", "-K :", b"a:1\rb:2\r").exits_with(0).stderr;
    assert!(text.contains("the input is one line"), "{text}");

    let failed = cluster.directory().join("failed");
    let options = format!("-K : --failed {}", failed.display());
    send_file(&cluster, "d", &options, b"a:1\n\nplain\nb:2\n")
        .fails_with(1, "line 3: it has no \":\"");
    assert_eq!(keys_and_bodies(&cluster, "d"), "a=1|");
    assert_eq!(failed_lines(&cluster), "plain\nb:2\n");
    send_file(&cluster, "e", "-K :", b"caf\xe9:1\n").fails_with(1, "line 1: its key is not UTF-8");
}

#[test]
fn a_whole_file_is_one_message_byte_for_byte() {
    let cluster = start_cluster();
    let longest = vec![b'\n'; Message::BODY_BYTES_MAX];
    let files = [&b"\xef\xbb\xbfone\r\ntwo\r\n"[..], b"\xff\xfeo\0\n\0", b"", &longest];
    for (topic, file) in ["a", "b", "c", "d"].into_iter().zip(files) {
        send_file(&cluster, topic, "--input whole", file).exits_with(0);
        let printed =
            cluster.cli("topic consume -f %v|").arg(topic).command().output().unwrap().stdout;
        assert!(printed == [file, b"|"].concat(), "{topic}");
    }
    let longer = [&longest[..], b"x"].concat();
    let text = cluster.cli("topic produce c --input whole").stdin(&longer).exits_with(1).stderr;
    assert!(
        text.contains("more than 4194304 bytes") && text.contains("0 messages stored"),
        "{text}"
    );
    cluster.cli("topic produce c --input whole -K :").exits_with(2);
}

#[test]
fn exported_json_is_sent_back_unchanged() {
    let cluster = start_cluster();
    for topic in ["t", "copy"] {
        cluster
            .cli("topic create")
            .args([topic, "--queues", "1", "--type", "unspecified"])
            .succeeds();
    }
    let mut next = seeded_random(3);
    let parts = ["a", "\"", "\\", "\n", "\r", "é", "😀", "=", BOM];
    let mut messages = vec![
        Message::new("t", "").id("ID:mainframe:17").group("ada").flag(-7),
        ringmq::gateway::lenient(Message::new("t", "x").keys((0..40).map(|n| n.to_string()))),
    ];
    for n in 0..40 {
        let text: String = (0..=next(9)).map(|_| parts[next(parts.len())]).collect();
        let binary: Vec<u8> = (0..next(40)).map(|_| next(256) as u8).collect();
        let body = if n % 2 == 0 { binary } else { text.clone().into_bytes() };
        let message = Message::new("t", body).tag(format!("tag{n}")).keys(["z", "a"]);
        messages.push(message.property("text", text).property("empty", ""));
    }
    cluster.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        for message in messages {
            let _receipt = producer.send(message).await.unwrap();
        }
    });
    let exported = cluster.cli("topic consume t -o json").succeeds();
    assert!(exported.contains("body_hex") && exported.contains("\"flag\":-7"));
    cluster.cli("topic produce copy --input json").stdin(&exported).exits_with(0);
    let original = preserved_fields(cluster.cli("topic consume t").documents());
    assert_eq!(
        (original.len(), &preserved_fields(cluster.cli("topic consume copy").documents())),
        (42, &original)
    );

    // As an editor on Windows saves it; the first line has a message group.
    let windows =
        format!("{BOM}{}\r\n", exported.split_once('\n').unwrap().1.replace('\n', "\r\n"));
    assert_eq!(
        send_file(&cluster, "w", "--input json -q", windows.as_bytes()).exits_with(0).stderr,
        ""
    );
    assert_eq!(preserved_fields(cluster.cli("topic consume w").documents()), original[1..]);
}

#[test]
fn exported_dead_letters_are_sent_back() {
    let cluster = start_cluster();
    send_file(&cluster, "t", "--tag paid --key k -p r=eu", b"\xff\x00\n").exits_with(0);
    cluster.cli("group create g --max-attempts 1").succeeds();
    crate::cluster::dead_letter_all(&cluster, "g", "t", 1);
    let exported = cluster.cli("dlq export g").succeeds();
    send_file(&cluster, "again", "--input json", exported.as_bytes()).exits_with(0);
    assert_eq!(
        preserved_fields(cluster.cli("topic consume again").documents()),
        preserved_fields(cluster.cli("topic consume t").documents())
    );
}

#[test]
fn a_rejected_line_and_all_after_it_are_kept_byte_for_byte() {
    let cluster = start_cluster_with_topic("t --queues 1");
    let long = [&vec![b'x'; 5_000_000][..], b"\nc\n"].concat();
    let cases: [(&[u8], &[u8], &str); 2] =
        [(b"", b"\xff\xfea\0\n\0b\0\n\0", "iconv"), (b"a\n", &long, "split it")];
    for (number, (sent, rejected, advice)) in cases.into_iter().enumerate() {
        let file = cluster.directory().join(format!("failed-{number}"));
        let command = cluster.cli("topic produce t --file - --failed").arg(&file);
        let text = command.stdin([sent, rejected].concat()).exits_with(1).stderr;
        assert!(text.contains(advice) && !text.contains("missing"), "{text}");
        assert!(std::fs::read(file).unwrap() == rejected, "case {number}");
    }
    assert_eq!(cluster.cli("topic consume t").succeeds(), "a\n");
    // This text does not begin with ASCII.
    cluster.cli("topic produce t").stdin(b"\xfe\xff\x4e\x2d").fails_with(1, "UTF-16");
}

/// Sends to `t`, and keeps what is not stored in the cluster's file `failed`.
fn produce_keeping_failed(cluster: &Cluster) -> CliCommand {
    cluster.cli("topic produce t --timeout=1m --failed failed").current_dir(cluster.directory())
}

fn failed_lines(cluster: &Cluster) -> String {
    fs::read_to_string(cluster.directory().join("failed")).unwrap()
}

fn wait_until_read(pipe: impl AsFd, unread_max: u64) {
    eventually_ok("the pipe is read", || {
        let unread = rustix::io::ioctl_fionread(&pipe).unwrap();
        if unread <= unread_max { Ok(()) } else { Err(format!("{unread} bytes are left")) }
    });
}

fn freeze_broker_after_a_message(cluster: &Cluster) {
    cluster.cli("topic consume t --from first --follow -n 1").succeeds();
    cluster.first_broker().freeze();
}

#[test]
fn the_rest_of_a_file_is_kept_after_an_interrupt() {
    let cluster = start_cluster_with_topic("t --queues 1");
    let input = cluster.directory().join("input");
    let lines: String = (0..400_000).map(|number| number.to_string() + "\n").collect();
    fs::write(&input, &lines).unwrap();
    let child = spawn_piped(&produce_keeping_failed(&cluster), fs::File::open(input).unwrap());
    freeze_broker_after_a_message(&cluster);
    send_signal(&child, Signal::TERM);
    cluster.first_broker().thaw();
    let text = finish_with(child, 1).stderr;
    assert!(text.contains("sends the rest"), "{text}");
    assert!(cluster.cli("topic consume t").succeeds() + &failed_lines(&cluster) == lines);
}

#[test]
fn a_file_is_kept_after_an_interrupt_while_its_line_ends_are_examined() {
    let cluster = start_cluster();
    let [input, failed] = ["input", "failed"].map(|name| cluster.directory().join(name));
    let lines = |end| ("x".repeat(1000) + end).repeat(20_000);
    fs::write(&input, lines("\r\n")).unwrap();
    let mut input = fs::File::open(input).unwrap();
    cluster.cli("topic create t --queues 1").succeeds();
    cluster.first_broker().freeze();
    let child = spawn_piped(&produce_keeping_failed(&cluster), input.try_clone().unwrap());
    eventually("the file is read", || input.stream_position().unwrap() > 0 || failed.exists());
    send_signal(&child, Signal::TERM);
    cluster.first_broker().thaw();
    let text = finish_with(child, 1).stderr;
    assert!(failed_lines(&cluster) == lines("\n"), "{text}");
}

/// Interrupts the command after it has read a pipe whose last line has no newline. Returns the error,
/// and what `--failed` has of that line.
fn interrupt_within_a_line(closes_pipe: bool) -> (String, String) {
    let cluster = start_cluster_with_topic("t --queues 1");
    let (rest, mut pipe) = std::io::pipe().unwrap();
    let child = spawn_piped(&produce_keeping_failed(&cluster), rest.try_clone().unwrap());
    pipe.write_all(b"first\n").unwrap();
    freeze_broker_after_a_message(&cluster);
    // More lines than may be in flight, so the last ones stay in the command's buffer.
    let lines = "ab\n".repeat(4200);
    pipe.write_all(format!("{lines}unfinished").as_bytes()).unwrap();
    wait_until_read(&pipe, 0);
    if closes_pipe {
        drop(pipe);
        // A process that another test is starting may hold the pipe open for a moment.
        assert_eq!(std::io::read_to_string(rest).unwrap(), "");
    }
    send_signal(&child, Signal::INT);
    send_signal(&child, Signal::TERM);
    let text = finish_with(child, 1).stderr;
    let kept = failed_lines(&cluster);
    let last = kept.trim_start_matches("first\n").strip_prefix(&lines).expect(&text).to_owned();
    (text, last)
}

#[test]
fn the_last_line_of_a_closed_pipe_is_kept_after_an_interrupt() {
    let (text, last) = interrupt_within_a_line(true);
    assert_eq!(last, "unfinished\n", "{text}");
    assert!(text.contains("the last line may be incomplete"), "{text}");
}

#[test]
fn the_unread_rest_of_an_interrupted_pipe_is_reported() {
    let (text, last) = interrupt_within_a_line(false);
    assert_eq!(last, "", "{text}");
    for part in [
        "more may be stored",
        "nothing after line 4201",
        "unfinished last line",
        "but not the unread input",
    ] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn each_line_of_an_interrupted_pipe_is_stored_or_kept_or_still_in_the_pipe() {
    let cluster = start_cluster_with_topic("t --queues 1");
    let (rest, mut pipe) = std::io::pipe().unwrap();
    let child = spawn_piped(&produce_keeping_failed(&cluster), rest.try_clone().unwrap());
    pipe.write_all(b"first\n").unwrap();
    freeze_broker_after_a_message(&cluster);
    // The lines fit into the pipe, are more than may be in flight, and no read ends at a line
    // boundary.
    let lines: String = (100_000..108_000).map(|number| number.to_string() + "\n").collect();
    pipe.write_all(lines.as_bytes()).unwrap();
    wait_until_read(&pipe, 29_999);
    drop(pipe);
    send_signal(&child, Signal::INT);
    send_signal(&child, Signal::TERM);
    let text = finish_with(child, 1).stderr;
    let left = failed_lines(&cluster) + &std::io::read_to_string(rest).unwrap();
    assert!(left.trim_start_matches("first\n") == lines, "{text}");
}

#[test]
fn an_interrupt_ends_the_copy_of_a_busy_pipe_between_two_lines() {
    let cluster = start_cluster();
    let failed = cluster.directory().join("failed");
    let (rest, mut pipe) = std::io::pipe().unwrap();
    let command = cluster.cli("topic produce").args(["no topic", "--failed"]).arg(&failed);
    let child = spawn_piped(&command, rest.try_clone().unwrap());
    let block = "abcdef\n".repeat(500);
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let blocks = (0..100_000).take_while(|_| !is_over.load(Relaxed));
            let written = blocks.inspect(|_| pipe.write_all(block.as_bytes()).unwrap()).count();
            drop(pipe);
            written
        });
        eventually("lines are copied", || fs::metadata(&failed).is_ok_and(|file| file.len() > 0));
        send_signal(&child, Signal::TERM);
        let text = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
        is_over.store(true, Relaxed);
        let left = fs::read_to_string(&failed).unwrap() + &std::io::read_to_string(rest).unwrap();
        assert!(left == block.repeat(writer.join().unwrap()), "{text}");
        assert!(text.contains("is missing the rest of the input: interrupted"), "{text}");
    });
}

#[test]
fn an_interrupted_copy_has_all_rejected_bytes_and_names_a_dropped_line() {
    let cluster = start_cluster_with_topic("t --queues 1");
    let utf_16 = b"\xff\xfea\0\n\0b\0\n\0";
    let long = vec![b'x'; 6_000_000];
    let cases: [(&[u8], &[u8], &str); 3] = [
        (utf_16, utf_16, "may be incomplete"),
        (&long, &long, "may be incomplete"),
        (b"no key\nk:a\nk:", b"no key\nk:a\n", "unfinished last line"),
    ];
    for (number, (input, kept, note)) in cases.into_iter().enumerate() {
        let failed = cluster.directory().join(format!("failed-{number}"));
        let command = cluster.cli("topic produce t -K: --failed").arg(&failed);
        let mut child = spawn_piped(&command, Stdio::piped());
        let mut pipe = child.stdin.take().unwrap();
        pipe.write_all(input).unwrap();
        wait_until_read(&pipe, 0);
        send_signal(&child, Signal::TERM);
        let text = finish_with(child, 1).stderr;
        assert!(fs::read(failed).unwrap() == kept && text.contains(note), "case {number}: {text}");
    }
}

#[test]
fn lines_read_from_a_pipe_after_a_malformed_one_are_reported_or_kept() {
    let cluster = start_cluster_with_topic("t --queues 1");
    let command = cluster.cli("topic produce t -K :").stdin("k:a\nb\nk:c\n");
    command.fails_with(1, "not stored: line 2-3, nothing after line 3 was read");
    let command = command.arg("--failed").arg(cluster.directory().join("failed"));
    command.fails_with(1, "correct the copy of line 2, then ");
    assert_eq!(failed_lines(&cluster), "b\nk:c\n");
}

#[test]
fn lines_are_kept_if_stderr_cannot_be_written() {
    let cluster = start_cluster_with_topic("t --queues 1");
    fs::write(cluster.directory().join("input"), "k:a\nb\nk:c\n").unwrap();
    let command = produce_keeping_failed(&cluster).args(["-K", ":", "--file", "input"]);
    assert_eq!(command.command().stderr(full_disk()).status().unwrap().code(), Some(1));
    assert_eq!(failed_lines(&cluster), "b\nk:c\n");
}

#[test]
fn invalid_message_json_is_rejected_with_its_line_number() {
    let cluster = start_cluster_with_topic("t --queues 1");
    let command = "topic produce t --input json --tag new -p r=us";
    for (line, reason) in [
        (&br#"{"value":"x"}"#[..], "\"value\" is unknown"),
        (br#"{"body":"x","key":"k"}"#, "\"key\" is unknown"),
        (br#"{"tag":"x"}"#, "either body or body_hex"),
        (br#"{"body":"x","body_hex":"78"}"#, "either body or body_hex"),
        (br#"{"body_hex":"abc"}"#, "hexadecimal"),
        (br#"{"body_hex":"+1"}"#, "hexadecimal"),
        (br#"{"body":{"a":1}}"#, "expected a string"),
        (br#"{"schema":2,"body":"x"}"#, "schema 2"),
        (b"{", "jq -c"),
        (b"\xff\xfe{\0}\0", "UTF-16"),
    ] {
        let text = cluster.cli(command).stdin(line).exits_with(1).stderr;
        assert!(text.contains("line 1: ") && text.contains(reason), "{reason}: {text}");
    }
    cluster
        .cli(command)
        .stdin(br#"{"body":"x","tag":"old","properties":{"r":"eu","n":"1"}}"#)
        .exits_with(0);
    assert_eq!(cluster.cli("topic consume t -f").arg("%v %g %p").succeeds(), "x new n=1 r=us");
}
