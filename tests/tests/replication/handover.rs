//! Planned changes of the master lose nothing, in either role and beside slow slaves.
//!
//! `TEST_SCALE=50` runs 200 handovers of each kind. Each test
//! prints the longest pause of a producer beside fast slaves.
#![cfg(target_os = "linux")]

use ringmq::{Compression, Delivery, Message, Producer, ShardStatus};
use ringmq_schema::controller::{FailOver, FailOverArgs};
use ringmq_schema::frame::ANY_SHARD;
use ringmq_schema::opcode::Opcode;
use ringmq_test_kit::wait::{WAIT_TIMEOUT, eventually, eventually_ok, until_ok};
use ringmq_test_kit::{Cluster, ClusterBuilder};
use ringmq_test_support::extent::scaled;
use ringmq_tests::serialize_tests;
use ringmq_tests::wire::WireClient;
use std::collections::BTreeSet;
use std::mem::DropGuard;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const TOPIC: &str = "orders";
const ROLES: [&str; 2] = ["--role=async_master", "--role=sync_master"];
/// On a busy machine, a stalled server must not count as dead: that may cost messages.
const PATIENCE: &str = "--replica-silence=20s";
/// Handovers of one cluster. A round mostly waits, so several clusters run at once.
const ROUNDS_PER_CLUSTER: u64 = 50;
const SEND_INTERVAL: Duration = Duration::from_millis(50);
/// Both slaves share this rate, so they replicate half as fast as a producer sends.
const SLOW_BYTES_PER_SECOND: u64 = 512 << 10;
/// A burst leaves slow slaves behind for longer than a lease lasts.
const BURST_MESSAGES: u64 = 90;
const BURST_BODY_BYTES: usize = 8 << 10;
const BEHIND_BYTES: u64 = 300 << 10;
/// Longer than a lease, so that a master is without one while it stops.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(1_100);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Failover,
    Demote,
    Signal,
}

/// A producer, and the numbers that were acknowledged to it.
struct Traffic<'a> {
    cluster: &'a Cluster,
    producer: Producer,
    next_number: AtomicU64,
    acknowledged: Mutex<BTreeSet<u64>>,
}

impl Traffic<'_> {
    fn new(cluster: &Cluster) -> Traffic<'_> {
        let producer = cluster.with_client(async |client| {
            // Even what a `sync_master` has acknowledged as under-replicated must survive.
            let builder = || client.producer("p").topic(TOPIC).accept_weaker(true);
            let build = || builder().compression(Compression::None).timeout(WAIT_TIMEOUT).build();
            until_ok("the topic has a route", async || build().await).await
        });
        Traffic {
            cluster,
            producer,
            next_number: AtomicU64::new(0),
            acknowledged: Mutex::default(),
        }
    }

    fn enqueue(&self, body_bytes: usize) -> (u64, Delivery) {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let message = Message::new(TOPIC, number.to_string() + &" ".repeat(body_bytes));
        (number, self.cluster.with_client(async |_| self.producer.enqueue(message).await).unwrap())
    }

    /// Waits for the outcome of a send. Returns whether it was acknowledged.
    fn finish(&self, (number, delivery): (u64, Delivery)) -> bool {
        let is_acknowledged = self.cluster.with_client(async |_| delivery.await).is_ok();
        is_acknowledged && self.acknowledged.lock().unwrap().insert(number)
    }

    fn send_until_acknowledged(&self) {
        eventually("a message is acknowledged", || self.finish(self.enqueue(0)));
    }

    /// Throttles the master, and returns when its slaves are behind.
    fn leave_slaves_behind(&self) -> Vec<(u64, Delivery)> {
        self.cluster.master("a").proxy().throttle(SLOW_BYTES_PER_SECOND);
        let burst = Vec::from_iter((0..BURST_MESSAGES).map(|_| self.enqueue(BURST_BODY_BYTES)));
        eventually("the slaves are behind, or the burst is over", || {
            let slaves = shard(self.cluster).map(|it| it.slaves).unwrap_or_default();
            slaves.iter().any(|it| it.lacks >= BEHIND_BYTES) || self.producer.in_flight().0 <= 1
        });
        burst
    }

    /// Sends throughout `work`. Returns the longest time between two acknowledgements.
    fn during(&self, work: impl FnOnce()) -> Duration {
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let sender = scope.spawn(|| {
                let mut longest = Duration::ZERO;
                while !is_over.load(Ordering::Relaxed) {
                    let started = Instant::now();
                    self.send_until_acknowledged();
                    longest = longest.max(started.elapsed());
                    std::thread::sleep(SEND_INTERVAL);
                }
                longest
            });
            let guard = DropGuard::new(&is_over, |it| it.store(true, Ordering::Relaxed));
            work();
            drop(guard);
            sender.join().unwrap()
        })
    }

    fn assert_nothing_lost(&self) {
        // Consumers then see all earlier messages.
        self.send_until_acknowledged();
        self.cluster.wait_until_in_sync("a");
        eventually_ok("all acknowledged messages are stored", || {
            let mut lost = self.acknowledged.lock().unwrap().clone();
            for record in self.cluster.pull_topic(TOPIC).map_err(|error| error.to_string())? {
                lost.remove(&str::from_utf8(record.body()).unwrap().trim().parse().unwrap());
            }
            if lost.is_empty() { Ok(()) } else { Err(format!("{} are lost: {lost:?}", lost.len())) }
        });
    }
}

