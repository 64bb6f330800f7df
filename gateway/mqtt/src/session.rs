//! One client's connection as a state machine without I/O: packets in, packets and [`ClusterRequest`] out.
//!
//! Invariants:
//! - a packet is read only when everything before it was decided: a client may send without waiting for
//!   responses, and the order of its packets matters. Only a PINGREQ may overtake
//!   ([`MqttSession::respond_to_pings_early`]);
//! - messages are acknowledged in the order in which they came, each after it is stored;
//! - each step of a QoS 2 handshake ([`Qos2Step`]) is persisted for other gateways before the
//!   client gets the response;
//! - a rejected message of which its client is not told is counted ([`MqttSession::take_dropped`]).

use super::messages;
use super::packet::{
    ConnectPacket, InboundPacket, MqttRejection, MqttSubscription, PublishPacket, ReasonCode,
    RejectionPermanence,
};
use super::shared::{self, AckHandle};
use super::topic_names::{self, TopicNameLimits};
use super::wire::{ConnAck, MqttCodec, OutboundPublish, PacketTooLarge};
use bytes::BytesMut;
use ringmq_gateway_base::Config;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

/// No more messages are sent while the output buffer has this many bytes.
const OUTPUT_BYTES: usize = 64 << 10;

/// Limits of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SessionLimits {
    pub(crate) topic_names: TopicNameLimits,
    pub(crate) packet_bytes: usize,
    /// Maximum number of unacknowledged messages from a client.
    pub(crate) receive_max: u16,
    /// Maximum bytes of unacknowledged messages from a client.
    pub(crate) receive_bytes: usize,
    /// Maximum number of unacknowledged messages to a client.
    pub(crate) unacknowledged_max: usize,
    /// Maximum bytes of unacknowledged messages to a client.
    pub(crate) unacknowledged_bytes: usize,
    pub(crate) client_id_bytes: usize,
    /// Messages with the retain flag are delivered, but not retained.
    pub(crate) is_retain_disabled: bool,
    /// A client without reason codes gets an acknowledgement for a message that is rejected permanently.
    pub(crate) acks_rejected_publishes: bool,
}

impl SessionLimits {
    pub(crate) fn from_config(config: &Config) -> SessionLimits {
        let bytes = config.mqtt_topic_bytes_max;
        let levels = config.mqtt_topic_levels_max;
        SessionLimits {
            topic_names: TopicNameLimits { bytes, levels },
            packet_bytes: config.mqtt_packet_bytes_max,
            receive_max: config.mqtt_receive_max,
            receive_bytes: config.request_bytes_max,
            unacknowledged_max: config.mqtt_unacknowledged_max,
            unacknowledged_bytes: config.mqtt_waiting_bytes_max,
            client_id_bytes: config.mqtt_client_id_bytes_max,
            is_retain_disabled: config.mqtt_forget_retained,
            acks_rejected_publishes: config.mqtt_drop_rejected,
        }
    }
}

/// Packet ids of QoS 2 handshakes that an earlier connection left unfinished.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ResumedPacketIds {
    /// Ids of messages from the client, which may already be stored.
    pub(crate) awaiting_pubrel: Vec<u16>,
    /// Ids of messages that the client has received, and for which it needs a PUBREL.
    pub(crate) pubrels_to_resend: Vec<u16>,
}

/// I/O that a session asks its connection to perform.
#[derive(Debug, PartialEq)]
pub(crate) enum ClusterRequest {
    /// Authenticate the client, then call [`MqttSession::finish_connect`].
    Admit(Box<ConnectPacket>),
    /// Store a message, then call [`MqttSession::finish_publish`] with this number.
    Store(u64, PublishPacket),
    /// Subscribe to the valid filters, then call [`MqttSession::finish_subscribe`].
    Subscribe(Vec<Result<MqttSubscription, MqttRejection>>),
    /// End these subscriptions, then call [`MqttSession::finish_unsubscribe`].
    Unsubscribe(Vec<String>),
    /// Persist this step, then call [`MqttSession::finish_qos2_step`], in the same order.
    PersistQos2Step(Qos2Step),
}

