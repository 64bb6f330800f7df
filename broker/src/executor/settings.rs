//! Applies changed settings: those that an operator changed here, and those of the replica set.

use super::executor::Executor;
use super::state::BrokerState;
use crate::config::BrokerConfig;
use ringmq_core::Input;
use ringmq_core::settings::ReplicaSetSettings;
use std::sync::Arc;

impl BrokerState {
    /// Returns the input that passes the effective settings to a shard.
    pub(super) fn settings_input(&self, config: &BrokerConfig, shard: u16) -> Input<'static> {
        let mut settings =
            config.to_shard_config(shard, self.shards(), self.data_dir.log_id(shard));
        self.live_config.fill_shard_config(&mut settings);
        Input::Settings(Box::new(settings))
    }

    /// Updates the minimum free space, and wakes the executors to load the new settings.
    pub(super) fn broadcast_settings(&self) {
        let config = self.live_config.config();
        self.disk_spaces.all().iter().for_each(|space| space.set_min_free(&config));
        (0..self.executors).for_each(|executor| self.mesh.wake(executor));
    }

    /// Persists the settings of the replica set for the next start. This blocks the thread.
    pub(super) fn persist_replica_set_settings(&self) {
        // A failure loses nothing: the log has the settings too, or the master sends them again.
        if let Err(error) = self.live_config.persist() {
            tracing::warn!("the settings of the replica set are in force, but: {error:#}");
        }
    }
}

impl Executor {
    /// Applies the replica set's settings if they are new, and persists them in the background.
    pub(super) fn adopt_replica_set_settings(&self, settings: Arc<ReplicaSetSettings>) {
        if !self.state.live_config.adopt_replica_set_settings(settings) {
            return;
        }
        self.state.broadcast_settings();
        // Use a dedicated thread: the executor's threads may be needed for the log.
        let state = Arc::clone(&self.state);
        let runtime = self.runtime.with_own_thread_pool(1);
        self.tasks.spawn(async move {
            runtime.blocking(move || state.persist_replica_set_settings()).await
        });
    }
}
