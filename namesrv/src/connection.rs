//! One connection to the name server.
//!
//! One task reads, answers and pushes in turn. There are deadlines for `Hello` after connecting,
//! for the rest of a frame after its first byte, for the next frame, and for the peer to take what
//! is sent.

use crate::config::NamesrvConfig;
use crate::controller::requests;
use crate::gateways::{First, Registered};
use crate::route::Session;
use crate::service::Peer;
use crate::shared::Shared;
use crate::users::Visitor;
use crate::wire::ASKED_MAX;
use bytes::{Buf, BytesMut};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::RegisterGateway;
use ringmq_service::tls::name_in;
use ringmq_tls::{Stream, TLS_ONLY};
use std::io;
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
/// Requests are answered and pushes built until this many bytes wait to be sent.
const OUT_BYTES: usize = 1 << 20;
/// Room made for each read.
const READ_BYTES: usize = 16 << 10;
/// A refused connection stays open for this long, so that the refusal arrives.
const LINGER: Duration = Duration::from_secs(1);
/// Most bytes that a peer may still send in that time.
const LINGER_BYTES_MAX: usize = 1 << 20;

/// See the module.
pub(crate) struct Connection {
    stream: Stream,
    from: SocketAddr,
    peer: Peer,
    waker: Arc<Notify>,
    shared: Arc<Shared>,
    input: BytesMut,
    out: Vec<u8>,
    /// Deadline for the peer's next bytes.
    due: Instant,
    /// The peer is a gateway.
    gateway: Option<Registered>,
    /// Requests that the controller works on. They end with the connection.
    asked: JoinSet<Vec<u8>>,
}

/// Forgets the session, however its task ends.
struct Guard {
    session: Session,
    shared: Arc<Shared>,
}

impl Drop for Guard {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.wakers.remove(&self.session);
        state.service.counters.connections -= 1;
        state.service.closed(self.session, self.shared.now());
        state.wake();
    }
}

impl Connection {
    pub(crate) fn new(
        stream: Stream,
        from: SocketAddr,
        session: Session,
        waker: Arc<Notify>,
        shared: Arc<Shared>,
    ) -> Connection {
        let due = Instant::now() + shared.config.handshake_timeout;
        let peer = Peer {
            session,
            greeted: false,
            features: 0,
            cluster: None,
            visitor: Visitor::new(from.ip()),
        };
        let (input, out) = (BytesMut::new(), Vec::new());
        let (gateway, asked) = (None, JoinSet::new());
        Connection { stream, from, peer, waker, shared, input, out, due, gateway, asked }
    }

    pub(crate) async fn run(mut self) {
        let _guard = Guard { session: self.peer.session, shared: self.shared.clone() };
        prepare(self.stream.socket(), &self.shared.config);
        match self.serve().await {
            Ok(()) => tracing::debug!(from = %self.from, "connection closed"),
            Err(error) => {
                tracing::debug!(from = %self.from, %error, "connection closed");
                // The reason of a failure of TLS is on its way.
                if error.kind() == io::ErrorKind::InvalidData {
                    let _ = linger(&mut self.stream).await;
                }
            }
        }
    }

    async fn serve(&mut self) -> io::Result<()> {
        loop {
            let first = if self.peer.greeted { First::Ours } else { First::of(&self.input) };
            let gateways = &self.shared.gateways;
            let more = match first {
                _ if self.lacks_tls() => self.refuse_plain(),
                First::RocketMq if gateways.is_any() => {
                    return gateways.pass_on(&mut self.stream, &self.input).await;
                }
                // A gateway that registers like this says nothing of itself, and would get what clients
                // send. See `RegisterGateway`.
                First::Gateway(_) if self.shared.config.access => return Ok(()),
                First::Gateway(port) => {
                    return gateways.register(&mut self.stream, self.from.ip(), port).await;
                }
                First::Unknown => Ok(false),
                First::Ours | First::RocketMq => self.answer(),
            };
            let pushed = self.peer.greeted && self.push();
            self.flush().await?;
            if let Err(()) = more {
                return linger(&mut self.stream).await;
            }
            if pushed || more == Ok(true) {
                continue;
            }
            self.input.reserve(READ_BYTES);
            tokio::select! {
                read = timeout_at(self.due, self.stream.read_buf(&mut self.input)) => {
                    match read {
                        Ok(Ok(0)) => return Ok(()),
                        Ok(Ok(_)) => {}
                        Ok(Err(error)) => return Err(error),
                        Err(_) => return self.too_late().await,
                    }
                }
                () = self.waker.notified() => {}
                Some(answer) = self.asked.join_next() => self.out.extend(answer.unwrap_or_default()),
            }
        }
    }

