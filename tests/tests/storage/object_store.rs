//! Incremental backups to an object store that fails, and restores from it.

use super::backup_faults::backup_metric;
use super::backup_history;
use super::support::{start_on, unpack_sample};
use ringmq::{Client, Message, TopicSpec};
use ringmq_test_kit::messages::{
    create_topic, read_topic, send_bodies, send_messages, stored_bodies, wait_for_topic,
};
use ringmq_test_kit::{
    Cluster, CommandOutput, SMALL_SEGMENTS, ServerProcess, TestServer, eventually, eventually_ok,
};
use ringmq_test_support::extent::{replay_on_panic, seeds_or};
use ringmq_tests::backup::BackupCommandRunner;
use ringmq_tests::corruption;
use ringmq_tests::fake_s3::FakeS3;
use ringmq_tests::random::SeededRng;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const FLAGS: &[&str] = &[
    "--snapshot-bytes=256 KiB",
    "--snapshot-pause=50ms",
    "--hole-bytes-min=64 KiB",
    "--staging-bytes=4 MiB",
    "--flush=async",
];
pub(super) const URL: &str = "s3://b/a";
pub(super) const BACKUP_COMMAND: &str = "copy data s3://b/a";

/// A broker with the topics `kept` and `expiring`, and a fake object store.
pub(super) struct BackupFixture {
    pub(super) cluster: Cluster,
    pub(super) store: FakeS3,
    pub(super) host: BackupCommandRunner,
    /// The bodies sent to the topic `kept`.
    pub(super) kept_topic_bodies: Vec<String>,
    pub(super) random: SeededRng,
}

impl BackupFixture {
    pub(super) fn new(seed: u64) -> BackupFixture {
        let expiring = TopicSpec::new("expiring").queues(2).retention(Duration::from_millis(300));
        let builder = Cluster::builder().broker("broker-a").broker_flags(FLAGS);
        let cluster = builder.topic_with(expiring).topic("kept", 1).build();
        let store = FakeS3::start(seed);
        let host = BackupCommandRunner {
            directory: cluster.directory().to_owned(),
            endpoint: store.address,
        };
        let broker = cluster.first_broker();
        broker.set_flags(&SMALL_SEGMENTS);
        broker.set_flag("--data-dir", host.directory.join("data").display());
        if seed % 4 == 3 {
            let disk = host.directory.join("disk");
            std::fs::create_dir(&disk).unwrap();
            broker.set_flag("--extra-data-dirs", disk.display());
        }
        cluster.start_all();
        let random = SeededRng::new(seed);
        BackupFixture { cluster, store, host, kept_topic_bodies: Vec::new(), random }
    }

    /// Sends this many messages of 4 KB to `expiring`, and one to `kept`.
    pub(super) fn send(&mut self, expiring_count: u64) {
        let body = format!("body-{}", self.random.next_u64());
        self.cluster.run(async |client| {
            wait_for_topic(&client, "kept").await;
            send_filler(&client, "expiring", expiring_count).await;
            send_bodies(&client, "kept", [&body]).await;
        });
        self.kept_topic_bodies.push(body);
    }

    /// Runs a backup, and returns the field `restore_point_field` of its restore point.
    fn back_up_and_read_field(&self, restore_point_field: &str) -> u64 {
        self.host.json(BACKUP_COMMAND)["restore_point"][restore_point_field].as_u64().unwrap()
    }

    /// The bodies in `kept` of a broker that starts from a restore point.
    pub(super) fn restore_and_read(&self, restore_point: &str) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        self.host.json(&format!("copy {URL} {}/data --at {restore_point}", dir.path().display()));
        read_restored(&dir.path().join("data"))
    }

    pub(super) fn assert_fails(&self, line: &str, code: i32, text: &str) {
        assert_says(&mut self.host.command(line), code, text);
    }
}

/// Runs a command, and asserts its exit code and that its standard error has this text.
#[track_caller]
pub(super) fn assert_says(command: &mut Command, code: i32, text: &str) -> CommandOutput {
    let output = CommandOutput::capture(command);
    assert!(output.code == Some(code) && output.stderr.contains(text), "{command:?}: {output:?}");
    output
}

/// Sends this many messages of 4 KB.
pub(super) async fn send_filler(client: &Client, topic: &str, count: u64) {
    send_messages(client, (0..count).map(|_| Message::new(topic, vec![7; 4000]))).await;
}

