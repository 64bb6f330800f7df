//! Finds what is wrong with the queues of a fetch.

use crate::context::Context;
use crate::fetch::throttle::throttle;
use crate::fetch::waiting::{Parked, Wanted};
use crate::peer::QueueId;
use crate::seam::Memory;
use ringmq_schema::consume::FetchedQueue;
use ringmq_schema::error::Status;

/// Adds to `fetched` those of these queues that cannot be served, each with its status.
pub(super) fn find_faults<M: Memory>(
    cx: &mut Context<M>,
    parked: &mut Parked,
    of: impl IntoIterator<Item = usize>,
    fetched: &mut Vec<FetchedQueue>,
) {
    let Parked { queues, group, member, unowned, follows_resets, moving, .. } = parked;
    // What it lacks may be at the master.
    let may_lack = cx.role.may_be_behind();
    let settings = cx.state.registry.group(*group).map(|group| &group.settings);
    let is_disabled = settings.is_some_and(|settings| !settings.consume_enabled);
    let mut is_limited = settings.is_some_and(|settings| settings.consume_rate > 0);
    // The last topic and its number of readable queues: most queues follow one of the same topic.
    let mut topic = (0, 0);
    for at in of {
        let wanted = &mut queues[at];
        let (mut min, mut max) = (0, 0);
        if wanted.id.topic != topic.0 {
            let (readable, has_limit) = cx.readable_queues(wanted.id.topic);
            (topic, is_limited) = ((wanted.id.topic, readable), is_limited || has_limit);
        }
        // A queue that has a slot is known to belong to this shard.
        let is_readable = (wanted.id.queue < topic.1 || *moving) && wanted.slot != u32::MAX;
        let readable = if is_readable { Ok(()) } else { cx.check_readable(wanted.id) };
        let status = match readable {
            _ if may_lack && is_to_come(cx, *group, wanted) => {
                wanted.at_fault = true;
                continue;
            }
            Err(refused) => refused.status,
            // promise: one-owner
            Ok(())
                if (*group != 0 || wanted.generation != 0)
                    && !cx.state.offsets.fetches(
                        (*group, wanted.id),
                        (*member, wanted.generation),
                        wanted.offset,
                    ) =>
            {
                Status::Fenced
            }
            Ok(())
                if *unowned
                    && wanted.generation == 0
                    && !cx.state.offsets.may(*group, wanted.id, *member, 0) =>
            {
                Status::Fenced
            }
            Ok(()) if *follows_resets && misses_reset(cx, *group, wanted) => Status::WasReset,
            Ok(()) if is_disabled => Status::NotReadable,
            Ok(()) => {
                // A queue without a slot was not readable when the fetch arrived, and became
                // readable since.
                let queue = match wanted.slot {
                    u32::MAX => cx.state.queues.get(wanted.id),
                    slot => Some(cx.state.queues.at(slot)),
                };
                let next = queue.map_or(0, |queue| queue.next);
                if let Some(queue) = queue {
                    (min, max) = (queue.min, queue.visible);
                }
                if wanted.offset < min || wanted.offset > next && !may_lack {
                    Status::OffsetOutOfRange
                } else if wanted.failed {
                    Status::ReadFailed
                } else {
                    Status::Ok
                }
            }
        };
        wanted.at_fault = status != Status::Ok;
        if wanted.at_fault {
            let QueueId { topic, queue } = wanted.id;
            let code = status.code();
            let reset =
                (status == Status::WasReset).then(|| cx.state.offsets.get(*group, wanted.id));
            let next = reset.and_then(|progress| progress.committed).unwrap_or(wanted.offset);
            let entry = FetchedQueue::new(topic, queue, next, max, min, 0, code, 0);
            fetched.push(entry);
        }
    }
    if is_limited || parked.throttle.is_some() {
        throttle(cx, parked);
    }
}

/// Whether the group was reset to another offset than this one. Otherwise its consumer has followed.
fn misses_reset<M: Memory>(cx: &mut Context<M>, group: u32, wanted: &Wanted) -> bool {
    let progress = cx.state.offsets.get(group, wanted.id);
    let misses = progress.is_reset && progress.committed != Some(wanted.offset);
    if progress.is_reset && !misses {
        cx.state.offsets.set_reset_pending(group, wanted.id, false);
    }
    misses
}

/// Whether the master may have this topic or this owner of the queue already: then the fetch waits for it.
fn is_to_come<M: Memory>(cx: &Context<M>, group: u32, wanted: &Wanted) -> bool {
    let (topic, registry) = (wanted.id.topic, &cx.state.registry);
    let is_new = registry.topic(topic).is_none() && !registry.is_deleted(topic);
    cx.role.is_partial()
        || is_new
        || wanted.generation > cx.state.offsets.get(group, wanted.id).generation
}
