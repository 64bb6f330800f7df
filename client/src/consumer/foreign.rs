//! A consumer of another system, for which a gateway reads, commits and locks.
//!
//! It is no member of its group. Brokers hold its locks, and tell it of resets, so it can move between
//! gateways. Brokers of 0.2.0 do neither: see [`Foreign::has_state_at`].

use super::access::GroupAccess;
use super::explicit::{Pull, Pulled};
use super::retry::{Content, Returning};
use super::simple::ReceiptHandle;
use crate::boxed::BoxFuture;
use crate::connection::Request;
use crate::error::{ErrorKind, Result};
use crate::filter::Filter;
use crate::message::Message;
use crate::record::Record;
use crate::types::Queue;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::{holder, shard_of_group};
use ringmq_schema::retry::RetryLaterArgs;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

const LOCK: &str = "lock queues";

/// Who holds locks. The default holds none.
#[derive(Debug, Clone, Copy, Default)]
pub struct Holder(wire::MemberId);

impl Holder {
    /// The holder with this hash of what identifies a consumer.
    pub fn new(hash: u128) -> Holder {
        let id = holder(hash);
        Holder(wire::MemberId::new((id >> 64) as u64, id as u64))
    }
}

/// The result of a pull.
#[derive(Debug)]
pub enum Fetched {
    /// Messages, or none.
    Records(Pulled),
    /// The group was reset. Commits do not count until the consumer pulls from this offset.
    Reset(u64),
}

/// How a message is returned.
#[derive(Debug, Clone, Copy)]
pub struct Return<'a> {
    /// `None`: as the group's settings say.
    pub pause: Option<Duration>,
    /// Whether it becomes a dead letter, if the consumer has a limit of its own.
    pub is_dead: Option<bool>,
    /// Its last error.
    pub error: &'a str,
}

/// A consumer in its group.
#[derive(Clone)]
pub struct Foreign {
    access: GroupAccess,
    holder: Holder,
}

impl Foreign {
    /// The consumer that locks as this holder.
    pub fn new(access: GroupAccess, holder: Holder) -> Foreign {
        Foreign { access, holder }
    }

