//! Commits of several transactions at once, and of delayed half messages.

use crate::harness::{START, TestShard, config, encode, numbered_body};
use crate::transactions::{run_for, send_half};
use ringmq_core::ShardConfig;
use ringmq_schema::build::MessageSpec;
use ringmq_schema::error::Status;
use ringmq_schema::limits::FOLLOWING_COMMITS_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::ProduceAnswer;
use ringmq_schema::record::{DUE_PROPERTY, NO_OFFSET};
use ringmq_schema::stored_id::StoredId;
use ringmq_schema::transaction::{
    EndTransaction, EndTransactionAnswer, EndTransactionArgs, Outcome, TransactionRef,
};

/// Commits transactions in one request, and returns the offsets of the committed ones. `id_low` is
/// the message id given for all but the first.
fn commit_transactions(shard: &mut TestShard, transactions: &[u64], id_low: u64) -> Vec<u64> {
    let following: Vec<_> =
        transactions[1..].iter().map(|it| TransactionRef::new(*it, 0, id_low)).collect();
    let response = shard.call(Opcode::EndTransaction, &[], |fbb| {
        let following = Some(fbb.create_vector(&following));
        let args = EndTransactionArgs {
            transaction: transactions[0],
            outcome: Outcome::Committed,
            message_id: None,
            following,
        };
        EndTransaction::create(fbb, &args)
    });
    let table = response.read_ok::<EndTransactionAnswer>();
    [table.offset()].into_iter().chain(table.following_offsets().into_iter().flatten()).collect()
}

fn send_delayed_half_message(
    shard: &mut TestShard,
    topic: u32,
    body: &[u8],
    due: &str,
) -> Result<u64, Status> {
    let properties = [(DUE_PROPERTY, due)];
    let spec = MessageSpec {
        body,
        producer_group: Some("shop"),
        properties: &properties,
        ..Default::default()
    };
    let response = shard.try_store(topic, 0, &encode(topic, 0, &spec), 1);
    if response.status != Status::Ok {
        return Err(response.status);
    }
    let position = response.read::<ProduceAnswer>().position();
    Ok(StoredId { shard: 0, position }.to_number(1))
}

#[test]
fn one_request_commits_a_bounded_prefix_of_its_transactions_in_order() {
    let config = ShardConfig { tail_cache_bytes: 256 << 20, segment_bytes: 8 << 20, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
    let all: Vec<u64> = (0..270).map(|number| send_half(&mut shard, topic, number)).collect();
    assert_eq!(commit_transactions(&mut shard, &all, 2), [0, 1], "the third has another id");
    assert_eq!(commit_transactions(&mut shard, &[all[2], all[3], all[3], all[4]], 0), [2, 3]);
    assert_eq!(commit_transactions(&mut shard, &all[4..], 0).len(), FOLLOWING_COMMITS_MAX + 1);
    assert_eq!(shard.read_queue(topic, 0, 0), Vec::from_iter(0..260));
    let large = [0; 13]
        .map(|_| send_delayed_half_message(&mut shard, topic, &vec![0; 100_000], "1").unwrap());
    assert_eq!(commit_transactions(&mut shard, &large, 0).len(), 11, "these exceed 1 MiB");
    assert_eq!(shard.reopen().core.metrics().transactions_open, 12);
}

/// promise: never-early
#[test]
fn a_delayed_half_message_is_delivered_once_after_its_commit_and_its_time() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let due = (START.wall_ms + 3_000).to_string();
    let [early, late] = [1, 2].map(|number| {
        send_delayed_half_message(&mut shard, topic, &numbered_body(number, 100), &due).unwrap()
    });
    for _ in 0..2 {
        assert_eq!(commit_transactions(&mut shard, &[early], 0), [NO_OFFSET]);
        run_for(&mut shard, 500);
        assert!(shard.read_queue(topic, 0, 0).is_empty());
        shard = shard.reopen();
    }
    run_for(&mut shard, 4_000);
    assert_eq!(shard.read_queue(topic, 0, 0), [1]);
    assert_eq!(commit_transactions(&mut shard, &[late], 0), [1]);
    shard = shard.reopen();
    run_for(&mut shard, 4_000);
    assert_eq!(shard.read_queue(topic, 0, 0), [1, 2]);
}

#[test]
fn a_delayed_half_message_needs_a_valid_time() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    for due in ["soon", "-5", "9000000000000"] {
        assert_eq!(
            send_delayed_half_message(&mut shard, topic, b"x", due),
            Err(Status::BadRecord),
            "{due}"
        );
    }
}
