//! Requests for offsets: commit, query, search by time, reset; and how a queue's shard records
//! owners.

use crate::context::Context;
use crate::context::waiting::Then;
use crate::lookup::{Lookups, Time};
use crate::peer::{Ownership, QueueId, member_id, member_of};
use crate::request::{Handled, ReplyTo, check_count, nothing, read};
use crate::seam::{Memory, Outbox};
use crate::state::flights::Flights;
use crate::state::records as state;
use crate::state::records::Committed;
use ringmq_schema::consume::{
    CommitEntry, CommitOffsets, CommitOffsetsAnswer, CommitOffsetsAnswerArgs, CommitResult,
    QueryOffsets, QueryOffsetsAnswer, QueryOffsetsAnswerArgs, QueueOffsets, QueueRef, ResetOffsets,
    SearchOffsets,
};
use ringmq_schema::error::Status;
use ringmq_schema::placement::shard_of_group;
use ringmq_schema::record::Kind;

/// In a search: the first readable offset.
const FIRST: i64 = -1;
/// In a search: the high watermark.
const LAST: i64 = -2;

impl<M: Memory> Context<M> {
    /// Returns where queues ended when the group began in their topics; -1 if no end is recorded.
    pub(super) fn starts_of<'a>(
        &self,
        group: u32,
        queues: impl Iterator<Item = &'a QueueRef>,
    ) -> Vec<i64> {
        let start = |queue: &QueueRef| {
            let id = QueueId { topic: queue.topic(), queue: queue.queue() };
            self.state.beginnings.end(group, id).map_or(-1, |end| end as i64)
        };
        queues.map(start).collect()
    }
}

pub(crate) fn commit_offsets<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let now = cx.now;
    let request = read::<CommitOffsets<'_>>(table)?;
    let group = request.group();
    cx.check_group(group)?;
    cx.check_relief()?;
    let entries = request.entries().ok_or_else(nothing)?;
    check_count(entries.len())?;
    let member = member_of(request.member());
    let mut results = Vec::with_capacity(entries.len());
    let mut moved = Vec::new();
    for entry in entries {
        let queue = QueueId { topic: entry.topic(), queue: entry.queue() };
        let status = match commit_status(cx, group, queue, entry, member) {
            Status::Ok
                if request.follows_resets() && cx.state.offsets.get(group, queue).is_reset =>
            {
                Status::WasReset
            }
            status => status,
        };
        let (offset, attempts) = (entry.offset(), entry.attempts());
        let commit = Committed { group, queue, offset, attempts };
        if status == Status::Ok {
            count_attempts(cx, commit);
        }
        let before = cx.state.offsets.get(group, queue).committed;
        if status == Status::Ok && cx.state.offsets.commit(commit, now.wall_ms) {
            if before.is_none() {
                cx.report_start(group, queue.topic, out);
            }
            cx.state.beginnings.committed(group, queue);
            moved.push(commit);
        } else if status == Status::Ok && request.rewinds() && before > Some(offset) {
            cx.state.set_committed(commit, now.wall_ms);
            moved.push(commit);
        }
        results.push(CommitResult::new(queue.topic, queue.queue, status.code(), 0));
    }
    // Recorded before the offsets, so the answer to the commit covers both.
    cx.skip_committed(group, &moved, out);
    answer_commit(cx, &moved, &results, false, asker, out);
    Ok(())
}

/// Counts the attempts that a commit ends, before it is applied. An orderly consumer commits its failures.
fn count_attempts<M: Memory>(cx: &mut Context<M>, commit: Committed) {
    let Committed { group, queue, offset, attempts } = commit;
    let from = cx.resume_offset(group, queue);
    let Some(passed) = offset.checked_sub(from) else { return };
    let counted = if passed == 0 { cx.state.offsets.get(group, queue).attempts } else { 0 };
    let window = cx.attempts.of(group, queue.topic);
    window.committed(passed, cx.now.mono_us);
    window.failed(attempts.saturating_sub(counted).into(), cx.now.mono_us);
}

