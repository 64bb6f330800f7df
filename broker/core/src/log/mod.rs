//! The log of one shard: write units, group commit, and how far the log is durable.
//!
//! Invariants:
//! - `flushed <= written <= staged <= appended`, and each only rises;
//! - up to `written`, the device has taken every write. Up to `flushed`, every write was durable by
//!   itself or is covered by a sync that began after it ended: on disks with FUA, a durable write
//!   does not flush the plain writes before it;
//! - a unit is not changed after it was handed to the device, and no position is written twice in
//!   an epoch;
//! - units are handed to the device in the order of their positions;
//! - after a failed write or sync nothing more is written ("Can Applications Recover from fsync
//!   Failures?", Rebello et al., ATC 2020: a retry reports success for lost data).

mod copied;
pub(crate) mod ends;
pub mod epochs;
pub(crate) mod error;
mod flush;
pub(crate) mod gathered;
pub(crate) mod recovery;
pub mod replica_page;
pub(crate) mod ring_file;
pub(crate) mod room;
pub(crate) mod salvage;
mod segments;
mod staging;
mod submit;
pub(crate) mod tail;
mod unit;

pub(crate) use unit::{check_unit, is_of};

use crate::clock::Clock;
use crate::config::ShardConfig;
use crate::index::{NO_QUEUE, OrderRow, PLACE_BYTES, Pages, SegmentRows, TimerRow};
use crate::log::ends::Ends;
use crate::log::staging::Staging;
use crate::log::tail::Tail;
use crate::log::unit::{Mark, OpenUnit, State, Unit};
use crate::position::LogPosition;
use crate::seam::{BLOCK_BYTES, Block, Memory, Now, Outbox, SpareMemory, Stamp};
use ringmq_schema::checksum::crc32;
use ringmq_schema::limits::LENIENT_COUNT_MAX;
use ringmq_schema::record::{
    self, HEADER_BYTES, Kind, RecordHeader, UNIT_HEADER_BYTES, key_hash, read_one,
};
use ringmq_schema::zerocopy::{FromBytes, IntoBytes};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

/// One file of the log.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Segment {
    /// Rises by one from segment to segment while the shard is open.
    pub(crate) number: u32,
    pub(crate) base: u64,
    pub(crate) bytes: u64,
    /// Whether its file exists and can be written.
    pub(crate) ready: bool,
    /// Whether the runtime was asked to create it. Segments are created one at a time: of two at
    /// once, a crash could leave only the later one.
    pub(crate) asked: bool,
    /// Where the sections of its index are, once it is written.
    pub(crate) index: Option<Pages>,
}

impl Segment {
    pub(crate) fn end(&self) -> u64 {
        self.base + self.bytes
    }

    /// From its base to its end.
    pub(crate) fn range(&self) -> Range<LogPosition> {
        LogPosition(self.base)..LogPosition(self.end())
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    small_unit_bytes: usize,
    small_units_in_flight: usize,
    unit_bytes: usize,
    units_in_flight: usize,
    segment_bytes: u64,
    first_segment_bytes: u64,
    async_flush_us: u64,
    async_flush_bytes: usize,
    idle_mark_us: u64,
}

impl Limits {
    /// A larger unit goes at this length while others are in flight.
    fn goes_at(&self, in_flight: usize) -> usize {
        self.unit_bytes * in_flight / self.units_in_flight
    }
}

/// No unit is longer: the broker's `unit_bytes` is at most 16 MiB, and a batch is far shorter.
pub(crate) const UNIT_BYTES_MAX: u64 = 64 << 20;
/// Pause before a segment that could not be created is tried again.
const SEGMENT_RETRY_US: u64 = 1_000_000;

/// Place of a record in its segment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Put {
    /// See [`crate::index::Entry`].
    pub(crate) place: u32,
    pub(crate) row: u32,
}

/// The rows of a segment that is full.
#[derive(Debug)]
pub(crate) struct SealedRows {
    pub(crate) segment: Segment,
    pub(crate) rows: SegmentRows,
}

