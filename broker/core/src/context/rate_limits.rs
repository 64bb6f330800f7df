//! Applies the rate limits of topics and groups to sends, fetches and pops.
//!
//! Invariants:
//! - a limit delays messages and never skips one: a fetch or pop waits as if its queues were empty;
//! - a one-way send counts and is never rejected, because its producer would not learn of it.

use crate::context::ShardContext;
use crate::request::{RequestError, RequestResult, request_error};
use ringmq_access::rates::{MessageRateLimit, RateLimitTarget};
use ringmq_schema::error::Status;
use ringmq_schema::placement::mix_bits;

/// Requests that a limit holds back continue at different times within this span. The first one gets what
/// is available, so otherwise one shard could always win.
const SPREAD_US: u64 = 50_000;
/// Longest wait before the limit is read again: it may be raised meanwhile.
const WAIT_US_MAX: u64 = 1_000_000;

impl ShardContext {
    /// The limits for delivering messages of a topic to a group.
    pub(crate) fn consume_limits(&self, group: u32, topic: u32) -> [MessageRateLimit; 2] {
        let registry = &self.state.registry;
        let group_rate = registry.group(group).map_or(0, |it| it.settings.consume_rate);
        let topic_rate = registry.topic(topic).map_or(0, |it| it.settings.consume_rate);
        [
            (RateLimitTarget::GroupConsume(group), group_rate),
            (RateLimitTarget::TopicConsume(topic), topic_rate),
        ]
    }

    /// How many messages of a topic may be delivered to a group. `Err`: the limit that allows none,
    /// and when to retry.
    #[cold]
    pub(crate) fn delivery_allowance(
        &self,
        group: u32,
        topic: u32,
    ) -> Result<u32, (MessageRateLimit, u64)> {
        let now_us = self.now.mono_us;
        let mut max = u32::MAX;
        for limit in self.consume_limits(group, topic) {
            match self.config.rates.available_or_retry_at_us(limit, now_us) {
                Ok(available) => max = max.min(available),
                Err(at_us) => {
                    let spread =
                        mix_bits(now_us ^ self.config.log_id ^ self.metrics.reads_throttled);
                    return Err((limit, at_us.min(now_us + WAIT_US_MAX) + spread % SPREAD_US));
                }
            }
        }
        Ok(max)
    }

    /// Records that a limit holds back messages that are ready for a group.
    pub(crate) fn record_throttled(&mut self, group: u32, limit: MessageRateLimit) {
        self.metrics.reads_throttled += 1;
        self.config.rates.mark_throttled(group, limit, self.now.mono_us);
    }

    /// Counts messages of a topic that were delivered to a group.
    #[cold]
    pub(crate) fn count_delivered(&self, group: u32, topic: u32, messages: u32) {
        for limit in self.consume_limits(group, topic) {
            self.config.rates.consume(limit, messages, self.now.mono_us);
        }
    }

    /// The rate of the limit that holds back a group, and its topic unless it is the group's own.
    pub(crate) fn throttling_rate_and_topic(&self, group: u32) -> Option<(u32, Option<String>)> {
        match self.config.rates.throttled_by(group, self.now.mono_us)? {
            (RateLimitTarget::TopicConsume(topic), rate) => {
                Some((rate, Some(self.state.registry.topic(topic)?.settings.name.clone())))
            }
            (_, rate) => Some((rate, None)),
        }
    }

    /// Counts a batch for a topic with a limit, or rejects it. A batch that begins within the limit is
    /// accepted whole.
    #[cold]
    #[inline(never)]
    pub(crate) fn charge_send_rate_limit(
        &mut self,
        topic: u32,
        messages: u32,
        is_one_way: bool,
    ) -> RequestResult {
        let Some(settings) = self.state.registry.topic(topic).map(|it| &it.settings) else {
            return Ok(());
        };
        let limit = (RateLimitTarget::TopicSend(topic), settings.send_rate);
        let now_us = self.now.mono_us;
        if let (Err(at_us), false) =
            (self.config.rates.available_or_retry_at_us(limit, now_us), is_one_way)
        {
            let name = &settings.name;
            let rate = limit.1;
            let text = format!(
                "topic {name} is at its limit of {rate} messages a second on broker {} (`ringmq \
                 topic alter {name} --max-send-rate`)",
                self.config.broker
            );
            self.metrics.sends_throttled += 1;
            let retry_after_ms = (at_us - now_us).min(WAIT_US_MAX).div_ceil(1000) as u32;
            let throttled_ms = u32::try_from((at_us - now_us).div_ceil(1000)).unwrap_or(u32::MAX);
            let busy = request_error(Status::Busy, text);
            return Err(RequestError { retry_after_ms, throttled_ms, ..busy });
        }
        self.config.rates.consume(limit, messages, now_us);
        Ok(())
    }
}
