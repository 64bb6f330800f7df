//! Pops that wait for messages, for their timeout, or for the disk.

use crate::context::ShardContext;
use crate::filter::MessageFilter;
use crate::filter::split::SplitRule;
use crate::hash_map::IntMap;
use crate::interface::{ConnectionId, DiskError, LogBlock, Now, Outbox};
use crate::peer::QueueId;
use crate::pop::bindings::OrderingLaneBindings;
use crate::pop::missed::ExpiredOrLostRanges;
use crate::pop::response::PendingPopResponse;
use crate::queue::ConsumerWaiter;
use crate::reads::DiskReadOwner;
use crate::reads::record_slices::ReadBlock;
use crate::request::ReplyTo;
use crate::state::in_flight::QueuePopState;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Backoff after an available message could not be delivered.
const REDELIVERY_BACKOFF_MS: i64 = 1_000;

/// One queue of a pop request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PopRequestQueue {
    pub(crate) id: QueueId,
    pub(crate) slot: u32,
    /// The group's start offset, as given in the request.
    pub(crate) start_offset: i64,
    /// The queue's next message could not be read.
    pub(crate) has_read_failed: bool,
}

/// A connection that pops for a consumer group.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PopConsumer {
    pub(crate) connection: ConnectionId,
    pub(crate) group: u32,
}

/// A pop request that has no response yet.
#[derive(Debug)]
pub(crate) struct PendingPop {
    pub(crate) reply_to: ReplyTo,
    pub(crate) group: u32,
    pub(crate) topic: u32,
    /// Messages that the pop skipped, and has not reported yet.
    pub(super) missed: ExpiredOrLostRanges,
    pub(crate) queues: Vec<PopRequestQueue>,
    pub(crate) filter: Option<MessageFilter>,
    /// What the group's split gives it, as of the last time that the pop was served.
    pub(super) split: Option<Rc<SplitRule>>,
    /// Name of the filter, if unmatched messages stay available for others.
    pub(super) keep_unmatched_filter_id: Option<Rc<str>>,
    /// Name of the property whose value binds messages to the connection.
    pub(super) sticky_property: Option<Box<str>>,
    /// The consumer processes a suspect alone, and says when it begins.
    pub(super) isolates_suspects: bool,
    pub(crate) max_records: usize,
    pub(crate) max_bytes: u64,
    pub(super) invisible_ms: i64,
    /// The pop also accepts messages that are not durable yet: its response is sent when they are.
    pub(crate) accepts_unflushed: bool,
    pub(crate) deadline_us: u64,
    /// A rate limit delays the pop until this time.
    pub(super) throttled_until_us: Option<u64>,
    /// The pop's queues have messages that wait for `throttled_until_us`.
    pub(super) is_throttled: bool,
    /// The block that was read last for the pop, with its position.
    pub(crate) last_read_block: Option<ReadBlock>,
    /// Index of the queue for which a read is in flight.
    pub(crate) reading_queue_index: Option<usize>,
    /// Index of the queue for which something was read last. It is served first, so that the read
    /// is not in vain.
    pub(crate) last_read_queue: Option<usize>,
    /// Only the record that is needed is read, because a longer read failed.
    pub(crate) reads_single_record: bool,
    pub(crate) read_rounds: u32,
    /// Whether the pop is queued to call filter functions, and how often it was since it last
    /// waited for messages.
    pub(super) awaits_filter_function: bool,
    pub(super) times_queued: u8,
    /// An internal pop without a client: the shard uses it to move messages to the dead letters.
    pub(super) is_dead_lettering: bool,
}

impl PendingPop {
    /// A pop that asks for no message, and has not begun.
    pub(super) fn new(
        reply_to: ReplyTo,
        group: u32,
        topic: u32,
        queues: Vec<PopRequestQueue>,
    ) -> PendingPop {
        PendingPop {
            reply_to,
            group,
            topic,
            missed: ExpiredOrLostRanges::default(),
            queues,
            filter: None,
            split: None,
            keep_unmatched_filter_id: None,
            sticky_property: None,
            isolates_suspects: false,
            max_records: 0,
            max_bytes: 0,
            invisible_ms: 0,
            accepts_unflushed: false,
            deadline_us: u64::MAX,
            throttled_until_us: None,
            is_throttled: false,
            last_read_block: None,
            reading_queue_index: None,
            last_read_queue: None,
            reads_single_record: false,
            read_rounds: 0,
            awaits_filter_function: false,
            times_queued: 0,
            is_dead_lettering: false,
        }
    }

