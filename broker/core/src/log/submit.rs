//! Decides when units are submitted to the device: group commit, and batched writes of staged units
//! that are already acknowledged. The parent module has the invariants.

use crate::interface::{Action, Now, Outbox};
use crate::log::Log;
use crate::log::unit::UnitWriteState;

/// Maximum units per write. Linux accepts 1024 buffers.
const BATCH_UNITS_MAX: usize = 256;

impl Log {
    /// Closes and submits the units that are ready. Only a few small units are in flight at a time.
    /// A larger unit is submitted when it is long enough for the number of units in flight: the
    /// more there are, the longer it must be. So a fast device gets records at once, and one that
    /// is behind gets a few full units instead of many small ones. Meanwhile records collect in the
    /// open unit, unless the staging ring takes it.
    pub(crate) fn group_commit(&mut self, now: Now, out: &mut Outbox) {
        self.submit(now, out);
        let Some(open) = &self.open else { return };
        let is_next = self.backlog_bytes == 0 && self.in_flight < self.limits.units_in_flight;
        let may_submit = match open.used < self.limits.small_unit_bytes {
            true => self.small_in_flight < self.limits.small_units_in_flight,
            false => open.used >= self.limits.submit_threshold_bytes(self.in_flight),
        };
        if is_next && may_submit || self.can_stage_open_unit(open, now) {
            self.close_unit(now);
            self.submit(now, out);
        }
    }

    /// Stages and writes the closed units that are ready.
    pub(super) fn submit(&mut self, now: Now, out: &mut Outbox) {
        self.stage_units(now, out);
        while let Some(count) = self.next_write_unit_count(now) {
            self.submit_batch(count, out);
        }
    }

    /// How many units the next write has, if it may begin.
    fn next_write_unit_count(&self, now: Now) -> Option<usize> {
        let first = self.units.get(self.submitted)?;
        if self.failed.is_some() || self.in_flight >= self.limits.units_in_flight {
            return None;
        }
        let segment = self.segment_of(first.position).filter(|segment| segment.is_created)?;
        if !first.is_staged {
            return Some(1);
        }
        let is_due = self.unsubmitted_bytes >= self.limits.unit_bytes
            || self.backlog_bytes > 0
            || now.mono_us >= first.closed_us + self.linger_us(first.position);
        let may_submit = self.unsubmitted_bytes >= self.limits.small_unit_bytes
            || self.small_in_flight < self.limits.small_units_in_flight;
        if !(is_due && may_submit) {
            return None;
        }
        // Recovery searches `unit_bytes` for each write that can have been in flight.
        let end = segment.end().min(first.position + self.limits.unit_bytes as u64);
        let units = self.units.range(self.submitted..).take(BATCH_UNITS_MAX);
        Some(units.take_while(|unit| unit.end() <= end).count().max(1))
    }

    fn submit_batch(&mut self, count: usize, out: &mut Outbox) {
        let batch = self.submitted..self.submitted + count;
        let first = &self.units[batch.start];
        let write = first.id;
        let position = first.position;
        // One durable write is faster than a plain one and a sync.
        let durable = first.is_staged && self.staging.is_durability_awaited(position)
            || self.units.range(batch.clone()).any(|unit| unit.needs_durable_write);
        let mut bytes = 0;
        for unit in self.units.range_mut(batch.clone()) {
            assert_eq!(unit.position, position + bytes as u64, "the units of a write adjoin");
            unit.state = UnitWriteState::Writing(write);
            self.durable_units += usize::from(durable && !unit.needs_durable_write);
            unit.needs_durable_write = durable;
            bytes += unit.bytes;
            if !unit.is_staged {
                self.backlog_bytes -= unit.bytes;
            }
        }
        let is_small = bytes < self.limits.small_unit_bytes;
        self.units[batch.start].small = is_small;
        self.small_in_flight += usize::from(is_small);
        self.in_flight += 1;
        self.submitted = batch.end;
        self.unsubmitted_bytes -= bytes;
        out.actions.push(if count == 1 {
            Action::Write {
                write,
                position,
                block: self.units[batch.start].shared_block(),
                durable,
            }
        } else {
            let blocks = self.units.range(batch).map(|unit| unit.shared_block()).collect();
            Action::WriteUnits { write, position, blocks, durable }
        });
    }

    /// The deadline for writing staged units. `None` if no write can begin: a completion then comes
    /// first.
    pub(super) fn write_due_us(&self) -> Option<u64> {
        let first = self.units.get(self.submitted).filter(|unit| unit.is_staged)?;
        let may_submit = self.in_flight < self.limits.units_in_flight
            && self.small_in_flight < self.limits.small_units_in_flight;
        may_submit.then(|| first.closed_us + self.linger_us(first.position))
    }
}
