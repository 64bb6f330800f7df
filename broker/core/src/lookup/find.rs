//! Finds messages by key, unique id or position, from the newest segments to the oldest, one window
//! of segments at a time.
//!
//! All segments of a window are probed at the same time. Then the records that they name are read
//! and compared, in the order of the answer.
//!
//! Invariants:
//! - a record is in the answer only after it was compared itself (key or id, topic, place), and
//!   only if a consumer could read it (promise: prefix);
//! - everything from position `before` on was examined; what could not be read is counted in
//!   `unreadable`.

use crate::context::Context;
use crate::index::{PLACE_BYTES, SegmentRows};
use crate::log::Segment;
use crate::lookup::compare::Candidate;
use crate::lookup::probe::{Places, Probe, Wanted};
use crate::lookup::request::answer_find;
use crate::lookup::{Arrived, Lookups};
use crate::request::ReplyTo;
use crate::seam::{Block, Memory, Outbox, Slice};
use ringmq_access::Caller;

/// Segments probed at the same time, a page each: 16 GiB of segments of the usual size in one round
/// of reads.
const WINDOW: usize = 64;
/// Most windows in one step, if all their pages are in memory.
const WINDOWS_A_STEP: usize = 4;
/// Rows in memory that one step examines: 0.8 MB.
const ROWS_A_STEP: usize = 100_000;
/// Most bytes of one answer; one record always fits.
pub(super) const ANSWER_BYTES: usize = 1 << 20;

/// One look-up of messages.
#[derive(Debug)]
pub(crate) struct Find<B> {
    pub(crate) asker: ReplyTo,
    pub(crate) wanted: Wanted,
    /// Only messages of this topic; 0: of any.
    pub(crate) topic: u32,
    /// Only messages that this user may read.
    pub(crate) reader: Option<Caller>,
    pub(crate) most: usize,
    pub(crate) before: u64,
    /// How many more segments may be probed.
    segments: usize,
    stage: Stage,
    probes: Vec<Probe>,
    /// Pages that are being read.
    pages: usize,
    pub(crate) candidates: Vec<Candidate<B>>,
    /// Number of candidates that were compared.
    pub(super) compared: usize,
    /// When all candidates were compared, everything from this position on was examined.
    pub(crate) floor: u64,
    pub(crate) found: Vec<Slice<B>>,
    pub(crate) bytes: usize,
    pub(crate) unreadable: u32,
    /// Nothing is left to be searched.
    pub(super) is_complete: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Window,
    Probe,
    Compare,
}

impl<B: Block> Find<B> {
    pub(crate) fn new(
        asker: ReplyTo,
        wanted: Wanted,
        topic: u32,
        most: usize,
        before: u64,
        segments: usize,
    ) -> Find<B> {
        // Only the last segment that begins at or before a position can have its record.
        let (before, segments) = match wanted {
            Wanted::At(position) => (position.saturating_add(1), 1),
            _ => (if before == 0 { u64::MAX } else { before }, segments),
        };
        Find {
            asker,
            wanted,
            topic,
            reader: None,
            most,
            before,
            segments,
            stage: Stage::Window,
            probes: Vec::new(),
            pages: 0,
            candidates: Vec::new(),
            compared: 0,
            floor: before,
            found: Vec::new(),
            bytes: 0,
            unreadable: 0,
            is_complete: false,
        }
    }

    /// Makes candidates of what the probes found. `is_there` says whether a segment still exists.
    fn collect(&mut self, is_there: impl Fn(u64) -> bool) {
        self.candidates.clear();
        self.compared = 0;
        let mut probes = std::mem::take(&mut self.probes);
        for probe in &mut probes {
            let base = probe.segment.base;
            self.segments -= 1;
            self.floor = base;
            match (probe.take(), &self.wanted) {
                (Places::These(places, is_all), _) => {
                    let positions =
                        places.iter().map(|place| base + u64::from(*place) * PLACE_BYTES);
                    self.candidates.extend(positions.map(Candidate::new));
                    if let (false, Some(last)) = (is_all, self.candidates.last()) {
                        // The rest of this segment comes before older ones.
                        self.floor = last.position();
                        break;
                    }
                }
                // The record itself shows whether there is one.
                (Places::Unreadable, Wanted::At(position)) => {
                    self.candidates.push(Candidate::new(*position));
                }
                (Places::Unreadable, _) => self.unreadable += u32::from(is_there(base)),
            }
        }
    }
}

