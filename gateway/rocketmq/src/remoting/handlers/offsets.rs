//! Requests for queue offsets and consumer offsets.

use super::{HandlerResult, RemotingCall, RemotingError};
use crate::clients::{FROM_FIRST, FROM_TIMESTAMP};
use crate::codec::codes::response;
use crate::codec::configs::NO_LITE_TOPICS;
use crate::codec::fields::HeaderFields;
use crate::commits::GroupConsumer;
use crate::queue;
use ringmq::{ErrorKind, Queue, SeekTo};
use ringmq_gateway_base::time::unix_ms;
use ringmq_schema::names::RETRY_PREFIX;
use std::time::{Duration, Instant, UNIX_EPOCH};

/// How long an offset query waits for a native member to release the queue. Clients give up after 3
/// s.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the query checks for the release.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The queue that a request names.
pub(super) async fn requested_queue(call: &RemotingCall) -> Result<Queue, RemotingError> {
    let fields = &call.header.fields;
    if fields.get("liteTopic").is_some_and(|name| !name.is_empty()) {
        return Err(RemotingError::invalid(NO_LITE_TOPICS));
    }
    let topic = fields.required("topic")?;
    Ok(queue(topic, &call.target_broker().await?, fields.number("queueId")?))
}

/// Whether the queue is in a retry topic, which clients use before it exists.
pub(super) fn is_retry_queue(queue: &Queue) -> bool {
    queue.topic.starts_with(RETRY_PREFIX)
}

/// Records the current ID of the queue's topic. Returns whether the consumer's offset belongs to a
/// deleted topic of that name.
pub(super) async fn detect_recreated_topic(
    call: &RemotingCall,
    consumer: &GroupConsumer,
    queue: &Queue,
) -> bool {
    let topic = consumer.external_member.topic_id(queue).await;
    topic.is_some_and(|topic| {
        call.connection.consumer_state().update_topic_id(&consumer.group, queue, topic)
    })
}

async fn find_offset(call: &RemotingCall, to: SeekTo) -> Result<u64, RemotingError> {
    let queue = requested_queue(call).await?;
    match call.user_client().admin.find_offset(&queue, to).await {
        Err(error) if error.kind() == ErrorKind::NotFound && is_retry_queue(&queue) => Ok(0),
        found => Ok(found?),
    }
}

fn offset_response(offset: u64) -> HandlerResult {
    Ok(HeaderFields::default().with("offset", offset).into())
}

pub(super) async fn min_offset(call: &RemotingCall) -> HandlerResult {
    offset_response(find_offset(call, SeekTo::First).await?)
}

pub(super) async fn max_offset(call: &RemotingCall) -> HandlerResult {
    offset_response(find_offset(call, SeekTo::Last).await?)
}

pub(super) async fn offset_at_time(call: &RemotingCall) -> HandlerResult {
    let ms: i64 = call.header.fields.number("timestamp")?;
    let from = |ms: i64| SeekTo::Time(UNIX_EPOCH + Duration::from_millis(ms.max(0) as u64));
    let boundary = call.header.fields.get("boundaryType").unwrap_or_default();
    if !boundary.eq_ignore_ascii_case("upper") {
        return offset_response(find_offset(call, from(ms)).await?);
    }
    // The last message that is not later. RocketMQ says 0 if there is none.
    let later = find_offset(call, from(ms.saturating_add(1))).await?;
    offset_response(if later > find_offset(call, SeekTo::First).await? { later - 1 } else { 0 })
}

pub(super) async fn earliest_store_time(call: &RemotingCall) -> HandlerResult {
    let queue = requested_queue(call).await?;
    let admin = &call.user_client().admin;
    let first = admin.find_offset(&queue, SeekTo::First).await?;
    let pulled = admin.pull(&queue, first, 1).await?;
    let stored = pulled.records.first().map_or(-1, |record| unix_ms(record.stored_at()));
    Ok(HeaderFields::default().with("timestamp", stored).into())
}

/// A group's committed offset. Without one, the client starts where its own settings say, and its
/// last offset is the queue's end when the group was declared or first consumed. But it reads a
/// young queue from the start, as with RocketMQ, so that a first consumer gets the messages that
/// were sent before it started. The same holds for a queue that is newer than the group.
pub(super) async fn query_consumer_offset(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let queue = requested_queue(call).await?;
    let none = || {
        let text = "Not found, V3_0_6_SNAPSHOT maybe this group consumer boot first";
        Err(RemotingError::new(response::QUERY_NOT_FOUND, text))
    };
    let name = fields.required("consumerGroup")?;
    detect_recreated_topic(call, &call.consumer(name), &queue).await;
    match committed_offset_once_released(call, name, &queue).await {
        Ok(Some(committed)) => return offset_response(committed),
        Ok(None) => call.rocketmq.expect_start_offset(name, &queue),
        Err(error) if error.kind() == ErrorKind::NotFound && is_retry_queue(&queue) => {
            return none();
        }
        Err(error) => return Err(error.into()),
    }
    if fields.get("setZeroIfNotFound").is_some_and(|text| text == "false") {
        return none();
    }
    let from = call.rocketmq.clients.consume_mode(name).map(|mode| mode.consume_from);
    let may_skip = from.as_ref().is_some_and(|from| from != FROM_FIRST);
    // Also in a young queue: after a commit there, all other queues would count as new.
    let earlier = if may_skip && !is_retry_queue(&queue) {
        call.consumer(name).external_member.begin(&queue).await.map(Some)
    } else {
        Ok(None)
    };
    if call.rocketmq.new_group_reads_whole_queue(&queue).await? {
        offset_response(0)
    } else {
        let is_by_time = from.is_some_and(|from| from == FROM_TIMESTAMP);
        let earlier = earlier?.filter(|offsets| offsets.is_empty() || !is_by_time);
        earlier.map_or_else(none, |offsets| offset_response(offsets.end))
    }
}

/// The committed offset. If a native member is about to release the queue, this waits for it a
/// moment: the client would try again only much later.
async fn committed_offset_once_released(
    call: &RemotingCall,
    group: &str,
    queue: &Queue,
) -> ringmq::Result<Option<u64>> {
    let started = Instant::now();
    loop {
        let committed =
            call.rocketmq.committed_offset_for_resume(&call.consumer(group), queue).await;
        let is_owned = committed.as_ref().is_err_and(|error| error.kind() == ErrorKind::Fenced);
        let may_wait = started.elapsed() < RELEASE_TIMEOUT
            && call.rocketmq.membership.has_native_members(group);
        if !is_owned || !may_wait {
            return committed;
        }
        tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
    }
}

pub(super) async fn commit(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let queue = requested_queue(call).await?;
    let offset: i64 = fields.number("commitOffset")?;
    let group = fields.required("consumerGroup")?;
    let consumer = call.consumer(group);
    let topic = consumer.external_member.topic_id(&queue).await;
    if topic.is_some_and(|topic| {
        call.connection.consumer_state().is_offset_of_deleted_topic(group, &queue, topic)
    }) {
        // This commit would skip messages of the new topic. The next pull tells the consumer.
        return Ok(Default::default());
    }
    match call.rocketmq.commit(&consumer, &queue, offset.max(0) as u64, call.arrived).await {
        Err(error) if error.kind() == ErrorKind::NotFound && is_retry_queue(&queue) => {}
        committed => committed?,
    }
    Ok(Default::default())
}
