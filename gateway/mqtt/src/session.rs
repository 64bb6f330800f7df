//! One client's connection as a state machine without I/O: packets in, packets and [`Asked`] out.
//!
//! Invariants:
//! - a packet is read only when everything before it was decided: a client may send without waiting for
//!   answers, and the order of its packets counts. Only a PINGREQ may overtake ([`Session::take_pings`]);
//! - messages are acknowledged in the order in which they came, each after it is stored;
//! - with quality of service 2, both sides forget a packet id step by step, and each step is noted where
//!   other gateways find it ([`Step`]) before the client hears of it;
//! - a rejected message of which its client is not told is counted ([`Session::take_dropped`]).

use super::messages;
use super::names::{self, NameLimits};
use super::packet::{Connect, Packet, Permanence, Publish, Reason, Refusal, Wanted};
use super::shared::{self, Done};
use super::wire::{Outgoing, TooLarge, Welcome, Wire};
use bytes::BytesMut;
use ringmq_gateway_base::Config;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

/// Bytes that wait to be written before no more messages are sent.
const OUTPUT_BYTES: usize = 64 << 10;

/// Limits of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) names: NameLimits,
    pub(crate) packet_bytes: usize,
    /// Messages that a client sends before the first is acknowledged.
    pub(crate) receive_max: u16,
    /// Bytes of them.
    pub(crate) receive_bytes: usize,
    /// Messages that a client gets before it acknowledges the first.
    pub(crate) unacknowledged_max: usize,
    /// Bytes of them.
    pub(crate) unacknowledged_bytes: usize,
    pub(crate) client_id_bytes: usize,
    /// Messages with the retain flag are delivered, and not kept.
    pub(crate) forgets_retained: bool,
    /// A client without reason codes gets an acknowledgement for a message that is rejected permanently.
    pub(crate) drops_rejected: bool,
}

impl Limits {
    pub(crate) fn of(config: &Config) -> Limits {
        let (bytes, levels) = (config.mqtt_topic_bytes_max, config.mqtt_topic_levels_max);
        Limits {
            names: NameLimits { bytes, levels },
            packet_bytes: config.mqtt_packet_bytes_max,
            receive_max: config.mqtt_receive_max,
            receive_bytes: config.request_bytes_max,
            unacknowledged_max: config.mqtt_unacknowledged_max,
            unacknowledged_bytes: config.mqtt_waiting_bytes_max,
            client_id_bytes: config.mqtt_client_id_bytes_max,
            forgets_retained: config.mqtt_forget_retained,
            drops_rejected: config.mqtt_drop_rejected,
        }
    }
}

/// Packet ids of messages with quality of service 2 that are in use since an earlier connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Numbers {
    /// Of messages of the client, which may be stored.
    pub(crate) incoming: Vec<u16>,
    /// Of messages that the client has, and must forget.
    pub(crate) releasing: Vec<u16>,
}

/// What a session needs others for.
#[derive(Debug, PartialEq)]
pub(crate) enum Asked {
    /// Find out who the client is, then call [`Session::admitted`].
    Admit(Box<Connect>),
    /// Store a message, then call [`Session::stored`] with this number.
    Store(u64, Publish),
    /// Subscribe to those that are not refused, then call [`Session::subscribed`].
    Subscribe(Vec<Result<Wanted, Refusal>>),
    /// End these subscriptions, then call [`Session::unsubscribed`].
    Unsubscribe(Vec<String>),
    /// Note this durably, then call [`Session::noted`], in the same order.
    Note(Step),
}

/// What happened to a message with quality of service 2, by its packet id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// The client has a message.
    Received(u16),
    /// It will take another message with this id.
    Completed(u16),
    /// The client knows that its message has arrived.
    Released(u16),
}

/// A message of the client with quality of service 2.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Incoming {
    Storing,
    Stored,
    /// It came on an earlier connection, and may be stored.
    Unsure,
    Released,
    /// It is released, and no record names it: it came after the last one, or was finished before.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The first packet has not come.
    New,
    /// An answer is due before the next packet is read. With the packet id of a request.
    Deciding(u16),
    Open,
}

/// A message that is being stored.
struct Storing {
    id: Option<u16>,
    qos: u8,
    bytes: usize,
    ended: Option<Result<(), Refusal>>,
}

