//! The scrubber finds corruption before a consumer hits it, and repairs it from another replica.

use crate::harness::{MemoryFiles, START, TestResponse, TestShard, config, fetch_from};
use crate::replicas::{
    SLAVE_LINK, TestSlave, assert_replicated, client_response, fill, master_with, slave_config_for,
};
use ringmq_core::{CorruptionEvent, Input, ReplicationConfig, ShardConfig};
use ringmq_schema::consume::{Fetch, FetchAnswer, FetchArgs};
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::{RecordRef, UnitHeader, records};

/// High enough to scrub the small logs of these tests at once.
const SCRUB_RATE: u64 = 1 << 30;
const MESSAGES: u64 = 8000;

/// A master, a caught-up slave, and the topic that fills several segments.
pub(crate) struct ReplicaPair {
    pub(crate) master: TestShard,
    pub(crate) slave: TestSlave,
    pub(crate) topic: u32,
}

fn open_scrubbing_master(epoch_id: u64, files: MemoryFiles, now: ringmq_core::Now) -> TestShard {
    let address = "master:1".to_owned();
    let replication = ReplicationConfig {
        epoch_id,
        replica_id: 900,
        address,
        ..crate::replicas::async_replication()
    };
    TestShard::open_at(ShardConfig { replication, scrub_rate: SCRUB_RATE, ..config() }, files, now)
}

fn open_slave(scrub_rate: u64, files: MemoryFiles, now: ringmq_core::Now) -> TestSlave {
    let mut settings = ShardConfig { scrub_rate, ..slave_config_for(1) };
    settings.replication.address = "slave:1".to_owned();
    TestSlave::open_with(settings, files, now)
}

impl ReplicaPair {
    fn new() -> ReplicaPair {
        ReplicaPair::with_master(open_scrubbing_master(5001, MemoryFiles::default(), START))
    }

    fn with_master_that_never_scrubs() -> ReplicaPair {
        let master =
            master_with(crate::replicas::async_replication(), MemoryFiles::default(), START);
        ReplicaPair::with_master(master)
    }

    fn with_master(mut master: TestShard) -> ReplicaPair {
        let topic = master.create_topic("t", 1);
        fill(&mut master, topic, 0, MESSAGES / 20);
        let slave = open_slave(SCRUB_RATE, MemoryFiles::default(), master.now);
        let mut pair = ReplicaPair { master, slave, topic };
        pair.slave.connect(&mut pair.master);
        pair.advance(1000);
        assert_replicated(&pair.master, &pair.slave);
        assert_eq!(pair.take_corruption_events(), []);
        pair
    }

    /// Connects a slave with an empty disk, and gives it 2 s to catch up.
    pub(crate) fn with_new_slave(mut master: TestShard, topic: u32) -> ReplicaPair {
        master.responses.clear();
        let slave = open_slave(0, MemoryFiles::default(), master.now);
        let mut pair = ReplicaPair { master, slave, topic };
        pair.slave.connect(&mut pair.master);
        pair.advance(2_000);
        pair
    }

    /// Advances time by `ms`, serving each replica's repair reads from the other's files.
    pub(crate) fn advance(&mut self, ms: u64) {
        let ReplicaPair { master, slave, .. } = self;
        for _ in 0..ms.div_ceil(50) {
            slave.pass_time(master, 50);
            while let Some((address, position, bytes)) = master.replica_reads.pop() {
                assert_eq!(address, "slave:1");
                if position + u64::from(bytes) > slave.follower.replica_view().log_end {
                    master
                        .handle(Input::ReplicaResponse { result: Err("its log ends".to_owned()) });
                    continue;
                }
                let range = slave.files.read_bytes(position, bytes);
                master.handle(Input::ReplicaResponse { result: Ok(&range) });
            }
            while let Some((position, bytes)) = slave.repair_reads.pop() {
                let range = master.files.read_bytes(position, bytes);
                slave.handle(master, Input::ReplicaResponse { result: Ok(&range) });
            }
        }
    }

    pub(crate) fn restart_slave(&mut self, scrub_rate: u64) {
        self.master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
        self.slave = open_slave(scrub_rate, self.slave.files.clone(), self.master.now);
        self.slave.connect(&mut self.master);
    }

    pub(crate) fn take_corruption_events(&mut self) -> Vec<CorruptionEvent> {
        let slave = std::mem::take(&mut self.slave.corruption_events);
        std::mem::take(&mut self.master.corruption_events).into_iter().chain(slave).collect()
    }
}

