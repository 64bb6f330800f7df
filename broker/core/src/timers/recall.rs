//! Recalls a delayed message.
//!
//! Its handle has its first position. If the message was copied since, it is searched for from there
//! on among the timers that are due at the same time: the copy has the same time and id.
//!
//! Invariant: a timer is recalled only after its record was compared, and the response is sent only
//! when the recall is durable.

use crate::context::ShardContext;
use crate::context::checks::unknown_topic;
use crate::context::deferred::DeferredStep;
use crate::interface::Outbox;
use crate::peer::QueueId;
use crate::request::{ReplyTo, RequestError, RequestResult, parse_table, request_error};
use crate::state::records as state;
use crate::state::timer_key::TimerKey;
use crate::timers::TimerScheduler;
use crate::timers::batch::TimerReadBatch;
use crate::timers::read::{RecordAvailability, TimerReadPurpose, staged_record};
use crate::timers::requests::{TimerJobKind, TimerJobProgress, TimerRequestJob};
use crate::timers::sources::{MergedSegmentTimers, NextTimer, TimerLocation};
use ringmq_schema::error::Status;
use ringmq_schema::limits::LIST_TIMERS_MAX;
use ringmq_schema::moves::Stage;
use ringmq_schema::record::{HEADER_BYTES, RecordHeader, RecordKind};
use ringmq_schema::timer::Recall;
use ringmq_schema::zerocopy::FromBytes;

/// At most this many headers are read at once.
const BATCH_MAX: usize = 128;

/// The message that is to be recalled.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecallTarget {
    base: u64,
    queue: QueueId,
    message_id: [u8; 16],
    /// Its queue has moved, so the handle's position and queue number may be another broker's.
    has_queue_moved: bool,
}

impl RecallTarget {
    fn matches(&self, cx: &ShardContext, header: &RecordHeader) -> bool {
        header.topic.get() == self.queue.topic
            && (self.has_queue_moved || header.queue.get() == self.queue.queue)
            && cx.state.registry.should_deliver_timer(header)
            && header.message_id == self.message_id
    }
}

/// A search for a message to recall that is no longer at its handle's position.
#[derive(Debug)]
pub(crate) struct RelocatedRecallSearch {
    target: RecallTarget,
    due_ms: i64,
    pub(super) timers_to_scan: MergedSegmentTimers,
    scanned_count: usize,
    last_scanned: Option<TimerKey>,
}

fn not_pending_error() -> RequestError {
    let text = "no delayed message with that handle is pending: it was delivered or recalled";
    request_error(Status::NotFound, text)
}

fn search_limit_error() -> RequestError {
    let text = format!(
        "the message was moved when its segment expired, and more than {LIST_TIMERS_MAX} delayed \
         messages are due at the same time: `ringmq timer ls` shows its new handle"
    );
    request_error(Status::NotFound, text)
}

impl TimerScheduler {
    pub(crate) fn recall(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<Recall<'_>>(table)?;
        let id = QueueId { topic: request.topic(), queue: request.queue() };
        let has_moved = request.moved();
        let position = if has_moved { 0 } else { request.position() };
        if cx.state.registry.topic(id.topic).is_none() {
            return Err(unknown_topic(id.topic));
        }
        cx.check_can_write()?;
        self.check_job_limit(cx)?;
        let key = TimerKey::new(request.due_ms(), position);
        if position >= cx.log.staged() || !position.is_multiple_of(8) {
            return Err(not_pending_error());
        }
        let max = cx.config.timers_recalled;
        if cx.state.timer_marks.recalled_count() >= max {
            let text =
                format!("{max} recalled messages are still before their time, which is the limit");
            return Err(request_error(Status::TooMany, text));
        }
        let mut message_id = [0; 16];
        message_id[..8].copy_from_slice(&request.id_high().to_be_bytes());
        message_id[8..].copy_from_slice(&request.id_low().to_be_bytes());
        let segment = cx.log.segment_of(position);
        let base = segment.map_or(0, |segment| segment.base);
        let target = RecallTarget { base, queue: id, message_id, has_queue_moved: has_moved };
        let is_here = !has_moved && segment.is_some() && cx.state.timer_marks.is_pending(base, key);
        let (batch, kind) = if is_here {
            (read_batch_for_one_header(key, base), TimerJobKind::Recall(target))
        } else {
            (
                TimerReadBatch::default(),
                TimerJobKind::SearchForRecall(self.start_search(cx, target, key)?),
            )
        };
        self.begin_job(cx, TimerRequestJob { reply_to, batch, kind }, out);
        Ok(())
    }

