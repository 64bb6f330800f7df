//! Bugs planted at the interface between the core and its disk, peers and clients, to prove that
//! the oracle detects them. The core itself is unchanged.

mod dropped;
mod idempotence;

use crate::disk::{DiskOp, SimDisk};
use crate::protocol::{
    FetchTarget, ParsedResponse, PopParams, PoppedEntry, ProduceAck, QueueFetchResult, QueueKey,
    ReceivedRecord, RequestIntent, SimRequest,
};
use crate::random::SeededRng;
pub(crate) use dropped::DroppedMessage;
use idempotence::SeenBatches;
use ringmq_core::peer::PeerMessage;
use ringmq_schema::error::Status;
use ringmq_schema::record::NO_OFFSET;
use std::collections::{BTreeMap, BTreeSet};

/// A bug planted in the simulated runtime of a single broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuntimeBug {
    /// A durable write is reported as complete when it is submitted.
    DurableWriteAnsweredEarly,
    /// A plain write is reported as complete when it is submitted.
    PlainWriteAnsweredEarly,
    /// Durable writes are executed as plain ones.
    DurableWriteIsPlain,
    /// A sync is reported and not done.
    SyncDropped,
    /// A write is reported and not done.
    WriteLost,
    /// A write lands one block further.
    WriteMisdirected,
    /// The last block that was written is gone after a restart.
    TailBlockLost,
    /// The whole last write is gone after a restart.
    TailUnitLost,
    /// A copy to the staging ring is reported and not done.
    StagingPretended,
    /// A restart does not replay the staging ring.
    RingIgnored,
    /// A bit flips in a read.
    ReadBitFlipped,
    /// A read returns data from another log position.
    ReadStale,
    /// An acknowledgement repeats the offset of the previous one.
    OffsetTwice,
    /// One acknowledged message is left out of every fetch response.
    OneMessageDropped,
    /// A rejected send is acknowledged.
    RefusalHidden,
    /// A fenced commit is reported as accepted.
    FenceHidden,
    /// A request overtakes the one before it on its connection.
    RequestsSwapped,
    /// A request vanishes.
    RequestLost,
    /// A change of owner is reported as durable, and the queue's shard never received it.
    OwnerPretended,
    /// Messages between shards vanish.
    PeersLost,
    /// The topic list omits a topic.
    TopicHidden,
    /// A committed offset is reported too low.
    CommitForgotten,
    /// A commit from before a reset takes effect after it.
    ResetOvertaken,
    /// An index read returns a page of another segment's index.
    IndexElsewhere,
    /// An index is reported as written, and is not.
    IndexPretended,
    /// The first segment is deleted without a request.
    RetiredUnasked,
    /// A hole is one block too long.
    PunchTooFar,
    /// A transfer sends data from another log position.
    TransferElsewhere,
    /// A message that is sent back is reported as stored, and is not.
    LostRetry,
    /// Members commit past messages that they have not finished.
    OffsetOverUnfinished,
    /// The wall clock that a shard sees is ahead: delayed messages are early.
    EarlyTimer,
    /// A delayed message that is read back is not what was written: it is lost.
    LostTimer,
    /// A delayed message is reported as recalled, and is not.
    RecallPretended,
    /// A stale receipt is accepted after another consumer has popped the message.
    OldReceiptAccepted,
    /// A message is delivered again during its invisible time.
    PoppedTwice,
    /// A fetch returns a record that does not match its filter.
    LeftOutSent,
    /// A fetch skips a record that matches its filter.
    WantedLeftOut,
    /// A pop is served with a different filter expression than it sent.
    PopFilterMistaken,
    /// The next message of a message group is delivered with the one before it.
    NextOfGroupEarly,
    /// A log read never completes.
    ReadUnanswered,
    /// The read of an index page never completes.
    PageUnanswered,
    /// The read of a page of delayed messages never completes.
    TimerPageUnanswered,
    /// A fetch response is empty although messages are available.
    ReadyHidden,
    /// The shard gets no ticks.
    TicksLost,
    /// A disk that was full once is reported as full for ever.
    RoomUntold,
    /// A wall clock jump is passed to the shard as elapsed time.
    LeapBelieved,
    /// A half message is in its queue before its transaction is committed.
    HalfShown,
    /// After a restart a transaction that was committed is reported as rolled back.
    EndForgotten,
    /// Some check-backs never reach the producers.
    CheckBackLost,
    /// Compaction reads zeros instead of a key's latest message, which is lost.
    LostNewest,
    /// An idempotent producer gives two batches the same sequence number.
    NumberReused,
    /// The deduplication window is too short: a resent batch is stored as a new one.
    BatchForgotten,
    /// A batch that arrives again is acknowledged before its first copy is durable.
    RepeatAnsweredEarly,
    /// After reads have failed for seconds, delayed messages count as corrupt. Only a disk that
    /// limps shows this bug, so it is not among [`RuntimeBug::ALL`].
    TimerReadGivenUp,
    /// Like `IndexElsewhere`, but only occasionally.
    IndexSometimesElsewhere,
    /// An index that was reported as written is gone after a restart.
    IndexForgotten,
    /// A retired segment is not deleted.
    RetirementForgotten,
}

