//! Copies of the log on other brokers, as their master sees them.
//!
//! All brokers with one name are a *set*: a master and its slaves. A slave copies the write units of
//! each shard to the same positions (`follow`), and says up to where it has them durably. A
//! slave that has everything is a *member*, and the master waits for all members: the log's
//! *watermark* is the lowest durable end of all of them. Consumers see nothing above it, so what
//! they saw is on every replica that may lead next.
//!
//! Invariants:
//! - a unit is sent when it is closed, so a slave can be ahead of its master's disk. That part is above
//!   the watermark: after a crash the master takes it back (`scrub/tail.rs`), or the slave truncates it;
//! - the watermark never falls. A slave that has nearly everything holds it until it has the rest,
//!   and only then becomes a member;
//! - the master sends nothing that was not asked for: each request of a slave is worth one answer;
//! - with a controller, the master waits for all members that the controller knows ([`members`]).

pub(crate) mod cut;
pub mod members;
mod news;
mod own_page;
pub(crate) mod ranges;
mod send;
mod slave;
pub mod view;

pub use crate::log::{epochs, replica_page as page};

use crate::config::{InSync, Replication, ShardConfig};
use crate::context::Context;
use crate::context::checks::lacks_disk;
use crate::context::role::Role;
use crate::format::Format;
use crate::log::epochs::{Epoch, Epochs};
use crate::log::replica_page::PageFile;
use crate::position::LogPosition;
use crate::replicate::members::Members;
use crate::replicate::news::too_old;
use crate::replicate::own_page::OwnPage;
use crate::replicate::ranges::Ranges;
use crate::replicate::slave::{Slave, Standing};
use crate::replicate::view::{SlaveView, View};
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{ConnectionId, DiskError, Memory, Now, Outbox};
use ringmq_schema::error::Status;
use ringmq_schema::produce::SendStatus;
use ringmq_schema::replicate::{
    ReplicateEpochs, ReplicateEpochsAnswer, ReplicateEpochsAnswerArgs, ReplicateFetch,
};
use std::collections::BTreeMap;
use std::rc::Rc;

/// A `sync_master` whose set is too small answers nothing for this long: a slave that restarts is
/// back by then.
const GRACE_US: u64 = 1_000_000;
/// The same after its start, when its slaves have yet to find it.
const GRACE_AT_START_US: u64 = 2_000_000;
/// Readers are sent to the next slave after this time.
const READER_TURN_US: u64 = 1_000_000;
/// Most slaves of a master.
const SLAVES_MAX: usize = 8;
/// A master that stops waits for its slaves for at most this long.
const STOP_US: u64 = 2_000_000;

/// A master's side of replication for one shard: its slaves, its epochs and its replica page.
#[derive(Debug)]
pub(crate) struct Replicas {
    page: OwnPage,
    epochs: Epochs,
    /// A slave is no member before it has the first unit of the epoch, which ends here.
    epoch_end: LogPosition,
    /// By replica number.
    slaves: BTreeMap<u32, Slave>,
    /// What the controller said last, if there is one.
    members: Option<Members>,
    /// What a controller has to know of the slaves.
    views: Vec<SlaveView>,
    /// Grows when the views change.
    news: u64,
    /// Until then the set may be smaller than it should be.
    grace_until_us: u64,
    next_read: u64,
    ranges: Ranges,
    stopping_us: Option<u64>,
    /// At the last step.
    has_had_lease: bool,
}

/// What is known of one slave, for people and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlaveState {
    /// Its number in the set.
    pub replica: u32,
    /// host:port.
    pub address: String,
    /// Whether the master waits for it.
    pub is_member: bool,
    /// Bytes of the log that it does not have durably.
    pub behind_bytes: u64,
    /// For how long it has lacked something, ms.
    pub behind_ms: u64,
}

