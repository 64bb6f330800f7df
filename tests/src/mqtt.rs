//! A client of MQTT with nothing in it: packets out, packets in. The crate `mqtt-protocol-core` makes them,
//! which the gateway uses too; `cargo xtask interop` has clients that others wrote.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::server::PATIENCE;
use mqtt_protocol_core::mqtt::common::Cursor;
use mqtt_protocol_core::mqtt::connection::Event;
use mqtt_protocol_core::mqtt::packet::{
    GenericPacketTrait as _, Packet, Qos, SubEntry, SubOpts, v3_1_1, v5_0,
};
use mqtt_protocol_core::mqtt::{Connection, role};
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

pub use mqtt_protocol_core::mqtt::Version;
pub use mqtt_protocol_core::mqtt::packet;

/// A connection.
pub struct Mqtt {
    stream: TcpStream,
    connection: Connection<role::Client>,
    received: VecDeque<Packet>,
}

impl std::fmt::Debug for Mqtt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mqtt").field("received", &self.received).finish_non_exhaustive()
    }
}

/// A message that came.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arrived {
    /// Name of its topic.
    pub name: String,
    /// Quality of service.
    pub qos: u8,
    /// It was kept, or the client wants the flag of its publisher.
    pub retain: bool,
    /// Its body.
    pub body: Vec<u8>,
    /// User properties of version 5.
    pub properties: Vec<(String, String)>,
}

fn connected(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(PATIENCE)).expect("a time-out can be set");
    stream.set_nodelay(true).expect("an option can be set");
    stream
}

impl Mqtt {
    /// Connects without saying anything.
    pub fn open(address: SocketAddr, version: Version) -> Mqtt {
        let (stream, connection) = (connected(address), Connection::new(version));
        Mqtt { stream, connection, received: VecDeque::new() }
    }

    /// Connects with this client id.
    pub fn connect(address: SocketAddr, version: Version, client: &str) -> Mqtt {
        let mut mqtt = Mqtt::open(address, version);
        assert_eq!(mqtt.greet(client, None), 0, "{client} is not let in");
        mqtt
    }

    /// Says who it is. Returns the code of the answer; 0: it is let in.
    pub fn greet(&mut self, client: &str, user: Option<(&str, &str)>) -> u8 {
        if self.is_5() {
            let mut connect = v5_0::Connect::builder().client_id(client).expect("an id");
            if let Some((user, password)) = user {
                let named = connect.user_name(user).expect("a name");
                connect = named.password(password).expect("a password");
            }
            self.send(connect.build().expect("a packet"));
        } else {
            let mut connect = v3_1_1::Connect::builder().client_id(client).expect("an id");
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

    /// Connects anew, with the same memory of what is on its way.
    pub fn reconnect(&mut self, address: SocketAddr) {
        let events = self.connection.notify_closed();
        self.handle(events);
        self.received.clear();
        self.stream = connected(address);
    }

    /// Says who it is, and that its session lasts for ever. Returns whether the gateway has one; `None`: it is
    /// not let in.
    pub fn resume(&mut self, client: &str, is_clean: bool) -> Option<bool> {
        let forever = packet::SessionExpiryInterval::new(u32::MAX).expect("a time");
        if self.is_5() {
            let connect = v5_0::Connect::builder().client_id(client).expect("an id");
            let connect = connect.clean_start(is_clean).props(vec![forever.into()]);
            self.send(connect.build().expect("a packet"));
        } else {
            let connect = v3_1_1::Connect::builder().client_id(client).expect("an id");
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

    fn is_5(&self) -> bool {
        self.connection.get_protocol_version() == Version::V5_0
    }

    /// Sends a packet.
    pub fn send(&mut self, packet: impl Into<Packet>) {
        let events = self.connection.send(packet.into());
        self.handle(events);
    }

    /// Sends bytes as they are.
    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("it reads");
    }

    fn handle(&mut self, events: Vec<Event>) {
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
                // The message with this packet id arrived before.
                Some(Packet::V3_1_1Pubrel(ack)) => {
                    let completed = v3_1_1::Pubcomp::builder().packet_id(ack.packet_id());
                    self.send(completed.build().expect("a packet"));
                }
                Some(Packet::V5_0Pubrel(ack)) => {
                    let completed = v5_0::Pubcomp::builder().packet_id(ack.packet_id());
                    self.send(completed.build().expect("a packet"));
                }
                Some(packet) => return Some(packet),
                None => self.receive(&mut buffer)?,
            }
        }
    }

    /// Takes what comes next. `None`: the connection has ended.
    fn receive(&mut self, buffer: &mut [u8]) -> Option<()> {
        let bytes = match self.stream.read(buffer) {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                panic!("nothing came within {PATIENCE:?}")
            }
            read => read.ok().filter(|bytes| *bytes > 0)?,
        };
        let mut cursor = Cursor::new(&buffer[..bytes]);
        while (cursor.position() as usize) < bytes {
            let events = self.connection.recv(&mut cursor);
            self.handle(events);
        }
        Some(())
    }

