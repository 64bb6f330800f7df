//! Requests to produce: checks a batch and appends it to its queue.
//!
//! Invariants:
//! - a batch enters the queue that it is addressed to, as a whole or not at all;
//! - its records get consecutive offsets, which are those that its acknowledgement names;
//! - a half message is durable.

mod deduplicate;
mod fences;
mod message_types;

use crate::config::FlushMode;
use crate::context::ShardContext;
use crate::context::append::offset_assigner;
use crate::context::checks::{PERM_WRITE, check_queue_open, unknown_topic};
use crate::context::deferred::PendingProduceAck;
use crate::interface::Outbox;
use crate::peer::{QueueId, TopicSettings};
use crate::produce::deduplicate::sequence_of;
use crate::produce::message_types::check_message_type;
use crate::request::{ReplyTo, RequestError, RequestResult, request_error};
use crate::state::quota_usage::StorageQuotaUsage;
use crate::timers::TimerScheduler;
use crate::timers::schedule::BatchDelaySummary;
use crate::transactions::TransactionCoordinator;
use crate::transactions::begin::half_delivery_time_ms;
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::limits;
use ringmq_schema::produce::{Flush, Produce};
use ringmq_schema::record::{self, RecordKind, RecordRef};
use ringmq_schema::tables::{has_fences, has_produce_flag, read_produce};

impl ShardContext {
    /// Checks a batch record by record: one invalid record rejects the whole batch. Payload
    /// checksums are verified later, when the payloads are copied. Returns whether any record
    /// requires durability, and a summary of their delivery times.
    pub(crate) fn validate_batch(
        &self,
        id: QueueId,
        batch: &[u8],
        records: u32,
        default_durable: bool,
        is_lenient: impl Fn() -> bool,
    ) -> Result<(bool, BatchDelaySummary), RequestError> {
        let max = limits::BATCH_BYTES_MAX.min(self.log.batch_bytes_max());
        if batch.len() > max {
            let text = format!("the batch has {} bytes, at most {max} are allowed", batch.len());
            return Err(request_error(Status::MessageTooLarge, text));
        }
        let mut count = 0u32;
        let mut durable = false;
        let mut bytes = 0;
        let mut delays = BatchDelaySummary::default();
        let mut all_flags = 0;
        let mut first_sequence = None;
        for found in record::records(batch) {
            let found = found.map_err(|e| request_error(Status::BadRecord, e.to_string()))?;
            let header = found.header;
            let reject = |what: &str| {
                Err(request_error(Status::BadRecord, format!("record {count} of the batch {what}")))
            };
            if header.prefix.kind != RecordKind::Message as u8 {
                return reject("is not a message");
            }
            if header.topic.get() != id.topic || header.queue.get() != id.queue {
                return reject("is addressed to another topic or queue than the request");
            }
            if found.bytes.len() > limits::RECORD_BYTES_MAX {
                let text = format!(
                    "record {count} has {} bytes, at most {} are allowed",
                    found.bytes.len(),
                    limits::RECORD_BYTES_MAX
                );
                return Err(request_error(Status::MessageTooLarge, text));
            }
            let properties = usize::from(header.property_count.get());
            let max =
                || if is_lenient() { limits::LENIENT_COUNT_MAX } else { limits::PROPERTIES_MAX };
            if properties > limits::PROPERTIES_MAX && properties > max()
                || usize::from(header.property_bytes.get()) > limits::PROPERTIES_BYTES_MAX
            {
                let text = format!(
                    "record {count} has {} properties with {} bytes, at most {} with {} bytes are allowed",
                    header.property_count,
                    header.property_bytes,
                    max(),
                    limits::PROPERTIES_BYTES_MAX
                );
                return Err(request_error(Status::MessageTooLarge, text));
            }
            let flags = header.flags.get();
            if flags & (record::FLAG_DELAYED | record::FLAG_REAPPENDED | record::FLAG_MOVED) != 0
                && !is_delayed_half(flags)
            {
                return reject("says that the broker stored it before");
            }
            // Only the broker counts attempts: otherwise a message could arrive with none left.
            if header.attempts.get() != 0 {
                return reject("says that it was delivered before");
            }
            let sequence = (header.producer_id.get(), header.producer_sequence.get());
            if *first_sequence.get_or_insert(sequence) != sequence {
                return reject("has another producer id or sequence");
            }
            delays.count_record(header.deliver_ms.get());
            all_flags |= flags;
            // The payload has other fields too, so a shorter one cannot have too large a body.
            if found.payload.len() > limits::BODY_BYTES_MAX {
                check_body(count, &found)?;
            }
            durable |= match flags & record::FLAG_FLUSH_MASK {
                1 => true,
                2 => false,
                _ => default_durable,
            };
            count += 1;
            bytes += found.bytes.len();
        }
        if count == 0 || count != records || count as usize > limits::BATCH_RECORDS_MAX {
            let text = format!(
                "the batch holds {count} records where the request says {records} (1 to {} are allowed)",
                limits::BATCH_RECORDS_MAX
            );
            return Err(request_error(Status::BadRecord, text));
        }
        if bytes != batch.len() {
            return Err(request_error(
                Status::BadRecord,
                "a producer's batch holds no control records",
            ));
        }
        if all_flags & record::FLAG_TRANSACTION != 0 {
            check_half_is_alone(count)?;
            // A half message must be durable, because its position identifies its transaction. If a
            // power loss removed it, another transaction would get the same id.
            return Ok((true, BatchDelaySummary::HALF));
        }
        Ok((durable, delays))
    }

