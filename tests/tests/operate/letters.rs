//! `dlq retry` reaches one group, once; `dlq rm` reaches none; both hold after crashes and failovers.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ConsumeFrom, DeadLetters, Filter, GroupSpec, Message, Record, TopicSpec};
use ringmq_schema::placement::shard_of_queue;
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::remoting::{Remoting, stored};
use ringmq_tests::replica_set::{ReplicaSet, Server};
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::{Site, bounds, send_all, wait_for_topic};
use ringmq_tests::wait::{eventually, until, until_ok};
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const MOMENT: Duration = Duration::from_millis(100);

async fn unhandled(client: &Client, group: &str) -> Option<u64> {
    Some(client.admin().dead_letters(group).await.ok()?.iter().map(DeadLetters::count).sum())
}

/// Sends so many messages to `orders`, and returns their ids.
async fn orders(client: &Client, count: usize) -> Vec<String> {
    client.admin().create_topic(TopicSpec::new("orders").queues(2)).await.unwrap();
    client.admin().create_group(GroupSpec::new("shipping").max_attempts(1)).await.unwrap();
    let producer = client.producer("shop").build().await.unwrap();
    let all = (0..count).map(|number| Message::new("orders", number.to_string()).tag("new"));
    send_all(&producer, all).await.iter().map(|it| it.message_id.to_string()).collect()
}

async fn fail_as_push_consumer(client: &Client, count: u64) {
    let consumer = client.push_consumer("shipping").from(ConsumeFrom::First);
    let consumer = consumer.subscribe("orders", Filter::all());
    let consumer = consumer.listen(|_| async { Err::<(), _>("no carrier") }).await.unwrap();
    until("all are dead", async || unhandled(client, "shipping").await == Some(count)).await;
    consumer.close(PATIENCE).await.unwrap();
}

async fn fail_as_simple_consumer(client: &Client, count: u64) {
    let consumer = client.simple_consumer("shipping").subscribe("orders", Filter::all());
    let consumer = consumer.from(ConsumeFrom::First).build().await.unwrap();
    until("all are dead", async || {
        for message in consumer.receive(32, MOMENT).await.unwrap() {
            message.retry_after(Duration::ZERO).await.unwrap();
        }
        unhandled(client, "shipping").await == Some(count)
    })
    .await;
    consumer.close(PATIENCE).await.unwrap();
}

async fn lag(client: &Client, group: &str) -> u64 {
    client.admin().lag(group).await.unwrap().iter().map(|queue| queue.messages).sum()
}

/// What a push consumer of the group gets until it has no lag, sorted.
async fn consumed(client: &Client) -> Vec<String> {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let into = Arc::clone(&seen);
    let listener = move |record: Record| {
        assert_eq!((record.topic(), record.tag()), ("orders", Some("new")));
        assert_eq!(record.delivery_attempt(), 1, "it has all its attempts");
        into.lock().unwrap().push(record.message_id().to_string());
        async { Ok::<(), Infallible>(()) }
    };
    let consumer = client.push_consumer("shipping").subscribe("orders", Filter::all());
    let consumer = consumer.listen(listener).await.unwrap();
    until("it has no lag", async || lag(client, "shipping").await == 0).await;
    consumer.close(PATIENCE).await.unwrap();
    sorted(&seen.lock().unwrap())
}

fn sorted(ids: &[String]) -> Vec<String> {
    let mut ids = ids.to_vec();
    ids.sort();
    ids
}

