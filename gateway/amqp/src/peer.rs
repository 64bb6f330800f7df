//! One client's connection as a state machine without I/O: bytes in, bytes and [`ClusterRequest`] out.
//!
//! Invariants:
//! - the client is served only after it is authenticated;
//! - nothing is read while more of its messages are being stored than its limits allow.

use super::codec;
use super::error::{AmqpCondition, AmqpError};
use super::frame::{self, AMQP_HEADER, FRAME_BYTES_MIN, SASL_HEADER};
use super::link::LinkId;
use super::outgoing::{OutgoingDelivery, Settlement, SettlementSender};
use super::performative::{AttachRequest, OpenRequest};
use super::session::{AmqpSession, IncomingDelivery, IncomingStoreResult};
use super::value::{AmqpValueExt, Value};
use bytes::{Buf, Bytes, BytesMut};
use fe2o3_amqp_types::definitions::Fields;
use fe2o3_amqp_types::messaging::{Source, TargetArchetype};
use fe2o3_amqp_types::performatives::{self, Close, End, Performative};
use fe2o3_amqp_types::primitives::{Array, Symbol};
use fe2o3_amqp_types::sasl::{SaslCode, SaslInit, SaslMechanisms, SaslOutcome};
use ringmq_gateway_base::Config;
use ringmq_gateway_base::budget::UNRESERVED_BYTES;
use serde::Serialize;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// No more messages are sent while this many bytes wait to be written.
const OUTPUT_BYTES_MAX: usize = 64 << 10;
/// Longest frame before the client is authenticated.
const SASL_BYTES_MAX: usize = 4 << 10;
const OFFERED_CAPABILITIES: [&str; 3] = ["ANONYMOUS-RELAY", "DELAYED_DELIVERY", "SHARED-SUBS"];

#[derive(Debug, Clone, Copy)]
pub(crate) struct ConnectionLimits {
    pub(crate) frame_bytes: usize,
    pub(crate) message_bytes: usize,
    pub(crate) sessions_max: usize,
    pub(crate) links_max: usize,
    /// Link credit: messages that a client may send on a link before the first is stored.
    pub(crate) link_credit: u32,
    /// Limit on the bytes of messages that are being stored, and on those of incomplete messages.
    pub(crate) receive_bytes: usize,
    /// Limit on the bytes of messages queued for the client.
    pub(crate) outgoing_queued_bytes: usize,
    /// A client that sends nothing for this long is disconnected.
    pub(crate) idle_timeout: Duration,
}

impl ConnectionLimits {
    pub(crate) fn from_config(config: &Config) -> ConnectionLimits {
        ConnectionLimits {
            frame_bytes: config.amqp_frame_bytes_max.max(FRAME_BYTES_MIN),
            message_bytes: config.amqp_message_bytes_max,
            sessions_max: config.amqp_sessions_max.clamp(1, usize::from(u16::MAX)),
            links_max: config.amqp_links_max.max(1),
            link_credit: u32::from(config.amqp_receive_max.max(1)),
            receive_bytes: config.request_bytes_max,
            outgoing_queued_bytes: config.amqp_waiting_bytes_max,
            idle_timeout: config.amqp_idle_timeout,
        }
    }
}

/// Work that the connection's state machine hands to its I/O driver.
#[derive(Debug)]
pub(crate) enum ClusterRequest {
    /// Authenticate the client by user name and password, if it sent any, then call
    /// [`ConnectionMachine::complete_authentication`].
    Authenticate(Option<(String, Bytes)>),
    /// Reserve the container id, then call [`ConnectionMachine::complete_open`].
    Open(OpenRequest),
    /// Resolve the link's source or target, then call [`ConnectionMachine::complete_attach`].
    Attach(LinkId, Box<AttachRequest>),
    /// The client changed a link's credit.
    CreditChanged(LinkId, LinkDemand),
    /// Store a message, then call [`ConnectionMachine::complete_store`].
    Store(LinkId, IncomingDelivery),
    /// A message that the client sent in this transaction is lost, so the transaction must fail.
    FailTransaction(Bytes, AmqpError),
    /// Apply this settlement if the transaction commits.
    EnlistSettlement(Bytes, Settlement, Option<SettlementSender>),
    /// Release a link's resources, then call [`ConnectionMachine::complete_detach`]. `true`: the link is closed, not
    /// only detached.
    Detach(LinkId, bool),
    /// Once the session's links are released, call [`ConnectionMachine::complete_session_end`].
    EndSession(u16),
    /// Once all links are released, call [`ConnectionMachine::complete_close`].
    Close,
}

