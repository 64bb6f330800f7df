//! Empty files that show what a shard's folder must have, so that a lost file is not taken for one
//! that never existed.
//!
//! Without its first segments a log looks as if they had expired: its slaves would delete them too.
//! Without its page a replica looks like a broker that was never in a replica set, and would lead.
//!
//! Invariants:
//! - a marker appears after its file and goes before it, so a crash never leaves a false one;
//! - a replica keeps a copy of the log's start behind its page, because a cleanup may take the marker
//!   along with old segments. The copy counts only beside the page that it was written with: releases
//!   that do not move it write another page;
//! - a folder without markers is accepted, and gets them. So a marker that cannot be made is no error.

use super::names::{REPLICA_PAGE, REPLICATED, base_of, failed, start_base_of, start_name};
use super::removal::remove;
use ringmq_core::replicate::page::Page;
use ringmq_core::{BLOCK_BYTES, DiskError};
use ringmq_schema::checksum::crc32;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Where the copy of the start is in the file of the replica page: `u64 position, u32 CRC-32 of it and
/// of the page's counter`.
const COPY_AT: usize = 2 * BLOCK_BYTES;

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
    let copy = || {
        // A log without segments begins where its master says.
        bases(folder, base_of).ok()?.first()?;
        let file = fs::read(folder.join(REPLICA_PAGE)).ok()?;
        let copy = file.get(COPY_AT..)?;
        let base = u64::from_le_bytes(*copy.first_chunk()?);
        (copy == copy_of(base, &file)?).then_some(base)
    };
    Ok(marked_start(folder)?.or_else(copy))
}

fn marked_start(folder: &Path) -> io::Result<Option<u64>> {
    Ok(bases(folder, start_base_of)?.into_iter().max())
}

/// Returns the newest valid page in the bytes of its file, with its counter.
pub(super) fn newest_page(file: &[u8]) -> Option<(Page, u64)> {
    file.chunks(BLOCK_BYTES).filter_map(Page::read).max_by_key(|(_, counter)| *counter)
}

fn copy_of(base: u64, file: &[u8]) -> Option<Vec<u8>> {
    let (base, counter) = (base.to_le_bytes(), newest_page(file)?.1.to_le_bytes());
    Some([&base[..], &crc32(&[base, counter].concat()).to_le_bytes()].concat())
}

/// Writes the copy of the start into the file of the page, which the caller has locked.
pub(super) fn write_copy(folder: &Path, page: &File, start: Option<u64>) -> io::Result<()> {
    let file = fs::read(folder.join(REPLICA_PAGE))?;
    match start.and_then(|base| copy_of(base, &file)) {
        Some(copy) => page.write_all_at(&copy, COPY_AT as u64),
        None if file.len() > COPY_AT => page.set_len(COPY_AT as u64),
        None => Ok(()),
    }
}

/// Makes a replica's copy of the start equal to the marker.
fn update_copy(folder: &Path) -> io::Result<()> {
    let page = match File::options().write(true).open(folder.join(REPLICA_PAGE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        page => page?,
    };
    page.lock()?;
    let start = marked_start(folder)?;
    write_copy(folder, &page, start)?;
    // Otherwise the marker decides.
    if start.is_none() { page.sync_data() } else { Ok(()) }
}

fn remove_start_markers(folder: &Path) -> io::Result<()> {
    let starts = bases(folder, start_base_of)?;
    starts.into_iter().try_for_each(|base| remove(&folder.join(start_name(base))))
}

/// Forgets where the log begins.
pub(super) fn clear_start(folder: &Path) -> io::Result<()> {
    remove_start_markers(folder)?;
    update_copy(folder)
}

/// Records that the log begins with the first segment in the folder.
pub(super) fn mark_start(folder: &Path) {
    let mark = || {
        let Some(first) = bases(folder, base_of)?.into_iter().min() else { return Ok(()) };
        if bases(folder, start_base_of)? != [first] {
            remove_start_markers(folder)?;
            File::create(folder.join(start_name(first)))?;
        }
        update_copy(folder)
    };
    if let Err(error) = mark() {
        tracing::warn!("cannot mark the first segment in {}: {error}", folder.display());
    }
}

/// Moves the start of the log past a segment that is about to be deleted.
pub(super) fn move_start(folder: &Path, from: u64, to: u64) -> io::Result<()> {
    let next = folder.join(start_name(to));
    if fs::rename(folder.join(start_name(from)), &next).is_err() {
        remove_start_markers(folder)?;
        let _ = File::create(next);
    }
    // On a full disk the segment has to go all the same.
    let _ = update_copy(folder);
    Ok(())
}

/// Records that the shard has a valid replica page.
pub(super) fn mark_replicated(folder: &Path) {
    let marker = folder.join(REPLICATED);
    if !marker.exists()
        && let Err(error) = File::create(&marker)
    {
        tracing::warn!("cannot create {}: {error}", marker.display());
    }
}

/// Refuses a folder that had a replica page. The caller has found no valid one.
pub(super) fn check_never_replicated(folder: &Path) -> Result<(), DiskError> {
    if !folder.join(REPLICATED).exists() {
        return Ok(());
    }
    let remedy = format!(
        "the replica page is missing or corrupt. Nothing was changed. If another replica has the \
         log, move this data directory aside and start with an empty one. If this may be the last \
         copy, stop the other replicas, remove the file `{REPLICATED}` beside it, and start this \
         broker with `--role slave`. Then run `ringmq cluster failover SET --to N --accept-loss`, \
         or, if there is no controller, `ringmq cluster promote SET --number N --force`"
    );
    Err(failed(format!("open {}", folder.join(REPLICA_PAGE).display()), remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::names::file_name;
    use crate::disk::recovery::write_replica_page;

    #[test]
    fn a_replica_knows_its_start_without_the_marker_until_an_older_release_writes_its_page() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path();
        let page = |counter: u64| Page::default().write(counter);
        let write = |counter| write_replica_page(folder, counter % 2, &page(counter)).unwrap();
        write(1);
        File::create(folder.join(file_name(4096))).unwrap();
        mark_start(folder);
        move_start(folder, 4096, 8192).unwrap();
        remove_start_markers(folder).unwrap();
        assert_eq!(start(folder).unwrap(), Some(8192));
        write(2);
        assert_eq!(start(folder).unwrap(), Some(8192));
        let file = File::options().write(true).open(folder.join(REPLICA_PAGE)).unwrap();
        file.write_all_at(&page(3), BLOCK_BYTES as u64).unwrap();
        assert_eq!(start(folder).unwrap(), None);
        mark_start(folder);
        clear_start(folder).unwrap();
        write(4);
        assert_eq!(start(folder).unwrap(), None);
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
