//! A consumer of another system, for which a gateway reads, commits and locks.
//!
//! It is not a member of its group. Brokers hold its locks, and notify it of resets, so it can move
//! between gateways.

use super::access::{CommittingMember, GroupAccess};
use super::consume_from::ConsumeFrom;
use super::group_start::GroupStartTracker;
use super::retry::{SendBackContent, SendBackRequest};
use super::simple::{ReceiptHandle, SettleAction, check_invisible_time};
use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::connection::{RequestHeader, TableBuilder};
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::message::Message;
use crate::queues::{PullRequest, Pulled};
use crate::record::Record;
use crate::retry::RetryDeadline;
use crate::types::Queue;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::{lock_holder_id, shard_of_group};
use ringmq_schema::retry::RetryLaterArgs;
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

const LOCK: &str = "lock queues";

/// A broker and its number of shards.
type BrokerAndShardCount = (Arc<str>, u16);
/// Queues by the id of their topic and their number on one broker.
type QueuesById = HashMap<(u32, u32), Queue>;

/// Identifies the owner of queue locks. The default value holds none.
#[derive(Debug, Clone, Copy, Default)]
pub struct Holder(wire::MemberId);

impl Holder {
    /// The holder with this hash of what identifies a consumer.
    pub fn new(hash: u128) -> Holder {
        let id = lock_holder_id(hash);
        Holder(wire::MemberId::new((id >> 64) as u64, id as u64))
    }
}

/// The result of a pull.
#[derive(Debug)]
pub enum Fetched {
    /// Messages, or none.
    Records(Pulled),
    /// The group was reset. Commits are ignored until the consumer pulls from this offset.
    Reset(u64),
}

/// Options for sending a failed message back to the broker.
#[derive(Debug, Clone, Copy)]
pub struct Return<'a> {
    /// Delay before redelivery; `None` uses the group's backoff.
    pub pause: Option<Duration>,
    /// Whether the message becomes a dead letter, if the consumer has its own attempt limit.
    pub is_dead: Option<bool>,
    /// The error of the last attempt.
    pub error: &'a str,
}

/// A gateway's handle for one external consumer in a consumer group.
#[derive(Clone)]
pub struct Foreign {
    access: GroupAccess,
    holder: Holder,
    skips_finished: bool,
}

impl Foreign {
    /// The consumer that locks as this holder.
    pub fn new(access: GroupAccess, holder: Holder) -> Foreign {
        Foreign { access, holder, skips_finished: false }
    }

    /// Whether its pulls leave out what other kinds of consumer have finished for the group. That is
    /// wrong for a consumer that can seek, or that broadcasts.
    pub fn skipping_finished(self, skips_finished: bool) -> Foreign {
        Foreign { skips_finished, ..self }
    }

    /// The ID of a queue's topic at its broker, if that is known. A topic that is created again has another.
    pub fn topic_id<'a>(&'a self, queue: &'a Queue) -> BoxFuture<'a, Option<u32>> {
        Box::pin(async move {
            let route = self.access.client.inner.routes().get(&queue.topic).await.ok()?;
            route.topic_incarnation_of(queue)
        })
    }

    /// Starts the group in a queue's topic, unless it has started or committed there. Returns the
    /// offsets of the queue's messages from before that start.
    pub fn begin<'a>(&'a self, queue: &'a Queue) -> BoxFuture<'a, Result<Range<u64>>> {
        Box::pin(async move {
            let access = &self.access;
            let rpc = &access.client.admin().rpc();
            let group_starts =
                &GroupStartTracker::new(&access.group, Some(ConsumeFrom::Last), rpc.clone());
            let first = access.call_queue_host_with_group_id(rpc, queue, |at, group| async move {
                let route = access.client.inner.routes().get(&queue.topic).await?;
                let master = route.master(&at.place.broker).ok_or_else(|| {
                    Error::new(ErrorKind::Unreachable, "begin group", "the broker is offline")
                })?;
                group_starts.record_start_on_broker(master, &queue.topic, group).await?;
                let offsets = rpc
                    .group_queue_offsets(&at.place, group, at.topic_id, at.queue.number_on_host())
                    .await?;
                let start = offsets.end_at_group_start.unwrap_or(0).max(offsets.min);
                Ok(offsets.min..start)
            });
            first.await.map_err(|error| error.on(queue.to_string()))
        })
    }

