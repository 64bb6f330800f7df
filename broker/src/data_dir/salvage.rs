//! Makes a data directory start without a lost disk: the shards that were on it become empty.
//!
//! Invariants:
//! - no log is changed or deleted;
//! - a lost shard gets a new log ID, so its old files are refused if the disk returns;
//! - the broker refuses the directory until the last step, and an interrupted run can be repeated.

use super::{DataDir, IDENTITY, Identity, lock, log_ids, parse, random_id, store};
use crate::directory::{make_private, replace_file, sync_directory, sync_names_above};
use crate::disk::names::STAGING_RING;
use crate::shard_folders::{self, COMPLETE, IDENTITY_COPY, folders_in, has_files, name};
use anyhow::{Context, bail, ensure};
use ringmq_core::Format;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// What is left of a stopped broker. It holds the locks of its directories.
#[derive(Debug)]
pub struct Salvage {
    /// The shards without a log.
    pub lost_shards: Vec<u16>,
    /// The data directory itself is lost, with the settings that were changed at run time.
    pub is_directory_lost: bool,
    path: PathBuf,
    identity: Identity,
    /// Folders that need a link in the data directory.
    unlinked: BTreeMap<u16, PathBuf>,
    _locks: Vec<File>,
}

impl DataDir {
    /// Gives each shard on a further disk what [`Salvage`] needs if the data directory is lost.
    pub(super) fn copy_identity(&self) -> anyhow::Result<()> {
        let text = toml::to_string(&self.identity)?;
        let folders = (0..self.shards()).map(|shard| self.shard_path(shard));
        for copy in folders.filter(|it| it.is_symlink()).map(|it| it.join(IDENTITY_COPY)) {
            if !fs::read_to_string(&copy).is_ok_and(|found| found == text) {
                replace_file(&copy, &text)?;
            }
        }
        Ok(())
    }
}

impl Salvage {
    /// Finds the shards of the data directory at `path`, also in the `extra` directories.
    pub fn plan(path: &Path, extra: &[PathBuf]) -> anyhow::Result<Salvage> {
        let mut folders = Vec::new();
        for directory in extra {
            let cannot = || format!("cannot find {}", directory.display());
            let before = folders.len();
            folders.extend(folders_in(&fs::canonicalize(directory).with_context(cannot)?));
            ensure!(
                folders.len() > before,
                "{} has no folder shard-NNNN with a log",
                directory.display()
            );
        }
        let is_directory_lost = !DataDir::exists(path);
        let mut identity = match folders.first() {
            _ if !is_directory_lost => read(&path.join(IDENTITY))?,
            // The format may have been raised after the copy was written.
            Some(folder) => Identity {
                format: Format::NEWEST.0,
                oldest_release: Some(Format::NEWEST.oldest_release().to_owned()),
                ..read(&folder.join(IDENTITY_COPY))?
            },
            None => bail!(
                "{} has no {IDENTITY}: name the directories on the other disks after it",
                path.display()
            ),
        };
        make_private(path)?;
        let path = fs::canonicalize(path)?;
        let mut locks = vec![lock(&path)?];
        let mut unlinked = BTreeMap::new();
        for folder in folders {
            let copy = read(&folder.join(IDENTITY_COPY))?;
            let shard = (0..identity.shards).find(|shard| folder.ends_with(name(*shard)));
            let is_ours = |shard: &u16| {
                copy.log_ids.get(usize::from(*shard)) == identity.log_ids.get(usize::from(*shard))
                    && copy.broker_id == identity.broker_id
            };
            let Some(shard) = shard.filter(is_ours) else {
                bail!(
                    "{} is no shard of broker {}, or was given up",
                    folder.display(),
                    identity.broker
                );
            };
            if let Some(other) = unlinked.insert(shard, folder.clone()) {
                bail!(
                    "{} and {} are both shard {shard}: move the unused one away",
                    other.display(),
                    folder.display()
                );
            }
            locks.push(shard_folders::lock(&folder)?);
        }
        let mut lost_shards = Vec::new();
        for shard in 0..identity.shards {
            if has_log(&path.join(name(shard)))? {
                unlinked.remove(&shard);
            } else if !unlinked.contains_key(&shard) {
                lost_shards.push(shard);
                identity.log_ids[usize::from(shard)] = format!("{:016x}", random_id());
            }
        }
        ensure!(
            lost_shards.len() < usize::from(identity.shards),
            "no shard of {} has a log",
            path.display()
        );
        Ok(Salvage { lost_shards, is_directory_lost, path, identity, unlinked, _locks: locks })
    }

    /// Gives up the lost shards. Their empty successors are in the data directory.
    pub fn apply(&self) -> anyhow::Result<()> {
        for shard in self.lost_shards.iter().chain(self.unlinked.keys()) {
            let entry = self.path.join(name(*shard));
            let replace = || {
                if entry.is_symlink() {
                    fs::remove_file(&entry)?;
                }
                // It would keep the new log from starting.
                let ring = entry.join(STAGING_RING);
                if ring.exists() {
                    fs::remove_file(ring)?;
                }
                match self.unlinked.get(shard) {
                    Some(folder) => std::os::unix::fs::symlink(folder, &entry),
                    None => fs::create_dir_all(&entry),
                }
            };
            replace().with_context(|| format!("cannot replace {}", entry.display()))?;
        }
        sync_names_above(&self.path.join(IDENTITY))?;
        store(&self.path, &self.identity)?;
        let complete = self.path.join(COMPLETE);
        if !self.lost_shards.is_empty() && complete.exists() {
            fs::remove_file(&complete)
                .with_context(|| format!("cannot remove {}", complete.display()))?;
        }
        sync_directory(&self.path)
    }
}

fn read(file: &Path) -> anyhow::Result<Identity> {
    let text =
        fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    let identity = parse(&text, file)?;
    log_ids(&identity, file)?;
    Ok(identity)
}

/// A folder that cannot be read may have a log: its disk must be unmounted to give it up.
fn has_log(folder: &Path) -> anyhow::Result<bool> {
    match fs::read_dir(folder) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            bail!("cannot read {}: {error}. If its disk has failed, unmount it", folder.display())
        }
        _ => Ok(has_files(folder)),
    }
}