    /// The next packet that is not a message. Messages wait.
    fn answer(&mut self) -> Option<Packet> {
        let mut messages = VecDeque::new();
        let answer = loop {
            match self.read()? {
                message @ (Packet::V3_1_1Publish(_) | Packet::V5_0Publish(_)) => {
                    messages.push_back(message);
                }
                other => break other,
            }
        };
        messages.append(&mut self.received);
        self.received = messages;
        Some(answer)
    }

    /// Sends a message, and returns without waiting.
    pub fn begin_publish(&mut self, name: &str, qos: u8, body: &[u8]) {
        self.begin(name, qos, false, body, Vec::new());
    }

    /// The same with the retain flag, and with properties for version 5.
    pub fn begin_retained(&mut self, name: &str, body: &[u8], properties: Vec<packet::Property>) {
        self.begin(name, 1, true, body, properties);
    }

    /// The same with any QoS and retain flag.
    pub fn begin(
        &mut self,
        name: &str,
        qos: u8,
        retain: bool,
        body: &[u8],
        properties: Vec<packet::Property>,
    ) {
        let id = (qos > 0).then(|| self.connection.acquire_packet_id().expect("an id is free"));
        let qos = Qos::try_from(qos).expect("0 to 2");
        if self.is_5() {
            let publish = v5_0::Publish::builder().topic_name(name).expect("a name").qos(qos);
            let publish = publish.packet_id(id).retain(retain).payload(body).props(properties);
            self.send(publish.build().expect("a packet"));
        } else {
            let publish = v3_1_1::Publish::builder().topic_name(name).expect("a name").qos(qos);
            let publish = publish.packet_id(id).retain(retain).payload(body);
            self.send(publish.build().expect("a packet"));
        }
    }

