//! A move loses no message and weakens no guarantee, unless the operator has accepted that.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use super::queue_moves::{
    begin_move, move_to, queue_hosts, send_orders, start_move_cluster, stored_records,
    wait_for_moves,
};
use ringmq::{Client, Message, MessageType, Queue, TopicSpec};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::corruption;
use ringmq_tests::server::BrokerOptions;
use ringmq_tests::test_cluster::{TestCluster, queue_bounds, read_topic, send_all};
use ringmq_tests::wait::{eventually, eventually_ok, until};
use std::collections::BTreeSet;

const SMALL_SEGMENTS: [&str; 5] = [
    "--segment-bytes=1MiB",
    "--unit-bytes=128KiB",
    "--clock-hold=0s",
    "--keep-deleted-keys=1s",
    "--busy-poll-us=0",
];

/// Starts two brokers with small segments: `a` has one shard and `b` has two.
fn start_small_cluster() -> TestCluster {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster =
        TestCluster::without_brokers(directory.path(), &["names"]).with_temp_dir(directory);
    for (name, shards) in [("a", 1), ("b", 2)] {
        cluster
            .add_broker(BrokerOptions { shards, ..cluster.broker_options(name, &SMALL_SEGMENTS) });
    }
    cluster.run(async |_| ());
    cluster
}

pub(super) fn run_ok(cluster: &TestCluster, line: &str) {
    let output = ringmq(&cluster.namesrv(), line);
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
}

pub(super) fn assert_rejected(cluster: &TestCluster, line: &str, reason: &str) {
    let output = ringmq(&cluster.namesrv(), line);
    assert!(output.code == Some(1) && output.stderr.contains(reason), "{line}: {output:?}");
}

/// Sends messages of about 4 KiB, which are too small to be compressed.
async fn fill(client: &Client, queue: &Queue, count: usize) {
    let message = Message::new(&*queue.topic, vec![7; 3900]).key("filler").queue(queue.clone());
    send_all(&client.producer("shop").build().await.unwrap(), vec![message; count]).await;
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
    run_ok(&cluster, "topic create t --queues 2 --broker a --retention-bytes 6MiB");
    run_ok(&cluster, "topic create brief --queues 2 --broker b --retention 1s");
    let queues = [0, 1].map(|id| Queue::new("t", "a", id));
    cluster.run(async |client| fill(&client, &queues[0], 1400).await);
    run_ok(&cluster, "cluster retire a --yes");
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
    cluster.add_broker(cluster.broker_options("c", &["--role=sync_master"]));
    let master = format!("--master={}", cluster.broker_at(2).address());
    let slave = cluster.broker_options("c", &["--role=slave", "--broker-id=1", &master]);
    cluster.add_broker(BrokerOptions { data_dir: cluster.directory().join("slave"), ..slave });
    eventually("the slave is in sync", || {
        ringmq(&cluster.namesrv(), "cluster retire a --to c --dry-run").code == Some(0)
    });
    run_ok(&cluster, "config set a move_rate=1");
    let client = cluster.runtime().block_on(cluster.connect());
    cluster.runtime().block_on(async {
        send_orders(&client, 0..70).await;
        begin_move(&client, "c").await;
    });
    cluster.kill_broker(3);
    // The conditions of the move are in the source's log, so they survive its restart.
    cluster.kill_broker(0);
    cluster.restart(0);
    eventually("the copy continues", || {
        ringmq(&cluster.namesrv(), "config set a move_rate=0").code == Some(0)
    });
    cluster.runtime().block_on(async {
        until("both moves wait", async || {
            let moves = client.admin().moves().await.unwrap_or_default();
            let reasons = moves.into_iter().flat_map(|it| it.waits_for);
            reasons.filter(|it| it.contains("broker c has fewer replicas in sync")).count() == 2
        })
        .await;
        send_orders(&client, 70..77).await;
        assert_eq!(queue_hosts(&client).await, ["a", "a"]);
    });
    assert_rejected(&cluster, "cluster retire a --to c --yes", "--force accepts this");
    run_ok(&cluster, "cluster retire a --to c --yes --force");
    assert_eq!(cluster.runtime().block_on(stored_records(&client, "orders")).len(), 77);
}

