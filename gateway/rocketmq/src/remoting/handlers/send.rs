//! Messages from producers: the general path, and what it shares with `fast_send.rs`.

use super::reply::{self, AwaitedReply};
use super::routes::TEMPLATE_QUEUES;
use super::{HandlerResult, RemotingCall, RemotingError, RemotingResponse, retry};
use crate::codec::batch::{next_entry, split_next_entry};
use crate::codec::codes::{request, response};
use crate::codec::commit_log_offset;
use crate::codec::compressed::{COMPRESSED, decompress};
use crate::codec::fields::HeaderFields;
use crate::codec::frame::{self, RemotingFrame};
use crate::codec::properties as names;
use crate::codec::stored::{offset_message_id, offset_message_ids};
use crate::queue;
use crate::recall;
use crate::remoting::send_order::{QueueKey, key_of};
use bytes::Bytes;
use ringmq::gateway::{
    COMPRESSED_BYTES_MIN, lenient, send_batch_in_turn, send_in_turn, unattended,
};
use ringmq::{ErrorKind, Message, Queue, SendReceipt, SendStatus};
use ringmq_gateway_base::stalls::OFFLOAD_THRESHOLD_BYTES;
use ringmq_schema::names::RETRY_PREFIX;
use std::str::FromStr;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The system flag bits with the transaction state, and their value for a half message.
pub(super) const TRANSACTION_MASK: i32 = 12;
const HALF: i32 = 4;
/// Transaction states in `END_TRANSACTION`.
const COMMIT: i32 = 8;
const ROLLBACK: i32 = 12;

/// A compressed body of this length expands to 1 MiB at most with zlib. The other formats are
/// faster.
const SMALL_COMPRESSED_BYTES: usize = 1 << 10;

/// A batch of this length is stored, however large its records are (RocketMQ `maxMessageSize`).
const CLIENT_BATCH_BYTES_MAX: usize = 4 << 20;
/// Bodies of this length together are copied and compressed within a millisecond.
const LIGHT_BATCH_BYTES: usize = 256 << 10;

/// How long a one-way message is retried, and the backoff in between.
const ONE_WAY_TIMEOUT: Duration = Duration::from_secs(10);
const ONE_WAY_BACKOFF: Duration = Duration::from_millis(100);

/// The fields of a send, whose names are short or long.
pub(super) struct SendHeader<'a> {
    fields: &'a HeaderFields,
    code: i32,
    has_short_field_names: bool,
}

impl<'a> SendHeader<'a> {
    pub(super) fn from_call(call: &'a RemotingCall) -> SendHeader<'a> {
        SendHeader::from_frame(&call.header)
    }

    pub(super) fn from_frame(header: &'a frame::RemotingHeader) -> SendHeader<'a> {
        let is_long = [request::SEND_MESSAGE, request::SEND_REPLY_MESSAGE];
        SendHeader {
            fields: &header.fields,
            code: header.code,
            has_short_field_names: !is_long.contains(&header.code),
        }
    }

    pub(super) fn field_name(&self, short: &'static str, long: &'static str) -> &'static str {
        if self.has_short_field_names { short } else { long }
    }

    fn number<T: FromStr>(
        &self,
        short: &'static str,
        long: &'static str,
    ) -> Result<T, RemotingError> {
        self.fields.number(self.field_name(short, long))
    }

    pub(super) fn topic(&self) -> Result<&'a str, RemotingError> {
        self.fields.required(self.field_name("b", "topic"))
    }

    /// Whether the body holds several messages. The client for C++ says so only in a field.
    pub(super) fn is_batch(&self) -> bool {
        self.code == request::SEND_BATCH_MESSAGE
            || self.fields.is_true(self.field_name("m", "batch"))
    }

    /// The one message of a send, before its properties are applied.
    pub(super) fn single_message(
        &self,
        call: &RemotingCall,
        queue: &Queue,
    ) -> Result<Message, RemotingError> {
        let body = decompress(self.sys_flags()?, call.body.clone())
            .map_err(|error| RemotingError::new(response::MESSAGE_ILLEGAL, error))?;
        Ok(base_message(call, queue, body, self.user_flag()?, self.born_at()?))
    }

    /// Whether decompressing the body may take long.
    pub(super) fn may_be_slow_to_decompress(&self, body: &[u8]) -> bool {
        body.len() > SMALL_COMPRESSED_BYTES
            && self.sys_flags().is_ok_and(|flags| flags & COMPRESSED != 0)
    }

    pub(super) fn user_flag(&self) -> Result<i32, RemotingError> {
        self.number("h", "flag")
    }

