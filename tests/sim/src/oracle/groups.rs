//! Tracks which member was assigned which queue under which generation, and which commits were
//! accepted.
//!
//! Checks, for promise one-owner:
//! - a generation of a queue in a group belongs to one member, for ever;
//! - once a generation was assigned, no older one is assigned, and no commit under an older one is
//!   accepted;
//! - an acknowledged commit never moves back except by a reset;
//! - after a reset, no commit under a generation assigned before it is accepted.

use super::EventTime;
use crate::disk::CrashKind;
use crate::protocol::{OffsetCommit, QueueKey, ReportedOffsets};
use crate::{CheckResult, violation};
use std::collections::BTreeMap;

/// A queue in a group.
type GroupQueueKey = (u32, QueueKey);

#[derive(Debug, Default)]
struct OffsetCommitHistory {
    /// Effective commits acknowledged in this incarnation: time and offset.
    recent_times_and_offsets: Vec<(u64, u64)>,
    /// The durable committed offset. Only a reset lowers it.
    durable_offset: Option<u64>,
    /// The offset acknowledged shortly before a kill. It is durable once the log has recovered.
    offset_acked_before_kill: Option<u64>,
    /// Requested offsets that may have taken effect, each with its highest generation.
    generation_by_requested_offset: BTreeMap<u64, u32>,
    /// Resets in flight. Commits delivered before `reset_event` have no effect.
    resets_in_flight: u32,
    reset_event: u64,
    /// Highest generation assigned before the resets in flight, and before the last completed
    /// reset.
    generation_before_reset: u32,
    stale_generation: u32,
    /// Highest generation assigned or accepted, and the event in which it first appeared.
    max_generation_and_event: (u32, u64),
}

impl OffsetCommitHistory {
    fn min_committed(&self) -> Option<u64> {
        let recent = self.recent_times_and_offsets.iter().map(|(_, offset)| *offset).max();
        recent.max(self.offset_acked_before_kill).max(self.durable_offset)
    }
}

/// Checks queue ownership and committed offsets of consumer groups.
#[derive(Debug, Default)]
pub struct GroupOracle {
    owner_by_generation: BTreeMap<(GroupQueueKey, u32), u128>,
    committed: BTreeMap<GroupQueueKey, OffsetCommitHistory>,
}

impl GroupOracle {
    /// Checks and records the queue assignment that a member received.
    pub fn check_assignment(
        &mut self,
        group: u32,
        member: u128,
        queues: &[(QueueKey, u32)],
        event: u64,
    ) -> CheckResult {
        for (queue, generation) in queues {
            self.check_single_owner(group, *queue, *generation, member)?;
            let fence =
                &mut self.committed.entry((group, *queue)).or_default().max_generation_and_event;
            if *generation < fence.0 {
                return violation(format!(
                    "group {group}, queue {queue:?}: generation {generation} is told after {}",
                    fence.0
                ));
            }
            if *generation > fence.0 {
                *fence = (*generation, event);
            }
        }
        Ok(())
    }

    /// promise: one-owner
    fn check_single_owner(
        &mut self,
        group: u32,
        queue: QueueKey,
        generation: u32,
        member: u128,
    ) -> CheckResult {
        let owner = *self.owner_by_generation.entry(((group, queue), generation)).or_insert(member);
        if owner != member || generation == 0 {
            return violation(format!(
                "group {group}, queue {queue:?}, generation {generation}: members {owner:x} and {member:x}"
            ));
        }
        Ok(())
    }

    /// Records a commit request, whose offset may take effect from now on.
    pub fn record_commit_request(&mut self, group: u32, entry: &OffsetCommit) {
        let committed = self.committed.entry((group, entry.queue)).or_default();
        let generation = committed.generation_by_requested_offset.entry(entry.offset).or_default();
        *generation = entry.generation.max(*generation);
    }

    /// Checks an accepted commit that reached the shard in event `delivered`.
    pub fn check_accepted_commit(
        &mut self,
        group: u32,
        member: u128,
        entry: &OffsetCommit,
        delivered: u64,
        now: EventTime,
    ) -> CheckResult {
        let EventTime { at_us: now_us, event_number: event } = now;
        self.check_single_owner(group, entry.queue, entry.generation, member)?;
        let committed = self.committed.entry((group, entry.queue)).or_default();
        let (generation, since) = committed.max_generation_and_event;
        // promise: one-owner
        if entry.generation < generation && since < delivered {
            return violation(format!(
                "group {group}, queue {:?}: a commit under generation {} counts after {generation} was told",
                entry.queue, entry.generation
            ));
        }
        if entry.generation > generation {
            committed.max_generation_and_event = (entry.generation, event);
        }
        if entry.generation <= committed.stale_generation && delivered > committed.reset_event {
            return violation(format!(
                "group {group}, queue {:?}: a commit under generation {} counts after a reset when {} was told",
                entry.queue, entry.generation, committed.stale_generation
            ));
        }
        if committed.resets_in_flight == 0 && delivered > committed.reset_event {
            committed.recent_times_and_offsets.push((now_us, entry.offset));
        }
        Ok(())
    }

