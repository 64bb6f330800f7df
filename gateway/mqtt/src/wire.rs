//! Encodes and decodes MQTT packets. The crate `mqtt-protocol-core` does the work: this is the only
//! file that knows it.
//!
//! Invariants:
//! - nothing is read after a packet that breaks the protocol, or after the gateway has ended the connection;
//! - a client of version 3.1.1 that cannot be told of an error is disconnected.

use super::framing::PacketFramer;
use super::packet::{
    ConnectPacket, InboundPacket, MqttRejection, MqttSubscription, PublishPacket,
    PublishProperties, ReasonCode, RetainedReplayPolicy,
};
use bytes::{Bytes, BytesMut};
use mqtt_protocol_core::mqtt::common::{ArcPayload, Cursor, HashSet};
use mqtt_protocol_core::mqtt::connection::{ConnectionOptions, Event, TimerKind};
use mqtt_protocol_core::mqtt::packet::{
    AssignedClientIdentifier, ContentType, CorrelationData, GenericPacketTrait as _,
    MessageExpiryInterval, Packet as Any, PayloadFormat, PayloadFormatIndicator, Property, Qos,
    ReasonString, ReceiveMaximum, ResponseTopic, RetainAvailable, RetainHandling,
    SessionExpiryInterval, SubEntry, SubscriptionIdentifier, TopicAliasMaximum, UserProperty,
    v3_1_1, v5_0,
};
use mqtt_protocol_core::mqtt::result_code::{
    ConnectReasonCode, ConnectReturnCode, DisconnectReasonCode, MqttError, PubackReasonCode,
    PubcompReasonCode, PubrecReasonCode, SubackReasonCode, SubackReturnCode, UnsubackReasonCode,
};
use mqtt_protocol_core::mqtt::{Connection, Version, role};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of topic aliases that a client may define.
const ALIASES_MAX: u16 = 16;
/// First byte of PUBREC.
const PUBREC: u8 = 0x50;
/// The CONNACK for an unsupported protocol version.
const CONNACK_BAD_VERSION: [u8; 4] =
    [0x20, 2, 0, ConnectReturnCode::UnacceptableProtocolVersion as u8];
/// The CONNACK of MQTT 5 for a CONNECT that is not decoded.
const CONNACK_TOO_LARGE: [u8; 5] = [0x20, 3, 0, ReasonCode::TooLarge as u8, 0];

/// A PUBLISH to send to a client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OutboundPublish<'a> {
    pub(crate) mqtt_topic: &'a str,
    pub(crate) body: &'a Arc<[u8]>,
    pub(crate) qos: u8,
    /// A fixed packet id. Without one, the connection chooses it.
    pub(crate) fixed_packet_id: Option<u16>,
    /// The DUP flag: the client may have the message already.
    pub(crate) is_duplicate: bool,
    pub(crate) properties: &'a PublishProperties,
    /// Identifiers of the matching subscriptions.
    pub(crate) subscription_ids: &'a [u32],
    /// This is a retained message, or the client wants the flag as its publisher set it.
    pub(crate) retain: bool,
}

/// The contents of a successful CONNACK.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConnAck {
    /// The client id, if the gateway chose it.
    pub(crate) assigned_client_id: Option<String>,
    /// The Session Present flag: an earlier session was resumed.
    pub(crate) session_present: bool,
    /// The granted session expiry interval, in seconds.
    pub(crate) session_expiry_s: u32,
}

/// The packet exceeds the client's maximum packet size.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PacketTooLarge;

/// The packet encoder and decoder of one connection.
pub(crate) struct MqttCodec {
    framer: PacketFramer,
    connection: Connection<role::Server>,
    out: BytesMut,
    is_closed: bool,
    /// The client has not turned off Request Problem Information.
    sends_reason_strings: bool,
    receive_max: u16,
    keep_alive: Option<Duration>,
}

impl MqttCodec {
    pub(crate) fn new(packet_bytes_max: usize, receive_max: u16) -> MqttCodec {
        let framer = PacketFramer::new(packet_bytes_max);
        let packet_bytes_max = u32::try_from(packet_bytes_max).unwrap_or(u32::MAX);
        let options = ConnectionOptions::new().maximum_packet_size_recv(packet_bytes_max);
        // Clients of version 3.1.1 do not know the limit for messages, and version 5 is told later.
        let mut connection = Connection::with_options(Version::Undetermined, options);
        connection.set_auto_ping_response(true);
        MqttCodec {
            framer,
            connection,
            out: BytesMut::new(),
            is_closed: false,
            sends_reason_strings: true,
            receive_max,
            keep_alive: None,
        }
    }