    /// Whether the client began without TLS, where only TLS is spoken.
    fn lacks_tls(&self) -> bool {
        self.stream.session().is_some_and(|session| session.is_plain())
    }

    /// Tells a client without TLS what is wrong, as the answer to its first frame.
    fn refuse_plain(&mut self) -> Result<bool, ()> {
        let (opcode, correlation) = match frame::parse(&self.input, HELLO_BYTES_MAX) {
            Ok(None) => return Ok(false),
            Ok(Some(frame)) => (frame.header.opcode.get(), frame.header.correlation.get()),
            Err(_) => (0, 0),
        };
        FrameBuilder::new().refuse(&mut self.out, opcode, correlation, Status::Denied, TLS_ONLY);
        Err(())
    }

    /// Answers the frames that have arrived. Returns whether there are more. An error means that
    /// the bytes are not frames: the peer is told, and the connection must end.
    fn answer(&mut self) -> Result<bool, ()> {
        let config = &self.shared.config;
        let mut answered = false;
        if config.access && !self.peer.visitor.is_known() {
            let certificate = self.stream.session().and_then(|session| session.peer_certificate());
            if let Some(name) = certificate.and_then(name_in) {
                self.shared.lock().service.recognize(&mut self.peer, &name);
            }
        }
        while !self.input.is_empty() {
            if self.out.len() >= OUT_BYTES {
                return Ok(true);
            }
            let most = config.frame_bytes_max;
            let limit = if self.peer.greeted { most } else { most.min(HELLO_BYTES_MAX) };
            match frame::parse(&self.input, limit) {
                Ok(Some(parsed)) => {
                    let length = parsed.header.length.get() as usize;
                    if self.peer.greeted
                        && self.shared.lock().service.admits(&self.peer, &parsed)
                        && ask_controller(&self.shared, &parsed, &mut self.asked, &mut self.out)
                    {
                        self.input.advance(length);
                        answered = true;
                        continue;
                    }
                    if self.peer.greeted
                        && parsed.header.opcode() == Some(Opcode::RegisterGateway)
                        && self.shared.lock().service.admits(&self.peer, &parsed)
                    {
                        let registered = gateway_at(self.from, &parsed);
                        if let Ok(address) = registered
                            && self.gateway.as_ref().map(Registered::address) != Some(address)
                        {
                            self.gateway = Some(Registered::new(&self.shared.gateways, address));
                        }
                        self.gateway.iter().for_each(Registered::hear);
                        answer_gateway(&parsed, registered, &mut self.out);
                        self.input.advance(length);
                        answered = true;
                        continue;
                    }
                    let mut state = self.shared.lock();
                    let now = self.shared.now();
                    state.service.handle(&mut self.peer, parsed, now, &mut self.out);
                    state.wake();
                    drop(state);
                    self.input.advance(length);
                    answered = true;
                }
                Ok(None) => break,
                Err(error) => {
                    let (status, message) = (error.status(), error.to_string());
                    FrameBuilder::new().refuse(&mut self.out, 0, 0, status, &message);
                    tracing::debug!(from = %self.from, message, "the bytes are not a frame");
                    return Err(());
                }
            }
        }
        self.set_due(answered);
        if self.input.is_empty() && self.input.capacity() > READ_BYTES {
            // The buffer of a large frame is not kept for small ones.
            self.input = BytesMut::new();
        }
        Ok(false)
    }

    /// Sets the deadline for the next bytes: of `Hello`, of a frame that has begun, or of any
    /// frame.
    fn set_due(&mut self, answered: bool) {
        let config = &self.shared.config;
        // A client without a user has as little time as one that says nothing.
        if !self.peer.greeted || config.access && !self.peer.visitor.is_known() {
            return;
        }
        if self.input.is_empty() {
            if answered {
                self.due = Instant::now() + config.idle_timeout;
            }
            return;
        }
        let rest = Instant::now() + config.frame_timeout;
        // This counts from the frame's first byte, however slowly the others arrive.
        self.due = if answered { rest } else { self.due.min(rest) };
    }

