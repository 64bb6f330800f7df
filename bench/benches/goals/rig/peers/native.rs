//! RingMQ with default settings, and the load of `bench/peers` from the client crate.

use super::Driver;
use crate::rig::server::{self, Server};
use anyhow::{Context as _, ensure};
use bytes::{Buf as _, Bytes};
use futures_util::future::{FutureExt as _, try_join, try_join_all};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use ringmq::{Client, ConsumeFrom, Filter, Message, Producer, PullConsumer, TopicSpec};
use ringmq_bench::goals::peers::protocol::{CALLERS, Request, Response, body};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

const QUEUES: u32 = 8;
const TIMEOUT: Duration = Duration::from_secs(120);

/// The client, the broker and the name server.
pub struct Native {
    producer: Producer,
    client: Client,
    runtime: Runtime,
    _servers: [Server; 2],
}

impl Native {
    pub fn start(home: &Path, is_durable: bool) -> anyhow::Result<Native> {
        let namesrv = server::namesrv()?;
        let address = namesrv.address("listen")?;
        let mut options = server::Options::new(&home.join("data"));
        (options.namesrv, options.has_one_shard) = (Some(address), false);
        options.flags.extend((!is_durable).then(|| "--flush=async".to_owned()));
        let broker = options.start()?;
        // One thread, as in `ringmq-bench`. It also sends heartbeats while a peer is measured.
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let (producer, client) = runtime.block_on(async {
            let (client, begun) = (Client::connect(&address.to_string()).await?, Instant::now());
            while client.admin().brokers().await?.iter().all(|broker| broker.shards == 0) {
                ensure!(begun.elapsed() < TIMEOUT, "the broker has not registered");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Ok((client.producer("peers").build().await?, client))
        })?;
        Ok(Native { producer, client, runtime, _servers: [broker, namesrv] })
    }
}

impl Driver for Native {
    fn execute(&mut self, topic: &str, request: Request) -> anyhow::Result<Response> {
        let (client, producer) = (self.client.clone(), self.producer.clone());
        let load = Load { client, producer, topic: topic.into(), body: body().into() };
        self.runtime.block_on(load.execute(request))
    }
}

#[derive(Clone)]
struct Load {
    client: Client,
    producer: Producer,
    topic: Arc<str>,
    body: Bytes,
}

impl Load {
    /// What is measured is spawned, so that it runs on the thread of the client's connections.
    async fn execute(self, request: Request) -> anyhow::Result<Response> {
        let admin = self.client.admin();
        match request {
            Request::Create => {
                admin.create_topic(TopicSpec::new(&*self.topic).queues(QUEUES)).await?;
                Ok(Response::default())
            }
            Request::Stored => {
                let queues = admin.topic_stats(&self.topic).await?;
                Ok(Response::new(queues.iter().map(|queue| queue.max_offset).sum(), 0, Vec::new()))
            }
            Request::Send { callers, batch, millis, messages_max } => {
                self.send(callers, batch, Duration::from_millis(millis), messages_max).await
            }
            Request::Read(messages) => tokio::spawn(self.read(messages)).await?,
            Request::EndToEnd { rate, messages } => {
                tokio::spawn(self.end_to_end(rate, messages)).await?
            }
        }
    }

    async fn publish(&self, body: Bytes, batch: u64) -> anyhow::Result<()> {
        let message = || Message::new(Arc::clone(&self.topic), body.clone());
        if batch == 1 {
            let _ = self.producer.send(message()).await?;
        } else {
            self.producer.send_batch((0..batch).map(|_| message())).await?;
        }
        Ok(())
    }