    /// The earliest time at which a message of a queue can be redelivered to this pop.
    fn next_redelivery_ms(&self, flights: &QueuePopState) -> Option<i64> {
        match &self.keep_unmatched_filter_id {
            Some(filter) => flights.next_visible_for_filter(filter),
            None => flights.next_visible_ms(),
        }
    }
}

/// Schedules background dead-lettering, and the sweep for expired in-flight messages.
#[derive(Debug, Default)]
pub(crate) struct InFlightSweeper {
    pub(super) is_dead_lettering: bool,
    pub(super) backoff_until_us: u64,
    pub(super) last_sweep_us: u64,
    /// Where the next sweep for expired messages begins.
    pub(super) sweep_from: Option<(u32, QueueId)>,
}

/// Pending pops, and responses that wait for their log record, by id.
#[derive(Debug, Default)]
pub(crate) struct PendingPops {
    pub(crate) pops_by_id: IntMap<u64, PendingPop>,
    deadlines: BTreeSet<(u64, u64)>,
    /// Pops that a rate limit holds back: when to serve them again, and their ids.
    throttle_deadlines: BTreeSet<(u64, u64)>,
    /// When to look for messages that are available again, ms since epoch.
    redelivery_check_ms: Option<i64>,
    pub(crate) responses: IntMap<u64, PendingPopResponse>,
    pub(crate) round_robin_counter: usize,
    /// The filter of each group's last pop from a topic, if it discards messages.
    pub(super) last_filters: BTreeMap<(u32, u32), MessageFilter>,
    pub(super) sweeper: InFlightSweeper,
    pub(super) bindings: OrderingLaneBindings,
    last_id: u64,
}

impl PendingPops {
    pub(crate) fn len(&self) -> usize {
        self.pops_by_id.len()
    }

    /// Pops that wait for a read.
    pub(crate) fn pops_awaiting_read(&self) -> impl Iterator<Item = u64> {
        let reads = |(pop, pending): (&u64, &PendingPop)| pending.reading_queue_index.map(|_| *pop);
        self.pops_by_id.iter().filter_map(reads)
    }

    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.last_filters.retain(|(_, id), _| *id != topic);
    }

    pub(crate) fn forget_group(&mut self, group: u32) {
        self.last_filters.retain(|(id, _), _| *id != group);
    }

    /// When the next step is due, in `Now::mono_us`. `now` is the time of the last step, and
    /// `now_ms` the same time for pops.
    pub(crate) fn next_wake(&self, now: Now, now_ms: i64) -> Option<u64> {
        let at = |ms: i64| {
            let left = ms.saturating_sub(now_ms).clamp(0, 3_600_000);
            now.mono_us + left as u64 * 1000
        };
        let due = self.deadlines.first().into_iter().chain(self.throttle_deadlines.first());
        due.map(|(due, _)| *due).chain(self.redelivery_check_ms.map(at)).min()
    }

    /// Schedules a check for when a message will be available again, if a pop waits.
    pub(super) fn schedule_redelivery(&mut self, until_ms: i64) {
        if !self.deadlines.is_empty() {
            self.redelivery_check_ms =
                Some(self.redelivery_check_ms.map_or(until_ms, |alarm| alarm.min(until_ms)));
        }
    }
}

