//! JSON result files: raw numbers, with units in the keys.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Version of the file format: `"schema": 1`.
pub const SCHEMA_VERSION: u32 = 1;

/// Writes a pretty-printed JSON file, and creates its directory.
pub fn write_json(directory: &Path, name: &str, value: &impl Serialize) -> anyhow::Result<()> {
    let path = directory.join(name);
    let text = serde_json::to_string_pretty(value).context("writing JSON")?;
    fs::create_dir_all(directory)
        .and_then(|()| fs::write(&path, text + "\n"))
        .with_context(|| format!("writing {}", path.display()))
}

/// Reads and parses a JSON file.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    serde_json::from_str(&read_text(path)?).with_context(|| format!("reading {}", path.display()))
}

/// Reads the text of a file, which an editor may have saved.
pub fn read_text(path: &Path) -> anyhow::Result<String> {
    let text = fs::read(path).and_then(|bytes| ringmq_text::decode_strict(&bytes));
    text.with_context(|| format!("reading {}", path.display()))
}
