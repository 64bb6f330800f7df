//! Pop state of a shard's queues: each group's in-flight messages and their invisible times. A commit
//! with gaps is kept here too: its unfinished messages are in flight, and available at once.
//!
//! This is plain data that only [`PopOp`]s change. The shard applies them as it appends them to its
//! log, and replay applies them again. An op sets a state, so applying it twice changes nothing
//! (see `crate::state::snapshot`).
//!
//! Invariants:
//! - a message below `next` is in flight, or permanently done;
//! - in a lane (a message group of a FIFO topic) only the first message in flight is available to
//!   all: the others wait for it, or go to the consumer that has it (`crate::pop::offsets_by_ordering_key`);
//! - nonces grow, so the receipt of an earlier delivery never matches a later one;
//! - time only moves forward, also across restarts, even if the wall clock is set back: no message
//!   is redelivered early, and none stays invisible for too long.

use crate::id_base;
use crate::interface::Now;
use crate::peer::QueueId;
use crate::state::filter_cursors::PopFilterCursors;
use crate::state::group_filters::GroupFilterTable;
use crate::state::offset_maps::{BitmaskOffsetMap, OffsetsByVisibleTime};
use crate::state::pop_ops::PopOp;
use crate::state::skipped::SkippedMessageTable;
use ringmq_schema::limits::AttemptLimit;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A popped message that is not acknowledged yet: delivered, or held back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InFlightMessage {
    /// End of the invisible time, by [`PopTable::now_ms`].
    pub(crate) invisible_until_ms: i64,
    /// Nonce of the last delivery; 0: no receipt is valid, because the message was never delivered
    /// or was released.
    pub(crate) receipt_nonce: u64,
    /// Hash of its message group; 0: unordered.
    pub(crate) ordering_key_hash: u64,
    /// Number of deliveries so far.
    pub(crate) attempt: u16,
}

impl InFlightMessage {
    /// A FIFO message that waits for an earlier one of its message group.
    pub(crate) fn held_back(lane: u64) -> InFlightMessage {
        InFlightMessage {
            invisible_until_ms: i64::MIN,
            receipt_nonce: 0,
            ordering_key_hash: lane,
            attempt: 0,
        }
    }

    /// The message as it was before its last delivery. It is available at once, ahead of all
    /// expired messages, and released messages keep their relative order. Its receipt becomes
    /// invalid, so that one delivery cannot be released twice.
    pub(crate) fn to_released(self) -> InFlightMessage {
        let attempt = self.attempt.saturating_sub(1);
        InFlightMessage { attempt, ..InFlightMessage::held_back(self.ordering_key_hash) }
    }

    /// Whether the message is available to all consumers, because a filter skipped it or it was
    /// released.
    pub(crate) fn is_unclaimed(&self) -> bool {
        self.invisible_until_ms == i64::MIN && self.ordering_key_hash == 0
    }

    /// Whether its last attempt has begun, in a group with this setting.
    pub(crate) fn is_out_of_attempts(&self, setting: AttemptLimit) -> bool {
        setting.for_delivery(self.ordering_key_hash != 0).is_some_and(|limit| self.attempt >= limit)
    }
}

/// What is known of a message's latest delivery. It is not logged: without it, a message is only
/// isolated needlessly, or gets one more attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeliveryNote {
    /// The consumer has reported a failure, so the message did not end its process.
    Failed,
    /// The delivery is not among the message's attempts until its consumer says that it begins.
    Uncounted,
}

/// The pop state of one group in one queue.
#[derive(Debug, Default, Clone)]
pub(crate) struct QueuePopState {
    next: u64,
    /// Position in the log of the last new message that was delivered. It only decides which queue
    /// is served first, and is not logged.
    delivered_position: u64,
    last_used_ms: i64,
    messages: BitmaskOffsetMap<InFlightMessage>,
    /// Deliverable messages, by the time at which they become visible.
    by_visible_time: OffsetsByVisibleTime,
    /// The group's maximum deliveries of one message; 0: unknown.
    attempts_max: AttemptLimit,
    /// The messages in `by_visible_time` that were delivered `attempts_max` times.
    out_of_attempts: BTreeSet<(i64, u64)>,
    offsets_by_ordering_key: BTreeMap<u64, BTreeSet<u64>>,
    /// Number of [unclaimed](InFlightMessage::is_unclaimed) messages.
    left_for_other_filters: usize,
    filter_cursors: PopFilterCursors,
    notes: BTreeMap<u64, DeliveryNote>,
}

