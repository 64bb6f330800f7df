//! Producers of half messages: they end some transactions, some twice and differently, and forget about others until they
//! are asked.

use crate::client::producer::{Due, append};
use crate::client::{Context, Phase};
use crate::talk::{Intent, QueueKey, Reply};
use ringmq_schema::stored_id::StoredId;
use std::collections::BTreeMap;

/// Groups of producers.
const GROUPS: [&str; 2] = ["shop", "bakery"];
/// Flush modes that half messages ask for: see `schema/fbs/produce.fbs`.
const FLUSH_MODES: [u8; 4] = [0, 0, 1, 2];

/// See the module.
#[derive(Debug, Default)]
pub struct Transactor {
    /// It waits to be asked.
    waits: bool,
    /// By shard: the last transaction that was listed.
    listed: BTreeMap<u16, u64>,
}

impl Transactor {
    /// See [`super::Client`].
    pub fn wake(&mut self, context: &mut Context<'_>) {
        if context.phase == Phase::Quiet {
            return;
        }
        let is_settling = context.phase == Phase::Settling;
        if !self.waits && (is_settling || context.random.percent(30)) {
            self.waits = true;
            let known = if is_settling { 2 } else { context.random.between(1, 2) as usize };
            let wait_ms = *context.random.pick(if is_settling { &[20] } else { &[0, 20, 500] });
            let request = context.words.check_back(&GROUPS[..known], wait_ms);
            context.send(request);
        }
        let shard = context.random.below(u64::from(context.plan.shards)) as u16;
        if is_settling {
            self.list(context, shard);
            return end_some(context, true);
        }
        match context.random.below(12) {
            0..=5 => begin(context),
            6..=8 => end_some(context, false),
            9 => self.list(context, shard),
            10 if context.random.once_in(8) => {
                context.close(shard);
                self.waits &= shard != 0;
            }
            _ => {}
        }
    }

    fn list(&mut self, context: &mut Context<'_>, shard: u16) {
        let after = self.listed.get(&shard).copied().unwrap_or(0);
        let max = *context.random.pick(&[1, 10, 1000]);
        let request = context.words.list_open(shard, after, max);
        context.send(request);
    }

    /// See [`super::Client`].
    pub fn hear(&mut self, context: &mut Context<'_>, shard: u16, intent: &Intent, reply: &Reply) {
        if matches!(intent, Intent::CheckBack) {
            self.waits = false;
        }
        if context.phase == Phase::Quiet {
            return;
        }
        let is_settling = context.phase == Phase::Settling;
        match reply {
            Reply::Checked(asked) => {
                for (transaction, _) in asked {
                    if is_settling || context.random.percent(50) {
                        end(context, *transaction);
                    }
                }
            }
            Reply::Open { transactions, more } => {
                let last = transactions.last().filter(|_| *more).map_or(0, |one| one.number);
                self.listed.insert(shard, last);
                // Nobody is asked for these any more.
                for one in transactions.iter().filter(|one| one.is_given_up) {
                    if is_settling || context.random.percent(20) {
                        end(context, one.number);
                    }
                }
            }
            _ => {}
        }
    }

    /// See [`super::Client`].
    pub fn broken(&mut self, shard: u16) {
        self.waits &= shard != 0;
    }

    /// See [`super::Client`].
    pub fn cut(&mut self) {
        self.waits = false;
    }
}

fn begin(context: &mut Context<'_>) {
    let mut queues = context.queues();
    queues.retain(|queue| !context.oracle.topics.is_fifo(queue.0));
    if queues.is_empty() {
        return;
    }
    let queue: QueueKey = *context.random.pick(&queues);
    let group = *context.random.pick(&GROUPS);
    let index = context.oracle.messages.count();
    let flush = *context.random.pick(&FLUSH_MODES);
    let run = append(context, queue, 1, 500, flush, Due::AtCommit(group));
    let shard = context.shard_of(queue);
    let intent = Intent::Begin { index, queue };
    let request = context.words.produce(shard, false, queue, 1, flush, &run, intent);
    context.send(request);
}

/// Ends one of the transactions, whoever began it, and however it may have ended already.
fn end_some(context: &mut Context<'_>, again: bool) {
    let near = context.random.below(1 << 20);
    if let Some(transaction) = context.oracle.transactions.some(near, again) {
        end(context, transaction);
    }
}

fn end(context: &mut Context<'_>, transaction: u64) {
    let commits = context.random.percent(60);
    let place = StoredId::from_number(transaction, context.plan.shards);
    let count = if commits && context.random.once_in(4) { 3 } else { 0 };
    let following = context.oracle.transactions.open_after(transaction).take(count).collect();
    let request = context.words.end(place.shard, transaction, commits, following);
    context.send(request);
}