#[test]
fn a_plan_names_a_weaker_flush_and_stays_in_its_cluster() {
    let mut cluster = start_move_cluster(&["--flush=async"]);
    cluster.add_broker(cluster.broker_options("stranger", &["--cluster=other"]));
    eventually_ok("the other cluster is named", || {
        let output = ringmq(&cluster.namesrv(), "cluster retire a --to stranger --yes --force");
        assert_ne!(output.code, Some(0));
        output.stderr.contains("queues stay in their cluster").then_some(()).ok_or(output.stderr)
    });
    assert_rejected(&cluster, "cluster retire a --yes", "broker b flushes orders asynchronously");
    for line in ["retire a", "rebalance --topic orders"] {
        let plan = json(&cluster.namesrv(), &format!("cluster {line} --dry-run --force"));
        let moves = plan["plan"]["moves"].as_array().unwrap();
        assert!(!moves.is_empty() && moves.iter().all(|it| it["to"] == "b"), "{plan}");
    }
}

#[test]
fn a_creation_can_be_repeated_after_its_broker_is_retired() {
    let mut cluster = start_move_cluster(&[]);
    run_ok(&cluster, "cluster retire a --yes");
    cluster.stop_broker(0);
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
    let mut cluster = start_small_cluster();
    run_ok(&cluster, "topic create t --queues 1 --broker a");
    let queue = Queue::new("t", "a", 0);
    cluster.run(async |client| {
        fill(&client, &queue, 9).await;
        send_all(&client.producer("shop").build().await.unwrap(), [Message::new("t", MARK)]).await;
        fill(&client, &queue, 590).await;
    });
    cluster.stop_broker(0);
    let (segment, _) =
        &corruption::shard_files_with_used_len(&cluster.directory().join("a"), 0, ".log")[0];
    let at =
        std::fs::read(segment).unwrap().windows(MARK.len()).position(|it| it == MARK.as_bytes());
    corruption::flip_bit(segment, 8 * at.unwrap() as u64);
    cluster.start(0);
    cluster.run(async |client| ringmq_tests::test_cluster::wait_for_topic(&client, "t").await);
    let loss = "broker a has corrupt messages in t/a/0: 1 from offset 9";
    for line in ["cluster retire a --yes", "cluster retire a --yes --force"] {
        assert_rejected(&cluster, line, loss);
    }
    run_ok(&cluster, "cluster retire a --yes --accept-loss");
    assert!(
        cluster
            .take_broker(0)
            .kill_and_read_log()
            .contains(&format!("{loss}; the move skips them"))
    );
    cluster.kill_broker(1);
    cluster.restart(1);
    let read = cluster.run(async |client| read_topic(&client, "t").await);
    assert!(read[&0].iter().map(|it| it.offset()).eq((0..9).chain(10..600)));
}

#[test]
fn deleted_keys_stay_deleted_when_retention_overtakes_a_copy() {
    let mut cluster = start_small_cluster();
    run_ok(&cluster, "topic create t --queues 1 --broker a --latest-per-key --retention 1s");
    run_ok(&cluster, "config set a move_rate=1");
    let queue = Queue::new("t", "a", 0);
    let keys = async |client: &Client| {
        let records = read_topic(client, "t").await.into_values().flatten();
        BTreeSet::from_iter(records.map(|it| it.keys()[0].to_owned()))
    };
    cluster.run(async |client| {
        let producer = client.producer("shop").build().await.unwrap();
        send_all(&producer, ["kept", "deleted"].map(|key| Message::new("t", "1").key(key))).await;
        run_ok(&cluster, "cluster retire a --no-wait --yes");
        let copied = || cluster.broker_at(1).metric("ringmq_moved_in_bytes_total");
        until("both keys are copied", async || copied() > 0.0).await;
        send_all(&producer, [Message::new("t", "").key("deleted")]).await;
        until("the tombstone expires", async || {
            fill_until_expired(&client, &queue).await;
            !keys(&client).await.contains("deleted")
        })
        .await;
    });
    run_ok(&cluster, "config set a move_rate=0");
    cluster.run(async |client| wait_for_moves(&client).await);
    cluster.kill_broker(1);
    cluster.restart(1);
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
    run_ok(&cluster, "topic produce orders --count 8 --delay 1h");
    cluster.run(async |client| move_to(&client, "b").await);
    eventually("the metric follows them", || {
        [0, 1].map(|at| cluster.broker_at(at).metric("ringmq_timers_pending") as u64) == [0, 8]
    });
}

#[test]
fn a_retirement_with_a_failed_shard_advises_a_salvage() {
    let cluster = start_move_cluster(&[]);
    cluster.run(async |client| send_orders(&client, 0..7).await);
    corruption::wipe(&cluster.directory().join("a/shard-0001"));
    eventually_ok("the shard fails", || {
        ringmq(&cluster.namesrv(), "topic produce orders --count 2 --timeout 1s");
        let output = ringmq(&cluster.namesrv(), "cluster retire a --dry-run --force --accept-loss");
        (output.code == Some(1) && output.stderr.contains("log salvage"))
            .then_some(())
            .ok_or(output.stderr)
    });
}
