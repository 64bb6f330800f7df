//! Drops the state of queues that have moved to another broker. This follows from the registry and
//! needs no record.

use super::ShardState;
use super::removals::MessageRemoval;
use crate::discard::DiscardPermit;
use crate::peer::{QueueId, RegistryChange, RegistryOp};
use crate::queue::ConsumerWaiter;
use crate::topic_moves::TopicMoves;
use ringmq_schema::moves::Stage;
use std::collections::BTreeSet;

impl ShardState {
    /// Applies the next change of the registry, and forgets what it removes. Returns the requests
    /// that waited for a deleted topic; `None`: it is not the next change.
    pub(crate) fn change_registry(
        &mut self,
        change: &RegistryChange,
        permit: &mut DiscardPermit<'_>,
    ) -> Option<Vec<ConsumerWaiter>> {
        self.forget_queues_moved_by(&change.change, permit);
        if !self.registry.apply(change) {
            return None;
        }
        match change.change {
            RegistryOp::TopicDeleted { id } => return Some(self.forget_topic(id, permit)),
            RegistryOp::GroupDeleted { id } => self.forget_group(id, permit),
            RegistryOp::Topic { id, ref settings } if !settings.latest_per_key => {
                self.compacted.forget_topic(id)
            }
            _ => {}
        }
        Some(Vec::new())
    }

    /// Drops the queues that a change moves away, before the registry applies it.
    pub(crate) fn forget_queues_moved_by(
        &mut self,
        change: &RegistryOp,
        permit: &mut DiscardPermit<'_>,
    ) {
        if let RegistryOp::Topic { id, settings } = change
            && let Some(moves) = &settings.moves
        {
            let before = self.registry.moves(*id).cloned();
            self.forget_moved_queues(*id, moves, before.as_deref(), permit);
        }
    }

    /// Drops all moved queues after replay, because snapshot slices may have restored what a change
    /// had removed.
    pub(super) fn forget_all_moved_queues(&mut self) {
        let moved =
            self.registry.topics().filter_map(|it| Some((it.id, it.settings.moves.clone()?)));
        for (topic, moves) in moved.collect::<Vec<_>>() {
            self.forget_moved_queues(topic, &moves, None, &mut DiscardPermit::for_replay());
        }
    }

    fn forget_moved_queues(
        &mut self,
        topic: u32,
        moves: &TopicMoves,
        before: Option<&TopicMoves>,
        permit: &mut DiscardPermit<'_>,
    ) {
        let reached = |stage: Stage| -> BTreeSet<QueueId> {
            moves
                .queues_reaching(stage, before)
                .into_iter()
                .map(|queue| QueueId { topic, queue })
                .collect()
        };
        for id in reached(Stage::Forwarding) {
            self.delayed.forget_queue(id);
        }
        let moved = reached(Stage::Done);
        if moved.is_empty() {
            return;
        }
        self.offsets.forget_queues(&moved);
        self.start_offsets.forget_queues(&moved);
        self.pops.forget_if(|_, queue| moved.contains(&queue));
        self.sequences.forget_queues(&moved);
        for id in moved {
            let Some(slot) = self.queues.slot(id) else { continue };
            let queue = self.queues.at_mut(slot);
            queue.visible_end = queue.next;
            let before = queue.next;
            self.apply_removal(MessageRemoval::Purged { queue: id, before }, permit);
        }
    }
}
