//! Clients, producers and topics of a run.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use ringmq::{Admin, Client, ErrorKind, Producer, QueueStats, Tls, TopicSpec};

use crate::args::{BrokerCpuAndDiskArgs, LoadArgs, TargetArgs};
use crate::cpu::pid_listening_on_loopback;
use crate::environment::since_epoch_ms;

/// Lower bound on a producer's window of messages in flight.
const WINDOW_MESSAGES_MIN: usize = 65_536;
const WINDOW_BYTES_MIN: usize = 64 << 20;
/// An open loop has at most this many messages waiting for a slow broker.
pub(crate) const OPEN_LOOP_WINDOW_MESSAGES: usize = 1 << 18;
pub(crate) const OPEN_LOOP_WINDOW_BYTES: usize = 512 << 20;
/// Bytes of a record besides its body.
pub(crate) const RECORD_EXTRA_BYTES: usize = 256;
/// Long, so that latencies are measured and not cut off.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Ten times the default max delay until an ASYNC message is visible.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(5);
/// Brokers register within a second of their start.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Clients and topic of a run.
pub struct BenchSession {
    clients: Vec<Client>,
    topics: Vec<String>,
    owns_topics: bool,
}

/// The number of masters. It waits for the first one, because the cluster may have just been
/// started.
async fn wait_and_count_masters(admin: &Admin, namesrv: &str) -> anyhow::Result<u32> {
    let deadline = Instant::now() + REGISTRATION_TIMEOUT;
    loop {
        let brokers = admin.brokers().await.context("asking for the brokers")?;
        let masters = brokers.iter().filter(|b| b.broker_id == 0 && b.shards > 0).count() as u32;
        if masters > 0 {
            return Ok(masters);
        }
        if Instant::now() >= deadline {
            bail!("the name server at {namesrv} knows no broker");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn connect(
    namesrv: &str,
    connections: u32,
    tls: Option<&Tls>,
) -> anyhow::Result<Vec<Client>> {
    let mut clients = Vec::new();
    for _ in 0..connections {
        let client = Client::builder(namesrv).name("ringmq-bench").tls(tls.cloned());
        clients.push(client.connect().await.with_context(|| {
            format!("connecting to the name server at {namesrv}; `ringmq dev` starts one")
        })?);
    }
    Ok(clients)
}

impl BenchSession {
    /// Connects, and creates the topic if it does not exist.
    pub async fn open(target: &TargetArgs, may_create: bool) -> anyhow::Result<BenchSession> {
        let clients = connect(&target.namesrv, target.connections, target.tls.as_ref()).await?;
        let admin = clients[0].admin();
        let fresh = || format!("bench-{:x}-{}", since_epoch_ms(), std::process::id());
        let topic = target.topic.clone().unwrap_or_else(fresh);
        let exists = match &target.topic {
            None => false,
            Some(topic) => match admin.describe_topic(topic).await {
                Ok(_) => true,
                Err(error) if error.kind() == ErrorKind::NotFound => false,
                Err(error) => return Err(error).context("looking for the topic"),
            },
        };
        if exists {
            // With a broker offline, a part of the topic would be measured and checked as if it
            // were complete.
            let route = admin.route(&topic).await.context("looking for the topic")?;
            let is_online = |name: &str| {
                route.brokers.iter().any(|on| *on.broker == *name && on.broker_id == 0)
            };
            if let Some(queue) = route.queues().iter().find(|it| !is_online(it.host())) {
                bail!(
                    "broker {} has queues of {topic}, and is offline: start it, or use another topic",
                    queue.host()
                );
            }
        }
        if !exists && !may_create {
            bail!(
                "there is no topic {topic}: fill one with `ringmq-bench produce --topic {topic}`"
            );
        }
        if !exists {
            wait_and_count_masters(&admin, &target.namesrv).await?;
            let spec = TopicSpec::new(topic.as_str()).queues(target.queues);
            admin.create_topic(spec).await.context("making the topic")?;
        }
        Ok(BenchSession { clients, owns_topics: target.topic.is_none(), topics: vec![topic] })
    }

    /// Connects, and creates `topics` topics, each with `queues` queues on all brokers together.
    pub async fn open_with_new_topics(
        namesrv: &str,
        connections: u32,
        tls: Option<&Tls>,
        topics: u32,
        queues: u32,
    ) -> anyhow::Result<BenchSession> {
        let clients = connect(namesrv, connections, tls).await?;
        let admin = clients[0].admin();
        let masters = wait_and_count_masters(&admin, namesrv).await?;
        if !queues.is_multiple_of(masters) {
            bail!(
                "{queues} queues cannot be spread evenly over {masters} brokers: every broker of a \
                 topic has the same number"
            );
        }
        let prefix = format!("bench-{:x}-{}", since_epoch_ms(), std::process::id());
        let topics: Vec<String> = (0..topics).map(|number| format!("{prefix}-{number}")).collect();
        for topic in &topics {
            let spec = TopicSpec::new(topic.as_str()).queues(queues / masters);
            admin.create_topic(spec).await.with_context(|| format!("making the topic {topic}"))?;
        }
        Ok(BenchSession { clients, topics, owns_topics: true })
    }

    /// The topic of the run; of several, the first.
    pub fn topic(&self) -> &str {
        &self.topics[0]
    }

    /// All topics of the run.
    pub fn topics(&self) -> &[String] {
        &self.topics
    }

    /// One of the clients.
    pub fn client(&self, index: usize) -> &Client {
        &self.clients[index % self.clients.len()]
    }

    /// The offsets of all queues of the topic.
    pub async fn queue_stats(&self) -> anyhow::Result<Vec<QueueStats>> {
        self.queue_stats_of(self.topic()).await
    }

    /// The offsets of all queues of `topic`.
    pub async fn queue_stats_of(&self, topic: &str) -> anyhow::Result<Vec<QueueStats>> {
        let stats = self.clients[0].admin().topic_stats(topic).await;
        stats.context("asking where the topic's queues stand")
    }

    /// Waits until `messages` more than in `before` are readable, and returns the queues' offsets.
    /// ASYNC messages are readable once durable. After a few seconds it returns the offsets as they
    /// are.
    pub async fn wait_for_messages(
        &self,
        before: &[QueueStats],
        messages: u64,
    ) -> anyhow::Result<Vec<QueueStats>> {
        self.wait_for_total(self.topic(), total_messages(before) + messages).await
    }

    /// Waits until `messages` are readable in a topic that was created for the run, and returns its
    /// queues' offsets.
    pub async fn wait_for_messages_in(
        &self,
        topic: &str,
        messages: u64,
    ) -> anyhow::Result<Vec<QueueStats>> {
        self.wait_for_total(topic, messages).await
    }

    async fn wait_for_total(&self, topic: &str, goal: u64) -> anyhow::Result<Vec<QueueStats>> {
        let deadline = Instant::now() + VISIBILITY_TIMEOUT;
        loop {
            let after = self.queue_stats_of(topic).await?;
            if total_messages(&after) >= goal || Instant::now() >= deadline {
                return Ok(after);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// A producer on each client.
    pub async fn producers(&self, load: &LoadArgs) -> anyhow::Result<Vec<Producer>> {
        let mut producers = Vec::new();
        for client in 0..self.clients.len() {
            producers.push(self.producer(client, self.topic(), load).await?);
        }
        Ok(producers)
    }

    /// A producer on one of the clients, for one of the topics.
    pub async fn producer(
        &self,
        client: usize,
        topic: &str,
        load: &LoadArgs,
    ) -> anyhow::Result<Producer> {
        let batch = load.batch as usize;
        let waiting = load.in_flight as usize * batch;
        let bytes = waiting.saturating_mul(load.size + RECORD_EXTRA_BYTES);
        let (messages, bytes) = match load.rate {
            crate::args::SendRate::Max => {
                (waiting.max(WINDOW_MESSAGES_MIN), bytes.max(WINDOW_BYTES_MIN))
            }
            crate::args::SendRate::PerSecond(_) => {
                (OPEN_LOOP_WINDOW_MESSAGES, OPEN_LOOP_WINDOW_BYTES)
            }
        };
        let builder = self
            .client(client)
            .producer("ringmq-bench")
            .topic(topic)
            .flush(load.flush.into())
            // Bodies are sent as they are.
            .compression(ringmq::Compression::None)
            .timeout(SEND_TIMEOUT)
            .max_in_flight(messages)
            .max_in_flight_bytes(bytes);
        builder.build().await.context("making a producer")
    }

    /// The broker process to measure: the given one, or the only broker of the cluster if it
    /// listens on this host's loopback.
    pub async fn broker_pid(&self, watch: &BrokerCpuAndDiskArgs) -> anyhow::Result<Option<u32>> {
        if watch.broker_pid.is_some() {
            return Ok(watch.broker_pid);
        }
        let brokers = self.clients[0].admin().brokers().await.context("asking for the brokers")?;
        let [broker] = brokers.as_slice() else { return Ok(None) };
        let address: Option<std::net::SocketAddr> = broker.address.parse().ok();
        let local = address.filter(|address| address.ip().is_loopback());
        Ok(local.and_then(|address| pid_listening_on_loopback(address.port())))
    }

    /// Deletes the topics that were created for the run, and closes the clients.
    pub async fn close(self) -> anyhow::Result<()> {
        if self.owns_topics {
            let admin = self.clients[0].admin();
            for topic in &self.topics {
                admin.delete_topic(topic).await.context("removing the run's topic")?;
            }
        }
        for client in self.clients {
            client.shutdown(CLOSE_TIMEOUT).await.context("closing the client")?;
        }
        Ok(())
    }
}

/// The number of messages that were ever stored in a topic.
fn total_messages(stats: &[QueueStats]) -> u64 {
    stats.iter().map(|queue| queue.max_offset).sum()
}
