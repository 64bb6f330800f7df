//! Lanes: messages that one consumer at a time gets, in order. They are the message groups of a FIFO
//! topic. In other topics they are the queues for an orderly group, and otherwise the values of the
//! property that a pop names in `binds_by`.
//!
//! Invariants:
//! - the first message of a lane goes to its holder, or to anybody if it has none;
//! - later ones go only to the holder, which has all before them, and only with `binds_by`. So a
//!   consumer that settles many messages at once does not wait for itself.

use crate::context::Context;
use crate::pop::Piece;
use crate::pop::bindings::Lane;
use crate::pop::collect::{Record, Taking, find_wanted, note_pop};
use crate::pop::missed::note_missed;
use crate::pop::parked::Poppers;
use crate::pop::receipts::wake_if_held_back;
use crate::seam::{Block, Memory, Slice};
use crate::state::flights::Flight;
use crate::state::ops::Op;
use ringmq_schema::limits::LENIENT_COUNT_MAX;
use ringmq_schema::message::Message;
use ringmq_schema::placement::{fnv1a, mix};
use ringmq_schema::record;

/// Messages of a FIFO topic that have no message group share this lane of their queue.
const LANE_OF_QUEUE: u64 = 1;

impl<B: Block> Taking<'_, B> {
    /// Whether its messages may have lanes, which only their records show.
    pub(super) fn has_lanes(&self) -> bool {
        self.is_fifo || self.parked.binds_by.is_some()
    }

    /// The hash of a message's lane; 0: it has none. Two lanes with the same hash are one.
    pub(super) fn lane_of(&self, slice: &Slice<B>) -> u64 {
        let hash = |name: &str| mix(fnv1a(name.as_bytes())).max(LANE_OF_QUEUE + 1);
        if self.is_queue_ordered {
            return LANE_OF_QUEUE;
        }
        if self.is_fifo {
            let group = message_of(slice).and_then(|message| message.group());
            return group.filter(|group| !group.is_empty()).map_or(LANE_OF_QUEUE, hash);
        }
        self.bound_value(slice).map_or(0, hash)
    }

    /// The value of the property that binds a message.
    fn bound_value<'s>(&self, slice: &'s Slice<B>) -> Option<&'s str> {
        let name = self.parked.binds_by.as_deref()?;
        let mut properties = message_of(slice)?.properties()?.iter().take(LENIENT_COUNT_MAX);
        Some(properties.find(|property| property.key() == name)?.value())
            .filter(|it| !it.is_empty())
    }

    pub(super) fn lane(&self, at: usize, hash: u64) -> Lane {
        Lane { group: self.parked.group, queue: self.wanted(at).id, hash }
    }
}

fn message_of<B: Block>(slice: &Slice<B>) -> Option<Message<'_>> {
    record::read_one(slice.bytes(), 0).ok()?.1?.message().ok()
}

impl<B: Block> Poppers<B> {
    /// Whether a pop may have the first message of a lane.
    pub(super) fn is_open(&self, at: usize, hash: u64, taking: &Taking<'_, B>) -> bool {
        let connection = taking.parked.asker.connection;
        hash == 0 || self.bindings.is_open_to(taking.lane(at, hash), connection, taking.now_ms)
    }

    /// Whether a pop may have a new message of a lane.
    pub(super) fn may_append<M: Memory<Block = B>>(
        &self,
        cx: &Context<M>,
        at: usize,
        hash: u64,
        taking: &Taking<'_, B>,
    ) -> bool {
        let lane = taking.lane(at, hash);
        let flights = cx.state.pops.get(lane.group, lane.queue);
        let Some(flights) = flights.filter(|flights| flights.is_taken(hash)) else {
            return self.is_open(at, hash, taking);
        };
        let next = self.bindings.next_of(lane, taking.parked.asker.connection);
        !taking.is_fifo && next.is_some_and(|next| flights.in_lane(hash, next).is_none())
    }

    /// Keeps a message in its lane until it is its turn, or for the holder of the lane.
    pub(super) fn hold_back<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        at: usize,
        (offset, flight): (u64, Flight),
        taking: &mut Taking<'_, B>,
    ) {
        note_pop(cx, at, Op::Out { offset, flight }, taking);
        self.offer_to_holder(cx, taking.lane(at, flight.lane), offset);
    }

    /// Lets the holder of a lane know that the message at `offset` waits.
    pub(super) fn offer_to_holder<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        lane: Lane,
        offset: u64,
    ) {
        if self.bindings.waits(lane, offset) {
            self.note_available(cx.state.pops.now_ms(cx.now));
            wake_if_held_back(cx, lane.group, lane.queue);
        }
    }

    /// A pop takes a message of a lane.
    pub(super) fn take_lane<M: Memory<Block = B>>(
        &mut self,
        cx: &Context<M>,
        lane: Lane,
        (offset, piece): (u64, &Piece<B>),
        taking: &Taking<'_, B>,
    ) {
        if !matches!(piece, Piece::There(slice) if taking.bound_value(slice).is_some()) {
            self.bindings.unbind(lane);
            return;
        }
        let connection = taking.parked.asker.connection;
        self.bindings.bind(lane, (connection, offset), taking.now_ms, cx.config.pop_bindings);
        let flights = cx.state.pops.get(lane.group, lane.queue);
        if flights.is_some_and(|flights| flights.in_lane(lane.hash, offset + 1).is_some()) {
            self.bindings.waits(lane, offset + 1);
        }
    }

    /// Hands out messages that wait behind others that the connection has. Returns whether new ones
    /// may follow.
    pub(super) fn take_bound<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        at: usize,
        taking: &mut Taking<'_, B>,
    ) -> bool {
        let mut from = Some(0).filter(|_| !taking.is_fifo && taking.parked.binds_by.is_some());
        let connection = taking.parked.asker.connection;
        while let Some(hash) = from.filter(|_| taking.room() > 0)
            && let Some(lane) = self.bindings.waiting(connection, taking.lane(at, hash))
        {
            if !self.take_rest(cx, at, lane, taking) {
                return false;
            }
            from = lane.hash.checked_add(1);
        }
        true
    }

    /// The same for one lane.
    fn take_rest<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        at: usize,
        lane: Lane,
        taking: &mut Taking<'_, B>,
    ) -> bool {
        let filter = taking.parked.filter.clone().filter(|_| taking.parked.leaves.is_some());
        while let Some(next) = self.bindings.next_of(lane, taking.parked.asker.connection) {
            let flights = cx.state.pops.get(lane.group, lane.queue);
            let Some((offset, flight)) = flights.and_then(|it| it.in_lane(lane.hash, next)) else {
                self.bindings.has_all(lane);
                break;
            };
            // An earlier holder may have it. A dead letter is moved when it is the first of its lane.
            if flight.until_ms > taking.now_ms || flight.attempt >= cx.max_attempts(lane.group) {
                break;
            }
            match find_wanted(cx, at, offset, filter.as_ref(), taking) {
                Record::There(slice) => {
                    if !self.hand_out(cx, at, offset, flight, Piece::There(slice), taking) {
                        return false;
                    }
                }
                Record::Unwanted => self.pass_over(cx, at, offset, flight, taking),
                Record::Gone => {
                    note_missed(cx, at, offset..offset + 1, taking);
                    note_pop(cx, at, Op::Done { offset }, taking);
                }
                Record::Wait => return false,
            }
        }
        true
    }
}
