//! promise: ack-is-durable, prefix, isolation. Disks that fail under a broker, simulated by our
//! FUSE file system.
//!
//! Whatever fails, each acknowledged message survives a restart at its offset and no other.
//! Messages rejected for lack of space are not stored. Other shards, queues and ranges keep
//! working.

use crate::mount::MountGuard;
use ringmq_schema::error::{Retry, Status};
use ringmq_schema::produce::Flush;
use ringmq_test_kit::{SMALL_SEGMENTS, ServerProcess, TestServer, eventually, run_checked};
use ringmq_tests::consume::consume;
use ringmq_tests::durability::{JournaledLoad, ProducerExit, ProducerThreads};
use ringmq_tests::faulty::{DiskFaultGuard, DiskOperation, FaultyDisk, OperationFilter};
use ringmq_tests::wire::{QueueFetchResult, QueueTarget, WireClient, WireResponse, encode_records};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// The shard whose disk fails.
const BAD_SHARD: u16 = 1;
const BAD_SHARD_DIR: &str = "shard-0001/";
const QUEUES: u32 = 4;
const SHORT_TIMEOUTS: [&str; 2] = ["--disk-timeout=1s", "--stop-timeout=2s"];

/// A two-shard broker, and its disk, which fails on command. The broker is dropped first.
struct FaultyDiskHost {
    broker: TestServer,
    disk: FaultyDisk,
    _dir: tempfile::TempDir,
}

impl FaultyDiskHost {
    fn new(flags: &[&str]) -> FaultyDiskHost {
        FaultyDiskHost::on_disk(FaultyDisk::new, flags)
    }

    fn on_disk(disk: impl FnOnce(&Path) -> FaultyDisk, flags: &[&str]) -> FaultyDiskHost {
        let dir = tempfile::tempdir().unwrap();
        let disk = disk(dir.path());
        let broker = TestServer::broker("broker-a", &disk.path().join("data")).with_flags(flags);
        FaultyDiskHost { broker, disk, _dir: dir }
    }

    /// Starts the broker and its producers, and waits until each queue has `acks` messages.
    fn start_under_load(&self, acks: u64) -> (&TestServer, JournaledLoad, ProducerThreads) {
        self.broker.start();
        let load = JournaledLoad::new(&self.broker, QUEUES, false);
        let producers = load.start(self.broker.address());
        load.wait_for_acks_in_queues(&[0, 1, 2, 3], acks);
        (&self.broker, load, producers)
    }
}

/// Sends one message and waits for the response.
fn send(broker: &ServerProcess, load: &JournaledLoad, queue: u32) -> WireResponse {
    let target = load.target(queue);
    let mut wire = WireClient::connect(broker.address(), target.shard).unwrap();
    let records = encode_records(target.topic, queue, &[load.next_body()]);
    wire.call_produce(target, &records, 1, Flush::Sync).unwrap()
}

/// Asserts that the shard stops writing at the first failure, and loses no acknowledged message.
fn assert_fault_stops_shard(
    fault: impl FnOnce(&FaultyDisk) -> DiskFaultGuard,
    expected_error: &str,
) {
    let host = FaultyDiskHost::new(&[]);
    let (broker, load, producers) = host.start_under_load(50);
    let bad = load.queues_on(BAD_SHARD);
    let good = load.queues_on(0);
    assert_eq!(broker.http_get("/readyz"), (200, "ready\n".to_owned()));
    let fault = fault(&host.disk);
    eventually("producers are refused", || bad.iter().all(|queue| producers.has_ended(*queue)));
    assert!(fault.hits() > 0);
    let reports_failure = |(status, text): (u16, String)| {
        status == 503 && text.contains("shard 1 stopped writing") && text.contains(expected_error)
    };
    eventually("/readyz says why", || reports_failure(broker.http_get("/readyz")));
    load.wait_for_acks_in_queues(&good, 50);
    // Every acknowledged message is durable, and stays readable.
    load.verify(broker.address());
    fault.lift();
    // The shard stays failed after the fault is gone: it does not retry the write.
    let response = send(broker, &load, bad[0]);
    assert_eq!(response.status, Status::ShardFailed, "{}", response.error_message());
    assert_eq!(response.status.retry(), Retry::Elsewhere);
    load.wait_for_acks_in_queues(&good, 50);
    broker.stop();
    for (queue, end) in producers.join().into_iter().enumerate() {
        if bad.contains(&(queue as u32)) {
            let ProducerExit::Rejected(Status::ShardFailed, text) = end else { panic!("{end:?}") };
            assert!(text.contains(expected_error), "{text}");
        }
    }
    assert_recovers(&host, &load);
}

