//! Builds the tables of a shard from the records that recovery reads.
//!
//! Invariant (promise: fifo): after corruption, offsets may skip numbers but never go back, so the
//! offset of a lost message is never given to another one.

use crate::config::ShardConfig;
use crate::discard::DiscardPermit;
use crate::format::WRITTEN_BY_NEWER_VERSION;
use crate::hash_map::IntMap;
use crate::hole::PunchedSegmentHoles;
use crate::id_base;
use crate::index::{
    IndexCoverage, IndexDirectoryReader, IndexEntry, IndexError, IndexHeader, IndexLayout,
    IndexSection, PAGE_BYTES, QueueIndexRows, SegmentIndexRows, TimerRow,
};
use crate::interface::{CorruptRange, LogFiles, Now};
use crate::log::error::OpenError;
use crate::log::recovery::ReplayVisitor;
use crate::log::{RecordPlacement, Segment, index_record};
use crate::peer::QueueId;
use crate::position::QueueOffset;
use crate::queue::IndexedOffsetRange;
use crate::state::registry::MetadataRegistry;
use crate::state::sealing::SegmentSealer;
use crate::state::segment_topics::StoreTimeBounds;
use crate::state::snapshot::{self, SnapshotItem};
use crate::state::timer_key::TimerKey;
use crate::state::{RecordReplayContext, ShardState};
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::record::{
    FLAG_DELAYED, FLAG_MOVED, FLAG_TRANSACTION, HEADER_BYTES, RecordKind, RecordRef,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A message stored more than this many ms after the previous record may stem from a clock jump.
const CLOCK_JUMP_THRESHOLD_MS: i64 = 3_600_000;

/// Rebuilds a shard's state from its log and index files during recovery.
pub(crate) struct LogReplayer {
    shard: u16,
    shards: u16,
    log_id: u64,
    pub(crate) state: ShardState,
    /// Rows of the segment that is being read.
    pub(crate) rows: SegmentIndexRows,
    pub(crate) sealing: SegmentSealer,
    /// Number of each segment that has an index, and where its rows lie.
    pub(crate) indexes: Vec<(u32, IndexLayout)>,
    /// The messages of the current segment are known up to this position, from its index.
    indexed_until: u64,
    /// State records are applied: a snapshot has begun, or the log is read from position 0.
    applies_state_records: bool,
    /// The log still starts at position 0.
    starts_at_zero: bool,
    is_corrupt: bool,
    /// By slot: first offset that the queue had when the snapshot was taken.
    snapshot_min_offsets: BTreeMap<u32, u64>,
    /// Some segments were loaded from their indexes, which have no rows of deleted topics.
    has_index: bool,
    /// Bases of the segments whose index does not say whether it has all records.
    pub(super) unverified_indexes: BTreeSet<u64>,
    /// The files were synced.
    is_synced: bool,
    /// Bases of segments whose hole was recorded after the snapshot: it may not have been punched
    /// before the crash.
    pub(crate) unconfirmed_holes: BTreeSet<u64>,
    /// Delayed messages in segments without an index, by base.
    pub(crate) timer_rows: Vec<(u64, Vec<TimerRow>)>,
    /// Bounds of the segments that were read: base and end.
    pub(super) segment_bounds: BTreeMap<u64, u64>,
    /// Queue slots with a record after the last corrupt range, and the epoch of their last record.
    last_epochs: BTreeMap<u32, u32>,
    /// Bytes of the slices of the last snapshot.
    pub(crate) snapshot_bytes: u64,
    /// Start of the last snapshot that was read to its end.
    pub(crate) complete_snapshot: Option<u64>,
    /// The last plausible wall-clock time of a record, ms since epoch.
    pub(crate) last_ms: Option<i64>,
}

impl LogReplayer {
    pub(crate) fn new(config: &ShardConfig, is_home: bool, now: Now) -> LogReplayer {
        LogReplayer {
            shard: config.shard,
            shards: config.shards,
            log_id: config.log_id,
            state: ShardState::new(MetadataRegistry::new(is_home, id_base::registry_id_base(now))),
            rows: SegmentIndexRows::default(),
            sealing: SegmentSealer::default(),
            indexes: Vec::new(),
            indexed_until: 0,
            applies_state_records: false,
            starts_at_zero: false,
            is_corrupt: false,
            snapshot_min_offsets: BTreeMap::new(),
            has_index: false,
            unverified_indexes: BTreeSet::new(),
            is_synced: false,
            unconfirmed_holes: BTreeSet::new(),
            timer_rows: Vec::new(),
            segment_bounds: BTreeMap::new(),
            last_epochs: BTreeMap::new(),
            snapshot_bytes: 0,
            complete_snapshot: None,
            last_ms: None,
        }
    }

    /// Tracks the time of a record. Messages carry the raw wall clock, which may have been days
    /// ahead; other records carry the time that the shard trusted. So a message that is much later
    /// than the previous record is ignored.
    fn track_plausible_time(&mut self, kind: RecordKind, at_ms: i64) {
        let shows_wall_clock = matches!(kind, RecordKind::Message | RecordKind::Timer);
        let is_jump = self
            .last_ms
            .is_some_and(|last_ms| at_ms > last_ms.saturating_add(CLOCK_JUMP_THRESHOLD_MS));
        if !(shows_wall_clock && is_jump) {
            self.last_ms = Some(at_ms);
        }
    }

    /// Completes the tables after the whole log was read, and drops index entries of deleted
    /// topics. A queue without a record after the last corrupt range may have lost records there,
    /// so it skips as many offsets as could be lost. For corruption before `snapshot`, the snapshot
    /// has the queues' end offsets. Returns the corrupt ranges that are not holes.
    pub(crate) fn finish(
        &mut self,
        mut corrupt: Vec<CorruptRange>,
        segments: &VecDeque<Segment>,
        snapshot: u64,
    ) -> Vec<CorruptRange> {
        self.reapply_hole_expiry(segments);
        corrupt.retain(|range| !self.state.holes.covers(range.from, range.to));
        let is_deleted = |topic: &u32| self.state.registry.is_deleted(*topic);
        let topics: BTreeSet<u32> = self.state.queues.topics().filter(is_deleted).collect();
        for topic in topics {
            self.state.forget_topic(topic, &mut DiscardPermit::for_replay());
        }
        self.state.forget_all_moved_queues();
        self.state.segment_topics.forget_topics_if(|topic| self.state.registry.is_deleted(topic));
        self.state.delayed.forget_topics_if(|topic| self.state.registry.is_deleted(topic));
        self.state.compacted.forget_below(segments.front().map_or(0, |segment| segment.base));
        self.state.timer_marks.finish_replay(segments.front().map_or(0, |segment| segment.base));
        self.timer_rows.push((self.rows.base, self.rows.timers.clone()));
        // The last segment is full and has its index: no rows are kept for it.
        let end = self.rows.base + self.rows.bytes;
        if self.indexed_until >= end {
            self.timer_rows.retain(|(base, _)| *base != self.rows.base);
            self.rows = SegmentIndexRows { base: end, ..SegmentIndexRows::default() };
        }
        if corrupt.is_empty() {
            // No record is lost. Segments may have been retired since the snapshot was written:
            // their records have expired.
            if segments.front().is_some_and(|first| first.base > 0) {
                let slots = 0..self.state.queues.slot_count();
                slots.for_each(|slot| self.state.queues.at_mut(slot).advance_min_to_first_record());
            }
            return corrupt;
        }
        // Records missing at the beginning of a queue may be lost, not expired.
        for (slot, first) in &self.snapshot_min_offsets {
            let queue = self.state.queues.at_mut(*slot);
            queue.min_offset = queue.min_offset.min(queue.jumps().skip(*first));
        }
        let replayed = corrupt.iter().filter(|range| range.to > snapshot);
        let max_lost =
            replayed.map(|range| range.to - range.from).sum::<u64>() / HEADER_BYTES as u64;
        // Queues without any known record count too: all of their records may have been in a
        // corrupt range.
        for topic in self.state.registry.topics() {
            for queue in 0..topic.settings.read_queues.max(topic.settings.write_queues) {
                if shard_of_queue(topic.id, queue, self.shards) == self.shard {
                    self.state.queues.slot_or_new(QueueId { topic: topic.id, queue });
                }
            }
        }
        for slot in 0..self.state.queues.slot_count() {
            if !self.last_epochs.contains_key(&slot) {
                let queue = self.state.queues.at_mut(slot);
                queue.skip_lost_offsets_to(queue.next_offset() + max_lost);
            }
        }
        // What was purged is not lost.
        for removal in self.state.removals.iter_after(None).collect::<Vec<_>>() {
            self.state.apply_removal(removal, &mut DiscardPermit::for_replay());
        }
        corrupt
    }

    /// Expires again what had expired when a hole was made, and forgets holes of segments that no
    /// longer exist.
    fn reapply_hole_expiry(&mut self, segments: &VecDeque<Segment>) {
        let holes = std::mem::take(&mut self.state.holes);
        for hole in holes.iter() {
            let Some(segment) = segments.iter().find(|segment| segment.base == hole.base) else {
                continue;
            };
            for topic in &hole.expired_topics {
                self.state.segment_topics.expire_through(*topic, segment.number);
                for slot in self.state.queues.slots_of(*topic).to_vec() {
                    let queue = self.state.queues.at_mut(slot);
                    queue.visible_end = queue.next;
                    queue.expire_segments_before(
                        segment.number + 1,
                        &mut DiscardPermit::for_replay(),
                    );
                }
            }
            self.state.holes.insert(hole.clone());
        }
    }

    fn apply_snapshot_slice(&mut self, payload: &[u8]) -> Result<(), &'static str> {
        let LogReplayer {
            state,
            snapshot_min_offsets,
            applies_state_records: has_state,
            snapshot_bytes,
            complete_snapshot,
            ..
        } = self;
        *snapshot_bytes += payload.len() as u64;
        snapshot::read_slice(payload, |item| {
            match &item {
                SnapshotItem::Begin { .. } => (*has_state, *snapshot_bytes) = (true, 0),
                SnapshotItem::End { begin } => *complete_snapshot = Some(*begin),
                SnapshotItem::Queue(queue) if !state.is_topic_deleted(queue.id.topic) => {
                    snapshot_min_offsets
                        .insert(state.queues.slot_or_new(queue.id), queue.min_offset);
                }
                _ => {}
            }
            state.restore(item);
        })
        .ok_or(WRITTEN_BY_NEWER_VERSION)
    }

    /// Explains the gaps between the messages that are read before the snapshot. The snapshot has the
    /// jumps of the queues that are not known yet.
    fn replay_jumps_before_snapshot(&mut self, payload: &[u8]) -> Result<(), &'static str> {
        snapshot::read_slice(payload, |item| {
            if matches!(&item, SnapshotItem::Jump(id, _) if self.state.queues.get(*id).is_some()) {
                self.state.restore(item);
            }
        })
        .ok_or(WRITTEN_BY_NEWER_VERSION)
    }

    /// Applies a record to all tables, except for where a message lies.
    fn replay_state(
        &mut self,
        kind: RecordKind,
        record: &RecordRef<'_>,
        applies_state: bool,
    ) -> Result<(), &'static str> {
        let header = record.header;
        // The time and the positions in a moved message are those of another log.
        let is_own = header.flags.get() & FLAG_MOVED == 0;
        if is_own {
            self.track_plausible_time(kind, header.store_ms.get());
        }
        if applies_state {
            self.state.record_sequence(kind, header);
        }
        if kind == RecordKind::Message {
            if applies_state && is_own && header.flags.get() & FLAG_DELAYED != 0 {
                let due_ms = header.deliver_ms.get();
                let position = header.producer_id.get();
                let topic = header.topic.get();
                let queue = header.queue.get();
                self.state.fire_timer(TimerKey::new(due_ms, position), QueueId { topic, queue });
            }
            if applies_state && is_own && header.flags.get() & FLAG_TRANSACTION != 0 {
                let topic = header.topic.get();
                let queue = header.queue.get();
                let queue = QueueId { topic, queue };
                let offset = header.offset.get();
                self.state.commit_transaction(
                    header.producer_id.get(),
                    queue,
                    offset,
                    header.store_ms.get(),
                );
            }
            if applies_state {
                self.state.record_compacted_key(header.position.get(), record);
            }
            return Ok(());
        }
        match kind {
            RecordKind::Snapshot if !applies_state && snapshot::has_jumps(record.payload) => {
                self.replay_jumps_before_snapshot(record.payload)
            }
            _ if !applies_state => Ok(()),
            RecordKind::Snapshot => self.apply_snapshot_slice(record.payload),
            // A record of state that lies before the snapshot's beginning, in the same unit.
            _ if !self.applies_state_records => Ok(()),
            kind => {
                if kind == RecordKind::Hole
                    && let Some(hole) = PunchedSegmentHoles::decode(record.payload)
                {
                    self.unconfirmed_holes.insert(hole.base);
                }
                let log = RecordReplayContext {
                    segment_ends_by_base: &self.segment_bounds,
                    log_has_corruption: self.is_corrupt,
                };
                self.state.apply(kind, record, log)
            }
        }
    }

    fn replay_message(
        &mut self,
        segment: Segment,
        record: &RecordRef<'_>,
    ) -> Result<(), &'static str> {
        let header = record.header;
        let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
        if self.state.is_topic_deleted(id.topic) {
            // The message was appended after the record of the topic's deletion but before that
            // took effect: it is deleted too.
            self.add_row(crate::index::NO_QUEUE, record);
            return Ok(());
        }
        if shard_of_queue(id.topic, id.queue, self.shards) != self.shard {
            return Err("it is a message of another shard's queue");
        }
        let slot = self.state.queues.slot_or_new(id);
        let epoch = header.epoch.get();
        // A moved queue has the gaps of its source, so any offset may follow a moved message.
        let is_moved = header.flags.get() & FLAG_MOVED != 0;
        let last_epoch = self.last_epochs.insert(slot, if is_moved { 0 } else { epoch });
        let Some(put) = self.add_row(slot, record) else { return Ok(()) };
        let queue = self.state.queues.at_mut(slot);
        let offset = QueueOffset(header.offset.get());
        if queue.next == 0 && queue.memory_chunks.is_empty() && queue.indexed_ranges.is_empty() {
            // Earlier records have expired. They may be lost only if the log is corrupt and still
            // starts at position 0.
            let is_lost = self.is_corrupt && self.starts_at_zero;
            queue.begin_at(if is_lost { QueueOffset(0) } else { offset });
        }
        // promise: fifo
        match offset.0.checked_sub(queue.next) {
            None => return Err("its queue offset was given before"),
            Some(0) => {}
            Some(_) if self.is_corrupt => queue.skip_lost_offsets_to(offset),
            // An index has no rows of topics that were deleted when it was written. A rebuilt index
            // also lacks records that were lost or had expired.
            Some(_) if self.has_index => queue.skip_lost_offsets_to(offset),
            // The master that began this epoch had lost records to corruption. They are intact
            // here, because this log is a replica or was repaired.
            Some(_) if last_epoch.is_none_or(|last_epoch| last_epoch < epoch) => {
                queue.skip_lost_offsets_to(offset)
            }
            Some(_) => return Err("its queue offset does not follow the one before"),
        }
        let bytes = header.prefix.length.get();
        let tag_hash = header.tag_hash.get();
        let entry = IndexEntry {
            place_in_segment: put.place_in_segment,
            log_order_row: put.log_order_row,
            bytes,
            tag_hash,
            max_store_ms: header.store_ms.get(),
        };
        if queue.push(segment.number, entry) {
            self.sealing.note_queue_in_segment(segment.number, slot);
        }
        Ok(())
    }
}

