//! Runs a canary release: its producer, its two groups, and its operator, who follows the manual
//! and repeats each command until it succeeds.

use super::AppScenario;
use crate::canary::{
    CanaryCommand, CanaryRelease, CanaryTrouble, CommandMishap, Moment, SecondRound, canary_group,
};
use crate::deployment::{Member, TagFilter};
use crate::instance::second_topic;
use crate::journal::{AppEvent, FIRST_INSTANCE};
use crate::oracle::canary_outcome;
use crate::plan::{ExitMode, InstanceFault};
use std::collections::BTreeMap;
use std::fs::File;
use std::ops::ControlFlow;
use std::process::{Child, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The messages that are sent at once before and after a command, where the oracle is strictest.
const BURST: u64 = 4;
/// The last messages are only for bursts.
const BURST_RESERVE: u64 = 4 * BURST;
/// The messages for a step in which the split changes or runs, and for any other step.
const MAIN_STEP_MESSAGES: u64 = 24;
const OTHER_STEP_MESSAGES: u64 = 5;
/// Each pause between two messages is this time divided by those that the step has left, so that a
/// slow step has traffic until its end.
const TRAFFIC_TIME: Duration = Duration::from_secs(7);
/// For how long both groups work between two steps.
const WORK_TIME: Duration = Duration::from_secs(2);
/// What an interrupted command has changed takes effect within this time.
const INTERRUPTION_TIME: Duration = Duration::from_secs(8);
const COMMAND_BACKOFF: Duration = Duration::from_secs(3);
/// For this long, a gateway counts as a consumer after its HTTP or gRPC client has gone.
const CLIENT_EXPIRY: Duration = Duration::from_secs(120);
/// Ends a run whose command never succeeds. Several default backoffs fit into it.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

/// What the last command has printed.
const OUTPUT_FILE: &str = "output";

/// What all canary releases of this process have done, which shows that they prove something.
pub(crate) static CANARY_COUNTS: Mutex<BTreeMap<&str, u64>> = Mutex::new(BTreeMap::new());

/// The state of a canary release that goes on while the operator waits.
#[derive(Default)]
pub(super) struct CanaryRun {
    next_number: u64,
    /// The traffic of the current step ends before this number.
    step_end_number: u64,
    next_send_at: Option<Instant>,
    fault_at: Option<Instant>,
    move_at: Option<Instant>,
    /// When the canary's instances start again.
    revival_at: Option<Instant>,
    command: Option<RunningCommand>,
}

struct RunningCommand(Child);

impl Drop for RunningCommand {
    fn drop(&mut self) {
        // Both succeed for a process that has exited.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn count(what: &'static str, number: u64) {
    *CANARY_COUNTS.lock().unwrap().entry(what).or_default() += number;
}

impl AppScenario<'_> {
    pub(super) fn run_canary_release(&mut self, release: &CanaryRelease) -> ControlFlow<()> {
        self.start_group(false);
        self.wait_until_subscribed()?;
        self.run_until_success(CanaryCommand::Create, CommandMishap::None)?;
        self.run_round(release, true)?;
        if let Some(round) = release.second_round {
            if round == SecondRound::Recreate {
                self.run_until_success(CanaryCommand::Remove, CommandMishap::None)?;
                self.run_until_success(CanaryCommand::Create, CommandMishap::None)?;
            }
            self.run_round(
                &CanaryRelease { returns: release.returns, ..CanaryRelease::PLAIN },
                false,
            )?;
        }
        self.run_until_success(CanaryCommand::Remove, release.removal)?;
        self.canary.next_send_at = None;
        self.wait_until("the last acknowledgement", |it| it.is_quiet())?;
        self.drain()?;
        let outcome = canary_outcome(&self.plan, &self.journal.entries);
        count("messages", outcome.acknowledged);
        count("messages for a canary", outcome.reached_canary);
        count("messages returned", outcome.returned);
        count("messages for both groups after a failed command", outcome.reached_both);
        count("faults", self.count_events(|it| *it == AppEvent::FaultBegan));
        count("moves", self.count_events(|it| *it == AppEvent::Moving(Ok(()))));
        ControlFlow::Continue(())
    }

    /// Deploys the canary, starts and stops the split, and ends the canary's instances.
    fn run_round(&mut self, release: &CanaryRelease, is_first: bool) -> ControlFlow<()> {
        self.start_group(true);
        self.wait_until_subscribed()?;
        if release.is_stable_down {
            self.stop_group(false, ExitMode::Close)?;
        }
        if is_first {
            self.schedule_events(release, false);
        }
        match release.start {
            CommandMishap::Interrupted(ms) if release.abandons_start => {
                self.interrupt(CanaryCommand::Start, ms)?
            }
            mishap => self.run_until_success(CanaryCommand::Start, mishap)?,
        }
        self.begin_traffic(MAIN_STEP_MESSAGES);
        match release.trouble {
            CanaryTrouble::None => self.begin_outage(self.plan.deployment.unwrap().outage_ms),
            CanaryTrouble::Broken => self.begin_canary_outage(),
            CanaryTrouble::Killed => self.stop_group(true, ExitMode::Kill)?,
            CanaryTrouble::Closed => self.stop_group(true, ExitMode::Close)?,
        }
        self.wait_at_most(WORK_TIME, |_| false)?;
        self.send_burst();
        self.pop_with_narrower_filter(release);
        if is_first {
            self.schedule_events(release, true);
        }
        if release.returns {
            if !release.runs_during_return {
                self.stop_group(true, ExitMode::Close)?;
            }
            if release.is_stable_down {
                self.start_group(false);
            }
            self.run_until_success(CanaryCommand::Return, release.stop)?;
            self.stop_group(true, ExitMode::Close)?;
        } else {
            self.canary.revival_at = (release.trouble != CanaryTrouble::None)
                .then(|| Instant::now() + INTERRUPTION_TIME);
            self.run_until_success(CanaryCommand::Stop, release.stop)?;
            self.canary.revival_at = None;
            // A confirmed `stop` says that the canary has nothing left.
            self.stop_group(true, ExitMode::Kill)?;
        }
        if release.trouble == CanaryTrouble::Broken {
            std::fs::remove_file(self.outage_file(true)).unwrap();
        }
        if release.is_stable_down && !release.returns {
            // Whether it is refused or not, the stable group must get its own messages, and no others.
            if release.second_round.is_none() {
                self.run_command_once(CanaryCommand::Remove, COMMAND_TIMEOUT)?;
            }
            self.start_group(false);
        }
        ControlFlow::Continue(())
    }

    /// Tries a narrower version of a canary whose instances have ended, whether or not the stable group
    /// runs. Unless brokers refuse it, the messages that it rejects are lost.
    fn pop_with_narrower_filter(&mut self, release: &CanaryRelease) {
        let has_ended = matches!(release.trouble, CanaryTrouble::Killed | CanaryTrouble::Closed);
        let is_narrower = !self.plan.deployment.unwrap().is_old_narrow[0];
        // No fault ends while this command runs.
        let is_calm = self.plan.fault == InstanceFault::None;
        if has_ended && is_narrower && is_calm && !release.abandons_start {
            let (name, tags) = (&self.name, TagFilter::Narrow.tags());
            let group = canary_group(name);
            let line = format!("group pop {group} -t {name} --tags={tags} --wait=100ms");
            self.run_command(&line);
            count("narrower canaries", 1);
        }
    }

    fn start_group(&mut self, is_canary: bool) {
        let (deployment, release) = (self.plan.deployment.unwrap(), self.plan.canary.unwrap());
        let filter = match release.has_stable_filter() {
            true => deployment.old_member(0).filter,
            false => TagFilter::All,
        };
        for slot in 0..deployment.slots {
            let canary = Member { is_canary, filter, ..deployment.new_member(slot) };
            self.start_member(if is_canary { canary } else { deployment.old_member(slot) }, None);
        }
    }

    fn stop_group(&mut self, is_canary: bool, ending: ExitMode) -> ControlFlow<()> {
        self.stop_members(|it| it.member.is_canary == is_canary, ending)?;
        self.wait_until("the exits", |it| !it.is_any_stopping())
    }

    /// Every call of the canary fails until its round ends.
    fn begin_canary_outage(&mut self) {
        std::fs::write(self.outage_file(true), "").unwrap();
        self.journal.record(FIRST_INSTANCE, AppEvent::Outage(true));
    }

    fn schedule_events(&mut self, release: &CanaryRelease, is_in_stop: bool) {
        let due = |moment: Moment| {
            (moment.is_in_stop == is_in_stop)
                .then(|| Instant::now() + Duration::from_millis(moment.after_ms))
        };
        let fault_at = due(release.fault_at).filter(|_| self.plan.fault != InstanceFault::None);
        self.canary.fault_at = self.canary.fault_at.or(fault_at);
        self.canary.move_at = self.canary.move_at.or(release.move_at.and_then(due));
    }

    /// Does what is due: a message, the fault, the move, or the return of the canary's instances.
    pub(super) fn advance_canary_release(&mut self) {
        let is_due = |at: &mut Instant| *at <= Instant::now();
        let left = self.canary.step_end_number.saturating_sub(self.canary.next_number);
        if left > 0 && self.canary.next_send_at.take_if(is_due).is_some() {
            self.send_next();
            self.canary.next_send_at = Some(Instant::now() + TRAFFIC_TIME / left as u32);
        }
        if self.canary.fault_at.as_mut().is_some_and(is_due) && self.begin_fault_if_calm() {
            self.canary.fault_at = None;
        }
        if self.canary.move_at.take_if(is_due).is_some() {
            self.cluster.spawn_move(&self.input, &self.journal);
        }
        if self.canary.revival_at.take_if(is_due).is_some() {
            self.start_group(true);
        }
    }

    /// Returns whether the application has had its fault, perhaps from another on its cluster.
    fn begin_fault_if_calm(&mut self) -> bool {
        if !self.plan.fault.hits_server() || self.cluster.neighbours().claim_fault() {
            self.begin_fault();
        }
        self.count_events(|it| *it == AppEvent::FaultBegan) > 0
    }

    fn begin_traffic(&mut self, messages: u64) {
        let end = self.plan.messages.saturating_sub(BURST_RESERVE);
        self.canary.step_end_number = end.min(self.canary.next_number + messages);
        self.canary.next_send_at = Some(Instant::now());
    }

    fn send_next(&mut self) {
        let number = self.canary.next_number;
        if number < self.plan.messages {
            self.canary.next_number += 1;
            self.journal.record(FIRST_INSTANCE, AppEvent::Enqueued(number));
            let message = self.plan.canary.unwrap().message(number);
            self.cluster.spawn_send(&self.input, number, message, &self.journal);
        }
    }

    fn send_burst(&mut self) {
        (0..BURST).for_each(|_| self.send_next());
    }

    /// Whether each send has its result, and the application's own fault is over.
    fn is_quiet(&self) -> bool {
        let results = |it: &AppEvent| matches!(it, AppEvent::Sent(_) | AppEvent::SendFailed { .. });
        self.count_events(results) == self.canary.next_number
            && self.canary.fault_at.or(self.fault_until).or(self.outage_until).is_none()
    }

    fn count_events(&self, is_counted: impl Fn(&AppEvent) -> bool) -> u64 {
        self.journal.events().filter(|it| is_counted(it)).count() as u64
    }

    fn run_until_success(
        &mut self,
        command: CanaryCommand,
        mishap: CommandMishap,
    ) -> ControlFlow<()> {
        if let CommandMishap::Interrupted(ms) = mishap {
            self.interrupt(command, ms)?;
        }
        let until = Instant::now() + COMMAND_TIMEOUT;
        while !self.run_command_once(command, until.saturating_duration_since(Instant::now()))? {
            count("commands failed or refused", 1);
            if command == CanaryCommand::Remove && self.has_clock_reopened_split() {
                self.start_group(true);
                self.run_until_success(CanaryCommand::Stop, CommandMishap::None)?;
                self.stop_group(true, ExitMode::Close)?;
            }
            let kind = self.plan.deployment.unwrap().new_kinds[0];
            let awaits_gateway =
                command == CanaryCommand::Remove && kind.uses_gateway() && kind.pops();
            self.wait_at_most(
                if awaits_gateway { CLIENT_EXPIRY / 2 } else { COMMAND_BACKOFF },
                |_| false,
            )?;
            if until <= Instant::now() {
                self.give_up(&format!("the success of {command:?}"));
                return ControlFlow::Break(());
            }
        }
        self.send_burst();
        if mishap == CommandMishap::Repeated {
            self.run_until_success(command, CommandMishap::None)?;
        }
        ControlFlow::Continue(())
    }

    /// Whether `rm` has found messages that a broker stored for the canary while its clock was behind.
    fn has_clock_reopened_split(&self) -> bool {
        self.plan.fault == InstanceFault::ClockJump
            && std::fs::read_to_string(self.directory.join(OUTPUT_FILE))
                .unwrap()
                .contains("unconsumed")
    }

    fn interrupt(&mut self, command: CanaryCommand, after_ms: u64) -> ControlFlow<()> {
        if !self.run_command_once(command, Duration::from_millis(after_ms))? {
            count("commands interrupted", 1);
            self.wait_at_most(INTERRUPTION_TIME, |_| false)?;
            self.send_burst();
        }
        ControlFlow::Continue(())
    }

    /// Runs a command, and kills it after `limit`. Returns whether it has succeeded.
    fn run_command_once(
        &mut self,
        command: CanaryCommand,
        limit: Duration,
    ) -> ControlFlow<(), bool> {
        let (arguments, path) = (self.canary_arguments(command), self.directory.join(OUTPUT_FILE));
        let output = File::create(&path).unwrap();
        let mut process = self.cluster.cli("canary").args(&arguments).command();
        process.stdin(Stdio::null()).stdout(output.try_clone().unwrap()).stderr(output);
        let is_main = !matches!(command, CanaryCommand::Create | CanaryCommand::Remove);
        self.begin_traffic(if is_main { MAIN_STEP_MESSAGES } else { OTHER_STEP_MESSAGES });
        self.journal.record(FIRST_INSTANCE, AppEvent::CanaryBegan(command));
        self.canary.command = Some(RunningCommand(process.spawn().unwrap()));
        let until = Instant::now() + limit;
        let status = |it: &mut Self| it.canary.command.as_mut().unwrap().0.try_wait().unwrap();
        self.wait_until("a command", |it| status(it).is_some() || until <= Instant::now())?;
        let code = status(self).and_then(|it| it.code());
        self.canary.command = None;
        let text = std::fs::read_to_string(path).unwrap();
        let text = format!("canary {}: {code:?}: {text}", arguments.join(" "));
        // Exit code 3 says that there is no canary, as after an earlier `rm`.
        let has_succeeded = code == Some(0) || command == CanaryCommand::Remove && code == Some(3);
        if text.contains("both groups may get the selected messages") {
            self.journal.record(FIRST_INSTANCE, AppEvent::CanaryOverlapped);
        }
        self.journal.record(FIRST_INSTANCE, AppEvent::Command(text));
        self.journal.record(FIRST_INSTANCE, AppEvent::CanaryEnded(command, has_succeeded));
        ControlFlow::Continue(has_succeeded)
    }

    fn canary_arguments(&self, command: CanaryCommand) -> Vec<String> {
        let (name, release) = (&self.name, self.plan.canary.unwrap());
        let line = match command {
            CanaryCommand::Create => {
                format!("create {name} --as {} --topic {name}", canary_group(name))
            }
            CanaryCommand::Start => format!("start {name}"),
            CanaryCommand::Stop => format!("stop {name}"),
            CanaryCommand::Return => format!("stop {name} --return"),
            CanaryCommand::Remove => format!("rm {name} --yes"),
        };
        let mut arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
        if command == CanaryCommand::Create {
            arguments.extend(release.selection_flag());
            if release.second_topic == Some(true) {
                arguments.extend(["--topic".to_owned(), second_topic(name)]);
            }
        }
        arguments
    }

    pub(super) fn query_canary_dead_letters(&mut self) {
        let (instance, _) = self.supervised().find(|(_, it)| it.member.is_canary).unwrap();
        let letters = self.cluster.dead_letters(&canary_group(&self.name));
        self.journal.record(instance, AppEvent::DeadLetters(letters));
    }

    pub(super) fn is_canary_broken(&self) -> bool {
        self.plan.canary.is_some_and(|it| it.trouble == CanaryTrouble::Broken)
    }
}
