//! One client's connection, frame by frame. The tests set fields by their position in the standard,
//! so they check the types of `fe2o3-amqp-types` too.

use super::codec;
use super::frame::{self, AMQP_HEADER, SASL_HEADER};
use super::peer::{ClusterRequest, ConnectionLimits, ConnectionMachine};
use super::session::IncomingDelivery;
use super::stub_cluster::{respond, serve_with_rejections};
use super::value::{AmqpValueExt, Value, described};
use bytes::{Buf, BytesMut};
use ringmq_gateway_base::Config;
use serde_amqp::descriptor::Descriptor;

/// A test client that exchanges frames with a connection's state machine.
struct AmqpTestClient {
    protocol_machine: ConnectionMachine,
    input: BytesMut,
    pending_stores: Vec<IncomingDelivery>,
    /// Leaves store requests pending, as a slow cluster would.
    leaves_stores_pending: bool,
}

const NULL: Value = Value::Null;

impl AmqpTestClient {
    fn new(config: &Config) -> AmqpTestClient {
        AmqpTestClient {
            protocol_machine: ConnectionMachine::new(ConnectionLimits::from_config(config)),
            input: BytesMut::new(),
            pending_stores: Vec::new(),
            leaves_stores_pending: false,
        }
    }

    /// A connection with a session on channel 0.
    fn open(config: &Config) -> AmqpTestClient {
        let mut client = AmqpTestClient::new(config);
        client.input.extend_from_slice(&AMQP_HEADER);
        client.send_frame(0x10, vec![Value::string("client")]);
        client.send_frame(0x11, vec![NULL, Value::Uint(0), Value::Uint(100), Value::Uint(100)]);
        client.protocol_machine.output().advance(AMQP_HEADER.len());
        assert_eq!(
            client.receive_frames().iter().map(|(code, _)| *code).collect::<Vec<_>>(),
            [0x10, 0x11]
        );
        client
    }

    fn send_frame(&mut self, code: u64, fields: Vec<Value>) {
        self.send_frame_with_payload(code, fields, b"");
    }

    fn send_frame_with_payload(&mut self, code: u64, fields: Vec<Value>, payload: &[u8]) {
        frame::encode(&mut self.input, 0, 0, &Value::composite(code, fields), payload);
        self.process_input();
    }

    fn process_input(&mut self) {
        while let Some(request) = self.protocol_machine.next_request(&mut self.input) {
            match request {
                ClusterRequest::Store(_, incoming) if self.leaves_stores_pending => {
                    self.pending_stores.push(incoming)
                }
                request => drop(respond(&mut self.protocol_machine, request, false)),
            }
        }
        self.protocol_machine.send_queued();
    }

    /// Frames received since the last call, with their fields.
    fn receive_frames(&mut self) -> Vec<(u64, Vec<Value>)> {
        let mut frames = Vec::new();
        while let Some(mut frame) = frame::decode(self.protocol_machine.output(), 1 << 20).unwrap()
        {
            let (code, mut fields) = fields_of(codec::decode_next(&mut frame.body).unwrap());
            fields.resize(12, NULL);
            fields.push(Value::Binary(frame.body.to_vec().into()));
            frames.push((code, fields));
        }
        frames
    }

    /// Attaches a link with handle 0.
    fn attach(&mut self, is_receiver: bool) {
        let terminus = |code| Value::composite(code, vec![Value::string("orders")]);
        let names = [Value::string("link"), Value::Uint(0), Value::Bool(is_receiver)];
        let rest = [NULL, NULL, terminus(0x28), terminus(0x29)];
        self.send_frame(0x12, [&names[..], &rest].concat());
    }

    /// Sends a part of a message.
    fn send_transfer(&mut self, delivery: u32, more: bool, payload: &[u8]) {
        let tag = Value::Binary(vec![1].into());
        let fields = [Value::Uint(0), Value::Uint(delivery), tag, NULL, NULL, Value::Bool(more)];
        self.send_frame_with_payload(0x14, fields.to_vec(), payload);
    }

