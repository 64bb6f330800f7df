//! A master's learners, over all its shards. Only the master knows them, and only while they are
//! connected.

use ringmq::ShardStatus;
use std::collections::BTreeMap;
use std::time::Duration;

/// One learner of a master.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LearnerSummary {
    /// `host:port`.
    pub address: String,
    /// The number of shards that it replicates now.
    pub connected_shards: usize,
    /// The sum of their lags.
    pub behind_bytes: u64,
    /// The longest of their lags.
    pub behind: Duration,
}

impl LearnerSummary {
    /// The learners of a master with these shards, sorted by address.
    pub fn of_shards(shards: &[ShardStatus]) -> Vec<LearnerSummary> {
        let mut all = BTreeMap::<_, LearnerSummary>::new();
        for part in shards.iter().flat_map(|shard| &shard.learners) {
            let learner = all.entry((&part.address, part.id)).or_default();
            learner.address.clone_from(&part.address);
            learner.connected_shards += 1;
            learner.behind_bytes = learner.behind_bytes.saturating_add(part.behind_bytes);
            learner.behind = learner.behind.max(part.behind);
        }
        all.into_values().collect()
    }
}