    /// Records a reset request. From now on both the old and the new offset are valid.
    pub fn record_reset_request(&mut self, group: u32, entry: &OffsetCommit) {
        let committed = self.committed.entry((group, entry.queue)).or_default();
        committed.generation_by_requested_offset.insert(entry.offset, u32::MAX);
        if committed.resets_in_flight == 0 {
            committed.generation_before_reset = committed.max_generation_and_event.0;
        }
        committed.resets_in_flight += 1;
        committed.durable_offset = committed.durable_offset.map(|floor| floor.min(entry.offset));
        committed.offset_acked_before_kill =
            committed.offset_acked_before_kill.map(|killed| killed.min(entry.offset));
        for (_, offset) in &mut committed.recent_times_and_offsets {
            *offset = entry.offset.min(*offset);
        }
    }

    /// Records the response to a reset; `succeeded` means that it succeeded.
    pub fn record_reset_response(
        &mut self,
        group: u32,
        entry: &OffsetCommit,
        succeeded: bool,
        event: u64,
    ) {
        let committed = self.committed.entry((group, entry.queue)).or_default();
        committed.resets_in_flight = committed.resets_in_flight.saturating_sub(1);
        committed.reset_event = event;
        if succeeded {
            let stale = committed.generation_before_reset.max(committed.stale_generation);
            committed.stale_generation = stale;
            committed.generation_by_requested_offset.retain(|_, generation| *generation > stale);
        }
    }

    /// Groups that have committed something.
    pub fn group_ids(&self) -> Vec<u32> {
        let mut groups: Vec<u32> = self.committed.keys().map(|(group, _)| *group).collect();
        groups.dedup();
        groups
    }

    /// The known lower bound of a group's committed offset.
    pub fn min_committed(&self, group: u32, queue: QueueKey) -> Option<u64> {
        self.committed.get(&(group, queue)).and_then(OffsetCommitHistory::min_committed)
    }

    /// Checks a reported committed offset. `floor` is its lower bound when the query arrived.
    pub fn check_committed_offset(
        &self,
        group: u32,
        reported: &ReportedOffsets,
        floor: Option<u64>,
    ) -> CheckResult {
        let Some(committed) = self.committed.get(&(group, reported.queue)) else { return Ok(()) };
        // A reset between request and response may lower the offset.
        let floor = floor.min(committed.min_committed());
        let went_back = floor.is_some_and(|floor| reported.committed < floor as i64);
        if went_back {
            return violation(format!(
                "group {group}: committed {reported:?}, where {floor:?} had been acknowledged"
            ));
        }
        if reported.committed >= 0
            && !committed.generation_by_requested_offset.contains_key(&(reported.committed as u64))
        {
            return violation(format!("group {group}: {reported:?} was never committed"));
        }
        if reported.committed > reported.max_offset as i64 {
            return violation(format!("group {group}: committed beyond the end, {reported:?}"));
        }
        Ok(())
    }

    /// Records a crash. Commits are flushed like ASYNC messages: a power loss may drop those
    /// younger than `interval_us`.
    pub fn record_crash(&mut self, kind: CrashKind, now_us: u64, interval_us: Option<u64>) {
        for committed in self.committed.values_mut() {
            committed.resets_in_flight = 0;
            let recent = std::mem::take(&mut committed.recent_times_and_offsets);
            let safe = |at: u64| interval_us.is_some_and(|interval| at + interval < now_us);
            let kept = recent.iter().filter(|(at, _)| safe(*at)).map(|(_, offset)| *offset).max();
            let all = recent.iter().map(|(_, offset)| *offset).max();
            committed.offset_acked_before_kill = match kind {
                CrashKind::Kill => committed.offset_acked_before_kill.max(all),
                CrashKind::PowerLoss => None,
            };
            committed.durable_offset = committed.durable_offset.max(kept);
        }
    }

    /// Records that every shard has recovered, which makes the recovered commits durable.
    pub fn record_recovery(&mut self) {
        for committed in self.committed.values_mut() {
            committed.durable_offset =
                committed.durable_offset.max(committed.offset_acked_before_kill.take());
        }
    }
}
