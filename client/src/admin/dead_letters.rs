//! Retries and discards dead letters.

use super::{Admin, QueueStats};
use crate::boxed::BoxFuture;
use crate::connection::{RequestHeader, TableBuilder};
use crate::error::{Error, Result};
use crate::pool::{ConnectionKey, ConnectionPurpose};
use crate::queues::QueueLocation;
use crate::record::Record;
use crate::retry::RetryDeadline;
use crate::types::Queue;
use bytes::Bytes;
use ringmq_schema::build::{MessageOrigin, MessageSpec, RecordBuilder};
use ringmq_schema::error::Status;
use ringmq_schema::limits::QUEUES_PER_REQUEST_MAX;
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::retry as wire;
use std::ops::Range;

const LIST: &str = "list dead letters";
const RETRY: &str = "retry dead letter";
const DISCARD: &str = "discard dead letters";

/// The dead letters of a group in one queue of its dead-letter topic.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct DeadLetters {
    /// The queue, with all its dead letters.
    pub stats: QueueStats,
    /// Offsets of the dead letters that were neither retried nor discarded, in ascending order.
    pub unhandled: Vec<Range<u64>>,
}

impl DeadLetters {
    /// Number of dead letters that were neither retried nor discarded.
    pub fn count(&self) -> u64 {
        self.unhandled.iter().map(|offsets| offsets.end - offsets.start).sum()
    }

    /// Whether the dead letter at this offset was neither retried nor discarded.
    pub fn is_unhandled(&self, offset: u64) -> bool {
        let at = self.unhandled.partition_point(|offsets| offsets.end <= offset);
        self.unhandled.get(at).is_some_and(|offsets| offsets.contains(&offset))
    }
}

impl Admin {
    /// Returns where the dead letters of a group are, on the brokers that are online. Read them with
    /// [`Admin::pull`]. An error of kind [`ErrorKind::NotFound`](crate::ErrorKind) means that it never had any.
    pub async fn dead_letters(&self, group: &str) -> Result<Vec<DeadLetters>> {
        let mut all = Vec::new();
        for stats in self.topic_stats(&names::dead_letter_topic(group)).await? {
            let unhandled = self.unhandled_ranges(&stats).await;
            let unhandled = unhandled.map_err(|error| error.on(stats.queue.to_string()))?;
            all.push(DeadLetters { stats, unhandled });
        }
        Ok(all)
    }

    /// Redelivers a dead letter to its group alone, with all its attempts, and marks it as handled.
    /// Returns `false`, and redelivers nothing, if it is handled already.
    ///
    /// A group that pops gets the original message. If that has expired, the error has the kind
    /// [`ErrorKind::Invalid`](crate::ErrorKind) and the dead letter stays unhandled.
    ///
    /// ```no_run
    /// # async fn example(admin: ringmq::Admin) -> ringmq::Result<()> {
    /// for letters in admin.dead_letters("shipping").await? {
    ///     for offset in letters.unhandled.iter().cloned().flatten() {
    ///         for letter in admin.pull(&letters.stats.queue, offset, 1).await?.records {
    ///             admin.retry_dead_letter(&letter).await?;
    ///         }
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn retry_dead_letter(&self, dead_letter: &Record) -> Result<bool> {
        let retried = async {
            // The dead letter goes over a producer's connection, and so bypasses the check in
            // `call_broker`.
            self.check_one_cluster().await?;
            let mut outcome = self.send_dead_letter_retry(dead_letter, 0, false).await?;
            if outcome == wire::Retried::NeedsOriginal {
                outcome = self
                    .send_dead_letter_retry(
                        dead_letter,
                        self.find_original_topic_id(dead_letter).await?,
                        false,
                    )
                    .await?;
            }
            if outcome == wire::Retried::OriginalMoved {
                if let Some(group) = names::owning_group(&dead_letter.queue().topic)
                    && self.redeliver_original(group, dead_letter).await?
                {
                    let offsets = dead_letter.offset()..dead_letter.offset() + 1;
                    return Ok(
                        self.discard_dead_letters(dead_letter.queue(), &[offsets]).await? > 0
                    );
                }
                outcome = self.send_dead_letter_retry(dead_letter, 0, true).await?;
            }
            match outcome {
                wire::Retried::Redelivered => Ok(true),
                wire::Retried::WasHandled => Ok(false),
                other => Err(Error::protocol(RETRY, format!("the broker responded {other:?}"))),
            }
        };
        retried.await.map_err(|error| error.on(dead_letter.message_id().to_string()))
    }

