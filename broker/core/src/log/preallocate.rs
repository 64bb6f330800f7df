//! Preallocates segments, and decides what may be written while the disk has no space for more.
//!
//! Freeing space on a full disk takes records: deletions, offsets, holes, and the snapshots below
//! which segments are retired. So messages leave a reserve for these records.
//!
//! Invariants:
//! - while no segment can be created, a message is accepted only if another segment after its own
//!   is ready: that one is the reserve;
//! - if there is no space for a full-size segment, a short one becomes the reserve. A *full-size*
//!   segment has the usual length for its position, which is less in a young log;
//! - segments are created one at a time, in order.

use crate::config::segment_bytes_at;
use crate::interface::{Action, BLOCK_BYTES, Now, Outbox};
use crate::log::{Log, LogLimits, SEGMENT_RETRY_US, Segment};
use ringmq_schema::record::UNIT_HEADER_BYTES;

/// A short segment has the full size divided by this, within the bounds of [`SHORT_SEGMENT_BYTES`].
const SHORT_SEGMENT_DIVISOR: u64 = 16;
/// Lower and upper bound of a short segment's usual length. It never exceeds half of the full size.
const SHORT_SEGMENT_BYTES: (u64, u64) = (1 << 20, 64 << 20);
/// Backoff of segment creation after a segment was retired: its file needs a moment to be deleted.
const RETRY_SOON_US: u64 = 50_000;

/// How much of the reserve a state record may use while the disk is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskFullWritePriority {
    /// Records that only use up the reserve.
    Normal,
    /// Records that may free space: deletions, settings, offsets.
    FreesSpace,
}

impl Log {
    /// Length of a full-size segment that begins at `base`.
    fn full_segment_bytes(&self, base: u64) -> u64 {
        let LogLimits { first_segment_bytes, segment_bytes, .. } = self.limits;
        segment_bytes_at(base, first_segment_bytes, segment_bytes)
    }

    fn is_full_size(&self, segment: &Segment) -> bool {
        segment.bytes >= self.full_segment_bytes(segment.base)
    }

    fn low_disk_segment_bytes(&self) -> u64 {
        let full_size = self.full_segment_bytes(self.progress.next().0);
        let usual =
            (full_size / SHORT_SEGMENT_DIVISOR).clamp(SHORT_SEGMENT_BYTES.0, SHORT_SEGMENT_BYTES.1);
        let short = usual.max(self.reserve_bytes).min(full_size / 2);
        short.next_multiple_of(BLOCK_BYTES as u64)
    }

    /// Sizes the reserve for this many bytes of records that free space.
    pub(crate) fn set_disk_full_reserve(&mut self, bytes: u64) {
        // Only a quarter of a short segment is kept for these records alone.
        self.reserve_bytes = 4 * bytes;
    }

    /// Plans a full-size segment after the current one, unless there is one.
    pub(super) fn plan_next_segment(&mut self, out: &mut Outbox) {
        let next = self.progress.next().0;
        let mut ahead = self.segments.iter().rev().take_while(|segment| segment.base > next);
        if !ahead.any(|segment| self.is_full_size(segment))
            && let Some(end) = self.segments.back().map(Segment::end)
        {
            self.add_segment(end, out);
        }
    }

    pub(super) fn add_segment(&mut self, base: u64, out: &mut Outbox) {
        let bytes = self.full_segment_bytes(base);
        let number = self.segments.back().map_or(0, |segment| segment.number + 1);
        self.segments.push_back(Segment {
            number,
            base,
            bytes,
            is_created: false,
            is_creation_requested: false,
            index: None,
        });
        self.request_segment(out);
    }

    /// Requests the creation of the next segment, unless one is being created.
    fn request_segment(&mut self, out: &mut Outbox) {
        if self.failed.is_some() || self.segment_retry_us.is_some() {
            return;
        }
        let next = self.segments.iter_mut().find(|segment| !segment.is_created);
        if let Some(segment) = next.filter(|segment| !segment.is_creation_requested) {
            segment.is_creation_requested = true;
            out.actions.push(Action::MakeSegment { base: segment.base, bytes: segment.bytes });
        }
    }

