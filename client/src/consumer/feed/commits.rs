//! The consume positions of the assigned queues, and which of them are committed.

use super::{FetchBuffer, FetchBufferState};
use crate::consumer::progress::QueueGaps;
use crate::consumer::queue_assignment::{AssignmentId, QueueAssignment};
use crate::consumer::queue_buffer::{ConsumePosition, QueueBuffer};
use crate::error::{Error, ErrorKind, Result};
use crate::types::Queue;
use std::sync::Arc;

/// A position to commit.
#[derive(Debug, Clone)]
pub(in crate::consumer) struct OffsetCommit {
    pub(in crate::consumer) id: AssignmentId,
    /// The broker incarnation in which the position is valid; see `broker_restarts`.
    pub(in crate::consumer) incarnation: u64,
    pub(in crate::consumer) assignment: QueueAssignment,
    pub(in crate::consumer) position: ConsumePosition,
    pub(in crate::consumer) gaps: Option<Arc<QueueGaps>>,
}

/// A queue that the member lost before it had committed what the application processed.
pub(super) struct LostQueueOwnership {
    processed_to: u64,
    was_draining: bool,
}

impl FetchBufferState {
    /// Remembers what the application must learn about a queue that is no longer held.
    pub(super) fn record_lost_ownership(&mut self, held: &QueueBuffer, is_fenced: bool) {
        let QueueAssignment { queue, lease: Some(_), .. } = &held.assignment else { return };
        let processed_to = held.processed_to();
        if processed_to > held.finished_and_committed_to() {
            // A close does not fail for a queue that the member no longer owned when it began.
            let was_draining = self.stopped && !(is_fenced && held.was_revoked_before_close);
            let lost = LostQueueOwnership { processed_to, was_draining };
            self.lost_uncommitted_queues.insert(Arc::clone(queue), lost);
        } else if held.position().offset.max(held.delivered_to) < held.committed_to {
            self.queues_lost_during_replay.push(Arc::clone(queue));
        }
    }

    fn commit_of(
        &self,
        id: AssignmentId,
        held: &QueueBuffer,
        position: ConsumePosition,
    ) -> OffsetCommit {
        let incarnation = self.incarnation_by_broker.get(&held.assignment.place.broker);
        let incarnation = incarnation.copied().unwrap_or(0);
        OffsetCommit { id, incarnation, assignment: held.assignment.clone(), position, gaps: None }
    }
}

/// The gaps of a queue, if they are worth a record. A queue that advances always has some, for a moment.
fn gaps_to_commit(held: &QueueBuffer) -> Option<QueueGaps> {
    let is_stuck = held.committed.is_some_and(|it| it.offset == held.position().offset);
    let had_attempts =
        |(gaps, _): &(Arc<QueueGaps>, bool)| gaps.unfinished.iter().any(|it| it.1 > 0);
    let is_wanted = is_stuck
        || held.drain_to.is_some()
        || !held.attempts_ahead.is_empty()
        || held.committed_gaps.as_ref().is_some_and(had_attempts);
    (is_wanted && held.assignment.generation != 0).then(|| held.gaps())?
}

fn check_none_lost<'a>(lost: impl Iterator<Item = &'a Arc<Queue>>) -> Result<()> {
    let queues: Vec<String> = lost.map(ToString::to_string).collect();
    if queues.is_empty() {
        return Ok(());
    }
    let text = "the queue was revoked, and its next owner gets the uncommitted records again";
    Err(Error::new(ErrorKind::Fenced, "commit", text).on(queues.join(", ")))
}

impl FetchBuffer {
    /// Returns an error for each queue that was lost during a replay, once.
    pub(in crate::consumer) fn take_lost_replay_error(&self) -> Option<Error> {
        let queue = self.lock().queues_lost_during_replay.pop()?;
        let text = "the queue was revoked during a replay, and continues at its committed offset";
        Some(Error::new(ErrorKind::Fenced, "poll", text).on(queue.to_string()))
    }

    /// Fails if queues with uncommitted records were lost since the last call.
    pub(in crate::consumer) fn check_and_clear_lost_queues(&self) -> Result<()> {
        check_none_lost(std::mem::take(&mut self.lock().lost_uncommitted_queues).keys())
    }

    /// Fails if queues with uncommitted records were lost since the consumer began to close.
    pub(in crate::consumer) fn check_lost_while_draining(&self) -> Result<()> {
        check_none_lost(
            self.lock()
                .lost_uncommitted_queues
                .iter()
                .filter(|it| it.1.was_draining)
                .map(|it| it.0),
        )
    }

