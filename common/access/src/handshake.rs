//! The client side of the connection handshake. Without I/O, so that every kind of connection can
//! use it.
//!
//! An [`AuthExchange`] is a SCRAM authentication: two `Authenticate` requests in sequence. A
//! [`Handshake`] opens a connection between servers: `Hello`, then the authentication.

use crate::SERVER_USER;
use crate::scram::{MECHANISM, SaltedPassword, ScramClient, ScramError, ServerSignature};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection as wire;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::hello;
use ringmq_schema::opcode::Opcode;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Salt, iteration count, and the password hashed with them.
type CachedPasswordHash = (Vec<u8>, u32, SaltedPassword);

/// Name and password. Clones share the hashed password, which takes some ms to compute.
#[derive(Clone)]
pub struct Credentials {
    user: Arc<str>,
    password: Arc<str>,
    cached_hash: Arc<Mutex<Option<CachedPasswordHash>>>,
    /// The credentials to try, the likeliest first, if the user may have several passwords. Clones
    /// share it.
    password_candidates: Arc<Mutex<Vec<Credentials>>>,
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
    /// Creates the credentials of a user.
    pub fn new(user: impl Into<Arc<str>>, password: impl Into<Arc<str>>) -> Credentials {
        Credentials {
            user: user.into(),
            password: password.into(),
            cached_hash: Arc::default(),
            password_candidates: Arc::default(),
        }
    }

    /// Creates the credentials of a server from the cluster key.
    pub fn for_server(key: &str) -> Credentials {
        Credentials::new(SERVER_USER, key)
    }

    /// Name of the user.
    pub fn user(&self) -> &str {
        &self.user
    }

    /// The password itself, for a server that knows it as the cluster key.
    pub fn password(&self) -> &str {
        &self.password
    }

    /// Adds the new password during a password change. Servers learn it one after the other, so
    /// connections try both from now on.
    pub fn add_next_password(&self, password: &str) {
        let mut all = self.candidates();
        // Keep only the password in use.
        all.truncate(1);
        all.push(Credentials::new(Arc::clone(&self.user), password));
        *self.lock_candidates() = all;
    }

    /// The credentials that a connection should try, in order.
    pub fn candidates(&self) -> Vec<Credentials> {
        let known = self.lock_candidates().clone();
        if known.is_empty() {
            let own = Credentials { password_candidates: Arc::default(), ..self.clone() };
            return vec![own];
        }
        known
    }

    /// Moves the credentials that a server accepted to the front of the candidates.
    pub fn mark_accepted(&self, accepted: &Credentials) {
        self.lock_candidates().sort_by_key(|one| one != accepted);
    }

    fn lock_candidates(&self) -> MutexGuard<'_, Vec<Credentials>> {
        self.password_candidates.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn salted_password(&self, salt: &[u8], iterations: u32) -> SaltedPassword {
        let mut cached = self.cached_hash.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((cached_salt, cached_iterations, salted)) = &*cached
            && (cached_salt.as_slice(), *cached_iterations) == (salt, iterations)
        {
            return salted.clone();
        }
        let salted = SaltedPassword::new(&self.password, salt, iterations);
        *cached = Some((salt.to_vec(), iterations, salted.clone()));
        salted
    }
}

/// The client's state in a SCRAM authentication.
#[derive(Debug)]
pub enum AuthExchange {
    /// The client's first message was sent.
    FirstSent(ScramClient),
    /// The client's proof was sent.
    ProofSent(ServerSignature),
}

/// What the client does after an `Authenticate` response.
#[derive(Debug)]
pub enum AuthStep {
    /// Send this message.
    Send(AuthExchange, String),
    /// Both sides have proved that they know the password.
    Done,
}

impl AuthExchange {
    /// Starts an authentication. Also returns the client-first message.
    pub fn begin(credentials: &Credentials) -> (AuthExchange, String) {
        let (client_first, first) = ScramClient::begin(credentials.user());
        (AuthExchange::FirstSent(client_first), first)
    }

