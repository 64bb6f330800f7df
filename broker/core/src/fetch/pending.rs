//! Pending fetches, which wait for messages, for their deadline, or for the disk.

use crate::context::ShardContext;
use crate::fetch::cursors::{
    BacklogReader, FetchQueueCursor, LogOrderScan, ResumableFetch, TransferQueueCandidate,
};
use crate::fetch::read_slots::{DiskReadSlotState, DiskReadSlots};
use crate::fetch::steps::{AwaitedRun, FetchDiskRead, FetchStep};
use crate::filter::MessageFilter;
use crate::hash_map::IntMap;
use crate::interface::{ConnectionId, Outbox};
use crate::peer::GroupMemberId;
use crate::queue::ConsumerWaiter;
use crate::queue::locate::IndexPageRange;
use ringmq_schema::consume::FetchedQueue;
use ringmq_schema::placement::mix_bits;
use std::collections::BTreeSet;

/// How rate limits apply to a fetch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FetchThrottle {
    /// `max_records` of the request.
    pub(super) requested_records: u32,
    /// Messages are held back, and the fetch is served again at this time.
    pub(super) resume_us: Option<u64>,
}

/// The state of one fetch request, until its response is sent.
#[derive(Debug, Default)]
pub(crate) struct PendingFetch {
    pub(crate) connection: ConnectionId,
    pub(crate) correlation: u64,
    pub(crate) group: u32,
    pub(crate) member: GroupMemberId,
    pub(crate) due_us: u64,
    pub(super) min_bytes: u64,
    pub(crate) max_bytes: u64,
    pub(crate) max_records: u32,
    pub(super) is_long_poll: bool,
    /// `None`: no rate limit applies.
    pub(super) throttle: Option<FetchThrottle>,
    /// The client could not read the last run, or this one could not be sent: records are read and
    /// checked before they are sent.
    pub(crate) verifies_records: bool,
    /// Queues are read only while no member owns them.
    pub(crate) only_unowned_queues: bool,
    /// The fetch copies moving queues, whether or not consumers may read them.
    pub(crate) is_for_queue_move: bool,
    /// The fetch reads what a canary has left, even if that group is paused.
    pub(super) is_for_canary_return: bool,
    /// With `only_unowned_queues`: its consumer is told of resets.
    pub(crate) follows_resets: bool,
    /// It accepts ASYNC messages above the watermark.
    pub(super) reads_unflushed: bool,
    pub(crate) queues: Vec<FetchQueueCursor>,
    /// The request's encoded queue list, if the next fetch may resume this one.
    pub(crate) encoded_queues: Vec<u8>,
    pub(crate) filters: Vec<MessageFilter>,
    /// The version of the splits that `filters` are for.
    pub(super) splits_version: u64,
    pub(crate) reading: Option<FetchDiskRead>,
    /// The run that the fetch waits for, and how many of its windows are being read.
    pub(super) awaited_run: Option<AwaitedRun>,
    pub(crate) window_reads: u32,
    /// Index reads in flight, and how many rounds of them were started.
    pub(crate) index_reads: u32,
    pub(crate) index_rounds: u32,
    /// Bases of segments whose index could not be read.
    pub(crate) unreadable_indexes: Vec<u64>,
    /// Number of reads of the log that failed for it.
    pub(super) failed_reads: u32,
    /// Work of its filters since it last waited.
    pub(crate) filter_work: u32,
    /// Queues in its response, by index, and the offsets at which they continue.
    pub(crate) next_offsets: Vec<(usize, u64)>,
    /// Index pages to read when the run is sent, for the records after it.
    pub(crate) prefetch_pages: BTreeSet<IndexPageRange>,
    /// The log-order scan that the fetch follows, if any.
    pub(super) scan: Option<LogOrderScan>,
    /// A log-order scan that is suspended while queues are served from memory.
    pub(crate) suspended_scan: Option<LogOrderScan>,
    /// The position of each queue's next record is read from the index, even if the record is the
    /// first of its queue in a segment.
    pub(super) is_exact: bool,
    /// The tail cache is missing a record that is ready: everything is read from disk.
    pub(super) bypasses_tail: bool,
    /// Records or index pages for this fetch came from disk.
    pub(super) was_on_disk: bool,
    /// It waits for `min_bytes`, and fewer bytes are ready.
    pub(super) is_below_min_bytes: bool,
    /// When all its queues were last checked.
    pub(super) checked_us: u64,
    /// The fetch has waited, so it may be in its queues' waiter lists.
    has_waited: bool,
    /// Its connection closed during a read.
    pub(super) is_connection_closed: bool,
    pub(crate) read_slot: DiskReadSlotState,
    /// How often it has queued to call functions since it last waited for messages.
    pub(super) times_queued: u8,
    /// The read to continue with once the fetch may call functions.
    pub(super) read_awaiting_functions: Option<FetchDiskRead>,
}

