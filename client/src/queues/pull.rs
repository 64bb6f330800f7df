//! Single fetches from a queue, at an offset that the user chooses.

use super::{BrokerShard, Located};
use crate::connection::{Answer, Request};
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::pool::{Key, Purpose};
use crate::record::Record;
use crate::route::{BrokerRoute, Routes, no_master};
use crate::rpc::Asker;
use crate::types::Queue;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Most bytes of an answer.
const PULL_BYTES: u32 = 1 << 20;

/// Records that one pull returned.
///
/// They end before a corrupt message. A pull that begins with one fails, and
/// [`Error::corrupt_offsets`] says where to continue.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Pulled {
    /// The records, in the order of the queue. They may be fewer than asked for if they are large
    /// or a filter leaves some out, and none if the queue has no more yet.
    pub records: Vec<Record>,
    /// Offset of the next pull, after these records and those that a filter left out. If the offset
    /// that was asked for has expired, or is beyond the end of the queue, this is the nearest
    /// offset that can be read.
    pub next_offset: u64,
    /// First offset that is still stored.
    pub min_offset: u64,
    /// Offset of the next message.
    pub max_offset: u64,
    /// The group was reset to `next_offset`. Only for a pull that has a holder.
    pub(crate) was_reset: bool,
}

/// What to pull.
#[derive(Clone, Copy)]
pub(crate) struct Pull<'a> {
    pub(crate) queue: &'a Queue,
    pub(crate) filter: &'a Filter,
    pub(crate) offset: u64,
    /// Most records.
    pub(crate) max: usize,
    /// Number of the group on the broker; 0: none.
    pub(crate) group: u32,
    /// How long to wait for the first record.
    pub(crate) wait: Duration,
    /// Only while no member of the group owns the queue.
    pub(crate) unowned: bool,
    /// With `unowned`: the consumer of a gateway, which may have locked the queue and is told of resets.
    pub(crate) holder: Option<wire::MemberId>,
}

impl<'a> Pull<'a> {
    /// A pull without a group that does not wait.
    pub(crate) fn new(queue: &'a Queue, filter: &'a Filter, offset: u64, max: usize) -> Pull<'a> {
        let wait = Duration::ZERO;
        Pull { queue, filter, offset, max, group: 0, wait, unowned: false, holder: None }
    }
}

impl Asker {
    /// Where a queue is, with the id of its topic there.
    pub(crate) async fn place_of(&self, routes: &Routes, queue: &Queue) -> Result<Located> {
        let route = routes.get(&queue.topic).await?;
        let queue = route.queue(&queue.broker, queue.id);
        let broker =
            route.master(queue.host()).filter(|b| queue.has_moved() || queue.id < b.read_queues);
        let Some(broker) = broker else {
            // Callers give up a queue that is not found, and an offline one comes back.
            let is_it = |other: &&BrokerRoute| other.broker == queue.broker;
            let mut known = route.away.iter().chain(&route.brokers).filter(is_it);
            let exists = queue.has_moved()
                || queue.id < route.fixed_queues_of(&queue.broker)
                || known.any(|on| queue.id < on.read_queues);
            if route.master(queue.host()).is_none() && exists {
                let text = format!("the master of broker {} is offline", queue.host());
                return Err(
                    Error::new(ErrorKind::Unreachable, "find queue", text).on(queue.to_string())
                );
            }
            if route.master(queue.host()).is_none() {
                let mut sets = routes.unheard(Instant::now() + self.limit).await?;
                sets.retain(|set| **set == *queue.broker);
                if !sets.is_empty() {
                    let error = Error::new(ErrorKind::Unreachable, "find queue", no_master(&sets));
                    return Err(error.on(queue.to_string()));
                }
            }
            let text = "the topic's route has no such queue";
            return Err(Error::new(ErrorKind::NotFound, "find queue", text).on(queue.to_string()));
        };
        let place = BrokerShard {
            broker: Arc::clone(&broker.broker),
            shard: broker.shard_of(queue.number()),
        };
        Ok(Located { queue, place, topic_id: broker.topic_id, can_move: route.layout.is_some() })
    }

    /// Returns records of a queue.
    pub(crate) async fn pull(&self, routes: &Routes, pull: Pull<'_>) -> Result<Pulled> {
        self.following(routes, pull.queue, |at| self.pull_at(at, pull)).await
    }