impl ReplayVisitor for LogReplayer {
    fn begin_segment(
        &mut self,
        segment: Segment,
        files: &mut dyn LogFiles,
    ) -> Result<u64, OpenError> {
        self.rows = SegmentIndexRows {
            base: segment.base,
            bytes: segment.bytes,
            shard: self.shard,
            log_id: self.log_id,
            ..SegmentIndexRows::default()
        };
        self.segment_bounds.insert(segment.base, segment.end());
        self.starts_at_zero |= segment.base == 0;
        self.applies_state_records |= self.starts_at_zero;
        // If anything is wrong with an index, the segment itself is read instead.
        let indexed_until = self.read_index(segment, files).ok();
        self.has_index |= indexed_until.is_some();
        self.indexed_until = indexed_until.unwrap_or(segment.base);
        Ok(self.indexed_until)
    }

    fn replay_record(
        &mut self,
        segment: Segment,
        record: &RecordRef<'_>,
        applies_state: bool,
    ) -> Result<(), &'static str> {
        let Some(kind) = RecordKind::from_code(record.header.prefix.kind) else {
            return Err(WRITTEN_BY_NEWER_VERSION);
        };
        if kind == RecordKind::Message {
            self.replay_state(kind, record, applies_state)?;
            return self.replay_message(segment, record);
        }
        self.add_row(crate::index::NO_QUEUE, record);
        self.replay_state(kind, record, applies_state)
    }

    fn finish_segment(
        &mut self,
        segment: Segment,
        epoch: u32,
        files: &mut dyn LogFiles,
    ) -> Result<(), OpenError> {
        if self.indexed_until >= segment.end() {
            return Ok(());
        }
        let mut rows = std::mem::take(&mut self.rows);
        rows.end = segment.end();
        rows.epoch = epoch;
        for slot in self.sealing.take_queue_slots_of(segment.number) {
            self.state.queues.at_mut(slot).collect_index_rows(slot, segment.number, &mut rows);
        }
        // Sync the log first: an index must not outlive the records that it describes.
        if !std::mem::replace(&mut self.is_synced, true) {
            files.sync()?;
        }
        // A failure does no harm: the next start writes the index again.
        if files.write_index(segment.base, &rows.encode()).is_ok() {
            let indexed = rows.summary();
            for row in indexed.stretches.chunk_by(|a, b| a.slot == b.slot) {
                self.state.queues.switch_to_disk_index(segment.number, row);
            }
            self.state.segment_topics.insert(
                segment.number,
                StoreTimeBounds::default(),
                &indexed.topics,
                |_| false,
            );
            self.indexes.push((segment.number, indexed.layout));
        } else {
            let topics = rows.summary().topics;
            self.state.segment_topics.insert(
                segment.number,
                StoreTimeBounds::default(),
                &topics,
                |_| false,
            );
            self.timer_rows.push((segment.base, rows.timers));
        }
        Ok(())
    }

    fn corrupt_range(&mut self, corrupt: &CorruptRange) {
        if corrupt.to > self.indexed_until {
            self.rows.coverage = IndexCoverage::Partial;
        }
        self.is_corrupt = true;
        self.last_epochs.clear();
    }
}

