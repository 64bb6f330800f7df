//! The bare client: it speaks the protocol and counts what comes, and does not look at records.

use super::requests::{self, Batch};
use anyhow::{Context as _, bail};
use ringmq_load::limits::CHUNK_BYTES;
use ringmq_load::record::Latencies;
use ringmq_schema::admin::TopicAnswer;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Hello, HelloArgs, Refusal};
use ringmq_schema::consume::{Fetch, FetchArgs, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{self, ANY_SHARD, FrameHeader, HEADER_BYTES};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;
use ringmq_schema::zerocopy::FromBytes as _;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

/// The table of an answer. Its records follow on the wire.
#[derive(Debug)]
pub struct Head {
    pub table: Vec<u8>,
    pub records_bytes: usize,
}

/// One connection.
pub struct Wire {
    pub stream: TcpStream,
    buffer: Vec<u8>,
    unread: std::ops::Range<usize>,
    frames: FrameBuilder,
    request: Vec<u8>,
    correlation: u64,
}

impl Wire {
    pub fn connect(address: SocketAddr) -> anyhow::Result<Wire> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        let mut wire = Wire {
            stream,
            buffer: vec![0; CHUNK_BYTES],
            unread: 0..0,
            frames: FrameBuilder::new(),
            request: Vec::new(),
            correlation: 0,
        };
        wire.call(Opcode::Hello, |fbb| {
            let client = Some(fbb.create_string("ringmq-bench"));
            let version = u16::from(frame::VERSION);
            Hello::create(fbb, &HelloArgs { version, shard: 0, client, ..HelloArgs::default() })
        })?;
        Ok(wire)
    }

    /// Creates a topic and returns its id.
    pub fn create_topic(&mut self, name: &str, queues: u32) -> anyhow::Result<u32> {
        let table =
            self.call(Opcode::CreateTopic, |fbb| requests::topic_table(fbb, name, queues))?;
        let answer = frame::read_table::<TopicAnswer<'_>>(&table)?;
        Ok(answer.topic().context("a topic")?.id())
    }

    /// Sends a request, and does not wait for its answer.
    fn send<T>(
        &mut self,
        opcode: Opcode,
        records: &[u8],
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> anyhow::Result<()> {
        self.correlation += 1;
        self.request.clear();
        let shard = if opcode == Opcode::Hello { ANY_SHARD } else { 0 };
        self.frames.request(&mut self.request, opcode, shard, self.correlation, records, build);
        Ok(self.stream.write_all(&self.request)?)
    }

    /// Sends a request and returns the table of its answer.
    pub fn call<T>(
        &mut self,
        opcode: Opcode,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> anyhow::Result<Vec<u8>> {
        self.send(opcode, &[], build)?;
        let head = self.head()?;
        self.skip(head.records_bytes)?;
        Ok(head.table)
    }

    /// Sends a batch, and does not wait for its answer.
    pub fn produce(&mut self, batch: &Batch, flush: Flush) -> anyhow::Result<()> {
        self.send(Opcode::Produce, &batch.bytes, |fbb| batch.table(fbb, flush))
    }

    /// Asks for the records at these offsets, and does not wait for the answer.
    pub fn fetch(&mut self, queues: &[FetchQueue], max_bytes: u32) -> anyhow::Result<()> {
        self.send(Opcode::Fetch, &[], |fbb| {
            let queues = Some(fbb.create_vector(queues));
            let (wait_ms, max_records) = (1000, 1 << 20);
            let args =
                FetchArgs { wait_ms, max_bytes, max_records, queues, ..FetchArgs::default() };
            Fetch::create(fbb, &args)
        })
    }

    /// Reads an answer up to its records.
    pub fn head(&mut self) -> anyhow::Result<Head> {
        let bytes = self.read(HEADER_BYTES)?;
        let header = FrameHeader::read_from_bytes(&bytes).ok().context("a whole header")?;
        let table_bytes = header.table_bytes.get() as usize;
        let table = self.read(frame::padded(table_bytes))?;
        if header.status() != Status::Ok {
            let refusal = frame::read_table::<Refusal<'_>>(&table[..table_bytes]).ok();
            let text = refusal.and_then(|refusal| refusal.message().map(str::to_owned));
            bail!("refused, {}: {}", header.status(), text.unwrap_or_default());
        }
        let records_bytes = header.length.get() as usize - HEADER_BYTES - table.len();
        Ok(Head { table: table[..table_bytes].to_vec(), records_bytes })
    }

    /// Waits for this many answers and drops them.
    pub fn answers(&mut self, answers: usize) -> anyhow::Result<()> {
        for _ in 0..answers {
            let head = self.head()?;
            self.skip(head.records_bytes)?;
        }
        Ok(())
    }

    /// Sends `count` requests, at most `window` of them in flight, and waits for all answers.
    pub fn windowed(
        &mut self,
        count: u64,
        window: u64,
        mut send: impl FnMut(&mut Wire, u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut answered = 0;
        for number in 0..count {
            if number - answered >= window {
                self.answers(1)?;
                answered += 1;
            }
            send(self, number)?;
        }
        self.answers((count - answered) as usize)
    }

    /// Sends a batch again and again for `duration`, one in flight; how long each took.
    pub fn one_by_one(
        &mut self,
        batch: &Batch,
        flush: Flush,
        duration: Duration,
    ) -> anyhow::Result<Latencies> {
        let mut latencies = Latencies::default();
        let begun = Instant::now();
        while begun.elapsed() < duration {
            let sent = Instant::now();
            self.produce(batch, flush)?;
            self.answers(1)?;
            latencies.add(sent.elapsed().as_nanos() as u64, 1);
        }
        Ok(latencies)
    }

    /// Reads this many bytes.
    pub fn read(&mut self, bytes: usize) -> anyhow::Result<Vec<u8>> {
        let mut out = Vec::with_capacity(bytes);
        while out.len() < bytes {
            self.refill()?;
            let now = self.unread.len().min(bytes - out.len());
            out.extend_from_slice(&self.buffer[self.unread.start..self.unread.start + now]);
            self.unread.start += now;
        }
        Ok(out)
    }

    /// Reads this many bytes and drops them.
    pub fn skip(&mut self, bytes: usize) -> anyhow::Result<()> {
        let mut left = bytes;
        while left > 0 {
            self.refill()?;
            let now = self.unread.len().min(left);
            self.unread.start += now;
            left -= now;
        }
        Ok(())
    }

    fn refill(&mut self) -> anyhow::Result<()> {
        if self.unread.is_empty() {
            let count = self.stream.read(&mut self.buffer)?;
            if count == 0 {
                bail!("the server closed the connection");
            }
            self.unread = 0..count;
        }
        Ok(())
    }
}
