//! A shard of a slave: it replicates the log of its master, unit by unit, to the same positions.
//!
//! A slave that is promoted opens the same files as a [`Shard`](crate::Shard), and hands it
//! [`StandbyTables`] in place of their replay. Until then readers are served from tables that follow
//! the log (`readers`).
//!
//! | part | what it does |
//! |---|---|
//! | `open` | finds the end of the log, or truncates it first |
//! | `master_protocol` | queries the master, and decides where to continue |
//! | `truncate` | truncates a short tail without reopening |
//! | `metadata` | applies the format of the log and the settings of the replica set |
//! | `append` | verifies units and hands them to the device |
//! | `apply` | applies units to the tables, once all replicas have them |
//! | `readers` | keeps those tables, and serves readers from them |
//! | `serve` | handles requests |
//! | `learner` | knows up to when a learner's log is complete |
//! | `promise` | rejects masters that were replaced |
//! | `transit` | notices that responses arrive late |
//!
//! Invariants:
//! - it writes nothing of its own into the log;
//! - a unit is fully verified, with its payloads, before it is written, and adjoins what is there.
//!   Only a range that the master declares corrupt is written as it is, for its intact records;
//! - every write is durable by itself, and only then reported to the master;
//! - nothing is truncated before the replica page says so durably. After a crash, the next start
//!   resumes the truncation.

mod append;
mod apply;
mod learner;
mod master_protocol;
mod metadata;
mod open;
mod promise;
mod readers;
mod serve;
mod transit;
mod truncate;

pub use truncate::DivergedTail;

use crate::config::{HostStats, ShardConfig, ShardMetrics};
use crate::follow::append::ReplicatedWriteQueue;
use crate::follow::apply::ApplyQueue;
use crate::follow::learner::LearnerProgress;
use crate::follow::promise::{EpochPromise, GrantedLease};
use crate::follow::readers::ReadOnlyShard;
use crate::follow::transit::TransitDelay;
use crate::hole::PunchedSegmentHoles;
use crate::interface::{Action, DiskError, Input, Now, Outbox};
use crate::log::Segment;
use crate::log::epochs::EpochKey;
use crate::log::replica_page::{PAGE_WRITE_INTERVAL_US, PendingTruncation, ReplicaPageFile};
use crate::position::LogPosition;
use crate::replicate::repair_reads::RepairReadsForReplicas;
use crate::request::ReplyTo;
use crate::state::standby::StandbyTables;
use ringmq_schema::build::FrameBuilder;
use std::collections::VecDeque;

/// Backoff before retrying to create a segment.
const SEGMENT_RETRY_US: u64 = 1_000_000;
/// The slave reconnects if its master sends nothing for this long.
const MASTER_TIMEOUT_US: u64 = 3_000_000;

/// The state of a slave's connection to its master.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MasterLinkState {
    /// There is no connection.
    Disconnected,
    /// The master was asked where to continue.
    Handshaking,
    /// The master's epochs are being written to the replica page: units of an epoch that the page
    /// does not list would be truncated after a crash.
    StoringEpochs,
    /// The master sends the log.
    Replicating,
    /// The log must be truncated before anything else.
    Truncating,
}

/// The log positions that the master last reported.
#[derive(Debug, Clone, Copy, Default)]
struct MasterProgress {
    last_heard_us: u64,
    end: LogPosition,
    watermark: LogPosition,
    /// Where the master's log begins.
    log_start: Option<LogPosition>,
}

