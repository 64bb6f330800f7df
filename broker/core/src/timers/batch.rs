//! Records of timers that are read from the log, in the order in which they are due.
//!
//! Invariants:
//! - a record, or its header alone, is handed on only if its key and checksums are right (promise:
//!   no-trust);
//! - records that lie close together are read together. After a failure, each is read alone.

use crate::log::Segment;
use crate::seam::BLOCK_BYTES;
use crate::state::timer_key::Key;
use crate::state::timer_marks::Marks;
use crate::timers::sources::Pulled;
use ringmq_schema::record::{self, HEADER_BYTES, Kind, RecordHeader};
use ringmq_schema::zerocopy::FromBytes;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Records with a gap of at most this many bytes are read together: the gap costs less than another
/// read.
const GAP_BYTES: u64 = 32 << 10;
/// At most this many bytes are read at once.
const READ_BYTES: u64 = 1 << 20;
/// A record is given up after this many failed reads. That takes some seconds, and later timers
/// wait.
const TRIES: u8 = 20;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    records: BTreeMap<Key, Staged>,
    bytes: usize,
    /// Records were added since the last plan of reads.
    is_fresh: bool,
}

/// One record.
#[derive(Debug)]
pub(crate) struct Staged {
    /// Its segment.
    pub(crate) base: u64,
    /// How many of its bytes are needed.
    pub(crate) bytes: u32,
    tries: u8,
    pub(crate) state: State,
}

#[derive(Debug)]
pub(crate) enum State {
    Unread,
    Reading,
    There(Rc<[u8]>),
    /// It is not the record that was written.
    Damaged,
    /// The disk does not return it.
    Failed,
}

/// A range of the log to be read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Range {
    pub(crate) start: u64,
    pub(crate) bytes: u32,
    pub(crate) keys: Vec<Key>,
}

impl Staged {
    /// Whether the disk has no intact record.
    pub(super) fn is_corrupt(&self) -> bool {
        matches!(self.state, State::Damaged | State::Failed)
    }
}

impl Batch {
    /// Has corrupt records read again: they may be repaired by now.
    pub(super) fn reread_corrupt(&mut self) {
        for staged in self.records.values_mut().filter(|staged| staged.is_corrupt()) {
            staged.state = State::Unread;
            self.is_fresh = true;
            staged.tries = staged.tries.min(TRIES - 1);
        }
    }

    pub(crate) fn add(&mut self, timer: Pulled) {
        let Pulled { key, bytes, base } = timer;
        self.bytes += bytes as usize;
        self.is_fresh = true;
        self.records.insert(key, Staged { base, bytes, tries: 0, state: State::Unread });
    }

    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether there may be something to read.
    pub(super) fn is_fresh(&self) -> bool {
        self.is_fresh
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn has(&self, key: Key) -> bool {
        self.records.contains_key(&key)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = Key> + '_ {
        self.records.keys().copied()
    }

    /// All of them, with their lengths.
    pub(crate) fn timers(&self) -> impl Iterator<Item = (Key, u32)> + '_ {
        self.records.iter().map(|(key, staged)| (*key, staged.bytes))
    }

    /// How many are above the mark. The marks themselves count the others.
    pub(crate) fn count(&self, marks: &Marks) -> usize {
        self.records.keys().filter(|key| **key > marks.fired()).count()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Key, &Staged)> {
        self.records.iter().map(|(key, staged)| (*key, staged))
    }

    pub(crate) fn first(&self) -> Option<(Key, &Staged)> {
        self.records.first_key_value().map(|(key, staged)| (*key, staged))
    }

    pub(crate) fn last(&self) -> Option<Key> {
        self.records.last_key_value().map(|(key, _)| *key)
    }

    pub(super) fn take_first(&mut self) -> Option<(Key, Staged)> {
        let (key, staged) = self.records.pop_first()?;
        self.bytes -= staged.bytes as usize;
        Some((key, staged))
    }

