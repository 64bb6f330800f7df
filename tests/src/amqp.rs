//! A minimal AMQP 1.0 client that works on raw frames. It shares no code with the gateway, so that
//! a bug cannot hide in both.

use ringmq_test_kit::WAIT_TIMEOUT;
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

/// A value of the AMQP type system.
#[derive(Debug, Clone, PartialEq)]
pub enum AmqpValue {
    /// AMQP `null`.
    Null,
    /// AMQP `boolean`.
    Bool(bool),
    /// AMQP `ubyte`, only for sending. A received one becomes a `Uint`.
    Ubyte(u8),
    /// An unsigned 32-bit integer.
    Uint(u32),
    /// Any other integer.
    Long(i64),
    /// A UUID.
    Uuid([u8; 16]),
    /// AMQP `string`.
    Text(String),
    /// AMQP `symbol`.
    Symbol(String),
    /// An array of symbols, only for sending.
    Symbols(&'static [&'static str]),
    /// AMQP `binary`.
    Bytes(Vec<u8>),
    /// AMQP `list`.
    List(Vec<AmqpValue>),
    /// AMQP `map`, as alternating keys and values.
    Map(Vec<AmqpValue>),
    /// A described value, with its numeric descriptor.
    Described(u64, Box<AmqpValue>),
}

use AmqpValue::{Bool, Bytes, Described, List, Long, Map, Null, Symbol, Text, Uint, Uuid};

/// The bytes of a message in one frame.
const TRANSFER_BYTES_MAX: usize = 512 << 10;

/// Creates an AMQP string.
pub fn text(text: &str) -> AmqpValue {
    Text(text.to_owned())
}

/// Creates an AMQP symbol.
pub fn symbol(text: &str) -> AmqpValue {
    Symbol(text.to_owned())
}

/// Creates a described list, such as a performative or a message section.
pub fn described_list(descriptor: u64, fields: &[AmqpValue]) -> AmqpValue {
    Described(descriptor, Box::new(List(fields.to_vec())))
}

impl AmqpValue {
    fn encode(&self, out: &mut Vec<u8>) {
        let sized = |out: &mut Vec<u8>, code: u8, bytes: &[u8]| {
            out.push(code);
            out.extend((bytes.len() as u32).to_be_bytes());
            out.extend(bytes);
        };
        let compound = |out: &mut Vec<u8>, code: u8, values: &[AmqpValue]| {
            let mut content = (values.len() as u32).to_be_bytes().to_vec();
            values.iter().for_each(|value| value.encode(&mut content));
            sized(out, code, &content);
        };
        match self {
            Null => out.push(0x40),
            Bool(value) => out.extend([0x56, u8::from(*value)]),
            AmqpValue::Ubyte(value) => out.extend([0x50, *value]),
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
            AmqpValue::Symbols(names) => {
                let mut content = [&(names.len() as u32).to_be_bytes()[..], &[0xa3]].concat();
                for name in *names {
                    content.push(name.len() as u8);
                    content.extend(name.as_bytes());
                }
                sized(out, 0xf0, &content);
            }
            Bytes(bytes) => sized(out, 0xb0, bytes),
            List(values) => compound(out, 0xd0, values),
            Map(values) => compound(out, 0xd1, values),
            Described(descriptor, value) => {
                out.extend([0, 0x80]);
                out.extend(descriptor.to_be_bytes());
                value.encode(out);
            }
        }
    }

