//! Pop: through the public client and real processes.

use super::support::with_cluster;
use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, GroupSpec, Message, MessageType, ReceiptHandle,
    Received, SimpleConsumer, TopicSpec,
};
use ringmq_test_kit::messages::{
    lag_total, pop_from_first, read_topic, send_bodies, send_messages,
};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, assert_error_kind, sorted, until};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const MIN_INVISIBLE: Duration = Duration::from_secs(10);
const NO_WAIT: Duration = Duration::ZERO;

async fn consumer(client: &Client, group: &str) -> SimpleConsumer {
    pop_from_first(client, group, "orders").invisible_for(MIN_INVISIBLE).build().await.unwrap()
}

fn body_number(message: &Received) -> u32 {
    std::str::from_utf8(message.body()).unwrap().parse().unwrap()
}

/// Waits for up to `max` messages, and panics if none arrives.
async fn receive(consumer: &SimpleConsumer, max: usize) -> Vec<Received> {
    let received = consumer.receive(max, WAIT_TIMEOUT).await.unwrap();
    assert!(!received.is_empty(), "nothing came in {WAIT_TIMEOUT:?}");
    received
}

#[test]
fn several_members_share_one_queue_and_each_message_goes_to_one_of_them() {
    with_cluster(Cluster::single().topic("orders", 1), async |_, client| {
        send_bodies(client, "orders", 0..1000).await;
        let mut members = Vec::new();
        for _ in 0..4 {
            members.push(consumer(client, "billing").await);
        }
        let working = members.iter().map(|member| async move {
            let mut seen = Vec::new();
            loop {
                let received = member.receive(32, NO_WAIT).await.unwrap();
                if received.is_empty() {
                    return seen;
                }
                seen.extend(received.iter().map(body_number));
                for result in member.ack_batch(received).await {
                    result.unwrap();
                }
            }
        });
        let seen = futures_util::future::join_all(working).await;
        let busy = seen.iter().filter(|numbers| !numbers.is_empty()).count();
        assert!(busy > 1, "one did all the work");
        let all: Vec<u32> = sorted(seen.into_iter().flatten());
        assert_eq!(all, (0..1000).collect::<Vec<u32>>(), "each once");
        assert_eq!(lag_total(client, "billing").await, 0);
        // Pop creates no extra topic.
        assert_eq!(client.admin().topics("").await.unwrap().len(), 1);
    });
}

#[test]
fn an_unacked_message_is_redelivered_with_the_next_attempt_and_its_old_handle_is_rejected() {
    with_cluster(Cluster::single().topic("orders", 1), async |_, client| {
        send_bodies(client, "orders", 0..3).await;
        let one = consumer(client, "billing").await;
        let other = consumer(client, "billing").await;
        let started = Instant::now();
        let mut held = receive(&one, 3).await;
        assert!(held.iter().all(|message| message.delivery_attempt() == 1));
        assert!(other.receive(3, NO_WAIT).await.unwrap().is_empty(), "they are in our hands");
        held.remove(1).ack().await.unwrap();
        let again = loop {
            let again = receive(&other, 3).await;
            if again.len() == 2 {
                break again;
            }
        };
        assert!(started.elapsed() >= MIN_INVISIBLE, "it came back after {:?}", started.elapsed());
        assert_eq!(again.iter().map(body_number).collect::<Vec<_>>(), [0, 2]);
        assert!(again.iter().all(|message| message.delivery_attempt() == 2));
        for old in held {
            let error = old.ack().await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::BadReceipt, "{error}");
            assert!(!error.is_retryable());
        }
        assert!(other.ack_batch(again).await.iter().all(Result::is_ok));
    });
}

