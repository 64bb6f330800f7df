//! A shard does not start without a last index that it cannot read, and names the remedy.

use crate::harness::{FailingFiles, TestShard, tiny_segments, try_open};
use ringmq_core::LogFiles;

#[test]
fn the_error_advises_to_delete_the_index_and_that_loses_nothing() {
    let (mut shard, topic) = TestShard::with_topic(tiny_segments(), "orders", 1);
    for number in 0..100 {
        shard.store_numbered(topic, 0, number, 1, 2_000);
    }
    crate::transactions::run_for(&mut shard, 1_000);
    let last = *shard.files.1.borrow().keys().next_back().expect("a segment has an index");
    let mut files = FailingFiles::with_unreadable_indexes(shard.files.deep_copy());
    let opened = try_open(tiny_segments(), &mut files, shard.now);
    let error = opened.unwrap_err().to_string();
    assert!(error.contains("EIO") && error.contains("delete it"), "{error}");
    shard.files.remove_index(last).unwrap();
    assert!(shard.reopen().read_queue(topic, 0, 0).into_iter().eq(0..100));
}
