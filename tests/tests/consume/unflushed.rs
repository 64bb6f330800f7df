//! promise: unflushed. A consumer that reads before the flush is told what a power loss has truncated,
//! and skips no new message.

use super::support::accept_all;
use ringmq::{Client, ConsumeFrom, ErrorKind, Filter, Message, Missed, MissedCause, PullConsumer};
use ringmq_test_kit::messages::pull_topic;
use ringmq_test_kit::{Cluster, ClusterBuilder, WAIT_TIMEOUT, eventually, until_ok};
use ringmq_test_support::extent::{replay_on_panic, seeds_or};
use ringmq_test_support::random::SeededRng;
use ringmq_tests::corruption::copy_directory;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const TOPIC: &str = "ticks";

/// What an application has received, by queue and offset, less what it was told is gone.
#[derive(Default)]
struct ApplicationView {
    bodies: BTreeMap<(u32, u64), Vec<u8>>,
    missed: Vec<Missed>,
}

/// A broker that flushes only when a request needs it.
struct LazyBroker {
    cluster: Cluster,
    view: Arc<Mutex<ApplicationView>>,
    sent: u64,
}

impl LazyBroker {
    fn start(queues: u32) -> LazyBroker {
        LazyBroker::with_cluster(Cluster::builder().broker("a").topic(TOPIC, queues))
    }

    fn with_cluster(builder: ClusterBuilder) -> LazyBroker {
        let cluster = builder.broker_flags(&["--flush=async", "--async-flush=1h"]).start();
        LazyBroker { cluster, view: Arc::default(), sent: 0 }
    }

    /// Every third message has the tag `other`.
    fn send(&mut self, count: u64) {
        let numbers = self.sent..self.sent + count;
        self.sent += count;
        self.cluster.with_client(async |client| {
            let producer = client.producer("feed").timeout(WAIT_TIMEOUT).build().await.unwrap();
            for number in numbers {
                let tag = if number % 3 == 2 { "other" } else { "wanted" };
                let message = Message::new(TOPIC, number.to_string()).tag(tag);
                let _ = until_ok("a send", async || producer.send(message.clone()).await).await;
            }
        });
    }

    /// Flushes the log, and keeps a copy of the disk.
    fn flush(&self) {
        self.stored();
        let broker = self.cluster.broker("a");
        broker.freeze();
        copy_directory(&broker.directory(), &self.cluster.directory().join("flushed"));
        broker.thaw();
    }

    fn restart(&self, loses_power: bool) {
        let broker = self.cluster.broker("a");
        broker.kill();
        if loses_power {
            copy_directory(&self.cluster.directory().join("flushed"), &broker.directory());
        }
        broker.start();
        self.flush();
    }

    fn stored(&self) -> BTreeMap<(u32, u64), Vec<u8>> {
        let records = self.cluster.with_client(async |client| {
            until_ok("a read", async || pull_topic(client, TOPIC).await).await
        });
        let wanted = records.iter().filter(|it| it.tag() == Some("wanted"));
        wanted.map(|it| ((it.queue().id, it.offset()), it.body().to_vec())).collect()
    }

    fn on_missed(&self) -> impl Fn(&Missed) + Send + Sync + 'static {
        let view = Arc::clone(&self.view);
        move |missed| {
            let mut view = view.lock().unwrap();
            view.bodies
                .retain(|(queue, at), _| *queue != missed.queue.id || !missed.offsets.contains(at));
            view.missed.push(missed.clone());
        }
    }

    fn take_missed(&self) -> Vec<Missed> {
        std::mem::take(&mut self.view.lock().unwrap().missed)
    }
}

/// A consumer without a group. It does nothing between two calls, so it can miss a restart.
struct SleepyConsumer {
    consumer: PullConsumer,
    runtime: tokio::runtime::Runtime,
}

impl SleepyConsumer {
    fn start(broker: &LazyBroker) -> SleepyConsumer {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let consumer = runtime.block_on(async {
            let client = Client::connect(broker.cluster.namesrv()).await.unwrap();
            let builder = client.pull_consumer("").assign_topic(TOPIC, Filter::tag("wanted"));
            let builder = builder.from(ConsumeFrom::First).on_missed(broker.on_missed());
            builder.read_unflushed().build().await.unwrap()
        });
        SleepyConsumer { consumer, runtime }
    }

    fn poll_until(&mut self, broker: &LazyBroker, is_done: impl Fn(&ApplicationView) -> bool) {
        eventually("the consumer has the messages", || {
            let poll = self.consumer.poll(Duration::from_millis(20));
            let records = self.runtime.block_on(poll).unwrap();
            let mut view = broker.view.lock().unwrap();
            for it in records {
                let known = view.bodies.insert((it.queue().id, it.offset()), it.body().to_vec());
                assert!(known.is_none_or(|body| body == it.body()), "unreported: {it:?}");
            }
            is_done(&view)
        });
    }

    /// Polls without a request that would flush the log.
    fn poll_number(&mut self, broker: &LazyBroker, number: u64) {
        let body = number.to_string().into_bytes();
        self.poll_until(broker, |view| view.bodies.values().any(|it| *it == body));
    }

    fn catch_up(&mut self, broker: &LazyBroker) {
        let stored = broker.stored();
        self.poll_until(broker, |view| view.bodies == stored);
    }
}

