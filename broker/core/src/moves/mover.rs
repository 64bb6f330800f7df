//! Takes the moves of one broker through their steps.
//!
//! It has no I/O but its [`Link`], so the simulation runs it too. It keeps nothing that matters: after
//! any failure it, or the mover of the next master, goes on from what the two logs say.

use super::requests::{
    Attempt, Caller, ExportedRun, Failure, Link, Listed, Target, failure, refuse_on,
};
use ringmq_schema::error::Status;
use ringmq_schema::move_terms::{BrokerProfile, MoveRisk, Objection, Volume, objections};
use ringmq_schema::moves::{
    ExportStateAnswer, Import, InspectMoveAnswerArgs, MoveTerms, ReportMoveArgs, Stage, StateKey,
};
use ringmq_schema::names;
use ringmq_schema::placement::fnv1a;
use ringmq_schema::record::records;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

/// The queue is frozen only when less than this is left to copy.
const CAUGHT_UP_BYTES: u64 = 1 << 20;
/// Progress is reported, and settings are read, this often.
const REPORT_US: u64 = 500_000;
/// Pause while owners give up the queue.
const RELEASE_PAUSE_MS: u64 = 10;
/// Pause while delayed messages and transactions are awaited. It delays their delivery.
const TAIL_PAUSE_MS: u64 = 100;
/// The source keeps the messages for this time, for look-ups that began with the old route.
const LINGER_MS: u64 = 1_000;
/// A copy that was held up may make up for this much time.
const BURST_US: u64 = 200_000;

/// Takes the moves away from one broker through their stages.
#[derive(Debug)]
pub struct Mover<L> {
    link: L,
    broker: String,
    /// When the bytes that all moves have copied are within the rate limit.
    paid_us: Cell<u64>,
    at_once: Cell<u32>,
    /// By move, the corrupt messages that it has skipped and their number. A retry can skip them again.
    skipped: RefCell<BTreeMap<u64, BTreeMap<String, u64>>>,
    losses: RefCell<Vec<String>>,
}

/// One attempt.
struct Run<'a, L> {
    mover: &'a Mover<L>,
    caller: Caller<'a, L>,
    topic: &'a str,
    listed: Listed,
    /// The next offset to read.
    offset: u64,
    report_due_us: u64,
}

impl<L: Link> Mover<L> {
    /// For the broker with this name.
    pub fn new(broker: &str, link: L) -> Mover<L> {
        Mover {
            link,
            broker: broker.to_owned(),
            paid_us: Cell::new(0),
            at_once: Cell::new(1),
            skipped: RefCell::default(),
            losses: RefCell::default(),
        }
    }

    /// Describes the corrupt messages that were skipped since the last call, for the broker's log.
    pub fn take_losses(&self) -> Vec<String> {
        self.losses.take()
    }

    /// How many queues may be copied at a time, as the broker last said.
    pub fn at_once(&self) -> usize {
        self.at_once.get() as usize
    }

    /// Withdraws the failure of a move that only waits for its turn.
    pub async fn requeue(&self, id: u64) -> Result<(), Failure> {
        let caller = Caller { link: &self.link, source: &self.broker, deadline_us: None };
        caller.report(None, ReportMoveArgs { id, ..Default::default() }).await
    }

    /// Continues a move until it has ended. After a failure, it is to be called again.
    pub async fn advance(&self, topic: &str, id: u64) -> Result<(), Failure> {
        let caller = Caller { link: &self.link, source: &self.broker, deadline_us: None };
        let Some(listed) = caller.list(topic, id).await? else { return Ok(()) };
        self.at_once.set(listed.at_once);
        // An objection stays in the list of moves while the next attempt runs into it.
        let report_due_us = if listed.is_refused { self.link.now_us() + REPORT_US } else { 0 };
        let mut run = Run { mover: self, caller, topic, listed, offset: 0, report_due_us };
        let Err(failed) = run.finish().await else { return Ok(()) };
        run.caller.deadline_us = None;
        let Some(listed) = run.caller.list(topic, id).await? else { return Ok(()) };
        run.listed = listed;
        run.thaw().await?;
        let progress = run.progress(run.listed.left_bytes);
        let args = ReportMoveArgs { has_failed: true, needs: failed.needs.as_ref(), ..progress };
        run.caller.report(Some(&failed.reason), args).await?;
        if failed.status == Status::Corrupt && run.listed.entry.is_undecided() {
            run.caller.step(topic, &run.listed.entry, Stage::Copying, None).await?;
        }
        Err(failed)
    }
}

