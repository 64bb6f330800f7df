//! A backup says how old its data is and keeps a whole point, and a restore outlasts its store's
//! faults.

use super::object_store::{
    BACKUP_COMMAND, BackupFixture, URL, assert_says, read_restored, send_filler,
};
use ringmq_test_kit::messages::create_topic;
use ringmq_test_kit::{
    Cluster, CommandOutput, ServerProcess, TestServer, eventually, files_in, run_checked,
};
use ringmq_tests::backup::BackupCommandRunner;
use ringmq_tests::fake_s3::{FakeS3, StoreFaults, StoreOutage};
use std::io::Write as _;
use std::time::SystemTime;

pub(super) const DAY_SECONDS: i64 = 86_400;

pub(super) fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// A metric of a continuous backup.
pub(super) fn backup_metric(backup: &ServerProcess, name: &str) -> f64 {
    backup.wait_for_output("/metrics");
    let log = backup.log();
    let address = log.split_once("http://").unwrap().1.split('/').next().unwrap();
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let text = std::io::read_to_string(stream).unwrap();
    let prefix = format!("ringmq_backup_{name} ");
    text.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap().parse().unwrap()
}

/// A fixture with one restore point of several segments.
fn backed_up_segments() -> BackupFixture {
    let mut fixture = BackupFixture::new(0);
    fixture.cluster.run(async |client| {
        create_topic(&client, "bulk", 2).await;
        send_filler(&client, "bulk", 2000).await;
    });
    fixture.send(0);
    fixture.host.json(BACKUP_COMMAND);
    fixture
}

/// Flips a bit in the chunk that has the last message of `kept`. Returns its name.
fn corrupt_newest_message(fixture: &BackupFixture) -> String {
    let body = fixture.kept_topic_bodies.last().unwrap();
    let objects = &mut fixture.store.bucket().objects;
    let mut chunks = objects.iter_mut();
    let (name, content) =
        chunks.find(|(_, it)| String::from_utf8_lossy(it).contains(body)).unwrap();
    content[0] ^= 1;
    name.clone()
}

#[test]
fn the_data_time_advances_for_an_idle_slave_and_stands_while_it_is_cut_off_or_stopped() {
    let cluster = Cluster::builder().replica_set("a", 2).broker_flags(&["--min-in-sync=1"]);
    let cluster = cluster.proxies().topic("orders", 2).start();
    let [master, slave] = cluster.replicas("a") else { panic!("there are two replicas") };
    let store = FakeS3::start(0);
    let host =
        BackupCommandRunner { directory: cluster.directory().to_owned(), endpoint: store.address };
    let data_time_ms = |replica: &str| {
        let printed = host.json(&format!("copy {replica} s3://b/{replica}"));
        let listed = &host.json(&format!("inspect s3://b/{replica}"))["backup"];
        let time = &printed["restore_point"]["data_time_ms"];
        let points = listed["restore_points"].as_array().unwrap();
        assert_eq!(points.last().unwrap()["data_time_ms"], *time);
        assert_eq!(listed["newest"]["data_time_ms"], *time);
        time.as_u64().unwrap()
    };
    let advances = |replica: &str| {
        let since_ms = now_ms();
        eventually("the data time advances", || data_time_ms(replica) > since_ms);
    };
    cluster.send_numbered("orders", 100);
    advances("a-1");

    master.proxy().stall();
    // The slave may still be reading what the proxy has passed on.
    let reports_lag = || slave.metric("ringmq_replica_lag_seconds") > 3.0;
    eventually("the slave misses its master", reports_lag);
    advances("a-0");
    let cut_off_ms = now_ms();
    eventually("the master's time is later", || data_time_ms("a-0") > cut_off_ms + 1_200);
    assert!(data_time_ms("a-1") <= cut_off_ms);
    master.proxy().heal();
    advances("a-1");

    slave.kill();
    let stopped_ms = now_ms();
    cluster.send_numbered("orders", 100);
    assert!(data_time_ms("a-1") <= stopped_ms);
    let line = "copy a-1 s3://b/a-1 --every 100ms --http-listen 127.0.0.1:0";
    let backup = ServerProcess::spawn("backup", host.command_with_clock_error(line, 60)).unwrap();
    backup.wait_for_output("stopped, cut off or lagging");
    assert!((60.0..f64::MAX).contains(&backup_metric(&backup, "data_age_seconds")));
    eventually("the points are young", || backup_metric(&backup, "age_seconds") < 60.0);
}

