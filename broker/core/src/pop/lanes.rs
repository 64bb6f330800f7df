//! Lanes: messages that one consumer at a time gets, in order. They are the message groups of a FIFO
//! topic. In other topics they are the queues for an orderly group, and otherwise the values of the
//! property that a pop names in `sticky_property`.
//!
//! Invariants:
//! - the first message of a lane goes to its holder, or to anybody if it has none;
//! - later ones go only to the holder, which has all before them, and only with `sticky_property`. So a
//!   consumer that settles many messages at once does not wait for itself.

use crate::context::ShardContext;
use crate::interface::BlockSlice;
use crate::pop::bindings::OrderingLane;
use crate::pop::collect::{RecordLookup, find_matching};
use crate::pop::collector::{PopCollector, apply_op, record_expired_or_lost};
use crate::pop::pending::PendingPops;
use crate::pop::receipts::wake_if_held_back;
use crate::pop::response::PoppedBytes;
use crate::state::in_flight::InFlightMessage;
use crate::state::pop_ops::PopOp;
use ringmq_schema::limits::LENIENT_COUNT_MAX;
use ringmq_schema::message::Message;
use ringmq_schema::placement::{fnv1a, mix_bits};
use ringmq_schema::record;

/// Messages of a FIFO topic that have no message group share this lane of their queue.
const LANE_OF_QUEUE: u64 = 1;

impl PopCollector<'_> {
    /// Whether the pop's messages may have ordering lanes, which only their records show.
    pub(super) fn may_have_ordering_lanes(&self) -> bool {
        self.is_fifo || self.pending.sticky_property.is_some()
    }

    /// The hash of a message's lane; 0: it has none. Two lanes with the same hash are one.
    pub(super) fn ordering_key_hash_of(&self, slice: &BlockSlice) -> u64 {
        let hash = |name: &str| mix_bits(fnv1a(name.as_bytes())).max(LANE_OF_QUEUE + 1);
        if self.is_queue_ordered {
            return LANE_OF_QUEUE;
        }
        if self.is_fifo {
            let group = message_of(slice).and_then(|message| message.group());
            return group.filter(|group| !group.is_empty()).map_or(LANE_OF_QUEUE, hash);
        }
        self.sticky_property_value(slice).map_or(0, hash)
    }

    /// The value of the property that binds a message.
    fn sticky_property_value<'s>(&self, slice: &'s BlockSlice) -> Option<&'s str> {
        let name = self.pending.sticky_property.as_deref()?;
        let mut properties = message_of(slice)?.properties()?.iter().take(LENIENT_COUNT_MAX);
        Some(properties.find(|property| property.key() == name)?.value())
            .filter(|it| !it.is_empty())
    }

    pub(super) fn lane(&self, queue_index: usize, hash: u64) -> OrderingLane {
        OrderingLane {
            group: self.pending.group,
            queue: self.queue(queue_index).id,
            ordering_key_hash: hash,
        }
    }
}

fn message_of(slice: &BlockSlice) -> Option<Message<'_>> {
    record::read_at(slice.bytes(), 0).ok()?.1?.message().ok()
}

impl PendingPops {
    /// Whether a pop may receive the first message of a lane.
    pub(super) fn may_claim_lane(
        &self,
        queue_index: usize,
        hash: u64,
        collector: &PopCollector<'_>,
    ) -> bool {
        let connection = collector.pending.reply_to.connection;
        hash == 0
            || self.bindings.is_open_to(
                collector.lane(queue_index, hash),
                connection,
                collector.now_ms,
            )
    }

    /// Whether a pop may receive a new message of a lane.
    pub(super) fn may_deliver_in_lane(
        &self,
        cx: &ShardContext,
        queue_index: usize,
        hash: u64,
        collector: &PopCollector<'_>,
    ) -> bool {
        let lane = collector.lane(queue_index, hash);
        let flights = cx.state.pops.get(lane.group, lane.queue);
        let Some(flights) = flights.filter(|flights| flights.is_lane_busy(hash)) else {
            return self.may_claim_lane(queue_index, hash, collector);
        };
        let next = self.bindings.next_offset(lane, collector.pending.reply_to.connection);
        !collector.is_fifo && next.is_some_and(|next| flights.first_in_lane(hash, next).is_none())
    }