/// A client's step in a QoS 2 handshake, with the packet id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(clippy::enum_variant_names)] // They are the names of the packets.
pub(crate) enum Qos2Step {
    /// The client has received a message.
    PubRec(u16),
    /// The client accepts a new message with this id.
    PubComp(u16),
    /// The client knows that its message has arrived.
    PubRel(u16),
}

/// The state of a QoS 2 message from the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InboundQos2 {
    Storing,
    Stored,
    /// The message came on an earlier connection, and may be stored.
    InDoubt,
    Released,
    /// The message is released, and no session record has it: it came after the last one, or was
    /// finished before.
    ReleasedUnrecorded,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SessionPhase {
    /// The CONNECT has not arrived.
    AwaitingConnect,
    /// The request with this packet id needs its response before the next packet is read.
    BlockedOnPacketId(u16),
    Open,
}

/// A message that is being stored.
struct PendingPublish {
    packet_id: Option<u16>,
    qos: u8,
    bytes: usize,
    store_result: Option<Result<(), MqttRejection>>,
}

/// The protocol state machine of one MQTT connection.
pub(crate) struct MqttSession {
    codec: MqttCodec,
    limits: SessionLimits,
    phase: SessionPhase,
    /// By packet id, the messages with QoS 2 that the client has not released.
    inbound_qos2: HashMap<u16, InboundQos2>,
    /// Packet ids of an earlier connection for which PUBREL has yet to be sent.
    pubrels_to_resend: Vec<u16>,
    pending_publishes: VecDeque<PendingPublish>,
    pending_publish_bytes: usize,
    /// Number of the first message that is being stored.
    first_pending_sequence: u64,
    silently_dropped_count: u64,
    /// A message has failed that closes the connection as soon as the earlier ones are acknowledged.
    closes_after_pending: bool,
    /// By packet id, the messages that the client has not acknowledged: their bytes, and their
    /// acknowledgement handle.
    unacknowledged: HashMap<u16, (usize, Option<AckHandle>)>,
    unacknowledged_bytes: usize,
    /// The will delay in seconds, if the client has a will.
    will_delay_s: Option<u32>,
    /// The session expiry interval in seconds, if the DISCONNECT changed it.
    new_session_expiry_s: Option<u32>,
    /// Why the gateway ended the connection.
    disconnect_reason: Option<MqttRejection>,
}

impl MqttSession {
    pub(crate) fn new(limits: SessionLimits) -> MqttSession {
        MqttSession {
            codec: MqttCodec::new(limits.packet_bytes, limits.receive_max),
            limits,
            phase: SessionPhase::AwaitingConnect,
            inbound_qos2: HashMap::new(),
            pubrels_to_resend: Vec::new(),
            pending_publishes: VecDeque::new(),
            pending_publish_bytes: 0,
            first_pending_sequence: 0,
            silently_dropped_count: 0,
            closes_after_pending: false,
            unacknowledged: HashMap::new(),
            unacknowledged_bytes: 0,
            will_delay_s: None,
            new_session_expiry_s: None,
            disconnect_reason: None,
        }
    }

    /// Bytes for the client.
    pub(crate) fn output(&mut self) -> &mut BytesMut {
        self.codec.output()
    }

    /// Whether the connection ends once the output is written.
    pub(crate) fn is_closed(&self) -> bool {
        self.codec.is_closed()
    }

    /// Why the gateway ended the connection, if it did.
    pub(crate) fn disconnect_reason(&self) -> Option<&MqttRejection> {
        self.disconnect_reason.as_ref()
    }

    /// How long the client may be silent.
    pub(crate) fn keep_alive(&self) -> Option<Duration> {
        self.codec.keep_alive()
    }

