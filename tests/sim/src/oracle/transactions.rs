//! Checks for transactions:
//!
//! - promise prefix: nobody sees a half message before its commit was sent, nor one that was rolled back;
//! - promise ack-is-durable: after any failure, a begun transaction can be resolved, and a
//!   committed message is at the reported offset;
//! - the first commit or rollback decides, and every later one gets that outcome;
//! - open transactions are listed, and resolved ones are not;
//! - every unresolved transaction eventually gets a check-back.
//!
//! Half messages are durable when they are acknowledged, whatever flush mode they ask for: the
//! number of one lost in a power failure could be reused.

use super::{EventTime, Oracle, TrackedRequest};
use crate::disk::SimDisk;
use crate::protocol::{ListedTransaction, ProduceAck, QueueKey, ReceivedRecord};
use crate::{CheckResult, violation};
use ringmq_schema::error::Status;
use ringmq_schema::record::NO_OFFSET;
use ringmq_schema::stored_id::StoredId;
use std::collections::BTreeMap;

/// A transaction whose number a client has received.
#[derive(Debug)]
struct TrackedTransaction {
    /// Its half message in the journal.
    message_index: u32,
    queue: QueueKey,
    /// The event in which its number was first reported.
    first_reported_event: u64,
    /// A commit or rollback was requested.
    is_resolve_requested: bool,
    /// The event in which it was reported as resolved, and whether it was committed, if known.
    resolved_event_and_committed: Option<(u64, Option<bool>)>,
}

/// All transactions whose numbers clients have received, with their outcomes.
#[derive(Debug, Default)]
pub struct TransactionJournal {
    /// Transactions by number.
    by_number: BTreeMap<u64, TrackedTransaction>,
    /// The broker remembers so few outcomes that it may evict some.
    evicts_outcomes: bool,
}

impl TransactionJournal {
    /// Creates an empty journal. With `evicts_outcomes`, the broker may forget resolved
    /// transactions.
    pub fn new(evicts_outcomes: bool) -> TransactionJournal {
        TransactionJournal { evicts_outcomes, ..TransactionJournal::default() }
    }

    /// Picks a transaction's number; with `only_unconfirmed`, only one whose commit or rollback got no
    /// response.
    pub fn pick(&self, nth: u64, only_unconfirmed: bool) -> Option<u64> {
        let is_candidate = |one: &TrackedTransaction| {
            !only_unconfirmed
                || one.is_resolve_requested && one.resolved_event_and_committed.is_none()
        };
        let count = self.by_number.len().max(1);
        let mut candidates = self.by_number.iter().cycle().skip(nth as usize % count).take(count);
        candidates.find(|(_, one)| is_candidate(one)).map(|(number, _)| *number)
    }

    /// The transactions after `number` for which no commit or rollback was requested.
    pub fn open_after(&self, number: u64) -> impl Iterator<Item = u64> {
        self.by_number
            .range(number + 1..)
            .filter(|(_, one)| !one.is_resolve_requested)
            .map(|(number, _)| *number)
    }
}

impl Oracle {
    fn stored_id(&self, number: u64) -> StoredId {
        StoredId::from_number(number, self.shards)
    }

    /// Checks and records the acknowledgement of a half message.
    pub(super) fn check_half_ack(
        &mut self,
        pending: &TrackedRequest,
        index: u32,
        queue: QueueKey,
        ProduceAck { base_offset: base, position, .. }: ProduceAck,
        event: u64,
        disk: &SimDisk,
    ) -> CheckResult {
        if base != NO_OFFSET {
            return violation(format!("half message {index} got offset {base}"));
        }
        // promise: ack-is-durable
        if !disk.has_message(position, &self.messages.id(index), self.messages.is_sync(index)) {
            return violation(format!(
                "half message {index} is acknowledged, and not at {position}"
            ));
        }
        self.summary.transactions += 1;
        let id = StoredId { shard: pending.shard, position };
        self.register_transaction(id.to_number(self.shards), index, queue, event)
    }

    /// Records a reported transaction number, which must always name the same half message.
    fn register_transaction(
        &mut self,
        number: u64,
        index: u32,
        queue: QueueKey,
        event: u64,
    ) -> CheckResult {
        let new = TrackedTransaction {
            message_index: index,
            queue,
            first_reported_event: event,
            is_resolve_requested: false,
            resolved_event_and_committed: None,
        };
        let known = self.transactions.by_number.entry(number).or_insert(new);
        if known.message_index != index {
            return violation(format!(
                "message {index} is told as transaction {number}: {known:?}"
            ));
        }
        Ok(())
    }

