//! Where a consumer starts in a queue that it takes over, and from which moment on it gets every
//! message.

use super::ConsumeFrom;
use super::begin::{LATE, MOMENT};
use super::feed::Holding;
use super::held::Position;
use super::local::{LocalOffsets, Start};
use super::missed::{Missed, MissedCause};
use super::reader::{Reader, Subscription};
use crate::clock;
use crate::error::{Error, ErrorKind, Result};
use crate::race::side_by_side;
use crate::route::BrokerRoute;
use crate::types::Queue;
use ringmq_schema::consume::FoundOffset;
use ringmq_schema::error::Status;
use ringmq_schema::limits::QUEUES_PER_REQUEST_MAX;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Reader {
    /// Begins the group in its topics. If it starts at the last message, it gets every message from
    /// now on.
    pub(super) async fn begin(&self) -> Result<()> {
        let Some(local) = &self.settings.local else {
            let topics = self.settings.subscriptions.iter().map(|subscription| &subscription.topic);
            let topics = topics.filter(|topic| !self.is_retry_topic(topic));
            return self.beginnings.begin(&self.routes, topics).await;
        };
        let (brokers, mut starts) = (self.brokers(), Vec::new());
        let mut finding = Vec::new();
        for broker in &brokers {
            for Subscription { topic, .. } in &self.settings.subscriptions {
                finding.push(self.local_starts(local, &broker.broker, topic));
            }
        }
        let found = side_by_side(finding, MOMENT, |found| match found {
            Ok(found) => {
                let has_answered = !found.is_empty();
                starts.extend(found);
                has_answered
            }
            // The consumer begins there before it takes over a queue.
            Err(error) => {
                tracing::debug!(%error, "cannot begin in a topic yet");
                false
            }
        });
        found.await;
        local.begin(starts).await
    }

    /// Returns where to start in a queue, and what the group has committed there.
    pub(super) async fn start_in(&self, holding: &Holding) -> Result<(Position, Option<Position>)> {
        let Holding { queue, place, topic_id, group_id, .. } = holding;
        // All messages in the retry topic are still to be consumed.
        let from =
            if self.is_retry_topic(&queue.topic) { ConsumeFrom::First } else { self.settings.from };
        let mut has_begun = false;
        if from == ConsumeFrom::Last && *group_id != 0 {
            let broker = self.master_of(queue)?;
            has_begun = self.beginnings.begin_at(&broker, &queue.topic, *group_id).await?;
        }
        let standing =
            self.background_asker.standing(place, *group_id, (*topic_id, queue.number())).await;
        let standing = standing.map_err(|error| error.on(queue.to_string()))?;
        if let Some(committed) = standing.committed {
            return Ok((committed, Some(committed)));
        }
        let start = match from {
            ConsumeFrom::First => standing.min,
            // A queue without a recorded end was empty when the group began, or did not exist.
            ConsumeFrom::Last if has_begun => standing.end_at_begin.unwrap_or(0).max(standing.min),
            ConsumeFrom::Last => match self.began.get() {
                Some(began) if *group_id == 0 => {
                    let since = clock::moment(began.checked_sub(LATE).unwrap_or(*began));
                    self.background_asker
                        .search_one(place, *topic_id, queue.number(), since)
                        .await?
                }
                _ => standing.max,
            },
            ConsumeFrom::Time(_) => {
                self.background_asker
                    .search_one(place, *topic_id, queue.number(), from.at_ms())
                    .await?
            }
        };
        Ok((Position::new(start), None))
    }

    /// Returns the broker of a queue from its topic's route.
    fn master_of(&self, queue: &Queue) -> Result<BrokerRoute> {
        let route = self.routes.known(&queue.topic);
        let master = route.as_ref().and_then(|route| route.master(queue.host()));
        master.cloned().ok_or_else(|| {
            let text = "the topic's route does not name the broker at the moment";
            Error::new(ErrorKind::Unreachable, "take over queue", text).on(queue.to_string())
        })
    }

    /// Returns where a broadcasting consumer continues in a queue.
    pub(super) async fn start_locally(
        &self,
        local: &Arc<LocalOffsets>,
        holding: &Holding,
    ) -> Result<Position> {
        let Holding { queue, place, topic_id, .. } = holding;
        if let Some(read_to) = local.find(queue, holding.life()) {
            let standing =
                self.background_asker.standing(place, 0, (*topic_id, queue.number())).await?;
            if read_to <= standing.max {
                return Ok(Position::new(read_to));
            }
            // The broker was started with older data. Everything that it stores since then is new.
            let start = standing.end_at_start.unwrap_or(standing.max);
            let (queue, cause) = ((**queue).clone(), MissedCause::Lost);
            self.feed.on_missed.tell([Missed { queue, offsets: start..read_to, cause }]);
            return Ok(Position::new(start));
        }
        {
            let _beginning = local.beginning.lock().await;
            let starts = self.local_starts(local, queue.host(), &queue.topic).await?;
            local.begin(starts).await?;
        }
        local.find(queue, holding.life()).map(Position::new).ok_or_else(|| {
            let text = "the topic's route does not name the queue at the moment";
            Error::new(ErrorKind::Unreachable, "take over queue", text).on(queue.to_string())
        })
    }

    /// Returns where a broadcasting consumer starts in the queues of a topic on a broker that are
    /// new to it: in all of them, or in none.
    async fn local_starts(
        &self,
        local: &LocalOffsets,
        broker: &str,
        topic: &Arc<str>,
    ) -> Result<Vec<Start>> {
        let Some(route) = self.routes.known(topic) else { return Ok(Vec::new()) };
        let Some(master) = route.master(broker) else { return Ok(Vec::new()) };
        let mut by_shard: BTreeMap<u16, Vec<(u32, u32, i64)>> = BTreeMap::new();
        for queue in route.queues_on(master) {
            let id = queue.number();
            if local.find(&queue, queue.life(master.topic_id)).is_none() {
                let at_ms = match self.settings.from {
                    ConsumeFrom::Last => local.at_ms(&queue),
                    from => from.at_ms(),
                };
                let shard = by_shard.entry(master.shard_of(id)).or_default();
                shard.push((master.topic_id, id, at_ms));
            }
        }
        let requests = by_shard.iter().flat_map(|(shard, queues)| {
            queues.chunks(QUEUES_PER_REQUEST_MAX).map(|queues| (*shard, queues))
        });
        let searching = requests
            .map(|(shard, queues)| self.background_asker.search(&master.broker, shard, queues));
        let found = futures_util::future::try_join_all(searching).await?;
        let start = |found: FoundOffset| {
            let queue = route.queue_at(broker, found.queue()).ok_or_else(|| {
                Error::protocol("search offsets", "the response names another queue")
            })?;
            match Status::from_code(found.status()) {
                Status::Ok => {
                    Ok(Start { topic_id: queue.life(found.topic()), queue, offset: found.offset() })
                }
                status => Err(Error::of_status("search offsets", status).on(queue.to_string())),
            }
        };
        found.into_iter().flatten().map(start).collect()
    }
}
