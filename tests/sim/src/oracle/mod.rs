//! The oracle: a journal and the checks against it. It sees every request when it is delivered and
//! every response when it leaves the shard, which is the earliest moment at which a client may rely
//! on it.
#![allow(missing_docs)] // The names of most fields say all.

pub mod compacted;
pub mod delayed;
pub mod disk_space;
mod excuses;
pub mod fifo;
pub mod filters;
pub mod groups;
pub mod idempotence;
pub mod liveness;
pub mod messages;
pub mod pops;
pub mod retries;
pub mod topics;
pub mod transactions;

use crate::disk::{CrashKind, SimDisk};
use crate::plan::SimulationPlan;
use crate::protocol::{
    FetchTarget, ParsedResponse, PopParams, PoppedEntry, QueueFetchResult, QueueKey,
    ReceivedRecord, ReportedOffsets, RequestIntent, SEARCH_LATEST, SimFilter,
};
use crate::{CheckResult, RunSummary, violation};
use disk_space::DiskSpaceOracle;
use filters::GroupDeliveries;
use groups::GroupOracle;
use liveness::LivenessOracle;
use messages::MessageJournal;
use pops::PopOracle;
use retries::RetryOracle;
use ringmq_schema::error::{Retry, Status};
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::record::NO_OFFSET;
use std::collections::BTreeMap;
use topics::TopicOracle;
use transactions::TransactionJournal;

/// A request that has no response yet.
#[derive(Debug)]
pub struct TrackedRequest {
    pub connection: u64,
    pub client: usize,
    pub shard: u16,
    pub one_way: bool,
    pub intent: RequestIntent,
    /// How long the request may long-poll, ms.
    pub wait_ms: u32,
    /// When the request was delivered; event 0: still in transit.
    pub delivered: EventTime,
    /// The group's known minimum committed offsets at delivery, one per requested queue.
    pub min_committed_at_delivery: Vec<Option<u64>>,
    /// High watermarks that had been reported when a slow response began.
    pub watermarks_at_response_start: Option<BTreeMap<QueueKey, u64>>,
}

/// A point in the simulation.
#[derive(Debug, Clone, Copy, Default)]
pub struct EventTime {
    /// Monotonic time.
    pub at_us: u64,
    /// The event number, which orders events at the same time.
    pub event_number: u64,
}

/// Records all requests and responses of the single-broker simulation, and checks the guarantees.
#[derive(Debug, Default)]
pub struct Oracle {
    pub messages: MessageJournal,
    pub groups: GroupOracle,
    pub pops: PopOracle,
    pub deliveries: GroupDeliveries,
    pub topics: TopicOracle,
    pub transactions: TransactionJournal,
    pub retries: RetryOracle,
    pub liveness: LivenessOracle,
    pub disk_space: DiskSpaceOracle,
    pub summary: RunSummary,
    shards: u16,
    /// By shard: the worst crash since its queues' ends were last compared.
    unchecked_crash_by_shard: Vec<Option<CrashKind>>,
    /// Messages sent before the last crash.
    sent_before_crash: u32,
    /// Only the newest data format keeps the order of delayed messages that are copied.
    is_finalized: bool,
}

impl Oracle {
    /// An empty journal.
    pub fn new(id_prefix: u64, plan: &SimulationPlan) -> Oracle {
        let forgets = plan.config.transactions_resolved < 100;
        Oracle {
            messages: MessageJournal::new(id_prefix),
            pops: PopOracle::new(plan.pop_attempts),
            transactions: TransactionJournal::new(forgets),
            shards: plan.shards,
            unchecked_crash_by_shard: vec![None; usize::from(plan.shards)],
            is_finalized: plan.config.format == ringmq_core::DataFormat::NEWEST,
            ..Oracle::default()
        }
    }

