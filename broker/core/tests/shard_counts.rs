//! What must not grow with the number of shards: the excess over a size limit, and the messages
//! between idle shards.

use crate::acls::administrator;
use crate::harness::{MemoryFiles, START, TestShard, XorShiftRng, build_batch};
use crate::pop::PopSpec;
use crate::start_offsets::{MultiShardBroker, config};
use ringmq_access::{User, UserLimits};
use ringmq_core::ShardConfig;
use ringmq_core::peer::PeerMessage;
use ringmq_schema::access::{ChangeAccess, ChangeAccessArgs};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::retry::{PurgeQueue, PurgeQueueArgs};

const QUEUES: u32 = 128;
/// Four segments.
const LIMIT: u64 = 1 << 20;

/// A broker with one topic, and what was sent to it.
struct FilledBroker {
    broker: MultiShardBroker,
    topic: u32,
    /// The queue, offset and bytes of each message, in order.
    sent: Vec<(u32, u64, u64)>,
    ends: [u64; QUEUES as usize],
    random: XorShiftRng,
}

impl FilledBroker {
    fn new(shards: u16, retention_bytes: u64) -> FilledBroker {
        let config = ShardConfig { retention_bytes, scrub_rate: 0, ..config() };
        let files = Vec::from_iter((0..shards).map(|_| MemoryFiles::default()));
        let mut broker = MultiShardBroker::open(&config, &files, START);
        let topic = broker.upsert_topic("t", QUEUES, Opcode::CreateTopic);
        let random = XorShiftRng(shards.into());
        FilledBroker { broker, topic, sent: Vec::new(), ends: [0; QUEUES as usize], random }
    }

    fn shard_number(&self, queue: u32) -> usize {
        shard_of_queue(self.topic, queue, self.broker.shards.len() as u16).into()
    }

    fn shard_of(&mut self, queue: u32) -> &mut TestShard {
        let number = self.shard_number(queue);
        &mut self.broker.shards[number]
    }

    /// Sends about this many bytes, in messages of all sizes, to random queues.
    fn send(&mut self, bytes: u64) {
        self.send_to(0..QUEUES, bytes);
    }

    fn send_to(&mut self, queues: std::ops::Range<u32>, bytes: u64) {
        let mut left = bytes;
        while left > 0 {
            let queue = queues.start + self.random.below(queues.len() as u64) as u32;
            let count = 1 + self.random.below(16);
            let (topic, body_bytes) = (self.topic, 8 << self.random.below(9));
            let batch = build_batch(topic, queue, 0, count, body_bytes);
            let shard = self.shard_of(queue);
            shard.store(topic, queue, &batch, count as u32);
            for record in ringmq_schema::record::records(&batch) {
                let end = &mut self.ends[queue as usize];
                self.sent.push((queue, *end, record.unwrap().header.prefix.length.get().into()));
                *end += 1;
            }
            left = left.saturating_sub(batch.len() as u64);
        }
    }

    fn purge(&mut self) {
        for queue in 0..QUEUES {
            let args =
                PurgeQueueArgs { topic: self.topic, queue, before: self.ends[queue as usize] };
            let shard = self.shard_number(queue) as u16;
            self.broker.call(shard, Opcode::PurgeQueue, |fbb| PurgeQueue::create(fbb, &args));
        }
        self.sent.clear();
    }

    fn settle(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.broker.advance(1000);
            (0..20).for_each(|_| self.broker.advance(5));
        }
    }

    /// The bytes that consumers can read. Asserts that each shard has kept its newest messages.
    fn kept_bytes(&mut self) -> u64 {
        let min_offsets = Vec::from_iter((0..QUEUES).map(|queue| {
            let topic = self.topic;
            let response = self.shard_of(queue).fetch_at_once(topic, queue, u64::MAX / 2);
            response.first_queue().unwrap().min_offset()
        }));
        let mut has_kept = vec![false; self.broker.shards.len()];
        let mut kept = 0;
        for (queue, offset, bytes) in &self.sent {
            let is_kept = *offset >= min_offsets[*queue as usize];
            let has_kept = &mut has_kept[self.shard_number(*queue)];
            assert!(is_kept || !*has_kept, "{offset} of queue {queue} expired before an older one");
            *has_kept |= is_kept;
            kept += if is_kept { *bytes } else { 0 };
        }
        kept
    }

    /// An administrator, against whom every topic counts.
    fn set_quota(&mut self, name: &str, stored_bytes: u64, creates: bool) {
        let limits = UserLimits { stored_bytes, ..UserLimits::default() };
        let user = User { limits, ..administrator(name) };
        self.broker.call(0, Opcode::ChangeAccess, |fbb| {
            let user = Some(user.write(fbb, true));
            let named = Some(ringmq_schema::field_ids::user::ALL.0);
            ChangeAccess::create(
                fbb,
                &ChangeAccessArgs { user, creates, named, ..Default::default() },
            )
        });
    }

    fn count_peer_messages(&mut self, seconds: u64) -> usize {
        let before = self.broker.peer_deliveries_left;
        (0..seconds).for_each(|_| self.broker.advance(1000));
        before - self.broker.peer_deliveries_left
    }
}

