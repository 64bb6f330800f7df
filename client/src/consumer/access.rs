//! Consuming for a group without being its member.
//!
//! Invariants:
//! - brokers reject commits and returned messages for a queue that a member owns
//!   (promise: one-owner);
//! - a group's id on a broker is looked up again when the broker no longer knows it.

use super::consume_from::ConsumeFrom;
use super::growth_gate::GrowthGate;
use super::retry::{SendBackContent, SendBackRequest, send_back_to_broker};
use super::simple::{AckSender, ReceiptHandle, SettleAction, check_invisible_time};
use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::connection::RequestHeader;
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::queues::{BrokerShard, PullRequest, Pulled, QueueLocation, may_be_moving};
use crate::record::Record;
use crate::route::{BrokerRoute, TopicRoute};
use crate::rpc::BrokerRpc;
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
/// themselves, as clients behind a gateway do. [`Client::group_access`] creates it; clones share
/// their caches.
///
/// It is not a member of the group. While the group has members that own a queue, commits there
/// fail with [`ErrorKind::Fenced`](crate::ErrorKind::Fenced).
#[derive(Clone)]
pub struct GroupAccess {
    pub(super) client: Client,
    pub(super) group: Arc<str>,
    /// Distinguishes the applications that act for consumers of the group.
    pub(super) id: wire::MemberId,
    /// Cached id of the group on each broker.
    group_id_by_broker: Arc<Mutex<HashMap<Arc<str>, u32>>>,
    ack_sender: Arc<AckSender>,
    pub(super) growth_gate: Arc<GrowthGate>,
    /// A request for a group that does not exist creates it.
    pub(crate) creates_group: bool,
}

/// A gateway's consumer for which an offset is committed.
#[derive(Clone, Copy, Default)]
pub(super) struct CommittingMember {
    pub(super) id: wire::MemberId,
    /// Whether the commit may move the offset back.
    pub(super) may_rewind: bool,
}

impl GroupAccess {
    pub(crate) fn new(client: Client, group: Arc<str>) -> GroupAccess {
        let pool = client.inner.pool();
        let timeout = client.inner.request_timeout();
        let receipts = Arc::new(AckSender::new(pool, timeout));
        let (high, low) = Uuid::new_v4().as_u64_pair();
        let id = wire::MemberId::new(high, low);
        // Only commits tell where the consumers of a gateway start.
        let gate = GrowthGate::new(
            client.inner.routes(),
            client.admin().rpc(),
            &group,
            Some(ConsumeFrom::First),
        );
        GroupAccess {
            client,
            group,
            id,
            group_id_by_broker: Arc::default(),
            ack_sender: receipts,
            growth_gate: Arc::new(gate),
            creates_group: true,
        }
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
        self.pull_with(PullRequest { wait, ..PullRequest::new(queue, filter, offset, max) }).await
    }

    /// Like [`GroupAccess::pull`], but fails with [`ErrorKind::Fenced`](crate::ErrorKind::Fenced) while a
    /// member owns the queue, also if one gets it during the wait.
    pub async fn pull_unowned(
        &self,
        queue: &Queue,
        filter: &Filter,
        offset: u64,
        max: usize,
        wait: Duration,
    ) -> Result<Pulled> {
        self.pull_with(PullRequest {
            wait,
            requires_unowned_queue: true,
            ..PullRequest::new(queue, filter, offset, max)
        })
        .await
    }

    pub(crate) async fn pull_with(&self, pull: PullRequest<'_>) -> Result<Pulled> {
        let rpc = self.client.admin().rpc();
        self.call_queue_host_with_group_id(&rpc, pull.queue, |at, group| {
            rpc.pull_at(at, PullRequest { group_id: group, ..pull })
        })
        .await
    }

