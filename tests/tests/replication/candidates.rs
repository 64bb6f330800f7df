//! Which replica may be the master: none that is stale, cut off from the others, out of disk space
//! or ahead of time, while a better one exists.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ErrorKind, Message, MessageType, TopicSpec};
use ringmq_tests::damage;
use ringmq_tests::proxy::Proxy;
use ringmq_tests::replica_set::Server::{self, Replica};
use ringmq_tests::replica_set::{RETURN_WAIT, ReplicaSet, SET};
use ringmq_tests::server::{BrokerOptions, PATIENCE, Process, binary};
use ringmq_tests::wait::until_ok;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub(super) const TOPIC: &str = "orders";

/// Beside `return_wait`, a controller that has just started waits 2.5 s for brokers to return, and
/// 3 s for a rival of a master that it adopts. These waits overlap.
const CONTROLLER_WAITS: Duration = Duration::from_millis(4500);

/// On the disk of the build, of which more than 1 % is used.
pub(super) fn folder() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

pub(super) fn create(set: &mut ReplicaSet, topic: &str) {
    set.wait("the topic is created", |set| {
        let topic = TopicSpec::new(topic).queues(4).message_type(MessageType::Unspecified);
        match set.runtime.block_on(set.client().admin().create_topic(topic)) {
            Err(error) if error.kind() != ErrorKind::Exists => Err(error.to_string()),
            _ => Ok(()),
        }
    });
}

/// Starts the servers with replica 0 as the master, and sends the numbers below 200.
pub(super) fn start(set: &mut ReplicaSet) {
    set.start_all();
    create(set, TOPIC);
    send(set, numbers(0..200));
    // On a busy machine there may have been an election.
    set.wait("replica 0 is the master", |set| match set.wait_until_healed() {
        0 => Ok(()),
        _ => {
            let asked = set.runtime.block_on(set.client().admin().fail_over(SET, Some(0), false));
            Err(format!("{asked:?}"))
        }
    });
}

pub(super) fn numbers(range: Range<u64>) -> Vec<Message> {
    range.map(|number| Message::new(TOPIC, format!("{number:300}"))).collect()
}

/// Sends messages until each is acknowledged with `SendOk`.
pub(super) fn send(set: &ReplicaSet, messages: Vec<Message>) {
    set.runtime.block_on(async {
        let producer = set.client().producer("p").build().await.unwrap();
        until_ok("the messages are acknowledged", async || {
            let mut deliveries = Vec::new();
            for message in &messages {
                deliveries.push(producer.enqueue(message.clone()).await?);
            }
            for delivery in deliveries {
                let _ = delivery.await?;
            }
            Ok::<(), ringmq::Error>(())
        })
        .await;
        producer.close(PATIENCE).await.unwrap();
    });
}

/// The topic has the numbers below `end`, and no others.
pub(super) fn assert_stored(set: &mut ReplicaSet, end: u64) {
    let all: BTreeSet<u64> = (0..end).collect();
    set.wait("every acknowledged message is there", |set| {
        let number = |body: &[u8]| String::from_utf8_lossy(body).trim().parse::<u64>().unwrap();
        let found: BTreeSet<u64> = set.read(TOPIC)?.iter().map(|it| number(it.body())).collect();
        assert!(found.is_subset(&all), "delivered early: {:?}", found.difference(&all));
        if found == all { Ok(()) } else { Err(format!("{} of {end}", found.len())) }
    });
}

/// Waits until another replica than 0 is the master, and returns it.
fn next_master(set: &mut ReplicaSet) -> usize {
    set.wait("a slave becomes the master", |set| match set.master()? {
        0 => Err("replica 0 is still the master".to_owned()),
        master => Ok(master),
    })
}

/// Kills the master when no slave has a longer log than the other, so that replica 1 would win by
/// its number. Returns the next master.
fn kill_master(set: &mut ReplicaSet) -> usize {
    set.wait_until_healed();
    set.wait("the logs are equally long", |set| {
        let status = set.status()?;
        let ends: BTreeSet<u64> = status.replicas.iter().map(|replica| replica.log_end).collect();
        if ends.len() == 1 { Ok(()) } else { Err(format!("{status:?}")) }
    });
    set.kill(&[Replica(0)]);
    next_master(set)
}

