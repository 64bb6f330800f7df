//! promise: topic-restore. `ringmq topic restore` brings one topic back whole, and never overwrites
//! live messages or mixes with them.

use super::data_directories::start_and_confirm;
use super::fixed_topics::assert_refused;
use ringmq::{Message, MessageType, Queue, TopicSpec};
use ringmq_test_kit::numbered::NumberedMessages;
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, eventually, eventually_ok, until_ok};
use ringmq_tests::corruption::{copy_directory, move_directory};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const TOPIC: &str = "orders";

/// The topic, for normal and delayed messages.
pub(super) fn any_type(queues: u32) -> TopicSpec {
    TopicSpec::new(TOPIC).queues(queues).message_type(MessageType::Unspecified)
}

/// Copies the data directory of a broker, and returns the copy.
pub(super) fn back_up(cluster: &Cluster, broker: &str) -> PathBuf {
    let copy = cluster.directory().join(format!("copy-of-{broker}"));
    cluster.cli("log copy").arg(cluster.broker(broker).directory()).arg(&copy).succeeds();
    copy
}

/// Restarts a broker with a backup in place of its data directory.
pub(super) fn restore(cluster: &Cluster, broker: &str, backup: &Path) {
    let server = cluster.broker(broker);
    server.stop();
    move_directory(backup, &server.directory());
    server.start();
}

/// Commits all but the last messages of each queue, and returns the offsets when they are durable.
pub(super) fn commit_all_but(
    cluster: &Cluster,
    topic: &str,
    group: &str,
    left: u64,
) -> BTreeMap<Queue, u64> {
    cluster.with_client(async |client| {
        let mut offsets = BTreeMap::new();
        for stats in client.admin().topic_stats(topic).await.unwrap() {
            let offset = stats.max_offset.saturating_sub(left);
            let access = client.group_access(group);
            until_ok("it commits", async || access.commit(&stats.queue, offset).await).await;
            offsets.insert(stats.queue, offset);
        }
        offsets.retain(|_, offset| *offset > 0);
        offsets
    })
}

pub(super) fn committed(cluster: &Cluster, topic: &str, group: &str) -> BTreeMap<Queue, u64> {
    cluster.with_client(async |client| {
        let mut offsets = BTreeMap::new();
        for stats in client.admin().topic_stats(topic).await.unwrap_or_default() {
            let offset = client.group_access(group).committed(&stats.queue).await;
            offsets.extend(offset.ok().flatten().filter(|it| *it > 0).map(|it| (stats.queue, it)));
        }
        offsets
    })
}

/// Sends messages that are due in a day, and one more that it recalls.
pub(super) fn send_delayed(cluster: &Cluster, topic: &str, count: usize) {
    cluster.with_client(async |client| {
        let producer =
            client.producer("delays").topic(topic).timeout(WAIT_TIMEOUT).build().await.unwrap();
        let message = || Message::new(topic, "later").deliver_after(Duration::from_secs(86_400));
        for _ in 0..count {
            _ = producer.send(message()).await.unwrap();
        }
        let receipt = producer.send(message()).await.unwrap();
        producer.recall(&receipt.recall_handle().unwrap()).await.unwrap();
        producer.close(WAIT_TIMEOUT).await.unwrap();
    });
}

pub(super) fn pending_count(cluster: &Cluster, topic: &str) -> usize {
    let pending = cluster.block_on(cluster.client().admin().pending_messages(Some(topic), 1_000));
    pending.unwrap().messages.len()
}

/// The number of messages that a broker's trash has for this reason.
pub(super) fn trash(cluster: &Cluster, broker: &str, reason: &str) -> u64 {
    let listed = cluster.cli("trash ls -o json").eventually_succeeds();
    let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
    let all = listed["trash"].as_array().unwrap().iter();
    let selected = all.filter(|it| it["broker"] == broker && it["reason"] == reason);
    selected.map(|it| it["messages"].as_u64().unwrap()).sum()
}

/// Each message with its queue, offset and store time.
fn contents(cluster: &Cluster) -> Vec<String> {
    let records =
        eventually_ok("it is read", || cluster.pull_topic(TOPIC).map_err(|it| it.to_string()));
    let lines = records
        .iter()
        .map(|it| format!("{} {} {} {:?}", it.queue(), it.offset(), it.id(), it.stored_at()));
    let mut lines: Vec<_> = lines.collect();
    lines.sort();
    lines
}

