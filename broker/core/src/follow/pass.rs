//! Passes units on to the tables for readers, once all replicas have them.
//!
//! Units wait in memory until then. The watermark follows within a round trip, unless another slave is
//! slow: what would take too much memory is read from the disk again when its turn comes. So is what
//! lies above the last known watermark when the shard is opened.

use crate::follow::Follower;
use crate::log::salvage::{Salvage, Salvaged};
use crate::log::{Segment, check_unit, is_of};
use crate::position::LogPosition;
use crate::reads::{Owner, ReadId};
use crate::seam::{Action, BLOCK_BYTES, Block, DiskError, Memory, Outbox};
use ringmq_schema::record::UnitHeader;
use std::collections::VecDeque;
use std::rc::Rc;

/// Most bytes that wait in memory: twice what a master sends ahead of its acknowledgement.
const WAITING_BYTES: usize = 16 << 20;
/// Bytes read at once, unless a unit is longer.
const READ_BYTES: u64 = 1 << 20;
/// Pause after a read that failed.
const RETRY_US: u64 = 1_000_000;

/// Units that came together, or a hole.
#[derive(Debug)]
struct Run<B> {
    position: LogPosition,
    next: LogPosition,
    /// `None`: a hole.
    block: Option<Rc<B>>,
    /// Some of it was passed on.
    is_begun: bool,
}

/// The read under way.
#[derive(Debug)]
struct Read {
    number: u64,
    position: LogPosition,
    /// The log was durable up to there when the read began. What was written meanwhile may be missing in
    /// it, and is read again.
    until: LogPosition,
}

/// Units that wait for the high watermark before the tables for readers get them.
#[derive(Debug)]
pub(super) struct Passing<B> {
    runs: VecDeque<Run<B>>,
    bytes: usize,
    read: Option<Read>,
    retry_us: u64,
}

impl<B: Block> Passing<B> {
    pub(super) fn new() -> Passing<B> {
        Passing { runs: VecDeque::new(), bytes: 0, read: None, retry_us: 0 }
    }

    /// Adds what was just taken from the master. Without a block it is a hole.
    pub(super) fn push(
        &mut self,
        (position, next): (LogPosition, LogPosition),
        block: Option<Rc<B>>,
    ) {
        let bytes = block.as_ref().map_or(0, |block| block.bytes().len());
        if self.bytes + bytes <= WAITING_BYTES {
            self.bytes += bytes;
            self.runs.push_back(Run { position, next, block, is_begun: false });
        }
    }

    /// Forgets runs that end at this position or before it.
    fn drop_below(&mut self, position: LogPosition) {
        while let Some(run) = self.runs.pop_front_if(|run| run.next <= position) {
            self.bytes -= run.block.map_or(0, |block| block.bytes().len());
        }
    }
}

impl<M: Memory> Follower<M> {
    /// Up to where all replicas have the log, as far as this one knows.
    pub(super) fn passed(&self) -> LogPosition {
        self.heard.watermark.max(self.page.page.watermark)
    }

    /// Hands on everything that is below the watermark by now.
    pub(super) fn pass(&mut self, out: &mut Outbox<M::Block>) {
        let end = self.writes.flushed().min(self.passed());
        let first = self.segments.front().map(|first| first.range().start);
        if let Some(first) = first.filter(|first| *first > self.readers.end()) {
            // The copy begins there.
            self.readers.skip_to(None, first);
        }
        while self.readers.end() < end && self.passing.read.is_none() {
            let at = self.readers.end();
            self.passing.drop_below(at);
            let Some(segment) = self.segment_at(at) else { return };
            match self.passing.runs.front_mut() {
                Some(run) if run.position <= at => {
                    let (position, next, block) = (run.position, run.next, run.block.clone());
                    let Some(block) = block else {
                        self.readers.lacks(at, next);
                        self.readers.skip_to(Some(segment), next);
                        continue;
                    };
                    if !std::mem::replace(&mut run.is_begun, true) {
                        self.readers.keep((position, next), Some(&block));
                    }
                    self.pass_units(segment, (position, next), block.bytes(), end);
                    if self.readers.end() < next {
                        return;
                    }
                }
                _ => return self.read_again(segment, at, READ_BYTES, out),
            }
        }
    }

