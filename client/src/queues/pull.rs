//! Single fetches from a queue, at an offset that the user chooses.

use super::{BrokerShard, QueueLocation};
use crate::connection::{RequestHeader, ResponseFrame};
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::pool::{ConnectionKey, ConnectionPurpose};
use crate::queues::FinishedOffsets;
use crate::record::Record;
use crate::route::{BrokerRoute, RouteCache, no_master_message};
use crate::rpc::BrokerRpc;
use crate::types::Queue;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Size limit of a pull response.
const PULL_BYTES: u32 = 1 << 20;

/// Records that one pull returned.
///
/// The records end before a corrupt message. A pull that begins with one fails, and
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

/// Parameters of a single fetch from one queue.
#[derive(Clone, Copy)]
pub(crate) struct PullRequest<'a> {
    pub(crate) queue: &'a Queue,
    pub(crate) filter: &'a Filter,
    pub(crate) offset: u64,
    /// Maximum number of records.
    pub(crate) max_records: usize,
    /// Id of the group on the broker; 0: none.
    pub(crate) group_id: u32,
    /// How long to wait for the first record.
    pub(crate) wait: Duration,
    /// The pull succeeds only while no member of the group owns the queue.
    pub(crate) requires_unowned_queue: bool,
    /// With `unowned`: the consumer of a gateway, which may have locked the queue and is notified
    /// of resets.
    pub(crate) lock_holder: Option<wire::MemberId>,
    /// Records that the group has finished after its committed offset are left out.
    pub(crate) skips_finished: bool,
    /// The pull reads what a canary has left, even if that group is paused.
    pub(crate) is_for_canary_return: bool,
}

impl<'a> PullRequest<'a> {
    /// A pull without a group that does not wait.
    pub(crate) fn new(
        queue: &'a Queue,
        filter: &'a Filter,
        offset: u64,
        max: usize,
    ) -> PullRequest<'a> {
        PullRequest {
            queue,
            filter,
            offset,
            max_records: max,
            group_id: 0,
            wait: Duration::ZERO,
            requires_unowned_queue: false,
            lock_holder: None,
            skips_finished: false,
            is_for_canary_return: false,
        }
    }
}

impl BrokerRpc {
    /// Where a queue is, with the id of its topic there.
    pub(crate) async fn locate_queue(
        &self,
        routes: &RouteCache,
        queue: &Queue,
    ) -> Result<QueueLocation> {
        let route = routes.get(&queue.topic).await?;
        let queue = route.queue(&queue.broker, queue.id);
        let broker =
            route.master(queue.host()).filter(|b| queue.has_moved() || queue.id < b.read_queues);
        let Some(broker) = broker else {
            // Callers give up on a queue that is not found, so an offline one must get another
            // error.
            let is_same_broker = |other: &&BrokerRoute| other.broker == queue.broker;
            let mut known = route.away.iter().chain(&route.brokers).filter(is_same_broker);
            let exists = queue.has_moved()
                || queue.id < route.layout_queue_count_on(&queue.broker)
                || known.any(|on| queue.id < on.read_queues);
            if route.master(queue.host()).is_none() && exists {
                let text = format!("the master of broker {} is offline", queue.host());
                return Err(
                    Error::new(ErrorKind::Unreachable, "find queue", text).on(queue.to_string())
                );
            }
            if route.master(queue.host()).is_none() {
                let mut sets =
                    routes.sets_with_unregistered_master(Instant::now() + self.timeout).await?;
                sets.retain(|set| **set == *queue.broker);
                if !sets.is_empty() {
                    let error =
                        Error::new(ErrorKind::Unreachable, "find queue", no_master_message(&sets));
                    return Err(error.on(queue.to_string()));
                }
            }
            let text = "the topic's route has no such queue";
            return Err(Error::new(ErrorKind::NotFound, "find queue", text).on(queue.to_string()));
        };
        let place = BrokerShard {
            broker: Arc::clone(&broker.broker),
            shard: broker.shard_of(queue.number_on_host()),
        };
        Ok(QueueLocation {
            queue,
            place,
            topic_id: broker.topic_id,
            can_move: route.layout.is_some(),
        })
    }

    /// Returns records of a queue.
    pub(crate) async fn pull(&self, routes: &RouteCache, pull: PullRequest<'_>) -> Result<Pulled> {
        self.call_following_moves(routes, pull.queue, |at| self.pull_at(at, pull)).await
    }

