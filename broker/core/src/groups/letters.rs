//! What an operator does with dead letters: redelivers them to their group, or discards them.
//!
//! A group that shares queues gets the letter through its retry topic. A group that pops does not
//! read that topic, so the original message is made available to it again. Both lie on the shard of
//! the letter.
//!
//! Invariants:
//! - no other group gets anything;
//! - a handled letter is not redelivered, however many requests name it;
//! - promise: at-least-once. The redelivery precedes the mark in the log: after a crash between
//!   them, the letter is still unhandled.

use crate::context::Context;
use crate::format::Format;
use crate::groups::admin::find_group;
use crate::groups::retry::{group_queue, readdressed};
use crate::peer::QueueId;
use crate::produce::check_payloads;
use crate::queue::Queue;
use crate::request::{Handled, Refuse, ReplyTo, check_count, nothing, read, refuse};
use crate::seam::{Memory, Outbox};
use crate::state::flights::Flight;
use crate::state::ops::{Op, OpWriter};
use crate::state::removals::Removal;
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::limits::QUEUES_PER_REQUEST_MAX;
use ringmq_schema::names;
use ringmq_schema::record::{self, Kind};
use ringmq_schema::retry::{
    DiscardLetters, ListHandled, ListHandledAnswer, ListHandledAnswerArgs, Offsets, RemovedAnswer,
    RemovedAnswerArgs, Retried, RetryLetter, RetryLetterAnswer, RetryLetterAnswerArgs,
};

/// How a letter reaches its group.
enum Route {
    RetryTopic,
    /// The group pops the message at this offset again.
    Original(QueueId, u64),
    /// The original may be on another broker.
    Moved,
}

pub(crate) fn retry_letter<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    frame: Frame<'_>,
    out: &mut Outbox<M::Block>,
) -> Handled {
    let request = read::<RetryLetter<'_>>(frame.table)?;
    let id = QueueId { topic: request.topic(), queue: request.queue() };
    let (from, to) = (request.offset(), request.offset().saturating_add(1));
    let group = find_group(cx, group_of(cx, id)?)?.id;
    let is_new = cx.state.removals.unhandled(letters_up_to(cx, id, to)?, from..to) > 0;
    cx.check_writing()?;
    cx.check_format(Format::REMOVALS)?;
    let answer = |outcome| {
        move |fbb: &mut _| RetryLetterAnswer::create(fbb, &RetryLetterAnswerArgs { outcome })
    };
    if is_new {
        cx.check_room(frame.run.len())?;
        cx.check_run(id, frame.run, 1, true, || true)?;
        check_payloads(frame.run)?;
        match route(cx, group, frame.run, request.to_retries())? {
            Route::Moved => {
                cx.answer(asker, out, answer(Retried::OriginalMoved));
                return Ok(());
            }
            Route::RetryTopic => {
                let retries = group_queue(cx, group, false, out)?;
                let slot = cx.state.queues.slot_or_new(retries);
                cx.append_messages(slot, &readdressed(frame.run, retries, 0, 0), 1, true, out);
                cx.figures.retries += 1;
            }
            // Only the sender can compare the two: the topic may have been created again.
            Route::Original(queue, _) if queue.topic != request.original() => {
                cx.answer(asker, out, answer(Retried::NeedsOriginal));
                return Ok(());
            }
            Route::Original(queue, offset) => {
                pop_again(cx, group, (queue, offset), Flight::held_back(0), out)?
            }
        }
    }
    // Also if it is handled: the earlier mark may not be durable yet.
    let end = cx.append_removals(&[Removal::Handled { queue: id, from, to }], out);
    let outcome = if is_new { Retried::Redelivered } else { Retried::WasHandled };
    cx.answer_at(end, true, asker, answer(outcome));
    Ok(())
}

pub(crate) fn discard_letters<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let request = read::<DiscardLetters<'_>>(table)?;
    let id = QueueId { topic: request.topic(), queue: request.queue() };
    group_of(cx, id)?;
    let letters = request.letters().ok_or_else(nothing)?;
    check_count(letters.len())?;
    let (mut all, mut messages, mut last) = (Vec::with_capacity(letters.len()), 0, 0);
    for (from, to) in letters.iter().map(|offsets| (offsets.from(), offsets.to())) {
        if from < last || to <= from {
            let text = format!("the offsets {from}..{to} are empty or not in ascending order");
            return Err(refuse(Status::BadRequest, text));
        }
        messages += cx.state.removals.unhandled(letters_up_to(cx, id, to)?, from..to);
        all.push(Removal::Handled { queue: id, from, to });
        last = to;
    }
    cx.check_writing()?;
    cx.check_format(Format::REMOVALS)?;
    let end = cx.append_removals(&all, out);
    let args = RemovedAnswerArgs { messages };
    cx.answer_at(end, true, asker, |fbb| RemovedAnswer::create(fbb, &args));
    Ok(())
}

