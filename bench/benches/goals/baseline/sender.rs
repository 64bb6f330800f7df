//! The minimum that a broker must do to send what it has in memory: one thread reads a request,
//! finds where its offset lies, and sends a response with the messages. It has no runtime, log,
//! queues, groups or limits. It polls for the next request as long as the broker does before it
//! sleeps.
//!
//! It sends from as much memory as the broker does: a stream out of the CPU's cache is faster than
//! any log can be sent.

use super::thread::BaselineServer;
use crate::rig::cpus::{CpuRole, pin_to};
use crate::rig::requests::PrebuiltBatch;
use anyhow::{Context as _, ensure};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::consume::{Fetch, FetchAnswer, FetchAnswerArgs, FetchedQueue};
use ringmq_schema::frame::{self, FrameHeader, HEADER_BYTES};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::zerocopy::FromBytes as _;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use std::io::{BufReader, Error, Read, Result, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// Identical batches, contiguous in memory.
struct StoredBatches {
    bytes: Vec<u8>,
    batch_bytes: usize,
    batch_records: u64,
}

/// Starts a server for one connection, with `batches` copies of a batch in memory.
pub fn start_fetch_server(
    batch: &PrebuiltBatch,
    batches: u64,
    busy_poll: Duration,
) -> anyhow::Result<BaselineServer> {
    let stored = StoredBatches {
        bytes: batch.bytes.repeat(batches as usize),
        batch_bytes: batch.bytes.len(),
        batch_records: u64::from(batch.records),
    };
    BaselineServer::spawn("sender", None, move |listening| {
        pin_to(CpuRole::Broker)?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listening.send(listener.local_addr()?)?;
        serve(&listener, &stored, busy_poll)
    })
}

/// A stream that is polled for a while before its thread sleeps.
struct BusyPollStream {
    stream: TcpStream,
    busy_poll: Duration,
}

impl BusyPollStream {
    /// Retries a non-blocking call until it completes, for at most `busy_poll`.
    fn spin_until_ready<T>(
        &self,
        mut attempt: impl FnMut() -> rustix::io::Result<T>,
    ) -> Option<Result<T>> {
        let begun = Instant::now();
        while begun.elapsed() < self.busy_poll {
            match attempt() {
                Err(Errno::AGAIN) => {}
                done => return Some(done.map_err(Error::from)),
            }
        }
        None
    }
}

impl Read for &BusyPollStream {
    fn read(&mut self, into: &mut [u8]) -> Result<usize> {
        let received =
            self.spin_until_ready(|| Ok(recv(&self.stream, &mut *into, RecvFlags::DONTWAIT)?.0));
        received.unwrap_or_else(|| (&self.stream).read(into))
    }
}

impl Write for &BusyPollStream {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        let sent = self.spin_until_ready(|| send(&self.stream, bytes, SendFlags::DONTWAIT));
        sent.unwrap_or_else(|| (&self.stream).write(bytes))
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}

fn serve(
    listener: &TcpListener,
    stored: &StoredBatches,
    busy_poll: Duration,
) -> anyhow::Result<()> {
    let (stream, _) = listener.accept()?;
    stream.set_nodelay(true)?;
    let stream = BusyPollStream { stream, busy_poll };
    let mut stream = &stream;
    let mut requests = BufReader::new(stream);
    let mut frames = FrameBuilder::new();
    let mut out = Vec::new();
    let mut table = Vec::new();
    let mut head = [0; HEADER_BYTES];
    while read_exact_or_eof(&mut requests, &mut head)? {
        let header = FrameHeader::read_from_bytes(&head).ok().context("a header")?;
        table.resize(header.length.get() as usize - HEADER_BYTES, 0);
        requests.read_exact(&mut table)?;
        let opcode = header.opcode.get();
        let correlation = header.correlation.get();
        out.clear();
        if header.opcode() != Some(Opcode::Fetch) {
            frames.empty_response(&mut out, opcode, correlation);
            stream.write_all(&out)?;
            continue;
        }
        let table = &table[..header.table_bytes.get() as usize];
        let fetch = frame::read_table::<Fetch<'_>>(table)?;
        let requested = fetch.queues().context("queues")?.get(0);
        let found = stored.records(requested.offset(), fetch.max_bytes() as usize)?;
        let records = (found.len() / stored.batch_bytes) as u64 * stored.batch_records;
        frames.response(&mut out, opcode, correlation, found.len(), |fbb| {
            let next = requested.offset() + records;
            let topic = requested.topic();
            let queue = requested.queue();
            let fetched = FetchedQueue::new(topic, queue, next, next, 0, records as u32, 0, 0);
            let queues = Some(fbb.create_vector(&[fetched]));
            FetchAnswer::create(fbb, &FetchAnswerArgs { queues, ..Default::default() })
        });
        stream.write_all(&out)?;
        stream.write_all(found)?;
    }
    Ok(())
}

impl StoredBatches {
    /// Whole batches from an offset on, as many as fit into `bytes_max`.
    fn records(&self, offset: u64, bytes_max: usize) -> anyhow::Result<&[u8]> {
        let from = (offset / self.batch_records) as usize * self.batch_bytes;
        let rest = self.bytes.get(from..).unwrap_or_default();
        let bytes = rest.len().min(bytes_max) / self.batch_bytes * self.batch_bytes;
        ensure!(bytes > 0, "nothing is left at offset {offset}, or no batch fits into {bytes_max}");
        Ok(&rest[..bytes])
    }
}

/// Fills `into`. Returns `false` at the end of the stream.
fn read_exact_or_eof(from: &mut impl Read, into: &mut [u8]) -> anyhow::Result<bool> {
    match from.read(into)? {
        0 => Ok(false),
        bytes => Ok(from.read_exact(&mut into[bytes..]).map(|()| true)?),
    }
}
