//! Follows queues that move to another broker.
//!
//! A broker refuses a queue with `NotReady` while it is frozen and after it has left, and has then done
//! nothing. Offsets and receipts stay valid at the new place.

use crate::error::{Error, Result};
use crate::route::Routes;
use crate::rpc::Asker;
use crate::types::Queue;
use ringmq_schema::error::Status;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Pause before a request is repeated for a queue that a move has closed.
pub(crate) const CLOSED_PAUSE: Duration = Duration::from_millis(50);

/// A shard of a broker.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct BrokerShard {
    pub(crate) broker: Arc<str>,
    pub(crate) shard: u16,
}

/// A queue at its present place.
#[derive(Debug, Clone)]
pub(crate) struct Located {
    pub(crate) queue: Queue,
    pub(crate) place: BrokerShard,
    pub(crate) topic_id: u32,
    /// Only the queues of fixed topics move.
    pub(crate) can_move: bool,
}

impl Located {
    /// Its topic and its number, as requests have them.
    pub(crate) fn ids(&self) -> (u32, u32) {
        (self.topic_id, self.queue.number())
    }
}

/// Whether a request has failed in a way that a move of its queue explains.
pub(crate) fn is_closed<T>(result: &Result<T>) -> bool {
    result.as_ref().err().and_then(Error::status) == Some(Status::NotReady)
}

impl Routes {
    /// The queue at a newer place than the one that it has.
    pub(crate) fn moved_on(&self, queue: &Queue) -> Option<Queue> {
        let route = self.known(&queue.topic).filter(|route| route.has_moves())?;
        Some(route.queue(&queue.broker, queue.id)).filter(|now| now.is_after(queue))
    }

    /// Returns when a queue has left its place.
    pub(crate) async fn left(&self, queue: &Queue) {
        let mut changes = self.changes();
        while self.moved_on(queue).is_none() && changes.changed().await.is_ok() {}
    }
}

impl Asker {
    /// Sends a request about a queue to its place, and again if the queue moves meanwhile.
    pub(crate) async fn following<T, F: Future<Output = Result<T>>>(
        &self,
        routes: &Routes,
        queue: &Queue,
        request: impl Fn(Located) -> F,
    ) -> Result<T> {
        let mut deadline = None;
        loop {
            let at = self.place_of(routes, queue).await?;
            let movable = at.can_move.then(|| at.queue.clone());
            let result = tokio::select! {
                biased;
                result = request(at) => result,
                () = routes.left(movable.as_ref().unwrap_or(queue)), if movable.is_some() => continue,
            };
            if !is_closed(&result)
                || !routes.known(&queue.topic).is_some_and(|route| route.has_moves())
                || Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + self.limit)
            {
                return result;
            }
            tokio::time::sleep(CLOSED_PAUSE).await;
        }
    }

    /// The first offset of a queue at a time.
    pub(crate) async fn search_queue(
        &self,
        routes: &Routes,
        queue: &Queue,
        at_ms: i64,
    ) -> Result<u64> {
        let search = |at: Located| async move {
            self.search_one(&at.place, at.topic_id, at.queue.number(), at_ms).await
        };
        self.following(routes, queue, search).await
    }
}
