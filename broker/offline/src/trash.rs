//! Reads the trash from a broker's segments, also while it runs.

use std::io;
use std::ops::ControlFlow;

use indicatif::ProgressBar;
use ringmq_core::discard::DiscardReason;
use ringmq_core::offline::{LogWalker, TrashScan, VerifyLevel, WalkEvent};
use ringmq_schema::record::RecordRef;

use crate::directory::{LogDirectory, ShardDirectory};
use crate::error::OfflineError;
use crate::report::Reporter;
use crate::scan;

/// The trash of one shard.
pub struct ShardTrash<'a> {
    /// The shard's files.
    pub directory: &'a ShardDirectory,
    /// The entries that its log records.
    pub trash: TrashScan,
}

impl ShardTrash<'_> {
    /// Reads the trash of all shards.
    pub fn read_all(
        directory: &LogDirectory,
        reporter: Reporter,
    ) -> Result<Vec<ShardTrash<'_>>, OfflineError> {
        let bar = reporter.progress(directory.bytes());
        let mut shards = Vec::new();
        for directory in &directory.shards {
            let mut trash = TrashScan::default();
            visit_records(directory, &|_| true, &bar, &mut |record| {
                trash.add_record(record);
                Ok(())
            })?;
            shards.push(ShardTrash { directory, trash });
        }
        bar.finish_and_clear();
        Ok(shards)
    }

    /// Visits the trashed records of a topic. Returns how many more its entries count.
    pub fn visit_topic(
        &self,
        topic: &str,
        visit: &mut dyn FnMut(&RecordRef<'_>) -> io::Result<()>,
    ) -> Result<u64, OfflineError> {
        let ShardTrash { directory, trash } = self;
        let kept = trash.entries().filter(|entry| entry.contents.reason != DiscardReason::Lost);
        let entries: Vec<_> = kept.filter(|entry| entry.contents.name == topic).collect();
        let mut remaining: Vec<_> =
            entries.iter().map(|entry| entry.contents.message_count()).collect();
        let is_pinned = |base| entries.iter().any(|entry| entry.pinned_log_range.contains(&base));
        visit_records(directory, &is_pinned, &ProgressBar::hidden(), &mut |record| {
            // Entries overlap if a crash interrupted the deletion.
            let mut is_trashed = false;
            for (_, remaining) in entries
                .iter()
                .zip(&mut remaining)
                .filter(|(it, _)| trash.entry_contains(it, record))
            {
                *remaining = remaining.saturating_sub(1);
                is_trashed = true;
            }
            if is_trashed { visit(record) } else { Ok(()) }
        })?;
        Ok(remaining.into_iter().fold(0, u64::saturating_add))
    }
}

/// Visits the intact records of the segments whose base matches `is_selected`.
fn visit_records(
    shard_dir: &ShardDirectory,
    is_selected: &dyn Fn(u64) -> bool,
    bar: &ProgressBar,
    visit: &mut dyn FnMut(&RecordRef<'_>) -> io::Result<()>,
) -> Result<(), OfflineError> {
    let mut walk = LogWalker::new(shard_dir.log_identity, VerifyLevel::Everything);
    for (file, path) in shard_dir.segments.iter().filter(|(file, _)| is_selected(file.base)) {
        let mut visited = Ok(());
        let walked = scan::walk_segment(
            &mut walk,
            *file,
            path,
            &shard_dir.staging_ring_units,
            bar,
            &mut |event| {
                if let WalkEvent::Record { record, .. } = event {
                    visited = visit(&record);
                }
                if visited.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            },
        );
        visited?;
        // A running broker may have deleted the segment.
        if path.exists() {
            _ = walked?;
        }
    }
    Ok(())
}
