//! Locates each shard's directory. On an extra disk it is `EXTRA/shard-NNNN`, and the data
//! directory has a symbolic link of that name. The link is the only record of the location, so
//! `extra_data_dirs` matters only for new shards, and every tool and release that reads a data
//! directory finds all of them.
//!
//! Invariants:
//! - a shard whose disk is offline or empty is not recreated, and no shard is created while a
//!   directory with its name exists;
//! - a shard directory is durable before its link;
//! - a shard directory outside the data directory is locked, because a copy of the data directory
//!   has the same links.

use crate::directory::{create_private_dir, replace_file, sync_ancestors, sync_directory};
use crate::disk::names::STAGING_RING;
use anyhow::{Context, bail};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Marker file: every shard has had a log, so an empty shard directory has lost it.
pub const COMPLETE: &str = "complete";
/// Folder with the download of a restore.
pub const INCOMPLETE_RESTORE: &str = "shard-incomplete-restore";
/// Copy of `ringmq.toml` in each shard directory on an extra disk, in case the data directory is
/// lost.
pub(crate) const IDENTITY_COPY: &str = "identity.toml";

/// Creates the [`COMPLETE`] marker if every shard has files. Their directories are synced first, so
/// that the marker holds after a power loss.
pub(crate) fn mark_all_shard_logs_created(data_dir: &Path, shards: u16) -> anyhow::Result<()> {
    let mut dirs = (0..shards).map(|shard| data_dir.join(shard_dir_name(shard)));
    if data_dir.join(COMPLETE).exists() || !dirs.clone().all(|dir| has_files(&dir)) {
        return Ok(());
    }
    dirs.try_for_each(|dir| sync_directory(&dir))?;
    replace_file(&data_dir.join(COMPLETE), "")
}

/// The name of a shard's directory, or of the link to it.
pub fn shard_dir_name(shard: u16) -> String {
    format!("shard-{shard:04}")
}

/// The data directory and the extra directories over which shards are spread.
#[derive(Debug)]
pub(crate) struct ShardPlacement<'a> {
    data_dir: &'a Path,
    extra: Vec<PathBuf>,
}

