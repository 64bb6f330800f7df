//! Open-loop load: frames are sent on schedule, however slow the responses are.

use super::pipelined::ResponseParser;
use ringmq_load::record::LatencyHistogram;
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Size of each connection's response buffer. A response may arrive in parts.
const BUFFER_BYTES: usize = 16 << 10;
/// Maximum events per `epoll_wait`.
const EPOLL_EVENTS_MAX: usize = 256;
/// All responses must have arrived this long after the last frame was due.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// What the generator does until the next frame is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdleStrategy {
    /// Polls. On a CPU of its own it adds no wake-up to what it measures.
    Spin,
    /// Sleeps, because others need the CPU: the scheduler would stop a polling generator for entire
    /// time slices.
    Sleep,
}

/// Sends `rate` frames per second, round-robin over the connections. `frame` builds each from its
/// number, which is also its correlation id. Returns the latencies, measured from when a frame was
/// due, and the responses per second.
pub fn open_loop(
    streams: &[TcpStream],
    rate: u64,
    duration: Duration,
    idle: IdleStrategy,
    mut frame: impl FnMut(u64) -> Vec<u8>,
) -> anyhow::Result<(LatencyHistogram, f64)> {
    let total = rate * duration.as_millis() as u64 / 1000;
    let readable = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let mut connections = Vec::new();
    for (number, stream) in (0..).zip(streams) {
        stream.set_nonblocking(true)?;
        epoll::add(&readable, stream, epoll::EventData::new_u64(number), epoll::EventFlags::IN)?;
        let responses = ResponseParser::new(BUFFER_BYTES);
        connections.push(OpenLoopConnection { stream, responses, unsent: Vec::new(), written: 0 });
    }
    let mut latencies = LatencyHistogram::default();
    let mut events: Vec<epoll::Event> = Vec::with_capacity(EPOLL_EVENTS_MAX);
    let begun = Instant::now();
    let due = |number: u64| begun + Duration::from_nanos(number * 1_000_000_000 / rate);
    let mut sent = 0;
    let mut completed = 0;
    while completed < total {
        let now = Instant::now();
        while sent < total && due(sent) <= now {
            let connection = &mut connections[sent as usize % streams.len()];
            connection.unsent.extend_from_slice(&frame(sent));
            connection.write()?;
            sent += 1;
        }
        events.clear();
        let wait = match idle {
            IdleStrategy::Spin => Duration::ZERO,
            IdleStrategy::Sleep if sent == total => Duration::from_millis(1),
            IdleStrategy::Sleep => due(sent).saturating_duration_since(Instant::now()),
        };
        let tv_sec = wait.as_secs() as i64;
        let tv_nsec = i64::from(wait.subsec_nanos());
        let wait = Timespec { tv_sec, tv_nsec };
        epoll::wait(&readable, spare_capacity(&mut events), Some(&wait))?;
        for event in &events {
            let connection = &mut connections[event.data.u64() as usize];
            // Record the latencies, then write: a socket that was full may have space again.
            completed += connection.read(|number| {
                let latency = Instant::now().saturating_duration_since(due(number));
                latencies.add(latency.as_nanos() as u64, 1);
            })?;
            connection.write()?;
        }
        if events.is_empty() && idle == IdleStrategy::Spin {
            std::thread::yield_now();
        }
        let timed_out = now > due(total) + DRAIN_TIMEOUT;
        anyhow::ensure!(!timed_out, "only {completed} of {total} frames were answered");
    }
    Ok((latencies, total as f64 / begun.elapsed().as_secs_f64()))
}

/// A connection of an open loop.
struct OpenLoopConnection<'a> {
    stream: &'a TcpStream,
    responses: ResponseParser,
    unsent: Vec<u8>,
    /// Bytes of `unsent` that are sent. They are removed rarely: moving the rest costs more than
    /// sending it.
    written: usize,
}

impl OpenLoopConnection<'_> {
    /// Writes as much as the socket takes.
    fn write(&mut self) -> anyhow::Result<()> {
        while self.written < self.unsent.len() {
            match self.stream.write(&self.unsent[self.written..]) {
                Ok(bytes) => self.written += bytes,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error.into()),
            }
        }
        if 2 * self.written >= self.unsent.len() {
            self.unsent.drain(..self.written);
            self.written = 0;
        }
        Ok(())
    }

    /// Reads what has arrived, and returns the number of responses.
    fn read(&mut self, each: impl FnMut(u64)) -> anyhow::Result<u64> {
        match self.stream.read(self.responses.unfilled()) {
            Ok(bytes) => self.responses.parse_and_count_responses(bytes, each),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
            Err(error) => Err(error.into()),
        }
    }
}