    /// Returns the held queues that are not revoked, with their positions, sorted.
    pub(in crate::consumer) fn committable_positions(&self) -> Vec<(Queue, u64)> {
        self.offsets(|held| held.position().offset)
    }

    /// Returns the held queues that are not revoked, with the next offsets to deliver, sorted.
    pub(in crate::consumer) fn next_delivery_offsets(&self) -> Vec<(Queue, u64)> {
        self.offsets(|held| held.position().offset.max(held.delivered_to))
    }

    fn offsets(&self, offset: fn(&QueueBuffer) -> u64) -> Vec<(Queue, u64)> {
        let state = self.lock();
        let held = state.assigned_queues.values().filter(|held| !held.revoked);
        let mut all: Vec<_> =
            held.map(|held| ((*held.assignment.queue).clone(), offset(held))).collect();
        all.sort();
        all
    }

    /// Whether the position of a queue is committed. Also true if the queue is not held.
    pub(in crate::consumer) fn is_committed(&self, id: AssignmentId) -> bool {
        self.lock()
            .assigned_queues
            .get(&id)
            .is_none_or(|held| held.committed == Some(held.position()))
    }

    /// Whether a revoked queue has a position that is not committed.
    pub(in crate::consumer) fn has_uncommitted_revoked(&self) -> bool {
        let state = self.lock();
        state
            .assigned_queues
            .values()
            .any(|held| held.revoked && held.committed != Some(held.position()))
    }

    /// Returns positions that differ from the committed ones, of one queue or of all.
    pub(in crate::consumer) fn uncommitted_positions(
        &self,
        only: Option<AssignmentId>,
    ) -> Vec<OffsetCommit> {
        let state = self.lock();
        let chosen =
            state.assigned_queues.iter().filter(|(id, _)| only.is_none_or(|only| only == **id));
        let changed = chosen.filter_map(|(id, held)| {
            let position = held.position();
            let gaps = gaps_to_commit(held).map(Arc::new);
            let known = held.committed_gaps.as_ref().map(|(gaps, _)| gaps);
            let is_changed =
                held.committed != Some(position) || gaps.is_some() && gaps.as_ref() != known;
            is_changed.then(|| OffsetCommit { gaps, ..state.commit_of(*id, held, position) })
        });
        changed.collect()
    }

    /// The commit of everything before an offset, if the queue is held and has delivered that far.
    pub(in crate::consumer) fn commit_before(
        &self,
        queue: &Queue,
        offset: u64,
    ) -> Option<OffsetCommit> {
        let state = self.lock();
        let mut held = state.assigned_queues.iter();
        let (id, held) = held.find(|(_, held)| *held.assignment.queue == *queue)?;
        let is_delivered = offset <= held.delivered_to.max(held.committed_to);
        is_delivered.then(|| state.commit_of(*id, held, ConsumePosition::new(offset)))
    }

    /// Replaces the commits that the application has requested without waiting for them.
    pub(in crate::consumer) fn set_pending_commits(&self, commits: &[OffsetCommit]) {
        self.lock().pending_commits = commits.iter().map(|it| (it.id, it.clone())).collect();
    }

    pub(in crate::consumer) fn pending_commits(&self) -> Vec<OffsetCommit> {
        self.lock().pending_commits.values().cloned().collect()
    }

    pub(in crate::consumer) fn mark_committed(&self, commit: &OffsetCommit, keeps_gaps: bool) {
        let OffsetCommit { id, position: at, assignment: QueueAssignment { queue, .. }, .. } =
            commit;
        let mut state = self.lock();
        if let Some(held) = state.assigned_queues.get_mut(id) {
            held.committed = Some(*at);
            held.committed_gaps = commit.gaps.clone().map(|gaps| (gaps, keeps_gaps));
            held.committed_to = held.committed_to.max(at.offset);
        }
        if state.pending_commits.get(id).is_some_and(|pending| pending.position.offset <= at.offset)
        {
            state.pending_commits.remove(id);
        }
        if state
            .lost_uncommitted_queues
            .get(queue)
            .is_some_and(|lost| lost.processed_to <= at.offset)
        {
            state.lost_uncommitted_queues.remove(queue);
        }
        drop(state);
        // A revoked queue may wait for this.
        self.queues_changed.notify_waiters();
    }
}
