//! Each group's committed offset in each queue of this shard, and the member that owns the queue.
//!
//! Invariants:
//! - a committed offset never moves backwards except by a reset, or by a commit that asks for it;
//! - promise: one-owner. A commit that names a generation is accepted only if the member owns the
//!   queue under that generation. A commit without one is accepted only if nobody owns the queue,
//!   or if its sender has locked it.

use crate::peer::{GroupMemberId, QueueId, QueueOwnership};
use crate::state::records::CommittedOffset;
use ringmq_schema::placement::is_lock_holder;
use std::collections::{BTreeMap, BTreeSet};

/// The committed offset and the owner of one queue for one consumer group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ConsumerProgress {
    pub(crate) committed: Option<u64>,
    /// How often the message at the committed offset was delivered and not consumed.
    pub(crate) failed_attempts: u16,
    pub(crate) committed_ms: i64,
    /// The member that owns the queue; 0: none.
    pub(crate) owner: GroupMemberId,
    pub(crate) generation: u32,
    /// First offset that was not sent to the owner. It is not in the log: the owner's next fetch
    /// supplies it.
    pub(crate) next_fetch_offset: Option<u64>,
    /// No consumer has continued at the offset of the last reset yet. It is not in the log.
    pub(crate) is_reset_pending: bool,
    /// An owner has vanished with the messages below this offset. It is not in the log.
    pub(crate) suspect_end: u64,
    /// When the queue last went from no owner to one, by the clock of pops. It is not in the log.
    pub(crate) taken_over_ms: i64,
}

/// Committed offsets and queue owners, by group and queue.
#[derive(Debug, Default)]
pub(crate) struct ConsumerOffsets {
    entries: BTreeMap<(u32, QueueId), ConsumerProgress>,
}

impl ConsumerOffsets {
    pub(crate) fn get(&self, group: u32, queue: QueueId) -> ConsumerProgress {
        self.entries.get(&(group, queue)).copied().unwrap_or_default()
    }

    /// Whether a member, or the holder of a lock, has the queue.
    pub(crate) fn is_owned(&self, group: u32, queue: QueueId) -> bool {
        self.entries.get(&(group, queue)).is_some_and(|progress| progress.owner != 0)
    }

    /// Marks what was sent to an owner that has vanished: one of these messages may have ended its process.
    pub(crate) fn mark_suspects(&mut self, group: u32, queue: QueueId, member: GroupMemberId) {
        if let Some(progress) = self.entries.get_mut(&(group, queue))
            && progress.owner == member
        {
            progress.suspect_end =
                progress.suspect_end.max(progress.next_fetch_offset.unwrap_or(0));
        }
    }

    /// Whether `member` may fetch from and commit to the queue under `generation`.
    pub(crate) fn may_consume(
        &self,
        group: u32,
        queue: QueueId,
        member: GroupMemberId,
        generation: u32,
    ) -> bool {
        let progress = self.get(group, queue);
        if generation == 0 {
            progress.owner == 0 || progress.owner == member && is_lock_holder(member)
        } else {
            progress.owner == member && progress.generation == generation
        }
    }

    /// Whether `member` may fetch from the queue under `generation`. Records `offset` as its fetch
    /// position.
    pub(crate) fn admit_fetch(
        &mut self,
        group: u32,
        queue: QueueId,
        member: GroupMemberId,
        generation: u32,
        offset: u64,
    ) -> bool {
        let Some(progress) = self.entries.get_mut(&(group, queue)) else {
            return generation == 0;
        };
        let is_owner = progress.owner == member && progress.generation == generation;
        if is_owner || generation == 0 && (progress.owner == 0 || progress.owner == member) {
            progress.next_fetch_offset = Some(offset);
        }
        // A reader that is not a member may read everything.
        is_owner || generation == 0
    }

    /// Records that messages below `offset` are sent to a member.
    pub(crate) fn record_sent(
        &mut self,
        group: u32,
        queue: QueueId,
        member: GroupMemberId,
        offset: u64,
    ) {
        if let Some(progress) = self.entries.get_mut(&(group, queue))
            && (progress.owner == member || progress.owner == 0)
        {
            progress.next_fetch_offset = Some(offset);
        }
    }

    /// Whether the group has committed an offset in some queue of a topic.
    pub(crate) fn has_committed(&self, group: u32, topic: u32) -> bool {
        let queue = |queue| QueueId { topic, queue };
        let mut of_topic = self.entries.range((group, queue(0))..=(group, queue(u32::MAX)));
        of_topic.any(|(_, progress)| progress.committed.is_some())
    }

    /// The queues of a topic in which the group has an offset or has had an owner.
    pub(crate) fn queues_of(&self, group: u32, topic: u32) -> impl Iterator<Item = QueueId> {
        let key = |queue| (group, QueueId { topic, queue });
        self.entries.range(key(0)..=key(u32::MAX)).map(|((_, queue), _)| *queue)
    }

    /// Moves a committed offset forwards, or records another attempt at the message there. Returns
    /// `false` if that was known already.
    pub(crate) fn commit(&mut self, commit: CommittedOffset, now_ms: i64) -> bool {
        let CommittedOffset { group, queue, offset, failed_attempts: attempts } = commit;
        let progress = self.entries.entry((group, queue)).or_default();
        (progress.committed_ms, progress.is_reset_pending) = (now_ms, false);
        let known = progress.committed.map(|committed| (committed, progress.failed_attempts));
        if known.is_some_and(|known| known >= (offset, attempts)) {
            return false;
        }
        (progress.committed, progress.failed_attempts) = (Some(offset), attempts);
        true
    }

