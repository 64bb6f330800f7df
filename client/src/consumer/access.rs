//! Consuming for a group without being its member.
//!
//! Invariants:
//! - a queue that a member owns is neither committed nor are its messages returned: brokers refuse
//!   that (promise: one-owner);
//! - a group's number on a broker is asked for again when the broker does not know it any more.

use super::retry::{Content, Returning, return_record};
use super::simple::{ReceiptHandle, Receipts, Settle, check_time};
use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::connection::Request;
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::queues::{BrokerShard, Located, Pull, Pulled, is_closed};
use crate::record::Record;
use crate::route::{BrokerRoute, TopicRoute};
use crate::rpc::Asker;
use crate::types::Queue;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::pop::Receipt;
use ringmq_schema::retry::RetryLaterArgs;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use uuid::Uuid;

/// Reads, commits and returns messages for a group whose consumers share its queues among
/// themselves, as clients behind a gateway do. [`Client::group_access`] makes it; clones share what
/// they know.
///
/// It is no member of the group. While the group has members that own a queue, commits there fail
/// with [`ErrorKind::Fenced`](crate::ErrorKind::Fenced).
#[derive(Clone)]
pub struct GroupAccess {
    pub(super) client: Client,
    pub(super) group: Arc<str>,
    /// Tells apart programs that stand for consumers of the group.
    pub(super) id: wire::MemberId,
    /// Number of the group on each broker.
    ids: Arc<Mutex<HashMap<Arc<str>, u32>>>,
    receipts: Arc<Receipts>,
}

impl GroupAccess {
    pub(crate) fn new(client: Client, group: Arc<str>) -> GroupAccess {
        let (pool, limit) = (client.inner.pool(), client.inner.request_timeout());
        let receipts = Arc::new(Receipts::new(pool, limit));
        let (high, low) = Uuid::new_v4().as_u64_pair();
        let id = wire::MemberId::new(high, low);
        GroupAccess { client, group, id, ids: Arc::default(), receipts }
    }

    /// Returns at most `max` records of a queue from `offset` on. If there are none yet, it waits
    /// for one that the filter selects, at most this long.
    pub async fn pull(
        &self,
        queue: &Queue,
        filter: &Filter,
        offset: u64,
        max: usize,
        wait: Duration,
    ) -> Result<Pulled> {
        self.pull_as(Pull { wait, ..Pull::new(queue, filter, offset, max) }).await
    }

    /// Like [`GroupAccess::pull`], but fails with [`ErrorKind::Fenced`](crate::ErrorKind::Fenced) while a
    /// member owns the queue, also if one gets it during the wait. Brokers of 0.1.0 do not check that.
    pub async fn pull_unowned(
        &self,
        queue: &Queue,
        filter: &Filter,
        offset: u64,
        max: usize,
        wait: Duration,
    ) -> Result<Pulled> {
        self.pull_as(Pull { wait, unowned: true, ..Pull::new(queue, filter, offset, max) }).await
    }

    pub(super) async fn pull_as(&self, pull: Pull<'_>) -> Result<Pulled> {
        let asker = self.client.admin().asker();
        self.at_queue(&asker, pull.queue, |at, group| asker.pull_at(at, Pull { group, ..pull }))
            .await
    }

    /// Sends a request to the place of a queue, with the group's number on that broker.
    pub(super) async fn at_queue<T, F: Future<Output = Result<T>>>(
        &self,
        asker: &Asker,
        queue: &Queue,
        request: impl Fn(Located, u32) -> F,
    ) -> Result<T> {
        let (routes, request) = (self.client.inner.routes(), &request);
        let numbered = |at: Located| async move {
            self.at_broker(asker, &at.place.broker, |group| request(at.clone(), group)).await
        };
        asker.following(&routes, queue, numbered).await
    }

    /// Sends a request with the group's number on a broker.
    pub(super) async fn at_broker<T, F: Future<Output = Result<T>>>(
        &self,
        asker: &Asker,
        broker: &Arc<str>,
        request: impl Fn(u32) -> F,
    ) -> Result<T> {
        loop {
            let known = self.number(asker, broker).await?;
            let result = request(known.id).await;
            if !self.is_outdated(&result, &known) {
                return result;
            }
        }
    }