    /// Begins to search for a message that is not pending where its handle says, if it can be
    /// elsewhere.
    fn start_search(
        &self,
        cx: &ShardContext,
        target: RecallTarget,
        key: TimerKey,
    ) -> Result<Box<RelocatedRecallSearch>, RequestError> {
        let due_ms = key.due_ms;
        let marks = &cx.state.timer_marks;
        let is_gone = cx.log.segment_of(key.position).is_none();
        let was_moved =
            target.has_queue_moved || is_gone || key <= marks.finished_through(target.base);
        // Timers that are due before the last one delivered are finished, except those below the
        // mark that are pending.
        let may_be_pending = due_ms >= marks.last_fired().due_ms || marks.has_straggler_at(due_ms);
        if marks.is_recalled(key) || !was_moved || !may_be_pending {
            return Err(not_pending_error());
        }
        let relocating = self.relocation.iter().flat_map(|relocating| relocating.batch.timers());
        let extra = self.prefetched.timers().chain(relocating).chain(marks.stragglers(None));
        let max = LIST_TIMERS_MAX + marks.recalled_count();
        let after = TimerKey::new(due_ms, key.first_position.saturating_sub(1));
        let view = self.sources.fork_after(after, max, |base| marks.finished_through(base), extra);
        Ok(Box::new(RelocatedRecallSearch {
            target,
            due_ms,
            timers_to_scan: view,
            scanned_count: 0,
            last_scanned: None,
        }))
    }

    /// Continues a search. When the message is found, the job recalls it.
    pub(super) fn run_search(
        &mut self,
        cx: &mut ShardContext,
        job_id: u64,
        out: &mut Outbox,
    ) -> TimerJobProgress {
        loop {
            self.read_pages(cx, TimerReadPurpose::ClientRequest(job_id), out);
            let is_exhausted = match self.pull_search_candidates(cx, job_id) {
                Ok(is_exhausted) => is_exhausted,
                Err(rejection) => return TimerJobProgress::Rejected(rejection),
            };
            self.read_records(cx, TimerReadPurpose::ClientRequest(job_id), out);
            if let Some((key, target)) = self.find_recall_target(cx, job_id) {
                let Some(job) = self.jobs.get_mut(&job_id) else { return TimerJobProgress::Done };
                (job.batch, job.kind) =
                    (read_batch_for_one_header(key, target.base), TimerJobKind::Recall(target));
                return self.run_recall(cx, job_id, &target, out);
            }
            let Some(job) = self.jobs.get(&job_id) else { return TimerJobProgress::Done };
            let TimerJobKind::SearchForRecall(search) = &job.kind else {
                return TimerJobProgress::Done;
            };
            if let Some((key, _)) = job.batch.first().filter(|(_, it)| it.is_unreadable()) {
                return TimerJobProgress::Rejected(unreadable_error(key));
            }
            let is_at_limit = search.scanned_count >= LIST_TIMERS_MAX;
            match job.batch.len() {
                0 if is_exhausted => return TimerJobProgress::Rejected(not_pending_error()),
                0 if is_at_limit => return TimerJobProgress::Rejected(search_limit_error()),
                0 if search.timers_to_scan.needs_read()
                    || matches!(search.timers_to_scan.head(), Some(NextTimer::Known(_))) => {}
                _ => return TimerJobProgress::Pending,
            }
        }
    }

    /// Pulls more timers with the target's due time. Returns whether there are no more.
    fn pull_search_candidates(
        &mut self,
        cx: &mut ShardContext,
        job_id: u64,
    ) -> Result<bool, RequestError> {
        let Some(job) = self.jobs.get_mut(&job_id) else { return Ok(true) };
        let TimerJobKind::SearchForRecall(search) = &mut job.kind else { return Ok(true) };
        while search.scanned_count < LIST_TIMERS_MAX
            && job.batch.len() < BATCH_MAX
            && let Some(NextTimer::Known(key)) = search.timers_to_scan.head()
            && key.due_ms <= search.due_ms
            && let Some(timer) = search.timers_to_scan.pull()
        {
            let is_duplicate = search.last_scanned.replace(timer.key) == Some(timer.key);
            let segment = cx.log.segment_of(timer.key.position);
            let Some(segment) = segment.filter(|_| !is_duplicate) else { continue };
            let is_readable = timer.key.position < cx.log.open_unit_position();
            if is_readable && cx.state.timer_marks.is_pending(segment.base, timer.key) {
                search.scanned_count += 1;
                let bytes = HEADER_BYTES as u32;
                let base = segment.base;
                job.batch.add(TimerLocation { bytes, segment_base: base, ..timer });
            }
        }
        if search.timers_to_scan.awaits_index_rebuild() {
            let text = "the index of a segment is unreadable or being rebuilt";
            let rejection = request_error(Status::ReadFailed, text);
            return Err(RequestError { retry_after_ms: 1000, ..rejection });
        }
        Ok(search.timers_to_scan.head().is_none_or(|head| head.key().due_ms > search.due_ms))
    }

