//! Ends of transactions.

use crate::context::Context;
use crate::context::append::enter;
use crate::context::checks::unknown_topic;
use crate::peer::QueueId;
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{Memory, Outbox};
use crate::state::records;
use crate::state::transactions::{End, Half, Outcome};
use crate::timers::Timers;
use crate::transactions::begin::due_ms;
use crate::transactions::{Transacting, Why};
use ringmq_schema::error::Status;
use ringmq_schema::limits::FOLLOWING_COMMITS_MAX;
use ringmq_schema::record::{FLAG_DELAYED, Kind, NO_OFFSET};
use ringmq_schema::stored_id::StoredId;
use ringmq_schema::transaction::{
    EndTransaction, EndTransactionAnswer, EndTransactionAnswerArgs, Outcome as Wanted,
    TransactionRef,
};

/// A request commits no further transaction after this many bytes.
const COMMIT_BYTES_MAX: usize = 1 << 20;

impl Transacting {
    pub(crate) fn end_transaction<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<EndTransaction<'_>>(table)?;
        let first = place_of(cx, request.transaction())?;
        if let Some(end) = cx.state.transactions.ended(first) {
            check_failed(cx)?;
            answer_again(cx, asker, end);
            return Ok(());
        }
        let Some(half) = cx.state.transactions.half(first).cloned() else {
            return Err(not_found());
        };
        if request.message_id().is_some_and(|id| id.bytes() != half.message_id) {
            let text = "the open transaction with this id has another message: the broker was \
                        restored or replaced, and has lost the one that is meant";
            return Err(refuse(Status::NotFound, text));
        }
        match request.outcome() {
            Wanted::Committed => {
                cx.check_writing()?;
                cx.check_room(half.bytes as usize)?;
                if cx.state.registry.topic(half.queue.topic).is_none() {
                    return Err(unknown_topic(half.queue.topic));
                }
                let following =
                    request.following().into_iter().flatten().take(FOLLOWING_COMMITS_MAX);
                let following = following.map_while(|one| find_open(cx, one)).collect();
                self.take(cx, timers, first, Why::Commit(asker, following), out);
            }
            Wanted::RolledBack => {
                cx.check_relief()?;
                let end = roll_back(cx, first, &half, out);
                answer(cx, end, asker, decided(cx, first), &[]);
            }
            _ => {
                let text = "a transaction must be either committed or rolled back";
                return Err(refuse(Status::BadRequest, text));
            }
        }
        Ok(())
    }

    /// A half message was read for somebody, and its transaction has ended meanwhile.
    pub(super) fn late<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        first: u64,
        why: Why,
        out: &mut Outbox<M::Block>,
    ) {
        let (Why::Commit(asker, _) | Why::Show(asker)) = why else { return };
        match (check_failed(cx), cx.state.transactions.ended(first)) {
            (Err(failed), _) => cx.refuse(asker, &failed, out),
            (Ok(()), Some(end)) => answer_again(cx, asker, end),
            (Ok(()), None) => cx.refuse(asker, &not_found(), out),
        }
    }

    /// A half message was read for a shard that has failed or stops meanwhile: nothing is appended.
    pub(super) fn too_late<M: Memory>(cx: &mut Context<M>, why: Why, out: &mut Outbox<M::Block>) {
        let Why::Commit(asker, _) = why else { return };
        let text = format!("shard {} is stopping", cx.config.shard);
        let stopping = Refuse { retry_after_ms: 100, ..refuse(Status::NotReady, text) };
        cx.refuse(asker, &check_failed(cx).err().unwrap_or(stopping), out);
    }

    /// A half message cannot be read: its transaction stays open.
    pub(super) fn not_read<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        first: u64,
        why: Why,
        out: &mut Outbox<M::Block>,
    ) {
        cx.figures.failed_reads += 1;
        let text = "the half message cannot be read from the disk: the transaction stays open";
        let refused = Refuse { retry_after_ms: 1000, ..refuse(Status::ReadFailed, text) };
        self.put_off(cx, first, why, &refused, out);
    }

    /// A half message was appended again, and is neither on the disk yet nor where it can be read
    /// in memory.
    pub(super) fn not_written<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        first: u64,
        why: Why,
        out: &mut Outbox<M::Block>,
    ) {
        let text = "the half message is being moved in the log";
        let refused = Refuse { retry_after_ms: 20, ..refuse(Status::Busy, text) };
        self.put_off(cx, first, why, &refused, out);
    }

    fn put_off<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        first: u64,
        why: Why,
        refused: &Refuse,
        out: &mut Outbox<M::Block>,
    ) {
        match why {
            Why::Commit(asker, _) | Why::Show(asker) => cx.refuse(asker, refused, out),
            Why::Check | Why::GiveUp => self.checks.again(first, cx.now),
            // Its segment stays.
            Why::Move => {}
        }
    }
}

