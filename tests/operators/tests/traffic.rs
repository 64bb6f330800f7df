//! What applications do: they send and consume with the Rust client.
//!
//! A body begins with its message's number, and the message ID is that number too.

use crate::servers::Fallible;
use ringmq::{
    Client, Compression, ConsumeFrom, Filter, Message, Producer, Queue, Resolution, SendStatus,
};
use ringmq_operators::{Batch, Broker, Group, MessageNumber, Topic};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const POLL: Duration = Duration::from_millis(200);
const CLOSING: Duration = Duration::from_secs(5);
const NUMBER_DIGITS: usize = 8;

/// One run of an application.
pub(crate) struct Application {
    /// When it gives up.
    pub(crate) limit: Duration,
    /// What it has sent or received, even if it fails.
    pub(crate) messages: Vec<(MessageNumber, Option<Broker>)>,
}

pub(crate) fn number_of(body: &[u8]) -> MessageNumber {
    std::str::from_utf8(&body[..NUMBER_DIGITS]).unwrap().parse().unwrap()
}

/// The numbers of the bodies in a file.
pub(crate) fn numbers_in(file: &[u8]) -> impl Iterator<Item = MessageNumber> {
    let heads = file.windows(NUMBER_DIGITS + 4).filter(|it| it[0] == b'0' && it.ends_with(b"...."));
    heads.filter(|it| it[..NUMBER_DIGITS].iter().all(u8::is_ascii_digit)).map(number_of)
}

pub(crate) fn broker_named(name: &str) -> Broker {
    Broker(name.as_bytes()[0] - b'a')
}

fn message(batch: &Batch, number: MessageNumber) -> Message {
    let padding = ".".repeat(batch.body_bytes as usize - NUMBER_DIGITS);
    let body = format!("{number:0NUMBER_DIGITS$}{padding}");
    let key = format!("key-{}", number % batch.keys);
    let message = Message::new(batch.topic.to_string(), body).id(number.to_string()).key(&key);
    match batch.topic {
        Topic::Delay if batch.pending => message.deliver_after(Duration::from_secs(3600)),
        Topic::Delay => message.deliver_after(Duration::from_millis(100)),
        Topic::Priority => message.priority(number % batch.keys % 2),
        Topic::Fifo => message.group(key),
        Topic::Normal | Topic::Unspecified if batch.keys == 1 => message.group(key),
        _ => message,
    }
}

/// Returns the queue of a message that is as durable as its broker can make it.
async fn send_one(
    producer: Producer,
    batch: Batch,
    number: MessageNumber,
) -> ringmq::Result<Option<Queue>> {
    let receipt = if batch.topic == Topic::Transaction {
        let transaction = producer.begin(message(&batch, number)).await?;
        if batch.pending {
            return Ok(Some(transaction.queue().clone()));
        }
        transaction.commit().await?
    } else {
        producer.send(message(&batch, number)).await?
    };
    Ok((receipt.status == SendStatus::SendOk).then(|| Queue::clone(&receipt.queue)))
}

impl Application {
    pub(crate) async fn send(&mut self, client: &Client, batch: &Batch) -> Fallible {
        let mut builder =
            client.producer("shop").topic(batch.topic.to_string()).timeout(self.limit);
        if batch.topic == Topic::Transaction {
            builder = builder.transactional(|_| async { Resolution::Unknown });
        }
        // Small batches spread over the queues, and fit into small segments.
        let builder = builder.compression(Compression::None).batch_bytes(1);
        let producer = builder.build().await?;
        let mut sends = JoinSet::new();
        for number in batch.numbers.clone() {
            let sent = send_one(producer.clone(), batch.clone(), number);
            sends.spawn(async move { (number, sent.await) });
        }
        let mut result = Ok(());
        for (number, sent) in sends.join_all().await {
            match sent {
                Ok(Some(queue)) => self.messages.push((number, Some(broker_named(queue.host())))),
                Ok(None) => result = Err("a message is under-replicated".into()),
                Err(error) => result = Err(error.into()),
            }
        }
        result
    }

    pub(crate) async fn pull(
        &mut self,
        client: &Client,
        group: Group,
        topic: Topic,
        max: usize,
    ) -> Fallible {
        let begun = Instant::now();
        let queues = client.admin().topic_stats(&topic.to_string()).await?;
        let mut builder = client.pull_consumer(group.to_string()).max_records(max.min(100));
        if group == Group::Earliest {
            builder = builder.from(ConsumeFrom::First);
        }
        let mut consumer = builder.subscribe(topic.to_string(), Filter::all()).build().await?;
        let is_done = loop {
            let records = consumer.poll(POLL).await?;
            self.messages.extend(records.iter().map(|record| (number_of(record.body()), None)));
            let positions: BTreeMap<Queue, u64> = consumer.positions().into_iter().collect();
            let has_enough = self.messages.len() >= max;
            let is_done = queues.iter().all(|stats| {
                positions.get(&stats.queue).is_some_and(|at| has_enough || *at >= stats.max_offset)
            });
            if is_done || begun.elapsed() > self.limit {
                break is_done;
            }
        };
        consumer.commit().await?;
        consumer.close(CLOSING).await?;
        if is_done {
            Ok(())
        } else {
            Err("the consumer has not reached the end of each queue".into())
        }
    }

    pub(crate) async fn pop(
        &mut self,
        client: &Client,
        topic: Topic,
        max: usize,
        reject: bool,
    ) -> Fallible {
        let begun = Instant::now();
        let group = Group::Pop.to_string();
        let builder = client.simple_consumer(&group).invisible_for(Duration::from_secs(10));
        let consumer = builder.subscribe(topic.to_string(), Filter::all()).build().await?;
        while self.messages.len() < max && begun.elapsed() < self.limit {
            let received = consumer.receive(max.min(32), POLL).await?;
            self.messages.extend(received.iter().map(|it| (number_of(it.record().body()), None)));
            if received.is_empty()
                && client
                    .admin()
                    .lag(&group)
                    .await?
                    .iter()
                    .all(|lag| lag.messages == 0 || *lag.queue.topic != topic.to_string())
            {
                break;
            }
            for message in received.iter().filter(|_| reject) {
                client
                    .group_access(&*group)
                    .return_message(message.record(), None, true, "rejected")
                    .await?;
            }
            consumer.ack_batch(received).await.into_iter().collect::<ringmq::Result<()>>()?;
        }
        Ok(consumer.close(CLOSING).await?)
    }
}