#[test]
fn another_client_can_use_the_receipt_handle_of_a_message() {
    with_cluster(Cluster::single().topic("orders", 1), async |cluster, client| {
        send_bodies(client, "orders", 0..2).await;
        let held = receive(&consumer(client, "billing").await, 2).await;
        let texts: Vec<String> = held.iter().map(|message| message.handle().to_string()).collect();
        let other = Client::connect(cluster.namesrv()).await.unwrap();
        let group = other.group_access("billing");
        let [done, later] = [0, 1].map(|at| texts[at].parse::<ReceiptHandle>().unwrap());
        group.ack(&done).await.unwrap();
        let newer = group.hide(&later, NO_WAIT).await.unwrap();
        for stale in [&done, &later] {
            assert_eq!(group.ack(stale).await.unwrap_err().kind(), ErrorKind::BadReceipt);
        }
        let again = receive(&consumer(&other, "billing").await, 2).await;
        assert_eq!(again.iter().map(body_number).collect::<Vec<_>>(), [1]);
        assert_eq!(group.hide(&newer, NO_WAIT).await.unwrap_err().kind(), ErrorKind::BadReceipt);
        group.ack(&again[0].handle()).await.unwrap();
    });
}

#[test]
fn an_invisible_time_can_be_extended_or_shortened_for_an_early_retry() {
    with_cluster(Cluster::single().topic("orders", 1), async |_, client| {
        send_bodies(client, "orders", 0..2).await;
        let consumer = consumer(client, "billing").await;
        let mut held = receive(&consumer, 2).await;
        let started = Instant::now();
        let mut extended = held.remove(0);
        let mut retried = held.remove(0);
        // Only the retry can bring it back.
        retried.extend(10 * WAIT_TIMEOUT).await.unwrap();
        extended.extend(Duration::from_secs(60)).await.unwrap();
        assert!(extended.time_left() > MIN_INVISIBLE);
        retried.retry_after(Duration::from_millis(300)).await.unwrap();
        let again = receive(&consumer, 2).await.remove(0);
        assert!(started.elapsed() >= Duration::from_millis(300));
        assert_eq!((body_number(&again), again.delivery_attempt()), (1, 2));
        again.ack().await.unwrap();
        assert!(consumer.receive(2, MIN_INVISIBLE + MIN_INVISIBLE / 10).await.unwrap().is_empty());
        extended.ack().await.unwrap();
        let error = invisible_time_error(client, Duration::from_secs(9)).await;
        assert_eq!(error, Some(ErrorKind::Invalid), "shorter than may be");
        assert_eq!(invisible_time_error(client, Duration::from_secs(12 * 3600)).await, None);
    });
}

async fn invisible_time_error(client: &Client, time: Duration) -> Option<ErrorKind> {
    let builder = client.simple_consumer("times").subscribe("orders", Filter::all());
    builder.invisible_for(time).build().await.err().map(|error| error.kind())
}

/// Runs 17 rounds, because the group allows 16 delivery attempts.
#[test]
fn prefetched_messages_lose_no_attempt_when_their_consumer_closes() {
    with_cluster(Cluster::single().topic("orders", 4), async |_, client| {
        send_bodies(client, "orders", 0..1000).await;
        for round in 0..17 {
            let consumer = consumer(client, "billing").await;
            let mut held = Vec::new();
            while held.len() < 1000 {
                held.extend(receive(&consumer, 32).await);
            }
            assert!(held.iter().all(|message| message.delivery_attempt() == 1), "round {round}");
            let one = held.pop().unwrap();
            let handle = one.handle();
            assert!(consumer.give_back(held).await.iter().all(Result::is_ok));
            match round % 2 {
                0 => one.give_back().await.unwrap(),
                _ => client.group_access("billing").give_back(&handle).await.unwrap(),
            }
            let error = client.group_access("billing").ack(&handle).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::BadReceipt, "it was given back");
            // A stream's prefetched messages belong to the consumer, which releases them.
            let mut messages = consumer.messages();
            let first = messages.try_next().await.unwrap().unwrap();
            first.give_back().await.unwrap();
            if round % 2 == 0 {
                drop(messages);
                consumer.close(WAIT_TIMEOUT).await.unwrap();
            } else {
                consumer.close(WAIT_TIMEOUT).await.unwrap();
                drop(messages);
            }
        }
        assert!(client.admin().topic_stats("%DLQ%billing").await.is_err(), "no dead letters");
    });
}

