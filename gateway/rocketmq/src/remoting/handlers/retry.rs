//! Messages that a consumer could not process.
//!
//! RingMQ's brokers keep them in the same topics as RocketMQ does: `%RETRY%group`, and `%DLQ%group`
//! for dead letters. Nobody else writes there.

use super::send::SendHeader;
use super::{HandlerResult, RemotingCall, RemotingError, RemotingResponse};
use crate::codec::codes::response;
use crate::codec::fields::HeaderFields;
use crate::codec::properties as names;
use crate::codec::stored::offset_message_id;
use crate::queue;
use ringmq::gateway::Return;
use ringmq::{ErrorKind, MessageId};
use ringmq_access::Action;
use ringmq_schema::names::RETRY_PREFIX;
use std::time::Duration;

/// What the message's last error says.
const SEND_BACK_REASON: &str = "a RocketMQ client returned it";
/// Longest search for the original of a copy. After 3 s, clients send the copy again.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Properties that describe a delivery, and not the message.
const DELIVERY_PROPERTIES: [&str; 9] = [
    names::DELAY,
    names::RETRY_TOPIC,
    names::ORIGIN_MESSAGE_ID,
    names::CLUSTER,
    "RECONSUME_TIME",
    "MAX_RECONSUME_TIMES",
    "CONSUME_START_TIME",
    "MIN_OFFSET",
    "MAX_OFFSET",
];

/// Redelivers a message after a backoff, or makes it a dead letter.
pub(super) async fn handle_send_back(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let group = fields.required("group")?;
    let number = fields.number("offset")?;

    call.authorize_consume(group)?;
    // The request identifies the message by commit log offset, not by topic. It is returned with
    // the sender's permissions.
    let record = find_message(call, number).await?;
    if call.authorize_topic(Action::Get, &record.queue().topic).await.is_err() {
        let text = format!("the user may not read the message at offset {number}");
        return Err(RemotingError::new(response::NO_PERMISSION, text));
    }
    if call
        .expected_message_id("originMsgId", number)
        .is_some_and(|expected| expected != record.message_id())
    {
        // Java's client then sends its own copy.
        let text = "another message has this offset: the broker was restored or replaced";
        return Err(RemotingError::new(response::SYSTEM_ERROR, text));
    }
    let level: i32 = fields.number_or("delayLevel", 0)?;
    let max: i32 = fields.number_or("maxReconsumeTimes", -1)?;
    let retries = record.delivery_attempt().saturating_sub(1) as i32;
    let is_dead = (level < 0 || max >= 0).then_some(level < 0 || retries >= max);
    let options = Return { pause: level_backoff(call, level), is_dead, error: SEND_BACK_REASON };
    call.consumer(group).external_member.return_message(&record, options).await?;
    Ok(RemotingResponse::default())
}

/// The message at this commit log offset. If its queue has moved since it was pulled, its id finds
/// it.
async fn find_message(
    call: &RemotingCall,
    commit_log_offset: u64,
) -> Result<ringmq::Record, RemotingError> {
    let admin = &call.rocketmq.admin;
    let found = async {
        Ok(admin.message(None, call.resolve_commit_log_offset(commit_log_offset).await?).await?)
    }
    .await;
    if found.is_err()
        && let Some((topic, id)) = call
            .header
            .fields
            .get("originTopic")
            .zip(call.expected_message_id("originMsgId", commit_log_offset))
        && admin.route(topic).await.is_ok_and(|route| route.has_moves())
    {
        return Ok(admin.message(Some(topic), id).await?);
    }
    found
}

/// The backoff of a delay level. Level 0 leaves it to the group's settings.
fn level_backoff(call: &RemotingCall, level: i32) -> Option<Duration> {
    call.rocketmq.config.delay_levels.delay(u64::try_from(level).ok()?)
}

