//! Requests about offsets. They go to the shards of the queues.

use super::ConsumeFrom;
use super::feed::{BrokerShard, Commit};
use super::held::Position;
use crate::boxed::BoxFuture;
use crate::clock::{ServerClock, ms_or_moment};
use crate::connection::{Answer, Build, Connection, Request, untyped};
use crate::error::{Error, Result};
use crate::pool::{Key, Pool, Purpose};
use crate::retry::RetryDeadline;
use ringmq_schema::admin::{CreateGroup, CreateGroupArgs, GroupAnswer};
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Vector, WIPOffset};
use ringmq_schema::frame::ANY_SHARD;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::is_holder;
use std::sync::Arc;
use std::time::Duration;

/// `at_ms` of a search for the first readable offset. [`AT_LAST`] searches for the end of the
/// queue.
pub(crate) const AT_FIRST: i64 = -1;
/// See [`AT_FIRST`].
pub(crate) const AT_LAST: i64 = -2;

impl ConsumeFrom {
    pub(super) fn at_ms(self) -> i64 {
        match self {
            ConsumeFrom::First => AT_FIRST,
            ConsumeFrom::Last => AT_LAST,
            ConsumeFrom::Time(at) => ms_or_moment(at),
        }
    }
}

/// Vector of queues in a request under construction.
type Refs<'a> = WIPOffset<Vector<'a, wire::QueueRef>>;

/// Position of a group in a queue, and the queue's limits.
pub(super) struct Standing {
    pub(super) committed: Option<Position>,
    /// End of the queue when the group began in its topic; `None` if the queue was empty then.
    pub(super) end_at_begin: Option<u64>,
    /// End of the queue when the broker started; `None` from older brokers.
    pub(super) end_at_start: Option<u64>,
    /// A member owns the queue.
    pub(super) is_owned: bool,
    /// The readable offsets: from `min` to before `max`.
    pub(super) min: u64,
    pub(super) max: u64,
}

/// Sends requests to brokers, on their control connections.
#[derive(Clone)]
pub(crate) struct Asker {
    pub(crate) pool: Arc<Pool>,
    pub(crate) limit: Duration,
}

impl Asker {
    pub(crate) async fn control(&self, broker: &Arc<str>) -> Result<Arc<Connection>> {
        self.pool.get(&Key::broker(broker, ANY_SHARD, Purpose::Control)).await
    }

    /// Returns a broker's clock.
    pub(crate) async fn clock(&self, broker: &Arc<str>) -> Result<ServerClock> {
        let mut retry = RetryDeadline::new(self.limit);
        loop {
            match self.control(broker).await {
                Ok(connection) => return Ok(connection.clock()),
                Err(error) => retry.after(error).await?,
            }
        }
    }

