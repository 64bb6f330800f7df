//! Forgets queues that have moved to another broker. It follows from the registry and needs no record.

use super::State;
use super::removals::Removal;
use crate::discard::Permit;
use crate::peer::{Change, QueueId, RegistryChange};
use crate::queue::Waiter;
use crate::topic_moves::TopicMoves;
use ringmq_schema::moves::Stage;
use std::collections::BTreeSet;

impl State {
    /// Applies the next change of the registry, and forgets what it removes. Returns the requests
    /// that waited for a deleted topic; `None`: it is not the next change.
    pub(crate) fn change_registry(
        &mut self,
        change: &RegistryChange,
        permit: &mut Permit<'_>,
    ) -> Option<Vec<Waiter>> {
        self.forget_departing(&change.change, permit);
        if !self.registry.apply(change) {
            return None;
        }
        match change.change {
            Change::TopicDeleted { id } => return Some(self.forget_topic(id, permit)),
            Change::GroupDeleted { id } => self.forget_group(id, permit),
            Change::Topic { id, ref settings } if !settings.latest_per_key => {
                self.latest.forget_topic(id)
            }
            _ => {}
        }
        Some(Vec::new())
    }

    /// Forgets the queues that leave by a change which the registry is about to take.
    pub(crate) fn forget_departing(&mut self, change: &Change, permit: &mut Permit<'_>) {
        if let Change::Topic { id, settings } = change
            && let Some(moves) = &settings.moves
        {
            let before = self.registry.moves(*id).cloned();
            self.forget_departed(*id, moves, before.as_deref(), permit);
        }
    }

    /// After replay: slices of a snapshot may have brought back what a change had removed.
    pub(super) fn forget_all_departed(&mut self) {
        let moved =
            self.registry.topics().filter_map(|it| Some((it.id, it.settings.moves.clone()?)));
        for (topic, moves) in moved.collect::<Vec<_>>() {
            self.forget_departed(topic, &moves, None, &mut Permit::replay());
        }
    }

    fn forget_departed(
        &mut self,
        topic: u32,
        moves: &TopicMoves,
        before: Option<&TopicMoves>,
        permit: &mut Permit<'_>,
    ) {
        let reached = |stage: Stage| -> BTreeSet<QueueId> {
            moves.reached(stage, before).into_iter().map(|queue| QueueId { topic, queue }).collect()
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
            self.remove(Removal::Purged { queue: id, before }, permit);
        }
    }
}
