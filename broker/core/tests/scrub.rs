//! Damage is found before a consumer meets it, and repaired from another replica.

use crate::desk::{Answer, Desk, Files, START, config};
use crate::replicas::{LINK, Slave, assert_copied, fill, master_with, settings, take};
use ringmq_core::{Finding, Input, Replication, ShardConfig};
use ringmq_schema::consume::{Fetch, FetchAnswer, FetchArgs, FetchQueue};
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::{RecordRef, UnitHeader, records};

/// Reads the small logs of these tests at once.
const RATE: u64 = 1 << 30;
const MESSAGES: u64 = 8000;

/// A master, a slave that has everything, and the topic that fills several segments.
pub(crate) struct Pair {
    pub(crate) master: Desk,
    pub(crate) slave: Slave,
    pub(crate) topic: u32,
}

fn master_of(epoch_id: u64, files: Files, now: ringmq_core::Now) -> Desk {
    let address = "master:1".to_owned();
    let replication = Replication { epoch_id, replica_id: 900, address, ..Replication::default() };
    Desk::open_at(ShardConfig { replication, scrub_rate: RATE, ..config() }, files, now)
}

fn slave_of(scrub_rate: u64, files: Files, now: ringmq_core::Now) -> Slave {
    let mut settings = ShardConfig { scrub_rate, ..settings(1) };
    settings.replication.address = "slave:1".to_owned();
    Slave::open_with(settings, files, now)
}

impl Pair {
    fn new() -> Pair {
        Pair::of(master_of(5001, Files::default(), START))
    }

    fn of(mut master: Desk) -> Pair {
        let topic = master.create_topic("t", 1);
        fill(&mut master, topic, 0, MESSAGES / 20);
        let slave = slave_of(RATE, Files::default(), master.now);
        let mut pair = Pair { master, slave, topic };
        pair.slave.link(&mut pair.master);
        pair.pass(1000);
        assert_copied(&pair.master, &pair.slave);
        assert_eq!(pair.findings(), []);
        pair
    }

    /// Time passes, and each replica gets what it asks the other for.
    pub(crate) fn pass(&mut self, ms: u64) {
        let Pair { master, slave, .. } = self;
        for _ in 0..ms.div_ceil(50) {
            slave.pass(master, 50);
            while let Some((address, position, bytes)) = master.asks.pop() {
                assert_eq!(address, "slave:1");
                if position + u64::from(bytes) > slave.follower.view().end {
                    master
                        .handle(Input::ReplicaAnswered { result: Err("its log ends".to_owned()) });
                    continue;
                }
                let mut range = vec![0; bytes as usize];
                slave.files.read_at(position, &mut range);
                master.handle(Input::ReplicaAnswered { result: Ok(&range) });
            }
            while let Some((position, bytes)) = slave.asks.pop() {
                let mut range = vec![0; bytes as usize];
                master.files.read_at(position, &mut range);
                slave.handle(master, Input::ReplicaAnswered { result: Ok(&range) });
            }
        }
    }

    pub(crate) fn restart_slave(&mut self, scrub_rate: u64) {
        self.master.handle(Input::ConnectionClosed { connection: LINK });
        self.slave = slave_of(scrub_rate, self.slave.files.clone(), self.master.now);
        self.slave.link(&mut self.master);
    }

    pub(crate) fn findings(&mut self) -> Vec<Finding> {
        let slave = std::mem::take(&mut self.slave.findings);
        std::mem::take(&mut self.master.findings).into_iter().chain(slave).collect()
    }
}

/// Damages a part of the segment with this number, and returns its base.
fn damage(files: &Files, segment: usize, bytes: std::ops::Range<usize>) -> u64 {
    let mut files = files.0.borrow_mut();
    let (base, file) = files.iter_mut().nth(segment).unwrap();
    file[bytes].iter_mut().for_each(|byte| *byte ^= 0x5a);
    *base
}

/// Reads the whole queue as a consumer does. Returns the numbers of its messages.
pub(crate) fn read_all(desk: &mut Desk, topic: u32) -> Vec<u64> {
    read_with(|offset, checked| {
        let sent = desk.fetch_with(&[FetchQueue::new(topic, 0, offset, 0, 0, 0)], 0, checked);
        loop {
            desk.handle(Input::TurnEnd);
            match take(desk, sent) {
                Some(answer) => break answer,
                None => desk.advance(1),
            }
        }
    })
}

/// The same at the slave.
fn read_all_there(Pair { master, slave, topic }: &mut Pair) -> Vec<u64> {
    read_with(|offset, checked| {
        slave.ask(master, Opcode::Fetch, |fbb| {
            let queues = Some(fbb.create_vector(&[FetchQueue::new(*topic, 0, offset, 0, 0, 0)]));
            Fetch::create(fbb, &FetchArgs { queues, checked, ..FetchArgs::default() })
        });
        slave.answer().unwrap()
    })
}

