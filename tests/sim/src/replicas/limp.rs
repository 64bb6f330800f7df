//! Disks of replicas that limp, beside all other faults, in runs of their own.

use super::{ReplicaRunSummary, ReplicaSimulation};
use crate::host::limp::{DiskLimp, LIMP_US_MAX, LimpingDisk};
use crate::{CheckResult, run_catching_panics};
use ringmq_test_support::settings::SeedSettings;

/// Like [`run`](super::run), with disks that limp.
pub fn run_limping(
    seed: u64,
    settings: SeedSettings,
    trace: bool,
) -> CheckResult<ReplicaRunSummary> {
    run_catching_panics(|| {
        let mut simulation = ReplicaSimulation::new(seed, settings, None, trace);
        simulation.limp_random = Some(DiskLimp::stream(seed));
        simulation.run()
    })
}

impl ReplicaSimulation {
    /// May let the disk of a replica limp, at most until all faults end.
    pub(super) fn inject_limp(&mut self) {
        let Some(random) = &mut self.limp_random else { return };
        // About one fault in three seconds, however frequent the others are.
        if random.below(3_000_000) >= self.plan.fault_interval_us {
            return;
        }
        let broker = random.index(self.brokers.len());
        let limp = DiskLimp::generate(random);
        let until_us = self.plan.fault_phase_us.min(self.now_us + random.below(LIMP_US_MAX));
        self.brokers[broker].host.limp = LimpingDisk::new(limp, self.now_us..until_us);
        self.trace(|| format!("the disk of broker {broker} limps until {until_us}: {limp:?}"));
    }

    /// Whether a consumer may be told to repeat its read of intact data.
    pub(super) fn has_limping_disks(&self) -> bool {
        self.limp_random.is_some()
    }
}
