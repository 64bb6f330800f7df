//! Where each shard's folder is. On a further disk it is `EXTRA/shard-NNNN`, and the data directory has a
//! symbolic link of that name. The link is the only record of the place, so `extra_data_dirs` matters only for
//! new shards, and every tool and release that reads a data directory finds all of them.
//!
//! Invariants:
//! - a shard whose disk is offline or empty is not made again, and no shard is made beside a folder with its name;
//! - a folder is durable before its link;
//! - a folder outside the data directory is locked, because a copy of the directory has the same links.

use crate::directory::{make_private, replace_file, sync_directory, sync_names_above};
use crate::disk::names::STAGING_RING;
use anyhow::{Context, bail};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// This file says that every shard has had a log, so a folder without files has lost it.
pub const COMPLETE: &str = "complete";
/// In a folder on a further disk: a copy of `ringmq.toml`, for the loss of the data directory.
pub(crate) const IDENTITY_COPY: &str = "identity.toml";

/// Creates that file if it is true, and nothing less could be found after a power loss.
pub(crate) fn note_complete(home: &Path, shards: u16) -> anyhow::Result<()> {
    let mut folders = (0..shards).map(|shard| home.join(name(shard)));
    if home.join(COMPLETE).exists() || !folders.clone().all(|folder| has_files(&folder)) {
        return Ok(());
    }
    folders.try_for_each(|folder| sync_directory(&folder))?;
    replace_file(&home.join(COMPLETE), "")
}

/// The name of a shard's folder, or of the link to it.
pub fn name(shard: u16) -> String {
    format!("shard-{shard:04}")
}

/// The data directory and the extra ones.
#[derive(Debug)]
pub(crate) struct Places<'a> {
    home: &'a Path,
    extra: Vec<PathBuf>,
}

