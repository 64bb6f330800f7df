//! Rate limits of groups and topics. A slow machine only delivers less, so each test bounds a count from above.

use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, GroupSpec, Message, PullConsumer, Queue, TopicSpec,
};
use ringmq_test_kit::messages::{pop_from_first, send_all};
use ringmq_test_kit::wait::WaitDeadline;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually, until_ok};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

pub(crate) const RATE: u32 = 20;

/// Counts messages, and asserts that they do not exceed [`RATE`] per second.
pub(crate) struct RateLimitCheck {
    started: Instant,
    pub(crate) count: usize,
}

impl RateLimitCheck {
    pub(crate) fn new() -> RateLimitCheck {
        RateLimitCheck { started: Instant::now(), count: 0 }
    }

    /// Counts messages and checks the rate. The limit allows a burst of one second, and concurrent
    /// requests that read from disk may each use it.
    pub(crate) fn add_and_assert_rate(&mut self, messages: usize) {
        self.count += messages;
        let allowed = f64::from(RATE) * (self.started.elapsed().as_secs_f64() + 2.0);
        assert!(self.count as f64 <= allowed, "{} messages, and {allowed} are allowed", self.count);
        assert!(self.started.elapsed() < WAIT_TIMEOUT, "only {} messages came", self.count);
    }
}

async fn create_filled_topic(client: &Client, spec: TopicSpec, topic: &str, count: u32) {
    client.admin().create_topic(spec.queues(4)).await.unwrap();
    let producer = client.producer("p").build().await.unwrap();
    let queues = producer.queues(topic).await.unwrap();
    let message =
        |at: u32| Message::new(topic, "x").queue(queues[at as usize % queues.len()].clone());
    send_all(&producer, (0..count).map(message)).await;
}

async fn pull_consumer(client: &Client, group: &str, topics: &[&str]) -> PullConsumer {
    let consumer = client.pull_consumer(group).from(ConsumeFrom::First);
    let consumer = topics.iter().fold(consumer, |it, topic| it.subscribe(*topic, Filter::all()));
    consumer.build().await.unwrap()
}

/// promise: bounded
#[test]
fn a_group_gets_its_rate_from_all_shards_and_misses_nothing() {
    let cluster = Cluster::single().broker_flags(&["--shards=2"]).start();
    cluster.run(async |client| create_filled_topic(&client, TopicSpec::new("t"), "t", 2_000).await);
    for group in ["pull", "pop"] {
        cluster.cli(&format!("group create {group} --max-consume-rate {RATE}")).json();
    }
    // After a restart, the backlog is read from disk.
    cluster.first_broker().stop_and_restart();
    cluster.run(async |client| {
        let admin = client.admin();
        let mut next = BTreeMap::<Queue, u64>::new();
        // An application that sets its own settings does not remove an operator's limit.
        admin.create_group(GroupSpec::new("pull").max_attempts(16)).await.unwrap();
        admin.alter_group(GroupSpec::new("pull").max_attempts(3)).await.unwrap();
        let mut rate_check = RateLimitCheck::new();
        let mut pull = pull_consumer(&client, "pull", &["t"]).await;
        let mut unlimited = pull_consumer(&client, "free", &["t"]).await;
        let mut poll = async |next: &mut BTreeMap<Queue, u64>| {
            let records = pull.poll(Duration::from_secs(1)).await.unwrap();
            for record in &records {
                let next = next.entry(record.queue().clone()).or_default();
                assert_eq!(record.offset(), std::mem::replace(next, record.offset() + 1));
            }
            records.len()
        };
        while rate_check.count < 70 || next.len() < 4 {
            rate_check.add_and_assert_rate(poll(&mut next).await);
        }
        let throttled = admin.describe_group("pull").await.unwrap().throttled.unwrap();
        assert_eq!((throttled.rate, throttled.topic), (RATE, None));
        let mut count = 0;
        while count < 2_000 {
            count += unlimited.poll(WAIT_TIMEOUT).await.unwrap().len();
        }
        assert_eq!(admin.describe_group("free").await.unwrap().throttled, None);
        admin.alter_group(GroupSpec::new("pull").max_consume_rate(0)).await.unwrap();
        let deadline = WaitDeadline::after(WAIT_TIMEOUT, "the rest comes without a limit");
        while next.values().sum::<u64>() < 2_000 {
            poll(&mut next).await;
            deadline.back_off(&"some are left").await;
        }

        let mut rate_check = RateLimitCheck::new();
        let pop = pop_from_first(&client, "pop", "t");
        let pop = pop.build().await.unwrap();
        while rate_check.count < 70 {
            let received = pop.receive(32, WAIT_TIMEOUT).await.unwrap();
            rate_check.add_and_assert_rate(received.len());
            assert!(pop.ack_batch(received).await.iter().all(Result::is_ok));
        }
        assert!(admin.describe_group("pop").await.unwrap().throttled.is_some());
    });
    eventually("it is counted", || {
        cluster.first_broker().metric("ringmq_throttled_reads_total") > 0.0
    });
}