/// Corrupts a byte range of the segment with this index, and returns the segment's base position.
fn corrupt_segment(files: &MemoryFiles, segment: usize, bytes: std::ops::Range<usize>) -> u64 {
    let mut files = files.0.borrow_mut();
    let (base, file) = files.iter_mut().nth(segment).unwrap();
    file[bytes].iter_mut().for_each(|byte| *byte ^= 0x5a);
    *base
}

/// Reads the whole queue as a consumer does. Returns the numbers of its messages.
pub(crate) fn read_all(shard: &mut TestShard, topic: u32) -> Vec<u64> {
    read_queue_with(|offset, checked| {
        let sent = shard.fetch_with(&[fetch_from(topic, 0, offset)], 0, checked);
        loop {
            shard.handle(Input::TurnEnd);
            match client_response(shard, sent) {
                Some(response) => break response,
                None => shard.advance(1),
            }
        }
    })
}

/// Reads the whole queue from the slave. Returns the numbers of its messages.
fn read_all_from_slave(ReplicaPair { master, slave, topic }: &mut ReplicaPair) -> Vec<u64> {
    read_queue_with(|offset, checked| {
        slave.request(master, Opcode::Fetch, |fbb| {
            let queues = Some(fbb.create_vector(&[fetch_from(*topic, 0, offset)]));
            Fetch::create(fbb, &FetchArgs { queues, checked, ..FetchArgs::default() })
        });
        slave.take_response().unwrap()
    })
}

/// Reads a queue to its end. `fetch` gets an offset, and whether the shard must verify the records
/// before it sends them.
fn read_queue_with(mut fetch: impl FnMut(u64, bool) -> TestResponse) -> Vec<u64> {
    let mut found = Vec::new();
    let mut offset = 0;
    let mut checked = false;
    loop {
        let response = fetch(offset, checked);
        // Bytes sent directly from the file may be corrupt. If so, fetch again and have the shard
        // verify them.
        let has_header =
            |record: Result<RecordRef<'_>, _>| record.is_ok_and(|r| r.check_header().is_ok());
        checked = !records(&response.records).all(has_header);
        if checked {
            continue;
        }
        let table = frame::read_table::<FetchAnswer<'_>>(&response.table);
        let next = table.unwrap().queues().into_iter().flatten().next();
        let Some(next) = next.filter(|next| next.next_offset() > offset) else { return found };
        for record in records(&response.records).flatten().filter(|r| r.check_payload().is_ok()) {
            let body = record.message().unwrap().body().unwrap().bytes();
            found.push(u64::from_le_bytes(body[..8].try_into().unwrap()));
        }
        offset = next.next_offset();
    }
}

#[test]
fn corruption_in_a_sealed_segment_of_either_replica_is_found_and_repaired() {
    let mut pair = ReplicaPair::new();
    for is_master in [true, false] {
        let files = if is_master { &pair.master.files } else { &pair.slave.files };
        let base = corrupt_segment(files, 2, 20_000..90_000);
        pair.advance(15_000);
        let findings = pair.take_corruption_events();
        let [
            CorruptionEvent::Detected(range),
            CorruptionEvent::Repaired { from, to, needs_replay: false, .. },
        ] = &findings[..]
        else {
            panic!("{findings:?}");
        };
        assert!((range.from, range.to) == (*from, *to), "{findings:?}");
        assert!(*from <= base + 20_000 && base + 90_000 <= *to && to - from < 600_000);
        assert_replicated(&pair.master, &pair.slave);
        let metrics = match is_master {
            true => pair.master.core.metrics(),
            false => pair.slave.follower.metrics(),
        };
        assert_eq!((metrics.repaired_bytes, metrics.unrepaired_bytes), (to - from, 0));
    }
    assert!(read_all(&mut pair.master, pair.topic).into_iter().eq(0..MESSAGES));
    assert_eq!(pair.master.core.metrics().corrupt_reads, 0);
}

#[test]
fn an_unreadable_range_is_not_corrupt_and_a_replica_replaces_it() {
    for has_slave in [true, false] {
        let mut pair = ReplicaPair::new();
        let base = *pair.master.files.0.borrow().keys().nth(1).unwrap();
        pair.master.unreadable.push(base + 50_000..base + 51_000);
        if !has_slave {
            pair.master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
        }
        // A write does not heal this disk, so the time passes only until the first request.
        for _ in 0..300 {
            if pair.master.replica_reads.is_empty() {
                if has_slave {
                    pair.slave.pass_time(&mut pair.master, 50);
                } else {
                    pair.master.advance(50);
                }
            }
        }
        let metrics = pair.master.core.metrics();
        assert_eq!(metrics.failing_readers.names(), ["scrubbing"]);
        assert_eq!(metrics.unrepaired_bytes, 0);
        assert_eq!(pair.take_corruption_events(), []);
        assert_eq!(pair.master.replica_reads.is_empty(), !has_slave);
        pair.master.unreadable.clear();
        if has_slave {
            pair.advance(2_000);
            assert!(pair.master.core.metrics().repaired_bytes > 0);
        } else {
            // Until the next round.
            pair.master.advance_in_steps(12, 1_000);
            assert!(pair.master.core.metrics().scrubbed_bytes > metrics.scrubbed_bytes);
        }
        assert!(read_all(&mut pair.master, pair.topic).into_iter().eq(0..MESSAGES));
    }
}

