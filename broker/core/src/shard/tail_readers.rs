//! Tells the tail cache whether a consumer group or a slave still needs what it evicts next.
//!
//! This is an estimate from one message. A wrong one costs memory or a disk read, never a message.

use crate::log::QueueSlotAndEndOffset;
use crate::shard::Shard;

/// Maximum number of a topic's consumer groups that one check examines.
const GROUPS_MAX: usize = 64;

impl Shard {
    #[inline(never)]
    pub(super) fn update_tail_cache_demand(&mut self) {
        let is_unread =
            self.cx.log.tail.message_evicted_soon().is_some_and(|(position, message)| {
                self.replicas.min_slave_position(&self.cx).0 <= position
                    || self.has_group_behind(message)
            });
        self.cx.log.tail.set_next_evicted_unread(is_unread);
    }

    /// Whether a consumer group of the queue's topic has not been sent everything below `end`.
    fn has_group_behind(&self, (slot, end): QueueSlotAndEndOffset) -> bool {
        let state = &self.cx.state;
        let queue = state.queues.at(slot).id;
        let Some(topic) = state.registry.topic(queue.topic) else { return false };
        let starts =
            state.registry.group_starts().iter_topic(&topic.settings.name).take(GROUPS_MAX);
        starts.filter(|start| start.consume_from_ms.is_some()).any(|start| {
            let popped =
                state.pops.get(start.group, queue).map(|pop_state| pop_state.next_offset());
            let sent = popped.or_else(|| state.offsets.get(start.group, queue).next_fetch_offset);
            sent.unwrap_or(0).max(self.cx.resume_offset(start.group, queue)) < end
        })
    }
}