impl<L: Link> Run<'_, L> {
    async fn finish(&mut self) -> Attempt<()> {
        self.thaw().await?;
        if self.listed.entry.is_undecided() {
            self.hand_over().await?;
        }
        let mut target = self.caller.accept(self.topic, &self.listed).await?;
        self.offset = target.cursor.next().max(self.listed.entry.end);
        if self.listed.entry.stage == Stage::Given {
            self.copy_timers(&mut target).await?;
        }
        if self.listed.entry.stage == Stage::Waiting {
            self.await_timers(&mut target).await?;
        }
        while let open @ 1.. = self.forward(&mut target).await?.transactions {
            self.report(0, &format!("open transactions: {open}")).await?;
            self.mover.link.sleep(TAIL_PAUSE_MS).await;
        }
        self.report(0, "").await?;
        self.mover.link.sleep(LINGER_MS).await;
        // A merged queue can have got the record of a transaction that was given up.
        self.forward(&mut target).await?;
        // The source is about to drop its replicas. A queue that has moved on has other terms.
        if target.broker == self.listed.entry.peer {
            let terms = self.terms(&target).await?;
            refuse_on(self.profile_of(&target).await?.lacks_replicas(terms))?;
        }
        self.caller.step(self.topic, &self.listed.entry, Stage::Done, None).await
    }

    async fn profile_of(&self, target: &Target) -> Attempt<BrokerProfile> {
        self.caller.profile(&target.broker, target.shards, self.topic).await
    }

    /// A move without terms was planned by an older client, which may have forced it. It accepts what
    /// is true when it first runs.
    async fn terms(&mut self, target: &Target) -> Attempt<MoveTerms> {
        let known = self.listed.entry.terms;
        if let Some(terms) = known.filter(|it| it.replicas() < u32::MAX) {
            return Ok(terms);
        }
        let source =
            self.caller.profile(self.caller.source, self.listed.shards, self.topic).await?;
        let profile = self.profile_of(target).await?;
        let strict = MoveTerms::new(source.in_sync.unwrap_or(1).max(profile.min_in_sync), 0);
        let queue = self.caller.inspect(&self.listed, 0).await?;
        // The terms are those of all the topic's moves to this target.
        let volume = Volume { bytes: source.bytes_of(self.topic), delayed: queue.delayed };
        let arriving = BTreeMap::from([(self.topic, volume)]);
        let found = objections(&source, &profile, self.topic, &arriving, strict);
        let terms = found.iter().map(|it| it.needs).chain(known).fold(strict, MoveTerms::relaxed);
        self.caller.relax_terms(self.topic, &self.listed.entry, terms).await?;
        self.listed.entry.terms = Some(terms);
        Ok(terms)
    }

    /// Fails unless the target meets the terms of the move at this moment.
    async fn check_target(
        &mut self,
        source: &BrokerProfile,
        target: &Target,
        uncopied: Volume,
    ) -> Attempt<()> {
        let terms = self.terms(target).await?;
        let arriving = BTreeMap::from([(self.topic, uncopied)]);
        refuse_on(objections(source, &self.profile_of(target).await?, self.topic, &arriving, terms))
    }

    /// Fails unless the operator has accepted the loss of corrupt messages.
    fn skip_corrupt(&self, count: u64, place: String) -> Attempt<()> {
        let entry = &self.listed.entry;
        let (broker, queue) = &entry.name;
        let reason = format!(
            "broker {} has corrupt messages in {}/{broker}/{queue}: {count} {place}",
            self.caller.source, self.topic
        );
        if !entry.terms.is_some_and(|it| it.accept(MoveRisk::Loss)) {
            return refuse_on([Objection { reason, needs: MoveTerms::accepting(MoveRisk::Loss) }]);
        }
        let mut skipped = self.mover.skipped.borrow_mut();
        if skipped.entry(entry.id).or_default().insert(place, count).is_none() {
            self.mover.losses.borrow_mut().push(reason);
        }
        Ok(())
    }

    /// A source that has not decided serves the queue again.
    async fn thaw(&mut self) -> Attempt<()> {
        match self.listed.entry.stage {
            Stage::Releasing | Stage::Frozen => self.step(Stage::Copying, None).await,
            _ => Ok(()),
        }
    }

    async fn hand_over(&mut self) -> Attempt<()> {
        let link = &self.mover.link;
        let mut target = self.caller.accept(self.topic, &self.listed).await?;
        self.terms(&target).await?;
        // Retries and dead letters have no order. All of them are forwarded as new messages.
        let is_copied = !names::is_per_shard(self.topic);
        if is_copied {
            self.offset = target.cursor.next();
            self.compare_copy(&target).await?;
            self.catch_up(&mut target).await?;
            self.copy_state(&mut target, Import::Probe).await?;
        }
        let queue = self.caller.inspect(&self.listed, 0).await?;
        if is_copied && target.min < queue.min.min(self.offset) {
            // What has expired on the source since it was copied must not count against limits.
            let bounds = (queue.min.min(self.offset), self.offset);
            self.caller.import(&self.listed, &mut target, Import::Bounds, &[], bounds).await?;
        }
        let bytes = if is_copied { 0 } else { queue.bytes };
        let uncopied = Volume { bytes, delayed: queue.delayed };
        let source = self.caller.profile(self.caller.source, 1, self.topic).await?;
        self.check_target(&source, &target, uncopied).await?;
        self.step(Stage::Releasing, None).await?;
        let until_us = link.now_us().saturating_add(self.listed.release_ms.saturating_mul(1000));
        loop {
            let queue = self.caller.inspect(&self.listed, 0).await?;
            while is_copied && self.offset < queue.next {
                self.copy(&mut target, Import::Copy, queue.next).await?;
            }
            if !queue.is_owned || link.now_us() >= until_us {
                break;
            }
            self.report(0, "a consumer that still has the queue").await?;
            link.sleep(RELEASE_PAUSE_MS).await;
        }
        let freeze_us = self.listed.freeze_ms.saturating_mul(1000);
        let deadline_us = link.now_us().saturating_add(freeze_us);
        self.step(Stage::Frozen, None).await?;
        self.caller.deadline_us = Some(deadline_us);
        if is_copied {
            let queue = self.caller.inspect(&self.listed, 0).await?;
            while self.offset < queue.next {
                self.copy(&mut target, Import::Copy, queue.next).await?;
            }
            let bounds = (queue.min, self.offset);
            self.caller.import(&self.listed, &mut target, Import::Bounds, &[], bounds).await?;
            self.copy_state(&mut target, Import::State).await?;
            self.compare_start(&target, queue.min).await?;
        }
        // After the last import, so the replicas that are counted have all of the queue.
        self.check_target(&source, &target, uncopied).await?;
        self.caller.deadline_us = None;
        // promise: one-place
        self.step(Stage::Given, Some(&target)).await
    }

    /// A source that was restored, or elected although it was behind, gives offsets to other messages.
    async fn compare_copy(&self, target: &Target) -> Attempt<()> {
        let Some(last) = self.offset.checked_sub(1) else { return Ok(()) };
        if last < self.caller.inspect(&self.listed, 0).await?.next {
            let ExportedRun { run, .. } =
                self.caller.fetch(&self.listed, (last, last + 1), target.run_bytes).await?;
            let found = records(&run).flatten().find(|it| it.header.offset.get() == last);
            if found.is_none_or(|it| fnv1a(&it.header.message_id) == target.cursor.last_id()) {
                return Ok(());
            }
        }
        Err(failure(Status::Corrupt, "the source has lost messages that were copied"))
    }

    /// A target that is short of disk space lets a copy expire. And a source that restarts can have
    /// messages again that it had expired.
    async fn compare_start(&self, target: &Target, mut offset: u64) -> Attempt<()> {
        while offset < target.min {
            let fetched = self.caller.fetch(&self.listed, (offset, offset + 1), 1).await?;
            if !fetched.run.is_empty() {
                let text = format!("the copy has expired on broker {}", target.broker);
                return Err(failure(Status::Corrupt, text));
            }
            offset = fetched.next;
        }
        Ok(())
    }

    async fn catch_up(&mut self, target: &mut Target) -> Attempt<()> {
        let mut before = u64::MAX;
        loop {
            let queue = self.caller.inspect(&self.listed, 0).await?;
            let each = queue.bytes.div_ceil(queue.next.saturating_sub(queue.min).max(1));
            let left = queue.next.saturating_sub(self.offset.max(queue.min)).saturating_mul(each);
            let is_behind = left > std::mem::replace(&mut before, left);
            let reason = if is_behind { "a higher move_rate: the queue grows faster" } else { "" };
            self.report(left, reason).await?;
            while self.offset < queue.next {
                let bytes = self.copy(target, Import::Copy, queue.next).await?;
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
    async fn copy(&mut self, target: &mut Target, kind: Import, end: u64) -> Attempt<usize> {
        let ExportedRun { run, next, lost } =
            self.caller.fetch(&self.listed, (self.offset, end), target.run_bytes).await?;
        if lost > 0 {
            self.skip_corrupt(lost, format!("from offset {}", self.offset))?;
        }
        if records(&run).next().is_some() {
            self.caller.import(&self.listed, target, kind, &run, (0, 0)).await?;
        } else if kind == Import::Copy && lost == 0 && target.cursor.next() > 0 {
            // Retention has overtaken the copy. What lies before the gap goes too, because the gap
            // can hide tombstones.
            self.caller.import(&self.listed, target, Import::Bounds, &[], (next, next)).await?;
        }
        self.offset = next;
        Ok(run.len())
    }

    async fn copy_state(&self, target: &mut Target, kind: Import) -> Attempt<()> {
        let own = self.listed.shard();
        for shard in (own..self.listed.shards).chain(0..own) {
            let mut next = Some(StateKey::default());
            while let Some(from) = next {
                next = self.copy_page(target, kind, shard, from).await?;
            }
        }
        Ok(())
    }

    /// Returns where the next page begins. If the target lacks a group, the page is exported again,
    /// because that group may have been deleted.
    async fn copy_page(
        &self,
        target: &mut Target,
        kind: Import,
        shard: u16,
        from: StateKey,
    ) -> Attempt<Option<StateKey>> {
        let mut backoff = self.caller.backoff();
        loop {
            let response = self.caller.export_state(&self.listed, shard, from).await?;
            let page = response.read::<ExportStateAnswer<'_>>()?;
            let next = page.next().copied();
            if page.slices().is_none_or(|all| all.is_empty()) {
                return Ok(next);
            }
            match self.caller.import(&self.listed, target, kind, &response.table, (0, 0)).await {
                Err(failed) if failed.status == Status::UnknownGroup => {
                    backoff.pause().await;
                    if backoff.left_ms() == 0 {
                        return Err(failed);
                    }
                }
                imported => return imported.map(|()| next),
            }
        }
    }

    /// Passes on what the closed queue has got. Returns a durable state that the target has caught up with.
    async fn forward(&mut self, target: &mut Target) -> Attempt<InspectMoveAnswerArgs> {
        loop {
            let queue = self.caller.inspect(&self.listed, self.offset).await?;
            self.offset = queue.wanted_from;
            while self.offset < queue.wanted_to {
                let bytes = self.copy(target, Import::Tail, queue.wanted_to).await?;
                if names::is_per_shard(self.topic) {
                    self.throttle(bytes).await?;
                }
            }
            if self.offset >= queue.next {
                return Ok(queue);
            }
        }
    }

    async fn copy_timers(&mut self, target: &mut Target) -> Attempt<()> {
        let mut queue = self.forward(target).await?;
        // The scan would miss the timers that their commits set.
        while queue.delayed_transactions > 0 {
            self.report(0, &format!("open transactions: {}", queue.transactions)).await?;
            self.mover.link.sleep(TAIL_PAUSE_MS).await;
            queue = self.forward(target).await?;
        }
        if queue.delayed == 0 {
            return self.step(Stage::Forwarding, None).await;
        }
        let copied = (target.cursor.due_ms(), target.cursor.position());
        let mut next = Some(copied.max((self.listed.entry.cutoff_ms.saturating_add(1), 0)));
        while let Some(after) = next {
            let page = self.caller.export_timers(&self.listed, after, target.run_bytes).await?;
            if page.lost > 0 {
                // A corrupt record does not tell its queue.
                let place = format!("delayed ones of its shard, after log position {}", after.1);
                self.skip_corrupt(page.lost, place)?;
            }
            let run = page.run;
            next = page.next;
            // Not throttled: a message that falls due before the scan ends comes twice.
            if !run.is_empty() {
                self.caller.import(&self.listed, target, Import::Timers, &run, (0, 0)).await?;
            }
            self.forward(target).await?;
            self.report(0, "delayed messages that are being copied").await?;
        }
        self.step(Stage::Waiting, None).await
    }

    async fn await_timers(&mut self, target: &mut Target) -> Attempt<()> {
        let cutoff_ms = self.listed.entry.cutoff_ms;
        let (mut next, mut bytes) = (Some((i64::MIN, 0_u64)), target.run_bytes);
        while let Some(after) = next.filter(|(due_ms, _)| *due_ms <= cutoff_ms) {
            let run;
            ExportedRun { run, next, .. } =
                self.caller.export_timers(&self.listed, after, bytes).await?;
            bytes = target.run_bytes;
            if let Some(Ok(first)) = records(&run).next() {
                // Only this one is read again, until it is delivered.
                let position = first.header.position.get().saturating_sub(1);
                (next, bytes) = (Some((first.header.deliver_ms.get(), position)), 1);
                self.report(0, "delayed messages that are due soon (move_timer_lead)").await?;
                self.mover.link.sleep(TAIL_PAUSE_MS).await;
            }
            // After this, the deliveries that the scan has seen are durable.
            self.forward(target).await?;
        }
        self.step(Stage::Forwarding, None).await
    }

    async fn step(&mut self, next: Stage, target: Option<&Target>) -> Attempt<()> {
        self.caller.step(self.topic, &self.listed.entry, next, target).await?;
        self.listed.entry.stage = next;
        self.listed.entry.round += u32::from(next == Stage::Frozen);
        self.report_due_us = 0;
        self.reload().await
    }

    /// Takes over new settings. Fails if somebody else has changed the move.
    async fn reload(&mut self) -> Attempt<()> {
        let state = |it: &Listed| (it.entry.stage, it.entry.round);
        let listed = self.caller.list(self.topic, self.listed.entry.id).await?;
        let same = listed.filter(|it| state(it) == state(&self.listed));
        self.listed = same.ok_or_else(|| failure(Status::Fenced, "the move is at another step"))?;
        self.mover.at_once.set(self.listed.at_once);
        Ok(())
    }

    fn progress(&self, left_bytes: u64) -> ReportMoveArgs<'static> {
        let id = self.listed.entry.id;
        let lost = self.mover.skipped.borrow().get(&id).map_or(0, |all| all.values().sum());
        ReportMoveArgs { id, left_bytes, lost, ..Default::default() }
    }

    async fn report(&mut self, left_bytes: u64, waits_for: &str) -> Attempt<()> {
        if self.mover.link.now_us() < self.report_due_us {
            return Ok(());
        }
        self.caller.report(Some(waits_for), self.progress(left_bytes)).await?;
        self.report_due_us = self.mover.link.now_us() + REPORT_US;
        self.reload().await
    }

    /// Waits until these bytes are within the rate limit, or the limit changes.
    async fn throttle(&mut self, bytes: usize) -> Attempt<()> {
        let (Mover { link, paid_us, .. }, rate) = (self.mover, self.listed.rate);
        let Some(cost_us) = (bytes as u64 * 1_000_000).checked_div(rate) else { return Ok(()) };
        let until_us = paid_us.get().max(link.now_us().saturating_sub(BURST_US)) + cost_us;
        paid_us.set(until_us);
        while let left_us @ 1000.. = until_us.saturating_sub(link.now_us()) {
            link.sleep(left_us.min(REPORT_US) / 1000).await;
            if left_us > REPORT_US {
                let reloaded = self.reload().await;
                if reloaded.is_err() || self.listed.rate != rate {
                    paid_us.set(link.now_us());
                    return reloaded;
                }
            }
        }
        Ok(())
    }
}
