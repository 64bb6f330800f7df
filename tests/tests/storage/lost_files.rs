//! promise: ack-is-durable. Nothing is acknowledged that a restart would not find: the data
//! directory, or a file in it, is removed,
//! moved or replaced under a running broker.

use ringmq_schema::error::Status;
use ringmq_test_kit::{TestServer, eventually};
use ringmq_tests::corruption::move_directory;
use ringmq_tests::durability::{JournaledLoad, ProducerExit};
use std::fs;
use std::path::Path;

const QUEUES: [u32; 4] = [0, 1, 2, 3];

/// Runs a two-shard broker under load, and calls `remove_files` on its data directory. Asserts that
/// `shards` then reject sends, and that `/readyz` names `missing`. Returns the stopped broker,
/// and the load.
fn assert_file_loss_stops_sends(
    dir: &Path,
    shards: &[u16],
    missing: &str,
    remove_files: impl Fn(&Path),
) -> (TestServer, JournaledLoad) {
    let data = dir.join("data");
    // The runtime panics if a file vanishes while it is being created. So when the whole directory
    // is removed, large segments make creations rare.
    let segment_size = if missing == "data/" { "64 MiB" } else { "1 MiB" };
    let broker = TestServer::broker("broker-a", &data).with_flags(&["--unit-bytes=256 KiB"]);
    broker.set_flags(&["--segment-bytes", segment_size, "--first-segment-bytes", segment_size]);
    broker.start();
    let load = JournaledLoad::new(&broker, QUEUES.len() as u32, true);
    let producers = load.start(broker.address());
    load.wait_for_acks_in_queues(&QUEUES, 1000);
    remove_files(&data);
    eventually("/readyz names what is missing", || {
        let (status, text) = broker.http_get("/readyz");
        status == 503 && text.contains(missing)
    });
    for queue in shards.iter().flat_map(|shard| load.queues_on(*shard)) {
        eventually("its producer is refused", || producers.has_ended(queue));
    }
    broker.stop();
    for (queue, outcome) in producers.join().into_iter().enumerate() {
        if shards.contains(&load.target(queue as u32).shard) {
            let ProducerExit::Rejected(Status::ShardFailed, text) = outcome else {
                panic!("{outcome:?}")
            };
            assert!(text.contains("a restart would not find"), "{text}");
        }
    }
    (broker, load)
}

#[test]
fn nothing_is_acknowledged_in_a_directory_that_was_removed() {
    let dir = tempfile::tempdir().unwrap();
    assert_file_loss_stops_sends(dir.path(), &[0, 1], "data/", |data| {
        // A segment may be created meanwhile.
        while data.exists() {
            let _ = fs::remove_dir_all(data);
        }
    });
    assert!(!dir.path().join("data").exists(), "and nothing is made there again");
}

#[test]
fn what_was_acknowledged_is_in_the_directory_that_was_moved() {
    let dir = tempfile::tempdir().unwrap();
    let moved = dir.path().join("moved");
    let (broker, load) = assert_file_loss_stops_sends(dir.path(), &[0, 1], "data/", |data| {
        fs::rename(data, &moved).unwrap();
        fs::create_dir_all(data.join("shard-0000")).unwrap();
    });
    move_directory(&moved, &broker.directory());
    broker.start();
    load.verify_all(broker.address());
    broker.stop();
}

#[test]
fn a_shard_that_lost_a_sealed_segment_rejects_writes() {
    let dir = tempfile::tempdir().unwrap();
    let segment = "shard-0001/00000000000001048576.log";
    let moved = dir.path().join("moved");
    let (broker, load) = assert_file_loss_stops_sends(dir.path(), &[1], segment, |data| {
        fs::rename(data.join(segment), &moved).unwrap()
    });
    fs::rename(&moved, broker.directory().join(segment)).unwrap();
    broker.start();
    load.verify_all(broker.address());
    broker.stop();
}
