//! The auditor: after each restart it queries the topics and end offsets before new messages are
//! accepted, then reads every queue from its beginning. In the last incarnation it also sends a
//! probe message through each queue.

use crate::client::producer::{DeliveryTime, build_batch};
use crate::client::{ClientContext, WorkloadPhase};
use crate::protocol::{
    FetchTarget, ParsedResponse, QueueFetchResult, QueueKey, RequestIntent, SEARCH_LATEST,
};
use crate::{CheckResult, violation};
use ringmq_schema::error::Status;
use std::collections::BTreeMap;

const SYNC: u8 = 1;
/// Queues in one of the auditor's fetches.
const QUEUES_PER_FETCH: usize = 6;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum AuditStage {
    /// The queues' end offsets are still to be queried.
    #[default]
    Ends,
    Reading,
    Done,
}

#[derive(Debug, Default)]
struct ShardAudit {
    stage: AuditStage,
    waiting: bool,
    ends: BTreeMap<QueueKey, u64>,
    next: BTreeMap<QueueKey, u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeMessageState {
    Sent,
    Stored(u64),
    Seen,
}

/// The client that reads all queues after each restart, so that the oracle can check recovery.
#[derive(Debug, Default)]
pub struct RecoveryAuditor {
    listed: bool,
    listing: bool,
    shards: Vec<ShardAudit>,
    probes: BTreeMap<QueueKey, ProbeMessageState>,
}

impl RecoveryAuditor {
    /// Creates an auditor for a broker with `shards` shards.
    pub fn new(shards: u16) -> RecoveryAuditor {
        let shards = (0..shards).map(|_| ShardAudit::default()).collect();
        RecoveryAuditor { shards, ..RecoveryAuditor::default() }
    }

    /// Whether the topics of this incarnation are known.
    pub fn has_listed_topics(&self) -> bool {
        self.listed
    }

    /// Whether a shard's recovered end offsets are known, so that it may accept new messages.
    pub fn knows_end_offsets(&self, shard: u16) -> bool {
        self.shards[usize::from(shard)].stage != AuditStage::Ends
    }

    /// Whether all queues have been read.
    pub fn is_done(&self) -> bool {
        self.shards.iter().all(|audit| audit.stage == AuditStage::Done)
    }

    /// Whether a message went through each of these queues.
    pub fn has_probed(&self, queues: &[QueueKey]) -> bool {
        queues.iter().all(|queue| self.probes.get(queue) == Some(&ProbeMessageState::Seen))
    }

    /// Describes the audit's progress, for failure reports.
    pub fn describe(&self) -> String {
        format!("listed {}, shards {:?}, probes {:?}", self.listed, self.shards, self.probes)
    }

    /// Sends the next requests: the topic list, then reads, then probes.
    pub fn wake(&mut self, context: &mut ClientContext<'_>) {
        if !self.listed {
            if !self.listing {
                self.listing = true;
                let request = context.requests.list_topics();
                context.send(request);
            }
            return;
        }
        for shard in 0..context.plan.shards {
            self.audit_shard(context, shard);
        }
        if context.phase == WorkloadPhase::Settling && self.is_done() {
            self.send_probes(context);
        }
    }

    fn audit_shard(&mut self, context: &mut ClientContext<'_>, shard: u16) {
        let audit = &mut self.shards[usize::from(shard)];
        if audit.waiting || audit.stage == AuditStage::Done {
            return;
        }
        audit.waiting = true;
        if audit.stage == AuditStage::Ends {
            let known = context.oracle.topics.live_or_deleting();
            let queues = known.flat_map(|(id, topic)| (0..topic.queues).map(move |q| (id, q)));
            let queues: Vec<QueueKey> = queues.collect();
            let queues = queues.into_iter().filter(|q| context.shard_of(*q) == shard).collect();
            let request = context.requests.search_offsets(shard, SEARCH_LATEST, queues);
            return context.send(request);
        }
        let open: Vec<FetchTarget> = audit
            .next
            .iter()
            .filter(|(queue, next)| audit.ends[*queue] > **next)
            .map(|(queue, next)| FetchTarget::new(*queue, *next))
            .collect();
        let from = context.random.index(open.len().max(1));
        let targets: Vec<FetchTarget> = open
            .iter()
            .cycle()
            .skip(from)
            .take(QUEUES_PER_FETCH.min(open.len()))
            .copied()
            .collect();
        let max_bytes = *context.random.pick(&[16 << 10, 64 << 10, 1 << 20]);
        let request = context.requests.fetch(shard, 0, 0, 10, max_bytes, 1024, targets);
        context.send(request);
    }

    fn send_probes(&mut self, context: &mut ClientContext<'_>) {
        for queue in context.queues() {
            let shard = context.shard_of(queue);
            match self.probes.get(&queue) {
                None => {
                    let first = context.oracle.messages.count();
                    let run = build_batch(context, queue, 1, 200, SYNC, DeliveryTime::Now);
                    let intent = RequestIntent::Produce { queue, first, count: 1 };
                    let requests = &mut context.requests;
                    let request = requests.produce(shard, false, queue, 1, SYNC, &run, intent);
                    self.probes.insert(queue, ProbeMessageState::Sent);
                    context.send(request);
                }
                Some(ProbeMessageState::Stored(offset)) => {
                    let offset = *offset;
                    let targets = vec![FetchTarget::new(queue, offset)];
                    let request = context.requests.fetch(shard, 0, 0, 100, 1 << 20, 1024, targets);
                    context.send(request);
                }
                Some(ProbeMessageState::Sent | ProbeMessageState::Seen) => {}
            }
        }
    }