/// Counters of the log.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogFigures {
    pub(crate) units: u64,
    pub(crate) unit_bytes: u64,
    pub(crate) padding_bytes: u64,
    pub(crate) syncs: u64,
    pub(crate) staged_bytes: u64,
}

/// Where a record goes in its segment. The position in its header is set.
fn put(rows: &SegmentRows, header: &RecordHeader) -> Put {
    let place = ((header.position.get() - rows.base) / PLACE_BYTES) as u32;
    Put { place, row: rows.order.len() as u32 }
}

/// Adds a record to the rows of its segment. The position in its header is set.
#[inline(always)] // Each record passes here, and the call costs as much as the work.
pub(crate) fn note(rows: &mut SegmentRows, slot: u32, header: &RecordHeader, record: &[u8]) -> Put {
    let put = put(rows, header);
    let (place, bytes) = (put.place, header.prefix.length.get());
    rows.order.push(OrderRow { place, bytes, queue: slot });
    if header.prefix.kind == Kind::Message as u8 {
        rows.ids.push((crc32(&header.message_id), place));
        match header.key_hashes.get(..usize::from(header.prefix.key_count)) {
            Some(hashes) => hashes.iter().for_each(|hash| rows.keys.push((hash.get(), place))),
            None => note_many_keys(rows, place, header, record),
        }
    } else if header.prefix.kind == Kind::Timer as u8 {
        rows.timers.push(TimerRow { due_ms: header.deliver_ms.get(), place, bytes });
        rows.timers_ms = rows.timers_ms.max(header.store_ms.get());
    }
    put
}

/// Adds the keys of a message that has more than its header holds.
#[cold]
fn note_many_keys(rows: &mut SegmentRows, place: u32, header: &RecordHeader, record: &[u8]) {
    header.key_hashes.iter().for_each(|hash| rows.keys.push((hash.get(), place)));
    let Ok((_, Some(found))) = read_one(record, 0) else { return };
    let keys = found.message().ok().and_then(|message| message.keys());
    // Keys can share their bytes in a table, and the index must not outgrow the log.
    let most = LENIENT_COUNT_MAX.min(record.len() / 8);
    for key in keys.into_iter().flatten().take(most).skip(header.key_hashes.len()) {
        rows.keys.push((key_hash(key), place));
    }
}

/// A queue slot, and the offset after its last record in a unit.
pub(crate) type Touched = (u32, u64);

/// Where a log continues after recovery.
#[derive(Debug, Default)]
pub(crate) struct Resume {
    pub(crate) segments: VecDeque<Segment>,
    pub(crate) end: u64,
    /// Rows of the segment that holds the last record.
    pub(crate) rows: SegmentRows,
    pub(crate) snapshot: u64,
    /// The newest snapshot that a unit names.
    pub(crate) named: u64,
}

#[derive(Debug)]
pub(crate) struct Log<M: Memory> {
    memory: M,
    shard: u16,
    log_id: u64,
    epoch: u32,
    epoch_id: u64,
    limits: Limits,
    segments: VecDeque<Segment>,
    /// When a segment that could not be created is tried again, in `Now::mono_us`.
    segment_retry_us: Option<u64>,
    /// Why, until a segment was created.
    segment_failure: Option<String>,
    ends: Ends,
    staging: Staging,
    open: Option<OpenUnit<M::Block>>,
    /// Units that are closed but not flushed, by position. Their ids have no gaps.
    units: VecDeque<Unit<M::Block>>,
    /// How many of `units`, from the front, were handed to the device.
    submitted: usize,
    /// How many of `units`, from the front, the device has taken.
    taken: usize,
    next_unit: u64,
    in_flight: usize,
    small_in_flight: usize,
    /// The sync under way.
    sync: Option<u64>,
    next_sync: u64,
    /// Units that the device has taken but that are not durable.
    unsynced: usize,
    unsynced_bytes: usize,
    durable_units: usize,
    /// Highest `flushed` in the header of any closed unit.
    marked: u64,
    /// End of the last unit that holds records.
    content_end: u64,
    last_unit_us: u64,
    backlog_bytes: usize,
    /// Of closed units that were not handed to the device yet, staged or not.
    unsubmitted_bytes: usize,
    unit_hint_bytes: usize,
    spare_touched: Vec<Vec<Touched>>,
    /// Of units that are durable here but not on all replicas: each unit's end, and its queues.
    hidden: VecDeque<(u64, Vec<Touched>)>,
    /// Rows of the active segment, without those of the queues.
    rows: SegmentRows,
    active: u32,
    /// Rows of full segments, in order. Those of segments below `flushed` never change.
    sealed: VecDeque<SealedRows>,
    /// Where the newest snapshot begins that is whole and durable; 0: there is none.
    snapshot: u64,
    /// The first units to name a new snapshot, until they are flushed: each unit's end, and the
    /// snapshot.
    naming: VecDeque<(u64, u64)>,
    /// The newest snapshot that a durable unit names, and the one before it.
    named: u64,
    named_before: u64,
    /// A short segment has at least this many bytes, so that records that free space fit.
    reserve_bytes: u64,
    failed: Option<String>,
    /// Gives the time for records of the shard's own state. The next start relies on it.
    clock: Clock,
    pub(crate) tail: Tail<M::Block>,
    pub(crate) figures: LogFigures,
}