fn commit_status<M: Memory>(
    cx: &Context<M>,
    group: u32,
    queue: QueueId,
    entry: &CommitEntry,
    member: u128,
) -> Status {
    match cx.readable(queue) {
        Err(refused) => refused.status,
        // promise: one-owner
        Ok(_) if !cx.state.offsets.may(group, queue, member, entry.generation()) => Status::Fenced,
        Ok(next) if entry.offset() > next => Status::OffsetOutOfRange,
        Ok(_) => Status::Ok,
    }
}

pub(crate) fn reset_offsets<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let now = cx.now;
    let request = read::<ResetOffsets<'_>>(table)?;
    let group = request.group();
    cx.check_group(group)?;
    cx.check_relief()?;
    let entries = request.entries().ok_or_else(nothing)?;
    check_count(entries.len())?;
    let mut results = Vec::with_capacity(entries.len());
    let mut moved = Vec::new();
    for entry in entries {
        let queue = QueueId { topic: entry.topic(), queue: entry.queue() };
        let status = match cx.readable(queue) {
            Err(refused) => refused.status,
            Ok(next) if entry.offset() > next => Status::OffsetOutOfRange,
            Ok(_) => Status::Ok,
        };
        if status == Status::Ok {
            fence_owner(cx, group, queue, out);
            let to = Committed { group, queue, offset: entry.offset(), attempts: 0 };
            cx.state.set_committed(to, now.wall_ms);
            cx.state.offsets.set_reset_pending(group, queue, true);
            wake_queue(cx, queue);
            cx.reset_popped(group, queue, to.offset, out);
            moved.push(to);
            cx.report_start(group, queue.topic, out);
        }
        results.push(CommitResult::new(queue.topic, queue.queue, status.code(), 0));
    }
    answer_commit(cx, &moved, &results, true, asker, out);
    Ok(())
}

/// Makes the owner of a queue start again under the next generation: what it read before no longer
/// counts, nor do commits under the old generation. Its fetch is answered, and the group's shard
/// then reports the new generation to it.
fn fence_owner<M: Memory>(
    cx: &mut Context<M>,
    group: u32,
    queue: QueueId,
    out: &mut Outbox<M::Block>,
) {
    let progress = cx.state.offsets.get(group, queue);
    let Some(name) = cx.state.registry.group(group).map(|group| group.name.as_str()) else {
        return;
    };
    if progress.owner == 0 {
        return;
    }
    let to = shard_of_group(name, cx.config.shards);
    let (member, generation) = (progress.owner, progress.generation + 1);
    let ownership = Ownership { group, queue, member, generation };
    let is_newer = cx.state.offsets.own(&ownership);
    assert!(is_newer, "a reset raises the generation");
    log_owner(cx, ownership, to, out);
}

/// Records an ownership, which counts at once. Fetches and pops that wait at the queue are served
/// again, so those of the old owner end. The group's shard is notified when the record is durable.
pub(crate) fn log_owner<M: Memory>(
    cx: &mut Context<M>,
    ownership: Ownership,
    to: u16,
    out: &mut Outbox<M::Block>,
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
    let end = cx.log.append_state(Kind::Owner, &payload, true, now, out);
    cx.waiting.push(end, true, Then::Assigned { to, ownership, accepted: true });
    wake_queue(cx, ownership.queue);
}

/// Has the fetches and pops that wait at a queue served again.
pub(crate) fn wake_queue<M: Memory>(cx: &mut Context<M>, queue: QueueId) {
    if let Some(slot) = cx.state.queues.slot(queue) {
        let waiting = std::mem::take(&mut cx.state.queues.at_mut(slot).waiting);
        cx.wake(waiting);
    }
}

