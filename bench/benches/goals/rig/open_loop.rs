//! Frames that are sent when they are due, however slow the answers are.

use super::lanes::Answers;
use ringmq_load::record::Latencies;
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// For answers of one connection; one may come in parts.
const BUFFER_BYTES: usize = 16 << 10;
/// Events of one look.
const EVENTS: usize = 256;
/// All answers must have come this long after the last frame was due.
const PATIENCE: Duration = Duration::from_secs(60);

/// What the generator does until the next frame is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Between {
    /// Polls. On a CPU of its own it adds no wake-up to what it measures.
    Spin,
    /// Sleeps, because others need the CPU: the scheduler would stop a polling generator for whole
    /// slices.
    Sleep,
}

/// Sends `rate` frames a second on the connections in turn. `frame` makes each from its number,
/// which is also its correlation id. Returns the latencies, which count from when a frame was due,
/// and how many frames a second were answered.
pub fn open_loop(
    streams: &[TcpStream],
    rate: u64,
    duration: Duration,
    between: Between,
    mut frame: impl FnMut(u64) -> Vec<u8>,
) -> anyhow::Result<(Latencies, f64)> {
    let total = rate * duration.as_millis() as u64 / 1000;
    let readable = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let mut lanes = Vec::new();
    for (number, stream) in (0..).zip(streams) {
        stream.set_nonblocking(true)?;
        epoll::add(&readable, stream, epoll::EventData::new_u64(number), epoll::EventFlags::IN)?;
        let answers = Answers::new(BUFFER_BYTES);
        lanes.push(Open { stream, answers, unsent: Vec::new(), written: 0 });
    }
    let mut latencies = Latencies::default();
    let mut events: Vec<epoll::Event> = Vec::with_capacity(EVENTS);
    let begun = Instant::now();
    let due = |number: u64| begun + Duration::from_nanos(number * 1_000_000_000 / rate);
    let (mut sent, mut answered) = (0, 0);
    while answered < total {
        let now = Instant::now();
        while sent < total && due(sent) <= now {
            let lane = &mut lanes[sent as usize % streams.len()];
            lane.unsent.extend_from_slice(&frame(sent));
            lane.write()?;
            sent += 1;
        }
        events.clear();
        let wait = match between {
            Between::Spin => Duration::ZERO,
            Between::Sleep if sent == total => Duration::from_millis(1),
            Between::Sleep => due(sent).saturating_duration_since(Instant::now()),
        };
        let (tv_sec, tv_nsec) = (wait.as_secs() as i64, i64::from(wait.subsec_nanos()));
        let wait = Timespec { tv_sec, tv_nsec };
        epoll::wait(&readable, spare_capacity(&mut events), Some(&wait))?;
        for event in &events {
            let lane = &mut lanes[event.data.u64() as usize];
            // Its latency is taken; a socket that was full may have room again.
            answered += lane.read(|number| {
                let late = Instant::now().saturating_duration_since(due(number));
                latencies.add(late.as_nanos() as u64, 1);
            })?;
            lane.write()?;
        }
        if events.is_empty() && between == Between::Spin {
            std::thread::yield_now();
        }
        let is_late = now > due(total) + PATIENCE;
        anyhow::ensure!(!is_late, "only {answered} of {total} frames were answered");
    }
    Ok((latencies, total as f64 / begun.elapsed().as_secs_f64()))
}

/// A connection of an open loop.
struct Open<'a> {
    stream: &'a TcpStream,
    answers: Answers,
    unsent: Vec<u8>,
    /// Bytes of `unsent` that are sent. They are removed rarely: moving the rest costs more than
    /// sending it.
    written: usize,
}

impl Open<'_> {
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

    /// Reads what has come, and returns the number of answers.
    fn read(&mut self, each: impl FnMut(u64)) -> anyhow::Result<u64> {
        match self.stream.read(self.answers.room()) {
            Ok(bytes) => self.answers.came(bytes, each),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
            Err(error) => Err(error.into()),
        }
    }
}
