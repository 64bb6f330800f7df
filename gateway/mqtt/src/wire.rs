//! MQTT as bytes. The crate `mqtt-protocol-core` does the work: this is the only file that knows it.
//!
//! Invariants:
//! - nothing is read after a packet that breaks the protocol, or after the gateway has ended the connection;
//! - a client of version 3.1.1 that cannot be told of a refusal is disconnected.

use super::framing::Framer;
use super::packet::{Connect, Packet, Properties, Publish, Reason, Refusal, Retained, Wanted};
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

/// Names that a client may abbreviate by a number.
const ALIASES_MAX: u16 = 16;
/// Begins a packet that says that a message with quality of service 2 was received.
const RECEIVED: u8 = 0x50;
/// Tells clients of other versions that theirs is not supported.
const BAD_VERSION: [u8; 4] = [0x20, 2, 0, ConnectReturnCode::UnacceptableProtocolVersion as u8];
/// The CONNACK of MQTT 5 for a CONNECT that is not decoded.
const TOO_LARGE: [u8; 5] = [0x20, 3, 0, Reason::TooLarge as u8, 0];

/// A message on its way to a client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Outgoing<'a> {
    pub(crate) name: &'a str,
    pub(crate) body: &'a Arc<[u8]>,
    pub(crate) qos: u8,
    /// Its packet id, if that is not for the connection to choose.
    pub(crate) id: Option<u16>,
    /// The client may have it already.
    pub(crate) is_repeat: bool,
    pub(crate) properties: &'a Properties,
    /// Numbers of the subscriptions that it matches.
    pub(crate) numbers: &'a [u32],
    /// The message was kept, or the client wants the flag as its publisher set it.
    pub(crate) retain: bool,
}

/// What a client hears when it is let in.
#[derive(Debug, Clone, Default)]
pub(crate) struct Welcome {
    /// The id that the gateway chose for it.
    pub(crate) assigned: Option<String>,
    /// It has the session of an earlier connection.
    pub(crate) is_present: bool,
    /// For how many seconds its session outlives the connection.
    pub(crate) expiry: u32,
}

/// The client takes no packets of this size.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TooLarge;

/// See the module.
pub(crate) struct Wire {
    framer: Framer,
    connection: Connection<role::Server>,
    out: BytesMut,
    is_closed: bool,
    /// The client wants reasons as text, too.
    explains: bool,
    receive_max: u16,
    keep_alive: Option<Duration>,
}

impl Wire {
    pub(crate) fn new(packet_bytes_max: usize, receive_max: u16) -> Wire {
        let framer = Framer::new(packet_bytes_max);
        let packet_bytes_max = u32::try_from(packet_bytes_max).unwrap_or(u32::MAX);
        let options = ConnectionOptions::new().maximum_packet_size_recv(packet_bytes_max);
        // Clients of version 3.1.1 do not know the limit for messages, and version 5 is told later.
        let mut connection = Connection::with_options(Version::Undetermined, options);
        connection.set_auto_ping_response(true);
        let (out, keep_alive) = (BytesMut::new(), None);
        Wire { framer, connection, out, is_closed: false, explains: true, receive_max, keep_alive }
    }

    /// Bytes for the client.
    pub(crate) fn output(&mut self) -> &mut BytesMut {
        &mut self.out
    }

    /// The connection ends when the client has the last bytes.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// How long the client may be silent.
    pub(crate) fn keep_alive(&self) -> Option<Duration> {
        self.keep_alive
    }

    pub(crate) fn is_5(&self) -> bool {
        self.connection.get_protocol_version() == Version::V5_0
    }