    /// Records that a request has reached its shard.
    pub fn record_request(&mut self, pending: &mut TrackedRequest, when: EventTime) {
        pending.delivered = when;
        match &pending.intent {
            RequestIntent::Commit { group, entries, .. } => {
                entries.iter().for_each(|entry| self.groups.record_commit_request(*group, entry));
            }
            RequestIntent::ResetOffset { group, entry } => {
                self.groups.record_reset_request(*group, entry);
                self.retries.record_reset(*group, entry.queue);
                self.pops.record_reset(*group, entry.queue);
            }
            RequestIntent::QueryOffsets { group, queues } => {
                pending.min_committed_at_delivery =
                    queues.iter().map(|q| self.groups.min_committed(*group, *q)).collect();
            }
            RequestIntent::ChangeInvisible { group, receipts, ms, uncounted } => {
                let changing = |receipt| {
                    self.pops.record_change_invisible(*group, receipt, *ms, *uncounted, when.at_us)
                };
                receipts.iter().for_each(changing);
            }
            RequestIntent::Pop(_) => self.pops.record_pop_request(),
            RequestIntent::Ack { group, receipts } => {
                receipts.iter().for_each(|receipt| self.pops.record_ack_request(*group, receipt));
            }
            RequestIntent::DeleteTopic { topic } => self.topics.record_delete_request(*topic),
            RequestIntent::Recall { index } => self.messages.record_recall_request(*index),
            RequestIntent::EndTransaction { transaction, commits, following } => {
                self.record_resolve_request(*transaction, *commits);
                following.iter().for_each(|next| self.record_resolve_request(*next, true));
            }
            _ => {}
        }
    }

