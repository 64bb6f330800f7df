//! The phases of a run: incarnations with faults and crashes, then one in which everything must
//! complete.

use super::events::SimEvent;
use super::{SingleBrokerSimulation, trace};
use crate::client::{SimClient, WorkloadPhase};
use crate::disk::CrashKind;
use crate::host::limp::LimpingDisk;
use crate::oracle::TrackedRequest;
use crate::plan::{FaultRatesOneIn, IncarnationPlan, Scenario, fault_free_incarnation};
use crate::{CheckResult, RunSummary, violation};
use ringmq_core::NoReplicas;
use ringmq_core::interface::Input;

/// Time in which all work must complete in the last incarnation.
const SETTLE_TIMEOUT_US: u64 = 60_000_000;
/// Maximum time between a cause and its response, excluding disk operations.
const RESPONSE_TIMEOUT_US: u64 = 1_000_000;
/// Maximum lateness of work that only timers trigger.
const TIMER_SLACK_US: u64 = 3_000_000;
/// Expired messages must free their space within this time, retention included.
const MAX_DISK_FULL_US: u64 = 10_000_000;
const FREE_SPACE_POLL_US: u64 = 100_000;
/// Long polls end and shards stop in this time.
const DRAIN_TIMEOUT_US: u64 = 20_000_000;

impl SingleBrokerSimulation {
    /// Runs all incarnations and the final audit.
    pub fn run(mut self) -> CheckResult<RunSummary> {
        trace!(self, "{:#?}", self.plan);
        for client in 0..self.clients.len() {
            self.schedule_at(self.clock.mono_us() + client as u64, SimEvent::Wake { client });
        }
        for incarnation in self.plan.incarnations.clone() {
            let end = incarnation.crash_kind;
            let length_us = incarnation.client_step_us * incarnation.steps;
            self.begin_incarnation(incarnation)?;
            let end_us = self.clock.mono_us() + length_us;
            for until_us in [end_us - length_us / 8, end_us] {
                self.run_until(until_us, |_| false)?;
                if self.plan.sends_only_async {
                    self.check_mismatched_ring_harmless()?;
                }
            }
            self.check_deadlines()?;
            if self.incarnation_plan.quiesces_before_crash {
                self.await_responses()?;
            }
            self.crash(end);
        }
        self.undo_clock_jump();
        // Everything that was delayed or sent back is due in the end.
        let wall_ms = self.clock.now().wall_ms;
        let left_ms = self.oracle.last_due_ms().saturating_sub(wall_ms);
        if left_ms > 0 {
            self.clock.jump_wall_clock(left_ms);
            self.oracle.pops.record_offline_clock_jump();
        }
        let limp = self.plan.last_limp;
        self.begin_incarnation(IncarnationPlan { limp, ..self.fault_free_plan() })?;
        self.settle()?;
        self.check_deadlines()?;
        self.oracle.check_all_matching_delivered()?;
        // Time for a flush.
        self.run_until(self.clock.mono_us() + 1_000_000, |_| false)?;
        let kind = self.shut_down()?;
        self.crash(kind);
        self.begin_incarnation(self.fault_free_plan())?;
        let end_us = self.clock.mono_us() + SETTLE_TIMEOUT_US;
        if !self.run_until(end_us, |world| world.auditor().is_done())? {
            return violation(format!(
                "the last audit stands still: {}",
                self.auditor().describe()
            ));
        }
        self.oracle.check_all_delayed_delivered()?;
        Ok(RunSummary { excused: self.oracle.messages.excused(), ..self.oracle.summary })
    }

    /// The plan for an incarnation in which no operation fails.
    fn fault_free_plan(&self) -> IncarnationPlan {
        IncarnationPlan {
            corruption_before_start: self.plan.incarnations[0].corruption_before_start,
            ..fault_free_incarnation(10_000, 0)
        }
    }

