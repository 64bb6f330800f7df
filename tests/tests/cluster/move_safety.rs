//! A move loses no message and weakens no guarantee, unless the operator has accepted that.

use super::queue_moves::{
    add_slave, begin_move, move_to, queue_hosts, send_orders, start_move_cluster, stored_records,
    wait_for_moves,
};
use ringmq::{Client, Message, MessageType, Queue, TopicSpec};
use ringmq_test_kit::messages::{
    queue_bounds, read_topic, send_all, send_bodies, send_messages, wait_for_topic,
};
use ringmq_test_kit::{Cluster, eventually, eventually_ok, until};
use ringmq_tests::corruption;
use std::collections::BTreeSet;

const SMALL_SEGMENTS: [&str; 5] = [
    "--segment-bytes=1MiB",
    "--unit-bytes=128KiB",
    "--clock-hold=0s",
    "--keep-deleted-keys=1s",
    "--busy-poll-us=0",
];

/// Starts two brokers with small segments: `a` has one shard and `b` has two.
fn start_small_cluster() -> Cluster {
    let cluster = Cluster::builder().brokers(&["a", "b"]).broker_flags(&SMALL_SEGMENTS).build();
    cluster.broker("a").set_flag("--shards", 1);
    cluster.start_all();
    cluster
}

/// Sends messages of about 4 KiB, which are too small to be compressed.
async fn fill(client: &Client, queue: &Queue, count: usize) {
    let message = Message::new(&*queue.topic, vec![7; 3900]).key("filler").queue(queue.clone());
    send_messages(client, vec![message; count]).await;
}

/// Writes to a queue until all that it holds at this moment has expired.
async fn fill_until_expired(client: &Client, queue: &Queue) {
    let (_, end) = queue_bounds(client, &queue.topic).await[queue];
    until("retention passes", async || {
        fill(client, queue, 32).await;
        queue_bounds(client, &queue.topic).await[queue].0 > end
    })
    .await;
}

#[test]
fn a_size_limit_applies_to_the_total_of_all_shards() {
    const LIMIT_MESSAGES: u64 = 1536;
    let cluster = start_small_cluster();
    cluster.cli("topic create t --queues 2 --broker a --retention-bytes 6MiB").succeeds();
    cluster.cli("topic create brief --queues 2 --broker b --retention 1s").succeeds();
    let queues = [0, 1].map(|id| Queue::new("t", "a", id));
    cluster.run(async |client| fill(&client, &queues[0], 1400).await);
    cluster.cli("cluster retire a --yes").succeeds();
    cluster.run(async |client| {
        let [first, second] = [0, 1].map(|id| Queue::new("brief", "b", id));
        let retention = async || {
            tokio::join!(fill_until_expired(&client, &first), fill_until_expired(&client, &second))
        };
        retention().await;
        assert_eq!(queue_bounds(&client, "t").await[&queues[0]], (0, 1400));
        fill(&client, &queues[1], 1400).await;
        retention().await;
        let left =
            Vec::from_iter(queue_bounds(&client, "t").await.into_values().map(|it| it.1 - it.0));
        assert!(
            left.iter().all(|it| (LIMIT_MESSAGES / 2..LIMIT_MESSAGES * 3 / 4).contains(it)),
            "{left:?}"
        );
    });
}

#[test]
fn a_switch_waits_for_the_replicas_of_its_target() {
    let mut cluster = start_move_cluster(&[]);
    cluster.add_broker("c", &["--role=sync_master", "--reject-under-replicated=false"]);
    add_slave(&mut cluster, "c", &[]);
    // There is a plan once the slave is in sync.
    cluster.cli("cluster retire a --to c --dry-run").eventually_succeeds();
    cluster.cli("config set a move_rate=1").succeeds();
    let client = cluster.block_on(cluster.connect());
    cluster.block_on(async {
        send_orders(&client, 0..70).await;
        begin_move(&client, "c").await;
    });
    cluster.replicas("c")[1].kill();
    // The conditions of the move are in the source's log, so they survive its restart.
    cluster.broker("a").kill_and_restart();
    cluster.cli("config set a move_rate=0").eventually_succeeds();
    cluster.block_on(async {
        until("both moves wait", async || {
            let moves = client.admin().moves().await.unwrap_or_default();
            let reasons = moves.into_iter().flat_map(|it| it.waits_for);
            reasons.filter(|it| it.contains("broker c has fewer replicas in sync")).count() == 2
        })
        .await;
        send_orders(&client, 70..77).await;
        assert_eq!(queue_hosts(&client).await, ["a", "a"]);
    });
    cluster.cli("cluster retire a --to c --yes").fails_with(1, "--force accepts this");
    cluster.cli("cluster retire a --to c --yes --force").succeeds();
    assert_eq!(cluster.block_on(stored_records(&client, "orders")).len(), 77);
}