    /// Moves some records to another batch, with what was read of them.
    pub(crate) fn hand_on(&mut self, to: &mut Batch, is_wanted: impl Fn(Key) -> bool) {
        for (key, mut staged) in self.records.extract_if(.., |key, _| is_wanted(*key)) {
            if matches!(staged.state, State::Reading) {
                // The result of a read under way goes to this batch, so the other one reads the
                // record again.
                staged.state = State::Unread;
            }
            self.bytes -= staged.bytes as usize;
            to.bytes += staged.bytes as usize;
            to.is_fresh = true;
            to.records.insert(key, staged);
        }
    }

    /// Plans what to read now; with `again`, also what failed before. `segment` returns the segment
    /// of a record that has to be read from disk.
    pub(crate) fn plan(
        &mut self,
        again: bool,
        segment: impl Fn(Key, u32) -> Option<Segment>,
    ) -> Vec<Range> {
        self.is_fresh = false;
        let mut wanted: Vec<(Key, u32, bool)> = self
            .records
            .iter()
            .filter(|(_, staged)| matches!(staged.state, State::Unread))
            .filter(|(_, staged)| staged.tries == 0 || again)
            .map(|(key, staged)| (*key, staged.bytes, staged.tries > 0))
            .collect();
        wanted.sort_unstable_by_key(|(key, ..)| key.position);
        let mut ranges: Vec<(Segment, Range, bool)> = Vec::new();
        let block = BLOCK_BYTES as u64;
        for (key, bytes, is_alone) in wanted {
            let Some(segment) = segment(key, bytes) else { continue };
            let start = key.position - key.position % block;
            let end = (key.position + u64::from(bytes)).next_multiple_of(block).min(segment.end());
            if let Some((of, range, closed)) = ranges.last_mut()
                && of.base == segment.base
                && !*closed
                && !is_alone
                && start <= range.start + u64::from(range.bytes) + GAP_BYTES
                && end - range.start <= READ_BYTES
            {
                range.bytes = range.bytes.max((end - range.start) as u32);
                range.keys.push(key);
                continue;
            }
            // A record that is longer than the rest of its segment is damaged. That is found when
            // it is read.
            let bytes = end.saturating_sub(start).max(block) as u32;
            ranges.push((segment, Range { start, bytes, keys: vec![key] }, is_alone));
        }
        for key in ranges.iter().flat_map(|(_, range, _)| &range.keys) {
            if let Some(staged) = self.records.get_mut(key) {
                staged.state = State::Reading;
            }
        }
        ranges.into_iter().map(|(_, range, _)| range).collect()
    }

    /// A read ended. Returns whether something has to be read again.
    pub(super) fn take_read(&mut self, start: u64, keys: &[Key], bytes: Option<&[u8]>) -> bool {
        let mut again = false;
        for key in keys {
            let Some(staged) = self.records.get_mut(key) else { continue };
            if !matches!(staged.state, State::Reading) {
                continue;
            }
            let Some(bytes) = bytes else {
                staged.tries += 1;
                let is_last = staged.tries >= TRIES;
                staged.state = if is_last { State::Failed } else { State::Unread };
                again |= !is_last;
                continue;
            };
            let from = (key.position - start) as usize;
            let record = bytes.get(from..from + staged.bytes as usize);
            staged.state = match record.filter(|record| is_timer(*key, record)) {
                Some(record) => State::There(record.into()),
                None => State::Damaged,
            };
        }
        again
    }
}

/// Whether these are the bytes of a timer's record, or of its header alone.
pub(super) fn is_timer(key: Key, bytes: &[u8]) -> bool {
    let Ok((header, _)) = RecordHeader::ref_from_prefix(bytes) else { return false };
    let is_it = header.prefix.magic == record::MAGIC
        && header.prefix.kind == Kind::Timer as u8
        && header.position.get() == key.position
        && header.deliver_ms.get() == key.due_ms
        && header.header_checksum.get() == header.computed_checksum();
    if bytes.len() == HEADER_BYTES && header.prefix.length.get() as usize > HEADER_BYTES {
        return is_it;
    }
    let whole = record::read_one(bytes, 0).ok().filter(|(end, _)| *end == bytes.len());
    is_it && whole.and_then(|(_, found)| found).is_some_and(|found| found.check_payload().is_ok())
}
