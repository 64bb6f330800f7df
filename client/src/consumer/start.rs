//! Where a consumer starts in a queue that it acquires, and from which moment on it gets every
//! message.

use super::consume_from::ConsumeFrom;
use super::group_start::{BACKDATE_MARGIN, STRAGGLER_TIMEOUT, uses_start_offsets};
use super::local_offsets::{LocalOffsetStore, QueueStartOffset};
use super::missed::{Missed, MissedCause};
use super::queue_assignment::QueueAssignment;
use super::queue_buffer::ConsumePosition;
use super::reader::{QueueConsumer, TopicSubscription};
use crate::clock;
use crate::error::{Error, ErrorKind, Result};
use crate::race::join_with_grace;
use crate::route::BrokerRoute;
use crate::types::Queue;
use ringmq_schema::consume::FoundOffset;
use ringmq_schema::error::Status;
use ringmq_schema::limits::QUEUES_PER_REQUEST_MAX;
use std::collections::BTreeMap;
use std::sync::Arc;

impl QueueConsumer {
    /// Starts the group in its topics. If it starts at the last message, it gets every message from
    /// now on.
    pub(super) async fn record_group_start_offsets(&self) -> Result<()> {
        let Some(local) = &self.settings.local_offsets else {
            let topics = self.settings.subscriptions.iter().map(|subscription| &subscription.topic);
            let topics = topics.filter(|topic| !self.is_retry_topic(topic));
            return self.group_starts.record_start_on_all_brokers(&self.routes, topics).await;
        };
        let brokers = self.subscribed_brokers();
        let mut starts = Vec::new();
        let mut finding = Vec::new();
        for broker in &brokers {
            for TopicSubscription { topic, .. } in &self.settings.subscriptions {
                finding.push(self.broadcast_start_offsets(local, &broker.broker, topic));
            }
        }
        let found = join_with_grace(finding, STRAGGLER_TIMEOUT, |found| match found {
            Ok(found) => {
                let has_responded = !found.is_empty();
                starts.extend(found);
                has_responded
            }
            // The start offsets on that broker are determined before a queue is acquired.
            Err(error) => {
                tracing::debug!(%error, "cannot begin in a topic yet");
                false
            }
        });
        found.await;
        local.save_start_offsets(starts).await
    }

    /// Returns where to start in a queue, and what the group has committed there. Adds what earlier
    /// owners have left to the assignment.
    pub(super) async fn start_and_committed_position(
        &self,
        assignment: &mut QueueAssignment,
    ) -> Result<(ConsumePosition, Option<ConsumePosition>)> {
        let QueueAssignment { queue, place, topic_id, group_id, generation, inherited, .. } =
            assignment;
        // All messages in the retry topic are still to be consumed.
        let from = if self.is_retry_topic(&queue.topic) {
            Some(ConsumeFrom::First)
        } else {
            self.settings.from
        };
        let has_start_offsets = uses_start_offsets(from) && *group_id != 0;
        if has_start_offsets {
            let broker = self.master_of(queue)?;
            self.group_starts.record_start_on_broker(&broker, &queue.topic, *group_id).await?;
        }
        let offsets = self
            .background_rpc
            .group_queue_offsets(place, *group_id, *topic_id, queue.number_on_host())
            .await;
        let offsets = offsets.map_err(|error| error.on(queue.to_string()))?;
        if *generation != 0 {
            if offsets.awaits_pops {
                let text = "simple consumers of the group still process its messages";
                return Err(
                    Error::new(ErrorKind::Busy, "take over queue", text).on(queue.to_string())
                );
            }
            *inherited = Arc::new(offsets.inherited);
        }
        if let Some(committed) = offsets.committed {
            return Ok((committed, Some(committed)));
        }
        let start = match from {
            // A queue without a recorded end was empty when the group started, or did not exist.
            _ if has_start_offsets => offsets.end_at_group_start.unwrap_or(0).max(offsets.min),
            None | Some(ConsumeFrom::First) => offsets.min,
            Some(ConsumeFrom::Last) => match self.topics_assigned_at.get() {
                Some(began) => {
                    let since =
                        clock::encode_instant(began.checked_sub(BACKDATE_MARGIN).unwrap_or(*began));
                    self.background_rpc
                        .search_offset(place, *topic_id, queue.number_on_host(), since)
                        .await?
                }
                None => offsets.max,
            },
            Some(from @ ConsumeFrom::Time(_)) => {
                self.background_rpc
                    .search_offset(
                        place,
                        *topic_id,
                        queue.number_on_host(),
                        from.search_timestamp_ms(),
                    )
                    .await?
            }
        };
        Ok((ConsumePosition::new(start), None))
    }

