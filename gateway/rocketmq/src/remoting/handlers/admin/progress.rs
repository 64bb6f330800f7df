//! How far groups are, and moving them.

use super::super::{Answer, Answered, Call, Refusal};
use super::rates;
use super::topics::named;
use crate::codec::codes::answer;
use crate::codec::tables::by_queue;
use crate::queue;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use ringmq::{ErrorKind, Queue, QueuePosition, QueueStats, ResetTo};
use ringmq_gateway_base::time::unix_ms;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Groups or queues that are looked at at the same time.
const LOOKS: usize = 16;

/// How far a group is on the broker that is asked: in one topic, or in all that it consumes.
pub(super) async fn look(
    call: &Call,
    group: &str,
    topic: Option<&str>,
) -> Result<Vec<QueuePosition>, Refusal> {
    let (mut all, broker) = (look_with_moved(call, group, topic).await?, call.broker().await?);
    all.retain(|progress| progress.queue.broker == broker);
    Ok(all)
}

/// The same with the queues that have moved to this broker. Tools ask about a group on the brokers of its retry
/// topic, among which a retired one is not, and merge the responses by queue.
async fn look_with_moved(
    call: &Call,
    group: &str,
    topic: Option<&str>,
) -> Result<Vec<QueuePosition>, Refusal> {
    let (admin, broker) = (&call.agent().admin, call.broker().await?);
    let mut all = match admin.positions(group, topic).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        progress => progress?,
    };
    if topic.is_none() {
        // Clients that have committed nothing yet.
        for topic in call.rocketmq.clients.topics(group) {
            if !all.iter().any(|known| *known.queue.topic == *topic) {
                all.extend(admin.positions(group, Some(&topic)).await?);
            }
        }
    }
    all.retain(|it| it.queue.broker == broker || *it.queue.host() == broker);
    Ok(all)
}

/// When the message was stored that the group consumed last in a queue, in ms; 0: unknown.
async fn last_consumed(call: &Call, progress: &QueuePosition) -> i64 {
    if progress.next_offset <= progress.min_offset {
        return 0;
    }
    let last = call.agent().admin.pull(&progress.queue, progress.next_offset - 1, 1).await;
    // The figures are worth having without it.
    let last = last.ok().and_then(|pulled| pulled.records.into_iter().next());
    last.map_or(0, |record| unix_ms(record.stored_at()))
}

/// The figures of some queues as tools read them, and the sum of what is not consumed.
async fn stats(
    call: &Call,
    progress: &[QueuePosition],
    unread: &[QueueStats],
    rate: f64,
) -> (String, u64) {
    let rows = progress.iter().map(async |one| {
        let row = json!({
            "brokerOffset": one.max_offset,
            "consumerOffset": one.next_offset,
            "lastTimestamp": last_consumed(call, one).await,
            "pullOffset": one.delivered_offset,
        });
        (&one.queue, row)
    });
    let rows: Vec<_> = rows.collect();
    let mut rows: Vec<(&Queue, Value)> = stream::iter(rows).buffered(LOOKS).collect().await;
    rows.extend(unread.iter().map(|it| {
        let row = json!({
            "brokerOffset": it.max_offset, "consumerOffset": 0, "lastTimestamp": 0, "pullOffset": 0,
        });
        (&it.queue, row)
    }));
    let behind = progress.iter().map(|one| one.max_offset.saturating_sub(one.next_offset)).sum();
    (format!("{{\"consumeTps\":{rate:.2},\"offsetTable\":{}}}", by_queue(rows)), behind)
}

