//! Restores the length of segments that were truncated, before the log is read.
//!
//! The lost bytes are replaced by zeros. Recovery treats them as a torn tail, or as corruption in
//! the interior, which it reports. So a file that lost its end costs only the messages in that
//! part.
//!
//! Invariants:
//! - a file only grows, and its content never changes;
//! - a replica gets zeros for a missing file of known length, and repairs them from another replica.
//!   Without that file it would, as the master, make the others delete their copies;
//! - no other missing file is replaced: the directory is rejected unchanged, so that the file can
//!   be restored.

use super::markers;
use super::names::{
    REPLICA_PAGE, disk_error, file_name, index_base_of, index_name, start_marker_name,
};
use ringmq_core::index::{IndexHeader, PAGE_BYTES};
use ringmq_core::{BLOCK_BYTES, DiskError, SegmentFile, ShardConfig};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Maximum number of adjacent missing segments that a replica replaces. A file name can claim any
/// position.
const MISSING_MAX: usize = 1 << 16;

/// Restores the lengths of these segments, in the order of the log.
pub(super) fn restore_segment_lengths(
    dir: &Path,
    segments: &mut Vec<SegmentFile>,
    config: &ShardConfig,
) -> Result<(), DiskError> {
    let original = |at: usize| SegmentFile {
        base: segments[at].base,
        bytes: original_segment_length(dir, &segments[at..], config).max(segments[at].bytes),
    };
    let mut originals: Vec<SegmentFile> = (0..segments.len()).map(original).collect();
    if is_replica(dir) {
        let missing = missing_segments(dir, &originals, config);
        originals.extend(missing.map_err(|e| disk_error(format!("list {}", dir.display()), e))?);
        originals.sort_by_key(|segment| segment.base);
    }
    check_no_segment_missing(dir, &originals)?;
    // Go backwards, so that after a crash the next segment gives the length of a new file.
    for &SegmentFile { base, bytes: was } in originals.iter().rev() {
        let found = segments.binary_search_by_key(&base, |segment| segment.base);
        let bytes = found.map_or(0, |at| segments[at].bytes);
        if was == bytes {
            continue;
        }
        let path = dir.join(file_name(base));
        let grow = || {
            let file = OpenOptions::new().write(true).create(true).truncate(false).open(&path)?;
            file.set_len(was)?;
            file.sync_all()?;
            File::open(dir)?.sync_all()
        };
        grow().map_err(|error| {
            disk_error(format!("restore the length of {}", path.display()), error)
        })?;
        tracing::error!(
            file = %path.display(), bytes, was,
            "a segment was truncated or removed: the missing part is replaced with zeros, and its \
             messages are lost unless another replica has them"
        );
    }
    *segments = originals;
    Ok(())
}

fn is_replica(dir: &Path) -> bool {
    dir.join(REPLICA_PAGE).exists()
}

/// Returns the segments that are missing before or between these, where their lengths are known.
fn missing_segments(
    dir: &Path,
    segments: &[SegmentFile],
    config: &ShardConfig,
) -> std::io::Result<Vec<SegmentFile>> {
    let Some(first) = segments.first() else { return Ok(Vec::new()) };
    let adjoins =
        |base: &u64| segment_length_from_index(dir, *base) == first.base.checked_sub(*base);
    let indexed = markers::list_bases(dir, index_base_of)?.into_iter();
    let indexed = indexed.filter(|base| *base < first.base).filter(adjoins);
    let start = indexed.chain(markers::recorded_log_start(dir)?).min().unwrap_or(first.base);
    let ends = segments.iter().map(|segment| segment.base + segment.bytes);
    let mut missing = Vec::new();
    for (mut base, next) in [start].into_iter().chain(ends).zip(segments) {
        let mut gap = Vec::new();
        while base < next.base && gap.len() < MISSING_MAX {
            let bytes =
                segment_length_from_index(dir, base).unwrap_or(config.segment_bytes_at(base));
            gap.push(SegmentFile { base, bytes });
            base = base.saturating_add(bytes);
        }
        // If the sizes do not add up to the gap, the segments were created with other settings.
        if base == next.base {
            missing.append(&mut gap);
        }
    }
    Ok(missing)
}