impl PendingPops {
    /// Parks a pop, and registers it as a waiter of its queues.
    pub(crate) fn park(&mut self, cx: &mut ShardContext, pop: u64, mut pending: PendingPop) {
        self.deadlines.insert((pending.deadline_us, pop));
        if let Some(resume_us) = pending.throttled_until_us {
            self.throttle_deadlines.insert((resume_us, pop));
        }
        (pending.read_rounds, pending.times_queued) = (0, 0);
        pending.reads_single_record = false;
        (pending.last_read_block, pending.last_read_queue) = (None, None);
        let now_ms = cx.state.pops.now_ms(cx.now);
        if pending.sticky_property.is_some() {
            let wait_ms = pending.deadline_us.saturating_sub(cx.now.mono_us) / 1000;
            self.bindings.keep_alive(pending.reply_to.connection, now_ms + wait_ms as i64);
        }
        for pop_queue in &mut pending.queues {
            pop_queue.has_read_failed = false;
            let waiting = &mut cx.state.queues.at_mut(pop_queue.slot).waiters;
            if !waiting.contains(&ConsumerWaiter::Pop(pop)) {
                waiting.push(ConsumerWaiter::Pop(pop));
            }
        }
        for pop_queue in &pending.queues {
            let flights = cx.state.pops.get(pending.group, pop_queue.id);
            if let Some(until_ms) = flights.and_then(|flights| pending.next_redelivery_ms(flights))
            {
                // A message that is available but was not delivered waits for the disk, for
                // capacity, or for the holder of its lane.
                let has_expired = until_ms <= now_ms;
                let alarm_ms = if has_expired { now_ms + REDELIVERY_BACKOFF_MS } else { until_ms };
                self.schedule_redelivery(alarm_ms);
            }
        }
        self.pops_by_id.insert(pop, pending);
    }

    /// Ends a pop, and removes it from the waiter lists of its queues.
    pub(crate) fn unregister(&mut self, cx: &mut ShardContext, pop: u64, pending: PendingPop) {
        self.deadlines.remove(&(pending.deadline_us, pop));
        for pop_queue in pending.queues {
            cx.state
                .queues
                .at_mut(pop_queue.slot)
                .waiters
                .retain(|waiting| *waiting != ConsumerWaiter::Pop(pop));
        }
    }

    /// Continues a pop that has its turn to call functions, or has waited for too long.
    pub(crate) fn resume_after_function_wait(
        &mut self,
        cx: &mut ShardContext,
        pop: u64,
        block: Option<ReadBlock>,
        out: &mut Outbox,
    ) {
        let Some(mut pending) = self.pops_by_id.remove(&pop) else { return };
        (pending.awaits_filter_function, pending.last_read_block) = (false, block);
        self.serve(cx, pop, pending, out);
    }

    /// Serves a waiting pop, unless it waits for the disk or for its turn to call functions.
    pub(crate) fn serve_parked(&mut self, cx: &mut ShardContext, pop: u64, out: &mut Outbox) {
        match self.pops_by_id.remove(&pop) {
            Some(pending)
                if pending.reading_queue_index.is_some() || pending.awaits_filter_function =>
            {
                _ = self.pops_by_id.insert(pop, pending)
            }
            Some(pending) => {
                if let Some(resume_us) = pending.throttled_until_us {
                    self.throttle_deadlines.remove(&(resume_us, pop));
                }
                self.serve(cx, pop, pending, out);
            }
            None => {}
        }
    }

    /// Ends the wait of a connection's pops for a group, or of all. Those that wait for the disk
    /// respond after their read.
    pub(crate) fn end_long_polls(
        &mut self,
        cx: &mut ShardContext,
        only: Option<PopConsumer>,
        out: &mut Outbox,
    ) {
        let is_selected = |pending: &PendingPop| {
            !pending.is_dead_lettering
                && only.is_none_or(|it| {
                    it.connection == pending.reply_to.connection && it.group == pending.group
                })
        };
        for pop in self.sorted_pop_ids_where(is_selected) {
            if let Some(pending) = self.pops_by_id.get_mut(&pop) {
                self.deadlines.remove(&(pending.deadline_us, pop));
                pending.deadline_us = cx.now.mono_us;
            }
            self.serve_parked(cx, pop, out);
        }
    }