    /// Grants link credit.
    fn send_flow(&mut self, count: u32, credit: u32, drain: bool) {
        let window = [Value::Uint(0), Value::Uint(100), Value::Uint(0), Value::Uint(100)];
        let link = [Value::Uint(0), Value::Uint(count), Value::Uint(credit), NULL];
        self.send_frame(0x13, [&window[..], &link, &[Value::Bool(drain)]].concat());
    }

    /// The text of the error with which the connection ended.
    fn close_reason(&mut self) -> String {
        assert!(self.protocol_machine.is_closed(), "the connection goes on");
        self.protocol_machine.close_error().unwrap().to_string()
    }
}

#[test]
fn aborted_transfers_return_their_credit() {
    let mut client = AmqpTestClient::open(&Config { amqp_receive_max: 2, ..Config::default() });
    client.attach(false);
    for delivery in 0..10 {
        client.send_transfer(delivery, true, b"half");
        let mut aborted = vec![NULL; 10];
        (aborted[0], aborted[9]) = (Value::Uint(0), Value::Bool(true));
        client.send_frame(0x14, aborted);
    }
    let received = client.receive_frames();
    assert!(received.iter().all(|(code, _)| matches!(code, 0x12 | 0x13)), "{received:?}");
}

/// A deterministic xorshift generator.
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new() -> Random {
        Random(0x9e37_79b9_7f4a_7c15)
    }

    pub(super) fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 33) as usize % limit
    }

    /// These bytes with one to four changes.
    pub(super) fn mutate(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut changed = bytes.to_vec();
        for _ in 0..=self.below(4).min(bytes.len() - 1) {
            let at = self.below(changed.len());
            match self.below(3) {
                0 => changed[at] = self.below(256) as u8,
                1 => changed[at] ^= 1 << self.below(8),
                _ => drop(changed.remove(at)),
            }
        }
        changed
    }
}

/// The descriptor code and the fields of a described list.
fn fields_of(value: Value) -> (u64, Vec<Value>) {
    let Value::Described(list) = value else { panic!("{value:?} has no kind") };
    match (list.descriptor, list.value) {
        (Descriptor::Code(code), Value::List(fields)) => (code, fields),
        other => panic!("{other:?} is no list of the standard"),
    }
}

/// The text of an error in a frame.
fn error_text(value: &Value) -> String {
    fields_of(value.clone()).1[1].text().unwrap().to_owned()
}

fn text_section(text: &str) -> Vec<u8> {
    let value = Value::from(described(0x77, text));
    value.encode().to_vec()
}

#[test]
fn a_client_authenticates_before_it_is_served() {
    let mut client = AmqpTestClient::new(&Config::default());
    client.input.extend_from_slice(&SASL_HEADER);
    client.process_input();
    assert_eq!(client.protocol_machine.output()[..8], SASL_HEADER);
    client.protocol_machine.output().advance(8);
    let (code, mechanisms) = client.receive_frames().remove(0);
    let expected = Value::Array(["PLAIN", "ANONYMOUS"].map(Value::symbol).to_vec().into());
    assert_eq!((code, &mechanisms[0]), (0x40, &expected));
    let init = |mechanism: &str| {
        let response = Value::Binary(b"\0ann\0secret".to_vec().into());
        Value::composite(0x41, vec![Value::symbol(mechanism), response])
    };
    frame::encode(&mut client.input, 1, 0, &init("PLAIN"), b"");
    let Some(ClusterRequest::Authenticate(Some((user, password)))) =
        client.protocol_machine.next_request(&mut client.input)
    else {
        panic!("the gateway looks at nobody");
    };
    assert_eq!((&*user, &password[..]), ("ann", &b"secret"[..]));
    client.protocol_machine.complete_authentication(Ok(()));
    assert_eq!(client.receive_frames()[0].1[0], Value::Ubyte(0));
    let mut other = AmqpTestClient::new(&Config::default());
    other.input.extend_from_slice(&SASL_HEADER);
    frame::encode(&mut other.input, 1, 0, &init("GSSAPI"), b"");
    other.process_input();
    assert!(other.close_reason().contains("GSSAPI is not supported"));
    let mut stranger = AmqpTestClient::new(&Config::default());
    stranger.input.extend_from_slice(b"AMQP\0\0\x09\x01");
    stranger.process_input();
    assert_eq!(stranger.protocol_machine.output()[..], SASL_HEADER);
    assert!(stranger.close_reason().contains("does not speak AMQP 1.0"));
}

