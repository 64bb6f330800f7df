//! `dlq retry` redelivers a dead letter once, to its group only, and `dlq rm` discards it. Both
//! survive crashes and failovers.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ConsumeFrom, DeadLetters, Filter, GroupSpec, Message, Record, TopicSpec};
use ringmq_schema::placement::shard_of_queue;
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::remoting::{RemotingTestClient, decode_messages};
use ringmq_tests::replica_set::{ServerId, SupervisedCluster};
use ringmq_tests::server::WAIT_TIMEOUT;
use ringmq_tests::test_cluster::{TestCluster, queue_bounds, send_all, wait_for_topic};
use ringmq_tests::wait::{eventually, until, until_ok};
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const POLL_TIMEOUT: Duration = Duration::from_millis(100);

async fn unhandled_dead_letters(client: &Client, group: &str) -> Option<u64> {
    Some(client.admin().dead_letters(group).await.ok()?.iter().map(DeadLetters::count).sum())
}

/// Creates the topic `orders` and the group `shipping`, sends `count` messages, and returns their
/// ids.
async fn send_orders(client: &Client, count: usize) -> Vec<String> {
    client.admin().create_topic(TopicSpec::new("orders").queues(2)).await.unwrap();
    client.admin().create_group(GroupSpec::new("shipping").max_attempts(1)).await.unwrap();
    let producer = client.producer("shop").build().await.unwrap();
    let messages = (0..count).map(|number| Message::new("orders", number.to_string()).tag("new"));
    send_all(&producer, messages).await.iter().map(|it| it.message_id.to_string()).collect()
}

async fn dead_letter_via_push_consumer(client: &Client, count: u64) {
    let consumer = client.push_consumer("shipping").from(ConsumeFrom::First);
    let consumer = consumer.subscribe("orders", Filter::all());
    let consumer = consumer.listen(|_| async { Err::<(), _>("no carrier") }).await.unwrap();
    until("all are dead", async || unhandled_dead_letters(client, "shipping").await == Some(count))
        .await;
    consumer.close(WAIT_TIMEOUT).await.unwrap();
}

async fn dead_letter_via_simple_consumer(client: &Client, count: u64) {
    let consumer = client.simple_consumer("shipping").subscribe("orders", Filter::all());
    let consumer = consumer.from(ConsumeFrom::First).build().await.unwrap();
    until("all are dead", async || {
        for message in consumer.receive(32, POLL_TIMEOUT).await.unwrap() {
            message.retry_after(Duration::ZERO).await.unwrap();
        }
        unhandled_dead_letters(client, "shipping").await == Some(count)
    })
    .await;
    consumer.close(WAIT_TIMEOUT).await.unwrap();
}

async fn group_lag(client: &Client, group: &str) -> u64 {
    client.admin().lag(group).await.unwrap().iter().map(|queue| queue.messages).sum()
}

/// Runs a push consumer of `shipping` until it has no lag. Returns the sorted message ids.
async fn consume_all(client: &Client) -> Vec<String> {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&seen);
    let listener = move |record: Record| {
        assert_eq!((record.topic(), record.tag()), ("orders", Some("new")));
        assert_eq!(record.delivery_attempt(), 1, "it has all its attempts");
        sink.lock().unwrap().push(record.message_id().to_string());
        async { Ok::<(), Infallible>(()) }
    };
    let consumer = client.push_consumer("shipping").subscribe("orders", Filter::all());
    let consumer = consumer.listen(listener).await.unwrap();
    until("it has no lag", async || group_lag(client, "shipping").await == 0).await;
    consumer.close(WAIT_TIMEOUT).await.unwrap();
    sorted(&seen.lock().unwrap())
}

fn sorted(ids: &[String]) -> Vec<String> {
    let mut ids = ids.to_vec();
    ids.sort();
    ids
}

