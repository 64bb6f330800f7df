//! Records of timers that are read from the log, in the order in which they are due.
//!
//! Invariants:
//! - a record, or its header alone, is used only if its key and checksums are right
//!   (promise: no-trust);
//! - records that lie close together are read together. After a failure, each is read alone;
//! - only a record that was read can be corrupt.

use crate::interface::BLOCK_BYTES;
use crate::log::Segment;
use crate::state::timer_key::TimerKey;
use crate::state::timer_marks::TimerDeliveryMarks;
use crate::timers::sources::TimerLocation;
use ringmq_schema::record::{self, HEADER_BYTES, RecordHeader, RecordKind};
use ringmq_schema::zerocopy::FromBytes;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Records with a gap of at most this many bytes are read together: the gap costs less than another
/// read.
const READ_GAP_BYTES_MAX: u64 = 32 << 10;
/// At most this many bytes are read at once.
const READ_BYTES_MAX: u64 = 1 << 20;

/// Timer records that are being read from the log, in delivery order.
#[derive(Debug, Default)]
pub(crate) struct TimerReadBatch {
    records: BTreeMap<TimerKey, TimerRecordRead>,
    bytes: usize,
    /// Records were added since the last plan of reads.
    has_unplanned_reads: bool,
}

/// One timer of a batch, and the state of reading its record.
#[derive(Debug)]
pub(crate) struct TimerRecordRead {
    /// Base of the record's segment.
    pub(crate) segment_base: u64,
    /// Number of bytes of the record to read.
    pub(crate) bytes: u32,
    failed_reads: u8,
    pub(crate) state: TimerReadState,
}

#[derive(Debug)]
pub(crate) enum TimerReadState {
    Unread,
    Reading,
    Loaded(Rc<[u8]>),
    /// The bytes read are not the record that was written.
    Corrupt,
    /// The last read failed, which says nothing about the record.
    Unreadable,
}

/// A range of the log to be read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TimerReadRange {
    pub(crate) start: u64,
    pub(crate) bytes: u32,
    pub(crate) keys: Vec<TimerKey>,
}

impl TimerRecordRead {
    /// Whether the disk has no intact record.
    pub(super) fn is_corrupt(&self) -> bool {
        matches!(self.state, TimerReadState::Corrupt)
    }

    /// Whether the last read failed, and no other has begun.
    pub(super) fn is_unreadable(&self) -> bool {
        matches!(self.state, TimerReadState::Unreadable)
    }
}

impl TimerReadBatch {
    /// Schedules corrupt and unreadable records to be read again, since they may have been repaired
    /// or the disk may have recovered.
    pub(super) fn reread_bad_records(&mut self) {
        for staged in self.records.values_mut().filter(|it| it.is_corrupt() || it.is_unreadable()) {
            staged.state = TimerReadState::Unread;
            self.has_unplanned_reads = true;
        }
    }

    pub(crate) fn add(&mut self, timer: TimerLocation) {
        let TimerLocation { key, bytes, segment_base: base } = timer;
        self.bytes += bytes as usize;
        self.has_unplanned_reads = true;
        self.records.insert(
            key,
            TimerRecordRead {
                segment_base: base,
                bytes,
                failed_reads: 0,
                state: TimerReadState::Unread,
            },
        );
    }

    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether there may be something to read.
    pub(super) fn has_unplanned_reads(&self) -> bool {
        self.has_unplanned_reads
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn contains(&self, key: TimerKey) -> bool {
        self.records.contains_key(&key)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = TimerKey> + '_ {
        self.records.keys().copied()
    }

    /// The keys of all timers, with the lengths of their records.
    pub(crate) fn timers(&self) -> impl Iterator<Item = (TimerKey, u32)> + '_ {
        self.records.iter().map(|(key, staged)| (*key, staged.bytes))
    }