    /// Returns the group's committed offset in a queue: the next one that it consumes. Fails with
    /// [`ErrorKind::Fenced`](crate::ErrorKind::Fenced) while a member owns the queue.
    pub async fn committed(&self, queue: &Queue) -> Result<Option<u64>> {
        let asker = &self.client.admin().asker();
        let standing = self.at_queue(asker, queue, |at, group| async move {
            asker.standing(&at.place, group, at.ids()).await
        });
        let standing = standing.await.map_err(|error| error.on(queue.to_string()))?;
        if standing.is_owned {
            let text = "a member of the group owns the queue";
            return Err(Error::new(ErrorKind::Fenced, "query offsets", text).on(queue.to_string()));
        }
        Ok(standing.committed.map(|position| position.offset))
    }

    /// Commits an offset: the next one that the group consumes. As always, a commit below the
    /// committed offset changes nothing.
    pub async fn commit(&self, queue: &Queue, offset: u64) -> Result<()> {
        self.commit_as(queue, offset, None).await
    }

    /// Commits for nobody, or for a consumer of a gateway: its holder, and whether it may go back.
    pub(super) async fn commit_as(
        &self,
        queue: &Queue,
        offset: u64,
        by: Option<(wire::MemberId, bool)>,
    ) -> Result<()> {
        let asker = &self.client.admin().asker();
        let committed = self.at_queue(asker, queue, |at, group| async move {
            let entry = wire::CommitEntry::new(at.topic_id, at.queue.number(), offset, 0, 0, 0);
            commit(asker, &at.place, group, entry, by).await
        });
        committed.await.map_err(|error| error.on(queue.to_string()))
    }

    /// Returns a message that could not be processed. It is delivered again after `pause`, or after
    /// the group's backoff, through the group's retry topic. After the group's highest number of
    /// attempts, or with `dead_letter`, it becomes a dead letter. Returns whether it did.
    pub async fn return_message(
        &self,
        record: &Record,
        pause: Option<Duration>,
        dead_letter: bool,
        error: &str,
    ) -> Result<bool> {
        let args = &RetryLaterArgs { dead_letter, ..RetryLaterArgs::default() };
        self.send_back(Returning { content: Content::Record(record), pause, error, args }).await
    }

    pub(super) async fn send_back(&self, returning: Returning<'_>) -> Result<bool> {
        let (asker, queue) = (&self.client.admin().asker(), returning.content.queue());
        let returned =
            self.at_queue(asker, queue, |at, group| return_record(asker, at, group, returning));
        returned.await.map_err(|error| error.on(queue.to_string()))
    }

    /// Acknowledges a message that a simple consumer of the group received, here or in another
    /// application. Fails with [`ErrorKind::BadReceipt`](crate::ErrorKind::BadReceipt) if the
    /// message was handed out again.
    pub async fn ack(&self, handle: &ReceiptHandle) -> Result<()> {
        self.settle(handle, Settle::Ack).await.map(drop)
    }

    /// Hides a received message from the group for this long, from the time of the call: up to 12
    /// h. With 0 it is delivered again at once. Returns its new handle; the old one is void.
    pub async fn hide(&self, handle: &ReceiptHandle, time: Duration) -> Result<ReceiptHandle> {
        self.hide_as(handle, time, false).await
    }

    pub(super) async fn hide_as(
        &self,
        handle: &ReceiptHandle,
        time: Duration,
        keeps_receipt: bool,
    ) -> Result<ReceiptHandle> {
        let ms = check_time("hide", time, 0)?;
        let how = if keeps_receipt { Settle::Renew(ms) } else { Settle::Hide("hide", ms) };
        Ok(ReceiptHandle { receipt: self.settle(handle, how).await?, ..handle.clone() })
    }

    /// Releases a received message as if the group had never got it: it is delivered again at once,
    /// and this delivery does not count as an attempt. The handle is void then. Brokers older than
    /// this method count the attempt.
    pub async fn give_back(&self, handle: &ReceiptHandle) -> Result<()> {
        self.settle(handle, Settle::GiveBack).await.map(drop)
    }

