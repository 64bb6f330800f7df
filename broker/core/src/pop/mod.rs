//! Long polls that deliver messages one by one, each with a receipt of its own.
//!
//! Invariants:
//! - a message is delivered only after the record of its delivery is written: after kill -9 it is
//!   known which messages are in flight, and until when;
//! - a message is redelivered only when its invisible time has expired, and its old receipt then
//!   becomes invalid;
//! - nothing is delivered from a queue that a member of the group owns (promise: one-owner);
//! - nothing above a queue's high watermark is delivered (promise: prefix);
//! - the number of messages in flight is limited per group and queue, and in total
//!   (promise: bounded).
//!
//! Messages are not reserved while they are read from disk: the first request to finish gets them.
//! The queue that is furthest back in the log is served first, so that one read serves several
//! queues.

mod before_flush;
mod bindings;
mod collect;
mod collector;
mod dead_letters;
mod expiry;
mod filters;
mod first_delivery;
mod lanes;
mod missed;
pub(crate) mod pending;
pub(crate) mod receipts;
mod response;

use crate::calls::wait_queue::{FairnessKey, FilteringRequestId};
use crate::context::ShardContext;
use crate::context::checks::unknown_topic;
use crate::context::deferred::DeferredStep;
use crate::context::index_reads::read_pages;
use crate::context::record_reads::{RecordAvailability, find_cached_or_start_read};
use crate::filter::MessageFilter;
use crate::interface::Outbox;
use crate::peer::QueueId;
use crate::pop::collector::{CollectedMessages, RequiredRead};
use crate::pop::filters::keep_unmatched_for_wider_filters;
use crate::pop::pending::{PendingPop, PendingPops, PopConsumer, PopRequestQueue};
use crate::pop::response::{
    PendingPopResponse, any_unflushed, send_pop_response, unpin_tail_cache,
};
use crate::queue::ConsumerWaiter;
use crate::request::{
    ReplyTo, RequestError, RequestResult, check_queue_count, parse_table, request_error,
};
use crate::state::pop_ops::{PopOp, PopOpWriter};
use ringmq_schema::error::Status;
use ringmq_schema::limits::{
    FETCH_BYTES_MAX, INVISIBLE_MS_MAX, INVISIBLE_MS_MIN, LONG_POLL_MS_MAX, POP_RECORDS_MAX,
    PROPERTIES_BYTES_MAX,
};
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::pop::Pop;
use ringmq_schema::record::RecordKind;

/// After this many reads a pop gets its response, even without messages.
pub(crate) const READ_ROUNDS_MAX: u32 = 64;
/// Start offset in a request: the first readable offset.
pub(crate) const START_FIRST: i64 = -1;
/// Start offset in a request: the end of the queue.
const START_LAST: i64 = -2;
/// Start offset in a request: where the queue ended when the group started consuming the topic, or
/// at the first readable offset.
const START_RECORDED: i64 = -3;