/// Handles a copy that a client sends to its retry topic itself, because the send-back failed or an
/// orderly consumer gave up. The copy is what is stored, since several messages may have its id.
pub(super) async fn handle_retry_send(
    call: &RemotingCall,
    header: &SendHeader<'_>,
) -> HandlerResult {
    let topic = header.topic()?;
    let group = topic.strip_prefix(RETRY_PREFIX).unwrap_or(topic);
    let property = |name| names::get(header.properties(), name);
    // A client may give its copy another id.
    let id = property(names::ORIGIN_MESSAGE_ID).or_else(|| property(names::UNIQ_KEY));
    let (Some(origin), Some(id)) = (property(names::RETRY_TOPIC), id) else {
        let text = format!("only messages that were consumed before can be sent to {topic}");
        return Err(RemotingError::new(response::MESSAGE_ILLEGAL, text));
    };
    call.authorize_consume(group)?;
    // Orderly consumers leave out the namespace, which the group has too.
    let namespace = group.split_inclusive('%').next().filter(|namespace| namespace.ends_with('%'));
    let missing = namespace.filter(|namespace| !origin.starts_with(namespace));
    let origin = format!("{}{origin}", missing.unwrap_or_default());
    // The original may have expired, or its broker may be offline.
    let lookup = call.user_client().admin.message(Some(&origin), MessageId::of(id));
    let found = match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await {
        Ok(Err(error)) if error.kind() == ErrorKind::NotFound || error.is_retryable() => None,
        Ok(found) => Some(found?),
        Err(_) => None,
    };
    let queue = match &found {
        Some(record) => record.queue().clone(),
        None => any_online_queue(call, &origin).await?,
    };
    let own =
        names::parse(header.properties()).filter(|(key, _)| !DELIVERY_PROPERTIES.contains(key));
    let add = |message, (key, value)| names::add(message, key, value);
    let message = own.fold(header.single_message(call, &queue)?, add);
    // The offset of another message would mislead an operator who looks for the original.
    let offset = found.as_ref().filter(|it| it.body() == message.body()).map(|it| it.offset());
    let (attempts, max) = header.reconsume_times_and_max()?;
    // An orderly consumer gives up at its limit, and its clients 4.x count one attempt less. As in
    // RocketMQ, a group with locks is orderly. Brokers know the locks that other gateways took.
    let is_dead = if attempts == max || max == i32::MAX {
        (!call.rocketmq.queue_locks.locked_queues(group).is_empty()).then_some(true)
    } else {
        Some(attempts > max)
    };
    let level = property(names::DELAY).and_then(|level| level.parse().ok()).unwrap_or(0);
    let copy = (&message, u32::try_from(attempts).unwrap_or(0));
    let options = Return { pause: level_backoff(call, level), is_dead, error: SEND_BACK_REASON };
    call.consumer(group).external_member.return_copy(copy, (&queue, offset), options).await?;
    let storing = call.storing_broker(queue.host()).await?;
    let id = offset_message_id(
        storing.host,
        found.map_or(0, |record| record.stored_id().number(storing.shard_count)),
    );
    let fields =
        HeaderFields::default().with("msgId", id).with("queueId", 0).with("queueOffset", 0);
    Ok(fields.into())
}

/// A queue of a topic at a broker that is online.
async fn any_online_queue(
    call: &RemotingCall,
    topic: &str,
) -> Result<ringmq::Queue, RemotingError> {
    // The cached route needs no name server, but has only writable queues.
    let mut cached = call.user_client().any_type_producer.queues(topic).await?;
    let target = call.target_broker().await.ok();
    cached.sort_by_key(|queue| Some(&queue.broker) != target.as_ref());
    if let Some(queue) = cached.into_iter().next() {
        return Ok(queue);
    }
    let route = ringmq::gateway::by_name(&call.user_client().admin.route(topic).await?);
    let master = route.brokers.iter().find(|on| on.broker_id == 0 && on.read_queues > 0);
    let text = || format!("no broker of topic {topic} is online");
    let master =
        master.ok_or_else(|| RemotingError::new(response::SERVICE_NOT_AVAILABLE, text()))?;
    Ok(queue(topic, &master.broker, 0))
}
