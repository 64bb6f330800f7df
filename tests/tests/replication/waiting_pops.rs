//! A simple consumer whose long poll waits at a master that hangs.
#![cfg(target_os = "linux")]

use ringmq::{ConsumeFrom, Filter, Message};
use ringmq_test_kit::WAIT_TIMEOUT;
use ringmq_tests::elected::{replica, wait_for_next_master};
use ringmq_tests::{FIRST_SET, elected_set};
use std::time::Duration;

#[test]
fn a_simple_consumer_leaves_a_frozen_master_and_keeps_the_order() {
    let set = elected_set().topic("orders", 1).start();
    let frozen = set.wait_until_healed(FIRST_SET);
    let consumer = set.block_on(async {
        // Long enough that no request times out.
        let client = set.client_builder().request_timeout(Duration::from_secs(3_600));
        let consumer = client.connect().await.unwrap().simple_consumer("billing");
        let consumer = consumer.subscribe("orders", Filter::all()).from(ConsumeFrom::First);
        consumer.build().await.unwrap()
    });
    let receiving = set.runtime().spawn(async move {
        let mut offsets = Vec::new();
        while offsets.len() < 60 {
            let received = consumer.receive(6, Duration::from_secs(3_600)).await.unwrap();
            offsets.extend(received.iter().map(|one| one.offset()));
        }
        offsets
    });
    replica(&set, frozen).freeze();
    wait_for_next_master(&set, frozen);
    let offsets = set.block_on(async {
        let producer = set.client().producer("shop").timeout(WAIT_TIMEOUT).build().await.unwrap();
        producer.send_batch(vec![Message::new("orders", "paid"); 60]).await.unwrap();
        tokio::time::timeout(WAIT_TIMEOUT, receiving).await.expect("the consumer follows").unwrap()
    });
    assert_eq!(offsets, Vec::from_iter(0..60));
}
