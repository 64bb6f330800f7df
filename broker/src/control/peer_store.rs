//! The broker's [`PeerBrokers`], shared between threads, and the files with their names, one on each line.
//!
//! Invariant: the lock of the peers is never held while the file is written.

use super::shared::lock;
use crate::clock::BrokerUptimeClock;
use crate::data_dir::{PEERS, REMOVED_PEERS};
use crate::directory::replace_file;
use anyhow::Context;
use ringmq_core::metadata_sync::PeerBrokers;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Shares the broker's peers between threads, and stores their names.
#[derive(Debug, Default)]
pub(crate) struct PeerBrokerStore {
    clock: BrokerUptimeClock,
    peers: Mutex<PeerBrokers>,
    /// Path of the peers file. The lock is held while the file is written.
    file: Mutex<Option<PathBuf>>,
    names_on_disk: Mutex<BTreeSet<String>>,
    removed_names_on_disk: Mutex<BTreeSet<String>>,
    /// Notified when a name server starts or stops listing the broker, because an admin command may
    /// have missed it.
    pub(super) resync_needed: Notify,
    /// The operator lets functions be called although a deploy may be missing.
    pub(crate) allows_unconfirmed_functions: AtomicBool,
}

impl PeerBrokerStore {
    /// Reads the file. See [`PeerBrokers::new`] for `waits`.
    pub(super) fn open(&self, file: Option<PathBuf>, waits: bool) -> anyhow::Result<()> {
        let (names, removed) = match &file {
            Some(path) => (read_names(path)?, read_names(&path.with_file_name(REMOVED_PEERS))?),
            None => Default::default(),
        };
        *self.peers() = PeerBrokers::new(&names, waits, self.now_us());
        self.peers().merge_removed(removed.difference(&names).map(String::as_str));
        *lock(&self.removed_names_on_disk) = removed;
        *lock(&self.names_on_disk) = names;
        *lock(&self.file) = file;
        Ok(())
    }

    pub(super) fn now_us(&self) -> u64 {
        self.clock.elapsed_us()
    }

    pub(crate) fn peers(&self) -> MutexGuard<'_, PeerBrokers> {
        lock(&self.peers)
    }

    /// Calls a function with the peers and the time.
    pub(crate) fn with_peers<T>(&self, work: impl FnOnce(&mut PeerBrokers, u64) -> T) -> T {
        work(&mut self.peers(), self.now_us())
    }

    /// Returns the peer names that are on disk.
    pub(crate) fn stored_names(&self) -> BTreeSet<String> {
        lock(&self.names_on_disk).clone()
    }

    pub(super) fn are_files_up_to_date(&self) -> bool {
        let (names, removed) = self.with_peers(|peers, _| (peers.names(), peers.removed().clone()));
        names == self.stored_names() && removed == *lock(&self.removed_names_on_disk)
    }

    /// Writes the files that are outdated. This blocks the thread.
    pub(crate) fn store(&self) -> anyhow::Result<()> {
        let file = lock(&self.file);
        let (names, removed) = self.with_peers(|peers, _| (peers.names(), peers.removed().clone()));
        let files = [
            (REMOVED_PEERS, removed, &self.removed_names_on_disk),
            (PEERS, names, &self.names_on_disk),
        ];
        for (name, names, stored) in files {
            if let Some(path) = file.as_ref().filter(|_| names != *lock(stored)) {
                let text: String = names.iter().flat_map(|name| [name, "\n"]).collect();
                replace_file(&path.with_file_name(name), &text)?;
            }
            *lock(stored) = names;
        }
        Ok(())
    }
}

fn read_names(path: &Path) -> anyhow::Result<BTreeSet<String>> {
    let text = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    Ok(text.split_whitespace().map(str::to_owned).collect())
}