    pub(crate) async fn pull_at(&self, at: QueueLocation, pull: PullRequest<'_>) -> Result<Pulled> {
        let PullRequest {
            filter,
            offset,
            max_records: max,
            group_id: group,
            wait,
            requires_unowned_queue: unowned,
            lock_holder: holder,
            ..
        } = pull;
        let QueueLocation { ref queue, place, topic_id, .. } = at;
        let key = ConnectionKey::broker(&place.broker, place.shard, ConnectionPurpose::Fetch);
        let connection = self.pool.get(&key).await?;
        let request = RequestHeader::new(Opcode::Fetch, "pull").shard(place.shard);
        let filtered = u16::from(!filter.is_all());
        let response = connection
            .call(request, self.timeout + wait, |fbb| {
                let hashes = filter.tag_hashes().map(|hashes| fbb.create_vector(&hashes));
                let sql = filter.sql_text().map(|text| fbb.create_string(text));
                let filter = wire::TagFilter::create(fbb, &wire::TagFilterArgs { hashes, sql });
                let filters = &[filter][..usize::from(filtered)];
                let entry =
                    wire::FetchQueue::new(topic_id, queue.number_on_host(), offset, 0, filtered, 0);
                let args = wire::FetchArgs {
                    group,
                    member: Some(&holder.unwrap_or_default()),
                    wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
                    min_bytes: 1,
                    max_bytes: PULL_BYTES,
                    max_records: u32::try_from(max).unwrap_or(u32::MAX).max(1),
                    queues: Some(fbb.create_vector(&[entry])),
                    filters: Some(fbb.create_vector(filters)),
                    // Reports corrupt records instead of closing the connection.
                    checked: true,
                    unowned,
                    follows_resets: holder.is_some(),
                    moving: false,
                    unflushed: false,
                    returning: pull.is_for_canary_return,
                };
                wire::Fetch::create(fbb, &args)
            })
            .await
            .map_err(|error| error.on(queue.to_string()))?;
        let mut pulled = parse_pull_response(queue, place.shard, filter, offset, &response)?;
        if pull.skips_finished {
            let finished = FinishedOffsets::of(&response.read::<wire::FetchAnswer<'_>>("pull")?);
            let end_of = |offset| finished.end_of((topic_id, queue.number_on_host()), offset);
            pulled.records.retain(|record| end_of(record.offset()).is_none());
            pulled.next_offset = end_of(pulled.next_offset).unwrap_or(pulled.next_offset);
        }
        let records = pulled.records.into_iter();
        pulled.records = records.map(|record| record.with_reply_rpc(self)).collect();
        Ok(pulled)
    }
}

fn parse_pull_response(
    queue: &Queue,
    shard: u16,
    filter: &Filter,
    offset: u64,
    response: &ResponseFrame,
) -> Result<Pulled> {
    let table = response.read::<wire::FetchAnswer<'_>>("pull")?;
    let queue = Arc::new(queue.clone());
    // If the response does not mention the queue, there is nothing at this offset yet.
    let mut pulled = Pulled {
        records: Vec::new(),
        next_offset: offset,
        min_offset: 0,
        max_offset: offset,
        was_reset: false,
    };
    if let Some(fetched) = table.queues().into_iter().flatten().next() {
        let min = fetched.min_offset();
        let max = fetched.high_watermark();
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
                let mut error = Error::from_status("pull", Status::Corrupt).on(queue.to_string());
                error.set_message(format!("offsets {offset} to {} are corrupt", next - 1));
                return Err(error.with_corrupt(offset..next, min..max));
            }
            status => return Err(Error::from_status("pull", status).on(queue.to_string())),
        };
    }
    let record_bytes = response.records();
    let mut at = 0;
    while at < record_bytes.len() {
        let corrupt =
            |error: String| Error::new(ErrorKind::Corrupt, "pull", error).on(queue.to_string());
        let (end, found) =
            record::read_at(&record_bytes, at).map_err(|error| corrupt(error.to_string()))?;
        if let Some(found) = found {
            found.check_header().map_err(|error| corrupt(error.to_string()))?;
            let record_offset = found.header.offset.get();
            // A broker without replicas leaves the verification of payloads to its clients.
            match Record::verify_payload(Arc::clone(&queue), shard, record_bytes.slice(at..end)) {
                _ if record_offset < offset => {}
                Ok(record) if filter.matches(record.tag()) => pulled.records.push(record),
                Ok(_) => {}
                Err(_) if record_offset > offset => {
                    return Ok(Pulled { next_offset: record_offset, ..pulled });
                }
                Err((reason, _)) => {
                    let error = corrupt(format!("offset {record_offset} is corrupt: {reason}"));
                    let bounds = pulled.min_offset..pulled.max_offset;
                    return Err(
                        error.with_corrupt(record_offset..record_offset.saturating_add(1), bounds)
                    );
                }
            }
        }
        at = end;
    }
    Ok(pulled)
}