impl RuntimeBug {
    /// All bugs that the oracle must detect.
    pub const ALL: &'static [RuntimeBug] = &[
        RuntimeBug::DurableWriteAnsweredEarly,
        RuntimeBug::PlainWriteAnsweredEarly,
        RuntimeBug::DurableWriteIsPlain,
        RuntimeBug::SyncDropped,
        RuntimeBug::WriteLost,
        RuntimeBug::WriteMisdirected,
        RuntimeBug::TailBlockLost,
        RuntimeBug::TailUnitLost,
        RuntimeBug::StagingPretended,
        RuntimeBug::RingIgnored,
        RuntimeBug::ReadBitFlipped,
        RuntimeBug::ReadStale,
        RuntimeBug::OffsetTwice,
        RuntimeBug::OneMessageDropped,
        RuntimeBug::RefusalHidden,
        RuntimeBug::FenceHidden,
        RuntimeBug::RequestsSwapped,
        RuntimeBug::RequestLost,
        RuntimeBug::OwnerPretended,
        RuntimeBug::PeersLost,
        RuntimeBug::TopicHidden,
        RuntimeBug::CommitForgotten,
        RuntimeBug::ResetOvertaken,
        RuntimeBug::IndexElsewhere,
        RuntimeBug::IndexPretended,
        RuntimeBug::RetiredUnasked,
        RuntimeBug::PunchTooFar,
        RuntimeBug::TransferElsewhere,
        RuntimeBug::LostRetry,
        RuntimeBug::OffsetOverUnfinished,
        RuntimeBug::EarlyTimer,
        RuntimeBug::LostTimer,
        RuntimeBug::RecallPretended,
        RuntimeBug::OldReceiptAccepted,
        RuntimeBug::PoppedTwice,
        RuntimeBug::LeftOutSent,
        RuntimeBug::WantedLeftOut,
        RuntimeBug::PopFilterMistaken,
        RuntimeBug::NextOfGroupEarly,
        RuntimeBug::ReadUnanswered,
        RuntimeBug::PageUnanswered,
        RuntimeBug::TimerPageUnanswered,
        RuntimeBug::ReadyHidden,
        RuntimeBug::TicksLost,
        RuntimeBug::RoomUntold,
        RuntimeBug::LeapBelieved,
        RuntimeBug::HalfShown,
        RuntimeBug::EndForgotten,
        RuntimeBug::CheckBackLost,
        RuntimeBug::LostNewest,
        RuntimeBug::NumberReused,
        RuntimeBug::BatchForgotten,
        RuntimeBug::RepeatAnsweredEarly,
    ];

    /// Bugs that must do no harm, because they affect only derived files and disk space. A page of
    /// another segment fails its check and is read again; a missing index is rebuilt from its
    /// segment; an undeleted segment only uses space.
    pub const HARMLESS: &'static [RuntimeBug] = &[
        RuntimeBug::IndexSometimesElsewhere,
        RuntimeBug::IndexForgotten,
        RuntimeBug::RetirementForgotten,
    ];
}