    /// Compares the headers that were read. Returns the message that was searched for.
    fn find_recall_target(
        &mut self,
        cx: &mut ShardContext,
        job_id: u64,
    ) -> Option<(TimerKey, RecallTarget)> {
        loop {
            let (key, staged) = self.jobs.get(&job_id)?.batch.first()?;
            let base = staged.segment_base;
            let record = match staged_record(cx, key, staged) {
                RecordAvailability::Pending => return None,
                RecordAvailability::Ready(record) => Some(record),
                RecordAvailability::Lost => None,
            };
            let job = self.jobs.get_mut(&job_id)?;
            job.batch.pop_first();
            let TimerJobKind::SearchForRecall(search) = &job.kind else { return None };
            let header = record.as_ref().and_then(|record| {
                RecordHeader::ref_from_prefix(record.as_slice()).ok().map(|(header, _)| header)
            });
            if header.is_some_and(|header| search.target.matches(cx, header)) {
                return Some((key, RecallTarget { base, ..search.target }));
            }
        }
    }

    pub(super) fn run_recall(
        &mut self,
        cx: &mut ShardContext,
        job_id: u64,
        target: &RecallTarget,
        out: &mut Outbox,
    ) -> TimerJobProgress {
        let now = cx.now;
        let Some(key) = self.jobs.get(&job_id).and_then(|job| Some(job.batch.first()?.0)) else {
            return TimerJobProgress::Done;
        };
        // The timer may have been delivered or copied while it was read, and its segment may be
        // gone. Then the copy is searched for.
        if !cx.state.timer_marks.is_pending(target.base, key) {
            let search = match self.start_search(cx, *target, key) {
                Ok(search) => search,
                Err(rejection) => return TimerJobProgress::Rejected(rejection),
            };
            let Some(job) = self.jobs.get_mut(&job_id) else { return TimerJobProgress::Done };
            (job.batch, job.kind) =
                (TimerReadBatch::default(), TimerJobKind::SearchForRecall(search));
            return self.run_search(cx, job_id, out);
        }
        self.read_records(cx, TimerReadPurpose::ClientRequest(job_id), out);
        let Some(job) = self.jobs.get(&job_id) else { return TimerJobProgress::Done };
        let Some((_, staged)) = job.batch.first() else { return TimerJobProgress::Done };
        let reply_to = job.reply_to;
        let record = match staged_record(cx, key, staged) {
            RecordAvailability::Pending if staged.is_unreadable() => {
                return TimerJobProgress::Rejected(unreadable_error(key));
            }
            RecordAvailability::Pending => return TimerJobProgress::Pending,
            RecordAvailability::Ready(record) => record,
            RecordAvailability::Lost => return TimerJobProgress::Rejected(not_pending_error()),
        };
        let Ok((header, _)) = RecordHeader::ref_from_prefix(record.as_slice()) else {
            return TimerJobProgress::Rejected(not_pending_error());
        };
        if !target.matches(cx, header) {
            return TimerJobProgress::Rejected(not_pending_error());
        }
        if let Err(rejection) = cx.check_can_write() {
            return TimerJobProgress::Rejected(rejection);
        }
        let id = QueueId { queue: header.queue.get(), ..target.queue };
        if cx.state.registry.moves(id.topic).and_then(|it| it.outgoing_stage(id.queue))
            == Some(Stage::Given)
        {
            let text = "the queue's delayed messages are being copied to another broker";
            return TimerJobProgress::Rejected(RequestError {
                retry_after_ms: 50,
                ..request_error(Status::NotReady, text)
            });
        }
        let payload = state::write_timer_recall(key, id);
        let end = cx.log.append_state(RecordKind::TimerEnd, &payload, true, now, out);
        cx.state.recall_timer(key, id);
        self.sources.record_finished(target.base, end);
        cx.metrics.timers_recalled += 1;
        let mut bytes = Vec::new();
        cx.frames.empty_response(&mut bytes, reply_to.opcode, reply_to.correlation);
        cx.deferred.push(end, true, DeferredStep::Respond(reply_to, bytes));
        cx.log.group_commit(now, out);
        TimerJobProgress::Done
    }
}

fn unreadable_error(key: TimerKey) -> RequestError {
    let text = format!("the disk does not return the record at {}", key.position);
    request_error(Status::ReadFailed, text)
}

fn read_batch_for_one_header(key: TimerKey, base: u64) -> TimerReadBatch {
    let mut batch = TimerReadBatch::default();
    batch.add(TimerLocation { key, bytes: HEADER_BYTES as u32, segment_base: base });
    batch
}
