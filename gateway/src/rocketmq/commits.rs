//! Where groups of RocketMQ's clients stand in their queues: commits, and where a new group begins.

use super::RocketMq;
use crate::base::users::Agent;
use crate::rocketmq::clients::PULL_CONSUMER;
use crate::rocketmq::remoting::resets::Commits;
use ringmq::{ErrorKind, Queue, Result, SeekTo};
use std::collections::HashSet;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

/// Offsets that come with pulls are committed after this time. Each commit first looks whether the
/// group was moved, and would undo a move that comes right after the look.
const COMMIT_PAUSE: Duration = Duration::from_millis(500);

impl RocketMq {
    fn fenced(&self) -> MutexGuard<'_, HashSet<(String, Queue)>> {
        self.fenced.lock().expect("nothing panics with it locked")
    }

    /// Commits for a group. Notes whether a member owns the queue.
    pub(crate) async fn commit(
        &self,
        agent: &Agent,
        group: &str,
        queue: &Queue,
        offset: u64,
    ) -> Result<()> {
        let Some(commits) = self.resets.commits(group, queue) else { return Ok(()) };
        let offset = commits.replace_waiting(None).map_or(offset, |waiting| waiting.max(offset));
        self.commit_unless_moved(&commits, agent, (group, queue), offset).await
    }

    /// Commits an offset that came with a pull. Those of a short time are committed together.
    pub(crate) fn commit_soon(
        self: &Arc<Self>,
        agent: &Arc<Agent>,
        group: &str,
        queue: &Queue,
        offset: u64,
    ) {
        let Some(commits) = self.resets.commits(group, queue) else { return };
        if commits.replace_waiting(Some(offset)).is_some() {
            return;
        }
        let (rocketmq, agent) = (Arc::clone(self), Arc::clone(agent));
        let (group, queue) = (group.to_owned(), queue.clone());
        tokio::spawn(async move {
            tokio::time::sleep(COMMIT_PAUSE).await;
            let Some(offset) = commits.replace_waiting(None) else { return };
            let committing =
                rocketmq.commit_unless_moved(&commits, &agent, (&group, &queue), offset);
            if let Err(error) = committing.await {
                tracing::debug!(%error, "an offset was not committed");
            }
        });
    }

    async fn commit_unless_moved(
        &self,
        commits: &Commits,
        agent: &Agent,
        (group, queue): (&str, &Queue),
        offset: u64,
    ) -> Result<()> {
        let (access, mut left) = (self.group(agent, group), commits.left.lock().await);
        let committing = async {
            let stands = access.committed(queue).await?;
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
                access.commit(queue, offset).await?;
            }
            // A commit moves no group backwards.
            Ok(stands.max(Some(offset)))
        };
        let committed: Result<Option<u64>> = committing.await;
        *left = committed.as_ref().ok().copied().flatten();
        if committed.as_ref().is_err_and(|error| error.kind() == ErrorKind::Fenced) {
            self.fence(group, queue);
        }
        committed.map(drop)
    }

    /// Where a group stands, for a consumer that is about to continue there.
    pub(crate) async fn committed(
        &self,
        agent: &Agent,
        group: &str,
        queue: &Queue,
    ) -> Result<Option<u64>> {
        let access = self.group(agent, group);
        let Some(commits) = self.resets.commits(group, queue) else {
            return access.committed(queue).await;
        };
        if let Some(waiting) = commits.replace_waiting(None) {
            self.commit_unless_moved(&commits, agent, (group, queue), waiting).await?;
        }
        let mut left = commits.left.lock().await;
        *left = access.committed(queue).await?;
        Ok(*left)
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
    pub(crate) async fn begin(&self, agent: &Agent, group: &str, queue: &Queue, offset: u64) {
        let is_beginning = {
            let mut beginning = self.beginning();
            !beginning.is_empty() && beginning.remove(&(group.to_owned(), queue.clone()))
        };
        if is_beginning && let Err(error) = self.commit(agent, group, queue, offset).await {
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

    /// Whether a new group reads a queue from its first message, as with RocketMQ: the queue has it,
    /// and not many others.
    pub(crate) async fn is_young(&self, queue: &Queue) -> Result<bool> {
        Ok(self.admin.find_offset(queue, SeekTo::First).await? == 0
            && self.admin.find_offset(queue, SeekTo::Last).await?
                <= self.config.young_queue_messages)
    }
}
