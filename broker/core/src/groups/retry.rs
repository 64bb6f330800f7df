//! Serves `RetryLater`: a consumer sends a message back, for a later attempt or as a dead letter.
//!
//! Invariants:
//! - a message is accepted only from the owner of the queue that it came from (promise: one-owner),
//!   unless its consumer does not know that queue;
//! - promise: at-least-once. The response follows when the returned message is durable, and only
//!   then its consumer continues: after a crash the message is in the one queue, in the other, or
//!   in both;
//! - a group's retry topic and dead-letter topic have one queue on each shard, so nothing crosses
//!   shards.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::peer::{PeerMessage, QueueId};
use crate::produce::check_payloads;
use crate::request::{ReplyTo, RequestError, RequestResult, parse_table, request_error};
use crate::state::in_flight::InFlightMessage;
use crate::state::pop_ops::{PopOp, PopOpWriter};
use crate::state::records::{CommittedOffset, write_offsets};
use crate::timers::TimerScheduler;
use crate::timers::schedule::BatchDelaySummary;
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::limits::ATTEMPTS_MAX_DEFAULT;
use ringmq_schema::names;
use ringmq_schema::placement::{HOME_SHARD, is_lock_holder, queue_on_shard};
use ringmq_schema::record::{RecordHeader, RecordKind};
use ringmq_schema::retry::{RetryLater, RetryLaterAnswer, RetryLaterAnswerArgs};
use ringmq_schema::zerocopy::FromBytes;

/// A new topic exists after about this time: a change needs a few device writes to be durable on
/// every shard.
const TOPIC_CREATION_MS: u32 = 50;

impl ShardContext {
    /// Creates the group's retry topic if a member subscribes to it and it does not exist.
    pub(super) fn ensure_retry_topic<'a>(
        &mut self,
        group: u32,
        mut topics: impl Iterator<Item = &'a str>,
        out: &mut Outbox,
    ) {
        let Some(name) = self.state.registry.group(group).map(|group| &group.name) else { return };
        let is_own = |topic: &str| topic.strip_prefix(names::RETRY_PREFIX) == Some(name);
        let Some(topic) = topics.find(|topic| is_own(topic)) else { return };
        self.request_start_time_by_name(group, topic, out);
        if self.state.registry.topic_named(topic).is_none() {
            let message = PeerMessage::EnsureGroupTopic { group, dead_letters: false };
            self.send_to_shard(HOME_SHARD, message, out);
        }
    }
}

pub(crate) fn retry_later(
    cx: &mut ShardContext,
    timers: &mut TimerScheduler,
    reply_to: ReplyTo,
    frame: Frame<'_>,
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<RetryLater<'_>>(frame.table)?;
    let from = QueueId { topic: request.topic(), queue: request.queue() };
    check_send_back(cx, &request, from)?;
    cx.check_can_write()?;
    cx.check_capacity(frame.records.len())?;
    let _wall_ms = cx.read_delay_clock();
    if request.in_place() {
        return retry_by_pop_redelivery(cx, reply_to, &request, from, out);
    }
    if request.from_canary() {
        return take_over_from_canary(cx, reply_to, request.group(), from, frame.records, out);
    }
    let group = cx.state.registry.group(request.group()).expect("checked a moment ago");
    let attempts = request.attempts().max(1);
    let max = group.settings.max_attempts;
    // RocketMQ's tools count its default of 16 retries as 17 attempts.
    let is_default = max == ATTEMPTS_MAX_DEFAULT || max == ATTEMPTS_MAX_DEFAULT + 1;
    let has_limit = !request.own_limit() || !is_default;
    // An orderly consumer returns only messages that it gives up on, and its gateway may not know
    // of its locks. But a concurrent one may run beside it, and knows that it has attempts left.
    let is_locked = is_lock_holder(cx.state.offsets.get(request.group(), from).owner);
    let is_orderly = request.unplaced() && !request.own_limit() && is_locked;
    let dead_lettered = request.dead_letter() || is_orderly || has_limit && attempts >= max;
    let delay_ms = match request.delay_ms() {
        0 => group.settings.backoff_ms(attempts),
        given => given,
    };
    let deliver_ms = if dead_lettered { 0 } else { checked_redelivery_time_ms(cx, delay_ms)? };
    cx.validate_batch(from, frame.records, 1, true, || true)?;
    check_payloads(frame.records)?;
    let to = retry_or_dlq_queue(cx, request.group(), dead_lettered, out)?;
    assert!(cx.check_queue_shard(to).is_ok(), "a returned message stays on its shard");
    let record = copy_for_retry_or_dlq(frame.records, to, attempts, deliver_ms);
    let (_, end) = if dead_lettered {
        let to = cx.state.queues.slot_or_new(to);
        cx.append_messages(to, &record, 1, true, out)
    } else {
        let mut delays = BatchDelaySummary::default();
        delays.count_record(deliver_ms);
        cx.check_straggler_limit(&delays)?;
        timers.append_timers(cx, &record, true, out)
    };
    // promise: ack-is-durable
    cx.respond_at_log_position(end, true, reply_to, |fbb| {
        RetryLaterAnswer::create(fbb, &RetryLaterAnswerArgs { dead_lettered, deliver_ms })
    });
    cx.attempts.window_mut(request.group(), from.topic).record_send_back(cx.now.mono_us);
    if dead_lettered {
        cx.metrics.dead_letters += 1;
    } else {
        cx.metrics.retries += 1;
    }
    Ok(())
}

