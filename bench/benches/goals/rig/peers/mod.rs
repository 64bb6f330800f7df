//! A broker with its official client: RingMQ or a peer, which is a broker that it is compared with.
//! All may use every CPU.
//!
//! No result leaves a [`BrokerUnderTest`] unless the broker stores as many messages as were acknowledged, and
//! a consumer has received as many as were sent.

mod generator;
mod load;
mod native;
mod servers;

pub use servers::{ComparedBroker, InstalledComparedBroker};

use super::bench_env::BenchEnv;
use anyhow::{Context as _, ensure};
use ringmq_bench::goals::peers::protocol::{self, CALLERS, GeneratorRequest, GeneratorResponse};
use std::collections::HashMap;
use std::fs::DirEntry;
use std::path::Path;
use std::time::{Duration, Instant};

/// RocketMQ indexes messages after it has acknowledged them.
const INDEXING_TIMEOUT: Duration = Duration::from_secs(30);
/// Kafka removes the files of a deleted topic in the background.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);

/// How the servers of all brokers are configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum DurabilitySetup {
    /// One node, which flushes before it acknowledges
    Durable,
    /// One node, which flushes later
    Async,
    /// Three replicas with their default flush, of which at least two have what is acknowledged
    Replicated,
}

impl DurabilitySetup {
    fn replicas(self) -> usize {
        if self == DurabilitySetup::Replicated { 3 } else { 1 }
    }
}

/// A client that executes load requests, and owns the processes of its broker.
trait LoadDriver {
    fn execute(
        &mut self,
        topic: &str,
        request: GeneratorRequest,
    ) -> anyhow::Result<GeneratorResponse>;
}

/// A running broker and its client. Processes and files are removed when it is dropped.
pub struct BrokerUnderTest {
    /// `None` for RingMQ.
    pub peer: Option<ComparedBroker>,
    /// The broker's display name. A peer's includes its version.
    pub name: String,
    driver: Box<dyn LoadDriver>,
    /// Number of acknowledged messages, by topic.
    acked_count_by_topic: HashMap<String, u64>,
    dir: tempfile::TempDir,
}

impl BrokerUnderTest {
    /// Starts a peer. Without one, RingMQ: the servers in the directory `release`, or those of this build.
    pub fn start(
        env: &BenchEnv,
        peer: Option<&InstalledComparedBroker>,
        release: Option<&Path>,
        setup: DurabilitySetup,
    ) -> anyhow::Result<BrokerUnderTest> {
        let dir = env.temp_dir()?;
        let home = dir.path().canonicalize()?;
        let driver: Box<dyn LoadDriver> = match peer {
            Some(peer) => Box::new(peer.start(&home, setup)?),
            None => Box::new(native::RingmqDriver::start(&home, release, setup)?),
        };
        let name = peer
            .map_or(if release.is_some() { "the earlier release" } else { "RingMQ" }, |peer| {
                &peer.name
            })
            .to_owned();
        let peer = peer.map(|installed| installed.peer);
        Ok(BrokerUnderTest { peer, name, driver, acked_count_by_topic: HashMap::new(), dir })
    }

    /// Executes a request and verifies its counts.
    pub fn execute(
        &mut self,
        topic: &str,
        request: GeneratorRequest,
    ) -> anyhow::Result<GeneratorResponse> {
        let response = self.execute_and_verify(topic, request);
        response.with_context(|| format!("{}: {}", self.name, request.to_line(topic)))
    }

    /// Deletes a topic of Kafka, and waits until its disk space is free.
    pub fn delete_topic(&mut self, topic: &str) -> anyhow::Result<()> {
        self.execute(topic, GeneratorRequest::Delete)?;
        let data = self.dir.path().join("data-0");
        let prefix = format!("{topic}-");
        let is_topic_dir =
            |entry: DirEntry| entry.file_name().to_string_lossy().starts_with(&prefix);
        let begun = Instant::now();
        while data.read_dir()?.flatten().any(is_topic_dir) {
            ensure!(begun.elapsed() < DELETION_TIMEOUT, "{} keeps the files of {topic}", self.name);
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    fn execute_and_verify(
        &mut self,
        topic: &str,
        request: GeneratorRequest,
    ) -> anyhow::Result<GeneratorResponse> {
        let response = self.driver.execute(topic, request)?;
        let count = response.messages;
        if let GeneratorRequest::Read(messages) | GeneratorRequest::EndToEnd { messages, .. } =
            request
        {
            ensure!(count == messages, "received {count} of {messages} messages");
        }
        let acknowledged = self.acked_count_by_topic.entry(topic.to_owned()).or_default();
        *acknowledged += match request {
            GeneratorRequest::Send { .. } => count,
            GeneratorRequest::EndToEnd { .. } => CALLERS + count,
            GeneratorRequest::Create
            | GeneratorRequest::Delete
            | GeneratorRequest::Subscribe
            | GeneratorRequest::ReadUnflushed
            | GeneratorRequest::CountStored
            | GeneratorRequest::Read(_) => return Ok(response),
        };
        let begun = Instant::now();
        loop {
            let stored = self.driver.execute(topic, GeneratorRequest::CountStored)?.messages;
            if stored == *acknowledged {
                return Ok(response);
            }
            let may_catch_up = stored < *acknowledged && begun.elapsed() < INDEXING_TIMEOUT;
            ensure!(may_catch_up, "{acknowledged} messages were acknowledged, {stored} are stored");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}
