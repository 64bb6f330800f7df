//! A move loses no message and weakens no guarantee, unless the operator has accepted that.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::queue_moves::{begin, ended, hosts, move_to, send, site, stored};
use ringmq::{Client, Message, MessageType, Queue, TopicSpec};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::damage;
use ringmq_tests::server::BrokerOptions;
use ringmq_tests::site::{Site, bounds, read_topic, send_all};
use ringmq_tests::wait::{eventually, eventually_ok, until};
use std::collections::BTreeSet;

const SMALL_SEGMENTS: [&str; 5] = [
    "--segment-bytes=1MiB",
    "--unit-bytes=128KiB",
    "--clock-hold=0s",
    "--keep-deleted-keys=1s",
    "--busy-poll-us=0",
];

/// `a` has one shard and `b` has two.
fn small_site() -> Site {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::empty(folder.path(), &["names"]).owning(folder);
    for (name, shards) in [("a", 1), ("b", 2)] {
        site.add_broker(BrokerOptions { shards, ..site.broker_options(name, &SMALL_SEGMENTS) });
    }
    site.run(async |_| ());
    site
}

pub(super) fn succeed(site: &Site, line: &str) {
    let ran = ringmq(&site.namesrv(), line);
    assert_eq!(ran.code, Some(0), "{line}: {ran:?}");
}

pub(super) fn assert_refused(site: &Site, line: &str, reason: &str) {
    let ran = ringmq(&site.namesrv(), line);
    assert!(ran.code == Some(1) && ran.err.contains(reason), "{line}: {ran:?}");
}

/// Sends messages of about 4 KiB, which are too small to be compressed.
async fn fill(client: &Client, queue: &Queue, count: usize) {
    let message = Message::new(&*queue.topic, vec![7; 3900]).key("filler").queue(queue.clone());
    send_all(&client.producer("shop").build().await.unwrap(), vec![message; count]).await;
}

/// Writes to a queue until all that it holds at this moment has expired.
async fn outlast(client: &Client, queue: &Queue) {
    let (_, end) = bounds(client, &queue.topic).await[queue];
    until("retention passes", async || {
        fill(client, queue, 32).await;
        bounds(client, &queue.topic).await[queue].0 > end
    })
    .await;
}

#[test]
fn a_size_limit_applies_to_the_total_of_all_shards() {
    const LIMIT: u64 = 1536;
    let site = small_site();
    succeed(&site, "topic create t --queues 2 --broker a --retention-bytes 6MiB");
    succeed(&site, "topic create brief --queues 2 --broker b --retention 1s");
    let queues = [0, 1].map(|id| Queue::new("t", "a", id));
    site.run(async |client| fill(&client, &queues[0], 1400).await);
    succeed(&site, "cluster retire a --yes");
    site.run(async |client| {
        let [first, second] = [0, 1].map(|id| Queue::new("brief", "b", id));
        let retention = async || tokio::join!(outlast(&client, &first), outlast(&client, &second));
        retention().await;
        assert_eq!(bounds(&client, "t").await[&queues[0]], (0, 1400));
        fill(&client, &queues[1], 1400).await;
        retention().await;
        let left = Vec::from_iter(bounds(&client, "t").await.into_values().map(|it| it.1 - it.0));
        assert!(left.iter().all(|it| (LIMIT / 2..LIMIT * 3 / 4).contains(it)), "{left:?}");
    });
}

#[test]
fn a_switch_waits_for_the_replicas_of_its_target() {
    let mut site = site(&[]);
    site.add_broker(site.broker_options("c", &["--role=sync_master"]));
    let master = format!("--master={}", site.running(2).address());
    let slave = site.broker_options("c", &["--role=slave", "--broker-id=1", &master]);
    site.add_broker(BrokerOptions { data_dir: site.folder().join("slave"), ..slave });
    eventually("the slave is in sync", || {
        ringmq(&site.namesrv(), "cluster retire a --to c --dry-run").code == Some(0)
    });
    succeed(&site, "config set a move_rate=1");
    let client = site.runtime().block_on(site.connect());
    site.runtime().block_on(async {
        send(&client, 0..70).await;
        begin(&client, "c").await;
    });
    site.kill(3);
    // The terms are in the source's log.
    site.kill(0);
    site.restart(0);
    eventually("the copy continues", || {
        ringmq(&site.namesrv(), "config set a move_rate=0").code == Some(0)
    });
    site.runtime().block_on(async {
        until("both moves wait", async || {
            let moves = client.admin().moves().await.unwrap_or_default();
            let reasons = moves.into_iter().flat_map(|it| it.waits_for);
            reasons.filter(|it| it.contains("broker c has fewer replicas in sync")).count() == 2
        })
        .await;
        send(&client, 70..77).await;
        assert_eq!(hosts(&client).await, ["a", "a"]);
    });
    assert_refused(&site, "cluster retire a --to c --yes", "--force accepts this");
    succeed(&site, "cluster retire a --to c --yes --force");
    assert_eq!(site.runtime().block_on(stored(&client, "orders")).len(), 77);
}

