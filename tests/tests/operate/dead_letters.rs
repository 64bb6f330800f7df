//! `dlq retry` redelivers a dead letter once, to its group only, and `dlq rm` discards it. Both
//! survive crashes and failovers.

use ringmq::{Client, ConsumeFrom, DeadLetters, Filter, GroupSpec, Message, Record};
use ringmq_schema::placement::shard_of_queue;
use ringmq_test_kit::messages::{
    create_topic, lag_total, pop_from_first, queue_bounds, send_messages, wait_for_topic,
};
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, eventually, until, until_ok};
use ringmq_tests::elected::{kill_master, start_healed};
use ringmq_tests::remoting::{RemotingTestClient, decode_messages};
use ringmq_tests::{FIRST_SET, elected_set};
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
    create_topic(client, "orders", 2).await;
    client.admin().create_group(GroupSpec::new("shipping").max_attempts(1)).await.unwrap();
    let messages = (0..count).map(|number| Message::new("orders", number.to_string()).tag("new"));
    send_messages(client, messages).await.iter().map(|it| it.message_id.to_string()).collect()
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
    let consumer = pop_from_first(client, "shipping", "orders").build().await.unwrap();
    until("all are dead", async || {
        for message in consumer.receive(32, POLL_TIMEOUT).await.unwrap() {
            message.retry_after(Duration::ZERO).await.unwrap();
        }
        unhandled_dead_letters(client, "shipping").await == Some(count)
    })
    .await;
    consumer.close(WAIT_TIMEOUT).await.unwrap();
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
    until("it has no lag", async || lag_total(client, "shipping").await == 0).await;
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
    let cluster = Cluster::builder().brokers(&["broker-a", "broker-b"]).start();
    let (ids, ends) = cluster.run(async |client| {
        let ids = send_orders(&client, 12).await;
        dead_letter_via_push_consumer(&client, 12).await;
        (ids, queue_bounds(&client, "orders").await)
    });
    cluster.cli("topic consume orders --group billing").succeeds();
    let gauge = || {
        cluster.brokers().map(|it| it.metric("ringmq_dead_letters_unhandled") as u64).sum::<u64>()
    };
    eventually("the metric counts them", || gauge() == 12);

    cluster.cli(&format!("dlq rm shipping {}", ids[0])).fails_with(2, "--yes");
    assert_eq!(
        cluster.cli(&format!("dlq rm shipping {} --yes", ids[0])).json()["discarded"]["messages"],
        1
    );
    let retried = cluster.cli(&format!("dlq retry shipping {} {}", ids[0], ids[1])).json();
    assert!(retried["retried"]["messages"] == 1 && retried["retried"]["already_handled"] == 1);
    cluster.cli(&format!("dlq retry shipping {} unknown", ids[2])).exits_with(3);
    assert!(
        cluster.cli("dlq retry a%b|c").output().stderr.contains(" dlq show 'a%b|c'`"),
        "it can be copied"
    );
    assert!(cluster.cli("doctor").output().stdout.contains("10 dead letters"));
    let listed = cluster.cli("dlq ls").json();
    assert!(
        listed["groups"][0]["messages"] == 10 && listed["groups"][0]["handled"] == 2,
        "{listed}"
    );
    let shown = cluster.cli("dlq show shipping --include-handled --max 11").output();
    assert!(shown.stdout.contains("\nyes ") && shown.stderr.contains("11 of 12"), "{shown:?}");
    assert_eq!(cluster.cli("dlq export shipping").output().stdout.lines().count(), 10);
    assert_eq!(
        cluster.cli("dlq export shipping --include-handled").output().stdout.lines().count(),
        12
    );

    cluster.broker("broker-b").kill();
    cluster.cli("dlq retry shipping --all").fails_with(5, "broker-b");
    cluster.broker("broker-a").kill();
    cluster.brokers().for_each(TestServer::start);
    // Two operators retry concurrently.
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| cluster.cli("dlq retry shipping --all").eventually_succeeds());
        }
    });
    assert_eq!(cluster.cli("dlq retry shipping --all").json()["retried"]["messages"], 0);
    eventually("the metric leaves handled letters out", || gauge() == 0);
    assert!(!cluster.cli("doctor").output().stdout.contains("dlq"));
    cluster.run(async |client| {
        assert_eq!(consume_all(&client).await, sorted(&ids[1..]));
        assert_eq!(queue_bounds(&client, "orders").await, ends);
        assert_eq!(lag_total(&client, "billing").await, 0);
    });

    cluster.cli("cluster drain broker-b --yes").succeeds();
    // Handled letters are not left to consume.
    cluster.cli("cluster status").eventually_prints("drained, 0 messages left");
    let resent = cluster.cli(&format!("dlq resend shipping {} -o json --yes", ids[0])).output();
    assert!(resent.stderr.contains("also reach billing again"), "{resent:?}");
    assert!(
        resent.stdout.contains("other_groups") && resent.stdout.contains("billing"),
        "{resent:?}"
    );
}

