//! Clearing messages away: retrying and discarding dead letters, and purging queues.

use super::{Admin, QueueStats};
use crate::boxed::BoxFuture;
use crate::connection::{Request, Tables};
use crate::error::{Error, ErrorKind, Result};
use crate::pool::{Key, Purpose};
use crate::queues::Located;
use crate::record::Record;
use crate::retry::RetryDeadline;
use crate::types::Queue;
use bytes::Bytes;
use ringmq_schema::build::{MessageSpec, Origin, RecordBuilder};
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
    /// The queue, with all its letters.
    pub stats: QueueStats,
    /// Offsets of the letters that were neither retried nor discarded, in ascending order.
    pub unhandled: Vec<Range<u64>>,
}

impl DeadLetters {
    /// Number of letters that were neither retried nor discarded.
    pub fn count(&self) -> u64 {
        self.unhandled.iter().map(|offsets| offsets.end - offsets.start).sum()
    }

    /// Whether the letter at this offset was neither retried nor discarded.
    pub fn is_unhandled(&self, offset: u64) -> bool {
        let at = self.unhandled.partition_point(|offsets| offsets.end <= offset);
        self.unhandled.get(at).is_some_and(|offsets| offsets.contains(&offset))
    }
}

impl Admin {
    /// Returns where the dead letters of a group are, on the brokers that are online. Read them with
    /// [`Admin::pull`]. An error of kind [`ErrorKind::NotFound`] means that it never had any.
    pub async fn dead_letters(&self, group: &str) -> Result<Vec<DeadLetters>> {
        let mut all = Vec::new();
        for stats in self.topic_stats(&names::dead_letter_topic(group)).await? {
            let unhandled = self.unhandled(&stats).await;
            let unhandled = unhandled.map_err(|error| error.on(stats.queue.to_string()))?;
            all.push(DeadLetters { stats, unhandled });
        }
        Ok(all)
    }

    /// Redelivers a dead letter to its group alone, with all its attempts, and marks it as handled.
    /// Returns `false`, and redelivers nothing, if it is handled already.
    ///
    /// A group that pops gets the original message. If that has expired, the error has the kind
    /// [`ErrorKind::Invalid`] and the letter stays unhandled.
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
    pub async fn retry_dead_letter(&self, letter: &Record) -> Result<bool> {
        let retried = async {
            // The letter goes over a producer's connection, and so not through `ask`.
            self.check_one_cluster().await?;
            let mut outcome = self.retry_letter(letter, 0, false).await?;
            if outcome == wire::Retried::NeedsOriginal {
                outcome =
                    self.retry_letter(letter, self.find_original(letter).await?, false).await?;
            }
            if outcome == wire::Retried::OriginalMoved {
                if self.pop_moved_again(letter).await? {
                    let offsets = letter.offset()..letter.offset() + 1;
                    return Ok(self.discard_dead_letters(letter.queue(), &[offsets]).await? > 0);
                }
                outcome = self.retry_letter(letter, 0, true).await?;
            }
            match outcome {
                wire::Retried::Redelivered => Ok(true),
                wire::Retried::WasHandled => Ok(false),
                other => Err(Error::protocol(RETRY, format!("the broker responded {other:?}"))),
            }
        };
        retried.await.map_err(|error| too_old(error).on(letter.message_id().to_string()))
    }

    /// Marks dead letters of a queue as handled, without redelivering them. `offsets` are in
    /// ascending order. Returns how many of them were unhandled.
    pub async fn discard_dead_letters(&self, queue: &Queue, offsets: &[Range<u64>]) -> Result<u64> {
        let Located { place, topic_id: topic, .. } =
            self.asker().place_of(&self.routes(), queue).await?;
        let mut discarded = 0;
        for part in offsets.chunks(QUEUES_PER_REQUEST_MAX) {
            let part: Vec<_> = part.iter().map(|it| wire::Offsets::new(it.start, it.end)).collect();
            let request = Request::new(Opcode::DiscardLetters, DISCARD).shard(place.shard);
            let answer = self.ask(&place.broker, request, |fbb| {
                let letters = Some(fbb.create_vector(&part));
                let args = wire::DiscardLettersArgs { topic, queue: queue.id, letters };
                wire::DiscardLetters::create(fbb, &args)
            });
            let answer = answer.await.map_err(|error| too_old(error).on(queue.to_string()))?;
            discarded += answer.read::<wire::RemovedAnswer<'_>>(DISCARD)?.messages();
        }
        Ok(discarded)
    }

