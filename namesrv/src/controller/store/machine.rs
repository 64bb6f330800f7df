//! The Raft state machine: the table of replica sets, and its snapshot.

use super::super::encoding::EncodedSnapshotMeta;
use super::super::types::{
    ApplyResult, LogEntry, LogId, Membership, NodeId, RaftGroup, RaftNode, RaftSnapshot,
    RaftSnapshotMeta, Types,
};
use super::records::{self, RecordFile};
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use ringmq_rules::table::ControllerTable;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// Handle to the running Raft node.
pub type Raft = openraft::Raft<Types, ControllerStateMachine>;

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
            let meta: EncodedSnapshotMeta = serde_json::from_slice(meta)?;
            state.install(meta.try_into()?, data.clone())?;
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
    let meta = serde_json::to_vec(&EncodedSnapshotMeta::from(meta))?;
    RecordFile::replace(path, &[meta, data.to_vec()]).map(drop)
}

/// Returns the voters of a membership with their nodes.
pub fn voters(group: &RaftGroup) -> BTreeMap<NodeId, RaftNode> {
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

    fn apply(&mut self, LogEntry { log_id, payload }: LogEntry) -> ApplyResult {
        self.applied = Some(log_id);
        match payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(proposal) => Some(self.table.apply(log_id.index, &proposal)),
            EntryPayload::Membership(membership) => {
                if self.table.group == 0 {
                    let disks = membership.nodes().map(|(_, node)| node.disk);
                    self.table.group = disks.fold(0, |all, disk| all ^ disk);
                }
                self.membership = Membership::new(Some(log_id), membership);
                None
            }
        }
    }
}

impl RaftSnapshotBuilder<Types> for ControllerStateMachine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        let AppliedState { table, applied, membership, .. } = self.lock().clone();
        let meta = RaftSnapshotMeta { last_log_id: applied, last_membership: membership };
        let data = serde_json::to_vec(&table)?;
        self.persist_snapshot(&meta, &data)?;
        self.lock().snapshot = Some((meta.clone(), data.clone()));
        Ok(RaftSnapshot { meta, snapshot: data })
    }
}

impl RaftStateMachine<Types> for ControllerStateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = ControllerStateMachine;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        let state = self.lock();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let result = self.lock().apply(entry);
            if let Some(responder) = responder {
                responder.send(result);
            }
        }
        self.0.table_changed.send_replace(());
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> ControllerStateMachine {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &RaftSnapshotMeta, data: Vec<u8>) -> io::Result<()> {
        self.persist_snapshot(meta, &data)?;
        self.lock().install(meta.clone(), data)?;
        self.0.table_changed.send_replace(());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        Ok(self.snapshot().map(|(meta, snapshot)| RaftSnapshot { meta, snapshot }))
    }
}

#[cfg(test)]
mod tests {
    use super::super::log::LogStore;
    use super::*;
    use openraft::StorageError;
    use openraft::testing::log::{StoreBuilder, Suite};
    use tempfile::TempDir;

    struct TestStoreBuilder;

    impl StoreBuilder<Types, LogStore, ControllerStateMachine, TempDir> for TestStoreBuilder {
        async fn build(
            &self,
        ) -> Result<(TempDir, LogStore, ControllerStateMachine), StorageError<Types>> {
            let dir = tempfile::tempdir().unwrap();
            let log = LogStore::open(dir.path()).unwrap();
            let machine = ControllerStateMachine::open(dir.path(), None).unwrap();
            Ok((dir, log, machine))
        }
    }

    #[tokio::test]
    async fn the_store_passes_the_librarys_own_tests() {
        Suite::test_all(TestStoreBuilder).await.unwrap();
    }
}