    fn begin_incarnation(&mut self, incarnation: IncarnationPlan) -> CheckResult {
        let mut calls = incarnation.recovery_crash_after_calls;
        self.incarnation_plan = incarnation;
        loop {
            self.incarnation += 1;
            self.crashing = false;
            if self.open_shards(calls)? {
                break;
            }
            let kind = *self.random.pick(&[CrashKind::Kill, CrashKind::PowerLoss]);
            self.crash(kind);
            calls = None;
        }
        // A shard that stopped writing, or waits for a segment, holds up what needs all of them.
        let FaultRatesOneIn {
            slow_disk_op: slow,
            create_segment_error: make,
            write_error: write,
            sync_error: sync,
            ..
        } = self.incarnation_plan.faults;
        let limp = self.incarnation_plan.limp;
        for slot in &mut self.shards {
            slot.host.limp = limp.map_or_else(LimpingDisk::default, |limp| {
                let from_us = self.clock.mono_us() + limp.after_us;
                LimpingDisk::new(limp.kind, from_us..from_us + limp.lasts_us)
            });
        }
        let is_healthy = slow + make + write + sync == 0 && limp.is_none();
        let max_latency_us = is_healthy.then_some(RESPONSE_TIMEOUT_US + 10 * self.device_us_max());
        self.oracle.liveness.begin_incarnation(max_latency_us);
        let is_quiet = self.plan.scenario != Scenario::MixedFaults && limp.is_none();
        self.oracle
            .pops
            .begin_incarnation(is_quiet.then_some(TIMER_SLACK_US), self.clock.mono_us());
        self.oracle.disk_space.begin_incarnation(
            (self.plan.scenario == Scenario::SmallDisk && limp.is_none())
                .then_some(MAX_DISK_FULL_US),
        );
        self.began_us = self.clock.mono_us();
        self.oracle.groups.record_recovery();
        self.oracle.pops.record_recovery();
        self.up = true;
        for shard in 0..self.plan.shards {
            self.execute_outbox(shard)?;
            // Opening may leave work that needs a tick.
            self.process_input(shard, Input::Tick)?;
        }
        if self.plan.device.capacity.is_some() {
            self.poll_free_space()?;
        }
        Ok(())
    }

    /// Checks that no response and no delayed message is overdue.
    fn check_deadlines(&self) -> CheckResult {
        let now_us = self.clock.mono_us();
        let liveness = &self.oracle.liveness;
        // Requests on a closed connection never arrived.
        let is_open = |pending: &&TrackedRequest| {
            self.connections.get(&pending.connection).is_some_and(|c| c.open)
        };
        let mut open = self.pending.values().filter(is_open);
        open.try_for_each(|pending| liveness.check_deadline(pending, now_us))?;
        let has_run_long_enough = now_us > TIMER_SLACK_US + self.began_us;
        if !matches!(self.plan.scenario, Scenario::TimerBursts | Scenario::IdlePeriods)
            || !has_run_long_enough
            || self.incarnation_plan.limp.is_some()
        {
            return Ok(());
        }
        for (shard, slot) in (0..).zip(&self.shards) {
            let pending = slot.host.core.as_ref().map_or(0, |core| core.metrics().timers_stored);
            let wall_ms = self.clock.now().wall_ms - (TIMER_SLACK_US / 1000) as i64;
            let max_pending = self.oracle.messages.max_pending_timers(shard, wall_ms)
                + self.oracle.retries.max_pending_timers(shard, wall_ms);
            if pending > max_pending {
                return violation(format!(
                    "shard {shard}: {pending} delayed messages wait, and {max_pending} at most are not overdue"
                ));
            }
        }
        Ok(())
    }

    /// Pauses new requests and faults, and checks that every delivered request gets a response,
    /// whatever failed before.
    fn await_responses(&mut self) -> CheckResult {
        let faults = std::mem::take(&mut self.incarnation_plan.faults);
        self.phase = WorkloadPhase::AuditOnly;
        let last = self.pending.keys().next_back().copied().unwrap_or(0);
        let end_us = self.clock.mono_us() + DRAIN_TIMEOUT_US;
        let is_done =
            self.run_until(end_us, |world| world.outstanding_requests(last).next().is_none())?;
        if !is_done && !self.crashing {
            let examples: Vec<_> = self.outstanding_requests(last).take(3).collect();
            let count = self.outstanding_requests(last).count();
            return violation(format!(
                "{count} requests are never answered, among them {examples:?}"
            ));
        }
        self.phase = WorkloadPhase::Active;
        self.incarnation_plan.faults = faults;
        Ok(())
    }

    /// Delivered requests up to correlation id `last` that have no response.
    fn outstanding_requests(&self, last: u64) -> impl Iterator<Item = &TrackedRequest> {
        let waits = move |pending: &&TrackedRequest| {
            let link = self.connections.get(&pending.connection);
            pending.delivered.event_number > 0 && link.is_some_and(|link| link.open)
        };
        self.pending.range(..=last).map(|(_, pending)| pending).filter(waits)
    }

