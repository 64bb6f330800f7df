//! The result of one look at the cluster.

use super::dead_letters::DeadLetters;
use super::groups::GroupRow;
use super::health::Health;
use super::response::NoResponse;
use super::rights::Sees;
use crate::record_json::DEAD_LETTER_PREFIX;
use ringmq::{ConnectedClient, Function, MessageType, ShardStatus};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// A shard stands out if it is busy for at least this share of the time, and for this many times the
/// share of others.
const BUSY: f64 = 0.6;
const BUSIER: f64 = 1.5;

/// What the cluster was like at a time.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// When the brokers were asked.
    pub at: Option<SystemTime>,
    /// Name of the cluster.
    pub cluster: String,
    /// The master of each replica set, online or not, sorted by name.
    pub brokers: Vec<BrokerRow>,
    /// All brokers, slaves too, with what they say of themselves.
    pub health: Health,
    /// The longest delay first.
    pub groups: Vec<GroupRow>,
    /// Sorted by name, those of the system too.
    pub topics: Vec<TopicRow>,
    /// Connected clients.
    pub clients: Vec<ConnectedClient>,
    /// Whether `clients` is complete: the user may see them, and all masters responded.
    pub are_clients_known: bool,
    /// Filter functions. `None`: a master did not respond, or none was asked.
    pub functions: Option<Vec<Function>>,
    /// Dead letters by group, also of groups that were deleted.
    pub letters: BTreeMap<String, DeadLetters>,
    /// Dead letters of the groups that exist.
    pub dead_letters: u64,
    /// Messages a second that arrive, and that consumers get.
    pub arrived: f64,
    /// See `arrived`.
    pub sent: f64,
    /// The cluster has access control.
    pub is_guarded: bool,
    /// What the user may see.
    pub sees: Sees,
}

/// A broker.
#[derive(Debug, Clone, Default)]
pub struct BrokerRow {
    /// Its name.
    pub name: String,
    /// `host:port`.
    pub address: String,
    /// Since when it has not responded. Its groups and topics are those of its last response.
    pub silent_since: Option<SystemTime>,
    /// Its shards, as of its last response.
    pub shards: Vec<ShardRow>,
    /// When its disk has no room for messages, if it fills as it did lately.
    pub full_in: Option<Duration>,
    /// How long it keeps messages of topics that say nothing else.
    pub retention: Option<Duration>,
    /// Why its groups and topics are unknown, although it is connected.
    pub failure: Option<NoResponse>,
}

/// A shard of a broker.
#[derive(Debug, Clone)]
pub struct ShardRow {
    /// What it says of itself.
    pub status: ShardStatus,
    /// Messages a second that arrive, and that consumers get.
    pub arrived: f64,
    /// See `arrived`.
    pub sent: f64,
    /// Share of the time in which its thread has work, from 0 to 1.
    pub busy: f64,
}

/// A topic, over all brokers.
#[derive(Debug, Clone, Default)]
pub struct TopicRow {
    /// Its name.
    pub name: String,
    /// Type of the messages that it takes.
    pub message_type: MessageType,
    /// It is a compacted topic.
    pub latest_per_key: bool,
    /// Number of brokers that have it.
    pub brokers: u64,
    /// Number of readable queues.
    pub queues: u64,
    /// How long messages are kept; `None`: the broker's default.
    pub retention: Option<Duration>,
    /// Some broker has another `retention`.
    pub retention_differs: bool,
    /// Messages that can be read, and their size.
    pub messages: u64,
    /// See `messages`.
    pub bytes: u64,
    /// Those of `messages` that are dead letters which were retried or discarded.
    pub handled: u64,
    /// Messages a second that arrive.
    pub arrived: f64,
    /// When the last message was stored.
    pub last_stored_at: Option<SystemTime>,
    /// How many groups read it, and the one with the longest delay.
    pub groups: u64,
    /// See `groups`.
    pub slowest: Option<(Arc<str>, Duration)>,
}

impl Snapshot {
    /// The lagging groups.
    pub fn late(&self) -> impl Iterator<Item = &GroupRow> {
        self.groups.iter().filter(|group| group.is_late())
    }

    /// The shard that is much busier than its neighbours: its broker, number and busy share, and the
    /// median share of the others.
    pub fn unusual_shard(&self) -> Option<(&str, u16, f64, f64)> {
        let of = |broker: &BrokerRow| broker.silent_since.is_none();
        let brokers = self.brokers.iter().filter(|broker| of(broker));
        let mut shards: Vec<(&str, u16, f64)> = brokers
            .flat_map(|broker| {
                let shards = broker.shards.iter();
                shards.map(|shard| (broker.name.as_str(), shard.status.shard, shard.busy))
            })
            .collect();
        shards.sort_by(|a, b| b.2.total_cmp(&a.2));
        let (broker, number, busy) = *shards.first()?;
        let median = shards.get(1..)?.get((shards.len() - 1) / 2)?.2;
        (busy >= BUSY && busy >= BUSIER * median).then_some((broker, number, busy, median))
    }

    /// How long topics keep messages that say nothing else, if all brokers agree.
    pub fn usual_retention(&self) -> Option<Duration> {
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

    /// Brokers that do not answer, and since when.
    pub fn away(&self) -> Vec<(String, SystemTime)> {
        let silent = |broker: &BrokerRow| Some((broker.name.clone(), broker.silent_since?));
        self.brokers.iter().filter_map(silent).collect()
    }
}

impl BrokerRow {
    /// Messages a second that arrive.
    pub fn arrived(&self) -> f64 {
        self.shards.iter().map(|shard| shard.arrived).sum()
    }

    /// Messages a second that consumers get.
    pub fn sent(&self) -> f64 {
        self.shards.iter().map(|shard| shard.sent).sum()
    }
}

impl TopicRow {
    /// Topics that the system made, for failed messages, for example.
    pub fn is_of_system(&self) -> bool {
        ["%RETRY%", DEAD_LETTER_PREFIX, "RMQ_SYS_"]
            .iter()
            .any(|prefix| self.name.starts_with(prefix))
    }
}
