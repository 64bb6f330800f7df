//! Requests for offsets: commit, query, search by time, reset; and how a queue's shard records
//! owners.
//!
//! Invariant: only a queue's shard accepts or rejects its commits, by owner and generation. A group's
//! shard only proposes who owns each queue.

use crate::context::ShardContext;
use crate::context::deferred::DeferredStep;
use crate::groups::gaps::{CommittedGaps, QueueTakeover, check_gaps};
use crate::interface::Outbox;
use crate::lookup::{ActiveLookups, QueueTimeSearch};
use crate::peer::{QueueId, QueueOwnership, decode_member_id, encode_member_id};
use crate::request::{ReplyTo, RequestResult, check_queue_count, no_queues_error, parse_table};
use crate::state::in_flight::QueuePopState;
use crate::state::pop_ops::PopOpWriter;
use crate::state::records as state;
use crate::state::records::CommittedOffset;
use crate::state::skipped::QueueReader;
use ringmq_schema::consume::{
    CommitEntry, CommitOffsets, CommitOffsetsAnswer, CommitOffsetsAnswerArgs, CommitResult,
    QueryOffsets, QueryOffsetsAnswer, QueryOffsetsAnswerArgs, QueueOffsets, QueueRef, ResetOffsets,
    SearchOffsets,
};
use ringmq_schema::error::Status;
use ringmq_schema::placement::shard_of_group;
use ringmq_schema::record::RecordKind;
use std::collections::BTreeSet;

/// The timestamp with which `SearchOffsets` requests the first readable offset.
const SEARCH_EARLIEST: i64 = -1;
/// The timestamp with which `SearchOffsets` requests the high watermark.
const SEARCH_LATEST: i64 = -2;

impl ShardContext {
    /// Returns the group's start offset in each queue; -1 if none is recorded.
    pub(super) fn start_offsets_of<'a>(
        &self,
        group: u32,
        queues: impl Iterator<Item = &'a QueueRef>,
    ) -> Vec<i64> {
        let start = |queue: &QueueRef| {
            let id = QueueId { topic: queue.topic(), queue: queue.queue() };
            self.state.start_offsets.start_offset(group, id).map_or(-1, |end| end as i64)
        };
        queues.map(start).collect()
    }
}

pub(crate) fn commit_offsets(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let now = cx.now;
    let request = parse_table::<CommitOffsets<'_>>(table)?;
    let group = request.group();
    cx.check_group_exists(group)?;
    cx.check_can_write_cleanup()?;
    let entries = request.entries().ok_or_else(no_queues_error)?;
    check_queue_count(entries.len())?;
    check_gaps(&request)?;
    let member = decode_member_id(request.member());
    let mut results = Vec::with_capacity(entries.len());
    let mut commits = Vec::new();
    let mut all_gaps = request.gaps().into_iter().flatten().peekable();
    let mut ops = PopOpWriter::new(group, cx.state.pops.now_ms(now));
    for (index, entry) in entries.iter().enumerate() {
        let queue = QueueId { topic: entry.topic(), queue: entry.queue() };
        let status = match commit_status(cx, group, queue, entry, member) {
            Status::Ok
                if request.follows_resets()
                    && is_from_before_reset(cx, (group, queue, member), entry.offset()) =>
            {
                Status::WasReset
            }
            status => status,
        };
        let mut commit = CommittedOffset {
            group,
            queue,
            offset: entry.offset(),
            failed_attempts: entry.attempts(),
        };
        let mut gaps = all_gaps.next_if(|it| it.entry() as usize == index).map(CommittedGaps::read);
        let mut keeps_gaps = gaps.is_some();
        if status == Status::Ok {
            keeps_gaps &= cx.keep_skipped_unfinished(member, &mut commit, &mut gaps);
            count_attempts(cx, commit);
        }
        let offset = commit.offset;
        let before = cx.state.offsets.get(group, queue).committed;
        if status == Status::Ok && cx.state.offsets.commit(commit, now.wall_ms) {
            if before.is_none() {
                cx.request_start_time_record(group, queue.topic, out);
            }
            cx.state.start_offsets.remove_on_commit(group, queue);
            commits.push(commit);
        } else if status == Status::Ok && request.rewinds() && before > Some(offset) {
            cx.state.set_committed(commit, now.wall_ms);
            commits.push(commit);
        }
        keeps_gaps &=
            status == Status::Ok && cx.settle_commit((group, queue), offset, gaps, &mut ops);
        results.push(CommitResult::new(queue.topic, queue.queue, status.code(), keeps_gaps.into()));
    }
    // Recorded before the offsets, so the response to the commit covers both.
    if !ops.is_empty() {
        cx.log.append_state(RecordKind::Pop, &ops.finish(), false, now, out);
    }
    log_commits_and_respond(cx, &commits, &results, false, reply_to, out);
    Ok(())
}

