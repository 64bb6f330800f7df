//! A client of RocketMQ's remoting protocol with nothing in it: frames out, frames in. It shares no
//! code with the gateway, so that a mistake cannot hide in both.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::certificates::Certificates;
use crate::server::{PATIENCE, Process};
use ringmq_tls::{BlockingStream, Session};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

/// Starts a gateway on free ports.
pub fn gateway(namesrv: &str, more: &[&str]) -> Process {
    Process::start("gateway", "ringmq-gateway", &gateway_arguments(namesrv, more))
}

/// The command line of such a gateway.
pub fn gateway_arguments(namesrv: &str, more: &[&str]) -> Vec<String> {
    let ports = ["--broker-port=0", "--grpc-port=any", "--mqtt-port=any", "--amqp-port=any"];
    let tls_ports = ["--mqtt-tls-port=any", "--amqp-tls-port=any"];
    let mut own = [&ports[..], &tls_ports, &["--namesrv", namesrv]].concat();
    if !more.iter().any(|flag| flag.starts_with("--listen")) {
        own.push("--listen=127.0.0.1:0");
    }
    own.iter().chain(more).map(|arg| (*arg).to_owned()).collect()
}

/// What came back.
#[derive(Debug, Clone, PartialEq)]
pub struct Answer {
    /// 0: it worked.
    pub code: i64,
    /// Text for people.
    pub remark: String,
    /// Named fields.
    pub fields: Map<String, Value>,
    /// The rest.
    pub body: Vec<u8>,
}

impl Answer {
    /// A field as a number.
    pub fn number(&self, field: &str) -> u64 {
        let text = self.fields.get(field).and_then(Value::as_str);
        let number = text.and_then(|text| text.parse().ok());
        number.unwrap_or_else(|| panic!("no number {field} in {self:?}"))
    }

    /// The body as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// A connection.
#[derive(Debug)]
pub struct Remoting {
    stream: BlockingStream,
    /// The same socket.
    socket: TcpStream,
    next: i64,
}

impl Remoting {
    /// Connects.
    pub fn connect(address: SocketAddr) -> Remoting {
        Remoting::begin(address, None)
    }

    /// Connects with TLS, and trusts these certificates.
    pub fn encrypted(address: SocketAddr, trusted: &Certificates) -> Remoting {
        Remoting::begin(address, Some(trusted.session(address, None)))
    }

    /// The same with the client certificate of these.
    pub fn certified(address: SocketAddr, own: &Certificates) -> Remoting {
        Remoting::begin(address, Some(own.session(address, Some(own))))
    }

    fn begin(address: SocketAddr, session: Option<Session>) -> Remoting {
        Remoting::on(TcpStream::connect(address).expect("it listens"), session, PATIENCE)
    }

    /// Connects to a server that may be offline. Each read takes at most `limit`.
    pub fn try_connect(address: SocketAddr, limit: Duration) -> Option<Remoting> {
        Some(Remoting::on(TcpStream::connect_timeout(&address, limit).ok()?, None, limit))
    }

    fn on(socket: TcpStream, session: Option<Session>, limit: Duration) -> Remoting {
        socket.set_read_timeout(Some(limit)).expect("a time-out can be set");
        let other = socket.try_clone().expect("a second handle");
        let stream = BlockingStream::new(other, session).expect("a connection");
        Remoting { stream, socket, next: 1 }
    }

    /// The address of the broker of a topic, as a name server or gateway says it.
    pub fn broker_of(&mut self, topic: &str) -> SocketAddr {
        let route = self.call(105, &[("topic", topic)], b"");
        assert_eq!(route.code, 0, "{route:?}");
        let address = route.json()["brokerDatas"][0]["brokerAddrs"]["0"].clone();
        address.as_str().and_then(|address| address.parse().ok()).expect("an address")
    }

    /// Asks a name server or gateway where the broker of a topic is, and connects there.
    pub fn of_topic(&mut self, topic: &str) -> Remoting {
        Remoting::connect(self.broker_of(topic))
    }

