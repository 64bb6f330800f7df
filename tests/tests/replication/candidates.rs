//! Master election: a replica that is stale, partitioned, out of disk space or whose clock is ahead
//! does not become or stay master while a better one exists.
#![cfg(target_os = "linux")]

use ringmq::{ErrorKind, Message, MessageType, TopicSpec};
use ringmq_test_kit::{
    Cluster, ClusterBuilder, TestServer, WAIT_TIMEOUT, assert_contains, eventually, kill_together,
    run_checked, until_ok,
};
use ringmq_tests::elected::{
    back_up, kill_master, replica, resume_with_name_servers, wait_for_next_master,
};
use ringmq_tests::{FIRST_SET, RETURN_WAIT, corruption, elected_set};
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
fn tempdir_on_build_disk() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

pub(super) fn create_topic(set: &Cluster, topic: &str) {
    set.supervise_until("the topic is created", || {
        let topic = TopicSpec::new(topic).queues(4).message_type(MessageType::Unspecified);
        match set.block_on(set.client().admin().create_topic(topic)) {
            Err(error) if error.kind() != ErrorKind::Exists => Err(error.to_string()),
            _ => Ok(()),
        }
    });
}

/// Starts the servers with replica 0 as the master, and sends the numbers below 200.
pub(super) fn start_with_messages(set: Cluster) -> Cluster {
    set.start_all();
    set.wait_until_healed(FIRST_SET);
    create_topic(&set, TOPIC);
    send_until_acked(&set, numbered_messages(0..200));
    // On a busy machine there may have been an election.
    make_master(&set, 0);
    set
}

/// Returns when the replica set has healed with this replica as its master.
fn make_master(set: &Cluster, number: u32) {
    set.supervise_until(&format!("replica {number} is the master"), || {
        if set.wait_until_healed(FIRST_SET) == number as usize {
            return Ok(());
        }
        let failover = set.block_on(set.client().admin().fail_over(FIRST_SET, Some(number), false));
        Err(format!("{failover:?}"))
    });
}

pub(super) fn numbered_messages(range: Range<u64>) -> Vec<Message> {
    range.map(|number| Message::new(TOPIC, format!("{number:300}"))).collect()
}

/// Sends messages until each is acknowledged with `SendOk`.
pub(super) fn send_until_acked(set: &Cluster, messages: Vec<Message>) {
    set.block_on(async {
        let producer = set.client().producer("p").build().await.unwrap();
        until_ok("the messages are acknowledged", async || {
            let mut deliveries = Vec::new();
            for message in &messages {
                deliveries.push(producer.enqueue(message.clone()).await?);
            }
            // `close` would report the failures of dropped deliveries.
            let mut result = Ok::<(), ringmq::Error>(());
            for delivery in deliveries {
                result = result.and(delivery.await.map(drop));
            }
            result
        })
        .await;
        producer.close(WAIT_TIMEOUT).await.unwrap();
    });
}

/// Waits until the topic has the numbers below `end`, and no others.
pub(super) fn assert_stored(set: &Cluster, end: u64) {
    let all: BTreeSet<u64> = (0..end).collect();
    set.supervise_until("every acknowledged message is there", || {
        let number = |body: &[u8]| String::from_utf8_lossy(body).trim().parse::<u64>().unwrap();
        let records = set.pull_topic(TOPIC).map_err(|error| error.to_string())?;
        let found: BTreeSet<u64> = records.iter().map(|it| number(it.body())).collect();
        assert!(found.is_subset(&all), "delivered early: {:?}", found.difference(&all));
        if found == all { Ok(()) } else { Err(format!("{} of {end}", found.len())) }
    });
}

/// Asserts that another replica replaces the master 0, takes messages, and has all earlier ones.
fn assert_master_is_replaced(set: &Cluster) {
    wait_for_next_master(set, 0);
    send_until_acked(set, numbered_messages(200..400));
    assert_stored(set, 400);
}

/// Kills the master when no slave has a longer log than the other, so that replica 1 would win by
/// its number. Returns the next master.
fn kill_master_and_await_next(set: &Cluster) -> usize {
    set.wait_until_healed(FIRST_SET);
    set.supervise_until("the logs are equally long", || {
        let status = set.controller_status(FIRST_SET)?;
        let ends: BTreeSet<u64> = status.replicas.iter().map(|replica| replica.log_end).collect();
        if ends.len() == 1 { Ok(()) } else { Err(format!("{status:?}")) }
    });
    kill_master(set, 0)
}

/// A replica set with long timeouts, so that its in-sync replicas and master stay the same on a
/// busy machine.
pub(super) fn with_long_timeouts() -> ClusterBuilder {
    let builder = elected_set().name_server_flags(&["--replica-silence=2s"]);
    builder.broker_flags(&["--replica-silence=10s", "--replica-lag=10s"])
}