impl PartialEq for QueuePopState {
    /// Compares only `next` and `messages`: the indexes are derived, and replay need not reproduce
    /// the other fields.
    fn eq(&self, other: &QueuePopState) -> bool {
        self.next == other.next && self.iter_after(None).eq(other.iter_after(None))
    }
}

impl Eq for QueuePopState {}

impl QueuePopState {
    /// The first offset that was never examined.
    pub(crate) fn next_offset(&self) -> u64 {
        self.next
    }

    /// Position in the log up to which new messages were delivered; 0 if it is not known.
    pub(crate) fn delivered_position(&self) -> u64 {
        self.delivered_position
    }

    /// When the group last started or got new messages, by [`PopTable::now_ms`]. After a replay, any
    /// later record of the queue counts too.
    pub(crate) fn last_used_ms(&self) -> i64 {
        self.last_used_ms
    }

    /// Every message before this offset is done.
    pub(crate) fn first_unacked_offset(&self) -> u64 {
        self.iter_after(None).next().map_or(self.next, |(offset, _)| offset)
    }

    /// Number of messages in flight, including those that are left for other filters.
    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }

    /// Number of messages that are left for other filters.
    pub(crate) fn unclaimed_count(&self) -> usize {
        self.left_for_other_filters
    }

    /// Number of messages that members have, or had.
    pub(crate) fn claimed_count(&self) -> usize {
        self.messages.len() - self.left_for_other_filters
    }

    /// Number of messages that can be redelivered, or wait for another of their lane. Its cost
    /// grows with the messages in flight.
    pub(crate) fn visible_or_blocked_count(&self, now_ms: i64) -> usize {
        match self.has_blocked_messages() {
            true => self.messages.count(|message| message.invisible_until_ms <= now_ms),
            false => self.by_visible_time.range(..=(now_ms, u64::MAX)).count(),
        }
    }

    /// When the next message becomes visible.
    pub(crate) fn next_visible_ms(&self) -> Option<i64> {
        self.by_visible_time.first().map(|(until_ms, _)| until_ms)
    }

    /// Messages whose invisible time has expired, earliest first.
    pub(crate) fn expired(&self, now_ms: i64) -> impl Iterator<Item = (u64, InFlightMessage)> + '_ {
        let expired = self.by_visible_time.range(..=(now_ms, u64::MAX));
        expired.filter_map(|(_, offset)| Some((offset, *self.messages.get(&offset)?)))
    }

    /// Expired messages that this filter has not skipped yet.
    pub(crate) fn expired_for_filter(
        &self,
        filter: &Rc<str>,
        now_ms: i64,
    ) -> impl Iterator<Item = (u64, InFlightMessage)> + '_ {
        let found = self.filter_cursors.unexamined(filter, &self.by_visible_time, now_ms);
        found.filter_map(|(_, offset)| Some((offset, *self.messages.get(&offset)?)))
    }

    /// When the next message that this filter has not skipped becomes visible.
    pub(crate) fn next_visible_for_filter(&self, filter: &Rc<str>) -> Option<i64> {
        self.filter_cursors.next_unexamined_visible_ms(filter, &self.by_visible_time)
    }

    /// Expired messages that have no delivery attempts left.
    pub(crate) fn expired_out_of_attempts(
        &self,
        now_ms: i64,
    ) -> impl Iterator<Item = (u64, InFlightMessage)> + '_ {
        let exhausted = self.out_of_attempts.range(..=(now_ms, u64::MAX));
        exhausted.filter_map(|(_, offset)| Some((*offset, *self.messages.get(offset)?)))
    }

    /// The earliest end of invisible time among messages with no attempts left.
    fn next_exhausted_ms(&self) -> Option<i64> {
        self.out_of_attempts.first().map(|(until_ms, _)| *until_ms)
    }

    fn set_attempts_max(&mut self, attempts_max: AttemptLimit) {
        self.attempts_max = attempts_max;
        let is_exhausted =
            |offset: &u64| self.messages.get(offset).is_some_and(|f| self.is_exhausted(f));
        self.out_of_attempts =
            self.by_visible_time.range(..).filter(|(_, offset)| is_exhausted(offset)).collect();
    }

    fn is_exhausted(&self, message: &InFlightMessage) -> bool {
        self.attempts_max.max_attempts > 0 && message.is_out_of_attempts(self.attempts_max)
    }

    /// Whether a message of this lane is in flight.
    pub(crate) fn is_lane_busy(&self, lane: u64) -> bool {
        lane != 0 && self.offsets_by_ordering_key.contains_key(&lane)
    }

    /// Whether a message of this lane is in flight that comes before `offset`.
    pub(crate) fn is_lane_busy_before(&self, lane: u64, offset: u64) -> bool {
        let first = self.offsets_by_ordering_key.get(&lane).and_then(|lane| lane.first());
        first.is_some_and(|first| *first < offset)
    }

    /// The first message of a lane that is in flight, from this offset on.
    pub(crate) fn first_in_lane(&self, lane: u64, from: u64) -> Option<(u64, InFlightMessage)> {
        let offset = *self.offsets_by_ordering_key.get(&lane)?.range(from..).next()?;
        Some((offset, *self.messages.get(&offset)?))
    }

    /// Whether a message waits for another of its lane.
    pub(crate) fn has_blocked_messages(&self) -> bool {
        self.by_visible_time.len() < self.messages.len()
    }

    pub(crate) fn is_done(&self, offset: u64) -> bool {
        offset < self.next && self.messages.get(&offset).is_none()
    }

    /// The message at this offset, if it is in flight.
    pub(crate) fn message(&self, offset: u64) -> Option<InFlightMessage> {
        self.messages.get(&offset).copied()
    }

    pub(crate) fn note(&self, offset: u64) -> Option<DeliveryNote> {
        self.notes.get(&offset).copied()
    }

    /// The message that a receipt names, if the receipt is still valid.
    pub(crate) fn find_by_receipt(&self, offset: u64, nonce: u64) -> Option<InFlightMessage> {
        self.messages
            .get(&offset)
            .filter(|message| nonce != 0 && message.receipt_nonce == nonce)
            .copied()
    }

    /// Messages in flight after an offset, or all, sorted by offset.
    pub(crate) fn iter_after(
        &self,
        last: Option<u64>,
    ) -> impl Iterator<Item = (u64, InFlightMessage)> + '_ {
        let from = last.map_or(0, |last| last.saturating_add(1));
        self.messages.iter_from(from)
    }

    /// Changes the state. The log has this op, or gets it in the same step.
    pub(crate) fn apply(&mut self, op: PopOp) {
        match op {
            PopOp::StartAt { next } => {
                let QueuePopState { attempts_max, last_used_ms: used_ms, .. } = *self;
                *self = QueuePopState {
                    next,
                    attempts_max,
                    last_used_ms: used_ms,
                    ..QueuePopState::default()
                };
            }
            PopOp::AdvanceTo { next } => self.next = self.next.max(next),
            PopOp::InFlight { offset, message } => self.insert(offset, message),
            PopOp::Done { offset } => self.remove(offset),
            PopOp::LastUsed { at_ms } => self.last_used_ms = self.last_used_ms.max(at_ms),
            // These concern the table.
            PopOp::End | PopOp::ClearFilters | PopOp::Filter { .. } => {}
        }
    }

    fn insert(&mut self, offset: u64, message: InFlightMessage) {
        if offset < self.next {
            self.remove(offset);
        }
        self.next = self.next.max(offset + 1);
        self.messages.insert(offset, message);
        self.left_for_other_filters += usize::from(message.is_unclaimed());
        if message.ordering_key_hash != 0 {
            let lane = self.offsets_by_ordering_key.entry(message.ordering_key_hash).or_default();
            let first = lane.first().copied();
            lane.insert(offset);
            match first.filter(|first| *first < offset) {
                Some(_) => return,
                None => first.map(|first| self.unschedule_offset(first)),
            };
        }
        self.schedule(offset, &message);
    }

    fn remove(&mut self, offset: u64) {
        let Some(message) = self.messages.remove(&offset) else { return };
        self.left_for_other_filters -= usize::from(message.is_unclaimed());
        if !self.notes.is_empty() {
            self.notes.remove(&offset);
        }
        self.unschedule(offset, &message);
        let Some(lane) = self.offsets_by_ordering_key.get_mut(&message.ordering_key_hash) else {
            return;
        };
        lane.remove(&offset);
        let first = lane.first().copied();
        match first {
            None => _ = self.offsets_by_ordering_key.remove(&message.ordering_key_hash),
            Some(first) => {
                if let Some(message) = self.messages.get(&first).copied() {
                    self.schedule(first, &message);
                }
            }
        }
    }

    /// Makes a message deliverable once its invisible time ends.
    fn schedule(&mut self, offset: u64, message: &InFlightMessage) {
        self.by_visible_time.insert((message.invisible_until_ms, offset));
        self.filter_cursors.mark_available((message.invisible_until_ms, offset));
        if self.is_exhausted(message) {
            self.out_of_attempts.insert((message.invisible_until_ms, offset));
        }
    }

    fn unschedule(&mut self, offset: u64, message: &InFlightMessage) {
        self.by_visible_time.remove(&(message.invisible_until_ms, offset));
        self.filter_cursors.mark_unavailable((message.invisible_until_ms, offset));
        self.out_of_attempts.remove(&(message.invisible_until_ms, offset));
    }

    fn unschedule_offset(&mut self, offset: u64) {
        if let Some(message) = self.messages.get(&offset).copied() {
            self.unschedule(offset, &message);
        }
    }
}