    /// Sends a request to the broker that hosts a queue, with the group's id on that broker.
    pub(super) async fn call_queue_host_with_group_id<T, F: Future<Output = Result<T>>>(
        &self,
        rpc: &BrokerRpc,
        queue: &Queue,
        request: impl Fn(QueueLocation, u32) -> F,
    ) -> Result<T> {
        let routes = self.client.inner.routes();
        let request = &request;
        let with_group_id = |at: QueueLocation| async move {
            self.call_broker_with_group_id(rpc, &at.place.broker, |group| {
                request(at.clone(), group)
            })
            .await
        };
        rpc.call_following_moves(&routes, queue, with_group_id).await
    }

    /// Sends a request with the group's id on a broker.
    pub(super) async fn call_broker_with_group_id<T, F: Future<Output = Result<T>>>(
        &self,
        rpc: &BrokerRpc,
        broker: &Arc<str>,
        request: impl Fn(u32) -> F,
    ) -> Result<T> {
        loop {
            let resolved = self.resolve_group_id(rpc, broker).await?;
            let result = request(resolved.id).await;
            if !self.evict_group_id_if_stale(&result, &resolved) {
                return result;
            }
        }
    }

    /// Returns the group's committed offset in a queue: the next one that it consumes. Fails with
    /// [`ErrorKind::Fenced`](crate::ErrorKind::Fenced) while a member owns the queue.
    pub async fn committed(&self, queue: &Queue) -> Result<Option<u64>> {
        let rpc = &self.client.admin().rpc();
        let offsets = self.call_queue_host_with_group_id(rpc, queue, |at, group| async move {
            rpc.group_queue_offsets(&at.place, group, at.topic_id, at.queue.number_on_host()).await
        });
        let offsets = offsets.await.map_err(|error| error.on(queue.to_string()))?;
        if offsets.is_owned {
            let text = "a member of the group owns the queue";
            return Err(Error::new(ErrorKind::Fenced, "query offsets", text).on(queue.to_string()));
        }
        Ok(offsets.committed.map(|position| position.offset))
    }

    /// Commits an offset: the next one that the group consumes. As always, a commit below the
    /// committed offset changes nothing.
    pub async fn commit(&self, queue: &Queue, offset: u64) -> Result<()> {
        self.commit_as(queue, offset, None).await
    }

    /// Commits anonymously, or for a gateway's consumer.
    pub(super) async fn commit_as(
        &self,
        queue: &Queue,
        offset: u64,
        by: Option<CommittingMember>,
    ) -> Result<()> {
        let rpc = &self.client.admin().rpc();
        let committed = self.call_queue_host_with_group_id(rpc, queue, |at, group| async move {
            let entry =
                wire::CommitEntry::new(at.topic_id, at.queue.number_on_host(), offset, 0, 0, 0);
            commit(rpc, &at.place, group, entry, by).await
        });
        committed.await.map_err(|error| error.on(queue.to_string()))
    }

    /// Returns a message that could not be processed. It is delivered again after `delay`, or after
    /// the group's backoff, through the group's retry topic. After the group's maximum number of
    /// attempts, or with `dead_letter`, it becomes a dead letter. Returns whether it did.
    pub async fn return_message(
        &self,
        record: &Record,
        delay: Option<Duration>,
        dead_letter: bool,
        error: &str,
    ) -> Result<bool> {
        let args = &RetryLaterArgs { dead_letter, ..RetryLaterArgs::default() };
        self.send_back(SendBackRequest {
            content: SendBackContent::Record(record),
            delay,
            error,
            args,
        })
        .await
    }

    /// Puts a message that the group's canary has left into the group's retry topic.
    pub(crate) async fn take_over_from_canary(&self, record: &Record) -> Result<()> {
        let args = &RetryLaterArgs { from_canary: true, ..RetryLaterArgs::default() };
        let error = record.last_error().unwrap_or("the canary group has not processed it");
        let content = SendBackContent::Record(record);
        self.send_back(SendBackRequest { content, delay: None, error, args }).await.map(drop)
    }

