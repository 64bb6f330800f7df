//! Simulation of a replica set: replicas of one shard, each with its own disk, clock and crashes.
//!
//! | part | what it is |
//! |---|---|
//! | `plan` | what the seed decides beforehand |
//! | `broker`, `actions` | one replica, and the execution of its actions |
//! | `link` | connections of slaves to their master |
//! | `clients` | producers and a consumer |
//! | `readers` | a consumer that reads from slaves |
//! | `pop_consumer` | a consumer that pops, in some runs |
//! | `operator` | changes of settings and of a group's offsets, in some runs |
//! | `faults` | faults, and operators who promote |
//! | `handover` | planned changes of the master, and slow slaves |
//! | `promotion` | promotions in place, compared with a replay |
//! | `bit_rot` | corruption on one disk, which another replica repairs |
//! | `limp` | disks that are slow, or whose reads fail or hang, in runs of their own |
//! | `controller` | name servers that elect the master instead, in every other seed |
//! | `delayed` | delayed messages, in runs with such corruption |
//! | `learner` | a learner behind a slow link, and its promotions, in runs of their own |
//! | `oracle`, `compare` | what must hold |
//! | `planted` | bugs that the oracle must find |
//!
//! Faults are injected for some time. Within a minute after that, all slaves must be in sync with
//! equal logs, and the consumer reads everything again.

mod actions;
mod bit_rot;
mod broker;
mod clients;
mod compare;
mod controller;
mod delayed;
mod events;
mod faults;
mod handover;
mod learner;
mod limp;
mod link;
mod operator;
mod oracle;
mod plan;
mod planted;
mod pop_consumer;
mod promotion;
mod readers;

use crate::disk::{CrashKind, NewSegmentContent, SimDisk};
use crate::events::EventQueue;
use crate::protocol::RequestBuilder;
use crate::random::SeededRng;
use crate::{CheckResult, run_catching_panics, violation};
use bit_rot::BitRotInjector;
use broker::SimReplica;
use clients::ReplicaSetClient;
use controller::SimControlPlane;
use delayed::DelayedMessageOracle;
use events::{BrokerEvent, ReplicaSimEvent};
use handover::SlowSlave;
use learner::SimLearner;
pub use learner::{LearnerBug, LearnerRunSummary, run_with_learner};
pub use limp::run_limping;
use link::SimReplicationLink;
use operator::SimOperator;
use oracle::ReplicationOracle;
use plan::ReplicaSetPlan;
pub use planted::ReplicationBug;
use planted::ReplicationBugInjector;
use pop_consumer::PopConsumerState;
use ringmq_core::interface::Input;
use ringmq_core::settings::RetentionLimits;
use ringmq_test_support::safety::ExcuseCounts;
use ringmq_test_support::settings::SeedSettings;
use std::collections::{BTreeMap, BTreeSet};

/// Event limit, which stops runs that never settle.
const EVENTS_MAX: u64 = 5_000_000;
/// Number of topics created during a run with a mixed workload.
const MIXED_WORKLOAD_TOPICS: usize = 30;
/// After the faults end, all replicas must be equal within this time.
const SETTLE_TIMEOUT_US: u64 = 60_000_000;

/// Counters of a run that found no violation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct ReplicaRunSummary {
    pub events: u64,
    /// Starts of brokers.
    pub broker_starts: u64,
    pub links: u64,
    pub acknowledged: u64,
    pub seen: u64,
    /// Acknowledged messages that are gone, by the exception that allows it.
    pub excused: ExcuseCounts,
    /// Units that masters copied to their staging rings.
    pub staged_units: u64,
    /// Bytes of runs that replicas had read ahead when they stopped.
    pub read_ahead_bytes: u64,
    /// Masters that ended while a slave had more than their disk: without a controller, and with one.
    pub masters_behind_slave: [u64; 2],
    /// Units that were corrupted on one disk, and repaired.
    pub corrupted_units: u64,
    /// Corrupt units that a master repaired at startup.
    pub repaired_at_start: u64,
    /// Delayed messages that a consumer got.
    pub delayed_deliveries: u64,
    /// Runs with a controller.
    pub runs_with_controller: u64,
    /// Masters that a controller elected.
    pub masters_elected: u64,
    /// Handovers that were completed.
    pub handovers: u64,
    /// Slaves that became masters without a replay.
    pub promotions_in_place: u64,
}