    /// Handles the table of an `Authenticate` response.
    pub fn handle_response(
        self,
        credentials: &Credentials,
        table: &[u8],
    ) -> Result<AuthStep, ScramError> {
        let response = frame::read_table::<wire::AuthenticateAnswer<'_>>(table);
        let response = response.map_err(|_| ScramError::Malformed)?;
        let message = response.message().bytes();
        match self {
            AuthExchange::FirstSent(client_first) => {
                let challenge = client_first.parse_challenge(message)?;
                let salted = credentials.salted_password(&challenge.salt, challenge.iterations);
                let (last, expected) = challenge.prove(&salted);
                Ok(AuthStep::Send(AuthExchange::ProofSent(expected), last))
            }
            AuthExchange::ProofSent(expected) => expected.check(message).map(|()| AuthStep::Done),
        }
    }
}

/// Builds an `Authenticate` request with this SCRAM message.
pub fn build_authenticate(
    fbb: &mut FlatBufferBuilder<'static>,
    message: &str,
) -> WIPOffset<wire::Authenticate<'static>> {
    let args = wire::AuthenticateArgs {
        mechanism: Some(fbb.create_string(MECHANISM)),
        message: Some(fbb.create_vector(message.as_bytes())),
    };
    wire::Authenticate::create(fbb, &args)
}

/// The correlation of a handshake's requests. Only one is in flight at a time.
const CORRELATION: u64 = 1;

/// The `Hello` that a server sends when it connects to another.
#[derive(Debug, Clone, Copy)]
pub struct ClientHello<'a> {
    /// The connecting server's name in client lists.
    pub client: &'a str,
    /// The shard that is to serve the connection.
    pub shard: u16,
}

impl ClientHello<'_> {
    /// Creates a `Hello` for any shard.
    pub fn new(client: &str) -> ClientHello<'_> {
        ClientHello { client, shard: frame::ANY_SHARD }
    }
}

/// The response to `Hello`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerHello {
    /// Name of the server's cluster.
    pub cluster: String,
    /// Name of the broker.
    pub broker: String,
    /// Id of the broker in its replica set. 0: a master.
    pub broker_id: u32,
    /// The broker's number of shards.
    pub shards: u16,
    /// The server's incarnation: different after each start.
    pub incarnation: u64,
    /// Longest frame that the server accepts.
    pub frame_bytes_max: u32,
    /// Whether the server serves only authenticated users.
    pub has_access_control: bool,
}

impl ServerHello {
    fn read(table: &[u8]) -> Result<ServerHello, HandshakeError> {
        let hello = frame::read_table::<wire::HelloAnswer<'_>>(table)
            .map_err(|error| HandshakeError::Malformed(error.to_string()))?;
        if let Some(server) = hello::too_old_server(&hello) {
            return Err(HandshakeError::TooOld(hello::too_old_message(server)));
        }
        Ok(ServerHello {
            cluster: hello.cluster().unwrap_or_default().to_owned(),
            broker: hello.broker().unwrap_or_default().to_owned(),
            broker_id: hello.broker_id(),
            shards: hello.shards(),
            incarnation: hello.instance(),
            frame_bytes_max: hello.max_frame_bytes(),
            has_access_control: hello.features() & hello::FEATURE_ACCESS != 0,
        })
    }
}

/// Why a handshake failed. The connection is of no use then.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HandshakeError {
    /// The peer rejected the connection.
    #[error("it refused the connection with {0}: {1}")]
    Rejected(Status, String),
    /// The peer is older than [`hello::OLDEST_RELEASE`].
    #[error("{0}")]
    TooOld(String),
    /// The other side does not accept the cluster key.
    #[error("it refused this server with {0}: {1} (cluster_key_file)")]
    Unauthenticated(Status, String),
    /// The response to `Hello` cannot be read.
    #[error("it sent a malformed Hello response: {0}")]
    Malformed(String),
    /// A frame that is not the response to the last request.
    #[error("it sent an unsolicited response")]
    Unsolicited,
    /// The other side does not prove that it has the cluster key.
    #[error(transparent)]
    Proof(#[from] ScramError),
}