/// Whether a read is for delayed messages, by its id.
fn is_timer_read(read: u64) -> bool {
    read >> 60 == 1
}

/// Whether a read is for the latest messages of keys, which compaction rewrites.
fn is_compaction_read(read: u64) -> bool {
    read >> 60 == 8
}

/// Injects a run's planted bug, if it has one, into disk operations, requests and responses.
#[derive(Debug)]
pub struct RuntimeBugInjector {
    bug: Option<RuntimeBug>,
    random: SeededRng,
    last_base_offsets: BTreeMap<QueueKey, u64>,
    last_popped: Vec<(PoppedEntry, ReceivedRecord)>,
    /// Records that consumers received without a filter.
    records: BTreeMap<(QueueKey, u64), ReceivedRecord>,
    /// By group and queue: the last commit, and the last before a reset.
    last_commit: BTreeMap<(u32, QueueKey), u64>,
    last_commit_before_reset: BTreeMap<(u32, QueueKey), u64>,
    /// The half message of the last check-back.
    last_half_message: Option<ReceivedRecord>,
    /// Transactions that were committed in this incarnation, and before.
    committed_transactions: BTreeSet<u64>,
    committed_before_restart: BTreeSet<u64>,
    batches: SeenBatches,
    dropped: DroppedMessage,
}

impl RuntimeBugInjector {
    /// Creates an injector for `bug`; with `None` it changes nothing.
    pub fn new(bug: Option<RuntimeBug>, random: SeededRng) -> RuntimeBugInjector {
        RuntimeBugInjector {
            bug,
            random,
            last_base_offsets: BTreeMap::new(),
            last_commit: BTreeMap::new(),
            last_commit_before_reset: BTreeMap::new(),
            last_popped: Vec::new(),
            last_half_message: None,
            committed_transactions: BTreeSet::new(),
            committed_before_restart: BTreeSet::new(),
            batches: SeenBatches::default(),
            dropped: DroppedMessage::default(),
            records: BTreeMap::new(),
        }
    }

    fn triggers(&mut self, bug: RuntimeBug, one_in: u64) -> bool {
        self.bug == Some(bug) && self.random.once_in(one_in)
    }

    /// Called before a disk operation starts. Returns whether to report its completion at once.
    pub fn tamper_op_completes_early(&mut self, op: &mut DiskOp) -> bool {
        let DiskOp::Write { durable, block, .. } = op else { return false };
        self.record_locations(block.bytes());
        if *durable && self.triggers(RuntimeBug::DurableWriteIsPlain, 2) {
            *durable = false;
        }
        if *durable {
            self.triggers(RuntimeBug::DurableWriteAnsweredEarly, 2)
        } else {
            self.triggers(RuntimeBug::PlainWriteAnsweredEarly, 2)
        }
    }

    /// Whether to complete an operation without executing it.
    pub fn skips_op(&mut self, op: &DiskOp) -> bool {
        match op {
            DiskOp::Write { .. } => self.triggers(RuntimeBug::WriteLost, 5),
            DiskOp::Sync { .. } => self.triggers(RuntimeBug::SyncDropped, 2),
            DiskOp::WriteIndex { .. } => self.triggers(RuntimeBug::IndexPretended, 1),
            DiskOp::RetireSegment { .. } => self.triggers(RuntimeBug::RetirementForgotten, 1),
            _ => false,
        }
    }

    /// Whether a unit does not reach the staging ring.
    pub fn fakes_staging(&mut self) -> bool {
        self.triggers(RuntimeBug::StagingPretended, 2)
    }

