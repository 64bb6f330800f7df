//! Two replica sets back up to SeaweedFS, lose every data directory, and return as
//! `docs/operating/backup.md` says.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Queue, Resolution};
use ringmq_tests::backup::{BackupHost, KEY};
use ringmq_tests::chaos::judge::{Kind, judge};
use ringmq_tests::chaos::{Traffic, sighting};
use ringmq_tests::random::Random;
use ringmq_tests::replica_set::{ReplicaSet, SECOND_SET, SET, Server};
use ringmq_tests::server::Process;
use ringmq_tests::site::{Site, read_topic, wait_for_topic};
use ringmq_tests::transactions::{Local, local};
use ringmq_tests::wait::eventually;
use ringmq_tests::{cli, say};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(3);
/// The first master of one set, and a slave of the other.
const BACKED_UP: [usize; 2] = [0, 4];
const FLAGS: &[&str] = &[
    "--snapshot-bytes=1 MiB",
    "--transaction-timeout=1s",
    "--transaction-check-interval=1s",
    "--max-transaction-checks=200",
];
/// Set when the test runs in a network of its own, which has only loopback.
const ISOLATED: &str = "TEST_IS_ISOLATED";

#[test]
fn a_cluster_returns_from_seaweedfs() {
    if std::env::var_os(ISOLATED).is_none() {
        let mut again = Command::new("unshare");
        again.args(["--net", "sh", "-ec", "ip link set lo up; exec \"$@\"", "sh"]);
        again.arg(std::env::current_exe().unwrap()).args(["lost_site::", "--nocapture"]);
        assert!(again.env(ISOLATED, "1").status().unwrap().success());
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let (store, host) = seaweedfs(folder.path());
    let mut set = cluster(&host.folder.join("old"));
    set.start_all();
    ringmq(&mut set, "topic create deleted --queues 1 --broker broker-a");
    ringmq(&mut set, "topic create second --queues 1 --broker broker-b");
    ringmq(&mut set, "topic produce deleted --count 20");
    ringmq(&mut set, "user create root --administrator yes --no-password");
    let traffic = Traffic::start(&mut set);
    let backups = suffer(&mut set, &traffic, &store, &host);
    let before_deletion = host.points(&url(0)).pop().unwrap();
    ringmq(&mut set, "topic rm deleted --yes");

    let offsets = committed_offsets(&mut set);
    let timers = distant_timers(&mut set);
    assert!(!timers.is_empty() && offsets.values().any(|offset| *offset > 0));
    let owed = traffic.owed(true);
    sleep(2 * INTERVAL);
    drop(backups);
    drop(set);
    std::fs::remove_dir_all(host.folder.join("old")).unwrap();

    let mut set = cluster(&host.folder.join("new"));
    for number in BACKED_UP {
        host.json(&format!("copy {} new/replica-{} --broker-id 0", url(number), number / 3 * 3));
    }
    set.start_all();
    let checker = set.client().producer(Kind::Transactional.topic());
    let checker = checker.transactional(|record| async move {
        match local(sighting(&record).number) {
            Local::Succeeds => Resolution::Commit,
            Local::Fails => Resolution::Rollback,
        }
    });
    let _checker = set.runtime.block_on(checker.build()).unwrap();
    let count = set.wait("all messages are back", |set| {
        let read = |kind: Kind| set.read(kind.topic()).iter().flatten().map(sighting).collect();
        let stored = Kind::ALL.map(read);
        let verdict = judge(&owed, &stored, &stored);
        if verdict.is_clean() { Ok(verdict.acknowledged) } else { Err(verdict.describe()) }
    });
    let restored = committed_offsets(&mut set);
    assert!(offsets.iter().all(|(queue, at)| restored[queue] >= *at), "{offsets:?} {restored:?}");
    assert!(timers.is_subset(&distant_timers(&mut set)));
    ringmq(&mut set, "user describe root");
    ringmq(&mut set, "topic produce second --count 1");
    assert!(set.read("deleted").is_err());
    drop(set);

    host.json(&format!("copy {} before/data --at {before_deletion}", url(0)));
    Site::new(&host.folder.join("before"), &[]).run(async |client| {
        wait_for_topic(&client, "deleted").await;
        assert_eq!(read_topic(&client, "deleted").await[&0].len(), 20);
    });
    say(format!(
        "{count} messages, {} timers and {} offsets are back",
        timers.len(),
        offsets.len()
    ));
}

/// Ten kills of a backup, with a failover, a move and a frozen store. Returns the running backups.
fn suffer(
    set: &mut ReplicaSet,
    traffic: &Traffic,
    store: &Process,
    host: &BackupHost,
) -> [Process; 2] {
    let start = |number: usize| {
        let line =
            format!("copy old/replica-{number} {} --every {INTERVAL:?} --keep 30s", url(number));
        let mut command = host.command(&line);
        command.env("AWS_TIMEOUT", "2s");
        Process::spawn(&format!("backup-{number}"), command).unwrap()
    };
    let mut backups = BACKED_UP.map(start);
    // A new SeaweedFS takes no object for some seconds, and the faults must meet a backup that exists.
    for number in BACKED_UP {
        eventually("there is a first point", || {
            sleep(Duration::from_millis(500));
            !host.points(&url(number)).is_empty()
        });
    }
    let mut random = Random::new(1);
    for kill in 0..10 {
        // A backup begins with a round, so an early kill interrupts one.
        sleep(Duration::from_millis(random.below(400)));
        backups[kill / 5].end();
        backups[kill / 5] = start(BACKED_UP[kill / 5]);
        match kill {
            2 => {
                set.kill(&[Server::Replica(0)]);
                eventually("a slave takes over", || set.master().is_ok_and(|master| master != 0));
                traffic.wait_for_more(set);
                set.start(Server::Replica(0));
                set.wait_until_healed();
            }
            4 => move_queue(set),
            7 => {
                let logged = backups[0].log().len();
                store.freeze();
                eventually("a round fails", || backups[0].log()[logged..].contains("timed out"));
                traffic.wait_for_more(set);
                store.thaw();
            }
            _ => {}
        }
    }
    for number in BACKED_UP {
        let newest = host.points(&url(number)).pop();
        eventually("the backup continues", || host.points(&url(number)).pop() > newest);
    }
    backups
}

fn move_queue(set: &mut ReplicaSet) {
    let admin = set.client().admin();
    let queues = [Queue::new(Kind::Ordered.topic(), SET, 1)];
    let plan = set.runtime.block_on(admin.plan_moves(&queues, SECOND_SET)).unwrap();
    set.runtime.block_on(admin.begin_moves(&plan)).unwrap();
    eventually("the queue has moved", || {
        let stats = set.runtime.block_on(admin.topic_stats(Kind::Ordered.topic()));
        stats.iter().flatten().any(|it| it.queue == queues[0] && **it.queue.host() == *SECOND_SET)
    });
}

fn url(replica: usize) -> String {
    format!("s3://backups/replica-{replica}")
}

fn cluster(folder: &Path) -> ReplicaSet {
    std::fs::create_dir(folder).unwrap();
    let mut set = ReplicaSet::with_gateways(folder);
    (0..6).for_each(|number| set.add_flags(Server::Replica(number), FLAGS));
    set
}

fn seaweedfs(folder: &Path) -> (Process, BackupHost) {
    let credentials = json!([{ "accessKey": KEY, "secretKey": KEY }]);
    let identity = json!({ "name": "tests", "credentials": credentials, "actions": ["Admin"] });
    let keys = json!({ "identities": [identity] });
    std::fs::write(folder.join("keys.json"), keys.to_string()).unwrap();
    let mut weed = Command::new("weed");
    weed.current_dir(folder).args(["server", "-dir=.", "-ip=127.0.0.1", "-master.telemetry=false"]);
    weed.args(["-s3", "-s3.config=keys.json", "-master.volumeSizeLimitMB=1024", "-volume.max=64"]);
    let store = Process::spawn("weed", weed).expect("conda-forge's seaweedfs is installed");
    let endpoint = std::net::SocketAddr::from(([127, 0, 0, 1], 8333));
    eventually("the bucket is created", || {
        sleep(Duration::from_millis(500));
        let mut curl = Command::new("curl");
        curl.args(["-sf", "--noproxy", "*", "-XPUT", "--aws-sigv4", "aws:amz:us-east-1:s3"]);
        curl.args([format!("-u{KEY}:{KEY}"), format!("http://{endpoint}/backups")]);
        curl.output().unwrap().status.success()
    });
    (store, BackupHost { folder: folder.to_owned(), endpoint })
}

/// Repeats a command until it succeeds. Returns its JSON, if it has any.
fn ringmq(set: &mut ReplicaSet, line: &str) -> Value {
    let key = set.directory(Server::Replica(0)).with_file_name("key");
    let line = format!("{line} -o json --user $server --password-file {}", key.display());
    set.wait(&line, |set| match cli::ringmq(&set.namesrv(), &line) {
        ran if ran.code == Some(0) => Ok(serde_json::from_str(&ran.out).unwrap_or_default()),
        ran => Err(ran.err),
    })
}

fn committed_offsets(set: &mut ReplicaSet) -> BTreeMap<String, u64> {
    let groups = Kind::ALL.map(|kind| ringmq(set, &format!("group describe {}", kind.topic())));
    let queues = groups.iter().flat_map(|group| group["queues"].as_array().unwrap());
    let name = |it: &Value| format!("{} {} {}", it["topic"], it["broker"], it["queue"]);
    queues.map(|it| (name(it), it["committed_offset"].as_u64().unwrap_or(0))).collect()
}

/// The IDs of the delayed messages that are due after the test.
fn distant_timers(set: &mut ReplicaSet) -> BTreeSet<String> {
    let listed = ringmq(set, "timer ls --max 10000");
    let delay_ms = |it: &Value| it["due_ms"].as_i64().unwrap() - it["stored_ms"].as_i64().unwrap();
    let distant = listed["timers"].as_array().unwrap().iter().filter(|it| delay_ms(it) > 3_600_000);
    distant.map(|it| it["message_id"].to_string()).collect()
}
