//! Brings the backup of one shard up to date. It is then what a crash would have left, without indexes.
//!
//! | the broker has | the backup |
//! |---|---|
//! | appended units, also to its staging ring | uploads exactly the bytes that it has checked |
//! | truncated its log | drops chunks until the last unit of one is on the disk |
//! | got an older log, with units where holes were | reads it again from the first such segment |
//! | retired a segment | forgets it. The end of the log is read later, and names a later snapshot |
//! | punched holes | notes them, and replaces a segment of which little is left |
//! | a corrupt range | copies its bytes, and replaces the segment after a repair |

use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use ringmq_core::SegmentFile;
use ringmq_core::hole::Holes;
use ringmq_schema::record::UnitHeader;
use ringmq_terminal::failure::Failure;

use super::super::directory::ShardFolder;
use super::cursor::{SegmentCursor, range_of};
use super::manifest::{Chunk, SegmentEntry, ShardManifest, UnitMark};
use super::uploads::Uploads;

/// A chunk ends with the unit that reaches this length.
const CHUNK_BYTES: usize = 8 << 20;
/// A segment is replaced when holes have shrunk it by this factor. All its replacements together
/// then upload at most a seventh of it.
const SHRINK_FACTOR: u64 = 8;
/// Number of times that a log is read while segments disappear or new gaps appear.
const PASSES_MAX: u32 = 20;

/// Updates `manifest`, which is unusable after an error. Where no unit begins, the log counts as ended
/// unless a unit within `lookahead_bytes` says otherwise.
pub(super) fn update(
    manifest: &mut ShardManifest,
    open: &dyn Fn() -> Result<ShardFolder, Failure>,
    lookahead_bytes: u64,
    uploads: &mut Uploads<'_>,
) -> Result<(), Failure> {
    let mut passes = 0;
    loop {
        passes += 1;
        let folder = &open()?;
        let known = manifest.corrupt.clone();
        let holes = manifest.holes();
        let mut pass = Pass { manifest, folder, uploads, holes, lookahead_bytes, durable: 0 };
        let is_complete = pass.run()?;
        pass.note_holes();
        // A new gap may be a hole whose record comes later, or a write of a slave that was in flight.
        if is_complete && manifest.corrupt.keys().all(|from| known.contains_key(from)) {
            return check_recoverable(manifest, folder);
        }
        if passes == PASSES_MAX {
            return Err(not_ready(folder, "deletes messages faster than they are uploaded"));
        }
    }
}

fn check_recoverable(manifest: &ShardManifest, folder: &ShardFolder) -> Result<(), Failure> {
    let start = manifest.segments.keys().next().copied().unwrap_or(0);
    if manifest.last_unit().is_none_or(|unit| unit.snapshot < start) {
        return Err(not_ready(folder, "has no log that a broker could start with"));
    }
    let ends = manifest.segments.iter().map(|(base, it)| base.saturating_add(it.bytes));
    match ends.zip(manifest.segments.keys().skip(1)).find(|(end, next)| end != *next) {
        Some((end, _)) => Err(not_ready(folder, &format!("lacks the segment at {end}"))),
        None => Ok(()),
    }
}

fn not_ready(folder: &ShardFolder, why: &str) -> Failure {
    let advice =
        "repeat the command when the broker has caught up; `ringmq log verify` checks its files";
    Failure::new(format!("{} {why}", folder.path.display()), advice)
}

/// One reading of the segments that a folder had when it was listed.
struct Pass<'a, 's> {
    manifest: &'a mut ShardManifest,
    folder: &'a ShardFolder,
    uploads: &'a mut Uploads<'s>,
    holes: Holes,
    lookahead_bytes: u64,
    /// Below this position, a gap is not the end of the log.
    durable: u64,
}