#[test]
fn a_plan_names_a_weaker_flush_and_stays_in_its_cluster() {
    let mut cluster = start_move_cluster(&["--flush=async"]);
    cluster.add_broker("stranger", &["--cluster=other"]);
    cluster.cli("cluster retire a --to stranger --yes --force").eventually(|output| {
        assert_ne!(output.code, Some(0));
        output.stderr.contains("queues stay in their cluster")
    });
    cluster.cli("cluster retire a --yes").fails_with(1, "broker b flushes orders asynchronously");
    for line in ["retire a", "rebalance --topic orders"] {
        let plan = cluster.cli(&format!("cluster {line} --dry-run --force")).json();
        let moves = plan["plan"]["moves"].as_array().unwrap();
        assert!(!moves.is_empty() && moves.iter().all(|it| it["to"] == "b"), "{plan}");
    }
}

#[test]
fn a_creation_can_be_repeated_after_its_broker_is_retired() {
    let cluster = start_move_cluster(&[]);
    cluster.cli("cluster retire a --yes").succeeds();
    cluster.broker("a").stop();
    cluster.run(async |client| {
        let spec = TopicSpec::new("orders").queues(2).message_type(MessageType::Unspecified);
        for spec in [spec.clone().on_broker("a"), spec] {
            client.admin().create_topic(spec).await.unwrap();
        }
        assert_eq!(queue_hosts(&client).await, ["b", "b"]);
    });
}

#[test]
fn a_corrupt_message_is_left_behind_only_with_accept_loss() {
    const MARK: &str = "the corrupt one";
    let cluster = start_small_cluster();
    cluster.cli("topic create t --queues 1 --broker a").succeeds();
    let queue = Queue::new("t", "a", 0);
    cluster.run(async |client| {
        fill(&client, &queue, 9).await;
        send_bodies(&client, "t", [MARK]).await;
        fill(&client, &queue, 590).await;
    });
    cluster.broker("a").stop();
    let segments =
        corruption::shard_files_with_used_len(&cluster.broker("a").directory(), 0, ".log");
    corruption::flip_bit_in(&segments[0].0, MARK.as_bytes());
    cluster.broker("a").start();
    cluster.run(async |client| wait_for_topic(&client, "t").await);
    let loss = "broker a has corrupt messages in t/a/0: 1 from offset 9";
    for line in ["cluster retire a --yes", "cluster retire a --yes --force"] {
        cluster.cli(line).fails_with(1, loss);
    }
    cluster.cli("cluster retire a --yes --accept-loss").succeeds();
    let log = cluster.broker("a").kill_and_read_log();
    assert!(log.contains(&format!("{loss}; the move skips them")), "{log}");
    cluster.broker("b").kill_and_restart();
    let read = cluster.run(async |client| read_topic(&client, "t").await);
    assert!(read[&0].iter().map(|it| it.offset()).eq((0..9).chain(10..600)));
}

#[test]
fn deleted_keys_stay_deleted_when_retention_overtakes_a_copy() {
    let cluster = start_small_cluster();
    cluster.cli("topic create t --queues 1 --broker a --latest-per-key --retention 1s").succeeds();
    cluster.cli("config set a move_rate=1").succeeds();
    let queue = Queue::new("t", "a", 0);
    let keys = async |client: &Client| {
        let records = read_topic(client, "t").await.into_values().flatten();
        BTreeSet::from_iter(records.map(|it| it.keys()[0].to_owned()))
    };
    cluster.run(async |client| {
        let producer = client.producer("shop").build().await.unwrap();
        send_all(&producer, ["kept", "deleted"].map(|key| Message::new("t", "1").key(key))).await;
        cluster.cli("cluster retire a --no-wait --yes").succeeds();
        let copied = || cluster.broker("b").metric("ringmq_moved_in_bytes_total");
        until("both keys are copied", async || copied() > 0.0).await;
        send_all(&producer, [Message::new("t", "").key("deleted")]).await;
        until("the tombstone expires", async || {
            fill_until_expired(&client, &queue).await;
            !keys(&client).await.contains("deleted")
        })
        .await;
    });
    cluster.cli("config set a move_rate=0").succeeds();
    cluster.run(async |client| wait_for_moves(&client).await);
    cluster.broker("b").kill_and_restart();
    cluster.run(async |client| {
        fill(&client, &queue, 1).await;
        fill_until_expired(&client, &queue).await;
        // Compaction can move a key behind the end up to which the queue is read.
        until("only the live keys are left", async || {
            keys(&client).await.iter().eq(["filler", "kept"])
        })
        .await;
    });
}

#[test]
fn delayed_messages_count_only_where_their_queue_is() {
    let cluster = start_move_cluster(&[]);
    cluster.cli("topic produce orders --count 8 --delay 1h").succeeds();
    cluster.run(async |client| move_to(&client, "b").await);
    eventually("the metric follows them", || {
        ["a", "b"].map(|it| cluster.broker(it).metric("ringmq_timers_pending") as u64) == [0, 8]
    });
}

#[test]
fn a_retirement_with_a_failed_shard_advises_a_salvage() {
    let cluster = start_move_cluster(&[]);
    cluster.run(async |client| send_orders(&client, 0..7).await);
    corruption::wipe(&cluster.broker("a").directory().join("shard-0001"));
    eventually_ok("the shard fails", || {
        cluster.cli("topic produce orders --count 2 --timeout 1s").output();
        let output = cluster.cli("cluster retire a --dry-run --force --accept-loss").output();
        (output.code == Some(1) && output.stderr.contains("log salvage"))
            .then_some(())
            .ok_or(output.stderr)
    });
}
