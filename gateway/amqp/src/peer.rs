//! One client's connection as a state machine without I/O: bytes in, bytes and [`Asked`] out.
//!
//! Invariants:
//! - the client is served after it was let in, and not before;
//! - nothing is read while more of its messages are being stored than its limits allow.

use super::codec;
use super::frame::{self, FRAME_BYTES_MIN, PLAIN, SASL};
use super::link::LinkId;
use super::outgoing::{Done, Ending, Outgoing};
use super::performative::{Attach, Open};
use super::refusal::{Condition, Refusal};
use super::session::{Answer, Incoming, Session};
use super::value::{Value, ValueExt};
use bytes::{Buf, Bytes, BytesMut};
use fe2o3_amqp_types::definitions::Fields;
use fe2o3_amqp_types::messaging::{Source, TargetArchetype};
use fe2o3_amqp_types::performatives::{self, Close, End, Performative};
use fe2o3_amqp_types::primitives::{Array, Symbol};
use fe2o3_amqp_types::sasl::{SaslCode, SaslInit, SaslMechanisms, SaslOutcome};
use ringmq_gateway_base::Config;
use serde::Serialize;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Bytes that wait to be written before no more messages are sent.
const OUTPUT_BYTES: usize = 64 << 10;
/// Longest frame before the client is let in.
const SASL_BYTES_MAX: usize = 4 << 10;
/// What the gateway can do.
const OFFERED: [&str; 3] = ["ANONYMOUS-RELAY", "DELAYED_DELIVERY", "SHARED-SUBS"];

/// Limits of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) frame_bytes: usize,
    pub(crate) message_bytes: usize,
    pub(crate) sessions_max: usize,
    pub(crate) links_max: usize,
    /// Messages that a client sends on a link before the first is stored.
    pub(crate) credit: u32,
    /// Bytes of them, and of messages that are not complete yet.
    pub(crate) receive_bytes: usize,
    /// Bytes of messages that wait for the client.
    pub(crate) waiting_bytes: usize,
    /// A client that says nothing for this long is gone.
    pub(crate) idle: Duration,
}

impl Limits {
    pub(crate) fn of(config: &Config) -> Limits {
        Limits {
            frame_bytes: config.amqp_frame_bytes_max.max(FRAME_BYTES_MIN),
            message_bytes: config.amqp_message_bytes_max,
            sessions_max: config.amqp_sessions_max.clamp(1, usize::from(u16::MAX)),
            links_max: config.amqp_links_max.max(1),
            credit: u32::from(config.amqp_receive_max.max(1)),
            receive_bytes: config.request_bytes_max,
            waiting_bytes: config.amqp_waiting_bytes_max,
            idle: config.amqp_idle_timeout,
        }
    }
}

/// What a connection needs others for.
#[derive(Debug)]
pub(crate) enum Asked {
    /// Find out who the client is, then call [`Peer::admitted`]. Without a name, it does not say.
    Admit(Option<(String, Bytes)>),
    /// Reserve its id, then call [`Peer::opened`].
    Open(Open),
    /// Find what a link leads to, then call [`Peer::attached`].
    Attach(LinkId, Box<Attach>),
    /// The client takes more messages, or fewer.
    Demand(LinkId, Demand),
    /// Store a message, then call [`Peer::stored`].
    Store(LinkId, Incoming),
    /// A message that the client sent in this transaction is lost, so the transaction must fail.
    Spoil(Bytes, Refusal),
    /// A message ends like this if the transaction is committed.
    Promise(Bytes, Ending, Option<Done>),
    /// Tidy up what belongs to a link, then call [`Peer::detached`]. `true`: the client does not come
    /// back to it.
    Detach(LinkId, bool),
    /// Once its links are tidied up, call [`Peer::ended`].
    End(u16),
    /// Once all is tidied up, call [`Peer::closed`].
    Close,
}

/// How many messages a client takes, counted from the first one that it got on the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Demand {
    /// No two demands of a client are the same.
    pub(crate) number: u64,
    pub(crate) limit: u64,
    /// Call [`Peer::dry`] if there are none at the moment.
    pub(crate) drain: bool,
}

