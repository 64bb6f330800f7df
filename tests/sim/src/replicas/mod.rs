//! The simulated world of a set: replicas of one shard, each with its own disk, clock and lives.
//!
//! | part | what it is |
//! |---|---|
//! | `plan` | what the seed decides beforehand |
//! | `broker`, `seam` | one replica, and what it asks for |
//! | `link` | connections of slaves to their master |
//! | `clients` | producers and a consumer |
//! | `readers` | a consumer that reads from slaves |
//! | `poppers` | a consumer that pops, in some runs |
//! | `operator` | changes of settings and of a group's offsets, in some runs |
//! | `trouble` | faults, and operators who promote |
//! | `rot` | damage on one disk, which another replica repairs |
//! | `controller` | name servers that elect the master instead, in every other seed |
//! | `delayed` | delayed messages, in runs with such damage |
//! | `judge`, `compare` | what must hold |
//! | `planted` | faults that the judge must find |
//!
//! For some time there is trouble. After it, all slaves must be members with equal logs within a minute, and the
//! consumer reads everything again.

mod broker;
mod clients;
mod compare;
mod controller;
mod delayed;
mod events;
mod judge;
mod link;
mod operator;
mod plan;
mod planted;
mod poppers;
mod readers;
mod rot;
mod seam;
mod trouble;

use crate::disk::{CrashKind, Disk, Fill};
use crate::random::Random;
use crate::talk::Words;
use crate::{Verdict, panic_text, violation};
use broker::Broker;
use clients::Client;
use controller::Elections;
use delayed::Delayed;
use events::{Event, Events, Happens};
use judge::Judge;
use link::Link;
use operator::Operator;
use plan::Plan;
pub use planted::Bug;
use planted::Planted;
use poppers::Popper;
use ringmq_core::seam::Input;
use ringmq_core::settings::Retention;
use rot::Rot;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs that never come to rest end here.
const EVENTS_MAX: u64 = 5_000_000;
/// Topics that are made in the course of such a run.
const TOPICS_OF_VARIED_RUNS: usize = 30;
/// After the trouble, everything must be equal within this time.
const SETTLE_US: u64 = 60_000_000;

/// What a clean run did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Summary {
    pub events: u64,
    /// Starts of brokers.
    pub lives: u64,
    pub links: u64,
    pub acknowledged: u64,
    pub seen: u64,
    /// Acknowledged by an `async_master`, or ASYNC, and gone with it.
    pub lost: u64,
    /// Units that masters copied to their staging rings.
    pub staged: u64,
    /// Masters that ended while a slave had more than their disk: without a controller, and with one.
    pub overtaken: [u64; 2],
    /// Units that rotted on one disk, and came back.
    pub rotten: u64,
    /// Those of them that a master repaired while it started.
    pub repaired_at_start: u64,
    /// Delayed messages that a consumer got.
    pub delayed: u64,
    /// Sets with a controller, and masters that it elected.
    pub governed: u64,
    /// See `governed`.
    pub elected: u64,
}

impl std::ops::AddAssign for Summary {
    fn add_assign(&mut self, other: Summary) {
        self.events += other.events;
        self.lives += other.lives;
        self.links += other.links;
        self.acknowledged += other.acknowledged;
        self.seen += other.seen;
        self.lost += other.lost;
        self.staged += other.staged;
        self.overtaken = [0, 1].map(|at| self.overtaken[at] + other.overtaken[at]);
        self.rotten += other.rotten;
        self.repaired_at_start += other.repaired_at_start;
        self.delayed += other.delayed;
        self.governed += other.governed;
        self.elected += other.elected;
    }
}

/// See the module.
pub struct World {
    plan: Plan,
    random: Random,
    now_us: u64,
    events: Events,
    brokers: Vec<Broker>,
    /// Who leads, or is to lead.
    master: usize,
    /// Who led last.
    served_by: usize,
    /// Who may lead instead: the members when the last master ended.
    fit: Vec<usize>,
    /// Members that the master has had.
    once_members: BTreeSet<usize>,
    lives: u64,
    links: BTreeMap<u64, Link>,
    next_link: u64,
    /// Until when nothing gets from one broker to another.
    cuts: BTreeMap<(usize, usize), u64>,
    clients: Vec<Client>,
    /// Ids of topics.
    topics: BTreeMap<String, u32>,
    /// A consumer pops, and topics are made all the time.
    is_varied: bool,
    popper: Popper,
    operator: Option<Operator>,
    has_listed: bool,
    produces: bool,
    words: Words,
    judge: Judge,
    lost: u64,
    staged: u64,
    overtaken: [u64; 2],
    planted: Planted,
    rot: Rot,
    delayed: Delayed,
    /// Of name servers, if they elect the master.
    elections: Option<Elections>,
    is_traced: bool,
}

