//! One shard's disk: a medium, a volatile cache above it, and operations in flight.
//!
//! Invariants:
//! - a read sees every completed write (`visible_bytes`); a power loss leaves the `durable_bytes` and random
//!   sectors of the cache;
//! - a completed plain write stays in the cache until a sync that started after it has completed;
//! - a durable write is on the medium when it completes; without FUA it also flushes the writes
//!   that had completed when it started, with FUA only itself;
//! - an operation whose completion was not reported may take effect fully, partly or not at all;
//! - the log is append-only: overwriting bytes that this incarnation of the shard wrote is a
//!   violation, as is a write outside a ready segment;
//! - indexes, retirement, holes and transfers are in `maintenance`; the replica page is in `page`,
//!   the staging ring in `ring`.

mod free_space;
mod maintenance;
mod page;
mod ring;
mod units;

use crate::random::SeededRng;
use crate::{CheckResult, violation};
use maintenance::DiskMaintenanceState;
pub use maintenance::IndexFault;
pub use ring::StagingOutcome;
use ringmq_core::index::SegmentIndexRows;
use ringmq_core::interface::{BLOCK_BYTES, DiskError, LogBlock, SegmentFile};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
pub use units::StoredUnit;

/// What a new segment holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewSegmentContent {
    /// As `fallocate` leaves it.
    Zeros,
    /// Whatever the disk held.
    Garbage,
    /// The bytes of an older segment: a recycled file.
    Recycled,
}

/// How an incarnation of the broker ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CrashKind {
    /// The process is killed: writes that the device accepted survive.
    Kill,
    /// The power fails: writes that are not durable may be lost.
    PowerLoss,
}

/// The fixed properties of a simulated device.
#[derive(Debug, Clone, Copy)]
pub struct DeviceProfile {
    /// Force Unit Access: a durable write does not flush the rest of the cache.
    pub fua: bool,
    /// The atomic write size: 512 or 4096 bytes.
    pub sector_bytes: usize,
    /// The initial content of new segments.
    pub fill: NewSegmentContent,
    /// Capacity in bytes; `None`: unlimited.
    pub capacity: Option<u64>,
    /// With less free space, the broker is told that the disk is full.
    pub min_free_bytes: u64,
}

impl DeviceProfile {
    /// A device of unlimited size with sectors of 4 KiB, whose new segments are zeros.
    pub fn plain(fua: bool) -> DeviceProfile {
        let fill = NewSegmentContent::Zeros;
        DeviceProfile { fua, sector_bytes: 4096, fill, capacity: None, min_free_bytes: 0 }
    }
}

/// A segment file as reads see it and as it is on the medium. Clones share the bytes until one
/// writes.
#[derive(Debug, Clone)]
struct SimSegment {
    visible_bytes: Rc<Vec<u8>>,
    durable_bytes: Rc<Vec<u8>>,
}

/// Part of a completed write that is not yet durable.
#[derive(Debug, Clone)]
struct CachedWrite {
    position: u64,
    bytes: Rc<LogBlock>,
    from: usize,
    to: usize,
    /// The write's position in completion order.
    completion_order: u64,
    /// A sync covering this write failed, so no later sync of this process makes it durable.
    sync_failed: bool,
}

/// A disk operation in flight.
#[derive(Debug, Clone)]
#[allow(missing_docs)]
pub enum DiskOp {
    /// See `Action::Write`. `writes_completed_before`: the number of writes that had completed when it started.
    Write {
        write: u64,
        position: u64,
        block: Rc<LogBlock>,
        durable: bool,
        writes_completed_before: u64,
    },
    /// See `Action::Sync`.
    Sync { sync: u64, from: u64, to: u64, writes_completed_before: u64 },
    /// Creates a segment file.
    CreateSegment { base: u64, bytes: u64 },
    /// See `Action::Read`. `data_read_at_start`: the result, if the device reads when the operation starts.
    Read { read: u64, position: u64, bytes: u32, data_read_at_start: Option<Vec<u8>> },
    /// Overwrites a corrupt range with repaired units.
    Repair { position: u64, block: Rc<LogBlock> },
    /// See `Action::WriteIndex`.
    WriteIndex { rows: Arc<SegmentIndexRows> },
    /// See `Action::ReadIndex`.
    ReadIndex { read: u64, base: u64, at: u64, bytes: u32 },
    /// See `Action::RetireSegment`.
    RetireSegment { base: u64 },
    /// See `Action::PunchHole`.
    PunchHole { position: u64, bytes: u64 },
    /// See `Action::Transfer`. Its completion returns the records.
    Transfer { connection: u64, head: Vec<u8>, position: u64, bytes: u32 },
    /// See `Action::WritePage`.
    WriteReplicaPage { block: u64, bytes: Vec<u8> },
}