impl Replicas {
    /// For a log that ended at `start` before this epoch. A shard that was never copied has no page,
    /// and needs none until a slave comes.
    pub(crate) fn new(mut page: PageFile, epoch: Epoch) -> Self {
        let epochs = &mut page.page.epochs;
        epochs.cut(epoch.start);
        // A slave's log in which no unit is readable has epoch 0.
        if !page.exists
            && epoch.start > LogPosition::ZERO
            && let Some(number) = epoch.number.checked_sub(1)
        {
            epochs.begin(Epoch { number, id: 0, start: LogPosition::ZERO });
        }
        epochs.begin(epoch);
        let epochs = epochs.clone();
        Replicas {
            page: OwnPage::new(page),
            epochs,
            epoch_end: LogPosition::MAX,
            slaves: BTreeMap::new(),
            members: None,
            views: Vec::new(),
            news: 0,
            grace_until_us: 0,
            next_read: 0,
            ranges: Ranges::default(),
            stopping_us: None,
            has_had_lease: true,
        }
    }

    /// The epochs of its log.
    pub(crate) fn epochs(&self) -> &Epochs {
        &self.epochs
    }

    /// If the shard was elected, its members are known.
    pub(crate) fn open(&mut self, settings: &Replication, now: Now) {
        self.members = settings.elected.as_ref().map(|e| Members::at_start(&e.in_sync, now));
    }

    /// The shard serves from here on.
    pub(crate) fn begin(&mut self, settings: &Replication, now: Now) {
        // Slaves that are missing after an election will not be back soon.
        if settings.waits && settings.elected.is_none() {
            self.grace_until_us = now.mono_us + GRACE_AT_START_US;
        }
    }

    /// Whether the log was ever copied.
    pub(crate) fn is_in_set(&self) -> bool {
        self.page.exists()
    }

    /// Whether a replica may be offline. Only a controller knows which there are.
    pub(crate) fn lacks_replica(&self, settings: &Replication, now: Now) -> bool {
        // The connection of a slave that is frozen or cut off stays open.
        let online = self.slaves.values().filter(|slave| !slave.is_silent(now, settings)).count();
        let others = self.page.get().roster.len().checked_sub(1);
        others.is_none_or(|others| online < others)
    }

    /// The first record of the epoch ends here.
    pub(crate) fn epoch_ends_at(&mut self, end: LogPosition) {
        self.epoch_end = end;
    }

    /// The controller says whom to wait for.
    pub(crate) fn told<M: Memory>(
        &mut self,
        cx: &Context<M>,
        told: &InSync,
        out: &mut Outbox<M::Block>,
    ) {
        let before = self.member_count();
        let members = self.members.get_or_insert_with(|| Members::at_start(told, cx.now));
        members.set(told, cx.now);
        if !self.page.get().is_governed {
            // From here on it does not lead by itself.
            self.page.get_mut().is_governed = true;
            self.store_page(cx, out);
        }
        self.judge(cx);
        if self.member_count() < before && self.is_too_small(&cx.config.replication) {
            self.grace_until_us = cx.now.mono_us + GRACE_US;
        }
    }

    /// The controller says which replicas there are.
    pub(crate) fn note_roster<M: Memory>(
        &mut self,
        cx: &Context<M>,
        roster: &[u32],
        out: &mut Outbox<M::Block>,
    ) {
        if self.page.get().roster != roster {
            self.page.get_mut().roster = roster.to_vec();
            self.store_page(cx, out);
        }
    }

    /// Whether it may answer: without contact to its members, another broker may lead by now.
    pub(crate) fn has_lease(&self, settings: &Replication, now: Now) -> bool {
        self.members.as_ref().is_none_or(|members| members.grant_lease(now, settings))
    }

