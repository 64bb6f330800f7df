//! Cuts off what a master does not have, before the shard is opened.

use crate::log::replica_page::{PageFile, Task};
use crate::position::LogPosition;
use crate::seam::{DiskError, LogFiles, SegmentFile};

/// Zeros written at once.
const WIPE_BYTES: u64 = 16 << 20;

/// Ends a cut that the page names. A crash meanwhile leaves the page as it is, so the next start
/// cuts again. Returns how many bytes of segments are gone.
pub(crate) fn finish_cut(page: &mut PageFile, files: &mut dyn LogFiles) -> Result<u64, DiskError> {
    let from = match page.page.task {
        Task::None => return Ok(0),
        Task::Cut(from) => LogPosition(from),
        Task::Anew(_) => LogPosition::ZERO,
    };
    assert!(page.exists, "a truncation begins only after the replica page records it");
    let mut gone = 0;
    for SegmentFile { base, bytes } in files.segments()?.into_iter().rev() {
        let end = LogPosition(base) + bytes;
        if LogPosition(base) >= from {
            // Its units have positions that will be used again, so the file must not come back.
            files.remove_segment(base)?;
            gone += bytes;
        } else if end > from {
            files.remove_index(base)?;
            let mut at = from;
            while at < end {
                let bytes = WIPE_BYTES.min(end - at);
                files.wipe(at.0, bytes)?;
                at += bytes;
            }
            gone += end - from;
        }
    }
    files.sync()?;
    match page.page.task {
        Task::Anew(start) => {
            page.page.durable = LogPosition(start);
            page.page.epochs.cut(LogPosition::ZERO);
        }
        _ => {
            page.page.durable = page.page.durable.min(from);
            page.page.epochs.cut(from);
        }
    }
    // It is higher only if an operator accepted a loss, or if the master has deleted that part.
    page.page.watermark = page.page.watermark.min(from);
    page.page.task = Task::None;
    page.store(files)?;
    Ok(gone)
}
