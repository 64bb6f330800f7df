//! One client's connection, frame by frame. The tests put fields by their place in the standard, so
//! they check the types of the crate too.

use super::codec;
use super::conversation::{answer, converse};
use super::frame::{self, PLAIN, SASL};
use super::peer::{Asked, Limits, Peer};
use super::session::Incoming;
use super::value::{Value, ValueExt, described};
use bytes::{Buf, BytesMut};
use ringmq_gateway_base::Config;
use serde_amqp::descriptor::Descriptor;

/// A client, and what the gateway says to it.
struct Client {
    peer: Peer,
    input: BytesMut,
    stored: Vec<Incoming>,
    /// Nothing is stored yet: the gateway waits for the cluster.
    is_slow: bool,
}

const NULL: Value = Value::Null;

impl Client {
    fn new(config: &Config) -> Client {
        let peer = Peer::new(Limits::of(config));
        Client { peer, input: BytesMut::new(), stored: Vec::new(), is_slow: false }
    }

    /// A connection with a session on channel 0.
    fn open(config: &Config) -> Client {
        let mut client = Client::new(config);
        client.input.extend_from_slice(&PLAIN);
        client.say(0x10, vec![Value::string("client")]);
        client.say(0x11, vec![NULL, Value::Uint(0), Value::Uint(100), Value::Uint(100)]);
        client.peer.output().advance(PLAIN.len());
        assert_eq!(client.heard().iter().map(|(code, _)| *code).collect::<Vec<_>>(), [0x10, 0x11]);
        client
    }

    fn say(&mut self, code: u64, fields: Vec<Value>) {
        self.say_with(code, fields, b"");
    }

    fn say_with(&mut self, code: u64, fields: Vec<Value>, payload: &[u8]) {
        frame::put(&mut self.input, 0, 0, &Value::composite(code, fields), payload);
        self.go_on();
    }

    fn go_on(&mut self) {
        while let Some(asked) = self.peer.take(&mut self.input) {
            match asked {
                Asked::Store(_, incoming) if self.is_slow => self.stored.push(incoming),
                asked => drop(answer(&mut self.peer, asked, false)),
            }
        }
        self.peer.pump();
    }

    /// Frames since the last time, with their fields.
    fn heard(&mut self) -> Vec<(u64, Vec<Value>)> {
        let mut frames = Vec::new();
        while let Some(mut frame) = frame::take(self.peer.output(), 1 << 20).unwrap() {
            let (code, mut fields) = fields_of(codec::take(&mut frame.body).unwrap());
            fields.resize(12, NULL);
            fields.push(Value::Binary(frame.body.to_vec().into()));
            frames.push((code, fields));
        }
        frames
    }

    /// Attaches a link with handle 0.
    fn attach(&mut self, is_receiver: bool) {
        let place = |code| Value::composite(code, vec![Value::string("orders")]);
        let names = [Value::string("link"), Value::Uint(0), Value::Bool(is_receiver)];
        let rest = [NULL, NULL, place(0x28), place(0x29)];
        self.say(0x12, [&names[..], &rest].concat());
    }

    /// Sends a part of a message.
    fn send(&mut self, delivery: u32, more: bool, payload: &[u8]) {
        let tag = Value::Binary(vec![1].into());
        let fields = [Value::Uint(0), Value::Uint(delivery), tag, NULL, NULL, Value::Bool(more)];
        self.say_with(0x14, fields.to_vec(), payload);
    }

    /// Says how many messages it takes.
    fn flow(&mut self, count: u32, credit: u32, drain: bool) {
        let window = [Value::Uint(0), Value::Uint(100), Value::Uint(0), Value::Uint(100)];
        let link = [Value::Uint(0), Value::Uint(count), Value::Uint(credit), NULL];
        self.say(0x13, [&window[..], &link, &[Value::Bool(drain)]].concat());
    }

    /// The text of the error with which the connection ended.
    fn ended(&mut self) -> String {
        assert!(self.peer.is_over(), "the connection goes on");
        self.peer.refusal().unwrap().to_string()
    }
}

#[test]
fn aborted_transfers_return_their_credit() {
    let mut client = Client::open(&Config { amqp_receive_max: 2, ..Config::default() });
    client.attach(false);
    for delivery in 0..10 {
        client.send(delivery, true, b"half");
        let mut aborted = vec![NULL; 10];
        (aborted[0], aborted[9]) = (Value::Uint(0), Value::Bool(true));
        client.say(0x14, aborted);
    }
    let heard = client.heard();
    assert!(heard.iter().all(|(code, _)| matches!(code, 0x12 | 0x13)), "{heard:?}");
}