    /// Removes the messages of a queue before an offset, for good. Returns their number. Offsets
    /// continue, and consumers that are behind skip to the first message that is left. The offset
    /// 0 changes nothing, and fails if another would. The [trash](Admin::trash) is not affected.
    pub async fn purge(&self, queue: &Queue, before: u64) -> Result<u64> {
        let (operation, asker, routes) = ("purge", self.asker(), self.routes());
        let answer = asker.following(&routes, queue, |at| async move {
            let request = Request::new(Opcode::PurgeQueue, operation).shard(at.place.shard);
            let args =
                wire::PurgeQueueArgs { topic: at.topic_id, queue: at.queue.number(), before };
            self.ask(&at.place.broker, request, |fbb| wire::PurgeQueue::create(fbb, &args)).await
        });
        let answer = answer.await.map_err(|error| too_old(error).on(queue.to_string()))?;
        Ok(answer.read::<wire::RemovedAnswer<'_>>(operation)?.messages())
    }

    fn unhandled<'a>(&'a self, stats: &'a QueueStats) -> BoxFuture<'a, Result<Vec<Range<u64>>>> {
        Box::pin(async move {
            let (mut after, end, mut unhandled) = (stats.min_offset, stats.max_offset, Vec::new());
            while after < end {
                let Located { place, topic_id: topic, .. } =
                    self.asker().place_of(&self.routes(), &stats.queue).await?;
                let request = Request::new(Opcode::ListHandled, LIST).shard(place.shard);
                let args = wire::ListHandledArgs { topic, queue: stats.queue.id, after };
                let build = |fbb: &mut Tables| wire::ListHandled::create(fbb, &args);
                let answer = match self.ask(&place.broker, request, build).await {
                    // A broker of 0.2.0 cannot have handled any.
                    Err(error) if error.status() == Some(Status::UnknownOpcode) => break,
                    answer => answer?,
                };
                let table = answer.read::<wire::ListHandledAnswer<'_>>(LIST)?;
                for handled in table.letters().into_iter().flatten() {
                    unhandled.push(after..handled.from().min(end));
                    after = after.max(handled.to());
                }
                if !table.more() || after == args.after {
                    break;
                }
            }
            unhandled.push(after..end);
            unhandled.retain(|offsets| !offsets.is_empty());
            Ok(unhandled)
        })
    }

    fn retry_letter<'a>(
        &'a self,
        letter: &'a Record,
        original: u32,
        to_retries: bool,
    ) -> BoxFuture<'a, Result<wire::Retried>> {
        Box::pin(async move {
            let (asker, queue) = (self.asker(), letter.queue());
            let Located { place, topic_id: topic, .. } =
                asker.place_of(&self.routes(), queue).await?;
            let (kept, mut run) = (letter.origin(), Vec::new());
            let origin = kept.as_ref().map(|kept| Origin {
                topic: &kept.queue.topic,
                queue: kept.queue.id,
                offset: kept.offset,
            });
            let built = letter.with_spec(|spec| {
                let spec = MessageSpec { origin, last_error: letter.last_error(), ..spec };
                RecordBuilder::new().append(&mut run, topic, queue.id, &spec)
            });
            built.map_err(|error| Error::invalid(RETRY, error))?;
            let (run, offset) = (Bytes::from(run), letter.offset());
            let args =
                wire::RetryLetterArgs { topic, queue: queue.id, offset, original, to_retries };
            let key = Key::broker(&place.broker, place.shard, Purpose::Produce);
            let mut retry = RetryDeadline::new(asker.limit);
            loop {
                let sent = async {
                    let connection = asker.pool.get(&key).await?;
                    let request = Request::new(Opcode::RetryLetter, RETRY).shard(place.shard);
                    let build = |fbb: &mut Tables| wire::RetryLetter::create(fbb, &args);
                    connection.call_with_run(request, retry.left(), &run, build).await
                };
                match sent.await {
                    Ok(answer) => {
                        return Ok(answer.read::<wire::RetryLetterAnswer<'_>>(RETRY)?.outcome());
                    }
                    Err(error) => retry.after(error).await?,
                }
            }
        })
    }

    /// Returns the id of the topic that a letter came from, if its message is still there.
    fn find_original<'a>(&'a self, letter: &'a Record) -> BoxFuture<'a, Result<u32>> {
        Box::pin(async move {
            let gone = || {
                let text = "the group pops, so it needs the original message, which has expired \
                            or was purged";
                Error::invalid(RETRY, text)
            };
            let origin = letter.origin().ok_or_else(gone)?;
            let topic = self.asker().place_of(&self.routes(), &origin.queue).await?.topic_id;
            let found = self.pull(&origin.queue, origin.offset, 1).await?.records;
            let is_it = |it: &Record| {
                (it.offset(), it.message_id()) == (origin.offset, letter.message_id())
            };
            found.first().is_some_and(is_it).then_some(topic).ok_or_else(gone)
        })
    }

    /// Has the group pop the original of a letter again, wherever its queue is. `false`: the group does
    /// not pop there, or the original has expired.
    fn pop_moved_again<'a>(&'a self, letter: &'a Record) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let (asker, routes) = (&self.asker(), self.routes());
            let Some((origin, group)) =
                letter.origin().zip(ringmq_schema::names::group_of(&letter.queue().topic))
            else {
                return Ok(false);
            };
            // A letter has the id of its original's queue, but not the broker.
            let mut queues = routes.get(&origin.queue.topic).await?.queues();
            queues.retain(|queue| queue.id == origin.queue.id);
            for queue in queues {
                let found = self.pull(&queue, origin.offset, 1).await?.records;
                if found.first().map(Record::message_id) != Some(letter.message_id()) {
                    continue;
                }
                let again = asker.following(&routes, &queue, |at| async move {
                    let (group, (topic, queue)) =
                        (asker.group_id(&at.place.broker, group).await?, at.ids());
                    let args = wire::RetryLaterArgs {
                        group,
                        topic,
                        queue,
                        offset: origin.offset,
                        in_place: true,
                        attempts: 0,
                        ..Default::default()
                    };
                    let request = Request::new(Opcode::RetryLater, RETRY).shard(at.place.shard);
                    asker
                        .ask(&at.place.broker, request, |fbb| wire::RetryLater::create(fbb, &args))
                        .await
                });
                return match again.await {
                    Err(error)
                        if matches!(
                            error.status(),
                            Some(Status::OffsetOutOfRange | Status::Fenced)
                        ) =>
                    {
                        Ok(false)
                    }
                    sent => sent.map(|_| true),
                };
            }
            Ok(false)
        })
    }
}

/// Says what a broker lacks that does not know the request.
fn too_old(mut error: Error) -> Error {
    if error.kind() == ErrorKind::Unsupported && error.status() == Some(Status::UnknownOpcode) {
        error.say("this needs RingMQ 0.3.0 on the broker: upgrade it first");
    }
    error
}