    /// What a controller has to know.
    pub(crate) fn view<M: Memory>(&self, cx: &Context<M>) -> View {
        // No slave becomes a member before a restart of this broker would wait for its election.
        let knows_controller = self.page.is_durable();
        let settings = &cx.config.replication;
        View {
            // Before its first unit is durable, the epoch may still be lost with the power.
            is_open: self.has_begun(cx),
            leads: true,
            end: cx.log.ends().flushed().0,
            epoch: cx.log.epoch(),
            watermark: cx.common_end().0,
            promised: self.page.get().promised,
            replica_id: self.page.get().replica_id,
            told: self.members.as_ref().filter(|_| knows_controller).map_or(0, |m| m.number),
            slaves: self.views.clone(),
            lacks_lease: !self.has_lease(settings, cx.now),
            is_lease_presumed: self.members.as_ref().is_some_and(Members::is_lease_presumed),
            roster: self.page.get().roster.clone(),
            is_full: lacks_disk(cx, 0).is_some(),
            min_in_sync: if settings.waits { settings.min_in_sync } else { 0 },
            ..View::default()
        }
    }

    /// Changes when the controller must hear at once what has changed.
    pub(crate) fn news<M: Memory>(&self, cx: &Context<M>) -> u64 {
        self.news << 1 | u64::from(self.has_begun(cx))
    }

    fn has_begun<M: Memory>(&self, cx: &Context<M>) -> bool {
        cx.log.ends().flushed() >= self.epoch_end
    }

    fn store_page<M: Memory>(&mut self, cx: &Context<M>, out: &mut Outbox<M::Block>) {
        self.page.get_mut().waits = cx.config.replication.waits;
        self.page.store(out);
    }

    /// Number of members, the master included.
    fn member_count(&self) -> u32 {
        if let Some(members) = &self.members {
            return 1 + members.approved();
        }
        1 + self.slaves.values().filter(|slave| slave.standing == Standing::Member).count() as u32
    }

    fn is_too_small(&self, settings: &Replication) -> bool {
        settings.waits && self.member_count() < settings.min_in_sync
    }

    /// Up to where all members have the log. The watermark stops here.
    pub(crate) fn limit<M: Memory>(&self, cx: &Context<M>) -> LogPosition {
        if self.slaves.is_empty() && self.grace_until_us == 0 && self.members.is_none() {
            return LogPosition::MAX;
        }
        let watermark = cx.log.ends().watermark();
        if self.is_too_small(&cx.config.replication) && cx.now.mono_us < self.grace_until_us {
            return watermark;
        }
        let waited_for = self.slaves.values().filter(|slave| slave.standing != Standing::Behind);
        let members = self.members.as_ref().and_then(Members::flushed);
        let ends = waited_for.map(|slave| slave.flushed).chain(members);
        ends.map(|flushed| flushed.max(watermark)).min().unwrap_or(LogPosition::MAX)
    }

    /// Rejects messages that would be under-replicated, if the settings ask for that.
    #[inline(always)] // Each send passes here, and mostly only looks at the setting.
    pub(crate) fn check_minimum(&self, config: &ShardConfig) -> Handled {
        if config.replication.rejects { self.reject_below_minimum(config) } else { Ok(()) }
    }

    #[inline(never)]
    fn reject_below_minimum(&self, config: &ShardConfig) -> Handled {
        if !self.is_too_small(&config.replication) {
            return Ok(());
        }
        let text = format!(
            "replica set {} has {} in-sync replicas, and `min_in_sync` is {}: the message is not \
             stored (`reject_under_replicated`)",
            config.broker,
            self.member_count(),
            config.replication.min_in_sync
        );
        Err(Refuse { retry_after_ms: 100, ..refuse(Status::NotReady, text) })
    }

    /// How messages are acknowledged that all members have.
    pub(crate) fn status(&self, settings: &Replication) -> SendStatus {
        match self.is_too_small(settings) {
            true => SendStatus::SlaveNotAvailable,
            false => SendStatus::SendOk,
        }
    }