/// Whether a gateway's consumer commits a position that it should have left.
fn is_from_before_reset(cx: &ShardContext, reader: QueueReader, offset: u64) -> bool {
    let (group, queue, _) = reader;
    cx.state.offsets.get(group, queue).is_reset_pending
        || !cx.state.pops.skipped.admits_commit(reader, offset, cx.resume_offset(group, queue))
}

/// Counts the attempts that a commit ends, before it is applied. An orderly consumer commits its failures.
fn count_attempts(cx: &mut ShardContext, commit: CommittedOffset) {
    let CommittedOffset { group, queue, offset, failed_attempts: attempts } = commit;
    let from = cx.resume_offset(group, queue);
    let Some(advanced) = offset.checked_sub(from) else { return };
    let counted =
        if advanced == 0 { cx.state.offsets.get(group, queue).failed_attempts } else { 0 };
    let window = cx.attempts.window_mut(group, queue.topic);
    window.record_commit(cx.state.queues.jumps(queue).count(from..offset), cx.now.mono_us);
    window.record_failures(attempts.saturating_sub(counted).into(), cx.now.mono_us);
}

fn commit_status(
    cx: &ShardContext,
    group: u32,
    queue: QueueId,
    entry: &CommitEntry,
    member: u128,
) -> Status {
    match cx.readable_next_offset(queue) {
        Err(error) => error.status,
        // promise: one-owner
        Ok(_) if !cx.state.offsets.may_consume(group, queue, member, entry.generation()) => {
            Status::Fenced
        }
        Ok(next) if entry.offset() > next => Status::OffsetOutOfRange,
        Ok(_) => Status::Ok,
    }
}

pub(crate) fn reset_offsets(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let now = cx.now;
    let request = parse_table::<ResetOffsets<'_>>(table)?;
    let group = request.group();
    cx.check_group_exists(group)?;
    cx.check_can_write_cleanup()?;
    let entries = request.entries().ok_or_else(no_queues_error)?;
    check_queue_count(entries.len())?;
    let mut results = Vec::with_capacity(entries.len());
    let mut commits = Vec::new();
    for entry in entries {
        let queue = QueueId { topic: entry.topic(), queue: entry.queue() };
        let status = match cx.readable_next_offset(queue) {
            Err(error) => error.status,
            Ok(next) if entry.offset() > next => Status::OffsetOutOfRange,
            Ok(_) => Status::Ok,
        };
        if status == Status::Ok {
            fence_owner(cx, group, queue, out);
            let to = CommittedOffset { group, queue, offset: entry.offset(), failed_attempts: 0 };
            cx.state.set_committed(to, now.wall_ms);
            cx.state.offsets.set_reset_pending(group, queue, true);
            wake_queue(cx, queue);
            cx.reset_pop_offset(group, queue, to.offset, out);
            commits.push(to);
            cx.request_start_time_record(group, queue.topic, out);
        }
        results.push(CommitResult::new(queue.topic, queue.queue, status.code(), 0));
    }
    let reset = BTreeSet::from_iter(commits.iter().map(|it| (it.group, it.queue)));
    cx.state.pops.skipped.forget_if(|group, queue| reset.contains(&(group, queue)));
    log_commits_and_respond(cx, &commits, &results, true, reply_to, out);
    Ok(())
}

