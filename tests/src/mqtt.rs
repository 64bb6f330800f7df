//! A minimal MQTT client that sends and receives single packets. It encodes them with the crate
//! `mqtt-protocol-core`, as the gateway does; `cargo xtask interop` runs third-party clients.

use mqtt_protocol_core::mqtt::common::Cursor;
use mqtt_protocol_core::mqtt::connection::Event;
use mqtt_protocol_core::mqtt::packet::{
    GenericPacketTrait as _, Packet, Qos, SubEntry, SubOpts, v3_1_1, v5_0,
};
use mqtt_protocol_core::mqtt::{Connection, role};
use ringmq_test_kit::WAIT_TIMEOUT;
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

pub use mqtt_protocol_core::mqtt::Version;
pub use mqtt_protocol_core::mqtt::packet;

/// A blocking MQTT connection to the gateway.
pub struct MqttTestClient {
    stream: TcpStream,
    connection: Connection<role::Client>,
    received: VecDeque<Packet>,
}

impl std::fmt::Debug for MqttTestClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MqttTestClient").field("received", &self.received).finish_non_exhaustive()
    }
}

/// A PUBLISH that the client has received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedPublish {
    /// Its MQTT topic.
    pub topic: String,
    /// Quality of service.
    pub qos: u8,
    /// The RETAIN flag: it is a retained message, or the subscription has Retain As Published.
    pub retain: bool,
    /// Its body.
    pub body: Vec<u8>,
    /// User properties of MQTT 5.
    pub properties: Vec<(String, String)>,
}

fn connect_tcp(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a time-out can be set");
    stream.set_nodelay(true).expect("an option can be set");
    stream
}

impl MqttTestClient {
    /// Opens the TCP connection without sending CONNECT.
    pub fn open(address: SocketAddr, version: Version) -> MqttTestClient {
        let stream = connect_tcp(address);
        let connection = Connection::new(version);
        MqttTestClient { stream, connection, received: VecDeque::new() }
    }

    /// Connects with this client id.
    pub fn connect(address: SocketAddr, version: Version, client_id: &str) -> MqttTestClient {
        let mut mqtt = MqttTestClient::open(address, version);
        assert_eq!(mqtt.handshake_connack_code(client_id, None), 0, "{client_id} is not let in");
        mqtt
    }

    /// Sends CONNECT. Returns the code of the CONNACK; 0: accepted.
    pub fn handshake_connack_code(&mut self, client_id: &str, user: Option<(&str, &str)>) -> u8 {
        if self.is_v5() {
            let mut connect = v5_0::Connect::builder().client_id(client_id).expect("an id");
            if let Some((user, password)) = user {
                let named = connect.user_name(user).expect("a name");
                connect = named.password(password).expect("a password");
            }
            self.send(connect.build().expect("a packet"));
        } else {
            let mut connect = v3_1_1::Connect::builder().client_id(client_id).expect("an id");
            if let Some((user, password)) = user {
                let named = connect.user_name(user).expect("a name");
                connect = named.password(password).expect("a password");
            }
            self.send(connect.build().expect("a packet"));
        }
        match self.read() {
            Some(Packet::V3_1_1Connack(connack)) => connack.return_code() as u8,
            Some(Packet::V5_0Connack(connack)) => connack.reason_code() as u8,
            other => panic!("no CONNACK, but {other:?}"),
        }
    }

    /// Opens a new TCP connection, and keeps the client's state of in-flight packets.
    pub fn reconnect(&mut self, address: SocketAddr) {
        let events = self.connection.notify_closed();
        self.handle_events(events);
        self.received.clear();
        self.stream = connect_tcp(address);
    }

    /// Sends CONNECT for a persistent session that never expires. Returns the Session Present flag;
    /// `None`: the connection was not accepted.
    pub fn connect_finds_session(&mut self, client_id: &str, is_clean: bool) -> Option<bool> {
        let forever = packet::SessionExpiryInterval::new(u32::MAX).expect("a time");
        if self.is_v5() {
            let connect = v5_0::Connect::builder().client_id(client_id).expect("an id");
            let connect = connect.clean_start(is_clean).props(vec![forever.into()]);
            self.send(connect.build().expect("a packet"));
        } else {
            let connect = v3_1_1::Connect::builder().client_id(client_id).expect("an id");
            self.send(connect.clean_session(is_clean).build().expect("a packet"));
        }
        match self.read()? {
            Packet::V3_1_1Connack(ack) => {
                (ack.return_code() as u8 == 0).then(|| ack.session_present())
            }
            Packet::V5_0Connack(ack) => {
                (ack.reason_code() as u8 == 0).then(|| ack.session_present())
            }
            other => panic!("no CONNACK, but {other:?}"),
        }
    }

