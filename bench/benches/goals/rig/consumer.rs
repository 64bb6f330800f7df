//! A consumer of the client crate that records each message in a benchmark run: push, or pop with
//! acknowledgements.

use anyhow::{Context as _, ensure};
use ringmq::{Client, ConsumeFrom, Filter, PullConsumer, PushConsumer, Received, SimpleConsumer};
use ringmq_load::receive::{PushSettings, start_push_consumer, wait_for_acked_messages};
use ringmq_load::run::LoadRun;
use ringmq_load::session::BenchSession;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::{JoinHandle, JoinSet};

const RECEIVE_BATCH: usize = 32;
const POLL_TIMEOUT: Duration = Duration::from_millis(200);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the benchmark consumes by push or by pop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsumeMode {
    Push,
    /// Pop, with this many concurrent receive loops.
    Pop {
        receive_loops: usize,
    },
}

/// A running push or pop consumer.
pub enum BenchConsumer {
    Push(PushConsumer),
    Pop { stop: Arc<AtomicBool>, receive_loops: JoinHandle<anyhow::Result<()>> },
}

impl BenchConsumer {
    /// Starts a consumer in a group of its own, at the first message.
    pub async fn start(
        mode: ConsumeMode,
        session: &BenchSession,
        run: &Arc<LoadRun>,
    ) -> anyhow::Result<BenchConsumer> {
        let group = format!("bench-{:x}", run.id);
        let topic = session.topic().to_owned();
        let from = ConsumeFrom::First;
        let loops = match mode {
            ConsumeMode::Push => {
                let (concurrency, max_buffered_per_queue) = (64, 10_000);
                let settings =
                    PushSettings { group, topic, from, concurrency, max_buffered_per_queue };
                let consumer = start_push_consumer(session.client(0), run, &settings, 0).await?;
                return Ok(BenchConsumer::Push(consumer));
            }
            ConsumeMode::Pop { receive_loops: loops } => loops,
        };
        let builder = session.client(0).simple_consumer(group).subscribe(topic, Filter::all());
        let consumer = builder.from(from).build().await.context("starting the simple consumer")?;
        let stop = Arc::new(AtomicBool::new(false));
        let run = Arc::clone(run);
        let stopped = Arc::clone(&stop);
        let loops = tokio::spawn(async move {
            let mut receiving = JoinSet::new();
            for _ in 0..loops {
                receiving.spawn(pop_loop(consumer.clone(), Arc::clone(&run), Arc::clone(&stopped)));
            }
            while let Some(ended) = receiving.join_next().await {
                ended.context("a receiving loop panicked")??;
            }
            Ok(consumer.close(CLOSE_TIMEOUT).await?)
        });
        Ok(BenchConsumer::Pop { stop, receive_loops: loops })
    }

    /// Closes the consumer. A pop consumer acknowledges first what it has received.
    pub async fn close(self) -> anyhow::Result<()> {
        match self {
            BenchConsumer::Push(consumer) => Ok(consumer.close(CLOSE_TIMEOUT).await?),
            BenchConsumer::Pop { stop, receive_loops: loops } => {
                stop.store(true, Ordering::Relaxed);
                loops.await.context("the simple consumer panicked")?
            }
        }
    }
}

async fn pop_loop(
    consumer: SimpleConsumer,
    run: Arc<LoadRun>,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    while !stop.load(Ordering::Relaxed) {
        let messages = consumer.receive(RECEIVE_BATCH, POLL_TIMEOUT).await?;
        messages.iter().map(Received::record).for_each(|record| {
            run.record_received(record);
        });
        for acknowledged in consumer.ack_batch(messages).await {
            acknowledged?;
        }
    }
    Ok(())
}

/// Leaves a consumer group in an empty topic. The broker then keeps the backlog in memory.
pub async fn create_idle_group_at_start(
    client: &Client,
    group: &str,
    topic: &str,
) -> anyhow::Result<()> {
    let builder = client.pull_consumer(group).subscribe(topic, Filter::all());
    // With `First`, the broker records nothing until the group commits.
    let mut consumer = builder.from(ConsumeFrom::Last).build().await?;
    consumer.poll(POLL_TIMEOUT).await?;
    Ok(consumer.close(CLOSE_TIMEOUT).await?)
}

/// Waits until every acknowledged message of the run has been received.
pub async fn wait_until_all_received(run: &LoadRun) -> anyhow::Result<()> {
    wait_for_acked_messages(run).await;
    let lost = run.acked_but_not_received();
    ensure!(lost == 0, "{lost} messages did not come");
    Ok(())
}

/// Polls until `count` messages have come, and returns their number, which may be higher.
pub async fn poll_at_least(consumer: &mut PullConsumer, count: u64) -> anyhow::Result<u64> {
    let mut received = 0;
    while received < count {
        let polled = consumer.poll(Duration::from_secs(10)).await?;
        ensure!(!polled.is_empty(), "{received} of {count} messages came, then none");
        received += polled.len() as u64;
    }
    Ok(received)
}