impl LogReplayer {
    /// Adds a record to the rows of its segment, unless the index has it.
    fn add_row(&mut self, slot: u32, record: &RecordRef<'_>) -> Option<RecordPlacement> {
        let RecordRef { header, bytes, .. } = *record;
        (header.position.get() >= self.indexed_until)
            .then(|| index_record(&mut self.rows, slot, header, bytes))
    }

    /// Loads the index of a segment; returns the position up to which it covers the segment.
    fn read_index(
        &mut self,
        segment: Segment,
        files: &mut dyn LogFiles,
    ) -> Result<u64, IndexError> {
        let missing = IndexError::Truncated { bytes: 0, expected: 4096 };
        let Ok(Some(bytes)) = files.index_bytes(segment.base) else { return Err(missing) };
        let mut read = |at: u64, out: &mut [u8]| {
            files.read_index(segment.base, at, out).map_err(|_| missing.clone())
        };
        let mut page = [0; PAGE_BYTES];
        if bytes < page.len() as u64 {
            return Err(missing);
        }
        read(0, &mut page)?;
        let header = IndexHeader::read(&page, segment.base)?;
        header.check_log_and_shard(self.log_id, self.shard)?;
        header.check_length(bytes)?;
        if header.bytes != segment.bytes || header.end > segment.end() {
            return Err(missing);
        }
        match header.coverage {
            IndexCoverage::Partial => return Err(missing),
            IndexCoverage::Unknown => _ = self.unverified_indexes.insert(segment.base),
            IndexCoverage::Complete => {}
        }
        if header.end < segment.end() {
            let mut file = vec![0; bytes as usize];
            read(0, &mut file)?;
            self.restore_rows(segment, crate::index::read_rows(&file)?);
            return Ok(header.end);
        }
        // The two sections adjoin each other: one read gets both.
        let pages = header.pages_of(IndexSection::Directory);
        let topics = header.pages_of(IndexSection::Topics);
        let mut file = vec![0; (pages.len() + topics.len()) * PAGE_BYTES];
        read(u64::from(pages.start) * PAGE_BYTES as u64, &mut file)?;
        let (directory, topics) = file.split_at(pages.len() * PAGE_BYTES);
        let topics = crate::index::read_topics(&header, topics)?;
        let mut found = Vec::new();
        let mut reader = IndexDirectoryReader::new(&header);
        reader.read_pages(directory, |number, stretch| found.push((number, stretch)))?;
        reader.finish()?;
        for (number, stretch) in found {
            let slot = self.state.queues.slot_or_new(stretch.id);
            let queue = self.state.queues.at_mut(slot);
            queue.add_indexed_range(IndexedOffsetRange {
                bytes: u32::try_from(stretch.bytes).unwrap_or(u32::MAX),
                first_offset: stretch.first_offset,
                count: stretch.count,
                segment: segment.number,
                directory_row: number,
                first_entry: stretch.first_entry,
                first_log_order_row: stretch.first_row,
            });
            queue.bytes += stretch.bytes;
            queue.last_store_ms = queue.last_store_ms.max(stretch.last_ms);
            self.last_epochs.insert(slot, 0);
        }
        self.state.segment_topics.insert(
            segment.number,
            StoreTimeBounds::default(),
            &topics,
            |_| false,
        );
        self.indexes.push((segment.number, header.layout()));
        Ok(header.end)
    }