impl<M: Memory> Log<M> {
    /// Continues a log at `end`, in a new epoch.
    pub(crate) fn new(
        config: &ShardConfig,
        memory: M,
        epoch: u32,
        Resume { segments, end, rows, snapshot, named }: Resume,
        now: Now,
    ) -> Log<M> {
        assert!(
            config.segment_bytes.is_multiple_of(BLOCK_BYTES as u64),
            "segments are whole blocks"
        );
        assert!(end.is_multiple_of(BLOCK_BYTES as u64), "units are whole blocks");
        let active = segments.iter().find(|segment| segment.base == rows.base);
        Log {
            active: active.map_or(u32::MAX, |segment| segment.number),
            rows,
            sealed: VecDeque::new(),
            snapshot,
            naming: VecDeque::new(),
            named,
            named_before: 0,
            memory,
            shard: config.shard,
            log_id: config.log_id,
            epoch,
            epoch_id: config.replication.epoch_id,
            limits: Limits {
                small_unit_bytes: config.small_unit_bytes,
                small_units_in_flight: config.small_units_in_flight,
                unit_bytes: config.unit_bytes,
                units_in_flight: config.units_in_flight,
                segment_bytes: config.segment_bytes,
                first_segment_bytes: config.first_segment_bytes,
                async_flush_us: config.async_flush_ms * 1000,
                async_flush_bytes: config.async_flush_bytes,
                idle_mark_us: config.idle_mark_ms * 1000,
            },
            segments,
            segment_retry_us: None,
            segment_failure: None,
            ends: Ends::new(LogPosition(end)),
            staging: Staging::new(config),
            open: None,
            units: VecDeque::new(),
            submitted: 0,
            taken: 0,
            next_unit: 0,
            in_flight: 0,
            small_in_flight: 0,
            sync: None,
            next_sync: 0,
            unsynced: 0,
            unsynced_bytes: 0,
            durable_units: 0,
            marked: 0,
            content_end: 0,
            last_unit_us: now.mono_us,
            backlog_bytes: 0,
            unsubmitted_bytes: 0,
            unit_hint_bytes: BLOCK_BYTES,
            spare_touched: Vec::new(),
            hidden: VecDeque::new(),
            reserve_bytes: 0,
            failed: None,
            clock: Clock::new(now, 0),
            tail: Tail::new(config.tail_cache_bytes),
            figures: LogFigures::default(),
        }
    }

    /// Sets the clock that decides which time of day to believe.
    pub(crate) fn go_by(&mut self, clock: Clock) {
        self.clock = clock;
    }

    /// The time of day for records of the shard's own state, ms since epoch.
    pub(crate) fn clock_ms(&mut self, now: Now) -> i64 {
        self.clock.read(now)
    }

    pub(crate) fn epoch(&self) -> u32 {
        self.epoch
    }

    /// How far the log has come.
    pub(crate) fn ends(&self) -> &Ends {
        &self.ends
    }

