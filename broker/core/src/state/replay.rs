//! Builds the tables of a shard from the records that recovery reads.
//!
//! Invariant (promise: fifo): after damage, offsets may skip numbers but never go back, so the
//! offset of a lost message is never given to another one.

use crate::config::ShardConfig;
use crate::discard::Permit;
use crate::format::NEWER;
use crate::hole::Hole;
use crate::index::{
    Coverage, DirectoryReader, Entry, Header, IndexError, PAGE_BYTES, Pages, QueueRows, Section,
    SegmentRows, TimerRow,
};
use crate::log::error::OpenError;
use crate::log::recovery::Replay;
use crate::log::{Put, Segment, note};
use crate::peer::QueueId;
use crate::position::QueueOffset;
use crate::queue::Stretch;
use crate::run;
use crate::seam::{DamagedRange, LogFiles, Now};
use crate::state::contents::Span;
use crate::state::registry::Registry;
use crate::state::sealing::Sealing;
use crate::state::snapshot::{self, Item};
use crate::state::timer_key::Key;
use crate::state::{State, Surroundings};
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::record::{
    FLAG_DELAYED, FLAG_MOVED, FLAG_TRANSACTION, HEADER_BYTES, Kind, RecordRef,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A message whose time is more than this after the record before it, ms, may come from a clock
/// that leapt.
const FAR_MS: i64 = 3_600_000;

/// See the module.
pub(crate) struct Tables {
    shard: u16,
    shards: u16,
    log_id: u64,
    pub(crate) state: State,
    /// Rows of the segment that is being read.
    pub(crate) rows: SegmentRows,
    pub(crate) touched: Sealing,
    /// Number of each segment that has an index, and where its rows lie.
    pub(crate) indexes: Vec<(u32, Pages)>,
    /// The messages of the current segment are known up to this position, from its index.
    known: u64,
    /// Records of state count: a snapshot has begun, or the log is read from position 0.
    has_state: bool,
    /// The log is there from position 0.
    is_whole: bool,
    is_damaged: bool,
    /// By slot: first offset that the queue had when the snapshot was taken.
    first_known: BTreeMap<u32, u64>,
    /// Some segments were taken from their indexes, which have no rows of deleted topics.
    has_index: bool,
    /// Bases of the segments whose index does not say whether it has all records.
    pub(super) unverified: BTreeSet<u64>,
    /// The files were synced.
    is_synced: bool,
    /// Bases of segments whose hole was recorded after the snapshot: it may not have been punched
    /// before the crash.
    pub(crate) unsure: BTreeSet<u64>,
    /// Delayed messages in segments without an index, by base.
    pub(crate) timer_rows: Vec<(u64, Vec<TimerRow>)>,
    /// Bounds of the segments that were read: base and end.
    bounds: BTreeMap<u64, u64>,
    /// Slots with a record after the last damage, and the epoch of the last one.
    seen: BTreeMap<u32, u32>,
    /// Bytes of the slices of the last snapshot.
    pub(crate) snapshot_bytes: u64,
    /// A snapshot was read to its end.
    pub(crate) has_snapshot: bool,
    /// Time of day of the last record, as far as it can be believed, ms since epoch.
    pub(crate) last_ms: Option<i64>,
}

impl Tables {
    pub(crate) fn new(config: &ShardConfig, is_home: bool, now: Now) -> Tables {
        Tables {
            shard: config.shard,
            shards: config.shards,
            log_id: config.log_id,
            state: State::new(Registry::new(is_home, run::ids_from(now))),
            rows: SegmentRows::default(),
            touched: Sealing::default(),
            indexes: Vec::new(),
            known: 0,
            has_state: false,
            is_whole: false,
            is_damaged: false,
            first_known: BTreeMap::new(),
            has_index: false,
            unverified: BTreeSet::new(),
            is_synced: false,
            unsure: BTreeSet::new(),
            timer_rows: Vec::new(),
            bounds: BTreeMap::new(),
            seen: BTreeMap::new(),
            snapshot_bytes: 0,
            has_snapshot: false,
            last_ms: None,
        }
    }

    /// Notes the time of a record. A message has the time of the wall clock, which may have been
    /// days ahead; other records have the time that the shard believed. So a message that seems
    /// much later than the record before it is ignored.
    fn note_time(&mut self, kind: Kind, at_ms: i64) {
        let shows_wall_clock = matches!(kind, Kind::Message | Kind::Timer);
        let is_far = self.last_ms.is_some_and(|last_ms| at_ms > last_ms.saturating_add(FAR_MS));
        if !(shows_wall_clock && is_far) {
            self.last_ms = Some(at_ms);
        }
    }

    /// Completes the tables when the whole log was read. Drops what indexes have of deleted topics.
    /// A queue without a record after the last damage may have lost records there, so it skips as
    /// many offsets as could be lost; for damage before the `snapshot`, that has the ends of the queues.
    /// Returns the damaged ranges that are not holes.
    pub(crate) fn finish(
        &mut self,
        mut fenced: Vec<DamagedRange>,
        segments: &VecDeque<Segment>,
        snapshot: u64,
    ) -> Vec<DamagedRange> {
        self.keep_expired(segments);
        fenced.retain(|range| !self.state.holes.cover(range.from, range.to));
        let gone = |topic: &u32| self.state.registry.is_deleted(*topic);
        let topics: BTreeSet<u32> = self.state.queues.topics().filter(gone).collect();
        for topic in topics {
            self.state.forget_topic(topic, &mut Permit::replay());
        }
        self.state.forget_all_departed();
        self.state.contents.forget_if(|topic| self.state.registry.is_deleted(topic));
        self.state.delayed.forget_if(|topic| self.state.registry.is_deleted(topic));
        self.state.latest.forget_below(segments.front().map_or(0, |segment| segment.base));
        self.state.marks.settle(segments.front().map_or(0, |segment| segment.base));
        self.timer_rows.push((self.rows.base, self.rows.timers.clone()));
        // The last segment is full and has its index: no rows are kept for it.
        let end = self.rows.base + self.rows.bytes;
        if self.known >= end {
            self.timer_rows.retain(|(base, _)| *base != self.rows.base);
            self.rows = SegmentRows { base: end, ..SegmentRows::default() };
        }
        if fenced.is_empty() {
            // No record is lost. Segments may have been retired since the snapshot was written:
            // their records have expired.
            if segments.front().is_some_and(|first| first.base > 0) {
                let slots = 0..self.state.queues.slots();
                slots.for_each(|slot| self.state.queues.at_mut(slot).begin_at_first());
            }
            return fenced;
        }
        // Records missing at the beginning of a queue may be lost, not expired.
        for (slot, first) in &self.first_known {
            let queue = self.state.queues.at_mut(*slot);
            queue.min = queue.min.min(*first);
        }
        let replayed = fenced.iter().filter(|range| range.to > snapshot);
        let most = replayed.map(|range| range.to - range.from).sum::<u64>() / HEADER_BYTES as u64;
        // Queues without any known record count too: all of their records may have been in a
        // damaged range.
        for topic in self.state.registry.topics() {
            for queue in 0..topic.settings.read_queues.max(topic.settings.write_queues) {
                if shard_of_queue(topic.id, queue, self.shards) == self.shard {
                    self.state.queues.slot_or_new(QueueId { topic: topic.id, queue });
                }
            }
        }
        for slot in 0..self.state.queues.slots() {
            if !self.seen.contains_key(&slot) {
                let queue = self.state.queues.at_mut(slot);
                queue.skip_to(queue.next_offset() + most);
            }
        }
        // What was purged is not lost.
        for removal in self.state.removals.after(None).collect::<Vec<_>>() {
            self.state.remove(removal, &mut Permit::replay());
        }
        fenced
    }

    /// Expires again what had expired when a hole was made, and forgets holes of segments that no
    /// longer exist.
    fn keep_expired(&mut self, segments: &VecDeque<Segment>) {
        let holes = std::mem::take(&mut self.state.holes);
        for hole in holes.iter() {
            let Some(segment) = segments.iter().find(|segment| segment.base == hole.base) else {
                continue;
            };
            for topic in &hole.topics {
                self.state.contents.expire_through(*topic, segment.number);
                for slot in self.state.queues.slots_of(*topic).to_vec() {
                    let queue = self.state.queues.at_mut(slot);
                    queue.visible = queue.next;
                    queue.expire(segment.number + 1, &mut Permit::replay());
                }
            }
            self.state.holes.insert(hole.clone());
        }
    }

    fn take_slice(&mut self, payload: &[u8]) -> Result<(), &'static str> {
        let Tables { state, first_known, has_state, snapshot_bytes, has_snapshot, .. } = self;
        *snapshot_bytes += payload.len() as u64;
        snapshot::read(payload, |item| {
            match &item {
                Item::Begin { .. } => (*has_state, *snapshot_bytes) = (true, 0),
                Item::End { .. } => *has_snapshot = true,
                Item::Queue(queue) if !state.is_gone(queue.id.topic) => {
                    first_known.insert(state.queues.slot_or_new(queue.id), queue.min);
                }
                _ => {}
            }
            state.restore(item);
        })
        .ok_or(NEWER)
    }

    fn take_message(
        &mut self,
        segment: Segment,
        record: &RecordRef<'_>,
    ) -> Result<(), &'static str> {
        let header = record.header;
        let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
        if self.state.is_gone(id.topic) {
            // The message was appended after the record of the topic's deletion but before that
            // took effect: it is deleted too.
            self.note(crate::index::NO_QUEUE, record);
            return Ok(());
        }
        if shard_of_queue(id.topic, id.queue, self.shards) != self.shard {
            return Err("it is a message of another shard's queue");
        }
        let slot = self.state.queues.slot_or_new(id);
        let epoch = header.epoch.get();
        // A copy has the gaps of its source, so any offset may follow a moved message.
        let is_moved = header.flags.get() & FLAG_MOVED != 0;
        let before = self.seen.insert(slot, if is_moved { 0 } else { epoch });
        let Some(put) = self.note(slot, record) else { return Ok(()) };
        let queue = self.state.queues.at_mut(slot);
        let offset = QueueOffset(header.offset.get());
        if queue.next == 0 && queue.chunks.is_empty() && queue.stretches.is_empty() {
            // Earlier records have expired. Only if the log is damaged and there from position 0,
            // they may be lost.
            let is_lost = self.is_damaged && self.is_whole;
            queue.begin_at(if is_lost { QueueOffset(0) } else { offset });
        }
        // promise: fifo
        match offset.0.checked_sub(queue.next) {
            None => return Err("its queue offset was given before"),
            Some(0) => {}
            Some(_) if self.is_damaged => queue.skip_to(offset),
            // An index has no rows of topics that were deleted when it was written. A rebuilt index
            // also lacks records that were lost or had expired.
            Some(_) if self.has_index => queue.skip_to(offset),
            // The master that began this epoch had lost records to damage. Here they are whole, because
            // this is a copy, or was repaired.
            Some(_) if before.is_none_or(|before| before < epoch) => queue.skip_to(offset),
            Some(_) => return Err("its queue offset does not follow the one before"),
        }
        let bytes = header.prefix.length.get();
        let tag_hash = header.tag_hash.get();
        let entry = Entry {
            place: put.place,
            row: put.row,
            bytes,
            tag_hash,
            latest_ms: header.store_ms.get(),
        };
        if queue.push(segment.number, entry) {
            self.touched.touch(segment.number, slot);
        }
        Ok(())
    }
}