    /// Number of timers above the delivery mark. `marks` counts the others.
    pub(crate) fn count_above_delivery_mark(&self, marks: &TimerDeliveryMarks) -> usize {
        self.records.keys().filter(|key| **key > marks.last_fired()).count()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (TimerKey, &TimerRecordRead)> {
        self.records.iter().map(|(key, staged)| (*key, staged))
    }

    pub(crate) fn first(&self) -> Option<(TimerKey, &TimerRecordRead)> {
        self.records.first_key_value().map(|(key, staged)| (*key, staged))
    }

    pub(crate) fn last(&self) -> Option<TimerKey> {
        self.records.last_key_value().map(|(key, _)| *key)
    }

    pub(super) fn pop_first(&mut self) -> Option<(TimerKey, TimerRecordRead)> {
        let (key, staged) = self.records.pop_first()?;
        self.bytes -= staged.bytes as usize;
        Some((key, staged))
    }

    /// Moves some records to another batch, with what was read of them.
    pub(crate) fn transfer_to(
        &mut self,
        to: &mut TimerReadBatch,
        is_wanted: impl Fn(TimerKey) -> bool,
    ) {
        for (key, mut staged) in self.records.extract_if(.., |key, _| is_wanted(*key)) {
            if matches!(staged.state, TimerReadState::Reading) {
                // The result of a read in flight goes to this batch, so the other one reads the
                // record again.
                staged.state = TimerReadState::Unread;
            }
            self.bytes -= staged.bytes as usize;
            to.bytes += staged.bytes as usize;
            to.has_unplanned_reads = true;
            to.records.insert(key, staged);
        }
    }

    /// Plans what to read now. `segment` returns the segment of a record that has to be read from
    /// disk.
    pub(crate) fn plan_reads(
        &mut self,
        segment: impl Fn(TimerKey, u32) -> Option<Segment>,
    ) -> Vec<TimerReadRange> {
        self.has_unplanned_reads = false;
        let mut wanted: Vec<(TimerKey, u32, bool)> = self
            .records
            .iter()
            .filter(|(_, staged)| matches!(staged.state, TimerReadState::Unread))
            .map(|(key, staged)| (*key, staged.bytes, staged.failed_reads > 0))
            .collect();
        wanted.sort_unstable_by_key(|(key, ..)| key.position);
        let mut ranges: Vec<(Segment, TimerReadRange, bool)> = Vec::new();
        let block = BLOCK_BYTES as u64;
        for (key, bytes, is_alone) in wanted {
            let Some(segment) = segment(key, bytes) else { continue };
            let start = key.position - key.position % block;
            let end = (key.position + u64::from(bytes)).next_multiple_of(block).min(segment.end());
            if let Some((last_segment, range, closed)) = ranges.last_mut()
                && last_segment.base == segment.base
                && !*closed
                && !is_alone
                && start <= range.start + u64::from(range.bytes) + READ_GAP_BYTES_MAX
                && end - range.start <= READ_BYTES_MAX
            {
                range.bytes = range.bytes.max((end - range.start) as u32);
                range.keys.push(key);
                continue;
            }
            // A record that is longer than the rest of its segment is corrupt. That is found when
            // it is read.
            let bytes = end.saturating_sub(start).max(block) as u32;
            ranges.push((segment, TimerReadRange { start, bytes, keys: vec![key] }, is_alone));
        }
        for key in ranges.iter().flat_map(|(_, range, _)| &range.keys) {
            if let Some(staged) = self.records.get_mut(key) {
                staged.state = TimerReadState::Reading;
            }
        }
        ranges.into_iter().map(|(_, range, _)| range).collect()
    }

    /// Stores the result of a read. A record is unreadable once it has failed more often than
    /// `retries`. Returns the most failures of such a record, or 0.
    pub(super) fn complete_read(
        &mut self,
        start: u64,
        keys: &[TimerKey],
        bytes: Option<&[u8]>,
        retries: u8,
    ) -> u8 {
        let mut failures = 0;
        for key in keys {
            let Some(staged) = self.records.get_mut(key) else { continue };
            if !matches!(staged.state, TimerReadState::Reading) {
                continue;
            }
            let Some(bytes) = bytes else {
                staged.failed_reads = staged.failed_reads.saturating_add(1);
                if staged.failed_reads > retries {
                    staged.state = TimerReadState::Unreadable;
                    failures = failures.max(staged.failed_reads);
                } else {
                    staged.state = TimerReadState::Unread;
                    self.has_unplanned_reads = true;
                }
                continue;
            };
            let from = (key.position - start) as usize;
            let record = bytes.get(from..from + staged.bytes as usize);
            staged.state = match record.filter(|record| is_valid_timer(*key, record)) {
                Some(record) => TimerReadState::Loaded(record.into()),
                None => TimerReadState::Corrupt,
            };
        }
        failures
    }
}

/// Whether these are the bytes of a timer's record, or of its header alone.
pub(super) fn is_valid_timer(key: TimerKey, bytes: &[u8]) -> bool {
    let Ok((header, _)) = RecordHeader::ref_from_prefix(bytes) else { return false };
    let header_matches = header.prefix.magic == record::MAGIC
        && header.prefix.kind == RecordKind::Timer as u8
        && TimerKey::of_record(header) == key
        && header.header_checksum.get() == header.computed_checksum();
    if bytes.len() == HEADER_BYTES && header.prefix.length.get() as usize > HEADER_BYTES {
        return header_matches;
    }
    let parsed = record::read_at(bytes, 0).ok().filter(|(end, _)| *end == bytes.len());
    header_matches
        && parsed.and_then(|(_, found)| found).is_some_and(|found| found.check_payload().is_ok())
}