/// What a link leads to, as the client hears it.
#[derive(Debug, Default)]
pub(crate) struct Terminals {
    pub(crate) source: Option<Box<Source>>,
    pub(crate) target: Option<Box<TargetArchetype>>,
    pub(crate) offered: Vec<&'static str>,
}

/// Names for a frame. `None` if there are none, because the crate writes an empty array wrongly.
pub(super) fn symbols(names: &[&str]) -> Option<Array<Symbol>> {
    (!names.is_empty()).then(|| names.iter().copied().map(Symbol::from).collect())
}

/// What the sessions of a connection share.
pub(super) struct Common {
    pub(super) output: BytesMut,
    pub(super) asked: VecDeque<Asked>,
    pub(super) limits: Limits,
    /// Longest frame that the client takes.
    pub(super) frame_bytes: usize,
    pub(super) links: usize,
    pub(super) next_link: u64,
    pub(super) storing_bytes: usize,
    pub(super) partial_bytes: usize,
    pub(super) waiting_bytes: usize,
    /// Messages that were sent to the client.
    pub(super) sent: u64,
}

impl Common {
    pub(super) fn put(&mut self, channel: u16, said: &impl Serialize) {
        frame::put(&mut self.output, 0, channel, said, &[]);
    }

    pub(super) fn has_output_room(&self) -> bool {
        self.output.len() < OUTPUT_BYTES
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The client may prove who it is first.
    Start,
    /// It chooses how to do so.
    Sasl,
    /// It is looked at who it is. With `true`, it hears so in the way of SASL.
    Admitting(bool),
    Admitted,
    /// It has to introduce itself.
    Opening,
    /// Its id is being reserved.
    Claiming,
    Open,
    /// The client ends the connection, and hears so once everything is tidied up.
    Closing,
    Over,
}

/// See the module.
pub(crate) struct Peer {
    stage: Stage,
    /// The certificate of the client stands for a user.
    is_certified: bool,
    common: Common,
    sessions: BTreeMap<u16, Session>,
    /// The client must hear something in this time.
    beat: Option<Duration>,
    ended: Option<Refusal>,
}

impl Peer {
    pub(crate) fn new(limits: Limits) -> Peer {
        let common = Common {
            output: BytesMut::new(),
            asked: VecDeque::new(),
            limits,
            frame_bytes: FRAME_BYTES_MIN,
            links: 0,
            next_link: 0,
            storing_bytes: 0,
            partial_bytes: 0,
            waiting_bytes: 0,
            sent: 0,
        };
        Peer {
            stage: Stage::Start,
            is_certified: false,
            common,
            sessions: BTreeMap::new(),
            beat: None,
            ended: None,
        }
    }

    /// The same for a client whose certificate stands for a user, or does not.
    pub(crate) fn certified(self, is_certified: bool) -> Peer {
        Peer { is_certified, ..self }
    }

    /// Bytes for the client.
    pub(crate) fn output(&mut self) -> &mut BytesMut {
        &mut self.common.output
    }

    /// The connection ends when the client has the last bytes.
    pub(crate) fn is_over(&self) -> bool {
        self.stage == Stage::Over
    }

    /// Why the gateway ended the connection, if it did.
    pub(crate) fn refusal(&self) -> Option<&Refusal> {
        self.ended.as_ref()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.stage == Stage::Open
    }

    /// How often the client must hear something.
    pub(crate) fn beat(&self) -> Option<Duration> {
        self.beat.filter(|_| self.is_open())
    }

    /// Messages that were sent to the client since this was asked.
    pub(crate) fn take_sent(&mut self) -> u64 {
        std::mem::take(&mut self.common.sent)
    }

    /// Whether a next frame can be read.
    pub(crate) fn listens(&self) -> bool {
        !matches!(self.stage, Stage::Admitting(_) | Stage::Claiming | Stage::Closing | Stage::Over)
            && self.common.storing_bytes <= self.common.limits.receive_bytes
    }

