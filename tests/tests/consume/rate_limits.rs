//! Rate limits of groups and topics. A slow machine only delivers less, so each test bounds a count from above.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ConsumeFrom, Filter, GroupSpec, Message, PullConsumer, Queue, TopicSpec};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::{Site, send_all};
use ringmq_tests::wait::{Deadline, eventually};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

pub(crate) const RATE: u32 = 20;

/// Counts messages under a limit of [`RATE`].
pub(crate) struct Limited {
    begun: Instant,
    pub(crate) count: usize,
}

impl Limited {
    pub(crate) fn new() -> Limited {
        Limited { begun: Instant::now(), count: 0 }
    }

    /// A second of messages is free, and requests that read from disk at the same time may each take that.
    pub(crate) fn add(&mut self, messages: usize) {
        self.count += messages;
        let allowed = f64::from(RATE) * (self.begun.elapsed().as_secs_f64() + 2.0);
        assert!(self.count as f64 <= allowed, "{} messages, and {allowed} are allowed", self.count);
        assert!(self.begun.elapsed() < PATIENCE, "only {} messages came", self.count);
    }
}

async fn fill(client: &Client, spec: TopicSpec, topic: &str, count: u32) {
    client.admin().create_topic(spec.queues(4)).await.unwrap();
    let producer = client.producer("p").build().await.unwrap();
    let queues = producer.queues(topic).await.unwrap();
    let message =
        |at: u32| Message::new(topic, "x").queue(queues[at as usize % queues.len()].clone());
    send_all(&producer, (0..count).map(message)).await;
}

async fn puller(client: &Client, group: &str, topics: &[&str]) -> PullConsumer {
    let consumer = client.pull_consumer(group).from(ConsumeFrom::First);
    topics
        .iter()
        .fold(consumer, |it, topic| it.subscribe(*topic, Filter::all()))
        .build()
        .await
        .unwrap()
}

/// promise: bounded
#[test]
fn a_group_gets_its_rate_from_all_shards_and_misses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &["--shards=2"]);
    site.run(async |client| fill(&client, TopicSpec::new("t"), "t", 2_000).await);
    for group in ["pull", "pop"] {
        json(&site.namesrv(), &format!("group create {group} --max-consume-rate {RATE}"));
    }
    // The backlog is then on disk.
    let site = site.stop_and_restart();
    site.run(async |client| {
        let (admin, mut next) = (client.admin(), BTreeMap::<Queue, u64>::new());
        // An application that sets its own settings does not remove an operator's limit.
        admin.create_group(GroupSpec::new("pull").max_attempts(16)).await.unwrap();
        admin.alter_group(GroupSpec::new("pull").max_attempts(3)).await.unwrap();
        let mut limited = Limited::new();
        let (mut pull, mut free) =
            (puller(&client, "pull", &["t"]).await, puller(&client, "free", &["t"]).await);
        let mut poll = async |next: &mut BTreeMap<Queue, u64>| {
            let records = pull.poll(Duration::from_secs(1)).await.unwrap();
            for record in &records {
                let next = next.entry(record.queue().clone()).or_default();
                assert_eq!(record.offset(), std::mem::replace(next, record.offset() + 1));
            }
            records.len()
        };
        while limited.count < 70 || next.len() < 4 {
            limited.add(poll(&mut next).await);
        }
        let throttled = admin.describe_group("pull").await.unwrap().throttled.unwrap();
        assert_eq!((throttled.rate, throttled.topic), (RATE, None));
        let mut count = 0;
        while count < 2_000 {
            count += free.poll(PATIENCE).await.unwrap().len();
        }
        assert_eq!(admin.describe_group("free").await.unwrap().throttled, None);
        admin.alter_group(GroupSpec::new("pull").max_consume_rate(0)).await.unwrap();
        let deadline = Deadline::after(PATIENCE, "the rest comes without a limit");
        while next.values().sum::<u64>() < 2_000 {
            poll(&mut next).await;
            deadline.pause(&"some are left").await;
        }

        let mut limited = Limited::new();
        let pop =
            client.simple_consumer("pop").subscribe("t", Filter::all()).from(ConsumeFrom::First);
        let pop = pop.build().await.unwrap();
        while limited.count < 70 {
            let received = pop.receive(32, PATIENCE).await.unwrap();
            limited.add(received.len());
            assert!(pop.ack_batch(received).await.iter().all(Result::is_ok));
        }
        assert!(admin.describe_group("pop").await.unwrap().throttled.is_some());
    });
    eventually("it is counted", || site.broker().metric("ringmq_throttled_reads_total") > 0.0);
}

