//! Tells requests what a group's split means for them.
//!
//! Invariants (promise: canary):
//! - a shard that may have missed the start of a canary lets it skip nothing;
//! - a canary without an offset in a queue begins at the first message, whatever its consumer asks for;
//! - a canary's consumer skips nothing that a filter of the stable group may select. While the shard knows
//!   none of them, a canary with a filter waits.

use crate::context::ShardContext;
use crate::filter::MessageFilter;
use crate::filter::split::{SplitRule, SplitSide};
use crate::peer::QueueId;
use crate::request::{RequestError, RequestResult, request_error};
use crate::selection::FilterSelection;
use ringmq_schema::admin::SplitStage;
use ringmq_schema::error::Status;
use ringmq_schema::names;
use ringmq_schema::split::{GroupSplit, WindowPhase};
use std::rc::Rc;
use std::sync::Arc;

impl ShardContext {
    /// The split of which a group is the canary or the stable group.
    #[inline]
    pub(crate) fn split_of(&self, group: u32) -> Option<&Arc<GroupSplit>> {
        let registry = &self.state.registry;
        if registry.splits().is_empty() {
            return None;
        }
        registry.splits().of_group(group, &registry.group(group)?.name)
    }

    /// What a group is to its split in a topic. `None`: it gets every message.
    pub(crate) fn split_side(&self, group: u32, topic: u32) -> Option<SplitSide> {
        let split = self.split_of(group)?;
        let registry = &self.state.registry;
        let topic = &registry.topic(topic)?.settings.name;
        let is_split = split.topics.contains(topic);
        if registry.group(group)?.name != split.canary_group {
            let may_skip = split.stage == SplitStage::Active && !split.bounds_ms.is_empty();
            (is_split && may_skip).then_some(SplitSide::Stable)
        } else if is_split {
            Some(SplitSide::Canary)
        } else {
            // Retries, dead letters and the state of gateways are exempt.
            names::check_application_topic(topic).is_ok().then_some(SplitSide::CanaryInOtherTopic)
        }
    }

    /// Which messages of a topic a group gets by its split. `None`: all.
    #[inline]
    pub(crate) fn split_rule(&mut self, group: u32, topic: u32) -> Option<Rc<SplitRule>> {
        let split = Arc::clone(self.split_of(group)?);
        let side = self.split_side(group, topic)?;
        Some(Rc::new(SplitRule::new(split, side, &mut self.sql_filter_cache)))
    }

    /// Where a group begins in a queue in which it has no offset, if it is a canary there.
    pub(crate) fn canary_start_offset(&self, group: u32, id: QueueId) -> Option<u64> {
        let first = || self.state.queues.get(id).map_or(0, |queue| queue.min_offset);
        (self.split_side(group, id.topic) == Some(SplitSide::Canary)).then(first)
    }

    /// Rejects a canary's filter that is not known to cover those of the stable group. What only they
    /// select would reach neither group.
    pub(crate) fn check_canary_filter(
        &self,
        group: u32,
        topic: u32,
        filter: Option<&MessageFilter>,
    ) -> RequestResult {
        let Some(split) = self.split_of(group) else { return Ok(()) };
        let stable = self.state.registry.group_named(&split.stable_group);
        let is_canary = self.split_side(group, topic) == Some(SplitSide::Canary);
        let Some(stable) = stable.filter(|_| is_canary) else { return Ok(()) };
        let own = MessageFilter::selection(filter);
        let (filters, key) = (&self.state.pops.filters, (stable.id, topic));
        // Before its first start, a canary gets nothing that it could skip.
        if filters.count(key) == 0 && own != FilterSelection::All && !split.bounds_ms.is_empty() {
            let text = format!(
                "the canary {} has a filter, and that of {stable} is unknown: start a consumer of \
                 {stable}",
                split.canary_group,
                stable = split.stable_group
            );
            let error = request_error(Status::NotReady, text);
            return Err(RequestError { retry_after_ms: 200, ..error });
        }
        if filters.wider_than(key, &own).next().is_none() {
            return Ok(());
        }
        let text = format!(
            "the filter of the canary {} may reject messages that {} selects, which would reach \
             neither group: use the stable group's filter, or a wider one",
            split.canary_group, split.stable_group
        );
        Err(request_error(Status::SubscriptionMismatch, text))
    }

    /// Rejects the fetch or pop of a canary whose window may have opened on other brokers.
    #[inline]
    pub(crate) fn check_split_is_current(&self, group: u32) -> RequestResult {
        let Some(split) = self.split_of(group) else { return Ok(()) };
        let is_canary =
            self.state.registry.group(group).is_some_and(|it| it.name == split.canary_group);
        // Splits are confirmed together with functions (`topics/definitions.rs`).
        if !is_canary || split.phase() != WindowPhase::Closed || self.has_all_function_deploys() {
            return Ok(());
        }
        let text = format!(
            "{} may have missed the start of the canary {}, and serves it when it has reached the \
             other brokers",
            self.config.broker, split.canary_group
        );
        Err(request_error(Status::NotReady, text).with_retry_after_ms(200))
    }
}
