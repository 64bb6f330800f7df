//! One shard with two topics, and the messages that were sent to it.

use crate::harness::{self, TestResponse, TestShard, encode, numbered_body};
use ringmq_core::{DiskError, Input, ShardConfig};
use ringmq_schema::build::MessageSpec;
use ringmq_schema::consume::{
    FindMessages, FindMessagesAnswer, FindMessagesArgs, GetMessage, GetMessageAnswer,
    GetMessageArgs, MessageId, OffsetAt, SearchOffsets, SearchOffsetsAnswer, SearchOffsetsArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::mix_bits;
use ringmq_schema::record::records;
use std::ops::Range;

/// A window that contains every store time.
pub(super) const ALL_TIME: Range<i64> = 0..i64::MAX;

pub(super) const START_MS: i64 = 1_700_000_000_000;

/// Segments that are full after about 50 messages.
pub(super) fn small_config() -> ShardConfig {
    ShardConfig {
        segment_bytes: 128 << 10,
        unit_bytes: 64 << 10,
        tail_cache_bytes: 32 << 10,
        index_cache_bytes: 0,
        ..ShardConfig::new(0, 1, 77)
    }
}

pub(super) fn id(number: u64) -> [u8; 16] {
    let mut id = [0; 16];
    id[..8].copy_from_slice(&mix_bits(number + 1).to_be_bytes());
    id[8..].copy_from_slice(&number.to_be_bytes());
    id
}

/// A message that was sent.
#[derive(Debug, Clone)]
pub(super) struct SentMessage {
    pub(super) topic: u32,
    pub(super) queue: u32,
    pub(super) offset: u64,
    pub(super) number: u64,
    pub(super) keys: Vec<String>,
    pub(super) store_ms: i64,
}

pub(super) struct LookupFixture {
    pub(super) shard: TestShard,
    pub(super) sent: Vec<SentMessage>,
    pub(super) topic: u32,
    pub(super) other_topic: u32,
}

pub(super) const QUEUES: u32 = 3;

impl LookupFixture {
    pub(super) fn open(config: ShardConfig) -> LookupFixture {
        let (mut shard, topic) = TestShard::with_topic(config, "orders", QUEUES);
        let other = shard.create_topic("other", QUEUES);
        LookupFixture { shard, sent: Vec::new(), topic, other_topic: other }
    }

    pub(super) fn send(&mut self, topic: u32, queue: u32, keys: &[&str]) {
        let number = self.sent.len() as u64;
        let body = numbered_body(number, 1500);
        let spec =
            MessageSpec { body: &body, keys, message_id: id(number), ..MessageSpec::default() };
        self.shard.store(topic, queue, &encode(topic, queue, &spec), 1);
        let mine = |sent: &&SentMessage| (sent.topic, sent.queue) == (topic, queue);
        self.sent.push(SentMessage {
            topic,
            queue,
            offset: self.sent.iter().filter(mine).count() as u64,
            number,
            keys: keys.iter().map(|key| (*key).to_owned()).collect(),
            store_ms: self.shard.now.wall_ms,
        });
    }

    /// Sends messages to all queues, topics and segments. One key in seven is `hot`, and the clock
    /// jumps back now and then.
    pub(super) fn fill(&mut self, count: u64) {
        for _ in 0..count {
            let n = self.sent.len() as u64;
            let topic = if n % 5 == 4 { self.other_topic } else { self.topic };
            let own = format!("key-{n}");
            let shared = format!("shared-{}", n % 11);
            let keys = [own.as_str(), shared.as_str(), "hot"];
            let keys = if n.is_multiple_of(7) { &keys[..] } else { &keys[..2] };
            self.send(topic, (mix_bits(n) % u64::from(QUEUES)) as u32, keys);
            let step = if n % 41 == 40 { -30 } else { (mix_bits(n) % 4) as i64 };
            self.shard.now.wall_ms += step;
        }
    }

    pub(super) fn reopen(&mut self, config: ShardConfig) {
        self.shard = TestShard::open(config, self.shard.files.clone());
    }

    pub(super) fn find_by_key(
        &mut self,
        topic: u32,
        key: &str,
        window: Range<i64>,
        max: u32,
        before: u64,
    ) -> TestResponse {
        self.shard.call(Opcode::FindMessages, &[], |fbb| {
            let key = Some(fbb.create_string(key));
            let Range { start: begin_ms, end: end_ms } = window;
            let args = FindMessagesArgs { topic, key, begin_ms, end_ms, max_records: max, before };
            FindMessages::create(fbb, &args)
        })
    }

    /// Finds all messages with the key, page by page. Returns their numbers, and how many were
    /// unreadable.
    pub(super) fn find_all(
        &mut self,
        topic: u32,
        key: &str,
        window: Range<i64>,
        max: u32,
    ) -> (Vec<u64>, u32) {
        let mut found = Vec::new();
        let mut before = 0;
        let mut unreadable = 0;
        loop {
            let response = self.find_by_key(topic, key, window.clone(), max, before);
            let table = response.read_ok::<FindMessagesAnswer>();
            let numbers = harness::body_numbers(&response.records);
            assert_eq!(table.records() as usize, numbers.len());
            assert!(numbers.len() <= max as usize);
            found.extend(numbers);
            unreadable += table.unreadable();
            assert!(before == 0 || table.next() < before);
            before = table.next();
            if before == 0 {
                return (found, unreadable);
            }
        }
    }

    pub(super) fn get_by_id_or_position(
        &mut self,
        id: Option<[u8; 16]>,
        position: u64,
        topic: u32,
        before: u64,
    ) -> TestResponse {
        self.shard.call(Opcode::GetMessage, &[], |fbb| {
            let id = id.map(|id| {
                let id = u128::from_be_bytes(id);
                MessageId::new((id >> 64) as u64, id as u64)
            });
            let args = GetMessageArgs { id: id.as_ref(), position, topic, before, delayed: false };
            GetMessage::create(fbb, &args)
        })
    }

    pub(super) fn find_by_id(&mut self, number: u64, topic: u32) -> TestResponse {
        self.get_by_id_or_position(Some(id(number)), 0, topic, 0)
    }

    pub(super) fn read_at_position(&mut self, position: u64, topic: u32) -> TestResponse {
        self.get_by_id_or_position(None, position, topic, 0)
    }

    pub(super) fn search_offsets(&mut self, queries: &[OffsetAt]) -> Vec<(u64, Status)> {
        let response = self.shard.call(Opcode::SearchOffsets, &[], |fbb| {
            let queues = Some(fbb.create_vector(queries));
            SearchOffsets::create(fbb, &SearchOffsetsArgs { queues })
        });
        let table = response.read_ok::<SearchOffsetsAnswer>();
        let found = table.queues().unwrap();
        assert_eq!(found.len(), queries.len());
        found.iter().map(|f| (f.offset(), Status::from_code(f.status()))).collect()
    }

    pub(super) fn expected_numbers(&self, topic: u32, key: &str, window: Range<i64>) -> Vec<u64> {
        let has = |sent: &&SentMessage| {
            sent.topic == topic
                && sent.keys.iter().any(|k| k == key)
                && window.contains(&sent.store_ms)
        };
        self.sent.iter().filter(has).map(|sent| sent.number).rev().collect()
    }

    pub(super) fn check_key_lookups(&mut self) {
        for topic in [self.topic, self.other_topic] {
            for key in ["hot", "shared-3", "shared-10", "key-0", "key-4", "key-77", "nothing"] {
                for max in [1, 7, 64] {
                    let (found, unreadable) = self.find_all(topic, key, ALL_TIME, max);
                    assert_eq!(found, self.expected_numbers(topic, key, ALL_TIME), "{key} {max}");
                    assert_eq!(unreadable, 0);
                }
            }
        }
        let ends: Vec<i64> = self.sent.iter().step_by(37).map(|sent| sent.store_ms).collect();
        for window in ends.windows(3).map(|ends| ends[0]..ends[2]) {
            let (found, _) = self.find_all(self.topic, "hot", window.clone(), 5);
            assert_eq!(
                found,
                self.expected_numbers(self.topic, "hot", window.clone()),
                "{window:?}"
            );
        }
    }

    pub(super) fn check_id_lookups(&mut self) {
        for sent in self.sent.clone().into_iter().step_by(13) {
            let response = self.find_by_id(sent.number, sent.topic);
            assert_eq!(
                (response.status, harness::body_numbers(&response.records)),
                (Status::Ok, vec![sent.number])
            );
            let table = response.read::<GetMessageAnswer>();
            let name = if sent.topic == self.topic { "orders" } else { "other" };
            assert_eq!((table.next(), table.topic()), (0, Some(name)));
            let header = *records(&response.records).next().unwrap().unwrap().header;
            assert_eq!((header.queue.get(), header.offset.get()), (sent.queue, sent.offset));
            // The message is also found by its position alone, without its topic.
            let position = header.position.get();
            let again = self.read_at_position(position, 0);
            assert_eq!((again.status, &again.records), (Status::Ok, &response.records));
            for position in [position + 8, position + 1, position - 8] {
                assert_eq!(self.read_at_position(position, 0).status, Status::NotFound);
            }
            let elsewhere = if sent.topic == self.topic { self.other_topic } else { self.topic };
            assert_eq!(self.read_at_position(position, elsewhere).status, Status::NotFound);
            assert_eq!(self.find_by_id(sent.number, elsewhere).status, Status::NotFound);
        }
        assert_eq!(self.find_by_id(1 << 40, 0).status, Status::NotFound);
        assert_eq!(self.read_at_position(u64::MAX, 0).status, Status::NotFound);
        assert_eq!(self.read_at_position(1 << 30, 0).status, Status::NotFound);
        assert_eq!(self.read_at_position(1 << 30, 999).status, Status::UnknownTopic);
    }

    pub(super) fn check_offset_lookups_by_time(&mut self) {
        let times: Vec<i64> = self.sent.iter().step_by(17).map(|sent| sent.store_ms).collect();
        let times = times.into_iter().flat_map(|ms| [ms - 1, ms, ms + 1]);
        let mut queries = Vec::new();
        let mut expected = Vec::new();
        for at_ms in times.chain([0, i64::MAX, -1, -2]) {
            for (topic, queue) in [self.topic, self.other_topic]
                .into_iter()
                .flat_map(|t| (0..QUEUES).map(move |q| (t, q)))
            {
                queries.push(OffsetAt::new(topic, queue, at_ms));
                let mut of_queue =
                    self.sent.iter().filter(|sent| (sent.topic, sent.queue) == (topic, queue));
                let count = of_queue.clone().count() as u64;
                let offset = match at_ms {
                    -1 => 0,
                    -2 => count,
                    // "The first record stored at or after that time."
                    ms => of_queue.find(|s| s.store_ms >= ms).map_or(count, |sent| sent.offset),
                };
                expected.push((offset, Status::Ok));
            }
        }
        assert_eq!(self.search_offsets(&queries), expected);
    }

    pub(super) fn check_all(&mut self) {
        self.check_offset_lookups_by_time();
        self.check_key_lookups();
        self.check_id_lookups();
    }

    /// Drops the pages of these indexes from memory, by reporting that the indexes could not be
    /// written.
    pub(super) fn evict_index_pages(&mut self, bases: &[u64]) {
        for base in bases {
            let operation = "write".to_owned();
            let reason = "not wanted".to_owned();
            let result = Err(DiskError { operation, reason });
            self.shard.handle(Input::IndexWritten { base: *base, result });
        }
    }

    pub(super) fn index_bases(&self) -> Vec<u64> {
        self.shard.files.1.borrow().keys().copied().collect()
    }
}
