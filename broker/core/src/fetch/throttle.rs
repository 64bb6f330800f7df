//! Holds a fetch to the rate limits of its group and its topics.

use crate::context::Context;
use crate::fetch::waiting::{Parked, Throttle};
use crate::seam::Memory;

/// Leaves out the queues whose limit allows no message, and shortens the answer to what the others allow.
#[cold]
#[inline(never)]
pub(super) fn throttle<M: Memory>(cx: &mut Context<M>, parked: &mut Parked) {
    // Operators' tools read without a group and without waiting. No message would mean an empty queue to them.
    if parked.group == 0 && !parked.is_long_poll {
        return;
    }
    let asked = parked.throttle.map_or(parked.max_records, |throttle| throttle.records_asked);
    let (mut most, mut resume_us, mut last) = (asked, None::<u64>, None);
    for wanted in &mut parked.queues {
        if !wanted.is_served() || wanted.offset >= cx.state.queues.at(wanted.slot).visible {
            continue;
        }
        let topic = wanted.id.topic;
        // Most queues follow one of the same topic.
        if last.is_none_or(|(known, _)| known != topic) {
            let allowed = cx.may_deliver(parked.group, topic);
            match allowed {
                Ok(allowed) => most = most.min(allowed),
                Err((limit, at_us)) => {
                    cx.note_throttled(parked.group, limit);
                    resume_us = Some(resume_us.map_or(at_us, |known| known.min(at_us)));
                }
            }
            last = Some((topic, allowed.is_err()));
        }
        wanted.at_fault = last.is_some_and(|(_, waits)| waits);
    }
    parked.max_records = most;
    parked.throttle = Some(Throttle { records_asked: asked, resume_us });
    // The next fetch must check all its queues.
    parked.asked.clear();
}
