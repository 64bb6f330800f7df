//! Runs one plan: starts its instances, injects its fault, ends them, and journals what the brokers
//! hold. It stops at the first violation, and no process outlives it.

use crate::cluster::{Cluster, Input};
use crate::instance::{self, DELAY, Instance, Stage, State};
use crate::journal::{Event, FIRST, Journal, Outcome, SECOND};
use crate::oracle::{self, Violation};
use crate::plan::{Ending, Fault, Kind, Network, Output, Plan, Rollout};
use ringmq_tests::proxy::{Link, LinkState};
use ringmq_tests::wait::{PATIENCE, freeze};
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

pub(crate) struct Verdict {
    pub(crate) violations: Vec<Violation>,
    /// Whether the machine stalled during the run.
    pub(crate) has_stalled: bool,
    pub(crate) journal: String,
}

struct Scenario<'a> {
    plan: Plan,
    name: String,
    cluster: &'a Cluster,
    input: Input,
    journal: Journal,
    /// By instance.
    processes: Vec<Process>,
    fault_until: Option<Instant>,
    queried_at: Instant,
}

struct Process {
    child: Child,
    link: Arc<Link>,
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both succeed for a process that has exited.
        let _ = self.child.kill().and_then(|()| self.child.wait());
        self.link.set(LinkState::Down);
    }
}

pub(crate) fn run(shared: &Cluster, plan: Plan) -> Verdict {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let name = format!("app-{}", RUNS.fetch_add(1, Ordering::Relaxed));
    let own = (plan.fault == Fault::Restart).then(|| Cluster::start(plan.brokers));
    let cluster = own.as_ref().unwrap_or(shared);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("journal");
    let input = cluster.create_input(&name, &plan);
    let output = cluster.create_output(&name, &plan);
    let begun = Instant::now();
    let mut scenario = Scenario {
        plan,
        name,
        cluster,
        input,
        journal: Journal::create(&path),
        processes: Vec::new(),
        fault_until: None,
        queried_at: begun,
    };
    if scenario.play().is_continue() && plan.output == Output::Recall {
        // Too short a wait could only hide a violation.
        std::thread::sleep(DELAY + Duration::from_secs(1));
    }
    scenario.end_fault();
    scenario.processes.clear();
    scenario.journal.note(FIRST, Event::Stored(cluster.stored(&output)));
    let stalls = scenario.journal.events().filter(|event| **event == Event::Stalled).count();
    Verdict {
        violations: scenario.violations(),
        has_stalled: stalls > usize::from(plan.fault == Fault::Freeze)
            || shared.has_stalled_since(begun),
        journal: std::fs::read_to_string(path).unwrap(),
    }
}

