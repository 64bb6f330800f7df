//! Sending failed messages back to their broker, for a later attempt or as dead letters.
//!
//! Invariants:
//! - a message counts as consumed only after the broker has confirmed that the message sent back is
//!   durable. Until then it holds the queue's position. If sending it back fails, it is delivered
//!   here again (promise: at-least-once);
//! - a message keeps its original queue and offset from the first time on.

use super::lanes::BufferedPayload;
use super::queue_assignment::QueueAssignment;
use super::queue_buffer::DeliveryTicket;
use super::reader::QueueConsumer;
use crate::connection::{RequestHeader, TableBuilder};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::pool::{ConnectionKey, ConnectionPurpose};
use crate::queues::{BrokerShard, QueueLocation};
use crate::record::Record;
use crate::retry::RetryDeadline;
use crate::rpc::BrokerRpc;
use crate::types::{Flush, MessageId, Queue, unix_ms};
use bytes::Bytes;
use ringmq_schema::build::{MessageError, MessageOrigin, MessageSpec, RecordBuilder};
use ringmq_schema::limits::{BODY_BYTES_MAX, LAST_ERROR_BYTES_MAX};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record as wire;
use ringmq_schema::retry::{RetryLater, RetryLaterAnswer, RetryLaterArgs};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use uuid::Uuid;

const SEND_BACK: &str = "send back";
/// Backoff before a message is redelivered locally because it could not be sent back. RocketMQ does
/// the same in `submitConsumeRequestLater`.
const LOCAL_RETRY_BACKOFF: Duration = Duration::from_secs(5);
/// Backoff before a send-back is retried, if the broker suggests none.
const SEND_BACK_BACKOFF: Duration = Duration::from_millis(100);

/// A message whose delivery failed, to be sent back to its broker.
pub(super) struct FailedDelivery {
    pub(super) ticket: DeliveryTicket,
    /// The record, as it was delivered.
    pub(super) payload: BufferedPayload,
    /// Make it a dead letter at once, after any number of attempts.
    pub(super) dead_letter: bool,
    pub(super) error: String,
}

impl FailedDelivery {
    /// Number of deliveries so far.
    fn attempts(&self) -> u32 {
        match &self.payload {
            BufferedPayload::Retry(record) => record.delivery_attempt(),
            BufferedPayload::Raw(_) => 1,
        }
    }
}

impl QueueConsumer {
    /// Sends a message back in the background.
    pub(super) fn send_back(self: &Arc<Self>, failed: FailedDelivery) {
        let reader = Arc::clone(self);
        self.spawn(async move { reader.return_message(failed).await });
    }

    async fn return_message(&self, failed: FailedDelivery) {
        let ticket = failed.ticket;
        // The queue was dropped meanwhile. Its next owner gets the message.
        let Some(assignment) = self.buffer.assignment(ticket.assignment_id) else {
            return self.buffer.abandon_delivery(ticket);
        };
        let queue = &assignment.queue;
        let error = match self.send_back_with_retry(&assignment, &failed).await {
            Ok(dead_lettered) => {
                if dead_lettered {
                    let offset = ticket.offset;
                    let error = &failed.error;
                    tracing::warn!(%queue, offset, error, "a message became a dead letter");
                }
                return self.buffer.finish_delivery(ticket);
            }
            Err(error) if error.kind() == ErrorKind::Fenced => {
                // In this order, so that nothing more of the queue is delivered in between.
                self.handle_fenced(ticket.assignment_id, &assignment.place);
                return self.buffer.abandon_delivery(ticket);
            }
            Err(error) => error,
        };
        let offset = ticket.offset;
        tracing::warn!(%queue, offset, %error, "cannot send a message back: redelivering here");
        self.buffer.schedule_retry(ticket, failed.payload.next_attempt(), LOCAL_RETRY_BACKOFF);
    }

    /// Sends the message back, and retries within the request timeout. Returns whether it is a dead
    /// letter now.
    async fn send_back_with_retry(
        &self,
        assignment: &QueueAssignment,
        failed: &FailedDelivery,
    ) -> Result<bool> {
        let records = build_retry_record(assignment, failed)
            .map_err(|error| Error::invalid(SEND_BACK, error).on(assignment.queue.to_string()))?;
        let deadline = Instant::now() + self.background_rpc.timeout;
        loop {
            let error = match self.send_back_once(assignment, failed, &records).await {
                Err(error) if error.is_retryable() && error.kind() != ErrorKind::Fenced => error,
                result => return result,
            };
            let delay = error.retry_after().unwrap_or(SEND_BACK_BACKOFF);
            if Instant::now() + delay > deadline {
                return Err(error);
            }
            tokio::time::sleep(delay).await;
        }
    }

