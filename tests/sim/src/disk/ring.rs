//! The staging ring: a file in the page cache. A kill leaves it whole. After a power loss, each of its
//! sectors is of any age, or the file is gone.

use super::{CrashKind, Disk};
use crate::memory::SimBlock;
use crate::{Verdict, violation};
use ringmq_core::seam::{BLOCK_BYTES, Block as _, DiskError, Input};
use ringmq_core::{RingLayout, StagedUnit};
use std::collections::VecDeque;

#[derive(Debug, Clone)]
struct RingFile {
    layout: RingLayout,
    view: Vec<u8>,
    medium: Vec<u8>,
}

#[derive(Debug, Clone)]
enum RingReport {
    Ready(Result<(), DiskError>),
    Staged(u64, Result<u64, DiskError>),
}

/// The staging ring of a simulated disk.
#[derive(Debug, Clone, Default)]
pub(super) struct Ring {
    file: Option<RingFile>,
    is_open: bool,
    reports: VecDeque<RingReport>,
}

impl Ring {
    pub(super) fn bytes(&self) -> usize {
        self.file.as_ref().map_or(0, |file| file.view.len())
    }

    /// Whether it has these bytes for this position of the log.
    pub(super) fn holds(&self, position: u64, bytes: &[u8]) -> bool {
        let Some(RingFile { layout, view, .. }) = &self.file else { return false };
        let at = |position: u64| view[BLOCK_BYTES + (position % layout.bytes) as usize];
        bytes.iter().zip(position..).all(|(byte, position)| at(position) == *byte)
    }
}

/// How a copy to the ring goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Staging {
    /// It succeeds after this many µs.
    Takes(u64),
    /// It fails.
    Fails,
    /// It is reported and not done (only planted bugs do that).
    IsPretended,
}

fn error(reason: &str) -> DiskError {
    DiskError { operation: "the simulated ring".to_owned(), reason: reason.to_owned() }
}

impl Disk {
    /// See `Action::OpenRing`.
    pub fn open_ring(&mut self, log_id: u64, bytes: u64) {
        let needed = self.used() + 2 * bytes + self.device.watermark;
        if self.device.capacity.is_some_and(|capacity| needed > capacity) {
            return self.ring.reports.push_back(RingReport::Ready(Err(error("no space"))));
        }
        let layout = RingLayout { log_id, key: self.random.number(), bytes };
        let mut view = vec![0; layout.file_bytes() as usize];
        let header = layout.header();
        view[..header.len()].copy_from_slice(&header);
        self.ring.file = Some(RingFile { layout, medium: view.clone(), view });
        self.ring.is_open = true;
        self.ring.reports.push_back(RingReport::Ready(Ok(())));
    }

    /// See `Action::Stage`.
    pub fn stage(&mut self, unit: &StagedUnit<SimBlock>, how: Staging) -> Verdict {
        let bytes = unit.block.bytes().len() as u64;
        self.check_range("staging", unit.position, bytes)?;
        let Some(RingFile { layout, view, medium }) = &mut self.ring.file else {
            return violation("a unit is staged, and there is no ring");
        };
        self.ring.is_open &= how != Staging::Fails;
        let result = match how {
            _ if !self.ring.is_open => Err(error("Input/output error (os error 5)")),
            Staging::Takes(us) => layout
                .place(unit, |at, pieces| {
                    let part = pieces.concat();
                    let range = at as usize..at as usize + part.len();
                    // Writeback may have taken what was there before.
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
            Staging::Fails | Staging::IsPretended => Ok(0),
        };
        self.ring.reports.push_back(RingReport::Staged(unit.position + bytes, result));
        Ok(())
    }

    /// The end of the oldest of these actions that the shard was not told yet.
    pub fn ring_input<'a>(&mut self) -> Option<Input<'a, SimBlock>> {
        Some(match self.ring.reports.pop_front()? {
            RingReport::Ready(result) => Input::RingReady { result },
            RingReport::Staged(end, result) => Input::Staged { end, result },
        })
    }

    /// The file as reads see it.
    pub fn ring_file(&self) -> Option<&[u8]> {
        self.ring.file.as_ref().map(|file| &file.view[..])
    }

    /// Removes it, durably.
    pub fn remove_ring(&mut self) {
        self.ring.file = None;
    }

    /// Gets the ring of another disk.
    pub fn take_ring_of(&mut self, other: &Disk) {
        self.ring.file.clone_from(&other.ring.file);
    }

    pub(super) fn crash_ring(&mut self, kind: CrashKind) {
        self.ring.is_open = false;
        self.ring.reports.clear();
        let Some(file) = self.ring.file.as_mut().filter(|_| kind == CrashKind::PowerLoss) else {
            return;
        };
        let percent = *self.random.pick(&[0, 50, 90, 99, 100]);
        let sector = self.device.sector;
        for (old, new) in file.medium.chunks_mut(sector).zip(file.view.chunks(sector)) {
            if self.random.percent(percent) {
                old.copy_from_slice(new);
            }
        }
        file.view.clone_from(&file.medium);
        if self.random.percent(10) {
            self.remove_ring();
        }
    }
}
