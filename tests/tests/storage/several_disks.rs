//! promise: ack-is-durable. A broker with its shards in two directories. `faults/several_disks.rs` has real disks.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{ErrorKind, Message, Queue, TopicSpec};
use ringmq_tests::cli::{Ran, ringmq};
use ringmq_tests::durability::Load;
use ringmq_tests::server::{BrokerOptions, Process};
use ringmq_tests::site::{Site, read_topic};
use ringmq_tests::wait::eventually;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const QUEUES: [u32; 4] = [0, 1, 2, 3];

/// Shard 0 is in `data`, and shard 1 in the directory that is returned.
fn site(folder: &Path) -> (Site, Load, PathBuf) {
    let extra = folder.canonicalize().unwrap().join("extra");
    let site = Site::new(folder, &[&format!("--extra-data-dirs={}", extra.display())]);
    let load = Load::new(site.broker(), QUEUES.len() as u32, true);
    (site, load, extra)
}

/// Sends to every queue, and ends the broker with kill -9.
fn send_and_kill(site: &mut Site, load: &Load) {
    let producers = load.start(site.broker().address());
    load.wait_for_queues(&QUEUES, 500);
    site.kill(0);
    producers.join();
}

fn move_shard(site: &Site, shard: u16, to: &Path) -> Ran {
    let data = site.options[0].data_dir.display();
    ringmq(&site.namesrv(), &format!("log move {data} --shard {shard} --to {}", to.display()))
}

fn refusal(options: &BrokerOptions) -> String {
    Process::try_start("refused", "ringmq-broker", &options.args()).unwrap_err()
}

#[test]
fn a_lost_disk_stops_only_its_shards_and_is_not_taken_for_an_empty_one() {
    let folder = tempfile::tempdir().unwrap();
    let (mut site, load, extra) = site(folder.path());
    let payments = TopicSpec::new("payments").queues(4);
    site.run(async |client| client.admin().create_topic(payments).await.unwrap());
    let producers = load.start(site.broker().address());
    load.wait_for_queues(&QUEUES, 200);
    let unmounted = folder.path().join("unmounted");
    fs::rename(&extra, &unmounted).unwrap();
    fs::create_dir(&extra).unwrap();
    for queue in load.queues_on(1) {
        eventually("its producer is refused", || producers.has_ended(queue));
    }
    load.wait_for_queues(&load.queues_on(0), 200);
    site.run(async |client| {
        let producer = client.producer("payers").build().await.unwrap();
        for _ in 0..20 {
            let _ = producer.send(Message::new("payments", "one")).await.unwrap();
        }
    });
    site.stop(0);
    producers.join();
    let text = refusal(&site.options[0]);
    assert!(text.contains("shard 1 is in") && text.contains("Mount its disk"), "{text}");
    assert_eq!(fs::read_dir(&extra).unwrap().count(), 0);
    let (data, backup) = (&site.options[0].data_dir, folder.path().join("backup"));
    let ran = ringmq(&site.namesrv(), &format!("log copy {} {}", data.display(), backup.display()));
    assert!(ran.err.contains("would lack its messages") && !backup.exists(), "{ran:?}");
    fs::create_dir(extra.join("shard-0001")).unwrap();
    assert!(refusal(&site.options[0]).contains("shard 1 has lost its log"));
    let ran = ringmq(&site.namesrv(), &format!("log copy {} {}", data.display(), backup.display()));
    assert!(ran.err.contains("would lack its messages"), "{ran:?}");
    fs::remove_dir_all(&extra).unwrap();
    fs::rename(&unmounted, &extra).unwrap();
    // The same with the first disk.
    let empty = BrokerOptions { data_dir: folder.path().join("empty"), ..site.options[0].clone() };
    let text = refusal(&empty);
    assert!(
        text.contains("is a shard, but") && !empty.data_dir.join("ringmq.toml").exists(),
        "{text}"
    );
    site.restart(0);
    load.verify_all(site.broker().address());
    site.end();
}

