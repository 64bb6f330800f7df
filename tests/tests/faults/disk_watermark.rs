//! `docs/internals/guarantees.md`, "full disk": below the watermark sends are refused with a retryable
//! status, and stored messages stay readable. Sends are taken again when retention or a deletion
//! has made room.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Message, TopicSpec};
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;
use ringmq_tests::consume::consume;
use ringmq_tests::durability::{Load, Producers, restart};
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::BrokerOptions;
use ringmq_tests::site::Site;
use ringmq_tests::wait::{Deadline, eventually, until_ok};
use ringmq_tests::wire::{Wire, run};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const QUEUES: u32 = 4;

/// A small file system of its own.
pub(crate) struct Mount(pub(crate) PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}

/// A broker whose disk is filled up to the watermark by producers that go on trying.
struct Full {
    load: Load,
    producers: Producers,
    site: Site,
    _mount: Mount,
    _folder: tempfile::TempDir,
}

impl Mount {
    /// 96 MiB on ext4.
    pub(crate) fn new(folder: &Path) -> Mount {
        Mount::of(folder, 96)
    }

    /// This many MiB on ext4.
    pub(crate) fn of(folder: &Path, mib: u64) -> Mount {
        let (image, mount) = (folder.join("image"), folder.join("mount"));
        std::fs::File::create(&image).unwrap().set_len(mib << 20).unwrap();
        std::fs::create_dir(&mount).unwrap();
        let made = Command::new("mkfs.ext4").arg("-q").arg(&image).status().unwrap();
        let mounted = Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&mount).status();
        assert!(made.success() && mounted.unwrap().success());
        Mount(mount)
    }
}

impl Full {
    fn new() -> Full {
        let folder = tempfile::tempdir().unwrap();
        let mount = Mount::new(folder.path());
        let site = Site::new(&mount.0, &["--disk-free-bytes=40 MiB", "--disk-free-percent=99"]);
        let broker = site.broker();
        let load = Load::new(broker, QUEUES, false);
        let producers = load.start(broker.address());
        load.wait_for_queues(&[0, 1, 2, 3], 50);
        // The group stands near the beginning of what will go.
        consume(site.addresses[0], "readers", "orders", |got| got.len() >= 40);
        eventually("messages are refused", || load.refusals() > 100);
        Full { load, producers, site, _mount: mount, _folder: folder }
    }

    /// What is stored stays readable, and the broker is no failed one.
    fn reads_go_on(&self) {
        self.load.verify(self.site.broker().address());
        assert_eq!(self.site.broker().metric("ringmq_ready"), 1.0);
    }

    fn end(self) {
        self.site.end();
        self.producers.join();
    }
}

#[test]
fn retention_makes_room_and_a_consumer_that_is_late_goes_on_at_the_earliest() {
    let full = Full::new();
    full.reads_go_on();
    full.site.run(async |client| {
        let spec = TopicSpec::new("orders").queues(QUEUES).retention(Duration::from_secs(1));
        client.admin().alter_topic(spec).await.unwrap();
    });
    full.load.wait_for_queues(&[0, 1, 2, 3], 500);
    // Told where to go on, by the wire and by the client.
    let (topic, queue, shard) = full.load.target(0);
    let mut wire = Wire::connect(full.site.broker().address(), shard).unwrap();
    let mut earliest = 0;
    eventually("the earliest offset moves", || {
        let answers = wire.fetch_queues(topic, shard, &[(queue, 0)], 0).unwrap();
        let told = answers.get(&queue).filter(|told| told.status == Status::OffsetOutOfRange);
        earliest = told.map_or(0, |told| told.min);
        earliest > 0
    });
    let address = full.site.addresses[0];
    consume(address, "readers", "orders", move |got| got.keys().any(|place| place.1 >= earliest));
    eventually("it is counted", || full.site.broker().metric("ringmq_out_of_range_total") > 0.0);
    assert!(full.site.broker().metric("ringmq_segments_retired_total") > 0.0);
    full.end();
}

