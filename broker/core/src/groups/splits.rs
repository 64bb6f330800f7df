//! Changes the split of a group, and refuses what would break one.
//!
//! Invariants (promise: canary):
//! - a request takes a split exactly one step further, so of two commands at once only one goes on;
//! - no step is taken while a broker that this one knows is offline, even if the name servers have
//!   forgotten it: it may have messages that wait for the canary.

use crate::context::ShardContext;
use crate::groups::admin::find_group;
use crate::interface::Outbox;
use crate::request::{ReplyTo, RequestError, RequestResult, request_error};
use crate::topics::changes::RegistryCoordinator;
use ringmq_schema::admin::{self, MessageType, SplitStage};
use ringmq_schema::error::Status;
use ringmq_schema::split::{GroupSplit, SplitSelector, WindowPhase};
use std::sync::Arc;

impl RegistryCoordinator {
    /// Serves an `AlterGroup` that has a split.
    pub(super) fn step_split(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        name: &str,
        table: admin::Split<'_>,
        out: &mut Outbox,
    ) -> RequestResult {
        let next = GroupSplit::read(table).map_err(refusal)?;
        if next.stable_group != name {
            return Err(refusal(format!("the split is of {}, not of {name}", next.stable_group)));
        }
        if !cx.is_caught_up() {
            let broker = &cx.config.broker;
            return Err(not_ready(format!("{broker} waits for a broker that may be offline")));
        }
        let group = find_group(cx, name)?;
        let (id, mut definition) = (group.id, group.definition());
        match definition.settings.split.as_deref() {
            Some(present) if *present == next => {
                self.check_confirmed_by_all_shards(name)?;
                cx.respond_with_group(reply_to, name, out);
                return Ok(());
            }
            Some(present) if next.is_next_step_of(present) => {}
            Some(present) if !present.is_removed() && !present.selects_like(&next) => {
                let canary = &present.canary_group;
                return Err(refusal(format!("{name} has the canary {canary} already")));
            }
            // A broker that is behind gets the missing steps from the others.
            Some(present) if !present.is_removed() || present.id >= next.id => {
                return Err(not_ready(format!("another command has changed the canary of {name}")));
            }
            _ => {}
        }
        let is_opening = matches!(next.phase(), WindowPhase::Opening | WindowPhase::Open);
        if next.stage == SplitStage::Active && (is_opening || next.bounds_ms.is_empty()) {
            check_can_split(cx, &next)?;
        }
        definition.settings.split = Some(Arc::new(next));
        definition.origin.is_cluster_wide = true;
        self.define_group(cx, id, name, definition, Some(reply_to), out)
    }
}

fn check_can_split(cx: &mut ShardContext, split: &GroupSplit) -> RequestResult {
    if let SplitSelector::Condition(text) = &split.selector
        && let Some(call) = cx.sql_filter_cache.get_or_parse(text)?.calls().first()
    {
        let text = format!("a canary's condition cannot call a function, such as {}", call.name);
        return Err(request_error(Status::BadFilter, text));
    }
    let registry = &cx.state.registry;
    for name in [&split.stable_group, &split.canary_group] {
        let group = registry.group_named(name);
        let other = registry.splits().of_group(group.map_or(0, |it| it.id), name);
        if let Some(other) = other.filter(|other| other.stable_group != split.stable_group) {
            return Err(refusal(describe(other) + ", and a group has only one split"));
        }
        if group.is_some_and(|it| it.settings.orderly) {
            return Err(refusal(format!("{name} is orderly, and two groups would keep no order")));
        }
    }
    let topics = split.topics.iter().filter_map(|name| registry.topic_named(name));
    for topic in topics.map(|topic| &topic.settings) {
        if topic.message_type == MessageType::Fifo.0 || topic.latest_per_key {
            let kind = if topic.latest_per_key { "compacted" } else { "FIFO" };
            let name = &topic.name;
            return Err(refusal(format!(
                "{name} is a {kind} topic, and two groups would keep no order"
            )));
        }
    }
    Ok(())
}

impl ShardContext {
    /// Refuses to make a group of a split orderly.
    pub(super) fn check_may_be_orderly(&self, name: &str) -> RequestResult {
        let id = self.state.registry.group_named(name).map_or(0, |group| group.id);
        let Some(split) = self.state.registry.splits().of_group(id, name) else { return Ok(()) };
        Err(refusal(describe(split) + ", so neither can be orderly"))
    }

    /// Refuses to make a topic of a split a FIFO topic.
    pub(crate) fn check_may_be_fifo(&self, topic: &str) -> RequestResult {
        let Some(split) = self.state.registry.splits().of_topic(topic) else { return Ok(()) };
        Err(refusal(format!("{} in {topic}, which thus cannot be a FIFO topic", describe(split))))
    }

    /// Refuses to delete a group of a split. The removal of the split deletes its canary.
    pub(super) fn check_may_delete_group(&self, name: &str) -> RequestResult {
        let group = self.state.registry.group_named(name);
        match group.and_then(|group| self.split_of(group.id)) {
            Some(split) if split.stage == SplitStage::Active || split.canary_group != name => {
                let (split, stable) = (describe(split), &split.stable_group);
                Err(refusal(format!("{split}: run `ringmq canary rm {stable}` first")))
            }
            _ => Ok(()),
        }
    }
}

fn describe(split: &GroupSplit) -> String {
    format!("{} is the canary of {}", split.canary_group, split.stable_group)
}

fn refusal(text: String) -> RequestError {
    request_error(Status::BadRequest, text)
}

fn not_ready(text: String) -> RequestError {
    request_error(Status::NotReady, text).with_retry_after_ms(200)
}
