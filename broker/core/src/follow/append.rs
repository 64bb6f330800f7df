//! Verifies the write units that the master sends, and appends them to the slave's log.

use crate::follow::master_protocol::CREDITS;
use crate::follow::{SEGMENT_RETRY_US, SlaveShard};
use crate::format::WRITTEN_BY_NEWER_VERSION;
use crate::interface::{Action, BLOCK_BYTES, DiskError, LogBlock, Outbox};
use crate::log::replica_page::PendingTruncation;
use crate::log::{Segment, check_unit, header_matches};
use crate::position::LogPosition;
use ringmq_schema::record::UnitHeader;
use ringmq_schema::replicate::ReplicateFetchAnswer;
use std::collections::VecDeque;
use std::rc::Rc;

/// One replication response whose data is not durable yet.
#[derive(Debug)]
struct ReplicatedWrite {
    number: u64,
    position: LogPosition,
    /// The data, until it is submitted to the device.
    block: Option<Rc<LogBlock>>,
    is_done: bool,
    /// There is nothing to write between `position` and `next`. After a crash that looks like a
    /// torn tail, so it is done when the replica page says that the log continues after the gap.
    is_gap: bool,
    /// The block is corrupt at the master. Once it is written, it counts as a gap.
    is_corrupt: bool,
    /// Where the log continues after it.
    next_position: LogPosition,
    /// The master's send time, which the acknowledgement echoes. `None`: that connection is closed.
    master_sent_us: Option<u64>,
    received_us: u64,
}

/// The replication responses that are not durable yet, in log order.
#[derive(Debug)]
pub(super) struct ReplicatedWriteQueue {
    writes: VecDeque<ReplicatedWrite>,
    next_number: u64,
    flushed: LogPosition,
}

impl ReplicatedWriteQueue {
    pub(super) fn new(end: LogPosition) -> ReplicatedWriteQueue {
        ReplicatedWriteQueue { writes: VecDeque::new(), next_number: 0, flushed: end }
    }