    fn decode(input: &mut &[u8]) -> AmqpValue {
        fn split<'a>(input: &mut &'a [u8], length: usize) -> &'a [u8] {
            let (first, rest) = input.split_at(length);
            *input = rest;
            first
        }
        fn read_uint(input: &mut &[u8], length: usize) -> u64 {
            split(input, length).iter().fold(0, |all, byte| all << 8 | u64::from(*byte))
        }
        let code = read_uint(input, 1) as u8;
        let width = if code & 0x10 == 0 { 1 } else { 4 };
        match code {
            0 => {
                let descriptor = match AmqpValue::decode(input) {
                    Uint(descriptor) => descriptor.into(),
                    Long(descriptor) => descriptor as u64,
                    _ => panic!("a kind is a number"),
                };
                Described(descriptor, Box::new(AmqpValue::decode(input)))
            }
            0x40 => Null,
            0x41 | 0x42 => Bool(code == 0x41),
            0x43 | 0x44 => Uint(0),
            0x45 => List(Vec::new()),
            0x50 | 0x52 | 0x53 => Uint(read_uint(input, 1) as u32),
            0x60 => Uint(read_uint(input, 2) as u32),
            0x70 => Uint(read_uint(input, 4) as u32),
            0x51 => Long(read_uint(input, 1) as i8 as i64),
            0x54 | 0x55 => Long(read_uint(input, 1) as i8 as i64),
            0x71 => Long(read_uint(input, 4) as i32 as i64),
            0x80 | 0x81 | 0x83 => Long(read_uint(input, 8) as i64),
            0x98 => Uuid(split(input, 16).try_into().expect("they are 16")),
            0xa0..=0xbf => {
                let length = read_uint(input, width) as usize;
                let bytes = split(input, length).to_vec();
                let text = || String::from_utf8(bytes.clone()).expect("texts are UTF-8");
                match code & 0x0f {
                    0 => Bytes(bytes),
                    1 => Text(text()),
                    _ => Symbol(text()),
                }
            }
            0xc0..=0xdf => {
                let length = read_uint(input, width) as usize;
                let mut content = split(input, length);
                let count = read_uint(&mut content, width);
                let values = (0..count).map(|_| AmqpValue::decode(&mut content)).collect();
                if code & 0x0f == 0 { List(values) } else { Map(values) }
            }
            0xe0..=0xff => {
                // The tests do not need the content of arrays.
                let length = read_uint(input, width) as usize;
                split(input, length);
                Null
            }
            code => panic!("a value of kind {code:#x}"),
        }
    }

    /// A field of a list; [`AmqpValue::Null`] if it is missing.
    pub fn field(&self, at: usize) -> &AmqpValue {
        match self {
            Described(_, content) => content.field(at),
            List(values) => values.get(at).unwrap_or(&Null),
            _ => &Null,
        }
    }

    /// Looks up a string or symbol key in a map.
    pub fn map_value(&self, name: &str) -> Option<&AmqpValue> {
        let Map(values) = self else { return None };
        let is_match = |key: &AmqpValue| matches!(key, Text(key) | Symbol(key) if key == name);
        values.chunks(2).find(|pair| is_match(&pair[0])).map(|pair| &pair[1])
    }
}

/// A message that the client received.
#[derive(Debug, Clone)]
pub struct AmqpDelivery {
    /// The delivery id.
    pub delivery_id: u32,
    /// How often it was delivered before.
    pub delivery_count: u32,
    /// The properties section: message-id, user-id and so on.
    pub standard_properties: AmqpValue,
    /// The application-properties section.
    pub application_properties: AmqpValue,
    /// The body.
    pub body: AmqpValue,
}

/// Descriptor of the outcome `accepted`.
pub const ACCEPTED: u64 = 0x24;
/// Descriptor of the outcome `rejected`.
pub const REJECTED: u64 = 0x25;
/// Descriptor of the outcome `released`.
pub const RELEASED: u64 = 0x26;

/// A blocking AMQP connection with one session.
#[derive(Debug)]
pub struct RawAmqpClient {
    stream: TcpStream,
    next_handle: u32,
    next_delivery_id: u32,
    /// Transfers that arrived while the client waited for another frame.
    buffered_transfers: VecDeque<AmqpFrame>,
    /// The gateway may close the connection, because its user can lose access.
    tolerates_gateway_close: bool,
}

/// A performative's descriptor, its fields, and the payload.
type AmqpFrame = (u64, AmqpValue, Vec<u8>);

impl RawAmqpClient {
    /// Connects with this client id.
    pub fn connect(address: SocketAddr, container: &str) -> RawAmqpClient {
        RawAmqpClient::connect_with_header(address, b"AMQP\0\x01\0\0").open(container)
    }

    /// Connects with SASL PLAIN. `None`: authentication failed.
    pub fn login(address: SocketAddr, user: &str, password: &str) -> Option<RawAmqpClient> {
        let (mut amqp, code) = RawAmqpClient::authenticate(address, user, password);
        (code == Uint(0)).then_some(())?;
        amqp.stream.write_all(b"AMQP\0\x01\0\0").expect("the gateway reads");
        amqp.stream.read_exact(&mut [0; 8]).expect("the gateway answers");
        Some(RawAmqpClient { tolerates_gateway_close: true, ..amqp.open(user) })
    }