/// Returns the length that the first of these segments had.
fn original_segment_length(dir: &Path, segments: &[SegmentFile], config: &ShardConfig) -> u64 {
    let SegmentFile { base, bytes } = segments[0];
    let distance_to_next = segments.get(1).map(|next| next.base - base);
    let fits = |indexed: &u64| {
        distance_to_next.is_none_or(|distance_to_next| *indexed <= distance_to_next)
    };
    if let Some(indexed) = segment_length_from_index(dir, base).filter(fits) {
        return indexed;
    }
    let is_block_aligned = bytes > 0 && bytes.is_multiple_of(BLOCK_BYTES as u64);
    let planned = config.segment_bytes_at(base);
    match distance_to_next {
        // The last segment may have any length if nothing else determines it.
        None if is_block_aligned => bytes,
        None => bytes.next_multiple_of(BLOCK_BYTES as u64).max(config.segment_bytes),
        // Segments grow with the log, so two early ones are shorter than one of the usual length.
        Some(distance_to_next) if bytes == planned || distance_to_next > config.segment_bytes => {
            bytes
        }
        Some(distance_to_next) => distance_to_next,
    }
}

/// Rejects a log with a missing segment. At either end of the log, a leftover marker or index
/// reveals that, because a regular deletion removes those first.
fn check_no_segment_missing(dir: &Path, segments: &[SegmentFile]) -> Result<(), DiskError> {
    let missing = |base: u64, otherwise: String| {
        let remedy = format!(
            "the segment is missing. Nothing was changed. Restore it from a backup; a replica can \
             instead start with an empty data directory, if another one has the log{otherwise}"
        );
        Err(disk_error(format!("open {}", dir.join(file_name(base)).display()), remedy))
    };
    let advice = |step: String| match is_replica(dir) {
        true => format!(
            ". Only if no replica has the segment, {step} to start without its messages: as the \
             master, this replica would make the others delete them too"
        ),
        false => format!(". To start without its messages, {step}"),
    };
    let end = |segment: &SegmentFile| segment.base + segment.bytes;
    if let Some(pair) = segments.windows(2).find(|pair| end(&pair[0]) < pair[1].base) {
        return missing(end(&pair[0]), String::new());
    }
    let list = |error| disk_error(format!("list {}", dir.display()), error);
    let is_lost = |start: &u64| segments.first().is_none_or(|first| first.base > *start);
    if let Some(start) = markers::recorded_log_start(dir).map_err(list)?.filter(is_lost) {
        // A replica has a copy of the marker, so removing it is not enough.
        let step = match segments.first().filter(|_| is_replica(dir)) {
            Some(first) => format!("create the empty file {}", start_marker_name(first.base)),
            None => format!("remove {}", start_marker_name(start)),
        };
        return missing(start, advice(step));
    }
    let Some((first, last)) = segments.first().zip(segments.last()) else { return Ok(()) };
    for base in markers::list_bases(dir, index_base_of).map_err(list)? {
        let is_outside = base < first.base || base == end(last);
        let bytes = is_outside.then(|| segment_length_from_index(dir, base)).flatten();
        if bytes.is_some_and(|bytes| base > first.base || base + bytes == first.base) {
            return missing(base, advice(format!("remove {}", index_name(base))));
        }
    }
    Ok(())
}

