//! Each shard's part in the [deletion](crate::topics::deletions) of a topic or group.
//!
//! Invariants:
//! - data whose time is not known exactly counts as newer than a tombstone if it may be;
//! - clocks differ, so messages that seem only a little older than a tombstone are a conflict.

use crate::context::ShardContext;
use crate::context::deferred::DeferredStep;
use crate::context::discard::DeletionOrigin;
use crate::discard::{DiscardReason, InterShardDeletionMessage, ObjectId};
use crate::interface::Outbox;
use crate::lookup::{InternalTimeSearchPurpose, QueueTimeSearch};
use crate::peer::{PeerMessage, QueueId};
use crate::shard::Shard;
use crate::state::ShardState;
use crate::state::tombstones::{deletion_stamp, skips_trash, stamp_ms};
use crate::state::trash::TrashEntry;
use ringmq_schema::placement::HOME_SHARD;
use std::collections::BTreeMap;

impl Shard {
    pub(super) fn handle_deletion_step(
        &mut self,
        step: InterShardDeletionMessage,
        out: &mut Outbox,
    ) {
        let cx = &mut self.cx;
        match step {
            InterShardDeletionMessage::UserDeleted { is_group, name, object, user } => {
                cx.empty_trash(|it| it.belongs_to(is_group, &name), user.as_ref(), out);
                cx.expect_deletions(object, &DeletionOrigin::UserRequest(user));
            }
            InterShardDeletionMessage::ErasedByPeer { name, stamp } => {
                let until_ms = cx.surely_before_ms(stamp);
                let is_older = |it: &TrashEntry| match it.contents.reason {
                    DiscardReason::Deleted => stamp_ms(it.key.deletion_or_move_stamp) <= until_ms,
                    reason => reason != DiscardReason::Conflict,
                };
                cx.empty_trash(|it| it.belongs_to(false, &name) && is_older(it), None, out);
            }
            InterShardDeletionMessage::StopSendsAndFindNewer {
                number: deletion_id,
                objects,
                stamp,
            } => {
                let has_newer =
                    objects.iter().any(|it| has_activity_after(&cx.state, *it, stamp_ms(stamp)));
                let deleter = DeletionOrigin::PeerTombstone {
                    number: deletion_id,
                    stamp,
                    reason: DiscardReason::Deleted,
                };
                cx.expect_deletions(objects, &deleter);
                cx.report_deletion(deletion_id, has_newer, out);
            }
            InterShardDeletionMessage::TrashAll { number: deletion_id, reason } => {
                let appended = cx.log.appended();
                for (object, stamp) in cx.objects_of_peer_deletion(deletion_id) {
                    let is_doubtful = !object.is_group()
                        && has_activity_after(&cx.state, object, cx.surely_before_ms(stamp));
                    let reason = if is_doubtful { DiscardReason::Conflict } else { reason };
                    cx.expect_deletions(
                        [object],
                        &DeletionOrigin::PeerTombstone { number: deletion_id, stamp, reason },
                    );
                    cx.trash_deleted_object(object, out);
                }
                cx.report_when_durable(deletion_id, appended, out);
            }
            InterShardDeletionMessage::TrashOlder { number: deletion_id } => {
                let [(ObjectId::Topic(topic), stamp)] =
                    cx.objects_of_peer_deletion(deletion_id)[..]
                else {
                    return;
                };
                let queues = &cx.state.queues;
                let ids = queues.slots_of(topic).iter().map(|slot| queues.at(*slot).id);
                let limits = [cx.surely_before_ms(stamp), stamp_ms(stamp)];
                let times =
                    ids.flat_map(|id| limits.map(|ms| QueueTimeSearch::new(id, ms + 1))).collect();
                self.lookups.search_past_end_offsets(
                    cx,
                    InternalTimeSearchPurpose::DeletionBoundary(deletion_id),
                    times,
                    out,
                );
            }
            InterShardDeletionMessage::ResumeSends { number: deletion_id } => {
                cx.end_peer_deletion(deletion_id);
            }
            InterShardDeletionMessage::Done { number: deletion_id, has_newer } => {
                self.changes.handle_deletion_ack(cx, deletion_id, has_newer, out);
            }
        }
    }
}

