//! Drives the moves of one broker through their steps.
//!
//! It has no I/O but its [`MoverTransport`], so the simulation runs it too. It keeps no essential state:
//! after any failure it, or the mover of the next master, resumes from the state in the two logs.

use super::refill::{SilentSources, refill_from_trash};
use super::requests::{
    ExportedBatch, MoveError, MoveResult, MoveRpc, MoveTargetQueue, MoverTransport,
    SourceMoveState, fail_on_objections, move_error,
};
use crate::state::timer_key::TimerKey;
use crate::topic_moves::QueueMove;
use ringmq_schema::error::Status;
use ringmq_schema::jumps::{JUMP_END_MIN, OffsetJumps};
use ringmq_schema::move_terms::{
    BrokerStorageProfile, MessageVolume, MoveObjection, MoveRisk, objections,
};
use ringmq_schema::moves::{
    ExportStateAnswer, Forwarded, Import, InspectMoveAnswerArgs, MoveTerms, ReportMoveArgs, Stage,
    StateKey, StepMoveArgs,
};
use ringmq_schema::names;
use ringmq_schema::placement::fnv1a;
use ringmq_schema::places::QueueArrival;
use ringmq_schema::record::records;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

/// The queue is frozen only when less than this is left to copy.
const CAUGHT_UP_BYTES: u64 = 1 << 20;
/// Progress is reported, and settings are read, this often.
const REPORT_INTERVAL_US: u64 = 500_000;
/// Poll interval while consumers release the queue.
const RELEASE_POLL_MS: u64 = 10;
/// Poll interval while delayed messages and transactions are awaited. It delays their delivery.
const TAIL_POLL_MS: u64 = 100;
/// A target that waits for delayed messages asks this often whether their source still has the move.
const SOURCE_CHECK_MS: u64 = 1_000;
/// The source keeps the messages for this time, for look-ups that began with the old route.
const LINGER_MS: u64 = 1_000;
/// Burst allowance of the rate limit: a delayed copy may catch up by this much time.
const BURST_US: u64 = 200_000;

/// Drives the outgoing queue moves of one broker through their stages.
#[derive(Debug)]
pub struct QueueMover<L> {
    link: L,
    broker: String,
    /// When the bytes that all moves have copied are within the rate limit.
    throttled_until_us: Cell<u64>,
    max_concurrent: Cell<u32>,
    /// By move, the corrupt messages that it has skipped and their number. A retry can skip them again.
    skipped_corrupt_by_move: RefCell<BTreeMap<u64, BTreeMap<String, u64>>>,
    loss_descriptions: RefCell<Vec<String>>,
    silent_sources: SilentSources,
}

/// One attempt to drive a move to its end.
struct MoveAttempt<'a, L> {
    mover: &'a QueueMover<L>,
    rpc: MoveRpc<'a, L>,
    topic: &'a str,
    listed: SourceMoveState,
    /// The next offset to read.
    offset: u64,
    /// The queue's jumps up to the end that was inspected last.
    jumps: OffsetJumps,
    report_due_us: u64,
}

/// How far the source has delivered the delayed messages that it does not copy.
struct DueTimerScan {
    /// None is pending up to this key.
    after: TimerKey,
    /// The next one was pending when it was read.
    is_at_pending: bool,
}

impl DueTimerScan {
    const START: DueTimerScan = DueTimerScan { after: TimerKey::MIN, is_at_pending: false };
}

impl<L: MoverTransport> QueueMover<L> {
    /// A mover for the broker with this name.
    pub fn new(broker: &str, link: L) -> QueueMover<L> {
        QueueMover {
            link,
            broker: broker.to_owned(),
            throttled_until_us: Cell::new(0),
            max_concurrent: Cell::new(1),
            skipped_corrupt_by_move: RefCell::default(),
            loss_descriptions: RefCell::default(),
            silent_sources: RefCell::default(),
        }
    }

    /// Describes the corrupt messages that were skipped since the last call, for the broker's log.
    pub fn take_loss_descriptions(&self) -> Vec<String> {
        self.loss_descriptions.take()
    }

    /// How many queues may be copied at a time, as the broker last reported.
    pub fn max_concurrent(&self) -> usize {
        self.max_concurrent.get() as usize
    }

