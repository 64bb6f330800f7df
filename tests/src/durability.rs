//! A journal of what was sent and acknowledged, and the comparison with what is there after a crash.
//!
//! Every message is numbered; it is acknowledged with its offset, or its outcome is unknown. After a restart
//! everything acknowledged must be at its offset with its bytes; what was unknown may be there; nothing
//! else may, offsets have no gap, and what was read once is there for ever.

use crate::wire::{
    QueueFetchResult, QueueTarget, WireClient, base_offset, encode_records, is_flush_timeout,
};
use ringmq_schema::error::Status;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::produce::Flush;
use ringmq_test_kit::{ServerProcess, WAIT_TIMEOUT, eventually};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const MAX_BATCHES_IN_FLIGHT: usize = 16;

/// What was acknowledged, rejected and read back in one queue.
#[derive(Debug, Default)]
struct QueueJournal {
    /// Numbers of the acknowledged messages, by offset.
    acked_number_by_offset: BTreeMap<u64, u64>,
    /// First offset whose content was not read yet.
    next_unverified_offset: u64,
    /// Message number at each offset that was read.
    read_number_by_offset: Vec<u64>,
    /// Numbers of the messages rejected with `DiskFull` or `Busy`. None of them may be stored.
    rejected: BTreeSet<u64>,
}

/// Load on every queue of a topic, and its journal.
#[derive(Debug)]
pub struct JournaledLoad {
    topic: u32,
    shards: u16,
    /// How many of three batches are ASYNC, from the next start on.
    pub async_batches_in_three: u64,
    next_message_number: Arc<AtomicU64>,
    acknowledged: Arc<AtomicU64>,
    /// Number of batches rejected because the disk was full.
    disk_full_rejections: Arc<AtomicU64>,
    journals: Vec<Arc<Mutex<QueueJournal>>>,
}

/// Why a producer ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProducerExit {
    /// The connection failed or was closed.
    Disconnected,
    /// The broker responded with this error, and a retry there would be useless.
    Rejected(Status, String),
}

/// The running producer threads, one per queue.
#[derive(Debug)]
pub struct ProducerThreads(Vec<std::thread::JoinHandle<ProducerExit>>);

impl ProducerThreads {
    /// Waits until all producers have exited, and returns the reason of each.
    pub fn join(self) -> Vec<ProducerExit> {
        let join = |producer: std::thread::JoinHandle<ProducerExit>| {
            producer.join().expect("a producer found a broken promise")
        };
        self.0.into_iter().map(join).collect()
    }

    /// Whether the producer of this queue has ended.
    pub fn has_ended(&self, queue: u32) -> bool {
        self.0[queue as usize].is_finished()
    }
}

impl JournaledLoad {
    /// Creates a topic with `queues` queues. With `has_async_batches`, a third of the batches is ASYNC.
    pub fn new(broker: &ServerProcess, queues: u32, has_async_batches: bool) -> JournaledLoad {
        let mut connection = WireClient::connect(broker.address(), 0).expect("the broker serves");
        let topic = connection.create_topic("orders", queues).expect("the topic is made");
        JournaledLoad {
            topic,
            shards: connection.shards,
            async_batches_in_three: has_async_batches.into(),
            next_message_number: Arc::default(),
            acknowledged: Arc::default(),
            disk_full_rejections: Arc::default(),
            journals: (0..queues).map(|_| Arc::default()).collect(),
        }
    }

    /// The topic id, number and shard of a queue.
    pub fn target(&self, queue: u32) -> QueueTarget {
        QueueTarget {
            topic: self.topic,
            queue,
            shard: shard_of_queue(self.topic, queue, self.shards),
        }
    }

    /// Messages acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Number of batches rejected so far because the disk was full.
    pub fn disk_full_rejections(&self) -> u64 {
        self.disk_full_rejections.load(Ordering::Relaxed)
    }

