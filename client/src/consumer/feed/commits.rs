//! The positions of a feed, and which of them are committed.

use super::{Feed, HeldId, Holding};
use crate::consumer::held::Position;
use crate::types::Queue;

/// A position to commit.
#[derive(Debug, Clone)]
pub(in crate::consumer) struct Commit {
    pub(in crate::consumer) id: HeldId,
    /// The run of the broker in which the position is valid; see `runs`.
    pub(in crate::consumer) run: u64,
    pub(in crate::consumer) holding: Holding,
    pub(in crate::consumer) at: Position,
}

impl Feed {
    /// Returns the held queues that are not revoked, with their positions, sorted.
    pub(in crate::consumer) fn positions(&self) -> Vec<(Queue, u64)> {
        let state = self.lock();
        let held = state.held.values().filter(|held| !held.revoked);
        let mut all: Vec<_> =
            held.map(|held| ((*held.holding.queue).clone(), held.position().offset)).collect();
        all.sort();
        all
    }

    /// Whether the position of a queue is committed. Also true if the queue is not held.
    pub(in crate::consumer) fn is_committed(&self, id: HeldId) -> bool {
        self.lock().held.get(&id).is_none_or(|held| held.committed == Some(held.position()))
    }

    /// Whether a revoked queue has a position that is not committed.
    pub(in crate::consumer) fn has_uncommitted_revoked(&self) -> bool {
        let state = self.lock();
        state.held.values().any(|held| held.revoked && held.committed != Some(held.position()))
    }

    /// Returns positions that differ from the committed ones, of one queue or of all.
    pub(in crate::consumer) fn to_commit(&self, only: Option<HeldId>) -> Vec<Commit> {
        let state = self.lock();
        let chosen = state.held.iter().filter(|(id, _)| only.is_none_or(|only| only == **id));
        let changed = chosen.filter(|(_, held)| held.committed != Some(held.position()));
        changed
            .map(|(id, held)| Commit {
                id: *id,
                run: state.runs.get(&held.holding.place.broker).copied().unwrap_or(0),
                holding: held.holding.clone(),
                at: held.position(),
            })
            .collect()
    }

    pub(in crate::consumer) fn committed(&self, id: HeldId, at: Position) {
        if let Some(held) = self.lock().held.get_mut(&id) {
            held.committed = Some(at);
        }
        // A revoked queue may wait for this.
        self.ended.notify_waiters();
    }
}