/// One run. A panic anywhere in it is a violation as well.
pub fn run(seed: u64, bug: Option<Bug>, trace: bool) -> Verdict<Summary> {
    let run = || World::new(seed, bug, trace).run();
    catch_unwind(AssertUnwindSafe(run))
        .unwrap_or_else(|panic| violation(format!("panic: {}", panic_text(panic.as_ref()))))
}

impl World {
    fn new(seed: u64, bug: Option<Bug>, is_traced: bool) -> World {
        let mut random = Random::new(seed);
        let mut plan = Plan::draw(&mut random);
        let is_reused = bug == Some(Bug::CutIsReused);
        if is_reused {
            plan.device.fill = Fill::Recycled;
        }
        let is_governed = bug.map_or(seed % 2 == 1, Bug::is_of_elections);
        let silence_ms = plan.config.replication.silence_ms;
        // Follows from another: one more draw would change every seed.
        let log_id = plan.config.log_id;
        let rots = bug.map_or((log_id / 2).is_multiple_of(4), Bug::is_of_repairs);
        if rots {
            plan.config.scrub_rate = 64 << 20;
            // Replicas are offline for longer.
            plan.config.replication.repair_wait_ms = 4_000;
            // Readers must not get what was not looked at.
            plan.config.transfer_bytes_min = 0;
        }
        let is_varied = bug.map_or((log_id / 8).is_multiple_of(4), Bug::is_of_varied_runs);
        if is_varied {
            plan.topics = TOPICS_OF_VARIED_RUNS;
        }
        let has_operator = bug.map_or(seed % 3 == 1, |bug| bug == Bug::SettingsStayLocal);
        let broker = |n: usize| {
            let mut config = plan.config.clone();
            config.replication.replica = n as u32;
            config.replication.address = n.to_string();
            config.replication.replica_id = random.number() | 1;
            if has_operator {
                config.replication.retention = Retention([random.below(3), 0, 0]);
            }
            let mut disk = Disk::new(plan.device, random.fork());
            disk.reuse_removed(is_reused);
            let mut broker = Broker::new(config, disk, &mut random);
            if is_governed {
                broker.keeps_time();
            }
            broker
        };
        let brokers = (0..plan.brokers).map(broker).collect();
        World {
            now_us: 0,
            events: Events::new(random.fork()),
            brokers,
            master: 0,
            served_by: 0,
            fit: Vec::new(),
            once_members: BTreeSet::new(),
            lives: 0,
            links: BTreeMap::new(),
            next_link: 0,
            cuts: BTreeMap::new(),
            clients: (0..plan.producers + 3 + usize::from(is_varied) + usize::from(has_operator))
                .map(|_| Client::default())
                .collect(),
            topics: BTreeMap::new(),
            is_varied,
            popper: Popper::default(),
            operator: has_operator.then(Operator::default),
            has_listed: false,
            produces: true,
            words: Words::default(),
            judge: Judge::default(),
            lost: 0,
            staged: 0,
            overtaken: [0; 2],
            planted: Planted::new(bug, random.fork()),
            rot: Rot::new(rots, log_id),
            delayed: Delayed::default(),
            elections: is_governed.then(|| Elections::new(plan.brokers, silence_ms)),
            is_traced,
            random,
            plan,
        }
    }

