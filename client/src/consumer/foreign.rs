//! A consumer of another system, for which a gateway reads, commits and locks.
//!
//! It is no member of its group. Brokers hold its locks, and tell it of resets, so it can move between
//! gateways. Brokers of 0.2.0 do neither: see [`Foreign::has_state_at`].

use super::ConsumeFrom;
use super::access::GroupAccess;
use super::begin::Beginnings;
use super::retry::{Content, Returning};
use super::simple::{ReceiptHandle, Settle};
use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::connection::{Request, Tables};
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::message::Message;
use crate::queues::{Pull, Pulled};
use crate::record::Record;
use crate::retry::RetryDeadline;
use crate::types::Queue;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::{holder, shard_of_group};
use ringmq_schema::retry::RetryLaterArgs;
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

const LOCK: &str = "lock queues";

/// A broker and its number of shards.
type Host = (Arc<str>, u16);
/// Queues by the id of their topic and their number on one broker.
type Numbered = HashMap<(u32, u32), Queue>;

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
    pub fn has_state_at<'a>(&'a self, queue: &'a Queue) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let (admin, broker) = (self.access.client.admin(), &queue.broker);
            if has_moves(&self.access.client, &queue.topic, broker).await {
                return Ok(true);
            }
            admin.meet(broker).await?;
            Ok(admin.asker().control(broker).await?.has_gateway_state())
        })
    }

    /// The ID of a queue's topic at its broker, if that is known. A topic that is created again has another.
    pub fn topic_id<'a>(&'a self, queue: &'a Queue) -> BoxFuture<'a, Option<u32>> {
        Box::pin(async move {
            let route = self.access.client.inner.routes().get(&queue.topic).await.ok()?;
            route.life_of(queue)
        })
    }

    /// Begins the group in a queue's topic, unless it has begun or committed there. Returns the queue's first
    /// offset if all of its messages came later, as in a queue that was added since.
    pub fn begin<'a>(&'a self, queue: &'a Queue) -> BoxFuture<'a, Result<Option<u64>>> {
        Box::pin(async move {
            let access = &self.access;
            let asker = &access.client.admin().asker();
            let beginnings = &Beginnings::new(&access.group, ConsumeFrom::Last, asker.clone());
            let first = access.at_queue(asker, queue, |at, group| async move {
                let route = access.client.inner.routes().get(&queue.topic).await?;
                let master = route.master(&at.place.broker).ok_or_else(|| {
                    Error::new(ErrorKind::Unreachable, "begin group", "the broker is offline")
                })?;
                let has_begun = beginnings.begin_at(master, &queue.topic, group).await?;
                let standing = asker.standing(&at.place, group, at.ids()).await?;
                let is_new = has_begun && standing.end_at_begin.unwrap_or(0) <= standing.min;
                Ok(is_new.then_some(standing.min))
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

        queues: &'a [Queue],
        lease: Option<Duration>,
        sequence: i32,
    ) -> BoxFuture<'a, Result<HashSet<Queue>>> {
        Box::pin(async move {
            let mut retry = RetryDeadline::new(self.access.client.inner.request_timeout());
            loop {
                let (mut locked, by_host) = self.find_hosts(queues, lease.is_some()).await?;
                let asking: Vec<_> = by_host
                    .iter()
                    .map(|(host, named)| self.lock_at(host, named, lease, sequence))
                    .collect();
                let (mut failed, mut granted) = (None, 0);
                for result in futures_util::future::join_all(asking).await {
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
                        retry.after(error).await?
                    }
                    // The queues on an offline broker do not hold up those that have left it.
                    _ => return Ok(locked),
                }
            }
        })
    }

    /// Returns the queues of topics that do not exist, if they count as locked, and where the others are.
    async fn find_hosts(
        &self,
        queues: &[Queue],
        locks: bool,
    ) -> Result<(HashSet<Queue>, HashMap<Host, Numbered>)> {
        let (client, mut locked, mut absent) =
            (&self.access.client, HashSet::new(), HashSet::new());
        let mut by_host: HashMap<Host, Numbered> = HashMap::new();
        for queue in queues {
            if !absent.contains(&queue.topic) {
                match client.inner.routes().get(&queue.topic).await {
                    Ok(route) => {
                        let queue = route.queue(&queue.broker, queue.id);
                        if let Some(on) = route.master(queue.host()) {
                            let there =
                                by_host.entry((Arc::clone(&on.broker), on.shards)).or_default();
                            there.insert((on.topic_id, queue.number()), queue);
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
            locked.extend(locks.then(|| queue.clone()));
        }
        Ok((locked, by_host))
    }

    async fn lock_at(
        &self,
        (broker, shards): &Host,
        named: &Numbered,
        lease: Option<Duration>,
        sequence: i32,
    ) -> Result<Vec<Queue>> {
        let (access, asker) = (&self.access, &self.access.client.admin().asker());
        let refs: Vec<_> =
            named.keys().map(|(topic, id)| wire::QueueRef::new(*topic, *id)).collect();
        let request =
            Request::new(Opcode::LockQueues, LOCK).shard(shard_of_group(&access.group, *shards));
        let build = |fbb: &mut Tables| {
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
        let answer = access.at_broker(asker, broker, |_| async {
            asker.control(broker).await?.call(request, asker.limit, build).await
        });
        let answer = answer.await.map_err(|error| error.on(&**broker))?;
        let granted =
            answer.read::<wire::LockQueuesAnswer<'_>>(LOCK)?.locked().into_iter().flatten();
        Ok(granted.filter_map(|it| named.get(&(it.topic(), it.queue())).cloned()).collect())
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

/// As [`GroupAccess::give_back`], but the attempt counts. Unlike after [`GroupAccess::hide`], later messages
/// that are given back do not overtake this one.
pub async fn nack(access: &GroupAccess, handle: &ReceiptHandle) -> Result<()> {
    access.settle(handle, Settle::Nack).await.map(drop)
}

/// What a group that pops has left in a queue.
#[derive(Debug)]
pub struct PopBacklog {
    /// The next consecutive offsets that are not acknowledged. A broker before 0.4.0 names all.
    pub unacked: Range<u64>,
    /// See [`QueueProgress::is_blocked`](crate::QueueProgress::is_blocked).
    pub is_blocked: bool,
}

/// What a group has left in a queue, from this offset on.
pub fn pop_backlog<'a>(
    access: &'a GroupAccess,
    queue: &'a Queue,
    from: u64,
) -> BoxFuture<'a, Result<PopBacklog>> {
    Box::pin(async move {
        let operation = "query lag";
        let asker = &access.client.admin().asker();
        let asking = access.at_queue(asker, queue, |at, group| async move {
            let (topic, number) = at.ids();
            let request = Request::new(Opcode::QueryLag, operation).shard(at.place.shard);
            let answer = asker.ask(&at.place.broker, request, |fbb| {
                let queues = Some(fbb.create_vector(&[wire::QueueRef::new(topic, number)]));
                wire::QueryLag::create(
                    fbb,
                    &wire::QueryLagArgs { group, queues, unacked_from: Some(from) },
                )
            });
            let answer = answer.await?;
            let table = answer.read::<wire::QueryLagAnswer<'_>>(operation)?;
            if let Some(failed) = table.queues().into_iter().flatten().find(|it| it.status() != 0) {
                return Err(Error::of_status(operation, Status::from_code(failed.status())));
            }
            let unacked = table.unacked_from().max(from)..table.unacked_to();
            Ok(PopBacklog { unacked, is_blocked: table.blocked() })
        });
        asking.await
    })
}

/// Whether queues with this broker's name may be on other brokers, so that it need not be online.
pub fn has_moves<'a>(client: &'a Client, topic: &'a str, broker: &'a str) -> BoxFuture<'a, bool> {
    Box::pin(async move {
        let routes = client.inner.routes();
        let route = match routes.known_or_empty(topic) {
            None => routes.get(topic).await.ok(),
            known => known,
        };
        route.is_some_and(|route| route.places.own(broker).is_some())
    })
}