#[test]
fn a_topic_returns_whole_from_the_copies_of_two_brokers() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).start();
    cluster
        .cli("topic create orders --type unspecified --queues 3 --retention 30d")
        .eventually_succeeds();
    let sent = cluster.send_numbered(TOPIC, 1_000);
    let offsets = commit_all_but(&cluster, TOPIC, "billing", 10);
    send_delayed(&cluster, TOPIC, 50);
    let pending = cluster.block_on(cluster.client().admin().pending_messages(Some(TOPIC), 1));
    let handle = pending.unwrap().messages.remove(0).handle;
    let before = contents(&cluster);
    // A stop makes the commits durable.
    cluster.brokers().for_each(TestServer::stop);
    let (a, b) = (back_up(&cluster, "a"), back_up(&cluster, "b"));
    cluster.brokers().for_each(TestServer::start);
    cluster.assert_stored(&sent);
    let restore = format!("topic restore orders --from {} --from {}", a.display(), b.display());
    assert_refused(&cluster, &restore, "has got other messages");
    cluster.cli("topic rm orders --yes").eventually_succeeds();

    cluster.cli(&restore).succeeds();
    assert_eq!(contents(&cluster), before);
    assert_eq!(committed(&cluster, TOPIC, "billing"), offsets);
    assert_eq!(pending_count(&cluster, TOPIC), 50);
    let described = cluster.block_on(cluster.client().admin().describe_topic(TOPIC)).unwrap();
    assert!(described.iter().all(|it| it.retention == Some(Duration::from_secs(30 * 86_400))));

    // A repetition changes nothing, also after the topic was used.
    let later = cluster.send_numbered(TOPIC, 100);
    let offsets = commit_all_but(&cluster, TOPIC, "billing", 0);
    cluster.cli(&restore).succeeds();
    assert_eq!(committed(&cluster, TOPIC, "billing"), offsets);
    cluster.broker("a").kill_and_restart();
    cluster.assert_stored(&sent);
    cluster.assert_stored(&later);
    assert_eq!(pending_count(&cluster, TOPIC), 50);
    cluster.block_on(cluster.client().admin().recall(&handle)).unwrap();
    assert_eq!(pending_count(&cluster, TOPIC), 49);

    cluster.cli("topic purge orders --yes").succeeds();
    assert_refused(&cluster, &restore, "already restored");
}

#[test]
fn a_topic_with_moved_queues_returns_from_restore_points() {
    let topic = TopicSpec::new(TOPIC).queues(4).message_type(MessageType::Fifo).on_broker("a");
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic_with(topic).start();
    let sent = cluster.send_numbered(TOPIC, 500);
    cluster.cli("cluster rebalance --yes").eventually_succeeds();
    let before = contents(&cluster);
    let mut restore =
        format!("topic restore orders --download-dir {}", cluster.directory().display());
    for broker in ["a", "b"] {
        let store = cluster.directory().join(format!("store-{broker}"));
        fs::create_dir_all(store.join("points")).unwrap();
        let url = format!("file://{}/points", store.display());
        cluster.cli("log copy").arg(cluster.broker(broker).directory()).arg(&url).succeeds();
        restore += &format!(" --from {url}");
    }
    cluster.cli("topic rm orders --yes").succeeds();

    let restored = cluster.cli(&restore).json();
    assert!(
        restored["restored"].as_array().unwrap().iter().any(|it| it["host"] == "b"),
        "{restored}"
    );
    assert_eq!(contents(&cluster), before);
    let later = cluster.send_numbered(TOPIC, 100);
    cluster.assert_stored(&NumberedMessages { numbers: 0..later.numbers.end, ..sent });
}

/// Brokers a and b, with a topic that has messages, a group and 20 delayed messages.
fn start_with_used_topic() -> (Cluster, NumberedMessages, BTreeMap<Queue, u64>) {
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic_with(any_type(2)).start();
    let sent = cluster.send_numbered(TOPIC, 400);
    let offsets = commit_all_but(&cluster, TOPIC, "billing", 10);
    send_delayed(&cluster, TOPIC, 20);
    (cluster, sent, offsets)
}