/// One shard of a slave: it replicates its master's log, and serves reads from it.
pub struct SlaveShard {
    config: ShardConfig,
    now: Now,
    opened_us: u64,
    page: ReplicaPageFile,
    page_in_flight: bool,
    /// The replica page changed during its write, and must be written again at once.
    page_dirty: bool,
    /// `durable` and `watermark` of the page that is being written, and of the last one that was.
    page_positions: [(LogPosition, LogPosition); 2],
    promises: EpochPromise,
    /// `None`: a slave.
    learner: Option<LearnerProgress>,
    /// It was the master before this start, may have lost what was not durable, and has nothing of
    /// another master yet.
    has_crashed: bool,
    /// An incomplete write follows the end of the log. It is truncated once a master has no more
    /// use for it.
    has_torn_tail: bool,
    /// Nothing followed the end of the log when it was opened, so a promotion need not look there.
    has_clean_end: bool,
    /// Since the truncation was scheduled, the connection has lasted and no input was dropped.
    may_truncate_in_place: bool,
    /// Where the log of the last master ended at the handshake, unless an earlier such end was
    /// reached.
    catch_up_to: Option<LogPosition>,
    /// When a master last sent a part of the log or a heartbeat.
    served_us: u64,
    disk_has_space: bool,
    lease: GrantedLease,
    transit: TransitDelay,
    page_due_us: u64,
    segments: VecDeque<Segment>,
    /// When to retry creating a segment.
    segment_retry_us: Option<u64>,
    /// Why the segment could not be created.
    segment_failure: Option<String>,
    /// End of the log received from the master.
    received_end: LogPosition,
    /// Epoch of the last unit before `received_end`.
    epoch: u32,
    /// The epoch of the last unit at the start, by which a log without a page is recognised.
    recovered_epoch: Option<EpochKey>,
    writes: ReplicatedWriteQueue,
    apply_queue: ApplyQueue,
    /// The tables from which reads are served. They also write the indexes.
    readers: ReadOnlyShard,
    /// Holes of the master that are yet to be punched here, and the end of the record that says so.
    holes: VecDeque<(LogPosition, PunchedSegmentHoles)>,
    /// Ranges of holes that are to be punched.
    punches: VecDeque<(u64, u64)>,
    /// The master has nothing before the second position. This applies once the log is durable up
    /// to the first.
    master_start: Option<(LogPosition, LogPosition)>,
    link: MasterLinkState,
    master: MasterProgress,
    /// The last time at which the slave was caught up, in `Now::mono_us`.
    caught_up_us: u64,
    last_step_us: u64,
    /// Responses received since this slave was last certain that its master gets its
    /// acknowledgements.
    responses_since_confirmed: usize,
    /// The slave was paused or is new, and its master may have continued without it.
    is_in_doubt: bool,
    /// The doubt ends when the log is durable up to here.
    doubt_ends_at: Option<LogPosition>,
    correlation: u64,
    next_read: u64,
    repair_reads: RepairReadsForReplicas,
    frames: FrameBuilder,
    metrics: ShardMetrics,
    failed: Option<String>,
    stopping: bool,
    stopped: bool,
}

impl std::fmt::Debug for SlaveShard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SlaveShard")
            .field("shard", &self.config.shard)
            .field("received_end", &self.received_end)
            .field("link", &self.link)
            .finish_non_exhaustive()
    }
}

