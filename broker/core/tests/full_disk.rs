//! A full disk: expired messages free their space within seconds, stored ones stay readable, and
//! what cannot be written is refused at once.
#![allow(clippy::unwrap_used)]

use crate::desk::{Desk, Files, run};
use ringmq_core::ShardConfig;
use ringmq_schema::admin::{CreateGroup, CreateGroupArgs, GroupAnswer};
use ringmq_schema::connection::Refusal;
use ringmq_schema::consume::{FetchAnswer, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::pop::{Ack, AckArgs, Pop, PopAnswer, PopArgs, Receipt};
use ringmq_schema::produce::Flush;

const MIB: u64 = 1 << 20;
const SECOND: u64 = 1000;
/// Longest time from when messages expire until new ones are accepted.
const LIMIT_MS: u64 = 10 * SECOND;

fn config() -> ShardConfig {
    ShardConfig {
        segment_bytes: MIB,
        unit_bytes: 128 << 10,
        small_unit_bytes: 16 << 10,
        tail_cache_bytes: 256 << 10,
        hole_bytes_min: 16 << 10,
        ..ShardConfig::new(0, 1, 77)
    }
}

/// Sends a message. The answer must come at once.
fn send(desk: &mut Desk, topic: u32, bytes: usize) -> Status {
    let sent = desk.produce(topic, 0, &run(topic, 0, 7, 1, bytes), 1, Flush::Sync);
    desk.handle(ringmq_core::Input::TurnEnd);
    desk.take(sent).expect("answered at once").status
}

/// Fills the disk. Returns how many messages it accepted.
pub(crate) fn fill(desk: &mut Desk, topic: u32) -> usize {
    for count in 0..100_000 {
        match send(desk, topic, 8000) {
            Status::Ok => {}
            Status::DiskFull => return count,
            other => panic!("{other}"),
        }
    }
    panic!("the disk is never full");
}

fn rest(desk: &mut Desk, ms: u64) {
    (0..ms).step_by(100).for_each(|_| desk.advance(100));
}

/// Lets time pass until a message is accepted. Returns how much.
pub(crate) fn wait_for_room(desk: &mut Desk, topic: u32, limit_ms: u64) -> u64 {
    for ms in (0..limit_ms).step_by(100) {
        if send(desk, topic, 8000) == Status::Ok {
            return ms;
        }
        desk.advance(100);
    }
    panic!("no room after {limit_ms} ms: {}", state(desk));
}

/// The segments by base and length, and the figures of the shard.
fn state(desk: &Desk) -> String {
    let files: Vec<_> = desk.files.0.borrow().iter().map(|(b, f)| (*b, f.len())).collect();
    format!("{files:?} {:?}", desk.shard.figures())
}

const CAPACITIES: [u64; 6] = [5 * MIB / 2, 3 * MIB, 7 * MIB / 2, 4 * MIB, 6 * MIB, 12 * MIB];

#[test]
fn what_expired_makes_room_on_a_disk_of_any_size() {
    for capacity in CAPACITIES {
        let mut desk = Desk::open(config(), Files::default());
        desk.capacity = capacity;
        let topic = desk.create_topic_for("short", 1, 5 * SECOND);
        for round in 0..5 {
            let taken = fill(&mut desk, topic);
            assert!(
                taken as u64 * 8000 > capacity / 8,
                "{capacity} {round}: {taken} {}",
                state(&desk)
            );
            wait_for_room(&mut desk, topic, 5 * SECOND + LIMIT_MS);
            rest(&mut desk, LIMIT_MS);
            // This also holds after a kill in between. Expired messages are not taken for damage.
            desk = desk.reopened();
            let sent = desk.fetch(&[FetchQueue::new(topic, 0, 0, 0, 0, 0)], 0);
            let answer = desk.take(sent).expect("answered at once");
            let table = read_table::<FetchAnswer<'_>>(&answer.table).unwrap();
            let status = table.queues().unwrap().get(0).status();
            assert_eq!(Status::from_code(status), Status::OffsetOutOfRange, "{capacity} {round}");
            if round % 2 == 1 {
                fill(&mut desk, topic);
                desk = desk.reopened();
                rest(&mut desk, 5 * SECOND + LIMIT_MS);
            }
        }
        assert!(!desk.survey().is_damaged());
    }
}

#[test]
fn a_deletion_makes_room_on_a_disk_of_any_size() {
    for capacity in CAPACITIES {
        for restart in [false, true] {
            let mut desk = Desk::open(config(), Files::default());
            desk.capacity = capacity;
            let first = desk.create_topic("first", 1);
            fill(&mut desk, first);
            desk.advance(60 * SECOND);
            assert_eq!(send(&mut desk, first, 8000), Status::DiskFull);
            desk.delete_topic("first");
            if restart {
                desk = desk.reopened();
            }
            let second = desk.create_topic("second", 1);
            rest(&mut desk, LIMIT_MS);
            let before = state(&desk);
            let taken = fill(&mut desk, second);
            assert!(
                taken as u64 * 8000 > capacity / 8,
                "{capacity} {restart}: {taken} {before} {}",
                state(&desk)
            );
        }
    }
}

/// One message that is kept for long holds the first segment. Expired messages after it become
/// holes.
#[test]
fn one_long_kept_message_does_not_keep_a_disk_full() {
    for capacity in CAPACITIES.into_iter().filter(|capacity| *capacity >= 3 * MIB) {
        let mut desk = Desk::open(config(), Files::default());
        desk.capacity = capacity;
        let long = desk.create_topic_for("long", 1, 3600 * SECOND);
        let short = desk.create_topic_for("short", 1, 5 * SECOND);
        assert_eq!(send(&mut desk, long, 100), Status::Ok);
        for _ in 0..5 {
            fill(&mut desk, short);
            wait_for_room(&mut desk, short, 5 * SECOND + LIMIT_MS);
        }
        let desk = &mut desk.reopened();
        let sent = desk.fetch(&[FetchQueue::new(long, 0, 0, 0, 0, 0)], 0);
        let answer = desk.take(sent).expect("answered at once");
        assert_eq!(crate::desk::numbers(&answer.run), [7], "it is still there");
        assert!(!desk.survey().is_damaged());
    }
}

/// What cannot be written is refused at once, what frees space is accepted longest, and reads
/// continue.
#[test]
fn a_full_disk_refuses_at_once_and_serves_what_it_has() {
    let mut desk = Desk::open(config(), Files::default());
    desk.capacity = 4 * MIB;
    let topic = desk.create_topic("orders", 1);
    let answer = desk.call(Opcode::CreateGroup, &[], |fbb| {
        let name = Some(fbb.create_string("workers"));
        CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None })
    });
    let group = read_table::<GroupAnswer<'_>>(&answer.table).unwrap().group().unwrap().id();
    fill(&mut desk, topic);
    desk.full = true;
    // Pops use up the reserve, and are refused while enough of it is left to free space.
    let mut popped = Vec::new();
    let refused = loop {
        let answer = desk.call(Opcode::Pop, &[], |fbb| {
            let (max_records, invisible_ms, start) = (1, 30_000, -1);
            let args =
                PopArgs { group, topic, max_records, invisible_ms, start, ..PopArgs::default() };
            Pop::create(fbb, &args)
        });
        if answer.status != Status::Ok {
            break answer;
        }
        let table = read_table::<PopAnswer<'_>>(&answer.table).unwrap();
        popped.extend(table.records().unwrap().iter().copied());
        assert!(popped.len() < 10_000);
    };
    assert_eq!(refused.status, Status::DiskFull);
    let refusal = read_table::<Refusal<'_>>(&refused.table).unwrap();
    let text = refusal.message().unwrap();
    assert!(text.contains("Delete a topic"), "it says what to do: {text}");
    let sent = desk.fetch(&[FetchQueue::new(topic, 0, 0, 0, 0, 0)], 0);
    assert!(!desk.take(sent).expect("answered at once").run.is_empty());
    let answer = desk.call(Opcode::Ack, &[], |fbb| {
        let receipt = Receipt::new(topic, 0, popped[0].offset(), popped[0].nonce());
        let receipts = Some(fbb.create_vector(&[receipt]));
        Ack::create(fbb, &AckArgs { group, receipts })
    });
    assert_eq!(answer.status, Status::Ok);
    desk.delete_topic("orders");
    desk.full = false;
    rest(&mut desk, LIMIT_MS);
    let again = desk.create_topic("again", 1);
    wait_for_room(&mut desk, again, LIMIT_MS);
}