/// A set whose in-sync replicas and master stay the same on a busy machine.
pub(super) fn patient_set(folder: &Path) -> ReplicaSet {
    let mut set = ReplicaSet::new(folder);
    for number in 0..3 {
        set.add_flags(Server::Names(number), &["--replica-silence=2s"]);
        set.add_flags(Replica(number), &["--replica-silence=10s", "--replica-lag=10s"]);
    }
    set
}

/// Exit code and standard error of a command.
fn ringmq(set: &ReplicaSet, arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(binary("ringmq"));
    let output = command.args(["--namesrv", &set.namesrv()]).args(arguments).output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// New clients are told that the replica set has no master, and not that its topic is missing.
fn assert_unavailable(set: &mut ReplicaSet) {
    const WHY: &str = "replica set broker-a has no master";
    let limit = Duration::from_millis(500);
    set.wait("clients name the replica set", |set| {
        let errors = set.runtime.block_on(async {
            let client = Client::builder(set.namesrv()).request_timeout(limit);
            let client = client.connect().await.unwrap();
            let (admin, producer) = (client.admin(), client.producer("p").timeout(limit));
            let producer = producer.build().await.unwrap();
            let (sent, route, topics) = tokio::join!(
                producer.send(Message::new(TOPIC, "0")),
                admin.route(TOPIC),
                admin.topics("")
            );
            [sent.unwrap_err(), route.unwrap_err(), topics.unwrap_err()]
        });
        assert!(errors.iter().all(ringmq::Error::is_retryable), "{errors:?}");
        let (code, text) = ringmq(set, &["--timeout=500ms", "topic", "ls"]);
        assert_eq!(code, Some(5), "{text}");
        // On a busy machine, a name server may miss the short limit.
        let is_named = text.contains(WHY) && errors.iter().all(|it| it.to_string().contains(WHY));
        if is_named { Ok(()) } else { Err(format!("{errors:?}, {text}")) }
    });
}

/// A new broker of another cluster does not pass for replica 2 with a lost disk, which would end the
/// wait for that replica.
fn assert_other_cluster_is_rejected(set: &mut ReplicaSet) {
    let folder = folder();
    let mut options = BrokerOptions::new(SET, &folder.path().join("data"));
    options.namesrv = Server::NAMES.map(|server| set.address(server)).to_vec();
    options.more = ["--cluster=other", "--role=slave", "--broker-id=2"].map(Into::into).to_vec();
    let mut command = Command::new(binary("ringmq-broker"));
    command.args(options.args());
    let _stranger = Process::spawn("stranger", command).unwrap();
    set.wait("the controller rejects it", |set| {
        let status = set.runtime.block_on(set.client().admin().controller());
        let status = status.map_err(|error| error.to_string())?;
        let is_rejected = status.rejected.iter().any(|why| why.contains("is in other"));
        if is_rejected { Ok(()) } else { Err(format!("{status:?}")) }
    });
}

/// After a crash of all servers, starts the name servers and the replica `stale`, which has lost
/// some of the 400 messages, and the other replicas only when every wait of the controller is over.
/// `check` runs just before that.
fn assert_stale_replica_waits(set: &mut ReplicaSet, stale: usize, check: fn(&mut ReplicaSet)) {
    Server::NAMES.into_iter().chain([Replica(stale)]).for_each(|server| set.start(server));
    set.wait("the controller hears of the stale replica", |set| {
        let status = set.status()?;
        let replica = status.replicas.iter().find(|replica| replica.number as usize == stale);
        replica.and_then(|replica| replica.idle).map(drop).ok_or_else(|| format!("{status:?}"))
    });
    let heard = Instant::now();
    while heard.elapsed() < CONTROLLER_WAITS + RETURN_WAIT {
        assert_ne!(set.master(), Ok(stale), "the stale replica was elected");
        std::thread::park_timeout(Duration::from_millis(200));
    }
    check(set);
    Server::ALL.into_iter().for_each(|server| set.start(server));
    set.wait_until_healed();
    assert_stored(set, 400);
    let log = set.log().to_lowercase();
    let discards = |line: &&str| {
        let verbs = ["remove ", "delete ", "move "];
        line.contains("directory") && verbs.iter().any(|verb| line.contains(verb))
    };
    assert_eq!(log.lines().find(discards), None, "a server advises discarding data");
}

/// promise: ack-is-durable
#[test]
fn a_slave_restored_from_an_old_copy_is_not_elected_after_a_full_outage() {
    let folder = folder();
    let (mut set, backup) = (patient_set(folder.path()), folder.path().join("backup"));
    start(&mut set);
    set.back_up(Replica(1), &backup);
    send(&set, numbers(200..400));
    set.wait_until_healed();
    set.kill(&Server::ALL);
    damage::copy(&backup, &set.directory(Replica(1)));
    assert_stale_replica_waits(&mut set, 1, assert_unavailable);
}

/// promise: ack-is-durable
#[test]
fn a_slave_with_a_shortened_segment_is_not_elected_after_a_full_outage() {
    let folder = folder();
    let mut set = patient_set(folder.path());
    start(&mut set);
    send(&set, numbers(200..400));
    set.wait_until_healed();
    set.kill(&Server::ALL);
    for shard in 0..2 {
        let (segment, bytes) = damage::files(&set.directory(Replica(1)), shard, ".log").remove(0);
        damage::shorten(&segment, (bytes / 2).next_multiple_of(4096));
    }
    assert_stale_replica_waits(&mut set, 1, assert_other_cluster_is_rejected);
}

/// promise: ack-is-durable
#[test]
fn a_former_master_is_not_elected_after_all_name_servers_lost_their_disks() {
    let folder = folder();
    let mut set = patient_set(folder.path());
    start(&mut set);
    kill_master(&mut set);
    send(&set, numbers(200..400));
    set.kill(&Server::ALL);
    Server::NAMES.into_iter().for_each(|server| damage::wipe(&set.directory(server)));
    assert_stale_replica_waits(&mut set, 0, assert_unavailable);
}

/// promise: ack-is-durable
#[test]
fn an_empty_master_waits_for_slaves_that_new_name_servers_have_not_heard_yet() {
    let folder = folder();
    let mut set = patient_set(folder.path());
    start(&mut set);
    // As if they paused between two attempts to connect.
    let slaves = [Replica(1), Replica(2)];
    slaves.iter().for_each(|slave| set.process(*slave).freeze());
    let wiped = &Server::ALL[..4];
    set.kill(wiped);
    wiped.iter().for_each(|server| damage::wipe(&set.directory(*server)));
    Server::NAMES.into_iter().for_each(|server| set.start(server));
    set.wait("the controller has a leader", |set| {
        let status = set.runtime.block_on(set.client().admin().controller());
        status.map_err(|error| error.to_string())?.leader.ok_or_else(String::new)
    });
    set.log_more(Replica(0));
    set.start(Replica(0));
    set.wait("it has asked the name servers", |set| {
        let log = set.process(Replica(0)).log();
        let has_asked = log.contains("the data directory is empty") || set.status().is_ok();
        has_asked.then_some(()).ok_or(log)
    });
    slaves.into_iter().for_each(|slave| set.start(slave));
    set.wait_until_healed();
    assert_stored(&mut set, 200);
}

#[test]
fn name_servers_that_lose_their_disks_during_an_election_elect_a_master() {
    let folder = folder();
    let mut set = patient_set(folder.path());
    start(&mut set);
    // The election waits for this one.
    set.process(Replica(1)).freeze();
    set.runtime.block_on(set.client().admin().fail_over(SET, Some(1), false)).unwrap();
    set.wait("the master steps down", |set| {
        let brokers = set.runtime.block_on(set.client().admin().brokers());
        let brokers = brokers.map_err(|error| error.to_string())?;
        let master = set.address(Replica(0)).to_string();
        let follows = brokers.iter().any(|it| it.address == master && it.broker_id > 0);
        if follows { Ok(()) } else { Err(format!("{brokers:?}")) }
    });
    set.kill(&Server::NAMES);
    set.process(Replica(1)).thaw();
    for server in Server::NAMES {
        damage::wipe(&set.directory(server));
        set.start(server);
    }
    set.wait_until_healed();
    assert_stored(&mut set, 200);
}

#[test]
fn a_master_that_is_cut_off_from_both_slaves_is_replaced() {
    let folder = folder();
    let mut set = ReplicaSet::new(folder.path());
    let proxies = [0, 1, 2].map(|number| Proxy::new(&set.runtime, set.address(Replica(number))));
    for (number, proxy) in proxies.iter().enumerate() {
        set.add_flags(Replica(number), &[&format!("--advertise={}", proxy.address)]);
    }
    start(&mut set);
    // Slaves connect to their master, so this leaves the two slaves in touch with each other.
    proxies[0].cut(true);
    next_master(&mut set);
    send(&set, numbers(200..400));
    assert_stored(&mut set, 400);
    proxies[0].cut(false);
    set.wait_until_healed();
    // A failover by command ends only when the new master serves.
    set.wait("the failover succeeds", |set| {
        match ringmq(set, &["--timeout=20s", "cluster", "failover", SET, "--to=0"]) {
            (Some(0), _) => Ok(()),
            (_, text) => Err(text),
        }
    });
    let brokers = set.runtime.block_on(set.client().admin().brokers()).unwrap();
    let master = brokers.iter().find(|broker| broker.broker_id == 0).map(|it| &it.address);
    assert_eq!(master, Some(&proxies[0].address.to_string()), "{brokers:?}");
    assert_stored(&mut set, 400);
}

/// Starts a set, and then makes the disk of one replica full: of the two limits on free space the
/// lower one applies, and only this replica has no low limit in bytes.
fn start_and_fill(folder: &Path, full: Server) -> ReplicaSet {
    let (mut set, file) = (patient_set(folder), folder.join("broker.toml"));
    std::fs::write(&file, "disk_free_percent = 0\n").unwrap();
    set.add_flags(full, &[&format!("--config={}", file.display()), "--disk-free-bytes=1000 TiB"]);
    start(&mut set);
    let mut command = Command::new(binary("ringmq"));
    command.args(["--namesrv", &set.namesrv(), "config", "set", SET, "disk_free_percent=99"]);
    set.wait("the disk is full", |set| {
        let metric = |name| set.process(full).metric(name);
        if metric("ringmq_disk_free_bytes") < metric("ringmq_disk_watermark_bytes") {
            return Ok(());
        }
        Err(format!("{:?}", command.output()))
    });
    set
}

#[test]
fn a_slave_with_a_full_disk_is_not_elected_while_another_has_space() {
    let folder = folder();
    let mut set = start_and_fill(folder.path(), Replica(1));
    assert_eq!(kill_master(&mut set), 2, "the replica with space is the master");
    assert_stored(&mut set, 200);
}

#[test]
fn a_master_with_a_full_disk_is_replaced() {
    let folder = folder();
    let mut set = start_and_fill(folder.path(), Replica(0));
    next_master(&mut set);
    send(&set, numbers(200..400));
    assert_stored(&mut set, 400);
}

#[test]
fn a_master_that_loses_one_of_its_disks_is_replaced() {
    let folder = folder();
    let (mut set, extra) = (patient_set(folder.path()), folder.path().join("extra"));
    set.add_flags(Replica(0), &[&format!("--extra-data-dirs={}", extra.display())]);
    start(&mut set);
    std::fs::rename(&extra, folder.path().join("unmounted")).unwrap();
    next_master(&mut set);
    send(&set, numbers(200..400));
    assert_stored(&mut set, 400);
}

/// A library that sets the wall clock of a process four days ahead.
const CLOCK_AHEAD: &str = "
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && clock == CLOCK_REALTIME) now->tv_sec += 4 * 86400;
    return result;
}
";

