//! RocketMQ's protocols, MQTT, AMQP 1.0 and HTTP under seeded faults: two gateways, two replica sets and three
//! name servers are killed, stopped, frozen and restarted, while teams with equal client ids produce and
//! consume.
//!
//! `RINGMQ_GATEWAY_SEED` is the first seed, `RINGMQ_GATEWAY_RUNS` the number of runs, and
//! `RINGMQ_GATEWAY_SECONDS` the length of each. A seed fixes the faults but not the scheduling.
//! `TEST_LOG=warn` shows the packets of the MQTT and AMQP clients.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here is the test's.

mod amqp;
mod http;
mod judge;
mod moves;
mod mqtt;
mod session;
mod traffic;

use judge::{Ledger, Verdict};
use ringmq::access::{AccessKey, Action, Rule, UserSpec};
use ringmq::{MessageType, TopicSpec};
use ringmq_tests::random::Random;
use ringmq_tests::replica_set::{ReplicaSet, Server};
use ringmq_tests::{rounds, say};
use session::{BROKERS, PASSWORD, Planted, World};
use std::sync::atomic::Ordering::Relaxed;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Teams of remoting clients, the one whose gRPC clients sign nothing, and one for HTTP. Their topics and groups begin
/// with their names.
const TEAMS: [&str; 4] = ["red", "blue", "grpc", "http"];
/// The teams that log in with a password, and use MQTT and AMQP too.
const USERS: [&str; 2] = ["red", "blue"];
/// The messages of each kind that a user has had by MQTT and AMQP before the first fault. In the end, it
/// needs one for every two seconds of faults.
const WARM_UP: usize = 15;
/// Servers that are down at a time, unless all are.
const DOWN_MAX: usize = 3;
/// A lock from before the start of a broker may hold for a minute.
const HEALING: Duration = Duration::from_secs(240);
/// Runs at the same time. They wait most of the time.
const AT_A_TIME: usize = 5;

fn start_with(mut set: ReplicaSet) -> ReplicaSet {
    for server in set.servers() {
        set.add_flags(
            server,
            match server {
                Server::Names(_) => &[],
                Server::Replica(_) => &[
                    "--transaction-timeout=1s",
                    "--transaction-check-interval=2s",
                    "--max-transaction-checks=1000",
                ],
                Server::Gateway(_) => &[
                    "--lock-time=6s",
                    "--anonymous-user=grpc",
                    "--mqtt-topics=red/one/#=red-one;red/many/#=red-many;\
                     blue/one/#=blue-one;blue/many/#=blue-many;lamp=lamp",
                    // A subscriber that lags for seconds has to catch up from the log.
                    "--mqtt-waiting-max=4",
                    "--mqtt-unacknowledged-max=8",
                ],
            },
        );
    }
    for number in [0, 1] {
        set.add_flags(Server::Gateway(number), &[&format!("--http-api-port={}", http::PORT)]);
    }
    set.start_all();
    let admin = set.client().admin();
    let mut step = |what: &str, work: &dyn Fn(&ReplicaSet) -> ringmq::Result<()>| {
        set.wait(what, |set| match work(set) {
            Err(error) if error.kind() != ringmq::ErrorKind::Exists => Err(error.to_string()),
            _ => Ok(()),
        });
    };
    let has_both =
        |set: &ReplicaSet| set.runtime.block_on(admin.brokers()).is_ok_and(|all| all.len() == 6);
    let root = UserSpec::new("root").password(PASSWORD).administrator(true);
    step("the first user", &|set| {
        ringmq_tests::wait::eventually("all brokers register", || has_both(set));
        set.runtime.block_on(admin.create_user(root.clone()))
    });
    for team in TEAMS {
        let (rule, own) = (Rule::allow([Action::Publish, Action::Subscribe]), format!("{team}*"));
        let user = UserSpec::new(team)
            .password(PASSWORD)
            .rule(rule.clone().topics(&own))
            .rule(rule.groups(&own));
        let (name, secret) = session::key(team);
        let topic =
            TopicSpec::new(team).queues(session::QUEUES).message_type(MessageType::Unspecified);
        step("a user", &|set| {
            // An attempt that failed may have reached one broker.
            drop(set.runtime.block_on(admin.delete_user(team)));
            set.runtime.block_on(admin.create_user(user.clone()))
        });
        step("a key", &|set| {
            let key = AccessKey::new(&name, &secret);
            // An attempt that failed may have reached one broker.
            drop(set.runtime.block_on(admin.delete_access_key(team, &name)));
            set.runtime.block_on(admin.create_access_key(team, &key))
        });
        step("a topic", &|set| set.runtime.block_on(admin.create_topic(topic.clone())));
    }
    for (team, broker) in USERS.into_iter().zip(BROKERS) {
        let spec = |name| TopicSpec::new(format!("{team}-{name}"));
        let single = |name| spec(name).queues(1).on_broker(broker);
        let many = spec("many").queues(session::QUEUES);
        for (name, topic) in [("one", single("one")), ("jms", single("jms")), ("many", many)] {
            step("a topic", &|set| set.runtime.block_on(admin.create_topic(topic.clone())));
            let name = format!("{team}-{name}");
            step("a fixed topic", &|set| set.runtime.block_on(admin.fix_topic(&name)));
        }
    }
    set
}

