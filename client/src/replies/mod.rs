//! Replies come to an inbox: a random name on one broker, which keeps them in memory. A client has at most one inbox on a
//! broker, for all its producers, and a task that takes the replies out of it.
//!
//! Invariants:
//! - a request is sent only after its broker has answered for the inbox, so that no reply comes too early;
//! - a reply for which no request waits is dropped and counted.

mod answer;
mod inbox;

pub use answer::Reply;
pub(crate) use answer::{REQUESTER_GONE, parse, reply_to};
pub(crate) use inbox::Awaited;

use crate::error::Result;
use crate::pool::Pool;
use crate::route::{BrokerRoute, Routes};
use inbox::{Inbox, Phase};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

pub(crate) const REQUEST: &str = "request";
/// Pause before a broker is chosen again, after one did not answer for the inbox.
const PAUSE: Duration = Duration::from_millis(50);

/// The inboxes of a client.
pub(crate) struct Inboxes {
    pool: Arc<Pool>,
    routes: Arc<Routes>,
    limit: Duration,
    by_broker: Mutex<HashMap<Arc<str>, Arc<Inbox>>>,
    /// Ends the tasks that follow inboxes when it is dropped.
    tasks: Mutex<JoinSet<()>>,
    dropped: Arc<AtomicU64>,
}

impl Inboxes {
    pub(crate) fn new(pool: Arc<Pool>, routes: Arc<Routes>, limit: Duration) -> Inboxes {
        let (by_broker, tasks) = (Mutex::default(), Mutex::default());
        Inboxes { pool, routes, limit, by_broker, tasks, dropped: Arc::default() }
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// An address for one reply, on a broker that has the topic: its consumers know where that is.
    /// With the broker of the request as `preferred`, the reply depends on no other.
    pub(crate) async fn open(
        &self,
        topic: &str,
        preferred: Option<&str>,
        deadline: Instant,
    ) -> Result<Awaited> {
        loop {
            let is_there = |route: &crate::route::TopicRoute| route.masters().next().is_some();
            let route = self.routes.get_until(topic, deadline, is_there).await?;
            let Some(awaited) = self.choose(route.masters(), preferred) else { continue };
            match awaited.opened().await {
                Ok(()) => return Ok(awaited),
                Err(error) if error.is_retryable() => tokio::time::sleep(PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Prefers that broker, then an inbox that is open, then a broker that was not tried. One that
    /// failed comes last.
    fn choose<'a>(
        &self,
        masters: impl Iterator<Item = &'a BrokerRoute>,
        preferred: Option<&str>,
    ) -> Option<Awaited> {
        const FAILED: u8 = 3;
        let mut by_broker = self.by_broker.lock().expect("nothing panics with it locked");
        let rank = |master: &&BrokerRoute| match by_broker.get(&master.broker) {
            Some(inbox) => match &*inbox.phase.borrow() {
                Phase::Open => 0,
                Phase::Ended => 1,
                Phase::Opening => 2,
                Phase::Failed(_) => FAILED,
            },
            None => 1,
        };
        let master = masters.min_by_key(|master| {
            let rank = rank(master);
            (rank == FAILED, preferred != Some(&*master.broker), rank)
        })?;
        let known = by_broker.get(&master.broker).and_then(Inbox::expect_reply);
        if known.is_some() {
            return known;
        }
        let inbox = Arc::new(Inbox::new(master));
        let awaited = Inbox::expect_reply(&inbox);
        by_broker.insert(Arc::clone(&master.broker), Arc::clone(&inbox));
        let (pool, dropped) = (Arc::clone(&self.pool), Arc::clone(&self.dropped));
        let mut tasks = self.tasks.lock().expect("nothing panics with it locked");
        while tasks.try_join_next().is_some() {}
        tasks.spawn(inbox.follow(pool, self.limit, dropped));
        awaited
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
