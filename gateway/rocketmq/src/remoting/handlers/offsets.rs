//! Positions in queues, and those of groups.

use super::{Answered, Call, Refusal};
use crate::clients::FROM_FIRST;
use crate::codec::codes::answer;
use crate::codec::configs::NO_LITE_TOPICS;
use crate::codec::fields::Fields;
use crate::commits::Consumer;
use crate::queue;
use ringmq::{ErrorKind, Queue, SeekTo};
use ringmq_gateway_base::time::unix_ms;
use ringmq_schema::names::RETRY_PREFIX;
use std::time::{Duration, Instant, UNIX_EPOCH};

/// How long a question for a position waits for a member that gives the queue back. Clients give up
/// after 3 s.
const RETURN_WAIT: Duration = Duration::from_secs(1);
/// How often it looks.
const RETURN_PAUSE: Duration = Duration::from_millis(50);

/// The queue that a request names.
pub(super) async fn queue_of(call: &Call) -> Result<Queue, Refusal> {
    let fields = &call.header.fields;
    if fields.get("liteTopic").is_some_and(|name| !name.is_empty()) {
        return Err(Refusal::invalid(NO_LITE_TOPICS));
    }
    let topic = fields.text("topic")?;
    Ok(queue(topic, &call.broker().await?, fields.number("queueId")?))
}

/// A group's topic for messages that it consumes again, which may not exist yet. Clients know it
/// from the start.
pub(super) fn may_be_absent(queue: &Queue) -> bool {
    queue.topic.starts_with(RETRY_PREFIX)
}

/// Notes in which topic of that name the consumer continues. Returns whether its offset is of a deleted one.
pub(super) async fn follow_topic(call: &Call, consumer: &Consumer, queue: &Queue) -> bool {
    let topic = consumer.foreign.topic_id(queue).await;
    topic.is_some_and(|topic| call.link.consuming().follow(&consumer.group, queue, topic))
}

async fn find(call: &Call, to: SeekTo) -> Result<u64, Refusal> {
    let queue = queue_of(call).await?;
    match call.agent().admin.find_offset(&queue, to).await {
        Err(error) if error.kind() == ErrorKind::NotFound && may_be_absent(&queue) => Ok(0),
        found => Ok(found?),
    }
}

fn offset(offset: u64) -> Answered {
    Ok(Fields::default().with("offset", offset).into())
}

pub(super) async fn first(call: &Call) -> Answered {
    offset(find(call, SeekTo::First).await?)
}

pub(super) async fn last(call: &Call) -> Answered {
    offset(find(call, SeekTo::Last).await?)
}

pub(super) async fn at_time(call: &Call) -> Answered {
    let ms: i64 = call.header.fields.number("timestamp")?;
    let from = |ms: i64| SeekTo::Time(UNIX_EPOCH + Duration::from_millis(ms.max(0) as u64));
    let boundary = call.header.fields.get("boundaryType").unwrap_or_default();
    if !boundary.eq_ignore_ascii_case("upper") {
        return offset(find(call, from(ms)).await?);
    }
    // The last message that is not later. RocketMQ says 0 if there is none.
    let later = find(call, from(ms.saturating_add(1))).await?;
    offset(if later > find(call, SeekTo::First).await? { later - 1 } else { 0 })
}

pub(super) async fn first_stored_at(call: &Call) -> Answered {
    let queue = queue_of(call).await?;
    let admin = &call.agent().admin;
    let first = admin.find_offset(&queue, SeekTo::First).await?;
    let pulled = admin.pull(&queue, first, 1).await?;
    let stored = pulled.records.first().map_or(-1, |record| unix_ms(record.stored_at()));
    Ok(Fields::default().with("timestamp", stored).into())
}

/// The position of a group. If it has none, the client begins where its own settings say. But in a
/// young queue it reads everything, as with RocketMQ: who starts a consumer for the first time
/// after the first messages were sent gets them. So it does in a queue that is newer than the group.
pub(super) async fn committed(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let queue = queue_of(call).await?;
    let none = || {
        let text = "Not found, V3_0_6_SNAPSHOT maybe this group consumer boot first";
        Err(Refusal::new(answer::QUERY_NOT_FOUND, text))
    };
    let name = fields.text("consumerGroup")?;
    follow_topic(call, &call.consumer(name), &queue).await;
    match standing(call, name, &queue).await {
        Ok(Some(committed)) => return offset(committed),
        Ok(None) => call.rocketmq.begins(name, &queue),
        Err(error) if error.kind() == ErrorKind::NotFound && may_be_absent(&queue) => {
            return none();
        }
        Err(error) => return Err(error.into()),
    }
    if fields.get("setZeroIfNotFound").is_some_and(|text| text == "false") {
        return none();
    }
    let may_skip =
        call.rocketmq.clients.way(name).is_some_and(|way| way.consume_from != FROM_FIRST);
    // Also in a young queue: after a commit there, all other queues would count as new.
    let first = if may_skip && !may_be_absent(&queue) {
        call.consumer(name).foreign.begin(&queue).await
    } else {
        Ok(None)
    };
    if call.rocketmq.is_young(&queue).await? { offset(0) } else { first?.map_or_else(none, offset) }
}

/// The committed offset. If a member is about to give the queue back, this waits for it a moment: the
/// client would try again only much later.
async fn standing(call: &Call, group: &str, queue: &Queue) -> ringmq::Result<Option<u64>> {
    let begun = Instant::now();
    loop {
        let committed = call.rocketmq.committed(&call.consumer(group), queue).await;
        let is_owned = committed.as_ref().is_err_and(|error| error.kind() == ErrorKind::Fenced);
        let may_wait = begun.elapsed() < RETURN_WAIT && call.rocketmq.sharing.is_mixed(group);
        if !is_owned || !may_wait {
            return committed;
        }
        tokio::time::sleep(RETURN_PAUSE).await;
    }
}

pub(super) async fn commit(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let queue = queue_of(call).await?;
    let offset: i64 = fields.number("commitOffset")?;
    let group = fields.text("consumerGroup")?;
    let consumer = call.consumer(group);
    let topic = consumer.foreign.topic_id(&queue).await;
    if topic.is_some_and(|topic| call.link.consuming().is_outdated(group, &queue, topic)) {
        // It would skip messages of the new topic. The next pull tells the consumer.
        return Ok(Default::default());
    }
    match call.rocketmq.commit(&consumer, &queue, offset.max(0) as u64, call.arrived).await {
        Err(error) if error.kind() == ErrorKind::NotFound && may_be_absent(&queue) => {}
        committed => committed?,
    }
    Ok(Default::default())
}
