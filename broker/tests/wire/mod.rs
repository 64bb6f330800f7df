//! A small blocking client, which shares only the schema with the broker, and broker processes.

use ringmq_schema::admin::{
    CreateGroup, CreateGroupArgs, CreateTopic, CreateTopicArgs, GroupAnswer, Topic, TopicAnswer,
    TopicArgs,
};
use ringmq_schema::build::{FrameBuilder, MessageSpec, RecordBuilder};
use ringmq_schema::connection::{Hello, HelloArgs, Refusal};
use ringmq_schema::consume::{
    CommitEntry, CommitOffsets, CommitOffsetsArgs, Fetch, FetchAnswer, FetchArgs, FetchQueue,
    MemberId,
};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{self, ANY_SHARD, Frame, HEADER_BYTES};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{Produce, ProduceAnswer, ProduceArgs};
use ringmq_schema::record;
use ringmq_test_support::WAIT_TIMEOUT;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// A complete response frame.
pub struct RawResponse(Vec<u8>);

impl RawResponse {
    pub fn frame(&self) -> Frame<'_> {
        frame::parse(&self.0, u32::MAX).unwrap().unwrap()
    }

    pub fn status(&self) -> Status {
        self.frame().header.status()
    }

    pub fn error_text(&self) -> String {
        let frame = self.frame();
        let error = frame::read_table::<Refusal<'_>>(frame.table).unwrap();
        format!("{}: {}", self.status(), error.message().unwrap_or_default())
    }

    pub fn expect_ok(self) -> RawResponse {
        assert_eq!(self.status(), Status::Ok, "{}", self.error_text());
        self
    }
}

/// A blocking connection to a broker that sends and receives raw frames.
pub struct RawConnection {
    pub stream: TcpStream,
    frames: FrameBuilder,
    next_correlation: u64,
}

impl RawConnection {
    /// Connects without sending anything.
    pub fn connect_without_hello(address: &str) -> RawConnection {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        RawConnection { stream, frames: FrameBuilder::new(), next_correlation: 1 }
    }

    /// Connects and sends `Hello` for a shard.
    pub fn connect(address: &str, shard: u16) -> RawConnection {
        let mut wire = RawConnection::connect_without_hello(address);
        wire.hello(shard).expect_ok();
        wire
    }

    pub fn hello(&mut self, shard: u16) -> RawResponse {
        self.request(Opcode::Hello, ANY_SHARD, &[], |fbb| {
            let client = Some(fbb.create_string("test"));
            Hello::create(fbb, &HelloArgs { version: 1, shard, client, ..Default::default() })
        })
    }

    /// Sends a request and waits for its response.
    pub fn request<T>(
        &mut self,
        opcode: Opcode,
        shard: u16,
        run: &[u8],
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> RawResponse {
        let sent = self.send(opcode, shard, run, build);
        let response = self.receive().expect("the broker answers");
        assert_eq!(response.frame().header.correlation.get(), sent);
        response
    }

    /// Sends a request. Returns its correlation id.
    pub fn send<T>(
        &mut self,
        opcode: Opcode,
        shard: u16,
        run: &[u8],
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> u64 {
        let mut out = Vec::new();
        let correlation = self.next_correlation;
        self.next_correlation += 1;
        self.frames.request(&mut out, opcode, shard, correlation, run, build);
        self.stream.write_all(&out).unwrap();
        correlation
    }

    /// Returns the next frame, or `None` if the connection has ended.
    pub fn receive(&mut self) -> Option<RawResponse> {
        let mut bytes = vec![0; HEADER_BYTES];
        self.stream.read_exact(&mut bytes).ok()?;
        let header = frame::parse_header(&bytes, u32::MAX).unwrap().unwrap();
        bytes.resize(header.length.get() as usize, 0);
        self.stream.read_exact(&mut bytes[HEADER_BYTES..]).ok()?;
        Some(RawResponse(bytes))
    }

    /// Whether the broker closes the connection.
    pub fn is_closed(&mut self) -> bool {
        use std::io::ErrorKind::{TimedOut, WouldBlock};
        // Shorter than the default `frame_timeout`, which closes any connection within a frame.
        self.stream.set_read_timeout(Some(Duration::from_secs(25))).unwrap();
        let read = self.stream.read_exact(&mut [0; HEADER_BYTES]);
        read.is_err_and(|error| !matches!(error.kind(), TimedOut | WouldBlock))
    }

    /// Creates a topic. Returns its id.
    pub fn create_topic(&mut self, name: &str, queues: u32) -> u32 {
        let response = self.request(Opcode::CreateTopic, ANY_SHARD, &[], |fbb| {
            let name = Some(fbb.create_string(name));
            let read_queues = queues;
            let write_queues = queues;
            let args = TopicArgs { name, read_queues, write_queues, ..TopicArgs::default() };
            let topic = Some(Topic::create(fbb, &args));
            CreateTopic::create(fbb, &CreateTopicArgs { topic })
        });
        let response = response.expect_ok();
        let table = frame::read_table::<TopicAnswer<'_>>(response.frame().table).unwrap();
        table.topic().unwrap().id()
    }

    /// Creates a consumer group and commits offset 0 for the topic's first queue, on shard 0.
    pub fn create_group_at_offset_zero(&mut self, name: &str, topic: u32) {
        let response = self.request(Opcode::CreateGroup, ANY_SHARD, &[], |fbb| {
            let name = Some(fbb.create_string(name));
            CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None, declares: false })
        });
        let response = response.expect_ok();
        let table = frame::read_table::<GroupAnswer<'_>>(response.frame().table).unwrap();
        let group = table.group().unwrap().id();
        let committed = self.request(Opcode::CommitOffsets, 0, &[], |fbb| {
            let entries = Some(fbb.create_vector(&[CommitEntry::new(topic, 0, 0, 0, 0, 0)]));
            let member = Some(&MemberId([7; 16]));
            let args = CommitOffsetsArgs { group, member, entries, ..Default::default() };
            CommitOffsets::create(fbb, &args)
        });
        committed.expect_ok();
    }

