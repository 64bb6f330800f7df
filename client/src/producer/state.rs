//! State of a producer: topics, lanes, and batches in flight. It has one lock, which is held
//! briefly: nothing here waits.

use super::admission::AdmissionControl;
use super::lane::{LANE_CLASSES, LaneClass, ProducerBatch, QueueSendLane};
use super::ledger::UnfinishedSendLedger;
use super::order::StoppedGroups;
use super::receipt::BatchAck;
use super::select::{
    self, BrokerFault, BrokerFaultTracker, MessageGroupTargets, MessageIdGenerator, SendTarget,
};
use super::unrouted::UnroutedMessages;
use crate::client::Client;
use crate::connection::Connection;
use crate::counter_map::CounterKeyedMap;
use crate::error::{ClosedErrorFactory, Error, ErrorKind, Result};
use crate::message::Message;
use crate::pool::ConnectionKey;
use crate::route::TopicRoute;
use crate::types::Queue;
use bytes::Bytes;
use ringmq_schema::admin::MessageType;
use ringmq_schema::build::RecordBuilder;
use ringmq_schema::placement::queue_of_message_group;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

/// Maximum number of buffers of completed batches that are kept for new ones.
const SPARE_BUFFERS_MAX: usize = 32;

/// A batch that was sent and awaits its response.
pub(super) struct InFlightBatch {
    /// The queue and shard that it was sent to. The lane may have another target when the response
    /// arrives.
    pub(super) queue_and_shard: (Arc<Queue>, u16),
    pub(super) batch: Box<ProducerBatch>,
    pub(super) lane: usize,
    pub(super) connection: Arc<Connection>,
    pub(super) correlation: u64,
    pub(super) sent_at: Instant,
    /// When it was sent, or last moved up behind earlier data.
    pub(super) waiting_since: Instant,
    /// The bytes that its connection must write before the batch has left.
    pub(super) unwritten_stream_range: Option<Range<u64>>,
}

/// A producer's route, lanes and queue selection state for one topic.
pub(super) struct ProducerTopic {
    route: Arc<TopicRoute>,
    pub(super) targets: Vec<SendTarget>,
    /// Lanes of each target.
    lanes_by_target: Vec<[Option<usize>; LANE_CLASSES]>,
    /// Lanes of all queues that the topic ever had.
    every_lane: Vec<usize>,
    /// The key of a message chooses its queue, as a message group does.
    pub(super) routes_by_key: bool,
    message_group_targets: MessageGroupTargets,
    /// The topic guarantees an order for each message group.
    is_fifo: bool,
    /// The priority of a message chooses its queue on a broker.
    has_priorities: bool,
    round_robin_cursor: usize,
    /// Lane that plain messages, or one-way messages, stay on while its batch fills.
    sticky_lane_by_class: [Option<usize>; LANE_CLASSES],
}

/// The mutable state of a producer, behind the engine's lock.
pub(super) struct ProducerState {
    /// Looked up for each message. There are few, and a tree finds them faster than a hash map.
    pub(super) topics: BTreeMap<Arc<str>, ProducerTopic>,
    pub(super) lanes: Vec<QueueSendLane>,
    /// At least all lanes that are not idle. The driver looks only at these: a gateway's producer has
    /// lanes for thousands of topics.
    pub(super) active_lanes: Vec<usize>,
    pub(super) in_flight: CounterKeyedMap<InFlightBatch>,
    pub(super) batches_sent: u64,
    pub(super) faults: BrokerFaultTracker,
    pub(super) builder: RecordBuilder,
    pub(super) ids: MessageIdGenerator,
    pub(super) spare_buffers: Vec<Vec<u8>>,
    /// Lanes with open batches that wait for the driver.
    pub(super) to_flush: Vec<usize>,
    /// Lanes that need a connection.
    pub(super) to_connect: Vec<(ConnectionKey, usize)>,
    /// Topics whose route must be queried again.
    pub(super) to_refresh: Vec<Arc<str>>,
    /// Completed batches. Their results are delivered when the lock is released.
    pub(super) completed: Vec<(Box<ProducerBatch>, Result<BatchAck>)>,
    /// Route epoch that `topics` reflect.
    pub(super) route_epoch: u64,
    pub(super) close_reason: Option<ClosedErrorFactory>,
    pub(super) ledger: UnfinishedSendLedger,
    pub(super) admission: AdmissionControl,
    pub(super) stopped_groups: StoppedGroups,
    pub(super) unrouted: BTreeMap<Arc<str>, UnroutedMessages>,
    /// Topics of `unrouted` whose route the driver has yet to query.
    pub(super) topics_to_resolve: Vec<(Client, Arc<str>)>,
    /// Batches that were opened until then do not linger.
    pub(super) linger_ended: Option<Instant>,
    /// The driver runs again by then, unless it is idle or stalled.
    pub(super) driver_due: Instant,
    pub(super) io_poll: SocketPollAfterStall,
    /// From then on `enqueue` yields, because the driver has not run for a time slice.
    pub(super) yield_at: Instant,
    /// The driver sleeps until it is woken, so nothing checks the deadlines.
    pub(super) driver_sleeps: bool,
    /// Value of `batches_sent` when the driver last checked the deadlines.
    pub(super) batches_sent_at_last_sweep: u64,
}