#[test]
fn messages_are_reassembled_and_settled_when_they_are_stored() {
    let mut client = AmqpTestClient::open(&Config::default());
    client.attach(false);
    let received = client.receive_frames();
    assert_eq!(received.iter().map(|(code, _)| *code).collect::<Vec<_>>(), [0x12, 0x13]);
    assert_eq!(received[1].1[6], Value::Uint(100), "credit");
    client.leaves_stores_pending = true;
    let whole = text_section("joined");
    client.send_transfer(7, true, &whole[..3]);
    assert!(client.pending_stores.is_empty());
    client.send_transfer(7, false, &whole[3..]);
    assert_eq!(client.receive_frames().len(), 0);
    assert_eq!(client.pending_stores[0].payload[..], whole);
    client.leaves_stores_pending = false;
    client.send_transfer(8, false, &text_section("next"));
    let (code, disposition) = client.receive_frames().remove(0);
    assert_eq!((code, &disposition[1]), (0x15, &Value::Uint(8)));
    assert_eq!(disposition[4], Value::composite(0x24, Vec::new()), "accepted");
}

#[test]
fn messages_are_split_and_sent_as_far_as_the_client_allows() {
    let mut client = AmqpTestClient::new(&Config::default());
    client.input.extend_from_slice(&AMQP_HEADER);
    // Frames of 512 bytes, and a session window of two.
    client.send_frame(0x10, vec![Value::string("client"), NULL, Value::Uint(512)]);
    client.send_frame(0x11, vec![NULL, Value::Uint(0), Value::Uint(2), Value::Uint(100)]);
    client.protocol_machine.output().advance(AMQP_HEADER.len());
    client.attach(true);
    client.receive_frames();
    client.send_flow(0, 1, false);
    // The window of the flow allows more.
    let frames = client.receive_frames();
    let more: Vec<_> = frames.iter().map(|(_, fields)| fields[5].clone()).collect();
    assert_eq!(more, [Value::Bool(true), Value::Bool(true), NULL]);
    let bytes = frames.iter().map(|(_, fields)| match &fields[12] {
        Value::Binary(part) => part.len(),
        _ => 0,
    });
    assert_eq!(bytes.sum::<usize>(), 1_000);
}

#[test]
fn a_drain_uses_up_the_remaining_credit() {
    let mut client = AmqpTestClient::open(&Config::default());
    client.attach(true);
    client.receive_frames();
    client.send_flow(0, 20, true);
    let received = client.receive_frames();
    let codes: Vec<_> = received.iter().map(|(code, _)| *code).collect();
    assert_eq!(codes, [vec![0x14; 10], vec![0x13]].concat());
    let count = &received[10].1[5];
    let credit = &received[10].1[6];
    assert_eq!((count, credit), (&Value::Uint(20), &Value::Uint(0)));
}

#[test]
fn a_client_may_reuse_a_handle_or_channel_before_its_end_is_confirmed() {
    let mut client = AmqpTestClient::open(&Config::default());
    let kinds = |client: &mut AmqpTestClient| {
        client.receive_frames().iter().map(|it| it.0).collect::<Vec<_>>()
    };
    // The gateway is slow to release resources.
    let unanswered = |client: &mut AmqpTestClient, code, fields| {
        frame::encode(&mut client.input, 0, 0, &Value::composite(code, fields), b"");
        while client.protocol_machine.next_request(&mut client.input).is_some() {}
    };
    client.attach(true);
    unanswered(&mut client, 0x16, vec![Value::Uint(0), Value::Bool(true)]);
    client.attach(true);
    assert_eq!(kinds(&mut client), [0x12, 0x16, 0x12]);
    unanswered(&mut client, 0x17, Vec::new());
    client.send_frame(0x11, vec![NULL, Value::Uint(0), Value::Uint(100), Value::Uint(100)]);
    client.attach(true);
    assert_eq!(kinds(&mut client), [0x17, 0x11, 0x12]);
}

