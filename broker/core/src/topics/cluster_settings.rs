//! Merges the cluster's settings of another broker into those of this replica set.
//!
//! Invariant: for each setting the newest command wins, including one that removes it.

use super::changes::RegistryCoordinator;
use super::definitions::MergeOutcome;
use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::peer::{DefinitionOrigin, RegistryOp};
use crate::settings::ReplicaSetSettings;
use std::sync::Arc;

/// No broker has more, and their record must fit into a segment.
const ENCODED_BYTES_MAX: usize = 4096;

/// The part of a replica set's settings that other brokers get, if there is any.
pub(super) fn encode_cluster_settings(settings: &ReplicaSetSettings) -> Option<Vec<u8>> {
    let shared = ReplicaSetSettings { cluster: settings.cluster.clone(), ..Default::default() };
    (!shared.cluster.is_empty()).then(|| shared.to_bytes())
}

impl RegistryCoordinator {
    pub(super) fn merge_cluster_settings(
        &mut self,
        cx: &mut ShardContext,
        encoded: &[u8],
        out: &mut Outbox,
    ) -> MergeOutcome {
        let Some(theirs) = ReplicaSetSettings::from_bytes(encoded) else {
            return MergeOutcome::Unchanged;
        };
        let mut next = cx.newest_settings().clone();
        for (name, setting) in theirs.cluster {
            let known = next.cluster.entry(name).or_default();
            *known = setting.max(known.clone());
        }
        let is_too_long =
            encode_cluster_settings(&next).is_some_and(|it| it.len() > ENCODED_BYTES_MAX);
        if next == *cx.newest_settings() || is_too_long {
            return MergeOutcome::Unchanged;
        }
        next.version = next.version.saturating_add(1);
        let change = RegistryOp::ReplicaSetSettings(Arc::new(next));
        self.submit_change(cx, DefinitionOrigin::default(), change, None, out);
        MergeOutcome::Changed
    }
}