    #[inline(always)] // See `finish_produce`.
    fn count_messages(&mut self, records: u32, bytes: usize) {
        self.metrics.messages_in += u64::from(records);
        self.metrics.bytes_in += bytes as u64;
    }
}

/// Where a batch was appended, in its queue and in the log.
struct AppendedBatch {
    base_offset: u64,
    records: u32,
    position: u64,
    end_position: u64,
}

pub(crate) fn produce(
    cx: &mut ShardContext,
    timers: &mut TimerScheduler,
    transactions: &mut TransactionCoordinator,
    reply_to: ReplyTo,
    frame: Frame<'_>,
    out: &mut Outbox,
) -> RequestResult {
    let now = cx.now;
    let request = read_produce(frame.table).map_err(|e| {
        request_error(Status::BadRequest, format!("malformed Produce request: {e}"))
    })?;
    let id = QueueId { topic: request.topic, queue: request.queue };
    let delay_now = cx.read_delay_clock();
    // A queue that has a slot is known to belong to this shard.
    let known = cx.state.queues.slot(id);
    let settings = check_queue_writable(cx, id)?;
    if known.is_none() {
        cx.check_queue_shard(id)?;
    }
    cx.check_can_write()?;
    cx.check_capacity(frame.records.len())?;
    let records = request.records;
    let has = |flag| has_produce_flag(frame.table, flag);
    let durable = match request.flush {
        Flush::Sync => true,
        Flush::Async => false,
        _ => cx.flush_mode(settings) == FlushMode::Sync,
    };
    let checked =
        cx.validate_batch(id, frame.records, records, durable, || has(Produce::VT_LENIENT));
    let (durable, delays) = match checked {
        // Fences are examined only after validation fails, which keeps them off the hot path.
        Err(_) if records == 0 && frame.records.is_empty() && has_fences(frame.table) => {
            return cx.raise_fences(reply_to, id, frame.table, out);
        }
        checked => checked?,
    };
    let is_delayed = delays.validate_and_is_delayed(cx.config.delay_ms_max, delay_now)?
        || timers.would_overtake(cx, id, frame.records, &delays);
    if let Err(error) = check_message_type(settings, &delays, frame.records)
        && (settings.latest_per_key || !has(Produce::VT_ANY_TYPE))
    {
        return Err(error);
    }
    let keys = if settings.latest_per_key {
        let keys = cx.compaction_keys(id, settings, frame.records);
        // A record that was corrupted in transit may seem to have no key.
        keys.or_else(|error| check_payloads(frame.records).and(Err(error)))?
    } else {
        Vec::new()
    };
    let sequence = sequence_of(frame.records);
    let is_limited = settings.send_rate > 0;
    if let Some(sequence) = sequence
        && let Some(batch) = cx.find_duplicate(id, sequence, frame.table)?
    {
        cx.acknowledge_duplicate(reply_to, batch, records, durable, delays.is_half());
        return Ok(());
    }
    if is_delayed {
        timers.check_follows_copied(cx, id, frame.records)?;
    }
    if is_limited {
        cx.charge_send_rate_limit(
            id.topic,
            records,
            reply_to.one_way || has(Produce::VT_UNATTENDED),
        )?;
    }
    if cx.caller.is_some() {
        let waits =
            is_delayed || delays.is_half() && half_delivery_time_ms(frame.records).is_some();
        let delayed = if waits { records.into() } else { 0 };
        cx.charge_storage_quota(
            id.topic,
            StorageQuotaUsage {
                stored_bytes: frame.records.len() as u64,
                delayed_messages: delayed,
            },
        )?;
    }
    if is_delayed || delays.is_half() {
        let (position, end) =
            append_delayed_or_half(cx, timers, transactions, frame.records, durable, &delays, out)?;
        cx.record_sequence(id, sequence, frame.table, record::NO_OFFSET, position);
        if delays.is_half() {
            cx.count_messages(records, frame.records.len());
            cx.acknowledge_half(reply_to, position, end);
            return Ok(());
        }
        let stored =
            AppendedBatch { base_offset: record::NO_OFFSET, records, position, end_position: end };
        finish_produce(cx, reply_to, stored, frame.records.len(), durable);
        return Ok(());
    }

    let slot = known.unwrap_or_else(|| cx.state.queues.slot_or_new(id));
    let queue = cx.state.queues.at_mut(slot);
    assert!(queue.id == id, "a batch enters the queue that it is addressed to");
    let base_offset = queue.next;
    let end_offset = base_offset + u64::from(records);
    let before = queue.savepoint();
    let touched = Some((slot, end_offset));
    let mut begun = None;
    let enter = offset_assigner(queue, &mut begun, now);
    // This copy is the only step that verifies every payload checksum.
    let appended =
        cx.log.append_verifying_payloads(frame.records, durable, touched, now, out, enter);
    let (position, end) = appended.map_err(|index| {
        cx.state.queues.at_mut(slot).roll_back(before);
        checksum_error(index)
    })?;
    assert!(cx.state.queues.at(slot).next == end_offset, "each record has got one offset");
    cx.finish_append(slot, begun, end, durable);
    cx.record_sequence(id, sequence, frame.table, base_offset, position);
    if !keys.is_empty() {
        cx.update_compacted_keys(id.topic, position, frame.records, keys);
    }
    let stored = AppendedBatch { base_offset, records, position, end_position: end };
    finish_produce(cx, reply_to, stored, frame.records.len(), durable);
    Ok(())
}