    /// Whether another message for the client has room.
    pub(crate) fn has_room(&self) -> bool {
        self.common.waiting_bytes < self.common.limits.waiting_bytes
    }

    /// Takes bytes from the client, until something is asked for or they are used up.
    pub(crate) fn take(&mut self, input: &mut BytesMut) -> Option<Asked> {
        loop {
            if let Some(asked) = self.common.asked.pop_front() {
                return Some(asked);
            }
            if !self.listens() {
                return None;
            }
            match self.step(input) {
                Ok(true) => {}
                Ok(false) => return None,
                Err(refusal) => self.end(refusal),
            }
        }
    }

    /// Reads one frame, or what stands before all frames. Returns whether there was one.
    fn step(&mut self, input: &mut BytesMut) -> Result<bool, Refusal> {
        if matches!(self.stage, Stage::Start | Stage::Admitted) {
            return Ok(self.begin(input));
        }
        let is_sasl = self.stage == Stage::Sasl;
        let max = if is_sasl { SASL_BYTES_MAX } else { self.common.limits.frame_bytes };
        let Some(frame::Frame { channel, mut body }) = frame::take(input, max)? else {
            return Ok(false);
        };
        if is_sasl {
            self.choose(codec::read(&body)?)?;
        } else if !body.is_empty() {
            let said = codec::take(&mut body)?;
            self.hear(channel, said, body)?;
        }
        Ok(true)
    }

    /// Reads which protocol the client speaks.
    fn begin(&mut self, input: &mut BytesMut) -> bool {
        let Some(header) = input.first_chunk::<8>().copied() else { return false };
        input.advance(header.len());
        match (header, self.stage) {
            (SASL, Stage::Start) => {
                self.common.output.extend_from_slice(&SASL);
                let external = self.is_certified.then_some("EXTERNAL");
                let known = external.into_iter().chain(["PLAIN", "ANONYMOUS"]);
                let known = known.map(Symbol::from).collect();
                let mechanisms = SaslMechanisms { sasl_server_mechanisms: known };
                frame::put(&mut self.common.output, 1, 0, &mechanisms, &[]);
                self.stage = Stage::Sasl;
            }
            (PLAIN, Stage::Start) => {
                self.common.output.extend_from_slice(&PLAIN);
                self.stage = Stage::Admitting(false);
                self.common.asked.push_back(Asked::Admit(None));
            }
            (PLAIN, _) => {
                self.common.output.extend_from_slice(&PLAIN);
                self.stage = Stage::Opening;
            }
            _ => {
                // The standard wants to hear which protocol is spoken here.
                self.common.output.extend_from_slice(&SASL);
                let text = "the client does not speak AMQP 1.0";
                self.ended = Some(Refusal::new(Condition::Framing, text));
                self.stage = Stage::Over;
            }
        }
        true
    }

    /// Reads how the client says who it is.
    fn choose(&mut self, init: SaslInit) -> Result<(), Refusal> {
        let response = init.initial_response.unwrap_or_default();
        let credentials = match init.mechanism.as_str() {
            "ANONYMOUS" => None,
            "EXTERNAL" if self.is_certified => None,
            "PLAIN" => {
                // A name to act for, which is not supported, then name and password.
                let mut parts = response.splitn(3, |byte| *byte == 0).skip(1);
                let name = parts.next().and_then(|name| std::str::from_utf8(name).ok());
                let (Some(name), Some(password)) = (name, parts.next()) else {
                    let text = "name and password of the client cannot be read";
                    return Err(Refusal::new(Condition::Decode, text));
                };
                Some((name.to_owned(), Bytes::copy_from_slice(password)))
            }
            mechanism => {
                let text = format!("{mechanism} is not supported: PLAIN and ANONYMOUS are");
                return Err(Refusal::new(Condition::NotImplemented, text));
            }
        };
        self.stage = Stage::Admitting(true);
        self.common.asked.push_back(Asked::Admit(credentials));
        Ok(())
    }

