//! One run: its clock, checkers, recorders, and counters for the progress line.
//!
//! Senders and receivers of one process share it. Locks are held while one message is recorded, and
//! never across an `await`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use ringmq::Record;

use crate::check::{ArrivalKind, DeliveryChecker};
use crate::payload::RunClock;
use crate::record::{RequestSample, SampleRecorder};

/// State of a run.
#[derive(Debug)]
pub struct LoadRun {
    /// Distinguishes messages of this run from others in the same topic.
    pub id: u64,
    /// The clock of due times and latencies.
    pub clock: RunClock,
    /// When the clock was started, ms since 1970.
    pub started_at_ms: u64,
    warm_up_end_ns: AtomicU64,
    /// One for each subscription of each topic, in the order of the topics.
    checkers: Vec<Mutex<DeliveryChecker>>,
    checkers_per_topic: usize,
    send_recorder: Mutex<SampleRecorder>,
    receive_recorder: Mutex<SampleRecorder>,
    first_failure: Mutex<Option<ringmq::Error>>,
    counters: RunCounters,
}

#[derive(Debug, Default)]
struct RunCounters {
    sent: AtomicU64,
    acknowledged: AtomicU64,
    failed: AtomicU64,
    received: AtomicU64,
    last_arrival_ns: AtomicU64,
}

/// The progress of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunProgress {
    /// Messages given to the client.
    pub sent: u64,
    /// Messages that were acknowledged.
    pub acknowledged: u64,
    /// Messages that failed.
    pub failed: u64,
    /// Messages of this run that were received. Duplicates count once.
    pub received: u64,
    /// When the last message arrived.
    pub last_arrival_ns: u64,
}

impl LoadRun {
    /// Starts the clock; samples count from `warm_up_ns` on.
    pub fn start(warm_up_ns: u64, checker: impl FnOnce(u64) -> DeliveryChecker) -> LoadRun {
        let mut checker = Some(checker);
        let only = |id| checker.take().expect("one checker is asked for")(id);
        LoadRun::start_with_topics(warm_up_ns, 1, 1, only)
    }

    /// Starts a run over several topics. Each of `subscriptions` (at least one) reads its whole
    /// topic.
    pub fn start_with_topics(
        warm_up_ns: u64,
        topics: usize,
        subscriptions: usize,
        mut checker: impl FnMut(u64) -> DeliveryChecker,
    ) -> LoadRun {
        let started_at_ms = crate::environment::since_epoch_ms();
        // The id combines time and PID, so that two processes that start at once get different ids.
        let id = (started_at_ms << 20) ^ u64::from(std::process::id());
        LoadRun {
            id,
            clock: RunClock::start(),
            started_at_ms,
            warm_up_end_ns: AtomicU64::new(warm_up_ns),
            checkers: (0..topics * subscriptions).map(|_| Mutex::new(checker(id))).collect(),
            checkers_per_topic: subscriptions,
            send_recorder: Mutex::new(SampleRecorder::new(warm_up_ns)),
            receive_recorder: Mutex::new(SampleRecorder::new(warm_up_ns)),
            first_failure: Mutex::new(None),
            counters: RunCounters::default(),
        }
    }

