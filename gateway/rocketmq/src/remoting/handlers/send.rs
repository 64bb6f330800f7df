//! Messages from producers: the general path, and what it shares with `fast_send.rs`.

use super::reply::{self, Expected};
use super::routes::TEMPLATE_QUEUES;
use super::{Answer, Answered, Call, Refusal, retry};
use crate::codec::batch::{next_entry, next_of_batch};
use crate::codec::codes::{answer, request};
use crate::codec::compressed::{COMPRESSED, unpack};
use crate::codec::fields::Fields;
use crate::codec::frame::{self, Frame};
use crate::codec::numbers;
use crate::codec::properties as names;
use crate::codec::stored::{offset_id, offset_ids};
use crate::queue;
use crate::recall;
use crate::remoting::send_order::{QueueKey, key_of};
use bytes::Bytes;
use ringmq::gateway::{
    COMPRESSED_BYTES_MIN, lenient, send_batch_in_turn, send_in_turn, unattended,
};
use ringmq::{ErrorKind, Message, Queue, SendReceipt, SendStatus};
use ringmq_gateway_base::stalls::LARGE_BYTES;
use ringmq_schema::names::RETRY_PREFIX;
use std::str::FromStr;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Flags of a message that belongs to a transaction, and their value until that ends.
pub(super) const TRANSACTION: i32 = 12;
const HALF: i32 = 4;
/// Ends of transactions.
const COMMIT: i32 = 8;
const ROLLBACK: i32 = 12;

/// A compressed body of this length expands to 1 MiB at most with zlib. The other ways are faster.
const PACKED_BYTES_SMALL: usize = 1 << 10;

/// A batch of this length is stored, however large its records are (RocketMQ `maxMessageSize`).
const CLIENT_BATCH_BYTES_MAX: usize = 4 << 20;
/// Bodies of this length together are copied and compressed within a millisecond.
const LIGHT_BATCH_BYTES: usize = 256 << 10;

/// How long a one-way message is tried, and the pause in between.
const ONE_WAY_LIMIT: Duration = Duration::from_secs(10);
const ONE_WAY_PAUSE: Duration = Duration::from_millis(100);

/// The fields of a send, whose names are short or long.
pub(super) struct Header<'a> {
    fields: &'a Fields,
    code: i32,
    is_short: bool,
}

impl<'a> Header<'a> {
    pub(super) fn of(call: &'a Call) -> Header<'a> {
        Header::from_frame(&call.header)
    }

    pub(super) fn from_frame(header: &'a frame::Header) -> Header<'a> {
        let is_long = [request::SEND_MESSAGE, request::SEND_REPLY_MESSAGE];
        Header {
            fields: &header.fields,
            code: header.code,
            is_short: !is_long.contains(&header.code),
        }
    }

    pub(super) fn name(&self, short: &'static str, long: &'static str) -> &'static str {
        if self.is_short { short } else { long }
    }

    fn number<T: FromStr>(&self, short: &'static str, long: &'static str) -> Result<T, Refusal> {
        self.fields.number(self.name(short, long))
    }

    pub(super) fn topic(&self) -> Result<&'a str, Refusal> {
        self.fields.text(self.name("b", "topic"))
    }

    /// Whether the body holds several messages. The client for C++ says so only in a field.
    pub(super) fn is_batch(&self) -> bool {
        self.code == request::SEND_BATCH_MESSAGE || self.fields.is(self.name("m", "batch"))
    }

    /// The one message of a send, without what the properties say.
    pub(super) fn single(&self, call: &Call, queue: &Queue) -> Result<Message, Refusal> {
        let body = unpack(self.flags()?, call.body.clone())
            .map_err(|error| Refusal::new(answer::MESSAGE_ILLEGAL, error))?;
        Ok(plain(call, queue, body, (self.user_flag()?, self.born()?)))
    }

    /// Whether unpacking the body may take long.
    pub(super) fn may_expand(&self, body: &[u8]) -> bool {
        body.len() > PACKED_BYTES_SMALL && self.flags().is_ok_and(|flags| flags & COMPRESSED != 0)
    }

    pub(super) fn user_flag(&self) -> Result<i32, Refusal> {
        self.number("h", "flag")
    }

    /// Negative if the client leaves the choice.
    pub(super) fn queue_id(&self) -> Result<i32, Refusal> {
        self.number("e", "queueId")
    }

    pub(super) fn flags(&self) -> Result<i32, Refusal> {
        self.number("f", "sysFlag")
    }