/// The runtime's first poll of its sockets after a stall.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SocketPollAfterStall {
    Done,
    /// The driver has yet to start the task that notices it.
    Needed,
    WaitingForPoll,
}

impl ProducerState {
    /// Returns id and born timestamp of a message: its own, if it has them.
    pub(super) fn id_and_born_ms(&mut self, message: &Message, now_ms: i64) -> ([u8; 16], i64) {
        let id = message.id.map_or_else(|| self.ids.next(now_ms), |id| id.0);
        (id, message.born_ms.unwrap_or(now_ms))
    }

    pub(super) fn new(avoids_slow: bool) -> ProducerState {
        ProducerState {
            topics: BTreeMap::new(),
            lanes: Vec::new(),
            active_lanes: Vec::new(),
            in_flight: CounterKeyedMap::default(),
            batches_sent: 0,
            faults: BrokerFaultTracker::new(avoids_slow),
            builder: RecordBuilder::new(),
            ids: MessageIdGenerator::new(),
            spare_buffers: Vec::new(),
            to_flush: Vec::new(),
            to_connect: Vec::new(),
            to_refresh: Vec::new(),
            completed: Vec::new(),
            route_epoch: 0,
            close_reason: None,
            ledger: UnfinishedSendLedger::default(),
            admission: AdmissionControl::default(),
            stopped_groups: StoppedGroups::default(),
            unrouted: BTreeMap::new(),
            topics_to_resolve: Vec::new(),
            linger_ended: None,
            driver_due: Instant::now(),
            io_poll: SocketPollAfterStall::Done,
            yield_at: Instant::now(),
            driver_sleeps: false,
            batches_sent_at_last_sweep: 0,
        }
    }

    #[inline]
    pub(super) fn check_open(&self, topic: &str) -> Result<()> {
        self.close_reason.map_or(Ok(()), |reason| Err(reason("send").on(topic)))
    }

    /// Applies a topic's route. The lanes follow their queues.
    pub(super) fn apply_route(&mut self, topic: &Arc<str>, route: Arc<TopicRoute>) {
        let ProducerState { topics, lanes, .. } = self;
        let known = topics.entry(Arc::clone(topic)).or_insert_with(|| ProducerTopic {
            route: Arc::clone(&route),
            targets: Vec::new(),
            lanes_by_target: Vec::new(),
            every_lane: Vec::new(),
            routes_by_key: false,
            message_group_targets: MessageGroupTargets::default(),
            is_fifo: false,
            has_priorities: false,
            // Producers that start together should not all begin with the same queue.
            round_robin_cursor: queue_of_message_group(topic, usize::MAX)
                ^ std::process::id() as usize,
            sticky_lane_by_class: [None; LANE_CLASSES],
        });
        known.targets = select::writable_targets(&route);
        known.message_group_targets = MessageGroupTargets::new(&route, &known.targets);
        known.routes_by_key = route.brokers.iter().chain(&route.away).any(|on| on.latest_per_key);
        let is_of = |kind: MessageType| {
            route.brokers.iter().chain(&route.away).any(|on| on.message_type == kind.0)
        };
        known.is_fifo = is_of(MessageType::Fifo);
        known.has_priorities = is_of(MessageType::Priority) && !known.routes_by_key;
        known.route = route;
        known.sticky_lane_by_class = [None; LANE_CLASSES];
        known.lanes_by_target = vec![[None; LANE_CLASSES]; known.targets.len()];
        known.round_robin_cursor %= known.targets.len().max(1);
        for lane in &known.every_lane {
            let at = known.targets.iter().position(|t| t.queue == lanes[*lane].queue);
            lanes[*lane].set_target(at.map(|at| known.targets[at].clone()));
            if let Some(at) = at {
                known.lanes_by_target[at][lanes[*lane].class as usize] = Some(*lane);
            }
        }
    }

