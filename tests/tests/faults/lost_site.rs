//! Two replica sets back up to SeaweedFS, lose every data directory, and are restored as
//! `docs/operating/restore.md` says.

use ringmq::{Queue, Resolution};
use ringmq_test_kit::messages::{read_topic, wait_for_topic};
use ringmq_test_kit::{Cluster, ServerProcess, TestServer, eventually};
use ringmq_tests::backup::{ACCESS_KEY, BackupCommandRunner};
use ringmq_tests::chaos::oracle::{TrafficKind, check_with_excuses};
use ringmq_tests::chaos::{ChaosTraffic, observe_delivery};
use ringmq_tests::random::SeededRng;
use ringmq_tests::transactions::{LocalOutcome, local_outcome};
use ringmq_tests::{FIRST_SET, elected_set, print_uncaptured};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

const SECOND_SET: &str = "broker-b";
const BACKUP_INTERVAL: Duration = Duration::from_secs(3);
/// The first master of one replica set, and a slave of the other.
const BACKED_UP_REPLICAS: [&str; 2] = ["broker-a-0", "broker-b-1"];
const BROKER_FLAGS: &[&str] = &[
    "--snapshot-bytes=1 MiB",
    "--transaction-timeout=1s",
    "--transaction-check-interval=1s",
    "--max-transaction-checks=200",
];
/// Set when the test runs in its own network namespace, which has only loopback.
const ISOLATED_ENV: &str = "TEST_IS_ISOLATED";

