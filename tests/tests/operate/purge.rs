//! `topic purge` removes a topic's messages for good, frees their segments, and touches nothing else.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ConsumeFrom, ErrorKind, Filter, KeyQuery, Message, MessageType, TopicSpec};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::replica_set::{ReplicaSet, Server};
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::{Site, bounds, read_topic, send_all, wait_for_topic};
use ringmq_tests::wait::{eventually, until, until_ok};
use std::time::{Duration, SystemTime};

async fn send(client: &Client, topic: &str, count: usize, body: &str) {
    let producer = client.producer("shop").build().await.unwrap();
    send_all(&producer, (0..count).map(|_| Message::new(topic, body.to_owned()).key("k"))).await;
}

async fn bodies(client: &Client, topic: &str) -> Vec<String> {
    wait_for_topic(client, topic).await;
    let all = read_topic(client, topic).await.into_values().flatten();
    all.map(|record| String::from_utf8_lossy(record.body()).into_owned()).collect()
}

#[test]
fn purged_messages_stay_away_from_every_reader_and_after_restarts() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["broker-a", "broker-b"], &[]);
    let at = site.namesrv();
    site.run(async |client| {
        for topic in ["orders", "other"] {
            let spec = TopicSpec::new(topic).queues(2).message_type(MessageType::Unspecified);
            client.admin().create_topic(spec).await.unwrap();
            send(&client, topic, 20, "old").await;
        }
        let due = SystemTime::now() + Duration::from_secs(3600);
        let producer = client.producer("shop").build().await.unwrap();
        drop(producer.send(Message::new("orders", "later").deliver_at(due)).await.unwrap());
        let workers = client.simple_consumer("workers").subscribe("orders", Filter::all());
        let workers = workers.from(ConsumeFrom::First).build().await.unwrap();
        until("it has some", async || !workers.receive(3, PATIENCE).await.unwrap().is_empty())
            .await;
        workers.close(PATIENCE).await.unwrap();
    });
    assert_eq!(ringmq(&at, "topic consume orders --group billing --count 1").code, Some(0));
    assert_eq!(ringmq(&at, "topic purge orders").code, Some(2), "it asks");
    site.kill(1);
    let refused = ringmq(&at, "topic purge orders --yes");
    assert!(refused.code == Some(5) && refused.err.contains("broker-b"), "{refused:?}");
    site.restart(1);
    eventually("it is back", || ringmq(&at, "topic purge orders").code == Some(2));
    assert_eq!(json(&at, "topic purge orders --yes")["purged"]["messages"], 20);
    assert_eq!(json(&at, "topic purge orders --yes")["purged"]["messages"], 0);
    site.run(async |client| send(&client, "orders", 4, "new").await);

    for restart in [|site| site, Site::kill_and_restart, Site::stop_and_restart] {
        site = restart(site);
        site.run(async |client| {
            let admin = client.admin();
            until("both serve", async || bounds(&client, "orders").await.len() == 4).await;
            assert_eq!(bodies(&client, "orders").await, ["new"; 4]);
            assert_eq!(bodies(&client, "other").await, ["old"; 20]);
            let found = admin.find_messages("orders", KeyQuery::new("k")).await.unwrap();
            assert_eq!((found.records.len(), found.unreadable), (4, 0));
            assert_eq!(admin.pending_messages(Some("orders"), 9).await.unwrap().messages.len(), 1);
        });
    }
    assert_eq!(ringmq(&at, "topic consume orders --group billing").out, "new\n".repeat(4));
    let popped = ringmq(&at, "group pop workers --topic orders --ack --count 4 --wait 30s");
    assert_eq!(popped.out, "new\n".repeat(4), "{popped:?}");
}

