//! A learner behind a slow link that breaks. It freezes, crashes and loses its disk, and is sometimes
//! given the address of a master that was replaced.
//!
//! - In every third seed nothing else fails. Then no send is delayed or gets another status, and no
//!   master is elected;
//! - now and then a copy of its disk is promoted (`promotion`);
//! - it catches up when the faults have ended.
//!
//! All clocks are exact, so that the printed time means the same for every master. Nothing rots.

mod promotion;
mod shard;

use super::ReplicaSimulation;
use super::bit_rot::BitRotInjector;
use super::broker::SimReplica;
use super::controller::SimControlPlane;
use super::events::ReplicaSimEvent;
use crate::disk::{CrashKind, SimDisk};
use crate::host::HostAction;
use crate::random::SeededRng;
use crate::{CheckResult, run_catching_panics, violation};
use ringmq_core::interface::{Action, Input};
use ringmq_schema::frame;
use ringmq_test_support::safety::ExcuseCounts;
use ringmq_test_support::settings::SeedSettings;
use shard::SecondSiteShard;
use std::collections::VecDeque;
use std::ops::Range;

const STEP_US: u64 = 4_000;
/// The learner's connections at its masters, between those of slaves and of clients.
const CONNECTIONS: Range<u64> = 1 << 39..1 << 40;
/// Without other faults, the slaves have the master's log after this time.
const WATERMARK_DELAY_US_MAX: u64 = 200_000;

/// A bug that the checks of a learner must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LearnerBug {
    /// The master takes it for a slave.
    IsWaitedFor,
    /// A promotion prints a time that is 300 ms too late.
    OverstatesTime,
}

/// Counters of a run with a learner that found no violation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LearnerRunSummary {
    /// Copies of its disk that were promoted.
    pub promotions: u64,
    /// Promotions that were refused, because its sync was incomplete.
    pub refusals: u64,
    /// Messages that had to be there after a promotion, and were.
    pub messages_checked: u64,
    /// Group offsets likewise.
    pub offsets_checked: u64,
    /// Starts at which it truncated its log.
    pub truncations: u64,
    /// Freezes in runs without other faults.
    pub lone_freezes: u64,
    /// Acknowledged messages that a promotion lost, by the exception that allows it.
    pub excused: ExcuseCounts,
}

impl std::ops::AddAssign for LearnerRunSummary {
    fn add_assign(&mut self, other: LearnerRunSummary) {
        self.promotions += other.promotions;
        self.refusals += other.refusals;
        self.messages_checked += other.messages_checked;
        self.offsets_checked += other.offsets_checked;
        self.truncations += other.truncations;
        self.lone_freezes += other.lone_freezes;
        self.excused += other.excused;
    }
}

/// The learner's connection to one incarnation of a broker.
struct LearnerLink {
    connection: u64,
    master: usize,
    incarnation: u64,
    /// Frames in transit, each with the time of its arrival.
    to_master: VecDeque<(u64, Vec<u8>)>,
    to_learner: VecDeque<(u64, Vec<u8>)>,
}

/// What a replica set without faults must keep, whatever its learner does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CalmState {
    broker_starts: u64,
    elections: u64,
    degraded_acks: u64,
}

/// The learner, its link, and what is known of the replica set meanwhile.
pub(super) struct SimLearner {
    shard: SecondSiteShard,
    random: SeededRng,
    bug: Option<LearnerBug>,
    link: Option<LearnerLink>,
    next_connection: u64,
    one_way_us: u64,
    us_per_kib: u64,
    /// Until then it does nothing: it is frozen, or down.
    idle_until_us: u64,
    /// Until then its link carries nothing.
    cut_until_us: u64,
    next_fault_us: u64,
    /// Nothing but the learner fails.
    is_only_fault: bool,
    /// The state when all slaves were in sync for the first time.
    calm_state: Option<CalmState>,
    /// What the master had flushed at that time, and its watermark has yet to reach.
    awaited_flushed: (u64, u64),
    summary: LearnerRunSummary,
}