    /// Returns the receipt that the message has afterwards.
    pub(super) fn settle<'a>(
        &'a self,
        handle: &'a ReceiptHandle,
        how: Settle,
    ) -> BoxFuture<'a, Result<Receipt>> {
        Box::pin(async move {
            let (asker, receipt) = (&self.client.admin().asker(), handle.receipt);
            let named = |error: Error| error.on(handle.to_string());
            // A retired broker is not waited for.
            let retired = || {
                asker.pool.any_ready(&handle.broker).is_none().then_some(())?;
                // Routes list it for a while after its stop. A new broker with its name has other topic ids.
                let is_same = |on: &BrokerRoute| on.topic_id == receipt.topic();
                self.moved_route(handle)
                    .filter(|route| route.master(&handle.broker).is_none_or(is_same))
            };
            let topic = match handle.topic.clone().or_else(|| Some(Arc::clone(&retired()?.topic))) {
                Some(topic) => topic,
                None => {
                    let target = |group| (Arc::clone(&handle.broker), handle.shard, group);
                    let sent = self.at_broker(asker, &handle.broker, |group| {
                        self.receipts.settle(target(group), receipt, how)
                    });
                    let sent = sent.await.map_err(named);
                    match self.moved_topic(handle, &sent).await {
                        Some(topic) => topic,
                        None => return sent,
                    }
                }
            };
            let queue = Queue::new(topic, Arc::clone(&handle.broker), receipt.queue());
            let sent = self.at_queue(asker, &queue, |at, group| {
                self.receipts.settle_at(at, group, receipt, how)
            });
            sent.await.map_err(named)
        })
    }

    /// The route of a handle's topic, if queues of its broker have moved.
    fn moved_route(&self, handle: &ReceiptHandle) -> Option<Arc<TopicRoute>> {
        let mut routes = self.client.inner.routes().changed_since(0).into_iter();
        routes.find(|route| route.places.topic_id(&handle.broker) == Some(handle.receipt.topic()))
    }

    /// The topic of a handle whose request has failed because its queue moved.
    async fn moved_topic(
        &self,
        handle: &ReceiptHandle,
        sent: &Result<Receipt>,
    ) -> Option<Arc<str>> {
        sent.as_ref().err().filter(|error| error.is_retryable() || error.status().is_none())?;
        let (broker, id) = (&handle.broker, handle.receipt.topic());
        match self.moved_route(handle) {
            Some(route) => Some(Arc::clone(&route.topic)),
            None if is_closed(sent) => {
                let topics = self.client.admin().topic_ids(broker, "").await.ok()?;
                topics.into_iter().find(|(_, of)| *of == id).map(|(name, _)| name.into())
            }
            None => None,
        }
    }

    /// The number of the group on a broker.
    async fn number(&self, asker: &Asker, broker: &Arc<str>) -> Result<Known> {
        let broker = Arc::clone(broker);
        let known = self.lock().get(&broker).copied();
        if let Some(id) = known {
            return Ok(Known { broker, id, is_new: false });
        }
        self.client.admin().meet(&broker).await?;
        let id = asker.group_id_patiently(&broker, &self.group).await?;
        self.lock().insert(Arc::clone(&broker), id);
        Ok(Known { broker, id, is_new: true })
    }

    /// Whether a request failed because the group was deleted, and perhaps created again, since its
    /// number was asked for.
    fn is_outdated<T>(&self, result: &Result<T>, known: &Known) -> bool {
        let status = result.as_ref().err().and_then(Error::status);
        let is_outdated = status == Some(Status::UnknownGroup) && !known.is_new;
        if is_outdated {
            self.lock().remove(&known.broker);
        }
        is_outdated
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Arc<str>, u32>> {
        self.ids.lock().expect("nothing panics with it locked")
    }
}

/// The number of a group on a broker.
struct Known {
    broker: Arc<str>,
    id: u32,
    /// It was asked for just now.
    is_new: bool,
}

async fn commit(
    asker: &Asker,
    at: &BrokerShard,
    group: u32,
    entry: wire::CommitEntry,
    by: Option<(wire::MemberId, bool)>,
) -> Result<()> {
    let operation = "commit";
    let request = Request::new(Opcode::CommitOffsets, operation).shard(at.shard);
    let answer = asker.ask(&at.broker, request, |fbb| {
        let entries = Some(fbb.create_vector(&[entry]));
        let ((member, rewinds), follows_resets) = (by.unwrap_or_default(), by.is_some());
        let member = Some(&member);
        let args = wire::CommitOffsetsArgs { group, member, entries, follows_resets, rewinds };
        wire::CommitOffsets::create(fbb, &args)
    });
    let answer = answer.await?;
    let table = answer.read::<wire::CommitOffsetsAnswer<'_>>(operation)?;
    match table.entries().into_iter().flatten().next().map(|entry| entry.status()) {
        Some(0) => Ok(()),
        Some(status) => Err(Error::of_status(operation, Status::from_code(status))),
        None => Err(Error::protocol(operation, "the response names no queue")),
    }
}
