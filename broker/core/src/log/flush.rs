//! What the device has taken, what is durable, and when to sync. The parent module has the
//! invariants.

use crate::log::Log;
use crate::log::unit::{OpenUnit, State};
use crate::position::LogPosition;
use crate::seam::{Action, BLOCK_BYTES, Memory, Now, Outbox};

impl<M: Memory> Log<M> {
    /// The device took the units of a write.
    pub(crate) fn written_units(&mut self, write: u64) {
        let Some(front) = self.units.front().map(|unit| unit.id) else { return };
        let Some(index) = write.checked_sub(front).map(|index| index as usize) else { return };
        let Some(first) = self.units.get(index) else { return };
        assert_eq!(first.state, State::Writing(write), "a write ends once");
        self.in_flight -= 1;
        self.small_in_flight -= usize::from(first.small);
        for unit in self.units.range_mut(index..).take_while(|it| it.state == State::Writing(write))
        {
            unit.state = State::Written;
            unit.synced = unit.durable;
            if !unit.synced {
                self.unsynced += 1;
                self.unsynced_bytes += unit.bytes;
            }
        }
        while let Some(unit) = self.units.get_mut(self.taken) {
            if !matches!(unit.state, State::Written) {
                break;
            }
            self.ends.move_written(LogPosition(unit.end()));
            unit.block = None;
            self.taken += 1;
        }
    }

    /// A sync ended: the units that it covered are durable.
    pub(crate) fn synced(&mut self, sync: u64) {
        if self.sync != Some(sync) {
            return;
        }
        self.sync = None;
        for unit in &mut self.units {
            if unit.sync == Some(sync) && !unit.synced {
                unit.synced = true;
                self.unsynced -= 1;
                self.unsynced_bytes -= unit.bytes;
            }
        }
    }

    /// Advances `flushed`, and the watermark up to `limit`, where the other replicas end. `visit` gets
    /// each queue slot with new records below the watermark, and the offset after them.
    pub(crate) fn advance(&mut self, limit: LogPosition, mut visit: impl FnMut(u32, u64)) {
        while let Some(unit) = self.units.front() {
            if !matches!(unit.state, State::Written) || !unit.synced {
                break;
            }
            let Some(unit) = self.units.pop_front() else { break };
            self.ends.move_flushed(LogPosition(unit.end()));
            self.durable_units -= usize::from(unit.durable);
            self.staging.count_flushed(unit.bytes);
            self.taken -= 1;
            self.submitted -= 1;
            self.hidden.push_back((unit.end(), unit.touched));
        }
        let watermark = self.ends.flushed().min(limit).max(self.ends.watermark());
        while let Some((_, mut touched)) = self.hidden.pop_front_if(|(end, _)| *end <= watermark.0)
        {
            for (slot, offset) in touched.drain(..) {
                visit(slot, offset);
            }
            if self.spare_touched.len() < 64 {
                self.spare_touched.push(touched);
            }
        }
        while let Some((_, snapshot)) = self.naming.pop_front_if(|(end, _)| *end <= watermark.0) {
            if snapshot > self.named {
                self.named_before = std::mem::replace(&mut self.named, snapshot);
            }
        }
        self.ends.move_watermark(watermark);
    }

    /// Begins a sync if anything needs one: durable records that follow plain ones, a consumer
    /// (`wanted`), a full segment, or the time or bytes after which ASYNC messages must be durable.
    pub(crate) fn sync_if_due(&mut self, wanted: bool, now: Now, out: &mut Outbox<M::Block>) {
        if wanted {
            self.staging.await_durable(self.ends.next().0, now);
            self.submit(now, out);
        }
        if self.sync.is_some() || self.unsynced == 0 || self.failed.is_some() {
            return;
        }
        let durable_behind =
            self.durable_units > 0 || self.open.as_ref().is_some_and(|open| open.durable);
        let due = self.sync_due_us().is_some_and(|due| now.mono_us >= due)
            || self.unsynced_bytes >= self.sync_after_bytes(now);
        if !(wanted || durable_behind || due || self.seal_waits()) {
            return;
        }
        let sync = self.next_sync;
        self.next_sync += 1;
        let (mut from, mut to) = (u64::MAX, 0);
        for unit in &mut self.units {
            if matches!(unit.state, State::Written) && !unit.synced {
                unit.sync = Some(sync);
                from = from.min(unit.position);
                to = to.max(unit.end());
            }
        }
        self.sync = Some(sync);
        self.figures.syncs += 1;
        out.actions.push(Action::Sync { sync, from, to });
    }

    /// The age of a unit at which its sync begins. The other half of the promised time is the disk's.
    pub(super) fn sync_after_us(&self) -> u64 {
        self.limits.async_flush_us / 2
    }

    fn sync_due_us(&self) -> Option<u64> {
        let oldest = self.units.front().filter(|_| self.unsynced > 0 && self.sync.is_none())?;
        Some(oldest.closed_us + self.sync_after_us())
    }

    /// Writes `flushed` into the log if no unit did so for a while (with `at_once`, immediately):
    /// by it recovery tells a torn tail from damage. Returns whether there was anything to write.
    pub(crate) fn mark_if_idle(
        &mut self,
        at_once: bool,
        now: Now,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        if !self.mark_is_owed() || !self.is_quiet() || self.failed.is_some() {
            return false;
        }
        if !at_once && now.mono_us < self.last_unit_us + self.limits.idle_mark_us {
            return false;
        }
        self.write_mark(now, out);
        true
    }

    /// Writes a unit without records.
    pub(super) fn write_mark(&mut self, now: Now, out: &mut Outbox<M::Block>) {
        self.find_segment(BLOCK_BYTES, now, out);
        let block = self.memory.allocate(BLOCK_BYTES);
        let touched = self.spare_touched.pop().unwrap_or_default();
        let mut open = OpenUnit::new(self.ends.next().0, block, BLOCK_BYTES, touched);
        open.durable = true;
        self.open = Some(open);
        self.close(now);
        self.submit(now, out);
    }

    fn mark_is_owed(&self) -> bool {
        self.marked < self.content_end
    }

    /// When the next step is due by time alone, in `Now::mono_us`.
    pub(crate) fn next_wake(&self) -> Option<u64> {
        if self.failed.is_some() {
            return None;
        }
        let sync = self.sync_due_us();
        let mark = (self.mark_is_owed() && self.is_quiet())
            .then(|| self.last_unit_us + self.limits.idle_mark_us);
        sync.into_iter().chain(self.write_due_us()).chain(mark).chain(self.segment_retry_us).min()
    }

    /// Stops all writing for good.
    pub(crate) fn fail(&mut self, reason: String) {
        self.failed.get_or_insert(reason);
        self.sync = None;
    }
}
