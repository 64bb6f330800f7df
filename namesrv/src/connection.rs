//! One connection to the name server.
//!
//! One task reads, responds and pushes in turn. There are deadlines for `Hello` after connecting,
//! for the rest of a frame after its first byte, for the next frame, and for the peer to read what
//! is sent.

use crate::config::NamesrvConfig;
use crate::controller::requests;
use crate::gateways::{DetectedProtocol, GatewayRegistration};
use crate::route::SessionId;
use crate::service::PeerSession;
use crate::shared::NamesrvContext;
use crate::users::PeerIdentity;
use crate::wire::CONTROLLER_REQUESTS_MAX;
use bytes::{Buf, BytesMut};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::RegisterGateway;
use ringmq_service::tls::certificate_name;
use ringmq_tls::{MaybeTlsStream, TLS_ONLY};
use std::io;
use std::mem::DropGuard;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

/// Longest frame before `Hello`, because the client is not known yet.
const HELLO_BYTES_MAX: u32 = 64 << 10;
/// Requests are handled and pushes built until this many bytes wait to be sent.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// Buffer space reserved for each read.
const READ_BYTES: usize = 16 << 10;
/// A rejected connection stays open for this long, so that the error arrives.
const LINGER: Duration = Duration::from_secs(1);
/// Maximum bytes that a peer may still send during [`LINGER`].
const LINGER_BYTES_MAX: usize = 1 << 20;

/// An accepted connection, with its buffers and read deadline.
pub(crate) struct NamesrvConnection {
    stream: MaybeTlsStream,
    from: SocketAddr,
    peer: PeerSession,
    waker: Arc<Notify>,
    shared: Arc<NamesrvContext>,
    input: BytesMut,
    out: Vec<u8>,
    /// Deadline for the peer's next bytes.
    read_deadline: Instant,
    /// Set if the peer has registered as a gateway.
    gateway: Option<GatewayRegistration>,
    /// Controller requests in flight. They are aborted when the connection closes.
    controller_tasks: JoinSet<Vec<u8>>,
}

impl NamesrvConnection {
    pub(crate) fn new(
        stream: MaybeTlsStream,
        from: SocketAddr,
        session: SessionId,
        waker: Arc<Notify>,
        shared: Arc<NamesrvContext>,
    ) -> NamesrvConnection {
        let deadline = Instant::now() + shared.config.handshake_timeout;
        let peer = PeerSession {
            session,
            hello_done: false,
            may_register: false,
            cluster_filter: None,
            identity: PeerIdentity::new(from.ip()),
        };
        NamesrvConnection {
            stream,
            from,
            peer,
            waker,
            shared,
            input: BytesMut::new(),
            out: Vec::new(),
            read_deadline: deadline,
            gateway: None,
            controller_tasks: JoinSet::new(),
        }
    }

    pub(crate) async fn run(mut self) {
        let (session, shared) = (self.peer.session, Arc::clone(&self.shared));
        // Removes the session, however its task ends.
        let _guard = DropGuard::new((), move |()| {
            let mut state = shared.lock();
            state.wakers.remove(&session);
            state.service.counters.connections -= 1;
            state.service.close_session(session, shared.now());
            state.wake_subscribers();
        });
        set_socket_options(self.stream.socket(), &self.shared.config);
        match self.serve().await {
            Ok(()) => tracing::debug!(from = %self.from, "connection closed"),
            Err(error) => {
                tracing::debug!(from = %self.from, %error, "connection closed");
                // Let the TLS alert reach the peer.
                if error.kind() == io::ErrorKind::InvalidData {
                    let _ = linger(&mut self.stream).await;
                }
            }
        }
    }