impl std::ops::AddAssign for ReplicaRunSummary {
    fn add_assign(&mut self, other: ReplicaRunSummary) {
        self.events += other.events;
        self.broker_starts += other.broker_starts;
        self.links += other.links;
        self.acknowledged += other.acknowledged;
        self.seen += other.seen;
        self.excused += other.excused;
        self.staged_units += other.staged_units;
        self.read_ahead_bytes += other.read_ahead_bytes;
        self.masters_behind_slave =
            [0, 1].map(|at| self.masters_behind_slave[at] + other.masters_behind_slave[at]);
        self.corrupted_units += other.corrupted_units;
        self.repaired_at_start += other.repaired_at_start;
        self.delayed_deliveries += other.delayed_deliveries;
        self.runs_with_controller += other.runs_with_controller;
        self.masters_elected += other.masters_elected;
        self.handovers += other.handovers;
        self.promotions_in_place += other.promotions_in_place;
    }
}

/// One run of a master, its slaves, their clients and an optional controller.
pub struct ReplicaSimulation {
    plan: ReplicaSetPlan,
    random: SeededRng,
    now_us: u64,
    events: EventQueue<ReplicaSimEvent>,
    brokers: Vec<SimReplica>,
    /// The current or designated master.
    master: usize,
    /// The broker that last served as master.
    last_master: usize,
    /// Brokers that may be promoted: the in-sync slaves when the last master ended.
    promotable: Vec<usize>,
    /// Slaves that have been in sync with this master at some time.
    ever_in_sync: BTreeSet<usize>,
    /// A slave was in sync at some acknowledgement, under any master.
    has_had_in_sync_slave: bool,
    incarnations: u64,
    links: BTreeMap<u64, SimReplicationLink>,
    next_link: u64,
    /// Network partitions: until when nothing gets from one broker to another.
    partitioned_until_us: BTreeMap<(usize, usize), u64>,
    slow_slave: Option<SlowSlave>,
    /// Only in runs whose disks limp.
    limp_random: Option<SeededRng>,
    handovers: u64,
    clients: Vec<ReplicaSetClient>,
    /// Topic ids by name.
    topics: BTreeMap<String, u32>,
    /// A consumer pops, and topics are created continuously.
    has_mixed_workload: bool,
    pop_consumer: PopConsumerState,
    operator: Option<SimOperator>,
    has_listed_topics: bool,
    is_producing: bool,
    requests: RequestBuilder,
    oracle: ReplicationOracle,
    /// The counters that no other field has.
    summary: ReplicaRunSummary,
    planted: ReplicationBugInjector,
    bit_rot: BitRotInjector,
    delayed: DelayedMessageOracle,
    /// Controller state, if the name servers elect the master.
    elections: Option<SimControlPlane>,
    learner: Option<Box<SimLearner>>,
    is_traced: bool,
}

/// Runs the simulation for one seed. A panic also counts as a violation.
pub fn run(
    seed: u64,
    settings: SeedSettings,
    bug: Option<ReplicationBug>,
    trace: bool,
) -> CheckResult<ReplicaRunSummary> {
    run_catching_panics(|| ReplicaSimulation::new(seed, settings, bug, trace).run())
}

