//! Sending failed messages back to their broker, for a later attempt or as dead letters.
//!
//! Invariants:
//! - a message counts as consumed only after the broker has confirmed that the message sent back is
//!   durable. Until then it holds the queue's position. If sending it back fails, it is delivered
//!   here again (promise: at-least-once);
//! - a message keeps its original queue and offset from the first time on.

use super::feed::Holding;
use super::held::{Ticket, Waiting};
use super::reader::Reader;
use crate::connection::{Request, Tables};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{Flush, Message};
use crate::pool::{Key, Purpose};
use crate::queues::{BrokerShard, Located};
use crate::record::Record;
use crate::retry::RetryDeadline;
use crate::rpc::Asker;
use crate::types::{MessageId, Queue, unix_ms};
use bytes::Bytes;
use ringmq_schema::build::{MessageError, MessageSpec, Origin, RecordBuilder};
use ringmq_schema::limits::{BODY_BYTES_MAX, LAST_ERROR_BYTES_MAX};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record as wire;
use ringmq_schema::retry::{RetryLater, RetryLaterAnswer, RetryLaterArgs};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use uuid::Uuid;

const SEND_BACK: &str = "send back";
/// Pause before a message is delivered here again because it could not be sent back. RocketMQ does
/// the same in `submitConsumeRequestLater`.
const LOCAL_PAUSE: Duration = Duration::from_secs(5);
/// Pause before a message is sent again, if the broker names none.
const SEND_PAUSE: Duration = Duration::from_millis(100);

/// A message to send back.
pub(super) struct Returned {
    pub(super) ticket: Ticket,
    /// The record, as it was given out.
    pub(super) waiting: Waiting,
    /// Make it a dead letter at once, after any number of attempts.
    pub(super) dead_letter: bool,
    pub(super) error: String,
}

impl Returned {
    /// Number of deliveries so far.
    fn attempts(&self) -> u32 {
        match &self.waiting {
            Waiting::Again(record) => record.delivery_attempt(),
            Waiting::Raw(_) => 1,
        }
    }
}

impl Waiting {
    /// The same record on its next attempt.
    pub(super) fn once_more(self) -> Waiting {
        match self {
            Waiting::Again(record) => Waiting::Again(Box::new(record.again())),
            raw @ Waiting::Raw(_) => raw,
        }
    }
}

impl Reader {
    /// Sends a message back in the background.
    pub(super) fn send_back(self: &Arc<Self>, returned: Returned) {
        let reader = Arc::clone(self);
        self.spawn(async move { reader.return_message(returned).await });
    }

    async fn return_message(&self, returned: Returned) {
        let ticket = returned.ticket;
        // The queue was dropped meanwhile. Its next holder gets the message.
        let Some(holding) = self.feed.holding(ticket.id) else { return self.feed.abandon(ticket) };
        let queue = &holding.queue;
        let error = match self.try_return(&holding, &returned).await {
            Ok(dead_lettered) => {
                if dead_lettered {
                    let (offset, error) = (ticket.offset, &returned.error);
                    tracing::warn!(%queue, offset, error, "a message became a dead letter");
                }
                return self.feed.finish(ticket);
            }
            Err(error) if error.kind() == ErrorKind::Fenced => {
                // In this order, so that nothing more of the queue is given out in between.
                self.fenced(ticket.id, &holding.place);
                return self.feed.abandon(ticket);
            }
            Err(error) => error,
        };
        let offset = ticket.offset;
        tracing::warn!(%queue, offset, %error, "cannot send a message back: redelivering here");
        self.feed.again(ticket, returned.waiting.once_more(), LOCAL_PAUSE);
    }

