//! Finds messages by key, unique id or position, from the newest segments to the oldest, one window
//! of segments at a time.
//!
//! All segments of a window are probed at the same time. Then the candidate records are read and
//! compared, in the order of the response.
//!
//! Invariants:
//! - a record is in the response only after it was compared itself (key or id, topic, position),
//!   and only if a consumer could read it (promise: prefix);
//! - everything from position `before` on was examined; what could not be read is counted in
//!   `unreadable`.

use crate::context::ShardContext;
use crate::index::{PLACE_BYTES, SegmentIndexRows};
use crate::interface::{BlockSlice, Outbox};
use crate::log::Segment;
use crate::lookup::compare::CandidateRecord;
use crate::lookup::probe::{LookupQuery, ProbeResult, SegmentIndexProbe};
use crate::lookup::request::respond_to_find;
use crate::lookup::{ActiveLookups, LoadedIndexPage};
use crate::request::ReplyTo;
use ringmq_access::Caller;

/// Segments probed at the same time, a page each: 16 GiB of segments of the usual size in one round
/// of reads.
const WINDOW_SEGMENTS: usize = 64;
/// Maximum windows in one step, if all their pages are in memory.
const WINDOWS_PER_STEP: usize = 4;
/// Rows in memory that one step examines: 0.8 MB.
const ROWS_PER_STEP: usize = 100_000;
/// Maximum bytes of one response; one record always fits.
pub(super) const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// A look-up in progress of messages by key, unique id or position.
#[derive(Debug)]
pub(crate) struct MessageLookup {
    pub(crate) reply_to: ReplyTo,
    pub(crate) query: LookupQuery,
    /// Only messages of this topic; 0: of any.
    pub(crate) topic: u32,
    /// Only messages that this user may read.
    pub(crate) reader: Option<Caller>,
    pub(crate) max_results: usize,
    pub(crate) before: u64,
    /// How many more segments may be probed.
    segments_left: usize,
    stage: LookupStage,
    probes: Vec<SegmentIndexProbe>,
    pages_in_flight: usize,
    pub(crate) candidates: Vec<CandidateRecord>,
    /// Number of candidates that were compared.
    pub(super) compared: usize,
    /// When all candidates were compared, everything from this position on was examined.
    pub(crate) examined_from: u64,
    pub(crate) found: Vec<BlockSlice>,
    pub(crate) bytes: usize,
    pub(crate) unreadable: u32,
    /// The record is a delayed message, which has no offset yet.
    pub(super) is_delayed: bool,
    /// Nothing is left to be searched.
    pub(super) is_complete: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LookupStage {
    SelectSegments,
    ProbeIndexes,
    CompareRecords,
}

impl MessageLookup {
    pub(crate) fn new(
        reply_to: ReplyTo,
        query: LookupQuery,
        topic: u32,
        max_results: usize,
        before: u64,
        segments: usize,
    ) -> MessageLookup {
        // Only the last segment that begins at or before a position can have its record.
        let (before, segments) = match query {
            LookupQuery::Position(position) => (position.saturating_add(1), 1),
            _ => (if before == 0 { u64::MAX } else { before }, segments),
        };
        MessageLookup {
            reply_to,
            query,
            topic,
            reader: None,
            is_delayed: false,
            max_results,
            before,
            segments_left: segments,
            stage: LookupStage::SelectSegments,
            probes: Vec::new(),
            pages_in_flight: 0,
            candidates: Vec::new(),
            compared: 0,
            examined_from: before,
            found: Vec::new(),
            bytes: 0,
            unreadable: 0,
            is_complete: false,
        }
    }

