//! Cancellation: what happens when the future of a call is dropped.
//!
//! A call that needs a response is dropped while the broker is frozen, so it cannot have completed.

use super::support::{GROUP, accept_all, with_cluster};
use futures_util::FutureExt;
use ringmq::{
    Client, GroupSpec, Message, MessageType, Producer, PullConsumer, PullConsumerBuilder, Received,
    Resolution, SimpleConsumer, TopicSpec,
};
use ringmq_test_kit::messages::{
    committed_total, pop_from_first, pull_from_first, push_from_first, stored_bodies,
};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, until};
use std::pin::pin;
use std::time::Duration;

const TOPIC: &str = "orders";
const SECOND: Duration = Duration::from_secs(1);
/// Longer than any test.
const HOUR: Duration = Duration::from_secs(3600);

/// Runs a test with a topic of one queue, and a producer whose window holds one message.
fn with_topic(test: impl AsyncFnOnce(&Cluster, &Client, &Producer)) {
    with_cluster(Cluster::single().topic(TOPIC, 1), async |cluster, client| {
        let group = GroupSpec::new(GROUP).shortest_invisible(SECOND);
        client.admin().create_group(group).await.unwrap();
        let producer =
            client.producer("sender").topic(TOPIC).max_in_flight(1).timeout(WAIT_TIMEOUT);
        test(cluster, client, &producer.build().await.unwrap()).await;
    });
}

/// Runs a call until it has to wait, and drops it.
#[track_caller]
fn poll_once_and_drop(call: impl Future) {
    // Otherwise tokio could make the call yield before it has done anything.
    assert!(tokio::task::unconstrained(call).now_or_never().is_none(), "the call completed");
}

#[track_caller]
fn cancel_before_response(cluster: &Cluster, call: impl Future) {
    cluster.first_broker().freeze();
    poll_once_and_drop(call);
    cluster.first_broker().thaw();
}

fn message(body: &'static str) -> Message {
    Message::new(TOPIC, body)
}

async fn send(producer: &Producer, body: &'static str) {
    let _ = producer.send(message(body)).await.unwrap();
}

fn pull_consumer(client: &Client) -> PullConsumerBuilder {
    pull_from_first(client, GROUP, TOPIC).max_records(1)
}

async fn poll_offset(consumer: &mut PullConsumer) -> u64 {
    consumer.poll(WAIT_TIMEOUT).await.unwrap()[0].offset()
}

async fn simple_consumer(client: &Client, invisible: Duration) -> SimpleConsumer {
    pop_from_first(client, GROUP, TOPIC).invisible_for(invisible).build().await.unwrap()
}

async fn receive(consumer: &SimpleConsumer) -> Received {
    consumer.receive(1, WAIT_TIMEOUT).await.unwrap().remove(0)
}

/// Waits until the group has popped this many messages and not acknowledged them.
async fn wait_for_in_flight(client: &Client, count: u64) {
    until("the messages are in flight", async || {
        let lag = client.admin().lag(GROUP).await.unwrap();
        lag.iter().map(|queue| queue.in_flight).sum::<u64>() == count
    })
    .await;
}

#[test]
fn a_dropped_send_is_stored_only_if_it_was_enqueued() {
    with_topic(async |cluster, client, producer| {
        cluster.first_broker().freeze();
        poll_once_and_drop(producer.send(message("enqueued")));
        poll_once_and_drop(producer.send(message("waits for space")));
        cluster.first_broker().thaw();
        producer.flush().await;
        assert_eq!(stored_bodies(client, TOPIC).await, ["enqueued"]);
        send(producer, "later").await;
        assert_eq!(stored_bodies(client, TOPIC).await, ["enqueued", "later"]);
        assert_eq!(producer.in_flight(), (0, 0));
    });
}

#[test]
fn a_dropped_enqueue_sends_nothing_and_a_dropped_delivery_is_stored() {
    with_topic(async |cluster, client, producer| {
        cluster.name_servers()[0].freeze();
        poll_once_and_drop(producer.enqueue(Message::new("unknown", "waits for a route")));
        cluster.name_servers()[0].thaw();
        assert_eq!(producer.in_flight(), (0, 0));

        cluster.first_broker().freeze();
        drop(producer.enqueue(message("enqueued")).await.unwrap());
        poll_once_and_drop(producer.enqueue(message("waits for space")));
        cluster.first_broker().thaw();
        send(producer, "later").await;
        assert_eq!(stored_bodies(client, TOPIC).await, ["enqueued", "later"]);
        assert_eq!(producer.in_flight(), (0, 0));
    });
}

#[test]
fn a_dropped_poll_takes_no_record() {
    with_topic(async |_, client, producer| {
        let mut consumer = pull_consumer(client).build().await.unwrap();
        {
            let mut polling = pin!(consumer.poll(HOUR));
            assert!(polling.as_mut().now_or_never().is_none());
            send(producer, "arrives during the poll").await;
        }
        consumer.commit().await.unwrap();
        assert_eq!(committed_total(client, GROUP).await, 0);
        assert_eq!(poll_offset(&mut consumer).await, 0);
    });
}