    /// Takes the next packet. `None`: the rest is not there yet, and is remembered as far as it is.
    pub(crate) fn take(&mut self, input: &mut BytesMut) -> Result<Option<Packet>, Refusal> {
        while !input.is_empty() && !self.is_closed {
            let decode = |packet: &[u8]| self.connection.recv(&mut Cursor::new(packet));
            let events = match self.framer.next(input, decode) {
                Ok(Some(events)) => events,
                Ok(None) => break,
                Err(refusal) => {
                    if self.connection.get_protocol_version() == Version::Undetermined {
                        self.out.extend_from_slice(&TOO_LARGE);
                    }
                    self.disconnect(&refusal);
                    return Err(refusal);
                }
            };
            let (received, broken) = self.handle(events);
            if let Some(error) = broken {
                let is_unknown = self.connection.get_protocol_version() == Version::Undetermined;
                if error == MqttError::UnsupportedProtocolVersion && is_unknown {
                    self.out.extend_from_slice(&BAD_VERSION);
                }
                self.is_closed = true;
                let text = format!("the client broke the protocol: {error}");
                return Err(Refusal::new(Reason::Malformed, text));
            }
            if let Some(packet) = received.and_then(|packet| self.read(packet)) {
                if matches!(&packet, Packet::Publish(publish) if publish.qos > 1) {
                    // The crate would say that a repeated message was received, before it is stored.
                    self.connection.restore_qos2_publish_handled(HashSet::default());
                }
                return Ok(Some(packet));
            }
        }
        Ok(None)
    }

    /// Takes only the PINGREQs, to which the crate responds.
    pub(crate) fn take_pings(&mut self, input: &mut BytesMut) -> Result<(), Refusal> {
        let mut pings = self.framer.extract_pings(input);
        self.take(&mut pings).map(drop)
    }

    /// Does what the crate asks for. Returns a packet that came, and what went wrong.
    fn handle(&mut self, events: Vec<Event>) -> (Option<Any>, Option<MqttError>) {
        let (mut received, mut broken) = (None, None);
        for event in events {
            match event {
                Event::NotifyPacketReceived(packet) => received = Some(packet),
                Event::RequestSendPacket { packet, .. } => {
                    for part in packet.to_buffers() {
                        self.out.extend_from_slice(&part);
                    }
                }
                Event::RequestClose => self.is_closed = true,
                Event::NotifyError(error) => broken = Some(error),
                Event::RequestTimerReset { kind: TimerKind::PingreqRecv, duration_ms } => {
                    self.keep_alive = Some(Duration::from_millis(duration_ms));
                }
                Event::RequestTimerReset { .. }
                | Event::RequestTimerCancel(_)
                | Event::NotifyPacketIdReleased(_) => {}
            }
        }
        (received, broken)
    }

    /// Sends a packet. Fails if the client takes none like it.
    fn send(&mut self, packet: impl Into<Any>) -> Result<(), MqttError> {
        let events = self.connection.send(packet.into());
        self.handle(events).1.map_or(Ok(()), Err)
    }

    /// Sends a packet that says how something ended. Without it, the client would wait for ever.
    fn answer<P: Into<Any>>(&mut self, built: Result<P, MqttError>) {
        if let Err(error) = built.and_then(|packet| self.send(packet)) {
            tracing::debug!(%error, "cannot send a response to an MQTT client");
            self.is_closed = true;
        }
    }

