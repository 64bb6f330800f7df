//! The log of one shard: write units, group commit, and how far the log is durable.
//!
//! Invariants:
//! - `flushed <= written <= staged <= appended`, and each only rises;
//! - up to `written`, the device has completed every write. Up to `flushed`, every write was
//!   durable by itself or is covered by a sync that began after it ended: on disks with FUA, a
//!   durable write does not flush the plain writes before it;
//! - a unit is not changed after it was submitted to the device, and no position is written twice
//!   in an epoch;
//! - units are submitted to the device in the order of their positions;
//! - after a failed write or sync nothing more is written ("Can Applications Recover from fsync
//!   Failures?", Rebello et al., ATC 2020: a retry reports success for lost data).

pub mod epochs;
pub(crate) mod error;
mod flush;
pub(crate) mod preallocate;
pub(crate) mod progress;
pub(crate) mod recovery;
pub mod replica_page;
mod replicated;
pub(crate) mod ring_file;
pub(crate) mod rows_builder;
pub(crate) mod salvage;
mod segments;
mod staging;
mod submit;
pub(crate) mod tail_cache;
mod unit;

pub(crate) use unit::{check_unit, header_matches};

use crate::clock::JumpGuardedWallClock;
use crate::config::ShardConfig;
use crate::index::{IndexLayout, LogOrderRow, NO_QUEUE, PLACE_BYTES, SegmentIndexRows, TimerRow};
use crate::interface::{
    AppendStamp, BLOCK_BYTES, Block, LogBlock, Memory, Now, Outbox, TailCacheAllowance,
};
use crate::log::progress::LogProgress;
use crate::log::staging::StagingTracker;
use crate::log::tail_cache::TailCache;
use crate::log::unit::{ClosedUnit, OpenUnit, UnitHeaderFields, UnitWriteState};
use crate::position::LogPosition;
use ringmq_schema::checksum::crc32;
use ringmq_schema::limits::LENIENT_COUNT_MAX;
use ringmq_schema::record::{
    self, HEADER_BYTES, RecordHeader, RecordKind, UNIT_HEADER_BYTES, key_hash, read_at,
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
    pub(crate) is_created: bool,
    /// Whether the runtime was asked to create it. Segments are created one at a time: with two in
    /// flight, a crash could leave only the later one.
    pub(crate) is_creation_requested: bool,
    /// Where the sections of its index are, once it is written.
    pub(crate) index: Option<IndexLayout>,
}

impl Segment {
    pub(crate) fn end(&self) -> u64 {
        self.base + self.bytes
    }

    /// The log positions that the segment covers.
    pub(crate) fn range(&self) -> Range<LogPosition> {
        LogPosition(self.base)..LogPosition(self.end())
    }
}

/// The settings for write units, segments and flushing.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogLimits {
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

impl LogLimits {
    /// The length at which a large unit is submitted, given the number of writes in flight.
    fn submit_threshold_bytes(&self, writes_in_flight: usize) -> usize {
        self.unit_bytes * writes_in_flight / self.units_in_flight
    }
}

/// Upper bound of a unit's length: the broker's `unit_bytes` is at most 16 MiB, and a batch is far
/// shorter.
pub(crate) const UNIT_BYTES_MAX: u64 = 64 << 20;
/// Backoff after a segment could not be created.
const SEGMENT_RETRY_US: u64 = 1_000_000;

/// Location of a record in its segment and in the segment's index rows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecordPlacement {
    /// See [`crate::index::IndexEntry`].
    pub(crate) place_in_segment: u32,
    pub(crate) log_order_row: u32,
}

/// The index rows of a sealed segment.
#[derive(Debug)]
pub(crate) struct SealedSegmentIndexRows {
    pub(crate) segment: Segment,
    pub(crate) rows: SegmentIndexRows,
}

/// Counters of the log.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogStats {
    pub(crate) units: u64,
    pub(crate) unit_bytes: u64,
    pub(crate) padding_bytes: u64,
    pub(crate) syncs: u64,
    pub(crate) staged_bytes: u64,
}

