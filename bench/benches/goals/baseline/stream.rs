//! One stream over the loopback, from one side to the other.

use crate::rig::cpus::{Side, stay_on};
use anyhow::Context as _;
use ringmq_load::limits::{CHUNK_BYTES, pair, read_to_end};
use std::io::Write as _;
use std::time::{Duration, Instant};

/// Sends for `duration`. Returns bytes per second.
pub fn stream(from: Side, duration: Duration) -> anyhow::Result<f64> {
    let (mut near, far) = pair()?;
    let sink = std::thread::spawn(move || -> anyhow::Result<u64> {
        stay_on(from.other())?;
        Ok(read_to_end(far)?)
    });
    let sender = std::thread::spawn(move || -> anyhow::Result<()> {
        stay_on(from)?;
        let chunk = vec![7; CHUNK_BYTES];
        let begun = Instant::now();
        while begun.elapsed() < duration {
            near.write_all(&chunk)?;
        }
        Ok(())
    });
    let begun = Instant::now();
    sender.join().ok().context("the sender panicked")??;
    let bytes = sink.join().ok().context("the sink panicked")??;
    Ok(bytes as f64 / begun.elapsed().as_secs_f64())
}
