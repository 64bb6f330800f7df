//! Three name servers with a controller, and a set of three brokers whose master is lost again and
//! again, in ways that the caller chooses.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::certificates::Certificates;
use crate::runtime::Runtime;
use crate::server::{BrokerOptions, PATIENCE, Process, binary};
use crate::site::read_topic;
use crate::wait::eventually_ok;
use ringmq::{BrokerSetStatus, Client, Message, Producer, TopicSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const SET: &str = "broker-a";
const TOPIC: &str = "orders";

/// What servers ask for, and what clients show. Nothing, unless a test says otherwise.
#[derive(Debug, Clone, Default)]
struct Guard {
    flags: Vec<String>,
    /// Of the administrator.
    password_file: Option<PathBuf>,
    certificates: Option<Certificates>,
}

const ADMINISTRATOR: &str = "root";
const PASSWORD: &str = "correct horse";

impl Guard {
    /// Access control with a cluster key, and perhaps TLS.
    fn new(folder: &Path, hosts: &Hosts, has_tls: bool) -> Guard {
        let key = folder.join("cluster.key");
        let made =
            Command::new(binary("ringmq")).args(["generate", "cluster-key"]).arg(&key).status();
        assert!(made.expect("the command runs").success());
        let password_file = folder.join("password");
        std::fs::write(&password_file, PASSWORD).expect("there is room");
        let mut flags =
            vec!["--access=on".to_owned(), format!("--cluster-key-file={}", key.display())];
        let certificates =
            has_tls.then(|| Certificates::new(&folder.join("certificates"), &hosts.names));
        flags.extend(certificates.iter().flat_map(|made| made.flags(false)));
        Guard { flags, password_file: Some(password_file), certificates }
    }

    fn command(&self) -> Command {
        let mut command = Command::new(binary("ringmq"));
        if let Some(made) = &self.certificates {
            command.arg("--tls-ca").arg(made.path("ca.pem"));
        }
        command
    }
}

/// See the module.
#[derive(Debug)]
pub struct Cluster {
    names: Vec<Process>,
    folder: PathBuf,
    hosts: Hosts,
    guard: Guard,
    /// How each broker is started.
    pub options: Vec<BrokerOptions>,
    running: Vec<Option<Process>>,
    runtime: Runtime,
}

/// Where a message was stored: queue and offset, shard and position in its log. And in which round.
#[derive(Debug)]
#[allow(dead_code, reason = "a failure prints it")]
struct Place {
    at: (u32, u64),
    stored: Option<String>,
    round: u64,
}

/// What producers know.
#[derive(Debug, Default)]
struct Kept {
    acknowledged: BTreeMap<u64, Place>,
    round: u64,
    refused: u64,
    last: Option<Instant>,
}

/// What happened in all rounds.
#[derive(Debug, Default)]
pub struct Losses {
    /// From the loss of a master until a message was acknowledged again.
    pub times: Vec<Duration>,
    /// Messages that were acknowledged.
    pub acknowledged: usize,
    /// Sends that ended with an error.
    pub refused: u64,
}

impl Losses {
    /// A line for people.
    pub fn describe(&mut self) -> String {
        self.times.sort();
        let at =
            |part: usize| self.times[(self.times.len() * part / 100).min(self.times.len() - 1)];
        format!(
            "{} masters lost, {} messages acknowledged, 0 of them lost, {} sends failed; sends succeed again after \
             p50 {:?}, p99 {:?}, at most {:?}",
            self.times.len(),
            self.acknowledged,
            self.refused,
            at(50),
            at(99),
            at(100)
        )
    }
}

/// An address that stays free: no outgoing connection uses it.
pub fn free_address(number: u8) -> SocketAddr {
    let [high, low] = (std::process::id() as u16).to_be_bytes();
    let listener = TcpListener::bind((format!("127.{}.{low}.{number}", high | 1), 0));
    listener.and_then(|listener| listener.local_addr()).expect("loopback has free ports")
}

/// Where everything runs.
#[derive(Debug, Clone)]
pub struct Hosts {
    /// Where name servers listen.
    pub names: Vec<SocketAddr>,
    /// Network namespace and address of each broker. Without any, all are on this host.
    pub brokers: Vec<(String, IpAddr)>,
}

impl Hosts {
    /// This host.
    pub fn local() -> Hosts {
        Hosts { names: (1..=3).map(free_address).collect(), brokers: Vec::new() }
    }
}

/// Starts those after the first `running` ones.
fn name_servers(
    folder: &Path,
    (hosts, guard): (&Hosts, &Guard),
    has_controller: bool,
    running: usize,
) -> impl Iterator<Item = Process> {
    let peers: Vec<_> = (1..).zip(&hosts.names).map(|(n, at)| format!("{n}={at}")).collect();
    let start = move |(number, at): (usize, &SocketAddr)| {
        let mut args =
            vec![format!("--listen={at}"), "--http-listen=off".to_owned(), "--insecure".to_owned()];
        args.extend_from_slice(&guard.flags);
        if has_controller {
            args.push(format!("--controller={number}"));
            args.push(format!("--peers={}", peers.join(",")));
            args.push(format!("--data-dir={}", folder.join(format!("names-{number}")).display()));
        }
        Process::start(&format!("names-{number}"), "ringmq-namesrv", &args)
    };
    (1..).zip(&hosts.names).skip(running).map(start)
}

impl Cluster {
    /// Starts all of them, with their data in the folders `0` to `2` of `folder`.
    pub fn new(folder: &Path, hosts: &Hosts, more: &[(&str, &str)]) -> Cluster {
        Cluster::with(folder, (hosts, Guard::default()), more, true)
    }

    /// The same on this host, with access control, and perhaps with TLS.
    pub fn guarded(folder: &Path, has_tls: bool) -> Cluster {
        let hosts = Hosts::local();
        let guard = Guard::new(folder, &hosts, has_tls);
        let cluster = Cluster::with(folder, (&hosts, guard), &[], true);
        let file = cluster.guard.password_file.clone().expect("it was written");
        let file = file.to_str().expect("tests have names in ASCII");
        let create = ["user", "create", ADMINISTRATOR, "--administrator", "yes"];
        cluster
            .run(cluster.guard.command(), &[&create[..], &["--new-password-file", file]].concat());
        cluster
    }

    /// The same with name servers that elect nobody.
    pub fn without_controller(folder: &Path) -> Cluster {
        let here = (&Hosts::local(), Guard::default());
        Cluster::with(folder, here, &[("--replica-silence", "10 s")], false)
    }

    /// Starts the name servers again, with a controller.
    pub fn add_controller(&mut self) {
        self.names.clear();
        self.return_name_servers();
    }

    /// Two of the three name servers end, so the controller has no majority.
    pub fn lose_name_servers(&mut self) {
        self.names.truncate(1);
    }

    /// Starts all name servers that do not run, with a controller.
    pub fn return_name_servers(&mut self) {
        let running = self.names.len();
        let how = (&self.hosts, &self.guard);
        self.names.extend(name_servers(&self.folder, how, true, running));
    }

    fn with(
        folder: &Path,
        (hosts, guard): (&Hosts, Guard),
        more: &[(&str, &str)],
        has_controller: bool,
    ) -> Cluster {
        let names = name_servers(folder, (hosts, &guard), has_controller, 0).collect();
        let options = (0..3).map(|number: usize| {
            let mut options = BrokerOptions::new(SET, &folder.join(number.to_string()));
            options.namesrv = hosts.names.clone();
            options.more.extend_from_slice(&guard.flags);
            let role = if number == 0 { "sync_master" } else { "slave" };
            let options = options.with("--role", role).with("--broker-id", &number.to_string());
            let mut options = more.iter().fold(options, |all, (flag, value)| all.with(flag, value));
            if let Some((_, address)) = hosts.brokers.get(number) {
                options.port = 10911;
                options.more.extend([format!("--listen={address}"), "--insecure".to_owned()]);
            }
            options
        });
        let runtime = Runtime::new();
        let mut cluster = Cluster {
            names,
            folder: folder.to_owned(),
            hosts: hosts.clone(),
            options: options.collect(),
            guard,
            running: vec![None, None, None],
            runtime,
        };
        (0..3).for_each(|number| cluster.start(number));
        cluster
    }

    /// Runs a command of `ringmq` until it succeeds.
    pub fn command(&self, args: &[&str]) {
        let mut command = self.guard.command();
        if let Some(file) = &self.guard.password_file {
            command.args(["--user", ADMINISTRATOR, "--password-file"]).arg(file);
        }
        self.run(command, args);
    }

    fn run(&self, mut command: Command, args: &[&str]) {
        command.args(["--namesrv", &self.names[0].address().to_string()]).args(args);
        eventually_ok(&format!("{args:?}"), || {
            let output = command.output().map_err(|error| error.to_string())?;
            let text = String::from_utf8_lossy(&output.stderr).into_owned();
            if output.status.success() { Ok(()) } else { Err(text) }
        });
    }

    fn client(&self) -> Client {
        let names: Vec<_> = self.names.iter().map(|n| n.address().to_string()).collect();
        let mut builder = Client::builder(names.join(";"));
        if self.guard.password_file.is_some() {
            builder = builder.credentials(ADMINISTRATOR, PASSWORD);
        }
        builder = builder.tls(self.guard.certificates.as_ref().map(Certificates::trusted));
        self.runtime.block_on(builder.connect()).expect("a name server answers")
    }

    fn status(&self, client: &Client) -> Result<BrokerSetStatus, String> {
        let status = self.runtime.block_on(client.admin().controller());
        let sets = status.map_err(|error| error.to_string())?.sets;
        sets.into_iter().find(|set| set.name == SET).ok_or_else(|| "it is not known".to_owned())
    }

    /// Waits until all brokers are in sync. Returns who leads.
    fn whole(&self, client: &Client) -> usize {
        let mut master = 0;
        eventually_ok("all brokers are in sync", || {
            let set = self.status(client)?;
            let in_sync = set.replicas.iter().filter(|replica| replica.in_sync).count();
            match set.master {
                Some(leads) if in_sync == self.options.len() && set.electing.is_none() => {
                    master = leads as usize;
                    Ok(())
                }
                _ => Err(format!("{set:?}")),
            }
        });
        master
    }

    /// The process of a broker.
    pub fn broker(&mut self, number: usize) -> &mut Option<Process> {
        &mut self.running[number]
    }

    /// Starts a broker that has ended, or runs for the first time.
    pub fn start(&mut self, number: usize) {
        let options = &self.options[number];
        let broker = match self.hosts.brokers.get(number) {
            None => options.start(),
            Some((namespace, _)) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace]).arg(binary("ringmq-broker"));
                command.args(options.args());
                Process::try_run(SET, command).expect("it starts")
            }
        };
        // It is found there after a restart too.
        self.options[number].port = broker.address().port();
        self.running[number] = Some(broker);
    }

    /// `lose` takes the master away in each round, and `bring_back` ends that. Both get the number of the
    /// round and of the broker.
    pub fn lose_masters(
        &mut self,
        rounds: u64,
        mut lose: impl FnMut(&mut Cluster, u64, usize),
        mut bring_back: impl FnMut(&mut Cluster, u64, usize),
    ) -> Losses {
        let client = self.client();
        self.whole(&client);
        let (stops, kept) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::default()));
        let producer = self.runtime.block_on(async {
            let topic = TopicSpec::new(TOPIC).queues(4);
            client.admin().create_topic(topic).await.expect("the topic is new");
            client.producer("p").build().await.expect("the client works")
        });
        let producing = produce(producer, Arc::clone(&stops), Arc::clone(&kept));
        let producing = self.runtime.spawn(producing);
        let mut losses = Losses::default();
        for round in 0..rounds {
            let master = self.whole(&client);
            let before = locked(&kept).acknowledged.len();
            eventually_ok("messages are sent", || {
                let now = locked(&kept).acknowledged.len();
                if now >= before + 100 { Ok(()) } else { Err(format!("{now} after {before}")) }
            });
            locked(&kept).round = round;
            lose(self, round, master);
            let lost = Instant::now();
            let mut took = Duration::ZERO;
            eventually_ok("messages are sent again", || {
                // What was on its way says nothing about the next master.
                let after = |last: &Instant| *last > lost + Duration::from_millis(50);
                let last = locked(&kept).last.filter(after).ok_or("no message was taken")?;
                took = last - lost;
                Ok(())
            });
            losses.times.push(took);
            bring_back(self, round, master);
        }
        self.whole(&client);
        stops.store(true, Ordering::Relaxed);
        self.runtime.block_on(async {
            producing.await.expect("it does not panic");
            let found = read_topic(&client, TOPIC).await.into_values().flatten();
            let number = |record: ringmq::Record| {
                let number = String::from_utf8_lossy(record.body()).parse::<u64>();
                ((record.queue().id, record.offset()), number.expect("a number"))
            };
            let found: BTreeMap<(u32, u64), u64> = found.map(number).collect();
            let numbers: BTreeSet<u64> = found.values().copied().collect();
            let kept = locked(&kept);
            let lost = kept.acknowledged.iter().filter(|(number, _)| !numbers.contains(number));
            // What is at the offset tells a message that was cut off from one that was not read.
            let lost: Vec<_> = lost
                .map(|(number, place)| (number, place, found.get(&place.at)))
                .take(10)
                .collect();
            let all = kept.acknowledged.len();
            assert!(lost.is_empty(), "of {all} acknowledged messages these are lost: {lost:#?}");
            (losses.acknowledged, losses.refused) = (all, kept.refused);
        });
        self.check_logs();
        self.runtime.block_on(client.shutdown(PATIENCE)).expect("everything is closed");
        losses
    }

    /// All logs are equal.
    fn check_logs(&self) {
        let directory = |number: usize| self.options[number].data_dir.display().to_string();
        let (first, names) = (directory(0), self.names[0].address().to_string());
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

fn locked(kept: &Mutex<Kept>) -> MutexGuard<'_, Kept> {
    kept.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sends numbers until it is to stop, 20 at a time.
async fn produce(producer: Producer, stops: Arc<AtomicBool>, kept: Arc<Mutex<Kept>>) {
    let mut next = 0;
    while !stops.load(Ordering::Relaxed) {
        let mut sent = Vec::new();
        for number in next..next + 20 {
            if let Ok(delivery) = producer.enqueue(Message::new(TOPIC, number.to_string())).await {
                sent.push((number, delivery));
            }
        }
        next += 20;
        for (number, delivery) in sent {
            let delivered = delivery.await;
            let mut kept = locked(&kept);
            match delivered {
                Ok(receipt) => {
                    let at = (receipt.queue.id, receipt.offset);
                    let place = Place {
                        at,
                        stored: receipt.stored_id().map(|id| id.to_string()),
                        round: kept.round,
                    };
                    kept.acknowledged.insert(number, place);
                    kept.last = Some(Instant::now());
                }
                Err(error) => {
                    eprintln!("[producer] {number}: {error}");
                    kept.refused += 1;
                }
            }
        }
    }
    producer.close(PATIENCE).await.expect("nothing is left to send");
}