#[test]
fn corruption_after_a_bad_sector_is_found_without_a_replica() {
    let ReplicaPair { mut master, .. } = ReplicaPair::new();
    master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    master.unreadable.push(50_000..51_000);
    let base = corrupt_segment(&master.files, 1, 50_000..51_000);
    for _ in 0..2_000 {
        if master.corruption_events.is_empty() {
            master.advance(50);
        }
    }
    let events = &master.corruption_events;
    let is_found = matches!(&events[..], [CorruptionEvent::Detected(range)] if range.from >= base);
    assert!(is_found, "{events:?}");
}

#[test]
fn a_range_that_is_corrupt_on_every_replica_stays_tracked_and_is_reported_once() {
    let mut pair = ReplicaPair::new();
    pair.master.handle(Input::Roster(&[0, 1]));
    let base = corrupt_segment(&pair.master.files, 1, 50_000..51_000);
    corrupt_segment(&pair.slave.files, 1, 50_000..51_000);
    pair.advance(120_000);
    let mut findings = pair.take_corruption_events();
    findings.retain(|finding| !matches!(finding, CorruptionEvent::Detected(_)));
    let [CorruptionEvent::NotRepaired { from, to, reason }, CorruptionEvent::NotRepaired { .. }] =
        &findings[..]
    else {
        panic!("{findings:?}");
    };
    assert!(
        *from <= base + 50_000 && base + 51_000 <= *to && reason.contains("slave:1"),
        "{reason}"
    );
    let metrics = pair.master.core.metrics();
    assert_eq!(metrics.unrepaired_bytes, to - from);
    assert!(metrics.scrubbed_bytes > 3 * metrics.log_bytes, "the rounds go on");
    // Everything else is served.
    let found = read_all(&mut pair.master, pair.topic);
    assert!(found.len() as u64 > MESSAGES - 600 && (found.len() as u64) < MESSAGES);
}

#[test]
fn a_master_does_not_mistake_zeroed_units_for_a_hole() {
    let mut pair = ReplicaPair::new();
    // The same write units are zeroed on both replicas.
    let bases = [&pair.master.files, &pair.slave.files].map(|files| {
        let base = corrupt_segment(files, 1, 0..0);
        files.write(base + 8192, &vec![0; 400_000]);
        base
    });
    pair.advance(15_000);
    let findings = pair.take_corruption_events();
    let is_reported = |finding: &CorruptionEvent| matches!(finding, CorruptionEvent::NotRepaired { from, .. } if *from <= bases[0] + 8192);
    assert!(findings.iter().any(is_reported), "{findings:?}");
    assert!(pair.master.core.metrics().unrepaired_bytes >= 400_000);
}

#[test]
fn corruption_that_a_consumer_hits_is_repaired_without_the_scrubber() {
    let mut pair = ReplicaPair::with_master_that_never_scrubs();
    let topic = pair.topic;
    // The range is longer than a record, so it hits a record header.
    corrupt_segment(&pair.master.files, 1, 40_000..42_000);
    pair.advance(30_000);
    assert_eq!(pair.take_corruption_events(), []);
    assert!((read_all(&mut pair.master, topic).len() as u64) < MESSAGES);
    assert_eq!(pair.master.core.metrics().corrupt_reads, 0, "the consumer waits");
    pair.advance(5_000);
    assert_eq!(pair.take_corruption_events().len(), 2);
    assert!(read_all(&mut pair.master, topic).into_iter().eq(0..MESSAGES));
}

#[test]
fn corruption_that_a_reader_hits_on_a_slave_is_repaired_there() {
    let mut pair = ReplicaPair::with_master_that_never_scrubs();
    pair.restart_slave(0);
    corrupt_segment(&pair.slave.files, 1, 40_000..42_000);
    pair.advance(30_000);
    assert_eq!(pair.take_corruption_events(), []);
    assert!((read_all_from_slave(&mut pair).len() as u64) < MESSAGES);
    pair.advance(5_000);
    let findings = pair.take_corruption_events();
    assert!(matches!(findings[..], [_, CorruptionEvent::Repaired { .. }]), "{findings:?}");
    assert!(read_all_from_slave(&mut pair).into_iter().eq(0..MESSAGES));
}