    /// A segment could not be created, most likely because the disk is full. Nothing is lost: it is
    /// tried again, and until then the existing segments are used up. If the log has no reserve, a
    /// short segment is tried at once.
    pub(crate) fn handle_segment_failure(
        &mut self,
        base: u64,
        reason: String,
        now: Now,
        out: &mut Outbox,
    ) {
        let short = self.low_disk_segment_bytes();
        let next = self.progress.next().0;
        // Records that were already placed in the segment stay where they are.
        let open = self.open.as_ref().map(|open| open.position + open.block.byte_count() as u64);
        let used_end = open.unwrap_or(next);
        let has_reserve = self.segments.iter().rev().any(|s| s.is_created && s.base > next);
        let last = self.segments.back().map(|segment| segment.base);
        let Some(segment) = self.segments.iter_mut().find(|s| s.base == base) else { return };
        segment.is_creation_requested = false;
        self.segment_failure = Some(reason);
        if !has_reserve && segment.bytes > short && used_end <= base + short && last == Some(base) {
            segment.bytes = short;
            if let Some(open) = self.open.as_mut().filter(|open| open.position >= base) {
                open.limit = open.limit.min((base + short - open.position) as usize);
            }
            self.request_segment(out);
        } else {
            self.segment_retry_us = Some(now.mono_us + SEGMENT_RETRY_US);
        }
    }

    pub(crate) fn handle_segment_ready(&mut self, base: u64, out: &mut Outbox) {
        let full_size = self.full_segment_bytes(base);
        if let Some(segment) = self.segments.iter_mut().find(|s| s.base == base) {
            segment.is_created = true;
            if segment.bytes >= full_size {
                self.segment_failure = None;
            }
        }
        self.plan_next_segment(out);
        self.request_segment(out);
    }

    /// Retries the creation of a segment when the backoff has expired.
    pub(crate) fn retry_segment(&mut self, now: Now, out: &mut Outbox) {
        if self.segment_retry_us.is_some_and(|due| now.mono_us >= due) {
            self.segment_retry_us = None;
            self.request_segment(out);
        }
    }

    /// Shortens the backoff of segment creation, because space was freed.
    pub(crate) fn retry_segment_soon(&mut self, now: Now) {
        if let Some(due) = &mut self.segment_retry_us {
            *due = (*due).min(now.mono_us + RETRY_SOON_US);
        }
    }

    /// Why no full-size segment can be created, if the last attempt failed.
    pub(crate) fn segment_failure(&self) -> Option<&str> {
        self.segment_failure.as_deref()
    }

    /// Whether the next segment is ready for writes.
    pub(crate) fn has_next_segment(&self) -> bool {
        let end = self
            .segment_of(self.progress.next().0)
            .map_or(self.progress.next().0, |segment| segment.end());
        self.segment_of(end).is_some_and(|segment| segment.is_created)
    }

    /// Why this many bytes of messages cannot be accepted; `None`: they can.
    pub(crate) fn no_space_reason(&self, bytes: usize) -> Option<&str> {
        let reason = self.segment_failure.as_deref()?;
        let need = (bytes + UNIT_HEADER_BYTES).next_multiple_of(BLOCK_BYTES) as u64;
        let begin = self.appended().next_multiple_of(BLOCK_BYTES as u64);
        let mut ready = self.segments.iter().filter(|s| s.is_created && s.end() > begin);
        let fits = ready.any(|s| self.is_full_size(s) && s.end() - begin.max(s.base) >= need);
        (!fits || ready.next().is_none()).then_some(reason)
    }

    /// Whether a record may be appended again, so that its segment can be deleted. On a full disk,
    /// copies leave space for the deletions, snapshots and holes that free it.
    pub(crate) fn has_space_for_copy(&self, bytes: usize) -> bool {
        let Some(left) = self.bytes_left_on_full_disk() else { return true };
        // A record does not span segments.
        let last = self.segments.iter().rfind(|s| s.is_created).map_or(0, |s| s.bytes);
        // Between the two limits of `reserve_exhausted_reason`.
        let kept = self.low_disk_segment_bytes() * 3 / 8;
        self.no_space_reason(bytes).is_none() || left.min(last) >= bytes as u64 + kept
    }

    /// Bytes that can be written even if the disk frees no space; `None`: segments can be created
    /// as usual.
    pub(crate) fn bytes_left_on_full_disk(&self) -> Option<u64> {
        self.segment_failure.as_ref()?;
        let ready = self.segments.iter().rev().find(|segment| segment.is_created);
        Some(ready.map_or(0, |last| last.end().saturating_sub(self.appended())))
    }

    /// Why a record of the shard's state cannot be accepted: the rest is kept for records that free
    /// space.
    pub(crate) fn reserve_exhausted_reason(&self, priority: DiskFullWritePriority) -> Option<&str> {
        let left = self.bytes_left_on_full_disk()?;
        let kept = match priority {
            DiskFullWritePriority::Normal => self.low_disk_segment_bytes() / 2,
            DiskFullWritePriority::FreesSpace => self.low_disk_segment_bytes() / 4,
        };
        self.segment_failure.as_deref().filter(|_| left < kept)
    }
}
