//! Opening a connection: TCP, TLS, `Hello` and authentication.

use super::secured::{SharedTlsSession, explain_tls_error};
use super::{
    BrokerIdentity, ConnectOptions, PipelinedSocket, RequestHeader, TableBuilder, io_error,
};
use crate::background::spawn_with_shutdown_hook;
use crate::boxed::BoxFuture;
use crate::clock::ServerClock;
use crate::deadline;
use crate::error::{Error, ErrorKind, Result};
use crate::race::{combine_errors, first_success};
use crate::types::unix_ms;
use bytes::Bytes;
use ringmq_access::handshake::{self, AuthExchange, AuthStep, Credentials};
use ringmq_access::scram::ScramError;
use ringmq_schema::connection::{Hello, HelloAnswer, HelloArgs};
use ringmq_schema::error::Status;
use ringmq_schema::hello;
use ringmq_schema::opcode::Opcode;
use std::io;
use std::mem::DropGuard;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};

impl PipelinedSocket {
    /// Connects and performs the handshake.
    pub(crate) fn open(
        address: Arc<str>,
        options: ConnectOptions,
    ) -> BoxFuture<'static, Result<Arc<PipelinedSocket>>> {
        Box::pin(async move {
            let timeout = options.timeout;
            let mut until = deadline::after(timeout);
            let opened = deadline::timeout_excluding_stalls(
                &mut until,
                pin!(PipelinedSocket::open_any_resolved_address(&address, &options)),
            )
            .await;
            match opened {
                Ok(Ok(connection)) => {
                    tokio::spawn(Arc::clone(&connection).watch_liveness(options));
                    Ok(connection)
                }
                Ok(Err(error)) => Err(error.mark_never_sent()),
                Err(cause) => {
                    let text = format!("no response within {timeout:?}");
                    Err(Error::new(ErrorKind::Unreachable, "connect", text)
                        .on(&*address)
                        .caused_by(cause))
                }
            }
        })
    }

    /// Tries every address that the name resolves to.
    pub(super) async fn open_any_resolved_address(
        address: &Arc<str>,
        options: &ConnectOptions,
    ) -> Result<Arc<PipelinedSocket>> {
        let unreachable = |cause: io::Error| {
            Error::new(ErrorKind::Unreachable, "connect", format!("{cause}"))
                .on(&**address)
                .caused_by(cause)
        };
        let found = tokio::net::lookup_host(&**address).await.map_err(unreachable)?;
        let open_one = |at: SocketAddr| async move {
            let stream = TcpStream::connect(at).await.map_err(unreachable)?;
            PipelinedSocket::handshake(stream, Arc::clone(address), options)
                .await
                .map_err(explain_tls_error)
        };
        let opened = first_success(found.map(open_one).collect()).await;
        opened.map_err(|failures| {
            combine_errors(failures).unwrap_or_else(|| {
                let text = "the name resolves to no address";
                Error::new(ErrorKind::Unreachable, "connect", text).on(&**address)
            })
        })
    }

    async fn handshake(
        stream: TcpStream,
        address: Arc<str>,
        options: &ConnectOptions,
    ) -> Result<Arc<PipelinedSocket>> {
        stream.set_nodelay(true).map_err(|cause| io_error("connect", &address, cause))?;
        let peer = stream.peer_addr().map_err(|cause| io_error("connect", &address, cause))?;
        let (stream, secured) = match &options.tls {
            Some(connector) => {
                let known_as = options.tls_name.as_ref().unwrap_or(&address);
                let begun = SharedTlsSession::handshake(stream, connector, known_as).await;
                begun.map_err(|cause| io_error("connect", &address, cause))?
            }
            None => (stream, None),
        };
        let (incoming, stream) = stream.into_split();
        let connection = Arc::new(PipelinedSocket {
            stream,
            tls: secured,
            address,
            peer,
            server_clock: Mutex::new(ServerClock::from_now_ms(unix_ms(SystemTime::now()))),
            server_incarnation: AtomicU64::new(0),
            features: AtomicU64::new(0),
            state: Mutex::default(),
            activity_count: AtomicU64::new(0),
            response_due: Notify::new(),
            wake_writer: Notify::new(),
            closed: watch::Sender::new(false),
        });
        let pushes = options.pushes.clone();
        let socket = Arc::clone(&connection);
        // A client that outlives this runtime then opens another connection.
        spawn_with_shutdown_hook(
            Arc::clone(&connection).read_frames(incoming, pushes),
            move || {
                let text = "the Tokio runtime that opened the connection has ended";
                let error = Error::new(ErrorKind::Unknown, "read", text).on(&*socket.address);
                socket.close(error.caused_by(Error::closed("read")));
            },
        );
        tokio::spawn(Arc::clone(&connection).write_frames());
        let guard = connection.close_on_drop();
        let server = connection.exchange_hello(options).await?;
        if let Some(expected) =
            options.expected_broker.as_ref().filter(|expected| **expected != server)
        {
            let text = format!("connected to {server} instead of {expected}");
            return Err(
                Error::new(ErrorKind::Unreachable, "connect", text).on(&*connection.address)
            );
        }
        if let Some(credentials) = &options.credentials {
            connection.authenticate(credentials).await?;
        }
        DropGuard::dismiss(guard);
        tracing::debug!(address = %connection.address, broker = %server.broker, "connected");
        Ok(connection)
    }

    /// Closes the connection unless the guard is dismissed, so that a cancelled handshake or probe
    /// leaks none.
    pub(super) fn close_on_drop(&self) -> DropGuard<(), impl FnOnce(())> {
        DropGuard::new((), move |()| self.close(Error::closed("connect")))
    }

    async fn exchange_hello(&self, options: &ConnectOptions) -> Result<BrokerIdentity> {
        let request = RequestHeader::new(Opcode::Hello, "connect");
        let response = self
            .begin_call(request, None, &Bytes::new(), |fbb| {
                let args = HelloArgs {
                    features: hello::FEATURES,
                    version: hello::VERSION,
                    shard: options.shard,
                    client: Some(fbb.create_string(&options.client_name)),
                    client_id: Some(fbb.create_string(&options.client_id)),
                    cluster: options.cluster.as_ref().map(|name| fbb.create_string(name)),
                };
                Hello::create(fbb, &args)
            })?
            .await_response()
            .await?;
        let hello = response.read::<HelloAnswer<'_>>("connect")?;
        // A name server that does not repeat the cluster would show all clusters.
        let ignores_cluster = hello.shards() == 0 && hello.cluster() != options.cluster.as_deref();
        let too_old = hello::too_old_server(&hello)
            .or_else(|| ignores_cluster.then(|| "the name server".to_owned()));
        if let Some(server) = too_old {
            let text = hello::too_old_message(format!("{server} at {}", self.address));
            return Err(Error::new(ErrorKind::Unsupported, "connect", text).on(&*self.address));
        }
        self.set_clock(hello.server_ms());
        self.server_incarnation.store(hello.instance(), Ordering::Relaxed);
        self.features.store(hello.features(), Ordering::Relaxed);
        Ok(BrokerIdentity {
            cluster: hello.cluster().unwrap_or_default().into(),
            broker: hello.broker().unwrap_or_default().into(),
            broker_id: hello.broker_id(),
        })
    }

    /// Mutual authentication: the server also proves that it knows the user. A server without
    /// access control accepts the connection even if it rejects the credentials.
    async fn authenticate(&self, credentials: &Credentials) -> Result<()> {
        match self.try_each_credential(credentials).await.map_err(|error| error.on(&*self.address))
        {
            Err(error) if !self.requires_auth() && error.status().is_some() => {
                tracing::warn!(%error, "authentication failed: the server allows the connection \
                                        only because access control is off");
                Ok(())
            }
            proved => proved,
        }
    }

    async fn try_each_credential(&self, credentials: &Credentials) -> Result<()> {
        let mut rejection = None;
        for candidate in credentials.candidates() {
            match self.run_scram(&candidate).await {
                Ok(()) => {
                    credentials.mark_accepted(&candidate);
                    return Ok(());
                }
                Err(error) if error.status() == Some(Status::Unauthenticated) => {
                    rejection.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }
        rejection.map_or(Ok(()), Err)
    }

    /// Whether the server accepts these credentials. Only for a connection that is not yet
    /// authenticated.
    pub(crate) async fn verify_credentials(
        &self,
        credentials: &Credentials,
        timeout: Duration,
    ) -> Result<bool> {
        match tokio::time::timeout(timeout, self.run_scram(credentials)).await {
            Ok(Ok(())) => Ok(true),
            Ok(Err(error)) if error.status() == Some(Status::Unauthenticated) => Ok(false),
            Ok(Err(error)) => Err(error.on(&*self.address)),
            Err(cause) => {
                let text = format!("no response within {timeout:?}");
                let error = Error::new(ErrorKind::Unreachable, "connect", text);
                Err(error.on(&*self.address).caused_by(cause))
            }
        }
    }

    async fn run_scram(&self, credentials: &Credentials) -> Result<()> {
        let (mut exchange, mut message) = AuthExchange::begin(credentials);
        loop {
            let request = RequestHeader::new(Opcode::Authenticate, "connect");
            let build = |fbb: &mut TableBuilder| handshake::build_authenticate(fbb, &message);
            let response =
                self.begin_call(request, None, &Bytes::new(), build)?.await_response().await?;
            let table = &response.frame[response.table.clone()];
            let next = exchange.handle_response(credentials, table);
            let denied =
                |reason: ScramError| Error::new(ErrorKind::Denied, "connect", reason.to_string());
            match next.map_err(denied)? {
                AuthStep::Done => return Ok(()),
                AuthStep::Send(next, text) => (exchange, message) = (next, text),
            }
        }
    }
}