/// Asserts that after a restart all acknowledged messages are there, and every queue accepts more.
fn assert_recovers(host: &FaultyDiskHost, load: &JournaledLoad) {
    let broker = &host.broker;
    broker.start();
    load.verify(broker.address());
    let producers = load.start(broker.address());
    load.wait_for_acks_in_queues(&[0, 1, 2, 3], 50);
    assert_eq!(broker.http_get("/readyz").0, 200);
    broker.stop();
    producers.join();
    broker.start();
    load.verify_all(broker.address());
    broker.stop();
}

#[test]
fn a_write_that_fails_stops_its_shard_only() {
    let matcher = OperationFilter::new(DiskOperation::Write, BAD_SHARD_DIR);
    assert_fault_stops_shard(|disk| disk.fail(matcher, Errno::IO), "Input/output error");
}

#[test]
fn a_write_that_is_applied_but_reports_an_error_is_never_acknowledged() {
    let matcher = OperationFilter::new(DiskOperation::Write, BAD_SHARD_DIR);
    assert_fault_stops_shard(
        |disk| disk.execute_and_fail(matcher, Errno::IO),
        "Input/output error",
    );
}

#[test]
fn a_durable_write_that_fails_stops_its_shard_only() {
    let matcher = OperationFilter::new(DiskOperation::Sync, BAD_SHARD_DIR);
    assert_fault_stops_shard(|disk| disk.fail(matcher, Errno::IO), "Input/output error");
}

#[test]
fn enospc_on_a_write_stops_its_shard_only() {
    let matcher = OperationFilter::new(DiskOperation::Write, BAD_SHARD_DIR);
    assert_fault_stops_shard(|disk| disk.fail(matcher, Errno::NOSPC), "No space left");
}

/// The path prefix of the segment files that the bad shard creates.
const NEW_SEGMENT_PREFIX: &str = "shard-0001/00000000000";

#[test]
fn enospc_on_segment_creation_rejects_sends_and_is_retried() {
    let host = FaultyDiskHost::new(&SMALL_SEGMENTS);
    let (broker, load, producers) = host.start_under_load(50);
    let bad = load.queues_on(BAD_SHARD);
    let good = load.queues_on(0);
    let fault = host
        .disk
        .fail(OperationFilter::new(DiskOperation::Allocate, NEW_SEGMENT_PREFIX), Errno::NOSPC);
    eventually("producers are refused", || load.disk_full_rejections() > 0);
    fault.wait_for_hit();
    let response = send(broker, &load, bad[0]);
    assert_eq!(response.status, Status::DiskFull, "{}", response.error_message());
    assert_eq!(response.status.retry(), Retry::Elsewhere);
    assert!(response.error_message().contains("No space left"), "{}", response.error_message());
    load.wait_for_acks_in_queues(&good, 50);
    load.verify(broker.address());
    assert!(!bad.iter().any(|queue| producers.has_ended(*queue)), "it may be tried again here");
    fault.lift();
    load.wait_for_acks_in_queues(&bad, 500);
    eventually("it is ready", || broker.http_get("/readyz").0 == 200);
    broker.stop();
    producers.join();
    assert_recovers(&host, &load);
}

/// Starts a broker whose shards have several sealed segments with indexes, and nothing of them in
/// memory.
fn start_with_cold_segments(host: &FaultyDiskHost) -> (&TestServer, JournaledLoad) {
    let (broker, load, producers) = host.start_under_load(1200);
    eventually("indexes are there", || broker.metric("ringmq_segments_indexed_total") >= 6.0);
    broker.stop();
    producers.join();
    broker.start();
    (broker, load)
}

