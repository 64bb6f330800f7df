//! Carries out what a shard asks of its staging ring.
//!
//! Invariant: the copies of a turn are reported together, before its responses are sent.

use super::executor::Executor;
use crate::data_dir::random_id;
use crate::disk::memory::LogBlock;
use ringmq_core::{Block as _, DiskError, Input, Now, RingLayout, StagedUnit};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

/// What is yet to be reported of a shard's ring.
#[derive(Default)]
pub(super) struct RingReport {
    /// The fields of [`Input::Staged`].
    copies: Cell<Option<(u64, Result<u64, DiskError>)>>,
    /// A failure was logged, and no ring was created since.
    has_warned: Cell<bool>,
}

impl Executor {
    pub(super) fn open_ring(self: &Rc<Self>, at: usize, log_id: u64, bytes: u64) {
        // An older release would ignore the ring. The shard fails with its next write.
        if self.slots[at].format_failure.get().is_some() {
            return;
        }
        let executor = Rc::clone(self);
        self.tasks.spawn(async move {
            // The shard's actions are still being carried out.
            executor.runtime.passed().await;
            let slot = &executor.slots[at];
            let result = match executor.state.rooms.of(slot.number).promise_optional(bytes) {
                Ok(_promise) => {
                    slot.disk.open_ring(RingLayout { log_id, key: random_id(), bytes }).await
                }
                Err(error) => Err(error),
            };
            match &result {
                Ok(()) => slot.ring.has_warned.set(false),
                Err(error) => executor.warn_of_ring(at, error),
            }
            executor.complete(at, Input::RingReady { result });
        });
    }

    pub(super) fn stage(&self, at: usize, unit: &StagedUnit<LogBlock>) {
        let slot = &self.slots[at];
        let earlier = slot.ring.copies.take().map_or(Ok(0), |(_, result)| result);
        let result = earlier.and_then(|longest_us| {
            let begun = Instant::now();
            self.state.control.note_copy(slot.number, Some(begun));
            let copied = slot.disk.stage(unit);
            self.state.control.note_copy(slot.number, None);
            copied.inspect_err(|error| self.warn_of_ring(at, error))?;
            Ok(longest_us.max(begun.elapsed().as_micros() as u64))
        });
        slot.ring.copies.set(Some((unit.position + unit.block.bytes().len() as u64, result)));
        self.turn.set();
    }

    /// Tells the shard of the copies since the last call.
    pub(super) fn report_staged(self: &Rc<Self>, at: usize, now: Now) {
        if let Some((end, result)) = self.slots[at].ring.copies.take() {
            self.drive(at, now, Input::Staged { end, result });
        }
    }

    fn warn_of_ring(&self, at: usize, error: &DiskError) {
        let slot = &self.slots[at];
        if !slot.ring.has_warned.replace(true) {
            tracing::warn!(
                shard = slot.number,
                "no staging ring: {error}. ASYNC messages wait for the device until there is one"
            );
        }
    }
}