    /// Makes candidates of what the probes found. `exists` says whether a segment still exists.
    fn collect_candidates(&mut self, exists: impl Fn(u64) -> bool) {
        self.candidates.clear();
        self.compared = 0;
        let mut probes = std::mem::take(&mut self.probes);
        for probe in &mut probes {
            let base = probe.segment.base;
            self.segments_left -= 1;
            self.examined_from = base;
            match (probe.take_result(), &self.query) {
                (ProbeResult::Candidates(places, is_complete), _) => {
                    let positions =
                        places.iter().map(|place| base + u64::from(*place) * PLACE_BYTES);
                    self.candidates.extend(positions.map(CandidateRecord::new));
                    if let (false, Some(last)) = (is_complete, self.candidates.last()) {
                        // The rest of this segment comes before older ones.
                        self.examined_from = last.position();
                        break;
                    }
                }
                // Without the index, reading the position shows whether a record begins there.
                (ProbeResult::Unreadable, LookupQuery::Position(position)) => {
                    self.candidates.push(CandidateRecord::new(*position));
                }
                (ProbeResult::Unreadable, _) => self.unreadable += u32::from(exists(base)),
            }
        }
    }
}

impl ActiveLookups {
    /// Runs a message look-up until it has to wait. Returns whether it finished.
    pub(super) fn run_find(
        &mut self,
        cx: &mut ShardContext,
        lookup_id: u64,
        find: &mut MessageLookup,
        out: &mut Outbox,
    ) -> bool {
        let mut windows = 0;
        loop {
            match find.stage {
                LookupStage::SelectSegments => {
                    if find.found.len() >= find.max_results || find.bytes >= RESPONSE_BYTES_MAX {
                        break;
                    }
                    if windows == WINDOWS_PER_STEP {
                        self.yielded.insert(lookup_id);
                        return false;
                    }
                    windows += 1;
                    if !self.begin_probing_next_segments(cx, lookup_id, find, out) {
                        break;
                    }
                    find.stage = LookupStage::ProbeIndexes;
                }
                LookupStage::ProbeIndexes => {
                    if !self.scan_rows(cx, lookup_id, find, out) {
                        self.yielded.insert(lookup_id);
                        return false;
                    }
                    if find.pages_in_flight > 0 {
                        return false;
                    }
                    find.collect_candidates(|base| cx.log.segment_of(base).is_some());
                    find.stage = LookupStage::CompareRecords;
                }
                LookupStage::CompareRecords => {
                    if !self.compare_candidates(cx, lookup_id, find, out) {
                        return false;
                    }
                    find.stage = LookupStage::SelectSegments;
                }
            }
        }
        respond_to_find(cx, find, out);
        true
    }

    /// Begins to probe the next segments; returns whether there are any.
    fn begin_probing_next_segments(
        &mut self,
        cx: &mut ShardContext,
        lookup_id: u64,
        find: &mut MessageLookup,
        out: &mut Outbox,
    ) -> bool {
        find.before = find.before.min(cx.log.watermark());
        if let LookupQuery::Position(position) = find.query
            && (position >= find.before || !position.is_multiple_of(PLACE_BYTES))
        {
            find.is_complete = true;
            return false;
        }
        let count = WINDOW_SEGMENTS.min(find.segments_left);
        let segments: Vec<_> = cx.log.segments_below(find.before).take(count).collect();
        if segments.is_empty() {
            let is_left = cx.log.segments_below(find.before).next().is_some();
            find.is_complete = !is_left || matches!(find.query, LookupQuery::Position(_));
            return false;
        }
        let probe = |segment: Segment| match index_rows_in_memory(cx, segment.base) {
            Some(_) => SegmentIndexProbe::in_memory(segment),
            None => SegmentIndexProbe::on_disk(segment),
        };
        find.probes = segments.into_iter().map(probe).collect();
        for part in 0..find.probes.len() {
            self.step_probe(cx, lookup_id, find, part, None, out);
        }
        true
    }

    /// Examines some rows in memory. Returns whether all of them were examined.
    fn scan_rows(
        &mut self,
        cx: &mut ShardContext,
        lookup_id: u64,
        find: &mut MessageLookup,
        out: &mut Outbox,
    ) -> bool {
        let mut budget = ROWS_PER_STEP;
        for part in 0..find.probes.len() {
            let MessageLookup { probes, query, before, .. } = find;
            let probe = &mut probes[part];
            if !probe.is_scanning_rows() {
                continue;
            }
            match index_rows_in_memory(cx, probe.segment.base) {
                Some(rows) => {
                    if !probe.scan(rows, query, *before, &mut budget) {
                        return false;
                    }
                }
                None => {
                    probe.switch_to_disk();
                    self.step_probe(cx, lookup_id, find, part, None, out);
                }
            }
        }
        true
    }

    fn step_probe(
        &mut self,
        cx: &mut ShardContext,
        lookup_id: u64,
        find: &mut MessageLookup,
        part: usize,
        loaded: Option<&LoadedIndexPage>,
        out: &mut Outbox,
    ) {
        let Some(probe) = find.probes.get_mut(part) else { return };
        let config = &cx.config;
        let pages = &mut cx.index_pages;
        if let Some(name) = probe.step(&find.query, find.before, config, pages, loaded) {
            find.pages_in_flight += 1;
            self.read_page(cx, lookup_id, part, name, out);
        }
    }

    /// Continues a probe with the result of its page read.
    pub(super) fn resume_probe(
        &mut self,
        cx: &mut ShardContext,
        lookup_id: u64,
        find: &mut MessageLookup,
        part: usize,
        loaded: LoadedIndexPage,
        out: &mut Outbox,
    ) {
        find.pages_in_flight -= 1;
        self.step_probe(cx, lookup_id, find, part, Some(&loaded), out);
    }
}

/// Rows of a segment whose index is not on disk yet.
fn index_rows_in_memory(cx: &ShardContext, base: u64) -> Option<&SegmentIndexRows> {
    cx.log.index_rows_in_memory(base).or_else(|| cx.sealing.rows_of(base))
}