#[test]
fn a_queue_that_moved_between_two_backups_returns_from_the_trash_in_a_backup() {
    let (cluster, sent, offsets) = start_with_used_topic();
    let before = contents(&cluster);
    let b = back_up(&cluster, "b");
    cluster.cli("cluster retire a --yes").eventually_succeeds();
    let a = back_up(&cluster, "a");
    cluster.cli("trash rm orders --yes").succeeds();
    let freed = cluster.directory().join("freed");
    cluster.cli("log copy").arg(cluster.broker("a").directory()).arg(&freed).succeeds();
    cluster.cli("topic rm orders --yes").eventually_succeeds();

    let only_b = format!("topic restore orders --from {}", b.display());
    let with_freed = format!("{only_b} --from {}", freed.display());
    assert_refused(&cluster, &with_freed, "no complete source for orders/a/");
    assert!(!cluster.cli("topic ls").succeeds().contains(TOPIC));
    cluster.cli(&format!("{only_b} --from {}", a.display())).succeeds();
    assert_eq!(contents(&cluster), before);
    cluster.assert_stored(&sent);
    assert_eq!(pending_count(&cluster, TOPIC), 20);
    let restored = committed(&cluster, TOPIC, "billing");
    for (queue, offset) in offsets.iter().filter(|it| &*it.0.broker == "a") {
        assert_eq!(restored.get(queue), Some(offset), "{queue}");
    }
}

#[test]
fn the_backup_of_a_target_is_enough_after_a_move_with_delayed_messages() {
    let cluster = Cluster::builder().brokers(&["a", "b"]);
    let cluster = cluster.topic_with(any_type(1).on_broker("a")).start();
    cluster.cli("topic alter orders --fixed").eventually_succeeds();
    send_delayed(&cluster, TOPIC, 3);
    cluster.cli("cluster retire a --yes").eventually_succeeds();
    let b = back_up(&cluster, "b");
    cluster.cli("topic rm orders --yes").eventually_succeeds();

    cluster.cli(&format!("topic restore orders --from {}", b.display())).succeeds();
    assert_eq!(pending_count(&cluster, TOPIC), 3);
}

#[test]
fn the_queues_of_a_retired_broker_return_on_another() {
    let (cluster, sent, _) = start_with_used_topic();
    let before = contents(&cluster);
    let (a, b) = (back_up(&cluster, "a"), back_up(&cluster, "b"));
    cluster.cli("cluster retire a --yes").eventually_succeeds();
    cluster.cli("topic rm orders --yes").eventually_succeeds();
    cluster.broker("a").stop();

    let restore = format!("topic restore orders --from {} --from {}", a.display(), b.display());
    // The name servers notice the stop a moment later.
    cluster.cli(&restore).eventually_succeeds();
    assert_eq!(contents(&cluster), before);
    assert_eq!(pending_count(&cluster, TOPIC), 20);
    let later = cluster.send_numbered(TOPIC, 100);
    cluster.assert_stored(&sent);
    cluster.assert_stored(&later);
}

#[test]
fn a_broker_without_a_backup_is_left_out_only_on_request() {
    let (cluster, sent, _) = start_with_used_topic();
    let (a, b) = (back_up(&cluster, "a"), back_up(&cluster, "b"));
    cluster.cli("topic rm orders --yes").eventually_succeeds();

    let only_a = format!("topic restore orders --from {}", a.display());
    assert_refused(&cluster, &only_a, "no backup of b is given");
    let restored = cluster.cli(&format!("{only_a} --accept-loss")).json();
    let rows = restored["restored"].as_array().unwrap();
    let lacking = Vec::from_iter(rows.iter().filter(|it| it["lacks_source"] == true));
    assert_eq!(lacking.len(), 2, "{restored}");
    assert!(lacking.iter().all(|it| it["broker"] == "b" && it["missing"] == 1), "{restored}");
    // The queues of a are back, and need no source.
    cluster.cli(&format!("topic restore orders --from {}", b.display())).succeeds();
    cluster.assert_stored(&sent);
}

