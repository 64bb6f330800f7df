//! Queues that a topic no longer has: they take no messages, and stay open to readers until they
//! are empty.
//!
//! In every round of retention each shard reports to the home shard the topics whose closing queues
//! are empty there. When all shards have reported this for the current version of a topic, the home
//! shard closes the queues.

use crate::context::Context;
use crate::peer::{Change, PeerMessage, QueueId, TopicSettings};
use crate::seam::{Memory, Outbox};
use crate::topics::changes::Changes;
use ringmq_schema::placement::HOME_SHARD;
use std::collections::{BTreeMap, BTreeSet};

/// Shards whose part of the closing queues is empty, by topic and the version of its last change.
pub(crate) type Emptied = BTreeMap<(u32, u64), BTreeSet<u16>>;

impl<M: Memory> Context<M> {
    /// Reports the topics whose closing queues are empty on this shard.
    pub(crate) fn step_closing(&mut self, out: &mut Outbox<M::Block>) {
        let empty: Vec<(u32, u64)> = self
            .state
            .registry
            .closing()
            .filter(|topic| {
                self.may_expire(topic.id) && is_emptied(self, topic.id, &topic.settings)
            })
            .map(|topic| (topic.id, topic.version))
            .collect();
        for (topic, version) in empty {
            self.send(HOME_SHARD, PeerMessage::Emptied { topic, version }, out);
        }
    }
}

impl Changes {
    /// A shard reports that a topic's closing queues are empty there.
    pub(crate) fn queues_emptied<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        from: u16,
        (id, version): (u32, u64),
        out: &mut Outbox<M::Block>,
    ) {
        let Some(topic) = cx.state.registry.topic(id).filter(|topic| topic.version == version)
        else {
            return;
        };
        let (mut settings, origin) = (topic.settings.clone(), topic.origin);
        let Some(home) = &mut self.home else { return };
        // Forget reports about topics that were altered or deleted meanwhile.
        let registry = &cx.state.registry;
        home.emptied.retain(|(topic, version), _| {
            registry.topic(*topic).is_some_and(|known| known.version == *version)
        });
        let shards = home.emptied.entry((id, version)).or_default();
        shards.insert(from);
        if shards.len() < usize::from(cx.config.shards)
            || cx.state.registry.is_staged(&settings.name)
            || self.check_home_for_relief(cx).is_err()
        {
            return;
        }
        settings.read_queues = std::mem::take(&mut settings.closes_from);
        self.change(cx, origin, Change::Topic { id, settings }, None, out);
    }
}

/// Delayed messages and open transactions will yet be appended to their queues.
fn is_emptied<M: Memory>(cx: &Context<M>, topic: u32, settings: &TopicSettings) -> bool {
    let closing = settings.closes_from..settings.read_queues;
    let mut queues =
        closing.clone().filter_map(|queue| cx.state.queues.get(QueueId { topic, queue }));
    queues.all(|queue| queue.min == queue.next)
        && !cx.state.pending_of(topic).any(|(id, count)| count > 0 && closing.contains(&id.queue))
}
