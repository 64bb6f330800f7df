//! A FIFO topic on several brokers, which are drained, added, killed and forgotten under traffic.
//!
//! Brokers are real shards. The name server is a model, and so are the producers, which keep stale
//! routes and place message groups with the client's functions (`ringmq_schema::placement`).
//!
//! The judge holds that:
//! - a consumer that reads the queues in any order gets each message group in order, and whole;
//! - an online broker accepts the messages of a fixed topic, also while it is drained.

mod broker;
pub mod functions;
pub mod moves;
pub mod operators;
mod topic;
mod wire;

use crate::disk::CrashKind;
use crate::random::Random;
use crate::talk::{Intent, Reply, Wanted, Words, parse};
use crate::{Verdict, violation};
use broker::Broker;
use ringmq_core::route::TopicChange;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::layout::Layout;
use ringmq_schema::placement::{interleaved, of_message_group};
use ringmq_schema::produce::Flush;
use std::collections::BTreeMap;
use std::sync::Arc;

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
const MESSAGE_GROUPS: usize = 24;
/// The bit of a topic's permission.
const WRITE: u8 = 2;
const STEPS: u32 = 400;

/// Planted bugs. A run with one has only the changes that it names, so each must be caught alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// The topic is not fixed, and a drained broker leaves the list that groups are hashed over.
    DrainMovesGroups,
    /// The topic is not fixed, and a new broker joins that list.
    NewBrokerMovesGroups,
    /// Producers ignore the layout, and a restarted name server does not know an offline broker.
    LayoutIsIgnored,
}

impl Bug {
    /// All of them.
    pub const ALL: [Bug; 3] =
        [Bug::DrainMovesGroups, Bug::NewBrokerMovesGroups, Bug::LayoutIsIgnored];
}

#[derive(Debug, Clone, Copy)]
enum Change {
    Drain(bool),
    Add,
    Crash,
    Start,
    RestartNameServer,
}

/// The topic by broker, offline ones included.
type Route = BTreeMap<Arc<str>, TopicChange>;

struct World {
    random: Random,
    bug: Option<Bug>,
    words: Words,
    brokers: BTreeMap<&'static str, Broker>,
    name_server: Route,
    producers: [Route; 2],
    /// The consumer's next offset in each queue.
    offsets: BTreeMap<(&'static str, u32), u64>,
    /// Counts by message group. A message's id has its group and its number there.
    acknowledged: [u64; MESSAGE_GROUPS],
    delivered: [u64; MESSAGE_GROUPS],
}

/// One run. Returns the number of acknowledged messages.
pub fn run(seed: u64, bug: Option<Bug>) -> Verdict<u64> {
    let mut world = World {
        random: Random::new(seed),
        bug,
        words: Words::default(),
        brokers: BTreeMap::new(),
        name_server: Route::new(),
        producers: Default::default(),
        offsets: BTreeMap::new(),
        acknowledged: [0; MESSAGE_GROUPS],
        delivered: [0; MESSAGE_GROUPS],
    };
    world.begin()?;
    for _ in 0..STEPS {
        let (name, producer) = (world.any_broker(), world.random.index(2));
        match world.random.below(100) {
            0..10 => world.change(name)?,
            10..20 => world.producers[producer].clone_from(&world.name_server),
            20..30 => world.consume(name, 2).map(drop)?,
            _ => world.produce(producer)?,
        }
    }
    world.end()
}

impl World {
    fn names(&self) -> Vec<&'static str> {
        self.brokers.keys().copied().collect()
    }