    /// Whether a next packet can be read.
    pub(crate) fn can_read(&self) -> bool {
        // Clients of version 3.1.1 do not know how many messages they may send: they wait.
        let max = usize::from(self.limits.receive_max);
        !self.is_closed()
            && !matches!(self.phase, SessionPhase::BlockedOnPacketId(_))
            && self.pending_publishes.len() < max
            && self.pending_publish_bytes <= self.limits.receive_bytes
    }

    /// The bytes of the messages that are being stored, and of the packet that has begun to arrive.
    pub(crate) fn storing_and_arriving_bytes(&self) -> (usize, usize) {
        (self.pending_publish_bytes, self.codec.arriving_bytes())
    }

    /// Processes bytes from the client until they yield a request or are used up.
    pub(crate) fn handle_input(&mut self, input: &mut BytesMut) -> Option<ClusterRequest> {
        while self.can_read() {
            match self.codec.decode(input) {
                Ok(None) => return None,
                Ok(Some(packet)) => {
                    if let Some(request) = self.handle_packet(packet) {
                        return Some(request);
                    }
                }
                Err(rejection) => self.disconnect_reason = Some(rejection),
            }
        }
        // Messages may wait for a broker for longer than the client waits for a PINGRESP.
        while self.phase == SessionPhase::Open
            && !self.is_closed()
            && let Some(mut small) = take_ack_or_ping(input)
        {
            match self.codec.decode(&mut small).map(|packet| self.handle_packet(packet?)) {
                Ok(None) => {}
                Ok(request) => return request,
                Err(rejection) => self.disconnect_reason = Some(rejection),
            }
        }
        None
    }

    /// Responds to the PINGREQs of an admitted client ahead of the packets before them.
    pub(crate) fn respond_to_pings_early(&mut self, input: &mut BytesMut) {
        if let Err(rejection) = self.codec.respond_to_pings_early(input) {
            self.disconnect_reason = Some(rejection);
        }
    }

    fn handle_packet(&mut self, packet: InboundPacket) -> Option<ClusterRequest> {
        match packet {
            InboundPacket::Connect(connect) => return self.handle_connect(connect),
            InboundPacket::Publish(publish) => return self.handle_publish(publish),
            InboundPacket::PubAck(id) => {
                if let Some((bytes, done)) = self.unacknowledged.remove(&id) {
                    self.unacknowledged_bytes -= bytes;
                    shared::confirm_delivery(done);
                }
            }
            InboundPacket::Subscribe { filters, .. }
                if self.codec.is_v5() && filters.iter().any(is_shared_with_no_local) =>
            {
                let text = "a shared subscription cannot have the option No Local";
                self.disconnect(MqttRejection::new(ReasonCode::ProtocolError, text));
            }
            InboundPacket::Subscribe { id, filters } => {
                self.phase = SessionPhase::BlockedOnPacketId(id);
                let checked =
                    filters.into_iter().map(|subscription| self.check_filter(subscription));
                return Some(ClusterRequest::Subscribe(checked.collect()));
            }
            InboundPacket::Unsubscribe { id, filters } => {
                self.phase = SessionPhase::BlockedOnPacketId(id);
                return Some(ClusterRequest::Unsubscribe(filters));
            }
            InboundPacket::PubRec { id, is_rejected } => {
                if let Some((bytes, _)) = self.unacknowledged.get_mut(&id) {
                    self.unacknowledged_bytes -= std::mem::take(bytes);
                }
                if !is_rejected {
                    return Some(ClusterRequest::PersistQos2Step(Qos2Step::PubRec(id)));
                }
                shared::confirm_delivery(
                    self.unacknowledged.remove(&id).and_then(|(_, done)| done),
                );
            }
            InboundPacket::PubComp(id) => {
                self.unacknowledged.remove(&id);
                return Some(ClusterRequest::PersistQos2Step(Qos2Step::PubComp(id)));
            }
            InboundPacket::PubRel(id) => match self.inbound_qos2.get_mut(&id) {
                // The PUBCOMP is already pending.
                Some(InboundQos2::Released | InboundQos2::ReleasedUnrecorded) => {}
                Some(state) => {
                    *state = InboundQos2::Released;
                    return Some(ClusterRequest::PersistQos2Step(Qos2Step::PubRel(id)));
                }
                // Unless the step is persisted, the next message with this id would be taken for
                // the stored one.
                None => {
                    self.inbound_qos2.insert(id, InboundQos2::ReleasedUnrecorded);
                    return Some(ClusterRequest::PersistQos2Step(Qos2Step::PubRel(id)));
                }
            },
            InboundPacket::Disconnect { discards_will, session_expiry_s: expiry } => {
                if discards_will {
                    self.will_delay_s = None;
                }
                self.new_session_expiry_s = expiry;
                self.codec.close();
            }
        }
        None
    }

