//! `log move`: moves a shard of a stopped broker to another disk. Unlike a backup, it takes every file as it is:
//! also the replica page, the staging ring, and corrupt ranges.
//!
//! The entry `DIR/shard-NNNN` is the shard's folder or a link to it. One rename changes it, when the copy is
//! durable and equal. What is not in use before or after has the suffix `.moving`.
//!
//! Invariants:
//! - no broker starts meanwhile;
//! - after a crash at any step, the entry leads to the whole shard;
//! - nothing is deleted but what was copied, and what has that suffix.

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use indicatif::ProgressBar;
use ringmq_args::{Global, MoveShard};
use ringmq_broker::file_names::{IDENTITY, LOCK, shard_name};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output;
use rustix::fs::{Advice, CWD, FlockOperation, RenameFlags};

use super::copy::{cannot_write, sync};
use super::directory::{failure, identity, is_locked};
use super::scan;
use super::shard_copy::Target;

/// Bytes of one read.
const PART_BYTES: usize = 1 << 20;

pub(super) fn run(args: &MoveShard, global: &Global) -> Result<(), Failure> {
    let home = fs::canonicalize(&args.dir).map_err(|error| failure(&args.dir, &error))?;
    let Some(identity) = identity(&home)? else {
        let message = format!("{} has no {IDENTITY}", home.display());
        return Err(Failure::usage(message, "name the data directory of a broker"));
    };
    if args.shard >= identity.shards {
        let message = format!("{} has no shard {}", home.display(), args.shard);
        return Err(Failure::usage(
            message,
            format!("its shards are 0 to {}", identity.shards - 1),
        ));
    }
    let name = shard_name(args.shard);
    let entry = home.join(&name);
    let from = fs::canonicalize(&entry).map_err(|error| {
        Failure::new(
            format!("cannot read {}: {error}", entry.display()),
            "mount the disk of the shard",
        )
    })?;
    let _lock = lock(&home, &from)?;
    let to = destination(&args.to, &home)?.join(&name);
    let steps = Move { entry, from, to };
    steps.clean_up()?;
    // A bind mount gives one folder two paths.
    let inode = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let is_there =
        steps.from == steps.to || steps.to != steps.entry && inode(&steps.from) == inode(&steps.to);
    if !is_there {
        let moved = steps.copy(global).and_then(|()| steps.switch());
        moved.and(steps.clean_up())?;
    }
    if !global.quiet {
        eprintln!("shard {} is in {}", args.shard, steps.to.display());
    }
    Ok(())
}

/// Takes the lock of the data directory, as a broker does.
fn lock(home: &Path, shard: &Path) -> Result<File, Failure> {
    let path = home.join(LOCK);
    let is_new = !path.exists();
    let file = File::options().create(true).append(true).open(&path);
    let file = file.map_err(|error| failure(&path, &error))?;
    if is_new {
        own_like(&path, &fs::metadata(home)?)?;
    }
    if rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).is_err()
        || is_locked(shard)
    {
        let message = format!("a broker or another move has {} open", home.display());
        return Err(Failure::new(message, "stop the broker, move the shard, and start it again"));
    }
    Ok(file)
}

/// Returns the canonical directory for the shard, which is made like the data directory if it is new.
fn destination(to: &Path, home: &Path) -> Result<PathBuf, Failure> {
    let refuse =
        |why: &str, advice: &str| Failure::usage(format!("{} {why}", to.display()), advice);
    let absolute = std::path::absolute(to)?;
    let parent = absolute.parent().and_then(|parent| fs::canonicalize(parent).ok());
    let Some(parent) = parent else {
        return Err(refuse("is in no existing directory", "mount the disk, or correct the path"));
    };
    let is_shard =
        |path: &Path| path.file_name().is_some_and(|it| it.to_string_lossy().starts_with("shard-"));
    let found = fs::canonicalize(to)
        .unwrap_or_else(|_| parent.join(absolute.file_name().unwrap_or_default()));
    if found != home
        && (found.ancestors().any(|path| path.join(IDENTITY).exists())
            || is_shard(&found)
            || is_shard(&parent))
    {
        return Err(refuse("is a part of a data directory", "name a directory on the other disk"));
    }
    if !found.exists() {
        let make = || {
            fs::DirBuilder::new().mode(0o750).create(&found)?;
            own_like(&found, &fs::metadata(home)?)?;
            sync(&parent)
        };
        make().map_err(|error| cannot_write(&found, &error))?;
    }
    Ok(found)
}

struct Move {
    /// In the data directory.
    entry: PathBuf,
    from: PathBuf,
    to: PathBuf,
}

