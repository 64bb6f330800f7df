//! RingMQ with default settings, and the client crate.

use super::Driver;
use super::load::{self, Consumer, QUEUES, TIMEOUT, Topic};
use super::protocol::{Request, Response};
use crate::rig::server::{self, Server};
use anyhow::ensure;
use bytes::Bytes;
use ringmq::{Client, ConsumeFrom, Filter, Message, Producer, PullConsumer, TopicSpec};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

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
        let runtime = load::runtime()?;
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
        let topic = NativeTopic { client, producer, name: topic.into() };
        self.runtime.block_on(load::execute(topic, request))
    }
}

#[derive(Clone)]
struct NativeTopic {
    client: Client,
    producer: Producer,
    name: Arc<str>,
}

impl Topic for NativeTopic {
    type Consumer = PullConsumer;

    async fn create(&self) -> anyhow::Result<()> {
        self.client.admin().create_topic(TopicSpec::new(&*self.name).queues(QUEUES)).await?;
        Ok(())
    }

    async fn stored(&self) -> anyhow::Result<u64> {
        let queues = self.client.admin().topic_stats(&self.name).await?;
        Ok(queues.iter().map(|queue| queue.max_offset).sum())
    }

    async fn publish(&self, body: Bytes, batch: u64) -> anyhow::Result<()> {
        let message = || Message::new(Arc::clone(&self.name), body.clone());
        if batch == 1 {
            let _ = self.producer.send(message()).await?;
        } else {
            self.producer.send_batch((0..batch).map(|_| message())).await?;
        }
        Ok(())
    }

    async fn consumer(&self) -> anyhow::Result<PullConsumer> {
        let builder = self.client.pull_consumer(&*self.name).from(ConsumeFrom::First);
        Ok(builder.subscribe(&*self.name, Filter::all()).build().await?)
    }
}

impl Consumer for PullConsumer {
    async fn poll(
        &mut self,
        each: &mut (impl FnMut(&[u8]) -> anyhow::Result<()> + Send),
    ) -> anyhow::Result<usize> {
        let records = PullConsumer::poll(self, TIMEOUT).await?;
        records.iter().try_for_each(|record| each(record.body()))?;
        Ok(records.len())
    }

    async fn close(self) -> anyhow::Result<()> {
        Ok(PullConsumer::close(self, TIMEOUT).await?)
    }
}
