//! Requests to produce: checks a batch and appends it to its queue.

mod fences;
mod repeats;
mod types;

use crate::config::FlushMode;
use crate::context::Context;
use crate::context::append::enter;
use crate::context::checks::{WRITE, check_open, unknown_topic};
use crate::context::discard::Deleter;
use crate::context::waiting::Produced;
use crate::discard::ObjectId;
use crate::peer::{QueueId, TopicSettings};
use crate::produce::repeats::sequence_of;
use crate::produce::types::check_type;
use crate::request::{Handled, Refuse, ReplyTo, refuse};
use crate::seam::{Memory, Outbox};
use crate::state::holdings::Held;
use crate::timers::Timers;
use crate::timers::set::Delays;
use crate::transactions::Transacting;
use crate::transactions::begin::due_ms;
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::limits;
use ringmq_schema::produce::{Flush, Produce};
use ringmq_schema::record::{self, Kind, RecordRef};
use ringmq_schema::tables::{has_fences, has_produce_flag, read_produce};

impl<M: Memory> Context<M> {
    /// Checks a run record by record: one that is not in order keeps the whole run out. Payload
    /// checksums are verified later, when the payloads are copied. Returns whether any record asks
    /// for durability, and what the records say of their delivery times.
    pub(crate) fn check_run(
        &self,
        id: QueueId,
        run: &[u8],
        records: u32,
        default_durable: bool,
        is_lenient: impl Fn() -> bool,
    ) -> Result<(bool, Delays), Refuse> {
        let most = limits::BATCH_BYTES_MAX.min(self.log.run_bytes_max());
        if run.len() > most {
            let text = format!("the batch has {} bytes, at most {most} are allowed", run.len());
            return Err(refuse(Status::MessageTooLarge, text));
        }
        let (mut count, mut durable, mut bytes) = (0u32, false, 0);
        let (mut delays, mut all_flags) = (Delays::default(), 0);
        for found in record::records(run) {
            let found = found.map_err(|e| refuse(Status::BadRecord, e.to_string()))?;
            let header = found.header;
            let fault = |what: &str| {
                Err(refuse(Status::BadRecord, format!("record {count} of the batch {what}")))
            };
            if header.prefix.kind != Kind::Message as u8 {
                return fault("is not a message");
            }
            if header.topic.get() != id.topic || header.queue.get() != id.queue {
                return fault("is addressed to another topic or queue than the request");
            }
            if found.bytes.len() > limits::RECORD_BYTES_MAX {
                let text = format!(
                    "record {count} has {} bytes, at most {} are allowed",
                    found.bytes.len(),
                    limits::RECORD_BYTES_MAX
                );
                return Err(refuse(Status::MessageTooLarge, text));
            }
            let properties = usize::from(header.property_count.get());
            let most =
                || if is_lenient() { limits::LENIENT_COUNT_MAX } else { limits::PROPERTIES_MAX };
            if properties > limits::PROPERTIES_MAX && properties > most()
                || usize::from(header.property_bytes.get()) > limits::PROPERTIES_BYTES_MAX
            {
                let text = format!(
                    "record {count} has {} properties with {} bytes, at most {} with {} bytes are allowed",
                    header.property_count,
                    header.property_bytes,
                    most(),
                    limits::PROPERTIES_BYTES_MAX
                );
                return Err(refuse(Status::MessageTooLarge, text));
            }
            let flags = header.flags.get();
            if flags & (record::FLAG_DELAYED | record::FLAG_KEPT | record::FLAG_MOVED) != 0
                && !is_delayed_half(flags)
            {
                return fault("says that the broker stored it before");
            }
            // Only the broker counts attempts: otherwise a message could arrive with none left.
            if header.attempts.get() != 0 {
                return fault("says that it was delivered before");
            }
            delays.take(header.deliver_ms.get());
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
            return Err(refuse(Status::BadRecord, text));
        }
        if bytes != run.len() {
            return Err(refuse(Status::BadRecord, "a producer's batch holds no control records"));
        }
        if all_flags & record::FLAG_TRANSACTION != 0 {
            check_half(count)?;
            // Its position names its transaction. If a power loss could take it, another
            // transaction would get the same name.
            return Ok((true, Delays::HALF));
        }
        Ok((durable, delays))
    }

    #[inline(always)] // See `produced`.
    fn count_messages(&mut self, records: u32, bytes: usize) {
        self.figures.messages_in += u64::from(records);
        self.figures.bytes_in += bytes as u64;
    }
}

