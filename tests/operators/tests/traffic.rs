//! What applications do: they send and consume with the Rust client.
//!
//! A body begins with its message's number, and the message ID is that number too.

use crate::servers::DriverResult;
use ringmq::{
    Client, Compression, ConsumeFrom, Filter, Message, Producer, Queue, Resolution, SendStatus,
};
use ringmq_operators::{
    HistoryBatch, HistoryBroker, HistoryGroup, HistoryTopic, MessageNumber, PROBE_NUMBER_BASE,
    StepStatus, TrafficReceipt,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};
use tokio::task::JoinSet;

const OWN_WRITES_WAIT_MAX: Duration = Duration::from_secs(2);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);
const POLL_TIMEOUT: Duration = Duration::from_millis(200);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const NUMBER_DIGITS: usize = 8;

/// One run of an application.
pub(crate) struct ApplicationRun {
    /// How long the application tries before it gives up.
    pub(crate) timeout: Duration,
    /// The messages that it has sent or received, even if it fails.
    pub(crate) sent_or_received: Vec<(MessageNumber, Option<HistoryBroker>)>,
    pub(crate) receipts: Vec<TrafficReceipt>,
}

/// A message that a broker had acknowledged by a time.
pub(crate) struct Acknowledgement {
    pub(crate) number: MessageNumber,
    pub(crate) host: HistoryBroker,
    pub(crate) at: SystemTime,
}

pub(crate) fn message_number(body: &[u8]) -> MessageNumber {
    std::str::from_utf8(&body[..NUMBER_DIGITS]).unwrap().parse().unwrap()
}

/// The numbers of the messages whose bodies occur in a file.
pub(crate) fn scan_message_numbers(file: &[u8]) -> impl Iterator<Item = MessageNumber> {
    let heads = file.windows(NUMBER_DIGITS + 4).filter(|it| it[0] == b'0' && it.ends_with(b"...."));
    heads.filter(|it| it[..NUMBER_DIGITS].iter().all(u8::is_ascii_digit)).map(message_number)
}

pub(crate) fn parse_broker(name: &str) -> HistoryBroker {
    HistoryBroker(name.as_bytes()[0] - b'a')
}

pub(crate) fn message_body(number: MessageNumber, bytes: u32) -> String {
    format!("{number:0NUMBER_DIGITS$}{}", ".".repeat(bytes as usize - NUMBER_DIGITS))
}

fn build_message(batch: &HistoryBatch, number: MessageNumber) -> Message {
    let body = message_body(number, batch.body_bytes);
    let key = format!("key-{}", number % batch.keys);
    let message = Message::new(batch.topic.to_string(), body).id(number.to_string()).key(&key);
    match batch.topic {
        HistoryTopic::Delay if batch.pending => message.deliver_after(Duration::from_secs(3600)),
        HistoryTopic::Delay => message.deliver_after(Duration::from_millis(100)),
        HistoryTopic::Priority => message.priority(number % batch.keys % 2),
        HistoryTopic::Fifo => message.group(key),
        HistoryTopic::Normal | HistoryTopic::Unspecified if batch.keys == 1 => message.group(key),
        _ => message,
    }
}

/// Sends one message. Returns its queue, and its offset or `u64::MAX`. `None` if it is under-replicated or not flushed.
async fn send_one(
    producer: Producer,
    batch: HistoryBatch,
    number: MessageNumber,
) -> ringmq::Result<Option<(Queue, u64)>> {
    let receipt = if batch.topic == HistoryTopic::Transaction {
        let transaction = producer.begin(build_message(&batch, number)).await?;
        if batch.pending {
            return Ok(Some((transaction.queue().clone(), u64::MAX)));
        }
        transaction.commit().await?
    } else {
        let mut message = build_message(&batch, number);
        // The probe must fill one queue, and the history may have removed that of its message group.
        if number >= PROBE_NUMBER_BASE
            && batch.keys == 1
            && matches!(batch.topic, HistoryTopic::Normal | HistoryTopic::Unspecified)
            && let Some(queue) = producer.queues(&batch.topic.to_string()).await?.pop()
        {
            message = message.queue(queue);
        }
        producer.send(message).await?
    };
    Ok((receipt.status == SendStatus::SendOk)
        .then(|| (Queue::clone(&receipt.queue), receipt.offset)))
}

/// Clients read their own writes, unless a slave or a slow disk holds up a flush for too long.
struct OwnWritesCheck {
    topic: String,
    started: Instant,
}

impl OwnWritesCheck {
    /// Waits until the topic's brokers have flushed what they hold. A shard holds reads only once for
    /// a slow flush, so the time of a flush counts from here.
    async fn before_writes(client: &Client, producer: &Producer, topic: String) -> OwnWritesCheck {
        let queues = producer.queues(&topic).await.unwrap_or_default();
        let started = Instant::now();
        for broker in BTreeSet::from_iter(queues.iter().map(Queue::host)) {
            let first = client.admin().shards(broker).await.unwrap_or_default();
            let mut is_flushed = first.iter().all(|it| it.flushed >= it.appended);
            while !is_flushed && started.elapsed() < OWN_WRITES_WAIT_MAX {
                // This read makes the shards flush at once.
                _ = client.admin().topic_stats(&topic).await;
                tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
                let shards = client.admin().shards(broker).await.unwrap_or_default();
                is_flushed = shards.iter().zip(&first).all(|(it, was)| it.flushed >= was.appended);
            }
        }
        OwnWritesCheck { topic, started }
    }