impl ReplicaSimulation {
    fn new(
        seed: u64,
        settings: SeedSettings,
        bug: Option<ReplicationBug>,
        is_traced: bool,
    ) -> ReplicaSimulation {
        let mut random = SeededRng::new(seed);
        let mut plan = ReplicaSetPlan::generate(settings, &mut random);
        let is_reused = bug == Some(ReplicationBug::CutIsReused);
        if is_reused {
            plan.device.fill = NewSegmentContent::Recycled;
        }
        let has_controller = bug.map_or(seed % 2 == 1, ReplicationBug::needs_controller);
        let silence_ms = plan.config.replication.slave_silence_ms_max;
        // Derived from the log id: one more random draw would change every seed's run.
        let log_id = plan.config.log_id;
        let has_bit_rot = bug.map_or((log_id / 2).is_multiple_of(4), ReplicationBug::needs_bit_rot);
        let is_planned = !has_bit_rot && (log_id / 32).is_multiple_of(4);
        if bug.map_or(is_planned, ReplicationBug::needs_planned_changes) {
            plan.keep_only_planned_changes();
        }
        if has_bit_rot {
            plan.config.scrub_rate = 64 << 20;
            // Replicas are offline for longer.
            plan.config.replication.repair_wait_ms = 4_000;
            // Disable transfers, which would send unverified records to readers.
            plan.config.transfer_bytes_min = 0;
        }
        let has_mixed_workload =
            bug.map_or((log_id / 8).is_multiple_of(4), ReplicationBug::needs_mixed_workload);
        if has_mixed_workload {
            plan.topics = MIXED_WORKLOAD_TOPICS;
        }
        let has_operator =
            bug.map_or(seed % 3 == 1, |bug| bug == ReplicationBug::SettingsStayLocal);
        let broker = |n: usize| {
            let mut config = plan.config.clone();
            config.replication.replica_number = n as u32;
            config.replication.address = n.to_string();
            config.replication.replica_id = random.next_u64() | 1;
            if has_operator {
                config.replication.retention = RetentionLimits([random.below(3), 0, 0]);
            }
            let mut disk = SimDisk::new(plan.device, random.fork());
            disk.set_recycle_removed_segments(is_reused);
            let mut broker = SimReplica::new(config, disk, &mut random);
            if has_controller {
                broker.limit_clock_drift();
            }
            broker
        };
        let brokers = (0..plan.brokers).map(broker).collect();
        ReplicaSimulation {
            now_us: 0,
            events: EventQueue::new(random.fork()),
            brokers,
            master: 0,
            last_master: 0,
            promotable: Vec::new(),
            ever_in_sync: BTreeSet::new(),
            has_had_in_sync_slave: false,
            incarnations: 0,
            links: BTreeMap::new(),
            next_link: 0,
            partitioned_until_us: BTreeMap::new(),
            slow_slave: None,
            limp_random: None,
            handovers: 0,
            clients: (0..plan.producers
                + 3
                + usize::from(has_mixed_workload)
                + usize::from(has_operator))
                .map(|_| ReplicaSetClient::default())
                .collect(),
            topics: BTreeMap::new(),
            has_mixed_workload,
            pop_consumer: PopConsumerState::default(),
            operator: has_operator.then(SimOperator::default),
            has_listed_topics: false,
            is_producing: true,
            requests: RequestBuilder::default(),
            oracle: ReplicationOracle::default(),
            summary: ReplicaRunSummary::default(),
            planted: ReplicationBugInjector::new(bug, random.fork()),
            bit_rot: BitRotInjector::new(has_bit_rot, log_id),
            delayed: DelayedMessageOracle::default(),
            elections: has_controller.then(|| SimControlPlane::new(plan.brokers, silence_ms)),
            learner: None,
            is_traced,
            random,
            plan,
        }
    }