    fn handle_connect(&mut self, connect: Box<ConnectPacket>) -> Option<ClusterRequest> {
        if let Err(rejection) = self.check_connect(&connect) {
            self.reject_connect(rejection);
            return None;
        }
        self.will_delay_s = connect.will.as_ref().map(|_| connect.will_delay_s);
        self.phase = SessionPhase::BlockedOnPacketId(0);
        Some(ClusterRequest::Admit(connect))
    }

    fn check_connect(&self, connect: &ConnectPacket) -> Result<(), MqttRejection> {
        let length = connect.client_id.len();
        let max = self.limits.client_id_bytes;
        if length > max {
            let text = format!("the client id has {length} bytes, and at most {max} are allowed");
            return Err(MqttRejection::new(ReasonCode::BadClientId, text));
        }
        if connect.client_id.is_empty() && !connect.clean_start && !connect.is_v5 {
            let text = "a client without an id needs a clean session";
            return Err(MqttRejection::new(ReasonCode::BadClientId, text));
        }
        if connect.auth_method.is_some() {
            let text = "clients must authenticate with a user name and password";
            return Err(MqttRejection::new(ReasonCode::BadMethod, text));
        }
        let Some(will) = &connect.will else { return Ok(()) };
        // The will is checked now, because its client is gone when it is published.
        self.check_topic_name(&will.mqtt_topic)
            .and_then(|()| messages::check_properties(&will.properties))
    }

    fn check_topic_name(&self, name: &str) -> Result<(), MqttRejection> {
        // A name that is not merely too long violates the protocol.
        let is_valid =
            || !name.is_empty() && topic_names::is_valid_text(name) && topic_names::is_exact(name);
        let bad = |text| match is_valid() {
            true => MqttRejection::permanent(ReasonCode::BadName, text),
            false => MqttRejection::new(ReasonCode::BadName, text),
        };
        self.limits.topic_names.check_name(name).map_err(bad)?;
        if topic_names::is_reserved(name) && !topic_names::is_bridge_state_topic(name) {
            let text = "topics that begin with $ belong to the server";
            return Err(MqttRejection::permanent(ReasonCode::NotAuthorized, text));
        }
        Ok(())
    }

    fn check_filter(
        &self,
        subscription: MqttSubscription,
    ) -> Result<MqttSubscription, MqttRejection> {
        let bad = |text| MqttRejection::new(ReasonCode::BadFilter, text);
        if let Some((name, _)) = shared::split_filter(&subscription.filter)
            && (name.is_empty() || !topic_names::is_exact(name))
        {
            let text = "a shared subscription has a name: $share/NAME/FILTER";
            return Err(bad(text.to_owned()));
        }
        self.limits
            .topic_names
            .check_filter(shared::plain_filter(&subscription.filter))
            .map_err(bad)?;
        Ok(subscription)
    }

