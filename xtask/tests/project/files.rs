//! Limits on the files of the repository.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use std::path::{Path, PathBuf};

/// All files with this extension below a directory, except hidden ones and what build tools wrote.
pub(super) fn find_files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        // Cargo tags its target directory, whatever that is called.
        let is_built = name == "target" || path.join("CACHEDIR.TAG").exists();
        if name.starts_with('.') || name == "node_modules" || is_built {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            found.extend(find_files(&path, extension));
        } else if path.extension().is_some_and(|own| own == extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

fn line_count(file: &Path) -> usize {
    std::fs::read_to_string(file).unwrap().lines().count()
}

#[test]
fn no_file_that_is_written_by_hand_has_more_than_800_lines() {
    let mut files = find_files(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap(), "rs");
    assert!(files.len() > 500, "{} files", files.len());
    files.retain(|file| !file.parent().unwrap().ends_with("generated") && line_count(file) > 800);
    assert!(files.is_empty(), "split these by subject: {files:#?}");
}

#[test]
fn the_map_of_the_code_has_at_most_140_lines() {
    let lines = line_count(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../ARCHITECTURE.md"));
    assert!(lines <= 140, "{lines} lines: move details into the modules");
}