    /// Sends a batch to a queue. Returns the offset of its first message, or the error.
    pub fn produce(
        &mut self,
        topic: u32,
        queue: u32,
        shard: u16,
        bodies: &[&[u8]],
    ) -> Result<u64, String> {
        let run = encode_records(topic, queue, bodies);
        let records = bodies.len() as u32;
        let response = self.request(Opcode::Produce, shard, &run, |fbb| {
            Produce::create(fbb, &ProduceArgs { topic, queue, records, ..Default::default() })
        });
        if response.status() != Status::Ok {
            return Err(response.error_text());
        }
        let table = frame::read_table::<ProduceAnswer<'_>>(response.frame().table).unwrap();
        Ok(table.base_offset())
    }

    /// Sends a fetch for a queue from `offset`. Returns the correlation id.
    pub fn send_fetch(&mut self, topic: u32, queue: u32, shard: u16, offset: u64) -> u64 {
        self.send(Opcode::Fetch, shard, &[], |fbb| {
            let queues = fbb.create_vector(&[FetchQueue::new(topic, queue, offset, 0, 0, 0)]);
            let args = FetchArgs {
                queues: Some(queues),
                wait_ms: 500,
                max_bytes: 1 << 20,
                max_records: 10_000,
                ..FetchArgs::default()
            };
            Fetch::create(fbb, &args)
        })
    }

    /// Returns the bodies of a queue from an offset on, as many as one response has.
    pub fn fetch(&mut self, topic: u32, queue: u32, shard: u16, offset: u64) -> Vec<Vec<u8>> {
        let sent = self.send_fetch(topic, queue, shard, offset);
        let response = self.receive().expect("the broker answers").expect_ok();
        assert_eq!(response.frame().header.correlation.get(), sent);
        frame::read_table::<FetchAnswer<'_>>(response.frame().table).unwrap();
        let records = record::records(response.frame().records);
        let body = |record: Result<_, _>| {
            let record: record::RecordRef<'_> = record.unwrap();
            record.check_payload().unwrap();
            record.message().unwrap().body().unwrap().bytes().to_vec()
        };
        records.map(body).collect()
    }
}

/// Builds records with these bodies.
pub fn encode_records(topic: u32, queue: u32, bodies: &[&[u8]]) -> Vec<u8> {
    let mut run = Vec::new();
    let mut builder = RecordBuilder::new();
    for body in bodies {
        let spec = MessageSpec { body, ..MessageSpec::default() };
        builder.append(&mut run, topic, queue, &spec).unwrap();
    }
    run
}

/// A broker process; killed when dropped.
pub struct BrokerProcess {
    child: Child,
    pub address: String,
    pub ready_line: String,
}

impl BrokerProcess {
    /// Creates a temporary directory on a real disk, removed when dropped.
    pub fn temp_dir() -> tempfile::TempDir {
        tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
    }

    pub fn command(data: &Path) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ringmq-broker"));
        command.env_clear().arg("--data-dir").arg(data);
        // Set by the environment, so that flags of a test can override it.
        let settings = [
            ("PORT", "0"),
            ("HTTP_LISTEN", "off"),
            ("SEGMENT_BYTES", "8 MiB"),
            ("DISK_FREE_BYTES", "0"),
        ];
        for (name, value) in settings {
            command.env(format!("RINGMQ_{name}"), value);
        }
        if let Ok(runtime) = std::env::var("RINGMQ_RUNTIME") {
            command.env("RINGMQ_RUNTIME", runtime);
        }
        command.stdout(Stdio::piped());
        command
    }

    /// Starts a broker and waits until it is ready.
    pub fn start(data: &Path, flags: &[&str]) -> BrokerProcess {
        let mut command = BrokerProcess::command(data);
        command.args(flags);
        BrokerProcess::spawn(command)
    }

    /// Spawns a broker command and waits for its ready line.
    pub fn spawn(mut command: Command) -> BrokerProcess {
        let mut child = command.spawn().unwrap();
        let mut ready = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut ready).unwrap();
        let address = ready.split_whitespace().find_map(|word| word.strip_prefix("listen="));
        let address = address.expect("a ready line with the address").to_owned();
        BrokerProcess { child, address, ready_line: ready }
    }

    /// Returns the CPU time that the broker has used, in hundredths of a second.
    pub fn cpu_ticks(&self) -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.id())).unwrap();
        let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
        fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Sends SIGTERM and returns the exit code.
    pub fn terminate(mut self) -> Option<i32> {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        self.child.wait().unwrap().code()
    }
}

impl Drop for BrokerProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the data directory of a broker in these tests.
pub fn data_dir(dir: &tempfile::TempDir) -> PathBuf {
    dir.path().join("data")
}