impl<'a> Places<'a> {
    /// `home` is canonical. Extra directories that do not exist are made only when a shard needs them.
    pub(crate) fn new(home: &'a Path, extra: &[PathBuf]) -> anyhow::Result<Places<'a>> {
        let mut places = Places { home, extra: Vec::new() };
        for path in extra {
            let found = fs::canonicalize(path).or_else(|_| std::path::absolute(path));
            let found = found.with_context(|| format!("cannot find {}", path.display()))?;
            let overlaps = |other: &&Path| found.starts_with(other) || other.starts_with(&found);
            if let Some(other) = places.all().find(overlaps) {
                bail!(
                    "extra_data_dirs: {} and {} are the same directory, or one is inside the other: \
                     name one directory on each further disk",
                    found.display(),
                    other.display()
                );
            }
            places.extra.push(found);
        }
        Ok(places)
    }

    fn all(&self) -> impl Iterator<Item = &Path> {
        std::iter::once(self.home).chain(self.extra.iter().map(PathBuf::as_path))
    }

    /// Returns an error if a new data directory would ignore the shards of an earlier one.
    pub(crate) fn check_unused(&self) -> anyhow::Result<()> {
        let Some(found) = self.extra.iter().flat_map(|path| folders_in(path)).next() else {
            return Ok(());
        };
        bail!(
            "{} is a shard, but the data directory {} is new. If its disk is not mounted, mount it. \
             If it is lost, `ringmq log salvage` keeps the shards of the other disks. If the shard is \
             another broker's, choose other extra_data_dirs",
            found.display(),
            self.home.display()
        )
    }

    /// Finds the folders of all shards, and makes those that are new. Returns the locks.
    pub(crate) fn open(&self, shards: u16) -> anyhow::Result<Vec<File>> {
        let mut new = Vec::new();
        for shard in 0..shards {
            if !self.has(shard)? {
                new.push(shard);
            }
            let (entry, complete) = (self.home.join(name(shard)), self.home.join(COMPLETE));
            if !has_files(&entry) && complete.exists() {
                bail!(
                    "shard {shard} has lost its log: {} is missing or empty. Mount its disk, or restore a \
                     backup. In a replica set, empty all directories of this broker. Otherwise \
                     `ringmq log salvage {}` gives up its messages, and keeps the other shards",
                    entry.display(),
                    self.home.display()
                );
            }
        }
        for shard in new {
            self.make(shard)?;
        }
        sync_directory(self.home)?;
        let entries = (0..shards).map(|shard| self.home.join(name(shard)));
        let folders: Result<Vec<PathBuf>, _> = entries.map(fs::canonicalize).collect();
        let folders = folders.with_context(|| format!("cannot read {}", self.home.display()))?;
        self.report_unused(&folders);
        let outside = folders.iter().filter(|folder| !folder.starts_with(self.home));
        outside.map(|folder| lock(folder)).collect()
    }

    /// Whether a shard has its folder. Returns an error if it must not get a new one.
    fn has(&self, shard: u16) -> anyhow::Result<bool> {
        let entry = self.home.join(name(shard));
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
        match self.extra.iter().map(|path| path.join(name(shard))).find(|it| has_files(it)) {
            None => Ok(false),
            Some(found) => bail!(
                "the link {entry} is missing. If {found} is this broker's shard {shard}, restore it: \
                 ln -s {found} {entry}",
                entry = entry.display(),
                found = found.display()
            ),
        }
    }

    fn make(&self, shard: u16) -> anyhow::Result<()> {
        let place = self.all().nth(usize::from(shard) % (self.extra.len() + 1));
        let (place, entry) = (place.unwrap_or(self.home), self.home.join(name(shard)));
        let folder = place.join(name(shard));
        make_private(place)?;
        fs::create_dir_all(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
        if folder != entry {
            sync_names_above(&folder)?;
            std::os::unix::fs::symlink(&folder, &entry)
                .with_context(|| format!("cannot make the link {}", entry.display()))?;
        }
        Ok(())
    }

    fn report_unused(&self, used: &[PathBuf]) {
        for path in &self.extra {
            if !used.iter().any(|folder| folder.starts_with(path)) {
                tracing::warn!(
                    "no shard is in {}. Shards are placed once: `ringmq log move` moves one there",
                    path.display()
                );
            }
        }
        for found in self.all().flat_map(folders_in).filter(|found| !used.contains(found)) {
            tracing::warn!(
                "{} is not used: it is left from a restore or an interrupted move, or is another broker's",
                found.display()
            );
        }
    }
}

/// The folders with files that are named like a shard's, without links.
pub(crate) fn folders_in(path: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("shard-"));
    named.map(|entry| entry.path()).filter(|path| !path.is_symlink() && has_files(path))
}

pub(crate) fn has_files(folder: &Path) -> bool {
    fs::read_dir(folder).is_ok_and(|mut entries| {
        entries.any(|entry| {
            !entry.is_ok_and(|it| it.file_name() == IDENTITY_COPY || it.file_name() == STAGING_RING)
        })
    })
}

pub(crate) fn lock(folder: &Path) -> anyhow::Result<File> {
    let cannot = || format!("cannot lock {}", folder.display());
    let file = File::open(folder).with_context(cannot)?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Err(rustix::io::Errno::WOULDBLOCK) => bail!(
            "{} is in use by another broker. A copy of a data directory links to the shards of the \
             original, unless `ringmq log copy` made it",
            folder.display()
        ),
        locked => locked.map(|()| file).with_context(cannot),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Host {
        _folder: tempfile::TempDir,
        home: PathBuf,
        extra: Vec<PathBuf>,
    }

    /// Five shards on three disks, each with a file.
    fn host() -> Host {
        let folder = tempfile::tempdir().unwrap();
        let at = |name| folder.path().canonicalize().unwrap().join(name);
        let host = Host { home: at("a"), extra: vec![at("b"), at("c")], _folder: folder };
        fs::create_dir(&host.home).unwrap();
        host.open().unwrap();
        for shard in 0..5 {
            fs::write(host.home.join(name(shard)).join("file"), "").unwrap();
        }
        host
    }

    impl Host {
        fn open(&self) -> Result<Vec<File>, String> {
            let opened = Places::new(&self.home, &self.extra).and_then(|places| places.open(5));
            opened.map_err(|error| error.to_string())
        }
    }

    #[test]
    fn shards_are_spread_once_and_stay_whatever_the_setting_says_later() {
        let mut host = host();
        let [a, b, c] = [host.home.clone(), host.extra[0].clone(), host.extra[1].clone()];
        for extra in [vec![c.clone(), b.clone(), b.with_file_name("d")], Vec::new()] {
            host.extra = extra;
            assert_eq!(host.open().unwrap().len(), 3);
            for (shard, place) in (0..).zip([&a, &b, &c, &a, &b]) {
                assert_eq!(a.join(name(shard)).canonicalize().unwrap(), place.join(name(shard)));
            }
        }
    }

    #[test]
    fn a_shard_is_not_made_again_if_its_disk_or_its_link_is_missing() {
        let host = host();
        let (disk, unmounted) = (&host.extra[0], host.home.with_file_name("unmounted"));
        fs::rename(disk, &unmounted).unwrap();
        let error = host.open().unwrap_err();
        assert!(error.contains("shard 1 is in") && error.contains("Mount its disk"), "{error}");
        assert!(!disk.exists());
        fs::rename(&unmounted, disk).unwrap();
        fs::remove_file(host.home.join(name(2))).unwrap();
        let error = host.open().unwrap_err();
        assert!(error.contains("ln -s"), "{error}");
    }

    #[test]
    fn a_folder_may_be_empty_only_until_all_had_files() {
        let host = host();
        let file = host.home.join(name(1)).join("file");
        fs::remove_file(&file).unwrap();
        note_complete(&host.home, 5).unwrap();
        host.open().unwrap();
        fs::write(&file, "").unwrap();
        note_complete(&host.home, 5).unwrap();
        fs::remove_file(&file).unwrap();
        assert!(host.open().unwrap_err().contains("shard 1 has lost its log"));
    }

    #[test]
    fn shards_of_another_data_directory_are_neither_taken_nor_shared() {
        let host = host();
        let other = host.home.with_file_name("other");
        let error = Places::new(&other, &host.extra).unwrap().check_unused().unwrap_err();
        assert!(error.to_string().contains("is a shard, but"), "{error}");
        let _locks = host.open().unwrap();
        assert!(host.open().unwrap_err().contains("in use by another broker"));
    }

    #[test]
    fn a_directory_is_named_once() {
        let Host { home, extra, .. } = &host();
        for twice in [vec![home.clone()], vec![home.join("in")], vec![extra[0].clone(); 2]] {
            let error = Places::new(home, &twice).unwrap_err().to_string();
            assert!(error.contains("the same directory"), "{error}");
        }
    }
}