    pub(super) fn properties(&self) -> &'a str {
        self.fields.get(self.name("i", "properties")).unwrap_or_default()
    }

    /// How often the message was consumed, and how often it may be.
    pub(super) fn attempts(&self) -> Result<(i32, i32), Refusal> {
        let attempts = self.fields.number_or(self.name("j", "reconsumeTimes"), 0)?;
        let max = self.fields.number_or(self.name("l", "maxReconsumeTimes"), i32::MAX)?;
        Ok((attempts, max))
    }

    /// The queue for which the message is. If the client leaves the choice, it is any of the
    /// broker.
    async fn queue(&self, call: &Call) -> Result<Queue, Refusal> {
        let (topic, broker) = (self.topic()?, call.broker().await?);
        self.prepare_topic(call, topic).await?;
        let id = self.queue_id()?;
        if let Ok(id) = u32::try_from(id) {
            return Ok(queue(topic, &broker, id));
        }
        let mut queues = call.agent().untyped.queues(topic).await?;
        if queues.is_empty() {
            // Fails if the topic is offline, which is not the same as missing.
            Box::pin(call.rocketmq.admin.topic_stats(topic)).await?;
        }
        queues.retain(|queue| queue.broker == broker);
        let at = call.header.opaque.unsigned_abs() as usize % queues.len().max(1);
        queues.into_iter().nth(at).ok_or_else(|| {
            Refusal::new(answer::TOPIC_NOT_EXIST, format!("topic {topic} has no queue on {broker}"))
        })
    }

    /// Creates a missing topic with the queues that its producer already hashes over: as many as it
    /// asks for, and at most those of the template's route.
    async fn prepare_topic(&self, call: &Call, topic: &str) -> Result<(), Refusal> {
        let asked = self.fields.get(self.name("d", "defaultTopicQueueNums"));
        let asked = asked.and_then(|asked| asked.parse::<u32>().ok()).filter(|asked| *asked > 0);
        let queues = asked.map_or(TEMPLATE_QUEUES, |asked| asked.min(TEMPLATE_QUEUES));
        let prepare = || call.agent().untyped.prepare_topic(topic, queues);
        if call.header.is_one_way() {
            return Ok(Box::pin(patiently(prepare)).await?);
        }
        Ok(prepare().await?)
    }

    fn born(&self) -> Result<SystemTime, Refusal> {
        Ok(UNIX_EPOCH + Duration::from_millis(self.born_ms()? as u64))
    }

    pub(super) fn born_ms(&self) -> Result<i64, Refusal> {
        Ok(self.number::<i64>("g", "bornTimestamp")?.max(0))
    }
}

/// The queue in whose order a send takes its turn.
pub(in crate::remoting) fn queue_key(header: &frame::Header) -> QueueKey {
    let header = Header::from_frame(header);
    key_of(header.topic().unwrap_or_default(), header.queue_id().unwrap_or(-1))
}

/// Waits until the producer has the connection's earlier sends to the same queue.
async fn wait_for_turn(call: &Call) -> Result<(), Refusal> {
    let Some(turn) = &call.send_turn else { return Ok(()) };
    let limit = call.rocketmq.config.send_timeout;
    tokio::time::timeout(limit, turn.wait()).await.map_err(|_| {
        let text = format!("earlier sends to this queue still wait after {limit:?} (send_timeout)");
        Refusal::new(answer::SYSTEM_BUSY, text)
    })
}

fn end_turn(call: &Call) {
    if let Some(turn) = &call.send_turn {
        turn.end();
    }
}

/// The message without what the properties say.
fn plain(call: &Call, queue: &Queue, body: Bytes, (flag, born): (i32, SystemTime)) -> Message {
    let message = Message::new(queue.topic.clone(), body).queue(queue.clone());
    unattended(lenient(message), call.header.is_one_way())
        .flag(flag)
        .born(born)
        .born_host(&call.link.born_host)
}

/// Adds the properties of RocketMQ to a message, and delays it as they say.
fn with_properties(
    call: &Call,
    mut message: Message,
    properties: &str,
) -> Result<Message, Refusal> {
    let mut has_delay = false;
    for (key, value) in names::read(properties) {
        match key {
            names::DELAY | names::DELAY_SEC | names::DELAY_MS | names::DELIVER_MS => {
                has_delay = true;
            }
            names::LITE_TOPIC | names::MULTI_DISPATCH | names::TIMER_DELETE => {
                return Err(unsupported(key));
            }
            _ => {}
        }
        message = names::add(message, key, value);
    }
    if has_delay { delayed(call, message, properties) } else { Ok(message) }
}

