//! Consumers of many queues repeat their fetches: the shard continues where their last response
//! ended, and delivers each message once and in order, whatever happens meanwhile.

use crate::harness::{TestShard, XorShiftRng, body_numbers, build_batch, fetch_from, topic_args};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::admin::TopicArgs;
use ringmq_schema::consume::{FetchAnswer, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;
use std::collections::BTreeMap;

/// Little memory is allowed, so that most messages come from the disk.
fn config() -> ShardConfig {
    ShardConfig {
        segment_bytes: 1 << 20,
        unit_bytes: 64 << 10,
        tail_cache_bytes: 128 << 10,
        read_cache_bytes: 0,
        transfer_bytes_min: 2 << 10,
        fetch_bytes: 32 << 10,
        ..ShardConfig::new(0, 1, 77)
    }
}

struct FetchFixture {
    shard: TestShard,
    /// Number of messages in each queue.
    sent_count_by_queue: BTreeMap<(u32, u32), u64>,
}

impl FetchFixture {
    fn produce(&mut self, topic: u32, queue: u32, count: u64, bytes: usize) {
        self.produce_together(&[(topic, queue)], count, bytes);
    }

    /// Sends this many messages to each queue. They lie one after the other, without padding.
    fn produce_together(&mut self, queues: &[(u32, u32)], count: u64, bytes: usize) {
        let mut sent = Vec::new();
        for (topic, queue) in queues {
            let next = self.sent_count_by_queue.entry((*topic, *queue)).or_default();
            let records = build_batch(*topic, *queue, *next, count, bytes);
            sent.push(self.shard.produce(*topic, *queue, &records, count as u32, Flush::Sync));
            *next += count;
        }
        self.shard.handle(Input::TurnEnd);
        for sent in sent {
            assert_eq!(self.shard.take_response(sent).expect("answered").status, Status::Ok);
        }
    }
}

/// Expects the next message of each queue, and accepts no other.
struct CheckingConsumer {
    connection: u64,
    next_offset_by_queue: Vec<((u32, u32), u64)>,
    pending_fetch_id: Option<u64>,
    responses: usize,
}

impl CheckingConsumer {
    fn new(connection: u64, queues: impl IntoIterator<Item = (u32, u32)>) -> CheckingConsumer {
        let next = queues.into_iter().map(|queue| (queue, 0)).collect();
        CheckingConsumer {
            connection,
            next_offset_by_queue: next,
            pending_fetch_id: None,
            responses: 0,
        }
    }

    /// Sends a fetch, unless one is still pending. It waits for messages only if `wait_ms` is set.
    /// Checks the response if it has arrived, and returns the queues that have an error.
    fn fetch(&mut self, shard: &mut TestShard, wait_ms: u32) -> Vec<((u32, u32), Status)> {
        if self.pending_fetch_id.is_none() {
            let entries = |((topic, queue), next): &_| fetch_from(*topic, *queue, *next);
            let entries: Vec<FetchQueue> = self.next_offset_by_queue.iter().map(entries).collect();
            shard.connection = self.connection;
            self.pending_fetch_id = Some(shard.fetch(&entries, wait_ms));
        }
        let Some(response) = self.pending_fetch_id.and_then(|pending| shard.take_response(pending))
        else {
            return Vec::new();
        };
        self.pending_fetch_id = None;
        self.responses += 1;
        assert_eq!(response.status, Status::Ok);
        let index_of = |queues: &[((u32, u32), u64)], id: (u32, u32)| {
            queues.iter().position(|(queue, _)| *queue == id).expect("it was asked for")
        };
        let headers = ringmq_schema::record::records(&response.records).map(|r| r.unwrap().header);
        for (header, number) in headers.zip(body_numbers(&response.records)) {
            let at = index_of(&self.next_offset_by_queue, (header.topic.get(), header.queue.get()));
            let (queue, next) = &mut self.next_offset_by_queue[at];
            assert_eq!((header.offset.get(), number), (*next, *next), "{queue:?}");
            *next += 1;
        }
        let table = response.read::<FetchAnswer>();
        let mut errors = Vec::new();
        for fetched in table.queues().into_iter().flatten() {
            let id = (fetched.topic(), fetched.queue());
            match Status::from_code(fetched.status()) {
                Status::Ok => {
                    assert_eq!(
                        fetched.next_offset(),
                        self.next_offset_by_queue[index_of(&self.next_offset_by_queue, id)].1
                    );
                }
                status => errors.push((id, status)),
            }
        }
        errors
    }

    fn has_all(&self, sent: &BTreeMap<(u32, u32), u64>) -> bool {
        let all = |(queue, next): &_| sent.get(queue).copied().unwrap_or(0) == *next;
        self.next_offset_by_queue.iter().all(all)
    }
}

/// Writes, slow reads, changing queue lists, rewinds and corrupt indexes, in random order.
#[test]
fn each_message_arrives_once_and_in_order_whatever_happens_between_fetches() {
    let mut transfers = 0;
    for seed in 1..=60 {
        let mut random = XorShiftRng(seed * 0x9e37_79b9);
        let mut shard = TestShard::empty(config());
        let topics = ["orders", "payments"].map(|name| shard.create_topic(name, 80));
        let mut fixture = FetchFixture { shard, sent_count_by_queue: BTreeMap::new() };
        let queues_of = |topic: u32| (0..80).map(move |queue| (topic, queue));
        let mut consumers = [
            CheckingConsumer::new(1, queues_of(topics[0])),
            CheckingConsumer::new(2, queues_of(topics[1])),
            CheckingConsumer::new(3, queues_of(topics[1]).chain(queues_of(topics[0]))),
            // Two consumers on one connection.
            CheckingConsumer::new(4, queues_of(topics[0])),
            CheckingConsumer::new(4, queues_of(topics[0]).rev()),
        ];
        let largest = [60, 400, 3000][seed as usize % 3];
        for step in 0..900 {
            // Some queues have many more messages than others.
            let few = if random.below(4) == 0 { 80 } else { 70 };
            let queue = (topics[random.below(2) as usize], (few + random.below(10)) as u32 % 80);
            match random.below(if step < 300 { 6 } else { 12 }) {
                0..4 => {
                    let bytes = 8 + random.below(largest) as usize;
                    let few = 1 + random.below(4) as u32;
                    let queues = (0..few).map(|n| (queue.0, (queue.1 + n * n) % 80));
                    let queues: Vec<_> = queues.collect();
                    fixture.produce_together(&queues, 1 + random.below(30), bytes);
                }
                4 => fixture.shard.advance(random.below(300)),
                5 if seed % 2 == 0 => fixture.shard.hold_reads = true,
                6 if seed % 5 == 0 && step % 40 == 0 => {
                    let mut indexes = fixture.shard.files.1.borrow_mut();
                    if let Some(index) = indexes.values_mut().next_back() {
                        let at = random.below(index.len() as u64) as usize;
                        index[at] ^= 1;
                    }
                }
                7 => {
                    let consumer = &mut consumers[random.below(5) as usize];
                    if consumer.pending_fetch_id.is_none() {
                        let at = random.below(consumer.next_offset_by_queue.len() as u64) as usize;
                        consumer.next_offset_by_queue[at].1 /= 2;
                    }
                }
                8 => {
                    let consumer = &mut consumers[random.below(5) as usize];
                    if consumer.pending_fetch_id.is_none() {
                        consumer.next_offset_by_queue.rotate_left(1);
                    }
                }
                _ => {
                    let consumer = &mut consumers[random.below(5) as usize];
                    for _ in 0..random.below(12) {
                        consumer.fetch(&mut fixture.shard, 1000);
                    }
                }
            }
            if random.below(8) == 0 {
                fixture.shard.finish_reads();
            }
        }
        fixture.shard.finish_reads();
        for consumer in &mut consumers {
            let mut rounds = 0;
            while !consumer.has_all(&fixture.sent_count_by_queue) {
                consumer.fetch(&mut fixture.shard, 0);
                fixture.shard.advance(1);
                rounds += 1;
                assert!(rounds < 30_000, "seed {seed}: a queue is starved");
            }
        }
        transfers += fixture.shard.transfers;
    }
    assert!(transfers > 10_000, "{transfers} runs went out from the file");
}

/// A topic of 100 queues whose messages are on the disk, batch after batch.
fn with_backlog(batches: u64) -> (FetchFixture, u32) {
    let (shard, topic) = TestShard::with_topic(config(), "orders", 100);
    let mut fixture = FetchFixture { shard, sent_count_by_queue: BTreeMap::new() };
    for _ in 0..batches {
        (0..100).for_each(|queue| fixture.produce(topic, queue, 20, 400));
    }
    (fixture, topic)
}

#[test]
fn many_queues_are_read_with_few_reads_of_indexes() {
    let (mut fixture, topic) = with_backlog(5);
    let mut consumer = CheckingConsumer::new(1, (0..100).map(|queue| (topic, queue)));
    let before = fixture.shard.index_reads;
    for _ in 0..30 {
        consumer.fetch(&mut fixture.shard, 0);
    }
    let read: u64 = consumer.next_offset_by_queue.iter().map(|(_, next)| next).sum();
    assert!(fixture.shard.transfers == 30 && read > 1500, "{} runs", fixture.shard.transfers);
    let reads = fixture.shard.index_reads - before;
    assert!(reads < 50, "{reads} reads of indexes for {read} messages");
}

/// Only the index knows where the queue's next record is. Until the index is read, that record may
/// be the lowest.
#[test]
fn a_queue_that_continues_after_records_of_others_is_not_skipped() {
    let mut shard = TestShard::empty(config());
    let [orders, other] = ["orders", "other"].map(|name| shard.create_topic(name, 100));
    let mut fixture = FetchFixture { shard, sent_count_by_queue: BTreeMap::new() };
    for queue in 0..100 {
        // If the second batch were skipped, the third would directly follow a record that is
        // requested.
        for queues in [vec![queue], vec![queue], vec![(queue + 1) % 100, queue]] {
            let queues: Vec<_> = queues.into_iter().map(|queue| (orders, queue)).collect();
            fixture.produce_together(&queues, 10, 400);
            fixture.produce(other, 0, 1, 400);
        }
    }
    (0..40).for_each(|_| fixture.produce(other, 0, 100, 400));
    let mut consumer = CheckingConsumer::new(1, (0..100).map(|queue| (orders, queue)));
    while !consumer.has_all(&fixture.sent_count_by_queue) {
        consumer.fetch(&mut fixture.shard, 0);
    }
    assert!(fixture.shard.transfers >= 200, "{} runs", fixture.shard.transfers);
}

#[test]
fn a_faulty_queue_is_reported_while_others_continue() {
    let (mut fixture, topic) = with_backlog(5);
    let gone = fixture.shard.create_topic("gone", 1);
    let queues = (0..100).map(|queue| (topic, queue));
    let mut consumer = CheckingConsumer::new(1, queues.chain([(gone, 0)]));
    for _ in 0..5 {
        assert!(consumer.fetch(&mut fixture.shard, 0).is_empty());
    }
    fixture.shard.connection = 7;
    fixture.shard.delete_topic("gone");
    let mut faults = Vec::new();
    for _ in 0..30 {
        fixture.shard.advance(10);
        faults.extend(consumer.fetch(&mut fixture.shard, 0));
    }
    assert_eq!(faults.first(), Some(&((gone, 0), Status::UnknownTopic)));
    assert!(faults.len() < 30, "the others were read as well");
}

#[test]
fn a_topic_that_may_not_be_read_any_more_returns_nothing() {
    let write_only = |shard: &mut TestShard| {
        let args = TopicArgs { permission: 2, ..topic_args(100) };
        shard.upsert_topic(Opcode::AlterTopic, "orders", &args).assert_ok();
    };
    let delete: fn(&mut TestShard) = |shard| shard.delete_topic("orders");
    for change in [write_only, delete] {
        let (mut fixture, topic) = with_backlog(5);
        let mut consumer = CheckingConsumer::new(1, (0..100).map(|queue| (topic, queue)));
        for _ in 0..3 {
            assert!(consumer.fetch(&mut fixture.shard, 0).is_empty());
        }
        let before = consumer.next_offset_by_queue.clone();
        fixture.shard.connection = 7;
        change(&mut fixture.shard);
        assert_eq!(consumer.fetch(&mut fixture.shard, 0).len(), 100);
        assert_eq!(consumer.next_offset_by_queue, before);
    }
}

#[test]
fn new_messages_arrive_beside_a_long_backlog() {
    let (mut fixture, topic) = with_backlog(8);
    let live = fixture.shard.create_topic("live", 50);
    let queues = (0..100).map(|queue| (topic, queue));
    let mut consumer = CheckingConsumer::new(1, queues.chain((0..50).map(|queue| (live, queue))));
    (0..50).for_each(|queue| fixture.produce(live, queue, 1, 10));
    let mut responses = 0;
    while consumer.next_offset_by_queue.iter().all(|((id, _), next)| *id == topic || *next == 0) {
        consumer.fetch(&mut fixture.shard, 0);
        responses += 1;
        assert!(responses < 30, "a third of the queues has something in memory");
    }
    assert!(!consumer.has_all(&fixture.sent_count_by_queue));
}

/// At most 1024 fetches wait on a queue (`max_queue_fetches`). This includes fetches that continue
/// without naming the queue again.
#[test]
fn the_fetches_that_wait_on_a_queue_are_limited() {
    let (mut fixture, topic) = with_backlog(1);
    let mut consumer = CheckingConsumer::new(1, (0..100).map(|queue| (topic, queue)));
    while !consumer.has_all(&fixture.sent_count_by_queue) {
        consumer.fetch(&mut fixture.shard, 0);
    }
    let end = fetch_from(topic, 5, 20);
    for connection in 0..1024 {
        fixture.shard.connection = 100 + connection;
        let sent = fixture.shard.fetch(&[end], 10_000);
        assert!(fixture.shard.take_response(sent).is_none(), "it waits");
    }
    fixture.shard.connection = 99;
    let sent = fixture.shard.fetch(&[end], 10_000);
    assert_eq!(fixture.shard.take_response(sent).unwrap().status, Status::Busy);
    let responses = consumer.responses;
    consumer.fetch(&mut fixture.shard, 10_000);
    assert_eq!(consumer.responses, responses + 1, "the fetch must not wait");
}
