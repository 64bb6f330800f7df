//! Commits and rolls back transactions.

use crate::context::ShardContext;
use crate::context::append::offset_assigner;
use crate::context::checks::unknown_topic;
use crate::interface::Outbox;
use crate::peer::QueueId;
use crate::request::{ReplyTo, RequestError, RequestResult, parse_table, request_error};
use crate::state::records;
use crate::state::transactions::{HalfMessage, ResolvedTransaction, TransactionOutcome};
use crate::timers::TimerScheduler;
use crate::transactions::begin::half_delivery_time_ms;
use crate::transactions::{HalfReadPurpose, TransactionCoordinator};
use ringmq_schema::error::Status;
use ringmq_schema::limits::FOLLOWING_COMMITS_MAX;
use ringmq_schema::record::{FLAG_DELAYED, NO_OFFSET, RecordKind};
use ringmq_schema::stored_id::StoredId;
use ringmq_schema::transaction::{
    EndTransaction, EndTransactionAnswer, EndTransactionAnswerArgs, Outcome as Wanted,
    TransactionRef,
};

/// A request commits no further transaction after this many bytes.
const COMMIT_BYTES_MAX: usize = 1 << 20;

impl TransactionCoordinator {
    pub(crate) fn end_transaction(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<EndTransaction<'_>>(table)?;
        let transaction_id = local_transaction_id(cx, request.transaction())?;
        if let Some(end) = cx.state.transactions.resolution(transaction_id) {
            check_not_failed(cx)?;
            respond_with_known_outcome(cx, reply_to, end);
            return Ok(());
        }
        let Some(half) = cx.state.transactions.half_message(transaction_id).cloned() else {
            return Err(not_found_error());
        };
        if request.message_id().is_some_and(|id| id.bytes() != half.message_id) {
            let text = "the open transaction with this id has another message: the broker was \
                        restored or replaced, and has lost the one that is meant";
            return Err(request_error(Status::NotFound, text));
        }
        match request.outcome() {
            Wanted::Committed => {
                cx.check_can_write()?;
                cx.check_capacity(half.bytes as usize)?;
                if cx.state.registry.topic(half.queue.topic).is_none() {
                    return Err(unknown_topic(half.queue.topic));
                }
                let following =
                    request.following().into_iter().flatten().take(FOLLOWING_COMMITS_MAX);
                let following =
                    following.map_while(|one| find_open_transaction_id(cx, one)).collect();
                self.load_half(
                    cx,
                    timers,
                    transaction_id,
                    HalfReadPurpose::Commit(reply_to, following),
                    out,
                );
            }
            Wanted::RolledBack => {
                cx.check_can_write_cleanup()?;
                let end = roll_back(cx, transaction_id, &half, out);
                respond_with_outcome(cx, end, reply_to, resolution_of(cx, transaction_id), &[]);
            }
            _ => {
                let text = "a transaction must be either committed or rolled back";
                return Err(request_error(Status::BadRequest, text));
            }
        }
        Ok(())
    }

    /// Responds to a request whose transaction was resolved while its half message was being read.
    pub(super) fn handle_resolved_during_read(
        &mut self,
        cx: &mut ShardContext,
        transaction_id: u64,
        purpose: HalfReadPurpose,
        out: &mut Outbox,
    ) {
        if purpose.is_scheduled() {
            return self.check_backs.forget(transaction_id);
        }
        if let HalfReadPurpose::ReturnToInspector(reply_to) = purpose {
            let error = request_error(Status::NotFound, "no such transaction is open");
            return cx.reject(reply_to, &error, out);
        }
        let HalfReadPurpose::Commit(reply_to, _) = purpose else { return };
        match (check_not_failed(cx), cx.state.transactions.resolution(transaction_id)) {
            (Err(failed), _) => cx.reject(reply_to, &failed, out),
            (Ok(()), Some(end)) => respond_with_known_outcome(cx, reply_to, end),
            (Ok(()), None) => cx.reject(reply_to, &not_found_error(), out),
        }
    }

    /// Rejects a commit because the shard failed or began to stop while the half message was read.
    /// Nothing is appended.
    pub(super) fn reject_commit_on_stop(
        cx: &mut ShardContext,
        purpose: HalfReadPurpose,
        out: &mut Outbox,
    ) {
        let HalfReadPurpose::Commit(reply_to, _) = purpose else { return };
        let text = format!("shard {} is stopping", cx.config.shard);
        let stopping = request_error(Status::NotReady, text).with_retry_after_ms(100);
        cx.reject(reply_to, &check_not_failed(cx).err().unwrap_or(stopping), out);
    }

