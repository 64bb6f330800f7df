//! A group has one record of its progress, whichever kinds of consumer it uses.

use super::support::{DeliveryLog, GROUP, dead_letters, wait_for_no_lag};
use ringmq::{
    Client, ConsumeFrom, Filter, GroupSpec, Message, MessageType, PushConsumer,
    PushConsumerBuilder, Record, SimpleConsumer, SimpleConsumerBuilder, TopicSpec,
};
use ringmq_test_kit::messages::{pop_from_first, push_from_first};
use ringmq_test_kit::numbered::{MESSAGE_GROUPS, number_of};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, until};
use std::future::ready;
use std::time::Duration;

pub(super) const SHORT_WAIT: Duration = Duration::from_millis(200);

pub(super) fn one_queue(group: GroupSpec) -> Cluster {
    let cluster = Cluster::builder().broker("a").topic("orders", 1).start();
    cluster.with_client(async |client| client.admin().create_group(group).await.unwrap());
    cluster
}

pub(super) fn push(client: &Client) -> PushConsumerBuilder {
    push_from_first(client, GROUP, "orders")
}

pub(super) fn simple(client: &Client) -> SimpleConsumerBuilder {
    pop_from_first(client, GROUP, "orders")
}

async fn listen(client: &Client, result: Result<(), &'static str>) -> (PushConsumer, DeliveryLog) {
    let calls = DeliveryLog::default();
    let consumer = push(client).listen(calls.logging(move |_| ready(result)));
    (consumer.await.unwrap(), calls)
}

async fn receive_and_ack(consumer: &SimpleConsumer, count: usize) -> Vec<Record> {
    let mut records = Vec::new();
    until("the messages are received", async || {
        for message in consumer.receive(32, SHORT_WAIT).await.unwrap_or_default() {
            let record = message.record().clone();
            records.extend(message.ack().await.map(|()| record));
        }
        records.len() >= count
    })
    .await;
    records
}

#[test]
fn messages_that_finished_behind_a_failing_one_are_not_repeated() {
    let topic = TopicSpec::new("orders").queues(1).message_type(MessageType::Fifo);
    let cluster = Cluster::builder().broker("a").topic_with(topic).start();
    cluster.send_numbered("orders", 400);
    let first_group = Vec::from_iter((0..400).step_by(MESSAGE_GROUPS as usize));
    cluster.with_client(async |client| {
        let calls = DeliveryLog::default();
        let listener =
            calls.logging(|it| ready(if it.body() == b"0" { Err("not now") } else { Ok(()) }));
        let consumer = push(client).orderly_pause(WAIT_TIMEOUT);
        let consumer = consumer.listen_orderly(listener).await.unwrap();
        calls.wait_for(400 - first_group.len() + 1).await;
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    });
    cluster.broker("a").kill_and_restart();
    cluster.cli("topic stats orders").eventually_succeeds();
    cluster.with_client(async |client| {
        let (consumer, calls) = listen(client, Ok(())).await;
        wait_for_no_lag(client).await;
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        assert_eq!(calls.sorted_numbers(), first_group);
    });
}

#[test]
fn a_simple_consumer_gets_the_retries_of_a_push_consumer() {
    let cluster = one_queue(GroupSpec::new(GROUP).retry_pauses([Duration::from_secs(2)]));
    let sent = cluster.send_numbered("orders", 20);
    cluster.with_client(async |client| {
        let (consumer, calls) = listen(client, Err("the database is down")).await;
        calls.wait_for(20).await;
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        // Retries that its filter rejects would wait for ever.
        let narrower = client.simple_consumer(GROUP).subscribe("orders", Filter::tags("paid"));
        let records = receive_and_ack(&narrower.build().await.unwrap(), 20).await;
        assert!(sent.check(records.iter().filter_map(number_of)).lost.is_empty());
        assert!(records.iter().all(|it| it.delivery_attempt() > 1 && it.topic() == "orders"));
        wait_for_no_lag(client).await;
    });
}

#[test]
fn retried_dead_letters_arrive_whichever_kinds_have_read_the_queue() {
    for continues_with_push in [true, false] {
        let cluster = one_queue(GroupSpec::new(GROUP).max_attempts(1));
        cluster.with_client(async |client| {
            let stray = simple(client).build().await.unwrap();
            assert!(stray.receive(1, Duration::ZERO).await.unwrap().is_empty());
            stray.close(WAIT_TIMEOUT).await.unwrap();
        });
        cluster.send_numbered("orders", 20);
        cluster.with_client(async |client| {
            let (consumer, _) = listen(client, Err("the database is down")).await;
            let letters = dead_letters(client, 20).await;
            consumer.close(WAIT_TIMEOUT).await.unwrap();
            for letter in &letters {
                assert!(client.admin().retry_dead_letter(letter).await.unwrap());
            }
            if continues_with_push {
                let (_consumer, calls) = listen(client, Ok(())).await;
                calls.wait_for(20).await;
                assert_eq!(calls.sorted_numbers(), Vec::from_iter(0..20));
            } else {
                receive_and_ack(&simple(client).build().await.unwrap(), 20).await;
            }
        });
    }
}

