//! A client of AMQP 1.0 with nothing in it: frames out, frames in. It shares no code with the gateway, so that a
//! mistake cannot hide in both.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::server::PATIENCE;
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

/// A value.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// Nothing.
    Null,
    /// True or false.
    Bool(bool),
    /// A byte that is sent. One that is received is a `Uint`.
    Ubyte(u8),
    /// A number of 32 bits without a sign.
    Uint(u32),
    /// Any other whole number.
    Long(i64),
    /// A UUID.
    Uuid([u8; 16]),
    /// A text.
    Text(String),
    /// A name.
    Symbol(String),
    /// An array of names. It is only sent.
    Symbols(&'static [&'static str]),
    /// Bytes.
    Bytes(Vec<u8>),
    /// Values.
    List(Vec<Value>),
    /// Names and values, one after the other.
    Map(Vec<Value>),
    /// A value of this kind.
    Of(u64, Box<Value>),
}

use Value::{Bool, Bytes, List, Long, Map, Null, Of, Symbol, Text, Uint, Uuid};

/// A text.
pub fn text(text: &str) -> Value {
    Text(text.to_owned())
}

/// A name.
pub fn symbol(text: &str) -> Value {
    Symbol(text.to_owned())
}

/// A list of this kind.
pub fn list(kind: u64, fields: &[Value]) -> Value {
    Of(kind, Box::new(List(fields.to_vec())))
}

impl Value {
    fn put(&self, out: &mut Vec<u8>) {
        let sized = |out: &mut Vec<u8>, code: u8, bytes: &[u8]| {
            out.push(code);
            out.extend((bytes.len() as u32).to_be_bytes());
            out.extend(bytes);
        };
        let many = |out: &mut Vec<u8>, code: u8, values: &[Value]| {
            let mut inside = (values.len() as u32).to_be_bytes().to_vec();
            values.iter().for_each(|value| value.put(&mut inside));
            sized(out, code, &inside);
        };
        match self {
            Null => out.push(0x40),
            Bool(value) => out.extend([0x56, u8::from(*value)]),
            Value::Ubyte(value) => out.extend([0x50, *value]),
            Uint(value) => {
                out.push(0x70);
                out.extend(value.to_be_bytes());
            }
            Long(value) => {
                out.push(0x81);
                out.extend(value.to_be_bytes());
            }
            Uuid(bytes) => {
                out.push(0x98);
                out.extend(bytes);
            }
            Text(text) => sized(out, 0xb1, text.as_bytes()),
            Symbol(text) => sized(out, 0xb3, text.as_bytes()),
            Value::Symbols(names) => {
                let mut inside = [&(names.len() as u32).to_be_bytes()[..], &[0xa3]].concat();
                for name in *names {
                    inside.push(name.len() as u8);
                    inside.extend(name.as_bytes());
                }
                sized(out, 0xf0, &inside);
            }
            Bytes(bytes) => sized(out, 0xb0, bytes),
            List(values) => many(out, 0xd0, values),
            Map(values) => many(out, 0xd1, values),
            Of(kind, value) => {
                out.extend([0, 0x80]);
                out.extend(kind.to_be_bytes());
                value.put(out);
            }
        }
    }

