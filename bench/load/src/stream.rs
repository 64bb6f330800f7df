//! The streams of a run, which send its messages.
//!
//! A [`SendStream`] numbers its messages. It keeps a number of requests in flight (closed loop) or
//! follows a schedule (open loop). It enqueues from one task or thread only, so its messages are
//! stored in order within a queue (promise: fifo), which the checker verifies.
//!
//! In an open loop each stream has a thread, because tokio's timers are only exact to a
//! millisecond, and a sleeping thread wakes within some ten microseconds. The thread sends
//! requests, and a task of the runtime awaits them.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use ringmq::{Message, Producer};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::payload::BodyGenerator;
use crate::record::RequestSample;
use crate::run::LoadRun;
use crate::schedule::{LATE_AFTER_NS, ScheduleAdherence, SendSchedule};
use crate::session::{OPEN_LOOP_WINDOW_BYTES, OPEN_LOOP_WINDOW_MESSAGES, RECORD_EXTRA_BYTES};

/// A stream gives up after this many failed requests: the cause is not transient.
const FAILURES_MAX: u64 = 100;

/// An open loop that is late ends this long after its last request was due. Requests that it did
/// not start count as late.
const OVERRUN_NS: u64 = 1_000_000_000;

/// A request in flight. It is ready after its result was recorded.
type InFlightRequest = Pin<Box<dyn Future<Output = SendOutcome> + Send>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SendOutcome {
    Acknowledged,
    Failed,
}

/// When a closed loop starts no more requests.
#[derive(Debug, Clone)]
pub struct StopCondition {
    /// Stop at this time on the run's clock.
    pub deadline_ns: u64,
    /// Stop after this many messages of the stream, including earlier time slices.
    pub max_messages: u64,
    /// Stop when this flag is set.
    pub stop: Arc<AtomicBool>,
}

/// The number of different keys, as in the OpenMessaging benchmark.
const KEY_COUNT: u64 = 10_000;

/// How messages get a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum KeyDistribution {
    /// Messages have no key.
    #[default]
    None,
    /// One key after the other.
    RoundRobin,
    /// A pseudo-random key.
    Random,
}

impl KeyDistribution {
    fn key_for(self, sequence: u64) -> Option<String> {
        let number = match self {
            KeyDistribution::None => return None,
            KeyDistribution::RoundRobin => sequence % KEY_COUNT,
            // splitmix64: spread well, and the same in every run.
            KeyDistribution::Random => {
                let mixed = sequence.wrapping_mul(0x9e37_79b9_7f4a_7c15);
                let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
                (mixed ^ (mixed >> 27)) % KEY_COUNT
            }
        };
        Some(format!("key-{number:04}"))
    }
}

/// The producer and topic of a stream.
#[derive(Clone)]
pub struct StreamTarget {
    /// The producer.
    pub producer: Producer,
    /// The topic.
    pub topic: Arc<str>,
    /// The topic's number in the run.
    pub topic_number: usize,
}

/// Sends a numbered sequence of messages.
pub struct SendStream {
    run: Arc<LoadRun>,
    target: StreamTarget,
    stream_number: u32,
    messages_per_request: u64,
    body_generator: BodyGenerator,
    keys: KeyDistribution,
    failures: u64,
}

impl SendStream {
    /// A stream that sends requests of `batch` messages. `body_generator` must have the same stream
    /// number.
    pub fn new(
        run: &Arc<LoadRun>,
        target: StreamTarget,
        number: u32,
        body_generator: BodyGenerator,
        keys: KeyDistribution,
        batch: usize,
    ) -> SendStream {
        let batch = batch.max(1) as u64;
        SendStream {
            run: Arc::clone(run),
            target,
            stream_number: number,
            messages_per_request: batch,
            body_generator,
            keys,
            failures: 0,
        }
    }

    /// Number of messages generated so far.
    pub fn generated_count(&self) -> u64 {
        self.body_generator.generated_count()
    }

    /// Whether the stream has stopped because too many requests failed.
    pub fn has_given_up(&self) -> bool {
        self.failures >= FAILURES_MAX
    }

