//! Queues that a pull consumer reads because its user named them or their topic.

use super::begin::MOMENT;
use super::feed::Holding;
use super::reader::Reader;
use crate::boxed::BoxFuture;
use crate::error::Result;
use crate::filter::Filter;
use crate::queues::Located;
use crate::race::side_by_side;
use crate::route::TopicRoute;
use crate::types::Queue;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Pause before new queues are tried again that could not be read yet.
const PAUSE: Duration = Duration::from_millis(200);

/// A topic of which all queues are read.
pub(super) type WholeTopic = (Arc<str>, Arc<Filter>);

impl Reader {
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
            let topics: BTreeSet<_> = assigned.iter().map(|(queue, _)| &queue.topic).collect();
            self.beginnings.begin(&self.routes, topics.into_iter()).await?;
            for (queue, filter) in assigned {
                self.hold_assigned(queue, &Arc::new(filter.clone())).await?;
            }
            Ok(())
        })
    }

    /// Starts reading all queues of these topics, and follows their routes from then on.
    pub(super) fn assign_topics(
        self: &Arc<Self>,
        topics: Vec<WholeTopic>,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for (topic, filter) in &topics {
                filter.check().map_err(|error| error.on(&**topic))?;
                self.routes.get(topic).await?;
            }
            let began = Instant::now();
            self.beginnings.begin(&self.routes, topics.iter().map(|(topic, _)| topic)).await?;
            let mut changes = self.routes.changes();
            let silent = self.find_silent(&topics).await;
            if !silent.is_empty() {
                // Messages that came during the wait are read, too. The silent brokers are tried again.
                self.began.get_or_init(|| began);
                changes.mark_changed();
            }
            self.hold_new(&topics, &silent).await?;
            self.began.get_or_init(|| began);
            let reader = Arc::clone(self);
            self.spawn(async move {
                while changes.changed().await.is_ok() {
                    while let Err(error) = reader.hold_new(&topics, &HashSet::new()).await {
                        tracing::debug!(%error, "cannot read a new queue yet");
                        tokio::time::sleep(PAUSE).await;
                    }
                }
            });
            Ok(())
        })
    }

    /// Returns the brokers with one of these topics that do not answer while others do.
    async fn find_silent(&self, topics: &[WholeTopic]) -> HashSet<Arc<str>> {
        let routes = topics.iter().filter_map(|(topic, _)| self.routes.known(topic));
        let masters = |route: Arc<TopicRoute>| -> Vec<Arc<str>> {
            route.masters().map(|master| Arc::clone(&master.broker)).collect()
        };
        let mut silent: HashSet<Arc<str>> = routes.flat_map(masters).collect();
        let mut connecting = Vec::new();
        for broker in silent.clone() {
            connecting.push(async move {
                let connected = self.asker.control(&broker).await;
                (broker, connected.is_ok())
            });
        }
        let connected = side_by_side(connecting, MOMENT, |(broker, is_connected)| {
            silent.remove(&broker);
            is_connected
        });
        connected.await;
        silent
    }

    /// Starts reading the queues of these topics that are not read yet, except on the brokers in
    /// `besides`.
    async fn hold_new(
        self: &Arc<Self>,
        topics: &[WholeTopic],
        besides: &HashSet<Arc<str>>,
    ) -> Result<()> {
        for (topic, filter) in topics {
            // A deleted topic may be created again.
            let Some(route) = self.routes.known(topic) else { continue };
            for broker in route.masters().filter(|master| !besides.contains(&master.broker)) {
                for queue in route.queues_on(broker) {
                    match self.feed.find(&queue) {
                        Some((_, holding)) if holding.life() == queue.life(broker.topic_id) => {
                            continue;
                        }
                        // The topic was deleted and created again: this is another queue.
                        Some((earlier, _)) => self.feed.drop_held(earlier),
                        None => {}
                    }
                    self.hold_assigned(&queue, filter).await?;
                }
            }
        }
        Ok(())
    }

    async fn hold_assigned(self: &Arc<Self>, queue: &Queue, filter: &Arc<Filter>) -> Result<()> {
        let take = |_| async { self.take_over(self.locate(queue, filter).await?).await };
        self.asker.following(&self.routes, queue, take).await
    }

    /// A queue that no group assigns, at its present place.
    pub(super) async fn locate(&self, queue: &Queue, filter: &Arc<Filter>) -> Result<Holding> {
        let Located { queue, place, topic_id, .. } =
            self.asker.place_of(&self.routes, queue).await?;
        let group_id = match self.settings.group.as_str() {
            "" => 0,
            group => self.asker.group_id_patiently(&place.broker, group).await?,
        };
        Ok(Holding {
            queue: Arc::new(queue),
            topic_id,
            group_id,
            place,
            generation: 0,
            lease: None,
            filter: Arc::clone(filter),
        })
    }
}
