//! Runs one plan: starts its instances, injects its fault, ends them, and journals what the brokers
//! hold. It stops at the first violation, and no process outlives it.

mod canary;
mod deploy;

use crate::cluster::{CanaryClusters, INPUT_MARKER, InputTopics, ProxiedCluster};
use crate::deployment::Member;
use crate::instance::{AppInstance, DELIVERY_DELAY, InstanceStage, InstanceState};
use crate::journal::{AppEvent, AppJournal, FIRST_INSTANCE, HandlerOutcome, SECOND_INSTANCE};
use crate::oracle::{self, AppViolation};
use crate::plan::{
    AppKind, AppPlan, ExitMode, HandlerSendMode, InstanceFault, NetworkProfile, SubscriptionRollout,
};
use crate::programs::instance_command;
use ringmq_test_kit::link::{SimulatedLinkState, SimulatedNetworkLink};
use ringmq_test_kit::wait::{WAIT_TIMEOUT, freeze};
use ringmq_test_support::safety::ExcuseCounts;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

pub(crate) use canary::CANARY_COUNTS;

const TICK: Duration = Duration::from_millis(100);
const QUERY_INTERVAL: Duration = Duration::from_secs(2);
/// A query of the lag is no snapshot, and a new topic of dead letters has no route at once. So a
/// message counts as missing only if this many queries in a row have found no lag.
const QUERIES_UNTIL_DRAINED: u32 = 3;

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
    directory: &'a Path,
    input: InputTopics,
    journal: AppJournal,
    /// The process of each instance.
    processes: Vec<InstanceProcess>,
    fault_until: Option<Instant>,
    outage_until: Option<Instant>,
    queried_at: Instant,
    /// All messages are sent, and the running instances want all of them.
    is_draining: bool,
    /// How many queries in a row have found no lag.
    queries_without_lag: u32,
    lag: Option<u64>,
    dead_letters: Vec<u64>,
    canary: canary::CanaryRun,
}

struct InstanceProcess {
    child: Child,
    link: Arc<SimulatedNetworkLink>,
    /// Only the instances of a deployment have one.
    supervision: Option<deploy::Supervision>,
}

impl Drop for InstanceProcess {
    fn drop(&mut self) {
        // Both succeed for a process that has exited.
        let _ = self.child.kill().and_then(|()| self.child.wait());
        self.link.set_state(SimulatedLinkState::Down);
    }
}

pub(crate) fn run(
    shared: &ProxiedCluster,
    canary_clusters: &CanaryClusters,
    plan: AppPlan,
) -> ScenarioResult {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let name = format!("app-{}", RUNS.fetch_add(1, Ordering::Relaxed));
    let other = match plan.canary {
        Some(_) => Some(canary_clusters.with_fault(plan.fault)),
        None if plan.fault.hits_server() => {
            Some(Arc::new(ProxiedCluster::start(plan.brokers, plan.fault)))
        }
        None => None,
    };
    let cluster = other.as_deref().unwrap_or(shared);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("journal");
    let journal = AppJournal::create(&path);
    let create_input = || cluster.create_group_and_input_topics(&name, &plan);
    let input = cluster.neighbours().join(&name, &journal, create_input);
    cluster.create_output_topic(&name, &plan);
    let started = Instant::now();
    let mut scenario = AppScenario {
        plan,
        name,
        cluster,
        directory: directory.path(),
        input,
        journal,
        processes: Vec::new(),
        fault_until: None,
        outage_until: None,
        queried_at: started,
        is_draining: false,
        queries_without_lag: 0,
        lag: None,
        dead_letters: Vec::new(),
        canary: canary::CanaryRun::default(),
    };
    let ended = match (plan.canary, plan.deployment) {
        (Some(release), _) => scenario.run_canary_release(&release),
        (None, Some(deployment)) => scenario.run_deployment(&deployment),
        (None, None) => scenario.run_pair(),
    };
    if ended.is_continue() && plan.output == HandlerSendMode::Recall {
        // Too short a wait could only hide a violation.
        std::thread::sleep(DELIVERY_DELAY + Duration::from_secs(1));
    }
    scenario.end_fault();
    scenario.processes.clear();
    cluster.neighbours().leave(&scenario.name);
    let output = cluster.stored_output(&scenario.name, &plan);
    scenario.journal.record(FIRST_INSTANCE, AppEvent::Stored(output));
    let stalls = scenario.journal.events().filter(|event| **event == AppEvent::Stalled).count();
    let (violations, excused) = scenario.check();
    if let Some(kept) = std::env::var_os("RINGMQ_APP_JOURNALS") {
        std::fs::copy(&path, Path::new(&kept).join(&scenario.name)).unwrap();
    }
    ScenarioResult {
        violations,
        excused,
        has_host_stalled: stalls > usize::from(plan.fault == InstanceFault::Freeze)
            || shared.has_stalled_since(started),
        journal: std::fs::read_to_string(path).unwrap(),
    }
}

