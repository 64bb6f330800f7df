//! The master's side of replication.
//!
//! All brokers with one name are a *replica set*: a master and its slaves. A slave replicates the
//! write units of each shard to the same positions (`follow`), and reports up to where they are
//! durable. A slave that has caught up is *in sync* (a *member*), and the master waits for all of
//! these: the log's *watermark* is their lowest durable end. Consumers see nothing above it, so
//! what they saw is on every replica that may become master.
//!
//! Invariants:
//! - a unit is sent when it is closed, so a slave can be ahead of its master's disk. That part is
//!   above the watermark: after a crash the master fetches it back (`scrub/tail.rs`), or the slave
//!   truncates it;
//! - the watermark never falls. A slave that has nearly caught up holds it back until it has the
//!   rest, and only then is in sync;
//! - the master sends nothing unrequested: each request of a slave is a credit for one response;
//! - with a controller, the master waits for all members that the controller knows ([`members`]);
//! - a slave whose disk is much slower than the others is left out (`outliers`);
//! - a learner gets the log as a slave does, and counts for nothing else ([`learners`]).

mod clock;
mod handover;
pub mod learners;
mod master_page;
pub mod members;
mod metadata;
pub(crate) mod minimum;
mod outliers;
mod pace;
pub(crate) mod repair_reads;
mod send;
mod slave;
pub(crate) mod truncate;
pub mod view;

pub use crate::log::{epochs, replica_page as page};

use crate::clock::wall_minus_mono_ms;
use crate::config::{InSyncSet, ReplicationConfig, ReplicationMode};
use crate::context::ShardContext;
use crate::context::checks::disk_full_reason;
use crate::context::role::ReplicationRole;
use crate::format::DataFormat;
use crate::interface::{ConnectionId, DiskError, LogBlock, Now, Outbox};
use crate::log::epochs::{Epoch, EpochHistory};
use crate::log::replica_page::ReplicaPageFile;
use crate::position::LogPosition;
use crate::replicate::clock::WitnessedClock;
use crate::replicate::handover::WritePause;
use crate::replicate::master_page::MasterReplicaPageWriter;
use crate::replicate::members::InSyncTracker;
use crate::replicate::metadata::slave_too_old_error;
use crate::replicate::outliers::DiskComparison;
use crate::replicate::repair_reads::RepairReadsForReplicas;
use crate::replicate::slave::{ConnectedSlave, SlaveSyncState};
use crate::replicate::view::{ShardReplicationView, SlaveView};
use crate::request::{ReplyTo, RequestResult, parse_table, request_error};
use ringmq_schema::error::Status;
use ringmq_schema::replicate::{
    ReplicateEpochs, ReplicateEpochsAnswer, ReplicateEpochsAnswerArgs, ReplicateFetch,
};
use std::collections::BTreeMap;
use std::rc::Rc;

/// A master with too few in-sync replicas withholds acknowledgements for this long: a slave
/// that restarts is back by then.
const GRACE_US: u64 = 1_000_000;
/// The grace period after a master's start, when its slaves have yet to find it.
const GRACE_AT_START_US: u64 = 2_000_000;
/// Readers are sent to the next slave after this time.
const READER_ROTATION_US: u64 = 1_000_000;
/// Maximum number of slaves of a master.
const SLAVES_MAX: usize = 8;
/// A master that stops waits this long for its slaves to get the last snapshot. Messages need no
/// such wait: a handover comes first.
const STOP_TIMEOUT_US: u64 = 2_000_000;

