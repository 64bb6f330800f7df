//! Decides about each frame: it is answered here, given to a shard, or refused.
//!
//! Invariants:
//! - only `Hello` is served before `Hello`;
//! - every request that wants an answer gets one, here or from a shard.

use super::access::{Refusal, sender_of};
use super::executor::Executor;
use super::operator;
use super::state::BrokerState;
use crate::config::Role;
use crate::control::wall_ms;
use crate::net::connection::Connection;
use crate::net::held::Held;
use ringmq_access::Caller;
use ringmq_core::{Greeting, Input, Now};
use ringmq_schema::admin::ChangeRole;
use ringmq_schema::connection::{
    Hello, HelloAnswer, HelloAnswerArgs, Ping, PingAnswer, PingAnswerArgs, RefusalArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{
    self, ANY_SHARD, FEATURE_ACCESS, FEATURE_ACT_FOR, FEATURE_AUTHENTICATE, FEATURE_CREATE_TOPICS,
    FEATURE_END_POPS, FEATURE_FIXED_TOPICS, FEATURE_FUNCTIONS, FEATURE_GATEWAY_STATE,
    FEATURE_KEEP_UNWANTED, FEATURE_USER_LIMITS, Frame, FrameError, FrameHeader,
};
use ringmq_schema::limits;
use ringmq_schema::opcode::{Opcode, Permission, Place};
use ringmq_schema::placement::HOME_SHARD;
use std::rc::Rc;
use std::sync::Arc;

/// Pause that a client with too many requests in flight is asked for.
const RETRY_AFTER_MS: u32 = 10;

/// What became of the bytes.
pub(crate) enum Step {
    /// This many bytes were whole frames.
    Took(usize),
    /// The connection belongs to another executor. Its `Hello` begins at this place.
    HandOver { executor: usize, at: usize },
    /// The client broke the protocol. The connection ends after it was told why.
    Refused,
}

/// Handles every whole frame.
pub(crate) fn frames(executor: &Rc<Executor>, connection: &Rc<Connection>, bytes: &[u8]) -> Step {
    let limit = u32::try_from(executor.state.config.max_frame_bytes.0).unwrap_or(u32::MAX);
    let now = executor.state.now();
    let (mut at, mut parser) = (0, frame::Parser::default());
    let mut held = connection.held.take();
    while at < bytes.len() {
        match parser.parse(&bytes[at..], limit) {
            Ok(None) => break,
            Ok(Some(frame)) => {
                let length = frame.header.length.get() as usize;
                let whole = &bytes[at..at + length];
                let waited_us = Held::next(&mut held, length, now.mono_us);
                match one(executor, connection, (now, waited_us), frame, whole) {
                    Done::GoOn => at += length,
                    Done::HandOver(executor) => return Step::HandOver { executor, at },
                    Done::Refused => return Step::Refused,
                }
            }
            Err(error) => {
                refuse_bytes(executor, connection, &bytes[at..], &error);
                return Step::Refused;
            }
        }
    }
    connection.held.set(held);
    Step::Took(at)
}

enum Done {
    GoOn,
    HandOver(usize),
    Refused,
}

fn one(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    (now, waited_us): (Now, u64),
    frame: Frame<'_>,
    bytes: &[u8],
) -> Done {
    let header = frame.header;
    let refuse = |status: Status, message: &str| {
        refuse(executor, connection, header, status, message, &RefusalArgs::default());
        Done::GoOn
    };
    if header.is_answer() {
        refuse(Status::BadRequest, "a response was sent where only requests are accepted");
        return Done::Refused;
    }
    let Some(opcode) = header.opcode() else {
        let message = format!("there is no opcode {}", header.opcode.get());
        return refuse(Status::UnknownOpcode, &message);
    };
    if opcode == Opcode::Hello {
        return hello(executor, connection, frame);
    }
    let Some(own) = connection.shard.get() else {
        refuse(Status::HelloRequired, "the first request of a connection must be Hello");
        return Done::Refused;
    };
    let request = Request { executor, connection, opcode, frame };
    let serve = || {
        request.recognize()?;
        if let Some(shard) = request.route(own)? {
            let caller = request.admit(bytes.len(), now)?;
            request.hand_over(shard, caller.as_ref(), (now, waited_us), bytes);
        }
        Ok::<(), Refusal>(())
    };
    if let Err((status, message, retry_after_ms)) = serve() {
        let more = RefusalArgs { retry_after_ms, ..RefusalArgs::default() };
        self::refuse(executor, connection, header, status, &message, &more);
    }
    Done::GoOn
}

/// A request of a connection that has said `Hello`. Its steps stand in the order of their checks.
struct Request<'a> {
    executor: &'a Rc<Executor>,
    connection: &'a Rc<Connection>,
    opcode: Opcode,
    frame: Frame<'a>,
}

