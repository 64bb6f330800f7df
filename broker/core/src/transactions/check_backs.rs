//! Check-backs for transactions that are neither committed nor rolled back.
//!
//! Producers long-poll the home shard for their groups, and other shards send it the half message.
//! If no producer is polling, the check-back is kept for the next one. `window` limits their number.

use crate::clients::ClientRegistry;
use crate::context::ShardContext;
use crate::dead_letter::build_dead_letter;
use crate::interface::{ConnectionId, Now, Outbox};
use crate::peer::{PeerMessage, QueueId};
use crate::request::{ReplyTo, RequestResult, parse_table, request_error};
use crate::state::records;
use crate::state::registry::RegisteredTopic;
use crate::timers::TimerScheduler;
use crate::transactions::window::CheckBackWindows;
use crate::transactions::{HalfReadPurpose, TransactionCoordinator, to_message_record};
use ringmq_schema::build::MessageOrigin;
use ringmq_schema::error::Status;
use ringmq_schema::limits::LONG_POLL_MS_MAX;
use ringmq_schema::names;
use ringmq_schema::placement::{HOME_SHARD, queue_on_shard};
use ringmq_schema::record::{self, FLAG_COMPRESSION_MASK, NO_OFFSET, RecordHeader, RecordKind};
use ringmq_schema::stored_id::StoredId;
use ringmq_schema::transaction::{
    CheckBack, CheckBackAnswer, CheckBackAnswerArgs, CheckedTransaction,
};
use ringmq_schema::zerocopy::FromBytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Maximum number of due transactions examined in one step.
const DUE_PER_STEP: usize = 64;
/// Maximum number of half messages loaded in one round.
const LOADS_PER_ROUND: usize = 32;
/// A round that reads from disk lasts at least this long, which leaves disk and CPU to consumers.
const READING_ROUND_US: u64 = 20_000;
/// Maximum number of check-backs kept until a producer polls. The oldest are dropped first, and
/// repeated later.
const PENDING_MAX: usize = 1_000;
/// Maximum bytes of the half messages of pending check-backs.
const PENDING_BYTES_MAX: usize = 16 << 20;
/// Maximum number of half messages in one response.
const RESPONSE_MESSAGES_MAX: usize = 32;
/// Maximum bytes of half messages in one response; one always fits.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of producer groups in one request.
const GROUPS_MAX: usize = 1_024;
/// Backoff before a check-back is retried: about the time to create the topic for given-up
/// transactions.
const RETRY_BACKOFF_US: u64 = 1_000_000;

/// A check-back that waits to be sent to a producer of its group.
#[derive(Debug, Clone)]
pub(crate) struct PendingCheckBack {
    pub(crate) transaction: u64,
    pub(crate) producer_group: Arc<str>,
    pub(crate) check_count: u32,
    pub(crate) half_record: Arc<[u8]>,
}

/// A producer's long poll for check-backs.
#[derive(Debug)]
struct CheckBackPoll {
    reply_to: ReplyTo,
    /// The producer groups. Empty: those of the clients that are registered on its connection.
    groups: Vec<Box<str>>,
    deadline_us: u64,
}

/// Who handles a check-back: a group by its index in the request, or a registered client.
#[derive(Debug)]
struct CheckBackRecipient {
    group_index: u32,
    client: Option<Box<str>>,
}

impl CheckBackPoll {
    fn recipient_for(&self, group: &str, clients: &ClientRegistry) -> Option<CheckBackRecipient> {
        if self.groups.is_empty() {
            let client = clients.producer_client_id(self.reply_to.connection, group)?;
            return Some(CheckBackRecipient { group_index: 0, client: Some(client.into()) });
        }
        let at = self.groups.iter().position(|known| **known == *group)?;
        Some(CheckBackRecipient { group_index: at as u32, client: None })
    }
}

