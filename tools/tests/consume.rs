//! `topic consume` against brokers in memory: its commits, where it ends, and how it reports
//! missing messages. Also how `topic produce` reports messages that are not stored.

use std::io::Read as _;
use std::process::Stdio;

use crate::fake::{FakeCluster, eventually};
use ringmq::Status;
use ringmq::{Message, Producer, Queue};
use ringmq_test_kit::{CliCommand, CommandOutput, ServerProcess, Signal};

use crate::support::{finish_with, full_disk, send_signal, spawn_piped, wait_for_exit};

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

/// The servers run on the runtime's threads, so a test's own thread may wait for a command.
fn consume(fake: &FakeCluster, flags: &str) -> CliCommand {
    CliCommand::new(&format!("topic consume t {flags}")).namesrv(&fake.name_server)
}

fn lines_of(text: &str) -> Vec<String> {
    text.lines().map(str::to_owned).collect()
}

fn consume_lines(fake: &FakeCluster, flags: &str) -> Vec<String> {
    lines_of(&consume(fake, flags).succeeds())
}

fn committed_offset(fake: &FakeCluster) -> Option<u64> {
    fake.with_broker(0, |broker| broker.groups.get("g")?.committed.values().next().copied())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_commits_what_was_printed_and_no_more() {
    let fake = cluster_with_messages(&["a"], 10).await;
    for expected in [["1", "2", "3"], ["4", "5", "6"]] {
        assert_eq!(consume_lines(&fake, "--group g --count 3"), expected);
    }
    assert_eq!(committed_offset(&fake), Some(6));
    assert_eq!(consume_lines(&fake, "--group g"), ["7", "8", "9", "10"]);
    assert_eq!(committed_offset(&fake), Some(10));
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_left_unread_in_a_pipe_are_not_committed() {
    let fake = cluster_with_messages(&["a"], 10).await;
    let mut child = spawn_piped(&consume(&fake, "--group g"), Stdio::null());
    let mut read = [0; 6];
    child.stdout.take().unwrap().read_exact(&mut read).unwrap();
    assert_eq!(&read, b"1\n2\n3\n");
    // Its reader has enough.
    finish_with(child, 0);
    assert!(committed_offset(&fake).is_none_or(|offset| offset <= 3));
    assert_eq!(consume_lines(&fake, "--group g").last().unwrap(), "10");
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_of_a_failed_or_interrupted_write_are_not_committed() {
    let fake = cluster_with_messages(&["a"], 10).await;
    let output = consume(&fake, "--group g").command().stdout(full_disk()).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(committed_offset(&fake), None);
    // The reader pauses, and the text is larger than a pipe.
    let long = format!("%v {}\\n", "x".repeat(10_000));
    let mut child =
        spawn_piped(&consume(&fake, "--group g --timeout 1s -f").arg(long), Stdio::null());
    let mut first = [0];
    child.stdout.as_mut().unwrap().read_exact(&mut first).unwrap();
    assert_eq!(&first, b"1");
    send_signal(&child, Signal::INT);
    wait_for_exit(&mut child);
    assert_eq!(committed_offset(&fake).unwrap_or(0), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_briefly_frozen_broker_does_not_end_consumption() {
    let fake = cluster_with_messages(&["a"], 20_000).await;
    let consumer = consume(&fake, "").spawn();
    eventually("some were sent", || fake.with_broker(0, |broker| broker.fetches) > 1).await;
    fake.with_broker(0, |broker| broker.is_frozen = true);
    let has_queried = || fake.with_broker(0, |broker| broker.short_polls) > 0;
    eventually("it asks what is left", || has_queried() || consumer.has_exited()).await;
    fake.with_broker(0, |broker| broker.is_frozen = false);
    assert_eq!(consumer.wait_for_exit(), Some(0));
    assert_eq!(consumer.read_stdout_to_end().lines().count(), 20_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unresponsive_broker_causes_an_error_that_reports_progress() {
    let fake = cluster_with_messages(&["a"], 20_000).await;
    let child = spawn_piped(&consume(&fake, "--timeout 1s"), Stdio::null());
    eventually("some were sent", || fake.with_broker(0, |broker| broker.fetches) > 1).await;
    fake.with_broker(0, |broker| broker.is_frozen = true);
    let CommandOutput { stdout, stderr: text, .. } = finish_with(child, 5);
    let printed = stdout.lines().count();
    assert!(text.contains(&format!("after {printed} message")), "{text}");
    assert!(text.contains(&format!("t/a/0 is read up to {printed} of 20000")), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_group_reads_to_the_end_of_all_queues() {
    let fake = cluster_with_messages(&["a", "b"], 10).await;
    fake.with_broker(1, |broker| broker.heartbeat_errors.extend([Status::NotReady; 4]));
    assert_eq!(consume_lines(&fake, "--group g").len(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_end_is_detected_after_filtered_out_messages() {
    let fake = cluster_with_messages(&["a"], 10).await;
    let CommandOutput { stdout, stderr, .. } =
        consume(&fake, "--group g --tags none").exits_with(0);
    assert!(stdout.is_empty());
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
    let output = consume(&fake, "--from 5").exits_with(0);
    assert_eq!(
        output.stderr,
        "t/a/0: offsets 5 to 19 expired or were purged before they were read\n\
         missed 15 expired messages\n"
    );
    fake.with_broker(0, |broker| broker.corrupt.insert((1, 0), 40..100));
    let output = consume(&fake, "-q").exits_with(1);
    assert_eq!(
        output.stderr,
        "t/a/0: offsets 40 to 99 are corrupt on the broker's disk\n\
         error: missed 60 corrupt messages in 1 range\n"
    );
    assert_eq!(output.stdout.lines().count(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_completes_after_an_interrupt_is_committed() {
    let fake = cluster_with_messages(&["a"], 10).await;
    // The text is larger than a pipe, so the write lasts until the text is read.
    let long = format!("%v {}\\n", "x".repeat(100_000));
    let mut child = spawn_piped(&consume(&fake, "--group g -f").arg(long), Stdio::null());
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    send_signal(&child, Signal::INT);
    assert_eq!(finish_with(child, 0).stdout.lines().count(), 10);
    assert_eq!(committed_offset(&fake), Some(10));
}

fn follow(fake: &FakeCluster, flags: &str) -> ServerProcess {
    consume(fake, &format!("--follow --from first {flags}")).spawn()
}

async fn send(producer: &Producer, queue: u32, value: &str) {
    let message = Message::new("t", value.to_owned()).queue(Queue::new("t", "a", queue));
    let _receipt = producer.send(message).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn follow_reads_new_queues_and_a_recreated_topic() {
    let fake = cluster_with_messages(&["a"], 1).await;
    let following = follow(&fake, "");
    eventually("the first is printed", || lines_of(&following.stdout()) == ["1"]).await;
    let producer = fake.client().await.producer("p").build().await.unwrap();
    fake.with_broker(0, |broker| broker.topics.get_mut("t").unwrap().1 = 4);
    send(&producer, 3, "new queue").await;
    eventually("a new queue is read", || lines_of(&following.stdout()) == ["1", "new queue"]).await;
    fake.with_broker(0, |broker| broker.topics.insert("t".to_owned(), (9, 1)));
    let client = fake.client().await;
    let producer: Producer = client.producer("p").build().await.unwrap();
    send(&producer, 0, "made again").await;
    let all = ["1", "new queue", "made again"];
    eventually("the topic made again is read", || lines_of(&following.stdout()) == all).await;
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
    let first = follow(&fake, "--group g");
    eventually("all are printed", || lines_of(&first.stdout()).len() == 40).await;
    let second = follow(&fake, "--group g");
    fake.wait_until("the members share the queues", |world| {
        let group = &world.brokers[0].groups["g"];
        group.members.len() == 2
            && group.members.values().all(|member| member.held_queues.len() == 2)
    })
    .await;
    for queue in 0..QUEUES {
        send(&producer, queue, "last").await;
    }
    let lines = || [lines_of(&first.stdout()), lines_of(&second.stdout())].concat();
    let last = || lines().iter().filter(|line| *line == "last").count();
    eventually("the last are printed", || last() == QUEUES as usize).await;
    assert_eq!(lines().len(), 44, "{:?}", lines_of(&second.stdout()));
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_on_an_offline_broker_are_reported_as_missing() {
    let fake = cluster_with_messages(&["a", "b"], 10).await;
    fake.with_broker(1, |broker| broker.alive = false);
    let output = consume(&fake, "-q").exits_with(0);
    assert_eq!(output.stderr, "b is offline: messages of t there are not shown\n");
    assert_eq!(output.stdout.lines().count(), 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn lines_that_are_not_stored_are_in_a_file_that_can_be_sent() {
    let fake = cluster_with_messages(&["a"], 0).await;
    let dir = tempfile::tempdir().unwrap();
    let [input, failed] = ["input", "failed"].map(|name| dir.path().join(name));
    let lines: Vec<String> = (0..20_000).map(|n| format!("{n:05}")).collect();
    std::fs::write(&input, lines.join("\n")).unwrap();
    let produce = |extra_args: &[&str]| {
        fake.with_broker(0, |broker| broker.produce_errors.push_back(Status::BadRecord));
        let command = CliCommand::new("topic produce t --file").arg(&input).args(extra_args);
        command.namesrv(&fake.name_server).exits_with(1).stderr
    };
    let stderr = produce(&["--failed", failed.to_str().unwrap()]);
    assert!(stderr.contains("lines not stored: see "), "{stderr}");
    let kept = std::fs::read_to_string(&failed).unwrap();
    let kept: Vec<&str> = kept.lines().collect();
    assert!(kept.len() < lines.len() && kept.is_sorted(), "{}: {stderr}", kept.len());
    let mut all = consume_lines(&fake, "");
    all.extend(kept.iter().map(|line| (*line).to_owned()));
    all.sort_unstable();
    assert_eq!(all, lines, "each line is stored or in the file");
    // Without a file, the error lists the line numbers.
    let stderr = produce(&[]);
    assert!(stderr.contains("not stored: line 1") && stderr.contains("--failed FILE"), "{stderr}");
}