fn traffic_needed(length: Duration) -> usize {
    length.as_secs() as usize / 2
}

/// Takes servers down and brings them back, for `length`, or up to twice as long while there was too
/// little traffic. All are down together in the middle, and then every two minutes. Returns the number
/// of faults.
fn trouble(set: &mut ReplicaSet, random: &mut Random, world: &World, length: Duration) -> u64 {
    let (begun, servers, mut faults) = (Instant::now(), set.servers(), 0);
    let mut down: Vec<(Server, Instant)> = Vec::new();
    let mut all_at = (length / 2).min(Duration::from_secs(60));
    let ms = |random: &mut Random, most| Duration::from_millis(random.between(200, most));
    let lacks_traffic =
        || world.ledger().verdict(&Ledger::default(), traffic_needed(length)).has_enough().is_err();
    let mut is_on = true;
    while is_on || !down.is_empty() {
        down.extract_if(.., |(_, at)| Instant::now() >= *at)
            .for_each(|(server, _)| set.start(server));
        set.supervise();
        let server = *random.pick(&servers);
        is_on = begun.elapsed() < length || begun.elapsed() < 2 * length && lacks_traffic();
        if is_on && begun.elapsed() >= all_at {
            eprintln!("[test] all servers are killed");
            set.kill(&servers);
            down =
                servers.iter().map(|server| (*server, Instant::now() + ms(random, 4000))).collect();
            (all_at, faults) = (all_at + Duration::from_secs(120), faults + 1);
        } else if is_on
            && down.len() < DOWN_MAX
            && down.iter().all(|(other, _)| *other != server)
            && random.percent(20)
        {
            let how = *random.pick(&["killed", "stopped", "frozen"]);
            eprintln!("[test] {server} is {how}");
            match how {
                "killed" => set.kill(&[server]),
                "stopped" => set.stop(server, Duration::from_secs(3)),
                _ => set.process(server).freeze(),
            }
            down.push((server, Instant::now() + ms(random, 8000)));
            faults += 1;
        }
        sleep(Duration::from_millis(500));
    }
    faults
}

/// Runs the traffic during `faults`, and then until it has caught up or `healing` is over. `faults` returns
/// how many messages of each kind the run needs.
fn run(
    seed: u64,
    planted: Option<Planted>,
    healing: Duration,
    faults: impl FnOnce(&mut ReplicaSet, &mut Random, &World) -> usize,
) -> Verdict {
    let folder = tempfile::tempdir().unwrap();
    run_on(start_with(ReplicaSet::with_gateways(folder.path())), seed, planted, healing, faults)
}