impl Replay for Tables {
    fn segment(&mut self, segment: Segment, files: &mut dyn LogFiles) -> Result<u64, OpenError> {
        self.rows = SegmentRows {
            base: segment.base,
            bytes: segment.bytes,
            shard: self.shard,
            log_id: self.log_id,
            ..SegmentRows::default()
        };
        self.bounds.insert(segment.base, segment.end());
        self.is_whole |= segment.base == 0;
        self.has_state |= self.is_whole;
        // If anything is wrong with an index, the segment itself is read instead.
        let known = self.read_index(segment, files).ok();
        self.has_index |= known.is_some();
        self.known = known.unwrap_or(segment.base);
        Ok(self.known)
    }

    fn record(
        &mut self,
        segment: Segment,
        record: &RecordRef<'_>,
        state: bool,
    ) -> Result<(), &'static str> {
        let header = record.header;
        let Some(kind) = Kind::from_code(header.prefix.kind) else {
            return Err(NEWER);
        };
        // The time and the positions in a moved message are those of another log.
        let is_own = header.flags.get() & FLAG_MOVED == 0;
        if is_own {
            self.note_time(kind, header.store_ms.get());
        }
        if state {
            self.state.note_sequence(kind, header);
        }
        if kind == Kind::Message {
            if state && is_own && header.flags.get() & FLAG_DELAYED != 0 {
                let (due_ms, position) = (header.deliver_ms.get(), header.producer_id.get());
                let (topic, queue) = (header.topic.get(), header.queue.get());
                self.state.fire(Key { due_ms, position }, QueueId { topic, queue });
            }
            if state && is_own && header.flags.get() & FLAG_TRANSACTION != 0 {
                let (topic, queue) = (header.topic.get(), header.queue.get());
                let (queue, offset) = (QueueId { topic, queue }, header.offset.get());
                self.state.commit(header.producer_id.get(), queue, offset, header.store_ms.get());
            }
            if state {
                self.state.note_latest(header.position.get(), record);
            }
            return self.take_message(segment, record);
        }
        self.note(crate::index::NO_QUEUE, record);
        match kind {
            _ if !state => Ok(()),
            Kind::Snapshot => self.take_slice(record.payload),
            // A record of state that lies before the snapshot's beginning, in the same unit.
            _ if !self.has_state => Ok(()),
            kind => {
                if kind == Kind::Hole
                    && let Some(hole) = Hole::read(record.payload)
                {
                    self.unsure.insert(hole.base);
                }
                let log = Surroundings { segments: &self.bounds, is_damaged: self.is_damaged };
                self.state.apply(kind, record, log)
            }
        }
    }

    fn sealed(
        &mut self,
        segment: Segment,
        epoch: u32,
        files: &mut dyn LogFiles,
    ) -> Result<(), OpenError> {
        if self.known >= segment.end() {
            return Ok(());
        }
        let mut rows = std::mem::take(&mut self.rows);
        rows.end = segment.end();
        rows.epoch = epoch;
        for slot in self.touched.take(segment.number) {
            self.state.queues.at_mut(slot).gather(slot, segment.number, &mut rows);
        }
        // Sync the log first: an index must not outlive the records that it describes.
        if !std::mem::replace(&mut self.is_synced, true) {
            files.sync()?;
        }
        // A failure does no harm: the next start writes the index again.
        if files.write_index(segment.base, &rows.encode()).is_ok() {
            let indexed = rows.indexed();
            for row in indexed.stretches.chunk_by(|a, b| a.slot == b.slot) {
                self.state.queues.replace(segment.number, row);
            }
            self.state.contents.insert(segment.number, Span::default(), &indexed.topics, |_| false);
            self.indexes.push((segment.number, indexed.pages));
        } else {
            let topics = rows.indexed().topics;
            self.state.contents.insert(segment.number, Span::default(), &topics, |_| false);
            self.timer_rows.push((segment.base, rows.timers));
        }
        Ok(())
    }

    fn fenced(&mut self, fenced: &DamagedRange) {
        if fenced.to > self.known {
            self.rows.coverage = Coverage::Partial;
        }
        self.is_damaged = true;
        self.seen.clear();
    }
}