#[test]
fn a_wrong_clock_deletes_no_restore_point_and_does_not_stop_later_deletions() {
    for error in [2 * DAY_SECONDS, -2 * DAY_SECONDS] {
        let fixture = BackupFixture::new(0);
        let back_up = |keep: &str, error: i64| {
            let line = format!("{BACKUP_COMMAND} --keep {keep}");
            run_checked(&mut fixture.host.command_with_clock_error(&line, error));
            fixture.host.restore_points(URL)
        };
        for (count, error) in (1..).zip([0, 0, error, error, error, 0, 0]) {
            assert_eq!(back_up("24h", error).len(), count);
        }
        let points = fixture.host.restore_points(URL);
        let restored = fixture.host.run(&format!("copy {URL} new --at {}", points[1]));
        assert!(
            restored.stderr.contains(&format!("restored the point {}", points[1])),
            "{restored:?}"
        );
        eventually("the points expire", || !back_up("1ms", 0).contains(&points[6]));
    }
}

#[test]
fn a_corrupt_chunk_keeps_the_last_whole_point_and_is_uploaded_again() {
    for flags in ["", " --every 50ms"] {
        let mut fixture = BackupFixture::new(0);
        for _ in 0..2 {
            fixture.send(0);
            fixture.host.json(BACKUP_COMMAND);
        }
        let whole = fixture.host.restore_points(URL).remove(0);
        let corrupt = corrupt_newest_message(&fixture);
        let command = || fixture.host.command(&format!("{BACKUP_COMMAND} --keep 0s{flags}"));
        let backup = ServerProcess::spawn("backup", command()).unwrap();
        backup.wait_for_output(&format!("{corrupt} is corrupt"));
        if flags.is_empty() {
            eventually("it ends", || backup.has_exited());
            assert_eq!(fixture.restore_and_read(&whole), fixture.kept_topic_bodies[..1]);
            run_checked(&mut command());
        }
        eventually("the old points go", || !fixture.store.bucket().objects.contains_key(&corrupt));
        drop(backup);
        assert_eq!(fixture.restore_and_read("-0s"), fixture.kept_topic_bodies);
    }
}

#[test]
fn a_restore_outlasts_an_outage_and_downloads_that_are_cut_or_stall() {
    let fixture = backed_up_segments();
    let outage = |request, after| Some(StoreOutage::unavailable(request, after, 6));
    let cut = StoreFaults { cut_after_bytes: Some(100_000), ..StoreFaults::default() };
    for faults in [
        StoreFaults { outage: outage("GET", 0), ..StoreFaults::default() },
        StoreFaults { outage: outage("GET /b/a/data", 6), ..cut.clone() },
        StoreFaults { cut_after_bytes: Some(800_000), stalls: true, ..cut.clone() },
    ] {
        let has_outage = faults.outage.is_some();
        fixture.store.bucket().faults = faults;
        let mut command = fixture.host.command("copy s3://b/a new");
        let output = assert_says(command.env("AWS_TIMEOUT", "300ms"), 0, "downloaded ");
        assert!(!has_outage || output.stderr.contains("retrying for up to"), "{output:?}");
        assert_eq!(read_restored(&fixture.host.directory.join("new")), fixture.kept_topic_bodies);
    }
    // Getting the same bytes again is no progress.
    fixture.store.bucket().faults = StoreFaults { ignores_ranges: true, ..cut };
    fixture.assert_fails("copy s3://b/a new --retry-for 200ms", 5, "no progress for");
}

#[test]
fn an_interrupted_restore_starts_no_broker_and_continues_when_it_is_repeated() {
    let mut fixture = backed_up_segments();
    let new = fixture.host.directory.join("new");
    let outage = |after| Some(StoreOutage::unavailable("GET /b/a/data", after, u64::MAX));
    fixture.store.bucket().faults.outage = outage(4);
    fixture.assert_fails("copy s3://b/a new --retry-for 100ms", 1, "keeps what was downloaded");
    fixture.store.bucket().faults.outage = outage(5);
    let killed =
        ServerProcess::spawn("restore", fixture.host.command("copy s3://b/a new")).unwrap();
    killed.wait_for_output("retrying");
    std::fs::create_dir(fixture.host.directory.join("store")).unwrap();
    fixture.host.json("copy data file://./store");
    fixture.assert_fails("copy file://./store new", 1, "another process restores");
    killed.kill_and_read_log();
    fixture.store.bucket().faults.outage = None;

    let refused = CommandOutput::capture(&mut TestServer::broker("broker-a", &new).command());
    assert!(
        refused.code != Some(0) && refused.stderr.contains("incomplete restore"),
        "{refused:?}"
    );
    std::fs::write(new.join("notes"), "").unwrap();
    fixture.assert_fails("copy s3://b/a new", 2, "is not empty");
    std::fs::remove_file(new.join("notes")).unwrap();

    // A power loss can take any part of the download, and the backup can go on meanwhile.
    let files = files_in(new.join("shard-incomplete-restore"), "");
    let longest = files.iter().max_by_key(|it| it.metadata().unwrap().len());
    ringmq_tests::corruption::flip_bit(longest.unwrap(), 8 * 5000);
    fixture.send(0);
    let log_bytes = fixture.host.json(BACKUP_COMMAND)["restore_point"]["log_bytes"].as_u64();
    fixture.store.bucket().downloaded_bytes = 0;
    fixture.host.json("copy s3://b/a new");
    let downloaded_bytes = fixture.store.bucket().downloaded_bytes as u64;
    assert!(
        Some(downloaded_bytes + 1_000_000) < log_bytes,
        "{downloaded_bytes} of {log_bytes:?}, with {} files kept, and the objects {:?}",
        files.len(),
        Vec::from_iter(fixture.store.bucket().objects.keys())
    );
    fixture.assert_fails("copy s3://b/a new", 2, "is not empty");
    assert_eq!(read_restored(&new), fixture.kept_topic_bodies);
}