impl<B: Block> Lookups<B> {
    /// Returns whether it ended.
    pub(super) fn run_find<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        find: &mut Find<M::Block>,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        let mut windows = 0;
        loop {
            match find.stage {
                Stage::Window => {
                    if find.found.len() >= find.most || find.bytes >= ANSWER_BYTES {
                        break;
                    }
                    if windows == WINDOWS_A_STEP {
                        self.ready.insert(number);
                        return false;
                    }
                    windows += 1;
                    if !self.open_window(cx, number, find, out) {
                        break;
                    }
                    find.stage = Stage::Probe;
                }
                Stage::Probe => {
                    if !self.scan_rows(cx, number, find, out) {
                        self.ready.insert(number);
                        return false;
                    }
                    if find.pages > 0 {
                        return false;
                    }
                    find.collect(|base| cx.log.segment_of(base).is_some());
                    find.stage = Stage::Compare;
                }
                Stage::Compare => {
                    if !self.compare(cx, number, find, out) {
                        return false;
                    }
                    find.stage = Stage::Window;
                }
            }
        }
        answer_find(cx, find, out);
        true
    }

    /// Begins to probe the next segments; returns whether there are any.
    fn open_window<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        find: &mut Find<M::Block>,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        find.before = find.before.min(cx.log.watermark());
        if let Wanted::At(position) = find.wanted
            && (position >= find.before || !position.is_multiple_of(PLACE_BYTES))
        {
            find.is_complete = true;
            return false;
        }
        let count = WINDOW.min(find.segments);
        let segments: Vec<_> = cx.log.segments_below(find.before).take(count).collect();
        if segments.is_empty() {
            let is_left = cx.log.segments_below(find.before).next().is_some();
            find.is_complete = !is_left || matches!(find.wanted, Wanted::At(_));
            return false;
        }
        let probe = |segment: Segment| match rows_of(cx, segment.base) {
            Some(_) => Probe::in_memory(segment),
            None => Probe::on_disk(segment),
        };
        find.probes = segments.into_iter().map(probe).collect();
        for part in 0..find.probes.len() {
            self.step_probe(cx, number, find, part, None, out);
        }
        true
    }

    /// Examines some rows in memory. Returns whether all of them were examined.
    fn scan_rows<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        find: &mut Find<M::Block>,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        let mut budget = ROWS_A_STEP;
        for part in 0..find.probes.len() {
            let Find { probes, wanted, before, .. } = find;
            let probe = &mut probes[part];
            if !probe.scans() {
                continue;
            }
            match rows_of(cx, probe.segment.base) {
                Some(rows) => {
                    if !probe.scan(rows, wanted, *before, &mut budget) {
                        return false;
                    }
                }
                None => {
                    probe.turn_to_disk();
                    self.step_probe(cx, number, find, part, None, out);
                }
            }
        }
        true
    }

    fn step_probe<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        find: &mut Find<M::Block>,
        part: usize,
        arrived: Option<&Arrived>,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(probe) = find.probes.get_mut(part) else { return };
        let (config, pages) = (&cx.config, &mut cx.index_pages);
        if let Some(name) = probe.step(&find.wanted, find.before, config, pages, arrived) {
            find.pages += 1;
            self.read_page(cx, number, part, name, out);
        }
    }

    /// Takes a page that was read, or cannot be.
    pub(super) fn find_page<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        find: &mut Find<M::Block>,
        part: usize,
        arrived: Arrived,
        out: &mut Outbox<M::Block>,
    ) {
        find.pages -= 1;
        self.step_probe(cx, number, find, part, Some(&arrived), out);
    }
}

/// Rows of a segment whose index is not on disk yet.
fn rows_of<M: Memory>(cx: &Context<M>, base: u64) -> Option<&SegmentRows> {
    cx.log.rows_of(base).or_else(|| cx.sealing.rows_of(base))
}