    pub(super) async fn send_back(&self, request: SendBackRequest<'_>) -> Result<bool> {
        let rpc = &self.client.admin().rpc();
        let queue = request.content.queue();
        let returned = self.call_queue_host_with_group_id(rpc, queue, |at, group| {
            send_back_to_broker(rpc, at, group, request)
        });
        returned.await.map_err(|error| error.on(queue.to_string()))
    }

    /// Acknowledges a message that a simple consumer of the group received, here or in another
    /// application. Fails with [`ErrorKind::BadReceipt`](crate::ErrorKind::BadReceipt) if the
    /// message was redelivered.
    pub async fn ack(&self, handle: &ReceiptHandle) -> Result<()> {
        self.settle(handle, SettleAction::Ack).await.map(drop)
    }

    /// Hides a received message from the group for this long, from the time of the call: up to 12
    /// h. With 0 it is delivered again at once. Returns its new handle; the old one becomes
    /// invalid.
    pub async fn hide(&self, handle: &ReceiptHandle, time: Duration) -> Result<ReceiptHandle> {
        self.change_invisible_time(handle, time, false).await
    }

    pub(super) async fn change_invisible_time(
        &self,
        handle: &ReceiptHandle,
        time: Duration,
        keeps_receipt: bool,
    ) -> Result<ReceiptHandle> {
        let ms = check_invisible_time("hide", time, 0)?;
        let action = if keeps_receipt {
            SettleAction::RenewForMs(ms)
        } else {
            SettleAction::HideForMs("hide", ms)
        };
        Ok(ReceiptHandle { receipt: self.settle(handle, action).await?, ..handle.clone() })
    }

    /// Releases a received message as if the group had never got it: it is delivered again at once,
    /// and this delivery does not count as an attempt. The handle becomes invalid. Brokers older
    /// than this method count the attempt.
    pub async fn give_back(&self, handle: &ReceiptHandle) -> Result<()> {
        self.settle(handle, SettleAction::Release).await.map(drop)
    }