    fn handle_publish(&mut self, mut publish: PublishPacket) -> Option<ClusterRequest> {
        if publish.packet_id == Some(0) {
            self.disconnect(MqttRejection::new(ReasonCode::Malformed, "a packet id is above 0"));
            return None;
        }
        // It would get no acknowledgement, and so be stored again after each reconnect.
        if self.closes_after_pending && publish.packet_id.is_some() {
            return None;
        }
        let number = self.first_pending_sequence + self.pending_publishes.len() as u64;
        let bytes = publish.body.len();
        let qos = publish.qos;
        if let Some(id) = publish.packet_id.filter(|_| qos > 1) {
            // Until its PUBREL, a packet id names the same message, whatever the DUP flag says.
            publish.is_duplicate |= self.inbound_qos2.get(&id) == Some(&InboundQos2::InDoubt);
            match self.inbound_qos2.get(&id) {
                None | Some(InboundQos2::InDoubt) => {
                    self.inbound_qos2.insert(id, InboundQos2::Storing);
                }
                Some(InboundQos2::Stored) => {
                    self.codec.send_pubrec(id, Ok(()));
                    return None;
                }
                // The response is already pending.
                Some(
                    InboundQos2::Storing | InboundQos2::Released | InboundQos2::ReleasedUnrecorded,
                ) => {
                    return None;
                }
            }
        }
        self.pending_publish_bytes += bytes;
        self.pending_publishes.push_back(PendingPublish {
            packet_id: publish.packet_id,
            qos,
            bytes,
            store_result: None,
        });
        if let Err(rejection) = self.check_topic_name(&publish.mqtt_topic) {
            self.finish_publish(number, Err(rejection));
            return None;
        }
        Some(ClusterRequest::Store(number, publish))
    }

    /// Sends the CONNACK. On success, also resumes the QoS 2 handshakes of an earlier connection.
    pub(crate) fn finish_connect(
        &mut self,
        admitted: Result<(&ConnAck, ResumedPacketIds), MqttRejection>,
    ) {
        match admitted {
            Ok((connack, packet_ids)) => {
                self.phase = SessionPhase::Open;
                self.codec.send_connack(connack, !self.limits.is_retain_disabled);
                self.inbound_qos2 = packet_ids
                    .awaiting_pubrel
                    .into_iter()
                    .map(|id| (id, InboundQos2::InDoubt))
                    .collect();
                self.pubrels_to_resend = sort_newest_first(packet_ids.pubrels_to_resend);
                self.resend_pubrels();
            }
            Err(rejection) => self.reject_connect(rejection),
        }
    }

    /// Sends PUBREL for a message that the client may have, and does not get again.
    pub(crate) fn send_pubrel_without_resend(&mut self, id: u16) {
        self.pubrels_to_resend.push(id);
        self.resend_pubrels();
    }

    /// Sends PUBREL for packet ids of an earlier connection, as many as the client accepts now.
    fn resend_pubrels(&mut self) {
        while !self.is_closed()
            && let Some(id) = self.pubrels_to_resend.pop()
        {
            if !self.codec.try_resend_pubrel(id) {
                self.pubrels_to_resend.push(id);
                return;
            }
        }
    }

    fn reject_connect(&mut self, rejection: MqttRejection) {
        self.will_delay_s = None;
        self.codec.reject_connect(&rejection);
        self.disconnect_reason = Some(rejection);
    }

    /// Whether the client cannot be told that a message has failed, and will send it again.
    fn must_disconnect_for(&self, rejection: &MqttRejection) -> bool {
        rejection.reason == ReasonCode::Busy || !self.codec.is_v5()
    }

    /// Whether this failure of the message with this number closes the connection.
    pub(crate) fn closes_for(&self, sequence: u64, rejection: &MqttRejection) -> bool {
        self.publish_expects_ack(sequence)
            && self.must_disconnect_for(rejection)
            && !self.acknowledges_despite(rejection)
    }

    /// MQTT 3.1.1 allows an acknowledgement instead of a disconnect (3.3.5-2), after which the client
    /// would resend the message, and not get to its later ones.
    fn acknowledges_despite(&self, rejection: &MqttRejection) -> bool {
        rejection.permanence == RejectionPermanence::Permanent
            && self.limits.acks_rejected_publishes
            && !self.codec.is_v5()
    }