    /// Negative if the client leaves the choice of queue to the broker.
    pub(super) fn queue_id(&self) -> Result<i32, RemotingError> {
        self.number("e", "queueId")
    }

    pub(super) fn sys_flags(&self) -> Result<i32, RemotingError> {
        self.number("f", "sysFlag")
    }

    pub(super) fn properties(&self) -> &'a str {
        self.fields.get(self.field_name("i", "properties")).unwrap_or_default()
    }

    /// How often the message was consumed, and how often it may be.
    pub(super) fn reconsume_times_and_max(&self) -> Result<(i32, i32), RemotingError> {
        let attempts = self.fields.number_or(self.field_name("j", "reconsumeTimes"), 0)?;
        let max = self.fields.number_or(self.field_name("l", "maxReconsumeTimes"), i32::MAX)?;
        Ok((attempts, max))
    }

    /// The queue to send to. If the client leaves the choice, it is any queue of the target broker.
    async fn target_queue(&self, call: &RemotingCall) -> Result<Queue, RemotingError> {
        let topic = self.topic()?;
        let broker = call.target_broker().await?;
        self.create_topic_if_missing(call, topic).await?;
        let id = self.queue_id()?;
        if let Ok(id) = u32::try_from(id) {
            return Ok(queue(topic, &broker, id));
        }
        let mut queues = call.user_client().any_type_producer.queues(topic).await?;
        if queues.is_empty() {
            // Fails if the topic is offline, which is not the same as missing.
            Box::pin(call.rocketmq.admin.topic_stats(topic)).await?;
        }
        queues.retain(|queue| queue.broker == broker);
        let at = call.header.opaque.unsigned_abs() as usize % queues.len().max(1);
        queues.into_iter().nth(at).ok_or_else(|| {
            RemotingError::new(
                response::TOPIC_NOT_EXIST,
                format!("topic {topic} has no queue on {broker}"),
            )
        })
    }

    /// Creates a missing topic with the queues that its producer already hashes over: as many as it
    /// asks for, and at most those of the template's route.
    async fn create_topic_if_missing(
        &self,
        call: &RemotingCall,
        topic: &str,
    ) -> Result<(), RemotingError> {
        let requested = self.fields.get(self.field_name("d", "defaultTopicQueueNums"));
        let requested = requested
            .and_then(|requested| requested.parse::<u32>().ok())
            .filter(|requested| *requested > 0);
        let queues = requested.map_or(TEMPLATE_QUEUES, |requested| requested.min(TEMPLATE_QUEUES));
        let prepare = || call.user_client().any_type_producer.prepare_topic(topic, queues);
        if call.header.is_one_way() {
            return Ok(Box::pin(retry_one_way(prepare)).await?);
        }
        Ok(prepare().await?)
    }

    fn born_at(&self) -> Result<SystemTime, RemotingError> {
        Ok(UNIX_EPOCH + Duration::from_millis(self.born_ms()? as u64))
    }

    pub(super) fn born_ms(&self) -> Result<i64, RemotingError> {
        Ok(self.number::<i64>("g", "bornTimestamp")?.max(0))
    }
}

/// The key of the queue within which a send is ordered.
pub(in crate::remoting) fn queue_key(header: &frame::RemotingHeader) -> QueueKey {
    let header = SendHeader::from_frame(header);
    key_of(header.topic().unwrap_or_default(), header.queue_id().unwrap_or(-1))
}

/// Waits until the producer has the connection's earlier sends to the same queue.
async fn wait_for_earlier_sends(call: &RemotingCall) -> Result<(), RemotingError> {
    let Some(ticket) = &call.send_ticket else { return Ok(()) };
    let timeout = call.rocketmq.config.send_timeout;
    tokio::time::timeout(timeout, ticket.wait()).await.map_err(|_| {
        let text =
            format!("earlier sends to this queue still wait after {timeout:?} (send_timeout)");
        RemotingError::new(response::SYSTEM_BUSY, text)
    })
}

fn unblock_later_sends(call: &RemotingCall) {
    if let Some(ticket) = &call.send_ticket {
        ticket.release();
    }
}

/// Builds a message without its properties.
fn base_message(
    call: &RemotingCall,
    queue: &Queue,
    body: Bytes,
    flag: i32,
    born: SystemTime,
) -> Message {
    let message = Message::new(queue.topic.clone(), body).queue(queue.clone());
    unattended(lenient(message), call.header.is_one_way())
        .flag(flag)
        .born(born)
        .born_host(&call.connection.born_host)
}