impl Pass<'_, '_> {
    /// Returns false if the list of segments is out of date.
    fn run(&mut self) -> Result<bool, Failure> {
        let folder = self.folder;
        let Some((first, _)) = folder.segments.first() else {
            let message = format!("{} is missing or empty", folder.path.display());
            return Err(Failure::new(message, "mount its disk, and start the broker"));
        };
        self.forget(0..first.base);
        let end_before = self.manifest.end();
        self.rewind()?;
        let has_rewound = self.manifest.end() < end_before;
        if has_rewound && let Some(base) = self.first_refilled()? {
            // The later segments have the records of the holes that remain.
            self.forget(base..u64::MAX);
            self.rewind()?;
        }
        let backed_up = self.manifest.end();
        self.durable = backed_up;
        for (segment, _) in folder.segments.iter().rev() {
            if let Some(header) = self.header_at(segment.base)? {
                self.durable = backed_up.max(header.flushed.get());
                break;
            }
        }
        for (segment, path) in &folder.segments {
            let Range { start: mut from, end } = range_of(*segment);
            if from < backed_up && self.is_outdated(*segment, path)? {
                self.forget(from..end);
            } else {
                from = from.max(backed_up);
            }
            if from < end {
                let Some(cursor) = SegmentCursor::open(folder, *segment)? else { return Ok(false) };
                if self.copy(*segment, cursor, from)? < end {
                    return Ok(path.exists());
                }
            }
        }
        // A refilled gap may have been punched again, with its record in a newer segment.
        Ok(!has_rewound)
    }

    /// Forgets all that begins in a range.
    fn forget(&mut self, range: Range<u64>) {
        self.manifest.segments.retain(|base, _| !range.contains(base));
        self.manifest.chunks.retain(|position, _| !range.contains(position));
        self.manifest.corrupt.retain(|position, _| !range.contains(position));
    }

    fn rewind(&mut self) -> Result<(), Failure> {
        while let Some((_, chunk)) = self.manifest.chunks.last_key_value() {
            match chunk.last_unit {
                Some(unit) if self.is_on_disk(unit)? => break,
                // The records of holes may be truncated too. The next snapshot repeats the others.
                Some(_) => self.holes = Holes::default(),
                None => {}
            }
            self.manifest.chunks.pop_last();
        }
        self.forget(self.manifest.end()..u64::MAX);
        Ok(())
    }

    /// The base of the first segment that has a unit where the backup has a gap. The record that made
    /// that gap a hole may be truncated.
    fn first_refilled(&self) -> Result<Option<u64>, Failure> {
        for (segment, _) in &self.folder.segments {
            for gap in self.manifest.gaps(range_of(*segment)) {
                let cursor = SegmentCursor::open(self.folder, *segment)?;
                if cursor.is_some_and(|mut it| it.has_unit(gap)) {
                    return Ok(Some(segment.base));
                }
            }
        }
        Ok(None)
    }

    fn is_on_disk(&self, unit: UnitMark) -> Result<bool, Failure> {
        Ok(self.header_at(unit.position)?.is_some_and(|header| is_same_epoch(unit, &header)))
    }

    fn header_at(&self, position: u64) -> Result<Option<UnitHeader>, Failure> {
        let mut segments = self.folder.segments.iter().map(|(segment, _)| *segment);
        let Some(segment) = segments.rfind(|it| it.base <= position) else { return Ok(None) };
        Ok(SegmentCursor::open(self.folder, segment)?.and_then(|mut it| it.header(position)))
    }

    /// Whether the store lacks a part of a segment, or the segment was repaired or is mostly holes.
    fn is_outdated(&self, segment: SegmentFile, path: &Path) -> Result<bool, Failure> {
        let Some(entry) = self.manifest.segments.get(&segment.base) else { return Ok(true) };
        for (&from, &to) in self.manifest.corrupt.range(range_of(segment)) {
            let cursor = SegmentCursor::open(self.folder, segment)?;
            if cursor.and_then(|mut it| it.find_unit(from..to, |_| true)).is_some() {
                return Ok(true);
            }
        }
        let chunks = || self.manifest.chunks.range(range_of(segment)).map(|(_, chunk)| chunk);
        let stored: u64 = chunks().map(|chunk| chunk.bytes).sum();
        let hole_bytes: u64 = entry.holes.iter().map(|(_, bytes)| bytes).sum();
        // A hole is punched some time after its record, and on some file systems never.
        let has_shrunk = entry.bytes.saturating_sub(hole_bytes) < stored / SHRINK_FACTOR
            && path.metadata().is_ok_and(|file| file.blocks() * 512 < stored / SHRINK_FACTOR);
        Ok(has_shrunk || !chunks().all(|chunk| self.uploads.has(&chunk.object)))
    }