impl SlaveShard {
    /// Handles one `input` at `now` and adds the resulting actions to `out`.
    pub fn handle(&mut self, now: Now, input: Input<'_>, out: &mut Outbox) {
        let paused_us = now.mono_us.saturating_sub(self.last_step_us);
        if self.link == MasterLinkState::Replicating
            && paused_us > self.config.replication.slave_silence_ms_max * 1000
        {
            (self.is_in_doubt, self.responses_since_confirmed, self.doubt_ends_at) =
                (true, 0, None);
        }
        (self.now, self.last_step_us) = (now, now.mono_us);
        match input {
            Input::Request { connection, frame } | Input::LateRequest { connection, frame, .. } => {
                self.serve(ReplyTo::from_frame(connection, &frame), frame, out);
            }
            Input::GuardedRequest { connection, frame, caller, .. } => {
                self.authorize_and_serve(
                    ReplyTo::from_frame(connection, &frame),
                    frame,
                    caller,
                    out,
                );
            }
            Input::MasterConnected => self.send_handshake(out),
            Input::MasterDisconnected => self.on_disconnected(),
            Input::MasterIsSending if self.link == MasterLinkState::Replicating => {
                (self.master.last_heard_us, self.served_us) = (now.mono_us, now.mono_us);
            }
            Input::FromMaster { frame } => self.handle_master_response(&frame, out),
            Input::Written { write, result: Ok(()) } => self.on_write_complete(write, out),
            Input::Written { result: Err(error), .. } | Input::DiskFailed { error } => {
                self.fail(&error);
            }
            Input::SegmentReady { base, result } => self.on_segment_ready(base, result, out),
            Input::IndexWritten { base, result } => self.readers.on_index_written(base, result),
            Input::PageWritten { result: Ok(()) } => self.on_replica_page_written(out),
            Input::Promise { epoch, may_lose } => self.promise_epoch(epoch, may_lose, out),
            Input::PageWritten { result: Err(error) } => self.fail(&error),
            Input::Read { read, result } | Input::IndexRead { read, result } => {
                self.on_read_complete(read, result, out);
            }
            Input::ReplicaResponse { .. } | Input::RepairWritten { .. }
                if self.link == MasterLinkState::Truncating =>
            {
                self.may_truncate_in_place = false;
            }
            Input::ReplicaResponse { result } => self.readers.on_repair_response(result, out),
            Input::RepairWritten { result } => self.readers.on_repair_written(result, out),
            Input::ConnectionClosed { connection } => self.readers.close_connection(connection),
            Input::CanTransfer(can) => self.readers.set_file_to_socket_enabled(can),
            Input::DurableWritesOnDisk(has) => self.readers.set_durable_writes_on_disk(has),
            Input::Settings(new) => {
                self.config.apply_live_settings(&new);
                self.readers.apply_live_settings(&new);
            }
            Input::DiskHasSpace(has_space) => self.disk_has_space = has_space,
            Input::SpareMemory(_) => {}
            Input::Roster(roster) => {
                if self.page.page.replica_numbers != roster {
                    self.page.page.replica_numbers = roster.to_vec();
                    self.write_replica_page(out);
                }
            }
            Input::Punched { .. } => _ = self.punches.pop_front(),
            Input::Stop => {
                self.stopping = true;
                // The disk may have no space for the rest. The master still has it.
                self.received_end = self.writes.drop_unsubmitted(self.received_end);
                self.readers.stop(out);
            }
            Input::Connected { .. }
            | Input::Authenticated { .. }
            | Input::Synced { .. }
            | Input::RingReady { .. }
            | Input::Staged { .. }
            | Input::Peer { .. }
            | Input::Routes(_)
            | Input::ChangeSettings(_)
            | Input::InSync(_)
            | Input::Handover(_)
            | Input::MasterIsSending
            | Input::FunctionsConfirmed(_)
            | Input::CatchUp(_)
            | Input::ReplacesLostLog
            | Input::TurnEnd => {}
            Input::Tick => {
                self.step(out);
                return self.readers.step_filter_functions(out);
            }
        }
        self.step(out);
    }

    /// Runs the pending work: applying units, retention, holes, the replica page, reads and
    /// timeouts.
    fn step(&mut self, out: &mut Outbox) {
        if self.failed.is_none() {
            self.retry_segment(out);
            self.apply_to_watermark(out);
            self.delete_segments_master_deleted(out);
            self.punch_holes(out);
            self.write_replica_page_if_due(out);
        }
        self.readers.step(self.now, self.link == MasterLinkState::Replicating, out);
        if self.readers.take_reopen_request() {
            let reason =
                "a corrupt range was repaired and must be reloaded for consumers".to_owned();
            out.actions.push(Action::Reopen { reason });
        }
        if self.link == MasterLinkState::Replicating && self.writes.len() >= self.credits() {
            // The master has no credits until this disk completes a write, so its silence is
            // expected.
            (self.master.last_heard_us, self.served_us) = (self.now.mono_us, self.now.mono_us);
        }
        let is_linked =
            matches!(self.link, MasterLinkState::Handshaking | MasterLinkState::Replicating);
        if is_linked && self.now.mono_us >= self.master.last_heard_us + MASTER_TIMEOUT_US {
            self.on_disconnected();
            out.actions.push(Action::DisconnectMaster {
                reason: "the master is not responding".to_owned(),
            });
        }
        if self.stopping && !self.stopped && self.is_fully_persisted() {
            self.stopped = true;
            out.actions.push(Action::Stopped);
        }
    }

