//! Where groups of RocketMQ's clients stand in their queues: commits, and where a new group begins.

use super::RocketMq;
use crate::clients::PULL_CONSUMER;
use crate::remoting::resets::Commits;
use ringmq::gateway::Foreign;
use ringmq::{ErrorKind, GroupAccess, Queue, Result};
use std::collections::HashSet;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

/// Offsets that come with pulls are committed after this time, so that several need one write.
const COMMIT_PAUSE: Duration = Duration::from_millis(500);

/// A client in one of its groups, with the rights of its user.
#[derive(Clone)]
pub(crate) struct Consumer {
    pub(crate) group: String,
    pub(crate) access: GroupAccess,
    pub(crate) foreign: Foreign,
}

impl RocketMq {
    fn fenced(&self) -> MutexGuard<'_, HashSet<(String, Queue)>> {
        self.fenced.lock().expect("nothing panics with it locked")
    }

    /// Commits what a client asked for at this time, also backwards.
    pub(crate) async fn commit(
        &self,
        consumer: &Consumer,
        queue: &Queue,
        offset: u64,
        arrived: Instant,
    ) -> Result<()> {
        let Some(commits) = self.resets.commits(&consumer.group, queue) else { return Ok(()) };
        commits.replace_waiting(None);
        self.send_commit(&commits, consumer, queue, (offset, Some(arrived))).await
    }

    /// Commits an offset that came with a pull. Those of a short time are committed together.
    pub(crate) fn commit_soon(self: &Arc<Self>, consumer: &Consumer, queue: &Queue, offset: u64) {
        let Some(commits) = self.resets.commits(&consumer.group, queue) else { return };
        if commits.replace_waiting(Some(offset)).is_some() {
            return;
        }
        let (rocketmq, consumer, queue) = (Arc::clone(self), consumer.clone(), queue.clone());
        tokio::spawn(async move {
            tokio::time::sleep(COMMIT_PAUSE).await;
            let Some(offset) = commits.replace_waiting(None) else { return };
            if let Err(error) =
                rocketmq.send_commit(&commits, &consumer, &queue, (offset, None)).await
            {
                tracing::debug!(%error, "an offset was not committed");
            }
        });
    }

    /// Commits the offset that came with a pull, if one still waits.
    pub(crate) async fn commit_waiting(&self, consumer: &Consumer, queue: &Queue) -> Result<()> {
        let Some(commits) = self.resets.commits(&consumer.group, queue) else { return Ok(()) };
        let Some(waiting) = commits.replace_waiting(None) else { return Ok(()) };
        self.send_commit(&commits, consumer, queue, (waiting, None)).await
    }

    /// Notes whether a member owns the queue. Only a commit with the time of its arrival goes back.
    async fn send_commit(
        &self,
        commits: &Commits,
        consumer: &Consumer,
        queue: &Queue,
        (offset, arrived): (u64, Option<Instant>),
    ) -> Result<()> {
        let (Consumer { group, access, foreign }, mut last) = (consumer, commits.last.lock().await);
        // The task of a later request was faster.
        if arrived.is_some() && arrived < last.arrived {
            return Ok(());
        }
        last.arrived = last.arrived.max(arrived);
        let left = last.left;
        let committing = async {
            let has_state = foreign.has_state_at(queue).await?;
            let stands = if has_state { None } else { access.committed(queue).await? };
            if commits.is_void() {
                return Ok(None);
            }
            if let Some(moved) = stands.filter(|stands| left.is_some_and(|left| left != *stands))
                && self.clients.has_group(group)
            {
                self.resets.put(group, &[(queue.clone(), moved)]);
                return Ok(None);
            }
            if stands != Some(offset) {
                foreign.commit(queue, offset, arrived.is_some()).await?;
            }
            // At a broker of 0.2.0, a commit moves no group backwards.
            Ok(stands.max(Some(offset)))
        };
        let committed: Result<Option<u64>> = committing.await;
        last.left = committed.as_ref().ok().copied().flatten();
        if committed.as_ref().is_err_and(|error| error.kind() == ErrorKind::Fenced) {
            self.fence(group, queue);
        }
        committed.map(drop)
    }

    /// Where a group stands, for a consumer that is about to continue there.
    pub(crate) async fn committed(
        &self,
        consumer: &Consumer,
        queue: &Queue,
    ) -> Result<Option<u64>> {
        match self.commit_waiting(consumer, queue).await {
            // It is of a consumer that has lost the queue.
            Err(error) if error.kind() == ErrorKind::Fenced => {}
            committed => committed?,
        }
        let Some(commits) = self.resets.commits(&consumer.group, queue) else {
            return consumer.access.committed(queue).await;
        };
        let mut last = commits.last.lock().await;
        last.left = consumer.access.committed(queue).await?;
        Ok(last.left)
    }

    /// A member owns the queue.
    pub(crate) fn fence(&self, group: &str, queue: &Queue) {
        self.fenced().insert((group.to_owned(), queue.clone()));
    }

    fn beginning(&self) -> MutexGuard<'_, HashSet<(String, Queue)>> {
        self.beginning.lock().expect("nothing panics with it locked")
    }

    /// A consumer is about to choose where the group begins in a queue.
    pub(crate) fn begins(&self, group: &str, queue: &Queue) {
        // Pull consumers read wherever they like.
        if self.clients.way(group).is_some_and(|way| way.consume_type != PULL_CONSUMER) {
            self.beginning().insert((group.to_owned(), queue.clone()));
        }
    }

    /// Commits where the group begins in a queue, if that is not known yet: the next consumer
    /// continues there, even if this consumer ends before it commits.
    pub(crate) async fn begin(&self, consumer: &Consumer, queue: &Queue, offset: u64) {
        let group = consumer.group.as_str();
        let is_beginning = {
            let mut beginning = self.beginning();
            !beginning.is_empty() && beginning.remove(&(group.to_owned(), queue.clone()))
        };
        if is_beginning
            && let Some(commits) = self.resets.commits(group, queue)
            && let Err(error) = self.send_commit(&commits, consumer, queue, (offset, None)).await
        {
            tracing::debug!(%error, "the beginning of a group was not committed");
        }
    }

    /// Whether a member owned the queue when the group last committed.
    pub(crate) fn is_fenced(&self, group: &str, queue: &Queue) -> bool {
        let fenced = self.fenced();
        !fenced.is_empty() && fenced.contains(&(group.to_owned(), queue.clone()))
    }

    /// No member owns the queue any more.
    pub(crate) fn unfence(&self, group: &str, queue: &Queue) {
        self.fenced().remove(&(group.to_owned(), queue.clone()));
    }

    /// Forgets queues that nobody here consumes any more.
    pub(crate) fn forget_queues(&self) {
        self.resets.retain(|group| self.clients.has_group(group));
        self.fenced().retain(|(group, _)| self.clients.has_group(group));
        self.beginning().retain(|(group, _)| self.clients.has_group(group));
    }
}