impl Tables {
    /// Adds a record to the rows of its segment, unless the index has it.
    fn note(&mut self, slot: u32, record: &RecordRef<'_>) -> Option<Put> {
        let RecordRef { header, bytes, .. } = *record;
        (header.position.get() >= self.known).then(|| note(&mut self.rows, slot, header, bytes))
    }

    /// Takes over the index of a segment; returns the position up to which it covers the segment.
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
        let header = Header::read(&page, segment.base)?;
        header.check_owner(self.log_id, self.shard)?;
        header.check_length(bytes)?;
        if header.bytes != segment.bytes || header.end > segment.end() {
            return Err(missing);
        }
        match header.coverage {
            Coverage::Partial => return Err(missing),
            Coverage::Unknown => _ = self.unverified.insert(segment.base),
            Coverage::Complete => {}
        }
        if header.end < segment.end() {
            let mut file = vec![0; bytes as usize];
            read(0, &mut file)?;
            self.take_rows(segment, crate::index::read_rows(&file)?);
            return Ok(header.end);
        }
        // The two sections adjoin each other: one read gets both.
        let pages = header.pages_of(Section::Directory);
        let topics = header.pages_of(Section::Topics);
        let mut file = vec![0; (pages.len() + topics.len()) * PAGE_BYTES];
        read(u64::from(pages.start) * PAGE_BYTES as u64, &mut file)?;
        let (directory, topics) = file.split_at(pages.len() * PAGE_BYTES);
        let topics = crate::index::read_topics(&header, topics)?;
        let mut found = Vec::new();
        let mut reader = DirectoryReader::new(&header);
        reader.take(directory, |number, stretch| found.push((number, stretch)))?;
        reader.finish()?;
        for (number, stretch) in found {
            let slot = self.state.queues.slot_or_new(stretch.id);
            let queue = self.state.queues.at_mut(slot);
            queue.add_stretch(Stretch {
                bytes: u32::try_from(stretch.bytes).unwrap_or(u32::MAX),
                first_offset: stretch.first_offset,
                count: stretch.count,
                segment: segment.number,
                number,
                first_entry: stretch.first_entry,
                first_row: stretch.first_row,
            });
            queue.bytes += stretch.bytes;
            queue.last_store_ms = queue.last_store_ms.max(stretch.last_ms);
            self.seen.insert(slot, 0);
        }
        self.state.contents.insert(segment.number, Span::default(), &topics, |_| false);
        self.indexes.push((segment.number, header.pages()));
        Ok(header.end)
    }

    /// Takes over the rows of the active segment, as its index kept them when the shard stopped.
    fn take_rows(&mut self, segment: Segment, rows: SegmentRows) {
        let mut slots = Vec::with_capacity(rows.queues.len());
        for QueueRows { id, first_offset, entries, .. } in &rows.queues {
            let slot = self.state.queues.slot_or_new(*id);
            if slots.last() != Some(&slot) {
                self.touched.touch(segment.number, slot);
            }
            slots.push(slot);
            let queue = self.state.queues.at_mut(slot);
            // A queue appears again after each gap in its offsets.
            let mut first = *first_offset;
            for chunk in entries {
                queue.add_chunk(segment.number, first, chunk);
                first += chunk.len() as u64;
            }
            self.seen.insert(slot, 0);
        }
        self.rows = rows;
        for row in self.rows.order.iter_mut() {
            row.queue = slots.get(row.queue as usize).copied().unwrap_or(crate::index::NO_QUEUE);
        }
        self.rows.queues.clear();
    }
}
