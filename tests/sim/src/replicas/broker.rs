//! One replica: its disk, its clock, and the shard while it is open.

use super::ReplicaSimulation;
use super::events::{BrokerEvent, ReplicaSimEvent};
use super::handover::HandoverCause;
use super::planted::ReplicationBug;
use crate::clock::SimClock;
use crate::disk::{CrashKind, SimDisk};
use crate::host::SimHost;
use crate::host::recovery::SimLogFiles;
use crate::random::SeededRng;
use crate::{CheckResult, violation};
use ringmq_core::ShardReplica;
use ringmq_core::config::ShardConfig;
use ringmq_core::election::Handover;
use ringmq_core::interface::{Input, Now, Outbox};
use ringmq_schema::frame;

/// A clock's initial monotonic time, µs.
const CLOCK_START_US: u64 = 1_000_000;

/// A simulated broker with one shard, as a master or a slave.
pub(super) struct SimReplica {
    pub(super) host: SimHost,
    /// An earlier snapshot of its disk.
    pub(super) disk_snapshot: Option<SimDisk>,
    /// The disk that an operator removed last.
    pub(super) removed_disk: Option<SimDisk>,
    pub(super) config: ShardConfig,
    /// Unique for each start; 0 while the broker is down.
    pub(super) incarnation: u64,
    pub(super) tick_us: Option<u64>,
    pub(super) turn_end_scheduled: bool,
    /// The broker is frozen until this time.
    pub(super) paused_until_us: u64,
    /// The connection to its master.
    pub(super) master_link: Option<u64>,
    /// Where its log ended when it started.
    pub(super) log_end_at_start: u64,
    /// Whether it was ready as a master in this incarnation.
    pub(super) has_served_as_master: bool,
    /// The handover for which it rejects writes.
    pub(super) handover: Option<(Handover, HandoverCause)>,
    /// It has completed a handover since it last began to serve as a master.
    pub(super) has_handed_over: bool,
    /// It has not completed the last handover that it began, in this process or an earlier one.
    pub(super) has_incomplete_handover: bool,
    /// Whether the power failed since it last served.
    pub(super) lost_power: bool,
    /// It lost its disk, and its master does not know.
    pub(super) has_unreported_disk_loss: bool,
    /// Actions left until the broker crashes.
    pub(super) actions_until_crash: Option<u64>,
    /// Highest position of a message that it has acknowledged in this incarnation.
    pub(super) max_acked_position: u64,
    clock: SimClock,
    /// How fast its clock runs, in thousandths.
    clock_rate_permille: u64,
    /// Its clock neither drifts nor jumps.
    has_exact_clock: bool,
}

impl SimReplica {
    /// Creates an offline replica with a random clock drift.
    pub(super) fn new(config: ShardConfig, disk: SimDisk, random: &mut SeededRng) -> SimReplica {
        SimReplica {
            host: SimHost::new(disk),
            disk_snapshot: None,
            removed_disk: None,
            config,
            incarnation: 0,
            tick_us: None,
            turn_end_scheduled: false,
            paused_until_us: 0,
            master_link: None,
            log_end_at_start: 0,
            has_served_as_master: false,
            handover: None,
            has_handed_over: false,
            has_incomplete_handover: false,
            lost_power: false,
            has_unreported_disk_loss: false,
            actions_until_crash: None,
            max_acked_position: 0,
            clock: SimClock::default(),
            clock_rate_permille: random.between(950, 1050),
            has_exact_clock: false,
        }
    }

    /// The replica's own time at simulation time `world_us`.
    pub(super) fn now(&mut self, world_us: u64) -> Now {
        self.clock.advance_to(CLOCK_START_US + world_us * self.clock_rate_permille / 1000);
        self.clock.now()
    }

    /// The simulation time at which the replica's clock reaches `own_us`.
    pub(super) fn to_simulation_us(&self, own_us: u64) -> u64 {
        own_us.saturating_sub(CLOCK_START_US).saturating_mul(1000) / self.clock_rate_permille + 1
    }

