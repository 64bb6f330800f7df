//! The clusters of canary releases, and what the releases do to them.
//!
//! A release mostly waits for its commands, so all releases with the same fault of a server share
//! a cluster, and each suffers the faults of the others too.

use super::{BROKERS, INPUT_MARKER, InputTopics, ProxiedCluster, STALL_THRESHOLD};
use crate::canary::CanaryMessage;
use crate::instance::numbered_message;
use crate::journal::{AppEvent, AppJournal, FIRST_INSTANCE, describe_error};
use crate::plan::InstanceFault;
use ringmq_test_kit::link::SimulatedNetworkLink;
use ringmq_test_kit::{Cluster, run_checked};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

/// The time between two faults of a cluster. A `start` and a `stop` fit into it.
const CALM_TIME: Duration = Duration::from_secs(20);
/// Spreads the requests of a command over time, so that an interruption falls between any two.
const COMMAND_ROUND_TRIP: Duration = Duration::from_millis(30);
const COMMAND_CLIENT: &str = concat!("ringmq-cli/", env!("CARGO_PKG_VERSION"));
const CLOCK_ERROR_FILE: &str = "clock-error";
/// A preloaded library that adds the seconds in a file to the wall clock of a running process.
const CLOCK_SOURCE: &str = r#"
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
static volatile long long *error;
__attribute__((constructor)) static void map(void) {
    error = mmap(0, 8, PROT_READ, MAP_SHARED, open(getenv("CLOCK_ERROR_FILE"), O_RDONLY), 0);
}
int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (clock == CLOCK_REALTIME && error) now->tv_sec += *error;
    return result;
}
"#;

/// A cluster for each fault of a server, and one without. Each starts when it is first needed.
#[derive(Default)]
pub(crate) struct CanaryClusters(Mutex<Vec<(InstanceFault, Arc<ProxiedCluster>)>>);

/// The applications that a fault of a cluster's server hits.
#[derive(Default)]
pub(crate) struct Neighbours {
    state: Mutex<NeighbourState>,
    fault_ended: Condvar,
}

#[derive(Default)]
struct NeighbourState {
    /// `None`: the application is creating its topics, which no fault may disturb.
    journals: BTreeMap<String, Option<File>>,
    is_in_fault: bool,
    calm_since: Option<Instant>,
}

impl CanaryClusters {
    pub(crate) fn with_fault(&self, fault: InstanceFault) -> Arc<ProxiedCluster> {
        let fault = if fault.hits_server() { fault } else { InstanceFault::None };
        let mut clusters = self.0.lock().unwrap();
        if let Some((_, cluster)) = clusters.iter().find(|(it, _)| *it == fault) {
            return Arc::clone(cluster);
        }
        let cluster = Arc::new(ProxiedCluster::start(BROKERS.len(), fault));
        cluster.attach_link(COMMAND_CLIENT, &SimulatedNetworkLink::new(COMMAND_ROUND_TRIP, None));
        clusters.push((fault, Arc::clone(&cluster)));
        cluster
    }
}

impl Neighbours {
    /// Runs `prepare` between two faults. From then on, the journal gets each fault.
    pub(crate) fn join<T>(
        &self,
        name: &str,
        journal: &AppJournal,
        prepare: impl FnOnce() -> T,
    ) -> T {
        let state = self.fault_ended.wait_while(self.state.lock().unwrap(), |it| it.is_in_fault);
        state.unwrap().journals.insert(name.to_owned(), None);
        let prepared = prepare();
        let file = journal.file.try_clone().unwrap();
        self.state.lock().unwrap().journals.insert(name.to_owned(), Some(file));
        prepared
    }

    pub(crate) fn leave(&self, name: &str) {
        self.state.lock().unwrap().journals.remove(name);
    }

    /// Returns whether the caller may inject a fault now. It must then [end](Self::end_fault) it.
    pub(crate) fn claim_fault(&self) -> bool {
        let mut state = self.state.lock().unwrap();
        let is_calm = !state.is_in_fault
            && state.calm_since.is_none_or(|it| it.elapsed() > CALM_TIME)
            && state.journals.values().all(Option::is_some);
        if is_calm {
            state.is_in_fault = true;
            state.record(&AppEvent::FaultBegan);
        }
        is_calm
    }

