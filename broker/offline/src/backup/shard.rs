//! Brings the backup of one shard up to date. It is then what a crash would have left, without indexes.
//!
//! | the broker has | the backup |
//! |---|---|
//! | appended units, also to its staging ring | uploads exactly the bytes that it has checked |
//! | truncated its log | drops chunks until the last unit of one is on the disk |
//! | got an older log, with units where holes were | reads it again from the first such segment |
//! | retired a segment | forgets it. The end of the log is read later, and names a later snapshot |
//! | punched holes | records them, and replaces a segment of which little is left |
//! | a corrupt range | copies its bytes, and replaces the segment after a repair |
//! | a range that cannot be read | fails, and keeps its earlier restore points |

use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use ringmq_core::SegmentFile;
use ringmq_core::hole::PunchedLogHoles;
use ringmq_schema::record::{self, UNIT_HEADER_BYTES, UnitHeader};

use super::cursor::{SegmentCursor, segment_range};
use super::manifest::{SegmentChunk, SegmentEntry, ShardManifest, WriteUnitId};
use super::uploads::BackupRoundUploader;
use crate::directory::ShardDirectory;
use crate::error::OfflineError;

/// A chunk ends with the unit that reaches this length.
const CHUNK_BYTES: usize = 8 << 20;
/// A segment is replaced when holes have shrunk it by this factor. All its replacements together
/// then upload at most a seventh of it.
const SHRINK_FACTOR: u64 = 8;
/// Maximum number of times that a log is read while segments disappear or new gaps appear.
const PASSES_MAX: u32 = 20;

/// Updates `manifest`, which is unusable after an error. A position without a valid unit is the end
/// of the log, unless a unit within `lookahead_bytes` shows that it was flushed.
pub(super) fn update_shard_backup(
    manifest: &mut ShardManifest,
    open: &dyn Fn() -> Result<ShardDirectory, OfflineError>,
    lookahead_bytes: u64,
    uploads: &mut BackupRoundUploader<'_>,
) -> Result<(), OfflineError> {
    let mut passes = 0;
    loop {
        passes += 1;
        let shard_dir = &open()?;
        let known = manifest.corrupt.clone();
        let holes = manifest.holes();
        let mut pass = ShardBackupPass {
            manifest,
            shard_dir,
            uploads,
            holes,
            lookahead_bytes,
            known_durable_position: 0,
        };
        let is_complete = pass.run()?;
        pass.record_holes();
        // A new gap may be a hole whose record comes later, or a write of a slave that was in flight.
        if is_complete && manifest.corrupt.keys().all(|from| known.contains_key(from)) {
            return check_recoverable(manifest, shard_dir);
        }
        if passes == PASSES_MAX {
            return Err(not_ready_error(
                shard_dir,
                "deletes messages faster than they are uploaded",
            ));
        }
    }
}

fn check_recoverable(
    manifest: &ShardManifest,
    shard_dir: &ShardDirectory,
) -> Result<(), OfflineError> {
    let start = manifest.segments.keys().next().copied().unwrap_or(0);
    if manifest.last_unit().is_none_or(|unit| unit.snapshot < start) {
        return Err(not_ready_error(shard_dir, "has no log that a broker could start with"));
    }
    let ends = manifest.segments.iter().map(|(base, it)| base.saturating_add(it.bytes));
    match ends.zip(manifest.segments.keys().skip(1)).find(|(end, next)| end != *next) {
        Some((end, _)) => Err(not_ready_error(shard_dir, &format!("lacks the segment at {end}"))),
        None => Ok(()),
    }
}

fn not_ready_error(shard_dir: &ShardDirectory, reason: &str) -> OfflineError {
    let advice =
        "repeat the command when the broker has caught up; `ringmq log verify` checks its files";
    OfflineError::new(format!("{} {reason}", shard_dir.path.display()), advice)
}

/// One pass over the segments that a shard's directory had when it was listed.
struct ShardBackupPass<'a, 's> {
    manifest: &'a mut ShardManifest,
    shard_dir: &'a ShardDirectory,
    uploads: &'a mut BackupRoundUploader<'s>,
    holes: PunchedLogHoles,
    lookahead_bytes: u64,
    /// Below this position, a gap is not the end of the log.
    known_durable_position: u64,
}