    fn take(input: &mut &[u8]) -> Value {
        fn split<'a>(input: &mut &'a [u8], length: usize) -> &'a [u8] {
            let (first, rest) = input.split_at(length);
            *input = rest;
            first
        }
        fn number(input: &mut &[u8], length: usize) -> u64 {
            split(input, length).iter().fold(0, |all, byte| all << 8 | u64::from(*byte))
        }
        let code = number(input, 1) as u8;
        let width = if code & 0x10 == 0 { 1 } else { 4 };
        match code {
            0 => {
                let kind = match Value::take(input) {
                    Uint(kind) => kind.into(),
                    Long(kind) => kind as u64,
                    _ => panic!("a kind is a number"),
                };
                Of(kind, Box::new(Value::take(input)))
            }
            0x40 => Null,
            0x41 | 0x42 => Bool(code == 0x41),
            0x43 | 0x44 => Uint(0),
            0x45 => List(Vec::new()),
            0x50 | 0x52 | 0x53 => Uint(number(input, 1) as u32),
            0x60 => Uint(number(input, 2) as u32),
            0x70 => Uint(number(input, 4) as u32),
            0x51 => Long(number(input, 1) as i8 as i64),
            0x54 | 0x55 => Long(number(input, 1) as i8 as i64),
            0x71 => Long(number(input, 4) as i32 as i64),
            0x80 | 0x81 | 0x83 => Long(number(input, 8) as i64),
            0x98 => Uuid(split(input, 16).try_into().expect("they are 16")),
            0xa0..=0xbf => {
                let length = number(input, width) as usize;
                let bytes = split(input, length).to_vec();
                let text = || String::from_utf8(bytes.clone()).expect("texts are UTF-8");
                match code & 0x0f {
                    0 => Bytes(bytes),
                    1 => Text(text()),
                    _ => Symbol(text()),
                }
            }
            0xc0..=0xdf => {
                let length = number(input, width) as usize;
                let mut inside = split(input, length);
                let count = number(&mut inside, width);
                let values = (0..count).map(|_| Value::take(&mut inside)).collect();
                if code & 0x0f == 0 { List(values) } else { Map(values) }
            }
            0xe0..=0xff => {
                // What an array has in it does not matter here.
                let length = number(input, width) as usize;
                split(input, length);
                Null
            }
            code => panic!("a value of kind {code:#x}"),
        }
    }

    /// A field of a list; [`Value::Null`] if it is missing.
    pub fn field(&self, at: usize) -> &Value {
        match self {
            Of(_, inside) => inside.field(at),
            List(values) => values.get(at).unwrap_or(&Null),
            _ => &Null,
        }
    }

    /// The value for a name in a map.
    pub fn named(&self, name: &str) -> Option<&Value> {
        let Map(values) = self else { return None };
        let is_it = |key: &Value| matches!(key, Text(key) | Symbol(key) if key == name);
        values.chunks(2).find(|pair| is_it(&pair[0])).map(|pair| &pair[1])
    }
}

/// A message for the client.
#[derive(Debug, Clone)]
pub struct Received {
    /// Its number.
    pub delivery: u32,
    /// How often it was delivered before.
    pub attempts: u32,
    /// The properties section: message-id, user-id and so on.
    pub fields: Value,
    /// Properties of the application.
    pub properties: Value,
    /// The body.
    pub body: Value,
}

/// What becomes of a message.
pub const ACCEPTED: u64 = 0x24;
/// See [`ACCEPTED`].
pub const REJECTED: u64 = 0x25;
/// See [`ACCEPTED`].
pub const RELEASED: u64 = 0x26;

/// A connection with one session.
#[derive(Debug)]
pub struct Amqp {
    stream: TcpStream,
    handles: u32,
    deliveries: u32,
    /// Messages that came while it waited for something else.
    early: VecDeque<Frame>,
    /// It has a user, who may lose its access.
    may_close: bool,
}

/// What a frame is, its fields, and what follows them.
type Frame = (u64, Value, Vec<u8>);

impl Amqp {
    /// Connects with this client id.
    pub fn connect(address: SocketAddr, container: &str) -> Amqp {
        Amqp::greet(address, b"AMQP\0\x01\0\0").open(container)
    }

    /// The same as a user. `None`: it is not let in.
    pub fn login(address: SocketAddr, user: &str, password: &str) -> Option<Amqp> {
        let (mut amqp, code) = Amqp::authenticate(address, user, password);
        (code == Uint(0)).then_some(())?;
        amqp.stream.write_all(b"AMQP\0\x01\0\0").expect("the gateway reads");
        amqp.stream.read_exact(&mut [0; 8]).expect("the gateway answers");
        Some(Amqp { may_close: true, ..amqp.open(user) })
    }

    /// Waits for a message. Returns false if the gateway closes the connection instead.
    pub fn gets_message(&mut self) -> bool {
        self.early.pop_front().is_some()
            || loop {
                match self.next().expect("a message, or a reason").0 {
                    0x14 => break true,
                    0x18 => break false,
                    _ => {}
                }
            }
    }

    fn open(self, container: &str) -> Amqp {
        let mut amqp = self;
        amqp.say(list(0x10, &[text(container)]), &[]);
        amqp.say(list(0x11, &[Null, Uint(0), Uint(5_000), Uint(5_000)]), &[]);
        amqp.hear(0x10);
        amqp.hear(0x11);
        amqp
    }

    /// Sends a name and a password. Returns the code of the outcome.
    pub fn sasl(address: SocketAddr, user: &str, password: &str) -> Value {
        Amqp::authenticate(address, user, password).1
    }

