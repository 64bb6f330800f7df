//! Removes the first messages of a queue, as retention would. Offsets continue, and delayed messages
//! and open transactions are not affected.

use crate::context::Context;
use crate::discard::Reason;
use crate::format::Format;
use crate::peer::QueueId;
use crate::request::{Handled, ReplyTo, read, refuse};
use crate::seam::{Memory, Outbox};
use ringmq_schema::error::Status;
use ringmq_schema::retry::{PurgeQueue, RemovedAnswer, RemovedAnswerArgs};

pub(crate) fn purge_queue<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let request = read::<PurgeQueue<'_>>(table)?;
    let (id, before) =
        (QueueId { topic: request.topic(), queue: request.queue() }, request.before());
    let settings = &cx.topic_of(id)?.settings;
    if settings.latest_per_key {
        let text = format!(
            "{} is a compacted topic, which cannot be purged: send tombstones, or delete it",
            settings.name
        );
        return Err(refuse(Status::BadRequest, text));
    }
    let (min, end) = cx.state.queues.get(id).map_or((0, 0), |queue| (queue.min, queue.visible));
    if before > end {
        let text =
            format!("queue {} of {} ends at {end}, not at {before}", id.queue, settings.name);
        return Err(refuse(Status::OffsetOutOfRange, text));
    }
    let args = RemovedAnswerArgs { messages: before.saturating_sub(min) };
    cx.check_relief()?;
    cx.check_format(Format::REMOVALS)?;
    if before == 0 {
        // The client only asks whether it could.
        cx.answer(asker, out, |fbb| RemovedAnswer::create(fbb, &args));
        return Ok(());
    }
    // Also if nothing is left to purge: an earlier request may not be durable yet.
    let end = cx.purge(id.topic, &[(id.queue, before)].into(), Reason::Command, None, out);
    cx.answer_at(end, true, asker, |fbb| RemovedAnswer::create(fbb, &args));
    Ok(())
}
