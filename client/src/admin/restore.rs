//! The steps that all restores of a topic share: check every queue, close them, and open them again.
//! In between, their hosts fill them from a trash, or the command line does from a data directory.
//!
//! Invariants:
//! - nothing is changed before every host has accepted every queue;
//! - each step can be repeated.

use super::Admin;
use super::fan_out::new_change_id;
use crate::boxed::BoxFuture;
use crate::connection::{RequestHeader, ResponseFrame};
use crate::error::{Error, ErrorKind, Result};
use crate::types::{BrokerStatus, Queue};
use bytes::Bytes;
use ringmq_schema::frame::read_large_table;
use ringmq_schema::jumps::OffsetJumps;
use ringmq_schema::moves::{self as wire, Cursor, Import, Stage};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::{fnv1a, mix_bits, shard_of_queue};
use ringmq_schema::places::{QueueArrival, RESTORED_POSITION};
use ringmq_schema::record::FLAG_MOVED;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

pub(super) const RESTORE: &str = "restore topic";

/// A queue that a restore has brought back.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoredQueue {
    /// The queue.
    pub queue: Queue,
    /// The broker that has it.
    pub host: String,
    /// The offsets of its messages in the source.
    pub offsets: Range<u64>,
    /// The offsets among them that no message has.
    pub jumps: OffsetJumps,
    /// Its delayed and half messages in the source.
    pub pending: u64,
    /// How many of all these are missing: corrupt messages, and half messages.
    pub missing: u64,
    /// No trash or backup had all of the queue. Nobody knows how many messages that has cost, and
    /// they count as one in `missing`.
    pub lacks_source: bool,
}

impl RestoredQueue {
    /// A queue of which nothing is restored, because it has no source.
    fn without_source(queue: Queue, host: &str) -> RestoredQueue {
        RestoredQueue {
            queue,
            host: host.to_owned(),
            offsets: 0..0,
            jumps: OffsetJumps::default(),
            pending: 0,
            missing: 0,
            lacks_source: true,
        }
    }

    /// The queue as a result. A caller that looks only at `missing` must notice a lacking source too.
    fn into_result(self) -> RestoredQueue {
        RestoredQueue { missing: self.missing.saturating_add(self.lacks_source.into()), ..self }
    }

    /// Number of its messages in the source, with the delayed and half ones.
    pub fn messages(&self) -> u64 {
        self.jumps.count(self.offsets.clone()).saturating_add(self.pending)
    }
}

/// A restore of one topic.
#[derive(Debug, Clone, Default)]
pub struct TopicRestore {
    /// The topic's name.
    pub topic: String,
    /// The topic's settings, by the broker that they are for.
    pub definitions: BTreeMap<String, Vec<u8>>,
    /// The queues that have anything to restore.
    pub queues: Vec<QueueRestore>,
    /// The messages get new offsets, after those that the topic has.
    pub appends: bool,
}

/// One queue of a [`TopicRestore`].
#[derive(Debug, Clone)]
pub struct QueueRestore {
    /// The queue, as the caller will report it.
    pub restored: RestoredQueue,
    /// The queue that gets its messages. It is another one if they are appended to a topic that does
    /// not have their own.
    pub target: Queue,
    /// The broker that has saved it.
    pub source: String,
    /// The same in each repetition of the restore.
    pub fingerprint: u64,
    /// Its topic id and its number in the source's trash, if it is restored from there.
    pub trashed_as: Option<(u32, u32)>,
    /// The id of the topic on its host; 0 while it does not exist.
    pub topic_id: u32,
    /// Its number on its host.
    pub number: u32,
    /// The number of shards of its host.
    pub shards: u16,
    /// Whether its host has all of it.
    pub is_complete: bool,
    /// The first offset that its host has.
    pub min_offset: u64,
    /// What the queue had when it moved to its host.
    pub(super) live_arrival: Option<QueueArrival>,
}

impl QueueRestore {
    /// A queue that a broker has saved.
    pub fn new(
        queue: Queue,
        source: &str,
        offsets: Range<u64>,
        jumps: OffsetJumps,
        pending: u64,
        fingerprint: u64,
    ) -> QueueRestore {
        let host = source.to_owned();
        let (missing, lacks_source) = (0, false);
        QueueRestore {
            target: queue.clone(),
            restored: RestoredQueue { queue, host, offsets, jumps, pending, missing, lacks_source },
            source: source.to_owned(),
            fingerprint,
            trashed_as: None,
            topic_id: 0,
            number: 0,
            shards: 1,
            is_complete: false,
            min_offset: 0,
            live_arrival: None,
        }
    }