    fn authenticate(address: SocketAddr, user: &str, password: &str) -> (Amqp, Value) {
        let mut amqp = Amqp::greet(address, b"AMQP\x03\x01\0\0");
        let response = Bytes(format!("\0{user}\0{password}").into());
        amqp.say_as(1, list(0x41, &[symbol("PLAIN"), response]), &[]);
        let code = amqp.hear(0x44).0.field(0).clone();
        (amqp, code)
    }

    fn greet(address: SocketAddr, header: &[u8; 8]) -> Amqp {
        let mut stream = TcpStream::connect(address).expect("the gateway listens");
        stream.set_read_timeout(Some(PATIENCE)).expect("a time above 0");
        stream.write_all(header).expect("the gateway reads");
        stream.read_exact(&mut [0; 8]).expect("the gateway answers");
        Amqp { stream, handles: 0, deliveries: 0, early: VecDeque::new(), may_close: false }
    }

    fn say(&mut self, what: Value, payload: &[u8]) {
        self.say_as(0, what, payload);
    }

    fn say_as(&mut self, frame_type: u8, what: Value, payload: &[u8]) {
        let mut frame = vec![0, 0, 0, 0, 2, frame_type, 0, 0];
        what.put(&mut frame);
        frame.extend(payload);
        let length = (frame.len() as u32).to_be_bytes();
        frame[..4].copy_from_slice(&length);
        // A gateway that was killed is noticed when it does not answer.
        let _ = self.stream.write_all(&frame);
    }

    /// The next frame, with what follows its first value. `None`: the connection has ended.
    fn next(&mut self) -> Option<Frame> {
        loop {
            let mut header = [0; 8];
            self.stream.read_exact(&mut header).ok()?;
            let length = u32::from_be_bytes([header[0], header[1], header[2], header[3]]) as usize;
            let mut body = vec![0; length - 8];
            self.stream.read_exact(&mut body).ok()?;
            if body.is_empty() {
                continue;
            }
            let mut rest = &body[..];
            let Of(kind, fields) = Value::take(&mut rest) else { panic!("a frame has a kind") };
            return Some((kind, *fields, rest.to_vec()));
        }
    }

    /// The next frame of this kind. Leaves out others.
    fn hear(&mut self, kind: u64) -> (Value, Vec<u8>) {
        self.try_hear(kind).expect("the connection stays")
    }

    fn try_hear(&mut self, wanted: u64) -> Option<(Value, Vec<u8>)> {
        loop {
            let (kind, fields, rest) = self.next()?;
            assert!(
                kind != 0x18 || wanted == 0x18 || self.may_close,
                "the gateway closed: {fields:?}"
            );
            if kind == wanted {
                return Some((fields, rest));
            }
            if kind == 0x14 {
                self.early.push_back((kind, fields, rest));
            }
        }
    }

    /// Opens a link. Returns its handle, or the error.
    fn attach(&mut self, is_receiver: bool, source: Value, target: Value) -> Result<u32, Value> {
        self.link(is_receiver, source, target).map(|(handle, _)| handle)
    }

    /// A consumer of a queue that the gateway makes for it. Returns the address.
    pub fn dynamic(&mut self, credit: u32) -> String {
        let source = list(0x28, &[Null, Null, Null, Null, Bool(true)]);
        let (handle, attached) = self.link(true, source, list(0x29, &[])).expect("a queue is made");
        self.flow(handle, 0, credit, false);
        let Text(address) = attached.field(5).field(0) else { panic!("no address: {attached:?}") };
        address.clone()
    }

    /// As `attach`, with the gateway's answer.
    fn link(
        &mut self,
        is_receiver: bool,
        source: Value,
        target: Value,
    ) -> Result<(u32, Value), Value> {
        let handle = self.handles;
        self.handles += 1;
        let name = text(&format!("link-{handle}"));
        let ends = [source, target];
        let fields = [&[name, Uint(handle), Bool(is_receiver), Null, Null], &ends[..]].concat();
        self.say(list(0x12, &fields), &[]);
        let (attached, _) = self.hear(0x12);
        if attached.field(if is_receiver { 5 } else { 6 }) == &Null {
            let (detached, _) = self.hear(0x16);
            return Err(detached.field(2).field(1).clone());
        }
        Ok((handle, attached))
    }

    /// A producer for a queue or topic.
    pub fn producer(&mut self, address: &str) -> u32 {
        self.try_producer(Some(address)).expect("the topic exists")
    }