impl PendingFetch {
    pub(crate) fn is_reading(&self) -> bool {
        self.reading.is_some() || self.index_reads > 0 || self.window_reads > 0
    }

    /// Rate limits count only messages below the watermark.
    pub(super) fn may_read_unflushed(&self) -> bool {
        self.reads_unflushed && self.throttle.is_none()
    }

    /// When a rate limit allows the messages that it holds back.
    pub(super) fn resume_us(&self) -> Option<u64> {
        self.throttle?.resume_us
    }

    /// Whether it waits for its turn to read, or to call functions.
    pub(crate) fn awaits_read_or_function_turn(&self) -> bool {
        matches!(self.read_slot, DiskReadSlotState::Queued | DiskReadSlotState::AwaitsFunctions)
    }
}

/// The pending fetches of a shard, by id.
#[derive(Debug, Default)]
pub(crate) struct PendingFetches {
    pub(crate) pending: IntMap<u64, PendingFetch>,
    /// Deadlines and ids of the fetches that wait for messages.
    pub(crate) deadlines: BTreeSet<(u64, u64)>,
    /// Resume times and ids of the fetches that a rate limit holds back.
    throttle_resumes: BTreeSet<(u64, u64)>,
    /// When `stalled` checks waiting fetches next, and the last one that it checked.
    pub(super) stall_check_us: u64,
    pub(crate) stall_cursor: (u64, u64),
    pub(crate) next_id: u64,
    pub(crate) rotation: u64,
    /// The queue that has its turn after a failed read. This advances only when a queue has had its
    /// turn, so that each gets one.
    pub(crate) retry_rotation: usize,
    pub(crate) read_slots: DiskReadSlots,
    /// Finished fetches, kept to reuse their allocations.
    pub(super) spare: Vec<PendingFetch>,
    /// Per-queue results of the fetch being served: first the errors, then the other entries of its
    /// response.
    pub(super) queue_results: Vec<FetchedQueue>,
    pub(crate) candidates: Vec<TransferQueueCandidate>,
    pub(super) backlog_readers: Vec<BacklogReader>,
    /// The last fetch of each connection.
    pub(crate) last_fetch_by_connection: IntMap<ConnectionId, ResumableFetch>,
}

impl PendingFetches {
    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Returns with which of `queues` queues the next fetch begins. The counter is hashed: two
    /// consumers that take turns would otherwise each begin with the same queues every time.
    pub(super) fn first_queue_index(&self, queues: usize) -> usize {
        mix_bits(self.rotation) as usize % queues
    }

    pub(crate) fn next_due(&self) -> Option<u64> {
        self.deadlines
            .first()
            .into_iter()
            .chain(self.throttle_resumes.first())
            .map(|(due, _)| *due)
            .min()
    }

    /// Suspends a fetch, and adds it to the waiter lists of its queues.
    pub(crate) fn park(&mut self, cx: &mut ShardContext, fetch_id: u64, mut pending: PendingFetch) {
        for cursor in pending.queues.iter().filter(|cursor| cursor.slot != u32::MAX) {
            let waiting = &mut cx.state.queues.at_mut(cursor.slot).waiters;
            if !waiting.contains(&ConsumerWaiter::Fetch(fetch_id)) {
                waiting.push(ConsumerWaiter::Fetch(fetch_id));
            }
        }
        if pending.may_read_unflushed() {
            cx.unflushed_readers.insert(fetch_id);
        } else if pending.reads_unflushed {
            cx.unflushed_readers.remove(fetch_id);
        }
        (pending.filter_work, pending.has_waited, pending.bypasses_tail) = (0, true, false);
        pending.times_queued = 0;
        self.read_slots.release(pending.connection, &mut pending.read_slot);
        self.deadlines.insert((pending.due_us, fetch_id));
        if let Some(resume_us) = pending.resume_us() {
            self.throttle_resumes.insert((resume_us, fetch_id));
        }
        self.pending.insert(fetch_id, pending);
    }

    /// Ends a fetch and recycles its allocations.
    pub(crate) fn finish(
        &mut self,
        cx: &mut ShardContext,
        fetch_id: u64,
        mut pending: PendingFetch,
    ) {
        self.deadlines.remove(&(pending.due_us, fetch_id));
        stop_waiting(cx, fetch_id, &mut pending);
        self.read_slots.release(pending.connection, &mut pending.read_slot);
        pending.queues.clear();
        pending.encoded_queues.clear();
        if let Some(scan) = pending.scan.take().or(pending.suspended_scan.take()) {
            self.candidates = scan.into_candidates();
        }
        if self.spare.len() < 1024 {
            let PendingFetch {
                queues,
                encoded_queues,
                mut filters,
                unreadable_indexes: mut unreadable,
                ..
            } = pending;
            filters.clear();
            unreadable.clear();
            let emptied = PendingFetch {
                queues,
                encoded_queues,
                filters,
                unreadable_indexes: unreadable,
                ..PendingFetch::default()
            };
            self.spare.push(emptied);
        }
    }