#[test]
fn a_listing_is_continued_without_list_objects_v2_or_is_an_error() {
    let mut fixture = BackupFixture::new(0);
    for _ in 0..12 {
        fixture.host.json(BACKUP_COMMAND);
    }
    fixture.store.bucket().listing.page_keys = 2;
    fixture.store.bucket().listing.has_v2 = false;
    fixture.send(0);
    let point = &fixture.host.json(BACKUP_COMMAND)["restore_point"];
    assert!(point["uploaded_bytes"].as_u64() < point["log_bytes"].as_u64(), "{point}");
    assert_eq!(fixture.host.restore_points(URL).len(), 13);
    assert_eq!(fixture.restore_and_read("-0s"), fixture.kept_topic_bodies);

    fixture.store.bucket().listing.ignores_prefix = true;
    fixture.assert_fails("copy s3://b/a new", 1, "no listing of the prefix");
    fixture.store.bucket().listing.ignores_prefix = false;
    let other_document = StoreOutage { status: 200, ..StoreOutage::unavailable("GET /b?", 0, 1) };
    fixture.store.bucket().faults.outage = Some(other_document);
    fixture.assert_fails(BACKUP_COMMAND, 1, "no listing of the prefix");
}

#[test]
fn the_error_code_of_the_store_chooses_the_retry_and_the_advice() {
    let fixture = BackupFixture::new(0);
    let restore = "copy s3://b/a new";
    let lock = "Content-MD5 OR x-amz-checksum- HTTP header is required with Object Lock parameters";
    for (line, request, status, error, code, advice) in [
        (BACKUP_COMMAND, "PUT", 400, ("RequestTimeout", ""), 0, ""),
        (BACKUP_COMMAND, "PUT", 400, ("InvalidRequest", lock), 1, "AWS_CHECKSUM_ALGORITHM=sha256"),
        (BACKUP_COMMAND, "GET", 403, ("SecondLevelDomainForbidden", ""), 4, "https://BUCKET.HOST"),
        (BACKUP_COMMAND, "GET", 403, ("RequestTimeTooSkewed", ""), 4, "this host's clock"),
        (BACKUP_COMMAND, "GET", 401, ("Unauthorized", ""), 4, "check the keys"),
        (restore, "GET /b/a/data", 403, ("InvalidObjectState", ""), 4, "is archived"),
    ] {
        let outage = StoreOutage { request, after: 0, failures: 1, status, error };
        fixture.store.bucket().faults.outage = Some(outage);
        fixture.assert_fails(line, code, advice);
        assert_eq!(fixture.store.bucket().faults.outage.as_ref().unwrap().failures, 0);
    }
    let mut command = fixture.host.command("inspect s3://backups/a");
    let output = CommandOutput::capture(command.env("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true"));
    assert!(output.stderr.contains("do not name the bucket backups"), "{output:?}");
}

#[test]
fn no_backup_begins_on_a_mount_point_that_is_not_mounted() {
    let fixture = BackupFixture::new(0);
    let directory = fixture.host.directory.canonicalize().unwrap();
    for name in ["mnt/below", "plain"] {
        std::fs::create_dir_all(directory.join(name)).unwrap();
    }
    let fstab = format!("nas:/backups {}/mnt nfs nofail 0 0\n", directory.display());
    std::fs::write(directory.join("fstab"), fstab).unwrap();
    for (destination, code, text) in [
        ("mnt", 1, "mnt is not mounted"),
        ("mnt/below", 1, "mnt is not mounted"),
        ("mnt/below --take-over", 0, "mnt is not mounted"),
        ("mnt/below", 0, "mnt is not mounted"),
        ("mnt/../plain", 0, "would be lost with it"),
    ] {
        let mut command = fixture.host.command(&format!("copy data file://./{destination}"));
        assert_says(command.env("LIBMOUNT_FSTAB", "fstab"), code, text);
    }
    assert!(!directory.join("mnt/data").exists());
    assert_eq!(fixture.host.restore_points("file://./plain").len(), 1);
}