    /// The same, or the error. Without an address, each message names its own.
    pub fn try_producer(&mut self, address: Option<&str>) -> Result<u32, Value> {
        self.attach(false, list(0x28, &[]), list(0x29, &[address.map_or(Null, text)]))
    }

    /// A consumer of a queue that takes this many messages.
    pub fn consumer(&mut self, address: &str, credit: u32) -> u32 {
        self.filtered(address, credit, Null).expect("the queue exists")
    }

    /// The same with a map of filters. Returns the error if it is refused.
    pub fn filtered(&mut self, address: &str, credit: u32, filters: Value) -> Result<u32, Value> {
        let source = list(0x28, &[text(address), Null, Null, Null, Null, Null, Null, filters]);
        let handle = self.attach(true, source, list(0x29, &[]))?;
        self.flow(handle, 0, credit, false);
        Ok(handle)
    }

    /// A queue browser without credit.
    pub fn browser(&mut self, address: &str, filters: Value) -> u32 {
        let source =
            list(0x28, &[text(address), Null, Null, Null, Null, Null, symbol("copy"), filters]);
        self.attach(true, source, list(0x29, &[])).expect("the queue exists")
    }

    /// A consumer of the shared durable subscription `link-HANDLE`, without credit.
    pub fn subscribe(&mut self, topic: &str, selector: &str) -> Result<u32, Value> {
        let selector = Of(0x468c_0000_0004, Box::new(text(selector)));
        let mut source = vec![Null; 11];
        source[0] = text(topic);
        source[2] = symbol("never");
        source[7] = Map(vec![symbol("jms-selector"), selector]);
        source[10] = Value::Symbols(&["topic", "shared"]);
        self.attach(true, list(0x28, &source), list(0x29, &[]))
    }

    /// The first step of deleting that subscription.
    pub fn begin_unsubscribe(&mut self) -> Result<u32, Value> {
        self.attach(true, Null, list(0x29, &[]))
    }

    /// Takes more messages. `count`: those that came so far. With `drain`, it wants to know if there are none.
    pub fn flow(&mut self, handle: u32, count: u32, credit: u32, drain: bool) {
        let session = [0, 5_000, 0, 5_000].map(Uint);
        let link = [handle, count, credit, 0].map(Uint);
        self.say(list(0x13, &[&session[..], &link, &[Bool(drain)]].concat()), &[]);
    }

    /// Sends a text. In a transaction, if one is named. Returns what became of it; `None`: the gateway was
    /// killed.
    pub fn send(
        &mut self,
        handle: u32,
        body: &str,
        properties: &[(&str, Value)],
        transaction: Option<&[u8]>,
    ) -> Option<Value> {
        let mut payload = Vec::new();
        list(0x70, &[Bool(true)]).put(&mut payload);
        let pairs = properties.iter().flat_map(|(name, value)| [text(name), value.clone()]);
        Of(0x74, Box::new(Map(pairs.collect()))).put(&mut payload);
        Of(0x77, Box::new(text(body))).put(&mut payload);
        self.transfer(handle, &payload, transaction)
    }

    /// Sends a text with a `JMSXGroupID`.
    pub fn send_in_group(&mut self, handle: u32, body: &str, group: &str) -> Option<Value> {
        let mut fields = vec![Null; 10];
        fields.push(text(group));
        self.send_with(handle, body, &[list(0x73, &fields)], None)
    }

    /// Sends a text after these sections.
    pub fn send_with(
        &mut self,
        handle: u32,
        body: &str,
        sections: &[Value],
        transaction: Option<&[u8]>,
    ) -> Option<Value> {
        let mut payload = Vec::new();
        sections.iter().for_each(|section| section.put(&mut payload));
        Of(0x77, Box::new(text(body))).put(&mut payload);
        self.transfer(handle, &payload, transaction)
    }

    fn transfer(
        &mut self,
        handle: u32,
        payload: &[u8],
        transaction: Option<&[u8]>,
    ) -> Option<Value> {
        let number = self.deliveries;
        self.deliveries += 1;
        let state = transaction.map_or(Null, |id| list(0x34, &[Bytes(id.to_vec())]));
        let tag = Bytes(number.to_be_bytes().to_vec());
        let fields =
            [Uint(handle), Uint(number), tag, Uint(0), Bool(false), Bool(false), Null, state];
        self.say(list(0x14, &fields), payload);
        let (disposition, _) = self.try_hear(0x15)?;
        assert_eq!(disposition.field(1), &Uint(number));
        Some(disposition.field(4).clone())
    }