    /// Bytes for the client.
    pub(crate) fn output(&mut self) -> &mut BytesMut {
        &mut self.out
    }

    /// Whether the connection ends once the output is written.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// How long the client may be silent.
    pub(crate) fn keep_alive(&self) -> Option<Duration> {
        self.keep_alive
    }

    /// The whole size of the packet that has begun to arrive.
    pub(crate) fn arriving_bytes(&self) -> usize {
        self.framer.arriving_bytes()
    }

    pub(crate) fn is_v5(&self) -> bool {
        self.connection.get_protocol_version() == Version::V5_0
    }

    /// Decodes the next packet. `None`: more input is needed; a partial packet is buffered.
    pub(crate) fn decode(
        &mut self,
        input: &mut BytesMut,
    ) -> Result<Option<InboundPacket>, MqttRejection> {
        while !input.is_empty() && !self.is_closed {
            let decode = |packet: &[u8]| self.connection.recv(&mut Cursor::new(packet));
            let events = match self.framer.next_packet(input, decode) {
                Ok(Some(events)) => events,
                Ok(None) => break,
                Err(rejection) => {
                    let is_first = self.connection.get_protocol_version() == Version::Undetermined;
                    if is_first && rejection.reason == ReasonCode::TooLarge {
                        self.out.extend_from_slice(&CONNACK_TOO_LARGE);
                    }
                    self.disconnect(&rejection);
                    return Err(rejection);
                }
            };
            let (received, protocol_error) = self.handle_events(events);
            if let Some(error) = protocol_error {
                let is_unknown = self.connection.get_protocol_version() == Version::Undetermined;
                if error == MqttError::UnsupportedProtocolVersion && is_unknown {
                    self.out.extend_from_slice(&CONNACK_BAD_VERSION);
                }
                self.is_closed = true;
                let text = format!("the client broke the protocol: {error}");
                return Err(MqttRejection::new(ReasonCode::Malformed, text));
            }
            if let Some(packet) = received.and_then(|packet| self.convert_packet(packet)) {
                if matches!(&packet, InboundPacket::Publish(publish) if publish.qos > 1) {
                    // The crate would send PUBREC for a retransmitted message before it is stored.
                    self.connection.restore_qos2_publish_handled(HashSet::default());
                }
                return Ok(Some(packet));
            }
        }
        Ok(None)
    }

    /// Takes only the PINGREQs, to which the crate responds.
    pub(crate) fn respond_to_pings_early(
        &mut self,
        input: &mut BytesMut,
    ) -> Result<(), MqttRejection> {
        let mut pings = self.framer.extract_pings(input);
        self.decode(&mut pings).map(drop)
    }

    /// Processes the codec crate's events. Returns the received packet and the error, if any.
    fn handle_events(&mut self, events: Vec<Event>) -> (Option<Any>, Option<MqttError>) {
        let mut received = None;
        let mut protocol_error = None;
        for event in events {
            match event {
                Event::NotifyPacketReceived(packet) => received = Some(packet),
                Event::RequestSendPacket { packet, .. } => {
                    for part in packet.to_buffers() {
                        self.out.extend_from_slice(&part);
                    }
                }
                Event::RequestClose => self.is_closed = true,
                Event::NotifyError(error) => protocol_error = Some(error),
                Event::RequestTimerReset { kind: TimerKind::PingreqRecv, duration_ms } => {
                    self.keep_alive = Some(Duration::from_millis(duration_ms));
                }
                Event::RequestTimerReset { .. }
                | Event::RequestTimerCancel(_)
                | Event::NotifyPacketIdReleased(_) => {}
            }
        }
        (received, protocol_error)
    }

    /// Sends a packet. Fails if the client does not accept it.
    fn send(&mut self, packet: impl Into<Any>) -> Result<(), MqttError> {
        let events = self.connection.send(packet.into());
        self.handle_events(events).1.map_or(Ok(()), Err)
    }

    /// Sends a response. If that fails, closes the connection, because the client would wait
    /// forever.
    fn send_response_or_close<P: Into<Any>>(&mut self, built: Result<P, MqttError>) {
        if let Err(error) = built.and_then(|packet| self.send(packet)) {
            tracing::debug!(%error, "cannot send a response to an MQTT client");
            self.is_closed = true;
        }
    }