/// See the module.
pub(crate) struct Session {
    wire: Wire,
    limits: Limits,
    stage: Stage,
    /// By packet id, the messages with quality of service 2 that the client has not released.
    incoming: HashMap<u16, Incoming>,
    /// Packet ids of an earlier connection that the client must forget.
    releasing: Vec<u16>,
    storing: VecDeque<Storing>,
    storing_bytes: usize,
    /// Number of the first message that is being stored.
    first: u64,
    dropped: u64,
    /// By packet id, the messages that the client has not acknowledged: their bytes, and who waits for it.
    unacknowledged: HashMap<u16, (usize, Option<Done>)>,
    unacknowledged_bytes: usize,
    /// The client has a will, which waits for this many seconds.
    will: Option<u32>,
    /// For how many seconds its session lasts, if the client changed that when it left.
    expiry: Option<u32>,
    /// Why the gateway ended the connection.
    ended: Option<Refusal>,
}

impl Session {
    pub(crate) fn new(limits: Limits) -> Session {
        Session {
            wire: Wire::new(limits.packet_bytes, limits.receive_max),
            limits,
            stage: Stage::New,
            incoming: HashMap::new(),
            releasing: Vec::new(),
            storing: VecDeque::new(),
            storing_bytes: 0,
            first: 0,
            dropped: 0,
            unacknowledged: HashMap::new(),
            unacknowledged_bytes: 0,
            will: None,
            expiry: None,
            ended: None,
        }
    }

    /// Bytes for the client.
    pub(crate) fn output(&mut self) -> &mut BytesMut {
        self.wire.output()
    }

    /// The connection ends when the client has the last bytes.
    pub(crate) fn is_over(&self) -> bool {
        self.wire.is_closed()
    }

    /// Why the gateway ended the connection, if it did.
    pub(crate) fn ended(&self) -> Option<&Refusal> {
        self.ended.as_ref()
    }

    /// How long the client may be silent.
    pub(crate) fn keep_alive(&self) -> Option<Duration> {
        self.wire.keep_alive()
    }

    /// Whether a next packet can be read.
    pub(crate) fn listens(&self) -> bool {
        // Clients of version 3.1.1 do not know how many messages they may send: they wait.
        let most = usize::from(self.limits.receive_max);
        !self.is_over()
            && !matches!(self.stage, Stage::Deciding(_))
            && self.storing.len() < most
            && self.storing_bytes <= self.limits.receive_bytes
    }

    /// Takes bytes from the client, until something is asked for or they are used up.
    pub(crate) fn take(&mut self, input: &mut BytesMut) -> Option<Asked> {
        while self.listens() {
            match self.wire.take(input) {
                Ok(None) => return None,
                Ok(Some(packet)) => {
                    if let Some(asked) = self.decide(packet) {
                        return Some(asked);
                    }
                }
                Err(refusal) => self.ended = Some(refusal),
            }
        }
        // Messages may wait for a broker for longer than the client waits for a PINGRESP.
        while self.stage == Stage::Open
            && !self.is_over()
            && let Some(mut small) = take_small(input)
        {
            match self.wire.take(&mut small).map(|packet| self.decide(packet?)) {
                Ok(None) => {}
                Ok(asked) => return asked,
                Err(refusal) => self.ended = Some(refusal),
            }
        }
        None
    }

    /// Responds to the PINGREQs of an admitted client ahead of the packets before them.
    pub(crate) fn take_pings(&mut self, input: &mut BytesMut) {
        if let Err(refusal) = self.wire.take_pings(input) {
            self.ended = Some(refusal);
        }
    }