/// Scheduled and pending check-backs, and the producers that poll for them.
#[derive(Debug, Default)]
pub(super) struct CheckBackSchedule {
    /// Due time in `Now::mono_us`, and transaction id.
    due: BTreeSet<(u64, u64)>,
    windows: CheckBackWindows,
    /// The next round of loads begins no earlier, in `Now::mono_us`.
    next_round_us: u64,
    /// Number of check-backs delivered, by transaction id.
    delivered_by_transaction: BTreeMap<u64, u32>,
    /// On the home shard: check-backs that no producer has received yet.
    undelivered: VecDeque<PendingCheckBack>,
    pending_bytes: usize,
    polls: VecDeque<CheckBackPoll>,
}

impl CheckBackSchedule {
    /// When the next check-back is due.
    pub(super) fn next_due_us(&self) -> Option<u64> {
        self.due.first().map(|(due, _)| *due)
    }

    /// When the next long poll times out.
    pub(super) fn next_poll_timeout_us(&self) -> Option<u64> {
        self.polls.iter().map(|producer| producer.deadline_us).min()
    }

    /// Schedules a transaction's check-back for this time.
    pub(super) fn schedule(&mut self, transaction_id: u64, due_us: u64) {
        self.due.insert((due_us, transaction_id));
    }

    /// Drops a transaction that is resolved or given up.
    pub(super) fn forget(&mut self, transaction_id: u64) {
        self.windows.release(transaction_id);
        self.delivered_by_transaction.remove(&transaction_id);
    }

    /// Schedules a retry of a check-back that could not be made. Others of its group go first.
    pub(super) fn retry_later(&mut self, transaction_id: u64, now: Now) {
        self.windows.release(transaction_id);
        self.schedule(transaction_id, now.mono_us + RETRY_BACKOFF_US);
    }

    pub(super) fn delivered_count(&self, transaction_id: u64) -> u32 {
        self.delivered_by_transaction.get(&transaction_id).copied().unwrap_or(0)
    }

    pub(super) fn close_connection(&mut self, connection: ConnectionId) {
        self.polls.retain(|producer| producer.reply_to.connection != connection);
    }

    /// Takes as many pending check-backs for a producer as fit in one response.
    fn take_pending(
        &mut self,
        producer: &CheckBackPoll,
        clients: &ClientRegistry,
    ) -> Vec<(CheckBackRecipient, PendingCheckBack)> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let CheckBackSchedule { undelivered: pending, pending_bytes, .. } = self;
        pending.retain(|check_back| {
            let fits = batch.is_empty()
                || batch.len() < RESPONSE_MESSAGES_MAX
                    && bytes + check_back.half_record.len() <= RESPONSE_BYTES_MAX;
            let recipient =
                fits.then(|| producer.recipient_for(&check_back.producer_group, clients)).flatten();
            let Some(recipient) = recipient else { return true };
            bytes += check_back.half_record.len();
            *pending_bytes -= check_back.half_record.len();
            batch.push((recipient, check_back.clone()));
            false
        });
        batch
    }
}

impl TransactionCoordinator {
    /// Starts the check-backs that are due, and gives up on transactions that are over their
    /// limits.
    pub(super) fn run_due_check_backs(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        out: &mut Outbox,
    ) {
        let now = cx.now;
        // A wall clock that jumps ahead by days must not give up transactions or expire their
        // outcomes.
        let now_ms = cx.log.clock_ms(now);
        for _ in 0..DUE_PER_STEP {
            let Some((_, transaction_id)) =
                self.check_backs.due.first().copied().filter(|(due, _)| *due <= now.mono_us)
            else {
                break;
            };
            self.check_backs.due.pop_first();
            match cx.state.transactions.half_message(transaction_id).filter(|it| !it.is_given_up) {
                None => self.check_backs.forget(transaction_id),
                Some(_) if transaction_id >= cx.log.flushed() => {
                    self.check_backs.retry_later(transaction_id, now)
                }
                Some(half) => self.check_backs.windows.push(transaction_id, &half.group),
            }
        }
        if self.next_round_us().is_some_and(|due_us| due_us <= now.mono_us) {
            self.run_round(cx, timers, now_ms, out);
        }
        let before_ms = now_ms.saturating_sub_unsigned(cx.config.transaction_memory_ms);
        cx.state.transactions.prune_resolved(before_ms, cx.config.transactions_resolved);
    }

