//! What a reader skips while its group has a wider filter.

use crate::harness::{FilterSpec, TestShard, config, numbered_body};
use crate::pop::{PopSpec, attempts, committed_offset};
use ringmq_core::ShardConfig;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::consume::{FetchArgs, *};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::lock_holder_id;
use ringmq_schema::record::tag_hash;

/// A group whose consumers are at a gateway, and a topic with one queue.
struct GatewayGroup {
    shard: TestShard,
    group: u32,
    topic: u32,
    /// The consumer that fetches and commits; 0 if the gateway does not know it.
    reader: u64,
}

impl GatewayGroup {
    fn new(config: ShardConfig, filters: &[&str]) -> GatewayGroup {
        let mut new = GatewayGroup::without_commit(config, filters);
        new.commit(0);
        new
    }

    fn without_commit(config: ShardConfig, filters: &[&str]) -> GatewayGroup {
        let (mut shard, topic) = TestShard::with_topic(config, "t", 1);
        let group = shard.create_group("g");
        let mut new = GatewayGroup { shard, group, topic, reader: 1 };
        new.subscribe(filters);
        new
    }

    fn subscribe(&mut self, filters: &[&str]) {
        let response = self.shard.call(Opcode::ShareGroup, &[], |fbb| {
            let subscriptions = Vec::from_iter(filters.iter().map(|filter| {
                let topic = Some(fbb.create_string("t"));
                let expression = Some(fbb.create_string(filter));
                Subscription::create(
                    fbb,
                    &SubscriptionArgs { topic, kind: FilterKind::Tags, expression },
                )
            }));
            let consumers = [fbb.create_string("consumer")];
            let args = ShareGroupArgs {
                group: Some(fbb.create_string("g")),
                gateway: Some(&MemberId::new(0, 1)),
                consumers: Some(fbb.create_vector(&consumers[..filters.len().min(1)])),
                subscriptions: Some(fbb.create_vector(&subscriptions)),
                ..ShareGroupArgs::default()
            };
            ShareGroup::create(fbb, &args)
        });
        self.shard.advance(0);
        assert_eq!(response.status, Status::Ok);
    }

    /// Lets time pass while consumers with these filters are connected.
    fn run(&mut self, filters: &[&str], seconds: u64) {
        for _ in 0..seconds / 5 {
            self.subscribe(filters);
            self.shard.advance(5000);
        }
    }

    /// Sends a message for each letter, which is its tag.
    fn send(&mut self, tags: &str) {
        let mut run = Vec::new();
        for at in 0..tags.len() {
            let body = numbered_body(at as u64, 8);
            let spec =
                MessageSpec { body: &body, tag: Some(&tags[at..=at]), ..MessageSpec::default() };
            RecordBuilder::new().append(&mut run, self.topic, 0, &spec).unwrap();
        }
        self.shard.store(self.topic, 0, &run, tags.len() as u32);
    }

    /// Returns the queue's result, and the ranges that the reader is told to leave out.
    fn fetch(&mut self, filter: &str, from: u64) -> (FetchedQueue, Vec<(u64, u64)>) {
        let (group, queue) = (self.group, FetchQueue::new(self.topic, 0, from, 0, 1, 0));
        let member = MemberId::new(0, self.reader);
        let hashes = Vec::from_iter(filter.split("||").map(tag_hash));
        let args = FetchArgs {
            group,
            member: Some(&member),
            unowned: true,
            follows_resets: true,
            ..FetchArgs::default()
        };
        let response = self.shard.call_fetch(&[queue], &[FilterSpec::TagHashes(&hashes)], args);
        let table = response.read::<FetchAnswer>();
        let finished = table.finished().into_iter().flatten().map(|it| (it.from(), it.to()));
        (*table.queues().unwrap().get(0), finished.collect())
    }

    /// Commits, and returns the group's offset.
    fn commit(&mut self, offset: u64) -> i64 {
        let (group, entry) = (self.group, CommitEntry::new(self.topic, 0, offset, 0, 0, 0));
        let member = MemberId::new(0, self.reader);
        self.shard.call(Opcode::CommitOffsets, &[], |fbb| {
            let entries = Some(fbb.create_vector(&[entry]));
            let args = CommitOffsetsArgs {
                group,
                member: Some(&member),
                entries,
                follows_resets: true,
                ..Default::default()
            };
            CommitOffsets::create(fbb, &args)
        });
        self.committed()
    }