    /// Said only when a seed is replayed.
    fn trace(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            eprintln!("{:>12} {}", self.now_us, text());
        }
    }

    /// Whether there are faults yet.
    fn troubles(&self) -> bool {
        self.now_us < self.plan.trouble_us
    }

    fn run(mut self) -> Verdict<Summary> {
        let plan = self.plan.clone();
        self.trace(|| format!("{plan:?}"));
        (0..self.brokers.len()).for_each(|broker| self.events.at(0, Event::Return { broker }));
        let idle = (!plan.reads_from_slaves()).then(|| self.slave_reader());
        let clients = (0..self.clients.len()).filter(|client| Some(*client) != idle);
        clients.for_each(|client| self.events.at(1, Event::Wake { client }));
        self.events.at(self.plan.trouble_every_us, Event::Trouble);
        if self.elections.is_some() {
            self.events.at(1, Event::Looks);
        }
        let mut count = 0;
        self.until(self.plan.trouble_us, &mut count, |_| None)?;
        self.trace(|| "the trouble is over".to_owned());
        self.cuts.clear();
        self.brokers.iter_mut().for_each(|broker| broker.dies_in = None);
        self.until(self.now_us + 1_000_000, &mut count, |_| None)?;
        self.produces = false;
        let end_us = self.now_us + SETTLE_US;
        self.until(end_us, &mut count, |world| Some(world.unsettled()))?;
        self.check_logs()?;
        self.reads_all_again();
        let end_us = self.now_us + SETTLE_US;
        self.until(end_us, &mut count, |world| {
            Some(world.left_to_see().or_else(|| world.left_to_deliver()))
        })?;
        let (acknowledged, seen) = self.judge.counts();
        let (lives, links, lost) = (self.lives, self.next_link, self.lost);
        let rotten = self.rot.count();
        let governed = u64::from(self.elections.is_some());
        let elected = self.elections.as_ref().map_or(0, Elections::count);
        Ok(Summary {
            events: count,
            lives,
            links,
            acknowledged,
            seen,
            lost,
            staged: self.staged,
            overtaken: self.overtaken,
            rotten,
            repaired_at_start: self.rot.repaired_at_start,
            delayed: self.delayed.delivered(),
            governed,
            elected,
        })
    }

    /// Goes on until `end_us`, or until nothing is left to wait for. What is left then is a violation.
    fn until(
        &mut self,
        end_us: u64,
        count: &mut u64,
        left: impl Fn(&mut World) -> Option<Option<String>>,
    ) -> Verdict {
        while let Some((at_us, event)) = self.events.pop_until(end_us) {
            self.now_us = at_us.max(self.now_us);
            *count += 1;
            if *count > EVENTS_MAX {
                return violation("the world does not come to rest");
            }
            self.happen(event)?;
            if count.is_multiple_of(64) && left(self) == Some(None) {
                return Ok(());
            }
        }
        self.now_us = end_us;
        match left(self).flatten() {
            None => Ok(()),
            Some(left) => violation(format!("it does not settle: {left}")),
        }
    }

    /// What is missing before all replicas are equal.
    fn unsettled(&mut self) -> Option<String> {
        if !self.brokers[self.master].leads() {
            return Some(format!("master {} is not there", self.master));
        }
        let members = self.members(self.master).len();
        if members + 1 < self.brokers.len() {
            return Some(format!("master {} has {members} members", self.master));
        }
        let end = |broker: &Broker| broker.core.as_ref().map_or(0, |core| core.figures().flushed);
        let ends: Vec<u64> = self.brokers.iter().map(end).collect();
        let waiting = self.producers().map(|client| client.waiting.len()).sum::<usize>();
        if self.awaits_scrubber() {
            return Some("what rotted on one disk is not repaired".to_owned());
        }
        if waiting > 0 {
            return Some(format!("{waiting} requests of producers wait, logs end at {ends:?}"));
        }
        self.left_to_adopt()
    }

    fn producers(&self) -> impl Iterator<Item = &Client> {
        self.clients.iter().skip(2).take(self.plan.producers)
    }

    fn happen(&mut self, event: Event) -> Verdict {
        match event {
            Event::Frame { link, to_master } => self.arrives(link, to_master),
            Event::Wake { client } => self.wake(client),
            Event::Trouble => self.trouble(),
            Event::Letter { number } => self.letter(number),
            Event::Looks => self.looks(),
            Event::Return { broker } => self.returns(broker),
            Event::Broker { broker, life, .. } if self.brokers[broker].life != life => Ok(()),
            Event::Broker { broker, .. } if self.brokers[broker].paused_until_us > self.now_us => {
                let at_us = self.brokers[broker].paused_until_us + self.random.below(100);
                self.events.at(at_us, event);
                Ok(())
            }
            Event::Broker { broker, what, .. } => match what {
                Happens::TurnEnd => {
                    self.brokers[broker].turn = false;
                    self.feed(broker, Input::TurnEnd)
                }
                Happens::Tick { at_us } if self.brokers[broker].tick_us == Some(at_us) => {
                    self.brokers[broker].tick_us = None;
                    self.feed(broker, Input::Tick)
                }
                // An earlier one was armed since.
                Happens::Tick { .. } => Ok(()),
                Happens::Done { op } => self.done(broker, op),
                Happens::Ring => {
                    let input = self.brokers[broker].disk.ring_input();
                    input.map_or(Ok(()), |input| self.feed(broker, input))
                }
                Happens::Request { client } => self.request(broker, client),
                Happens::Connect => self.connect(broker),
                Happens::Closed { link } => self.closed(broker, link),
                Happens::Answered { of, position, bytes } => {
                    self.replica_answers(broker, (of, position, bytes))
                }
                Happens::Stops => self.feed(broker, Input::Stop),
                Happens::Killed => self.went_down(broker, CrashKind::Kill),
                Happens::Speaks { is_beat } => self.speaks(broker, is_beat),
            },
        }
    }
}
