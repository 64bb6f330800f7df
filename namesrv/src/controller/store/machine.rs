//! The Raft state machine: the table of replica sets, and its snapshot.

use super::super::types::{ApplyResult, LogEntry, LogId, Membership, NodeId, RaftNode, Types};
use super::records::{self, RecordFile};
use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{
    AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, SnapshotMeta, StorageError,
    StorageIOError,
};
use ringmq_rules::table::ControllerTable;
use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// Metadata of a snapshot: its last log entry and the membership.
pub type RaftSnapshotMeta = SnapshotMeta<NodeId, RaftNode>;

#[derive(Debug, Clone, Default)]
struct AppliedState {
    table: ControllerTable,
    applied: Option<LogId>,
    membership: Membership,
    snapshot: Option<(RaftSnapshotMeta, Vec<u8>)>,
}

#[derive(Debug)]
struct StateMachineInner {
    path: PathBuf,
    state: Mutex<AppliedState>,
    table_changed: watch::Sender<()>,
    durable_snapshot_id: watch::Sender<Result<Option<LogId>, String>>,
}

/// Watches the last entry of the snapshot on disk, or why the next one could not be written.
#[derive(Debug, Clone)]
pub struct DurableSnapshotWatch(watch::Receiver<Result<Option<LogId>, String>>);

impl DurableSnapshotWatch {
    /// Waits until the snapshot on disk has this entry.
    pub async fn wait_for(&mut self, entry: LogId) -> io::Result<()> {
        let stored = self.0.wait_for(|last| !last.as_ref().is_ok_and(|last| *last < Some(entry)));
        stored.await.map_err(io::Error::other)?.clone().map(drop).map_err(io::Error::other)
    }
}

/// Applies committed Raft entries to the controller's table. Clones share one table.
#[derive(Debug, Clone)]
pub struct ControllerStateMachine(Arc<StateMachineInner>);

impl ControllerStateMachine {
    /// Opens the snapshot in this directory. It must have everything up to `purged`.
    pub fn open(directory: &Path, purged: Option<LogId>) -> io::Result<ControllerStateMachine> {
        let path = directory.join("snapshot");
        let mut state = AppliedState::default();
        if let [meta, data] = &records::read(&path)?.records[..] {
            let meta: RaftSnapshotMeta = serde_json::from_slice(meta)?;
            state.install(meta, data.clone())?;
        }
        if state.applied < purged {
            let text = format!("{} is missing, older than the log, or corrupt", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        let (changes, _) = watch::channel(());
        let (stored, _) = watch::channel(Ok(state.applied));
        Ok(ControllerStateMachine(Arc::new(StateMachineInner {
            path,
            state: Mutex::new(state),
            table_changed: changes,
            durable_snapshot_id: stored,
        })))
    }

    /// Replaces the snapshot in a directory that is not open.
    pub fn store_snapshot(
        directory: &Path,
        meta: &RaftSnapshotMeta,
        data: &[u8],
    ) -> io::Result<()> {
        write_snapshot(&directory.join("snapshot"), meta, data)
    }

    /// Returns a watch on the last entry of the snapshot on disk.
    pub fn watch_durable_snapshot(&self) -> DurableSnapshotWatch {
        DurableSnapshotWatch(self.0.durable_snapshot_id.subscribe())
    }

    /// Returns the newest snapshot.
    pub fn snapshot(&self) -> Option<(RaftSnapshotMeta, Vec<u8>)> {
        self.lock().snapshot.clone()
    }

    /// Calls `read` with the table. This takes a lock, so `read` must be short.
    pub fn with_table<T>(&self, read: impl FnOnce(&ControllerTable) -> T) -> T {
        read(&self.lock().table)
    }

    /// Returns the voters of the committed membership.
    pub fn voters(&self) -> BTreeMap<NodeId, RaftNode> {
        voters(self.lock().membership.membership())
    }

    /// Returns a receiver that notices each change of the table.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.0.table_changed.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, AppliedState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn persist_snapshot(&self, meta: &RaftSnapshotMeta, data: &[u8]) -> io::Result<()> {
        let written = write_snapshot(&self.0.path, meta, data);
        let stored = written.as_ref().map(|()| meta.last_log_id).map_err(io::Error::to_string);
        drop(self.0.durable_snapshot_id.send_replace(stored));
        written
    }
}

fn write_snapshot(path: &Path, meta: &RaftSnapshotMeta, data: &[u8]) -> io::Result<()> {
    // A snapshot that cannot be read would keep the name server from starting.
    serde_json::from_slice::<ControllerTable>(data)?;
    RecordFile::replace(path, &[serde_json::to_vec(meta)?, data.to_vec()]).map(drop)
}

/// Returns the voters of a membership with their nodes.
pub fn voters(group: &openraft::Membership<NodeId, RaftNode>) -> BTreeMap<NodeId, RaftNode> {
    group.voter_ids().filter_map(|id| Some((id, group.get_node(&id)?.clone()))).collect()
}

impl AppliedState {
    fn install(&mut self, meta: RaftSnapshotMeta, data: Vec<u8>) -> io::Result<()> {
        self.table = serde_json::from_slice(&data)?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.snapshot = Some((meta, data));
        Ok(())
    }
}

fn snapshot_write_error(meta: &RaftSnapshotMeta, error: &io::Error) -> StorageError<NodeId> {
    StorageIOError::write_snapshot(Some(meta.signature()), AnyError::new(error)).into()
}

impl RaftSnapshotBuilder<Types> for ControllerStateMachine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError<NodeId>> {
        let AppliedState { table, applied, membership, .. } = self.lock().clone();
        let snapshot_id =
            applied.map_or_else(String::new, |id| format!("{}-{}", id.leader_id, id.index));
        let meta =
            RaftSnapshotMeta { last_log_id: applied, last_membership: membership, snapshot_id };
        let data = serde_json::to_vec(&table).map_err(io::Error::from);
        let data = data.and_then(|data| self.persist_snapshot(&meta, &data).map(|()| data));
        let data = data.map_err(|error| snapshot_write_error(&meta, &error))?;
        self.lock().snapshot = Some((meta.clone(), data.clone()));
        Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(data)) })
    }
}

