//! The input formats of `topic produce`: lines with keys, a whole file, and exported JSON.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here fails the test.

use std::fs;
use std::io::{Seek as _, Write as _};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Child, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use ringmq::{Client, Message};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::dev::{
    DevCluster, expect_exit, full_disk, parse_json, seeded_random, send_signal, split_args,
    temp_dir,
};
use crate::wait::{eventually, eventually_within, freeze};

const BOM: &str = "\u{feff}";

/// Sends a file to a new topic with one queue.
fn send_file(dev: &DevCluster, dir: &Path, topic: &str, options: &str, content: &[u8]) -> Output {
    let file = dir.join(topic);
    fs::write(&file, content).unwrap();
    dev.run_ok(&["topic", "create", topic, "--queues", "1"]);
    let command = ["topic", "produce", topic, "--file", file.to_str().unwrap()];
    dev.run(&[&command[..], &split_args(options)].concat())
}

fn keys_and_bodies(dev: &DevCluster, topic: &str) -> String {
    dev.run_ok(&["topic", "consume", topic, "-f", "%k=%v|"])
}

/// The fields that a re-imported message shares with its original.
fn preserved_fields(messages: Vec<Value>) -> Vec<Value> {
    let fields =
        ["body", "body_hex", "tag", "keys", "properties", "group", "message_id", "born_ms"];
    messages.iter().map(|message| json!(fields.map(|field| &message[field]))).collect()
}

#[test]
fn the_id_of_what_was_sent_is_printed_and_sizes_are_exact() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    dev.run_ok(&split_args("topic create t --queues 1"));
    let text = expect_exit(&dev.run(&split_args("topic produce t --count 1 --size 0")), 0);
    let summary =
        parse_json(&dev.run_ok(&split_args("topic produce t --count 3 --size 1 -o json")));
    let stored = dev.messages("t");
    assert_eq!(stored[0]["body_bytes"], 0);
    assert!(text.contains(&format!("ID {}", stored[0]["message_id"].as_str().unwrap())), "{text}");
    assert_eq!(summary["produced"]["first_message_id"], stored[1]["message_id"]);
    assert_eq!(summary["produced"]["last_message_id"], stored[3]["message_id"]);
    let text = expect_exit(&dev.run(&split_args("topic produce t --count 1 --size 9000TB")), 1);
    assert!(text.contains("4194304 bytes"), "{text}");
}

#[test]
fn an_empty_line_that_deletes_a_key_is_reported_or_skipped() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    dev.run_ok(&split_args("topic create prices --latest-per-key --queues 1"));
    let send = |options: &str, input: &str| {
        let command = format!("topic produce prices -q {options}");
        expect_exit(&dev.run_with_stdin(&split_args(&command), input.as_bytes()), 0)
    };
    let text = send("--key a", "1\n\n");
    assert!(text.contains("line 2") && text.contains("tombstone"), "{text}");
    let text = send("--key b --skip-empty", "2\n\n\r\n");
    assert!(text.contains("carriage return") && text.lines().count() == 1, "{text}");
    assert_eq!(send("--key c --tombstone", "\n"), "");
    assert_eq!(send("-K :", "d:4\n\n"), "");
    assert!(send("-K :", "e:\n").contains("tombstone"));
    assert!(send("--key f --input whole", "").contains("tombstone"));
    assert_eq!(send("--key g", BOM), "", "an empty file, as Notepad saves it");
    assert_eq!(keys_and_bodies(&dev, "prices"), "a=1|a=|b=2|c=|d=4|e=|f=|");
    assert_eq!(
        expect_exit(&dev.run_with_stdin(&split_args("topic produce plain -q"), b"1\n\n"), 0),
        ""
    );
}

