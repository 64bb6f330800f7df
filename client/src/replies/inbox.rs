//! One inbox: the requests that wait for its replies, and the task that polls for them.

use super::{REQUEST, Reply};
use crate::connection::{RequestHeader, ResponseFrame};
use crate::error::{Error, Result};
use crate::pool::{ConnectionKey, ConnectionPool, ConnectionPurpose};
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

/// How long the broker waits for a reply before it responds without one. An inbox that no request
/// used for this long is closed.
const LONG_POLL_WAIT: Duration = Duration::from_secs(20);
/// Size limit of a response, unless one reply is larger.
const RESPONSE_BYTES_MAX: u32 = 1 << 20;

/// Whether the broker has the inbox.
#[derive(Debug, Clone)]
pub(super) enum InboxPhase {
    Opening,
    Open,
    /// The last poll of the broker failed, and is retried.
    Failed(Error),
    /// The inbox is no longer needed.
    Ended,
}

/// A reply inbox on one broker, with the requests that wait for its replies.
pub(super) struct ReplyInbox {
    broker: Arc<str>,
    shard: u16,
    name: String,
    pub(super) phase: watch::Sender<InboxPhase>,
    waiting: Mutex<InboxWaiters>,
}

#[derive(Default)]
struct InboxWaiters {
    by_correlation_id: HashMap<String, oneshot::Sender<Reply>>,
    /// When the last request began or ended.
    last_used: Option<Instant>,
}

impl ReplyInbox {
    pub(super) fn new(broker: &BrokerRoute) -> ReplyInbox {
        let name = uuid::Uuid::new_v4().simple().to_string();
        ReplyInbox {
            broker: Arc::clone(&broker.broker),
            // Any shard would do; this spreads the inboxes.
            shard: shard_of_group(&name, broker.shards),
            name,
            phase: watch::Sender::new(InboxPhase::Opening),
            waiting: Mutex::default(),
        }
    }

