//! Pending state survives the promotion of a slave: offsets, popped and delayed messages, and open
//! transactions.

use super::replicas::{SET, TOPIC, master_and_slave};
use ringmq::{Client, Message, MessageType, PullConsumer, Resolution, TopicSpec};
use ringmq_test_kit::WAIT_TIMEOUT;
use ringmq_test_kit::messages::{body_text, poll_all, pop_from_first, pull_from_first};
use std::time::Duration;

const MESSAGES: usize = 10;

async fn join_group(client: &Client) -> PullConsumer {
    pull_from_first(client, "reads", TOPIC).max_records(4).build().await.unwrap()
}

/// Polls until messages arrive, and returns their bodies.
async fn poll_bodies(consumer: &mut PullConsumer) -> Vec<String> {
    poll_all(consumer, 1).await.iter().map(body_text).collect()
}

#[test]
fn pending_state_carries_over_to_the_next_master() {
    let topic = TopicSpec::new(TOPIC).queues(1).message_type(MessageType::Unspecified);
    let set = master_and_slave("sync_master")
        .broker_flags(&["--reject-under-replicated=false"])
        .topic_with(topic)
        .start();
    set.run(async |client| {
        // After the promotion only one replica is left.
        let producer = client.producer("p").accept_weaker(true);
        let producer = producer.transactional(|_| async { Resolution::Unknown });
        let producer = producer.build().await.unwrap();
        for number in 0..MESSAGES {
            let _ = producer.send(Message::new(TOPIC, number.to_string())).await.unwrap();
        }
        let mut consumer = join_group(&client).await;
        let mut seen = poll_bodies(&mut consumer).await;
        consumer.commit().await.unwrap();
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        let pop_consumer = pop_from_first(&client, "pops", TOPIC).build().await.unwrap();
        let mut popped = pop_consumer.receive(2, WAIT_TIMEOUT).await.unwrap();
        let transaction = producer.begin(Message::new(TOPIC, "paid")).await.unwrap();
        let delayed = Message::new(TOPIC, "late").deliver_after(Duration::from_secs(3));
        let _ = producer.send(delayed).await.unwrap();
        set.wait_until_in_sync(SET);

        set.broker(SET).kill();
        client.admin().promote(SET, Some(1), true).await.unwrap();
        for message in popped.drain(..) {
            message.ack().await.unwrap();
        }
        let _ = transaction.commit().await.unwrap();
        let mut consumer = join_group(&client).await;
        while seen.len() < MESSAGES + 2 {
            seen.extend(poll_bodies(&mut consumer).await);
        }
        seen.sort();
        let mut all: Vec<String> = (0..MESSAGES).map(|number| number.to_string()).collect();
        all.extend(["late", "paid"].map(str::to_owned));
        assert_eq!(seen, all, "each message comes once");
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        producer.close(WAIT_TIMEOUT).await.unwrap();
    });
}