    /// Leaves out the messages that a move has brought to the saved queue, if the live queue has them
    /// from the same move. Call it after [`TopicRestore::begin`].
    pub fn leave_out_moved_messages(&mut self, saved: &QueueArrival) {
        let offsets = &mut self.restored.offsets;
        let live = self.live_arrival.as_ref().filter(|it| !it.is_incomplete());
        if live.is_some_and(|it| it.is_same_move(saved)) && self.min_offset <= offsets.start {
            offsets.start = saved.end_offset.min(offsets.end).max(offsets.start);
        }
    }
}

impl TopicRestore {
    /// The id under which a queue's host keeps the progress of its restore. A copy with other
    /// messages is another source.
    pub fn cursor_id(&self, queue: &QueueRestore) -> u64 {
        let end = mix_bits(queue.restored.offsets.end);
        mix_bits(queue.fingerprint ^ end ^ u64::from(self.appends)).max(1)
    }

    /// The online brokers that have the topic or would create it, and the offline ones.
    pub fn accepting_and_offline_brokers<'a>(
        &'a self,
        admin: &'a Admin,
    ) -> BoxFuture<'a, Result<[BTreeSet<String>; 2]>> {
        Box::pin(async move {
            admin.check_one_cluster().await.map_err(|error| error.during(RESTORE))?;
            let (online, offline) = admin.brokers_once_master_online(RESTORE).await?;
            let user = admin.impersonated_user();
            let route = admin.routes().query_route_once(user.as_ref(), &self.topic).await?;
            let mut accepting = BTreeSet::new();
            for BrokerStatus { broker, broker_id, .. } in online {
                let has_topic = route.as_ref().is_some_and(|it| it.master(&broker).is_some());
                if broker_id == 0
                    && (has_topic || !admin.shards(&broker).await?.iter().any(|it| it.drained))
                {
                    accepting.insert(broker);
                }
            }
            let offline = offline.into_iter().filter(|it| it.broker_id == 0).map(|it| it.broker);
            Ok([accepting, offline.collect()])
        })
    }

    /// The results for queues that have no source, each given with its host. Left out are those
    /// whose host an earlier restore has filled, as from its trash.
    pub fn unrestored_queues<'a>(
        &'a self,
        admin: &'a Admin,
        queues: Vec<(Queue, String)>,
    ) -> BoxFuture<'a, Result<Vec<RestoredQueue>>> {
        Box::pin(async move {
            let mut left: Vec<RestoredQueue> = queues
                .into_iter()
                .map(|(queue, host)| RestoredQueue::without_source(queue, &host).into_result())
                .collect();
            if left.is_empty() || self.appends {
                return Ok(left);
            }
            let user = admin.impersonated_user();
            let route = admin.routes().query_route_once(user.as_ref(), &self.topic).await?;
            let Some(route) = route else { return Ok(left) };
            for RestoredQueue { queue, host, .. } in &mut left {
                *host = route.places.place(&queue.broker, queue.id).host.to_string();
            }
            let all_stats = admin.queue_stats(&self.topic, &route).await?;
            for stats in all_stats {
                let host: &str = stats.queue.host();
                if stats.messages() == 0 || left.iter().all(|it| it.host != host) {
                    continue;
                }
                // A queue that cannot be read proves nothing.
                let first = admin.pull(&stats.queue, stats.jumps.skip(stats.min_offset), 1).await;
                let records = first.map(|it| it.records).unwrap_or_default();
                if records.iter().any(|it| it.header().flags.get() & FLAG_MOVED != 0) {
                    left.retain(|it| it.host != host);
                }
            }
            Ok(left)
        })
    }

    /// Checks all queues, creates the topic if it does not exist, and closes those that are not
    /// complete yet.
    pub fn begin<'a>(&'a mut self, admin: &'a Admin) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.choose_hosts(admin).await?;
            let stage = match self.queues.iter().any(|it| it.trashed_as.is_some()) {
                _ if self.appends => Stage::Copying,
                true => Stage::Restoring,
                false => Stage::Importing,
            };
            self.send_stage(admin, stage, true).await?;
            self.probe(admin).await?;
            if self.appends {
                return Ok(());
            }
            if let Some(purged) = self.queue_purged_since_restore() {
                // The earlier command may have ended before it opened the queues.
                self.send_stage(admin, Stage::Done, false).await?;
                let text = "it is already restored from this source, and messages were purged or \
                            have expired since";
                return Err(Error::new(ErrorKind::Exists, RESTORE, text).on(purged.to_string()));
            }
            self.send_stage(admin, stage, false).await?;
            // A producer may have come first. The hosts of a restore from the trash check that.
            if stage == Stage::Importing
                && let Err(error) = self.probe(admin).await
            {
                if error.kind() == ErrorKind::Exists {
                    self.send_stage(admin, Stage::Done, false).await?;
                }
                return Err(error);
            }
            Ok(())
        })
    }

    /// Opens the queues, and waits until clients find them. Fails if one is not complete.
    pub fn finish<'a>(&'a mut self, admin: &'a Admin) -> BoxFuture<'a, Result<Vec<RestoredQueue>>> {
        Box::pin(async move {
            if !self.appends {
                self.probe(admin).await?;
                if let Some(left) = self.queues.iter().find(|it| !it.is_complete) {
                    let text =
                        "its restore has not ended: see the log of its broker, and repeat it";
                    let error = Error::new(ErrorKind::Unreachable, RESTORE, text);
                    return Err(error.on(left.restored.queue.to_string()));
                }
                self.send_stage(admin, Stage::Done, false).await?;
                let hosts = self.hosts();
                let routed = admin.wait_until_route_matches(RESTORE, &self.topic, |route| {
                    hosts.iter().all(|host| route.master(host).is_some())
                });
                routed.await?;
            }
            Ok(self.queues.iter().map(|it| it.restored.clone().into_result()).collect())
        })
    }

    /// A queue goes to the host that it names, unless the topic exists and has it elsewhere.
    async fn choose_hosts(&mut self, admin: &Admin) -> Result<()> {
        admin.check_one_cluster().await.map_err(|error| error.during(RESTORE))?;
        let user = admin.impersonated_user();
        let route = admin.routes().query_route_once(user.as_ref(), &self.topic).await?;
        let live =
            route.as_ref().filter(|_| self.appends).map(|it| it.queues()).unwrap_or_default();
        let mut sources = BTreeMap::new();
        for QueueRestore { restored, target, source, live_arrival, .. } in &mut self.queues {
            let queue = &restored.queue;
            if let Some(other) = sources.insert(queue.clone(), source.clone()) {
                let text = format!("both {other} and {source} have saved it: choose one of them");
                return Err(Error::invalid(RESTORE, text).on(queue.to_string()));
            }
            if live.binary_search(queue).is_err()
                && let Some(substitute) = substitute_for(queue, &live)
            {
                *target = substitute.clone();
            }
            if let Some(route) = &route {
                let place = route.places.place(&target.broker, target.id);
                (restored.host, *live_arrival) = (place.host.to_string(), place.arrival);
            }
        }
        let masters = admin.masters(RESTORE).await?;
        if let Some(host) =
            self.hosts().iter().find(|host| masters.iter().all(|it| it.broker != **host))
        {
            let text = "the topic had queues on this broker, which is not online: start it, or \
                        run `ringmq cluster forget` if it will not return. A topic that exists \
                        without the broker must then be deleted first";
            return Err(Error::new(ErrorKind::Unreachable, RESTORE, text).on(host.as_str()));
        }
        if self.appends
            && admin.describe_topic(&self.topic).await?.iter().any(|it| it.latest_per_key)
        {
            let text = "the topic is compacted, so appended messages would replace newer values";
            return Err(Error::invalid(RESTORE, text).on(&*self.topic));
        }
        Ok(())
    }

    /// A queue whose messages a repetition of a complete restore would report, but not bring back.
    fn queue_purged_since_restore(&self) -> Option<Queue> {
        let is_purged = |it: &&QueueRestore| {
            !it.restored.offsets.is_empty() && it.min_offset > it.restored.offsets.start
        };
        let is_repetition = self.queues.iter().all(|it| it.is_complete && it.trashed_as.is_none());
        self.queues
            .iter()
            .find(is_purged)
            .filter(|_| is_repetition)
            .map(|it| it.restored.queue.clone())
    }

    fn hosts(&self) -> BTreeSet<String> {
        let hosts = self.queues.iter().map(|it| it.restored.host.clone());
        // A topic without messages still has its settings.
        hosts.chain(self.definitions.keys().filter(|_| self.queues.is_empty()).cloned()).collect()
    }

    /// Sends `RestoreQueues` to each host, and notes where the queues are.
    async fn send_stage(&mut self, admin: &Admin, stage: Stage, dry_run: bool) -> Result<()> {
        let change = new_change_id();
        for host in self.hosts() {
            let is_selected = |it: &QueueRestore| {
                it.restored.host == host && (stage == Stage::Done || !it.is_complete)
            };
            let selected: Vec<_> = self.queues.iter().filter(|it| is_selected(it)).collect();
            let saved = self.definitions.get(&host);
            let saved = saved.or_else(|| self.definitions.get(&selected.first()?.source));
            let saved = saved.filter(|_| !self.appends && stage != Stage::Done);
            let request = RequestHeader::new(Opcode::RestoreQueues, RESTORE);
            let response = admin.call_broker(&host, request, |fbb| {
                let mut moves = Vec::with_capacity(selected.len());
                for queue in &selected {
                    let (source_topic, source_number) = queue.trashed_as.unwrap_or_default();
                    let args = wire::MoveArgs {
                        id: self.cursor_id(queue),
                        broker: Some(fbb.create_string(&queue.target.broker)),
                        queue: queue.target.id,
                        peer: Some(fbb.create_string(&queue.source)),
                        stage,
                        source_topic,
                        source_number,
                        ..Default::default()
                    };
                    moves.push(wire::Move::create(fbb, &args));
                }
                let args = wire::RestoreQueuesArgs {
                    topic: Some(fbb.create_string(&self.topic)),
                    definition: saved.map(|it| fbb.create_vector(it)),
                    change,
                    moves: Some(fbb.create_vector(&moves)),
                    dry_run,
                };
                wire::RestoreQueues::create(fbb, &args)
            });
            let response = response.await.map_err(|error| error.on(&*host))?;
            let answer = response.read::<wire::RestoreQueuesAnswer<'_>>(RESTORE)?;
            let selected = self.queues.iter_mut().filter(|it| is_selected(it));
            for (queue, number) in selected.zip(answer.numbers().into_iter().flatten()) {
                (queue.topic_id, queue.number) = (answer.topic(), number);
                queue.shards = answer.shards().max(1);
            }
        }
        Ok(())
    }

    /// Asks how far each queue has come. Fails if one has other messages.
    async fn probe(&mut self, admin: &Admin) -> Result<()> {
        for at in 0..self.queues.len() {
            let queue = &self.queues[at];
            if queue.topic_id == 0 {
                continue;
            }
            let args = wire::ImportRunArgs {
                topic: queue.topic_id,
                number: queue.number,
                id: self.cursor_id(queue),
                kind: Import::Probe,
                end: (!self.appends).into(),
                ..Default::default()
            };
            let shard = shard_of_queue(queue.topic_id, queue.number, queue.shards);
            let request = RequestHeader::new(Opcode::RestoreRun, RESTORE).shard(shard);
            let host = &*queue.restored.host;
            let response =
                admin.call_broker(host, request, |fbb| wire::ImportRun::create(fbb, &args));
            let response = response.await.map_err(|error| error.on(host))?;
            let answer = response.read::<wire::ImportRunAnswer<'_>>(RESTORE)?;
            let cursor: Cursor = answer.cursor().copied().unwrap_or_default();
            let queue = &mut self.queues[at];
            queue.min_offset = answer.min();
            queue.is_complete = cursor.position() == RESTORED_POSITION;
            queue.restored.missing = cursor.skipped();
        }
        Ok(())
    }
}