    /// Waits for a message. Returns false if the gateway closes the connection instead.
    pub fn wait_for_message(&mut self) -> bool {
        self.buffered_transfers.pop_front().is_some()
            || loop {
                match self.read_frame().expect("a message, or a reason").0 {
                    0x14 => break true,
                    0x18 => break false,
                    _ => {}
                }
            }
    }

    fn open(self, container: &str) -> RawAmqpClient {
        let mut amqp = self;
        amqp.send_frame(described_list(0x10, &[text(container)]), &[]);
        amqp.send_frame(described_list(0x11, &[Null, Uint(0), Uint(5_000), Uint(5_000)]), &[]);
        amqp.expect_frame(0x10);
        amqp.expect_frame(0x11);
        amqp
    }

    /// Tries SASL PLAIN, and returns the code of the outcome.
    pub fn sasl_outcome(address: SocketAddr, user: &str, password: &str) -> AmqpValue {
        RawAmqpClient::authenticate(address, user, password).1
    }

    fn authenticate(address: SocketAddr, user: &str, password: &str) -> (RawAmqpClient, AmqpValue) {
        let mut amqp = RawAmqpClient::connect_with_header(address, b"AMQP\x03\x01\0\0");
        let response = Bytes(format!("\0{user}\0{password}").into());
        amqp.send_typed_frame(1, described_list(0x41, &[symbol("PLAIN"), response]), &[]);
        let code = amqp.expect_frame(0x44).0.field(0).clone();
        (amqp, code)
    }

    fn connect_with_header(address: SocketAddr, header: &[u8; 8]) -> RawAmqpClient {
        let mut stream = TcpStream::connect(address).expect("the gateway listens");
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a time above 0");
        stream.write_all(header).expect("the gateway reads");
        stream.read_exact(&mut [0; 8]).expect("the gateway answers");
        RawAmqpClient {
            stream,
            next_handle: 0,
            next_delivery_id: 0,
            buffered_transfers: VecDeque::new(),
            tolerates_gateway_close: false,
        }
    }

    fn send_frame(&mut self, performative: AmqpValue, payload: &[u8]) {
        self.send_typed_frame(0, performative, payload);
    }

    fn send_typed_frame(&mut self, frame_type: u8, performative: AmqpValue, payload: &[u8]) {
        let mut frame = vec![0, 0, 0, 0, 2, frame_type, 0, 0];
        performative.encode(&mut frame);
        frame.extend(payload);
        let length = (frame.len() as u32).to_be_bytes();
        frame[..4].copy_from_slice(&length);
        // A gateway that was killed is noticed when it does not respond.
        let _ = self.stream.write_all(&frame);
    }