    pub(crate) fn staged(&self) -> u64 {
        self.ends.staged().0
    }

    pub(crate) fn written(&self) -> u64 {
        self.ends.written().0
    }

    pub(crate) fn flushed(&self) -> u64 {
        self.ends.flushed().0
    }

    /// Where the log continues after what the device has taken. After a full segment, that is the
    /// next one.
    pub(crate) fn written_to(&self) -> LogPosition {
        self.units.get(self.taken).map_or(self.ends.next(), |unit| LogPosition(unit.position))
    }

    /// Where the log continues after what survives `kill -9`, and so may be acknowledged.
    pub(crate) fn staged_to(&self) -> LogPosition {
        let index = self.units.partition_point(|unit| unit.position < self.staged());
        self.units.get(index).map_or(self.ends.next(), |unit| LogPosition(unit.position))
    }

    /// End of what is acknowledged and may be read.
    pub(crate) fn watermark(&self) -> u64 {
        self.ends.watermark().0
    }

    pub(crate) fn appended(&self) -> u64 {
        self.open.as_ref().map_or(self.ends.next().0, |open| open.position + open.used as u64)
    }

    /// Where the open unit begins, or the next one if none is open.
    pub(crate) fn open_position(&self) -> u64 {
        self.open.as_ref().map_or(self.ends.next().0, |open| open.position)
    }

