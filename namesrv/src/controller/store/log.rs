//! The Raft log: votes and entries in one file, and in memory.

use super::super::encoding::{EncodedEntry, EncodedLogId, EncodedVote};
use super::super::types::{LogEntry, LogId, Types, Vote};
use super::machine::DurableSnapshotWatch;
use super::records::RecordFile;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

#[derive(Debug, Serialize, Deserialize)]
enum RaftLogRecord {
    Vote(EncodedVote),
    Entry(EncodedEntry),
    /// Discards the entries from this index on.
    Truncate(u64),
    /// Entries up to this one are in the snapshot.
    Purge(EncodedLogId),
    /// Entries up to this one are committed. A stale value does no harm.
    Committed(Option<EncodedLogId>),
}

#[derive(Debug, Default)]
struct RaftLogState {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    entries: BTreeMap<u64, LogEntry>,
}

impl RaftLogState {
    fn apply(&mut self, record: RaftLogRecord) -> io::Result<()> {
        match record {
            RaftLogRecord::Vote(vote) => self.vote = Some(vote.into()),
            RaftLogRecord::Entry(entry) => {
                let entry = LogEntry::try_from(entry)?;
                self.entries.insert(entry.log_id.index, entry);
            }
            RaftLogRecord::Truncate(from) => drop(self.entries.split_off(&from)),
            RaftLogRecord::Purge(upto) => {
                let upto = LogId::from(upto);
                self.entries = self.entries.split_off(&(upto.index + 1));
                self.purged = Some(upto);
            }
            RaftLogRecord::Committed(committed) => self.committed = committed.map(Into::into),
        }
        Ok(())
    }

    /// The records of a compacted file with the same state.
    fn to_records(&self) -> Vec<RaftLogRecord> {
        let vote = self.vote.map(Into::into).map(RaftLogRecord::Vote);
        let purged = self.purged.map(Into::into).map(RaftLogRecord::Purge);
        let entries = self.entries.values().cloned().map(Into::into).map(RaftLogRecord::Entry);
        let committed = RaftLogRecord::Committed(self.committed.map(Into::into));
        vote.into_iter().chain(purged).chain(entries).chain([committed]).collect()
    }
}

#[derive(Debug)]
struct LogStoreInner {
    path: PathBuf,
    file: RecordFile,
    state: RaftLogState,
}

/// Durable storage for Raft's votes and log entries. Clones share one log.
#[derive(Debug, Clone)]
pub struct LogStore {
    inner: Arc<Mutex<LogStoreInner>>,
    snapshot: Option<DurableSnapshotWatch>,
}

fn encode(records: &[RaftLogRecord]) -> io::Result<Vec<Vec<u8>>> {
    records.iter().map(|record| serde_json::to_vec(record).map_err(io::Error::other)).collect()
}

impl LogStore {
    /// Opens the log in this directory.
    pub fn open(directory: &Path) -> io::Result<LogStore> {
        let path = directory.join("log");
        let (file, records) = RecordFile::open(&path)?;
        let mut state = RaftLogState::default();
        for record in records {
            state.apply(serde_json::from_slice(&record)?)?;
        }
        Ok(LogStore {
            inner: Arc::new(Mutex::new(LogStoreInner { path, file, state })),
            snapshot: None,
        })
    }

    /// Returns a log that drops entries only when this snapshot has them. The library asks for that
    /// while the snapshot from the leader is still to be written.
    #[must_use]
    pub fn purging_after_snapshot(self, snapshot: DurableSnapshotWatch) -> LogStore {
        LogStore { snapshot: Some(snapshot), ..self }
    }

    /// Drops the entries that contradict a snapshot which ends with `snapshot_last`.
    pub fn truncate_snapshot_conflicts(&self, snapshot_last: Option<LogId>) -> io::Result<()> {
        let Some(snapshot_last) = snapshot_last else { return Ok(()) };
        let own = self.lock().state.entries.get(&snapshot_last.index).map(|entry| entry.log_id);
        if own.is_none_or(|own| own == snapshot_last) {
            return Ok(());
        }
        self.write(vec![RaftLogRecord::Truncate(snapshot_last.index)], true)
    }

    /// Drops the entries of a durable snapshot which ends with `last`.
    pub fn drop_up_to(&self, last: Option<LogId>) -> io::Result<()> {
        let Some(last) = last else { return Ok(()) };
        let mut inner = self.lock();
        inner.state.apply(RaftLogRecord::Purge(last.into()))?;
        inner.file = RecordFile::replace(&inner.path, &encode(&inner.state.to_records())?)?;
        Ok(())
    }

    /// Returns the last entry that the snapshot must have.
    pub fn last_purged_id(&self) -> Option<LogId> {
        self.lock().state.purged
    }

    fn lock(&self) -> MutexGuard<'_, LogStoreInner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self, records: Vec<RaftLogRecord>, durable: bool) -> io::Result<()> {
        let mut inner = self.lock();
        inner.file.append(&encode(&records)?, durable)?;
        records.into_iter().try_for_each(|record| inner.state.apply(record))
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<LogEntry>> {
        Ok(self.lock().state.entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.lock().state.vote)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let RaftLogState { purged, entries, .. } = &self.lock().state;
        let last = entries.last_key_value().map(|(_, entry)| entry.log_id);
        Ok(LogState { last_purged_log_id: *purged, last_log_id: last.or(*purged) })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.write(vec![RaftLogRecord::Vote((*vote).into())], true)
    }

    async fn save_committed(&mut self, upto: Option<LogId>) -> io::Result<()> {
        self.write(vec![RaftLogRecord::Committed(upto.map(Into::into))], false)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.lock().state.committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let records = entries.into_iter().map(Into::into).map(RaftLogRecord::Entry).collect();
        self.write(records, true)?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.write(vec![RaftLogRecord::Truncate(last.map_or(0, |last| last.index + 1))], true)
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.wait_for(upto).await?;
        }
        self.drop_up_to(Some(upto))
    }
}
