//! Requests that recall or list pending timers. Each reads record headers, a list also index pages,
//! and resumes when the reads complete.
//!
//! Invariant: at most [`crate::ShardConfig::lookups`] of them run at once, and each examines a
//! bounded number of records.

use crate::context::ShardContext;
use crate::context::checks::unknown_topic;
use crate::interface::{ConnectionId, Outbox};
use crate::peer::QueueId;
use crate::request::{ReplyTo, RequestError, RequestResult, parse_table, request_error};
use crate::state::timer_key::TimerKey;
use crate::timers::TimerScheduler;
use crate::timers::batch::TimerReadBatch;
use crate::timers::read::{RecordAvailability, TimerReadPurpose, staged_record};
use crate::timers::recall::{RecallTarget, RelocatedRecallSearch};
use crate::timers::sources::{MergedSegmentTimers, NextTimer, TimerLocation};
use ringmq_access::{AclResource, Caller};
use ringmq_schema::error::Status;
use ringmq_schema::limits::{BATCH_BYTES_MAX, LIST_TIMERS_MAX};
use ringmq_schema::moves::ExportTimers;
use ringmq_schema::record::{HEADER_BYTES, RecordHeader};
use ringmq_schema::timer::{ListTimers, ListTimersAnswer, ListTimersAnswerArgs, PendingTimer};
use ringmq_schema::zerocopy::FromBytes;

/// A recall, list or export request in progress.
#[derive(Debug)]
pub(crate) struct TimerRequestJob {
    pub(crate) reply_to: ReplyTo,
    pub(crate) batch: TimerReadBatch,
    pub(crate) kind: TimerJobKind,
}

#[derive(Debug)]
pub(crate) enum TimerJobKind {
    Recall(RecallTarget),
    /// Looks for the message that is to be recalled.
    SearchForRecall(Box<RelocatedRecallSearch>),
    List(Box<TimerListing>),
}

/// Selects the timers of a listing.
struct TimerQuery {
    topic: u32,
    after: TimerKey,
    /// Number of results wanted, before the limit applies.
    requested_count: usize,
}

/// A scan of pending timers for `ListTimers` or `ExportTimers`.
#[derive(Debug)]
pub(crate) struct TimerListing {
    timers_to_scan: MergedSegmentTimers,
    topic: u32,
    /// If set, only topics that this user may see are listed.
    caller: Option<Caller>,
    max_results: usize,
    /// The topic has this many timers, none of them due later. An index does not name the topics of
    /// timers, so only this saves a list from reading the headers of all others.
    topic_count: u64,
    latest_due_ms: i64,
    found: Vec<PendingTimer>,
    /// Number of timers pulled from `view`.
    pulled: usize,
    last_pulled: Option<TimerKey>,
    last_examined: TimerKey,
    unreadable: u32,
    export: Option<TimerExportForMove>,
}

/// A listing for a queue move: it collects the complete records of one queue, and omits none.
#[derive(Debug)]
struct TimerExportForMove {
    queue: u32,
    records: Vec<u8>,
    /// Bytes that may still be read.
    bytes_left: usize,
    /// A record could not be read, and may become readable later.
    is_incomplete: bool,
}

impl TimerRequestJob {
    pub(crate) fn sources(&mut self) -> Option<&mut MergedSegmentTimers> {
        match &mut self.kind {
            TimerJobKind::Recall(_) => None,
            TimerJobKind::SearchForRecall(search) => Some(&mut search.timers_to_scan),
            TimerJobKind::List(list) => Some(&mut list.timers_to_scan),
        }
    }
}

/// The result of advancing a timer request.
pub(crate) enum TimerJobProgress {
    Pending,
    Done,
    Rejected(RequestError),
}

impl TimerScheduler {
    pub(super) fn check_job_limit(&self, cx: &ShardContext) -> RequestResult {
        let max = cx.config.lookups;
        if self.jobs.len() < max {
            return Ok(());
        }
        let text = format!("{max} requests about delayed messages are running, which is the limit");
        Err(RequestError { retry_after_ms: 100, ..request_error(Status::Busy, text) })
    }