#[test]
fn a_consumer_that_misses_a_restart_is_told_the_truncated_offsets_and_gets_their_new_messages() {
    let mut broker = LazyBroker::start(1);
    let mut consumer = SleepyConsumer::start(&broker);
    broker.send(3);
    broker.flush();
    consumer.catch_up(&broker);
    broker.send(4);
    consumer.poll_number(&broker, 6);

    broker.restart(true);
    broker.send(9);
    broker.restart(false);
    consumer.catch_up(&broker);
    let missed = Vec::from_iter(broker.take_missed().into_iter().map(|it| (it.offsets, it.cause)));
    assert_eq!(missed, [(3..7, MissedCause::Truncated)]);
    let shards =
        broker.cluster.with_client(async |client| client.admin().shards("a").await).unwrap();
    assert!(shards.iter().all(|it| it.queues_set_back == 0), "the log is no older copy");
}

/// The consumer reads offsets 3 to 6 before their flush. After a power loss, they are reused.
fn read_and_lose_offsets_3_to_6(broker: &mut LazyBroker) -> SleepyConsumer {
    let mut consumer = SleepyConsumer::start(broker);
    broker.send(3);
    broker.flush();
    broker.send(4);
    consumer.poll_number(broker, 6);
    broker.restart(true);
    broker.send(9);
    consumer
}

#[test]
fn a_truncation_is_reported_although_the_queue_was_closed_or_purged_since() {
    let close = "topic alter ticks --permission write";
    for (command, restarts) in [(close, 1), (close, 2), ("topic purge ticks --yes", 1)] {
        let mut broker = LazyBroker::start(1);
        let mut consumer = read_and_lose_offsets_3_to_6(&mut broker);
        (1..restarts).for_each(|_| broker.restart(false));
        broker.cluster.cli(command).eventually_succeeds();

        consumer.poll_until(&broker, |view| !view.missed.is_empty());
        let first = broker.take_missed().remove(0);
        assert_eq!((first.offsets, first.cause), (3..7, MissedCause::Truncated), "{command}");
        if command == close {
            broker.cluster.cli("topic alter ticks --permission read-write").eventually_succeeds();
            consumer.catch_up(&broker);
        }
    }
}

#[test]
fn no_new_message_is_skipped_in_a_queue_that_has_moved_since_the_power_loss() {
    for is_source_gone in [false, true] {
        let mut broker = LazyBroker::with_cluster(Cluster::builder().brokers(&["a", "b"]));
        let create = "topic create ticks --queues 1 --fixed --broker a";
        broker.cluster.cli(create).eventually_succeeds();
        let mut consumer = read_and_lose_offsets_3_to_6(&mut broker);
        broker.cluster.cli("cluster retire a --yes").eventually_succeeds();
        if is_source_gone {
            broker.cluster.broker("a").stop();
        }

        consumer.catch_up(&broker);
        let missed =
            Vec::from_iter(broker.take_missed().into_iter().map(|it| (it.offsets, it.cause)));
        assert_eq!(missed, [(3..7, MissedCause::Truncated)]);
    }
}

#[test]
fn after_any_restarts_a_consumer_has_what_the_topic_has() {
    for seed in seeds_or(0..2) {
        replay_on_panic(seed, restart_at_random);
    }
}

fn restart_at_random(seed: u64) {
    let mut random = SeededRng::new(seed);
    let mut broker = LazyBroker::start(4);
    let mut consumer = SleepyConsumer::start(&broker);
    broker.flush();
    for _ in 0..4 {
        broker.send(random.between(1, 20) * 3);
        if random.once_in(3) {
            broker.flush();
            broker.send(6);
        }
        consumer.poll_number(&broker, broker.sent - 2);
        let restarts = Vec::from_iter((0..random.between(1, 2)).map(|_| random.percent(60)));
        println!("seed {seed}: {} are sent; power losses: {restarts:?}", broker.sent);
        for loses_power in &restarts {
            broker.restart(*loses_power);
            broker.send(random.below(30) * 3);
            broker.flush();
        }
        consumer.catch_up(&broker);
        let missed = broker.take_missed();
        assert_eq!(!missed.is_empty(), restarts[0], "seed {seed}: {missed:?}");
        // The consumer's check of a restart flushes the log. In the next round, that would
        // make the copy of the disk older than what a power loss leaves.
        broker.send(3);
        broker.flush();
        consumer.catch_up(&broker);
    }
}

#[test]
fn a_listener_continues_with_the_messages_that_reuse_truncated_offsets() {
    let mut broker = LazyBroker::start(2);
    let view = Arc::clone(&broker.view);
    let listener = move |it: ringmq::Record| {
        view.lock().unwrap().bodies.insert((it.queue().id, it.offset()), it.body().to_vec());
        async { Ok::<(), String>(()) }
    };
    let consumer = broker.cluster.with_client(async |client| {
        let builder = client.push_consumer("prices").subscribe(TOPIC, Filter::tag("wanted"));
        let builder = builder.from(ConsumeFrom::First).on_missed(broker.on_missed());
        let builder = builder.commit_interval(Duration::from_millis(10));
        builder.read_unflushed().listen_orderly(listener).await.unwrap()
    });
    let wait_for = |broker: &LazyBroker, count: usize| {
        eventually("all arrive", || broker.view.lock().unwrap().bodies.len() == count)
    };
    broker.send(6);
    wait_for(&broker, 4);
    broker.flush();
    broker.send(12);
    wait_for(&broker, 12);

    broker.restart(true);
    broker.send(30);
    let stored = broker.stored();
    eventually("the views agree", || broker.view.lock().unwrap().bodies == stored);
    assert_eq!(stored.len(), 24);
    broker.cluster.block_on(consumer.close(WAIT_TIMEOUT)).unwrap();
}

#[test]
fn a_broadcasting_consumer_cannot_read_before_the_flush() {
    let error = LazyBroker::start(1).cluster.with_client(async |client| {
        let builder = client.push_consumer("caches").subscribe(TOPIC, Filter::all());
        builder.broadcasting().read_unflushed().listen(accept_all).await.err().unwrap()
    });
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
}
