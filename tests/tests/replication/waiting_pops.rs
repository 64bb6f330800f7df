//! A simple consumer whose long poll waits at a master that hangs.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ConsumeFrom, Filter, Message, TopicSpec};
use ringmq_tests::replica_set::{ServerId, SupervisedCluster};
use ringmq_tests::server::WAIT_TIMEOUT;
use std::time::Duration;

#[test]
fn a_simple_consumer_leaves_a_frozen_master_and_keeps_the_order() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = SupervisedCluster::new(dir.path());
    set.start_all();
    let frozen = set.wait_until_in_sync();
    let consumer = set.runtime.block_on(async {
        set.client().admin().create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        // Long enough that no request times out.
        let client = Client::builder(set.namesrv()).request_timeout(Duration::from_secs(3_600));
        let consumer = client.connect().await.unwrap().simple_consumer("billing");
        let consumer = consumer.subscribe("orders", Filter::all()).from(ConsumeFrom::First);
        consumer.build().await.unwrap()
    });
    let receiving = set.runtime.spawn(async move {
        let mut offsets = Vec::new();
        while offsets.len() < 60 {
            let received = consumer.receive(6, Duration::from_secs(3_600)).await.unwrap();
            offsets.extend(received.iter().map(|one| one.offset()));
        }
        offsets
    });
    set.process(ServerId::Replica(frozen)).freeze();
    set.wait_until("another replica is elected", |set| match set.master()? {
        master if master == frozen => Err("not yet".to_owned()),
        _ => Ok(()),
    });
    let offsets = set.runtime.block_on(async {
        let producer = set.client().producer("shop").timeout(WAIT_TIMEOUT).build().await.unwrap();
        producer.send_batch(vec![Message::new("orders", "paid"); 60]).await.unwrap();
        tokio::time::timeout(WAIT_TIMEOUT, receiving).await.expect("the consumer follows").unwrap()
    });
    assert_eq!(offsets, Vec::from_iter(0..60));
}