#[test]
fn an_interrupted_restore_keeps_its_queues_closed_and_continues() {
    let cluster = Cluster::builder().broker("a").proxies().topic(TOPIC, 1).start();
    let sent = cluster.send_numbered(TOPIC, 12_000);
    let copy = back_up(&cluster, "a");
    cluster.cli("topic rm orders --yes").succeeds();
    let restore = format!("topic restore orders --from {}", copy.display());
    let broker = cluster.broker("a");
    broker.proxy().throttle(200 << 10);
    let running = cluster.cli(&restore).spawn();
    eventually("a part is imported", || broker.metric("ringmq_moved_in_bytes_total") > 0.0);
    running.kill();
    broker.proxy().heal();
    broker.kill_and_restart();

    let moves = cluster.cli("cluster moves").eventually_succeeds();
    assert!(moves.contains("restoring") && moves.contains("topic restore"), "{moves}");
    assert_refused(&cluster, "cluster moves --cancel", "not restored yet: orders/a/0");
    cluster.cli(&restore).succeeds();
    cluster.assert_stored(&sent);
    assert!(!cluster.cli("cluster moves").succeeds().contains("restoring"));
}

#[test]
fn a_topic_with_too_many_used_queues_is_refused() {
    let cluster = Cluster::builder().broker("a").topic(TOPIC, 1_025).start();
    cluster.with_client(async |client| {
        let producer = client.producer("wide").timeout(WAIT_TIMEOUT).build().await.unwrap();
        for id in 0..1_025 {
            let message = Message::new(TOPIC, "one").queue(Queue::new(TOPIC, "a", id));
            drop(producer.enqueue(message).await.unwrap());
        }
        producer.close(WAIT_TIMEOUT).await.unwrap();
    });
    let copy = back_up(&cluster, "a");
    cluster.cli("topic rm orders --yes").succeeds();
    let restore = format!("topic restore orders --from {}", copy.display());
    assert_refused(&cluster, &restore, "at most 1024 queues");
    assert!(!cluster.cli("topic ls").succeeds().contains(TOPIC));
}

#[test]
fn corrupt_messages_are_left_out_only_on_request() {
    let cluster =
        Cluster::builder().broker("a").broker_flags(&["--shards=1"]).topic(TOPIC, 1).start();
    cluster.with_client(async |client| {
        let producer = client.producer("three").timeout(WAIT_TIMEOUT).build().await.unwrap();
        for body in ["first", "the-corrupt-one", "last"] {
            _ = producer.send(Message::new(TOPIC, body)).await.unwrap();
        }
    });
    cluster.broker("a").stop();
    let copy = cluster.directory().join("copy");
    copy_directory(&cluster.broker("a").directory(), &copy);
    cluster.broker("a").start();
    for file in fs::read_dir(copy.join("shard-0000")).unwrap().map(|it| it.unwrap().path()) {
        let mut bytes = fs::read(&file).unwrap();
        let early = &bytes[..bytes.len().min(1 << 20)];
        if let Some(at) = early.windows(15).position(|it| it == b"the-corrupt-one") {
            bytes[at] ^= 1;
            fs::write(&file, bytes).unwrap();
        }
    }
    cluster.cli("topic rm orders --yes").eventually_succeeds();

    let restore = format!("topic restore orders --from {}", copy.display());
    assert_refused(&cluster, &restore, "1 corrupt or missing message");
    assert!(!cluster.cli("topic ls").succeeds().contains(TOPIC));
    let restored = cluster.cli(&format!("{restore} --accept-loss")).json();
    assert_eq!(restored["restored"][0]["missing"], 1, "{restored}");
    let last = cluster.block_on(cluster.client().admin().pull(&Queue::new(TOPIC, "a", 0), 2, 9));
    assert_eq!(last.unwrap().records[0].body(), b"last");
    assert_eq!(trash(&cluster, "a", "lost"), 1);
}