    fn convert_packet(&mut self, packet: Any) -> Option<InboundPacket> {
        Some(match packet {
            Any::V3_1_1Connect(connect) => {
                InboundPacket::Connect(Box::new(read_connect_v3(&connect, self.framer.is_3_1())))
            }
            Any::V5_0Connect(connect) => {
                let is_off = |one: &Property| matches!(one, Property::RequestProblemInformation(p) if p.val() == 0);
                self.sends_reason_strings = !connect.props().iter().any(is_off);
                InboundPacket::Connect(Box::new(read_connect_v5(&connect)))
            }
            Any::V3_1_1Publish(publish) => InboundPacket::Publish(PublishPacket {
                packet_id: publish.packet_id(),
                is_duplicate: publish.dup(),
                mqtt_topic: publish.topic_name().to_owned(),
                qos: publish.qos() as u8,
                retain: publish.retain(),
                body: payload_bytes(publish.payload()),
                properties: PublishProperties::default(),
            }),
            Any::V5_0Publish(publish) => InboundPacket::Publish(PublishPacket {
                packet_id: publish.packet_id(),
                is_duplicate: publish.dup(),
                mqtt_topic: publish.topic_name().to_owned(),
                qos: publish.qos() as u8,
                retain: publish.retain(),
                body: payload_bytes(publish.payload()),
                properties: read_properties(publish.props()),
            }),
            Any::V3_1_1Puback(ack) => InboundPacket::PubAck(ack.packet_id()),
            Any::V5_0Puback(ack) => InboundPacket::PubAck(ack.packet_id()),
            Any::V3_1_1Pubrec(ack) => {
                InboundPacket::PubRec { id: ack.packet_id(), is_rejected: false }
            }
            Any::V5_0Pubrec(ack) => {
                let is_rejected = ack.reason_code().is_some_and(|code| code.is_failure());
                InboundPacket::PubRec { id: ack.packet_id(), is_rejected }
            }
            Any::V3_1_1Pubrel(ack) => InboundPacket::PubRel(ack.packet_id()),
            Any::V5_0Pubrel(ack) => InboundPacket::PubRel(ack.packet_id()),
            Any::V3_1_1Pubcomp(ack) => InboundPacket::PubComp(ack.packet_id()),
            Any::V5_0Pubcomp(ack) => InboundPacket::PubComp(ack.packet_id()),
            Any::V3_1_1Subscribe(subscribe) => {
                // A bridge would forward its own messages again, and needs the flag to retain those of others.
                let is_bridge = self.framer.is_bridge();
                let filters = subscribe.entries().iter().map(|entry| MqttSubscription {
                    no_local: is_bridge,
                    as_published: is_bridge,
                    ..read_subscription(entry, None)
                });
                InboundPacket::Subscribe { id: subscribe.packet_id(), filters: filters.collect() }
            }
            Any::V5_0Subscribe(subscribe) => {
                let number = subscribe.props().iter().find_map(|one| match one {
                    Property::SubscriptionIdentifier(number) => Some(number.val()),
                    _ => None,
                });
                let entries = subscribe.entries().iter();
                let filters = entries.map(|entry| read_subscription(entry, number)).collect();
                InboundPacket::Subscribe { id: subscribe.packet_id(), filters }
            }
            Any::V3_1_1Unsubscribe(unsubscribe) => InboundPacket::Unsubscribe {
                id: unsubscribe.packet_id(),
                filters: unsubscribe.entries().iter().map(|f| f.as_str().to_owned()).collect(),
            },
            Any::V5_0Unsubscribe(unsubscribe) => InboundPacket::Unsubscribe {
                id: unsubscribe.packet_id(),
                filters: unsubscribe.entries().iter().map(|f| f.as_str().to_owned()).collect(),
            },
            Any::V3_1_1Disconnect(_) => {
                InboundPacket::Disconnect { discards_will: true, session_expiry_s: None }
            }
            Any::V5_0Disconnect(disconnect) => {
                let reason = disconnect.reason_code();
                let discards_will =
                    reason.is_none_or(|code| code == DisconnectReasonCode::NormalDisconnection);
                let expiry = disconnect.props().iter().flatten().find_map(session_expiry);
                InboundPacket::Disconnect { discards_will, session_expiry_s: expiry }
            }
            // The crate responds to pings. Other packets belong to exchanges that the gateway never
            // starts.
            _ => return None,
        })
    }