    /// When the next round of loads may begin. `None`: nothing is ready, or the last round still reads.
    pub(super) fn next_round_us(&self) -> Option<u64> {
        let is_ready = self.check_backs.windows.has_ready() && !self.is_round_reading();
        is_ready.then_some(self.check_backs.next_round_us)
    }

    fn is_round_reading(&self) -> bool {
        self.reads.values().any(|read| read.purpose.is_scheduled())
    }

    /// Loads the half messages of ready transactions, to check back or to give up.
    fn run_round(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        now_ms: i64,
        out: &mut Outbox,
    ) {
        for _ in 0..LOADS_PER_ROUND {
            let Some(transaction_id) = self.check_backs.windows.pop_ready() else { break };
            let Some(half) = cx.state.transactions.half_message(transaction_id) else {
                self.check_backs.forget(transaction_id);
                continue;
            };
            let open_ms = now_ms.saturating_sub(half.begun_ms).max(0) as u64;
            let is_exhausted = self.check_backs.delivered_count(transaction_id)
                >= cx.config.transaction_checks
                || open_ms >= cx.config.transaction_memory_ms;
            let purpose =
                if is_exhausted { HalfReadPurpose::GiveUp } else { HalfReadPurpose::CheckBack };
            self.load_half(cx, timers, transaction_id, purpose, out);
        }
        if self.is_round_reading() {
            self.check_backs.next_round_us = cx.now.mono_us + READING_ROUND_US;
        }
    }

    /// Sends empty responses to the long polls that have timed out.
    pub(super) fn expire_polls(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let now_us = cx.now.mono_us;
        while let Some(expired) =
            self.check_backs.polls.iter().position(|p| p.deadline_us <= now_us)
        {
            if let Some(producer) = self.check_backs.polls.remove(expired) {
                respond_with_check_backs(cx, producer.reply_to, &[], out);
            }
        }
    }

    /// Sends a check-back to the home shard, and schedules the next one.
    pub(super) fn send_check_back(
        &mut self,
        cx: &mut ShardContext,
        transaction_id: u64,
        record: &[u8],
        out: &mut Outbox,
    ) {
        let Some(half) = cx.state.transactions.half_message(transaction_id) else { return };
        let checks = self.check_backs.delivered_count(transaction_id) + 1;
        self.check_backs.schedule(
            transaction_id,
            cx.now.mono_us + cx.config.transaction_check_interval_ms * 1000,
        );
        let stored_id = StoredId { shard: cx.config.shard, position: transaction_id };
        let message = PeerMessage::CheckBack {
            transaction: stored_id.to_number(cx.config.shards),
            group: (*half.group).into(),
            checks,
            record: record.into(),
        };
        cx.send_to_shard(HOME_SHARD, message, out);
    }

    /// On the home shard: queues a check-back, and delivers it if a producer of its group is
    /// polling.
    pub(crate) fn enqueue_check_back(
        &mut self,
        cx: &mut ShardContext,
        clients: &ClientRegistry,
        check_back: PendingCheckBack,
        out: &mut Outbox,
    ) {
        let schedule = &mut self.check_backs;
        schedule.undelivered.retain(|queued| queued.transaction != check_back.transaction);
        schedule.undelivered.push_back(check_back);
        schedule.pending_bytes = schedule.undelivered.iter().map(|q| q.half_record.len()).sum();
        while schedule.undelivered.len() > PENDING_MAX
            || schedule.pending_bytes > PENDING_BYTES_MAX && schedule.undelivered.len() > 1
        {
            let oldest = schedule.undelivered.pop_front();
            schedule.pending_bytes -= oldest.map_or(0, |check_back| check_back.half_record.len());
        }
        let Some(group) =
            schedule.undelivered.back().map(|check_back| Arc::clone(&check_back.producer_group))
        else {
            return;
        };
        let serves_group =
            |producer: &CheckBackPoll| producer.recipient_for(&group, clients).is_some();
        let Some(at) = schedule.polls.iter().position(serves_group) else { return };
        if let Some(producer) = schedule.polls.remove(at) {
            let batch = schedule.take_pending(&producer, clients);
            deliver_check_backs(cx, producer.reply_to, &batch, out);
        }
    }

