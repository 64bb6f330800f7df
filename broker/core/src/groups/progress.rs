//! Lists how groups stand in the shard's queues. A page about all groups needs one request for each
//! shard, not one for each group.
//!
//! Invariant: an answer examines a bounded number of queues, whatever the number of groups.

use crate::attempts::AttemptCounts;
use crate::context::Context;
use crate::groups::admin::find_group;
use crate::groups::lag::Lags;
use crate::groups::standing::{Spot, Standing, spots_of};
use crate::peer::QueueId;
use crate::request::{Handled, ReplyTo, read, refuse};
use crate::seam::{Memory, Outbox};
use ringmq_access::Resource;
use ringmq_schema::admin::{
    GroupProgress, GroupProgressArgs, ListProgress, ListProgressAnswer, ListProgressAnswerArgs,
    ProgressPlace, QueueProgress,
};
use ringmq_schema::error::Status;

/// Most queues in an answer: about 300 µs.
const QUEUES_MAX: usize = 2000;

/// Stands for a group that only other brokers have. It has no records here.
const UNKNOWN_GROUP: u32 = u32::MAX;

/// The queues that a group reads of one topic.
struct Part {
    group: u32,
    topic: u32,
    names: (String, String),
    queues: Vec<QueueProgress>,
    attempts: AttemptCounts,
    is_blocked: bool,
}

pub(crate) fn list_progress<M: Memory>(
    cx: &mut Context<M>,
    lags: &Lags,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let request = read::<ListProgress<'_>>(table)?;
    let only = match request.group().map(|name| find_group(cx, name)) {
        Some(Err(_)) if request.topic().is_some() => Some(UNKNOWN_GROUP),
        found => found.transpose()?.map(|group| group.id),
    };
    // No topic has the id 0, so this comes before all queues of the group.
    let begin = (only.unwrap_or(0), QueueId { topic: 0, queue: 0 });
    let after = request.after().map_or(begin, |place| {
        (place.group(), QueueId { topic: place.topic(), queue: place.queue() })
    });
    // One more than an answer has says whether there are more.
    let places: Vec<Spot> = match only.zip(request.topic()) {
        Some((group, name)) => {
            let topic = cx.state.registry.topic_named(name).ok_or_else(|| {
                let text = format!("there is no topic {name} on broker {}", cx.config.broker);
                refuse(Status::UnknownTopic, text)
            })?;
            let all = spots_of(cx, (group, topic.id)).into_iter();
            all.filter(|spot| *spot > after).take(QUEUES_MAX + 1).collect()
        }
        None => {
            let all = lags.standings.after(cx, after).take(QUEUES_MAX + 1);
            all.take_while(|(group, _)| only.is_none_or(|only| only == *group)).collect()
        }
    };
    let last = places.get(QUEUES_MAX - 1).copied().filter(|_| places.len() > QUEUES_MAX);
    let mut parts: Vec<Part> = Vec::new();
    for (group, queue) in places.into_iter().take(QUEUES_MAX) {
        let Some(found) = progress_of(cx, lags, (group, queue)) else { continue };
        match parts.last_mut() {
            Some(part) if (part.group, part.topic) == (group, queue.topic) => {
                part.queues.push(found);
                part.is_blocked |= cx.is_blocked(group, queue);
            }
            _ => {
                let registry = &cx.state.registry;
                let name = registry.group(group).map(|of| of.name.as_str()).or(request.group());
                let (Some(name), Some(topic)) = (name, registry.topic(queue.topic)) else {
                    continue;
                };
                if !cx.shows(Resource::Group(name)) {
                    continue;
                }
                let names = (name.to_owned(), topic.settings.name.clone());
                let attempts = cx.attempts.latest(group, queue.topic, cx.now.mono_us);
                parts.push(Part {
                    group,
                    topic: queue.topic,
                    names,
                    attempts,
                    queues: vec![found],
                    is_blocked: cx.is_blocked(group, queue),
                });
            }
        }
    }
    let next = last.map(|(group, queue)| ProgressPlace::new(group, queue.topic, queue.queue));
    let naming = |part: &Part| {
        cx.state.registry.naming(part.topic, part.queues.iter().map(QueueProgress::queue))
    };
    let names: Vec<_> = parts.iter().map(naming).collect();
    cx.answer(asker, out, |fbb| {
        let mut groups = Vec::with_capacity(parts.len());
        for (part, names) in parts.iter().zip(names) {
            let args = GroupProgressArgs {
                group: Some(fbb.create_string(&part.names.0)),
                topic: Some(fbb.create_string(&part.names.1)),
                queues: Some(fbb.create_vector(&part.queues)),
                places: names.write(fbb),
                recent_attempts: part.attempts.all,
                recent_failures: part.attempts.failed,
                blocked: part.is_blocked,
            };
            groups.push(GroupProgress::create(fbb, &args));
        }
        let groups = Some(fbb.create_vector(&groups));
        ListProgressAnswer::create(fbb, &ListProgressAnswerArgs { groups, next: next.as_ref() })
    });
    Ok(())
}

/// Returns `None` if the queue never had a message.
fn progress_of<M: Memory>(cx: &Context<M>, lags: &Lags, spot: Spot) -> Option<QueueProgress> {
    let (group, id) = spot;
    let queue = cx.state.queues.get(id)?;
    let progress = cx.state.offsets.get(group, id);
    let Standing { committed, messages, taken, oldest_ms } = lags.standings.of(cx, spot)?;
    let age_ms = if oldest_ms > 0 { (cx.now.wall_ms - oldest_ms).max(0) as u64 } else { 0 };
    Some(QueueProgress::new(
        id.queue,
        progress.generation,
        committed,
        queue.visible,
        messages,
        taken,
        cx.state.delayed.of(id),
        age_ms,
        progress.committed_ms,
    ))
}