    /// Serves a waiting fetch, unless it waits for the disk.
    pub(crate) fn serve_pending(
        &mut self,
        cx: &mut ShardContext,
        fetch_id: u64,
        expired: bool,
        out: &mut Outbox,
    ) {
        let Some(pending) = self.pending.remove(&fetch_id) else { return };
        if pending.is_reading() || pending.awaits_read_or_function_turn() {
            self.pending.insert(fetch_id, pending);
        } else {
            if let Some(resume_us) = pending.resume_us() {
                self.throttle_resumes.remove(&(resume_us, fetch_id));
            }
            self.serve(cx, fetch_id, pending, FetchStep::Plan, expired, out);
        }
    }

    /// Serves the queued fetches that were granted a read slot.
    pub(crate) fn serve_granted(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        while let Some(fetch_id) = self.read_slots.granted_fetches.pop_front() {
            let Some(mut pending) = self.pending.remove(&fetch_id) else { continue };
            pending.read_slot = DiskReadSlotState::Held;
            let expired = must_respond_now(cx, &pending);
            self.serve(cx, fetch_id, pending, FetchStep::Plan, expired, out);
        }
    }

    pub(crate) fn serve_due_fetches(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let now = cx.now;
        while let Some(&(due, fetch_id)) = self.deadlines.first() {
            if due > now.mono_us {
                break;
            }
            self.deadlines.pop_first();
            self.serve_pending(cx, fetch_id, true, out);
        }
        while let Some(&(_, fetch_id)) =
            self.throttle_resumes.first().filter(|(at, _)| *at <= now.mono_us)
        {
            self.throttle_resumes.pop_first();
            self.serve_pending(cx, fetch_id, false, out);
        }
    }

    /// Completes all waiting fetches with what is ready, because the shard stops.
    pub(crate) fn complete_all(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let waiting: Vec<u64> = self.deadlines.iter().map(|(_, fetch_id)| *fetch_id).collect();
        for fetch_id in waiting {
            self.serve_pending(cx, fetch_id, true, out);
        }
    }

    pub(crate) fn close_connection(&mut self, cx: &mut ShardContext, connection: ConnectionId) {
        self.last_fetch_by_connection.remove(&connection);
        self.read_slots.close(connection);
        let on_connection = |(fetch_id, pending): (&u64, &PendingFetch)| {
            (pending.connection == connection).then_some(*fetch_id)
        };
        let mut gone: Vec<u64> = self.pending.iter().filter_map(on_connection).collect();
        gone.sort_unstable();
        for fetch_id in gone {
            let Some(mut pending) = self.pending.remove(&fetch_id) else { continue };
            if pending.is_reading() {
                pending.is_connection_closed = true;
                self.pending.insert(fetch_id, pending);
            } else {
                self.finish(cx, fetch_id, pending);
            }
        }
    }
}

/// Whether none of a fetch's queues has too many waiting fetches. `read_queues` checks this too,
/// but not for a fetch that resumes where the last response ended.
pub(crate) fn is_within_waiter_limit(cx: &ShardContext, pending: &PendingFetch) -> bool {
    let mut named = pending.queues.iter().filter(|cursor| cursor.slot != u32::MAX);
    pending.has_waited
        || named.all(|queue| cx.state.queues.at(queue.slot).waiters.len() < cx.config.queue_fetches)
}

/// Removes a fetch from the waiter lists of its queues.
pub(super) fn stop_waiting(cx: &mut ShardContext, fetch_id: u64, pending: &mut PendingFetch) {
    let waited = if pending.has_waited { &pending.queues[..] } else { &[] };
    for cursor in waited.iter().filter(|cursor| cursor.slot != u32::MAX) {
        cx.state
            .queues
            .at_mut(cursor.slot)
            .waiters
            .retain(|waiting| *waiting != ConsumerWaiter::Fetch(fetch_id));
    }
    if pending.reads_unflushed {
        cx.unflushed_readers.remove(fetch_id);
    }
    pending.has_waited = false;
}

pub(super) fn must_respond_now(cx: &ShardContext, pending: &PendingFetch) -> bool {
    cx.stopping || pending.due_us <= cx.now.mono_us
}