/// A simulated disk with a volatile write cache. It checks each operation, and tears writes in a
/// crash.
#[derive(Debug, Clone)]
pub struct SimDisk {
    device: DeviceProfile,
    segments: BTreeMap<u64, SimSegment>,
    cached: Vec<CachedWrite>,
    completed_writes: u64,
    in_flight: BTreeMap<u64, DiskOp>,
    next_op: u64,
    /// Disjoint ranges that this incarnation wrote, from start to end.
    written_ranges: BTreeMap<u64, u64>,
    /// Position and length of the highest completed write, in any incarnation.
    last_written: Option<(u64, u64)>,
    maintenance: DiskMaintenanceState,
    /// Blocks of the replica page; empty: there is none.
    replica_page: Vec<u8>,
    ring: ring::SimStagingRing,
    recycles_removed_segments: bool,
    random: SeededRng,
}

impl SimDisk {
    /// Creates an empty disk.
    pub fn new(device: DeviceProfile, random: SeededRng) -> SimDisk {
        SimDisk {
            device,
            segments: BTreeMap::new(),
            cached: Vec::new(),
            completed_writes: 0,
            in_flight: BTreeMap::new(),
            next_op: 0,
            written_ranges: BTreeMap::new(),
            last_written: None,
            maintenance: DiskMaintenanceState::default(),
            replica_page: Vec::new(),
            ring: ring::SimStagingRing::default(),
            recycles_removed_segments: false,
            random,
        }
    }

    /// Sets whether the files of removed segments are recycled (only planted bugs do that).
    pub fn set_recycle_removed_segments(&mut self, reuses: bool) {
        self.recycles_removed_segments = reuses;
    }

    /// Segments by rising base.
    pub fn segments(&self) -> Vec<SegmentFile> {
        let file = |(base, segment): (&u64, &SimSegment)| SegmentFile {
            base: *base,
            bytes: segment.visible_bytes.len() as u64,
        };
        self.segments.iter().map(file).collect()
    }

    /// Position and length of the highest completed write.
    pub fn highest_write_extent(&self) -> Option<(u64, u64)> {
        self.last_written
    }

    /// Whether no operation is in flight.
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Whether the record of message `id` is at `position`: on the medium if `durable`, otherwise
    /// anywhere that survives a kill.
    pub fn has_message(&self, position: u64, id: &[u8; 16], durable: bool) -> bool {
        let Some((base, segment)) = self.segments.range(..=position).next_back() else {
            return false;
        };
        let bytes = if durable { &segment.durable_bytes } else { &segment.visible_bytes };
        let at = (position - base) as usize;
        // Where the record's header has its message id: see schema's record.rs.
        bytes.get(at + 64..at + 80).is_some_and(|found| found == id)
            || !durable && self.ring.contains(position + 64, id)
    }

    /// Checks and starts an operation. Returns the id to pass to [`SimDisk::finish`].
    pub fn start(&mut self, mut op: DiskOp) -> CheckResult<u64> {
        match &mut op {
            DiskOp::Write { position, block, writes_completed_before: covers, .. } => {
                *covers = self.completed_writes;
                let from = *position;
                let bytes = block.bytes().len() as u64;
                self.check_range("write", from, bytes)?;
                self.claim_write_range(from, from + bytes)?;
            }
            DiskOp::Sync { from, to, writes_completed_before: covers, .. } => {
                *covers = self.completed_writes;
                if from > to {
                    return violation(format!("sync from {from} to {to}"));
                }
            }
            DiskOp::CreateSegment { base, bytes } => self.check_new_segment(*base, *bytes)?,
            DiskOp::Read { position, bytes, data_read_at_start: early, .. } => {
                self.check_range("read", *position, u64::from(*bytes))?;
                // A device may read at any moment until the end of the operation.
                if self.next_op.is_multiple_of(2) {
                    *early = self.bytes(*position, u64::from(*bytes)).map(<[u8]>::to_vec);
                }
            }
            DiskOp::Repair { position, block } => {
                self.check_range("repair", *position, block.bytes().len() as u64)?;
            }
            other => self.check_maintenance_op(other)?,
        }
        self.next_op += 1;
        self.in_flight.insert(self.next_op, op);
        Ok(self.next_op)
    }