    /// Checks the disks' free space, reports changes to the shards, and schedules the next check.
    pub(super) fn poll_free_space(&mut self) -> CheckResult {
        let at_us = self.clock.mono_us() + FREE_SPACE_POLL_US;
        self.schedule_at(at_us, SimEvent::PollFreeSpace);
        for shard in 0..self.plan.shards {
            let slot = &mut self.shards[usize::from(shard)];
            let has_space =
                self.planted.reports_space(slot.had_space, slot.host.disk.has_min_free_space());
            if std::mem::replace(&mut slot.had_space, has_space) != has_space {
                trace!(self, "shard {shard} disk has room: {has_space}");
                self.oracle.summary.full += u64::from(!has_space);
                self.process_input(shard, Input::DiskHasSpace(has_space))?;
            }
        }
        Ok(())
    }

    /// Corrects the wall clock after a jump of days.
    pub(super) fn undo_clock_jump(&mut self) {
        let ms = std::mem::take(&mut self.clock_jump_ms);
        if ms != 0 {
            trace!(self, "the wall clock comes back");
            self.clock.jump_wall_clock(-ms);
            self.oracle.pops.record_clock_jump();
            self.oracle.pops.record_offline_clock_jump();
        }
    }

    /// Opens every shard; false if the machine crashed during recovery.
    fn open_shards(&mut self, mut calls_until_crash: Option<u64>) -> CheckResult<bool> {
        let mut now = self.clock.now();
        now.mono_us += self.fake_elapsed_us;
        trace!(self, "life {} begins", self.incarnation);
        for shard in 0..self.plan.shards {
            self.corrupt_files(shard);
        }
        for (number, slot) in self.shards.iter_mut().enumerate() {
            let mut config = self.plan.config.clone();
            config.shard = number as u16;
            config.log_id = slot.log_id;
            self.planted.before_restart(&mut slot.host.disk);
            let (opened, files) =
                slot.host.recover(config, false, &mut NoReplicas, calls_until_crash, now);
            let core = match opened {
                Ok(core) => core,
                Err(_) if files.crashed => return Ok(false),
                Err(error) => return violation(format!("shard {number} does not open: {error}")),
            };
            calls_until_crash = files.calls_left();
            if let Some(error) = &files.index_mismatch {
                return violation(error.clone());
            }
            let served = |topic: &&u32| self.oracle.topics.must_be_indexed(**topic);
            if let Some(topic) = files.omitted_topics.iter().find(served) {
                return violation(format!("shard {number}: an index leaves out topic {topic}"));
            }
            if slot.host.disk.ring_file().is_some() {
                return violation(format!("shard {number} keeps the ring of an earlier life"));
            }
            // Recovery wipes only what it finds. Anything that it overlooks could rejoin the log.
            let end = slot.host.core.insert(core).metrics().flushed;
            let in_flight = (self.plan.config.units_in_flight * self.plan.config.unit_bytes) as u64;
            if let Some(position) = slot.host.disk.first_durable_header(end..end + in_flight) {
                return violation(format!(
                    "shard {number} continues at {end}, and keeps a truncated header at {position}"
                ));
            }
        }
        Ok(true)
    }

    fn crash(&mut self, kind: CrashKind) {
        trace!(self, "life {} ends: {kind:?}", self.incarnation);
        let faults = self.incarnation_plan.faults;
        let flushes = faults.write_error == 0
            && faults.sync_error == 0
            && faults.slow_disk_op == 0
            && faults.create_segment_error == 0
            && self.incarnation_plan.limp.is_none();
        let slack_us = 5_000 + 5 * self.device_us_max();
        let interval_us = flushes.then_some(self.plan.config.async_flush_ms * 1000 + slack_us);
        self.oracle.record_crash(kind, self.clock.mono_us(), interval_us);
        self.up = false;
        for slot in &mut self.shards {
            self.oracle.summary.read_ahead_bytes += slot.read_ahead_bytes();
            slot.host.crash(kind);
            slot.ops_reported_early.clear();
            slot.staging = Default::default();
            slot.turn_end_scheduled = false;
            slot.tick_us = None;
            (slot.must_not_write, slot.writes_issued_before_failure) = (false, 0);
            slot.stopped = false;
            slot.had_space = true;
        }
        self.pending.clear();
        self.connections.clear();
        self.connection_ids.close_all();
        self.peers.clear();
        self.topics.clear();
        self.route_watches.clear();
        self.clients.iter_mut().for_each(SimClient::abandon_requests);
        self.clock.advance_to(self.clock.mono_us() + self.random.below(3_000_000));
    }

