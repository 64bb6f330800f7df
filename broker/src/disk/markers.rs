//! Empty marker files that show what a shard's directory must contain, so that a lost file is not
//! mistaken for one that never existed.
//!
//! Without its first segments a log looks as if they had expired: its slaves would delete them too.
//! Without its page a replica looks like a broker that was never in a replica set, and would become
//! master.
//!
//! Invariants:
//! - a marker is created after its file and removed before it, so a crash never leaves a false one;
//! - a replica keeps a copy of the log's start behind its page, because a cleanup may remove the
//!   marker along with old segments. The copy is valid only with the page that it was written with:
//!   releases that do not move it write another page;
//! - a directory without markers is accepted, and gets them. So failing to create a marker is no
//!   error.

use super::names::{
    REPLICA_PAGE, REPLICATED, base_of, disk_error, start_marker_name, start_marker_position,
};
use super::removal::remove_if_exists;
use ringmq_core::replicate::page::ReplicaPage;
use ringmq_core::{BLOCK_BYTES, DiskError};
use ringmq_schema::checksum::crc32;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Offset of the copy of the log's start in the file of the replica page: `u64 position, u32 CRC-32
/// of it and of the page's counter`.
const START_COPY_OFFSET: usize = 2 * BLOCK_BYTES;

/// Returns the base positions in the names of all files that `parse_base` recognises.
pub(super) fn list_bases(
    shard_dir: &Path,
    parse_base: fn(&str) -> Option<u64>,
) -> io::Result<Vec<u64>> {
    let mut bases = Vec::new();
    for entry in fs::read_dir(shard_dir)? {
        bases.extend(parse_base(&entry?.file_name().to_string_lossy()));
    }
    Ok(bases)
}

/// Returns an upper bound of the log's start position, if one is recorded.
pub(super) fn recorded_log_start(shard_dir: &Path) -> io::Result<Option<u64>> {
    let copy = || {
        // A log without segments begins where its master says.
        list_bases(shard_dir, base_of).ok()?.first()?;
        let file = fs::read(shard_dir.join(REPLICA_PAGE)).ok()?;
        let copy = file.get(START_COPY_OFFSET..)?;
        let base = u64::from_le_bytes(*copy.first_chunk()?);
        (copy == encode_log_start_copy(base, &file)?).then_some(base)
    };
    Ok(log_start_from_marker(shard_dir)?.or_else(copy))
}

fn log_start_from_marker(shard_dir: &Path) -> io::Result<Option<u64>> {
    Ok(list_bases(shard_dir, start_marker_position)?.into_iter().max())
}

/// Returns the newest valid replica page in the bytes of its file, with its counter.
pub(super) fn newest_replica_page(file: &[u8]) -> Option<(ReplicaPage, u64)> {
    file.chunks(BLOCK_BYTES).filter_map(ReplicaPage::decode).max_by_key(|(_, counter)| *counter)
}

fn encode_log_start_copy(base: u64, file: &[u8]) -> Option<Vec<u8>> {
    let base = base.to_le_bytes();
    let counter = newest_replica_page(file)?.1.to_le_bytes();
    Some([&base[..], &crc32(&[base, counter].concat()).to_le_bytes()].concat())
}

/// Writes the copy of the log's start into the replica page file, which the caller has locked.
pub(super) fn write_log_start_to_page(
    shard_dir: &Path,
    page: &File,
    start: Option<u64>,
) -> io::Result<()> {
    let file = fs::read(shard_dir.join(REPLICA_PAGE))?;
    match start.and_then(|base| encode_log_start_copy(base, &file)) {
        Some(copy) => page.write_all_at(&copy, START_COPY_OFFSET as u64),
        None if file.len() > START_COPY_OFFSET => page.set_len(START_COPY_OFFSET as u64),
        None => Ok(()),
    }
}