/// Appends delayed or half messages, which enter no queue yet. Returns the position of the first
/// and the end of the last.
#[cold]
#[inline(never)] // The path of other messages stays short.
fn append_delayed_or_half(
    cx: &mut ShardContext,
    timers: &mut TimerScheduler,
    transacting: &mut TransactionCoordinator,
    batch: &[u8],
    durable: bool,
    delays: &BatchDelaySummary,
    out: &mut Outbox,
) -> Result<(u64, u64), RequestError> {
    if delays.is_half() {
        check_payloads(batch)?;
        assert!(durable, "a half message is durable");
        return transacting.begin(cx, batch, out);
    }
    cx.check_straggler_limit(delays)?;
    check_payloads(batch)?;
    Ok(timers.append_timers(cx, batch, durable, out))
}

/// Counts a batch that was appended, and has it acknowledged as soon as it is as durable as
/// requested.
#[inline(always)] // Passed on the stack, these arguments would stall behind all the bytes that were just copied.
fn finish_produce(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    stored: AppendedBatch,
    bytes: usize,
    durable: bool,
) {
    let AppendedBatch { base_offset, records, position, end_position: end } = stored;
    let now = cx.now;
    cx.count_messages(records, bytes);
    if !reply_to.one_way {
        let ReplyTo { connection, correlation, .. } = reply_to;
        let produced = PendingProduceAck { correlation, base_offset, position, records };
        // promise: ack-is-durable
        cx.deferred.defer_ack(cx.log.open_unit_position(), end, durable, connection, now, produced);
    }
}

/// Checks that the queue accepts messages; returns its topic's settings.
fn check_queue_writable(cx: &ShardContext, id: QueueId) -> Result<&TopicSettings, RequestError> {
    let topic = cx.state.registry.topic(id.topic).ok_or_else(|| unknown_topic(id.topic))?;
    let settings = &topic.settings;
    cx.check_send_restrictions(id.topic, settings)?;
    if settings.permission & PERM_WRITE == 0 {
        let text =
            format!("topic {} accepts no messages: its permission is read-only", settings.name);
        return Err(request_error(Status::NotWritable, text));
    }
    check_queue_open(settings, id.queue)?;
    if id.queue >= settings.write_queues {
        let text = format!(
            "topic {} has {} write queues here, there is no queue {}",
            settings.name, settings.write_queues, id.queue
        );
        return Err(request_error(Status::UnknownQueue, text));
    }
    Ok(settings)
}

#[cold]
fn is_delayed_half(flags: u16) -> bool {
    flags & !(record::FLAG_FLUSH_MASK | record::FLAG_COMPRESSION_MASK)
        == record::FLAG_TRANSACTION | record::FLAG_DELAYED
}

/// A half message is identified by its position, so it must be alone in its batch.
fn check_half_is_alone(records: u32) -> RequestResult {
    if records == 1 {
        return Ok(());
    }
    let text = "a half message is sent alone: the batch has others";
    Err(request_error(Status::BadRecord, text))
}

fn checksum_error(index: u32) -> RequestError {
    let text = format!("record {index}: the payload's checksum does not match");
    request_error(Status::BadChecksum, text)
}

/// Checks the payload checksums of a batch that is valid otherwise.
pub(crate) fn check_payloads(batch: &[u8]) -> RequestResult {
    let is_corrupt = |found: RecordRef<'_>| found.check_payload().is_err();
    match record::records(batch).flatten().position(is_corrupt) {
        Some(index) => Err(checksum_error(index as u32)),
        None => Ok(()),
    }
}

/// Parses a record, and checks that its body is within the limit.
#[cold]
fn check_body(index: u32, record: &RecordRef<'_>) -> RequestResult {
    record.check_payload().map_err(|_| checksum_error(index))?;
    let message = record.message().map_err(|error| {
        let error = error.to_string();
        let first = error.lines().next().unwrap_or_default();
        request_error(
            Status::BadRecord,
            format!("record {index} of the batch does not verify: {first}"),
        )
    })?;
    let bytes = message.body().map_or(0, |body| body.len());
    if bytes <= limits::BODY_BYTES_MAX {
        return Ok(());
    }
    let max = limits::BODY_BYTES_MAX;
    let text = format!("the body of record {index} has {bytes} bytes, at most {max} are allowed");
    Err(request_error(Status::MessageTooLarge, text))
}
