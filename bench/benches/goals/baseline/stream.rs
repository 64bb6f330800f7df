//! The throughput of one loopback TCP stream between the broker's CPU and the client's.

use crate::rig::cpus::{CpuRole, pin_to};
use anyhow::Context as _;
use ringmq_load::limits::{CHUNK_BYTES, read_to_end, socket_pair};
use std::io::Write as _;
use std::time::{Duration, Instant};

/// Sends for `duration`. Returns bytes per second.
pub fn loopback_bytes_per_second(sender_cpu: CpuRole, duration: Duration) -> anyhow::Result<f64> {
    let (mut sending, receiving) = socket_pair()?;
    let sink = std::thread::spawn(move || -> anyhow::Result<u64> {
        pin_to(sender_cpu.other())?;
        Ok(read_to_end(receiving)?)
    });
    let sender = std::thread::spawn(move || -> anyhow::Result<()> {
        pin_to(sender_cpu)?;
        let chunk = vec![7; CHUNK_BYTES];
        let begun = Instant::now();
        while begun.elapsed() < duration {
            sending.write_all(&chunk)?;
        }
        Ok(())
    });
    let begun = Instant::now();
    sender.join().ok().context("the sender panicked")??;
    let bytes = sink.join().ok().context("the sink panicked")??;
    Ok(bytes as f64 / begun.elapsed().as_secs_f64())
}
