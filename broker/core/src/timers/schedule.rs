//! Validates and appends new delayed messages.

use crate::context::ShardContext;
use crate::interface::{Now, Outbox};
use crate::peer::QueueId;
use crate::request::{RequestError, RequestResult, request_error};
use crate::state::timer_key::TimerKey;
use crate::timers::TimerScheduler;
use crate::timers::deliver::patch_timer_header;
use crate::timers::sources::NextTimer;
use ringmq_schema::error::Status;
use ringmq_schema::record;

/// How many records of a batch are delayed, and their earliest and latest due times.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BatchDelaySummary {
    immediate: u32,
    delayed: u32,
    earliest_ms: i64,
    latest_ms: i64,
    is_half: bool,
}

impl BatchDelaySummary {
    /// The value for a half message, whose delivery time field has another meaning.
    pub(crate) const HALF: BatchDelaySummary =
        BatchDelaySummary { immediate: 0, delayed: 0, earliest_ms: 0, latest_ms: 0, is_half: true };

    /// Counts a record by its delivery time; 0: it is not delayed.
    pub(crate) fn count_record(&mut self, deliver_ms: i64) {
        if deliver_ms == 0 {
            self.immediate += 1;
            return;
        }
        let is_first = self.delayed == 0;
        self.earliest_ms = if is_first { deliver_ms } else { self.earliest_ms.min(deliver_ms) };
        self.latest_ms = if is_first { deliver_ms } else { self.latest_ms.max(deliver_ms) };
        self.delayed += 1;
    }

    /// Whether the batch is a half message.
    pub(crate) fn is_half(&self) -> bool {
        self.is_half
    }

    /// Number of records without a delay.
    pub(crate) fn immediate_count(&self) -> u32 {
        self.immediate
    }

    /// Number of delayed records.
    pub(crate) fn delayed_count(&self) -> u32 {
        self.delayed
    }

    /// Whether the batch must be delayed. It is rejected if only some of its messages are delayed,
    /// or if one is delayed for too long.
    pub(crate) fn validate_and_is_delayed(
        &self,
        delay_ms_max: u64,
        now: Now,
    ) -> Result<bool, RequestError> {
        if self.delayed == 0 {
            return Ok(false);
        }
        if self.immediate > 0 {
            let text = "a batch has delayed messages and others: send them in separate batches";
            return Err(request_error(Status::BadRecord, text));
        }
        if self.earliest_ms < 0 {
            let text = "a delivery time is before 1970; 0 is for messages that are not delayed";
            return Err(request_error(Status::BadRecord, text));
        }
        let max_ms = i64::try_from(delay_ms_max).unwrap_or(i64::MAX);
        if self.latest_ms > now.wall_ms.saturating_add(max_ms) {
            let text = format!(
                "a message is to be delivered in {} s; the limit is {} s ({} days)",
                self.latest_ms.saturating_sub(now.wall_ms) / 1000,
                max_ms / 1000,
                max_ms / 86_400_000
            );
            return Err(request_error(Status::BadRecord, text));
        }
        // A batch that is due need not wait.
        Ok(self.latest_ms > now.wall_ms)
    }
}

impl ShardContext {
    /// Rejects a batch that may be due before timers that were already delivered, if too many of
    /// those are pending.
    pub(crate) fn check_straggler_limit(&self, delays: &BatchDelaySummary) -> RequestResult {
        let marks = &self.state.timer_marks;
        let max = self.config.timers_behind;
        let is_straggler = delays.earliest_ms < marks.last_fired().due_ms;
        if !is_straggler || marks.straggler_count() + delays.delayed as usize <= max {
            return Ok(());
        }
        let text = format!(
            "{max} delayed messages, which is the limit (max_timers_behind), are due before the last one that was delivered: the clock of broker {} was set back, or they wait for the source of a move",
            self.config.broker
        );
        Err(RequestError { retry_after_ms: 1000, ..request_error(Status::Busy, text) })
    }
}

impl TimerScheduler {
    /// Whether a batch that is due would overtake a pending timer, here or on the source of a move,
    /// by going to its queue at once.
    #[inline]
    pub(crate) fn would_overtake(
        &self,
        cx: &ShardContext,
        id: QueueId,
        batch: &[u8],
        delays: &BatchDelaySummary,
    ) -> bool {
        delays.delayed > 0
            && (self.next_key(cx).is_some_and(|key| key.due_ms <= delays.latest_ms)
                || self.must_park_batch(cx, id, batch))
    }

    /// A lower bound of the keys of all pending timers that are not parked.
    fn next_key(&self, cx: &ShardContext) -> Option<TimerKey> {
        let relocating = self.relocation.as_ref().and_then(|it| it.batch.keys().next());
        let straggler = cx.state.timer_marks.unparked_stragglers().next().map(|(key, _)| key);
        let head = self.sources.head().map(NextTimer::key);
        [self.prefetched.keys().next(), relocating, straggler, head].into_iter().flatten().min()
    }

    /// Appends a batch of delayed messages. Returns the position of the first and the end of the
    /// last.
    pub(crate) fn append_timers(
        &mut self,
        cx: &mut ShardContext,
        batch: &[u8],
        durable: bool,
        out: &mut Outbox,
    ) -> (u64, u64) {
        let now = cx.now;
        let (first, end) = cx.log.append(batch, durable, None, now, out, |header, _, _| {
            patch_timer_header(header, 0, now)
        });
        for found in record::records(batch).flatten() {
            let position = first + found.byte_offset as u64;
            let key = TimerKey::new(found.header.deliver_ms.get(), position);
            self.schedule_timer(cx, key, found.header.prefix.length.get());
            let topic = found.header.topic.get();
            let queue = found.header.queue.get();
            cx.state.delayed.increment(QueueId { topic, queue }, now.wall_ms, key.due_ms);
        }
        (first, end)
    }

    /// Appends the half message of a transaction as a delayed message, which commits it. Returns
    /// the end of the record.
    pub(crate) fn commit_half_as_timer(
        &mut self,
        cx: &mut ShardContext,
        transaction_id: u64,
        queue: QueueId,
        half: &[u8],
        due_ms: i64,
        out: &mut Outbox,
    ) -> u64 {
        let now = cx.now;
        let (position, end) = cx.log.append(half, true, None, now, out, |header, _, _| {
            patch_timer_header(header, 0, now);
            header.flags = (header.flags.get() | record::FLAG_TRANSACTION).into();
            header.producer_id = transaction_id.into();
            header.deliver_ms = due_ms.into();
        });
        self.schedule_timer(cx, TimerKey::new(due_ms, position), half.len() as u32);
        cx.state.delayed.increment(queue, now.wall_ms, due_ms);
        end
    }

    /// Schedules a timer whose record was just appended.
    pub(super) fn schedule_timer(&mut self, cx: &mut ShardContext, key: TimerKey, bytes: u32) {
        if cx.state.timer_marks.register_if_straggler(key, bytes) {
            return;
        }
        let segment = cx.log.segment_of(key.position).expect("it was appended there");
        self.sources.insert(segment.base, key, bytes);
    }
}