/// The queue that stands in for one that a topic does not have, the same in each repetition. It has
/// the same number if possible, which can be a priority.
fn substitute_for<'a>(queue: &Queue, live: &'a [Queue]) -> Option<&'a Queue> {
    let has_number = live.iter().any(|it| it.id == queue.id);
    let candidates = Vec::from_iter(live.iter().filter(|it| !has_number || it.id == queue.id));
    let hash = fnv1a(queue.broker.as_bytes()).wrapping_add(u64::from(queue.id));
    candidates.get(hash.checked_rem(candidates.len() as u64)? as usize).copied()
}

/// Sends the table and the records of a `RestoreRun` once, and returns the table of its response.
pub fn send_restore_run<'a>(
    admin: &'a Admin,
    broker: &'a str,
    shard: u16,
    table: &'a [u8],
    records: &'a [u8],
) -> BoxFuture<'a, Result<Vec<u8>>> {
    Box::pin(async move {
        let run = read_large_table::<wire::ImportRun<'_>>(table)
            .map_err(|error| Error::invalid(RESTORE, error))?;
        let connection = admin.rpc().control_connection(&broker.into()).await?;
        let request = RequestHeader::new(Opcode::RestoreRun, RESTORE).shard(shard);
        let records = Bytes::copy_from_slice(records);
        let sent =
            connection.call_with_records(request, admin.request_timeout(), &records, |fbb| {
                let args = wire::ImportRunArgs {
                    topic: run.topic(),
                    number: run.number(),
                    id: run.id(),
                    kind: run.kind(),
                    step: run.step(),
                    min: run.min(),
                    end: run.end(),
                    state: run.state().map(|it| fbb.create_vector(it.bytes())),
                    forwarded_before_ms: 0,
                };
                wire::ImportRun::create(fbb, &args)
            });
        sent.await.map(|response: ResponseFrame| response.table().to_vec())
    })
}
