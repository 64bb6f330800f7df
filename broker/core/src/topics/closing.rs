//! Closes the surplus queues of a shrunk topic. They accept no messages, and stay open to readers
//! until they are empty.
//!
//! In every round of retention each shard reports to the home shard the topics whose closing queues
//! are empty there. When all shards have reported this for the current version of a topic, the home
//! shard closes the queues.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::peer::{PeerMessage, QueueId, RegistryOp, TopicSettings};
use crate::topics::changes::RegistryCoordinator;
use ringmq_schema::placement::HOME_SHARD;
use std::collections::{BTreeMap, BTreeSet};

/// Shards whose part of the closing queues is empty, by topic and the version of its last change.
pub(crate) type EmptyQueueReports = BTreeMap<(u32, u64), BTreeSet<u16>>;

impl ShardContext {
    /// Reports the topics whose closing queues are empty on this shard.
    pub(crate) fn report_empty_closing_queues(&mut self, out: &mut Outbox) {
        let empty: Vec<(u32, u64)> = self
            .state
            .registry
            .topics_with_closing_queues()
            .filter(|topic| {
                self.may_apply_retention()
                    && are_closing_queues_empty(self, topic.id, &topic.settings)
            })
            .map(|topic| (topic.id, topic.version))
            .collect();
        for (topic, version) in empty {
            self.send_to_shard(HOME_SHARD, PeerMessage::QueuesEmptied { topic, version }, out);
        }
    }
}

impl RegistryCoordinator {
    /// Handles a shard's report that a topic's closing queues are empty there, and closes them once
    /// all shards have reported.
    pub(crate) fn handle_queues_emptied(
        &mut self,
        cx: &mut ShardContext,
        from: u16,
        id: u32,
        version: u64,
        out: &mut Outbox,
    ) {
        let Some(topic) = cx.state.registry.topic(id).filter(|topic| topic.version == version)
        else {
            return;
        };
        let mut settings = topic.settings.clone();
        let origin = topic.origin;
        let Some(home) = &mut self.home else { return };
        // Forget reports about topics that were altered or deleted meanwhile.
        let registry = &cx.state.registry;
        home.emptied.retain(|(topic, version), _| {
            registry.topic(*topic).is_some_and(|known| known.version == *version)
        });
        let shards = home.emptied.entry((id, version)).or_default();
        shards.insert(from);
        if shards.len() < usize::from(cx.config.shards)
            || cx.state.registry.is_change_in_progress(&settings.name)
            || self.check_can_change_on_full_disk(cx).is_err()
        {
            return;
        }
        settings.read_queues = std::mem::take(&mut settings.first_closing_queue);
        self.submit_change(cx, origin, RegistryOp::Topic { id, settings }, None, out);
    }
}

/// Whether a topic's closing queues are empty, with no delayed messages or open transactions still
/// to be appended to them.
fn are_closing_queues_empty(cx: &ShardContext, topic: u32, settings: &TopicSettings) -> bool {
    let closing = settings.first_closing_queue..settings.read_queues;
    let mut queues =
        closing.clone().filter_map(|queue| cx.state.queues.get(QueueId { topic, queue }));
    queues.all(|queue| queue.min_offset == queue.next)
        && !cx
            .state
            .delayed_and_half_counts(topic)
            .any(|(id, count)| count > 0 && closing.contains(&id.queue))
}
