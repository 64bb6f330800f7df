//! `topic consume` against brokers in memory: its commits, where it ends, and how it reports
//! missing messages. Also how `topic produce` reports messages that are not stored.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use std::fs::File;
use std::io::Read as _;
use std::process::{Child, Command, Output, Stdio};

use crate::fake::{Fake, eventually};
use ringmq::Status;
use ringmq::{Message, Producer, Queue};
use rustix::process::{Pid, Signal, kill_process};

/// A cluster whose topic has one queue on each broker, with this many messages in each.
async fn cluster(brokers: &[&str], lines: usize) -> Fake {
    let fake = Fake::start(brokers).await;
    fake.topic("t", 1);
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

fn consume(fake: &Fake, more: &[&str]) -> Command {
    let mut command = crate::program();
    command.args(["--namesrv", &fake.name_server]);
    command.args(["topic", "consume", "t"]).args(more);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Waits for the end of a command without blocking the servers, which run in this process.
async fn ended(child: Child) -> Output {
    tokio::task::spawn_blocking(move || child.wait_with_output().unwrap()).await.unwrap()
}

async fn lines(fake: &Fake, more: &[&str]) -> Vec<String> {
    let output = ended(consume(fake, more).spawn().unwrap()).await;
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

fn committed(fake: &Fake) -> Option<u64> {
    fake.with(0, |broker| broker.groups.get("g")?.committed.values().next().copied())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_commits_what_was_printed_and_no_more() {
    let fake = cluster(&["a"], 10).await;
    for expected in [["1", "2", "3"], ["4", "5", "6"]] {
        assert_eq!(lines(&fake, &["--group", "g", "--count", "3"]).await, expected);
    }
    assert_eq!(committed(&fake), Some(6));
    assert_eq!(lines(&fake, &["--group", "g"]).await, ["7", "8", "9", "10"]);
    assert_eq!(committed(&fake), Some(10));
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_reader_of_a_pipe_left_in_it_is_not_committed() {
    let fake = cluster(&["a"], 10).await;
    let mut child = consume(&fake, &["--group", "g"]).spawn().unwrap();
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
    assert_eq!(ended(child).await.status.code(), Some(0), "its reader has enough");
    assert!(committed(&fake).is_none_or(|offset| offset <= 3));
    assert_eq!(lines(&fake, &["--group", "g"]).await.last().unwrap(), "10");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_written_or_is_interrupted_is_not_committed() {
    let fake = cluster(&["a"], 10).await;
    let full = File::options().write(true).open("/dev/full").unwrap();
    let child = consume(&fake, &["--group", "g"]).stdout(full).spawn().unwrap();
    assert_eq!(ended(child).await.status.code(), Some(1));
    assert_eq!(committed(&fake), None);
    // The reader pauses, and the text is larger than a pipe.
    let long = format!("%v {}\\n", "x".repeat(10_000));
    let mut command = consume(&fake, &["--group", "g", "--timeout", "1s", "-f", &long]);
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
    assert_eq!(committed(&fake).unwrap_or(0), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_is_silent_for_a_while_is_not_the_end() {
    let fake = cluster(&["a"], 20_000).await;
    let mut child = consume(&fake, &[]).spawn().unwrap();
    let mut reader = child.stdout.take().unwrap();
    let reading = tokio::task::spawn_blocking(move || {
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        text
    });
    eventually("some were sent", || fake.with(0, |broker| broker.fetches) > 1).await;
    fake.with(0, |broker| broker.is_frozen = true);
    let has_ended = |child: &mut Child| child.try_wait().unwrap().is_some();
    let asks = || fake.with(0, |broker| broker.looks) > 0;
    eventually("it asks what is left", || asks() || has_ended(&mut child)).await;
    fake.with(0, |broker| broker.is_frozen = false);
    assert_eq!(reading.await.unwrap().lines().count(), 20_000);
    assert_eq!(ended(child).await.status.code(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_stays_away_is_an_error_that_says_how_far_it_came() {
    let fake = cluster(&["a"], 20_000).await;
    let child = consume(&fake, &["--timeout", "1s"]).spawn().unwrap();
    eventually("some were sent", || fake.with(0, |broker| broker.fetches) > 1).await;
    fake.with(0, |broker| broker.is_frozen = true);
    let output = ended(child).await;
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(5), "{text}");
    let printed = String::from_utf8_lossy(&output.stdout).lines().count();
    assert!(text.contains(&format!("after {printed} message")), "{text}");
    assert!(text.contains(&format!("t/a/0 is read up to {printed} of 20000")), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_end_of_a_new_group_is_that_of_all_queues() {
    let fake = cluster(&["a", "b"], 10).await;
    fake.with(1, |broker| broker.refuse_heartbeats.extend([Status::NotReady; 4]));
    assert_eq!(lines(&fake, &["--group", "g"]).await.len(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_end_is_found_behind_messages_that_a_filter_leaves_out() {
    let fake = cluster(&["a"], 10).await;
    let child = consume(&fake, &["--group", "g", "--tags", "none"]).spawn().unwrap();
    let output = ended(child).await;
    assert!(output.status.success() && output.stdout.is_empty());
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("do not match the filter count as consumed for the group g"), "{said}");
    assert_eq!(committed(&fake), Some(10));
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_missed_is_a_line_for_each_range_and_damage_is_a_failure() {
    let fake = cluster(&["a"], 100).await;
    fake.with(0, |broker| broker.mins.insert((1, 0), 20));
    let output = ended(consume(&fake, &["--from", "5"]).spawn().unwrap()).await;
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{said}");
    assert_eq!(
        said,
        "t/a/0: offsets 5 to 19 expired or were purged before they were read\n\
         missed 15 expired messages\n"
    );
    fake.with(0, |broker| broker.damaged.insert((1, 0), 40..100));
    let output = ended(consume(&fake, &["-q"]).spawn().unwrap()).await;
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert_eq!(
        said,
        "t/a/0: offsets 40 to 99 are corrupt on the broker's disk\n\
         error: missed 60 corrupt messages in 1 range\n"
    );
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().count(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_being_written_at_an_interrupt_is_committed() {
    let fake = cluster(&["a"], 10).await;
    // The text is larger than a pipe, so the write lasts until the text is read.
    let long = format!("%v {}\\n", "x".repeat(100_000));
    let mut child = consume(&fake, &["--group", "g", "-f", &long]).spawn().unwrap();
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
    assert_eq!(ended(child).await.status.code(), Some(0));
    assert_eq!(committed(&fake), Some(10));
}

/// A `topic consume --follow` that prints into a file until it is dropped.
struct Following {
    child: Child,
    out: tempfile::NamedTempFile,
}

impl Following {
    fn start(fake: &Fake, more: &[&str]) -> Following {
        let out = tempfile::NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mut command = consume(fake, &[&["--follow", "--from", "first"], more].concat());
        let child = command.stdout(out.reopen().unwrap()).stderr(Stdio::null()).spawn().unwrap();
        Following { child, out }
    }

    fn lines(&self) -> Vec<String> {
        let text = std::fs::read_to_string(self.out.path()).unwrap();
        text.lines().map(str::to_owned).collect()
    }
}

impl Drop for Following {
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
async fn following_reads_new_queues_and_a_topic_that_is_made_again() {
    let fake = cluster(&["a"], 1).await;
    let following = Following::start(&fake, &[]);
    eventually("the first is printed", || following.lines() == ["1"]).await;
    let producer = fake.client().await.producer("p").build().await.unwrap();
    fake.with(0, |broker| broker.topics.get_mut("t").unwrap().1 = 4);
    send(&producer, 3, "new queue").await;
    eventually("a new queue is read", || following.lines() == ["1", "new queue"]).await;
    fake.with(0, |broker| broker.topics.insert("t".to_owned(), (9, 1)));
    let client = fake.client().await;
    let producer: Producer = client.producer("p").build().await.unwrap();
    send(&producer, 0, "made again").await;
    let all = ["1", "new queue", "made again"];
    eventually("the topic made again is read", || following.lines() == all).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_joins_gets_nothing_that_was_printed() {
    const QUEUES: u32 = 4;
    let fake = Fake::start(&["a"]).await;
    fake.topic("t", QUEUES);
    let client = fake.client().await;
    let producer: Producer = client.producer("p").build().await.unwrap();
    for n in 0..40 {
        send(&producer, n % QUEUES, &n.to_string()).await;
    }
    let first = Following::start(&fake, &["--group", "g"]);
    eventually("all are printed", || first.lines().len() == 40).await;
    let second = Following::start(&fake, &["--group", "g"]);
    fake.wait("the members share the queues", |world| {
        let group = &world.brokers[0].groups["g"];
        group.members.len() == 2 && group.members.values().all(|member| member.held.len() == 2)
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
async fn messages_on_a_broker_that_is_away_are_said_to_be_missing() {
    let fake = cluster(&["a", "b"], 10).await;
    fake.with(1, |broker| broker.alive = false);
    let output = ended(consume(&fake, &["-q"]).spawn().unwrap()).await;
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{said}");
    assert_eq!(said, "b is offline: messages of t there are not shown\n");
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().count(), 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn lines_that_are_not_stored_are_in_a_file_that_can_be_sent() {
    let fake = cluster(&["a"], 0).await;
    let folder = tempfile::tempdir().unwrap();
    let [input, failed] = ["input", "failed"].map(|name| folder.path().join(name));
    let lines: Vec<String> = (0..20_000).map(|n| format!("{n:05}")).collect();
    std::fs::write(&input, lines.join("\n")).unwrap();
    let produce = async |more: &[&str]| {
        fake.with(0, |broker| broker.refuse.push_back(Status::BadRecord));
        let mut command = crate::program();
        command.args(["--namesrv", &fake.name_server]);
        command.args(["topic", "produce", "t", "--file"]).arg(&input).args(more);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let output = ended(command.spawn().unwrap()).await;
        let said = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{said}");
        said
    };
    let said = produce(&["--failed", failed.to_str().unwrap()]).await;
    assert!(said.contains("lines not stored: see "), "{said}");
    let kept = std::fs::read_to_string(&failed).unwrap();
    let kept: Vec<&str> = kept.lines().collect();
    assert!(kept.len() < lines.len() && kept.is_sorted(), "{}: {said}", kept.len());
    let mut all = self::lines(&fake, &[]).await;
    all.extend(kept.iter().map(|line| (*line).to_owned()));
    all.sort_unstable();
    assert_eq!(all, lines, "each line is stored or in the file");
    // Without a file, the error names their numbers.
    let said = produce(&[]).await;
    assert!(said.contains("not stored: line 1") && said.contains("--failed FILE"), "{said}");
}
