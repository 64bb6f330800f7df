//! Lists in a fixed order, which tests can compare.

use std::path::{Path, PathBuf};

/// These items in ascending order.
pub fn sorted<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    items.sort_unstable();
    items
}

/// The entries of a directory whose names end with `suffix`.
pub fn files_in(directory: impl AsRef<Path>, suffix: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).expect("it is a directory");
    let paths = entries.map(|entry| entry.expect("the directory can be read").path());
    sorted(paths.filter(|path| path.to_string_lossy().ends_with(suffix)))
}

/// The files in a directory and in all directories below it.
pub fn files_below(directory: &Path) -> Vec<PathBuf> {
    let files = |path: PathBuf| if path.is_dir() { files_below(&path) } else { vec![path] };
    files_in(directory, "").into_iter().flat_map(files).collect()
}