    /// Whether a write lands at the wrong place.
    pub fn misdirects_write(&mut self) -> bool {
        self.triggers(RuntimeBug::WriteMisdirected, 5)
    }

    /// May corrupt the result of a log read.
    pub fn tamper_read(&mut self, disk: &SimDisk, position: u64, bytes: &mut [u8]) {
        if self.triggers(RuntimeBug::ReadBitFlipped, 2) {
            let at = self.random.index(bytes.len());
            bytes[at] ^= 1 << self.random.below(8);
        }
        let length = bytes.len() as u64;
        if self.triggers(RuntimeBug::ReadStale, 2)
            && position >= length
            && disk.contains_range(position - length, length)
        {
            disk.read(position - length, bytes);
        }
    }

    /// Whether an operation's completion is never reported.
    pub fn drops_completion(&mut self, op: &DiskOp) -> bool {
        match op {
            DiskOp::Read { .. } => self.triggers(RuntimeBug::ReadUnanswered, 5),
            DiskOp::ReadIndex { read, .. } if is_timer_read(*read) => {
                self.triggers(RuntimeBug::TimerPageUnanswered, 1)
            }
            DiskOp::ReadIndex { .. } => self.triggers(RuntimeBug::PageUnanswered, 5),
            _ => false,
        }
    }

    /// Whether the shard's ticks are dropped.
    pub fn loses_tick(&self) -> bool {
        self.bug == Some(RuntimeBug::TicksLost)
    }

    /// Whether the shard is told that its disk has space, given the previous and the true state.
    pub fn reports_space(&self, had_space: bool, has_space: bool) -> bool {
        if self.bug == Some(RuntimeBug::RoomUntold) { had_space && has_space } else { has_space }
    }

    /// Whether a wall clock jump is treated as elapsed time.
    pub fn trusts_clock_jumps(&self) -> bool {
        self.bug == Some(RuntimeBug::LeapBelieved)
    }

    /// How far the wall clock is ahead, ms.
    pub fn wall_clock_lead_ms(&self) -> i64 {
        if self.bug == Some(RuntimeBug::EarlyTimer) { 300 } else { 0 }
    }

    /// May zero a read of delayed or compacted records that are about to be rewritten.
    pub fn tamper_rewrite_read(&mut self, read: u64, bytes: &mut [u8]) {
        let is_lost = is_timer_read(read) && self.triggers(RuntimeBug::LostTimer, 1)
            || is_compaction_read(read) && self.triggers(RuntimeBug::LostNewest, 1);
        if is_lost {
            bytes.fill(0);
        }
    }

    /// The bytes with which a read is given up that has failed for this long.
    pub fn bytes_of_abandoned_read(&self, op: &DiskOp, failing_for_us: u64) -> Option<Vec<u8>> {
        let DiskOp::Read { read, bytes, .. } = op else { return None };
        let gives_up = self.bug == Some(RuntimeBug::TimerReadGivenUp) && failing_for_us > 4_000_000;
        (gives_up && is_timer_read(*read)).then(|| vec![0; *bytes as usize])
    }

    /// May replace an index page with that of another segment.
    pub fn tamper_index_read(&mut self, disk: &SimDisk, base: u64, at: u64, page: &mut [u8]) {
        let triggers = self.triggers(RuntimeBug::IndexElsewhere, 1)
            || self.triggers(RuntimeBug::IndexSometimesElsewhere, 8);
        let other = disk.indexed_segment_bases().into_iter().find(|other| *other != base);
        let from = at as usize;
        let to = at as usize + page.len();
        let bytes = other.and_then(|other| disk.index(other)?.get(from..to));
        if let Some(bytes) = bytes.filter(|_| triggers) {
            page.copy_from_slice(bytes);
        }
    }