    /// The queues on this shard.
    pub fn queues_on(&self, shard: u16) -> Vec<u32> {
        let queues = 0..self.journals.len() as u32;
        queues.filter(|queue| self.target(*queue).shard == shard).collect()
    }

    /// Waits until `more` further messages are acknowledged in each of these queues.
    pub fn wait_for_acks_in_queues(&self, queues: &[u32], more: u64) {
        let ends = |load: &JournaledLoad| -> Vec<u64> {
            let all = load.acknowledged_ends();
            queues.iter().map(|queue| all[*queue as usize]).collect()
        };
        let before = ends(self);
        eventually("the queues take more", || {
            ends(self).iter().zip(&before).all(|(end, before)| *end >= before + more)
        });
    }

    /// Starts a producer for each queue. They run until the broker is gone.
    pub fn start(&self, address: SocketAddr) -> ProducerThreads {
        let start = |(queue, journal): (usize, &Arc<Mutex<QueueJournal>>)| {
            let target = self.target(queue as u32);
            let numbers = Arc::clone(&self.next_message_number);
            let acknowledged = Arc::clone(&self.acknowledged);
            let journal = Arc::clone(journal);
            let async_thirds = self.async_batches_in_three;
            let refusals = Arc::clone(&self.disk_full_rejections);
            std::thread::spawn(move || {
                run_producer(
                    address,
                    target,
                    async_thirds,
                    &numbers,
                    &journal,
                    [&acknowledged, &refusals],
                )
            })
        };
        ProducerThreads(self.journals.iter().enumerate().map(start).collect())
    }

    /// Waits until `more` further messages are acknowledged.
    pub fn wait_for_acks(&self, more: u64) {
        let goal = self.acknowledged() + more;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while self.acknowledged() < goal {
            assert!(Instant::now() < deadline, "the broker takes nothing");
            std::thread::park_timeout(Duration::from_micros(200));
        }
    }

    /// Body of one more message, which may be read later or not.
    pub fn next_body(&self) -> Vec<u8> {
        body(self.next_message_number.fetch_add(1, Ordering::Relaxed))
    }

    /// For each queue, the offset after the last acknowledged message: the end of what must
    /// survive.
    pub fn acknowledged_ends(&self) -> Vec<u64> {
        let end = |journal: &Arc<Mutex<QueueJournal>>| {
            let journal = journal.lock().expect("not poisoned");
            journal.acked_number_by_offset.last_key_value().map_or(0, |(offset, _)| offset + 1)
        };
        self.journals.iter().map(end).collect()
    }

    /// Waits until consumers can read up to these offsets.
    pub fn wait_until_durable(&self, address: SocketAddr, ends: &[u64]) {
        for (queue, end) in (0..).zip(ends) {
            let target = self.target(queue);
            let mut connection =
                WireClient::connect(address, target.shard).expect("the broker serves");
            eventually("the queue is flushed", || {
                connection.fetch(target, 0, 0).expect("the queue can be read").high_watermark
                    >= *end
            });
        }
    }

    /// Treats the messages acknowledged at or after these offsets as of unknown outcome.
    pub fn forget_acks_from_offsets(&self, ends: &[u64]) {
        for (journal, end) in self.journals.iter().zip(ends) {
            journal.lock().expect("not poisoned").acked_number_by_offset.split_off(end);
        }
    }

    /// Plants a bug: one more message counts as acknowledged in this queue, and was never sent.
    pub fn plant_loss(&self, queue: u32) {
        let mut journal = self.journals[queue as usize].lock().expect("not poisoned");
        let offset = journal.read_number_by_offset.len() as u64;
        journal.acked_number_by_offset.insert(offset, u64::MAX);
    }

    /// Reads what is new in every queue and compares it with the journal.
    pub fn verify(&self, address: SocketAddr) {
        for (queue, journal) in self.journals.iter().enumerate() {
            let mut journal = journal.lock().expect("not poisoned");
            verify_queue(address, self.target(queue as u32), &mut journal);
        }
    }

