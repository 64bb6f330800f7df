//! Pull requests, with long polling.

use super::offsets::{detect_recreated_topic, is_retry_queue, requested_queue};
use super::{HandlerResult, RemotingCall, RemotingError, RemotingResponse};
use crate::clients::{BROADCASTING, ClientChannel, PULL_CONSUMER};
use crate::codec::codes::response;
use crate::codec::fields::HeaderFields;
use crate::filters::from_expression;
use ringmq::gateway::Fetched;
use ringmq::{ErrorKind, Filter, Pulled, Queue, Record};
use ringmq_gateway_base::drops::Protocol;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Flags of a pull: commit the offset that it names, wait for messages, and the filter is in the
/// request.
const COMMIT_FLAG: u32 = 1;
const SUSPEND_FLAG: u32 = 2;
const SUBSCRIPTION_FLAG: u32 = 4;
/// How often a pull checks for a retry topic that does not exist yet.
const ABSENT_TOPIC_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the response waits if a queue is withheld until its parent is consumed.
const WITHHELD_BACKOFF: Duration = Duration::from_millis(500);

pub(super) async fn handle_pull(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let rocketmq = &call.rocketmq;
    let group = fields.required("consumerGroup")?;
    let queue = requested_queue(call).await?;
    let flags: u32 = fields.number_or("sysFlag", 0)?;
    let offset: i64 = fields.number("queueOffset")?;
    let offset = offset.max(0) as u64;
    let max: usize = fields.number_or("maxMsgNums", 32)?;
    let wait_ms =
        if flags & SUSPEND_FLAG == 0 { 0 } else { fields.number_or("suspendTimeoutMillis", 0)? };
    let wait = Duration::from_millis(wait_ms).min(rocketmq.config.poll_max);
    let filter = resolve_filter(call, group, &queue, flags)?;
    let consumer = call.consumer(group);
    // The topic was deleted and created again: all of its messages are new.
    let reset_if_recreated = async || {
        let is_new = detect_recreated_topic(call, &consumer, &queue).await && offset > 0;
        is_new.then(|| pull_response(response::PULL_OFFSET_MOVED, 0, 0..0))
    };
    if let Some(moved) = reset_if_recreated().await {
        return Ok(moved);
    }
    if flags & COMMIT_FLAG != 0 {
        let committed: i64 = fields.number_or("commitOffset", 0)?;
        rocketmq.schedule_commit(&consumer, &queue, committed.max(0) as u64);
    }
    if rocketmq.is_owned_by_other_member(group, &queue) {
        // Fails while another member owns the queue.
        let committed = consumer.access.committed(&queue).await?.unwrap_or(offset);
        rocketmq.clear_owned_by_other_member(group, &queue);
        if committed > offset {
            return Ok(pull_response(response::PULL_OFFSET_MOVED, committed, 0..0));
        }
    }
    // Backpressure: nothing is fetched for a client that does not read its responses.
    let is_slow = || call.connection.unsent_bytes() > rocketmq.config.answer_bytes_max;
    call.connection.wait_for_drain(rocketmq.config.answer_bytes_max).await;
    rocketmq.commit_start_offset(&consumer, &queue, offset).await;
    let deadline = Instant::now() + wait;
    let mut is_broadcasting = false;
    let broadcasts = || {
        rocketmq.clients.consume_mode(group).is_some_and(|mode| mode.message_model == BROADCASTING)
    };
    // Only a push consumer continues where its group stands: the others can seek.
    let mode = rocketmq.clients.consume_mode(group);
    let is_push =
        mode.is_some_and(|it| it.consume_type != PULL_CONSUMER && it.message_model != BROADCASTING);
    let member = consumer.external_member.clone().skipping_finished(is_push);
    let pulled = loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let max = max.max(1);
        let pulled = if is_broadcasting {
            consumer.access.pull(&queue, &filter, offset, max, left).await.map(Fetched::Records)
        } else {
            member.pull((&queue, &filter), offset, max, left).await
        };
        match pulled {
            // A broadcasting consumer keeps its own offsets, and reads regardless of who owns the
            // queue.
            Ok(Fetched::Reset(_)) if broadcasts() => is_broadcasting = true,
            Ok(Fetched::Reset(moved)) => {
                rocketmq.pending_commits.void_commits(group, &queue);
                return Ok(pull_response(response::PULL_OFFSET_MOVED, moved, 0..0));
            }
            Err(error) if error.kind() == ErrorKind::Fenced && !is_broadcasting => {
                is_broadcasting = broadcasts();
                if !is_broadcasting {
                    rocketmq.mark_owned_by_other_member(group, &queue);
                    return Err(error.into());
                }
            }
            Err(error) if error.kind() == ErrorKind::NotFound && is_retry_queue(&queue) => {
                if left.is_zero() {
                    return Ok(pull_response(response::PULL_NOT_FOUND, offset, 0..0));
                }
                tokio::time::sleep(ABSENT_TOPIC_POLL_INTERVAL.min(left)).await;
            }
            Err(error) => {
                let range = error.readable_offsets().map_or(0..0, |(min, max)| min..max);
                let next =
                    rocketmq.metrics.drops.skip_corrupt(Protocol::Remoting, &queue, error)?;
                return Ok(pull_response(response::PULL_RETRY_IMMEDIATELY, next, range));
            }
            Ok(Fetched::Records(pulled)) => break pulled,
        }
    };
    if let Some(moved) = reset_if_recreated().await {
        return Ok(moved);
    }
    let Pulled { records, next_offset, min_offset, max_offset, .. } = pulled;
    let range = min_offset..max_offset;
    if offset <= min_offset && offset < next_offset && !broadcasts() {
        let mode = rocketmq.clients.consume_mode(group);
        let always_commits = mode.is_some_and(|mode| mode.consume_type != PULL_CONSUMER);
        if !consumer.external_member.may_begin_queue(&queue, always_commits).await {
            tokio::time::sleep(WITHHELD_BACKOFF).await;
            // With `PULL_NOT_FOUND`, an application would take the queue for empty.
            return Ok(pull_response(response::PULL_RETRY_IMMEDIATELY, offset, range));
        }
    }
    if records.is_empty() {
        let code = match next_offset {
            next if next < offset => response::PULL_OFFSET_MOVED,
            next if next > offset => response::PULL_RETRY_IMMEDIATELY,
            _ => response::PULL_NOT_FOUND,
        };
        return Ok(pull_response(code, next_offset, range));
    }
    if is_slow() {
        // Many polls ended at once. The client asks for these messages again.
        return Ok(pull_response(response::PULL_RETRY_IMMEDIATELY, offset, range));
    }
    let mut body = Vec::new();
    let all = records.iter().map(|record| (record, ""));
    let appended = call.append_records_until_full(&mut body, &all.collect::<Vec<_>>()).await?;
    let next_offset = records.get(appended).map_or(next_offset, Record::offset);
    Ok(RemotingResponse {
        body: body.into(),
        ..pull_response(response::SUCCESS, next_offset, range)
    })
}