#[test]
fn messages_of_another_directory_are_appended_once() {
    let cluster = Cluster::builder().broker("a").topic_with(any_type(2)).start();
    let first = cluster.send_numbered(TOPIC, 200);
    let broker = cluster.broker("a");
    let (own, other) = (cluster.directory().join("own"), cluster.directory().join("other"));
    broker.stop();
    fs::rename(broker.directory(), &own).unwrap();
    start_and_confirm(&cluster, "a");
    cluster.create_topic(any_type(2));
    let meanwhile = cluster.send_numbered(TOPIC, 100);
    send_delayed(&cluster, TOPIC, 3);
    broker.stop();
    fs::rename(broker.directory(), &other).unwrap();
    fs::rename(&own, broker.directory()).unwrap();
    start_and_confirm(&cluster, "a");
    cluster.assert_stored(&first);

    let restore = format!("topic restore orders --from {}", other.display());
    assert_refused(&cluster, &restore, "--append");
    for _ in 0..2 {
        cluster.cli(&format!("{restore} --append --yes")).succeeds();
        cluster.assert_stored(&NumberedMessages {
            numbers: 0..meanwhile.numbers.end,
            ..first.clone()
        });
        assert_eq!(pending_count(&cluster, TOPIC), 3);
    }
}

#[test]
fn only_the_end_that_a_log_has_lost_is_appended() {
    let cluster = Cluster::builder().broker("a").topic_with(any_type(2)).start();
    let broker = cluster.broker("a");
    let first = cluster.send_numbered(TOPIC, 200);
    send_delayed(&cluster, TOPIC, 3);
    let backup = back_up(&cluster, "a");
    let lost = cluster.send_numbered(TOPIC, 100);
    send_delayed(&cluster, TOPIC, 2);
    broker.stop();
    let old = cluster.directory().join("old");
    fs::rename(broker.directory(), &old).unwrap();
    fs::rename(backup, broker.directory()).unwrap();
    broker.start();
    cluster.assert_stored(&first);

    for topics in ["--all-topics", TOPIC] {
        let append = format!("topic restore {topics} --from {} --append --yes", old.display());
        cluster.cli(&append).eventually_succeeds();
        cluster.assert_stored(&NumberedMessages { numbers: 0..lost.numbers.end, ..first.clone() });
        assert_eq!(pending_count(&cluster, TOPIC), 5);
    }
}

#[test]
fn delayed_messages_with_one_id_are_appended_if_the_queue_lacks_one_of_them() {
    let cluster = Cluster::builder().broker("a").topic_with(any_type(1)).start();
    let due = std::time::SystemTime::now() + Duration::from_secs(86_400);
    cluster.with_client(async |client| {
        let producer = client.producer("delays").timeout(WAIT_TIMEOUT).build().await.unwrap();
        for body in ["first", "second"] {
            let message = Message::new(TOPIC, body).id("shared").deliver_at(due);
            _ = producer.send(message).await.unwrap();
        }
        producer.close(WAIT_TIMEOUT).await.unwrap();
    });
    let backup = back_up(&cluster, "a");
    let pending = cluster.block_on(cluster.client().admin().pending_messages(Some(TOPIC), 1));
    let handle = pending.unwrap().messages.remove(0).handle;
    cluster.block_on(cluster.client().admin().recall(&handle)).unwrap();
    assert_eq!(pending_count(&cluster, TOPIC), 1);

    cluster.cli("topic restore orders --append --yes --from").arg(&backup).succeeds();
    assert_eq!(pending_count(&cluster, TOPIC), 3);
}

#[test]
fn the_messages_of_queues_that_a_topic_does_not_have_are_appended_to_others() {
    let cluster = Cluster::builder().brokers(&["a", "b"]);
    let cluster = cluster.topic_with(any_type(3).on_broker("a")).start();
    let sent = cluster.send_numbered(TOPIC, 200);
    let backup = back_up(&cluster, "a");
    cluster.cli("topic rm orders --yes").eventually_succeeds();
    cluster.cli("topic create orders --type unspecified --queues 1 --broker b").succeeds();

    cluster.cli("topic restore orders --append --yes --from").arg(&backup).succeeds();
    assert_eq!(contents(&cluster).len(), sent.numbers.count());
}

#[test]
fn two_directories_that_continue_one_log_are_both_appended() {
    let cluster = Cluster::builder().broker("a").topic(TOPIC, 1).start();
    let broker = cluster.broker("a");
    broker.stop();
    let empty = back_up(&cluster, "a");
    let mut directories = Vec::new();
    let mut batches = Vec::new();
    for name in ["first", "second"] {
        broker.start();
        batches.push(cluster.send_numbered(TOPIC, 100));
        broker.stop();
        let aside = cluster.directory().join(name);
        fs::rename(broker.directory(), &aside).unwrap();
        cluster.cli("log copy").arg(&empty).arg(broker.directory()).succeeds();
        directories.push(aside);
    }
    broker.start();
    cluster.cli("topic describe orders").eventually_succeeds();

    for directory in directories {
        let from = directory.display();
        cluster.cli(&format!("topic restore orders --from {from} --append --yes")).succeeds();
    }
    batches.iter().for_each(|sent| cluster.assert_stored(sent));
}

