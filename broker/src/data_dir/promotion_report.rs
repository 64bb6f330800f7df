//! The result of a learner's promotion, which its directory stores before anything changes.

use serde::{Deserialize, Serialize};

/// What a promotion keeps. Times are milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromotionReport {
    /// The name of the replica set.
    pub broker: String,
    /// All shards have all that was acknowledged before this time, by the master's clock.
    pub complete_until_ms: i64,
    /// From when on the log was searched for moves.
    pub moves_since_ms: Option<i64>,
    /// The brokers to which queues have moved since then.
    pub moves: Vec<QueueHandover>,
    /// The shards, in the order of their numbers.
    pub shards: Vec<PromotedShard>,
}

/// The last time at which moves have handed messages over to one broker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueHandover {
    /// The name of that broker.
    pub target: String,
    /// By the master's clock.
    pub last_step_ms: i64,
}

/// What a promotion keeps of one shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromotedShard {
    /// The number of the shard.
    pub shard: u16,
    /// It has all that was acknowledged before this time, by the master's clock.
    pub complete_until_ms: i64,
    /// Store time of its newest record.
    pub newest_record_ms: Option<i64>,
    /// When the master last responded, by the learner's clock.
    pub last_contact_ms: i64,
    /// How much longer the master's log was then.
    pub lag_bytes: u64,
    /// When it deleted a topic or group, or handed a queue over, if shard 0 may not know of that.
    pub partial_change_ms: Option<i64>,
    /// The position at which its log ends.
    pub end: u64,
}