/// A client's link credit, as a limit on the total number of messages delivered on the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct LinkDemand {
    /// Distinguishes successive flow frames with the same values.
    pub(crate) flow_sequence: u64,
    pub(crate) total_delivery_limit: u64,
    /// Call [`ConnectionMachine::mark_drained`] if there are no messages at the moment.
    pub(crate) drain: bool,
}

/// The source, target and capabilities for the response to an attach.
#[derive(Debug, Default)]
pub(crate) struct LinkTermini {
    pub(crate) source: Option<Box<Source>>,
    pub(crate) target: Option<Box<TargetArchetype>>,
    pub(crate) offered_capabilities: Vec<&'static str>,
}

/// A symbol array for a frame. `None` if there are none, because `serde_amqp` writes an empty array
/// wrongly.
pub(super) fn symbols(names: &[&str]) -> Option<Array<Symbol>> {
    (!names.is_empty()).then(|| names.iter().copied().map(Symbol::from).collect())
}

/// What the sessions of a connection share.
pub(super) struct ConnectionShared {
    pub(super) output: BytesMut,
    pub(super) requests: VecDeque<ClusterRequest>,
    pub(super) limits: ConnectionLimits,
    /// Longest frame that the client accepts.
    pub(super) client_frame_bytes_max: usize,
    pub(super) link_count: usize,
    pub(super) next_link: u64,
    pub(super) storing_bytes: usize,
    pub(super) partial_bytes: usize,
    pub(super) outgoing_queued_bytes: usize,
    /// Messages that were sent to the client.
    pub(super) sent_messages: u64,
}

impl ConnectionShared {
    pub(super) fn write_frame(&mut self, channel: u16, performative: &impl Serialize) {
        frame::encode(&mut self.output, 0, channel, performative, &[]);
    }

