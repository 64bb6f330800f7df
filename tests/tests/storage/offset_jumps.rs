//! promise: offset-jump. A restored broker gives no offset that a lost message may have had, and
//! nothing takes the offsets that its queues jump over for messages.

use super::support::log_command;
use ringmq::{ConsumeFrom, Filter, MissedCause, QueueStats, TopicSpec};
use ringmq_test_kit::messages::{body_text, lag_total, send_bodies, wait_for_topic};
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, eventually, until, until_ok};
use ringmq_tests::corruption::copy_directory;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const TOPIC: &str = "orders";

/// A broker `a` with the messages 0 to 9, and its backup.
fn backed_up_broker() -> (Cluster, PathBuf) {
    let cluster = Cluster::builder().broker("a").start();
    cluster.cli("topic create orders --queues 1 --fixed").eventually_succeeds();
    send(&cluster, TOPIC, 0..10);
    let backup = back_up(&cluster, "backup");
    (cluster, backup)
}

fn back_up(cluster: &Cluster, name: &str) -> PathBuf {
    let backup = cluster.directory().join(name);
    log_command("copy", &[&cluster.broker("a").directory(), &backup]).succeeds();
    backup
}

fn restore(cluster: &Cluster, backup: &Path) {
    cluster.broker("a").kill();
    copy_directory(backup, &cluster.broker("a").directory());
    cluster.broker("a").start();
    cluster.wait_for_registrations();
}

fn texts(numbers: impl IntoIterator<Item = u64>) -> Vec<String> {
    numbers.into_iter().map(|number| number.to_string()).collect()
}

fn send(cluster: &Cluster, topic: &str, numbers: Range<u64>) {
    cluster.run(async |client| {
        wait_for_topic(&client, topic).await;
        // Otherwise a message that a starting broker rejects is overtaken.
        for number in numbers {
            send_bodies(&client, topic, [number]).await;
        }
    });
}

fn stats(cluster: &Cluster, topic: &str) -> Vec<QueueStats> {
    cluster.run(async |client| {
        until_ok("it is online", async || client.admin().topic_stats(topic).await).await
    })
}

#[track_caller]
fn assert_has(cluster: &Cluster, numbers: impl IntoIterator<Item = u64>) {
    let expected = texts(numbers);
    assert_eq!(stats(cluster, TOPIC)[0].messages(), expected.len() as u64);
    assert_eq!(Vec::from_iter(cluster.pull_topic(TOPIC).unwrap().iter().map(body_text)), expected);
}

#[test]
fn each_restore_of_one_backup_continues_at_new_offsets_and_a_restart_does_not_jump() {
    let (cluster, backup) = backed_up_broker();
    send(&cluster, TOPIC, 10..20);
    for round in 1..3 {
        let given_to = stats(&cluster, TOPIC)[0].max_offset;
        restore(&cluster, &backup);
        assert!(stats(&cluster, TOPIC)[0].max_offset > given_to);
        assert_has(&cluster, 0..10);
        send(&cluster, TOPIC, round * 100..round * 100 + 5);
    }
    let (broker, end) = (cluster.broker("a"), stats(&cluster, TOPIC)[0].max_offset);
    for restart in [TestServer::kill_and_restart, TestServer::stop_and_restart] {
        restart(broker);
        cluster.wait_for_registrations();
        assert_eq!(stats(&cluster, TOPIC)[0].max_offset, end);
        assert_has(&cluster, (0..10).chain(200..205));
    }
    log_command("verify", &[&broker.directory()]).succeeds();

    // A backup with a jump has no indexes, so all of its log is replayed.
    restore(&cluster, &back_up(&cluster, "second"));
    assert_has(&cluster, (0..10).chain(200..205));
    let last = cluster.cli("topic consume orders --last 7").succeeds();
    assert_eq!(last.lines().count(), 7, "{last}");
    assert_eq!(cluster.cli("topic consume orders --from first").succeeds().lines().count(), 15);
    cluster.cli("doctor").eventually_succeeds();
}

#[test]
fn consumers_and_lag_pass_over_a_jump_and_a_reader_of_lost_messages_is_told() {
    let (cluster, backup) = backed_up_broker();
    send(&cluster, TOPIC, 10..15);
    let missed = Arc::new(Mutex::new(Vec::new()));
    let mut reader = cluster.with_client(async |client| {
        let missed = Arc::clone(&missed);
        let reader = client.pull_consumer("").assign(only_queue(client).await, Filter::all());
        let reader = reader.on_missed(move |it| missed.lock().unwrap().push(it.clone()));
        let mut reader = reader.from(ConsumeFrom::First).build().await.unwrap();
        assert_eq!(poll(&mut reader, 15).await, texts(0..15));
        reader
    });
    restore(&cluster, &backup);
    // The reader may meet only the second start.
    cluster.broker("a").kill_and_restart();
    send(&cluster, TOPIC, 100..103);
    assert_eq!(cluster.block_on(poll(&mut reader, 3)), texts(100..103));
    let missed = Vec::from_iter(missed.lock().unwrap().drain(..).map(|it| (it.offsets, it.cause)));
    assert_eq!(missed, [(10..15, MissedCause::Lost)]);

    cluster.cli("group create billing").succeeds();
    for (offset, lag) in [(7, 6), (12, 3)] {
        cluster.cli(&format!("group reset billing --topic orders --to {offset} --yes")).succeeds();
        assert_eq!(cluster.run(async |client| lag_total(&client, "billing").await), lag);
        let metric = || cluster.broker("a").metric("rocketmq_consumer_lag_messages");
        eventually("the metric has the lag", || metric() == lag as f64);
    }
    cluster.run(async |client| {
        let pops = client.simple_consumer("pops").subscribe(TOPIC, Filter::all());
        let pops = pops.from(ConsumeFrom::First).build().await.unwrap();
        let mut popped = Vec::new();
        while popped.len() < 13 {
            let received = pops.receive(32, WAIT_TIMEOUT).await.unwrap();
            assert!(!received.is_empty(), "{popped:?}");
            popped.extend(received.iter().map(|it| body_text(it)));
        }
        assert_eq!(popped, texts((0..10).chain(100..103)));
    });
    let shards = cluster.run(async |client| client.admin().shards("a").await.unwrap());
    assert!(shards.iter().all(|it| it.damaged_bytes == 0), "{shards:?}");
}