    /// Rereads every queue from the start, and checks that all messages read earlier are still
    /// there.
    pub fn verify_all(&self, address: SocketAddr) {
        for (queue, journal) in self.journals.iter().enumerate() {
            let mut journal = journal.lock().expect("not poisoned");
            let seen = std::mem::take(&mut journal.read_number_by_offset);
            journal.next_unverified_offset = 0;
            verify_queue(address, self.target(queue as u32), &mut journal);
            assert_eq!(journal.read_number_by_offset[..seen.len()], seen[..], "queue {queue}");
        }
    }

    /// Reads a queue from the start and verifies the bodies. Skips and reports the offsets that are
    /// corrupt or fail with `fault`.
    pub fn read_skipping_errors(
        &self,
        address: SocketAddr,
        queue: u32,
        fault: Status,
    ) -> QueueScan {
        let journal = self.journals[queue as usize].lock().expect("not poisoned");
        let QueueTarget { topic, shard, .. } = self.target(queue);
        let mut connection = WireClient::connect(address, shard).expect("the broker serves");
        connection.broker_verifies_fetches = true;
        let mut scan = QueueScan::default();
        let mut at = 0;
        loop {
            let mut all =
                connection.fetch_queues(topic, shard, &[(queue, at)], 0).expect("it answers");
            let fetched = all.remove(&queue).unwrap_or_else(|| QueueFetchResult::empty(at));
            for ((offset, bytes), log_range) in fetched.bodies.into_iter().zip(fetched.log_ranges) {
                let number = u64::from_le_bytes(bytes[..8].try_into().expect("eight bytes"));
                assert_eq!(bytes, body(number), "queue {queue}, offset {offset}: foreign bytes");
                let expected = journal.acked_number_by_offset.get(&offset);
                assert!(expected.is_none_or(|expected| *expected == number), "offset {offset}");
                scan.log_ranges.insert(offset, log_range);
                at = offset + 1;
            }
            at = fetched.corrupt_offsets.last().map_or(at, |corrupt| at.max(corrupt + 1));
            scan.unreadable_offsets.extend(fetched.corrupt_offsets);
            if fetched.status == fault {
                // A corrupt range is skipped at once, unreadable messages one by one.
                let next = fetched.next_offset.max(at + 1);
                scan.unreadable_offsets.extend(at..next);
                at = next;
            } else {
                assert_eq!(fetched.status, Status::Ok, "queue {queue}, offset {at}");
                if at >= fetched.high_watermark {
                    break;
                }
            }
        }
        scan
    }
}

/// The result of [`JournaledLoad::read_skipping_errors`] for one queue.
#[derive(Debug, Clone, Default)]
pub struct QueueScan {
    /// Offsets that cannot be read.
    pub unreadable_offsets: BTreeSet<u64>,
    /// The range of each readable message in the shard's log, by offset.
    pub log_ranges: BTreeMap<u64, Range<u64>>,
}

fn body(number: u64) -> Vec<u8> {
    let length = 8 + (number.wrapping_mul(0x9e37_79b9) % 3000) as usize;
    let mut body = number.to_le_bytes().to_vec();
    body.resize(length, number as u8);
    body
}