#[test]
fn in_flight_messages_and_acks_survive_sigkill() {
    let cluster = Cluster::single().topic("orders", 4).start();
    cluster.run(async |client| {
        send_bodies(&client, "orders", 0..200).await;
    });
    let mut acked = BTreeSet::new();
    let mut attempts = BTreeMap::new();
    for round in 0..4u32 {
        let (old, until) = cluster.run(async |client| {
            let consumer = consumer(&client, "billing").await;
            let mut held = Vec::new();
            while held.len() < 40 {
                held.extend(receive(&consumer, 32).await);
            }
            for message in &held {
                let (number, attempt) = (body_number(message), message.delivery_attempt());
                let before = attempts.insert(number, attempt).unwrap_or(0);
                assert_eq!(attempt, before + 1, "round {round}: {number}");
                assert!(!acked.contains(&number), "round {round}: it was acknowledged");
            }
            let rest = held.split_off(20);
            let left = rest.iter().map(|message| message.time_left()).min().unwrap_or_default();
            acked.extend(held.iter().map(body_number));
            assert!(consumer.ack_batch(held).await.iter().all(Result::is_ok));
            (rest.iter().map(body_number).collect::<Vec<u32>>(), Instant::now() + left)
        });
        cluster.first_broker().kill_and_restart();
        cluster.run(async |client| {
            let consumer = consumer(&client, "billing").await;
            // Messages that were received but not acknowledged are still invisible.
            let started = Instant::now();
            let mut other = Vec::new();
            while started.elapsed() < Duration::from_secs(1) {
                let Some(message) = consumer.receive(1, NO_WAIT).await.unwrap().pop() else {
                    break;
                };
                // Read the clock after receiving, because the machine may be slow.
                let is_held = old.contains(&body_number(&message)) && Instant::now() < until;
                assert!(!is_held, "round {round}: it is in two hands");
                attempts.insert(body_number(&message), message.delivery_attempt());
                other.push(message);
                if other.len() == 5 {
                    break;
                }
            }
            acked.extend(other.iter().map(body_number));
            assert!(consumer.ack_batch(other).await.iter().all(Result::is_ok));
        });
    }
    cluster.run(async |client| {
        let consumer = consumer(&client, "billing").await;
        while acked.len() < 200 {
            let received = receive(&consumer, 32).await;
            let fresh =
                received.iter().filter(|message| acked.insert(body_number(message))).count();
            assert_eq!(fresh, received.len(), "one that was acknowledged came back");
            assert!(consumer.ack_batch(received).await.iter().all(Result::is_ok));
        }
    });
    cluster.shut_down();
}

/// promise: fifo
#[test]
fn a_fifo_topic_delivers_the_next_message_of_a_message_group_only_after_the_ack() {
    with_cluster(Cluster::single(), async |_, client| {
        let spec = TopicSpec::new("orders").queues(2).message_type(MessageType::Fifo);
        client.admin().create_topic(spec).await.unwrap();
        let message = |n: u32| Message::new("orders", n.to_string()).group(format!("{}", n % 7));
        send_messages(client, (0..210).map(message)).await;
        let members = [consumer(client, "billing").await, consumer(client, "billing").await];
        let mut order: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        let mut round = 0;
        while order.values().map(Vec::len).sum::<usize>() < 210 {
            round += 1;
            let received = receive(&members[round % 2], 32).await;
            let groups: BTreeSet<u32> = received.iter().map(|m| body_number(m) % 7).collect();
            assert_eq!(groups.len(), received.len(), "two of one message group at a time");
            for message in received {
                if round % 5 == 0 {
                    message.retry_after(NO_WAIT).await.unwrap();
                } else {
                    order.entry(body_number(&message) % 7).or_default().push(body_number(&message));
                    message.ack().await.unwrap();
                }
            }
        }
        for (group, seen) in order {
            assert_eq!(seen, (0..210).filter(|n| n % 7 == group).collect::<Vec<u32>>());
        }
    });
}