    /// The next message. `None`: there are no more, and the client wanted to know it.
    pub fn receive(&mut self) -> Option<Received> {
        let (kind, fields, mut payload) = loop {
            let early = self.early.pop_front();
            let frame = early.or_else(|| self.next()).expect("a message comes");
            if matches!(frame.0, 0x13 | 0x14) {
                break frame;
            }
        };
        if kind == 0x13 {
            return None;
        }
        let Uint(delivery) = fields.field(1) else { panic!("a message has a number") };
        let delivery = *delivery;
        let mut more = fields.field(5) == &Bool(true);
        while more {
            let (fields, part) = self.hear(0x14);
            payload.extend(part);
            more = fields.field(5) == &Bool(true);
        }
        let (mut rest, mut received) = (&payload[..], None);
        let (mut attempts, mut fields, mut properties) = (0, Null, Map(Vec::new()));
        while !rest.is_empty() {
            match Value::take(&mut rest) {
                Of(0x70, header) => {
                    if let Uint(count) = header.field(4) {
                        attempts = *count;
                    }
                }
                Of(0x73, all) => fields = *all,
                Of(0x74, all) => properties = *all,
                Of(0x75 | 0x77, body) => received = Some(*body),
                _ => {}
            }
        }
        let body = received.expect("a message has a body");
        Some(Received { delivery, attempts, fields, properties, body })
    }

    /// Says what became of a message. In a transaction, if one is named.
    pub fn settle(&mut self, delivery: u32, state: u64, transaction: Option<&[u8]>) {
        let state = list(state, &[]);
        let state = match transaction {
            Some(id) => list(0x34, &[Bytes(id.to_vec()), state]),
            None => state,
        };
        let fields = [Bool(true), Uint(delivery), Uint(delivery), Bool(true), state];
        self.say(list(0x15, &fields), &[]);
    }

    /// Says that a message is `undeliverable-here`, with or without `delivery-failed`.
    pub fn decline(&mut self, delivery: u32, has_failed: bool) {
        let state = list(0x27, &[Bool(has_failed), Bool(true)]);
        self.say(list(0x15, &[Bool(true), Uint(delivery), Uint(delivery), Bool(true), state]), &[]);
    }

    /// A link for transactions.
    pub fn coordinator(&mut self) -> u32 {
        let target = list(0x30, &[]);
        self.attach(false, list(0x28, &[]), target).expect("there are transactions")
    }

    /// Begins a transaction.
    pub fn declare(&mut self, coordinator: u32) -> Vec<u8> {
        let mut payload = Vec::new();
        Of(0x77, Box::new(list(0x31, &[]))).put(&mut payload);
        let declared = self.transfer(coordinator, &payload, None).expect("the gateway is there");
        match declared.field(0) {
            Bytes(id) => id.clone(),
            other => panic!("no transaction: {other:?}"),
        }
    }

    /// Ends a transaction. Returns whether that worked; `None`: the gateway was killed.
    pub fn discharge(&mut self, coordinator: u32, id: &[u8], fails: bool) -> Option<bool> {
        let mut payload = Vec::new();
        let discharge = list(0x32, &[Bytes(id.to_vec()), Bool(fails)]);
        Of(0x77, Box::new(discharge)).put(&mut payload);
        let ended = self.transfer(coordinator, &payload, None)?;
        Some(matches!(ended, Of(ACCEPTED, _)))
    }

    /// Closes the connection. Others can have its messages then.
    pub fn close(mut self) {
        self.say(list(0x18, &[]), &[]);
        self.hear(0x18);
    }
}

/// What [`Amqp::poll`] has found.
#[derive(Debug)]
pub enum Event {
    /// Nothing that concerns a message.
    Nothing,
    /// The outcome of these deliveries of the client, and whether it is *accepted*.
    Settled(std::ops::RangeInclusive<u32>, bool),
    /// A message for the client.
    Message(Received),
}

