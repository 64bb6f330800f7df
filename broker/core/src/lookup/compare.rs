//! Reads the candidate records that the probes found, and compares them with the query.

use crate::context::ShardContext;
use crate::interface::{BLOCK_BYTES, BlockSlice, LogBlock, Outbox};
use crate::lookup::ActiveLookups;
use crate::lookup::find::{MessageLookup, RESPONSE_BYTES_MAX};
use crate::lookup::probe::LookupQuery;
use crate::peer::QueueId;
use ringmq_schema::limits::RECORD_BYTES_MAX;
use ringmq_schema::names::RETRY_PREFIX;
use ringmq_schema::record::{self, HEADER_BYTES, RecordKind};
use std::rc::Rc;

/// Maximum number of records that are read at the same time.
const RECORDS_AHEAD: usize = 16;
/// Bytes read for a record of unknown length: most records are not longer.
const INITIAL_READ_BYTES: u64 = 8192;

/// A record that may match the query.
#[derive(Debug)]
pub(crate) struct CandidateRecord {
    position: u64,
    state: CandidateState,
}

#[derive(Debug)]
enum CandidateState {
    /// Not read yet; with its length, if that is known.
    Unread(Option<u32>),
    Reading(Option<u32>),
    Loaded(BlockSlice),
    Unreadable,
}

enum CandidateMatch {
    Match,
    Mismatch,
    Unreadable,
}

impl CandidateRecord {
    /// The record at a position, which must be read.
    pub(crate) fn new(position: u64) -> CandidateRecord {
        CandidateRecord { position, state: CandidateState::Unread(None) }
    }

    pub(crate) fn position(&self) -> u64 {
        self.position
    }
}

impl MessageLookup {
    /// Stores the result of a candidate's read; `block` is `None` if it failed.
    pub(super) fn complete_log_read(
        &mut self,
        part: usize,
        start: u64,
        block: Option<Rc<LogBlock>>,
    ) {
        let Some(candidate) = self.candidates.get_mut(part) else { return };
        let CandidateState::Reading(known_length) = candidate.state else { return };
        candidate.state = match block {
            None => CandidateState::Unreadable,
            Some(block) => slice_record(&block, start, candidate.position, known_length),
        };
    }
}

/// Finds the record at a position in a block that was read from `start` on.
fn slice_record(
    block: &Rc<LogBlock>,
    start: u64,
    position: u64,
    known_length: Option<u32>,
) -> CandidateState {
    let from = (position - start) as usize;
    let Some(bytes) = block.bytes().get(from..) else { return CandidateState::Unreadable };
    let Some(length) = record_length(bytes) else { return CandidateState::Unreadable };
    match (known_length, bytes.len() >= length as usize) {
        (_, true) => {
            let range = from as u32..from as u32 + length;
            CandidateState::Loaded(BlockSlice { block: Rc::clone(block), range })
        }
        (None, false) => CandidateState::Unread(Some(length)),
        (Some(_), false) => CandidateState::Unreadable,
    }
}

/// The length in the header of the record at the beginning of `bytes`, if a record can be that
/// long.
fn record_length(bytes: &[u8]) -> Option<u32> {
    let length = u32::from_le_bytes(*bytes.first_chunk::<4>()?);
    (HEADER_BYTES..=RECORD_BYTES_MAX).contains(&(length as usize)).then_some(length)
}

impl ActiveLookups {
    /// Reads and compares candidates. Returns whether the response is full or all were compared.
    pub(super) fn compare_candidates(
        &mut self,
        cx: &mut ShardContext,
        lookup_id: u64,
        find: &mut MessageLookup,
        out: &mut Outbox,
    ) -> bool {
        while find.compared < find.candidates.len() {
            if find.found.len() >= find.max_results || find.bytes >= RESPONSE_BYTES_MAX {
                return true;
            }
            let at = find.compared;
            let ahead = (at + RECORDS_AHEAD).min(find.candidates.len());
            for part in at..ahead {
                // Long records are read one at a time.
                match find.candidates[part].state {
                    CandidateState::Unread(Some(_)) if part > at => {}
                    CandidateState::Unread(known_length) => {
                        self.load_candidate_record(cx, lookup_id, find, part, known_length, out)
                    }
                    _ => {}
                }
            }
            let CandidateRecord { position, state } = &mut find.candidates[at];
            let position = *position;
            let verdict = match std::mem::replace(state, CandidateState::Unreadable) {
                CandidateState::Loaded(slice) => {
                    let verdict = match_record(cx, find, position, &slice);
                    let bytes = slice.range.len();
                    if matches!(verdict, CandidateMatch::Match)
                        && !find.found.is_empty()
                        && find.bytes + bytes > RESPONSE_BYTES_MAX
                    {
                        // This record is left for the next response.
                        find.bytes = RESPONSE_BYTES_MAX;
                        return true;
                    }
                    if matches!(verdict, CandidateMatch::Match) {
                        find.bytes += bytes;
                        find.found.push(slice);
                    }
                    verdict
                }
                // The record expired: its segment is gone, or a hole is there.
                CandidateState::Unreadable
                    if cx.log.segment_of(position).is_none()
                        || cx.state.holes.contains(position) =>
                {
                    CandidateMatch::Mismatch
                }
                CandidateState::Unreadable => CandidateMatch::Unreadable,
                pending => {
                    *state = pending;
                    return false;
                }
            };
            find.unreadable += u32::from(matches!(verdict, CandidateMatch::Unreadable));
            find.before = position;
            find.compared += 1;
        }
        find.before = find.examined_from;
        true
    }