#[test]
fn a_group_that_pops_gets_the_original_unless_it_is_gone() {
    let cluster = Cluster::single().start();
    let ids = cluster.run(async |client| {
        let ids = send_orders(&client, 6).await;
        dead_letter_via_simple_consumer(&client, 6).await;
        ids
    });
    let retried = cluster.cli(&format!("dlq retry shipping {}", ids[..4].join(" "))).json();
    assert_eq!(retried["retried"]["messages"], 4);
    // A clean stop writes a snapshot, which records the handled dead letters.
    cluster.first_broker().kill_and_restart();
    cluster.first_broker().stop_and_restart();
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
            lag_total(&client, "shipping").await == 0
        })
        .await;
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        assert_eq!(sorted(&seen), sorted(&ids[..4]));
    });

    let assert_rejected = |reason: &str| {
        cluster.cli("dlq retry shipping --all").fails_with(1, reason);
        assert_eq!(cluster.cli("dlq ls").json()["groups"][0]["messages"], 2, "they stay unhandled");
    };
    cluster.cli("topic purge orders --yes").succeeds();
    assert_rejected("has expired or was purged");
    let shard = || {
        let route = cluster.run(async |client| client.admin().route("orders").await.unwrap());
        shard_of_queue(route.brokers[0].topic_id, 0, route.brokers[0].shards)
    };
    let dead_letter_shard = shard();
    // A recreated topic has other messages at the same offsets. Its id decides whether its queues
    // are on the same shards; if not, the dead letters' shard knows of no consumer.
    loop {
        cluster.cli("topic rm orders --yes").succeeds();
        assert_rejected("does not exist any more");
        cluster.run(async |client| drop(send_orders(&client, 6).await));
        assert_rejected("the group does not consume");
        cluster.cli("group pop shipping --topic orders --ack --count 7 --wait 30s").succeeds();
        if shard() == dead_letter_shard {
            break;
        }
        assert_rejected("the group does not consume");
    }
    eventually("the group has popped from each queue", || {
        cluster.cli("group pop shipping --topic orders --ack --count 7 --wait 1s").output();
        !cluster.cli("dlq retry shipping --all").output().stderr.contains("does not consume")
    });
    assert_rejected("has expired or was purged");
    assert_eq!(cluster.cli("dlq rm shipping --all --yes").json()["discarded"]["messages"], 2);
}

#[test]
fn handled_dead_letters_stay_handled_after_a_failover() {
    let set = start_healed(elected_set());
    let client = set.client().clone();
    let ids = set.block_on(async {
        let ids = send_orders(&client, 6).await;
        dead_letter_via_push_consumer(&client, 6).await;
        ids
    });
    set.cli(&format!("dlq retry shipping {}", ids[1])).succeeds();
    set.cli(&format!("dlq rm shipping {} --yes", ids[0])).succeeds();
    kill_master(&set, set.wait_until_healed(FIRST_SET));
    set.block_on(async {
        let admin = client.admin();
        let remaining = until_ok("it serves", async || admin.dead_letters("shipping").await).await;
        assert_eq!(remaining.iter().map(DeadLetters::count).sum::<u64>(), 4);
    });
    set.cli("dlq retry shipping --all").eventually_succeeds();
    assert_eq!(set.block_on(consume_all(&client)), sorted(&ids[1..]));
}

#[test]
fn a_rocketmq_consumer_gets_a_retried_dead_letter_as_a_message_of_its_topic() {
    const PULL: i64 = 11;
    let cluster = Cluster::single().gateway().start();
    cluster.run(async |client| {
        send_orders(&client, 1).await;
        dead_letter_via_push_consumer(&client, 1).await;
    });
    assert_eq!(cluster.cli("dlq retry shipping --all").json()["retried"]["messages"], 1);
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
