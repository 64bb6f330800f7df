//! Direct reads ahead of consumers that go through a backlog at full speed.

use crate::catch_up::{BATCH, CatchUpConsumer, fill_backlog};
use crate::harness::{TestShard, body_numbers};
use ringmq_core::{Input, ShardConfig, ShardMetrics};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::retry::{PurgeQueue, PurgeQueueArgs};
use ringmq_sim::disk::DiskOp;

const BATCHES: u64 = 280;
const MESSAGES: u64 = BATCHES * BATCH;

/// About 30 MiB in segments of 4 MiB, with the default cache and fetches of 1 MiB.
fn backlog(queues: u32) -> (TestShard, CatchUpConsumer) {
    let config = ShardConfig {
        segment_bytes: 4 << 20,
        first_segment_bytes: 4 << 20,
        tail_cache_bytes: 16 << 10,
        fetch_bytes: 1 << 20,
        ..ShardConfig::new(0, 1, 77)
    };
    let (shard, topic) = fill_backlog(config, queues, BATCHES / u64::from(queues), 1000);
    (shard, CatchUpConsumer { topic, next_offsets: vec![0; queues as usize] })
}

impl CatchUpConsumer {
    fn received(&self) -> u64 {
        self.next_offsets.iter().sum()
    }

    fn fetch_once(&mut self, shard: &mut TestShard) {
        let sent = self.send_fetch(shard);
        assert!(self.take_and_verify_response(shard, sent).expect("answered") > 0);
    }

    /// Returns a fetch that waits for its windows, while the shard holds back reads.
    fn fetch_until_waiting(&mut self, shard: &mut TestShard) -> u64 {
        (0..3).for_each(|_| self.fetch_once(shard));
        shard.hold_reads = true;
        loop {
            let sent = self.send_fetch(shard);
            if self.take_and_verify_response(shard, sent).is_none() {
                shard.hold_reads = false;
                return sent;
            }
            // Only the index is read meanwhile.
            let is_index = |op: &mut DiskOp| matches!(op, DiskOp::ReadIndex { .. });
            let index_reads = shard.held_reads.extract_if(.., is_index).collect();
            shard.hold_reads = false;
            shard.resume_ops(index_reads);
            shard.hold_reads = true;
        }
    }
}

#[test]
fn a_fast_consumer_gets_its_backlog_from_windows_that_are_read_once() {
    for queues in [1, 8] {
        let (mut shard, mut consumer) = backlog(queues);
        while consumer.received() < MESSAGES {
            consumer.fetch_once(&mut shard);
        }
        let metrics = shard.core.metrics();
        assert!(metrics.read_ahead_bytes > metrics.bytes_out / 10 * 8, "{metrics:?}");
        // Up to four windows after the last message are read in vain.
        assert!(metrics.read_bytes < metrics.bytes_out / 100 * 105 + (4 << 20), "{metrics:?}");
    }
}

/// Reads these of eight queues to their ends, each with fetches of its own, whose runs are short.
fn read_queues_in_turns(queues: u32) -> ShardMetrics {
    let (mut shard, consumer) = backlog(8);
    for offset in (0..MESSAGES / 8).step_by(BATCH as usize) {
        for queue in 0..queues {
            let numbers = body_numbers(&shard.fetch_at_once(consumer.topic, queue, offset).records);
            assert_eq!(numbers, Vec::from_iter(offset..offset + BATCH));
        }
    }
    shard.core.metrics()
}

#[test]
fn short_runs_are_read_ahead_only_if_they_are_most_of_the_log() {
    let most = read_queues_in_turns(7);
    assert!(most.read_ahead_bytes > most.bytes_out / 10 * 8, "{most:?}");
    assert!(most.read_bytes < most.bytes_out / 2 * 3, "{most:?}");
    assert_eq!(read_queues_in_turns(3).read_bytes, 0);
}

#[test]
fn consumers_for_which_the_cache_has_no_space_get_transfers() {
    let (mut shard, first) = backlog(1);
    let at =
        |first_offset| CatchUpConsumer { topic: first.topic, next_offsets: vec![first_offset] };
    let mut consumers = [0, 1].map(|n| at(n * MESSAGES / 2));
    let mut others = [1, 3].map(|n| at(n * MESSAGES / 4 + 3000));
    for round in 0..12 {
        let others = if round < 3 { &mut others[..] } else { &mut [] };
        for (connection, consumer) in consumers.iter_mut().chain(others).enumerate() {
            shard.connection = connection as u64 + 1;
            let before = shard.core.metrics().read_bytes;
            consumer.fetch_once(&mut shard);
            assert!(connection < 2 || shard.core.metrics().read_bytes == before);
        }
    }
    let metrics = shard.core.metrics();
    assert!(metrics.read_ahead_bytes > 16 << 20, "{metrics:?}");
    assert!(metrics.read_bytes < metrics.read_ahead_bytes + (12 << 20), "{metrics:?}");
}

#[test]
fn nothing_is_read_ahead_of_a_slow_consumer_or_beside_durable_writes() {
    let (mut shard, mut consumer) = backlog(1);
    for _ in 0..8 {
        consumer.fetch_once(&mut shard);
        shard.advance(60);
    }
    shard.handle(Input::DurableWritesOnDisk(true));
    (0..8).for_each(|_| consumer.fetch_once(&mut shard));
    assert_eq!((shard.transfers, shard.core.metrics().read_bytes), (16, 0));
    shard.handle(Input::DurableWritesOnDisk(false));
    (0..8).for_each(|_| consumer.fetch_once(&mut shard));
    assert!(shard.core.metrics().read_ahead_bytes > 0);
}

#[test]
fn a_run_whose_queue_is_purged_during_its_reads_is_not_sent() {
    let (mut shard, mut consumer) = backlog(1);
    let sent = consumer.fetch_until_waiting(&mut shard);
    let args = PurgeQueueArgs { topic: consumer.topic, queue: 0, before: MESSAGES };
    shard.call_ok(Opcode::PurgeQueue, |fbb| PurgeQueue::create(fbb, &args));
    shard.finish_reads();
    let response = shard.take_response(sent).unwrap();
    assert_eq!(response.first_queue().unwrap().status(), Status::OffsetOutOfRange.code());
    assert!(response.records.is_empty());
}

#[test]
fn a_window_that_cannot_be_read_costs_only_the_records_in_the_bad_block() {
    let (mut shard, mut consumer) = backlog(1);
    let sent = consumer.fetch_until_waiting(&mut shard);
    let last_block = |op: &DiskOp| match op {
        DiskOp::Read { position, bytes, .. } => {
            position + u64::from(*bytes) - 4096..position + u64::from(*bytes)
        }
        _ => 0..0,
    };
    shard.unreadable = shard.held_reads.iter().map(last_block).collect();
    let transfers = shard.transfers;
    shard.finish_reads();
    assert!(consumer.take_and_verify_response(&mut shard, sent).unwrap() > 0);
    assert_eq!(shard.transfers, transfers, "a transfer that fails would close the connection");
}

#[test]
fn a_fetch_whose_connection_closes_during_its_reads_ends_without_a_response() {
    let (mut shard, mut consumer) = backlog(1);
    let sent = consumer.fetch_until_waiting(&mut shard);
    shard.handle(Input::ConnectionClosed { connection: shard.connection });
    shard.finish_reads();
    assert!(shard.take_response(sent).is_none());
    assert_eq!(shard.core.metrics().waiting_fetches, 0);
}