#[test]
fn the_limit_of_a_topic_is_shared_by_its_groups_and_delays_no_other_topic() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &["--shards=2"]);
    site.run(async |client| {
        fill(&client, TopicSpec::new("slow").max_consume_rate(RATE), "slow", 2_000).await;
        fill(&client, TopicSpec::new("fast"), "fast", 5_000).await;
        let mut limited = Limited::new();
        let mut consumers = [
            puller(&client, "both", &["slow", "fast"]).await,
            puller(&client, "one", &["slow"]).await,
        ];
        let (mut fast, mut slow) = (0, [0, 0]);
        while fast < 5_000 || limited.count < 70 || slow.contains(&0) {
            for (consumer, slow) in consumers.iter_mut().zip(&mut slow) {
                let records = consumer.poll(Duration::from_millis(20)).await.unwrap();
                let count = records.iter().filter(|record| record.topic() == "slow").count();
                (fast, *slow) = (fast + records.len() - count, *slow + count);
                limited.add(count);
            }
        }
        let queue = Queue::new("slow", "broker-a", 0);
        assert!(
            !client.admin().pull(&queue, 0, 500).await.unwrap().records.is_empty(),
            "operators can read"
        );
        let names = site.namesrv();
        let cause = move || ringmq(&names, "group describe one --late-after 1ms");
        let said = tokio::task::spawn_blocking(cause).await.unwrap();
        assert!(said.err.contains("The rate limit of topic slow holds messages back"), "{said:?}");
    });
}

#[test]
fn sends_wait_for_the_limit_of_their_topic_also_at_a_broker_that_was_offline() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["a", "b"], &["--shards=2"]);
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("t").queues(2)).await.unwrap()
    });
    site.stop(1);
    let limit = format!("topic alter t --max-send-rate {RATE}");
    eventually("the limit is set", || ringmq(&site.namesrv(), &limit).code == Some(0));
    site.start(1);
    eventually("another change is made", || {
        ringmq(&site.namesrv(), "topic alter t --flush async").code == Some(0)
    });
    site.run(async |client| {
        let described = client.admin().describe_topic("t").await.unwrap();
        assert_eq!(Vec::from_iter(described.iter().map(|on| on.max_send_rate)), [Some(RATE); 2]);
        let (producer, mut limited) =
            (client.producer("p").timeout(PATIENCE).build().await.unwrap(), Limited::new());
        let message =
            |at: u64| Message::new("t", at.to_string()).queue(Queue::new("t", "b", at as u32 % 2));
        for at in 0..70 {
            assert_eq!(producer.send(message(at)).await.unwrap().offset(), Some(at / 2));
            limited.add(1);
        }
        assert!(producer.send_batch((0..1_000).map(|_| message(0))).await.is_ok());
        let hasty = client.producer("p").timeout(Duration::from_secs(2)).build().await.unwrap();
        let error = hasty.send(message(0)).await.unwrap_err().to_string();
        assert!(error.contains("limit of 20 messages a second on broker b"), "{error}");
    });
}

#[test]
fn a_send_limit_keeps_the_order_of_a_message_group() {
    let folder = tempfile::tempdir().unwrap();
    Site::new(folder.path(), &[]).run(async |client| {
        client.admin().create_topic(TopicSpec::new("t").max_send_rate(100)).await.unwrap();
        let producer =
            client.producer("p").timeout(PATIENCE).batch_bytes(4_096).build().await.unwrap();
        let receipts =
            send_all(&producer, (0..300).map(|_| Message::new("t", vec![0; 2_000]).group("k")))
                .await;
        assert_eq!(
            Vec::from_iter(receipts.iter().flat_map(|it| it.offset())),
            Vec::from_iter(0..300)
        );
    });
}
