//! promise: ack-is-durable, prefix, fifo. `kill -9` under load, many times over on one data directory.
//!
//! SYNC and ASYNC messages are mixed: both survive the death of the process. Restarts alternate
//! between the two runtimes, which read and write the same files.

use ringmq_test_kit::TestServer;
use ringmq_test_support::extent::scaled;
use ringmq_tests::durability::{JournaledLoad, wait_for_staging_ring};

#[test]
fn kill_nine_loses_nothing_acknowledged() {
    let cycles = scaled(60);
    let dir = tempfile::tempdir().unwrap();
    let broker =
        TestServer::broker("broker-a", dir.path()).with_flags(&["--runtime=auto"]).started();
    let mut load = JournaledLoad::new(&broker, 4, true);
    let mut with_ring = 0;
    for cycle in 0..cycles {
        // When mixed with SYNC messages, few ASYNC ones are only in the staging ring.
        load.async_batches_in_three = if cycle % 4 < 2 { 3 } else { 1 };
        let producers = load.start(broker.address());
        if load.async_batches_in_three == 3 {
            wait_for_staging_ring(dir.path());
        }
        load.wait_for_acks(20 + cycle * 37 % 400);
        broker.kill();
        producers.join();
        let ring = std::fs::read(dir.path().join("shard-0000/staging.ring")).unwrap_or_default();
        with_ring += u64::from(ring.chunks(4096).skip(1).any(|block| block[0] != 0));
        broker.set_flag("--runtime", if cycle % 2 == 0 { "portable" } else { "auto" });
        broker.start();
        load.verify(broker.address());
    }
    load.verify_all(broker.address());
    assert!(cycles < 10 || with_ring > 0, "no message went through the staging ring");
    ringmq_tests::print_uncaptured(format_args!(
        "kill -9: {cycles} cycles, {with_ring} with staged units, {} messages acknowledged, 0 lost",
        load.acknowledged()
    ));
}

#[test]
#[should_panic(expected = "queue 1: 1 acknowledged messages are lost")]
fn one_lost_message_fails_the_journal() {
    let dir = tempfile::tempdir().unwrap();
    let broker = TestServer::broker("broker-a", dir.path()).started();
    let load = JournaledLoad::new(&broker, 2, false);
    let producers = load.start(broker.address());
    load.wait_for_acks_in_queues(&[0, 1], 10);
    broker.kill();
    producers.join();
    broker.start();
    load.verify(broker.address());
    load.plant_loss(1);
    load.verify(broker.address());
}