    /// Clears the reported failure of a move that only waits for its turn.
    pub async fn clear_reported_failure(&self, id: u64) -> Result<(), MoveError> {
        let rpc = MoveRpc { link: &self.link, source: &self.broker, deadline_us: None };
        rpc.report_progress(None, ReportMoveArgs { id, ..Default::default() }).await
    }

    /// Works on one of a topic's [tasks](crate::peer::TopicSettings::mover_tasks). It is to be called
    /// again for as long as the topic has the task.
    pub async fn run_task(&self, topic: &str, task: &QueueMove) -> Result<(), MoveError> {
        match task.stage {
            Stage::Incoming => self.check_awaited_source(topic, task).await,
            _ => self.drive_move_to_end(topic, task.id).await,
        }
    }

    /// Ends the wait for the delayed messages of a source that will not end it itself: it has left
    /// the cluster, or no longer has the move.
    async fn check_awaited_source(&self, topic: &str, awaited: &QueueMove) -> MoveResult<()> {
        self.link.sleep(SOURCE_CHECK_MS).await;
        let peer = MoveRpc { link: &self.link, source: &awaited.peer_broker, deadline_us: None };
        match peer.query_move(topic, awaited.id).await {
            Ok(Some(listed)) if listed.entry.stage < Stage::Forwarding => Ok(()),
            Err(failed) if self.link.is_cluster_member(&awaited.peer_broker) => Err(failed),
            _ => {
                let own = MoveRpc { link: &self.link, source: &self.broker, deadline_us: None };
                let ended = QueueMove { stage: Stage::Forwarding, ..awaited.clone() };
                own.end_wait(topic, &ended).await
            }
        }
    }

    /// Continues a move or a restore until it has ended.
    async fn drive_move_to_end(&self, topic: &str, id: u64) -> Result<(), MoveError> {
        let rpc = MoveRpc { link: &self.link, source: &self.broker, deadline_us: None };
        let Some(listed) = rpc.query_move(topic, id).await? else { return Ok(()) };
        self.max_concurrent.set(listed.max_concurrent);
        if listed.entry.stage == Stage::Restoring {
            return refill_from_trash(&rpc, &self.silent_sources, topic, &listed).await;
        }
        // An objection stays in the list of moves while the next attempt runs into it.
        let report_due_us =
            if listed.has_objection { self.link.now_us() + REPORT_INTERVAL_US } else { 0 };
        let jumps = OffsetJumps::default();
        let mut attempt =
            MoveAttempt { mover: self, rpc, topic, listed, offset: 0, jumps, report_due_us };
        let Err(failed) = attempt.run_remaining_stages().await else { return Ok(()) };
        attempt.rpc.deadline_us = None;
        let Some(listed) = attempt.rpc.query_move(topic, id).await? else { return Ok(()) };
        attempt.listed = listed;
        attempt.unfreeze().await?;
        let progress = attempt.progress(attempt.listed.left_bytes);
        let args =
            ReportMoveArgs { has_failed: true, needs: failed.required_terms.as_ref(), ..progress };
        attempt.rpc.report_progress(Some(&failed.reason), args).await?;
        if failed.status == Status::Corrupt && attempt.listed.entry.is_cancellable() {
            attempt
                .rpc
                .request_next_stage(topic, &attempt.listed.entry, Stage::Copying, None)
                .await?;
        }
        Err(failed)
    }
}

