//! RingMQ with default settings, and the client crate.

use super::load::{self, Consumer, QUEUES, TIMEOUT, Topic};
use super::protocol::{GeneratorRequest, GeneratorResponse};
use super::{DurabilitySetup, LoadDriver};
use crate::rig::consumer::create_idle_group_at_start;
use crate::rig::server::{self, ServerProcess};
use anyhow::ensure;
use bytes::Bytes;
use ringmq::{Client, ConsumeFrom, Filter, Message, Producer, PullConsumer, TopicSpec};
use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// The client, the brokers and the name server.
pub struct RingmqDriver {
    producer: Producer,
    client: Client,
    unflushed_topics: HashSet<String>,
    runtime: Runtime,
    _servers: Vec<ServerProcess>,
}

impl RingmqDriver {
    pub fn start(
        home: &Path,
        release: Option<&Path>,
        setup: DurabilitySetup,
    ) -> anyhow::Result<RingmqDriver> {
        let namesrv = server::start_namesrv(&[])?;
        let address = namesrv.address("listen")?;
        let mut servers: Vec<ServerProcess> = Vec::new();
        for id in 0..setup.replicas() {
            let mut options = server::BrokerLaunchOptions::new(&home.join(format!("data-{id}")));
            options.namesrv = Some(address);
            options.has_one_shard = false;
            options.release = release.map(Path::to_owned);
            options.flags = match (setup, servers.first()) {
                (DurabilitySetup::Durable, _) => Vec::new(),
                (DurabilitySetup::Async, _) => vec!["--flush=async".to_owned()],
                (DurabilitySetup::Replicated, None) => {
                    ["--role=sync_master", "--reject-under-replicated=true"]
                        .map(str::to_owned)
                        .into()
                }
                (DurabilitySetup::Replicated, Some(master)) => vec![
                    "--role=slave".to_owned(),
                    format!("--broker-id={id}"),
                    format!("--master={}", master.address("listen")?),
                ],
            };
            servers.push(options.start()?);
        }
        let runtime = load::runtime()?;
        let (producer, client) = runtime.block_on(async {
            let client = Client::connect(&address.to_string()).await?;
            let begun = Instant::now();
            loop {
                let brokers = client.admin().brokers().await?;
                let shards =
                    brokers.iter().map(|broker| f64::from(broker.shards)).fold(0.0, f64::max);
                let in_sync = servers[0].metric("ringmq_in_sync_replicas")?;
                if shards > 0.0 && in_sync >= shards * servers.len() as f64 {
                    break;
                }
                ensure!(begun.elapsed() < TIMEOUT, "the brokers are not registered and in sync");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Ok((client.producer("peers").build().await?, client))
        })?;
        // Slaves end first, so that they do not report the loss of their master.
        servers.reverse();
        servers.push(namesrv);
        Ok(RingmqDriver {
            producer,
            client,
            unflushed_topics: HashSet::new(),
            runtime,
            _servers: servers,
        })
    }
}

impl LoadDriver for RingmqDriver {
    fn execute(
        &mut self,
        topic: &str,
        request: GeneratorRequest,
    ) -> anyhow::Result<GeneratorResponse> {
        if request == GeneratorRequest::Subscribe {
            self.runtime.block_on(create_idle_group_at_start(&self.client, topic, topic))?;
            return Ok(GeneratorResponse::default());
        }
        if request == GeneratorRequest::ReadUnflushed {
            self.unflushed_topics.insert(topic.to_owned());
            return Ok(GeneratorResponse::default());
        }
        let reads_unflushed = self.unflushed_topics.contains(topic);
        let client = self.client.clone();
        let producer = self.producer.clone();
        let topic = RingmqTopic { client, producer, name: topic.into(), reads_unflushed };
        self.runtime.block_on(load::execute(topic, request))
    }
}

#[derive(Clone)]
struct RingmqTopic {
    client: Client,
    producer: Producer,
    name: Arc<str>,
    reads_unflushed: bool,
}

impl Topic for RingmqTopic {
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
        let builder = if self.reads_unflushed { builder.read_unflushed() } else { builder };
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
