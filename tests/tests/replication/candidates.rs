//! Master election: a replica that is stale, partitioned, out of disk space or whose clock is ahead
//! does not become or stay master while a better one exists.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ErrorKind, Message, MessageType, TopicSpec};
use ringmq_tests::corruption;
use ringmq_tests::proxy::BrokerProxy;
use ringmq_tests::replica_set::ServerId::{self, Replica};
use ringmq_tests::replica_set::{FIRST_SET, RETURN_WAIT, SupervisedCluster};
use ringmq_tests::server::{BrokerOptions, ServerProcess, WAIT_TIMEOUT, binary};
use ringmq_tests::wait::until_ok;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub(super) const TOPIC: &str = "orders";

/// In addition to `return_wait`, a controller that has just started waits 2.5 s for brokers to
/// return, and 3 s for a rival of a master that it adopts. These waits overlap.
const CONTROLLER_STARTUP_WAIT: Duration = Duration::from_millis(4500);

/// A temporary directory on the build's disk, which is more than 1 % full.
pub(super) fn tempdir_on_build_disk() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

pub(super) fn create_topic(set: &mut SupervisedCluster, topic: &str) {
    set.wait_until("the topic is created", |set| {
        let topic = TopicSpec::new(topic).queues(4).message_type(MessageType::Unspecified);
        match set.runtime.block_on(set.client().admin().create_topic(topic)) {
            Err(error) if error.kind() != ErrorKind::Exists => Err(error.to_string()),
            _ => Ok(()),
        }
    });
}

/// Starts the servers with replica 0 as the master, and sends the numbers below 200.
pub(super) fn start_with_messages(set: &mut SupervisedCluster) {
    set.start_all();
    create_topic(set, TOPIC);
    send_until_acked(set, numbered_messages(0..200));
    // On a busy machine there may have been an election.
    set.wait_until("replica 0 is the master", |set| match set.wait_until_in_sync() {
        0 => Ok(()),
        _ => {
            let failover =
                set.runtime.block_on(set.client().admin().fail_over(FIRST_SET, Some(0), false));
            Err(format!("{failover:?}"))
        }
    });
}

pub(super) fn numbered_messages(range: Range<u64>) -> Vec<Message> {
    range.map(|number| Message::new(TOPIC, format!("{number:300}"))).collect()
}

/// Sends messages until each is acknowledged with `SendOk`.
pub(super) fn send_until_acked(set: &SupervisedCluster, messages: Vec<Message>) {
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
        producer.close(WAIT_TIMEOUT).await.unwrap();
    });
}

/// Waits until the topic has the numbers below `end`, and no others.
pub(super) fn assert_stored(set: &mut SupervisedCluster, end: u64) {
    let all: BTreeSet<u64> = (0..end).collect();
    set.wait_until("every acknowledged message is there", |set| {
        let number = |body: &[u8]| String::from_utf8_lossy(body).trim().parse::<u64>().unwrap();
        let found: BTreeSet<u64> =
            set.read_topic(TOPIC)?.iter().map(|it| number(it.body())).collect();
        assert!(found.is_subset(&all), "delivered early: {:?}", found.difference(&all));
        if found == all { Ok(()) } else { Err(format!("{} of {end}", found.len())) }
    });
}

/// Waits until a replica other than 0 is the master, and returns it.
fn wait_for_next_master(set: &mut SupervisedCluster) -> usize {
    set.wait_until("a slave becomes the master", |set| match set.master()? {
        0 => Err("replica 0 is still the master".to_owned()),
        master => Ok(master),
    })
}

/// Kills the master when no slave has a longer log than the other, so that replica 1 would win by
/// its number. Returns the next master.
fn kill_master_and_await_next(set: &mut SupervisedCluster) -> usize {
    set.wait_until_in_sync();
    set.wait_until("the logs are equally long", |set| {
        let status = set.first_set_status()?;
        let ends: BTreeSet<u64> = status.replicas.iter().map(|replica| replica.log_end).collect();
        if ends.len() == 1 { Ok(()) } else { Err(format!("{status:?}")) }
    });
    set.kill(&[Replica(0)]);
    wait_for_next_master(set)
}