impl PendingPops {
    pub(crate) fn pop(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let now = cx.now;
        let request = parse_table::<Pop<'_>>(table)?;
        let group = request.group();
        let topic = request.topic();
        cx.check_group_exists(group)?;
        if request.end_waiting() {
            let consumer = PopConsumer { connection: reply_to.connection, group };
            self.end_long_polls(cx, Some(consumer), out);
        }
        cx.check_can_write()?;
        cx.check_split_is_current(group)?;
        // Fetches have a limit of their own, so that push consumers keep nobody from popping.
        if self.len() >= cx.config.waiting_fetches {
            let max = cx.config.waiting_fetches;
            let text = format!(
                "{} pops wait already; the limit is {max} (max_waiting_fetches)",
                self.len()
            );
            return Err(request_error(Status::Busy, text).with_retry_after_ms(100));
        }
        let invisible_ms = request.invisible_ms();
        let settings = cx.state.registry.group(group).map(|group| &group.settings);
        let min_ms = settings.map_or(INVISIBLE_MS_MIN, |s| s.shortest_invisible_ms);
        if !(min_ms..=INVISIBLE_MS_MAX).contains(&invisible_ms) {
            let text = format!(
                "the invisible time is {invisible_ms} ms, and the group allows {min_ms} to \
                 {INVISIBLE_MS_MAX} (shortest_invisible_ms)"
            );
            return Err(request_error(Status::BadRequest, text));
        }
        if request.max_records() as usize > POP_RECORDS_MAX {
            let text = format!(
                "{} messages are asked for, at most {POP_RECORDS_MAX} are handed out at once",
                request.max_records()
            );
            return Err(request_error(Status::BadRequest, text));
        }
        let binds_by = request.binds_by();
        if let Some(name) = binds_by.filter(|name| name.len() > PROPERTIES_BYTES_MAX) {
            let text = format!(
                "binds_by has {} bytes, and no property has more than {PROPERTIES_BYTES_MAX}",
                name.len()
            );
            return Err(request_error(Status::BadRequest, text));
        }
        let filter = pop_filter(cx, &request)?;
        if !request.keep_unwanted() {
            cx.check_canary_filter(group, topic, filter.as_ref())?;
        }
        let mut queues = Vec::new();
        let sharing_filter =
            filter.as_ref().filter(|_| request.keep_unwanted()).map(MessageFilter::identity);
        for (id, start) in requested_queues(cx, &request)? {
            match cx.check_readable(id) {
                // The other queues are served while one moves.
                Err(_) if cx.state.registry.is_queue_closed_by_move(id) => continue,
                checked => checked?,
            }
            queues.push(PopRequestQueue {
                id,
                slot: cx.state.queues.slot_or_new(id),
                start_offset: start,
                has_read_failed: false,
            });
        }
        let pending = PendingPop {
            filter,
            keep_unmatched_filter_id: sharing_filter,
            sticky_property: binds_by.map(Box::from),
            isolates_suspects: request.isolates_suspects(),
            max_records: request.max_records() as usize,
            max_bytes: u64::from(request.max_bytes())
                .min(cx.config.fetch_bytes.min(FETCH_BYTES_MAX) as u64),
            invisible_ms: i64::from(invisible_ms),
            accepts_unflushed: request.wait_ms() > 0,
            deadline_us: now.mono_us + u64::from(request.wait_ms().min(LONG_POLL_MS_MAX)) * 1000,
            ..PendingPop::new(reply_to, group, topic, queues)
        };
        self.register_filter(cx, &pending, out);
        let pop = self.next_id();
        self.serve(cx, pop, pending, out);
        Ok(())
    }