    /// Sends a request to a broker. Repeats it within the limit while the broker refuses it for a
    /// temporary reason.
    pub(crate) async fn ask<T>(
        &self,
        broker: &Arc<str>,
        request: Request,
        build: impl Fn(&mut FlatBufferBuilder<'static>) -> WIPOffset<T> + Sync,
    ) -> Result<Answer> {
        self.ask_untyped(broker, request, &untyped(build)).await
    }

    fn ask_untyped<'a>(
        &'a self,
        broker: &'a Arc<str>,
        request: Request,
        build: Build<'a>,
    ) -> BoxFuture<'a, Result<Answer>> {
        Box::pin(async move {
            let mut retry = RetryDeadline::new(self.limit);
            loop {
                let connecting = tokio::time::timeout(retry.left(), self.control(broker));
                let asked = match connecting.await {
                    Ok(Ok(connection)) => connection.call(request, retry.left(), build).await,
                    Ok(Err(error)) => Err(error),
                    Err(_) => Err(retry.over(request.operation, broker)),
                };
                match asked {
                    Ok(answer) => return Ok(answer),
                    Err(error) => retry.after(error).await?,
                }
            }
        })
    }

    /// Sends a request that names queues by topic id and number.
    async fn ask_of<T>(
        &self,
        broker: &Arc<str>,
        request: Request,
        queues: &[(u32, u32)],
        build: impl for<'a> Fn(&mut FlatBufferBuilder<'static>, Refs<'a>) -> WIPOffset<T> + Sync,
    ) -> Result<Answer> {
        let refs: Vec<_> = queues.iter().map(|(t, q)| wire::QueueRef::new(*t, *q)).collect();
        let built = |fbb: &mut FlatBufferBuilder<'static>| {
            let queues = fbb.create_vector(&refs);
            build(fbb, queues)
        };
        self.ask(broker, request, built).await
    }

    /// Returns committed and readable offsets of queues of one shard.
    pub(crate) async fn query(
        &self,
        broker: &Arc<str>,
        shard: u16,
        group: u32,
        queues: &[(u32, u32)],
    ) -> Result<Vec<wire::QueueOffsets>> {
        let answer = self.ask_offsets(broker, shard, group, queues).await?;
        let table = answer.read::<wire::QueryOffsetsAnswer<'_>>("query offsets")?;
        Ok(table.queues().into_iter().flatten().copied().collect())
    }

    async fn ask_offsets(
        &self,
        broker: &Arc<str>,
        shard: u16,
        group: u32,
        queues: &[(u32, u32)],
    ) -> Result<Answer> {
        let request = Request::new(Opcode::QueryOffsets, "query offsets").shard(shard);
        let asking = self.ask_of(broker, request, queues, |fbb, queues| {
            let args = wire::QueryOffsetsArgs { group, queues: Some(queues), read_to: None };
            wire::QueryOffsets::create(fbb, &args)
        });
        asking.await
    }

    /// Returns the position of a group in queues of one shard, and where it starts if it committed
    /// nothing.
    pub(crate) async fn lag(
        &self,
        broker: &Arc<str>,
        shard: u16,
        group: u32,
        queues: &[(u32, u32)],
    ) -> Result<Vec<(wire::QueueLag, Option<u64>)>> {
        let operation = "query lag";
        let request = Request::new(Opcode::QueryLag, operation).shard(shard);
        let asking = self.ask_of(broker, request, queues, |fbb, queues| {
            wire::QueryLag::create(fbb, &wire::QueryLagArgs { group, queues: Some(queues) })
        });
        let answer = asking.await?;
        let table = answer.read::<wire::QueryLagAnswer<'_>>(operation)?;
        // Older brokers do not say where the group starts.
        let starts = table.starts().into_iter().flatten().chain(std::iter::repeat(-1));
        let queues = table.queues().into_iter().flatten().copied();
        Ok(queues.zip(starts.map(|start| u64::try_from(start).ok())).collect())
    }

    /// Returns the position of a group in a queue, given by topic id and number.
    pub(super) fn standing<'a>(
        &'a self,
        place: &'a BrokerShard,
        group: u32,
        queue: (u32, u32),
    ) -> BoxFuture<'a, Result<Standing>> {
        Box::pin(async move {
            let operation = "query offsets";
            let answer = self.ask_offsets(&place.broker, place.shard, group, &[queue]).await?;
            let table = answer.read::<wire::QueryOffsetsAnswer<'_>>(operation)?;
            let Some(found) = table.queues().and_then(|queues| queues.into_iter().next()) else {
                return Err(Error::protocol(operation, "the response names no queue"));
            };
            let status = Status::from_code(found.status());
            if status != Status::Ok {
                return Err(Error::of_status(operation, status));
            }
            let committed = u64::try_from(found.committed()).ok();
            let owner = u128::from(found.owner().high()) << 64 | u128::from(found.owner().low());
            let start = table.starts().and_then(|starts| starts.into_iter().next());
            Ok(Standing {
                committed: committed.map(|offset| Position { offset, attempts: found.attempts() }),
                end_at_start: table.opened().and_then(|opened| opened.into_iter().next()),
                end_at_begin: start.and_then(|start| u64::try_from(start).ok()),
                is_owned: owner != 0 && !is_holder(owner),
                min: found.min_offset(),
                max: found.max_offset(),
            })
        })
    }

    /// Searches for offsets by time, in queues of one shard. Each is given as topic id, queue
    /// number and time: in ms, as a moment, or as an `AT_` constant.
    pub(crate) fn search<'a>(
        &'a self,
        broker: &'a Arc<str>,
        shard: u16,
        queues: &'a [(u32, u32, i64)],
    ) -> BoxFuture<'a, Result<Vec<wire::FoundOffset>>> {
        Box::pin(async move {
            let request = Request::new(Opcode::SearchOffsets, "search offsets").shard(shard);
            let clock = self.clock(broker).await?;
            let at =
                |(topic, queue, at): &_| wire::OffsetAt::new(*topic, *queue, clock.reckon(*at));
            let at: Vec<_> = queues.iter().map(at).collect();
            let asking = self.ask(broker, request, |fbb| {
                let queues = Some(fbb.create_vector(&at));
                wire::SearchOffsets::create(fbb, &wire::SearchOffsetsArgs { queues })
            });
            let answer = asking.await?;
            let table = answer.read::<wire::SearchOffsetsAnswer<'_>>("search offsets")?;
            Ok(table.queues().into_iter().flatten().copied().collect())
        })
    }

    /// Searches for an offset of one queue by time.
    pub(crate) async fn search_one(
        &self,
        place: &BrokerShard,
        topic: u32,
        queue: u32,
        at_ms: i64,
    ) -> Result<u64> {
        let found = self.search(&place.broker, place.shard, &[(topic, queue, at_ms)]).await?;
        let Some(found) = found.first() else {
            return Err(Error::protocol("search offsets", "the response names no queue"));
        };
        match Status::from_code(found.status()) {
            Status::Ok => Ok(found.offset()),
            status => Err(Error::of_status("search offsets", status)),
        }
    }

    /// Commits positions in queues of one shard. Returns the statuses in the order of `commits`.
    pub(super) async fn commit(
        &self,
        connection: &Connection,
        member: wire::MemberId,
        commits: &[Commit],
    ) -> Result<Vec<Status>> {
        let Some(first) = commits.first() else { return Ok(Vec::new()) };
        let request =
            Request::new(Opcode::CommitOffsets, "commit").shard(first.holding.place.shard);
        let group = first.holding.group_id;
        let entries: Vec<_> = commits
            .iter()
            .map(|Commit { holding, at, .. }| {
                let (topic, queue) = (holding.topic_id, holding.queue.number());
                let generation = holding.generation;
                wire::CommitEntry::new(topic, queue, at.offset, generation, at.attempts, 0)
            })
            .collect();
        let answer = connection
            .call(request, self.limit, |fbb| {
                let entries = Some(fbb.create_vector(&entries));
                let args = wire::CommitOffsetsArgs {
                    group,
                    member: Some(&member),
                    entries,
                    ..Default::default()
                };
                wire::CommitOffsets::create(fbb, &args)
            })
            .await?;
        let table = answer.read::<wire::CommitOffsetsAnswer<'_>>("commit")?;
        let results: Vec<_> = table.entries().into_iter().flatten().copied().collect();
        let status_of = |commit: &Commit| {
            let key = (commit.holding.topic_id, commit.holding.queue.number());
            let result = results.iter().find(|result| (result.topic(), result.queue()) == key);
            result.map_or(Status::Internal, |result| Status::from_code(result.status()))
        };
        Ok(commits.iter().map(status_of).collect())
    }

    /// Returns the group's id on a broker. Creates the group if it does not exist there.
    pub(crate) async fn group_id(&self, broker: &Arc<str>, group: &str) -> Result<u32> {
        let request = Request::new(Opcode::CreateGroup, "create group");
        let answer = self
            .control(broker)
            .await?
            .call(request, self.limit, |fbb| {
                let name = Some(fbb.create_string(group));
                CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None })
            })
            .await
            .map_err(|error| error.on(group))?;
        let table = answer.read::<GroupAnswer<'_>>("create group")?;
        match table.group() {
            Some(group) => Ok(group.id()),
            None => Err(Error::protocol("create group", "the response names no group")),
        }
    }

    /// The same, but waits while another request creates the group, or the broker takes it over from another.
    pub(crate) async fn group_id_patiently(&self, broker: &Arc<str>, group: &str) -> Result<u32> {
        let mut retry = RetryDeadline::new(self.limit);
        loop {
            match self.group_id(broker, group).await {
                Ok(id) => return Ok(id),
                Err(error) => retry.after(error).await?,
            }
        }
    }
}
