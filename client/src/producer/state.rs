//! State of a producer: topics, lanes, and batches on their way. It has one lock, which is held
//! briefly: nothing here waits.

use super::admission::Admission;
use super::lane::{Batch, CLASSES, Class, Lane};
use super::ledger::Ledger;
use super::receipt::Stored;
use super::select::{self, Fault, Faults, Ids, Target};
use super::unrouted::Unrouted;
use crate::client::Client;
use crate::connection::Connection;
use crate::counter_map::CounterMap;
use crate::error::{CloseReason, Error, ErrorKind, Result};
use crate::message::Message;
use crate::pool::Key;
use crate::route::TopicRoute;
use crate::types::Queue;
use bytes::Bytes;
use ringmq_schema::admin::MessageType;
use ringmq_schema::build::RecordBuilder;
use ringmq_schema::placement::of_message_group;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

/// Most buffers of ended batches that are kept for new ones.
const SPARE_MAX: usize = 32;

/// A batch on its way.
pub(super) struct InFlight {
    /// Where it was sent. The lane may have another place when the answer comes.
    pub(super) to: (Arc<Queue>, u16),
    pub(super) batch: Box<Batch>,
    pub(super) lane: usize,
    pub(super) connection: Arc<Connection>,
    pub(super) correlation: u64,
    pub(super) sent: Instant,
    /// When it was sent, or last moved up behind earlier data.
    pub(super) waiting_since: Instant,
    /// The bytes that its connection must write before the batch has left.
    pub(super) queued: Option<Range<u64>>,
}

/// A topic that messages were sent to.
pub(super) struct Topic {
    route: Arc<TopicRoute>,
    pub(super) targets: Vec<Target>,
    /// Lanes of each target.
    lanes: Vec<[Option<usize>; CLASSES]>,
    /// Lanes of all queues that it ever had.
    every_lane: Vec<usize>,
    /// The key of a message chooses its queue, as a message group does.
    goes_by_key: bool,
    /// It promises an order for each message group.
    is_fifo: bool,
    /// The priority of a message chooses its queue on a broker.
    has_priorities: bool,
    cursor: usize,
    /// Lane that plain messages, or one-way messages, stay on while its batch fills.
    current: [Option<usize>; CLASSES],
}

/// See the module.
pub(super) struct State {
    /// Looked up for each message. There are few, and a tree finds them faster than a hash map.
    pub(super) topics: BTreeMap<Arc<str>, Topic>,
    pub(super) lanes: Vec<Lane>,
    /// At least all lanes that are not idle. The driver looks only at these: a gateway's producer has
    /// lanes for thousands of topics.
    pub(super) watched: Vec<usize>,
    pub(super) in_flight: CounterMap<InFlight>,
    pub(super) batches: u64,
    pub(super) faults: Faults,
    pub(super) builder: RecordBuilder,
    pub(super) ids: Ids,
    pub(super) spare: Vec<Vec<u8>>,
    /// Lanes with open batches that wait for the driver.
    pub(super) to_flush: Vec<usize>,
    /// Lanes that need a connection.
    pub(super) to_connect: Vec<(Key, usize)>,
    /// Topics whose route must be queried again.
    pub(super) to_refresh: Vec<Arc<str>>,
    /// Ended batches. Their results are delivered when the lock is released.
    pub(super) ended: Vec<(Box<Batch>, Result<Stored>)>,
    /// Route epoch that `topics` reflect.
    pub(super) epoch: u64,
    pub(super) closed: Option<CloseReason>,
    pub(super) ledger: Ledger,
    pub(super) admission: Admission,
    pub(super) unrouted: BTreeMap<Arc<str>, Unrouted>,
    /// Topics of `unrouted` whose route the driver has yet to query.
    pub(super) to_route: Vec<(Client, Arc<str>)>,
    /// Batches that were opened until then do not linger.
    pub(super) linger_ended: Option<Instant>,
    /// The driver runs again by then, unless it is idle or stalled.
    pub(super) driver_due: Instant,
    pub(super) io_poll: IoPoll,
    /// From then on `enqueue` yields, because the driver has not run for a time slice.
    pub(super) yield_at: Instant,
    /// The driver sleeps until it is woken, so nothing checks the deadlines.
    pub(super) rests: bool,
    /// Value of `batches` when the driver last checked the deadlines.
    pub(super) batches_swept: u64,
}

/// The runtime's first poll of its sockets after a stall.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IoPoll {
    Done,
    /// The driver has yet to start the task that notices it.
    Needed,
    Awaited,
}

