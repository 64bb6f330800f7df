//! Truncates a running slave's log, so that it keeps its tables and its connection.
//!
//! After a master's crash, a slave can have a few units more than the new master, whose sends wait
//! for that slave. These units are above the watermark, so no table has their records, and only they
//! are read and wiped. Any other truncation reopens the shard, which replays the log.
//!
//! Invariants:
//! - the replica page records the truncation before the first unit is wiped;
//! - no unit is written before the page says durably that the truncation is over, because the
//!   handshake waits for the page.

use crate::follow::{MasterLinkState, SlaveShard};
use crate::interface::{BLOCK_BYTES, DiskError, LogFiles, Now, Outbox, SegmentFile};
use crate::log::header_matches;
use crate::log::replica_page::{PendingTruncation, ReplicaPage};
use crate::position::LogPosition;
use ringmq_schema::record::UnitHeader;

/// The end of a log that [`SlaveShard::truncate_in_place`] removes.
#[derive(Debug)]
pub struct DivergedTail {
    /// The replica page, which records the truncation.
    pub page: ReplicaPage,
    /// The segments that have the tail, shortened to the end of the log.
    pub segments: Vec<SegmentFile>,
    from: LogPosition,
}

impl SlaveShard {
    /// After [`Action::Reopen`](crate::Action::Reopen): the tail to truncate, if that can replace the
    /// reopening.
    pub fn diverged_tail(&self) -> Option<DivergedTail> {
        let PendingTruncation::Truncate(from) = self.page.page.truncation else { return None };
        let (from, end) = (LogPosition(from), self.received_end);
        let is_running = self.failed.is_none() && !self.stopping && self.learner.is_none();
        let is_settled = self.may_truncate_in_place && self.has_clean_end && self.writes.is_empty();
        let is_unseen = self.known_watermark() <= from
            && from < end
            && self.readers.has_nothing_from(from, self.epoch);
        // A wiped segment stays, and only the last one is replaced if the master's has another length.
        let emptied = self.segments.iter().filter(|it| it.base >= from.0).count();
        if !is_running || !is_settled || !is_unseen || emptied > 1 {
            return None;
        }
        let segments = self.segments.iter().filter(|it| from.0 < it.end() && it.base < end.0);
        let segments =
            segments.map(|it| SegmentFile { base: it.base, bytes: it.bytes.min(end.0 - it.base) });
        Some(DivergedTail { page: self.page.page.clone(), segments: segments.collect(), from })
    }

    /// Wipes the [diverged tail](SlaveShard::diverged_tail), and repeats the handshake. Unless this
    /// returns `Ok(true)`, the shard must be reopened.
    pub fn truncate_in_place(
        &mut self,
        files: &mut dyn LogFiles,
        now: Now,
        out: &mut Outbox,
    ) -> Result<bool, DiskError> {
        let Some(DivergedTail { segments, from, .. }) = self.diverged_tail() else {
            return Ok(false);
        };
        // A master whose last unit was corrupt may have begun its epoch within that unit.
        let mut block = [0; BLOCK_BYTES];
        files.read(from.0, &mut block)?;
        let (log_id, shard) = (self.config.log_id, u32::from(self.config.shard));
        if !UnitHeader::read(&block).is_some_and(|it| header_matches(it, log_id, shard, from.0)) {
            return Ok(false);
        }
        for SegmentFile { base, bytes } in segments {
            let start = base.max(from.0);
            files.write_zeros(start, base + bytes - start)?;
        }
        self.now = now;
        self.metrics.truncated_bytes += self.received_end - from;
        self.received_end = from;
        self.writes.begin_at(from);
        self.apply_queue.truncate(from);
        self.readers.cache_units(from..from, None);
        self.master_start = None;
        (self.is_in_doubt, self.responses_since_confirmed, self.doubt_ends_at) = (true, 0, None);
        let page = &mut self.page.page;
        (page.durable, page.truncation) = (from, PendingTruncation::None);
        page.epochs.truncate(from);
        self.write_replica_page(out);
        (self.link, self.may_truncate_in_place) = (MasterLinkState::Disconnected, false);
        self.send_handshake(out);
        Ok(true)
    }
}