    fn decide(&mut self, packet: Packet) -> Option<Asked> {
        match packet {
            Packet::Connect(connect) => return self.connect(connect),
            Packet::Publish(publish) => return self.publish(publish),
            Packet::Acknowledged(id) => {
                if let Some((bytes, done)) = self.unacknowledged.remove(&id) {
                    self.unacknowledged_bytes -= bytes;
                    shared::finish(done);
                }
            }
            Packet::Subscribe { id, filters } => {
                self.stage = Stage::Deciding(id);
                let checked = filters.into_iter().map(|wanted| self.check_filter(wanted));
                return Some(Asked::Subscribe(checked.collect()));
            }
            Packet::Unsubscribe { id, filters } => {
                self.stage = Stage::Deciding(id);
                return Some(Asked::Unsubscribe(filters));
            }
            Packet::Received { id, is_refused } => {
                if let Some((bytes, _)) = self.unacknowledged.get_mut(&id) {
                    self.unacknowledged_bytes -= std::mem::take(bytes);
                }
                if !is_refused {
                    return Some(Asked::Note(Step::Received(id)));
                }
                shared::finish(self.unacknowledged.remove(&id).and_then(|(_, done)| done));
            }
            Packet::Completed(id) => {
                self.unacknowledged.remove(&id);
                return Some(Asked::Note(Step::Completed(id)));
            }
            Packet::Released(id) => match self.incoming.get_mut(&id) {
                // The answer is on its way.
                Some(Incoming::Released | Incoming::Unknown) => {}
                Some(state) => {
                    *state = Incoming::Released;
                    return Some(Asked::Note(Step::Released(id)));
                }
                // Without a note, the next message with this id would be taken for the stored one.
                None => {
                    self.incoming.insert(id, Incoming::Unknown);
                    return Some(Asked::Note(Step::Released(id)));
                }
            },
            Packet::Disconnect { is_quiet, expiry } => {
                if is_quiet {
                    self.will = None;
                }
                self.expiry = expiry;
                self.wire.leave();
            }
        }
        None
    }

    fn connect(&mut self, connect: Box<Connect>) -> Option<Asked> {
        if let Err(refusal) = self.check_connect(&connect) {
            self.refuse(refusal);
            return None;
        }
        self.will = connect.will.as_ref().map(|_| connect.will_delay);
        self.stage = Stage::Deciding(0);
        Some(Asked::Admit(connect))
    }

    fn check_connect(&self, connect: &Connect) -> Result<(), Refusal> {
        let (length, most) = (connect.client.len(), self.limits.client_id_bytes);
        if length > most {
            let text = format!("the client id has {length} bytes, and at most {most} are allowed");
            return Err(Refusal::new(Reason::BadClientId, text));
        }
        if connect.client.is_empty() && !connect.is_clean && !connect.is_told {
            let text = "a client without an id needs a clean session";
            return Err(Refusal::new(Reason::BadClientId, text));
        }
        if connect.method.is_some() {
            let text = "clients must authenticate with a user name and password";
            return Err(Refusal::new(Reason::BadMethod, text));
        }
        let Some(will) = &connect.will else { return Ok(()) };
        // Its client is gone when it is published, and would not hear of a refusal.
        self.check_name(&will.name).and_then(|()| messages::check(&will.properties))
    }

    fn check_name(&self, name: &str) -> Result<(), Refusal> {
        // A name that is not merely too long violates the protocol.
        let is_valid = || !name.is_empty() && names::is_text(name) && names::is_exact(name);
        let bad = |text| match is_valid() {
            true => Refusal::permanent(Reason::BadName, text),
            false => Refusal::new(Reason::BadName, text),
        };
        self.limits.names.check_name(name).map_err(bad)?;
        if names::is_reserved(name) && !names::is_bridge_state(name) {
            let text = "topics that begin with $ belong to the server";
            return Err(Refusal::permanent(Reason::NotAuthorized, text));
        }
        Ok(())
    }

    fn check_filter(&self, wanted: Wanted) -> Result<Wanted, Refusal> {
        let bad = |text| Refusal::new(Reason::BadFilter, text);
        if let Some((name, _)) = shared::parts(&wanted.filter)
            && (name.is_empty() || !names::is_exact(name))
        {
            let text = "a shared subscription has a name: $share/NAME/FILTER";
            return Err(bad(text.to_owned()));
        }
        self.limits.names.check_filter(shared::plain(&wanted.filter)).map_err(bad)?;
        Ok(wanted)
    }

    fn publish(&mut self, mut publish: Publish) -> Option<Asked> {
        if publish.id == Some(0) {
            self.end(Refusal::new(Reason::Malformed, "a packet id is above 0"));
            return None;
        }
        let number = self.first + self.storing.len() as u64;
        let (bytes, qos) = (publish.body.len(), publish.qos);
        if let Some(id) = publish.id.filter(|_| qos > 1) {
            // Until its PUBREL, a packet id names the same message, whatever the DUP flag says.
            publish.is_repeat |= self.incoming.get(&id) == Some(&Incoming::Unsure);
            match self.incoming.get(&id) {
                None | Some(Incoming::Unsure) => drop(self.incoming.insert(id, Incoming::Storing)),
                Some(Incoming::Stored) => {
                    self.wire.received(id, Ok(()));
                    return None;
                }
                // Its answer is on its way.
                Some(Incoming::Storing | Incoming::Released | Incoming::Unknown) => return None,
            }
        }
        self.storing_bytes += bytes;
        self.storing.push_back(Storing { id: publish.id, qos, bytes, ended: None });
        if let Err(refusal) = self.check_name(&publish.name) {
            self.stored(number, Err(refusal));
            return None;
        }
        Some(Asked::Store(number, publish))
    }

