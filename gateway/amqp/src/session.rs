//! One AMQP session: its links, and the transfer windows of both sides.
//!
//! Invariants:
//! - a client's message is settled only after it is stored;
//! - no message is sent to a client beyond what its link and its session allow.

use super::error::{AmqpCondition, AmqpError};
use super::frame;
use super::link::{
    AmqpLink, InboundLink, LinkDirection, LinkId, LinkState, PartialDelivery, PayloadParts,
};
use super::outcome::DispositionState;
use super::outgoing::{OutgoingDelivery, Settlement};
use super::peer::{ClusterRequest, ConnectionShared, LinkTermini, symbols};
use super::performative::AttachRequest;
use bytes::Bytes;
use fe2o3_amqp_types::definitions::{Handle, ReceiverSettleMode, Role, SenderSettleMode};
use fe2o3_amqp_types::performatives::{self, Begin, Detach, Disposition, Flow, Transfer};
use std::collections::BTreeMap;

/// Transfer frames that a client may send before the gateway renews the session window.
const INCOMING_WINDOW: u32 = 2_048;
/// Bytes of a transfer frame that are reserved for its header and performative.
const OVERHEAD_BYTES: usize = 64;

/// A message that was sent to the client and is not settled yet.
struct UnsettledDelivery {
    link: LinkId,
    outgoing: OutgoingDelivery,
}

/// The links, transfer windows and unsettled deliveries of one session.
#[derive(Default)]
pub(super) struct AmqpSession {
    channel: u16,
    next_incoming: u32,
    incoming_window: u32,
    next_outgoing: u32,
    /// Transfer frames that the client still accepts.
    outgoing_window: u32,
    next_delivery: u32,
    /// Links by handle. Both sides use the same handles.
    links: BTreeMap<u32, AmqpLink>,
    /// Unsettled deliveries by delivery id.
    unsettled: BTreeMap<u32, UnsettledDelivery>,
    /// Handle of the link that sent last, for round-robin scheduling.
    last_sending_link_handle: u32,
    pub(super) is_ending: bool,
}