    /// Sends bytes as they are.
    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).and_then(|()| self.stream.flush()).expect("it reads");
    }

    /// Says that no more comes.
    pub fn end(&mut self) {
        // The other side may have closed before.
        let _ = self.socket.shutdown(Shutdown::Write);
    }

    /// Sends a request without waiting.
    pub fn send(&mut self, code: i64, fields: &[(&str, &str)], body: &[u8]) {
        let request = self.request(code, fields, body);
        self.send_raw(&request);
    }

    /// Sends a request that gets no answer.
    pub fn send_one_way(&mut self, code: i64, fields: &[(&str, &str)], body: &[u8]) {
        let fields: BTreeMap<_, _> = fields.iter().copied().collect();
        let header = json!({"code": code, "extFields": fields, "flag": 2, "language": "JAVA", "opaque": 0, "version": 479});
        self.send_raw(&Remoting::frame(&header, body));
    }

    /// Sends a request and waits for its answer. Requests of the server go to `asked`. `None`: the
    /// connection has failed, or was silent for too long.
    pub fn try_call(
        &mut self,
        code: i64,
        fields: &[(&str, &str)],
        body: &[u8],
        asked: &mut Vec<Answer>,
    ) -> Option<Answer> {
        let request = self.request(code, fields, body);
        self.stream.write_all(&request).ok()?;
        loop {
            let (header, answer) = self.read()?;
            if header["flag"].as_i64().is_some_and(|flag| flag & 1 == 1) {
                return Some(answer);
            }
            asked.push(answer);
        }
    }

    /// The frame of the next request, for [`Remoting::send_raw`].
    pub fn request(&mut self, code: i64, fields: &[(&str, &str)], body: &[u8]) -> Vec<u8> {
        let fields: BTreeMap<_, _> = fields.iter().copied().collect();
        // As in RocketMQ's clients, the numbers rise across all connections.
        static REQUESTS: AtomicI64 = AtomicI64::new(1);
        let opaque = REQUESTS.fetch_add(1, Ordering::Relaxed);
        self.next = opaque + 1;
        let header = json!({
            "code": code, "extFields": fields, "flag": 0, "language": "JAVA", "opaque": opaque,
            "serializeTypeCurrentRPC": "JSON", "version": 479,
        });
        Remoting::frame(&header, body)
    }

    fn frame(header: &Value, body: &[u8]) -> Vec<u8> {
        let header = header.to_string();
        let length = 4 + header.len() + body.len();
        let mut frame = (length as u32).to_be_bytes().to_vec();
        frame.extend((header.len() as u32).to_be_bytes());
        frame.extend(header.as_bytes());
        frame.extend(body);
        frame
    }

    /// Sends a request and waits for its answer.
    pub fn call(&mut self, code: i64, fields: &[(&str, &str)], body: &[u8]) -> Answer {
        self.send(code, fields, body);
        loop {
            let (header, answer) = self.read().expect("the connection is open");
            // Requests of the server come in between.
            if header["flag"].as_i64().is_some_and(|flag| flag & 1 == 1) {
                assert_eq!(header["opaque"], self.next - 1);
                return answer;
            }
        }
    }

    /// Waits until the server asks for this, and answers.
    pub fn answer(&mut self, code: i64, body: &[u8]) -> Answer {
        loop {
            let (header, asked) = self.read().expect("the connection is open");
            if asked.code == code {
                let answer = json!({
                    "code": 0, "flag": 1, "language": "JAVA", "opaque": header["opaque"],
                    "serializeTypeCurrentRPC": "JSON", "version": 479,
                });
                self.send_raw(&Remoting::frame(&answer, body));
                return asked;
            }
        }
    }

    /// The next frame; `None` if the connection was closed.
    pub fn read(&mut self) -> Option<(Value, Answer)> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).ok()?;
        // A name server without a gateway answers in its own protocol.
        (length[0] < 4).then_some(())?;
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut frame).ok()?;
        let header = u32::from_be_bytes(frame[..4].try_into().expect("four bytes")) as usize;
        let body = frame.split_off(4 + header);
        let header: Value = serde_json::from_slice(&frame[4..]).expect("JSON");
        let answer = Answer {
            code: header["code"].as_i64().expect("a code"),
            remark: header["remark"].as_str().unwrap_or_default().to_owned(),
            fields: header["extFields"].as_object().cloned().unwrap_or_default(),
            body,
        };
        Some((header, answer))
    }
}

impl Remoting {
    /// The code of the next frame; `None` if it is none of this protocol, or the connection ended.
    pub fn read_code(&mut self) -> Option<i64> {
        let mut first = [0];
        let peeked = self.socket.peek(&mut first).ok()?;
        if peeked == 0 || first[0] != 0 { None } else { self.read().map(|(_, answer)| answer.code) }
    }
}

/// A message as RocketMQ stores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    /// Its topic.
    pub topic: String,
    /// Number of its queue, and its offset there.
    pub place: (u32, u64),
    /// Where it is on the broker.
    pub physical: u64,
    /// How often it was consumed before.
    pub consumed: u32,
    /// Its body.
    pub body: Vec<u8>,
    /// Its properties.
    pub properties: BTreeMap<String, String>,
}

/// Takes bytes from the front.
struct Bytes<'a>(&'a [u8]);

impl Bytes<'_> {
    fn take(&mut self, count: usize) -> Vec<u8> {
        let (taken, rest) = self.0.split_at(count);
        self.0 = rest;
        taken.to_vec()
    }

    fn number(&mut self, count: usize) -> u64 {
        self.take(count).into_iter().fold(0, |number, byte| number << 8 | u64::from(byte))
    }
}

/// Reads all messages of a body.
pub fn stored(body: &[u8]) -> Vec<Stored> {
    let (mut rest, mut all) = (Bytes(body), Vec::new());
    while !rest.0.is_empty() {
        let length = rest.number(4) as usize;
        let record = rest.take(length - 4);
        let mut record = Bytes(&record);
        assert_eq!(record.number(4), 0xDAA3_20A7);
        let crc = record.number(4);
        let queue = record.number(4) as u32;
        let _flag = record.number(4);
        let (offset, physical) = (record.number(8), record.number(8));
        let flags = record.number(4);
        assert_eq!(flags & 0x31, 0, "neither compressed nor IPv6");
        // Born at, by; stored at, by.
        let _times_and_hosts = record.take(32);
        let consumed = record.number(4) as u32;
        assert_eq!(record.number(8), 0);
        let body_bytes = record.number(4) as usize;
        let body = record.take(body_bytes);
        assert_eq!(crc, u64::from(crc32fast::hash(&body) & 0x7FFF_FFFF));
        let topic_bytes = record.number(1) as usize;
        let topic = String::from_utf8(record.take(topic_bytes)).expect("text");
        let properties_bytes = record.number(2) as usize;
        let properties = String::from_utf8(record.take(properties_bytes)).expect("text");
        assert!(record.0.is_empty(), "{} bytes more than the record has", record.0.len());
        let properties = properties.split_terminator('\u{2}').map(|property| {
            let (key, value) = property.split_once('\u{1}').expect("key and value");
            (key.to_owned(), value.to_owned())
        });
        let properties = properties.collect();
        all.push(Stored { topic, place: (queue, offset), physical, consumed, body, properties });
    }
    all
}
