//! Moves a shard of a stopped broker to another disk. Unlike a backup, it copies every
//! file unchanged, including the replica page, the staging ring, and corrupt ranges.
//!
//! The entry `DIR/shard-NNNN` is the shard's directory or a link to it. One rename switches it,
//! once the copy is durable and verified. The copy before the switch, and the original after it,
//! have the suffix `.moving`.
//!
//! Invariants:
//! - no broker starts meanwhile;
//! - after a crash at any step, the entry resolves to the complete shard;
//! - nothing is deleted but what was copied, and what has that suffix.

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use indicatif::ProgressBar;
use ringmq_broker::file_names::{IDENTITY, LOCK, RESTORED, shard_name};
use rustix::fs::{Advice, CWD, FlockOperation, RenameFlags};

use crate::copy::{sync, write_error};
use crate::directory::{is_locked, read_error, read_identity};
use crate::error::OfflineError;
use crate::report::{Reporter, bytes};
use crate::shard_copy::SparseFileWriter;

/// Bytes of one read.
const CHUNK_BYTES: usize = 1 << 20;

/// Moves a shard of the data directory `dir` into the directory `to`. Returns its new path.
pub fn move_shard(
    dir: &Path,
    shard: u16,
    to: &Path,
    reporter: Reporter,
) -> Result<PathBuf, OfflineError> {
    let data_dir = fs::canonicalize(dir).map_err(|error| read_error(dir, &error))?;
    let Some(identity) = read_identity(&data_dir)? else {
        let message = format!("{} has no {IDENTITY}", data_dir.display());
        return Err(OfflineError::usage(message, "name the data directory of a broker"));
    };
    if shard >= identity.shards {
        let message = format!("{} has no shard {shard}", data_dir.display());
        return Err(OfflineError::usage(
            message,
            format!("its shards are 0 to {}", identity.shards - 1),
        ));
    }
    let name = shard_name(shard);
    let entry = data_dir.join(&name);
    let from = fs::canonicalize(&entry).map_err(|error| {
        OfflineError::new(
            format!("cannot read {}: {error}", entry.display()),
            "mount the disk of the shard",
        )
    })?;
    let _lock = lock_data_directory(&data_dir, &from)?;
    let to = prepare_destination(to, &data_dir)?.join(&name);
    let shard_move = ShardDiskMove { path_in_data_dir: entry, from, to };
    shard_move.clean_up()?;
    // A bind mount gives one directory two paths.
    let inode = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let is_already_moved = shard_move.from == shard_move.to
        || shard_move.to != shard_move.path_in_data_dir
            && inode(&shard_move.from) == inode(&shard_move.to);
    if !is_already_moved {
        let moved = shard_move.copy(reporter).and_then(|()| shard_move.switch_to_copy());
        moved.and(shard_move.clean_up())?;
    }
    Ok(shard_move.to)
}

/// Takes the lock of the data directory, as a broker does.
fn lock_data_directory(data_dir: &Path, shard: &Path) -> Result<File, OfflineError> {
    let path = data_dir.join(LOCK);
    let is_new = !path.exists();
    if is_new {
        // Without a lock file, a broker would have known that the directory is restored.
        crate::copy::write_file_durably(RESTORED, b"", data_dir)?;
        copy_owner(&data_dir.join(RESTORED), &fs::metadata(data_dir)?)?;
    }
    let file = File::options().create(true).append(true).open(&path);
    let file = file.map_err(|error| read_error(&path, &error))?;
    if is_new {
        copy_owner(&path, &fs::metadata(data_dir)?)?;
    }
    if rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).is_err()
        || is_locked(shard)
    {
        let message = format!("a broker or another move has {} open", data_dir.display());
        return Err(OfflineError::new(
            message,
            "stop the broker, move the shard, and start it again",
        ));
    }
    Ok(file)
}