fn replica_set(replicas: usize, has_controller: bool) -> ClusterBuilder {
    let builder = Cluster::builder().replica_set("a", replicas).topic(TOPIC, 1);
    let builder = builder.broker_flags(&["--shards=1", PATIENCE]).name_server_flags(&[PATIENCE]);
    if has_controller { builder.controller() } else { builder }
}

fn shard(cluster: &Cluster) -> Option<ShardStatus> {
    cluster.with_client(async |client| client.admin().shards("a").await).ok()?.pop()
}

fn epoch(cluster: &Cluster) -> u32 {
    eventually_ok("the master responds", || shard(cluster).ok_or_else(String::new)).epoch
}

/// Runs a command that must succeed, unless a busy machine keeps it from changing anything.
fn run_when_possible(cluster: &Cluster, line: &str) {
    eventually_ok(line, || {
        let output = cluster.cli(line).output();
        let is_harmless = ["nothing has changed", "no quorum"].map(|it| output.stderr.contains(it));
        assert!(output.code == Some(0) || is_harmless.contains(&true), "{line}: {output:?}");
        if output.code == Some(0) { Ok(()) } else { Err(output.stderr) }
    });
}

/// Gives the replica set another master, and brings the former one back as a slave.
fn change_master(cluster: &Cluster, kind: Kind, names_successor: bool) {
    let old = cluster.master("a");
    let replicas = cluster.replicas("a");
    let number = replicas.iter().position(|it| it.address() == old.address()).unwrap();
    let successor = (number + 1) % replicas.len();
    match kind {
        Kind::Failover => {
            let to = if names_successor { format!(" --to {successor}") } else { String::new() };
            run_when_possible(cluster, &format!("cluster failover a --timeout 60s{to}"));
        }
        Kind::Demote => {
            run_when_possible(cluster, "cluster demote a --timeout 60s");
            // The command has promised that a slave has everything.
            old.kill();
            cluster.cli("cluster promote a --force --yes").succeeds();
        }
        Kind::Signal => assert_eq!(old.terminate(), Some(0)),
    }
    if kind != Kind::Failover {
        // Its host may be turned off now, so what is still in transit never arrives.
        old.proxy().cut();
    }
    old.proxy().heal();
    let new = cluster.master("a").address();
    assert_ne!(new, old.address());
    assert!(kind != Kind::Failover || !names_successor || new == replicas[successor].address());
    if kind != Kind::Failover {
        old.spawn();
    }
}

