//! The last attempt of a message whose attempt before it ended without a response.

use super::{PopSpec, attempts, change_invisible, produce, receipts};
use crate::definitions;
use crate::harness::{TestShard, config};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::pop::{ChangeInvisible, ChangeInvisibleArgs, Popped};

/// Two messages, and a group with two attempts.
fn with_two_attempts() -> (TestShard, PopSpec<'static>) {
    let (mut shard, topic) = TestShard::with_topic(config(), "t", 1);
    let group = definitions::create_group(&mut shard, "g", Some(2));
    produce(&mut shard, topic, 0, 2);
    (shard, PopSpec { isolates_suspects: true, ..PopSpec::new(group, topic) })
}

fn suspects(popped: &[(u64, Popped)]) -> Vec<u64> {
    popped.iter().filter(|it| it.1.is_suspect() != 0).map(|it| it.0).collect()
}

/// promise: at-least-once
#[test]
fn the_last_attempt_after_a_silent_one_counts_only_when_its_consumer_begins_it() {
    let (mut shard, spec) = with_two_attempts();
    assert_eq!(suspects(&spec.pop(&mut shard)), []);
    for _ in 0..3 {
        shard = shard.reopen();
        shard.advance(31_000);
        let popped = spec.pop(&mut shard);
        assert_eq!(attempts(&popped), [(0, 2), (1, 2)]);
        assert_eq!(suspects(&popped), [0, 1]);
    }
    shard.advance(31_000);
    let popped = spec.pop(&mut shard);
    change_invisible(&mut shard, spec.group, &receipts(spec.topic, &popped[..1]), 1_000);
    shard.advance(31_000);
    assert_eq!(attempts(&spec.pop(&mut shard)), [(1, 2)]);
}

#[test]
fn a_reported_failure_or_an_older_consumer_makes_no_suspect() {
    let (mut shard, spec) = with_two_attempts();
    let popped = spec.pop(&mut shard);
    shard.call(Opcode::ChangeInvisible, &[], |fbb| {
        let receipts = Some(fbb.create_vector(&receipts(spec.topic, &popped[..1])));
        let args =
            ChangeInvisibleArgs { group: spec.group, receipts, failed: true, ..Default::default() };
        ChangeInvisible::create(fbb, &args)
    });
    let again = spec.pop(&mut shard);
    assert_eq!((attempts(&again), suspects(&again)), (vec![(0, 2)], vec![]));
    shard.advance(31_000);
    let again = PopSpec { isolates_suspects: false, ..spec }.pop(&mut shard);
    assert_eq!((attempts(&again), suspects(&again)), (vec![(1, 2)], vec![]));
}