    /// Returns the broker of a queue from its topic's route.
    fn master_of(&self, queue: &Queue) -> Result<BrokerRoute> {
        let route = self.routes.cached_if_online(&queue.topic);
        let master = route.as_ref().and_then(|route| route.master(queue.host()));
        master.cloned().ok_or_else(|| {
            let text = "the topic's route does not name the broker at the moment";
            Error::new(ErrorKind::Unreachable, "take over queue", text).on(queue.to_string())
        })
    }

    /// Returns where a broadcasting consumer continues in a queue.
    pub(super) async fn broadcast_start_position(
        &self,
        local: &Arc<LocalOffsetStore>,
        assignment: &QueueAssignment,
    ) -> Result<ConsumePosition> {
        let QueueAssignment { queue, place, topic_id, .. } = assignment;
        if let Some(read_to) = local.find(queue, assignment.topic_incarnation()) {
            let offsets = self
                .background_rpc
                .group_queue_offsets(place, 0, *topic_id, queue.number_on_host())
                .await?;
            if read_to <= offsets.max {
                return Ok(ConsumePosition::new(read_to));
            }
            // The broker was started with older data. Everything that it stores since then is new.
            let start = offsets.end_at_broker_start.unwrap_or(offsets.max);
            let queue = (**queue).clone();
            let cause = MissedCause::Lost;
            self.buffer.on_missed.notify([Missed { queue, offsets: start..read_to, cause }]);
            return Ok(ConsumePosition::new(start));
        }
        {
            let _guard = local.start_lock.lock().await;
            let starts = self.broadcast_start_offsets(local, queue.host(), &queue.topic).await?;
            local.save_start_offsets(starts).await?;
        }
        local.find(queue, assignment.topic_incarnation()).map(ConsumePosition::new).ok_or_else(
            || {
                let text = "the topic's route does not name the queue at the moment";
                Error::new(ErrorKind::Unreachable, "take over queue", text).on(queue.to_string())
            },
        )
    }

    /// Returns where a broadcasting consumer starts in the queues of a topic on a broker that are
    /// new to it: in all of them, or in none.
    async fn broadcast_start_offsets(
        &self,
        local: &LocalOffsetStore,
        broker: &str,
        topic: &Arc<str>,
    ) -> Result<Vec<QueueStartOffset>> {
        let Some(route) = self.routes.cached_if_online(topic) else { return Ok(Vec::new()) };
        let Some(master) = route.master(broker) else { return Ok(Vec::new()) };
        let mut by_shard: BTreeMap<u16, Vec<(u32, u32, i64)>> = BTreeMap::new();
        for queue in route.queues_on(master) {
            let id = queue.number_on_host();
            if local.find(&queue, queue.topic_incarnation(master.topic_id)).is_none() {
                let at_ms = match self.settings.from {
                    None | Some(ConsumeFrom::Last) => local.new_queue_search_time_ms(&queue),
                    Some(from) => from.search_timestamp_ms(),
                };
                let shard = by_shard.entry(master.shard_of(id)).or_default();
                shard.push((master.topic_id, id, at_ms));
            }
        }
        let requests = by_shard.iter().flat_map(|(shard, queues)| {
            queues.chunks(QUEUES_PER_REQUEST_MAX).map(|queues| (*shard, queues))
        });
        let searching = requests.map(|(shard, queues)| {
            self.background_rpc.search_offsets(&master.broker, shard, queues)
        });
        let found = futures_util::future::try_join_all(searching).await?;
        let start = |found: FoundOffset| {
            let queue = route.queue_by_host_number(broker, found.queue()).ok_or_else(|| {
                Error::protocol("search offsets", "the response names another queue")
            })?;
            match Status::from_code(found.status()) {
                Status::Ok => Ok(QueueStartOffset {
                    topic_id: queue.topic_incarnation(found.topic()),
                    queue,
                    offset: found.offset(),
                }),
                status => Err(Error::from_status("search offsets", status).on(queue.to_string())),
            }
        };
        found.into_iter().flatten().map(start).collect()
    }
}