    /// The log position up to which everything is durable.
    pub(super) fn flushed(&self) -> LogPosition {
        self.flushed
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Number of responses that are not durable.
    pub(super) fn len(&self) -> usize {
        self.writes.len()
    }

    /// Adds a response. Without a block there is nothing to write.
    pub(super) fn push(
        &mut self,
        position: LogPosition,
        block: Option<Rc<LogBlock>>,
        next: LogPosition,
        sent_us: u64,
        received_us: u64,
    ) {
        let end = self.writes.back().map_or(self.flushed, |last| last.next_position);
        assert!(position == end && next >= end, "a slave writes only where its log ends");
        let number = self.next_number;
        let is_gap = block.is_none() && next > position;
        let is_done = block.is_none() && !is_gap;
        self.next_number += 1;
        let sent_us = Some(sent_us);
        let is_corrupt = false;
        let write = ReplicatedWrite {
            number,
            position,
            block,
            is_done,
            is_gap,
            is_corrupt,
            next_position: next,
            master_sent_us: sent_us,
            received_us,
        };
        self.writes.push_back(write);
    }

    /// Marks the block of the last response as corrupt.
    fn mark_corrupt(&mut self) {
        self.writes.back_mut().expect("an answer was added").is_corrupt = true;
    }

    /// If a gap comes next: the end of what is durable after it.
    pub(super) fn durable_end_after_gap(&self) -> Option<LogPosition> {
        self.writes.front().filter(|write| write.is_gap)?;
        let durable = self.writes.iter().take_while(|write| write.is_gap || write.is_done);
        durable.last().map(|write| write.next_position)
    }

    /// Completes the gaps up to `end`, which the replica page now records as durable.
    pub(super) fn complete_gaps(&mut self, end: LogPosition) {
        let gaps =
            self.writes.iter_mut().filter(|write| write.is_gap && write.next_position <= end);
        gaps.for_each(|gap| gap.is_done = true);
    }

    /// Sets where a log continues that has no segment yet, or was truncated.
    pub(super) fn begin_at(&mut self, position: LogPosition) {
        // Without a segment, only heartbeats can wait here.
        self.writes
            .iter_mut()
            .for_each(|write| (write.position, write.next_position) = (position, position));
        self.flushed = position;
    }

    /// Drops the writes that were not submitted to the device. Returns where the log ends without
    /// them.
    pub(super) fn drop_unsubmitted(&mut self, mut end: LogPosition) -> LogPosition {
        while let Some(write) = self.writes.pop_back_if(|write| write.block.is_some()) {
            end = write.position;
        }
        end
    }

    /// Clears the send times of the queued responses, because their connection was closed.
    pub(super) fn clear_send_times(&mut self) {
        self.writes.iter_mut().for_each(|write| write.master_sent_us = None);
    }

    /// Submits the writes whose segments are ready. A learner has more credits than writes may be in
    /// flight.
    fn submit(&mut self, segments: &VecDeque<Segment>, out: &mut Vec<Action>) {
        for write in self.writes.iter_mut().take(CREDITS).filter(|write| write.block.is_some()) {
            let within = |segment: &&Segment| segment.range().contains(&write.position);
            if !segments.iter().rev().find(within).is_some_and(|segment| segment.is_created) {
                return;
            }
            let Some(block) = write.block.take() else { return };
            let position = write.position.0;
            out.push(Action::Write { write: write.number, position, block, durable: true });
        }
    }

    fn complete(&mut self, number: u64) {
        if let Some(write) = self.writes.iter_mut().find(|write| write.number == number) {
            (write.is_done, write.is_gap) = (!write.is_corrupt, write.is_corrupt);
        }
    }

    /// Removes the oldest response if it is durable.
    fn pop_durable(&mut self) -> Option<ReplicatedWrite> {
        let write = self.writes.pop_front_if(|write| write.is_done)?;
        self.flushed = write.next_position;
        Some(write)
    }
}

impl SlaveShard {
    /// Appends a response with units, a gap, or nothing. On an error, none of it is appended.
    pub(super) fn append_response(
        &mut self,
        response: &ReplicateFetchAnswer<'_>,
        run: &[u8],
        out: &mut Outbox,
    ) -> Result<(), String> {
        let position = LogPosition(response.position());
        let gap = response.gap_bytes();
        if run.is_empty() && gap == 0 {
            self.writes.push(
                self.received_end,
                None,
                self.received_end,
                response.sent_us(),
                self.now.mono_us,
            );
            return Ok(());
        }
        if position != self.received_end {
            return Err(format!(
                "it sent position {position} where {} comes next",
                self.received_end
            ));
        }
        let segment = self.segment_for(response, out)?;
        let next = if gap > 0 {
            if gap > segment.range().end - position || !gap.is_multiple_of(BLOCK_BYTES as u64) {
                return Err(format!("a gap of {gap} bytes at {position} does not fit its segment"));
            }
            if !run.is_empty() && run.len() as u64 != gap {
                return Err(format!("a gap of {gap} bytes at {position} comes with {}", run.len()));
            }
            position + gap
        } else {
            let (is_full, epoch) = self.verify_units(segment, run)?;
            // With a unit of the next master it has everything that this one began with.
            self.has_crashed &= epoch == self.epoch;
            assert!(epoch >= self.epoch, "epochs never fall within a log");
            self.epoch = epoch;
            self.metrics.replicated_bytes += run.len() as u64;
            self.metrics.unit_bytes += run.len() as u64;
            if is_full { segment.range().end } else { position + run.len() as u64 }
        };
        let block = (!run.is_empty()).then(|| {
            let mut block = self.readers.allocate(run.len());
            block.put(0, run);
            Rc::new(block)
        });
        self.received_end = next;
        self.writes.push(position, block.clone(), next, response.sent_us(), self.now.mono_us);
        if gap > 0 && block.is_some() {
            // Readers read it back from the disk, like any other corrupt range.
            self.writes.mark_corrupt();
        } else {
            self.apply_queue.push(position..next, block);
        }
        self.writes.submit(&self.segments, &mut out.actions);
        Ok(())
    }

    /// Returns the segment of a response, and creates it if needed.
    fn segment_for(
        &mut self,
        response: &ReplicateFetchAnswer<'_>,
        out: &mut Outbox,
    ) -> Result<Segment, String> {
        let base = response.segment();
        let bytes = response.segment_bytes();
        let position = response.position();
        let end = base.checked_add(bytes).filter(|_| bytes <= 1 << 40).unwrap_or(0);
        let is_aligned =
            [base, bytes, position].iter().all(|n| n.is_multiple_of(BLOCK_BYTES as u64));
        if !is_aligned || position < base || position >= end {
            return Err(format!("a segment of {bytes} bytes at {base} does not have {position}"));
        }
        let overlaps = |last: &&Segment| (last.base..last.end()).contains(&base);
        let last = self.segments.back().filter(overlaps).map(|last| (last.base, last.bytes));
        if let Some((from, own)) = last.filter(|last| *last != (base, bytes)) {
            // One of the two files was shortened. The master has all that is in this one.
            self.schedule_truncation(PendingTruncation::Truncate(from), out);
            return Err(format!(
                "segment {from} has {own} bytes here and another length there: it is replicated again"
            ));
        }
        if let Some(known) = self.segments.iter().rev().find(|segment| segment.base == base) {
            return match known.bytes == bytes {
                true => Ok(*known),
                false => {
                    Err(format!("segment {base} has {bytes} bytes there, {} here", known.bytes))
                }
            };
        }
        let last = self.segments.back().copied();
        if last.is_some_and(|last| last.end() != base) {
            return Err(format!("segment {base} does not adjoin the last one"));
        }
        let number = last.map_or(0, |last| last.number + 1);
        let segment = Segment {
            number,
            base,
            bytes,
            is_created: false,
            is_creation_requested: true,
            index: None,
        };
        self.segments.push_back(segment);
        // Segments are created one at a time, in order.
        match last.is_none_or(|last| last.is_created) {
            true => out.actions.push(Action::MakeSegment { base, bytes }),
            false => self.segments.back_mut().expect("it was added").is_creation_requested = false,
        }
        Ok(segment)
    }