impl AmqpSession {
    pub(super) fn new(channel: u16, begin: &Begin, shared: &mut ConnectionShared) -> AmqpSession {
        let session = AmqpSession {
            channel,
            next_incoming: begin.next_outgoing_id,
            incoming_window: INCOMING_WINDOW,
            outgoing_window: begin.incoming_window,
            ..AmqpSession::default()
        };
        let handles = shared.limits.links_max.saturating_sub(1) as u32;
        let response = Begin {
            remote_channel: Some(channel),
            next_outgoing_id: 0,
            incoming_window: INCOMING_WINDOW,
            outgoing_window: u32::MAX,
            handle_max: Handle(handles),
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        shared.write_frame(channel, &response);
        session
    }

    fn link(&mut self, id: LinkId) -> Option<&mut AmqpLink> {
        self.links.get_mut(&id.handle).filter(|link| link.id == id)
    }

    pub(super) fn handle_attach(
        &mut self,
        attach: AttachRequest,
        shared: &mut ConnectionShared,
    ) -> Result<(), AmqpError> {
        let handle = attach.handle;
        // A client may reuse a handle before it gets the detach frame of the previous link.
        if let Some(link @ AmqpLink { state: LinkState::Detaching(_), .. }) =
            self.links.get_mut(&handle)
        {
            link.detach_result.get_or_insert(Ok(()));
            if let LinkDirection::In(inbound) = &mut link.direction {
                inbound.messages_being_stored = 0;
            }
            let id = link.id;
            self.write_detach_if_ready(id, shared);
        }
        if self.links.contains_key(&handle) {
            let text = format!("handle {handle} belongs to another link");
            return Err(AmqpError::new(AmqpCondition::HandleInUse, text));
        }
        if shared.link_count >= shared.limits.links_max {
            let text = format!("a connection has at most {} links", shared.limits.links_max);
            return Err(AmqpError::new(AmqpCondition::ResourceLimit, text));
        }
        shared.link_count += 1;
        shared.next_link += 1;
        let id = LinkId { channel: self.channel, handle, unique_number: shared.next_link };
        self.links.insert(handle, AmqpLink::new(id, &attach));
        shared.requests.push_back(ClusterRequest::Attach(id, Box::new(attach)));
        Ok(())
    }

    /// Responds to an attach with the termini or an error. Returns whether the link is now open.
    pub(super) fn complete_attach(
        &mut self,
        id: LinkId,
        attached: Result<LinkTermini, AmqpError>,
        shared: &mut ConnectionShared,
    ) -> bool {
        let Some(link) = self.link(id).filter(|link| link.state == LinkState::Attaching) else {
            return false;
        };
        let is_sender = matches!(link.direction, LinkDirection::Out(_));
        let (termini, error) = match attached {
            Ok(termini) => (termini, None),
            Err(error) => (LinkTermini::default(), Some(error)),
        };
        let mode = match &link.direction {
            LinkDirection::Out(outbound) if outbound.is_presettled => SenderSettleMode::Settled,
            _ => SenderSettleMode::Unsettled,
        };
        let response = performatives::Attach {
            name: link.name.clone(),
            handle: Handle(id.handle),
            role: if is_sender { Role::Sender } else { Role::Receiver },
            snd_settle_mode: mode,
            rcv_settle_mode: ReceiverSettleMode::First,
            source: termini.source,
            target: termini.target,
            unsettled: None,
            incomplete_unsettled: false,
            initial_delivery_count: is_sender.then_some(0),
            max_message_size: Some(shared.limits.message_bytes as u64),
            offered_capabilities: symbols(&termini.offered_capabilities),
            desired_capabilities: None,
            properties: None,
        };
        link.state = LinkState::Open;
        shared.write_frame(self.channel, &response);
        if let Some(error) = error {
            self.detach_with_error(id, &error, shared);
            return false;
        }
        match self.links.get_mut(&id.handle).map(|link| &mut link.direction) {
            Some(LinkDirection::In(_)) => self.replenish_credit(id, shared),
            Some(LinkDirection::Out(outbound)) if outbound.credit_limit > 0 || outbound.drain => {
                let demand = outbound.demand();
                shared.requests.push_back(ClusterRequest::CreditChanged(id, demand));
            }
            _ => {}
        }
        true
    }

    /// Detaches a link from the gateway's side.
    fn detach_with_error(&mut self, id: LinkId, error: &AmqpError, shared: &mut ConnectionShared) {
        let Some(link) = self.link(id) else { return };
        if link.state != LinkState::Open {
            return;
        }
        link.state = LinkState::DetachSent;
        let error = Some(error.to_wire());
        shared
            .write_frame(self.channel, &Detach { handle: Handle(id.handle), closed: true, error });
        self.release_deliveries(id, shared);
        shared.requests.push_back(ClusterRequest::Detach(id, false));
    }

    /// Releases a link's queued and unsettled deliveries, and drops its incomplete message.
    fn release_deliveries(&mut self, id: LinkId, shared: &mut ConnectionShared) {
        self.unsettled.retain(|_, sent| sent.link != id);
        match self.link(id).map(|link| &mut link.direction) {
            Some(LinkDirection::Out(outbound)) => {
                let waiting = outbound.waiting.iter().map(OutgoingDelivery::len).sum::<usize>();
                shared.outgoing_queued_bytes -= waiting;
                outbound.waiting.clear();
                outbound.partial_id_and_bytes_sent = None;
            }
            Some(LinkDirection::In(inbound)) => {
                let partial = inbound.partial.take();
                shared.partial_bytes -= partial.map_or(0, |partial| partial.payload.len());
            }
            None => {}
        }
    }

    pub(super) fn handle_detach(
        &mut self,
        detach: &Detach,
        shared: &mut ConnectionShared,
    ) -> Result<(), AmqpError> {
        let Some(link) = self.links.get_mut(&detach.handle.0) else {
            return Err(unattached_handle_error());
        };
        let id = link.id;
        let state = link.state;
        if state == LinkState::DetachSent {
            self.links.remove(&detach.handle.0);
            shared.link_count -= 1;
            return Ok(());
        }
        link.state = LinkState::Detaching(detach.closed);
        self.release_deliveries(id, shared);
        shared.requests.push_back(ClusterRequest::Detach(id, detach.closed));
        Ok(())
    }

    /// Called once a link's resources are released.
    pub(super) fn complete_detach(
        &mut self,
        id: LinkId,
        result: Result<(), AmqpError>,
        shared: &mut ConnectionShared,
    ) {
        if let Some(link) = self.link(id) {
            link.detach_result = Some(result);
            self.write_detach_if_ready(id, shared);
        }
    }

    fn write_detach_if_ready(&mut self, id: LinkId, shared: &mut ConnectionShared) {
        let Some(AmqpLink {
            state: LinkState::Detaching(is_closed),
            direction,
            detach_result: Some(result),
            ..
        }) = self.link(id)
        else {
            return;
        };
        if matches!(direction, LinkDirection::In(inbound) if inbound.messages_being_stored > 0) {
            return;
        }
        let error = result.as_ref().err().map(AmqpError::to_wire);
        let response = Detach { handle: Handle(id.handle), closed: *is_closed, error };
        self.links.remove(&id.handle);
        shared.link_count -= 1;
        shared.write_frame(self.channel, &response);
    }

    /// Settles all unsettled deliveries as failed.
    pub(super) fn fail_unsettled(&mut self) {
        let sent = std::mem::take(&mut self.unsettled);
        sent.into_values().for_each(|sent| sent.outgoing.settle(Settlement::Failed));
    }

    /// Ends all links at once.
    pub(super) fn end(&mut self, shared: &mut ConnectionShared) {
        self.is_ending = true;
        let ids: Vec<LinkId> = self.links.values().map(|link| link.id).collect();
        for id in ids {
            self.release_deliveries(id, shared);
            shared.requests.push_back(ClusterRequest::Detach(id, false));
        }
        shared.link_count -= self.links.len();
        self.links.clear();
    }

    pub(super) fn handle_flow(
        &mut self,
        flow: &Flow,
        shared: &mut ConnectionShared,
    ) -> Result<(), AmqpError> {
        // The client may not have seen the newest frames.
        let seen = flow.next_incoming_id.unwrap_or(0);
        let in_flight = self.next_outgoing.wrapping_sub(seen);
        self.outgoing_window = flow.incoming_window.saturating_sub(in_flight);
        let Some(Handle(handle)) = flow.handle else {
            if flow.echo {
                self.write_flow(None, shared);
            }
            return Ok(());
        };
        let Some(link) = self.links.get_mut(&handle) else { return Err(unattached_handle_error()) };
        let id = link.id;
        let state = link.state;
        if let LinkDirection::Out(outbound) = &mut link.direction {
            outbound.apply_flow(flow);
            if state == LinkState::Open {
                let demand = outbound.demand();
                shared.requests.push_back(ClusterRequest::CreditChanged(id, demand));
            }
        }
        if flow.echo {
            self.write_flow(Some(handle), shared);
        }
        Ok(())
    }

    /// Writes a flow frame with the session's windows and, given a handle, that link's counts.
    fn write_flow(&self, handle: Option<u32>, shared: &mut ConnectionShared) {
        let link = handle.and_then(|handle| self.links.get(&handle));
        let counts = link.map(|link| match &link.direction {
            LinkDirection::In(inbound) => (inbound.delivery_count, inbound.credit, 0),
            LinkDirection::Out(outbound) => {
                (outbound.delivery_count as u32, outbound.credit(), outbound.waiting.len() as u32)
            }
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
            drain: matches!(link, Some(AmqpLink { direction: LinkDirection::Out(outbound), .. }) if outbound.drain),
            echo: false,
            properties: None,
        };
        shared.write_frame(self.channel, &flow);
    }

    /// Grants the client more link credit once half of it is used.
    fn replenish_credit(&mut self, id: LinkId, shared: &mut ConnectionShared) {
        let max = shared.limits.link_credit;
        let Some(AmqpLink {
            direction: LinkDirection::In(inbound), state: LinkState::Open, ..
        }) = self.link(id)
        else {
            return;
        };
        let capacity = max.saturating_sub(inbound.messages_being_stored);
        if inbound.credit <= max / 2 && capacity > inbound.credit {
            inbound.credit = capacity;
            self.write_flow(Some(id.handle), shared);
        }
    }

    pub(super) fn handle_transfer(
        &mut self,
        transfer: Transfer,
        payload: Bytes,
        shared: &mut ConnectionShared,
    ) -> Result<(), AmqpError> {
        if self.incoming_window == 0 {
            let text = "the client sends more frames than the session takes";
            return Err(AmqpError::new(AmqpCondition::WindowViolation, text));
        }
        self.next_incoming = self.next_incoming.wrapping_add(1);
        self.incoming_window -= 1;
        if self.incoming_window <= INCOMING_WINDOW / 2 {
            self.incoming_window = INCOMING_WINDOW;
            self.write_flow(None, shared);
        }
        let Some(link) = self.links.get_mut(&transfer.handle.0) else {
            return Err(unattached_handle_error());
        };
        let id = link.id;
        let state = link.state;
        let LinkDirection::In(inbound) = &mut link.direction else {
            let text = "the client sends messages on a link that is for its own ones";
            return Err(AmqpError::new(AmqpCondition::NotAllowed, text));
        };
        let transaction = match &inbound.partial {
            Some(partial) => partial.transaction.clone(),
            None => DispositionState::from_wire(transfer.state.clone()).split_transaction().0,
        };
        if state != LinkState::Open {
            // The client may not know yet that the link has ended.
            fail_transaction(
                transaction,
                AmqpError::new(AmqpCondition::NotAllowed, "its producer has ended"),
                shared,
            );
            return Ok(());
        }
        match append_transfer(inbound, transfer, payload, shared) {
            Ok(Some(partial)) => {
                let PartialDelivery { delivery_id: delivery, is_settled, transaction, payload } =
                    partial;
                let payload = payload.into_bytes();
                inbound.messages_being_stored += 1;
                shared.storing_bytes += payload.len();
                let incoming = IncomingDelivery {
                    delivery_id: delivery,
                    is_presettled: is_settled,
                    transaction,
                    payload,
                };
                shared.requests.push_back(ClusterRequest::Store(id, incoming));
            }
            // The delivery was aborted, and has used a credit.
            Ok(None) if inbound.partial.is_none() => self.replenish_credit(id, shared),
            Ok(None) => {}
            Err(error) => {
                self.detach_with_error(id, &error, shared);
                fail_transaction(transaction, error, shared);
            }
        }
        Ok(())
    }

    /// Settles a client's message with the result of storing it.
    pub(super) fn complete_store(
        &mut self,
        id: LinkId,
        result: IncomingStoreResult,
        shared: &mut ConnectionShared,
    ) {
        let Some(link) = self.link(id) else { return };
        if let LinkDirection::In(inbound) = &mut link.direction {
            inbound.messages_being_stored = inbound.messages_being_stored.saturating_sub(1);
        }
        if !result.is_presettled {
            let delivery_id = result.delivery_id;
            shared.write_frame(
                self.channel,
                &settled_disposition(Role::Receiver, delivery_id, delivery_id, &result.state),
            );
        }
        self.replenish_credit(id, shared);
        self.write_detach_if_ready(id, shared);
    }

    /// Applies the client's outcome to a range of deliveries.
    pub(super) fn handle_disposition(
        &mut self,
        disposition: Disposition,
        shared: &mut ConnectionShared,
    ) {
        let Disposition { role, first, last, settled: is_settled, state, .. } = disposition;
        let last = last.unwrap_or(first);
        let state = DispositionState::from_wire(state);
        if role != Role::Receiver {
            return;
        }
        // Delivery ids wrap around.
        let (end, wrapped) = if first <= last { (last, None) } else { (u32::MAX, Some(0..=last)) };
        let ranges = std::iter::once(first..=end).chain(wrapped);
        let found: Vec<u32> =
            ranges.flat_map(|range| self.unsettled.range(range).map(|(id, _)| *id)).collect();
        let (transaction, state) = state.split_transaction();
        if state == DispositionState::Pending && !is_settled {
            return;
        }
        for number in &found {
            let Some(UnsettledDelivery { outgoing, .. }) = self.unsettled.remove(number) else {
                continue;
            };
            let settlement = Settlement::from_state(&state);
            match &transaction {
                Some(id) => {
                    shared.requests.push_back(ClusterRequest::EnlistSettlement(
                        id.clone(),
                        settlement,
                        outgoing.settler,
                    ));
                }
                None => outgoing.settle(settlement),
            }
        }
        if !is_settled && !found.is_empty() {
            let state = match transaction {
                Some(id) => DispositionState::Transactional(id, Box::new(state)),
                None => state,
            };
            shared
                .write_frame(self.channel, &settled_disposition(Role::Sender, first, last, &state));
        }
    }

    /// Queues a message for the client. If the link has ended, it is dropped, which releases it.
    pub(super) fn deliver(
        &mut self,
        id: LinkId,
        outgoing: OutgoingDelivery,
        shared: &mut ConnectionShared,
    ) {
        if let Some(AmqpLink {
            direction: LinkDirection::Out(outbound),
            state: LinkState::Open,
            ..
        }) = self.link(id)
        {
            shared.outgoing_queued_bytes += outgoing.len();
            outbound.waiting.push_back(outgoing);
        }
    }

    /// Records that no more messages are available for the link's credit up to `limit`.
    pub(super) fn mark_drained(&mut self, id: LinkId, limit: u64) {
        if let Some(AmqpLink { direction: LinkDirection::Out(outbound), .. }) = self.link(id) {
            outbound.drained_limit =
                outbound.drained_limit.max(limit + outbound.credit_used_by_drains);
        }
    }

    /// Sends queued messages, as far as flow control allows.
    pub(super) fn send_queued(&mut self, shared: &mut ConnectionShared) {
        let after = self
            .links
            .range(self.last_sending_link_handle.saturating_add(1)..)
            .map(|(handle, _)| *handle);
        let before = self.links.range(..=self.last_sending_link_handle).map(|(handle, _)| *handle);
        let handles: Vec<u32> = after.chain(before).collect();
        for handle in handles {
            while shared.has_output_space() && self.send_frame(handle, shared) {
                self.last_sending_link_handle = handle;
            }
            self.complete_drain(handle, shared);
        }
    }

    /// Completes a drain once all available messages are sent: uses up the credit, and writes a
    /// flow frame.
    fn complete_drain(&mut self, handle: u32, shared: &mut ConnectionShared) {
        let Some(AmqpLink {
            direction: LinkDirection::Out(outbound), state: LinkState::Open, ..
        }) = self.links.get_mut(&handle)
        else {
            return;
        };
        let is_done = outbound.drain && outbound.waiting.is_empty();
        if is_done && (outbound.drained_limit >= outbound.credit_limit || outbound.credit() == 0) {
            outbound.credit_used_by_drains += u64::from(outbound.credit());
            outbound.delivery_count = outbound.delivery_count.max(outbound.credit_limit);
            self.write_flow(Some(handle), shared);
            if let Some(AmqpLink { direction: LinkDirection::Out(outbound), .. }) =
                self.links.get_mut(&handle)
            {
                outbound.drain = false;
            }
        }
    }

    /// Sends one frame of the first message that waits for a link. Returns whether it could.
    fn send_frame(&mut self, handle: u32, shared: &mut ConnectionShared) -> bool {
        let Some(AmqpLink {
            id,
            direction: LinkDirection::Out(outbound),
            state: LinkState::Open,
            ..
        }) = self.links.get_mut(&handle)
        else {
            return false;
        };
        if self.outgoing_window == 0
            || outbound.partial_id_and_bytes_sent.is_none() && outbound.credit() == 0
        {
            return false;
        }
        let Some(outgoing) = outbound.waiting.front() else { return false };
        let is_first = outbound.partial_id_and_bytes_sent.is_none();
        let (delivery, begin) =
            outbound.partial_id_and_bytes_sent.unwrap_or((self.next_delivery, 0));
        let capacity = shared.client_frame_bytes_max - OVERHEAD_BYTES;
        let end = outgoing.len().min(begin + capacity);
        let more = end < outgoing.len();
        if is_first {
            self.next_delivery = self.next_delivery.wrapping_add(1);
            outbound.delivery_count += 1;
        }
        let performative = Transfer {
            handle: Handle(handle),
            delivery_id: is_first.then_some(delivery),
            delivery_tag: is_first.then(|| delivery.to_be_bytes().to_vec().into()),
            message_format: is_first.then_some(0),
            settled: Some(outbound.is_presettled),
            more,
            rcv_settle_mode: None,
            state: None,
            resume: false,
            aborted: false,
            batchable: false,
        };
        let payload = &outgoing.payload[begin..end];
        frame::encode(&mut shared.output, 0, self.channel, &performative, payload);
        self.next_outgoing = self.next_outgoing.wrapping_add(1);
        self.outgoing_window -= 1;
        if more {
            outbound.partial_id_and_bytes_sent = Some((delivery, end));
            return true;
        }
        outbound.partial_id_and_bytes_sent = None;
        if let Some(outgoing) = outbound.waiting.pop_front() {
            shared.outgoing_queued_bytes -= outgoing.len();
            shared.sent_messages += 1;
            if outbound.is_presettled {
                outgoing.settle(Settlement::Accepted);
            } else {
                let sent = UnsettledDelivery { link: *id, outgoing: outgoing.without_payload() };
                self.unsettled.insert(delivery, sent);
            }
        }
        true
    }
}

/// The frame that settles these deliveries.
fn settled_disposition(role: Role, first: u32, last: u32, state: &DispositionState) -> Disposition {
    let last = Some(last);
    let state = state.to_wire();
    Disposition { role, first, last, settled: true, state, batchable: false }
}

/// Reports a lost message. Clients do not wait for dispositions in a transaction, so its commit has
/// to fail.
fn fail_transaction(transaction: Option<Bytes>, error: AmqpError, shared: &mut ConnectionShared) {
    shared.requests.extend(transaction.map(|id| ClusterRequest::FailTransaction(id, error)));
}

fn unattached_handle_error() -> AmqpError {
    AmqpError::new(AmqpCondition::UnattachedHandle, "a frame names a link that does not exist")
}

/// Adds a transfer frame to its delivery. Returns the delivery if it is now complete.
fn append_transfer(
    inbound: &mut InboundLink,
    transfer: Transfer,
    payload: Bytes,
    shared: &mut ConnectionShared,
) -> Result<Option<PartialDelivery>, AmqpError> {
    let mut partial = match inbound.partial.take() {
        Some(partial) => {
            shared.partial_bytes -= partial.payload.len();
            partial
        }
        None => {
            if inbound.credit == 0 {
                let text = "the client sends more messages than the link takes";
                return Err(AmqpError::new(AmqpCondition::TransferLimit, text));
            }
            inbound.credit -= 1;
            inbound.delivery_count = inbound.delivery_count.wrapping_add(1);
            let delivery = transfer.delivery_id.ok_or_else(|| {
                AmqpError::new(
                    AmqpCondition::InvalidField,
                    "the first frame of a message has no number",
                )
            })?;
            let (transaction, _) = DispositionState::from_wire(transfer.state).split_transaction();
            PartialDelivery {
                delivery_id: delivery,
                is_settled: false,
                transaction,
                payload: PayloadParts::Empty,
            }
        }
    };
    if transfer.aborted {
        return Ok(None);
    }
    partial.is_settled |= transfer.settled == Some(true);
    let bytes = partial.payload.len() + payload.len();
    let max = shared.limits.message_bytes;
    if bytes > max {
        let text = format!("a message has more than {max} bytes, which is the limit");
        return Err(AmqpError::new(AmqpCondition::MessageSize, text));
    }
    partial.payload.push(payload);
    if !transfer.more {
        return Ok(Some(partial));
    }
    if shared.partial_bytes + bytes > shared.limits.receive_bytes {
        let text = "the client begins more messages than the gateway keeps until they are complete";
        return Err(AmqpError::new(AmqpCondition::ResourceLimit, text));
    }
    shared.partial_bytes += bytes;
    inbound.partial = Some(partial);
    Ok(None)
}

/// A complete message received from a client.
#[derive(Debug, PartialEq)]
pub(crate) struct IncomingDelivery {
    pub(crate) delivery_id: u32,
    /// Pre-settled: the client expects no disposition.
    pub(crate) is_presettled: bool,
    pub(crate) transaction: Option<Bytes>,
    pub(crate) payload: Bytes,
}

/// The outcome of storing a client's message.
#[derive(Debug)]
pub(crate) struct IncomingStoreResult {
    pub(crate) delivery_id: u32,
    pub(crate) is_presettled: bool,
    /// Length of the message.
    pub(crate) bytes: usize,
    pub(crate) state: DispositionState,
}