    async fn send_back_once(
        &self,
        assignment: &QueueAssignment,
        failed: &FailedDelivery,
        records: &Bytes,
    ) -> Result<bool> {
        let BrokerShard { broker, shard, .. } = &assignment.place;
        let key = ConnectionKey::broker(broker, *shard, ConnectionPurpose::Produce);
        let connection = self.background_rpc.pool.get(&key).await?;
        self.adjust_positions_after_restart(broker, &connection).await?;
        let request = RequestHeader::new(Opcode::RetryLater, SEND_BACK).shard(*shard);
        let args = RetryLaterArgs {
            group: assignment.group_id,
            member_high: self.member.high(),
            member_low: self.member.low(),
            generation: assignment.generation,
            topic: assignment.topic_id,
            queue: assignment.queue.number_on_host(),
            offset: failed.ticket.offset,
            attempts: u16::try_from(failed.attempts()).unwrap_or(u16::MAX),
            delay_ms: 0,
            dead_letter: failed.dead_letter,
            ..RetryLaterArgs::default()
        };
        let timeout = self.background_rpc.timeout;
        let response = connection
            .call_with_records(request, timeout, records, |fbb| RetryLater::create(fbb, &args))
            .await?;
        Ok(response.read::<RetryLaterAnswer<'_>>(SEND_BACK)?.dead_lettered())
    }
}

/// Builds the record to send back.
fn build_retry_record(
    assignment: &QueueAssignment,
    failed: &FailedDelivery,
) -> Result<Bytes, MessageError> {
    let mut records = Vec::new();
    let topic_id = assignment.topic_id;
    let queue = &assignment.queue;
    let offset = failed.ticket.offset;
    match &failed.payload {
        BufferedPayload::Retry(record) => {
            append_retry_record(&mut records, topic_id, queue, offset, record, &failed.error)?;
        }
        // The message cannot be decoded, so its bytes become the body of a new one, which names the
        // original queue and offset.
        BufferedPayload::Raw(raw) => {
            let found = wire::read_at(raw, 0).ok().and_then(|(_, found)| found);
            let found = found.expect("walked when it came");
            let spec = MessageSpec {
                body: &found.payload[..found.payload.len().min(BODY_BYTES_MAX)],
                born_ms: found.header.born_ms.get(),
                message_id: found.header.message_id,
                origin: Some(MessageOrigin { topic: &queue.topic, queue: queue.id, offset }),
                last_error: Some(truncate_error(&failed.error)),
                ..MessageSpec::default()
            };
            RecordBuilder::new().append(&mut records, topic_id, queue.number_on_host(), &spec)?;
        }
    }
    Ok(records.into())
}

/// A request to send a message back, from a caller that is not a member of the group.
#[derive(Clone, Copy)]
pub(super) struct SendBackRequest<'a> {
    pub(super) content: SendBackContent<'a>,
    /// Delay before redelivery; `None` uses the group's backoff.
    pub(super) delay: Option<Duration>,
    pub(super) error: &'a str,
    /// What the caller decides: the member, `dead_letter` and `own_limit`.
    pub(super) args: &'a RetryLaterArgs,
}

/// The message to send back: a stored record, or a copy of its content.
#[derive(Clone, Copy)]
pub(super) enum SendBackContent<'a> {
    Record(&'a Record),
    /// A message and the number of its deliveries, with the offset of the original if that is
    /// known. The shard of the queue stores it.
    Copy {
        message: &'a Message,
        attempts: u32,
        queue: &'a Queue,
        offset: Option<u64>,
    },
}

impl SendBackContent<'_> {
    pub(super) fn queue(&self) -> &Queue {
        match self {
            SendBackContent::Record(record) => record.queue(),
            SendBackContent::Copy { queue, .. } => queue,
        }
    }
}