    /// Delivers the pending check-backs that a connection's newly registered producers can handle.
    pub(crate) fn handle_clients_registered(
        &mut self,
        cx: &mut ShardContext,
        clients: &ClientRegistry,
        connection: ConnectionId,
        out: &mut Outbox,
    ) {
        let CheckBackSchedule { polls, undelivered: pending, .. } = &self.check_backs;
        let has_pending = |producer: &CheckBackPoll| {
            producer.reply_to.connection == connection
                && pending
                    .iter()
                    .any(|q| producer.recipient_for(&q.producer_group, clients).is_some())
        };
        if let Some(at) = polls.iter().position(has_pending)
            && let Some(producer) = self.check_backs.polls.remove(at)
        {
            let batch = self.check_backs.take_pending(&producer, clients);
            deliver_check_backs(cx, producer.reply_to, &batch, out);
        }
    }

    /// The producer groups of the waiting check-back polls, by connection.
    pub(crate) fn polling_groups(&self) -> BTreeMap<ConnectionId, &[Box<str>]> {
        let waiting = self.check_backs.polls.iter();
        waiting.map(|producer| (producer.reply_to.connection, &*producer.groups)).collect()
    }

    /// Serves `CheckBack`: a producer's long poll for check-backs.
    pub(crate) fn poll_check_backs(
        &mut self,
        cx: &mut ShardContext,
        clients: &ClientRegistry,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<CheckBack<'_>>(table)?;
        if cx.config.shard != HOME_SHARD {
            let text = "check-backs are served by the home shard";
            let rejection = request_error(Status::WrongShard, text);
            return Err(crate::request::RequestError { shard: HOME_SHARD, ..rejection });
        }
        let groups = request.groups().unwrap_or_default();
        if groups.len() > GROUPS_MAX {
            let text =
                format!("{} groups are named; at most {GROUPS_MAX} are allowed", groups.len());
            return Err(request_error(Status::TooMany, text));
        }
        if self.check_backs.polls.len() >= cx.config.waiting_fetches {
            let text = format!("{} producers wait already", self.check_backs.polls.len());
            return Err(request_error(Status::Busy, text).with_retry_after_ms(1000));
        }
        let wait_us = u64::from(request.wait_ms().min(LONG_POLL_MS_MAX)) * 1000;
        let groups = groups.iter().map(Box::from).collect();
        let producer = CheckBackPoll { reply_to, groups, deadline_us: cx.now.mono_us + wait_us };
        let batch = self.check_backs.take_pending(&producer, clients);
        if !batch.is_empty() || request.wait_ms() == 0 {
            deliver_check_backs(cx, reply_to, &batch, out);
            return Ok(());
        }
        self.check_backs.polls.push_back(producer);
        Ok(())
    }

    /// Counts a check-back that a producer received. Undelivered ones do not count, since all
    /// producers may be offline.
    pub(crate) fn count_delivered_check_back(
        &mut self,
        cx: &mut ShardContext,
        transaction_id: u64,
        checks: u32,
    ) {
        self.check_backs.windows.release(transaction_id);
        if cx.state.transactions.half_message(transaction_id).is_some() {
            self.check_backs.delivered_by_transaction.insert(transaction_id, checks);
            cx.metrics.transaction_checks += 1;
        }
    }

    /// Ends all long polls with empty responses when the shard stops.
    pub(crate) fn end_all_polls(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        for producer in std::mem::take(&mut self.check_backs.polls) {
            respond_with_check_backs(cx, producer.reply_to, &[], out);
        }
    }

