//! The result of one poll of the cluster.

use super::dead_letters::DeadLetterStats;
use super::groups::GroupRow;
use super::health::ClusterHealth;
use super::permissions::ViewPermissions;
use super::response::QueryFailure;
use crate::record_json::DEAD_LETTER_PREFIX;
use ringmq::{Canary, ConnectedClient, Function, MessageType, ShardStatus};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// A shard is an outlier if its utilization is at least this, and at least `OUTLIER_FACTOR` times
/// the median of the others.
const OUTLIER_UTILIZATION: f64 = 0.6;
const OUTLIER_FACTOR: f64 = 1.5;

/// The cluster's brokers, groups, topics and clients at one point in time.
#[derive(Debug, Default)]
pub struct ClusterSnapshot {
    /// When the brokers were queried.
    pub at: Option<SystemTime>,
    /// Name of the cluster.
    pub cluster: String,
    /// The master of each replica set, online or not, sorted by name.
    pub brokers: Vec<BrokerRow>,
    /// All brokers, including slaves, with the status that they report.
    pub health: ClusterHealth,
    /// Consumer groups, the longest delay first.
    pub groups: Vec<GroupRow>,
    /// Topics sorted by name, including system topics.
    pub topics: Vec<TopicRow>,
    /// Connected clients.
    pub clients: Vec<ConnectedClient>,
    /// Whether `clients` is complete: the user may see them, and all masters responded.
    pub are_clients_known: bool,
    /// Filter functions. `None`: a master did not respond, or none was queried.
    pub functions: Option<Vec<Function>>,
    /// Canary groups. `None`: as for `functions`.
    pub canaries: Option<Vec<Canary>>,
    /// Dead letters by group, also of groups that were deleted.
    pub dead_letters_by_group: BTreeMap<String, DeadLetterStats>,
    /// Dead letters of the groups that exist.
    pub dead_letters: u64,
    /// Messages per second that are produced.
    pub in_rate: f64,
    /// Messages per second that are delivered to consumers.
    pub out_rate: f64,
    /// Whether access control is enabled.
    pub has_access_control: bool,
    /// What the user may see.
    pub may_view: ViewPermissions,
}

/// The master of a replica set, in a snapshot.
#[derive(Debug, Clone, Default)]
pub struct BrokerRow {
    /// The broker's name.
    pub name: String,
    /// `host:port`.
    pub address: String,
    /// Since when the broker has not responded. Its groups and topics are those of its last
    /// response.
    pub unresponsive_since: Option<SystemTime>,
    /// Its shards, as of its last response.
    pub shards: Vec<ShardRow>,
    /// Estimated time until the broker's disk is full, at the recent fill rate.
    pub disk_full_in: Option<Duration>,
    /// The broker's default retention.
    pub retention: Option<Duration>,
    /// Why its groups and topics are unknown, although it is connected.
    pub failure: Option<QueryFailure>,
}

/// A shard of a broker.
#[derive(Debug, Clone)]
pub struct ShardRow {
    /// The status that the shard reports.
    pub status: ShardStatus,
    /// Messages per second that are produced.
    pub in_rate: f64,
    /// Messages per second that are delivered to consumers.
    pub out_rate: f64,
    /// Share of the time in which its thread has work, from 0 to 1.
    pub busy: f64,
}

/// A topic, over all brokers.
#[derive(Debug, Clone, Default)]
pub struct TopicRow {
    /// The topic's name.
    pub name: String,
    /// The message type that the topic accepts.
    pub message_type: MessageType,
    /// Whether the topic is compacted.
    pub is_compacted: bool,
    /// Number of brokers that have the topic.
    pub brokers: u64,
    /// Number of readable queues.
    pub queues: u64,
    /// How long messages are kept; `None`: the broker's default.
    pub retention: Option<Duration>,
    /// Whether the retention differs between brokers.
    pub retention_differs: bool,
    /// Whether some brokers compact the topic, and others do not.
    pub compaction_differs: bool,
    /// Number of readable messages.
    pub messages: u64,
    /// Total size of the readable messages.
    pub bytes: u64,
    /// In a dead-letter topic, how many of `messages` were retried or discarded.
    pub handled_dead_letters: u64,
    /// Messages per second that are produced.
    pub in_rate: f64,
    /// When the last message was stored.
    pub last_stored_at: Option<SystemTime>,
    /// Number of groups that consume the topic.
    pub groups: u64,
    /// The group with the longest delay in this topic, and that delay.
    pub slowest_group: Option<(Arc<str>, Duration)>,
}

impl ClusterSnapshot {
    /// The lagging groups.
    pub fn lagging_groups(&self) -> impl Iterator<Item = &GroupRow> {
        self.groups.iter().filter(|group| group.is_lagging())
    }

    /// The shard that is much busier than the others: its broker, number and utilization, and the
    /// median utilization of the others.
    pub fn hot_shard(&self) -> Option<(&str, u16, f64, f64)> {
        let is_online = |broker: &BrokerRow| broker.unresponsive_since.is_none();
        let brokers = self.brokers.iter().filter(|broker| is_online(broker));
        let mut shards: Vec<(&str, u16, f64)> = brokers
            .flat_map(|broker| {
                let shards = broker.shards.iter();
                shards.map(|shard| (broker.name.as_str(), shard.status.shard, shard.busy))
            })
            .collect();
        shards.sort_by(|a, b| b.2.total_cmp(&a.2));
        let (broker, number, busy) = *shards.first()?;
        let median = shards.get(1..)?.get((shards.len() - 1) / 2)?.2;
        (busy >= OUTLIER_UTILIZATION && busy >= OUTLIER_FACTOR * median)
            .then_some((broker, number, busy, median))
    }

    /// The brokers' default retention, if they all agree.
    pub fn default_retention(&self) -> Option<Duration> {
        let mut known = self.brokers.iter().filter_map(|broker| broker.retention);
        known.next().filter(|first| known.all(|other| other == *first))
    }

    /// The group with this name.
    pub fn group(&self, name: &str) -> Option<&GroupRow> {
        self.groups.iter().find(|group| *group.name == *name)
    }

    /// The topic with this name.
    pub fn topic(&self, name: &str) -> Option<&TopicRow> {
        let at = self.topics.binary_search_by(|topic| topic.name.as_str().cmp(name)).ok()?;
        self.topics.get(at)
    }

    /// Masters that are offline or unresponsive, and since when.
    pub fn offline_masters(&self) -> Vec<(String, SystemTime)> {
        let offline = |broker: &BrokerRow| Some((broker.name.clone(), broker.unresponsive_since?));
        self.brokers.iter().filter_map(offline).collect()
    }
}

impl BrokerRow {
    /// Messages per second that are produced to this broker.
    pub fn in_rate(&self) -> f64 {
        self.shards.iter().map(|shard| shard.in_rate).sum()
    }

    /// Messages per second that this broker delivers to consumers.
    pub fn out_rate(&self) -> f64 {
        self.shards.iter().map(|shard| shard.out_rate).sum()
    }
}

impl TopicRow {
    /// Whether this is a retry, dead-letter or other system topic.
    pub fn is_system(&self) -> bool {
        ["%RETRY%", DEAD_LETTER_PREFIX, "RMQ_SYS_"]
            .iter()
            .any(|prefix| self.name.starts_with(prefix))
    }
}