/// promise: never-early
#[test]
fn a_slave_whose_clock_is_days_ahead_is_not_elected_while_another_can_be() {
    let folder = folder();
    let (source, library) = (folder.path().join("ahead.c"), folder.path().join("ahead.so"));
    std::fs::write(&source, CLOCK_AHEAD).unwrap();
    let built =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(built.unwrap().success());
    let mut set = patient_set(folder.path());
    set.preload(Replica(1), &library);
    (0..3).for_each(|number| set.add_flags(Replica(number), &["--delay-hold=0"]));
    start(&mut set);
    let delayed = |range, delay| -> Vec<Message> {
        numbers(range).into_iter().map(|message| message.deliver_after(delay)).collect()
    };
    send(&set, delayed(1000..1020, Duration::from_secs(86_400)));
    assert_eq!(kill_master(&mut set), 2, "the replica with the right time is the master");
    // Timers fire in the order of their times, so early ones would be there before these.
    send(&set, delayed(200..220, Duration::from_millis(500)));
    assert_stored(&mut set, 220);
}

/// All servers are down. Only replica 1 has all 400 messages, and an operator has removed its corrupt replica
/// pages with their markers.
fn leave_last_copy_without_page(set: &mut ReplicaSet, folder: &Path) {
    start(set);
    let backup = |number: usize| folder.join(format!("backup-{number}"));
    [0, 2].into_iter().for_each(|number| set.back_up(Replica(number), &backup(number)));
    send(set, numbers(200..400));
    set.wait_until_healed();
    set.kill(&Server::ALL);
    for number in [0, 2] {
        damage::copy(&backup(number), &set.directory(Replica(number)));
    }
    for shard in ["shard-0000", "shard-0001"] {
        for file in ["replica", "replicated"] {
            std::fs::remove_file(set.directory(Replica(1)).join(shard).join(file)).unwrap();
        }
    }
}