    /// Stops checking back an unresolved transaction. Its message is copied to a topic for
    /// operators, and it stays open for them to resolve.
    pub(super) fn give_up(
        &mut self,
        cx: &mut ShardContext,
        transaction_id: u64,
        record: &[u8],
        out: &mut Outbox,
    ) {
        let known = cx.state.registry.topic_named(names::ABANDONED_TRANSACTIONS_TOPIC);
        let Some(topic) = known.map(|RegisteredTopic { id, .. }| *id) else {
            cx.send_to_shard(HOME_SHARD, PeerMessage::EnsureGivenUpTopic, out);
            return self.check_backs.retry_later(transaction_id, cx.now);
        };
        if cx.check_can_write().is_err() || cx.check_capacity(record.len()).is_err() {
            return self.check_backs.retry_later(transaction_id, cx.now);
        }
        let queue = queue_on_shard(topic, cx.config.shard, cx.config.shards);
        let Some(half) = cx.state.transactions.half_message(transaction_id) else { return };
        let name = cx.topic_name(half.queue.topic);
        let origin = MessageOrigin {
            topic: &name,
            queue: cx.state.registry.queue_name(half.queue).1,
            offset: NO_OFFSET,
        };
        let id = StoredId { shard: cx.config.shard, position: transaction_id };
        let error = format!(
            "no producer resolved transaction {}/{id}: commit or roll it back with `ringmq tx`",
            cx.config.broker
        );
        let to = QueueId { topic, queue };
        let found = record::read_at(record, 0).ok().and_then(|(_, found)| found);
        let Some(mut dead_letter) =
            found.and_then(|found| build_dead_letter(&found, origin, &error, to))
        else {
            return self.handle_read_failure(cx, transaction_id, HalfReadPurpose::GiveUp, out);
        };
        if let (Some(found), Ok((header, _))) =
            (found, RecordHeader::mut_from_prefix(&mut dead_letter))
        {
            header.flags = (found.header.flags.get() & FLAG_COMPRESSION_MASK).into();
        }
        let slot = cx.state.queues.slot_or_new(to);
        cx.append_messages(slot, &dead_letter, 1, true, out);
        let payload = records::write_rollback_or_give_up(transaction_id, true);
        cx.log.append_state(RecordKind::TransactionEnd, &payload, true, cx.now, out);
        cx.state.transactions.give_up(transaction_id);
        self.check_backs.forget(transaction_id);
        cx.metrics.transactions_abandoned += 1;
    }
}

/// Sends check-backs to a producer, and notifies their shards so that they count them.
fn deliver_check_backs(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    batch: &[(CheckBackRecipient, PendingCheckBack)],
    out: &mut Outbox,
) {
    for (_, check_back) in batch {
        let stored_id = StoredId::from_number(check_back.transaction, cx.config.shards);
        let message = PeerMessage::CheckedBack {
            position: stored_id.position,
            checks: check_back.check_count,
        };
        cx.send_to_shard(stored_id.shard, message, out);
    }
    respond_with_check_backs(cx, reply_to, batch, out);
}

/// Responds with half messages, as messages that a client can read.
fn respond_with_check_backs(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    batch: &[(CheckBackRecipient, PendingCheckBack)],
    out: &mut Outbox,
) {
    let transactions: Vec<CheckedTransaction> = batch
        .iter()
        .map(|(recipient, check_back)| {
            CheckedTransaction::new(
                check_back.transaction,
                recipient.group_index,
                check_back.check_count,
            )
        })
        .collect();
    let records: Vec<u8> = batch
        .iter()
        .flat_map(|(_, check_back)| to_message_record(&check_back.half_record))
        .collect();
    let topics: Vec<Arc<str>> = batch
        .iter()
        .map(|(_, check_back)| cx.topic_name(topic_of(&check_back.half_record)))
        .collect();
    cx.respond_with_records(reply_to, &records, out, |fbb| {
        let transactions = Some(fbb.create_vector(&transactions));
        let topics: Vec<_> = topics.iter().map(|topic| fbb.create_string(topic)).collect();
        let topics = Some(fbb.create_vector(&topics));
        let clients = batch.iter().filter_map(|(recipient, _)| recipient.client.as_deref());
        let clients: Vec<_> = clients.map(|client| fbb.create_string(client)).collect();
        let clients = (!clients.is_empty()).then(|| fbb.create_vector(&clients));
        CheckBackAnswer::create(fbb, &CheckBackAnswerArgs { transactions, topics, clients })
    });
}

fn topic_of(record: &[u8]) -> u32 {
    RecordHeader::ref_from_prefix(record).map_or(0, |(header, _)| header.topic.get())
}