#[test]
fn a_cluster_is_restored_from_seaweedfs() {
    if std::env::var_os(ISOLATED_ENV).is_none() {
        let mut rerun = Command::new("unshare");
        rerun.args(["--net", "sh", "-ec", "ip link set lo up; exec \"$@\"", "sh"]);
        rerun.arg(std::env::current_exe().unwrap()).args(["lost_site::", "--nocapture"]);
        assert!(rerun.env(ISOLATED_ENV, "1").status().unwrap().success());
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (store, host) = start_seaweedfs(dir.path());
    let set = create_cluster(&host.directory.join("old"));
    start_supervised(&set);
    ringmq_until_ok(&set, "topic create deleted --queues 1 --broker broker-a");
    ringmq_until_ok(&set, "topic create second --queues 1 --broker broker-b");
    ringmq_until_ok(&set, "topic produce deleted --count 20");
    ringmq_until_ok(&set, "user create root --administrator yes --no-password");
    let traffic = ChaosTraffic::start(&set);
    let backups = back_up_under_faults(&set, &traffic, &store, &host);
    let before_deletion = host.restore_points(&backup_url(BACKED_UP_REPLICAS[0])).pop().unwrap();
    ringmq_until_ok(&set, "topic rm deleted --yes");

    let offsets = committed_offsets(&set);
    let timers = far_future_timer_ids(&set);
    assert!(!timers.is_empty() && offsets.values().any(|offset| *offset > 0));
    let expected = traffic.due_messages(true);
    sleep(2 * BACKUP_INTERVAL);
    drop(backups);
    drop(set);
    std::fs::remove_dir_all(host.directory.join("old")).unwrap();

    let set = create_cluster(&host.directory.join("new"));
    for (replica, name) in BACKED_UP_REPLICAS.into_iter().zip([FIRST_SET, SECOND_SET]) {
        let directory = set.broker(name).directory();
        host.json(&format!("copy {} {} --broker-id 0", backup_url(replica), directory.display()));
    }
    start_supervised(&set);
    let checker = set.client().producer(TrafficKind::Transactional.topic());
    let checker = checker.transactional(|record| async move {
        match local_outcome(observe_delivery(&record).number) {
            LocalOutcome::Succeeds => Resolution::Commit,
            LocalOutcome::Fails => Resolution::Rollback,
        }
    });
    let _checker = set.block_on(checker.build()).unwrap();
    let count = set.supervise_until("all messages are back", || {
        let read = |kind: TrafficKind| {
            set.pull_topic(kind.topic()).iter().flatten().map(observe_delivery).collect()
        };
        let stored = TrafficKind::ALL.map(read);
        let verdict = check_with_excuses(&expected, &traffic.excused(), &stored, &stored);
        if verdict.is_clean() { Ok(verdict.acknowledged) } else { Err(verdict.describe()) }
    });
    let restored = committed_offsets(&set);
    assert!(offsets.iter().all(|(queue, at)| restored[queue] >= *at), "{offsets:?} {restored:?}");
    assert!(timers.is_subset(&far_future_timer_ids(&set)));
    ringmq_until_ok(&set, "user describe root");
    ringmq_until_ok(&set, "topic produce second --count 1");
    assert!(set.pull_topic("deleted").is_err());
    drop(set);

    let earlier = Cluster::single().build();
    let (url, directory) = (backup_url(BACKED_UP_REPLICAS[0]), earlier.first_broker().directory());
    host.json(&format!("copy {url} {} --at {before_deletion}", directory.display()));
    earlier.start_all();
    earlier.run(async |client| {
        wait_for_topic(&client, "deleted").await;
        assert_eq!(read_topic(&client, "deleted").await[&0].len(), 20);
    });
    print_uncaptured(format!(
        "{count} messages, {} timers and {} offsets are back",
        timers.len(),
        offsets.len()
    ));
}

/// Kills a backup ten times, with a failover, a queue move and a frozen store in between. Returns
/// the running backups.
fn back_up_under_faults(
    set: &Cluster,
    traffic: &ChaosTraffic,
    store: &ServerProcess,
    host: &BackupCommandRunner,
) -> [ServerProcess; 2] {
    let start = |replica: &str| {
        let line = format!(
            "copy old/{replica} {} --every {BACKUP_INTERVAL:?} --keep 30s",
            backup_url(replica)
        );
        let mut command = host.command(&line);
        command.env("AWS_TIMEOUT", "2s");
        ServerProcess::spawn(&format!("backup-{replica}"), command).unwrap()
    };
    let mut backups = BACKED_UP_REPLICAS.map(start);
    // A new SeaweedFS takes no object for some seconds, and the faults must meet a backup that exists.
    for replica in BACKED_UP_REPLICAS {
        eventually("there is a first point", || {
            sleep(Duration::from_millis(500));
            !host.restore_points(&backup_url(replica)).is_empty()
        });
    }
    let mut random = SeededRng::new(1);
    for kill in 0..10 {
        // A backup begins with a round, so an early kill interrupts one.
        sleep(Duration::from_millis(random.below(400)));
        backups[kill / 5].kill_and_read_log();
        backups[kill / 5] = start(BACKED_UP_REPLICAS[kill / 5]);
        match kill {
            2 => {
                set.first_broker().kill();
                eventually("a slave takes over", || {
                    set.elected_master(FIRST_SET).is_ok_and(|it| it != 0)
                });
                traffic.wait_for_more_acks(set);
                set.first_broker().spawn();
                set.wait_until_healed(FIRST_SET);
            }
            4 => move_queue(set),
            7 => {
                let logged = backups[0].log().len();
                store.freeze();
                eventually("a round fails", || backups[0].log()[logged..].contains("timed out"));
                traffic.wait_for_more_acks(set);
                store.thaw();
            }
            _ => {}
        }
    }
    for replica in BACKED_UP_REPLICAS {
        let newest = host.restore_points(&backup_url(replica)).pop();
        eventually("the backup continues", || {
            host.restore_points(&backup_url(replica)).pop() > newest
        });
    }
    backups
}

fn move_queue(set: &Cluster) {
    let admin = set.client().admin();
    let queues = [Queue::new(TrafficKind::Ordered.topic(), FIRST_SET, 1)];
    let plan = set.block_on(admin.plan_moves(&queues, SECOND_SET)).unwrap();
    set.block_on(admin.begin_moves(&plan)).unwrap();
    eventually("the queue has moved", || {
        let stats = set.block_on(admin.topic_stats(TrafficKind::Ordered.topic()));
        stats.iter().flatten().any(|it| it.queue == queues[0] && **it.queue.host() == *SECOND_SET)
    });
}

fn backup_url(replica: &str) -> String {
    format!("s3://backups/{replica}")
}

fn create_cluster(dir: &Path) -> Cluster {
    std::fs::create_dir(dir).unwrap();
    let builder = elected_set().replica_set(SECOND_SET, 3).broker_flags(BROKER_FLAGS);
    builder.gateway().gateway().access_control().directory(dir).build()
}

/// Starts all servers at once, as their service managers would.
fn start_supervised(set: &Cluster) {
    set.servers().for_each(TestServer::spawn);
    set.wait_until_healed(FIRST_SET);
}

fn start_seaweedfs(dir: &Path) -> (ServerProcess, BackupCommandRunner) {
    let credentials = json!([{ "accessKey": ACCESS_KEY, "secretKey": ACCESS_KEY }]);
    let identity = json!({ "name": "tests", "credentials": credentials, "actions": ["Admin"] });
    let keys = json!({ "identities": [identity] });
    std::fs::write(dir.join("keys.json"), keys.to_string()).unwrap();
    let mut weed = Command::new("weed");
    weed.current_dir(dir).args(["server", "-dir=.", "-ip=127.0.0.1", "-master.telemetry=false"]);
    weed.args(["-s3", "-s3.config=keys.json", "-master.volumeSizeLimitMB=1024", "-volume.max=64"]);
    let store = ServerProcess::spawn("weed", weed).expect("conda-forge's seaweedfs is installed");
    let endpoint = std::net::SocketAddr::from(([127, 0, 0, 1], 8333));
    eventually("the bucket is created", || {
        sleep(Duration::from_millis(500));
        let mut curl = Command::new("curl");
        curl.args(["-sf", "--noproxy", "*", "-XPUT", "--aws-sigv4", "aws:amz:us-east-1:s3"]);
        curl.args([format!("-u{ACCESS_KEY}:{ACCESS_KEY}"), format!("http://{endpoint}/backups")]);
        curl.output().unwrap().status.success()
    });
    (store, BackupCommandRunner { directory: dir.to_owned(), endpoint })
}

/// Repeats a command until it succeeds. Returns its JSON, if it has any.
fn ringmq_until_ok(set: &Cluster, line: &str) -> Value {
    let command = set.cli(line).args(["-o", "json", "--user", "$server", "--password-file"]);
    let command = command.arg(set.directory().join("key"));
    set.supervise_until(line, || match command.output() {
        output if output.code == Some(0) => {
            Ok(serde_json::from_str(&output.stdout).unwrap_or_default())
        }
        output => Err(output.stderr),
    })
}

fn committed_offsets(set: &Cluster) -> BTreeMap<String, u64> {
    let groups = TrafficKind::ALL
        .map(|kind| ringmq_until_ok(set, &format!("group describe {}", kind.topic())));
    let queues = groups.iter().flat_map(|group| group["queues"].as_array().unwrap());
    let name = |it: &Value| format!("{} {} {}", it["topic"], it["broker"], it["queue"]);
    queues.map(|it| (name(it), it["committed_offset"].as_u64().unwrap_or(0))).collect()
}

/// The IDs of the delayed messages that are due after the test.
fn far_future_timer_ids(set: &Cluster) -> BTreeSet<String> {
    let listed = ringmq_until_ok(set, "timer ls --max 10000");
    let delay_ms = |it: &Value| it["due_ms"].as_i64().unwrap() - it["stored_ms"].as_i64().unwrap();
    let distant = listed["timers"].as_array().unwrap().iter().filter(|it| delay_ms(it) > 3_600_000);
    distant.map(|it| it["message_id"].to_string()).collect()
}
