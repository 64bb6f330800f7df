//! A FIFO topic on several brokers, which are drained, added, killed and forgotten under traffic.
//!
//! Brokers are real shards. The name server is a model, and so are the producers, which keep stale
//! routes and place message groups with the client's functions (`ringmq_schema::placement`).
//!
//! The oracle checks that:
//! - a consumer that reads the queues in any order gets each message group in order, and complete;
//! - an online broker accepts the messages of a fixed topic, also while it is drained.

mod broker;
pub mod functions;
pub mod moves;
pub mod operators;
mod topic;
mod transport;

use crate::disk::CrashKind;
use crate::protocol::{FetchTarget, ParsedResponse, RequestBuilder, RequestIntent, parse_response};
use crate::random::SeededRng;
use crate::{CheckResult, violation};
use broker::SingleShardBroker;
use ringmq_core::route::TopicChange;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::placement::{interleaved_queues, queue_of_message_group};
use ringmq_schema::produce::Flush;
use ringmq_test_support::settings::SeedSettings;
use std::collections::BTreeMap;
use std::sync::Arc;

const BROKER_NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
const MESSAGE_GROUPS: usize = 24;
const PERMISSION_WRITE: u8 = 2;
const STEPS: u32 = 400;

/// Planted bugs. A run with one has only the changes that it names, so each must be caught alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OrderingBug {
    /// The topic is not fixed, and a drained broker leaves the list that groups are hashed over.
    DrainMovesGroups,
    /// The topic is not fixed, and a new broker joins that list.
    NewBrokerMovesGroups,
    /// Producers ignore the layout, and a restarted name server does not know an offline broker.
    LayoutIsIgnored,
    /// One message is acknowledged, and not stored.
    OneMessageDropped,
}

impl OrderingBug {
    /// Every planted bug.
    pub const ALL: [OrderingBug; 4] = [
        OrderingBug::DrainMovesGroups,
        OrderingBug::NewBrokerMovesGroups,
        OrderingBug::LayoutIsIgnored,
        OrderingBug::OneMessageDropped,
    ];
}

/// The index of a broker or replica set, and one of its shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ShardAddress {
    broker: usize,
    shard: u16,
}

impl ShardAddress {
    /// The shard where changes of definitions begin.
    fn home(broker: usize) -> ShardAddress {
        ShardAddress { broker, shard: 0 }
    }
}

#[derive(Debug, Clone, Copy)]
enum ClusterTopologyChange {
    Drain(bool),
    Add,
    Crash,
    Start,
    RestartNameServer,
}

/// The topic's settings by broker, offline brokers included.
type SimRoute = BTreeMap<Arc<str>, TopicChange>;

struct FifoOrderingSimulation {
    random: SeededRng,
    settings: SeedSettings,
    bug: Option<OrderingBug>,
    requests: RequestBuilder,
    brokers: BTreeMap<&'static str, SingleShardBroker>,
    name_server_route: SimRoute,
    producer_routes: [SimRoute; 2],
    /// The consumer's next offset in each queue.
    offsets: BTreeMap<(&'static str, u32), u64>,
    /// Counts by message group. A message's id has its group and its number there.
    acked_by_message_group: [u64; MESSAGE_GROUPS],
    delivered_by_message_group: [u64; MESSAGE_GROUPS],
}

/// Runs one seed. Returns the number of acknowledged messages.
pub fn run(seed: u64, bug: Option<OrderingBug>) -> CheckResult<u64> {
    let mut world = FifoOrderingSimulation {
        random: SeededRng::new(seed),
        settings: SeedSettings::of(seed),
        bug,
        requests: RequestBuilder::default(),
        brokers: BTreeMap::new(),
        name_server_route: SimRoute::new(),
        producer_routes: Default::default(),
        offsets: BTreeMap::new(),
        acked_by_message_group: [0; MESSAGE_GROUPS],
        delivered_by_message_group: [0; MESSAGE_GROUPS],
    };
    world.set_up()?;
    for _ in 0..STEPS {
        let name = world.random_broker();
        let producer = world.random.index(2);
        match world.random.below(100) {
            0..10 => world.change_topology(name)?,
            10..20 => world.producer_routes[producer].clone_from(&world.name_server_route),
            20..30 => world.consume(name, 2).map(drop)?,
            _ => world.produce(producer)?,
        }
    }
    world.check_all_delivered()
}

impl FifoOrderingSimulation {
    fn broker_names(&self) -> Vec<&'static str> {
        self.brokers.keys().copied().collect()
    }

