//! Forgets queues that have moved to another broker. It follows from the registry and needs no record.

use super::State;
use super::removals::Removal;
use crate::peer::{Change, QueueId, RegistryChange};
use crate::topic_moves::TopicMoves;
use ringmq_schema::moves::Stage;
use std::collections::BTreeSet;

impl State {
    /// Applies the next change of the registry; `false` if it is not the next one.
    pub(crate) fn change_registry(&mut self, change: &RegistryChange) -> bool {
        let Change::Topic { id, .. } = change.change else { return self.registry.apply(change) };
        let before = self.registry.moves(id).cloned();
        let is_applied = self.registry.apply(change);
        self.forget_departed(id, before.as_deref());
        is_applied
    }

    /// After replay: slices of a snapshot may have brought back what a change had removed.
    pub(crate) fn forget_all_departed(&mut self) {
        let moved = self.registry.topics().filter(|topic| topic.settings.moves.is_some());
        for topic in moved.map(|topic| topic.id).collect::<Vec<_>>() {
            self.forget_departed(topic, None);
        }
    }

    fn forget_departed(&mut self, topic: u32, before: Option<&TopicMoves>) {
        let Some(moves) = self.registry.moves(topic).cloned() else { return };
        let reached = |stage: Stage| -> BTreeSet<QueueId> {
            let has = |moves: &TopicMoves, number| moves.departure(number) >= Some(stage);
            let new =
                moves.closed().filter(|n| has(&moves, *n) && !before.is_some_and(|it| has(it, *n)));
            new.map(|queue| QueueId { topic, queue }).collect()
        };
        for id in reached(Stage::Forwarding) {
            self.delayed.forget_queue(id);
        }
        let gone = reached(Stage::Done);
        if gone.is_empty() {
            return;
        }
        self.offsets.forget_queues(&gone);
        self.beginnings.forget_queues(&gone);
        self.pops.forget(|_, queue| gone.contains(&queue));
        self.sequences.forget_queues(&gone);
        for id in gone {
            let Some(slot) = self.queues.slot(id) else { continue };
            let queue = self.queues.at_mut(slot);
            queue.visible = queue.next;
            let before = queue.next;
            self.remove(Removal::Purged { queue: id, before });
        }
    }
}
