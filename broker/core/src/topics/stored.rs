//! Lists what topics hold on the shard. A page about all topics needs one request for each shard, not
//! one for each topic.
//!
//! Invariant: an answer examines a bounded number of queues, whatever the number of topics.

use crate::context::Context;
use crate::peer::QueueId;
use crate::request::{Handled, ReplyTo, read};
use crate::seam::{Memory, Outbox};
use crate::state::registry::Topic;
use ringmq_access::Resource;
use ringmq_schema::admin::{
    ListStored, ListStoredAnswer, ListStoredAnswerArgs, MessageType, StoredTopic, StoredTopicArgs,
};
use std::collections::BTreeMap;

/// An answer ends after a topic with which it examined this many queues: about 300 µs. A topic
/// without queues here counts as one.
const QUEUES_MAX: usize = 4000;

pub(crate) fn list_stored<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let mut halves = BTreeMap::new();
    for (_, half) in cx.state.transactions.open_after(None) {
        *halves.entry(half.queue.topic).or_default() += 1;
    }
    let after = read::<ListStored<'_>>(table)?.after();
    let (mut examined, mut last, mut next) = (0, 0, 0);
    let mut found: Vec<(String, StoredTopicArgs<'_>)> = Vec::new();
    for topic in cx.state.registry.topics_from(after.saturating_add(1)) {
        if examined >= QUEUES_MAX {
            next = last;
            break;
        }
        examined += cx.state.queues.slots_of(topic.id).len().max(1);
        last = topic.id;
        if cx.shows(Resource::of_topic(&topic.settings.name)) {
            found.push((topic.settings.name.clone(), stored(cx, topic, &halves)));
        }
    }
    cx.answer(asker, out, |fbb| {
        let mut topics = Vec::with_capacity(found.len());
        for (name, args) in found {
            let name = Some(fbb.create_string(&name));
            topics.push(StoredTopic::create(fbb, &StoredTopicArgs { name, ..args }));
        }
        let topics = Some(fbb.create_vector(&topics));
        ListStoredAnswer::create(fbb, &ListStoredAnswerArgs { topics, next })
    });
    Ok(())
}

fn stored<M: Memory>(
    cx: &Context<M>,
    topic: &Topic,
    halves: &BTreeMap<u32, u64>,
) -> StoredTopicArgs<'static> {
    let mut all = StoredTopicArgs {
        message_type: MessageType(topic.settings.message_type),
        read_queues: topic
            .settings
            .places()
            .hosted(&cx.config.broker.as_str().into(), topic.settings.read_queues)
            .count() as u32,
        retention_ms: topic.settings.retention_ms,
        latest_per_key: topic.settings.latest_per_key,
        ..StoredTopicArgs::default()
    };
    let delayed = cx.state.delayed.from(QueueId { topic: topic.id, queue: 0 });
    all.pending = delayed.take_while(|(id, _)| id.topic == topic.id).map(|(_, count)| count).sum();
    all.pending += halves.get(&topic.id).unwrap_or(&0);
    for slot in cx.state.queues.slots_of(topic.id) {
        let queue = cx.state.queues.at(*slot);
        if topic.settings.is_closed(queue.id.queue) {
            continue;
        }
        all.messages += queue.visible.saturating_sub(queue.min);
        all.handled += queue.visible.saturating_sub(queue.min)
            - cx.state.removals.unhandled(queue, 0..u64::MAX);
        all.bytes += queue.bytes;
        all.stored += queue.visible;
        all.last_store_ms = all.last_store_ms.max(queue.last_store_ms);
    }
    all
}