/// The page cache accepts the write, and the writeback to disk fails later.
#[test]
fn an_index_that_did_not_reach_the_disk_is_not_kept() {
    let host = FaultyDiskHost::on_disk(FaultyDisk::with_page_cache, &SMALL_SEGMENTS);
    let broker = &host.broker;
    broker.start();
    let load = JournaledLoad::new(broker, QUEUES, false);
    let fault = host.disk.fail(OperationFilter::new(DiskOperation::Write, ".index"), Errno::IO);
    let producers = load.start(broker.address());
    load.wait_for_acks_in_queues(&[0, 1, 2, 3], 1200);
    fault.wait_for_hit();
    // At shutdown, the broker tries to write the pending indexes.
    broker.stop();
    producers.join();
    for dir in ["shard-0000", BAD_SHARD_DIR] {
        for file in std::fs::read_dir(host.broker.directory().join(dir)).unwrap() {
            let name = file.unwrap().file_name().into_string().unwrap();
            assert!(!name.ends_with(".index"), "{dir}/{name} is there");
        }
    }
    fault.lift();
    assert_recovers(&host, &load);
}

/// If the directory entry were not synced, a power loss could drop all the data with it.
#[test]
fn a_data_directory_is_used_only_after_its_entry_is_synced() {
    let host = FaultyDiskHost::new(&[]);
    let broker = &host.broker;
    broker.set_flag("--data-dir", host.disk.path().join("made/now/data").display());
    for dir in ["made.names", "now.names"] {
        let fault = host.disk.fail(OperationFilter::new(DiskOperation::Sync, dir), Errno::IO);
        let error = broker.try_start().unwrap_err();
        assert!(error.contains("cannot sync the directory"), "{error}");
        fault.lift();
        broker.wait_for_exit();
    }
    broker.start();
    broker.stop();
}

const SEGMENT_BYTES: u64 = 1 << 20;

/// A host whose broker has small caches, and reads through the core instead of from file to socket.
fn cold_read_host() -> FaultyDiskHost {
    let caches = ["--index-cache-bytes=64 KiB", "--tail-cache-bytes=64 KiB"];
    FaultyDiskHost::new(&[&SMALL_SEGMENTS[..], &["--transfer-bytes-min=0"], &caches].concat())
}