/// Returns the length of a segment according to its index.
fn segment_length_from_index(dir: &Path, base: u64) -> Option<u64> {
    let mut page = [0; PAGE_BYTES];
    let file = File::open(dir.join(index_name(base))).ok()?;
    file.read_exact_at(&mut page, 0).ok()?;
    Some(IndexHeader::read(&page, base).ok()?.bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::names::base_of;
    use ringmq_core::index::SegmentIndexRows;

    /// Segments of 8, 16 and 32 KiB, and then of 64 KiB.
    fn config() -> ShardConfig {
        let first_segment_bytes = 8192;
        let segment_bytes = 65_536;
        ShardConfig { first_segment_bytes, segment_bytes, ..ShardConfig::new(0, 1, 7) }
    }

    /// Returns the lengths of these files after a start, or its error.
    fn restored_lengths(
        files: &[(u64, usize)],
        indexes: &[(u64, u64)],
    ) -> Result<Vec<u64>, String> {
        let dir = tempfile::tempdir().unwrap();
        let mut segments = Vec::new();
        for &(base, bytes) in files {
            std::fs::write(dir.path().join(file_name(base)), vec![7; bytes]).unwrap();
            segments.push(SegmentFile { base, bytes: bytes as u64 });
        }
        for &(base, bytes) in indexes {
            let rows =
                SegmentIndexRows { base, bytes, end: base + bytes, ..SegmentIndexRows::default() };
            std::fs::write(dir.path().join(index_name(base)), rows.encode()).unwrap();
        }
        let restored = restore_segment_lengths(dir.path(), &mut segments, &config());
        for (segment, &(base, bytes)) in segments.iter().zip(files) {
            let content = std::fs::read(dir.path().join(file_name(base))).unwrap();
            assert_eq!(content.len() as u64, segment.bytes);
            assert!(restored.is_ok() || content.len() == bytes);
            assert!(content[..bytes].iter().all(|byte| *byte == 7));
            assert!(content[bytes..].iter().all(|byte| *byte == 0));
        }
        restored.map_err(|error| error.to_string())?;
        Ok(segments.iter().map(|segment| segment.bytes).collect())
    }

    #[test]
    fn truncated_segments_are_padded_with_zeros() {
        let files = [(0, 4096), (8192, 5000), (24_576, 0), (57_344, 100)];
        assert_eq!(restored_lengths(&files, &[(0, 8192)]).unwrap(), [8192, 16_384, 32_768, 65_536]);
        // A last segment of whole blocks may have had this length from the start.
        assert_eq!(restored_lengths(&[(0, 8192), (8192, 4096)], &[]).unwrap(), [8192, 4096]);
    }

    #[test]
    fn a_replica_gets_zeros_for_missing_segments_of_known_length() {
        let start = |first: u64, files: &[(u64, u64)]| {
            let dir = tempfile::tempdir().unwrap();
            let create = |name: &str| File::create(dir.path().join(name)).unwrap();
            create(REPLICA_PAGE);
            create(&start_marker_name(first));
            files
                .iter()
                .for_each(|(base, bytes)| create(&file_name(*base)).set_len(*bytes).unwrap());
            let mut segments =
                files.iter().map(|&(base, bytes)| SegmentFile { base, bytes }).collect();
            let restored = restore_segment_lengths(dir.path(), &mut segments, &config()).ok();
            assert_eq!(markers::list_bases(dir.path(), base_of).unwrap().len(), segments.len());
            let length = |base| std::fs::metadata(dir.path().join(file_name(base))).unwrap().len();
            restored.map(|()| segments.iter().map(|s| length(s.base)).collect::<Vec<_>>())
        };
        assert_eq!(start(0, &[(24_576, 32_768)]).unwrap(), [8192, 16_384, 32_768]);
        assert_eq!(start(0, &[(0, 8192), (24_576, 32_768)]).unwrap(), [8192, 16_384, 32_768]);
        assert_eq!(start(8192, &[(24_576, 32_768)]).unwrap(), [16_384, 32_768]);
        assert_eq!(start(0, &[(20_480, 32_768)]), None);
        assert_eq!(start(0, &[(1 << 60, 65_536)]), None);
        assert_eq!(start(0, &[]), None);
    }

    #[test]
    fn a_missing_segment_is_reported_and_not_replaced() {
        let is_missing = |files: &[(u64, usize)], indexes: &[(u64, u64)], base: u64| {
            let error = restored_lengths(files, indexes).unwrap_err();
            assert!(error.contains(&file_name(base)) && error.contains("is missing"), "{error}");
        };
        is_missing(&[(0, 8192), (24_576, 32_768)], &[(0, 8192)], 8192);
        is_missing(&[(0, 8192), (24_576, 32_768)], &[], 8192);
        is_missing(&[(0, 100), (24_576, 32_768)], &[(0, 8192)], 8192);
        is_missing(&[(8192, 16_384)], &[(0, 8192)], 0);
        is_missing(&[(0, 8192)], &[(8192, 16_384)], 8192);
        // This index is of a segment that expired long ago.
        assert_eq!(restored_lengths(&[(24_576, 32_768)], &[(0, 8192)]).unwrap(), [32_768]);
    }
}