/// promise: one-owner
#[test]
fn a_simple_consumer_waits_while_a_member_owns_the_queue() {
    let cluster = one_queue(GroupSpec::new(GROUP));
    let message = |number: u64| Message::new("orders", number.to_string());
    cluster.with_client(async |client| {
        let producer = client.producer("shop").build().await.unwrap();
        let (member, calls) = listen(client, Ok(())).await;
        let _ = producer.send(message(0)).await.unwrap();
        calls.wait_for(1).await;
        let beside = simple(client).build().await.unwrap();
        let _ = producer.send(message(1)).await.unwrap();
        assert!(beside.receive(32, SHORT_WAIT).await.unwrap().is_empty());
        calls.wait_for(2).await;
        member.close(WAIT_TIMEOUT).await.unwrap();
        let _ = producer.send(message(2)).await.unwrap();
        assert_eq!(number_of(&receive_and_ack(&beside, 1).await[0]), Some(2));
    });
}

#[test]
fn a_push_consumer_gets_only_what_a_simple_consumer_has_left() {
    let cluster = one_queue(GroupSpec::new(GROUP));
    cluster.send_numbered("orders", 1_000);
    cluster.with_client(async |client| {
        let consumer = simple(client).invisible_for(WAIT_TIMEOUT).build().await.unwrap();
        let first = consumer.receive(1, WAIT_TIMEOUT).await.unwrap().remove(0);
        receive_and_ack(&consumer, 999).await;
        first.give_back().await.unwrap();
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        let (_consumer, calls) = listen(client, Ok(())).await;
        wait_for_no_lag(client).await;
        assert_eq!(calls.sorted_numbers(), [0]);
    });
}

/// promise: at-least-once
#[test]
fn a_wider_filter_keeps_its_messages_while_its_consumer_and_the_broker_restart() {
    for retires in [false, true] {
        let cluster = Cluster::builder().brokers(&["a", "b"]).start();
        cluster.cli("topic create orders --queues 1 --fixed --broker a").succeeds();
        let with_filter = async |client: &Client, tags: &str| {
            let consumer = client.simple_consumer(GROUP).subscribe("orders", Filter::tags(tags));
            consumer.from(ConsumeFrom::First).build().await.unwrap()
        };
        cluster.with_client(async |client| {
            for tags in ["paid", "paid || refunded"] {
                let consumer = with_filter(client, tags).await;
                assert!(consumer.receive(1, Duration::ZERO).await.unwrap().is_empty());
                consumer.close(WAIT_TIMEOUT).await.unwrap();
            }
        });
        if retires {
            cluster.cli("cluster retire a --to b --yes").succeeds();
        } else {
            cluster.broker("a").stop_and_restart();
            cluster.cli("topic stats orders").eventually_succeeds();
        }
        cluster.with_client(async |client| {
            let producer = client.producer("shop").timeout(WAIT_TIMEOUT).build().await.unwrap();
            for tag in ["refunded", "refunded", "paid"] {
                let _ = producer.send(Message::new("orders", "0").tag(tag)).await.unwrap();
            }
            let paid = receive_and_ack(&with_filter(client, "paid").await, 1).await;
            assert_eq!(paid[0].tag(), Some("paid"));
            receive_and_ack(&with_filter(client, "paid || refunded").await, 2).await;
        });
    }
}

#[test]
fn only_the_message_that_ends_its_simple_consumers_becomes_a_dead_letter() {
    let invisible = Duration::from_secs(2);
    let cluster = one_queue(GroupSpec::new(GROUP).max_attempts(3).shortest_invisible(invisible));
    cluster.send_numbered("orders", 20);
    let calls = DeliveryLog::default();
    cluster.with_client(async |client| {
        let is_done = async || {
            let consumer = simple(client).invisible_for(invisible);
            let consumer = consumer.build().await.unwrap();
            // Dropped messages are not released, as in a crash.
            'process: while let Ok(messages) = consumer.receive(32, SHORT_WAIT).await
                && !messages.is_empty()
            {
                for message in messages {
                    calls.add(&message);
                    if message.body() == b"5" {
                        break 'process;
                    }
                    let _ = message.ack().await;
                }
            }
            let lag = client.admin().lag(GROUP).await.unwrap();
            lag.iter().all(|it| it.messages == 0)
        };
        until("all messages are finished", is_done).await;
        let letters = dead_letters(client, 1).await;
        assert_eq!(Vec::from_iter(letters.iter().filter_map(number_of)), [5]);
    });
    let mut called = calls.sorted_numbers();
    called.dedup();
    assert_eq!(called, Vec::from_iter(0..20));
}