    /// Limits the drift between any two clocks to less than a twentieth, as leases require.
    pub(super) fn limit_clock_drift(&mut self) {
        self.clock_rate_permille = 976 + (self.clock_rate_permille - 950) * 48 / 100;
    }

    /// Makes its clock show the same time as that of any other replica with an exact one.
    pub(super) fn make_clock_exact(&mut self) {
        (self.clock_rate_permille, self.has_exact_clock) = (1000, true);
    }

    pub(super) fn jump_wall_clock(&mut self, ms: i64) {
        if !self.has_exact_clock {
            self.clock.jump_wall_clock(ms);
        }
    }

    /// Whether the replica is running as a master.
    pub(super) fn is_master(&self) -> bool {
        self.host.master().is_some()
    }

    /// A master's immediate response to a request of an oracle. Its other actions are discarded.
    pub(super) fn probe(&mut self, now_us: u64, request: &[u8]) -> Option<Vec<u8>> {
        let frame = frame::parse(request, u32::MAX).expect("a frame").expect("a whole one");
        let now = self.now(now_us);
        let Some(ShardReplica::Master(shard)) = &mut self.host.core else { return None };
        let mut out = Outbox::default();
        shard.handle(now, Input::Request { connection: u64::MAX, frame }, &mut out);
        Some(out.response_heads)
    }

    /// Some masters that are about to crash fail their writes first, which their slaves may have.
    pub(super) fn fails_writes(&self) -> bool {
        self.is_master() && self.actions_until_crash.is_some() && self.incarnation.is_multiple_of(3)
    }
}

impl ReplicaSimulation {
    /// Starts a broker in its designated role. It may crash during recovery.
    pub(super) fn start_broker(&mut self, broker: usize) -> CheckResult {
        let is_slave = self.decide_starts_as_slave(broker);
        let forgets = self.planted.may_revert_page(broker);
        let fails = self.faults_enabled() && (forgets || self.random.percent(15));
        let calls = fails.then(|| self.random.below(40));
        let epoch_id = self.random.next_u64() | 1;
        self.incarnations += 1;
        let incarnation = self.incarnations;
        let now_us = self.now_us;
        let mut others = self.repair_sources(broker, is_slave);
        let disk_to_replay = self.prepare_promotion(broker, is_slave, incarnation);
        let replica = &mut self.brokers[broker];
        replica.incarnation = incarnation;
        replica.config.replication.epoch_id = epoch_id;
        self.planted.tamper_settings(&mut replica.config.replication);
        let now = replica.now(now_us);
        let before = is_slave.then(|| replica.host.disk.clone());
        let (opened, mut files) =
            replica.host.recover(replica.config.clone(), is_slave, &mut others, calls, now);
        let failed = files.crashed || others.awaits_offline_replica;
        let reason = files.index_mismatch.take();
        self.bit_rot.repaired_at_start += others.repaired;
        if let Some(reason) = reason {
            return violation(format!("broker {broker} writes while it starts: {reason}"));
        }
        if failed {
            self.trace(|| format!("broker {broker} dies while it starts"));
            let kind = self.random_crash_kind();
            self.take_down(broker, kind)?;
            let Some(mut before) = before else { return Ok(()) };
            self.planted.revert_page(broker, [&mut before, &mut self.brokers[broker].host.disk]);
            // A power failure may lose more than a truncation, so check only after a kill.
            return match kind {
                CrashKind::Kill => self.check_interrupted_truncation(broker, &before),
                CrashKind::PowerLoss => Ok(()),
            };
        }
        self.planted.drop_saved_page(broker);
        let core = match opened {
            Ok(core) => core,
            Err(error) => return violation(format!("broker {broker} does not start: {error}")),
        };
        if let Some(disk) = disk_to_replay {
            self.check_promotion(broker, &core, disk, now)?;
        }
        // The planted bug must be detected by its consequences.
        let mut corrupt_ranges = core
            .corrupt_ranges()
            .iter()
            .filter(|_| !self.planted.is(ReplicationBug::LeadsUnrepaired));
        if let Some(range) = corrupt_ranges.find(|range| !self.oracle.is_deleted(range.from)) {
            return violation(format!(
                "broker {broker} starts with corruption that no other disk has: {range:?}"
            ));
        }
        let stats = core.metrics();
        self.trace(|| {
            let role = if is_slave { "slave" } else { "master" };
            format!("broker {broker} starts as {role}, log ends at {}", stats.flushed)
        });
        self.brokers[broker].log_end_at_start = stats.flushed;
        let known = &self.brokers[broker].config.replication.replica_set_settings;
        let logged = core.replica_set_settings().filter(|logged| logged.version >= known.version);
        self.brokers[broker].host.core = Some(core);
        match before {
            Some(before) => {
                if self.planted.is(ReplicationBug::RingOutlivesCut) {
                    self.brokers[broker].host.disk.copy_ring_from(&before);
                }
                self.check_slave_start(broker, &before)?;
                if stats.truncated_bytes > 0 {
                    self.record_truncation(broker);
                }
                self.schedule_within(broker, 1_000, BrokerEvent::ConnectToMaster);
            }
            // With a controller, another master may still be serving.
            None if self.elections.is_some() => {}
            None => self.check_new_master_log(broker)?,
        }
        self.start_agent(broker);
        self.execute_outbox(broker)?;
        logged.map_or(Ok(()), |settings| self.apply_settings(broker, settings))?;
        self.schedule_tick(broker);
        Ok(())
    }