    /// Prints a trace line, only when a seed is replayed.
    fn trace(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            eprintln!("{:>12} {}", self.now_us, text());
        }
    }

    /// Whether faults are still being injected.
    fn faults_enabled(&self) -> bool {
        self.now_us < self.plan.fault_phase_us && !self.plan.has_only_planned_changes
    }

    fn run(&mut self) -> CheckResult<ReplicaRunSummary> {
        let plan = self.plan.clone();
        self.trace(|| format!("{plan:?}"));
        (0..self.brokers.len())
            .for_each(|broker| self.events.schedule(0, ReplicaSimEvent::Restart { broker }));
        let idle = (!plan.reads_from_slaves()).then(|| self.slave_reader_client());
        let clients = (0..self.clients.len()).filter(|client| Some(*client) != idle);
        clients.for_each(|client| self.events.schedule(1, ReplicaSimEvent::Wake { client }));
        self.events.schedule(self.plan.fault_interval_us, ReplicaSimEvent::Fault);
        if self.elections.is_some() {
            self.events.schedule(1, ReplicaSimEvent::PollController);
        }
        self.run_until(self.plan.fault_phase_us, |_| None)?;
        self.trace(|| "the trouble is over".to_owned());
        self.partitioned_until_us.clear();
        self.slow_slave = None;
        self.brokers.iter_mut().for_each(|broker| broker.actions_until_crash = None);
        self.run_until(self.now_us + 1_000_000, |_| None)?;
        self.is_producing = false;
        let end_us = self.now_us + SETTLE_TIMEOUT_US;
        self.run_until(end_us, |world| Some(world.unsettled_reason()))?;
        self.check_logs()?;
        self.rewind_consumer();
        let end_us = self.now_us + SETTLE_TIMEOUT_US;
        self.run_until(end_us, |world| {
            Some(world.first_unconsumed().or_else(|| world.first_undelivered_delayed()))
        })?;
        let (acknowledged, seen) = self.oracle.acked_and_consumed_counts();
        self.count_expired_unread();
        Ok(ReplicaRunSummary {
            broker_starts: self.incarnations,
            links: self.next_link,
            acknowledged,
            seen,
            corrupted_units: self.bit_rot.corrupted_units(),
            repaired_at_start: self.bit_rot.repaired_at_start,
            delayed_deliveries: self.delayed.delivered_count(),
            runs_with_controller: u64::from(self.elections.is_some()),
            masters_elected: self
                .elections
                .as_ref()
                .map_or(0, SimControlPlane::completed_elections),
            handovers: self.handovers,
            ..self.summary
        })
    }

    /// Runs until `end_us`, or until `pending` reports nothing left to wait for. Anything still
    /// pending then is a violation.
    fn run_until(
        &mut self,
        end_us: u64,
        pending: impl Fn(&mut ReplicaSimulation) -> Option<Option<String>>,
    ) -> CheckResult {
        while let Some((at_us, event)) = self.events.pop_until(end_us) {
            self.now_us = at_us.max(self.now_us);
            self.summary.events += 1;
            if self.summary.events > EVENTS_MAX {
                return violation("the world does not come to rest");
            }
            self.handle_event(event)?;
            if self.summary.events.is_multiple_of(64) && pending(self) == Some(None) {
                return Ok(());
            }
        }
        self.now_us = end_us;
        match pending(self).flatten() {
            None => Ok(()),
            Some(pending) => violation(format!("it does not settle: {pending}")),
        }
    }

    /// What is missing before all replicas are equal.
    fn unsettled_reason(&mut self) -> Option<String> {
        if !self.brokers[self.master].is_master() {
            return Some(format!("master {} is not there", self.master));
        }
        if self.brokers[self.master].handover.is_some() {
            return Some(format!("master {} is handing over", self.master));
        }
        let members = self.in_sync_slaves(self.master).len();
        if members + 1 < self.brokers.len() {
            return Some(format!("master {} has {members} members", self.master));
        }
        let end = |broker: &SimReplica| {
            broker.host.core.as_ref().map_or(0, |core| core.metrics().flushed)
        };
        let ends: Vec<u64> = self.brokers.iter().map(end).collect();
        let waiting = self.producers().map(|client| client.awaiting_response.len()).sum::<usize>();
        if self.awaits_scrubber() {
            return Some("what rotted on one disk is not repaired".to_owned());
        }
        if waiting > 0 {
            return Some(format!("{waiting} requests of producers wait, logs end at {ends:?}"));
        }
        self.first_stale_settings().or_else(|| self.learner_lag())
    }

    fn producers(&self) -> impl Iterator<Item = &ReplicaSetClient> {
        self.clients.iter().skip(2).take(self.plan.producers)
    }

    fn handle_event(&mut self, event: ReplicaSimEvent) -> CheckResult {
        match event {
            ReplicaSimEvent::Frame { link, to_master } => self.deliver_frame(link, to_master),
            ReplicaSimEvent::Wake { client } => self.wake_client(client),
            ReplicaSimEvent::StepLearner => self.step_learner(),
            ReplicaSimEvent::Fault => self.inject_fault(),
            ReplicaSimEvent::ControlMessage { number } => self.deliver_control(number),
            ReplicaSimEvent::PollController => self.poll_controller(),
            ReplicaSimEvent::Restart { broker } => self.restart_broker(broker),
            ReplicaSimEvent::Broker { broker, incarnation, .. }
                if self.brokers[broker].incarnation != incarnation =>
            {
                Ok(())
            }
            ReplicaSimEvent::Broker { broker, .. }
                if self.brokers[broker].paused_until_us > self.now_us =>
            {
                let at_us = self.brokers[broker].paused_until_us + self.random.below(100);
                self.events.schedule(at_us, event);
                Ok(())
            }
            ReplicaSimEvent::Broker { broker, kind: what, .. } => match what {
                BrokerEvent::TurnEnd => {
                    self.brokers[broker].turn_end_scheduled = false;
                    self.process_input(broker, Input::TurnEnd)
                }
                BrokerEvent::Tick { at_us } if self.brokers[broker].tick_us == Some(at_us) => {
                    self.brokers[broker].tick_us = None;
                    self.process_input(broker, Input::Tick)
                }
                // An earlier tick has replaced this one.
                BrokerEvent::Tick { .. } => Ok(()),
                BrokerEvent::DiskDone { op } => self.complete_disk_op(broker, op),
                BrokerEvent::StagingRingDone => {
                    let input = self.brokers[broker].host.disk.next_ring_completion();
                    input.map_or(Ok(()), |input| self.process_input(broker, input))
                }
                BrokerEvent::Request { client } => self.deliver_request(broker, client),
                BrokerEvent::ConnectToMaster => self.connect_to_master(broker),
                BrokerEvent::Closed { link } => self.notify_link_closed(broker, link),
                BrokerEvent::RepairRangeResponse { source: of, position, bytes } => {
                    self.deliver_repair_range(broker, of, position, bytes)
                }
                BrokerEvent::Stop => self.process_input(broker, Input::Stop),
                BrokerEvent::HandOver(cause) => self.begin_handover(broker, cause),
                BrokerEvent::PollHandover => self.poll_handover(broker),
                BrokerEvent::Killed => self.take_down(broker, CrashKind::Kill),
                BrokerEvent::PollAgent { is_periodic } => self.poll_agent(broker, is_periodic),
            },
        }
    }
}
