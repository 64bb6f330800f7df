//! Opens the child queues that a push or pull consumer has withheld (see `growth_gate`).

use super::growth_gate::RECHECK_INTERVAL;
use super::queue_assignment::AssignmentId;
use super::reader::QueueConsumer;
use crate::types::Queue;
use std::sync::Arc;

impl QueueConsumer {
    /// Lets a withheld queue fetch when its parents are done.
    pub(super) async fn open_after_parents(self: Arc<Self>, id: AssignmentId) {
        while let Some(assignment) = self.buffer.assignment(id) {
            if self.are_parents_done(&assignment.queue).await {
                return self.buffer.open_child(id);
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    async fn are_parents_done(&self, child: &Queue) -> bool {
        let gate = &self.growth_gate;
        let is_named = |queue| self.named_queues.get().is_some_and(|all| all.contains(queue));
        for (parent, end) in &self.routes.parents_of(child) {
            let is_done = match self.buffer.position_of(parent) {
                Some(offset) if offset >= *end => true,
                Some(offset) => {
                    gate.progress(parent).await.is_some_and(|it| offset >= it.end_offset)
                }
                // The application has chosen to read the child without its parent.
                None if is_named(child) && !is_named(parent) => true,
                // Another member has the parent, or this consumer is about to get it.
                None => {
                    let commits = self.settings.commit_interval.is_some() || gate.group.is_empty();
                    gate.is_parent_done(parent, *end, commits).await
                }
            };
            if !is_done {
                return false;
            }
        }
        true
    }
}