    /// Restores the rows of the active segment from the index written at shutdown.
    fn restore_rows(&mut self, segment: Segment, rows: SegmentIndexRows) {
        let mut slots = Vec::with_capacity(rows.queues.len());
        for QueueIndexRows { id, first_offset, entries, .. } in &rows.queues {
            let slot = self.state.queues.slot_or_new(*id);
            if slots.last() != Some(&slot) {
                self.sealing.note_queue_in_segment(segment.number, slot);
            }
            slots.push(slot);
            let queue = self.state.queues.at_mut(slot);
            // A queue appears again after each gap in its offsets.
            let mut first = *first_offset;
            for chunk in entries {
                queue.add_chunk(segment.number, first, chunk);
                first += chunk.len() as u64;
            }
            self.last_epochs.insert(slot, 0);
        }
        self.rows = rows;
        for row in self.rows.log_order.iter_mut() {
            row.queue = slots.get(row.queue as usize).copied().unwrap_or(crate::index::NO_QUEUE);
        }
        self.rows.queues.clear();
    }
}

/// The two halves of a replay that is split: see [`crate::state::standby`].
impl LogReplayer {
    /// Applies a record as replay does. Of a message's place, only the end of its queue is kept.
    pub(super) fn replay_without_location(
        &mut self,
        kind: RecordKind,
        record: &RecordRef<'_>,
    ) -> Result<(), &'static str> {
        if kind == RecordKind::Message {
            // A queue that moves away is purged up to its end, without a record that names it.
            let header = record.header;
            let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
            let slot = self.state.queues.slot_or_new(id);
            let queue = self.state.queues.at_mut(slot);
            queue.next = queue.next.max(header.offset.get().saturating_add(1));
        }
        self.replay_state(kind, record, true)
    }

    /// The next record is the first of the log, so no snapshot is needed.
    pub(super) fn begin_at_start_of_log(&mut self) {
        self.applies_state_records = true;
    }

    /// Takes the rows that a slave has built of the segment which was begun last.
    pub(super) fn adopt_rows(&mut self, segment: Segment, mut rows: SegmentIndexRows) {
        // They name the slave's slots, where an index file names its directory rows.
        let numbers: IntMap<u32, u32> = rows.queues.iter().map(|it| it.slot).zip(0..).collect();
        for row in rows.log_order.iter_mut() {
            row.queue = numbers.get(&row.queue).copied().unwrap_or(crate::index::NO_QUEUE);
        }
        self.restore_rows(segment, rows);
        self.has_index = true;
    }

    /// Takes all that `standby` has replayed. The queues here have their messages already, and get
    /// the rest in the order in which a snapshot has it.
    pub(super) fn adopt_tables(&mut self, standby: LogReplayer, now: Now) {
        let indexed = std::mem::replace(&mut self.state, standby.state);
        let replayed = std::mem::replace(&mut self.state.queues, indexed.queues);
        self.state.segment_topics = indexed.segment_topics;
        self.state.registry.set_id_base(id_base::registry_id_base(now));
        for slot in (0..replayed.slot_count()).filter(|slot| replayed.is_live(*slot)) {
            let queue = replayed.at(slot);
            for jump in queue.jumps().iter() {
                self.state.restore(SnapshotItem::Jump(queue.id, jump));
            }
            self.state.restore(SnapshotItem::Queue(queue.state()));
        }
        for removal in self.state.removals.iter_after(None).collect::<Vec<_>>() {
            self.state.restore(SnapshotItem::Removal(removal));
        }
        self.applies_state_records = true;
        self.unconfirmed_holes = standby.unconfirmed_holes;
        self.snapshot_bytes = standby.snapshot_bytes;
        self.complete_snapshot = standby.complete_snapshot;
        self.last_ms = standby.last_ms;
    }
}
