//! Requests for open transactions.

use crate::context::Context;
use crate::request::{Handled, ReplyTo, read, refuse};
use crate::seam::{Memory, Outbox};
use crate::state::transactions::Half;
use crate::timers::Timers;
use crate::transactions::end::place_of;
use crate::transactions::{Transacting, Why, shown};
use ringmq_access::{Names as _, Resource};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::limits::LIST_TRANSACTIONS_MAX;
use ringmq_schema::stored_id::StoredId;
use ringmq_schema::transaction::{
    ListTransactions, ListTransactionsAnswer, ListTransactionsAnswerArgs, OpenTransaction,
    OpenTransactionArgs,
};
use std::sync::Arc;

impl Transacting {
    pub(crate) fn list<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<ListTransactions<'_>>(table)?;
        let shards = cx.config.shards;
        if request.only() > 0 {
            let first = place_of(cx, request.only())?;
            // No rule decides about a topic that was deleted.
            let half = cx.state.transactions.half(first);
            let is_readable = |topic| cx.topic(topic).is_some() || cx.shows(Resource::AllTopics);
            if !half.is_some_and(|half| is_readable(half.queue.topic)) {
                return Err(refuse(Status::NotFound, "no such transaction is open"));
            }
            self.take(cx, timers, first, Why::Show(asker), out);
            return Ok(());
        }
        let most = (request.max() as usize).clamp(1, LIST_TRANSACTIONS_MAX);
        let last =
            (request.after() > 0).then(|| StoredId::from_number(request.after(), shards).position);
        let flushed = cx.log.flushed();
        let after = cx.state.transactions.open_after(last);
        let after = after.take_while(|(first, _)| *first < flushed);
        let after = after.filter(|(_, half)| cx.shows_topic(cx.reader.as_ref(), half.queue.topic));
        let after = after.take(most + 1);
        let mut found: Vec<Row> = after.map(|(first, half)| self.row(cx, first, half)).collect();
        let more = found.len() > most;
        found.truncate(most);
        cx.answer(asker, out, |fbb| answer(fbb, &found, more));
        Ok(())
    }

    /// Answers with one of them and its half message.
    pub(super) fn show<M: Memory>(
        &self,
        cx: &mut Context<M>,
        first: u64,
        asker: ReplyTo,
        record: &[u8],
        out: &mut Outbox<M::Block>,
    ) {
        let Some(half) = cx.state.transactions.half(first) else { return };
        let row = self.row(cx, first, half);
        cx.answer_with_run(asker, &shown(record), out, |fbb| answer(fbb, &[row], false));
    }

    fn row<M: Memory>(&self, cx: &Context<M>, first: u64, half: &Half) -> Row {
        let place = StoredId { shard: cx.config.shard, position: first };
        Row {
            transaction: place.number(cx.config.shards),
            topic: cx.topic_name(half.queue.topic),
            checks: self.checks.count(first),
            name: cx.state.registry.name_of(half.queue),
            half: half.clone(),
        }
    }
}

struct Row {
    transaction: u64,
    topic: Arc<str>,
    name: (Option<Arc<str>>, u32),
    checks: u32,
    half: Half,
}

fn answer<'a>(
    fbb: &mut FlatBufferBuilder<'a>,
    rows: &[Row],
    more: bool,
) -> WIPOffset<ListTransactionsAnswer<'a>> {
    let rows: Vec<_> = rows
        .iter()
        .map(|Row { transaction, topic, name, checks, half }| {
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