    /// Locks the first checker, the only one of a run with one topic.
    pub fn checker(&self) -> MutexGuard<'_, DeliveryChecker> {
        self.checker_of(0, 0)
    }

    /// Locks the checker of a subscription of a topic.
    pub fn checker_of(&self, topic: usize, subscription: usize) -> MutexGuard<'_, DeliveryChecker> {
        lock(&self.checkers[topic * self.checkers_per_topic + subscription])
    }

    /// All checkers in the order of their topics, and the number for each topic.
    pub fn checkers(&self) -> (impl Iterator<Item = MutexGuard<'_, DeliveryChecker>>, usize) {
        (self.checkers.iter().map(lock), self.checkers_per_topic)
    }

    /// Acknowledged messages that a subscription has not received yet.
    pub fn acked_but_not_received(&self) -> u64 {
        self.checkers().0.map(|checker| checker.acked_but_not_received()).sum()
    }

    /// When the warm-up ends.
    pub fn warm_up_end_ns(&self) -> u64 {
        self.warm_up_end_ns.load(Ordering::Relaxed)
    }

    /// Starts the warm-up now: everything is ready to send.
    pub fn start_warm_up(&self, warm_up: std::time::Duration) {
        let length = u64::try_from(warm_up.as_nanos()).unwrap_or(u64::MAX);
        let until_ns = self.clock.now_ns().saturating_add(length);
        self.warm_up_end_ns.store(until_ns, Ordering::Relaxed);
        self.send_recorder().set_warm_up_end(until_ns);
        self.receive_recorder().set_warm_up_end(until_ns);
    }

    /// Latencies of sends.
    pub fn send_recorder(&self) -> MutexGuard<'_, SampleRecorder> {
        lock(&self.send_recorder)
    }

    /// Latencies from due to received.
    pub fn receive_recorder(&self) -> MutexGuard<'_, SampleRecorder> {
        lock(&self.receive_recorder)
    }

    /// A snapshot of the counters.
    pub fn progress(&self) -> RunProgress {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        RunProgress {
            sent: load(&self.counters.sent),
            acknowledged: load(&self.counters.acknowledged),
            failed: load(&self.counters.failed),
            received: load(&self.counters.received),
            last_arrival_ns: load(&self.counters.last_arrival_ns),
        }
    }

    /// The first send that failed.
    pub fn first_failure(&self) -> Option<ringmq::Error> {
        lock(&self.first_failure).clone()
    }

    /// Counts messages that were given to the client.
    pub fn record_sent(&self, messages: u64) {
        self.counters.sent.fetch_add(messages, Ordering::Relaxed);
    }

    /// Records an acknowledged request: messages of a stream of a topic, from sequence `first` on.
    pub fn record_acknowledged(
        &self,
        topic: usize,
        stream: u32,
        first: u64,
        sample: RequestSample,
    ) {
        for subscription in 0..self.checkers_per_topic {
            let mut checker = self.checker_of(topic, subscription);
            for sequence in first..first + sample.messages {
                checker.acknowledge(stream, sequence);
            }
        }
        self.counters.acknowledged.fetch_add(sample.messages, Ordering::Relaxed);
        self.send_recorder().record(sample);
    }

    /// Records a request that failed.
    pub fn record_failed(&self, messages: u64, error: ringmq::Error) {
        self.counters.failed.fetch_add(messages, Ordering::Relaxed);
        self.send_recorder().record_failed(self.clock.now_ns(), messages);
        lock(&self.first_failure).get_or_insert(error);
    }

    /// Checks and records a received message.
    pub fn record_received(&self, record: &Record) -> ArrivalKind {
        self.record_received_by(0, 0, record)
    }

    /// Checks and records a message that one subscription of a topic received.
    pub fn record_received_by(
        &self,
        topic: usize,
        subscription: usize,
        record: &Record,
    ) -> ArrivalKind {
        let done_ns = self.clock.now_ns();
        let body = record.body();
        let queue = record.queue();
        let arrival = self.checker_of(topic, subscription).receive(
            &queue.broker,
            queue.id,
            record.offset(),
            body,
        );
        if let ArrivalKind::First(stamp) = arrival {
            self.counters.received.fetch_add(1, Ordering::Relaxed);
            self.receive_recorder().record(RequestSample {
                due_ns: stamp.due_ns,
                sent_ns: stamp.due_ns,
                done_ns,
                messages: 1,
                bytes: body.len() as u64,
            });
        }
        self.counters.last_arrival_ns.store(done_ns, Ordering::Relaxed);
        arrival
    }
}

/// Ignores poisoning. The data is still valid, because every update is a few additions.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
