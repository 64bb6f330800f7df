//! What a bad disk, or an operator with a backup, does to the data directory of a stopped broker.

use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Replaces `to` with a copy of `from` that a broker cannot tell from the original, as a snapshot of
/// the whole disk is.
pub fn copy_directory(from: &Path, to: &Path) {
    wipe(to);
    fs::create_dir(to).expect("there is space");
    for entry in fs::read_dir(from).expect("it is a directory").flatten() {
        let source = entry.path();
        let target = to.join(entry.file_name());
        if source.is_dir() {
            copy_directory(&source, &target);
        } else if entry.file_name() == "lock" {
            // It names its own birth time, which only a real snapshot keeps.
            fs::write(&target, "").expect("there is space");
        } else if let Err(error) = fs::copy(&source, &target) {
            // The kernel completes a rename that a paused broker had begun.
            assert_eq!(error.kind(), ErrorKind::NotFound, "{}: {error}", source.display());
        }
    }
}

/// Replaces `to` with `from`.
pub fn move_directory(from: &Path, to: &Path) {
    wipe(to);
    fs::rename(from, to).expect("it is there");
}

/// Removes a directory, if it is there.
pub fn wipe(directory: &Path) {
    if directory.exists() {
        fs::remove_dir_all(directory).expect("nobody uses it");
    }
}

/// A shard's files that have this suffix and are not all zeros, in log order. Each comes with its
/// length without trailing zeros.
pub fn shard_files_with_used_len(
    directory: &Path,
    shard: u16,
    suffix: &str,
) -> Vec<(PathBuf, u64)> {
    let entries = fs::read_dir(directory.join(format!("shard-{shard:04}"))).expect("it is a shard");
    let paths = entries.flatten().map(|entry| entry.path());
    let used = |path: PathBuf| {
        let last = fs::read(&path).expect("it is a file").iter().rposition(|byte| *byte != 0)?;
        Some((path, last as u64 + 1))
    };
    let mut files: Vec<_> =
        paths.filter(|path| path.to_string_lossy().ends_with(suffix)).filter_map(used).collect();
    files.sort();
    files
}

/// Removes a file, and the index of a segment with it.
pub fn remove_with_index(path: &Path) {
    fs::remove_file(path).expect("it is a file");
    if let Err(error) = fs::remove_file(path.with_extension("index")) {
        assert_eq!(error.kind(), ErrorKind::NotFound, "{}: {error}", path.display());
    }
}

/// Removes the marker that says where the log of this file's shard begins.
pub fn remove_start_marker(shard_file: &Path) {
    let entries =
        fs::read_dir(shard_file.parent().expect("it is in a shard")).expect("it is a shard");
    for entry in entries.flatten() {
        if entry.file_name().to_string_lossy().starts_with("start-") {
            fs::remove_file(entry.path()).expect("it is a file");
        }
    }
}

/// Truncates a file to `bytes`.
pub fn truncate(path: &Path, bytes: u64) {
    open(path).set_len(bytes).expect("it can be written");
}

/// Flips one bit, counted from the beginning of the file.
pub fn flip_bit(path: &Path, bit: u64) {
    let file = open(path);
    let mut byte = [0];
    file.read_exact_at(&mut byte, bit / 8).expect("the file is that long");
    file.write_all_at(&[byte[0] ^ (1 << (bit % 8))], bit / 8).expect("it can be written");
}

/// Flips one bit in the middle of the first occurrence of these bytes.
pub fn flip_bit_in(path: &Path, part: &[u8]) {
    let bytes = fs::read(path).expect("the file is there");
    let at = bytes.windows(part.len()).position(|it| it == part).expect("the file has the bytes");
    flip_bit(path, 8 * (at + part.len() / 2) as u64);
}

fn open(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).open(path).expect("the file is there")
}