    /// Fetches to the end of the queue, and commits. Returns the group's offset.
    fn consume(&mut self, filter: &str, from: u64) -> i64 {
        let (found, _) = self.fetch(filter, from);
        assert_eq!((found.status(), found.next_offset()), (0, found.high_watermark()));
        self.commit(found.next_offset())
    }

    fn committed(&mut self) -> i64 {
        committed_offset(&mut self.shard, self.group, self.topic)
    }

    fn reopen(self) -> GatewayGroup {
        GatewayGroup { shard: self.shard.reopen(), ..self }
    }
}

/// promise: at-least-once
#[test]
fn the_wider_filter_gets_what_a_reader_has_skipped_for_it_and_nothing_else() {
    let mut group = GatewayGroup::new(config(), &["a", "a||b"]);
    group.run(&["a"], 500);
    group.send("acbacb");
    assert_eq!(group.consume("a", 0), 2);
    group.reader = 2;
    assert_eq!(group.fetch("a||b", 2).1, [(3, 5)]);
    assert_eq!(group.commit(6), 6);
    group.send("cc");
    assert_eq!(group.consume("a||b", 6), 8, "nothing is kept for a narrower filter");
}

#[test]
fn a_reader_and_a_pop_keep_messages_for_each_other() {
    let mut group = GatewayGroup::new(config(), &["a"]);
    let wide = PopSpec::new(group.group, group.topic);
    assert!(wide.pop(&mut group.shard).is_empty());
    group.send("aba");
    assert_eq!(group.consume("a", 0), 1);
    assert_eq!(attempts(&wide.pop(&mut group.shard)), [(1, 1)]);

    let mut group = GatewayGroup::new(config(), &["a||b"]);
    group.send("b");
    let narrow = PopSpec { sql: Some("TAGS = 'a'"), ..PopSpec::new(group.group, group.topic) };
    assert!(narrow.pop(&mut group.shard).is_empty());
    assert_eq!(group.committed(), 0);
    assert_eq!(group.consume("a||b", 0), 1);
}

#[test]
fn after_a_restart_a_reader_begins_again_at_the_committed_offset() {
    for has_snapshot in [false, true] {
        let snapshot_bytes = if has_snapshot { 1 << 16 } else { config().snapshot_bytes };
        let mut group =
            GatewayGroup::new(ShardConfig { snapshot_bytes, ..config() }, &["a", "a||b"]);
        group.send("aba");
        group.fetch("a", 0);
        if has_snapshot {
            let other = group.shard.create_topic("other", 1);
            for batch in 0..30 {
                crate::pop::produce(&mut group.shard, other, batch * 100, 100);
                group.run(&["a", "a||b"], 5);
            }
            assert!(group.shard.core.metrics().snapshots > 0);
        }
        group.shard.advance(1000);
        let mut group = group.reopen();
        group.run(&["a"], 60);
        assert_eq!(group.commit(3), 0);
        let (found, _) = group.fetch("a", 3);
        assert_eq!((found.status(), found.next_offset()), (Status::WasReset.code(), 0));
        assert_eq!(group.consume("a", 0), 1);
    }
}

#[test]
fn after_a_restart_each_reader_commits_only_what_it_has_fetched_again() {
    for new in [GatewayGroup::new, GatewayGroup::without_commit] {
        let mut group = new(config(), &["a", "a||b"]);
        group.send("aba");
        group.fetch("a", 0);
        group.shard.advance(1000);
        let mut group = group.reopen();
        group.run(&["a", "a||b"], 5);
        let before = group.committed();
        assert_eq!(group.commit(3), before);
        group.reader = 2;
        assert_eq!(group.fetch("a||b", 0).0.status(), Status::Ok.code());
        group.reader = 1;
        assert_eq!(group.commit(3), before, "another reader has begun again");
        let (found, _) = group.fetch("a", 3);
        assert_eq!((found.status(), found.next_offset()), (Status::WasReset.code(), 0));
        group.reader = 2;
        assert_eq!(group.commit(3), 3);
        group.reader = 1;
        group.send("a");
        assert_eq!(group.consume("a", 3), 4);
    }
}