    /// Checks and records a response as it leaves the shard.
    pub fn check_response(
        &mut self,
        pending: &TrackedRequest,
        response: &ParsedResponse,
        when: EventTime,
        disk: &SimDisk,
    ) -> CheckResult {
        if let RequestIntent::Pop(_) = &pending.intent {
            self.pops.record_pop_response();
        }
        self.liveness.check_deadline(pending, when.at_us)?;
        if let ParsedResponse::Rejected { status, message, maybe_stored } = response {
            let is_send = matches!(
                pending.intent,
                RequestIntent::Produce { .. }
                    | RequestIntent::SendHalfMessage { .. }
                    | RequestIntent::SendBack { .. }
            );
            if is_send && *maybe_stored {
                return Ok(());
            }
            return self.check_error(pending, *status, message, when);
        }
        let summary = &mut self.summary;
        match (&pending.intent, response) {
            (RequestIntent::Produce { queue, first, count }, ParsedResponse::Produced(ack)) => {
                self.disk_space.record_stored(pending.shard);
                if ack.base_offset != NO_OFFSET {
                    let end = ack.base_offset + u64::from(ack.records);
                    self.liveness.mark_acknowledged(*queue, end, when.event_number);
                    if (*first..first + count).any(|m| self.messages.is_sync(m)) {
                        self.liveness.mark_readable(*queue, end, when.at_us);
                    }
                }
                let sent = *first..first + count;
                self.messages.check_ack(sent, *ack, when.at_us, disk, summary)
            }
            (
                RequestIntent::IdempotentProduce { queue, first, count, .. },
                ParsedResponse::Produced(ack),
            ) => {
                let end = ack.base_offset + u64::from(ack.records);
                self.liveness.mark_acknowledged(*queue, end, when.event_number);
                if self.messages.is_sync(*first) {
                    self.liveness.mark_readable(*queue, end, when.at_us);
                }
                let sent = *first..first + count;
                self.messages.check_idempotent_ack(sent, *ack, when.at_us, disk, summary)
            }
            (RequestIntent::Recall { index }, _) => {
                summary.recalled += 1;
                self.messages.check_recalled(*index)
            }
            (RequestIntent::SendHalfMessage { index, queue }, ParsedResponse::Produced(ack)) => {
                self.check_half_ack(pending, *index, *queue, *ack, when.event_number, disk)
            }
            (
                RequestIntent::EndTransaction { transaction, following: named, .. },
                ParsedResponse::TransactionResolved { committed, offset, following },
            ) => {
                for (next, offset) in named.iter().zip(following) {
                    self.check_transaction_outcome(*next, true, *offset, when)?;
                }
                self.check_transaction_outcome(*transaction, *committed, *offset, when)
            }
            (RequestIntent::CheckBack, ParsedResponse::CheckBacks(check_backs)) => {
                self.verify_check_backs(check_backs, when.event_number)
            }
            (
                RequestIntent::ListOpenTransactions { after },
                ParsedResponse::OpenTransactions { transactions, more },
            ) => self.check_transaction_listing(
                pending,
                *after,
                transactions,
                *more,
                when.event_number,
            ),
            (RequestIntent::CorruptProduce { .. } | RequestIntent::Invalid, _) => {
                violation(format!("garbage was taken: {:?}, {response:?}", pending.intent))
            }
            (
                RequestIntent::Fetch { group, targets, max_bytes, max_records, reads_unflushed },
                ParsedResponse::Fetched(queues),
            ) => {
                let total: usize = queues.iter().map(|q| q.records.len()).sum();
                if total > *max_records as usize {
                    return violation(format!("{total} records where {max_records} were wanted"));
                }
                let bytes: u64 = queues
                    .iter()
                    .flat_map(|q| &q.records)
                    .map(|r| u64::from(r.payload_bytes))
                    .sum();
                if total > 1 && bytes > u64::from(*max_bytes) {
                    return violation(format!("{bytes} bytes where {max_bytes} were wanted"));
                }
                self.liveness.check_fetch_progress(pending, targets, queues)?;
                let known = pending.watermarks_at_response_start.as_ref();
                for queue in queues {
                    self.check_fetched(targets, queue, known, *reads_unflushed, disk)?;
                    if queue.status == Status::Ok {
                        self.liveness.mark_readable(queue.queue, queue.high_watermark, when.at_us);
                    }
                    self.record_delivery(*group, targets, queue);
                }
                Ok(())
            }
            (
                RequestIntent::Commit { group, member, entries },
                ParsedResponse::Committed(results),
            ) => self.check_commits(*group, *member, entries, results, pending, when),
            (
                RequestIntent::SendBack { group, queue, generation, offset, message_id },
                ParsedResponse::Retried { dead_lettered, deliver_ms },
            ) => {
                self.summary.retries += 1;
                self.retries.mark_finished((*group, *queue, *generation), *offset);
                self.retries.record_send_back_stored(message_id, *dead_lettered, *deliver_ms)
            }
            (RequestIntent::ResetOffset { group, entry }, response) => {
                let done = matches!(response, ParsedResponse::Committed(r) if r.iter().all(|r| r.1 == Status::Ok));
                self.groups.record_reset_response(*group, entry, done, when.event_number);
                Ok(())
            }
            (RequestIntent::QueryOffsets { group, queues }, ParsedResponse::Offsets(reported)) => {
                if queues.len() != reported.len() {
                    return violation(format!("asked for {queues:?}, told {reported:?}"));
                }
                for ((reported, key), floor) in
                    reported.iter().zip(queues).zip(&pending.min_committed_at_delivery)
                {
                    if reported.queue != *key {
                        return violation(format!("asked for {key:?}, told {reported:?}"));
                    }
                    if reported.status == Status::Ok && !self.may_have_corrupt_queue_tail(*key) {
                        self.messages.check_high_watermark(*key, reported.max_offset)?;
                        self.liveness.check_end_covers_acks(pending, *key, reported.max_offset)?;
                        self.liveness.mark_readable(*key, reported.max_offset, when.at_us);
                        self.groups.check_committed_offset(*group, reported, *floor)?;
                    } else if reported.status != Status::Ok {
                        self.check_queue_error(*key, reported.status)?;
                    }
                }
                Ok(())
            }
            (
                RequestIntent::SearchOffsets { at_ms: SEARCH_LATEST, .. },
                ParsedResponse::OffsetsByTime(found),
            ) => found.iter().filter(|it| it.2 == Status::Ok).try_for_each(|(queue, end, _)| {
                self.liveness.check_end_covers_acks(pending, *queue, *end)
            }),
            (RequestIntent::Pop(pop), ParsedResponse::Popped(popped)) => {
                let delivered = pending.delivered;
                for (one, record) in popped {
                    self.messages.check_received(record, disk)?;
                    self.check_matches_filter(pop.filter, record)?;
                    self.pops.check_popped(pop.group, one, pop.invisible_ms, delivered, when)?;
                    self.check_fifo_order(pop, one, record, when)?;
                    self.summary.popped += 1;
                }
                if popped.len() > pop.max_records as usize {
                    return violation(format!("{} where {pop:?} was asked", popped.len()));
                }
                Ok(())
            }
            (RequestIntent::Ack { group, receipts }, ParsedResponse::Acked(statuses)) => {
                let delivered = pending.delivered.event_number;
                let acked = self.pops.check_acks(*group, receipts, statuses, delivered, when)?;
                self.summary.acked += acked;
                Ok(())
            }
            (
                RequestIntent::ChangeInvisible { group, receipts, ms, .. },
                ParsedResponse::InvisibleChanged(results),
            ) => {
                let delivered = pending.delivered;
                self.pops.check_change_invisible_response(
                    *group,
                    receipts,
                    results,
                    *ms,
                    delivered,
                    when.event_number,
                )
            }
            (
                RequestIntent::QueryPopProgress { group, filter, .. },
                ParsedResponse::Offsets(reported),
            ) => reported.iter().try_for_each(|reported| {
                self.check_pop_progress(*group, *filter, reported, when.at_us)
            }),
            (
                RequestIntent::Heartbeat { member, .. },
                ParsedResponse::Heartbeat { group, queues, .. },
            ) => self.groups.check_assignment(*group, *member, queues, when.event_number),
            (RequestIntent::CreateTopic { topic }, ParsedResponse::Topic(seen)) => {
                self.topics.check_created(*topic, seen.as_ref())
            }
            (RequestIntent::DeleteTopic { topic }, _) => {
                self.topics.record_deleted(*topic);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn check_error(
        &mut self,
        pending: &TrackedRequest,
        status: Status,
        text: &str,
        when: EventTime,
    ) -> CheckResult {
        if status == Status::Internal {
            return violation(format!("{:?} is answered Internal: {text}", pending.intent));
        }
        // A change that a shard has not confirmed in time is completed later.
        let is_stored = text.contains("it is stored");
        let not_begun = matches!(status, Status::NotReady | Status::Busy) && !is_stored;
        if status == Status::DiskFull && matches!(pending.intent, RequestIntent::Produce { .. }) {
            self.disk_space.check_disk_full(pending.shard, when.at_us)?;
        }
        match &pending.intent {
            RequestIntent::Produce { first, count, .. }
            | RequestIntent::CorruptProduce { first, count } => {
                self.messages.check_rejection(*first..first + count, status)
            }
            RequestIntent::Recall { index } if status == Status::NotFound => {
                self.messages.check_recall_not_found(*index, |topic| self.topics.must_serve(topic))
            }
            RequestIntent::SendHalfMessage { index, .. } => {
                self.messages.check_rejection(*index..index + 1, status)
            }
            RequestIntent::IdempotentProduce { first, .. } => {
                self.messages.check_idempotent_rejection(*first, status)
            }
            RequestIntent::EndTransaction { transaction, .. } => {
                self.check_resolve_error(*transaction, status, when)
            }
            RequestIntent::CreateTopic { topic } if status.retry() == Retry::Never || not_begun => {
                self.topics.record_create_rejected(*topic);
                Ok(())
            }
            RequestIntent::DeleteTopic { topic } if not_begun => {
                self.topics.record_delete_rejected(*topic);
                Ok(())
            }
            RequestIntent::ResetOffset { group, entry } => {
                self.groups.record_reset_response(*group, entry, false, when.event_number);
                Ok(())
            }
            RequestIntent::SendBack { message_id, .. } => {
                self.retries.check_rejection(message_id, status)
            }
            _ => Ok(()),
        }
    }

    /// The last time at which anything that was delayed or sent back is due, ms.
    pub fn last_due_ms(&self) -> i64 {
        self.messages.last_due_ms().max(self.retries.last_due_ms(self.messages.max_wall_ms))
    }

    /// Whether corruption may have removed the end of a queue that is not audited: one of a group's
    /// own topics.
    fn may_have_corrupt_queue_tail(&self, queue: QueueKey) -> bool {
        let shard = shard_of_queue(queue.0, queue.1, self.shards);
        self.retries.has_corruption(shard) && !self.topics.is_known(queue.0)
    }

    /// promise: at-least-once
    fn check_pop_progress(
        &mut self,
        group: u32,
        filter: Option<SimFilter>,
        reported: &ReportedOffsets,
        now_us: u64,
    ) -> CheckResult {
        let queue = reported.queue;
        let end = u64::try_from(reported.committed).unwrap_or(0);
        if reported.status != Status::Ok || self.topics.may_expire(queue.0) {
            return Ok(());
        }
        self.pops.check_dead_lettering((group, queue, end), now_us)?;
        let shard = shard_of_queue(queue.0, queue.1, self.shards);
        for offset in self.pops.undelivered_offsets(group, queue, end) {
            let is_filtered_out =
                filter.is_some_and(|filter| self.messages.may_be_skipped(queue, offset, &filter));
            if !is_filtered_out && !self.messages.mark_corrupt_if_plausible(queue, shard, offset) {
                let what = self.messages.describe(queue, offset);
                return violation(format!(
                    "group {group}, queue {queue:?}: {offset} of {end} is done and nobody got it: {what}"
                ));
            }
        }
        Ok(())
    }

    fn check_queue_error(&self, queue: QueueKey, status: Status) -> CheckResult {
        let gone = matches!(status, Status::UnknownTopic | Status::UnknownQueue);
        if gone && self.topics.must_serve(queue.0) {
            return violation(format!("queue {queue:?} of a live topic is {status}"));
        }
        if matches!(status, Status::Corrupt | Status::Internal) {
            return violation(format!("queue {queue:?} is {status}"));
        }
        Ok(())
    }

    fn check_fetched(
        &mut self,
        targets: &[FetchTarget],
        fetched: &QueueFetchResult,
        known: Option<&BTreeMap<QueueKey, u64>>,
        reads_unflushed: bool,
        disk: &SimDisk,
    ) -> CheckResult {
        let Some(requested) = targets.iter().find(|targets| targets.queue == fetched.queue) else {
            return violation(format!("{:?} was not asked for", fetched.queue));
        };
        if fetched.status != Status::Ok {
            return match (fetched.status, fetched.records.is_empty()) {
                (_, false) => violation(format!("{} with records: {fetched:?}", fetched.status)),
                (Status::Corrupt, true) => self.check_corrupt_range(requested, fetched),
                (Status::OffsetOutOfRange, true) if requested.offset < fetched.min_offset => {
                    let may_expire = self.topics.may_expire(fetched.queue.0);
                    self.summary.expired += u64::from(may_expire);
                    self.messages.check_expired(
                        fetched.queue,
                        requested.offset..fetched.min_offset,
                        may_expire,
                    )
                }
                (status, true) => self.check_queue_error(fetched.queue, status),
            };
        }
        let known = known.and_then(|known| known.get(&fetched.queue)).copied();
        if !self.may_have_corrupt_queue_tail(fetched.queue) {
            self.messages.check_high_watermark_since(
                fetched.queue,
                fetched.high_watermark,
                known,
            )?;
        }
        let mut next = requested.offset;
        for record in &fetched.records {
            let is_unflushed = record.offset >= fetched.high_watermark;
            if record.queue != fetched.queue || is_unflushed && !reads_unflushed {
                return violation(format!("{record:?} in an answer for {fetched:.200?}"));
            }
            self.check_skipped_by_filter(requested, next, record.offset)?;
            match self.retries.is_retry_id(&record.message_id) {
                _ if is_unflushed => self.messages.check_received_unflushed(record)?,
                true => self.retries.check_redelivery(record, disk)?,
                false => self.messages.check_received(record, disk)?,
            }
            self.summary.seen_unflushed += u64::from(is_unflushed);
            self.check_matches_filter(requested.filter, record)?;
            self.summary.seen += 1;
            next = record.offset + 1;
        }
        if fetched.next_offset < next
            || fetched.next_offset > fetched.high_watermark.max(requested.offset)
                && !reads_unflushed
        {
            let reported = fetched.next_offset;
            let end = fetched.high_watermark;
            return violation(format!(
                "{requested:?}: {next} is next of {end}, told is {reported}"
            ));
        }
        self.check_skipped_by_filter(requested, next, fetched.next_offset)
    }

    /// Checks that only messages of a corrupted unit are reported as corrupt.
    fn check_corrupt_range(
        &mut self,
        requested: &FetchTarget,
        fetched: &QueueFetchResult,
    ) -> CheckResult {
        let from = requested.offset;
        let to = fetched.next_offset;
        if to < from {
            return violation(format!("{requested:?}: corrupt, to continue at {to}"));
        }
        let shard = shard_of_queue(fetched.queue.0, fetched.queue.1, self.shards);
        let mut found = false;
        for offset in from..to.max(from + 1) {
            let filtered = requested.filter.is_some_and(|w| {
                to > from && self.messages.may_be_skipped(fetched.queue, offset, &w)
            });
            if filtered {
                // A message that does not match the filter is reported neither as corrupt nor as
                // intact.
                found |= self.messages.may_be_corrupt(fetched.queue, shard, offset);
            } else if self.messages.mark_corrupt_if_plausible(fetched.queue, shard, offset) {
                found = true;
            } else {
                return violation(format!(
                    "{requested:?}: reported corrupt up to {to}, and offset {offset} is not: {}",
                    self.messages.describe(fetched.queue, offset)
                ));
            }
        }
        if !found && !self.messages.mark_corrupt_if_plausible(fetched.queue, shard, to) {
            return violation(format!(
                "{requested:?}: reported corrupt up to {to}, and nothing is"
            ));
        }
        Ok(())
    }

    /// Checks that offsets are skipped only by a filter, and only if they do not match it.
    fn check_skipped_by_filter(
        &mut self,
        requested: &FetchTarget,
        from: u64,
        to: u64,
    ) -> CheckResult {
        if from == to {
            return Ok(());
        }
        let Some(filter) = requested.filter.filter(|_| from < to) else {
            return violation(format!("{requested:?}: offset {to} comes where {from} was next"));
        };
        self.summary.left_out += to - from;
        let is_missed =
            |offset: &u64| !self.messages.may_be_skipped(requested.queue, *offset, &filter);
        match (from..to).find(is_missed) {
            Some(offset) => violation(format!("{requested:?}: offset {offset} was left out")),
            None => Ok(()),
        }
    }

    /// Checks that a record matches the filter. Corrupt records are delivered regardless, and the
    /// consumer sets them aside.
    fn check_matches_filter(
        &self,
        filter: Option<SimFilter>,
        record: &ReceivedRecord,
    ) -> CheckResult {
        let Some(filter) = filter.filter(|_| !record.is_corrupt) else { return Ok(()) };
        match self.messages.matches_filter(record.queue, record.offset, &filter) {
            true => Ok(()),
            false => violation(format!("{record:?} is sent, and wanted was {filter:?}")),
        }
    }

    /// promise: fifo
    fn check_fifo_order(
        &mut self,
        pop: &PopParams,
        one: &PoppedEntry,
        record: &ReceivedRecord,
        when: EventTime,
    ) -> CheckResult {
        if record.message_group == 0 || record.is_corrupt {
            return Ok(());
        }
        let before = self.messages.fifo_predecessors(
            one.queue,
            one.offset,
            record.message_group,
            pop.filter,
        );
        self.summary.ordered += u64::from(!before.is_empty());
        self.pops.check_predecessors_done(pop.group, one, &before, when)
    }

    fn record_delivery(&mut self, group: u32, targets: &[FetchTarget], fetched: &QueueFetchResult) {
        let requested = targets.iter().find(|targets| targets.queue == fetched.queue);
        if let Some(requested) = requested.filter(|_| group != 0) {
            let offsets = fetched.records.iter().map(|record| record.offset);
            self.deliveries.record(group, requested.filter, fetched.queue, offsets);
        }
    }

    /// Once members have consumed everything, checks that each group received all messages that
    /// match its filter.
    pub fn check_all_matching_delivered(&self) -> CheckResult {
        let committed = |group, queue| self.groups.min_committed(group, queue);
        self.deliveries.check_complete(&self.messages, committed)
    }

    fn check_commits(
        &mut self,
        group: u32,
        member: u128,
        entries: &[crate::protocol::OffsetCommit],
        results: &[(QueueKey, Status)],
        pending: &TrackedRequest,
        when: EventTime,
    ) -> CheckResult {
        let delivered = pending.delivered.event_number;
        if entries.len() != results.len() {
            return violation(format!("{} commits, {} results", entries.len(), results.len()));
        }
        for (entry, (queue, status)) in entries.iter().zip(results) {
            if entry.queue != *queue {
                return violation(format!("committed {entry:?}, answered {queue:?}"));
            }
            if *status == Status::Ok {
                self.summary.commits += 1;
                self.groups.check_accepted_commit(group, member, entry, delivered, when)?;
                self.retries.check_commit((group, entry.queue, entry.generation), entry.offset)?;
            } else {
                self.check_queue_error(*queue, *status)?;
            }
        }
        Ok(())
    }

    /// Records a crash of the broker.
    pub fn record_crash(&mut self, kind: CrashKind, now_us: u64, interval_us: Option<u64>) {
        self.summary.crashes += 1;
        self.summary.power_losses += u64::from(kind == CrashKind::PowerLoss);
        for crash in &mut self.unchecked_crash_by_shard {
            *crash = (*crash).max(Some(kind));
        }
        self.sent_before_crash = self.messages.count();
        self.messages.record_crash(now_us, interval_us);
        self.messages.doubt_delayed_after_crash(kind);
        self.groups.record_crash(kind, now_us, interval_us);
        self.pops.record_crash(kind, now_us, interval_us);
    }

    /// Checks the end offsets that a shard reports after a restart, before it accepts new messages.
    pub fn check_recovery(&mut self, shard: u16, ends: &BTreeMap<QueueKey, u64>) -> CheckResult {
        if let Some(kind) = self.unchecked_crash_by_shard[usize::from(shard)].take() {
            self.messages.check_recovery(shard, kind, ends)?;
        }
        // Delayed messages may fall due, and be seen, after the end offsets were queried.
        let since = self.messages.has_delayed(shard).then_some(0);
        let check_end = |(queue, end): (&QueueKey, &u64)| {
            self.messages.check_high_watermark_since(*queue, *end, since)
        };
        ends.iter().try_for_each(check_end)
    }

    /// Checks that every delayed message was delivered. Requires that all are due, all was read,
    /// and nothing failed.
    pub fn check_all_delayed_delivered(&self) -> CheckResult {
        let serves = |topic| self.topics.must_serve(topic) && !self.topics.may_expire(topic);
        self.messages.check_all_delayed_delivered(serves)
    }

    /// Checks the journal after all of a shard's queues were read to these end offsets.
    pub fn check_after_full_read(
        &mut self,
        shard: u16,
        ends: &BTreeMap<QueueKey, u64>,
    ) -> CheckResult {
        if self.is_finalized {
            self.messages.check_order_within_delivery_time(shard)?;
        }
        self.messages.check_after_full_read(shard, self.sent_before_crash, ends)
    }
}