impl<'a> ShardPlacement<'a> {
    /// `data_dir` is canonical. Extra directories that do not exist are created only when a shard
    /// needs them.
    pub(crate) fn new(data_dir: &'a Path, extra: &[PathBuf]) -> anyhow::Result<ShardPlacement<'a>> {
        if has_files(&data_dir.join(INCOMPLETE_RESTORE)) {
            bail!(
                "{} has an incomplete restore: repeat its `ringmq log copy`, which continues",
                data_dir.display()
            );
        }
        let mut placement = ShardPlacement { data_dir, extra: Vec::new() };
        for path in extra {
            let found = fs::canonicalize(path).or_else(|_| std::path::absolute(path));
            let found = found.with_context(|| format!("cannot find {}", path.display()))?;
            let overlaps = |other: &&Path| found.starts_with(other) || other.starts_with(&found);
            if let Some(other) = placement.all().find(overlaps) {
                bail!(
                    "extra_data_dirs: {} and {} are the same directory, or one is inside the other: \
                     name one directory on each further disk",
                    found.display(),
                    other.display()
                );
            }
            placement.extra.push(found);
        }
        Ok(placement)
    }

    fn all(&self) -> impl Iterator<Item = &Path> {
        std::iter::once(self.data_dir).chain(self.extra.iter().map(PathBuf::as_path))
    }

    /// Returns an error if a new data directory would ignore the shards of an earlier one.
    pub(crate) fn check_no_leftover_shards(&self) -> anyhow::Result<()> {
        let Some(found) = self.extra.iter().flat_map(|path| shard_dirs_in(path)).next() else {
            return Ok(());
        };
        bail!(
            "{} is a shard, but the data directory {} is new. If its disk is not mounted, mount it. \
             If it is lost, `ringmq log salvage` keeps the shards of the other disks. If the shard is \
             another broker's, choose other extra_data_dirs",
            found.display(),
            self.data_dir.display()
        )
    }

    /// Finds the directories of all shards, and creates those that are new. Returns the locks.
    pub(crate) fn open(&self, shards: u16) -> anyhow::Result<Vec<File>> {
        let mut new = Vec::new();
        for shard in 0..shards {
            if !self.has_shard(shard)? {
                new.push(shard);
            }
            let entry = self.data_dir.join(shard_dir_name(shard));
            let complete = self.data_dir.join(COMPLETE);
            if !has_files(&entry) && complete.exists() {
                bail!(
                    "shard {shard} has lost its log: {} is missing or empty. Mount its disk, or restore a \
                     backup. In a replica set, empty all directories of this broker. Otherwise \
                     `ringmq log salvage {}` gives up its messages, and keeps the other shards",
                    entry.display(),
                    self.data_dir.display()
                );
            }
        }
        for shard in new {
            self.create_shard(shard)?;
        }
        sync_directory(self.data_dir)?;
        let entries = (0..shards).map(|shard| self.data_dir.join(shard_dir_name(shard)));
        let dirs: Result<Vec<PathBuf>, _> = entries.map(fs::canonicalize).collect();
        let dirs = dirs.with_context(|| format!("cannot read {}", self.data_dir.display()))?;
        self.warn_about_unused_dirs(&dirs);
        let outside = dirs.iter().filter(|dir| !dir.starts_with(self.data_dir));
        outside.map(|dir| lock(dir)).collect()
    }

    /// Whether a shard has its directory. Returns an error if it must not get a new one.
    fn has_shard(&self, shard: u16) -> anyhow::Result<bool> {
        let entry = self.data_dir.join(shard_dir_name(shard));
        let Err(error) = fs::read_dir(&entry) else { return Ok(true) };
        if let Ok(target) = fs::read_link(&entry) {
            bail!(
                "shard {shard} is in {}, which cannot be read: {error}. Mount its disk. If the shard is \
                 at another path, correct the link {}. If it is lost, see `ringmq log salvage`",
                target.display(),
                entry.display()
            );
        }
        if error.kind() != ErrorKind::NotFound {
            return Err(error).with_context(|| format!("cannot read {}", entry.display()));
        }
        match self
            .extra
            .iter()
            .map(|path| path.join(shard_dir_name(shard)))
            .find(|it| has_files(it))
        {
            None => Ok(false),
            Some(found) => bail!(
                "the link {entry} is missing. If {found} is this broker's shard {shard}, restore it: \
                 ln -s {found} {entry}",
                entry = entry.display(),
                found = found.display()
            ),
        }
    }

    fn create_shard(&self, shard: u16) -> anyhow::Result<()> {
        let parent = self.all().nth(usize::from(shard) % (self.extra.len() + 1));
        let parent = parent.unwrap_or(self.data_dir);
        let entry = self.data_dir.join(shard_dir_name(shard));
        let dir = parent.join(shard_dir_name(shard));
        create_private_dir(parent)?;
        fs::create_dir_all(&dir).with_context(|| format!("cannot make {}", dir.display()))?;
        if dir != entry {
            sync_ancestors(&dir)?;
            std::os::unix::fs::symlink(&dir, &entry)
                .with_context(|| format!("cannot make the link {}", entry.display()))?;
        }
        Ok(())
    }

    fn warn_about_unused_dirs(&self, used: &[PathBuf]) {
        for path in &self.extra {
            if !used.iter().any(|dir| dir.starts_with(path)) {
                tracing::warn!(
                    "no shard is in {}. Shards are placed once: `ringmq log move` moves one there",
                    path.display()
                );
            }
        }
        for found in self.all().flat_map(shard_dirs_in).filter(|found| !used.contains(found)) {
            tracing::warn!(
                "{} is not used: it is left from a restore or an interrupted move, or is another broker's",
                found.display()
            );
        }
    }
}

/// Returns the non-empty shard directories in `path`, excluding symlinks.
pub(crate) fn shard_dirs_in(path: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("shard-"));
    named.map(|entry| entry.path()).filter(|path| !path.is_symlink() && has_files(path))
}

pub(crate) fn has_files(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| {
        entries.any(|entry| {
            !entry.is_ok_and(|it| it.file_name() == IDENTITY_COPY || it.file_name() == STAGING_RING)
        })
    })
}