/// The pop state of a shard, by group and queue.
#[derive(Debug, Default)]
pub(crate) struct PopTable {
    queues: BTreeMap<(u32, QueueId), QueuePopState>,
    pub(crate) filters: GroupFilterTable,
    pub(crate) skipped: SkippedMessageTable,
    /// Each group's maximum deliveries of one message. It comes from the registry, not from pop
    /// records.
    attempts_max: BTreeMap<u32, AttemptLimit>,
    /// For each group and queue, the earliest end of invisible time among messages with no attempts
    /// left.
    dead_letter_schedule: BTreeSet<(i64, (u32, QueueId))>,
    /// Nonce of the last delivery.
    last_receipt_nonce: u64,
    in_flight: usize,
    /// Number of in-flight messages that are left for other filters.
    left_for_other_filters: usize,
    /// The latest time in the log.
    latest_logged_ms: i64,
    /// When the shard was opened, by the monotonic clock, and the time for pops at that moment.
    opened_us: u64,
    opened_ms: i64,
}

impl PopTable {
    /// Initializes the pop clock and the nonces for a new epoch.
    pub(crate) fn init_clock_and_nonces(&mut self, epoch: u32, now: Now) {
        self.opened_us = now.mono_us;
        self.opened_ms = now.wall_ms.max(self.latest_logged_ms);
        self.last_receipt_nonce = id_base::first_receipt_and_version(epoch, self.opened_ms);
        self.filters.resume(self.latest_logged_ms, self.opened_ms);
    }

