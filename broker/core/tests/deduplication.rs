//! Idempotent producers: a batch that arrives again is stored once.

use crate::harness::{TestShard, tiny_segments};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::connection::Refusal;
use ringmq_schema::error::Status;
use ringmq_schema::limits::FENCES_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{Fence, Flush, Produce, ProduceAnswer, ProduceArgs};
use ringmq_schema::record::NO_OFFSET;

fn config() -> ShardConfig {
    ShardConfig { snapshot_bytes: 32 << 10, retention_ms: 0, delay_hold_ms: 0, ..tiny_segments() }
}

/// A batch of three messages.
fn batch(topic: u32, producer_id: u64, sequence: u32, deliver_ms: i64) -> Vec<u8> {
    let producer = (producer_id, sequence);
    let mut builder = RecordBuilder::new();
    let mut out = Vec::new();
    for n in 0..3 {
        let mut body = (u64::from(sequence) * 3 + n).to_le_bytes().to_vec();
        body.resize(200, 0);
        let spec = MessageSpec {
            body: &body,
            producer_id_and_sequence: producer,
            deliver_ms,
            ..MessageSpec::default()
        };
        builder.append(&mut out, topic, 0, &spec).unwrap();
    }
    out
}

/// Sends a batch; returns its first offset and position.
fn send(shard: &mut TestShard, topic: u32, run: &[u8]) -> Result<(u64, u64), Status> {
    let response = shard.try_store(topic, 0, run, 3);
    if response.status != Status::Ok {
        return Err(response.status);
    }
    let table = response.read::<ProduceAnswer>();
    Ok((table.base_offset(), table.position()))
}

/// promise: ack-is-durable
#[test]
fn a_batch_that_arrives_again_is_stored_once_and_has_its_first_offset() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    for number in 0..200 {
        let run = batch(topic, 7, number, 0);
        let location = send(&mut shard, topic, &run).unwrap();
        assert_eq!(location.0, u64::from(number) * 3);
        if number % 40 == 39 {
            shard = shard.reopen();
        }
        assert_eq!(send(&mut shard, topic, &run), Ok(location));
        let earlier = batch(topic, 7, number - number % 30, 0);
        assert_eq!(
            send(&mut shard, topic, &earlier).unwrap().0,
            u64::from(number - number % 30) * 3
        );
    }
    assert!(shard.read_queue(topic, 0, 0).into_iter().eq(0..600));
    assert_eq!(send(&mut shard, topic, &batch(topic, 7, 3, 0)), Err(Status::OutOfSequence));
    // Another producer, and one that is not idempotent.
    assert_eq!(send(&mut shard, topic, &batch(topic, 8, 3, 0)).unwrap().0, 600);
    for offset in [603, 606] {
        assert_eq!(send(&mut shard, topic, &batch(topic, 0, 0, 0)).unwrap().0, offset);
    }
}

#[test]
fn delayed_batches_are_stored_once_too() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let due = shard.now.wall_ms + 1_000;
    let run = batch(topic, 7, 0, due);
    let location = send(&mut shard, topic, &run).unwrap();
    assert_eq!(location.0, NO_OFFSET);
    assert_eq!(send(&mut shard, topic, &run), Ok(location));
    shard = shard.reopen();
    assert_eq!(send(&mut shard, topic, &run), Ok(location));
    shard.advance(1_000);
    assert_eq!(shard.read_queue(topic, 0, 0), [0, 1, 2]);
    shard = shard.reopen();
    assert_eq!(send(&mut shard, topic, &run), Ok(location));
}

#[test]
fn deduplication_survives_a_clock_jump() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let run = batch(topic, 7, 0, 0);
    let location = send(&mut shard, topic, &run).unwrap();
    shard.now.wall_ms += 30 * 86_400_000;
    // With each snapshot, the shard forgets producers that were idle for long.
    let snapshots = shard.core.metrics().snapshots;
    for number in 0..100 {
        send(&mut shard, topic, &batch(topic, 8, number, 0)).unwrap();
    }
    assert!(shard.core.metrics().snapshots > snapshots);
    assert_eq!(send(&mut shard, topic, &run), Ok(location));
}

/// promise: ack-is-durable
#[test]
fn a_repeated_batch_is_not_acknowledged_before_the_first_copy_is_durable() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    shard.hold_writes = true;
    let run = batch(topic, 7, 0, 0);
    let sent = [(); 2].map(|()| {
        let sent = shard.produce(topic, 0, &run, 3, Flush::Sync);
        shard.handle(Input::TurnEnd);
        sent
    });
    assert!(sent.iter().all(|sent| shard.take_response(*sent).is_none()));
    shard.finish_writes();
    assert!(sent.iter().all(|sent| shard.take_response(*sent).unwrap().status == Status::Ok));
    assert_eq!(shard.read_queue(topic, 0, 0), [0, 1, 2]);
}

