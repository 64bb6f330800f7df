//! A blocking client of the raw wire protocol. It can send any request, including invalid ones.

use ringmq_access::handshake::{self, AuthExchange, AuthStep, Credentials};
use ringmq_schema::admin::{CreateTopic, CreateTopicArgs, Topic, TopicAnswer, TopicArgs};
use ringmq_schema::build::{FrameBuilder, MessageSpec, RecordBuilder};
use ringmq_schema::connection::{Hello, HelloAnswer, HelloArgs, Refusal};
use ringmq_schema::consume::{Fetch, FetchAnswer, FetchArgs, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{self, ANY_SHARD};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::produce::{Flush, Produce, ProduceAnswer, ProduceArgs, SendStatus};
use ringmq_schema::record;
use ringmq_test_kit::eventually_ok;
use std::collections::BTreeMap;
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::time::Duration;

/// The queue that a request names, and the shard that it is sent to.
#[derive(Debug, Clone, Copy)]
pub struct QueueTarget {
    /// The topic id.
    pub topic: u32,
    /// The number of the queue in its topic.
    pub queue: u32,
    /// The shard in the frame header. A test may name a wrong one.
    pub shard: u16,
}

/// A response, copied out of its frame.
#[derive(Debug, Clone)]
pub struct WireResponse {
    /// The correlation id of the request.
    pub correlation: u64,
    /// The status in the frame's header.
    pub status: Status,
    /// The FlatBuffers table of the response or of the error.
    pub table: Vec<u8>,
    /// The encoded records after the table.
    pub records: Vec<u8>,
}

impl WireResponse {
    /// The message of an error response.
    pub fn error_message(&self) -> String {
        let refusal = frame::read_table::<Refusal<'_>>(&self.table);
        refusal.ok().and_then(|r| r.message().map(str::to_owned)).unwrap_or_default()
    }
}

/// The result of a fetch for one queue.
#[derive(Debug, Clone)]
pub struct QueueFetchResult {
    /// The status of this queue.
    pub status: Status,
    /// Bodies by offset.
    pub bodies: Vec<(u64, Vec<u8>)>,
    /// Offsets of the records whose payload fails its checksum.
    pub corrupt_offsets: Vec<u64>,
    /// The range in the shard's log of each record in `bodies`.
    pub log_ranges: Vec<Range<u64>>,
    /// The offset to fetch next.
    pub next_offset: u64,
    /// The high watermark.
    pub high_watermark: u64,
    /// The first offset that can be read.
    pub min_offset: u64,
}

impl QueueFetchResult {
    /// The result for a queue that the response does not list.
    pub fn empty(offset: u64) -> QueueFetchResult {
        QueueFetchResult {
            status: Status::Ok,
            bodies: Vec::new(),
            corrupt_offsets: Vec::new(),
            log_ranges: Vec::new(),
            next_offset: offset,
            high_watermark: offset,
            min_offset: 0,
        }
    }
}

/// A blocking connection that speaks RingMQ's wire protocol directly.
#[derive(Debug)]
pub struct WireClient {
    /// The socket, for tests that write raw bytes.
    pub stream: TcpStream,
    received: Vec<u8>,
    correlation: u64,
    /// Whether fetches ask the broker to verify records before it sends them.
    pub broker_verifies_fetches: bool,
    /// The broker's number of shards, from its response to `Hello`.
    pub shards: u16,
}

impl WireClient {
    /// Connects without sending `Hello`.
    pub fn connect_without_hello(address: SocketAddr) -> Result<WireClient> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        Ok(WireClient {
            stream,
            received: Vec::new(),
            correlation: 0,
            broker_verifies_fetches: false,
            shards: 0,
        })
    }

    /// Connects to the executor that runs `shard`.
    pub fn connect(address: SocketAddr, shard: u16) -> Result<WireClient> {
        let mut connection = WireClient::connect_without_hello(address)?;
        let response = connection.call(Opcode::Hello, ANY_SHARD, &[], |fbb| {
            let client = Some(fbb.create_string("ringmq-tests"));
            let version = ringmq_schema::hello::VERSION;
            Hello::create(fbb, &HelloArgs { version, shard, client, ..HelloArgs::default() })
        })?;
        if response.status != Status::Ok {
            return Err(Error::other(format!("{}: {}", response.status, response.error_message())));
        }
        let hello = frame::read_table::<HelloAnswer<'_>>(&response.table).map_err(Error::other)?;
        connection.shards = hello.shards();
        Ok(connection)
    }

    /// Authenticates as this user. Returns the server's status and error message.
    pub fn authenticate(&mut self, user: &str, password: &str) -> Result<(Status, String)> {
        self.authenticate_with(&Credentials::new(user, password))
    }

    /// Like `authenticate`, with reusable credentials: hashing a password is slow.
    pub fn authenticate_with(&mut self, credentials: &Credentials) -> Result<(Status, String)> {
        let (mut exchange, mut message) = AuthExchange::begin(credentials);
        loop {
            let build =
                |fbb: &mut FlatBufferBuilder<'static>| handshake::build_authenticate(fbb, &message);
            let response = self.call(Opcode::Authenticate, ANY_SHARD, &[], build)?;
            if response.status != Status::Ok {
                return Ok((response.status, response.error_message()));
            }
            match exchange.handle_response(credentials, &response.table).map_err(Error::other)? {
                AuthStep::Done => return Ok((Status::Ok, String::new())),
                AuthStep::Send(next, text) => (exchange, message) = (next, text),
            }
        }
    }

    /// Sends a request, and returns its correlation id.
    pub fn send<T>(
        &mut self,
        opcode: Opcode,
        shard: u16,
        records: &[u8],
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> Result<u64> {
        self.correlation += 1;
        let mut bytes = Vec::new();
        FrameBuilder::new().request(&mut bytes, opcode, shard, self.correlation, records, build);
        self.stream.write_all(&bytes)?;
        Ok(self.correlation)
    }

    /// Waits for the next response.
    pub fn receive(&mut self) -> Result<WireResponse> {
        loop {
            let parsed = frame::parse(&self.received, u32::MAX).map_err(Error::other)?;
            if let Some(frame) = parsed {
                let response = WireResponse {
                    correlation: frame.header.correlation.get(),
                    status: frame.header.status(),
                    table: frame.table.to_vec(),
                    records: frame.records.to_vec(),
                };
                let length = frame.header.length.get() as usize;
                self.received.drain(..length);
                return Ok(response);
            }
            let mut buffer = [0; 65_536];
            let count = self.stream.read(&mut buffer)?;
            if count == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            self.received.extend_from_slice(&buffer[..count]);
        }
    }

    /// Sends a request and waits for its response.
    pub fn call<T>(
        &mut self,
        opcode: Opcode,
        shard: u16,
        records: &[u8],
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> Result<WireResponse> {
        let correlation = self.send(opcode, shard, records, build)?;
        loop {
            let response = self.receive()?;
            if response.correlation == correlation {
                return Ok(response);
            }
        }
    }

    /// Sends these bytes as the table of a request, whatever they are, and waits for its response.
    pub fn call_raw(&mut self, opcode: Opcode, table: &[u8]) -> Result<WireResponse> {
        self.correlation += 1;
        let mut bytes = Vec::new();
        FrameBuilder::forward_request(&mut bytes, opcode, self.correlation, table);
        self.stream.write_all(&bytes)?;
        self.receive()
    }

    /// Creates a topic, and returns its id.
    pub fn create_topic(&mut self, name: &str, queues: u32) -> Result<u32> {
        let response = self.call(Opcode::CreateTopic, ANY_SHARD, &[], |fbb| {
            let name = Some(fbb.create_string(name));
            let read_queues = queues;
            let write_queues = queues;
            let args = TopicArgs { name, read_queues, write_queues, ..TopicArgs::default() };
            let topic = Some(Topic::create(fbb, &args));
            CreateTopic::create(fbb, &CreateTopicArgs { topic })
        })?;
        if response.status != Status::Ok {
            return Err(Error::other(format!("{}: {}", response.status, response.error_message())));
        }
        let response =
            frame::read_table::<TopicAnswer<'_>>(&response.table).map_err(Error::other)?;
        Ok(response.topic().map_or(0, |topic| topic.id()))
    }

    /// Sends a batch, and returns its correlation id.
    pub fn produce(
        &mut self,
        QueueTarget { topic, queue, shard }: QueueTarget,
        batch: &[u8],
        records: u32,
        flush: Flush,
    ) -> Result<u64> {
        self.send(Opcode::Produce, shard, batch, |fbb| {
            let args = ProduceArgs {
                topic,
                queue,
                records,
                flush,
                timeout_ms: 3000,
                ..Default::default()
            };
            Produce::create(fbb, &args)
        })
    }

    /// Sends a batch, and waits for the next response. Like a real client, it sends again while the
    /// broker is starting.
    pub fn call_produce(
        &mut self,
        target: QueueTarget,
        batch: &[u8],
        records: u32,
        flush: Flush,
    ) -> Result<WireResponse> {
        eventually_ok("the broker has started", || {
            match self.produce(target, batch, records, flush).and_then(|_| self.receive()) {
                Ok(it)
                    if it.status == Status::NotReady && it.error_message().contains("starting") =>
                {
                    Err(it.error_message())
                }
                result => Ok(result),
            }
        })
    }

    /// A queue, with the shard that has it.
    pub fn target(&self, topic: u32, queue: u32) -> QueueTarget {
        QueueTarget { topic, queue, shard: shard_of_queue(topic, queue, self.shards) }
    }

    /// Reads a queue from `offset` on.
    pub fn fetch(
        &mut self,
        QueueTarget { topic, queue, shard }: QueueTarget,
        offset: u64,
        wait_ms: u32,
    ) -> Result<QueueFetchResult> {
        let mut all = self.fetch_queues(topic, shard, &[(queue, offset)], wait_ms)?;
        let fetched = all.remove(&queue).unwrap_or_else(|| QueueFetchResult::empty(offset));
        match fetched.status {
            Status::Ok if !fetched.corrupt_offsets.is_empty() => Err(Error::other(format!(
                "offset {}: its payload is corrupt",
                fetched.corrupt_offsets[0]
            ))),
            Status::Ok => Ok(fetched),
            status => Err(Error::other(format!("offset {offset}: {status}"))),
        }
    }

    /// Reads several queues of a shard, each from its offset on, in one request.
    pub fn fetch_queues(
        &mut self,
        topic: u32,
        shard: u16,
        queues: &[(u32, u64)],
        wait_ms: u32,
    ) -> Result<BTreeMap<u32, QueueFetchResult>> {
        let checked = self.broker_verifies_fetches;
        let response = self.call(Opcode::Fetch, shard, &[], |fbb| {
            let queue =
                |(queue, offset): &(u32, u64)| FetchQueue::new(topic, *queue, *offset, 0, 0, 0);
            let queues: Vec<FetchQueue> = queues.iter().map(queue).collect();
            let queues = Some(fbb.create_vector(&queues));
            let max_bytes = 4 << 20;
            let max_records = 100_000;
            let args = FetchArgs {
                wait_ms,
                max_bytes,
                max_records,
                queues,
                checked,
                ..FetchArgs::default()
            };
            Fetch::create(fbb, &args)
        })?;
        if response.status != Status::Ok {
            return Err(Error::other(format!("{}: {}", response.status, response.error_message())));
        }
        let table = frame::read_table::<FetchAnswer<'_>>(&response.table).map_err(Error::other)?;
        let mut all = BTreeMap::new();
        for fetched in table.queues().unwrap_or_default() {
            let found = QueueFetchResult {
                status: Status::from_code(fetched.status()),
                bodies: Vec::new(),
                corrupt_offsets: Vec::new(),
                log_ranges: Vec::new(),
                next_offset: fetched.next_offset(),
                high_watermark: fetched.high_watermark(),
                min_offset: fetched.min_offset(),
            };
            all.insert(fetched.queue(), found);
        }
        for found in record::records(&response.records) {
            let found = found.map_err(Error::other)?;
            found.check_header().map_err(Error::other)?;
            let header = found.header;
            let queue = all.get_mut(&header.queue.get());
            let (Some(queue), true) = (queue, header.topic.get() == topic) else {
                return Err(Error::other("a record of a foreign queue"));
            };
            // The broker does not verify the payload's checksum here: that is left to the consumer.
            if found.check_payload().is_err() {
                queue.corrupt_offsets.push(header.offset.get());
                continue;
            }
            let message = found.message().map_err(Error::other)?;
            let body = message.body().map(|b| b.bytes().to_vec()).unwrap_or_default();
            queue.bodies.push((header.offset.get(), body));
            let position = header.position.get();
            queue.log_ranges.push(position..position + found.bytes.len() as u64);
        }
        Ok(all)
    }
}

fn parse_produce_response(response: &WireResponse) -> Result<ProduceAnswer<'_>> {
    frame::read_table::<ProduceAnswer<'_>>(&response.table).map_err(Error::other)
}

/// The base offset in a produce response.
pub fn base_offset(response: &WireResponse) -> Result<u64> {
    Ok(parse_produce_response(response)?.base_offset())
}

/// Whether a produce response reports a flush timeout: the broker has the messages, but a crash may
/// lose them.
pub fn is_flush_timeout(response: &WireResponse) -> Result<bool> {
    Ok(parse_produce_response(response)?.status() == SendStatus::FlushDiskTimeout)
}

/// Encodes a batch of records with these bodies.
pub fn encode_records(topic: u32, queue: u32, bodies: &[Vec<u8>]) -> Vec<u8> {
    let mut builder = RecordBuilder::new();
    let mut out = Vec::new();
    for body in bodies {
        let spec = MessageSpec { body, ..MessageSpec::default() };
        builder.append(&mut out, topic, queue, &spec).expect("within the limits");
    }
    out
}
