//! Which units are copied to the staging ring, so that they can be acknowledged before the device has
//! them. All others are acknowledged at `written`. `ring_file` has the file's format.
//!
//! A sync begins long before the flush deadline (`async_flush_bytes`), because one large sync
//! stalls all writes for as long as it takes.
//!
//! Invariants:
//! - every unit between `written` and `staged` is in the ring, and its segment exists;
//! - space in the ring is reused, and the ring is replaced, only below `written`;
//! - a ring that may have a message is replaced when the log frees that message's space;
//! - no more is staged than the disk has lately flushed in half of `async_flush`, and nothing while
//!   a flush is overdue. So the flush deadline counts from the acknowledgement, on a slow disk too.

use crate::config::ShardConfig;
use crate::interface::{Action, BLOCK_BYTES, Now, Outbox, StagedUnit};
use crate::log::Log;
use crate::log::unit::{OpenUnit, UnitWriteState};
use crate::position::LogPosition;
use ringmq_schema::record::UNIT_HEADER_BYTES;
use std::ops::Range;

/// Backoff before a ring that failed is created again.
const RING_RETRY_US: u64 = 10_000_000;
/// A copy that takes this long has waited for the disk, and so has the whole executor.
const STALL_US: u64 = 10_000;
/// Staging then pauses for this many times as long, which bounds the share of such waits.
const STALL_FACTOR: u64 = 10;
/// The window has at least this many full units, and is flushed in as many parts.
const WINDOW_PARTS: u64 = 4;
/// Without a ring, the log is synced after this many bytes: a longer sync delays the writes that
/// acknowledgements wait for.
const UNSTAGED_SYNC_BYTES: usize = 1 << 20;
/// For this long after a wait for durability, another one is expected.
const CONTENDED_US: u64 = 1_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StagingRingState {
    Absent,
    Opening,
    Open,
}

/// Whether the staging ring accepts units, and how far they may be ahead of the flush.
#[derive(Debug)]
pub(super) struct StagingTracker {
    state: StagingRingState,
    ring_bytes: u64,
    /// Before this time, the ring is neither created nor written.
    resume_us: u64,
    /// Id of the unit after the last one that was handed to the ring.
    next_unit: u64,
    /// The file has nothing from before this position.
    oldest_position_in_ring: u64,
    /// The last staged units without a gap. Other units leave old bytes in the file.
    contiguous: Range<u64>,
    /// The file may have messages that the log has deleted.
    may_hold_deleted_data: bool,
    /// A SYNC record or a consumer waits until the log is durable up to here.
    awaited_end: u64,
    contended_until_us: u64,
    /// End of the last staged flush mark, which is written without delay.
    last_mark_end: u64,
    /// The number of the current measuring period, and the bytes flushed in it and in the one
    /// before.
    period: u64,
    period_bytes: u64,
    previous_bytes: u64,
}

impl StagingTracker {
    pub(super) fn new(config: &ShardConfig) -> StagingTracker {
        let bytes = config.staging_bytes.min(config.segment_bytes);
        StagingTracker {
            state: StagingRingState::Absent,
            ring_bytes: bytes.next_multiple_of(BLOCK_BYTES as u64),
            resume_us: 0,
            next_unit: 0,
            oldest_position_in_ring: u64::MAX,
            contiguous: 0..0,
            may_hold_deleted_data: false,
            awaited_end: 0,
            last_mark_end: 0,
            contended_until_us: 0,
            period: 0,
            period_bytes: 0,
            previous_bytes: 0,
        }
    }

    /// Records that a SYNC record or a consumer waits until the log is durable up to `end`.
    pub(super) fn await_durable(&mut self, end: u64, now: Now) {
        self.awaited_end = end;
        self.contended_until_us = now.mono_us + CONTENDED_US;
    }

    pub(super) fn is_durability_awaited(&self, position: u64) -> bool {
        position < self.awaited_end
    }

    pub(super) fn count_flushed(&mut self, bytes: usize) {
        self.period_bytes += bytes as u64;
    }

    fn begin_flush_rate_period(&mut self, period: u64) {
        if period != self.period {
            let bytes = std::mem::take(&mut self.period_bytes);
            self.previous_bytes = if period == self.period + 1 { bytes } else { 0 };
            self.period = period;
        }
    }

    fn record_staged(&mut self, unit: Range<u64>) {
        if unit.start != self.contiguous.end {
            self.contiguous.start = unit.start;
        }
        self.contiguous.end = unit.end;
        self.oldest_position_in_ring = match unit.end - self.contiguous.start >= self.ring_bytes {
            true => unit.end - self.ring_bytes,
            false => self.oldest_position_in_ring.min(unit.start),
        };
    }

    fn fail(&mut self, now: Now) {
        self.state = StagingRingState::Absent;
        self.resume_us = now.mono_us + RING_RETRY_US;
    }
}

impl Log {
    /// Whether [`Log::open_ring`] may be called.
    pub(crate) fn may_open_ring(&self, now: Now) -> bool {
        let staging = &self.staging;
        staging.state == StagingRingState::Absent
            && staging.ring_bytes > 0
            && now.mono_us >= staging.resume_us
            && self.units.get(self.completed).is_none_or(|unit| unit.id >= staging.next_unit)
            && self.segment_failure.is_none()
            && self.failed.is_none()
    }

    pub(crate) fn open_ring(&mut self, out: &mut Outbox) {
        self.staging.state = StagingRingState::Opening;
        out.actions.push(Action::OpenRing { log_id: self.log_id, bytes: self.staging.ring_bytes });
    }