    fn read(&mut self, packet: Any) -> Option<Packet> {
        Some(match packet {
            Any::V3_1_1Connect(connect) => {
                Packet::Connect(Box::new(connect_3(&connect, self.framer.is_3_1())))
            }
            Any::V5_0Connect(connect) => {
                let is_off = |one: &Property| matches!(one, Property::RequestProblemInformation(p) if p.val() == 0);
                self.explains = !connect.props().iter().any(is_off);
                Packet::Connect(Box::new(connect_5(&connect)))
            }
            Any::V3_1_1Publish(publish) => Packet::Publish(Publish {
                id: publish.packet_id(),
                is_repeat: publish.dup(),
                name: publish.topic_name().to_owned(),
                qos: publish.qos() as u8,
                retain: publish.retain(),
                body: body(publish.payload()),
                properties: Properties::default(),
            }),
            Any::V5_0Publish(publish) => Packet::Publish(Publish {
                id: publish.packet_id(),
                is_repeat: publish.dup(),
                name: publish.topic_name().to_owned(),
                qos: publish.qos() as u8,
                retain: publish.retain(),
                body: body(publish.payload()),
                properties: read_properties(publish.props()),
            }),
            Any::V3_1_1Puback(ack) => Packet::Acknowledged(ack.packet_id()),
            Any::V5_0Puback(ack) => Packet::Acknowledged(ack.packet_id()),
            Any::V3_1_1Pubrec(ack) => Packet::Received { id: ack.packet_id(), is_refused: false },
            Any::V5_0Pubrec(ack) => {
                let is_refused = ack.reason_code().is_some_and(|code| code.is_failure());
                Packet::Received { id: ack.packet_id(), is_refused }
            }
            Any::V3_1_1Pubrel(ack) => Packet::Released(ack.packet_id()),
            Any::V5_0Pubrel(ack) => Packet::Released(ack.packet_id()),
            Any::V3_1_1Pubcomp(ack) => Packet::Completed(ack.packet_id()),
            Any::V5_0Pubcomp(ack) => Packet::Completed(ack.packet_id()),
            Any::V3_1_1Subscribe(subscribe) => {
                // A bridge would forward its own messages again, and needs the flag to retain those of others.
                let is_bridge = self.framer.is_bridge();
                let filters = subscribe.entries().iter().map(|entry| Wanted {
                    no_local: is_bridge,
                    as_published: is_bridge,
                    ..wanted(entry, None)
                });
                Packet::Subscribe { id: subscribe.packet_id(), filters: filters.collect() }
            }
            Any::V5_0Subscribe(subscribe) => {
                let number = subscribe.props().iter().find_map(|one| match one {
                    Property::SubscriptionIdentifier(number) => Some(number.val()),
                    _ => None,
                });
                let entries = subscribe.entries().iter();
                let filters = entries.map(|entry| wanted(entry, number)).collect();
                Packet::Subscribe { id: subscribe.packet_id(), filters }
            }
            Any::V3_1_1Unsubscribe(unsubscribe) => Packet::Unsubscribe {
                id: unsubscribe.packet_id(),
                filters: unsubscribe.entries().iter().map(|f| f.as_str().to_owned()).collect(),
            },
            Any::V5_0Unsubscribe(unsubscribe) => Packet::Unsubscribe {
                id: unsubscribe.packet_id(),
                filters: unsubscribe.entries().iter().map(|f| f.as_str().to_owned()).collect(),
            },
            Any::V3_1_1Disconnect(_) => Packet::Disconnect { is_quiet: true, expiry: None },
            Any::V5_0Disconnect(disconnect) => {
                let reason = disconnect.reason_code();
                let is_quiet =
                    reason.is_none_or(|code| code == DisconnectReasonCode::NormalDisconnection);
                let expiry = disconnect.props().iter().flatten().find_map(session_expiry);
                Packet::Disconnect { is_quiet, expiry }
            }
            // The crate answers pings. Others need a conversation that the gateway never begins.
            _ => return None,
        })
    }

    /// Lets a client in. `retains`: messages are kept for later subscribers.
    pub(crate) fn accept(&mut self, welcome: &Welcome, retains: bool) {
        // MQTT 3.1 has no such flag.
        let is_present = welcome.is_present && !self.framer.is_3_1();
        if !self.is_5() {
            let connack = v3_1_1::Connack::builder().session_present(is_present);
            return self.answer(connack.return_code(ConnectReturnCode::Accepted).build());
        }
        let connack = || {
            let mut props: Vec<Property> = vec![
                SessionExpiryInterval::new(welcome.expiry)?.into(),
                ReceiveMaximum::new(self.receive_max)?.into(),
                RetainAvailable::new(u8::from(retains))?.into(),
                TopicAliasMaximum::new(ALIASES_MAX)?.into(),
            ];
            if let Some(client) = &welcome.assigned {
                props.push(AssignedClientIdentifier::new(&**client)?.into());
            }
            let connack = v5_0::Connack::builder().session_present(is_present).props(props);
            connack.reason_code(ConnectReasonCode::Success).build()
        };
        self.answer(connack());
    }

    /// Reasons as text, for clients that want them.
    fn explained(&self, refusal: &Refusal) -> Vec<Property> {
        let text = ReasonString::new(&*refusal.text).ok().filter(|_| self.explains);
        text.into_iter().map(Property::from).collect()
    }

