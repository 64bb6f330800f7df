//! The state of one AMQP link: transfers in one direction, and the receiver's credit.

use super::error::AmqpError;
use super::outgoing::OutgoingDelivery;
use super::peer::LinkDemand;
use super::performative::AttachRequest;
use bytes::{Bytes, BytesMut};
use fe2o3_amqp_types::performatives::Flow;
use std::collections::VecDeque;

/// Identifies a link. Its number is never used again on the connection, but its handle is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LinkId {
    pub(crate) channel: u16,
    pub(super) handle: u32,
    pub(super) unique_number: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkState {
    /// The client's attach request is being processed.
    Attaching,
    Open,
    /// The client sent a detach, and the link's resources are being released. `true`: it closes the
    /// link.
    Detaching(bool),
    /// The gateway detached the link, and the client has not responded yet.
    DetachSent,
}

pub(super) struct AmqpLink {
    pub(super) id: LinkId,
    pub(super) name: String,
    pub(super) state: LinkState,
    pub(super) direction: LinkDirection,
    /// The result of releasing the link's resources. The client gets it once its last messages are
    /// stored.
    pub(super) detach_result: Option<Result<(), AmqpError>>,
}

pub(super) enum LinkDirection {
    In(InboundLink),
    Out(OutboundLink),
}

/// The state of a link on which the client sends.
#[derive(Default)]
pub(super) struct InboundLink {
    /// Remaining link credit. `delivery_count` counts the deliveries that the client has begun.
    pub(super) credit: u32,
    pub(super) delivery_count: u32,
    /// Messages that are being stored.
    pub(super) messages_being_stored: u32,
    /// A multi-frame delivery whose last transfer has not arrived yet.
    pub(super) partial: Option<PartialDelivery>,
}

pub(super) struct PartialDelivery {
    pub(super) delivery_id: u32,
    pub(super) is_settled: bool,
    pub(super) transaction: Option<Bytes>,
    pub(super) payload: PayloadParts,
}

/// Parts of a message. Most messages have only one, which is not copied.
#[derive(Default)]
pub(super) enum PayloadParts {
    #[default]
    Empty,
    One(Bytes),
    Many(BytesMut),
}

impl PayloadParts {
    pub(super) fn push(&mut self, part: Bytes) {
        *self = match std::mem::take(self) {
            PayloadParts::Empty => PayloadParts::One(part),
            PayloadParts::One(first) => {
                let mut all = BytesMut::from(&first[..]);
                all.extend_from_slice(&part);
                PayloadParts::Many(all)
            }
            PayloadParts::Many(mut all) => {
                all.extend_from_slice(&part);
                PayloadParts::Many(all)
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        match self {
            PayloadParts::Empty => 0,
            PayloadParts::One(part) => part.len(),
            PayloadParts::Many(all) => all.len(),
        }
    }

    pub(super) fn into_bytes(self) -> Bytes {
        match self {
            PayloadParts::Empty => Bytes::new(),
            PayloadParts::One(part) => part,
            PayloadParts::Many(all) => all.freeze(),
        }
    }
}

/// The state of a link on which the client receives.
#[derive(Default)]
pub(super) struct OutboundLink {
    /// The delivery count, including drained credit. `limit` is the count up to which the client
    /// has granted credit.
    pub(super) delivery_count: u64,
    pub(super) credit_limit: u64,
    /// Credit that drains used up because there were no messages.
    pub(super) credit_used_by_drains: u64,
    /// Number of flow frames received for this link.
    pub(super) flow_frame_count: u64,
    /// The client's drain flag: it wants to know when there are no more messages.
    pub(super) drain: bool,
    /// The credit limit up to which the feeder found no more messages.
    pub(super) drained_limit: u64,
    /// Messages count as consumed when they are sent.
    pub(super) is_presettled: bool,
    pub(super) waiting: VecDeque<OutgoingDelivery>,
    /// Delivery id of the first waiting message if it is partly sent, and the bytes sent so far.
    pub(super) partial_id_and_bytes_sent: Option<(u32, usize)>,
}

impl OutboundLink {
    pub(super) fn credit(&self) -> u32 {
        u32::try_from(self.credit_limit.saturating_sub(self.delivery_count)).unwrap_or(u32::MAX)
    }

    pub(super) fn demand(&self) -> LinkDemand {
        let limit = self.credit_limit - self.credit_used_by_drains.min(self.credit_limit);
        LinkDemand {
            flow_sequence: self.flow_frame_count,
            total_delivery_limit: limit,
            drain: self.drain,
        }
    }

    /// Applies the link credit and drain flag of a flow frame.
    pub(super) fn apply_flow(&mut self, flow: &Flow) {
        if let Some(credit) = flow.link_credit {
            // The client may not know yet what was sent meanwhile.
            let known = flow.delivery_count.unwrap_or(0);
            let behind = (self.delivery_count as u32).wrapping_sub(known);
            self.credit_limit =
                (self.delivery_count + u64::from(credit)).saturating_sub(behind.into());
        }
        self.drain = flow.drain;
        self.flow_frame_count += 1;
    }
}

impl AmqpLink {
    pub(super) fn new(id: LinkId, attach: &AttachRequest) -> AmqpLink {
        let outlet =
            || OutboundLink { is_presettled: attach.is_presettled, ..OutboundLink::default() };
        let inlet = || InboundLink {
            delivery_count: attach.initial_delivery_count,
            ..InboundLink::default()
        };
        let direction = if attach.is_client_receiver {
            LinkDirection::Out(outlet())
        } else {
            LinkDirection::In(inlet())
        };
        AmqpLink {
            id,
            name: attach.name.clone(),
            state: LinkState::Attaching,
            direction,
            detach_result: None,
        }
    }
}
