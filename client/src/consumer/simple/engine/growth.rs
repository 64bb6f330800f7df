//! Keeps a simple consumer from popping child queues before their parents (see `growth_gate`).

use super::super::received::{Received, release_all};
use super::super::requests::PopOutcome;
use super::super::targets::PopTarget;
use super::{GroupStartAtTarget, PopEngine};
use crate::consumer::growth_gate::RECHECK_INTERVAL;
use crate::error::Result;
use ringmq_schema::pop::PopQueue;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

impl PopEngine {
    /// Pops from the queues of a target that are not withheld.
    pub(super) async fn pop_in_order(
        self: &Arc<Self>,
        target: &Arc<PopTarget>,
        max: usize,
        wait: Duration,
    ) -> Result<(Vec<Received>, PopOutcome)> {
        let started = self.start_group(target).await?;
        let (mut received, outcome) = if self.must_order_children(target) {
            Box::pin(self.pop_open_queues(target, started, max, wait)).await?
        } else {
            self.pop(target, started, &[], max, wait).await?
        };
        // The group may have been reset while the pop waited.
        if !received.is_empty() && self.must_order_children(target) {
            let queues = BTreeSet::from_iter(received.iter().map(|it| it.record().queue()));
            let withheld = Box::pin(self.growth_gate.withheld_from_pops(queues.into_iter())).await;
            let early = received.extract_if(.., |it| withheld.contains(it.record().queue()));
            Box::pin(release_all(&self.ack_sender, early.collect())).await;
        }
        Ok((received, outcome))
    }

    fn must_order_children(&self, target: &PopTarget) -> bool {
        // Messages that are kept for other filters would hold up the children for ever.
        let leaves_messages = self.settings.keep_unmatched && !target.filter.is_all();
        let route = self.routes.cached_or_empty(&target.topic);
        let layout = route.as_ref().and_then(|route| route.layout.as_ref());
        layout.is_some_and(|layout| layout.has_growths()) && !leaves_messages
    }

    async fn pop_open_queues(
        self: &Arc<Self>,
        target: &Arc<PopTarget>,
        started: GroupStartAtTarget,
        max: usize,
        wait: Duration,
    ) -> Result<(Vec<Received>, PopOutcome)> {
        let queues = target.queues.values().map(Arc::as_ref);
        let withheld = self.growth_gate.withheld_from_pops(queues).await;
        if withheld.is_empty() {
            return self.pop(target, started, &[], max, wait).await;
        }
        let wait = wait.min(RECHECK_INTERVAL);
        let open = target.queues.iter().filter(|(_, queue)| !withheld.contains(&***queue));
        let start = self.start_of(target);
        let open = Vec::from_iter(open.map(|(number, _)| PopQueue::new(*number, 0, start)));
        // A pop that names no queue means all of them.
        if open.is_empty() {
            tokio::time::sleep(wait).await;
            return Ok((Vec::new(), PopOutcome::Drained));
        }
        self.pop(target, started, &open, max, wait).await
    }
}