#[test]
fn the_limit_of_a_topic_is_shared_by_its_groups_and_delays_no_other_topic() {
    let cluster = Cluster::single().broker_flags(&["--shards=2"]).start();
    cluster.run(async |client| {
        create_filled_topic(&client, TopicSpec::new("slow").max_consume_rate(RATE), "slow", 2_000)
            .await;
        create_filled_topic(&client, TopicSpec::new("fast"), "fast", 5_000).await;
        let mut rate_check = RateLimitCheck::new();
        let mut consumers = [
            pull_consumer(&client, "both", &["slow", "fast"]).await,
            pull_consumer(&client, "one", &["slow"]).await,
        ];
        let mut fast = 0;
        let mut slow = [0, 0];
        while fast < 5_000 || rate_check.count < 70 || slow.contains(&0) {
            for (consumer, slow) in consumers.iter_mut().zip(&mut slow) {
                let records = consumer.poll(Duration::from_millis(20)).await.unwrap();
                let count = records.iter().filter(|record| record.topic() == "slow").count();
                (fast, *slow) = (fast + records.len() - count, *slow + count);
                rate_check.add_and_assert_rate(count);
            }
        }
        let queue = Queue::new("slow", "broker-a", 0);
        let pulled = client.admin().pull(&queue, 0, 500).await.unwrap();
        assert!(!pulled.records.is_empty(), "operators can read");
        let describe = cluster.cli("group describe one --late-after 1ms");
        let stderr = tokio::task::spawn_blocking(move || describe.output()).await.unwrap().stderr;
        assert!(stderr.contains("The rate limit of topic slow holds messages back"), "{stderr}");
    });
}

#[test]
fn sends_wait_for_the_limit_of_their_topic_also_at_a_broker_that_was_offline() {
    let builder = Cluster::builder().brokers(&["a", "b"]).broker_flags(&["--shards=2"]);
    let cluster = builder.topic("t", 2).start();
    cluster.broker("b").stop();
    cluster.cli(&format!("topic alter t --max-send-rate {RATE}")).eventually_succeeds();
    cluster.broker("b").start();
    cluster.cli("topic alter t --flush async").eventually_succeeds();
    cluster.run(async |client| {
        let described = client.admin().describe_topic("t").await.unwrap();
        assert_eq!(Vec::from_iter(described.iter().map(|on| on.max_send_rate)), [Some(RATE); 2]);
        let producer = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
        let mut rate_check = RateLimitCheck::new();
        let message =
            |at: u64| Message::new("t", at.to_string()).queue(Queue::new("t", "b", at as u32 % 2));
        for at in 0..70 {
            assert_eq!(producer.send(message(at)).await.unwrap().offset(), Some(at / 2));
            rate_check.add_and_assert_rate(1);
        }
        assert!(producer.send_batch((0..1_000).map(|_| message(0))).await.is_ok());
        let short_timeout =
            client.producer("p").timeout(Duration::from_secs(2)).build().await.unwrap();
        // An attempt that is in flight at the deadline has an unknown result.
        let error = until_ok("the last attempt is rejected", async || {
            let error = short_timeout.send(message(0)).await.unwrap_err();
            if error.kind() == ErrorKind::Unknown { Err(error) } else { Ok(error.to_string()) }
        })
        .await;
        assert!(error.contains("limit of 20 messages a second on broker b"), "{error}");
    });
}

