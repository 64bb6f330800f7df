//! Three name servers with a controller, and a replica set of three brokers whose master is lost
//! repeatedly, in ways that the caller chooses.
#![allow(clippy::missing_panics_doc)] // Test support reports failures by panicking.

use crate::certificates::TestCertificates;
use crate::runtime::TestRuntime;
pub use crate::server::free_address;
use crate::server::{BrokerOptions, ServerProcess, WAIT_TIMEOUT, binary};
use crate::test_cluster::read_topic;
use crate::wait::eventually_ok;
use ringmq::{BrokerSetStatus, Client, Message, Producer, TopicSpec};
use ringmq_test_kit::numbered::check_none_lost;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const REPLICA_SET: &str = "broker-a";
const TOPIC: &str = "orders";

/// Authentication and TLS settings of servers and clients. Both are off by default.
#[derive(Debug, Clone, Default)]
struct SecuritySetup {
    flags: Vec<String>,
    /// File with the administrator's password.
    password_file: Option<PathBuf>,
    certificates: Option<TestCertificates>,
}

const ADMINISTRATOR: &str = "root";
const PASSWORD: &str = "correct horse";

impl SecuritySetup {
    /// Access control with a cluster key, and optionally TLS.
    fn new(directory: &Path, hosts: &ClusterHosts, has_tls: bool) -> SecuritySetup {
        let key = directory.join("cluster.key");
        let generated =
            Command::new(binary("ringmq")).args(["generate", "cluster-key"]).arg(&key).status();
        assert!(generated.expect("the command runs").success());
        let password_file = directory.join("password");
        std::fs::write(&password_file, PASSWORD).expect("there is room");
        let mut flags =
            vec!["--access=on".to_owned(), format!("--cluster-key-file={}", key.display())];
        let certificates = has_tls
            .then(|| TestCertificates::new(&directory.join("certificates"), &hosts.name_servers));
        flags.extend(certificates.iter().flat_map(|generated| generated.server_flags(false)));
        SecuritySetup { flags, password_file: Some(password_file), certificates }
    }

    fn command(&self) -> Command {
        let mut command = Command::new(binary("ringmq"));
        if let Some(certificates) = &self.certificates {
            command.arg("--tls-ca").arg(certificates.path("ca.pem"));
        }
        command
    }
}

/// Three name servers and a replica set of three brokers, for failover tests.
#[derive(Debug)]
pub struct FailoverCluster {
    name_servers: Vec<ServerProcess>,
    directory: PathBuf,
    hosts: ClusterHosts,
    security: SecuritySetup,
    /// How each broker is started.
    pub options: Vec<BrokerOptions>,
    running: Vec<Option<ServerProcess>>,
    runtime: TestRuntime,
}

/// Where a message was stored: queue and offset, shard and position in its log. And in which round.
#[derive(Debug)]
#[allow(dead_code, reason = "a failure prints it")]
struct AckedLocation {
    queue_offset: (u32, u64),
    stored_id: Option<String>,
    round: u64,
}

/// The results of the producer's sends.
#[derive(Debug, Default)]
struct SendJournal {
    acknowledged: BTreeMap<u64, AckedLocation>,
    round: u64,
    failed: u64,
    last_ack_at: Option<Instant>,
}

/// The results of all failover rounds.
#[derive(Debug, Default)]
pub struct FailoverReport {
    /// For each round, the time from the loss of a master until a message was acknowledged again.
    pub failover_times: Vec<Duration>,
    /// Messages that were acknowledged.
    pub acknowledged: usize,
    /// Sends that ended with an error.
    pub failed: u64,
}

impl FailoverReport {
    /// A human-readable summary in one line.
    pub fn describe(&mut self) -> String {
        self.failover_times.sort();
        let percentile = |percent: usize| {
            self.failover_times
                [(self.failover_times.len() * percent / 100).min(self.failover_times.len() - 1)]
        };
        format!(
            "{} masters lost, {} messages acknowledged, 0 of them lost, {} sends failed; sends succeed again after \
             p50 {:?}, p99 {:?}, at most {:?}",
            self.failover_times.len(),
            self.acknowledged,
            self.failed,
            percentile(50),
            percentile(99),
            percentile(100)
        )
    }
}