/// A master's side of replication for one shard: its slaves, its epochs and its replica page.
#[derive(Debug)]
pub(crate) struct MasterReplication {
    replica_page: MasterReplicaPageWriter,
    epochs: EpochHistory,
    /// A slave is not in sync before it has the first unit of the epoch, which ends here.
    epoch_record_end: LogPosition,
    /// Connected slaves, by replica number.
    slaves: BTreeMap<u32, ConnectedSlave>,
    /// Connected learners, by replica id.
    learners: BTreeMap<u64, ConnectedSlave>,
    /// The in-sync set that the controller sent last, if there is a controller.
    controller_in_sync_set: Option<InSyncTracker>,
    /// The only expected replica, while it joins that set. It does not count yet, but the master
    /// waits for it, so sends go on.
    joining_first_slave: Option<u32>,
    disks: DiskComparison,
    clock: WitnessedClock,
    /// The state of the slaves, for the controller.
    views: Vec<SlaveView>,
    /// Grows when the views change.
    views_version: u64,
    /// Until this time, the watermark is held back if too few replicas are in sync.
    grace_until_us: u64,
    next_read_id: u64,
    repair_reads: RepairReadsForReplicas,
    pause: Option<WritePause>,
    stopping_since_us: Option<u64>,
    /// See [`ShardReplicationView::has_resigned`].
    has_resigned: bool,
    /// Whether the master had its lease at the last step.
    had_lease: bool,
}

/// The replication status of one slave, for operators and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlaveState {
    /// The slave's number in the replica set.
    pub replica: u32,
    /// host:port.
    pub address: String,
    /// Whether the master waits for it.
    pub is_in_sync: bool,
    /// Bytes of the log that it does not have durably.
    pub behind_bytes: u64,
    /// For how long the slave has been behind, ms.
    pub behind_ms: u64,
}

impl MasterReplication {
    /// Starts `epoch` in a log that ended at its start. A shard that was never replicated has no
    /// page, and needs none until a slave connects.
    pub(crate) fn new(mut page: ReplicaPageFile, epoch: Epoch) -> Self {
        let epochs = &mut page.page.epochs;
        epochs.truncate(epoch.start);
        // A slave's log in which no unit is readable has epoch 0.
        if !page.exists
            && epoch.start > LogPosition::ZERO
            && let Some(number) = epoch.number.checked_sub(1)
        {
            epochs.begin(Epoch { number, id: 0, start: LogPosition::ZERO });
        }
        epochs.begin(epoch);
        let epochs = epochs.clone();
        MasterReplication {
            replica_page: MasterReplicaPageWriter::new(page),
            epochs,
            epoch_record_end: LogPosition::MAX,
            slaves: BTreeMap::new(),
            learners: BTreeMap::new(),
            controller_in_sync_set: None,
            joining_first_slave: None,
            disks: DiskComparison::default(),
            clock: WitnessedClock::default(),
            views: Vec::new(),
            views_version: 0,
            grace_until_us: 0,
            next_read_id: 0,
            repair_reads: RepairReadsForReplicas::default(),
            pause: None,
            stopping_since_us: None,
            has_resigned: false,
            had_lease: true,
        }
    }

    /// The epoch history of the log.
    pub(crate) fn epochs(&self) -> &EpochHistory {
        &self.epochs
    }

    /// Initializes the in-sync set from the election result, if this master was elected.
    pub(crate) fn init_in_sync_set(&mut self, settings: &ReplicationConfig, now: Now) {
        self.controller_in_sync_set =
            settings.elected.as_ref().map(|e| InSyncTracker::at_start(&e.in_sync, now));
    }

    /// Starts the grace period for slaves to connect, when the shard begins to serve.
    pub(crate) fn start_grace_period(&mut self, settings: &ReplicationConfig, now: Now) {
        // Slaves that are missing after an election will not be back soon.
        if self.has_minimum(settings) && settings.elected.is_none() {
            self.grace_until_us = now.mono_us + GRACE_AT_START_US;
        }
    }

    /// Whether the log was ever replicated, other than by learners.
    pub(crate) fn was_ever_replicated(&self) -> bool {
        self.replica_page.is_in_replica_set()
    }

    /// Whether a replica may be offline. Only a controller knows which there are.
    pub(crate) fn may_have_offline_replica(&self, settings: &ReplicationConfig, now: Now) -> bool {
        // The connection of a slave that is frozen or cut off stays open.
        let online =
            self.slaves.values().filter(|slave| !slave.has_timed_out(now, settings)).count();
        let others = self.replica_page.get().replica_numbers.len().checked_sub(1);
        others.is_none_or(|others| online < others)
    }

