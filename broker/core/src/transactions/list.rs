//! Serves `ListTransactions`: lists open transactions, or returns one with its half message.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::request::{ReplyTo, RequestResult, parse_table, request_error};
use crate::state::transactions::HalfMessage;
use crate::timers::TimerScheduler;
use crate::transactions::resolve::local_transaction_id;
use crate::transactions::{HalfReadPurpose, TransactionCoordinator, to_message_record};
use ringmq_access::AclResource;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::limits::LIST_TRANSACTIONS_MAX;
use ringmq_schema::stored_id::StoredId;
use ringmq_schema::transaction::{
    ListTransactions, ListTransactionsAnswer, ListTransactionsAnswerArgs, OpenTransaction,
    OpenTransactionArgs,
};
use std::sync::Arc;

impl TransactionCoordinator {
    pub(crate) fn list_transactions(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<ListTransactions<'_>>(table)?;
        let shards = cx.config.shards;
        if request.only() > 0 {
            let transaction_id = local_transaction_id(cx, request.only())?;
            // No ACL rule applies to a deleted topic.
            let half = cx.state.transactions.half_message(transaction_id);
            let is_readable = |topic| {
                cx.state.registry.topic(topic).is_some() || cx.may_list(AclResource::AllTopics)
            };
            if !half.is_some_and(|half| is_readable(half.queue.topic)) {
                return Err(request_error(Status::NotFound, "no such transaction is open"));
            }
            self.load_half(
                cx,
                timers,
                transaction_id,
                HalfReadPurpose::ReturnToInspector(reply_to),
                out,
            );
            return Ok(());
        }
        let max = (request.max() as usize).clamp(1, LIST_TRANSACTIONS_MAX);
        let last =
            (request.after() > 0).then(|| StoredId::from_number(request.after(), shards).position);
        let flushed = cx.log.flushed();
        let after = cx.state.transactions.open_after(last);
        let after = after.take_while(|(transaction_id, _)| *transaction_id < flushed);
        let after =
            after.filter(|(_, half)| cx.may_list_topic(cx.caller.as_ref(), half.queue.topic));
        let after = after.take(max + 1);
        let mut found: Vec<OpenTransactionRow> = after
            .map(|(transaction_id, half)| self.listing_row(cx, transaction_id, half))
            .collect();
        let more = found.len() > max;
        found.truncate(max);
        cx.respond(reply_to, out, |fbb| write_list_response(fbb, &found, more));
        Ok(())
    }

    /// Responds with one open transaction and its half message.
    pub(super) fn respond_with_half(
        &self,
        cx: &mut ShardContext,
        transaction_id: u64,
        reply_to: ReplyTo,
        record: &[u8],
        out: &mut Outbox,
    ) {
        let Some(half) = cx.state.transactions.half_message(transaction_id) else { return };
        let row = self.listing_row(cx, transaction_id, half);
        cx.respond_with_records(reply_to, &to_message_record(record), out, |fbb| {
            write_list_response(fbb, &[row], false)
        });
    }

    fn listing_row(
        &self,
        cx: &ShardContext,
        transaction_id: u64,
        half: &HalfMessage,
    ) -> OpenTransactionRow {
        let stored_id = StoredId { shard: cx.config.shard, position: transaction_id };
        OpenTransactionRow {
            transaction: stored_id.to_number(cx.config.shards),
            topic: cx.topic_name(half.queue.topic),
            checks: self.check_backs.delivered_count(transaction_id),
            queue_name: cx.state.registry.queue_name(half.queue),
            half: half.clone(),
        }
    }
}

struct OpenTransactionRow {
    transaction: u64,
    topic: Arc<str>,
    queue_name: (Option<Arc<str>>, u32),
    checks: u32,
    half: HalfMessage,
}

fn write_list_response<'a>(
    fbb: &mut FlatBufferBuilder<'a>,
    rows: &[OpenTransactionRow],
    more: bool,
) -> WIPOffset<ListTransactionsAnswer<'a>> {
    let rows: Vec<_> = rows
        .iter()
        .map(|OpenTransactionRow { transaction, topic, queue_name: name, checks, half }| {
            let id = u128::from_be_bytes(half.message_id);
            let args = OpenTransactionArgs {
                transaction: *transaction,
                topic: Some(fbb.create_string(topic)),
                broker: name.0.as_deref().map(|broker| fbb.create_string(broker)),
                queue: name.1,
                bytes: half.bytes,
                begun_ms: half.begun_ms,
                checks: *checks,
                is_given_up: half.is_given_up,
                group: Some(fbb.create_string(&half.group)),
                id_high: (id >> 64) as u64,
                id_low: id as u64,
            };
            OpenTransaction::create(fbb, &args)
        })
        .collect();
    let transactions = Some(fbb.create_vector(&rows));
    ListTransactionsAnswer::create(fbb, &ListTransactionsAnswerArgs { transactions, more })
}
