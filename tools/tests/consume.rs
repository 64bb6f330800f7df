//! `topic consume` against brokers in memory: its commits, where it ends, and how it reports
//! missing messages. Also how `topic produce` reports messages that are not stored.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here fails the test.

use std::fs::File;
use std::io::Read as _;
use std::process::{Child, Command, Output, Stdio};

use crate::fake::{FakeCluster, eventually};
use ringmq::Status;
use ringmq::{Message, Producer, Queue};
use rustix::process::{Pid, Signal, kill_process};

/// A cluster whose topic has one queue on each broker, with this many messages in each.
async fn cluster_with_messages(brokers: &[&str], lines: usize) -> FakeCluster {
    let fake = FakeCluster::start(brokers).await;
    fake.create_topic("t", 1);
    let client = fake.client().await;
    let producer: Producer = client.producer("p").build().await.unwrap();
    for broker in brokers {
        let mut deliveries = Vec::new();
        for n in 1..=lines {
            let message = Message::new("t", n.to_string());
            let message = message.queue(Queue::new("t", *broker, 0));
            deliveries.push(producer.enqueue(message).await.unwrap());
        }
        for delivery in deliveries {
            let _receipt = delivery.await.unwrap();
        }
    }
    fake
}

fn consume_command(fake: &FakeCluster, extra_args: &[&str]) -> Command {
    let mut command = crate::isolated_command();
    command.args(["--namesrv", &fake.name_server]);
    command.args(["topic", "consume", "t"]).args(extra_args);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Waits for a command to exit without blocking the servers, which run in this process.
async fn wait_for_output(child: Child) -> Output {
    tokio::task::spawn_blocking(move || child.wait_with_output().unwrap()).await.unwrap()
}

async fn consume_lines(fake: &FakeCluster, extra_args: &[&str]) -> Vec<String> {
    let output = wait_for_output(consume_command(fake, extra_args).spawn().unwrap()).await;
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

fn committed_offset(fake: &FakeCluster) -> Option<u64> {
    fake.with_broker(0, |broker| broker.groups.get("g")?.committed.values().next().copied())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_commits_what_was_printed_and_no_more() {
    let fake = cluster_with_messages(&["a"], 10).await;
    for expected in [["1", "2", "3"], ["4", "5", "6"]] {
        assert_eq!(consume_lines(&fake, &["--group", "g", "--count", "3"]).await, expected);
    }
    assert_eq!(committed_offset(&fake), Some(6));
    assert_eq!(consume_lines(&fake, &["--group", "g"]).await, ["7", "8", "9", "10"]);
    assert_eq!(committed_offset(&fake), Some(10));
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_left_unread_in_a_pipe_are_not_committed() {
    let fake = cluster_with_messages(&["a"], 10).await;
    let mut child = consume_command(&fake, &["--group", "g"]).spawn().unwrap();
    let mut reader = child.stdout.take().unwrap();
    let (read, reader) = tokio::task::spawn_blocking(move || {
        let mut three = [0; 6];
        reader.read_exact(&mut three).unwrap();
        (three, reader)
    })
    .await
    .unwrap();
    assert_eq!(&read, b"1\n2\n3\n");
    drop(reader);
    assert_eq!(wait_for_output(child).await.status.code(), Some(0), "its reader has enough");
    assert!(committed_offset(&fake).is_none_or(|offset| offset <= 3));
    assert_eq!(consume_lines(&fake, &["--group", "g"]).await.last().unwrap(), "10");
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_of_a_failed_or_interrupted_write_are_not_committed() {
    let fake = cluster_with_messages(&["a"], 10).await;
    let full = File::options().write(true).open("/dev/full").unwrap();
    let child = consume_command(&fake, &["--group", "g"]).stdout(full).spawn().unwrap();
    assert_eq!(wait_for_output(child).await.status.code(), Some(1));
    assert_eq!(committed_offset(&fake), None);
    // The reader pauses, and the text is larger than a pipe.
    let long = format!("%v {}\\n", "x".repeat(10_000));
    let mut command = consume_command(&fake, &["--group", "g", "--timeout", "1s", "-f", &long]);
    let mut child = command.spawn().unwrap();
    let mut reader = child.stdout.take().unwrap();
    let (first, reader) = tokio::task::spawn_blocking(move || {
        let mut first = [0];
        reader.read_exact(&mut first).unwrap();
        (first, reader)
    })
    .await
    .unwrap();
    assert_eq!(&first, b"1");
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    eventually("it ends", || child.try_wait().unwrap().is_some()).await;
    drop(reader);
    assert_eq!(committed_offset(&fake).unwrap_or(0), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_briefly_frozen_broker_does_not_end_consumption() {
    let fake = cluster_with_messages(&["a"], 20_000).await;
    let mut child = consume_command(&fake, &[]).spawn().unwrap();
    let mut reader = child.stdout.take().unwrap();
    let reading = tokio::task::spawn_blocking(move || {
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        text
    });
    eventually("some were sent", || fake.with_broker(0, |broker| broker.fetches) > 1).await;
    fake.with_broker(0, |broker| broker.is_frozen = true);
    let has_ended = |child: &mut Child| child.try_wait().unwrap().is_some();
    let has_queried = || fake.with_broker(0, |broker| broker.short_polls) > 0;
    eventually("it asks what is left", || has_queried() || has_ended(&mut child)).await;
    fake.with_broker(0, |broker| broker.is_frozen = false);
    assert_eq!(reading.await.unwrap().lines().count(), 20_000);
    assert_eq!(wait_for_output(child).await.status.code(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unresponsive_broker_causes_an_error_that_reports_progress() {
    let fake = cluster_with_messages(&["a"], 20_000).await;
    let child = consume_command(&fake, &["--timeout", "1s"]).spawn().unwrap();
    eventually("some were sent", || fake.with_broker(0, |broker| broker.fetches) > 1).await;
    fake.with_broker(0, |broker| broker.is_frozen = true);
    let output = wait_for_output(child).await;
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(5), "{text}");
    let printed = String::from_utf8_lossy(&output.stdout).lines().count();
    assert!(text.contains(&format!("after {printed} message")), "{text}");
    assert!(text.contains(&format!("t/a/0 is read up to {printed} of 20000")), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_group_reads_to_the_end_of_all_queues() {
    let fake = cluster_with_messages(&["a", "b"], 10).await;
    fake.with_broker(1, |broker| broker.heartbeat_errors.extend([Status::NotReady; 4]));
    assert_eq!(consume_lines(&fake, &["--group", "g"]).await.len(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_end_is_detected_after_filtered_out_messages() {
    let fake = cluster_with_messages(&["a"], 10).await;
    let child = consume_command(&fake, &["--group", "g", "--tags", "none"]).spawn().unwrap();
    let output = wait_for_output(child).await;
    assert!(output.status.success() && output.stdout.is_empty());
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains("do not match the filter count as consumed for the group g"),
        "{stderr}"
    );
    assert_eq!(committed_offset(&fake), Some(10));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_missed_range_is_reported_and_corruption_is_a_failure() {
    let fake = cluster_with_messages(&["a"], 100).await;
    fake.with_broker(0, |broker| broker.min_offsets.insert((1, 0), 20));
    let output = wait_for_output(consume_command(&fake, &["--from", "5"]).spawn().unwrap()).await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{stderr}");
    assert_eq!(
        stderr,
        "t/a/0: offsets 5 to 19 expired or were purged before they were read\n\
         missed 15 expired messages\n"
    );
    fake.with_broker(0, |broker| broker.corrupt.insert((1, 0), 40..100));
    let output = wait_for_output(consume_command(&fake, &["-q"]).spawn().unwrap()).await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert_eq!(
        stderr,
        "t/a/0: offsets 40 to 99 are corrupt on the broker's disk\n\
         error: missed 60 corrupt messages in 1 range\n"
    );
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().count(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_completes_after_an_interrupt_is_committed() {
    let fake = cluster_with_messages(&["a"], 10).await;
    // The text is larger than a pipe, so the write lasts until the text is read.
    let long = format!("%v {}\\n", "x".repeat(100_000));
    let mut child = consume_command(&fake, &["--group", "g", "-f", &long]).spawn().unwrap();
    let mut reader = child.stdout.take().unwrap();
    let signalled = Pid::from_child(&child);
    let reading = tokio::task::spawn_blocking(move || {
        let mut text = String::new();
        reader.read_exact(&mut [0]).unwrap();
        kill_process(signalled, Signal::INT).unwrap();
        reader.read_to_string(&mut text).unwrap();
        text.lines().count() as u64
    });
    assert_eq!(reading.await.unwrap(), 10);
    assert_eq!(wait_for_output(child).await.status.code(), Some(0));
    assert_eq!(committed_offset(&fake), Some(10));
}

/// A `topic consume --follow` that prints into a file until it is dropped.
struct FollowProcess {
    child: Child,
    out: tempfile::NamedTempFile,
}

impl FollowProcess {
    fn start(fake: &FakeCluster, extra_args: &[&str]) -> FollowProcess {
        let out = tempfile::NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mut command =
            consume_command(fake, &[&["--follow", "--from", "first"], extra_args].concat());
        let child = command.stdout(out.reopen().unwrap()).stderr(Stdio::null()).spawn().unwrap();
        FollowProcess { child, out }
    }

    fn lines(&self) -> Vec<String> {
        let text = std::fs::read_to_string(self.out.path()).unwrap();
        text.lines().map(str::to_owned).collect()
    }
}

impl Drop for FollowProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

async fn send(producer: &Producer, queue: u32, value: &str) {
    let message = Message::new("t", value.to_owned()).queue(Queue::new("t", "a", queue));
    let _receipt = producer.send(message).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn follow_reads_new_queues_and_a_recreated_topic() {
    let fake = cluster_with_messages(&["a"], 1).await;
    let following = FollowProcess::start(&fake, &[]);
    eventually("the first is printed", || following.lines() == ["1"]).await;
    let producer = fake.client().await.producer("p").build().await.unwrap();
    fake.with_broker(0, |broker| broker.topics.get_mut("t").unwrap().1 = 4);
    send(&producer, 3, "new queue").await;
    eventually("a new queue is read", || following.lines() == ["1", "new queue"]).await;
    fake.with_broker(0, |broker| broker.topics.insert("t".to_owned(), (9, 1)));
    let client = fake.client().await;
    let producer: Producer = client.producer("p").build().await.unwrap();
    send(&producer, 0, "made again").await;
    let all = ["1", "new queue", "made again"];
    eventually("the topic made again is read", || following.lines() == all).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_joins_gets_nothing_that_was_printed() {
    const QUEUES: u32 = 4;
    let fake = FakeCluster::start(&["a"]).await;
    fake.create_topic("t", QUEUES);
    let client = fake.client().await;
    let producer: Producer = client.producer("p").build().await.unwrap();
    for n in 0..40 {
        send(&producer, n % QUEUES, &n.to_string()).await;
    }
    let first = FollowProcess::start(&fake, &["--group", "g"]);
    eventually("all are printed", || first.lines().len() == 40).await;
    let second = FollowProcess::start(&fake, &["--group", "g"]);
    fake.wait_until("the members share the queues", |world| {
        let group = &world.brokers[0].groups["g"];
        group.members.len() == 2
            && group.members.values().all(|member| member.held_queues.len() == 2)
    })
    .await;
    for queue in 0..QUEUES {
        send(&producer, queue, "last").await;
    }
    let lines = || [first.lines(), second.lines()].concat();
    let last = || lines().iter().filter(|line| *line == "last").count();
    eventually("the last are printed", || last() == QUEUES as usize).await;
    assert_eq!(lines().len(), 44, "{:?}", second.lines());
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_on_an_offline_broker_are_reported_as_missing() {
    let fake = cluster_with_messages(&["a", "b"], 10).await;
    fake.with_broker(1, |broker| broker.alive = false);
    let output = wait_for_output(consume_command(&fake, &["-q"]).spawn().unwrap()).await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{stderr}");
    assert_eq!(stderr, "b is offline: messages of t there are not shown\n");
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().count(), 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn lines_that_are_not_stored_are_in_a_file_that_can_be_sent() {
    let fake = cluster_with_messages(&["a"], 0).await;
    let dir = tempfile::tempdir().unwrap();
    let [input, failed] = ["input", "failed"].map(|name| dir.path().join(name));
    let lines: Vec<String> = (0..20_000).map(|n| format!("{n:05}")).collect();
    std::fs::write(&input, lines.join("\n")).unwrap();
    let produce = async |extra_args: &[&str]| {
        fake.with_broker(0, |broker| broker.produce_errors.push_back(Status::BadRecord));
        let mut command = crate::isolated_command();
        command.args(["--namesrv", &fake.name_server]);
        command.args(["topic", "produce", "t", "--file"]).arg(&input).args(extra_args);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let output = wait_for_output(command.spawn().unwrap()).await;
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        stderr
    };
    let stderr = produce(&["--failed", failed.to_str().unwrap()]).await;
    assert!(stderr.contains("lines not stored: see "), "{stderr}");
    let kept = std::fs::read_to_string(&failed).unwrap();
    let kept: Vec<&str> = kept.lines().collect();
    assert!(kept.len() < lines.len() && kept.is_sorted(), "{}: {stderr}", kept.len());
    let mut all = self::consume_lines(&fake, &[]).await;
    all.extend(kept.iter().map(|line| (*line).to_owned()));
    all.sort_unstable();
    assert_eq!(all, lines, "each line is stored or in the file");
    // Without a file, the error lists the line numbers.
    let stderr = produce(&[]).await;
    assert!(stderr.contains("not stored: line 1") && stderr.contains("--failed FILE"), "{stderr}");
}
