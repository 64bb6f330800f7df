//! Takes write units from the master, and writes them.

use crate::follow::{Follower, RETRY_US};
use crate::format::NEWER;
use crate::log::replica_page::Task;
use crate::log::{Segment, check_unit, is_of};
use crate::position::LogPosition;
use crate::seam::{Action, BLOCK_BYTES, Block, DiskError, Memory, Outbox};
use ringmq_schema::record::UnitHeader;
use ringmq_schema::replicate::ReplicateFetchAnswer;
use std::collections::VecDeque;
use std::rc::Rc;

/// One answer of the master, on its way to the disk.
#[derive(Debug)]
struct Write<B> {
    number: u64,
    position: LogPosition,
    /// Until it is handed to the device.
    block: Option<Rc<B>>,
    is_done: bool,
    /// There is nothing to write between `position` and `next`. After a crash that looks like a torn
    /// tail, so it is done when the replica page says that the log goes on behind it.
    is_gap: bool,
    /// The block is corrupt at the master. Once it is written, it counts as a gap.
    is_corrupt: bool,
    /// Where the log continues after it.
    next: LogPosition,
    /// From the answer; the acknowledgement repeats it. `None`: that connection is closed.
    sent_us: Option<u64>,
}

/// All answers that are not durable, in the order of the log.
#[derive(Debug)]
pub(super) struct Writes<B> {
    writes: VecDeque<Write<B>>,
    next_number: u64,
    flushed: LogPosition,
}

impl<B: Block> Writes<B> {
    pub(super) fn new(end: LogPosition) -> Writes<B> {
        Writes { writes: VecDeque::new(), next_number: 0, flushed: end }
    }

