//! Consumers that are behind: one that reads from disk does not wait for an index each time, and
//! gets its response as soon as that is full.

use crate::harness::{TestShard, body_numbers, fetch_from};
use ringmq_core::ShardConfig;
use ringmq_schema::consume::{FetchAnswer, FetchArgs, FetchQueue};
use ringmq_schema::error::Status;

pub(crate) const BATCH: u64 = 100;

fn shard_with_backlog_on_disk(queues: u32, batches: u64, body_bytes: usize) -> (TestShard, u32) {
    let config = ShardConfig {
        segment_bytes: 4 << 20,
        first_segment_bytes: 4 << 20,
        tail_cache_bytes: 16 << 10,
        read_cache_bytes: 0,
        transfer_bytes_min: 8 << 10,
        fetch_bytes: 256 << 10,
        ..ShardConfig::new(0, 1, 77)
    };
    fill_backlog(config, queues, batches, body_bytes)
}

/// A shard whose topic has this many batches in each queue. They alternate between the queues, and
/// none is in memory.
pub(crate) fn fill_backlog(
    config: ShardConfig,
    queues: u32,
    batches: u64,
    body_bytes: usize,
) -> (TestShard, u32) {
    let (mut shard, topic) = TestShard::with_topic(config, "orders", queues);
    let other = shard.create_topic("other", 1);
    for batch in 0..batches {
        (0..queues)
            .for_each(|queue| shard.store_numbered(topic, queue, batch * BATCH, BATCH, body_bytes));
    }
    // Continues until the last segment with messages of the topic is sealed and indexed.
    (0..40).for_each(|n| shard.store_numbered(other, 0, n * BATCH, BATCH, 2000));
    (shard, topic)
}

/// A consumer, with its next offset in each queue.
pub(crate) struct CatchUpConsumer {
    pub(crate) topic: u32,
    pub(crate) next_offsets: Vec<u64>,
}

impl CatchUpConsumer {
    pub(crate) fn send_fetch(&self, shard: &mut TestShard) -> u64 {
        let at = |(queue, next): (usize, &u64)| fetch_from(self.topic, queue as u32, *next);
        let entries: Vec<FetchQueue> = self.next_offsets.iter().enumerate().map(at).collect();
        shard.fetch(&entries, 0)
    }

    /// Checks the response, if there is one. Each message must be the next of its queue.
    pub(crate) fn take_and_verify_response(
        &mut self,
        shard: &mut TestShard,
        correlation: u64,
    ) -> Option<usize> {
        let response = shard.take_response(correlation)?;
        assert_eq!(response.status, Status::Ok);
        let received = body_numbers(&response.records);
        let queues = ringmq_schema::record::records(&response.records)
            .map(|record| record.unwrap().header.queue.get() as usize);
        for (queue, number) in queues.zip(&received) {
            assert_eq!(*number, self.next_offsets[queue], "queue {queue}");
            self.next_offsets[queue] += 1;
        }
        let table = response.read::<FetchAnswer>();
        for fetched in table.queues().into_iter().flatten() {
            assert_eq!(fetched.next_offset(), self.next_offsets[fetched.queue() as usize]);
        }
        Some(received.len())
    }
}

#[test]
fn indexes_are_read_ahead_of_a_consumer_that_catches_up() {
    let (mut shard, topic) = shard_with_backlog_on_disk(1, 90, 300);
    let mut consumer = CatchUpConsumer { topic, next_offsets: vec![0] };
    let sent = consumer.send_fetch(&mut shard);
    assert!(consumer.take_and_verify_response(&mut shard, sent).unwrap() > 0);
    let mut fetches = 0;
    let index_reads = shard.index_reads;
    while consumer.next_offsets[0] < 8_000 {
        // From here on, no read completes before the response.
        shard.hold_reads = true;
        let sent = consumer.send_fetch(&mut shard);
        assert!(consumer.take_and_verify_response(&mut shard, sent).expect("answered at once") > 0);
        shard.finish_reads();
        fetches += 1;
    }
    assert!(fetches > 5 && shard.index_reads > index_reads, "the index has more than one read");
    assert!(shard.transfers >= fetches, "from the file without a copy");
}

