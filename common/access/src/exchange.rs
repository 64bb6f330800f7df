//! The beginning of a connection, on the side that opens it. Without I/O, so that every kind of
//! connection can use it.
//!
//! An [`Exchange`] is an authentication: two requests `Authenticate`, each after the response to the
//! one before. A [`Handshake`] is all that one server says to another first: `Hello`, then that.

use crate::SERVER;
use crate::scram::{Asking, Expected, MECHANISM, Salted, ScramError};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection as wire;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::opcode::Opcode;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Salt, number of iterations, and what the password became with them.
type Hashed = (Vec<u8>, u32, Salted);

/// Name and password. Clones share the hashed password, which takes some ms to compute.
#[derive(Clone)]
pub struct Credentials {
    user: Arc<str>,
    password: Arc<str>,
    salted: Arc<Mutex<Option<Hashed>>>,
    /// What to try, the likeliest first, if the user may have several passwords. Clones share it.
    known: Arc<Mutex<Vec<Credentials>>>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credentials({}, ..)", self.user)
    }
}

impl Eq for Credentials {}

impl PartialEq for Credentials {
    fn eq(&self, other: &Credentials) -> bool {
        (&self.user, &self.password) == (&other.user, &other.password)
    }
}

impl Credentials {
    /// Of a user.
    pub fn new(user: impl Into<Arc<str>>, password: impl Into<Arc<str>>) -> Credentials {
        let (user, password) = (user.into(), password.into());
        Credentials { user, password, salted: Arc::default(), known: Arc::default() }
    }

    /// Of a server, with the cluster key.
    pub fn of_server(key: &str) -> Credentials {
        Credentials::new(SERVER, key)
    }

    /// Name of the user.
    pub fn user(&self) -> &str {
        &self.user
    }

    /// The password itself, for a server that knows it as the cluster key.
    pub fn password(&self) -> &str {
        &self.password
    }

    /// The user is getting another password. Servers learn that one after the other, so connections try
    /// both from now on.
    pub fn expect(&self, password: &str) {
        let mut all = self.to_try();
        // The first one is in use.
        all.truncate(1);
        all.push(Credentials::new(Arc::clone(&self.user), password));
        *self.known() = all;
    }

    /// What a connection should try, one after the other.
    pub fn to_try(&self) -> Vec<Credentials> {
        let known = self.known().clone();
        if known.is_empty() {
            let own = Credentials { known: Arc::default(), ..self.clone() };
            return vec![own];
        }
        known
    }

    /// A server took these.
    pub fn accepted(&self, these: &Credentials) {
        self.known().sort_by_key(|one| one != these);
    }

    fn known(&self) -> MutexGuard<'_, Vec<Credentials>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn salted(&self, salt: &[u8], iterations: u32) -> Salted {
        let mut known = self.salted.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((of_salt, of_iterations, salted)) = &*known
            && (of_salt.as_slice(), *of_iterations) == (salt, iterations)
        {
            return salted.clone();
        }
        let salted = Salted::new(&self.password, salt, iterations);
        *known = Some((salt.to_vec(), iterations, salted.clone()));
        salted
    }
}

/// Where an authentication is.
#[derive(Debug)]
pub enum Exchange {
    /// The client's first message was sent.
    First(Asking),
    /// The client's proof was sent.
    Last(Expected),
}

/// What follows from an answer.
#[derive(Debug)]
pub enum Next {
    /// Send this message.
    Send(Exchange, String),
    /// Both sides have proved that they know the password.
    Done,
}

impl Exchange {
    /// Begins. Returns the first message too.
    pub fn begin(credentials: &Credentials) -> (Exchange, String) {
        let (asking, first) = Asking::begin(credentials.user());
        (Exchange::First(asking), first)
    }

    /// Takes the table of an answer.
    pub fn answered(self, credentials: &Credentials, table: &[u8]) -> Result<Next, ScramError> {
        let answer = frame::read_table::<wire::AuthenticateAnswer<'_>>(table);
        let answer = answer.map_err(|_| ScramError::Malformed)?;
        let message = answer.message().bytes();
        match self {
            Exchange::First(asking) => {
                let challenge = asking.challenged(message)?;
                let salted = credentials.salted(&challenge.salt, challenge.iterations);
                let (last, expected) = challenge.prove(&salted);
                Ok(Next::Send(Exchange::Last(expected), last))
            }
            Exchange::Last(expected) => expected.check(message).map(|()| Next::Done),
        }
    }
}

/// Writes the table of a request with this message.
pub fn write(
    fbb: &mut FlatBufferBuilder<'static>,
    message: &str,
) -> WIPOffset<wire::Authenticate<'static>> {
    let args = wire::AuthenticateArgs {
        mechanism: Some(fbb.create_string(MECHANISM)),
        message: Some(fbb.create_vector(message.as_bytes())),
    };
    wire::Authenticate::create(fbb, &args)
}

/// The correlation of a handshake's requests. Each is alone in flight.
const CORRELATION: u64 = 1;

/// What a server says of itself when it connects to another.
#[derive(Debug, Clone, Copy)]
pub struct ClientHello<'a> {
    /// Its name in lists of clients.
    pub client: &'a str,
    /// The shard that is to serve the connection.
    pub shard: u16,
    /// What it understands, as `frame::FEATURE_*`.
    pub features: u64,
}

