//! Lists the storage statistics of topics on the shard. A page about all topics needs one request
//! for each shard, not one for each topic.
//!
//! Invariant: a response examines a bounded number of queues, whatever the number of topics.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::peer::QueueId;
use crate::request::{ReplyTo, RequestResult, parse_table};
use crate::state::registry::RegisteredTopic;
use ringmq_access::AclResource;
use ringmq_schema::admin::{
    ListStored, ListStoredAnswer, ListStoredAnswerArgs, MessageType, StoredTopic, StoredTopicArgs,
};
use std::collections::BTreeMap;

/// A response ends with the topic that brings the examined queues to this number: about 300 µs. A
/// topic without queues here counts as one.
const QUEUES_MAX: usize = 4000;

pub(crate) fn list_topic_storage_stats(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let mut half_counts = BTreeMap::new();
    for (_, half) in cx.state.transactions.open_after(None) {
        *half_counts.entry(half.queue.topic).or_default() += 1;
    }
    let after = parse_table::<ListStored<'_>>(table)?.after();
    let mut examined = 0;
    let mut last = 0;
    let mut next = 0;
    let mut found: Vec<(String, StoredTopicArgs<'_>)> = Vec::new();
    for topic in cx.state.registry.topics_from(after.saturating_add(1)) {
        if examined >= QUEUES_MAX {
            next = last;
            break;
        }
        examined += cx.state.queues.slots_of(topic.id).len().max(1);
        last = topic.id;
        if cx.may_list(AclResource::for_topic(&topic.settings.name)) {
            found.push((topic.settings.name.clone(), topic_storage_stats(cx, topic, &half_counts)));
        }
    }
    cx.respond(reply_to, out, |fbb| {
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

fn topic_storage_stats(
    cx: &ShardContext,
    topic: &RegisteredTopic,
    half_counts: &BTreeMap<u32, u64>,
) -> StoredTopicArgs<'static> {
    let mut stats = StoredTopicArgs {
        message_type: MessageType(topic.settings.message_type),
        read_queues: topic
            .settings
            .places()
            .hosted_queues(&cx.config.broker.as_str().into(), topic.settings.read_queues)
            .count() as u32,
        retention_ms: topic.settings.retention_ms,
        latest_per_key: topic.settings.latest_per_key,
        ..StoredTopicArgs::default()
    };
    let delayed = cx.state.delayed.iter_from(QueueId { topic: topic.id, queue: 0 });
    stats.pending =
        delayed.take_while(|(id, _)| id.topic == topic.id).map(|(_, count)| count).sum();
    stats.pending += half_counts.get(&topic.id).unwrap_or(&0);
    for slot in cx.state.queues.slots_of(topic.id) {
        let queue = cx.state.queues.at(*slot);
        if topic.settings.is_queue_closed_by_move(queue.id.queue) {
            continue;
        }
        let messages = queue.messages_between(queue.min_offset, queue.visible_end);
        stats.messages += messages;
        stats.handled +=
            messages - cx.state.removals.unhandled_dead_letter_count(queue, 0..u64::MAX);
        stats.bytes += queue.bytes;
        stats.stored += queue.messages_between(0, queue.visible_end);
        stats.last_store_ms = stats.last_store_ms.max(queue.last_store_ms);
    }
    stats
}
