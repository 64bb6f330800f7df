//! Takes the moves of one broker through their steps.
//!
//! It has no I/O but its [`Link`], so the simulation runs it too. It keeps nothing that matters: after
//! any failure it, or the mover of the next master, goes on from what the two logs say.

use super::requests::{Attempt, Caller, Failure, Link, Listed, Target, failure};
use ringmq_schema::error::Status;
use ringmq_schema::moves::{ExportStateAnswer, Import, InspectMoveAnswerArgs, Stage, StateKey};
use ringmq_schema::names;
use ringmq_schema::placement::fnv1a;
use ringmq_schema::record::records;
use std::cell::Cell;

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
        Mover { link, broker: broker.to_owned(), paid_us: Cell::new(0), at_once: Cell::new(1) }
    }

    /// How many queues may be copied at a time, as the broker last said.
    pub fn at_once(&self) -> usize {
        self.at_once.get() as usize
    }

    /// Withdraws the failure of a move that only waits for its turn.
    pub async fn requeue(&self, id: u64) -> Result<(), Failure> {
        let caller = Caller { link: &self.link, source: &self.broker, deadline_us: None };
        caller.report(id, 0, None, false).await
    }

    /// Continues a move until it has ended. After a failure, it is to be called again.
    pub async fn advance(&self, topic: &str, id: u64) -> Result<(), Failure> {
        let caller = Caller { link: &self.link, source: &self.broker, deadline_us: None };
        let Some(listed) = caller.list(topic, id).await? else { return Ok(()) };
        self.at_once.set(listed.at_once);
        let mut run = Run { mover: self, caller, topic, listed, offset: 0, report_due_us: 0 };
        let Err(failed) = run.finish().await else { return Ok(()) };
        run.caller.deadline_us = None;
        let Some(listed) = run.caller.list(topic, id).await? else { return Ok(()) };
        run.listed = listed;
        run.thaw().await?;
        run.caller.report(id, run.listed.left_bytes, Some(&failed.reason), true).await?;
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
        self.caller.step(self.topic, &self.listed.entry, Stage::Done, None).await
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
        // Retries and dead letters have no order. All of them are forwarded as new messages.
        let is_copied = !names::is_per_shard(self.topic);
        if is_copied {
            self.offset = target.cursor.next();
            self.compare_copy(&target).await?;
            self.catch_up(&mut target).await?;
            self.copy_state(&mut target, Import::Probe).await?;
        }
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
        }
        self.caller.deadline_us = None;
        // promise: one-place
        self.step(Stage::Given, Some(&target)).await
    }

    /// A source that was restored, or elected although it was behind, gives offsets to other messages.
    async fn compare_copy(&self, target: &Target) -> Attempt<()> {
        let Some(last) = self.offset.checked_sub(1) else { return Ok(()) };
        if last < self.caller.inspect(&self.listed, 0).await?.next {
            let (run, _) =
                self.caller.fetch(&self.listed, (last, last + 1), target.run_bytes).await?;
            let found = records(&run).flatten().find(|it| it.header.offset.get() == last);
            if found.is_none_or(|it| fnv1a(&it.header.message_id) == target.cursor.last_id()) {
                return Ok(());
            }
        }
        Err(failure(Status::Corrupt, "the source has lost messages that were copied"))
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
        let (run, next) =
            self.caller.fetch(&self.listed, (self.offset, end), target.run_bytes).await?;
        if records(&run).next().is_some() {
            self.caller.import(&self.listed, target, kind, &run, (0, 0)).await?;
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
        if self.forward(target).await?.delayed == 0 {
            return self.step(Stage::Forwarding, None).await;
        }
        let copied = (target.cursor.due_ms(), target.cursor.position());
        let mut next = Some(copied.max((self.listed.entry.cutoff_ms.saturating_add(1), 0)));
        while let Some(after) = next {
            let run;
            (run, next) = self.caller.export_timers(&self.listed, after, target.run_bytes).await?;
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
            (run, next) = self.caller.export_timers(&self.listed, after, bytes).await?;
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

    async fn report(&mut self, left_bytes: u64, waits_for: &str) -> Attempt<()> {
        if self.mover.link.now_us() < self.report_due_us {
            return Ok(());
        }
        self.caller.report(self.listed.entry.id, left_bytes, Some(waits_for), false).await?;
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
