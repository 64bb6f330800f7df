//! Commits with gaps: offsets and pop state as one record of a group's progress.

use super::{PopSpec, ack, attempts, committed_offset, produce, receipts};
use crate::harness::{TestResponse, TestShard, config, fetch_from};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::consume::{FetchArgs, *};
use ringmq_schema::error::Status;
use ringmq_schema::limits::UNFINISHED_MAX;
use ringmq_schema::opcode::Opcode;

struct GroupQueue {
    shard: TestShard,
    group: u32,
    topic: u32,
}

impl GroupQueue {
    /// A queue with ten messages.
    fn new(config: ShardConfig) -> GroupQueue {
        let (mut shard, topic) = TestShard::with_topic(config, "t", 1);
        let group = shard.create_group("g");
        produce(&mut shard, topic, 0, 10);
        GroupQueue { shard, group, topic }
    }

    fn reopen(self) -> GroupQueue {
        GroupQueue { shard: self.shard.reopen(), ..self }
    }

    fn send_commit(&mut self, offset: u64, unfinished: &[(u64, u16)], end: u64) -> TestResponse {
        let entry = CommitEntry::new(self.topic, 0, offset, 0, 0, 0);
        let group = self.group;
        self.shard.call(Opcode::CommitOffsets, &[], |fbb| {
            let gaps = (!unfinished.is_empty()).then(|| {
                let unfinished = unfinished.iter().map(|it| Unfinished::new(it.0, it.1, 0, 0));
                let unfinished = Some(fbb.create_vector_from_iter(unfinished));
                let args = CommitGapsArgs { entry: 0, finished_to: end, unfinished };
                let gaps = CommitGaps::create(fbb, &args);
                fbb.create_vector(&[gaps])
            });
            let entries = Some(fbb.create_vector(&[entry]));
            let args = CommitOffsetsArgs { group, entries, gaps, ..CommitOffsetsArgs::default() };
            CommitOffsets::create(fbb, &args)
        })
    }

    /// Commits, and returns whether the gaps are kept.
    fn commit(&mut self, offset: u64, unfinished: &[(u64, u16)], end: u64) -> bool {
        let response = self.send_commit(offset, unfinished, end);
        let table = response.read::<CommitOffsetsAnswer>();
        let result = table.entries().unwrap().get(0);
        assert_eq!(result.status(), Status::Ok.code());
        result.keeps_gaps() != 0
    }

    /// What a fetch of the group from this offset is told to leave out.
    fn finished(&mut self, from: u64) -> Vec<(u64, u64)> {
        let (group, queue) = (self.group, fetch_from(self.topic, 0, from));
        let response =
            self.shard.call_fetch(&[queue], &[], FetchArgs { group, ..FetchArgs::default() });
        let table = response.read::<FetchAnswer>();
        table.finished().into_iter().flatten().map(|it| (it.from(), it.to())).collect()
    }

    fn pop(&mut self) -> Vec<(u64, u16)> {
        attempts(&PopSpec::new(self.group, self.topic).pop(&mut self.shard))
    }
}

/// promise: at-least-once
#[test]
fn pops_and_fetches_continue_with_the_unfinished_messages_of_a_commit() {
    let mut queue = GroupQueue::new(config());
    assert!(queue.commit(1, &[(1, 2), (4, 0)], 7));
    let mut queue = queue.reopen();
    assert_eq!(queue.finished(1), [(2, 4), (5, 7)]);
    assert_eq!(queue.pop(), [(1, 3), (4, 1), (7, 1), (8, 1), (9, 1)]);
}

#[test]
fn what_is_finished_stays_finished_after_a_commit_that_knows_less() {
    let mut queue = GroupQueue::new(config());
    assert!(queue.commit(1, &[(1, 0), (4, 0)], 7));
    assert!(queue.commit(1, &[(1, 0), (2, 0), (3, 0)], 5));
    assert_eq!(queue.finished(1), [(2, 7)]);
    assert!(!queue.commit(1, &[], 0));
    assert_eq!(queue.finished(1), [(2, 7)]);
}

#[test]
fn a_fetch_leaves_out_what_pops_have_acknowledged_and_a_commit_finishes_the_rest() {
    let mut queue = GroupQueue::new(config());
    let popped = PopSpec::new(queue.group, queue.topic).pop(&mut queue.shard);
    ack(&mut queue.shard, queue.group, &receipts(queue.topic, &popped[1..]));
    assert_eq!(queue.finished(0), [(1, 10)]);
    queue.commit(10, &[], 0);
    queue.shard.advance(60_000);
    assert_eq!(queue.pop(), []);
    assert_eq!(committed_offset(&mut queue.shard, queue.group, queue.topic), 10);
}

#[test]
fn a_group_whose_gaps_have_closed_logs_only_offsets_again() {
    let bytes_of_commit = |had_gaps: bool| {
        let mut queue = GroupQueue::new(config());
        queue.commit(1, if had_gaps { &[(1, 0)] } else { &[] }, 5);
        queue.commit(5, &[], 0);
        let before = queue.shard.core.metrics().appended;
        queue.commit(8, &[], 0);
        queue.shard.handle(Input::TurnEnd);
        queue.shard.core.metrics().appended - before
    };
    assert_eq!(bytes_of_commit(true), bytes_of_commit(false));
}

#[test]
fn only_the_offset_counts_beyond_the_limit_of_a_queue() {
    let mut queue = GroupQueue::new(ShardConfig { pop_unmatched: 2, ..config() });
    assert!(!queue.commit(1, &[(1, 0), (4, 0)], 7));
    assert_eq!(queue.finished(1), []);
    assert_eq!(queue.pop().len(), 9);
}

#[test]
fn gaps_that_are_out_of_order_or_too_many_change_nothing() {
    let mut queue = GroupQueue::new(config());
    let many = Vec::from_iter((1..).take(UNFINISHED_MAX + 1).map(|offset| (offset, 0)));
    for (unfinished, end, status) in [
        (&[(2, 0)][..], 5, Status::BadRequest),
        (&[(1, 0), (3, 0), (3, 0)], 5, Status::BadRequest),
        (&[(1, 0), (5, 0)], 5, Status::BadRequest),
        (&many, u64::MAX, Status::TooMany),
    ] {
        assert_eq!(queue.send_commit(1, unfinished, end).status, status);
    }
    assert_eq!(committed_offset(&mut queue.shard, queue.group, queue.topic), -1);
    assert!(!queue.commit(1, &[(1, 0)], 11), "the queue ends before that");
}
