//! Reads and commits the positions of a consumer's group.

use super::ConsumeFrom;
use super::feed::Commit;
use super::held::Position;
use crate::boxed::BoxFuture;
use crate::clock::ms_or_moment;
use crate::connection::{Connection, Request};
use crate::error::{Error, Result};
use crate::queues::{AT_FIRST, AT_LAST, BrokerShard};
use crate::rpc::Asker;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::is_holder;

impl ConsumeFrom {
    pub(super) fn at_ms(self) -> i64 {
        match self {
            ConsumeFrom::First => AT_FIRST,
            ConsumeFrom::Last => AT_LAST,
            ConsumeFrom::Time(at) => ms_or_moment(at),
        }
    }
}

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

impl Asker {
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
}
