//! Sends of a gateway, which keeps the order of its clients and may build records itself.
//!
//! Invariant: forwarded records join the same lane as other messages for their queue, so they share
//! their order, window, deadlines and retries.

use super::engine::{SendMode, estimate_record_bytes};
use super::lane::{OpenBatchKind, ProducerBatch};
use super::{Delivery, Producer, check_batch_and_estimate_bytes};
use crate::boxed::BoxFuture;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::telemetry::SendSpan;
use crate::types::{Flush, MessageId, SendReceipt};
use ringmq_schema::build::{RecordBuilder, set_topic_and_queue};
use ringmq_schema::limits::BATCH_BYTES_MAX;
use std::sync::Arc;
use std::task::Context;
use std::time::Instant;

/// Lenient records without a delay, which are stored together or not at all.
pub struct BuiltRecords<'a> {
    /// The encoded records, from a `RecordBuilder`, for any topic and queue. The buffer may be
    /// exchanged for an empty buffer.
    pub run: &'a mut Vec<u8>,
    /// Number of records.
    pub count: u32,
    /// The flush mode, which each of the records has too.
    pub flush: Flush,
    /// Topic of the destination queue.
    pub topic: &'a str,
    /// Broker in the name of the destination queue.
    pub broker: &'a str,
    /// Number of the destination queue.
    pub queue: u32,
}

/// Accepts prebuilt records if that needs no waiting. Otherwise returns `None`, and accepts none.
///
/// The delivery is that of the first record, without its id, and wakes the task of `context`. Call
/// [`flush_forwarded`] before that task next waits, and again when the delivery has its result.
/// Otherwise the queue's messages wait for the driver's next check of the deadlines.
pub fn forward(
    producer: &Producer,
    records: BuiltRecords<'_>,
    context: &mut Context<'_>,
) -> Option<Delivery> {
    let BuiltRecords { run: encoded, count, flush, topic, broker, queue } = records;
    let engine = &producer.inner.engine;
    let permit = engine.window.try_acquire(count as usize, encoded.len()).ok()?;
    let now = Instant::now();
    let mut guard = engine.lock();
    let state = &mut *guard;
    engine.apply_route_changes(state);
    let lane = state.lane_of_queue(topic, broker, queue)?;
    if state.close_reason.is_some()
        || !state.unrouted.is_empty()
        || state.is_pinned_to_failing_broker(lane, now)
    {
        return None;
    }
    let target = state.lanes[lane].target.as_ref()?;
    let topic_id = target.topic_id;
    let queue_number = target.queue.number_on_host();
    let fits = state.lanes[lane].open_batch(OpenBatchKind::Immediate).as_ref().is_none_or(|open| {
        open.open_records.len() + encoded.len() <= engine.settings.batch_bytes
            && open.flush == flush
            && !open.delayed
            && !open.skips_rate_limit_rejection
    });
    if !fits {
        state.lanes[lane].seal();
        engine.send_sealed_batches(state, lane, now, None);
    }
    let open = state.lanes[lane].open_batch(OpenBatchKind::Immediate).get_or_insert_with(|| {
        let buffer = state.spare_buffers.pop().unwrap_or_default();
        ProducerBatch::new(
            buffer,
            flush,
            topic_id,
            queue_number,
            now,
            now + engine.settings.timeout,
        )
    });
    let delivery = Delivery {
        message_id: MessageId([0; 16]),
        outcome: Arc::clone(&open.outcome),
        index: open.record_count,
        byte_offset: open.open_records.len() as u64,
        due_ms: 0,
        accept_weaker: engine.settings.accept_weaker,
        error_count_at_enqueue: None,
        is_grouped: false,
        telemetry_span: SendSpan::default(),
    };
    // An open batch has no result, so this only registers the task.
    let _ = open.outcome.poll(delivery.index, context, |_| Ok(()));
    set_topic_and_queue(encoded, open.topic_and_queue_id.0, open.topic_and_queue_id.1);
    if open.record_count == 0 {
        std::mem::swap(&mut open.open_records, encoded);
        open.ledger_sequence = state.ledger.add();
    } else {
        open.open_records.extend_from_slice(encoded);
    }
    open.record_count += count;
    open.has_rocketmq_limits = true;
    open.is_forwarded = true;
    open.space.add(permit.detach());
    state.schedule_flush(lane);
    if std::mem::take(&mut state.driver_sleeps) {
        engine.wake_driver.notify_one();
    }
    engine.unlock_and_deliver(guard);
    Some(delivery)
}

