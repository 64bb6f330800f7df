//! What a name server of the controller keeps on disk: its log, a snapshot, and its identity.
//!
//! ```text
//! DIR/identity   number of this name server, and the random number of this disk
//! DIR/log        votes and entries, appended; written anew when old entries are dropped
//! DIR/snapshot   the table of sets at one moment
//! DIR/probe      one byte, whose writes measure the disk
//! DIR/origin     its own creation time, by which a copy of the directory is noticed
//! ```
//!
//! The first three are [`records`]: JSON with a checksum. The log drops entries only after a snapshot that
//! has them is durable.

pub mod log;
pub mod machine;
pub mod records;

use super::types::NodeId;
use anyhow::{Context, ensure};
use records::RecordFile;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::path::{Path, PathBuf};

/// Advice for the operator when a name server cannot use its data directory.
pub(super) const BAD_DATA_DIR_ADVICE: &str = "move the directory aside, and start this name server with a --controller number that was \
     never used";

/// The node that a data directory belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// Raft node id of the name server.
    pub node: NodeId,
    /// Random id of this directory.
    pub disk: u64,
}

/// An open data directory. No other process can open it meanwhile.
#[derive(Debug)]
pub struct LockedDataDir {
    /// The node that owns the directory.
    pub identity: NodeIdentity,
    /// Where the directory is.
    pub path: PathBuf,
    _lock: File,
}

/// Creates a data directory if it is missing, and locks it until the result is dropped.
pub fn lock(path: &Path) -> anyhow::Result<File> {
    std::fs::create_dir_all(path).with_context(|| format!("creating {}", path.display()))?;
    let lock = File::open(path).with_context(|| format!("opening {}", path.display()))?;
    flock(&lock, FlockOperation::NonBlockingLockExclusive)
        .with_context(|| format!("{} is in use by another name server", path.display()))?;
    Ok(lock)
}

/// Opens the data directory of name server `node`, or creates it with the random id `new_disk_id`.
pub fn open(path: &Path, node: NodeId, new_disk_id: u64) -> anyhow::Result<LockedDataDir> {
    let lock = lock(path)?;
    let file = path.join("identity");
    let log = path.join("log");
    let known = records::read(&file)?.records;
    let Some(known) = known.first() else {
        let is_new = records::read(&log)?.records.is_empty();
        ensure!(
            is_new,
            "{} is missing or corrupt, but there is a log: {BAD_DATA_DIR_ADVICE}",
            file.display()
        );
        // The log is created first: an identity without it means that votes are lost.
        RecordFile::replace(&log, &[])?;
        let identity = NodeIdentity { node, disk: new_disk_id };
        RecordFile::replace(&file, &[serde_json::to_vec(&identity)?])?;
        return Ok(LockedDataDir { identity, path: path.to_owned(), _lock: lock });
    };
    let identity: NodeIdentity =
        serde_json::from_slice(known).with_context(|| format!("reading {}", file.display()))?;
    let owner = identity.node;
    ensure!(
        owner == node,
        "{} belongs to name server {owner}, not {node}: start it with --controller {owner}, or give \
         {node} a data directory of its own",
        path.display()
    );
    ensure!(
        log.exists(),
        "{} is gone, and with it what was voted: {BAD_DATA_DIR_ADVICE}",
        log.display()
    );
    Ok(LockedDataDir { identity, path: path.to_owned(), _lock: lock })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_for_one_name_server_and_is_refused_if_a_part_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let fault = |node| format!("{:#}", open(dir.path(), node, 9).unwrap_err());
        let first = open(dir.path(), 1, 7).unwrap();
        assert!(fault(1).contains("is in use"), "{}", fault(1));
        drop(first);
        assert_eq!(open(dir.path(), 1, 8).unwrap().identity, NodeIdentity { node: 1, disk: 7 });
        assert!(fault(2).contains("--controller 1"), "{}", fault(2));
        let log = dir.path().join("log");
        std::fs::remove_file(&log).unwrap();
        assert!(fault(1).contains("never used"), "{}", fault(1));
        RecordFile::replace(&log, &[b"x".to_vec()]).unwrap();
        std::fs::remove_file(dir.path().join("identity")).unwrap();
        assert!(fault(1).contains("never used"), "{}", fault(1));
    }
}
