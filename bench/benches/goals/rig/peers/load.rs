//! The load of `bench/peers` for a client in Rust: RingMQ's, and Iggy's in `bench/peers/iggy`.

use super::protocol::{CALLERS, GeneratorRequest, GeneratorResponse, body};
use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Buf as _, Bytes};
use futures_util::future::{FutureExt as _, try_join, try_join_all};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use rustix::time::{self, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::net::unix::pipe;
use tokio::runtime::{Builder, Runtime};

/// Queues or partitions of a topic.
pub const QUEUES: u32 = 8;
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// A topic, as a broker's client sees it.
pub trait Topic: Clone + Send + Sync + 'static {
    type Consumer: Consumer;

    async fn create(&self) -> Result<()>;
    /// The number of messages that the broker stores in this topic.
    async fn stored(&self) -> Result<u64>;
    /// Returns when the whole batch is acknowledged.
    fn publish(&self, body: Bytes, batch: u64) -> impl Future<Output = Result<()>> + Send;
    /// Creates a consumer that starts at the first message.
    fn consumer(&self) -> impl Future<Output = Result<Self::Consumer>> + Send;
}

pub trait Consumer: Send {
    /// Calls `each` with the next message bodies, and returns their number: 0 after [`TIMEOUT`].
    fn poll(
        &mut self,
        each: &mut (impl FnMut(&[u8]) -> Result<()> + Send),
    ) -> impl Future<Output = Result<usize>> + Send;
    fn close(self) -> impl Future<Output = Result<()>> + Send;
}

/// A runtime with one worker thread, as in `ringmq-bench`. It also sends heartbeats while another
/// broker is measured.
pub fn runtime() -> Result<Runtime> {
    Ok(Builder::new_multi_thread().worker_threads(1).enable_all().build()?)
}

/// Executes a load request. The measured work is spawned, so that it runs on the thread of the
/// client's connections.
pub async fn execute(topic: impl Topic, request: GeneratorRequest) -> Result<GeneratorResponse> {
    let load = TopicLoad { topic, body: body().into() };
    match request {
        GeneratorRequest::Create => {
            load.topic.create().await.map(|()| GeneratorResponse::default())
        }
        GeneratorRequest::Delete
        | GeneratorRequest::Subscribe
        | GeneratorRequest::ReadUnflushed => {
            bail!("{request:?} is not for this broker")
        }
        GeneratorRequest::CountStored => {
            Ok(GeneratorResponse::new(load.topic.stored().await?, 0, Vec::new()))
        }
        GeneratorRequest::Send { callers, batch, millis, messages_max } => {
            load.send(callers, batch, Duration::from_millis(millis), messages_max).await
        }
        GeneratorRequest::Read(messages) => tokio::spawn(load.read(messages)).await?,
        GeneratorRequest::EndToEnd { rate, messages } => {
            tokio::spawn(load.end_to_end(rate, messages)).await?
        }
    }
}

#[derive(Clone)]
struct TopicLoad<T> {
    topic: T,
    body: Bytes,
}

impl<T: Topic> TopicLoad<T> {
    async fn send(
        &self,
        callers: u64,
        batch: u64,
        duration: Duration,
        messages_max: u64,
    ) -> Result<GeneratorResponse> {
        let claimed = Arc::new(AtomicU64::new(0));
        let begun = Instant::now();
        let tasks = (0..callers).map(|_| {
            let load = self.clone();
            let claimed = Arc::clone(&claimed);
            tokio::spawn(async move {
                let mut acknowledged = 0;
                let mut latencies = Vec::new();
                while begun.elapsed() < duration
                    && claimed.fetch_add(batch, Ordering::Relaxed) + batch <= messages_max
                {
                    let sent = Instant::now();
                    load.topic.publish(load.body.clone(), batch).await?;
                    latencies.extend((callers == 1).then(|| elapsed_ns(sent)));
                    acknowledged += batch;
                }
                anyhow::Ok((acknowledged, latencies))
            })
        });
        let ended = try_join_all(tasks).await?.into_iter();
        let (counts, latencies): (Vec<u64>, Vec<Vec<u64>>) = ended.collect::<Result<_, _>>()?;
        Ok(GeneratorResponse::new(counts.iter().sum(), elapsed_ns(begun), latencies.concat()))
    }