/// Returns the canonical destination directory. A missing one is created, with the owner of the
/// data directory.
fn prepare_destination(to: &Path, data_dir: &Path) -> Result<PathBuf, OfflineError> {
    let usage_error = |reason: &str, advice: &str| {
        OfflineError::usage(format!("{} {reason}", to.display()), advice)
    };
    let absolute = std::path::absolute(to)?;
    let parent = absolute.parent().and_then(|parent| fs::canonicalize(parent).ok());
    let Some(parent) = parent else {
        return Err(usage_error(
            "is in no existing directory",
            "mount the disk, or correct the path",
        ));
    };
    let is_shard =
        |path: &Path| path.file_name().is_some_and(|it| it.to_string_lossy().starts_with("shard-"));
    let found = fs::canonicalize(to)
        .unwrap_or_else(|_| parent.join(absolute.file_name().unwrap_or_default()));
    if found != data_dir
        && (found.ancestors().any(|path| path.join(IDENTITY).exists())
            || is_shard(&found)
            || is_shard(&parent))
    {
        return Err(usage_error(
            "is a part of a data directory",
            "name a directory on the other disk",
        ));
    }
    if !found.exists() {
        let make = || {
            fs::DirBuilder::new().mode(0o750).create(&found)?;
            copy_owner(&found, &fs::metadata(data_dir)?)?;
            sync(&parent)
        };
        make().map_err(|error| write_error(&found, &error))?;
    }
    Ok(found)
}

struct ShardDiskMove {
    /// The path `shard-NNNN` in the data directory.
    path_in_data_dir: PathBuf,
    from: PathBuf,
    to: PathBuf,
}

impl ShardDiskMove {
    /// Copies the files to a temporary directory beside the destination.
    fn copy(&self, reporter: Reporter) -> Result<(), OfflineError> {
        if self.to != self.path_in_data_dir && fs::symlink_metadata(&self.to).is_ok() {
            let message = format!(
                "{} exists, but this shard is in {}",
                self.to.display(),
                self.from.display()
            );
            let advice = "if it is left from a restore or an interrupted move, remove it; if it is another broker's, \
                          choose another directory";
            return Err(OfflineError::new(message, advice));
        }
        let files = self.list_files()?;
        let directory = with_moving_suffix(&self.to);
        let disk =
            rustix::fs::statvfs(self.to.parent().unwrap_or(&self.to)).map_err(io::Error::from)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        let needed: u64 = files.iter().map(|(_, file)| file.blocks() * 512).sum();
        if disk.f_blocks > 0 && needed > free {
            let to = self.to.display();
            let needed = bytes(needed);
            let free = bytes(free);
            let message = format!("the shard has {needed}, but only {free} are free for {to}");
            return Err(OfflineError::new(
                message,
                "free space on this disk, or choose another one",
            ));
        }
        let make = || {
            fs::create_dir(&directory)
                .and_then(|()| copy_owner_and_permissions(&directory, &fs::metadata(&self.from)?))
        };
        make().map_err(|error| write_error(&directory, &error))?;
        let bar = reporter.progress(2 * files.iter().map(|(_, file)| file.len()).sum::<u64>());
        for (name, file) in &files {
            copy_file(&self.from.join(name), &directory.join(name), file, &bar)?;
        }
        bar.finish_and_clear();
        sync_with_parent(&directory).map_err(|error| write_error(&directory, &error))
    }