    /// Handles an unreadable half message. Its transaction stays open.
    pub(super) fn handle_read_failure(
        &mut self,
        cx: &mut ShardContext,
        transaction_id: u64,
        purpose: HalfReadPurpose,
        out: &mut Outbox,
    ) {
        cx.metrics.failed_reads += 1;
        let text = "the half message cannot be read from the disk: the transaction stays open";
        let rejection = request_error(Status::ReadFailed, text).with_retry_after_ms(1000);
        self.reject_or_retry(cx, transaction_id, purpose, &rejection, out);
    }

    /// Handles a re-appended half message that is not yet readable from disk or memory.
    pub(super) fn handle_unwritten_half(
        &mut self,
        cx: &mut ShardContext,
        transaction_id: u64,
        purpose: HalfReadPurpose,
        out: &mut Outbox,
    ) {
        let text = "the half message is being moved in the log";
        let rejection = request_error(Status::Busy, text).with_retry_after_ms(20);
        self.reject_or_retry(cx, transaction_id, purpose, &rejection, out);
    }

    fn reject_or_retry(
        &mut self,
        cx: &mut ShardContext,
        transaction_id: u64,
        purpose: HalfReadPurpose,
        rejection: &RequestError,
        out: &mut Outbox,
    ) {
        match purpose {
            HalfReadPurpose::Commit(reply_to, _) | HalfReadPurpose::ReturnToInspector(reply_to) => {
                cx.reject(reply_to, rejection, out)
            }
            HalfReadPurpose::CheckBack | HalfReadPurpose::GiveUp => {
                self.check_backs.retry_later(transaction_id, cx.now)
            }
            // The half message's segment is kept.
            HalfReadPurpose::Relocate => {}
        }
    }
}

/// Rejects the request if the shard has failed: a response that waits for its log would never be
/// sent.
fn check_not_failed(cx: &ShardContext) -> RequestResult {
    if cx.log.failure().is_some() { cx.check_can_write() } else { Ok(()) }
}

/// The original position of a transaction's half message. Fails if the transaction belongs to
/// another shard.
pub(super) fn local_transaction_id(
    cx: &ShardContext,
    transaction: u64,
) -> Result<u64, RequestError> {
    let StoredId { shard, position } = StoredId::from_number(transaction, cx.config.shards);
    if shard == cx.config.shard {
        return Ok(position);
    }
    let text = format!(
        "transaction {transaction} is on shard {shard} of this broker, not on {}: ask that shard",
        cx.config.shard
    );
    Err(RequestError { shard, ..request_error(Status::WrongShard, text) })
}

/// The shard-local id of a transaction, if it is open and has this message.
fn find_open_transaction_id(cx: &ShardContext, reference: &TransactionRef) -> Option<u64> {
    let transaction_id = local_transaction_id(cx, reference.transaction()).ok()?;
    let half = cx.state.transactions.half_message(transaction_id)?;
    let id = u128::from(reference.id_high()) << 64 | u128::from(reference.id_low());
    (id == 0 || id.to_be_bytes() == half.message_id).then_some(transaction_id)
}

fn not_found_error() -> RequestError {
    let text = "no such transaction is open, and its outcome is no longer known";
    request_error(Status::NotFound, text)
}

fn resolution_of(cx: &ShardContext, transaction_id: u64) -> ResolvedTransaction {
    let none = QueueId { topic: 0, queue: 0 };
    let fallback = ResolvedTransaction {
        outcome: TransactionOutcome::RolledBack,
        queue: none,
        offset: NO_OFFSET,
        at_ms: 0,
    };
    cx.state.transactions.resolution(transaction_id).unwrap_or(fallback)
}

/// Responds with an earlier outcome, whose record may not be durable yet.
fn respond_with_known_outcome(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    resolved: ResolvedTransaction,
) {
    let end = cx.log.appended();
    cx.log.request_sync(end);
    respond_with_outcome(cx, end, reply_to, resolved, &[]);
}

fn respond_with_outcome(
    cx: &mut ShardContext,
    end: u64,
    reply_to: ReplyTo,
    resolved: ResolvedTransaction,
    following: &[ResolvedTransaction],
) {
    // promise: ack-is-durable
    let topic = cx.topic_name(resolved.queue.topic);
    let (broker, queue) = cx.state.registry.queue_name(resolved.queue);
    // In a queue that has moved, the message gets its offset when it is forwarded.
    let offset_of = |end: &ResolvedTransaction| {
        if cx.state.registry.is_queue_closed_by_move(end.queue) { NO_OFFSET } else { end.offset }
    };
    let offset = offset_of(&resolved);
    let following: Vec<u64> = following.iter().map(offset_of).collect();
    cx.respond_at_log_position(end, true, reply_to, |fbb| {
        let outcome = match resolved.outcome {
            TransactionOutcome::Committed => Wanted::Committed,
            TransactionOutcome::RolledBack => Wanted::RolledBack,
        };
        let topic = Some(fbb.create_string(&topic));
        let broker = broker.map(|name| fbb.create_string(&name));
        let following_offsets = (!following.is_empty()).then(|| fbb.create_vector(&following));
        let args =
            EndTransactionAnswerArgs { outcome, topic, queue, offset, broker, following_offsets };
        EndTransactionAnswer::create(fbb, &args)
    });
}

