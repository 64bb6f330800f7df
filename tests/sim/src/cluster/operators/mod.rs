//! Runs the histories of `ringmq_operators` on real shards, exchanges and movers, with skewed clocks,
//! crashes between any two actions, and full disks.
//!
//! The name server and the clients are models. There are no slaves, dead letters or older releases:
//! those are left to the driver of real processes.

mod definitions;
mod moves;
mod node;
mod observer;
mod planted;
mod requests;
mod routes;
mod server;
mod traffic;

pub use planted::Bug;

use crate::clock::Clock;
use crate::disk::CrashKind;
use crate::random::Random;
use node::{DELETION_GRACE_MS, Node};
use requests::Fallible;
use ringmq_core::exchange::BrokerListing;
use ringmq_operators::{
    Broker, Driver, History, MessageNumber, Observation, Outcome, Rule, Setup, Status, Step,
    Verdict, Violation,
};
use std::panic::{AssertUnwindSafe, catch_unwind};

const TICK_MS: u64 = 20;
/// The most that a broker's clock differs from the operator's.
const SKEW_MS_MAX: u64 = 3_000;
/// A broker that has not registered after this time never will.
const START_MS_MAX: u64 = 20_000;

struct World {
    random: Random,
    setup: Setup,
    has_crashes: bool,
    /// The steps of the history that are yet to come. Those that heal the cluster meet no fault.
    faulty_steps: Vec<Step>,
    planted: planted::Planted,
    /// Of operators and applications.
    clock: Clock,
    nodes: Vec<Node>,
    /// The messages that the current step reports.
    reported: Vec<(MessageNumber, Option<Broker>)>,
}

/// The history of a seed.
pub fn draw(seed: u64) -> History {
    let mut random = Random::new(!seed);
    let mut history = History::draw(seed);
    history.setup = Setup {
        replica_set: None,
        controller: false,
        clock_skew: random.percent(20),
        full_disks: random.percent(15),
        ..history.setup
    };
    history
}

/// Runs a history with the faults of a seed.
pub fn run(history: &History, seed: u64, bug: Option<Bug>) -> Verdict {
    let mut world = World::new(history, seed, bug);
    let mut verdict = ringmq_operators::run(history, &mut world);
    if verdict.violations.is_empty()
        && let Err(detail) = world.guarded(World::outlast_trash).flatten()
    {
        verdict.violations.push(Violation { rule: Rule::Undeleted, detail });
    }
    verdict
}

impl Driver for World {
    fn apply(&mut self, step: &Step) -> Outcome {
        let status = self.guarded(|world| world.perform_with_faults(step));
        let status = status.unwrap_or_else(Status::Crashed);
        Outcome { status, messages: std::mem::take(&mut self.reported) }
    }

    fn observe(&mut self) -> Result<Observation, String> {
        self.guarded(World::observation)?.map_err(|error| error.text)
    }
}

impl World {
    fn new(history: &History, seed: u64, bug: Option<Bug>) -> World {
        let mut random = Random::new(seed).fork();
        let setup = history.setup.clone();
        let node = |(broker, shards)| {
            let skew_ms = random.below(2 * SKEW_MS_MAX) as i64 - SKEW_MS_MAX as i64;
            let mut clock = Clock::new();
            clock.jump(if setup.clock_skew { skew_ms } else { 0 });
            Node::new(Broker(broker), shards, clock, bug, &mut random)
        };
        World {
            nodes: (0..).zip(setup.shards).map(node).collect(),
            has_crashes: random.percent(40),
            random,
            setup,
            faulty_steps: history.steps.clone(),
            planted: planted::Planted::new(bug),
            clock: Clock::new(),
            reported: Vec::new(),
        }
    }

    /// Turns a panic of a shard or a disk into an error.
    fn guarded<T>(&mut self, work: impl FnOnce(&mut World) -> T) -> Result<T, String> {
        catch_unwind(AssertUnwindSafe(|| work(self)))
            .map_err(|panic| crate::panic_text(panic.as_ref()).to_owned())
    }

    fn perform_with_faults(&mut self, step: &Step) -> Status {
        let crashes = |world: &World| world.nodes.iter().map(|it| it.crashes).sum::<u64>();
        let crashes_before = crashes(self);
        if let Some(index) = self.faulty_steps.iter().position(|it| it == step) {
            self.faulty_steps.remove(index);
            self.plan_fault(step);
        }
        let status = self.perform(step).unwrap_or_else(|error| Status::Failed(error.text));
        for node in &mut self.nodes {
            node.crashes_in = None;
            node.set_full(false);
        }
        self.await_registrations();
        let pause_ms = self.random.between(1, 100);
        self.wait(pause_ms);
        // Without this, the step would count as having reached the broker while that restarted.
        let needs_all = !step.objects().is_empty() && !matches!(step, Step::Rebalance { .. });
        if status == Status::Done && needs_all && crashes(self) > crashes_before {
            return Status::Failed("a broker has crashed".to_owned());
        }
        status
    }

    /// The oracle expects a broker that starts to read those that are online, so these stay healthy.
    fn plan_fault(&mut self, step: &Step) {
        let masters = self.masters();
        let at = match step {
            Step::Start { broker, .. } => usize::from(broker.0),
            _ if masters.is_empty() => return,
            _ => *self.random.pick(&masters),
        };
        if self.has_crashes && self.random.percent(30) {
            self.nodes[at].crashes_in = Some(self.random.skewed(1, 200));
        }
        if self.setup.full_disks && masters.contains(&at) && self.random.percent(25) {
            self.nodes[at].set_full(true);
            self.wait(1_100);
        }
    }