    /// The client is let in, or not.
    pub(crate) fn admitted(&mut self, admitted: Result<(), Refusal>) {
        let Stage::Admitting(is_sasl) = self.stage else { return };
        let code = match &admitted {
            Ok(()) => SaslCode::Ok,
            Err(refusal) if refusal.condition == Condition::Unauthorized => SaslCode::Auth,
            // After any other code, clients do not connect again.
            Err(_) => SaslCode::SysTemp,
        };
        if is_sasl {
            let outcome = SaslOutcome { code, additional_data: None };
            frame::put(&mut self.common.output, 1, 0, &outcome, &[]);
        }
        match admitted {
            Ok(()) => self.stage = if is_sasl { Stage::Admitted } else { Stage::Opening },
            Err(refusal) if is_sasl => {
                self.ended = Some(refusal);
                self.stage = Stage::Over;
            }
            Err(refusal) => {
                self.stage = Stage::Opening;
                self.end(refusal);
            }
        }
    }

    /// Acts on a frame. `payload` follows its first value.
    fn hear(&mut self, channel: u16, said: Performative, payload: Bytes) -> Result<(), Refusal> {
        if self.stage == Stage::Opening {
            let Performative::Open(open) = said else {
                let text = "the first frame of a connection opens it";
                return Err(Refusal::new(Condition::NotAllowed, text));
            };
            let open = Open::from(open);
            let most = self.common.limits.frame_bytes;
            self.common.frame_bytes = (open.frame_bytes as usize).clamp(FRAME_BYTES_MIN, most);
            // A frame that is late must not end the connection.
            self.beat = open.idle.map(|idle| idle / 2);
            self.stage = Stage::Claiming;
            self.common.asked.push_back(Asked::Open(open));
            return Ok(());
        }
        if let Performative::Begin(_) = said {
            // A client may use a channel again before it hears that its session has ended.
            self.ended(channel);
        }
        let common = &mut self.common;
        if let Performative::Begin(begin) = &said {
            let most = common.limits.sessions_max;
            if usize::from(channel) >= most || self.sessions.contains_key(&channel) {
                let text = format!("a connection has at most {most} sessions, each with a channel");
                return Err(Refusal::new(Condition::ResourceLimit, text));
            }
            self.sessions.insert(channel, Session::new(channel, begin, common));
            return Ok(());
        }
        if let Performative::Close(_) = said {
            self.stage = Stage::Closing;
            for session in self.sessions.values_mut() {
                session.end(common);
            }
            common.asked.push_back(Asked::Close);
            return Ok(());
        }
        let Some(session) = self.sessions.get_mut(&channel).filter(|session| !session.is_ending)
        else {
            let text = format!("there is no session on channel {channel}");
            return Err(Refusal::new(Condition::NotAllowed, text));
        };
        match said {
            Performative::Attach(attach) => session.attach(attach.into(), common),
            Performative::Flow(flow) => session.flow(&flow, common),
            Performative::Transfer(transfer) => session.transfer(transfer, payload, common),
            Performative::Disposition(disposition) => {
                session.settle(disposition, common);
                Ok(())
            }
            Performative::Detach(detach) => session.detach(&detach, common),
            Performative::End(_) => {
                session.end(common);
                common.asked.push_back(Asked::End(channel));
                Ok(())
            }
            Performative::Open(_) | Performative::Begin(_) | Performative::Close(_) => {
                Err(Refusal::new(Condition::NotAllowed, "the connection is open already"))
            }
        }
    }

    /// The client has its id, or hears why not.
    pub(crate) fn opened(&mut self, opened: Result<(), Refusal>) {
        if self.stage != Stage::Claiming {
            return;
        }
        self.put_open(opened.is_err());
        self.stage = Stage::Open;
        if let Err(refusal) = opened {
            self.end(refusal);
        }
    }