/// Runs the simulation for one seed, with a learner. A panic also counts as a violation.
pub fn run_with_learner(
    seed: u64,
    settings: SeedSettings,
    bug: Option<LearnerBug>,
    trace: bool,
) -> CheckResult<LearnerRunSummary> {
    run_catching_panics(|| {
        let mut world = ReplicaSimulation::new(seed, settings, None, trace);
        world.add_learner(seed.is_multiple_of(3), bug);
        world.run()?;
        if !world.promote_copy_of_learner()? {
            return violation("the learner has caught up, and cannot be promoted");
        }
        Ok(world.learner().summary)
    })
}

impl ReplicaSimulation {
    fn add_learner(&mut self, is_only_fault: bool, bug: Option<LearnerBug>) {
        let mut random = self.random.fork();
        self.bit_rot = BitRotInjector::new(false, self.plan.config.log_id);
        if is_only_fault {
            self.plan.keep_only_planned_changes();
        }
        let mut config = self.plan.config.clone();
        config.replication.is_learner = bug != Some(LearnerBug::IsWaitedFor);
        // A real learner may have any number, also that of its master.
        config.replication.replica_number = if config.replication.is_learner { 0 } else { 7 };
        config.replication.replica_id = random.next_u64() | 1;
        let disk = SimDisk::new(self.plan.device, random.fork());
        let mut replica = SimReplica::new(config, disk, &mut random);
        self.brokers.iter_mut().chain([&mut replica]).for_each(SimReplica::make_clock_exact);
        self.learner = Some(Box::new(SimLearner {
            shard: SecondSiteShard::new(replica),
            bug,
            link: None,
            next_connection: CONNECTIONS.start,
            one_way_us: *random.pick(&[1_000, 50_000, 50_000, 200_000]),
            us_per_kib: *random.pick(&[10, 100, 1_000]),
            idle_until_us: *random.pick(&[0, 0, 2_000_000]),
            cut_until_us: 0,
            next_fault_us: 0,
            is_only_fault,
            calm_state: None,
            awaited_flushed: (0, 0),
            summary: LearnerRunSummary::default(),
            random,
        }));
        self.events.schedule(1, ReplicaSimEvent::StepLearner);
    }

    fn learner(&mut self) -> &mut SimLearner {
        self.learner.as_mut().expect("the run has a learner")
    }

    pub(super) fn has_only_learner_faults(&self) -> bool {
        self.learner.as_ref().is_some_and(|learner| learner.is_only_fault)
    }

    pub(super) fn is_learner_connection(&self, connection: u64) -> bool {
        CONNECTIONS.contains(&connection)
    }

    /// Describes a learner whose disk does not say that it is complete until the producers' end.
    pub(super) fn learner_lag(&mut self) -> Option<String> {
        let quiet_us = self.plan.fault_phase_us + 1_000_000;
        let now_us = self.now_us;
        let replica = &mut self.learner.as_mut()?.shard.replica;
        let quiet_ms = replica.now(now_us).wall_ms - ((now_us - quiet_us) / 1000) as i64;
        let checkpoint =
            super::controller::replica_page(&replica.host.disk).unwrap_or_default().learner;
        (checkpoint.complete_until_ms < quiet_ms)
            .then(|| format!("the learner has {checkpoint:?}, and needs {quiet_ms}"))
    }

    /// Puts a master's response on the link, unless that is closed.
    pub(super) fn send_to_learner(&mut self, connection: u64, frame: &[u8]) {
        let now_us = self.now_us;
        let SimLearner { link, one_way_us, us_per_kib, .. } = self.learner();
        let Some(link) = link.as_mut().filter(|link| link.connection == connection) else { return };
        let free_us = link.to_learner.back().map_or(0, |(at_us, _)| *at_us);
        let at_us = free_us.max(now_us + *one_way_us) + frame.len() as u64 * *us_per_kib / 1024;
        link.to_learner.push_back((at_us, frame.to_vec()));
    }