    /// The client is let in, or not. `numbers`: packet ids that are in use since an earlier connection.
    pub(crate) fn admitted(&mut self, admitted: Result<(&Welcome, Numbers), Refusal>) {
        match admitted {
            Ok((welcome, numbers)) => {
                self.stage = Stage::Open;
                self.wire.accept(welcome, !self.limits.forgets_retained);
                self.incoming =
                    numbers.incoming.into_iter().map(|id| (id, Incoming::Unsure)).collect();
                self.releasing = last_first(numbers.releasing);
                self.release_earlier();
            }
            Err(refusal) => self.refuse(refusal),
        }
    }

    /// Tells the client to forget the packet id of a message that it may have, and does not get again.
    pub(crate) fn release_unsent(&mut self, id: u16) {
        self.releasing.push(id);
        self.release_earlier();
    }

    /// Tells the client to forget packet ids of an earlier connection, as far as it takes that now.
    fn release_earlier(&mut self) {
        while !self.is_over()
            && let Some(id) = self.releasing.pop()
        {
            if !self.wire.release_earlier(id) {
                self.releasing.push(id);
                return;
            }
        }
    }

    fn refuse(&mut self, refusal: Refusal) {
        self.will = None;
        self.wire.refuse(&refusal);
        self.ended = Some(refusal);
    }

    /// Whether the client cannot be told that a message has failed, and will send it again.
    pub(crate) fn is_ended_by(&self, refusal: &Refusal) -> bool {
        refusal.reason == Reason::Busy || !self.wire.is_5()
    }

    /// A client that was disconnected for this would resend the message for ever, and never get to its later
    /// ones. MQTT 3.1.1 allows an acknowledgement instead (3.3.5-2).
    fn acknowledges_despite(&self, refusal: &Refusal) -> bool {
        refusal.permanence == Permanence::Permanent
            && self.limits.drops_rejected
            && !self.wire.is_5()
    }

