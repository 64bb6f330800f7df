//! Operator requests that redeliver dead letters to their group, or discard them.
//!
//! A dead letter returns through the group's retry topic, which push and simple consumers read. Where
//! only pops are at work, the original message is made available again instead, which every release
//! of the simple consumer gets. Both lie on the shard of the dead letter.
//!
//! Invariants:
//! - no other group gets anything;
//! - a handled dead letter is not redelivered, however many requests name it;
//! - promise: at-least-once. The redelivery precedes the mark in the log: after a crash between
//!   them, the dead letter is still unhandled.

use crate::context::ShardContext;
use crate::groups::admin::find_group;
use crate::groups::retry::{copy_for_retry_or_dlq, requeue_for_pop, retry_or_dlq_queue};
use crate::interface::Outbox;
use crate::peer::QueueId;
use crate::produce::check_payloads;
use crate::queue::Queue;
use crate::request::{
    ReplyTo, RequestError, RequestResult, check_queue_count, no_queues_error, parse_table,
    request_error,
};
use crate::state::in_flight::InFlightMessage;
use crate::state::removals::MessageRemoval;
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::limits::QUEUES_PER_REQUEST_MAX;
use ringmq_schema::names;
use ringmq_schema::record;
use ringmq_schema::retry::{
    DiscardLetters, ListHandled, ListHandledAnswer, ListHandledAnswerArgs, Offsets, RemovedAnswer,
    RemovedAnswerArgs, Retried, RetryLetter, RetryLetterAnswer, RetryLetterAnswerArgs,
};

/// How a dead letter is redelivered to its group.
enum RedeliveryRoute {
    RetryTopic,
    /// The group pops the message at this offset again.
    PopOriginalAgain(QueueId, u64),
    /// The original may be on another broker.
    OriginalMayHaveMoved,
}

pub(crate) fn retry_dead_letter(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    frame: Frame<'_>,
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<RetryLetter<'_>>(frame.table)?;
    let id = QueueId { topic: request.topic(), queue: request.queue() };
    let from = request.offset();
    let to = request.offset().saturating_add(1);
    let group = find_group(cx, dead_letter_group(cx, id)?)?.id;
    let is_new = cx
        .state
        .removals
        .unhandled_dead_letter_count(queue_if_offset_in_range(cx, id, to)?, from..to)
        > 0;
    cx.check_can_write()?;
    let response = |outcome| {
        move |fbb: &mut _| RetryLetterAnswer::create(fbb, &RetryLetterAnswerArgs { outcome })
    };
    if is_new {
        cx.check_capacity(frame.records.len())?;
        cx.validate_batch(id, frame.records, 1, true, || true)?;
        check_payloads(frame.records)?;
        match redelivery_route(cx, group, frame.records, request.to_retries())? {
            RedeliveryRoute::OriginalMayHaveMoved => {
                cx.respond(reply_to, out, response(Retried::OriginalMoved));
                return Ok(());
            }
            RedeliveryRoute::RetryTopic => {
                let retries = retry_or_dlq_queue(cx, group, false, out)?;
                let slot = cx.state.queues.slot_or_new(retries);
                cx.append_messages(
                    slot,
                    &copy_for_retry_or_dlq(frame.records, retries, 0, 0),
                    1,
                    true,
                    out,
                );
                cx.metrics.retries += 1;
            }
            // Only the sender can compare the dead letter with the original: the topic may have
            // been created again.
            RedeliveryRoute::PopOriginalAgain(queue, _) if queue.topic != request.original() => {
                cx.respond(reply_to, out, response(Retried::NeedsOriginal));
                return Ok(());
            }
            RedeliveryRoute::PopOriginalAgain(queue, offset) => {
                requeue_for_pop(cx, group, queue, offset, InFlightMessage::held_back(0), out)?
            }
        }
    }
    // Mark it even if it is already handled: the earlier mark may not be durable yet.
    let end =
        cx.append_removals(&[MessageRemoval::DeadLettersHandled { queue: id, from, to }], out);
    let outcome = if is_new { Retried::Redelivered } else { Retried::WasHandled };
    cx.respond_at_log_position(end, true, reply_to, response(outcome));
    Ok(())
}