#[test]
fn each_limit_holds() {
    let config = Config {
        amqp_frame_bytes_max: 1_024,
        amqp_message_bytes_max: 2_000,
        amqp_sessions_max: 2,
        amqp_links_max: 1,
        amqp_receive_max: 2,
        ..Config::default()
    };
    let begin = || vec![NULL, Value::Uint(0), Value::Uint(9), Value::Uint(9)];
    let mut client = AmqpTestClient::open(&config);
    client.input.extend_from_slice(&[0, 0, 16, 0, 2, 0, 0, 0]);
    client.process_input();
    assert!(client.close_reason().contains("at most 1024"));

    let mut client = AmqpTestClient::open(&config);
    let body = Value::composite(0x11, begin());
    frame::encode(&mut client.input, 0, 2, &body, b"");
    client.process_input();
    assert!(client.close_reason().contains("at most 2 sessions"));

    let mut client = AmqpTestClient::open(&config);
    client.attach(false);
    client.receive_frames();
    client.send_transfer(0, true, &[0; 900]);
    client.send_transfer(0, true, &[0; 900]);
    client.send_transfer(0, false, &[0; 900]);
    let (code, detach) = client.receive_frames().remove(0);
    assert_eq!((code, error_text(&detach[2]).contains("more than 2000 bytes")), (0x16, true));

    let mut client = AmqpTestClient::open(&config);
    client.attach(false);
    client.leaves_stores_pending = true;
    client.receive_frames();
    (0..3).for_each(|delivery| client.send_transfer(delivery, false, b""));
    let (code, detach) = client.receive_frames().remove(0);
    assert_eq!((code, error_text(&detach[2]).contains("more messages")), (0x16, true));

    let mut client = AmqpTestClient::open(&config);
    client.attach(false);
    let names = [Value::string("second"), Value::Uint(1), Value::Bool(false)];
    client.send_frame(0x12, names.to_vec());
    assert!(client.close_reason().contains("at most 1 links"));
}

#[test]
fn mutated_frames_never_panic() {
    let mut client = AmqpTestClient::open(&Config::default());
    let mut bytes = BytesMut::new();
    let mut encode = |code, fields, payload: &[u8]| {
        frame::encode(&mut bytes, 0, 0, &Value::composite(code, fields), payload);
    };
    let terminus = |code| Value::composite(code, vec![Value::string("orders")]);
    encode(0x10, vec![Value::string("client")], b"");
    encode(0x11, vec![NULL, Value::Uint(0), Value::Uint(9), Value::Uint(9)], b"");
    for (handle, is_receiver) in [(0, true), (1, false)] {
        let names = [Value::string("link"), Value::Uint(handle), Value::Bool(is_receiver)];
        encode(0x12, [&names[..], &[NULL, NULL, terminus(0x28), terminus(0x29)]].concat(), b"");
    }
    let flow = [0, 100, 0, 100, 0, 0, 20].map(Value::Uint).to_vec();
    encode(0x13, [flow, vec![NULL, Value::Bool(true)]].concat(), b"");
    let tag = Value::Binary(vec![1].into());
    encode(0x14, vec![Value::Uint(1), Value::Uint(0), tag], &text_section("body"));
    let accepted = Value::composite(0x24, Vec::new());
    let range = [Value::Bool(true), Value::Uint(0), Value::Uint(9), Value::Bool(true), accepted];
    encode(0x15, range.to_vec(), b"");
    encode(0x16, vec![Value::Uint(0), Value::Bool(true)], b"");
    encode(0x17, Vec::new(), b"");
    encode(0x18, Vec::new(), b"");
    client.process_input();
    let mut random = Random::new();
    for _ in 0..50_000 {
        serve_with_rejections(&AMQP_HEADER, &random.mutate(&bytes));
    }
}