    /// Records that a commit or rollback has reached its shard.
    pub(super) fn record_resolve_request(&mut self, number: u64, commits: bool) {
        let Some(one) = self.transactions.by_number.get_mut(&number) else { return };
        one.is_resolve_requested = true;
        if commits && !matches!(one.resolved_event_and_committed, Some((_, Some(_)))) {
            self.messages.set_half_message_hidden(one.message_index, false);
        }
    }

    /// Checks and records the reported outcome of a transaction.
    pub(super) fn check_transaction_outcome(
        &mut self,
        number: u64,
        committed: bool,
        offset: u64,
        when: EventTime,
    ) -> CheckResult {
        let Some(one) = self.transactions.by_number.get_mut(&number) else { return Ok(()) };
        // The first commit or rollback decides.
        if let Some((_, Some(before))) = one.resolved_event_and_committed
            && before != committed
        {
            return violation(format!(
                "transaction {number} was decided, and another end is told ({committed}): {one:?}"
            ));
        }
        let index = one.message_index;
        let queue = one.queue;
        one.resolved_event_and_committed = Some((when.event_number, Some(committed)));
        self.summary.ended += 1;
        if committed {
            if offset == NO_OFFSET {
                return self.messages.record_delayed_commit(index);
            }
            // The home shard has deleted the topic, and this shard does not know yet: nobody reads
            // the message, and its queue was not audited after the restart.
            if !self.topics.must_serve(queue.0) {
                return Ok(());
            }
            self.liveness.mark_readable(queue, offset + 1, when.at_us);
            return self.messages.record_commit(index, offset, when.at_us);
        }
        self.messages.set_half_message_hidden(index, true);
        self.messages.check_rollback(index)
    }

    /// Checks the error response to a commit or rollback.
    pub(super) fn check_resolve_error(
        &mut self,
        number: u64,
        status: Status,
        when: EventTime,
    ) -> CheckResult {
        let Some(one) = self.transactions.by_number.get_mut(&number) else { return Ok(()) };
        let is_unknown = matches!(status, Status::NotFound | Status::UnknownTopic);
        if !is_unknown || !self.topics.must_serve(one.queue.0) {
            return Ok(());
        }
        if !self.transactions.evicts_outcomes || !one.is_resolve_requested {
            return violation(format!("transaction {number} is {status}: {one:?}"));
        }
        one.resolved_event_and_committed.get_or_insert((when.event_number, None));
        Ok(())
    }

    /// Checks and records the half messages of a check-back response.
    pub(super) fn verify_check_backs(
        &mut self,
        check_backs: &[(u64, ReceivedRecord)],
        event: u64,
    ) -> CheckResult {
        for (number, record) in check_backs {
            let index = self.messages.match_half_message(record)?;
            self.register_transaction(*number, index, record.queue, event)?;
            self.summary.checks += 1;
        }
        Ok(())
    }

    /// Checks one page of the list of open transactions.
    pub(super) fn check_transaction_listing(
        &mut self,
        pending: &TrackedRequest,
        after: u64,
        open: &[ListedTransaction],
        more: bool,
        event: u64,
    ) -> CheckResult {
        for one in open {
            let (index, queue) = self.messages.half_message_by_id(&one.message_id)?;
            self.register_transaction(one.number, index, queue, event)?;
        }
        let last = if more { open.last().map_or(0, |one| one.number) } else { u64::MAX };
        let all = self.transactions.by_number.iter();
        let all = all.filter(|(number, _)| {
            (after.saturating_add(1)..=last).contains(*number)
                && self.stored_id(**number).shard == pending.shard
        });
        for (number, one) in all {
            let is_listed = open.iter().any(|listed| listed.number == *number);
            let is_open = one.first_reported_event < pending.delivered.event_number
                && !one.is_resolve_requested;
            if is_open && !is_listed && self.topics.must_serve(one.queue.0) {
                return violation(format!("transaction {number} is open, and not listed: {one:?}"));
            }
            let is_over = matches!(one.resolved_event_and_committed, Some((event, Some(_))) if event < pending.delivered.event_number);
            if is_over && is_listed {
                return violation(format!("transaction {number} is over, and listed: {one:?}"));
            }
        }
        Ok(())
    }

    /// Describes an unresolved transaction of a live topic, if any.
    pub fn describe_open_transaction(&self) -> Option<String> {
        let mut all = self.transactions.by_number.iter();
        let is_open = |one: &TrackedTransaction| {
            one.resolved_event_and_committed.is_none() && self.topics.must_serve(one.queue.0)
        };
        let (number, one) = all.find(|(_, one)| is_open(one))?;
        Some(format!("transaction {number} is open: {one:?}"))
    }
}
