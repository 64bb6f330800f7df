//! Faults of a disk that last for a while and then end, while its process keeps running.
//!
//! They destroy nothing, so no oracle excuses a loss for them.

use crate::disk::DiskOp;
use crate::random::SeededRng;
use std::ops::Range;

/// The longest fault. It is shorter than `disk_timeout`, which the simulated runtime lacks.
pub(crate) const LIMP_US_MAX: u64 = 10_000_000;
/// A slow disk needs this many times as long for each operation.
const SLOWDOWN: u64 = 100;
/// How often a request or an operation that must wait is tried during a fault. At the pace of a healthy
/// disk, the attempts would use up a run's events.
const RETRY_US: u64 = 10_000;

/// How a disk limps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskLimp {
    /// Every read fails.
    ReadsFail,
    /// No read completes before the fault ends.
    ReadsHang,
    /// The disk does one operation at a time, at a hundredth of its speed.
    Slow,
}

impl DiskLimp {
    /// Draws a kind of fault.
    pub(crate) fn generate(random: &mut SeededRng) -> DiskLimp {
        *random.pick(&[DiskLimp::ReadsFail, DiskLimp::ReadsHang, DiskLimp::Slow])
    }

    /// The random numbers for a seed's limping. They are a stream of their own, so the seed has the
    /// same plan with these faults as without them.
    pub(crate) fn stream(seed: u64) -> SeededRng {
        SeededRng::new(!seed)
    }
}

/// The latest fault of one disk. By default there is none.
#[derive(Debug, Default)]
pub(crate) struct LimpingDisk {
    fault: Option<(DiskLimp, Range<u64>)>,
    /// When a slow disk will have done the operations that it has.
    busy_until_us: u64,
}

impl LimpingDisk {
    /// A disk that limps during this time.
    pub(crate) fn new(limp: DiskLimp, during_us: Range<u64>) -> LimpingDisk {
        LimpingDisk { fault: Some((limp, during_us)), busy_until_us: 0 }
    }

    fn fault_at(&self, now_us: u64) -> Option<(DiskLimp, Range<u64>)> {
        self.fault.clone().filter(|(_, during_us)| during_us.contains(&now_us))
    }

    /// How long an operation takes that starts now, and takes `usual_us` on a healthy disk.
    pub(crate) fn latency_us(&mut self, op: &DiskOp, now_us: u64, usual_us: u64) -> u64 {
        let waits_until_us = match self.fault_at(now_us) {
            Some((DiskLimp::ReadsHang, during_us)) if is_read(op) => during_us.end,
            Some((DiskLimp::Slow, during_us)) => {
                self.busy_until_us = self.busy_until_us.max(now_us) + SLOWDOWN * usual_us;
                self.busy_until_us.min(during_us.end)
            }
            _ => now_us,
        };
        waits_until_us - now_us + usual_us
    }

    /// If an operation that ends now fails: for how long such operations have failed.
    pub(crate) fn failing_for_us(&self, op: &DiskOp, now_us: u64) -> Option<u64> {
        let (limp, during_us) = self.fault_at(now_us)?;
        (limp == DiskLimp::ReadsFail && is_read(op)).then(|| now_us - during_us.start)
    }

    /// Within which time to try a delayed request or operation again.
    pub(crate) fn retry_within_us(&self, now_us: u64, usual_us: u64) -> u64 {
        self.fault_at(now_us).map_or(usual_us, |_| RETRY_US)
    }
}

fn is_read(op: &DiskOp) -> bool {
    matches!(op, DiskOp::Read { .. } | DiskOp::ReadIndex { .. } | DiskOp::Transfer { .. })
}