    /// Describes a queue that ends before an acknowledged message.
    async fn find_invisible(self, client: &Client, ends: &BTreeMap<Queue, u64>) -> Option<String> {
        let all_stats = client.admin().topic_stats(&self.topic).await.unwrap_or_default();
        if self.started.elapsed() >= OWN_WRITES_WAIT_MAX {
            return None;
        }
        for stats in all_stats.iter().filter(|it| ends.get(&it.queue) > Some(&it.max_offset)) {
            if let Ok(shards) = client.admin().shards(stats.queue.host()).await
                && shards.iter().all(|it| it.slaves.is_empty())
            {
                return Some(format!("{stats:?} lacks what was acknowledged: {ends:?}"));
            }
        }
        None
    }
}

impl ApplicationRun {
    pub(crate) async fn send(
        &mut self,
        client: &Client,
        batch: &HistoryBatch,
    ) -> DriverResult<StepStatus> {
        let mut builder =
            client.producer("shop").topic(batch.topic.to_string()).timeout(self.timeout);
        if batch.topic == HistoryTopic::Transaction {
            builder = builder.transactional(|_| async { Resolution::Unknown });
        }
        // Small batches spread over the queues, and fit into small segments.
        let builder = builder.compression(Compression::None).batch_bytes(1);
        let producer = builder.build().await?;
        // The check flushes the log, and the next step should also meet unflushed messages.
        let own_writes = match batch.numbers.start.is_multiple_of(3) {
            true => Some(
                OwnWritesCheck::before_writes(client, &producer, batch.topic.to_string()).await,
            ),
            false => None,
        };
        let mut sends = JoinSet::new();
        for number in batch.numbers.clone() {
            let sent = send_one(producer.clone(), batch.clone(), number);
            sends.spawn(async move { (number, sent.await) });
        }
        let mut result = Ok(StepStatus::Done);
        let mut ends = BTreeMap::new();
        for (number, sent) in sends.join_all().await {
            match sent {
                Ok(Some((queue, offset))) => {
                    let end = ends.entry(queue.clone()).or_default();
                    *end = offset.checked_add(1).unwrap_or(0).max(*end);
                    let (host, queue) =
                        (parse_broker(queue.host()), (parse_broker(&queue.broker), queue.id));
                    let receipt = TrafficReceipt { number, host, queue, offset };
                    self.receipts.extend((offset != u64::MAX).then_some(receipt));
                    self.sent_or_received.push((number, Some(host)))
                }
                Ok(None) => result = Err("a message is under-replicated".into()),
                Err(error) => result = Err(error.into()),
            }
        }
        if let Some(check) = own_writes
            && let Some(detail) = check.find_invisible(client, &ends).await
        {
            return Ok(StepStatus::Invisible(detail));
        }
        result
    }

    pub(crate) async fn pull(
        &mut self,
        client: &Client,
        (group, from): (&str, Option<ConsumeFrom>),
        topic: HistoryTopic,
        max: usize,
    ) -> DriverResult {
        let started = Instant::now();
        let queues = client.admin().topic_stats(&topic.to_string()).await?;
        let mut builder = client.pull_consumer(group).max_records(max.min(100));
        if let Some(from) = from {
            builder = builder.from(from);
        }
        let mut consumer = builder.subscribe(topic.to_string(), Filter::all()).build().await?;
        let is_done = loop {
            let records = consumer.poll(POLL_TIMEOUT).await?;
            self.sent_or_received
                .extend(records.iter().map(|record| (message_number(record.body()), None)));
            let positions: BTreeMap<Queue, u64> = consumer.positions().into_iter().collect();
            let has_enough = self.sent_or_received.len() >= max;
            let is_done = queues.iter().all(|stats| {
                positions.get(&stats.queue).is_some_and(|at| has_enough || *at >= stats.max_offset)
            });
            if is_done || started.elapsed() > self.timeout {
                break is_done;
            }
        };
        consumer.commit().await?;
        consumer.close(CLOSE_TIMEOUT).await?;
        if is_done {
            Ok(())
        } else {
            Err("the consumer has not reached the end of each queue".into())
        }
    }

    pub(crate) async fn pop(
        &mut self,
        client: &Client,
        topic: HistoryTopic,
        max: usize,
        reject: bool,
    ) -> DriverResult {
        let started = Instant::now();
        let group = HistoryGroup::Pop.to_string();
        let builder = client.simple_consumer(&group).invisible_for(Duration::from_secs(10));
        let consumer = builder.subscribe(topic.to_string(), Filter::all()).build().await?;
        while self.sent_or_received.len() < max && started.elapsed() < self.timeout {
            let received = consumer.receive(max.min(32), POLL_TIMEOUT).await?;
            self.sent_or_received
                .extend(received.iter().map(|it| (message_number(it.record().body()), None)));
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
        Ok(consumer.close(CLOSE_TIMEOUT).await?)
    }
}