    /// End of what is durable.
    pub(super) fn flushed(&self) -> LogPosition {
        self.flushed
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Number of answers that are not durable.
    pub(super) fn len(&self) -> usize {
        self.writes.len()
    }

    /// Adds an answer. Without a block there is nothing to write.
    pub(super) fn push(
        &mut self,
        position: LogPosition,
        block: Option<Rc<B>>,
        next: LogPosition,
        sent_us: u64,
    ) {
        let end = self.writes.back().map_or(self.flushed, |last| last.next);
        assert!(position == end && next >= end, "a slave writes only where its log ends");
        let (number, is_gap) = (self.next_number, block.is_none() && next > position);
        let is_done = block.is_none() && !is_gap;
        self.next_number += 1;
        let sent_us = Some(sent_us);
        let is_corrupt = false;
        let write = Write { number, position, block, is_done, is_gap, is_corrupt, next, sent_us };
        self.writes.push_back(write);
    }

    /// The block of the last answer is corrupt.
    fn mark_corrupt(&mut self) {
        self.writes.back_mut().expect("an answer was added").is_corrupt = true;
    }

    /// If a gap comes next: the end of what is durable after it.
    pub(super) fn end_after_gap(&self) -> Option<LogPosition> {
        self.writes.front().filter(|write| write.is_gap)?;
        let durable = self.writes.iter().take_while(|write| write.is_gap || write.is_done);
        durable.last().map(|write| write.next)
    }

    /// The replica page says that the log is durable up to `end`.
    pub(super) fn pass_gaps(&mut self, end: LogPosition) {
        let gaps = self.writes.iter_mut().filter(|write| write.is_gap && write.next <= end);
        gaps.for_each(|gap| gap.is_done = true);
    }

    /// A log without a segment begins here.
    pub(super) fn begin_at(&mut self, position: LogPosition) {
        // Without a segment, only heartbeats can wait here.
        self.writes
            .iter_mut()
            .for_each(|write| (write.position, write.next) = (position, position));
        self.flushed = position;
    }

    /// Forgets what was not handed to the device. Returns where the log ends without it.
    pub(super) fn drop_waiting(&mut self, mut end: LogPosition) -> LogPosition {
        while let Some(write) = self.writes.pop_back_if(|write| write.block.is_some()) {
            end = write.position;
        }
        end
    }

    /// The connection was closed that brought these answers.
    pub(super) fn forget_askers(&mut self) {
        self.writes.iter_mut().for_each(|write| write.sent_us = None);
    }

    /// Hands to the device what lies in segments that are ready.
    fn submit(&mut self, segments: &VecDeque<Segment>, out: &mut Vec<Action<B>>) {
        for write in self.writes.iter_mut().filter(|write| write.block.is_some()) {
            let within = |segment: &&Segment| segment.range().contains(&write.position);
            if !segments.iter().rev().find(within).is_some_and(|segment| segment.ready) {
                return;
            }
            let Some(block) = write.block.take() else { return };
            let (write, position) = (write.number, write.position.0);
            out.push(Action::Write { write, position, block, durable: true });
        }
    }

    fn ended(&mut self, number: u64) {
        if let Some(write) = self.writes.iter_mut().find(|write| write.number == number) {
            (write.is_done, write.is_gap) = (!write.is_corrupt, write.is_corrupt);
        }
    }

    /// Takes the next answer that is durable with everything before it. Returns its time.
    fn next_durable(&mut self) -> Option<Option<u64>> {
        let write = self.writes.pop_front_if(|write| write.is_done)?;
        self.flushed = write.next;
        Some(write.sent_us)
    }
}

impl<M: Memory> Follower<M> {
    /// Takes an answer that brings units, a gap, or nothing. An error names what is wrong with it;
    /// then nothing of it was taken.
    pub(super) fn take(
        &mut self,
        answer: &ReplicateFetchAnswer<'_>,
        run: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Result<(), String> {
        let (position, gap) = (LogPosition(answer.position()), answer.gap_bytes());
        if run.is_empty() && gap == 0 {
            self.writes.push(self.next, None, self.next, answer.sent_us());
            return Ok(());
        }
        if position != self.next {
            return Err(format!("it sent position {position} where {} comes next", self.next));
        }
        let segment = self.segment_for(answer, out)?;
        let next = if gap > 0 {
            if gap > segment.range().end - position || !gap.is_multiple_of(BLOCK_BYTES as u64) {
                return Err(format!("a gap of {gap} bytes at {position} does not fit its segment"));
            }
            if !run.is_empty() && run.len() as u64 != gap {
                return Err(format!("a gap of {gap} bytes at {position} comes with {}", run.len()));
            }
            position + gap
        } else {
            let (is_full, epoch) = self.check(segment, run)?;
            // With a unit of the next master it has everything that this one began with.
            self.has_crashed &= epoch == self.epoch;
            assert!(epoch >= self.epoch, "epochs never fall within a log");
            self.epoch = epoch;
            self.figures.replicated_bytes += run.len() as u64;
            self.figures.unit_bytes += run.len() as u64;
            if is_full { segment.range().end } else { position + run.len() as u64 }
        };
        let block = (!run.is_empty()).then(|| {
            let mut block = self.readers.allocate(run.len());
            block.put(0, run);
            Rc::new(block)
        });
        self.next = next;
        self.writes.push(position, block.clone(), next, answer.sent_us());
        if gap > 0 && block.is_some() {
            // Readers read it back from the disk, like any other corrupt range.
            self.writes.mark_corrupt();
        } else {
            self.passing.push((position, next), block);
        }
        self.writes.submit(&self.segments, &mut out.actions);
        Ok(())
    }

    /// The segment of an answer. It is made if it does not exist.
    fn segment_for(
        &mut self,
        answer: &ReplicateFetchAnswer<'_>,
        out: &mut Outbox<M::Block>,
    ) -> Result<Segment, String> {
        let (base, bytes, position) = (answer.segment(), answer.segment_bytes(), answer.position());
        let end = base.checked_add(bytes).filter(|_| bytes <= 1 << 40).unwrap_or(0);
        let is_whole = [base, bytes, position].iter().all(|n| n.is_multiple_of(BLOCK_BYTES as u64));
        if !is_whole || position < base || position >= end {
            return Err(format!("a segment of {bytes} bytes at {base} does not have {position}"));
        }
        let overlaps = |last: &&Segment| (last.base..last.end()).contains(&base);
        let last = self.segments.back().filter(overlaps).map(|last| (last.base, last.bytes));
        if let Some((from, own)) = last.filter(|last| *last != (base, bytes)) {
            // One of the two files was shortened. The master has all that is in this one.
            self.truncate(Task::Cut(from), out);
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
        let segment = Segment { number, base, bytes, ready: false, asked: true, index: None };
        self.segments.push_back(segment);
        // Segments are made one at a time, in order.
        match last.is_none_or(|last| last.ready) {
            true => out.actions.push(Action::MakeSegment { base, bytes }),
            false => self.segments.back_mut().expect("it was added").asked = false,
        }
        Ok(segment)
    }

    /// Checks whole units before any of them counts. Returns whether they fill their segment, and the
    /// epoch of the last one.
    fn check(&self, segment: Segment, run: &[u8]) -> Result<(bool, u32), String> {
        let (log_id, shard) = (self.config.log_id, u32::from(self.config.shard));
        let mut epoch = self.epoch;
        let (mut at, mut is_full) = (0, false);
        while at < run.len() {
            let position = self.next + at as u64;
            let wrong = |what: &'static str| {
                Err::<(bool, u32), _>(format!("the unit at {position} is corrupt: {what}"))
            };
            let Some(header) = UnitHeader::read(&run[at..]) else {
                return wrong("its header checksum does not match");
            };
            let bytes = header.unit_bytes.get() as usize;
            if !is_of(header, log_id, shard, position.0) || header.epoch.get() < epoch {
                return wrong("it is of another log, position or epoch");
            }
            let fits = bytes > 0 && bytes.is_multiple_of(BLOCK_BYTES);
            let Some(unit) = run.get(at..at + bytes).filter(|_| fits) else {
                return wrong("its length does not fit");
            };
            if position + bytes as u64 > segment.range().end {
                return wrong("it is longer than the rest of its segment");
            }
            is_full = match check_unit(unit, true) {
                Ok(is_last) => is_last,
                Err(NEWER) => {
                    return Err(format!("the unit at {position} cannot be read: {NEWER}"));
                }
                Err(what) => return wrong(what),
            };
            epoch = header.epoch.get();
            at += bytes;
            if is_full && at < run.len() {
                return wrong("more follows the end of its segment");
            }
        }
        Ok((is_full || self.next + run.len() as u64 == segment.range().end, epoch))
    }

    /// A write ended: the master learns what is durable, and may send more.
    pub(super) fn written(&mut self, write: u64, out: &mut Outbox<M::Block>) {
        self.writes.ended(write);
        self.acknowledge(out);
    }

    /// Acknowledges each answer that is durable with everything before it.
    pub(super) fn acknowledge(&mut self, out: &mut Outbox<M::Block>) {
        while let Some(sent_us) = self.writes.next_durable() {
            // If its connection is closed, it made room for an answer on the next one.
            self.ask_for_more(sent_us.unwrap_or(0), out);
        }
        if self.sure_from.take_if(|end| *end <= self.writes.flushed()).is_some() {
            self.is_in_doubt = false;
        }
    }

    pub(super) fn segment_ready(
        &mut self,
        base: u64,
        result: Result<(), DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        match result {
            Ok(()) => {
                self.segment_failure = None;
                if let Some(segment) = self.segments.iter_mut().find(|s| s.base == base) {
                    segment.ready = true;
                }
                self.make_next(out);
                self.writes.submit(&self.segments, &mut out.actions);
            }
            // Most likely the disk is full. The master sends no more than was asked for.
            Err(error) => {
                self.segment_retry_us = Some(self.now.mono_us + RETRY_US);
                self.segment_failure = Some(error.to_string());
            }
        }
    }

    fn make_next(&mut self, out: &mut Outbox<M::Block>) {
        if let Some(segment) = self.segments.iter_mut().find(|segment| !segment.ready) {
            segment.asked = true;
            out.actions.push(Action::MakeSegment { base: segment.base, bytes: segment.bytes });
        }
    }

    pub(super) fn retry_segment(&mut self, out: &mut Outbox<M::Block>) {
        if self.segment_retry_us.take_if(|due| self.now.mono_us >= *due).is_some() {
            self.make_next(out);
        }
    }
}
