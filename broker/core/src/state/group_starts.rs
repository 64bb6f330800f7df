//! The registry's records of when each group started to consume each topic. `groups/start_times.rs`
//! changes them.
//!
//! Invariants:
//! - each start is a change of its own, so its cost does not depend on the group's other topics;
//! - a start is forgotten with its group or its topic.

use crate::peer::{DefinitionOrigin, GroupStartTime, RegistryChange, RegistryOp};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The last start record of each group in each topic.
#[derive(Debug, Default)]
pub(crate) struct GroupStartTimes {
    by_version: BTreeMap<u64, Arc<GroupStartTime>>,
    version_by_topic_and_group: BTreeMap<String, BTreeMap<u32, u64>>,
}

impl GroupStartTimes {
    pub(crate) fn version(&self, group: u32, topic: &str) -> Option<u64> {
        self.version_by_topic_and_group.get(topic)?.get(&group).copied()
    }

    pub(crate) fn get(&self, group: u32, topic: &str) -> Option<&GroupStartTime> {
        self.by_version.get(&self.version(group, topic)?).map(Arc::as_ref)
    }

    /// When the group started in the topic; `None`: the group is not known to consume the topic.
    pub(crate) fn started_at_ms(&self, group: u32, topic: &str) -> Option<i64> {
        self.get(group, topic)?.consume_from_ms
    }

    pub(crate) fn iter_topic(&self, topic: &str) -> impl Iterator<Item = &GroupStartTime> {
        let versions =
            self.version_by_topic_and_group.get(topic).into_iter().flat_map(BTreeMap::values);
        versions.filter_map(|version| self.by_version.get(version).map(Arc::as_ref))
    }

    /// The group of each start.
    pub(crate) fn groups(&self) -> impl Iterator<Item = u32> {
        self.by_version.values().map(|start| start.group)
    }

    /// The changes after a version, in order.
    pub(crate) fn changes_since(&self, version: u64) -> impl Iterator<Item = RegistryChange> {
        self.by_version.range(version.saturating_add(1)..).map(|(version, start)| RegistryChange {
            entries: Default::default(),
            version: *version,
            origin: DefinitionOrigin::default(),
            change: RegistryOp::GroupStart(Arc::clone(start)),
        })
    }

    /// Applies a change, unless a newer one is known.
    pub(crate) fn apply_if_newer(&mut self, version: u64, start: &Arc<GroupStartTime>) {
        if self.version(start.group, &start.topic) > Some(version) {
            return;
        }
        // A master that has lost changes to corruption reuses their versions.
        if let Some(lost) = self.by_version.insert(version, Arc::clone(start))
            && let Some(groups) = self.version_by_topic_and_group.get_mut(&lost.topic)
        {
            groups.remove(&lost.group);
        }
        let groups = self.version_by_topic_and_group.entry(start.topic.clone()).or_default();
        if let Some(replaced) = groups.insert(start.group, version) {
            self.by_version.remove(&replaced);
        }
    }

    pub(crate) fn forget_topic(&mut self, topic: &str) {
        for version in self.version_by_topic_and_group.remove(topic).unwrap_or_default().values() {
            self.by_version.remove(version);
        }
    }

    pub(crate) fn forget_group(&mut self, group: u32) {
        self.version_by_topic_and_group.retain(|_, groups| {
            if let Some(version) = groups.remove(&group) {
                self.by_version.remove(&version);
            }
            !groups.is_empty()
        });
    }
}