    /// Whether the open unit is to be durable by its own write.
    pub(crate) fn is_open_durable(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.durable)
    }

    pub(crate) fn failed(&self) -> Option<&str> {
        self.failed.as_deref()
    }

    /// Bytes that neither the device nor the staging ring has got yet.
    pub(crate) fn backlog_bytes(&self) -> usize {
        self.backlog_bytes + self.open.as_ref().map_or(0, |open| open.used)
    }

    /// Whether everything appended is durable.
    pub(crate) fn is_quiet(&self) -> bool {
        self.open.is_none() && self.units.is_empty() && self.sync.is_none()
    }

    /// Length of the largest run that fits into a segment.
    pub(crate) fn run_bytes_max(&self) -> usize {
        (self.limits.segment_bytes as usize) - UNIT_HEADER_BYTES
    }

    /// Copies a run of records into the open unit, once. Each header first gets position and epoch.
    /// Then `patch`, which also gets the segment's number, fills in the rest, and the record is
    /// noted and sealed. Returns the position of the first record and the end of the last.
    pub(crate) fn append(
        &mut self,
        run: &[u8],
        durable: bool,
        touched: Option<Touched>,
        now: Now,
        out: &mut Outbox<M::Block>,
        patch: impl FnMut(&mut RecordHeader, u32, Put),
    ) -> (u64, u64) {
        let whole = |block: &mut M::Block, at, header: &mut RecordHeader, record: &[u8]| {
            header.seal();
            block.put(at, header.as_bytes());
            block.put(at + HEADER_BYTES, &record[HEADER_BYTES..]);
            true
        };
        let appended = self.append_with(run, durable, touched, now, out, patch, whole);
        appended.expect("no payload is found damaged that is not looked at")
    }

    /// As [`Log::append`], but for records that came from outside: their payloads are verified
    /// while they are copied. One damaged record keeps out the whole run, and its number is the
    /// error. `patch` may only change the fields of a [`Stamp`].
    pub(crate) fn append_checked(
        &mut self,
        run: &[u8],
        durable: bool,
        touched: Option<Touched>,
        now: Now,
        out: &mut Outbox<M::Block>,
        patch: impl FnMut(&mut RecordHeader, u32, Put),
    ) -> Result<(u64, u64), u32> {
        let is_whole = |block: &mut M::Block, at, header: &mut RecordHeader, record: &[u8]| {
            block.put_record(at, record, &Stamp::of(header)) == header.payload_checksum.get()
        };
        self.append_with(run, durable, touched, now, out, patch, is_whole)
    }

    /// `copy` puts a record with this header in its place, and returns whether its payload is
    /// whole.
    #[allow(clippy::too_many_arguments)]
    #[inline]
    fn append_with(
        &mut self,
        run: &[u8],
        durable: bool,
        touched: Option<Touched>,
        now: Now,
        out: &mut Outbox<M::Block>,
        mut patch: impl FnMut(&mut RecordHeader, u32, Put),
        copy: impl Fn(&mut M::Block, usize, &mut RecordHeader, &[u8]) -> bool,
    ) -> Result<(u64, u64), u32> {
        debug_assert!(run.len().is_multiple_of(record::ALIGNMENT) && !run.is_empty());
        self.make_room(run.len(), now, out);
        self.turn_to_segment();
        let epoch = self.epoch;
        let slot = touched.map_or(NO_QUEUE, |(slot, _)| slot);
        let open = self.open.as_mut().expect("make_room opened a unit");
        let start = open.used;
        let end = start + run.len();
        let first = open.position + start as u64;
        let before = self.rows.mark();
        let (mut at, mut number) = (0, 0);
        while at < run.len() {
            let (header, _) = RecordHeader::read_from_prefix(&run[at..])
                .expect("runs are walked before they are appended");
            let (mut header, next) = (header, at + header.prefix.length.get() as usize);
            header.position = (first + at as u64).into();
            header.epoch = epoch.into();
            let place = put(&self.rows, &header);
            patch(&mut header, self.active, place);
            note(&mut self.rows, slot, &header, &run[at..next]);
            if !copy(&mut open.block, start + at, &mut header, &run[at..next]) {
                // The bytes that were copied lie after the used part, and are overwritten.
                self.rows.back_to(before);
                return Err(number);
            }
            (at, number) = (next, number + 1);
        }
        assert_eq!(at, run.len(), "runs are walked before they are appended");
        open.used = end;
        open.durable |= durable;
        if let Some((slot, offset)) = touched {
            match open.touched.last_mut() {
                Some(last) if last.0 == slot => last.1 = offset,
                _ => open.touched.push((slot, offset)),
            }
        }
        Ok((first, first + run.len() as u64))
    }

    /// Appends one record of the shard's own state.
    pub(crate) fn append_state(
        &mut self,
        kind: Kind,
        payload: &[u8],
        durable: bool,
        now: Now,
        out: &mut Outbox<M::Block>,
    ) -> u64 {
        let mut header = RecordHeader::new(kind, payload.len());
        header.payload_checksum = crc32(payload).into();
        let mut bytes = Vec::with_capacity(record::record_bytes(payload.len()));
        bytes.extend_from_slice(header.as_bytes());
        bytes.extend_from_slice(payload);
        bytes.resize(record::record_bytes(payload.len()), 0);
        let store_ms = self.clock.read(now);
        self.append(&bytes, durable, None, now, out, |h, _, _| h.store_ms = store_ms.into()).1
    }

    /// Says that old messages are being copied in. New memory for them would only stall other writes.
    pub(crate) fn note_import(&mut self, now: Now) {
        self.tail.pause_growth(now.mono_us);
    }

    /// Adapts the tail cache to the memory that the host can spare.
    pub(crate) fn fit_tail(&mut self, spare: SpareMemory, now: Now) {
        self.tail.fit(spare, now.mono_us, self.ends.flushed().0, self.ends.written().0);
    }

    /// A block that holds these bytes, for an answer.
    pub(crate) fn block_of(&mut self, bytes: &[u8]) -> Rc<M::Block> {
        let mut block = self.memory.allocate(bytes.len().next_multiple_of(BLOCK_BYTES));
        block.put(0, bytes);
        Rc::new(block)
    }

    /// Opens a unit in which this many bytes fit: the next appends become durable together.
    pub(crate) fn make_room(&mut self, bytes: usize, now: Now, out: &mut Outbox<M::Block>) {
        if let Some(open) = &mut self.open {
            let (used, capacity) = (open.used + bytes, open.block.bytes().len());
            if used <= capacity {
                return;
            }
            // A large unit that may go is sent instead of copied into a larger block.
            let is_small = open.used < self.limits.small_unit_bytes;
            let goes_at = self.limits.goes_at(self.in_flight);
            if used <= open.limit && (is_small || open.used < goes_at) {
                // While the unit is small, its block grows fourfold, so that little is copied
                // again.
                let wanted = if is_small { 4 * capacity } else { goes_at + bytes };
                open.grow(wanted.max(used), &mut self.memory);
                return;
            }
            self.close(now);
            self.submit(now, out);
        }
        let need = (UNIT_HEADER_BYTES + bytes).next_multiple_of(BLOCK_BYTES);
        let mut remaining = self.find_segment(need, now, out);
        // The first unit of a segment is never punched, so it is kept to one block.
        let is_first = self
            .segment_of(self.ends.next().0)
            .is_some_and(|segment| segment.base == self.ends.next().0);
        if is_first && remaining >= need + BLOCK_BYTES {
            self.write_mark(now, out);
            remaining = self.find_segment(need, now, out);
        }
        let limit = self.limits.unit_bytes.max(need).min(remaining);
        // If no second run of this size would fit, the block gets the size of the run. A block that
        // is cut down cannot be reused whole.
        let capacity = match need > limit / 2 {
            true => need,
            false => self.expected(need).next_power_of_two().min(limit),
        };
        let touched = self.spare_touched.pop().unwrap_or_default();
        let block = self.memory.allocate(capacity);
        self.open = Some(OpenUnit::new(self.ends.next().0, block, limit, touched));
    }

    /// Expected length of the next unit when it goes. A unit much longer or shorter than its block
    /// is copied.
    fn expected(&self, need: usize) -> usize {
        let last = self.unit_hint_bytes;
        match last < self.limits.small_unit_bytes {
            true => last.max(need),
            false => (self.limits.goes_at(self.in_flight) + need)
                .max(last.min(self.limits.unit_bytes / 2)),
        }
    }

    fn close(&mut self, now: Now) {
        let Some(mut open) = self.open.take() else { return };
        let (content, is_seal) = (open.used > UNIT_HEADER_BYTES, open.seal);
        self.unit_hint_bytes = open.used.next_multiple_of(BLOCK_BYTES);
        let padding = open.finish(&self.mark(), &mut self.memory);
        let bytes = open.block.bytes().len();
        self.marked = self.marked.max(self.ends.flushed().0);
        let block = Rc::new(open.block);
        let unit = Unit {
            id: self.next_unit,
            position: open.position,
            bytes,
            used: open.used,
            closed_us: now.mono_us,
            is_staged: false,
            block: Some(Rc::clone(&block)),
            durable: open.durable,
            small: false,
            state: State::Closed,
            synced: false,
            sync: None,
            touched: open.touched,
        };
        self.next_unit += 1;
        self.ends.move_next(LogPosition(unit.end()));
        if self.snapshot > self.naming.back().map_or(self.named, |(_, snapshot)| *snapshot) {
            self.naming.push_back((unit.end(), self.snapshot));
        }
        if content {
            self.content_end = unit.end();
            if unit.durable {
                self.staging.await_durable(unit.end(), now);
            }
        }
        self.last_unit_us = now.mono_us;
        self.backlog_bytes += bytes;
        self.unsubmitted_bytes += bytes;
        self.durable_units += usize::from(unit.durable);
        self.figures.units += 1;
        self.figures.unit_bytes += bytes as u64;
        self.figures.padding_bytes += padding as u64;
        let segment = if is_seal { self.segment_of(unit.position) } else { None };
        let next = segment.map_or(unit.end(), |segment| segment.end());
        // Short units mean a slow writer: the disk serves its backlog faster than it was written.
        let is_bulk = bytes >= self.limits.small_unit_bytes / 4;
        self.tail.grow(bytes, is_bulk, || self.memory.has_reserve());
        let sample = unit.touched.last().copied();
        self.tail.push(
            (unit.position, next),
            &block,
            sample,
            self.ends.flushed().0,
            self.ends.written().0,
        );
        self.units.push_back(unit);
    }

    fn mark(&self) -> Mark {
        Mark {
            epoch: self.epoch,
            shard: self.shard,
            flushed: self.ends.flushed().0,
            log_id: self.log_id,
            snapshot: self.snapshot,
            epoch_id: self.epoch_id,
        }
    }
}
