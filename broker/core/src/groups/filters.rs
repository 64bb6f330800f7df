//! Keeps the messages that one filter of a group rejects for the group's other filters.
//!
//! Members and the consumers of gateways commit past what they skip. So while a wider filter counts
//! (`state/group_filters.rs`), the shard makes the skipped messages gaps of their commits.
//!
//! Invariants:
//! - promise: at-least-once. The committed offset does not pass a message that was skipped while a
//!   wider filter counted, until a reader has got the message or that filter has ended;
//! - a reader never waits for another filter. When skipped messages reach their limit, only its commits do.

use crate::context::ShardContext;
use crate::groups::commit::fence_owner;
use crate::groups::gaps::CommittedGaps;
use crate::interface::{Action, Outbox};
use crate::peer::{GroupMemberId, QueueId};
use crate::selection::FilterSelection;
use crate::state::group_filters::GroupAndTopic;
use crate::state::pop_ops::PopOpWriter;
use crate::state::records::{CommittedOffset, write_offsets};
use crate::state::skipped::{SkippedMessages, UNKNOWN_READER};
use ringmq_schema::record::RecordKind;
use std::collections::BTreeMap;

impl ShardContext {
    /// Handles [`SubscribedFilters`](crate::peer::PeerMessage::SubscribedFilters).
    pub(crate) fn set_subscribed_filters(
        &mut self,
        key: GroupAndTopic,
        filters: &[FilterSelection],
        out: &mut Outbox,
    ) {
        // A filter that has long been idle must not seem to run beside these.
        self.settle_filters(key, out);
        let now_ms = self.state.pops.now_ms(self.now);
        self.state.pops.filters.set_subscribed(key, filters, now_ms);
        self.settle_filters(key, out);
    }

    /// Ends the filters that no longer count, gives up what was kept for them, and logs the others.
    pub(crate) fn settle_filters(&mut self, key: GroupAndTopic, out: &mut Outbox) {
        if self.stopping || self.check_can_write_cleanup().is_err() {
            return;
        }
        let now_ms = self.state.pops.now_ms(self.now);
        if self.state.pops.filters.expire(key, now_ms) {
            self.report_expired_filter(key, out);
        }
        let mut ops = PopOpWriter::new(key.0, now_ms);
        self.state.pops.filters.write_changes(key, &mut ops);
        let commits = self.release_skipped(key, &mut ops);
        if !ops.is_empty() {
            self.log.append_state(RecordKind::Pop, &ops.finish(), false, self.now, out);
        }
        if !commits.is_empty() {
            self.log.append_state(
                RecordKind::Offsets,
                &write_offsets(&commits),
                false,
                self.now,
                out,
            );
        }
    }

    fn report_expired_filter(&self, (group, topic): GroupAndTopic, out: &mut Outbox) {
        let states = self.state.pops.iter_from((group, QueueId { topic, queue: 0 }));
        let states = states.take_while(|(of, id, _)| (*of, id.topic) == (group, topic));
        let left: usize = states.map(|(.., state)| state.unclaimed_count()).sum();
        let skipped = self.state.pops.skipped.of_topic((group, topic));
        let messages = left.max(skipped.map(|(_, it)| it.offsets.len()).sum());
        let registry = &self.state.registry;
        if let Some((group, topic)) = registry.group(group).zip(registry.topic(topic))
            && messages > 0
        {
            let (group, topic) = (group.name.clone(), topic.settings.name.clone());
            out.actions.push(Action::FilterExpired { group, topic, messages });
        }
    }

