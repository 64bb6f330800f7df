//! Determines the per-queue errors of a fetch.

use crate::context::ShardContext;
use crate::fetch::cursors::FetchQueueCursor;
use crate::fetch::pending::PendingFetch;
use crate::fetch::throttle::throttle;
use crate::peer::{GroupMemberId, QueueId};
use crate::queue::Queue;
use ringmq_schema::consume::FetchedQueue;
use ringmq_schema::error::Status;

/// Checks the queues at `indexes`, and adds each that cannot be served to `fetched`, with its error
/// status.
pub(super) fn collect_queue_errors(
    cx: &mut ShardContext,
    pending: &mut PendingFetch,
    indexes: impl IntoIterator<Item = usize>,
    fetched: &mut Vec<FetchedQueue>,
) {
    let PendingFetch {
        queues,
        group,
        member,
        only_unowned_queues: unowned,
        follows_resets,
        is_for_queue_move: moving,
        is_for_canary_return,
        ..
    } = pending;
    // What this replica is missing may exist on the master.
    let may_be_behind = cx.role.may_be_behind();
    let settings = cx.state.registry.group(*group).map(|group| &group.settings);
    let settings = settings.filter(|_| !*is_for_canary_return);
    let is_disabled = settings.is_some_and(|settings| !settings.consume_enabled);
    let mut is_limited = settings.is_some_and(|settings| settings.consume_rate > 0);
    // The last topic and its number of readable queues: most queues follow one of the same topic.
    let mut topic = (0, 0);
    for at in indexes {
        let cursor = &mut queues[at];
        let mut min = 0;
        let mut max = 0;
        if cursor.id.topic != topic.0 {
            let (readable, has_limit) = cx.readable_count_and_is_limited(cursor.id.topic);
            (topic, is_limited) = ((cursor.id.topic, readable), is_limited || has_limit);
            if cursor.generation == 0 && cursor.slot != u32::MAX && !*moving {
                cx.note_unowned_read(cursor.id.topic);
            }
        }
        // A queue that has a slot is known to belong to this shard.
        let is_readable = (cursor.id.queue < topic.1 || *moving) && cursor.slot != u32::MAX;
        let readable = if is_readable { Ok(()) } else { cx.check_readable(cursor.id) };
        let status = match readable {
            _ if may_be_behind && awaits_replication(cx, *group, cursor) => {
                cursor.has_error = true;
                continue;
            }
            Err(error) => error.status,
            // promise: one-owner
            Ok(())
                if (*group != 0 || cursor.generation != 0)
                    && !cx.state.offsets.admit_fetch(
                        *group,
                        cursor.id,
                        *member,
                        cursor.generation,
                        cursor.offset,
                    ) =>
            {
                Status::Fenced
            }
            Ok(())
                if *unowned
                    && cursor.generation == 0
                    && !cx.state.offsets.may_consume(*group, cursor.id, *member, 0) =>
            {
                Status::Fenced
            }
            Ok(()) if *follows_resets && has_missed_offset_reset(cx, *group, *member, cursor) => {
                Status::WasReset
            }
            Ok(()) if is_disabled => Status::NotReadable,
            Ok(()) => {
                // A queue without a slot was not readable when the fetch arrived, and became
                // readable since.
                let queue = match cursor.slot {
                    u32::MAX => cx.state.queues.get(cursor.id),
                    slot => Some(cx.state.queues.at(slot)),
                };
                let next = queue.map_or(0, |queue| queue.next);
                if let Some(queue) = queue {
                    (min, max) = (queue.min_offset, queue.visible_end);
                    if cursor.offset < min {
                        cursor.offset = queue.jumps().skip(cursor.offset);
                        if *group != 0 && cursor.offset < min {
                            fetched.push(report_expired_part(queue, cursor));
                            continue;
                        }
                    }
                }
                if cursor.offset < min || cursor.offset > next && !may_be_behind {
                    Status::OffsetOutOfRange
                } else if cursor.read_failed {
                    Status::ReadFailed
                } else {
                    Status::Ok
                }
            }
        };
        cursor.has_error = status != Status::Ok;
        if cursor.has_error {
            let QueueId { topic, queue } = cursor.id;
            let code = status.code();
            let next = match status {
                Status::WasReset => reset_offset(cx, *group, cursor.id),
                _ => cursor.offset,
            };
            let entry = FetchedQueue::new(topic, queue, next, max, min, 0, code, 0);
            fetched.push(entry);
        }
    }
    if is_limited || pending.throttle.is_some() {
        throttle(cx, pending);
    }
}

/// Moves a group's consumer over the next of the offsets before the queue's first message: either over
/// a jump, or over expired messages up to the next jump. So it counts only messages as missed.
#[cold]
fn report_expired_part(queue: &Queue, cursor: &mut FetchQueueCursor) -> FetchedQueue {
    let (from, next) = (cursor.requested_offset, cursor.offset);
    let expired = queue.jumps().parts(from..queue.min_offset).next();
    let (status, min) = match expired {
        Some(expired) if expired.start == from => (Status::OffsetOutOfRange, expired.end),
        _ => (Status::Ok, queue.min_offset),
    };
    cursor.has_error = true;
    let QueueId { topic, queue: number } = cursor.id;
    FetchedQueue::new(topic, number, next, queue.visible_end, min, 0, status.code(), 0)
}

/// Whether the consumer has to go back to the group's offset: after a reset, or because the shard
/// does not know what it has skipped. Otherwise it has applied a reset, which is then no longer pending.
fn has_missed_offset_reset(
    cx: &mut ShardContext,
    group: u32,
    member: GroupMemberId,
    cursor: &FetchQueueCursor,
) -> bool {
    let progress = cx.state.offsets.get(group, cursor.id);
    if progress.is_reset_pending {
        if progress.committed != Some(cursor.offset) {
            return true;
        }
        cx.state.offsets.set_reset_pending(group, cursor.id, false);
    }
    cx.state.pops.skipped.has_restarts() && {
        let committed = cx.resume_offset(group, cursor.id);
        !cx.state.pops.skipped.admit_fetch((group, cursor.id, member), cursor.offset, committed)
    }
}

/// Where a consumer continues after `WasReset`.
fn reset_offset(cx: &ShardContext, group: u32, id: QueueId) -> u64 {
    cx.state.offsets.get(group, id).committed.unwrap_or_else(|| cx.resume_offset(group, id))
}

/// Whether the master may have this topic or this owner of the queue already: then the fetch waits for it.
fn awaits_replication(cx: &ShardContext, group: u32, cursor: &FetchQueueCursor) -> bool {
    let topic = cursor.id.topic;
    let registry = &cx.state.registry;
    let is_new = registry.topic(topic).is_none() && !registry.is_deleted(topic);
    cx.role.has_partial_state()
        || is_new
        || cursor.generation > cx.state.offsets.get(group, cursor.id).generation
}