    fn is_v5(&self) -> bool {
        self.connection.get_protocol_version() == Version::V5_0
    }

    /// Sends a packet.
    pub fn send(&mut self, packet: impl Into<Packet>) {
        let events = self.connection.send(packet.into());
        self.handle_events(events);
    }

    /// Sends bytes as they are.
    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("it reads");
    }

    fn handle_events(&mut self, events: Vec<Event>) {
        for event in events {
            match event {
                Event::RequestSendPacket { packet, .. } => {
                    // The other side may have closed: the next read says so.
                    let _ = self.stream.write_all(&packet.to_continuous_buffer());
                }
                Event::NotifyPacketReceived(packet) => self.received.push_back(packet),
                Event::NotifyError(error) => panic!("{error}"),
                _ => {}
            }
        }
    }

    /// The next packet; `None`: the connection has ended.
    pub fn read(&mut self) -> Option<Packet> {
        let mut buffer = vec![0; 64 << 10];
        loop {
            match self.received.pop_front() {
                // PUBREL of a message that was received earlier: respond with PUBCOMP.
                Some(Packet::V3_1_1Pubrel(ack)) => {
                    let completed = v3_1_1::Pubcomp::builder().packet_id(ack.packet_id());
                    self.send(completed.build().expect("a packet"));
                }
                Some(Packet::V5_0Pubrel(ack)) => {
                    let completed = v5_0::Pubcomp::builder().packet_id(ack.packet_id());
                    self.send(completed.build().expect("a packet"));
                }
                Some(packet) => return Some(packet),
                None => self.read_socket_once(&mut buffer)?,
            }
        }
    }

    /// Reads from the socket once, and queues the packets. `None`: the connection has ended.
    fn read_socket_once(&mut self, buffer: &mut [u8]) -> Option<()> {
        let bytes = match self.stream.read(buffer) {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                panic!("nothing came within {WAIT_TIMEOUT:?}")
            }
            read => read.ok().filter(|bytes| *bytes > 0)?,
        };
        let mut cursor = Cursor::new(&buffer[..bytes]);
        while (cursor.position() as usize) < bytes {
            let events = self.connection.recv(&mut cursor);
            self.handle_events(events);
        }
        Some(())
    }

    /// The next packet that is not a PUBLISH. Messages that precede it stay queued.
    fn read_response(&mut self) -> Option<Packet> {
        let mut messages = VecDeque::new();
        let response = loop {
            match self.read()? {
                message @ (Packet::V3_1_1Publish(_) | Packet::V5_0Publish(_)) => {
                    messages.push_back(message);
                }
                other => break other,
            }
        };
        messages.append(&mut self.received);
        self.received = messages;
        Some(response)
    }

    /// Sends a message, and returns without waiting.
    pub fn publish_without_waiting(&mut self, topic: &str, qos: u8, body: &[u8]) {
        self.send_publish(topic, qos, false, body, Vec::new());
    }

    /// Sends a retained message with QoS 1 and MQTT 5 properties, without waiting.
    pub fn publish_retained_no_wait(
        &mut self,
        topic: &str,
        body: &[u8],
        properties: Vec<packet::Property>,
    ) {
        self.send_publish(topic, 1, true, body, properties);
    }

    /// Sends a PUBLISH with any QoS and retain flag, without waiting.
    pub fn send_publish(
        &mut self,
        topic: &str,
        qos: u8,
        retain: bool,
        body: &[u8],
        properties: Vec<packet::Property>,
    ) {
        let id = (qos > 0).then(|| self.connection.acquire_packet_id().expect("an id is free"));
        let qos = Qos::try_from(qos).expect("0 to 2");
        if self.is_v5() {
            let publish = v5_0::Publish::builder().topic_name(topic).expect("a name").qos(qos);
            let publish = publish.packet_id(id).retain(retain).payload(body).props(properties);
            self.send(publish.build().expect("a packet"));
        } else {
            let publish = v3_1_1::Publish::builder().topic_name(topic).expect("a name").qos(qos);
            let publish = publish.packet_id(id).retain(retain).payload(body);
            self.send(publish.build().expect("a packet"));
        }
    }

    /// Waits until a message is acknowledged. Returns the MQTT 5 reason code; `None`: the
    /// connection has ended.
    pub fn wait_for_ack(&mut self) -> Option<u8> {
        loop {
            match self.read_response()? {
                Packet::V3_1_1Puback(_) | Packet::V3_1_1Pubcomp(_) | Packet::V5_0Pubcomp(_) => {
                    return Some(0);
                }
                Packet::V5_0Puback(ack) => {
                    return Some(ack.reason_code().map_or(0, |code| code as u8));
                }
                Packet::V3_1_1Pubrec(ack) => {
                    let release = v3_1_1::Pubrel::builder().packet_id(ack.packet_id());
                    self.send(release.build().expect("a packet"));
                }
                Packet::V5_0Pubrec(ack) => {
                    if let Some(code @ 0x80..) = ack.reason_code().map(|code| code as u8) {
                        return Some(code);
                    }
                    let release = v5_0::Pubrel::builder().packet_id(ack.packet_id());
                    self.send(release.build().expect("a packet"));
                }
                other => panic!("no acknowledgement, but {other:?}"),
            }
        }
    }

    /// Sends a message with QoS 1, and waits until it is stored.
    pub fn publish(&mut self, topic: &str, body: &[u8]) {
        self.publish_without_waiting(topic, 1, body);
        assert_eq!(self.wait_for_ack(), Some(0), "{topic}");
    }

    /// Sends a retained message, and waits for its PUBACK.
    pub fn publish_retained(&mut self, topic: &str, body: &[u8]) {
        self.publish_retained_no_wait(topic, body, Vec::new());
        assert_eq!(self.wait_for_ack(), Some(0), "{topic}");
    }

    /// Subscribes. Returns the granted QoS, or the error code.
    pub fn subscribe(&mut self, filter: &str, qos: u8) -> u8 {
        self.subscribe_with(filter, SubOpts::new().set_qos(Qos::try_from(qos).expect("0 to 2")))
    }

    /// Like `subscribe`, with any subscription options.
    pub fn subscribe_with(&mut self, filter: &str, options: SubOpts) -> u8 {
        self.try_subscribe(filter, options).unwrap_or_else(|other| panic!("no SUBACK, but {other}"))
    }

    /// Like `subscribe_with`, but `Err` describes what came instead of a SUBACK.
    pub fn try_subscribe(&mut self, filter: &str, options: SubOpts) -> Result<u8, String> {
        let entries = vec![SubEntry::new(filter, options).expect("a filter")];
        let id = self.connection.acquire_packet_id().expect("an id is free");
        if self.is_v5() {
            let subscribe = v5_0::Subscribe::builder().packet_id(id).entries(entries);
            self.send(subscribe.build().expect("a packet"));
        } else {
            let subscribe = v3_1_1::Subscribe::builder().packet_id(id).entries(entries);
            self.send(subscribe.build().expect("a packet"));
        }
        match self.read_response() {
            Some(Packet::V3_1_1Suback(suback)) => Ok(suback.return_codes()[0] as u8),
            Some(Packet::V5_0Suback(suback)) => Ok(suback.reason_codes()[0] as u8),
            other => Err(format!("{other:?}")),
        }
    }

    /// Receives and acknowledges the next message; `None`: the connection has ended.
    pub fn next_message(&mut self) -> Option<ReceivedPublish> {
        let packet = self.read()?;
        let (id, arrived) = match &packet {
            Packet::V3_1_1Publish(publish) => {
                let topic = publish.topic_name().to_owned();
                let body = publish.payload();
                let qos = publish.qos() as u8;
                let body = body.as_slice().to_vec();
                let retain = publish.retain();
                let properties = Vec::new();
                (publish.packet_id(), ReceivedPublish { topic, qos, retain, body, properties })
            }
            Packet::V5_0Publish(publish) => {
                let topic = publish.topic_name().to_owned();
                let body = publish.payload();
                let qos = publish.qos() as u8;
                let body = body.as_slice().to_vec();
                let user = publish.props().iter().filter_map(|property| match property {
                    packet::Property::UserProperty(p) => Some((p.key().into(), p.val().into())),
                    _ => None,
                });
                let retain = publish.retain();
                let properties = user.collect();
                (publish.packet_id(), ReceivedPublish { topic, qos, retain, body, properties })
            }
            other => panic!("no message, but {other:?}"),
        };
        match id {
            Some(id) if arrived.qos > 1 && self.is_v5() => {
                self.send(v5_0::Pubrec::builder().packet_id(id).build().expect("a packet"));
            }
            Some(id) if arrived.qos > 1 => {
                self.send(v3_1_1::Pubrec::builder().packet_id(id).build().expect("a packet"));
            }
            Some(id) if self.is_v5() => {
                self.send(v5_0::Puback::builder().packet_id(id).build().expect("a packet"));
            }
            Some(id) => {
                self.send(v3_1_1::Puback::builder().packet_id(id).build().expect("a packet"));
            }
            None => {}
        }
        Some(arrived)
    }

    /// Sends DISCONNECT, and expects the gateway to close the connection.
    pub fn disconnect(mut self) {
        if self.is_v5() {
            self.send(v5_0::Disconnect::builder().build().expect("a packet"));
        } else {
            self.send(v3_1_1::Disconnect::builder().build().expect("a packet"));
        }
        assert_eq!(self.read(), None, "the gateway closes the connection");
    }
}