/// Refuses when the shard has failed: an answer that waits for its log would never come.
fn check_failed<M: Memory>(cx: &Context<M>) -> Handled {
    if cx.log.failed().is_some() { cx.check_writing() } else { Ok(()) }
}

/// The first position of the half message of a transaction of this shard.
pub(super) fn place_of<M: Memory>(cx: &Context<M>, transaction: u64) -> Result<u64, Refuse> {
    let StoredId { shard, position } = StoredId::from_number(transaction, cx.config.shards);
    if shard == cx.config.shard {
        return Ok(position);
    }
    let text = format!(
        "transaction {transaction} is on shard {shard} of this broker, not on {}: ask that shard",
        cx.config.shard
    );
    Err(Refuse { shard, ..refuse(Status::WrongShard, text) })
}

/// The first position of a transaction, if it is open and has this message.
fn find_open<M: Memory>(cx: &Context<M>, named: &TransactionRef) -> Option<u64> {
    let first = place_of(cx, named.transaction()).ok()?;
    let half = cx.state.transactions.half(first)?;
    let id = u128::from(named.id_high()) << 64 | u128::from(named.id_low());
    (id == 0 || id.to_be_bytes() == half.message_id).then_some(first)
}

fn not_found() -> Refuse {
    let text = "no such transaction is open, and its outcome is no longer known";
    refuse(Status::NotFound, text)
}

fn decided<M: Memory>(cx: &Context<M>, first: u64) -> End {
    let none = QueueId { topic: 0, queue: 0 };
    let nothing = End { outcome: Outcome::RolledBack, queue: none, offset: NO_OFFSET, at_ms: 0 };
    cx.state.transactions.ended(first).unwrap_or(nothing)
}

/// Answers with what was decided before. The record that says so may be on its way to the disk.
fn answer_again<M: Memory>(cx: &mut Context<M>, asker: ReplyTo, decided: End) {
    let end = cx.log.appended();
    cx.sync_wanted = end;
    answer(cx, end, asker, decided, &[]);
}

