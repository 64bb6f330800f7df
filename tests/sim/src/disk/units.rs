//! Parses a segment into its write units and their records.
//!
//! The oracle uses this to compare an index with its segment, and bit rot to choose what it
//! corrupts.

use super::SimDisk;
use crate::protocol::QueueKey;
use ringmq_core::index::read_rows;
use ringmq_core::interface::BLOCK_BYTES;
use ringmq_schema::record::{self, RecordHeader, RecordKind, UNIT_HEADER_BYTES, UnitHeader};
use ringmq_schema::zerocopy::FromBytes as _;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A write unit on the disk.
#[derive(Debug)]
pub struct StoredUnit {
    /// The unit's range in the log.
    pub range: Range<u64>,
    /// The log's flushed position when the unit was built.
    pub flushed_position: u64,
    /// Its messages: where each begins, its queue and offset.
    pub messages: Vec<(u64, QueueKey, u64)>,
    /// The unit has no control records.
    pub only_messages: bool,
}

impl SimDisk {
    /// The first position in a range at which the medium has an intact header of a unit or record
    /// that belongs there.
    pub fn first_durable_header(&self, range: Range<u64>) -> Option<u64> {
        self.segments.iter().find_map(|(base, segment)| {
            let end = range.end.min(base + segment.durable_bytes.len() as u64);
            (range.start.max(*base)..end).step_by(record::ALIGNMENT).find(|position| {
                let bytes = &segment.durable_bytes[(position - base) as usize..];
                let is_unit = position.is_multiple_of(BLOCK_BYTES as u64)
                    && UnitHeader::read(bytes).is_some_and(|it| it.position.get() == *position);
                is_unit
                    || RecordHeader::ref_from_prefix(bytes).is_ok_and(|(it, _)| {
                        it.position.get() == *position
                            && it.header_checksum.get() == it.computed_checksum()
                    })
            })
        })
    }

    /// The units of a segment, as reads see them; blocks without a valid unit are skipped.
    pub fn units(&self, base: u64) -> Vec<StoredUnit> {
        let Some(segment) = self.segments.get(&base) else { return Vec::new() };
        let bytes = &segment.visible_bytes;
        let mut at = 0;
        let mut units = Vec::new();
        while at < bytes.len() {
            let Some(header) = UnitHeader::read(&bytes[at..]) else {
                at += BLOCK_BYTES;
                continue;
            };
            let position = base + at as u64;
            let length = header.unit_bytes.get() as usize;
            if header.position.get() != position || length > bytes.len() - at {
                at += BLOCK_BYTES;
                continue;
            }
            let mut unit = StoredUnit {
                range: position..position + length as u64,
                flushed_position: header.flushed_position.get(),
                messages: Vec::new(),
                only_messages: true,
            };
            let run = &bytes[at..at + length];
            let mut next = UNIT_HEADER_BYTES;
            while next < length {
                let Ok((record_end, record)) = record::read_at(run, next) else { break };
                if let Some(record) = record {
                    let header = record.header;
                    let queue = (header.topic.get(), header.queue.get());
                    let found = (position + next as u64, queue, header.offset.get());
                    match header.prefix.kind == RecordKind::Message as u8 {
                        true => unit.messages.push(found),
                        false => unit.only_messages = false,
                    }
                }
                next = record_end;
            }
            units.push(unit);
            at += length;
        }
        units
    }

    /// Units whose corruption cannot be mistaken for a torn tail: they hold only messages, and lie
    /// below the flushed position that a later unit records.
    pub fn corruptible_units(&self) -> Vec<StoredUnit> {
        let all: Vec<StoredUnit> =
            self.segments.keys().flat_map(|base| self.units(*base)).collect();
        let mut durable = 0;
        let mut found = Vec::new();
        for unit in all.into_iter().rev() {
            let flushed = unit.flushed_position;
            let end = unit.range.end;
            if end <= durable
                && unit.only_messages
                && !unit.messages.is_empty()
                && !self.is_corrupt(unit.range.clone())
            {
                found.push(unit);
            }
            durable = durable.max(flushed);
        }
        found
    }

    /// Flips one bit on the medium, and marks `unit` as corrupt.
    pub fn flip_bit(&mut self, unit: Range<u64>, at: u64, bit: u64) {
        let mut byte = [0];
        self.read(at, &mut byte);
        byte[0] ^= 1 << bit;
        self.write_visible_bytes(at, &byte);
        self.write_durable_bytes(at, &byte);
        self.maintenance.corrupt_units.push(unit);
    }

    /// Overwrites a whole unit with garbage.
    pub fn corrupt_unit(&mut self, unit: Range<u64>, garbage: &[u8]) {
        self.overwrite_durably(unit.start, garbage);
        self.maintenance.corrupt_units.push(unit);
    }

    /// Overwrites a corrupt range with repaired units.
    pub fn repair(&mut self, position: u64, units: &[u8]) {
        self.overwrite_durably(position, units);
        let range = position..position + units.len() as u64;
        let is_left = |unit: &Range<u64>| unit.start >= range.end || range.start >= unit.end;
        self.maintenance.corrupt_units.retain(is_left);
        self.cancel_unsynced_holes(&range);
    }

    /// Whether a range overlaps a corrupted unit.
    pub fn is_corrupt(&self, range: Range<u64>) -> bool {
        self.maintenance
            .corrupt_units
            .iter()
            .any(|unit| unit.start < range.end && range.start < unit.end)
    }

    /// The intact message at a position. It may lie in what is left of a unit.
    fn message_at(&self, position: u64, bytes: u32) -> Option<(QueueKey, u64)> {
        let found = record::read_at(self.bytes(position, u64::from(bytes))?, 0).ok()?.1?;
        found.check_header().and(found.check_payload()).ok()?;
        let header = found.header;
        let queue = (header.topic.get(), header.queue.get());
        (header.position.get() == position).then_some((queue, header.offset.get()))
    }

    /// Compares the index of a segment with the segment. Returns the topics of which it leaves out messages.
    pub fn topics_missing_from_index(
        &self,
        base: u64,
        index: &[u8],
    ) -> Result<BTreeSet<u32>, String> {
        let rows = read_rows(index).map_err(|error| format!("index {base}: {error}"))?;
        let mut on_disk: BTreeMap<u64, (QueueKey, u64)> = BTreeMap::new();
        for unit in self.units(base).into_iter().filter(|unit| unit.range.start < rows.end) {
            on_disk
                .extend(unit.messages.into_iter().map(|(at, queue, offset)| (at, (queue, offset))));
        }
        for queue in &rows.queues {
            let entries = queue.entries.iter().flat_map(|chunk| chunk.iter());
            for (entry, offset) in entries.zip(queue.first_offset..) {
                let at = base + u64::from(entry.place_in_segment) * ringmq_core::index::PLACE_BYTES;
                let indexed = ((queue.id.topic, queue.id.queue), offset);
                let found = on_disk.remove(&at).or_else(|| self.message_at(at, entry.bytes));
                // On a full disk a hole may come first, to make space for the index.
                let block = at - at % ringmq_core::interface::BLOCK_BYTES as u64;
                let is_in_hole =
                    found.is_none() && self.maintenance.ever_punched_blocks.contains(&block);
                if found != Some(indexed) && !is_in_hole && !self.is_corrupt(at..at + 1) {
                    return Err(format!(
                        "index {base} says {indexed:?} of {at}: there is {found:?}"
                    ));
                }
            }
        }
        on_disk.retain(|at, _| !self.is_corrupt(*at..at + 1));
        Ok(on_disk.into_values().map(|((topic, _), _)| topic).collect())
    }
}