    /// Lets a client not in.
    pub(crate) fn refuse(&mut self, refusal: &Refusal) {
        if self.is_5() {
            let code = ConnectReasonCode::try_from(refusal.reason as u8);
            let connack = v5_0::Connack::builder().session_present(false);
            let connack = connack.reason_code(code.unwrap_or(ConnectReasonCode::UnspecifiedError));
            self.answer(connack.props(self.explained(refusal)).build());
        } else {
            let code = match refusal.reason {
                Reason::BadClientId => ConnectReturnCode::IdentifierRejected,
                Reason::Busy
                | Reason::Unavailable
                | Reason::ShuttingDown
                | Reason::QuotaExceeded => ConnectReturnCode::ServerUnavailable,
                Reason::BadPassword => ConnectReturnCode::BadUserNameOrPassword,
                _ => ConnectReturnCode::NotAuthorized,
            };
            let connack = v3_1_1::Connack::builder().session_present(false);
            self.answer(connack.return_code(code).build());
        }
        self.is_closed = true;
    }

    /// Says what became of a message with this packet id.
    pub(crate) fn acknowledge(&mut self, id: u16, stored: Result<(), &Refusal>) {
        match stored {
            Ok(()) if self.is_5() => {
                self.answer(v5_0::Puback::builder().packet_id(id).build());
            }
            Ok(()) => self.answer(v3_1_1::Puback::builder().packet_id(id).build()),
            Err(refusal) if self.is_5() => {
                let code = PubackReasonCode::try_from(refusal.reason as u8);
                let puback = v5_0::Puback::builder().packet_id(id);
                let puback = puback.reason_code(code.unwrap_or(PubackReasonCode::UnspecifiedError));
                self.answer(puback.props(self.explained(refusal)).build());
            }
            Err(_) => self.is_closed = true,
        }
    }

    /// Says what became of a message with this packet id and quality of service 2.
    pub(crate) fn received(&mut self, id: u16, stored: Result<(), &Refusal>) {
        match stored {
            Ok(()) if self.is_5() => self.answer(v5_0::Pubrec::builder().packet_id(id).build()),
            Ok(()) => self.answer(v3_1_1::Pubrec::builder().packet_id(id).build()),
            Err(refusal) if self.is_5() => {
                let code = PubrecReasonCode::try_from(refusal.reason as u8);
                let pubrec = v5_0::Pubrec::builder().packet_id(id);
                let pubrec = pubrec.reason_code(code.unwrap_or(PubrecReasonCode::UnspecifiedError));
                self.answer(pubrec.props(self.explained(refusal)).build());
            }
            Err(_) => self.is_closed = true,
        }
    }

    /// The client may use this packet id for another message. `is_known`: it was in use.
    pub(crate) fn complete(&mut self, id: u16, is_known: bool) {
        if self.is_5() {
            let pubcomp = v5_0::Pubcomp::builder().packet_id(id);
            self.answer(match is_known {
                true => pubcomp.build(),
                false => pubcomp.reason_code(PubcompReasonCode::PacketIdentifierNotFound).build(),
            });
        } else {
            self.answer(v3_1_1::Pubcomp::builder().packet_id(id).build());
        }
    }

    /// Tells the client to forget the packet id of a message that it received.
    pub(crate) fn release(&mut self, id: u16) {
        if self.is_5() {
            self.answer(v5_0::Pubrel::builder().packet_id(id).build());
        } else {
            self.answer(v3_1_1::Pubrel::builder().packet_id(id).build());
        }
    }

    /// The same for a message of an earlier connection. Returns whether the client takes it now.
    pub(crate) fn release_earlier(&mut self, id: u16) -> bool {
        if self.vacancy() == 0 || self.connection.register_packet_id(id).is_err() {
            return false;
        }
        // The crate counts what is on its way, so it must have seen the message. The client has it.
        let (name, properties, body) = ("-", Properties::default(), Arc::from([]));
        let earlier = Outgoing {
            name,
            body: &body,
            qos: 2,
            id: Some(id),
            is_repeat: true,
            properties: &properties,
            numbers: &[],
            retain: false,
        };
        if let Ok(packet) = self.packet(&earlier, Some(id)) {
            self.connection.send(packet);
            let [high, low] = id.to_be_bytes();
            self.connection.recv(&mut Cursor::new(&[RECEIVED, 2, high, low][..]));
            self.release(id);
        }
        true
    }