/// Where a record goes in its segment. The position in its header must be set.
fn placement_of(rows: &SegmentIndexRows, header: &RecordHeader) -> RecordPlacement {
    let place = ((header.position.get() - rows.base) / PLACE_BYTES) as u32;
    RecordPlacement { place_in_segment: place, log_order_row: rows.log_order.len() as u32 }
}

/// Adds a record to the index rows of its segment. The position in its header must be set.
#[inline(always)] // Each record passes here, and the call costs as much as the work.
pub(crate) fn index_record(
    rows: &mut SegmentIndexRows,
    slot: u32,
    header: &RecordHeader,
    record: &[u8],
) -> RecordPlacement {
    let placement = placement_of(rows, header);
    let place = placement.place_in_segment;
    let bytes = header.prefix.length.get();
    rows.log_order.push(LogOrderRow { place_in_segment: place, bytes, queue: slot });
    if header.prefix.kind == RecordKind::Message as u8 {
        rows.id_hashes.push((crc32(&header.message_id), place));
        match header.key_hashes.get(..usize::from(header.prefix.key_count)) {
            Some(hashes) => {
                hashes.iter().for_each(|hash| rows.key_hashes.push((hash.get(), place)))
            }
            None => index_many_keys(rows, place, header, record),
        }
    } else if header.prefix.kind == RecordKind::Timer as u8 {
        let first = header.first_timer_position();
        rows.timers.push(TimerRow {
            due_ms: header.deliver_ms.get(),
            copy_of: if first == header.position.get() { TimerRow::NO_COPY } else { first },
            place_in_segment: place,
            bytes,
        });
        rows.newest_timer_store_ms = rows.newest_timer_store_ms.max(header.store_ms.get());
    }
    placement
}

/// Indexes the keys of a message that has more than its header holds.
#[cold]
fn index_many_keys(rows: &mut SegmentIndexRows, place: u32, header: &RecordHeader, record: &[u8]) {
    header.key_hashes.iter().for_each(|hash| rows.key_hashes.push((hash.get(), place)));
    let Ok((_, Some(found))) = read_at(record, 0) else { return };
    let keys = found.message().ok().and_then(|message| message.keys());
    // Keys can share their bytes in a table, and the index must not outgrow the log.
    let max_keys = LENIENT_COUNT_MAX.min(record.len() / 8);
    for key in keys.into_iter().flatten().take(max_keys).skip(header.key_hashes.len()) {
        rows.key_hashes.push((key_hash(key), place));
    }
}

/// A queue slot, and the offset after its last record in a unit.
pub(crate) type QueueSlotAndEndOffset = (u32, u64);

/// Where a log continues after recovery.
#[derive(Debug, Default)]
pub(crate) struct ResumePoint {
    pub(crate) segments: VecDeque<Segment>,
    pub(crate) end: u64,
    /// Index rows of the segment that holds the last record.
    pub(crate) rows: SegmentIndexRows,
    pub(crate) snapshot: u64,
    /// The newest snapshot that a unit header references.
    pub(crate) referenced_snapshot: u64,
}

