//! promise: ack-is-durable, prefix, fifo. The number of cores changes between restarts, while the
//! shards stay the same.

use ringmq_test_kit::{TestServer, eventually};
use ringmq_tests::durability::JournaledLoad;

const SHARDS: u16 = 4;
const MESSAGES: u64 = 300;

#[test]
fn four_shards_move_between_cores_and_nothing_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let broker = TestServer::broker("broker-a", dir.path());
    broker.set_flag("--shards", SHARDS);
    broker.start();
    // Two queues per shard.
    let load = JournaledLoad::new(&broker, 2 * u32::from(SHARDS), true);
    for (round, cores) in [2, 4, 1, 3, 1].into_iter().enumerate() {
        let producers = load.start(broker.address());
        eventually("every queue has messages", || !load.acknowledged_ends().contains(&0));
        load.wait_for_acks(MESSAGES);
        if round % 2 == 0 {
            broker.kill();
        } else {
            broker.stop();
        }
        producers.join();
        broker.set_flag("--cores", cores);
        broker.start();
        load.verify(broker.address());
    }
    load.verify_all(broker.address());
    let per_queue = load.acknowledged_ends();
    assert!(per_queue.iter().all(|messages| *messages > 0), "{per_queue:?}");
    ringmq_tests::print_uncaptured(format_args!(
        "cores: {SHARDS} shards on 1, 2, 4, 1, 3 and 1 cores, {} messages acknowledged, 0 lost",
        load.acknowledged()
    ));
    broker.stop();
}