    pub(crate) fn list_timers(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<ListTimers<'_>>(table)?;
        if request.topic() != 0 && cx.state.registry.topic(request.topic()).is_none() {
            return Err(unknown_topic(request.topic()));
        }
        let after = TimerKey::new(request.after_due_ms(), request.after_position());
        let query =
            TimerQuery { topic: request.topic(), after, requested_count: request.max() as usize };
        self.begin_list(cx, reply_to, query, None, out)
    }

    pub(crate) fn export_timers(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<ExportTimers<'_>>(table)?;
        if self.is_relocating() || self.relocated_end > cx.log.watermark() {
            return Err(request_error(Status::NotReady, "delayed messages are being rewritten"));
        }
        let after = TimerKey::new(request.after_due_ms(), request.after_position());
        let bytes_left = (request.max_bytes() as usize).min(BATCH_BYTES_MAX);
        let export = TimerExportForMove {
            queue: request.number(),
            records: Vec::new(),
            bytes_left,
            is_incomplete: false,
        };
        let query = TimerQuery { topic: request.topic(), after, requested_count: LIST_TIMERS_MAX };
        self.begin_list(cx, reply_to, query, Some(export), out)
    }

    fn begin_list(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        query: TimerQuery,
        export: Option<TimerExportForMove>,
        out: &mut Outbox,
    ) -> RequestResult {
        let TimerQuery { topic, after, requested_count: requested } = query;
        self.check_job_limit(cx)?;
        // Corruption can falsify the counts. A list uses them only if they cover all timers, and a
        // move never does.
        let are_all_counted = cx.state.delayed.total() >= self.pending_count(&cx.state.timer_marks);
        let (topic_count, due) = match topic != 0 && export.is_none() && are_all_counted {
            true => cx.state.delayed.count_and_due_range(topic),
            false => (u64::MAX, i64::MIN..=i64::MAX),
        };
        let after = after.max(TimerKey::new(*due.start(), 0));
        let relocating = self.relocation.iter().flat_map(|relocating| relocating.batch.timers());
        let extra =
            self.prefetched.timers().chain(relocating).chain(cx.state.timer_marks.stragglers(None));
        // Read extra rows, because up to `recalled_count()` of them may have been recalled.
        let max = LIST_TIMERS_MAX + cx.state.timer_marks.recalled_count();
        let view = self.sources.fork_after(
            after,
            max,
            |base| cx.state.timer_marks.finished_through(base),
            extra,
        );
        let list = TimerListing {
            timers_to_scan: view,
            topic,
            export,
            caller: cx.caller.clone().filter(|_| !cx.may_list(AclResource::AllTopics)),
            max_results: requested.clamp(1, LIST_TIMERS_MAX),
            topic_count,
            latest_due_ms: *due.end(),
            found: Vec::new(),
            pulled: 0,
            last_pulled: None,
            last_examined: after,
            unreadable: 0,
        };
        let kind = TimerJobKind::List(Box::new(list));
        self.begin_job(
            cx,
            TimerRequestJob { reply_to, batch: TimerReadBatch::default(), kind },
            out,
        );
        Ok(())
    }

    pub(super) fn begin_job(
        &mut self,
        cx: &mut ShardContext,
        job: TimerRequestJob,
        out: &mut Outbox,
    ) {
        let job_id = self.next_id();
        self.jobs.insert(job_id, job);
        self.run_job(cx, job_id, out);
    }

    /// Continues a request until it ends or has to wait.
    pub(super) fn run_job(&mut self, cx: &mut ShardContext, job_id: u64, out: &mut Outbox) {
        let Some(job) = self.jobs.get(&job_id) else { return };
        let progress = match &job.kind {
            TimerJobKind::Recall(wanted) => {
                let wanted = *wanted;
                self.run_recall(cx, job_id, &wanted, out)
            }
            TimerJobKind::SearchForRecall(_) => self.run_search(cx, job_id, out),
            TimerJobKind::List(_) => self.run_list(cx, job_id, out),
        };
        if matches!(progress, TimerJobProgress::Pending) {
            return;
        }
        let Some(job) = self.jobs.remove(&job_id) else { return };
        if let TimerJobProgress::Rejected(rejection) = progress {
            cx.reject(job.reply_to, &rejection, out);
        }
    }

