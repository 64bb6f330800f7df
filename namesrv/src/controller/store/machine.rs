//! The table of sets that the Raft log leads to, and its snapshot.

use super::super::types::{Applied, LogEntry, LogId, Membership, Node, NodeId, Types};
use super::records::{self, Records};
use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{
    AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, SnapshotMeta, StorageError,
    StorageIOError,
};
use ringmq_rules::table::Table;
use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// What a snapshot says of itself.
pub type Meta = SnapshotMeta<NodeId, Node>;

#[derive(Debug, Clone, Default)]
struct State {
    table: Table,
    applied: Option<LogId>,
    membership: Membership,
    snapshot: Option<(Meta, Vec<u8>)>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    state: Mutex<State>,
    changes: watch::Sender<()>,
    stored: watch::Sender<Result<Option<LogId>, String>>,
}

/// The last entry of the snapshot on disk, or why the next one could not be written.
#[derive(Debug, Clone)]
pub struct Stored(watch::Receiver<Result<Option<LogId>, String>>);

impl Stored {
    /// Waits until the snapshot on disk has this entry.
    pub async fn wait_for(&mut self, entry: LogId) -> io::Result<()> {
        let stored = self.0.wait_for(|last| !last.as_ref().is_ok_and(|last| *last < Some(entry)));
        stored.await.map_err(io::Error::other)?.clone().map(drop).map_err(io::Error::other)
    }
}

/// See the module. Clones share one table.
#[derive(Debug, Clone)]
pub struct Machine(Arc<Inner>);

impl Machine {
    /// Opens the snapshot in this directory. It must have everything up to `purged`.
    pub fn open(directory: &Path, purged: Option<LogId>) -> io::Result<Machine> {
        let path = directory.join("snapshot");
        let mut state = State::default();
        if let [meta, data] = &records::read(&path)?.records[..] {
            let meta: Meta = serde_json::from_slice(meta)?;
            state.install(meta, data.clone())?;
        }
        if state.applied < purged {
            let text = format!("{} is missing, older than the log, or corrupt", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        let (changes, _) = watch::channel(());
        let (stored, _) = watch::channel(Ok(state.applied));
        Ok(Machine(Arc::new(Inner { path, state: Mutex::new(state), changes, stored })))
    }

    /// Replaces the snapshot in a directory that is not open.
    pub fn store(directory: &Path, meta: &Meta, data: &[u8]) -> io::Result<()> {
        write(&directory.join("snapshot"), meta, data)
    }

    /// Returns what follows the snapshot on disk.
    pub fn stored(&self) -> Stored {
        Stored(self.0.stored.subscribe())
    }

    /// Returns the newest snapshot.
    pub fn snapshot(&self) -> Option<(Meta, Vec<u8>)> {
        self.lock().snapshot.clone()
    }

    /// Looks at the table. This takes a lock, so `look` must be short.
    pub fn table<T>(&self, look: impl FnOnce(&Table) -> T) -> T {
        look(&self.lock().table)
    }

    /// Returns the name servers that vote, as a majority agreed on them.
    pub fn voters(&self) -> BTreeMap<NodeId, Node> {
        voters(self.lock().membership.membership())
    }

    /// Returns a receiver that notices each change of the table.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self, meta: &Meta, data: &[u8]) -> io::Result<()> {
        let written = write(&self.0.path, meta, data);
        let stored = written.as_ref().map(|()| meta.last_log_id).map_err(io::Error::to_string);
        drop(self.0.stored.send_replace(stored));
        written
    }
}

fn write(path: &Path, meta: &Meta, data: &[u8]) -> io::Result<()> {
    // A snapshot that cannot be read would keep the name server from starting.
    serde_json::from_slice::<Table>(data)?;
    Records::replace(path, &[serde_json::to_vec(meta)?, data.to_vec()]).map(drop)
}

/// Returns the voters of a group with their nodes.
pub fn voters(group: &openraft::Membership<NodeId, Node>) -> BTreeMap<NodeId, Node> {
    group.voter_ids().filter_map(|id| Some((id, group.get_node(&id)?.clone()))).collect()
}

impl State {
    fn install(&mut self, meta: Meta, data: Vec<u8>) -> io::Result<()> {
        self.table = serde_json::from_slice(&data)?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.snapshot = Some((meta, data));
        Ok(())
    }
}

fn failed(meta: &Meta, error: &io::Error) -> StorageError<NodeId> {
    StorageIOError::write_snapshot(Some(meta.signature()), AnyError::new(error)).into()
}

impl RaftSnapshotBuilder<Types> for Machine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError<NodeId>> {
        let State { table, applied, membership, .. } = self.lock().clone();
        let snapshot_id =
            applied.map_or_else(String::new, |id| format!("{}-{}", id.leader_id, id.index));
        let meta = Meta { last_log_id: applied, last_membership: membership, snapshot_id };
        let data = serde_json::to_vec(&table).map_err(io::Error::from);
        let data = data.and_then(|data| self.write(&meta, &data).map(|()| data));
        let data = data.map_err(|error| failed(&meta, &error))?;
        self.lock().snapshot = Some((meta.clone(), data.clone()));
        Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(data)) })
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Machine;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), StorageError<NodeId>> {
        let state = self.lock();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Applied>, StorageError<NodeId>>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut state = self.lock();
        let mut take = |LogEntry { log_id, payload }| {
            state.applied = Some(log_id);
            match payload {
                EntryPayload::Blank => None,
                EntryPayload::Normal(order) => Some(state.table.apply(log_id.index, &order)),
                EntryPayload::Membership(membership) => {
                    if state.table.group == 0 {
                        let disks = membership.nodes().map(|(_, node)| node.disk);
                        state.table.group = disks.fold(0, |all, disk| all ^ disk);
                    }
                    state.membership = Membership::new(Some(log_id), membership);
                    None
                }
            }
        };
        let applied = entries.into_iter().map(&mut take).collect();
        drop(state);
        self.0.changes.send_replace(());
        Ok(applied)
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        self.clone()
    }

    async fn begin_receiving_snapshot(
        &mut self,
    ) -> Result<Box<Cursor<Vec<u8>>>, StorageError<NodeId>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &Meta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError<NodeId>> {
        let data = snapshot.into_inner();
        let written = self.write(meta, &data);
        let installed = written.and_then(|()| self.lock().install(meta.clone(), data));
        installed.map_err(|error| failed(meta, &error))?;
        self.0.changes.send_replace(());
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<Snapshot<Types>>, StorageError<NodeId>> {
        let snapshot = self.snapshot();
        Ok(snapshot.map(|(meta, data)| Snapshot { meta, snapshot: Box::new(Cursor::new(data)) }))
    }
}

#[cfg(test)]
mod tests {
    use super::super::log::LogStore;
    use super::*;
    use openraft::testing::{StoreBuilder, Suite};
    use tempfile::TempDir;

    struct Builder;

    impl StoreBuilder<Types, LogStore, Machine, TempDir> for Builder {
        async fn build(&self) -> Result<(TempDir, LogStore, Machine), StorageError<NodeId>> {
            let folder = tempfile::tempdir().unwrap();
            let log = LogStore::open(folder.path()).unwrap();
            let machine = Machine::open(folder.path(), None).unwrap();
            Ok((folder, log, machine))
        }
    }

    #[test]
    fn the_store_passes_the_librarys_own_tests() {
        Suite::test_all(Builder).unwrap();
    }
}