    /// Keeps `in_flight` requests in flight until `until`, then waits for the last of them.
    pub async fn run_closed_loop(&mut self, in_flight: usize, until: StopCondition) {
        let mut waiting = FuturesUnordered::new();
        loop {
            // Record responses before building the next request, which takes time: otherwise that
            // would count as latency of earlier requests.
            while let Some(Some(outcome)) = waiting.next().now_or_never() {
                self.failures += u64::from(outcome == SendOutcome::Failed);
            }
            if waiting.len() < in_flight && self.should_continue(&until) {
                let now_ns = self.run.clock.now_ns();
                let messages = self
                    .messages_per_request
                    .min(until.max_messages - self.body_generator.generated_count());
                if let Some(request) = self.start_request(now_ns, messages).await {
                    waiting.push(request);
                }
                if self.messages_per_request > 1 {
                    // The client's tasks may run on this thread, and making a batch takes long.
                    tokio::task::yield_now().await;
                }
                continue;
            }
            match waiting.next().await {
                Some(outcome) => self.failures += u64::from(outcome == SendOutcome::Failed),
                None => return,
            }
        }
    }

    fn should_continue(&self, until: &StopCondition) -> bool {
        self.body_generator.generated_count() < until.max_messages
            && self.failures < FAILURES_MAX
            && self.run.clock.now_ns() < until.deadline_ns
            && !until.stop.load(Ordering::Relaxed)
    }

    /// Starts requests when they are due, unless `stop` is true, and waits for the last of them.
    /// Returns the stream for the next slice.
    pub async fn run_open_loop(
        mut self,
        schedule: SendSchedule,
        requests: u64,
        stop: Arc<AtomicBool>,
    ) -> anyhow::Result<(SendStream, ScheduleAdherence)> {
        let (started, mut to_await) = mpsc::unbounded_channel();
        let runtime = Handle::current();
        let name = format!("schedule-{}", self.stream_number);
        let thread = std::thread::Builder::new()
            .name(name)
            .spawn(move || {
                wake_precisely();
                let adherence = self.follow_schedule(&runtime, schedule, requests, &stop, &started);
                (self, adherence)
            })
            .context("starting the thread that keeps the schedule")?;
        let mut waiting = FuturesUnordered::new();
        let mut open = true;
        let mut failures = 0;
        while open || !waiting.is_empty() {
            tokio::select! {
                // Record results before taking new requests.
                biased;
                Some(outcome) = waiting.next() => failures += u64::from(outcome == SendOutcome::Failed),
                request = to_await.recv(), if open => match request {
                    Some(request) => waiting.push(request),
                    None => open = false,
                },
            }
            if failures >= FAILURES_MAX {
                // The thread ends when it cannot hand over the next request.
                to_await.close();
            }
        }
        // A short wait: the thread ends now, or at its next request.
        let ended = tokio::task::spawn_blocking(move || thread.join()).await;
        let (mut stream, adherence) = ended
            .context("waiting for the thread that keeps the schedule")?
            .map_err(|_| anyhow!("the thread that keeps the schedule panicked"))?;
        stream.failures += failures;
        Ok((stream, adherence))
    }

    fn follow_schedule(
        &mut self,
        runtime: &Handle,
        schedule: SendSchedule,
        requests: u64,
        stop: &AtomicBool,
        started: &mpsc::UnboundedSender<InFlightRequest>,
    ) -> ScheduleAdherence {
        let mut adherence = ScheduleAdherence::default();
        // How long requests have waited for space in the window since one was on time.
        let mut held_ns = 0;
        let give_up_ns = schedule.due_ns(requests).saturating_add(OVERRUN_NS);
        for index in 0..requests {
            let due_ns = schedule.due_ns(index);
            let mut now_ns = self.run.clock.now_ns();
            while now_ns < due_ns {
                std::thread::sleep(Duration::from_nanos(due_ns - now_ns));
                now_ns = self.run.clock.now_ns();
            }
            if stop.load(Ordering::Relaxed) {
                break;
            }
            if now_ns > give_up_ns {
                adherence.record_missed(requests - index, due_ns, now_ns, held_ns);
                break;
            }
            if now_ns <= due_ns + LATE_AFTER_NS {
                held_ns = 0;
            }
            adherence.record(due_ns, now_ns, held_ns);
            let messages = self.messages_per_request;
            // Backpressure makes `enqueue` wait before the window is full.
            let mut has_waited = false;
            let request = {
                let mut starting = std::pin::pin!(self.start_request(due_ns, messages));
                runtime.block_on(poll_fn(|context| {
                    let polled = starting.as_mut().poll(context);
                    has_waited |= polled.is_pending();
                    polled
                }))
            };
            if has_waited || self.window_is_full() {
                held_ns += self.run.clock.now_ns() - now_ns;
            }
            if request.is_some_and(|request| started.send(request).is_err()) {
                break;
            }
        }
        adherence
    }