#[test]
fn a_topic_keeps_between_its_limit_and_twice_that_with_many_shards() {
    for shards in [4, 16, 64] {
        let mut filled = FilledBroker::new(shards, LIMIT);
        let mut sent = 0;
        // The bursts seal segments between two rounds, whose messages are then found by the index.
        for bytes in [LIMIT / 2, LIMIT / 3, LIMIT / 2, LIMIT, 20 * LIMIT, LIMIT / 4, LIMIT] {
            filled.send(bytes);
            sent += bytes;
            filled.settle(4);
            let kept = filled.kept_bytes();
            assert!((sent.min(LIMIT)..2 * LIMIT).contains(&kept), "{shards} shards keep {kept}");
        }
        let kept = filled.kept_bytes();
        filled.broker = filled.broker.restart();
        assert_eq!(filled.kept_bytes(), kept, "nothing comes back");
        filled.settle(4);
        assert!(filled.kept_bytes() >= LIMIT);
    }
}

#[test]
fn a_new_limit_applies_within_sealed_segments_and_the_expired_ones_are_deleted() {
    let mut filled = FilledBroker::new(16, 0);
    filled.send(30 * LIMIT);
    let config =
        ShardConfig { retention_bytes: LIMIT, ..filled.broker.shards[0].core.config().clone() };
    filled.broker = filled.broker.restart_with(&config);
    filled.settle(6);
    let kept = filled.kept_bytes();
    assert!((LIMIT..2 * LIMIT).contains(&kept), "{kept}");
    filled.send(20 * LIMIT);
    filled.settle(6);
    for shard in &filled.broker.shards {
        assert!(shard.files.0.borrow().len() <= 6, "{} segments", shard.files.0.borrow().len());
    }
}

#[test]
fn purged_messages_on_other_shards_do_not_count_against_new_ones() {
    for queue in 0..8 {
        let mut filled = FilledBroker::new(8, LIMIT);
        filled.send(2 * LIMIT);
        filled.settle(4);
        filled.purge();
        filled.send_to(queue..queue + 1, LIMIT / 2);
        filled.settle(4);
        assert_eq!(filled.kept_bytes(), filled.sent.iter().map(|it| it.2).sum::<u64>());
        filled.send(4 * LIMIT);
        filled.settle(4);
        assert!(filled.kept_bytes() < 2 * LIMIT, "the limit still holds");
    }
}

#[test]
fn a_small_excess_expires_only_when_a_user_is_near_its_quota() {
    let mut filled = FilledBroker::new(4, LIMIT / 2);
    filled.send(LIMIT * 6 / 10);
    filled.settle(4);
    let kept = filled.kept_bytes();
    assert!(kept >= LIMIT * 6 / 10, "{kept}");
    filled.set_quota("ann", LIMIT * 6 / 10, true);
    filled.settle(4);
    let kept = filled.kept_bytes();
    assert!((LIMIT / 2..LIMIT * 57 / 100).contains(&kept), "{kept}");
}

#[test]
fn idle_shards_send_nothing_and_a_change_is_one_message_to_each() {
    for shards in [2, 64] {
        let mut filled = FilledBroker::new(shards, 100 * LIMIT);
        (0..50).for_each(|n| filled.set_quota(&format!("user-{n}"), 100 * LIMIT, true));
        filled.send(20 * LIMIT);
        let pop = PopSpec::new(filled.broker.create_group("g"), filled.topic);
        pop.send(filled.shard_of(0));
        filled.count_peer_messages(12);
        let counts_lag = |shard: &TestShard| !shard.core.group_lags().is_empty();
        assert!(filled.broker.shards.iter().all(counts_lag));
        assert_eq!(filled.count_peer_messages(25), 0, "{shards} shards");
        filled.send(1);
        // One report has the usage of all users, and one the topic's size.
        assert_eq!(filled.count_peer_messages(12), 2 * usize::from(shards - 1));
    }
}

#[test]
fn the_end_of_a_quota_is_reported_so_that_no_stale_usage_outlasts_it() {
    let mut filled = FilledBroker::new(2, 0);
    filled.set_quota("ann", LIMIT, true);
    filled.send(LIMIT / 4);
    filled.settle(2);
    filled.set_quota("ann", 0, false);
    let shard = &mut filled.broker.shards[1];
    shard.advance(1000);
    let [(0, PeerMessage::QuotaUsage(changes))] = &shard.peer_messages[..] else {
        panic!("{:?}", shard.peer_messages)
    };
    assert_eq!((&*changes[0].user, changes[0].stored_bytes), ("ann", 0));
}
