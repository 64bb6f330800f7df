//! Keeps message groups in order when a topic is read from before a growth: a child queue is withheld
//! until its parents are consumed up to where they ended then (see `ringmq_schema::growth`).
//!
//! The gate is in the client, because only the client knows how far a consumer without commits has come,
//! and because a move can part a child from its parent.
//!
//! Invariants:
//! - a queue without parents costs no request;
//! - messages that a parent no longer has are not waited for;
//! - a child that has not begun waits for a parent that is offline;
//! - commits that an application may never send are waited for at most [`COMMIT_STALL_TIMEOUT`].

use super::consume_from::ConsumeFrom;
use crate::boxed::BoxFuture;
use crate::error::Result;
use crate::route::RouteCache;
use crate::rpc::BrokerRpc;
use crate::types::Queue;
use futures_util::future::join_all;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How often the parents of a withheld queue are checked.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long pops rely on having found a child open. A reset waits this long between parents and children.
pub(crate) const OPEN_CHILD_LEASE: Duration = Duration::from_secs(1);
/// A child stops waiting for an application's commits when its parent's offset has not moved for this long.
const COMMIT_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A queue counts as offline if its broker does not respond within this time.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Decides by a consumer group's offsets whether child queues may be read.
pub(super) struct GrowthGate {
    routes: Arc<RouteCache>,
    rpc: BrokerRpc,
    /// Empty if the consumer does not use a group's offsets.
    pub(super) group: Arc<str>,
    /// A queue without a commit is read from where the group began in the topic.
    starts_at_group_start: bool,
    state: Mutex<GrowthGateState>,
}

#[derive(Default)]
struct GrowthGateState {
    group_id_by_broker: HashMap<Arc<str>, u32>,
    stall_by_parent: HashMap<Queue, CommitStall>,
    /// When the check began that last found a child open for pops.
    opened_at_by_child: HashMap<Queue, Instant>,
}

/// How far a group is in a queue.
#[derive(Debug, Clone, Copy)]
pub(super) struct GroupProgress {
    first_offset: u64,
    /// At least `first_offset`.
    next_offset: u64,
    pub(super) end_offset: u64,
}

/// Since when a parent has been seen at the same committed offset.
#[derive(Debug, Clone, Copy)]
struct CommitStall {
    offset: u64,
    since: Instant,
    seen_at: Instant,
}

impl GroupProgress {
    fn has_passed(self, end: u64) -> bool {
        // A broker that has lost its data has a shorter queue.
        self.next_offset >= end.min(self.end_offset)
    }
}

impl CommitStall {
    /// Records that the parent is at `offset`, and returns whether it has been there for too long.
    fn has_timed_out(&mut self, offset: u64, now: Instant) -> bool {
        // The time in which no consumer ran does not count.
        if offset != self.offset || now - self.seen_at >= COMMIT_STALL_TIMEOUT {
            (self.offset, self.since) = (offset, now);
        }
        self.seen_at = now;
        now - self.since >= COMMIT_STALL_TIMEOUT
    }
}

impl RouteCache {
    /// The queues with earlier messages of this queue's message groups, and where those end.
    pub(super) fn parents_of(&self, queue: &Queue) -> Vec<(Queue, u64)> {
        self.cached_or_empty(&queue.topic).map(|route| route.parents_of(queue)).unwrap_or_default()
    }

    /// Whether children wait for a message of this queue at or after `offset`.
    pub(super) fn holds_up_children(&self, queue: &Queue, offset: u64) -> bool {
        let route = self.cached_or_empty(&queue.topic);
        let layout = route.as_ref().and_then(|route| route.layout.as_ref());
        layout.is_some_and(|layout| offset < layout.end_as_parent(&queue.broker, queue.id))
    }
}

impl GrowthGate {
    pub(super) fn new(
        routes: Arc<RouteCache>,
        rpc: BrokerRpc,
        group: &str,
        from: Option<ConsumeFrom>,
    ) -> GrowthGate {
        let starts_at_group_start = super::group_start::uses_start_offsets(from);
        let state = Mutex::default();
        GrowthGate { routes, rpc, group: group.into(), starts_at_group_start, state }
    }

