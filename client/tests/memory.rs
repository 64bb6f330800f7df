//! A producer's memory while its broker is offline. In a test binary of its own, because it
//! measures the process.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)]

mod fake;

use fake::FakeCluster;
use ringmq::{Compression, Message};
use std::time::Duration;

const WINDOW_BYTES: usize = 8 << 20;
const BODY_BYTES: usize = 10_000;

/// The resident set size of this process.
fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().strip_suffix(" kB").unwrap().parse::<usize>().unwrap() << 10
}

#[tokio::test]
async fn memory_stays_flat_while_the_broker_is_offline() {
    let fake = FakeCluster::start(&["a"]).await;
    fake.create_topic("t", 1);
    fake.with_broker(0, |broker| (broker.alive, broker.is_frozen) = (false, true));
    let producer = fake.client().await.producer("p").max_in_flight_bytes(WINDOW_BYTES);
    let producer = producer.timeout(Duration::from_millis(50)).compression(Compression::None);
    let producer = producer.build().await.unwrap();
    let offer = async |bytes: usize| {
        for _ in 0..bytes / BODY_BYTES {
            drop(producer.enqueue(Message::new("t", vec![7; BODY_BYTES])).await.unwrap());
            assert!(producer.in_flight().1 <= WINDOW_BYTES);
        }
    };
    offer(4 * WINDOW_BYTES).await;
    let before = resident_bytes();
    offer(40 * WINDOW_BYTES).await;
    let grown = resident_bytes().saturating_sub(before);
    assert!(grown < 2 * WINDOW_BYTES, "{grown} bytes more after 40 windows");
}