/// For tests with faults: nothing here panics when the gateway fails. `None`: the connection has ended, or
/// the gateway has refused or was silent.
impl Amqp {
    /// Connects as a user, and opens link 0 to a queue. Each step waits at most `limit`.
    pub fn try_link(
        address: SocketAddr,
        (container, user, password): (&str, &str, &str),
        (queue, is_receiver): (&str, bool),
        limit: std::time::Duration,
    ) -> Option<Amqp> {
        let stream = TcpStream::connect_timeout(&address, limit).ok()?;
        stream.set_read_timeout(Some(limit)).and_then(|()| stream.set_nodelay(true)).ok()?;
        let mut amqp =
            Amqp { stream, handles: 1, deliveries: 0, early: VecDeque::new(), may_close: false };
        amqp.exchange_headers(b"AMQP\x03\x01\0\0")?;
        let response = Bytes(format!("\0{user}\0{password}").into());
        amqp.say_as(1, list(0x41, &[symbol("PLAIN"), response]), &[]);
        (amqp.skip_to(0x44)?.field(0) == &Uint(0)).then_some(())?;
        amqp.exchange_headers(b"AMQP\0\x01\0\0")?;
        amqp.say(list(0x10, &[text(container)]), &[]);
        amqp.say(list(0x11, &[Null, Uint(0), Uint(5_000), Uint(5_000)]), &[]);
        let end = |kind, is_queue: bool| list(kind, &[if is_queue { text(queue) } else { Null }]);
        let (source, target) = (end(0x28, is_receiver), end(0x29, !is_receiver));
        let fields = [text("link-0"), Uint(0), Bool(is_receiver), Null, Null, source, target];
        amqp.say(list(0x12, &fields), &[]);
        (amqp.skip_to(0x12)?.field(if is_receiver { 5 } else { 6 }) != &Null).then_some(())?;
        if !is_receiver {
            // A sender needs credit.
            amqp.skip_to(0x13)?;
        }
        Some(amqp)
    }

    fn exchange_headers(&mut self, header: &[u8; 8]) -> Option<()> {
        self.stream.write_all(header).and_then(|()| self.stream.read_exact(&mut [0; 8])).ok()
    }

    /// The fields of the next frame of this kind.
    fn skip_to(&mut self, wanted: u64) -> Option<Value> {
        std::iter::from_fn(|| self.next()).find(|frame| frame.0 == wanted).map(|frame| frame.1)
    }

    /// Sends a durable text, and returns the number of the delivery without waiting.
    pub fn begin_send(&mut self, handle: u32, body: &str) -> u32 {
        let (number, mut payload) = (self.deliveries, Vec::new());
        self.deliveries += 1;
        list(0x70, &[Bool(true)]).put(&mut payload);
        Of(0x77, Box::new(text(body))).put(&mut payload);
        let tag = Bytes(number.to_be_bytes().to_vec());
        self.say(list(0x14, &[Uint(handle), Uint(number), tag, Uint(0), Bool(false)]), &payload);
        number
    }

    /// Waits at most `limit` for a frame. The end of a link or session counts as that of the connection.
    pub fn poll(&mut self, limit: std::time::Duration) -> Option<Event> {
        use std::io::ErrorKind::{Interrupted, WouldBlock};
        self.stream.set_read_timeout(Some(limit)).ok()?;
        let peeked = self.stream.peek(&mut [0]);
        self.stream.set_read_timeout(Some(PATIENCE)).ok()?;
        if peeked.is_err_and(|error| matches!(error.kind(), WouldBlock | Interrupted)) {
            return Some(Event::Nothing);
        }
        match self.next()? {
            transfer @ (0x14, ..) => {
                self.early.push_back(transfer);
                self.receive().map(Event::Message)
            }
            (0x15, fields, _) => {
                let Uint(first) = fields.field(1) else { panic!("a disposition has a number") };
                let last = if let Uint(last) = fields.field(2) { last } else { first };
                Some(Event::Settled(*first..=*last, matches!(fields.field(4), Of(ACCEPTED, _))))
            }
            (0x16..=0x18, ..) => None,
            _ => Some(Event::Nothing),
        }
    }

    /// Closes link 0 and then the connection, as JMS does. Returns the messages that came meanwhile.
    pub fn try_close(mut self) -> Vec<Received> {
        self.say(list(0x16, &[Uint(0), Bool(true)]), &[]);
        let begun = std::time::Instant::now();
        let events = std::iter::from_fn(|| self.poll(PATIENCE));
        let message = |event| if let Event::Message(it) = event { Some(it) } else { None };
        let late = events.take_while(|_| begun.elapsed() < PATIENCE).filter_map(message).collect();
        self.say(list(0x18, &[]), &[]);
        self.skip_to(0x18);
        late
    }
}