/// Sends the batches that may leave, with one write for each connection.
pub fn flush_forwarded(producer: &Producer) {
    producer.inner.engine.flush_from_caller();
}

/// The result of a delivery if it has one. Otherwise this costs one load.
#[inline]
pub fn try_result(delivery: &Delivery) -> Option<Result<SendReceipt>> {
    if delivery.outcome.is_resolved() { delivery.result() } else { None }
}

/// As [`Producer::send`]. Calls `accepted` when later messages for its queue cannot overtake it.
pub async fn send_in_turn(
    producer: &Producer,
    mut message: Message,
    accepted: impl FnOnce(),
) -> Result<SendReceipt> {
    let delivery = producer.submit(&mut message, SendMode::Awaited).await?;
    drop(message);
    accepted();
    delivery.await
}

/// Like [`send_in_turn`], for [`Producer::send_batch`] to a chosen queue. With `may_split`, records
/// that exceed one request are sent in parts, each when the one before is stored.
pub fn send_batch_in_turn<'a>(
    producer: &'a Producer,
    mut messages: Vec<Message>,
    may_split: bool,
    accepted: &'a (dyn Fn() + Sync),
) -> BoxFuture<'a, Result<Vec<SendReceipt>>> {
    Box::pin(async move {
        let settings = &producer.inner.engine.settings;
        messages.iter_mut().for_each(|message| settings.compression.compress_body(message));
        // No record has twice its estimated size.
        let may_exceed = 2 * check_batch_and_estimate_bytes(&messages)? > BATCH_BYTES_MAX;
        let total = messages.len();
        let parts = if may_split && may_exceed {
            message_counts_per_request(&messages)?
        } else {
            vec![total]
        };
        let mut receipts = Vec::with_capacity(total);
        for length in parts.into_iter().filter(|length| *length > 0) {
            let stored = receipts.len();
            let failed = |error| partial_store_error(error, stored, total);
            let part = &messages[..length];
            let bytes = part.iter().map(estimate_record_bytes).sum();
            let deadline = Instant::now() + settings.timeout;
            let deliveries = producer.submit_batch(part, bytes, deadline).await.map_err(failed)?;
            messages.drain(..length);
            if messages.is_empty() {
                accepted();
            }
            receipts.extend(Delivery::await_batch(deliveries).await.map_err(failed)?);
        }
        Ok(receipts)
    })
}

/// How many messages each request takes. It builds every record, so an invalid message is found before
/// any is stored.
fn message_counts_per_request(messages: &[Message]) -> Result<Vec<usize>> {
    let mut builder = RecordBuilder::new();
    let mut record = Vec::new();
    let mut lengths = Vec::new();
    let mut length = 0;
    let mut part_bytes = 0;
    for message in messages {
        record.clear();
        let bytes = message
            .with_spec([0; 16], 0, message.flush, |spec| builder.append(&mut record, 0, 0, spec))
            .map_err(|error| Error::invalid("send", error).on(message.topic()))?;
        if part_bytes + bytes > BATCH_BYTES_MAX {
            lengths.push(std::mem::take(&mut length));
            part_bytes = 0;
        }
        length += 1;
        part_bytes += bytes;
    }
    lengths.push(length);
    Ok(lengths)
}

/// The error for a partly stored batch is of kind `Unknown`: other kinds would promise that nothing
/// is stored.
fn partial_store_error(error: Error, stored: usize, total: usize) -> Error {
    if stored == 0 {
        return error;
    }
    let text = format!("the first {stored} of {total} messages are stored, and then: {error}");
    Error::new(ErrorKind::Unknown, "send", text).on(error.target()).caused_by(error)
}
