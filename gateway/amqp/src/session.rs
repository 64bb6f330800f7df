//! One session of a connection: its links, and how many frames with messages each side takes.
//!
//! Invariants:
//! - a message of a client is answered when it is stored, and not before;
//! - no message is sent to a client beyond what its link and its session allow.

use super::frame;
use super::link::{Inlet, Link, LinkId, Partial, Payload, Stage, Way};
use super::outcome::State;
use super::outgoing::{Ending, Outgoing};
use super::peer::{Asked, Common, Terminals, symbols};
use super::performative::Attach;
use super::refusal::{Condition, Refusal};
use bytes::Bytes;
use fe2o3_amqp_types::definitions::{Handle, ReceiverSettleMode, Role, SenderSettleMode};
use fe2o3_amqp_types::performatives::{self, Begin, Detach, Disposition, Flow, Transfer};
use std::collections::BTreeMap;

/// Frames with messages that a client may send before the gateway says that it takes more.
const WINDOW: u32 = 2_048;
/// Bytes of a frame that are no part of its message.
const OVERHEAD_BYTES: usize = 64;

/// A message that a client has, and has not settled.
struct Sent {
    link: LinkId,
    outgoing: Outgoing,
}

/// See the module.
pub(super) struct Session {
    channel: u16,
    next_incoming: u32,
    incoming_window: u32,
    next_outgoing: u32,
    /// Frames with messages that the client takes.
    outgoing_window: u32,
    next_delivery: u32,
    /// By handle. Both sides use the same ones.
    links: BTreeMap<u32, Link>,
    /// By number of the delivery.
    sent: BTreeMap<u32, Sent>,
    /// The link that sent something last.
    turn: u32,
    pub(super) is_ending: bool,
}

