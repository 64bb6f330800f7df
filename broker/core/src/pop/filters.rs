//! Decides whether a pop leaves the messages that its filter rejects to other consumers of its group.
//!
//! Invariants:
//! - promise: at-least-once. While a group's filters differ (`state/pop_filters.rs`), a pop leaves
//!   unmatched messages to the others;
//! - an idle filter stalls nobody: it ends when the messages that are left reach their limit.

use crate::context::ShardContext;
use crate::filter::MessageFilter;
use crate::format::DataFormat;
use crate::interface::{Action, Block, Memory, Outbox};
use crate::pop::pending::{PendingPop, PendingPops};
use crate::state::in_flight::QueuePopState;
use crate::state::pop_ops::{PopOp, PopOpWriter};
use ringmq_schema::placement::{fnv1a, mix_bits};

/// A consumer that works on its messages sends no pops. Its filter is in use for their invisible
/// time, and at least this long.
const IDLE_AFTER_MS_MIN: i64 = 30_000;
/// The log has a filter's time this far ahead, so that few pops have to write it.
const LOGGED_AHEAD_MS: i64 = 15_000;

/// Identifies the messages that a pop would discard. The functions of an expression may have other versions.
fn discarding_filter_hash<B>(pop: &PendingPop<B>) -> u64 {
    match pop.filter.as_ref().filter(|_| pop.keep_unmatched_filter_id.is_none()) {
        None => 0,
        Some(MessageFilter::Sql(sql)) => fnv1a(sql.text().as_bytes()),
        Some(MessageFilter::Tags(tags)) => {
            tags.iter().fold(1, |hash, tag| hash.wrapping_add(mix_bits(u64::from(*tag))))
        }
    }
}

impl<B: Block> PendingPops<B> {
    /// Makes the pops of a group leave messages to each other while their filters differ.
    pub(super) fn register_filter<M: Memory<Block = B>>(
        &mut self,
        cx: &mut ShardContext<M>,
        pop: &mut PendingPop<B>,
        out: &mut Outbox<B>,
    ) {
        let (group, topic) = (pop.group, pop.topic);
        let hash = discarding_filter_hash(pop);
        let now_ms = cx.state.pops.now_ms(cx.now);
        let wait_ms = (pop.deadline_us - cx.now.mono_us) as i64 / 1000;
        let idle_after_ms = now_ms + wait_ms + pop.invisible_ms.max(IDLE_AFTER_MS_MIN);
        let filters = &mut cx.state.pops.filters;
        let is_new = filters.get(group, topic).iter().all(|known| known.hash != hash);
        filters.record_use((group, topic), hash, idle_after_ms);
        match &pop.filter {
            Some(filter) if hash != 0 => {
                _ = self.last_filters.insert((group, topic), filter.clone())
            }
            _ => _ = self.last_filters.remove(&(group, topic)),
        }
        if filters.get(group, topic).len() == 1 || !expire_other_filters(cx, pop, now_ms, out) {
            return;
        }
        pop.keep_unmatched_filter_id = pop.filter.as_ref().map(MessageFilter::identity);
        if is_new {
            for waiting in self.pops_by_id.values_mut() {
                if waiting.group == group && waiting.topic == topic {
                    waiting.keep_unmatched_filter_id =
                        waiting.filter.as_ref().map(MessageFilter::identity);
                }
            }
        }
    }

    /// The filter by which the group's lag is counted. `None`: all messages count.
    pub(crate) fn lag_filter<M: Memory<Block = B>>(
        &self,
        cx: &ShardContext<M>,
        group: u32,
        topic: u32,
    ) -> Option<MessageFilter> {
        let is_uniform = cx.state.pops.filters.get(group, topic).len() == 1;
        self.last_filters.get(&(group, topic)).filter(|_| is_uniform).cloned()
    }
}

/// Ends the filters that no longer count. Returns whether the pop's own is still one of several.
fn expire_other_filters<M: Memory>(
    cx: &mut ShardContext<M>,
    pop: &PendingPop<M::Block>,
    now_ms: i64,
    out: &mut Outbox<M::Block>,
) -> bool {
    let (group, topic) = (pop.group, pop.topic);
    let is_blocked = pop.queues.iter().any(|it| cx.is_blocked_by_unmatched(group, it.id));
    cx.state.pops.filters.expire((group, topic), now_ms, is_blocked);
    if cx.state.pops.filters.get(group, topic).len() > 1 {
        return true;
    }
    let states = pop.queues.iter().filter_map(|it| cx.state.pops.get(group, it.id));
    let messages: usize = states.map(QueuePopState::unclaimed_count).sum();
    let registry = &cx.state.registry;
    if let Some((group, topic)) = registry.group(group).zip(registry.topic(topic))
        && messages > 0
        && pop.keep_unmatched_filter_id.is_none()
        && pop.filter.is_some()
    {
        let (group, topic) = (group.name.clone(), topic.settings.name.clone());
        out.actions.push(Action::FilterExpired { group, topic, messages });
    }
    false
}

/// Logs the filters of a pop's group while they differ, so that a restart knows them.
pub(super) fn log_differing_filters<M: Memory>(
    cx: &mut ShardContext<M>,
    pop: &PendingPop<M::Block>,
    ops: &mut PopOpWriter,
    out: &mut Outbox<M::Block>,
) {
    let filters = cx.state.pops.filters.get(pop.group, pop.topic);
    if filters.len() < 2 || !cx.may_write_format(DataFormat::V0_5) {
        return;
    }
    // A record that names a queue begins a pop state there, so only one that has a state will do.
    let mut queues = pop.queues.iter().map(|it| it.id);
    let Some(id) = queues.find(|id| cx.state.pops.get(pop.group, *id).is_some()) else { return };
    let outdated = filters.iter().filter(|it| it.logged_ms < Some(it.idle_after_ms));
    let changes: Vec<PopOp> = outdated
        .map(|it| PopOp::Filter {
            hash: it.hash,
            idle_after_ms: it.idle_after_ms + LOGGED_AHEAD_MS,
        })
        .collect();
    for op in changes {
        cx.raise_format(DataFormat::V0_5, out);
        cx.state.pops.apply(pop.group, id, op);
        ops.add(id, op);
    }
}