/// An MQTT control packet of a [`RawMqttClient`]. Codes from 0x80 on are errors.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)] // The names are those of the specification.
pub enum ControlPacket {
    Connack { code: u8, session_present: bool },
    Publish { id: u16, qos: u8, is_duplicate: bool, topic: String, body: String },
    Puback { id: u16, code: u8 },
    Pubrec { id: u16, code: u8 },
    Pubrel { id: u16 },
    Pubcomp { id: u16 },
    Subscribe { id: u16, filter: String, qos: u8 },
    Suback { id: u16, code: u8 },
    Unsubscribe { id: u16, filter: String },
    Unsuback { id: u16 },
    Pingreq,
    Pingresp,
    Disconnect { code: u8 },
}

/// A connection for tests with faults: it does not panic when its gateway fails, and it neither responds
/// nor resends. The session state is the caller's. It shares no code with the gateway.
#[derive(Debug)]
pub struct RawMqttClient {
    stream: TcpStream,
    is_v5: bool,
    input: Vec<u8>,
}

fn length_prefixed(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

/// Splits a variable byte integer off, and as many bytes as it says. `None`: some are missing.
fn split_varint_prefixed(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (digits, rest) = bytes.split_at(bytes.iter().position(|byte| *byte < 0x80)? + 1);
    let length = digits.iter().rev().fold(0, |all, byte| all << 7 | usize::from(byte & 0x7f));
    rest.split_at_checked(length)
}

impl RawMqttClient {
    /// Sends a CONNECT for a persistent session, and returns without waiting for the CONNACK.
    pub fn connect(
        address: SocketAddr,
        version: Version,
        client_id: &str,
        user: &str,
        password: &str,
    ) -> Option<RawMqttClient> {
        let stream = TcpStream::connect_timeout(&address, WAIT_TIMEOUT).ok()?;
        stream.set_nodelay(true).ok()?;
        let is_v5 = version == Version::V5_0;
        // The version, flags for a user and a password, a keep alive of 60 s, and the session expiry.
        let header: &[u8] = if is_v5 {
            &[5, 0xc0, 0, 60, 5, 0x11, 0xff, 0xff, 0xff, 0xff]
        } else {
            &[4, 0xc0, 0, 60]
        };
        let payload = [client_id, user, password].map(length_prefixed).concat();
        let mut socket = RawMqttClient { stream, is_v5, input: Vec::new() };
        socket.write_packet(0x10, &[&length_prefixed("MQTT"), header, &payload]);
        Some(socket)
    }

    fn write_packet(&mut self, first_byte: u8, parts: &[&[u8]]) {
        let rest = parts.concat();
        assert!(rest.len() < 0x80, "the length of a packet takes one byte");
        // The other side may have closed: the next poll says so.
        let _ = self.stream.write_all(&[&[first_byte, rest.len() as u8], &rest[..]].concat());
    }

    /// Sends a packet. Messages have QoS 1 or 2.
    pub fn send(&mut self, packet: &ControlPacket) {
        let properties: &[u8] = if self.is_v5 { &[0] } else { &[] };
        match packet {
            ControlPacket::Publish { id, qos, is_duplicate, topic, body } => self.write_packet(
                0x30 | u8::from(*is_duplicate) << 3 | qos << 1,
                &[&length_prefixed(topic), &id.to_be_bytes(), properties, body.as_bytes()],
            ),
            ControlPacket::Puback { id, code: 0 } => self.write_packet(0x40, &[&id.to_be_bytes()]),
            ControlPacket::Pubrec { id, code: 0 } => self.write_packet(0x50, &[&id.to_be_bytes()]),
            ControlPacket::Pubrel { id } => self.write_packet(0x62, &[&id.to_be_bytes()]),
            ControlPacket::Pubcomp { id } => self.write_packet(0x70, &[&id.to_be_bytes()]),
            ControlPacket::Subscribe { id, filter, qos } => {
                self.write_packet(
                    0x82,
                    &[&id.to_be_bytes(), properties, &length_prefixed(filter), &[*qos]],
                );
            }
            ControlPacket::Unsubscribe { id, filter } => {
                self.write_packet(0xa2, &[&id.to_be_bytes(), properties, &length_prefixed(filter)]);
            }
            ControlPacket::Pingreq => self.write_packet(0xc0, &[]),
            ControlPacket::Disconnect { code: 0 } => self.write_packet(0xe0, &[]),
            other => panic!("this client sends no {other:?}"),
        }
    }

    /// The packets that have arrived, after waiting at most `timeout`. `None`: the connection has
    /// ended.
    pub fn poll(&mut self, timeout: std::time::Duration) -> Option<Vec<ControlPacket>> {
        use std::io::ErrorKind::{Interrupted, WouldBlock};
        let mut buffer = [0; 4096];
        self.stream.set_read_timeout(Some(timeout)).ok()?;
        match self.stream.read(&mut buffer) {
            Err(error) if matches!(error.kind(), WouldBlock | Interrupted) => {}
            read => self.input.extend(&buffer[..read.ok().filter(|bytes| *bytes > 0)?]),
        }
        let mut packets = Vec::new();
        while let Some((packet, rest)) = self.input.get(1..).and_then(split_varint_prefixed) {
            packets.push(self.decode(self.input[0], packet));
            self.input = rest.to_vec();
        }
        Some(packets)
    }

    fn decode(&self, first_byte: u8, packet: &[u8]) -> ControlPacket {
        let number = |bytes: &[u8]| u16::from_be_bytes([bytes[0], bytes[1]]);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let code = |at: usize| packet.get(at).copied().unwrap_or(0);
        match first_byte >> 4 {
            2 => ControlPacket::Connack { code: code(1), session_present: code(0) == 1 },
            3 => {
                let qos = first_byte >> 1 & 3;
                let is_duplicate = first_byte & 8 > 0;
                let (topic, rest) = packet[2..].split_at(number(packet).into());
                let (id, rest) = if qos > 0 { (number(rest), &rest[2..]) } else { (0, rest) };
                let body = if self.is_v5 {
                    split_varint_prefixed(rest).expect("properties").1
                } else {
                    rest
                };
                ControlPacket::Publish {
                    id,
                    qos,
                    is_duplicate,
                    topic: text(topic),
                    body: text(body),
                }
            }
            4 => ControlPacket::Puback { id: number(packet), code: code(2) },
            5 => ControlPacket::Pubrec { id: number(packet), code: code(2) },
            6 => ControlPacket::Pubrel { id: number(packet) },
            7 => ControlPacket::Pubcomp { id: number(packet) },
            9 => ControlPacket::Suback { id: number(packet), code: code(packet.len() - 1) },
            11 => ControlPacket::Unsuback { id: number(packet) },
            13 => ControlPacket::Pingresp,
            14 => ControlPacket::Disconnect { code: code(0) },
            other => panic!("a server sends no packet of type {other}"),
        }
    }
}
