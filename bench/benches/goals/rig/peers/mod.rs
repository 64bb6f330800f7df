//! A broker with its official client: RingMQ or one of its peers. All may use every CPU.
//!
//! No result leaves a [`Side`] unless the broker stores as many messages as were acknowledged, and
//! a consumer has received as many as were sent.

mod generator;
mod load;
mod native;
mod servers;

pub use servers::{Installed, Peer};

use super::place::Place;
use anyhow::{Context as _, ensure};
use ringmq_bench::goals::peers::protocol::{self, CALLERS, Request, Response};
use std::collections::HashMap;
use std::fs::DirEntry;
use std::time::{Duration, Instant};

/// RocketMQ indexes messages after it has acknowledged them.
const INDEXING_MAX: Duration = Duration::from_secs(30);
/// Kafka removes the files of a deleted topic in the background.
const DELETION_MAX: Duration = Duration::from_secs(120);

/// How the servers of all brokers are configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Setup {
    /// One node, which flushes before it acknowledges
    Durable,
    /// One node, which flushes later
    Async,
    /// Three replicas with their default flush, of which at least two have what is acknowledged
    Replicated,
}

impl Setup {
    fn replicas(self) -> usize {
        if self == Setup::Replicated { 3 } else { 1 }
    }
}

/// A client, which owns the processes of its broker.
trait Driver {
    fn execute(&mut self, topic: &str, request: Request) -> anyhow::Result<Response>;
}

/// A running broker and its client. Processes and files are removed when it is dropped.
pub struct Side {
    /// `None` for RingMQ.
    pub peer: Option<Peer>,
    /// That of a peer includes its version.
    pub name: String,
    driver: Box<dyn Driver>,
    /// Messages by topic.
    acknowledged: HashMap<String, u64>,
    folder: tempfile::TempDir,
}

impl Side {
    /// Starts a peer, or RingMQ.
    pub fn start(place: &Place, peer: Option<&Installed>, setup: Setup) -> anyhow::Result<Side> {
        let folder = place.folder()?;
        let home = folder.path().canonicalize()?;
        let driver: Box<dyn Driver> = match peer {
            Some(peer) => Box::new(peer.start(&home, setup)?),
            None => Box::new(native::Native::start(&home, setup)?),
        };
        let name = peer.map_or("RingMQ", |peer| &peer.name).to_owned();
        let peer = peer.map(|installed| installed.peer);
        Ok(Side { peer, name, driver, acknowledged: HashMap::new(), folder })
    }

    /// Executes a request and verifies its counts.
    pub fn execute(&mut self, topic: &str, request: Request) -> anyhow::Result<Response> {
        let response = self.verified(topic, request);
        response.with_context(|| format!("{}: {}", self.name, request.line(topic)))
    }

    /// Deletes a topic of Kafka, and waits until its disk space is free.
    pub fn delete(&mut self, topic: &str) -> anyhow::Result<()> {
        self.execute(topic, Request::Delete)?;
        let data = self.folder.path().join("data-0");
        let prefix = format!("{topic}-");
        let is_its = |entry: DirEntry| entry.file_name().to_string_lossy().starts_with(&prefix);
        let begun = Instant::now();
        while data.read_dir()?.flatten().any(is_its) {
            ensure!(begun.elapsed() < DELETION_MAX, "{} keeps the files of {topic}", self.name);
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    fn verified(&mut self, topic: &str, request: Request) -> anyhow::Result<Response> {
        let response = self.driver.execute(topic, request)?;
        let count = response.messages;
        if let Request::Read(messages) | Request::EndToEnd { messages, .. } = request {
            ensure!(count == messages, "received {count} of {messages} messages");
        }
        let acknowledged = self.acknowledged.entry(topic.to_owned()).or_default();
        *acknowledged += match request {
            Request::Send { .. } => count,
            Request::EndToEnd { .. } => CALLERS + count,
            Request::Create
            | Request::Delete
            | Request::Subscribe
            | Request::Stored
            | Request::Read(_) => return Ok(response),
        };
        let begun = Instant::now();
        loop {
            let stored = self.driver.execute(topic, Request::Stored)?.messages;
            if stored == *acknowledged {
                return Ok(response);
            }
            let may_catch_up = stored < *acknowledged && begun.elapsed() < INDEXING_MAX;
            ensure!(may_catch_up, "{acknowledged} messages were acknowledged, {stored} are stored");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}
