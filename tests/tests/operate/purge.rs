//! `topic purge` removes a topic's messages permanently, frees their segments, and touches nothing
//! else.

use ringmq::{Client, ErrorKind, KeyQuery, Message, MessageType, TopicSpec};
use ringmq_test_kit::messages::{
    create_topic, pop_from_first, queue_bounds, send_all, stored_bodies, wait_for_topic,
};
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, eventually, until, until_ok};
use ringmq_tests::elected::{kill_master, replica, start_healed};
use ringmq_tests::{FIRST_SET, elected_set};
use std::time::{Duration, SystemTime};

async fn send_messages(client: &Client, topic: &str, count: usize, body: &str) {
    let producer = client.producer("shop").build().await.unwrap();
    send_all(&producer, (0..count).map(|_| Message::new(topic, body.to_owned()).key("k"))).await;
}

async fn read_bodies(client: &Client, topic: &str) -> Vec<String> {
    wait_for_topic(client, topic).await;
    stored_bodies(client, topic).await
}

#[test]
fn purged_messages_are_gone_for_every_reader_and_after_restarts() {
    let cluster = Cluster::builder().brokers(&["broker-a", "broker-b"]).start();
    cluster.run(async |client| {
        for topic in ["orders", "other"] {
            let spec = TopicSpec::new(topic).queues(2).message_type(MessageType::Unspecified);
            client.admin().create_topic(spec).await.unwrap();
            send_messages(&client, topic, 20, "old").await;
        }
        let due = SystemTime::now() + Duration::from_secs(3600);
        let producer = client.producer("shop").build().await.unwrap();
        drop(producer.send(Message::new("orders", "later").deliver_at(due)).await.unwrap());
        let workers = pop_from_first(&client, "workers", "orders").build().await.unwrap();
        until("it has some", async || !workers.receive(3, WAIT_TIMEOUT).await.unwrap().is_empty())
            .await;
        workers.close(WAIT_TIMEOUT).await.unwrap();
    });
    cluster.cli("topic consume orders --group billing --count 1").succeeds();
    assert_eq!(cluster.cli("topic purge orders").output().code, Some(2), "it asks");
    cluster.broker("broker-b").kill();
    cluster.cli("topic purge orders --yes").fails_with(5, "broker-b");
    cluster.broker("broker-b").start();
    cluster.cli("topic purge orders").eventually(|output| output.code == Some(2));
    assert_eq!(cluster.cli("topic purge orders --yes").json()["purged"]["messages"], 20);
    assert_eq!(cluster.cli("topic purge orders --yes").json()["purged"]["messages"], 0);
    cluster.run(async |client| send_messages(&client, "orders", 4, "new").await);

    for restart in [|_: &TestServer| {}, TestServer::kill_and_restart, TestServer::stop_and_restart]
    {
        restart(cluster.first_broker());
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
    assert_eq!(
        cluster.cli("topic consume orders --group billing").output().stdout,
        "new\n".repeat(4)
    );
    let popped =
        cluster.cli("group pop workers --topic orders --ack --count 4 --wait 30s").output();
    assert_eq!(popped.stdout, "new\n".repeat(4), "{popped:?}");
}

#[test]
fn a_purge_frees_disk_space_and_survives_a_failover() {
    let builder = elected_set().broker_flags(&["--snapshot-bytes=1 MiB"]);
    let set = start_healed(builder.topic("orders", 1).topic("other", 2));
    let client = set.client().clone();
    let noise = |seed: u64| format!("{:x}", ringmq_schema::placement::mix_bits(seed));
    let large: String = (0..4000).map(noise).collect();
    set.block_on(send_messages(&client, "orders", 200, &large));
    let old = set.wait_until_healed(FIRST_SET);
    assert_eq!(set.cli("topic purge orders --yes").json()["purged"]["messages"], 200);
    set.block_on(send_messages(&client, "orders", 2, "new"));
    // As after retention, a segment is deleted when newer snapshots have been written.
    eventually("its segments are deleted", || {
        set.block_on(send_messages(&client, "other", 4, &large));
        replica(&set, old).metric("ringmq_segments_retired_total") >= 4.0
    });
    kill_master(&set, old);
    set.block_on(async {
        let admin = client.admin();
        let stats = until_ok("it serves", async || admin.topic_stats("orders").await).await;
        assert_eq!(stats[0].min_offset, 200);
        until("it shows the rest", async || read_bodies(&client, "orders").await == ["new"; 2])
            .await;
    });
}

#[test]
fn a_compacted_topic_and_offsets_beyond_the_end_are_rejected() {
    let cluster = Cluster::single().start();
    cluster.cli("topic create prices --queues 1 --latest-per-key").succeeds();
    cluster.run(async |client| {
        let admin = client.admin();
        create_topic(&client, "orders", 1).await;
        send_messages(&client, "prices", 1, "3").await;
        send_messages(&client, "orders", 3, "x").await;
        let queue = admin.topic_stats("orders").await.unwrap().remove(0).queue;
        assert_eq!(admin.purge(&queue, 4).await.unwrap_err().kind(), ErrorKind::OutOfRange);
        let error = admin.discard_dead_letters(&queue, &[0..1, 2..3]).await.unwrap_err();
        assert!(error.to_string().contains("not a dead-letter topic"), "{error}");
    });
    let rejected = cluster.cli("topic purge prices --yes").output();
    assert!(
        rejected.code != Some(0) && rejected.stderr.contains("compacted topic"),
        "{rejected:?}"
    );
}

#[test]
fn no_broker_purges_if_one_would_reject_it_and_a_purge_is_audited() {
    let cluster = Cluster::builder().brokers(&["broker-a", "broker-b"]).topic("orders", 1).build();
    let audit = cluster.directory().join("audit.jsonl");
    cluster.broker("broker-a").set_flag("--audit-file", audit.display());
    cluster.start_all();
    cluster.run(async |client| send_messages(&client, "orders", 4, "x").await);
    let other = cluster.broker("broker-b");
    other.set_flags(&["--role=sync_master", "--min-in-sync=2", "--reject-under-replicated=true"]);
    other.stop_and_restart();
    let purge = cluster.cli("topic purge orders --yes --timeout 1s");
    purge.eventually(|output| output.stderr.contains("min_in_sync"));
    for name in ["--role", "--min-in-sync", "--reject-under-replicated"] {
        other.remove_flag(name);
    }
    other.stop_and_restart();
    cluster.cli("topic purge orders").eventually(|output| output.code == Some(2));
    assert_eq!(cluster.cli("topic purge orders --yes").json()["purged"]["messages"], 4);
    eventually("it is audited", || {
        std::fs::read_to_string(&audit).unwrap().contains("purge queue 0 before")
    });
}
