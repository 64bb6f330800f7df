//! Replies come to an inbox: a random name on one broker, which keeps them in memory. A client has at most one inbox on a
//! broker, for all its producers, and a task that takes the replies out of it.
//!
//! Invariants:
//! - a request is sent only after its broker has confirmed the inbox, so that no reply comes too
//!   early;
//! - a reply for which no request waits is dropped and counted.

mod inbox;
mod reply;

pub(crate) use inbox::AwaitedReply;
pub use reply::Reply;
pub(crate) use reply::{parse_inbox, send_reply_to};

use crate::error::Result;
use crate::pool::ConnectionPool;
use crate::route::{BrokerRoute, RouteCache};
use inbox::{InboxPhase, ReplyInbox};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

pub(crate) const REQUEST: &str = "request";
/// Backoff before a broker is chosen again, after one did not confirm the inbox.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// A client's inboxes for request-reply, at most one on each broker.
pub(crate) struct ReplyInboxes {
    pool: Arc<ConnectionPool>,
    routes: Arc<RouteCache>,
    timeout: Duration,
    by_broker: Mutex<HashMap<Arc<str>, Arc<ReplyInbox>>>,
    /// Ends the tasks that poll inboxes when it is dropped.
    tasks: Mutex<JoinSet<()>>,
    dropped_replies: Arc<AtomicU64>,
}

impl ReplyInboxes {
    pub(crate) fn new(
        pool: Arc<ConnectionPool>,
        routes: Arc<RouteCache>,
        timeout: Duration,
    ) -> ReplyInboxes {
        let by_broker = Mutex::default();
        let tasks = Mutex::default();
        ReplyInboxes { pool, routes, timeout, by_broker, tasks, dropped_replies: Arc::default() }
    }

    pub(crate) fn dropped_replies(&self) -> u64 {
        self.dropped_replies.load(Ordering::Relaxed)
    }

    /// Reserves an address for one reply, on a broker that has the topic: its consumers know where
    /// that is. With the broker of the request as `preferred_broker`, the reply depends on no other.
    pub(crate) async fn reserve_reply_address(
        &self,
        topic: &str,
        preferred_broker: Option<&str>,
        deadline: Instant,
    ) -> Result<AwaitedReply> {
        loop {
            let has_master = |route: &crate::route::TopicRoute| route.masters().next().is_some();
            let route = self.routes.get_until(topic, deadline, has_master).await?;
            let Some(pending) = self.choose_inbox(route.masters(), preferred_broker) else {
                continue;
            };
            match pending.wait_open().await {
                Ok(()) => return Ok(pending),
                Err(error) if error.is_retryable() => tokio::time::sleep(RETRY_BACKOFF).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Prefers the `preferred` broker, then an inbox that is open, then a broker that was not
    /// tried. One that failed comes last.
    fn choose_inbox<'a>(
        &self,
        masters: impl Iterator<Item = &'a BrokerRoute>,
        preferred: Option<&str>,
    ) -> Option<AwaitedReply> {
        const FAILED: u8 = 3;
        let mut by_broker = self.by_broker.lock().expect("nothing panics with it locked");
        let rank = |master: &&BrokerRoute| match by_broker.get(&master.broker) {
            Some(inbox) => match &*inbox.phase.borrow() {
                InboxPhase::Open => 0,
                InboxPhase::Ended => 1,
                InboxPhase::Opening => 2,
                InboxPhase::Failed(_) => FAILED,
            },
            None => 1,
        };
        let master = masters.min_by_key(|master| {
            let rank = rank(master);
            (rank == FAILED, preferred != Some(&*master.broker), rank)
        })?;
        let known = by_broker.get(&master.broker).and_then(ReplyInbox::expect_reply);
        if known.is_some() {
            return known;
        }
        let inbox = Arc::new(ReplyInbox::new(master));
        let pending = ReplyInbox::expect_reply(&inbox);
        by_broker.insert(Arc::clone(&master.broker), Arc::clone(&inbox));
        let pool = Arc::clone(&self.pool);
        let dropped = Arc::clone(&self.dropped_replies);
        let mut tasks = self.tasks.lock().expect("nothing panics with it locked");
        while tasks.try_join_next().is_some() {}
        tasks.spawn(inbox.run_poll_loop(pool, self.timeout, dropped));
        pending
    }

    /// Ends all requests that wait.
    pub(crate) fn close(&self) {
        self.tasks.lock().expect("nothing panics with it locked").abort_all();
        let inboxes = std::mem::take(&mut *self.by_broker.lock().expect("as above"));
        for inbox in inboxes.into_values() {
            inbox.close();
        }
    }
}