#[test]
fn an_unreadable_range_affects_only_the_messages_in_it() {
    let host = cold_read_host();
    let (broker, load) = start_with_cold_segments(&host);
    let address = broker.address();
    // The range is in the shard's second segment.
    let bad_range = SEGMENT_BYTES + (300 << 10)..SEGMENT_BYTES + (400 << 10);
    let in_file = bad_range.start - SEGMENT_BYTES..bad_range.end - SEGMENT_BYTES;
    let matcher = OperationFilter::new(DiskOperation::Read, "shard-0001/00000000000001048576.log")
        .within(in_file);
    let read_fault = host.disk.fail(matcher, Errno::IO);
    let read = |queue| load.read_skipping_errors(address, queue, Status::ReadFailed);
    let mut missing = Vec::new();
    for queue in 0..QUEUES {
        let found = read(queue);
        match load.queues_on(BAD_SHARD).contains(&queue) {
            true => missing.push((queue, found.unreadable_offsets)),
            false => {
                assert_eq!(found.unreadable_offsets.len(), 0, "queue {queue} of another shard")
            }
        }
    }
    assert!(read_fault.hits() > 0);
    assert!(missing.iter().any(|(_, offsets)| !offsets.is_empty()), "{missing:?}");
    // Fetch both queues together, as consumers do: the one at the bad range gets an error, and the
    // other is served.
    missing.sort_by_key(|(_, offsets)| offsets.is_empty());
    let [(hit, offsets), (other, other_missing)] = &missing[..] else {
        panic!("two queues a shard")
    };
    let QueueTarget { topic, shard, .. } = load.target(*hit);
    let mut wire = WireClient::connect(address, shard).unwrap();
    let begin = other_missing.last().map_or(0, |last| last + 1);
    let mut got_error = false;
    let mut served = begin;
    eventually("both are answered", || {
        let mut requested = vec![(*other, served)];
        // After an error, a consumer briefly stops fetching that queue.
        requested.extend(offsets.first().filter(|_| !got_error).map(|offset| (*hit, *offset)));
        let responses = wire.fetch_queues(topic, shard, &requested, 0).unwrap();
        got_error |= responses.get(hit).is_some_and(|found| found.status == Status::ReadFailed);
        served = responses.get(other).map_or(served, |found| found.next_offset);
        got_error && served > begin
    });
    // A client that keeps fetching both queues despite errors also gets all of the other queue.
    let Some(bad) = offsets.first().copied() else { panic!("{offsets:?}") };
    let end = load.acknowledged_ends()[*other as usize];
    let mut at = 0;
    let mut errors = 0;
    let mut skipped = BTreeSet::new();
    eventually("the other queue is read to its end", || {
        let mut responses =
            wire.fetch_queues(topic, shard, &[(*hit, bad), (*other, at)], 0).unwrap();
        let fault = responses.remove(hit).map(|found| found.status);
        assert!(matches!(fault, None | Some(Status::ReadFailed)), "{fault:?}");
        errors += u64::from(fault.is_some());
        let found = responses.remove(other).unwrap_or_else(|| QueueFetchResult::empty(at));
        at = match found.status {
            Status::Ok => found.next_offset,
            Status::ReadFailed => {
                skipped.insert(at);
                at + 1
            }
            status => panic!("{status}"),
        };
        at >= end
    });
    assert!(errors > 0, "and of the one that cannot be read it is told so");
    assert_eq!(&skipped, other_missing, "nothing else is left out");
    assert!(broker.http_get("/readyz").0 == 200 && send(broker, &load, *hit).status == Status::Ok);
    eventually("it is counted", || broker.metric("ringmq_failed_reads_total") > 0.0);
    eventually("the reader is named", || {
        read(*hit);
        let metrics = broker.http_get("/metrics").1;
        metrics.contains("reader=\"consumers\"} 1")
    });
    read_fault.lift();
    // Reads recover, and only records that overlap the range were missing.
    for (queue, offsets) in missing {
        let reread = read(queue);
        assert_eq!(reread.unreadable_offsets.len(), 0, "queue {queue} is whole again");
        for offset in offsets {
            let range = &reread.log_ranges[&offset];
            let blocks = range.start / 4096 * 4096..range.end.next_multiple_of(4096);
            let touches = blocks.start < bad_range.end && bad_range.start < blocks.end;
            assert!(touches, "queue {queue}, offset {offset} at {range:?} was readable");
        }
    }
    broker.stop();
}

#[test]
fn an_unreadable_index_affects_only_its_segment() {
    let host = cold_read_host();
    let (broker, load) = start_with_cold_segments(&host);
    let address = broker.address();
    let matcher =
        OperationFilter::new(DiskOperation::Read, "shard-0001/00000000000001048576.index");
    let fault = host.disk.fail(matcher, Errno::IO);
    let read = |queue| load.read_skipping_errors(address, queue, Status::ReadFailed);
    let mut hit = 0;
    for queue in load.queues_on(BAD_SHARD) {
        let missing = read(queue).unreadable_offsets;
        fault.wait_for_hit();
        hit += missing.len();
        // The missing offsets belong to one segment, so they are contiguous.
        if let (Some(first), Some(last)) = (missing.first(), missing.last()) {
            assert_eq!(last - first + 1, missing.len() as u64, "queue {queue}");
        }
    }
    assert!(hit > 0, "some records are found by that index only");
    for queue in load.queues_on(0) {
        assert_eq!(read(queue).unreadable_offsets.len(), 0, "queue {queue} of another shard");
    }
    assert_eq!(broker.http_get("/readyz").0, 200);
    fault.lift();
    for queue in 0..QUEUES {
        assert_eq!(read(queue).unreadable_offsets.len(), 0, "queue {queue} is whole again");
    }
    broker.stop();
}