    /// May replace a transfer's records with data from an earlier position.
    pub fn tamper_transfer(&mut self, disk: &SimDisk, position: u64, run: &mut [u8]) {
        let bytes = run.len() as u64;
        let elsewhere = position.saturating_sub(bytes.next_multiple_of(4096));
        if elsewhere < position
            && disk.contains_range(elsewhere, bytes)
            && self.triggers(RuntimeBug::TransferElsewhere, 2)
        {
            disk.read(elsewhere, run);
        }
    }

    /// The length to punch for a hole of `bytes`.
    pub fn tamper_hole_length(&mut self, bytes: u64) -> u64 {
        if self.triggers(RuntimeBug::PunchTooFar, 2) { bytes + 4096 } else { bytes }
    }

    /// May remove data from the disk before a restart.
    pub fn before_restart(&mut self, disk: &mut SimDisk) {
        self.committed_before_restart.append(&mut self.committed_transactions);
        if self.triggers(RuntimeBug::RingIgnored, 1) {
            disk.remove_ring();
        }
        if self.triggers(RuntimeBug::IndexForgotten, 1) {
            let last = disk.indexed_segment_bases().pop();
            last.into_iter().for_each(|base| disk.remove_index(base));
        }
        let segments = disk.segments();
        if segments.len() > 2 && self.triggers(RuntimeBug::RetiredUnasked, 2) {
            disk.retire(segments[0].base);
        }
        let Some((position, bytes)) = disk.highest_write_extent() else { return };
        if self.triggers(RuntimeBug::TailBlockLost, 1) {
            disk.wipe(position + bytes - 4096, 4096);
        }
        if self.triggers(RuntimeBug::TailUnitLost, 1) {
            disk.wipe(position, bytes);
        }
    }

    /// Whether a request overtakes the previous one on its connection.
    pub fn reorders_request(&mut self) -> bool {
        self.triggers(RuntimeBug::RequestsSwapped, 3)
    }

    /// Whether a request vanishes.
    pub fn loses_request(&mut self) -> bool {
        self.triggers(RuntimeBug::RequestLost, 50)
    }

    /// Returns a faked response if the request is not to reach its shard.
    pub fn intercept_request(&mut self, request: &SimRequest) -> Option<ParsedResponse> {
        let is_retry = matches!(request.intent, RequestIntent::SendBack { .. });
        if is_retry && self.triggers(RuntimeBug::LostRetry, 3) {
            return Some(ParsedResponse::Retried { dead_lettered: false, deliver_ms: 1 });
        }
        self.ack_duplicate_early(request)
    }

    /// Whether group members commit past unfinished messages.
    pub fn commits_unfinished(&self) -> bool {
        self.bug == Some(RuntimeBug::OffsetOverUnfinished)
    }

    /// Returns a faked response if a message between shards is not to be delivered.
    pub fn intercept_peer_message(&mut self, message: &PeerMessage) -> Option<PeerMessage> {
        let PeerMessage::Assign(ownership) = message else { return None };
        let ownership = *ownership;
        let triggers = self.triggers(RuntimeBug::OwnerPretended, 2);
        triggers.then_some(PeerMessage::Assigned { ownership, accepted: true })
    }

    /// Whether a message between shards vanishes.
    pub fn loses_peer_message(&mut self) -> bool {
        self.triggers(RuntimeBug::PeersLost, 3)
    }