    /// Returns the lane for a message, or `None` if the route of its topic is not known here.
    pub(super) fn lane_for(
        &mut self,
        message: &Message,
        one_way: bool,
        now: Instant,
    ) -> Result<Option<usize>> {
        let ProducerState { topics, lanes, faults, .. } = self;
        let Some(topic) = topics.get_mut(&message.topic) else { return Ok(None) };
        if topic.targets.is_empty() {
            return Ok(None);
        }
        if let Some(queue) = &message.queue {
            let at = topic.targets.iter().position(|target| *target.queue == *queue);
            let Some(at) = at else {
                topic.route.check_any_queue_online("send")?;
                return Err(no_such_queue(queue));
            };
            return Ok(Some(topic.get_or_create_lane(lanes, at, LaneClass::Ordered)));
        }
        // The messages of a key in a compacted topic are like those of a message group.
        let key = message.keys.first().filter(|_| topic.routes_by_key);
        let placed_by = message
            .queue_selection_key
            .as_deref()
            .filter(|_| !topic.is_fifo && !topic.routes_by_key);
        if let Some(group) = placed_by.or(message.group.as_ref().or(key).map(String::as_str)) {
            let mut at = topic.message_group_targets.target_of(&topic.route, group)?;
            if topic.has_priorities {
                at = topic.target_for_priority(at, message.given_priority().unwrap_or(0));
            }
            return Ok(Some(topic.get_or_create_lane(lanes, at, LaneClass::Ordered)));
        }
        let class = if one_way { LaneClass::OneWay } else { LaneClass::AnyQueue };
        if topic.has_priorities {
            let priority = message.given_priority().unwrap_or(0);
            return Ok(topic.next_lane(lanes, faults, class, priority, None, now));
        }
        // Messages stay on one queue while a batch fills.
        if let Some(current) = topic.sticky_lane_by_class[class as usize]
            && lanes[current].has_open_batch()
            && lanes[current].is_online()
            && !faults.is_avoided(lanes[current].queue.host(), now)
        {
            return Ok(Some(current));
        }
        let lane = topic.next_lane(lanes, faults, class, 0, None, now);
        topic.sticky_lane_by_class[class as usize] = lane;
        Ok(lane)
    }

    /// Returns the lane of the messages that name this queue, if a known route has it.
    pub(super) fn lane_of_queue(&mut self, topic: &str, broker: &str, id: u32) -> Option<usize> {
        let topic = self.topics.get_mut(topic)?;
        let is_named =
            |target: &SendTarget| target.queue.id == id && *target.queue.broker == *broker;
        let at = topic.targets.iter().position(is_named)?;
        Some(topic.get_or_create_lane(&mut self.lanes, at, LaneClass::Ordered))
    }

    /// Checks that the messages of a batch belong into one queue, if their priorities decide that.
    pub(super) fn check_priorities(&self, messages: &[Message]) -> Result<()> {
        let Some(first) = messages.first().filter(|first| first.queue.is_none()) else {
            return Ok(());
        };
        let differs = |message: &Message| message.given_priority() != first.given_priority();
        if self.topics.get(&first.topic).is_some_and(|it| it.has_priorities)
            && messages.iter().any(differs)
        {
            let text = "all messages of a batch for a priority topic need the same priority";
            return Err(Error::invalid("send", text).on(first.topic()));
        }
        Ok(())
    }

    /// Returns a lane of the same class, on another broker if possible.
    pub(super) fn lane_on_other_broker(&mut self, lane: usize, now: Instant) -> Option<usize> {
        let ProducerState { topics, lanes, faults, .. } = self;
        let queue = Arc::clone(&lanes[lane].queue);
        let topic = topics.get_mut(&queue.topic)?;
        topic.next_lane(lanes, faults, lanes[lane].class, queue.id, Some(queue.host()), now)
    }

    /// Returns a lane on another broker that works, or works at least better than this lane's. Or one on the
    /// same broker, if only this lane's shard cannot write.
    pub(super) fn healthier_lane(&mut self, lane: usize, now: Instant) -> Option<usize> {
        let other = self.lane_on_other_broker(lane, now)?;
        let broker = self.lanes[other].queue.host();
        let own = self.lanes[lane].queue.host();
        let fault = self.faults.fault_of(broker, now);
        let is_avoided = |lane: usize| {
            self.lanes[lane].target.as_ref().is_some_and(|it| self.faults.avoids_shard(it, now))
        };
        let is_better = match broker == own {
            true => is_avoided(lane) && !is_avoided(other),
            false => fault == BrokerFault::None || fault < self.faults.fault_of(own, now),
        };
        (is_better && self.lanes[other].is_online()).then_some(other)
    }

