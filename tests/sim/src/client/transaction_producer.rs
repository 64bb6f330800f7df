//! Transactional producers: they resolve some transactions, some twice with different outcomes, and
//! leave others to the broker's check-back.

use crate::client::producer::{DeliveryTime, build_batch};
use crate::client::{ClientContext, WorkloadPhase};
use crate::protocol::{ParsedResponse, QueueKey, RequestIntent};
use ringmq_schema::stored_id::StoredId;
use std::collections::BTreeMap;

const PRODUCER_GROUPS: [&str; 2] = ["shop", "bakery"];
/// Flush modes that half messages ask for: see `schema/fbs/produce.fbs`.
const FLUSH_MODES: [u8; 4] = [0, 0, 1, 2];

/// A simulated producer that sends half messages and commits or rolls them back at random.
#[derive(Debug, Default)]
pub struct SimTransactionProducer {
    /// A long poll for check-backs is in flight.
    polling_check_backs: bool,
    /// By shard: the last transaction that was listed.
    list_cursors: BTreeMap<u16, u64>,
}

impl SimTransactionProducer {
    /// Polls for check-backs, and begins, resolves or lists transactions.
    pub fn wake(&mut self, context: &mut ClientContext<'_>) {
        if context.phase == WorkloadPhase::AuditOnly {
            return;
        }
        let is_settling = context.phase == WorkloadPhase::Settling;
        if !self.polling_check_backs && (is_settling || context.random.percent(30)) {
            self.polling_check_backs = true;
            let known = if is_settling { 2 } else { context.random.between(1, 2) as usize };
            let wait_ms = *context.random.pick(if is_settling { &[20] } else { &[0, 20, 500] });
            let request = context.requests.poll_check_backs(&PRODUCER_GROUPS[..known], wait_ms);
            context.send(request);
        }
        let shard = context.random.below(u64::from(context.plan.shards)) as u16;
        if is_settling {
            self.list_open_transactions(context, shard);
            return resolve_random_transaction(context, true);
        }
        match context.random.below(12) {
            0..=5 => (0..context.plan.backlog_factor).for_each(|_| begin_transaction(context)),
            6..=8 => resolve_random_transaction(context, false),
            9 => self.list_open_transactions(context, shard),
            10 if context.random.once_in(8) => {
                context.close(shard);
                self.polling_check_backs &= shard != 0;
            }
            _ => {}
        }
    }

    fn list_open_transactions(&mut self, context: &mut ClientContext<'_>, shard: u16) {
        let after = self.list_cursors.get(&shard).copied().unwrap_or(0);
        let max = *context.random.pick(&[1, 10, 1000]);
        let request = context.requests.list_transactions(shard, after, max);
        context.send(request);
    }

    /// Resolves some of the transactions in a check-back or a listing.
    pub fn handle_response(
        &mut self,
        context: &mut ClientContext<'_>,
        shard: u16,
        intent: &RequestIntent,
        response: &ParsedResponse,
    ) {
        if matches!(intent, RequestIntent::CheckBack) {
            self.polling_check_backs = false;
        }
        if context.phase == WorkloadPhase::AuditOnly {
            return;
        }
        let is_settling = context.phase == WorkloadPhase::Settling;
        match response {
            ParsedResponse::CheckBacks(check_backs) => {
                for (transaction, _) in check_backs {
                    if is_settling || context.random.percent(50) {
                        resolve_transaction(context, *transaction);
                    }
                }
            }
            ParsedResponse::OpenTransactions { transactions, more } => {
                let last = transactions.last().filter(|_| *more).map_or(0, |one| one.number);
                self.list_cursors.insert(shard, last);
                // The broker has stopped checking back for these transactions.
                for one in transactions.iter().filter(|one| one.is_given_up) {
                    if is_settling || context.random.percent(20) {
                        resolve_transaction(context, one.number);
                    }
                }
            }
            _ => {}
        }
    }

    /// Forgets the poll for check-backs if `shard` is the home shard.
    pub fn handle_disconnect(&mut self, shard: u16) {
        self.polling_check_backs &= shard != 0;
    }

    /// Forgets the poll for check-backs.
    pub fn abandon_requests(&mut self) {
        self.polling_check_backs = false;
    }
}

fn begin_transaction(context: &mut ClientContext<'_>) {
    let mut queues = context.queues();
    queues.retain(|queue| !context.oracle.topics.is_fifo(queue.0));
    if queues.is_empty() {
        return;
    }
    let queue: QueueKey = *context.random.pick(&queues);
    let group = *context.random.pick(&PRODUCER_GROUPS);
    let index = context.oracle.messages.count();
    let flush = *context.random.pick(&FLUSH_MODES);
    let run =
        build_batch(context, queue, 1, 500, flush, DeliveryTime::OnCommitByProducerGroup(group));
    let shard = context.shard_of(queue);
    let intent = RequestIntent::SendHalfMessage { index, queue };
    let request = context.requests.produce(shard, false, queue, 1, flush, &run, intent);
    context.send(request);
}

/// Commits or rolls back a transaction of any producer, even one that is already resolved.
fn resolve_random_transaction(context: &mut ClientContext<'_>, again: bool) {
    let near = context.random.below(1 << 20);
    if let Some(transaction) = context.oracle.transactions.pick(near, again) {
        resolve_transaction(context, transaction);
    }
}

fn resolve_transaction(context: &mut ClientContext<'_>, transaction: u64) {
    let commits = context.random.percent(60);
    let id = StoredId::from_number(transaction, context.plan.shards);
    let count = if commits && context.random.once_in(4) { 3 } else { 0 };
    let following = context.oracle.transactions.open_after(transaction).take(count).collect();
    let request = context.requests.end_transaction(id.shard, transaction, commits, following);
    context.send(request);
}