/// The addresses at which the cluster's servers run.
#[derive(Debug, Clone)]
pub struct ClusterHosts {
    /// Where name servers listen.
    pub name_servers: Vec<SocketAddr>,
    /// Network namespace and address of each broker. Without any, all are on this host.
    pub broker_netns_and_ips: Vec<(String, IpAddr)>,
}

impl ClusterHosts {
    /// Puts all servers on this host.
    pub fn local() -> ClusterHosts {
        ClusterHosts {
            name_servers: (1..=3).map(free_address).collect(),
            broker_netns_and_ips: Vec::new(),
        }
    }
}

/// Starts the name servers after the first `running` ones.
fn start_name_servers(
    directory: &Path,
    hosts: &ClusterHosts,
    security: &SecuritySetup,
    has_controller: bool,
    running: usize,
) -> impl Iterator<Item = ServerProcess> {
    let peers: Vec<_> = (1..).zip(&hosts.name_servers).map(|(n, at)| format!("{n}={at}")).collect();
    let start = move |(number, at): (usize, &SocketAddr)| {
        let mut args =
            vec![format!("--listen={at}"), "--http-listen=off".to_owned(), "--insecure".to_owned()];
        args.extend_from_slice(&security.flags);
        if has_controller {
            args.push(format!("--controller={number}"));
            args.push(format!("--peers={}", peers.join(",")));
            args.push(format!(
                "--data-dir={}",
                directory.join(format!("names-{number}")).display()
            ));
        }
        ServerProcess::start(&format!("names-{number}"), "ringmq-namesrv", &args)
    };
    (1..).zip(&hosts.name_servers).skip(running).map(start)
}

impl FailoverCluster {
    /// Starts all servers. The brokers have their data in the subdirectories `0` to `2` of
    /// `directory`.
    pub fn new(directory: &Path, hosts: &ClusterHosts, flags: &[(&str, &str)]) -> FailoverCluster {
        FailoverCluster::launch(directory, hosts, SecuritySetup::default(), flags, true)
    }

    /// Starts a cluster on this host with access control, and optionally with TLS.
    pub fn with_access_control(directory: &Path, has_tls: bool) -> FailoverCluster {
        let hosts = ClusterHosts::local();
        let security = SecuritySetup::new(directory, &hosts, has_tls);
        let cluster = FailoverCluster::launch(directory, &hosts, security, &[], true);
        let file = cluster.security.password_file.clone().expect("it was written");
        let file = file.to_str().expect("tests have names in ASCII");
        let create = ["user", "create", ADMINISTRATOR, "--administrator", "yes"];
        cluster.run_until_success(
            cluster.security.command(),
            &[&create[..], &["--new-password-file", file]].concat(),
        );
        cluster
    }

    /// Starts a cluster on this host whose name servers have no controller, so there are no
    /// elections.
    pub fn without_controller(directory: &Path) -> FailoverCluster {
        let hosts = ClusterHosts::local();
        let security = SecuritySetup::default();
        FailoverCluster::launch(
            directory,
            &hosts,
            security,
            &[("--replica-silence", "10 s")],
            false,
        )
    }

    /// Starts the name servers again, with a controller.
    pub fn restart_namesrvs_with_controller(&mut self) {
        self.name_servers.clear();
        self.restart_name_servers();
    }

    /// Kills two of the three name servers, so the controller has no majority.
    pub fn kill_name_server_majority(&mut self) {
        self.name_servers.truncate(1);
    }

    /// Starts all name servers that do not run, with a controller.
    pub fn restart_name_servers(&mut self) {
        let running = self.name_servers.len();
        self.name_servers.extend(start_name_servers(
            &self.directory,
            &self.hosts,
            &self.security,
            true,
            running,
        ));
    }

    fn launch(
        directory: &Path,
        hosts: &ClusterHosts,
        security: SecuritySetup,
        flags: &[(&str, &str)],
        has_controller: bool,
    ) -> FailoverCluster {
        let names = start_name_servers(directory, hosts, &security, has_controller, 0).collect();
        let options = (0..3).map(|number: usize| {
            let mut options = BrokerOptions::new(REPLICA_SET, &directory.join(number.to_string()));
            options.namesrv = hosts.name_servers.clone();
            options.flags.extend_from_slice(&security.flags);
            let role = if number == 0 { "sync_master" } else { "slave" };
            let options =
                options.with_flag("--role", role).with_flag("--broker-id", &number.to_string());
            let mut options =
                flags.iter().fold(options, |all, (flag, value)| all.with_flag(flag, value));
            if let Some((_, address)) = hosts.broker_netns_and_ips.get(number) {
                options.port = 10911;
                options.flags.extend([format!("--listen={address}"), "--insecure".to_owned()]);
            }
            options
        });
        let runtime = TestRuntime::new();
        let mut cluster = FailoverCluster {
            name_servers: names,
            directory: directory.to_owned(),
            hosts: hosts.clone(),
            options: options.collect(),
            security,
            running: vec![None, None, None],
            runtime,
        };
        (0..3).for_each(|number| cluster.start(number));
        cluster
    }