    /// First position that a slave still has to copy.
    pub(crate) fn needed_from(&self) -> LogPosition {
        self.slaves.values().map(|slave| slave.flushed).min().unwrap_or(LogPosition::MAX)
    }

    /// A slave that has everything that consumers may see, as name servers number it. They take turns.
    /// 0: there is none, or readers are not to be sent there.
    pub(crate) fn reader(&self, settings: &Replication, now: Now) -> u32 {
        if !settings.read_from_slaves {
            return 0;
        }
        let is_member = |(_, slave): &(&u32, &Slave)| slave.standing == Standing::Member;
        let members = self.slaves.iter().filter(is_member);
        let members: Vec<u32> = members.map(|(replica, _)| *replica + 1).collect();
        let turn = (now.mono_us / READER_TURN_US) as usize;
        members.get(turn % members.len().max(1)).copied().unwrap_or(0)
    }

    /// What is known of each slave.
    pub(crate) fn states<M: Memory>(&self, cx: &Context<M>) -> Vec<SlaveState> {
        let staged = cx.log.staged_to();
        let state = |(replica, slave): (&u32, &Slave)| SlaveState {
            replica: *replica,
            address: slave.address.clone(),
            is_member: match &self.members {
                Some(members) => members.is_approved(*replica),
                None => slave.standing == Standing::Member,
            },
            behind_bytes: staged.bytes_beyond(slave.flushed),
            behind_ms: slave.behind_us(cx.now.mono_us) / 1000,
        };
        self.slaves.iter().map(state).collect()
    }