impl RaftStateMachine<Types> for ControllerStateMachine {
    type SnapshotBuilder = ControllerStateMachine;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), StorageError<NodeId>> {
        let state = self.lock();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<ApplyResult>, StorageError<NodeId>>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut state = self.lock();
        let mut apply_entry = |LogEntry { log_id, payload }| {
            state.applied = Some(log_id);
            match payload {
                EntryPayload::Blank => None,
                EntryPayload::Normal(proposal) => Some(state.table.apply(log_id.index, &proposal)),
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
        let applied = entries.into_iter().map(&mut apply_entry).collect();
        drop(state);
        self.0.table_changed.send_replace(());
        Ok(applied)
    }

    async fn get_snapshot_builder(&mut self) -> ControllerStateMachine {
        self.clone()
    }

    async fn begin_receiving_snapshot(
        &mut self,
    ) -> Result<Box<Cursor<Vec<u8>>>, StorageError<NodeId>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &RaftSnapshotMeta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError<NodeId>> {
        let data = snapshot.into_inner();
        let written = self.persist_snapshot(meta, &data);
        let installed = written.and_then(|()| self.lock().install(meta.clone(), data));
        installed.map_err(|error| snapshot_write_error(meta, &error))?;
        self.0.table_changed.send_replace(());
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

    struct TestStoreBuilder;

    impl StoreBuilder<Types, LogStore, ControllerStateMachine, TempDir> for TestStoreBuilder {
        async fn build(
            &self,
        ) -> Result<(TempDir, LogStore, ControllerStateMachine), StorageError<NodeId>> {
            let dir = tempfile::tempdir().unwrap();
            let log = LogStore::open(dir.path()).unwrap();
            let machine = ControllerStateMachine::open(dir.path(), None).unwrap();
            Ok((dir, log, machine))
        }
    }

    #[test]
    fn the_store_passes_the_librarys_own_tests() {
        Suite::test_all(TestStoreBuilder).unwrap();
    }
}
