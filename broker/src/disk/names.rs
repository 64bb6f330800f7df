//! Names of a shard's files.

use ringmq_core::DiskError;
use std::path::{Path, PathBuf};

/// Maximum number of retired segments that a shard keeps for reuse. Each snapshot retires several
/// at a time. A log at the speed of the disk soon needs them all, and a disk writes nothing while
/// it frees one.
pub(crate) const SPARES_MAX: usize = 16;

/// The name of the file with the replica page.
pub(super) const REPLICA_PAGE: &str = "replica";

/// The name of the staging ring.
pub const STAGING_RING: &str = "staging.ring";

/// The name of the marker of a shard that has had a replica page.
pub(super) const REPLICATED: &str = "replicated";

/// Returns the name of the marker of a log that begins at `base`. Releases that do not move it remove
/// every file that ends in `.new`, so it is not stale after a rollback. It does not begin like its
/// segment, so that an operator who removes that by a pattern leaves it.
pub(super) fn start_marker_name(base: u64) -> String {
    format!("start-{base:020}.new")
}

/// Parses the log position from the name of a start marker.
pub(super) fn start_marker_position(name: &str) -> Option<u64> {
    parse_base(name.strip_prefix("start-")?, ".new")
}

/// Returns the name of the segment that begins at `base`.
pub fn file_name(base: u64) -> String {
    format!("{base:020}.log")
}

/// Returns the name of the index of the segment that begins at `base`.
pub fn index_name(base: u64) -> String {
    format!("{base:020}.index")
}

/// Returns the paths under which obsolete index files are kept for reuse.
pub(super) fn spare_index_paths(dir: &Path) -> impl Iterator<Item = PathBuf> {
    (0..SPARES_MAX).map(|number| dir.join(format!("spare-{number}.index")))
}

/// Returns the name of a retired segment that is kept to be used again.
pub(crate) fn spare_segment_name(base: u64) -> String {
    format!("{base:020}.spare")
}

/// Returns the base of the segment with this name.
pub fn base_of(name: &str) -> Option<u64> {
    parse_base(name, ".log")
}

/// Returns the base of the retired segment with this name.
pub(crate) fn spare_base_of(name: &str) -> Option<u64> {
    parse_base(name, ".spare")
}

/// Returns the base of the segment whose index has this name.
pub(super) fn index_base_of(name: &str) -> Option<u64> {
    parse_base(name, ".index")
}

fn parse_base(name: &str, suffix: &str) -> Option<u64> {
    let digits = name.strip_suffix(suffix)?;
    (digits.len() == 20 && digits.bytes().all(|b| b.is_ascii_digit()))
        .then(|| digits.parse().ok())
        .flatten()
}

/// Builds a [`DiskError`] from the failed operation and its cause.
pub(crate) fn disk_error(operation: String, error: impl std::fmt::Display) -> DiskError {
    DiskError { operation, reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_encode_the_base_position() {
        assert_eq!(file_name(4096), "00000000000000004096.log");
        assert_eq!(base_of(&file_name(u64::MAX)), Some(u64::MAX));
        assert_eq!(spare_base_of(&spare_segment_name(7)), Some(7));
        let others = [index_name(4096), spare_segment_name(4096)];
        let bad = ["1.log", "00000000000000004096.new", "0000000000000000409x.log", "a.log"];
        for bad in bad.into_iter().chain(others.iter().map(String::as_str)) {
            assert_eq!(base_of(bad), None, "{bad}");
        }
    }
}