    /// Sends a successful CONNACK.
    pub(crate) fn send_connack(&mut self, accepted: &ConnAck, retain_available: bool) {
        // MQTT 3.1 has no such flag.
        let is_present = accepted.session_present && !self.framer.is_3_1();
        if !self.is_v5() {
            let connack = v3_1_1::Connack::builder().session_present(is_present);
            return self
                .send_response_or_close(connack.return_code(ConnectReturnCode::Accepted).build());
        }
        let connack = || {
            let mut props: Vec<Property> = vec![
                SessionExpiryInterval::new(accepted.session_expiry_s)?.into(),
                ReceiveMaximum::new(self.receive_max)?.into(),
                RetainAvailable::new(u8::from(retain_available))?.into(),
                TopicAliasMaximum::new(ALIASES_MAX)?.into(),
            ];
            if let Some(client) = &accepted.assigned_client_id {
                props.push(AssignedClientIdentifier::new(&**client)?.into());
            }
            let connack = v5_0::Connack::builder().session_present(is_present).props(props);
            connack.reason_code(ConnectReasonCode::Success).build()
        };
        self.send_response_or_close(connack());
    }

    /// The Reason String property, for clients that want it.
    fn reason_properties(&self, rejection: &MqttRejection) -> Vec<Property> {
        let text = ReasonString::new(&*rejection.text).ok().filter(|_| self.sends_reason_strings);
        text.into_iter().map(Property::from).collect()
    }

    /// Sends a CONNACK with an error, and closes the connection.
    pub(crate) fn reject_connect(&mut self, rejection: &MqttRejection) {
        if self.is_v5() {
            let code = ConnectReasonCode::try_from(rejection.reason as u8);
            let connack = v5_0::Connack::builder().session_present(false);
            let connack = connack.reason_code(code.unwrap_or(ConnectReasonCode::UnspecifiedError));
            self.send_response_or_close(connack.props(self.reason_properties(rejection)).build());
        } else {
            let code = match rejection.reason {
                ReasonCode::BadClientId => ConnectReturnCode::IdentifierRejected,
                ReasonCode::Busy
                | ReasonCode::Unavailable
                | ReasonCode::ShuttingDown
                | ReasonCode::QuotaExceeded => ConnectReturnCode::ServerUnavailable,
                ReasonCode::BadPassword => ConnectReturnCode::BadUserNameOrPassword,
                _ => ConnectReturnCode::NotAuthorized,
            };
            let connack = v3_1_1::Connack::builder().session_present(false);
            self.send_response_or_close(connack.return_code(code).build());
        }
        self.is_closed = true;
    }

    /// Reports the result of a QoS 1 PUBLISH. Before MQTT 5, an error closes the connection
    /// instead.
    pub(crate) fn send_puback(&mut self, id: u16, stored: Result<(), &MqttRejection>) {
        match stored {
            Ok(()) if self.is_v5() => {
                self.send_response_or_close(v5_0::Puback::builder().packet_id(id).build());
            }
            Ok(()) => self.send_response_or_close(v3_1_1::Puback::builder().packet_id(id).build()),
            Err(rejection) if self.is_v5() => {
                let code = PubackReasonCode::try_from(rejection.reason as u8);
                let puback = v5_0::Puback::builder().packet_id(id);
                let puback = puback.reason_code(code.unwrap_or(PubackReasonCode::UnspecifiedError));
                self.send_response_or_close(
                    puback.props(self.reason_properties(rejection)).build(),
                );
            }
            Err(_) => self.is_closed = true,
        }
    }

    /// Reports the result of a QoS 2 PUBLISH. Before MQTT 5, an error closes the connection
    /// instead.
    pub(crate) fn send_pubrec(&mut self, id: u16, stored: Result<(), &MqttRejection>) {
        match stored {
            Ok(()) if self.is_v5() => {
                self.send_response_or_close(v5_0::Pubrec::builder().packet_id(id).build())
            }
            Ok(()) => self.send_response_or_close(v3_1_1::Pubrec::builder().packet_id(id).build()),
            Err(rejection) if self.is_v5() => {
                let code = PubrecReasonCode::try_from(rejection.reason as u8);
                let pubrec = v5_0::Pubrec::builder().packet_id(id);
                let pubrec = pubrec.reason_code(code.unwrap_or(PubrecReasonCode::UnspecifiedError));
                self.send_response_or_close(
                    pubrec.props(self.reason_properties(rejection)).build(),
                );
            }
            Err(_) => self.is_closed = true,
        }
    }

