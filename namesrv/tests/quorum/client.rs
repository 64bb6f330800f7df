//! A blocking test client for the controller, and its decoded entries.

use ringmq_access::handshake::{self, AuthExchange, AuthStep, Credentials};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Hello, HelloArgs, Refusal};
use ringmq_schema::controller::SetEntry;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{self, ANY_SHARD};
use ringmq_schema::hello;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::{RegisterBroker, RegisterBrokerArgs};
use ringmq_test_kit::WAIT_TIMEOUT;
use ringmq_tls::{BlockingStream, TlsConnector};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// An owned copy of a `SetEntry` from the wire.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DecodedSetEntry {
    pub group: u64,
    pub change_number: u64,
    pub epoch: u32,
    pub version: u64,
    pub master: u32,
    pub master_incarnation: u64,
    pub electing_epoch: u32,
    pub everyone: bool,
    pub loss_accepted: bool,
    /// By replica number: its id, whether it is in sync, and the ms since its last heartbeat.
    pub replicas: BTreeMap<u32, (u64, bool, u32)>,
    pub rival_masters: Vec<u32>,
}

impl DecodedSetEntry {
    pub fn new(entry: &SetEntry<'_>) -> DecodedSetEntry {
        let replicas = entry.replicas().unwrap().iter();
        DecodedSetEntry {
            group: entry.group(),
            change_number: entry.change(),
            epoch: entry.epoch(),
            version: entry.version(),
            master: entry.master(),
            master_incarnation: entry.master_run(),
            electing_epoch: entry.electing(),
            everyone: entry.everyone(),
            loss_accepted: entry.loss_accepted(),
            replicas: replicas.map(|r| (r.replica(), (r.id(), r.in_sync(), r.idle_ms()))).collect(),
            rival_masters: entry.rivals().unwrap().iter().collect(),
        }
    }

    pub fn in_sync(&self) -> Vec<u32> {
        self.replicas.iter().filter(|(_, (_, in_sync, _))| *in_sync).map(|(n, _)| *n).collect()
    }
}

/// A response: opcode, correlation, status and table.
pub type RawResponse = (Opcode, u64, Status, Vec<u8>);

pub fn error_message(table: &[u8]) -> String {
    frame::read_table::<Refusal<'_>>(table).unwrap().message().unwrap().to_owned()
}

/// Returns the entry in a response, or its error.
pub fn decode_entry(status: Status, table: &[u8]) -> Result<DecodedSetEntry, String> {
    match status {
        Status::Ok => Ok(DecodedSetEntry::new(&frame::read_table::<SetEntry<'_>>(table).unwrap())),
        _ => Err(format!("{status}: {}", error_message(table))),
    }
}

pub struct ControllerTestClient {
    socket: TcpStream,
    stream: BlockingStream,
    input: Vec<u8>,
    correlation: u64,
}

type Fbb = FlatBufferBuilder<'static>;

impl ControllerTestClient {
    pub fn connect(address: &str) -> io::Result<ControllerTestClient> {
        ControllerTestClient::handshake(address, None)
    }

    /// Connects with TLS, and authenticates.
    pub fn connect_secure(
        address: &str,
        tls: &TlsConnector,
        user: &Credentials,
    ) -> io::Result<ControllerTestClient> {
        let mut client = ControllerTestClient::handshake(address, Some(tls))?;
        let (mut exchange, mut message) = AuthExchange::begin(user);
        loop {
            let (_, table) = client
                .call(Opcode::Authenticate, |fbb| handshake::build_authenticate(fbb, &message));
            match exchange.handle_response(user, &table).unwrap() {
                AuthStep::Done => return Ok(client),
                AuthStep::Send(next, text) => (exchange, message) = (next, text),
            }
        }
    }

    fn handshake(address: &str, tls: Option<&TlsConnector>) -> io::Result<ControllerTestClient> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        let session = tls.map(|tls| tls.new_session(address)).transpose()?;
        let stream = BlockingStream::new(socket.try_clone()?, session)?;
        let mut client = ControllerTestClient { socket, stream, input: Vec::new(), correlation: 0 };
        client.send(Opcode::Hello, |fbb| {
            Hello::create(fbb, &HelloArgs { version: hello::VERSION, ..HelloArgs::default() })
        })?;
        let response = client.receive(WAIT_TIMEOUT)?;
        response.map(|_| client).ok_or_else(|| ErrorKind::TimedOut.into())
    }

    pub fn send<T>(
        &mut self,
        opcode: Opcode,
        build: impl FnOnce(&mut Fbb) -> WIPOffset<T>,
    ) -> io::Result<u64> {
        let mut out = Vec::new();
        self.correlation += 1;
        FrameBuilder::new().request(&mut out, opcode, ANY_SHARD, self.correlation, &[], build);
        self.stream.write_all(&out)?;
        self.stream.flush()?;
        Ok(self.correlation)
    }

    /// Returns the next response, if one arrives in time.
    pub fn receive(&mut self, wait: Duration) -> io::Result<Option<RawResponse>> {
        loop {
            if let Some(frame) = frame::parse(&self.input, u32::MAX).map_err(io::Error::other)? {
                let header = frame.header;
                let table = frame.table.to_vec();
                let opcode = header.opcode().unwrap();
                let length = header.length.get() as usize;
                let response = (opcode, header.correlation.get(), header.status(), table);
                self.input.drain(..length);
                return Ok(Some(response));
            }
            self.socket.set_read_timeout(Some(wait))?;
            let mut bytes = [0; 16 << 10];
            match self.stream.read(&mut bytes) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(read) => self.input.extend_from_slice(&bytes[..read]),
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) =>
                {
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends a request and waits for its response.
    pub fn call<T>(
        &mut self,
        opcode: Opcode,
        build: impl FnOnce(&mut Fbb) -> WIPOffset<T>,
    ) -> (Status, Vec<u8>) {
        let sent = self.send(opcode, build).unwrap();
        let (_, correlation, status, table) = self.receive(WAIT_TIMEOUT).unwrap().unwrap();
        assert_eq!(correlation, sent);
        (status, table)
    }

    /// Like `call`, for a request whose response is a `SetEntry`.
    pub fn call_for_entry<T>(
        &mut self,
        opcode: Opcode,
        build: impl FnOnce(&mut Fbb) -> WIPOffset<T>,
    ) -> Result<DecodedSetEntry, String> {
        let (status, table) = self.call(opcode, build);
        decode_entry(status, &table)
    }

    /// Registers a broker without topics for routes.
    pub fn register_route(&mut self, broker: &str, address: &str) -> Result<(), String> {
        let (status, table) = self.call(Opcode::RegisterBroker, |fbb| {
            let cluster = Some(fbb.create_string("test"));
            let broker = Some(fbb.create_string(broker));
            let instance =
                address.bytes().fold(1_u64, |sum, byte| (sum * 31 + u64::from(byte)) % (1 << 40));
            let address = Some(fbb.create_string(address));
            let known = RegisterBrokerArgs { cluster, broker, address, ..Default::default() };
            RegisterBroker::create(fbb, &RegisterBrokerArgs { instance, shards: 1, ..known })
        });
        if status == Status::Ok { Ok(()) } else { Err(error_message(&table)) }
    }
}