#[cold]
fn unsupported(property: &str) -> Refusal {
    let reason = match property {
        names::TIMER_DELETE => "recall a delayed message by its recall handle",
        _ => "RingMQ has neither lite topics nor light message queues",
    };
    let text = format!("the property {property} is not supported: {reason}");
    Refusal::new(answer::MESSAGE_ILLEGAL, text)
}

/// Delays a message by the first of these that it has, as RocketMQ does: a level above 0, seconds,
/// milliseconds, a timestamp. The order on the wire is that of a hash table.
fn delayed(call: &Call, message: Message, properties: &str) -> Result<Message, Refusal> {
    let number = |key: &str| {
        let Some(value) = names::get(properties, key) else { return Ok(None) };
        // As in RocketMQ, what is negative is due at once.
        value.parse::<i64>().map(|number| Some(number.max(0) as u64)).map_err(|_| {
            let text = format!("the property {key} is {value:.40}, which is not a number");
            Refusal::new(answer::MESSAGE_ILLEGAL, text)
        })
    };
    let level = number(names::DELAY)?.unwrap_or(0);
    Ok(if let Some(delay) = call.rocketmq.config.delay_levels.delay(level) {
        message.deliver_after(delay)
    } else if let Some(seconds) = number(names::DELAY_SEC)? {
        message.deliver_after(Duration::from_millis(seconds.saturating_mul(1000)))
    } else if let Some(ms) = number(names::DELAY_MS)? {
        message.deliver_after(Duration::from_millis(ms))
    } else if let Some(ms) = number(names::DELIVER_MS)? {
        message.deliver_at(UNIX_EPOCH + Duration::from_millis(ms))
    } else {
        message
    })
}

pub(super) async fn message(call: &Call) -> Answered {
    let header = Header::of(call);
    let topic = header.topic()?;
    if topic.starts_with(RETRY_PREFIX) {
        end_turn(call);
        return Box::pin(retry::sent_again(call, &header)).await;
    }
    let queue = header.queue(call).await?;
    check_broker(call, &queue).await?;
    // The name is long, so this search is much faster than parsing the properties.
    let has_priority = header.properties().contains(names::PRIORITY);
    let queue =
        if has_priority { Box::pin(by_priority(call, &header, queue)).await? } else { queue };
    let message = header.single(call, &queue)?;
    let message = match reply::request_of(header.properties(), &call.header.language) {
        Some(request) => {
            let expected = Box::pin(Expected::open(call, &header, &queue, request)).await?;
            let message = with_properties(call, message, &expected.properties)?;
            // Also if the send fails: the request may be stored.
            expected.wait(call);
            message
        }
        None => with_properties(call, message, header.properties())?,
    };
    if header.flags()? & TRANSACTION == HALF {
        // Its commit gives it a position in the queue.
        end_turn(call);
        return Box::pin(half(call, &header, message)).await;
    }
    let send = |message| send_in_turn(&call.agent().untyped, message, || end_turn(call));
    let receipt = if call.header.is_one_way() {
        // The wait counts towards its patience, or the sends of a queue would use up theirs in series.
        let attempt = || async {
            if let Some(turn) = &call.send_turn {
                turn.wait().await;
            }
            send(message.clone()).await
        };
        Box::pin(patiently(attempt)).await?
    } else {
        wait_for_turn(call).await?;
        send(message).await?
    };
    sent(call, &[receipt], header.properties()).await
}

/// The queue of a message's priority on the broker of `chosen`. As in RocketMQ, the type of the topic does not
/// matter, and delayed, transactional and ordered messages keep the queue that their client chose.
async fn by_priority(call: &Call, header: &Header<'_>, chosen: Queue) -> Result<Queue, Refusal> {
    let get = |name| names::get(header.properties(), name);
    let others =
        [names::DELAY, names::DELAY_MS, names::DELAY_SEC, names::DELIVER_MS, names::SHARDING_KEY];
    let is_plain = others.into_iter().all(|name| get(name).is_none())
        && get(names::TRANSACTION) != Some("true");
    let priority = get(names::PRIORITY).and_then(|priority| priority.parse().ok());
    let Some(priority) = priority.filter(|_| is_plain) else { return Ok(chosen) };
    let queues = call.agent().untyped.queues(&chosen.topic).await?;
    let count = queues.iter().filter(|queue| queue.broker == chosen.broker).count() as u32;
    if count == 0 {
        return Ok(chosen);
    }
    Ok(Queue::new(chosen.topic, chosen.broker, ringmq_schema::priority::queue(priority, count)))
}

