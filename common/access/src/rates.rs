//! Rate limits of topics and consumer groups, in messages a second. All shards of a broker share them, so
//! a group gets its whole limit in whichever queues its messages are.
//!
//! Invariant: only requests for a topic or group that has a limit come here and take the lock.

use crate::quotas::Flow;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A group counts as throttled for this long after a limit held back its messages.
const THROTTLED_US: u64 = 5_000_000;
/// How often limits are forgotten that nothing has used for a while.
const SWEEP_US: u64 = 60_000_000;

/// What a limit applies to, with the ID of the topic or group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limited {
    /// Messages that are sent to a topic.
    Sent(u32),
    /// Messages of a topic that are delivered, to all consumers together.
    Consumed(u32),
    /// Messages that are delivered to a group.
    Group(u32),
}

/// A limit, in messages a second. 0: none.
pub type Limit = (Limited, u32);

#[derive(Debug, Default)]
struct Table {
    flows: BTreeMap<Limited, Flow>,
    /// By group: the limit that held it back last, and when.
    throttled: BTreeMap<u32, (Limit, u64)>,
    sweep_us: u64,
}

/// The state of all limits of a broker.
#[derive(Debug, Default)]
pub struct Rates(Mutex<Table>);

impl Table {
    fn flow(&mut self, (limited, rate): Limit, now_us: u64) -> &Flow {
        if now_us >= self.sweep_us {
            self.sweep_us = now_us + SWEEP_US;
            self.flows.retain(|_, flow| !flow.is_paid(now_us));
            self.throttled.retain(|_, (_, at_us)| now_us < *at_us + THROTTLED_US);
        }
        let flow = self.flows.entry(limited).or_default();
        flow.set(rate.into());
        flow
    }
}

impl Rates {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many messages a limit allows at this moment. `Err`: none before this time.
    pub fn available(&self, limit: Limit, now_us: u64) -> Result<u32, u64> {
        if limit.1 == 0 {
            return Ok(u32::MAX);
        }
        self.table().flow(limit, now_us).available(now_us)
    }

    /// Counts messages. More than were available are a debt.
    pub fn take(&self, limit: Limit, messages: u32, now_us: u64) {
        if limit.1 > 0 && messages > 0 {
            self.table().flow(limit, now_us).take(messages as usize, now_us);
        }
    }

    /// Notes that a limit holds back messages of a group.
    pub fn note_throttled(&self, group: u32, limit: Limit, now_us: u64) {
        self.table().throttled.insert(group, (limit, now_us));
    }

    /// The limit that has held back messages of a group in the last seconds.
    pub fn throttled(&self, group: u32, now_us: u64) -> Option<Limit> {
        let (limit, at_us) = *self.table().throttled.get(&group)?;
        (now_us < at_us + THROTTLED_US).then_some(limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_of_messages_is_available_and_the_rest_waits() {
        let (rates, limit, now_us) = (Rates::default(), (Limited::Group(1), 10), 5_000_000);
        assert_eq!(rates.available(limit, now_us), Ok(10));
        rates.take(limit, 12, now_us);
        assert_eq!(rates.available(limit, now_us), Err(now_us + 300_000));
        assert_eq!(rates.available(limit, now_us + 300_000), Ok(1));
        assert_eq!(rates.available((Limited::Consumed(1), 10), now_us), Ok(10));
        assert_eq!(rates.available((limit.0, 20), now_us), Ok(20), "a new limit begins anew");
        assert_eq!(rates.available((limit.0, 0), now_us), Ok(u32::MAX));
    }

    #[test]
    fn unused_limits_are_forgotten() {
        let (rates, limit) = (Rates::default(), (Limited::Sent(1), 10));
        rates.take(limit, 10, 0);
        rates.note_throttled(7, limit, 0);
        assert_eq!((rates.throttled(7, 1), rates.throttled(7, THROTTLED_US)), (Some(limit), None));
        rates.take((Limited::Sent(2), 10), 1, SWEEP_US);
        let table = rates.table();
        assert_eq!((table.flows.len(), table.throttled.len()), (1, 0));
    }
}
