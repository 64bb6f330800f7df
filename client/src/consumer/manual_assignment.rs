//! Queues that a pull consumer reads because its user named them or their topic.

use super::group_start::STRAGGLER_TIMEOUT;
use super::queue_assignment::QueueAssignment;
use super::reader::QueueConsumer;
use crate::boxed::BoxFuture;
use crate::error::Result;
use crate::filter::Filter;
use crate::queues::QueueLocation;
use crate::race::join_with_grace;
use crate::route::TopicRoute;
use crate::types::Queue;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Backoff before retrying new queues that could not be read yet.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// A topic of which all queues are read.
pub(super) type AssignedTopic = (Arc<str>, Arc<Filter>);

impl QueueConsumer {
    /// Starts reading these queues.
    pub(super) fn assign<'a>(
        self: &'a Arc<Self>,
        assigned: &'a [(Queue, Filter)],
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for (queue, filter) in assigned {
                filter.check().map_err(|error| error.on(queue.to_string()))?;
                self.routes.get(&queue.topic).await?;
            }
            self.named_queues.get_or_init(|| assigned.iter().map(|it| it.0.clone()).collect());
            let topics: BTreeSet<_> = assigned.iter().map(|(queue, _)| &queue.topic).collect();
            self.group_starts.record_start_on_all_brokers(&self.routes, topics.into_iter()).await?;
            for (queue, filter) in assigned {
                self.acquire_assigned_queue(queue, &Arc::new(filter.clone())).await?;
            }
            Ok(())
        })
    }

    /// Starts reading all queues of these topics, and follows their routes from then on.
    pub(super) fn assign_topics(
        self: &Arc<Self>,
        topics: Vec<AssignedTopic>,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for (topic, filter) in &topics {
                filter.check().map_err(|error| error.on(&**topic))?;
                self.routes.get(topic).await?;
            }
            let began = Instant::now();
            self.group_starts
                .record_start_on_all_brokers(&self.routes, topics.iter().map(|(topic, _)| topic))
                .await?;
            let mut changes = self.routes.changes();
            let unresponsive = self.find_unresponsive_brokers(&topics).await;
            if !unresponsive.is_empty() {
                // Messages that came during the wait are read, too. The unresponsive brokers are
                // tried again.
                self.topics_assigned_at.get_or_init(|| began);
                changes.mark_changed();
            }
            self.acquire_new_queues(&topics, &unresponsive).await?;
            self.topics_assigned_at.get_or_init(|| began);
            let reader = Arc::clone(self);
            self.spawn(async move {
                while changes.changed().await.is_ok() {
                    while let Err(error) = reader.acquire_new_queues(&topics, &HashSet::new()).await
                    {
                        tracing::debug!(%error, "cannot read a new queue yet");
                        tokio::time::sleep(RETRY_BACKOFF).await;
                    }
                }
            });
            Ok(())
        })
    }

    /// Returns the brokers with one of these topics that do not respond while others do.
    async fn find_unresponsive_brokers(&self, topics: &[AssignedTopic]) -> HashSet<Arc<str>> {
        let routes = topics.iter().filter_map(|(topic, _)| self.routes.cached_if_online(topic));
        let masters = |route: Arc<TopicRoute>| -> Vec<Arc<str>> {
            route.masters().map(|master| Arc::clone(&master.broker)).collect()
        };
        let mut unresponsive: HashSet<Arc<str>> = routes.flat_map(masters).collect();
        let mut connecting = Vec::new();
        for broker in unresponsive.clone() {
            connecting.push(async move {
                let connected = self.rpc.control_connection(&broker).await;
                (broker, connected.is_ok())
            });
        }
        let connected = join_with_grace(connecting, STRAGGLER_TIMEOUT, |(broker, is_connected)| {
            unresponsive.remove(&broker);
            is_connected
        });
        connected.await;
        unresponsive
    }

    /// Starts reading the queues of these topics that are not read yet, except on the brokers in
    /// `excluded`.
    async fn acquire_new_queues(
        self: &Arc<Self>,
        topics: &[AssignedTopic],
        excluded: &HashSet<Arc<str>>,
    ) -> Result<()> {
        for (topic, filter) in topics {
            // A deleted topic may be created again.
            let Some(route) = self.routes.cached_if_online(topic) else { continue };
            for broker in route.masters().filter(|master| !excluded.contains(&master.broker)) {
                for queue in route.queues_on(broker) {
                    match self.buffer.find(&queue) {
                        Some((_, assignment))
                            if assignment.topic_incarnation()
                                == queue.topic_incarnation(broker.topic_id) =>
                        {
                            continue;
                        }
                        // The topic was deleted and created again: this is another queue.
                        Some((earlier, _)) => self.buffer.unassign(earlier),
                        None => {}
                    }
                    self.acquire_assigned_queue(&queue, filter).await?;
                }
            }
        }
        Ok(())
    }

    async fn acquire_assigned_queue(
        self: &Arc<Self>,
        queue: &Queue,
        filter: &Arc<Filter>,
    ) -> Result<()> {
        let take =
            |_| async { self.acquire_queue(self.manual_assignment(queue, filter).await?).await };
        self.rpc.call_following_moves(&self.routes, queue, take).await
    }

    /// Builds the assignment of a manually assigned queue, on the broker that now hosts it.
    pub(super) async fn manual_assignment(
        &self,
        queue: &Queue,
        filter: &Arc<Filter>,
    ) -> Result<QueueAssignment> {
        let QueueLocation { queue, place, topic_id, .. } =
            self.rpc.locate_queue(&self.routes, queue).await?;
        let group_id = match self.settings.group.as_str() {
            "" => 0,
            group => self.rpc.group_id_with_retry(&place.broker, group).await?,
        };
        Ok(QueueAssignment {
            inherited: Arc::default(),
            queue: Arc::new(queue),
            topic_id,
            group_id,
            place,
            generation: 0,
            lease: None,
            is_orderly: false,
            filter: Arc::clone(filter),
        })
    }
}