/// Numbers that are the same in every run.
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
    pub(super) fn changed(&mut self, bytes: &[u8]) -> Vec<u8> {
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

/// The kind and the fields of a described list.
fn fields_of(value: Value) -> (u64, Vec<Value>) {
    let Value::Described(list) = value else { panic!("{value:?} has no kind") };
    match (list.descriptor, list.value) {
        (Descriptor::Code(code), Value::List(fields)) => (code, fields),
        other => panic!("{other:?} is no list of the standard"),
    }
}

/// The text of an error in a frame.
fn error(value: &Value) -> String {
    fields_of(value.clone()).1[1].text().unwrap().to_owned()
}

fn text(text: &str) -> Vec<u8> {
    let value = Value::from(described(0x77, text));
    value.bytes().to_vec()
}

#[test]
fn a_client_says_who_it_is_before_it_is_served() {
    let mut client = Client::new(&Config::default());
    client.input.extend_from_slice(&SASL);
    client.go_on();
    assert_eq!(client.peer.output()[..8], SASL);
    client.peer.output().advance(8);
    let (code, mechanisms) = client.heard().remove(0);
    let expected = Value::Array(["PLAIN", "ANONYMOUS"].map(Value::symbol).to_vec().into());
    assert_eq!((code, &mechanisms[0]), (0x40, &expected));
    let init = |mechanism: &str| {
        let response = Value::Binary(b"\0ann\0secret".to_vec().into());
        Value::composite(0x41, vec![Value::symbol(mechanism), response])
    };
    frame::put(&mut client.input, 1, 0, &init("PLAIN"), b"");
    let Some(Asked::Admit(Some((user, password)))) = client.peer.take(&mut client.input) else {
        panic!("the gateway looks at nobody");
    };
    assert_eq!((&*user, &password[..]), ("ann", &b"secret"[..]));
    client.peer.admitted(Ok(()));
    assert_eq!(client.heard()[0].1[0], Value::Ubyte(0));
    let mut other = Client::new(&Config::default());
    other.input.extend_from_slice(&SASL);
    frame::put(&mut other.input, 1, 0, &init("GSSAPI"), b"");
    other.go_on();
    assert!(other.ended().contains("GSSAPI is not supported"));
    let mut stranger = Client::new(&Config::default());
    stranger.input.extend_from_slice(b"AMQP\0\0\x09\x01");
    stranger.go_on();
    assert_eq!(stranger.peer.output()[..], SASL);
    assert!(stranger.ended().contains("does not speak AMQP 1.0"));
}

#[test]
fn messages_are_joined_and_answered_when_they_are_stored() {
    let mut client = Client::open(&Config::default());
    client.attach(false);
    let heard = client.heard();
    assert_eq!(heard.iter().map(|(code, _)| *code).collect::<Vec<_>>(), [0x12, 0x13]);
    assert_eq!(heard[1].1[6], Value::Uint(100), "credit");
    client.is_slow = true;
    let whole = text("joined");
    client.send(7, true, &whole[..3]);
    assert!(client.stored.is_empty());
    client.send(7, false, &whole[3..]);
    assert_eq!(client.heard().len(), 0);
    assert_eq!(client.stored[0].payload[..], whole);
    client.is_slow = false;
    client.send(8, false, &text("next"));
    let (code, disposition) = client.heard().remove(0);
    assert_eq!((code, &disposition[1]), (0x15, &Value::Uint(8)));
    assert_eq!(disposition[4], Value::composite(0x24, Vec::new()), "accepted");
}

#[test]
fn messages_are_split_and_sent_as_far_as_the_client_allows() {
    let mut client = Client::new(&Config::default());
    client.input.extend_from_slice(&PLAIN);
    // Frames of 512 bytes, and two of them.
    client.say(0x10, vec![Value::string("client"), NULL, Value::Uint(512)]);
    client.say(0x11, vec![NULL, Value::Uint(0), Value::Uint(2), Value::Uint(100)]);
    client.peer.output().advance(PLAIN.len());
    client.attach(true);
    client.heard();
    client.flow(0, 1, false);
    // The window of the flow allows more.
    let frames = client.heard();
    let more: Vec<_> = frames.iter().map(|(_, fields)| fields[5].clone()).collect();
    assert_eq!(more, [Value::Bool(true), Value::Bool(true), NULL]);
    let bytes = frames.iter().map(|(_, fields)| match &fields[12] {
        Value::Binary(part) => part.len(),
        _ => 0,
    });
    assert_eq!(bytes.sum::<usize>(), 1_000);
}

#[test]
fn a_client_hears_that_there_are_no_more_messages() {
    let mut client = Client::open(&Config::default());
    client.attach(true);
    client.heard();
    client.flow(0, 20, true);
    let heard = client.heard();
    let codes: Vec<_> = heard.iter().map(|(code, _)| *code).collect();
    assert_eq!(codes, [vec![0x14; 10], vec![0x13]].concat());
    let (count, credit) = (&heard[10].1[5], &heard[10].1[6]);
    assert_eq!((count, credit), (&Value::Uint(20), &Value::Uint(0)));
}

#[test]
fn a_client_may_use_a_handle_or_channel_again_before_it_hears_of_their_end() {
    let mut client = Client::open(&Config::default());
    let kinds = |client: &mut Client| client.heard().iter().map(|it| it.0).collect::<Vec<_>>();
    // The gateway is slow to tidy up.
    let unanswered = |client: &mut Client, code, fields| {
        frame::put(&mut client.input, 0, 0, &Value::composite(code, fields), b"");
        while client.peer.take(&mut client.input).is_some() {}
    };
    client.attach(true);
    unanswered(&mut client, 0x16, vec![Value::Uint(0), Value::Bool(true)]);
    client.attach(true);
    assert_eq!(kinds(&mut client), [0x12, 0x16, 0x12]);
    unanswered(&mut client, 0x17, Vec::new());
    client.say(0x11, vec![NULL, Value::Uint(0), Value::Uint(100), Value::Uint(100)]);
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
    let mut client = Client::open(&config);
    client.input.extend_from_slice(&[0, 0, 16, 0, 2, 0, 0, 0]);
    client.go_on();
    assert!(client.ended().contains("at most 1024"));

    let mut client = Client::open(&config);
    let body = Value::composite(0x11, begin());
    frame::put(&mut client.input, 0, 2, &body, b"");
    client.go_on();
    assert!(client.ended().contains("at most 2 sessions"));

    let mut client = Client::open(&config);
    client.attach(false);
    client.heard();
    client.send(0, true, &[0; 900]);
    client.send(0, true, &[0; 900]);
    client.send(0, false, &[0; 900]);
    let (code, detach) = client.heard().remove(0);
    assert_eq!((code, error(&detach[2]).contains("more than 2000 bytes")), (0x16, true));

    let mut client = Client::open(&config);
    client.attach(false);
    client.is_slow = true;
    client.heard();
    (0..3).for_each(|delivery| client.send(delivery, false, b""));
    let (code, detach) = client.heard().remove(0);
    assert_eq!((code, error(&detach[2]).contains("more messages")), (0x16, true));

    let mut client = Client::open(&config);
    client.attach(false);
    let names = [Value::string("second"), Value::Uint(1), Value::Bool(false)];
    client.say(0x12, names.to_vec());
    assert!(client.ended().contains("at most 1 links"));
}

#[test]
fn changed_frames_never_panic() {
    let mut client = Client::open(&Config::default());
    let mut bytes = BytesMut::new();
    let mut say = |code, fields, payload: &[u8]| {
        frame::put(&mut bytes, 0, 0, &Value::composite(code, fields), payload);
    };
    let place = |code| Value::composite(code, vec![Value::string("orders")]);
    say(0x10, vec![Value::string("client")], b"");
    say(0x11, vec![NULL, Value::Uint(0), Value::Uint(9), Value::Uint(9)], b"");
    for (handle, is_receiver) in [(0, true), (1, false)] {
        let names = [Value::string("link"), Value::Uint(handle), Value::Bool(is_receiver)];
        say(0x12, [&names[..], &[NULL, NULL, place(0x28), place(0x29)]].concat(), b"");
    }
    let flow = [0, 100, 0, 100, 0, 0, 20].map(Value::Uint).to_vec();
    say(0x13, [flow, vec![NULL, Value::Bool(true)]].concat(), b"");
    let tag = Value::Binary(vec![1].into());
    say(0x14, vec![Value::Uint(1), Value::Uint(0), tag], &text("body"));
    let accepted = Value::composite(0x24, Vec::new());
    let range = [Value::Bool(true), Value::Uint(0), Value::Uint(9), Value::Bool(true), accepted];
    say(0x15, range.to_vec(), b"");
    say(0x16, vec![Value::Uint(0), Value::Bool(true)], b"");
    say(0x17, Vec::new(), b"");
    say(0x18, Vec::new(), b"");
    client.go_on();
    let mut random = Random::new();
    for _ in 0..50_000 {
        converse(&PLAIN, &random.changed(&bytes));
    }
}
