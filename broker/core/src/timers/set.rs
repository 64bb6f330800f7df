//! Takes in delayed messages.

use crate::context::Context;
use crate::peer::QueueId;
use crate::request::{Handled, Refuse, refuse};
use crate::seam::{Memory, Now, Outbox};
use crate::state::timer_key::Key;
use crate::timers::Timers;
use crate::timers::deliver::patch_timer;
use ringmq_schema::error::Status;
use ringmq_schema::record;

/// How many records of a run are delayed, and from when to when they are due.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Delays {
    plain: u32,
    delayed: u32,
    first_ms: i64,
    last_ms: i64,
    is_half: bool,
}

impl Delays {
    /// Of a half message: its delivery time has another meaning.
    pub(crate) const HALF: Delays =
        Delays { plain: 0, delayed: 0, first_ms: 0, last_ms: 0, is_half: true };

    /// Counts a record by its delivery time; 0: it is not delayed.
    pub(crate) fn take(&mut self, deliver_ms: i64) {
        if deliver_ms == 0 {
            self.plain += 1;
            return;
        }
        let is_first = self.delayed == 0;
        self.first_ms = if is_first { deliver_ms } else { self.first_ms.min(deliver_ms) };
        self.last_ms = if is_first { deliver_ms } else { self.last_ms.max(deliver_ms) };
        self.delayed += 1;
    }

    /// Whether the run is a half message.
    pub(crate) fn is_half(&self) -> bool {
        self.is_half
    }

    /// How many are not delayed.
    pub(crate) fn plain(&self) -> u32 {
        self.plain
    }

    /// How many are delayed.
    pub(crate) fn delayed(&self) -> u32 {
        self.delayed
    }

    /// Whether the run must wait for its time. It is refused if only some of its messages are
    /// delayed, or if one is delayed for too long.
    pub(crate) fn check(&self, delay_ms_max: u64, now: Now) -> Result<bool, Refuse> {
        if self.delayed == 0 {
            return Ok(false);
        }
        if self.plain > 0 {
            let text = "a batch has delayed messages and others: send them in separate batches";
            return Err(refuse(Status::BadRecord, text));
        }
        if self.first_ms < 0 {
            let text = "a delivery time is before 1970; 0 is for messages that are not delayed";
            return Err(refuse(Status::BadRecord, text));
        }
        let most_ms = i64::try_from(delay_ms_max).unwrap_or(i64::MAX);
        if self.last_ms > now.wall_ms.saturating_add(most_ms) {
            let text = format!(
                "a message is to be delivered in {} s; the limit is {} s ({} days)",
                self.last_ms.saturating_sub(now.wall_ms) / 1000,
                most_ms / 1000,
                most_ms / 86_400_000
            );
            return Err(refuse(Status::BadRecord, text));
        }
        // A run that is due goes to its queue at once.
        Ok(self.last_ms > now.wall_ms)
    }
}

impl<M: Memory> Context<M> {
    /// Refuses a run that may be due before timers that were already delivered, if too many of
    /// those are pending.
    pub(crate) fn check_timers(&self, delays: &Delays) -> Handled {
        let (marks, most) = (&self.state.marks, self.config.timers_behind);
        let is_behind = delays.first_ms < marks.fired().due_ms;
        if !is_behind || marks.behind_len() + delays.delayed as usize <= most {
            return Ok(());
        }
        let text = format!(
            "the clock of broker {} was set back, and {most} delayed messages, which is the limit, are due before the last one that was delivered",
            self.config.broker
        );
        Err(Refuse { retry_after_ms: 1000, ..refuse(Status::Busy, text) })
    }
}

impl Timers {
    /// Appends a run of delayed messages. Returns the position of the first and the end of the
    /// last.
    pub(crate) fn append_timers<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        run: &[u8],
        durable: bool,
        out: &mut Outbox<M::Block>,
    ) -> (u64, u64) {
        let now = cx.now;
        let (first, end) =
            cx.log.append(run, durable, None, now, out, |header, _, _| patch_timer(header, 0, now));
        for found in record::records(run).flatten() {
            let position = first + found.at as u64;
            let key = Key { due_ms: found.header.deliver_ms.get(), position };
            self.set_timer(cx, key, found.header.prefix.length.get());
            let (topic, queue) = (found.header.topic.get(), found.header.queue.get());
            cx.state.delayed.set(QueueId { topic, queue }, now.wall_ms);
        }
        (first, end)
    }

    /// Appends the half message of the transaction `first` as a delayed message, which commits it.
    /// Returns the end of the record.
    pub(crate) fn append_committed<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        first: u64,
        queue: QueueId,
        half: &[u8],
        due_ms: i64,
        out: &mut Outbox<M::Block>,
    ) -> u64 {
        let now = cx.now;
        let (position, end) = cx.log.append(half, true, None, now, out, |header, _, _| {
            patch_timer(header, 0, now);
            header.flags = (header.flags.get() | record::FLAG_TRANSACTION).into();
            header.producer_id = first.into();
            header.deliver_ms = due_ms.into();
        });
        self.set_timer(cx, Key { due_ms, position }, half.len() as u32);
        cx.state.delayed.set(queue, now.wall_ms);
        end
    }

    /// The record of a timer was appended.
    pub(super) fn set_timer<M: Memory>(&mut self, cx: &mut Context<M>, key: Key, bytes: u32) {
        if cx.state.marks.set(key, bytes) {
            return;
        }
        let segment = cx.log.segment_of(key.position).expect("it was appended there");
        self.sources.insert(segment.base, key, bytes);
    }
}
