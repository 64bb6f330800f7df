//! Admin requests that show or reset the offsets of consumer groups.

use super::super::{HandlerResult, RemotingCall, RemotingError, RemotingResponse};
use super::rates;
use super::topics::topic_list_response;
use crate::codec::codes::response;
use crate::codec::queue_maps::format_queue_keyed_map;
use crate::queue;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use ringmq::{ErrorKind, Queue, QueuePosition, QueueStats, ResetTo};
use ringmq_gateway_base::time::unix_ms;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Maximum number of groups or queues that are queried concurrently.
const CONCURRENCY_MAX: usize = 16;

/// A group's positions on the target broker: in one topic, or in all that it consumes.
pub(super) async fn group_positions_on_broker(
    call: &RemotingCall,
    group: &str,
    topic: Option<&str>,
) -> Result<Vec<QueuePosition>, RemotingError> {
    let mut all = positions_with_moved_queues(call, group, topic).await?;
    let broker = call.target_broker().await?;
    all.retain(|progress| progress.queue.broker == broker);
    Ok(all)
}

/// Like [`group_positions_on_broker`], but with the queues that have moved to this broker. Tools ask about a
/// group on the brokers of its retry topic, which exclude retired ones, and merge the responses by
/// queue.
async fn positions_with_moved_queues(
    call: &RemotingCall,
    group: &str,
    topic: Option<&str>,
) -> Result<Vec<QueuePosition>, RemotingError> {
    let admin = &call.user_client().admin;
    let broker = call.target_broker().await?;
    let mut all = match admin.positions(group, topic).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        progress => progress?,
    };
    if topic.is_none() {
        // Adds subscribed topics in which the group has committed nothing yet.
        for topic in call.rocketmq.clients.subscribed_topics(group) {
            if !all.iter().any(|known| *known.queue.topic == *topic) {
                all.extend(admin.positions(group, Some(&topic)).await?);
            }
        }
    }
    all.retain(|it| it.queue.broker == broker || *it.queue.host() == broker);
    Ok(all)
}

/// When the message was stored that the group consumed last in a queue, in ms; 0: unknown.
async fn last_consumed_store_time_ms(call: &RemotingCall, progress: &QueuePosition) -> i64 {
    if progress.next_offset <= progress.min_offset {
        return 0;
    }
    let offset = progress.jumps.start_of_last(1, progress.min_offset..progress.next_offset);
    let last = call.user_client().admin.pull(&progress.queue, offset, 1).await;
    // The statistics are useful even without this timestamp.
    let last = last.ok().and_then(|pulled| pulled.records.into_iter().next());
    last.map_or(0, |record| unix_ms(record.stored_at()))
}

/// RocketMQ's `ConsumeStats` for some queues, and their total lag.
async fn consume_stats_json_and_lag(
    call: &RemotingCall,
    progress: &[QueuePosition],
    unread: &[QueueStats],
    rate: f64,
) -> (String, u64) {
    let rows = progress.iter().map(async |one| {
        let row = json!({
            "brokerOffset": one.max_offset,
            // RocketMQ's tools subtract the two, so a group that stands at a jump is shown after it.
            "consumerOffset": one.jumps.skip(one.next_offset),
            "lastTimestamp": last_consumed_store_time_ms(call, one).await,
            "pullOffset": one.jumps.skip(one.delivered_offset),
        });
        (&one.queue, row)
    });
    let rows: Vec<_> = rows.collect();
    let mut rows: Vec<(&Queue, Value)> =
        stream::iter(rows).buffered(CONCURRENCY_MAX).collect().await;
    rows.extend(unread.iter().map(|it| {
        let row = json!({
            "brokerOffset": it.max_offset, "consumerOffset": 0, "lastTimestamp": 0, "pullOffset": 0,
        });
        (&it.queue, row)
    }));
    let lag = progress.iter().map(QueuePosition::messages_ahead).sum();
    (format!("{{\"consumeTps\":{rate:.2},\"offsetTable\":{}}}", format_queue_keyed_map(rows)), lag)
}

