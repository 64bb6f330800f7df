//! Everything that is measured of disk and loopback, slice by slice.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;

use super::disk::{ColdTransfers, DurableWrites, SequentialWrites};
use super::figures::{Limits, Throughput};
use super::loopback::{Ends, RoundTrips, one_stream};
use super::samples::RawSamples;

/// Measures each figure for this long. The disk is the one of `directory`.
pub fn measure(directory: &Path, each: Duration) -> anyhow::Result<Limits> {
    let mut probes = Probes::start(directory)?;
    // In turns, so that a slow second of the disk does not fall on one figure alone.
    const ROUNDS: u32 = 4;
    for _ in 0..ROUNDS {
        probes.round([each / ROUNDS; FIGURES])?;
    }
    Ok(probes.finish()?.limits())
}

/// Figures that are measured.
const FIGURES: usize = 6;

/// The share of a slice for each figure, in percent. The one whose tail matters gets most.
const SLICE_PERCENT: [u32; FIGURES] = [40, 15, 15, 10, 10, 10];

/// Raw disk and loopback, ready to be measured slice by slice beside a load.
#[derive(Debug)]
pub struct Probes {
    durable_write: DurableWrites,
    on_two_cpus: RoundTrips,
    on_one_cpu: RoundTrips,
    sequential_write: SequentialWrites,
    stream: Throughput,
    /// `None` after `sendfile` was refused.
    transfers: Option<ColdTransfers>,
}

impl Probes {
    /// Creates the files and the connections.
    pub fn start(directory: &Path) -> anyhow::Result<Probes> {
        let loopback = |ends| RoundTrips::start(ends).context("starting the loopback probe");
        Ok(Probes {
            durable_write: DurableWrites::start(directory)?,
            on_two_cpus: loopback(Ends::OnTwoCpus)?,
            on_one_cpu: loopback(Ends::OnOneCpu)?,
            sequential_write: SequentialWrites::start(directory)?,
            stream: Throughput::default(),
            transfers: Some(ColdTransfers::start(directory)?),
        })
    }

    /// One slice of all figures.
    pub fn slice(&mut self, duration: Duration) -> anyhow::Result<()> {
        self.round(SLICE_PERCENT.map(|percent| duration * percent / 100))
    }

    fn round(&mut self, each: [Duration; FIGURES]) -> anyhow::Result<()> {
        let [durable, two_cpus, one_cpu, sequential, stream, transfer] = each;
        self.durable_write.measure(durable)?;
        self.on_two_cpus.measure(two_cpus)?;
        self.on_one_cpu.measure(one_cpu)?;
        self.sequential_write.measure(sequential)?;
        self.stream.merge(one_stream(stream).context("measuring one stream over the loopback")?);
        if let Some(transfers) = &mut self.transfers
            && transfers.measure(transfer).is_err()
        {
            self.transfers = None;
        }
        Ok(())
    }

    /// The samples of all slices.
    pub fn finish(self) -> anyhow::Result<RawSamples> {
        Ok(RawSamples {
            durable_write: self.durable_write.finish()?,
            on_two_cpus: self.on_two_cpus.finish()?,
            on_one_cpu: self.on_one_cpu.finish()?,
            sequential_write: self.sequential_write.finish()?,
            stream: self.stream,
            transfers: self.transfers.map(ColdTransfers::finish),
        })
    }
}
