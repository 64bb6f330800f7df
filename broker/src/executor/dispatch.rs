//! Dispatches each frame: the executor serves it, passes it to a shard, or rejects it.
//!
//! Invariants:
//! - only `Hello` is served before `Hello`;
//! - every request that expects a response gets one, here or from a shard.

use super::access::{Rejection, request_caller};
use super::executor::{Executor, RequestArrival};
use super::operator;
use super::role_change::handle_change_role;
use super::state::BrokerState;
use crate::net::connection::Connection;
use crate::net::read_stall::SocketReadPause;
use ringmq_access::Caller;
use ringmq_access::quotas::BACKOFF_MS_MAX;
use ringmq_core::{ClientHello, Input, Now};
use ringmq_schema::connection::{
    Hello, HelloAnswer, HelloAnswerArgs, Ping, PingAnswer, PingAnswerArgs, RefusalArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, ANY_SHARD, Frame, FrameError, FrameHeader};
use ringmq_schema::hello::{self, FEATURE_ACCESS, FEATURE_CREATE_TOPICS};
use ringmq_schema::limits;
use ringmq_schema::opcode::{Opcode, Permission, RequestTarget};
use ringmq_schema::placement::HOME_SHARD;
use std::rc::Rc;
use std::sync::Arc;

/// Backoff for a client with too many requests in flight.
const RETRY_AFTER_MS: u32 = 10;

/// The result of dispatching a buffer of received bytes.
pub(crate) enum DispatchResult {
    /// This many bytes were complete frames.
    ConsumedBytes(usize),
    /// The connection belongs to another executor. Its `Hello` begins at offset `hello_offset`.
    HandOver { executor: usize, hello_offset: usize },
    /// The client violated the protocol. The connection is closed after the error response.
    Rejected,
}

/// Dispatches every complete frame in `bytes`.
pub(crate) fn dispatch_frames(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    bytes: &[u8],
) -> DispatchResult {
    let limit = u32::try_from(executor.state.config.max_frame_bytes.0).unwrap_or(u32::MAX);
    let now = executor.state.now();
    let mut at = 0;
    let mut parser = frame::FrameParser::default();
    let mut stall = connection.stall.take();
    while at < bytes.len() {
        match parser.parse(&bytes[at..], limit) {
            Ok(None) => break,
            Ok(Some(frame)) => {
                let length = frame.header.length.get() as usize;
                let frame_bytes = &bytes[at..at + length];
                let waited_us =
                    SocketReadPause::next_request_waited_us(&mut stall, length, now.mono_us);
                match dispatch_frame(executor, connection, now, waited_us, frame, frame_bytes) {
                    FrameOutcome::Continue => at += length,
                    FrameOutcome::HandOverToExecutor(executor) => {
                        return DispatchResult::HandOver { executor, hello_offset: at };
                    }
                    FrameOutcome::Rejected => return DispatchResult::Rejected,
                }
            }
            Err(error) => {
                reject_malformed_frame(executor, connection, &bytes[at..], &error);
                return DispatchResult::Rejected;
            }
        }
    }
    connection.stall.set(stall);
    DispatchResult::ConsumedBytes(at)
}

enum FrameOutcome {
    Continue,
    HandOverToExecutor(usize),
    Rejected,
}

fn dispatch_frame(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    now: Now,
    waited_us: u64,
    frame: Frame<'_>,
    bytes: &[u8],
) -> FrameOutcome {
    let header = frame.header;
    let reject = |status: Status, message: &str| {
        send_error(executor, connection, header, status, message, &RefusalArgs::default());
        FrameOutcome::Continue
    };
    if header.is_response() {
        reject(Status::BadRequest, "a response was sent where only requests are accepted");
        return FrameOutcome::Rejected;
    }
    let Some(opcode) = header.opcode() else {
        let message = format!("there is no opcode {}", header.opcode.get());
        return reject(Status::UnknownOpcode, &message);
    };
    if opcode == Opcode::Hello {
        return handle_hello(executor, connection, frame);
    }
    let Some(own_shard) = connection.shard.get() else {
        reject(Status::HelloRequired, "the first request of a connection must be Hello");
        return FrameOutcome::Rejected;
    };
    let request = IncomingRequest { executor, connection, opcode, frame };
    let serve = || {
        request.check_caller()?;
        if let Some(shard) = request.target_shard_or_serve(own_shard)? {
            let caller = request.check_limits_and_get_caller(bytes.len(), now)?;
            request.forward(shard, caller.as_ref(), RequestArrival { now, waited_us }, bytes);
        }
        Ok::<(), Rejection>(())
    };
    if let Err((status, message, wait_ms)) = serve() {
        // Before it reaches its shard, only a quota rejects a `Produce` as busy.
        let is_throttled = opcode == Opcode::Produce && status == Status::Busy;
        let args = RefusalArgs {
            retry_after_ms: wait_ms.min(BACKOFF_MS_MAX),
            throttled_ms: if is_throttled { wait_ms } else { 0 },
            ..RefusalArgs::default()
        };
        self::send_error(executor, connection, header, status, &message, &args);
    }
    FrameOutcome::Continue
}