    /// Whether a lane's messages can only go to a broker that is offline, failed or unresponsive.
    pub(super) fn is_pinned_to_failing_broker(&self, lane: usize, now: Instant) -> bool {
        let lane = &self.lanes[lane];
        lane.class == LaneClass::Ordered
            && (!lane.is_online() || self.faults.is_avoided(lane.queue.host(), now))
    }

    /// Puts the lane on the list of those with open batches to send.
    pub(super) fn schedule_flush(&mut self, lane: usize) {
        if !std::mem::replace(&mut self.lanes[lane].flush_scheduled, true) {
            self.to_flush.push(lane);
            self.mark_lane_active(lane);
        }
    }

    /// Has the driver check the lane until it is idle.
    pub(super) fn mark_lane_active(&mut self, lane: usize) {
        if !std::mem::replace(&mut self.lanes[lane].is_in_active_list, true) {
            self.active_lanes.push(lane);
        }
    }

    /// Stops watching lanes that are idle.
    pub(super) fn deactivate_idle_lanes(&mut self) {
        let ProducerState { lanes, active_lanes: watched, .. } = self;
        watched.retain(|lane| {
            lanes[*lane].is_in_active_list = !lanes[*lane].is_idle();
            if !lanes[*lane].is_in_active_list {
                lanes[*lane].is_failing = false;
                lanes[*lane].throttle = None;
            }
            lanes[*lane].is_in_active_list
        });
        debug_assert!(lanes.iter().all(|lane| lane.is_in_active_list || lane.is_idle()));
    }

    /// Keeps the buffer of a completed batch for another.
    pub(super) fn recycle_buffer(&mut self, encoded: Bytes, batch_bytes: usize) {
        if self.spare_buffers.len() < SPARE_BUFFERS_MAX
            && let Ok(mut encoded) = encoded.try_into_mut()
        {
            // Cleared first, or the conversion to `Vec` would move the bytes.
            encoded.clear();
            let buffer = Vec::from(encoded);
            if buffer.capacity() <= batch_bytes * 2 {
                self.spare_buffers.push(buffer);
            }
        }
    }

    /// Whether no message waits for a route, waits in a batch, or is in flight.
    pub(super) fn is_drained(&self) -> bool {
        self.ledger.is_empty()
            && !(self.close_reason.is_some()
                && self.lanes.iter().any(QueueSendLane::is_writing_one_way))
    }
}

impl ProducerTopic {
    fn get_or_create_lane(
        &mut self,
        lanes: &mut Vec<QueueSendLane>,
        target_index: usize,
        class: LaneClass,
    ) -> usize {
        *self.lanes_by_target[target_index][class as usize].get_or_insert_with(|| {
            lanes.push(QueueSendLane::new(self.targets[target_index].clone(), class));
            self.every_lane.push(lanes.len() - 1);
            lanes.len() - 1
        })
    }

    fn next_lane(
        &mut self,
        lanes: &mut Vec<QueueSendLane>,
        faults: &BrokerFaultTracker,
        class: LaneClass,
        priority: u32,
        excluded: Option<&str>,
        now: Instant,
    ) -> Option<usize> {
        let at = faults.next_target(&self.targets, &mut self.round_robin_cursor, excluded, now)?;
        let at = if self.has_priorities { self.target_for_priority(at, priority) } else { at };
        Some(self.get_or_create_lane(lanes, at, class))
    }

    /// The target for a priority on the broker of the target at this index.
    fn target_for_priority(&self, at: usize, priority: u32) -> usize {
        let broker = &self.targets[at].queue.broker;
        let there = self.targets.iter().enumerate().filter(|(_, it)| it.queue.broker == *broker);
        let within = there.filter(|(_, it)| it.queue.id <= priority);
        within.max_by_key(|(_, it)| it.queue.id).map_or(at, |(at, _)| at)
    }
}

fn no_such_queue(queue: &Queue) -> Error {
    let text = "the topic's route has no such writable queue";
    Error::new(ErrorKind::NotFound, "send", text).on(queue.to_string())
}