/// The filter of the request, or the one that the group's consumers named in their heartbeats.
fn resolve_filter(
    call: &RemotingCall,
    group: &str,
    queue: &Queue,
    flags: u32,
) -> Result<Filter, RemotingError> {
    let fields = &call.header.fields;
    if flags & SUBSCRIPTION_FLAG != 0
        && let Some(expression) = fields.get("subscription")
    {
        return Ok(from_expression(fields.get("expressionType"), expression));
    }
    let channel = ClientChannel::Remoting(Arc::clone(&call.connection));
    let topic = &*queue.topic;
    let version = fields.number_or("subVersion", 0)?;
    match call.rocketmq.clients.pull_filter(&channel, group, topic, version) {
        Some((filter, known)) if known >= version => Ok(filter),
        // The old filter would skip messages that the consumer wants.
        Some(_) => {
            let text = "the consumer's subscription is newer than its last heartbeat";
            Err(RemotingError::new(response::SUBSCRIPTION_NOT_LATEST, text))
        }
        None => {
            let text = format!("no consumer of group {group} has subscribed to topic {topic}");
            Err(RemotingError::new(response::SUBSCRIPTION_NOT_EXIST, text))
        }
    }
}

/// Clients need all of these fields, whatever the code is.
fn pull_response(code: i32, next: u64, readable: Range<u64>) -> RemotingResponse {
    let fields = HeaderFields::default()
        .with("suggestWhichBrokerId", 0)
        .with("nextBeginOffset", next)
        .with("minOffset", readable.start)
        .with("maxOffset", readable.end);
    RemotingResponse { code, fields, ..RemotingResponse::default() }
}