    /// Runs a command of `ringmq` until it succeeds.
    pub fn run_cli(&self, args: &[&str]) {
        let mut command = self.security.command();
        if let Some(file) = &self.security.password_file {
            command.args(["--user", ADMINISTRATOR, "--password-file"]).arg(file);
        }
        self.run_until_success(command, args);
    }

    fn run_until_success(&self, mut command: Command, args: &[&str]) {
        command.args(["--namesrv", &self.name_servers[0].address().to_string()]).args(args);
        eventually_ok(&format!("{args:?}"), || {
            let output = command.output().map_err(|error| error.to_string())?;
            let text = String::from_utf8_lossy(&output.stderr).into_owned();
            if output.status.success() { Ok(()) } else { Err(text) }
        });
    }

    fn client(&self) -> Client {
        let names: Vec<_> = self.name_servers.iter().map(|n| n.address().to_string()).collect();
        let mut builder = Client::builder(names.join(";"));
        if self.security.password_file.is_some() {
            builder = builder.credentials(ADMINISTRATOR, PASSWORD);
        }
        builder =
            builder.tls(self.security.certificates.as_ref().map(TestCertificates::client_tls));
        self.runtime.block_on(builder.connect()).expect("a name server answers")
    }

    fn replica_set_status(&self, client: &Client) -> Result<BrokerSetStatus, String> {
        let status = self.runtime.block_on(client.admin().controller());
        let sets = status.map_err(|error| error.to_string())?.sets;
        sets.into_iter()
            .find(|set| set.name == REPLICA_SET)
            .ok_or_else(|| "it is not known".to_owned())
    }

    /// Waits until all brokers are in sync. Returns the number of the master.
    fn wait_until_in_sync(&self, client: &Client) -> usize {
        let mut master = 0;
        eventually_ok("all brokers are in sync", || {
            let set = self.replica_set_status(client)?;
            let in_sync = set.replicas.iter().filter(|replica| replica.in_sync).count();
            match set.master {
                Some(id) if in_sync == self.options.len() && set.electing.is_none() => {
                    master = id as usize;
                    Ok(())
                }
                _ => Err(format!("{set:?}")),
            }
        });
        master
    }

    /// The process of a broker.
    pub fn broker(&mut self, number: usize) -> &mut Option<ServerProcess> {
        &mut self.running[number]
    }

