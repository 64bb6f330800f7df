//! A filter function on two brokers, which is deployed, replaced and deleted between crashes while
//! consumers fetch and pop. Its calls also trap, loop and run out of memory.
//!
//! The judge holds that:
//! - nothing is skipped that every version since its sending matches, or on which the function fails;
//! - nothing is delivered that none of these versions matches;
//! - a broker that was offline filters with the newest version, or waits while it reaches no other;
//! - messages that were kept for other filters are examined again after a deploy;
//! - producers are served throughout, and every consumer reaches the end.

mod consumer;
mod journal;

use super::broker::Broker;
use super::topic;
use crate::disk::CrashKind;
use crate::modules::{self, FAULTS};
use crate::random::Random;
use crate::talk::{Intent, Keep, Reply, Request, Words, parse};
use crate::{Verdict, violation};
use consumer::{Consumer, Kind};
use journal::{Journal, QUEUES, Selector, Version};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::function::{ChangeFunction, ChangeFunctionArgs};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;

const STEPS: u32 = 200;
/// Ticks in which consumers must reach the end.
const SETTLING_TICKS: u32 = 3_000;
/// The connection of the first consumer.
const CONSUMERS_FROM: u64 = 2;

/// Planted bugs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A trap counts as FALSE.
    FaultIsNoMatch,
    /// After a deploy, a pop does not get what an earlier version has kept for other filters.
    MarksSurviveDeploy,
    /// A broker that starts and reaches no other calls the version that it has.
    StartsConfirmed,
}

/// What a clean run did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    /// Messages that consumers got.
    pub delivered: u64,
    /// The brokers' fuel counters, summed after each step.
    pub fuel: u64,
}

/// A broker with its consumers.
struct Site {
    broker: Broker,
    words: Words,
    topic: u32,
    journal: Journal,
    is_confirmed: bool,
    consumers: Vec<Consumer>,
}

struct World {
    random: Random,
    bug: Option<Bug>,
    sites: [Site; 2],
    version: Version,
    changes: u64,
}

/// One run.
pub fn run(seed: u64, bug: Option<Bug>) -> Verdict<Summary> {
    let mut random = Random::new(seed);
    let sites = [Site::new("a", &mut random)?, Site::new("b", &mut random)?];
    let mut world = World { random, bug, sites, version: Version::Missing, changes: 0 };
    world.exchange()?;
    let mut summary = Summary::default();
    for _ in 0..STEPS {
        world.step()?;
        summary.fuel += world.sites.iter().map(|site| site.broker.fuel()).sum::<u64>();
    }
    (0..2).try_for_each(|at| world.start(at))?;
    if world.version == Version::Missing {
        world.deploy(Version::Plain)?;
    }
    for site in &mut world.sites {
        site.settle(&mut world.random, bug)?;
        summary.delivered += site.consumers.iter().map(Consumer::delivered).sum::<u64>();
    }
    Ok(summary)
}

impl World {
    fn step(&mut self) -> Verdict {
        let at = self.random.index(2);
        let is_any_online = self.sites.iter().any(|site| site.broker.is_online());
        let (site, random) = (&mut self.sites[at], &mut self.random);
        match random.below(100) {
            0..6 if is_any_online => {
                let version = *random.pick(&[Version::Plain, Version::Inverse]);
                let version = if random.once_in(6) { Version::Missing } else { version };
                self.deploy(version)?;
            }
            6..14 => self.start(at)?,
            _ if !site.broker.is_online() => {}
            14..17 => {
                site.broker.crash(*random.pick(&[CrashKind::Kill, CrashKind::PowerLoss]));
                site.consumers.iter_mut().for_each(Consumer::disconnect);
            }
            17..45 => site.produce(random)?,
            _ => {
                site.ask(random)?;
                // The longest one lets requests in the line run out of patience.
                site.broker.tick(*random.pick(&[10, 300, 5_000, 5_000, 1_100_000]))?;
            }
        }
        self.sites.iter_mut().try_for_each(|site| site.hear(self.bug))
    }

    /// Starts a broker unless it is online.
    fn start(&mut self, at: usize) -> Verdict {
        let site = &mut self.sites[at];
        if site.broker.is_online() {
            return Ok(());
        }
        site.broker.start()?;
        site.is_confirmed = self.bug == Some(Bug::StartsConfirmed);
        if site.is_confirmed {
            site.broker.confirm(true)?;
        }
        site.deployed(self.version);
        if self.sites[1 - at].broker.is_online() { self.exchange() } else { Ok(()) }
    }

    /// Each broker takes over the definitions of the other, and so has missed no deploy.
    fn exchange(&mut self) -> Verdict {
        for (from, to) in [(0, 1), (1, 0)] {
            let definitions = topic::definitions(&mut self.sites[from].broker)?;
            let site = &mut self.sites[to];
            topic::take(&mut site.broker, &definitions)?;
            site.hear(self.bug)?;
            if !std::mem::replace(&mut site.is_confirmed, true) {
                site.deployed(self.version);
                site.broker.confirm(true)?;
            }
        }
        Ok(())
    }