/// Refuses a message for a broker that is away, if others take messages of the topic: the client
/// then chooses one of those at once. Otherwise the message waits for its broker.
async fn check_broker(call: &Call, queue: &Queue) -> Result<(), Refusal> {
    if call.rocketmq.only_broker().is_some() {
        return Ok(());
    }
    // A topic that nobody knows may be created by this message.
    let here = call.agent().untyped.queues(&queue.topic).await.unwrap_or_default();
    if here.is_empty() || here.contains(queue) {
        return Ok(());
    }
    let text = format!("{queue} accepts no messages at the moment, and other queues do");
    Err(Refusal::new(answer::SERVICE_NOT_AVAILABLE, text))
}

/// Repeats a step of a send for which nobody waits. Its client does not repeat it, so it gets more
/// time: the first message to a topic may have to wait until the topic is created.
async fn patiently<T, F>(attempt: impl Fn() -> F) -> ringmq::Result<T>
where
    F: Future<Output = ringmq::Result<T>>,
{
    let begun = Instant::now();
    loop {
        let error = match attempt().await {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        // None of these stored it.
        let had_no_effect =
            matches!(error.kind(), ErrorKind::Busy | ErrorKind::Timeout | ErrorKind::Unreachable);
        if !had_no_effect || begun.elapsed() > ONE_WAY_LIMIT {
            return Err(error);
        }
        tokio::time::sleep(error.retry_after().unwrap_or(ONE_WAY_PAUSE)).await;
    }
}

/// The answer to a send. The ids of a batch are joined by commas.
async fn sent(call: &Call, receipts: &[SendReceipt], properties: &str) -> Answered {
    let Some(first) = receipts.first() else {
        return Err(Refusal::new(answer::MESSAGE_ILLEGAL, "the batch has no message"));
    };
    let place = call.place(first.broker()).await?;
    let number = |receipt: &SendReceipt| {
        receipt.stored_id().map_or(0, |id| numbers::number(&id, &receipt.queue, place.shards))
    };
    let ids = offset_ids(place.host, receipts.iter().map(number));
    let unique_key = names::get(properties, names::UNIQ_KEY);
    let mut fields: Fields =
        with_response_fields(first, &ids, unique_key, |fields| fields.iter().copied().collect());
    if let (Some(key), Some(handle)) = (unique_key, first.recall_handle()) {
        fields = fields.with("recallHandle", recall::written(&handle, key));
    }
    // The parts of a large batch can differ.
    let weaker = receipts.iter().find(|receipt| receipt.status != SendStatus::SendOk);
    Ok(Answer { code: code(weaker.unwrap_or(first).status), fields, ..Answer::default() })
}

/// The code of the response to a send that is stored.
pub(super) fn code(status: SendStatus) -> i32 {
    match status {
        SendStatus::FlushDiskTimeout => answer::FLUSH_DISK_TIMEOUT,
        SendStatus::FlushSlaveTimeout => answer::FLUSH_SLAVE_TIMEOUT,
        SendStatus::SlaveNotAvailable => answer::SLAVE_NOT_AVAILABLE,
        _ => answer::SUCCESS,
    }
}

/// Passes the fields of that response to `write`.
pub(super) fn with_response_fields<T>(
    first: &SendReceipt,
    offset_ids: &str,
    unique_key: Option<&str>,
    write: impl FnOnce(&[(&str, &str)]) -> T,
) -> T {
    let mut queue = itoa::Buffer::new();
    let mut offset = itoa::Buffer::new();
    let fields = [
        ("msgId", offset_ids),
        ("queueId", queue.format(first.queue.id)),
        // A delayed message has no offset yet.
        ("queueOffset", offset.format(first.offset().unwrap_or(0))),
        ("MSG_REGION", "DefaultRegion"),
        ("TRACE_ON", "true"),
        ("transactionId", unique_key.unwrap_or_default()),
    ];
    write(&fields[..fields.len() - usize::from(unique_key.is_none())])
}

pub(super) async fn batch(call: &Call) -> Answered {
    let header = Header::of(call);
    let queue = header.queue(call).await?;
    check_broker(call, &queue).await?;
    let mut messages = Vec::new();
    let born = header.born()?;
    let mut rest = call.body.clone();
    while !rest.is_empty() {
        let (body, flag, properties) = next_of_batch(&mut rest)
            .ok_or_else(|| Refusal::new(answer::MESSAGE_ILLEGAL, "the batch is corrupt"))?;
        let properties = std::str::from_utf8(&properties)
            .map_err(|_| Refusal::new(answer::MESSAGE_ILLEGAL, "properties are not valid UTF-8"))?;
        messages.push(with_properties(call, plain(call, &queue, body, (flag, born)), properties)?);
    }
    wait_for_turn(call).await?;
    let may_split = call.body.len() <= CLIENT_BATCH_BYTES_MAX;
    let accepted = || end_turn(call);
    let receipts =
        send_batch_in_turn(&call.agent().untyped, messages, may_split, &accepted).await?;
    sent(call, &receipts, "").await
}

/// Whether a request sends a single message that needs no compression or decompression.
pub(crate) fn is_short_send(frame: &Frame) -> bool {
    let header = Header::from_frame(&frame.header);
    matches!(frame.header.code, request::SEND_MESSAGE | request::SEND_MESSAGE_V2)
        && frame.body.len() + header.properties().len() < COMPRESSED_BYTES_MIN
        && header.flags().is_ok_and(|flags| flags & COMPRESSED == 0)
        && !header.is_batch()
}

/// Whether a request is a batch that takes less time than handing it to another thread is worth.
pub(super) fn is_light_batch(call: &Call) -> bool {
    call.header.code == request::SEND_BATCH_MESSAGE && is_light(&call.body)
}

/// Only what is not a body needs parsing.
pub(super) fn is_light(mut batch: &[u8]) -> bool {
    let bytes = batch.len();
    let bodies = std::iter::from_fn(|| next_entry(&mut batch)).map(|entry| entry.body.len());
    bytes <= LIGHT_BATCH_BYTES && bytes - bodies.sum::<usize>() <= LARGE_BYTES
}

/// Begins a transaction.
async fn half(call: &Call, header: &Header<'_>, mut message: Message) -> Answered {
    let group = header.fields.text(header.name("a", "producerGroup"))?;
    let after = names::get(header.properties(), names::CHECK_AFTER);
    if let Some(seconds) = after.and_then(|seconds| seconds.parse().ok()) {
        message = message.check_after(Duration::from_secs(seconds));
    }
    let producer = call
        .rocketmq
        .transactions
        .producer(&call.rocketmq, &call.sender.agent, (group, true))
        .await?;
    let begun = producer.begin(message).await?;
    let id = begun.id();
    let place = call.place(&id.broker).await?;
    let unique = names::get(header.properties(), names::UNIQ_KEY);
    let fields = Fields::default()
        .with("msgId", offset_id(place.host, numbers::number(&id, begun.queue(), place.shards)))
        .with("queueId", header.queue_id()?.max(0))
        .with("queueOffset", 0)
        .with("transactionId", unique.unwrap_or_default())
        .with("MSG_REGION", "DefaultRegion")
        .with("TRACE_ON", "true");
    Ok(fields.into())
}

/// Ends a transaction. The client says nothing while it does not know how.
pub(super) async fn end_transaction(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let number = fields.number("commitLogOffset")?;
    let (id, message_id) = (call.stored_id(number).await?, call.message_id("msgId", number));
    if let end @ (COMMIT | ROLLBACK) = fields.number::<i32>("commitOrRollback")? {
        let admin = &call.agent().admin;
        ringmq::gateway::end_transaction(admin, &id, message_id, end == COMMIT).await?;
    }
    Ok(Default::default())
}

/// Recalls a delayed message.
pub(super) async fn take_back(call: &Call) -> Answered {
    let id = recall::by_handle(call.agent(), call.header.fields.text("recallHandle")?).await?;
    Ok(Fields::default().with("msgId", id).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BufMut as _;

    fn batch_of(messages: usize, body: u32, properties: u16) -> Bytes {
        let mut one = Vec::new();
        for number in [22 + body + u32::from(properties), 0, 0, 0, body] {
            one.put_u32(number);
        }
        one.put_bytes(b'b', body as usize);
        one.put_u16(properties);
        one.put_bytes(b'p', properties.into());
        one.repeat(messages).into()
    }

    #[test]
    fn a_batch_is_light_if_it_is_short_and_mostly_bodies() {
        assert!(is_light(&batch_of(200, 1024, 100)));
        assert!(!is_light(&batch_of(300, 1024, 100)));
        assert!(!is_light(&batch_of(5000, 1, 0)));
        assert!(!is_light(&batch_of(4, 1024, 30_000)));
        assert!(!is_light(&[0; 100_000]));
    }
}