    /// Responds to a pop, starts a read for it, or parks it.
    fn serve(
        &mut self,
        cx: &mut ShardContext,
        pop: u64,
        mut pending: PendingPop,
        out: &mut Outbox,
    ) {
        let now = cx.now;
        if pending.is_dead_lettering {
            return self.dead_letter_exhausted(cx, pop, pending, out);
        }
        if let Err(error) = revalidate_pop(cx, &pending) {
            let reply_to = pending.reply_to;
            self.unregister(cx, pop, pending);
            return cx.reject(reply_to, &error, out);
        }
        let mut ops = PopOpWriter::new(pending.group, cx.state.pops.now_ms(now));
        pending.split = cx.split_rule(pending.group, pending.topic);
        init_start_offsets(cx, &mut pending, &mut ops, out);
        keep_unmatched_for_wider_filters(cx, &mut pending);
        let filters_differ = cx.state.pops.filters.differ_for(pending.group);
        let CollectedMessages {
            records,
            record_bytes: pieces,
            required_read: need,
            is_budget_spent: is_cut_short,
            awaits_filter_function: needs_turn,
        } = self.collect(cx, &mut pending, &mut ops, out);
        assert!(records.len() <= pending.max_records, "a pop gets no more than it asks for");
        assert!(records.is_empty() || !ops.is_empty(), "a delivery is logged in its own step");
        let has_unflushed = any_unflushed(&pieces);
        // This costs nothing if the open unit is to be durable anyway.
        let durable = has_unflushed && cx.log.open_unit_needs_sync();
        let end = if ops.is_empty() {
            cx.log.appended()
        } else {
            cx.log.append_state(RecordKind::Pop, &ops.finish(), durable, now, out)
        };
        let has_expired = pending.deadline_us <= now.mono_us || cx.stopping;
        // Missed messages are reported at once.
        let must_respond =
            pending.read_rounds >= READ_ROUNDS_MAX || is_cut_short || !pending.missed.is_empty();
        let may_queue = cx.may_queue_for_functions(pending.times_queued);
        match need {
            _ if needs_turn && may_queue && records.is_empty() && pending.missed.is_empty() => {
                (pending.awaits_filter_function, pending.times_queued) =
                    (true, pending.times_queued + 1);
                cx.function_queue.enqueue(
                    FairnessKey::Group(pending.group),
                    FilteringRequestId::Pop(pop),
                    pending.last_read_block.take(),
                    now.mono_us,
                );
                self.pops_by_id.insert(pop, pending);
            }
            Some((at, need)) if records.is_empty() && pending.max_records > 0 && !must_respond => {
                self.read_for_pop(cx, pop, pending, at, need, out);
            }
            _ if records.is_empty() && !has_expired && !must_respond && pending.max_records > 0 => {
                self.park(cx, pop, pending);
            }
            _ => {
                let reply_to = pending.reply_to;
                let missed = pending.missed.take();
                let failed =
                    pending.queues.iter().filter(|pop_queue| pop_queue.has_read_failed).count();
                let resume_us = pending.throttled_until_us.filter(|_| pending.is_throttled);
                let throttled_ms =
                    resume_us.map_or(0, |at| (at.saturating_sub(now.mono_us) / 1000 + 1) as u32);
                let all_failed = failed > 0 && failed == pending.queues.len();
                let is_owned = !pending.queues.is_empty()
                    && pending
                        .queues
                        .iter()
                        .all(|it| cx.state.offsets.is_owned(pending.group, it.id));
                self.unregister(cx, pop, pending);
                if records.is_empty() && all_failed {
                    let text = "the next messages of these queues cannot be read from disk";
                    return cx.reject(reply_to, &request_error(Status::ReadFailed, text), out);
                }
                let response = PendingPopResponse {
                    reply_to,
                    missed,
                    records,
                    record_bytes: pieces,
                    throttled_ms,
                    is_owned,
                    filters_differ,
                };
                if has_unflushed {
                    if !durable {
                        cx.log.request_sync(end);
                    }
                    let number = self.next_id();
                    self.responses.insert(number, response);
                    cx.log.tail.pin();
                    cx.deferred.push(end, true, DeferredStep::RespondToPop(number));
                } else if cx.log.staged() < end {
                    // Even without changes the response depends on earlier ones, which the device
                    // may not have yet.
                    let number = self.next_id();
                    self.responses.insert(number, response);
                    cx.deferred.push(end, false, DeferredStep::RespondToPop(number));
                } else {
                    send_pop_response(cx, response, out);
                }
            }
        }
    }

    /// Sends a pending response, once the record of its deliveries survives `kill -9`.
    pub(crate) fn complete_response(
        &mut self,
        cx: &mut ShardContext,
        number: u64,
        out: &mut Outbox,
    ) {
        if let Some(response) = self.responses.remove(&number) {
            unpin_tail_cache(cx, &response);
            send_pop_response(cx, response, out);
        }
    }

    /// Rejects a pop: the shard stopped writing, so nothing was delivered.
    pub(crate) fn fail_response(
        &mut self,
        cx: &mut ShardContext,
        number: u64,
        error: &RequestError,
        out: &mut Outbox,
    ) {
        if let Some(response) = self.responses.remove(&number) {
            unpin_tail_cache(cx, &response);
            cx.reject(response.reply_to, error, out);
        }
    }

    /// Begins to read what a pop needs.
    fn read_for_pop(
        &mut self,
        cx: &mut ShardContext,
        pop: u64,
        mut pending: PendingPop,
        queue_index: usize,
        need: RequiredRead,
        out: &mut Outbox,
    ) {
        pending.read_rounds += 1;
        pending.reading_queue_index = Some(queue_index);
        pending.last_read_block = None;
        let alone = pending.reads_single_record;
        self.pops_by_id.insert(pop, pending);
        let waiter = ConsumerWaiter::Pop(pop);
        match need {
            RequiredRead::IndexPages(page) => read_pages(cx, Some(waiter), page, out),
            RequiredRead::Record(position, bytes) => {
                match find_cached_or_start_read(cx, waiter, position, bytes, alone, out) {
                    RecordAvailability::Reading { .. } => {}
                    RecordAvailability::Cached(start, block) => {
                        self.complete_log_read(cx, pop, start, Ok(&block), out)
                    }
                    RecordAvailability::Missing => self.complete_index_read(cx, pop, false, out),
                }
            }
        }
    }
}