    /// Runs without new faults until all started work has completed.
    fn settle(&mut self) -> CheckResult {
        self.phase = WorkloadPhase::Settling;
        // Each member may still stall twice, for up to four sessions.
        let stalls_us = 8 * self.plan.members as u64 * u64::from(self.plan.session_ms) * 1000;
        let limp_us = self.incarnation_plan.limp.map_or(0, |limp| limp.lasts_us);
        let end_us = self.clock.mono_us() + limp_us + SETTLE_TIMEOUT_US + stalls_us;
        if self.run_until(end_us, |world| world.unsettled_reason().is_none())? {
            return Ok(());
        }
        violation(format!("it does not settle: {}", self.unsettled_reason().unwrap_or_default()))
    }

    /// Describes work that has not completed yet, if any.
    fn unsettled_reason(&self) -> Option<String> {
        let auditor = self.auditor();
        let live = self.oracle.topics.live();
        let queues: Vec<_> = live
            .flat_map(|(_, id, topic)| (0..topic.queues).map(move |queue| (id, queue)))
            .collect();
        let permanent = self.oracle.topics.live().filter(|(_, _, t)| t.name.starts_with("lasting"));
        if permanent.count() < self.plan.topics {
            return Some(format!("topics are missing: {:?}", self.oracle.topics.all()));
        }
        if !auditor.is_done() || !auditor.has_probed(&queues) {
            return Some(format!("the auditor: {}", auditor.describe()));
        }
        for (shard, slot) in self.shards.iter().enumerate() {
            let pending = slot.host.core.as_ref().map_or(0, |core| core.metrics().timers_stored);
            if pending > 0 {
                return Some(format!("{pending} delayed messages wait on shard {shard}"));
            }
            let open = slot.host.core.as_ref().map_or(0, |core| core.metrics().transactions_open);
            if open > 0 {
                return Some(format!("{open} transactions are open on shard {shard}"));
            }
        }
        if let Some(open) = self.oracle.describe_open_transaction() {
            return Some(open);
        }
        let is_permanent = |topic: u32| {
            let mut live = self.oracle.topics.live();
            live.any(|(_, id, t)| id == topic && t.name.starts_with("lasting"))
        };
        for client in &self.clients {
            if let SimClient::CompactedTopic(table_client) = client
                && !table_client.has_scanned_since_restart()
            {
                return Some(format!("a table was not read: {table_client:?}"));
            }
            if let SimClient::IdempotentProducer(producer) = client
                && let Some(queue) = producer.queue_with_pending_batch(is_permanent)
            {
                return Some(format!("a batch for queue {queue:?} is not acknowledged"));
            }
            if let SimClient::PopConsumer(consumer) = client {
                for queue in queues.iter().filter(|(topic, _)| is_permanent(*topic)) {
                    let (group, done) = consumer.group_id_and_done_offset(*queue);
                    let end = self.oracle.messages.end_offset(*queue);
                    if group == 0 || done < end {
                        return Some(format!(
                            "group {group} has popped {done} of {end} of {queue:?}: {consumer:?}"
                        ));
                    }
                }
            }
            let SimClient::Member(member) = client else { continue };
            let (name, group) = member.group();
            for (_, id, topic) in self.oracle.topics.live() {
                let queues = (0..topic.queues).map(|queue| (id, queue));
                for queue in queues.filter(|_| topic.name.starts_with("lasting")) {
                    let floor = self.oracle.groups.min_committed(group, queue);
                    let end = self.oracle.messages.end_offset(queue);
                    if group == 0 || floor.is_none_or(|floor| floor < end) {
                        return Some(format!(
                            "{name} ({group}) has committed {floor:?} of {end} on queue {queue:?}: {member:?}"
                        ));
                    }
                }
            }
        }
        self.oracle.retries.first_undelivered()
    }

    /// Waits for all responses, and stops the shards if the plan says so. Returns the kind of the
    /// final crash.
    fn shut_down(&mut self) -> CheckResult<CrashKind> {
        self.phase = WorkloadPhase::AuditOnly;
        let end_us = self.clock.mono_us() + DRAIN_TIMEOUT_US;
        if !self.run_until(end_us, |world| world.pending.is_empty())? {
            let examples: Vec<_> = self.pending.iter().take(3).collect();
            let count = self.pending.len();
            return violation(format!("{count} requests have no answer, among them {examples:?}"));
        }
        if !self.plan.ends_with_clean_stop {
            return Ok(*self.random.pick(&[CrashKind::Kill, CrashKind::PowerLoss]));
        }
        for shard in 0..self.plan.shards {
            self.process_input(shard, Input::Stop)?;
        }
        let end_us = self.clock.mono_us() + DRAIN_TIMEOUT_US;
        if !self.run_until(end_us, |world| world.shards.iter().all(|slot| slot.stopped))? {
            return violation("a shard does not stop");
        }
        self.oracle.messages.record_clean_stop();
        Ok(CrashKind::PowerLoss)
    }
}