pub(crate) fn list_handled<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let request = read::<ListHandled<'_>>(table)?;
    let id = QueueId { topic: request.topic(), queue: request.queue() };
    group_of(cx, id)?;
    let handled = cx.state.removals.handled(id, request.after()).take(QUEUES_PER_REQUEST_MAX);
    let letters: Vec<Offsets> = handled.map(|it| Offsets::new(it.start, it.end)).collect();
    let more = letters.len() == QUEUES_PER_REQUEST_MAX;
    cx.answer(asker, out, |fbb| {
        let letters = Some(fbb.create_vector(&letters));
        ListHandledAnswer::create(fbb, &ListHandledAnswerArgs { letters, more })
    });
    Ok(())
}

/// The name of the group whose dead letters a queue has. They outlive the group.
fn group_of<M: Memory>(cx: &Context<M>, id: QueueId) -> Result<&str, Refuse> {
    let name = &cx.topic_of(id)?.settings.name;
    name.strip_prefix(names::DEAD_LETTER_PREFIX)
        .ok_or_else(|| refuse(Status::BadRequest, format!("{name} is not a dead-letter topic")))
}

/// The queue, if it reaches this offset. A mark beyond its end would hide future letters.
fn letters_up_to<M: Memory>(cx: &Context<M>, id: QueueId, end: u64) -> Result<&Queue, Refuse> {
    cx.state.queues.get(id).filter(|queue| end <= queue.visible).ok_or_else(|| {
        let text = format!("queue {} has no dead letter at offset {}", id.queue, end - 1);
        refuse(Status::OffsetOutOfRange, text)
    })
}

/// Refuses a letter that no consumer of the group would get.
fn route<M: Memory>(
    cx: &Context<M>,
    group: u32,
    run: &[u8],
    to_retries: bool,
) -> Result<Route, Refuse> {
    let letter = record::read_one(run, 0).ok().and_then(|(_, found)| found?.message().ok());
    let origin =
        letter.and_then(|it| Some((it.origin_topic()?, it.origin_queue(), it.origin_offset())));
    let (name, queue, offset) =
        origin.ok_or_else(|| refuse(Status::BadRecord, "the dead letter names no origin"))?;
    let registry = &cx.state.registry;
    let unread = |why: &str| {
        let text = format!("the dead letter came from topic {name}, which {why}");
        refuse(Status::BadRequest, text)
    };
    let topic = registry.topic_named(name).ok_or_else(|| unread("does not exist any more"))?.id;
    let has_moved = registry.moves(topic).is_some();
    if has_moved && !to_retries {
        return Ok(Route::Moved);
    }
    let origin = QueueId { topic, queue };
    let progress = cx.state.offsets.get(group, origin);
    if !has_moved && progress.owner == 0 && cx.state.pops.get(group, origin).is_some() {
        return Ok(Route::Original(origin, offset));
    }
    let retries = registry.group(group).map(|group| names::retry_topic(&group.name));
    let reads_retries = progress.generation > 0
        || cx.state.offsets.has_committed(group, topic)
        || retries.is_some_and(|retries| {
            registry.topic_named(&retries).is_some()
                || registry.starts().at_ms(group, &retries).is_some()
        });
    if reads_retries { Ok(Route::RetryTopic) } else { Err(unread("the group does not consume")) }
}

/// Makes a message available to a group that pops, when and with the attempts that `flight` says.
pub(super) fn pop_again<M: Memory>(
    cx: &mut Context<M>,
    group: u32,
    (id, offset): (QueueId, u64),
    flight: Flight,
    out: &mut Outbox<M::Block>,
) -> Handled {
    let is_readable = |slot: &u32| {
        let queue = cx.state.queues.at(*slot);
        (queue.min..queue.visible).contains(&offset)
    };
    let slot = cx.state.queues.slot(id).filter(is_readable);
    let (Some(slot), Some(flights)) = (slot, cx.state.pops.get(group, id)) else {
        return Err(refuse(Status::OffsetOutOfRange, "the original message has expired"));
    };
    let next_in_flight = flights.after(offset.checked_sub(1)).next();
    if offset >= flights.next() || next_in_flight.is_some_and(|(at, _)| at == offset) {
        // The group was reset, and gets it anyway.
        return Ok(());
    }
    let most = cx.config.pop_in_flight;
    if flights.len() >= most {
        let text = format!(
            "{most} messages of the queue are in flight or wait to be redelivered, the most \
             allowed: the group's consumers must acknowledge some first"
        );
        return Err(Refuse { retry_after_ms: 200, ..refuse(Status::Busy, text) });
    }
    let op = Op::Out { offset, flight };
    let mut ops = OpWriter::new(group, cx.state.pops.now_ms(cx.now));
    cx.state.pops.apply(group, id, op);
    ops.add(id, op);
    cx.log.append_state(Kind::Pop, &ops.finish(), true, cx.now, out);
    let waiting = std::mem::take(&mut cx.state.queues.at_mut(slot).waiting);
    cx.wake(waiting);
    Ok(())
}