#[test]
fn a_purge_frees_the_disk_and_holds_after_a_failover() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = ReplicaSet::new(folder.path());
    for replica in 0..3 {
        set.add_flags(Server::Replica(replica), &["--snapshot-bytes=1 MiB"]);
    }
    set.start_all();
    let (client, at) = (set.client().clone(), set.namesrv());
    let noise = |seed: u64| format!("{:x}", ringmq_schema::placement::mix(seed));
    let large: String = (0..4000).map(noise).collect();
    set.runtime.block_on(async {
        client.admin().create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        client.admin().create_topic(TopicSpec::new("other").queues(2)).await.unwrap();
        send(&client, "orders", 200, &large).await;
    });
    let old = set.wait_until_healed();
    assert_eq!(json(&at, "topic purge orders --yes")["purged"]["messages"], 200);
    set.runtime.block_on(send(&client, "orders", 2, "new"));
    // As after retention, a segment is deleted when newer snapshots have been written.
    eventually("its segments are deleted", || {
        set.runtime.block_on(send(&client, "other", 4, &large));
        set.process(Server::Replica(old)).metric("ringmq_segments_retired_total") >= 4.0
    });
    set.kill(&[Server::Replica(old)]);
    set.wait("another replica is the master", |set| {
        set.master().and_then(|new| if new == old { Err(String::new()) } else { Ok(()) })
    });
    set.runtime.block_on(async {
        let admin = client.admin();
        let stats = until_ok("it serves", async || admin.topic_stats("orders").await).await;
        assert_eq!(stats[0].min_offset, 200);
        until("it shows the rest", async || bodies(&client, "orders").await == ["new"; 2]).await;
    });
}

#[test]
fn a_compacted_topic_and_offsets_beyond_the_end_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    let at = site.namesrv();
    assert_eq!(ringmq(&at, "topic create prices --queues 1 --latest-per-key").code, Some(0));
    site.run(async |client| {
        let admin = client.admin();
        admin.create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        send(&client, "prices", 1, "3").await;
        send(&client, "orders", 3, "x").await;
        let queue = admin.topic_stats("orders").await.unwrap().remove(0).queue;
        assert_eq!(admin.purge(&queue, 4).await.unwrap_err().kind(), ErrorKind::OutOfRange);
        let no_letters = admin.discard_dead_letters(&queue, &[0..1, 2..3]).await.unwrap_err();
        assert!(no_letters.to_string().contains("not a dead-letter topic"), "{no_letters}");
    });
    let refused = ringmq(&at, "topic purge prices --yes");
    assert!(refused.code != Some(0) && refused.err.contains("compacted topic"), "{refused:?}");
    let file = std::fs::read_to_string(folder.path().join("data/ringmq.toml")).unwrap();
    assert!(!file.contains("format = 3"), "nothing was stored: {file}");
}

#[test]
fn no_broker_purges_if_one_would_refuse_and_a_purge_is_audited() {
    let folder = tempfile::tempdir().unwrap();
    let audit = folder.path().join("audit.jsonl");
    let mut site =
        Site::of(folder.path(), &["broker-a"], &[&format!("--audit-file={}", audit.display())])
            .with_brokers(&["broker-b"], &[]);
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        send(&client, "orders", 4, "x").await;
    });
    let (at, usual) = (site.namesrv(), site.options[1].more.clone());
    let alone = ["--role=sync_master", "--min-in-sync=2", "--reject-under-replicated=true"];
    site.stop(1);
    site.options[1].more.extend(alone.map(str::to_owned));
    site.start(1);
    eventually("it refuses", || {
        ringmq(&at, "topic purge orders --yes --timeout 1s").err.contains("min_in_sync")
    });
    site.stop(1);
    site.options[1].more = usual;
    site.start(1);
    eventually("it is back", || ringmq(&at, "topic purge orders").code == Some(2));
    assert_eq!(json(&at, "topic purge orders --yes")["purged"]["messages"], 4);
    eventually("it is audited", || {
        std::fs::read_to_string(&audit).unwrap().contains("purge queue 0 before")
    });
}
