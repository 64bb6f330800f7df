//! Decodes and validates fetch requests.

use crate::context::ShardContext;
use crate::fetch::cursors::FetchQueueCursor;
use crate::fetch::pending::{PendingFetch, PendingFetches};
use crate::fetch::resume::save_encoded_queues;
use crate::fetch::steps::FetchStep;
use crate::filter::MessageFilter;
use crate::interface::Outbox;
use crate::peer::{QueueId, decode_member_id};
use crate::request::{
    ReplyTo, RequestError, RequestResult, check_queue_count, no_queues_error, parse_table,
    request_error,
};
use ringmq_schema::consume::{Fetch, FetchQueue, TagFilter};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::Vector;
use ringmq_schema::limits::{FETCH_BYTES_MAX, LONG_POLL_MS_MAX};

impl PendingFetches {
    pub(crate) fn handle_fetch(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let now = cx.now;
        let request = parse_table::<Fetch<'_>>(table)?;
        let queues = request.queues().ok_or_else(no_queues_error)?;
        check_queue_count(queues.len())?;
        if queues.is_empty() {
            return Err(no_queues_error());
        }
        if request.group() != 0 {
            cx.check_group_exists(request.group())?;
            cx.check_split_is_current(request.group())?;
        }
        if self.len() >= cx.config.waiting_fetches {
            let text = format!(
                "{} fetches wait already; the limit is {} (max_waiting_fetches)",
                self.len(),
                cx.config.waiting_fetches
            );
            return Err(request_error(Status::Busy, text).with_retry_after_ms(100));
        }
        let mut pending = self.spare.pop().unwrap_or_default();
        pending.connection = reply_to.connection;
        pending.correlation = reply_to.correlation;
        pending.group = request.group();
        pending.member = decode_member_id(request.member());
        let wait_us = u64::from(request.wait_ms().min(LONG_POLL_MS_MAX)) * 1000;
        pending.due_us = now.mono_us + wait_us;
        pending.max_bytes =
            u64::from(request.max_bytes()).min(cx.config.fetch_bytes.min(FETCH_BYTES_MAX) as u64);
        pending.min_bytes = u64::from(request.min_bytes()).clamp(1, pending.max_bytes.max(1));
        pending.max_records = request.max_records().max(1);
        pending.is_long_poll = wait_us > 0;
        pending.verifies_records = request.checked();
        pending.only_unowned_queues = request.unowned();
        pending.is_for_queue_move = request.moving();
        pending.is_for_canary_return = request.returning() && cx.split_of(pending.group).is_some();
        pending.reads_unflushed = request.unflushed() && !request.moving() && cx.is_unreplicated();
        pending.follows_resets = pending.only_unowned_queues && request.follows_resets();
        decode_filters(cx, &request, &mut pending.filters)?;
        if !self.try_reuse_last_fetch(cx, &mut pending, &queues) {
            decode_queues(cx, &mut pending, &queues)?;
        }
        let fetch_id = self.next_id;
        self.next_id += 1;
        self.serve(cx, fetch_id, pending, FetchStep::Plan, wait_us == 0, out);
        Ok(())
    }
}

impl ShardContext {
    /// Rejects a filter with too many tags.
    pub(crate) fn check_filter_tag_limit(&self, tags: usize) -> RequestResult {
        let max = self.config.filter_tags;
        if tags <= max {
            return Ok(());
        }
        let text =
            format!("the filter has {tags} tags, at most {max} are allowed (max_filter_tags)");
        Err(request_error(Status::TooMany, text))
    }

    /// Decodes a filter of a request. Its function calls are not bound yet.
    pub(crate) fn decode_filter(
        &mut self,
        filter: TagFilter<'_>,
    ) -> Result<MessageFilter, RequestError> {
        let hashes = filter.hashes();
        self.check_filter_tag_limit(hashes.map_or(0, |hashes| hashes.len()))?;
        Ok(match (filter.sql(), hashes) {
            (None, tags) => MessageFilter::Tags(tags.unwrap_or_default().iter().collect()),
            (Some(text), None) => MessageFilter::Sql(self.sql_filter_cache.get_or_parse(text)?),
            (Some(_), Some(_)) => {
                let text = "a filter is by tags or by an expression, not both";
                return Err(request_error(Status::BadRequest, text));
            }
        })
    }
}

/// Decodes the queues of a request into the fetch's cursors.
fn decode_queues(
    cx: &mut ShardContext,
    pending: &mut PendingFetch,
    queues: &Vector<'_, FetchQueue>,
) -> RequestResult {
    save_encoded_queues(pending, queues);
    let mut last = u32::MAX;
    for queue in queues {
        let id = QueueId { topic: queue.topic(), queue: queue.queue() };
        if usize::from(queue.filter()) > pending.filters.len() {
            let filter = queue.filter();
            let filters = pending.filters.len();
            let text =
                format!("a queue names filter {filter}, and the fetch has {filters} filters");
            return Err(request_error(Status::BadRequest, text));
        }
        // Only a readable queue gets a slot. The fetch is served right after this, which reports
        // the errors of its queues.
        let slot = match cx.state.queues.slot_with_hint(last, id) {
            Some(slot) => slot,
            None if cx.check_readable(id).is_ok() => cx.state.queues.slot_or_new(id),
            None => u32::MAX,
        };
        if slot == u32::MAX {
            // The queue may become readable: the next fetch must name its queues again.
            pending.encoded_queues.clear();
        } else if cx.state.queues.at(slot).waiters.len() >= cx.config.queue_fetches {
            let text = format!(
                "{} fetches wait on this queue already, the most allowed (max_queue_fetches)",
                cx.config.queue_fetches
            );
            return Err(request_error(Status::Busy, text).with_retry_after_ms(100));
        }
        last = slot;
        pending.queues.push(FetchQueueCursor {
            id,
            slot,
            requested_offset: queue.offset(),
            offset: queue.offset(),
            generation: queue.generation(),
            filter_number: queue.filter(),
            matched_offset: None,
            read_failed: false,
            has_error: false,
        });
    }
    Ok(())
}

fn decode_filters(
    cx: &mut ShardContext,
    request: &Fetch<'_>,
    into: &mut Vec<MessageFilter>,
) -> RequestResult {
    let filters = request.filters().unwrap_or_default();
    if filters.len() > cx.config.fetch_filters {
        let text = format!(
            "the fetch has {} filters, at most {} are allowed (max_fetch_filters)",
            filters.len(),
            cx.config.fetch_filters
        );
        return Err(request_error(Status::TooMany, text));
    }
    let bytes: usize = filters.iter().map(|f| f.sql().map_or(0, str::len)).sum();
    if bytes > cx.config.filter_bytes {
        let text = format!(
            "the filters of the fetch have {bytes} bytes, at most {} are allowed (max_filter_bytes)",
            cx.config.filter_bytes
        );
        return Err(request_error(Status::TooMany, text));
    }
    for filter in filters {
        let filter = cx.decode_filter(filter)?;
        into.push(cx.bind_filter(filter)?);
    }
    Ok(())
}
