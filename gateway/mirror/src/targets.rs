//! The topics and groups of this cluster that hold copies. One that is deleted takes its copies with it, and
//! has another ID if it is created again.
//!
//! Invariant: a topic or group counts as deleted only if its own broker reports that, and never
//! because the broker is offline.

use anyhow::Context as _;
use ringmq::Admin;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum TargetKind {
    Topic,
    Group,
}

/// A topic or group that holds copies, on one broker of the target cluster.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TargetTopicOrGroup {
    pub(super) kind: TargetKind,
    pub(super) name: String,
    pub(super) broker: String,
    pub(super) id: u32,
}

type IdsByName = HashMap<String, u32>;

/// The targets that this run has used, as it first saw them.
pub(super) struct TargetDeletionDetector {
    admin: Admin,
    first_seen_ids: RefCell<BTreeMap<(String, TargetKind), IdsByName>>,
}

impl TargetDeletionDetector {
    pub(super) fn new(admin: Admin) -> TargetDeletionDetector {
        TargetDeletionDetector { admin, first_seen_ids: RefCell::default() }
    }

    async fn list_ids(
        &self,
        broker: &str,
        kind: TargetKind,
        prefix: &str,
    ) -> ringmq::Result<IdsByName> {
        match kind {
            TargetKind::Topic => ringmq::gateway::topic_ids(&self.admin, broker, prefix).await,
            TargetKind::Group => ringmq::gateway::group_ids(&self.admin, broker, prefix).await,
        }
    }

    /// The ID of a topic or group, unless the broker does not have it.
    pub(super) async fn first_seen_id(
        &self,
        broker: &str,
        kind: TargetKind,
        name: &str,
    ) -> anyhow::Result<Option<u32>> {
        let key = (broker.to_owned(), kind);
        if let Some(id) = self.first_seen_ids.borrow().get(&key).and_then(|ids| ids.get(name)) {
            return Ok(Some(*id));
        }
        let listed = self.list_ids(broker, kind, name).await;
        let found =
            listed.with_context(|| format!("asking broker {broker} of RingMQ"))?.remove(name);
        let mut seen = self.first_seen_ids.borrow_mut();
        Ok(found.map(|id| *seen.entry(key).or_default().entry(name.to_owned()).or_insert(id)))
    }

    /// Starts tracking a topic or group. Fails if it does not exist.
    pub(super) async fn track(
        &self,
        broker: &str,
        kind: TargetKind,
        name: &str,
    ) -> anyhow::Result<TargetTopicOrGroup> {
        let id = self.first_seen_id(broker, kind, name).await?;
        let id = id.with_context(|| format!("{name} does not exist on broker {broker} here"))?;
        Ok(TargetTopicOrGroup { kind, name: name.to_owned(), broker: broker.to_owned(), id })
    }

    /// The targets that were deleted since this run first saw them.
    pub(super) async fn deleted_since_first_seen(&self) -> Vec<(TargetKind, String)> {
        // Cloned, because a listing may miss a target that is first seen while the request is in
        // flight.
        let seen = self.first_seen_ids.borrow().clone();
        let comparing = seen.into_iter().map(async |((broker, kind), ids)| {
            let Ok(present) = self.list_ids(&broker, kind, "").await else { return Vec::new() };
            let gone = ids.into_iter().filter(|(name, id)| present.get(name) != Some(id));
            gone.map(|(name, _)| (kind, name)).collect()
        });
        futures_util::future::join_all(comparing).await.concat()
    }
}