#[derive(Debug)]
pub(crate) struct Log {
    memory: Box<dyn Memory>,
    shard: u16,
    log_id: u64,
    epoch: u32,
    epoch_id: u64,
    limits: LogLimits,
    segments: VecDeque<Segment>,
    /// When a segment that could not be created is tried again, in `Now::mono_us`.
    segment_retry_us: Option<u64>,
    /// Why segment creation last failed. Cleared when a full-size segment is created.
    segment_failure: Option<String>,
    progress: LogProgress,
    staging: StagingTracker,
    open: Option<OpenUnit>,
    /// Units that are closed but not flushed, by position. Their ids have no gaps.
    units: VecDeque<ClosedUnit>,
    /// How many of `units`, from the front, were submitted to the device.
    submitted: usize,
    /// How many of `units`, from the front, the device has written.
    completed: usize,
    next_unit: u64,
    in_flight: usize,
    small_in_flight: usize,
    /// Id of the sync in flight.
    sync: Option<u64>,
    next_sync: u64,
    /// Somebody waits until the log is durable up to this position.
    sync_target: u64,
    /// Number of units that are written but not durable.
    unsynced: usize,
    unsynced_bytes: usize,
    durable_units: usize,
    /// Highest `flushed` in the header of any closed unit.
    marked_flushed: u64,
    /// End of the last unit that holds records.
    content_end: u64,
    last_unit_us: u64,
    backlog_bytes: usize,
    /// Bytes of closed units that are not submitted to the device yet, staged or not.
    unsubmitted_bytes: usize,
    unit_hint_bytes: usize,
    spare_touched: Vec<Vec<QueueSlotAndEndOffset>>,
    /// Units that are durable here but not on all replicas: each unit's end, and its queues.
    unreplicated: VecDeque<(u64, Vec<QueueSlotAndEndOffset>)>,
    /// Index rows of the active segment, without those of the queues.
    rows: SegmentIndexRows,
    active: u32,
    /// Index rows of sealed segments, in order. Those of segments below `flushed` never change.
    sealed: VecDeque<SealedSegmentIndexRows>,
    /// Start of the newest complete and durable snapshot; 0: there is none.
    snapshot: u64,
    /// The first units to reference a new snapshot, until they are flushed: each unit's end, and
    /// the snapshot.
    pending_references: VecDeque<(u64, u64)>,
    /// The newest snapshot that a durable unit references, and the one before it.
    referenced_snapshot: u64,
    previous_referenced: u64,
    /// A short segment has at least this many bytes, so that records that free space fit.
    reserve_bytes: u64,
    failed: Option<String>,
    /// Timestamps the records of the shard's own state. The next start relies on it.
    clock: JumpGuardedWallClock,
    pub(crate) tail: TailCache,
    pub(crate) stats: LogStats,
}

impl Log {
    /// Continues a log at `end`, in a new epoch.
    pub(crate) fn new(
        config: &ShardConfig,
        memory: Box<dyn Memory>,
        epoch: u32,
        ResumePoint { segments, end, rows, snapshot, referenced_snapshot }: ResumePoint,
        now: Now,
    ) -> Log {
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
            pending_references: VecDeque::new(),
            referenced_snapshot,
            previous_referenced: 0,
            memory,
            shard: config.shard,
            log_id: config.log_id,
            epoch,
            epoch_id: config.replication.epoch_id,
            limits: LogLimits {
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
            progress: LogProgress::new(LogPosition(end)),
            staging: StagingTracker::new(config),
            open: None,
            units: VecDeque::new(),
            submitted: 0,
            completed: 0,
            next_unit: 0,
            in_flight: 0,
            small_in_flight: 0,
            sync: None,
            next_sync: 0,
            sync_target: 0,
            unsynced: 0,
            unsynced_bytes: 0,
            durable_units: 0,
            marked_flushed: 0,
            content_end: 0,
            last_unit_us: now.mono_us,
            backlog_bytes: 0,
            unsubmitted_bytes: 0,
            unit_hint_bytes: BLOCK_BYTES,
            spare_touched: Vec::new(),
            unreplicated: VecDeque::new(),
            reserve_bytes: 0,
            failed: None,
            clock: JumpGuardedWallClock::new(now, 0),
            tail: TailCache::new(config.tail_cache_bytes),
            stats: LogStats::default(),
        }
    }

    /// Sets the clock that guards timestamps against clock jumps.
    pub(crate) fn set_clock(&mut self, clock: JumpGuardedWallClock) {
        self.clock = clock;
    }

    /// The wall-clock time for records of the shard's own state, ms since epoch.
    pub(crate) fn clock_ms(&mut self, now: Now) -> i64 {
        self.clock.trusted_wall_ms(now)
    }

    pub(crate) fn epoch(&self) -> u32 {
        self.epoch
    }

    /// The positions up to which the log is staged, written, flushed and readable.
    pub(crate) fn progress(&self) -> &LogProgress {
        &self.progress
    }

    pub(crate) fn staged(&self) -> u64 {
        self.progress.staged().0
    }

    pub(crate) fn written(&self) -> u64 {
        self.progress.written().0
    }

    pub(crate) fn flushed(&self) -> u64 {
        self.progress.flushed().0
    }

    /// Position of the first unit that is not written yet. After a sealed segment, that is in the
    /// next segment.
    pub(crate) fn first_unwritten_position(&self) -> LogPosition {
        self.units
            .get(self.completed)
            .map_or(self.progress.next(), |unit| LogPosition(unit.position))
    }