    /// As [`GroupAccess::pull_unowned`], also from a queue that this consumer has locked.
    pub fn pull<'a>(
        &'a self,
        (queue, filter): (&'a Queue, &'a Filter),
        offset: u64,
        max: usize,
        wait: Duration,
    ) -> BoxFuture<'a, Result<Fetched>> {
        Box::pin(async move {
            let pull = PullRequest::new(queue, filter, offset, max);
            let holder = Some(self.holder.0);
            let pulled = self
                .access
                .pull_with(PullRequest {
                    wait,
                    requires_unowned_queue: true,
                    lock_holder: holder,
                    skips_finished: self.skips_finished,
                    ..pull
                })
                .await?;
            Ok(if pulled.was_reset {
                Fetched::Reset(pulled.next_offset)
            } else {
                Fetched::Records(pulled)
            })
        })
    }

    /// Whether the consumer may get the first message of a queue: the group has committed the earlier
    /// messages of its message groups, which are in other queues if the topic has grown. Unless the
    /// consumer `always_commits`, this stops waiting for a group that commits nothing.
    pub fn may_begin_queue<'a>(
        &'a self,
        queue: &'a Queue,
        always_commits: bool,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            for (parent, end) in self.access.client.inner.routes().parents_of(queue) {
                if !self.access.growth_gate.is_parent_done(&parent, end, always_commits).await {
                    return false;
                }
            }
            true
        })
    }

    /// Commits an offset, with `rewinds` also a lower one. After a reset that the consumer has not
    /// followed, nothing happens.
    pub fn commit<'a>(
        &'a self,
        queue: &'a Queue,
        offset: u64,
        rewinds: bool,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let member = CommittingMember { id: self.holder.0, may_rewind: rewinds };
            match self.access.commit_as(queue, offset, Some(member)).await {
                Err(error) if error.status() == Some(Status::WasReset) => Ok(()),
                committed => committed,
            }
        })
    }

    /// Locks queues for the duration of `lease`, or with `None` releases them. Returns those that
    /// the consumer has. A queue that does not exist counts as locked, since nobody can read it.
    /// `sequence` is the consumer's number of its request.
    pub fn lock<'a>(
        &'a self,

        queues: &'a [Queue],
        lease: Option<Duration>,
        sequence: i32,
    ) -> BoxFuture<'a, Result<HashSet<Queue>>> {
        Box::pin(async move {
            let mut retry = RetryDeadline::new(self.access.client.inner.request_timeout());
            loop {
                let (mut locked, by_host) =
                    self.split_missing_and_by_host(queues, lease.is_some()).await?;
                let request: Vec<_> = by_host
                    .iter()
                    .map(|(host, by_id)| self.lock_at(host, by_id, lease, sequence))
                    .collect();
                let mut failed = None;
                let mut granted = 0;
                for result in futures_util::future::join_all(request).await {
                    match result {
                        Ok(queues) => {
                            granted += 1;
                            locked.extend(queues);
                        }
                        Err(error) => failed = Some(error),
                    }
                }
                match failed {
                    Some(error) if granted == 0 || error.kind() == ErrorKind::Busy => {
                        retry.back_off(error).await?
                    }
                    // The queues on an offline broker do not hold up those that have left it.
                    _ => return Ok(locked),
                }
            }
        })
    }

    /// Returns the queues of topics that do not exist, if they count as locked, and where the others are.
    async fn split_missing_and_by_host(
        &self,
        queues: &[Queue],
        is_locking: bool,
    ) -> Result<(HashSet<Queue>, HashMap<BrokerAndShardCount, QueuesById>)> {
        let client = &self.access.client;
        let mut locked = HashSet::new();
        let mut absent = HashSet::new();
        let mut by_host: HashMap<BrokerAndShardCount, QueuesById> = HashMap::new();
        for queue in queues {
            if !absent.contains(&queue.topic) {
                match client.inner.routes().get(&queue.topic).await {
                    Ok(route) => {
                        let queue = route.queue(&queue.broker, queue.id);
                        if let Some(on) = route.master(queue.host()) {
                            let there =
                                by_host.entry((Arc::clone(&on.broker), on.shards)).or_default();
                            there.insert((on.topic_id, queue.number_on_host()), queue);
                        }
                        continue;
                    }
                    Err(error) if error.kind() == ErrorKind::NotFound => {
                        // The name servers may only have missed its broker, which has the locks.
                        client.admin().gone(queue).await?.ok_or(error)?;
                        absent.insert(&queue.topic)
                    }
                    Err(error) => return Err(error),
                };
            }
            locked.extend(is_locking.then(|| queue.clone()));
        }
        Ok((locked, by_host))
    }

    async fn lock_at(
        &self,
        (broker, shards): &BrokerAndShardCount,
        by_id: &QueuesById,
        lease: Option<Duration>,
        sequence: i32,
    ) -> Result<Vec<Queue>> {
        let access = &self.access;
        let rpc = &self.access.client.admin().rpc();
        let refs: Vec<_> =
            by_id.keys().map(|(topic, id)| wire::QueueRef::new(*topic, *id)).collect();
        let request = RequestHeader::new(Opcode::LockQueues, LOCK)
            .shard(shard_of_group(&access.group, *shards));
        let build = |fbb: &mut TableBuilder| {
            let args = wire::LockQueuesArgs {
                group: Some(fbb.create_string(&access.group)),
                holder: Some(&self.holder.0),
                queues: Some(fbb.create_vector(&refs)),
                lease_ms: lease.map_or(0, |it| u32::try_from(it.as_millis()).unwrap_or(u32::MAX)),
                release: lease.is_none(),
                sequence: Some(sequence),
            };
            wire::LockQueues::create(fbb, &args)
        };
        // This creates the group.
        let response = access.call_broker_with_group_id(rpc, broker, |_| async {
            rpc.control_connection(broker).await?.call(request, rpc.timeout, build).await
        });
        let response = response.await.map_err(|error| error.on(&**broker))?;
        let granted =
            response.read::<wire::LockQueuesAnswer<'_>>(LOCK)?.locked().into_iter().flatten();
        Ok(granted.filter_map(|it| by_id.get(&(it.topic(), it.queue())).cloned()).collect())
    }

    /// As [`GroupAccess::return_message`].
    pub fn return_message<'a>(
        &'a self,
        record: &'a Record,
        options: Return<'a>,
    ) -> BoxFuture<'a, Result<bool>> {
        self.send_back(SendBackContent::Record(record), options)
    }

    /// Returns a message of which the consumer has only the content, and the number of its
    /// deliveries. `queue` is a queue of its topic, and `offset` its offset there if that is known.
    pub fn return_copy<'a>(
        &'a self,
        (message, attempts): (&'a Message, u32),
        (queue, offset): (&'a Queue, Option<u64>),
        options: Return<'a>,
    ) -> BoxFuture<'a, Result<bool>> {
        self.send_back(SendBackContent::Copy { message, attempts, queue, offset }, options)
    }

    /// Redelivers this record to a pop consumer group after a delay, with `attempts` deliveries
    /// already counted.
    pub fn pop_again<'a>(
        &'a self,
        record: &'a Record,
        attempts: u32,
        delay: Duration,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let queue = record.queue();
            let offset = Some(record.offset());
            let message = &Message::new(Arc::clone(&queue.topic), "");
            let content = SendBackContent::Copy { message, attempts, queue, offset };
            let args = &RetryLaterArgs { in_place: true, ..RetryLaterArgs::default() };
            let returning = SendBackRequest { content, delay: Some(delay), error: "", args };
            self.access.send_back(returning).await.map(drop)
        })
    }

    fn send_back<'a>(
        &'a self,
        content: SendBackContent<'a>,
        options: Return<'a>,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let args = &RetryLaterArgs {
                member_high: self.holder.0.high(),
                member_low: self.holder.0.low(),
                dead_letter: options.is_dead == Some(true),
                own_limit: options.is_dead.is_some(),
                ..RetryLaterArgs::default()
            };
            self.access
                .send_back(SendBackRequest {
                    content,
                    delay: options.pause,
                    error: options.error,
                    args,
                })
                .await
        })
    }

    /// As [`GroupAccess::hide`], but the consumer's handle stays valid, so that it can acknowledge at any
    /// gateway.
    pub fn renew<'a>(
        &'a self,
        handle: &'a ReceiptHandle,
        time: Duration,
    ) -> BoxFuture<'a, Result<ReceiptHandle>> {
        Box::pin(self.access.change_invisible_time(handle, time, true))
    }
}