impl Move {
    /// Copies the files to a folder beside the destination.
    fn copy(&self, global: &Global) -> Result<(), Failure> {
        if self.to != self.entry && fs::symlink_metadata(&self.to).is_ok() {
            let message = format!(
                "{} exists, but this shard is in {}",
                self.to.display(),
                self.from.display()
            );
            let advice = "if it is left from a restore or an interrupted move, remove it; if it is another broker's, \
                          choose another directory";
            return Err(Failure::new(message, advice));
        }
        let (files, folder) = (self.files()?, moving(&self.to));
        let disk =
            rustix::fs::statvfs(self.to.parent().unwrap_or(&self.to)).map_err(io::Error::from)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        let needed: u64 = files.iter().map(|(_, file)| file.blocks() * 512).sum();
        if disk.f_blocks > 0 && needed > free {
            let (to, needed, free) =
                (self.to.display(), output::bytes(needed), output::bytes(free));
            let message = format!("the shard has {needed}, but only {free} are free for {to}");
            return Err(Failure::new(message, "free space on this disk, or choose another one"));
        }
        let make = || {
            fs::create_dir(&folder).and_then(|()| make_like(&folder, &fs::metadata(&self.from)?))
        };
        make().map_err(|error| cannot_write(&folder, &error))?;
        let bar =
            scan::bar(2 * files.iter().map(|(_, file)| file.len()).sum::<u64>(), global.quiet);
        for (name, file) in &files {
            copy_file(&self.from.join(name), &folder.join(name), file, &bar)?;
        }
        bar.finish_and_clear();
        sync_with_name(&folder).map_err(|error| cannot_write(&folder, &error))
    }

    fn files(&self) -> Result<Vec<(OsString, Metadata)>, Failure> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.from).map_err(|error| failure(&self.from, &error))? {
            let entry = entry?;
            let found = entry.metadata().map_err(|error| failure(&entry.path(), &error))?;
            if !found.is_file() {
                let message = format!("{} is not a file of the shard", entry.path().display());
                return Err(Failure::new(message, "move it out of the shard's folder"));
            }
            files.push((entry.file_name(), found));
        }
        Ok(files)
    }

    /// Makes the entry lead to the copy, and marks the original as unused.
    fn switch(&self) -> Result<(), Failure> {
        let rename = |from: &Path, to: &Path, flags| {
            let renamed =
                rustix::fs::renameat_with(CWD, from, CWD, to, flags).map_err(io::Error::from);
            renamed.and_then(|()| sync_with_name(to)).map_err(|error| cannot_write(to, &error))
        };
        let next = moving(&self.entry);
        if self.to != self.entry {
            rename(&moving(&self.to), &self.to, RenameFlags::NOREPLACE)?;
            std::os::unix::fs::symlink(&self.to, &next)
                .map_err(|error| cannot_write(&next, &error))?;
        }
        rename(&next, &self.entry, RenameFlags::EXCHANGE)?;
        if self.from != self.entry {
            rename(&self.from, &moving(&self.from), RenameFlags::NOREPLACE)?;
        }
        Ok(())
    }

    /// Removes what is marked as unused.
    fn clean_up(&self) -> Result<(), Failure> {
        // If the last switch is not durable yet, a power loss would bring back what is removed here.
        sync_with_name(&self.entry).map_err(|error| cannot_write(&self.entry, &error))?;
        for path in [&self.entry, &self.from, &self.to].map(|path| moving(path)) {
            // This does not follow a link.
            match fs::remove_dir_all(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    let message = format!("cannot remove {}: {error}", path.display());
                    return Err(Failure::new(message, "no broker uses it: remove it yourself"));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn moving(path: &Path) -> PathBuf {
    path.with_added_extension("moving")
}

/// Makes a folder durable, and its name.
fn sync_with_name(folder: &Path) -> io::Result<()> {
    sync(folder)?;
    sync(folder.parent().unwrap_or(folder))
}

/// Copies a file, and compares what the disk then has with it.
fn copy_file(from: &Path, to: &Path, like: &Metadata, bar: &ProgressBar) -> Result<(), Failure> {
    let unwritten = |error| cannot_write(to, &error);
    let original = File::open(from).map_err(|error| failure(from, &error))?;
    let each_part = |take: &mut dyn FnMut(u64, &[u8]) -> io::Result<()>| {
        let mut part = Vec::new();
        (0..like.len()).step_by(PART_BYTES).try_for_each(|at| {
            part.resize((like.len() - at).min(PART_BYTES as u64) as usize, 0);
            original.read_exact_at(&mut part, at).map_err(|error| failure(from, &error))?;
            bar.inc(part.len() as u64);
            take(at, &part).map_err(unwritten)
        })
    };
    let mut target = Target::create(to).map_err(unwritten)?;
    make_like(to, like).map_err(unwritten)?;
    each_part(&mut |at, part| target.write(at, part))?;
    target.finish(like.len()).map_err(unwritten)?;
    let (copy, mut stored) = (File::open(to).map_err(unwritten)?, Vec::new());
    // Without this, the page cache would be compared.
    rustix::fs::fadvise(&copy, 0, None, Advice::DontNeed)
        .map_err(|error| unwritten(error.into()))?;
    each_part(&mut |at, part| {
        stored.resize(part.len(), 0);
        copy.read_exact_at(&mut stored, at)?;
        if stored == part { Ok(()) } else { Err(io::Error::other("it reads back differently")) }
    })
}

/// Gives a path the owner of another: root may move the shard of a broker that runs as another user.
fn own_like(path: &Path, like: &Metadata) -> io::Result<()> {
    if fs::metadata(path)?.uid() == like.uid() {
        return Ok(());
    }
    std::os::unix::fs::chown(path, Some(like.uid()), Some(like.gid()))
}

fn make_like(path: &Path, like: &Metadata) -> io::Result<()> {
    own_like(path, like)?;
    fs::set_permissions(path, like.permissions())
}
