//! What is judged of transactions.
//!
//! - promise prefix: nobody sees a half message before its commit was sent, nor one that was rolled back;
//! - promise ack-is-durable: a transaction that was begun can be ended, and a committed message is at the offset that was
//!   answered, whatever came in between;
//! - the first end decides, and every later one is answered with it;
//! - what is open is listed, and what has ended is not;
//! - in the end producers were asked for everything that nobody ended.
//!
//! Half messages are durable when they are acknowledged, whatever flush mode they ask for: the number of one that went
//! with the power may be another's.

use super::{Oracle, Pending, When};
use crate::disk::Disk;
use crate::talk::{OpenOne, QueueKey, Received};
use crate::{Verdict, violation};
use ringmq_schema::error::Status;
use ringmq_schema::record::NO_OFFSET;
use ringmq_schema::stored_id::StoredId;
use std::collections::BTreeMap;

/// A transaction whose number somebody was told.
#[derive(Debug)]
struct Transaction {
    /// Its half message in the journal.
    index: u32,
    queue: QueueKey,
    /// Event in which its number was told first.
    known: u64,
    /// Somebody asked for its end.
    is_ending: bool,
    /// Event in which it was said to be over, and whether it was committed, if that was said.
    over: Option<(u64, Option<bool>)>,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Transactions {
    /// By number.
    all: BTreeMap<u64, Transaction>,
    /// The broker forgets how transactions ended when there are many.
    forgets: bool,
}

impl Transactions {
    /// An empty journal. See the fields.
    pub fn new(forgets: bool) -> Transactions {
        Transactions { forgets, ..Transactions::default() }
    }

    /// The number of any; with `again` only of one whose end was asked for and not answered.
    pub fn some(&self, nth: u64, again: bool) -> Option<u64> {
        let is_wanted = |one: &Transaction| !again || one.is_ending && one.over.is_none();
        let count = self.all.len().max(1);
        let mut some = self.all.iter().cycle().skip(nth as usize % count).take(count);
        some.find(|(_, one)| is_wanted(one)).map(|(number, _)| *number)
    }

    /// The transactions after this one whose end nobody has asked for.
    pub fn open_after(&self, number: u64) -> impl Iterator<Item = u64> {
        self.all.range(number + 1..).filter(|(_, one)| !one.is_ending).map(|(number, _)| *number)
    }
}

impl Oracle {
    fn place(&self, number: u64) -> StoredId {
        StoredId::from_number(number, self.crashes.len() as u16)
    }

    /// A half message was acknowledged.
    pub(super) fn begun(
        &mut self,
        pending: &Pending,
        (index, queue): (u32, QueueKey),
        (base, position): (u64, u64),
        event: u64,
        disk: &Disk,
    ) -> Verdict {
        if base != NO_OFFSET {
            return violation(format!("half message {index} got offset {base}"));
        }
        // promise: ack-is-durable
        if !disk.holds(position, &self.messages.id(index), self.messages.is_sync(index)) {
            return violation(format!(
                "half message {index} is acknowledged, and not at {position}"
            ));
        }
        self.summary.transactions += 1;
        let place = StoredId { shard: pending.shard, position };
        self.told(place.number(self.crashes.len() as u16), index, queue, event)
    }

    /// Somebody is told the number of a transaction.
    fn told(&mut self, number: u64, index: u32, queue: QueueKey, event: u64) -> Verdict {
        let new = Transaction { index, queue, known: event, is_ending: false, over: None };
        let known = self.transactions.all.entry(number).or_insert(new);
        if known.index != index {
            return violation(format!(
                "message {index} is told as transaction {number}: {known:?}"
            ));
        }
        Ok(())
    }

    /// The end of a transaction reaches its shard.
    pub(super) fn ending(&mut self, number: u64, commits: bool) {
        let Some(one) = self.transactions.all.get_mut(&number) else { return };
        one.is_ending = true;
        if commits && !matches!(one.over, Some((_, Some(_)))) {
            self.messages.hide(one.index, false);
        }
    }

    /// How a transaction ended is answered.
    pub(super) fn ended(
        &mut self,
        number: u64,
        (committed, offset): (bool, u64),
        when: When,
    ) -> Verdict {
        let Some(one) = self.transactions.all.get_mut(&number) else { return Ok(()) };
        // The first end decides.
        if let Some((_, Some(before))) = one.over
            && before != committed
        {
            return violation(format!(
                "transaction {number} was decided, and another end is told ({committed}): {one:?}"
            ));
        }
        let (index, queue) = (one.index, one.queue);
        one.over = Some((when.1, Some(committed)));
        self.summary.ended += 1;
        if committed {
            if offset == NO_OFFSET {
                return self.messages.committed_delayed(index);
            }
            // The home shard has deleted the topic, and this one does not know it yet: nobody reads the message, nor asked
            // after the restart where its queue ends.
            if !self.topics.must_serve(queue.0) {
                return Ok(());
            }
            self.ready.can_be_read(queue, offset + 1, when.0);
            return self.messages.committed(index, offset, when.0);
        }
        self.messages.hide(index, true);
        self.messages.rolled_back(index)
    }

    /// An end was refused.
    pub(super) fn end_refused(&mut self, number: u64, status: Status, when: When) -> Verdict {
        let Some(one) = self.transactions.all.get_mut(&number) else { return Ok(()) };
        let is_unknown = matches!(status, Status::NotFound | Status::UnknownTopic);
        if !is_unknown || !self.topics.must_serve(one.queue.0) {
            return Ok(());
        }
        if !self.transactions.forgets || !one.is_ending {
            return violation(format!("transaction {number} is {status}: {one:?}"));
        }
        one.over.get_or_insert((when.1, None));
        Ok(())
    }

    /// Producers are asked for these.
    pub(super) fn asked(&mut self, asked: &[(u64, Received)], event: u64) -> Verdict {
        for (number, record) in asked {
            let index = self.messages.half(record)?;
            self.told(*number, index, record.queue, event)?;
            self.summary.checks += 1;
        }
        Ok(())
    }

    /// Open transactions were listed.
    pub(super) fn listed(
        &mut self,
        pending: &Pending,
        after: u64,
        (open, more): (&[OpenOne], bool),
        event: u64,
    ) -> Verdict {
        for one in open {
            let (index, queue) = self.messages.half_of(&one.message_id)?;
            self.told(one.number, index, queue, event)?;
        }
        let last = if more { open.last().map_or(0, |one| one.number) } else { u64::MAX };
        let all = self.transactions.all.iter();
        let all = all.filter(|(number, _)| {
            (after.saturating_add(1)..=last).contains(*number)
                && self.place(**number).shard == pending.shard
        });
        for (number, one) in all {
            let is_listed = open.iter().any(|listed| listed.number == *number);
            let is_open = one.known < pending.delivered && !one.is_ending;
            if is_open && !is_listed && self.topics.must_serve(one.queue.0) {
                return violation(format!("transaction {number} is open, and not listed: {one:?}"));
            }
            let is_over = matches!(one.over, Some((event, Some(_))) if event < pending.delivered);
            if is_over && is_listed {
                return violation(format!("transaction {number} is over, and listed: {one:?}"));
            }
        }
        Ok(())
    }

    /// A transaction that is not over, of a topic that is there.
    pub fn open_transaction(&self) -> Option<String> {
        let mut all = self.transactions.all.iter();
        let is_open = |one: &Transaction| one.over.is_none() && self.topics.must_serve(one.queue.0);
        let (number, one) = all.find(|(_, one)| is_open(one))?;
        Some(format!("transaction {number} is open: {one:?}"))
    }
}