#[test]
fn a_deletion_makes_room() {
    let full = Full::new();
    full.reads_go_on();
    full.site.run(async |client| {
        let admin = client.admin();
        admin.create_topic(TopicSpec::new("payments").queues(2)).await.unwrap();
        admin.delete_topic("orders").await.unwrap();
        let producer = client.producer("payers").build().await.unwrap();
        let _ = until_ok("a message is stored", async || {
            let sent = producer.send(Message::new("payments", "one")).await;
            sent.inspect_err(|error| assert!(error.is_retryable(), "{error}"))
        })
        .await;
    });
    full.end();
}

/// Without a watermark the disk runs full where a segment is made: that is refused and tried again, nothing else.
#[test]
fn a_disk_without_room_for_a_segment_refuses_and_goes_on_when_there_is_some() {
    let folder = tempfile::tempdir().unwrap();
    let mount = Mount::new(folder.path());
    let ballast = |name: &str, mib: u64| -> PathBuf {
        let path = mount.0.join(name);
        let file = std::fs::File::create(&path).unwrap();
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, mib << 20).unwrap();
        path
    };
    let (first, second) = (ballast("first", 24), ballast("second", 20));
    let mut options = BrokerOptions::new("broker-a", &mount.0.join("data"));
    options.more = ["--segment-bytes=4 MiB", "--unit-bytes=256 KiB", "--disk-free-bytes=0"]
        .into_iter()
        .chain(["--disk-free-percent=0"])
        .map(str::to_owned)
        .collect();
    let broker = options.start();
    let load = Load::new(&broker, QUEUES, false);
    let producers = load.start(broker.address());
    eventually("messages are refused", || load.refusals() > 100);
    let target = load.target(0);
    let mut wire = Wire::connect(broker.address(), target.2).unwrap();
    eventually("the refusal says why", || {
        let records = run(target.0, 0, &[load.next_body()]);
        wire.produce(target, &records, 1, Flush::Sync).unwrap();
        let answer = wire.receive().unwrap();
        assert!(matches!(answer.status, Status::DiskFull | Status::Ok), "{}", answer.status);
        let text = answer.refusal();
        let says_why =
            ["No space left", "minimum free space is"].iter().any(|why| text.contains(why));
        text.contains("next log segment") && says_why
    });
    load.verify(broker.address());
    assert_eq!(broker.metric("ringmq_ready"), 1.0);
    assert!((0..QUEUES).all(|queue| !producers.has_ended(queue)), "it may be tried again here");
    std::fs::remove_file(&first).unwrap();
    // One shard may be quick enough to take all of the room.
    load.wait_for(800);
    // Full again, and killed: what was acknowledged is there. An epoch needs room to begin.
    let before = load.refusals();
    eventually("messages are refused again", || load.refusals() > before + 100);
    broker.kill();
    producers.join();
    std::fs::remove_file(&second).unwrap();
    let broker = restart(&options);
    load.verify_all(broker.address());
    assert_eq!(broker.terminate(), Some(0));
}

/// As a newcomer with a small volume: nothing is set.
#[test]
fn deletions_make_room_on_a_small_disk_with_usual_settings() {
    let folder = tempfile::tempdir().unwrap();
    let mount = Mount::of(folder.path(), 160);
    let site = Site::of(&mount.0, &["broker-a"], &[]);
    Runtime::new().block_on(async {
        let client = site.connect().await;
        let producer = client.producer("sender").build().await.unwrap();
        let batch =
            |topic: &str| (0..500).map(|_| Message::new(topic, vec![7; 1000])).collect::<Vec<_>>();
        for round in 0..3 {
            let topic = format!("topic-{round}");
            client.admin().create_topic(TopicSpec::new(&*topic)).await.unwrap();
            let deadline = Deadline::after(Duration::from_secs(30), "there is space");
            // The room of the topic before comes back, but not to all shards at the same moment.
            for taken in 0..42 {
                while let Err(error) = producer.send_batch(batch(&topic)).await {
                    assert!(error.is_retryable(), "{error}");
                    deadline.pause(&format!("{taken} batches in round {round}: {error}")).await;
                }
            }
            while producer.send_batch(batch(&topic)).await.is_ok() {}
            client.admin().delete_topic(&topic).await.unwrap();
        }
        client.shutdown(Duration::from_secs(10)).await.unwrap();
    });
    site.end();
}