    /// The time for pops, ms since epoch: it begins with the wall clock when the shard is opened,
    /// and then follows the monotonic clock.
    pub(crate) fn now_ms(&self, now: Now) -> i64 {
        self.opened_ms + ((now.mono_us - self.opened_us) / 1000) as i64
    }

    /// The latest time seen in the log.
    pub(crate) fn logged_ms(&self) -> i64 {
        self.latest_logged_ms
    }

    /// Advances the logged time to that of a record.
    pub(crate) fn observe_time(&mut self, at_ms: i64) {
        self.latest_logged_ms = self.latest_logged_ms.max(at_ms);
    }

    /// Returns the nonce of a new delivery.
    pub(crate) fn new_nonce(&mut self) -> u64 {
        self.last_receipt_nonce += 1;
        self.last_receipt_nonce
    }

    /// Number of messages that are left for other filters, of all groups and queues.
    pub(crate) fn unclaimed_count(&self) -> usize {
        self.left_for_other_filters
    }

    /// Records that an available message does not match a filter, and is left to other consumers.
    pub(crate) fn mark_skipped(
        &mut self,
        group: u32,
        queue: QueueId,
        offset: u64,
        filter: &Rc<str>,
    ) {
        let Some(state) = self.queues.get_mut(&(group, queue)) else { return };
        if let Some(message) = state.messages.get(&offset) {
            state.filter_cursors.mark_skipped(
                filter,
                (message.invisible_until_ms, offset),
                &state.by_visible_time,
            );
        }
    }

    /// Attaches a note to a message in flight, until its state changes.
    pub(crate) fn set_note(&mut self, group: u32, queue: QueueId, offset: u64, note: DeliveryNote) {
        if let Some(state) = self.queues.get_mut(&(group, queue)) {
            state.notes.insert(offset, note);
        }
    }