pub(super) async fn group_consume_stats(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let group = fields.required("consumerGroup")?;
    let topic = fields.get("topic").filter(|topic| !topic.is_empty());
    let broker = call.target_broker().await?;
    let listed = fields.get("topicList").unwrap_or_default().split(';');
    let mut topics: BTreeSet<Option<&str>> = listed.filter(|it| !it.is_empty()).map(Some).collect();
    if topics.is_empty() {
        topics.insert(topic);
    }
    let mut progress = Vec::new();
    let mut unread = Vec::new();
    for topic in topics {
        let found = positions_with_moved_queues(call, group, topic).await?;
        // The group has never run here. Tools take an empty table for an error.
        if let Some(topic) = topic.filter(|_| found.is_empty()) {
            match call.user_client().admin.topic_stats(topic).await {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                queues => unread.extend(queues?),
            }
        }
        progress.extend(found);
    }
    unread.retain(|it| *it.queue.host() == broker);
    // Tools add up the rates.
    let hosted = Vec::from_iter(progress.iter().filter(|it| *it.queue.host() == broker).cloned());
    let rate = rates::consume_rate(call, group, topic, &hosted).await?.tps;
    Ok(consume_stats_json_and_lag(call, &progress, &unread, rate).await.0.into())
}

/// The consume statistics of all groups on the target broker.
pub(super) async fn broker_consume_stats(call: &RemotingCall) -> HandlerResult {
    let mut all = Vec::new();
    let mut lag = 0;
    for group in call.user_client().admin.groups("").await? {
        let mut topics: BTreeMap<Arc<str>, Vec<QueuePosition>> = BTreeMap::new();
        for one in group_positions_on_broker(call, &group, None).await? {
            topics.entry(Arc::clone(&one.queue.topic)).or_default().push(one);
        }
        let mut tables = Vec::new();
        for progress in topics.values() {
            let (table, more) = consume_stats_json_and_lag(call, progress, &[], 0.0).await;
            tables.push(table);
            lag += more;
        }
        if !tables.is_empty() {
            all.push(format!("{{{}:[{}]}}", Value::from(group), tables.join(",")));
        }
    }
    let broker = call.storing_broker(&call.target_broker().await?).await?.host;
    let all = all.join(",");
    let body =
        format!("{{\"brokerAddr\":\"{broker}\",\"consumeStatsList\":[{all}],\"totalDiff\":{lag}}}");
    Ok(body.into())
}

/// When the messages of a topic were stored, and how far behind a group is in time.
pub(super) async fn consume_time_span(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let group = fields.required("group")?;
    let topic = fields.required("topic")?;
    let admin = &call.user_client().admin;
    let stats = admin.topic_stats(topic).await?;
    let stored_at = async |queue: &Queue, offset: u64| -> Result<i64, RemotingError> {
        let pulled = admin.pull(queue, offset, 1).await?;
        Ok(pulled.records.first().map_or(-1, |record| unix_ms(record.stored_at())))
    };
    let mut spans = Vec::new();
    for one in group_positions_on_broker(call, group, Some(topic)).await? {
        let last = stats.iter().find(|stats| stats.queue == one.queue);
        let last = last.and_then(|stats| stats.last_stored_at).map_or(-1, unix_ms);
        let is_behind = one.messages_ahead() > 0;
        let next = if is_behind { stored_at(&one.queue, one.next_offset).await? } else { -1 };
        let delay = if next < 0 { 0 } else { (unix_ms(SystemTime::now()) - next).max(0) };
        spans.push(json!({
            "consumeTimeStamp": last_consumed_store_time_ms(call, &one).await,
            "delayTime": delay,
            "maxTimeStamp": last,
            "messageQueue": crate::codec::queue_maps::queue_json(&one.queue),
            "minTimeStamp": stored_at(&one.queue, one.min_offset).await?,
        }));
    }
    Ok(json!({ "consumeTimeSpanSet": spans }).into())
}

