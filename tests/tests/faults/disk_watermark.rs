//! Full disk: below the minimum free space, sends are rejected
//! with a retryable status, and stored messages stay readable. Sends resume when retention or a
//! deletion has freed space.

use crate::mount::MountGuard;
use ringmq::{Message, TopicSpec};
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;
use ringmq_test_kit::wait::WaitDeadline;
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, eventually, until_ok};
use ringmq_tests::consume::consume;
use ringmq_tests::durability::{JournaledLoad, ProducerThreads};
use ringmq_tests::wire::{QueueTarget, WireClient, encode_records};
use std::path::PathBuf;
use std::time::Duration;

const QUEUES: u32 = 4;

/// A broker whose disk is down to its minimum free space, with producers that keep retrying.
struct FullDiskFixture {
    load: JournaledLoad,
    producers: ProducerThreads,
    cluster: Cluster,
    _mount: MountGuard,
    _dir: tempfile::TempDir,
}

impl FullDiskFixture {
    fn new() -> FullDiskFixture {
        let dir = tempfile::tempdir().unwrap();
        let mount = MountGuard::ext4(dir.path(), 96);
        let flags = ["--disk-free-bytes=40 MiB", "--disk-free-percent=99"];
        let site = Cluster::single().directory(&mount.0).broker_flags(&flags).start();
        let broker = site.first_broker();
        let load = JournaledLoad::new(broker, QUEUES, false);
        let producers = load.start(broker.address());
        load.wait_for_acks_in_queues(&[0, 1, 2, 3], 50);
        // Leaves the group's offsets near the start of the data that will be deleted.
        consume(site.name_servers()[0].address(), "readers", "orders", |got| got.len() >= 40);
        eventually("messages are refused", || load.disk_full_rejections() > 100);
        FullDiskFixture { load, producers, cluster: site, _mount: mount, _dir: dir }
    }

    /// Asserts that stored messages are readable, and that the broker is still ready.
    fn assert_readable(&self) {
        self.load.verify(self.cluster.first_broker().address());
        assert_eq!(self.cluster.first_broker().metric("ringmq_ready"), 1.0);
    }

    fn shutdown(self) {
        self.cluster.shut_down();
        self.producers.join();
    }
}

#[test]
fn retention_frees_space_and_a_lagging_consumer_resumes_at_the_earliest_offset() {
    let full = FullDiskFixture::new();
    full.assert_readable();
    full.cluster.run(async |client| {
        let spec = TopicSpec::new("orders").queues(QUEUES).retention(Duration::from_secs(1));
        client.admin().alter_topic(spec).await.unwrap();
    });
    full.load.wait_for_acks_in_queues(&[0, 1, 2, 3], 500);
    // Both a raw fetch and the client learn at which offset to resume.
    let QueueTarget { topic, queue, shard } = full.load.target(0);
    let mut wire = WireClient::connect(full.cluster.first_broker().address(), shard).unwrap();
    let mut earliest = 0;
    eventually("the earliest offset moves", || {
        let responses = wire.fetch_queues(topic, shard, &[(queue, 0)], 0).unwrap();
        let out_of_range = responses
            .get(&queue)
            .filter(|out_of_range| out_of_range.status == Status::OffsetOutOfRange);
        earliest = out_of_range.map_or(0, |out_of_range| out_of_range.min_offset);
        earliest > 0
    });
    let address = full.cluster.name_servers()[0].address();
    consume(address, "readers", "orders", move |got| {
        got.keys().any(|position| position.1 >= earliest)
    });
    eventually("it is counted", || {
        full.cluster.first_broker().metric("ringmq_out_of_range_total") > 0.0
    });
    assert!(full.cluster.first_broker().metric("ringmq_segments_retired_total") > 0.0);
    full.shutdown();
}

#[test]
fn deleting_a_topic_frees_space() {
    let full = FullDiskFixture::new();
    full.assert_readable();
    full.cluster.run(async |client| {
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
    full.shutdown();
}

/// Without a minimum free space, the disk fills up when a segment is created. Sends are rejected
/// and the creation is retried; nothing else fails.
#[test]
fn sends_are_rejected_until_there_is_space_for_a_new_segment() {
    let dir = tempfile::tempdir().unwrap();
    let mount = MountGuard::ext4(dir.path(), 96);
    let ballast = |name: &str, mib: u64| -> PathBuf {
        let path = mount.0.join(name);
        let file = std::fs::File::create(&path).unwrap();
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, mib << 20).unwrap();
        path
    };
    let first = ballast("first", 24);
    let second = ballast("second", 20);
    let broker = TestServer::broker("broker-a", &mount.0.join("data"));
    broker.set_flags(&["--segment-bytes=4 MiB", "--unit-bytes=256 KiB"]);
    broker.set_flags(&["--disk-free-bytes=0", "--disk-free-percent=0"]);
    broker.start();
    let load = JournaledLoad::new(&broker, QUEUES, false);
    let producers = load.start(broker.address());
    eventually("messages are refused", || load.disk_full_rejections() > 100);
    let target = load.target(0);
    let mut wire = WireClient::connect(broker.address(), target.shard).unwrap();
    eventually("the refusal says why", || {
        let records = encode_records(target.topic, 0, &[load.next_body()]);
        let response = wire.call_produce(target, &records, 1, Flush::Sync).unwrap();
        assert!(matches!(response.status, Status::DiskFull | Status::Ok), "{}", response.status);
        let text = response.error_message();
        let has_reason =
            ["No space left", "minimum free space is"].iter().any(|reason| text.contains(reason));
        text.contains("next log segment") && has_reason
    });
    load.verify(broker.address());
    assert_eq!(broker.metric("ringmq_ready"), 1.0);
    assert!((0..QUEUES).all(|queue| !producers.has_ended(queue)), "it may be tried again here");
    std::fs::remove_file(&first).unwrap();
    // One shard may be quick enough to take all of the freed space.
    load.wait_for_acks(800);
    // Acknowledged messages survive a kill on a full disk. The restart needs space to begin an
    // epoch.
    let before = load.disk_full_rejections();
    eventually("messages are refused again", || load.disk_full_rejections() > before + 100);
    broker.kill();
    producers.join();
    std::fs::remove_file(&second).unwrap();
    broker.start();
    load.verify_all(broker.address());
    broker.stop();
}

/// A new user's setup: a small volume, and default settings.
#[test]
fn deletions_free_space_on_a_small_disk_with_default_settings() {
    let dir = tempfile::tempdir().unwrap();
    let mount = MountGuard::ext4(dir.path(), 160);
    let site = Cluster::builder().directory(&mount.0).broker("broker-a").start();
    site.run(async |client| {
        let producer = client.producer("sender").build().await.unwrap();
        let batch =
            |topic: &str| (0..500).map(|_| Message::new(topic, vec![7; 1000])).collect::<Vec<_>>();
        for round in 0..3 {
            let topic = format!("topic-{round}");
            client.admin().create_topic(TopicSpec::new(&*topic)).await.unwrap();
            let deadline = WaitDeadline::after(WAIT_TIMEOUT, "there is space");
            // The previous topic's space is freed, but not on all shards at the same moment.
            for accepted in 0..42 {
                while let Err(error) = producer.send_batch(batch(&topic)).await {
                    assert!(error.is_retryable(), "{error}");
                    deadline
                        .back_off(&format!("{accepted} batches in round {round}: {error}"))
                        .await;
                }
            }
            while producer.send_batch(batch(&topic)).await.is_ok() {}
            client.admin().delete_topic(&topic).await.unwrap();
        }
    });
    site.shut_down();
}