fn answer<M: Memory>(
    cx: &mut Context<M>,
    end: u64,
    asker: ReplyTo,
    decided: End,
    following: &[End],
) {
    // promise: ack-is-durable
    let topic = cx.topic_name(decided.queue.topic);
    let (broker, queue) = cx.state.registry.name_of(decided.queue);
    // In a queue that has moved, the message gets its offset when it is forwarded.
    let offset_of =
        |end: &End| if cx.state.registry.is_closed(end.queue) { NO_OFFSET } else { end.offset };
    let offset = offset_of(&decided);
    let following: Vec<u64> = following.iter().map(offset_of).collect();
    cx.answer_at(end, true, asker, |fbb| {
        let outcome = match decided.outcome {
            Outcome::Committed => Wanted::Committed,
            Outcome::RolledBack => Wanted::RolledBack,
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
pub(super) fn commit<M: Memory>(
    cx: &mut Context<M>,
    timers: &mut Timers,
    first: u64,
    record: &[u8],
    following: &[u64],
    asker: ReplyTo,
    out: &mut Outbox<M::Block>,
) {
    let Some(half) = cx.state.transactions.half(first).cloned() else { return };
    if cx.state.registry.topic(half.queue.topic).is_none() {
        return cx.refuse(asker, &unknown_topic(half.queue.topic), out);
    }
    let mut end = commit_one(cx, timers, first, &half, record, out);
    let mut bytes = record.len();
    let mut committed = Vec::new();
    for &next in following {
        let Some(half) = cx.state.transactions.half(next).cloned() else { break };
        let Some(record) = cx.log.tail.slice(half.position, half.bytes) else { break };
        if bytes >= COMMIT_BYTES_MAX
            || cx.state.registry.topic(half.queue.topic).is_none()
            || cx.check_room(half.bytes as usize).is_err()
        {
            break;
        }
        bytes += half.bytes as usize;
        end = commit_one(cx, timers, next, &half, record.bytes(), out);
        committed.push(decided(cx, next));
    }
    answer(cx, end, asker, decided(cx, first), &committed);
}

/// Appends a half message with a record that says which transaction it ends. Returns the record's end.
fn commit_one<M: Memory>(
    cx: &mut Context<M>,
    timers: &mut Timers,
    first: u64,
    half: &Half,
    record: &[u8],
    out: &mut Outbox<M::Block>,
) -> u64 {
    assert!(cx.state.transactions.ended(first).is_none(), "a transaction has one outcome");
    let now_ms = cx.delays_go_by().wall_ms;
    let (offset, end) = match due_ms(record) {
        // promise: never-early
        Some(due_ms) if due_ms > now_ms => {
            (NO_OFFSET, timers.append_committed(cx, first, half.queue, record, due_ms, out))
        }
        due_ms => deliver(cx, first, half.queue, record, due_ms.unwrap_or(0), out),
    };
    settle(cx, half, end);
    cx.state.commit(first, half.queue, offset, cx.now.wall_ms);
    cx.figures.transactions_committed += 1;
    end
}

/// Appends a half message to its queue. Returns its offset and the end of its record.
fn deliver<M: Memory>(
    cx: &mut Context<M>,
    first: u64,
    id: QueueId,
    record: &[u8],
    due_ms: i64,
    out: &mut Outbox<M::Block>,
) -> (u64, u64) {
    let slot = cx.state.queues.slot_or_new(id);
    let queue = cx.state.queues.at_mut(slot);
    let offset = queue.next;
    let touched = Some((slot, offset + 1));
    let mut begun = None;
    let mut enter = enter(queue, &mut begun, cx.now);
    let (position, end) =
        cx.log.append(record, true, touched, cx.now, out, |header, segment, put| {
            header.prefix.kind = Kind::Message as u8;
            header.producer_id = first.into();
            header.flags = (header.flags.get() & !FLAG_DELAYED).into();
            header.deliver_ms = due_ms.into();
            enter(header, segment, put);
        });
    drop(enter);
    cx.entered(slot, begun, end, true);
    cx.note_appended(position, record);
    (offset, end)
}

fn roll_back<M: Memory>(
    cx: &mut Context<M>,
    first: u64,
    half: &Half,
    out: &mut Outbox<M::Block>,
) -> u64 {
    assert!(cx.state.transactions.ended(first).is_none(), "a transaction has one outcome");
    let payload = records::write_transaction_end(first, false);
    let end = cx.log.append_state(Kind::TransactionEnd, &payload, true, cx.now, out);
    settle(cx, half, end);
    cx.state.roll_back(first, cx.now.wall_ms);
    cx.figures.transactions_rolled_back += 1;
    end
}

/// The half message is over: its segment may go when this record is durable.
fn settle<M: Memory>(cx: &mut Context<M>, half: &Half, end: u64) {
    if let Some(segment) = cx.log.segment_of(half.position) {
        cx.state.transactions.settle(segment.base, end);
    }
}