/// Returns a message to its broker, at which the group has this id. Returns whether it is a dead
/// letter now.
pub(super) async fn send_back_to_broker(
    rpc: &BrokerRpc,
    at: QueueLocation,
    group: u32,
    returning: SendBackRequest<'_>,
) -> Result<bool> {
    let SendBackRequest { content, delay, error, args } = returning;
    let QueueLocation { ref queue, place, topic_id: topic, .. } = at;
    let mut records = Vec::new();
    let (built, offset, attempts) = match content {
        SendBackContent::Record(record) => {
            let built =
                append_retry_record(&mut records, topic, queue, record.offset(), record, error);
            (built, record.offset(), record.delivery_attempt())
        }
        SendBackContent::Copy { message, attempts, offset, .. } => {
            let source_offset = offset.unwrap_or(wire::NO_OFFSET);
            let built = append_retry_record_of_copy(
                &mut records,
                topic,
                queue,
                source_offset,
                message,
                error,
            );
            (built, offset.unwrap_or(0), attempts)
        }
    };
    built.map_err(|error| Error::invalid(SEND_BACK, error))?;
    let records = Bytes::from(records);
    let delay_ms = delay.map_or(0, |delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
    let unplaced = matches!(content, SendBackContent::Copy { .. });
    let args = RetryLaterArgs {
        group,
        topic,
        queue: queue.number_on_host(),
        offset,
        attempts: u16::try_from(attempts).unwrap_or(u16::MAX),
        delay_ms,
        unplaced,
        ..*args
    };
    let key = ConnectionKey::broker(&place.broker, place.shard, ConnectionPurpose::Produce);
    let mut retry = RetryDeadline::new(rpc.timeout);
    loop {
        let sent = async {
            let connection = rpc.pool.get(&key).await?;
            let request = RequestHeader::new(Opcode::RetryLater, SEND_BACK).shard(place.shard);
            let build = |fbb: &mut TableBuilder| RetryLater::create(fbb, &args);
            let response =
                connection.call_with_records(request, retry.remaining(), &records, build).await?;
            Ok(response.read::<RetryLaterAnswer<'_>>(SEND_BACK)?.dead_lettered())
        };
        match sent.await {
            Ok(dead_lettered) => return Ok(dead_lettered),
            Err(error) => retry.back_off(error).await?,
        }
    }
}

/// Builds the record of a message that is sent back from this queue (topic id, queue, offset).
fn append_retry_record(
    records: &mut Vec<u8>,
    topic_id: u32,
    queue: &Queue,
    offset: u64,
    record: &Record,
    error: &str,
) -> Result<(), MessageError> {
    let kept = record.origin();
    let here = MessageOrigin { topic: &queue.topic, queue: queue.id, offset };
    let origin = kept.as_ref().map_or(here, |kept| MessageOrigin {
        topic: &kept.queue.topic,
        queue: kept.queue.id,
        offset: kept.offset,
    });
    record.with_spec(|spec| {
        let spec =
            MessageSpec { origin: Some(origin), last_error: Some(truncate_error(error)), ..spec };
        RecordBuilder::new().append(records, topic_id, queue.number_on_host(), &spec)
    })?;
    Ok(())
}

/// Builds the record of a copy that is sent back instead of the message at this queue and offset.
fn append_retry_record_of_copy(
    records: &mut Vec<u8>,
    topic_id: u32,
    queue: &Queue,
    offset: u64,
    message: &Message,
    error: &str,
) -> Result<(), MessageError> {
    let origin = Some(MessageOrigin { topic: &queue.topic, queue: queue.id, offset });
    let id = message.id.unwrap_or_else(|| MessageId(Uuid::now_v7().into_bytes()));
    let born_ms = message.born_ms.unwrap_or_else(|| unix_ms(SystemTime::now()));
    message.with_spec(id.0, born_ms, Flush::Sync, |spec| {
        let spec =
            MessageSpec { origin, last_error: Some(truncate_error(error)), deliver_ms: 0, ..*spec };
        RecordBuilder::new().append(records, topic_id, queue.number_on_host(), &spec)
    })?;
    Ok(())
}

/// Truncates an error text to the length that may be stored.
fn truncate_error(text: &str) -> &str {
    &text[..text.floor_char_boundary(LAST_ERROR_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_errors_are_truncated_at_a_character_boundary() {
        assert_eq!(truncate_error("short"), "short");
        let long = format!("{}ä", "e".repeat(LAST_ERROR_BYTES_MAX - 1));
        assert_eq!(truncate_error(&long).len(), LAST_ERROR_BYTES_MAX - 1);
    }
}