/// Records the committed offsets. The answer follows when the device has taken the record, or with
/// `durable` when it is durable.
fn answer_commit<M: Memory>(
    cx: &mut Context<M>,
    moved: &[Committed],
    results: &[CommitResult],
    durable: bool,
    asker: ReplyTo,
    out: &mut Outbox<M::Block>,
) {
    let now = cx.now;
    let build = |fbb: &mut ringmq_schema::flatbuffers::FlatBufferBuilder<'static>| {
        let entries = Some(fbb.create_vector(results));
        CommitOffsetsAnswer::create(fbb, &CommitOffsetsAnswerArgs { entries })
    };
    // A commit that changes nothing may repeat one whose record is still on its way: answer after
    // that.
    if moved.is_empty() && cx.log.staged() >= cx.log.appended() {
        cx.answer(asker, out, build);
        return;
    }
    let end = if moved.is_empty() {
        cx.log.appended()
    } else {
        for commit in moved {
            let end = cx.state.queues.get(commit.queue).map_or(0, |queue| queue.next);
            assert!(commit.offset <= end, "no offset is committed beyond the end of its queue");
        }
        let payload = state::write_offsets(moved);
        cx.log.append_state(Kind::Offsets, &payload, durable, now, out)
    };
    cx.answer_at(end, durable, asker, build);
}

pub(crate) fn query_offsets<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let request = read::<QueryOffsets<'_>>(table)?;
    let group = request.group();
    if group != 0 {
        cx.check_group(group)?;
    }
    let queues = request.queues().ok_or_else(nothing)?;
    check_count(queues.len())?;
    let found: Vec<QueueOffsets> = queues
        .iter()
        .map(|queue| {
            let id = QueueId { topic: queue.topic(), queue: queue.queue() };
            let status = cx.readable(id).err().map_or(Status::Ok, |refused| refused.status);
            let (min, max) = cx.state.queues.get(id).map_or((0, 0), |q| (q.min, q.visible));
            let progress = cx.state.offsets.get(group, id);
            let done = cx.state.pops.get(group, id).map(Flights::done);
            let committed = progress.committed.max(done);
            let is_its = committed == progress.committed;
            let attempts = if is_its { progress.attempts } else { 0 };
            QueueOffsets::new(
                id.topic,
                id.queue,
                committed.map_or(-1, |offset| offset as i64),
                min,
                max,
                progress.generation,
                status.code(),
                attempts,
                &member_id(progress.owner),
                progress.committed_ms,
            )
        })
        .collect();
    let ends = cx.starts_of(group, queues.iter());
    let opened = queues.iter().map(|queue| {
        let id = QueueId { topic: queue.topic(), queue: queue.queue() };
        // A slave opened its log long ago, and gets whatever consumers have seen at its master.
        if cx.role.is_slave() { u64::MAX } else { cx.state.queues.end_at_open(id) }
    });
    let opened: Vec<u64> = opened.collect();
    // A consumer had messages that the log does not have: the log is an older copy.
    for ((to, opened), queue) in request.read_to().into_iter().flatten().zip(&opened).zip(&found) {
        let id = QueueId { topic: queue.topic(), queue: queue.queue() };
        if queue.status() == 0 && to > *opened && cx.state.queues.note_set_back(id) {
            cx.figures.queues_set_back += 1;
        }
    }
    cx.answer(asker, out, |fbb| {
        let args = QueryOffsetsAnswerArgs {
            queues: Some(fbb.create_vector(&found)),
            starts: Some(fbb.create_vector(&ends)),
            opened: Some(fbb.create_vector(&opened)),
        };
        QueryOffsetsAnswer::create(fbb, &args)
    });
    Ok(())
}

pub(crate) fn search_offsets<M: Memory>(
    cx: &mut Context<M>,
    lookups: &mut Lookups<M::Block>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let request = read::<SearchOffsets<'_>>(table)?;
    let queues = request.queues().ok_or_else(nothing)?;
    check_count(queues.len())?;
    let wanted = queues
        .iter()
        .map(|wanted| {
            let id = QueueId { topic: wanted.topic(), queue: wanted.queue() };
            let status = cx.readable(id).err().map_or(Status::Ok, |refused| refused.status);
            let known = match (cx.state.queues.get(id), wanted.at_ms()) {
                (None, _) => 0,
                (Some(queue), FIRST) => queue.min,
                (Some(queue), LAST) => queue.visible,
                (Some(_), at_ms) if status == Status::Ok => return Time::new(id, at_ms),
                (Some(_), _) => 0,
            };
            Time::known(id, known, status)
        })
        .collect();
    lookups.search_times(cx, asker, wanted, out)
}