/// Makes the owner of a queue start again under the next generation: what it read before no longer
/// counts, nor do commits under the old generation. Its fetch completes, and the group's shard then
/// reports the new generation to it.
pub(super) fn fence_owner(cx: &mut ShardContext, group: u32, queue: QueueId, out: &mut Outbox) {
    let progress = cx.state.offsets.get(group, queue);
    let Some(name) = cx.state.registry.group(group).map(|group| group.name.as_str()) else {
        return;
    };
    if progress.owner == 0 {
        return;
    }
    let to = shard_of_group(name, cx.config.shards);
    let member = progress.owner;
    let generation = progress.generation + 1;
    let ownership = QueueOwnership { group, queue, member, generation };
    let is_newer = cx.state.offsets.set_owner_if_newer(&ownership);
    assert!(is_newer, "a reset raises the generation");
    append_ownership_record(cx, ownership, to, out);
}

/// Records an ownership, which takes effect at once. Fetches and pops that wait at the queue are
/// served again, so those of the old owner end. The group's shard is notified when the record is
/// durable.
pub(crate) fn append_ownership_record(
    cx: &mut ShardContext,
    ownership: QueueOwnership,
    group_shard: u16,
    out: &mut Outbox,
) {
    let now = cx.now;
    // promise: one-owner
    let known = cx.state.offsets.get(ownership.group, ownership.queue);
    assert_eq!(
        (known.owner, known.generation),
        (ownership.member, ownership.generation),
        "the old owner is fenced before the new one is logged"
    );
    let payload = state::write_owner(&ownership);
    let end = cx.log.append_state(RecordKind::Owner, &payload, true, now, out);
    cx.deferred.push(
        end,
        true,
        DeferredStep::OwnershipDurable { to: group_shard, ownership, accepted: true },
    );
    wake_queue(cx, ownership.queue);
}

/// Wakes the fetches and pops that wait on a queue.
pub(crate) fn wake_queue(cx: &mut ShardContext, queue: QueueId) {
    if let Some(slot) = cx.state.queues.slot(queue) {
        let waiting = std::mem::take(&mut cx.state.queues.at_mut(slot).waiters);
        cx.wake(waiting);
    }
}

/// Records the committed offsets. The response follows when the device has taken the record, or
/// with `durable` when it is durable.
fn log_commits_and_respond(
    cx: &mut ShardContext,
    commits: &[CommittedOffset],
    results: &[CommitResult],
    durable: bool,
    reply_to: ReplyTo,
    out: &mut Outbox,
) {
    let now = cx.now;
    let build = |fbb: &mut ringmq_schema::flatbuffers::FlatBufferBuilder<'static>| {
        let entries = Some(fbb.create_vector(results));
        CommitOffsetsAnswer::create(fbb, &CommitOffsetsAnswerArgs { entries })
    };
    // A commit that changes nothing may repeat one whose record is still in flight: respond after
    // that.
    if commits.is_empty() && cx.log.staged() >= cx.log.appended() {
        cx.respond(reply_to, out, build);
        return;
    }
    let end = if commits.is_empty() {
        cx.log.appended()
    } else {
        for commit in commits {
            let end = cx.state.queues.get(commit.queue).map_or(0, |queue| queue.next);
            assert!(commit.offset <= end, "no offset is committed beyond the end of its queue");
        }
        let payload = state::write_offsets(commits);
        cx.log.append_state(RecordKind::Offsets, &payload, durable, now, out)
    };
    cx.respond_at_log_position(end, durable, reply_to, build);
}