    /// Marks dead letters of a queue as handled, without redelivering them. `offsets` are in
    /// ascending order. Returns how many of them were unhandled.
    pub async fn discard_dead_letters(&self, queue: &Queue, offsets: &[Range<u64>]) -> Result<u64> {
        let QueueLocation { place, topic_id: topic, .. } =
            self.rpc().locate_queue(&self.routes(), queue).await?;
        let mut discarded = 0;
        for part in offsets.chunks(QUEUES_PER_REQUEST_MAX) {
            let part: Vec<_> = part.iter().map(|it| wire::Offsets::new(it.start, it.end)).collect();
            let request = RequestHeader::new(Opcode::DiscardLetters, DISCARD).shard(place.shard);
            let response = self.call_broker(&place.broker, request, |fbb| {
                let letters = Some(fbb.create_vector(&part));
                let args = wire::DiscardLettersArgs { topic, queue: queue.id, letters };
                wire::DiscardLetters::create(fbb, &args)
            });
            let response = response.await.map_err(|error| error.on(queue.to_string()))?;
            discarded += response.read::<wire::RemovedAnswer<'_>>(DISCARD)?.messages();
        }
        Ok(discarded)
    }

    fn unhandled_ranges<'a>(
        &'a self,
        stats: &'a QueueStats,
    ) -> BoxFuture<'a, Result<Vec<Range<u64>>>> {
        Box::pin(async move {
            let mut after = stats.min_offset;
            let end = stats.max_offset;
            let mut unhandled = Vec::new();
            while after < end {
                let QueueLocation { place, topic_id: topic, .. } =
                    self.rpc().locate_queue(&self.routes(), &stats.queue).await?;
                let request = RequestHeader::new(Opcode::ListHandled, LIST).shard(place.shard);
                let args = wire::ListHandledArgs { topic, queue: stats.queue.id, after };
                let build = |fbb: &mut TableBuilder| wire::ListHandled::create(fbb, &args);
                let response = self.call_broker(&place.broker, request, build).await?;
                let table = response.read::<wire::ListHandledAnswer<'_>>(LIST)?;
                for handled in table.letters().into_iter().flatten() {
                    unhandled.push(after..handled.from().min(end));
                    after = after.max(handled.to());
                }
                if !table.more() || after == args.after {
                    break;
                }
            }
            unhandled.push(after..end);
            Ok(unhandled.into_iter().flat_map(|offsets| stats.jumps.parts(offsets)).collect())
        })
    }

    fn send_dead_letter_retry<'a>(
        &'a self,
        dead_letter: &'a Record,
        original_topic_id: u32,
        to_retry_topic: bool,
    ) -> BoxFuture<'a, Result<wire::Retried>> {
        Box::pin(async move {
            let rpc = self.rpc();
            let queue = dead_letter.queue();
            let QueueLocation { place, topic_id: topic, .. } =
                rpc.locate_queue(&self.routes(), queue).await?;
            let kept = dead_letter.origin();
            let mut run = Vec::new();
            let origin = kept.as_ref().map(|kept| MessageOrigin {
                topic: &kept.queue.topic,
                queue: kept.queue.id,
                offset: kept.offset,
            });
            let built = dead_letter.with_spec(|spec| {
                let spec = MessageSpec { origin, last_error: dead_letter.last_error(), ..spec };
                RecordBuilder::new().append(&mut run, topic, queue.id, &spec)
            });
            built.map_err(|error| Error::invalid(RETRY, error))?;
            let run = Bytes::from(run);
            let args = wire::RetryLetterArgs {
                topic,
                queue: queue.id,
                offset: dead_letter.offset(),
                original: original_topic_id,
                to_retries: to_retry_topic,
            };
            let key = ConnectionKey::broker(&place.broker, place.shard, ConnectionPurpose::Produce);
            let mut retry = RetryDeadline::new(rpc.timeout);
            loop {
                let sent = async {
                    let connection = rpc.pool.get(&key).await?;
                    let request = RequestHeader::new(Opcode::RetryLetter, RETRY).shard(place.shard);
                    let build = |fbb: &mut TableBuilder| wire::RetryLetter::create(fbb, &args);
                    connection.call_with_records(request, retry.remaining(), &run, build).await
                };
                match sent.await {
                    Ok(response) => {
                        return Ok(response.read::<wire::RetryLetterAnswer<'_>>(RETRY)?.outcome());
                    }
                    Err(error) => retry.back_off(error).await?,
                }
            }
        })
    }

    /// Returns the id of the topic that a dead letter came from, if its message is still there.
    fn find_original_topic_id<'a>(&'a self, dead_letter: &'a Record) -> BoxFuture<'a, Result<u32>> {
        Box::pin(async move {
            let gone = || {
                let text = "the group pops, so it needs the original message, which has expired \
                            or was purged";
                Error::invalid(RETRY, text)
            };
            let origin = dead_letter.origin().ok_or_else(gone)?;
            let topic = self.rpc().locate_queue(&self.routes(), &origin.queue).await?.topic_id;
            let found = self.pull(&origin.queue, origin.offset, 1).await?.records;
            let is_original = |it: &Record| {
                (it.offset(), it.message_id()) == (origin.offset, dead_letter.message_id())
            };
            found.first().is_some_and(is_original).then_some(topic).ok_or_else(gone)
        })
    }

    /// Makes a group pop the original of a dead letter or retry again, wherever its queue is. `false`:
    /// the group does not pop there, or the original has expired.
    pub(super) fn redeliver_original<'a>(
        &'a self,
        group: &'a str,
        copy: &'a Record,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let Some(origin) = copy.origin() else { return Ok(false) };
            // A copy has the id of its original's queue, but not the broker.
            let mut queues = self.routes().get(&origin.queue.topic).await?.queues();
            queues.retain(|queue| queue.id == origin.queue.id);
            for queue in queues {
                let found = self.pull(&queue, origin.offset, 1).await?.records;
                if found.first().map(Record::message_id) == Some(copy.message_id()) {
                    return self.redeliver_in_place(group, &queue, origin.offset).await;
                }
            }
            Ok(false)
        })
    }

    /// Makes a group pop a message again. `false`: the group does not pop its queue, or it has expired.
    pub(super) async fn redeliver_in_place(
        &self,
        group: &str,
        queue: &Queue,
        offset: u64,
    ) -> Result<bool> {
        let rpc = &self.rpc();
        let routes = self.routes();
        let again = rpc.call_following_moves(&routes, queue, |at| async move {
            let group = rpc.get_or_create_group_id(&at.place.broker, group).await?;
            let (topic, queue) = at.topic_and_queue_id();
            let args = wire::RetryLaterArgs {
                group,
                topic,
                queue,
                offset,
                in_place: true,
                attempts: 0,
                ..Default::default()
            };
            let request = RequestHeader::new(Opcode::RetryLater, RETRY).shard(at.place.shard);
            rpc.call(&at.place.broker, request, |fbb| wire::RetryLater::create(fbb, &args)).await
        });
        match again.await {
            Err(error)
                if matches!(error.status(), Some(Status::OffsetOutOfRange | Status::Fenced)) =>
            {
                Ok(false)
            }
            sent => sent.map(|_| true),
        }
    }
}