#[test]
fn dead_letters_are_retried_once_for_their_group_only_with_a_broker_offline() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::from_brokers(dir.path(), &["broker-a", "broker-b"], &[]);
    let (ids, ends) = cluster.run(async |client| {
        let ids = send_orders(&client, 12).await;
        dead_letter_via_push_consumer(&client, 12).await;
        (ids, queue_bounds(&client, "orders").await)
    });
    let at = cluster.namesrv();
    assert_eq!(ringmq(&at, "topic consume orders --group billing").code, Some(0));
    let gauge = |cluster: &TestCluster| {
        (0..2).map(|at| cluster.broker_at(at).metric("ringmq_dead_letters_unhandled")).sum::<f64>()
            as u64
    };
    eventually("the metric counts them", || gauge(&cluster) == 12);

    let unconfirmed = ringmq(&at, &format!("dlq rm shipping {}", ids[0]));
    assert!(unconfirmed.code == Some(2) && unconfirmed.stderr.contains("--yes"), "{unconfirmed:?}");
    assert_eq!(json(&at, &format!("dlq rm shipping {} --yes", ids[0]))["discarded"]["messages"], 1);
    let retried = json(&at, &format!("dlq retry shipping {} {}", ids[0], ids[1]));
    assert!(retried["retried"]["messages"] == 1 && retried["retried"]["already_handled"] == 1);
    assert_eq!(ringmq(&at, &format!("dlq retry shipping {} unknown", ids[2])).code, Some(3));
    assert!(
        ringmq(&at, "dlq retry a%b|c").stderr.contains(" dlq show 'a%b|c'`"),
        "it can be copied"
    );
    assert!(ringmq(&at, "doctor").stdout.contains("10 dead letters"));
    let listed = json(&at, "dlq ls");
    assert!(
        listed["groups"][0]["messages"] == 10 && listed["groups"][0]["handled"] == 2,
        "{listed}"
    );
    let shown = ringmq(&at, "dlq show shipping --include-handled --max 11");
    assert!(shown.stdout.contains("\nyes ") && shown.stderr.contains("11 of 12"), "{shown:?}");
    assert_eq!(ringmq(&at, "dlq export shipping").stdout.lines().count(), 10);
    assert_eq!(ringmq(&at, "dlq export shipping --include-handled").stdout.lines().count(), 12);

    cluster.kill_broker(1);
    let partial = ringmq(&at, "dlq retry shipping --all");
    assert!(partial.code == Some(5) && partial.stderr.contains("broker-b"), "{partial:?}");
    cluster.kill_broker(0);
    (0..2).for_each(|number| cluster.restart(number));
    // Two operators retry concurrently.
    std::thread::scope(|scope| {
        for _ in 0..2 {
            let retry = || ringmq(&at, "dlq retry shipping --all").code == Some(0);
            scope.spawn(move || eventually("both brokers are back", retry));
        }
    });
    assert_eq!(json(&at, "dlq retry shipping --all")["retried"]["messages"], 0);
    eventually("the metric leaves handled letters out", || gauge(&cluster) == 0);
    assert!(!ringmq(&at, "doctor").stdout.contains("dlq"));
    cluster.run(async |client| {
        assert_eq!(consume_all(&client).await, sorted(&ids[1..]));
        assert_eq!(queue_bounds(&client, "orders").await, ends);
        assert_eq!(group_lag(&client, "billing").await, 0);
    });

    assert_eq!(ringmq(&at, "cluster drain broker-b --yes").code, Some(0));
    eventually("handled letters are not left to consume", || {
        ringmq(&at, "cluster status").stdout.contains("drained, 0 messages left")
    });
    let resent = ringmq(&at, &format!("dlq resend shipping {} -o json", ids[0]));
    assert!(resent.stderr.contains("also reach billing again"), "{resent:?}");
    assert!(
        resent.stdout.contains("other_groups") && resent.stdout.contains("billing"),
        "{resent:?}"
    );
}