/// A loop device for one shard, backed by a file on the faulty disk. io_uring submits FUSE reads
/// and writes inline, so a hung one would block the executor; on a block device they hang as on a
/// real disk.
struct ShardLoopDevice {
    mount: MountGuard,
}

impl ShardLoopDevice {
    /// Creates the broker's data directory in `dir`, and moves the bad shard to a new device.
    fn new(host: &FaultyDiskHost, dir: &Path) -> ShardLoopDevice {
        host.broker.set_flag("--data-dir", dir.join("data").display());
        host.broker.start();
        host.broker.stop();
        let image = host.disk.path().join("image");
        let shard = host.broker.directory().join("shard-0001");
        std::fs::File::create(&image).unwrap().set_len(256 << 20).unwrap();
        let moved = dir.join("moved");
        std::fs::rename(&shard, &moved).unwrap();
        run_checked(Command::new("mkfs.ext4").args(["-q", "-d"]).args([&moved, &image]));
        ShardLoopDevice { mount: MountGuard::new(&shard, &["-o", "loop", image.to_str().unwrap()]) }
    }

    /// Evicts the page cache, so that the next reads reach the faulty disk.
    fn drop_page_cache(&self, host: &FaultyDiskHost) {
        let advice = rustix::fs::Advice::DontNeed;
        for path in [host.disk.path().join("image"), self.mount.0.clone()] {
            let file = std::fs::File::open(path).unwrap();
            rustix::fs::syncfs(&file).unwrap();
            rustix::fs::fadvise(&file, 0, None, advice).unwrap();
        }
        for file in std::fs::read_dir(&self.mount.0).unwrap() {
            let file = std::fs::File::open(file.unwrap().path()).unwrap();
            rustix::fs::fadvise(&file, 0, None, advice).unwrap();
        }
    }
}

/// An unresponsive disk counts as failed: the broker does not wait for it, and can still shut down.
#[test]
fn a_write_that_hangs_counts_as_failed_and_the_broker_can_be_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let host = FaultyDiskHost::new(&SHORT_TIMEOUTS);
    let device = ShardLoopDevice::new(&host, dir.path());
    let (broker, load, producers) = host.start_under_load(50);
    let bad = load.queues_on(BAD_SHARD);
    let good = load.queues_on(0);
    let fault = host.disk.hang(OperationFilter::new(DiskOperation::Sync, "image"));
    eventually("producers are refused", || bad.iter().all(|queue| producers.has_ended(*queue)));
    fault.wait_for_hit();
    let readyz_contains = |text: &str| broker.http_get("/readyz").1.contains(text);
    eventually("/readyz says why", || readyz_contains("did not respond within 1000 ms"));
    load.wait_for_acks_in_queues(&good, 50);
    load.verify(broker.address());
    broker.send_sigterm();
    eventually("the process ends", || broker.has_exited());
    // Writes that complete this late may or may not survive, as after a power loss.
    fault.lift();
    broker.kill();
    producers.join();
    assert_recovers(&host, &load);
    drop(device);
}

#[test]
fn a_broker_that_is_paused_during_a_write_does_not_fail_its_disk() {
    let dir = tempfile::tempdir().unwrap();
    let host = FaultyDiskHost::new(&["--disk-timeout=6s"]);
    let device = ShardLoopDevice::new(&host, dir.path());
    let (broker, load, producers) = host.start_under_load(50);
    let fault = host.disk.hang(OperationFilter::new(DiskOperation::Sync, "image"));
    fault.wait_for_hit();
    broker.freeze();
    // The pause must be longer than the disk timeout.
    std::thread::sleep(Duration::from_secs(7));
    broker.thaw();
    // The broker checks its deadlines while the write is still in flight.
    load.wait_for_acks_in_queues(&load.queues_on(0), 50);
    fault.lift();
    load.wait_for_acks_in_queues(&load.queues_on(BAD_SHARD), 50);
    assert_eq!(broker.http_get("/readyz").0, 200);
    broker.kill();
    producers.join();
    assert_recovers(&host, &load);
    drop(device);
}

