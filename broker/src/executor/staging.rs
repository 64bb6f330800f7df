//! Executes a shard's staging ring actions.
//!
//! Invariant: the copies of one event loop turn are reported together, before its responses are
//! sent.

use super::executor::Executor;
use crate::data_dir::random_id;
use ringmq_core::{DiskError, Input, Now, StagedUnit, StagingRingLayout};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

/// Results of copies to the staging ring that the shard has not received yet.
#[derive(Default)]
pub(super) struct UnreportedStagingCopies {
    /// The fields of [`Input::Staged`].
    end_and_longest_copy_us: Cell<Option<(u64, Result<u64, DiskError>)>>,
    /// A failure was logged, and no ring was created since.
    has_warned: Cell<bool>,
}

impl Executor {
    pub(super) fn open_staging_ring(self: &Rc<Self>, slot_index: usize, log_id: u64, bytes: u64) {
        // An older release would ignore the ring. The shard fails with its next write.
        if self.slots[slot_index].format_failure.get().is_some() {
            return;
        }
        let executor = Rc::clone(self);
        self.tasks.spawn(async move {
            // Yield first, because the shard's actions are still being executed.
            executor.runtime.yield_to_io().await;
            let slot = &executor.slots[slot_index];
            let result =
                match executor.state.disk_spaces.for_shard(slot.number).reserve_optional(bytes) {
                    Ok(_reservation) => {
                        slot.disk
                            .open_ring(StagingRingLayout { log_id, secret_key: random_id(), bytes })
                            .await
                    }
                    Err(error) => Err(error),
                };
            match &result {
                Ok(()) => slot.staging_progress.has_warned.set(false),
                Err(error) => executor.warn_staging_ring_failure(slot_index, error),
            }
            executor.pass_completion_to_shard(slot_index, Input::RingReady { result });
        });
    }

    pub(super) fn copy_to_staging_ring(&self, slot_index: usize, unit: &StagedUnit) {
        let slot = &self.slots[slot_index];
        let earlier = slot
            .staging_progress
            .end_and_longest_copy_us
            .take()
            .map_or(Ok(0), |(_, result)| result);
        let result = earlier.and_then(|longest_us| {
            let started = Instant::now();
            self.state.control.set_staging_copy_start(slot.number, Some(started));
            let copied = slot.disk.copy_to_staging_ring(unit);
            self.state.control.set_staging_copy_start(slot.number, None);
            copied.inspect_err(|error| self.warn_staging_ring_failure(slot_index, error))?;
            Ok(longest_us.max(started.elapsed().as_micros() as u64))
        });
        slot.staging_progress
            .end_and_longest_copy_us
            .set(Some((unit.position + unit.block.bytes().len() as u64, result)));
        self.end_of_turn_signal.set();
    }

    /// Reports the copies since the last call to the shard.
    pub(super) fn report_staged(self: &Rc<Self>, slot_index: usize, now: Now) {
        if let Some((end, result)) =
            self.slots[slot_index].staging_progress.end_and_longest_copy_us.take()
        {
            self.drive_shard(slot_index, now, Input::Staged { end, result });
        }
    }

    fn warn_staging_ring_failure(&self, slot_index: usize, error: &DiskError) {
        let slot = &self.slots[slot_index];
        if !slot.staging_progress.has_warned.replace(true) {
            tracing::warn!(
                shard = slot.number,
                "no staging ring: {error}. ASYNC messages wait for the device until there is one"
            );
        }
    }
}