/// Returns the longest pause of each handover beside fast slaves.
fn hand_over_in_one_cluster(kind: Kind, role: &str, count: u64) -> Vec<Duration> {
    // With a higher minimum, a stall of the proxy would replace a `sync_master` as cut off.
    let flags = ["--stop-timeout=60s", "--min-in-sync=1"];
    let cluster = replica_set(3, kind != Kind::Demote).broker_flags(&flags);
    let cluster = cluster.broker_flags(&[role]).proxies().start();
    let traffic = Traffic::new(&cluster);
    let mut pauses = Vec::new();
    for round in 0..count {
        let is_slow = round % 2 == 1;
        cluster.wait_until_in_sync("a");
        let pause = traffic.during(|| {
            let burst = if is_slow { traffic.leave_slaves_behind() } else { Vec::new() };
            if is_slow && kind == Kind::Signal {
                cluster.master("a").proxy().delay(SLOW_ROUND_TRIP);
            }
            // Every combination of a slow slave and a named successor comes up.
            change_master(&cluster, kind, (round / 2 + u64::from(role == ROLES[0])) % 2 == 1);
            burst.into_iter().for_each(|send| _ = traffic.finish(send));
        });
        pauses.extend((!is_slow).then_some(pause));
    }
    traffic.assert_nothing_lost();
    pauses
}