/// A request on a connection that has sent `Hello`. The methods are in the order in which they run.
struct IncomingRequest<'a> {
    executor: &'a Rc<Executor>,
    connection: &'a Rc<Connection>,
    opcode: Opcode,
    frame: Frame<'a>,
}

impl IncomingRequest<'_> {
    /// Checks that the sender has authenticated.
    #[inline]
    fn check_caller(&self) -> Result<(), Rejection> {
        let IncomingRequest { executor, connection, opcode, frame: Frame { header, .. } } = *self;
        let is_checked =
            executor.state.is_access_control_on() && opcode.permission() != Permission::Open;
        if header.acting_user() != 0 && is_checked {
            let caller = request_caller(connection, header)?;
            if !header.is_one_way() {
                connection
                    .identity
                    .impersonated_by_correlation
                    .borrow_mut()
                    .insert(header.correlation.get(), caller);
            }
        }
        if is_checked { executor.identify_by_certificate(connection, opcode) } else { Ok(()) }
    }

    /// Returns the shard of the request. `None`: it concerns the connection, and has been served.
    #[inline]
    fn target_shard_or_serve(&self, own_shard: u16) -> Result<Option<u16>, Rejection> {
        let IncomingRequest { executor, opcode, frame: Frame { header, .. }, .. } = *self;
        let shard = match opcode.place() {
            // The same checks hold as for a request to a shard.
            RequestTarget::Connection if operator::is_broker_admin_opcode(opcode) => own_shard,
            RequestTarget::Connection => return self.serve_on_executor().map(|()| None),
            RequestTarget::NameServer => {
                let message =
                    format!("{} is served by name servers, this is a broker", opcode.name());
                return Err((Status::Unsupported, message, 0));
            }
            RequestTarget::Home => HOME_SHARD,
            RequestTarget::Shard if header.shard.get() == ANY_SHARD => own_shard,
            RequestTarget::Shard => header.shard.get(),
        };
        let shards = executor.state.shards();
        if shard >= shards {
            let message = format!("there is no shard {shard}, this broker has {shards}");
            return Err((Status::BadRequest, message, 0));
        }
        Ok(Some(shard))
    }

    fn serve_on_executor(&self) -> Result<(), Rejection> {
        let IncomingRequest { executor, connection, opcode, frame } = *self;
        match opcode {
            Opcode::Authenticate => executor.authenticate(connection, frame)?,
            Opcode::ActFor => {
                executor.register_impersonated_user(connection, &frame)?;
                respond_ok(executor, connection, frame.header);
            }
            Opcode::SealSecret => executor.encrypt_access_key_secret(connection, &frame)?,
            Opcode::ChangeRole => {
                if executor.state.is_access_control_on() {
                    executor.authorize(connection, &frame)?;
                }
                executor.remember_request_for_audit(connection, opcode, &frame);
                handle_change_role(executor, connection, frame);
            }
            _ => handle_ping(executor, connection, frame),
        }
        Ok(())
    }

    /// Checks the limits of the broker, the connection and the user. Returns the caller, if access is
    /// checked.
    #[inline]
    fn check_limits_and_get_caller(
        &self,
        bytes: usize,
        now: Now,
    ) -> Result<Option<Arc<Caller>>, Rejection> {
        let IncomingRequest { executor, connection, opcode, frame } = *self;
        let header = frame.header;
        // A master that stops waits until its slaves have everything.
        let is_for_slaves = matches!(opcode, Opcode::ReplicateFetch | Opcode::ReplicateEpochs);
        if executor.state.is_stopping() && !is_for_slaves {
            return Err((Status::NotReady, "the broker is stopping".to_owned(), 0));
        }
        if connection.output_is_full(&executor.settings()) && !header.is_one_way() {
            // These requests were read before the last responses were queued: one `recv` may bring
            // thousands.
            let message = "this connection is not reading its responses: the limit of unsent bytes is reached";
            return Err((Status::TooManyInFlight, message.to_owned(), RETRY_AFTER_MS));
        }
        let max = executor.settings().max_in_flight;
        if connection.in_flight() >= max {
            let message =
                format!("this connection has {max} requests in flight; that is the limit");
            return Err((Status::TooManyInFlight, message, RETRY_AFTER_MS));
        }
        if !executor.state.is_access_control_on() {
            return Ok(None);
        }
        let caller = request_caller(connection, header)?;
        if !caller.is_server() {
            let log = |(_, message, _): &Rejection| {
                tracing::debug!(user = &*caller.user, "refused: {message}")
            };
            executor.check_users_synced().inspect_err(log)?;
        }
        executor.check_quota(connection, &caller.user, opcode, header, bytes, now.mono_us)?;
        if operator::is_broker_admin_opcode(opcode) {
            executor.authorize(connection, &frame)?;
        }
        Ok(Some(caller))
    }

    /// Gives the request to its shard, or to the part of the executor that serves operators.
    #[inline]
    fn forward(
        &self,
        shard: u16,
        caller: Option<&Arc<Caller>>,
        arrival: RequestArrival,
        bytes: &[u8],
    ) {
        let IncomingRequest { executor, connection, opcode, frame } = *self;
        if !frame.header.is_one_way() {
            connection.track_request(opcode, frame.header.correlation.get(), bytes.len());
            if matches!(opcode.place(), RequestTarget::Home | RequestTarget::Connection)
                || matches!(
                    opcode,
                    Opcode::PurgeQueue | Opcode::DiscardLetters | Opcode::EmptyTrash
                )
            {
                executor.remember_request_for_audit(connection, opcode, &frame);
            }
        }
        if operator::is_broker_admin_opcode(opcode) {
            return operator::spawn_request(executor, connection, frame);
        }
        if executor.slot_of(shard).is_none() {
            connection.used_other_executors.set(true);
        }
        executor.submit_request(arrival, shard, connection.id, caller, frame, bytes);
    }
}

