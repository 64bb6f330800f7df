//! RocketMQ's protocols, MQTT, AMQP 1.0 and HTTP under seeded faults: two gateways, two replica sets and three
//! name servers are killed, stopped, frozen and restarted, while teams with equal client ids produce and
//! consume.
//!
//! A seed fixes the faults but not the scheduling. `TEST_SCALE` lengthens each run.
//! `TEST_LOG=warn` shows the packets of the MQTT and AMQP clients.
#![cfg(target_os = "linux")]

mod amqp;
mod checker;
mod http;
mod moves;
mod mqtt;
mod session;
mod traffic;

use checker::{FaultRunVerdict, TrafficLedger};
use ringmq::access::{AccessKey, Action, Rule, UserSpec};
use ringmq::{MessageType, TopicSpec};
use ringmq_test_kit::wait::eventually_within;
use ringmq_test_kit::{Cluster, ClusterBuilder, TestServer, eventually, kill_together};
use ringmq_test_support::extent::{is_long_run, print_replay, scaled, seeds_or};
use ringmq_test_support::settings::SeedSettings;
use ringmq_tests::elected::start_healed;
use ringmq_tests::random::SeededRng;
use ringmq_tests::{elected_sets, print_uncaptured, serialize_tests};
use session::{BROKERS, FaultRunContext, PASSWORD, SimulatedGatewayBug};
use std::sync::atomic::Ordering::Relaxed;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Teams of remoting clients, the one whose gRPC clients sign nothing, and one for HTTP. Their topics and groups begin
/// with their names.
const TEAMS: [&str; 4] = ["red", "blue", "grpc", "http"];
/// The teams that log in with a password, and use MQTT and AMQP too.
const PASSWORD_TEAMS: [&str; 2] = ["red", "blue"];
/// The number of MQTT and AMQP messages of each kind that a user needs before the first fault. By
/// the end, it needs one for every two seconds of faults.
const WARM_UP_MESSAGES: usize = 15;
/// The maximum number of servers that are down at once, except in a total outage.
const MAX_SERVERS_DOWN: usize = 3;
/// A master that is down for this long is replaced.
const FAILOVER_DOWNTIME: Duration = Duration::from_secs(5);
/// How long recovery may take. A queue lock from before a broker's restart may last for a minute.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(240);
/// This seed has the default settings, and the next one has not.
const DEFAULT_SEED: u64 = 2;
/// The most runs at once, on a machine with as many CPUs.
const MAX_PARALLEL_RUNS: usize = 5;

/// Two replica sets of these sizes and two gateways, with access control.
fn cluster_with_gateways(settings: SeedSettings, replicas: [usize; 2]) -> ClusterBuilder {
    let mut builder = elected_sets(&BROKERS[..1], replicas[0]).replica_set(BROKERS[1], replicas[1]);
    // A `sync_master` without slaves would reject every send.
    if settings.is_default() || replicas.contains(&1) {
        builder = builder.master_flags(&["--role=auto"]);
    }
    if !settings.is_default() {
        builder = builder.gateway_flags(&["--lock-time=6s"]).broker_flags(&[
            "--transaction-timeout=1s",
            "--transaction-check-interval=2s",
            "--max-transaction-checks=1000",
        ]);
    }
    builder.access_control().gateway().gateway().gateway_flags(&[
        &format!("--http-api-port={}", http::PORT),
        "--anonymous-user=grpc",
        "--mqtt-topics=red/one/#=red-one;red/many/#=red-many;\
         blue/one/#=blue-one;blue/many/#=blue-many;lamp=lamp",
        // A subscriber that lags for seconds has to catch up from the log.
        "--mqtt-waiting-max=4",
        "--mqtt-unacknowledged-max=8",
    ])
}

