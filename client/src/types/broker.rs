//! A broker's registration at the name servers.

use std::time::Duration;

/// A broker as the name servers know it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerStatus {
    /// Name of the broker's cluster.
    pub cluster: String,
    /// The broker name, which a master shares with its slaves.
    pub broker: String,
    /// 0: master, above: slave.
    pub broker_id: u32,
    /// `host:port`.
    pub address: String,
    /// A number that is new at every start of the broker.
    pub instance: u64,
    /// Number of the broker's shards.
    pub shards: u16,
    /// Number of the broker's topics.
    pub topics: u32,
    /// Version of the broker's topic metadata.
    pub version: u64,
    /// Time since the broker's last heartbeat.
    pub idle: Duration,
    /// If not 0, the broker returned with another data directory than before, and is missing the
    /// messages of this many topics.
    pub topics_lost: u32,
    /// This master has another data directory than the cluster knows under its name. It counts as
    /// [offline](crate::Admin::brokers_away) until its name is [forgotten](crate::Admin::forget_broker).
    /// One that the controller has elected is online, and gets no writes until it is
    /// [confirmed](crate::Admin::confirm_broker).
    pub is_unconfirmed: bool,
    /// This master has the known data directory, but has run with another one meanwhile. Messages
    /// that it acknowledged then are only there.
    pub had_other_directory: bool,
    /// This offline master runs, but cannot finish its start without another replica: what it waits
    /// for, and what ends the wait.
    pub waits_for: Option<String>,
}
