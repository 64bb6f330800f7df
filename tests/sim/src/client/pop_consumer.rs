//! Pop consumers: they acknowledge some messages, extend or release others, let the rest time out,
//! and try stale receipts.

use crate::client::{ClientContext, WorkloadPhase};
use crate::plan::{Scenario, SimulationPlan};
use crate::protocol::{
    ParsedResponse, PopParams, PoppedEntry, QueueKey, RequestIntent, SimFilter, SimReceipt,
};
use ringmq_schema::error::Status;
use std::collections::{BTreeMap, BTreeSet};

/// The pop consumer groups. The second may have a filter.
const GROUPS: [&str; 2] = ["poppers", "pickers"];
/// In the `IdlePeriods` scenario all pop consumers alternately idle and work for this long, µs.
const IDLE_PERIOD_US: u64 = 16_000_000;
/// Maximum stale receipts that a consumer remembers.
const MAX_STALE_RECEIPTS: usize = 100;

/// A simulated consumer that pops and acknowledges single messages.
#[derive(Debug, Default)]
pub struct SimPopConsumer {
    group: &'static str,
    filter: Option<SimFilter>,
    /// Messages that do not match the filter stay available to other consumers of the group.
    keeps_unmatched: bool,
    max_attempts: u16,
    /// 0: not known yet.
    group_id: u32,
    resolving_group: bool,
    /// Shards at which a pop is in flight.
    waiting: BTreeSet<u16>,
    /// Receipt nonces of unacknowledged messages, by queue and offset.
    held: BTreeMap<(QueueKey, u64), u64>,
    stale_receipts: Vec<SimReceipt>,
    done_offsets: BTreeMap<QueueKey, u64>,
    /// The consumer ignores certain messages on every delivery.
    ignores_some: bool,
}

impl SimPopConsumer {
    /// Creates consumer `number`, which also selects its group.
    pub fn new(number: usize, plan: &SimulationPlan) -> SimPopConsumer {
        let at = number % GROUPS.len();
        // In a group that keeps unmatched messages, the second consumer has no filter and takes
        // them.
        let keeps_unmatched = at != 0 && plan.pops_keep_unmatched();
        let filter =
            plan.pop_filter.filter(|_| at != 0 && !(keeps_unmatched && number > GROUPS.len()));
        let max_attempts = plan.pop_attempts;
        let ignores_some = plan.scenario == Scenario::IdlePeriods;
        SimPopConsumer {
            group: GROUPS[at],
            filter,
            keeps_unmatched,
            max_attempts,
            ignores_some,
            ..SimPopConsumer::default()
        }
    }

    /// Sends a random request: pop, ack, change of invisible time, or progress query.
    pub fn wake(&mut self, context: &mut ClientContext<'_>) {
        if context.phase == WorkloadPhase::AuditOnly {
            return;
        }
        if self.group_id == 0 {
            if !std::mem::replace(&mut self.resolving_group, true) {
                let request = context.requests.create_group(self.group, self.max_attempts);
                context.send(request);
            }
            return;
        }
        let shard = context.random.below(u64::from(context.plan.shards)) as u16;
        if context.phase == WorkloadPhase::Active && context.random.once_in(80) {
            context.close(shard);
            self.waiting.remove(&shard);
        }
        let settling = context.phase == WorkloadPhase::Settling;
        let is_idle = context.plan.scenario == Scenario::IdlePeriods
            && context.now_us / IDLE_PERIOD_US % 2 == 1;
        if is_idle && !settling {
            return self.query_progress(context, shard);
        }
        if settling {
            self.ignores_some = false;
            // Each message group delivers one message at a time, so drain all shards in every step.
            for shard in 0..context.plan.shards {
                self.acknowledge(context, shard, 100);
                self.pop(context, shard);
            }
        }
        match context.random.below(8) {
            0..=2 => self.pop(context, shard),
            3..=4 => self.acknowledge(context, shard, if settling { 100 } else { 50 }),
            5 if !settling => self.change_invisible_time(context, shard),
            6 => self.ack_stale_receipt(context),
            7 if settling => self.query_progress(context, shard),
            _ => {}
        }
    }

    fn pop(&mut self, context: &mut ClientContext<'_>, shard: u16) {
        let settling = context.phase == WorkloadPhase::Settling;
        let is_wanted = |queue: &&QueueKey| {
            let end = context.oracle.messages.end_offset(**queue);
            !settling
                || context.shard_of(**queue) == shard
                    && self.group_id_and_done_offset(**queue).1 < end
        };
        let queues = context.queues();
        let topics: BTreeSet<u32> = queues.iter().filter(is_wanted).map(|queue| queue.0).collect();
        let topics: Vec<u32> = topics.into_iter().collect();
        if topics.is_empty() || !self.waiting.insert(shard) {
            return;
        }
        let waits: &[u32] = if settling { &[0, 1] } else { &[0, 1, 20, 500] };
        let bytes: &[u32] = if settling { &[1 << 20] } else { &[1, 8 << 10, 1 << 20] };
        let pop = PopParams {
            group: self.group_id,
            topic: *context.random.pick(&topics),
            max_records: *context.random.pick(if settling { &[32] } else { &[1, 8, 32] }),
            max_bytes: *context.random.pick(bytes),
            invisible_ms: *context.random.pick(&[10_000, 12_000]),
            wait_ms: *context.random.pick(waits),
            // While settling, drop the filter so that unmatched messages are consumed too.
            filter: self.filter.filter(|_| !(settling && self.keeps_unmatched)),
            keeps_unmatched: self.keeps_unmatched,
        };
        let request = context.requests.pop(shard, pop);
        context.send(request);
    }

