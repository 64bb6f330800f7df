//! Purges queues and topics.
//!
//! Invariant: the route that shows all of a topic's brokers online also names the queues to purge. With
//! two routes, a broker that returns in between would keep its messages unnoticed.

use super::{Admin, QueueStats};
use crate::connection::RequestHeader;
use crate::error::{Error, ErrorKind, Result};
use crate::types::Queue;
use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt as _};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::retry as wire;
use std::collections::BTreeSet;

const OPERATION: &str = "purge";
const CONCURRENT_PURGES: usize = 32;

impl Admin {
    /// Removes the messages of a queue before an offset, permanently. Returns their number. Offsets
    /// continue, and consumers that are behind skip to the first message that is left. The offset 0
    /// changes nothing, and fails if another would. The [trash](Admin::trash) is not affected:
    /// see [`Admin::purge_topic`].
    pub async fn purge(&self, queue: &Queue, before: u64) -> Result<u64> {
        let rpc = self.rpc();
        let routes = self.routes();
        let response = rpc.call_following_moves(&routes, queue, |at| async move {
            let request = RequestHeader::new(Opcode::PurgeQueue, OPERATION).shard(at.place.shard);
            let args = wire::PurgeQueueArgs {
                topic: at.topic_id,
                queue: at.queue.number_on_host(),
                before,
            };
            self.call_broker(&at.place.broker, request, |fbb| wire::PurgeQueue::create(fbb, &args))
                .await
        });
        let response = response.await.map_err(|error| error.on(queue.to_string()))?;
        Ok(response.read::<wire::RemovedAnswer<'_>>(OPERATION)?.messages())
    }

    /// Removes all messages of a topic, and its entries in the [trash](Admin::trash), permanently, as
    /// `ringmq topic purge` does. Returns the number of messages that the topic had. Nothing is removed
    /// while one of its brokers is offline.
    pub async fn purge_topic(&self, topic: &str) -> Result<u64> {
        let queues = self.preview_purge(topic).await?;
        let mut trashed = Vec::new();
        for master in self.brokers().await?.iter().filter(|broker| broker.broker_id == 0) {
            let entries = self.trash(master, Some(topic)).await?.entries;
            trashed.extend(entries.into_iter().filter(|entry| !entry.is_group));
        }
        let purged = self.purge_queues(&queues).await?;
        try_join_all(trashed.iter().map(|entry| self.empty_trash(entry))).await?;
        Ok(purged)
    }

    /// The queues of a topic that have messages, for [`Admin::purge_queues`]. Fails if one of the
    /// topic's brokers is offline, or would reject the purge.
    pub async fn preview_purge(&self, topic: &str) -> Result<Vec<QueueStats>> {
        // The topics of a replica set are unknown until it has had a master.
        let mut unknown = self.brokers_away().await?;
        unknown.retain(|broker| broker.shards == 0);
        let route = self.route_with_online_queues(OPERATION, topic).await?;
        let away = route.away.iter().filter(|it| it.broker_id == 0);
        let mut offline: BTreeSet<String> = away.map(|it| it.broker.to_string()).collect();
        if route.layout().is_some() {
            offline.extend(route.queues().iter().map(|queue| queue.host().to_string()));
        } else {
            offline.extend(unknown.into_iter().map(|it| it.broker));
        }
        offline.retain(|name| route.master(name).is_none());
        if !offline.is_empty() {
            let text = format!(
                "nothing was purged: it may have messages on offline {}; repeat the purge when all \
                 brokers are back",
                Vec::from_iter(offline).join(", ")
            );
            return Err(Error::new(ErrorKind::Unreachable, OPERATION, text).on(topic));
        }
        let mut queues = self.queue_stats(topic, &route).await?;
        let probes = queues.iter().map(|it| (it.queue.clone(), 0));
        self.purge_each(probes.collect()).await.into_iter().try_for_each(|it| it.map(drop))?;
        queues.retain(|it| it.max_offset > it.min_offset);
        Ok(queues)
    }

    /// Removes the messages that these statistics count, and not those that have arrived since.
    /// Returns their number. After a failure, the error says how many were removed.
    pub async fn purge_queues(&self, queues: &[QueueStats]) -> Result<u64> {
        let ends = queues.iter().map(|it| (it.queue.clone(), it.max_offset));
        let results = self.purge_each(ends.collect()).await;
        let purged = results.iter().flatten().sum();
        let Some(error) = results.into_iter().find_map(Result::err) else { return Ok(purged) };
        let stored: u64 = queues.iter().map(QueueStats::messages).sum();
        Err(error.adding(&format!("{purged} of {stored} messages were purged")))
    }

    async fn purge_each(&self, ends: Vec<(Queue, u64)>) -> Vec<Result<u64>> {
        let purges =
            stream::iter(ends).map(|(queue, end)| async move { self.purge(&queue, end).await });
        purges.buffered(CONCURRENT_PURGES).collect().await
    }
}