    fn check_range(&self, operation: &str, position: u64, bytes: u64) -> CheckResult {
        let unit = BLOCK_BYTES as u64;
        if bytes == 0 || !position.is_multiple_of(unit) || !bytes.is_multiple_of(unit) {
            return violation(format!("{operation} of {bytes} bytes at {position} is not aligned"));
        }
        let segment = self.segments.range(..=position).next_back();
        if let Some((base, _)) = segment
            && self.is_retired(*base)
        {
            return violation(format!("{operation} at {position} in a segment that was retired"));
        }
        let end = segment.map_or(0, |(base, segment)| base + segment.visible_bytes.len() as u64);
        if position + bytes > end {
            return violation(format!(
                "{operation} of {bytes} bytes at {position} is in no segment that is ready"
            ));
        }
        Ok(())
    }

    fn claim_write_range(&mut self, from: u64, to: u64) -> CheckResult {
        let before = self.written_ranges.range(..to).next_back();
        if let Some((other, end)) = before.filter(|(_, end)| **end > from) {
            return violation(format!(
                "a write of {from}..{to} goes over {other}..{end}, written in the same life"
            ));
        }
        self.written_ranges.insert(from, to);
        Ok(())
    }

    /// Lets this incarnation write the log from `position` on again, because it has truncated it.
    pub(crate) fn release_write_ranges_from(&mut self, position: u64) {
        self.written_ranges.retain(|from, end| {
            *end = position.min(*end);
            *from < position
        });
    }

    fn check_new_segment(&self, base: u64, bytes: u64) -> CheckResult {
        let creating = self.in_flight.values().filter_map(|op| match op {
            DiskOp::CreateSegment { base, bytes } => Some(base + bytes),
            _ => None,
        });
        let last =
            self.segments.iter().next_back().map(|(base, s)| base + s.visible_bytes.len() as u64);
        let end = creating.chain(last).max();
        if bytes == 0 || !bytes.is_multiple_of(BLOCK_BYTES as u64) {
            return violation(format!("a segment of {bytes} bytes"));
        }
        if end.is_some_and(|end| end != base) {
            return violation(format!("a segment at {base} does not adjoin the end at {end:?}"));
        }
        Ok(())
    }

    /// Completes an operation successfully. Returns it, with the bytes if it is a read.
    pub fn finish(&mut self, op_id: u64) -> (DiskOp, Option<Vec<u8>>) {
        let mut op = self.in_flight.remove(&op_id).expect("the world finishes what it started");
        let mut read = if let DiskOp::Read { data_read_at_start: early, .. } = &mut op {
            early.take()
        } else {
            None
        };
        match &op {
            DiskOp::Write { position, block, durable, writes_completed_before: covers, .. } => {
                let bytes = block.bytes().len();
                self.last_written = self.last_written.max(Some((*position, bytes as u64)));
                self.write_visible_bytes(*position, block.bytes());
                if *durable {
                    self.discard_cached(*position, *position + bytes as u64);
                    if !self.device.fua {
                        self.flush(0, u64::MAX, *covers);
                    }
                    self.write_durable_bytes(*position, block.bytes());
                } else {
                    self.add_to_write_cache(*position, block, 0, bytes);
                }
            }
            DiskOp::Sync { from, to, writes_completed_before: covers, .. } => {
                self.flush(*from, *to, *covers);
                self.persist_holes(*from, *to);
            }
            DiskOp::CreateSegment { base, bytes } => self.create_segment(*base, *bytes),
            DiskOp::Read { position, bytes, .. } => {
                let read_now = || self.bytes(*position, u64::from(*bytes)).map(<[u8]>::to_vec);
                read = read.or_else(read_now);
            }
            DiskOp::Repair { position, block } => self.repair(*position, block.bytes()),
            other => read = self.finish_maintenance_op(other),
        }
        (op, read)
    }

    /// Completes all operations in flight, as in a clean shutdown.
    pub fn finish_all(&mut self) {
        while let Some(op_id) = self.in_flight.keys().next().copied() {
            self.finish(op_id);
        }
    }

    /// Completes an operation without executing it (only planted bugs do).
    pub fn finish_without_executing(&mut self, op_id: u64) -> DiskOp {
        self.in_flight.remove(&op_id).expect("the world finishes what it started")
    }

    /// The in-flight operation with this id.
    pub fn op(&mut self, op_id: u64) -> &mut DiskOp {
        self.in_flight.get_mut(&op_id).expect("the world finishes what it started")
    }

