//! Files of JSON: raw numbers, units in the keys.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use ringmq_text::Text;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Version of the files' shape: `"schema": 1`.
pub const SCHEMA: u32 = 1;

/// Writes a file that people can read too, and makes its directory.
pub fn write_json(directory: &Path, name: &str, value: &impl Serialize) -> anyhow::Result<()> {
    let path = directory.join(name);
    let text = serde_json::to_string_pretty(value).context("writing JSON")?;
    fs::create_dir_all(directory)
        .and_then(|()| fs::write(&path, text + "\n"))
        .with_context(|| format!("writing {}", path.display()))
}

/// Reads a file.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    serde_json::from_str(&read_text(path)?).with_context(|| format!("reading {}", path.display()))
}

/// Reads the text of a file, which an editor may have saved.
pub fn read_text(path: &Path) -> anyhow::Result<String> {
    let text = Text::read(path).and_then(|text| Ok(text.strict()?));
    text.with_context(|| format!("reading {}", path.display()))
}