/// The bodies in `kept` of a broker that starts with this directory, which it uses up.
pub(super) fn read_restored(data: &Path) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::rename(data, dir.path().join("data")).unwrap();
    let cluster = start_on(Cluster::single().broker_flags(FLAGS), &dir.path().join("data"));
    let bodies = cluster.run(async |client| {
        wait_for_topic(&client, "kept").await;
        stored_bodies(&client, "kept").await
    });
    let log = cluster.first_broker().log();
    assert!(!log.contains("corrupt"), "{log}");
    bodies
}

#[test]
fn every_listed_restore_point_is_complete_however_the_store_fails() {
    for seed in seeds_or(0..2) {
        replay_on_panic(seed, |seed| {
            let findings = backup_history::run(seed);
            assert!(findings.is_empty(), "{}", findings.join("\n"));
        });
    }
}

#[test]
fn units_that_an_older_log_has_in_place_of_holes_are_uploaded() {
    let mut it = BackupFixture::new(0);
    it.send(0);
    it.cluster.run(async |client| {
        create_topic(&client, "bulk", 2).await;
        send_filler(&client, "bulk", 1000).await;
        it.host.json("copy data older");
        client.admin().delete_topic("bulk").await.unwrap();
    });
    eventually("the first segments are punched or retired", || {
        it.send(100);
        (0..2).all(|shard| {
            let name = format!("data/shard-000{shard}/00000000000000000000.log");
            let file = it.host.directory.join(name).metadata().ok();
            file.is_none_or(|file| file.blocks() * 512 < file.len() / 2)
        })
    });
    it.host.json(BACKUP_COMMAND);
    it.host.json("copy older s3://b/a --take-over");
    assert_eq!(it.restore_and_read("-0s"), it.kept_topic_bodies[..1]);
}

#[test]
fn a_round_uploads_what_is_new_and_expired_data_leaves_the_store() {
    let mut fixture = BackupFixture::new(3);
    fixture.cluster.run(async |client| {
        create_topic(&client, "bulk", 2).await;
        send_bodies(&client, "kept", ["first"]).await;
        for _ in 0..4 {
            send_filler(&client, "bulk", 1000).await;
            let uploaded = fixture.back_up_and_read_field("uploaded_bytes");
            assert!((4_000_000..4_800_000).contains(&uploaded));
        }
        client.admin().delete_topic("bulk").await.unwrap();
    });
    fixture.kept_topic_bodies.push("first".to_owned());
    eventually("the store shrinks", || {
        fixture.send(100);
        fixture.host.json(&format!("{BACKUP_COMMAND} --keep 0s"));
        fixture.store.bucket().objects.values().map(Vec::len).sum::<usize>() < 8_000_000
    });
    assert_eq!(fixture.restore_and_read("-0s"), fixture.kept_topic_bodies);
}

#[test]
fn a_bad_object_is_reported_with_the_newest_intact_point_and_uploaded_again() {
    let mut fixture = BackupFixture::new(0);
    for _ in 0..3 {
        fixture.send(0);
        fixture.host.json(BACKUP_COMMAND);
    }
    let points = fixture.host.restore_points(URL);
    let intact = fixture.store.bucket().objects.clone();
    for name in intact.keys().filter(|name| name.contains("/0000000003-")) {
        fixture.store.bucket().objects.get_mut(name).unwrap()[0] ^= 1;
        fixture.assert_fails("verify s3://b/a", 1, &format!("{name} is corrupt"));
        fixture.assert_fails("copy s3://b/a new", 1, &format!("--at {}", points[1]));
        assert!(!fixture.host.directory.join("new/ringmq.toml").exists());
        // The next restore would not need the objects that this one has downloaded.
        let _ = std::fs::remove_dir_all(fixture.host.directory.join("new"));
        fixture.store.bucket().objects.clone_from(&intact);
    }
    let has_second =
        |content: &[u8]| String::from_utf8_lossy(content).contains(&fixture.kept_topic_bodies[1]);
    let (name, _) = intact.iter().find(|(_, content)| has_second(content)).unwrap();
    fixture.store.bucket().objects.remove(name);
    std::fs::create_dir_all(fixture.host.directory.join("new/lost+found")).unwrap();
    fixture.assert_fails("copy s3://b/a new", 1, &format!("{name} is missing"));
    fixture.assert_fails("copy s3://b/a new", 1, &format!("--at {}", points[0]));
    fixture.host.json(&format!("copy s3://b/a new --at {}", points[0]));
    assert_eq!(read_restored(&fixture.host.directory.join("new")), fixture.kept_topic_bodies[..1]);
    fixture.host.json(BACKUP_COMMAND);
    assert_eq!(fixture.restore_and_read("-0s"), fixture.kept_topic_bodies);
}

