//! Moves the positions of held queues back when their broker has lost what was read.

use super::{FetchBuffer, FetchBufferState};
use crate::consumer::missed::{Missed, MissedCause};
use crate::consumer::queue_assignment::{AssignmentId, QueueAssignment};
use crate::consumer::queue_buffer::{ConsumePosition, QueueBuffer};
use crate::consumer::unflushed::{QueueOnBroker, UnflushedRanges};
use crate::queues::BrokerShard;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::{Arc, MutexGuard};

/// A held queue, and how far it was read.
#[derive(Debug, Clone)]
pub(in crate::consumer) struct FetchPosition {
    pub(in crate::consumer) id: AssignmentId,
    pub(in crate::consumer) place: BrokerShard,
    pub(in crate::consumer) topic_id: u32,
    pub(in crate::consumer) queue: u32,
    pub(in crate::consumer) offset: u64,
}

impl FetchBuffer {
    /// The incarnation of a broker in which the positions in its queues are valid.
    pub(in crate::consumer) fn incarnation_of(&self, broker: &str) -> Option<u64> {
        self.lock().incarnation_by_broker.get(broker).copied()
    }

    /// Returns how far each queue of a broker was read, and what of it before the flush. `None`:
    /// another task has replaced this incarnation.
    pub(in crate::consumer) fn final_positions(
        &self,
        broker: &str,
        incarnation: Option<u64>,
    ) -> Option<(Vec<FetchPosition>, UnflushedRanges)> {
        let mut state = self.lock();
        if state.incarnation_by_broker.get(broker).copied() != incarnation {
            return None;
        }
        for held in state.assigned_queues.values_mut() {
            // A response that waits to be processed could have truncated messages.
            if self.reads_unflushed && &*held.assignment.place.broker == broker {
                held.in_flight_fetch_token = None;
            }
        }
        let on_broker = state
            .assigned_queues
            .iter()
            .filter(|(_, held)| &*held.assignment.place.broker == broker);
        let read_to = |(id, held): (&AssignmentId, &QueueBuffer)| {
            let QueueAssignment { queue, place, topic_id, .. } = &held.assignment;
            FetchPosition {
                id: *id,
                place: place.clone(),
                topic_id: *topic_id,
                queue: queue.number_on_host(),
                offset: held.next_fetch_offset,
            }
        };
        let unflushed = state.unflushed_by_broker.get(broker).cloned().unwrap_or_default();
        Some((on_broker.map(read_to).collect(), unflushed))
    }

    /// Switches to a new incarnation of a broker. `end_offsets_at_start` has the end offsets of its queues at its
    /// start. Reports the messages that were read and that the broker has lost. Does nothing if
    /// `end_offsets_at_start` misses a queue, which was acquired meanwhile, or if another task has replaced the
    /// incarnation `previous_incarnation`.
    pub(in crate::consumer) fn apply_broker_incarnation(
        &self,
        broker: &Arc<str>,
        previous_incarnation: Option<u64>,
        incarnation: u64,
        end_offsets_at_start: &HashMap<AssignmentId, u64>,
        truncated: &BTreeMap<QueueOnBroker, Missed>,
    ) {
        let mut guard = self.lock();
        let state = &mut *guard;
        let on_broker = |held: &QueueBuffer| held.assignment.place.broker == *broker;
        if state.incarnation_by_broker.get(broker).copied() != previous_incarnation
            || state
                .assigned_queues
                .iter()
                .any(|(id, held)| on_broker(held) && !end_offsets_at_start.contains_key(id))
        {
            return;
        }
        state.incarnation_by_broker.insert(Arc::clone(broker), incarnation);
        state.unflushed_by_broker.remove(broker);
        let mut missed = Vec::from_iter(truncated.values().cloned());
        let mut ends = Vec::new();
        for (id, held) in state.assigned_queues.iter().filter(|(_, held)| on_broker(held)) {
            let key = (held.assignment.topic_id, held.assignment.queue.number_on_host());
            let reported = truncated.get(&key).map_or(u64::MAX, |it| it.offsets.start);
            let end = end_offsets_at_start[id].min(reported);
            if held.next_fetch_offset > end {
                ends.push((*id, end));
                let lost = end..held.next_fetch_offset.min(reported);
                missed.extend((!lost.is_empty()).then(|| held.missed(lost, MissedCause::Lost)));
            }
        }
        self.rewind_and_report(guard, ends, missed);
    }

    /// Forgets what was read from a held queue before the flush, and returns it.
    pub(in crate::consumer) fn take_unflushed_range(&self, id: AssignmentId) -> Option<Range<u64>> {
        let state = &mut *self.lock();
        let QueueAssignment { queue, place, topic_id, .. } =
            &state.assigned_queues.get(&id)?.assignment;
        let ranges = state.unflushed_by_broker.get_mut(&place.broker)?;
        Some(ranges.0.remove(&(*topic_id, queue.number_on_host()))?.offsets)
    }

    /// Reports these offsets of a held queue as truncated, and reads them again.
    pub(in crate::consumer) fn assume_truncated(&self, id: AssignmentId, offsets: Range<u64>) {
        let state = self.lock();
        let Some(held) = state.assigned_queues.get(&id) else { return };
        let ends = vec![(id, offsets.start)];
        let missed = vec![held.missed(offsets, MissedCause::Truncated)];
        self.rewind_and_report(state, ends, missed);
    }

    /// Lets each queue in `ends` continue at its offset there at the latest, after `missed` is reported.
    fn rewind_and_report(
        &self,
        mut state: MutexGuard<'_, FetchBufferState>,
        ends: Vec<(AssignmentId, u64)>,
        mut missed: Vec<Missed>,
    ) {
        let mut revoked = Vec::new();
        for (id, end) in ends {
            let Some(mut held) = state.remove_queue(id) else { continue };
            missed.extend(held.take_corrupt());
            let start = ConsumePosition::new(held.position().offset.min(end));
            // A revoked queue goes to another member, which starts at the committed offset.
            if held.revoked {
                revoked.push(held.assignment.queue);
            } else {
                let assignment = QueueAssignment { inherited: Arc::default(), ..held.assignment };
                state.add_queue(assignment, start, None, held.fetch_waker);
            }
        }
        state.reports_in_progress += 1;
        drop(state);
        self.on_missed.notify(missed);
        let mut state = self.lock();
        state.reports_in_progress -= 1;
        state.assigned_queues.values().for_each(|held| held.fetch_waker.notify_one());
        drop(state);
        revoked.iter().for_each(|queue| self.notifier.notify_revoked(queue));
        self.queues_changed.notify_waiters();
    }
}
