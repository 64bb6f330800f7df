//! Restores the length of segments that were cut short, before the log is read.
//!
//! The lost bytes are replaced by zeros. Recovery treats them as a torn tail, or as damage in the
//! interior, which it reports. So a file that lost its end costs only the messages in that part.
//!
//! Invariants:
//! - a file only grows, and its content never changes;
//! - a missing file is not replaced: recovery refuses the folder, so that the file can be restored.

use super::names::{failed, file_name, index_name};
use ringmq_core::index::{Header, PAGE_BYTES};
use ringmq_core::{BLOCK_BYTES, DiskError, SegmentFile};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Restores the lengths of these segments, in the order of the log. `usual` is the length of a new
/// one.
pub(super) fn restore(
    folder: &Path,
    segments: &mut [SegmentFile],
    usual: u64,
) -> Result<(), DiskError> {
    for at in 0..segments.len() {
        let SegmentFile { base, bytes } = segments[at];
        let indexed = indexed_bytes(folder, base);
        let was = match segments.get(at + 1) {
            // It reaches to the next segment, unless one between them is missing.
            Some(next) => {
                let reach = next.base - base;
                Some(reach).filter(|reach| indexed == Some(*reach) || *reach <= usual)
            }
            // The last segment may have any length if nothing else tells it.
            None if bytes == 0 || !bytes.is_multiple_of(BLOCK_BYTES as u64) => {
                let whole = bytes.next_multiple_of(BLOCK_BYTES as u64).max(usual);
                Some(indexed.unwrap_or(whole))
            }
            None => indexed,
        };
        let Some(was) = was.filter(|was| *was > bytes) else { continue };
        let path = folder.join(file_name(base));
        let grow = || {
            let file = OpenOptions::new().write(true).open(&path)?;
            file.set_len(was)?;
            file.sync_all()
        };
        grow()
            .map_err(|error| failed(format!("restore the length of {}", path.display()), error))?;
        segments[at].bytes = was;
        tracing::error!(
            file = %path.display(), bytes, was,
            "a segment was truncated: the messages in the missing part are lost and replaced with \
             zeros"
        );
    }
    Ok(())
}

/// Returns the length of a segment according to its index.
fn indexed_bytes(folder: &Path, base: u64) -> Option<u64> {
    let mut page = [0; PAGE_BYTES];
    let file = File::open(folder.join(index_name(base))).ok()?;
    file.read_exact_at(&mut page, 0).ok()?;
    Some(Header::read(&page, base).ok()?.bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_cut_is_filled_and_what_is_missing_is_not() {
        let dir = tempfile::tempdir().unwrap();
        // The second was cut short, the one after the third is missing, and only an odd rest is
        // left of the last.
        let files = [(0, 8192), (8192, 5000), (16_384, 8192), (32_768, 100)];
        let mut segments = Vec::new();
        for (base, bytes) in files {
            std::fs::write(dir.path().join(file_name(base)), vec![7; bytes]).unwrap();
            segments.push(SegmentFile { base, bytes: bytes as u64 });
        }
        restore(dir.path(), &mut segments, 8192).unwrap();
        assert!(segments.iter().all(|segment| segment.bytes == 8192));
        let second = std::fs::read(dir.path().join(file_name(8192))).unwrap();
        assert_eq!(second.len(), 8192);
        assert!(second[..5000].iter().all(|byte| *byte == 7));
        assert!(second[5000..].iter().all(|byte| *byte == 0));
        // A last segment of whole blocks may have had this length from the start.
        std::fs::write(dir.path().join(file_name(32_768)), vec![7; 4096]).unwrap();
        segments[3].bytes = 4096;
        restore(dir.path(), &mut segments, 8192).unwrap();
        assert_eq!(segments[3].bytes, 4096);
    }
}