    /// How many messages were rejected since the last call, without the client being told.
    pub(crate) fn take_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.dropped)
    }

    /// Whether the client waits for a response to the message with this number.
    pub(crate) fn is_awaited(&self, number: u64) -> bool {
        let at = number.checked_sub(self.first);
        at.and_then(|at| self.storing.get(at as usize)).is_some_and(|it| it.id.is_some())
    }

    /// A message is stored, or was refused.
    pub(crate) fn stored(&mut self, number: u64, stored: Result<(), Refusal>) {
        let at = number.checked_sub(self.first).map(|at| at as usize);
        if let Some(storing) = at.and_then(|at| self.storing.get_mut(at)) {
            storing.ended = Some(stored);
        }
        while let Some(Storing { ended: Some(_), .. }) = self.storing.front() {
            let Some(Storing { id, qos, bytes, ended }) = self.storing.pop_front() else { break };
            self.first += 1;
            self.storing_bytes -= bytes;
            let Some(mut ended) = ended else { continue };
            if let Err(refusal) = &ended {
                if id.is_none() || self.acknowledges_despite(refusal) {
                    self.dropped += 1;
                    ended = Ok(());
                } else if self.is_ended_by(refusal) {
                    self.end(refusal.clone());
                }
            }
            let Some(id) = id else { continue };
            if qos > 1 {
                match &ended {
                    Ok(()) => self.incoming.insert(id, Incoming::Stored),
                    Err(_) => self.incoming.remove(&id),
                };
            }
            if !self.is_over() {
                match qos {
                    2 => self.wire.received(id, ended.as_ref().copied()),
                    _ => self.wire.acknowledge(id, ended.as_ref().copied()),
                }
            }
        }
    }

    /// Takes the handle that reports the delivery of the message of this step.
    pub(crate) fn take_done(&mut self, step: Step) -> Option<Done> {
        let Step::Received(id) = step else { return None };
        self.unacknowledged.get_mut(&id)?.1.take()
    }

    /// A step is noted durably.
    pub(crate) fn noted(&mut self, step: Step) {
        if self.is_over() {
            return;
        }
        match step {
            Step::Received(id) => self.wire.release(id),
            Step::Completed(_) => self.release_earlier(),
            Step::Released(id) => {
                let is_known = self.incoming.remove(&id) != Some(Incoming::Unknown);
                self.wire.complete(id, is_known);
            }
        }
    }

    /// The answer to a request that was decided.
    fn decided(&mut self) -> u16 {
        match std::mem::replace(&mut self.stage, Stage::Open) {
            Stage::Deciding(id) => id,
            Stage::New | Stage::Open => 0,
        }
    }

    /// What became of each filter, with the quality of service that was granted.
    pub(crate) fn subscribed(&mut self, results: &[Result<u8, Refusal>]) {
        let id = self.decided();
        if !self.is_over() {
            self.wire.subscribed(id, results);
        }
    }

    /// Whether the client had each filter.
    pub(crate) fn unsubscribed(&mut self, had: &[bool]) {
        let id = self.decided();
        if !self.is_over() {
            self.wire.unsubscribed(id, had);
        }
    }

    /// Whether the client takes another message now.
    pub(crate) fn has_room(&mut self) -> bool {
        // Clients expect the answer to a subscription before its messages.
        self.stage == Stage::Open
            && self.releasing.is_empty()
            && !self.is_over()
            && self.wire.output().len() < OUTPUT_BYTES
            && self.unacknowledged.len() < self.limits.unacknowledged_max
            && self.unacknowledged_bytes <= self.limits.unacknowledged_bytes
            && self.wire.vacancy() > 0
    }

    /// Whether a message with this packet id is on its way to the client.
    pub(crate) fn uses(&self, id: u16) -> bool {
        self.unacknowledged.contains_key(&id)
    }

    /// Sends a message to the client. `done` is told when the client has it.
    pub(crate) fn send(
        &mut self,
        message: &Outgoing<'_>,
        done: &mut Option<Done>,
    ) -> Result<(), TooLarge> {
        if let Some(id) = self.wire.publish(message)? {
            self.unacknowledged.insert(id, (message.body.len(), done.take()));
            self.unacknowledged_bytes += message.body.len();
        } else {
            shared::finish(done.take());
        }
        Ok(())
    }

    /// Ends the connection from this side.
    pub(crate) fn end(&mut self, refusal: Refusal) {
        if self.is_over() {
            return;
        }
        self.wire.disconnect(&refusal);
        self.ended = Some(refusal);
    }

    /// The client was silent for longer than it said.
    pub(crate) fn silent(&mut self) {
        if !self.is_over() {
            self.wire.silent();
            self.ended =
                Some(Refusal::new(Reason::Unspecified, "the client exceeded the idle timeout"));
        }
    }

    /// For how many seconds its session lasts, if the client changed that when it left.
    pub(crate) fn expiry(&self) -> Option<u32> {
        self.expiry
    }

    /// After how many seconds the will is published, if the connection ends now. `None`: it is not.
    pub(crate) fn will_delay(&self) -> Option<u32> {
        self.will
    }
}

/// Takes the next packet if it is a PINGREQ or an acknowledgement, and is there as a whole.
fn take_small(input: &mut BytesMut) -> Option<BytesMut> {
    let &[first, length @ ..0x80, ..] = &input[..] else { return None };
    let bytes = 2 + usize::from(length);
    (matches!(first >> 4, 4..=7 | 12) && bytes <= input.len()).then(|| input.split_to(bytes))
}

/// Sorts packet ids so that the oldest is the last: some clients hand a message to their program when
/// it is released. The ids of a queue rise, and begin anew after the highest one.
fn last_first(mut ids: Vec<u16>) -> Vec<u16> {
    ids.sort_unstable();
    let before = |at: usize| ids[(at + ids.len() - 1) % ids.len()];
    let gap = |at: &usize| ids[*at].wrapping_sub(before(*at)) & (u16::MAX >> 1);
    let oldest = (0..ids.len()).max_by_key(gap).unwrap_or(0);
    ids.rotate_left(oldest);
    ids.reverse();
    ids
}

#[cfg(test)]
mod tests {
    #[test]
    fn packet_ids_are_released_in_the_order_of_their_messages() {
        assert_eq!(super::last_first(vec![40_001, 40_000, 40_005]), [40_005, 40_001, 40_000]);
        assert_eq!(super::last_first(vec![32_768, 65_534, 65_535]), [32_768, 65_535, 65_534]);
        assert!(super::last_first(Vec::new()).is_empty());
    }
}
