//! One inbox: the requests that wait for its replies, and the task that takes them.

use super::{REQUEST, Reply};
use crate::connection::{Answer, Request};
use crate::error::{Error, Result};
use crate::pool::{Key, Pool, Purpose};
use crate::record::Record;
use crate::retry::BACKOFF;
use crate::route::BrokerRoute;
use crate::types::{Queue, ReplyAddress};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_group;
use ringmq_schema::record;
use ringmq_schema::reply::{AwaitReplies, AwaitRepliesAnswer, AwaitRepliesArgs};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{oneshot, watch};

/// How long the broker waits for a reply before it answers without one. An inbox that no request used for this long is
/// given up.
const WAIT: Duration = Duration::from_secs(20);
/// Bytes of an answer, unless one reply has more.
const BYTES: u32 = 1 << 20;

/// Whether the broker has the inbox.
#[derive(Debug, Clone)]
pub(super) enum Phase {
    Opening,
    Open,
    /// The broker did not answer, and is asked again.
    Failed(Error),
    /// Nobody needs it any more.
    Ended,
}

/// See the module.
pub(super) struct Inbox {
    broker: Arc<str>,
    shard: u16,
    name: String,
    pub(super) phase: watch::Sender<Phase>,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    requests: HashMap<String, oneshot::Sender<Reply>>,
    /// When the last request began or ended.
    used: Option<Instant>,
}

impl Inbox {
    pub(super) fn new(broker: &BrokerRoute) -> Inbox {
        let name = uuid::Uuid::new_v4().simple().to_string();
        Inbox {
            broker: Arc::clone(&broker.broker),
            // Any shard would do; this spreads them.
            shard: shard_of_group(&name, broker.shards),
            name,
            phase: watch::Sender::new(Phase::Opening),
            waiting: Mutex::default(),
        }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().expect("nothing panics with it locked")
    }

    /// A place for the reply to one request; `None` when the inbox was given up.
    pub(super) fn expect_reply(self: &Arc<Inbox>) -> Option<Awaited> {
        let mut waiting = self.waiting();
        if matches!(*self.phase.borrow(), Phase::Ended) {
            return None;
        }
        waiting.used = Some(Instant::now());
        let (sender, reply) = oneshot::channel();
        // Random, so that the consumer of one request cannot reply to others.
        let correlation = uuid::Uuid::new_v4().simple().to_string();
        waiting.requests.insert(correlation.clone(), sender);
        drop(waiting);
        Some(Awaited { inbox: Arc::clone(self), correlation, reply })
    }

    /// Nobody gets a reply any more.
    pub(super) fn close(&self) {
        let mut waiting = self.waiting();
        self.phase.send_replace(Phase::Ended);
        waiting.requests.clear();
    }

    /// Whether a request waits, or one did a short time ago: then late replies may come, which are counted. If not, the
    /// inbox has ended.
    fn is_needed(&self) -> bool {
        let waiting = self.waiting();
        let was_used = waiting.used.is_some_and(|used| used.elapsed() < WAIT);
        let is_needed = was_used || !waiting.requests.is_empty();
        if !is_needed {
            self.phase.send_replace(Phase::Ended);
        }
        is_needed
    }

    /// Takes replies for as long as requests need the inbox.
    pub(super) async fn follow(
        self: Arc<Inbox>,
        pool: Arc<Pool>,
        limit: Duration,
        dropped: Arc<AtomicU64>,
    ) {
        let (mut received, mut unwanted, mut tries) = (0, 0, 0);
        while self.is_needed() {
            // The first answer says that the inbox is there.
            let is_open = matches!(*self.phase.borrow(), Phase::Open);
            let wait = if is_open { WAIT } else { Duration::ZERO };
            let taken = self.ask(&pool, limit, wait, (received, unwanted)).await;
            match taken.and_then(|answer| self.hand_out(&answer)) {
                Ok((last, late)) => {
                    (received, unwanted, tries) = (last.max(received), late, 0);
                    dropped.fetch_add(u64::from(late), Ordering::Relaxed);
                    if !is_open {
                        self.phase.send_replace(Phase::Open);
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, broker = %self.broker, "no replies can be taken");
                    self.phase.send_replace(Phase::Failed(error));
                    tries += 1;
                    tokio::time::sleep(BACKOFF.after(tries)).await;
                }
            }
        }
    }

    async fn ask(
        &self,
        pool: &Pool,
        limit: Duration,
        wait: Duration,
        (received, unwanted): (u64, u32),
    ) -> Result<Answer> {
        let connection = pool.get(&Key::broker(&self.broker, self.shard, Purpose::Fetch)).await?;
        let request = Request::new(Opcode::AwaitReplies, REQUEST).shard(self.shard);
        let asked = connection.call(request, wait + limit, |fbb| {
            let name = fbb.create_string(&self.name);
            let args = AwaitRepliesArgs {
                inboxes: Some(fbb.create_vector(&[name])),
                received,
                wait_ms: wait.as_millis() as u32,
                max_bytes: BYTES,
                unwanted,
            };
            AwaitReplies::create(fbb, &args)
        });
        // Asking again is always safe.
        asked.await.map_err(Error::unsent)
    }

    /// Gives replies to their requests. Returns the number of the last one, and for how many no request waits.
    fn hand_out(&self, answer: &Answer) -> Result<(u64, u32)> {
        let last = answer.read::<AwaitRepliesAnswer<'_>>(REQUEST)?.last();
        let queue = Arc::new(Queue::new("", Arc::clone(&self.broker), 0));
        let (run, mut at, mut late) = (answer.run(), 0, 0);
        while at < run.len() {
            let (end, _) =
                record::read_one(&run, at).map_err(|error| Error::protocol(REQUEST, error))?;
            let reply = Record::verify(&queue, self.shard, run.slice(at..end));
            at = end;
            let taken = reply.is_ok_and(|reply| {
                let address = reply.reply_address();
                let request =
                    address.and_then(|to| self.waiting().requests.remove(&to.correlation));
                request.is_some_and(|request| request.send(Reply::new(reply)).is_ok())
            });
            late += u32::from(!taken);
        }
        Ok((last, late))
    }
}

/// A request that waits for its reply. Dropping it ends the waiting.
pub(crate) struct Awaited {
    inbox: Arc<Inbox>,
    correlation: String,
    reply: oneshot::Receiver<Reply>,
}

impl Awaited {
    /// Waits until the broker has answered for the inbox, or did not.
    pub(super) async fn opened(&self) -> Result<()> {
        let mut phase = self.inbox.phase.subscribe();
        match phase.wait_for(|phase| !matches!(phase, Phase::Opening)).await.as_deref() {
            Ok(Phase::Failed(error)) => Err(error.clone()),
            Ok(Phase::Open | Phase::Opening) => Ok(()),
            Ok(Phase::Ended) | Err(_) => Err(Error::closed(REQUEST)),
        }
    }

    pub(crate) fn address(&self) -> ReplyAddress {
        let Inbox { broker, shard, name, .. } = &*self.inbox;
        let inbox = format!("{broker}/{shard}/{name}").into();
        ReplyAddress { inbox, correlation: self.correlation.clone() }
    }

    pub(crate) async fn reply(&mut self) -> Result<Reply> {
        (&mut self.reply).await.map_err(|_| Error::closed(REQUEST))
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        let mut waiting = self.inbox.waiting();
        waiting.requests.remove(&self.correlation);
        waiting.used = Some(Instant::now());
    }
}