    /// How many messages were rejected since the last call, without the client being told.
    pub(crate) fn take_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.silently_dropped_count)
    }

    /// Whether the client waits for a response to the message with this number.
    pub(crate) fn publish_expects_ack(&self, sequence: u64) -> bool {
        let at = sequence.checked_sub(self.first_pending_sequence);
        at.and_then(|at| self.pending_publishes.get(at as usize))
            .is_some_and(|it| it.packet_id.is_some())
    }

    /// Records the result of storing a message, and sends the acknowledgements that are now due, in
    /// order.
    pub(crate) fn finish_publish(&mut self, number: u64, stored: Result<(), MqttRejection>) {
        self.closes_after_pending |= stored.as_ref().is_err_and(|it| self.closes_for(number, it));
        let at = number.checked_sub(self.first_pending_sequence).map(|at| at as usize);
        if let Some(storing) = at.and_then(|at| self.pending_publishes.get_mut(at)) {
            storing.store_result = Some(stored);
        }
        while let Some(PendingPublish { store_result: Some(_), .. }) =
            self.pending_publishes.front()
        {
            let Some(PendingPublish { packet_id: id, qos, bytes, store_result: result }) =
                self.pending_publishes.pop_front()
            else {
                break;
            };
            self.first_pending_sequence += 1;
            self.pending_publish_bytes -= bytes;
            let Some(mut result) = result else { continue };
            if let Err(rejection) = &result {
                if id.is_none() || self.acknowledges_despite(rejection) {
                    self.silently_dropped_count += 1;
                    result = Ok(());
                } else if self.must_disconnect_for(rejection) {
                    self.disconnect(rejection.clone());
                }
            }
            let Some(id) = id else { continue };
            if qos > 1 {
                match &result {
                    Ok(()) => self.inbound_qos2.insert(id, InboundQos2::Stored),
                    Err(_) => self.inbound_qos2.remove(&id),
                };
            }
            if !self.is_closed() {
                match qos {
                    2 => self.codec.send_pubrec(id, result.as_ref().copied()),
                    _ => self.codec.send_puback(id, result.as_ref().copied()),
                }
            }
        }
    }

    /// Takes the handle that reports the delivery of the message of this step.
    pub(crate) fn take_ack_handle(&mut self, step: Qos2Step) -> Option<AckHandle> {
        let Qos2Step::PubRec(id) = step else { return None };
        self.unacknowledged.get_mut(&id)?.1.take()
    }

    /// Continues a QoS 2 handshake after its step is durable.
    pub(crate) fn finish_qos2_step(&mut self, step: Qos2Step) {
        if self.is_closed() {
            return;
        }
        match step {
            Qos2Step::PubRec(id) => self.codec.send_pubrel(id),
            Qos2Step::PubComp(_) => self.resend_pubrels(),
            Qos2Step::PubRel(id) => {
                let is_known =
                    self.inbound_qos2.remove(&id) != Some(InboundQos2::ReleasedUnrecorded);
                self.codec.send_pubcomp(id, is_known);
            }
        }
    }

    /// Resumes reading after a request, and returns the packet id for its response.
    fn unblock_and_take_packet_id(&mut self) -> u16 {
        match std::mem::replace(&mut self.phase, SessionPhase::Open) {
            SessionPhase::BlockedOnPacketId(id) => id,
            SessionPhase::AwaitingConnect | SessionPhase::Open => 0,
        }
    }

    /// Sends the SUBACK, with the granted QoS or the error for each filter.
    pub(crate) fn finish_subscribe(&mut self, results: &[Result<u8, MqttRejection>]) {
        let id = self.unblock_and_take_packet_id();
        if !self.is_closed() {
            self.codec.send_suback(id, results);
        }
    }

    /// Sends the UNSUBACK. `existed`: whether the client was subscribed to each filter.
    pub(crate) fn finish_unsubscribe(&mut self, existed: &[bool]) {
        let id = self.unblock_and_take_packet_id();
        if !self.is_closed() {
            self.codec.send_unsuback(id, existed);
        }
    }

    /// Whether the client accepts another message now.
    pub(crate) fn can_send(&mut self) -> bool {
        // Clients expect the SUBACK of a subscription before its messages.
        self.phase == SessionPhase::Open
            && self.pubrels_to_resend.is_empty()
            && !self.is_closed()
            && self.codec.output().len() < OUTPUT_BYTES
            && self.unacknowledged.len() < self.limits.unacknowledged_max
            && self.unacknowledged_bytes <= self.limits.unacknowledged_bytes
            && self.codec.send_quota() > 0
    }

    /// Whether a message with this packet id is in flight to the client.
    pub(crate) fn is_in_flight(&self, id: u16) -> bool {
        self.unacknowledged.contains_key(&id)
    }

    /// Sends a message to the client. `done` is confirmed when the client has it.
    pub(crate) fn send(
        &mut self,
        message: &OutboundPublish<'_>,
        done: &mut Option<AckHandle>,
    ) -> Result<(), PacketTooLarge> {
        if let Some(id) = self.codec.send_publish(message)? {
            self.unacknowledged.insert(id, (message.body.len(), done.take()));
            self.unacknowledged_bytes += message.body.len();
        } else {
            shared::confirm_delivery(done.take());
        }
        Ok(())
    }

    /// Ends the connection from this side.
    pub(crate) fn disconnect(&mut self, rejection: MqttRejection) {
        if self.is_closed() {
            return;
        }
        self.codec.disconnect(&rejection);
        self.disconnect_reason = Some(rejection);
    }

    /// Disconnects a client that has exceeded its keep-alive interval.
    pub(crate) fn handle_idle_timeout(&mut self) {
        if !self.is_closed() {
            self.codec.handle_idle_timeout();
            self.disconnect_reason = Some(MqttRejection::new(
                ReasonCode::Unspecified,
                "the client exceeded the idle timeout",
            ));
        }
    }

    /// The session expiry interval in seconds, if the DISCONNECT changed it.
    pub(crate) fn new_session_expiry_s(&self) -> Option<u32> {
        self.new_session_expiry_s
    }

    /// After how many seconds the will is published, if the connection ends now. `None`: it is not.
    pub(crate) fn will_delay(&self) -> Option<u32> {
        self.will_delay_s
    }
}

