//! An authentication as a client sends it: two requests `Authenticate`, each after the answer to the
//! one before. Without I/O, so that every kind of connection can use it.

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

/// A whole authentication on a connection of frames.
#[derive(Debug)]
pub struct Handshake {
    credentials: Credentials,
    exchange: Option<Exchange>,
    /// The server serves nobody else.
    is_needed: bool,
}

impl Handshake {
    /// Begins, if the server's greeting says that it checks passwords. Appends the first request.
    pub fn begin(
        credentials: Option<&Credentials>,
        features: u64,
        correlation: u64,
        out: &mut Vec<u8>,
    ) -> Option<Handshake> {
        let credentials = credentials.filter(|_| features & frame::FEATURE_AUTHENTICATE != 0)?;
        let (exchange, message) = Exchange::begin(credentials);
        request(&message, correlation, out);
        let is_needed = features & frame::FEATURE_ACCESS != 0;
        let credentials = credentials.clone();
        Some(Handshake { credentials, exchange: Some(exchange), is_needed })
    }

    /// Takes an answer. Appends the next request, or returns true if the server knows this client.
    pub fn take(
        &mut self,
        answer: &Frame<'_>,
        correlation: u64,
        out: &mut Vec<u8>,
    ) -> Result<bool, String> {
        if answer.header.status() != Status::Ok {
            if !self.is_needed {
                // It has no cluster key yet, and serves everybody.
                return Ok(true);
            }
            let refusal = frame::read_table::<wire::Refusal<'_>>(answer.table).ok();
            let why = refusal.and_then(|refusal| refusal.message()).unwrap_or("no reason given");
            return Err(format!("refused this server: {why} (cluster_key_file)"));
        }
        let exchange = self.exchange.take().ok_or("sent an unsolicited response")?;
        let next = exchange.answered(&self.credentials, answer.table);
        match next.map_err(|error| error.to_string())? {
            Next::Done => Ok(true),
            Next::Send(exchange, message) => {
                self.exchange = Some(exchange);
                request(&message, correlation, out);
                Ok(false)
            }
        }
    }
}

fn request(message: &str, correlation: u64, out: &mut Vec<u8>) {
    FrameBuilder::new().request(
        out,
        Opcode::Authenticate,
        frame::ANY_SHARD,
        correlation,
        &[],
        |fbb| write(fbb, message),
    );
}