impl Session {
    pub(super) fn new(channel: u16, begin: &Begin, common: &mut Common) -> Session {
        let session = Session {
            channel,
            next_incoming: begin.next_outgoing_id,
            incoming_window: WINDOW,
            next_outgoing: 0,
            outgoing_window: begin.incoming_window,
            next_delivery: 0,
            links: BTreeMap::new(),
            sent: BTreeMap::new(),
            turn: 0,
            is_ending: false,
        };
        let handles = common.limits.links_max.saturating_sub(1) as u32;
        let answer = Begin {
            remote_channel: Some(channel),
            next_outgoing_id: 0,
            incoming_window: WINDOW,
            outgoing_window: u32::MAX,
            handle_max: Handle(handles),
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        common.put(channel, &answer);
        session
    }

    fn link(&mut self, id: LinkId) -> Option<&mut Link> {
        self.links.get_mut(&id.handle).filter(|link| link.id == id)
    }

    pub(super) fn attach(&mut self, attach: Attach, common: &mut Common) -> Result<(), Refusal> {
        let handle = attach.handle;
        // A client may use a handle again before it hears that its link has ended.
        if let Some(link @ Link { stage: Stage::Detaching(_), .. }) = self.links.get_mut(&handle) {
            link.tidied.get_or_insert(Ok(()));
            if let Way::In(inlet) = &mut link.way {
                inlet.storing = 0;
            }
            let id = link.id;
            self.say_detached(id, common);
        }
        if self.links.contains_key(&handle) {
            let text = format!("handle {handle} belongs to another link");
            return Err(Refusal::new(Condition::HandleInUse, text));
        }
        if common.links >= common.limits.links_max {
            let text = format!("a connection has at most {} links", common.limits.links_max);
            return Err(Refusal::new(Condition::ResourceLimit, text));
        }
        common.links += 1;
        common.next_link += 1;
        let id = LinkId { channel: self.channel, handle, number: common.next_link };
        self.links.insert(handle, Link::new(id, &attach));
        common.asked.push_back(Asked::Attach(id, Box::new(attach)));
        Ok(())
    }

    /// The client gets the link, or hears why not. Returns whether it still wants it.
    pub(super) fn attached(
        &mut self,
        id: LinkId,
        attached: Result<Terminals, Refusal>,
        common: &mut Common,
    ) -> bool {
        let Some(link) = self.link(id).filter(|link| link.stage == Stage::Attaching) else {
            return false;
        };
        let is_sender = matches!(link.way, Way::Out(_));
        let (terminals, refusal) = match attached {
            Ok(terminals) => (terminals, None),
            Err(refusal) => (Terminals::default(), Some(refusal)),
        };
        let mode = match &link.way {
            Way::Out(outlet) if outlet.is_settled => SenderSettleMode::Settled,
            _ => SenderSettleMode::Unsettled,
        };
        let answer = performatives::Attach {
            name: link.name.clone(),
            handle: Handle(id.handle),
            role: if is_sender { Role::Sender } else { Role::Receiver },
            snd_settle_mode: mode,
            rcv_settle_mode: ReceiverSettleMode::First,
            source: terminals.source,
            target: terminals.target,
            unsettled: None,
            incomplete_unsettled: false,
            initial_delivery_count: is_sender.then_some(0),
            max_message_size: Some(common.limits.message_bytes as u64),
            offered_capabilities: symbols(&terminals.offered),
            desired_capabilities: None,
            properties: None,
        };
        link.stage = Stage::Open;
        common.put(self.channel, &answer);
        if let Some(refusal) = refusal {
            self.expel(id, &refusal, common);
            return false;
        }
        match self.links.get_mut(&id.handle).map(|link| &mut link.way) {
            Some(Way::In(_)) => self.replenish(id, common),
            Some(Way::Out(outlet)) if outlet.limit > 0 || outlet.drain => {
                let demand = outlet.demand();
                common.asked.push_back(Asked::Demand(id, demand));
            }
            _ => {}
        }
        true
    }

    /// Ends a link from this side.
    fn expel(&mut self, id: LinkId, refusal: &Refusal, common: &mut Common) {
        let Some(link) = self.link(id) else { return };
        if link.stage != Stage::Open {
            return;
        }
        link.stage = Stage::Expelled;
        let error = Some(refusal.error());
        common.put(self.channel, &Detach { handle: Handle(id.handle), closed: true, error });
        self.forget(id, common);
        common.asked.push_back(Asked::Detach(id, false));
    }

    /// Lets others have what waits for a link, and what its client has not settled.
    fn forget(&mut self, id: LinkId, common: &mut Common) {
        self.sent.retain(|_, sent| sent.link != id);
        match self.link(id).map(|link| &mut link.way) {
            Some(Way::Out(outlet)) => {
                let waiting = outlet.waiting.iter().map(Outgoing::len).sum::<usize>();
                common.waiting_bytes -= waiting;
                outlet.waiting.clear();
                outlet.begun = None;
            }
            Some(Way::In(inlet)) => {
                let partial = inlet.partial.take();
                common.partial_bytes -= partial.map_or(0, |partial| partial.payload.len());
            }
            None => {}
        }
    }

    pub(super) fn detach(&mut self, detach: &Detach, common: &mut Common) -> Result<(), Refusal> {
        let Some(link) = self.links.get_mut(&detach.handle.0) else { return Err(unattached()) };
        let (id, stage) = (link.id, link.stage);
        if stage == Stage::Expelled {
            self.links.remove(&detach.handle.0);
            common.links -= 1;
            return Ok(());
        }
        link.stage = Stage::Detaching(detach.closed);
        self.forget(id, common);
        common.asked.push_back(Asked::Detach(id, detach.closed));
        Ok(())
    }

    /// What belonged to a link is tidied up.
    pub(super) fn detached(&mut self, id: LinkId, done: Result<(), Refusal>, common: &mut Common) {
        if let Some(link) = self.link(id) {
            link.tidied = Some(done);
            self.say_detached(id, common);
        }
    }

    fn say_detached(&mut self, id: LinkId, common: &mut Common) {
        let Some(Link { stage: Stage::Detaching(is_closed), way, tidied: Some(done), .. }) =
            self.link(id)
        else {
            return;
        };
        if matches!(way, Way::In(inlet) if inlet.storing > 0) {
            return;
        }
        let error = done.as_ref().err().map(Refusal::error);
        let answer = Detach { handle: Handle(id.handle), closed: *is_closed, error };
        self.links.remove(&id.handle);
        common.links -= 1;
        common.put(self.channel, &answer);
    }

    /// Everything that the client has not settled could not be processed.
    pub(super) fn fail_sent(&mut self) {
        let sent = std::mem::take(&mut self.sent);
        sent.into_values().for_each(|sent| sent.outgoing.end(Ending::Failed));
    }

    /// Ends all links at once.
    pub(super) fn end(&mut self, common: &mut Common) {
        self.is_ending = true;
        let ids: Vec<LinkId> = self.links.values().map(|link| link.id).collect();
        for id in ids {
            self.forget(id, common);
            common.asked.push_back(Asked::Detach(id, false));
        }
        common.links -= self.links.len();
        self.links.clear();
    }

    pub(super) fn flow(&mut self, flow: &Flow, common: &mut Common) -> Result<(), Refusal> {
        // The client may not have seen the newest frames.
        let seen = flow.next_incoming_id.unwrap_or(0);
        let on_the_way = self.next_outgoing.wrapping_sub(seen);
        self.outgoing_window = flow.incoming_window.saturating_sub(on_the_way);
        let Some(Handle(handle)) = flow.handle else {
            if flow.echo {
                self.put_flow(None, common);
            }
            return Ok(());
        };
        let Some(link) = self.links.get_mut(&handle) else { return Err(unattached()) };
        let (id, stage) = (link.id, link.stage);
        if let Way::Out(outlet) = &mut link.way {
            outlet.allow(flow);
            if stage == Stage::Open {
                let demand = outlet.demand();
                common.asked.push_back(Asked::Demand(id, demand));
            }
        }
        if flow.echo {
            self.put_flow(Some(handle), common);
        }
        Ok(())
    }

    /// Says how many frames and messages are expected, or were sent.
    fn put_flow(&self, handle: Option<u32>, common: &mut Common) {
        let link = handle.and_then(|handle| self.links.get(&handle));
        let counts = link.map(|link| match &link.way {
            Way::In(inlet) => (inlet.count, inlet.credit, 0),
            Way::Out(outlet) => (outlet.sent as u32, outlet.credit(), outlet.waiting.len() as u32),
        });
        let flow = Flow {
            next_incoming_id: Some(self.next_incoming),
            incoming_window: self.incoming_window,
            next_outgoing_id: self.next_outgoing,
            outgoing_window: u32::MAX,
            handle: link.map(|link| Handle(link.id.handle)),
            delivery_count: counts.map(|(count, ..)| count),
            link_credit: counts.map(|(_, credit, _)| credit),
            available: counts.map(|(.., available)| available),
            drain: matches!(link, Some(Link { way: Way::Out(outlet), .. }) if outlet.drain),
            echo: false,
            properties: None,
        };
        common.put(self.channel, &flow);
    }

    /// Lets the client send more messages, if it may send few.
    fn replenish(&mut self, id: LinkId, common: &mut Common) {
        let most = common.limits.credit;
        let Some(Link { way: Way::In(inlet), stage: Stage::Open, .. }) = self.link(id) else {
            return;
        };
        let room = most.saturating_sub(inlet.storing);
        if inlet.credit <= most / 2 && room > inlet.credit {
            inlet.credit = room;
            self.put_flow(Some(id.handle), common);
        }
    }

    pub(super) fn transfer(
        &mut self,
        transfer: Transfer,
        payload: Bytes,
        common: &mut Common,
    ) -> Result<(), Refusal> {
        if self.incoming_window == 0 {
            let text = "the client sends more frames than the session takes";
            return Err(Refusal::new(Condition::WindowViolation, text));
        }
        self.next_incoming = self.next_incoming.wrapping_add(1);
        self.incoming_window -= 1;
        if self.incoming_window <= WINDOW / 2 {
            self.incoming_window = WINDOW;
            self.put_flow(None, common);
        }
        let Some(link) = self.links.get_mut(&transfer.handle.0) else { return Err(unattached()) };
        let (id, stage) = (link.id, link.stage);
        let Way::In(inlet) = &mut link.way else {
            let text = "the client sends messages on a link that is for its own ones";
            return Err(Refusal::new(Condition::NotAllowed, text));
        };
        let transaction = match &inlet.partial {
            Some(partial) => partial.transaction.clone(),
            None => State::of(transfer.state.clone()).split().0,
        };
        if stage != Stage::Open {
            // It may not know yet that the link has ended.
            spoil(
                transaction,
                Refusal::new(Condition::NotAllowed, "its producer has ended"),
                common,
            );
            return Ok(());
        }
        match receive(inlet, transfer, payload, common) {
            Ok(Some(partial)) => {
                let Partial { delivery, is_settled, transaction, payload } = partial;
                let payload = payload.whole();
                inlet.storing += 1;
                common.storing_bytes += payload.len();
                let incoming = Incoming { delivery, is_settled, transaction, payload };
                common.asked.push_back(Asked::Store(id, incoming));
            }
            // It was aborted, and has used a credit.
            Ok(None) if inlet.partial.is_none() => self.replenish(id, common),
            Ok(None) => {}
            Err(refusal) => {
                self.expel(id, &refusal, common);
                spoil(transaction, refusal, common);
            }
        }
        Ok(())
    }

    /// A message of a client is stored, or something else became of it.
    pub(super) fn stored(&mut self, id: LinkId, answer: Answer, common: &mut Common) {
        let Some(link) = self.link(id) else { return };
        if let Way::In(inlet) = &mut link.way {
            inlet.storing = inlet.storing.saturating_sub(1);
        }
        if !answer.is_settled {
            let number = answer.delivery;
            common.put(self.channel, &settled(Role::Receiver, number, number, &answer.state));
        }
        self.replenish(id, common);
        self.say_detached(id, common);
    }

    /// The client says what became of messages that it got.
    pub(super) fn settle(&mut self, disposition: Disposition, common: &mut Common) {
        let Disposition { role, first, last, settled: is_settled, state, .. } = disposition;
        let (last, state) = (last.unwrap_or(first), State::of(state));
        if role != Role::Receiver {
            return;
        }
        // Numbers begin anew after the highest one.
        let (end, again) = if first <= last { (last, None) } else { (u32::MAX, Some(0..=last)) };
        let ranges = std::iter::once(first..=end).chain(again);
        let found: Vec<u32> =
            ranges.flat_map(|range| self.sent.range(range).map(|(id, _)| *id)).collect();
        let (transaction, state) = state.split();
        if state == State::Open && !is_settled {
            return;
        }
        for number in &found {
            let Some(Sent { outgoing, .. }) = self.sent.remove(number) else { continue };
            let ending = Ending::of(&state);
            match &transaction {
                Some(id) => {
                    common.asked.push_back(Asked::Promise(id.clone(), ending, outgoing.done));
                }
                None => outgoing.end(ending),
            }
        }
        if !is_settled && !found.is_empty() {
            let state = match transaction {
                Some(id) => State::Transactional(id, Box::new(state)),
                None => state,
            };
            common.put(self.channel, &settled(Role::Sender, first, last, &state));
        }
    }

    /// A message for the client. It is dropped if the link has ended, and others get it.
    pub(super) fn deliver(&mut self, id: LinkId, outgoing: Outgoing, common: &mut Common) {
        if let Some(Link { way: Way::Out(outlet), stage: Stage::Open, .. }) = self.link(id) {
            common.waiting_bytes += outgoing.len();
            outlet.waiting.push_back(outgoing);
        }
    }

    /// There are no more messages for a client that wants to know it.
    pub(super) fn dry(&mut self, id: LinkId, limit: u64) {
        if let Some(Link { way: Way::Out(outlet), .. }) = self.link(id) {
            outlet.dry = outlet.dry.max(limit + outlet.skipped);
        }
    }

    /// Sends what waits, as far as the client allows it.
    pub(super) fn pump(&mut self, common: &mut Common) {
        let after = self.links.range(self.turn.saturating_add(1)..).map(|(handle, _)| *handle);
        let before = self.links.range(..=self.turn).map(|(handle, _)| *handle);
        let turns: Vec<u32> = after.chain(before).collect();
        for handle in turns {
            while common.has_output_room() && self.send_frame(handle, common) {
                self.turn = handle;
            }
            self.say_dry(handle, common);
        }
    }

    /// Tells a client that there are no more messages, once it has all.
    fn say_dry(&mut self, handle: u32, common: &mut Common) {
        let Some(Link { way: Way::Out(outlet), stage: Stage::Open, .. }) =
            self.links.get_mut(&handle)
        else {
            return;
        };
        let is_done = outlet.drain && outlet.waiting.is_empty();
        if is_done && (outlet.dry >= outlet.limit || outlet.credit() == 0) {
            outlet.skipped += u64::from(outlet.credit());
            outlet.sent = outlet.sent.max(outlet.limit);
            self.put_flow(Some(handle), common);
            if let Some(Link { way: Way::Out(outlet), .. }) = self.links.get_mut(&handle) {
                outlet.drain = false;
            }
        }
    }

    /// Sends one frame of the first message that waits for a link. Returns whether it could.
    fn send_frame(&mut self, handle: u32, common: &mut Common) -> bool {
        let Some(Link { id, way: Way::Out(outlet), stage: Stage::Open, .. }) =
            self.links.get_mut(&handle)
        else {
            return false;
        };
        if self.outgoing_window == 0 || outlet.begun.is_none() && outlet.credit() == 0 {
            return false;
        }
        let Some(outgoing) = outlet.waiting.front() else { return false };
        let is_first = outlet.begun.is_none();
        let (delivery, begin) = outlet.begun.unwrap_or((self.next_delivery, 0));
        let room = common.frame_bytes - OVERHEAD_BYTES;
        let end = outgoing.len().min(begin + room);
        let more = end < outgoing.len();
        if is_first {
            self.next_delivery = self.next_delivery.wrapping_add(1);
            outlet.sent += 1;
        }
        let performative = Transfer {
            handle: Handle(handle),
            delivery_id: is_first.then_some(delivery),
            delivery_tag: is_first.then(|| delivery.to_be_bytes().to_vec().into()),
            message_format: is_first.then_some(0),
            settled: Some(outlet.is_settled),
            more,
            rcv_settle_mode: None,
            state: None,
            resume: false,
            aborted: false,
            batchable: false,
        };
        let payload = &outgoing.payload[begin..end];
        frame::put(&mut common.output, 0, self.channel, &performative, payload);
        self.next_outgoing = self.next_outgoing.wrapping_add(1);
        self.outgoing_window -= 1;
        if more {
            outlet.begun = Some((delivery, end));
            return true;
        }
        outlet.begun = None;
        if let Some(outgoing) = outlet.waiting.pop_front() {
            common.waiting_bytes -= outgoing.len();
            common.sent += 1;
            if outlet.is_settled {
                outgoing.end(Ending::Accepted);
            } else {
                let sent = Sent { link: *id, outgoing: outgoing.without_payload() };
                self.sent.insert(delivery, sent);
            }
        }
        true
    }
}

/// The frame that settles these deliveries.
fn settled(role: Role, first: u32, last: u32, state: &State) -> Disposition {
    let (last, state) = (Some(last), state.written());
    Disposition { role, first, last, settled: true, state, batchable: false }
}

/// A message is lost. Clients do not wait for answers in a transaction, so its commit has to fail.
fn spoil(transaction: Option<Bytes>, refusal: Refusal, common: &mut Common) {
    common.asked.extend(transaction.map(|id| Asked::Spoil(id, refusal)));
}

fn unattached() -> Refusal {
    Refusal::new(Condition::UnattachedHandle, "a frame names a link that does not exist")
}

/// Adds a frame to its message. Returns the message if this was its last one.
fn receive(
    inlet: &mut Inlet,
    transfer: Transfer,
    payload: Bytes,
    common: &mut Common,
) -> Result<Option<Partial>, Refusal> {
    let mut partial = match inlet.partial.take() {
        Some(partial) => {
            common.partial_bytes -= partial.payload.len();
            partial
        }
        None => {
            if inlet.credit == 0 {
                let text = "the client sends more messages than the link takes";
                return Err(Refusal::new(Condition::TransferLimit, text));
            }
            inlet.credit -= 1;
            inlet.count = inlet.count.wrapping_add(1);
            let delivery = transfer.delivery_id.ok_or_else(|| {
                Refusal::new(Condition::InvalidField, "the first frame of a message has no number")
            })?;
            let (transaction, _) = State::of(transfer.state).split();
            Partial { delivery, is_settled: false, transaction, payload: Payload::Empty }
        }
    };
    if transfer.aborted {
        return Ok(None);
    }
    partial.is_settled |= transfer.settled == Some(true);
    let (bytes, most) = (partial.payload.len() + payload.len(), common.limits.message_bytes);
    if bytes > most {
        let text = format!("a message has more than {most} bytes, which is the limit");
        return Err(Refusal::new(Condition::MessageSize, text));
    }
    partial.payload.push(payload);
    if !transfer.more {
        return Ok(Some(partial));
    }
    if common.partial_bytes + bytes > common.limits.receive_bytes {
        let text = "the client begins more messages than the gateway keeps until they are complete";
        return Err(Refusal::new(Condition::ResourceLimit, text));
    }
    common.partial_bytes += bytes;
    inlet.partial = Some(partial);
    Ok(None)
}

/// A complete message of a client.
#[derive(Debug, PartialEq)]
pub(crate) struct Incoming {
    pub(crate) delivery: u32,
    /// The client wants no answer.
    pub(crate) is_settled: bool,
    pub(crate) transaction: Option<Bytes>,
    pub(crate) payload: Bytes,
}

/// What became of a message of a client.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) delivery: u32,
    pub(crate) is_settled: bool,
    /// Length of the message.
    pub(crate) bytes: usize,
    pub(crate) state: State,
}