impl ShardBackupPass<'_, '_> {
    /// Returns false if the list of segments is out of date.
    fn run(&mut self) -> Result<bool, OfflineError> {
        let shard_dir = self.shard_dir;
        let Some((first, _)) = shard_dir.segments.first() else {
            let message = format!("{} is missing or empty", shard_dir.path.display());
            return Err(OfflineError::new(message, "mount its disk, and start the broker"));
        };
        self.remove_range(0..first.base);
        let end_before = self.manifest.end_position();
        self.drop_truncated_chunks()?;
        let has_rewound = self.manifest.end_position() < end_before;
        if has_rewound && let Some(base) = self.first_segment_with_filled_gap()? {
            // The later segments have the records of the holes that remain.
            self.remove_range(base..u64::MAX);
            self.drop_truncated_chunks()?;
        }
        let backed_up = self.manifest.end_position();
        self.known_durable_position = backed_up;
        for (segment, _) in shard_dir.segments.iter().rev() {
            if let Some(header) = self.header_at(segment.base)? {
                self.known_durable_position = backed_up.max(header.flushed_position.get());
                break;
            }
        }
        for (segment, path) in &shard_dir.segments {
            let Range { start: mut from, end } = segment_range(*segment);
            if from < backed_up && self.segment_needs_reupload(*segment, path)? {
                self.remove_range(from..end);
            } else {
                from = from.max(backed_up);
            }
            if from < end {
                let Some(cursor) = SegmentCursor::open(shard_dir, *segment)? else {
                    return Ok(false);
                };
                if self.upload_segment(*segment, cursor, from)? < end {
                    return Ok(path.exists());
                }
            }
        }
        // A refilled gap may have been punched again, with its record in a newer segment.
        Ok(!has_rewound)
    }

    /// Removes from the manifest everything that starts in a range.
    fn remove_range(&mut self, range: Range<u64>) {
        self.manifest.segments.retain(|base, _| !range.contains(base));
        self.manifest.chunks.retain(|position, _| !range.contains(position));
        self.manifest.corrupt.retain(|position, _| !range.contains(position));
    }

    fn drop_truncated_chunks(&mut self) -> Result<(), OfflineError> {
        while let Some((_, chunk)) = self.manifest.chunks.last_key_value() {
            match chunk.last_unit {
                Some(unit) if self.is_on_disk(unit)? => break,
                // The records of holes may be truncated too. The next snapshot repeats the others.
                Some(_) => self.holes = PunchedLogHoles::default(),
                None => {}
            }
            self.manifest.chunks.pop_last();
        }
        self.remove_range(self.manifest.end_position()..u64::MAX);
        Ok(())
    }

    /// The base of the first segment that has a unit where the backup has a gap. The record that made
    /// that gap a hole may be truncated.
    fn first_segment_with_filled_gap(&self) -> Result<Option<u64>, OfflineError> {
        for (segment, _) in &self.shard_dir.segments {
            for gap in self.manifest.ranges_without_chunks(segment_range(*segment)) {
                if let Some(mut cursor) = SegmentCursor::open(self.shard_dir, *segment)?
                    && cursor.has_unit(gap)?
                {
                    return Ok(Some(segment.base));
                }
            }
        }
        Ok(None)
    }

    fn is_on_disk(&self, unit: WriteUnitId) -> Result<bool, OfflineError> {
        Ok(self.header_at(unit.position)?.is_some_and(|header| is_same_epoch(unit, &header)))
    }

    fn header_at(&self, position: u64) -> Result<Option<UnitHeader>, OfflineError> {
        let mut segments = self.shard_dir.segments.iter().map(|(segment, _)| *segment);
        let Some(segment) = segments.rfind(|it| it.base <= position) else { return Ok(None) };
        let Some(mut cursor) = SegmentCursor::open(self.shard_dir, segment)? else {
            return Ok(None);
        };
        cursor.read_header(position)
    }

    /// Whether the store is missing a part of a segment, or the segment was repaired or is mostly
    /// holes.
    fn segment_needs_reupload(
        &self,
        segment: SegmentFile,
        path: &Path,
    ) -> Result<bool, OfflineError> {
        let Some(entry) = self.manifest.segments.get(&segment.base) else { return Ok(true) };
        for (&from, &to) in self.manifest.corrupt.range(segment_range(segment)) {
            if let Some(mut cursor) = SegmentCursor::open(self.shard_dir, segment)?
                && cursor.find_unit(from..to, |_| true)?.is_some()
            {
                return Ok(true);
            }
        }
        let chunks = || self.manifest.chunks.range(segment_range(segment)).map(|(_, chunk)| chunk);
        let stored: u64 = chunks().map(|chunk| chunk.bytes).sum();
        let hole_bytes: u64 = entry.holes.iter().map(|(_, bytes)| bytes).sum();
        // A hole is punched some time after its record, and on some file systems never.
        let has_shrunk = entry.bytes.saturating_sub(hole_bytes) < stored / SHRINK_FACTOR
            && path.metadata().is_ok_and(|file| file.blocks() * 512 < stored / SHRINK_FACTOR);
        Ok(has_shrunk || !chunks().all(|chunk| self.uploads.has_object(&chunk.object)))
    }