    fn segment_at(&self, position: LogPosition) -> Option<Segment> {
        self.segments.iter().find(|segment| segment.range().contains(&position)).copied()
    }

    /// Hands on the units of a run from where the tables end up to `end`. After the last one, the log
    /// continues at `next`.
    fn pass_units(
        &mut self,
        segment: Segment,
        (position, next): (LogPosition, LogPosition),
        run: &[u8],
        end: LogPosition,
    ) {
        let mut at = (self.readers.end() - position) as usize;
        while let Some(header) = run.get(at..).and_then(UnitHeader::read) {
            let bytes = header.unit_bytes.get() as usize;
            let after = position + (at + bytes) as u64;
            if after > end {
                return;
            }
            assert!(after <= self.passed(), "readers get no record above the high watermark");
            let next = if at + bytes == run.len() { next } else { after };
            let holes = self.readers.take(segment, &run[at..at + bytes], next);
            self.holes.extend(holes.into_iter().map(|hole| (after, hole)));
            at += bytes;
        }
    }

    fn read_again(
        &mut self,
        segment: Segment,
        at: LogPosition,
        bytes: u64,
        out: &mut Outbox<M::Block>,
    ) {
        if self.now.mono_us < self.passing.retry_us {
            return;
        }
        self.next_read += 1;
        let bytes = bytes.min(segment.range().end - at);
        let (number, until) = (self.next_read, self.writes.flushed());
        self.passing.read = Some(Read { number, position: at, until });
        self.readers.keep((at, at), None);
        let read = ReadId { owner: Owner::Replication, number: self.next_read }.code();
        out.actions.push(Action::Read { read, position: at.0, bytes: bytes as u32 });
    }

    /// Takes the end of a read, if it was one for this.
    pub(super) fn read_for_readers(
        &mut self,
        number: u64,
        result: &Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        let Some(read) = self.passing.read.take_if(|read| read.number == number) else {
            return false;
        };
        let Read { position, until, .. } = read;
        let (Ok(block), Some(segment)) = (result, self.segment_at(position)) else {
            self.passing.retry_us = self.now.mono_us + RETRY_US;
            return true;
        };
        let end = until.min(self.passed());
        let (log_id, shard) = (self.config.log_id, u32::from(self.config.shard));
        let mut at = 0;
        while position + (at as u64) < end && at < block.bytes().len() {
            let (from, rest) = (position + at as u64, &block.bytes()[at..]);
            let header = UnitHeader::read(rest).filter(|h| is_of(h, log_id, shard, from.0));
            let length = header.map_or(0, |header| header.unit_bytes.get() as usize);
            if length > rest.len() && from + length as u64 <= segment.range().end {
                self.read_again(segment, from, READ_BYTES.max(length as u64), out);
                return true;
            }
            let unit = rest.get(..length).filter(|_| length > 0);
            let checked = unit.and_then(|unit| Some((unit, check_unit(unit, true).ok()?)));
            match checked {
                Some(_) if from + length as u64 > end => break,
                Some((unit, is_last)) => {
                    let after = from + length as u64;
                    assert!(
                        after <= self.passed(),
                        "readers get no record above the high watermark"
                    );
                    let next = if is_last { segment.range().end } else { after };
                    let holes = self.readers.take(segment, unit, next);
                    self.holes.extend(holes.into_iter().map(|hole| (after, hole)));
                    if is_last {
                        break;
                    }
                    at += length;
                }
                // A hole, or damage.
                None => {
                    let after = from + BLOCK_BYTES as u64;
                    let mut salvage = Salvage { position: from.0, end: from.0 + rest.len() as u64 };
                    let has_record =
                        matches!(salvage.next((from.0, rest), after.0), Salvaged::Record(_));
                    if header.is_some() || has_record {
                        self.readers.note_corrupt(segment, from);
                    }
                    self.readers.lacks(from, after);
                    self.readers.suspect(from);
                    self.readers.skip_to(Some(segment), after);
                    at += BLOCK_BYTES;
                }
            }
        }
        true
    }
}