impl Request<'_> {
    /// Checks that the opcode is served, and that its sender has authenticated.
    #[inline]
    fn recognize(&self) -> Result<(), Refusal> {
        let Request { executor, connection, opcode, frame: Frame { header, .. } } = *self;
        let is_checked = executor.state.checks_access() && opcode.permission() != Permission::Open;
        if header.acts_for() != 0 && is_checked {
            let caller = sender_of(connection, header)?;
            if !header.is_one_way() {
                connection.visitor.acted.borrow_mut().insert(header.correlation.get(), caller);
            }
        }
        if !opcode.is_served() {
            let message = format!("{} is not served by this version", opcode.name());
            return Err((Status::Unsupported, message, 0));
        }
        if is_checked { executor.recognize(connection, opcode) } else { Ok(()) }
    }

    /// Returns the shard of the request. `None`: it concerns the connection, and has been served.
    #[inline]
    fn route(&self, own: u16) -> Result<Option<u16>, Refusal> {
        let Request { executor, opcode, frame: Frame { header, .. }, .. } = *self;
        let shard = match opcode.place() {
            // The same checks hold as for a request to a shard.
            Place::Connection if operator::answers(opcode) => own,
            Place::Connection => return self.serve_here().map(|()| None),
            Place::NameServer => {
                let message =
                    format!("{} is served by name servers, this is a broker", opcode.name());
                return Err((Status::Unsupported, message, 0));
            }
            Place::Home => HOME_SHARD,
            Place::Shard if header.shard.get() == ANY_SHARD => own,
            Place::Shard => header.shard.get(),
        };
        let shards = executor.state.shards();
        if shard >= shards {
            let message = format!("there is no shard {shard}, this broker has {shards}");
            return Err((Status::BadRequest, message, 0));
        }
        Ok(Some(shard))
    }

    fn serve_here(&self) -> Result<(), Refusal> {
        let Request { executor, connection, opcode, frame } = *self;
        match opcode {
            Opcode::Authenticate => executor.authenticate(connection, frame)?,
            Opcode::ActFor => {
                executor.act_for(connection, &frame)?;
                done(executor, connection, frame.header);
            }
            Opcode::SealSecret => executor.seal_secret(connection, &frame)?,
            Opcode::ChangeRole => {
                if executor.state.checks_access() {
                    executor.check_caller(connection, &frame)?;
                }
                executor.audit_request(connection, opcode, &frame);
                change_role(executor, connection, frame);
            }
            _ => ping(executor, connection, frame),
        }
        Ok(())
    }

    /// Checks the limits of the broker, the connection and the user. Returns the caller, if access is
    /// checked.
    #[inline]
    fn admit(&self, bytes: usize, now: Now) -> Result<Option<Arc<Caller>>, Refusal> {
        let Request { executor, connection, opcode, frame } = *self;
        let header = frame.header;
        // A master that stops waits until its slaves have everything.
        let is_for_slaves = matches!(opcode, Opcode::ReplicateFetch | Opcode::ReplicateEpochs);
        if executor.state.is_stopping() && !is_for_slaves {
            return Err((Status::NotReady, "the broker is stopping".to_owned(), 0));
        }
        if connection.output_is_full(&executor.settings()) && !header.is_one_way() {
            // These requests were read before the last answers were made: one `recv` may bring
            // thousands.
            let message = "this connection is not reading its responses: the limit of unsent bytes is reached";
            return Err((Status::TooManyInFlight, message.to_owned(), RETRY_AFTER_MS));
        }
        let most = executor.settings().max_in_flight;
        if connection.in_flight() >= most {
            let message =
                format!("this connection has {most} requests in flight; that is the limit");
            return Err((Status::TooManyInFlight, message, RETRY_AFTER_MS));
        }
        if !executor.state.checks_access() {
            return Ok(None);
        }
        let caller = sender_of(connection, header)?;
        if !caller.is_server() {
            let log = |(_, message, _): &Refusal| {
                tracing::debug!(user = &*caller.user, "refused: {message}")
            };
            executor.check_knows_users().inspect_err(log)?;
        }
        executor.check_quota((connection, &caller.user), (opcode, header), bytes, now.mono_us)?;
        if operator::answers(opcode) {
            executor.check_caller(connection, &frame)?;
        }
        Ok(Some(caller))
    }

    /// Gives the request to its shard, or to the part of the executor that serves operators.
    #[inline]
    fn hand_over(&self, shard: u16, caller: Option<&Arc<Caller>>, time: (Now, u64), bytes: &[u8]) {
        let Request { executor, connection, opcode, frame } = *self;
        if !frame.header.is_one_way() {
            connection.requested(opcode, frame.header.correlation.get(), bytes.len());
            if matches!(opcode.place(), Place::Home | Place::Connection)
                || matches!(
                    opcode,
                    Opcode::PurgeQueue | Opcode::DiscardLetters | Opcode::EmptyTrash
                )
            {
                executor.audit_request(connection, opcode, &frame);
            }
        }
        if operator::answers(opcode) {
            return operator::begin(executor, connection, frame);
        }
        if executor.slot_of(shard).is_none() {
            connection.reached_out.set(true);
        }
        executor.request(time, shard, (connection.id, caller), frame, bytes);
    }
}