    pub(crate) fn complete_ring_open(&mut self, is_open: bool, now: Now) {
        match is_open {
            true => {
                let staging = &mut self.staging;
                staging.state = StagingRingState::Open;
                staging.oldest_position_in_ring = u64::MAX;
                staging.contiguous = 0..0;
                staging.may_hold_deleted_data = false;
            }
            false => self.staging.fail(now),
        }
    }

    /// Marks the ring for replacement if it may have data of a deleted segment or a hole that ends
    /// here. An idle ring would keep those messages for ever.
    pub(crate) fn mark_ring_stale_before(&mut self, end: u64) {
        let staging = &mut self.staging;
        staging.may_hold_deleted_data |= staging.oldest_position_in_ring < end;
        if staging.may_hold_deleted_data && staging.state == StagingRingState::Open {
            staging.state = StagingRingState::Absent;
        }
    }

    /// Whether the ring must be replaced, even if nobody waits for it.
    pub(crate) fn has_stale_ring(&self) -> bool {
        self.staging.may_hold_deleted_data
    }

    /// Records that the ring has the units up to `end`. `took_us` is `None` if the copy failed.
    pub(crate) fn complete_staging(
        &mut self,
        end: u64,
        took_us: Option<u64>,
        now: Now,
        out: &mut Outbox,
    ) {
        if self.staging.state != StagingRingState::Open {
            return;
        }
        let Some(took_us) = took_us else {
            // The failed copies have overwritten nothing.
            self.staging.oldest_position_in_ring = 0;
            self.staging.fail(now);
            return self.submit(now, out);
        };
        self.progress.advance_staged(LogPosition(end));
        if took_us >= STALL_US {
            self.staging.resume_us = now.mono_us + STALL_FACTOR * took_us;
        }
    }

    /// Copies closed units to the ring, in order, up to the first that cannot be.
    pub(super) fn stage_units(&mut self, now: Now, out: &mut Outbox) {
        if self.staging.state != StagingRingState::Open {
            return;
        }
        self.staging.begin_flush_rate_period(now.mono_us / self.sync_after_us().max(1));
        for index in self.first_unstaged()..self.units.len() {
            let unit = &self.units[index];
            // SYNC records gain nothing from a copy. Flush marks and seals must not hold up what
            // follows.
            let is_sync = unit.needs_durable_write && unit.used > UNIT_HEADER_BYTES;
            if is_sync || !self.can_stage(unit.position, unit.bytes, now) {
                return;
            }
            let unit = &mut self.units[index];
            if unit.state == UnitWriteState::Closed {
                unit.is_staged = true;
                self.backlog_bytes -= unit.bytes;
                if unit.needs_durable_write {
                    self.staging.last_mark_end = unit.end();
                }
            }
            self.staging.next_unit = unit.id + 1;
            self.staging.record_staged(unit.position..unit.end());
            self.stats.staged_bytes += unit.bytes as u64;
            let block = unit.shared_block();
            out.actions.push(Action::Stage(StagedUnit {
                position: unit.position,
                block,
                unpadded_bytes: unit.used,
            }));
        }
    }

    /// Whether the ring would accept the open unit.
    pub(super) fn can_stage_open_unit(&self, open: &OpenUnit, now: Now) -> bool {
        self.staging.state == StagingRingState::Open
            && !open.needs_durable_write
            && self.first_unstaged() == self.units.len()
            && self.can_stage(open.position, open.used.next_multiple_of(BLOCK_BYTES), now)
    }

    /// Index of the first unit that neither the ring nor the device has.
    fn first_unstaged(&self) -> usize {
        let front = self.units.front().map_or(self.next_unit, |unit| unit.id);
        (self.staging.next_unit.saturating_sub(front) as usize).max(self.completed)
    }

    fn can_stage(&self, position: u64, bytes: usize, now: Now) -> bool {
        let end = position + bytes as u64;
        let keeps_up = self.units.front().is_none_or(|oldest| {
            now.mono_us < oldest.closed_us + self.limits.async_flush_us / 4 * 3
        });
        let unflushed = end - self.units.front().map_or(position, |oldest| oldest.position);
        keeps_up
            && unflushed <= self.staging_window_bytes(now)
            && end - self.first_unwritten_position().0 <= self.staging.ring_bytes
            && now.mono_us >= self.staging.resume_us
            && self.failed.is_none()
            && self.segment_of(position).is_some_and(|segment| segment.is_created)
    }

    /// How far `staged` may be ahead of `flushed`. A SYNC record waits for all of it.
    fn staging_window_bytes(&self, now: Now) -> u64 {
        let staging = &self.staging;
        let min_bytes = WINDOW_PARTS * self.limits.unit_bytes as u64;
        match now.mono_us < staging.contended_until_us {
            true => min_bytes,
            false => min_bytes.max(staging.period_bytes).max(staging.previous_bytes),
        }
    }

    /// After this many written bytes the log is synced.
    pub(super) fn sync_after_bytes(&self, now: Now) -> usize {
        let bytes = match self.staging.state {
            StagingRingState::Open => (self.staging_window_bytes(now) / WINDOW_PARTS) as usize,
            StagingRingState::Absent | StagingRingState::Opening => UNSTAGED_SYNC_BYTES,
        };
        bytes.min(self.limits.async_flush_bytes)
    }

    /// For how long the staged unit at this position waits to be batched with others.
    pub(super) fn linger_us(&self, position: u64) -> u64 {
        let staging = &self.staging;
        let is_needed = staging.is_durability_awaited(position) || position < staging.last_mark_end;
        if is_needed || staging.state != StagingRingState::Open {
            0
        } else {
            self.limits.async_flush_us / 5
        }
    }
}
