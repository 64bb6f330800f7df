//! Empty files that show what a shard's folder must have, so that a lost file is not taken for one
//! that never existed.
//!
//! Without its first segments a log looks as if they had expired: its slaves would delete them too.
//! Without its page a replica looks like a broker that was never in a replica set, and would lead.
//!
//! Invariants:
//! - a marker appears after its file and goes before it, so a crash never leaves a false one;
//! - a replica's markers are about as new as its page, so a cleanup by age does not take them along
//!   with old segments;
//! - a folder without markers is accepted, and gets them. So a marker that cannot be made is no error.

use super::names::{REPLICA_PAGE, REPLICATED, base_of, failed, start_base_of, start_name};
use super::removal::remove;
use ringmq_core::DiskError;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// Markers that are older than this get the time of the next write of the page.
const FRESH: Duration = Duration::from_secs(60);

/// Returns the positions that files of one kind are named after.
pub(super) fn bases(folder: &Path, base_of: fn(&str) -> Option<u64>) -> io::Result<Vec<u64>> {
    let mut bases = Vec::new();
    for entry in fs::read_dir(folder)? {
        bases.extend(base_of(&entry?.file_name().to_string_lossy()));
    }
    Ok(bases)
}

/// Returns a position at which the log begins at the latest, if that is known.
pub(super) fn start(folder: &Path) -> io::Result<Option<u64>> {
    Ok(bases(folder, start_base_of)?.into_iter().max())
}

/// Forgets where the log begins.
pub(super) fn clear_start(folder: &Path) -> io::Result<()> {
    let starts = bases(folder, start_base_of)?;
    starts.into_iter().try_for_each(|base| remove(&folder.join(start_name(base))))
}

/// Records that the log begins with the first segment in the folder.
pub(super) fn mark_start(folder: &Path) {
    let mark = || match bases(folder, base_of)?.into_iter().min() {
        Some(first) if start(folder)? != Some(first) => {
            clear_start(folder)?;
            File::create(folder.join(start_name(first))).map(drop)
        }
        _ => Ok(()),
    };
    if let Err(error) = mark() {
        tracing::warn!("cannot mark the first segment in {}: {error}", folder.display());
    }
}

/// Moves the start of the log past a segment that is about to be deleted.
pub(super) fn move_start(folder: &Path, from: u64, to: u64) -> io::Result<()> {
    let next = folder.join(start_name(to));
    if fs::rename(folder.join(start_name(from)), &next).is_err() {
        clear_start(folder)?;
        // On a full disk the segment has to go all the same.
        let _ = File::create(next);
    }
    Ok(())
}

/// Records that the shard has a valid replica page.
pub(super) fn mark_replicated(folder: &Path) {
    let marker = folder.join(REPLICATED);
    let modified = fs::metadata(&marker).and_then(|found| found.modified());
    if modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age < FRESH)) {
        return;
    }
    let now = SystemTime::now();
    let mark = || {
        File::create(&marker)?.set_modified(now)?;
        let Some(base) = start(folder)? else { return Ok(()) };
        File::open(folder.join(start_name(base)))?.set_modified(now)
    };
    // Retention may have just moved the start.
    if let Err(error) = mark().or_else(|_| mark()) {
        tracing::warn!("cannot write the markers in {}: {error}", folder.display());
    }
}

/// Refuses a folder that had a replica page. The caller has found no valid one.
pub(super) fn check_never_replicated(folder: &Path) -> Result<(), DiskError> {
    if !folder.join(REPLICATED).exists() {
        return Ok(());
    }
    let remedy = format!(
        "the replica page is missing or corrupt. Nothing was changed. If another replica has the \
         log, move this data directory aside and start with an empty one. If this is the last copy, \
         remove the file `{REPLICATED}` beside it, and start this broker as the master"
    );
    Err(failed(format!("open {}", folder.join(REPLICA_PAGE).display()), remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::names::file_name;

    #[test]
    fn markers_do_not_age_while_the_page_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let markers = [REPLICATED, &start_name(0)].map(|name| dir.path().join(name));
        let week_ago = SystemTime::now() - Duration::from_secs(7 * 86_400);
        markers.iter().for_each(|path| File::create(path).unwrap().set_modified(week_ago).unwrap());
        mark_replicated(dir.path());
        for path in markers {
            assert!(fs::metadata(path).unwrap().modified().unwrap() > week_ago + FRESH);
        }
    }

    #[test]
    fn the_start_follows_the_first_segment() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path();
        let starts = || bases(folder, start_base_of).unwrap();
        mark_start(folder);
        assert_eq!(start(folder).unwrap(), None);
        for base in [8192, 4096] {
            File::create(folder.join(file_name(base))).unwrap();
            mark_start(folder);
            assert_eq!(starts(), [base]);
        }
        move_start(folder, 4096, 8192).unwrap();
        assert_eq!(starts(), [8192]);
        // The marker was elsewhere, or was never made.
        move_start(folder, 12_288, 16_384).unwrap();
        assert_eq!(starts(), [16_384]);
        clear_start(folder).unwrap();
        assert_eq!(start(folder).unwrap(), None);
    }
}
