//! promise: ack-is-durable. What no restart would find is not acknowledged: the data directory, or a file in it, is removed,
//! moved or replaced under a running broker.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_schema::error::Status;
use ringmq_tests::durability::{End, Load, restart};
use ringmq_tests::server::BrokerOptions;
use ringmq_tests::wait::eventually;
use std::fs;
use std::path::Path;

const QUEUES: [u32; 4] = [0, 1, 2, 3];

/// Runs a broker of two shards until `lose` took something from its data directory: producers of these shards are refused, and
/// `/readyz` names what is missing. Returns how to start it again.
fn loses(
    folder: &Path,
    shards: &[u16],
    missing: &str,
    lose: impl Fn(&Path),
) -> (BrokerOptions, Load) {
    let data = folder.join("data");
    // The runtime panics when a file vanishes while it is made: where the whole directory goes, few are.
    let segment = if missing == "data/" { "64 MiB" } else { "1 MiB" };
    let options = BrokerOptions::new("broker-a", &data).with("--segment-bytes", segment);
    let options = options.with("--first-segment-bytes", segment);
    let options = options.with("--unit-bytes", "256 KiB");
    let broker = options.start();
    let load = Load::new(&broker, QUEUES.len() as u32, true);
    let producers = load.start(broker.address());
    load.wait_for_queues(&QUEUES, 1000);
    lose(&data);
    eventually("/readyz names what is missing", || {
        let (status, text) = broker.http("/readyz");
        status == 503 && text.contains(missing)
    });
    for queue in shards.iter().flat_map(|shard| load.queues_on(*shard)) {
        eventually("its producer is refused", || producers.has_ended(queue));
    }
    assert_eq!(broker.terminate(), Some(0));
    for (queue, end) in producers.join().into_iter().enumerate() {
        if shards.contains(&load.target(queue as u32).2) {
            let End::Refused(Status::ShardFailed, text) = end else { panic!("{end:?}") };
            assert!(text.contains("a restart would not find"), "{text}");
        }
    }
    (options, load)
}

#[test]
fn nothing_is_acknowledged_in_a_directory_that_was_removed() {
    let folder = tempfile::tempdir().unwrap();
    loses(folder.path(), &[0, 1], "data/", |data| {
        // A segment may be made meanwhile.
        while data.exists() {
            let _ = fs::remove_dir_all(data);
        }
    });
    assert!(!folder.path().join("data").exists(), "and nothing is made there again");
}

#[test]
fn what_was_acknowledged_is_in_the_directory_that_was_moved() {
    let folder = tempfile::tempdir().unwrap();
    let moved = folder.path().join("moved");
    let (options, load) = loses(folder.path(), &[0, 1], "data/", |data| {
        fs::rename(data, &moved).unwrap();
        fs::create_dir_all(data.join("shard-0000")).unwrap();
    });
    fs::remove_dir_all(&options.data_dir).unwrap();
    fs::rename(&moved, &options.data_dir).unwrap();
    let broker = restart(&options);
    load.verify_all(broker.address());
    assert_eq!(broker.terminate(), Some(0));
}

#[test]
fn a_shard_that_lost_a_full_segment_takes_nothing_more() {
    let folder = tempfile::tempdir().unwrap();
    let segment = "shard-0001/00000000000001048576.log";
    let moved = folder.path().join("moved");
    let (options, load) =
        loses(folder.path(), &[1], segment, |data| fs::rename(data.join(segment), &moved).unwrap());
    fs::rename(&moved, options.data_dir.join(segment)).unwrap();
    let broker = restart(&options);
    load.verify_all(broker.address());
    assert_eq!(broker.terminate(), Some(0));
}
