//! Incremental backups to an object store that fails, and restores from it.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::fake_s3::FakeS3;
use ringmq::{Message, TopicSpec};
use ringmq_tests::backup::BackupHost;
use ringmq_tests::cli::{Ran, ringmq};
use ringmq_tests::random::Random;
use ringmq_tests::server::Process;
use ringmq_tests::site::{Site, read_topic, send_all, wait_for_topic};
use ringmq_tests::wait::{eventually, eventually_ok};
use ringmq_tests::{damage, rounds};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;
use std::time::Duration;

const FLAGS: &[&str] = &[
    "--snapshot-bytes=256 KiB",
    "--snapshot-pause=50ms",
    "--hole-bytes-min=64 KiB",
    "--staging-bytes=4 MiB",
    "--flush=async",
];
const URL: &str = "s3://b/a";
const BACK_UP: &str = "copy data s3://b/a";

/// A broker with the topics `kept` and `expiring`, and a store.
struct Fixture {
    site: Site,
    store: FakeS3,
    host: BackupHost,
    /// The bodies in `kept`.
    sent: Vec<String>,
    random: Random,
}

impl Fixture {
    fn new(seed: u64) -> Fixture {
        let folder = tempfile::tempdir().unwrap();
        let store = FakeS3::start(seed);
        let host = BackupHost { folder: folder.path().to_owned(), endpoint: store.address };
        let disk = host.folder.join("disk");
        std::fs::create_dir(&disk).unwrap();
        let disk = format!("--extra-data-dirs={}", disk.display());
        let flags = if seed % 4 == 3 { [FLAGS, &[disk.as_str()]].concat() } else { FLAGS.to_vec() };
        let site = Site::new(&host.folder, &flags).owning(folder);
        site.run(async |client| {
            let topic = TopicSpec::new("expiring").queues(2).retention(Duration::from_millis(300));
            client.admin().create_topic(topic).await.unwrap();
            client.admin().create_topic(TopicSpec::new("kept").queues(1)).await.unwrap();
        });
        Fixture { site, store, host, sent: Vec::new(), random: Random::new(seed) }
    }

    /// Sends this many messages of 4 KB to `expiring`, and one to `kept`.
    fn send(&mut self, expiring: u64) {
        let body = format!("body-{}", self.random.number());
        self.site.run(async |client| {
            wait_for_topic(&client, "kept").await;
            let producer = client.producer("p").build().await.unwrap();
            send_all(&producer, (0..expiring).map(|_| Message::new("expiring", vec![7; 4000])))
                .await;
            send_all(&producer, [Message::new("kept", body.clone())]).await;
        });
        self.sent.push(body);
    }

    fn back_up(&self, key: &str) -> u64 {
        self.host.json(BACK_UP)["restore_point"][key].as_u64().unwrap()
    }

    /// The bodies in `kept` of a broker that starts from a restore point.
    fn restored(&self, at: &str) -> Vec<String> {
        let folder = tempfile::tempdir().unwrap();
        self.host.json(&format!("copy {URL} {}/data --at {at}", folder.path().display()));
        let site = Site::new(folder.path(), FLAGS);
        let queues = site.run(async |client| {
            wait_for_topic(&client, "kept").await;
            read_topic(&client, "kept").await
        });
        assert!(!site.broker().log().contains("corrupt"), "{}", site.broker().log());
        queues.values().flatten().map(|it| String::from_utf8_lossy(it.body()).into()).collect()
    }

    fn assert_fails(&self, line: &str, code: i32, text: &str) {
        let ran = self.host.run(line);
        assert!(ran.code == Some(code) && ran.err.contains(text), "{line}: {ran:?}");
    }
}

