//! Tracks what is written and what is durable, and decides when to sync. The parent module has the
//! invariants.

use crate::interface::{Action, BLOCK_BYTES, Now, Outbox};
use crate::log::Log;
use crate::log::unit::{OpenUnit, UnitWriteState};
use crate::position::LogPosition;
use std::ops::Range;

impl Log {
    /// Marks the units of a completed write as written.
    pub(crate) fn complete_write(&mut self, write: u64) {
        let Some(front) = self.units.front().map(|unit| unit.id) else { return };
        let Some(index) = write.checked_sub(front).map(|index| index as usize) else { return };
        let Some(first) = self.units.get(index) else { return };
        assert_eq!(first.state, UnitWriteState::Writing(write), "a write ends once");
        self.in_flight -= 1;
        self.small_in_flight -= usize::from(first.small);
        for unit in self
            .units
            .range_mut(index..)
            .take_while(|it| it.state == UnitWriteState::Writing(write))
        {
            unit.state = UnitWriteState::Written;
            unit.synced = unit.needs_durable_write;
            if !unit.synced {
                self.unsynced += 1;
                self.unsynced_bytes += unit.bytes;
            }
        }
        while let Some(unit) = self.units.get_mut(self.completed) {
            if !matches!(unit.state, UnitWriteState::Written) {
                break;
            }
            self.progress.advance_written(LogPosition(unit.end()));
            unit.block = None;
            self.completed += 1;
        }
    }

    /// Marks the units that a completed sync covered as durable.
    pub(crate) fn complete_sync(&mut self, sync: u64) {
        if self.sync != Some(sync) {
            return;
        }
        self.sync = None;
        for unit in &mut self.units {
            if unit.sync_id == Some(sync) && !unit.synced {
                unit.synced = true;
                self.unsynced -= 1;
                self.unsynced_bytes -= unit.bytes;
            }
        }
    }

    /// Advances `flushed`, and the watermark up to `replicated_end`, where the other replicas end. `visit` gets
    /// each queue slot with new records below the watermark, and the offset after them.
    pub(crate) fn advance_flushed_and_watermark(
        &mut self,
        replicated_end: LogPosition,
        mut visit: impl FnMut(u32, u64),
    ) {
        while let Some(unit) = self.units.front() {
            if !matches!(unit.state, UnitWriteState::Written) || !unit.synced {
                break;
            }
            let Some(unit) = self.units.pop_front() else { break };
            self.progress.advance_flushed(LogPosition(unit.end()));
            self.durable_units -= usize::from(unit.needs_durable_write);
            self.staging.count_flushed(unit.bytes);
            self.completed -= 1;
            self.submitted -= 1;
            self.unreplicated.push_back((unit.end(), unit.touched_queues));
        }
        let watermark = self.progress.flushed().min(replicated_end).max(self.progress.watermark());
        while let Some((_, mut touched)) =
            self.unreplicated.pop_front_if(|(end, _)| *end <= watermark.0)
        {
            for (slot, offset) in touched.drain(..) {
                visit(slot, offset);
            }
            if self.spare_touched.len() < 64 {
                self.spare_touched.push(touched);
            }
        }
        while let Some((_, snapshot)) =
            self.pending_references.pop_front_if(|(end, _)| *end <= watermark.0)
        {
            if snapshot > self.referenced_snapshot {
                self.previous_referenced =
                    std::mem::replace(&mut self.referenced_snapshot, snapshot);
            }
        }
        self.progress.advance_watermark(watermark);
    }

    /// The queues with records in the units that are not durable and end within `positions`, or at
    /// their end.
    pub(crate) fn queue_slots_of_unflushed_units(
        &self,
        positions: Range<u64>,
    ) -> impl Iterator<Item = u32> {
        let first = self.units.partition_point(|unit| unit.end() <= positions.start);
        let units = self.units.range(first..).take_while(move |unit| unit.end() <= positions.end);
        units.flat_map(|unit| unit.touched_queues.iter().map(|(slot, _)| *slot))
    }

    /// The end of the last closed unit, if it is to be durable without delay and is not yet.
    pub(crate) fn pending_durable_end(&self) -> Option<LogPosition> {
        let last = self.units.back().filter(|unit| unit.needs_durable_write)?;
        Some(LogPosition(last.end()))
    }