/// Puts a message that a canary has left into its stable group's retry topic.
fn take_over_from_canary(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    group: u32,
    from: QueueId,
    run: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    cx.validate_batch(from, run, 1, true, || true)?;
    check_payloads(run)?;
    let to = retry_or_dlq_queue(cx, group, false, out)?;
    let slot = cx.state.queues.slot_or_new(to);
    let (_, end) = cx.append_messages(slot, &copy_for_retry_or_dlq(run, to, 0, 0), 1, true, out);
    // promise: ack-is-durable
    cx.respond_at_log_position(end, true, reply_to, |fbb| {
        RetryLaterAnswer::create(fbb, &RetryLaterAnswerArgs::default())
    });
    cx.metrics.retries += 1;
    Ok(())
}

/// Redelivers a message to a group that pops, as if its last attempt had failed here.
fn retry_by_pop_redelivery(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    request: &RetryLater<'_>,
    from: QueueId,
    out: &mut Outbox,
) -> RequestResult {
    let progress = cx.state.offsets.get(request.group(), from);
    // A dead letter, which has no attempts, can take the retry topic instead.
    if request.attempts() == 0 && progress.next_fetch_offset.is_some() {
        let text = "a consumer of the group fetches from the queue, and would skip the message";
        return Err(request_error(Status::Fenced, text));
    }
    let deliver_ms = checked_redelivery_time_ms(cx, request.delay_ms())?;
    let until_ms = cx.state.pops.now_ms(cx.now).saturating_add_unsigned(request.delay_ms());
    let flight = InFlightMessage {
        invisible_until_ms: until_ms,
        receipt_nonce: cx.state.pops.new_nonce(),
        attempt: request.attempts(),
        ordering_key_hash: 0,
    };
    requeue_for_pop(cx, request.group(), from, request.offset(), flight, out)?;
    // promise: ack-is-durable
    cx.respond_at_log_position(cx.log.appended(), true, reply_to, |fbb| {
        RetryLaterAnswer::create(fbb, &RetryLaterAnswerArgs { dead_lettered: false, deliver_ms })
    });
    Ok(())
}

/// Checks that the message can come from this queue and that the member may return it.
fn check_send_back(cx: &ShardContext, request: &RetryLater<'_>, from: QueueId) -> RequestResult {
    cx.check_group_exists(request.group())?;
    let next = cx.readable_next_offset(from)?;
    if request.unplaced() || request.from_canary() {
        return Ok(());
    }
    let member = (u128::from(request.member_high()) << 64) | u128::from(request.member_low());
    // promise: one-owner
    if !cx.state.offsets.may_consume(request.group(), from, member, request.generation()) {
        let text =
            "another member owns the queue, or has owned it since: the message is not returned";
        return Err(request_error(Status::Fenced, text));
    }
    if request.offset() >= next {
        let text = format!(
            "queue {} of topic id {} ends at {next}: no message has offset {}",
            from.queue,
            from.topic,
            request.offset()
        );
        return Err(request_error(Status::OffsetOutOfRange, text));
    }
    Ok(())
}

