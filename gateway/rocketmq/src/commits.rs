//! Consumer offsets of RocketMQ's clients: commits, and the start offset of a new group.

use super::RocketMqGateway;
use crate::clients::PULL_CONSUMER;
use crate::remoting::pending_commits::QueueCommitState;
use ringmq::gateway::Foreign;
use ringmq::{ErrorKind, GroupAccess, Queue, Result};
use std::collections::HashSet;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

/// Offsets that come with pulls are committed after this time, so that several need one write.
const COMMIT_DELAY: Duration = Duration::from_millis(500);

/// A client in one of its groups, with the rights of its user.
#[derive(Clone)]
pub(crate) struct GroupConsumer {
    pub(crate) group: String,
    pub(crate) access: GroupAccess,
    pub(crate) external_member: Foreign,
}

impl RocketMqGateway {
    fn fenced_queues(&self) -> MutexGuard<'_, HashSet<(String, Queue)>> {
        self.queues_owned_by_others.lock().expect("nothing panics with it locked")
    }

    /// Commits the offset of an explicit request that came at `arrived`. It may move the group
    /// backwards.
    pub(crate) async fn commit(
        &self,
        consumer: &GroupConsumer,
        queue: &Queue,
        offset: u64,
        arrived: Instant,
    ) -> Result<()> {
        let commits = self.pending_commits.of_queue(&consumer.group, queue);
        commits.replace_offset_from_pull(None);
        self.send_commit(&commits, consumer, queue, offset, Some(arrived)).await
    }

    /// Commits an offset that came with a pull. Those of a short time are committed together.
    pub(crate) fn schedule_commit(
        self: &Arc<Self>,
        consumer: &GroupConsumer,
        queue: &Queue,
        offset: u64,
    ) {
        let commits = self.pending_commits.of_queue(&consumer.group, queue);
        if commits.replace_offset_from_pull(Some(offset)).is_some() {
            return;
        }
        let rocketmq = Arc::clone(self);
        let consumer = consumer.clone();
        let queue = queue.clone();
        tokio::spawn(async move {
            tokio::time::sleep(COMMIT_DELAY).await;
            let Some(offset) = commits.replace_offset_from_pull(None) else { return };
            if let Err(error) =
                rocketmq.send_commit(&commits, &consumer, &queue, offset, None).await
            {
                tracing::debug!(%error, "an offset was not committed");
            }
        });
    }

    /// Commits the offset that came with a pull, if one still waits.
    pub(crate) async fn flush_pending_commit(
        &self,
        consumer: &GroupConsumer,
        queue: &Queue,
    ) -> Result<()> {
        let commits = self.pending_commits.of_queue(&consumer.group, queue);
        let Some(waiting) = commits.replace_offset_from_pull(None) else { return Ok(()) };
        self.send_commit(&commits, consumer, queue, waiting, None).await
    }

    /// Sends a commit to the broker, and records if it was fenced. Only a commit with an arrival
    /// time can move the offset backwards.
    async fn send_commit(
        &self,
        commits: &QueueCommitState,
        consumer: &GroupConsumer,
        queue: &Queue,
        offset: u64,
        arrived: Option<Instant>,
    ) -> Result<()> {
        let mut last_arrival = commits.last_explicit_arrival.lock().await;
        // The task of a later request was faster.
        if arrived.is_some() && arrived < *last_arrival {
            return Ok(());
        }
        *last_arrival = (*last_arrival).max(arrived);
        if commits.is_voided_by_reset() {
            return Ok(());
        }
        let committed = consumer.external_member.commit(queue, offset, arrived.is_some()).await;
        if committed.as_ref().is_err_and(|error| error.kind() == ErrorKind::Fenced) {
            self.mark_owned_by_other_member(&consumer.group, queue);
        }
        committed
    }

    /// The group's committed offset, for a consumer that is about to continue there.
    pub(crate) async fn committed_offset_for_resume(
        &self,
        consumer: &GroupConsumer,
        queue: &Queue,
    ) -> Result<Option<u64>> {
        match self.flush_pending_commit(consumer, queue).await {
            // The pending commit is from a consumer that has lost the queue.
            Err(error) if error.kind() == ErrorKind::Fenced => {}
            committed => committed?,
        }
        let commits = self.pending_commits.of_queue(&consumer.group, queue);
        // This waits for a commit in flight.
        let _turn = commits.last_explicit_arrival.lock().await;
        consumer.access.committed(queue).await
    }

    /// Records that another group member owns the queue.
    pub(crate) fn mark_owned_by_other_member(&self, group: &str, queue: &Queue) {
        self.fenced_queues().insert((group.to_owned(), queue.clone()));
    }

    fn queues_awaiting_start_offset(&self) -> MutexGuard<'_, HashSet<(String, Queue)>> {
        self.awaiting_start_offset.lock().expect("nothing panics with it locked")
    }

    /// Records that a consumer is about to choose the group's start offset in a queue.
    pub(crate) fn expect_start_offset(&self, group: &str, queue: &Queue) {
        // Pull consumers read wherever they like.
        if self.clients.consume_mode(group).is_some_and(|way| way.consume_type != PULL_CONSUMER) {
            self.queues_awaiting_start_offset().insert((group.to_owned(), queue.clone()));
        }
    }

    /// Commits the group's start offset in a queue, if that is not known yet: the next consumer
    /// continues there, even if this consumer ends before it commits.
    pub(crate) async fn commit_start_offset(
        &self,
        consumer: &GroupConsumer,
        queue: &Queue,
        offset: u64,
    ) {
        let group = consumer.group.as_str();
        let is_starting = {
            let mut starting = self.queues_awaiting_start_offset();
            !starting.is_empty() && starting.remove(&(group.to_owned(), queue.clone()))
        };
        if !is_starting {
            return;
        }
        let commits = self.pending_commits.of_queue(group, queue);
        if let Err(error) = self.send_commit(&commits, consumer, queue, offset, None).await {
            tracing::debug!(%error, "the beginning of a group was not committed");
        }
    }

    /// Whether another member owned the queue when the group last committed.
    pub(crate) fn is_owned_by_other_member(&self, group: &str, queue: &Queue) -> bool {
        let fenced = self.fenced_queues();
        !fenced.is_empty() && fenced.contains(&(group.to_owned(), queue.clone()))
    }

    /// Records that no other member owns the queue any more.
    pub(crate) fn clear_owned_by_other_member(&self, group: &str, queue: &Queue) {
        self.fenced_queues().remove(&(group.to_owned(), queue.clone()));
    }

    /// Forgets queues that nobody here consumes any more.
    pub(crate) fn prune_unused_queues(&self) {
        self.pending_commits.retain_groups(|group| self.clients.has_consumers_in_group(group));
        self.fenced_queues().retain(|(group, _)| self.clients.has_consumers_in_group(group));
        self.queues_awaiting_start_offset()
            .retain(|(group, _)| self.clients.has_consumers_in_group(group));
    }
}
