//! Removes the first messages of a queue, as retention would. Offsets continue, and delayed messages
//! and open transactions are not affected.

use crate::context::ShardContext;
use crate::discard::DiscardReason;
use crate::interface::Outbox;
use crate::peer::QueueId;
use crate::request::{ReplyTo, RequestResult, parse_table, request_error};
use ringmq_schema::error::Status;
use ringmq_schema::retry::{PurgeQueue, RemovedAnswer, RemovedAnswerArgs};

pub(crate) fn purge_queue(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<PurgeQueue<'_>>(table)?;
    let id = QueueId { topic: request.topic(), queue: request.queue() };
    let before = request.before();
    let settings = &cx.topic_of_served_queue(id)?.settings;
    if settings.latest_per_key {
        let text = format!(
            "{} is a compacted topic, which cannot be purged: send tombstones, or delete it",
            settings.name
        );
        return Err(request_error(Status::BadRequest, text));
    }
    let (min, end) =
        cx.state.queues.get(id).map_or((0, 0), |queue| (queue.min_offset, queue.visible_end));
    if before > end {
        let text =
            format!("queue {} of {} ends at {end}, not at {before}", id.queue, settings.name);
        return Err(request_error(Status::OffsetOutOfRange, text));
    }
    let args = RemovedAnswerArgs { messages: cx.state.queues.jumps(id).count(min..before) };
    cx.check_can_write_cleanup()?;
    if before == 0 {
        // A dry run: the client only checks that it could purge.
        cx.respond(reply_to, out, |fbb| RemovedAnswer::create(fbb, &args));
        return Ok(());
    }
    // Append the record even if nothing is left to purge: an earlier request may not be durable
    // yet.
    let end =
        cx.purge_queues(id.topic, &[(id.queue, before)].into(), DiscardReason::Command, None, out);
    cx.respond_at_log_position(end, true, reply_to, |fbb| RemovedAnswer::create(fbb, &args));
    Ok(())
}