/// The state of a handshake between servers: `Hello`, then authentication if this side has a key.
#[derive(Debug)]
pub struct Handshake {
    credentials: Option<Credentials>,
    server: ServerHello,
    awaited: AwaitedResponse,
}

#[derive(Debug)]
enum AwaitedResponse {
    Hello,
    Authenticate(AuthExchange),
    Nothing,
}

impl Handshake {
    /// Starts a handshake, and appends the `Hello` request to `out`.
    pub fn begin(
        hello: ClientHello<'_>,
        credentials: Option<&Credentials>,
        out: &mut Vec<u8>,
    ) -> Handshake {
        let ClientHello { client, shard } = hello;
        FrameBuilder::new().request(out, Opcode::Hello, shard, CORRELATION, &[], |fbb| {
            let (version, features) = (hello::VERSION, hello::FEATURES);
            let client = Some(fbb.create_string(client));
            let args = wire::HelloArgs { version, features, shard, client, ..Default::default() };
            wire::Hello::create(fbb, &args)
        });
        let credentials = credentials.cloned();
        let server = ServerHello::default();
        Handshake { credentials, server, awaited: AwaitedResponse::Hello }
    }

    /// Handles a response, and appends the next request unless the handshake [is
    /// done](Self::is_done). Returns the peer's identity, so that the caller can disconnect from a
    /// wrong server before sending that request.
    pub fn handle_response(
        &mut self,
        response: &Frame<'_>,
        out: &mut Vec<u8>,
    ) -> Result<&ServerHello, HandshakeError> {
        let opcode = response.header.opcode();
        let status = response.header.status();
        let awaited = std::mem::replace(&mut self.awaited, AwaitedResponse::Nothing);
        let next = match (awaited, opcode, &self.credentials) {
            (AwaitedResponse::Hello, Some(Opcode::Hello), credentials) if status == Status::Ok => {
                self.server = ServerHello::read(response.table)?;
                credentials.as_ref().map(AuthExchange::begin)
            }
            (
                AwaitedResponse::Authenticate(exchange),
                Some(Opcode::Authenticate),
                Some(credentials),
            ) => {
                if status == Status::Ok {
                    match exchange.handle_response(credentials, response.table)? {
                        AuthStep::Send(exchange, message) => Some((exchange, message)),
                        AuthStep::Done => None,
                    }
                } else if !self.server.has_access_control {
                    // The peer has no cluster key yet, and requires no authentication.
                    None
                } else {
                    return Err(HandshakeError::Unauthenticated(
                        status,
                        error_message(response).into(),
                    ));
                }
            }
            _ if status == Status::Ok => return Err(HandshakeError::Unsolicited),
            _ => return Err(HandshakeError::Rejected(status, error_message(response).into())),
        };
        if let Some((exchange, message)) = next {
            let opcode = Opcode::Authenticate;
            let shard = frame::ANY_SHARD;
            FrameBuilder::new().request(out, opcode, shard, CORRELATION, &[], |fbb| {
                build_authenticate(fbb, &message)
            });
            self.awaited = AwaitedResponse::Authenticate(exchange);
        }
        Ok(&self.server)
    }

    /// Whether other requests may be sent, given that [`Handshake::handle_response`] has not failed.
    pub fn is_done(&self) -> bool {
        matches!(self.awaited, AwaitedResponse::Nothing)
    }
}

/// Returns the text of a response whose status is an error.
pub fn error_message<'a>(response: &Frame<'a>) -> &'a str {
    let refusal = frame::read_table::<wire::Refusal<'_>>(response.table).ok();
    refusal.and_then(|refusal| refusal.message()).unwrap_or("no reason given")
}
