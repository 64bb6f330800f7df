//! Messages for consumers, with long polls.

use super::offsets::{follow_topic, may_be_absent, queue_of};
use super::{Answer, Answered, Call, Refusal};
use crate::clients::{BROADCASTING, Line};
use crate::codec::codes::answer;
use crate::codec::fields::Fields;
use crate::filters::filter;
use ringmq::gateway::Fetched;
use ringmq::{ErrorKind, Filter, Pulled, Queue, Record};
use ringmq_gateway_base::drops::Protocol;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Flags of a pull: commit the offset that it names, wait for messages, and the filter is in the
/// request.
const COMMIT: u32 = 1;
const WAIT: u32 = 2;
const FILTER: u32 = 4;
/// How often a topic is looked for that does not exist yet.
const ABSENT_PAUSE: Duration = Duration::from_millis(500);

pub(super) async fn messages(call: &Call) -> Answered {
    let (fields, rocketmq) = (&call.header.fields, &call.rocketmq);
    let group = fields.text("consumerGroup")?;
    let queue = queue_of(call).await?;
    let flags: u32 = fields.number_or("sysFlag", 0)?;
    let offset: i64 = fields.number("queueOffset")?;
    let offset = offset.max(0) as u64;
    let max: usize = fields.number_or("maxMsgNums", 32)?;
    let wait_ms =
        if flags & WAIT == 0 { 0 } else { fields.number_or("suspendTimeoutMillis", 0)? };
    let wait = Duration::from_millis(wait_ms).min(rocketmq.config.poll_max);
    let filter = wanted(call, group, &queue, flags)?;
    let consumer = call.consumer(group);
    // The topic was deleted and created again: all of its messages are new.
    let begins_again = async || {
        let is_new = follow_topic(call, &consumer, &queue).await && offset > 0;
        is_new.then(|| answered(answer::PULL_OFFSET_MOVED, 0, (0, 0)))
    };
    if let Some(moved) = begins_again().await {
        return Ok(moved);
    }
    if flags & COMMIT != 0 {
        let committed: i64 = fields.number_or("commitOffset", 0)?;
        rocketmq.commit_soon(&consumer, &queue, committed.max(0) as u64);
    }
    if rocketmq.is_fenced(group, &queue) {
        // Fails while a member owns the queue.
        let committed = consumer.access.committed(&queue).await?.unwrap_or(offset);
        rocketmq.unfence(group, &queue);
        if committed > offset {
            return Ok(answered(answer::PULL_OFFSET_MOVED, committed, (0, 0)));
        }
    }
    // Messages are not read for a client that does not take those it has.
    let is_slow = || call.link.waiting_bytes() > rocketmq.config.answer_bytes_max;
    call.link.until_taken(rocketmq.config.answer_bytes_max).await;
    rocketmq.begin(&consumer, &queue, offset).await;
    let deadline = Instant::now() + wait;
    let mut is_broadcasting = false;
    let broadcasts =
        || rocketmq.clients.way(group).is_some_and(|way| way.message_model == BROADCASTING);
    let pulled = loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let pulling = async {
            let (queue, filter, max) = (&queue, &filter, max.max(1));
            if is_broadcasting {
                consumer.access.pull(queue, filter, offset, max, left).await.map(Fetched::Records)
            } else {
                consumer.foreign.pull((queue, filter), offset, max, left).await
            }
        };
        let pulled = tokio::select! {
            biased;
            moved = rocketmq.resets.next(group, &queue) => {
                return Ok(answered(answer::PULL_OFFSET_MOVED, moved, (0, 0)));
            }
            pulled = pulling => pulled,
        };
        match pulled {
            // Such a consumer keeps its own offsets, and reads whoever owns the queue.
            Ok(Fetched::Reset(_)) if broadcasts() => is_broadcasting = true,
            Ok(Fetched::Reset(moved)) => {
                rocketmq.resets.void(group, &queue);
                return Ok(answered(answer::PULL_OFFSET_MOVED, moved, (0, 0)));
            }
            Err(error) if error.kind() == ErrorKind::Fenced && !is_broadcasting => {
                is_broadcasting = broadcasts();
                if !is_broadcasting {
                    rocketmq.fence(group, &queue);
                    return Err(error.into());
                }
            }
            Err(error) if error.kind() == ErrorKind::NotFound && may_be_absent(&queue) => {
                if left.is_zero() {
                    return Ok(answered(answer::PULL_NOT_FOUND, offset, (0, 0)));
                }
                tokio::time::sleep(ABSENT_PAUSE.min(left)).await;
            }
            Err(error) => {
                let range = error.readable_offsets().unwrap_or_default();
                let next =
                    rocketmq.figures.drops.skip_corrupt(Protocol::Remoting, &queue, error)?;
                return Ok(answered(answer::PULL_RETRY_IMMEDIATELY, next, range));
            }
            Ok(Fetched::Records(pulled)) => break pulled,
        }
    };
    if let Some(moved) = begins_again().await {
        return Ok(moved);
    }
    let Pulled { records, next_offset, min_offset, max_offset, .. } = pulled;
    let range = (min_offset, max_offset);
    if records.is_empty() {
        let code = match next_offset {
            next if next < offset => answer::PULL_OFFSET_MOVED,
            next if next > offset => answer::PULL_RETRY_IMMEDIATELY,
            _ => answer::PULL_NOT_FOUND,
        };
        return Ok(answered(code, next_offset, range));
    }
    if is_slow() {
        // Many polls ended at once. The client asks for these messages again.
        return Ok(answered(answer::PULL_RETRY_IMMEDIATELY, offset, range));
    }
    let (mut body, all) = (Vec::new(), records.iter().map(|record| (record, "")));
    let taken = call.append_records(&mut body, &all.collect::<Vec<_>>()).await?;
    let next_offset = records.get(taken).map_or(next_offset, Record::offset);
    Ok(Answer { body: body.into(), ..answered(answer::SUCCESS, next_offset, range) })
}

/// The filter of the request, or the one that the group's consumers named in their heartbeats.
fn wanted(call: &Call, group: &str, queue: &Queue, flags: u32) -> Result<Filter, Refusal> {
    let fields = &call.header.fields;
    if flags & FILTER != 0
        && let Some(expression) = fields.get("subscription")
    {
        return Ok(filter(fields.get("expressionType"), expression));
    }
    let (line, topic) = (Line::Remoting(Arc::clone(&call.link)), &*queue.topic);
    let version = fields.number_or("subVersion", 0)?;
    match call.rocketmq.clients.filter(&line, (group, topic), version) {
        Some((filter, known)) if known >= version => Ok(filter),
        // The old filter would skip messages that the consumer wants.
        Some(_) => {
            let text = "the consumer's subscription is newer than its last heartbeat";
            Err(Refusal::new(answer::SUBSCRIPTION_NOT_LATEST, text))
        }
        None => {
            let text = format!("no consumer of group {group} has subscribed to topic {topic}");
            Err(Refusal::new(answer::SUBSCRIPTION_NOT_EXIST, text))
        }
    }
}

/// Clients need all of these fields, whatever the code is.
fn answered(code: i32, next: u64, (min, max): (u64, u64)) -> Answer {
    let fields = Fields::default()
        .with("suggestWhichBrokerId", 0)
        .with("nextBeginOffset", next)
        .with("minOffset", min)
        .with("maxOffset", max);
    Answer { code, fields, ..Answer::default() }
}