/// Commits a transaction and as many of the following ones as need no waiting, with one response.
pub(super) fn commit(
    cx: &mut ShardContext,
    timers: &mut TimerScheduler,
    transaction_id: u64,
    record: &[u8],
    following: &[u64],
    reply_to: ReplyTo,
    out: &mut Outbox,
) {
    let Some(half) = cx.state.transactions.half_message(transaction_id).cloned() else { return };
    if cx.state.registry.topic(half.queue.topic).is_none() {
        return cx.reject(reply_to, &unknown_topic(half.queue.topic), out);
    }
    let mut end = commit_one(cx, timers, transaction_id, &half, record, out);
    let mut bytes = record.len();
    let mut committed = Vec::new();
    for &next in following {
        let Some(half) = cx.state.transactions.half_message(next).cloned() else { break };
        let Some(record) = cx.log.tail.slice(half.position, half.bytes) else { break };
        if bytes >= COMMIT_BYTES_MAX
            || cx.state.registry.topic(half.queue.topic).is_none()
            || cx.check_capacity(half.bytes as usize).is_err()
        {
            break;
        }
        bytes += half.bytes as usize;
        end = commit_one(cx, timers, next, &half, record.bytes(), out);
        committed.push(resolution_of(cx, next));
    }
    respond_with_outcome(cx, end, reply_to, resolution_of(cx, transaction_id), &committed);
}

/// Commits one transaction, by appending its message in a record that names it. Returns the
/// record's end.
fn commit_one(
    cx: &mut ShardContext,
    timers: &mut TimerScheduler,
    transaction_id: u64,
    half: &HalfMessage,
    record: &[u8],
    out: &mut Outbox,
) -> u64 {
    assert!(
        cx.state.transactions.resolution(transaction_id).is_none(),
        "a transaction has one outcome"
    );
    let now_ms = cx.read_delay_clock().wall_ms;
    let (offset, end) = match half_delivery_time_ms(record) {
        // promise: never-early
        Some(due_ms) if due_ms > now_ms => (
            NO_OFFSET,
            timers.commit_half_as_timer(cx, transaction_id, half.queue, record, due_ms, out),
        ),
        due_ms => append_to_queue(cx, transaction_id, half.queue, record, due_ms.unwrap_or(0), out),
    };
    release_half_segment_pin(cx, half, end);
    cx.state.commit_transaction(transaction_id, half.queue, offset, cx.now.wall_ms);
    cx.metrics.transactions_committed += 1;
    end
}

/// Appends a half message to its queue. Returns its offset and the end of its record.
fn append_to_queue(
    cx: &mut ShardContext,
    transaction_id: u64,
    id: QueueId,
    record: &[u8],
    due_ms: i64,
    out: &mut Outbox,
) -> (u64, u64) {
    let slot = cx.state.queues.slot_or_new(id);
    let queue = cx.state.queues.at_mut(slot);
    let offset = queue.next;
    let touched = Some((slot, offset + 1));
    let mut begun = None;
    let mut enter = offset_assigner(queue, &mut begun, cx.now);
    let (position, end) =
        cx.log.append(record, true, touched, cx.now, out, |header, segment, put| {
            header.prefix.kind = RecordKind::Message as u8;
            header.producer_id = transaction_id.into();
            header.flags = (header.flags.get() & !FLAG_DELAYED).into();
            header.deliver_ms = due_ms.into();
            enter(header, segment, put);
        });
    drop(enter);
    cx.finish_append(slot, begun, end, true);
    cx.track_compacted_key(position, record);
    (offset, end)
}

fn roll_back(
    cx: &mut ShardContext,
    transaction_id: u64,
    half: &HalfMessage,
    out: &mut Outbox,
) -> u64 {
    assert!(
        cx.state.transactions.resolution(transaction_id).is_none(),
        "a transaction has one outcome"
    );
    let payload = records::write_rollback_or_give_up(transaction_id, false);
    let end = cx.log.append_state(RecordKind::TransactionEnd, &payload, true, cx.now, out);
    release_half_segment_pin(cx, half, end);
    cx.state.roll_back_transaction(transaction_id, cx.now.wall_ms);
    cx.metrics.transactions_rolled_back += 1;
    end
}

/// Releases a half message: its segment may be deleted once the log is durable up to `end`.
fn release_half_segment_pin(cx: &mut ShardContext, half: &HalfMessage, end: u64) {
    if let Some(segment) = cx.log.segment_of(half.position) {
        cx.state.transactions.record_half_released(segment.base, end);
    }
}
