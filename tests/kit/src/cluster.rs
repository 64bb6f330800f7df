//! A running cluster: its servers, a client, the command line and numbered messages.
//!
//! Dropping it kills the servers and removes their directories. No server restarts by itself.

use crate::builder::ClusterBuilder;
use crate::cli::CliCommand;
use crate::cluster_server::ClusterServer;
use crate::numbered::{self, NumberedMessages};
use crate::runtime::TestRuntime;
use crate::wait::{WAIT_TIMEOUT, eventually_ok, until_ok};
use ringmq::{Admin, Client, QueueStats, Record, ShardStatus, SlaveStatus, TopicSpec};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// Name servers, replica sets and gateways, as processes.
pub struct Cluster {
    // Fields are dropped in this order: the client before its runtime, servers before their files.
    pub(crate) client: Client,
    pub(crate) gateways: Vec<ClusterServer>,
    pub(crate) replica_sets: BTreeMap<String, Vec<ClusterServer>>,
    pub(crate) name_servers: Vec<ClusterServer>,
    pub(crate) namesrv: String,
    pub(crate) next_number: AtomicU64,
    pub(crate) runtime: TestRuntime,
    pub(crate) root: tempfile::TempDir,
}

impl Cluster {
    /// A cluster with one name server, and nothing else yet.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::default()
    }

    /// The name servers' addresses, in the form that clients take.
    pub fn namesrv(&self) -> &str {
        &self.namesrv
    }

    /// A directory for the test's own files.
    pub fn directory(&self) -> &Path {
        self.root.path()
    }

    /// The name servers.
    pub fn name_servers(&self) -> &[ClusterServer] {
        &self.name_servers
    }

    /// The replicas of a replica set, by their `broker_id`.
    pub fn replicas(&self, set: &str) -> &[ClusterServer] {
        &self.replica_sets[set]
    }

    /// The gateways.
    pub fn gateways(&self) -> &[ClusterServer] {
        &self.gateways
    }

    /// Waits until the name servers list a running replica as the master, and returns it.
    pub fn master(&self, set: &str) -> &ClusterServer {
        eventually_ok("there is a master", || {
            let brokers = self.run(async |client| client.admin().brokers().await);
            let brokers = brokers.map_err(|error| error.to_string())?;
            let master = brokers.iter().find(|it| it.broker == set && it.broker_id == 0);
            let is_master = |replica: &&ClusterServer| {
                master.is_some_and(|it| it.address == replica.advertised_address().to_string())
            };
            let mut running = self.replicas(set).iter().filter(|it| it.is_started());
            running.find(is_master).ok_or_else(|| format!("{brokers:?}"))
        })
    }

    /// Waits until the replica set has a master, and its running slaves have all that it has.
    pub fn wait_until_in_sync(&self, set: &str) {
        let running = self.replicas(set).iter().filter(|it| it.is_started()).count();
        eventually_ok("the replicas are in sync", || {
            let shards = self.run(async |client| client.admin().shards(set).await);
            let shards = shards.map_err(|error| error.to_string())?;
            let is_done = is_replicated(&shards, running.saturating_sub(1));
            if is_done { Ok(()) } else { Err(format!("{shards:?}")) }
        });
    }

    /// Runs `work` with the cluster's client. It must not be called from async code.
    pub fn run<T>(&self, work: impl AsyncFnOnce(&Client) -> T) -> T {
        self.runtime.block_on(work(&self.client))
    }

    /// A command of `ringmq`, whose arguments are separated by spaces.
    pub fn cli(&self, line: &str) -> CliCommand {
        CliCommand::new(&self.namesrv, line)
    }

    /// Creates a topic.
    pub fn create_topic(&self, spec: TopicSpec) {
        self.run(async |client| {
            until_ok("the topic is created", async || {
                client.admin().create_topic(spec.clone()).await
            })
            .await;
        });
    }

    /// Sends `count` messages, and returns when all are acknowledged. No two messages of a cluster
    /// have the same number.
    pub fn send_numbered(&self, topic: &str, count: u64) -> NumberedMessages {
        let first = self.next_number.fetch_add(count, Ordering::Relaxed);
        let sent = NumberedMessages { topic: topic.to_owned(), numbers: first..first + count };
        self.run(async |client| {
            // An idempotent producer repeats nothing, so each duplicate is the broker's.
            let builder = || client.producer("numbered").topic(topic).idempotent(true);
            let producer = until_ok("the topic has a route", async || {
                builder().timeout(WAIT_TIMEOUT).build().await
            })
            .await;
            for message in sent.messages() {
                drop(producer.enqueue(message).await.expect("the producer takes the message"));
            }
            producer.close(WAIT_TIMEOUT).await.expect("all messages are acknowledged");
        });
        sent
    }

    /// All messages of a topic, queue by queue.
    pub fn read_topic(&self, topic: &str) -> ringmq::Result<Vec<Record>> {
        self.run(async |client| read_topic(client, topic).await)
    }

    /// Waits until the topic has each of these messages once and in order. Otherwise it panics with
    /// the numbers that are lost, repeated or out of order.
    pub fn assert_stored(&self, sent: &NumberedMessages) {
        let findings = eventually_ok("all messages are stored", || {
            let records = self.read_topic(&sent.topic).map_err(|error| error.to_string())?;
            let findings = sent.check(records.iter().filter_map(numbered::number_of));
            // A message becomes visible a moment after an ASYNC acknowledgement, or after a failover.
            if findings.lost.is_empty() { Ok(findings) } else { Err(findings.to_string()) }
        });
        assert!(findings.is_clean(), "{}: {findings}", sent.topic);
    }
}

/// All messages of a topic, queue by queue.
pub async fn read_topic(client: &Client, topic: &str) -> ringmq::Result<Vec<Record>> {
    let admin = client.admin();
    let mut records = Vec::new();
    for stats in admin.topic_stats(topic).await? {
        records.extend(read_queue(&admin, &stats).await?);
    }
    Ok(records)
}

/// The messages of a queue, up to its end in `stats` or to the first that cannot be read.
pub async fn read_queue(admin: &Admin, stats: &QueueStats) -> ringmq::Result<Vec<Record>> {
    let mut records = Vec::new();
    let mut offset = stats.min_offset;
    while offset < stats.max_offset {
        let pulled = admin.pull(&stats.queue, offset, 1000).await?;
        records.extend(pulled.records);
        if pulled.next_offset <= offset {
            break;
        }
        offset = pulled.next_offset;
    }
    Ok(records)
}

/// Whether this many slaves are in sync and have all that these shards of their master have.
pub fn is_replicated(shards: &[ShardStatus], slaves: usize) -> bool {
    let has_all = |slave: &&SlaveStatus| slave.is_in_sync && slave.lacks == 0;
    shards.iter().all(|shard| shard.slaves.iter().filter(has_all).count() >= slaves)
}