    /// Responds to pops that have timed out, and serves those for which a message is available
    /// again.
    pub(crate) fn tick(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let now = cx.now;
        while let Some(&(due, pop)) = self.deadlines.first() {
            if due > now.mono_us {
                break;
            }
            self.deadlines.pop_first();
            self.serve_parked(cx, pop, out);
        }
        while let Some(&(_, pop)) =
            self.throttle_deadlines.first().filter(|(at, _)| *at <= now.mono_us)
        {
            self.throttle_deadlines.pop_first();
            self.serve_parked(cx, pop, out);
        }
        self.step_dead_lettering(cx, out);
        self.sweep(cx, out);
        let now_ms = cx.state.pops.now_ms(now);
        if self.redelivery_check_ms.is_none_or(|alarm| alarm > now_ms) {
            return;
        }
        self.redelivery_check_ms = None;
        for pop in self.sorted_pop_ids_where(|_| true) {
            let Some(pending) = self.pops_by_id.get(&pop) else { continue };
            let earliest = |pop_queue: &PopRequestQueue| {
                pending.next_redelivery_ms(cx.state.pops.get(pending.group, pop_queue.id)?)
            };
            match pending.queues.iter().filter_map(earliest).min() {
                Some(until_ms) if until_ms <= now_ms => self.serve_parked(cx, pop, out),
                Some(until_ms) => self.schedule_redelivery(until_ms),
                None => {}
            }
        }
    }

    fn sorted_pop_ids_where(&self, predicate: impl Fn(&PendingPop) -> bool) -> Vec<u64> {
        let pending = self.pops_by_id.iter().filter(|(_, pending)| predicate(pending));
        let mut pops: Vec<u64> = pending.map(|(pop, _)| *pop).collect();
        pops.sort_unstable();
        pops
    }

    /// Serves the waiting pops of a group that is gone, or all of them (`None`) because the shard
    /// stops: they get a response or an error.
    pub(crate) fn finish_all(
        &mut self,
        cx: &mut ShardContext,
        group: Option<u32>,
        out: &mut Outbox,
    ) {
        for pop in
            self.sorted_pop_ids_where(|pending| group.is_none_or(|group| pending.group == group))
        {
            self.serve_parked(cx, pop, out);
        }
    }

    pub(crate) fn close_connection(&mut self, cx: &mut ShardContext, connection: ConnectionId) {
        for pop in self.sorted_pop_ids_where(|pending| pending.reply_to.connection == connection) {
            if let Some(pending) = self.pops_by_id.remove(&pop) {
                self.unregister(cx, pop, pending);
            }
        }
        if self.bindings.close_connection(connection) {
            self.schedule_redelivery(cx.state.pops.now_ms(cx.now));
        }
    }

    /// Continues a pop after its index read has completed or failed.
    pub(crate) fn complete_index_read(
        &mut self,
        cx: &mut ShardContext,
        pop: u64,
        is_readable: bool,
        out: &mut Outbox,
    ) {
        let now = cx.now;
        let Some(mut pending) = self.pops_by_id.remove(&pop) else { return };
        let reading = pending.reading_queue_index.take();
        pending.last_read_queue = reading;
        if let Some(at) = reading.filter(|_| !is_readable) {
            pending.queues[at].has_read_failed = true;
        }
        self.serve(cx, pop, pending, out);
        cx.log.group_commit(now, out);
    }

    /// Continues a pop after its log read has completed or failed.
    pub(crate) fn complete_log_read(
        &mut self,
        cx: &mut ShardContext,
        pop: u64,
        start: u64,
        result: Result<&Rc<LogBlock>, &DiskError>,
        out: &mut Outbox,
    ) {
        let now = cx.now;
        let Some(mut pending) = self.pops_by_id.remove(&pop) else { return };
        let reading = pending.reading_queue_index.take();
        pending.last_read_queue = reading;
        let was_isolated = std::mem::take(&mut pending.reads_single_record);
        match (result, reading) {
            (Ok(block), _) => {
                pending.last_read_block =
                    Some(ReadBlock { start_position: start, block: Rc::clone(block) })
            }
            // Another part of the range may be the corrupt one: read only the record.
            (Err(_), _) if !was_isolated => pending.reads_single_record = true,
            (Err(_), Some(at)) => {
                cx.metrics.failed_reads += 1;
                cx.note_failed_read(DiskReadOwner::Consumers, start);
                pending.queues[at].has_read_failed = true;
            }
            (Err(_), None) => {}
        }
        self.serve(cx, pop, pending, out);
        cx.log.group_commit(now, out);
    }
}