    pub(super) fn step_learner(&mut self) -> CheckResult {
        let now_us = self.now_us;
        self.events.schedule(now_us + STEP_US, ReplicaSimEvent::StepLearner);
        self.check_learner_changes_nothing()?;
        if now_us < self.plan.fault_phase_us && now_us >= self.learner().next_fault_us {
            self.inject_learner_fault()?;
        }
        self.deliver_learners_requests()?;
        let learner = self.learner();
        if now_us < learner.idle_until_us {
            return Ok(());
        }
        if learner.shard.replica.host.core.is_none() {
            learner.shard.open(true, now_us)?;
            let core = learner.shard.replica.host.core.as_ref();
            let truncated_bytes = core.map_or(0, |core| core.metrics().truncated_bytes);
            learner.summary.truncations += u64::from(truncated_bytes > 0);
        }
        self.connect_learner()?;
        let learner = self.learner();
        while let Some(link) = learner.link.as_mut().filter(|_| now_us >= learner.cut_until_us)
            && let Some((_, bytes)) = link.to_learner.pop_front_if(|(at_us, _)| *at_us <= now_us)
        {
            let frame = frame::parse(&bytes, u32::MAX).expect("a frame").expect("a whole one");
            learner.shard.handle(now_us, Input::FromMaster { frame })?;
        }
        learner.shard.handle(now_us, Input::Tick)?;
        learner.shard.complete_disk_ops(now_us, &mut learner.random)?;
        self.route_learners_output()
    }

    fn route_learners_output(&mut self) -> CheckResult {
        let now_us = self.now_us;
        for output in std::mem::take(&mut self.learner().shard.outputs) {
            let learner = self.learner();
            match output {
                HostAction::ToMaster(frame) => {
                    let frames = learner.link.iter_mut().map(|link| &mut link.to_master);
                    frames
                        .for_each(|it| it.push_back((now_us + learner.one_way_us, frame.clone())));
                }
                HostAction::Other(Action::DisconnectMaster { reason }) => {
                    learner.cut_until_us = learner.cut_until_us.max(now_us + 200_000);
                    self.trace(|| format!("the learner leaves its master: {reason}"));
                    self.close_learners_link()?;
                }
                HostAction::Other(Action::Reopen { .. }) => {
                    learner.shard.replica.host.disk.finish_all();
                    return self.take_learner_down(CrashKind::Kill);
                }
                _ => return violation("nobody has asked the learner"),
            }
        }
        Ok(())
    }

    /// Connects to the master, or to any broker, as with an outdated address.
    fn connect_learner(&mut self) -> CheckResult {
        let (now_us, current, brokers) = (self.now_us, self.master, self.brokers.len());
        let may_err = self.faults_enabled();
        let learner = self.learner();
        if learner.link.is_some() || now_us < learner.cut_until_us {
            return Ok(());
        }
        let errs = may_err && learner.random.percent(30);
        let master = if errs { learner.random.index(brokers) } else { current };
        let incarnation = self.brokers[master].incarnation;
        if self.brokers[master].host.core.is_none() {
            return Ok(());
        }
        self.trace(|| format!("the learner connects to {master}"));
        let learner = self.learner();
        learner.next_connection += 1;
        let connection = learner.next_connection;
        let (to_master, to_learner) = Default::default();
        learner.link = Some(LearnerLink { connection, master, incarnation, to_master, to_learner });
        learner.shard.handle(now_us, Input::MasterConnected)
    }

