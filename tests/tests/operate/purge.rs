//! `topic purge` removes a topic's messages permanently, frees their segments, and touches nothing
//! else.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ConsumeFrom, ErrorKind, Filter, KeyQuery, Message, MessageType, TopicSpec};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::replica_set::{ServerId, SupervisedCluster};
use ringmq_tests::server::WAIT_TIMEOUT;
use ringmq_tests::test_cluster::{TestCluster, queue_bounds, read_topic, send_all, wait_for_topic};
use ringmq_tests::wait::{eventually, until, until_ok};
use std::time::{Duration, SystemTime};

async fn send_messages(client: &Client, topic: &str, count: usize, body: &str) {
    let producer = client.producer("shop").build().await.unwrap();
    send_all(&producer, (0..count).map(|_| Message::new(topic, body.to_owned()).key("k"))).await;
}

async fn read_bodies(client: &Client, topic: &str) -> Vec<String> {
    wait_for_topic(client, topic).await;
    let all = read_topic(client, topic).await.into_values().flatten();
    all.map(|record| String::from_utf8_lossy(record.body()).into_owned()).collect()
}

#[test]
fn purged_messages_are_gone_for_every_reader_and_after_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::from_brokers(dir.path(), &["broker-a", "broker-b"], &[]);
    let namesrv = cluster.namesrv();
    cluster.run(async |client| {
        for topic in ["orders", "other"] {
            let spec = TopicSpec::new(topic).queues(2).message_type(MessageType::Unspecified);
            client.admin().create_topic(spec).await.unwrap();
            send_messages(&client, topic, 20, "old").await;
        }
        let due = SystemTime::now() + Duration::from_secs(3600);
        let producer = client.producer("shop").build().await.unwrap();
        drop(producer.send(Message::new("orders", "later").deliver_at(due)).await.unwrap());
        let workers = client.simple_consumer("workers").subscribe("orders", Filter::all());
        let workers = workers.from(ConsumeFrom::First).build().await.unwrap();
        until("it has some", async || !workers.receive(3, WAIT_TIMEOUT).await.unwrap().is_empty())
            .await;
        workers.close(WAIT_TIMEOUT).await.unwrap();
    });
    assert_eq!(ringmq(&namesrv, "topic consume orders --group billing --count 1").code, Some(0));
    assert_eq!(ringmq(&namesrv, "topic purge orders").code, Some(2), "it asks");
    cluster.kill_broker(1);
    let rejected = ringmq(&namesrv, "topic purge orders --yes");
    assert!(rejected.code == Some(5) && rejected.stderr.contains("broker-b"), "{rejected:?}");
    cluster.restart(1);
    eventually("it is back", || ringmq(&namesrv, "topic purge orders").code == Some(2));
    assert_eq!(json(&namesrv, "topic purge orders --yes")["purged"]["messages"], 20);
    assert_eq!(json(&namesrv, "topic purge orders --yes")["purged"]["messages"], 0);
    cluster.run(async |client| send_messages(&client, "orders", 4, "new").await);

    for restart in [|cluster| cluster, TestCluster::kill_and_restart, TestCluster::stop_and_restart]
    {
        cluster = restart(cluster);
        cluster.run(async |client| {
            let admin = client.admin();
            until("both serve", async || queue_bounds(&client, "orders").await.len() == 4).await;
            assert_eq!(read_bodies(&client, "orders").await, ["new"; 4]);
            assert_eq!(read_bodies(&client, "other").await, ["old"; 20]);
            let found = admin.find_messages("orders", KeyQuery::new("k")).await.unwrap();
            assert_eq!((found.records.len(), found.unreadable), (4, 0));
            assert_eq!(admin.pending_messages(Some("orders"), 9).await.unwrap().messages.len(), 1);
        });
    }
    assert_eq!(ringmq(&namesrv, "topic consume orders --group billing").stdout, "new\n".repeat(4));
    let popped = ringmq(&namesrv, "group pop workers --topic orders --ack --count 4 --wait 30s");
    assert_eq!(popped.stdout, "new\n".repeat(4), "{popped:?}");
}