#[test]
fn a_batch_has_one_sequence_and_producers_have_a_limit() {
    let config = ShardConfig { idempotent_producers: 2, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
    let two = [&batch(topic, 7, 0, 0)[..], &batch(topic, 7, 1, 0)[..]].concat();
    let sent = shard.produce(topic, 0, &two, 6, Flush::Sync);
    assert_eq!(shard.take_response(sent).unwrap().status, Status::BadRecord);
    // The third producer evicts the first, whose batch is then stored again.
    for (producer, offset) in [(8, 0), (7, 3), (9, 6), (7, 3), (9, 6), (8, 9)] {
        shard.now.wall_ms += 1;
        shard.now.mono_us += 1_000;
        assert_eq!(send(&mut shard, topic, &batch(topic, producer, 0, 0)).unwrap().0, offset);
    }
}

#[test]
fn a_batch_that_its_producer_has_given_up_is_not_stored_late() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let mut send_number = |number| {
        let response = shard.call(Opcode::Produce, &batch(topic, 7, number, 0), |fbb| {
            let args = ProduceArgs { topic, records: 3, ends_earlier: true, ..Default::default() };
            Produce::create(fbb, &args)
        });
        response.status
    };
    assert_eq!([0, 2, 2].map(&mut send_number), [Status::Ok; 3]);
    assert_eq!(send_number(1), Status::OutOfSequence);
    assert_eq!(shard.read_queue(topic, 0, 0), [0, 1, 2, 6, 7, 8]);
}

/// Sends a batch with these fences, or only raises them if the batch is empty. Returns the status,
/// and the index of a stale fence.
fn send_fenced(
    shard: &mut TestShard,
    topic: u32,
    run: &[u8],
    fences: &[(u64, u32)],
) -> (Status, u32) {
    let fences: Vec<_> = fences.iter().map(|(sender, epoch)| Fence::new(*sender, *epoch)).collect();
    let response = shard.call(Opcode::Produce, run, |fbb| {
        let fences = Some(fbb.create_vector(&fences));
        let records = 3 * u32::from(!run.is_empty());
        Produce::create(fbb, &ProduceArgs { topic, records, fences, ..ProduceArgs::default() })
    });
    match response.status {
        Status::Ok => (Status::Ok, 0),
        status => (status, response.read::<Refusal>().fence()),
    }
}

#[test]
fn a_fence_keeps_out_lower_epochs_also_after_restarts_and_snapshots() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let first = batch(topic, 7, 0, 0);
    assert_eq!(send_fenced(&mut shard, topic, &first, &[(2, 4)]).0, Status::Ok);
    assert_eq!(send_fenced(&mut shard, topic, &[], &[(2, 5), (2, 3)]).0, Status::Ok);
    assert_eq!(send_fenced(&mut shard, topic, &first, &[(2, 4)]).0, Status::Ok, "it is stored");
    for number in 1..200 {
        if number % 40 == 1 {
            shard = shard.reopen();
        }
        let run = batch(topic, 7, number, 0);
        assert_eq!(send_fenced(&mut shard, topic, &run, &[(4, 0), (2, 4)]), (Status::Fenced, 1));
        assert_eq!(send_fenced(&mut shard, topic, &[], &[(2, 4)]), (Status::Fenced, 0));
        assert_eq!(send_fenced(&mut shard, topic, &run, &[(4, 0), (2, 5), (2, 6)]).0, Status::Ok);
    }
    assert!(shard.read_queue(topic, 0, 0).into_iter().eq(0..600));
}

#[test]
fn fences_have_limits() {
    let (mut shard, topic) =
        TestShard::with_topic(ShardConfig { idempotent_producers: 1, ..config() }, "orders", 1);
    let mut raise = |fences: &[(u64, u32)]| send_fenced(&mut shard, topic, &[], fences).0;
    assert_eq!(raise(&[]), Status::BadRequest);
    assert_eq!(raise(&vec![(2, 1); FENCES_MAX + 1]), Status::BadRequest);
    assert_eq!(raise(&vec![(2, 1); FENCES_MAX]), Status::Ok);
    assert_eq!([raise(&[(2, 2)]), raise(&[(4, 1)])], [Status::Ok; 2]);
    assert_eq!(raise(&[(2, 1)]), Status::Ok, "it was evicted");
}