    /// Uploads a segment from `position` on. Returns the end of the segment or of the log.
    fn upload_segment(
        &mut self,
        segment: SegmentFile,
        mut cursor: SegmentCursor,
        mut position: u64,
    ) -> Result<u64, OfflineError> {
        let end = segment_range(segment).end;
        let mut previous = self.manifest.last_unit().filter(|unit| unit.position < position);
        let mut chunk = ChunkBeingFilled::default();
        let mut gap_start = position;
        while position < end {
            let piece = cursor.read_unit_or_block(position, &mut self.holes)?;
            let epoch = previous.map_or(0, |unit| unit.epoch);
            let header = piece.header.filter(|header| header.epoch.get() >= epoch);
            if let Some(header) = header {
                // A new epoch may follow other units than those that were read.
                if let Some(unit) = previous.filter(|unit| !is_same_epoch(*unit, &header))
                    && !self.is_on_disk(unit)?
                {
                    return Err(not_ready_error(self.shard_dir, "was truncated while it was read"));
                }
                previous = Some(WriteUnitId {
                    position,
                    epoch: header.epoch.get(),
                    epoch_id: header.epoch_id.get(),
                    snapshot: header.snapshot_position.get(),
                    next: piece.next,
                });
                gap_start = piece.next;
            } else if position < self.known_durable_position {
                self.manifest.corrupt.insert(gap_start, piece.next);
            } else {
                let is_proof = |it: &UnitHeader| {
                    it.flushed_position.get() > position && it.epoch.get() >= epoch
                };
                let mut proof = cursor
                    .find_unit(position..position.saturating_add(self.lookahead_bytes), is_proof)?;
                if proof.is_none() {
                    proof = self.find_unit_in_next_segment(end, is_proof)?;
                }
                let Some(proof) = proof else { break };
                self.known_durable_position = proof.flushed_position.get();
                // The unit may have been written since it was read.
                cursor.discard_read_ahead();
                continue;
            }
            if piece.bytes.is_empty() || chunk.content.len() >= CHUNK_BYTES {
                self.upload_chunk(std::mem::take(&mut chunk))?;
            }
            if chunk.content.is_empty() {
                chunk.position = position;
            }
            chunk.content.extend_from_slice(piece.bytes);
            chunk.last_unit = header.and(previous);
            chunk.store_ms = header.and_then(|_| first_store_ms(piece.bytes)).or(chunk.store_ms);
            position = piece.next;
        }
        self.upload_chunk(chunk)?;
        if position > segment.base {
            let entry = SegmentEntry { bytes: segment.bytes, holes: Vec::new() };
            self.manifest.segments.insert(segment.base, entry);
        }
        Ok(position)
    }

    /// Looks ahead in the segment at `base`, if the log has reached it.
    fn find_unit_in_next_segment(
        &self,
        base: u64,
        predicate: impl Fn(&UnitHeader) -> bool,
    ) -> Result<Option<UnitHeader>, OfflineError> {
        let next = self.shard_dir.segments.iter().find(|(segment, _)| segment.base == base);
        let Some((next, _)) = next else { return Ok(None) };
        let Some(mut cursor) = SegmentCursor::open(self.shard_dir, *next)? else { return Ok(None) };
        if cursor.read_header(base)?.is_none() {
            return Ok(None);
        }
        cursor.find_unit(base..base.saturating_add(self.lookahead_bytes), predicate)
    }

    fn upload_chunk(&mut self, chunk: ChunkBeingFilled) -> Result<(), OfflineError> {
        let ChunkBeingFilled { position, content, last_unit, store_ms } = chunk;
        if !content.is_empty() {
            let bytes = content.len() as u64;
            let object = self.uploads.start_upload_unless_stored(content)?;
            self.manifest
                .chunks
                .insert(position, SegmentChunk { last_unit, bytes, object, store_ms });
        }
        Ok(())
    }

    fn record_holes(self) {
        self.manifest.corrupt.retain(|from, to| !self.holes.covers(*from, *to));
        self.manifest.segments.values_mut().for_each(|segment| segment.holes.clear());
        for hole in self.holes.iter() {
            if let Some(segment) = self.manifest.segments.get_mut(&hole.base) {
                segment.holes.clone_from(&hole.freed_ranges);
            }
        }
    }
}

#[derive(Default)]
struct ChunkBeingFilled {
    position: u64,
    content: Vec<u8>,
    last_unit: Option<WriteUnitId>,
    store_ms: Option<u64>,
}

fn first_store_ms(unit: &[u8]) -> Option<u64> {
    let (_, record) = record::read_at(unit, UNIT_HEADER_BYTES).ok()?;
    record?.header.store_ms.get().try_into().ok()
}

fn is_same_epoch(unit: WriteUnitId, header: &UnitHeader) -> bool {
    unit.epoch == header.epoch.get() && unit.epoch_id == header.epoch_id.get()
}