    /// Waits until a message is acknowledged. Returns the code of version 5; `None`: the connection has
    /// ended.
    pub fn acknowledged(&mut self) -> Option<u8> {
        loop {
            match self.answer()? {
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

    /// Sends a message with quality of service 1, and waits until it is stored.
    pub fn publish(&mut self, name: &str, body: &[u8]) {
        self.begin_publish(name, 1, body);
        assert_eq!(self.acknowledged(), Some(0), "{name}");
    }

    /// Sends a message that is kept for later subscribers, and waits until it is.
    pub fn retain(&mut self, name: &str, body: &[u8]) {
        self.begin_retained(name, body, Vec::new());
        assert_eq!(self.acknowledged(), Some(0), "{name}");
    }

    /// Subscribes. Returns the quality of service, or the code of the refusal.
    pub fn subscribe(&mut self, filter: &str, qos: u8) -> u8 {
        self.subscribe_as(filter, SubOpts::new().set_qos(Qos::try_from(qos).expect("0 to 2")))
    }

    /// The same with other options.
    pub fn subscribe_as(&mut self, filter: &str, options: SubOpts) -> u8 {
        self.try_subscribe(filter, options).unwrap_or_else(|other| panic!("no SUBACK, but {other}"))
    }

    /// The same if the gateway may respond otherwise. `Err`: what it did.
    pub fn try_subscribe(&mut self, filter: &str, options: SubOpts) -> Result<u8, String> {
        let entries = vec![SubEntry::new(filter, options).expect("a filter")];
        let id = self.connection.acquire_packet_id().expect("an id is free");
        if self.is_5() {
            let subscribe = v5_0::Subscribe::builder().packet_id(id).entries(entries);
            self.send(subscribe.build().expect("a packet"));
        } else {
            let subscribe = v3_1_1::Subscribe::builder().packet_id(id).entries(entries);
            self.send(subscribe.build().expect("a packet"));
        }
        match self.answer() {
            Some(Packet::V3_1_1Suback(suback)) => Ok(suback.return_codes()[0] as u8),
            Some(Packet::V5_0Suback(suback)) => Ok(suback.reason_codes()[0] as u8),
            other => Err(format!("{other:?}")),
        }
    }

    /// The next message, acknowledged; `None`: the connection has ended.
    pub fn arrived(&mut self) -> Option<Arrived> {
        let packet = self.read()?;
        let (id, arrived) = match &packet {
            Packet::V3_1_1Publish(publish) => {
                let (name, body) = (publish.topic_name().to_owned(), publish.payload());
                let (qos, body) = (publish.qos() as u8, body.as_slice().to_vec());
                let (retain, properties) = (publish.retain(), Vec::new());
                (publish.packet_id(), Arrived { name, qos, retain, body, properties })
            }
            Packet::V5_0Publish(publish) => {
                let (name, body) = (publish.topic_name().to_owned(), publish.payload());
                let (qos, body) = (publish.qos() as u8, body.as_slice().to_vec());
                let user = publish.props().iter().filter_map(|property| match property {
                    packet::Property::UserProperty(p) => Some((p.key().into(), p.val().into())),
                    _ => None,
                });
                let (retain, properties) = (publish.retain(), user.collect());
                (publish.packet_id(), Arrived { name, qos, retain, body, properties })
            }
            other => panic!("no message, but {other:?}"),
        };
        match id {
            Some(id) if arrived.qos > 1 && self.is_5() => {
                self.send(v5_0::Pubrec::builder().packet_id(id).build().expect("a packet"));
            }
            Some(id) if arrived.qos > 1 => {
                self.send(v3_1_1::Pubrec::builder().packet_id(id).build().expect("a packet"));
            }
            Some(id) if self.is_5() => {
                self.send(v5_0::Puback::builder().packet_id(id).build().expect("a packet"));
            }
            Some(id) => {
                self.send(v3_1_1::Puback::builder().packet_id(id).build().expect("a packet"));
            }
            None => {}
        }
        Some(arrived)
    }

    /// Takes leave.
    pub fn leave(mut self) {
        if self.is_5() {
            self.send(v5_0::Disconnect::builder().build().expect("a packet"));
        } else {
            self.send(v3_1_1::Disconnect::builder().build().expect("a packet"));
        }
        assert_eq!(self.read(), None, "the gateway closes the connection");
    }
}

/// A packet of a [`Socket`]. Codes from 0x80 on are errors.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)] // The names are those of the specification.
pub enum Control {
    Connack { code: u8, is_present: bool },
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
pub struct Socket {
    stream: TcpStream,
    is_5: bool,
    input: Vec<u8>,
}

fn prefixed(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

/// Splits a variable byte integer off, and as many bytes as it says. `None`: some are missing.
fn split_sized(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (digits, rest) = bytes.split_at(bytes.iter().position(|byte| *byte < 0x80)? + 1);
    let length = digits.iter().rev().fold(0, |all, byte| all << 7 | usize::from(byte & 0x7f));
    rest.split_at_checked(length)
}

impl Socket {
    /// Sends a CONNECT for a persistent session, and returns without waiting for the CONNACK.
    pub fn connect(
        address: SocketAddr,
        version: Version,
        client: &str,
        (user, password): (&str, &str),
    ) -> Option<Socket> {
        let stream = TcpStream::connect_timeout(&address, PATIENCE).ok()?;
        stream.set_nodelay(true).ok()?;
        let is_5 = version == Version::V5_0;
        // The version, flags for a user and a password, a keep alive of 60 s, and the session expiry.
        let header: &[u8] = if is_5 {
            &[5, 0xc0, 0, 60, 5, 0x11, 0xff, 0xff, 0xff, 0xff]
        } else {
            &[4, 0xc0, 0, 60]
        };
        let payload = [client, user, password].map(prefixed).concat();
        let mut socket = Socket { stream, is_5, input: Vec::new() };
        socket.write(0x10, &[&prefixed("MQTT"), header, &payload]);
        Some(socket)
    }

    fn write(&mut self, first: u8, parts: &[&[u8]]) {
        let rest = parts.concat();
        assert!(rest.len() < 0x80, "the length of a packet takes one byte");
        // The other side may have closed: the next poll says so.
        let _ = self.stream.write_all(&[&[first, rest.len() as u8], &rest[..]].concat());
    }

    /// Sends a packet. Messages have QoS 1 or 2.
    pub fn send(&mut self, packet: &Control) {
        let properties: &[u8] = if self.is_5 { &[0] } else { &[] };
        match packet {
            Control::Publish { id, qos, is_duplicate, topic, body } => self.write(
                0x30 | u8::from(*is_duplicate) << 3 | qos << 1,
                &[&prefixed(topic), &id.to_be_bytes(), properties, body.as_bytes()],
            ),
            Control::Puback { id, code: 0 } => self.write(0x40, &[&id.to_be_bytes()]),
            Control::Pubrec { id, code: 0 } => self.write(0x50, &[&id.to_be_bytes()]),
            Control::Pubrel { id } => self.write(0x62, &[&id.to_be_bytes()]),
            Control::Pubcomp { id } => self.write(0x70, &[&id.to_be_bytes()]),
            Control::Subscribe { id, filter, qos } => {
                self.write(0x82, &[&id.to_be_bytes(), properties, &prefixed(filter), &[*qos]]);
            }
            Control::Unsubscribe { id, filter } => {
                self.write(0xa2, &[&id.to_be_bytes(), properties, &prefixed(filter)]);
            }
            Control::Pingreq => self.write(0xc0, &[]),
            Control::Disconnect { code: 0 } => self.write(0xe0, &[]),
            other => panic!("this client sends no {other:?}"),
        }
    }

    /// The packets that have come, after waiting at most `limit`. `None`: the connection has ended.
    pub fn poll(&mut self, limit: std::time::Duration) -> Option<Vec<Control>> {
        use std::io::ErrorKind::{Interrupted, WouldBlock};
        let mut buffer = [0; 4096];
        self.stream.set_read_timeout(Some(limit)).ok()?;
        match self.stream.read(&mut buffer) {
            Err(error) if matches!(error.kind(), WouldBlock | Interrupted) => {}
            read => self.input.extend(&buffer[..read.ok().filter(|bytes| *bytes > 0)?]),
        }
        let mut packets = Vec::new();
        while let Some((packet, rest)) = self.input.get(1..).and_then(split_sized) {
            packets.push(self.decode(self.input[0], packet));
            self.input = rest.to_vec();
        }
        Some(packets)
    }

    fn decode(&self, first: u8, packet: &[u8]) -> Control {
        let number = |bytes: &[u8]| u16::from_be_bytes([bytes[0], bytes[1]]);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let code = |at: usize| packet.get(at).copied().unwrap_or(0);
        match first >> 4 {
            2 => Control::Connack { code: code(1), is_present: code(0) == 1 },
            3 => {
                let (qos, is_duplicate) = (first >> 1 & 3, first & 8 > 0);
                let (topic, rest) = packet[2..].split_at(number(packet).into());
                let (id, rest) = if qos > 0 { (number(rest), &rest[2..]) } else { (0, rest) };
                let body = if self.is_5 { split_sized(rest).expect("properties").1 } else { rest };
                Control::Publish { id, qos, is_duplicate, topic: text(topic), body: text(body) }
            }
            4 => Control::Puback { id: number(packet), code: code(2) },
            5 => Control::Pubrec { id: number(packet), code: code(2) },
            6 => Control::Pubrel { id: number(packet) },
            7 => Control::Pubcomp { id: number(packet) },
            9 => Control::Suback { id: number(packet), code: code(packet.len() - 1) },
            11 => Control::Unsuback { id: number(packet) },
            13 => Control::Pingresp,
            14 => Control::Disconnect { code: code(0) },
            other => panic!("a server sends no packet of type {other}"),
        }
    }
}