pub(crate) fn query_offsets(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<QueryOffsets<'_>>(table)?;
    let group = request.group();
    if group != 0 {
        cx.check_group_exists(group)?;
    }
    let queues = request.queues().ok_or_else(no_queues_error)?;
    check_queue_count(queues.len())?;
    let found: Vec<QueueOffsets> = queues
        .iter()
        .map(|queue| {
            let id = QueueId { topic: queue.topic(), queue: queue.queue() };
            let status = cx.readable_next_offset(id).err().map_or(Status::Ok, |error| error.status);
            let (min, max) =
                cx.state.queues.get(id).map_or((0, 0), |q| (q.min_offset, q.visible_end));
            let progress = cx.state.offsets.get(group, id);
            let done = cx.state.pops.get(group, id).map(QueuePopState::first_unacked_offset);
            let committed =
                progress.committed.max(done).or_else(|| cx.canary_start_offset(group, id));
            let is_from_commit = committed == progress.committed;
            let attempts = if is_from_commit { progress.failed_attempts } else { 0 };
            QueueOffsets::new(
                id.topic,
                id.queue,
                committed.map_or(-1, |offset| offset as i64),
                min,
                max,
                progress.generation,
                status.code(),
                attempts,
                &encode_member_id(progress.owner),
                progress.committed_ms,
            )
        })
        .collect();
    let ends = cx.start_offsets_of(group, queues.iter());
    let read_to = request.read_to().into_iter().flatten().chain(std::iter::repeat(0));
    let opened = queues.iter().zip(read_to).map(|(queue, read_to)| {
        let id = QueueId { topic: queue.topic(), queue: queue.queue() };
        // The broker may have restarted again since it lost what the consumer has read.
        let lost_from = cx.state.queues.jumps(id).around(read_to).map(|jump| jump.start);
        let end = lost_from.unwrap_or_else(|| cx.state.queues.end_at_open(id));
        // A slave opened its log long ago, and gets whatever consumers have seen at its master.
        if cx.role.is_slave() { u64::MAX } else { end }
    });
    let opened: Vec<u64> = opened.collect();
    // A consumer had messages that the log does not have: the log is an older copy.
    for ((to, opened), queue) in request.read_to().into_iter().flatten().zip(&opened).zip(&found) {
        let id = QueueId { topic: queue.topic(), queue: queue.queue() };
        if queue.status() == 0 && to > *opened && cx.state.queues.mark_truncated(id) {
            cx.metrics.queues_rewound += 1;
            cx.metrics.last_rewound_uptime_ms = (cx.now.mono_us - cx.opened_at.mono_us) / 1000;
        }
    }
    let takeover = match found[..] {
        [only] => cx.queue_takeover(group, QueueId { topic: only.topic(), queue: only.queue() }),
        _ => QueueTakeover::default(),
    };
    let QueueTakeover { attempted, suspect_end, awaits_pops } = takeover;
    let filters_differ = cx.state.pops.filters.differ_for(group);
    cx.respond(reply_to, out, |fbb| {
        let args = QueryOffsetsAnswerArgs {
            attempted: (!attempted.is_empty()).then(|| fbb.create_vector(&attempted)),
            suspect_end,
            awaits_pops,
            filters_differ,
            queues: Some(fbb.create_vector(&found)),
            starts: Some(fbb.create_vector(&ends)),
            opened: Some(fbb.create_vector(&opened)),
        };
        QueryOffsetsAnswer::create(fbb, &args)
    });
    Ok(())
}

pub(crate) fn search_offsets(
    cx: &mut ShardContext,
    lookups: &mut ActiveLookups,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<SearchOffsets<'_>>(table)?;
    let queues = request.queues().ok_or_else(no_queues_error)?;
    check_queue_count(queues.len())?;
    let search = queues
        .iter()
        .map(|search| {
            let id = QueueId { topic: search.topic(), queue: search.queue() };
            let status = cx.readable_next_offset(id).err().map_or(Status::Ok, |error| error.status);
            let known = match (cx.state.queues.get(id), search.at_ms()) {
                (None, _) => 0,
                (Some(queue), SEARCH_EARLIEST) => queue.min_offset,
                (Some(queue), SEARCH_LATEST) => queue.visible_end,
                (Some(_), at_ms) if status == Status::Ok => return QueueTimeSearch::new(id, at_ms),
                (Some(_), _) => 0,
            };
            QueueTimeSearch::with_result(id, known, status)
        })
        .collect();
    lookups.search_by_time(cx, reply_to, search, out)
}