/// Starts a group in a topic as its first consumer would, at the first message.
pub fn start_group<'a>(
    client: &'a Client,
    group: &'a str,
    topic: &'a Arc<str>,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let routes = client.inner.routes();
        routes.get(topic).await?;
        let group_starts = GroupStartTracker::new(group, None, client.admin().rpc());
        group_starts.record_start_on_all_brokers(&routes, std::iter::once(topic)).await
    })
}

/// As [`GroupAccess::give_back`], but the attempt counts. Unlike after [`GroupAccess::hide`], later
/// messages that are released do not overtake this one.
pub async fn nack(access: &GroupAccess, handle: &ReceiptHandle) -> Result<()> {
    access.settle(handle, SettleAction::Nack).await.map(drop)
}

/// As [`GroupAccess::hide`], for a message whose call is known to have failed.
pub async fn retry_after(
    access: &GroupAccess,
    handle: &ReceiptHandle,
    time: Duration,
) -> Result<ReceiptHandle> {
    let action = SettleAction::RetryAfterMs(check_invisible_time("hide", time, 0)?);
    Ok(ReceiptHandle { receipt: access.settle(handle, action).await?, ..handle.clone() })
}

/// The topic that stores a handle's message, if the handle names it, as it does for a retry.
pub fn stored_topic(handle: &ReceiptHandle) -> Option<&Arc<str>> {
    handle.topic.as_ref()
}

