//! Applies the rate limits of a fetch's group and topics.

use crate::context::ShardContext;
use crate::fetch::pending::{FetchThrottle, PendingFetch};

/// Skips the queues whose limit allows no message, and shortens the response to what the others
/// allow.
#[cold]
#[inline(never)]
pub(super) fn throttle(cx: &mut ShardContext, pending: &mut PendingFetch) {
    // Operators' tools read without a group and without waiting. No message would mean an empty queue to them.
    if pending.group == 0 && !pending.is_long_poll {
        return;
    }
    let requested =
        pending.throttle.map_or(pending.max_records, |throttle| throttle.requested_records);
    let mut max = requested;
    let mut resume_us = None::<u64>;
    let mut last = None;
    for cursor in &mut pending.queues {
        if !cursor.is_served() || cursor.offset >= cx.state.queues.at(cursor.slot).visible_end {
            continue;
        }
        let topic = cursor.id.topic;
        // Most queues follow one of the same topic.
        if last.is_none_or(|(known, _)| known != topic) {
            let allowed = cx.delivery_allowance(pending.group, topic);
            match allowed {
                Ok(allowed) => max = max.min(allowed),
                Err((limit, at_us)) => {
                    cx.record_throttled(pending.group, limit);
                    resume_us = Some(resume_us.map_or(at_us, |known| known.min(at_us)));
                }
            }
            last = Some((topic, allowed.is_err()));
        }
        cursor.has_error = last.is_some_and(|(_, waits)| waits);
    }
    pending.max_records = max;
    pending.throttle = Some(FetchThrottle { requested_records: requested, resume_us });
    // The next fetch must check all its queues.
    pending.encoded_queues.clear();
}