#[test]
fn a_stream_receives_only_new_messages_that_match_its_filter() {
    with_cluster(Cluster::single().topic("orders", 4), async |_, client| {
        send_bodies(client, "orders", 0..10).await;
        // The consumer gets no message that was sent before it was built.
        let builder = client.simple_consumer("billing").subscribe("orders", Filter::tags("paid"));
        let consumer = builder.from(ConsumeFrom::Last).build().await.unwrap();
        let mut messages = consumer.messages();
        let sending = async {
            let message = |n: u32| {
                let tag = if n.is_multiple_of(2) { "paid" } else { "refunded" };
                Message::new("orders", n.to_string()).tag(tag)
            };
            send_messages(client, (100..300).map(message)).await;
        };
        let receiving = async {
            let mut seen = BTreeSet::new();
            while seen.len() < 100 {
                let message = messages.try_next().await.unwrap().unwrap();
                assert!(seen.insert(body_number(&message)));
                message.ack().await.unwrap();
            }
            seen
        };
        let ((), seen) = futures_util::future::join(sending, receiving).await;
        assert_eq!(seen, (100..300).filter(|n| n % 2 == 0).collect());
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        assert!(messages.try_next().await.unwrap().is_none(), "it ends with its consumer");
    });
}

#[test]
fn consumers_with_different_filters_leave_messages_to_each_other() {
    let cluster = Cluster::single().topic("orders", 1).start();
    let consumer = async |client: &Client, filter: Filter| {
        let builder = client.simple_consumer("billing").subscribe("orders", filter);
        builder.from(ConsumeFrom::First).keep_unwanted(true).build().await.unwrap()
    };
    /// Receives and acknowledges `count` messages, and checks that no more are there.
    async fn consume_exactly(consumer: &SimpleConsumer, count: usize) -> Vec<u32> {
        let mut seen = Vec::new();
        while seen.len() < count {
            let received = receive(consumer, 32).await;
            seen.extend(received.iter().map(body_number));
            assert!(consumer.ack_batch(received).await.iter().all(Result::is_ok));
        }
        assert!(consumer.receive(1, NO_WAIT).await.unwrap().is_empty());
        seen
    }
    cluster.run(async |client| {
        let message = |n: u32| {
            let region = ["eu", "us", "asia"][n as usize % 3];
            let tag = if n.is_multiple_of(2) { "paid" } else { "refunded" };
            Message::new("orders", n.to_string()).tag(tag).property("region", region)
        };
        send_messages(&client, (0..300).map(message)).await;
        let eu = consumer(&client, Filter::sql("region LIKE 'e_'")).await;
        let us = consumer(&client, Filter::sql("region = 'us'")).await;
        let (eu, us) =
            futures_util::future::join(consume_exactly(&eu, 100), consume_exactly(&us, 100)).await;
        assert_eq!(eu, (0..300).step_by(3).collect::<Vec<u32>>(), "in order");
        assert_eq!(us, (1..300).step_by(3).collect::<Vec<u32>>(), "in order");
    });
    // Messages that matched no filter are still there after a crash.
    cluster.first_broker().kill_and_restart();
    cluster.run(async |client| {
        let paid = consumer(&client, Filter::tags("paid")).await;
        assert_eq!(consume_exactly(&paid, 50).await, (2..300).step_by(6).collect::<Vec<u32>>());
        assert_eq!(lag_total(&client, "billing").await, 50);
        let rest = consumer(&client, Filter::all()).await;
        assert_eq!(consume_exactly(&rest, 50).await, (5..300).step_by(6).collect::<Vec<u32>>());
        assert_eq!(lag_total(&client, "billing").await, 0);
    });
    cluster.shut_down();
}