#[test]
fn a_send_limit_delays_a_producers_backlog_beyond_its_timeout() {
    let topic = TopicSpec::new("t").queues(2).max_send_rate(100);
    Cluster::builder().broker("a").topic_with(topic).start().run(async |client| {
        // On a machine that stalls, a batch can miss its deadline for another reason.
        until_ok("a whole backlog is stored", async || {
            let producer =
                client.producer("p").timeout(Duration::from_secs(1)).build().await.unwrap();
            // Each queue's share takes longer than the burst and the timeout together.
            let mut deliveries = Vec::new();
            for number in 0..600 {
                let message = Message::new("t", "x").queue(Queue::new("t", "a", number % 2));
                deliveries.push(producer.enqueue(message).await?);
            }
            for delivery in deliveries {
                let _ = delivery.await?;
            }
            Ok::<(), ringmq::Error>(())
        })
        .await;
    });
}

#[test]
fn old_acknowledgements_and_those_of_other_topics_do_not_extend_the_wait_for_a_limit() {
    const TIMEOUT: Duration = Duration::from_secs(1);
    let cluster = Cluster::builder().broker("a").topic("quick", 1);
    let cluster = cluster.topic_with(TopicSpec::new("t").queues(1).max_send_rate(1)).start();
    cluster.run(async |client| {
        let producer = client.producer("p").timeout(TIMEOUT).build().await.unwrap();
        let message = || Message::new("t", "x");
        let _ = until_ok("it is stored", async || producer.send(message()).await).await;
        tokio::time::sleep(2 * TIMEOUT).await;
        // The limit then accepts nothing for far longer than this test waits.
        let other = client.producer("other").timeout(WAIT_TIMEOUT).build().await.unwrap();
        assert!(other.send_batch((0..1_000).map(|_| message())).await.is_ok());
        let sender = producer.clone();
        let send = tokio::spawn(async move { sender.send(Message::new("t", "x")).await.is_err() });
        until_ok("the send ends", async || {
            drop(producer.send(Message::new("quick", "x")).await);
            if send.is_finished() { Ok(()) } else { Err("it waits") }
        })
        .await;
        assert!(send.await.unwrap(), "it has failed");
    });
}

#[test]
fn a_send_that_waits_for_a_limit_fails_when_its_broker_stops() {
    let cluster = Cluster::builder().broker("a");
    let cluster = cluster.topic_with(TopicSpec::new("t").queues(1).max_send_rate(1)).start();
    let (producer, delivery) = cluster.with_client(async |client| {
        let producer = client.producer("p").timeout(Duration::from_secs(5)).build().await.unwrap();
        // The limit then accepts nothing for far longer than this test waits.
        let batch = Vec::from_iter((0..1_000).map(|_| Message::new("t", "x")));
        _ = producer.send_batch(batch).await.unwrap();
        let delivery = producer.enqueue(Message::new("t", "late")).await.unwrap();
        (producer, delivery)
    });
    let broker = cluster.broker("a");
    eventually("the send is rejected", || broker.metric("ringmq_throttled_sends_total") > 0.0);
    broker.stop();
    let ended = cluster.block_on(async move {
        let ended = tokio::time::timeout(WAIT_TIMEOUT, delivery).await;
        drop(producer);
        ended
    });
    assert!(ended.expect("the send ends").is_err());
}

#[test]
fn a_send_limit_keeps_the_order_of_a_message_group() {
    Cluster::single().start().run(async |client| {
        client.admin().create_topic(TopicSpec::new("t").max_send_rate(100)).await.unwrap();
        let producer =
            client.producer("p").timeout(WAIT_TIMEOUT).batch_bytes(4_096).build().await.unwrap();
        let messages = (0..300).map(|_| Message::new("t", vec![0; 2_000]).group("k"));
        let receipts = send_all(&producer, messages).await;
        let offsets = Vec::from_iter(receipts.iter().flat_map(|it| it.offset()));
        assert_eq!(offsets, Vec::from_iter(0..300));
    });
}
