//! Makes a data directory start without a lost disk: the shards that were on it become empty.
//!
//! Invariants:
//! - no log is changed or deleted;
//! - a lost shard gets a new log ID, so its old files are rejected if the disk returns. The part
//!   by which the cluster knows the broker stays;
//! - the broker refuses the directory until the last step, and an interrupted run can be repeated.

use super::{
    DataDir, DataDirIdentity, IDENTITY, lock, parse_identity, parse_log_ids, random_id, restored,
    write_identity,
};
use crate::directory::{create_private_dir, replace_file, sync_ancestors, sync_directory};
use crate::disk::names::STAGING_RING;
use crate::shard_dirs::{self, COMPLETE, IDENTITY_COPY, has_files, shard_dir_name, shard_dirs_in};
use anyhow::{Context, bail, ensure};
use ringmq_core::DataFormat;
use ringmq_schema::known_logs::SALVAGED_BITS;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// A plan for restarting a stopped broker with its surviving shards. It holds the locks of its
/// directories.
#[derive(Debug)]
pub struct SalvagePlan {
    /// The shards without a log.
    pub lost_shards: Vec<u16>,
    /// The data directory itself is lost, with any overrides of settings that are not in the log.
    pub is_directory_lost: bool,
    path: PathBuf,
    identity: DataDirIdentity,
    /// Shard directories that need a symlink in the data directory.
    shard_dirs_to_symlink: BTreeMap<u16, PathBuf>,
    _locks: Vec<File>,
}

impl DataDir {
    /// Copies the identity to each shard on an extra disk, which [`SalvagePlan`] needs if the data
    /// directory is lost.
    pub(super) fn copy_identity_to_extra_disks(&self) -> anyhow::Result<()> {
        let text = toml::to_string(&self.identity)?;
        let dirs = (0..self.shards()).map(|shard| self.shard_path(shard));
        for copy in dirs.filter(|it| it.is_symlink()).map(|it| it.join(IDENTITY_COPY)) {
            if !fs::read_to_string(&copy).is_ok_and(|found| found == text) {
                replace_file(&copy, &text)?;
            }
        }
        Ok(())
    }
}

impl SalvagePlan {
    /// Finds the shards of the data directory at `path`, also in the `extra` directories.
    pub fn plan(path: &Path, extra: &[PathBuf]) -> anyhow::Result<SalvagePlan> {
        let mut dirs = Vec::new();
        for directory in extra {
            let cannot = || format!("cannot find {}", directory.display());
            let before = dirs.len();
            dirs.extend(shard_dirs_in(&fs::canonicalize(directory).with_context(cannot)?));
            ensure!(
                dirs.len() > before,
                "{} has no folder shard-NNNN with a log",
                directory.display()
            );
        }
        let is_directory_lost = !DataDir::exists(path);
        let mut identity = match dirs.first() {
            _ if !is_directory_lost => read_identity(&path.join(IDENTITY))?,
            // The format may have been raised after the copy was written.
            Some(dir) => DataDirIdentity {
                format: DataFormat::NEWEST.0,
                oldest_release: Some(DataFormat::NEWEST.oldest_release().to_owned()),
                ..read_identity(&dir.join(IDENTITY_COPY))?
            },
            None => bail!(
                "{} has no {IDENTITY}: name the directories on the other disks after it",
                path.display()
            ),
        };
        create_private_dir(path)?;
        let path = fs::canonicalize(path)?;
        let mut locks = vec![lock(&path)?];
        let mut unlinked = BTreeMap::new();
        for dir in dirs {
            let copy = read_identity(&dir.join(IDENTITY_COPY))?;
            let shard = (0..identity.shards).find(|shard| dir.ends_with(shard_dir_name(*shard)));
            let is_ours = |shard: &u16| {
                copy.log_ids.get(usize::from(*shard)) == identity.log_ids.get(usize::from(*shard))
                    && copy.broker_id == identity.broker_id
            };
            let Some(shard) = shard.filter(is_ours) else {
                bail!(
                    "{} is no shard of broker {}, or was given up",
                    dir.display(),
                    identity.broker
                );
            };
            if let Some(other) = unlinked.insert(shard, dir.clone()) {
                bail!(
                    "{} and {} are both shard {shard}: move the unused one away",
                    other.display(),
                    dir.display()
                );
            }
            locks.push(shard_dirs::lock(&dir)?);
        }
        let mut lost_shards = Vec::new();
        let log_ids = parse_log_ids(&identity, &path.join(IDENTITY))?;
        for shard in 0..identity.shards {
            if has_log(&path.join(shard_dir_name(shard)))? {
                unlinked.remove(&shard);
            } else if !unlinked.contains_key(&shard) {
                lost_shards.push(shard);
                let log_id = log_ids[usize::from(shard)] ^ (random_id() & SALVAGED_BITS).max(1);
                identity.log_ids[usize::from(shard)] = format!("{log_id:016x}");
            }
        }
        ensure!(
            lost_shards.len() < usize::from(identity.shards),
            "no shard of {} has a log",
            path.display()
        );
        Ok(SalvagePlan {
            lost_shards,
            is_directory_lost,
            path,
            identity,
            shard_dirs_to_symlink: unlinked,
            _locks: locks,
        })
    }

    /// Replaces the lost shards with empty ones in the data directory, and links the surviving
    /// ones.
    pub fn apply(&self) -> anyhow::Result<()> {
        for shard in self.lost_shards.iter().chain(self.shard_dirs_to_symlink.keys()) {
            let entry = self.path.join(shard_dir_name(*shard));
            let replace = || {
                if entry.is_symlink() {
                    fs::remove_file(&entry)?;
                }
                // An old staging ring would prevent the new log from starting.
                let ring = entry.join(STAGING_RING);
                if ring.exists() {
                    fs::remove_file(ring)?;
                }
                match self.shard_dirs_to_symlink.get(shard) {
                    Some(dir) => std::os::unix::fs::symlink(dir, &entry),
                    None => fs::create_dir_all(&entry),
                }
            };
            replace().with_context(|| format!("cannot replace {}", entry.display()))?;
        }
        sync_ancestors(&self.path.join(IDENTITY))?;
        restored::mark_shards(&self.path, self.identity.shards, &self.lost_shards)?;
        write_identity(&self.path, &self.identity)?;
        let complete = self.path.join(COMPLETE);
        if !self.lost_shards.is_empty() && complete.exists() {
            fs::remove_file(&complete)
                .with_context(|| format!("cannot remove {}", complete.display()))?;
        }
        sync_directory(&self.path)
    }
}

fn read_identity(file: &Path) -> anyhow::Result<DataDirIdentity> {
    let text =
        fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    let identity = parse_identity(&text, file)?;
    parse_log_ids(&identity, file)?;
    Ok(identity)
}

/// Whether the directory has a log. An unreadable one may have a log, so it is an error: unmount
/// its disk to abandon it.
fn has_log(dir: &Path) -> anyhow::Result<bool> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            bail!("cannot read {}: {error}. If its disk has failed, unmount it", dir.display())
        }
        _ => Ok(has_files(dir)),
    }
}