impl State {
    /// Returns id and birth time of a message: its own, if it has them.
    pub(super) fn identity_of(&mut self, message: &Message, now_ms: i64) -> ([u8; 16], i64) {
        let id = message.id.map_or_else(|| self.ids.next(now_ms), |id| id.0);
        (id, message.born_ms.unwrap_or(now_ms))
    }

    pub(super) fn new(avoids_slow: bool) -> State {
        State {
            topics: BTreeMap::new(),
            lanes: Vec::new(),
            watched: Vec::new(),
            in_flight: CounterMap::default(),
            batches: 0,
            faults: Faults::new(avoids_slow),
            builder: RecordBuilder::new(),
            ids: Ids::new(),
            spare: Vec::new(),
            to_flush: Vec::new(),
            to_connect: Vec::new(),
            to_refresh: Vec::new(),
            ended: Vec::new(),
            epoch: 0,
            closed: None,
            ledger: Ledger::default(),
            admission: Admission::default(),
            unrouted: BTreeMap::new(),
            to_route: Vec::new(),
            linger_ended: None,
            driver_due: Instant::now(),
            io_poll: IoPoll::Done,
            yield_at: Instant::now(),
            rests: false,
            batches_swept: 0,
        }
    }

    #[inline]
    pub(super) fn check_open(&self, topic: &str) -> Result<()> {
        self.closed.map_or(Ok(()), |reason| Err(reason("send").on(topic)))
    }