#[test]
fn a_group_that_pops_gets_the_original_unless_it_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(dir.path(), &[]);
    let namesrv = cluster.namesrv();
    let ids = cluster.run(async |client| {
        let ids = send_orders(&client, 6).await;
        dead_letter_via_simple_consumer(&client, 6).await;
        ids
    });
    let retried = json(&namesrv, &format!("dlq retry shipping {}", ids[..4].join(" ")));
    assert_eq!(retried["retried"]["messages"], 4);
    // A clean stop writes a snapshot, which records the handled dead letters.
    let cluster = cluster.kill_and_restart().stop_and_restart();
    cluster.run(async |client| {
        wait_for_topic(&client, "%DLQ%shipping").await;
        assert_eq!(unhandled_dead_letters(&client, "shipping").await, Some(2));
        let consumer = client.simple_consumer("shipping").subscribe("orders", Filter::all());
        let consumer = consumer.build().await.unwrap();
        let mut seen = Vec::new();
        until("it has no lag", async || {
            for message in consumer.receive(32, POLL_TIMEOUT).await.unwrap() {
                assert_eq!(message.delivery_attempt(), 1);
                seen.push(message.message_id().to_string());
                message.ack().await.unwrap();
            }
            group_lag(&client, "shipping").await == 0
        })
        .await;
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        assert_eq!(sorted(&seen), sorted(&ids[..4]));
    });

    let assert_rejected = |reason: &str| {
        let output = ringmq(&namesrv, "dlq retry shipping --all");
        assert!(output.code == Some(1) && output.stderr.contains(reason), "{output:?}");
        assert_eq!(json(&namesrv, "dlq ls")["groups"][0]["messages"], 2, "they stay unhandled");
    };
    assert_eq!(ringmq(&namesrv, "topic purge orders --yes").code, Some(0));
    assert_rejected("has expired or was purged");
    let shard = || {
        let route = cluster.run(async |client| client.admin().route("orders").await.unwrap());
        shard_of_queue(route.brokers[0].topic_id, 0, route.brokers[0].shards)
    };
    let dead_letter_shard = shard();
    // A recreated topic has other messages at the same offsets. Its id decides whether its queues
    // are on the same shards; if not, the dead letters' shard knows of no consumer.
    loop {
        assert_eq!(ringmq(&namesrv, "topic rm orders --yes").code, Some(0));
        assert_rejected("does not exist any more");
        cluster.run(async |client| drop(send_orders(&client, 6).await));
        assert_rejected("the group does not consume");
        let popped =
            ringmq(&namesrv, "group pop shipping --topic orders --ack --count 7 --wait 30s");
        assert_eq!(popped.code, Some(0), "{popped:?}");
        if shard() == dead_letter_shard {
            break;
        }
        assert_rejected("the group does not consume");
    }
    eventually("the group has popped from each queue", || {
        ringmq(&namesrv, "group pop shipping --topic orders --ack --count 7 --wait 1s");
        !ringmq(&namesrv, "dlq retry shipping --all").stderr.contains("does not consume")
    });
    assert_rejected("has expired or was purged");
    assert_eq!(json(&namesrv, "dlq rm shipping --all --yes")["discarded"]["messages"], 2);
}

#[test]
fn handled_dead_letters_stay_handled_after_a_failover() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = SupervisedCluster::new(dir.path());
    set.start_all();
    let client = set.client().clone();
    let namesrv = set.namesrv();
    let ids = set.runtime.block_on(async {
        let ids = send_orders(&client, 6).await;
        dead_letter_via_push_consumer(&client, 6).await;
        ids
    });
    assert_eq!(ringmq(&namesrv, &format!("dlq retry shipping {}", ids[1])).code, Some(0));
    assert_eq!(ringmq(&namesrv, &format!("dlq rm shipping {} --yes", ids[0])).code, Some(0));
    let old = set.wait_until_in_sync();
    set.kill(&[ServerId::Replica(old)]);
    set.wait_until("another replica is the master", |set| {
        set.master().and_then(|new| if new == old { Err(String::new()) } else { Ok(()) })
    });
    set.runtime.block_on(async {
        let admin = client.admin();
        let remaining = until_ok("it serves", async || admin.dead_letters("shipping").await).await;
        assert_eq!(remaining.iter().map(DeadLetters::count).sum::<u64>(), 4);
    });
    eventually("all are retried", || ringmq(&namesrv, "dlq retry shipping --all").code == Some(0));
    assert_eq!(set.runtime.block_on(consume_all(&client)), sorted(&ids[1..]));
    for replica in 0..3 {
        let file = set.directory(ServerId::Replica(replica)).join("ringmq.toml");
        assert!(std::fs::read_to_string(file).unwrap().contains("format = 8"), "{replica}");
    }
}

#[test]
fn a_rocketmq_consumer_gets_a_retried_dead_letter_as_a_message_of_its_topic() {
    const PULL: i64 = 11;
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(dir.path(), &[]).with_gateway(&[]);
    cluster.run(async |client| {
        send_orders(&client, 1).await;
        dead_letter_via_push_consumer(&client, 1).await;
    });
    assert_eq!(json(&cluster.namesrv(), "dlq retry shipping --all")["retried"]["messages"], 1);
    let mut broker = RemotingTestClient::connect(cluster.gateway().address())
        .connect_to_broker("%RETRY%shipping");
    let mut pull = |queue| {
        let queue_fields = [("topic", "%RETRY%shipping"), ("queueId", queue), ("queueOffset", "0")];
        let pull_fields = [("consumerGroup", "shipping"), ("maxMsgNums", "32"), ("sysFlag", "4")];
        let fields = [&queue_fields[..], &pull_fields, &[("subscription", "*")]].concat();
        decode_messages(&broker.call(PULL, &fields, b"").body)
    };
    let found: Vec<_> = ["0", "1"].into_iter().flat_map(&mut pull).collect();
    assert_eq!((found.len(), &*found[0].body, found[0].reconsume_times), (1, &b"0"[..], 0));
    assert_eq!(found[0].properties["RETRY_TOPIC"], "orders");
}