#[test]
fn a_plan_names_a_weaker_flush_and_stays_in_its_cluster() {
    let mut site = site(&["--flush=async"]);
    site.add_broker(site.broker_options("stranger", &["--cluster=other"]));
    eventually_ok("the other cluster is named", || {
        let ran = ringmq(&site.namesrv(), "cluster retire a --to stranger --yes --force");
        assert_ne!(ran.code, Some(0));
        ran.err.contains("queues stay in their cluster").then_some(()).ok_or(ran.err)
    });
    assert_refused(&site, "cluster retire a --yes", "broker b flushes orders asynchronously");
    for line in ["retire a", "rebalance --topic orders"] {
        let plan = json(&site.namesrv(), &format!("cluster {line} --dry-run --force"));
        let moves = plan["plan"]["moves"].as_array().unwrap();
        assert!(!moves.is_empty() && moves.iter().all(|it| it["to"] == "b"), "{plan}");
    }
}

#[test]
fn a_creation_can_be_repeated_after_its_broker_is_retired() {
    let mut site = site(&[]);
    succeed(&site, "cluster retire a --yes");
    site.stop(0);
    site.run(async |client| {
        let spec = TopicSpec::new("orders").queues(2).message_type(MessageType::Unspecified);
        for spec in [spec.clone().on_broker("a"), spec] {
            client.admin().create_topic(spec).await.unwrap();
        }
        assert_eq!(hosts(&client).await, ["b", "b"]);
    });
}

#[test]
fn a_corrupt_message_is_left_behind_only_with_accept_loss() {
    const MARK: &str = "the corrupt one";
    let mut site = small_site();
    succeed(&site, "topic create t --queues 1 --broker a");
    let queue = Queue::new("t", "a", 0);
    site.run(async |client| {
        fill(&client, &queue, 9).await;
        send_all(&client.producer("shop").build().await.unwrap(), [Message::new("t", MARK)]).await;
        fill(&client, &queue, 590).await;
    });
    site.stop(0);
    let (segment, _) = &damage::files(&site.folder().join("a"), 0, ".log")[0];
    let at =
        std::fs::read(segment).unwrap().windows(MARK.len()).position(|it| it == MARK.as_bytes());
    damage::flip(segment, 8 * at.unwrap() as u64);
    site.start(0);
    site.run(async |client| ringmq_tests::site::wait_for_topic(&client, "t").await);
    let loss = "broker a has corrupt messages in t/a/0: 1 from offset 9";
    for line in ["cluster retire a --yes", "cluster retire a --yes --force"] {
        assert_refused(&site, line, loss);
    }
    succeed(&site, "cluster retire a --yes --accept-loss");
    assert!(site.take(0).end().contains(&format!("{loss}; the move skips them")));
    site.kill(1);
    site.restart(1);
    let read = site.run(async |client| read_topic(&client, "t").await);
    assert!(read[&0].iter().map(|it| it.offset()).eq((0..9).chain(10..600)));
}

#[test]
fn deleted_keys_stay_deleted_when_retention_overtakes_a_copy() {
    let mut site = small_site();
    succeed(&site, "topic create t --queues 1 --broker a --latest-per-key --retention 1s");
    succeed(&site, "config set a move_rate=1");
    let queue = Queue::new("t", "a", 0);
    let keys = async |client: &Client| {
        let records = read_topic(client, "t").await.into_values().flatten();
        BTreeSet::from_iter(records.map(|it| it.keys()[0].to_owned()))
    };
    site.run(async |client| {
        let producer = client.producer("shop").build().await.unwrap();
        send_all(&producer, ["kept", "deleted"].map(|key| Message::new("t", "1").key(key))).await;
        succeed(&site, "cluster retire a --no-wait --yes");
        let copied = || site.running(1).metric("ringmq_moved_in_bytes_total");
        until("both keys are copied", async || copied() > 0.0).await;
        send_all(&producer, [Message::new("t", "").key("deleted")]).await;
        until("the tombstone expires", async || {
            outlast(&client, &queue).await;
            !keys(&client).await.contains("deleted")
        })
        .await;
    });
    succeed(&site, "config set a move_rate=0");
    site.run(async |client| ended(&client).await);
    site.kill(1);
    site.restart(1);
    site.run(async |client| {
        fill(&client, &queue, 1).await;
        outlast(&client, &queue).await;
        // Compaction can move a key behind the end up to which the queue is read.
        until("only the live keys are left", async || {
            keys(&client).await.iter().eq(["filler", "kept"])
        })
        .await;
    });
}

#[test]
fn delayed_messages_count_only_where_their_queue_is() {
    let site = site(&[]);
    succeed(&site, "topic produce orders --count 8 --delay 1h");
    site.run(async |client| move_to(&client, "b").await);
    eventually("the metric follows them", || {
        [0, 1].map(|at| site.running(at).metric("ringmq_timers_pending") as u64) == [0, 8]
    });
}

#[test]
fn a_retirement_with_a_failed_shard_advises_a_salvage() {
    let site = site(&[]);
    site.run(async |client| send(&client, 0..7).await);
    damage::wipe(&site.folder().join("a/shard-0001"));
    eventually_ok("the shard fails", || {
        ringmq(&site.namesrv(), "topic produce orders --count 2 --timeout 1s");
        let ran = ringmq(&site.namesrv(), "cluster retire a --dry-run --force --accept-loss");
        (ran.code == Some(1) && ran.err.contains("log salvage")).then_some(()).ok_or(ran.err)
    });
}