    async fn serve(&mut self) -> io::Result<()> {
        loop {
            let first = if self.peer.hello_done {
                DetectedProtocol::Native
            } else {
                DetectedProtocol::detect(&self.input)
            };
            let gateways = &self.shared.gateways;
            let more = match first {
                _ if self.is_plaintext_on_tls() => self.reject_plaintext(),
                DetectedProtocol::RocketMq if gateways.has_gateway() => {
                    return gateways.proxy(&mut self.stream, &self.input).await;
                }
                // A gateway that registers this way is not authenticated, and would receive what
                // clients send. See `RegisterGateway`.
                DetectedProtocol::GatewayWithPort(_) if self.shared.config.access => return Ok(()),
                DetectedProtocol::GatewayWithPort(port) => {
                    return gateways
                        .register_until_closed(&mut self.stream, self.from.ip(), port)
                        .await;
                }
                DetectedProtocol::Incomplete => Ok(false),
                DetectedProtocol::Native | DetectedProtocol::RocketMq => self.handle_frames(),
            };
            let pushed = self.peer.hello_done && self.queue_route_pushes();
            self.flush().await?;
            if let Err(()) = more {
                return linger(&mut self.stream).await;
            }
            if pushed || more == Ok(true) {
                continue;
            }
            self.input.reserve(READ_BYTES);
            tokio::select! {
                read = timeout_at(self.read_deadline, self.stream.read_buf(&mut self.input)) => {
                    match read {
                        Ok(Ok(0)) => return Ok(()),
                        Ok(Ok(_)) => {}
                        Ok(Err(error)) => return Err(error),
                        Err(_) => return self.handle_read_timeout().await,
                    }
                }
                () = self.waker.notified() => {}
                Some(response) = self.controller_tasks.join_next() => self.out.extend(response.unwrap_or_default()),
            }
        }
    }

    /// Whether the client sent plaintext to a TLS port.
    fn is_plaintext_on_tls(&self) -> bool {
        self.stream.session().is_some_and(|session| session.is_plaintext())
    }

    /// Responds to a plaintext client's first frame with the error that TLS is required.
    fn reject_plaintext(&mut self) -> Result<bool, ()> {
        let (opcode, correlation) = match frame::parse(&self.input, HELLO_BYTES_MAX) {
            Ok(None) => return Ok(false),
            Ok(Some(frame)) => (frame.header.opcode.get(), frame.header.correlation.get()),
            Err(_) => (0, 0),
        };
        FrameBuilder::new().error_response(
            &mut self.out,
            opcode,
            correlation,
            Status::Denied,
            TLS_ONLY,
        );
        Err(())
    }

    /// Handles the frames that have arrived. Returns whether there are more. `Err` means that the
    /// bytes are not frames: the peer gets an error, and the connection must close.
    fn handle_frames(&mut self) -> Result<bool, ()> {
        let config = &self.shared.config;
        let mut handled = false;
        while !self.input.is_empty() {
            if self.out.len() >= OUTPUT_BYTES_MAX {
                return Ok(true);
            }
            let max = config.frame_bytes_max;
            let limit = if self.peer.hello_done { max } else { max.min(HELLO_BYTES_MAX) };
            match frame::parse(&self.input, limit) {
                Ok(Some(parsed)) => {
                    let length = parsed.header.length.get() as usize;
                    authenticate_by_certificate(
                        &self.shared,
                        &self.stream,
                        &parsed,
                        &mut self.peer,
                    );
                    if self.peer.hello_done
                        && self.shared.lock().service.is_authorized(&self.peer, &parsed)
                        && try_dispatch_to_controller(
                            &self.shared,
                            &parsed,
                            &mut self.controller_tasks,
                            &mut self.out,
                        )
                    {
                        // The controller responds.
                    } else if self.peer.hello_done
                        && parsed.header.opcode() == Some(Opcode::RegisterGateway)
                        && self.shared.lock().service.is_authorized(&self.peer, &parsed)
                    {
                        let registered = gateway_address(self.from, &parsed);
                        if let Ok(address) = registered
                            && self.gateway.as_ref().map(GatewayRegistration::address)
                                != Some(address)
                        {
                            self.gateway =
                                Some(GatewayRegistration::new(&self.shared.gateways, address));
                        }
                        self.gateway.iter().for_each(GatewayRegistration::record_heartbeat);
                        respond_to_register_gateway(&parsed, registered, &mut self.out);
                    } else {
                        let mut state = self.shared.lock();
                        let now = self.shared.now();
                        state.service.handle(&mut self.peer, parsed, now, &mut self.out);
                        state.wake_subscribers();
                    }
                    self.input.advance(length);
                    handled = true;
                }
                Ok(None) => break,
                Err(error) => {
                    let status = error.status();
                    let message = error.to_string();
                    FrameBuilder::new().error_response(&mut self.out, 0, 0, status, &message);
                    tracing::debug!(from = %self.from, message, "the bytes are not a frame");
                    return Err(());
                }
            }
        }
        self.update_deadline(handled);
        if self.input.is_empty() && self.input.capacity() > READ_BYTES {
            // The buffer of a large frame is not kept for small ones.
            self.input = BytesMut::new();
        }
        Ok(false)
    }