/// The backlog of a pop consumer group in a queue.
#[derive(Debug)]
pub struct PopBacklog {
    /// The next consecutive offsets that are not acknowledged.
    pub unacked: Range<u64>,
    /// See [`QueueProgress::is_blocked`](crate::QueueProgress::is_blocked).
    pub is_blocked: bool,
}

/// Returns a pop consumer group's backlog in a queue, from this offset on.
pub fn pop_backlog<'a>(
    access: &'a GroupAccess,
    queue: &'a Queue,
    from: u64,
) -> BoxFuture<'a, Result<PopBacklog>> {
    Box::pin(async move {
        let operation = "query lag";
        let rpc = &access.client.admin().rpc();
        let request = access.call_queue_host_with_group_id(rpc, queue, |at, group| async move {
            let (topic, number) = at.topic_and_queue_id();
            let request = RequestHeader::new(Opcode::QueryLag, operation).shard(at.place.shard);
            let response = rpc.call(&at.place.broker, request, |fbb| {
                let queues = Some(fbb.create_vector(&[wire::QueueRef::new(topic, number)]));
                wire::QueryLag::create(
                    fbb,
                    &wire::QueryLagArgs { group, queues, unacked_from: Some(from) },
                )
            });
            let response = response.await?;
            let table = response.read::<wire::QueryLagAnswer<'_>>(operation)?;
            if let Some(failed) = table.queues().into_iter().flatten().find(|it| it.status() != 0) {
                return Err(Error::from_status(operation, Status::from_code(failed.status())));
            }
            let unacked = table.unacked_from().max(from)..table.unacked_to();
            Ok(PopBacklog { unacked, is_blocked: table.blocked() })
        });
        request.await
    })
}

/// Whether queues with this broker's name may be on other brokers, so that it need not be online.
pub fn has_moves<'a>(client: &'a Client, topic: &'a str, broker: &'a str) -> BoxFuture<'a, bool> {
    Box::pin(async move {
        let routes = client.inner.routes();
        let route = match routes.cached_or_empty(topic) {
            None => routes.get(topic).await.ok(),
            known => known,
        };
        route.is_some_and(|route| route.places.created_queue_count(broker).is_some())
    })
}
