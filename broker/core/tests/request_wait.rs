//! Requests that were queued in the runtime before the shard could handle them.

use crate::harness::{TestShard, body_numbers, build_batch, config};
use ringmq_core::ShardConfig;
use ringmq_schema::connection::Refusal;
use ringmq_schema::error::Status;

/// Sends a message that has waited for `waited_ms`, with a send timeout of 3 s.
fn send(
    shard: &mut TestShard,
    topic: u32,
    number: u64,
    waited_ms: u64,
) -> Result<(), (Status, u32)> {
    shard.request_queue_wait_us = waited_ms * 1000;
    let response = shard.try_store(topic, 0, &build_batch(topic, 0, number, 1, 100), 1);
    if response.status == Status::Ok {
        return Ok(());
    }
    let error = response.read::<Refusal>();
    assert!(error.message().unwrap().contains("max_request_wait"), "{error:?}");
    Err((response.status, error.retry_after_ms()))
}

#[test]
fn sends_that_waited_too_long_are_rejected_with_a_backoff_and_not_stored() {
    for (allowed_ms, longest_ms) in [(200, 200), (60_000, 3_000)] {
        let config = ShardConfig { request_wait_ms: allowed_ms, ..config() };
        let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
        assert_eq!(send(&mut shard, topic, 0, longest_ms), Ok(()));
        let (status, backoff_ms) = send(&mut shard, topic, 1, longest_ms + 1).unwrap_err();
        assert!(status == Status::Busy && backoff_ms > 0, "{status}, {backoff_ms} ms");
        // Consumers are served all the same: their requests cost nothing that others wait for.
        assert_eq!(body_numbers(&shard.fetch_in_turn(topic, 0, 0).records), [0]);
    }
}