    /// Starts a broker that has ended, or runs for the first time.
    pub fn start(&mut self, number: usize) {
        let options = &self.options[number];
        let broker = match self.hosts.broker_netns_and_ips.get(number) {
            None => options.start(),
            Some((namespace, _)) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace]).arg(binary("ringmq-broker"));
                command.args(options.args());
                ServerProcess::try_run(REPLICA_SET, command).expect("it starts")
            }
        };
        // The broker keeps its port across restarts.
        self.options[number].port = broker.address().port();
        self.running[number] = Some(broker);
    }

    /// Forces `rounds` failovers under load, and checks that no acknowledged message is lost.
    /// `fail_master` takes the master offline in each round, and `restore` undoes that. Both get
    /// the number of the round and of the broker.
    pub fn run_failovers(
        &mut self,
        rounds: u64,
        mut fail_master: impl FnMut(&mut FailoverCluster, u64, usize),
        mut restore: impl FnMut(&mut FailoverCluster, u64, usize),
    ) -> FailoverReport {
        let client = self.client();
        self.wait_until_in_sync(&client);
        let should_stop = Arc::new(AtomicBool::new(false));
        let journal = Arc::new(Mutex::default());
        let producer = self.runtime.block_on(async {
            let topic = TopicSpec::new(TOPIC).queues(4);
            client.admin().create_topic(topic).await.expect("the topic is new");
            client.producer("p").build().await.expect("the client works")
        });
        let producing = produce(producer, Arc::clone(&should_stop), Arc::clone(&journal));
        let producing = self.runtime.spawn(producing);
        let mut report = FailoverReport::default();
        for round in 0..rounds {
            let master = self.wait_until_in_sync(&client);
            let before = lock_journal(&journal).acknowledged.len();
            eventually_ok("messages are sent", || {
                let now = lock_journal(&journal).acknowledged.len();
                if now >= before + 100 { Ok(()) } else { Err(format!("{now} after {before}")) }
            });
            lock_journal(&journal).round = round;
            fail_master(self, round, master);
            let lost = Instant::now();
            let mut took = Duration::ZERO;
            eventually_ok("messages are sent again", || {
                // Acknowledgements that were already in flight say nothing about the next master.
                let after = |last: &Instant| *last > lost + Duration::from_millis(50);
                let last = lock_journal(&journal)
                    .last_ack_at
                    .filter(after)
                    .ok_or("no message was taken")?;
                took = last - lost;
                Ok(())
            });
            report.failover_times.push(took);
            restore(self, round, master);
        }
        self.wait_until_in_sync(&client);
        should_stop.store(true, Ordering::Relaxed);
        self.runtime.block_on(async {
            producing.await.expect("it does not panic");
            let found = read_topic(&client, TOPIC).await.into_values().flatten();
            let number = |record: ringmq::Record| {
                let number = String::from_utf8_lossy(record.body()).parse::<u64>();
                ((record.queue().id, record.offset()), number.expect("a number"))
            };
            let found: BTreeMap<(u32, u64), u64> = found.map(number).collect();
            let numbers: BTreeSet<u64> = found.values().copied().collect();
            let journal = lock_journal(&journal);
            // What is at the offset distinguishes a message that was truncated from one that was
            // not read.
            let acknowledged = journal.acknowledged.iter();
            let acknowledged = acknowledged.map(|(it, at)| (it, at, found.get(&at.queue_offset)));
            assert_eq!(check_none_lost(acknowledged, |it| numbers.contains(it.0)), Ok(()));
            let all = journal.acknowledged.len();
            (report.acknowledged, report.failed) = (all, journal.failed);
        });
        self.wait_for_equal_logs();
        self.runtime.block_on(client.shutdown(WAIT_TIMEOUT)).expect("everything is closed");
        report
    }

    /// Waits until the logs of all replicas are equal.
    fn wait_for_equal_logs(&self) {
        let directory = |number: usize| self.options[number].data_dir.display().to_string();
        let first = directory(0);
        let names = self.name_servers[0].address().to_string();
        for other in 1..self.options.len() {
            eventually_ok("the logs are equal", || {
                let mut command = Command::new(binary("ringmq"));
                command.args(["--namesrv", &names, "log", "diff", &first, &directory(other)]);
                let output = command.output().map_err(|error| error.to_string())?;
                let text = String::from_utf8_lossy(&output.stdout).into_owned();
                if output.status.success() { Ok(()) } else { Err(text) }
            });
        }
    }
}

fn lock_journal(journal: &Mutex<SendJournal>) -> MutexGuard<'_, SendJournal> {
    journal.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sends numbered messages, 20 at a time, until `should_stop` is set.
async fn produce(
    producer: Producer,
    should_stop: Arc<AtomicBool>,
    journal: Arc<Mutex<SendJournal>>,
) {
    let mut next = 0;
    while !should_stop.load(Ordering::Relaxed) {
        let mut sent = Vec::new();
        for number in next..next + 20 {
            if let Ok(delivery) = producer.enqueue(Message::new(TOPIC, number.to_string())).await {
                sent.push((number, delivery));
            }
        }
        next += 20;
        for (number, delivery) in sent {
            let delivered = delivery.await;
            let mut journal = lock_journal(&journal);
            match delivered {
                Ok(receipt) => {
                    let at = (receipt.queue.id, receipt.offset);
                    let location = AckedLocation {
                        queue_offset: at,
                        stored_id: receipt.stored_id().map(|id| id.to_string()),
                        round: journal.round,
                    };
                    journal.acknowledged.insert(number, location);
                    journal.last_ack_at = Some(Instant::now());
                }
                Err(error) => {
                    eprintln!("[producer] {number}: {error}");
                    journal.failed += 1;
                }
            }
        }
    }
    producer.close(WAIT_TIMEOUT).await.expect("nothing is left to send");
}
