//! Rate limits of topics and consumer groups, in messages a second. All shards of a broker share them, so
//! a group gets its whole limit in whichever queues its messages are.
//!
//! Invariant: only requests for a topic or group that has a limit come here and take the lock.

use crate::quotas::RateLimiter;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A group counts as throttled for this long after a limit held back its messages.
const THROTTLED_WINDOW_US: u64 = 5_000_000;
/// Interval at which idle rate limiters are evicted.
const SWEEP_INTERVAL_US: u64 = 60_000_000;

/// What a limit applies to, with the ID of the topic or group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RateLimitTarget {
    /// Messages that are sent to a topic.
    TopicSend(u32),
    /// Messages of a topic that are delivered, to all consumers together.
    TopicConsume(u32),
    /// Messages that are delivered to a group.
    GroupConsume(u32),
}

/// A limit, in messages a second. 0: none.
pub type MessageRateLimit = (RateLimitTarget, u32);

#[derive(Debug, Default)]
struct LimiterTable {
    limiters: BTreeMap<RateLimitTarget, RateLimiter>,
    /// By group: the limit that held it back last, and when.
    last_throttle_by_group: BTreeMap<u32, (MessageRateLimit, u64)>,
    next_sweep_us: u64,
}

/// The state of all topic and group rate limits of a broker.
#[derive(Debug, Default)]
pub struct MessageRateLimiters(Mutex<LimiterTable>);

impl LimiterTable {
    fn limiter(&mut self, (target, rate): MessageRateLimit, now_us: u64) -> &RateLimiter {
        if now_us >= self.next_sweep_us {
            self.next_sweep_us = now_us + SWEEP_INTERVAL_US;
            self.limiters.retain(|_, flow| !flow.is_idle(now_us));
            self.last_throttle_by_group
                .retain(|_, (_, at_us)| now_us < *at_us + THROTTLED_WINDOW_US);
        }
        let flow = self.limiters.entry(target).or_default();
        flow.set_limit(rate.into());
        flow
    }
}

impl MessageRateLimiters {
    fn table(&self) -> MutexGuard<'_, LimiterTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many messages a limit allows at this moment. `Err`: none before this time.
    pub fn available_or_retry_at_us(
        &self,
        limit: MessageRateLimit,
        now_us: u64,
    ) -> Result<u32, u64> {
        if limit.1 == 0 {
            return Ok(u32::MAX);
        }
        self.table().limiter(limit, now_us).available_or_retry_at_us(now_us)
    }

    /// Charges messages against a limit. Any excess over what was available becomes debt.
    pub fn consume(&self, limit: MessageRateLimit, messages: u32, now_us: u64) {
        if limit.1 > 0 && messages > 0 {
            self.table().limiter(limit, now_us).consume(messages as usize, now_us);
        }
    }

    /// Records that a limit holds back messages of a group.
    pub fn mark_throttled(&self, group: u32, limit: MessageRateLimit, now_us: u64) {
        self.table().last_throttle_by_group.insert(group, (limit, now_us));
    }

    /// The limit that has held back messages of a group in the last seconds.
    pub fn throttled_by(&self, group: u32, now_us: u64) -> Option<MessageRateLimit> {
        let (limit, at_us) = *self.table().last_throttle_by_group.get(&group)?;
        (now_us < at_us + THROTTLED_WINDOW_US).then_some(limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_of_messages_is_available_and_the_rest_waits() {
        let rates = MessageRateLimiters::default();
        let limit = (RateLimitTarget::GroupConsume(1), 10);
        let now_us = 5_000_000;
        assert_eq!(rates.available_or_retry_at_us(limit, now_us), Ok(10));
        rates.consume(limit, 12, now_us);
        assert_eq!(rates.available_or_retry_at_us(limit, now_us), Err(now_us + 300_000));
        assert_eq!(rates.available_or_retry_at_us(limit, now_us + 300_000), Ok(1));
        assert_eq!(
            rates.available_or_retry_at_us((RateLimitTarget::TopicConsume(1), 10), now_us),
            Ok(10)
        );
        assert_eq!(
            rates.available_or_retry_at_us((limit.0, 20), now_us),
            Ok(20),
            "a new limit begins anew"
        );
        assert_eq!(rates.available_or_retry_at_us((limit.0, 0), now_us), Ok(u32::MAX));
    }

    #[test]
    fn unused_limits_are_forgotten() {
        let rates = MessageRateLimiters::default();
        let limit = (RateLimitTarget::TopicSend(1), 10);
        rates.consume(limit, 10, 0);
        rates.mark_throttled(7, limit, 0);
        assert_eq!(
            (rates.throttled_by(7, 1), rates.throttled_by(7, THROTTLED_WINDOW_US)),
            (Some(limit), None)
        );
        rates.consume((RateLimitTarget::TopicSend(2), 10), 1, SWEEP_INTERVAL_US);
        let table = rates.table();
        assert_eq!((table.limiters.len(), table.last_throttle_by_group.len()), (1, 0));
    }
}
