//! Throughput of the send modes of the client crate: single messages against explicit batches,
//! idempotent producers against others, and transactions against single sends.

use crate::rig::bench_env::BenchEnv;
use crate::rig::requests::body;
use crate::rig::testbed::{BrokerTestbed, current_thread_runtime};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ringmq::{
    Client, Compression, Delivery, Message, MessageType, Producer, Resolution, TopicSpec,
};
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

const TOPIC: &str = "bench";

#[derive(Debug, clap::Args)]
pub struct SendModesBenchArgs {
    /// Measurements of each way
    #[arg(long, default_value_t = 7)]
    rounds: usize,
    /// Milliseconds of each
    #[arg(long, default_value_t = 1000)]
    slice_ms: u64,
    /// Messages in a batch
    #[arg(long, default_value_t = 100)]
    batch: usize,
    /// Batches in flight
    #[arg(long, default_value_t = 64)]
    in_flight: usize,
    /// Single sends or transactions in flight
    #[arg(long, default_value_t = 256)]
    singles: usize,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

#[derive(Debug, Clone, Copy)]
enum SendMode {
    Batches,
    IdempotentBatches,
    Enqueue,
    Sends,
    Transactions,
}

const SEND_MODES: [SendMode; 5] = [
    SendMode::Batches,
    SendMode::IdempotentBatches,
    SendMode::Enqueue,
    SendMode::Sends,
    SendMode::Transactions,
];

/// Producers of one client, and what they send.
struct BenchProducers<'a> {
    plain: Producer,
    idempotent: Producer,
    transactional: Producer,
    topic: Arc<str>,
    body: Vec<u8>,
    options: &'a SendModesBenchArgs,
}

pub fn run(env: &BenchEnv, options: &SendModesBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("sending");
    let bed = BrokerTestbed::start(env, &options.broker)?;
    let runtime = current_thread_runtime()?;
    let client = runtime.block_on(Client::connect(bed.namesrv.address("listen")?.to_string()))?;
    let senders = runtime.block_on(BenchProducers::new(&client, options))?;
    let mut rates = [const { Vec::new() }; SEND_MODES.len()];
    let mut modes = SEND_MODES;
    // The first round only warms up.
    for round in 0..=options.rounds {
        // Rotate the order of the modes, to avoid bias.
        modes.rotate_left(1);
        for mode in modes {
            env.sync_disk()?;
            let rate = runtime.block_on(senders.measure_messages_per_second(mode))?;
            if round > 0 {
                rates[mode as usize].push(rate);
            }
        }
    }
    runtime.block_on(client.shutdown(Duration::from_secs(10)))?;
    for (what, mode, other, against, goal) in [
        ("enqueue", SendMode::Enqueue, SendMode::Batches, "batches", GoalBound::AtLeast(0.8)),
        (
            "idempotent batches",
            SendMode::IdempotentBatches,
            SendMode::Batches,
            "batches",
            GoalBound::AtLeast(0.95),
        ),
        ("transactions", SendMode::Transactions, SendMode::Sends, "single sends", GoalBound::Shown),
    ] {
        results
            .add_medians(what, "messages/s", &rates[mode as usize], against, &rates[other as usize])
            .set_goal(goal);
    }
    for mode in SEND_MODES {
        results.add_rounds(&format!("{mode:?}, messages/s"), &rates[mode as usize]);
    }
    Ok(results)
}

impl BenchProducers<'_> {
    async fn new<'a>(
        client: &Client,
        options: &'a SendModesBenchArgs,
    ) -> anyhow::Result<BenchProducers<'a>> {
        client
            .admin()
            .create_topic(TopicSpec::new(TOPIC).queues(8).message_type(MessageType::Unspecified))
            .await?;
        let producer = |name| client.producer(name).compression(Compression::None);
        let check = |_| async { Resolution::Unknown };
        Ok(BenchProducers {
            plain: producer("plain").build().await?,
            idempotent: producer("idempotent").idempotent(true).build().await?,
            transactional: producer("transactional").transactional(check).build().await?,
            topic: TOPIC.into(),
            body: body(options.body),
            options,
        })
    }

    fn message(&self) -> Message {
        Message::new(Arc::clone(&self.topic), self.body.clone())
    }

    /// Sends for `slice_ms`. Returns messages per second.
    async fn measure_messages_per_second(&self, mode: SendMode) -> anyhow::Result<f64> {
        let SendModesBenchArgs { batch, in_flight, singles, .. } = *self.options;
        let started = Instant::now();
        let sent = match mode {
            SendMode::Batches => {
                self.closed_loop(in_flight, || self.send_batch(&self.plain)).await?
            }
            SendMode::IdempotentBatches => {
                self.closed_loop(in_flight, || self.send_batch(&self.idempotent)).await?
            }
            SendMode::Enqueue => self.enqueue(in_flight * batch).await?,
            SendMode::Sends => {
                let send = || async { self.plain.send(self.message()).await.map(|_| 1) };
                self.closed_loop(singles, send).await?
            }
            SendMode::Transactions => {
                let send = || async {
                    let transaction = self.transactional.begin(self.message()).await?;
                    transaction.commit().await.map(|_| 1)
                };
                self.closed_loop(singles, send).await?
            }
        };
        Ok(sent as f64 / started.elapsed().as_secs_f64())
    }

    async fn send_batch(&self, producer: &Producer) -> ringmq::Result<u64> {
        let messages = (0..self.options.batch).map(|_| self.message());
        Ok(producer.send_batch(messages).await?.len() as u64)
    }

    /// Keeps this many requests in flight. Returns the messages that they sent.
    async fn closed_loop<F: Future<Output = ringmq::Result<u64>>>(
        &self,
        in_flight: usize,
        mut next: impl FnMut() -> F,
    ) -> ringmq::Result<u64> {
        let until = Instant::now() + Duration::from_millis(self.options.slice_ms);
        let mut running: FuturesUnordered<F> = (0..in_flight).map(|_| next()).collect();
        let mut sent = 0;
        while let Some(result) = running.next().await {
            sent += result?;
            if Instant::now() < until {
                running.push(next());
            }
        }
        Ok(sent)
    }

    async fn enqueue(&self, in_flight: usize) -> ringmq::Result<u64> {
        let until = Instant::now() + Duration::from_millis(self.options.slice_ms);
        let mut running = VecDeque::<Delivery>::new();
        let mut sent = 0;
        while Instant::now() < until {
            if running.len() == in_flight
                && let Some(oldest) = running.pop_front()
            {
                let _ = oldest.await?;
            }
            running.push_back(self.plain.enqueue(self.message()).await?);
            sent += 1;
        }
        for delivery in running {
            let _ = delivery.await?;
        }
        Ok(sent)
    }
}