    /// Keeps a message in its lane until it is its turn, or for the holder of the lane.
    pub(super) fn hold_back(
        &mut self,
        cx: &mut ShardContext,
        queue_index: usize,
        offset: u64,
        flight: InFlightMessage,
        collector: &mut PopCollector<'_>,
    ) {
        apply_op(cx, queue_index, PopOp::InFlight { offset, message: flight }, collector);
        self.notify_lane_holder(cx, collector.lane(queue_index, flight.ordering_key_hash), offset);
    }

    /// Lets the holder of a lane know that the message at `offset` waits.
    pub(super) fn notify_lane_holder(
        &mut self,
        cx: &mut ShardContext,
        lane: OrderingLane,
        offset: u64,
    ) {
        if self.bindings.mark_backlog_if_bound(lane, offset) {
            self.schedule_redelivery(cx.state.pops.now_ms(cx.now));
            wake_if_held_back(cx, lane.group, lane.queue);
        }
    }

    /// Updates the binding of a lane after a pop received one of its messages.
    pub(super) fn update_binding(
        &mut self,
        cx: &ShardContext,
        lane: OrderingLane,
        offset: u64,
        piece: &PoppedBytes,
        collector: &PopCollector<'_>,
    ) {
        if !matches!(piece, PoppedBytes::Ready(slice) if collector.sticky_property_value(slice).is_some())
        {
            self.bindings.unbind(lane);
            return;
        }
        let connection = collector.pending.reply_to.connection;
        self.bindings.bind(lane, connection, offset, collector.now_ms, cx.config.pop_bindings);
        let flights = cx.state.pops.get(lane.group, lane.queue);
        if flights.is_some_and(|flights| {
            flights.first_in_lane(lane.ordering_key_hash, offset + 1).is_some()
        }) {
            self.bindings.mark_backlog_if_bound(lane, offset + 1);
        }
    }

    /// Delivers messages that wait behind others that the connection has in flight. Returns whether
    /// new ones may follow.
    pub(super) fn collect_bound_lanes(
        &mut self,
        cx: &mut ShardContext,
        queue_index: usize,
        collector: &mut PopCollector<'_>,
    ) -> bool {
        let mut from =
            (!collector.is_fifo && collector.pending.sticky_property.is_some()).then_some(0);
        let connection = collector.pending.reply_to.connection;
        while let Some(hash) = from.filter(|_| collector.remaining_capacity() > 0)
            && let Some(lane) =
                self.bindings.next_lane_with_backlog(connection, collector.lane(queue_index, hash))
        {
            if !self.collect_lane(cx, queue_index, lane, collector) {
                return false;
            }
            from = lane.ordering_key_hash.checked_add(1);
        }
        true
    }

    /// Delivers the waiting messages of one bound lane. Returns whether new ones may follow.
    fn collect_lane(
        &mut self,
        cx: &mut ShardContext,
        queue_index: usize,
        lane: OrderingLane,
        collector: &mut PopCollector<'_>,
    ) -> bool {
        let filter = collector
            .pending
            .filter
            .clone()
            .filter(|_| collector.pending.keep_unmatched_filter_id.is_some());
        while let Some(next) =
            self.bindings.next_offset(lane, collector.pending.reply_to.connection)
        {
            let flights = cx.state.pops.get(lane.group, lane.queue);
            let Some((offset, flight)) =
                flights.and_then(|it| it.first_in_lane(lane.ordering_key_hash, next))
            else {
                self.bindings.clear_backlog(lane);
                break;
            };
            // An earlier holder may still have the message. A dead letter is moved when it is the
            // first of its lane.
            if flight.invisible_until_ms > collector.now_ms
                || flight.is_out_of_attempts(cx.max_attempts(lane.group))
            {
                break;
            }
            match find_matching(cx, queue_index, offset, filter.as_ref(), collector) {
                RecordLookup::Found(slice) => {
                    if !self.deliver(
                        cx,
                        queue_index,
                        offset,
                        flight,
                        PoppedBytes::Ready(slice),
                        collector,
                    ) {
                        return false;
                    }
                }
                RecordLookup::FilteredOut => {
                    self.skip_unmatched(cx, queue_index, offset, flight, collector)
                }
                RecordLookup::ExpiredOrLost => {
                    record_expired_or_lost(cx, queue_index, offset..offset + 1, collector);
                    apply_op(cx, queue_index, PopOp::Done { offset }, collector);
                }
                RecordLookup::NotYetReadable => return false,
            }
        }
        true
    }
}