#[test]
fn a_send_in_flight_when_its_disk_fails_has_an_unknown_outcome() {
    let folder = tempfile::tempdir().unwrap();
    let (mut site, _, extra) = site(folder.path());
    let unmounted = folder.path().join("unmounted");
    let outcomes = site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("payments").queues(4)).await.unwrap();
        let producer = client.producer("p").idempotent(true).timeout(Duration::from_secs(2));
        let (producer, mut outcomes) = (producer.build().await.unwrap(), Vec::new());
        for round in 0..30 {
            if round == 20 {
                fs::rename(&extra, &unmounted).unwrap();
            }
            let sends = (0..8).map(|at| {
                let message = Message::new("payments", (round * 8 + at).to_string());
                match at < 4 && round <= 20 {
                    true => producer.send(message.queue(Queue::new("payments", "broker-a", at))),
                    false => producer.send(message),
                }
            });
            outcomes.extend(futures_util::future::join_all(sends).await);
        }
        outcomes
    });
    site.stop(0);
    fs::rename(&unmounted, &extra).unwrap();
    site.restart(0);
    let stored = site.run(async |client| read_topic(&client, "payments").await);
    for (number, outcome) in outcomes.iter().enumerate() {
        let body = number.to_string();
        let count = stored.values().flatten().filter(|it| it.body() == body.as_bytes()).count();
        let allowed = match outcome.as_ref().map_err(ringmq::Error::kind) {
            Ok(_) => 1..=1,
            Err(ErrorKind::Unknown) => 0..=1,
            Err(_) => 0..=0,
        };
        assert!(allowed.contains(&count), "{number} is stored {count} times: {outcome:?}");
    }
    site.end();
}

#[test]
fn shards_move_between_all_directories_with_everything_acknowledged() {
    let folder = tempfile::tempdir().unwrap();
    let (mut site, load, extra) = site(folder.path());
    let (data, third) = (extra.with_file_name("data"), extra.with_file_name("third"));
    let ran = move_shard(&site, 1, &third);
    assert!(ran.code == Some(1) && ran.err.contains("stop the broker"), "{ran:?}");
    for (shard, to) in [(1, &third), (0, &extra), (1, &data), (1, &data), (0, &data)] {
        send_and_kill(&mut site, &load);
        eventually("the shard moves", || move_shard(&site, shard, to).code == Some(0));
        let name = format!("shard-000{shard}");
        assert_eq!(data.join(&name).canonicalize().unwrap(), to.join(&name));
        site.restart(0);
        load.verify_all(site.broker().address());
    }
    assert!([&extra, &third].iter().all(|left| fs::read_dir(left).unwrap().count() == 0));
    site.end();
}

#[test]
fn a_move_that_cannot_work_changes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let (mut site, load, extra) = site(folder.path());
    site.stop(0);
    let (data, other) = (extra.with_file_name("data"), extra.with_file_name("other"));
    fs::create_dir_all(other.join("shard-0001")).unwrap();
    for (shard, to, why) in [
        (2, extra.clone(), "has no shard 2"),
        (1, other.clone(), "exists, but this shard is in"),
        (1, data.join("inside"), "a part of a data directory"),
        (1, extra.join("shard-0001"), "a part of a data directory"),
        (1, other.join("not/mounted"), "in no existing directory"),
    ] {
        let ran = move_shard(&site, shard, &to);
        assert!(ran.code != Some(0) && ran.err.contains(why), "{ran:?}");
    }
    assert_eq!(fs::read_link(data.join("shard-0001")).unwrap(), extra.join("shard-0001"));
    site.start(0);
    load.verify_all(site.broker().address());
    site.end();
}

#[test]
fn a_backup_has_all_shards_and_a_copy_with_links_does_not_start_beside_the_original() {
    let folder = tempfile::tempdir().unwrap();
    let (mut site, load, _) = site(folder.path());
    send_and_kill(&mut site, &load);
    site.restart(0);
    let [data, backup, copy] = ["data", "backup", "copy"].map(|name| folder.path().join(name));
    let ran = ringmq(&site.namesrv(), &format!("log copy {} {}", data.display(), backup.display()));
    assert_eq!(ran.code, Some(0), "{ran:?}");
    let copied = std::process::Command::new("cp").arg("-a").args([&data, &copy]).status();
    assert!(copied.unwrap().success());
    let text = refusal(&BrokerOptions { data_dir: copy, ..site.options[0].clone() });
    assert!(text.contains("shard-0001 is in use by another broker"), "{text}");
    site.stop(0);
    site.options[0].data_dir = backup;
    site.start(0);
    load.verify_all(site.broker().address());
    assert!(site.broker().log().contains("extra/shard-0001 is not used"));
    site.end();
}
