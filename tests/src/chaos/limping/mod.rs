//! Seeded histories in which one part limps for a while: a disk, a link or a clock.
//!
//! A history has the chaos traffic, a backlog that is only on disk, and one fault. The rules:
//! - while the fault lasts, `ringmq doctor` names it;
//! - the controller replaces a killed replica in spite of it, and a consumer gets its backlog from
//!   a slow disk;
//! - when it ends, everything that was acknowledged is delivered, and nothing was early.
//!
//! Each rule waits for [`WAIT_TIMEOUT`] or longer, so a busy machine breaks none. Half of the seeds
//! have brokers with the default settings. The consumer groups always have a short invisible time.

mod host;
pub mod plan;
mod switches;

use super::oracle::{ChaosFindings, PerTrafficKind};
use super::{BROKER_FLAGS, ChaosTraffic, TUNED_BROKER_FLAGS, panic_text, verify_traffic};
use crate::elected::replica;
use crate::random::SeededRng;
use crate::{FIRST_SET, elected_set};
use host::LimpingHost;
use plan::{LimpingFault, LimpingPlan, ReplicaRole};
use ringmq::{Message, MessageType, Resolution, TopicSpec};
use ringmq_test_kit::numbered::NumberedMessages;
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, kill_together, until_ok};
use ringmq_test_support::extent::scaled;
use ringmq_test_support::settings::SeedSettings;
use serde_json::Value;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::sleep;
use std::time::{Duration, Instant};
use switches::{DELAY_UNIT_MS, FaultSwitch};
use tokio::task::JoinSet;

const BACKLOG_TOPIC: &str = "backlog";
const BACKLOG_MESSAGES: u64 = 100;
/// The topic and the producer group of the open transactions.
const ABANDONED: &str = "abandoned";
const TRANSACTIONS_IN_FLIGHT: u64 = 200;
const BEGIN_BACKOFF: Duration = Duration::from_millis(200);
/// The delay of the backlog's delayed messages.
const BACKLOG_DELAY: Duration = Duration::from_secs(4);
const FILLER_TOPIC: &str = "filler";
/// Twice the tail caches of a replica's two shards.
const FILLER_MESSAGES: usize = 64;
const FILLER_MESSAGE_BYTES: usize = 64 << 10;
const SMALL_TAIL_CACHE: &str = "--tail-cache-bytes=1 MiB";
const DOCTOR_INTERVAL: Duration = Duration::from_secs(1);

/// A cluster under traffic, with what the fault needs and endangers.
struct LimpingHistory {
    plan: LimpingPlan,
    cluster: Cluster,
    /// Of the name servers or of the replicas, if the fault is on their hosts.
    hosts: Vec<LimpingHost>,
    traffic: ChaosTraffic,
    backlog: NumberedMessages,
    delayed: PerTrafficKind<BTreeSet<u64>>,
    /// No message of `delayed` is due before this.
    delayed_until: Instant,
}

/// Runs the history of a seed. The error has all rules that were broken.
pub fn run(seed: u64) -> Result<ChaosFindings, String> {
    let plan = LimpingPlan::generate(seed);
    let history = catch(|| LimpingHistory::start(plan, SeedSettings::of(seed)))?;
    // A rule that fails during the fault must not hide a loss.
    let mut failures = catch(|| history.limp()).unwrap_or_else(|failure| vec![failure]);
    let findings = catch(|| history.heal_and_verify()).map_err(|it| failures.push(it));
    // Dropping a server that has panicked fails the test.
    failures.extend(catch(|| drop(history)).err());
    findings.ok().filter(|_| failures.is_empty()).ok_or_else(|| failures.join("; "))
}

fn catch<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| panic_text(&*panic))
}

/// The servers of a plan, which have yet to start, and the hosts that can limp.
fn build_cluster(plan: LimpingPlan, settings: SeedSettings) -> (Cluster, Vec<LimpingHost>) {
    let fault = plan.fault;
    let mut builder = match plan.is_replicated {
        true if fault.affects_reads() => elected_set().broker_flags(&[SMALL_TAIL_CACHE]),
        true => elected_set(),
        false => Cluster::single().broker_flags(&["--busy-poll-us=0", "--ready-memory-bytes=0"]),
    };
    builder = builder.broker_flags(BROKER_FLAGS);
    builder = builder.broker_flags(if settings.is_default() { &[] } else { TUNED_BROKER_FLAGS });
    let abandoned = TopicSpec::new(ABANDONED).queues(2).message_type(MessageType::Transaction);
    builder = builder.topic(BACKLOG_TOPIC, 2).topic_with(abandoned).topic(FILLER_TOPIC, 2);
    builder = match fault {
        LimpingFault::UnreachableNameServer { .. } => builder.name_server_proxies(),
        LimpingFault::UnreachableReplica(_) => builder.proxies(),
        LimpingFault::SlowSyncs { .. } | LimpingFault::WrongClock { .. } => builder,
        // The faults of a disk do not reach io_uring.
        _ => builder.broker_flags(&["--runtime=portable"]),
    };
    let cluster = builder.build();
    if settings.is_default() {
        replica(&cluster, 0).remove_flag("--role");
    }
    let servers: &[TestServer] = match fault {
        LimpingFault::UnreachableNameServer { .. } | LimpingFault::UnreachableReplica(_) => &[],
        LimpingFault::SlowSyncs { .. } => cluster.name_servers(),
        _ => cluster.replicas(FIRST_SET),
    };
    let hosts = servers.iter().map(LimpingHost::attach).collect();
    (cluster, hosts)
}