pub(crate) fn produce<M: Memory>(
    cx: &mut Context<M>,
    held_back: (&mut Timers, &mut Transacting),
    asker: ReplyTo,
    frame: Frame<'_>,
    out: &mut Outbox<M::Block>,
) -> Handled {
    let now = cx.now;
    let request = read_produce(frame.table)
        .map_err(|e| refuse(Status::BadRequest, format!("malformed Produce request: {e}")))?;
    let id = QueueId { topic: request.topic, queue: request.queue };
    let day = cx.delays_go_by();
    // A queue that has a slot is known to belong to this shard.
    let known = cx.state.queues.slot(id);
    let settings = check_target(cx, id)?;
    if known.is_none() {
        cx.check_shard(id)?;
    }
    cx.check_writing()?;
    cx.check_room(frame.run.len())?;
    let (records, has) = (request.records, |flag| has_produce_flag(frame.table, flag));
    let durable = match request.flush {
        Flush::Sync => true,
        Flush::Async => false,
        _ => cx.flush_mode(settings) == FlushMode::Sync,
    };
    let checked = cx.check_run(id, frame.run, records, durable, || has(Produce::VT_LENIENT));
    let (durable, delays) = match checked {
        // Only after the check, so that messages do not pay for it.
        Err(_) if records == 0 && frame.run.is_empty() && has_fences(frame.table) => {
            return cx.raise_fences(asker, id, frame.table, out);
        }
        checked => checked?,
    };
    let is_delayed = delays.check(cx.config.delay_ms_max, day)?;
    if let Err(refused) = check_type(settings, &delays, frame.run)
        && (settings.latest_per_key || !has(Produce::VT_ANY_TYPE))
    {
        return Err(refused);
    }
    let keys = if settings.latest_per_key {
        let keys = cx.keys_of(id, settings, frame.run);
        // A record that was damaged on its way may seem to have no key.
        keys.or_else(|refused| check_payloads(frame.run).and(Err(refused)))?
    } else {
        Vec::new()
    };
    let (sequence, is_limited) = (sequence_of(frame.run)?, settings.send_rate > 0);
    if let Some(sequence) = sequence
        && let Some(batch) = cx.find_repeated(id, sequence, frame.table)?
    {
        cx.acknowledge_again(asker, batch, records, (durable, delays.is_half()));
        return Ok(());
    }
    if is_limited {
        cx.admit_send(id.topic, records, asker.one_way || has(Produce::VT_UNATTENDED))?;
    }
    if cx.reader.is_some() {
        let waits = is_delayed || delays.is_half() && due_ms(frame.run).is_some();
        let delayed = if waits { records.into() } else { 0 };
        cx.hold(id.topic, Held { bytes: frame.run.len() as u64, delayed })?;
    }
    if is_delayed || delays.is_half() {
        let (position, end) = hold_back(cx, held_back, frame.run, (durable, &delays), out)?;
        cx.note_sequence(id, sequence, record::NO_OFFSET, position);
        if delays.is_half() {
            cx.count_messages(records, frame.run.len());
            cx.acknowledge_half(asker, position, end);
            return Ok(());
        }
        let taken = (record::NO_OFFSET, records, position, end);
        produced(cx, asker, taken, frame.run.len(), durable);
        return Ok(());
    }

    let slot = known.unwrap_or_else(|| cx.state.queues.slot_or_new(id));
    let queue = cx.state.queues.at_mut(slot);
    let (base_offset, before) = (queue.next, queue.mark());
    let touched = Some((slot, base_offset + u64::from(records)));
    let mut begun = None;
    let enter = enter(queue, &mut begun, now);
    // This copy is the only step that verifies every payload checksum.
    let appended = cx.log.append_checked(frame.run, durable, touched, now, out, enter);
    let (position, end) = appended.map_err(|number| {
        cx.state.queues.at_mut(slot).back_to(before);
        damaged(number)
    })?;
    cx.entered(slot, begun, end, durable);
    cx.note_sequence(id, sequence, base_offset, position);
    if !keys.is_empty() {
        cx.note_latest(id.topic, position, frame.run, keys);
    }
    let taken = (base_offset, records, position, end);
    produced(cx, asker, taken, frame.run.len(), durable);
    Ok(())
}