    fn lock(&self) -> MutexGuard<'_, GrowthGateState> {
        self.state.lock().expect("nothing panics with it locked")
    }

    /// Whether the group has committed a parent up to `end`. Unless it `always_commits`, also whether
    /// it has stopped committing there.
    pub(super) async fn is_parent_done(
        &self,
        parent: &Queue,
        end: u64,
        always_commits: bool,
    ) -> bool {
        let progress = self.progress(parent).await;
        let stalls = &mut self.lock().stall_by_parent;
        let Some(behind) = progress.filter(|it| !it.has_passed(end) && !always_commits) else {
            stalls.remove(parent);
            return progress.is_some_and(|it| it.has_passed(end));
        };
        let (offset, now) = (behind.next_offset, Instant::now());
        let first = CommitStall { offset, since: now, seen_at: now };
        let has_timed_out =
            stalls.entry(parent.clone()).or_insert(first).has_timed_out(offset, now);
        if has_timed_out {
            tracing::warn!(
                group = %self.group, %parent, offset, end,
                "the group commits nothing in a queue, so message groups that `topic grow` took from it may be out of order"
            );
        }
        has_timed_out
    }

    /// Returns those of these queues from which the group must not pop. It does not matter how far the
    /// group is in a child: it can be reset between two pops.
    pub(super) async fn withheld_from_pops<'a>(
        &self,
        queues: impl Iterator<Item = &'a Queue>,
    ) -> BTreeSet<Queue> {
        let began = Instant::now();
        let is_open = |child: &&Queue| {
            let opened_at = self.lock().opened_at_by_child.get(child).copied();
            opened_at.is_some_and(|at| began - at < OPEN_CHILD_LEASE)
        };
        let children = queues.filter(|it| !is_open(it)).map(|it| (it, self.routes.parents_of(it)));
        let children = Vec::from_iter(children.filter(|(_, parents)| !parents.is_empty()));
        let parents = children.iter().flat_map(|(_, parents)| parents).map(|(parent, _)| parent);
        let parents = BTreeSet::from_iter(parents);
        let found = join_all(Vec::from_iter(parents.iter().map(|it| self.progress(it)))).await;
        let progress: HashMap<_, _> = parents.into_iter().zip(found).collect();
        let mut withheld = BTreeSet::new();
        for (child, parents) in &children {
            let mut passed = Vec::new();
            for (parent, end) in parents {
                passed.push(progress[parent].map(|it| it.has_passed(*end)));
            }
            let opened_at = if passed.contains(&Some(false)) {
                None
            } else if passed.contains(&None) {
                // An offline parent must not stop a group that left it behind long ago.
                let own = self.progress(child).await;
                own.filter(|it| it.next_offset > it.first_offset).map(|_| Instant::now())
            } else {
                Some(began)
            };
            match opened_at {
                Some(at) => drop(self.lock().opened_at_by_child.insert((*child).clone(), at)),
                None => drop(withheld.insert((*child).clone())),
            }
        }
        withheld
    }

    /// `None` if the queue's broker does not tell.
    pub(super) fn progress<'a>(&'a self, queue: &'a Queue) -> BoxFuture<'a, Option<GroupProgress>> {
        Box::pin(async move {
            let found =
                tokio::time::timeout(QUERY_TIMEOUT, self.query_progress(queue)).await.ok()?;
            found.inspect_err(|error| tracing::debug!(%error, %queue, "cannot query offsets")).ok()
        })
    }

    async fn query_progress(&self, queue: &Queue) -> Result<GroupProgress> {
        let at = self.rpc.locate_queue(&self.routes, queue).await?;
        let broker = &at.place.broker;
        let known = self.lock().group_id_by_broker.get(broker).copied();
        let group_id = match known {
            Some(id) => id,
            None if self.group.is_empty() => 0,
            None => self.rpc.get_or_create_group_id(broker, &self.group).await?,
        };
        let (topic_id, number) = at.topic_and_queue_id();
        let offsets = self.rpc.group_queue_offsets(&at.place, group_id, topic_id, number).await;
        // After an error, the group may have another id.
        match offsets {
            Ok(_) => self.lock().group_id_by_broker.insert(Arc::clone(broker), group_id),
            Err(_) => self.lock().group_id_by_broker.remove(broker),
        };
        let offsets = offsets?;
        let start = offsets.end_at_group_start.filter(|_| self.starts_at_group_start);
        let next = offsets.committed.map(|it| it.offset).or(start).unwrap_or(0);
        Ok(GroupProgress {
            first_offset: offsets.min,
            next_offset: next.max(offsets.min),
            end_offset: offsets.max,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stall_that_was_watched_times_out() {
        let start = Instant::now();
        let mut stall = CommitStall { offset: 5, since: start, seen_at: start };
        let mut has_timed_out = |offset, halves: u32| {
            stall.has_timed_out(offset, start + COMMIT_STALL_TIMEOUT / 2 * halves)
        };
        assert!(!has_timed_out(5, 1));
        assert!(!has_timed_out(6, 2), "a commit starts the time again");
        assert!(!has_timed_out(6, 3));
        assert!(has_timed_out(6, 4));
        assert!(!has_timed_out(6, 9), "no consumer ran meanwhile");
    }
}
