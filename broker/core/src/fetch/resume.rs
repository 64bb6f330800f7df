//! Resumes a fetch after the last run. Consumers of thousands of queues usually repeat their last
//! fetch with new offsets, and checking all queues each time took most of the time
//! (`goals queues`).
//!
//! Invariants:
//! - each fetch checks whether the queues in its run may be served (promise: one-owner);
//! - queues in memory have their turn as usual;
//! - all queues are checked again after [`CHECK_ALL_US`]: then errors are reported, and queues that
//!   were left out of the log-order scan return to it.

use crate::context::ShardContext;
use crate::fetch::cursors::{FetchQueueCursor, LogOrderScan, ResumableFetch};
use crate::fetch::pending::{PendingFetch, PendingFetches, stop_waiting};
use crate::fetch::queue_errors::collect_queue_errors;
use crate::fetch::steps::FileToSocketRun;
use crate::queue::locate::record_position;
use crate::queue::{CachedRecordLocation, EntryLocation};
use ringmq_schema::consume::FetchQueue;
use ringmq_schema::flatbuffers::Vector;

/// With fewer queues, checking all of them takes no time worth saving.
const QUEUES_MIN: usize = 64;
/// Maximum number of fetches saved for resuming. Each takes up to 1.5 MiB, with as many queues as a
/// request may name.
const SAVED_FETCHES_MAX: usize = 16;
/// A fetch is resumed for this long before all its queues are checked again.
const CHECK_ALL_US: u64 = 200_000;

impl ResumableFetch {
    /// Whether this request names the same queues, each from where the response ended.
    fn is_continued_by(&self, pending: &PendingFetch, queues: &Vector<'_, FetchQueue>) -> bool {
        (self.group, self.member) == (pending.group, pending.member)
            && pending.filters.is_empty()
            && !pending.verifies_records
            && self.encoded_queues == queues.bytes()
    }
}

impl PendingFetch {
    /// Advances the queues in the response to their next offsets.
    pub(crate) fn advance_queue_offsets(&mut self) {
        for &(at, next) in &self.next_offsets {
            let cursor = &mut self.queues[at];
            (cursor.requested_offset, cursor.offset) = (next, next);
            if let Some(encoded) = self.encoded_queues.as_chunks_mut().0.get_mut(at) {
                let mut next = FetchQueue(*encoded);
                next.set_offset(cursor.requested_offset);
                *encoded = next.0;
            }
        }
    }
}

impl PendingFetches {
    /// Reuses the queues and the scan position from the last fetch of the connection if this
    /// request continues it. Returns whether it reused the queues.
    pub(crate) fn try_reuse_last_fetch(
        &mut self,
        cx: &mut ShardContext,
        pending: &mut PendingFetch,
        queues: &Vector<'_, FetchQueue>,
    ) -> bool {
        let now = cx.now;
        pending.checked_us = now.mono_us;
        let Some(last) = self.last_fetch_by_connection.remove(&pending.connection) else {
            return false;
        };
        let is_repeated = last.is_continued_by(pending, queues);
        (pending.queues, pending.encoded_queues) = (last.queues, last.encoded_queues);
        if !is_repeated {
            pending.queues.clear();
            pending.encoded_queues.clear();
            return false;
        }
        if now.mono_us >= last.checked_us + CHECK_ALL_US {
            return true;
        }
        pending.checked_us = last.checked_us;
        if self.is_next_on_disk(cx, &pending.queues) {
            let follows = u64::from(last.scan.is_some());
            self.rotation = self.rotation.wrapping_add(follows);
            pending.scan = last.scan;
        } else {
            // The scan must not have records that are sent from memory meanwhile.
            let tail_start = cx.log.tail.start().unwrap_or(u64::MAX);
            let is_cold = |scan: &LogOrderScan| {
                let segment = cx.log.segment_by_number(scan.segment);
                segment.is_some_and(|segment| segment.end() <= tail_start)
            };
            pending.suspended_scan = last.scan.filter(is_cold);
        }
        true
    }

    /// Whether the first queue in turn that has records is known to have them on disk only.
    fn is_next_on_disk(&self, cx: &ShardContext, cursors: &[FetchQueueCursor]) -> bool {
        let first = self.first_queue_index(cursors.len());
        let mut in_turn = cursors[first..].iter().chain(&cursors[..first]);
        let has_records = |cursor: &&FetchQueueCursor| {
            cursor.is_served() && cursor.offset < cx.state.queues.at(cursor.slot).visible_end
        };
        let Some(cursor) = in_turn.find(has_records) else { return false };
        let queue = cx.state.queues.at(cursor.slot);
        let Some(EntryLocation::Disk(stretch, _)) = queue.find(cursor.offset) else { return false };
        let Some(segment) = cx.log.segment_by_number(stretch.segment) else { return false };
        let tail_start = cx.log.tail.start().unwrap_or(u64::MAX);
        let found = queue.cached_location(cursor.offset, cx.indexes.generation() as u32);
        let is_cold =
            |found: &CachedRecordLocation| record_position(segment.base, &found.entry) < tail_start;
        segment.end() <= tail_start || found.is_some_and(is_cold)
    }

    /// Whether the queues of a run have no errors and no rate limit.
    pub(super) fn may_send_run(
        &mut self,
        cx: &mut ShardContext,
        pending: &mut PendingFetch,
        run: &FileToSocketRun,
    ) -> bool {
        self.queue_results.clear();
        collect_queue_errors(
            cx,
            pending,
            run.records_by_queue_index.iter().map(|(at, _)| *at),
            &mut self.queue_results,
        );
        self.queue_results.is_empty() && pending.throttle.is_none()
    }

    /// Saves a completed fetch, in case the next one of the connection continues it.
    pub(super) fn save_for_resume(
        &mut self,
        cx: &mut ShardContext,
        fetch_id: u64,
        pending: &mut PendingFetch,
    ) {
        if pending.encoded_queues.is_empty() {
            return;
        }
        let last = &mut self.last_fetch_by_connection;
        if last.len() >= SAVED_FETCHES_MAX {
            last.retain(|_, last| pending.checked_us < last.checked_us + CHECK_ALL_US);
            if last.len() >= SAVED_FETCHES_MAX {
                return;
            }
        }
        stop_waiting(cx, fetch_id, pending);
        let scan = pending.scan.take().or(pending.suspended_scan.take());
        let queues = std::mem::take(&mut pending.queues);
        let encoded_queues = std::mem::take(&mut pending.encoded_queues);
        let PendingFetch { group, member, checked_us, connection, .. } = *pending;
        self.last_fetch_by_connection.insert(
            connection,
            ResumableFetch { group, member, encoded_queues, queues, scan, checked_us },
        );
    }
}

/// Saves the encoded queue list of a request, if the next fetch may continue this one.
pub(super) fn save_encoded_queues(pending: &mut PendingFetch, queues: &Vector<'_, FetchQueue>) {
    if queues.len() >= QUEUES_MIN && pending.filters.is_empty() {
        pending.encoded_queues.extend_from_slice(queues.bytes());
    }
}