#[test]
fn a_dropped_poll_lets_auto_commit_cover_the_poll_before() {
    with_topic(async |_, client, producer| {
        send(producer, "first").await;
        let mut consumer = pull_consumer(client).auto_commit(SECOND / 50).build().await.unwrap();
        assert_eq!(poll_offset(&mut consumer).await, 0);
        poll_once_and_drop(consumer.poll(HOUR));
        until("it is committed", async || committed_total(client, GROUP).await == 1).await;
    });
}

#[test]
fn a_dropped_commit_can_be_repeated_and_skips_nothing() {
    with_topic(async |cluster, client, producer| {
        send(producer, "first").await;
        send(producer, "second").await;
        let mut pull = pull_consumer(client).build().await.unwrap();
        assert_eq!(poll_offset(&mut pull).await, 0);
        // The second commit waits, too: the first does not count as done.
        cancel_before_response(cluster, pull.commit());
        cancel_before_response(cluster, pull.commit());
        pull.commit().await.unwrap();
        assert_eq!(committed_total(client, GROUP).await, 1);
        assert_eq!(poll_offset(&mut pull).await, 1);
    });
}

#[test]
fn a_dropped_commit_of_a_push_consumer_can_be_repeated() {
    with_topic(async |cluster, client, producer| {
        let push = push_from_first(client, GROUP, TOPIC).commit_interval(HOUR);
        let push = push.listen(accept_all).await.unwrap();
        send(producer, "first").await;
        until("it is consumed", async || push.positions().iter().any(|(_, at)| *at == 1)).await;
        cancel_before_response(cluster, push.commit());
        push.commit().await.unwrap();
        assert_eq!(committed_total(client, GROUP).await, 1);
    });
}

#[test]
fn a_dropped_commit_of_a_transaction_can_be_repeated() {
    with_topic(async |cluster, client, _| {
        let topic = TopicSpec::new("paid").queues(1).message_type(MessageType::Transaction);
        client.admin().create_topic(topic).await.unwrap();
        let producer = client.producer("bank").transactional(|_| async { Resolution::Unknown });
        let producer = producer.timeout(WAIT_TIMEOUT).build().await.unwrap();
        let transaction = producer.begin(Message::new("paid", "once")).await.unwrap();
        cancel_before_response(cluster, transaction.commit());
        assert_eq!(transaction.commit().await.unwrap().offset, 0);
        assert_eq!(stored_bodies(client, "paid").await, ["once"]);
    });
}

#[test]
fn a_dropped_receive_keeps_its_messages_for_the_next_call() {
    with_topic(async |cluster, client, producer| {
        let consumer = simple_consumer(client, HOUR).await;
        send(producer, "first").await;
        send(producer, "second").await;
        cancel_before_response(cluster, consumer.receive(1, HOUR));
        wait_for_in_flight(client, 1).await;
        for offset in 0..2 {
            let received = receive(&consumer).await;
            assert_eq!((received.offset(), received.delivery_attempt()), (offset, 1));
        }
    });
}

#[test]
fn rest_and_close_release_the_messages_of_a_dropped_receive() {
    with_topic(async |cluster, client, producer| {
        for closes in [false, true] {
            let consumer = simple_consumer(client, HOUR).await;
            send(producer, "unseen").await;
            cancel_before_response(cluster, consumer.receive(1, HOUR));
            wait_for_in_flight(client, 1).await;
            if closes {
                consumer.close(WAIT_TIMEOUT).await.unwrap();
            } else {
                consumer.rest().await;
            }
            let other = simple_consumer(client, HOUR).await;
            let received = receive(&other).await;
            assert_eq!(received.delivery_attempt(), 1);
            received.ack().await.unwrap();
            other.close(WAIT_TIMEOUT).await.unwrap();
        }
    });
}

#[test]
fn the_messages_of_a_dropped_receive_are_redelivered_if_no_call_follows() {
    with_topic(async |cluster, client, producer| {
        let idle = simple_consumer(client, SECOND).await;
        send(producer, "unseen").await;
        cancel_before_response(cluster, idle.receive(1, HOUR));
        // A counter, because a slow test could miss the second for which the message is in flight.
        until("it is popped", async || cluster.first_broker().metric("ringmq_popped_total") > 0.0)
            .await;
        let other = simple_consumer(client, HOUR).await;
        assert_eq!(receive(&other).await.delivery_attempt(), 2);
    });
}

#[test]
fn a_dropped_ack_is_sent_only_if_it_was_polled() {
    with_topic(async |cluster, client, producer| {
        let consumer = simple_consumer(client, HOUR).await;
        send(producer, "first").await;
        let mut first = receive(&consumer).await;
        first.extend(SECOND).await.unwrap();
        drop(first.ack());
        let again = receive(&consumer).await;
        assert_eq!(again.delivery_attempt(), 2);
        wait_for_in_flight(client, 1).await;
        cancel_before_response(cluster, again.ack());
        let is_consumed = async || client.admin().lag(GROUP).await.unwrap()[0].messages == 0;
        until("it is acknowledged", is_consumed).await;
    });
}