fn hello(executor: &Rc<Executor>, connection: &Rc<Connection>, frame: Frame<'_>) -> Done {
    let header = frame.header;
    let refuse = |status, message: &str| {
        refuse(executor, connection, header, status, message, &RefusalArgs::default());
        Done::Refused
    };
    let Ok(hello) = frame::read_table::<Hello<'_>>(frame.table) else {
        return refuse(Status::BadRequest, "malformed Hello request");
    };
    if connection.lacks_tls() {
        return refuse(Status::Denied, ringmq_tls::TLS_ONLY);
    }
    if connection.is_surplus {
        let most = executor.settings().max_connections;
        return refuse(
            Status::TooManyConnections,
            &format!(
                "{most} connections are open; that is the limit. Raise max_connections, and `ulimit -n` of the broker"
            ),
        );
    }
    if hello.version() < u16::from(frame::VERSION) {
        let message = format!(
            "this broker speaks protocol version {}, not {}",
            frame::VERSION,
            hello.version()
        );
        return refuse(Status::VersionMismatch, &message);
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
        return refuse(
            Status::BadRequest,
            &format!("there is no shard {shard}, this broker has {shards}"),
        );
    }
    tracing::trace!(
        connection = connection.id,
        certificate = connection.certificate_name(),
        "hello"
    );
    let (before, serving) = (connection.shard.get(), executor.state.executor_of(shard));
    if before.is_none() && serving != executor.id {
        return Done::HandOver(serving);
    }
    // A second `Hello` does not move the connection.
    let shard = before.unwrap_or(shard);
    connection.shard.set(Some(shard));
    if let (None, Some(at)) = (before, executor.slot_of(shard)) {
        let (name, client) = (hello.client(), hello.client_id());
        let greeting = Greeting {
            name: name.unwrap_or_default(),
            client: client.unwrap_or_default(),
            address: &connection.peer(),
            features: hello.features(),
        };
        let connection = connection.id;
        executor.drive(at, executor.state.now(), Input::Connected { connection, greeting });
    }
    answer_hello(executor, connection, header, shard);
    Done::GoOn
}

fn features(state: &BrokerState) -> u64 {
    let creates = if state.config.auto_create_topics { FEATURE_CREATE_TOPICS } else { 0 };
    let checks = if state.checks_access() { FEATURE_ACCESS } else { 0 };
    let consumers =
        FEATURE_KEEP_UNWANTED | FEATURE_END_POPS | FEATURE_GATEWAY_STATE | FEATURE_FUNCTIONS;
    let users = FEATURE_AUTHENTICATE | FEATURE_ACT_FOR | FEATURE_USER_LIMITS;
    let topics = FEATURE_FIXED_TOPICS
        | frame::FEATURE_FLOW_CONTROL
        | frame::FEATURE_MOVES
        | frame::FEATURE_METADATA;
    users | topics | consumers | creates | checks
}

fn answer_hello(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    header: &FrameHeader,
    shard: u16,
) {
    let config = &executor.state.config;
    let mut out = executor.scratch.borrow_mut();
    out.clear();
    let correlation = header.correlation.get();
    executor.frames.borrow_mut().answer(&mut out, Opcode::Hello.code(), correlation, 0, |fbb| {
        let cluster = Some(fbb.create_string(&config.cluster));
        let broker = Some(fbb.create_string(&config.broker));
        let args = HelloAnswerArgs {
            version: u16::from(frame::VERSION),
            features: features(&executor.state),
            cluster,
            broker,
            broker_id: if executor.state.follows() { config.broker_id + 1 } else { 0 },
            shards: executor.state.shards(),
            shard,
            instance: executor.state.instance,
            max_frame_bytes: u32::try_from(config.max_frame_bytes.0).unwrap_or(u32::MAX),
            max_body_bytes: limits::BODY_BYTES_MAX as u32,
            max_properties: limits::PROPERTIES_MAX as u32,
            max_properties_bytes: limits::PROPERTIES_BYTES_MAX as u32,
            server_ms: wall_ms(),
        };
        HelloAnswer::create(fbb, &args)
    });
    connection.push(&out, &[]);
    executor.to_flush(Rc::clone(connection));
}

