//! Reads and commits the positions of a consumer's group.

use super::ConsumeFrom;
use super::feed::OffsetCommit;
use super::queue_buffer::ConsumePosition;
use crate::boxed::BoxFuture;
use crate::clock::to_ms_or_encoded_instant;
use crate::connection::{Connection, RequestHeader};
use crate::error::{Error, Result};
use crate::queues::{AT_FIRST, AT_LAST, BrokerShard};
use crate::rpc::BrokerRpc;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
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
    /// End of the queue when the broker started; `None` from older brokers.
    pub(super) end_at_broker_start: Option<u64>,
    /// A member owns the queue.
    pub(super) is_owned: bool,
    /// The readable offsets: from `min` to before `max`.
    pub(super) min: u64,
    pub(super) max: u64,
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
            Ok(GroupQueueOffsets {
                committed: committed
                    .map(|offset| ConsumePosition { offset, failed_attempts: found.attempts() }),
                end_at_broker_start: table.opened().and_then(|opened| opened.into_iter().next()),
                end_at_group_start: start.and_then(|start| u64::try_from(start).ok()),
                is_owned: owner != 0 && !is_lock_holder(owner),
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
        commits: &[OffsetCommit],
    ) -> Result<Vec<Status>> {
        let Some(first) = commits.first() else { return Ok(Vec::new()) };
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
                let args = wire::CommitOffsetsArgs {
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
        let status_of = |commit: &OffsetCommit| {
            let key = (commit.assignment.topic_id, commit.assignment.queue.number_on_host());
            let result = results.iter().find(|result| (result.topic(), result.queue()) == key);
            result.map_or(Status::Internal, |result| Status::from_code(result.status()))
        };
        Ok(commits.iter().map(status_of).collect())
    }
}