    /// Lets the client use this packet id for another message. `is_known`: it was in use.
    pub(crate) fn send_pubcomp(&mut self, id: u16, is_known: bool) {
        if self.is_v5() {
            let pubcomp = v5_0::Pubcomp::builder().packet_id(id);
            self.send_response_or_close(match is_known {
                true => pubcomp.build(),
                false => pubcomp.reason_code(PubcompReasonCode::PacketIdentifierNotFound).build(),
            });
        } else {
            self.send_response_or_close(v3_1_1::Pubcomp::builder().packet_id(id).build());
        }
    }

    pub(crate) fn send_pubrel(&mut self, id: u16) {
        if self.is_v5() {
            self.send_response_or_close(v5_0::Pubrel::builder().packet_id(id).build());
        } else {
            self.send_response_or_close(v3_1_1::Pubrel::builder().packet_id(id).build());
        }
    }

    /// Sends PUBREL for a message of an earlier connection. Returns `false` if that has to wait.
    pub(crate) fn try_resend_pubrel(&mut self, id: u16) -> bool {
        if self.send_quota() == 0 || self.connection.register_packet_id(id).is_err() {
            return false;
        }
        // The crate tracks in-flight messages, so it is shown a dummy PUBLISH and PUBREC, which are
        // never sent.
        let name = "-";
        let properties = PublishProperties::default();
        let body = Arc::from([]);
        let earlier = OutboundPublish {
            mqtt_topic: name,
            body: &body,
            qos: 2,
            fixed_packet_id: Some(id),
            is_duplicate: true,
            properties: &properties,
            subscription_ids: &[],
            retain: false,
        };
        if let Ok(packet) = self.build_publish(&earlier, Some(id)) {
            self.connection.send(packet);
            let [high, low] = id.to_be_bytes();
            self.connection.recv(&mut Cursor::new(&[PUBREC, 2, high, low][..]));
            self.send_pubrel(id);
        }
        true
    }

    /// Reports the granted QoS or the error for each filter.
    pub(crate) fn send_suback(&mut self, id: u16, results: &[Result<u8, MqttRejection>]) {
        if self.is_v5() {
            let code = |result: &Result<u8, MqttRejection>| match result {
                Ok(qos) => SubackReasonCode::try_from(*qos),
                Err(rejection) => SubackReasonCode::try_from(rejection.reason as u8),
            };
            let codes = results
                .iter()
                .map(|result| code(result).unwrap_or(SubackReasonCode::UnspecifiedError));
            let first_error = results.iter().find_map(|result| result.as_ref().err());
            let props =
                first_error.map_or_else(Vec::new, |rejection| self.reason_properties(rejection));
            let suback = v5_0::Suback::builder().packet_id(id).reason_codes(codes.collect());
            self.send_response_or_close(suback.props(props).build());
        } else {
            let codes = results.iter().map(|result| match result {
                Ok(0) => SubackReturnCode::SuccessMaximumQos0,
                Ok(1) => SubackReturnCode::SuccessMaximumQos1,
                Ok(_) => SubackReturnCode::SuccessMaximumQos2,
                Err(_) => SubackReturnCode::Failure,
            });
            let suback = v3_1_1::Suback::builder().packet_id(id).return_codes(codes.collect());
            self.send_response_or_close(suback.build());
        }
    }

    /// Reports for each filter whether a subscription existed.
    pub(crate) fn send_unsuback(&mut self, id: u16, existed: &[bool]) {
        if self.is_v5() {
            let code = |existed: &bool| match existed {
                true => UnsubackReasonCode::Success,
                false => UnsubackReasonCode::NoSubscriptionExisted,
            };
            let unsuback = v5_0::Unsuback::builder().packet_id(id);
            self.send_response_or_close(
                unsuback.reason_codes(existed.iter().map(code).collect()).build(),
            );
        } else {
            self.send_response_or_close(v3_1_1::Unsuback::builder().packet_id(id).build());
        }
    }

    /// How many more QoS 1 or 2 messages the client's Receive Maximum allows.
    pub(crate) fn send_quota(&self) -> u16 {
        self.connection.get_receive_maximum_vacancy_for_send().unwrap_or(u16::MAX)
    }

