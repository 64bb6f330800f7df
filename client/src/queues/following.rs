//! Follows queues that move to another broker.
//!
//! A broker rejects requests for a queue with `NotReady` while it is frozen and after it has left,
//! and has then done nothing. Offsets and receipts stay valid on the new broker.

use crate::error::{Error, Result};
use crate::route::RouteCache;
use crate::rpc::BrokerRpc;
use crate::types::Queue;
use ringmq_schema::error::Status;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Backoff before a request is retried for a queue that a move has closed.
pub(crate) const MOVE_BACKOFF: Duration = Duration::from_millis(50);

/// A shard of a broker.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct BrokerShard {
    pub(crate) broker: Arc<str>,
    pub(crate) shard: u16,
}

/// A queue with the broker and shard that currently host it.
#[derive(Debug, Clone)]
pub(crate) struct QueueLocation {
    pub(crate) queue: Queue,
    pub(crate) place: BrokerShard,
    pub(crate) topic_id: u32,
    /// Only the queues of fixed topics move.
    pub(crate) can_move: bool,
}

impl QueueLocation {
    /// The topic id and queue number, as used in requests.
    pub(crate) fn topic_and_queue_id(&self) -> (u32, u32) {
        (self.topic_id, self.queue.number_on_host())
    }
}

/// Whether a request has failed in a way that a move of its queue explains.
pub(crate) fn may_be_moving<T>(result: &Result<T>) -> bool {
    result.as_ref().err().and_then(Error::status) == Some(Status::NotReady)
}

impl RouteCache {
    /// Returns the queue at its new place, if the cached route shows that it has moved since.
    pub(crate) fn moved_queue(&self, queue: &Queue) -> Option<Queue> {
        let route = self.cached_if_online(&queue.topic).filter(|route| route.has_moves())?;
        Some(route.queue(&queue.broker, queue.id)).filter(|now| now.has_newer_place(queue))
    }

    /// Waits until the route shows that a queue has moved.
    pub(crate) async fn wait_moved(&self, queue: &Queue) {
        let mut changes = self.changes();
        while self.moved_queue(queue).is_none() && changes.changed().await.is_ok() {}
    }
}

impl BrokerRpc {
    /// Sends a request about a queue to the broker that hosts it, and again if the queue moves
    /// meanwhile.
    pub(crate) async fn call_following_moves<T, F: Future<Output = Result<T>>>(
        &self,
        routes: &RouteCache,
        queue: &Queue,
        request: impl Fn(QueueLocation) -> F,
    ) -> Result<T> {
        let mut deadline = None;
        loop {
            let at = self.locate_queue(routes, queue).await?;
            let movable = at.can_move.then(|| at.queue.clone());
            let result = tokio::select! {
                biased;
                result = request(at) => result,
                () = routes.wait_moved(movable.as_ref().unwrap_or(queue)), if movable.is_some() => continue,
            };
            if !may_be_moving(&result)
                || !routes.cached_if_online(&queue.topic).is_some_and(|route| route.has_moves())
                || !self.back_off_for_move(&mut deadline).await
            {
                return result;
            }
        }
    }

    /// Waits before the retry of a request that a move has rejected. Returns `false` after the
    /// deadline, which the first call sets.
    pub(crate) async fn back_off_for_move(&self, deadline: &mut Option<Instant>) -> bool {
        if Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + self.timeout) {
            return false;
        }
        tokio::time::sleep(MOVE_BACKOFF).await;
        true
    }

    /// The first offset of a queue at a time.
    pub(crate) async fn search_queue_offset_at_time(
        &self,
        routes: &RouteCache,
        queue: &Queue,
        at_ms: i64,
    ) -> Result<u64> {
        let search = |at: QueueLocation| async move {
            self.search_offset(&at.place, at.topic_id, at.queue.number_on_host(), at_ms).await
        };
        self.call_following_moves(routes, queue, search).await
    }
}
