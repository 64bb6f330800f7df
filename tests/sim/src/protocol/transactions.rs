//! Requests about transactions, and their responses.

use super::response::{parse_record, table};
use super::{ListedTransaction, ParsedResponse, RequestBuilder, RequestIntent, SimRequest};
use crate::{CheckResult, violation};
use ringmq_schema::frame::Frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record;
use ringmq_schema::transaction::{
    self, CheckBack, CheckBackAnswer, CheckBackArgs, EndTransaction, EndTransactionAnswer,
    EndTransactionArgs, ListTransactions, ListTransactionsAnswer, ListTransactionsArgs, Outcome,
};

impl RequestBuilder {
    /// Builds a commit or rollback. A commit may also commit the `following` transactions.
    pub fn end_transaction(
        &mut self,
        shard: u16,
        transaction: u64,
        commits: bool,
        following: Vec<u64>,
    ) -> SimRequest {
        let outcome = if commits { Outcome::Committed } else { Outcome::RolledBack };
        let named: Vec<_> =
            following.iter().map(|it| transaction::TransactionRef::new(*it, 0, 0)).collect();
        let intent = RequestIntent::EndTransaction { transaction, commits, following };
        self.table_request(Opcode::EndTransaction, shard, intent, |fbb| {
            let following = Some(fbb.create_vector(&named));
            EndTransaction::create(
                fbb,
                &EndTransactionArgs { transaction, outcome, message_id: None, following },
            )
        })
    }

    /// Builds a long poll for check-backs of these producer groups.
    pub fn poll_check_backs(&mut self, groups: &[&str], wait_ms: u32) -> SimRequest {
        let intent = RequestIntent::CheckBack;
        let mut request = self.table_request(Opcode::CheckBack, 0, intent, |fbb| {
            let groups: Vec<_> = groups.iter().map(|group| fbb.create_string(group)).collect();
            let groups = Some(fbb.create_vector(&groups));
            CheckBack::create(fbb, &CheckBackArgs { groups, wait_ms })
        });
        request.wait_ms = wait_ms;
        request
    }

    /// Builds a request that lists at most `max` open transactions of a shard.
    pub fn list_transactions(&mut self, shard: u16, after: u64, max: u32) -> SimRequest {
        let intent = RequestIntent::ListOpenTransactions { after };
        self.table_request(Opcode::ListTransactions, shard, intent, |fbb| {
            ListTransactions::create(fbb, &ListTransactionsArgs { after, max, only: 0 })
        })
    }
}

pub(super) fn parse_outcome(frame: &Frame<'_>) -> CheckResult<ParsedResponse> {
    let response = table!(EndTransactionAnswer, frame);
    let committed = match response.outcome() {
        Outcome::Committed => true,
        Outcome::RolledBack => false,
        other => return violation(format!("a transaction was ended, and is {other:?}")),
    };
    let following = response.following_offsets().into_iter().flatten().collect();
    Ok(ParsedResponse::TransactionResolved { committed, offset: response.offset(), following })
}

pub(super) fn parse_check_backs(frame: &Frame<'_>) -> CheckResult<ParsedResponse> {
    let response = table!(CheckBackAnswer, frame);
    let halves: Vec<_> =
        record::records(frame.records).map(parse_record).collect::<CheckResult<_>>()?;
    let numbers: Vec<u64> =
        response.transactions().into_iter().flatten().map(|one| one.transaction()).collect();
    if numbers.len() != halves.len() {
        return violation(format!("{numbers:?} came with {} half messages", halves.len()));
    }
    Ok(ParsedResponse::CheckBacks(numbers.into_iter().zip(halves).collect()))
}

pub(super) fn parse_listing(frame: &Frame<'_>) -> CheckResult<ParsedResponse> {
    let response = table!(ListTransactionsAnswer, frame);
    let transactions = response.transactions().into_iter().flatten();
    let one = |one: transaction::OpenTransaction<'_>| ListedTransaction {
        number: one.transaction(),
        message_id: (u128::from(one.id_high()) << 64 | u128::from(one.id_low())).to_be_bytes(),
        is_given_up: one.is_given_up(),
    };
    Ok(ParsedResponse::OpenTransactions {
        transactions: transactions.map(one).collect(),
        more: response.more(),
    })
}