    pub(crate) async fn pull_at(&self, at: Located, pull: Pull<'_>) -> Result<Pulled> {
        let Pull { filter, offset, max, group, wait, unowned, holder, .. } = pull;
        let Located { ref queue, place, topic_id, .. } = at;
        let key = Key::broker(&place.broker, place.shard, Purpose::Fetch);
        let connection = self.pool.get(&key).await?;
        let request = Request::new(Opcode::Fetch, "pull").shard(place.shard);
        let filtered = u16::from(!filter.is_all());
        let answer = connection
            .call(request, self.limit + wait, |fbb| {
                let hashes = filter.hashes().map(|hashes| fbb.create_vector(&hashes));
                let sql = filter.sql_text().map(|text| fbb.create_string(text));
                let filter = wire::TagFilter::create(fbb, &wire::TagFilterArgs { hashes, sql });
                let filters = &[filter][..usize::from(filtered)];
                let wanted =
                    wire::FetchQueue::new(topic_id, queue.number(), offset, 0, filtered, 0);
                let args = wire::FetchArgs {
                    group,
                    member: Some(&holder.unwrap_or_default()),
                    wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
                    min_bytes: 1,
                    max_bytes: PULL_BYTES,
                    max_records: u32::try_from(max).unwrap_or(u32::MAX).max(1),
                    queues: Some(fbb.create_vector(&[wanted])),
                    filters: Some(fbb.create_vector(filters)),
                    // Reports damaged records instead of closing the connection.
                    checked: true,
                    unowned,
                    follows_resets: holder.is_some(),
                    moving: false,
                };
                wire::Fetch::create(fbb, &args)
            })
            .await
            .map_err(|error| error.on(queue.to_string()))?;
        let mut pulled = read(queue, place.shard, filter, offset, &answer)?;
        let records = pulled.records.into_iter();
        pulled.records = records.map(|record| record.received_by(self)).collect();
        Ok(pulled)
    }
}

fn read(
    queue: &Queue,
    shard: u16,
    filter: &Filter,
    offset: u64,
    answer: &Answer,
) -> Result<Pulled> {
    let table = answer.read::<wire::FetchAnswer<'_>>("pull")?;
    let queue = Arc::new(queue.clone());
    // If the answer does not mention the queue, there is nothing at this offset yet.
    let mut pulled = Pulled {
        records: Vec::new(),
        next_offset: offset,
        min_offset: 0,
        max_offset: offset,
        was_reset: false,
    };
    if let Some(fetched) = table.queues().into_iter().flatten().next() {
        let (min, max) = (fetched.min_offset(), fetched.high_watermark());
        (pulled.min_offset, pulled.max_offset) = (min, max);
        pulled.next_offset = match Status::from_code(fetched.status()) {
            _ if fetched.status() == 0 => fetched.next_offset().max(offset),
            Status::OffsetOutOfRange => offset.clamp(min, max.max(min)),
            Status::WasReset => {
                pulled.was_reset = true;
                fetched.next_offset()
            }
            Status::Corrupt if fetched.next_offset() > offset => {
                let next = fetched.next_offset();
                let mut error = Error::of_status("pull", Status::Corrupt).on(queue.to_string());
                error.say(format!("offsets {offset} to {} are corrupt", next - 1));
                return Err(error.with_corrupt(offset..next, (min, max)));
            }
            status => return Err(Error::of_status("pull", status).on(queue.to_string())),
        };
    }
    let run = answer.run();
    let mut at = 0;
    while at < run.len() {
        let damaged =
            |error: String| Error::new(ErrorKind::Corrupt, "pull", error).on(queue.to_string());
        let (end, found) =
            record::read_one(&run, at).map_err(|error| damaged(error.to_string()))?;
        if let Some(found) = found {
            found.check_header().map_err(|error| damaged(error.to_string()))?;
            let own = found.header.offset.get();
            // A broker without replicas leaves the payloads to its clients.
            match Record::verify_payload(Arc::clone(&queue), shard, run.slice(at..end)) {
                _ if own < offset => {}
                Ok(record) if filter.matches(record.tag()) => pulled.records.push(record),
                Ok(_) => {}
                Err(_) if own > offset => return Ok(Pulled { next_offset: own, ..pulled }),
                Err((why, _)) => {
                    let error = damaged(format!("offset {own} is corrupt: {why}"));
                    let bounds = (pulled.min_offset, pulled.max_offset);
                    return Err(error.with_corrupt(own..own.saturating_add(1), bounds));
                }
            }
        }
        at = end;
    }
    Ok(pulled)
}