fn handle_hello(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    frame: Frame<'_>,
) -> FrameOutcome {
    let header = frame.header;
    let reject = |status, message: &str| {
        send_error(executor, connection, header, status, message, &RefusalArgs::default());
        FrameOutcome::Rejected
    };
    let Ok(hello) = frame::read_table::<Hello<'_>>(frame.table) else {
        return reject(Status::BadRequest, "malformed Hello request");
    };
    if connection.is_plaintext_on_tls_port() {
        return reject(Status::Denied, ringmq_tls::TLS_ONLY);
    }
    if connection.is_over_connection_limit {
        let max = executor.settings().max_connections;
        return reject(
            Status::TooManyConnections,
            &format!(
                "{max} connections are open; that is the limit. Raise max_connections, and `ulimit -n` of the broker"
            ),
        );
    }
    if hello.version() < hello::VERSION_MIN {
        let (min, theirs) = (hello::VERSION_MIN, hello.version());
        let message = format!("this broker speaks protocol version {min} or later, not {theirs}");
        return reject(Status::VersionMismatch, &message);
    }
    let shards = executor.state.shards();
    let shard = match hello.shard() {
        // If the client names no shard, it gets one of the executor that accepted it.
        ANY_SHARD => executor
            .slots
            .get(connection.id as usize % executor.slots.len().max(1))
            .map(|s| s.number),
        named => Some(named),
    };
    let shard = shard.unwrap_or(HOME_SHARD);
    if shard >= shards {
        return reject(
            Status::BadRequest,
            &format!("there is no shard {shard}, this broker has {shards}"),
        );
    }
    tracing::trace!(
        connection = connection.id,
        certificate = connection.certificate_name(),
        "hello"
    );
    let before = connection.shard.get();
    let serving = executor.state.executor_of(shard);
    if before.is_none() && serving != executor.id {
        return FrameOutcome::HandOverToExecutor(serving);
    }
    // A second `Hello` does not move the connection.
    let shard = before.unwrap_or(shard);
    connection.shard.set(Some(shard));
    if let (None, Some(slot_index)) = (before, executor.slot_of(shard)) {
        let name = hello.client();
        let client = hello.client_id();
        let greeting = ClientHello {
            name: name.unwrap_or_default(),
            client: client.unwrap_or_default(),
            address: &connection.peer_address(),
        };
        let connection = connection.id;
        executor.drive_shard(
            slot_index,
            executor.state.now(),
            Input::Connected { connection, hello: greeting },
        );
    }
    respond_to_hello(executor, connection, header, shard, hello.version().min(hello::VERSION));
    FrameOutcome::Continue
}

fn supported_features(state: &BrokerState) -> u64 {
    let creates = if state.config.auto_create_topics { FEATURE_CREATE_TOPICS } else { 0 };
    let checks = if state.is_access_control_on() { FEATURE_ACCESS } else { 0 };
    hello::FEATURES | creates | checks
}