    /// Lets a slave that asks to be reopened truncate its log in place. Returns whether it did.
    pub(super) fn truncate_in_place(&mut self, broker: usize) -> CheckResult<bool> {
        // Planted bugs change the replica page, which only a start reads.
        if self.planted.has_bug() {
            return Ok(false);
        }
        let replica = &mut self.brokers[broker];
        let now = replica.now(self.now_us);
        let SimHost { core: Some(ShardReplica::Slave(slave)), disk, out, .. } = &mut replica.host
        else {
            return Ok(false);
        };
        let before = disk.clone();
        if slave.truncate_in_place(&mut SimLogFiles::new(disk, None), now, out) != Ok(true) {
            return Ok(false);
        }
        let end = slave.metrics().flushed;
        disk.release_write_ranges_from(end);
        self.trace(|| format!("broker {broker} truncates its log to {end}"));
        self.check_slave_start(broker, &before)?;
        self.record_truncation(broker);
        Ok(true)
    }

    fn record_truncation(&mut self, broker: usize) {
        if self.elections.is_some() && self.last_master == broker {
            // Another master was elected, and this broker now has that master's log.
            self.last_master = self.brokers.len();
        }
    }

    /// Schedules an event for the broker's current incarnation at a random time within `us`.
    pub(super) fn schedule_within(&mut self, broker: usize, us: u64, event: BrokerEvent) {
        let at_us = self.now_us + self.random.between(1, us.max(1));
        self.schedule_at(broker, at_us, event);
    }

    pub(super) fn schedule_at(&mut self, broker: usize, at_us: u64, event: BrokerEvent) {
        let incarnation = self.brokers[broker].incarnation;
        self.events.schedule(at_us, ReplicaSimEvent::Broker { broker, incarnation, kind: event });
    }

    pub(super) fn random_crash_kind(&mut self) -> CrashKind {
        *self.random.pick(&[CrashKind::Kill, CrashKind::PowerLoss])
    }