    /// When the next step is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self, settings: &Replication, now: Now) -> Option<u64> {
        let beats = self.slaves.values().filter_map(|slave| slave.beat_due(settings));
        let members = self.members.as_ref().and_then(|members| members.next_wake(now, settings));
        beats
            .chain(members)
            .chain(Some(self.grace_until_us).filter(|until| *until > now.mono_us))
            .min()
    }

    /// A slave says what it has. The answer names the position from which it continues.
    pub(crate) fn greet<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<ReplicateEpochs<'_>>(table)?;
        let (log_id, reads) = (cx.config.log_id, Format(request.format()).max(Format::FIRST));
        if reads < cx.format {
            return Err(too_old(cx));
        }
        if request.log_id() == 0 {
            self.check_place(cx, &request, asker.connection)?;
            let in_set = self.is_in_set();
            cx.answer(asker, out, |fbb| {
                let args = ReplicateEpochsAnswerArgs { log_id, in_set, ..Default::default() };
                ReplicateEpochsAnswer::create(fbb, &args)
            });
            return Ok(());
        }
        if request.log_id() != log_id {
            let text = format!(
                "shard {} of broker {} has the log {log_id:016x}, not {:016x}. The slave's data \
                 directory may be the last copy of its messages: keep it. If the master lost its \
                 disk, promote the slave (with the controller: `ringmq cluster failover --to`); \
                 otherwise give the slave another, empty directory",
                cx.config.shard,
                cx.config.broker,
                request.log_id()
            );
            return Err(refuse(Status::EpochMismatch, text));
        }
        self.check_place(cx, &request, asker.connection)?;
        if !self.page.is_durable() {
            if !self.page.hold(asker, table) {
                let text = "other slaves already wait for the replica page of this master";
                return Err(Refuse { retry_after_ms: 1000, ..refuse(Status::Busy, text) });
            }
            if !self.page.is_written_now() {
                self.store_page(cx, out);
            }
            return Ok(());
        }
        let epochs = Epochs::read(request.epochs().iter().flatten().copied());
        let (first, end) = (LogPosition(cx.log.first()), cx.log.closed_to());
        let common = self.epochs.common(end, &epochs, LogPosition(request.end()));
        let common = common.filter(|common| *common >= first);
        let (from, anew) = (common.unwrap_or(first), common.is_none());
        assert!(from <= end.max(first), "a slave continues within the master's log");
        let mut slave = Slave::new(from, cx.now);
        slave.connection = asker.connection;
        (slave.id, slave.reads) = (request.replica_id(), reads);
        slave.settings = news::settings_of(&request);
        slave.address = request.address().unwrap_or_default().to_owned();
        self.slaves.insert(request.replica(), slave);
        let (epochs, waits) = (self.epochs.sent().collect::<Vec<_>>(), cx.config.replication.waits);
        let (from, end) = (from.0, send::send_end(cx).max(from).0);
        cx.answer(asker, out, |fbb| {
            let epochs = Some(fbb.create_vector(&epochs));
            let args =
                ReplicateEpochsAnswerArgs { log_id, epochs, from, anew, waits, end, in_set: true };
            ReplicateEpochsAnswer::create(fbb, &args)
        });
        Ok(())
    }

    /// The replica page was written, or could not be: slaves that waited for it are answered.
    pub(crate) fn page_written<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        result: Result<(), DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        for (asker, table) in self.page.written(result.is_err(), out) {
            let handled = match &result {
                Ok(()) => self.greet(cx, asker, &table, out),
                Err(error) => {
                    let text = format!("the replica page of the master cannot be written: {error}");
                    Err(Refuse { retry_after_ms: 1000, ..refuse(Status::NotReady, text) })
                }
            };
            if let Err(refused) = handled {
                cx.refuse(asker, &refused, out);
            }
        }
    }

    /// Refuses a slave whose number another one has.
    fn check_place<M: Memory>(
        &self,
        cx: &Context<M>,
        request: &ReplicateEpochs<'_>,
        connection: ConnectionId,
    ) -> Handled {
        let replica = request.replica();
        let before = self.slaves.get(&replica);
        let is_other = |slave: &&Slave| {
            slave.id != request.replica_id()
                && slave.connection != connection
                && !slave.is_silent(cx.now, &cx.config.replication)
        };
        if replica == cx.config.replication.replica || before.filter(is_other).is_some() {
            let text = format!(
                "another broker of replica set {} has the ID {replica}: give this one its own \
                 --broker-id",
                cx.config.broker
            );
            return Err(Refuse { retry_after_ms: 1000, ..refuse(Status::Denied, text) });
        }
        if self.slaves.len() >= SLAVES_MAX && before.is_none() {
            let text = format!("a master has at most {SLAVES_MAX} slaves");
            return Err(refuse(Status::TooMany, text));
        }
        Ok(())
    }

    /// A slave takes one more answer, and says what it has.
    pub(crate) fn fetch<M: Memory>(
        &mut self,
        cx: &Context<M>,
        asker: ReplyTo,
        table: &[u8],
    ) -> Handled {
        let request = read::<ReplicateFetch<'_>>(table)?;
        let mut all = self.slaves.values_mut();
        let Some(slave) = all.find(|slave| slave.connection == asker.connection) else {
            let text = "a slave must send ReplicateEpochs first";
            return Err(refuse(Status::EpochMismatch, text));
        };
        let (has, end) = (LogPosition(request.flushed()), cx.log.closed_to());
        if has > end {
            let text = format!("the slave's log ends at {has}, the master's at {end}");
            return Err(refuse(Status::EpochMismatch, text));
        }
        slave.acknowledged(has, request.sent_us(), cx.now);
        slave.is_under_pressure = request.under_pressure();
        slave.credits.push_back(asker);
        self.judge(cx);
        Ok(())
    }

    /// Decides which slaves the master waits for.
    fn judge<M: Memory>(&mut self, cx: &Context<M>) {
        let settings = &cx.config.replication;
        let ends = (cx.log.ends().watermark(), self.epoch_end);
        let mut is_missed = false;
        for slave in self.slaves.values_mut() {
            is_missed |= slave.judge(ends, cx.now, settings);
        }
        if let Some(members) = &mut self.members {
            self.slaves.iter().for_each(|(replica, slave)| members.note(*replica, slave));
            is_missed = false;
        }
        let views = self.views_now(cx);
        if views != self.views {
            self.views = views;
            self.news += 1;
        }
        // One that only lags will not be back within a moment.
        if is_missed && self.is_too_small(settings) {
            self.grace_until_us = cx.now.mono_us + GRACE_US;
        }
    }

    fn views_now<M: Memory>(&self, cx: &Context<M>) -> Vec<SlaveView> {
        let whole = self.slaves.iter().map(|(replica, slave)| SlaveView {
            replica: *replica,
            id: slave.id,
            is_whole: slave.standing == Standing::Member,
        });
        let gone = self.members.iter().flat_map(|m| m.gone(cx.now, &cx.config.replication));
        let gone: Vec<u32> = gone.collect();
        let whole = whole.filter(|view| view.is_whole && !gone.contains(&view.replica));
        let lacking =
            gone.iter().map(|replica| SlaveView { replica: *replica, id: 0, is_whole: false });
        whole.chain(lacking).collect()
    }

    /// A connection was closed.
    pub(crate) fn close<M: Memory>(&mut self, cx: &Context<M>, connection: ConnectionId) {
        let before = self.member_count();
        self.page.close(connection);
        let members = &mut self.members;
        self.slaves.retain(|replica, slave| {
            let is_its = slave.connection == connection;
            members.iter_mut().filter(|_| is_its).for_each(|members| members.lose(*replica));
            !is_its
        });
        if self.member_count() < before && self.is_too_small(&cx.config.replication) {
            self.grace_until_us = cx.now.mono_us + GRACE_US;
        }
    }

    /// Sends slaves what is new.
    pub(crate) fn step<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        if self.slaves.is_empty() && self.members.is_none() {
            return;
        }
        self.judge(cx);
        // What a master without a controller has alone is given up by the operator who promotes another.
        if self.members.is_some() || self.member_count() > 1 {
            self.page.note_watermark((cx.common_end(), cx.stopping), cx.now.mono_us, out);
        }
        let has_lease = self.has_lease(&cx.config.replication, cx.now);
        cx.figures.leases_lost += u64::from(self.has_had_lease && !has_lease);
        self.has_had_lease = has_lease;
        if let Role::Master { lacks_lease, .. } = &mut cx.role {
            *lacks_lease = !has_lease;
        }
        for slave in self.slaves.values_mut() {
            slave.send(cx, &mut self.next_read, out);
        }
    }

    /// A part of the log was read for a slave, or could not be.
    pub(crate) fn read_ended<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        read: u64,
        result: Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        if let Some(ended) = self.ranges.read_ended(read, &result, &mut cx.frames, out) {
            if let Err((asker, refused)) = ended {
                cx.refuse(asker, &refused, out);
            }
            return;
        }
        if let Some(slave) = self.slaves.values_mut().find(|slave| slave.read == Some(read)) {
            slave.read_ended(cx, result, out);
            slave.send(cx, &mut self.next_read, out);
        }
    }

    /// Another replica asks for a range of the log as it is on the disk.
    pub(crate) fn read_range<M: Memory>(
        &mut self,
        cx: &Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        self.next_read += 1;
        let segment_at = |position: LogPosition| cx.log.segment_of(position.0);
        let end = cx.log.ends().written();
        self.ranges.ask((self.next_read, asker), table, segment_at, end, out)
    }

    /// The shard stops: whether members still lack something and may get it soon.
    pub(crate) fn hold_stop<M: Memory>(&mut self, cx: &Context<M>) -> bool {
        let is_missing = cx.log.ends().watermark() < cx.log.ends().flushed();
        let since = *self.stopping_us.get_or_insert(cx.now.mono_us);
        let has_lease = self.has_lease(&cx.config.replication, cx.now);
        (is_missing && has_lease || self.page.is_written_now()) && cx.now.mono_us < since + STOP_US
    }
}