    /// Takes a record from memory, or begins to read it.
    fn load_candidate_record(
        &mut self,
        cx: &mut ShardContext,
        lookup_id: u64,
        find: &mut MessageLookup,
        part: usize,
        known_length: Option<u32>,
        out: &mut Outbox,
    ) {
        let candidate = &mut find.candidates[part];
        let position = candidate.position;
        let in_memory = cx.log.tail.slice(position, HEADER_BYTES as u32).and_then(|head| {
            let bytes = &head.block.bytes()[head.range.start as usize..];
            cx.log.tail.slice(position, record_length(bytes)?)
        });
        if let Some(slice) = in_memory {
            candidate.state = CandidateState::Loaded(slice);
            return;
        }
        let block = BLOCK_BYTES as u64;
        let start = position - position % block;
        let Some(segment) = cx.log.segment_of(position) else {
            candidate.state = CandidateState::Unreadable;
            return;
        };
        let needed = match known_length {
            Some(length) => (position + u64::from(length)).next_multiple_of(block),
            None => start + INITIAL_READ_BYTES,
        };
        let end = needed.min(segment.end()).min(cx.log.flushed().next_multiple_of(block));
        candidate.state = CandidateState::Reading(known_length);
        self.read_log(cx, lookup_id, part, start, (end - start) as u32, out);
    }
}

/// Whether a record matches the query and consumers can see it.
fn match_record(
    cx: &ShardContext,
    find: &MessageLookup,
    position: u64,
    slice: &BlockSlice,
) -> CandidateMatch {
    let Ok((_, Some(found))) = record::read_at(slice.bytes(), 0) else {
        return CandidateMatch::Unreadable;
    };
    let header = found.header;
    if found.check_header().is_err() || header.position.get() != position {
        return CandidateMatch::Unreadable;
    }
    let kind = if find.is_delayed { RecordKind::Timer } else { RecordKind::Message };
    if header.prefix.kind != kind as u8 {
        return CandidateMatch::Mismatch;
    }
    let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
    let offset = header.offset.get();
    // Both sides of a move report the message. The client's route names one of them.
    let is_moving =
        cx.state.registry.moves(id.topic).is_some_and(|it| it.move_by_queue(id.queue).is_some());
    let is_stored =
        || cx.state.queues.get(id).is_some_and(|q| (q.min_offset..q.visible_end).contains(&offset));
    // The delayed messages of applications stay hidden until they are due.
    let is_retry = || {
        cx.state
            .registry
            .topic(id.topic)
            .is_some_and(|it| it.settings.name.starts_with(RETRY_PREFIX))
    };
    let is_visible = (is_moving || cx.readable_next_offset(id).is_ok())
        && if find.is_delayed { is_retry() } else { is_stored() };
    if !is_visible || find.topic != 0 && find.topic != id.topic {
        return CandidateMatch::Mismatch;
    }
    if find.reader.as_ref().is_some_and(|reader| !cx.may_read(reader, &found)) {
        return CandidateMatch::Mismatch;
    }
    match &find.query {
        LookupQuery::Position(_) => CandidateMatch::Match,
        LookupQuery::Id(id) if header.message_id == *id => CandidateMatch::Match,
        LookupQuery::Id(_) => CandidateMatch::Mismatch,
        LookupQuery::Key { begin_ms, end_ms, .. }
            if !(*begin_ms..*end_ms).contains(&header.store_ms.get()) =>
        {
            CandidateMatch::Mismatch
        }
        LookupQuery::Key { key, .. } => {
            if found.check_payload().is_err() {
                return CandidateMatch::Unreadable;
            }
            // A message that does not verify cannot be read, so it has no keys.
            let Ok(message) = found.message() else { return CandidateMatch::Mismatch };
            let mut keys = message.keys().into_iter().flatten();
            if keys.any(|other| other == key) {
                CandidateMatch::Match
            } else {
                CandidateMatch::Mismatch
            }
        }
    }
}
