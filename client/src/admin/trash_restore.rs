//! Restores a deleted topic from the trash. The brokers do the work, also if this client ends.

use super::Admin;
use super::moves::MoveStage;
use super::restore::{QueueRestore, RESTORE, RestoredQueue, TopicRestore};
use crate::boxed::BoxFuture;
use crate::connection::RequestHeader;
use crate::error::{Error, ErrorKind, Result};
use crate::types::{BrokerStatus, Queue};
use ringmq_schema::moves as wire;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::mix_bits;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How often the brokers are asked whether their restores have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Admin {
    /// Brings a deleted topic back from the trash of all brokers, or of one: its settings, its messages
    /// with their offsets, its delayed messages, and the offsets of its groups. Returns when the
    /// queues are open, and frees the trash if nothing is missing. It needs an administrator.
    /// The queues of brokers whose trash does not have the topic are among the results, with
    /// [`RestoredQueue::lacks_source`].
    ///
    /// Fails with [`ErrorKind::Exists`], and changes nothing, if the topic exists and one of these
    /// queues has ever had a message. After any other error, it can be repeated.
    pub async fn restore_topic_from_trash(
        &self,
        topic: &str,
        broker: Option<&str>,
    ) -> Result<Vec<RestoredQueue>> {
        self.restore_trashed(topic, broker).await
    }

    fn restore_trashed<'a>(
        &'a self,
        topic: &'a str,
        broker: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<RestoredQueue>>> {
        Box::pin(async move {
            let (mut masters, offline) = self.brokers_once_master_online(RESTORE).await?;
            let is_asked = |it: &BrokerStatus| {
                it.broker_id == 0 && broker.is_none_or(|name| name == it.broker)
            };
            masters.retain(is_asked);
            if let Some(offline) = offline.iter().find(|it| is_asked(it)) {
                let text =
                    "the broker is offline, so its trash is unknown: start it, or name another";
                return Err(Error::new(ErrorKind::Unreachable, RESTORE, text).on(&*offline.broker));
            }
            let mut restore = TopicRestore { topic: topic.to_owned(), ..TopicRestore::default() };
            for master in &masters {
                self.add_trashed_queues(&mut restore, master).await?;
            }
            if restore.queues.is_empty() {
                let text = "the trash has no deleted topic of this name. The old copy of a moved \
                            queue can only be exported";
                return Err(Error::new(ErrorKind::NotFound, RESTORE, text).on(topic));
            }
            restore.begin(self).await?;
            for host in BTreeSet::from_iter(restore.queues.iter().map(|it| &it.restored.host)) {
                self.await_restores(host, topic).await?;
            }
            let mut restored = restore.finish(self).await?;
            for master in &masters {
                self.free_restored_trash(&restore, master).await?;
            }
            let others = self.queues_of_other_hosts(&restore).await?;
            restored.extend(restore.unrestored_queues(self, others).await?);
            Ok(restored)
        })
    }

    /// The queues that the restored topic has on brokers without a trash of it, each with its host.
    async fn queues_of_other_hosts(&self, restore: &TopicRestore) -> Result<Vec<(Queue, String)>> {
        let route = self.route(&restore.topic).await.map_err(|error| error.during(RESTORE))?;
        let counts = match (&route.layout, &route.ordering_layout) {
            (Some(layout), _) => layout.brokers().to_vec(),
            (None, Some(created_on)) => created_on.occupied_brokers().cloned().collect(),
            (None, None) => Vec::new(),
        };
        let filled = BTreeSet::from_iter(restore.queues.iter().map(|it| &*it.restored.host));
        let mut others = Vec::new();
        for (broker, count) in &counts {
            for id in 0..*count {
                let host = route.places.place(broker, id).host;
                if !filled.contains(&*host) {
                    others.push((route.queue(broker, id), host.to_string()));
                }
            }
        }
        Ok(others)
    }

    /// Adds the queues of the topic of this name that a broker has trashed last.
    async fn add_trashed_queues(
        &self,
        restore: &mut TopicRestore,
        on: &BrokerStatus,
    ) -> Result<()> {
        let mut found = Vec::new();
        let mut definitions = BTreeMap::new();
        for shard in 0..on.shards {
            let request = RequestHeader::new(Opcode::QueryTrashed, RESTORE).shard(shard);
            let response = self.call_broker(&on.broker, request, |fbb| {
                let topic = Some(fbb.create_string(&restore.topic));
                wire::QueryTrashed::create(
                    fbb,
                    &wire::QueryTrashedArgs { topic, ..Default::default() },
                )
            });
            let response = response.await.map_err(|error| error.on(&*on.broker))?;
            let answer = response.read::<wire::QueryTrashedAnswer<'_>>(RESTORE)?;
            for it in answer.queues().into_iter().flatten() {
                let queue = Queue::new(&*restore.topic, it.broker(), it.queue());
                let number = u64::from(it.topic()) << 32 | u64::from(it.number());
                let fingerprint = mix_bits(mix_bits(answer.log_id()) ^ number);
                let offsets = it.first().min(it.end())..it.end();
                let jumps = it.jumps().into_iter().flatten().map(|it| it.from()..it.to()).collect();
                let queue =
                    QueueRestore::new(queue, &on.broker, offsets, jumps, it.delayed(), fingerprint);
                let trashed_as = Some((it.topic(), it.number()));
                found.push((it.trashed_ms(), it.topic(), QueueRestore { trashed_as, ..queue }));
            }
            let saved = answer.topics().into_iter().flatten();
            definitions.extend(
                saved.filter_map(|it| Some((it.topic(), it.definition()?.bytes().to_vec()))),
            );
        }
        let Some((_, newest)) = found.iter().map(|it| (it.0, it.1)).max() else { return Ok(()) };
        restore.queues.extend(found.into_iter().filter(|it| it.1 == newest).map(|it| it.2));
        restore.definitions.extend(definitions.remove(&newest).map(|it| (on.broker.clone(), it)));
        Ok(())
    }

    async fn await_restores(&self, host: &str, topic: &str) -> Result<()> {
        loop {
            let mut moves = self.moves_of(host).await?;
            moves.retain(|it| it.stage == MoveStage::Restoring && *it.queue.topic == *topic);
            if let Some(failed) = moves.iter().find(|it| it.has_failed) {
                let reason = failed.waits_for.as_deref().unwrap_or_default();
                let text = format!("its broker goes on trying: {reason}");
                let error = Error::new(ErrorKind::Unreachable, RESTORE, text);
                return Err(error.on(failed.queue.to_string()));
            }
            if moves.is_empty() {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Frees a broker's trash of the topic, unless that has anything that was not restored.
    async fn free_restored_trash(&self, restore: &TopicRestore, on: &BrokerStatus) -> Result<()> {
        let own = restore.queues.iter().filter(|it| it.source == on.broker).map(|it| &it.restored);
        let counts = own.map(|it| it.messages().saturating_sub(it.missing));
        let restored = counts.fold(0, u64::saturating_add);
        let mut entries = self.trash(on, Some(&restore.topic)).await?.entries;
        entries.retain(|it| !it.is_group);
        if restored == entries.iter().map(|it| it.messages).fold(0, u64::saturating_add) {
            for entry in &entries {
                self.empty_trash(entry).await?;
            }
        }
        Ok(())
    }
}
