//! Takes the queues that a consumer holds to their new brokers after a move.

use super::reader::Reader;
use crate::error::Result;
use crate::queues::CLOSED_PAUSE;
use std::sync::Arc;
use std::time::Instant;

impl Reader {
    /// Takes held queues to their new places, with their positions. Runs as long as it is polled.
    pub(super) async fn follow_moves(self: Arc<Self>) {
        let (mut changes, mut epoch) = (self.routes.changes(), 0);
        changes.mark_changed();
        loop {
            let is_due = tokio::select! {
                _ = changes.changed() => {
                    let before = std::mem::replace(&mut epoch, *changes.borrow_and_update());
                    self.routes.changed_since(before).iter().any(|route| route.has_moves())
                }
                () = self.feed.refused_as_closed.notified() => true,
            };
            while is_due && let Err(error) = self.relocate().await {
                tracing::debug!(%error, "cannot follow a queue to its new broker yet");
                tokio::time::sleep(4 * CLOSED_PAUSE).await;
            }
        }
    }

    async fn relocate(self: &Arc<Self>) -> Result<()> {
        let mut all = self.feed.holdings();
        all.retain(|(_, holding)| self.routes.moved_on(&holding.queue).is_some());
        let moving = all.into_iter().map(async |(id, holding)| {
            if holding.generation > 0 {
                // The new broker assigns it.
                self.feed.shorten_lease(id, Instant::now());
                self.feed.drop_held(id);
                return Ok(());
            }
            let holding = self.locate(&holding.queue, &holding.filter).await?;
            let connection = self.asker.control(&holding.place.broker).await?;
            self.meet(&holding.place.broker, &connection).await?;
            let fetcher = self.fetcher(&holding.place);
            self.feed.relocate(id, holding, fetcher);
            Ok(())
        });
        futures_util::future::join_all(moving.collect::<Vec<_>>()).await.into_iter().collect()
    }
}
