//! Queue locks of gateways' consumers, and their receipts.

use crate::client_rebalance::member_heartbeat;
use crate::harness::{TestResponse, TestShard, config};
use crate::pop::{PopSpec, ack, produce, receipts};
use ringmq_core::Input;
use ringmq_schema::consume::{LockQueues, LockQueuesAnswer, LockQueuesArgs, MemberId, QueueRef};
use ringmq_schema::error::Status;
use ringmq_schema::limits::LOCK_AFTER_START_MS;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::lock_holder_id;
use ringmq_schema::pop::{ChangeInvisible, ChangeInvisibleArgs};

const LEASE_MS: u64 = 20_000;

/// A shard with group billing, and topic orders of two queues.
fn open() -> (TestShard, u32) {
    let mut shard = TestShard::empty(config());
    shard.create_group("billing");
    let topic = shard.create_topic("orders", 2);
    (shard, topic)
}

fn send_lock(shard: &mut TestShard, id: u128, topic: u32, queues: &[u32], release: bool) -> u64 {
    let sent = shard.send(Opcode::LockQueues, &[], |fbb| {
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
    shard.handle(Input::TurnEnd);
    sent
}

fn granted_queues(response: TestResponse) -> Vec<u32> {
    let table = response.read_ok::<LockQueuesAnswer>();
    table.locked().into_iter().flatten().map(QueueRef::queue).collect()
}

fn lock(shard: &mut TestShard, client: u128, topic: u32, queues: &[u32]) -> Vec<u32> {
    let sent = send_lock(shard, lock_holder_id(client), topic, queues, false);
    shard.advance(1);
    shard.advance(1);
    granted_queues(shard.take_response(sent).expect("answered"))
}

/// promise: one-owner
#[test]
fn a_queue_has_one_holder_until_it_is_released_or_its_lease_ends() {
    let (mut shard, topic) = open();
    assert_eq!(lock(&mut shard, 1, topic, &[0, 7]), [0]);
    assert_eq!(lock(&mut shard, 2, topic, &[0, 1]), [1]);
    send_lock(&mut shard, lock_holder_id(2), topic, &[0], true);
    shard.advance(LEASE_MS - 1000);
    assert_eq!(lock(&mut shard, 1, topic, &[0, 1]), [0], "only its holder releases a queue");
    shard.advance(2000);
    assert_eq!(lock(&mut shard, 3, topic, &[0, 1]), [1], "one lease was renewed");
    send_lock(&mut shard, lock_holder_id(1), topic, &[0], true);
    assert_eq!(lock(&mut shard, 3, topic, &[0]), [0]);
    let sent = send_lock(&mut shard, 5, topic, &[0], false);
    assert_eq!(shard.take_response(sent).unwrap().status, Status::BadRequest);
}

/// promise: one-owner
#[test]
fn a_lock_is_granted_when_it_is_durable_and_outlives_a_restart() {
    let (mut shard, topic) = open();
    shard.hold_writes = true;
    let sent = send_lock(&mut shard, lock_holder_id(1), topic, &[0], false);
    shard.advance(100);
    assert!(shard.take_response(sent).is_none());
    shard.advance(1000);
    assert_eq!(
        granted_queues(shard.take_response(sent).unwrap()),
        [0; 0],
        "its client does not wait longer"
    );
    shard.resume_writes();
    assert_eq!(lock(&mut shard, 2, topic, &[0]), [0]);

    let mut shard = shard.reopen();
    shard.advance(LOCK_AFTER_START_MS - 1000);
    assert_eq!(lock(&mut shard, 1, topic, &[0, 1]), [1]);
    shard.advance(2000);
    assert_eq!(lock(&mut shard, 1, topic, &[0]), [0]);
}

/// promise: one-owner
#[test]
fn members_and_lock_holders_do_not_take_each_others_queues() {
    let (mut shard, topic) = open();
    assert_eq!(lock(&mut shard, 1, topic, &[0]), [0]);
    member_heartbeat(&mut shard, 0, &[], topic);
    shard.advance(100);
    assert_eq!(member_heartbeat(&mut shard, 0, &[], topic).1, [1]);
    assert_eq!(lock(&mut shard, 1, topic, &[0, 1]), [0]);
    send_lock(&mut shard, lock_holder_id(1), topic, &[0], true);
    assert_eq!(lock(&mut shard, 2, topic, &[0]), [0; 0], "the member waits for it");
    assert_eq!(member_heartbeat(&mut shard, 0, &[1], topic).1, [0, 1]);
}

#[test]
fn a_receipt_can_outlive_a_longer_invisible_time() {
    let (mut shard, topic) = open();
    let group = shard.create_group("billing");
    produce(&mut shard, topic, 0, 1);
    let first = receipts(topic, &PopSpec::new(group, topic).pop(&mut shard));
    shard.call(Opcode::ChangeInvisible, &[], |fbb| {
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
    shard.advance(60_000);
    assert!(PopSpec::new(group, topic).pop(&mut shard).is_empty());
    assert_eq!(ack(&mut shard, group, &first), [Status::Ok]);
}