/// Values of `--transfer-bytes-min` that select one of the two read paths from disk to a consumer.
const READ_VIA_CORE: &str = "0";
const FILE_TO_SOCKET: &str = "4 KiB";

/// The number of messages that [`fill_with_contiguous_records`] sends to each queue.
const DENSE_MESSAGES: u64 = 2000;

/// Fills segments with records that are contiguous enough to be sent from file to socket.
fn fill_with_contiguous_records(broker: &ServerProcess, load: &JournaledLoad) {
    for queue in 0..QUEUES {
        let target = load.target(queue);
        let mut wire = WireClient::connect(broker.address(), target.shard).unwrap();
        for _ in 0..DENSE_MESSAGES / 50 {
            let bodies: Vec<_> = (0..50).map(|_| load.next_body()).collect();
            wire.produce(target, &encode_records(target.topic, queue, &bodies), 50, Flush::Sync)
                .unwrap();
            assert_eq!(wire.receive().unwrap().status, Status::Ok);
        }
    }
}

/// Fetches all queues of a shard together and unfiltered, so that the broker need not inspect the
/// records.
fn read_shard_unfiltered(broker: &ServerProcess, load: &JournaledLoad, shard: u16) {
    let mut wire = WireClient::connect(broker.address(), shard).unwrap();
    let mut requested: Vec<_> = load.queues_on(shard).iter().map(|queue| (*queue, 0)).collect();
    eventually("the shard is read to its end", || {
        let found = wire.fetch_queues(load.target(0).topic, shard, &requested, 0).unwrap();
        requested
            .iter_mut()
            .for_each(|(queue, at)| *at = found.get(queue).map_or(*at, |f| f.next_offset));
        found
            .values()
            .all(|found| found.status == Status::Ok && found.next_offset >= found.high_watermark)
    });
}

/// Consumers whose reads hang get an error or are disconnected. Everything else keeps working, and
/// reads recover.
fn assert_hung_read_is_isolated(transfer_bytes_min: &str) {
    let dir = tempfile::tempdir().unwrap();
    let host = FaultyDiskHost::new(&[SMALL_SEGMENTS, SHORT_TIMEOUTS].concat());
    host.broker.set_flags(&["--transfer-bytes-min", transfer_bytes_min, "--send-timeout=1s"]);
    host.broker.set_flags(&["--read-cache-bytes=64 KiB", "--tail-cache-bytes=64 KiB"]);
    let device = ShardLoopDevice::new(&host, dir.path());
    let (broker, load) = start_with_cold_segments(&host);
    fill_with_contiguous_records(broker, &load);
    broker.stop_and_restart();
    let bad = load.queues_on(BAD_SHARD);
    let good = load.queues_on(0);
    // Loads the indexes into memory, so that only reads of records hang.
    read_shard_unfiltered(broker, &load, BAD_SHARD);
    if transfer_bytes_min == FILE_TO_SOCKET {
        eventually("transfers were made", || broker.metric("ringmq_transfers_total") > 0.0);
    }
    device.drop_page_cache(&host);
    let fault = host.disk.hang(OperationFilter::new(DiskOperation::Read, "image"));
    let QueueTarget { topic, shard, .. } = load.target(bad[0]);
    // More fetches than the shard has concurrent reads.
    let waiting = [(); 24].map(|()| {
        let mut wire = WireClient::connect(broker.address(), shard).unwrap();
        let requested = [(bad[0], 0), (bad[1], 0)];
        std::thread::spawn(move || match wire.fetch_queues(topic, shard, &requested, 0) {
            Ok(responses) => {
                responses.values().map(|found| found.status).find(|status| *status != Status::Ok)
            }
            Err(_) => None,
        })
    });
    fault.wait_for_hit();
    // The other shard stays readable, both through the core and unfiltered.
    for queue in &good {
        let read = load.read_skipping_errors(broker.address(), *queue, Status::ReadFailed);
        assert!(read.unreadable_offsets.is_empty(), "queue {queue} of another shard");
    }
    read_shard_unfiltered(broker, &load, 0);
    for fetcher in waiting {
        let error_status = fetcher.join().unwrap();
        assert!(matches!(error_status, None | Some(Status::ReadFailed)), "{error_status:?}");
    }
    assert_eq!(send(broker, &load, good[0]).status, Status::Ok);
    // This device queues writes behind reads, so the shard may have stopped writing.
    fault.lift();
    eventually("it is read again", || {
        load.read_skipping_errors(broker.address(), bad[0], Status::ReadFailed)
            .unreadable_offsets
            .is_empty()
    });
    broker.send_sigterm();
    eventually("the process ends", || broker.has_exited());
    broker.kill();
    assert_recovers(&host, &load);
    drop(device);
}