    /// Reads the next non-empty frame. `None`: the connection has ended.
    fn read_frame(&mut self) -> Option<AmqpFrame> {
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
            let Described(descriptor, fields) = AmqpValue::decode(&mut rest) else {
                panic!("a frame has a kind")
            };
            return Some((descriptor, *fields, rest.to_vec()));
        }
    }

    /// Reads until a frame with this descriptor. Buffers transfers, and skips other frames.
    fn expect_frame(&mut self, descriptor: u64) -> (AmqpValue, Vec<u8>) {
        self.try_expect_frame(descriptor).expect("the connection stays")
    }

    fn try_expect_frame(&mut self, expected: u64) -> Option<(AmqpValue, Vec<u8>)> {
        loop {
            let (descriptor, fields, rest) = self.read_frame()?;
            assert!(
                descriptor != 0x18 || expected == 0x18 || self.tolerates_gateway_close,
                "the gateway closed: {fields:?}"
            );
            if descriptor == expected {
                return Some((fields, rest));
            }
            if descriptor == 0x14 {
                self.buffered_transfers.push_back((descriptor, fields, rest));
            }
        }
    }

    /// Opens a link. Returns its handle, or the error.
    fn attach(
        &mut self,
        is_receiver: bool,
        source: AmqpValue,
        target: AmqpValue,
    ) -> Result<u32, AmqpValue> {
        self.attach_with_response(is_receiver, source, target).map(|(handle, _)| handle)
    }

    /// Attaches a receiver to a dynamic (temporary) queue. Returns its address.
    pub fn attach_dynamic_receiver(&mut self, credit: u32) -> String {
        let source = described_list(0x28, &[Null, Null, Null, Null, Bool(true)]);
        let (handle, attached) = self
            .attach_with_response(true, source, described_list(0x29, &[]))
            .expect("a queue is made");
        self.flow(handle, 0, credit, false);
        let Text(address) = attached.field(5).field(0) else { panic!("no address: {attached:?}") };
        address.clone()
    }

    /// Like `attach`, but also returns the gateway's `attach` frame.
    fn attach_with_response(
        &mut self,
        is_receiver: bool,
        source: AmqpValue,
        target: AmqpValue,
    ) -> Result<(u32, AmqpValue), AmqpValue> {
        let handle = self.next_handle;
        self.next_handle += 1;
        let name = text(&format!("link-{handle}"));
        let ends = [source, target];
        let fields = [&[name, Uint(handle), Bool(is_receiver), Null, Null], &ends[..]].concat();
        self.send_frame(described_list(0x12, &fields), &[]);
        let (attached, _) = self.expect_frame(0x12);
        if attached.field(if is_receiver { 5 } else { 6 }) == &Null {
            let (detached, _) = self.expect_frame(0x16);
            return Err(detached.field(2).field(1).clone());
        }
        Ok((handle, attached))
    }

    /// Attaches a sender to a queue or topic. Returns its handle.
    pub fn attach_sender(&mut self, address: &str) -> u32 {
        self.try_attach_sender(Some(address)).expect("the topic exists")
    }

    /// Attaches a sender, or returns the error. Without an address, each message names its own.
    pub fn try_attach_sender(&mut self, address: Option<&str>) -> Result<u32, AmqpValue> {
        self.attach(
            false,
            described_list(0x28, &[]),
            described_list(0x29, &[address.map_or(Null, text)]),
        )
    }

    /// Attaches a receiver to a queue, with this link credit. Returns its handle.
    pub fn attach_receiver(&mut self, address: &str, credit: u32) -> u32 {
        self.attach_filtered_receiver(address, credit, Null).expect("the queue exists")
    }

    /// Attaches a receiver with a map of filters. Returns the error if it is rejected.
    pub fn attach_filtered_receiver(
        &mut self,
        address: &str,
        credit: u32,
        filters: AmqpValue,
    ) -> Result<u32, AmqpValue> {
        let source =
            described_list(0x28, &[text(address), Null, Null, Null, Null, Null, Null, filters]);
        let handle = self.attach(true, source, described_list(0x29, &[]))?;
        self.flow(handle, 0, credit, false);
        Ok(handle)
    }

    /// Attaches a queue browser without credit.
    pub fn attach_browser(&mut self, address: &str, filters: AmqpValue) -> u32 {
        let source = described_list(
            0x28,
            &[text(address), Null, Null, Null, Null, Null, symbol("copy"), filters],
        );
        self.attach(true, source, described_list(0x29, &[])).expect("the queue exists")
    }

    /// Attaches a receiver to the shared durable subscription `link-HANDLE`, without credit.
    pub fn attach_durable_subscription(
        &mut self,
        topic: &str,
        selector: &str,
    ) -> Result<u32, AmqpValue> {
        let selector = Described(0x468c_0000_0004, Box::new(text(selector)));
        let mut source = vec![Null; 11];
        source[0] = text(topic);
        source[2] = symbol("never");
        source[7] = Map(vec![symbol("jms-selector"), selector]);
        source[10] = AmqpValue::Symbols(&["topic", "shared"]);
        self.attach(true, described_list(0x28, &source), described_list(0x29, &[]))
    }

    /// Attaches with a null source, the first step of deleting a durable subscription.
    pub fn begin_unsubscribe(&mut self) -> Result<u32, AmqpValue> {
        self.attach(true, Null, described_list(0x29, &[]))
    }

    /// Grants link credit. `count` is the delivery count so far. With `drain`, the gateway reports
    /// when it has no more messages.
    pub fn flow(&mut self, handle: u32, count: u32, credit: u32, drain: bool) {
        let session = [0, 5_000, 0, 5_000].map(Uint);
        let link = [handle, count, credit, 0].map(Uint);
        self.send_frame(described_list(0x13, &[&session[..], &link, &[Bool(drain)]].concat()), &[]);
    }

    /// Sends a text message, optionally in a transaction. Returns its delivery state; `None`: the
    /// gateway was killed.
    pub fn send(
        &mut self,
        handle: u32,
        body: &str,
        properties: &[(&str, AmqpValue)],
        transaction: Option<&[u8]>,
    ) -> Option<AmqpValue> {
        let mut payload = Vec::new();
        described_list(0x70, &[Bool(true)]).encode(&mut payload);
        let pairs = properties.iter().flat_map(|(name, value)| [text(name), value.clone()]);
        Described(0x74, Box::new(Map(pairs.collect()))).encode(&mut payload);
        Described(0x77, Box::new(text(body))).encode(&mut payload);
        self.transfer(handle, &payload, transaction)
    }

    /// Sends a text with a `JMSXGroupID`.
    pub fn send_in_group(&mut self, handle: u32, body: &str, group: &str) -> Option<AmqpValue> {
        let mut fields = vec![Null; 10];
        fields.push(text(group));
        self.send_with(handle, body, &[described_list(0x73, &fields)], None)
    }

    /// Sends a text after these sections.
    pub fn send_with(
        &mut self,
        handle: u32,
        body: &str,
        sections: &[AmqpValue],
        transaction: Option<&[u8]>,
    ) -> Option<AmqpValue> {
        let mut payload = Vec::new();
        sections.iter().for_each(|section| section.encode(&mut payload));
        Described(0x77, Box::new(text(body))).encode(&mut payload);
        self.transfer(handle, &payload, transaction)
    }

    /// Sets how long each read waits.
    pub fn set_read_timeout(&mut self, timeout: std::time::Duration) {
        self.stream.set_read_timeout(Some(timeout)).expect("a time-out can be set");
    }

    /// Sends the beginning of a message, and never its end.
    pub fn begin_transfer(&mut self, handle: u32, bytes: usize) {
        let number = Uint(self.next_delivery_id);
        let fields = [Uint(handle), number, Bytes(vec![0]), Uint(0), Bool(false), Bool(true)];
        self.send_frame(described_list(0x14, &fields), &vec![0; bytes]);
    }

    /// Sends encoded sections, in several frames if they are large.
    pub fn transfer(
        &mut self,
        handle: u32,
        payload: &[u8],
        transaction: Option<&[u8]>,
    ) -> Option<AmqpValue> {
        let number = self.next_delivery_id;
        self.next_delivery_id += 1;
        let state = transaction.map_or(Null, |id| described_list(0x34, &[Bytes(id.to_vec())]));
        let tag = Bytes(number.to_be_bytes().to_vec());
        let mut fields =
            [Uint(handle), Uint(number), tag, Uint(0), Bool(false), Bool(false), Null, state];
        let mut parts = payload.chunks(TRANSFER_BYTES_MAX).peekable();
        while let Some(part) = parts.next() {
            fields[5] = Bool(parts.peek().is_some());
            self.send_frame(described_list(0x14, &fields), part);
        }
        let (disposition, _) = self.try_expect_frame(0x15)?;
        assert_eq!(disposition.field(1), &Uint(number));
        Some(disposition.field(4).clone())
    }

    /// Receives the next message. `None`: a drain has completed.
    pub fn receive(&mut self) -> Option<AmqpDelivery> {
        let (descriptor, fields, mut payload) = loop {
            let buffered = self.buffered_transfers.pop_front();
            let frame = buffered.or_else(|| self.read_frame()).expect("a message comes");
            if matches!(frame.0, 0x13 | 0x14) {
                break frame;
            }
        };
        if descriptor == 0x13 {
            return None;
        }
        let Uint(delivery) = fields.field(1) else { panic!("a message has a number") };
        let delivery = *delivery;
        let mut more = fields.field(5) == &Bool(true);
        while more {
            let (fields, part) = self.expect_frame(0x14);
            payload.extend(part);
            more = fields.field(5) == &Bool(true);
        }
        let mut rest = &payload[..];
        let mut received = None;
        let mut attempts = 0;
        let mut fields = Null;
        let mut properties = Map(Vec::new());
        while !rest.is_empty() {
            match AmqpValue::decode(&mut rest) {
                Described(0x70, header) => {
                    if let Uint(count) = header.field(4) {
                        attempts = *count;
                    }
                }
                Described(0x73, all) => fields = *all,
                Described(0x74, all) => properties = *all,
                Described(0x75 | 0x77, body) => received = Some(*body),
                _ => {}
            }
        }
        let body = received.expect("a message has a body");
        Some(AmqpDelivery {
            delivery_id: delivery,
            delivery_count: attempts,
            standard_properties: fields,
            application_properties: properties,
            body,
        })
    }

    /// Settles a delivery with an outcome, optionally in a transaction.
    pub fn settle(&mut self, delivery: u32, state: u64, transaction: Option<&[u8]>) {
        let state = described_list(state, &[]);
        let state = match transaction {
            Some(id) => described_list(0x34, &[Bytes(id.to_vec()), state]),
            None => state,
        };
        let fields = [Bool(true), Uint(delivery), Uint(delivery), Bool(true), state];
        self.send_frame(described_list(0x15, &fields), &[]);
    }

    /// Settles a delivery as `undeliverable-here`, with or without `delivery-failed`.
    pub fn settle_undeliverable_here(&mut self, delivery: u32, has_failed: bool) {
        let state = described_list(0x27, &[Bool(has_failed), Bool(true)]);
        self.send_frame(
            described_list(0x15, &[Bool(true), Uint(delivery), Uint(delivery), Bool(true), state]),
            &[],
        );
    }

    /// Attaches a link to the transaction coordinator.
    pub fn attach_coordinator(&mut self) -> u32 {
        let target = described_list(0x30, &[]);
        self.attach(false, described_list(0x28, &[]), target).expect("there are transactions")
    }

    /// Begins a transaction.
    pub fn declare(&mut self, coordinator: u32) -> Vec<u8> {
        let mut payload = Vec::new();
        Described(0x77, Box::new(described_list(0x31, &[]))).encode(&mut payload);
        let declared = self.transfer(coordinator, &payload, None).expect("the gateway is there");
        match declared.field(0) {
            Bytes(id) => id.clone(),
            other => panic!("no transaction: {other:?}"),
        }
    }

    /// Commits a transaction, or rolls it back if `fails`. Returns whether that worked; `None`: the
    /// gateway was killed.
    pub fn discharge(&mut self, coordinator: u32, id: &[u8], fails: bool) -> Option<bool> {
        let mut payload = Vec::new();
        let discharge = described_list(0x32, &[Bytes(id.to_vec()), Bool(fails)]);
        Described(0x77, Box::new(discharge)).encode(&mut payload);
        let outcome = self.transfer(coordinator, &payload, None)?;
        Some(matches!(outcome, Described(ACCEPTED, _)))
    }

    /// Closes the connection, which releases its unsettled messages.
    pub fn close(mut self) {
        self.send_frame(described_list(0x18, &[]), &[]);
        self.expect_frame(0x18);
    }
}