    /// Checks a response, and advances the audit.
    pub fn handle_response(
        &mut self,
        context: &mut ClientContext<'_>,
        shard: u16,
        intent: &RequestIntent,
        response: &ParsedResponse,
    ) -> CheckResult {
        let audit = &mut self.shards[usize::from(shard)];
        match (intent, response) {
            (RequestIntent::ListTopics, ParsedResponse::Topics(topics)) => {
                self.listed = true;
                context.oracle.topics.check_listing(topics)?;
            }
            (RequestIntent::ListTopics, _) => self.listing = false,
            (RequestIntent::SearchOffsets { queues, .. }, ParsedResponse::OffsetsByTime(found)) => {
                audit.waiting = false;
                audit.ends = collect_end_offsets(context, queues, found)?;
                audit.next = audit.ends.keys().map(|queue| (*queue, 0)).collect();
                context.oracle.check_recovery(shard, &audit.ends)?;
                audit.stage = AuditStage::Reading;
                finish_if_all_read(context, shard, audit)?;
            }
            (RequestIntent::Produce { queue, .. }, ParsedResponse::Produced(ack)) => {
                self.probes.insert(*queue, ProbeMessageState::Stored(ack.base_offset));
            }
            (RequestIntent::Produce { queue, .. }, _) => {
                self.probes.remove(queue);
            }
            (RequestIntent::Fetch { .. }, ParsedResponse::Fetched(fetched))
                if audit.stage == AuditStage::Done =>
            {
                self.mark_probes_seen(fetched);
            }
            (RequestIntent::Fetch { .. }, ParsedResponse::Fetched(fetched)) => {
                audit.waiting = false;
                for one in fetched {
                    advance_cursor(context, audit, one)?;
                }
                finish_if_all_read(context, shard, audit)?;
            }
            _ => audit.waiting = false,
        }
        // Continue without waiting for a wake-up, so that the audit does not depend on the
        // incarnation's pace.
        let is_stuck = matches!(response, ParsedResponse::Fetched(fetched) if fetched.iter().all(is_read_failure));
        if self.listed && !is_stuck && !matches!(response, ParsedResponse::Rejected { .. }) {
            self.audit_shard(context, shard);
        }
        Ok(())
    }

    fn mark_probes_seen(&mut self, fetched: &[QueueFetchResult]) {
        for one in fetched {
            let expired = one.status == Status::OffsetOutOfRange;
            if let Some(ProbeMessageState::Stored(offset)) = self.probes.get(&one.queue)
                && (one.records.iter().any(|record| record.offset == *offset)
                    || expired && *offset < one.min_offset)
            {
                self.probes.insert(one.queue, ProbeMessageState::Seen);
            }
        }
    }

    /// Forgets the requests in flight to `shard`, so that they are sent again.
    pub fn handle_disconnect(&mut self, context: &ClientContext<'_>, shard: u16) {
        self.shards[usize::from(shard)].waiting = false;
        self.listing &= shard != 0;
        self.probes.retain(|queue, probe| {
            *probe != ProbeMessageState::Sent || context.shard_of(*queue) != shard
        });
    }

    /// Starts the audit over after a crash.
    pub fn restart_audit(&mut self) {
        *self = RecoveryAuditor::new(self.shards.len() as u16);
    }
}

fn is_read_failure(fetched: &QueueFetchResult) -> bool {
    fetched.status == Status::ReadFailed
}

fn collect_end_offsets(
    context: &ClientContext<'_>,
    requested: &[QueueKey],
    found: &[(QueueKey, u64, Status)],
) -> CheckResult<BTreeMap<QueueKey, u64>> {
    if requested.len() != found.len() {
        return violation(format!("asked for the ends of {requested:?}, told {found:?}"));
    }
    let mut ends = BTreeMap::new();
    for (queue, end, status) in found {
        if *status == Status::Ok {
            ends.insert(*queue, *end);
        } else if context.oracle.topics.must_serve(queue.0) {
            return violation(format!("after a restart queue {queue:?} is {status}"));
        }
    }
    Ok(ends)
}

fn advance_cursor(
    context: &ClientContext<'_>,
    audit: &mut ShardAudit,
    fetched: &QueueFetchResult,
) -> CheckResult {
    match fetched.status {
        Status::Ok => {
            audit.next.insert(fetched.queue, fetched.next_offset);
        }
        Status::ReadFailed => {}
        // The oracle has checked these statuses already. Skip corrupt and expired messages.
        Status::Corrupt => {
            let next = audit.next.get(&fetched.queue).map_or(0, |requested| requested + 1);
            audit.next.insert(fetched.queue, fetched.next_offset.max(next));
        }
        Status::OffsetOutOfRange if audit.next.get(&fetched.queue) < Some(&fetched.min_offset) => {
            audit.next.insert(fetched.queue, fetched.min_offset);
        }
        status if context.oracle.topics.must_serve(fetched.queue.0) => {
            return violation(format!("the auditor's queue {:?} is {status}", fetched.queue));
        }
        _ => {
            audit.next.remove(&fetched.queue);
            audit.ends.remove(&fetched.queue);
        }
    }
    Ok(())
}

fn finish_if_all_read(
    context: &mut ClientContext<'_>,
    shard: u16,
    audit: &mut ShardAudit,
) -> CheckResult {
    if audit.next.iter().all(|(queue, next)| *next >= audit.ends[queue]) {
        audit.stage = AuditStage::Done;
        context.oracle.check_after_full_read(shard, &audit.ends)?;
    }
    Ok(())
}