    /// Says which filters the client has now, and with which quality of service.
    pub(crate) fn subscribed(&mut self, id: u16, results: &[Result<u8, Refusal>]) {
        if self.is_5() {
            let code = |result: &Result<u8, Refusal>| match result {
                Ok(qos) => SubackReasonCode::try_from(*qos),
                Err(refusal) => SubackReasonCode::try_from(refusal.reason as u8),
            };
            let codes = results
                .iter()
                .map(|result| code(result).unwrap_or(SubackReasonCode::UnspecifiedError));
            let why = results.iter().find_map(|result| result.as_ref().err());
            let props = why.map_or_else(Vec::new, |refusal| self.explained(refusal));
            let suback = v5_0::Suback::builder().packet_id(id).reason_codes(codes.collect());
            self.answer(suback.props(props).build());
        } else {
            let codes = results.iter().map(|result| match result {
                Ok(0) => SubackReturnCode::SuccessMaximumQos0,
                Ok(1) => SubackReturnCode::SuccessMaximumQos1,
                Ok(_) => SubackReturnCode::SuccessMaximumQos2,
                Err(_) => SubackReturnCode::Failure,
            });
            let suback = v3_1_1::Suback::builder().packet_id(id).return_codes(codes.collect());
            self.answer(suback.build());
        }
    }

    /// Says which filters the client had.
    pub(crate) fn unsubscribed(&mut self, id: u16, had: &[bool]) {
        if self.is_5() {
            let code = |had: &bool| match had {
                true => UnsubackReasonCode::Success,
                false => UnsubackReasonCode::NoSubscriptionExisted,
            };
            let unsuback = v5_0::Unsuback::builder().packet_id(id);
            self.answer(unsuback.reason_codes(had.iter().map(code).collect()).build());
        } else {
            self.answer(v3_1_1::Unsuback::builder().packet_id(id).build());
        }
    }

    /// How many messages with an acknowledgement the client takes now.
    pub(crate) fn vacancy(&self) -> u16 {
        self.connection.get_receive_maximum_vacancy_for_send().unwrap_or(u16::MAX)
    }

    /// Sends a message. Returns its packet id if the client acknowledges it.
    pub(crate) fn publish(&mut self, message: &Outgoing<'_>) -> Result<Option<u16>, TooLarge> {
        let id = match (message.qos, message.id) {
            (0, _) => None,
            (_, Some(id)) => {
                self.connection.register_packet_id(id).map_err(|_| TooLarge)?;
                Some(id)
            }
            _ => Some(self.connection.acquire_packet_id().map_err(|_| TooLarge)?),
        };
        if let Err(error) = self.packet(message, id).and_then(|packet| self.send(packet)) {
            tracing::debug!(%error, name = message.name, "a message cannot be sent to an MQTT client");
            if let Some(id) = id {
                self.connection.release_packet_id(id);
            }
            return Err(TooLarge);
        }
        Ok(id)
    }

    fn packet(&self, message: &Outgoing<'_>, id: Option<u16>) -> Result<Any, MqttError> {
        if self.is_5() { publish_5(message, id) } else { publish_3(message, id) }
    }

    /// Ends the connection. Version 5 is told why.
    pub(crate) fn disconnect(&mut self, refusal: &Refusal) {
        if self.is_5() && !self.is_closed {
            let code = DisconnectReasonCode::try_from(refusal.reason as u8);
            let code = code.unwrap_or(DisconnectReasonCode::UnspecifiedError);
            let disconnect = v5_0::Disconnect::builder().reason_code(code);
            self.answer(disconnect.props(self.explained(refusal)).build());
        }
        self.is_closed = true;
    }

    /// The client has taken leave.
    pub(crate) fn leave(&mut self) {
        self.is_closed = true;
    }

    /// Ends the connection of a client that was silent for too long.
    pub(crate) fn silent(&mut self) {
        let events = self.connection.notify_timer_fired(TimerKind::PingreqRecv);
        self.handle(events);
        self.is_closed = true;
    }
}

fn connect_3(connect: &v3_1_1::Connect, is_3_1: bool) -> Connect {
    let will = connect.will_topic().map(|name| Publish {
        name: name.to_owned(),
        qos: connect.will_qos() as u8,
        retain: connect.will_retain(),
        body: Bytes::copy_from_slice(connect.will_payload().unwrap_or_default()),
        ..Publish::default()
    });
    Connect {
        client: connect.client_id().to_owned(),
        is_clean: connect.clean_session(),
        // Its session ends with the connection, or never.
        expiry: if connect.clean_session() { 0 } else { u32::MAX },
        is_told: false,
        version: if is_3_1 { "3.1" } else { "3.1.1" },
        receive_max: None,
        user: connect.user_name().map(str::to_owned),
        password: connect.password().map(Bytes::copy_from_slice),
        method: None,
        will,
        will_delay: 0,
    }
}