fn checked_redelivery_time_ms(cx: &ShardContext, delay_ms: u64) -> Result<i64, RequestError> {
    let now = cx.now;
    if delay_ms > cx.config.delay_ms_max {
        let max = cx.config.delay_ms_max;
        let text = format!("the retry delay is {delay_ms} ms; at most {max} ms are allowed");
        return Err(request_error(Status::BadRequest, text));
    }
    let delay_ms = i64::try_from(delay_ms).unwrap_or(i64::MAX);
    Ok(now.wall_ms.saturating_add(delay_ms))
}

/// Returns this shard's queue of the group's retry topic or dead-letter topic. If the topic does
/// not exist it is requested from the home shard, and the consumer has to try again.
pub(super) fn retry_or_dlq_queue(
    cx: &mut ShardContext,
    group: u32,
    dead_letters: bool,
    out: &mut Outbox,
) -> Result<QueueId, RequestError> {
    let name = &cx.state.registry.group(group).expect("checked a moment ago").name;
    let settings = cx.retry_or_dlq_topic_settings(name, dead_letters);
    if let Some(topic) = cx.state.registry.topic_named(&settings.name).map(|topic| topic.id) {
        let queue = queue_on_shard(topic, cx.config.shard, cx.config.shards);
        let id = QueueId { topic, queue };
        return cx.topic_of_served_queue(id).map(|_| id);
    }
    cx.check_topic_fits(&settings)?;
    cx.send_to_shard(HOME_SHARD, PeerMessage::EnsureGroupTopic { group, dead_letters }, out);
    let text = format!("topic {} is being created", settings.name);
    Err(request_error(Status::NotReady, text).with_retry_after_ms(TOPIC_CREATION_MS))
}

/// Copies a record, with its header addressed to a group's retry or dead-letter queue.
pub(super) fn copy_for_retry_or_dlq(
    run: &[u8],
    to: QueueId,
    attempts: u16,
    deliver_ms: i64,
) -> Vec<u8> {
    let mut record = run.to_vec();
    let (header, _) = RecordHeader::mut_from_prefix(&mut record).expect("the run was checked");
    header.topic = to.topic.into();
    header.queue = to.queue.into();
    header.attempts = attempts.into();
    header.deliver_ms = deliver_ms.into();
    record
}

/// Makes a message available to a group that pops, when and with the attempts that `flight` says.
pub(super) fn requeue_for_pop(
    cx: &mut ShardContext,
    group: u32,
    id: QueueId,
    offset: u64,
    flight: InFlightMessage,
    out: &mut Outbox,
) -> RequestResult {
    let is_readable = |slot: &u32| {
        let queue = cx.state.queues.at(*slot);
        (queue.min_offset..queue.visible_end).contains(&offset)
    };
    let slot = cx.state.queues.slot(id).filter(is_readable);
    let (Some(slot), Some(flights)) = (slot, cx.state.pops.get(group, id)) else {
        return Err(request_error(Status::OffsetOutOfRange, "the original message has expired"));
    };
    if offset >= flights.next_offset() && cx.split_side(group, id.topic).is_some() {
        // promise: canary. The split may make the group skip the message.
        let text = format!("the group's consumers have not reached offset {offset} yet");
        return Err(request_error(Status::Busy, text).with_retry_after_ms(200));
    }
    let next_in_flight = flights.iter_after(offset.checked_sub(1)).next();
    if offset >= flights.next_offset() || next_in_flight.is_some_and(|(at, _)| at == offset) {
        // The group was reset, and gets it anyway.
        return Ok(());
    }
    let max = cx.config.pop_in_flight;
    if flights.len() >= max {
        let text = format!(
            "{max} messages of the queue are in flight or wait to be redelivered, the most \
             allowed: the group's consumers must acknowledge some first"
        );
        return Err(request_error(Status::Busy, text).with_retry_after_ms(200));
    }
    if cx.state.offsets.get(group, id).committed > Some(offset) {
        let to = CommittedOffset { group, queue: id, offset, failed_attempts: 0 };
        cx.state.set_committed(to, cx.now.wall_ms);
        cx.log.append_state(RecordKind::Offsets, &write_offsets(&[to]), true, cx.now, out);
    }
    let op = PopOp::InFlight { offset, message: flight };
    let mut ops = PopOpWriter::new(group, cx.state.pops.now_ms(cx.now));
    cx.state.pops.apply(group, id, op);
    ops.add(id, op);
    cx.log.append_state(RecordKind::Pop, &ops.finish(), true, cx.now, out);
    let waiting = std::mem::take(&mut cx.state.queues.at_mut(slot).waiters);
    cx.wake(waiting);
    Ok(())
}