    /// Sets the deadline for the next bytes: of `Hello`, of a frame that has begun, or of any
    /// frame.
    fn update_deadline(&mut self, handled: bool) {
        let config = &self.shared.config;
        // An unauthenticated client keeps the handshake deadline.
        if !self.peer.hello_done || config.access && !self.peer.identity.is_authenticated() {
            return;
        }
        if self.input.is_empty() {
            if handled {
                self.read_deadline = Instant::now() + config.idle_timeout;
            }
            return;
        }
        let rest = Instant::now() + config.frame_timeout;
        // This counts from the frame's first byte, however slowly the others arrive.
        self.read_deadline = if handled { rest } else { self.read_deadline.min(rest) };
    }

    fn queue_route_pushes(&mut self) -> bool {
        let mut pushed = false;
        let mut state = self.shared.lock();
        while self.out.len() < OUTPUT_BYTES_MAX
            && state.service.push_routes(&self.peer, &mut self.out)
        {
            pushed = true;
        }
        pushed
    }

    async fn flush(&mut self) -> io::Result<()> {
        if self.out.is_empty() {
            return Ok(());
        }
        let wait = self.shared.config.write_timeout;
        let written = async {
            self.stream.write_all(&self.out).await?;
            self.stream.flush().await
        };
        let written = timeout(wait, written).await;
        self.out.clear();
        self.out.shrink_to(OUTPUT_BYTES_MAX / 16);
        written.unwrap_or_else(|_| {
            Err(io::Error::new(io::ErrorKind::TimedOut, "the peer is not reading"))
        })
    }

    async fn handle_read_timeout(&mut self) -> io::Result<()> {
        if self.stream.session().is_some_and(|session| session.is_handshaking()) {
            // No error can be sent before the TLS handshake is complete.
            return Ok(());
        }
        let config = &self.shared.config;
        let message = match (self.peer.hello_done, self.input.is_empty()) {
            (false, _) => format!("no Hello within {:?}", config.handshake_timeout),
            (true, false) => {
                format!("the rest of a frame did not arrive within {:?}", config.frame_timeout)
            }
            (true, true) => return Ok(()),
        };
        FrameBuilder::new().error_response(&mut self.out, 0, 0, Status::BadFrame, &message);
        self.flush().await?;
        linger(&mut self.stream).await
    }
}

