//! promise: live. A log on a small disk at full load, for 12 seconds.
//!
//! One topic is written as fast as the broker accepts and kept for 3 seconds; another keeps its few
//! messages; delayed messages wait meanwhile. Expired messages must free their space, so that no
//! producer is rejected for much longer than retention takes. Afterwards every kept message is
//! there, and each delayed one was delivered once.

use crate::mount::MountGuard;
use ringmq::{Message, MessageType, Producer, TopicSpec};
use ringmq_test_kit::messages::{body_number, read_topic, wait_for_topic};
use ringmq_test_kit::{Cluster, sorted};
use ringmq_test_support::extent::scaled;
use std::time::{Duration, Instant};

const RETENTION: Duration = Duration::from_secs(3);
/// The longest time for which sends may be rejected. Retention works on whole segments and runs
/// once a second; snapshots, indexes and holes are slow on a busy machine.
const STALL_MAX: Duration = Duration::from_secs(30);
const BATCH_SIZE: usize = 50;
/// Caps the delivery delay, so that waiting for the last delayed messages does not double a long
/// run.
const DELAY_MAX: Duration = Duration::from_secs(600);

/// Sends until `end`; returns how many messages were accepted, and the longest time in which none
/// was.
async fn flood_counting_acks_and_stall(producer: &Producer, end: Instant) -> (u64, Duration) {
    let mut accepted = 0;
    let mut last = Instant::now();
    let mut longest = Duration::ZERO;
    while Instant::now() < end {
        let messages = (0..BATCH_SIZE).map(|_| Message::new("brief", vec![7; 4000]));
        match producer.send_batch(messages).await {
            Ok(_) => {
                accepted += BATCH_SIZE as u64;
                last = Instant::now();
            }
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
        longest = longest.max(last.elapsed());
        assert!(longest < STALL_MAX, "nothing was taken for {longest:?}");
    }
    (accepted, longest)
}

#[test]
fn a_small_disk_accepts_messages_indefinitely() {
    let seconds = scaled(12);
    let dir = tempfile::tempdir().unwrap();
    // A retained message pins its write unit, and a few KB of each later segment: in an hour that
    // comes to hundreds of MiB, unless retained messages are rare.
    let (disk_mib, segment, interval) = match seconds {
        ..=120 => (96, "2 MiB", Duration::from_millis(500)),
        _ => (768, "16 MiB", Duration::from_secs(5)),
    };
    let mount = MountGuard::ext4(dir.path(), disk_mib);
    let site = Cluster::builder().directory(&mount.0).broker("broker-a");
    let site = site.broker_flags(&["--segment-bytes", segment]).start();
    site.run(async |client| {
        let admin = client.admin();
        admin.create_topic(TopicSpec::new("brief").queues(4).retention(RETENTION)).await.unwrap();
        admin.create_topic(TopicSpec::new("lasting").queues(1)).await.unwrap();
        let later = TopicSpec::new("later").queues(1).message_type(MessageType::Delay);
        admin.create_topic(later).await.unwrap();
        for topic in ["brief", "lasting", "later"] {
            wait_for_topic(&client, topic).await;
        }
        let end = Instant::now() + Duration::from_secs(seconds);
        let delay = Duration::from_secs(seconds).min(DELAY_MAX);
        // Send long-lived messages slowly throughout the run, so that most segments have some.
        let slow_producer = client.producer("patient").timeout(STALL_MAX).build().await.unwrap();
        let retained = async {
            let mut sent = 0u64;
            while Instant::now() < end {
                let lasting = Message::new("lasting", sent.to_string());
                let later = Message::new("later", sent.to_string()).deliver_after(delay);
                let _receipts = (
                    slow_producer.send(lasting).await.unwrap(),
                    slow_producer.send(later).await.unwrap(),
                );
                sent += 1;
                tokio::time::sleep(interval).await;
            }
            sent
        };
        let fast_producer = client.producer("hasty").build().await.unwrap();
        let ((accepted, longest), retained) = tokio::join!(flood_counting_acks_and_stall(&fast_producer, end), retained);
        let bodies = async |topic: &str| -> Vec<u64> {
            read_topic(&client, topic).await.values().flatten().map(body_number).collect()
        };
        let all: Vec<u64> = (0..retained).collect();
        assert_eq!(bodies("lasting").await, all);
        let due = Instant::now() + delay + STALL_MAX;
        while bodies("later").await.len() < all.len() {
            assert!(Instant::now() < due, "delayed messages do not come");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let later = sorted(bodies("later").await);
        assert_eq!(later, all);
        ringmq_tests::print_uncaptured(format_args!(
            "small disk: {accepted} messages in {seconds} s, {retained} kept, none taken for at most {longest:?}"
        ));
    });
    site.shut_down();
}