    fn lock_waiters(&self) -> MutexGuard<'_, InboxWaiters> {
        self.waiting.lock().expect("nothing panics with it locked")
    }

    /// Registers a request that expects a reply. Returns `None` if the inbox has ended.
    pub(super) fn expect_reply(self: &Arc<ReplyInbox>) -> Option<AwaitedReply> {
        let mut waiting = self.lock_waiters();
        if matches!(*self.phase.borrow(), InboxPhase::Ended) {
            return None;
        }
        waiting.last_used = Some(Instant::now());
        let (sender, reply) = oneshot::channel();
        // Random, so that the consumer of one request cannot reply to others.
        let correlation = uuid::Uuid::new_v4().simple().to_string();
        waiting.by_correlation_id.insert(correlation.clone(), sender);
        drop(waiting);
        Some(AwaitedReply { inbox: Arc::clone(self), correlation, reply })
    }

    /// Ends the inbox, and fails all waiting requests.
    pub(super) fn close(&self) {
        let mut waiting = self.lock_waiters();
        self.phase.send_replace(InboxPhase::Ended);
        waiting.by_correlation_id.clear();
    }

    /// Whether a request waits, or one did a short time ago: then late replies may come, which are counted. If not, the
    /// inbox has ended.
    fn is_needed_or_end(&self) -> bool {
        let waiting = self.lock_waiters();
        let was_used = waiting.last_used.is_some_and(|used| used.elapsed() < LONG_POLL_WAIT);
        let is_needed = was_used || !waiting.by_correlation_id.is_empty();
        if !is_needed {
            self.phase.send_replace(InboxPhase::Ended);
        }
        is_needed
    }

    /// Polls for replies for as long as requests need the inbox.
    pub(super) async fn run_poll_loop(
        self: Arc<ReplyInbox>,
        pool: Arc<ConnectionPool>,
        timeout: Duration,
        dropped: Arc<AtomicU64>,
    ) {
        let mut received = 0;
        let mut unclaimed = 0;
        let mut tries = 0;
        while self.is_needed_or_end() {
            // The first poll does not wait: its response confirms that the inbox exists.
            let is_open = matches!(*self.phase.borrow(), InboxPhase::Open);
            let wait = if is_open { LONG_POLL_WAIT } else { Duration::ZERO };
            let taken = self.poll_replies(&pool, timeout, wait, received, unclaimed).await;
            match taken.and_then(|response| self.dispatch_replies(&response)) {
                Ok((last, late)) => {
                    (received, unclaimed, tries) = (last.max(received), late, 0);
                    dropped.fetch_add(u64::from(late), Ordering::Relaxed);
                    if !is_open {
                        self.phase.send_replace(InboxPhase::Open);
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, broker = %self.broker, "no replies can be taken");
                    self.phase.send_replace(InboxPhase::Failed(error));
                    tries += 1;
                    tokio::time::sleep(BACKOFF.delay_after(tries)).await;
                }
            }
        }
    }

    async fn poll_replies(
        &self,
        pool: &ConnectionPool,
        timeout: Duration,
        wait: Duration,
        last_reply_number: u64,
        unclaimed: u32,
    ) -> Result<ResponseFrame> {
        let connection = pool
            .get(&ConnectionKey::broker(&self.broker, self.shard, ConnectionPurpose::Fetch))
            .await?;
        let request = RequestHeader::new(Opcode::AwaitReplies, REQUEST).shard(self.shard);
        let call = connection.call(request, wait + timeout, |fbb| {
            let name = fbb.create_string(&self.name);
            let args = AwaitRepliesArgs {
                inboxes: Some(fbb.create_vector(&[name])),
                received: last_reply_number,
                wait_ms: wait.as_millis() as u32,
                max_bytes: RESPONSE_BYTES_MAX,
                unwanted: unclaimed,
            };
            AwaitReplies::create(fbb, &args)
        });
        // Retrying a poll is always safe.
        call.await.map_err(Error::mark_never_sent)
    }

    /// Gives replies to their requests. Returns the number of the last one, and for how many no request waits.
    fn dispatch_replies(&self, response: &ResponseFrame) -> Result<(u64, u32)> {
        let last = response.read::<AwaitRepliesAnswer<'_>>(REQUEST)?.last();
        let queue = Arc::new(Queue::new("", Arc::clone(&self.broker), 0));
        let records = response.records();
        let mut at = 0;
        let mut late = 0;
        while at < records.len() {
            let (end, _) =
                record::read_at(&records, at).map_err(|error| Error::protocol(REQUEST, error))?;
            let reply = Record::verify(&queue, self.shard, records.slice(at..end));
            at = end;
            let taken = reply.is_ok_and(|reply| {
                let address = reply.reply_address();
                let request = address
                    .and_then(|to| self.lock_waiters().by_correlation_id.remove(&to.correlation));
                request.is_some_and(|request| request.send(Reply::new(reply)).is_ok())
            });
            late += u32::from(!taken);
        }
        Ok((last, late))
    }
}

/// A request that waits for its reply. Dropping it ends the waiting.
pub(crate) struct AwaitedReply {
    inbox: Arc<ReplyInbox>,
    correlation: String,
    reply: oneshot::Receiver<Reply>,
}

impl AwaitedReply {
    /// Waits until the broker has confirmed the inbox, or the attempt has failed.
    pub(super) async fn wait_open(&self) -> Result<()> {
        let mut phase = self.inbox.phase.subscribe();
        match phase.wait_for(|phase| !matches!(phase, InboxPhase::Opening)).await.as_deref() {
            Ok(InboxPhase::Failed(error)) => Err(error.clone()),
            Ok(InboxPhase::Open | InboxPhase::Opening) => Ok(()),
            Ok(InboxPhase::Ended) | Err(_) => Err(Error::closed(REQUEST)),
        }
    }

    pub(crate) fn address(&self) -> ReplyAddress {
        let ReplyInbox { broker, shard, name, .. } = &*self.inbox;
        let inbox = format!("{broker}/{shard}/{name}").into();
        ReplyAddress { inbox, correlation: self.correlation.clone() }
    }

    pub(crate) async fn reply(&mut self) -> Result<Reply> {
        (&mut self.reply).await.map_err(|_| Error::closed(REQUEST))
    }
}

impl Drop for AwaitedReply {
    fn drop(&mut self) {
        let mut waiting = self.inbox.lock_waiters();
        waiting.by_correlation_id.remove(&self.correlation);
        waiting.last_used = Some(Instant::now());
    }
}
