//! The keys of a workload file.

use std::path::PathBuf;

use ringmq_load::stream::KeyDistribution;
use serde::{Deserialize, Serialize};

/// The content of a workload file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[allow(missing_docs, reason = "the names are the file's keys")]
pub struct WorkloadFile {
    pub name: String,
    pub topics: u32,
    pub partitions_per_topic: u32,
    #[serde(default)]
    pub key_distributor: KeyDistributor,
    pub message_size: usize,
    #[serde(default)]
    pub use_randomized_payloads: bool,
    #[serde(default)]
    pub random_bytes_ratio: f64,
    #[serde(default)]
    pub randomized_payload_pool_size: usize,
    #[serde(default)]
    pub payload_file: Option<PathBuf>,
    pub subscriptions_per_topic: u32,
    pub producers_per_topic: u32,
    pub consumer_per_subscription: u32,
    /// Messages per second over all topics; 0: full speed.
    pub producer_rate: u64,
    #[serde(default, rename = "consumerBacklogSizeGB")]
    pub consumer_backlog_size_gb: f64,
    #[serde(default = "one")]
    pub backlog_drain_ratio: f64,
    pub test_duration_minutes: f64,
    #[serde(default = "one")]
    pub warmup_duration_minutes: f64,
}

fn one() -> f64 {
    1.0
}

/// How messages get a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum KeyDistributor {
    /// Messages have no key.
    #[default]
    NoKey,
    /// Keys in round-robin order.
    KeyRoundRobin,
    /// Pseudo-random keys.
    RandomNano,
}

impl From<KeyDistributor> for KeyDistribution {
    fn from(distributor: KeyDistributor) -> KeyDistribution {
        match distributor {
            KeyDistributor::NoKey => KeyDistribution::None,
            KeyDistributor::KeyRoundRobin => KeyDistribution::RoundRobin,
            KeyDistributor::RandomNano => KeyDistribution::Random,
        }
    }
}