#[test]
fn corruption_is_reported_and_a_repair_is_uploaded() {
    let mut fixture = BackupFixture::new(0);
    fixture.send(0);
    fixture.cluster.first_broker().stop();
    let segment = fixture.host.directory.join("data/shard-0000/00000000000000000000.log");
    corruption::flip_bit(&segment, 8 * (4096 + 20));
    fixture.assert_fails(BACKUP_COMMAND, 1, "1 corrupt range");
    fixture.assert_fails("copy s3://b/a new", 1, "1 corrupt range");
    corruption::flip_bit(&segment, 8 * (4096 + 20));
    assert_eq!(fixture.back_up_and_read_field("corrupt_ranges"), 0);
    assert_eq!(fixture.restore_and_read("-0s"), fixture.kept_topic_bodies);
}

#[test]
fn a_frozen_or_full_store_shows_in_the_metrics_and_loses_no_restore_point() {
    let mut fixture = BackupFixture::new(0);
    let mut command =
        fixture.host.command(&format!("{BACKUP_COMMAND} --every 100ms --http-listen 127.0.0.1:0"));
    command.env("AWS_TIMEOUT", "200ms");
    let backup = ServerProcess::spawn("backup", command).unwrap();
    let metric = |name: &str| backup_metric(&backup, name);
    eventually("there is a point", || metric("age_seconds").is_finite());
    assert_eq!(metric("interval_seconds"), 0.1);
    fixture.assert_fails(BACKUP_COMMAND, 1, "another process");
    let mut frozen = fixture.store.bucket();
    eventually("a round fails", || metric("failures_total") > 0.0 && metric("age_seconds") > 0.5);
    frozen.is_full = true;
    drop(frozen);
    let points = fixture.host.restore_points(URL);
    fixture.send(10);
    let failures = metric("failures_total");
    eventually("more rounds fail", || metric("failures_total") > failures + 1.0);
    assert_eq!(fixture.host.restore_points(URL), points);
    fixture.store.bucket().is_full = false;
    eventually_ok("it recovers", || {
        match fixture.host.restore_points(URL).len() > points.len() + 1 {
            true => Ok(()),
            false => Err(backup.log()),
        }
    });
    fixture.store.bucket().objects.clear();
    eventually("it uploads everything again", || {
        fixture.host.run("verify s3://b/a").code == Some(0)
    });
    assert_eq!(backup.terminate(), Some(0));
    assert_eq!(fixture.restore_and_read("-0s"), fixture.kept_topic_bodies);
}

#[test]
fn a_directory_is_cleared_of_partial_uploads_and_not_refilled_while_unmounted() {
    let fixture = BackupFixture::new(0);
    let [store, unmounted] = ["store", "unmounted"].map(|name| fixture.host.directory.join(name));
    let point_count = || fixture.host.restore_points("file://./store").len();
    fixture.assert_fails("copy data file://./store", 3, "create the directory first");
    std::fs::create_dir(&store).unwrap();
    fixture.host.json("copy data file://./store");
    let object = std::fs::read_dir(store.join("data")).unwrap().next().unwrap().unwrap().path();
    let partial = format!("{}#1", object.display());
    std::fs::write(&partial, "partial").unwrap();
    let start_backup = || {
        let command = fixture.host.command("copy data file://./store --every 2s");
        ServerProcess::spawn("backup", command).unwrap()
    };
    let backup = start_backup();
    eventually("there is a second point", || point_count() >= 2);
    std::fs::rename(&store, &unmounted).unwrap();
    // If the directory is the mount point itself, an empty one stays.
    std::fs::create_dir_all(&store).unwrap();
    backup.wait_for_output("has lost its restore points");
    assert_eq!(point_count(), 0);
    let remount = || {
        std::fs::rename(&unmounted, &store).unwrap();
        let before = point_count();
        eventually("it continues", || point_count() > before);
    };
    std::fs::remove_dir_all(&store).unwrap();
    remount();
    assert!(object.exists() && !std::fs::exists(partial).unwrap());

    drop(backup);
    std::fs::rename(&store, &unmounted).unwrap();
    let backup = start_backup();
    backup.wait_for_output("mount its file system");
    assert!(!store.exists());
    remount();
}