#[test]
fn each_line_can_have_its_key() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    let dir = directory.path();
    let windows = format!("{BOM}tea:5:00\r\n\r\n  \r\n:none\r\ncafé:6");
    expect_exit(&send_file(&dev, dir, "a", "-K :", windows.as_bytes()), 0);
    assert_eq!(keys_and_bodies(&dev, "a"), "tea=5:00|=none|café=6|");
    expect_exit(&send_file(&dev, dir, "b", "-K \\t --key all", b"k\tv\tw\n"), 0);
    assert_eq!(keys_and_bodies(&dev, "b"), "k all=v\tw|");
    let text = expect_exit(&send_file(&dev, dir, "c", "-K ::", b"a::1\nb::2\r\n"), 0);
    assert!(text.contains("only some lines end with a carriage return"), "{text}");
    assert_eq!(keys_and_bodies(&dev, "c"), "a=1|b=2\r|");
    let text = expect_exit(&send_file(&dev, dir, "mac", "-K :", b"a:1\rb:2\r"), 0);
    assert!(text.contains("the input is one line"), "{text}");

    let failed = dir.join("failed");
    let options = format!("-K : --failed {}", failed.display());
    let text = expect_exit(&send_file(&dev, dir, "d", &options, b"a:1\n\nplain\nb:2\n"), 1);
    assert!(text.contains("line 3: it has no \":\""), "{text}");
    assert_eq!(keys_and_bodies(&dev, "d"), "a=1|");
    assert_eq!(fs::read_to_string(failed).unwrap(), "plain\nb:2\n");
    let text = expect_exit(&send_file(&dev, dir, "e", "-K :", b"caf\xe9:1\n"), 1);
    assert!(text.contains("line 1: its key is not UTF-8"), "{text}");
}

#[test]
fn a_whole_file_is_one_message_byte_for_byte() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    let dir = directory.path();
    let longest = vec![b'\n'; Message::BODY_BYTES_MAX];
    let files = [&b"\xef\xbb\xbfone\r\ntwo\r\n"[..], b"\xff\xfeo\0\n\0", b"", &longest];
    for (topic, file) in ["a", "b", "c", "d"].into_iter().zip(files) {
        expect_exit(&send_file(&dev, dir, topic, "--input whole", file), 0);
        let printed = dev.run(&["topic", "consume", topic, "-f", "%v|"]).stdout;
        assert!(printed == [file, b"|"].concat(), "{topic}");
    }
    let longer = [&longest[..], b"x"].concat();
    let text =
        expect_exit(&dev.run_with_stdin(&split_args("topic produce c --input whole"), &longer), 1);
    assert!(
        text.contains("more than 4194304 bytes") && text.contains("0 messages stored"),
        "{text}"
    );
    expect_exit(&dev.run(&split_args("topic produce c --input whole -K :")), 2);
}

#[test]
fn exported_json_is_sent_back_unchanged() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    let dir = directory.path();
    for topic in ["t", "copy"] {
        dev.run_ok(&["topic", "create", topic, "--queues", "1", "--type", "unspecified"]);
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
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::connect(&dev.namesrv).await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        for message in messages {
            let _receipt = producer.send(message).await.unwrap();
        }
        client.shutdown(Duration::from_secs(10)).await.unwrap();
    });
    let exported = dev.run_ok(&split_args("topic consume t -o json"));
    assert!(exported.contains("body_hex") && exported.contains("\"flag\":-7"));
    expect_exit(
        &dev.run_with_stdin(&split_args("topic produce copy --input json"), exported.as_bytes()),
        0,
    );
    let original = preserved_fields(dev.messages("t"));
    assert_eq!((original.len(), &preserved_fields(dev.messages("copy"))), (42, &original));

    // As an editor on Windows saves it; the first line has a message group.
    let windows =
        format!("{BOM}{}\r\n", exported.split_once('\n').unwrap().1.replace('\n', "\r\n"));
    assert_eq!(
        expect_exit(&send_file(&dev, dir, "w", "--input json -q", windows.as_bytes()), 0),
        ""
    );
    assert_eq!(preserved_fields(dev.messages("w")), original[1..]);
}

#[test]
fn exported_dead_letters_are_sent_back() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    let dir = directory.path();
    expect_exit(&send_file(&dev, dir, "t", "--tag paid --key k -p r=eu", b"\xff\x00\n"), 0);
    dev.run_ok(&split_args("group create g --max-attempts 1"));
    crate::cluster::dead_letter_all(&dev, "g", "t", 1);
    let exported = dev.run_ok(&split_args("dlq export g"));
    expect_exit(&send_file(&dev, dir, "again", "--input json", exported.as_bytes()), 0);
    assert_eq!(preserved_fields(dev.messages("again")), preserved_fields(dev.messages("t")));
}