/// `fetch` gets an offset, and whether the shard is to look at the records first.
fn read_with(mut fetch: impl FnMut(u64, bool) -> Answer) -> Vec<u64> {
    let (mut found, mut offset, mut checked) = (Vec::new(), 0, false);
    loop {
        let answer = fetch(offset, checked);
        // What comes from the file may be damaged. Then the shard looks at it first.
        let has_header =
            |record: Result<RecordRef<'_>, _>| record.is_ok_and(|r| r.check_header().is_ok());
        checked = !records(&answer.run).all(has_header);
        if checked {
            continue;
        }
        let table = frame::read_table::<FetchAnswer<'_>>(&answer.table);
        let next = table.unwrap().queues().into_iter().flatten().next();
        let Some(next) = next.filter(|next| next.next_offset() > offset) else { return found };
        for record in records(&answer.run).flatten().filter(|r| r.check_payload().is_ok()) {
            let body = record.message().unwrap().body().unwrap().bytes();
            found.push(u64::from_le_bytes(body[..8].try_into().unwrap()));
        }
        offset = next.next_offset();
    }
}

#[test]
fn damage_in_a_full_segment_of_either_replica_is_found_and_repaired() {
    let mut pair = Pair::new();
    for is_master in [true, false] {
        let files = if is_master { &pair.master.files } else { &pair.slave.files };
        let base = damage(files, 2, 20_000..90_000);
        pair.pass(15_000);
        let findings = pair.findings();
        let [Finding::Damaged(range), Finding::Repaired { from, to, was_replayed: false, .. }] =
            &findings[..]
        else {
            panic!("{findings:?}");
        };
        assert!((range.from, range.to) == (*from, *to), "{findings:?}");
        assert!(*from <= base + 20_000 && base + 90_000 <= *to && to - from < 600_000);
        assert_copied(&pair.master, &pair.slave);
        let figures = match is_master {
            true => pair.master.shard.figures(),
            false => pair.slave.follower.figures(),
        };
        assert_eq!((figures.repaired_bytes, figures.unrepaired_bytes), (to - from, 0));
    }
    assert!(read_all(&mut pair.master, pair.topic).into_iter().eq(0..MESSAGES));
    assert_eq!(pair.master.shard.figures().corrupt_reads, 0);
}

#[test]
fn damage_that_no_replica_has_whole_stays_known_and_is_reported_once() {
    let mut pair = Pair::new();
    pair.master.handle(Input::Roster(&[0, 1]));
    let base = damage(&pair.master.files, 1, 50_000..51_000);
    damage(&pair.slave.files, 1, 50_000..51_000);
    pair.pass(120_000);
    let mut findings = pair.findings();
    findings.retain(|finding| !matches!(finding, Finding::Damaged(_)));
    let [Finding::NotRepaired { from, to, why }, Finding::NotRepaired { .. }] = &findings[..]
    else {
        panic!("{findings:?}");
    };
    assert!(*from <= base + 50_000 && base + 51_000 <= *to && why.contains("slave:1"), "{why}");
    let figures = pair.master.shard.figures();
    assert_eq!(figures.unrepaired_bytes, to - from);
    assert!(figures.scrubbed_bytes > 3 * figures.log_bytes, "the rounds go on");
    // Everything else is served.
    let found = read_all(&mut pair.master, pair.topic);
    assert!(found.len() as u64 > MESSAGES - 600 && (found.len() as u64) < MESSAGES);
}

#[test]
fn a_master_takes_nothing_for_a_hole_that_it_did_not_make() {
    let mut pair = Pair::new();
    // Nothing is left of these units, neither here nor there.
    let damaged = [&pair.master.files, &pair.slave.files].map(|files| {
        let base = damage(files, 1, 0..0);
        files.write(base + 8192, &vec![0; 400_000]);
        base
    });
    pair.pass(15_000);
    let findings = pair.findings();
    let is_known = |finding: &Finding| matches!(finding, Finding::NotRepaired { from, .. } if *from <= damaged[0] + 8192);
    assert!(findings.iter().any(is_known), "{findings:?}");
    assert!(pair.master.shard.figures().unrepaired_bytes >= 400_000);
}

#[test]
fn damage_that_a_consumer_meets_is_repaired_without_the_scrubber() {
    let mut pair = Pair::of(master_with(Replication::default(), Files::default(), START));
    let topic = pair.topic;
    // More than a record has, so that the header of one is hit.
    damage(&pair.master.files, 1, 40_000..42_000);
    pair.pass(30_000);
    assert_eq!(pair.findings(), []);
    assert!((read_all(&mut pair.master, topic).len() as u64) < MESSAGES);
    assert_eq!(pair.master.shard.figures().corrupt_reads, 0, "the consumer waits");
    pair.pass(5_000);
    assert_eq!(pair.findings().len(), 2);
    assert!(read_all(&mut pair.master, topic).into_iter().eq(0..MESSAGES));
}