#[test]
fn a_filter_ends_ten_minutes_after_it_became_idle_and_no_restart_revives_it() {
    let mut group = GatewayGroup::new(config(), &["a", "a||b"]);
    group.send("aba");
    assert_eq!(group.consume("a", 0), 1);
    group.run(&["a"], 620);
    assert_eq!(group.committed(), 1);
    group.run(&["a"], 20);
    assert_eq!(group.committed(), 3);
    assert_eq!(group.shard.core.metrics().popped_unmatched_discarded, 1);
    let mut group = group.reopen();
    group.subscribe(&["a"]);
    group.send("b");
    assert_eq!(group.consume("a", 3), 4);
}

#[test]
fn a_commit_that_arrives_after_the_unlock_finishes_nothing_that_was_skipped() {
    let mut group = GatewayGroup::new(config(), &["a", "a||b"]);
    group.send("aba");
    group.fetch("a", 0);
    for release in [false, true] {
        let queue = QueueRef::new(group.topic, 0);
        group.shard.call_ok(Opcode::LockQueues, |fbb| {
            let holder = lock_holder_id(1);
            let args = LockQueuesArgs {
                group: Some(fbb.create_string("g")),
                holder: Some(&MemberId::new((holder >> 64) as u64, holder as u64)),
                queues: Some(fbb.create_vector(&[queue])),
                lease_ms: 30_000,
                release,
                ..LockQueuesArgs::default()
            };
            LockQueues::create(fbb, &args)
        });
        group.run(&["a", "a||b"], 5);
    }
    assert_eq!(group.commit(3), 1);
}

#[test]
fn a_last_fetch_of_the_queues_former_reader_does_not_let_the_new_one_skip_a_message() {
    let mut group = GatewayGroup::new(config(), &["a", "a||b"]);
    group.send("aba");
    group.fetch("a", 0);
    group.reader = 2;
    group.fetch("a||b", 0);
    for reader in [1, 0] {
        group.reader = reader;
        assert_eq!(group.commit(3), 1);
    }
}

#[test]
fn what_an_unknown_reader_has_skipped_holds_back_everybody_until_it_is_fetched() {
    let mut group = GatewayGroup::new(config(), &["a", "a||b"]);
    group.send("aba");
    group.reader = 0;
    group.fetch("a", 0);
    group.reader = 1;
    assert_eq!(group.commit(3), 1);
    group.reader = 2;
    assert_eq!(group.consume("a||b", 1), 3);
}

#[test]
fn a_reader_that_widens_its_filter_goes_back_to_what_it_has_skipped() {
    let mut group = GatewayGroup::new(config(), &["a", "a||b"]);
    group.send("aba");
    assert_eq!(group.consume("a", 0), 1);
    group.send("a");
    assert_eq!(group.consume("a||b", 3), 1);
    assert_eq!(group.fetch("a||b", 4).0.status(), Status::WasReset.code());
    assert_eq!(group.consume("a||b", 1), 4);
}

#[test]
fn when_the_narrower_filter_ends_its_skipped_messages_stay_unfinished() {
    let mut group = GatewayGroup::new(config(), &["a", "a||b"]);
    group.send("aba");
    assert_eq!(group.consume("a", 0), 1);
    group.run(&["a||b"], 700);
    assert_eq!(group.committed(), 1);
}

#[test]
fn a_group_that_returns_with_another_filter_keeps_nothing_for_the_earlier_one() {
    let mut group = GatewayGroup::new(config(), &["a||b"]);
    group.subscribe(&[]);
    group.subscribe(&["a"]);
    group.send("aba");
    assert_eq!(group.consume("a", 0), 3);
}

/// promise: bounded
#[test]
fn at_the_limit_the_offset_waits_until_the_other_filter_ends() {
    let mut group = GatewayGroup::new(ShardConfig { pop_unmatched: 3, ..config() }, &["a", "*"]);
    group.send("abababababa");
    assert_eq!(group.consume("a", 0), 1);
    group.run(&["a", "*"], 60);
    assert_eq!(group.committed(), 1);
    group.run(&["a"], 590);
    assert_eq!(group.committed(), 1);
    group.run(&["a"], 60);
    assert_eq!(group.committed(), 11);
}

/// promise: bounded
#[test]
fn a_filter_beyond_the_limit_counts_as_selecting_everything() {
    let mut group = GatewayGroup::new(config(), &["a", "b", "c", "d", "e", "f"]);
    group.send("az");
    assert_eq!(group.consume("a", 0), 1);
}
