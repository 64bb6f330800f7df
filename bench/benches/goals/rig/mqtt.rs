//! A bare client of MQTT 5 with QoS 1, which is the same for every server. Any reason code of
//! failure is an error.

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, Bytes, BytesMut};
use std::net::{Ipv4Addr, SocketAddr};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

/// Connections per source address, since each needs its own port.
const CONNECTIONS_PER_ADDRESS: usize = 10_000;
const SESSION_EXPIRY_SECONDS: u32 = 3600;

const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
const PUBACK: u8 = 0x40;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
const DISCONNECT: u8 = 0xe0;
const QOS_1: u8 = 0x02;
/// Reason codes from this one on are failures.
const FIRST_FAILURE_CODE: u8 = 0x80;

/// Opens the TCP connection of the device with this number.
pub async fn open_device_socket(
    address: SocketAddr,
    device_number: usize,
) -> std::io::Result<TcpStream> {
    let host = 2 + device_number / CONNECTIONS_PER_ADDRESS;
    let socket = TcpSocket::new_v4()?;
    socket.bind((Ipv4Addr::new(127, 0, 0, host as u8), 0).into())?;
    let stream = socket.connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// PUBLISH packets that are built before a measurement. Each has a packet ID of its own, as far as
/// there are IDs.
#[derive(Debug, Default)]
pub struct PrebuiltPublishes {
    bytes: Vec<u8>,
    packet_end_offsets: Vec<usize>,
}

impl PrebuiltPublishes {
    pub fn push(&mut self, topic: &str, payload: &[u8], retain: bool) {
        let id = (self.packet_end_offsets.len() % usize::from(u16::MAX)) as u16 + 1;
        let parts: [&[u8]; 4] = [&encode_string(topic), &id.to_be_bytes(), &[0], payload];
        self.bytes.extend(encode_packet(PUBLISH | QOS_1 | u8::from(retain), &parts));
        self.packet_end_offsets.push(self.bytes.len());
    }
}

/// A message from the server.
#[derive(Debug)]
pub struct ReceivedPublish {
    pub topic: Bytes,
    pub payload: Bytes,
}

/// A connection that the server has accepted.
#[derive(Debug)]
pub struct BareMqttClient {
    stream: TcpStream,
    unread: BytesMut,
    pub is_session_present: bool,
    /// The server's Receive Maximum, from its CONNACK.
    pub receive_maximum: u16,
}

impl BareMqttClient {
    /// Connects with a clean session.
    pub async fn connect_clean(
        address: SocketAddr,
        client_id: &str,
    ) -> anyhow::Result<BareMqttClient> {
        let parts: [&[u8]; 3] =
            [&encode_string("MQTT"), &[5, 0x02, 0, 0, 0], &encode_string(client_id)];
        BareMqttClient::connect(
            open_device_socket(address, 0).await?,
            &encode_packet(CONNECT, &parts),
        )
        .await
    }

    /// Connects a device with a persistent session, and a will of QoS 1.
    pub async fn connect_persistent(
        address: SocketAddr,
        number: usize,
    ) -> anyhow::Result<BareMqttClient> {
        let parts: [&[u8]; 7] = [
            &encode_string("MQTT"),
            &[5, 0x0c, 0, 0, 5, 0x11],
            &SESSION_EXPIRY_SECONDS.to_be_bytes(),
            &encode_string(&format!("device-{number}")),
            &[0],
            &encode_string(&format!("devices/{number}/state")),
            &encode_string("offline"),
        ];
        BareMqttClient::connect(
            open_device_socket(address, number).await?,
            &encode_packet(CONNECT, &parts),
        )
        .await
    }

    async fn connect(mut stream: TcpStream, connect: &[u8]) -> anyhow::Result<BareMqttClient> {
        stream.write_all(connect).await?;
        let unread = BytesMut::with_capacity(512);
        let mut this =
            BareMqttClient { stream, unread, is_session_present: false, receive_maximum: 0 };
        let (kind, mut body) = this.read_packet().await?;
        ensure!(kind == CONNACK, "expected a CONNACK: {kind:#x} {body:?}");
        this.is_session_present = body.try_get_u8()? == 1;
        let code = body.try_get_u8()?;
        ensure!(code < FIRST_FAILURE_CODE, "CONNACK with reason code {code:#x}");
        this.receive_maximum = receive_maximum(take_properties(&mut body)?)?;
        Ok(this)
    }

    /// Subscribes with QoS 1.
    pub async fn subscribe(&mut self, filter: &str) -> anyhow::Result<()> {
        self.stream
            .write_all(&encode_packet(SUBSCRIBE, &[&[0, 1, 0], &encode_string(filter), &[1]]))
            .await?;
        let (kind, body) = self.read_packet().await?;
        ensure!(kind == SUBACK && body.ends_with(&[1]), "expected a SUBACK: {kind:#x} {body:?}");
        Ok(())
    }

    /// Sends the packets with at most this many in flight, and returns when all are acknowledged.
    pub async fn publish(
        &mut self,
        packets: &PrebuiltPublishes,
        in_flight: u16,
    ) -> anyhow::Result<()> {
        let max = self.receive_maximum;
        ensure!(in_flight <= max, "{in_flight} in flight exceed the Receive Maximum of {max}");
        let mut acknowledged = 0;
        let mut written = 0;
        while acknowledged < packets.packet_end_offsets.len() {
            let allowed =
                packets.packet_end_offsets.len().min(acknowledged + usize::from(in_flight));
            let end = packets.packet_end_offsets[allowed - 1];
            self.stream.write_all(&packets.bytes[written..end]).await?;
            written = end;
            self.fill().await?;
            while let Some((kind, body)) = self.pop_buffered_packet() {
                let is_stored =
                    kind == PUBACK && body.get(2).is_none_or(|code| *code < FIRST_FAILURE_CODE);
                ensure!(is_stored, "expected a PUBACK of success: {kind:#x} {body:?}");
                acknowledged += 1;
            }
        }
        Ok(())
    }

    /// Waits for a message, and acknowledges it.
    pub async fn receive(&mut self) -> anyhow::Result<ReceivedPublish> {
        let (kind, mut body) = self.read_packet().await?;
        ensure!(kind & 0xf6 == PUBLISH | QOS_1, "expected a PUBLISH of QoS 1: {kind:#x} {body:?}");
        let length = body.try_get_u16()?;
        let topic = take_bytes(&mut body, length.into())?;
        let id = take_bytes(&mut body, 2)?;
        take_properties(&mut body)?;
        self.stream.write_all(&[PUBACK, 2, id[0], id[1]]).await?;
        Ok(ReceivedPublish { topic, payload: body })
    }

    /// Disconnects without a will. Fails if the server has sent a message that was not received.
    pub async fn disconnect(mut self) -> anyhow::Result<()> {
        self.stream.write_all(&[DISCONNECT, 0]).await?;
        while self.stream.read_buf(&mut self.unread).await? > 0 {}
        ensure!(self.unread.is_empty(), "unexpected packets: {:?}", self.unread);
        Ok(())
    }

    /// The first byte and the body of the next packet.
    async fn read_packet(&mut self) -> anyhow::Result<(u8, Bytes)> {
        loop {
            match self.pop_buffered_packet() {
                Some(packet) => return Ok(packet),
                None => self.fill().await?,
            }
        }
    }

    fn pop_buffered_packet(&mut self) -> Option<(u8, Bytes)> {
        let (&kind, rest) = self.unread.split_first()?;
        let (length, length_bytes) = variable_integer(rest)?;
        if rest.len() < length_bytes + length {
            return None;
        }
        self.unread.advance(1 + length_bytes);
        Some((kind, self.unread.split_to(length).freeze()))
    }

    async fn fill(&mut self) -> std::io::Result<()> {
        self.unread.reserve(512);
        match self.stream.read_buf(&mut self.unread).await? {
            0 => Err(std::io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}

fn encode_packet(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut bytes = vec![kind];
    let body = parts.concat();
    let mut length = body.len();
    while length >= 0x80 {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }
    bytes.push(length as u8);
    [bytes, body].concat()
}

fn encode_string(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

/// Decodes a Variable Byte Integer. Returns its value and size, or `None` if it is incomplete.
fn variable_integer(bytes: &[u8]) -> Option<(usize, usize)> {
    let size = bytes.iter().position(|byte| byte & 0x80 == 0)? + 1;
    let digits = bytes[..size].iter().rev();
    Some((digits.fold(0, |value, byte| value << 7 | usize::from(byte & 0x7f)), size))
}

fn take_bytes(body: &mut Bytes, length: usize) -> anyhow::Result<Bytes> {
    ensure!(length <= body.len(), "a packet is truncated");
    Ok(body.split_to(length))
}

fn take_properties(body: &mut Bytes) -> anyhow::Result<Bytes> {
    let (length, size) = variable_integer(body).context("a packet has no properties")?;
    body.advance(size);
    take_bytes(body, length)
}

/// Finds the Receive Maximum among the properties of a CONNACK.
fn receive_maximum(mut properties: Bytes) -> anyhow::Result<u16> {
    while let Ok(id) = properties.try_get_u8() {
        let length = match id {
            0x21 => return Ok(properties.try_get_u16()?),
            0x24 | 0x25 | 0x28..=0x2a => 1,
            0x13 | 0x22 => 2,
            0x11 | 0x27 => 4,
            0x12 | 0x1a | 0x1c | 0x1f => properties.try_get_u16()?.into(),
            _ => bail!("a CONNACK has the property {id:#x}"),
        };
        take_bytes(&mut properties, length)?;
    }
    Ok(u16::MAX)
}