/// Begins transactions with a producer that then goes away.
fn abandon_transactions(cluster: &Cluster, count: u64) {
    cluster.with_client(async |client| {
        let builder = || client.producer(ABANDONED).timeout(WAIT_TIMEOUT);
        let build =
            async || builder().transactional(|_| async { Resolution::Unknown }).build().await;
        let producer = until_ok("the producer starts", build).await;
        let mut senders = JoinSet::new();
        for _ in 0..TRANSACTIONS_IN_FLIGHT {
            let producer = producer.clone();
            senders.spawn(async move {
                for _ in 0..count / TRANSACTIONS_IN_FLIGHT {
                    // A busy machine can cause a failover.
                    let started = Instant::now();
                    while let Err(error) = producer.begin(Message::new(ABANDONED, "open")).await {
                        assert!(started.elapsed() < WAIT_TIMEOUT, "no transaction begins: {error}");
                        tokio::time::sleep(BEGIN_BACKOFF).await;
                    }
                }
            });
        }
        senders.join_all().await;
        drop(producer.close(WAIT_TIMEOUT).await);
    });
}

/// Pushes earlier messages out of the replicas' memory.
fn send_filler(cluster: &Cluster) {
    // Random bytes stay as large when they are compressed.
    let mut body = vec![0; FILLER_MESSAGE_BYTES];
    SeededRng::new(0).fill(&mut body);
    cluster.with_client(async |client| {
        let build = async || client.producer(FILLER_TOPIC).build().await;
        let producer = until_ok("the producer starts", build).await;
        for _ in 0..FILLER_MESSAGES {
            let send = async || producer.send(Message::new(FILLER_TOPIC, body.clone())).await;
            let _ = until_ok("the filler is sent", send).await;
        }
    });
}

impl LimpingHistory {
    fn start(plan: LimpingPlan, settings: SeedSettings) -> LimpingHistory {
        let (cluster, hosts) = build_cluster(plan, settings);
        cluster.start_all();
        let backlog = cluster.send_numbered(BACKLOG_TOPIC, BACKLOG_MESSAGES);
        if plan.open_transactions > 0 {
            abandon_transactions(&cluster, scaled(plan.open_transactions));
        }
        let traffic = ChaosTraffic::start(&cluster);
        traffic.wait_for_more_acks(&cluster);
        let delayed_until = Instant::now() + BACKLOG_DELAY;
        let delayed = traffic.send_delayed(&cluster, plan.delayed_messages, BACKLOG_DELAY);
        if !plan.is_replicated {
            cluster.first_broker().stop_and_restart();
        } else if plan.fault.affects_reads() {
            send_filler(&cluster);
        }
        LimpingHistory { plan, cluster, hosts, traffic, backlog, delayed, delayed_until }
    }

    /// Waits until all replicas are in sync, and returns the number of the master.
    fn wait_until_healed(&self) -> usize {
        if self.plan.is_replicated { self.cluster.wait_until_healed(FIRST_SET) } else { 0 }
    }

    /// Begins the fault, and returns the rules that are broken while it lasts.
    fn limp(&self) -> Vec<String> {
        let (cluster, fault) = (&self.cluster, self.plan.fault);
        let master = self.wait_until_healed();
        let killed = self.begin_fault(master);
        let began_in_time = Instant::now() < self.delayed_until;
        kill_together(killed.iter().copied());
        sleep(fault.duration_min());
        let mut failures = Vec::new();
        if !killed.is_empty() {
            let resumed = catch(|| self.traffic.wait_for_more_acks(cluster));
            failures.extend(resumed.err().map(|it| format!("sends do not resume: {it}")));
            killed.iter().for_each(|server| server.spawn());
        }
        if fault == LimpingFault::SlowReads {
            let read = catch(|| cluster.assert_stored(&self.backlog));
            failures.extend(read.err().map(|it| format!("a consumer starves: {it}")));
        }
        // A broker knows of failing reads only while it needs them, which a busy machine can prevent.
        let is_unnoticeable = || {
            fault.affects_reads()
                && (!began_in_time
                    || self.traffic.has_delivered(&self.delayed)
                    || self.plan.is_replicated && cluster.elected_master(FIRST_SET) != Ok(master))
        };
        let named = catch(|| self.wait_for_finding(is_unnoticeable));
        failures.extend(named.err());
        failures
    }

