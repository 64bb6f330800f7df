//! Priority topics, with simple consumers.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, Message, MessageType, SimpleConsumer, TopicSpec,
};
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::{Site, send_all};
use std::time::Duration;

async fn consumer(client: &Client) -> SimpleConsumer {
    let consumer = client.simple_consumer("g").subscribe("jobs", Filter::all());
    consumer.from(ConsumeFrom::First).build().await.unwrap()
}

/// The queues of the next messages.
async fn receive(consumer: &SimpleConsumer, count: usize) -> Vec<u32> {
    let mut queues = Vec::new();
    while queues.len() < count {
        let received = consumer.receive((count - queues.len()).min(3), PATIENCE).await.unwrap();
        assert!(!received.is_empty(), "only {queues:?} came");
        for message in received {
            assert_eq!(message.queue().id, message.priority().unwrap_or(0).min(4));
            queues.push(message.queue().id);
            message.ack().await.unwrap();
        }
    }
    queues
}

fn jobs(priorities: impl IntoIterator<Item = u32>) -> impl Iterator<Item = Message> {
    priorities.into_iter().map(|priority| Message::new("jobs", "x").priority(priority))
}

#[test]
fn the_highest_priority_comes_first_from_all_shards_and_brokers() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["a", "b"], &["--shards=3"]);
    site.run(async |client| {
        let spec = TopicSpec::new("jobs").queues(5).message_type(MessageType::Priority);
        client.admin().create_topic(spec).await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        let others =
            [Message::new("jobs", "none"), Message::new("jobs", "grouped").group("k").priority(2)];
        let receipts = send_all(&producer, jobs((0..60).map(|at| at * 5 % 7)).chain(others)).await;
        assert!(["a", "b"].iter().all(|on| receipts.iter().any(|it| it.broker() == *on)));
        assert_eq!(producer.send_batch(jobs([1, 2])).await.unwrap_err().kind(), ErrorKind::Invalid);
        let delayed = Message::new("jobs", "x").deliver_after(Duration::from_secs(1));
        assert!(producer.send(delayed).await.unwrap_err().to_string().contains("type priority"));

        let consumer = consumer(&client).await;
        let first = receive(&consumer, 50).await;
        assert!(first.is_sorted_by(|a, b| a >= b), "{first:?}");
        // A message that arrives later overtakes the backlog.
        send_all(&producer, jobs([3])).await;
        let rest = receive(&consumer, 13).await;
        assert!(rest[0] == 3 && rest.is_sorted_by(|a, b| a >= b), "{rest:?}");
    });
    site.kill(0);
    site.runtime().block_on(async {
        let client = site.connect().await;
        let producer = client.producer("p").build().await.unwrap();
        send_all(&producer, jobs([0, 4, 2, 4, 0])).await;
        assert_eq!(receive(&consumer(&client).await, 5).await, [4, 4, 2, 0, 0]);
    });
}

#[test]
fn a_rate_limit_goes_to_the_highest_priority() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::of(folder.path(), &["a"], &["--shards=3"]);
    site.run(async |client| {
        let spec = TopicSpec::new("jobs").queues(5).message_type(MessageType::Priority);
        client.admin().create_topic(spec.max_consume_rate(20)).await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        send_all(&producer, jobs((0..70).map(|at| at % 5))).await;
        let queues = receive(&consumer(&client).await, 70).await;
        assert!(queues.is_sorted_by(|a, b| a >= b), "{queues:?}");
    });
    // The command goes on while messages are only held back.
    let ran = ringmq_tests::cli::ringmq(
        &site.namesrv(),
        "group pop other --topic jobs -n 50 --ack -o json",
    );
    assert_eq!((ran.code, ran.out.lines().count()), (Some(0), 50), "{ran:?}");
}