async fn only_queue(client: &ringmq::Client) -> ringmq::Queue {
    client.admin().topic_stats(TOPIC).await.unwrap().remove(0).queue
}

async fn poll(consumer: &mut ringmq::PullConsumer, count: usize) -> Vec<String> {
    let mut bodies = Vec::new();
    until("the messages arrive", async || {
        let records = consumer.poll(Duration::from_millis(100)).await.unwrap_or_default();
        bodies.extend(records.iter().map(body_text));
        bodies.len() >= count
    })
    .await;
    bodies
}

#[test]
fn a_group_misses_only_the_purged_messages_around_a_jump() {
    let (cluster, backup) = backed_up_broker();
    restore(&cluster, &backup);
    send(&cluster, TOPIC, 100..103);
    cluster.cli("group create billing").succeeds();
    cluster.cli("group reset billing --topic orders --to 8 --yes").succeeds();
    let end = stats(&cluster, TOPIC)[0].max_offset;
    let purged = cluster.run(async |client| {
        client.admin().purge(&only_queue(&client).await, end - 1).await.unwrap()
    });
    assert_eq!(purged, 12);
    let missed = Arc::new(Mutex::new(Vec::new()));
    cluster.run(async |client| {
        let missed = Arc::clone(&missed);
        let consumer = client.pull_consumer("billing").subscribe(TOPIC, Filter::all());
        let consumer =
            consumer.on_missed(move |it| missed.lock().unwrap().push(it.offsets.clone()));
        assert_eq!(poll(&mut consumer.build().await.unwrap(), 1).await, ["102"]);
    });
    assert_eq!(*missed.lock().unwrap(), [8..10, end - 3..end - 1]);
}

#[test]
fn a_queue_keeps_its_jumps_through_a_move_and_a_restore_of_its_topic() {
    let (mut cluster, backup) = backed_up_broker();
    restore(&cluster, &backup);
    send(&cluster, TOPIC, 100..105);
    // The second jump is at the end of the queue.
    restore(&cluster, &back_up(&cluster, "second"));
    let before = stats(&cluster, TOPIC).remove(0);
    let third = back_up(&cluster, "third");
    let assert_unchanged = |cluster: &Cluster| {
        let after = stats(cluster, TOPIC).remove(0);
        assert_eq!((after.max_offset, &after.jumps), (before.max_offset, &before.jumps));
        assert_has(cluster, (0..10).chain(100..105));
    };
    cluster.cli("topic rm orders --yes").succeeds();
    cluster.cli("topic restore orders --from").arg(&third).succeeds();
    assert_unchanged(&cluster);

    cluster.add_broker("b", &[]);
    cluster.wait_for_registrations();
    cluster.cli("cluster retire a --yes").eventually_succeeds();
    assert_unchanged(&cluster);
    cluster.broker("b").kill_and_restart();
    cluster.wait_for_registrations();
    assert_unchanged(&cluster);
    log_command("verify", &[&cluster.broker("b").directory()]).succeeds();
}

#[test]
fn a_topic_that_the_backup_does_not_have_jumps_too_and_a_new_one_does_not() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).start();
    let backup = back_up(&cluster, "backup");
    cluster.create_topic(TopicSpec::new(TOPIC).queues(1));
    restore(&cluster, &backup);
    cluster.create_topic(TopicSpec::new("new").queues(1));
    eventually("a has adopted the topic", || stats(&cluster, TOPIC).len() == 2);
    let jumped = |topic| Vec::from_iter(stats(&cluster, topic).iter().map(|it| it.max_offset > 0));
    assert_eq!([jumped(TOPIC), jumped("new")], [[true, false], [false, false]]);
}

#[test]
fn an_empty_replacement_jumps_and_a_new_broker_does_not() {
    let mut cluster = Cluster::builder().brokers(&["a", "b"]).topic(TOPIC, 1).start();
    let a = cluster.broker("a");
    a.stop();
    std::fs::remove_dir_all(a.directory()).unwrap();
    cluster.cli("cluster forget a --force --yes").eventually_succeeds();
    a.start();
    cluster.add_broker("c", &[]);
    eventually("only the queue of a has jumped", || {
        stats(&cluster, TOPIC).iter().map(|it| it.max_offset > 0).eq([true, false, false])
    });
}

#[test]
fn a_directory_that_is_not_finalized_does_not_jump() {
    let (cluster, backup) = backed_up_broker();
    let identity = std::fs::read_to_string(backup.join("ringmq.toml")).unwrap();
    let older = identity.replace("format = 11", "format = 10");
    std::fs::write(backup.join("ringmq.toml"), older).unwrap();
    restore(&cluster, &backup);
    assert_eq!(stats(&cluster, TOPIC)[0].max_offset, 10);
    assert!(cluster.broker("a").log().contains("is not finalized"));
}