    /// May alter a response before the client sees it.
    pub fn tamper_response(&mut self, intent: &RequestIntent, response: &mut ParsedResponse) {
        if self.bug == Some(RuntimeBug::OneMessageDropped) {
            self.dropped.remove_from(response);
        }
        match (intent, response) {
            (RequestIntent::Produce { queue, .. }, ParsedResponse::Produced(ack)) => {
                let last = self.last_base_offsets.insert(*queue, ack.base_offset);
                if let Some(last) = last.filter(|_| self.triggers(RuntimeBug::OffsetTwice, 10)) {
                    ack.base_offset = last;
                }
            }
            (RequestIntent::Produce { count, .. }, response @ ParsedResponse::Rejected { .. })
                if self.triggers(RuntimeBug::RefusalHidden, 1) =>
            {
                let ack = ProduceAck { base_offset: 0, records: *count, position: 0 };
                *response = ParsedResponse::Produced(ack);
            }
            (RequestIntent::Recall { .. }, response @ ParsedResponse::Rejected { .. })
                if self.triggers(RuntimeBug::RecallPretended, 1) =>
            {
                *response = ParsedResponse::Done;
            }
            (RequestIntent::ResetOffset { group, entry }, ParsedResponse::Committed(_)) => {
                let key = (*group, entry.queue);
                if let Some(offset) = self.last_commit.remove(&key) {
                    self.last_commit_before_reset.insert(key, offset);
                }
            }
            (RequestIntent::Commit { group, entries, .. }, ParsedResponse::Committed(results)) => {
                for (entry, (queue, _)) in entries.iter().zip(results.iter()) {
                    self.last_commit.insert((*group, *queue), entry.offset);
                }
                for (_, status) in results.iter_mut().filter(|(_, s)| *s == Status::Fenced) {
                    if self.triggers(RuntimeBug::FenceHidden, 1) {
                        *status = Status::Ok;
                    }
                }
            }
            (RequestIntent::Ack { .. }, ParsedResponse::Acked(statuses)) => {
                for status in statuses.iter_mut().filter(|s| **s == Status::BadReceipt) {
                    if self.triggers(RuntimeBug::OldReceiptAccepted, 1) {
                        *status = Status::Ok;
                    }
                }
            }
            (
                RequestIntent::Fetch { targets, max_bytes, max_records, .. },
                ParsedResponse::Fetched(queues),
            ) => {
                if self.triggers(RuntimeBug::ReadyHidden, 20) {
                    for fetched in queues.iter_mut().filter(|fetched| fetched.status == Status::Ok)
                    {
                        let requested =
                            targets.iter().find(|requested| requested.queue == fetched.queue);
                        fetched.next_offset = requested.map_or(0, |requested| requested.offset);
                        fetched.records.clear();
                    }
                }
                let count: usize = queues.iter().map(|fetched| fetched.records.len()).sum();
                // One more record would stay within the fetch's limits.
                let has_space = *max_bytes >= 1 << 20 && count < *max_records as usize;
                for fetched in queues.iter_mut().filter(|fetched| fetched.status == Status::Ok) {
                    let requested =
                        targets.iter().find(|requested| requested.queue == fetched.queue);
                    if let Some(requested) = requested {
                        self.tamper_fetched(requested, fetched, has_space);
                    }
                }
            }
            (RequestIntent::CheckBack, ParsedResponse::CheckBacks(requested)) => {
                self.last_half_message =
                    requested.last().map(|(_, half)| *half).or(self.last_half_message);
                if self.bug == Some(RuntimeBug::CheckBackLost) {
                    requested.retain(|(transaction, _)| transaction.count_ones().is_multiple_of(2));
                }
            }
            (
                RequestIntent::EndTransaction { transaction, .. },
                ParsedResponse::TransactionResolved { committed: reported @ true, offset, .. },
            ) => {
                self.committed_transactions.insert(*transaction);
                let is_old = self.committed_before_restart.contains(transaction);
                if is_old && self.triggers(RuntimeBug::EndForgotten, 1) {
                    (*reported, *offset) = (false, NO_OFFSET);
                }
            }
            (RequestIntent::Pop(_), ParsedResponse::Popped(popped)) => {
                self.break_fifo_order(popped);
                let last = std::mem::replace(&mut self.last_popped, popped.clone());
                if let Some(again) =
                    last.first().filter(|_| self.triggers(RuntimeBug::PoppedTwice, 4))
                {
                    popped.push(*again);
                }
            }
            (RequestIntent::ListTopics, ParsedResponse::Topics(topics))
                if self.triggers(RuntimeBug::TopicHidden, 2) =>
            {
                topics.pop();
            }
            (RequestIntent::QueryOffsets { group, .. }, ParsedResponse::Offsets(reported)) => {
                for one in reported.iter_mut() {
                    let overtaken =
                        self.last_commit_before_reset.get(&(*group, one.queue)).copied();
                    if let Some(offset) =
                        overtaken.filter(|_| self.triggers(RuntimeBug::ResetOvertaken, 1))
                    {
                        one.committed = offset as i64;
                    }
                }
                for one in reported.iter_mut().filter(|one| one.committed > 0) {
                    if self.triggers(RuntimeBug::CommitForgotten, 2) {
                        one.committed -= 1;
                    }
                }
            }
            _ => {}
        }
    }