    async fn read(self, messages: u64) -> Result<GeneratorResponse> {
        let mut consumer = self.topic.consumer().await?;
        let mut first = None;
        let receiving = receive(&mut consumer, messages, |body| {
            first.get_or_insert_with(Instant::now);
            ensure!(self.body == body, "a body is corrupt");
            Ok(())
        });
        let received = receiving.await?;
        let elapsed = elapsed_ns(first.context("the backlog is empty")?);
        consumer.close().await?;
        Ok(GeneratorResponse::new(received, elapsed, Vec::new()))
    }

    async fn end_to_end(self, rate: u64, messages: u64) -> Result<GeneratorResponse> {
        let mut consumer = self.topic.consumer().await?;
        self.send(CALLERS, 1, TIMEOUT, CALLERS).await?;
        receive(&mut consumer, CALLERS, |_| Ok(())).await?;
        let timer = PacingTimer::new()?;
        let begun = Instant::now();
        let (timer, body) = (&timer, &self.body);
        let sending = stream::iter(0..messages)
            .then(|number| async move {
                let due_ns = number * 1_000_000_000 / rate;
                let stamped = Bytes::from([&due_ns.to_be_bytes(), &body[8..]].concat());
                timer.sleep_until(begun + Duration::from_nanos(due_ns)).await.map(|()| stamped)
            })
            .try_for_each_concurrent(CALLERS as usize, |body| self.topic.publish(body, 1))
            .boxed();
        let mut latencies = Vec::new();
        let receiving = receive(&mut consumer, messages, |mut body| {
            let latency = elapsed_ns(begun).checked_sub(body.try_get_u64()?);
            latencies.push(latency.context("a body is corrupt")?);
            Ok(())
        });
        let ((), received) = try_join(sending, receiving).await?;
        let response = GeneratorResponse::new(received, elapsed_ns(begun), latencies);
        consumer.close().await?;
        Ok(response)
    }
}

/// A timerfd in the client's own runtime, as in the generator for Go. Tokio's timers can be a
/// millisecond late, and a thread that sleeps adds its timer slack and a second wake-up.
struct PacingTimer(pipe::Receiver);

impl PacingTimer {
    fn new() -> Result<PacingTimer> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = time::timerfd_create(TimerfdClockId::Monotonic, flags)?;
        // Tokio only polls and reads the descriptor, so it need not be a pipe.
        Ok(PacingTimer(pipe::Receiver::from_owned_fd_unchecked(timer)?))
    }

    async fn sleep_until(&self, due: Instant) -> Result<()> {
        let left = due.saturating_duration_since(Instant::now());
        // Zero would disarm the timer.
        if !left.is_zero() {
            let once = Itimerspec { it_interval: Timespec::default(), it_value: left.try_into()? };
            time::timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once)?;
            loop {
                self.0.readable().await?;
                match self.0.try_read(&mut [0; 8]) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    result => return Ok(result.map(drop)?),
                }
            }
        }
        Ok(())
    }
}

/// Polls until at least this many messages have arrived. Returns how many.
async fn receive(
    consumer: &mut impl Consumer,
    messages: u64,
    mut each: impl FnMut(&[u8]) -> Result<()> + Send,
) -> Result<u64> {
    let mut received = 0;
    while received < messages {
        let count = consumer.poll(&mut each).await?;
        ensure!(count > 0, "received {received} of {messages} messages");
        received += count as u64;
    }
    Ok(received)
}

fn elapsed_ns(since: Instant) -> u64 {
    since.elapsed().as_nanos() as u64
}