    /// Returns the servers that are to be killed.
    fn begin_fault(&self, master: usize) -> Vec<&TestServer> {
        let cluster = &self.cluster;
        let number =
            |role: ReplicaRole| if role == ReplicaRole::Master { master } else { (master + 1) % 3 };
        let units = |ms: u64| (ms / DELAY_UNIT_MS) as u8;
        match self.plan.fault {
            LimpingFault::ReadsFail => self.hosts[master].set(FaultSwitch::ReadsFail, 1),
            LimpingFault::ReadsHang { .. } => self.hosts[master].set(FaultSwitch::ReadsHang, 1),
            LimpingFault::SlowReads => self.hosts[master].set(FaultSwitch::ReadDelay, units(10)),
            LimpingFault::SlowWrites(role) => {
                self.hosts[number(role)].set(FaultSwitch::WriteDelay, units(300));
            }
            LimpingFault::WrongClock { of, hours } => {
                self.hosts[number(of)].set(FaultSwitch::ClockHours, hours.cast_unsigned());
            }
            LimpingFault::UnreachableReplica(role) => {
                replica(cluster, number(role)).proxy().stall()
            }
            LimpingFault::SlowSyncs { ms } => {
                let leader = &cluster.name_servers()[self.controller_leader()];
                self.hosts.iter().for_each(|host| host.set(FaultSwitch::WriteDelay, units(ms)));
                return vec![leader, replica(cluster, master)];
            }
            LimpingFault::UnreachableNameServer { is_leader, killed } => {
                let at = (self.controller_leader() + usize::from(!is_leader)) % 3;
                cluster.name_servers()[at].proxy().stall();
                return vec![replica(cluster, number(killed))];
            }
        }
        Vec::new()
    }

    /// The index of the name server that leads the controller.
    fn controller_leader(&self) -> usize {
        let cluster = &self.cluster;
        cluster.supervise_until("the controller has a leader", || {
            let status = cluster.with_client(async |client| client.admin().controller().await);
            let leader = status.map_err(|error| error.to_string())?.leader;
            leader.map(|number| number as usize - 1).ok_or_else(String::new)
        })
    }

    /// Waits until `ringmq doctor` names the fault.
    fn wait_for_finding(&self, is_unnoticeable: impl Fn() -> bool) {
        let (cluster, expected) = (&self.cluster, self.plan.fault.findings());
        if expected.is_empty() {
            return;
        }
        let is_expected = |finding: &Value| {
            let found = finding["found"].as_str().unwrap_or_default();
            expected.iter().any(|(kind, text)| finding["kind"] == *kind && found.contains(text))
        };
        cluster.supervise_until(&format!("doctor names one of {expected:?}"), || {
            let output = cluster.cli("doctor -o json").output();
            let document: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
            let findings = || document["doctor"]["findings"].as_array().into_iter().flatten();
            if findings().any(is_expected) || is_unnoticeable() {
                return Ok(());
            }
            if matches!(self.plan.fault, LimpingFault::SlowSyncs { .. }) {
                // An idle controller syncs nothing. If this is rejected, the next attempt repeats it.
                drop(cluster.block_on(cluster.client().admin().fail_over(FIRST_SET, None, false)));
            }
            sleep(DOCTOR_INTERVAL);
            let found = findings().map(|it| format!("{}: {}", it["kind"], it["found"]));
            Err(format!("{} {}", Vec::from_iter(found).join(", "), output.stderr))
        });
    }

    /// Ends the fault, and checks all messages.
    fn heal_and_verify(&self) -> ChaosFindings {
        let cluster = &self.cluster;
        self.hosts.iter().for_each(LimpingHost::heal);
        match self.plan.fault {
            LimpingFault::UnreachableNameServer { .. } => {
                cluster.name_servers().iter().for_each(|it| it.proxy().heal());
            }
            LimpingFault::UnreachableReplica(_) => {
                cluster.brokers().for_each(|it| it.proxy().heal())
            }
            _ => {}
        }
        self.wait_until_healed();
        self.traffic.wait_for_more_acks(cluster);
        // A check-back that meets the fault comes again after half a minute by default.
        let findings = verify_traffic(cluster, &self.traffic, true, 2 * WAIT_TIMEOUT);
        assert!(findings.is_clean(), "{}", findings.describe());
        cluster.assert_stored(&self.backlog);
        findings
    }
}