    pub(crate) fn end_fault(&self) {
        let mut state = self.state.lock().unwrap();
        (state.is_in_fault, state.calm_since) = (false, Some(Instant::now()));
        state.record(&AppEvent::FaultEnding);
        self.fault_ended.notify_all();
    }
}

impl NeighbourState {
    fn record(&self, event: &AppEvent) {
        self.journals.values().flatten().for_each(|it| event.append(FIRST_INSTANCE, it));
    }
}

/// From its next start on, the first broker has a clock that [jumps](ProxiedCluster::set_clock_error).
pub(super) fn install_clock(servers: &Cluster) {
    let [source, library, error] =
        ["clock.c", "clock.so", CLOCK_ERROR_FILE].map(|it| servers.directory().join(it));
    std::fs::write(&source, CLOCK_SOURCE).unwrap();
    std::fs::write(&error, 0i64.to_ne_bytes()).unwrap();
    run_checked(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]));
    servers.first_broker().set_env("LD_PRELOAD", library);
    servers.first_broker().set_env("CLOCK_ERROR_FILE", error);
}

impl ProxiedCluster {
    pub(crate) fn neighbours(&self) -> &Neighbours {
        &self.neighbours
    }

    /// Sets the first broker's wall clock this far ahead.
    pub(crate) fn set_clock_error(&self, seconds: i64) {
        let file =
            File::options().write(true).open(self.servers.directory().join(CLOCK_ERROR_FILE));
        file.unwrap().write_all_at(&seconds.to_ne_bytes(), 0).unwrap();
    }

    /// Sends a message beside the test, and journals the result.
    pub(crate) fn spawn_send(
        &self,
        input: &InputTopics,
        number: u64,
        content: CanaryMessage,
        journal: &AppJournal,
    ) {
        let is_wanted =
            |it: &&ringmq::Queue| (it.topic != input.queues[0].topic) == content.is_in_second_topic;
        let queue = input.queues.iter().filter(is_wanted).cycle().nth(number as usize).unwrap();
        let mut message = numbered_message(&queue.topic, number, 8, None)
            .tag(if content.is_tagged_new { "new" } else { "both" })
            .property("origin", INPUT_MARKER)
            .keys(content.key.map(|it| format!("{}-{it}", input.queues[0].topic)))
            .queue(queue.clone());
        if let Some(lane) = content.lane {
            message = message.property("lane", lane);
        }
        if let Some(delay) = content.delay {
            message = message.deliver_after(delay);
        }
        let (producer, file) = (self.producer.clone(), journal.file.try_clone().unwrap());
        self.servers.runtime().spawn(async move {
            let began = Instant::now();
            let event = match producer.send(message).await {
                Ok(_) => AppEvent::Sent(number),
                Err(error) => AppEvent::send_failed(number, &error),
            };
            // The probe does not see this cluster, whose brokers can be overloaded on their own.
            if began.elapsed() > STALL_THRESHOLD {
                AppEvent::Stalled.append(FIRST_INSTANCE, &file);
            }
            event.append(FIRST_INSTANCE, file);
        });
    }

    /// Begins to move a queue to the first broker, which has at least as many replicas as the other.
    pub(crate) fn spawn_move(&self, input: &InputTopics, journal: &AppJournal) {
        let queue = input.queues.iter().find(|it| &*it.broker != BROKERS[0]).unwrap().clone();
        let (admin, file) = (self.admin(), journal.file.try_clone().unwrap());
        self.servers.runtime().spawn(async move {
            let begun = match admin.plan_moves(&[queue], BROKERS[0]).await {
                Ok(plan) => admin.begin_moves(&plan).await,
                Err(error) => Err(error),
            };
            AppEvent::Moving(begun.map_err(|it| describe_error(&it))).append(FIRST_INSTANCE, file);
        });
    }
}