fn pop_filter(
    cx: &mut ShardContext,
    request: &Pop<'_>,
) -> Result<Option<MessageFilter>, RequestError> {
    let tags: Vec<u32> = request.tags().into_iter().flatten().collect();
    cx.check_filter_tag_limit(tags.len())?;
    match request.sql() {
        None if tags.is_empty() => Ok(None),
        None => Ok(Some(MessageFilter::Tags(tags))),
        Some(text) if tags.is_empty() => {
            let sql = cx.sql_filter_cache.get_or_parse(text)?;
            cx.bind_filter(MessageFilter::Sql(sql)).map(Some)
        }
        Some(_) => {
            let text = "a filter is by tags or by an expression, not both";
            Err(request_error(Status::BadRequest, text))
        }
    }
}

/// The queues that a request names, or else all of its topic on this shard, and the group's start
/// offset in each.
fn requested_queues(
    cx: &ShardContext,
    request: &Pop<'_>,
) -> Result<Vec<(QueueId, i64)>, RequestError> {
    let topic = request.topic();
    let named = request.queues().unwrap_or_default();
    check_queue_count(named.len())?;
    if !named.is_empty() {
        let named = named.iter().map(|q| (QueueId { topic, queue: q.queue() }, q.start()));
        return Ok(named.collect());
    }
    let settings = &cx.state.registry.topic(topic).ok_or_else(|| unknown_topic(topic))?.settings;
    let shard = cx.config.shard;
    let shards = cx.config.shards;
    let mine = |queue: &u32| shard_of_queue(topic, *queue, shards) == shard;
    let queues = (0..settings.read_queues).filter(mine);
    Ok(queues.map(|queue| (QueueId { topic, queue }, request.start())).collect())
}

/// Checks again what was checked when the pop arrived.
fn revalidate_pop(cx: &ShardContext, pending: &PendingPop) -> RequestResult {
    cx.check_group_exists(pending.group)?;
    cx.check_can_write()?;
    if pending.keep_unmatched_filter_id.is_none() {
        cx.check_canary_filter(pending.group, pending.topic, pending.filter.as_ref())?;
    }
    pending.queues.iter().try_for_each(|pop_queue| cx.check_readable(pop_queue.id))
}

/// Sets the start offset in the queues from which the group has not popped before.
fn init_start_offsets(
    cx: &mut ShardContext,
    pending: &mut PendingPop,
    ops: &mut PopOpWriter,
    out: &mut Outbox,
) {
    for pop_queue in &pending.queues {
        if cx.state.pops.get(pending.group, pop_queue.id).is_some()
            || cx.state.offsets.is_owned(pending.group, pop_queue.id)
        {
            continue;
        }
        let queue = cx.state.queues.at(pop_queue.slot);
        let committed = cx.state.offsets.get(pending.group, pop_queue.id).committed;
        let fixed = committed.or_else(|| cx.canary_start_offset(pending.group, pop_queue.id));
        let next = match (fixed, pop_queue.start_offset) {
            (Some(offset), _) => offset,
            (None, START_FIRST) => queue.min_offset,
            (None, START_RECORDED) => {
                cx.state.start_offsets.start_offset(pending.group, pop_queue.id).unwrap_or(0)
            }
            // Messages that are not visible yet were sent before the group started.
            (None, START_LAST) => queue.next,
            (None, start) => u64::try_from(start).unwrap_or(queue.next),
        };
        for expired in queue.jumps().parts(next..queue.min_offset).filter(|_| committed.is_some()) {
            pending.missed.add(pop_queue.id.queue, expired, Status::OffsetOutOfRange);
        }
        let op = PopOp::StartAt { next: next.clamp(queue.min_offset, queue.next) };
        cx.state.pops.apply(pending.group, pop_queue.id, op);
        ops.add(pop_queue.id, op);
        let at_ms = cx.state.pops.now_ms(cx.now);
        cx.state.pops.apply(pending.group, pop_queue.id, PopOp::LastUsed { at_ms });
        cx.request_start_time_record(pending.group, pop_queue.id.topic, out);
    }
}
