//! Requests about transactions, and their answers.

use super::answer::{received, table};
use super::{Intent, OpenOne, Reply, Request, Words};
use crate::{Verdict, violation};
use ringmq_schema::frame::Frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record;
use ringmq_schema::transaction::{
    self, CheckBack, CheckBackAnswer, CheckBackArgs, EndTransaction, EndTransactionAnswer,
    EndTransactionArgs, ListTransactions, ListTransactionsAnswer, ListTransactionsArgs, Outcome,
};

impl Words {
    /// The end of a transaction. A commit may take the following ones along.
    pub fn end(
        &mut self,
        shard: u16,
        transaction: u64,
        commits: bool,
        following: Vec<u64>,
    ) -> Request {
        let outcome = if commits { Outcome::Committed } else { Outcome::RolledBack };
        let named: Vec<_> =
            following.iter().map(|it| transaction::TransactionRef::new(*it, 0, 0)).collect();
        let intent = Intent::End { transaction, commits, following };
        self.request(Opcode::EndTransaction, shard, false, &[], intent, |fbb| {
            let following = Some(fbb.create_vector(&named));
            EndTransaction::create(
                fbb,
                &EndTransactionArgs { transaction, outcome, message_id: None, following },
            )
        })
    }

    /// A producer of these groups waits for transactions whose end is missing.
    pub fn check_back(&mut self, groups: &[&str], wait_ms: u32) -> Request {
        let intent = Intent::CheckBack;
        let mut request = self.request(Opcode::CheckBack, 0, false, &[], intent, |fbb| {
            let groups: Vec<_> = groups.iter().map(|group| fbb.create_string(group)).collect();
            let groups = Some(fbb.create_vector(&groups));
            CheckBack::create(fbb, &CheckBackArgs { groups, wait_ms })
        });
        request.wait_ms = wait_ms;
        request
    }

    /// At most `max` open transactions of a shard.
    pub fn list_open(&mut self, shard: u16, after: u64, max: u32) -> Request {
        let intent = Intent::ListOpen { after };
        self.request(Opcode::ListTransactions, shard, false, &[], intent, |fbb| {
            ListTransactions::create(fbb, &ListTransactionsArgs { after, max, only: 0 })
        })
    }
}

pub(super) fn ended(frame: &Frame<'_>) -> Verdict<Reply> {
    let answer = table!(EndTransactionAnswer, frame);
    let committed = match answer.outcome() {
        Outcome::Committed => true,
        Outcome::RolledBack => false,
        other => return violation(format!("a transaction was ended, and is {other:?}")),
    };
    let following = answer.following_offsets().into_iter().flatten().collect();
    Ok(Reply::Ended { committed, offset: answer.offset(), following })
}

pub(super) fn checked(frame: &Frame<'_>) -> Verdict<Reply> {
    let answer = table!(CheckBackAnswer, frame);
    let halves: Vec<_> = record::records(frame.run).map(received).collect::<Verdict<_>>()?;
    let asked: Vec<u64> =
        answer.transactions().into_iter().flatten().map(|one| one.transaction()).collect();
    if asked.len() != halves.len() {
        return violation(format!("{asked:?} came with {} half messages", halves.len()));
    }
    Ok(Reply::Checked(asked.into_iter().zip(halves).collect()))
}

pub(super) fn open(frame: &Frame<'_>) -> Verdict<Reply> {
    let answer = table!(ListTransactionsAnswer, frame);
    let transactions = answer.transactions().into_iter().flatten();
    let one = |one: transaction::OpenTransaction<'_>| OpenOne {
        number: one.transaction(),
        message_id: (u128::from(one.id_high()) << 64 | u128::from(one.id_low())).to_be_bytes(),
        is_given_up: one.is_given_up(),
    };
    Ok(Reply::Open { transactions: transactions.map(one).collect(), more: answer.more() })
}
