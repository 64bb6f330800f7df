//! Priority topics, with simple consumers.

use ringmq::{Client, ErrorKind, Message, MessageType, SimpleConsumer, TopicSpec};
use ringmq_test_kit::messages::{pop_from_first, send_all, send_messages};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT};
use std::time::Duration;

async fn consumer(client: &Client) -> SimpleConsumer {
    pop_from_first(client, "g", "jobs").build().await.unwrap()
}

/// Receives and acknowledges `count` messages, and returns their queue ids.
async fn receive_queue_ids(consumer: &SimpleConsumer, count: usize) -> Vec<u32> {
    let mut queues = Vec::new();
    while queues.len() < count {
        let received = consumer.receive((count - queues.len()).min(3), WAIT_TIMEOUT).await.unwrap();
        assert!(!received.is_empty(), "only {queues:?} came");
        for message in received {
            assert_eq!(message.queue().id, message.priority().unwrap_or(0).min(4));
            queues.push(message.queue().id);
            message.ack().await.unwrap();
        }
    }
    queues
}

fn job_messages(priorities: impl IntoIterator<Item = u32>) -> impl Iterator<Item = Message> {
    priorities.into_iter().map(|priority| Message::new("jobs", "x").priority(priority))
}

#[test]
fn the_highest_priority_comes_first_from_all_shards_and_brokers() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).broker_flags(&["--shards=3"]).start();
    cluster.run(async |client| {
        let spec = TopicSpec::new("jobs").queues(5).message_type(MessageType::Priority);
        client.admin().create_topic(spec).await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        let others =
            [Message::new("jobs", "none"), Message::new("jobs", "grouped").group("k").priority(2)];
        let receipts =
            send_all(&producer, job_messages((0..60).map(|at| at * 5 % 7)).chain(others)).await;
        assert!(["a", "b"].iter().all(|broker| receipts.iter().any(|it| it.broker() == *broker)));
        let mixed = producer.send_batch(job_messages([1, 2])).await;
        assert_eq!(mixed.unwrap_err().kind(), ErrorKind::Invalid);
        let delayed = Message::new("jobs", "x").deliver_after(Duration::from_secs(1));
        assert!(producer.send(delayed).await.unwrap_err().to_string().contains("type priority"));

        let consumer = consumer(&client).await;
        let first = receive_queue_ids(&consumer, 50).await;
        assert!(first.is_sorted_by(|a, b| a >= b), "{first:?}");
        // A message that arrives later overtakes the backlog.
        send_all(&producer, job_messages([3])).await;
        let rest = receive_queue_ids(&consumer, 13).await;
        assert!(rest[0] == 3 && rest.is_sorted_by(|a, b| a >= b), "{rest:?}");
    });
    cluster.broker("a").kill();
    cluster.with_client(async |client| {
        send_messages(client, job_messages([0, 4, 2, 4, 0])).await;
        assert_eq!(receive_queue_ids(&consumer(client).await, 5).await, [4, 4, 2, 0, 0]);
    });
}

#[test]
fn a_rate_limit_goes_to_the_highest_priority() {
    let cluster = Cluster::builder().broker("a").broker_flags(&["--shards=3"]).start();
    cluster.run(async |client| {
        let spec = TopicSpec::new("jobs").queues(5).message_type(MessageType::Priority);
        client.admin().create_topic(spec.max_consume_rate(20)).await.unwrap();
        send_messages(&client, job_messages((0..70).map(|at| at % 5))).await;
        let queues = receive_queue_ids(&consumer(&client).await, 70).await;
        assert!(queues.is_sorted_by(|a, b| a >= b), "{queues:?}");
    });
    // The command keeps waiting while messages are merely throttled.
    let printed = cluster.cli("group pop other --topic jobs -n 50 --ack -o json").succeeds();
    assert_eq!(printed.lines().count(), 50, "{printed}");
}