    /// Verifies all units of a run before any is accepted. Returns whether they fill their segment,
    /// and the epoch of the last one.
    fn verify_units(&self, segment: Segment, run: &[u8]) -> Result<(bool, u32), String> {
        let log_id = self.config.log_id;
        let shard = u32::from(self.config.shard);
        let mut epoch = self.epoch;
        let mut at = 0;
        let mut is_full = false;
        while at < run.len() {
            let position = self.received_end + at as u64;
            let corrupt = |reason: &'static str| {
                Err::<(bool, u32), _>(format!("the unit at {position} is corrupt: {reason}"))
            };
            let Some(header) = UnitHeader::read(&run[at..]) else {
                return corrupt("its header checksum does not match");
            };
            let bytes = header.unit_bytes.get() as usize;
            if !header_matches(header, log_id, shard, position.0) || header.epoch.get() < epoch {
                return corrupt("it is of another log, position or epoch");
            }
            let fits = bytes > 0 && bytes.is_multiple_of(BLOCK_BYTES);
            let Some(unit) = run.get(at..at + bytes).filter(|_| fits) else {
                return corrupt("its length does not fit");
            };
            if position + bytes as u64 > segment.range().end {
                return corrupt("it is longer than the rest of its segment");
            }
            is_full = match check_unit(unit, true) {
                Ok(is_last) => is_last,
                Err(WRITTEN_BY_NEWER_VERSION) => {
                    return Err(format!(
                        "the unit at {position} cannot be read: {WRITTEN_BY_NEWER_VERSION}"
                    ));
                }
                Err(reason) => return corrupt(reason),
            };
            epoch = header.epoch.get();
            at += bytes;
            if is_full && at < run.len() {
                return corrupt("more follows the end of its segment");
            }
        }
        Ok((is_full || self.received_end + run.len() as u64 == segment.range().end, epoch))
    }

    /// Handles a completed write: acknowledges what is durable, so that the master may send more.
    pub(super) fn on_write_complete(&mut self, write: u64, out: &mut Outbox) {
        self.writes.complete(write);
        self.ack_durable_to_master(out);
    }

    /// Acknowledges each response that is durable with everything before it.
    pub(super) fn ack_durable_to_master(&mut self, out: &mut Outbox) {
        while let Some(write) = self.writes.pop_durable() {
            let write_us = self.now.mono_us.saturating_sub(write.received_us);
            // If its connection is closed, it frees a credit on the next one.
            self.ack_and_request_more(write.master_sent_us.unwrap_or(0), write_us, out);
        }
        if let Some(learner) = &mut self.learner {
            learner.record_flushed(self.writes.flushed(), self.master.watermark, self.now);
            self.writes.submit(&self.segments, &mut out.actions);
        }
        if self.doubt_ends_at.take_if(|end| *end <= self.writes.flushed()).is_some() {
            self.is_in_doubt = false;
        }
    }

    pub(super) fn on_segment_ready(
        &mut self,
        base: u64,
        result: Result<(), DiskError>,
        out: &mut Outbox,
    ) {
        match result {
            Ok(()) => {
                self.segment_failure = None;
                if let Some(segment) = self.segments.iter_mut().find(|s| s.base == base) {
                    segment.is_created = true;
                }
                self.create_next_segment(out);
                self.writes.submit(&self.segments, &mut out.actions);
            }
            // Most likely the disk is full. The master sends no more than its credits allow.
            Err(error) => {
                self.segment_retry_us = Some(self.now.mono_us + SEGMENT_RETRY_US);
                self.segment_failure = Some(error.to_string());
            }
        }
    }

    fn create_next_segment(&mut self, out: &mut Outbox) {
        if let Some(segment) = self.segments.iter_mut().find(|segment| !segment.is_created) {
            segment.is_creation_requested = true;
            out.actions.push(Action::MakeSegment { base: segment.base, bytes: segment.bytes });
        }
    }

    pub(super) fn retry_segment(&mut self, out: &mut Outbox) {
        if self.segment_retry_us.take_if(|due| self.now.mono_us >= *due).is_some() {
            self.create_next_segment(out);
        }
    }
}