#[test]
fn a_slave_that_started_with_corruption_serves_readers_after_the_repair() {
    // The corruption is in a sealed segment without an index, then in the last segment.
    for segment in [2, usize::MAX] {
        let mut pair = ReplicaPair::new();
        let count = pair.slave.files.0.borrow().len();
        let base = corrupt_segment(&pair.slave.files, segment.min(count - 1), 8192..20_000);
        pair.slave.files.1.borrow_mut().retain(|indexed, _| *indexed != base);
        pair.restart_slave(SCRUB_RATE);
        pair.advance(5_000);
        assert!(pair.slave.wants_reopening, "{:?}", pair.take_corruption_events());
        assert_replicated(&pair.master, &pair.slave);
        pair.restart_slave(SCRUB_RATE);
        pair.advance(5_000);
        assert!(!pair.slave.wants_reopening);
        assert!(read_all_from_slave(&mut pair).into_iter().eq(0..MESSAGES));
    }
}

#[test]
fn messages_that_were_corrupt_at_startup_are_restored_without_a_restart() {
    let ReplicaPair { master, slave, topic } = ReplicaPair::new();
    // The index is gone too, so that replay builds the tables without these messages.
    let base = corrupt_segment(&master.files, 2, 100_000..160_000);
    master.files.1.borrow_mut().remove(&base);
    let master = open_scrubbing_master(5002, master.files, master.now);
    assert_eq!(master.core.corrupt_ranges().len(), 1);
    let metrics = master.core.metrics();
    assert!(metrics.unrepaired_bytes == metrics.corrupt_bytes && metrics.corrupt_bytes > 0);
    let slave = open_slave(SCRUB_RATE, slave.files, master.now);
    let mut pair = ReplicaPair { master, slave, topic };
    let lost = MESSAGES as usize - read_all(&mut pair.master, topic).len();
    assert!(lost > 0);
    pair.slave.connect(&mut pair.master);
    pair.advance(5_000);
    let findings = pair.take_corruption_events();
    let is_repaired =
        matches!(findings[..], [CorruptionEvent::Repaired { needs_replay: true, .. }]);
    assert!(is_repaired && pair.master.wants_reopening, "{findings:?}");
    assert!(read_all(&mut pair.master, topic).into_iter().eq(0..MESSAGES));
    // Offsets were skipped, because it was not known how many messages were lost. So both logs have a
    // gap that nothing explains any more.
    fill(&mut pair.master, topic, MESSAGES, 5);
    pair.advance(1_000);
    let ReplicaPair { master, slave, topic } = pair;
    for files in [master.files, slave.files] {
        files.1.borrow_mut().clear();
        let mut opened = open_scrubbing_master(5003, files.deep_copy(), master.now);
        assert_eq!(opened.core.corrupt_ranges(), []);
        assert!(read_all(&mut opened, topic).into_iter().eq(0..MESSAGES + 100));
    }
}

#[test]
fn a_slave_does_not_mistake_a_hole_of_its_master_for_corruption() {
    // The master's own scrubber is off.
    let mut pair = ReplicaPair::with_master_that_never_scrubs();
    let base = *pair.master.files.0.borrow().keys().nth(1).unwrap();
    let mut block = vec![0; 4096];
    let unit = (base + 4096..).step_by(4096).find_map(|at| {
        pair.master.files.read_at(at, &mut block);
        UnitHeader::read(&block).map(|header| (at, header.unit_bytes.get() as usize))
    });
    let (from, bytes) = unit.unwrap();
    // The slave replicated the segment after the hole was punched, into a file with other content.
    pair.master.files.write(from, &vec![0; bytes]);
    pair.slave.files.write(from, &vec![0x77; bytes]);
    let scrubbed = pair.slave.follower.metrics().scrubbed_bytes;
    pair.advance(15_000);
    assert_eq!(pair.take_corruption_events(), []);
    let metrics = pair.slave.follower.metrics();
    assert!(metrics.scrubbed_bytes > scrubbed && metrics.unrepaired_bytes == 0);
    // Corruption next to the hole is still detected.
    pair.slave.files.write(from + bytes as u64, &[0; 64]);
    pair.advance(15_000);
    let findings = pair.take_corruption_events();
    assert!(matches!(findings[..], [CorruptionEvent::Repaired { .. }]), "{findings:?}");
}
