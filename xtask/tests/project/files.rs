//! Limits on the files of the repository.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use std::path::{Path, PathBuf};

/// The sources below a folder; what is built or hidden is left out.
pub(super) fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() && !name.starts_with('.') && !name.starts_with("target") {
            sources(&path, found);
        } else if name.ends_with(".rs") {
            found.push(path);
        }
    }
}

fn lines(file: &Path) -> usize {
    std::fs::read_to_string(file).unwrap().lines().count()
}

#[test]
fn no_file_that_is_written_by_hand_has_more_than_800_lines() {
    let mut files = Vec::new();
    sources(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap(), &mut files);
    assert!(files.len() > 500, "{} files", files.len());
    files.retain(|file| !file.parent().unwrap().ends_with("generated") && lines(file) > 800);
    assert!(files.is_empty(), "split these by subject: {files:#?}");
}

#[test]
fn the_map_of_the_code_has_at_most_120_lines() {
    let lines = lines(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../ARCHITECTURE.md"));
    assert!(lines <= 120, "{lines} lines: move details into the modules");
}
