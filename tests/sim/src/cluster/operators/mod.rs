//! Runs the histories of `ringmq_operators` on real shards, metadata syncs and movers, with skewed
//! clocks, crashes between any two actions, and full disks.
//!
//! The name server and the clients are models. There are no slaves, dead letters or older releases:
//! those are left to the driver of real processes.

mod control_plane;
mod definitions;
mod moves;
mod node;
mod observer;
mod planted;
mod requests;
mod routes;
mod traffic;

pub use planted::MetadataBug;

use crate::clock::SimClock;
use crate::disk::CrashKind;
use crate::random::SeededRng;
use node::{BrokerHost, DELETION_GRACE_MS};
use requests::StepResult;
use ringmq_core::metadata_sync::MasterIncarnationByBroker;
use ringmq_operators::{
    ClusterDriver, ClusterObservation, ClusterSetup, HistoryBroker, HistoryStep, HistoryVerdict,
    HistoryViolation, HistoryViolationKind, LONG_WEEKEND_MS, LosingDriver, MessageNumber,
    OperatorHistory, StepOutcome, StepStatus, TrafficReceipt,
};
use std::panic::{AssertUnwindSafe, catch_unwind};

const TICK_MS: u64 = 20;
/// Maximum difference between a broker's clock and the operator's.
const SKEW_MS_MAX: u64 = 3_000;
/// A broker that has not registered after this time never will.
const REGISTRATION_TIMEOUT_MS: u64 = 20_000;
/// In this time a broker reads its peers, seals its segment, and lets it expire.
const EXPIRY_MS: u64 = 5_000;

struct OperatorSimulation {
    random: SeededRng,
    has_crashes: bool,
    has_full_disks: bool,
    /// The steps of the history that are yet to come. Those that heal the cluster meet no fault.
    steps_eligible_for_faults: Vec<HistoryStep>,
    bug_injector: planted::MetadataBugInjector,
    /// The clock of operators and applications.
    clock: SimClock,
    nodes: Vec<BrokerHost>,
    /// The messages that the current step reports.
    current_step_messages: Vec<(MessageNumber, Option<HistoryBroker>)>,
    current_step_receipts: Vec<TrafficReceipt>,
    current_step_full_disk: Option<HistoryBroker>,
}

/// Whether the clocks of a seed differ, whether its disks are full at times, and whether its
/// consumers stay away for days.
fn draw_host_faults(seed: u64) -> (bool, bool, bool) {
    let mut random = SeededRng::new(!seed);
    (random.percent(20), random.percent(15), random.percent(20))
}

/// Generates the operator history of a seed.
pub fn generate_history(seed: u64) -> OperatorHistory {
    let mut history = OperatorHistory::from_seed(seed);
    history.setup = ClusterSetup {
        replica_set: None,
        controller: false,
        clock_skew: draw_host_faults(seed).0,
        has_long_weekend: draw_host_faults(seed).2,
        ..history.setup
    };
    history
}

/// Runs a history with the faults of a seed.
pub fn run(history: &OperatorHistory, seed: u64, bug: Option<MetadataBug>) -> HistoryVerdict {
    let mut world = OperatorSimulation::new(history, seed, bug);
    let mut verdict = ringmq_operators::run_history(history, &mut world);
    let has_restore = history.steps.iter().any(|it| matches!(it, HistoryStep::Restore(_)));
    if verdict.violations.is_empty()
        && let Err(detail) = world.catch_panic(|it| it.check_trash_expires(has_restore)).flatten()
    {
        verdict.violations.push(HistoryViolation { rule: HistoryViolationKind::Undeleted, detail });
    }
    verdict
}

/// Runs a history on a cluster that loses one message. Returns the verdict, and that message if it
/// was acknowledged.
pub fn run_with_loss(
    history: &OperatorHistory,
    seed: u64,
) -> (HistoryVerdict, Option<MessageNumber>) {
    let mut cluster = OperatorSimulation::new(history, seed, None);
    let mut driver = LosingDriver { cluster: &mut cluster, lost: None };
    (ringmq_operators::run_history(history, &mut driver), driver.lost)
}

impl ClusterDriver for OperatorSimulation {
    fn apply(&mut self, step: &HistoryStep) -> StepOutcome {
        let status = self.catch_panic(|world| world.perform_with_faults(step));
        let status = status.unwrap_or_else(StepStatus::Crashed);
        StepOutcome {
            reported_messages: std::mem::take(&mut self.current_step_messages),
            receipts: std::mem::take(&mut self.current_step_receipts),
            full_disks: self.current_step_full_disk.take().into_iter().collect(),
            have_moves_ended: self
                .nodes
                .iter()
                .all(|it| it.is_online() || it.registered_topics.is_none())
                && self.describe_unfinished_moves().is_empty(),
            ..status.into()
        }
    }

    fn observe(&mut self) -> Result<ClusterObservation, String> {
        self.catch_panic(OperatorSimulation::observation)?.map_err(|error| error.text)
    }
}