fn connect_5(connect: &v5_0::Connect) -> Connect {
    let will = connect.will_topic().map(|name| Publish {
        name: name.to_owned(),
        qos: connect.will_qos() as u8,
        retain: connect.will_retain(),
        body: Bytes::copy_from_slice(connect.will_payload().unwrap_or_default()),
        properties: read_properties(connect.will_props()),
        ..Publish::default()
    });
    let method = connect.props().iter().find_map(|one| match one {
        Property::AuthenticationMethod(method) => Some(method.val().to_owned()),
        _ => None,
    });
    let will_delay = connect.will_props().iter().find_map(|one| match one {
        Property::WillDelayInterval(seconds) => Some(seconds.val()),
        _ => None,
    });
    Connect {
        client: connect.client_id().to_owned(),
        is_clean: connect.clean_start(),
        expiry: connect.props().iter().find_map(session_expiry).unwrap_or(0),
        is_told: true,
        version: "5",
        receive_max: connect.props().iter().find_map(|one| match one {
            Property::ReceiveMaximum(most) => Some(most.val()),
            _ => None,
        }),
        user: connect.user_name().map(str::to_owned),
        password: connect.password().map(Bytes::copy_from_slice),
        method,
        will,
        will_delay: will_delay.unwrap_or(0),
    }
}

fn session_expiry(property: &Property) -> Option<u32> {
    match property {
        Property::SessionExpiryInterval(seconds) => Some(seconds.val()),
        _ => None,
    }
}

fn wanted(entry: &SubEntry, number: Option<u32>) -> Wanted {
    let options = entry.sub_opts();
    Wanted {
        filter: entry.topic_filter().to_owned(),
        qos: options.qos() as u8,
        no_local: options.nl(),
        number,
        retained: match options.rh() {
            RetainHandling::SendRetained => Retained::Always,
            RetainHandling::SendRetainedIfNotExists => Retained::IfNew,
            RetainHandling::DoNotSendRetained => Retained::Never,
        },
        as_published: options.rap(),
        ..Wanted::default()
    }
}

/// A body without a copy of its bytes.
fn body(payload: &ArcPayload) -> Bytes {
    struct Body(ArcPayload);

    impl AsRef<[u8]> for Body {
        fn as_ref(&self) -> &[u8] {
            self.0.as_slice()
        }
    }

    Bytes::from_owner(Body(payload.clone()))
}

fn read_properties(all: &[Property]) -> Properties {
    let mut found = Properties::default();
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

fn write_properties(message: &Outgoing<'_>) -> Result<Vec<Property>, MqttError> {
    let Properties { expiry, is_text, content_type, response_topic, correlation, user } =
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
    for number in message.numbers {
        all.push(SubscriptionIdentifier::new(*number)?.into());
    }
    Ok(all)
}

fn quality(qos: u8) -> Qos {
    match qos {
        0 => Qos::AtMostOnce,
        1 => Qos::AtLeastOnce,
        _ => Qos::ExactlyOnce,
    }
}

fn publish_3(message: &Outgoing<'_>, id: Option<u16>) -> Result<Any, MqttError> {
    let publish = v3_1_1::Publish::builder().topic_name(message.name)?.qos(quality(message.qos));
    let publish = publish
        .packet_id(id)
        .payload(Arc::clone(message.body))
        .dup(message.is_repeat)
        .retain(message.retain);
    publish.build().map(Any::from)
}

fn publish_5(message: &Outgoing<'_>, id: Option<u16>) -> Result<Any, MqttError> {
    let publish = v5_0::Publish::builder().topic_name(message.name)?.qos(quality(message.qos));
    let publish = publish
        .packet_id(id)
        .payload(Arc::clone(message.body))
        .dup(message.is_repeat)
        .retain(message.retain);
    publish.props(write_properties(message)?).build().map(Any::from)
}
