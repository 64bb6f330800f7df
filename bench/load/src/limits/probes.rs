//! Runs all probes of disk and loopback, in time slices.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;

use super::disk::{DurableWriteProbe, SendfileProbe, SequentialWriteProbe};
use super::loopback::{CpuPlacement, RoundTripProbe, measure_stream};
use super::results::{HardwareLimits, Throughput};
use super::samples::HardwareProbeSamples;

/// Runs every probe for the duration `each`, on the disk that holds `directory`.
pub fn measure(directory: &Path, each: Duration) -> anyhow::Result<HardwareLimits> {
    let mut probes = HardwareProbes::start(directory)?;
    // Interleaved, so that a slow second of the disk does not affect only one probe.
    const ROUNDS: u32 = 4;
    for _ in 0..ROUNDS {
        probes.run_round([each / ROUNDS; PROBE_COUNT])?;
    }
    Ok(probes.finish()?.limits())
}

const PROBE_COUNT: usize = 6;

/// Each probe's share of a time slice, in percent. Durable writes get the most, because their tail
/// latency matters.
const SLICE_PERCENT: [u32; PROBE_COUNT] = [40, 15, 15, 10, 10, 10];

/// The probes of raw disk and loopback, which run in time slices interleaved with a load.
#[derive(Debug)]
pub struct HardwareProbes {
    durable_write: DurableWriteProbe,
    round_trip_two_cpus: RoundTripProbe,
    round_trip_one_cpu: RoundTripProbe,
    sequential_write: SequentialWriteProbe,
    loopback_stream: Throughput,
    /// `None` after `sendfile` has failed.
    sendfile: Option<SendfileProbe>,
}

impl HardwareProbes {
    /// Creates the files and the connections.
    pub fn start(directory: &Path) -> anyhow::Result<HardwareProbes> {
        let loopback = |ends| RoundTripProbe::start(ends).context("starting the loopback probe");
        Ok(HardwareProbes {
            durable_write: DurableWriteProbe::start(directory)?,
            round_trip_two_cpus: loopback(CpuPlacement::OnTwoCpus)?,
            round_trip_one_cpu: loopback(CpuPlacement::OnOneCpu)?,
            sequential_write: SequentialWriteProbe::start(directory)?,
            loopback_stream: Throughput::default(),
            sendfile: Some(SendfileProbe::start(directory)?),
        })
    }

    /// Runs all probes, for `duration` in total.
    pub fn measure_slice(&mut self, duration: Duration) -> anyhow::Result<()> {
        self.run_round(SLICE_PERCENT.map(|percent| duration * percent / 100))
    }

    fn run_round(&mut self, each: [Duration; PROBE_COUNT]) -> anyhow::Result<()> {
        let [durable, two_cpus, one_cpu, sequential, stream, transfer] = each;
        self.durable_write.measure(durable)?;
        self.round_trip_two_cpus.measure(two_cpus)?;
        self.round_trip_one_cpu.measure(one_cpu)?;
        self.sequential_write.measure(sequential)?;
        self.loopback_stream
            .merge(measure_stream(stream).context("measuring one stream over the loopback")?);
        if let Some(transfers) = &mut self.sendfile
            && transfers.measure(transfer).is_err()
        {
            self.sendfile = None;
        }
        Ok(())
    }

    /// The samples of all slices.
    pub fn finish(self) -> anyhow::Result<HardwareProbeSamples> {
        Ok(HardwareProbeSamples {
            durable_write: self.durable_write.finish()?,
            round_trip_two_cpus: self.round_trip_two_cpus.finish()?,
            round_trip_one_cpu: self.round_trip_one_cpu.finish()?,
            sequential_write: self.sequential_write.finish()?,
            loopback_stream: self.loopback_stream,
            sendfile: self.sendfile.map(SendfileProbe::finish),
        })
    }
}
