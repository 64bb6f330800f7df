//! Filter functions, and the names of those that were deleted.
//!
//! Invariant: as with users, the newest change wins, so a deletion is remembered. Above
//! [`DELETIONS_MAX`], the oldest ones are forgotten.

use crate::peer::{FunctionModule, RegistryChange, RegistryOp};
use ringmq_schema::placement::mix_bits;
use std::collections::BTreeMap;
use std::sync::Arc;

const DELETIONS_MAX: usize = 1_000;

/// The last change of each filter function, by name.
#[derive(Debug, Default)]
pub(crate) struct FunctionRegistry {
    last_change_by_name: BTreeMap<String, RegistryChange>,
    digest: u64,
}

impl FunctionRegistry {
    pub(crate) fn last_change(&self, name: &str) -> Option<&RegistryChange> {
        self.last_change_by_name.get(name)
    }

    /// The last change of every function, including deletions, sorted by name.
    pub(crate) fn changes(&self) -> impl Iterator<Item = &RegistryChange> {
        self.last_change_by_name.values()
    }

    /// The changes after a version, in order.
    pub(crate) fn changes_since(&self, version: u64) -> Vec<&RegistryChange> {
        let mut newer: Vec<_> = self.changes().filter(|change| change.version > version).collect();
        newer.sort_unstable_by_key(|change| change.version);
        newer
    }

    pub(crate) fn module(&self, name: &str) -> Option<&Arc<FunctionModule>> {
        module_of(self.last_change(name)?)
    }

    /// The functions that exist, sorted by name.
    pub(crate) fn modules(&self) -> impl Iterator<Item = (&str, &Arc<FunctionModule>)> {
        self.last_change_by_name
            .iter()
            .filter_map(|(name, change)| Some((&**name, module_of(change)?)))
    }

    /// A digest that changes whenever a function's code does. A counter would repeat when a slave
    /// rebuilds its tables.
    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// Applies a change, unless a newer one is known.
    pub(crate) fn apply_if_newer(&mut self, name: &str, change: &RegistryChange) {
        if self.last_change(name).is_some_and(|known| known.version > change.version) {
            return;
        }
        self.last_change_by_name.insert(name.to_owned(), change.clone());
        let deleted =
            self.last_change_by_name.iter().filter(|(_, change)| module_of(change).is_none());
        if deleted.clone().count() > DELETIONS_MAX
            && let Some((oldest, _)) = deleted.min_by_key(|(_, change)| change.version)
        {
            self.last_change_by_name.remove(&oldest.clone());
        }
        let bytes = self.modules().flat_map(|(name, module)| name.bytes().chain(module.sha256));
        self.digest = bytes.fold(0, |digest, byte| mix_bits(digest ^ u64::from(byte)));
    }
}

fn module_of(change: &RegistryChange) -> Option<&Arc<FunctionModule>> {
    match &change.change {
        RegistryOp::Function { module, .. } => module.as_ref(),
        _ => None,
    }
}