    fn perform(&mut self, step: &Step) -> Fallible<Status> {
        let at = |broker: Broker| usize::from(broker.0);
        match *step {
            Step::Start { broker, .. } => {
                self.nodes[at(broker)].is_wanted = true;
                self.await_registrations();
            }
            Step::Stop { broker, kill } => self.stop(at(broker), kill),
            Step::Decommission(broker) => {
                self.stop(at(broker), false);
                self.forget(at(broker));
            }
            Step::Forget(broker) => self.forget(at(broker)),
            Step::Backup(broker) => self.nodes[at(broker)].back_up(),
            Step::Restore(broker) => self.nodes[at(broker)].restore(),
            Step::RestartNameServers => self.nodes.iter_mut().for_each(Node::lose_name_server),
            Step::Wait { ms } => self.wait(ms),
            Step::Create { object, ref fields } => self.create(object, fields)?,
            Step::Alter { object, ref fields, only_on } => {
                self.alter(object, fields, only_on.map(at))?;
            }
            Step::Delete { object, no_trash } => self.delete(object, no_trash)?,
            Step::Purge(topic) => self.purge(topic)?,
            Step::EmptyTrash(topic) => self.empty_trash(topic)?,
            Step::Send(ref batch) => self.send(batch)?,
            Step::Consume { group, topic, max, reject: false } => {
                self.consume(group, topic, max)?
            }
            Step::Reset { group, topic, to_last } => self.reset(group, topic, to_last)?,
            Step::DeleteOffsets { group, topic } => self.delete_offsets(group, topic)?,
            Step::Commit => return self.end_transactions(true),
            Step::Discard(ringmq_operators::Topic::Transaction) => {
                return self.end_transactions(false);
            }
            Step::Fix(topic) => self.fix(topic)?,
            Step::Grow(topic) => return self.grow(topic),
            Step::Rebalance { topic, wait } => self.rebalance(topic, wait)?,
            Step::Retire { broker, to, wait } => self.retire(at(broker), to.map(at), wait)?,
            Step::CancelMoves => self.cancel_moves()?,
            Step::Drain(broker) => self.drain(at(broker), true, false)?,
            Step::Undrain(broker) => self.drain(at(broker), false, false)?,
            _ => return Ok(Status::Skipped),
        }
        Ok(Status::Done)
    }

    fn stop(&mut self, at: usize, kill: bool) {
        let node = &mut self.nodes[at];
        node.is_wanted = false;
        if !kill {
            node.begin_stop();
        }
        node.end(if kill { CrashKind::PowerLoss } else { CrashKind::Kill });
    }

    fn forget(&mut self, at: usize) {
        self.nodes[at].listed = None;
        for server in self.nodes.iter().flat_map(|it| &it.server) {
            server.peers().forget(&self.nodes[at].name);
        }
    }

    fn await_registrations(&mut self) {
        let is_done = |world: &World| world.nodes.iter().all(|it| it.is_wanted == it.is_online());
        assert!(self.wait_until(START_MS_MAX, is_done), "a broker does not register");
    }

    fn wait(&mut self, ms: u64) {
        (0..ms.div_ceil(TICK_MS)).for_each(|_| self.tick(TICK_MS));
    }

    fn wait_until(&mut self, limit_ms: u64, mut is_done: impl FnMut(&World) -> bool) -> bool {
        for _ in 0..limit_ms / TICK_MS {
            if is_done(self) {
                return true;
            }
            self.tick(TICK_MS);
        }
        false
    }

    /// Lets time pass, and the exchanges and movers send some requests.
    fn tick(&mut self, ms: u64) {
        self.clock.advance(self.clock.mono_us() + ms * 1000);
        for at in 0..self.nodes.len() {
            self.nodes[at].tick(self.clock.mono_us());
            if self.nodes[at].is_heartbeat_due() {
                let listing = self.listing(at);
                self.nodes[at].heartbeat(&listing);
            }
        }
        for at in 0..self.nodes.len() {
            for _ in 0..self.random.between(2, 12) {
                let calls = self.nodes[at].poll();
                if calls.is_empty() {
                    break;
                }
                for mut call in calls {
                    let to = self.index(&call.to);
                    let now_ms = self.clock.now().wall_ms;
                    self.planted.rewrite(&mut call.frame, now_ms);
                    self.nodes[to].request(call.shard, call.frame, call.response);
                }
            }
        }
    }

    /// The other brokers, as the name server lists them.
    fn listing(&self, at: usize) -> BrokerListing {
        let others = self.nodes.iter().filter(|it| it.name != self.nodes[at].name);
        let entry = |it: &Node| (it.name.to_string(), it.is_online().then_some(it.started_us));
        others.filter(|it| it.listed.is_some()).map(entry).collect()
    }

    fn index(&self, name: &str) -> usize {
        self.nodes.iter().position(|it| *it.name == *name).expect("only these brokers are named")
    }

    fn masters(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| self.nodes[*at].is_online()).collect()
    }

    /// After the grace, the trash has only conflicts.
    fn outlast_trash(&mut self) -> Result<(), String> {
        self.tick(DELETION_GRACE_MS);
        self.wait(3_000);
        let mut entries = self.trash_entries().map_err(|error| error.text)?;
        entries.retain(|(_, reason)| reason != "conflict");
        if entries.is_empty() { Ok(()) } else { Err(format!("still in the trash: {entries:?}")) }
    }
}