    fn put_open(&mut self, is_refused: bool) {
        let limits = self.common.limits;
        let mut properties = Fields::new();
        properties.insert("product".into(), Value::string("RingMQ"));
        properties.insert("version".into(), Value::string(env!("CARGO_PKG_VERSION")));
        if is_refused {
            // The client need not wait for an error: it comes.
            properties.insert("amqp:connection-establishment-failed".into(), Value::Bool(true));
        }
        let idle = u32::try_from(limits.idle.as_millis()).unwrap_or(u32::MAX);
        let open = performatives::Open {
            container_id: "ringmq-gateway".to_owned(),
            hostname: None,
            max_frame_size: (limits.frame_bytes as u32).into(),
            channel_max: ((limits.sessions_max - 1) as u16).into(),
            // The client sends something twice in this time.
            idle_time_out: Some(idle / 2),
            outgoing_locales: None,
            incoming_locales: None,
            offered_capabilities: symbols(&OFFERED),
            desired_capabilities: None,
            properties: Some(properties),
        };
        self.common.put(0, &open);
    }

    fn session(&mut self, id: LinkId) -> Option<(&mut Session, &mut Common)> {
        let Peer { sessions, common, .. } = self;
        sessions.get_mut(&id.channel).map(|session| (session, common))
    }

    /// A client gets a link, or hears why not. Returns whether it still wants the link.
    pub(crate) fn attached(&mut self, id: LinkId, attached: Result<Terminals, Refusal>) -> bool {
        let found = self.session(id);
        found.is_some_and(|(session, common)| session.attached(id, attached, common))
    }

    /// Something became of a message of the client.
    pub(crate) fn stored(&mut self, id: LinkId, answer: Answer) {
        self.common.storing_bytes -= answer.bytes;
        if let Some((session, common)) = self.session(id) {
            session.stored(id, answer, common);
        }
    }

    /// A message for the client.
    pub(crate) fn deliver(&mut self, id: LinkId, outgoing: Outgoing) {
        if let Some((session, common)) = self.session(id) {
            session.deliver(id, outgoing, common);
        }
    }

    /// There are no more messages than were delivered, of those that the client allowed up to here.
    pub(crate) fn dry(&mut self, id: LinkId, limit: u64) {
        if let Some((session, _)) = self.session(id) {
            session.dry(id, limit);
        }
    }

    /// What belonged to a link is tidied up.
    pub(crate) fn detached(&mut self, id: LinkId, done: Result<(), Refusal>) {
        if let Some((session, common)) = self.session(id) {
            session.detached(id, done, common);
        }
    }

    /// What belonged to a session is tidied up.
    pub(crate) fn ended(&mut self, channel: u16) {
        if self.sessions.get(&channel).is_some_and(|session| session.is_ending) {
            self.sessions.remove(&channel);
            if !self.is_over() {
                self.common.put(channel, &End { error: None });
            }
        }
    }

    /// Everything is tidied up, and the client may go.
    pub(crate) fn closed(&mut self) {
        if self.stage == Stage::Closing {
            self.common.put(0, &Close { error: None });
            self.stage = Stage::Over;
        }
    }

    /// Sends messages, as far as the client takes them.
    pub(crate) fn pump(&mut self) {
        if self.stage == Stage::Open {
            self.sessions.values_mut().for_each(|session| session.pump(&mut self.common));
        }
    }

    /// Ends the connection from this side.
    pub(crate) fn end(&mut self, refusal: Refusal) {
        if self.is_over() {
            return;
        }
        if matches!(self.stage, Stage::Opening | Stage::Claiming) {
            self.put_open(true);
            self.stage = Stage::Open;
        }
        if matches!(self.stage, Stage::Open | Stage::Closing) {
            self.common.put(0, &Close { error: Some(refusal.error()) });
        }
        self.stage = Stage::Over;
        self.ended = Some(refusal);
    }

    /// The connection has ended. If nobody closed it in good order, what the client had not settled counts
    /// as an attempt: one of these messages may have killed it.
    pub(crate) fn count_unsettled(&mut self) {
        if self.ended.as_ref().is_none_or(|refusal| refusal.condition != Condition::Forced) {
            self.sessions.values_mut().for_each(Session::fail_sent);
        }
    }

    /// Says that the gateway is still there.
    pub(crate) fn say_alive(&mut self) {
        frame::put_empty(&mut self.common.output);
    }
}