    /// Has the log made durable up to `end` without the delay of ASYNC messages.
    pub(crate) fn request_sync(&mut self, end: u64) {
        self.sync_target = self.sync_target.max(end);
    }

    /// Begins a sync if anything needs one: durable records that follow plain ones, a request, a stop, a
    /// full segment, or the time or bytes after which ASYNC messages must be durable.
    pub(crate) fn sync_if_due(&mut self, is_stopping: bool, now: Now, out: &mut Outbox) {
        let is_awaited = is_stopping || self.sync_target > self.flushed();
        if is_awaited {
            self.staging.await_durable(self.progress.next().0, now);
            self.submit(now, out);
        }
        if self.sync.is_some() || self.unsynced == 0 || self.failed.is_some() {
            return;
        }
        let durable_behind = self.durable_units > 0
            || self.open.as_ref().is_some_and(|open| open.needs_durable_write);
        let due = self.sync_due_us().is_some_and(|due| now.mono_us >= due)
            || self.unsynced_bytes >= self.sync_after_bytes(now);
        if !(is_awaited || durable_behind || due || self.sealed_segment_awaits_sync()) {
            return;
        }
        let sync = self.next_sync;
        self.next_sync += 1;
        let mut from = u64::MAX;
        let mut to = 0;
        for unit in &mut self.units {
            if matches!(unit.state, UnitWriteState::Written) && !unit.synced {
                unit.sync_id = Some(sync);
                from = from.min(unit.position);
                to = to.max(unit.end());
            }
        }
        self.sync = Some(sync);
        self.stats.syncs += 1;
        out.actions.push(Action::Sync { sync, from, to });
    }

    /// The age of a unit at which its sync begins. The other half of the flush deadline is left for
    /// the disk.
    pub(super) fn sync_after_us(&self) -> u64 {
        self.limits.async_flush_us / 2
    }

    fn sync_due_us(&self) -> Option<u64> {
        let oldest = self.units.front().filter(|_| self.unsynced > 0 && self.sync.is_none())?;
        Some(oldest.closed_us + self.sync_after_us())
    }

    /// Writes `flushed` into the log if no unit did so for a while (or if `force` is set). Recovery
    /// needs this flush mark to tell a torn tail from corruption. Returns whether there was
    /// anything to write.
    pub(crate) fn write_flush_mark_if_idle(
        &mut self,
        force: bool,
        now: Now,
        out: &mut Outbox,
    ) -> bool {
        if !self.needs_flush_mark() || !self.is_fully_flushed() || self.failed.is_some() {
            return false;
        }
        if !force && now.mono_us < self.last_unit_us + self.limits.idle_mark_us {
            return false;
        }
        self.write_flush_mark(now, out);
        true
    }

    /// Writes a flush mark: a unit without records.
    pub(super) fn write_flush_mark(&mut self, now: Now, out: &mut Outbox) {
        self.ensure_segment_space(BLOCK_BYTES, now, out);
        let block = self.memory.allocate(BLOCK_BYTES);
        let touched = self.spare_touched.pop().unwrap_or_default();
        let mut open = OpenUnit::new(self.progress.next().0, block, BLOCK_BYTES, touched);
        open.needs_durable_write = true;
        self.open = Some(open);
        self.close_unit(now);
        self.submit(now, out);
    }

    fn needs_flush_mark(&self) -> bool {
        self.marked_flushed < self.content_end
    }

    /// The next timer deadline of the log, in `Now::mono_us`.
    pub(crate) fn next_wake(&self) -> Option<u64> {
        if self.failed.is_some() {
            return None;
        }
        let sync = self.sync_due_us();
        let mark = (self.needs_flush_mark() && self.is_fully_flushed())
            .then(|| self.last_unit_us + self.limits.idle_mark_us);
        sync.into_iter().chain(self.write_due_us()).chain(mark).chain(self.segment_retry_us).min()
    }

    /// Stops all writing permanently.
    pub(crate) fn fail(&mut self, reason: String) {
        self.failed.get_or_insert(reason);
        self.sync = None;
    }
}