#[test]
fn a_hung_read_is_reported_as_failed_and_blocks_nobody_else() {
    assert_hung_read_is_isolated(READ_VIA_CORE);
}

#[test]
fn a_hung_transfer_blocks_no_consumer_of_another_disk() {
    assert_hung_read_is_isolated(FILE_TO_SOCKET);
}

#[test]
fn a_hung_segment_creation_stops_its_shard_only() {
    // The good shard has the same timeout, and on a busy machine its operations can take a second.
    let timeouts = ["--disk-timeout=5s", "--stop-timeout=2s"];
    let host = FaultyDiskHost::new(&[SMALL_SEGMENTS, timeouts].concat());
    let (broker, load, producers) = host.start_under_load(50);
    let bad = load.queues_on(BAD_SHARD);
    let good = load.queues_on(0);
    let fault = host.disk.hang(OperationFilter::new(DiskOperation::Allocate, NEW_SEGMENT_PREFIX));
    eventually("producers are refused", || bad.iter().all(|queue| producers.has_ended(*queue)));
    let readyz_contains = |text: &str| broker.http_get("/readyz").1.contains(text);
    eventually("/readyz says why", || readyz_contains("did not respond within 5000 ms"));
    load.wait_for_acks_in_queues(&good, 50);
    load.verify(broker.address());
    broker.send_sigterm();
    eventually("the process ends", || broker.has_exited());
    fault.lift();
    broker.kill();
    producers.join();
    broker.remove_flag("--disk-timeout");
    broker.remove_flag("--stop-timeout");
    assert_recovers(&host, &load);
}

/// Contiguous records go from file to socket, and the response is cut off where the read fails.
/// Consumers still get everything else, and the rest once it is readable again.
#[test]
fn consumers_get_past_an_unreadable_range_in_a_file_to_socket_transfer() {
    let namesrv = TestServer::name_server("names").started();
    let host = FaultyDiskHost::new(&SMALL_SEGMENTS);
    let broker = &host.broker;
    broker.set_flag("--namesrv", namesrv.address());
    broker.start();
    let load = JournaledLoad::new(broker, QUEUES, false);
    fill_with_contiguous_records(broker, &load);
    broker.stop_and_restart();
    let in_file = 300 << 10..400 << 10;
    let matcher = OperationFilter::new(DiskOperation::Read, "shard-0001/00000000000001048576.log")
        .within(in_file);
    let fault = Arc::new(host.disk.fail(matcher, Errno::IO));
    let positions = |queue| (0..DENSE_MESSAGES).map(move |offset| (queue, offset));
    let good: Vec<_> = load.queues_on(0).into_iter().flat_map(positions).collect();
    let shared_fault = Arc::clone(&fault);
    let first = consume(namesrv.address(), "readers", "orders", move |got| {
        shared_fault.hits() > 0 && good.iter().all(|position| got.contains_key(position))
    });
    eventually("transfers were made", || broker.metric("ringmq_transfers_total") > 0.0);
    drop(fault);
    // The group resumes where it stopped, and skips nothing.
    let rest: Vec<_> =
        (0..QUEUES).flat_map(positions).filter(|it| !first.contains_key(it)).collect();
    consume(namesrv.address(), "readers", "orders", move |got| {
        rest.iter().all(|position| got.contains_key(position))
    });
    broker.stop();
}