impl ClientHello<'_> {
    /// For any shard, and without features.
    pub fn new(client: &str) -> ClientHello<'_> {
        ClientHello { client, shard: frame::ANY_SHARD, features: 0 }
    }
}

/// The response to `Hello`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerHello {
    /// Name of its cluster.
    pub cluster: String,
    /// Name of the broker.
    pub broker: String,
    /// 0: a master.
    pub broker_id: u32,
    /// Its number of shards.
    pub shards: u16,
    /// A different number at each of its starts.
    pub instance: u64,
    /// Longest frame that it accepts.
    pub frame_bytes_max: u32,
    /// What it understands, as `frame::FEATURE_*`.
    pub features: u64,
}

impl ServerHello {
    fn read(table: &[u8]) -> Result<ServerHello, HandshakeError> {
        let hello = frame::read_table::<wire::HelloAnswer<'_>>(table)
            .map_err(|error| HandshakeError::Malformed(error.to_string()))?;
        Ok(ServerHello {
            cluster: hello.cluster().unwrap_or_default().to_owned(),
            broker: hello.broker().unwrap_or_default().to_owned(),
            broker_id: hello.broker_id(),
            shards: hello.shards(),
            instance: hello.instance(),
            frame_bytes_max: hello.max_frame_bytes(),
            features: hello.features(),
        })
    }
}

/// Why a handshake failed. The connection is of no use then.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HandshakeError {
    /// The other side does not serve this connection.
    #[error("it refused the connection with {0}: {1}")]
    Refused(Status, String),
    /// The other side does not accept the cluster key.
    #[error("it refused this server with {0}: {1} (cluster_key_file)")]
    Unauthenticated(Status, String),
    /// The response to `Hello` cannot be read.
    #[error("it sent a malformed Hello response: {0}")]
    Malformed(String),
    /// A frame that is no response to the last request.
    #[error("it sent an unsolicited response")]
    Unsolicited,
    /// The other side does not prove that it has the cluster key.
    #[error(transparent)]
    Proof(#[from] ScramError),
}

/// `Hello`, and the authentication if both sides have a use for it.
#[derive(Debug)]
pub struct Handshake {
    credentials: Option<Credentials>,
    server: ServerHello,
    awaited: Awaited,
}

#[derive(Debug)]
enum Awaited {
    Hello,
    Authenticate(Exchange),
    Nothing,
}

impl Handshake {
    /// Begins. Appends the first request.
    pub fn begin(
        hello: ClientHello<'_>,
        credentials: Option<&Credentials>,
        out: &mut Vec<u8>,
    ) -> Handshake {
        let ClientHello { client, shard, features } = hello;
        FrameBuilder::new().request(out, Opcode::Hello, shard, CORRELATION, &[], |fbb| {
            let (version, client) = (u16::from(frame::VERSION), Some(fbb.create_string(client)));
            let args = wire::HelloArgs { version, features, shard, client, ..Default::default() };
            wire::Hello::create(fbb, &args)
        });
        let (credentials, server) = (credentials.cloned(), ServerHello::default());
        Handshake { credentials, server, awaited: Awaited::Hello }
    }

    /// Takes a response, and appends the next request unless the handshake [is done](Self::is_done).
    /// Returns who the other side is, so that a wrong server can be left before it gets that request.
    pub fn take(
        &mut self,
        response: &Frame<'_>,
        out: &mut Vec<u8>,
    ) -> Result<&ServerHello, HandshakeError> {
        let (opcode, status) = (response.header.opcode(), response.header.status());
        let awaited = std::mem::replace(&mut self.awaited, Awaited::Nothing);
        let next = match (awaited, opcode, &self.credentials) {
            (Awaited::Hello, Some(Opcode::Hello), credentials) if status == Status::Ok => {
                self.server = ServerHello::read(response.table)?;
                let checks_passwords = self.server.features & frame::FEATURE_AUTHENTICATE != 0;
                credentials.as_ref().filter(|_| checks_passwords).map(Exchange::begin)
            }
            (Awaited::Authenticate(exchange), Some(Opcode::Authenticate), Some(credentials)) => {
                if status == Status::Ok {
                    match exchange.answered(credentials, response.table)? {
                        Next::Send(exchange, message) => Some((exchange, message)),
                        Next::Done => None,
                    }
                } else if self.server.features & frame::FEATURE_ACCESS == 0 {
                    // It has no cluster key yet, and serves everybody.
                    None
                } else {
                    return Err(HandshakeError::Unauthenticated(status, reason(response).into()));
                }
            }
            _ if status == Status::Ok => return Err(HandshakeError::Unsolicited),
            _ => return Err(HandshakeError::Refused(status, reason(response).into())),
        };
        if let Some((exchange, message)) = next {
            let (opcode, shard) = (Opcode::Authenticate, frame::ANY_SHARD);
            FrameBuilder::new()
                .request(out, opcode, shard, CORRELATION, &[], |fbb| write(fbb, &message));
            self.awaited = Awaited::Authenticate(exchange);
        }
        Ok(&self.server)
    }

    /// Whether other requests may be sent, given that [`Handshake::take`] has not failed.
    pub fn is_done(&self) -> bool {
        matches!(self.awaited, Awaited::Nothing)
    }
}

/// Returns the text of a response whose status is an error.
pub fn reason<'a>(response: &Frame<'a>) -> &'a str {
    let refusal = frame::read_table::<wire::Refusal<'_>>(response.table).ok();
    refusal.and_then(|refusal| refusal.message()).unwrap_or("no reason given")
}