    /// Acknowledges, hides or releases a popped message, following queue moves. Returns the receipt
    /// that it has afterwards.
    pub(super) fn settle<'a>(
        &'a self,
        handle: &'a ReceiptHandle,
        action: SettleAction,
    ) -> BoxFuture<'a, Result<Receipt>> {
        Box::pin(async move {
            let rpc = &self.client.admin().rpc();
            let receipt = handle.receipt;
            let with_target = |error: Error| error.on(handle.to_string());
            // A retired broker is not waited for.
            let retired = || {
                rpc.pool.any_connected(&handle.broker).is_none().then_some(())?;
                // Routes list it for a while after its stop. A new broker with its name has other topic ids.
                let is_same = |on: &BrokerRoute| on.topic_id == receipt.topic();
                self.route_if_queues_moved(handle)
                    .filter(|route| route.master(&handle.broker).is_none_or(is_same))
            };
            let topic = match handle.topic.clone().or_else(|| Some(Arc::clone(&retired()?.topic))) {
                Some(topic) => topic,
                None => {
                    let target = |group| (Arc::clone(&handle.broker), handle.shard, group);
                    let sent = self.call_broker_with_group_id(rpc, &handle.broker, |group| {
                        self.ack_sender.settle(target(group), receipt, action)
                    });
                    let sent = sent.await.map_err(with_target);
                    match self.topic_if_failed_by_move(handle, &sent).await {
                        Some(topic) => topic,
                        None => return sent,
                    }
                }
            };
            let queue = Queue::new(topic, Arc::clone(&handle.broker), receipt.queue());
            let sent = self.call_queue_host_with_group_id(rpc, &queue, |at, group| {
                self.ack_sender.settle_at(at, group, receipt, action)
            });
            sent.await.map_err(with_target)
        })
    }

    /// The route of a handle's topic, if queues of its broker have moved.
    fn route_if_queues_moved(&self, handle: &ReceiptHandle) -> Option<Arc<TopicRoute>> {
        let mut routes = self.client.inner.routes().changed_since(0).into_iter();
        routes.find(|route| route.places.topic_id(&handle.broker) == Some(handle.receipt.topic()))
    }

    /// The topic of a handle whose request has failed because its queue moved.
    async fn topic_if_failed_by_move(
        &self,
        handle: &ReceiptHandle,
        sent: &Result<Receipt>,
    ) -> Option<Arc<str>> {
        sent.as_ref().err().filter(|error| error.is_retryable() || error.status().is_none())?;
        let broker = &handle.broker;
        let id = handle.receipt.topic();
        match self.route_if_queues_moved(handle) {
            Some(route) => Some(Arc::clone(&route.topic)),
            None if may_be_moving(sent) => {
                let topics = self.client.admin().topic_ids(broker, "").await.ok()?;
                topics
                    .into_iter()
                    .find(|(_, topic_id)| *topic_id == id)
                    .map(|(name, _)| name.into())
            }
            None => None,
        }
    }

    /// Returns the group's id on a broker, from the cache if possible.
    async fn resolve_group_id(
        &self,
        rpc: &BrokerRpc,
        broker: &Arc<str>,
    ) -> Result<ResolvedGroupId> {
        let broker = Arc::clone(broker);
        let cached = self.lock().get(&broker).copied();
        if let Some(id) = cached {
            return Ok(ResolvedGroupId { broker, id, is_fresh_lookup: false });
        }
        self.client.admin().discover_broker(&broker).await?;
        if !self.creates_group {
            Box::pin(self.client.admin().check_group_not_missing(&broker, &self.group)).await?;
        }
        let id = rpc.group_id_with_retry(&broker, &self.group).await?;
        self.lock().insert(Arc::clone(&broker), id);
        Ok(ResolvedGroupId { broker, id, is_fresh_lookup: true })
    }

    /// Whether a request failed because the group was deleted, and perhaps created again, since its
    /// id was looked up. If so, the cached id is evicted.
    fn evict_group_id_if_stale<T>(&self, result: &Result<T>, resolved: &ResolvedGroupId) -> bool {
        let status = result.as_ref().err().and_then(Error::status);
        let is_outdated = status == Some(Status::UnknownGroup) && !resolved.is_fresh_lookup;
        if is_outdated {
            self.lock().remove(&resolved.broker);
        }
        is_outdated
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Arc<str>, u32>> {
        self.group_id_by_broker.lock().expect("nothing panics with it locked")
    }
}

/// The id of a consumer group on a broker.
struct ResolvedGroupId {
    broker: Arc<str>,
    id: u32,
    /// The id was just looked up, not taken from the cache.
    is_fresh_lookup: bool,
}

async fn commit(
    rpc: &BrokerRpc,
    at: &BrokerShard,
    group: u32,
    entry: wire::CommitEntry,
    by: Option<CommittingMember>,
) -> Result<()> {
    let operation = "commit";
    let request = RequestHeader::new(Opcode::CommitOffsets, operation).shard(at.shard);
    let response = rpc.call(&at.broker, request, |fbb| {
        let entries = Some(fbb.create_vector(&[entry]));
        let CommittingMember { id, may_rewind: rewinds } = by.unwrap_or_default();
        let follows_resets = by.is_some();
        let member = Some(&id);
        let args =
            wire::CommitOffsetsArgs { group, member, entries, follows_resets, rewinds, gaps: None };
        wire::CommitOffsets::create(fbb, &args)
    });
    let response = response.await?;
    let table = response.read::<wire::CommitOffsetsAnswer<'_>>(operation)?;
    match table.entries().into_iter().flatten().next().map(|entry| entry.status()) {
        Some(0) => Ok(()),
        Some(status) => Err(Error::from_status(operation, Status::from_code(status))),
        None => Err(Error::protocol(operation, "the response names no queue")),
    }
}