    /// Whether the client takes no more messages until some are acknowledged. Then the last request
    /// waited, and the next one would.
    fn window_is_full(&self) -> bool {
        let (messages, bytes) = self.target.producer.in_flight();
        // The client also counts the bytes of a record besides its body.
        let next_bytes = self.messages_per_request as usize
            * (self.body_generator.body_bytes() + RECORD_EXTRA_BYTES);
        messages + self.messages_per_request as usize > OPEN_LOOP_WINDOW_MESSAGES
            || bytes + next_bytes > OPEN_LOOP_WINDOW_BYTES
    }

    /// Hands a request to the client. `None` if the client rejected it.
    async fn start_request(&mut self, due_ns: u64, messages: u64) -> Option<InFlightRequest> {
        let sent_ns = self.run.clock.now_ns();
        let first = self.body_generator.generated_count();
        let message = |(sequence, body): (u64, Bytes)| {
            let message = Message::new(Arc::clone(&self.target.topic), body);
            match self.keys.key_for(sequence) {
                Some(key) => message.key(key),
                None => message,
            }
        };
        let bodies = self.body_generator.next_batch(due_ns, messages);
        let bytes = bodies.iter().map(|(_, body)| body.len() as u64).sum();
        let mut batch: Vec<Message> = bodies.into_iter().map(message).collect();
        let mut request: Pin<Box<dyn Future<Output = ringmq::Result<()>> + Send>> =
            match batch.pop_if(|_| messages == 1) {
                Some(single) => match self.target.producer.enqueue(single).await {
                    Ok(delivery) => Box::pin(async move { delivery.await.map(drop) }),
                    Err(error) => {
                        self.run.record_failed(1, error);
                        self.failures += 1;
                        return None;
                    }
                },
                None => {
                    let producer = self.target.producer.clone();
                    Box::pin(async move { producer.send_batch(batch).await.map(drop) })
                }
            };
        self.run.record_sent(messages);
        // A batch is only sent when it is polled. Poll it now, or the next one might overtake it.
        let early = poll_fn(|context| Poll::Ready(request.as_mut().poll(context))).await;
        let run = Arc::clone(&self.run);
        let stream = self.stream_number;
        let topic = self.target.topic_number;
        Some(Box::pin(async move {
            let result = match early {
                Poll::Ready(result) => result,
                Poll::Pending => request.await,
            };
            let done_ns = run.clock.now_ns();
            match result {
                Ok(()) => {
                    let sample = RequestSample { due_ns, sent_ns, done_ns, messages, bytes };
                    run.record_acknowledged(topic, stream, first, sample);
                    SendOutcome::Acknowledged
                }
                Err(error) => {
                    run.record_failed(messages, error);
                    SendOutcome::Failed
                }
            }
        }))
    }
}

/// Linux prolongs the sleeps of a thread by up to 50 µs to save power. This turns that off for this
/// thread.
#[cfg(target_os = "linux")]
fn wake_precisely() {
    // If it fails, the schedule is 50 µs less exact, and the report shows that.
    let _ = rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1));
}

#[cfg(not(target_os = "linux"))]
fn wake_precisely() {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_many_and_spread() {
        assert_eq!(KeyDistribution::None.key_for(5), None);
        assert_eq!(KeyDistribution::RoundRobin.key_for(10_003).as_deref(), Some("key-0003"));
        let seen: std::collections::HashSet<_> =
            (0..50_000).map(|n| KeyDistribution::Random.key_for(n)).collect();
        assert!(seen.len() > 9_000, "{} of 10000 keys in 50000 messages", seen.len());
    }
}