fn respond_to_hello(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    header: &FrameHeader,
    shard: u16,
    version: u16,
) {
    let config = &executor.state.config;
    let mut out = executor.scratch.borrow_mut();
    out.clear();
    let correlation = header.correlation.get();
    executor.frames.borrow_mut().response(&mut out, Opcode::Hello.code(), correlation, 0, |fbb| {
        let cluster = Some(fbb.create_string(&config.cluster));
        let broker = Some(fbb.create_string(&config.broker));
        let args = HelloAnswerArgs {
            version,
            features: supported_features(&executor.state),
            cluster,
            broker,
            broker_id: if executor.state.is_slave() { config.broker_id + 1 } else { 0 },
            shards: executor.state.shards(),
            shard,
            instance: executor.state.instance,
            max_frame_bytes: u32::try_from(config.max_frame_bytes.0).unwrap_or(u32::MAX),
            max_body_bytes: limits::BODY_BYTES_MAX as u32,
            max_properties: limits::PROPERTIES_MAX as u32,
            max_properties_bytes: limits::PROPERTIES_BYTES_MAX as u32,
            server_ms: time_for_clients_ms(executor),
        };
        HelloAnswer::create(fbb, &args)
    });
    connection.push(&out, &[]);
    executor.schedule_flush(Rc::clone(connection));
}

/// Sends an empty success response.
pub(super) fn respond_ok(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    header: &FrameHeader,
) {
    if header.is_one_way() {
        return;
    }
    let mut out = executor.scratch.borrow_mut();
    out.clear();
    let opcode = header.opcode.get();
    let correlation = header.correlation.get();
    executor.frames.borrow_mut().empty_response(&mut out, opcode, correlation);
    executor.audit_responses(connection, &out);
    connection.push(&out, &[]);
    executor.schedule_flush(Rc::clone(connection));
}

fn handle_ping(executor: &Rc<Executor>, connection: &Rc<Connection>, frame: Frame<'_>) {
    let header = frame.header;
    if header.is_one_way() {
        return;
    }
    let Ok(ping) = frame::read_table::<Ping<'_>>(frame.table) else {
        let message = "malformed Ping request";
        return send_error(
            executor,
            connection,
            header,
            Status::BadRequest,
            message,
            &RefusalArgs::default(),
        );
    };
    let mut out = executor.scratch.borrow_mut();
    out.clear();
    let correlation = header.correlation.get();
    executor.frames.borrow_mut().response(&mut out, Opcode::Ping.code(), correlation, 0, |fbb| {
        let args =
            PingAnswerArgs { sent_ms: ping.sent_ms(), server_ms: time_for_clients_ms(executor) };
        PingAnswer::create(fbb, &args)
    });
    connection.push(&out, &[]);
    executor.schedule_flush(Rc::clone(connection));
}

/// Clients compute delivery times from it, so it must not include a jump that the shards ignore.
fn time_for_clients_ms(executor: &Executor) -> i64 {
    let now = executor.state.now();
    executor.slots.first().map_or(now.wall_ms, |slot| slot.shard.borrow().wall_ms(now))
}

pub(super) fn send_error(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    header: &FrameHeader,
    status: Status,
    message: &str,
    args: &RefusalArgs<'_>,
) {
    if header.is_one_way() {
        return;
    }
    let mut out = executor.scratch.borrow_mut();
    out.clear();
    let opcode = header.opcode.get();
    let correlation = header.correlation.get();
    executor.frames.borrow_mut().error_response_with(
        &mut out,
        opcode,
        correlation,
        status,
        message,
        args,
    );
    executor.audit_responses(connection, &out);
    connection.push(&out, &[]);
    executor.schedule_flush(Rc::clone(connection));
}

/// Rejects bytes that are not a frame. If the header could be read, the sender learns which request
/// it was.
fn reject_malformed_frame(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    bytes: &[u8],
    error: &FrameError,
) {
    tracing::debug!(connection = connection.id, "closed: {error}");
    let header = match error {
        FrameError::TooLarge { .. } => frame::parse_header(bytes, u32::MAX).ok().flatten(),
        _ => None,
    };
    let (opcode, correlation) = header.map_or((0, 0), |h| (h.opcode.get(), h.correlation.get()));
    let mut out = executor.scratch.borrow_mut();
    out.clear();
    executor.frames.borrow_mut().error_response(
        &mut out,
        opcode,
        correlation,
        error.status(),
        &error.to_string(),
    );
    connection.push(&out, &[]);
    executor.schedule_flush(Rc::clone(connection));
}