#[test]
fn a_group_can_allow_a_shorter_invisible_time() {
    with_cluster(Cluster::single().topic("orders", 1), async |_, client| {
        let short = Duration::from_secs(1);
        let spec = GroupSpec::new("billing").shortest_invisible(short);
        client.admin().create_group(spec).await.unwrap();
        send_bodies(client, "orders", 0..1).await;
        let builder = pop_from_first(client, "billing", "orders");
        let consumer = builder.invisible_for(short).build().await.unwrap();
        let started = Instant::now();
        let mut held = receive(&consumer, 1).await.remove(0);
        // The consumer extends the invisible time, so nobody else gets the message.
        held.extend(Duration::from_secs(3)).await.unwrap();
        let again = receive(&consumer, 1).await.remove(0);
        assert!(started.elapsed() >= Duration::from_secs(3));
        assert_eq!(again.delivery_attempt(), 2);
        let lost = receive(&consumer, 1).await.remove(0);
        assert_eq!(lost.delivery_attempt(), 3);
        lost.ack().await.unwrap();
        let spec = GroupSpec::new("other").shortest_invisible(Duration::from_millis(999));
        assert_error_kind(client.admin().create_group(spec).await, ErrorKind::Invalid);
        let error = invisible_time_error(client, short).await;
        assert_eq!(error, Some(ErrorKind::Invalid), "by default");
    });
}

#[test]
fn a_message_whose_attempts_are_used_up_goes_to_the_dead_letters() {
    with_cluster(Cluster::single().topic("orders", 1), async |_, client| {
        client.admin().create_group(GroupSpec::new("billing").max_attempts(2)).await.unwrap();
        send_bodies(client, "orders", 0..2).await;
        let consumer = consumer(client, "billing").await;
        for attempt in 1..=2 {
            let message = receive(&consumer, 1).await.remove(0);
            assert_eq!((body_number(&message), message.delivery_attempt()), (0, attempt));
            message.retry_after(NO_WAIT).await.unwrap();
        }
        let next = receive(&consumer, 1).await.remove(0);
        assert_eq!(body_number(&next), 1, "it is in nobody's way");
        next.ack().await.unwrap();
        let started = Instant::now();
        let dead_letters = loop {
            let wait = Duration::from_millis(100);
            assert!(consumer.receive(1, wait).await.unwrap().is_empty(), "it is dead");
            let stats = client.admin().topic_stats("%DLQ%billing").await.unwrap_or_default();
            if stats.iter().any(|queue| queue.max_offset > 0) {
                break read_topic(client, "%DLQ%billing").await;
            }
            assert!(started.elapsed() < WAIT_TIMEOUT, "it is not in the dead letters: {stats:?}");
        };
        let dead_letters: Vec<_> = dead_letters.into_values().flatten().collect();
        assert_eq!(dead_letters.len(), 1);
        let origin = dead_letters[0].origin().unwrap();
        assert_eq!((&*origin.queue.topic, origin.queue.id, origin.offset), ("orders", 0, 0));
        assert_eq!(dead_letters[0].body(), b"0");
        assert!(dead_letters[0].last_error().unwrap().contains("2 times"));
        assert_eq!(lag_total(client, "billing").await, 0);
    });
}