    /// Sends a message. Returns its packet id if the client acknowledges it.
    pub(crate) fn send_publish(
        &mut self,
        message: &OutboundPublish<'_>,
    ) -> Result<Option<u16>, PacketTooLarge> {
        let id = match (message.qos, message.fixed_packet_id) {
            (0, _) => None,
            (_, Some(id)) => {
                self.connection.register_packet_id(id).map_err(|_| PacketTooLarge)?;
                Some(id)
            }
            _ => Some(self.connection.acquire_packet_id().map_err(|_| PacketTooLarge)?),
        };
        if let Err(error) = self.build_publish(message, id).and_then(|packet| self.send(packet)) {
            tracing::debug!(%error, name = message.mqtt_topic, "a message cannot be sent to an MQTT client");
            if let Some(id) = id {
                self.connection.release_packet_id(id);
            }
            return Err(PacketTooLarge);
        }
        Ok(id)
    }

    fn build_publish(
        &self,
        message: &OutboundPublish<'_>,
        id: Option<u16>,
    ) -> Result<Any, MqttError> {
        if self.is_v5() { build_publish_v5(message, id) } else { build_publish_v3(message, id) }
    }

    /// Ends the connection. An MQTT 5 client gets a DISCONNECT with the reason.
    pub(crate) fn disconnect(&mut self, rejection: &MqttRejection) {
        if self.is_v5() && !self.is_closed {
            let code = DisconnectReasonCode::try_from(rejection.reason as u8);
            let code = code.unwrap_or(DisconnectReasonCode::UnspecifiedError);
            let disconnect = v5_0::Disconnect::builder().reason_code(code);
            self.send_response_or_close(
                disconnect.props(self.reason_properties(rejection)).build(),
            );
        }
        self.is_closed = true;
    }

    /// Closes the connection after the client's DISCONNECT.
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
    }

    /// Ends the connection of a client that was silent for too long.
    pub(crate) fn handle_idle_timeout(&mut self) {
        // Without a CONNECT there is no version, and the crate would panic.
        if self.connection.get_protocol_version() != Version::Undetermined {
            let events = self.connection.notify_timer_fired(TimerKind::PingreqRecv);
            self.handle_events(events);
        }
        self.is_closed = true;
    }
}

fn read_connect_v3(connect: &v3_1_1::Connect, is_3_1: bool) -> ConnectPacket {
    let will = connect.will_topic().map(|name| PublishPacket {
        mqtt_topic: name.to_owned(),
        qos: connect.will_qos() as u8,
        retain: connect.will_retain(),
        body: Bytes::copy_from_slice(connect.will_payload().unwrap_or_default()),
        ..PublishPacket::default()
    });
    ConnectPacket {
        client_id: connect.client_id().to_owned(),
        clean_start: connect.clean_session(),
        // Before MQTT 5, a session ends with the connection, or never.
        session_expiry_s: if connect.clean_session() { 0 } else { u32::MAX },
        is_v5: false,
        version: if is_3_1 { "3.1" } else { "3.1.1" },
        user: connect.user_name().map(str::to_owned),
        password: connect.password().map(Bytes::copy_from_slice),
        will,
        ..ConnectPacket::default()
    }
}

fn read_connect_v5(connect: &v5_0::Connect) -> ConnectPacket {
    let will = connect.will_topic().map(|name| PublishPacket {
        mqtt_topic: name.to_owned(),
        qos: connect.will_qos() as u8,
        retain: connect.will_retain(),
        body: Bytes::copy_from_slice(connect.will_payload().unwrap_or_default()),
        properties: read_properties(connect.will_props()),
        ..PublishPacket::default()
    });
    let auth_method = connect.props().iter().find_map(|one| match one {
        Property::AuthenticationMethod(auth_method) => Some(auth_method.val().to_owned()),
        _ => None,
    });
    let will_delay = connect.will_props().iter().find_map(|one| match one {
        Property::WillDelayInterval(seconds) => Some(seconds.val()),
        _ => None,
    });
    ConnectPacket {
        client_id: connect.client_id().to_owned(),
        clean_start: connect.clean_start(),
        session_expiry_s: connect.props().iter().find_map(session_expiry).unwrap_or(0),
        is_v5: true,
        version: "5",
        receive_max: connect.props().iter().find_map(|one| match one {
            Property::ReceiveMaximum(max) => Some(max.val()),
            _ => None,
        }),
        user: connect.user_name().map(str::to_owned),
        password: connect.password().map(Bytes::copy_from_slice),
        auth_method,
        will,
        will_delay_s: will_delay.unwrap_or(0),
    }
}