    /// Sends the message back, and repeats that within the limit of a request. Returns whether it
    /// is a dead letter now.
    async fn try_return(&self, holding: &Holding, returned: &Returned) -> Result<bool> {
        let run = build_run(holding, returned)
            .map_err(|error| Error::invalid(SEND_BACK, error).on(holding.queue.to_string()))?;
        let deadline = Instant::now() + self.background_asker.limit;
        loop {
            let error = match self.return_once(holding, returned, &run).await {
                Err(error) if error.is_retryable() && error.kind() != ErrorKind::Fenced => error,
                result => return result,
            };
            let pause = error.retry_after().unwrap_or(SEND_PAUSE);
            if Instant::now() + pause > deadline {
                return Err(error);
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn return_once(
        &self,
        holding: &Holding,
        returned: &Returned,
        run: &Bytes,
    ) -> Result<bool> {
        let BrokerShard { broker, shard, .. } = &holding.place;
        let key = Key::broker(broker, *shard, Purpose::Produce);
        let connection = self.background_asker.pool.get(&key).await?;
        self.meet(broker, &connection).await?;
        let request = Request::new(Opcode::RetryLater, SEND_BACK).shard(*shard);
        let args = RetryLaterArgs {
            group: holding.group_id,
            member_high: self.member.high(),
            member_low: self.member.low(),
            generation: holding.generation,
            topic: holding.topic_id,
            queue: holding.queue.number(),
            offset: returned.ticket.offset,
            attempts: u16::try_from(returned.attempts()).unwrap_or(u16::MAX),
            delay_ms: 0,
            dead_letter: returned.dead_letter,
            ..RetryLaterArgs::default()
        };
        let limit = self.background_asker.limit;
        let answer = connection
            .call_with_run(request, limit, run, |fbb| RetryLater::create(fbb, &args))
            .await?;
        Ok(answer.read::<RetryLaterAnswer<'_>>(SEND_BACK)?.dead_lettered())
    }
}

/// Builds the record to send back.
fn build_run(holding: &Holding, returned: &Returned) -> Result<Bytes, MessageError> {
    let mut run = Vec::new();
    let (topic_id, queue, offset) = (holding.topic_id, &holding.queue, returned.ticket.offset);
    match &returned.waiting {
        Waiting::Again(record) => {
            append_again(&mut run, (topic_id, queue, offset), record, &returned.error)?;
        }
        // Its message cannot be read, so a new message gets the bytes as its body, and names their
        // original place.
        Waiting::Raw(raw) => {
            let found = wire::read_one(raw, 0).ok().and_then(|(_, found)| found);
            let found = found.expect("walked when it came");
            let spec = MessageSpec {
                body: &found.payload[..found.payload.len().min(BODY_BYTES_MAX)],
                born_ms: found.header.born_ms.get(),
                message_id: found.header.message_id,
                origin: Some(Origin { topic: &queue.topic, queue: queue.id, offset }),
                last_error: Some(cut(&returned.error)),
                ..MessageSpec::default()
            };
            RecordBuilder::new().append(&mut run, topic_id, queue.number(), &spec)?;
        }
    }
    Ok(run.into())
}

/// A message that is returned by somebody who is no member of the group.
#[derive(Clone, Copy)]
pub(super) struct Returning<'a> {
    pub(super) content: Content<'a>,
    /// `None`: as the group's settings say.
    pub(super) pause: Option<Duration>,
    pub(super) error: &'a str,
    /// What the caller decides: the member, `dead_letter` and `own_limit`.
    pub(super) args: &'a RetryLaterArgs,
}

/// What is returned.
#[derive(Clone, Copy)]
pub(super) enum Content<'a> {
    Record(&'a Record),
    /// A message and the number of its deliveries, with the place of the original if that is known. The
    /// shard of the queue stores it.
    Copy {
        message: &'a Message,
        attempts: u32,
        queue: &'a Queue,
        offset: Option<u64>,
    },
}

impl Content<'_> {
    pub(super) fn queue(&self) -> &Queue {
        match self {
            Content::Record(record) => record.queue(),
            Content::Copy { queue, .. } => queue,
        }
    }
}

/// Returns a message to its broker, at which the group has this number. Returns whether it is a dead
/// letter now.
pub(super) async fn return_record(
    asker: &Asker,
    at: Located,
    group: u32,
    returning: Returning<'_>,
) -> Result<bool> {
    let Returning { content, pause, error, args } = returning;
    let Located { ref queue, place, topic_id: topic, .. } = at;
    let mut run = Vec::new();
    let (built, offset, attempts) = match content {
        Content::Record(record) => {
            let built = append_again(&mut run, (topic, queue, record.offset()), record, error);
            (built, record.offset(), record.delivery_attempt())
        }
        Content::Copy { message, attempts, offset, .. } => {
            let from = (topic, queue, offset.unwrap_or(wire::NO_OFFSET));
            (append_copy(&mut run, from, message, error), offset.unwrap_or(0), attempts)
        }
    };
    built.map_err(|error| Error::invalid(SEND_BACK, error))?;
    let run = Bytes::from(run);
    let attempts = u16::try_from(attempts).unwrap_or(u16::MAX);
    let delay_ms = pause.map_or(0, |pause| u64::try_from(pause.as_millis()).unwrap_or(u64::MAX));
    let unplaced = matches!(content, Content::Copy { .. });
    let args = RetryLaterArgs {
        group,
        topic,
        queue: queue.number(),
        offset,
        attempts,
        delay_ms,
        unplaced,
        ..*args
    };
    let key = Key::broker(&place.broker, place.shard, Purpose::Produce);
    let mut retry = RetryDeadline::new(asker.limit);
    loop {
        let sent = async {
            let connection = asker.pool.get(&key).await?;
            let request = Request::new(Opcode::RetryLater, SEND_BACK).shard(place.shard);
            let build = |fbb: &mut Tables| RetryLater::create(fbb, &args);
            let answer = connection.call_with_run(request, retry.left(), &run, build).await?;
            Ok(answer.read::<RetryLaterAnswer<'_>>(SEND_BACK)?.dead_lettered())
        };
        match sent.await {
            Ok(dead_lettered) => return Ok(dead_lettered),
            Err(error) => retry.after(error).await?,
        }
    }
}

/// Builds the record of a message that is sent back from this queue (topic id, queue, offset).
fn append_again(
    run: &mut Vec<u8>,
    (topic_id, queue, offset): (u32, &Queue, u64),
    record: &Record,
    error: &str,
) -> Result<(), MessageError> {
    let kept = record.origin();
    let here = Origin { topic: &queue.topic, queue: queue.id, offset };
    let origin = kept.as_ref().map_or(here, |kept| Origin {
        topic: &kept.queue.topic,
        queue: kept.queue.id,
        offset: kept.offset,
    });
    record.with_spec(|spec| {
        let spec = MessageSpec { origin: Some(origin), last_error: Some(cut(error)), ..spec };
        RecordBuilder::new().append(run, topic_id, queue.number(), &spec)
    })?;
    Ok(())
}

/// Builds the record of a message that is sent back in place of the one at this place.
fn append_copy(
    run: &mut Vec<u8>,
    (topic_id, queue, offset): (u32, &Queue, u64),
    message: &Message,
    error: &str,
) -> Result<(), MessageError> {
    let origin = Some(Origin { topic: &queue.topic, queue: queue.id, offset });
    let id = message.id.unwrap_or_else(|| MessageId(Uuid::now_v7().into_bytes()));
    let born_ms = message.born_ms.unwrap_or_else(|| unix_ms(SystemTime::now()));
    message.with_spec(id.0, born_ms, Flush::Sync, |spec| {
        let spec = MessageSpec { origin, last_error: Some(cut(error)), deliver_ms: 0, ..*spec };
        RecordBuilder::new().append(run, topic_id, queue.number(), &spec)
    })?;
    Ok(())
}

/// Cuts a text to the length that may be stored.
fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(LAST_ERROR_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_errors_are_cut_between_characters() {
        assert_eq!(cut("short"), "short");
        let long = format!("{}ä", "e".repeat(LAST_ERROR_BYTES_MAX - 1));
        assert_eq!(cut(&long).len(), LAST_ERROR_BYTES_MAX - 1);
    }
}