    /// Completes the commits that were held back for filters which have ended.
    fn release_skipped(
        &mut self,
        key: GroupAndTopic,
        ops: &mut PopOpWriter,
    ) -> Vec<CommittedOffset> {
        let is_uniform = self.state.pops.filters.count(key) < 2;
        let mut commits = Vec::new();
        for reader in Vec::from_iter(self.state.pops.skipped.of_topic(key).map(|it| it.0)) {
            let (group, queue, _) = reader;
            // Another reader may have finished the messages.
            self.state.pops.skipped.remove_before(reader, self.resume_offset(group, queue));
            let pops = &mut self.state.pops;
            let Some(skipped) = pops.skipped.take(reader) else { continue };
            if pops.filters.wider_than(key, &skipped.filter).next().is_some() {
                // If the reader's own filter has ended, the messages stay gaps for the wider one.
                if !is_uniform {
                    pops.skipped.put(reader, skipped);
                }
                continue;
            }
            self.metrics.popped_unmatched_discarded += skipped.offsets.len() as u64;
            let offset = skipped.requested_commit;
            let commit = CommittedOffset { group, queue, offset, failed_attempts: 0 };
            if self.readable_next_offset(queue).is_ok_and(|next| offset <= next)
                && offset > self.resume_offset(group, queue)
                && self.state.offsets.commit(commit, self.now.wall_ms)
            {
                self.settle_commit((group, queue), offset, None, ops);
                commits.push(commit);
            }
        }
        commits
    }

    /// Makes what the reader has skipped for other filters gaps of its commit. Returns whether all
    /// that the reader has finished is still in the commit.
    pub(super) fn keep_skipped_unfinished(
        &mut self,
        member: GroupMemberId,
        commit: &mut CommittedOffset,
        gaps: &mut Option<CommittedGaps>,
    ) -> bool {
        let CommittedOffset { group, queue, offset, failed_attempts } = *commit;
        if !self.state.pops.skipped.has_group(group) {
            return true;
        }
        if let Some(skipped) = self.state.pops.skipped.take((group, queue, member)) {
            let skipped = SkippedMessages { requested_commit: offset, ..skipped };
            self.state.pops.skipped.put((group, queue, member), skipped);
        }
        let resume_offset = self.resume_offset(group, queue);
        let requested_end =
            gaps.as_ref().map_or(offset + u64::from(failed_attempts > 0), |it| it.finished_to);
        let mut end = requested_end;
        let state = self.state.pops.get(group, queue);
        let attempts = |at| state.and_then(|it| it.message(at)).map_or(0, |it| it.attempt);
        let mut unfinished: BTreeMap<u64, u16> = BTreeMap::new();
        for ((.., reader), skipped) in self.state.pops.skipped.of_queues(group, queue..=queue) {
            if reader == member || [reader, member].contains(&UNKNOWN_READER) {
                end = end.min(skipped.overflow_from.unwrap_or(u64::MAX).max(resume_offset));
                let kept = skipped.offsets.range(resume_offset..).take_while(|at| **at < end);
                let kept = kept.filter(|at| !state.is_some_and(|it| it.is_done(**at)));
                unfinished.extend(kept.map(|at| (*at, attempts(*at))));
            }
        }
        if unfinished.is_empty() && end == requested_end {
            return true;
        }
        unfinished.extend((failed_attempts > 0).then_some((offset, failed_attempts)));
        unfinished.extend(gaps.take().into_iter().flat_map(|it| it.unfinished));
        let beyond_limit = unfinished.keys().nth(self.config.pop_unmatched.saturating_sub(1));
        end = end.min(beyond_limit.copied().unwrap_or(u64::MAX));
        let unfinished = Vec::from_iter(unfinished.into_iter().take_while(|it| it.0 < end));
        (commit.offset, commit.failed_attempts) = unfinished.first().copied().unwrap_or((end, 0));
        *gaps = (!unfinished.is_empty()).then_some(CommittedGaps { finished_to: end, unfinished });
        end == requested_end
    }

    /// Makes the readers of groups with differing filters begin again at the committed offset, because
    /// a shard that starts does not know what they have skipped.
    pub(crate) fn restart_readers_with_differing_filters(&mut self, out: &mut Outbox) {
        for (group, topic) in Vec::from_iter(self.state.pops.filters.differing(..)) {
            for queue in Vec::from_iter(self.state.offsets.queues_of(group, topic)) {
                fence_owner(self, group, queue, out);
            }
            for &slot in self.state.queues.slots_of(topic) {
                let queue = self.state.queues.at(slot);
                self.state.pops.skipped.restart_readers(group, queue.id, queue.next);
            }
        }
    }
}
