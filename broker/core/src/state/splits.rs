//! Finds the split of a canary group, which is stored with its stable group.
//!
//! Invariant: a canary is known by its name, so it stays one if its group is deleted and created again.

use ringmq_schema::split::GroupSplit;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The splits of a registry that are not removed.
#[derive(Debug, Default)]
pub(crate) struct GroupSplits {
    /// By the id of the stable group.
    by_stable: BTreeMap<u32, Arc<GroupSplit>>,
    by_canary: BTreeMap<String, Arc<GroupSplit>>,
    /// Registry version of the last change of a split; 0: there was none.
    version: u64,
}

impl GroupSplits {
    /// Notes the split that a group has after a change.
    pub(super) fn update(&mut self, group: u32, split: Option<&Arc<GroupSplit>>, version: u64) {
        let split = split.filter(|split| !split.is_removed());
        if self.by_stable.get(&group) == split {
            return;
        }
        match split {
            Some(split) => self.by_stable.insert(group, Arc::clone(split)),
            None => self.by_stable.remove(&group),
        };
        // Two commands at once can give two splits one canary. The older one keeps it on all brokers.
        let mut all = Vec::from_iter(self.by_stable.values().cloned());
        all.sort_by_key(|split| std::cmp::Reverse(split.id));
        self.by_canary = all.into_iter().map(|it| (it.canary_group.clone(), it)).collect();
        self.version = version.max(self.version + 1);
    }

    /// Changes whenever a split does.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_stable.is_empty()
    }

    /// The split of which a group is the canary.
    pub(crate) fn of_canary(&self, name: &str) -> Option<&Arc<GroupSplit>> {
        self.by_canary.get(name)
    }

    /// A split that names this topic.
    pub(crate) fn of_topic(&self, name: &str) -> Option<&Arc<GroupSplit>> {
        self.by_stable.values().find(|split| split.topics.iter().any(|topic| topic == name))
    }

    /// The split of which a group is the canary or the stable group.
    pub(crate) fn of_group(&self, id: u32, name: &str) -> Option<&Arc<GroupSplit>> {
        self.of_canary(name).or_else(|| self.by_stable.get(&id))
    }
}