impl OperatorSimulation {
    fn new(history: &OperatorHistory, seed: u64, bug: Option<MetadataBug>) -> OperatorSimulation {
        let mut random = SeededRng::new(seed).fork();
        let setup = &history.setup;
        let node = |(broker, shards)| {
            let skew_ms = random.below(2 * SKEW_MS_MAX) as i64 - SKEW_MS_MAX as i64;
            let mut clock = SimClock::default();
            clock.jump_wall_clock(if setup.clock_skew { skew_ms } else { 0 });
            BrokerHost::new(HistoryBroker(broker), shards, clock, bug, &mut random)
        };
        OperatorSimulation {
            nodes: (0..).zip(setup.shards).map(node).collect(),
            has_crashes: random.percent(40),
            has_full_disks: draw_host_faults(seed).1,
            random,
            steps_eligible_for_faults: history.steps.clone(),
            bug_injector: planted::MetadataBugInjector::new(bug),
            clock: SimClock::default(),
            current_step_messages: Vec::new(),
            current_step_receipts: Vec::new(),
            current_step_full_disk: None,
        }
    }

    /// Turns a panic of a shard or a disk into an error.
    fn catch_panic<T>(
        &mut self,
        work: impl FnOnce(&mut OperatorSimulation) -> T,
    ) -> Result<T, String> {
        catch_unwind(AssertUnwindSafe(|| work(self)))
            .map_err(|panic| crate::panic_text(panic.as_ref()).to_owned())
    }

    fn perform_with_faults(&mut self, step: &HistoryStep) -> StepStatus {
        let crashes =
            |world: &OperatorSimulation| world.nodes.iter().map(|it| it.crashes).sum::<u64>();
        let crashes_before = crashes(self);
        if let Some(index) = self.steps_eligible_for_faults.iter().position(|it| it == step) {
            self.steps_eligible_for_faults.remove(index);
            self.plan_fault(step);
        }
        let status = self.perform_step(step).unwrap_or_else(|error| StepStatus::Failed(error.text));
        for node in &mut self.nodes {
            node.actions_until_crash = None;
            node.set_disk_full(false);
        }
        self.await_registrations();
        let pause_ms = self.random.between(1, 100);
        self.wait(pause_ms);
        // Without this, the step would count as having reached the broker while that restarted.
        let needs_all =
            !step.objects().is_empty() && !matches!(step, HistoryStep::Rebalance { .. });
        if status == StepStatus::Done && needs_all && crashes(self) > crashes_before {
            return StepStatus::Failed("a broker has crashed".to_owned());
        }
        status
    }

    /// May schedule a crash or a full disk for a step. While a broker starts, its peers stay
    /// healthy, because the oracle expects it to sync from them.
    fn plan_fault(&mut self, step: &HistoryStep) {
        let masters = self.online_masters();
        let at = match step {
            HistoryStep::Start { broker, .. } => usize::from(broker.0),
            _ if masters.is_empty() => return,
            _ => *self.random.pick(&masters),
        };
        if self.has_crashes && self.random.percent(30) {
            self.nodes[at].actions_until_crash = Some(self.random.between_skewed_low(1, 200));
        }
        if self.has_full_disks && masters.contains(&at) && self.random.percent(25) {
            self.nodes[at].set_disk_full(true);
            self.current_step_full_disk = Some(HistoryBroker(at as u8));
            self.wait(1_100);
        }
    }

    fn perform_step(&mut self, step: &HistoryStep) -> StepResult<StepStatus> {
        let at = |broker: HistoryBroker| usize::from(broker.0);
        match *step {
            HistoryStep::Start { broker, .. } => {
                self.nodes[at(broker)].should_run = true;
                self.await_registrations();
            }
            HistoryStep::Stop { broker, kill } => self.stop_broker(at(broker), kill),
            HistoryStep::Decommission(broker) => {
                self.stop_broker(at(broker), false);
                self.forget_broker(at(broker));
            }
            HistoryStep::Forget(broker) => self.forget_broker(at(broker)),
            HistoryStep::Backup(broker) => self.nodes[at(broker)].back_up(),
            HistoryStep::Restore(broker) => self.nodes[at(broker)].restore(),
            HistoryStep::RestartNameServers => {
                self.nodes.iter_mut().for_each(BrokerHost::lose_name_server)
            }
            HistoryStep::Wait { ms: LONG_WEEKEND_MS } => {
                self.tick(LONG_WEEKEND_MS);
                self.wait(EXPIRY_MS);
            }
            HistoryStep::Wait { ms } => self.wait(ms),
            HistoryStep::Create { object, ref fields } => self.create(object, fields)?,
            HistoryStep::Alter { object, ref fields, only_on } => {
                self.alter(object, fields, only_on.map(at))?;
            }
            HistoryStep::Delete { object, no_trash } => self.delete(object, no_trash)?,
            HistoryStep::Purge(topic) => self.purge(topic)?,
            HistoryStep::EmptyTrash(topic) => self.empty_trash(topic)?,
            HistoryStep::Send(ref batch) => self.send(batch)?,
            HistoryStep::Consume { group, topic, max, reject: false } => {
                self.consume(group, topic, max)?
            }
            HistoryStep::Reset { group, topic, to_last } => {
                self.reset_offsets(group, topic, to_last)?
            }
            HistoryStep::DeleteOffsets { group, topic } => self.delete_offsets(group, topic)?,
            HistoryStep::Commit => return self.resolve_transactions(true),
            HistoryStep::Discard(ringmq_operators::HistoryTopic::Transaction) => {
                return self.resolve_transactions(false);
            }
            HistoryStep::Fix(topic) => self.set_fixed_layout(topic)?,
            HistoryStep::Grow(topic) => return self.grow_topic(topic),
            HistoryStep::Rebalance { topic, wait } => self.rebalance(topic, wait)?,
            HistoryStep::Retire { broker, to, wait } => {
                self.retire_broker(at(broker), to.map(at), wait)?
            }
            HistoryStep::CancelMoves => self.cancel_moves()?,
            HistoryStep::Drain(broker) => self.drain(at(broker), true, false)?,
            HistoryStep::Undrain(broker) => self.drain(at(broker), false, false)?,
            _ => return Ok(StepStatus::Skipped),
        }
        Ok(StepStatus::Done)
    }