pub(crate) fn discard_dead_letters(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<DiscardLetters<'_>>(table)?;
    let id = QueueId { topic: request.topic(), queue: request.queue() };
    dead_letter_group(cx, id)?;
    let letters = request.letters().ok_or_else(no_queues_error)?;
    check_queue_count(letters.len())?;
    let mut removals = Vec::with_capacity(letters.len());
    let mut messages = 0;
    let mut last = 0;
    for (from, to) in letters.iter().map(|offsets| (offsets.from(), offsets.to())) {
        if from < last || to <= from {
            let text = format!("the offsets {from}..{to} are empty or not in ascending order");
            return Err(request_error(Status::BadRequest, text));
        }
        messages += cx
            .state
            .removals
            .unhandled_dead_letter_count(queue_if_offset_in_range(cx, id, to)?, from..to);
        removals.push(MessageRemoval::DeadLettersHandled { queue: id, from, to });
        last = to;
    }
    cx.check_can_write()?;
    let end = cx.append_removals(&removals, out);
    let args = RemovedAnswerArgs { messages };
    cx.respond_at_log_position(end, true, reply_to, |fbb| RemovedAnswer::create(fbb, &args));
    Ok(())
}

pub(crate) fn list_handled_dead_letters(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<ListHandled<'_>>(table)?;
    let id = QueueId { topic: request.topic(), queue: request.queue() };
    dead_letter_group(cx, id)?;
    let handled = cx
        .state
        .removals
        .handled_dead_letter_ranges(id, request.after())
        .take(QUEUES_PER_REQUEST_MAX);
    let letters: Vec<Offsets> = handled.map(|it| Offsets::new(it.start, it.end)).collect();
    let more = letters.len() == QUEUES_PER_REQUEST_MAX;
    cx.respond(reply_to, out, |fbb| {
        let letters = Some(fbb.create_vector(&letters));
        ListHandledAnswer::create(fbb, &ListHandledAnswerArgs { letters, more })
    });
    Ok(())
}

/// The name of the group whose dead letters a queue has. They outlive the group.
fn dead_letter_group(cx: &ShardContext, id: QueueId) -> Result<&str, RequestError> {
    let name = &cx.topic_of_served_queue(id)?.settings.name;
    name.strip_prefix(names::DEAD_LETTER_PREFIX).ok_or_else(|| {
        request_error(Status::BadRequest, format!("{name} is not a dead-letter topic"))
    })
}

/// The queue, if it reaches this offset. A mark beyond its end would hide future dead letters.
fn queue_if_offset_in_range(
    cx: &ShardContext,
    id: QueueId,
    end: u64,
) -> Result<&Queue, RequestError> {
    cx.state.queues.get(id).filter(|queue| end <= queue.visible_end).ok_or_else(|| {
        let text = format!("queue {} has no dead letter at offset {}", id.queue, end - 1);
        request_error(Status::OffsetOutOfRange, text)
    })
}

/// Chooses how to redeliver a dead letter. Rejects one that no consumer of the group would get.
fn redelivery_route(
    cx: &ShardContext,
    group: u32,
    run: &[u8],
    to_retries: bool,
) -> Result<RedeliveryRoute, RequestError> {
    let letter = record::read_at(run, 0).ok().and_then(|(_, found)| found?.message().ok());
    let origin =
        letter.and_then(|it| Some((it.origin_topic()?, it.origin_queue(), it.origin_offset())));
    let (name, queue, offset) = origin
        .ok_or_else(|| request_error(Status::BadRecord, "the dead letter names no origin"))?;
    let registry = &cx.state.registry;
    let undeliverable = |reason: &str| {
        let text = format!("the dead letter came from topic {name}, which {reason}");
        request_error(Status::BadRequest, text)
    };
    let topic =
        registry.topic_named(name).ok_or_else(|| undeliverable("does not exist any more"))?.id;
    let has_moved = registry.moves(topic).is_some();
    if has_moved && !to_retries {
        return Ok(RedeliveryRoute::OriginalMayHaveMoved);
    }
    let origin = QueueId { topic, queue };
    let progress = cx.state.offsets.get(group, origin);
    let retries = registry.group(group).map(|group| names::retry_topic(&group.name));
    let had_members = progress.generation > 0
        || retries.is_some_and(|retries| {
            registry.topic_named(&retries).is_some()
                || registry.group_starts().started_at_ms(group, &retries).is_some()
        });
    // A consumer that fetches would commit past the original without reading it.
    let is_fetched = progress.owner != 0 || progress.next_fetch_offset.is_some();
    if let Some(state) = cx.state.pops.get(group, origin).filter(|_| !has_moved && !is_fetched)
        && (!had_members
            || (progress.committed.unwrap_or(0)..state.next_offset()).contains(&offset))
    {
        Ok(RedeliveryRoute::PopOriginalAgain(origin, offset))
    } else if had_members || is_fetched || cx.state.offsets.has_committed(group, topic) {
        Ok(RedeliveryRoute::RetryTopic)
    } else {
        Err(undeliverable("the group does not consume"))
    }
}
