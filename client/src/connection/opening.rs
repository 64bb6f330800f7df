//! Opening a connection: TCP, TLS, `Hello` and authentication.

use super::secured::{Secured, explained};
use super::{Identity, Opening, Request, Socket, Tables, broken};
use crate::background::spawn_guarded;
use crate::boxed::BoxFuture;
use crate::clock::ServerClock;
use crate::deadline;
use crate::error::{Error, ErrorKind, Result};
use crate::race::{first_of, joined};
use crate::types::unix_ms;
use bytes::Bytes;
use ringmq_access::exchange::{self, Credentials, Exchange, Next};
use ringmq_access::scram::ScramError;
use ringmq_schema::connection::{Hello, HelloAnswer, HelloArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, FEATURE_ACCESS, FEATURE_AUTHENTICATE};
use ringmq_schema::opcode::Opcode;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};

impl Socket {
    /// Connects, and exchanges greetings.
    pub(crate) fn open(
        address: Arc<str>,
        opening: Opening,
    ) -> BoxFuture<'static, Result<Arc<Socket>>> {
        Box::pin(async move {
            let limit = opening.limit;
            let mut until = deadline::after(limit);
            let opened =
                deadline::within(&mut until, pin!(Socket::open_any(&address, &opening))).await;
            match opened {
                Ok(Ok(connection)) => {
                    tokio::spawn(Arc::clone(&connection).watch(opening));
                    Ok(connection)
                }
                Ok(Err(error)) => Err(error.unsent()),
                Err(cause) => {
                    let text = format!("no response within {limit:?}");
                    Err(Error::new(ErrorKind::Unreachable, "connect", text)
                        .on(&*address)
                        .because(cause))
                }
            }
        })
    }

    /// Tries every address that the name resolves to.
    pub(super) async fn open_any(address: &Arc<str>, opening: &Opening) -> Result<Arc<Socket>> {
        let unreachable = |cause: io::Error| {
            Error::new(ErrorKind::Unreachable, "connect", format!("{cause}"))
                .on(&**address)
                .because(cause)
        };
        let found = tokio::net::lookup_host(&**address).await.map_err(unreachable)?;
        let open_one = |at: SocketAddr| async move {
            let stream = TcpStream::connect(at).await.map_err(unreachable)?;
            Socket::greet(stream, Arc::clone(address), opening).await.map_err(explained)
        };
        let opened = first_of(found.map(open_one).collect()).await;
        opened.map_err(|failures| {
            joined(failures).unwrap_or_else(|| {
                let text = "the name resolves to no address";
                Error::new(ErrorKind::Unreachable, "connect", text).on(&**address)
            })
        })
    }

    async fn greet(stream: TcpStream, address: Arc<str>, opening: &Opening) -> Result<Arc<Socket>> {
        stream.set_nodelay(true).map_err(|cause| broken("connect", &address, cause))?;
        let peer = stream.peer_addr().map_err(|cause| broken("connect", &address, cause))?;
        let (stream, secured) = match &opening.tls {
            Some(connector) => {
                let known_as = opening.known_as.as_ref().unwrap_or(&address);
                let begun = Secured::begin(stream, connector, known_as).await;
                begun.map_err(|cause| broken("connect", &address, cause))?
            }
            None => (stream, None),
        };
        let (incoming, stream) = stream.into_split();
        let connection = Arc::new(Socket {
            stream,
            secured,
            address,
            peer,
            clock: Mutex::new(ServerClock::showing(unix_ms(SystemTime::now()))),
            instance: AtomicU64::new(0),
            features: AtomicU64::new(0),
            state: Mutex::default(),
            heard: AtomicU64::new(0),
            asked: Notify::new(),
            unwritten: Notify::new(),
            closed: watch::Sender::new(false),
        });
        let pushes = opening.pushes.clone();
        let socket = Arc::clone(&connection);
        // A client that outlives this runtime then opens another connection.
        spawn_guarded(Arc::clone(&connection).read_frames(incoming, pushes), move || {
            let text = "the Tokio runtime that opened the connection has ended";
            let error = Error::new(ErrorKind::Unknown, "read", text).on(&*socket.address);
            socket.close(error.because(Error::closed("read")));
        });
        tokio::spawn(Arc::clone(&connection).write_frames());
        let guard = CloseUnlessKept(Some(&connection));
        let server = connection.hello(opening).await?;
        if let Some(expected) = opening.expected.as_ref().filter(|expected| **expected != server) {
            let text = format!("connected to {server} instead of {expected}");
            return Err(
                Error::new(ErrorKind::Unreachable, "connect", text).on(&*connection.address)
            );
        }
        if let Some(cluster) = opening.cluster.as_ref().filter(|name| **name != server.cluster) {
            let text =
                format!("selecting the cluster {cluster} needs name servers of 0.4.0 or later");
            return Err(
                Error::new(ErrorKind::Unsupported, "connect", text).on(&*connection.address)
            );
        }
        if let Some(credentials) = &opening.credentials {
            connection.authenticate(credentials).await?;
        }
        guard.keep();
        tracing::debug!(address = %connection.address, broker = %server.broker, "connected");
        Ok(connection)
    }

    async fn hello(&self, opening: &Opening) -> Result<Identity> {
        let request = Request::new(Opcode::Hello, "connect");
        let answer = self
            .begin((request, None), &Bytes::new(), |fbb| {
                let args = HelloArgs {
                    features: ringmq_schema::frame::FEATURE_MOVES,
                    version: u16::from(frame::VERSION),
                    shard: opening.shard,
                    client: Some(fbb.create_string(&opening.client)),
                    client_id: Some(fbb.create_string(&opening.client_id)),
                    cluster: opening.cluster.as_ref().map(|name| fbb.create_string(name)),
                    ..HelloArgs::default()
                };
                Hello::create(fbb, &args)
            })?
            .answer()
            .await?;
        let hello = answer.read::<HelloAnswer<'_>>("connect")?;
        self.set_clock(hello.server_ms());
        self.instance.store(hello.instance(), Ordering::Relaxed);
        self.features.store(hello.features(), Ordering::Relaxed);
        Ok(Identity {
            cluster: hello.cluster().unwrap_or_default().into(),
            broker: hello.broker().unwrap_or_default().into(),
            broker_id: hello.broker_id(),
        })
    }

    /// Proves who connects, and has the server prove that it knows the user. A server without access
    /// control serves everybody, whether it knows the user or not.
    async fn authenticate(&self, credentials: &Credentials) -> Result<()> {
        let features = self.features.load(Ordering::Relaxed);
        if features & FEATURE_AUTHENTICATE == 0 {
            return Ok(());
        }
        match self.prove_any(credentials).await.map_err(|error| error.on(&*self.address)) {
            Err(error) if features & FEATURE_ACCESS == 0 && error.status().is_some() => {
                tracing::warn!(%error, "authentication failed: the server allows the connection \
                                        only because access control is off");
                Ok(())
            }
            proved => proved,
        }
    }

    async fn prove_any(&self, credentials: &Credentials) -> Result<()> {
        let mut refused = None;
        for one in credentials.to_try() {
            match self.prove(&one).await {
                Ok(()) => {
                    credentials.accepted(&one);
                    return Ok(());
                }
                Err(error) if error.status() == Some(Status::Unauthenticated) => {
                    refused.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }
        refused.map_or(Ok(()), Err)
    }

    /// Whether the server knows a user with this password. For a connection that has no user yet.
    pub(crate) async fn knows(&self, credentials: &Credentials, limit: Duration) -> Result<bool> {
        if self.features.load(Ordering::Relaxed) & FEATURE_AUTHENTICATE == 0 {
            let text = "the server is too old to check passwords: upgrade it to 0.2.0 or later";
            return Err(Error::new(ErrorKind::Unsupported, "connect", text).on(&*self.address));
        }
        match tokio::time::timeout(limit, self.prove(credentials)).await {
            Ok(Ok(())) => Ok(true),
            Ok(Err(error)) if error.status() == Some(Status::Unauthenticated) => Ok(false),
            Ok(Err(error)) => Err(error.on(&*self.address)),
            Err(cause) => {
                let text = format!("no response within {limit:?}");
                let error = Error::new(ErrorKind::Unreachable, "connect", text);
                Err(error.on(&*self.address).because(cause))
            }
        }
    }

    async fn prove(&self, credentials: &Credentials) -> Result<()> {
        let (mut exchange, mut message) = Exchange::begin(credentials);
        loop {
            let request = Request::new(Opcode::Authenticate, "connect");
            let build = |fbb: &mut Tables| exchange::write(fbb, &message);
            let answer = self.begin((request, None), &Bytes::new(), build)?.answer().await?;
            let table = &answer.frame[answer.table.clone()];
            let next = exchange.answered(credentials, table);
            let denied =
                |why: ScramError| Error::new(ErrorKind::Denied, "connect", why.to_string());
            match next.map_err(denied)? {
                Next::Done => return Ok(()),
                Next::Send(next, text) => (exchange, message) = (next, text),
            }
        }
    }
}

/// Closes a connection if opening it is cancelled or fails.
struct CloseUnlessKept<'a>(Option<&'a Socket>);

impl CloseUnlessKept<'_> {
    fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for CloseUnlessKept<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.0 {
            connection.close(Error::closed("connect"));
        }
    }
}