    fn stop_broker(&mut self, at: usize, kill: bool) {
        let node = &mut self.nodes[at];
        node.should_run = false;
        if !kill {
            node.begin_stop();
        }
        node.terminate(if kill { CrashKind::PowerLoss } else { CrashKind::Kill });
    }

    fn forget_broker(&mut self, at: usize) {
        self.nodes[at].registered_topics = None;
        self.nodes[at].is_remembered = false;
        for server in self.nodes.iter().flat_map(|it| &it.control_plane) {
            server.peers().forget(&self.nodes[at].name);
        }
    }

    fn await_registrations(&mut self) {
        let is_done = |world: &OperatorSimulation| {
            world.nodes.iter().all(|it| it.should_run == it.is_online())
        };
        assert!(self.wait_until(REGISTRATION_TIMEOUT_MS, is_done), "a broker does not register");
    }

    fn wait(&mut self, ms: u64) {
        (0..ms.div_ceil(TICK_MS)).for_each(|_| self.tick(TICK_MS));
    }

    fn wait_until(
        &mut self,
        timeout_ms: u64,
        mut is_done: impl FnMut(&OperatorSimulation) -> bool,
    ) -> bool {
        for _ in 0..timeout_ms / TICK_MS {
            if is_done(self) {
                return true;
            }
            self.tick(TICK_MS);
        }
        false
    }

    /// Advances time, and lets the metadata syncs and movers send some requests.
    fn tick(&mut self, ms: u64) {
        self.clock.advance_to(self.clock.mono_us() + ms * 1000);
        for at in 0..self.nodes.len() {
            self.nodes[at].tick(self.clock.mono_us());
            if self.nodes[at].is_heartbeat_due() {
                let listing = self.broker_listing(at);
                self.nodes[at].heartbeat(&listing);
            }
        }
        for at in 0..self.nodes.len() {
            for _ in 0..self.random.between(2, 12) {
                let calls = self.nodes[at].poll_outgoing_calls();
                if calls.is_empty() {
                    break;
                }
                for mut call in calls {
                    let to = self.node_index(&call.to);
                    let now_ms = self.clock.now().wall_ms;
                    self.bug_injector.rewrite_request(&mut call.frame, now_ms);
                    self.nodes[to].handle_request(call.shard, call.frame, call.response);
                }
            }
        }
    }

    /// The other brokers, as the name server lists them.
    fn broker_listing(&self, at: usize) -> MasterIncarnationByBroker {
        let others = self.nodes.iter().filter(|it| it.name != self.nodes[at].name);
        let entry =
            |it: &BrokerHost| (it.name.to_string(), it.is_online().then_some(it.started_us));
        others.filter(|it| it.is_remembered).map(entry).collect()
    }

    fn node_index(&self, name: &str) -> usize {
        self.nodes.iter().position(|it| *it.name == *name).expect("only these brokers are named")
    }

    fn online_masters(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| self.nodes[*at].is_online()).collect()
    }

    /// Waits out the deletion grace period, and checks that only conflicts remain in the trash, and
    /// the reports of a restored broker, which are kept as long.
    fn check_trash_expires(&mut self, has_restore: bool) -> Result<(), String> {
        self.tick(DELETION_GRACE_MS);
        self.wait(3_000);
        let mut entries = self.trash_entries().map_err(|error| error.text)?;
        entries.retain(|(_, reason)| reason != "conflict" && !(has_restore && reason == "lost"));
        if entries.is_empty() { Ok(()) } else { Err(format!("still in the trash: {entries:?}")) }
    }
}