    /// Sets a committed offset, forwards or backwards.
    pub(crate) fn reset(&mut self, to: CommittedOffset, now_ms: i64) {
        let progress = self.entries.entry((to.group, to.queue)).or_default();
        (progress.committed, progress.failed_attempts) = (Some(to.offset), to.failed_attempts);
        progress.committed_ms = now_ms;
        (progress.next_fetch_offset, progress.suspect_end) = (None, 0);
    }

    /// Sets whether non-member consumers have yet to pick up an offset reset.
    pub(crate) fn set_reset_pending(&mut self, group: u32, queue: QueueId, is_pending: bool) {
        if let Some(progress) = self.entries.get_mut(&(group, queue)) {
            progress.is_reset_pending = is_pending;
        }
    }

    /// Sets offsets beyond the end of their queue back to that end, because messages stored there
    /// will be new. Returns the changed ones.
    pub(crate) fn rewind_to_queue_ends(
        &mut self,
        end: impl Fn(QueueId) -> u64,
    ) -> Vec<CommittedOffset> {
        let mut rewound = Vec::new();
        for ((group, queue), progress) in &mut self.entries {
            let end = end(*queue);
            if progress.committed.is_some_and(|committed| committed > end) {
                (progress.committed, progress.failed_attempts) = (Some(end), 0);
                rewound.push(CommittedOffset {
                    group: *group,
                    queue: *queue,
                    offset: end,
                    failed_attempts: 0,
                });
            }
        }
        rewound
    }

    /// Sets the owner if the generation is newer than the known one.
    pub(crate) fn set_owner_if_newer(&mut self, owner: &QueueOwnership) -> bool {
        let progress = self.entries.entry((owner.group, owner.queue)).or_default();
        if owner.generation <= progress.generation {
            return false;
        }
        progress.owner = owner.member;
        progress.generation = owner.generation;
        progress.next_fetch_offset = None;
        true
    }

    /// Records when an owner has taken the queue from consumers that own none.
    pub(crate) fn mark_taken_over(&mut self, group: u32, queue: QueueId, at_ms: i64) {
        self.entries.entry((group, queue)).or_default().taken_over_ms = at_ms;
    }

    /// Restores an entry from a snapshot.
    pub(crate) fn restore(&mut self, group: u32, queue: QueueId, progress: ConsumerProgress) {
        self.entries.insert((group, queue), progress);
    }

    /// All entries after this group and queue, in order.
    pub(crate) fn iter_after(
        &self,
        last: Option<(u32, QueueId)>,
    ) -> impl Iterator<Item = (u32, QueueId, &ConsumerProgress)> {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = last.map_or(Unbounded, Excluded);
        self.entries.range((from, Unbounded)).map(|((group, queue), p)| (*group, *queue, p))
    }

    /// The first group and queue with an entry, at or after `first`.
    pub(crate) fn first_key_from(&self, first: (u32, QueueId)) -> Option<(u32, QueueId)> {
        self.entries.range(first..).next().map(|(key, _)| *key)
    }

    /// Owners of all queues that ever had one.
    pub(crate) fn owners(&self) -> impl Iterator<Item = QueueOwnership> + '_ {
        self.entries.iter().filter(|(_, progress)| progress.generation > 0).map(
            |(&(group, queue), progress)| QueueOwnership {
                group,
                queue,
                member: progress.owner,
                generation: progress.generation,
            },
        )
    }

    /// Removes the matching entries that have no owner. An owner keeps its entry: without the
    /// generation, it would be fenced and never be reassigned.
    pub(crate) fn forget_unowned(&mut self, should_remove: impl Fn(u32, QueueId) -> bool) {
        self.entries.retain(|(group, queue), progress| {
            progress.owner != 0 || !should_remove(*group, *queue)
        });
    }

    pub(crate) fn forget_queues(&mut self, gone: &BTreeSet<QueueId>) {
        self.entries.retain(|(_, queue), _| !gone.contains(queue));
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.entries.retain(|(_, queue), _| queue.topic != topic);
    }

    pub(crate) fn forget_group(&mut self, group: u32) {
        self.entries.retain(|(id, _), _| *id != group);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUE: QueueId = QueueId { topic: 1, queue: 0 };

    #[test]
    fn one_owner_commits_and_offsets_only_grow() {
        let mut offsets = ConsumerOffsets::default();
        assert!(offsets.may_consume(1, QUEUE, 7, 0), "nobody owns it");
        let owner = QueueOwnership { group: 1, queue: QUEUE, member: 7, generation: 3 };
        assert!(offsets.set_owner_if_newer(&owner));
        assert!(!offsets.set_owner_if_newer(&owner), "the same generation once");
        assert!(offsets.may_consume(1, QUEUE, 7, 3));
        for (member, generation) in [(7, 2), (7, 4), (8, 3), (7, 0), (0, 0)] {
            assert!(!offsets.may_consume(1, QUEUE, member, generation));
        }
        let at = |offset, attempts| CommittedOffset {
            group: 1,
            queue: QUEUE,
            offset,
            failed_attempts: attempts,
        };
        assert!(offsets.commit(at(5, 0), 0));
        assert!(!offsets.commit(at(4, 0), 0) && !offsets.commit(at(4, 9), 0));
        assert_eq!(offsets.get(1, QUEUE).committed, Some(5));
        assert!(offsets.commit(at(5, 2), 0));
        assert!(!offsets.commit(at(5, 1), 0) && !offsets.commit(at(5, 2), 0));
        assert_eq!(offsets.get(1, QUEUE).failed_attempts, 2);
        assert!(offsets.commit(at(6, 0), 0));
        assert_eq!(offsets.get(1, QUEUE).failed_attempts, 0, "those of another message");
        offsets.reset(at(2, 0), 0);
        assert_eq!(offsets.get(1, QUEUE).committed, Some(2));
    }
}
