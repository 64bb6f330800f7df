//! A minimal client of RocketMQ's remoting protocol that sends and receives single frames. It
//! shares no code with the gateway, so that a mistake cannot hide in both.

use ringmq_test_kit::WAIT_TIMEOUT;
use ringmq_test_kit::certificates::TestCertificates;
use ringmq_tls::{BlockingStream, TlsSession};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

/// A received remoting frame: a response, or a request of the server.
#[derive(Debug, Clone, PartialEq)]
pub struct RemotingFrame {
    /// The request or response code; 0 is success.
    pub code: i64,
    /// Human-readable text.
    pub remark: String,
    /// The header's `extFields`.
    pub fields: Map<String, Value>,
    /// The bytes after the header.
    pub body: Vec<u8>,
}

impl RemotingFrame {
    /// A field as a number.
    pub fn numeric_field(&self, field: &str) -> u64 {
        let text = self.fields.get(field).and_then(Value::as_str);
        let number = text.and_then(|text| text.parse().ok());
        number.unwrap_or_else(|| panic!("no number {field} in {self:?}"))
    }

    /// The body as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// A blocking connection that speaks RocketMQ's remoting protocol.
#[derive(Debug)]
pub struct RemotingTestClient {
    stream: BlockingStream,
    /// A second handle of the socket below `stream`.
    socket: TcpStream,
    next_opaque: i64,
}

impl RemotingTestClient {
    /// Connects without TLS.
    pub fn connect(address: SocketAddr) -> RemotingTestClient {
        RemotingTestClient::connect_with(address, None)
    }

    /// Connects with TLS, and trusts these certificates.
    pub fn connect_tls(address: SocketAddr, trusted: &TestCertificates) -> RemotingTestClient {
        RemotingTestClient::connect_with(address, Some(trusted.session(address, None)))
    }

    /// Connects with TLS, and presents the client certificate of `own`.
    pub fn connect_mtls(address: SocketAddr, own: &TestCertificates) -> RemotingTestClient {
        RemotingTestClient::connect_with(address, Some(own.session(address, Some(own))))
    }

    fn connect_with(address: SocketAddr, session: Option<TlsSession>) -> RemotingTestClient {
        RemotingTestClient::from_socket(
            TcpStream::connect(address).expect("it listens"),
            session,
            WAIT_TIMEOUT,
        )
    }

    /// Connects to a server that may be offline. Each read takes at most `timeout`.
    pub fn try_connect(address: SocketAddr, timeout: Duration) -> Option<RemotingTestClient> {
        Some(RemotingTestClient::from_socket(
            TcpStream::connect_timeout(&address, timeout).ok()?,
            None,
            timeout,
        ))
    }

    fn from_socket(
        socket: TcpStream,
        session: Option<TlsSession>,
        timeout: Duration,
    ) -> RemotingTestClient {
        socket.set_read_timeout(Some(timeout)).expect("a time-out can be set");
        let other = socket.try_clone().expect("a second handle");
        let stream = BlockingStream::new(other, session).expect("a connection");
        RemotingTestClient { stream, socket, next_opaque: 1 }
    }

    /// Queries the route of a topic, and returns the address of its first broker.
    pub fn broker_address(&mut self, topic: &str) -> SocketAddr {
        let route = self.call(105, &[("topic", topic)], b"");
        assert_eq!(route.code, 0, "{route:?}");
        let address = route.json()["brokerDatas"][0]["brokerAddrs"]["0"].clone();
        address.as_str().and_then(|address| address.parse().ok()).expect("an address")
    }

    /// Queries the route of a topic, and connects to its first broker.
    pub fn connect_to_broker(&mut self, topic: &str) -> RemotingTestClient {
        RemotingTestClient::connect(self.broker_address(topic))
    }

