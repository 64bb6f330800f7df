//! Runs one plan: starts its instances, injects its fault, ends them, and journals what the brokers
//! hold. It stops at the first violation, and no process outlives it.

use crate::cluster::{InputTopics, ProxiedCluster};
use crate::instance::{self, AppInstance, DELIVERY_DELAY, InstanceStage, InstanceState};
use crate::journal::{AppEvent, AppJournal, FIRST_INSTANCE, HandlerOutcome, SECOND_INSTANCE};
use crate::oracle::{self, AppViolation};
use crate::plan::{
    AppKind, AppPlan, ExitMode, HandlerSendMode, InstanceFault, NetworkProfile, SubscriptionRollout,
};
use ringmq_test_support::safety::ExcuseCounts;
use ringmq_tests::proxy::{SimulatedLinkState, SimulatedNetworkLink};
use ringmq_tests::wait::{WAIT_TIMEOUT, freeze};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::io::Write;
use std::ops::ControlFlow;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const TICK: Duration = Duration::from_millis(100);
const QUERY_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct ScenarioResult {
    pub(crate) violations: Vec<AppViolation>,
    pub(crate) excused: ExcuseCounts,
    /// Whether the machine stalled during the run.
    pub(crate) has_host_stalled: bool,
    pub(crate) journal: String,
}

struct AppScenario<'a> {
    plan: AppPlan,
    name: String,
    cluster: &'a ProxiedCluster,
    input: InputTopics,
    journal: AppJournal,
    /// The process of each instance.
    processes: Vec<InstanceProcess>,
    fault_until: Option<Instant>,
    queried_at: Instant,
}

struct InstanceProcess {
    child: Child,
    link: Arc<SimulatedNetworkLink>,
}

impl Drop for InstanceProcess {
    fn drop(&mut self) {
        // Both succeed for a process that has exited.
        let _ = self.child.kill().and_then(|()| self.child.wait());
        self.link.set_state(SimulatedLinkState::Down);
    }
}

pub(crate) fn run(shared: &ProxiedCluster, plan: AppPlan) -> ScenarioResult {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let name = format!("app-{}", RUNS.fetch_add(1, Ordering::Relaxed));
    let own = (plan.fault == InstanceFault::Restart).then(|| ProxiedCluster::start(plan.brokers));
    let cluster = own.as_ref().unwrap_or(shared);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("journal");
    let input = cluster.create_group_and_input_topics(&name, &plan);
    let output = cluster.create_output_topic(&name, &plan);
    let started = Instant::now();
    let mut scenario = AppScenario {
        plan,
        name,
        cluster,
        input,
        journal: AppJournal::create(&path),
        processes: Vec::new(),
        fault_until: None,
        queried_at: started,
    };
    if scenario.run_steps().is_continue() && plan.output == HandlerSendMode::Recall {
        // Too short a wait could only hide a violation.
        std::thread::sleep(DELIVERY_DELAY + Duration::from_secs(1));
    }
    scenario.end_fault();
    scenario.processes.clear();
    scenario.journal.record(FIRST_INSTANCE, AppEvent::Stored(cluster.stored_numbers(&output)));
    let stalls = scenario.journal.events().filter(|event| **event == AppEvent::Stalled).count();
    let (violations, excused) = scenario.check();
    ScenarioResult {
        violations,
        excused,
        has_host_stalled: stalls > usize::from(plan.fault == InstanceFault::Freeze)
            || shared.has_stalled_since(started),
        journal: std::fs::read_to_string(path).unwrap(),
    }
}

