//! Runs the steps of a deployment, and is its supervisor and its operator.
//!
//! Nothing demands progress before the deploy is over, because differing filters may pause a topic.

use super::AppScenario;
use crate::deployment::{DeployStep, Deployment, DlqRetry, Member, TagFilter};
use crate::instance::InstanceStage;
use crate::journal::{AppEvent, FIRST_INSTANCE};
use crate::plan::{AppKind, ExitMode, HandlerSendMode, InstanceFault};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

/// For how long the instances work on a wave before the deploy goes on.
const WAVE_TIME: Duration = Duration::from_millis(500);
/// The same for the old version alone. A failed message gets a second call in it.
const OLD_VERSION_TIME: Duration = Duration::from_millis(1500);
/// The deploy goes on without an instance that takes longer to start or to stop.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// After this time, a client of RocketMQ that was asked to stop is killed. A long poll fits into it.
const GRACE_PERIOD: Duration = Duration::from_secs(45);
/// Ends a run whose calls never do.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);

/// What the supervisor knows of a process.
pub(super) struct Supervision {
    pub(super) member: Member,
    /// The slot of an old instance.
    old_slot: Option<usize>,
    stopping_since: Option<Instant>,
    has_exited: bool,
}

impl AppScenario<'_> {
    pub(super) fn run_deployment(&mut self, deployment: &Deployment) -> ControlFlow<()> {
        for step in deployment.steps() {
            match step {
                DeployStep::StartOld(slot) => {
                    self.start_member(deployment.old_member(slot), Some(slot))
                }
                DeployStep::StartNew(slot) => self.start_member(deployment.new_member(slot), None),
                DeployStep::StopOld(slot) => {
                    self.stop_members(|it| it.old_slot == Some(slot), self.plan.ending)?
                }
                DeployStep::Ready => self.wait_until_subscribed()?,
                DeployStep::Work => self.wait_at_most(OLD_VERSION_TIME, |_| false)?,
                DeployStep::Wave(wave) => self.run_wave(deployment, wave)?,
            }
        }
        self.wait_until("the end of the deploy", |it| {
            it.fault_until.or(it.outage_until).is_none() && !it.is_any_stopping()
        })?;
        self.drain()?;
        match deployment.dlq_retry {
            Some(when) if !self.dead_letters.is_empty() => {
                self.retry_dead_letters(deployment, when)
            }
            _ => ControlFlow::Continue(()),
        }
    }

    fn run_wave(&mut self, deployment: &Deployment, wave: usize) -> ControlFlow<()> {
        let plan = self.plan;
        if plan.fault.hits_server() {
            self.wait_until("the end of the fault", |it| it.fault_until.is_none())?;
        }
        if deployment.stray_pop_wave == Some(wave) {
            let (name, tags) = (&self.name, deployment.wide_filter.tags());
            let invisible = if plan.has_defaults { "" } else { " --invisible=1s" };
            let line = format!("group pop {name} -t {name} --tags={tags} --wait=100ms{invisible}");
            // The numbers of a deployment are below 128, so their bytes are text.
            if let Some(number) =
                self.run_command(&line).unwrap_or_default().as_bytes().first_chunk()
            {
                self.journal.record(FIRST_INSTANCE, AppEvent::Popped(u64::from_le_bytes(*number)));
            }
        }
        if deployment.outage_wave == wave {
            self.begin_outage(deployment.outage_ms);
        }
        // A backlog has no instance that a fault could hit.
        let has_fault = wave == deployment.fault_wave.max(deployment.has_backlog.into());
        if has_fault && plan.output != HandlerSendMode::None {
            self.start_sender()?;
        }
        if has_fault && !plan.fault.hits_server() {
            self.begin_fault();
        }
        let numbers = deployment.wave(wave, plan.messages);
        let is_poison = |number: &u64| deployment.poison.is_some_and(|it| it.number == *number);
        let may_be_new = self.is_new_tag_safe();
        let new: Vec<u64> =
            numbers.clone().filter(|it| may_be_new && it % 3 != 0 && !is_poison(it)).collect();
        self.journal.record(FIRST_INSTANCE, AppEvent::TaggedNew(new.clone()));
        let calls = self.progress();
        self.cluster.send_wave(&mut self.input, &plan, numbers.end, &new);
        if has_fault && plan.fault.hits_server() {
            self.wait_at_most(WAVE_TIME, |it| it.progress() > calls)?;
            self.begin_fault();
        }
        // The restart of its consumer would deliver a lost response's messages again.
        if has_fault && plan.fault == InstanceFault::LostResponse {
            self.wait_until("the end of the fault", |it| it.fault_until.is_none())?;
        }
        if self.running().next().is_some() {
            self.wait_at_most(WAVE_TIME, |_| false)?;
        }
        ControlFlow::Continue(())
    }

    pub(super) fn begin_outage(&mut self, outage_ms: u64) {
        if outage_ms > 0 {
            std::fs::write(self.outage_file(false), "").unwrap();
            self.journal.record(FIRST_INSTANCE, AppEvent::Outage(true));
            self.outage_until = Some(Instant::now() + Duration::from_millis(outage_ms));
        }
    }

    /// Whether the manual promises that no instance skips a message with the tag `new`: the brokers
    /// know a filter that selects it.
    fn is_new_tag_safe(&self) -> bool {
        let has_narrow = self
            .supervised()
            .any(|(_, it)| it.member.filter == TagFilter::Narrow && !it.has_exited);
        let has_called = |index| {
            self.journal
                .entries
                .iter()
                .any(|it| matches!(it, (of, AppEvent::Began(_)) if *of == index))
        };
        self.supervised().any(|(index, Supervision { member, .. })| {
            // The gateway reports the filter of a remoting consumer a moment after its start.
            let is_reported = !has_narrow || !member.kind.is_remoting() || has_called(index);
            member.filter != TagFilter::Narrow
                && member.kind != AppKind::Sender
                && is_reported
                && self.has_subscribed_everywhere(index)
        })
    }

    /// Starts an instance that sends to the output topic, and ends when it is done.
    fn start_sender(&mut self) -> ControlFlow<()> {
        let index = self.processes.len();
        self.start_member(Member::plain(AppKind::Sender), None);
        self.ask_to_stop(index);
        self.wait_at_most(STEP_TIMEOUT, |it| {
            it.journal.events().any(|it| matches!(it, AppEvent::Sent(_)))
        })
    }

    fn retry_dead_letters(&mut self, deployment: &Deployment, when: DlqRetry) -> ControlFlow<()> {
        if when == DlqRetry::WhileStopped {
            self.stop_members(|_| true, ExitMode::Close)?;
            self.wait_until("the exits", |it| !it.is_any_stopping())?;
        }
        self.journal.record(FIRST_INSTANCE, AppEvent::Retrying(self.dead_letters.clone()));
        if self.run_command(&format!("dlq retry {} --all", self.name)).is_none() {
            self.journal.record(FIRST_INSTANCE, AppEvent::GaveUp("dlq retry".to_owned()));
            return ControlFlow::Break(());
        }
        if when == DlqRetry::WhileStopped {
            let mut members = (0..deployment.slots).map(|slot| deployment.new_member(slot));
            self.start_member(members.find(|it| !it.kind.is_pull()).unwrap(), None);
        }
        self.drain()
    }

    pub(super) fn drain(&mut self) -> ControlFlow<()> {
        (self.is_draining, self.queries_without_lag) = (true, 0);
        let until = Instant::now() + DRAIN_TIMEOUT;
        self.wait_until("a lag of 0", |it| !it.is_draining || until <= Instant::now())?;
        if self.is_draining {
            self.give_up("the end of the calls");
        }
        if self.check().0.is_empty() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }

    pub(super) fn start_member(&mut self, member: Member, old_slot: Option<usize>) {
        self.start_instance(self.plan.for_member(member), member);
        let supervision = Supervision { member, old_slot, stopping_since: None, has_exited: false };
        self.processes.last_mut().unwrap().supervision = Some(supervision);
    }

    pub(super) fn stop_members(
        &mut self,
        is_selected: impl Fn(&Supervision) -> bool,
        ending: ExitMode,
    ) -> ControlFlow<()> {
        let selected = self.running().filter(|(_, it)| is_selected(it));
        let selected: Vec<usize> = selected.map(|(index, _)| index).collect();
        for &index in &selected {
            if ending == ExitMode::Kill {
                self.kill_member(index);
            }
            self.ask_to_stop(index);
        }
        // A gRPC push consumer waits for its long polls, and the deploy does not.
        let is_awaited = |it: &Supervision| !it.has_exited && it.member.kind != AppKind::GrpcPush;
        self.wait_at_most(STEP_TIMEOUT, |it| {
            !it.supervised().any(|(index, it)| selected.contains(&index) && is_awaited(it))
        })
    }

    fn ask_to_stop(&mut self, index: usize) {
        self.processes[index].supervision.as_mut().unwrap().stopping_since = Some(Instant::now());
        self.advance_stage(index, InstanceStage::Stopping);
    }

    fn kill_member(&mut self, index: usize) {
        self.journal.record(index, AppEvent::Killing);
        self.processes[index].child.kill().unwrap();
    }

    /// Ends the outage when it is due, journals exits, and restarts what has crashed.
    pub(super) fn supervise(&mut self) {
        if self.outage_until.take_if(|until| *until <= Instant::now()).is_some() {
            std::fs::remove_file(self.outage_file(false)).unwrap();
            self.journal.record(FIRST_INSTANCE, AppEvent::Outage(false));
        }
        for index in 0..self.processes.len() {
            let process = &mut self.processes[index];
            let Some(state) = process.supervision.as_mut().filter(|it| !it.has_exited) else {
                continue;
            };
            let Supervision { member, old_slot, stopping_since, .. } = *state;
            let Some(status) = process.child.try_wait().unwrap() else {
                if member.kind.is_foreign()
                    && stopping_since.is_some_and(|it| it.elapsed() > GRACE_PERIOD)
                {
                    self.kill_member(index);
                }
                continue;
            };
            state.has_exited = true;
            self.journal.read_new_entries();
            let has = |event| self.journal.entries.contains(&(index, event));
            let is_expected = status.success() || has(AppEvent::Crashing) || has(AppEvent::Killing);
            if !is_expected && member.kind.is_foreign() {
                // RocketMQ's clients do not start without a broker, and have crashes of their own.
                self.journal.record(index, AppEvent::Killing);
            } else if !is_expected {
                self.journal.record(index, AppEvent::Panicked(status.to_string()));
            }
            self.journal.record(index, AppEvent::Exited);
            if stopping_since.is_none() {
                self.start_member(member, old_slot);
            }
        }
    }

    pub(super) fn wait_until_subscribed(&mut self) -> ControlFlow<()> {
        self.wait_at_most(STEP_TIMEOUT, |it| {
            // A gRPC push consumer can tell only by its first message.
            let has_started = |index| it.journal.entries.contains(&(index, AppEvent::Listening));
            it.running().all(|(index, _)| it.has_subscribed(index) || has_started(index))
        })
    }

    pub(super) fn wait_at_most(
        &mut self,
        time: Duration,
        condition: impl Fn(&Self) -> bool,
    ) -> ControlFlow<()> {
        let until = Instant::now() + time;
        self.wait_until("progress", |it| until <= Instant::now() || condition(it))
    }

    fn has_subscribed(&self, index: usize) -> bool {
        self.journal.entries.contains(&(index, AppEvent::Subscribed))
    }

    /// An offline broker cannot know of a subscription.
    fn has_subscribed_everywhere(&self, index: usize) -> bool {
        let (mut is_offline, mut has_missed_it) = (false, false);
        for (instance, event) in &self.journal.entries {
            match event {
                AppEvent::FaultBegan if self.plan.fault.hits_server() => {
                    (is_offline, has_missed_it) = (true, true)
                }
                AppEvent::FaultEnding => is_offline = false,
                AppEvent::Started(_) if *instance == index => has_missed_it = is_offline,
                AppEvent::Subscribed if *instance == index => return !has_missed_it,
                _ => {}
            }
        }
        false
    }

    pub(super) fn is_any_stopping(&self) -> bool {
        self.supervised().any(|(_, it)| it.stopping_since.is_some() && !it.has_exited)
    }

    /// The instances that the supervisor keeps running.
    fn running(&self) -> impl Iterator<Item = (usize, &Supervision)> {
        self.supervised().filter(|(_, it)| it.stopping_since.is_none() && !it.has_exited)
    }

    pub(super) fn supervised(&self) -> impl Iterator<Item = (usize, &Supervision)> + Clone {
        let all = self.processes.iter().enumerate();
        all.filter_map(|(index, it)| Some((index, it.supervision.as_ref()?)))
    }
}