pub(super) async fn of_group(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let (group, topic) =
        (fields.text("consumerGroup")?, fields.get("topic").filter(|topic| !topic.is_empty()));
    let broker = call.broker().await?;
    let listed = fields.get("topicList").unwrap_or_default().split(';');
    let mut topics: BTreeSet<Option<&str>> = listed.filter(|it| !it.is_empty()).map(Some).collect();
    if topics.is_empty() {
        topics.insert(topic);
    }
    let mut progress = Vec::new();
    let mut unread = Vec::new();
    for topic in topics {
        let found = look_with_moved(call, group, topic).await?;
        // The group has never run here. Tools take an empty table for an error.
        if let Some(topic) = topic.filter(|_| found.is_empty()) {
            match call.agent().admin.topic_stats(topic).await {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                queues => unread.extend(queues?),
            }
        }
        progress.extend(found);
    }
    unread.retain(|it| *it.queue.host() == broker);
    // Tools add up the rates.
    let hosted = Vec::from_iter(progress.iter().filter(|it| *it.queue.host() == broker).cloned());
    let rate = rates::consumed(call, (group, topic), &hosted).await?.tps;
    Ok(stats(call, &progress, &unread, rate).await.0.into())
}

/// All groups on the broker that is asked.
pub(super) async fn of_broker(call: &Call) -> Answered {
    let (mut all, mut behind) = (Vec::new(), 0);
    for group in call.agent().admin.groups("").await? {
        let mut topics: BTreeMap<Arc<str>, Vec<QueuePosition>> = BTreeMap::new();
        for one in look(call, &group, None).await? {
            topics.entry(Arc::clone(&one.queue.topic)).or_default().push(one);
        }
        let mut tables = Vec::new();
        for progress in topics.values() {
            let (table, more) = stats(call, progress, &[], 0.0).await;
            tables.push(table);
            behind += more;
        }
        if !tables.is_empty() {
            all.push(format!("{{{}:[{}]}}", Value::from(group), tables.join(",")));
        }
    }
    let broker = call.place(&call.broker().await?).await?.host;
    let all = all.join(",");
    let body = format!(
        "{{\"brokerAddr\":\"{broker}\",\"consumeStatsList\":[{all}],\"totalDiff\":{behind}}}"
    );
    Ok(body.into())
}

/// When the messages of a topic were stored, and how far behind a group is in time.
pub(super) async fn time_span(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let (group, topic) = (fields.text("group")?, fields.text("topic")?);
    let admin = &call.agent().admin;
    let stats = admin.topic_stats(topic).await?;
    let stored_at = async |queue: &Queue, offset: u64| -> Result<i64, Refusal> {
        let pulled = admin.pull(queue, offset, 1).await?;
        Ok(pulled.records.first().map_or(-1, |record| unix_ms(record.stored_at())))
    };
    let mut spans = Vec::new();
    for one in look(call, group, Some(topic)).await? {
        let last = stats.iter().find(|stats| stats.queue == one.queue);
        let last = last.and_then(|stats| stats.last_stored_at).map_or(-1, unix_ms);
        let is_behind = one.next_offset < one.max_offset;
        let next = if is_behind { stored_at(&one.queue, one.next_offset).await? } else { -1 };
        let delay = if next < 0 { 0 } else { (unix_ms(SystemTime::now()) - next).max(0) };
        spans.push(json!({
            "consumeTimeStamp": last_consumed(call, &one).await,
            "delayTime": delay,
            "maxTimeStamp": last,
            "messageQueue": crate::codec::tables::queue(&one.queue),
            "minTimeStamp": stored_at(&one.queue, one.min_offset).await?,
        }));
    }
    Ok(json!({ "consumeTimeSpanSet": spans }).into())
}

/// The groups that consume a topic.
pub(super) async fn groups_of_topic(call: &Call) -> Answered {
    let (topic, admin) = (call.header.fields.text("topic")?, &call.agent().admin);
    let consumes = async |group: String| -> Result<Option<String>, Refusal> {
        if call.rocketmq.clients.topics(&group).contains(topic) {
            return Ok(Some(group));
        }
        match admin.positions(&group, Some(topic)).await {
            // It was deleted meanwhile.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            progress => Ok(progress?.iter().any(|one| one.has_consumed).then_some(group)),
        }
    };
    let groups: Vec<_> = admin.groups("").await?.into_iter().map(consumes).collect();
    let groups = stream::iter(groups).buffered(LOOKS);
    let groups: Vec<Option<String>> = groups.try_collect().await?;
    let groups: Vec<String> = groups.into_iter().flatten().collect();
    Ok(json!({ "groupList": groups }).into())
}