pub(crate) fn lock(dir: &Path) -> anyhow::Result<File> {
    let cannot = || format!("cannot lock {}", dir.display());
    let file = File::open(dir).with_context(cannot)?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Err(rustix::io::Errno::WOULDBLOCK) => bail!(
            "{} is in use by another broker. A copy of a data directory links to the shards of the \
             original, unless `ringmq log copy` made it",
            dir.display()
        ),
        locked => locked.map(|()| file).with_context(cannot),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct TestDisks {
        _dir: tempfile::TempDir,
        data_dir: PathBuf,
        extra: Vec<PathBuf>,
    }

    /// Five shards on three disks, each with a file.
    fn test_disks() -> TestDisks {
        let dir = tempfile::tempdir().unwrap();
        let at = |name| dir.path().canonicalize().unwrap().join(name);
        let host = TestDisks { data_dir: at("a"), extra: vec![at("b"), at("c")], _dir: dir };
        fs::create_dir(&host.data_dir).unwrap();
        host.open().unwrap();
        for shard in 0..5 {
            fs::write(host.data_dir.join(shard_dir_name(shard)).join("file"), "").unwrap();
        }
        host
    }

    impl TestDisks {
        fn open(&self) -> Result<Vec<File>, String> {
            let opened = ShardPlacement::new(&self.data_dir, &self.extra)
                .and_then(|placement| placement.open(5));
            opened.map_err(|error| error.to_string())
        }
    }

    #[test]
    fn shards_are_spread_once_and_stay_whatever_the_setting_says_later() {
        let mut host = test_disks();
        let [a, b, c] = [host.data_dir.clone(), host.extra[0].clone(), host.extra[1].clone()];
        for extra in [vec![c.clone(), b.clone(), b.with_file_name("d")], Vec::new()] {
            host.extra = extra;
            assert_eq!(host.open().unwrap().len(), 3);
            for (shard, parent) in (0..).zip([&a, &b, &c, &a, &b]) {
                assert_eq!(
                    a.join(shard_dir_name(shard)).canonicalize().unwrap(),
                    parent.join(shard_dir_name(shard))
                );
            }
        }
    }

    #[test]
    fn a_shard_is_not_made_again_if_its_disk_or_its_link_is_missing() {
        let host = test_disks();
        let disk = &host.extra[0];
        let unmounted = host.data_dir.with_file_name("unmounted");
        fs::rename(disk, &unmounted).unwrap();
        let error = host.open().unwrap_err();
        assert!(error.contains("shard 1 is in") && error.contains("Mount its disk"), "{error}");
        assert!(!disk.exists());
        fs::rename(&unmounted, disk).unwrap();
        fs::remove_file(host.data_dir.join(shard_dir_name(2))).unwrap();
        let error = host.open().unwrap_err();
        assert!(error.contains("ln -s"), "{error}");
    }

    #[test]
    fn a_shard_directory_may_be_empty_only_until_all_had_files() {
        let host = test_disks();
        let file = host.data_dir.join(shard_dir_name(1)).join("file");
        fs::remove_file(&file).unwrap();
        mark_all_shard_logs_created(&host.data_dir, 5).unwrap();
        host.open().unwrap();
        fs::write(&file, "").unwrap();
        mark_all_shard_logs_created(&host.data_dir, 5).unwrap();
        fs::remove_file(&file).unwrap();
        assert!(host.open().unwrap_err().contains("shard 1 has lost its log"));
    }

    #[test]
    fn shards_of_another_data_directory_are_neither_taken_nor_shared() {
        let host = test_disks();
        let other = host.data_dir.with_file_name("other");
        let error = ShardPlacement::new(&other, &host.extra)
            .unwrap()
            .check_no_leftover_shards()
            .unwrap_err();
        assert!(error.to_string().contains("is a shard, but"), "{error}");
        let _locks = host.open().unwrap();
        assert!(host.open().unwrap_err().contains("in use by another broker"));
    }

    #[test]
    fn duplicate_or_nested_directories_are_rejected() {
        let TestDisks { data_dir, extra, .. } = &test_disks();
        for twice in [vec![data_dir.clone()], vec![data_dir.join("in")], vec![extra[0].clone(); 2]]
        {
            let error = ShardPlacement::new(data_dir, &twice).unwrap_err().to_string();
            assert!(error.contains("the same directory"), "{error}");
        }
    }
}