    /// Sends bytes as they are.
    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).and_then(|()| self.stream.flush()).expect("it reads");
    }

    /// Shuts down the sending half of the socket.
    pub fn shutdown_write(&mut self) {
        // The other side may have closed before.
        let _ = self.socket.shutdown(Shutdown::Write);
    }

    /// Sends a request without waiting.
    pub fn send(&mut self, code: i64, fields: &[(&str, &str)], body: &[u8]) {
        let request = self.encode_request(code, fields, body);
        self.send_raw(&request);
    }

    /// Sends a request that gets no response.
    pub fn send_one_way(&mut self, code: i64, fields: &[(&str, &str)], body: &[u8]) {
        let fields: BTreeMap<_, _> = fields.iter().copied().collect();
        let header = json!({"code": code, "extFields": fields, "flag": 2, "language": "JAVA", "opaque": 0, "version": 479});
        self.send_raw(&RemotingTestClient::encode_frame(&header, body));
    }

    /// Sends a request and waits for its response. Requests of the server go to `server_requests`.
    /// `None`: the connection has failed, or was silent for too long.
    pub fn try_call(
        &mut self,
        code: i64,
        fields: &[(&str, &str)],
        body: &[u8],
        server_requests: &mut Vec<RemotingFrame>,
    ) -> Option<RemotingFrame> {
        let request = self.encode_request(code, fields, body);
        self.stream.write_all(&request).ok()?;
        loop {
            let (header, frame) = self.read()?;
            if header["flag"].as_i64().is_some_and(|flag| flag & 1 == 1) {
                return Some(frame);
            }
            server_requests.push(frame);
        }
    }

    /// The frame of the next request, for [`RemotingTestClient::send_raw`].
    pub fn encode_request(&mut self, code: i64, fields: &[(&str, &str)], body: &[u8]) -> Vec<u8> {
        let fields: BTreeMap<_, _> = fields.iter().copied().collect();
        // As in RocketMQ's clients, `opaque` increases across all connections.
        static REQUESTS: AtomicI64 = AtomicI64::new(1);
        let opaque = REQUESTS.fetch_add(1, Ordering::Relaxed);
        self.next_opaque = opaque + 1;
        let header = json!({
            "code": code, "extFields": fields, "flag": 0, "language": "JAVA", "opaque": opaque,
            "serializeTypeCurrentRPC": "JSON", "version": 479,
        });
        RemotingTestClient::encode_frame(&header, body)
    }

    fn encode_frame(header: &Value, body: &[u8]) -> Vec<u8> {
        let header = header.to_string();
        let length = 4 + header.len() + body.len();
        let mut frame = (length as u32).to_be_bytes().to_vec();
        frame.extend((header.len() as u32).to_be_bytes());
        frame.extend(header.as_bytes());
        frame.extend(body);
        frame
    }

    /// Sends a request and waits for its response.
    pub fn call(&mut self, code: i64, fields: &[(&str, &str)], body: &[u8]) -> RemotingFrame {
        self.send(code, fields, body);
        loop {
            let (header, frame) = self.read().expect("the connection is open");
            // Requests of the server come in between.
            if header["flag"].as_i64().is_some_and(|flag| flag & 1 == 1) {
                assert_eq!(header["opaque"], self.next_opaque - 1);
                return frame;
            }
        }
    }

    /// Waits for a request of the server with this code, responds with `body`, and returns the
    /// request.
    pub fn serve_request(&mut self, code: i64, body: &[u8]) -> RemotingFrame {
        loop {
            let (header, request) = self.read().expect("the connection is open");
            if request.code == code {
                let response = json!({
                    "code": 0, "flag": 1, "language": "JAVA", "opaque": header["opaque"],
                    "serializeTypeCurrentRPC": "JSON", "version": 479,
                });
                self.send_raw(&RemotingTestClient::encode_frame(&response, body));
                return request;
            }
        }
    }

    /// The next frame; `None` if the connection was closed.
    pub fn read(&mut self) -> Option<(Value, RemotingFrame)> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).ok()?;
        // A name server without a gateway responds in its own protocol.
        (length[0] < 4).then_some(())?;
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut frame).ok()?;
        let header = u32::from_be_bytes(frame[..4].try_into().expect("four bytes")) as usize;
        let body = frame.split_off(4 + header);
        let header: Value = serde_json::from_slice(&frame[4..]).expect("JSON");
        let decoded = RemotingFrame {
            code: header["code"].as_i64().expect("a code"),
            remark: header["remark"].as_str().unwrap_or_default().to_owned(),
            fields: header["extFields"].as_object().cloned().unwrap_or_default(),
            body,
        };
        Some((header, decoded))
    }
}