fn session_expiry(property: &Property) -> Option<u32> {
    match property {
        Property::SessionExpiryInterval(seconds) => Some(seconds.val()),
        _ => None,
    }
}

fn read_subscription(entry: &SubEntry, number: Option<u32>) -> MqttSubscription {
    let options = entry.sub_opts();
    MqttSubscription {
        filter: entry.topic_filter().to_owned(),
        qos: options.qos() as u8,
        no_local: options.nl(),
        number,
        retained: match options.rh() {
            RetainHandling::SendRetained => RetainedReplayPolicy::Always,
            RetainHandling::SendRetainedIfNotExists => RetainedReplayPolicy::IfNew,
            RetainHandling::DoNotSendRetained => RetainedReplayPolicy::Never,
        },
        as_published: options.rap(),
        ..MqttSubscription::default()
    }
}

/// Converts a payload to `Bytes` without copying it.
fn payload_bytes(payload: &ArcPayload) -> Bytes {
    struct PayloadOwner(ArcPayload);

    impl AsRef<[u8]> for PayloadOwner {
        fn as_ref(&self) -> &[u8] {
            self.0.as_slice()
        }
    }

    Bytes::from_owner(PayloadOwner(payload.clone()))
}

fn read_properties(all: &[Property]) -> PublishProperties {
    let mut found = PublishProperties::default();
    for one in all {
        match one {
            Property::MessageExpiryInterval(p) => found.expiry = Some(p.val()),
            Property::PayloadFormatIndicator(p) => found.is_text = p.val() == 1,
            Property::ContentType(p) => found.content_type = Some(p.val().to_owned()),
            Property::ResponseTopic(p) => found.response_topic = Some(p.val().to_owned()),
            Property::CorrelationData(p) => found.correlation = Some(p.val().to_vec()),
            Property::UserProperty(p) => {
                found.user.push((p.key().to_owned(), p.val().to_owned()));
            }
            _ => {}
        }
    }
    found
}

fn write_properties(message: &OutboundPublish<'_>) -> Result<Vec<Property>, MqttError> {
    let PublishProperties { expiry, is_text, content_type, response_topic, correlation, user } =
        message.properties;
    let mut all: Vec<Property> = Vec::new();
    if *is_text {
        all.push(PayloadFormatIndicator::new(PayloadFormat::String)?.into());
    }
    if let Some(seconds) = expiry {
        all.push(MessageExpiryInterval::new(*seconds)?.into());
    }
    if let Some(text) = content_type {
        all.push(ContentType::new(&**text)?.into());
    }
    if let Some(name) = response_topic {
        all.push(ResponseTopic::new(&**name)?.into());
    }
    if let Some(bytes) = correlation {
        all.push(CorrelationData::new(bytes)?.into());
    }
    for (key, value) in user {
        all.push(UserProperty::new(&**key, &**value)?.into());
    }
    for number in message.subscription_ids {
        all.push(SubscriptionIdentifier::new(*number)?.into());
    }
    Ok(all)
}

fn to_qos(qos: u8) -> Qos {
    match qos {
        0 => Qos::AtMostOnce,
        1 => Qos::AtLeastOnce,
        _ => Qos::ExactlyOnce,
    }
}

fn build_publish_v3(message: &OutboundPublish<'_>, id: Option<u16>) -> Result<Any, MqttError> {
    let publish =
        v3_1_1::Publish::builder().topic_name(message.mqtt_topic)?.qos(to_qos(message.qos));
    let publish = publish
        .packet_id(id)
        .payload(Arc::clone(message.body))
        .dup(message.is_duplicate)
        .retain(message.retain);
    publish.build().map(Any::from)
}

fn build_publish_v5(message: &OutboundPublish<'_>, id: Option<u16>) -> Result<Any, MqttError> {
    let publish = v5_0::Publish::builder().topic_name(message.mqtt_topic)?.qos(to_qos(message.qos));
    let publish = publish
        .packet_id(id)
        .payload(Arc::clone(message.body))
        .dup(message.is_duplicate)
        .retain(message.retain);
    publish.props(write_properties(message)?).build().map(Any::from)
}