    fn random_broker(&mut self) -> &'static str {
        let names = self.broker_names();
        names[self.random.index(names.len())]
    }

    fn broker(&mut self, name: &'static str) -> &mut SingleShardBroker {
        self.brokers
            .entry(name)
            .or_insert_with(|| SingleShardBroker::new(name, self.settings, &mut self.random))
    }

    fn set_up(&mut self) -> CheckResult {
        // New brokers sort before and after these.
        let first = &BROKER_NAMES[1..3 + self.random.index(2)];
        let queues = self.random.between(1, 4) as u32;
        let layout = TopicLayout::new(first.iter().map(|name| ((*name).into(), queues)).collect());
        let layout = layout.expect("the names are sorted");
        for name in first {
            self.start_broker(name)?;
            topic::create_fifo_topic(self.broker(name), queues)?;
        }
        if self.has_fixed_layout() {
            first
                .iter()
                .try_for_each(|name| topic::set_fixed_layout(self.broker(name), &layout))?;
        }
        self.send_heartbeats();
        self.producer_routes.fill(self.name_server_route.clone());
        Ok(())
    }

    fn has_fixed_layout(&self) -> bool {
        matches!(
            self.bug,
            None | Some(OrderingBug::LayoutIsIgnored | OrderingBug::OneMessageDropped)
        )
    }

    /// Starts a broker unless it is online. It exchanges definitions with those that are.
    fn start_broker(&mut self, name: &'static str) -> CheckResult {
        let mut online = self.broker_names();
        online.retain(|other| self.brokers[other].is_online());
        if online.contains(&name) {
            return Ok(());
        }
        self.broker(name).start()?;
        for (from, to) in online.into_iter().flat_map(|other| [(other, name), (name, other)]) {
            let definitions = topic::query_definitions(self.broker(from))?;
            topic::merge_definitions(self.broker(to), &definitions)?;
        }
        Ok(())
    }

    fn send_heartbeats(&mut self) {
        for (name, broker) in &self.brokers {
            self.name_server_route
                .extend(broker.registered_topic.clone().map(|it| ((*name).into(), it)));
        }
    }

    fn change_topology(&mut self, name: &'static str) -> CheckResult {
        use ClusterTopologyChange::{Add, Crash, Drain, RestartNameServer, Start};
        let changes: &[ClusterTopologyChange] = match self.bug {
            None | Some(OrderingBug::OneMessageDropped) => {
                &[Drain(true), Drain(false), Add, Crash, Start, Start, RestartNameServer]
            }
            Some(OrderingBug::DrainMovesGroups) => &[Drain(true), Drain(false)],
            Some(OrderingBug::NewBrokerMovesGroups) => &[Add],
            Some(OrderingBug::LayoutIsIgnored) => &[Crash, Start, RestartNameServer],
        };
        let new = *self.random.pick(&BROKER_NAMES);
        let crash = *self.random.pick(&[CrashKind::Kill, CrashKind::PowerLoss]);
        match *self.random.pick(changes) {
            Drain(_) | Crash if !self.broker(name).is_online() => {}
            Drain(drained) => topic::drain(self.broker(name), drained)?,
            Crash => self.broker(name).crash(crash),
            Add => self.start_broker(new)?,
            Start => self.start_broker(name)?,
            RestartNameServer => self.name_server_route.clear(),
        }
        self.send_heartbeats();
        Ok(())
    }

    /// The broker and queue of a message group, by a producer's route.
    fn select_queue(&self, route: &SimRoute, group: &str) -> Option<(Arc<str>, u32)> {
        let layout = route.values().filter_map(|topic| topic.settings.layout.as_ref()).max();
        let counts: Vec<(Arc<str>, u32)> = match layout {
            Some(layout) if self.bug != Some(OrderingBug::LayoutIsIgnored) => {
                layout.brokers().to_vec()
            }
            _ => route
                .iter()
                .filter(|(_, it)| it.settings.permission & PERMISSION_WRITE != 0)
                .map(|(name, it)| (Arc::clone(name), it.settings.write_queues))
                .collect(),
        };
        let queues: Vec<(usize, u32)> = interleaved_queues(&counts).collect();
        let (at, id) = *queues.get(queue_of_message_group(group, queues.len().max(1)))?;
        Some((Arc::clone(&counts[at].0), id))
    }

    /// Sends the next message of a group. It waits for a later step if its broker is offline.
    fn produce(&mut self, producer: usize) -> CheckResult {
        let number = self.random.index(MESSAGE_GROUPS);
        let route = &self.producer_routes[producer];
        let group = format!("group-{number}");
        let Some((name, id)) = self.select_queue(route, &group) else { return Ok(()) };
        let broker = self.brokers.get_mut(&*name).filter(|broker| broker.is_online());
        let (Some(broker), Some(topic)) = (broker, route.get(&name)) else { return Ok(()) };
        let is_first = self.acked_by_message_group == [0; MESSAGE_GROUPS];
        if is_first && self.bug == Some(OrderingBug::OneMessageDropped) {
            self.acked_by_message_group[number] += 1;
            return Ok(());
        }
        let message_id = u128::from(self.acked_by_message_group[number] + 1) << 64 | number as u128;
        let message_id = message_id.to_be_bytes();
        let group = Some(group.as_str());
        let spec =
            MessageSpec { body: b"x", message_id, message_group: group, ..MessageSpec::default() };
        let queue = (topic.id, id);
        let mut run = Vec::new();
        RecordBuilder::new().append(&mut run, topic.id, id, &spec).expect("within the limits");
        let intent = RequestIntent::Produce { queue, first: 0, count: 1 };
        let request = self.requests.produce(0, false, queue, 1, Flush::Sync.0, &run, intent);
        match parse_response(&broker.call(&request.bytes)?, &request.intent)? {
            ParsedResponse::Produced(_) => self.acked_by_message_group[number] += 1,
            error if self.has_fixed_layout() => return violation(format!("{name}: {error:?}")),
            _ => {}
        }
        Ok(())
    }

    /// Reads at most `max_records` messages of each queue of a broker. Returns whether there were
    /// any.
    fn consume(&mut self, name: &'static str, max_records: u32) -> CheckResult<bool> {
        let broker = self.brokers.get_mut(name).filter(|broker| broker.is_online());
        let (Some(broker), Some(topic)) = (broker, self.name_server_route.get(name)) else {
            return Ok(false);
        };
        let before = self.delivered_by_message_group;
        for id in 0..topic.settings.read_queues {
            let next = self.offsets.entry((name, id)).or_default();
            let target = FetchTarget::new((topic.id, id), *next);
            let request = self.requests.fetch(0, 0, 0, 0, 256 << 10, max_records, vec![target]);
            let fetched = match parse_response(&broker.call(&request.bytes)?, &request.intent)? {
                ParsedResponse::Fetched(fetched) => fetched,
                error => return violation(format!("{name}/{id}: {error:?}")),
            };
            for record in fetched.iter().flat_map(|queue| &queue.records) {
                let message_id = u128::from_be_bytes(record.message_id);
                let number = (message_id >> 64) as u64;
                let group = message_id as usize;
                let last = std::mem::replace(&mut self.delivered_by_message_group[group], number);
                if number != last + 1 {
                    return violation(format!(
                        "out of order: {name}/{id} has {number} of group {group} after {last}"
                    ));
                }
                *next = record.offset + 1;
            }
        }
        Ok(self.delivered_by_message_group != before)
    }

    fn check_all_delivered(&mut self) -> CheckResult<u64> {
        for name in self.broker_names() {
            self.start_broker(name)?;
            self.send_heartbeats();
            while self.consume(name, 1000)? {}
        }
        let acknowledged = self.acked_by_message_group;
        let delivered = self.delivered_by_message_group;
        if delivered != acknowledged {
            return violation(format!("lost: {delivered:?} of {acknowledged:?} are delivered"));
        }
        Ok(acknowledged.iter().sum())
    }
}
