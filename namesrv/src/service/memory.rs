//! What the name server remembers of brokers that are not connected, and of their users.
//!
//! Invariant: a broker is remembered until it is forgotten or retired, unless `remember_brokers` is set.

use super::NamesrvService;
use crate::cluster_file::RememberedCluster;
use crate::route::{LogStanding, TopicRouteSnapshot};
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;

impl NamesrvService {
    /// Takes over what was stored before the start.
    pub(crate) fn restore(&mut self, cluster: RememberedCluster) -> anyhow::Result<()> {
        self.logs.known = cluster.logs;
        self.masterless_sets.remembered = cluster.masters;
        self.users.restore(&cluster.users)
    }

    /// Whether [`NamesrvService::take_cluster_to_store`] would return something.
    pub(crate) fn has_unstored_changes(&self) -> bool {
        self.has_unstored_changes
    }

    /// Returns what is to be stored, if that may have changed since the last call.
    pub(crate) fn take_cluster_to_store(&mut self) -> Option<RememberedCluster> {
        std::mem::take(&mut self.has_unstored_changes).then(|| RememberedCluster {
            logs: self.logs.known.clone(),
            masters: self.masterless_sets.remembered.clone(),
            users: self.users.to_stored_tables(),
        })
    }

    /// The brokers in the ordering layouts of these routes that are expected back, although their topics
    /// are not known here. Producers would otherwise send their message groups to other queues.
    pub(super) fn awaited_masters(&self, routes: &[Arc<TopicRouteSnapshot>]) -> BTreeSet<Arc<str>> {
        let placeholders = LazyCell::new(|| {
            self.masterless_sets.placeholder_masters(&self.table, self.controller.as_deref())
        });
        let mut awaited = BTreeSet::new();
        for layout in routes.iter().filter_map(|route| route.ordering_layout()) {
            for (name, _) in layout.brokers() {
                let is_awaited = match self.table.master(name) {
                    Some(master) => matches!(master.log_standing, LogStanding::Unconfirmed),
                    None => placeholders.iter().any(|it| it.name.as_str() == &**name),
                };
                if is_awaited {
                    awaited.insert(Arc::clone(name));
                }
            }
        }
        awaited
    }

    /// Forgets a broker that is not connected. Returns whether clients were waiting for it.
    pub(super) fn forget_offline(&mut self, name: &str, id: u32) -> bool {
        self.has_unstored_changes = true;
        let changed = self.table.forget_offline_broker(&(name.to_owned(), id));
        self.notify_subscribers(changed.as_deref().unwrap_or_default());
        let was_unregistered = id == 0
            && self.masterless_sets.stop_waiting_for(name, &self.table, self.controller.as_deref());
        changed.is_some() || was_unregistered
    }
}