    /// Position of the first unit that would not survive `kill -9`. What precedes it may be
    /// acknowledged.
    pub(crate) fn first_unstaged_position(&self) -> LogPosition {
        let index = self.units.partition_point(|unit| unit.position < self.staged());
        self.units.get(index).map_or(self.progress.next(), |unit| LogPosition(unit.position))
    }

    /// End of what is acknowledged and may be read.
    pub(crate) fn watermark(&self) -> u64 {
        self.progress.watermark().0
    }

    pub(crate) fn appended(&self) -> u64 {
        self.open.as_ref().map_or(self.progress.next().0, |open| open.position + open.used as u64)
    }

    /// Where the open unit begins, or the next one if none is open.
    pub(crate) fn open_unit_position(&self) -> u64 {
        self.open.as_ref().map_or(self.progress.next().0, |open| open.position)
    }

    /// Whether the open unit needs a durable write.
    pub(crate) fn open_unit_needs_sync(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.needs_durable_write)
    }

    pub(crate) fn failure(&self) -> Option<&str> {
        self.failed.as_deref()
    }

    /// Bytes that neither the device nor the staging ring has got yet.
    pub(crate) fn backlog_bytes(&self) -> usize {
        self.backlog_bytes + self.open.as_ref().map_or(0, |open| open.used)
    }

    /// Whether everything appended is durable.
    pub(crate) fn is_fully_flushed(&self) -> bool {
        self.open.is_none() && self.units.is_empty() && self.sync.is_none()
    }

    /// Length of the largest batch of records that fits into a segment.
    pub(crate) fn batch_bytes_max(&self) -> usize {
        (self.limits.segment_bytes as usize) - UNIT_HEADER_BYTES
    }

    /// Copies a batch of records into the open unit, once. Each header first gets position and
    /// epoch. Then `patch`, which also gets the segment's number, fills in the rest, and the record
    /// is indexed and sealed. Returns the position of the first record and the end of the last.
    pub(crate) fn append(
        &mut self,
        records: &[u8],
        durable: bool,
        touched: Option<QueueSlotAndEndOffset>,
        now: Now,
        out: &mut Outbox,
        patch: impl FnMut(&mut RecordHeader, u32, RecordPlacement),
    ) -> (u64, u64) {
        let copy_record = |block: &mut dyn Block, at, header: &mut RecordHeader, record: &[u8]| {
            header.update_checksum();
            block.put(at, header.as_bytes());
            block.put(at + HEADER_BYTES, &record[HEADER_BYTES..]);
            true
        };
        let appended = self.append_with(records, durable, touched, now, out, patch, copy_record);
        appended.expect("an unverified payload is never reported as corrupt")
    }

    /// As [`Log::append`], but for records that came from outside: their payloads are verified
    /// while they are copied. One corrupt record rejects the whole batch, and its index is the
    /// error. `patch` may only change the fields of an [`AppendStamp`].
    pub(crate) fn append_verifying_payloads(
        &mut self,
        records: &[u8],
        durable: bool,
        touched: Option<QueueSlotAndEndOffset>,
        now: Now,
        out: &mut Outbox,
        patch: impl FnMut(&mut RecordHeader, u32, RecordPlacement),
    ) -> Result<(u64, u64), u32> {
        let copy_verified =
            |block: &mut dyn Block, at, header: &mut RecordHeader, record: &[u8]| {
                block.put_record(at, record, &AppendStamp::from_header(header))
                    == header.payload_checksum.get()
            };
        self.append_with(records, durable, touched, now, out, patch, copy_verified)
    }

    /// `copy` writes a record with the given header into the block, and returns whether its payload
    /// is intact.
    #[allow(clippy::too_many_arguments)]
    #[inline]
    fn append_with(
        &mut self,
        records: &[u8],
        durable: bool,
        touched: Option<QueueSlotAndEndOffset>,
        now: Now,
        out: &mut Outbox,
        mut patch: impl FnMut(&mut RecordHeader, u32, RecordPlacement),
        copy: impl Fn(&mut dyn Block, usize, &mut RecordHeader, &[u8]) -> bool,
    ) -> Result<(u64, u64), u32> {
        debug_assert!(records.len().is_multiple_of(record::ALIGNMENT) && !records.is_empty());
        self.ensure_unit_space(records.len(), now, out);
        self.activate_open_segment();
        let epoch = self.epoch;
        let slot = touched.map_or(NO_QUEUE, |(slot, _)| slot);
        let open = self.open.as_mut().expect("make_room opened a unit");
        let start = open.used;
        let end = start + records.len();
        let first = open.position + start as u64;
        let before = self.rows.savepoint();
        let block = &mut *open.block;
        let mut at = 0;
        let mut index = 0;
        while at < records.len() {
            let (mut header, _) = RecordHeader::read_from_prefix(&records[at..])
                .expect("runs are walked before they are appended");
            let next = at + header.prefix.length.get() as usize;
            header.position = (first + at as u64).into();
            header.epoch = epoch.into();
            let place = placement_of(&self.rows, &header);
            patch(&mut header, self.active, place);
            index_record(&mut self.rows, slot, &header, &records[at..next]);
            if !copy(block, start + at, &mut header, &records[at..next]) {
                // The bytes that were copied lie after the used part, and are overwritten.
                self.rows.roll_back(before);
                return Err(index);
            }
            (at, index) = (next, index + 1);
        }
        assert_eq!(at, records.len(), "runs are walked before they are appended");
        open.used = end;
        open.needs_durable_write |= durable;
        if let Some((slot, offset)) = touched {
            match open.touched_queues.last_mut() {
                Some(last) if last.0 == slot => last.1 = offset,
                _ => open.touched_queues.push((slot, offset)),
            }
        }
        Ok((first, first + records.len() as u64))
    }

    /// Appends one record of the shard's own state.
    pub(crate) fn append_state(
        &mut self,
        kind: RecordKind,
        payload: &[u8],
        durable: bool,
        now: Now,
        out: &mut Outbox,
    ) -> u64 {
        let mut header = RecordHeader::new(kind, payload.len());
        header.payload_checksum = crc32(payload).into();
        let mut bytes = Vec::with_capacity(record::record_bytes(payload.len()));
        bytes.extend_from_slice(header.as_bytes());
        bytes.extend_from_slice(payload);
        bytes.resize(record::record_bytes(payload.len()), 0);
        let store_ms = self.clock.trusted_wall_ms(now);
        self.append(&bytes, durable, None, now, out, |h, _, _| h.store_ms = store_ms.into()).1
    }

    /// Pauses the growth of the tail cache during an import. New memory for old messages would only
    /// stall other writes.
    pub(crate) fn pause_cache_growth(&mut self, now: Now) {
        self.tail.pause_growth(now.mono_us);
    }

    /// Adapts the tail cache to the memory that the host can spare.
    pub(crate) fn resize_tail_cache(&mut self, spare: TailCacheAllowance, now: Now) {
        self.tail.resize(spare, now.mono_us, self.progress.flushed().0, self.progress.written().0);
    }

    /// Copies bytes into a new block, for a response.
    pub(crate) fn copy_to_block(&mut self, bytes: &[u8]) -> Rc<LogBlock> {
        let mut block = self.memory.allocate(bytes.len().next_multiple_of(BLOCK_BYTES));
        block.put(0, bytes);
        Rc::new(block)
    }

    /// Opens a unit in which this many bytes fit: the next appends become durable together.
    pub(crate) fn ensure_unit_space(&mut self, bytes: usize, now: Now, out: &mut Outbox) {
        if let Some(open) = &mut self.open {
            let used = open.used + bytes;
            let capacity = open.block.byte_count();
            if used <= capacity {
                return;
            }
            // A large unit that has reached its threshold is submitted instead of copied into a
            // larger block.
            let is_small = open.used < self.limits.small_unit_bytes;
            let threshold = self.limits.submit_threshold_bytes(self.in_flight);
            if used <= open.limit && (is_small || open.used < threshold) {
                // While the unit is small, its block grows fourfold, so that little is copied
                // again.
                let new_capacity = if is_small { 4 * capacity } else { threshold + bytes };
                open.grow(new_capacity.max(used), &mut *self.memory);
                return;
            }
            self.close_unit(now);
            self.submit(now, out);
        }
        let need = (UNIT_HEADER_BYTES + bytes).next_multiple_of(BLOCK_BYTES);
        let mut remaining = self.ensure_segment_space(need, now, out);
        // The first unit of a segment is never hole-punched, so it is kept to one block.
        let is_first = self
            .segment_of(self.progress.next().0)
            .is_some_and(|segment| segment.base == self.progress.next().0);
        if is_first && remaining >= need + BLOCK_BYTES {
            self.write_flush_mark(now, out);
            remaining = self.ensure_segment_space(need, now, out);
        }
        let limit = self.limits.unit_bytes.max(need).min(remaining);
        // If no second batch of this size would fit, the block gets the size of the batch. A
        // truncated block cannot be reused at full size.
        let capacity = match need > limit / 2 {
            true => need,
            false => self.expected_unit_bytes(need).next_power_of_two().min(limit),
        };
        let touched = self.spare_touched.pop().unwrap_or_default();
        let block = self.memory.allocate(capacity);
        self.open = Some(OpenUnit::new(self.progress.next().0, block, limit, touched));
    }

    /// Expected length of the next unit when it is submitted. A unit much longer or shorter than
    /// its block is copied.
    fn expected_unit_bytes(&self, need: usize) -> usize {
        let last = self.unit_hint_bytes;
        match last < self.limits.small_unit_bytes {
            true => last.max(need),
            false => (self.limits.submit_threshold_bytes(self.in_flight) + need)
                .max(last.min(self.limits.unit_bytes / 2)),
        }
    }

    fn close_unit(&mut self, now: Now) {
        let Some(mut open) = self.open.take() else { return };
        let has_records = open.used > UNIT_HEADER_BYTES;
        let is_seal = open.is_last_in_segment;
        self.unit_hint_bytes = open.used.next_multiple_of(BLOCK_BYTES);
        let padding = open.finish(&self.header_fields(), &mut *self.memory);
        let bytes = open.block.bytes().len();
        self.marked_flushed = self.marked_flushed.max(self.progress.flushed().0);
        let block = Rc::new(open.block);
        let unit = ClosedUnit {
            id: self.next_unit,
            position: open.position,
            bytes,
            used: open.used,
            closed_us: now.mono_us,
            is_staged: false,
            block: Some(Rc::clone(&block)),
            needs_durable_write: open.needs_durable_write,
            small: false,
            state: UnitWriteState::Closed,
            synced: false,
            sync_id: None,
            touched_queues: open.touched_queues,
        };
        self.next_unit += 1;
        self.progress.advance_next(LogPosition(unit.end()));
        if self.snapshot
            > self
                .pending_references
                .back()
                .map_or(self.referenced_snapshot, |(_, snapshot)| *snapshot)
        {
            self.pending_references.push_back((unit.end(), self.snapshot));
        }
        if has_records {
            self.content_end = unit.end();
            if unit.needs_durable_write {
                self.staging.await_durable(unit.end(), now);
            }
        }
        self.last_unit_us = now.mono_us;
        self.backlog_bytes += bytes;
        self.unsubmitted_bytes += bytes;
        self.durable_units += usize::from(unit.needs_durable_write);
        self.stats.units += 1;
        self.stats.unit_bytes += bytes as u64;
        self.stats.padding_bytes += padding as u64;
        let segment = if is_seal { self.segment_of(unit.position) } else { None };
        let next = segment.map_or(unit.end(), |segment| segment.end());
        // Short units mean a slow writer: the disk serves its backlog faster than it was written.
        let is_bulk = bytes >= self.limits.small_unit_bytes / 4;
        self.tail.grow(bytes, is_bulk, || self.memory.has_preallocated_blocks());
        let sample = unit.touched_queues.last().copied();
        self.tail.push(
            unit.position..next,
            &block,
            sample,
            self.progress.flushed().0,
            self.progress.written().0,
        );
        self.units.push_back(unit);
    }

    fn header_fields(&self) -> UnitHeaderFields {
        UnitHeaderFields {
            epoch: self.epoch,
            shard: self.shard,
            flushed: self.progress.flushed().0,
            log_id: self.log_id,
            snapshot: self.snapshot,
            epoch_id: self.epoch_id,
        }
    }
}
