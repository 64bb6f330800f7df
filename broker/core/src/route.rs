//! Routes, as a shard and the name servers exchange them.

use crate::peer::TopicSettings;
use ringmq_access::User;
use ringmq_schema::entries::FieldEntries;
use std::sync::Arc;

/// A change of a topic of this broker, for the name servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicChange {
    /// The topic id.
    pub id: u32,
    /// Registry version of the change.
    pub version: u64,
    /// Settings; of a deleted topic the last ones.
    pub settings: TopicSettings,
    /// Whether it was deleted.
    pub deleted: bool,
}

/// A change of a user, for the name servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserChange {
    /// The user name.
    pub name: String,
    /// Stamp of the change.
    pub changed_stamp: u64,
    /// `None`: the user was deleted.
    pub user: Option<Arc<User>>,
    /// The entries of the user's definition, which name servers merge.
    pub entries: FieldEntries,
}

/// One broker that has a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerRoute {
    /// The broker name.
    pub broker: String,
    /// 0: master.
    pub broker_id: u32,
    /// The topic's id on that broker.
    pub topic: u32,
    /// The broker's number of shards.
    pub shards: u16,
    /// Queues that can be read.
    pub read_queues: u32,
}

/// Every broker that has a topic, this one included once it is registered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicRoutes {
    /// The topic's name.
    pub topic: String,
    /// Sorted by broker name; empty: no broker is known to have the topic.
    pub brokers: Vec<BrokerRoute>,
}
