//! Evicts files from the page cache, to measure cold reads.

use anyhow::Context as _;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A virtual machine may hand freed memory back to its host. Measured: that happens 2 s after it
/// was freed. Reads then stall for 0.25 s, and reads into such memory reach a third of the speed
/// afterwards, bare `sendfile` too.
const HOST_RECLAIM_DELAY: Duration = Duration::from_secs(3);

/// Lists the files below `dir` with this suffix, sorted by path.
pub fn list_files(dir: &Path, suffix: &str) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(list_files(&path, suffix)?);
        } else if path.to_string_lossy().ends_with(suffix) {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// Evicts everything below `dir` from the page cache; as root, drops the entire cache. Then touches
/// and frees as much memory: how much of it the host had reclaimed differs between runs, and would
/// dominate the results.
pub fn evict_and_settle(dir: &Path) -> anyhow::Result<()> {
    evict_dir(dir)?;
    std::thread::sleep(HOST_RECLAIM_DELAY);
    let mut bytes = 0;
    for path in list_files(dir, "")? {
        bytes += path.metadata().map_or(0, |found| found.len());
    }
    let bytes = bytes.min(available_memory_bytes()? / 2);
    std::hint::black_box(vec![1u8; bytes as usize]);
    Ok(())
}

/// Memory that a program can get without swapping.
fn available_memory_bytes() -> anyhow::Result<u64> {
    let found = std::fs::read_to_string("/proc/meminfo")?;
    let line = found.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let kib = line.and_then(|line| line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    Ok(kib.context("/proc/meminfo names no MemAvailable")? << 10)
}

/// Evicts everything below `dir` from the page cache without waiting, for use during a measurement.
pub fn evict_dir(dir: &Path) -> anyhow::Result<()> {
    for path in list_files(dir, "")? {
        let file = match File::open(&path) {
            // A running broker renames and removes files.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            opened => opened?,
        };
        file.sync_all()?;
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    // Only root may do this. Without it the cache keeps other files, which the results do not
    // depend on.
    let _ = std::fs::write("/proc/sys/vm/drop_caches", "1");
    Ok(())
}

/// Evicts these files from the page cache. They must not be written meanwhile.
pub fn evict_files(paths: &[PathBuf]) -> anyhow::Result<()> {
    for path in paths {
        rustix::fs::fadvise(&File::open(path)?, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}
