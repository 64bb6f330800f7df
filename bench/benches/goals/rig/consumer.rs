//! A consumer of the client crate that passes each message to a run: push, or pop with
//! acknowledgements.

use anyhow::{Context as _, ensure};
use ringmq::{Client, ConsumeFrom, Filter, PushConsumer, Received, SimpleConsumer};
use ringmq_load::receive::{PushSettings, drain, push};
use ringmq_load::run::Run;
use ringmq_load::session::Session;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::{JoinHandle, JoinSet};

const RECEIVE: usize = 32;
const WAIT: Duration = Duration::from_millis(200);
const CLOSE_LIMIT: Duration = Duration::from_secs(10);

/// How messages come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Push,
    /// With this many loops that receive.
    Pop(usize),
}

/// A consumer at work.
pub enum Consumer {
    Push(PushConsumer),
    Pop { stop: Arc<AtomicBool>, loops: JoinHandle<anyhow::Result<()>> },
}

impl Consumer {
    /// Starts one in a group of its own, at the first message.
    pub async fn start(mode: Mode, session: &Session, run: &Arc<Run>) -> anyhow::Result<Consumer> {
        let (group, topic) = (format!("bench-{:x}", run.id), session.topic().to_owned());
        let from = ConsumeFrom::First;
        let loops = match mode {
            Mode::Push => {
                let (concurrency, waiting) = (64, 10_000);
                let settings = PushSettings { group, topic, from, concurrency, waiting };
                let consumer = push(session.client(0), run, &settings, 0).await?;
                return Ok(Consumer::Push(consumer));
            }
            Mode::Pop(loops) => loops,
        };
        let builder = session.client(0).simple_consumer(group).subscribe(topic, Filter::all());
        let consumer = builder.from(from).build().await.context("starting the simple consumer")?;
        let stop = Arc::new(AtomicBool::new(false));
        let (run, stopped) = (Arc::clone(run), Arc::clone(&stop));
        let loops = tokio::spawn(async move {
            let mut receiving = JoinSet::new();
            for _ in 0..loops {
                receiving.spawn(pop(consumer.clone(), Arc::clone(&run), Arc::clone(&stopped)));
            }
            while let Some(ended) = receiving.join_next().await {
                ended.context("a receiving loop panicked")??;
            }
            Ok(consumer.close(CLOSE_LIMIT).await?)
        });
        Ok(Consumer::Pop { stop, loops })
    }

    /// Closes the consumer. A pop consumer acknowledges first what it has received.
    pub async fn close(self) -> anyhow::Result<()> {
        match self {
            Consumer::Push(consumer) => Ok(consumer.close(CLOSE_LIMIT).await?),
            Consumer::Pop { stop, loops } => {
                stop.store(true, Ordering::Relaxed);
                loops.await.context("the simple consumer panicked")?
            }
        }
    }
}

async fn pop(consumer: SimpleConsumer, run: Arc<Run>, stop: Arc<AtomicBool>) -> anyhow::Result<()> {
    while !stop.load(Ordering::Relaxed) {
        let messages = consumer.receive(RECEIVE, WAIT).await?;
        messages.iter().map(Received::record).for_each(|record| {
            run.note_received(record);
        });
        for acknowledged in consumer.ack_batch(messages).await {
            acknowledged?;
        }
    }
    Ok(())
}

/// Leaves a consumer group at the start of a topic. The broker then keeps the backlog in memory.
pub async fn subscribe(client: &Client, group: &str, topic: &str) -> anyhow::Result<()> {
    let builder = client.pull_consumer(group).subscribe(topic, Filter::all());
    let mut consumer = builder.from(ConsumeFrom::First).build().await?;
    consumer.poll(WAIT).await?;
    Ok(consumer.close(CLOSE_LIMIT).await?)
}

/// Waits until every acknowledged message of the run has come.
pub async fn receive_all(run: &Run) -> anyhow::Result<()> {
    drain(run).await;
    let lost = run.outstanding();
    ensure!(lost == 0, "{lost} messages did not come");
    Ok(())
}