#[test]
fn a_rejected_line_and_all_after_it_are_kept_byte_for_byte() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    dev.run_ok(&split_args("topic create t --queues 1"));
    let long = [&vec![b'x'; 5_000_000][..], b"\nc\n"].concat();
    let cases: [(&[u8], &[u8], &str); 2] =
        [(b"", b"\xff\xfea\0\n\0b\0\n\0", "iconv"), (b"a\n", &long, "split it")];
    for (number, (sent, rejected, advice)) in cases.into_iter().enumerate() {
        let file = directory.path().join(format!("failed-{number}"));
        let command = ["topic", "produce", "t", "--file", "-", "--failed", file.to_str().unwrap()];
        let text = expect_exit(&dev.run_with_stdin(&command, &[sent, rejected].concat()), 1);
        assert!(text.contains(advice) && !text.contains("missing"), "{text}");
        assert!(std::fs::read(file).unwrap() == rejected, "case {number}");
    }
    assert_eq!(dev.run_ok(&split_args("topic consume t")), "a\n");
    let text = expect_exit(&dev.run_with_stdin(&split_args("topic produce t"), b"a\0:\0\n\0"), 0);
    assert!(text.contains("looks like UTF-16"), "{text}");
}

/// Starts to send to a new topic `t`, with `--failed`.
fn start_sending(dev: &DevCluster, input: Stdio, failed: &Path) -> Child {
    dev.run_ok(&split_args("topic create t --queues 1"));
    let failed = failed.to_str().unwrap();
    dev.spawn(&["topic", "produce", "t", "--timeout=1m", "--failed", failed], input)
}

fn wait_until_read(pipe: impl AsFd, unread_max: u64) {
    eventually_within(Duration::from_secs(30), "the pipe is read", || {
        let unread = rustix::io::ioctl_fionread(&pipe).unwrap();
        if unread <= unread_max { Ok(()) } else { Err(format!("{unread} bytes are left")) }
    });
}

fn freeze_broker_after_a_message(dev: &DevCluster) {
    dev.run_ok(&split_args("topic consume t --from first --follow -n 1"));
    freeze(&dev.child);
}

#[test]
fn the_rest_of_a_file_is_kept_after_an_interrupt() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    let [input, failed] = ["input", "failed"].map(|name| directory.path().join(name));
    let lines: String = (0..400_000).map(|number| number.to_string() + "\n").collect();
    fs::write(&input, &lines).unwrap();
    let child = start_sending(&dev, fs::File::open(input).unwrap().into(), &failed);
    freeze_broker_after_a_message(&dev);
    send_signal(&child, Signal::TERM);
    send_signal(&dev.child, Signal::CONT);
    let text = expect_exit(&child.wait_with_output().unwrap(), 1);
    assert!(text.contains("sends the rest"), "{text}");
    assert!(
        dev.run_ok(&split_args("topic consume t")) + &fs::read_to_string(failed).unwrap() == lines
    );
}

#[test]
fn a_file_is_kept_after_an_interrupt_while_its_line_ends_are_examined() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    let [input, failed] = ["input", "failed"].map(|name| directory.path().join(name));
    let lines = |end| ("x".repeat(1000) + end).repeat(20_000);
    fs::write(&input, lines("\r\n")).unwrap();
    let mut input = fs::File::open(input).unwrap();
    dev.run_ok(&split_args("topic create t --queues 1"));
    freeze(&dev.child);
    let command = ["topic", "produce", "t", "--timeout=1m", "--failed", failed.to_str().unwrap()];
    let child = dev.spawn(&command, input.try_clone().unwrap().into());
    eventually("the file is read", || input.stream_position().unwrap() > 0 || failed.exists());
    send_signal(&child, Signal::TERM);
    send_signal(&dev.child, Signal::CONT);
    let text = expect_exit(&child.wait_with_output().unwrap(), 1);
    assert!(fs::read_to_string(failed).unwrap() == lines("\n"), "{text}");
}

/// Interrupts the command after it has read a pipe whose last line has no newline. Returns the error,
/// and what `--failed` has of that line.
fn interrupt_within_a_line(closes_pipe: bool) -> (String, String) {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    let (rest, mut pipe) = std::io::pipe().unwrap();
    let child =
        start_sending(&dev, rest.try_clone().unwrap().into(), &directory.path().join("failed"));
    pipe.write_all(b"first\n").unwrap();
    freeze_broker_after_a_message(&dev);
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
    let text = expect_exit(&child.wait_with_output().unwrap(), 1);
    let kept = fs::read_to_string(directory.path().join("failed")).unwrap();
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
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    let failed = directory.path().join("failed");
    let (rest, mut pipe) = std::io::pipe().unwrap();
    let child = start_sending(&dev, rest.try_clone().unwrap().into(), &failed);
    pipe.write_all(b"first\n").unwrap();
    freeze_broker_after_a_message(&dev);
    // The lines fit into the pipe, are more than may be in flight, and no read ends at a line
    // boundary.
    let lines: String = (100_000..108_000).map(|number| number.to_string() + "\n").collect();
    pipe.write_all(lines.as_bytes()).unwrap();
    wait_until_read(&pipe, 29_999);
    drop(pipe);
    send_signal(&child, Signal::INT);
    send_signal(&child, Signal::TERM);
    let text = expect_exit(&child.wait_with_output().unwrap(), 1);
    let left = fs::read_to_string(failed).unwrap() + &std::io::read_to_string(rest).unwrap();
    assert!(left.trim_start_matches("first\n") == lines, "{text}");
}