/// The topics that a group consumes.
pub(super) async fn topics_of_group(call: &Call) -> Answered {
    let progress = look_with_moved(call, call.header.fields.text("group")?, None).await?;
    let topics: BTreeSet<&str> = progress.iter().map(|one| &*one.queue.topic).collect();
    Ok(named(&topics.into_iter().map(str::to_owned).collect::<Vec<_>>()))
}

/// Moves a group in queues of the broker that is asked.
pub(super) async fn reset(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let (group, topic) = (fields.text("group")?, fields.text("topic")?);
    let only: i64 = fields.number_or("queueId", -1)?;
    let (offset, ms): (i64, i64) = (fields.number_or("offset", -1)?, fields.number("timestamp")?);
    let to = match (u64::try_from(offset), u64::try_from(ms)) {
        (Ok(offset), _) if only >= 0 => ResetTo::Offset(offset),
        (_, Ok(ms)) => ResetTo::Time(UNIX_EPOCH + Duration::from_millis(ms)),
        _ => ResetTo::Last,
    };
    let (admin, broker) = (&call.agent().admin, call.broker().await?);
    let route = ringmq::gateway::by_name(&admin.route(topic).await?);
    let master = route.brokers.iter().find(|one| one.broker_id == 0 && one.broker == broker);
    let queues = 0..master.map_or(0, |master| master.read_queues);
    let queues = queues.filter(|id| only < 0 || only == i64::from(*id));
    let queues: Vec<Queue> = queues.map(|id| queue(topic, &broker, id)).collect();
    if queues.is_empty() {
        let text = format!("topic {topic} has no such queue on {broker}");
        return Err(Refusal::invalid(text));
    }
    let reset = move_group(call, group, &queues, to).await?;
    Ok(format!("{{\"offsetTable\":{}}}", by_queue(reset.iter().map(|(queue, to)| (queue, to))))
        .into())
}

/// Moves a group in queues of one broker. Brokers tell its consumers; for one of 0.2.0, the gateway tells
/// those that are connected here.
async fn move_group(
    call: &Call,
    group: &str,
    queues: &[Queue],
    to: ResetTo,
) -> Result<Vec<(Queue, u64)>, Refusal> {
    let reset = call.agent().admin.reset_queues(group, queues, to).await.map_err(|error| {
        let is_unknown = error.kind() == ErrorKind::NotFound;
        let refusal = Refusal::from(error);
        if is_unknown { Refusal { code: answer::GROUP_NOT_EXIST, ..refusal } } else { refusal }
    })?;
    if let Some(first) = queues.first().filter(|_| call.rocketmq.clients.has_group(group))
        && !call.consumer(group).foreign.has_state_at(first).await?
    {
        call.rocketmq.resets.put(group, &reset);
    }
    Ok(reset)
}

/// Moves a group to where another one is.
pub(super) async fn copy(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let (from, to) = (fields.text("srcGroup")?, fields.text("destGroup")?);
    let topic = fields.get("topic").filter(|topic| !topic.is_empty());
    let mut source = look_with_moved(call, from, topic).await?;
    source.retain(|one| one.has_consumed);
    if let Some(first) = source.first()
        && look_with_moved(call, to, Some(&first.queue.topic)).await?.is_empty()
    {
        call.agent().admin.create_group(to).await?;
    }
    for one in &source {
        let queues = std::slice::from_ref(&one.queue);
        move_group(call, to, queues, ResetTo::Offset(one.next_offset)).await?;
    }
    Ok(Answer::default())
}
