//! Delayed messages, in runs with bit rot. Which of them are pending is derived from the log, so a
//! repair that restores only bytes loses them.
//!
//! - One that a master acknowledged is delivered, unless it is lost with an unreplicated tail;
//! - none is delivered twice;
//! - within a queue they come in the order of their times.

use super::World;
use super::judge::id_of;
use crate::talk::QueueKey;
use crate::{Verdict, violation};
use std::collections::BTreeMap;

/// Longest delay, ms.
const DELAY_MS_MAX: u64 = 3_000;

/// Queue, offset and position of a message.
type Place = (QueueKey, u64, u64);

/// See the module. All by the number of the message.
#[derive(Debug, Default)]
pub(super) struct Delayed {
    due_ms: BTreeMap<u32, i64>,
    /// Position of those that were acknowledged.
    stored: BTreeMap<u32, u64>,
    /// Where a consumer got them.
    seen: BTreeMap<u32, Place>,
}

impl Delayed {
    pub(super) fn delivered(&self) -> u64 {
        self.seen.len() as u64
    }

    pub(super) fn has(&self, number: u32) -> bool {
        self.due_ms.contains_key(&number)
    }

    pub(super) fn acknowledged(&mut self, number: u32, position: u64) {
        self.stored.insert(number, position);
    }

    /// A consumer gets a message for the first time at this place.
    pub(super) fn sees(&mut self, number: u32, (queue, offset, at): Place) -> Verdict {
        let Some(due_ms) = self.due_ms.get(&number) else { return Ok(()) };
        if let Some(before) = self.seen.insert(number, (queue, offset, at)) {
            return violation(format!(
                "delayed message {number} comes at offset {offset} of {queue:?}, and came at {before:?}"
            ));
        }
        // One that arrives when it is due joins its queue at once, at the position where it was stored.
        let Some(position) = self.stored.get(&number) else { return Ok(()) };
        let overtakes = |(other, place): &(&u32, &Place)| {
            let is_later = self.stored.get(other).is_some_and(|at| at > position && *at != place.2);
            place.0 == queue && place.1 < offset && is_later && self.due_ms[other] > *due_ms
        };
        match self.seen.iter().find(overtakes) {
            None => Ok(()),
            Some((other, _)) => violation(format!(
                "delayed message {other} was stored later than {number}, is due later, and comes first"
            )),
        }
    }
}

impl World {
    /// The time of delivery of the next message; 0: it is not delayed.
    pub(super) fn delays(&mut self, queue: QueueKey) -> i64 {
        if !self.rot.is_on() || self.expires(queue) || !self.random.once_in(3) {
            return 0;
        }
        let now_ms = self.brokers[self.master].now(self.now_us).wall_ms;
        let due_ms = now_ms + self.random.between(1, DELAY_MS_MAX) as i64;
        self.delayed.due_ms.insert(self.judge.sent() as u32, due_ms);
        due_ms
    }

    /// A master starts, and may lack a tail that was not replicated.
    pub(super) fn forgets_delayed(&mut self, master: usize) {
        let (disk, judge) = (&self.brokers[master].disk, &self.judge);
        self.delayed
            .stored
            .retain(|number, at| *at < judge.watermark || disk.holds(*at, &id_of(*number), true));
    }

    /// A delayed message that was acknowledged, and that no consumer got.
    pub(super) fn left_to_deliver(&self) -> Option<String> {
        let Delayed { stored, seen, .. } = &self.delayed;
        let (number, at) = stored.iter().find(|(number, _)| !seen.contains_key(number))?;
        Some(format!("delayed message {number} at {at} is not delivered"))
    }
}