/// The broker starts again in another role when the answer is sent.
fn change_role(executor: &Rc<Executor>, connection: &Rc<Connection>, frame: Frame<'_>) {
    let (header, state) = (frame.header, &executor.state);
    let refuse = |status: Status, message: &str| {
        refuse(executor, connection, header, status, message, &RefusalArgs::default());
    };
    let Ok(request) = frame::read_table::<ChangeRole<'_>>(frame.table) else {
        return refuse(Status::BadRequest, "malformed ChangeRole request");
    };
    let broker = &state.config.broker;
    if !request.alone() && state.control.is_governed() {
        let message = format!(
            "the controller elects the master of replica set {broker}: use `ringmq cluster \
             failover {broker}`"
        );
        return refuse(Status::Unsupported, &message);
    }
    match (request.leads(), state.follows()) {
        _ if request.alone() => {
            if state.follows() || !state.control.go_on_alone() {
                let message = format!(
                    "this broker is not a master of {broker} that is waiting for unreachable slaves"
                );
                return refuse(Status::BadRequest, &message);
            }
        }
        (true, true) => {
            if let Some(master) = state.control.master().filter(|_| !request.force()) {
                let message =
                    format!("{master} is the master of replica set {broker}: demote it first");
                return refuse(Status::Denied, &message);
            }
            let mut figures: Vec<_> = state.control.published().iter().map(|p| p.figures).collect();
            // The published figures may be a second old.
            figures.extend(executor.slots.iter().map(|slot| slot.shard.borrow().figures()));
            let is_behind = figures.iter().any(|f| f.is_in_doubt || f.seen_elsewhere_bytes > 0);
            if is_behind && !request.force() {
                let message = "this slave was paused, restarted or behind when it last heard from \
                               its master, and may be missing acknowledged messages: promote \
                               another one, or start the old master again";
                return refuse(Status::BadRequest, message);
            }
            state.change_role(Role::AsyncMaster);
        }
        (false, false) => state.change_role(Role::Slave),
        (true, false) => {
            return refuse(
                Status::BadRequest,
                &format!("this broker is already the master of replica set {broker}"),
            );
        }
        (false, true) => {
            return refuse(
                Status::BadRequest,
                &format!("this broker is a slave of {broker} already"),
            );
        }
    }
    done(executor, connection, header);
}

/// Answers that a request was carried out.
fn done(executor: &Rc<Executor>, connection: &Rc<Connection>, header: &FrameHeader) {
    if header.is_one_way() {
        return;
    }
    let mut out = executor.scratch.borrow_mut();
    out.clear();
    let (opcode, correlation) = (header.opcode.get(), header.correlation.get());
    executor.frames.borrow_mut().done(&mut out, opcode, correlation);
    executor.audit_answers(connection, &out);
    connection.push(&out, &[]);
    executor.to_flush(Rc::clone(connection));
}

fn ping(executor: &Rc<Executor>, connection: &Rc<Connection>, frame: Frame<'_>) {
    let header = frame.header;
    if header.is_one_way() {
        return;
    }
    let Ok(ping) = frame::read_table::<Ping<'_>>(frame.table) else {
        let message = "malformed Ping request";
        return refuse(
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
    executor.frames.borrow_mut().answer(&mut out, Opcode::Ping.code(), correlation, 0, |fbb| {
        let args = PingAnswerArgs { sent_ms: ping.sent_ms(), server_ms: wall_ms() };
        PingAnswer::create(fbb, &args)
    });
    connection.push(&out, &[]);
    executor.to_flush(Rc::clone(connection));
}

fn refuse(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    header: &FrameHeader,
    status: Status,
    message: &str,
    more: &RefusalArgs<'_>,
) {
    if header.is_one_way() {
        return;
    }
    let mut out = executor.scratch.borrow_mut();
    out.clear();
    let (opcode, correlation) = (header.opcode.get(), header.correlation.get());
    executor.frames.borrow_mut().refuse_with(&mut out, opcode, correlation, status, message, more);
    executor.audit_answers(connection, &out);
    connection.push(&out, &[]);
    executor.to_flush(Rc::clone(connection));
}

/// Refuses bytes that are not a frame. If the header could be read, the sender learns which request
/// it was.
fn refuse_bytes(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    bytes: &[u8],
    error: &FrameError,
) {
    tracing::debug!(connection = connection.id, "closed: {error}");
    let whose = match error {
        FrameError::TooLarge { .. } => frame::parse_header(bytes, u32::MAX).ok().flatten(),
        _ => None,
    };
    let (opcode, correlation) = whose.map_or((0, 0), |h| (h.opcode.get(), h.correlation.get()));
    let mut out = executor.scratch.borrow_mut();
    out.clear();
    executor.frames.borrow_mut().refuse(
        &mut out,
        opcode,
        correlation,
        error.status(),
        &error.to_string(),
    );
    connection.push(&out, &[]);
    executor.to_flush(Rc::clone(connection));
}