    /// Passes an input to a broker, and executes the resulting actions.
    pub(super) fn process_input(&mut self, broker: usize, input: Input<'_>) -> CheckResult {
        let now_us = self.now_us;
        let is_tick = matches!(input, Input::Tick);
        let replica = &mut self.brokers[broker];
        let now = replica.now(now_us);
        replica.host.handle(now, input);
        replica.host.check_writes_continue()?;
        let Some(core) = &replica.host.core else { return Ok(()) };
        let stalled = match core {
            ShardReplica::Slave(slave) if is_tick => slave.stalled_requests(),
            _ => Vec::new(),
        };
        if !stalled.is_empty() {
            return violation(format!("slave {broker} forgot a reader: {stalled:?}"));
        }
        if !replica.has_served_as_master && core.is_ready() {
            replica.has_served_as_master = true;
            if self.brokers[broker].is_master() {
                self.check_master_epoch(broker)?;
                self.brokers[broker].has_handed_over = false;
            }
            self.check_in_sync_slaves(broker)?;
        }
        self.execute_outbox(broker)?;
        self.wake_agent_on_change(broker);
        self.schedule_tick(broker);
        Ok(())
    }

    pub(super) fn schedule_tick(&mut self, broker: usize) {
        let now_us = self.now_us;
        let jitter_us = *self.random.pick(&[20, 20, 1000]);
        let jitter_us = self.random.below(jitter_us);
        let replica = &mut self.brokers[broker];
        let Some(core) = &replica.host.core else { return };
        let wake_us = core.next_wake().map_or(u64::MAX, |own_us| replica.to_simulation_us(own_us));
        let due_us = wake_us.min(now_us + 900_000);
        let at_us = due_us.max(now_us + 1) + jitter_us;
        if replica.tick_us.is_none_or(|armed| due_us < armed.saturating_sub(1000)) {
            replica.tick_us = Some(at_us);
            self.schedule_at(broker, at_us, BrokerEvent::Tick { at_us });
        }
    }

    /// Crashes a broker, and schedules its restart.
    pub(super) fn take_down(&mut self, broker: usize, kind: CrashKind) -> CheckResult {
        if self.brokers[broker].is_master() {
            self.record_master_loss(broker);
        }
        self.end_process(broker, kind)
    }

    /// Ends a broker that has crashed or stopped, and schedules its restart.
    pub(super) fn end_process(&mut self, broker: usize, kind: CrashKind) -> CheckResult {
        self.brokers[broker].lost_power |= kind == CrashKind::PowerLoss;
        if self.brokers[broker].is_master() {
            self.record_master_end(broker)?;
            let written =
                self.brokers[broker].host.core.as_ref().map_or(0, |it| it.metrics().written);
            let mut slaves =
                self.brokers.iter().filter_map(|it| it.master_link.and(it.host.core.as_ref()));
            let is_overtaken = slaves.any(|slave| slave.metrics().flushed > written);
            self.summary.masters_behind_slave[usize::from(self.elections.is_some())] +=
                u64::from(is_overtaken);
        }
        let replica = &mut self.brokers[broker];
        self.summary.read_ahead_bytes +=
            replica.host.core.as_ref().map_or(0, |it| it.metrics().read_ahead_bytes);
        replica.handover = None;
        replica.max_acked_position = 0;
        replica.host.standby = replica.host.core.as_mut().and_then(ShardReplica::take_standby);
        replica.host.crash(kind);
        (replica.incarnation, replica.tick_us, replica.turn_end_scheduled, replica.master_link) =
            (0, None, false, None);
        (replica.has_served_as_master, replica.actions_until_crash, replica.paused_until_us) =
            (false, None, 0);
        self.close_links_of(broker);
        self.disconnect_clients(broker);
        self.drop_role_change(broker);
        let downtime_us = *self.random.pick(&[1_000, 100_000, 2_000_000]);
        let at_us = self.now_us + self.random.between(1, downtime_us);
        self.events.schedule(at_us, ReplicaSimEvent::Restart { broker });
        Ok(())
    }
}