    /// Number of messages in flight, of all groups and queues.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(crate) fn get(&self, group: u32, queue: QueueId) -> Option<&QueuePopState> {
        self.queues.get(&(group, queue))
    }

    /// Applies an operation to a group's pop state in a queue.
    pub(crate) fn apply(&mut self, group: u32, queue: QueueId, op: PopOp) {
        match op {
            PopOp::End => {
                // This also takes its messages out of the table's counts.
                self.apply(group, queue, PopOp::StartAt { next: 0 });
                self.queues.remove(&(group, queue));
                return;
            }
            PopOp::ClearFilters => return self.filters.remove((group, queue.topic)),
            PopOp::Filter { hash, idle_after_ms } => {
                return self.filters.replay((group, queue.topic), hash, idle_after_ms);
            }
            _ => {}
        }
        let state = self.queues.entry((group, queue)).or_insert_with(|| {
            let attempts_max = self.attempts_max.get(&group).copied().unwrap_or_default();
            QueuePopState { attempts_max, ..QueuePopState::default() }
        });
        let exhausted_ms = state.next_exhausted_ms();
        (self.in_flight, self.left_for_other_filters) = (
            self.in_flight - state.len(),
            self.left_for_other_filters - state.left_for_other_filters,
        );
        state.apply(op);
        (self.in_flight, self.left_for_other_filters) = (
            self.in_flight + state.len(),
            self.left_for_other_filters + state.left_for_other_filters,
        );
        update_exhausted_index(
            &mut self.dead_letter_schedule,
            (group, queue),
            exhausted_ms,
            state.next_exhausted_ms(),
        );
    }

    /// Sets a group's maximum deliveries of one message.
    pub(crate) fn set_attempts_max(&mut self, group: u32, attempts_max: AttemptLimit) {
        if self.attempts_max.insert(group, attempts_max) == Some(attempts_max) {
            return;
        }
        let bound = |id| (group, QueueId { topic: id, queue: id });
        for (key, state) in self.queues.range_mut(bound(0)..=bound(u32::MAX)) {
            let exhausted_ms = state.next_exhausted_ms();
            state.set_attempts_max(attempts_max);
            update_exhausted_index(
                &mut self.dead_letter_schedule,
                *key,
                exhausted_ms,
                state.next_exhausted_ms(),
            );
        }
    }

    /// The earliest end of invisible time among messages with no attempts left, with its group and
    /// queue.
    pub(crate) fn next_dead_letter_due(
        &self,
        is_exempt: impl Fn(u32, QueueId) -> bool,
    ) -> Option<(i64, (u32, QueueId))> {
        self.dead_letter_schedule
            .iter()
            .find(|(_, (group, queue))| !is_exempt(*group, *queue))
            .copied()
    }

    /// Records the log position of the last new message that was delivered.
    pub(crate) fn set_delivered_position(
        &mut self,
        group: u32,
        queue: QueueId,
        position: u64,
        now: Now,
    ) {
        let now_ms = self.now_ms(now);
        if let Some(state) = self.queues.get_mut(&(group, queue)) {
            state.delivered_position = position;
            state.last_used_ms = now_ms;
        }
    }

    /// The pop states from this group and queue on, sorted.
    pub(crate) fn iter_from(
        &self,
        first: (u32, QueueId),
    ) -> impl Iterator<Item = (u32, QueueId, &QueuePopState)> {
        self.queues.range(first..).map(|((group, queue), state)| (*group, *queue, state))
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.filters.retain(|_, id| id != topic);
        self.forget_if(|_, queue| queue.topic == topic);
    }

    pub(crate) fn forget_group(&mut self, group: u32) {
        self.attempts_max.remove(&group);
        self.filters.retain(|id, _| id != group);
        self.forget_if(|id, _| id == group);
    }

    pub(super) fn forget_if(&mut self, should_remove: impl Fn(u32, QueueId) -> bool) {
        self.dead_letter_schedule.retain(|(_, (group, queue))| !should_remove(*group, *queue));
        self.skipped.forget_if(&should_remove);
        let in_flight = &mut self.in_flight;
        let unclaimed = &mut self.left_for_other_filters;
        self.queues.retain(|(group, queue), state| {
            let gone = should_remove(*group, *queue);
            *in_flight -= if gone { state.len() } else { 0 };
            *unclaimed -= if gone { state.left_for_other_filters } else { 0 };
            !gone
        });
    }
}

fn update_exhausted_index(
    index: &mut BTreeSet<(i64, (u32, QueueId))>,
    key: (u32, QueueId),
    from_ms: Option<i64>,
    to_ms: Option<i64>,
) {
    if from_ms != to_ms {
        from_ms.map(|ms| index.remove(&(ms, key)));
        index.extend(to_ms.map(|ms| (ms, key)));
    }
}

#[cfg(test)]
mod tests;