/// The groups that consume a topic.
pub(super) async fn groups_of_topic(call: &RemotingCall) -> HandlerResult {
    let topic = call.header.fields.required("topic")?;
    let admin = &call.user_client().admin;
    let consumes = async |group: String| -> Result<Option<String>, RemotingError> {
        if call.rocketmq.clients.subscribed_topics(&group).contains(topic) {
            return Ok(Some(group));
        }
        match admin.positions(&group, Some(topic)).await {
            // The group was deleted meanwhile.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            progress => Ok(progress?.iter().any(|one| one.has_consumed).then_some(group)),
        }
    };
    let groups: Vec<_> = admin.groups("").await?.into_iter().map(consumes).collect();
    let groups = stream::iter(groups).buffered(CONCURRENCY_MAX);
    let groups: Vec<Option<String>> = groups.try_collect().await?;
    let groups: Vec<String> = groups.into_iter().flatten().collect();
    Ok(json!({ "groupList": groups }).into())
}

/// The topics that a group consumes.
pub(super) async fn topics_of_group(call: &RemotingCall) -> HandlerResult {
    let progress =
        positions_with_moved_queues(call, call.header.fields.required("group")?, None).await?;
    let topics: BTreeSet<&str> = progress.iter().map(|one| &*one.queue.topic).collect();
    Ok(topic_list_response(&topics.into_iter().map(str::to_owned).collect::<Vec<_>>()))
}

/// Resets a group's offsets in queues of the target broker.
pub(super) async fn reset_offsets(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let group = fields.required("group")?;
    let topic = fields.required("topic")?;
    let only: i64 = fields.number_or("queueId", -1)?;
    let offset: i64 = fields.number_or("offset", -1)?;
    let ms: i64 = fields.number("timestamp")?;
    let to = match (u64::try_from(offset), u64::try_from(ms)) {
        (Ok(offset), _) if only >= 0 => ResetTo::Offset(offset),
        (_, Ok(ms)) => ResetTo::Time(UNIX_EPOCH + Duration::from_millis(ms)),
        _ => ResetTo::Last,
    };
    let admin = &call.user_client().admin;
    let broker = call.target_broker().await?;
    let route = ringmq::gateway::by_name(&admin.route(topic).await?);
    let master = route.brokers.iter().find(|one| one.broker_id == 0 && one.broker == broker);
    let queues = 0..master.map_or(0, |master| master.read_queues);
    let queues = queues.filter(|id| only < 0 || only == i64::from(*id));
    let queues: Vec<Queue> = queues.map(|id| queue(topic, &broker, id)).collect();
    if queues.is_empty() {
        let text = format!("topic {topic} has no such queue on {broker}");
        return Err(RemotingError::invalid(text));
    }
    let reset = reset_queues(call, group, &queues, to).await?;
    Ok(format!(
        "{{\"offsetTable\":{}}}",
        format_queue_keyed_map(reset.iter().map(|(queue, to)| (queue, to)))
    )
    .into())
}

/// Resets a group's offsets in queues of one broker. The broker tells its consumers.
async fn reset_queues(
    call: &RemotingCall,
    group: &str,
    queues: &[Queue],
    to: ResetTo,
) -> Result<Vec<(Queue, u64)>, RemotingError> {
    call.user_client().admin.reset_queues(group, queues, to).await.map_err(|error| {
        let is_unknown = error.kind() == ErrorKind::NotFound;
        let rejection = RemotingError::from(error);
        if is_unknown {
            RemotingError { code: response::GROUP_NOT_EXIST, ..rejection }
        } else {
            rejection
        }
    })
}

/// Copies the offsets of one group to another.
pub(super) async fn clone_offsets(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let from = fields.required("srcGroup")?;
    let to = fields.required("destGroup")?;
    let topic = fields.get("topic").filter(|topic| !topic.is_empty());
    let mut source = positions_with_moved_queues(call, from, topic).await?;
    source.retain(|one| one.has_consumed);
    if let Some(first) = source.first()
        && positions_with_moved_queues(call, to, Some(&first.queue.topic)).await?.is_empty()
    {
        call.user_client().admin.create_group(to).await?;
    }
    for one in &source {
        let queues = std::slice::from_ref(&one.queue);
        reset_queues(call, to, queues, ResetTo::Offset(one.next_offset)).await?;
    }
    Ok(RemotingResponse::default())
}