/// Adds the properties of RocketMQ to a message, and delays it as they say.
fn with_properties(
    call: &RemotingCall,
    mut message: Message,
    properties: &str,
) -> Result<Message, RemotingError> {
    let mut has_delay = false;
    for (key, value) in names::parse(properties) {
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
    if has_delay { apply_delay(call, message, properties) } else { Ok(message) }
}

#[cold]
fn unsupported(property: &str) -> RemotingError {
    let reason = match property {
        names::TIMER_DELETE => "recall a delayed message by its recall handle",
        _ => "RingMQ has neither lite topics nor light message queues",
    };
    let text = format!("the property {property} is not supported: {reason}");
    RemotingError::new(response::MESSAGE_ILLEGAL, text)
}

/// Delays a message by the first of these that it has, as RocketMQ does: a level above 0, seconds,
/// milliseconds, a timestamp. The order on the wire is that of a hash table. Only a level delays a
/// forwarded message again.
fn apply_delay(
    call: &RemotingCall,
    message: Message,
    properties: &str,
) -> Result<Message, RemotingError> {
    let number = |key: &str| {
        let Some(value) = names::get(properties, key) else { return Ok(None) };
        // As in RocketMQ, what is negative is due at once.
        value.parse::<i64>().map(|number| Some(number.max(0) as u64)).map_err(|_| {
            let text = format!("the property {key} is {value:.40}, which is not a number");
            RemotingError::new(response::MESSAGE_ILLEGAL, text)
        })
    };
    let level = number(names::DELAY)?.unwrap_or(0);
    Ok(if let Some(delay) = call.rocketmq.config.delay_levels.delay(level) {
        message.deliver_after(delay)
    } else if names::get(properties, names::TIMER_FIRED_MS).is_some() {
        message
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

pub(super) async fn handle_send(call: &RemotingCall) -> HandlerResult {
    let header = SendHeader::from_call(call);
    let topic = header.topic()?;
    if topic.starts_with(RETRY_PREFIX) {
        unblock_later_sends(call);
        return Box::pin(retry::handle_retry_send(call, &header)).await;
    }
    let queue = header.target_queue(call).await?;
    fail_fast_if_broker_offline(call, &queue).await?;
    // The name is long, so this search is much faster than parsing the properties.
    let has_priority = header.properties().contains(names::PRIORITY);
    let queue = if has_priority {
        Box::pin(queue_for_priority(call, &header, queue)).await?
    } else {
        queue
    };
    let message = header.single_message(call, &queue)?;
    let message = match reply::requester_id_and_ttl(header.properties(), &call.header.language) {
        Some((id, ttl)) => {
            let awaited = Box::pin(AwaitedReply::open(call, &header, &queue, id, ttl)).await?;
            let message = with_properties(call, message, &awaited.request_properties)?;
            // Also if the send fails: the request may be stored.
            awaited.spawn_delivery(call);
            message
        }
        None => with_properties(call, message, header.properties())?,
    };
    if header.sys_flags()? & TRANSACTION_MASK == HALF {
        // A half message needs no ordering: its commit gives it a position in the queue.
        unblock_later_sends(call);
        return Box::pin(begin_transaction(call, &header, message)).await;
    }
    let send = |message| {
        send_in_turn(&call.user_client().any_type_producer, message, || unblock_later_sends(call))
    };
    let receipt = if call.header.is_one_way() {
        // The wait counts toward the retry timeout, or the timeouts of a queue's sends would run
        // one after another.
        let attempt = || async {
            if let Some(ticket) = &call.send_ticket {
                ticket.wait().await;
            }
            send(message.clone()).await
        };
        Box::pin(retry_one_way(attempt)).await?
    } else {
        wait_for_earlier_sends(call).await?;
        send(message).await?
    };
    response_for_receipts(call, &[receipt], header.properties()).await
}

/// The queue of a message's priority on the broker of `chosen`. As in RocketMQ, the type of the topic does not
/// matter, and delayed, transactional and ordered messages keep the queue that their client chose.
async fn queue_for_priority(
    call: &RemotingCall,
    header: &SendHeader<'_>,
    chosen: Queue,
) -> Result<Queue, RemotingError> {
    let get = |name| names::get(header.properties(), name);
    let others =
        [names::DELAY, names::DELAY_MS, names::DELAY_SEC, names::DELIVER_MS, names::SHARDING_KEY];
    let is_plain = others.into_iter().all(|name| get(name).is_none())
        && get(names::TRANSACTION) != Some("true");
    let priority = get(names::PRIORITY).and_then(|priority| priority.parse().ok());
    let Some(priority) = priority.filter(|_| is_plain) else { return Ok(chosen) };
    let queues = call.user_client().any_type_producer.queues(&chosen.topic).await?;
    let count = queues.iter().filter(|queue| queue.broker == chosen.broker).count() as u32;
    if count == 0 {
        return Ok(chosen);
    }
    Ok(Queue::new(
        chosen.topic,
        chosen.broker,
        ringmq_schema::priority::queue_for_priority(priority, count),
    ))
}

/// Rejects a message for a broker that is offline, if others accept messages of the topic: the
/// client then chooses one of those at once. Otherwise the message waits for its broker.
async fn fail_fast_if_broker_offline(
    call: &RemotingCall,
    queue: &Queue,
) -> Result<(), RemotingError> {
    if call.rocketmq.only_broker().is_some() {
        return Ok(());
    }
    // A topic that nobody knows may be created by this message.
    let writable =
        call.user_client().any_type_producer.queues(&queue.topic).await.unwrap_or_default();
    if writable.is_empty() || writable.contains(queue) {
        return Ok(());
    }
    let text = format!("{queue} accepts no messages at the moment, and other queues do");
    Err(RemotingError::new(response::SERVICE_NOT_AVAILABLE, text))
}

/// Retries a step of a one-way send. Its client does not retry, so it gets more time: the first
/// message to a topic may have to wait until the topic is created.
async fn retry_one_way<T, F>(attempt: impl Fn() -> F) -> ringmq::Result<T>
where
    F: Future<Output = ringmq::Result<T>>,
{
    let started = Instant::now();
    loop {
        let error = match attempt().await {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        // After these errors, the message is known not to be stored.
        let had_no_effect =
            matches!(error.kind(), ErrorKind::Busy | ErrorKind::Timeout | ErrorKind::Unreachable);
        if !had_no_effect || started.elapsed() > ONE_WAY_TIMEOUT {
            return Err(error);
        }
        tokio::time::sleep(error.retry_after().unwrap_or(ONE_WAY_BACKOFF)).await;
    }
}

/// The response to a send. The ids of a batch are joined by commas.
async fn response_for_receipts(
    call: &RemotingCall,
    receipts: &[SendReceipt],
    properties: &str,
) -> HandlerResult {
    let Some(first) = receipts.first() else {
        return Err(RemotingError::new(response::MESSAGE_ILLEGAL, "the batch has no message"));
    };
    let storing = call.storing_broker(first.broker()).await?;
    let number = |receipt: &SendReceipt| {
        receipt
            .stored_id()
            .map_or(0, |id| commit_log_offset::encode(&id, &receipt.queue, storing.shard_count))
    };
    let ids = offset_message_ids(storing.host, receipts.iter().map(number));
    let unique_key = names::get(properties, names::UNIQ_KEY);
    let mut fields: HeaderFields =
        with_response_fields(first, &ids, unique_key, |fields| fields.iter().copied().collect());
    if let (Some(key), Some(handle)) = (unique_key, first.recall_handle()) {
        fields = fields.with("recallHandle", recall::encode_handle(&handle, key));
    }
    // The parts of a large batch can have different statuses.
    let degraded = receipts.iter().find(|receipt| receipt.status != SendStatus::SendOk);
    Ok(RemotingResponse {
        code: response_code(degraded.unwrap_or(first).status),
        fields,
        ..RemotingResponse::default()
    })
}

/// The code of the response to a send that is stored.
pub(super) fn response_code(status: SendStatus) -> i32 {
    match status {
        SendStatus::FlushDiskTimeout => response::FLUSH_DISK_TIMEOUT,
        SendStatus::FlushSlaveTimeout => response::FLUSH_SLAVE_TIMEOUT,
        SendStatus::SlaveNotAvailable => response::SLAVE_NOT_AVAILABLE,
        _ => response::SUCCESS,
    }
}

/// Passes the fields of a send's response to `write`.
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

pub(super) async fn handle_batch(call: &RemotingCall) -> HandlerResult {
    let header = SendHeader::from_call(call);
    let queue = header.target_queue(call).await?;
    fail_fast_if_broker_offline(call, &queue).await?;
    let mut messages = Vec::new();
    let born = header.born_at()?;
    let mut rest = call.body.clone();
    while !rest.is_empty() {
        let (body, flag, properties) = split_next_entry(&mut rest)
            .ok_or_else(|| RemotingError::new(response::MESSAGE_ILLEGAL, "the batch is corrupt"))?;
        let properties = std::str::from_utf8(&properties).map_err(|_| {
            RemotingError::new(response::MESSAGE_ILLEGAL, "properties are not valid UTF-8")
        })?;
        messages.push(with_properties(
            call,
            base_message(call, &queue, body, flag, born),
            properties,
        )?);
    }
    wait_for_earlier_sends(call).await?;
    let may_split = call.body.len() <= CLIENT_BATCH_BYTES_MAX;
    let accepted = || unblock_later_sends(call);
    let receipts =
        send_batch_in_turn(&call.user_client().any_type_producer, messages, may_split, &accepted)
            .await?;
    response_for_receipts(call, &receipts, "").await
}

/// Whether a request sends a single message that needs no compression or decompression.
pub(crate) fn is_short_send(frame: &RemotingFrame) -> bool {
    let header = SendHeader::from_frame(&frame.header);
    matches!(frame.header.code, request::SEND_MESSAGE | request::SEND_MESSAGE_V2)
        && frame.body.len() + header.properties().len() < COMPRESSED_BYTES_MIN
        && header.sys_flags().is_ok_and(|flags| flags & COMPRESSED == 0)
        && !header.is_batch()
}

/// Whether a request is a batch that takes less time than handing it to another thread is worth.
pub(super) fn is_cheap_batch_request(call: &RemotingCall) -> bool {
    call.header.code == request::SEND_BATCH_MESSAGE && is_batch_cheap_to_parse(&call.body)
}

/// Whether a batch is short, and has few bytes besides bodies, which need no parsing.
pub(super) fn is_batch_cheap_to_parse(mut batch: &[u8]) -> bool {
    let bytes = batch.len();
    let bodies = std::iter::from_fn(|| next_entry(&mut batch)).map(|entry| entry.body.len());
    bytes <= LIGHT_BATCH_BYTES && bytes - bodies.sum::<usize>() <= OFFLOAD_THRESHOLD_BYTES
}

/// Stores the half message of a transaction.
async fn begin_transaction(
    call: &RemotingCall,
    header: &SendHeader<'_>,
    mut message: Message,
) -> HandlerResult {
    let group = header.fields.required(header.field_name("a", "producerGroup"))?;
    let after = names::get(header.properties(), names::CHECK_AFTER);
    if let Some(seconds) = after.and_then(|seconds| seconds.parse().ok()) {
        message = message.check_after(Duration::from_secs(seconds));
    }
    let producer = call
        .rocketmq
        .transactions
        .producer(&call.rocketmq, &call.sender.user_client, group, true)
        .await?;
    let begun = producer.begin(message).await?;
    let id = begun.id();
    let storing = call.storing_broker(&id.broker).await?;
    let unique = names::get(header.properties(), names::UNIQ_KEY);
    let fields = HeaderFields::default()
        .with(
            "msgId",
            offset_message_id(
                storing.host,
                commit_log_offset::encode(&id, begun.queue(), storing.shard_count),
            ),
        )
        .with("queueId", header.queue_id()?.max(0))
        .with("queueOffset", 0)
        .with("transactionId", unique.unwrap_or_default())
        .with("MSG_REGION", "DefaultRegion")
        .with("TRACE_ON", "true");
    Ok(fields.into())
}

/// Commits or rolls back a transaction. An unknown state changes nothing.
pub(super) async fn end_transaction(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let number = fields.number("commitLogOffset")?;
    let id = call.resolve_commit_log_offset(number).await?;
    let message_id = call.expected_message_id("msgId", number);
    if let end @ (COMMIT | ROLLBACK) = fields.number::<i32>("commitOrRollback")? {
        let admin = &call.user_client().admin;
        ringmq::gateway::end_transaction(admin, &id, message_id, end == COMMIT).await?;
    }
    Ok(Default::default())
}

/// Recalls a delayed message.
pub(super) async fn handle_recall(call: &RemotingCall) -> HandlerResult {
    let id =
        recall::recall_message(call.user_client(), call.header.fields.required("recallHandle")?)
            .await?;
    Ok(HeaderFields::default().with("msgId", id).into())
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
        assert!(is_batch_cheap_to_parse(&batch_of(200, 1024, 100)));
        assert!(!is_batch_cheap_to_parse(&batch_of(300, 1024, 100)));
        assert!(!is_batch_cheap_to_parse(&batch_of(5000, 1, 0)));
        assert!(!is_batch_cheap_to_parse(&batch_of(4, 1024, 30_000)));
        assert!(!is_batch_cheap_to_parse(&[0; 100_000]));
    }
}
