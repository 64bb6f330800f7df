//! Truncates the part of a slave's log that its master does not have, before the shard is opened.

use crate::interface::{DiskError, LogFiles, SegmentFile};
use crate::log::replica_page::{PendingTruncation, ReplicaPageFile};
use crate::position::LogPosition;

/// Zeros written at once.
const WIPE_BYTES: u64 = 16 << 20;

/// Completes the truncation that the replica page records. A crash meanwhile leaves the page as it
/// is, so the next start repeats it. Returns how many bytes of segments were removed.
pub(crate) fn finish_truncation(
    page: &mut ReplicaPageFile,
    files: &mut dyn LogFiles,
) -> Result<u64, DiskError> {
    let from = match page.page.truncation {
        PendingTruncation::None => return Ok(0),
        PendingTruncation::Truncate(from) => LogPosition(from),
        PendingTruncation::Resync(_) => LogPosition::ZERO,
    };
    assert!(page.exists, "a truncation begins only after the replica page records it");
    let removed_bytes = truncate_log(files, from)?;
    match page.page.truncation {
        PendingTruncation::Resync(start) => {
            page.page.durable = LogPosition(start);
            page.page.epochs.truncate(LogPosition::ZERO);
        }
        _ => {
            page.page.durable = page.page.durable.min(from);
            page.page.epochs.truncate(from);
        }
    }
    // The watermark is higher only if an operator accepted a loss, or if the master has deleted
    // that part.
    page.page.watermark = page.page.watermark.min(from);
    page.page.truncation = PendingTruncation::None;
    page.store(files)?;
    Ok(removed_bytes)
}

/// Durably removes the log from a position on. After a crash it must be repeated before the log is
/// opened. Returns how many bytes of segments were removed.
pub(crate) fn truncate_log(files: &mut dyn LogFiles, from: LogPosition) -> Result<u64, DiskError> {
    let mut removed_bytes = 0;
    for SegmentFile { base, bytes } in files.segments()?.into_iter().rev() {
        let end = LogPosition(base) + bytes;
        if LogPosition(base) >= from {
            // Its units have positions that will be used again, so the file must not come back.
            files.remove_segment(base)?;
            removed_bytes += bytes;
        } else if end > from {
            files.remove_index(base)?;
            let mut at = from;
            while at < end {
                let bytes = WIPE_BYTES.min(end - at);
                files.write_zeros(at.0, bytes)?;
                at += bytes;
            }
            removed_bytes += end - from;
        }
    }
    files.sync()?;
    Ok(removed_bytes)
}