/// Starts a cluster, and creates the users and topics of all teams.
fn start_cluster(builder: ClusterBuilder) -> Cluster {
    let set = start_healed(builder);
    let admin = set.client().admin();
    let step = |what: &str, work: &dyn Fn() -> ringmq::Result<()>| {
        set.supervise_until(what, || match work() {
            Err(error) if error.kind() != ringmq::ErrorKind::Exists => Err(error.to_string()),
            _ => Ok(()),
        });
    };
    let root = UserSpec::new("root").password(PASSWORD).administrator(true);
    step("the first user", &|| {
        set.wait_for_registrations();
        set.block_on(admin.create_user(root.clone()))
    });
    for team in TEAMS {
        let rule = Rule::allow([Action::Publish, Action::Subscribe]);
        let own = format!("{team}*");
        let user = UserSpec::new(team)
            .password(PASSWORD)
            .rule(rule.clone().topics(&own))
            .rule(rule.groups(&own));
        let (name, secret) = session::access_key(team);
        let topic =
            TopicSpec::new(team).queues(session::QUEUES).message_type(MessageType::Unspecified);
        step("a user", &|| {
            // An attempt that failed may have reached one broker.
            drop(set.block_on(admin.delete_user(team)));
            set.block_on(admin.create_user(user.clone()))
        });
        step("a key", &|| {
            let key = AccessKey::new(&name, &secret);
            // An attempt that failed may have reached one broker.
            drop(set.block_on(admin.delete_access_key(team, &name)));
            set.block_on(admin.create_access_key(team, &key))
        });
        step("a topic", &|| set.block_on(admin.create_topic(topic.clone())));
    }
    for (team, broker) in PASSWORD_TEAMS.into_iter().zip(BROKERS) {
        let spec = |name| TopicSpec::new(format!("{team}-{name}"));
        let single = |name| spec(name).queues(1).on_broker(broker);
        let many = spec("many").queues(session::QUEUES);
        for (name, topic) in [("one", single("one")), ("jms", single("jms")), ("many", many)] {
            step("a topic", &|| set.block_on(admin.create_topic(topic.clone())));
            let name = format!("{team}-{name}");
            step("a fixed topic", &|| set.block_on(admin.fix_topic(&name)));
        }
    }
    set
}

fn required_messages(length: Duration) -> usize {
    length.as_secs() as usize / 2
}

/// SIGTERM. The server is killed if it has not ended within `grace`, as by a service manager.
fn stop_or_kill(server: &TestServer, grace: Duration) {
    let started = Instant::now();
    if !server.has_exited() {
        server.send_sigterm();
    }
    eventually("it ends", || server.has_exited() || started.elapsed() > grace);
    server.kill();
}

/// Takes servers down and brings them back, for `length`, or up to twice as long while there was too
/// little traffic. The first fault is a failover. All are down together in the middle, and then every
/// two minutes. Returns the number of faults.
fn inject_faults(
    set: &Cluster,
    random: &mut SeededRng,
    context: &FaultRunContext,
    length: Duration,
) -> u64 {
    let master = set.master(BROKERS[0]);
    eprintln!("[test] the master {} is killed", master.name());
    master.kill();
    let started = Instant::now();
    let servers = Vec::from_iter(set.servers());
    let mut faults = 1;
    let mut down = vec![(master, started + FAILOVER_DOWNTIME)];
    let mut total_outage_at = (length / 2).min(Duration::from_secs(60));
    let ms = |random: &mut SeededRng, max_ms| Duration::from_millis(random.between(200, max_ms));
    let lacks_traffic = || {
        context
            .ledger()
            .verdict(&TrafficLedger::default(), required_messages(length))
            .check_coverage()
            .is_err()
    };
    let mut is_injecting = true;
    while is_injecting || !down.is_empty() {
        down.extract_if(.., |(_, at)| Instant::now() >= *at)
            .for_each(|(server, _)| server.spawn_or_thaw());
        set.restart_exited_servers();
        let server = *random.pick(&servers);
        is_injecting =
            started.elapsed() < length || started.elapsed() < 2 * length && lacks_traffic();
        if is_injecting && started.elapsed() >= total_outage_at {
            eprintln!("[test] all servers are killed");
            kill_together(set.servers());
            down =
                servers.iter().map(|server| (*server, Instant::now() + ms(random, 4000))).collect();
            (total_outage_at, faults) = (total_outage_at + Duration::from_secs(120), faults + 1);
        } else if is_injecting
            && down.len() < MAX_SERVERS_DOWN
            && down.iter().all(|(other, _)| other.address() != server.address())
            && random.percent(20)
        {
            let how = *random.pick(&["killed", "stopped", "frozen"]);
            eprintln!("[test] {} at {} is {how}", server.name(), server.address());
            match how {
                "killed" => server.kill(),
                "stopped" => stop_or_kill(server, Duration::from_secs(3)),
                _ => server.freeze(),
            }
            down.push((server, Instant::now() + ms(random, 8000)));
            faults += 1;
        }
        sleep(Duration::from_millis(500));
    }
    faults
}