    async fn send(
        &self,
        callers: u64,
        batch: u64,
        limit: Duration,
        messages_max: u64,
    ) -> anyhow::Result<Response> {
        let (taken, begun) = (Arc::new(AtomicU64::new(0)), Instant::now());
        let tasks = (0..callers).map(|_| {
            let (load, taken) = (self.clone(), Arc::clone(&taken));
            tokio::spawn(async move {
                let (mut acknowledged, mut latencies) = (0, Vec::new());
                while begun.elapsed() < limit
                    && taken.fetch_add(batch, Ordering::Relaxed) + batch <= messages_max
                {
                    let sent = Instant::now();
                    load.publish(load.body.clone(), batch).await?;
                    latencies.extend((callers == 1).then(|| elapsed_ns(sent)));
                    acknowledged += batch;
                }
                anyhow::Ok((acknowledged, latencies))
            })
        });
        let ended = try_join_all(tasks).await?.into_iter();
        let (counts, latencies): (Vec<u64>, Vec<Vec<u64>>) = ended.collect::<Result<_, _>>()?;
        Ok(Response::new(counts.iter().sum(), elapsed_ns(begun), latencies.concat()))
    }

    async fn consumer(&self) -> anyhow::Result<PullConsumer> {
        let builder = self.client.pull_consumer(&*self.topic).from(ConsumeFrom::First);
        Ok(builder.subscribe(&*self.topic, Filter::all()).build().await?)
    }

    async fn read(self, messages: u64) -> anyhow::Result<Response> {
        let (mut consumer, mut first) = (self.consumer().await?, None);
        let receiving = receive(&mut consumer, messages, |body| {
            first.get_or_insert_with(Instant::now);
            ensure!(self.body == body, "a body is corrupt");
            Ok(())
        });
        let received = receiving.await?;
        let elapsed = elapsed_ns(first.context("the backlog is empty")?);
        consumer.close(TIMEOUT).await?;
        Ok(Response::new(received, elapsed, Vec::new()))
    }

    async fn end_to_end(self, rate: u64, messages: u64) -> anyhow::Result<Response> {
        let mut consumer = self.consumer().await?;
        self.send(CALLERS, 1, TIMEOUT, CALLERS).await?;
        receive(&mut consumer, CALLERS, |_| Ok(())).await?;
        let (due, mut bodies) = mpsc::channel(CALLERS as usize);
        let (body, begun) = (self.body.clone(), Instant::now());
        // Tokio's timers can be a millisecond late.
        let pacer = tokio::task::spawn_blocking(move || {
            (0..messages).try_for_each(|number| {
                let due_ns = number * 1_000_000_000 / rate;
                let stamped = [&due_ns.to_be_bytes(), &body[8..]].concat();
                std::thread::sleep(Duration::from_nanos(due_ns).saturating_sub(begun.elapsed()));
                due.blocking_send(Bytes::from(stamped))
            })
        });
        let sending = stream::poll_fn(|context| bodies.poll_recv(context))
            .map(Ok)
            .try_for_each_concurrent(CALLERS as usize, |body| self.publish(body, 1))
            .boxed();
        let mut latencies = Vec::new();
        let receiving = receive(&mut consumer, messages, |mut body| {
            let latency = elapsed_ns(begun).checked_sub(body.try_get_u64()?);
            latencies.push(latency.context("a body is corrupt")?);
            Ok(())
        });
        let ((), received) = try_join(sending, receiving).await?;
        let response = Response::new(received, elapsed_ns(begun), latencies);
        pacer.await??;
        consumer.close(TIMEOUT).await?;
        Ok(response)
    }
}

/// Polls until at least this many messages have come. Returns how many.
async fn receive(
    consumer: &mut PullConsumer,
    messages: u64,
    mut each: impl FnMut(&[u8]) -> anyhow::Result<()>,
) -> anyhow::Result<u64> {
    let mut received = 0;
    while received < messages {
        let records = consumer.poll(TIMEOUT).await?;
        ensure!(!records.is_empty(), "received {received} of {messages} messages");
        records.iter().try_for_each(|record| each(record.body()))?;
        received += records.len() as u64;
    }
    Ok(received)
}

fn elapsed_ns(since: Instant) -> u64 {
    since.elapsed().as_nanos() as u64
}