    fn deliver_learners_requests(&mut self) -> CheckResult {
        let now_us = self.now_us;
        while let Some(learner) = self.learner.as_mut().filter(|it| now_us >= it.cut_until_us)
            && let Some(link) = &mut learner.link
        {
            let LearnerLink { connection, master, incarnation, .. } = *link;
            if self.brokers[master].incarnation != incarnation {
                // What the master had sent arrives first.
                return if link.to_learner.is_empty() {
                    self.close_learners_link()
                } else {
                    Ok(())
                };
            }
            let arrives_us = |at_us: u64| at_us.max(self.brokers[master].paused_until_us);
            let next = link.to_master.pop_front_if(|(at_us, _)| arrives_us(*at_us) <= now_us);
            let Some((_, bytes)) = next else { break };
            let frame = frame::parse(&bytes, u32::MAX).expect("a frame").expect("a whole one");
            self.schedule_turn_end(master);
            self.process_input(master, Input::Request { connection, frame })?;
        }
        Ok(())
    }

    fn close_learners_link(&mut self) -> CheckResult {
        let now_us = self.now_us;
        let learner = self.learner();
        let Some(LearnerLink { connection, master, incarnation, .. }) = learner.link.take() else {
            return Ok(());
        };
        learner.shard.outputs.retain(|output| !matches!(output, HostAction::ToMaster(_)));
        learner.shard.handle(now_us, Input::MasterDisconnected)?;
        // The master may never learn of it.
        let is_noticed = learner.random.percent(70);
        let broker = &self.brokers[master];
        if is_noticed && broker.incarnation == incarnation && broker.paused_until_us <= now_us {
            self.process_input(master, Input::ConnectionClosed { connection })?;
        }
        Ok(())
    }

    fn take_learner_down(&mut self, kind: CrashKind) -> CheckResult {
        self.trace(|| format!("the learner ends: {kind:?}"));
        self.learner().shard.crash(kind);
        self.close_learners_link()
    }

    fn inject_learner_fault(&mut self) -> CheckResult {
        let now_us = self.now_us;
        let kind = self.random_crash_kind();
        let learner = self.learner();
        learner.next_fault_us = now_us + learner.random.between(1, 1_500_000);
        let longest_us = *learner.random.pick(&[100_000, 1_000_000, 4_000_000]);
        let until_us = now_us + learner.random.below(longest_us);
        match learner.random.below(10) {
            0 | 1 => {
                learner.idle_until_us = until_us;
                learner.summary.lone_freezes += u64::from(learner.calm_state.is_some());
                self.trace(|| format!("the learner is frozen until {until_us}"));
            }
            2 => learner.cut_until_us = until_us,
            3 => self.close_learners_link()?,
            4 => {
                learner.idle_until_us = until_us;
                self.take_learner_down(kind)?;
            }
            5 if learner.random.percent(20) => {
                self.take_learner_down(kind)?;
                let device = self.plan.device;
                let learner = self.learner();
                learner.shard.replica.host.disk = SimDisk::new(device, learner.random.fork());
            }
            _ => _ = self.promote_copy_of_learner()?,
        }
        Ok(())
    }

    /// promise: learner-never-waited-for
    fn check_learner_changes_nothing(&mut self) -> CheckResult {
        let now_us = self.now_us;
        let master = self.brokers[self.master].host.core.as_ref().map(|core| core.metrics());
        let Some(master) = master.filter(|_| self.has_only_learner_faults()) else { return Ok(()) };
        let state = CalmState {
            broker_starts: self.incarnations,
            elections: self.elections.as_ref().map_or(0, SimControlPlane::completed_elections),
            degraded_acks: master.degraded_acks,
        };
        // By then the sends that waited for the first slave have their status.
        let is_calm = master.in_sync as usize >= self.brokers.len() && now_us > 2_500_000;
        let learner = self.learner();
        let (since_us, flushed) = learner.awaited_flushed;
        match learner.calm_state {
            None => learner.calm_state = is_calm.then_some(state),
            Some(before) if before != state => {
                return violation(format!("the learner has changed {before:?} to {state:?}"));
            }
            Some(_) if master.watermark >= flushed => {
                learner.awaited_flushed = (now_us, master.flushed);
            }
            Some(_) if now_us > since_us + WATERMARK_DELAY_US_MAX => {
                return violation(format!("the master waits for its learner since {since_us}"));
            }
            Some(_) => {}
        }
        Ok(())
    }
}