fn run_on(
    mut set: ReplicaSet,
    seed: u64,
    planted: Option<Planted>,
    healing: Duration,
    faults: impl FnOnce(&mut ReplicaSet, &mut Random, &World) -> usize,
) -> Verdict {
    let mut random = Random::new(seed);
    let world = World::new(&set, planted);
    std::thread::scope(|scope| {
        let _ends = world.ending();
        traffic::start(scope, &world, &mut random);
        // The faults of a seed do not depend on the clients.
        let mut for_clients = Random::new(!seed);
        mqtt::start(scope, &world, &mut for_clients);
        amqp::start(scope, &world, &mut for_clients);
        http::start(scope, &world, &mut for_clients);
        let is_warm = |ledger: &Ledger| {
            let nothing = Ledger::default();
            ledger.flows_since(&nothing)?;
            ledger.verdict(&nothing, if planted.is_some() { 0 } else { WARM_UP }).has_enough()
        };
        ringmq_tests::wait::within(HEALING, "each kind of traffic flows", || {
            set.supervise();
            // A verdict takes time, in which the clients wait for the ledger.
            sleep(Duration::from_millis(200));
            is_warm(&world.ledger())
        });
        let least = faults(&mut set, &mut random, &world);
        world.is_calm.store(true, Relaxed);
        let (before, begun) = (world.ledger().clone(), Instant::now());
        let mut wait = |is_done: &dyn Fn(&Ledger) -> bool| {
            while !is_done(&world.ledger()) && begun.elapsed() < healing {
                set.supervise();
                sleep(Duration::from_millis(200));
            }
        };
        wait(&|ledger| ledger.flows_since(&before).is_ok());
        world.produces.store(false, Relaxed);
        wait(&|ledger| ledger.verdict(&before, least).is_final());
        assert!(!set.log().contains("panicked"), "a server has panicked");
        world.ledger().verdict(&before, least)
    })
}

/// promise: ack-is-durable, at-least-once, fifo, one-owner
#[test]
fn no_fault_of_any_server_costs_a_message_or_a_lock() {
    let first = rounds("RINGMQ_GATEWAY_SEED", 1, 1);
    let seeds: Vec<u64> = (first..first + rounds("RINGMQ_GATEWAY_RUNS", 1, 10)).collect();
    let length = Duration::from_secs(rounds("RINGMQ_GATEWAY_SECONDS", 20, 600));
    let is_clean = |seed: u64| {
        let mut faults = 0;
        let verdict = run(seed, None, HEALING, |set, random, world| {
            faults = trouble(set, random, world, length);
            traffic_needed(length)
        });
        say(format_args!("gateway faults: seed {seed}, {length:?}, {faults} faults: {verdict}"));
        verdict.kinds().is_empty()
    };
    let mut clean = 0;
    for some in seeds.chunks(AT_A_TIME) {
        std::thread::scope(|scope| {
            let runs: Vec<_> = some.iter().map(|seed| scope.spawn(|| is_clean(*seed))).collect();
            clean += runs.into_iter().filter_map(|run| run.join().ok()).filter(|is| *is).count();
        });
    }
    assert_eq!(clean, seeds.len(), "runs that were clean");
}

/// The clients see what they would see at a faulty gateway, until the verdict shows it.
fn catch(planted: Planted, shows: fn(&Verdict) -> bool) {
    let verdict = run(1, Some(planted), Duration::from_secs(10), |set, _, world| {
        world.is_planted.store(true, Relaxed);
        ringmq_tests::wait::within(HEALING, "the fault has struck", || {
            set.supervise();
            world.has_struck().then_some(()).ok_or_else(String::new)
        });
        world.is_planted.store(false, Relaxed);
        0
    });
    assert!(shows(&verdict), "{planted:?}: {verdict}");
}

#[test]
fn the_judge_catches_planted_faults() {
    catch(Planted::LocalLocks, |verdict| !verdict.overlaps.is_empty());
    if rounds("RINGMQ_GATEWAY_PLANTED", 1, 3) > 1 {
        catch(Planted::PortsByDiscovery, |verdict| {
            !verdict.lost.is_empty() || !verdict.out_of_order.is_empty()
        });
        catch(Planted::OfflineIsDeleted, |verdict| !verdict.lost.is_empty());
    }
}