impl<L: MoverTransport> MoveAttempt<'_, L> {
    async fn run_remaining_stages(&mut self) -> MoveResult<()> {
        self.unfreeze().await?;
        if self.listed.entry.is_cancellable() {
            self.hand_over().await?;
        }
        assert!(!self.listed.entry.is_cancellable(), "only a queue that was given opens elsewhere");
        let mut target = self.rpc.reserve_or_open_on_target(self.topic, &self.listed).await?;
        self.offset = target.cursor.next().max(self.listed.entry.end);
        if self.listed.entry.stage == Stage::Given {
            self.copy_timers(&mut target).await?;
        }
        if self.listed.entry.stage == Stage::Waiting {
            self.await_timers(&mut target).await?;
        }
        if self.arrival().is_some_and(|it| it.has_timers) {
            self.rpc.confirm_stage(self.topic, &self.listed, &target).await?;
        }
        while let open @ 1.. = self.forward_late_messages(&mut target).await?.transactions {
            self.report_progress_if_due(0, &format!("open transactions: {open}")).await?;
            self.mover.link.sleep(TAIL_POLL_MS).await;
        }
        self.report_progress_if_due(0, "").await?;
        self.mover.link.sleep(LINGER_MS).await;
        // A merged queue may have received the record of a transaction that was abandoned.
        self.forward_late_messages(&mut target).await?;
        // The source is about to drop its replicas. A queue that has moved on has other terms.
        if target.broker == self.listed.entry.peer_broker {
            let terms = self.resolve_terms(&target).await?;
            fail_on_objections(self.profile_of(&target).await?.replica_objection(terms))?;
        }
        let mut facts = None;
        if target.cursor.next() > self.listed.entry.end
            && !names::has_one_queue_per_shard(self.topic)
        {
            let all = Forwarded::All;
            facts =
                Some(self.rpc.confirm_forwarded(self.topic, &self.listed, &mut target, all).await?);
        } else if self.arrival().is_some_and(|it| it.has_timers) {
            self.rpc.confirm_end(self.topic, &self.listed, &target).await?;
        }
        self.rpc.request_next_stage(self.topic, &self.listed.entry, Stage::Done, facts).await
    }

    async fn inspect(&mut self, offset: u64) -> MoveResult<InspectMoveAnswerArgs> {
        let queue = self.rpc.inspect_move(&self.listed, offset).await?;
        if queue.next >= JUMP_END_MIN {
            self.jumps = self.rpc.query_jumps(&self.listed).await?;
        }
        Ok(queue)
    }

    async fn profile_of(&self, target: &MoveTargetQueue) -> MoveResult<BrokerStorageProfile> {
        self.rpc.query_profile(&target.broker, target.shards, self.topic).await
    }

    /// A move without terms was stored before format 8, and may have been forced. It accepts what
    /// is true when it first runs.
    async fn resolve_terms(&mut self, target: &MoveTargetQueue) -> MoveResult<MoveTerms> {
        let known = self.listed.entry.terms;
        if let Some(terms) = known.filter(|it| it.replicas() < u32::MAX) {
            return Ok(terms);
        }
        let source =
            self.rpc.query_profile(self.rpc.source, self.listed.shards, self.topic).await?;
        let profile = self.profile_of(target).await?;
        let strict =
            MoveTerms::new(source.in_sync_replicas.unwrap_or(1).max(profile.min_in_sync), 0);
        let queue = self.inspect(0).await?;
        // The terms are those of all the topic's moves to this target.
        let volume = MessageVolume {
            bytes: source.topic_bytes(self.topic),
            delayed_messages: queue.delayed,
        };
        let arriving = BTreeMap::from([(self.topic, volume)]);
        let found = objections(&source, &profile, self.topic, &arriving, strict);
        let terms = found
            .iter()
            .map(|it| it.required_terms)
            .chain(known)
            .fold(strict, MoveTerms::relaxed_by);
        self.rpc.relax_terms(self.topic, &self.listed.entry, terms).await?;
        self.listed.entry.terms = Some(terms);
        Ok(terms)
    }

    /// Fails unless the target meets the terms of the move at this moment.
    async fn check_target_meets_terms(
        &mut self,
        source: &BrokerStorageProfile,
        target: &MoveTargetQueue,
        uncopied: MessageVolume,
    ) -> MoveResult<()> {
        let terms = self.resolve_terms(target).await?;
        let arriving = BTreeMap::from([(self.topic, uncopied)]);
        fail_on_objections(objections(
            source,
            &self.profile_of(target).await?,
            self.topic,
            &arriving,
            terms,
        ))
    }

    /// Fails unless the operator has accepted the loss of corrupt messages.
    fn skip_corrupt_if_accepted(&self, count: u64, location: String) -> MoveResult<()> {
        let entry = &self.listed.entry;
        let (broker, queue) = &entry.name;
        let reason = format!(
            "broker {} has corrupt messages in {}/{broker}/{queue}: {count} {location}",
            self.rpc.source, self.topic
        );
        if !entry.terms.is_some_and(|it| it.accepts(MoveRisk::Loss)) {
            return fail_on_objections([MoveObjection {
                reason,
                required_terms: MoveTerms::accepting(MoveRisk::Loss),
            }]);
        }
        let mut skipped = self.mover.skipped_corrupt_by_move.borrow_mut();
        if skipped.entry(entry.id).or_default().insert(location, count).is_none() {
            self.mover.loss_descriptions.borrow_mut().push(reason);
        }
        Ok(())
    }

    /// Returns the move to the copying stage if the queue was not handed over, so the source serves
    /// it again.
    async fn unfreeze(&mut self) -> MoveResult<()> {
        match self.listed.entry.stage {
            Stage::Releasing | Stage::Frozen => self.enter_stage(Stage::Copying, None).await,
            _ => Ok(()),
        }
    }

    async fn hand_over(&mut self) -> MoveResult<()> {
        assert_eq!(self.listed.entry.stage, Stage::Copying, "the source serves what is copied");
        let link = &self.mover.link;
        let mut target = self.rpc.reserve_or_open_on_target(self.topic, &self.listed).await?;
        self.resolve_terms(&target).await?;
        // Retries and dead letters have no order. All of them are forwarded as new messages.
        let is_copied = !names::has_one_queue_per_shard(self.topic);
        if is_copied {
            self.await_previous_move().await?;
            self.offset = target.cursor.next();
            self.verify_last_copied(&target).await?;
            self.copy_until_nearly_caught_up(&mut target).await?;
            self.copy_state(&mut target, Import::Probe).await?;
        }
        let queue = self.inspect(0).await?;
        if is_copied && target.first_offset < queue.min.min(self.offset) {
            // What has expired on the source since it was copied must not count against limits.
            let bounds = queue.min.min(self.offset)..self.offset;
            self.rpc.import(&mut target, Import::Bounds, &[], bounds).await?;
        }
        let bytes = if is_copied { 0 } else { queue.bytes };
        let uncopied = MessageVolume { bytes, delayed_messages: queue.delayed };
        let source = self.rpc.query_profile(self.rpc.source, 1, self.topic).await?;
        self.check_target_meets_terms(&source, &target, uncopied).await?;
        self.enter_stage(Stage::Releasing, None).await?;
        let until_us = link.now_us().saturating_add(self.listed.release_ms.saturating_mul(1000));
        loop {
            let queue = self.inspect(0).await?;
            while is_copied && self.offset < queue.next {
                self.copy_batch(&mut target, Import::Copy, queue.next).await?;
            }
            if !queue.is_owned || link.now_us() >= until_us {
                break;
            }
            self.report_progress_if_due(0, "a consumer that still has the queue").await?;
            link.sleep(RELEASE_POLL_MS).await;
        }
        let freeze_us = self.listed.freeze_ms.saturating_mul(1000);
        let deadline_us = link.now_us().saturating_add(freeze_us);
        self.enter_stage(Stage::Frozen, None).await?;
        self.rpc.deadline_us = Some(deadline_us);
        let queue = self.inspect(0).await?;
        if is_copied {
            while self.offset < queue.next {
                self.copy_batch(&mut target, Import::Copy, queue.next).await?;
            }
            let bounds = queue.min..self.offset;
            self.rpc.import(&mut target, Import::Bounds, &[], bounds).await?;
            self.copy_state(&mut target, Import::State).await?;
            self.verify_copy_start(&target, queue.min).await?;
            self.rpc.confirm_copy(self.topic, &self.listed, &target).await?;
        }
        // After the last import, so the replicas that are counted have all of the queue.
        self.check_target_meets_terms(&source, &target, uncopied).await?;
        self.rpc.deadline_us = None;
        // promise: one-place
        assert_eq!(self.listed.entry.stage, Stage::Frozen, "the copy was completed while frozen");
        let handover = StepMoveArgs {
            first: queue.min,
            end: target.cursor.next(),
            peer_number: target.number,
            has_timers: queue.delayed + queue.delayed_transactions > 0,
            ..Default::default()
        };
        self.enter_stage(Stage::Given, Some(handover)).await
    }

    /// Waits until the queue has all delayed messages of the move that has brought it here. They would
    /// go straight to the next host, which gets only this broker's trash back if it is restored.
    async fn await_previous_move(&mut self) -> MoveResult<()> {
        let Some(arrival) =
            self.arrival().filter(|it| it.has_timers && it.forwarded < Forwarded::All)
        else {
            return Ok(());
        };
        let awaited = "the delayed messages of its previous move";
        while self.mover.link.is_cluster_member(&arrival.source) {
            let asked = self.rpc.is_still_forwarding(self.topic, &arrival).await;
            if !asked.map_err(|it| move_error(it.status, format!("{awaited}: {}", it.reason)))? {
                break;
            }
            self.report_progress_if_due(self.listed.left_bytes, awaited).await?;
            self.mover.link.sleep(TAIL_POLL_MS).await;
        }
        Ok(())
    }

    /// Checks that the source has the last copied message. A source that was restored, or elected
    /// although it was behind, has jumped over its offset, or reuses it if it could not jump.
    async fn verify_last_copied(&mut self, target: &MoveTargetQueue) -> MoveResult<()> {
        let Some(last) = self.offset.checked_sub(1) else { return Ok(()) };
        if last < self.inspect(0).await?.next && self.jumps.around(self.offset).is_none() {
            let ExportedBatch { records: run, .. } =
                self.rpc.fetch(&self.listed, last..last + 1, target.batch_bytes).await?;
            let found = records(&run).flatten().find(|it| it.header.offset.get() == last);
            if found.is_none_or(|it| fnv1a(&it.header.message_id) == target.cursor.last_id()) {
                return Ok(());
            }
        }
        Err(move_error(Status::Corrupt, "the source has lost messages that were copied"))
    }

    /// Checks that the source has no messages before the start of the copy. A target that is short
    /// of disk space lets a copy expire, and a restarted source can have expired messages again.
    async fn verify_copy_start(&self, target: &MoveTargetQueue, mut offset: u64) -> MoveResult<()> {
        while offset < target.first_offset {
            let fetched = self.rpc.fetch(&self.listed, offset..offset + 1, 1).await?;
            if !fetched.records.is_empty() {
                let text = format!("the copy has expired on broker {}", target.broker);
                return Err(move_error(Status::Corrupt, text));
            }
            offset = fetched.next;
        }
        Ok(())
    }

    async fn copy_until_nearly_caught_up(
        &mut self,
        target: &mut MoveTargetQueue,
    ) -> MoveResult<()> {
        let mut before = u64::MAX;
        loop {
            let queue = self.inspect(0).await?;
            let average_bytes =
                queue.bytes.div_ceil(self.jumps.count(queue.min..queue.next).max(1));
            let left = self
                .jumps
                .count(self.offset.max(queue.min)..queue.next)
                .saturating_mul(average_bytes);
            let is_behind = left > std::mem::replace(&mut before, left);
            let reason = if is_behind { "a higher move_rate: the queue grows faster" } else { "" };
            self.report_progress_if_due(left, reason).await?;
            while self.offset < queue.next {
                let bytes = self.copy_batch(target, Import::Copy, queue.next).await?;
                self.throttle(bytes).await?;
                if self.mover.link.now_us() >= self.report_due_us {
                    break;
                }
            }
            if left < CAUGHT_UP_BYTES {
                return Ok(());
            }
        }
    }

    /// Copies some messages before `end`. Returns their bytes.
    async fn copy_batch(
        &mut self,
        target: &mut MoveTargetQueue,
        kind: Import,
        end: u64,
    ) -> MoveResult<usize> {
        self.offset = self.jumps.skip(self.offset);
        if kind == Import::Copy {
            self.rpc.import_jumps(target, &self.jumps, 0, self.offset).await?;
        }
        if self.offset >= end {
            return Ok(0);
        }
        let ExportedBatch { records: run, next, skipped_corrupt_records: lost } =
            self.rpc.fetch(&self.listed, self.offset..end, target.batch_bytes).await?;
        if lost > 0 {
            self.skip_corrupt_if_accepted(lost, format!("from offset {}", self.offset))?;
        }
        if records(&run).next().is_some() {
            self.rpc.import(target, kind, &run, 0..0).await?;
        } else if kind == Import::Copy && lost == 0 {
            self.rpc.import_jumps(target, &self.jumps, next, next).await?;
            if target.cursor.next() > 0 {
                // Retention has overtaken the copy. What lies before the gap is dropped too, because
                // the gap can hide tombstones.
                self.rpc.import(target, Import::Bounds, &[], next..next).await?;
            }
        }
        self.offset = next;
        Ok(run.len())
    }

    async fn copy_state(&self, target: &mut MoveTargetQueue, kind: Import) -> MoveResult<()> {
        let own = self.listed.shard();
        for shard in (own..self.listed.shards).chain(0..own) {
            let mut next = Some(StateKey::default());
            while let Some(from) = next {
                next = self.copy_state_page(target, kind, shard, from).await?;
            }
        }
        Ok(())
    }

    /// Returns where the next page begins. If the target is missing a group, the page is exported
    /// again, because that group may have been deleted.
    async fn copy_state_page(
        &self,
        target: &mut MoveTargetQueue,
        kind: Import,
        shard: u16,
        from: StateKey,
    ) -> MoveResult<Option<StateKey>> {
        let mut backoff = self.rpc.backoff();
        loop {
            let response = self.rpc.export_state(&self.listed, shard, from).await?;
            let page = response.read::<ExportStateAnswer<'_>>()?;
            let next = page.next().copied();
            if page.slices().is_none_or(|all| all.is_empty()) {
                return Ok(next);
            }
            match self.rpc.import(target, kind, &response.table, 0..0).await {
                Err(failed) if failed.status == Status::UnknownGroup => {
                    backoff.wait().await;
                    if backoff.remaining_ms() == 0 {
                        return Err(failed);
                    }
                }
                imported => return imported.map(|()| next),
            }
        }
    }

    /// Forwards the messages that the closed queue has received. Returns a durable state that the
    /// target has caught up with.
    async fn forward_late_messages(
        &mut self,
        target: &mut MoveTargetQueue,
    ) -> MoveResult<InspectMoveAnswerArgs> {
        loop {
            let queue = self.inspect(self.offset).await?;
            self.offset = queue.wanted_from;
            while self.offset < queue.wanted_to {
                let bytes = self.copy_batch(target, Import::Tail, queue.wanted_to).await?;
                if names::has_one_queue_per_shard(self.topic) {
                    self.throttle(bytes).await?;
                }
            }
            if self.offset >= queue.next {
                return Ok(queue);
            }
        }
    }

    async fn copy_timers(&mut self, target: &mut MoveTargetQueue) -> MoveResult<()> {
        let mut queue = self.forward_late_messages(target).await?;
        let mut due = DueTimerScan::START;
        // The copy would miss the timers that the commits of these transactions set.
        while queue.delayed_transactions > 0 {
            self.report_progress_if_due(0, &format!("open transactions: {}", queue.transactions))
                .await?;
            self.mover.link.sleep(TAIL_POLL_MS).await;
            queue = self.forward_due_timers(target, &mut due).await?;
        }
        if queue.delayed == 0 {
            return self.enter_stage(Stage::Forwarding, None).await;
        }
        let copied = TimerKey::new(target.cursor.due_ms(), target.cursor.position());
        let due_ms = self.listed.entry.cutoff_ms.saturating_add(1);
        let mut next = Some(copied.max(TimerKey::new(due_ms, 0)));
        while let Some(after) = next {
            let page = self.rpc.export_timers(&self.listed, after, target.batch_bytes).await?;
            if page.skipped_corrupt_records > 0 {
                // A corrupt record does not tell its queue.
                let location =
                    format!("delayed ones of its shard, after log position {}", after.position);
                self.skip_corrupt_if_accepted(page.skipped_corrupt_records, location)?;
            }
            let run = page.records;
            next = page.next;
            // Not throttled: a message that falls due before the scan ends is delivered twice.
            if !run.is_empty() {
                self.rpc.import(target, Import::Timers, &run, 0..0).await?;
            }
            self.forward_due_timers(target, &mut due).await?;
            self.report_progress_if_due(0, "delayed messages that are being copied").await?;
        }
        let facts = self.rpc.confirm_forwarded(self.topic, &self.listed, target, Forwarded::Timers);
        let facts = facts.await?;
        self.enter_stage(Stage::Waiting, Some(facts)).await
    }

    async fn await_timers(&mut self, target: &mut MoveTargetQueue) -> MoveResult<()> {
        let mut scan = DueTimerScan::START;
        while scan.after.due_ms < self.listed.entry.cutoff_ms.saturating_add(1) {
            if scan.is_at_pending {
                let awaited = "delayed messages that are due soon (move_timer_lead)";
                self.report_progress_if_due(0, awaited).await?;
                self.mover.link.sleep(TAIL_POLL_MS).await;
            }
            self.forward_due_timers(target, &mut scan).await?;
        }
        self.enter_stage(Stage::Forwarding, None).await
    }

    /// Scans a page of the delayed messages that the source delivers itself. Then it forwards what
    /// the closed queue has received, and lets the target deliver its own that are due earlier.
    async fn forward_due_timers(
        &mut self,
        target: &mut MoveTargetQueue,
        scan: &mut DueTimerScan,
    ) -> MoveResult<InspectMoveAnswerArgs> {
        let end_ms = self.listed.entry.cutoff_ms.saturating_add(1);
        if scan.after.due_ms < end_ms {
            // Only a pending timer is read again, until it is delivered.
            let bytes = if scan.is_at_pending { 1 } else { target.batch_bytes };
            let page = self.rpc.export_timers(&self.listed, scan.after, bytes).await?;
            let pending = records(&page.records).flatten().next().map(|first| {
                let position = first.header.first_timer_position().saturating_sub(1);
                TimerKey::new(first.header.deliver_ms.get(), position)
            });
            scan.is_at_pending = pending.is_some();
            scan.after = pending.or(page.next).unwrap_or(TimerKey::new(end_ms, 0));
        }
        // After this, the deliveries that the scan has seen are durable.
        let queue = self.forward_late_messages(target).await?;
        if self.arrival().is_some_and(|it| it.has_timers) {
            self.rpc.report_forwarded_before(target, scan.after.due_ms.min(end_ms)).await?;
        }
        Ok(queue)
    }

    /// What the queue had when it came to its present host.
    fn arrival(&self) -> Option<QueueArrival> {
        let (broker, id) = &self.listed.entry.name;
        self.listed.places.place(broker, *id).arrival
    }

    async fn enter_stage(
        &mut self,
        next: Stage,
        facts: Option<StepMoveArgs<'static>>,
    ) -> MoveResult<()> {
        self.rpc.request_next_stage(self.topic, &self.listed.entry, next, facts).await?;
        self.listed.entry.stage = next;
        self.listed.entry.round += u32::from(next == Stage::Frozen);
        self.report_due_us = 0;
        self.reload().await
    }

    /// Reloads the move and its settings. Fails if somebody else has changed the move.
    async fn reload(&mut self) -> MoveResult<()> {
        let state = |it: &SourceMoveState| (it.entry.stage, it.entry.round);
        let listed = self.rpc.query_move(self.topic, self.listed.entry.id).await?;
        let same = listed.filter(|it| state(it) == state(&self.listed));
        self.listed =
            same.ok_or_else(|| move_error(Status::Fenced, "the move is at another step"))?;
        self.mover.max_concurrent.set(self.listed.max_concurrent);
        Ok(())
    }

    fn progress(&self, left_bytes: u64) -> ReportMoveArgs<'static> {
        let id = self.listed.entry.id;
        let lost = self
            .mover
            .skipped_corrupt_by_move
            .borrow()
            .get(&id)
            .map_or(0, |all| all.values().sum());
        ReportMoveArgs { id, left_bytes, lost, ..Default::default() }
    }

    async fn report_progress_if_due(&mut self, left_bytes: u64, waits_for: &str) -> MoveResult<()> {
        if self.mover.link.now_us() < self.report_due_us {
            return Ok(());
        }
        self.rpc.report_progress(Some(waits_for), self.progress(left_bytes)).await?;
        self.report_due_us = self.mover.link.now_us() + REPORT_INTERVAL_US;
        self.reload().await
    }

    /// Waits until these bytes are within the rate limit, or the limit changes.
    async fn throttle(&mut self, bytes: usize) -> MoveResult<()> {
        let QueueMover { link, throttled_until_us: paid_us, .. } = self.mover;
        let rate = self.listed.bytes_per_second;
        let Some(cost_us) = (bytes as u64 * 1_000_000).checked_div(rate) else { return Ok(()) };
        let until_us = paid_us.get().max(link.now_us().saturating_sub(BURST_US)) + cost_us;
        paid_us.set(until_us);
        while let left_us @ 1000.. = until_us.saturating_sub(link.now_us()) {
            link.sleep(left_us.min(REPORT_INTERVAL_US) / 1000).await;
            if left_us > REPORT_INTERVAL_US {
                let reloaded = self.reload().await;
                if reloaded.is_err() || self.listed.bytes_per_second != rate {
                    paid_us.set(link.now_us());
                    return reloaded;
                }
            }
        }
        Ok(())
    }
}