    fn deploy(&mut self, version: Version) -> Verdict {
        let is_inverse = version == Version::Inverse;
        let wasm = match self.bug {
            Some(Bug::FaultIsNoMatch) => {
                let text =
                    modules::text(is_inverse).replace("unreachable", "(return (i32.const 0))");
                wat::parse_str(text).expect("the text is valid")
            }
            // Some are larger than a write unit.
            _ => modules::module(is_inverse, *self.random.pick(&[0, 0, 0, 0, 40_000])),
        };
        (self.version, self.changes) = (version, self.changes + 1);
        let (deletes, change) = (version == Version::Missing, self.changes);
        for site in self.sites.iter_mut().filter(|site| site.broker.is_online()) {
            site.deployed(version);
            topic::ask(&mut site.broker, Opcode::ChangeFunction, |fbb| {
                let name = Some(fbb.create_string("f"));
                let wasm = (!deletes).then(|| fbb.create_vector(&wasm));
                let args = ChangeFunctionArgs { name, wasm, deletes, change, dry_run: false };
                ChangeFunction::create(fbb, &args)
            })?;
        }
        Ok(())
    }
}

impl Site {
    fn new(name: &str, random: &mut Random) -> Verdict<Site> {
        let (mut broker, mut words) = (Broker::new(name, random), Words::default());
        broker.slow_reads = random.percent(70).then(Vec::new);
        let config = &mut broker.config;
        (config.waiting_fetches, config.pop_unwanted, config.unindexed_segments) = (64, 10_000, 64);
        config.functions.share_percent = *random.pick(&[1, 25, 90]);
        (config.functions.call.fuel, config.functions.call.fuel_per_byte) = (200, 0);
        broker.start()?;
        let keep = Keep { ms: 0, bytes: 0 };
        let topic = match call(&mut broker, words.create(0, name, QUEUES, 0, keep, false))? {
            Reply::Topic(Some(topic)) => topic.id,
            other => return violation(format!("no topic: {other:?}")),
        };
        let mut consumers: Vec<_> = Selector::ALL.map(|it| Consumer::new(Kind::Fetch, it)).into();
        for keeps in [false, true] {
            let group = match call(&mut broker, words.group(&format!("{name}-{keeps}"), 1_000))? {
                Reply::Group(group) => group,
                other => return violation(format!("no group: {other:?}")),
            };
            consumers
                .push(Consumer::new(Kind::Pop { group, keeps }, *random.pick(&Selector::ALL[1..])));
        }
        Ok(Site { broker, words, topic, journal: Journal::new(), is_confirmed: false, consumers })
    }

    /// The newest version in the cluster, which is as good as missing until the broker is confirmed.
    fn deployed(&mut self, version: Version) {
        self.journal.deployed(if self.is_confirmed { version } else { Version::Missing });
    }

    fn produce(&mut self, random: &mut Random) -> Verdict {
        let queue = (self.topic, random.below(QUEUES.into()) as u32);
        let (mut run, count) = (Vec::new(), random.between(1, 4) as u32);
        for _ in 0..count {
            let bytes: &[u8] = if random.once_in(6) { &FAULTS } else { b"aab?" };
            let (last, is_paid) = (*random.pick(bytes), random.percent(60));
            let (body, tag) =
                (vec![last; random.skewed(1, 3_000) as usize], is_paid.then_some("paid"));
            let spec = MessageSpec { body: &body, tag, ..MessageSpec::default() };
            RecordBuilder::new()
                .append(&mut run, queue.0, queue.1, &spec)
                .expect("within the limits");
            self.journal.sent(queue.1, last, is_paid);
        }
        let intent = Intent::Produce { queue, first: 0, count };
        let request = self.words.produce(0, false, queue, count, Flush::Sync.0, &run, intent);
        match call(&mut self.broker, request)? {
            Reply::Produced { .. } => Ok(()),
            other => violation(format!("a producer is not served: {other:?}")),
        }
    }

    /// Some of the consumers without a request send one.
    fn ask(&mut self, random: &mut Random) -> Verdict {
        for (connection, consumer) in (CONSUMERS_FROM..).zip(&mut self.consumers) {
            if random.percent(60)
                && let Some(request) =
                    consumer.ask(&mut self.words, self.topic, &self.journal, random)
            {
                self.broker.send(connection, &request)?;
            }
        }
        Ok(())
    }

    fn hear(&mut self, bug: Option<Bug>) -> Verdict {
        while let Some((connection, bytes)) = self.broker.responses.pop() {
            let consumer = &mut self.consumers[(connection - CONSUMERS_FROM) as usize];
            if let Some((group, receipts)) = consumer.hear(&bytes, &self.journal, bug)? {
                call(&mut self.broker, self.words.ack(0, group, receipts))?;
            }
        }
        Ok(())
    }

    /// Nothing fails any more.
    fn settle(&mut self, random: &mut Random, bug: Option<Bug>) -> Verdict {
        let mut verdict = Ok(());
        for _ in 0..SETTLING_TICKS {
            self.ask(random)?;
            self.broker.tick(20_000)?;
            self.hear(bug)?;
            verdict = self.consumers.iter().try_for_each(|it| it.check_end(&self.journal));
            if verdict.is_ok() {
                break;
            }
        }
        verdict
    }
}

fn call(broker: &mut Broker, request: Request) -> Verdict<Reply> {
    parse(&broker.call(&request.bytes)?, &request.intent)
}