    fn any_broker(&mut self) -> &'static str {
        let names = self.names();
        names[self.random.index(names.len())]
    }

    fn broker(&mut self, name: &'static str) -> &mut Broker {
        self.brokers.entry(name).or_insert_with(|| Broker::new(name, &mut self.random))
    }

    fn begin(&mut self) -> Verdict {
        // New brokers sort before and after these.
        let first = &NAMES[1..3 + self.random.index(2)];
        let queues = self.random.between(1, 4) as u32;
        let layout = Layout::new(first.iter().map(|name| ((*name).into(), queues)).collect());
        let layout = layout.expect("the names are sorted");
        for name in first {
            self.start(name)?;
            topic::create(self.broker(name), queues)?;
        }
        if self.is_fixed() {
            first.iter().try_for_each(|name| topic::fix(self.broker(name), &layout))?;
        }
        self.heartbeats();
        self.producers.fill(self.name_server.clone());
        Ok(())
    }

    fn is_fixed(&self) -> bool {
        matches!(self.bug, None | Some(Bug::LayoutIsIgnored))
    }

    /// Starts a broker unless it is online. It exchanges definitions with those that are.
    fn start(&mut self, name: &'static str) -> Verdict {
        let mut online = self.names();
        online.retain(|other| self.brokers[other].is_online());
        if online.contains(&name) {
            return Ok(());
        }
        self.broker(name).start()?;
        for (from, to) in online.into_iter().flat_map(|other| [(other, name), (name, other)]) {
            let definitions = topic::definitions(self.broker(from))?;
            topic::take(self.broker(to), &definitions)?;
        }
        Ok(())
    }

    fn heartbeats(&mut self) {
        for (name, broker) in &self.brokers {
            self.name_server.extend(broker.announced.clone().map(|it| ((*name).into(), it)));
        }
    }

    fn change(&mut self, name: &'static str) -> Verdict {
        use Change::{Add, Crash, Drain, RestartNameServer, Start};
        let changes: &[Change] = match self.bug {
            None => &[Drain(true), Drain(false), Add, Crash, Start, Start, RestartNameServer],
            Some(Bug::DrainMovesGroups) => &[Drain(true), Drain(false)],
            Some(Bug::NewBrokerMovesGroups) => &[Add],
            Some(Bug::LayoutIsIgnored) => &[Crash, Start, RestartNameServer],
        };
        let new = *self.random.pick(&NAMES);
        let crash = *self.random.pick(&[CrashKind::Kill, CrashKind::PowerLoss]);
        match *self.random.pick(changes) {
            Drain(_) | Crash if !self.broker(name).is_online() => {}
            Drain(drained) => topic::drain(self.broker(name), drained)?,
            Crash => self.broker(name).crash(crash),
            Add => self.start(new)?,
            Start => self.start(name)?,
            RestartNameServer => self.name_server.clear(),
        }
        self.heartbeats();
        Ok(())
    }

    /// The broker and queue of a message group, by a producer's route.
    fn place(&self, route: &Route, group: &str) -> Option<(Arc<str>, u32)> {
        let layout = route.values().filter_map(|topic| topic.settings.layout.as_ref()).max();
        let counts: Vec<(Arc<str>, u32)> = match layout {
            Some(layout) if self.bug != Some(Bug::LayoutIsIgnored) => layout.brokers().to_vec(),
            _ => route
                .iter()
                .filter(|(_, it)| it.settings.permission & WRITE != 0)
                .map(|(name, it)| (Arc::clone(name), it.settings.write_queues))
                .collect(),
        };
        let queues: Vec<(usize, u32)> = interleaved(&counts).collect();
        let (at, id) = *queues.get(of_message_group(group, queues.len().max(1)))?;
        Some((Arc::clone(&counts[at].0), id))
    }

    /// Sends the next message of a group. It waits for a later step if its broker is offline.
    fn produce(&mut self, producer: usize) -> Verdict {
        let (number, route) = (self.random.index(MESSAGE_GROUPS), &self.producers[producer]);
        let group = format!("group-{number}");
        let Some((name, id)) = self.place(route, &group) else { return Ok(()) };
        let broker = self.brokers.get_mut(&*name).filter(|broker| broker.is_online());
        let (Some(broker), Some(topic)) = (broker, route.get(&name)) else { return Ok(()) };
        let message_id = u128::from(self.acknowledged[number] + 1) << 64 | number as u128;
        let (message_id, group) = (message_id.to_be_bytes(), Some(group.as_str()));
        let spec = MessageSpec { body: b"x", message_id, group, ..MessageSpec::default() };
        let (queue, mut run) = ((topic.id, id), Vec::new());
        RecordBuilder::new().append(&mut run, topic.id, id, &spec).expect("within the limits");
        let intent = Intent::Produce { queue, first: 0, count: 1 };
        let request = self.words.produce(0, false, queue, 1, Flush::Sync.0, &run, intent);
        match parse(&broker.call(&request.bytes)?, &request.intent)? {
            Reply::Produced { .. } => self.acknowledged[number] += 1,
            refused if self.is_fixed() => return violation(format!("{name}: {refused:?}")),
            _ => {}
        }
        Ok(())
    }

    /// Reads at most `most` messages of each queue of a broker. Returns whether there were any.
    fn consume(&mut self, name: &'static str, most: u32) -> Verdict<bool> {
        let broker = self.brokers.get_mut(name).filter(|broker| broker.is_online());
        let (Some(broker), Some(topic)) = (broker, self.name_server.get(name)) else {
            return Ok(false);
        };
        let before = self.delivered;
        for id in 0..topic.settings.read_queues {
            let next = self.offsets.entry((name, id)).or_default();
            let wanted = Wanted { queue: (topic.id, id), offset: *next, generation: 0, wish: None };
            let request = self.words.fetch(0, 0, 0, 0, 256 << 10, most, vec![wanted]);
            let fetched = match parse(&broker.call(&request.bytes)?, &request.intent)? {
                Reply::Fetched(fetched) => fetched,
                refused => return violation(format!("{name}/{id}: {refused:?}")),
            };
            for record in fetched.iter().flat_map(|queue| &queue.records) {
                let message_id = u128::from_be_bytes(record.message_id);
                let (number, group) = ((message_id >> 64) as u64, message_id as usize);
                let last = std::mem::replace(&mut self.delivered[group], number);
                if number != last + 1 {
                    return violation(format!(
                        "out of order: {name}/{id} has {number} of group {group} after {last}"
                    ));
                }
                *next = record.offset + 1;
            }
        }
        Ok(self.delivered != before)
    }

    fn end(&mut self) -> Verdict<u64> {
        for name in self.names() {
            self.start(name)?;
            self.heartbeats();
            while self.consume(name, 1000)? {}
        }
        let World { acknowledged, delivered, .. } = self;
        if delivered != acknowledged {
            return violation(format!("lost: {delivered:?} of {acknowledged:?} are delivered"));
        }
        Ok(acknowledged.iter().sum())
    }
}
