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

use super::figures::Throughput;
use super::slices::{Orders, Slices};
use crate::record::Latencies;

/// About the size of a small produce request and its answer.
const ECHO_BYTES: usize = 256;
/// One read or write of a stream takes at most this much.
pub const CHUNK_BYTES: usize = 256 << 10;

const UNUSABLE: &str = "the loopback cannot be measured";

/// The CPUs of the two ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ends {
    /// One each, as for a client and a broker.
    OnTwoCpus,
    /// One for both.
    OnOneCpu,
}

/// A connection to a thread that sends back what it gets.
#[derive(Debug)]
pub struct RoundTrips {
    asking: Slices<Latencies>,
    echo: JoinHandle<io::Result<()>>,
}

impl RoundTrips {
    /// Connects two threads.
    pub fn start(ends: Ends) -> anyhow::Result<RoundTrips> {
        let (near, far) = pair()?;
        let (near_cpu, far_cpu) = cpus(ends);
        let echo = thread("loopback-echo", move || {
            hold_on(far_cpu);
            echo(far)
        })?;
        let asking = Slices::start("loopback-ask", UNUSABLE, move |orders| {
            hold_on(near_cpu);
            ask(near, &orders).context("asking over the loopback")
        })?;
        Ok(RoundTrips { asking, echo })
    }

    /// One round trip after the other for `duration`.
    pub fn measure(&mut self, duration: Duration) -> anyhow::Result<()> {
        self.asking.measure(duration)
    }

    /// Ends the threads and returns all samples.
    pub fn finish(self) -> anyhow::Result<Latencies> {
        let latencies = self.asking.finish();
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

fn ask(mut stream: TcpStream, orders: &Orders) -> io::Result<Latencies> {
    let mut latencies = Latencies::default();
    let mut bytes = [7; ECHO_BYTES];
    while let Some(duration) = orders.next() {
        let mut sent = Instant::now();
        let end = sent + duration;
        while sent < end {
            stream.write_all(&bytes)?;
            stream.read_exact(&mut bytes)?;
            let done = Instant::now();
            latencies.add(nanoseconds(done - sent), 1);
            sent = done;
        }
        orders.done();
    }
    Ok(latencies)
}

fn thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    std::thread::Builder::new().name(name.into()).spawn(work)
}

/// The CPUs for the two ends. A machine with one CPU has both on that.
#[cfg(target_os = "linux")]
fn cpus(ends: Ends) -> (Option<usize>, Option<usize>) {
    let Ok(allowed) = rustix::thread::sched_getaffinity(None) else { return (None, None) };
    let mut usable = (0..rustix::thread::CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu));
    let first = usable.next();
    match ends {
        Ends::OnOneCpu => (first, first),
        Ends::OnTwoCpus => (first, usable.next().or(first)),
    }
}

#[cfg(not(target_os = "linux"))]
fn cpus(_: Ends) -> (Option<usize>, Option<usize>) {
    (None, None)
}

#[cfg(target_os = "linux")]
fn hold_on(cpu: Option<usize>) {
    if let Some(cpu) = cpu {
        let mut only = rustix::thread::CpuSet::new();
        only.set(cpu);
        // If it is refused, the scheduler decides.
        let _ = rustix::thread::sched_setaffinity(None, &only);
    }
}

#[cfg(not(target_os = "linux"))]
fn hold_on(_: Option<usize>) {}

/// One stream at full speed for `duration`.
pub(super) fn one_stream(duration: Duration) -> io::Result<Throughput> {
    let (mut stream, sink) = sink()?;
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
pub fn sink() -> io::Result<(TcpStream, JoinHandle<io::Result<u64>>)> {
    let (near, far) = pair()?;
    Ok((near, thread("loopback-sink", || read_to_end(far))?))
}

/// Reads a connection to its end. Returns the number of bytes.
pub fn read_to_end(mut stream: TcpStream) -> io::Result<u64> {
    let (mut chunk, mut bytes) = (vec![0; CHUNK_BYTES], 0);
    loop {
        match stream.read(&mut chunk)? {
            0 => return Ok(bytes),
            count => bytes += count as u64,
        }
    }
}

/// Both ends of a connection over the loopback.
pub fn pair() -> io::Result<(TcpStream, TcpStream)> {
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
    fn round_trips_and_stream_give_figures() {
        for ends in [Ends::OnOneCpu, Ends::OnTwoCpus] {
            let mut probe = RoundTrips::start(ends).unwrap();
            probe.measure(Duration::from_millis(10)).unwrap();
            probe.measure(Duration::from_millis(10)).unwrap();
            let latencies = probe.finish().unwrap();
            // At least one in each slice; more depend on the machine.
            assert!(latencies.count() >= 2, "{ends:?}");
            assert!(latencies.at_ns(50.0) > 0, "{ends:?}");
        }
        let stream = one_stream(Duration::from_millis(20)).unwrap();
        assert!(stream.bytes_per_second() > 0.0);
    }
}