/// Appends messages that no queue gets yet. Returns the position of the first and the end of the
/// last.
#[cold]
#[inline(never)] // The path of other messages stays short.
fn hold_back<M: Memory>(
    cx: &mut Context<M>,
    (timers, transacting): (&mut Timers, &mut Transacting),
    run: &[u8],
    (durable, delays): (bool, &Delays),
    out: &mut Outbox<M::Block>,
) -> Result<(u64, u64), Refuse> {
    if delays.is_half() {
        check_payloads(run)?;
        return transacting.begin(cx, run, out);
    }
    cx.check_timers(delays)?;
    check_payloads(run)?;
    Ok(timers.append_timers(cx, run, durable, out))
}

/// Counts a run that was appended, and has it acknowledged as soon as it is as durable as
/// requested.
#[inline(always)] // In memory these numbers would wait for all the bytes that were just copied.
fn produced<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    (base_offset, records, position, end): (u64, u32, u64, u64),
    bytes: usize,
    durable: bool,
) {
    let now = cx.now;
    cx.count_messages(records, bytes);
    if !asker.one_way {
        let ReplyTo { connection, correlation, .. } = asker;
        let produced = Produced { correlation, base_offset, position, records };
        let ends = (cx.log.open_position(), end);
        // promise: ack-is-durable
        cx.waiting.acknowledge(ends, durable, connection, now, produced);
    }
}

/// Checks that the queue takes messages; returns its topic's settings.
fn check_target<M: Memory>(cx: &Context<M>, id: QueueId) -> Result<&TopicSettings, Refuse> {
    let topic = cx.state.registry.topic(id.topic).ok_or_else(|| unknown_topic(id.topic))?;
    let settings = &topic.settings;
    if cx.restricts_sends {
        check_restrictions(cx, id.topic, settings)?;
    }
    if settings.permission & WRITE == 0 {
        let text =
            format!("topic {} accepts no messages: its permission is read-only", settings.name);
        return Err(refuse(Status::NotWritable, text));
    }
    check_open(settings, id.queue)?;
    if id.queue >= settings.write_queues {
        let text = format!(
            "topic {} has {} write queues here, there is no queue {}",
            settings.name, settings.write_queues, id.queue
        );
        return Err(refuse(Status::UnknownQueue, text));
    }
    Ok(settings)
}

#[cold]
fn check_restrictions<M: Memory>(cx: &Context<M>, topic: u32, settings: &TopicSettings) -> Handled {
    if cx.state.registry.is_drained() && !settings.ignores_drain() {
        let text = format!(
            "broker {} is being drained and accepts no messages; run `ringmq cluster undrain` to \
             resume",
            cx.config.broker
        );
        return Err(refuse(Status::NotWritable, text));
    }
    if let Some(Deleter::Peer { .. }) = cx.deleters.get(&ObjectId::Topic(topic)) {
        let text = format!("topic {} was deleted on another broker", settings.name);
        return Err(Refuse { retry_after_ms: 20, ..refuse(Status::NotReady, text) });
    }
    Ok(())
}

#[cold]
fn is_delayed_half(flags: u16) -> bool {
    flags & !(record::FLAG_FLUSH_MASK | record::FLAG_COMPRESSION_MASK)
        == record::FLAG_TRANSACTION | record::FLAG_DELAYED
}

/// A half message is named by its place: it is sent alone.
fn check_half(records: u32) -> Handled {
    if records == 1 {
        return Ok(());
    }
    let text = "a half message is sent alone: the batch has others";
    Err(refuse(Status::BadRecord, text))
}

fn damaged(number: u32) -> Refuse {
    let text = format!("record {number}: the payload's checksum does not match");
    refuse(Status::BadChecksum, text)
}

/// Checks the payload checksums of a run that is valid otherwise.
pub(crate) fn check_payloads(run: &[u8]) -> Handled {
    let is_damaged = |found: RecordRef<'_>| found.check_payload().is_err();
    match record::records(run).flatten().position(is_damaged) {
        Some(number) => Err(damaged(number as u32)),
        None => Ok(()),
    }
}

/// Parses a record, and checks that its body is within the limit.
#[cold]
fn check_body(number: u32, record: &RecordRef<'_>) -> Handled {
    record.check_payload().map_err(|_| damaged(number))?;
    let message = record.message().map_err(|error| {
        let error = error.to_string();
        let first = error.lines().next().unwrap_or_default();
        refuse(Status::BadRecord, format!("record {number} of the batch does not verify: {first}"))
    })?;
    let bytes = message.body().map_or(0, |body| body.len());
    if bytes <= limits::BODY_BYTES_MAX {
        return Ok(());
    }
    let most = limits::BODY_BYTES_MAX;
    let text = format!("the body of record {number} has {bytes} bytes, at most {most} are allowed");
    Err(refuse(Status::MessageTooLarge, text))
}
