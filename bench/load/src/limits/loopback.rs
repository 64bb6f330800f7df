//! The loopback: round trips between two threads, and one stream at full speed.
//!
//! Round trips differ by a factor of several with the CPUs of the two threads: on one CPU a round
//! trip is two context switches, on two it is two wake-ups. So both are measured, with the threads
//! pinned.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};

use super::probe_thread::{ProbeThread, ProbeThreadChannels};
use super::results::Throughput;
use crate::record::LatencyHistogram;

/// About the size of a small produce request and its response.
const ECHO_BYTES: usize = 256;
/// Max bytes of one read or write of a stream.
pub const CHUNK_BYTES: usize = 256 << 10;

const LOOPBACK_UNUSABLE: &str = "the loopback cannot be measured";

/// How the two ends of a connection are pinned to CPUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CpuPlacement {
    /// Each end has its own CPU, like a client and a broker.
    OnTwoCpus,
    /// Both ends share one CPU.
    OnOneCpu,
}

/// Measures round trips to an echo thread.
#[derive(Debug)]
pub struct RoundTripProbe {
    client: ProbeThread<LatencyHistogram>,
    echo: JoinHandle<io::Result<()>>,
}

impl RoundTripProbe {
    /// Connects two threads.
    pub fn start(placement: CpuPlacement) -> anyhow::Result<RoundTripProbe> {
        let (near, far) = socket_pair()?;
        let (near_cpu, far_cpu) = cpus(placement);
        let echo = spawn_named("loopback-echo", move || {
            hold_on(far_cpu);
            echo(far)
        })?;
        let client = ProbeThread::start("loopback-ask", LOOPBACK_UNUSABLE, move |requests| {
            hold_on(near_cpu);
            measure_round_trips(near, &requests).context("asking over the loopback")
        })?;
        Ok(RoundTripProbe { client, echo })
    }

    /// Measures consecutive round trips for `duration`.
    pub fn measure(&mut self, duration: Duration) -> anyhow::Result<()> {
        self.client.measure(duration)
    }

    /// Stops the threads and returns all samples.
    pub fn finish(self) -> anyhow::Result<LatencyHistogram> {
        let latencies = self.client.finish();
        let ended = self.echo.join().map_err(|_| anyhow!("the loopback echo panicked"))?;
        ended.context("echoing over the loopback")?;
        latencies
    }
}

fn echo(mut stream: TcpStream) -> io::Result<()> {
    let mut bytes = [0; ECHO_BYTES];
    loop {
        match stream.read_exact(&mut bytes) {
            Ok(()) => stream.write_all(&bytes)?,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

fn measure_round_trips(
    mut stream: TcpStream,
    requests: &ProbeThreadChannels,
) -> io::Result<LatencyHistogram> {
    let mut latencies = LatencyHistogram::default();
    let mut bytes = [7; ECHO_BYTES];
    while let Some(duration) = requests.next_slice_duration() {
        let mut sent = Instant::now();
        let end = sent + duration;
        while sent < end {
            stream.write_all(&bytes)?;
            stream.read_exact(&mut bytes)?;
            let done = Instant::now();
            latencies.add(nanoseconds(done - sent), 1);
            sent = done;
        }
        requests.report_slice_done();
    }
    Ok(latencies)
}

fn spawn_named<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    std::thread::Builder::new().name(name.into()).spawn(work)
}

/// The CPUs for the two ends. A machine with one CPU has both on that.
#[cfg(target_os = "linux")]
fn cpus(placement: CpuPlacement) -> (Option<usize>, Option<usize>) {
    let Ok(allowed) = rustix::thread::sched_getaffinity(None) else { return (None, None) };
    let mut usable = (0..rustix::thread::CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu));
    let first = usable.next();
    match placement {
        CpuPlacement::OnOneCpu => (first, first),
        CpuPlacement::OnTwoCpus => (first, usable.next().or(first)),
    }
}

#[cfg(not(target_os = "linux"))]
fn cpus(_: CpuPlacement) -> (Option<usize>, Option<usize>) {
    (None, None)
}

#[cfg(target_os = "linux")]
fn hold_on(cpu: Option<usize>) {
    if let Some(cpu) = cpu {
        let mut only = rustix::thread::CpuSet::new();
        only.set(cpu);
        // If pinning fails, the scheduler chooses the CPU.
        let _ = rustix::thread::sched_setaffinity(None, &only);
    }
}

#[cfg(not(target_os = "linux"))]
fn hold_on(_: Option<usize>) {}

/// One stream at full speed for `duration`.
pub(super) fn measure_stream(duration: Duration) -> io::Result<Throughput> {
    let (mut stream, sink) = connect_sink()?;
    let chunk = vec![7; CHUNK_BYTES];
    let start = Instant::now();
    loop {
        // At least once: on a busy machine a short slice may be over before it begins.
        stream.write_all(&chunk)?;
        if start.elapsed() >= duration {
            break;
        }
    }
    drop(stream);
    let bytes = sink.join().map_err(|_| io::Error::other("the reader panicked"))??;
    let mut throughput = Throughput::default();
    throughput.add(bytes, start.elapsed());
    Ok(throughput)
}

/// A connection to a thread that reads it to its end and returns the number of bytes.
pub fn connect_sink() -> io::Result<(TcpStream, JoinHandle<io::Result<u64>>)> {
    let (near, far) = socket_pair()?;
    Ok((near, spawn_named("loopback-sink", || read_to_end(far))?))
}

/// Reads a connection to its end. Returns the number of bytes.
pub fn read_to_end(mut stream: TcpStream) -> io::Result<u64> {
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut bytes = 0;
    loop {
        match stream.read(&mut chunk)? {
            0 => return Ok(bytes),
            count => bytes += count as u64,
        }
    }
}

/// Both ends of a connection over the loopback.
pub fn socket_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    let (far, _) = listener.accept()?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    Ok((near, far))
}

pub(super) fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_stream_give_results() {
        for placement in [CpuPlacement::OnOneCpu, CpuPlacement::OnTwoCpus] {
            let mut probe = RoundTripProbe::start(placement).unwrap();
            probe.measure(Duration::from_millis(10)).unwrap();
            probe.measure(Duration::from_millis(10)).unwrap();
            let latencies = probe.finish().unwrap();
            // At least one in each slice; more depend on the machine.
            assert!(latencies.count() >= 2, "{placement:?}");
            assert!(latencies.percentile_ns(50.0) > 0, "{placement:?}");
        }
        let stream = measure_stream(Duration::from_millis(20)).unwrap();
        assert!(stream.bytes_per_second() > 0.0);
    }
}
