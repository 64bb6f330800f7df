//! What waits in a set when its master is lost: offsets, popped and delayed messages, transactions.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::replication::replicas::{SET, TOPIC, in_sync, replica_set};
use ringmq::{
    Client, ConsumeFrom, Filter, Message, MessageType, PullConsumer, Resolution, TopicSpec,
};
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::PATIENCE;
use std::time::{Duration, Instant};

const MESSAGES: usize = 10;

async fn member(client: &Client) -> PullConsumer {
    let consumer = client.pull_consumer("reads").subscribe(TOPIC, Filter::all());
    consumer.from(ConsumeFrom::First).max_records(4).build().await.unwrap()
}

/// Polls until something comes.
async fn read(consumer: &mut PullConsumer) -> Vec<String> {
    let begun = Instant::now();
    loop {
        let records = consumer.poll(Duration::from_millis(500)).await.unwrap();
        let text = |record: &ringmq::Record| String::from_utf8_lossy(record.body()).into_owned();
        let texts: Vec<String> = records.iter().map(text).collect();
        if !texts.is_empty() {
            return texts;
        }
        assert!(begun.elapsed() < PATIENCE, "nothing comes");
    }
}

#[test]
fn what_waits_goes_on_at_the_next_master() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = replica_set(folder.path(), "sync_master");
    let runtime = Runtime::new();
    runtime.block_on(async {
        let client = set.connect().await;
        let topic = TopicSpec::new(TOPIC).queues(1).message_type(MessageType::Unspecified);
        client.admin().create_topic(topic).await.unwrap();
        in_sync(&client).await;
        // After a promotion there is one copy.
        let producer = client.producer("p").accept_weaker(true);
        let producer = producer.transactional(|_| async { Resolution::Unknown });
        let producer = producer.build().await.unwrap();
        for number in 0..MESSAGES {
            let _ = producer.send(Message::new(TOPIC, number.to_string())).await.unwrap();
        }
        let mut consumer = member(&client).await;
        let mut seen = read(&mut consumer).await;
        consumer.commit().await.unwrap();
        consumer.close(PATIENCE).await.unwrap();
        let popping = client.simple_consumer("pops").subscribe(TOPIC, Filter::all());
        let popping = popping.from(ConsumeFrom::First).build().await.unwrap();
        let mut popped = popping.receive(2, PATIENCE).await.unwrap();
        let transaction = producer.begin(Message::new(TOPIC, "paid")).await.unwrap();
        let late = Message::new(TOPIC, "late").deliver_after(Duration::from_secs(3));
        let _ = producer.send(late).await.unwrap();
        in_sync(&client).await;

        set.kill(0);
        client.admin().promote(SET, Some(1), true).await.unwrap();
        for message in popped.drain(..) {
            message.ack().await.unwrap();
        }
        let _ = transaction.commit().await.unwrap();
        let mut consumer = member(&client).await;
        while seen.len() < MESSAGES + 2 {
            seen.extend(read(&mut consumer).await);
        }
        seen.sort();
        let mut all: Vec<String> = (0..MESSAGES).map(|number| number.to_string()).collect();
        all.extend(["late", "paid"].map(str::to_owned));
        assert_eq!(seen, all, "each message comes once");
        consumer.close(PATIENCE).await.unwrap();
        producer.close(PATIENCE).await.unwrap();
        client.shutdown(PATIENCE).await.unwrap();
    });
}
