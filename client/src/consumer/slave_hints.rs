//! What masters have told a consumer about fetching from their slaves.

use super::queue_assignment::BrokerShardKey;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

/// The epoch and the suggested slave from each master's last fetch response, by shard.
#[derive(Default)]
pub(super) struct SlaveReadHints(Mutex<HashMap<BrokerShardKey, SlaveReadHint>>);

#[derive(Default)]
pub(super) struct SlaveReadHint {
    /// The slave to fetch from next.
    pub(super) suggested_slave: Option<u32>,
    /// The epoch that the master writes.
    pub(super) master_epoch: u32,
}

impl SlaveReadHints {
    pub(super) fn lock(&self) -> MutexGuard<'_, HashMap<BrokerShardKey, SlaveReadHint>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    /// Whether a slave's response has the epoch of the last known master.
    pub(super) fn matches_master_epoch(&self, broker: &Arc<str>, shard: u16, epoch: u32) -> bool {
        let known =
            self.lock().get(&(Arc::clone(broker), shard)).map_or(0, |hint| hint.master_epoch);
        epoch == known
    }
}