#[test]
fn letters_are_retried_once_for_their_group_alone_with_a_broker_offline() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["broker-a", "broker-b"], &[]);
    let (ids, ends) = site.run(async |client| {
        let ids = orders(&client, 12).await;
        fail_as_push_consumer(&client, 12).await;
        (ids, bounds(&client, "orders").await)
    });
    let at = site.namesrv();
    assert_eq!(ringmq(&at, "topic consume orders --group billing").code, Some(0));
    let gauge = |site: &Site| {
        (0..2).map(|at| site.running(at).metric("ringmq_dead_letters_unhandled")).sum::<f64>()
            as u64
    };
    eventually("the metric counts them", || gauge(&site) == 12);

    let unasked = ringmq(&at, &format!("dlq rm shipping {}", ids[0]));
    assert!(unasked.code == Some(2) && unasked.err.contains("--yes"), "{unasked:?}");
    assert_eq!(json(&at, &format!("dlq rm shipping {} --yes", ids[0]))["discarded"]["messages"], 1);
    let retried = json(&at, &format!("dlq retry shipping {} {}", ids[0], ids[1]));
    assert!(retried["retried"]["messages"] == 1 && retried["retried"]["already_handled"] == 1);
    assert_eq!(ringmq(&at, &format!("dlq retry shipping {} unknown", ids[2])).code, Some(3));
    assert!(ringmq(&at, "dlq retry a%b|c").err.contains(" dlq show 'a%b|c'`"), "it can be copied");
    assert!(ringmq(&at, "doctor").out.contains("10 dead letters"));
    let listed = json(&at, "dlq ls");
    assert!(
        listed["groups"][0]["messages"] == 10 && listed["groups"][0]["handled"] == 2,
        "{listed}"
    );
    let shown = ringmq(&at, "dlq show shipping --include-handled --max 11");
    assert!(shown.out.contains("\nyes ") && shown.err.contains("11 of 12"), "{shown:?}");
    assert_eq!(ringmq(&at, "dlq export shipping").out.lines().count(), 10);
    assert_eq!(ringmq(&at, "dlq export shipping --include-handled").out.lines().count(), 12);

    site.kill(1);
    let partly = ringmq(&at, "dlq retry shipping --all");
    assert!(partly.code == Some(5) && partly.err.contains("broker-b"), "{partly:?}");
    site.kill(0);
    (0..2).for_each(|number| site.restart(number));
    // Two operators at once.
    std::thread::scope(|scope| {
        for _ in 0..2 {
            let retry = || ringmq(&at, "dlq retry shipping --all").code == Some(0);
            scope.spawn(move || eventually("both brokers are back", retry));
        }
    });
    assert_eq!(json(&at, "dlq retry shipping --all")["retried"]["messages"], 0);
    eventually("the metric leaves handled letters out", || gauge(&site) == 0);
    assert!(!ringmq(&at, "doctor").out.contains("dlq"));
    site.run(async |client| {
        assert_eq!(consumed(&client).await, sorted(&ids[1..]));
        assert_eq!(bounds(&client, "orders").await, ends);
        assert_eq!(lag(&client, "billing").await, 0);
    });

    assert_eq!(ringmq(&at, "cluster drain broker-b --yes").code, Some(0));
    eventually("handled letters are not left to consume", || {
        ringmq(&at, "cluster status").out.contains("drained, 0 messages left")
    });
    let resent = ringmq(&at, &format!("dlq resend shipping {} -o json", ids[0]));
    assert!(resent.err.contains("also reach billing again"), "{resent:?}");
    assert!(resent.out.contains("other_groups") && resent.out.contains("billing"), "{resent:?}");
}

