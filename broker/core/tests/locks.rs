//! Locks of gateways' consumers, and their receipts.

use crate::desk::{Answer, Desk, Files, config};
use crate::pop::{Asked, ack, group, produce, receipts};
use crate::sharing::beat;
use ringmq_core::Input;
use ringmq_schema::consume::{LockQueues, LockQueuesAnswer, LockQueuesArgs, MemberId, QueueRef};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::limits::LOCK_AFTER_START_MS;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::holder;
use ringmq_schema::pop::{ChangeInvisible, ChangeInvisibleArgs};

const LEASE_MS: u64 = 20_000;

/// A shard with group billing, and topic orders of two queues.
fn open() -> (Desk, u32) {
    let mut desk = Desk::open(config(), Files::default());
    group(&mut desk, "billing");
    let topic = desk.create_topic("orders", 2);
    (desk, topic)
}

fn ask(desk: &mut Desk, id: u128, (topic, queues): (u32, &[u32]), release: bool) -> u64 {
    let sent = desk.send(Opcode::LockQueues, &[], |fbb| {
        let queues: Vec<_> = queues.iter().map(|queue| QueueRef::new(topic, *queue)).collect();
        let args = LockQueuesArgs {
            group: Some(fbb.create_string("billing")),
            holder: Some(&MemberId::new((id >> 64) as u64, id as u64)),
            queues: Some(fbb.create_vector(&queues)),
            lease_ms: LEASE_MS as u32,
            release,
            sequence: None,
        };
        LockQueues::create(fbb, &args)
    });
    desk.handle(Input::TurnEnd);
    sent
}

fn granted(answer: Answer) -> Vec<u32> {
    assert_eq!(answer.status, Status::Ok);
    let table = read_table::<LockQueuesAnswer<'_>>(&answer.table).unwrap();
    table.locked().into_iter().flatten().map(QueueRef::queue).collect()
}

fn lock(desk: &mut Desk, client: u128, queues: (u32, &[u32])) -> Vec<u32> {
    let sent = ask(desk, holder(client), queues, false);
    desk.advance(1);
    desk.advance(1);
    granted(desk.take(sent).expect("answered"))
}

/// promise: one-owner
#[test]
fn a_queue_has_one_holder_until_it_is_released_or_its_lease_ends() {
    let (mut desk, topic) = open();
    assert_eq!(lock(&mut desk, 1, (topic, &[0, 7])), [0]);
    assert_eq!(lock(&mut desk, 2, (topic, &[0, 1])), [1]);
    ask(&mut desk, holder(2), (topic, &[0]), true);
    desk.advance(LEASE_MS - 1000);
    assert_eq!(lock(&mut desk, 1, (topic, &[0, 1])), [0], "only its holder releases a queue");
    desk.advance(2000);
    assert_eq!(lock(&mut desk, 3, (topic, &[0, 1])), [1], "one lease was renewed");
    ask(&mut desk, holder(1), (topic, &[0]), true);
    assert_eq!(lock(&mut desk, 3, (topic, &[0])), [0]);
    let sent = ask(&mut desk, 5, (topic, &[0]), false);
    assert_eq!(desk.take(sent).unwrap().status, Status::BadRequest);
}

/// promise: one-owner
#[test]
fn a_lock_is_granted_when_it_is_durable_and_outlives_a_restart() {
    let (mut desk, topic) = open();
    desk.hold_writes = true;
    let sent = ask(&mut desk, holder(1), (topic, &[0]), false);
    desk.advance(100);
    assert!(desk.take(sent).is_none());
    desk.advance(1000);
    assert_eq!(granted(desk.take(sent).unwrap()), [0; 0], "its client does not wait longer");
    desk.hold_writes = false;
    desk.finish_writes();
    assert_eq!(lock(&mut desk, 2, (topic, &[0])), [0]);

    let mut desk = desk.reopened();
    desk.advance(LOCK_AFTER_START_MS - 1000);
    assert_eq!(lock(&mut desk, 1, (topic, &[0, 1])), [1]);
    desk.advance(2000);
    assert_eq!(lock(&mut desk, 1, (topic, &[0])), [0]);
}

/// promise: one-owner
#[test]
fn members_and_holders_leave_each_other_their_queues() {
    let (mut desk, topic) = open();
    assert_eq!(lock(&mut desk, 1, (topic, &[0])), [0]);
    beat(&mut desk, (0, &[]), topic);
    desk.advance(100);
    assert_eq!(beat(&mut desk, (0, &[]), topic).1, [1]);
    assert_eq!(lock(&mut desk, 1, (topic, &[0, 1])), [0]);
    ask(&mut desk, holder(1), (topic, &[0]), true);
    assert_eq!(lock(&mut desk, 2, (topic, &[0])), [0; 0], "the member waits for it");
    assert_eq!(beat(&mut desk, (0, &[1]), topic).1, [0, 1]);
}

#[test]
fn a_receipt_can_outlive_a_longer_invisible_time() {
    let (mut desk, topic) = open();
    let group = group(&mut desk, "billing");
    produce(&mut desk, topic, 0, 1);
    let first = receipts(topic, &Asked::new(group, topic).take(&mut desk));
    desk.call(Opcode::ChangeInvisible, &[], |fbb| {
        let receipts = Some(fbb.create_vector(&first));
        let args = ChangeInvisibleArgs {
            group,
            receipts,
            invisible_ms: 600_000,
            keeps_receipt: true,
            ..Default::default()
        };
        ChangeInvisible::create(fbb, &args)
    });
    desk.advance(60_000);
    assert!(Asked::new(group, topic).take(&mut desk).is_empty());
    assert_eq!(ack(&mut desk, group, &first), [Status::Ok]);
}