#[test]
fn bad_settings_and_the_prefix_of_another_log_are_rejected() {
    let mut fixture = BackupFixture::new(0);
    // Even a client that wrongly asked for credentials would reach only the test's store.
    let metadata = format!("http://{}", fixture.store.address);
    let mut keyless = fixture.host.command(BACKUP_COMMAND);
    keyless.env("AWS_METADATA_ENDPOINT", metadata);
    keyless.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY");
    assert_says(&mut keyless, 2, "no keys");
    let schemeless = fixture.store.address.to_string();
    for (name, value) in
        [("AWS_ACCESS_KEY_ID", "key\n"), ("AWS_REGION", "a b"), ("AWS_ENDPOINT_URL", &*schemeless)]
    {
        assert_says(fixture.host.command(BACKUP_COMMAND).env(name, value), 2, name);
    }
    fixture.assert_fails("copy data s3:///a", 2, "s3://BUCKET/PREFIX");
    fixture.assert_fails("copy data s3:/b/a", 2, "s3://BUCKET/PREFIX");
    fixture.assert_fails("copy data file://mnt/b", 2, "file:///DIRECTORY");
    fixture.assert_fails("copy data file://./data/b", 2, "is inside");
    fixture.assert_fails("copy data s3://b/a --keep 7", 2, "its unit");
    assert_eq!(fixture.store.bucket().requests, 0);

    fixture.host.json("copy data older");
    fixture.send(0);
    fixture.host.json(BACKUP_COMMAND);
    fixture.assert_fails("copy older s3://b/a", 1, "behind its backup");
    let _other = TestServer::broker("other", &fixture.host.directory.join("other")).started();
    fixture.assert_fails("copy other s3://b/a --keep 0s", 2, "--take-over");
    fixture.host.json("copy other s3://b/a --take-over");
    fixture.assert_fails(&format!("{BACKUP_COMMAND} --every 1s"), 2, "--take-over");
    assert_eq!(fixture.host.restore_points(URL).len(), 2);
    fixture.host.json("copy s3://b/a new --broker-id 2");
    assert_eq!(fixture.host.json("inspect new")["log"]["identity"]["broker_id"], 2);
}

#[test]
fn a_restore_names_the_targets_of_moves_and_refuses_their_points_from_before() {
    let mut fixture = BackupFixture::new(0);
    fixture.send(0);
    fixture.cluster.add_broker("b", &[]);
    fixture.cluster.wait_for_registrations();
    fixture.host.json(BACKUP_COMMAND);
    fixture.host.json("copy b-0 s3://b/b");
    assert!(!fixture.host.run("copy s3://b/a before").stderr.contains("moved"));
    fixture.cluster.cli("cluster retire broker-a --yes").succeeds();
    fixture.host.json(BACKUP_COMMAND);
    assert_says(&mut fixture.host.command("copy s3://b/a after -q"), 0, "a queue moved to b at 2");

    let restore = "copy s3://b/a fitting --with-backup s3://b/a --with-backup s3://b/b";
    let refused = assert_says(&mut fixture.host.command(restore), 1, "neither broker");
    let at = refused.stderr.split_once("--at ").unwrap().1.split_once(';').unwrap().0;
    fixture.host.json(&format!("{restore} --at {at}"));
    assert_eq!(read_restored(&fixture.host.directory.join("fitting")), fixture.kept_topic_bodies);
    eventually("a later point of the target fits", || {
        fixture.host.json("copy b-0 s3://b/b");
        let output = fixture.host.run("copy s3://b/a newest --with-backup s3://b/b");
        output.code == Some(0) && !output.stderr.contains("moved")
    });
}

#[test]
fn a_backup_of_format_1_is_restored() {
    let dir = unpack_sample("backup-format-1");
    let host = BackupCommandRunner {
        directory: dir.path().to_owned(),
        endpoint: FakeS3::start(0).address,
    };
    assert_eq!(host.restore_points("file://./store").len(), 2);
    assert!(host.run("verify store").stderr.contains("file:///"));
    host.json("copy file://./store data");
    start_on(Cluster::single(), &dir.path().join("data")).run(async |client| {
        wait_for_topic(&client, "kept").await;
        assert_eq!(read_topic(&client, "kept").await[&0].len(), 6);
    });
}