    fn list_files(&self) -> Result<Vec<(OsString, Metadata)>, OfflineError> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.from).map_err(|error| read_error(&self.from, &error))? {
            let entry = entry?;
            let metadata = entry.metadata().map_err(|error| read_error(&entry.path(), &error))?;
            if !metadata.is_file() {
                let message = format!("{} is not a file of the shard", entry.path().display());
                return Err(OfflineError::new(message, "move it out of the shard's folder"));
            }
            files.push((entry.file_name(), metadata));
        }
        Ok(files)
    }

    /// Points the entry at the copy, and marks the original as unused.
    fn switch_to_copy(&self) -> Result<(), OfflineError> {
        let rename = |from: &Path, to: &Path, flags| {
            let renamed =
                rustix::fs::renameat_with(CWD, from, CWD, to, flags).map_err(io::Error::from);
            renamed.and_then(|()| sync_with_parent(to)).map_err(|error| write_error(to, &error))
        };
        let next = with_moving_suffix(&self.path_in_data_dir);
        if self.to != self.path_in_data_dir {
            rename(&with_moving_suffix(&self.to), &self.to, RenameFlags::NOREPLACE)?;
            std::os::unix::fs::symlink(&self.to, &next)
                .map_err(|error| write_error(&next, &error))?;
        }
        rename(&next, &self.path_in_data_dir, RenameFlags::EXCHANGE)?;
        if self.from != self.path_in_data_dir {
            rename(&self.from, &with_moving_suffix(&self.from), RenameFlags::NOREPLACE)?;
        }
        Ok(())
    }

    /// Removes the paths with the suffix `.moving`.
    fn clean_up(&self) -> Result<(), OfflineError> {
        // If the last switch is not durable yet, a power loss would bring back what is removed here.
        sync_with_parent(&self.path_in_data_dir)
            .map_err(|error| write_error(&self.path_in_data_dir, &error))?;
        for path in
            [&self.path_in_data_dir, &self.from, &self.to].map(|path| with_moving_suffix(path))
        {
            // This does not follow a link.
            match fs::remove_dir_all(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    let message = format!("cannot remove {}: {error}", path.display());
                    return Err(OfflineError::new(
                        message,
                        "no broker uses it: remove it yourself",
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn with_moving_suffix(path: &Path) -> PathBuf {
    path.with_added_extension("moving")
}

/// Fsyncs a directory and its parent, so that its name is durable too.
fn sync_with_parent(directory: &Path) -> io::Result<()> {
    sync(directory)?;
    sync(directory.parent().unwrap_or(directory))
}

/// Copies a file, then reads the copy back from the disk and compares it with the original.
fn copy_file(
    from: &Path,
    to: &Path,
    template: &Metadata,
    bar: &ProgressBar,
) -> Result<(), OfflineError> {
    let write_failed = |error| write_error(to, &error);
    let original = File::open(from).map_err(|error| read_error(from, &error))?;
    let for_each_chunk = |visit: &mut dyn FnMut(u64, &[u8]) -> io::Result<()>| {
        let mut part = Vec::new();
        (0..template.len()).step_by(CHUNK_BYTES).try_for_each(|at| {
            part.resize((template.len() - at).min(CHUNK_BYTES as u64) as usize, 0);
            original.read_exact_at(&mut part, at).map_err(|error| read_error(from, &error))?;
            bar.inc(part.len() as u64);
            visit(at, &part).map_err(write_failed)
        })
    };
    let mut target = SparseFileWriter::create(to).map_err(write_failed)?;
    copy_owner_and_permissions(to, template).map_err(write_failed)?;
    for_each_chunk(&mut |at, part| target.write(at, part))?;
    target.finish(template.len()).map_err(write_failed)?;
    let copy = File::open(to).map_err(write_failed)?;
    let mut stored = Vec::new();
    // Without this, the page cache would be compared.
    rustix::fs::fadvise(&copy, 0, None, Advice::DontNeed)
        .map_err(|error| write_failed(error.into()))?;
    for_each_chunk(&mut |at, part| {
        stored.resize(part.len(), 0);
        copy.read_exact_at(&mut stored, at)?;
        if stored == part { Ok(()) } else { Err(io::Error::other("it reads back differently")) }
    })
}

/// Gives a path the owner of another: root may move the shard of a broker that runs as another user.
fn copy_owner(path: &Path, template: &Metadata) -> io::Result<()> {
    if fs::metadata(path)?.uid() == template.uid() {
        return Ok(());
    }
    std::os::unix::fs::chown(path, Some(template.uid()), Some(template.gid()))
}

fn copy_owner_and_permissions(path: &Path, template: &Metadata) -> io::Result<()> {
    copy_owner(path, template)?;
    fs::set_permissions(path, template.permissions())
}