#[test]
fn a_purge_frees_disk_space_and_survives_a_failover() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = SupervisedCluster::new(dir.path());
    for replica in 0..3 {
        set.add_flags(ServerId::Replica(replica), &["--snapshot-bytes=1 MiB"]);
    }
    set.start_all();
    let client = set.client().clone();
    let namesrv = set.namesrv();
    let noise = |seed: u64| format!("{:x}", ringmq_schema::placement::mix_bits(seed));
    let large: String = (0..4000).map(noise).collect();
    set.runtime.block_on(async {
        client.admin().create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        client.admin().create_topic(TopicSpec::new("other").queues(2)).await.unwrap();
        send_messages(&client, "orders", 200, &large).await;
    });
    let old = set.wait_until_in_sync();
    assert_eq!(json(&namesrv, "topic purge orders --yes")["purged"]["messages"], 200);
    set.runtime.block_on(send_messages(&client, "orders", 2, "new"));
    // As after retention, a segment is deleted when newer snapshots have been written.
    eventually("its segments are deleted", || {
        set.runtime.block_on(send_messages(&client, "other", 4, &large));
        set.process(ServerId::Replica(old)).metric("ringmq_segments_retired_total") >= 4.0
    });
    set.kill(&[ServerId::Replica(old)]);
    set.wait_until("another replica is the master", |set| {
        set.master().and_then(|new| if new == old { Err(String::new()) } else { Ok(()) })
    });
    set.runtime.block_on(async {
        let admin = client.admin();
        let stats = until_ok("it serves", async || admin.topic_stats("orders").await).await;
        assert_eq!(stats[0].min_offset, 200);
        until("it shows the rest", async || read_bodies(&client, "orders").await == ["new"; 2])
            .await;
    });
}

#[test]
fn a_compacted_topic_and_offsets_beyond_the_end_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(dir.path(), &[]);
    let namesrv = cluster.namesrv();
    assert_eq!(ringmq(&namesrv, "topic create prices --queues 1 --latest-per-key").code, Some(0));
    cluster.run(async |client| {
        let admin = client.admin();
        admin.create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        send_messages(&client, "prices", 1, "3").await;
        send_messages(&client, "orders", 3, "x").await;
        let queue = admin.topic_stats("orders").await.unwrap().remove(0).queue;
        assert_eq!(admin.purge(&queue, 4).await.unwrap_err().kind(), ErrorKind::OutOfRange);
        let error = admin.discard_dead_letters(&queue, &[0..1, 2..3]).await.unwrap_err();
        assert!(error.to_string().contains("not a dead-letter topic"), "{error}");
    });
    let rejected = ringmq(&namesrv, "topic purge prices --yes");
    assert!(
        rejected.code != Some(0) && rejected.stderr.contains("compacted topic"),
        "{rejected:?}"
    );
    let file = std::fs::read_to_string(dir.path().join("data/ringmq.toml")).unwrap();
    assert!(!file.contains("format = 3"), "nothing was stored: {file}");
}

#[test]
fn no_broker_purges_if_one_would_reject_it_and_a_purge_is_audited() {
    let dir = tempfile::tempdir().unwrap();
    let audit = dir.path().join("audit.jsonl");
    let mut cluster = TestCluster::from_brokers(
        dir.path(),
        &["broker-a"],
        &[&format!("--audit-file={}", audit.display())],
    )
    .with_brokers(&["broker-b"], &[]);
    cluster.run(async |client| {
        client.admin().create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        send_messages(&client, "orders", 4, "x").await;
    });
    let namesrv = cluster.namesrv();
    let original_flags = cluster.options[1].flags.clone();
    let under_replicated_flags =
        ["--role=sync_master", "--min-in-sync=2", "--reject-under-replicated=true"];
    cluster.stop_broker(1);
    cluster.options[1].flags.extend(under_replicated_flags.map(str::to_owned));
    cluster.start(1);
    eventually("it refuses", || {
        ringmq(&namesrv, "topic purge orders --yes --timeout 1s").stderr.contains("min_in_sync")
    });
    cluster.stop_broker(1);
    cluster.options[1].flags = original_flags;
    cluster.start(1);
    eventually("it is back", || ringmq(&namesrv, "topic purge orders").code == Some(2));
    assert_eq!(json(&namesrv, "topic purge orders --yes")["purged"]["messages"], 4);
    eventually("it is audited", || {
        std::fs::read_to_string(&audit).unwrap().contains("purge queue 0 before")
    });
}