fn elect_last_copy(set: &mut ReplicaSet) {
    set.wait("replica 1 is elected", |set| {
        let failover = ringmq(set, &["cluster", "failover", SET, "--to=1", "--accept-loss"]);
        if set.master() == Ok(1) { Ok(()) } else { Err(format!("{failover:?}")) }
    });
}

#[test]
fn the_last_copy_leads_without_its_page_by_the_advice_of_the_error() {
    let folder = folder();
    let mut set = patient_set(folder.path());
    leave_last_copy_without_page(&mut set, folder.path());
    Server::NAMES.into_iter().chain([Replica(1)]).for_each(|server| set.start(server));
    elect_last_copy(&mut set);
    Server::ALL.into_iter().for_each(|server| set.start(server));
    set.wait_until_healed();
    assert_stored(&mut set, 400);
}

#[test]
fn the_last_copy_keeps_its_log_without_its_page_however_long_that_of_the_master_grows() {
    let folder = folder();
    let mut set = patient_set(folder.path());
    leave_last_copy_without_page(&mut set, folder.path());
    let refuses = |set: &mut ReplicaSet| {
        set.start(Replica(1));
        set.wait("it refuses to truncate", |set| {
            let log = set.process(Replica(1)).log();
            let has_refused = |shard| {
                log.lines().any(|line| line.contains("their last copy") && line.ends_with(shard))
            };
            if ["shard=0", "shard=1"].into_iter().all(has_refused) { Ok(()) } else { Err(log) }
        });
    };
    Server::ALL.into_iter().for_each(|server| set.start(server));
    refuses(&mut set);
    set.kill(&[Replica(1)]);
    (0..3).for_each(|_| send(&set, numbers(0..200)));
    refuses(&mut set);
    elect_last_copy(&mut set);
    set.wait_until_healed();
    assert_stored(&mut set, 400);
}