    /// Fails an operation. Some of a write's sectors have landed; what a sync should have covered
    /// stays in the cache, and no later sync of this incarnation reaches it.
    pub fn fail(&mut self, op_id: u64) -> (DiskOp, DiskError) {
        let op = self.in_flight.remove(&op_id).expect("the world finishes what it started");
        let reason = match &op {
            DiskOp::CreateSegment { .. } => "No space left on device (os error 28)",
            _ => "Input/output error (os error 5)",
        };
        match &op {
            DiskOp::Write { position, block, .. } => self.apply_torn_write(*position, block),
            DiskOp::Sync { from, to, writes_completed_before: covers, .. } => {
                for cached in &mut self.cached {
                    let end = cached.position + cached.to as u64;
                    let begin = cached.position + cached.from as u64;
                    if cached.completion_order <= *covers && begin < *to && end > *from {
                        cached.sync_failed = true;
                    }
                }
            }
            _ => {}
        }
        let operation = "a simulated operation".to_owned();
        (op, DiskError { operation, reason: reason.to_owned() })
    }

    /// Ends an incarnation: operations in flight may or may not take effect, and a power loss drops
    /// the cache.
    pub fn crash(&mut self, kind: CrashKind) {
        let in_flight = std::mem::take(&mut self.in_flight);
        self.crash_maintenance_ops(kind, in_flight.values());
        for (_, op) in in_flight {
            match op {
                DiskOp::Write { position, block, .. } | DiskOp::Repair { position, block } => {
                    self.apply_torn_write(position, &block);
                }
                DiskOp::CreateSegment { base, bytes } => {
                    // Segments are created in order: one that landed without the one before it
                    // would be a bug in the runtime.
                    let end = self.segments().last().map(|s| s.base + s.bytes);
                    let fits = self.device.capacity.is_none_or(|c| self.used_bytes() + bytes <= c);
                    if fits && end.is_none_or(|end| end == base) && self.random.percent(50) {
                        self.create_segment(base, bytes);
                    }
                }
                DiskOp::WriteReplicaPage { block, bytes } => self.write_page_torn(block, &bytes),
                _ => {}
            }
        }
        self.crash_ring(kind);
        self.written_ranges.clear();
        for cached in &mut self.cached {
            cached.sync_failed = false;
        }
        if kind == CrashKind::PowerLoss {
            self.lose_unsynced_holes();
            self.lose_cache();
        }
    }

    /// Reads synchronously, as recovery does.
    pub fn read(&self, position: u64, out: &mut [u8]) {
        out.copy_from_slice(self.bytes(position, out.len() as u64).expect("ranges were checked"));
    }

    /// A range as reads see it, if it lies in one segment.
    pub fn bytes(&self, position: u64, bytes: u64) -> Option<&[u8]> {
        let (base, segment) = self.segments.range(..=position).next_back()?;
        segment.visible_bytes.get((position - base) as usize..)?.get(..bytes as usize)
    }

    /// Whether a range lies in one segment.
    pub fn contains_range(&self, position: u64, bytes: u64) -> bool {
        self.bytes(position, bytes).is_some()
    }

    /// Zeroes a range durably, for recovery.
    pub fn wipe(&mut self, position: u64, bytes: u64) {
        self.overwrite_durably(position, &vec![0; bytes as usize]);
    }

    fn overwrite_durably(&mut self, position: u64, bytes: &[u8]) {
        self.discard_cached(position, position + bytes.len() as u64);
        self.write_visible_bytes(position, bytes);
        self.write_durable_bytes(position, bytes);
    }

    /// Zeroes random sectors of a range, as when the power fails during recovery's wipe.
    pub fn wipe_partially(&mut self, position: u64, bytes: u64) {
        let sector = self.device.sector_bytes as u64;
        for at in (position..position + bytes).step_by(sector as usize) {
            if self.random.percent(50) {
                self.wipe(at, sector.min(position + bytes - at));
            }
        }
    }

    /// Makes all completed writes and holes durable.
    pub fn sync_all(&mut self) {
        self.flush(0, u64::MAX, u64::MAX);
        self.persist_holes(0, u64::MAX);
    }

    fn create_segment(&mut self, base: u64, bytes: u64) {
        let mut content = vec![0; bytes as usize];
        let device = self.device;
        match device.fill {
            NewSegmentContent::Zeros => {}
            NewSegmentContent::Garbage => self.random.fill(&mut content),
            NewSegmentContent::Recycled if self.take_spare(&mut content) => {}
            NewSegmentContent::Recycled => {
                let older: Vec<u64> = self.segments.keys().copied().collect();
                if !older.is_empty() {
                    let from = &self.segments[self.random.pick(&older)].visible_bytes;
                    let shared = from.len().min(content.len());
                    content[..shared].copy_from_slice(&from[..shared]);
                }
            }
        }
        let view = Rc::new(content);
        self.segments
            .insert(base, SimSegment { durable_bytes: Rc::clone(&view), visible_bytes: view });
    }

