//! Lists the progress of groups in the shard's queues. A page about all groups needs one request
//! for each shard, not one for each group.
//!
//! Invariant: one request examines a bounded number of queues, whatever the number of groups.

use crate::attempts::DeliveryAttemptCounts;
use crate::context::ShardContext;
use crate::groups::admin::find_group;
use crate::groups::backlog::{GroupQueueKey, QueueBacklog, queue_keys_of};
use crate::groups::lag::LagTracker;
use crate::interface::Outbox;
use crate::peer::QueueId;
use crate::request::{ReplyTo, RequestResult, parse_table, request_error};
use ringmq_access::AclResource;
use ringmq_schema::admin::{
    GroupProgress, GroupProgressArgs, ListProgress, ListProgressAnswer, ListProgressAnswerArgs,
    ProgressPlace, QueueProgress,
};
use ringmq_schema::error::Status;

/// Maximum number of queues in a response: about 300 µs.
const QUEUES_MAX: usize = 2000;

/// Stands for a group that only other brokers have. It has no records here.
const UNKNOWN_GROUP: u32 = u32::MAX;

/// A group's progress in the queues of one topic.
struct GroupTopicProgress {
    group: u32,
    topic: u32,
    names: (String, String),
    queues: Vec<QueueProgress>,
    ordered_attempts: Vec<u16>,
    attempts: DeliveryAttemptCounts,
    is_blocked: bool,
}

pub(crate) fn list_progress(
    cx: &mut ShardContext,
    lags: &LagTracker,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<ListProgress<'_>>(table)?;
    let only = match request.group().map(|name| find_group(cx, name)) {
        Some(Err(_)) if request.topic().is_some() => Some(UNKNOWN_GROUP),
        found => found.transpose()?.map(|group| group.id),
    };
    // No topic has the id 0, so this comes before all queues of the group.
    let begin = (only.unwrap_or(0), QueueId { topic: 0, queue: 0 });
    let after = request.after().map_or(begin, |place| {
        (place.group(), QueueId { topic: place.topic(), queue: place.queue() })
    });
    // Take one more than fits in a response, to know whether there is another page.
    let keys: Vec<GroupQueueKey> = match only.zip(request.topic()) {
        Some((group, name)) => {
            let topic = cx.state.registry.topic_named(name).ok_or_else(|| {
                let text = format!("there is no topic {name} on broker {}", cx.config.broker);
                request_error(Status::UnknownTopic, text)
            })?;
            let all = queue_keys_of(cx, (group, topic.id)).into_iter();
            all.filter(|key| *key > after).take(QUEUES_MAX + 1).collect()
        }
        None => {
            let all = lags.backlogs.group_queues_after(cx, after).take(QUEUES_MAX + 1);
            all.take_while(|(group, _)| only.is_none_or(|only| only == *group)).collect()
        }
    };
    let last = keys.get(QUEUES_MAX - 1).copied().filter(|_| keys.len() > QUEUES_MAX);
    let mut parts: Vec<GroupTopicProgress> = Vec::new();
    for (group, queue) in keys.into_iter().take(QUEUES_MAX) {
        let Some(found) = progress_of(cx, lags, (group, queue)) else { continue };
        let ordered_attempts = ordered_attempts_at(cx, (group, queue), found.committed());
        match parts.last_mut() {
            Some(part) if (part.group, part.topic) == (group, queue.topic) => {
                part.queues.push(found);
                part.ordered_attempts.push(ordered_attempts);
                part.is_blocked |= cx.is_blocked_by_unmatched(group, queue);
            }
            _ => {
                let registry = &cx.state.registry;
                let name = registry
                    .group(group)
                    .map(|found_group| found_group.name.as_str())
                    .or(request.group());
                let (Some(name), Some(topic)) = (name, registry.topic(queue.topic)) else {
                    continue;
                };
                if !cx.may_list(AclResource::Group(name)) {
                    continue;
                }
                let names = (name.to_owned(), topic.settings.name.clone());
                let attempts = cx.attempts.recent_counts(group, queue.topic, cx.now.mono_us);
                parts.push(GroupTopicProgress {
                    group,
                    topic: queue.topic,
                    names,
                    attempts,
                    queues: vec![found],
                    ordered_attempts: vec![ordered_attempts],
                    is_blocked: cx.is_blocked_by_unmatched(group, queue),
                });
            }
        }
    }
    let next = last.map(|(group, queue)| ProgressPlace::new(group, queue.topic, queue.queue));
    let naming = |part: &GroupTopicProgress| {
        cx.state.registry.queue_places(part.topic, part.queues.iter().map(QueueProgress::queue))
    };
    let names: Vec<_> = parts.iter().map(naming).collect();
    cx.respond(reply_to, out, |fbb| {
        let mut groups = Vec::with_capacity(parts.len());
        for (part, names) in parts.iter().zip(names) {
            let args = GroupProgressArgs {
                group: Some(fbb.create_string(&part.names.0)),
                topic: Some(fbb.create_string(&part.names.1)),
                queues: Some(fbb.create_vector(&part.queues)),
                places: names.write(fbb),
                recent_attempts: part.attempts.total,
                recent_failures: part.attempts.failed,
                blocked: part.is_blocked,
                ordered_attempts: Some(fbb.create_vector(&part.ordered_attempts)),
            };
            groups.push(GroupProgress::create(fbb, &args));
        }
        let groups = Some(fbb.create_vector(&groups));
        ListProgressAnswer::create(fbb, &ListProgressAnswerArgs { groups, next: next.as_ref() })
    });
    Ok(())
}

/// The attempts of a queue's first unfinished message, if it is delivered in order. Otherwise 0.
fn ordered_attempts_at(cx: &ShardContext, (group, id): GroupQueueKey, offset: u64) -> u16 {
    let popped = cx.state.pops.get(group, id).and_then(|it| it.message(offset));
    let popped = popped.filter(|it| it.ordering_key_hash != 0).map_or(0, |it| it.attempt);
    popped.max(cx.state.offsets.get(group, id).failed_attempts)
}

/// Returns a group's progress in a queue, or `None` if the queue never had a message.
fn progress_of(cx: &ShardContext, lags: &LagTracker, key: GroupQueueKey) -> Option<QueueProgress> {
    let (group, id) = key;
    let queue = cx.state.queues.get(id)?;
    let progress = cx.state.offsets.get(group, id);
    let QueueBacklog { committed, messages, in_flight, oldest_store_ms: oldest_ms } =
        lags.backlogs.backlog(cx, key)?;
    let age_ms = if oldest_ms > 0 { (cx.now.wall_ms - oldest_ms).max(0) as u64 } else { 0 };
    Some(QueueProgress::new(
        id.queue,
        progress.generation,
        committed,
        queue.visible_end,
        messages,
        in_flight,
        cx.state.delayed.count(id),
        age_ms,
        progress.committed_ms,
    ))
}