fn is_shared_with_no_local(subscription: &MqttSubscription) -> bool {
    subscription.no_local && shared::split_filter(&subscription.filter).is_some()
}

/// Takes the next packet if it is a PINGREQ or an acknowledgement, and is complete.
fn take_ack_or_ping(input: &mut BytesMut) -> Option<BytesMut> {
    let &[first, length @ ..0x80, ..] = &input[..] else { return None };
    let bytes = 2 + usize::from(length);
    (matches!(first >> 4, 4..=7 | 12) && bytes <= input.len()).then(|| input.split_to(bytes))
}

/// Sorts packet ids so that the oldest is the last: some clients hand a message to their
/// application when it is released. The ids of a queue rise, and wrap around after the highest one.
fn sort_newest_first(mut ids: Vec<u16>) -> Vec<u16> {
    ids.sort_unstable();
    let before = |at: usize| ids[(at + ids.len() - 1) % ids.len()];
    let gap = |at: &usize| ids[*at].wrapping_sub(before(*at)) & (u16::MAX >> 1);
    let oldest = (0..ids.len()).max_by_key(gap).unwrap_or(0);
    ids.rotate_left(oldest);
    ids.reverse();
    ids
}

#[cfg(test)]
mod tests {
    #[test]
    fn packet_ids_are_released_in_the_order_of_their_messages() {
        assert_eq!(
            super::sort_newest_first(vec![40_001, 40_000, 40_005]),
            [40_005, 40_001, 40_000]
        );
        assert_eq!(
            super::sort_newest_first(vec![32_768, 65_534, 65_535]),
            [32_768, 65_535, 65_534]
        );
        assert!(super::sort_newest_first(Vec::new()).is_empty());
    }
}