#[test]
fn a_group_that_pops_gets_the_original_unless_it_is_gone() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    let at = site.namesrv();
    let ids = site.run(async |client| {
        let ids = orders(&client, 6).await;
        fail_as_simple_consumer(&client, 6).await;
        ids
    });
    let retried = json(&at, &format!("dlq retry shipping {}", ids[..4].join(" ")));
    assert_eq!(retried["retried"]["messages"], 4);
    // The stop writes a snapshot, which has the marks.
    let site = site.kill_and_restart().stop_and_restart();
    site.run(async |client| {
        wait_for_topic(&client, "%DLQ%shipping").await;
        assert_eq!(unhandled(&client, "shipping").await, Some(2));
        let consumer = client.simple_consumer("shipping").subscribe("orders", Filter::all());
        let (consumer, mut seen) = (consumer.build().await.unwrap(), Vec::new());
        until("it has no lag", async || {
            for message in consumer.receive(32, MOMENT).await.unwrap() {
                assert_eq!(message.delivery_attempt(), 1);
                seen.push(message.message_id().to_string());
                message.ack().await.unwrap();
            }
            lag(&client, "shipping").await == 0
        })
        .await;
        consumer.close(PATIENCE).await.unwrap();
        assert_eq!(sorted(&seen), sorted(&ids[..4]));
    });

    let refuses = |why: &str| {
        let ran = ringmq(&at, "dlq retry shipping --all");
        assert!(ran.code == Some(1) && ran.err.contains(why), "{ran:?}");
        assert_eq!(json(&at, "dlq ls")["groups"][0]["messages"], 2, "they stay unhandled");
    };
    assert_eq!(ringmq(&at, "topic purge orders --yes").code, Some(0));
    refuses("has expired or was purged");
    let shard = || {
        let route = site.run(async |client| client.admin().route("orders").await.unwrap());
        shard_of_queue(route.brokers[0].topic_id, 0, route.brokers[0].shards)
    };
    let of_letters = shard();
    // Other messages have the same offsets in a topic of the same name. Its id decides whether its
    // queues are on the same shards; if not, the letters' shard knows of no consumer.
    loop {
        assert_eq!(ringmq(&at, "topic rm orders --yes").code, Some(0));
        refuses("does not exist any more");
        site.run(async |client| drop(orders(&client, 6).await));
        refuses("the group does not consume");
        let popped = ringmq(&at, "group pop shipping --topic orders --ack --count 7 --wait 30s");
        assert_eq!(popped.code, Some(0), "{popped:?}");
        if shard() == of_letters {
            break;
        }
        refuses("the group does not consume");
    }
    eventually("the group has popped from each queue", || {
        ringmq(&at, "group pop shipping --topic orders --ack --count 7 --wait 1s");
        !ringmq(&at, "dlq retry shipping --all").err.contains("does not consume")
    });
    refuses("has expired or was purged");
    assert_eq!(json(&at, "dlq rm shipping --all --yes")["discarded"]["messages"], 2);
}

#[test]
fn handled_letters_stay_handled_after_a_failover() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = ReplicaSet::new(folder.path());
    set.start_all();
    let (client, at) = (set.client().clone(), set.namesrv());
    let ids = set.runtime.block_on(async {
        let ids = orders(&client, 6).await;
        fail_as_push_consumer(&client, 6).await;
        ids
    });
    assert_eq!(ringmq(&at, &format!("dlq retry shipping {}", ids[1])).code, Some(0));
    assert_eq!(ringmq(&at, &format!("dlq rm shipping {} --yes", ids[0])).code, Some(0));
    let old = set.wait_until_healed();
    set.kill(&[Server::Replica(old)]);
    set.wait("another replica is the master", |set| {
        set.master().and_then(|new| if new == old { Err(String::new()) } else { Ok(()) })
    });
    set.runtime.block_on(async {
        let admin = client.admin();
        let left = until_ok("it serves", async || admin.dead_letters("shipping").await).await;
        assert_eq!(left.iter().map(DeadLetters::count).sum::<u64>(), 4);
    });
    eventually("all are retried", || ringmq(&at, "dlq retry shipping --all").code == Some(0));
    assert_eq!(set.runtime.block_on(consumed(&client)), sorted(&ids[1..]));
    for replica in 0..3 {
        let file = set.directory(Server::Replica(replica)).join("ringmq.toml");
        assert!(std::fs::read_to_string(file).unwrap().contains("format = 8"), "{replica}");
    }
}

#[test]
fn a_rocketmq_consumer_gets_a_retried_letter_as_a_message_of_its_topic() {
    const PULL: i64 = 11;
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]).with_gateway(&[]);
    site.run(async |client| {
        orders(&client, 1).await;
        fail_as_push_consumer(&client, 1).await;
    });
    assert_eq!(json(&site.namesrv(), "dlq retry shipping --all")["retried"]["messages"], 1);
    let mut broker = Remoting::connect(site.gateway().address()).of_topic("%RETRY%shipping");
    let mut pull = |queue| {
        let place = [("topic", "%RETRY%shipping"), ("queueId", queue), ("queueOffset", "0")];
        let how = [("consumerGroup", "shipping"), ("maxMsgNums", "32"), ("sysFlag", "4")];
        let fields = [&place[..], &how, &[("subscription", "*")]].concat();
        stored(&broker.call(PULL, &fields, b"").body)
    };
    let found: Vec<_> = ["0", "1"].into_iter().flat_map(&mut pull).collect();
    assert_eq!((found.len(), &*found[0].body, found[0].consumed), (1, &b"0"[..], 0));
    assert_eq!(found[0].properties["RETRY_TOPIC"], "orders");
}