    /// Uploads a segment from `at` on. Returns the end of the segment or of the log.
    fn copy(
        &mut self,
        segment: SegmentFile,
        mut cursor: SegmentCursor,
        mut at: u64,
    ) -> Result<u64, Failure> {
        let end = range_of(segment).end;
        let mut previous = self.manifest.last_unit().filter(|unit| unit.position < at);
        let mut chunk = OpenChunk::default();
        let mut gap_start = at;
        while at < end {
            let piece = cursor.piece(at, &mut self.holes);
            let epoch = previous.map_or(0, |unit| unit.epoch);
            let header = piece.header.filter(|header| header.epoch.get() >= epoch);
            if let Some(header) = header {
                // A new epoch may follow other units than those that were read.
                if let Some(unit) = previous.filter(|unit| !is_same_epoch(*unit, &header))
                    && !self.is_on_disk(unit)?
                {
                    return Err(not_ready(self.folder, "was truncated while it was read"));
                }
                previous = Some(UnitMark {
                    position: at,
                    epoch: header.epoch.get(),
                    epoch_id: header.epoch_id.get(),
                    snapshot: header.snapshot.get(),
                    next: piece.next,
                });
                gap_start = piece.next;
            } else if at < self.durable {
                self.manifest.corrupt.insert(gap_start, piece.next);
            } else {
                let is_proof = |it: &UnitHeader| it.flushed.get() > at && it.epoch.get() >= epoch;
                let mut proof =
                    cursor.find_unit(at..at.saturating_add(self.lookahead_bytes), is_proof);
                if proof.is_none() {
                    proof = self.find_in_next(end, is_proof)?;
                }
                let Some(proof) = proof else { break };
                self.durable = proof.flushed.get();
                // The unit may have been written since it was read.
                cursor.refresh();
                continue;
            }
            if piece.bytes.is_empty() || chunk.content.len() >= CHUNK_BYTES {
                self.close(std::mem::take(&mut chunk))?;
            }
            if chunk.content.is_empty() {
                chunk.position = at;
            }
            chunk.content.extend_from_slice(piece.bytes);
            chunk.last_unit = header.and(previous);
            at = piece.next;
        }
        self.close(chunk)?;
        if at > segment.base {
            let entry = SegmentEntry { bytes: segment.bytes, holes: Vec::new() };
            self.manifest.segments.insert(segment.base, entry);
        }
        Ok(at)
    }

    /// Looks ahead in the segment at `base`, if the log has reached it.
    fn find_in_next(
        &self,
        base: u64,
        is_wanted: impl Fn(&UnitHeader) -> bool,
    ) -> Result<Option<UnitHeader>, Failure> {
        let next = self.folder.segments.iter().find(|(segment, _)| segment.base == base);
        let Some((next, _)) = next else { return Ok(None) };
        Ok(SegmentCursor::open(self.folder, *next)?.and_then(|mut cursor| {
            cursor.header(base)?;
            cursor.find_unit(base..base.saturating_add(self.lookahead_bytes), is_wanted)
        }))
    }

    fn close(&mut self, chunk: OpenChunk) -> Result<(), Failure> {
        let OpenChunk { position, content, last_unit } = chunk;
        if !content.is_empty() {
            let bytes = content.len() as u64;
            let object = self.uploads.add(content)?;
            self.manifest.chunks.insert(position, Chunk { last_unit, bytes, object });
        }
        Ok(())
    }

    fn note_holes(self) {
        self.manifest.corrupt.retain(|from, to| !self.holes.cover(*from, *to));
        self.manifest.segments.values_mut().for_each(|segment| segment.holes.clear());
        for hole in self.holes.iter() {
            if let Some(segment) = self.manifest.segments.get_mut(&hole.base) {
                segment.holes.clone_from(&hole.ranges);
            }
        }
    }
}

#[derive(Default)]
struct OpenChunk {
    position: u64,
    content: Vec<u8>,
    last_unit: Option<UnitMark>,
}

fn is_same_epoch(unit: UnitMark, header: &UnitHeader) -> bool {
    unit.epoch == header.epoch.get() && unit.epoch_id == header.epoch_id.get()
}
