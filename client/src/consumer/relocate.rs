//! Follows a consumer's queues to their new brokers after a move.

use super::queue_assignment::AssignmentId;
use super::reader::QueueConsumer;
use crate::error::Result;
use crate::queues::MOVE_BACKOFF;
use std::sync::Arc;
use std::time::Instant;

impl QueueConsumer {
    /// Switches moved queues to their new brokers, keeping their positions. Runs as long as it is
    /// polled.
    pub(super) async fn follow_moves(self: Arc<Self>) {
        let mut changes = self.routes.changes();
        let mut epoch = 0;
        changes.mark_changed();
        loop {
            let is_due = tokio::select! {
                _ = changes.changed() => {
                    let before = std::mem::replace(&mut epoch, *changes.borrow_and_update());
                    self.routes.changed_since(before).iter().any(|route| route.has_moves())
                }
                () = self.buffer.queue_maybe_moved.notified() => true,
            };
            while is_due && let Err(error) = self.relocate_moved_queues().await {
                tracing::debug!(%error, "cannot follow a queue to its new broker yet");
                tokio::time::sleep(4 * MOVE_BACKOFF).await;
            }
        }
    }

    async fn relocate_moved_queues(self: &Arc<Self>) -> Result<()> {
        let mut all = self.buffer.assignments();
        all.retain(|(_, assignment)| self.routes.moved_queue(&assignment.queue).is_some());
        let moving = all.into_iter().map(async |(id, assignment)| {
            if assignment.generation > 0 {
                // The new broker assigns the queue.
                self.buffer.shorten_lease(id, Instant::now());
                self.buffer.unassign(id);
                return Ok(());
            }
            if self.buffer.reads_unflushed {
                self.check_unflushed_before_move(id, &assignment.place.broker).await;
            }
            let assignment = self.manual_assignment(&assignment.queue, &assignment.filter).await?;
            let connection = self.rpc.control_connection(&assignment.place.broker).await?;
            self.adjust_positions_after_restart(&assignment.place.broker, &connection).await?;
            let fetcher = self.fetch_waker(&assignment.place);
            if !self.buffer.relocate(id, assignment, fetcher) {
                // The queue may have been rewound, which gives it a new id.
                self.buffer.queue_maybe_moved.notify_one();
            }
            Ok(())
        });
        futures_util::future::join_all(moving.collect::<Vec<_>>()).await.into_iter().collect()
    }

    /// A queue's old broker may have lost its power before the move.
    async fn check_unflushed_before_move(&self, id: AssignmentId, broker: &Arc<str>) {
        let is_checked = match self.rpc.control_connection(broker).await {
            Ok(connection) => {
                self.adjust_positions_after_restart(broker, &connection).await.is_ok()
            }
            Err(_) => false,
        };
        if let Some(offsets) = self.buffer.take_unflushed_range(id).filter(|_| !is_checked) {
            self.buffer.assume_truncated(id, offsets);
        }
    }
}
