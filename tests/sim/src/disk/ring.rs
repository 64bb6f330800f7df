//! The staging ring: a file in the page cache. A kill leaves it intact. After a power loss, each of
//! its sectors is of any age, or the file is gone.

use super::{CrashKind, SimDisk};
use crate::{CheckResult, violation};
use ringmq_core::interface::{BLOCK_BYTES, DiskError, Input};
use ringmq_core::{StagedUnit, StagingRingLayout};
use std::collections::VecDeque;

#[derive(Debug, Clone)]
struct RingFile {
    layout: StagingRingLayout,
    visible_bytes: Vec<u8>,
    durable_bytes: Vec<u8>,
}

#[derive(Debug, Clone)]
enum RingCompletion {
    Ready(Result<(), DiskError>),
    Staged(u64, Result<u64, DiskError>),
}

/// The staging ring of a simulated disk.
#[derive(Debug, Clone, Default)]
pub(super) struct SimStagingRing {
    file: Option<RingFile>,
    is_open: bool,
    completions: VecDeque<RingCompletion>,
}

impl SimStagingRing {
    pub(super) fn bytes(&self) -> usize {
        self.file.as_ref().map_or(0, |file| file.visible_bytes.len())
    }

    /// Whether the ring has these bytes for this position of the log.
    pub(super) fn contains(&self, position: u64, bytes: &[u8]) -> bool {
        let Some(RingFile { layout, visible_bytes: view, .. }) = &self.file else { return false };
        let at = |position: u64| view[BLOCK_BYTES + (position % layout.bytes) as usize];
        bytes.iter().zip(position..).all(|(byte, position)| at(position) == *byte)
    }
}

/// The injected outcome of a copy to the staging ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StagingOutcome {
    /// The copy succeeds after this many µs.
    SucceedsAfterUs(u64),
    /// The copy fails with an I/O error.
    Fails,
    /// Success is reported, but nothing is copied (only planted bugs do that).
    FakesSuccess,
}

fn ring_error(reason: &str) -> DiskError {
    DiskError { operation: "the simulated ring".to_owned(), reason: reason.to_owned() }
}

impl SimDisk {
    /// Executes `Action::OpenRing`: creates the ring file if there is space.
    pub fn open_ring(&mut self, log_id: u64, bytes: u64) {
        let needed = self.used_bytes() + 2 * bytes + self.device.min_free_bytes;
        if self.device.capacity.is_some_and(|capacity| needed > capacity) {
            return self
                .ring
                .completions
                .push_back(RingCompletion::Ready(Err(ring_error("no space"))));
        }
        let layout = StagingRingLayout { log_id, secret_key: self.random.next_u64(), bytes };
        let mut view = vec![0; layout.file_bytes() as usize];
        let header = layout.header();
        view[..header.len()].copy_from_slice(&header);
        self.ring.file =
            Some(RingFile { layout, durable_bytes: view.clone(), visible_bytes: view });
        self.ring.is_open = true;
        self.ring.completions.push_back(RingCompletion::Ready(Ok(())));
    }

    /// Executes `Action::Stage`: copies a unit to the ring, with the given outcome.
    pub fn stage(&mut self, unit: &StagedUnit, outcome: StagingOutcome) -> CheckResult {
        let bytes = unit.block.bytes().len() as u64;
        self.check_range("staging", unit.position, bytes)?;
        let Some(RingFile { layout, visible_bytes: view, durable_bytes: medium }) =
            &mut self.ring.file
        else {
            return violation("a unit is staged, and there is no ring");
        };
        self.ring.is_open &= outcome != StagingOutcome::Fails;
        let result = match outcome {
            _ if !self.ring.is_open => Err(ring_error("Input/output error (os error 5)")),
            StagingOutcome::SucceedsAfterUs(us) => layout
                .write_unit(unit, |at, pieces| {
                    let part = pieces.concat();
                    let range = at as usize..at as usize + part.len();
                    // Writeback may have flushed the previous content.
                    for page in range.clone().step_by(BLOCK_BYTES) {
                        if self.random.percent(50) {
                            medium[page..][..BLOCK_BYTES]
                                .copy_from_slice(&view[page..][..BLOCK_BYTES]);
                        }
                    }
                    view[range].copy_from_slice(&part);
                    Ok(())
                })
                .map(|()| us),
            StagingOutcome::Fails | StagingOutcome::FakesSuccess => Ok(0),
        };
        self.ring.completions.push_back(RingCompletion::Staged(unit.position + bytes, result));
        Ok(())
    }

    /// Returns the oldest ring completion that the shard has not yet received.
    pub fn next_ring_completion<'a>(&mut self) -> Option<Input<'a>> {
        Some(match self.ring.completions.pop_front()? {
            RingCompletion::Ready(result) => Input::RingReady { result },
            RingCompletion::Staged(end, result) => Input::Staged { end, result },
        })
    }

    /// The ring file as reads see it.
    pub fn ring_file(&self) -> Option<&[u8]> {
        self.ring.file.as_ref().map(|file| &file.visible_bytes[..])
    }

    /// Removes the ring file durably.
    pub fn remove_ring(&mut self) {
        self.ring.file = None;
    }

    /// Replaces the ring file with that of another disk.
    pub fn copy_ring_from(&mut self, other: &SimDisk) {
        self.ring.file.clone_from(&other.ring.file);
    }

    pub(super) fn crash_ring(&mut self, kind: CrashKind) {
        self.ring.is_open = false;
        self.ring.completions.clear();
        let Some(file) = self.ring.file.as_mut().filter(|_| kind == CrashKind::PowerLoss) else {
            return;
        };
        let percent = *self.random.pick(&[0, 50, 90, 99, 100]);
        let sector = self.device.sector_bytes;
        for (old, new) in
            file.durable_bytes.chunks_mut(sector).zip(file.visible_bytes.chunks(sector))
        {
            if self.random.percent(percent) {
                old.copy_from_slice(new);
            }
        }
        file.visible_bytes.clone_from(&file.durable_bytes);
        if self.random.percent(10) {
            self.remove_ring();
        }
    }
}