impl AppScenario<'_> {
    fn run_pair(&mut self) -> ControlFlow<()> {
        let plan = self.plan;
        let member = Member::plain(plan.kind);
        self.start_instance(plan, member);
        self.wait_until("the first calls", |it| {
            let calls = it.journal.events().filter(|it| matches!(it, AppEvent::Began(_)));
            calls.count() as u64 > plan.calls_before_fault
        })?;
        self.begin_fault();
        self.advance_stage(FIRST_INSTANCE, InstanceStage::Working);
        if plan.joins {
            self.start_instance(plan.for_second_instance(), member);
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
            self.start_instance(plan.for_second_instance(), member);
        }
        if self.processes.len() > SECOND_INSTANCE {
            self.is_draining = plan.kind != AppKind::Sender;
            self.wait_until("the remaining messages", |it| {
                it.finished_messages() == plan.messages
            })?;
            self.is_draining = false;
            self.stop_instance(SECOND_INSTANCE, ExitMode::Close)?;
        }
        ControlFlow::Continue(())
    }

    fn start_instance(&mut self, plan: AppPlan, member: Member) {
        let mut link = match plan.network {
            NetworkProfile::Fast => SimulatedNetworkLink::new(Duration::ZERO, None),
            NetworkProfile::Slow => SimulatedNetworkLink::new(Duration::ZERO, Some(10_000_000)),
            NetworkProfile::Distant => SimulatedNetworkLink::new(Duration::from_millis(100), None),
        };
        let mut instance = AppInstance {
            plan,
            name: self.name.clone(),
            index: self.processes.len(),
            member,
            address: String::new(),
            outage_file: self.outage_file(member.is_canary && self.is_canary_broken()),
            state: InstanceState::default(),
        };
        if member.kind.uses_gateway() {
            let (address, own_link) = self.cluster.gateway_for(member.kind);
            (instance.address, link) = (address, own_link.unwrap_or(link));
        } else {
            instance.address = self.cluster.attach_link(&instance.client_name(), &link);
        }
        self.journal.record(instance.index, AppEvent::Started(member));
        let child = instance_command(&instance, self.directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(self.journal.file.try_clone().unwrap())
            .spawn();
        self.processes.push(InstanceProcess { child: child.unwrap(), link, supervision: None });
    }

    /// The file that makes calls fail. A broken canary has one of its own.
    fn outage_file(&self, is_of_broken_canary: bool) -> PathBuf {
        self.directory.join(if is_of_broken_canary { "broken" } else { "outage" })
    }

    /// Whether other applications suffer its fault too. Their cluster then journals it.
    fn shares_fault(&self) -> bool {
        self.plan.canary.is_some() && self.plan.fault.hits_server()
    }

    fn advance_stage(&mut self, instance: usize, stage: InstanceStage) {
        // An instance that has exited early has said why in the journal.
        if let Some(mut stdin) = self.processes[instance].child.stdin.as_ref() {
            let _ = writeln!(stdin, "{}", stage as u8);
        }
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
        if self.plan.fault == InstanceFault::None {
            return;
        }
        // The rules of a pair rely on a fault from its entry on. The others excuse from there on.
        if self.shares_fault() {
            self.set_fault(true);
        } else if self.plan.deployment.is_some() {
            self.journal.record(FIRST_INSTANCE, AppEvent::FaultBegan);
            self.set_fault(true);
        } else {
            self.set_fault(true);
            self.journal.record(FIRST_INSTANCE, AppEvent::FaultBegan);
        }
        self.fault_until = Some(Instant::now() + Duration::from_millis(self.plan.fault_ms));
    }

    fn end_fault(&mut self) {
        if self.fault_until.take().is_none() {
            return;
        }
        if self.shares_fault() {
            self.set_fault(false);
            self.cluster.neighbours().end_fault();
        } else {
            self.journal.record(FIRST_INSTANCE, AppEvent::FaultEnding);
            self.set_fault(false);
        }
    }

    fn set_fault(&mut self, is_on: bool) {
        let links = self.processes.iter().map(|it| &it.link);
        let first = || &self.processes[FIRST_INSTANCE];
        match (self.plan.fault, is_on) {
            (InstanceFault::None, _) | (InstanceFault::NewBroker, false) => {}
            (InstanceFault::Partition, true) => {
                first().link.set_state(SimulatedLinkState::Partitioned)
            }
            (InstanceFault::Disconnect, true) => first().link.set_state(SimulatedLinkState::Down),
            (InstanceFault::Partition | InstanceFault::Disconnect, false) => {
                first().link.set_state(SimulatedLinkState::Up)
            }
            (InstanceFault::Freeze, true) => freeze(&first().child),
            (InstanceFault::Freeze, false) => {
                kill_process(Pid::from_child(&first().child), Signal::CONT).unwrap()
            }
            (InstanceFault::Restart | InstanceFault::Failover, true) => self.cluster.kill_broker(),
            (InstanceFault::SlaveOutage, true) => self.cluster.kill_slave(),
            (
                InstanceFault::Restart | InstanceFault::Failover | InstanceFault::SlaveOutage,
                false,
            )
            | (InstanceFault::NewBroker, true) => self.cluster.start_missing_brokers(),
            (InstanceFault::GatewayRestart, true) => self.cluster.kill_gateway(),
            (InstanceFault::GatewayRestart, false) => self.cluster.restart_gateway(),
            (InstanceFault::Handover, true) => _ = self.run_command("cluster failover a --yes"),
            (InstanceFault::Handover, false) => {}
            (InstanceFault::ClockJump, _) => {
                let jump = self.plan.canary.filter(|_| is_on).map(|it| it.clock_jump_s);
                self.cluster.set_clock_error(jump.unwrap_or(0))
            }
            (InstanceFault::LateConnection, _) => {
                links.for_each(|it| it.hold_open_connections(is_on))
            }
            (InstanceFault::LostResponse, _) => {
                // Every response has a zero byte.
                let marker = if self.plan.deployment.is_some() { INPUT_MARKER } else { "\0" };
                links.for_each(|it| it.cut_at_response(is_on.then_some(marker.as_bytes())))
            }
        }
        if self.plan.fault.needs_replica_set() && !is_on {
            self.cluster.wait_until_in_sync();
        }
    }

    /// Runs a command of `ringmq`, and returns its output if it has succeeded.
    fn run_command(&mut self, line: &str) -> Option<String> {
        let output = self.cluster.cli(line).output();
        self.journal.record(FIRST_INSTANCE, AppEvent::Command(format!("{line}: {output:?}")));
        (output.code == Some(0)).then_some(output.stdout)
    }

    /// Keeps the scenario going until `condition` holds. Only a lack of progress times out.
    fn wait_until(&mut self, what: &str, condition: impl Fn(&mut Self) -> bool) -> ControlFlow<()> {
        let mut progress = self.progress();
        let mut progress_at = Instant::now();
        while !condition(self) {
            std::thread::sleep(TICK);
            self.journal.read_new_entries();
            if self.fault_until.is_some_and(|until| until <= Instant::now()) {
                self.end_fault();
            }
            self.supervise();
            self.advance_canary_release();
            if self.queried_at.elapsed() < QUERY_INTERVAL {
                continue;
            }
            self.query_offsets();
            if self.fault_until.or(self.outage_until).is_some() || self.progress() > progress {
                progress = self.progress();
                progress_at = Instant::now();
            } else if progress_at.elapsed() > WAIT_TIMEOUT
                && progress_at.elapsed() > self.longest_pause()
            {
                self.give_up(what);
            }
            if !self.check().0.is_empty() {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }

    fn give_up(&mut self, what: &str) {
        let mut what = what.to_owned();
        if self.is_draining {
            let outstanding = self.outstanding_messages();
            what += &format!(": the lag is {:?}, and {outstanding:?} are left", self.lag);
        }
        self.journal.record(FIRST_INSTANCE, AppEvent::GaveUp(what));
    }

    fn outstanding_messages(&self) -> Vec<u64> {
        match self.plan.canary {
            Some(_) => oracle::canary_outcome(&self.plan, &self.journal.entries).outstanding,
            None => oracle::outstanding_messages(&self.plan, &self.journal.entries),
        }
    }

    /// How long a run may make no progress. The default backoff before a third retry is a minute,
    /// and so are the locks and the invisible time of RocketMQ's clients, and the wait of `canary stop`.
    fn longest_pause(&self) -> Duration {
        let is_slow = self.plan.has_defaults
            || self.plan.has_kind(AppKind::is_foreign)
            || self.plan.canary.is_some();
        if !is_slow {
            return WAIT_TIMEOUT;
        }
        // The backoff grows by a minute with each later failure, whichever instance has had it.
        let mut failures: BTreeMap<u64, u32> = BTreeMap::new();
        for event in self.journal.events() {
            if let AppEvent::Ended(numbers, HandlerOutcome::Failed) = event {
                numbers.iter().for_each(|it| *failures.entry(*it).or_default() += 1);
            }
        }
        let most = failures.into_values().max().unwrap_or(0);
        2 * WAIT_TIMEOUT + Duration::from_secs(60) * most.saturating_sub(2)
    }

    fn query_offsets(&mut self) {
        let is_offline = self.plan.fault.hits_server() && self.fault_until.is_some();
        let commits =
            self.plan.canary.is_none() && self.plan.has_kind(|it| it.is_push() || it.is_pull());
        if !is_offline && (commits || self.is_draining) {
            self.journal.record(FIRST_INSTANCE, AppEvent::Querying);
            let progress = self.cluster.progress(&self.name, &self.input.queues);
            self.lag = progress.lag;
            if commits {
                self.journal.record(FIRST_INSTANCE, AppEvent::Offsets(progress.offsets));
            }
            if self.is_draining {
                self.check_drained();
            }
        }
        self.queried_at = Instant::now();
    }

    fn check_drained(&mut self) {
        self.dead_letters = self.cluster.dead_letters(&self.name);
        self.journal.record(FIRST_INSTANCE, AppEvent::DeadLetters(self.dead_letters.clone()));
        if self.plan.canary.is_some() {
            self.query_canary_dead_letters();
        }
        self.queries_without_lag =
            if self.lag == Some(0) { self.queries_without_lag + 1 } else { 0 };
        let is_complete = || self.outstanding_messages().is_empty();
        if self.queries_without_lag >= QUERIES_UNTIL_DRAINED || self.lag == Some(0) && is_complete()
        {
            self.journal.record(FIRST_INSTANCE, AppEvent::Drained);
            self.is_draining = false;
        }
    }

    /// A number that rises while the application gets on. In a deployment, failed calls and commands count too.
    fn progress(&self) -> u64 {
        if self.plan.deployment.is_none() {
            return self.finished_messages();
        }
        self.journal
            .events()
            .filter(|it| matches!(it, AppEvent::Began(_) | AppEvent::CanaryBegan(_)))
            .count() as u64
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