#[test]
fn every_listed_point_is_whole_however_the_store_fails() {
    for seed in 0..rounds("TEST_BACKUP_SEEDS", 1, 24) {
        eprintln!("[test] seed {seed}");
        let mut it = Fixture::new(seed);
        let data = it.host.folder.join("data");
        let older = it.host.folder.join("older");
        let mut expected = std::collections::BTreeMap::new();
        for step in 0..8 {
            // The log loses what was backed up, and continues differently, as after a failover.
            if it.random.once_in(4) && seed % 4 != 3 {
                it.host.json("copy data older");
                it.send(200);
                it.host.json(BACK_UP);
                expected.insert(it.host.points(URL).pop().unwrap(), it.sent.clone());
                it.sent.pop();
                it.site.kill(0);
                std::fs::remove_dir_all(&data).unwrap();
                std::fs::rename(&older, &data).unwrap();
                it.site.restart(0);
            }
            let count = it.random.below(500);
            it.send(count);
            let is_killed = it.random.once_in(4);
            if is_killed {
                it.site.kill(0);
            }
            let failing_percent = if step == 7 { 0 } else { *it.random.pick(&[0, 5, 20]) };
            it.store.bucket().failing_percent = failing_percent;
            let keep = *it.random.pick(&["0s", "1s", "1h"]);
            let before = expected.keys().next_back().cloned();
            let ran = it.host.run(&format!("{BACK_UP} --keep {keep}"));
            it.store.bucket().failing_percent = 0;
            let points = it.host.points(URL);
            assert!(before.iter().all(|time| points.contains(time)), "{before:?} is deleted");
            match ran.code {
                Some(0) => assert!(points.last() > before.as_ref(), "{ran:?}"),
                _ => assert!(failing_percent > 0 && ran.err.contains(URL), "{ran:?}"),
            }
            for time in &points {
                expected.entry(time.clone()).or_insert_with(|| it.sent.clone());
            }
            // Deletions endanger the oldest point, and failed uploads the newest.
            let checked = if step % 2 == 0 { points.first() } else { points.last() };
            if let Some(time) = checked {
                assert_eq!(it.restored(time), expected[time], "seed {seed}, step {step}");
            }
            if is_killed {
                it.site.restart(0);
            }
        }
    }
}

#[test]
fn units_that_an_older_log_has_in_place_of_holes_are_uploaded() {
    let mut it = Fixture::new(0);
    it.send(0);
    it.site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        client.admin().create_topic(TopicSpec::new("bulk").queues(2)).await.unwrap();
        send_all(&producer, (0..1000).map(|_| Message::new("bulk", vec![7; 4000]))).await;
        it.host.json("copy data older");
        client.admin().delete_topic("bulk").await.unwrap();
    });
    eventually("the first segments are punched or retired", || {
        it.send(100);
        (0..2).all(|shard| {
            let name = format!("data/shard-000{shard}/00000000000000000000.log");
            let file = it.host.folder.join(name).metadata().ok();
            file.is_none_or(|file| file.blocks() * 512 < file.len() / 2)
        })
    });
    it.host.json(BACK_UP);
    it.host.json("copy older s3://b/a --take-over");
    assert_eq!(it.restored("-0s"), it.sent[..1]);
}

#[test]
fn a_round_uploads_what_is_new_and_expired_data_leaves_the_store() {
    let mut it = Fixture::new(3);
    it.site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        client.admin().create_topic(TopicSpec::new("bulk").queues(2)).await.unwrap();
        send_all(&producer, [Message::new("kept", "first")]).await;
        for _ in 0..4 {
            send_all(&producer, (0..1000).map(|_| Message::new("bulk", vec![7; 4000]))).await;
            assert!((4_000_000..4_800_000).contains(&it.back_up("uploaded_bytes")));
        }
        client.admin().delete_topic("bulk").await.unwrap();
    });
    it.sent.push("first".to_owned());
    eventually("the store shrinks", || {
        it.send(100);
        it.host.json(&format!("{BACK_UP} --keep 0s"));
        it.store.bucket().objects.values().map(Vec::len).sum::<usize>() < 8_000_000
    });
    assert_eq!(it.restored("-0s"), it.sent);
}

