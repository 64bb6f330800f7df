//! Id: messages are found by unique id, stored id, key and time, also after
//! `kill -9`.
//!
//! 2 brokers with 2 shards each and small segments, so that most lookups hit sealed segments.

use super::support::assign_all;
use ringmq::{Client, ErrorKind, Filter, KeyQuery, Message, MessageId, Queue, Record, SeekTo};
use ringmq_test_kit::messages::{poll_all, queue_bounds, send_messages};
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, eventually, files_below, sorted};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const MESSAGES: u64 = 8_000;
/// The number of distinct keys that several messages share.
const SHARED_KEYS: u64 = 400;

const TOPICS: [&str; 2] = ["orders", "other"];

struct LookupFixture {
    client: Client,
    /// All messages, as a consumer got them.
    records: Vec<Record>,
}

fn topic_of(n: u64) -> &'static str {
    if n % 10 == 9 { "other" } else { "orders" }
}

fn message_number(record: &Record) -> u64 {
    let text = std::str::from_utf8(&record.body()[..8]).unwrap();
    text.parse().unwrap()
}

impl LookupFixture {
    async fn fill(client: Client) -> LookupFixture {
        let message = |n: u64| {
            let body = format!("{n:08}{}", ".".repeat(2_000));
            let message = Message::new(topic_of(n), body).key(format!("n-{n}"));
            message.key(format!("shared-{}", n % SHARED_KEYS))
        };
        send_messages(&client, (0..MESSAGES).map(message)).await;
        let mut consumer = assign_all(&client, &TOPICS, Filter::all()).await;
        let records = poll_all(&mut consumer, MESSAGES as usize).await;
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        LookupFixture { client, records }
    }

    /// Checks that a query by key returns the newest `max` messages with that key, by descending
    /// store time.
    async fn check_key(&self, topic: &str, key: &str, query: KeyQuery, max: usize) {
        let found = self.client.admin().find_messages(topic, query).await.unwrap();
        assert_eq!(found.unreadable, 0);
        let times: Vec<SystemTime> = found.records.iter().map(Record::stored_at).collect();
        assert!(times.is_sorted_by(|a, b| a >= b), "the newest first");
        let numbers: Vec<u64> = sorted(found.records.iter().map(message_number));
        let has = |r: &&Record| r.topic() == topic && r.keys().contains(&key);
        let mut expected: Vec<&Record> = self.records.iter().filter(has).collect();
        assert!(!expected.is_empty() || key == "nothing");
        if expected.len() > max {
            assert_eq!(numbers.len(), max);
            expected.sort_unstable_by_key(|record| std::cmp::Reverse(record.stored_at()));
            let last = expected[max - 1].stored_at();
            assert!(times.iter().all(|time| *time >= last), "the newest of all shards");
        } else {
            let expected: Vec<u64> = sorted(expected.into_iter().map(message_number));
            assert_eq!(numbers, expected, "{topic} {key}");
        }
    }

    async fn check_lookups(&self) {
        for n in (0..MESSAGES).step_by(411) {
            let topic = topic_of(n);
            let key = format!("n-{n}");
            self.check_key(topic, &key, KeyQuery::new(&key), 32).await;
            let key = format!("shared-{}", n % SHARED_KEYS);
            self.check_key(topic, &key, KeyQuery::new(&key), 32).await;
            self.check_key(topic, &key, KeyQuery::new(&key).most(3), 3).await;
        }
        self.check_key("orders", "nothing", KeyQuery::new("nothing"), 32).await;
        let admin = self.client.admin();
        for record in self.records.iter().step_by(173) {
            for topic in [None, Some(record.topic())] {
                let by_id = admin.message(topic, record.message_id()).await.unwrap();
                let by_stored_id = admin.message(topic, record.stored_id()).await.unwrap();
                for found in [by_id, by_stored_id] {
                    assert_eq!(found.body(), record.body());
                    assert_eq!(found.queue(), record.queue());
                    assert_eq!(found.stored_id(), record.stored_id());
                }
            }
            let other = if record.topic() == "orders" { "other" } else { "orders" };
            let missing = admin.message(Some(other), record.message_id()).await.unwrap_err();
            assert_eq!(missing.kind(), ErrorKind::NotFound);
        }
        let missing = admin.message(None, MessageId([7; 16])).await.unwrap_err();
        assert_eq!(missing.kind(), ErrorKind::NotFound);
        self.check_seek_by_time().await;
    }

    async fn check_seek_by_time(&self) {
        let mut queues = Vec::new();
        for topic in TOPICS {
            queues.extend(queue_bounds(&self.client, topic).await.into_keys());
        }
        let mut consumer = assign_all(&self.client, &TOPICS, Filter::all()).await;
        for record in self.records.iter().step_by(997) {
            let time = record.stored_at();
            for queue in &queues {
                consumer.seek(queue, SeekTo::Time(time)).await.unwrap();
            }
            let positions: BTreeMap<Queue, u64> = consumer.positions().into_iter().collect();
            for queue in &queues {
                let of_queue = self.records.iter().filter(|r| r.queue() == queue);
                let first = of_queue.clone().filter(|r| r.stored_at() >= time);
                let end = of_queue.map(|r| r.offset() + 1).max().unwrap_or(0);
                let expected = first.map(Record::offset).min().unwrap_or(end);
                assert_eq!(positions[queue], expected, "{queue} {time:?}");
            }
        }
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    }
}

fn index_files(directory: &Path) -> Vec<PathBuf> {
    let files = files_below(directory).into_iter();
    files.filter(|path| path.extension() == Some("index".as_ref())).collect()
}

#[test]
fn messages_are_found_by_key_id_and_time_also_after_a_kill() {
    let builder = Cluster::single().broker("broker-b").broker_flags(&["--tail-cache-bytes=1 MiB"]);
    let cluster = builder.topic("orders", 4).topic("other", 4).start();
    let mut fixture = cluster.block_on(LookupFixture::fill(cluster.client().clone()));
    // Indexes are written in the background.
    eventually("most lies in sealed segments", || index_files(cluster.directory()).len() >= 8);
    let sealed = index_files(cluster.directory());
    cluster.block_on(fixture.check_lookups());
    // Index files are derived from the log, so a deleted one is rebuilt.
    cluster.brokers().for_each(TestServer::kill);
    std::fs::remove_file(&sealed[0]).unwrap();
    cluster.brokers().for_each(TestServer::start);
    fixture.client = cluster.block_on(cluster.new_client());
    cluster.block_on(fixture.check_lookups());
    assert!(index_files(cluster.directory()).contains(&sealed[0]), "it was made again");
    // Lookups work after a clean stop too.
    cluster.brokers().for_each(TestServer::stop);
    cluster.brokers().for_each(TestServer::start);
    fixture.client = cluster.block_on(cluster.new_client());
    cluster.block_on(fixture.check_lookups());
    cluster.shut_down();
}