    fn segment_at(&self, position: u64) -> (u64, &SimSegment) {
        let (base, segment) =
            self.segments.range(..=position).next_back().expect("ranges were checked");
        (*base, segment)
    }

    fn segment_at_mut(&mut self, position: u64) -> (u64, &mut SimSegment) {
        let (base, segment) =
            self.segments.range_mut(..=position).next_back().expect("ranges were checked");
        (*base, segment)
    }

    fn write_visible_bytes(&mut self, position: u64, bytes: &[u8]) {
        let (base, segment) = self.segment_at_mut(position);
        let at = (position - base) as usize;
        Rc::make_mut(&mut segment.visible_bytes)[at..at + bytes.len()].copy_from_slice(bytes);
    }

    fn write_durable_bytes(&mut self, position: u64, bytes: &[u8]) {
        let (base, segment) = self.segment_at_mut(position);
        let at = (position - base) as usize;
        Rc::make_mut(&mut segment.durable_bytes)[at..at + bytes.len()].copy_from_slice(bytes);
    }

    fn add_to_write_cache(&mut self, position: u64, block: &Rc<LogBlock>, from: usize, to: usize) {
        self.completed_writes += 1;
        let order = self.completed_writes;
        let bytes = Rc::clone(block);
        self.cached.push(CachedWrite {
            position,
            bytes,
            from,
            to,
            completion_order: order,
            sync_failed: false,
        });
    }

    /// Removes and returns the parts of matching cached writes within `from..to`. Parts outside it
    /// stay cached.
    fn take_cached_in_range(
        &mut self,
        from: u64,
        to: u64,
        predicate: impl Fn(&CachedWrite) -> bool,
    ) -> Vec<CachedWrite> {
        let mut out = Vec::new();
        let mut kept = Vec::with_capacity(self.cached.len());
        for cached in self.cached.drain(..) {
            let begin = from.saturating_sub(cached.position).min(cached.to as u64) as usize;
            let end = to.saturating_sub(cached.position).min(cached.to as u64) as usize;
            let begin = begin.max(cached.from);
            if !predicate(&cached) || begin >= end {
                kept.push(cached);
                continue;
            }
            for (part_from, part_to) in [(cached.from, begin), (end, cached.to)] {
                if part_from < part_to {
                    let bytes = Rc::clone(&cached.bytes);
                    kept.push(CachedWrite { bytes, from: part_from, to: part_to, ..cached });
                }
            }
            out.push(CachedWrite { from: begin, to: end, ..cached });
        }
        self.cached = kept;
        out
    }

    fn discard_cached(&mut self, from: u64, to: u64) {
        self.take_cached_in_range(from, to, |_| true);
    }

    fn flush(&mut self, from: u64, to: u64, max_completion_order: u64) {
        for part in self.take_cached_in_range(from, to, |c| {
            c.completion_order <= max_completion_order && !c.sync_failed
        }) {
            let bytes = &part.bytes.bytes()[part.from..part.to];
            self.write_durable_bytes(part.position + part.from as u64, bytes);
        }
    }

    /// Applies an unacknowledged write: completely, random sectors, a prefix, or not at all.
    fn apply_torn_write(&mut self, position: u64, block: &Rc<LogBlock>) {
        let bytes = block.bytes().len();
        let sector = self.device.sector_bytes;
        let sectors = bytes / sector;
        let style = self.random.below(4);
        let cut = self.random.index(sectors + 1);
        for index in 0..sectors {
            let lands = match style {
                0 => false,
                1 => true,
                2 => index < cut,
                _ => self.random.percent(50),
            };
            if lands {
                let from = index * sector;
                let to = (index + 1) * sector;
                self.write_visible_bytes(position + from as u64, &block.bytes()[from..to]);
                self.add_to_write_cache(position, block, from, to);
            }
        }
    }

    fn lose_cache(&mut self) {
        let sector = self.device.sector_bytes;
        let percent = *self.random.pick(&[0, 0, 10, 50, 90, 100]);
        for cached in std::mem::take(&mut self.cached) {
            for from in (cached.from..cached.to).step_by(sector) {
                let to = (from + sector).min(cached.to);
                if self.random.percent(percent) {
                    let bytes = &cached.bytes.bytes()[from..to];
                    self.write_durable_bytes(cached.position + from as u64, bytes);
                }
            }
        }
        for segment in self.segments.values_mut() {
            segment.visible_bytes = Rc::clone(&segment.durable_bytes);
        }
    }
}

#[cfg(test)]
mod tests;