    /// Sets where the first record of the epoch ends.
    pub(crate) fn set_epoch_record_end(&mut self, end: LogPosition) {
        self.epoch_record_end = end;
    }

    /// Applies the in-sync set that the controller sent.
    pub(crate) fn update_in_sync(
        &mut self,
        cx: &ShardContext,
        from_controller: &InSyncSet,
        out: &mut Outbox,
    ) {
        let before = self.in_sync_count();
        let members = self
            .controller_in_sync_set
            .get_or_insert_with(|| InSyncTracker::at_start(from_controller, cx.now));
        members.update(from_controller, cx.now);
        if !self.replica_page.get().has_controller {
            // From here on this replica becomes master only by election.
            self.replica_page.get_mut().has_controller = true;
            self.store_replica_page(cx, out);
        }
        self.expect_in_sync_slaves(cx, out);
        self.update_sync_states(cx);
        if self.in_sync_count() < before && self.is_under_replicated(&cx.config.replication) {
            self.grace_until_us = cx.now.mono_us + GRACE_US;
        }
    }

    /// Persists the controller's list of replicas.
    pub(crate) fn persist_replica_list(
        &mut self,
        cx: &ShardContext,
        roster: &[u32],
        out: &mut Outbox,
    ) {
        if self.replica_page.get().replica_numbers != roster {
            self.replica_page.get_mut().replica_numbers = roster.to_vec();
            self.store_replica_page(cx, out);
        }
    }

    /// Whether this master may respond: without contact to its in-sync slaves, another broker may
    /// be master by now.
    pub(crate) fn has_lease(&self, settings: &ReplicationConfig, now: Now) -> bool {
        self.controller_in_sync_set
            .as_ref()
            .is_none_or(|members| members.is_lease_valid(now, settings))
    }