#[test]
fn a_topic_returns_whole_from_the_trash_of_a_broker_that_missed_its_deletion() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).start();
    cluster
        .cli("topic create orders --type unspecified --queues 3 --retention 30d --broker b")
        .eventually_succeeds();
    let sent = cluster.send_numbered(TOPIC, 1_000);
    let offsets = commit_all_but(&cluster, TOPIC, "billing", 10);
    send_delayed(&cluster, TOPIC, 20);
    let before = contents(&cluster);
    cluster.cli("topic create orders --type unspecified --queues 1 --broker a").succeeds();
    cluster.broker("b").stop();
    cluster.cli("topic rm orders --yes").eventually_succeeds();
    assert_refused(&cluster, "topic restore orders", "offline");
    cluster.broker("b").start();
    eventually("it is in the trash", || trash(&cluster, "b", "conflict") == 1_020);
    // The settings come from the log.
    cluster.broker("b").kill_and_restart();

    let plan = cluster.cli("cluster retire b --dry-run --accept-loss").eventually_succeeds();
    assert!(plan.contains("conflict") && plan.contains(TOPIC), "{plan}");
    cluster.cli("topic restore orders").succeeds();
    cluster.assert_stored(&sent);
    assert_eq!(contents(&cluster), before);
    assert_eq!(committed(&cluster, TOPIC, "billing"), offsets);
    assert_eq!(pending_count(&cluster, TOPIC), 20);
    let described = cluster.block_on(cluster.client().admin().describe_topic(TOPIC)).unwrap();
    assert_eq!(described[0].retention, Some(Duration::from_secs(30 * 86_400)));
    assert_eq!(trash(&cluster, "b", "conflict"), 0);
    assert_refused(&cluster, "topic restore orders", "no deleted topic");
}

#[test]
fn a_conflict_stops_a_retirement_until_it_is_restored_or_accepted() {
    let topic = TopicSpec::new(TOPIC).queues(1).latest_per_key();
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic_with(topic).start();
    let (a, b) = (cluster.broker("a"), cluster.broker("b"));
    b.stop();
    cluster.cli("topic rm orders --yes").eventually_succeeds();
    a.stop();
    b.start();
    let queue = Queue::new(TOPIC, "b", 0);
    _ = cluster.with_client(async |client| {
        until_ok("b accepts a message", async || {
            let producer = client.producer("prices").topic(TOPIC).build().await?;
            producer.send(Message::new(TOPIC, "7").key("tea").queue(queue.clone())).await
        })
        .await
    });
    a.start();
    eventually("it is a conflict", || trash(&cluster, "b", "conflict") > 0);
    let truncated = b.directory().join("truncated");
    fs::create_dir_all(&truncated).unwrap();
    fs::write(truncated.join("shard-0000-0-1.records"), "saved").unwrap();
    b.stop_and_restart();

    cluster.cli("cluster retire b --yes").eventually(|output| {
        assert_ne!(output.code, Some(0), "{output:?}");
        let parts = ["may exist nowhere else", "--accept-loss", "1 file of truncated messages"];
        let is_named = parts.iter().all(|it| output.stderr.contains(it));
        is_named && output.stdout.contains("conflict")
    });
    cluster.cli("cluster retire b --dry-run --accept-loss").succeeds();
    // The queue of a was deleted for good.
    assert_refused(&cluster, "topic restore orders", "without the messages that it had on a");
    let pulled = cluster.block_on(cluster.client().admin().pull(&queue, 0, 9)).unwrap();
    assert_eq!(pulled.records[0].body(), b"7");
    let described = cluster.block_on(cluster.client().admin().describe_topic(TOPIC)).unwrap();
    assert!(described.iter().all(|it| it.latest_per_key && it.fixed));
    cluster.cli("cluster retire b --dry-run").eventually_succeeds();
}