/// A replica set with long timeouts, so that its in-sync replicas and master stay the same on a
/// busy machine.
pub(super) fn replica_set_with_long_timeouts(dir: &Path) -> SupervisedCluster {
    let mut set = SupervisedCluster::new(dir);
    for number in 0..3 {
        set.add_flags(ServerId::NameServer(number), &["--replica-silence=2s"]);
        set.add_flags(Replica(number), &["--replica-silence=10s", "--replica-lag=10s"]);
    }
    set
}

/// Exit code and standard error of a command.
fn ringmq(set: &SupervisedCluster, arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(binary("ringmq"));
    let output = command.args(["--namesrv", &set.namesrv()]).args(arguments).output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Asserts that new clients are told that the replica set has no master, and not that its topic is
/// missing.
fn assert_unavailable(set: &mut SupervisedCluster) {
    const REASON: &str = "replica set broker-a has no master";
    let timeout = Duration::from_millis(500);
    set.wait_until("clients name the replica set", |set| {
        let errors = set.runtime.block_on(async {
            let client = Client::builder(set.namesrv()).request_timeout(timeout);
            let client = client.connect().await.unwrap();
            let admin = client.admin();
            let producer = client.producer("p").timeout(timeout);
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
        // On a busy machine, a name server may miss the short timeout.
        let is_named =
            text.contains(REASON) && errors.iter().all(|it| it.to_string().contains(REASON));
        if is_named { Ok(()) } else { Err(format!("{errors:?}, {text}")) }
    });
}

/// Asserts that a new broker of another cluster is not mistaken for replica 2 with a lost disk,
/// which would end the wait for that replica.
fn assert_other_cluster_is_rejected(set: &mut SupervisedCluster) {
    let dir = tempdir_on_build_disk();
    let mut options = BrokerOptions::new(FIRST_SET, &dir.path().join("data"));
    options.namesrv = ServerId::NAME_SERVERS.map(|server| set.address(server)).to_vec();
    options.flags = ["--cluster=other", "--role=slave", "--broker-id=2"].map(Into::into).to_vec();
    let mut command = Command::new(binary("ringmq-broker"));
    command.args(options.args());
    let _foreign_broker = ServerProcess::spawn("stranger", command).unwrap();
    set.wait_until("the controller rejects it", |set| {
        let status = set.runtime.block_on(set.client().admin().controller());
        let status = status.map_err(|error| error.to_string())?;
        let is_rejected = status.rejected.iter().any(|reason| reason.contains("is in other"));
        if is_rejected { Ok(()) } else { Err(format!("{status:?}")) }
    });
}

/// After a crash of all servers, starts the name servers and the replica `stale`, which has lost
/// some of the 400 messages, and the other replicas only when every wait of the controller is over.
/// `check` runs just before that.
fn assert_stale_replica_not_elected(
    set: &mut SupervisedCluster,
    stale: usize,
    check: fn(&mut SupervisedCluster),
) {
    ServerId::NAME_SERVERS
        .into_iter()
        .chain([Replica(stale)])
        .for_each(|server| set.start_or_resume(server));
    set.wait_until("the controller hears of the stale replica", |set| {
        let status = set.first_set_status()?;
        let replica = status.replicas.iter().find(|replica| replica.number as usize == stale);
        replica.and_then(|replica| replica.idle).map(drop).ok_or_else(|| format!("{status:?}"))
    });
    let registered_at = Instant::now();
    while registered_at.elapsed() < CONTROLLER_STARTUP_WAIT + RETURN_WAIT {
        assert_ne!(set.master(), Ok(stale), "the stale replica was elected");
        std::thread::park_timeout(Duration::from_millis(200));
    }
    check(set);
    ServerId::ALL.into_iter().for_each(|server| set.start_or_resume(server));
    set.wait_until_in_sync();
    assert_stored(set, 400);
    let log = set.log().to_lowercase();
    let advises_discarding = |line: &&str| {
        let verbs = ["remove ", "delete ", "move "];
        line.contains("directory") && verbs.iter().any(|verb| line.contains(verb))
    };
    assert_eq!(log.lines().find(advises_discarding), None, "a server advises discarding data");
}

/// promise: ack-is-durable
#[test]
fn a_slave_restored_from_an_old_backup_is_not_elected_after_a_full_outage() {
    let dir = tempdir_on_build_disk();
    let mut set = replica_set_with_long_timeouts(dir.path());
    let backup = dir.path().join("backup");
    start_with_messages(&mut set);
    set.back_up(Replica(1), &backup);
    send_until_acked(&set, numbered_messages(200..400));
    set.wait_until_in_sync();
    set.kill(&ServerId::ALL);
    corruption::copy_directory(&backup, &set.directory(Replica(1)));
    assert_stale_replica_not_elected(&mut set, 1, assert_unavailable);
}

/// promise: ack-is-durable
#[test]
fn a_slave_with_a_shortened_segment_is_not_elected_after_a_full_outage() {
    let dir = tempdir_on_build_disk();
    let mut set = replica_set_with_long_timeouts(dir.path());
    start_with_messages(&mut set);
    send_until_acked(&set, numbered_messages(200..400));
    set.wait_until_in_sync();
    set.kill(&ServerId::ALL);
    for shard in 0..2 {
        let (segment, bytes) =
            corruption::shard_files_with_used_len(&set.directory(Replica(1)), shard, ".log")
                .remove(0);
        corruption::truncate(&segment, (bytes / 2).next_multiple_of(4096));
    }
    assert_stale_replica_not_elected(&mut set, 1, assert_other_cluster_is_rejected);
}

/// promise: ack-is-durable
#[test]
fn a_former_master_is_not_elected_after_all_name_servers_lost_their_disks() {
    let dir = tempdir_on_build_disk();
    let mut set = replica_set_with_long_timeouts(dir.path());
    start_with_messages(&mut set);
    kill_master_and_await_next(&mut set);
    send_until_acked(&set, numbered_messages(200..400));
    set.kill(&ServerId::ALL);
    ServerId::NAME_SERVERS.into_iter().for_each(|server| corruption::wipe(&set.directory(server)));
    assert_stale_replica_not_elected(&mut set, 0, assert_unavailable);
}

/// promise: ack-is-durable
#[test]
fn an_empty_master_waits_for_slaves_not_yet_registered_with_new_name_servers() {
    let dir = tempdir_on_build_disk();
    let mut set = replica_set_with_long_timeouts(dir.path());
    start_with_messages(&mut set);
    // Frozen slaves simulate the backoff between two connection attempts.
    let slaves = [Replica(1), Replica(2)];
    slaves.iter().for_each(|slave| set.process(*slave).freeze());
    let wiped = &ServerId::ALL[..4];
    set.kill(wiped);
    wiped.iter().for_each(|server| corruption::wipe(&set.directory(*server)));
    ServerId::NAME_SERVERS.into_iter().for_each(|server| set.start_or_resume(server));
    set.wait_until("the controller has a leader", |set| {
        let status = set.runtime.block_on(set.client().admin().controller());
        status.map_err(|error| error.to_string())?.leader.ok_or_else(String::new)
    });
    set.enable_info_log(Replica(0));
    set.start_or_resume(Replica(0));
    set.wait_until("it has asked the name servers", |set| {
        let log = set.process(Replica(0)).log();
        let has_queried =
            log.contains("the data directory is empty") || set.first_set_status().is_ok();
        has_queried.then_some(()).ok_or(log)
    });
    slaves.into_iter().for_each(|slave| set.start_or_resume(slave));
    set.wait_until_in_sync();
    assert_stored(&mut set, 200);
}

#[test]
fn name_servers_that_lose_their_disks_during_an_election_elect_a_master() {
    let dir = tempdir_on_build_disk();
    let mut set = replica_set_with_long_timeouts(dir.path());
    start_with_messages(&mut set);
    // The election waits for the frozen replica. A handover would wait before the election.
    set.process(Replica(1)).freeze();
    set.runtime.block_on(set.client().admin().fail_over(FIRST_SET, Some(1), true)).unwrap();
    set.wait_until("the master steps down", |set| {
        let brokers = set.runtime.block_on(set.client().admin().brokers());
        let brokers = brokers.map_err(|error| error.to_string())?;
        let master = set.address(Replica(0)).to_string();
        let is_slave = brokers.iter().any(|it| it.address == master && it.broker_id > 0);
        if is_slave { Ok(()) } else { Err(format!("{brokers:?}")) }
    });
    set.kill(&ServerId::NAME_SERVERS);
    set.process(Replica(1)).thaw();
    for server in ServerId::NAME_SERVERS {
        corruption::wipe(&set.directory(server));
        set.start_or_resume(server);
    }
    set.wait_until_in_sync();
    assert_stored(&mut set, 200);
}

#[test]
fn a_master_that_is_cut_off_from_both_slaves_is_replaced() {
    let dir = tempdir_on_build_disk();
    let mut set = SupervisedCluster::new(dir.path());
    let proxies =
        [0, 1, 2].map(|number| BrokerProxy::new(&set.runtime, set.address(Replica(number))));
    for (number, proxy) in proxies.iter().enumerate() {
        set.add_flags(Replica(number), &[&format!("--advertise={}", proxy.address)]);
    }
    start_with_messages(&mut set);
    // Slaves connect to their master, so the two slaves can still reach each other.
    proxies[0].set_partitioned(true);
    wait_for_next_master(&mut set);
    send_until_acked(&set, numbered_messages(200..400));
    assert_stored(&mut set, 400);
    proxies[0].set_partitioned(false);
    set.wait_until_in_sync();
    // `cluster failover` returns only when the new master serves requests.
    set.wait_until("the failover succeeds", |set| {
        match ringmq(set, &["--timeout=20s", "cluster", "failover", FIRST_SET, "--to=0"]) {
            (Some(0), _) => Ok(()),
            (_, text) => Err(text),
        }
    });
    let brokers = set.runtime.block_on(set.client().admin().brokers()).unwrap();
    let master = brokers.iter().find(|broker| broker.broker_id == 0).map(|it| &it.address);
    assert_eq!(master, Some(&proxies[0].address.to_string()), "{brokers:?}");
    assert_stored(&mut set, 400);
}

/// Starts a replica set, and then makes the disk of one replica full: of the two limits on free
/// space the lower one applies, and only this replica has no low limit in bytes.
fn start_with_full_disk(dir: &Path, full: ServerId) -> SupervisedCluster {
    let mut set = replica_set_with_long_timeouts(dir);
    let file = dir.join("broker.toml");
    std::fs::write(&file, "disk_free_percent = 0\n").unwrap();
    set.add_flags(full, &[&format!("--config={}", file.display()), "--disk-free-bytes=1000 TiB"]);
    start_with_messages(&mut set);
    let mut command = Command::new(binary("ringmq"));
    command.args([
        "--namesrv",
        &set.namesrv(),
        "config",
        "set",
        FIRST_SET,
        "disk_free_percent=100",
    ]);
    set.wait_until("the disk is full", |set| {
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
    let dir = tempdir_on_build_disk();
    let mut set = start_with_full_disk(dir.path(), Replica(1));
    assert_eq!(kill_master_and_await_next(&mut set), 2, "the replica with space is the master");
    assert_stored(&mut set, 200);
}

#[test]
fn a_master_with_a_full_disk_is_replaced() {
    let dir = tempdir_on_build_disk();
    let mut set = start_with_full_disk(dir.path(), Replica(0));
    wait_for_next_master(&mut set);
    send_until_acked(&set, numbered_messages(200..400));
    assert_stored(&mut set, 400);
}

#[test]
fn a_master_that_loses_one_of_its_disks_is_replaced() {
    let dir = tempdir_on_build_disk();
    let mut set = replica_set_with_long_timeouts(dir.path());
    let extra = dir.path().join("extra");
    set.add_flags(Replica(0), &[&format!("--extra-data-dirs={}", extra.display())]);
    start_with_messages(&mut set);
    std::fs::rename(&extra, dir.path().join("unmounted")).unwrap();
    wait_for_next_master(&mut set);
    send_until_acked(&set, numbered_messages(200..400));
    assert_stored(&mut set, 400);
}

/// C source of a preloaded library that sets the wall clock of a process four days ahead.
const CLOCK_AHEAD_SOURCE: &str = "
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
    let dir = tempdir_on_build_disk();
    let source = dir.path().join("ahead.c");
    let library = dir.path().join("ahead.so");
    std::fs::write(&source, CLOCK_AHEAD_SOURCE).unwrap();
    let built =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(built.unwrap().success());
    let mut set = replica_set_with_long_timeouts(dir.path());
    set.set_ld_preload(Replica(1), &library);
    (0..3).for_each(|number| set.add_flags(Replica(number), &["--delay-hold=0"]));
    start_with_messages(&mut set);
    let delayed = |range, delay| -> Vec<Message> {
        numbered_messages(range).into_iter().map(|message| message.deliver_after(delay)).collect()
    };
    send_until_acked(&set, delayed(1000..1020, Duration::from_secs(86_400)));
    assert_eq!(
        kill_master_and_await_next(&mut set),
        2,
        "the replica with the right time is the master"
    );
    // Timers fire in order of due time, so prematurely delivered messages would arrive before
    // these.
    send_until_acked(&set, delayed(200..220, Duration::from_millis(500)));
    assert_stored(&mut set, 220);
}

/// Leaves all servers down. Only replica 1 has all 400 messages, and an operator has removed its
/// corrupt replica pages with their markers.
fn leave_last_complete_replica_without_page(set: &mut SupervisedCluster, dir: &Path) {
    start_with_messages(set);
    let backup = |number: usize| dir.join(format!("backup-{number}"));
    [0, 2].into_iter().for_each(|number| set.back_up(Replica(number), &backup(number)));
    send_until_acked(set, numbered_messages(200..400));
    set.wait_until_in_sync();
    set.kill(&ServerId::ALL);
    for number in [0, 2] {
        corruption::copy_directory(&backup(number), &set.directory(Replica(number)));
    }
    for shard in ["shard-0000", "shard-0001"] {
        for file in ["replica", "replicated"] {
            std::fs::remove_file(set.directory(Replica(1)).join(shard).join(file)).unwrap();
        }
    }
}

fn elect_last_complete_replica(set: &mut SupervisedCluster) {
    set.wait_until("replica 1 is elected", |set| {
        let failover = ringmq(set, &["cluster", "failover", FIRST_SET, "--to=1", "--accept-loss"]);
        if set.master() == Ok(1) { Ok(()) } else { Err(format!("{failover:?}")) }
    });
}

#[test]
fn the_last_complete_replica_can_be_elected_without_its_page_as_the_error_advises() {
    let dir = tempdir_on_build_disk();
    let mut set = replica_set_with_long_timeouts(dir.path());
    leave_last_complete_replica_without_page(&mut set, dir.path());
    ServerId::NAME_SERVERS
        .into_iter()
        .chain([Replica(1)])
        .for_each(|server| set.start_or_resume(server));
    elect_last_complete_replica(&mut set);
    ServerId::ALL.into_iter().for_each(|server| set.start_or_resume(server));
    set.wait_until_in_sync();
    assert_stored(&mut set, 400);
}

#[test]
fn the_last_complete_replica_without_its_page_keeps_its_log_as_the_masters_grows() {
    let dir = tempdir_on_build_disk();
    let mut set = replica_set_with_long_timeouts(dir.path());
    leave_last_complete_replica_without_page(&mut set, dir.path());
    let assert_not_truncated = |set: &mut SupervisedCluster| {
        set.start_or_resume(Replica(1));
        set.wait_until("it refuses to truncate", |set| {
            let log = set.process(Replica(1)).log();
            let has_refused = |shard| {
                log.lines().any(|line| line.contains("their last copy") && line.ends_with(shard))
            };
            if ["shard=0", "shard=1"].into_iter().all(has_refused) { Ok(()) } else { Err(log) }
        });
    };
    ServerId::ALL.into_iter().for_each(|server| set.start_or_resume(server));
    assert_not_truncated(&mut set);
    set.kill(&[Replica(1)]);
    (0..3).for_each(|_| send_until_acked(&set, numbered_messages(0..200)));
    assert_not_truncated(&mut set);
    elect_last_complete_replica(&mut set);
    set.wait_until_in_sync();
    assert_stored(&mut set, 400);
}