    fn run_list(
        &mut self,
        cx: &mut ShardContext,
        job_id: u64,
        out: &mut Outbox,
    ) -> TimerJobProgress {
        loop {
            self.read_pages(cx, TimerReadPurpose::ClientRequest(job_id), out);
            if let Some(progress) = self.pull_for_list(cx, job_id) {
                return progress;
            }
            self.read_records(cx, TimerReadPurpose::ClientRequest(job_id), out);
            let is_full = self.list_read_timers_until_full(cx, job_id);
            let Some(job) = self.jobs.get(&job_id) else { return TimerJobProgress::Done };
            let TimerJobKind::List(list) = &job.kind else { return TimerJobProgress::Done };
            if list.found.len() as u64 >= list.topic_count
                || list.last_examined.due_ms > list.latest_due_ms
            {
                self.send_list_response(cx, job_id, false, out);
                return TimerJobProgress::Done;
            }
            let is_at_limit = is_full || list.pulled >= LIST_TIMERS_MAX;
            // The view has no more timers than fit in a response. The client requests the rest.
            let is_exhausted = !is_at_limit && list.timers_to_scan.head().is_none();
            if is_full || job.batch.len() == 0 && (is_exhausted || is_at_limit) {
                self.send_list_response(cx, job_id, !(is_exhausted && job.batch.len() == 0), out);
                return TimerJobProgress::Done;
            }
            if job.batch.len() > 0 || !list.timers_to_scan.needs_read() {
                return TimerJobProgress::Pending;
            }
        }
    }

    /// Pulls more timers into a listing's batch. `Some`: the listing cannot continue.
    fn pull_for_list(&mut self, cx: &mut ShardContext, job_id: u64) -> Option<TimerJobProgress> {
        let Some(job) = self.jobs.get_mut(&job_id) else { return Some(TimerJobProgress::Done) };
        let TimerJobKind::List(list) = &mut job.kind else { return Some(TimerJobProgress::Done) };
        while list.pulled < LIST_TIMERS_MAX
            && let Some(NextTimer::Known(_)) = list.timers_to_scan.head()
            && let Some(timer) = list.timers_to_scan.pull()
        {
            if let Some(export) = &mut list.export {
                if list.pulled > 0 && timer.bytes as usize > export.bytes_left {
                    list.pulled = LIST_TIMERS_MAX;
                    break;
                }
                export.bytes_left = export.bytes_left.saturating_sub(timer.bytes as usize);
                // Skipped timers count too, or the end of the view would be mistaken for the end of
                // all timers.
                list.pulled += 1;
            }
            let is_duplicate = list.last_pulled.replace(timer.key) == Some(timer.key);
            let segment = cx.log.segment_of(timer.key.position);
            let Some(segment) = segment.filter(|_| !is_duplicate) else { continue };
            let is_readable = timer.key.position < cx.log.open_unit_position();
            if is_readable && cx.state.timer_marks.is_pending(segment.base, timer.key) {
                list.pulled += usize::from(list.export.is_none());
                let bytes = if list.export.is_some() { timer.bytes } else { HEADER_BYTES as u32 };
                job.batch.add(TimerLocation { bytes, ..timer });
            }
        }
        list.timers_to_scan.awaits_index_rebuild().then(|| {
            let text = "the index of a segment is unreadable or being rebuilt";
            TimerJobProgress::Rejected(RequestError {
                retry_after_ms: 1000,
                ..request_error(Status::ReadFailed, text)
            })
        })
    }