impl ShardContext {
    /// The store time up to which a message is older than a deletion, whatever the clocks say.
    fn surely_before_ms(&self, stamp: u64) -> i64 {
        stamp_ms(stamp).saturating_sub_unsigned(self.config.clock_skew_ms)
    }

    /// Purges the old messages of a topic that survives a deletion. `ends` has two offsets per
    /// queue: the end of what is surely older than the deletion, and of what seems older.
    pub(super) fn purge_older_than_deletion(
        &mut self,
        deletion_id: u64,
        ends: &[(QueueId, u64)],
        out: &mut Outbox,
    ) {
        let [(ObjectId::Topic(topic), stamp)] = self.objects_of_peer_deletion(deletion_id)[..]
        else {
            return;
        };
        let appended = self.log.appended();
        if self.log.failure().is_none() {
            if self.stopping || self.check_can_write_cleanup().is_err() {
                return;
            }
            let [erasable, older] = [0, 1].map(|first| {
                let chosen = ends.iter().skip(first).step_by(2).filter(|(_, end)| *end > 0);
                BTreeMap::from_iter(chosen.map(|(id, end)| (id.queue, *end)))
            });
            if skips_trash(stamp) {
                self.purge_queues(topic, &erasable, DiscardReason::Deleted, None, out);
            }
            let (reason, event) = match erasable == older {
                true => (DiscardReason::Deleted, stamp),
                // This stamp keeps the topic's later messages out of an export of the conflict.
                false => (DiscardReason::Conflict, deletion_stamp(stamp_ms(stamp), true)),
            };
            self.purge_queues(topic, &older, reason, Some(event), out);
        }
        self.report_when_durable(deletion_id, appended, out);
    }

    /// Reports to the home shard once the records appended after `since` are durable.
    fn report_when_durable(&mut self, deletion_id: u64, since: u64, out: &mut Outbox) {
        match self.log.appended() {
            end if end == since => self.report_deletion(deletion_id, false, out),
            end => self.deferred.push(end, true, DeferredStep::TrashDurable(deletion_id)),
        }
    }

    pub(super) fn report_deletion(&mut self, deletion_id: u64, has_newer: bool, out: &mut Outbox) {
        let done = InterShardDeletionMessage::Done { number: deletion_id, has_newer };
        self.send_to_shard(HOME_SHARD, PeerMessage::Deletion(Box::new(done)), out);
    }
}

/// Whether a topic has messages that were stored after this time, or a group has consumed since.
fn has_activity_after(state: &ShardState, object: ObjectId, at_ms: i64) -> bool {
    // Snapshots do not say when a delayed message was sent, only when they were written.
    let ran_later = state.pops.logged_ms() > at_ms;
    match object {
        ObjectId::Topic(topic) => {
            let mut queues = state.queues.slots_of(topic).iter().map(|slot| state.queues.at(*slot));
            let mut halves = state.transactions.open_after(None);
            queues.any(|queue| queue.min_offset < queue.next && queue.last_store_ms > at_ms)
                || halves.any(|(_, half)| half.queue.topic == topic && half.begun_ms > at_ms)
                || state.delayed.last_sent_ms(topic).is_some_and(|ms| ms > at_ms || ran_later)
        }
        ObjectId::Group(group) => {
            // No topic has the id 0.
            let first = (group, QueueId { topic: 0, queue: 0 });
            let mut commits = state
                .offsets
                .iter_after(Some(first))
                .take_while(|(group_id, ..)| *group_id == group);
            let mut pops =
                state.pops.iter_from(first).take_while(|(group_id, ..)| *group_id == group);
            commits.any(|(.., progress)| progress.committed_ms > at_ms)
                || pops.any(|(.., pop_state)| pop_state.last_used_ms() > at_ms)
        }
    }
}
