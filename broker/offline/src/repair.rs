//! Replaces the corrupt ranges of a log with the data of another replica.
//!
//! Invariants:
//! - a range is written only if the other broker has it intact, and if the block after it is the
//!   same on both sides: then both logs are the same around it;
//! - only corrupt ranges are written, and no broker may use the directory meanwhile.

use std::fs::OpenOptions;
use std::ops::{ControlFlow, Range};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use ringmq_core::offline::{CorruptionClass, LogIdentity, LogWalker, VerifyLevel, WalkEvent};
use ringmq_core::{BLOCK_BYTES, SegmentFile};

use crate::directory::{LogDirectory, ShardDirectory, read_error};
use crate::error::OfflineError;
use crate::report::Reporter;
use crate::scan;

/// Longest range in one request.
const REQUEST_BYTES_MAX: u64 = 4 << 20;

/// What a repair has achieved.
#[derive(Debug)]
pub struct RepairOutcome {
    /// Bytes that were replaced.
    pub repaired_bytes: u64,
    /// Each range that stays corrupt, with the reason.
    pub unrepaired: Vec<String>,
}

/// Repairs the logs of a stopped broker from the broker `from`. `read_log` reads a range there, by
/// its shard, position and length.
pub async fn repair_directory(
    directory: &LogDirectory,
    from: &str,
    read_log: impl AsyncFn(u16, u64, u32) -> Result<Vec<u8>, String>,
    reporter: Reporter,
) -> Result<RepairOutcome, OfflineError> {
    assert!(!directory.is_open_by_broker, "only the log of a stopped broker is repaired");
    let scans = scan::scan_all_shards(directory, VerifyLevel::Everything, reporter)?;
    let mut repaired = 0;
    let mut unrepaired = Vec::new();
    for (shard_dir, scanned) in directory.shards.iter().zip(&scans) {
        let losses = scanned.report.losses.iter();
        let interior = losses.filter(|loss| loss.class == CorruptionClass::Interior);
        let ranges = interior.map(|loss| (loss.corruption.from, loss.corruption.to));
        for (begin, end) in merge_adjacent(shard_dir, ranges) {
            match repair_range(&read_log, from, shard_dir, begin..end).await {
                Ok(()) => repaired += end - begin,
                Err(error) => unrepaired.push(format!(
                    "shard {}, {begin} to {end}: {}",
                    shard_dir.shard, error.message
                )),
            }
        }
    }
    Ok(RepairOutcome { repaired_bytes: repaired, unrepaired })
}

/// Merges adjacent ranges of one file, because the block after a range must be intact on both
/// sides.
fn merge_adjacent(
    shard_dir: &ShardDirectory,
    ranges: impl Iterator<Item = (u64, u64)>,
) -> Vec<(u64, u64)> {
    let mut joined: Vec<(u64, u64)> = Vec::new();
    for (begin, end) in ranges {
        let begins_file = shard_dir.segments.iter().any(|(file, _)| file.base == begin);
        match joined.last_mut() {
            Some(last) if last.1 == begin && !begins_file => last.1 = end,
            _ => joined.push((begin, end)),
        }
    }
    joined
}

async fn repair_range(
    read_log: &impl AsyncFn(u16, u64, u32) -> Result<Vec<u8>, String>,
    from: &str,
    shard_dir: &ShardDirectory,
    Range { start: begin, end }: Range<u64>,
) -> Result<(), OfflineError> {
    let contains_begin = |&&(file, _): &&(SegmentFile, PathBuf)| {
        file.base <= begin && begin < file.base + file.bytes
    };
    let Some((file, path)) = shard_dir.segments.iter().find(contains_begin) else {
        return Err(OfflineError::new("no segment contains it", ""));
    };
    let block = BLOCK_BYTES as u64;
    // One block more shows that both logs are the same there.
    let limit = (end + block).min(file.base + file.bytes);
    let mut bytes = Vec::new();
    let mut at = begin;
    while at < limit {
        let part = REQUEST_BYTES_MAX.min(limit - at) as u32;
        let read = read_log(shard_dir.shard as u16, at, part).await;
        bytes.extend(read.map_err(|message| OfflineError::new(message, ""))?);
        at += u64::from(part);
    }
    let handle = OpenOptions::new().read(true).write(true).open(path);
    let handle = handle.map_err(|error| read_error(path, &error))?;
    let length = (end - begin) as usize;
    let mut next = vec![0; bytes.len() - length];
    handle.read_exact_at(&mut next, end - file.base).map_err(|error| read_error(path, &error))?;
    if next != bytes[length..] {
        return Err(OfflineError::new(format!("{from} has a different log after it"), ""));
    }
    if !is_intact(shard_dir.log_identity, begin, &bytes[..length]) {
        return Err(OfflineError::new(format!("{from} has no intact copy either"), ""));
    }
    let written = handle.write_all_at(&bytes[..length], begin - file.base);
    written.and_then(|()| handle.sync_data()).map_err(|error| read_error(path, &error))?;
    // The next start rebuilds the index.
    let index = path.with_extension("index");
    match std::fs::remove_file(&index) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(read_error(&index, &error))
        }
        _ => Ok(()),
    }
}

/// Whether the bytes consist only of valid write units.
fn is_intact(log: Option<LogIdentity>, position: u64, bytes: &[u8]) -> bool {
    let segment = SegmentFile { base: position, bytes: bytes.len() as u64 };
    let mut read = |at: u64, out: &mut [u8]| {
        let at = (at - position) as usize;
        bytes.get(at..at + out.len()).map(|found| out.copy_from_slice(found)).is_some()
    };
    let mut is_whole = true;
    let _ = LogWalker::new(log, VerifyLevel::Everything).walk_segment(
        segment,
        &mut read,
        &mut |event| {
            is_whole &= !matches!(event, WalkEvent::Corruption(_) | WalkEvent::Free { .. });
            ControlFlow::Continue(())
        },
    );
    is_whole
}
