//! The bare client: it speaks the wire protocol and counts what arrives, without parsing records.

use super::requests::{self, PrebuiltBatch};
use anyhow::{Context as _, bail};
use ringmq_load::limits::CHUNK_BYTES;
use ringmq_load::record::LatencyHistogram;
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

/// The table of a response. Its records follow on the wire.
#[derive(Debug)]
pub struct ResponseHead {
    pub table: Vec<u8>,
    pub records_bytes: usize,
}

/// A minimal blocking client on one connection, which does not parse records.
pub struct BareClient {
    pub stream: TcpStream,
    buffer: Vec<u8>,
    unread: std::ops::Range<usize>,
    frames: FrameBuilder,
    request: Vec<u8>,
    correlation: u64,
}

impl BareClient {
    pub fn connect(address: SocketAddr) -> anyhow::Result<BareClient> {
        let mut connection = BareClient {
            stream: connect_without_delay(address)?,
            buffer: vec![0; CHUNK_BYTES],
            unread: 0..0,
            frames: FrameBuilder::new(),
            request: Vec::new(),
            correlation: 0,
        };
        connection.call(Opcode::Hello, |fbb| {
            let client = Some(fbb.create_string("ringmq-bench"));
            let version = ringmq_schema::hello::VERSION;
            Hello::create(fbb, &HelloArgs { version, shard: 0, client, ..HelloArgs::default() })
        })?;
        Ok(connection)
    }

    /// The sockets of this many connections, after their handshakes.
    pub fn open_streams(address: SocketAddr, count: usize) -> anyhow::Result<Vec<TcpStream>> {
        (0..count).map(|_| Ok(BareClient::connect(address)?.stream)).collect()
    }

    /// Creates a topic and returns its id.
    pub fn create_topic(&mut self, name: &str, queues: u32) -> anyhow::Result<u32> {
        let table =
            self.call(Opcode::CreateTopic, |fbb| requests::create_topic_table(fbb, name, queues))?;
        let response = frame::read_table::<TopicAnswer<'_>>(&table)?;
        Ok(response.topic().context("a topic")?.id())
    }

    /// Sends a request, and does not wait for its response.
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

    /// Sends a request and returns the table of its response.
    pub fn call<T>(
        &mut self,
        opcode: Opcode,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> anyhow::Result<Vec<u8>> {
        self.send(opcode, &[], build)?;
        let head = self.read_response_head()?;
        self.skip(head.records_bytes)?;
        Ok(head.table)
    }

    /// Sends a batch, and does not wait for its response.
    pub fn produce(&mut self, batch: &PrebuiltBatch, flush: Flush) -> anyhow::Result<()> {
        self.send(Opcode::Produce, &batch.bytes, |fbb| batch.produce_table(fbb, flush))
    }

    /// Requests the records at these offsets, and does not wait for the response.
    pub fn fetch(&mut self, queues: &[FetchQueue], max_bytes: u32) -> anyhow::Result<()> {
        self.send(Opcode::Fetch, &[], |fbb| {
            let queues = Some(fbb.create_vector(queues));
            let wait_ms = 1000;
            let max_records = 1 << 20;
            let args =
                FetchArgs { wait_ms, max_bytes, max_records, queues, ..FetchArgs::default() };
            Fetch::create(fbb, &args)
        })
    }

    /// Reads a response up to its records.
    pub fn read_response_head(&mut self) -> anyhow::Result<ResponseHead> {
        let bytes = self.read(HEADER_BYTES)?;
        let header = FrameHeader::read_from_bytes(&bytes).ok().context("a whole header")?;
        let table_bytes = header.table_bytes.get() as usize;
        let table = self.read(frame::padded_len(table_bytes))?;
        if header.status() != Status::Ok {
            let error = frame::read_table::<Refusal<'_>>(&table[..table_bytes]).ok();
            let text = error.and_then(|error| error.message().map(str::to_owned));
            bail!("refused, {}: {}", header.status(), text.unwrap_or_default());
        }
        let records_bytes = header.length.get() as usize - HEADER_BYTES - table.len();
        Ok(ResponseHead { table: table[..table_bytes].to_vec(), records_bytes })
    }

    /// Waits for this many responses and drops them.
    pub fn discard_responses(&mut self, count: usize) -> anyhow::Result<()> {
        for _ in 0..count {
            let head = self.read_response_head()?;
            self.skip(head.records_bytes)?;
        }
        Ok(())
    }

    /// Sends `count` requests, at most `window` of them in flight, and waits for all responses.
    pub fn send_pipelined(
        &mut self,
        count: u64,
        window: u64,
        mut send: impl FnMut(&mut BareClient, u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut completed = 0;
        for number in 0..count {
            if number - completed >= window {
                self.discard_responses(1)?;
                completed += 1;
            }
            send(self, number)?;
        }
        self.discard_responses((count - completed) as usize)
    }

    /// Sends a batch repeatedly for `duration`, with one in flight. Returns the latencies.
    pub fn measure_serial_sends(
        &mut self,
        batch: &PrebuiltBatch,
        flush: Flush,
        duration: Duration,
    ) -> anyhow::Result<LatencyHistogram> {
        let mut latencies = LatencyHistogram::default();
        let begun = Instant::now();
        while begun.elapsed() < duration {
            let sent = Instant::now();
            self.produce(batch, flush)?;
            self.discard_responses(1)?;
            latencies.add(sent.elapsed().as_nanos() as u64, 1);
        }
        Ok(latencies)
    }

    /// Reads this many bytes.
    pub fn read(&mut self, bytes: usize) -> anyhow::Result<Vec<u8>> {
        let mut out = Vec::with_capacity(bytes);
        while out.len() < bytes {
            self.refill()?;
            let count = self.unread.len().min(bytes - out.len());
            out.extend_from_slice(&self.buffer[self.unread.start..self.unread.start + count]);
            self.unread.start += count;
        }
        Ok(out)
    }

    /// Reads this many bytes and drops them.
    pub fn skip(&mut self, bytes: usize) -> anyhow::Result<()> {
        let mut left = bytes;
        while left > 0 {
            self.refill()?;
            let count = self.unread.len().min(left);
            self.unread.start += count;
            left -= count;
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

/// Opens a socket with `TCP_NODELAY`.
pub fn connect_without_delay(address: SocketAddr) -> anyhow::Result<TcpStream> {
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