    /// Examines the headers that were read. Returns whether the list is full.
    fn list_read_timers_until_full(&mut self, cx: &mut ShardContext, job_id: u64) -> bool {
        loop {
            let Some(job) = self.jobs.get(&job_id) else { return true };
            let Some((key, staged)) = job.batch.first() else { return false };
            let is_finished = !cx.state.timer_marks.is_pending(staged.segment_base, key);
            let is_corrupt = staged.is_corrupt();
            let has_failed = staged.is_unreadable();
            let record = match staged_record(cx, key, staged) {
                RecordAvailability::Pending if has_failed => None,
                RecordAvailability::Pending => return false,
                RecordAvailability::Ready(record) => Some(record),
                RecordAvailability::Lost => None,
            };
            let Some(job) = self.jobs.get_mut(&job_id) else { return true };
            let TimerJobKind::List(list) = &mut job.kind else { return true };
            if list.found.len() >= list.max_results {
                return true;
            }
            let header = record.as_ref().and_then(|record| {
                RecordHeader::ref_from_prefix(record.as_slice()).ok().map(|(header, _)| header)
            });
            match header {
                None if is_finished => {}
                None => {
                    list.unreadable += 1;
                    if let Some(export) = &mut list.export {
                        export.is_incomplete |=
                            has_failed || is_corrupt && cx.report_corrupt_should_wait(key.position);
                    }
                }
                Some(header) if list.topic != 0 && header.topic.get() != list.topic => {}
                Some(header) if !cx.may_list_topic(list.caller.as_ref(), header.topic.get()) => {}
                Some(header) if !cx.state.registry.should_deliver_timer(header) => {}
                Some(header) => match (&mut list.export, &record) {
                    (None, _) => list.found.push(to_pending_timer(key, header)),
                    (Some(export), Some(record))
                        if export.queue == header.queue.get() && !is_finished =>
                    {
                        export.records.extend_from_slice(record.as_slice())
                    }
                    (Some(_), _) => {}
                },
            }
            list.last_examined = key;
            job.batch.pop_first();
        }
    }

    fn send_list_response(
        &mut self,
        cx: &mut ShardContext,
        job_id: u64,
        more: bool,
        out: &mut Outbox,
    ) {
        let Some(job) = self.jobs.remove(&job_id) else { return };
        let TimerJobKind::List(mut list) = job.kind else { return };
        if let Some(export) = &list.export {
            if export.is_incomplete {
                return cx.reject(
                    job.reply_to,
                    &request_error(Status::ReadFailed, "a delayed message cannot be read"),
                    out,
                );
            }
            list.last_examined = list.last_pulled.unwrap_or(list.last_examined);
        }
        let mut names = Vec::new();
        for timer in &mut list.found {
            let (broker, id) = cx
                .state
                .registry
                .queue_name(QueueId { topic: timer.topic(), queue: timer.queue() });
            timer.set_queue(id);
            names.push(broker);
        }
        let local_broker = cx.config.broker.clone();
        let records = list.export.as_ref().map_or(&[][..], |export| &export.records);
        let pending = match &list.caller {
            None => cx.state.delayed.total(),
            Some(reader) => {
                let all = cx.state.delayed.iter_from(QueueId { topic: 0, queue: 0 });
                all.filter(|(queue, _)| cx.may_list_topic(Some(reader), queue.topic))
                    .map(|(_, count)| count)
                    .sum()
            }
        };
        cx.respond_with_records(job.reply_to, records, out, |fbb| {
            let timers = Some(fbb.create_vector(&list.found));
            let brokers = names.iter().any(Option::is_some).then(|| {
                let all: Vec<_> = names
                    .iter()
                    .map(|it| fbb.create_string(it.as_deref().unwrap_or(&local_broker)))
                    .collect();
                fbb.create_vector(&all)
            });
            let args = ListTimersAnswerArgs {
                timers,
                brokers,
                more,
                next_due_ms: list.last_examined.due_ms,
                next_position: list.last_examined.first_position,
                unreadable: list.unreadable,
                pending,
            };
            ListTimersAnswer::create(fbb, &args)
        });
    }

    /// Drops the requests of a connection that was closed.
    pub(crate) fn close_connection(&mut self, connection: ConnectionId) {
        self.jobs.retain(|_, job| job.reply_to.connection != connection);
    }

    /// Rejects all pending requests when the shard stops.
    pub(crate) fn reject_all(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let mut remaining: Vec<_> = self.jobs.drain().collect();
        remaining.sort_unstable_by_key(|(job_id, _)| *job_id);
        for (_, job) in remaining {
            let text = format!("shard {} is stopping", cx.config.shard);
            let rejection =
                RequestError { retry_after_ms: 100, ..request_error(Status::NotReady, text) };
            cx.reject(job.reply_to, &rejection, out);
        }
    }
}

fn to_pending_timer(key: TimerKey, header: &RecordHeader) -> PendingTimer {
    let id = u128::from_be_bytes(header.message_id);
    PendingTimer::new(
        key.due_ms,
        key.first_position,
        (id >> 64) as u64,
        id as u64,
        header.store_ms.get(),
        header.topic.get(),
        header.queue.get(),
        header.prefix.length.get(),
        0,
    )
}
