//! What the name server remembers of brokers that are not connected, and of their users.
//!
//! Invariant: a broker is remembered until it is forgotten or retired, unless `remember_brokers` is set.

use super::{ClockReading, NamesrvService};
use crate::cluster_file::RememberedCluster;
use crate::unregistered_sets::UnregisteredMasters;

impl NamesrvService {
    /// Takes over what was stored before the start.
    pub(crate) fn restore(&mut self, cluster: RememberedCluster) -> anyhow::Result<()> {
        self.logs.known = cluster.logs;
        self.masterless_sets = UnregisteredMasters::new(cluster.masters);
        self.orphan_users_without_master();
        self.users.restore(&cluster.users)
    }

    /// Whether [`NamesrvService::take_cluster_to_store`] would return something.
    pub(crate) fn has_unstored_changes(&self) -> bool {
        self.taken_change_count != self.change_count()
    }

    /// Returns what is to be stored, if that has changed since the last call.
    pub(crate) fn take_cluster_to_store(&mut self) -> Option<RememberedCluster> {
        if !self.has_unstored_changes() {
            return None;
        }
        self.taken_change_count = self.change_count();
        Some(RememberedCluster {
            logs: self.logs.known.clone(),
            masters: self.masterless_sets.remembered().clone(),
            users: self.users.to_stored_tables(),
        })
    }

    /// Grows with each change of what is stored.
    fn change_count(&self) -> u64 {
        self.logs.change_count + self.masterless_sets.change_count() + self.users.change_count()
    }

    /// Forgets a master that is not connected, and frees its name for any log. Returns whether
    /// anything was known of it.
    pub(super) fn free_name(&mut self, name: &str, now: ClockReading) -> bool {
        let was_taken = self.logs.known.get(name).is_some_and(|known| known.log != 0);
        if was_taken {
            self.logs.decide(name, 0, now);
        }
        let was_offline = self.forget_offline(name, 0);
        let was_awaited =
            self.masterless_sets.stop_waiting_for(name, &self.table, self.controller.as_deref());
        self.orphan_users_without_master();
        was_taken || was_offline || was_awaited
    }

    fn orphan_users_without_master(&mut self) {
        if self.masterless_sets.remembered().is_empty() {
            self.users.mark_orphaned();
        }
    }

    /// Removes an offline broker from the routes. Returns whether there was one.
    pub(super) fn forget_offline(&mut self, name: &str, id: u32) -> bool {
        let changed = self.table.forget_offline_broker(&(name.to_owned(), id));
        self.notify_subscribers(changed.as_deref().unwrap_or_default());
        changed.is_some()
    }
}