impl AppScenario<'_> {
    fn run_steps(&mut self) -> ControlFlow<()> {
        let plan = self.plan;
        self.start_instance(plan);
        self.wait_until("the first call", |it| {
            it.journal.events().any(|it| matches!(it, AppEvent::Began(_)))
        })?;
        self.begin_fault();
        self.advance_stage(FIRST_INSTANCE, InstanceStage::Working);
        if plan.joins {
            self.start_instance(plan.for_second_instance());
        }
        if plan.rollout != SubscriptionRollout::None {
            self.wait_until("the new version", |it| {
                it.journal.entries.contains(&(SECOND_INSTANCE, AppEvent::Subscribed))
            })?;
            self.cluster.send_remaining_input(&mut self.input);
        }
        if plan.rollout == SubscriptionRollout::ReplaceTag {
            // The topic may be paused. Too short a wait could only hide a violation.
            let until = Instant::now() + QUERY_INTERVAL;
            self.wait_until("the end of the rollout", |_| until <= Instant::now())?;
        } else {
            self.wait_until("progress", |it| {
                it.finished_messages() * 100 >= plan.messages * plan.ends_at_percent
            })?;
        }
        self.stop_instance(FIRST_INSTANCE, plan.ending)?;
        if !plan.joins && self.finished_messages() < plan.messages {
            self.start_instance(plan.for_second_instance());
        }
        if self.processes.len() > SECOND_INSTANCE {
            self.wait_until("the remaining messages", |it| {
                it.finished_messages() == plan.messages
            })?;
            self.stop_instance(SECOND_INSTANCE, ExitMode::Close)?;
        }
        ControlFlow::Continue(())
    }

    fn start_instance(&mut self, plan: AppPlan) {
        let link = match plan.network {
            NetworkProfile::Fast => SimulatedNetworkLink::new(Duration::ZERO, None),
            NetworkProfile::Slow => SimulatedNetworkLink::new(Duration::ZERO, Some(10_000_000)),
            NetworkProfile::Distant => SimulatedNetworkLink::new(Duration::from_millis(100), None),
        };
        let mut instance = AppInstance {
            plan,
            name: self.name.clone(),
            index: self.processes.len(),
            namesrv: String::new(),
            state: InstanceState::default(),
        };
        instance.namesrv = self.cluster.attach_link(&instance.client_name(), &link);
        let child = Command::new(std::env::current_exe().unwrap())
            .args([crate::TEST_NAME, "--exact", "--nocapture"])
            .env(instance::INSTANCE_ENV_VAR, serde_json::to_string(&instance).unwrap())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(self.journal.file.try_clone().unwrap())
            .spawn();
        self.processes.push(InstanceProcess { child: child.unwrap(), link });
    }

    fn advance_stage(&mut self, instance: usize, stage: InstanceStage) {
        // An instance that has exited early has said why in the journal.
        let _ = writeln!(self.processes[instance].child.stdin.as_ref().unwrap(), "{}", stage as u8);
    }

    fn stop_instance(&mut self, instance: usize, ending: ExitMode) -> ControlFlow<()> {
        if self.plan.fault == InstanceFault::Freeze {
            // What an instance does when it wakes up is the point of freezing it.
            self.wait_until("the end of the fault", |it| it.fault_until.is_none())?;
        }
        if ending == ExitMode::Kill {
            self.journal.record(instance, AppEvent::Killing);
            self.processes[instance].child.kill().unwrap();
        } else {
            self.advance_stage(instance, InstanceStage::Stopping);
        }
        self.wait_until("the exit", |it| {
            it.processes[instance].child.try_wait().unwrap().is_some()
        })?;
        let status = self.processes[instance].child.wait().unwrap();
        if ending != ExitMode::Kill && !status.success() {
            self.journal.record(instance, AppEvent::Panicked(status.to_string()));
        }
        self.journal.record(instance, AppEvent::Exited);
        self.end_fault();
        self.query_offsets();
        ControlFlow::Continue(())
    }

    fn begin_fault(&mut self) {
        let InstanceProcess { child, link } = &self.processes[FIRST_INSTANCE];
        match self.plan.fault {
            InstanceFault::None => return,
            InstanceFault::Partition => link.set_state(SimulatedLinkState::Partitioned),
            InstanceFault::Disconnect => link.set_state(SimulatedLinkState::Down),
            InstanceFault::Freeze => freeze(child),
            InstanceFault::Restart => self.cluster.kill_broker(),
        }
        self.journal.record(FIRST_INSTANCE, AppEvent::FaultBegan);
        self.fault_until = Some(Instant::now() + Duration::from_millis(self.plan.fault_ms));
    }

    fn end_fault(&mut self) {
        if self.fault_until.take().is_none() {
            return;
        }
        self.journal.record(FIRST_INSTANCE, AppEvent::FaultEnding);
        let InstanceProcess { child, link } = &self.processes[FIRST_INSTANCE];
        match self.plan.fault {
            InstanceFault::Freeze => kill_process(Pid::from_child(child), Signal::CONT).unwrap(),
            InstanceFault::Restart => self.cluster.restart_broker(),
            _ => link.set_state(SimulatedLinkState::Up),
        }
    }

    /// Keeps the scenario going until `condition` holds. Only a lack of progress times out.
    fn wait_until(&mut self, what: &str, condition: impl Fn(&mut Self) -> bool) -> ControlFlow<()> {
        let mut finished = self.finished_messages();
        let mut progress_at = Instant::now();
        while !condition(self) {
            std::thread::sleep(TICK);
            self.journal.read_new_entries();
            if self.fault_until.is_some_and(|until| until <= Instant::now()) {
                self.end_fault();
            }
            if self.queried_at.elapsed() < QUERY_INTERVAL {
                continue;
            }
            self.query_offsets();
            if self.fault_until.is_some() || self.finished_messages() > finished {
                finished = self.finished_messages();
                progress_at = Instant::now();
            } else if progress_at.elapsed() > self.longest_pause() {
                self.journal.record(FIRST_INSTANCE, AppEvent::GaveUp(what.to_owned()));
            }
            if !self.check().0.is_empty() {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }

    /// How long a run may make no progress. The default backoff before a third retry is a minute.
    fn longest_pause(&self) -> Duration {
        if self.plan.has_defaults { 2 * WAIT_TIMEOUT } else { WAIT_TIMEOUT }
    }

    fn query_offsets(&mut self) {
        let is_offline = self.plan.fault == InstanceFault::Restart && self.fault_until.is_some();
        if !is_offline && (self.plan.kind.is_push() || self.plan.kind.is_pull()) {
            self.journal.record(FIRST_INSTANCE, AppEvent::Querying);
            let offsets = self.cluster.committed_offsets(&self.name, &self.input.queues);
            self.journal.record(FIRST_INSTANCE, AppEvent::Offsets(offsets));
        }
        self.queried_at = Instant::now();
    }

    /// How many messages need no further call.
    fn finished_messages(&self) -> u64 {
        let numbers = self.journal.events().filter_map(|event| match event {
            AppEvent::Ended(numbers, HandlerOutcome::Processed) => Some(numbers),
            AppEvent::Ended(numbers, _) if self.plan.kind == AppKind::Sender => Some(numbers),
            _ => None,
        });
        numbers.flatten().collect::<BTreeSet<_>>().len() as u64
    }

    fn check(&self) -> (Vec<AppViolation>, ExcuseCounts) {
        oracle::check_journal(&self.plan, &self.input.positions, &self.journal.entries)
    }
}