impl Scenario<'_> {
    fn play(&mut self) -> ControlFlow<()> {
        let plan = self.plan;
        self.start(plan);
        self.wait("the first call", |it| {
            it.journal.events().any(|it| matches!(it, Event::Began(_)))
        })?;
        self.begin_fault();
        self.advance(FIRST, Stage::Working);
        if plan.joins {
            self.start(plan.of_second_instance());
        }
        if plan.rollout != Rollout::None {
            self.wait("the new version", |it| {
                it.journal.entries.contains(&(SECOND, Event::Subscribed))
            })?;
            self.cluster.send_rest(&mut self.input);
        }
        if plan.rollout == Rollout::ReplaceTag {
            // The topic may be paused. Too short a wait could only hide a violation.
            let until = Instant::now() + QUERY_INTERVAL;
            self.wait("the end of the rollout", |_| until <= Instant::now())?;
        } else {
            self.wait("progress", |it| {
                it.finished() * 100 >= plan.messages * plan.ends_at_percent
            })?;
        }
        self.stop(FIRST, plan.ending)?;
        if !plan.joins && self.finished() < plan.messages {
            self.start(plan.of_second_instance());
        }
        if self.processes.len() > SECOND {
            self.wait("the remaining messages", |it| it.finished() == plan.messages)?;
            self.stop(SECOND, Ending::Close)?;
        }
        ControlFlow::Continue(())
    }

    fn start(&mut self, plan: Plan) {
        let link = match plan.network {
            Network::Fast => Link::new(Duration::ZERO, None),
            Network::Slow => Link::new(Duration::ZERO, Some(10_000_000)),
            Network::Distant => Link::new(Duration::from_millis(100), None),
        };
        let mut instance = Instance {
            plan,
            name: self.name.clone(),
            index: self.processes.len(),
            namesrv: String::new(),
            state: State::default(),
        };
        instance.namesrv = self.cluster.attach(&instance.client_name(), &link);
        let child = Command::new(std::env::current_exe().unwrap())
            .args([crate::TEST, "--exact", "--nocapture"])
            .env(instance::VARIABLE, serde_json::to_string(&instance).unwrap())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(self.journal.file.try_clone().unwrap())
            .spawn();
        self.processes.push(Process { child: child.unwrap(), link });
    }

    fn advance(&mut self, instance: usize, stage: Stage) {
        // An instance that has exited early has said why in the journal.
        let _ = writeln!(self.processes[instance].child.stdin.as_ref().unwrap(), "{}", stage as u8);
    }

    fn stop(&mut self, instance: usize, ending: Ending) -> ControlFlow<()> {
        if self.plan.fault == Fault::Freeze {
            // What an instance does when it wakes up is the point of freezing it.
            self.wait("the end of the fault", |it| it.fault_until.is_none())?;
        }
        if ending == Ending::Kill {
            self.journal.note(instance, Event::Killing);
            self.processes[instance].child.kill().unwrap();
        } else {
            self.advance(instance, Stage::Stopping);
        }
        self.wait("the exit", |it| it.processes[instance].child.try_wait().unwrap().is_some())?;
        let status = self.processes[instance].child.wait().unwrap();
        if ending != Ending::Kill && !status.success() {
            self.journal.note(instance, Event::Panicked(status.to_string()));
        }
        self.journal.note(instance, Event::Exited);
        self.end_fault();
        self.query_offsets();
        ControlFlow::Continue(())
    }

    fn begin_fault(&mut self) {
        let Process { child, link } = &self.processes[FIRST];
        match self.plan.fault {
            Fault::None => return,
            Fault::Partition => link.set(LinkState::Partitioned),
            Fault::Disconnect => link.set(LinkState::Down),
            Fault::Freeze => freeze(child),
            Fault::Restart => self.cluster.kill_broker(),
        }
        self.journal.note(FIRST, Event::FaultBegan);
        self.fault_until = Some(Instant::now() + Duration::from_millis(self.plan.fault_ms));
    }

    fn end_fault(&mut self) {
        if self.fault_until.take().is_none() {
            return;
        }
        self.journal.note(FIRST, Event::FaultEnding);
        let Process { child, link } = &self.processes[FIRST];
        match self.plan.fault {
            Fault::Freeze => kill_process(Pid::from_child(child), Signal::CONT).unwrap(),
            Fault::Restart => self.cluster.restart_broker(),
            _ => link.set(LinkState::Up),
        }
    }

    /// Keeps the scenario going until `condition` holds. Only a standstill is too slow.
    fn wait(&mut self, what: &str, condition: impl Fn(&mut Self) -> bool) -> ControlFlow<()> {
        let mut finished = self.finished();
        let mut progress_at = Instant::now();
        while !condition(self) {
            std::thread::sleep(TICK);
            self.journal.refresh();
            if self.fault_until.is_some_and(|until| until <= Instant::now()) {
                self.end_fault();
            }
            if self.queried_at.elapsed() < QUERY_INTERVAL {
                continue;
            }
            self.query_offsets();
            if self.fault_until.is_some() || self.finished() > finished {
                finished = self.finished();
                progress_at = Instant::now();
            } else if progress_at.elapsed() > PATIENCE {
                self.journal.note(FIRST, Event::GaveUp(what.to_owned()));
            }
            if !self.violations().is_empty() {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }

    fn query_offsets(&mut self) {
        let is_offline = self.plan.fault == Fault::Restart && self.fault_until.is_some();
        if !is_offline && (self.plan.kind.is_push() || self.plan.kind.is_pull()) {
            self.journal.note(FIRST, Event::Querying);
            let offsets = self.cluster.offsets(&self.name, &self.input.queues);
            self.journal.note(FIRST, Event::Offsets(offsets));
        }
        self.queried_at = Instant::now();
    }

    /// How many messages need no further call.
    fn finished(&self) -> u64 {
        let numbers = self.journal.events().filter_map(|event| match event {
            Event::Ended(numbers, Outcome::Processed) => Some(numbers),
            Event::Ended(numbers, _) if self.plan.kind == Kind::Sender => Some(numbers),
            _ => None,
        });
        numbers.flatten().collect::<BTreeSet<_>>().len() as u64
    }

    fn violations(&self) -> Vec<Violation> {
        oracle::judge(&self.plan, &self.input.positions, &self.journal.entries)
    }
}