/// The address at which a gateway accepts clients. The host is always the one it registers from, so
/// that nobody can make this server connect elsewhere.
fn gateway_address(from: SocketAddr, request: &Frame<'_>) -> Result<SocketAddr, &'static str> {
    let request = frame::read_table::<RegisterGateway<'_>>(request.table);
    let port = request.map_err(|_| "malformed RegisterGateway request")?.port();
    if port == 0 { Err("a gateway has a port") } else { Ok(SocketAddr::new(from.ip(), port)) }
}

fn respond_to_register_gateway(
    request: &Frame<'_>,
    result: Result<SocketAddr, &str>,
    out: &mut Vec<u8>,
) {
    let header = request.header;
    let opcode = header.opcode.get();
    let correlation = header.correlation.get();
    match result {
        _ if header.is_one_way() => {}
        Ok(_) => FrameBuilder::new().empty_response(out, opcode, correlation),
        Err(reason) => {
            FrameBuilder::new().error_response(
                out,
                opcode,
                correlation,
                Status::BadRequest,
                reason,
            );
        }
    }
}

/// Gives a peer the user that its certificate names, if it sends a request without a login. A peer
/// that logs in is the user of its login, whatever its certificate says.
fn authenticate_by_certificate(
    shared: &NamesrvContext,
    stream: &MaybeTlsStream,
    request: &Frame<'_>,
    peer: &mut PeerSession,
) {
    let may_log_in = matches!(request.header.opcode(), Some(Opcode::Hello | Opcode::Authenticate));
    if !shared.config.access || may_log_in || peer.identity.is_authenticated() {
        return;
    }
    let certificate = stream.session().and_then(|it| it.peer_certificate());
    if let Some(name) = certificate.and_then(certificate_name) {
        shared.lock().service.authenticate_certificate(peer, &name);
    }
}

/// Hands a request to the controller, if it is for the controller and there is one here.
fn try_dispatch_to_controller(
    shared: &NamesrvContext,
    frame: &Frame<'_>,
    controller_tasks: &mut JoinSet<Vec<u8>>,
    out: &mut Vec<u8>,
) -> bool {
    let opcode = frame.header.opcode().filter(|opcode| requests::is_controller_opcode(*opcode));
    let (Some(controller), Some(opcode), false) =
        (&shared.controller, opcode, frame.header.is_response())
    else {
        return false;
    };
    shared.lock().service.counters.requests += 1;
    if controller_tasks.len() >= CONTROLLER_REQUESTS_MAX {
        let text = format!(
            "{CONTROLLER_REQUESTS_MAX} requests wait on this connection; that is the limit"
        );
        let code = opcode.code();
        let correlation = frame.header.correlation.get();
        FrameBuilder::new().error_response(out, code, correlation, Status::TooManyInFlight, &text);
    } else {
        controller_tasks.spawn(requests::handle_request(controller, &shared.config, opcode, frame));
    }
    true
}

/// Sets `TCP_NODELAY`, and `TCP_USER_TIMEOUT` to detect a peer that vanished while data is
/// unacknowledged.
fn set_socket_options(stream: &TcpStream, config: &NamesrvConfig) {
    let socket = socket2::SockRef::from(stream);
    let set = socket.set_tcp_nodelay(true);
    #[cfg(target_os = "linux")]
    let set = set.and_then(|()| socket.set_tcp_user_timeout(Some(config.write_timeout)));
    #[cfg(not(target_os = "linux"))]
    let _ = config;
    if let Err(error) = set {
        tracing::debug!(%error, "cannot set the options of a connection");
    }
}

/// Rejects a connection above the limit with `TooManyConnections`.
pub(crate) async fn reject_connection(mut stream: MaybeTlsStream, limit: usize) {
    let message = format!(
        "this name server has {limit} connections; that is the limit. Close some, or try again later"
    );
    let mut out = Vec::new();
    FrameBuilder::new().error_response(&mut out, 0, 0, Status::TooManyConnections, &message);
    if timeout(LINGER, stream.write_all(&out)).await.is_ok() {
        // It is closed in any case.
        let _ = linger(&mut stream).await;
    }
}

/// Closes so that the last bytes arrive: closing with unread bytes would reset the connection.
async fn linger(stream: &mut MaybeTlsStream) -> io::Result<()> {
    stream.shutdown().await?;
    let deadline = Instant::now() + LINGER;
    let mut discarded = vec![0; READ_BYTES];
    let mut total = 0;
    while let Ok(Ok(read)) = timeout_at(deadline, stream.read(&mut discarded)).await {
        total += read;
        if read == 0 || total > LINGER_BYTES_MAX {
            break;
        }
    }
    Ok(())
}
