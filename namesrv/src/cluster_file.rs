//! The file `cluster` in a name server's data directory: what the name server must still know after
//! a restart, when the brokers that could tell it may be offline or have lost their disks.
//!
//! Its first [record](records) has the known logs and the masters, as JSON. Each further one is a
//! `UserChange`.
//!
//! Invariants:
//! - a file that cannot be read stops the start, because it does not mean a new cluster;
//! - no request waits for the disk. A change is written at once, and again until that succeeds.

use crate::controller::store::records::{self, RecordFile};
use crate::unregistered_sets::RememberedMaster;
use anyhow::{Context, ensure};
use ringmq_schema::known_logs::{KnownLog, KnownLogs};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const FILE: &str = "cluster";

/// The content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RememberedCluster {
    pub(crate) logs: KnownLogs,
    pub(crate) masters: BTreeMap<String, RememberedMaster>,
    /// `UserChange` tables.
    pub(crate) users: Vec<Vec<u8>>,
}

#[derive(Serialize, Deserialize)]
struct StoredBrokers {
    /// By name: the log, the other log, and when it was decided and first seen.
    logs: BTreeMap<String, [u64; 4]>,
    masters: BTreeMap<String, RememberedMaster>,
    /// Tells a file that was cut short.
    user_count: usize,
}

/// The file of one name server, which has locked its directory.
#[derive(Debug, Clone)]
pub(crate) struct ClusterFile(PathBuf);

impl ClusterFile {
    /// Reads the file, or creates it for a new cluster.
    pub(crate) fn open(data_dir: &Path) -> anyhow::Result<(ClusterFile, RememberedCluster)> {
        let file = ClusterFile(data_dir.join(FILE));
        let path = file.0.display();
        if !file.0.try_exists().with_context(|| format!("reading {path}"))? {
            file.write(&RememberedCluster::default())?;
        }
        let records = match records::read(&file.0) {
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => Vec::new(),
            read => read?.records,
        };
        let corrupt = || {
            format!("{path} is corrupt. Remove it while all brokers run: they restore its content")
        };
        let (brokers, users) = records.split_first().with_context(corrupt)?;
        let StoredBrokers { logs: stored, masters, user_count } =
            serde_json::from_slice(brokers).with_context(|| format!("reading {path}"))?;
        ensure!(users.len() == user_count, corrupt());
        let mut logs = KnownLogs::default();
        for (name, [log, other_log, decided_ms, seen_ms]) in stored {
            logs.merge(&name, KnownLog { log, decided_ms, seen_ms, other_log });
        }
        Ok((file, RememberedCluster { logs, masters, users: users.to_vec() }))
    }

    /// Replaces the file durably. This blocks the thread.
    pub(crate) fn write(&self, cluster: &RememberedCluster) -> anyhow::Result<()> {
        let logs = cluster.logs.iter().map(|(name, known)| {
            (name.to_owned(), [known.log, known.other_log, known.decided_ms, known.seen_ms])
        });
        let brokers = StoredBrokers {
            logs: logs.collect(),
            masters: cluster.masters.clone(),
            user_count: cluster.users.len(),
        };
        let mut records = vec![serde_json::to_vec(&brokers)?];
        records.extend_from_slice(&cluster.users);
        RecordFile::replace(&self.0, &records)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_reads_back_whole_or_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let (file, mut cluster) = ClusterFile::open(directory.path()).unwrap();
        assert_eq!(cluster, RememberedCluster::default());
        let known = KnownLog { log: u64::MAX, decided_ms: 2, seen_ms: 3, other_log: 4 };
        cluster.logs.merge("a", known);
        let master = RememberedMaster { cluster: "c".to_owned(), address: "host:1".to_owned() };
        cluster.masters.insert("a".to_owned(), master);
        cluster.users = vec![vec![7; 9], vec![8; 2]];
        file.write(&cluster).unwrap();
        assert_eq!(ClusterFile::open(directory.path()).unwrap().1, cluster);

        let intact = std::fs::read(&file.0).unwrap();
        for at in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[at] ^= 1;
            for bytes in [&flipped[..], &intact[..at]] {
                std::fs::write(&file.0, bytes).unwrap();
                let error = ClusterFile::open(directory.path()).unwrap_err().to_string();
                assert!(error.contains("is corrupt. Remove it"), "byte {at}: {error}");
            }
        }
    }
}