#[test]
fn an_interrupt_ends_the_copy_of_a_busy_pipe_between_two_lines() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    let failed = directory.path().join("failed");
    let (rest, mut pipe) = std::io::pipe().unwrap();
    let command = ["topic", "produce", "no topic", "--failed", failed.to_str().unwrap()];
    let child = dev.spawn(&command, rest.try_clone().unwrap().into());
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
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    dev.run_ok(&split_args("topic create t --queues 1"));
    let utf_16 = b"\xff\xfea\0\n\0b\0\n\0";
    let long = vec![b'x'; 6_000_000];
    let cases: [(&[u8], &[u8], &str); 3] = [
        (utf_16, utf_16, "may be incomplete"),
        (&long, &long, "may be incomplete"),
        (b"no key\nk:a\nk:", b"no key\nk:a\n", "unfinished last line"),
    ];
    for (number, (input, kept, note)) in cases.into_iter().enumerate() {
        let failed = directory.path().join(format!("failed-{number}"));
        let command = ["topic", "produce", "t", "-K:", "--failed", failed.to_str().unwrap()];
        let mut child = dev.spawn(&command, Stdio::piped());
        let mut pipe = child.stdin.take().unwrap();
        pipe.write_all(input).unwrap();
        wait_until_read(&pipe, 0);
        send_signal(&child, Signal::TERM);
        let text = expect_exit(&child.wait_with_output().unwrap(), 1);
        assert!(fs::read(failed).unwrap() == kept && text.contains(note), "case {number}: {text}");
    }
}

#[test]
fn lines_read_from_a_pipe_after_a_malformed_one_are_reported_or_kept() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    dev.run_ok(&split_args("topic create t --queues 1"));
    let command = split_args("topic produce t -K :");
    let input = b"k:a\nb\nk:c\n";
    let text = expect_exit(&dev.run_with_stdin(&command, input), 1);
    assert!(text.contains("not stored: line 2-3, nothing after line 3 was read"), "{text}");
    let failed = directory.path().join("failed");
    let command = [&command[..], &["--failed", failed.to_str().unwrap()]].concat();
    let text = expect_exit(&dev.run_with_stdin(&command, input), 1);
    assert!(text.contains("correct the copy of line 2, then "), "{text}");
    assert_eq!(fs::read_to_string(failed).unwrap(), "b\nk:c\n");
}

#[test]
fn lines_are_kept_if_stderr_cannot_be_written() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    dev.run_ok(&split_args("topic create t --queues 1"));
    fs::write(directory.path().join("input"), "k:a\nb\nk:c\n").unwrap();
    let mut command = dev.command(&split_args("topic produce t -K : --file input --failed failed"));
    expect_exit(&command.current_dir(&directory).stderr(full_disk()).output().unwrap(), 1);
    assert_eq!(fs::read_to_string(directory.path().join("failed")).unwrap(), "b\nk:c\n");
}

#[test]
fn invalid_message_json_is_rejected_with_its_line_number() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    dev.run_ok(&split_args("topic create t --queues 1"));
    let command = split_args("topic produce t --input json --tag new -p r=us");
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
        let text = expect_exit(&dev.run_with_stdin(&command, line), 1);
        assert!(text.contains("line 1: ") && text.contains(reason), "{reason}: {text}");
    }
    expect_exit(
        &dev.run_with_stdin(
            &command,
            br#"{"body":"x","tag":"old","properties":{"r":"eu","n":"1"}}"#,
        ),
        0,
    );
    assert_eq!(dev.run_ok(&["topic", "consume", "t", "-f", "%v %g %p"]), "x new n=1 r=us");
}