#[test]
fn a_bad_object_is_named_with_the_newest_whole_point_and_uploaded_again() {
    let mut it = Fixture::new(0);
    for _ in 0..3 {
        it.send(0);
        it.host.json(BACK_UP);
    }
    let points = it.host.points(URL);
    let intact = it.store.bucket().objects.clone();
    for name in intact.keys().filter(|name| name.contains("/0000000003-")) {
        it.store.bucket().objects.get_mut(name).unwrap()[0] ^= 1;
        it.assert_fails("verify s3://b/a", 1, &format!("{name} is corrupt"));
        it.assert_fails("copy s3://b/a new", 1, &format!("--at {}", points[1]));
        assert!(!it.host.folder.join("new").exists());
        it.store.bucket().objects.clone_from(&intact);
    }
    let has_second = |content: &[u8]| String::from_utf8_lossy(content).contains(&it.sent[1]);
    let (name, _) = intact.iter().find(|(_, content)| has_second(content)).unwrap();
    it.store.bucket().objects.remove(name);
    std::fs::create_dir_all(it.host.folder.join("new/lost+found")).unwrap();
    it.assert_fails("copy s3://b/a new", 1, &format!("{name} is missing"));
    assert_eq!(std::fs::read_dir(it.host.folder.join("new")).unwrap().count(), 1);
    it.assert_fails("copy s3://b/a new", 1, &format!("--at {}", points[0]));
    assert_eq!(it.restored(&points[0]), it.sent[..1]);
    it.host.json(BACK_UP);
    assert_eq!(it.restored("-0s"), it.sent);
}

#[test]
fn corruption_is_reported_and_a_repair_is_uploaded() {
    let mut it = Fixture::new(0);
    it.send(0);
    it.site.stop(0);
    let segment = it.host.folder.join("data/shard-0000/00000000000000000000.log");
    damage::flip(&segment, 8 * (4096 + 20));
    it.assert_fails(BACK_UP, 1, "1 corrupt range");
    it.assert_fails("copy s3://b/a new", 1, "1 corrupt range");
    damage::flip(&segment, 8 * (4096 + 20));
    assert_eq!(it.back_up("corrupt_ranges"), 0);
    assert_eq!(it.restored("-0s"), it.sent);
}

#[test]
fn a_frozen_or_full_store_shows_in_the_metrics_and_costs_no_point() {
    let mut it = Fixture::new(0);
    let mut command =
        it.host.command(&format!("{BACK_UP} --every 100ms --http-listen 127.0.0.1:0"));
    command.env("AWS_TIMEOUT", "200ms");
    let backup = Process::spawn("backup", command).unwrap();
    eventually("it listens", || backup.log().contains("/metrics"));
    let address = backup.log().split('/').nth(2).unwrap().to_owned();
    let metric = |name: &str| {
        let mut stream = std::net::TcpStream::connect(&address).unwrap();
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
        let text = std::io::read_to_string(stream).unwrap();
        let prefix = format!("ringmq_backup_{name} ");
        text.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap().parse::<f64>().unwrap()
    };
    eventually("there is a point", || metric("age_seconds").is_finite());
    assert_eq!(metric("interval_seconds"), 0.1);
    it.assert_fails(BACK_UP, 1, "another process");
    let mut frozen = it.store.bucket();
    eventually("a round fails", || metric("failures_total") > 0.0 && metric("age_seconds") > 0.5);
    frozen.is_full = true;
    drop(frozen);
    let points = it.host.points(URL);
    it.send(10);
    let failures = metric("failures_total");
    eventually("more rounds fail", || metric("failures_total") > failures + 1.0);
    assert_eq!(it.host.points(URL), points);
    it.store.bucket().is_full = false;
    eventually_ok("it recovers", || match it.host.points(URL).len() > points.len() + 1 {
        true => Ok(()),
        false => Err(backup.log()),
    });
    it.store.bucket().objects.clear();
    eventually("it uploads everything again", || it.host.run("verify s3://b/a").code == Some(0));
    assert_eq!(backup.terminate(), Some(0));
    assert_eq!(it.restored("-0s"), it.sent);
}