/// Removes the directories of these servers, which do not run.
pub(super) fn wipe<'a>(servers: impl IntoIterator<Item = &'a TestServer>) {
    servers.into_iter().for_each(|server| corruption::wipe(&server.directory()));
}

/// Starts or thaws all servers, and asserts that they recover the numbers below `end`.
fn assert_all_recover(set: &Cluster, end: u64) {
    set.servers().for_each(TestServer::spawn_or_thaw);
    set.wait_until_healed(FIRST_SET);
    assert_stored(set, end);
}

/// Asserts that new clients are told that the replica set has no master, and not that its topic is
/// missing.
fn assert_unavailable(set: &Cluster) {
    const REASON: &str = "replica set broker-a has no master";
    let timeout = Duration::from_millis(500);
    set.supervise_until("clients name the replica set", || {
        let errors = set.block_on(async {
            let client = set.client_builder().request_timeout(timeout);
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
        let text = set.cli("--timeout=500ms topic ls").exits_with(5).stderr;
        // On a busy machine, a name server may miss the short timeout.
        let is_named =
            text.contains(REASON) && errors.iter().all(|it| it.to_string().contains(REASON));
        if is_named { Ok(()) } else { Err(format!("{errors:?}, {text}")) }
    });
}

/// Asserts that a new broker of another cluster is not mistaken for replica 2 with a lost disk,
/// which would end the wait for that replica.
fn assert_other_cluster_is_rejected(set: &Cluster) {
    let stranger = TestServer::broker(FIRST_SET, &set.directory().join("stranger"));
    stranger.set_flags(&["--namesrv", set.namesrv()]);
    stranger.set_flags(&["--cluster=other", "--role=slave", "--broker-id=2"]);
    stranger.spawn();
    set.supervise_until("the controller rejects it", || {
        let status = set.block_on(set.client().admin().controller());
        let status = status.map_err(|error| error.to_string())?;
        let is_rejected = status.rejected.iter().any(|reason| reason.contains("is in other"));
        if is_rejected { Ok(()) } else { Err(format!("{status:?}")) }
    });
}

/// After a crash of all servers, starts the name servers and the replica `stale`, which has lost
/// some of the 400 messages, and the other replicas only when every wait of the controller is over.
/// `check` runs just before that.
fn assert_stale_replica_not_elected(set: &Cluster, stale: usize, check: fn(&Cluster)) {
    resume_with_name_servers(set, &[stale]);
    set.supervise_until("the controller hears of the stale replica", || {
        let status = set.controller_status(FIRST_SET)?;
        let replica = status.replicas.iter().find(|replica| replica.number as usize == stale);
        replica.and_then(|replica| replica.idle).map(drop).ok_or_else(|| format!("{status:?}"))
    });
    let registered_at = Instant::now();
    while registered_at.elapsed() < CONTROLLER_STARTUP_WAIT + RETURN_WAIT {
        assert_ne!(set.elected_master(FIRST_SET), Ok(stale), "the stale replica was elected");
        std::thread::park_timeout(Duration::from_millis(200));
    }
    check(set);
    assert_all_recover(set, 400);
    let log = set.logs().to_lowercase();
    let advises_discarding = |line: &&str| {
        let verbs = ["remove ", "delete ", "move "];
        line.contains("directory") && verbs.iter().any(|verb| line.contains(verb))
    };
    assert_eq!(log.lines().find(advises_discarding), None, "a server advises discarding data");
}

/// promise: ack-is-durable
#[test]
fn a_slave_restored_from_an_old_backup_is_not_elected_after_a_full_outage() {
    let set = start_with_messages(with_long_timeouts().build());
    let backup = set.directory().join("backup");
    back_up(replica(&set, 1), &backup);
    send_until_acked(&set, numbered_messages(200..400));
    set.wait_until_healed(FIRST_SET);
    kill_together(set.servers());
    corruption::copy_directory(&backup, &replica(&set, 1).directory());
    assert_stale_replica_not_elected(&set, 1, assert_unavailable);
}

/// promise: ack-is-durable
#[test]
fn a_slave_with_a_shortened_segment_is_not_elected_after_a_full_outage() {
    let set = start_with_messages(with_long_timeouts().build());
    send_until_acked(&set, numbered_messages(200..400));
    set.wait_until_healed(FIRST_SET);
    kill_together(set.servers());
    for shard in 0..2 {
        let (segment, bytes) =
            corruption::shard_files_with_used_len(&replica(&set, 1).directory(), shard, ".log")
                .remove(0);
        corruption::truncate(&segment, (bytes / 2).next_multiple_of(4096));
    }
    assert_stale_replica_not_elected(&set, 1, assert_other_cluster_is_rejected);
}

/// promise: ack-is-durable
#[test]
fn a_former_master_is_not_elected_after_all_name_servers_lost_their_disks() {
    let set = start_with_messages(with_long_timeouts().build());
    kill_master_and_await_next(&set);
    send_until_acked(&set, numbered_messages(200..400));
    kill_together(set.servers());
    wipe(set.name_servers());
    assert_stale_replica_not_elected(&set, 0, assert_unavailable);
}

/// promise: ack-is-durable
#[test]
fn an_empty_master_waits_for_slaves_not_yet_registered_with_new_name_servers() {
    let set = start_with_messages(with_long_timeouts().build());
    // Frozen slaves simulate the backoff between two connection attempts.
    set.replicas(FIRST_SET)[1..].iter().for_each(|slave| slave.freeze());
    let wiped = || set.name_servers().iter().chain([replica(&set, 0)]);
    kill_together(wiped());
    wipe(wiped());
    set.name_servers().iter().for_each(TestServer::spawn);
    set.supervise_until("the controller has a leader", || {
        let status = set.block_on(set.client().admin().controller());
        status.map_err(|error| error.to_string())?.leader.ok_or_else(String::new)
    });
    replica(&set, 0).set_env("RINGMQ_LOG", "info");
    replica(&set, 0).spawn_or_thaw();
    set.supervise_until("it has asked the name servers", || {
        let log = replica(&set, 0).log();
        let has_queried =
            log.contains("the data directory is empty") || set.controller_status(FIRST_SET).is_ok();
        has_queried.then_some(()).ok_or(log)
    });
    assert_all_recover(&set, 200);
}

#[test]
fn name_servers_that_lose_their_disks_during_an_election_elect_a_master() {
    let set = start_with_messages(with_long_timeouts().build());
    // The election waits for the frozen replica. A handover would wait before the election.
    replica(&set, 1).freeze();
    set.block_on(set.client().admin().fail_over(FIRST_SET, Some(1), true)).unwrap();
    set.supervise_until("the master steps down", || {
        let brokers = set.block_on(set.client().admin().brokers());
        let brokers = brokers.map_err(|error| error.to_string())?;
        let master = replica(&set, 0).address().to_string();
        let is_slave = brokers.iter().any(|it| it.address == master && it.broker_id > 0);
        if is_slave { Ok(()) } else { Err(format!("{brokers:?}")) }
    });
    kill_together(set.name_servers());
    replica(&set, 1).thaw();
    wipe(set.name_servers());
    assert_all_recover(&set, 200);
}

#[test]
fn a_master_that_is_cut_off_from_both_slaves_is_replaced() {
    let set = start_with_messages(elected_set().proxies().build());
    let proxy = replica(&set, 0).proxy();
    // Slaves connect to their master, so the two slaves can still reach each other.
    proxy.partition().set(true);
    assert_master_is_replaced(&set);
    proxy.partition().set(false);
    set.wait_until_healed(FIRST_SET);
    // `cluster failover` returns only when the new master serves requests.
    set.cli(&format!("--timeout=20s cluster failover {FIRST_SET} --to=0")).eventually_succeeds();
    let brokers = set.block_on(set.client().admin().brokers()).unwrap();
    let master = brokers.iter().find(|broker| broker.broker_id == 0).map(|it| &it.address);
    assert_eq!(master, Some(&proxy.address().to_string()), "{brokers:?}");
    assert_stored(&set, 400);
}

/// Starts a replica set, and then makes the disk of one replica full: of the two limits on free
/// space the lower one applies, and only this replica has no low limit in bytes.
fn start_with_full_disk(dir: &Path, full: usize) -> Cluster {
    let set = with_long_timeouts().directory(dir).build();
    let file = dir.join("broker.toml");
    std::fs::write(&file, "disk_free_percent = 0\n").unwrap();
    replica(&set, full).set_flag("--config", file.display());
    replica(&set, full).set_flag("--disk-free-bytes", "1000 TiB");
    let set = start_with_messages(set);
    let command = set.cli(&format!("config set {FIRST_SET} disk_free_percent=100"));
    set.supervise_until("the disk is full", || {
        let metric = |name| replica(&set, full).metric(name);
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
    let set = start_with_full_disk(dir.path(), 1);
    assert_eq!(kill_master_and_await_next(&set), 2, "the replica with space is the master");
    assert_stored(&set, 200);
}

#[test]
fn a_master_with_a_full_disk_is_replaced() {
    let dir = tempdir_on_build_disk();
    let set = start_with_full_disk(dir.path(), 0);
    assert_master_is_replaced(&set);
}

#[test]
fn a_master_that_loses_one_of_its_disks_is_replaced() {
    let set = with_long_timeouts().build();
    let extra = set.directory().join("extra");
    replica(&set, 0).set_flag("--extra-data-dirs", extra.display());
    let set = start_with_messages(set);
    std::fs::rename(&extra, set.directory().join("unmounted")).unwrap();
    // Nothing may restart it meanwhile, because it refuses to start without that disk.
    eventually("another replica is elected", || {
        set.elected_master(FIRST_SET).is_ok_and(|master| master != 0)
    });
    replica(&set, 0).kill();
    assert_master_is_replaced(&set);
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
    run_checked(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]));
    let set = with_long_timeouts().broker_flags(&["--delay-hold=0"]).build();
    replica(&set, 1).set_env("LD_PRELOAD", &library);
    let set = start_with_messages(set);
    let delayed = |range, delay| -> Vec<Message> {
        numbered_messages(range).into_iter().map(|message| message.deliver_after(delay)).collect()
    };
    send_until_acked(&set, delayed(1000..1020, Duration::from_secs(86_400)));
    assert_eq!(
        kill_master_and_await_next(&set),
        2,
        "the replica with the right time is the master"
    );
    // Timers fire in order of due time, so prematurely delivered messages would arrive before
    // these.
    send_until_acked(&set, delayed(200..220, Duration::from_millis(500)));
    assert_stored(&set, 220);
}

/// Leaves all servers down. Only replica 1 has all 400 messages, and an operator has removed its
/// corrupt replica pages with their markers.
fn leave_last_complete_replica_without_page() -> Cluster {
    let set = start_with_messages(with_long_timeouts().build());
    let backup = |number: usize| set.directory().join(format!("backup-{number}"));
    [0, 2].into_iter().for_each(|number| back_up(replica(&set, number), &backup(number)));
    send_until_acked(&set, numbered_messages(200..400));
    set.wait_until_healed(FIRST_SET);
    kill_together(set.servers());
    for number in [0, 2] {
        corruption::copy_directory(&backup(number), &replica(&set, number).directory());
    }
    for shard in ["shard-0000", "shard-0001"] {
        for file in ["replica", "replicated"] {
            std::fs::remove_file(replica(&set, 1).directory().join(shard).join(file)).unwrap();
        }
    }
    set
}

fn elect_last_complete_replica(set: &Cluster) {
    set.supervise_until("replica 1 is elected", || {
        let failover =
            set.cli(&format!("cluster failover {FIRST_SET} --to=1 --accept-loss --yes")).output();
        if set.elected_master(FIRST_SET) == Ok(1) { Ok(()) } else { Err(format!("{failover:?}")) }
    });
}

#[test]
fn the_last_complete_replica_can_be_elected_without_its_page_as_the_error_advises() {
    let set = leave_last_complete_replica_without_page();
    resume_with_name_servers(&set, &[1]);
    elect_last_complete_replica(&set);
    assert_all_recover(&set, 400);
}

#[test]
fn the_last_complete_replica_without_its_page_keeps_its_log_as_the_masters_grows() {
    let set = leave_last_complete_replica_without_page();
    let assert_not_truncated = || {
        replica(&set, 1).spawn_or_thaw();
        set.supervise_until("it refuses to truncate", || {
            let log = replica(&set, 1).log();
            let has_refused = |shard| {
                log.lines().any(|line| line.contains("their last copy") && line.ends_with(shard))
            };
            if ["shard=0", "shard=1"].into_iter().all(has_refused) { Ok(()) } else { Err(log) }
        });
    };
    set.servers().for_each(TestServer::spawn_or_thaw);
    assert_not_truncated();
    replica(&set, 1).kill();
    (0..3).for_each(|_| send_until_acked(&set, numbered_messages(0..200)));
    assert_not_truncated();
    elect_last_complete_replica(&set);
    set.wait_until_healed(FIRST_SET);
    assert_stored(&set, 400);
}

#[test]
fn a_new_master_names_the_source_of_its_role_and_warns_if_it_ends_synchronous_replication() {
    const WARNING: &str = "replication is no longer synchronous";
    let set = start_with_messages(with_long_timeouts().build());
    replica(&set, 2).remove_flag("--role");
    replica(&set, 2).stop_and_restart();
    let role_after_failover_to = |number| {
        make_master(&set, number);
        set.cli(&format!("config show {FIRST_SET} role")).eventually_succeeds()
    };

    for (number, source) in [(1, "the replica set"), (2, "default")] {
        assert_contains(role_after_failover_to(number), &[" auto ", source]);
        assert!(!replica(&set, number as usize).log().contains(WARNING));
    }

    replica(&set, 1).set_flags(&["--role=async_master"]);
    replica(&set, 1).stop_and_restart();
    assert_contains(role_after_failover_to(1), &[" async_master ", "--role"]);
    assert!(replica(&set, 1).log().contains(WARNING));
    assert!(
        role_after_failover_to(2).contains(" auto "),
        "asynchronous replication is not inherited"
    );
}