    /// Why this master serves only reads, if it does.
    #[inline]
    pub(crate) fn write_obstacle(&self, cx: &ShardContext) -> Option<&'static str> {
        if self.pause.is_some() {
            return Some(match self.was_ever_replicated() {
                true => "the master is handing over, and waits for its slaves to catch up",
                false => "the broker is stopping",
            });
        }
        (!self.has_lease(&cx.config.replication, cx.now)).then_some(
            "the master's lease has expired: an in-sync slave is offline or more than 1 s behind, \
             or another broker is the master now. It waits for its slaves until they respond, or \
             the controller removes them from the in-sync set",
        )
    }

    /// The master's state for the controller.
    pub(crate) fn controller_view(&self, cx: &ShardContext) -> ShardReplicationView {
        // No slave joins the in-sync set before a restart of this broker would wait for its
        // election, and expect that slave.
        let knows_controller = self.replica_page.is_durable();
        let settings = &cx.config.replication;
        ShardReplicationView {
            // Before its first unit is durable, the epoch may still be lost in a power failure.
            is_open: self.is_epoch_durable(cx),
            is_master: true,
            log_end: cx.log.progress().flushed().0,
            epoch: cx.log.epoch(),
            watermark: cx.replicated_end().0,
            promised_epoch: self.replica_page.get().promised_epoch,
            replica_id: self.replica_page.get().replica_id,
            in_sync_version: self
                .controller_in_sync_set
                .as_ref()
                .filter(|_| knows_controller)
                .map_or(0, |m| m.version),
            slaves: self.views.clone(),
            handover: self.handover_view(cx),
            has_resigned: self.has_resigned,
            is_lease_expired: !self.has_lease(settings, cx.now),
            is_lease_presumed: self
                .controller_in_sync_set
                .as_ref()
                .is_some_and(InSyncTracker::is_lease_presumed),
            known_replicas: self.replica_page.get().replica_numbers.clone(),
            is_disk_full: disk_full_reason(cx, 0).is_some(),
            is_disk_slow: self.should_yield_to_slaves(settings),
            expects_slaves: !self.replica_page.get().expected_replicas.is_empty(),
            min_in_sync: if self.has_minimum(settings) { settings.min_in_sync } else { 0 },
            ..ShardReplicationView::default()
        }
    }

    /// A number that changes whenever the controller must be notified immediately.
    pub(crate) fn view_version(&self, cx: &ShardContext) -> u64 {
        (self.views_version << 2)
            | (u64::from(self.replica_page.is_durable()) << 1)
            | u64::from(self.is_epoch_durable(cx))
    }

    fn is_epoch_durable(&self, cx: &ShardContext) -> bool {
        cx.log.progress().flushed() >= self.epoch_record_end
    }

    fn store_replica_page(&mut self, cx: &ShardContext, out: &mut Outbox) {
        let page = self.replica_page.get_mut();
        page.sync_replication = minimum::has_minimum(page, &cx.config.replication);
        self.replica_page.store(out);
    }

    /// Number of in-sync replicas, the master included.
    fn in_sync_count(&self) -> u32 {
        if let Some(members) = &self.controller_in_sync_set {
            return 1 + members.approved_count();
        }
        1 + self.slaves.values().filter(|slave| slave.sync_state == SlaveSyncState::InSync).count()
            as u32
    }

    /// Up to where all in-sync replicas have the log. The watermark stops here.
    pub(crate) fn watermark_limit(&self, cx: &ShardContext) -> LogPosition {
        if self.slaves.is_empty()
            && self.grace_until_us == 0
            && self.controller_in_sync_set.is_none()
        {
            return LogPosition::MAX;
        }
        let watermark = cx.log.progress().watermark();
        if self.is_under_replicated(&cx.config.replication) && cx.now.mono_us < self.grace_until_us
        {
            return watermark;
        }
        let waited_for =
            self.slaves.values().filter(|slave| slave.sync_state != SlaveSyncState::OutOfSync);
        let members =
            self.controller_in_sync_set.as_ref().and_then(InSyncTracker::min_flushed_position);
        let ends = waited_for.map(|slave| slave.flushed).chain(members);
        ends.map(|flushed| flushed.max(watermark)).min().unwrap_or(LogPosition::MAX)
    }

    /// First position that a slave still has to replicate, or a learner for which there is space.
    pub(crate) fn min_slave_position(&self, cx: &ShardContext) -> LogPosition {
        let slaves = self.slaves.values().map(|slave| slave.flushed);
        slaves.chain(self.position_kept_for_learners(cx)).min().unwrap_or(LogPosition::MAX)
    }

    /// An in-sync slave to redirect readers to, as name servers number it; slaves rotate. 0: there
    /// is none, or reading from slaves is off.
    pub(crate) fn preferred_read_slave(&self, settings: &ReplicationConfig, now: Now) -> u32 {
        if !settings.read_from_slaves {
            return 0;
        }
        let is_in_sync =
            |(_, slave): &(&u32, &ConnectedSlave)| slave.sync_state == SlaveSyncState::InSync;
        let members = self.slaves.iter().filter(is_in_sync);
        let members: Vec<u32> = members.map(|(replica, _)| *replica + 1).collect();
        let turn = (now.mono_us / READER_ROTATION_US) as usize;
        members.get(turn % members.len().max(1)).copied().unwrap_or(0)
    }

    /// The replication status of each connected slave.
    pub(crate) fn slave_states(&self, cx: &ShardContext) -> Vec<SlaveState> {
        let staged = cx.log.first_unstaged_position();
        let state = |(replica, slave): (&u32, &ConnectedSlave)| SlaveState {
            replica: *replica,
            address: slave.address.clone(),
            is_in_sync: self.is_in_sync(*replica),
            behind_bytes: staged.bytes_beyond(slave.flushed),
            behind_ms: slave.behind_us(cx.now.mono_us) / 1000,
        };
        self.slaves.iter().map(state).collect()
    }

    /// When the next step is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self, settings: &ReplicationConfig, now: Now) -> Option<u64> {
        let replicas = self.slaves.values().chain(self.learners.values());
        let heartbeats = replicas.filter_map(|slave| slave.next_deadline(settings));
        let members = self
            .controller_in_sync_set
            .as_ref()
            .and_then(|members| members.next_wake(now, settings));
        heartbeats
            .chain(members)
            .chain(Some(self.grace_until_us).filter(|until| *until > now.mono_us))
            .min()
    }

    /// Serves a slave's handshake: compares the epochs, and responds with the position from which
    /// it replicates.
    pub(crate) fn handle_handshake(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<ReplicateEpochs<'_>>(table)?;
        let log_id = cx.config.log_id;
        let max_format = DataFormat(request.format());
        if max_format < cx.config.format {
            return Err(slave_too_old_error(cx));
        }
        let learner = request.learner();
        if request.log_id() == 0 {
            self.check_slave_admission(cx, &request, reply_to.connection)?;
            let in_set = self.was_ever_replicated();
            cx.respond(reply_to, out, |fbb| {
                let args =
                    ReplicateEpochsAnswerArgs { log_id, in_set, learner, ..Default::default() };
                ReplicateEpochsAnswer::create(fbb, &args)
            });
            return Ok(());
        }
        if request.log_id() != log_id && learner {
            return Err(learners::other_log_error(cx, request.log_id()));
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
            return Err(request_error(Status::EpochMismatch, text));
        }
        self.check_slave_admission(cx, &request, reply_to.connection)?;
        self.replica_page.note_handshake(learner, out);
        if !self.replica_page.is_durable() {
            if !self.replica_page.try_defer_handshake(reply_to, table) {
                let text = "other slaves already wait for the replica page of this master";
                return Err(request_error(Status::Busy, text).with_retry_after_ms(1000));
            }
            if !self.replica_page.is_writing() {
                self.store_replica_page(cx, out);
            }
            return Ok(());
        }
        let epochs = EpochHistory::from_wire(request.epochs().iter().flatten().copied());
        let first = LogPosition(cx.log.start_position());
        let end = cx.log.closed_units_end();
        let common = self.epochs.common_prefix_end(end, &epochs, LogPosition(request.end()));
        let common = common.filter(|common| *common >= first);
        let from = common.unwrap_or(first);
        let anew = common.is_none();
        assert!(from <= end.max(first), "a slave continues within the master's log");
        let mut slave = ConnectedSlave::new(from, cx.now);
        slave.connection = reply_to.connection;
        (slave.replica_id, slave.max_format) = (request.replica_id(), max_format);
        slave.settings = metadata::parse_slave_settings(&request);
        slave.address = request.address().unwrap_or_default().to_owned();
        match learner {
            true => self.add_learner(slave),
            false => _ = self.slaves.insert(request.replica(), slave),
        }
        let epochs = self.epochs.to_wire().collect::<Vec<_>>();
        let waits = cx.config.replication.mode != ReplicationMode::Async;
        let end = send::replicable_log_end(cx).max(from).0;
        let from = from.0;
        let replicas = self.replicas_for_slaves(cx);
        cx.respond(reply_to, out, |fbb| {
            let replicas = replicas.map(|numbers| fbb.create_vector(&numbers));
            let epochs = Some(fbb.create_vector(&epochs));
            let args = ReplicateEpochsAnswerArgs {
                log_id,
                epochs,
                from,
                anew,
                waits,
                end,
                in_set: true,
                learner,
                replicas,
            };
            ReplicateEpochsAnswer::create(fbb, &args)
        });
        Ok(())
    }

    /// Continues or rejects the handshakes that waited for a write of the replica page.
    pub(crate) fn complete_page_write(
        &mut self,
        cx: &mut ShardContext,
        result: Result<(), DiskError>,
        out: &mut Outbox,
    ) {
        for (reply_to, table) in self.replica_page.complete_write(result.is_err(), out) {
            let handled = match &result {
                Ok(()) => self.handle_handshake(cx, reply_to, &table, out),
                Err(error) => {
                    let text = format!("the replica page of the master cannot be written: {error}");
                    Err(request_error(Status::NotReady, text).with_retry_after_ms(1000))
                }
            };
            if let Err(error) = handled {
                cx.reject(reply_to, &error, out);
            }
        }
    }

    /// Rejects a slave whose number is in use, or that exceeds the limit of slaves.
    fn check_slave_admission(
        &self,
        cx: &ShardContext,
        request: &ReplicateEpochs<'_>,
        connection: ConnectionId,
    ) -> RequestResult {
        if request.learner() {
            return self.check_learner_admission(request.replica_id());
        }
        let replica = request.replica();
        let before = self.slaves.get(&replica);
        let is_other = |slave: &&ConnectedSlave| {
            slave.replica_id != request.replica_id()
                && slave.connection != connection
                && !slave.has_timed_out(cx.now, &cx.config.replication)
        };
        if replica == cx.config.replication.replica_number || before.filter(is_other).is_some() {
            let text = format!(
                "another broker of replica set {} has the ID {replica}: give this one its own \
                 --broker-id",
                cx.config.broker
            );
            return Err(request_error(Status::Denied, text).with_retry_after_ms(1000));
        }
        if self.slaves.len() >= SLAVES_MAX && before.is_none() {
            let text = format!("a master has at most {SLAVES_MAX} slaves");
            return Err(request_error(Status::TooMany, text));
        }
        Ok(())
    }

    /// Records the slave's flushed position, and adds a credit for one response.
    pub(crate) fn handle_fetch(
        &mut self,
        cx: &ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
    ) -> RequestResult {
        let request = parse_table::<ReplicateFetch<'_>>(table)?;
        let mut all = self.slaves.values_mut().chain(self.learners.values_mut());
        let Some(slave) = all.find(|slave| slave.connection == reply_to.connection) else {
            let text = "a slave must send ReplicateEpochs first";
            return Err(request_error(Status::EpochMismatch, text));
        };
        let flushed = LogPosition(request.flushed());
        let end = cx.log.closed_units_end();
        if flushed > end {
            let text = format!("the slave's log ends at {flushed}, the master's at {end}");
            return Err(request_error(Status::EpochMismatch, text));
        }
        let has_written = flushed > slave.flushed;
        slave.record_ack(flushed, request.sent_us(), cx.now);
        if has_written {
            let write_us = u64::from(request.write_us());
            self.disks.record_slave_write(slave, request.sent_us(), write_us, cx.now.mono_us);
        }
        let wall_ms = Some(request.wall_ms()).filter(|ms| *ms != 0);
        slave.wall_offset_ms = wall_ms.map(|wall_ms| wall_minus_mono_ms(Now { wall_ms, ..cx.now }));
        slave.is_low_on_disk = request.under_pressure();
        slave.credits.push_back(reply_to);
        self.update_sync_states(cx);
        Ok(())
    }

    /// Decides which slaves the master waits for.
    fn update_sync_states(&mut self, cx: &ShardContext) {
        let settings = &cx.config.replication;
        let watermark = cx.log.progress().watermark();
        self.leave_out_slow_slaves(cx);
        let mut member_timed_out = false;
        for slave in self.slaves.values_mut() {
            member_timed_out |=
                slave.update_sync_state(watermark, self.epoch_record_end, cx.now, settings);
        }
        if let Some(members) = &mut self.controller_in_sync_set {
            self.slaves
                .iter()
                .for_each(|(replica, slave)| members.record_progress(*replica, slave));
            member_timed_out = false;
        }
        let views = self.current_views(cx);
        // A handover waits for the slaves' positions.
        if views != self.views || self.pause.is_some() {
            self.views = views;
            self.views_version += 1;
        }
        // Only a timeout starts the grace period: a slave that lags will not catch up within it.
        if member_timed_out && self.is_under_replicated(settings) {
            self.grace_until_us = cx.now.mono_us + GRACE_US;
        }
    }

    fn current_views(&self, cx: &ShardContext) -> Vec<SlaveView> {
        let in_sync = self.slaves.iter().map(|(replica, slave)| SlaveView {
            replica: *replica,
            id: slave.replica_id,
            is_caught_up: slave.sync_state == SlaveSyncState::InSync,
        });
        let stale = self
            .controller_in_sync_set
            .iter()
            .flat_map(|m| m.stale_members(cx.now, &cx.config.replication));
        let slow = self.slaves.iter().filter(|(_, slave)| slave.is_left_out);
        let slow = slow.map(|(replica, _)| *replica).filter(|replica| self.is_in_sync(*replica));
        let stale: Vec<u32> = stale.chain(slow).collect();
        let in_sync = in_sync.filter(|view| view.is_caught_up && !stale.contains(&view.replica));
        let out_of_sync =
            stale.iter().map(|replica| SlaveView { replica: *replica, id: 0, is_caught_up: false });
        in_sync.chain(out_of_sync).collect()
    }

    /// Removes the slave of a closed connection.
    pub(crate) fn close_connection(&mut self, cx: &ShardContext, connection: ConnectionId) {
        let before = self.in_sync_count();
        self.replica_page.drop_handshake(connection);
        self.learners.retain(|_, learner| learner.connection != connection);
        let members = &mut self.controller_in_sync_set;
        self.slaves.retain(|replica, slave| {
            let is_closed = slave.connection == connection;
            members
                .iter_mut()
                .filter(|_| is_closed)
                .for_each(|members| members.mark_disconnected(*replica));
            !is_closed
        });
        if self.in_sync_count() < before && self.is_under_replicated(&cx.config.replication) {
            self.grace_until_us = cx.now.mono_us + GRACE_US;
        }
    }

    /// Sends slaves what is new, and then learners.
    pub(crate) fn step(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        self.step_slaves(cx, out);
        self.send_to_learners(cx, out);
    }

    fn step_slaves(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        if self.slaves.is_empty() && self.controller_in_sync_set.is_none() {
            return;
        }
        self.update_sync_states(cx);
        self.expect_in_sync_slaves(cx, out);
        // Without a controller or an in-sync slave, the watermark is not persisted: an operator who
        // promotes another replica gives up what only this one has.
        if self.controller_in_sync_set.is_some() || self.in_sync_count() > 1 {
            self.replica_page.checkpoint_watermark(
                cx.replicated_end(),
                cx.stopping,
                cx.now.mono_us,
                out,
            );
        }
        let has_lease = self.has_lease(&cx.config.replication, cx.now);
        cx.metrics.leases_lost += u64::from(self.had_lease && !has_lease);
        self.had_lease = has_lease;
        if let ReplicationRole::Master { lacks_lease, .. } = &mut cx.role {
            *lacks_lease = !has_lease;
        }
        for slave in self.slaves.values_mut() {
            slave.send(cx, &mut self.next_read_id, out);
        }
    }

    /// Handles the result of a log read for a slave or for another replica's repair.
    pub(crate) fn complete_read(
        &mut self,
        cx: &mut ShardContext,
        read: u64,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        if let Some(ended) = self.repair_reads.complete_read(read, &result, &mut cx.frames, out) {
            if let Err((reply_to, error)) = ended {
                cx.reject(reply_to, &error, out);
            }
            return;
        }
        self.decide_if_learners_get_time(cx);
        let mut replicas = self.slaves.values_mut().chain(self.learners.values_mut());
        if let Some(slave) = replicas.find(|slave| slave.pending_read_id == Some(read)) {
            slave.complete_read(cx, result, out);
            slave.send(cx, &mut self.next_read_id, out);
        }
    }

    /// Serves another replica's request for a range of the log as it is on the disk.
    pub(crate) fn serve_repair_read(
        &mut self,
        cx: &ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        self.next_read_id += 1;
        let segment_at = |position: LogPosition| cx.log.segment_of(position.0);
        let end = cx.log.progress().written();
        self.repair_reads.start_read(self.next_read_id, reply_to, table, segment_at, end, out)
    }

    /// Whether a stopping shard should still wait for the replica page, or for in-sync slaves to get
    /// its last records. It would have to truncate those as a slave.
    pub(crate) fn should_delay_stop(&mut self, cx: &ShardContext) -> bool {
        let is_missing = cx.log.progress().watermark() < cx.log.progress().flushed();
        let since = *self.stopping_since_us.get_or_insert(cx.now.mono_us);
        let has_lease = self.has_lease(&cx.config.replication, cx.now);
        let delays = (is_missing && has_lease || self.replica_page.is_writing())
            && cx.now.mono_us < since + STOP_TIMEOUT_US;
        self.has_resigned |= !delays;
        delays
    }
}