    /// May alter a request before its shard sees it.
    pub fn tamper_request(&mut self, intent: &RequestIntent, bytes: &mut [u8]) {
        if let RequestIntent::IdempotentProduce { queue, is_resend: again, .. } = intent {
            return self.tamper_sequence(*queue, *again, bytes);
        }
        let RequestIntent::Pop(PopParams { filter: Some(_), .. }) = intent else { return };
        for (original, replacement) in
            [(" = 'eu'", " = 'us'"), (" = 'us'", " = 'eu'"), (" > ", " < ")]
        {
            let at = bytes.windows(original.len()).position(|window| window == original.as_bytes());
            if let Some(at) = at.filter(|_| self.triggers(RuntimeBug::PopFilterMistaken, 2)) {
                bytes[at..at + original.len()].copy_from_slice(replacement.as_bytes());
                return;
            }
        }
    }

    /// May add a half message or an unmatched record to a fetch result, or remove a matching one.
    fn tamper_fetched(
        &mut self,
        requested: &FetchTarget,
        fetched: &mut QueueFetchResult,
        has_space: bool,
    ) {
        let half = self
            .last_half_message
            .filter(|half| requested.filter.is_none() && half.queue == fetched.queue);
        if let Some(half) = half.filter(|_| has_space && self.triggers(RuntimeBug::HalfShown, 2)) {
            fetched.records.push(ReceivedRecord { offset: fetched.next_offset, ..half });
            fetched.next_offset += 1;
            fetched.high_watermark = fetched.high_watermark.max(fetched.next_offset);
        }
        if requested.filter.is_none() {
            let records = fetched.records.iter().filter(|record| !record.is_corrupt);
            self.records.extend(records.map(|record| ((record.queue, record.offset), *record)));
            return;
        }
        let delivered: BTreeSet<u64> = fetched.records.iter().map(|record| record.offset).collect();
        let known = self
            .records
            .range((fetched.queue, requested.offset)..(fetched.queue, fetched.next_offset));
        let skipped = known.map(|(_, record)| *record).find(|r| !delivered.contains(&r.offset));
        if let Some(skipped) =
            skipped.filter(|_| has_space && self.triggers(RuntimeBug::LeftOutSent, 2))
        {
            fetched.records.push(skipped);
            fetched.records.sort_by_key(|record| record.offset);
        }
        if !fetched.records.is_empty() && self.triggers(RuntimeBug::WantedLeftOut, 4) {
            let at = self.random.index(fetched.records.len());
            fetched.records.remove(at);
        }
    }

    /// May add the next message of a message group to a pop that has its predecessor.
    fn break_fifo_order(&mut self, popped: &mut Vec<(PoppedEntry, ReceivedRecord)>) {
        let early = popped.iter().find_map(|(one, record)| {
            let later = self.records.range((one.queue, one.offset + 1)..);
            let mut later = later.take_while(|((queue, _), _)| *queue == one.queue);
            let is_next = |next: &ReceivedRecord| {
                record.message_group != 0 && next.message_group == record.message_group
            };
            let (_, next) = later.find(|(_, next)| is_next(next))?;
            Some((PoppedEntry { offset: next.offset, attempt: 1, ..*one }, *next))
        });
        if let Some(early) = early.filter(|_| self.triggers(RuntimeBug::NextOfGroupEarly, 4)) {
            popped.push(early);
        }
    }
}