    fn sample_receipts(
        &self,
        context: &mut ClientContext<'_>,
        shard: u16,
        percent: u64,
    ) -> Vec<SimReceipt> {
        let all = self.held.iter();
        let mut receipts: Vec<SimReceipt> = all
            .map(|(&(queue, offset), &nonce)| SimReceipt { queue, offset, nonce })
            .filter(|receipt| context.shard_of(receipt.queue) == shard)
            .collect();
        receipts.retain(|_| context.random.percent(percent));
        receipts
    }

    fn acknowledge(&mut self, context: &mut ClientContext<'_>, shard: u16, percent: u64) {
        let receipts = self.sample_receipts(context, shard, percent);
        if !receipts.is_empty() {
            let request = context.requests.ack(shard, self.group_id, receipts);
            context.send(request);
        }
    }

    fn change_invisible_time(&mut self, context: &mut ClientContext<'_>, shard: u16) {
        let receipts = self.sample_receipts(context, shard, 30);
        let ms = *context.random.pick(&[0, 0, 20, 5_000]);
        if !receipts.is_empty() {
            let uncounted = ms == 0 && receipts.len() % 2 == 1;
            let request =
                context.requests.change_invisible(shard, self.group_id, receipts, ms, uncounted);
            context.send(request);
        }
    }

    fn ack_stale_receipt(&mut self, context: &mut ClientContext<'_>) {
        if !self.stale_receipts.is_empty() {
            let receipt = *context.random.pick(&self.stale_receipts);
            let shard = context.shard_of(receipt.queue);
            let request = context.requests.ack(shard, self.group_id, vec![receipt]);
            context.send(request);
        }
    }

    fn query_progress(&mut self, context: &mut ClientContext<'_>, shard: u16) {
        let mut queues = context.queues();
        queues.retain(|queue| context.shard_of(*queue) == shard);
        if !queues.is_empty() {
            // If unmatched messages are kept, none may count as done without a delivery.
            let filter = self.filter.filter(|_| !self.keeps_unmatched);
            let request = context.requests.query_pop_progress(shard, self.group_id, filter, queues);
            context.send(request);
        }
    }

    /// The group id, and the offset below which the broker last reported the queue as done.
    pub fn group_id_and_done_offset(&self, queue: QueueKey) -> (u32, u64) {
        (self.group_id, self.done_offsets.get(&queue).copied().unwrap_or(0))
    }

    fn mark_receipt_stale(&mut self, receipt: &SimReceipt) {
        let key = (receipt.queue, receipt.offset);
        if self.held.get(&key) == Some(&receipt.nonce) {
            self.held.remove(&key);
        }
        if self.stale_receipts.len() < MAX_STALE_RECEIPTS {
            self.stale_receipts.push(*receipt);
        }
    }

    /// Updates receipts and progress from a response.
    pub fn handle_response(
        &mut self,
        shard: u16,
        intent: &RequestIntent,
        response: &ParsedResponse,
    ) {
        if matches!(intent, RequestIntent::Pop(_)) {
            self.waiting.remove(&shard);
        }
        match (intent, response) {
            (RequestIntent::CreateGroup, ParsedResponse::GroupId(id)) => self.group_id = *id,
            (RequestIntent::CreateGroup, _) => self.resolving_group = false,
            (RequestIntent::Pop(_), ParsedResponse::Popped(popped)) => {
                let is_kept =
                    |one: &PoppedEntry| !self.ignores_some || !one.offset.is_multiple_of(5);
                for (one, _) in popped.iter().filter(|(one, _)| is_kept(one)) {
                    let before = self.held.insert((one.queue, one.offset), one.nonce);
                    if let Some(nonce) =
                        before.filter(|_| self.stale_receipts.len() < MAX_STALE_RECEIPTS)
                    {
                        self.stale_receipts.push(SimReceipt { nonce, ..one.receipt() });
                    }
                }
            }
            (RequestIntent::Ack { receipts, .. }, ParsedResponse::Acked(statuses)) => {
                for (receipt, status) in receipts.iter().zip(statuses) {
                    if matches!(status, Status::Ok | Status::BadReceipt | Status::UnknownTopic) {
                        self.mark_receipt_stale(receipt);
                    }
                }
            }
            (
                RequestIntent::ChangeInvisible { receipts, .. },
                ParsedResponse::InvisibleChanged(results),
            ) => {
                for (receipt, (nonce, status)) in receipts.iter().zip(results) {
                    let had = self.held.get(&(receipt.queue, receipt.offset)).copied();
                    self.mark_receipt_stale(receipt);
                    // Messages released without counting an attempt get no new receipt.
                    if *status == Status::Ok && *nonce != 0 && had == Some(receipt.nonce) {
                        self.held.insert((receipt.queue, receipt.offset), *nonce);
                    }
                }
            }
            (RequestIntent::QueryPopProgress { .. }, ParsedResponse::Offsets(offsets)) => {
                for one in offsets.iter().filter(|one| one.status == Status::Ok) {
                    self.done_offsets.insert(one.queue, u64::try_from(one.committed).unwrap_or(0));
                }
            }
            _ => {}
        }
    }

    /// Forgets the requests in flight to `shard`.
    pub fn handle_disconnect(&mut self, shard: u16) {
        self.waiting.remove(&shard);
        self.resolving_group = false;
    }

    /// Forgets all requests in flight.
    pub fn abandon_requests(&mut self) {
        self.waiting.clear();
        self.resolving_group = false;
    }
}