    /// Whether all writes have completed, and the replica page records the end of the log.
    fn is_fully_persisted(&self) -> bool {
        let is_written =
            self.writes.is_empty() && self.readers.has_no_index_write() && !self.page_in_flight;
        self.failed.is_some() || is_written && !self.is_replica_page_stale()
    }

    fn is_replica_page_stale(&self) -> bool {
        let page = &self.page.page;
        page.durable != self.writes.flushed()
            || page.watermark < self.watermark()
            || page.learner != self.learner_checkpoint()
    }

    /// The highest watermark that this replica has known, capped by what it had flushed.
    fn watermark(&self) -> LogPosition {
        self.master.watermark.min(self.writes.flushed()).max(self.page.page.watermark)
    }

    fn write_replica_page_if_due(&mut self, out: &mut Outbox) {
        let after_gap = self.writes.durable_end_after_gap();
        let durable = after_gap.unwrap_or(self.writes.flushed());
        let is_due = after_gap.is_some()
            || self.stopping && self.writes.is_empty()
            || self.now.mono_us >= self.page_due_us;
        let watermark = self.master.watermark.min(durable).max(self.page.page.watermark);
        let page = &self.page.page;
        let learner = self.learner_checkpoint();
        let is_known =
            (durable, watermark, learner) == (page.durable, page.watermark, page.learner);
        if self.page_in_flight || !is_due || is_known {
            return;
        }
        (self.page.page.durable, self.page.page.watermark) = (durable, watermark);
        self.page.page.learner = learner;
        self.write_replica_page(out);
    }

    fn write_replica_page(&mut self, out: &mut Outbox) {
        if self.page_in_flight {
            self.page_dirty = true;
            return;
        }
        let (block, bytes) = self.page.next_block_to_write();
        self.page_in_flight = true;
        self.page_positions[0] = (self.page.page.durable, self.page.page.watermark);
        self.promises.epoch_being_written = self.page.page.promised_epoch;
        self.page_due_us = self.now.mono_us + PAGE_WRITE_INTERVAL_US;
        out.actions.push(Action::WritePage { block, bytes });
    }

    /// Continues after the replica page has become durable.
    fn on_replica_page_written(&mut self, out: &mut Outbox) {
        self.page_in_flight = false;
        assert!(
            self.promises.epoch_being_written >= self.promises.durable_epoch,
            "promised epochs never fall"
        );
        self.page_positions[1] = self.page_positions[0];
        self.writes.complete_gaps(self.page_positions[1].0);
        self.promises.durable_epoch = self.promises.epoch_being_written;
        self.ack_durable_to_master(out);
        if std::mem::take(&mut self.page_dirty) {
            return self.write_replica_page(out);
        }
        match self.link {
            MasterLinkState::Truncating => {
                assert_ne!(
                    self.page.page.truncation,
                    PendingTruncation::None,
                    "the page records the truncation"
                );
                let reason = match self.page.page.truncation
                    == PendingTruncation::Truncate(self.received_end.0)
                {
                    true => "an incomplete write is truncated",
                    false => "its log has diverged from the master's",
                };
                out.actions.push(Action::Reopen { reason: reason.to_owned() });
            }
            MasterLinkState::StoringEpochs => self.start_replicating(out),
            MasterLinkState::Disconnected
            | MasterLinkState::Handshaking
            | MasterLinkState::Replicating => {}
        }
    }