    /// Applies a topic's route. The lanes follow their queues.
    pub(super) fn take_route(&mut self, topic: &Arc<str>, route: Arc<TopicRoute>) {
        let State { topics, lanes, .. } = self;
        let known = topics.entry(Arc::clone(topic)).or_insert_with(|| Topic {
            route: Arc::clone(&route),
            targets: Vec::new(),
            lanes: Vec::new(),
            every_lane: Vec::new(),
            goes_by_key: false,
            is_fifo: false,
            has_priorities: false,
            // Producers that start together should not all begin with the same queue.
            cursor: of_message_group(topic, usize::MAX) ^ std::process::id() as usize,
            current: [None; CLASSES],
        });
        known.targets = select::targets(&route);
        known.goes_by_key = route.brokers.iter().chain(&route.away).any(|on| on.latest_per_key);
        let is_of = |kind: MessageType| {
            route.brokers.iter().chain(&route.away).any(|on| on.message_type == kind.0)
        };
        known.is_fifo = is_of(MessageType::Fifo);
        known.has_priorities = is_of(MessageType::Priority) && !known.goes_by_key;
        known.route = route;
        known.current = [None; CLASSES];
        known.lanes = vec![[None; CLASSES]; known.targets.len()];
        known.cursor %= known.targets.len().max(1);
        for lane in &known.every_lane {
            let at = known.targets.iter().position(|t| t.queue == lanes[*lane].queue);
            lanes[*lane].moved(at.map(|at| known.targets[at].clone()));
            if let Some(at) = at {
                known.lanes[at][lanes[*lane].class as usize] = Some(*lane);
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
        let State { topics, lanes, faults, .. } = self;
        let Some(topic) = topics.get_mut(&message.topic) else { return Ok(None) };
        if topic.targets.is_empty() {
            return Ok(None);
        }
        if let Some(queue) = &message.queue {
            let at = topic.targets.iter().position(|target| *target.queue == *queue);
            let Some(at) = at else {
                topic.route.check_online("send")?;
                return Err(no_such_queue(queue));
            };
            return Ok(Some(topic.lane(lanes, at, Class::Ordered)));
        }
        // The messages of a key in a table topic are like those of a message group.
        let key = message.keys.first().filter(|_| topic.goes_by_key);
        let placed_by =
            message.placed_by.as_deref().filter(|_| !topic.is_fifo && !topic.goes_by_key);
        if let Some(group) = placed_by.or(message.group.as_ref().or(key).map(String::as_str)) {
            let mut at = of_message_group(group, topic.targets.len());
            if topic.has_priorities {
                at = topic.with_priority(at, message.given_priority().unwrap_or(0));
            }
            return Ok(Some(topic.lane(lanes, at, Class::Ordered)));
        }
        let class = if one_way { Class::OneWay } else { Class::Plain };
        if topic.has_priorities {
            let priority = message.given_priority().unwrap_or(0);
            return Ok(topic.next_lane(lanes, faults, (class, priority), None, now));
        }
        // Messages stay on one queue while a batch fills.
        if let Some(current) = topic.current[class as usize]
            && lanes[current].is_gathering()
            && lanes[current].is_here()
            && !faults.is_avoided(lanes[current].queue.host(), now)
        {
            return Ok(Some(current));
        }
        let lane = topic.next_lane(lanes, faults, (class, 0), None, now);
        topic.current[class as usize] = lane;
        Ok(lane)
    }

    /// Returns the lane of the messages that name this queue, if a known route has it.
    pub(super) fn lane_of_queue(&mut self, topic: &str, broker: &str, id: u32) -> Option<usize> {
        let topic = self.topics.get_mut(topic)?;
        let is_named = |target: &Target| target.queue.id == id && *target.queue.broker == *broker;
        let at = topic.targets.iter().position(is_named)?;
        Some(topic.lane(&mut self.lanes, at, Class::Ordered))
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
    pub(super) fn other_lane(&mut self, lane: usize, now: Instant) -> Option<usize> {
        let State { topics, lanes, faults, .. } = self;
        let queue = Arc::clone(&lanes[lane].queue);
        let topic = topics.get_mut(&queue.topic)?;
        topic.next_lane(lanes, faults, (lanes[lane].class, queue.id), Some(queue.host()), now)
    }

    /// Returns a lane on another broker that works, or works at least better than this lane's. Or one on the
    /// same broker, if only this lane's shard cannot write.
    pub(super) fn better_lane(&mut self, lane: usize, now: Instant) -> Option<usize> {
        let other = self.other_lane(lane, now)?;
        let (broker, own) = (self.lanes[other].queue.host(), self.lanes[lane].queue.host());
        let fault = self.faults.of(broker, now);
        let is_avoided = |lane: usize| {
            self.lanes[lane].target.as_ref().is_some_and(|it| self.faults.avoids_shard(it, now))
        };
        let is_better = match broker == own {
            true => is_avoided(lane) && !is_avoided(other),
            false => fault == Fault::None || fault < self.faults.of(own, now),
        };
        (is_better && self.lanes[other].is_here()).then_some(other)
    }

    /// Whether its messages can only go to a broker that is away, failed or does not answer.
    pub(super) fn is_stalled(&self, lane: usize, now: Instant) -> bool {
        let lane = &self.lanes[lane];
        lane.class == Class::Ordered
            && (!lane.is_here() || self.faults.is_avoided(lane.queue.host(), now))
    }

    /// Puts the lane on the list of those with open batches to send.
    pub(super) fn list(&mut self, lane: usize) {
        if !std::mem::replace(&mut self.lanes[lane].listed, true) {
            self.to_flush.push(lane);
            self.watch(lane);
        }
    }

    /// Has the driver look at the lane until it is idle.
    pub(super) fn watch(&mut self, lane: usize) {
        if !std::mem::replace(&mut self.lanes[lane].watched, true) {
            self.watched.push(lane);
        }
    }

    /// Stops watching lanes that are idle.
    pub(super) fn forget_idle(&mut self) {
        let State { lanes, watched, .. } = self;
        watched.retain(|lane| {
            lanes[*lane].watched = !lanes[*lane].is_idle();
            lanes[*lane].is_failing &= lanes[*lane].watched;
            lanes[*lane].watched
        });
        debug_assert!(lanes.iter().all(|lane| lane.watched || lane.is_idle()));
    }

    /// Keeps the buffer of an ended batch for another.
    pub(super) fn recycle(&mut self, run: Bytes, batch_bytes: usize) {
        if self.spare.len() < SPARE_MAX
            && let Ok(mut run) = run.try_into_mut()
        {
            // Otherwise, the conversion would move them.
            run.clear();
            let buffer = Vec::from(run);
            if buffer.capacity() <= batch_bytes * 2 {
                self.spare.push(buffer);
            }
        }
    }

    /// Whether no message waits for a route, waits in a batch, or is on its way.
    pub(super) fn is_drained(&self) -> bool {
        self.ledger.is_empty()
            && !(self.closed.is_some() && self.lanes.iter().any(Lane::is_writing_one_way))
    }
}

impl Topic {
    fn lane(&mut self, lanes: &mut Vec<Lane>, at: usize, class: Class) -> usize {
        *self.lanes[at][class as usize].get_or_insert_with(|| {
            lanes.push(Lane::new(self.targets[at].clone(), class));
            self.every_lane.push(lanes.len() - 1);
            lanes.len() - 1
        })
    }

    fn next_lane(
        &mut self,
        lanes: &mut Vec<Lane>,
        faults: &Faults,
        (class, priority): (Class, u32),
        besides: Option<&str>,
        now: Instant,
    ) -> Option<usize> {
        let at = faults.next(&self.targets, &mut self.cursor, besides, now)?;
        let at = if self.has_priorities { self.with_priority(at, priority) } else { at };
        Some(self.lane(lanes, at, class))
    }

    /// The target for a priority on the broker of the target at this place.
    fn with_priority(&self, at: usize, priority: u32) -> usize {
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