    pub(super) fn has_output_space(&self) -> bool {
        self.output.len() < OUTPUT_BYTES_MAX
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionState {
    /// Waiting for the first protocol header, which may start SASL.
    Start,
    /// Waiting for the client's SASL init frame.
    Sasl,
    /// The credentials are being checked. `true`: the result is sent as a SASL outcome.
    Authenticating(bool),
    Authenticated,
    /// Waiting for the client's open frame.
    Opening,
    /// The container id is being reserved.
    ReservingContainerId,
    Open,
    /// The client sent a close frame, and gets the response once all resources are released.
    Closing,
    Closed,
}

/// The AMQP protocol state machine of one connection, without I/O.
pub(crate) struct ConnectionMachine {
    state: ConnectionState,
    /// Whether the client's TLS certificate identifies a user.
    has_certificate_user: bool,
    shared: ConnectionShared,
    sessions: BTreeMap<u16, AmqpSession>,
    /// A frame must be sent at least this often.
    heartbeat_interval: Option<Duration>,
    close_error: Option<AmqpError>,
}

impl ConnectionMachine {
    pub(crate) fn new(limits: ConnectionLimits) -> ConnectionMachine {
        let shared = ConnectionShared {
            output: BytesMut::new(),
            requests: VecDeque::new(),
            limits,
            client_frame_bytes_max: FRAME_BYTES_MIN,
            link_count: 0,
            next_link: 0,
            storing_bytes: 0,
            partial_bytes: 0,
            outgoing_queued_bytes: 0,
            sent_messages: 0,
        };
        ConnectionMachine {
            state: ConnectionState::Start,
            has_certificate_user: false,
            shared,
            sessions: BTreeMap::new(),
            heartbeat_interval: None,
            close_error: None,
        }
    }

    /// Sets whether the client's TLS certificate identifies a user.
    pub(crate) fn with_certificate(self, is_certified: bool) -> ConnectionMachine {
        ConnectionMachine { has_certificate_user: is_certified, ..self }
    }

    /// Bytes for the client.
    pub(crate) fn output(&mut self) -> &mut BytesMut {
        &mut self.shared.output
    }

    /// Whether the connection is closed, apart from writing the remaining output.
    pub(crate) fn is_closed(&self) -> bool {
        self.state == ConnectionState::Closed
    }

    /// Why the gateway ended the connection, if it did.
    pub(crate) fn close_error(&self) -> Option<&AmqpError> {
        self.close_error.as_ref()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.state == ConnectionState::Open
    }

    /// How often the client must get a frame.
    pub(crate) fn heartbeat_interval(&self) -> Option<Duration> {
        self.heartbeat_interval.filter(|_| self.is_open())
    }

    /// Returns and resets the number of messages sent to the client.
    pub(crate) fn take_sent_count(&mut self) -> u64 {
        std::mem::take(&mut self.shared.sent_messages)
    }

    /// Whether a next frame can be read.
    pub(crate) fn can_read(&self) -> bool {
        !matches!(
            self.state,
            ConnectionState::Authenticating(_)
                | ConnectionState::ReservingContainerId
                | ConnectionState::Closing
                | ConnectionState::Closed
        ) && self.shared.storing_bytes <= self.shared.limits.receive_bytes
    }

    /// The bytes of the messages that are being stored, and the most that those which have begun to
    /// arrive can have. Transfers do not announce the size of their message.
    pub(crate) fn storing_and_arriving_bytes(&self, input: &[u8]) -> (usize, usize) {
        let ConnectionShared { limits, storing_bytes, partial_bytes, .. } = &self.shared;
        let frame_bytes = input.first_chunk().map_or(0, |size| u32::from_be_bytes(*size) as usize);
        let known = partial_bytes + frame_bytes.min(limits.frame_bytes);
        let arriving = match known {
            // The protocol header has no size, and nobody reserves before it has logged in.
            _ if !self.is_open() => 0,
            0..=UNRESERVED_BYTES => known,
            _ => known.max(limits.message_bytes + UNRESERVED_BYTES),
        };
        (*storing_bytes, arriving)
    }

    /// Whether another message can be queued for the client.
    pub(crate) fn can_deliver(&self) -> bool {
        self.shared.outgoing_queued_bytes < self.shared.limits.outgoing_queued_bytes
    }

    /// Processes the client's bytes until they yield a request or are used up.
    pub(crate) fn next_request(&mut self, input: &mut BytesMut) -> Option<ClusterRequest> {
        loop {
            if let Some(request) = self.shared.requests.pop_front() {
                return Some(request);
            }
            if !self.can_read() {
                return None;
            }
            match self.read_frame(input) {
                Ok(true) => {}
                Ok(false) => return None,
                Err(error) => self.close_with_error(error),
            }
        }
    }

    /// Reads one frame, or a protocol header. Returns whether there was one.
    fn read_frame(&mut self, input: &mut BytesMut) -> Result<bool, AmqpError> {
        if matches!(self.state, ConnectionState::Start | ConnectionState::Authenticated) {
            return Ok(self.read_protocol_header(input));
        }
        let is_sasl = self.state == ConnectionState::Sasl;
        let max = if is_sasl { SASL_BYTES_MAX } else { self.shared.limits.frame_bytes };
        let Some(frame::AmqpFrame { channel, mut body }) = frame::decode(input, max)? else {
            return Ok(false);
        };
        if is_sasl {
            self.handle_sasl_init(codec::decode(&body)?)?;
        } else if !body.is_empty() {
            let performative = codec::decode_next(&mut body)?;
            self.handle_frame(channel, performative, body)?;
        }
        Ok(true)
    }

    /// Reads and responds to a protocol header. Returns whether it was complete.
    fn read_protocol_header(&mut self, input: &mut BytesMut) -> bool {
        let Some(header) = input.first_chunk::<8>().copied() else { return false };
        input.advance(header.len());
        match (header, self.state) {
            (SASL_HEADER, ConnectionState::Start) => {
                self.shared.output.extend_from_slice(&SASL_HEADER);
                let external = self.has_certificate_user.then_some("EXTERNAL");
                let known = external.into_iter().chain(["PLAIN", "ANONYMOUS"]);
                let known = known.map(Symbol::from).collect();
                let mechanisms = SaslMechanisms { sasl_server_mechanisms: known };
                frame::encode(&mut self.shared.output, 1, 0, &mechanisms, &[]);
                self.state = ConnectionState::Sasl;
            }
            (AMQP_HEADER, ConnectionState::Start) => {
                self.shared.output.extend_from_slice(&AMQP_HEADER);
                self.state = ConnectionState::Authenticating(false);
                self.shared.requests.push_back(ClusterRequest::Authenticate(None));
            }
            (AMQP_HEADER, _) => {
                self.shared.output.extend_from_slice(&AMQP_HEADER);
                self.state = ConnectionState::Opening;
            }
            _ => {
                // The standard requires a response with a supported protocol header.
                self.shared.output.extend_from_slice(&SASL_HEADER);
                let text = "the client does not speak AMQP 1.0";
                self.close_error = Some(AmqpError::new(AmqpCondition::Framing, text));
                self.state = ConnectionState::Closed;
            }
        }
        true
    }

    /// Extracts the credentials for the SASL mechanism that the client chose.
    fn handle_sasl_init(&mut self, init: SaslInit) -> Result<(), AmqpError> {
        let response = init.initial_response.unwrap_or_default();
        let credentials = match init.mechanism.as_str() {
            "ANONYMOUS" => None,
            "EXTERNAL" if self.has_certificate_user => None,
            "PLAIN" => {
                // The authorization identity, which is not supported, then name and password.
                let mut parts = response.splitn(3, |byte| *byte == 0).skip(1);
                let name = parts.next().and_then(|name| std::str::from_utf8(name).ok());
                let (Some(name), Some(password)) = (name, parts.next()) else {
                    let text = "name and password of the client cannot be read";
                    return Err(AmqpError::new(AmqpCondition::Decode, text));
                };
                Some((name.to_owned(), Bytes::copy_from_slice(password)))
            }
            mechanism => {
                let text = format!("{mechanism} is not supported: PLAIN and ANONYMOUS are");
                return Err(AmqpError::new(AmqpCondition::NotImplemented, text));
            }
        };
        self.state = ConnectionState::Authenticating(true);
        self.shared.requests.push_back(ClusterRequest::Authenticate(credentials));
        Ok(())
    }

    /// Accepts or rejects the client, by the result of its authentication.
    pub(crate) fn complete_authentication(&mut self, admitted: Result<(), AmqpError>) {
        let ConnectionState::Authenticating(is_sasl) = self.state else { return };
        let code = match &admitted {
            Ok(()) => SaslCode::Ok,
            Err(error) if error.condition == AmqpCondition::Unauthorized => SaslCode::Auth,
            // After any other code, clients do not connect again.
            Err(_) => SaslCode::SysTemp,
        };
        if is_sasl {
            let outcome = SaslOutcome { code, additional_data: None };
            frame::encode(&mut self.shared.output, 1, 0, &outcome, &[]);
        }
        match admitted {
            Ok(()) => {
                self.state =
                    if is_sasl { ConnectionState::Authenticated } else { ConnectionState::Opening }
            }
            Err(error) if is_sasl => {
                self.close_error = Some(error);
                self.state = ConnectionState::Closed;
            }
            Err(error) => {
                self.state = ConnectionState::Opening;
                self.close_with_error(error);
            }
        }
    }

    /// Handles a frame. `payload` follows its performative.
    fn handle_frame(
        &mut self,
        channel: u16,
        performative: Performative,
        payload: Bytes,
    ) -> Result<(), AmqpError> {
        if self.state == ConnectionState::Opening {
            let Performative::Open(open) = performative else {
                let text = "the first frame of a connection opens it";
                return Err(AmqpError::new(AmqpCondition::NotAllowed, text));
            };
            let open = OpenRequest::from(open);
            let max = self.shared.limits.frame_bytes;
            self.shared.client_frame_bytes_max =
                (open.frame_bytes as usize).clamp(FRAME_BYTES_MIN, max);
            // Half the client's timeout, so that a delayed frame does not end the connection.
            self.heartbeat_interval = open.idle_timeout.map(|idle| idle / 2);
            self.state = ConnectionState::ReservingContainerId;
            self.shared.requests.push_back(ClusterRequest::Open(open));
            return Ok(());
        }
        if let Performative::Begin(_) = performative {
            // A client may reuse a channel before it gets the end frame of the previous session.
            self.complete_session_end(channel);
        }
        let shared = &mut self.shared;
        if let Performative::Begin(begin) = &performative {
            let max = shared.limits.sessions_max;
            if usize::from(channel) >= max || self.sessions.contains_key(&channel) {
                let text = format!("a connection has at most {max} sessions, each with a channel");
                return Err(AmqpError::new(AmqpCondition::ResourceLimit, text));
            }
            self.sessions.insert(channel, AmqpSession::new(channel, begin, shared));
            return Ok(());
        }
        if let Performative::Close(_) = performative {
            self.state = ConnectionState::Closing;
            for session in self.sessions.values_mut() {
                session.end(shared);
            }
            shared.requests.push_back(ClusterRequest::Close);
            return Ok(());
        }
        let Some(session) = self.sessions.get_mut(&channel).filter(|session| !session.is_ending)
        else {
            let text = format!("there is no session on channel {channel}");
            return Err(AmqpError::new(AmqpCondition::NotAllowed, text));
        };
        match performative {
            Performative::Attach(attach) => session.handle_attach(attach.into(), shared),
            Performative::Flow(flow) => session.handle_flow(&flow, shared),
            Performative::Transfer(transfer) => session.handle_transfer(transfer, payload, shared),
            Performative::Disposition(disposition) => {
                session.handle_disposition(disposition, shared);
                Ok(())
            }
            Performative::Detach(detach) => session.handle_detach(&detach, shared),
            Performative::End(_) => {
                session.end(shared);
                shared.requests.push_back(ClusterRequest::EndSession(channel));
                Ok(())
            }
            Performative::Open(_) | Performative::Begin(_) | Performative::Close(_) => {
                Err(AmqpError::new(AmqpCondition::NotAllowed, "the connection is open already"))
            }
        }
    }

    /// Responds to the open frame, and closes the connection if the container id could not be
    /// reserved.
    pub(crate) fn complete_open(&mut self, opened: Result<(), AmqpError>) {
        if self.state != ConnectionState::ReservingContainerId {
            return;
        }
        self.write_open(opened.is_err());
        self.state = ConnectionState::Open;
        if let Err(error) = opened {
            self.close_with_error(error);
        }
    }

    fn write_open(&mut self, is_rejected: bool) {
        let limits = self.shared.limits;
        let mut properties = Fields::new();
        properties.insert("product".into(), Value::string("RingMQ"));
        properties.insert("version".into(), Value::string(env!("CARGO_PKG_VERSION")));
        if is_rejected {
            // Announces that a close frame with the error follows.
            properties.insert("amqp:connection-establishment-failed".into(), Value::Bool(true));
        }
        let idle = u32::try_from(limits.idle_timeout.as_millis()).unwrap_or(u32::MAX);
        let open = performatives::Open {
            container_id: "ringmq-gateway".to_owned(),
            hostname: None,
            max_frame_size: (limits.frame_bytes as u32).into(),
            channel_max: ((limits.sessions_max - 1) as u16).into(),
            // Half the real timeout, so that the client sends at least twice within it.
            idle_time_out: Some(idle / 2),
            outgoing_locales: None,
            incoming_locales: None,
            offered_capabilities: symbols(&OFFERED_CAPABILITIES),
            desired_capabilities: None,
            properties: Some(properties),
        };
        self.shared.write_frame(0, &open);
    }

    fn session(&mut self, id: LinkId) -> Option<(&mut AmqpSession, &mut ConnectionShared)> {
        let ConnectionMachine { sessions, shared, .. } = self;
        sessions.get_mut(&id.channel).map(|session| (session, shared))
    }

    /// Responds to an attach with the termini or an error. Returns whether the client still wants
    /// the link.
    pub(crate) fn complete_attach(
        &mut self,
        id: LinkId,
        attached: Result<LinkTermini, AmqpError>,
    ) -> bool {
        let found = self.session(id);
        found.is_some_and(|(session, shared)| session.complete_attach(id, attached, shared))
    }

    /// Handles the result of storing a client's message.
    pub(crate) fn complete_store(&mut self, id: LinkId, result: IncomingStoreResult) {
        self.shared.storing_bytes -= result.bytes;
        if let Some((session, shared)) = self.session(id) {
            session.complete_store(id, result, shared);
        }
    }

    /// Queues a message for the client.
    pub(crate) fn deliver(&mut self, id: LinkId, outgoing: OutgoingDelivery) {
        if let Some((session, shared)) = self.session(id) {
            session.deliver(id, outgoing, shared);
        }
    }

    /// Records that no more messages are available for the link's credit up to `limit`.
    pub(crate) fn mark_drained(&mut self, id: LinkId, limit: u64) {
        if let Some((session, _)) = self.session(id) {
            session.mark_drained(id, limit);
        }
    }

    /// Called once a link's resources are released.
    pub(crate) fn complete_detach(&mut self, id: LinkId, result: Result<(), AmqpError>) {
        if let Some((session, shared)) = self.session(id) {
            session.complete_detach(id, result, shared);
        }
    }

    /// Removes an ending session and responds to its end frame, once its resources are released.
    pub(crate) fn complete_session_end(&mut self, channel: u16) {
        if self.sessions.get(&channel).is_some_and(|session| session.is_ending) {
            self.sessions.remove(&channel);
            if !self.is_closed() {
                self.shared.write_frame(channel, &End { error: None });
            }
        }
    }

    /// Responds to the client's close frame, once all resources are released.
    pub(crate) fn complete_close(&mut self) {
        if self.state == ConnectionState::Closing {
            self.shared.write_frame(0, &Close { error: None });
            self.state = ConnectionState::Closed;
        }
    }

    /// Sends queued messages, as far as flow control allows.
    pub(crate) fn send_queued(&mut self) {
        if self.state == ConnectionState::Open {
            self.sessions.values_mut().for_each(|session| session.send_queued(&mut self.shared));
        }
    }

    /// Closes the connection from the gateway's side.
    pub(crate) fn close_with_error(&mut self, error: AmqpError) {
        if self.is_closed() {
            return;
        }
        if matches!(self.state, ConnectionState::Opening | ConnectionState::ReservingContainerId) {
            self.write_open(true);
            self.state = ConnectionState::Open;
        }
        if matches!(self.state, ConnectionState::Open | ConnectionState::Closing) {
            self.shared.write_frame(0, &Close { error: Some(error.to_wire()) });
        }
        self.state = ConnectionState::Closed;
        self.close_error = Some(error);
    }

    /// Called when the connection has ended. Unless it was closed cleanly, each unsettled delivery
    /// counts as a failed attempt: one of these messages may have killed the client.
    pub(crate) fn fail_unsettled(&mut self) {
        if self.close_error.as_ref().is_none_or(|error| error.condition != AmqpCondition::Forced) {
            self.sessions.values_mut().for_each(AmqpSession::fail_unsettled);
        }
    }

    /// Sends an empty frame.
    pub(crate) fn send_heartbeat(&mut self) {
        frame::encode_heartbeat(&mut self.shared.output);
    }
}