/// Runs the traffic during `faults`, and then until it has caught up or `recovery_timeout` has
/// passed. `faults` returns how many messages of each kind the run needs.
fn run_on_cluster(
    set: &Cluster,
    seed: u64,
    planted: Option<SimulatedGatewayBug>,
    recovery_timeout: Duration,
    faults: impl FnOnce(&Cluster, &mut SeededRng, &FaultRunContext) -> usize,
) -> FaultRunVerdict {
    let mut random = SeededRng::new(seed);
    let context = FaultRunContext::new(set, planted);
    std::thread::scope(|scope| {
        let _stop_guard = context.stop_guard();
        traffic::start(scope, &context, &mut random);
        // A separate generator keeps a seed's faults independent of these clients.
        let mut for_clients = SeededRng::new(!seed);
        mqtt::start(scope, &context, &mut for_clients);
        amqp::start(scope, &context, &mut for_clients);
        http::start(scope, &context, &mut for_clients);
        let is_warm = |ledger: &TrafficLedger| {
            let nothing = TrafficLedger::default();
            ledger.check_progress_since(&nothing)?;
            ledger
                .verdict(&nothing, if planted.is_some() { 0 } else { WARM_UP_MESSAGES })
                .check_coverage()
        };
        eventually_within(RECOVERY_TIMEOUT, "each kind of traffic flows", || {
            set.restart_exited_servers();
            // Computing a verdict is slow, and blocks the clients on the ledger's lock.
            sleep(Duration::from_millis(200));
            is_warm(&context.ledger())
        });
        let min_messages = faults(set, &mut random, &context);
        context.faults_ended.store(true, Relaxed);
        let before = context.ledger().clone();
        let started = Instant::now();
        let wait = |is_done: &dyn Fn(&TrafficLedger) -> bool| {
            while !is_done(&context.ledger()) && started.elapsed() < recovery_timeout {
                set.restart_exited_servers();
                sleep(Duration::from_millis(200));
            }
        };
        wait(&|ledger| ledger.check_progress_since(&before).is_ok());
        context.is_producing.store(false, Relaxed);
        wait(&|ledger| ledger.verdict(&before, min_messages).has_nothing_to_wait_for());
        context.ledger().verdict(&before, min_messages)
    })
}

/// promise: ack-is-durable, at-least-once, fifo, one-owner
#[test]
fn no_fault_of_any_server_costs_a_message_or_a_lock() {
    let _serial = serialize_tests();
    let seeds = seeds_or([DEFAULT_SEED, DEFAULT_SEED + 1]);
    let length = Duration::from_secs(scaled(20));
    // Two runs with six brokers each would starve the controllers on two CPUs.
    let replicas = if is_long_run() { [3, 3] } else { [3, 1] };
    let is_clean = |seed: u64| {
        let set = start_cluster(cluster_with_gateways(SeedSettings::of(seed), replicas));
        let mut faults = 0;
        let verdict = run_on_cluster(&set, seed, None, RECOVERY_TIMEOUT, |set, random, context| {
            faults = inject_faults(set, random, context, length);
            required_messages(length)
        });
        print_uncaptured(format_args!(
            "gateway faults: seed {seed}, {length:?}, {faults} faults: {verdict}"
        ));
        verdict.finding_kinds().is_empty()
    };
    let mut clean = 0;
    // A run keeps most of a CPU busy. With less, the controller misses its heartbeats.
    let cpus = std::thread::available_parallelism().unwrap().get();
    for some in seeds.chunks(cpus.min(MAX_PARALLEL_RUNS)) {
        std::thread::scope(|scope| {
            let runs: Vec<_> = some.iter().map(|seed| scope.spawn(|| is_clean(*seed))).collect();
            for (seed, run) in some.iter().zip(runs) {
                if run.join().unwrap_or(false) {
                    clean += 1;
                } else {
                    print_replay(*seed);
                }
            }
        });
    }
    assert_eq!(clean, seeds.len(), "runs that were clean");
}

/// Makes the clients simulate a gateway bug, and asserts that the verdict reports it.
fn assert_bug_detected(planted: SimulatedGatewayBug, is_detected: fn(&FaultRunVerdict) -> bool) {
    // No server fails, so slaves would only cost CPU.
    let cluster = start_cluster(cluster_with_gateways(SeedSettings::Tuned, [1, 1]));
    let verdict = run_on_cluster(
        &cluster,
        DEFAULT_SEED + 1,
        Some(planted),
        Duration::from_secs(10),
        |set, _, context| {
            context.is_bug_active.store(true, Relaxed);
            eventually_within(RECOVERY_TIMEOUT, "the fault has struck", || {
                set.restart_exited_servers();
                context.bug_has_taken_effect().then_some(()).ok_or_else(String::new)
            });
            context.is_bug_active.store(false, Relaxed);
            0
        },
    );
    assert!(is_detected(&verdict), "{planted:?}: {verdict}");
}

#[test]
fn the_checker_detects_planted_bugs() {
    let _serial = serialize_tests();
    assert_bug_detected(SimulatedGatewayBug::LocalLocks, |verdict| {
        !verdict.lock_overlaps.is_empty()
    });
    if is_long_run() {
        assert_bug_detected(SimulatedGatewayBug::PortsByDiscovery, |verdict| {
            !verdict.lost.is_empty() || !verdict.out_of_order.is_empty()
        });
        assert_bug_detected(SimulatedGatewayBug::OfflineIsDeleted, |verdict| {
            !verdict.lost.is_empty()
        });
    }
}
