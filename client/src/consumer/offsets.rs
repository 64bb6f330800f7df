//! Reads and commits the positions of a consumer's group.

use super::consume_from::ConsumeFrom;
use super::feed::OffsetCommit;
use super::progress::InheritedAttempts;
use super::queue_buffer::ConsumePosition;
use crate::boxed::BoxFuture;
use crate::clock::to_ms_or_encoded_instant;
use crate::connection::{Connection, RequestHeader, TableBuilder};
use crate::error::{Error, Result};
use crate::queues::{AT_FIRST, AT_LAST, BrokerShard};
use crate::rpc::BrokerRpc;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::limits::UNFINISHED_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::is_lock_holder;

impl ConsumeFrom {
    pub(super) fn search_timestamp_ms(self) -> i64 {
        match self {
            ConsumeFrom::First => AT_FIRST,
            ConsumeFrom::Last => AT_LAST,
            ConsumeFrom::Time(at) => to_ms_or_encoded_instant(at),
        }
    }
}

/// Position of a group in a queue, and the queue's offset range.
pub(super) struct GroupQueueOffsets {
    pub(super) committed: Option<ConsumePosition>,
    /// End of the queue when the group started in its topic; `None` if the queue was empty then.
    pub(super) end_at_group_start: Option<u64>,
    /// End of the queue when the broker started.
    pub(super) end_at_broker_start: Option<u64>,
    /// A member owns the queue.
    pub(super) is_owned: bool,
    /// The readable offsets: from `min` to before `max`.
    pub(super) min: u64,
    pub(super) max: u64,
    pub(super) inherited: InheritedAttempts,
    /// Simple consumers still process messages of the queue.
    pub(super) awaits_pops: bool,
}

/// A broker's response to the commit of one queue.
#[derive(Clone, Copy)]
pub(super) struct CommitOutcome {
    pub(super) status: Status,
    pub(super) keeps_gaps: bool,
}

impl BrokerRpc {
    /// Returns the position of a group in a queue, given by topic id and number.
    pub(super) fn group_queue_offsets<'a>(
        &'a self,
        place: &'a BrokerShard,
        group: u32,
        topic_id: u32,
        queue: u32,
    ) -> BoxFuture<'a, Result<GroupQueueOffsets>> {
        Box::pin(async move {
            let operation = "query offsets";
            let response = self
                .send_query_offsets(&place.broker, place.shard, group, &[(topic_id, queue)])
                .await?;
            let table = response.read::<wire::QueryOffsetsAnswer<'_>>(operation)?;
            let Some(found) = table.queues().and_then(|queues| queues.into_iter().next()) else {
                return Err(Error::protocol(operation, "the response names no queue"));
            };
            let status = Status::from_code(found.status());
            if status != Status::Ok {
                return Err(Error::from_status(operation, status));
            }
            let committed = u64::try_from(found.committed()).ok();
            let owner = u128::from(found.owner().high()) << 64 | u128::from(found.owner().low());
            let start = table.starts().and_then(|starts| starts.into_iter().next());
            let attempted = table.attempted().into_iter().flatten();
            Ok(GroupQueueOffsets {
                committed: committed
                    .map(|offset| ConsumePosition { offset, failed_attempts: found.attempts() }),
                end_at_broker_start: table.opened().and_then(|opened| opened.into_iter().next()),
                end_at_group_start: start.and_then(|start| u64::try_from(start).ok()),
                is_owned: owner != 0 && !is_lock_holder(owner),
                min: found.min_offset(),
                max: found.max_offset(),
                inherited: InheritedAttempts {
                    by_offset: attempted.map(|it| (it.offset(), it.attempts())).collect(),
                    suspect_end: table.suspect_end(),
                },
                awaits_pops: table.awaits_pops(),
            })
        })
    }

    /// Commits positions in queues of one shard. Returns the outcomes in the order of `commits`.
    pub(super) async fn commit(
        &self,
        connection: &Connection,
        member: wire::MemberId,
        mut commits: &[OffsetCommit],
    ) -> Result<Vec<CommitOutcome>> {
        let mut outcomes = Vec::with_capacity(commits.len());
        while !commits.is_empty() {
            let mut unfinished = 0;
            let fitting = commits.iter().take_while(|commit| {
                unfinished += commit.gaps.as_ref().map_or(0, |gaps| gaps.unfinished.len());
                unfinished <= UNFINISHED_MAX
            });
            let (part, rest) = commits.split_at(fitting.count().max(1));
            outcomes.extend(self.send_commit(connection, member, part).await?);
            commits = rest;
        }
        Ok(outcomes)
    }

    async fn send_commit(
        &self,
        connection: &Connection,
        member: wire::MemberId,
        commits: &[OffsetCommit],
    ) -> Result<Vec<CommitOutcome>> {
        let first = &commits[0];
        let request =
            RequestHeader::new(Opcode::CommitOffsets, "commit").shard(first.assignment.place.shard);
        let group = first.assignment.group_id;
        let entries: Vec<_> = commits
            .iter()
            .map(|OffsetCommit { assignment, position: at, .. }| {
                let topic = assignment.topic_id;
                let queue = assignment.queue.number_on_host();
                let generation = assignment.generation;
                wire::CommitEntry::new(topic, queue, at.offset, generation, at.failed_attempts, 0)
            })
            .collect();
        let response = connection
            .call(request, self.timeout, |fbb| {
                let entries = Some(fbb.create_vector(&entries));
                let gaps = write_gaps(fbb, commits);
                let args = wire::CommitOffsetsArgs {
                    gaps: (!gaps.is_empty()).then(|| fbb.create_vector(&gaps)),
                    group,
                    member: Some(&member),
                    entries,
                    ..Default::default()
                };
                wire::CommitOffsets::create(fbb, &args)
            })
            .await?;
        let table = response.read::<wire::CommitOffsetsAnswer<'_>>("commit")?;
        let results: Vec<_> = table.entries().into_iter().flatten().copied().collect();
        let outcome_of = |commit: &OffsetCommit| {
            let key = (commit.assignment.topic_id, commit.assignment.queue.number_on_host());
            let result = results.iter().find(|result| (result.topic(), result.queue()) == key);
            CommitOutcome {
                status: result
                    .map_or(Status::Internal, |result| Status::from_code(result.status())),
                keeps_gaps: result.is_some_and(|result| result.keeps_gaps() != 0),
            }
        };
        Ok(commits.iter().map(outcome_of).collect())
    }
}

fn write_gaps(
    fbb: &mut TableBuilder,
    commits: &[OffsetCommit],
) -> Vec<WIPOffset<wire::CommitGaps<'static>>> {
    let tables = commits.iter().zip(0..).filter_map(|(commit, entry)| {
        let gaps = commit.gaps.as_ref()?;
        let unfinished = gaps.unfinished.iter().map(|it| wire::Unfinished::new(it.0, it.1, 0, 0));
        let unfinished = Some(fbb.create_vector_from_iter(unfinished));
        let args = wire::CommitGapsArgs { entry, finished_to: gaps.finished_to, unfinished };
        Some(wire::CommitGaps::create(fbb, &args))
    });
    tables.collect()
}