/// Makes a replica's copy of the start equal to the marker.
fn sync_log_start_to_page(shard_dir: &Path) -> io::Result<()> {
    let page = match File::options().write(true).open(shard_dir.join(REPLICA_PAGE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        page => page?,
    };
    page.lock()?;
    let start = log_start_from_marker(shard_dir)?;
    write_log_start_to_page(shard_dir, &page, start)?;
    // With a marker no sync is needed, because the marker takes precedence.
    if start.is_none() { page.sync_data() } else { Ok(()) }
}

fn remove_start_markers(shard_dir: &Path) -> io::Result<()> {
    let starts = list_bases(shard_dir, start_marker_position)?;
    starts
        .into_iter()
        .try_for_each(|base| remove_if_exists(&shard_dir.join(start_marker_name(base))))
}

/// Forgets where the log begins.
pub(super) fn clear_log_start_marker(shard_dir: &Path) -> io::Result<()> {
    remove_start_markers(shard_dir)?;
    sync_log_start_to_page(shard_dir)
}

/// Records that the log begins with the first segment in the directory.
pub(super) fn write_log_start_marker(shard_dir: &Path) {
    let mark = || {
        let Some(first) = list_bases(shard_dir, base_of)?.into_iter().min() else { return Ok(()) };
        if list_bases(shard_dir, start_marker_position)? != [first] {
            remove_start_markers(shard_dir)?;
            File::create(shard_dir.join(start_marker_name(first)))?;
        }
        sync_log_start_to_page(shard_dir)
    };
    if let Err(error) = mark() {
        tracing::warn!("cannot mark the first segment in {}: {error}", shard_dir.display());
    }
}

/// Moves the start of the log past a segment that is about to be deleted.
pub(super) fn move_log_start_marker(shard_dir: &Path, from: u64, to: u64) -> io::Result<()> {
    let next = shard_dir.join(start_marker_name(to));
    if fs::rename(shard_dir.join(start_marker_name(from)), &next).is_err() {
        remove_start_markers(shard_dir)?;
        let _ = File::create(next);
    }
    // Ignore errors: the segment must be deleted even on a full disk.
    let _ = sync_log_start_to_page(shard_dir);
    Ok(())
}

/// Records that the shard has a valid replica page.
pub(super) fn mark_replicated(shard_dir: &Path) {
    let marker = shard_dir.join(REPLICATED);
    if !marker.exists()
        && let Err(error) = File::create(&marker)
    {
        tracing::warn!("cannot create {}: {error}", marker.display());
    }
}

/// Fails if the shard once had a replica page. The caller has found no valid one.
pub(super) fn check_never_replicated(shard_dir: &Path) -> Result<(), DiskError> {
    if !shard_dir.join(REPLICATED).exists() {
        return Ok(());
    }
    let page = shard_dir.join(REPLICA_PAGE);
    if let Err(error) = fs::read(&page)
        && error.kind() != ErrorKind::NotFound
    {
        return Err(disk_error(format!("read {}", page.display()), error));
    }
    let remedy = format!(
        "the replica page is missing or corrupt. Nothing was changed. If another replica has the \
         log, move this data directory aside and start with an empty one. If this may be the last \
         copy, stop the other replicas, remove the file `{REPLICATED}` beside it, and start this \
         broker with `--role slave`. Then run `ringmq cluster failover SET --to N --accept-loss`, \
         or, if there is no controller, `ringmq cluster promote SET --number N --force`"
    );
    Err(disk_error(format!("open {}", page.display()), remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::names::file_name;
    use crate::disk::recovery::write_replica_page;

    #[test]
    fn a_replica_knows_its_start_without_the_marker_until_an_older_release_writes_its_page() {
        let dir = tempfile::tempdir().unwrap();
        let shard_dir = dir.path();
        let page = |counter: u64| ReplicaPage::default().encode(counter);
        let write = |counter| write_replica_page(shard_dir, counter % 2, &page(counter)).unwrap();
        write(1);
        File::create(shard_dir.join(file_name(4096))).unwrap();
        write_log_start_marker(shard_dir);
        move_log_start_marker(shard_dir, 4096, 8192).unwrap();
        remove_start_markers(shard_dir).unwrap();
        assert_eq!(recorded_log_start(shard_dir).unwrap(), Some(8192));
        write(2);
        assert_eq!(recorded_log_start(shard_dir).unwrap(), Some(8192));
        let file = File::options().write(true).open(shard_dir.join(REPLICA_PAGE)).unwrap();
        file.write_all_at(&page(3), BLOCK_BYTES as u64).unwrap();
        assert_eq!(recorded_log_start(shard_dir).unwrap(), None);
        write_log_start_marker(shard_dir);
        clear_log_start_marker(shard_dir).unwrap();
        write(4);
        assert_eq!(recorded_log_start(shard_dir).unwrap(), None);
    }

    #[test]
    fn the_start_follows_the_first_segment() {
        let dir = tempfile::tempdir().unwrap();
        let shard_dir = dir.path();
        let starts = || list_bases(shard_dir, start_marker_position).unwrap();
        write_log_start_marker(shard_dir);
        assert_eq!(recorded_log_start(shard_dir).unwrap(), None);
        for base in [8192, 4096] {
            File::create(shard_dir.join(file_name(base))).unwrap();
            write_log_start_marker(shard_dir);
            assert_eq!(starts(), [base]);
        }
        move_log_start_marker(shard_dir, 4096, 8192).unwrap();
        assert_eq!(starts(), [8192]);
        // This also works if the marker names another position, or is missing.
        move_log_start_marker(shard_dir, 12_288, 16_384).unwrap();
        assert_eq!(starts(), [16_384]);
        clear_log_start_marker(shard_dir).unwrap();
        assert_eq!(recorded_log_start(shard_dir).unwrap(), None);
    }
}
