//! Consuming for a group without being its member.
//!
//! Invariants:
//! - a queue that a member owns is neither committed nor are its messages returned: brokers refuse
//!   that (promise: one-owner);
//! - a group's number on a broker is asked for again when the broker does not know it any more.

use super::explicit::{Pull, Pulled};
use super::feed::BrokerShard;
use super::offsets::Asker;
use super::retry::{Content, Returning, return_record};
use super::simple::{ReceiptHandle, Receipts, check_time};
use crate::client::Client;
use crate::connection::Request;
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::record::Record;
use crate::types::Queue;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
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
        let (asker, routes) = (self.client.admin().asker(), self.client.inner.routes());
        let queue = pull.queue;
        let mut known = self.number(&asker, &queue.broker).await?;
        loop {
            let pulled = asker.pull(&routes, Pull { group: known.id, ..pull }).await;
            if !self.is_outdated(&pulled, &known) {
                return pulled;
            }
            known = self.number(&asker, &queue.broker).await?;
        }
    }

    /// Returns the group's committed offset in a queue: the next one that it consumes. Fails with
    /// [`ErrorKind::Fenced`](crate::ErrorKind::Fenced) while a member owns the queue.
    pub async fn committed(&self, queue: &Queue) -> Result<Option<u64>> {
        let (asker, routes) = (self.client.admin().asker(), self.client.inner.routes());
        let (place, topic) = asker.place_of(&routes, queue).await?;
        let mut known = self.number(&asker, &queue.broker).await?;
        loop {
            let standing = asker.standing(&place, known.id, (topic, queue.id)).await;
            if !self.is_outdated(&standing, &known) {
                let standing = standing.map_err(|error| error.on(queue.to_string()))?;
                if standing.is_owned {
                    let text = "a member of the group owns the queue";
                    let error = Error::new(ErrorKind::Fenced, "query offsets", text);
                    return Err(error.on(queue.to_string()));
                }
                return Ok(standing.committed.map(|position| position.offset));
            }
            known = self.number(&asker, &queue.broker).await?;
        }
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
        let (asker, routes) = (self.client.admin().asker(), self.client.inner.routes());
        let (place, topic) = asker.place_of(&routes, queue).await?;
        let entry = wire::CommitEntry::new(topic, queue.id, offset, 0, 0, 0);
        let mut known = self.number(&asker, &queue.broker).await?;
        loop {
            let committed = commit(&asker, &place, known.id, entry, by).await;
            if !self.is_outdated(&committed, &known) {
                return committed.map_err(|error| error.on(queue.to_string()));
            }
            known = self.number(&asker, &queue.broker).await?;
        }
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
        let (asker, routes) = (self.client.admin().asker(), self.client.inner.routes());
        let queue = returning.content.queue();
        let mut known = self.number(&asker, &queue.broker).await?;
        loop {
            let returned = return_record(&asker, &routes, known.id, returning).await;
            if !self.is_outdated(&returned, &known) {
                return returned.map_err(|error| error.on(queue.to_string()));
            }
            known = self.number(&asker, &queue.broker).await?;
        }
    }

    /// Acknowledges a message that a simple consumer of the group received, here or in another
    /// application. Fails with [`ErrorKind::BadReceipt`](crate::ErrorKind::BadReceipt) if the
    /// message was handed out again.
    pub async fn ack(&self, handle: &ReceiptHandle) -> Result<()> {
        let asker = self.client.admin().asker();
        let mut known = self.number(&asker, &handle.broker).await?;
        loop {
            let target = (Arc::clone(&handle.broker), handle.shard, known.id);
            let acked =
                self.receipts.ack(target, vec![handle.receipt]).await.pop().unwrap_or(Ok(()));
            if !self.is_outdated(&acked, &known) {
                return acked.map_err(|error| error.on(handle.to_string()));
            }
            known = self.number(&asker, &handle.broker).await?;
        }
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
        let (asker, operation) = (self.client.admin().asker(), "hide");
        let invisible_ms = check_time(operation, time, 0)?;
        let mut known = self.number(&asker, &handle.broker).await?;
        loop {
            let target = (Arc::clone(&handle.broker), handle.shard, known.id);
            let changed = match keeps_receipt {
                true => self.receipts.renew(&target, handle.receipt, invisible_ms).await,
                false => {
                    self.receipts.change(operation, &target, handle.receipt, invisible_ms).await
                }
            };
            if !self.is_outdated(&changed, &known) {
                let receipt = changed.map_err(|error| error.on(handle.to_string()))?;
                return Ok(ReceiptHandle { receipt, ..handle.clone() });
            }
            known = self.number(&asker, &handle.broker).await?;
        }
    }

    /// Releases a received message as if the group had never got it: it is delivered again at once,
    /// and this delivery does not count as an attempt. The handle is void then. Brokers older than
    /// this method count the attempt.
    pub async fn give_back(&self, handle: &ReceiptHandle) -> Result<()> {
        let asker = self.client.admin().asker();
        let mut known = self.number(&asker, &handle.broker).await?;
        loop {
            let target = (Arc::clone(&handle.broker), handle.shard, known.id);
            let given = self.receipts.give_back(&target, &[handle.receipt]).await;
            let given = given.into_iter().next().unwrap_or(Ok(()));
            if !self.is_outdated(&given, &known) {
                return given.map_err(|error| error.on(handle.to_string()));
            }
            known = self.number(&asker, &handle.broker).await?;
        }
    }

    /// The number of the group on a broker.
    pub(super) async fn number(&self, asker: &Asker, broker: &Arc<str>) -> Result<Known> {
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
    pub(super) fn is_outdated<T>(&self, result: &Result<T>, known: &Known) -> bool {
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
pub(super) struct Known {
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
