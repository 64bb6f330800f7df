//! Puts settings in force: those that an operator changed here, and those of the replica set.

use super::executor::Executor;
use super::state::BrokerState;
use crate::config::BrokerConfig;
use crate::disk::memory::LogBlock;
use ringmq_core::Input;
use ringmq_core::settings::SharedSettings;
use std::sync::Arc;

impl BrokerState {
    /// Returns what tells a shard the settings in force.
    pub(super) fn settings_input(
        &self,
        config: &BrokerConfig,
        shard: u16,
    ) -> Input<'static, LogBlock> {
        let mut settings = config.shard(shard, self.shards(), self.data.log_id(shard));
        self.live.complete(&mut settings);
        Input::Settings(Box::new(settings))
    }

    /// Tells everything that reads settings.
    pub(super) fn settings_changed(&self) {
        let config = self.live.config();
        self.rooms.all().iter().for_each(|room| room.set(&config));
        (0..self.executors).for_each(|executor| self.mesh.ring(executor));
    }

    /// Keeps the settings of the replica set for the next start. This blocks the thread.
    pub(super) fn store_settings(&self) {
        // The log has them too, or the master tells them again.
        if let Err(error) = self.live.store() {
            tracing::warn!("the settings of the replica set are in force, but: {error:#}");
        }
    }
}

impl Executor {
    /// The replica set has these settings.
    pub(super) fn adopt_settings(&self, settings: Arc<SharedSettings>) {
        if !self.state.live.adopt(settings) {
            return;
        }
        self.state.settings_changed();
        // Its own thread: the executor's threads may be needed for the log.
        let (state, runtime) = (Arc::clone(&self.state), self.runtime.with_threads(1));
        self.tasks.spawn(async move { runtime.blocking(move || state.store_settings()).await });
    }
}