    /// Whether a broker holds locks and resets, and lets commits go back.
    pub fn has_state_at<'a>(&'a self, broker: &'a Arc<str>) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let admin = self.access.client.admin();
            admin.meet(broker).await?;
            Ok(admin.asker().control(broker).await?.has_gateway_state())
        })
    }

    /// The ID of a queue's topic at its broker, if that is known. A topic that is created again has another.
    pub fn topic_id<'a>(&'a self, queue: &'a Queue) -> BoxFuture<'a, Option<u32>> {
        Box::pin(async move {
            let route = self.access.client.inner.routes().get(&queue.topic).await.ok()?;
            route.master(&queue.broker).map(|master| master.topic_id)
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
            let (pull, holder) = (Pull::new(queue, filter, offset, max), Some(self.holder.0));
            let pulled = self.access.pull_as(Pull { wait, unowned: true, holder, ..pull }).await?;
            Ok(if pulled.was_reset {
                Fetched::Reset(pulled.next_offset)
            } else {
                Fetched::Records(pulled)
            })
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
            match self.access.commit_as(queue, offset, Some((self.holder.0, rewinds))).await {
                Err(error) if error.status() == Some(Status::WasReset) => Ok(()),
                committed => committed,
            }
        })
    }

    /// Locks queues of one broker with this many shards for the time of `lease`, or with `None`
    /// releases them. Returns those that the consumer has. A queue that does not exist counts as
    /// locked, since nobody can read it. `sequence` is the consumer's number of its request.
    pub fn lock<'a>(
        &'a self,
        (broker, shards): (&'a Arc<str>, u16),
        queues: &'a [Queue],
        lease: Option<Duration>,
        sequence: i32,
    ) -> BoxFuture<'a, Result<HashSet<Queue>>> {
        Box::pin(async move {
            let (access, mut locked, mut named) = (&self.access, HashSet::new(), HashMap::new());
            let (asker, routes) = (access.client.admin().asker(), access.client.inner.routes());
            let mut absent = HashSet::new();
            for queue in queues {
                if !absent.contains(&queue.topic) {
                    match routes.get(&queue.topic).await {
                        Ok(route) => {
                            let topic = route.master(broker).map(|master| master.topic_id);
                            named.extend(topic.map(|topic| ((topic, queue.id), queue)));
                            continue;
                        }
                        Err(error) if error.kind() == ErrorKind::NotFound => {
                            // The name servers may only have missed its broker, which has the locks.
                            access.client.admin().gone(queue).await?.ok_or(error)?;
                            absent.insert(&queue.topic)
                        }
                        Err(error) => return Err(error),
                    };
                }
                locked.extend(lease.map(|_| queue.clone()));
            }
            if named.is_empty() {
                return Ok(locked);
            }
            let refs: Vec<_> =
                named.keys().map(|(topic, id)| wire::QueueRef::new(*topic, *id)).collect();
            let request =
                Request::new(Opcode::LockQueues, LOCK).shard(shard_of_group(&access.group, shards));
            let answer = loop {
                // This creates the group.
                let known = access.number(&asker, broker).await?;
                let asked = asker.ask(broker, request, |fbb| {
                    let args = wire::LockQueuesArgs {
                        group: Some(fbb.create_string(&access.group)),
                        holder: Some(&self.holder.0),
                        queues: Some(fbb.create_vector(&refs)),
                        lease_ms: lease
                            .map_or(0, |it| u32::try_from(it.as_millis()).unwrap_or(u32::MAX)),
                        release: lease.is_none(),
                        sequence: Some(sequence),
                    };
                    wire::LockQueues::create(fbb, &args)
                });
                let answer = asked.await;
                if !access.is_outdated(&answer, &known) {
                    break answer.map_err(|error| error.on(&**broker))?;
                }
            };
            let granted = answer.read::<wire::LockQueuesAnswer<'_>>(LOCK)?.locked();
            let granted =
                granted.into_iter().flatten().filter_map(|it| named.get(&(it.topic(), it.queue())));
            locked.extend(granted.map(|queue| (*queue).clone()));
            Ok(locked)
        })
    }

    /// As [`GroupAccess::return_message`].
    pub fn return_message<'a>(
        &'a self,
        record: &'a Record,
        how: Return<'a>,
    ) -> BoxFuture<'a, Result<bool>> {
        self.send_back(Content::Record(record), how)
    }

    /// Returns a message of which the consumer has only the content, and the number of its deliveries.
    /// `queue` is a queue of its topic, and `offset` its place there if that is known.
    pub fn return_copy<'a>(
        &'a self,
        (message, attempts): (&'a Message, u32),
        (queue, offset): (&'a Queue, Option<u64>),
        how: Return<'a>,
    ) -> BoxFuture<'a, Result<bool>> {
        self.send_back(Content::Copy { message, attempts, queue, offset }, how)
    }

    /// Has a group that pops get this record again after a pause, with this many deliveries behind it.
    pub fn pop_again<'a>(
        &'a self,
        record: &'a Record,
        attempts: u32,
        pause: Duration,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (queue, offset) = (record.queue(), Some(record.offset()));
            let message = &Message::new(Arc::clone(&queue.topic), "");
            let content = Content::Copy { message, attempts, queue, offset };
            let args = &RetryLaterArgs { in_place: true, ..RetryLaterArgs::default() };
            let returning = Returning { content, pause: Some(pause), error: "", args };
            self.access.send_back(returning).await.map(drop)
        })
    }

    fn send_back<'a>(
        &'a self,
        content: Content<'a>,
        how: Return<'a>,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let args = &RetryLaterArgs {
                member_high: self.holder.0.high(),
                member_low: self.holder.0.low(),
                dead_letter: how.is_dead == Some(true),
                own_limit: how.is_dead.is_some(),
                ..RetryLaterArgs::default()
            };
            self.access
                .send_back(Returning { content, pause: how.pause, error: how.error, args })
                .await
        })
    }

    /// As [`GroupAccess::hide`], but the consumer's handle stays valid, so that it can acknowledge at any
    /// gateway. A broker of 0.2.0 returns another handle.
    pub fn renew<'a>(
        &'a self,
        handle: &'a ReceiptHandle,
        time: Duration,
    ) -> BoxFuture<'a, Result<ReceiptHandle>> {
        Box::pin(self.access.hide_as(handle, time, true))
    }
}