/// The result of [`RawAmqpClient::poll`].
#[derive(Debug)]
pub enum AmqpPollEvent {
    /// Nothing that concerns a message.
    Nothing,
    /// The outcome of these deliveries of the client, and whether it is *accepted*.
    Settled(std::ops::RangeInclusive<u32>, bool),
    /// A message for the client.
    Message(AmqpDelivery),
}

/// For tests with faults: nothing here panics when the gateway fails. `None`: the connection has
/// ended, or the gateway rejected the request or was silent.
impl RawAmqpClient {
    /// Connects as a user, and opens link 0 to a queue. Each step waits at most `timeout`.
    pub fn try_connect_and_attach(
        address: SocketAddr,
        container: &str,
        user: &str,
        password: &str,
        queue: &str,
        is_receiver: bool,
        timeout: std::time::Duration,
    ) -> Option<RawAmqpClient> {
        let stream = TcpStream::connect_timeout(&address, timeout).ok()?;
        stream.set_read_timeout(Some(timeout)).and_then(|()| stream.set_nodelay(true)).ok()?;
        let mut amqp = RawAmqpClient {
            stream,
            next_handle: 1,
            next_delivery_id: 0,
            buffered_transfers: VecDeque::new(),
            tolerates_gateway_close: false,
        };
        amqp.exchange_headers(b"AMQP\x03\x01\0\0")?;
        let response = Bytes(format!("\0{user}\0{password}").into());
        amqp.send_typed_frame(1, described_list(0x41, &[symbol("PLAIN"), response]), &[]);
        (amqp.skip_to(0x44)?.field(0) == &Uint(0)).then_some(())?;
        amqp.exchange_headers(b"AMQP\0\x01\0\0")?;
        amqp.send_frame(described_list(0x10, &[text(container)]), &[]);
        amqp.send_frame(described_list(0x11, &[Null, Uint(0), Uint(5_000), Uint(5_000)]), &[]);
        let end = |descriptor, is_queue: bool| {
            described_list(descriptor, &[if is_queue { text(queue) } else { Null }])
        };
        let source = end(0x28, is_receiver);
        let target = end(0x29, !is_receiver);
        let fields = [text("link-0"), Uint(0), Bool(is_receiver), Null, Null, source, target];
        amqp.send_frame(described_list(0x12, &fields), &[]);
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

    /// Skips to the next frame with this descriptor, and returns its fields.
    fn skip_to(&mut self, expected: u64) -> Option<AmqpValue> {
        std::iter::from_fn(|| self.read_frame())
            .find(|frame| frame.0 == expected)
            .map(|frame| frame.1)
    }

    /// Sends a durable text, and returns its delivery id without waiting.
    pub fn send_without_waiting(&mut self, handle: u32, body: &str) -> u32 {
        let number = self.next_delivery_id;
        let mut payload = Vec::new();
        self.next_delivery_id += 1;
        described_list(0x70, &[Bool(true)]).encode(&mut payload);
        Described(0x77, Box::new(text(body))).encode(&mut payload);
        let tag = Bytes(number.to_be_bytes().to_vec());
        self.send_frame(
            described_list(0x14, &[Uint(handle), Uint(number), tag, Uint(0), Bool(false)]),
            &payload,
        );
        number
    }

    /// Waits at most `timeout` for a frame. The end of a link or session counts as that of the
    /// connection.
    pub fn poll(&mut self, timeout: std::time::Duration) -> Option<AmqpPollEvent> {
        use std::io::ErrorKind::{Interrupted, WouldBlock};
        self.stream.set_read_timeout(Some(timeout)).ok()?;
        let peeked = self.stream.peek(&mut [0]);
        self.stream.set_read_timeout(Some(WAIT_TIMEOUT)).ok()?;
        if peeked.is_err_and(|error| matches!(error.kind(), WouldBlock | Interrupted)) {
            return Some(AmqpPollEvent::Nothing);
        }
        match self.read_frame()? {
            transfer @ (0x14, ..) => {
                self.buffered_transfers.push_back(transfer);
                self.receive().map(AmqpPollEvent::Message)
            }
            (0x15, fields, _) => {
                let Uint(first) = fields.field(1) else { panic!("a disposition has a number") };
                let last = if let Uint(last) = fields.field(2) { last } else { first };
                Some(AmqpPollEvent::Settled(
                    *first..=*last,
                    matches!(fields.field(4), Described(ACCEPTED, _)),
                ))
            }
            (0x16..=0x18, ..) => None,
            _ => Some(AmqpPollEvent::Nothing),
        }
    }

    /// Closes link 0 and then the connection, as JMS does. Returns the messages that came meanwhile.
    pub fn try_close(mut self) -> Vec<AmqpDelivery> {
        self.send_frame(described_list(0x16, &[Uint(0), Bool(true)]), &[]);
        let started = std::time::Instant::now();
        let events = std::iter::from_fn(|| self.poll(WAIT_TIMEOUT));
        let message = |event| if let AmqpPollEvent::Message(it) = event { Some(it) } else { None };
        let late =
            events.take_while(|_| started.elapsed() < WAIT_TIMEOUT).filter_map(message).collect();
        self.send_frame(described_list(0x18, &[]), &[]);
        self.skip_to(0x18);
        late
    }
}