#[test]
fn a_consumer_that_closes_or_goes_idle_releases_the_messages_of_its_pending_polls() {
    let builder = Cluster::single().broker_flags(&["--shards=2"]).topic("orders", 4);
    with_cluster(builder, async |_, client| {
        let producer = client.producer("sender").build().await.unwrap();
        let mut resting = Vec::new();
        for round in 0..40 {
            let first = consumer(client, "g").await;
            // The long polls stay pending at the broker after this call is cancelled.
            let waiting = first.receive(32, WAIT_TIMEOUT);
            assert!(tokio::time::timeout(Duration::from_millis(10), waiting).await.is_err());
            let sent = producer.enqueue(Message::new("orders", round.to_string())).await.unwrap();
            // In some rounds, the response to a poll is in flight.
            std::thread::sleep(Duration::from_micros(round * 50));
            if round % 4 == 0 {
                first.rest().await;
                resting.push(first);
            } else {
                first.close(WAIT_TIMEOUT).await.unwrap();
            }
            let _ = sent.await.unwrap();
            let next = consumer(client, "g").await;
            let message = receive(&next, 32).await.remove(0);
            assert_eq!((u64::from(body_number(&message)), message.delivery_attempt()), (round, 1));
            message.ack().await.unwrap();
            next.close(WAIT_TIMEOUT).await.unwrap();
        }
    });
}

#[test]
fn an_idle_consumer_releases_what_a_slow_broker_sends_later() {
    with_cluster(Cluster::single().topic("orders", 1), async |cluster, client| {
        send_bodies(client, "orders", 0..1).await;
        let first = consumer(client, "g").await;
        cluster.first_broker().freeze();
        assert!(first.receive(1, NO_WAIT).await.unwrap().is_empty());
        first.rest().await;
        cluster.first_broker().thaw();
        until("it is popped", async || cluster.first_broker().metric("ringmq_popped_total") > 0.0)
            .await;
        let next = consumer(client, "g").await;
        assert_eq!(receive(&next, 1).await[0].delivery_attempt(), 1);
    });
}

#[test]
fn sequential_receives_share_one_pending_request_per_shard() {
    with_cluster(Cluster::single().topic("orders", 1), async |cluster, client| {
        send_bodies(client, "orders", 0..100).await;
        let one = consumer(client, "billing").await;
        let other = consumer(client, "billing").await;
        cluster.first_broker().freeze();
        for _ in 0..8 {
            let dropped =
                tokio::time::timeout(Duration::from_millis(1), one.receive(1, WAIT_TIMEOUT));
            assert!(dropped.await.is_err());
        }
        cluster.first_broker().thaw();
        assert_eq!(body_number(&receive(&one, 1).await[0]), 0);
        // Responses to further requests could have overtaken the first.
        assert_eq!(body_number(&receive(&other, 1).await[0]), 1, "more was requested");
    });
}

#[test]
fn sequential_receives_keep_queue_order_during_concurrent_sends() {
    const COUNT: u32 = 1_000;
    with_cluster(Cluster::single().topic("orders", 1), async |_, client| {
        let member = consumer(client, "billing").await;
        let sending = async {
            for first in (0..COUNT).step_by(4) {
                send_bodies(client, "orders", first..first + 4).await;
            }
        };
        let receiving = async {
            let mut next = 0;
            let mut calls = 0;
            while next < COUNT {
                calls += 1;
                let received = receive(&member, [1, 32, 1, 2][calls % 4]).await;
                for message in &received {
                    assert_eq!(body_number(message), next);
                    next += 1;
                }
                assert!(member.ack_batch(received).await.iter().all(Result::is_ok));
                if calls % 3 == 0 {
                    member.rest().await;
                }
            }
        };
        tokio::join!(sending, receiving);
    });
}

#[test]
fn an_empty_drain_names_the_brokers_that_did_not_respond() {
    use ringmq::gateway::{drain, silent_brokers};
    let builder = Cluster::builder().brokers(&["a", "b"]).topic("orders", 1);
    with_cluster(builder, async |cluster, client| {
        let consumer = client.simple_consumer("billing").subscribe("orders", Filter::all());
        let consumer = consumer.build().await.unwrap();
        cluster.broker("b").freeze();
        assert!(drain(&consumer, 1).await.unwrap().is_empty());
        assert_eq!(silent_brokers(&consumer), ["b".into()]);
        cluster.broker("b").thaw();
        until("both respond", async || {
            drain(&consumer, 1).await.unwrap().is_empty() && silent_brokers(&consumer).is_empty()
        })
        .await;
    });
}
