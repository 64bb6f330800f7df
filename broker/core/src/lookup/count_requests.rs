//! Requests to count messages, their reads, and their scheduling.

use crate::context::ShardContext;
use crate::filter::MessageFilter;
use crate::filter::split::SplitFilter;
use crate::index::PAGE_BYTES;
use crate::interface::{DiskError, LogBlock, Outbox};
use crate::lookup::count::{CountLookup, STEP_INTERVAL_US};
use crate::lookup::{ActiveLookups, LookupJob, LookupRead, LookupReadTarget};
use crate::peer::QueueId;
use crate::pop::pending::PendingPops;
use crate::queue::locate::IndexPageRange;
use crate::reads::DiskReadOwner;
use crate::request::{ReplyTo, RequestResult, parse_table, request_error};
use ringmq_schema::consume::{CountMessages, CountMessagesAnswer, CountMessagesAnswerArgs};
use ringmq_schema::error::Status;
use std::rc::Rc;

impl ActiveLookups {
    pub(crate) fn count_messages(
        &mut self,
        cx: &mut ShardContext,
        pops: &mut PendingPops,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let now = cx.now;
        let request = parse_table::<CountMessages<'_>>(table)?;
        let id = QueueId { topic: request.topic(), queue: request.queue() };
        cx.check_readable(id)?;
        let filter = match (request.popped_by(), request.filter()) {
            (0, None) => None,
            (0, Some(filter)) => Some(cx.decode_filter(filter)?),
            (group, None) => {
                cx.check_group_exists(group)?;
                pops.lag_filter(cx, group, id.topic)
            }
            (_, Some(_)) => {
                let text = "give a filter, or a group whose filter is used, not both";
                return Err(request_error(Status::BadRequest, text));
            }
        };
        let filter = SplitFilter::combine(cx.split_rule(request.group(), id.topic), filter);
        self.check_capacity(cx)?;
        let range = request.begin()..request.end();
        let count = CountLookup::new(reply_to, id, filter, range, now.mono_us);
        cx.metrics.lookups += 1;
        let lookup_id = self.next_id();
        self.in_flight.insert(lookup_id, LookupJob::CountMessages(Box::new(count)));
        self.counting.push_back(lookup_id);
        self.step_counts(cx, out);
        Ok(())
    }

    /// Does a step of the next count, if it is time.
    pub(super) fn step_counts(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let now = cx.now;
        if now.mono_us < self.count_due_us {
            return;
        }
        while let Some(lookup_id) = self.counting.pop_front() {
            // Its connection may have closed.
            if let Some(job) = self.in_flight.remove(&lookup_id) {
                self.count_due_us = now.mono_us + STEP_INTERVAL_US;
                return self.run(cx, lookup_id, job, out);
            }
        }
    }

    /// Continues a count that has its turn to call functions, or has waited for too long.
    pub(crate) fn resume_count(&mut self, cx: &mut ShardContext, lookup_id: u64, out: &mut Outbox) {
        if let Some(job) = self.in_flight.remove(&lookup_id) {
            self.run(cx, lookup_id, job, out);
        }
    }

    pub(super) fn read_count_pages(
        &mut self,
        cx: &mut ShardContext,
        lookup: u64,
        name: IndexPageRange,
        out: &mut Outbox,
    ) {
        let read = self.register_read(cx, lookup, 0, LookupReadTarget::IndexPagesForCount(name));
        cx.metrics.index_reads += u64::from(name.count);
        let at = u64::from(name.first_page) * PAGE_BYTES as u64;
        let bytes = name.count * PAGE_BYTES as u32;
        cx.read_index_at(read, name.segment_base, at, bytes, out);
    }

    /// Handles the result of a count's read, and schedules its next step.
    pub(super) fn complete_count_read(
        &mut self,
        cx: &mut ShardContext,
        count: &mut CountLookup,
        reading: LookupRead,
        result: Result<Rc<LogBlock>, DiskError>,
    ) {
        let LookupRead { lookup, target, index_generation: changes, .. } = reading;
        match target {
            LookupReadTarget::Log(start) => count.complete_log_read(start, result.ok()),
            LookupReadTarget::IndexPage(_) => {}
            LookupReadTarget::IndexPagesForCount(_) if changes != cx.indexes.generation() => {
                count.retry_read()
            }
            LookupReadTarget::IndexPagesForCount(name) => {
                let bytes = result.as_ref().ok().map(|block| block.bytes());
                let exists = cx.log.segment_of(name.segment_base).is_some();
                if !exists {
                    // The segment expired meanwhile, and the queue has nothing there any more.
                    count.retry_read();
                } else if !count.complete_index_read(name, changes, bytes) {
                    cx.note_bad_index_read(
                        DiskReadOwner::Lookups,
                        name.segment_base,
                        result.is_err(),
                    );
                }
            }
        }
        self.counting.push_back(lookup);
    }
}

pub(super) fn respond_to_count(cx: &mut ShardContext, count: &CountLookup, out: &mut Outbox) {
    let (sql, tags) = match count.filter.as_ref().and_then(MessageFilter::subscription) {
        None | Some(MessageFilter::Split(_)) => (None, 0),
        Some(MessageFilter::Tags(tags)) => (None, tags.len() as u32),
        Some(MessageFilter::Sql(sql)) => (Some(sql.text()), 0),
    };
    cx.respond(count.reply_to, out, |fbb| {
        let sql = sql.map(|text| fbb.create_string(text));
        let args = CountMessagesAnswerArgs {
            matching: count.matching,
            next: count.next_offset,
            complete: count.is_complete,
            first_ms: count.first_ms,
            unreadable: count.unreadable,
            sql,
            tags,
        };
        CountMessagesAnswer::create(fbb, &args)
    });
}

pub(super) fn reject_count(cx: &mut ShardContext, count: &CountLookup, out: &mut Outbox) {
    let text = format!(
        "the index of the segment with offset {} of queue {} is unreadable or being rebuilt",
        count.next_offset, count.id.queue
    );
    let error = request_error(Status::ReadFailed, text).with_retry_after_ms(1000);
    cx.reject(count.reply_to, &error, out);
}
