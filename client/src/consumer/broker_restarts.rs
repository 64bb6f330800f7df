//! Brokers that restarted, perhaps with older data, such as a restored backup.
//!
//! A position is valid in the incarnation of the broker in which it was determined. Before the
//! first fetch or commit in another incarnation, the consumer asks the broker where its queues
//! ended when it started. Messages that were read beyond this end are lost. New messages may get their
//! offsets, so reading continues at the end. `unflushed` finds what a power loss has truncated.

use super::feed::FetchPosition;
use super::queue_assignment::AssignmentId;
use super::reader::QueueConsumer;
use crate::connection::Connection;
use crate::error::{Error, ErrorKind, Result};
use crate::rpc::BrokerRpc;
use ringmq_schema::consume as wire;
use ringmq_schema::limits::QUEUES_PER_REQUEST_MAX;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

impl QueueConsumer {
    /// Adjusts the positions in a broker's queues to the incarnation of the broker on this
    /// connection.
    pub(super) async fn adjust_positions_after_restart(
        &self,
        broker: &Arc<str>,
        connection: &Connection,
    ) -> Result<()> {
        let incarnation = connection.server_incarnation();
        // Without a lock, which a task of a blocked application could hold against the heartbeats.
        while let known = self.buffer.incarnation_of(broker)
            && known != Some(incarnation)
        {
            let control = self.background_rpc.control_connection(broker).await?;
            if control.server_incarnation() != incarnation {
                let text = "the broker is restarting";
                return Err(Error::new(ErrorKind::Unreachable, "fetch", text).on(&**broker));
            }
            let mut by_shard: BTreeMap<u16, Vec<FetchPosition>> = BTreeMap::new();
            let Some((positions, unflushed)) = self.buffer.final_positions(broker, known) else {
                continue;
            };
            let is_held = |key| positions.iter().any(|it| (it.topic_id, it.queue) == key);
            let timeout = self.background_rpc.timeout;
            let truncated = unflushed.find_truncated(is_held, &control, timeout).await?;
            for mut queue in positions {
                // Only the loss of durable messages tells the broker that its log is an older copy.
                if let Some(range) = unflushed.0.get(&(queue.topic_id, queue.queue)) {
                    queue.offset = queue.offset.min(range.offsets.start);
                }
                by_shard.entry(queue.place.shard).or_default().push(queue);
            }
            let mut ends = HashMap::new();
            for (shard, queues) in &by_shard {
                for queues in queues.chunks(QUEUES_PER_REQUEST_MAX) {
                    ends.extend(
                        self.background_rpc
                            .end_offsets_at_broker_start(&control, *shard, queues)
                            .await?,
                    );
                }
            }
            self.buffer.apply_broker_incarnation(broker, known, incarnation, &ends, &truncated);
        }
        Ok(())
    }
}

impl BrokerRpc {
    /// Returns where queues of a shard ended when the broker started.
    async fn end_offsets_at_broker_start(
        &self,
        connection: &Connection,
        shard: u16,
        queues: &[FetchPosition],
    ) -> Result<Vec<(AssignmentId, u64)>> {
        let operation = "query offsets";
        let refs: Vec<_> =
            queues.iter().map(|queue| wire::QueueRef::new(queue.topic_id, queue.queue)).collect();
        let read_to: Vec<u64> = queues.iter().map(|queue| queue.offset).collect();
        let response =
            connection.query_offsets(shard, 0, &refs, Some(&read_to), self.timeout).await?;
        let table = response.read::<wire::QueryOffsetsAnswer<'_>>(operation)?;
        let found: Vec<_> = table.queues().into_iter().flatten().collect();
        let opened: Vec<u64> = table.opened().into_iter().flatten().collect();
        if found.len() != queues.len() || opened.len() != queues.len() {
            return Err(Error::protocol(operation, "the response names other queues"));
        }
        let ends = queues.iter().zip(found).zip(opened).map(|((queue, found), opened)| {
            let end = match found.status() {
                0 => opened,
                // The next fetch is rejected with the reason.
                _ => u64::MAX,
            };
            (queue.id, end)
        });
        Ok(ends.collect())
    }
}