/// Sends until the broker crashes; journals what it acknowledged.
fn run_producer(
    address: SocketAddr,
    QueueTarget { topic, queue, shard }: QueueTarget,
    async_thirds: u64,
    numbers: &AtomicU64,
    journal: &Mutex<QueueJournal>,
    [acknowledged, rejections]: [&AtomicU64; 2],
) -> ProducerExit {
    let Ok(mut connection) = WireClient::connect(address, shard) else {
        return ProducerExit::Disconnected;
    };
    let mut in_flight: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    loop {
        while in_flight.len() < MAX_BATCHES_IN_FLIGHT {
            let count = 1 + numbers.load(Ordering::Relaxed) % 7;
            let first = numbers.fetch_add(count, Ordering::Relaxed);
            let batch: Vec<u64> = (first..first + count).collect();
            let bodies: Vec<Vec<u8>> = batch.iter().map(|n| body(*n)).collect();
            let records = encode_records(topic, queue, &bodies);
            let to = QueueTarget { topic, queue, shard };
            // SYNC and ASYNC mixed: both survive kill -9.
            let flush = if first % 3 < async_thirds { Flush::Async } else { Flush::Sync };
            let Ok(id) = connection.produce(to, &records, count as u32, flush) else {
                return ProducerExit::Disconnected;
            };
            in_flight.insert(id, batch);
        }
        let Ok(response) = connection.receive() else { return ProducerExit::Disconnected };
        // A failed disk rejects writes, and a stopping broker all requests. Both end the producer,
        // and so does a deleted topic.
        let fatal = [Status::ShardFailed, Status::NotReady, Status::UnknownTopic];
        if fatal.contains(&response.status) {
            return ProducerExit::Rejected(response.status, response.error_message());
        }
        let batch = in_flight.remove(&response.correlation).expect("it was asked for");
        // Busy: a slow disk has not written the indexes of full segments yet.
        if matches!(response.status, Status::DiskFull | Status::Busy) {
            let is_full = response.status == Status::DiskFull;
            rejections.fetch_add(u64::from(is_full), Ordering::Relaxed);
            journal.lock().expect("not poisoned").rejected.extend(batch);
            std::thread::park_timeout(Duration::from_millis(5));
            continue;
        }
        assert_eq!(response.status, Status::Ok, "{}", response.error_message());
        if is_flush_timeout(&response).expect("an answer to produce") {
            // Accepted while a segment could not be created: the outcome is unknown.
            continue;
        }
        let base = base_offset(&response).expect("an answer to produce");
        acknowledged.fetch_add(batch.len() as u64, Ordering::Relaxed);
        let mut journal = journal.lock().expect("not poisoned");
        for (n, number) in batch.into_iter().enumerate() {
            journal.acked_number_by_offset.insert(base + n as u64, number);
        }
    }
}

/// Reads what is new in a queue and compares it with the journal.
fn verify_queue(
    address: SocketAddr,
    QueueTarget { topic, queue, shard }: QueueTarget,
    journal: &mut QueueJournal,
) {
    let mut connection = WireClient::connect(address, shard).expect("the broker serves");
    loop {
        let fetched = connection
            .fetch(QueueTarget { topic, queue, shard }, journal.next_unverified_offset, 0)
            .expect("the queue can be read");
        let next = fetched.next_offset;
        let high = fetched.high_watermark;
        for (offset, bytes) in fetched.bodies {
            assert_eq!(
                offset,
                journal.read_number_by_offset.len() as u64,
                "queue {queue}: offsets have a gap"
            );
            let number = u64::from_le_bytes(bytes[..8].try_into().expect("eight bytes"));
            assert_eq!(bytes, body(number), "queue {queue}, offset {offset}: foreign bytes");
            if let Some(expected) = journal.acked_number_by_offset.get(&offset) {
                assert_eq!(number, *expected, "queue {queue}, offset {offset}: another message");
            }
            let is_refused = journal.rejected.contains(&number);
            assert!(!is_refused, "queue {queue}, offset {offset}: it was refused, and is there");
            journal.read_number_by_offset.push(number);
        }
        journal.next_unverified_offset = next;
        if next >= high {
            break;
        }
    }
    let last = journal.acked_number_by_offset.last_key_value().map_or(0, |(offset, _)| offset + 1);
    assert!(
        journal.next_unverified_offset >= last,
        "queue {queue}: {} acknowledged messages are lost",
        last - journal.next_unverified_offset
    );
}

/// Waits until the first shard of this data directory has its staging ring.
pub fn wait_for_staging_ring(directory: &Path) {
    let ring = directory.join("shard-0000/staging.ring");
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !ring.exists() {
        assert!(Instant::now() < deadline, "there is no staging ring");
        std::thread::park_timeout(Duration::from_micros(200));
    }
}