#[test]
fn a_consumer_that_follows_the_log_reads_a_third_of_its_indexes() {
    let (mut shard, topic) = shard_with_backlog_on_disk(1, 300, 300);
    let mut consumer = CatchUpConsumer { topic, next_offsets: vec![0] };
    let before = shard.index_bytes;
    while consumer.next_offsets[0] < 28_000 {
        let sent = consumer.send_fetch(&mut shard);
        assert!(consumer.take_and_verify_response(&mut shard, sent).expect("answered") > 0);
    }
    // The order of the log takes 12 bytes of the index for each record, the order of a queue 24.
    let per_record = (shard.index_bytes - before) / consumer.next_offsets[0];
    assert!(per_record < 16, "{per_record} bytes of indexes for each record");
}

#[test]
fn a_fetch_waits_for_the_index_that_is_being_read_ahead() {
    let (mut shard, topic) = shard_with_backlog_on_disk(1, 90, 300);
    let mut consumer = CatchUpConsumer { topic, next_offsets: vec![0] };
    let mut waited = 0;
    while consumer.next_offsets[0] < 8_000 {
        shard.hold_reads = true;
        let sent = consumer.send_fetch(&mut shard);
        let in_flight = shard.held_reads.len();
        shard.hold_reads = false;
        if consumer.take_and_verify_response(&mut shard, sent).is_none() {
            waited += 1;
            shard.hold_reads = true;
            let second = CatchUpConsumer { topic, next_offsets: consumer.next_offsets.clone() }
                .send_fetch(&mut shard);
            assert_eq!(shard.held_reads.len(), in_flight, "one read serves both");
            shard.finish_reads();
            assert!(shard.take_response(second).is_some());
            assert!(consumer.take_and_verify_response(&mut shard, sent).expect("answered") > 0);
        }
        // The read-ahead of a page stays pending until a fetch needs it.
    }
    assert!(waited > 0);
}

#[test]
fn thousands_of_queues_are_read_in_order_with_few_reads_of_the_index() {
    let (mut shard, topic) = shard_with_backlog_on_disk(1000, 3, 8);
    let mut consumer = CatchUpConsumer { topic, next_offsets: vec![0; 1000] };
    let mut fetches = 0;
    let before = shard.index_reads;
    while consumer.next_offsets.iter().any(|next| *next < 3 * BATCH) {
        let sent = consumer.send_fetch(&mut shard);
        assert!(consumer.take_and_verify_response(&mut shard, sent).expect("answered at once") > 0);
        fetches += 1;
    }
    assert!(fetches > 50, "{fetches} fetches");
    let reads = shard.index_reads - before;
    assert!(reads < fetches * 8, "{reads} reads of indexes for {fetches} fetches");
}

/// Fetches at most `bytes`, and waits until there are as many.
fn fetch(shard: &mut TestShard, topic: u32, entries: &[(u32, u64)], bytes: u32) -> Vec<(u32, u64)> {
    let entries: Vec<FetchQueue> =
        entries.iter().map(|(queue, next)| fetch_from(topic, *queue, *next)).collect();
    let args =
        FetchArgs { wait_ms: 1000, min_bytes: bytes, max_bytes: bytes, ..FetchArgs::default() };
    let sent = shard.send_fetch(&entries, &[], args);
    let response = shard.take_response(sent).expect("answered at once");
    let found =
        ringmq_schema::record::records(&response.records).map(|record| record.unwrap().header);
    found.map(|header| (header.queue.get(), header.offset.get())).collect()
}

fn with_messages(queues: u32, messages: u64) -> (TestShard, u32) {
    let (mut shard, topic) = TestShard::with_topic(crate::harness::config(), "orders", queues);
    for queue in 0..queues {
        shard.store_numbered(topic, queue, 0, messages, 1000);
    }
    (shard, topic)
}

#[test]
fn a_full_response_does_not_wait_for_more() {
    let (mut shard, topic) = with_messages(1, 10);
    assert_eq!(fetch(&mut shard, topic, &[(0, 0)], 3000), [(0, 0), (0, 1)], "less than asked for");
}

#[test]
fn interleaved_consumers_each_reach_all_of_their_queues() {
    let (mut shard, topic) = with_messages(4, 60);
    let mut next = [0; 4];
    for turn in 0..40 {
        let queues = if turn % 2 == 0 { [0, 1] } else { [2, 3] };
        let entries = queues.map(|queue| (queue, next[queue as usize]));
        for (queue, offset) in fetch(&mut shard, topic, &entries, 3000) {
            assert_eq!(offset, next[queue as usize]);
            next[queue as usize] += 1;
        }
    }
    assert!(next.iter().all(|next| *next > 0), "{next:?}");
}
