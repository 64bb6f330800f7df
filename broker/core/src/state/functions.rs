//! Filter functions, and the names of those that were deleted.
//!
//! Invariant: as with users, the newest change counts, so a deletion is remembered. Above
//! [`DELETIONS_MAX`], the oldest ones are forgotten.

use crate::peer::{Change, FunctionModule, RegistryChange};
use ringmq_schema::placement::mix;
use std::collections::BTreeMap;
use std::sync::Arc;

const DELETIONS_MAX: usize = 1_000;

/// The last change of each name.
#[derive(Debug, Default)]
pub(crate) struct Functions {
    changes: BTreeMap<String, RegistryChange>,
    digest: u64,
}

impl Functions {
    pub(crate) fn change(&self, name: &str) -> Option<&RegistryChange> {
        self.changes.get(name)
    }

    /// Deletions too, sorted by name.
    pub(crate) fn changes(&self) -> impl Iterator<Item = &RegistryChange> {
        self.changes.values()
    }

    /// The changes after a version, in order.
    pub(crate) fn since(&self, version: u64) -> Vec<&RegistryChange> {
        let mut news: Vec<_> = self.changes().filter(|change| change.version > version).collect();
        news.sort_unstable_by_key(|change| change.version);
        news
    }

    pub(crate) fn module(&self, name: &str) -> Option<&Arc<FunctionModule>> {
        module_of(self.change(name)?)
    }

    /// The functions that exist, sorted by name.
    pub(crate) fn modules(&self) -> impl Iterator<Item = (&str, &Arc<FunctionModule>)> {
        self.changes.iter().filter_map(|(name, change)| Some((&**name, module_of(change)?)))
    }

    /// Changes whenever a name gets other code. A counter would repeat when a slave rebuilds its tables.
    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// Takes over a change, unless a newer one is known.
    pub(crate) fn put(&mut self, name: &str, change: &RegistryChange) {
        if self.change(name).is_some_and(|known| known.version > change.version) {
            return;
        }
        self.changes.insert(name.to_owned(), change.clone());
        let deleted = self.changes.iter().filter(|(_, change)| module_of(change).is_none());
        if deleted.clone().count() > DELETIONS_MAX
            && let Some((oldest, _)) = deleted.min_by_key(|(_, change)| change.version)
        {
            self.changes.remove(&oldest.clone());
        }
        let bytes = self.modules().flat_map(|(name, module)| name.bytes().chain(module.sha256));
        self.digest = bytes.fold(0, |digest, byte| mix(digest ^ u64::from(byte)));
    }
}

fn module_of(change: &RegistryChange) -> Option<&Arc<FunctionModule>> {
    match &change.change {
        Change::Function { module, .. } => module.as_ref(),
        _ => None,
    }
}