    fn push(&mut self) -> bool {
        let mut pushed = false;
        let mut state = self.shared.lock();
        while self.out.len() < OUT_BYTES && state.service.push(&self.peer, &mut self.out) {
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
        self.out.shrink_to(OUT_BYTES / 16);
        written.unwrap_or_else(|_| {
            Err(io::Error::new(io::ErrorKind::TimedOut, "the peer is not reading"))
        })
    }

    async fn too_late(&mut self) -> io::Result<()> {
        if self.stream.session().is_some_and(|session| session.is_handshaking()) {
            // Nothing can be said before keys were exchanged.
            return Ok(());
        }
        let config = &self.shared.config;
        let message = match (self.peer.greeted, self.input.is_empty()) {
            (false, _) => format!("no Hello within {:?}", config.handshake_timeout),
            (true, false) => {
                format!("the rest of a frame did not arrive within {:?}", config.frame_timeout)
            }
            (true, true) => return Ok(()),
        };
        FrameBuilder::new().refuse(&mut self.out, 0, 0, Status::BadFrame, &message);
        self.flush().await?;
        linger(&mut self.stream).await
    }
}

/// Where a gateway takes clients: at the machine from which it registers, so that nobody can make this
/// server connect elsewhere.
fn gateway_at(from: SocketAddr, request: &Frame<'_>) -> Result<SocketAddr, &'static str> {
    let request = frame::read_table::<RegisterGateway<'_>>(request.table);
    let port = request.map_err(|_| "malformed RegisterGateway request")?.port();
    if port == 0 { Err("a gateway has a port") } else { Ok(SocketAddr::new(from.ip(), port)) }
}

fn answer_gateway(request: &Frame<'_>, done: Result<SocketAddr, &str>, out: &mut Vec<u8>) {
    let header = request.header;
    let (opcode, correlation) = (header.opcode.get(), header.correlation.get());
    match done {
        _ if header.is_one_way() => {}
        Ok(_) => FrameBuilder::new().done(out, opcode, correlation),
        Err(why) => {
            FrameBuilder::new().refuse(out, opcode, correlation, Status::BadRequest, why);
        }
    }
}

/// Hands a request to the controller, if it is for the controller and there is one here.
fn ask_controller(
    shared: &Shared,
    frame: &Frame<'_>,
    asked: &mut JoinSet<Vec<u8>>,
    out: &mut Vec<u8>,
) -> bool {
    let opcode = frame.header.opcode().filter(|opcode| requests::are_for_controller(*opcode));
    let (Some(controller), Some(opcode), false) =
        (&shared.controller, opcode, frame.header.is_answer())
    else {
        return false;
    };
    shared.lock().service.counters.requests += 1;
    if asked.len() >= ASKED_MAX {
        let text = format!("{ASKED_MAX} requests wait on this connection; that is the limit");
        let (code, correlation) = (opcode.code(), frame.header.correlation.get());
        FrameBuilder::new().refuse(out, code, correlation, Status::TooManyInFlight, &text);
    } else {
        asked.spawn(requests::serve(controller, &shared.config, opcode, frame));
    }
    true
}

/// Sends small frames at once, and notices a peer that vanished while there is something to send.
fn prepare(stream: &TcpStream, config: &NamesrvConfig) {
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

/// Tells a connection above the limit why it is not served.
pub(crate) async fn refuse_connection(mut stream: Stream, limit: usize) {
    let message = format!(
        "this name server has {limit} connections; that is the limit. Close some, or try again later"
    );
    let mut out = Vec::new();
    FrameBuilder::new().refuse(&mut out, 0, 0, Status::TooManyConnections, &message);
    if timeout(LINGER, stream.write_all(&out)).await.is_ok() {
        // It is closed in any case.
        let _ = linger(&mut stream).await;
    }
}

/// Closes so that the last bytes arrive: closing with unread bytes would reset the connection.
async fn linger(stream: &mut Stream) -> io::Result<()> {
    stream.shutdown().await?;
    let deadline = Instant::now() + LINGER;
    let (mut waste, mut total) = (vec![0; READ_BYTES], 0);
    while let Ok(Ok(read)) = timeout_at(deadline, stream.read(&mut waste)).await {
        total += read;
        if read == 0 || total > LINGER_BYTES_MAX {
            break;
        }
    }
    Ok(())
}