impl RemotingTestClient {
    /// The code of the next frame; `None` if it is none of this protocol, or the connection ended.
    pub fn read_code(&mut self) -> Option<i64> {
        let mut first = [0];
        let peeked = self.socket.peek(&mut first).ok()?;
        if peeked == 0 || first[0] != 0 { None } else { self.read().map(|(_, frame)| frame.code) }
    }
}

/// A message as RocketMQ stores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredMessageExt {
    /// Its topic.
    pub topic: String,
    /// Number of its queue, and its offset there.
    pub queue_and_offset: (u32, u64),
    /// Its commit log offset.
    pub physical_offset: u64,
    /// How often it was consumed before.
    pub reconsume_times: u32,
    /// Its body.
    pub body: Vec<u8>,
    /// Its properties.
    pub properties: BTreeMap<String, String>,
}

/// Reads bytes and big-endian numbers from the front of a slice.
struct ByteCursor<'a>(&'a [u8]);

impl ByteCursor<'_> {
    fn take(&mut self, count: usize) -> Vec<u8> {
        let (taken, rest) = self.0.split_at(count);
        self.0 = rest;
        taken.to_vec()
    }

    fn read_number(&mut self, count: usize) -> u64 {
        self.take(count).into_iter().fold(0, |number, byte| number << 8 | u64::from(byte))
    }
}

/// Decodes all stored messages in the body of a frame.
pub fn decode_messages(body: &[u8]) -> Vec<StoredMessageExt> {
    let mut rest = ByteCursor(body);
    let mut all = Vec::new();
    while !rest.0.is_empty() {
        let length = rest.read_number(4) as usize;
        let record = rest.take(length - 4);
        let mut record = ByteCursor(&record);
        assert_eq!(record.read_number(4), 0xDAA3_20A7);
        let crc = record.read_number(4);
        let queue = record.read_number(4) as u32;
        let _flag = record.read_number(4);
        let offset = record.read_number(8);
        let physical = record.read_number(8);
        let flags = record.read_number(4);
        assert_eq!(flags & 0x31, 0, "neither compressed nor IPv6");
        // Born timestamp and host; store timestamp and host.
        let _times_and_hosts = record.take(32);
        let consumed = record.read_number(4) as u32;
        assert_eq!(record.read_number(8), 0);
        let body_bytes = record.read_number(4) as usize;
        let body = record.take(body_bytes);
        assert_eq!(crc, u64::from(crc32fast::hash(&body) & 0x7FFF_FFFF));
        let topic_bytes = record.read_number(1) as usize;
        let topic = String::from_utf8(record.take(topic_bytes)).expect("text");
        let properties_bytes = record.read_number(2) as usize;
        let properties = String::from_utf8(record.take(properties_bytes)).expect("text");
        assert!(record.0.is_empty(), "{} bytes more than the record has", record.0.len());
        let properties = properties.split_terminator('\u{2}').map(|property| {
            let (key, value) = property.split_once('\u{1}').expect("key and value");
            (key.to_owned(), value.to_owned())
        });
        let properties = properties.collect();
        all.push(StoredMessageExt {
            topic,
            queue_and_offset: (queue, offset),
            physical_offset: physical,
            reconsume_times: consumed,
            body,
            properties,
        });
    }
    all
}
