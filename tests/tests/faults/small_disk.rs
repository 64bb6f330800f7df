//! promise: live. A log on a small disk at full load, for 12 seconds or an hour (`RINGMQ_SMALL_DISK_SECONDS`).
//!
//! One topic is written as fast as the broker takes it and kept for 3 seconds; another keeps its few messages; delayed
//! messages wait meanwhile. What expires must give its room back, so that nobody is refused for much longer than retention
//! takes. Afterwards every kept message is there, and each delayed one was delivered once.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::disk_watermark::Mount;
use ringmq::{Message, MessageType, Producer, TopicSpec};
use ringmq_tests::site::{Site, read_topic, wait_for_topic};
use std::time::{Duration, Instant};

const RETENTION: Duration = Duration::from_secs(3);
/// Retention goes by whole segments and looks once a second; snapshots, indexes and holes take their time on a busy machine.
const REFUSED_MAX: Duration = Duration::from_secs(30);
const TOGETHER: usize = 50;
/// A longer run does not wait as long again for the last delayed messages.
const DELAY_MAX: Duration = Duration::from_secs(600);

/// Sends until `end`; returns how many messages were taken, and the longest time in which none was.
async fn flood(producer: &Producer, end: Instant) -> (u64, Duration) {
    let (mut taken, mut last, mut longest) = (0, Instant::now(), Duration::ZERO);
    while Instant::now() < end {
        let messages = (0..TOGETHER).map(|_| Message::new("brief", vec![7; 4000]));
        match producer.send_batch(messages).await {
            Ok(_) => {
                taken += TOGETHER as u64;
                last = Instant::now();
            }
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
        longest = longest.max(last.elapsed());
        assert!(longest < REFUSED_MAX, "nothing was taken for {longest:?}");
    }
    (taken, longest)
}

#[test]
fn a_small_disk_takes_messages_for_ever() {
    let seconds = ringmq_tests::rounds("RINGMQ_SMALL_DISK_SECONDS", 12, 3600);
    let folder = tempfile::tempdir().unwrap();
    // A kept message keeps the write unit that it lies in, and each segment behind it some KB: in an hour that comes to
    // hundreds of MiB, unless kept messages are rare.
    let (disk_mib, segment, pause) = match seconds {
        ..=120 => (96, "2 MiB", Duration::from_millis(500)),
        _ => (768, "16 MiB", Duration::from_secs(5)),
    };
    let mount = Mount::of(folder.path(), disk_mib);
    let site = Site::of(&mount.0, &["broker-a"], &[&format!("--segment-bytes={segment}")]);
    site.runtime().block_on(async {
        let client = site.connect().await;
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
        // A few at a time, all along: they lie in most segments.
        let patient = client.producer("patient").timeout(REFUSED_MAX).build().await.unwrap();
        let few = async {
            let mut sent = 0u64;
            while Instant::now() < end {
                let lasting = Message::new("lasting", sent.to_string());
                let later = Message::new("later", sent.to_string()).deliver_after(delay);
                let _receipts = (
                    patient.send(lasting).await.unwrap(),
                    patient.send(later).await.unwrap(),
                );
                sent += 1;
                tokio::time::sleep(pause).await;
            }
            sent
        };
        let hasty = client.producer("hasty").build().await.unwrap();
        let ((taken, longest), few) = tokio::join!(flood(&hasty, end), few);
        let bodies = async |topic: &str| -> Vec<u64> {
            let found = read_topic(&client, topic).await;
            let bodies = found.values().flatten().map(|record| record.body().to_vec());
            bodies.map(|body| String::from_utf8(body).unwrap().parse().unwrap()).collect()
        };
        let all: Vec<u64> = (0..few).collect();
        assert_eq!(bodies("lasting").await, all);
        let due = Instant::now() + delay + REFUSED_MAX;
        while bodies("later").await.len() < all.len() {
            assert!(Instant::now() < due, "delayed messages do not come");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let mut later = bodies("later").await;
        later.sort_unstable();
        assert_eq!(later, all);
        client.shutdown(Duration::from_secs(10)).await.unwrap();
        ringmq_tests::say(format_args!(
            "small disk: {taken} messages in {seconds} s, {few} kept, none taken for at most {longest:?}"
        ));
    });
    site.end();
}