#[test]
fn bad_settings_and_the_prefix_of_another_log_are_refused() {
    let mut it = Fixture::new(0);
    // Even a client that wrongly asked for credentials would reach only the test's store.
    let metadata = format!("http://{}", it.store.address);
    let mut keyless = it.host.command(BACK_UP);
    keyless.env("AWS_METADATA_ENDPOINT", metadata);
    let ran = Ran::of(keyless.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY"));
    assert!(ran.code == Some(2) && ran.err.contains("no keys"), "{ran:?}");
    let schemeless = it.store.address.to_string();
    for (name, value) in
        [("AWS_ACCESS_KEY_ID", "key\n"), ("AWS_REGION", "a b"), ("AWS_ENDPOINT_URL", &*schemeless)]
    {
        let ran = Ran::of(it.host.command(BACK_UP).env(name, value));
        assert!(ran.code == Some(2) && ran.err.contains(name), "{ran:?}");
    }
    it.assert_fails("copy data s3:///a", 2, "s3://BUCKET/PREFIX");
    it.assert_fails("copy data s3:/b/a", 2, "s3://BUCKET/PREFIX");
    it.assert_fails("copy data file://mnt/b", 2, "file:///DIRECTORY");
    it.assert_fails("copy data file://./data/b", 2, "is inside");
    it.assert_fails("copy data s3://b/a --keep 7", 2, "its unit");
    assert_eq!(it.store.bucket().requests, 0);

    it.host.json("copy data older");
    it.send(0);
    it.host.json(BACK_UP);
    it.assert_fails("copy older s3://b/a", 1, "behind its backup");
    let _other = Site::of(&it.host.folder, &["other"], &[]);
    it.assert_fails("copy other s3://b/a --keep 0s", 2, "--take-over");
    it.host.json("copy other s3://b/a --take-over");
    it.assert_fails(&format!("{BACK_UP} --every 1s"), 2, "--take-over");
    assert_eq!(it.host.points(URL).len(), 2);
    it.host.json("copy s3://b/a new --broker-id 2");
    assert_eq!(it.host.json("inspect new")["log"]["identity"]["broker_id"], 2);
}

#[test]
fn a_restore_names_the_brokers_that_queues_have_moved_to() {
    let mut it = Fixture::new(0);
    it.send(0);
    it.site = it.site.with_brokers(&["b"], FLAGS);
    it.site.run(async |_| {});
    it.host.json(BACK_UP);
    assert!(!it.host.run("copy s3://b/a before").err.contains("moved"));
    let retired = ringmq(&it.site.namesrv(), "cluster retire broker-a --yes");
    assert_eq!(retired.code, Some(0), "{retired:?}");
    it.host.json(BACK_UP);
    let ran = it.host.run("copy s3://b/a after -q");
    assert!(ran.code == Some(0) && ran.err.contains("a queue moved to b at 2"), "{ran:?}");
}

#[test]
fn a_backup_of_format_1_is_restored() {
    let folder = tempfile::tempdir().unwrap();
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/samples/backup-format-1.tar.gz");
    assert_eq!(
        Ran::of(Command::new("tar").current_dir(&folder).args(["xzf", sample])).code,
        Some(0)
    );
    let host = BackupHost { folder: folder.path().to_owned(), endpoint: FakeS3::start(0).address };
    assert_eq!(host.points("file://./store").len(), 2);
    assert!(host.run("verify store").err.contains("file:///"));
    host.json("copy file://./store data");
    Site::new(folder.path(), &[]).run(async |client| {
        wait_for_topic(&client, "kept").await;
        assert_eq!(read_topic(&client, "kept").await[&0].len(), 6);
    });
}
