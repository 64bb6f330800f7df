//! Requests that wait for the reply of a consumer.
//!
//! Replies come to an inbox: a random name on one broker, which keeps them in memory. A client has at most one inbox on a
//! broker, for all its producers, and a task that takes the replies out of it.
//!
//! Invariants:
//! - a request is sent only after its broker has answered for the inbox, so that no reply comes too early;
//! - a reply for which no request waits is dropped and counted.

mod answer;
mod inbox;
pub(crate) mod slot;

pub(crate) use answer::REQUESTER_GONE;
pub use answer::Reply;

use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::pool::Pool;
use crate::producer::Producer;
use crate::route::{BrokerRoute, Routes};
use crate::types::SendReceipt;
use inbox::{Awaited, Inbox, Phase};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const REQUEST: &str = "request";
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

/// How far a request has come.
enum Stage {
    Opening,
    Sending,
    Stored(Box<SendReceipt>),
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
    async fn open(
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

impl Client {
    /// How many replies came to this client for which no request waited any more: too late, or a second one.
    pub fn dropped_replies(&self) -> u64 {
        self.inner.inboxes().dropped()
    }
}

impl Producer {
    /// Sends a message and waits for the reply of a consumer ([`Record::reply`](crate::Record::reply)), at most `limit` for
    /// both. The first reply counts, if several groups consume the topic.
    ///
    /// Without a reply in time the error is of kind [`ErrorKind::Unknown`]: a consumer may have done what was asked. If the
    /// message is known to be stored, [`Error::receipt`] says where.
    ///
    /// ```no_run
    /// # use ringmq::{Message, Producer};
    /// # use std::time::Duration;
    /// # async fn example(producer: Producer) -> ringmq::Result<()> {
    /// let question = Message::new("prices", "a book");
    /// let reply = producer.request(question, Duration::from_secs(5)).await?;
    /// println!("it costs {}", String::from_utf8_lossy(reply.body()));
    /// # Ok(()) }
    /// ```
    pub async fn request(&self, message: Message, limit: Duration) -> Result<Reply> {
        let topic = Arc::clone(&message.topic);
        let deadline = crate::deadline::after(limit);
        let mut stage = Stage::Opening;
        let answered = self.ask(message, deadline, &mut stage);
        let answered = tokio::time::timeout_at(deadline.into(), answered).await;
        let (kind, text) = match (answered, &stage) {
            (Ok(result), _) => return result.map_err(|error| error.during(REQUEST).on(&*topic)),
            (Err(_), Stage::Opening) => {
                let text = format!(
                    "no broker of the topic took an inbox for the reply within {limit:?}; the message was not sent"
                );
                (ErrorKind::Timeout, text)
            }
            (Err(_), Stage::Sending) => {
                let text = format!("neither acknowledgement nor reply came within {limit:?}");
                (ErrorKind::Unknown, text)
            }
            (Err(_), Stage::Stored(receipt)) => {
                let text = format!(
                    "no consumer replied to message {} in {} within {limit:?}",
                    receipt.message_id, receipt.queue
                );
                (ErrorKind::Unknown, text)
            }
        };
        let error = Error::new(kind, REQUEST, text).on(&*topic);
        Err(match stage {
            Stage::Stored(receipt) => error.with_receipt(*receipt),
            Stage::Opening | Stage::Sending => error,
        })
    }

    async fn ask(
        &self,
        mut message: Message,
        mut deadline: Instant,
        stage: &mut Stage,
    ) -> Result<Reply> {
        self.find_topic(&message.topic, &mut deadline).await?;
        let mut awaited =
            self.client().inner.inboxes().open(&message.topic, None, deadline).await?;
        message.reply = Some(Arc::new(awaited.address()));
        *stage = Stage::Sending;
        tokio::select! {
            // Its acknowledgement may be late or lost.
            reply = awaited.reply() => return reply,
            sent = self.send(message) => match sent {
                Ok(receipt) => *stage = Stage::Stored(Box::new(receipt)),
                // It is stored, and a reply says more than the disk.
                Err(error) if error.kind() == ErrorKind::StoredWeaker => {
                    if let Some(receipt) = error.receipt() {
                        *stage = Stage::Stored(Box::new(receipt.clone()));
                    }
                }
                Err(error) => return Err(error),
            },
        }
        awaited.reply().await
    }
}