#[test]
fn damage_that_a_reader_meets_at_a_slave_is_repaired_there() {
    let mut pair = Pair::of(master_with(Replication::default(), Files::default(), START));
    pair.restart_slave(0);
    damage(&pair.slave.files, 1, 40_000..42_000);
    pair.pass(30_000);
    assert_eq!(pair.findings(), []);
    assert!((read_all_there(&mut pair).len() as u64) < MESSAGES);
    pair.pass(5_000);
    let findings = pair.findings();
    assert!(matches!(findings[..], [_, Finding::Repaired { .. }]), "{findings:?}");
    assert!(read_all_there(&mut pair).into_iter().eq(0..MESSAGES));
}

#[test]
fn a_slave_that_started_with_damage_serves_readers_after_the_repair() {
    // In a full segment without an index, and in the last one.
    for segment in [2, usize::MAX] {
        let mut pair = Pair::new();
        let count = pair.slave.files.0.borrow().len();
        let base = damage(&pair.slave.files, segment.min(count - 1), 8192..20_000);
        pair.slave.files.1.borrow_mut().retain(|indexed, _| *indexed != base);
        pair.restart_slave(RATE);
        pair.pass(5_000);
        assert!(pair.slave.wants_reopening, "{:?}", pair.findings());
        assert_copied(&pair.master, &pair.slave);
        pair.restart_slave(RATE);
        pair.pass(5_000);
        assert!(!pair.slave.wants_reopening);
        assert!(read_all_there(&mut pair).into_iter().eq(0..MESSAGES));
    }
}

#[test]
fn messages_that_were_damaged_at_the_start_come_back_without_another() {
    let Pair { master, slave, topic } = Pair::new();
    // The index is gone too, so that the tables are made without these messages.
    let base = damage(&master.files, 2, 100_000..160_000);
    master.files.1.borrow_mut().remove(&base);
    let master = master_of(5002, master.files, master.now);
    assert_eq!(master.shard.damage().len(), 1);
    let figures = master.shard.figures();
    assert!(figures.unrepaired_bytes == figures.fenced_bytes && figures.fenced_bytes > 0);
    let slave = slave_of(RATE, slave.files, master.now);
    let mut pair = Pair { master, slave, topic };
    let lost = MESSAGES as usize - read_all(&mut pair.master, topic).len();
    assert!(lost > 0);
    pair.slave.link(&mut pair.master);
    pair.pass(5_000);
    let findings = pair.findings();
    let is_it = matches!(findings[..], [Finding::Repaired { was_replayed: true, .. }]);
    assert!(is_it && pair.master.wants_reopening, "{findings:?}");
    assert!(read_all(&mut pair.master, topic).into_iter().eq(0..MESSAGES));
    // Offsets were skipped, because it was not known how many messages were lost. So both logs have a
    // gap that nothing explains any more.
    fill(&mut pair.master, topic, MESSAGES, 5);
    pair.pass(1_000);
    let Pair { master, slave, topic } = pair;
    for files in [master.files, slave.files] {
        files.1.borrow_mut().clear();
        let mut opened = master_of(5003, files.deep_copy(), master.now);
        assert_eq!(opened.shard.damage(), []);
        assert!(read_all(&mut opened, topic).into_iter().eq(0..MESSAGES + 100));
    }
}

#[test]
fn a_slave_takes_no_hole_of_its_master_for_damage() {
    // A master that does not look at its log itself.
    let mut pair = Pair::of(master_with(Replication::default(), Files::default(), START));
    let base = *pair.master.files.0.borrow().keys().nth(1).unwrap();
    let mut block = vec![0; 4096];
    let unit = (base + 4096..).step_by(4096).find_map(|at| {
        pair.master.files.read_at(at, &mut block);
        UnitHeader::read(&block).map(|header| (at, header.unit_bytes.get() as usize))
    });
    let (from, bytes) = unit.unwrap();
    // The slave copied the segment after the hole was made, into a file with other content.
    pair.master.files.write(from, &vec![0; bytes]);
    pair.slave.files.write(from, &vec![0x77; bytes]);
    let read = pair.slave.follower.figures().scrubbed_bytes;
    pair.pass(15_000);
    assert_eq!(pair.findings(), []);
    let figures = pair.slave.follower.figures();
    assert!(figures.scrubbed_bytes > read && figures.unrepaired_bytes == 0);
    // Damage beside it is found all the same.
    pair.slave.files.write(from + bytes as u64, &[0; 64]);
    pair.pass(15_000);
    let findings = pair.findings();
    assert!(matches!(findings[..], [Finding::Repaired { .. }]), "{findings:?}");
}
