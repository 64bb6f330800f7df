//! One link: messages in one direction, and how many the receiver wants.

use super::outgoing::Outgoing;
use super::peer::Demand;
use super::performative::Attach;
use super::refusal::Refusal;
use bytes::{Bytes, BytesMut};
use fe2o3_amqp_types::performatives::Flow;
use std::collections::VecDeque;

/// Names a link. Its number is never used again on the connection, but its handle is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LinkId {
    pub(crate) channel: u16,
    pub(super) handle: u32,
    pub(super) number: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// It is looked at what the client wants.
    Attaching,
    Open,
    /// The client ends it, and what belongs to it is tidied up. With `true` it closes it.
    Detaching(bool),
    /// The gateway ended it, and the client has not answered yet.
    Expelled,
}

pub(super) struct Link {
    pub(super) id: LinkId,
    pub(super) name: String,
    pub(super) stage: Stage,
    pub(super) way: Way,
    /// Everything is tidied up, and the client hears it once its last messages are stored.
    pub(super) tidied: Option<Result<(), Refusal>>,
}

pub(super) enum Way {
    In(Inlet),
    Out(Outlet),
}

/// Messages that a client sends.
#[derive(Default)]
pub(super) struct Inlet {
    /// Messages that it may still send, and all that it began to send.
    pub(super) credit: u32,
    pub(super) count: u32,
    /// Messages that are being stored.
    pub(super) storing: u32,
    /// A message of which the end has not come yet.
    pub(super) partial: Option<Partial>,
}

pub(super) struct Partial {
    pub(super) delivery: u32,
    pub(super) is_settled: bool,
    pub(super) transaction: Option<Bytes>,
    pub(super) payload: Payload,
}

/// Parts of a message. Most messages have only one, which is not copied.
#[derive(Default)]
pub(super) enum Payload {
    #[default]
    Empty,
    One(Bytes),
    Many(BytesMut),
}

impl Payload {
    pub(super) fn push(&mut self, part: Bytes) {
        *self = match std::mem::take(self) {
            Payload::Empty => Payload::One(part),
            Payload::One(first) => {
                let mut all = BytesMut::from(&first[..]);
                all.extend_from_slice(&part);
                Payload::Many(all)
            }
            Payload::Many(mut all) => {
                all.extend_from_slice(&part);
                Payload::Many(all)
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Payload::Empty => 0,
            Payload::One(part) => part.len(),
            Payload::Many(all) => all.len(),
        }
    }

    pub(super) fn whole(self) -> Bytes {
        match self {
            Payload::Empty => Bytes::new(),
            Payload::One(part) => part,
            Payload::Many(all) => all.freeze(),
        }
    }
}

/// Messages for a client.
pub(super) struct Outlet {
    /// All that were sent or given up, and how many of them the client allowed.
    pub(super) sent: u64,
    pub(super) limit: u64,
    /// Those that were given up, because there were none when the client wanted them.
    pub(super) skipped: u64,
    /// How often the client said what it wants.
    pub(super) flows: u64,
    /// The client wants to know when there are no more.
    pub(super) drain: bool,
    /// Up to this number, there are no more.
    pub(super) dry: u64,
    /// Messages count as consumed when they are sent.
    pub(super) is_settled: bool,
    pub(super) waiting: VecDeque<Outgoing>,
    /// The delivery whose first message is on its way, and its bytes that were sent.
    pub(super) begun: Option<(u32, usize)>,
}

impl Outlet {
    pub(super) fn credit(&self) -> u32 {
        u32::try_from(self.limit.saturating_sub(self.sent)).unwrap_or(u32::MAX)
    }

    pub(super) fn demand(&self) -> Demand {
        let limit = self.limit - self.skipped.min(self.limit);
        Demand { number: self.flows, limit, drain: self.drain }
    }

    /// Takes over how many messages the client wants.
    pub(super) fn allow(&mut self, flow: &Flow) {
        if let Some(credit) = flow.link_credit {
            // The client may not know yet what was sent meanwhile.
            let known = flow.delivery_count.unwrap_or(0);
            let behind = (self.sent as u32).wrapping_sub(known);
            self.limit = (self.sent + u64::from(credit)).saturating_sub(behind.into());
        }
        self.drain = flow.drain;
        self.flows += 1;
    }
}

impl Link {
    pub(super) fn new(id: LinkId, attach: &Attach) -> Link {
        let outlet = || Outlet {
            sent: 0,
            limit: 0,
            skipped: 0,
            flows: 0,
            drain: false,
            dry: 0,
            is_settled: attach.is_settled,
            waiting: VecDeque::new(),
            begun: None,
        };
        let inlet = || Inlet { count: attach.initial_count, ..Inlet::default() };
        let way = if attach.is_receiver { Way::Out(outlet()) } else { Way::In(inlet()) };
        Link { id, name: attach.name.clone(), stage: Stage::Attaching, way, tidied: None }
    }
}