    /// Deletes the segments that the master has deleted.
    fn delete_segments_master_deleted(&mut self, out: &mut Outbox) {
        let kept_end = self.writes.flushed().min(self.end_kept_by_promotion());
        let Some((_, first)) = self.master_start.filter(|(end, _)| *end <= kept_end) else {
            return;
        };
        while let Some(segment) = self.segments.front().copied().filter(|s| s.range().end <= first)
            && self.segments.len() > 1
        {
            if !self.readers.try_retire_segment(&segment) {
                return;
            }
            self.segments.pop_front();
            self.holes.retain(|(_, hole)| hole.base != segment.base);
            self.metrics.segments_retired += 1;
            out.actions.push(Action::RetireSegment { base: segment.base });
        }
        self.master_start = None;
    }

    /// Punches the holes of the master, whose records all replicas have. The next start must know that
    /// they are no torn tail, replay their records, and find the index of their segment.
    fn punch_holes(&mut self, out: &mut Outbox) {
        if !self.punches.is_empty() {
            return;
        }
        let (durable, watermark) = self.page_positions[1];
        let watermark = watermark.min(self.end_kept_by_promotion());
        let readers = &self.readers;
        let is_due = |(end, hole): &mut (LogPosition, PunchedSegmentHoles)| {
            let is_durable =
                hole.freed_ranges.iter().all(|&(at, bytes)| LogPosition(at) + bytes <= durable);
            is_durable && *end <= watermark && readers.has_index(hole.base)
        };
        let Some((_, hole)) = self.holes.pop_front_if(is_due) else { return };
        if self.segments.iter().any(|segment| segment.base == hole.base) {
            let punch = |&(position, bytes): &(u64, u64)| Action::PunchHole { position, bytes };
            out.actions.extend(hole.freed_ranges.iter().map(punch));
            self.punches = hole.freed_ranges.into();
        }
    }

    fn fail(&mut self, error: &DiskError) {
        let reason = self.failed.get_or_insert(error.to_string());
        self.readers.fail(reason);
    }

    /// When the next `Tick` is due at the latest, in `Now::mono_us`.
    pub fn next_wake(&self) -> Option<u64> {
        let has_page =
            self.is_replica_page_stale() && !self.page_in_flight && self.failed.is_none();
        let page = has_page.then_some(self.page_due_us);
        let own =
            page.into_iter().chain(self.segment_retry_us).chain(self.master_silence_deadline_us());
        // Without a step, the wait for a long response would look like a pause of this process.
        let awake = (self.link == MasterLinkState::Replicating)
            .then(|| self.last_step_us + self.config.replication.slave_silence_ms_max * 500);
        own.chain(awake).chain(self.readers.next_wake()).min()
    }

    /// Takes what lets a promotion do without a replay, if the slave has stopped with an intact log.
    /// The shard must get no input afterwards.
    pub fn take_standby(&mut self) -> Option<StandbyTables> {
        let is_settled = self.stopped && self.failed.is_none() && self.is_fully_persisted();
        if !is_settled || !self.has_clean_end {
            return None;
        }
        self.readers.take_standby(&self.page.page)
    }

    /// Whether the shard replicates, or waits for its master.
    pub fn is_ready(&self) -> bool {
        self.failed.is_none() && !self.stopping
    }

    /// Why the shard stopped writing, if it did.
    pub fn failure(&self) -> Option<&str> {
        self.failed.as_deref()
    }

    /// The shard's settings.
    pub fn config(&self) -> &ShardConfig {
        &self.config
    }

    /// Sets the runtime's statistics, which are only used for the shard's metrics.
    pub fn set_host_stats(&mut self, host: HostStats) {
        self.metrics.host = host;
    }
}