fn hand_over_repeatedly(kind: Kind) {
    let total = scaled(4);
    let clusters = total.div_ceil(ROUNDS_PER_CLUSTER).next_multiple_of(2);
    // The long forms of all kinds together starve the controllers of a small machine.
    let _serial = (total > ROUNDS_PER_CLUSTER).then(serialize_tests);
    let mut pauses: Vec<Duration> = std::thread::scope(|scope| {
        let roles = ROLES.into_iter().cycle().take(clusters as usize);
        let run = |role| {
            scope.spawn(move || hand_over_in_one_cluster(kind, role, total.div_ceil(clusters)))
        };
        let threads = Vec::from_iter(roles.map(run));
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    pauses.sort_unstable();
    let (median, longest) = (pauses[pauses.len() / 2], pauses[pauses.len() - 1]);
    println!("{kind:?}: {total} handovers; sends paused for {median:?}, at most {longest:?}");
}

/// promise: handover
#[test]
fn a_failover_under_traffic_loses_nothing() {
    hand_over_repeatedly(Kind::Failover);
}

#[test]
fn a_demotion_under_traffic_loses_nothing() {
    hand_over_repeatedly(Kind::Demote);
}

#[test]
fn a_master_that_is_stopped_under_traffic_loses_nothing() {
    hand_over_repeatedly(Kind::Signal);
}

#[test]
fn a_failover_that_is_requested_from_the_controller_loses_nothing() {
    let cluster = replica_set(3, true).proxies().start();
    let traffic = Traffic::new(&cluster);
    let old = cluster.master("a");
    let burst = traffic.leave_slaves_behind();
    burst.into_iter().for_each(|send| _ = traffic.finish(send));
    eventually("there is another master", || {
        let mut name_server = WireClient::connect(cluster.name_servers()[0].address(), 0).unwrap();
        // It is rejected while no slave is in sync.
        let _ = name_server.call(Opcode::FailOver, ANY_SHARD, &[], |fbb| {
            let set = Some(fbb.create_string("a"));
            FailOver::create(fbb, &FailOverArgs { set, to: 1, ..Default::default() })
        });
        cluster.master("a").address() != old.address()
    });
    old.proxy().heal();
    traffic.assert_nothing_lost();
}

#[test]
fn a_command_that_finds_no_successor_fails_and_the_master_resumes() {
    for (has_controller, command) in [(true, "cluster failover a"), (false, "cluster demote a")] {
        let cluster = replica_set(2, has_controller).broker_flags(&[ROLES[0]]).start();
        let before = epoch(&cluster);
        let slave = &cluster.replicas("a")[1];
        slave.freeze();
        let traffic = Traffic::new(&cluster);
        traffic.send_until_acknowledged();
        eventually_ok("the command names the slave", || {
            let output = cluster.cli(&format!("{command} --timeout 1s")).output();
            assert_ne!(output.code, Some(0), "{output:?}");
            let is_named = output.stderr.contains("replica 1 is still") && output.code == Some(1);
            if is_named { Ok(()) } else { Err(output.stderr) }
        });
        slave.thaw();
        traffic.assert_nothing_lost();
        assert_eq!(epoch(&cluster), before);
    }
}

#[test]
fn a_master_without_a_connected_slave_is_demoted_only_by_force() {
    let cluster = replica_set(2, false).broker_flags(&[ROLES[0]]).start();
    cluster.replicas("a")[1].kill();
    let sent = cluster.send_numbered(TOPIC, 10);
    eventually("the master has noticed", || shard(&cluster).is_some_and(|it| it.slaves.is_empty()));
    let output = cluster.cli("cluster demote a").output();
    assert!(
        output.code == Some(1) && output.stderr.contains("no slave is connected"),
        "{output:?}"
    );
    cluster.cli("cluster demote a --force --yes").succeeds();
    cluster.cli("cluster promote a --number 0 --force --yes").eventually_succeeds();
    cluster.assert_stored(&sent);
}

#[test]
fn a_master_that_stops_without_a_successor_does_not_exit_with_0() {
    let cluster = replica_set(2, false).start();
    let sent = cluster.send_numbered(TOPIC, 10);
    cluster.wait_until_in_sync("a");
    let master = cluster.master("a");
    cluster.replicas("a")[1].kill();
    eventually("the master has noticed", || shard(&cluster).is_some_and(|it| it.slaves.is_empty()));
    assert_eq!(master.terminate(), Some(3));
    cluster.replicas("a")[1].spawn();
    master.spawn();
    cluster.wait_until_in_sync("a");
    cluster.assert_stored(&sent);
}

/// Otherwise the controller takes it for dead, and elects the slave that it waits for.
#[test]
fn a_master_that_waits_for_a_slave_keeps_sending_heartbeats() {
    let cluster = replica_set(2, true).broker_flags(&["--replica-lag=1h"]).start();
    cluster.replicas("a")[1].freeze();
    let reason = eventually_ok("the lease expires", || {
        shard(&cluster).and_then(|it| it.refuses).ok_or_else(String::new)
    });
    assert!(reason.contains("an in-sync slave is offline or more than 1 s behind"), "{reason}");
    let expired = Instant::now();
    eventually("a later heartbeat arrives", || {
        let passed = expired.elapsed();
        let status = cluster.with_client(async |client| client.admin().controller().await);
        let idle = status.ok().and_then(|status| status.sets.first()?.replicas[0].idle);
        idle.is_some_and(|idle| idle + Duration::from_millis(500) < passed)
    });
}

/// One response takes longer than a slave waits for a silent master.
#[test]
fn slaves_that_receive_a_long_response_keep_their_master_and_catch_up() {
    let cluster = replica_set(3, true).master_flags(&[ROLES[1]]).proxies().start();
    let traffic = Traffic::new(&cluster);
    // On a busy machine the proxy can stall, and then the master is really cut off.
    eventually("the master stays", || {
        let (master, before) = (cluster.master("a"), epoch(&cluster));
        master.proxy().throttle(SLOW_BYTES_PER_SECOND);
        traffic.finish(traffic.enqueue(1 << 20));
        cluster.wait_until_in_sync("a");
        master.proxy().heal();
        traffic.send_until_acknowledged();
        epoch(&cluster) == before
    });
}

#[test]
fn a_slave_that_is_far_behind_says_so_and_is_not_promoted() {
    let cluster = replica_set(2, false).broker_flags(&[ROLES[0]]).proxies().start();
    let [master, slave] = cluster.replicas("a") else { panic!("there are two replicas") };
    slave.kill();
    let traffic = Traffic::new(&cluster);
    // It needs a minute for these.
    let sends = Vec::from_iter((0..1_000).map(|_| traffic.enqueue(60_000)));
    assert!(sends.into_iter().all(|send| traffic.finish(send)));
    master.proxy().throttle(1 << 20);
    slave.spawn();
    eventually_ok("it reports its lag", || {
        let (_, text) = slave.http_get("/readyz");
        if text.contains("ready, but not in sync") { Ok(()) } else { Err(text) }
    });
    master.kill();
    eventually_ok("it is not promoted", || {
        let output = cluster.cli("cluster promote a").output();
        assert_ne!(output.code, Some(0), "{output:?}");
        if output.stderr.contains("may be missing") { Ok(()) } else { Err(output.stderr) }
    });
}
