//! Serves reads on a slave, from tables built from the replicated log and with the same code as a
//! master.
//!
//! The tables follow the log record by record, as replay builds them. They get a record only when
//! it is below the watermark, so nothing that a reader sees is rolled back by a failover, and no
//! response needs a check of its own. What only a master needs, such as pending timers, open
//! transactions and the sequence numbers of producers, is in the standby (`crate::state::standby`).
//!
//! The same tables give the rows for the indexes of sealed segments, which a slave writes in any
//! case. So they cost little while nobody reads. And they know the log, so corruption is found and
//! repaired from here, as at a master.
//!
//! Invariants:
//! - the log gets no new record: requests that would write one are rejected with `NotMaster`;
//! - nothing is served before the tables are complete, which takes a snapshot after the initial
//!   sync. Tables that were built from a corrupt log are rebuilt after its repair, when the shard
//!   is reopened. The master has what is missing;
//! - what the slave does not have yet is waited for, and never reported as missing.

mod tables;

use crate::calls::runner::FilterFunctionStats;
use crate::config::{ShardConfig, ShardMetrics};
use crate::context::role::ReplicationRole;
use crate::format::WRITTEN_BY_NEWER_VERSION;
use crate::index::IndexCoverage;
use crate::interface::{
    ConnectionId, CorruptRange, DiskError, LogBlock, LogFiles, Memory, Now, Outbox,
};
use crate::log::epochs::Epoch;
use crate::log::error::OpenError;
use crate::log::recovery::{ReplayedSlaveLog, replay_slave_log};
use crate::log::replica_page::{ReplicaPage, ReplicaPageFile};
use crate::log::{ResumePoint, Segment};
use crate::position::LogPosition;
use crate::reads::{DiskReadOwner, ReadId};
use crate::replicate::MasterReplication;
use crate::request::{ReplyTo, RequestResult, request_error};
use crate::shard::Shard;
use crate::shard::open::RecoveredShardParts;
use crate::state::replay::LogReplayer;
use crate::state::standby::{ReplayWithStandby, StandbyReplay, StandbyTables};
use crate::timers::TimerScheduler;
use crate::topics::changes::HomeShardRegistrySync;
use ringmq_access::{Caller, User};
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::HOME_SHARD;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

/// The newest units stay in memory for this long after the last fetch.
const TAIL_CACHE_IDLE_US: u64 = 60_000_000;
/// Backoff for clients whose request the slave cannot serve yet.
const RETRY_AFTER_MS: u32 = 200;

/// A shard that only serves reads, from the part of the log below the high watermark.
pub(crate) struct ReadOnlyShard {
    shard: Shard,
    /// It gets the same records as the tables of `shard`.
    standby: StandbyReplay,
    /// State records are applied: the log is known from its beginning, or a snapshot has begun.
    applies_state_records: bool,
    /// The tables reflect all state in the log.
    are_tables_complete: bool,
    /// Until the watermark is known to be here, readers might see what a failover rolls back.
    serves_from: LogPosition,
    /// Queues had gaps when the log was opened. An index does not say whether they are holes, and the
    /// records that do may be yet to come.
    gaps: StartupOffsetGaps,
    /// Ranges without units that no known hole covers.
    corrupt_ranges: Vec<CorruptRange>,
    reload: ReloadAfterRepair,
    /// Why a record of the log is invalid, if one is.
    invalid_record_reason: Option<&'static str>,
    /// When a consumer last fetched, in `Now::mono_us`.
    fetched_us: Option<u64>,
}

/// Whether the offset gaps found at startup are known to be punched holes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StartupOffsetGaps {
    Unexplained,
    /// The master punched them before its log ended here.
    HolesKnownAt(LogPosition),
}

/// Whether a repair has restored records that the tables were built without.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReloadAfterRepair {
    NotNeeded,
    /// The tables are to be rebuilt as soon as nothing else is missing.
    Pending,
    /// The shard is being reopened.
    Reopening,
}

impl ReadOnlyShard {
    /// Replays a replicated log up to `until`, the last known watermark.
    pub(crate) fn open(
        config: ShardConfig,
        memory: Box<dyn Memory>,
        files: &mut dyn LogFiles,
        page: &ReplicaPage,
        until: LogPosition,
        now: Now,
    ) -> Result<ReadOnlyShard, OpenError> {
        let replay_once = |files: &mut dyn LogFiles, until: u64| {
            let mut tables = LogReplayer::new(&config, false, now);
            let mut standby = StandbyReplay::new(&config, now);
            let mut both = ReplayWithStandby { tables: &mut tables, standby: &mut standby };
            let replayed = replay_slave_log(&config, files, page, until, &mut both)?;
            Result::<_, OpenError>::Ok((tables, standby, replayed))
        };
        let mut replay = |LogPosition(until)| {
            let (mut tables, mut standby, mut replayed) = replay_once(files, until)?;
            if tables.remove_incomplete_indexes(
                &replayed.segments,
                &replayed.corrupt_ranges,
                files,
            )? {
                (tables, standby, replayed) = replay_once(files, until)?;
            }
            let is_complete = is_replay_complete(&replayed, &tables);
            Result::<_, OpenError>::Ok((tables, replayed, is_complete, standby))
        };
        let mut read = replay(until)?;
        if !read.2 {
            // The snapshot that tells the state before the last holes is named after them.
            read = replay(LogPosition::MAX)?;
        }
        let (mut tables, replayed, is_complete, mut standby) = read;
        if let Some(begin) = replayed.snapshot {
            standby.require_snapshot(begin);
        }
        let ReplayedSlaveLog {
            mut segments,
            end,
            content_end,
            epoch,
            records,
            mut corrupt_ranges,
            ..
        } = replayed;
        corrupt_ranges.retain(|range| !tables.state.holes.covers(range.from, range.to));
        if !is_complete {
            tables.state.clear_except_queues();
        }
        // A slave assigns no offsets, so none is skipped because of corruption.
        tables.finish(Vec::new(), &segments, 0);
        let LogReplayer { mut state, rows, sealing: touched, indexes, last_ms, .. } = tables;
        state.pops.init_clock_and_nonces(epoch, now);
        for (number, pages) in indexes {
            segments[number as usize].index = Some(pages);
        }
        state.queues.make_all_visible();
        let has_gap = (0..state.queues.slot_count()).any(|slot| state.queues.at(slot).has_gap());
        let gaps = if has_gap {
            StartupOffsetGaps::Unexplained
        } else {
            StartupOffsetGaps::HolesKnownAt(LogPosition::ZERO)
        };
        (state.timer_marks, state.transactions, state.sequences) = Default::default();
        state.compacted = Default::default();
        let resume = ResumePoint { segments, end, rows, snapshot: 0, referenced_snapshot: 0 };
        let epoch_of_copy = Epoch { number: epoch, id: 0, start: LogPosition(end) };
        let parts = RecoveredShardParts {
            state,
            timers: TimerScheduler::default(),
            sealing: touched,
            unconfirmed_holes: BTreeSet::new(),
            last_ms,
            snapshot_start_and_len: (0, 0),
            replicas: MasterReplication::new(ReplicaPageFile::default(), epoch_of_copy),
            corrupt_ranges: Vec::new(),
            metrics: ShardMetrics { replayed: records, ..ShardMetrics::default() },
        };
        let home =
            (config.shard == HOME_SHARD).then(|| HomeShardRegistrySync::for_slave(config.shards));
        let mut shard = Shard::assemble(config, memory, epoch, resume, parts, home, now);
        shard.cx.role = ReplicationRole::Slave { has_partial_state: false, has_master: false };
        shard.cx.epoch_is_durable = true;
        shard.cx.repairs.has_replicas = true;
        // Only the master knows that no replica has a range, and readers go to it if they get nothing here.
        shard.cx.repairs.set_replica_offline(true, now);
        let serves_from = LogPosition(content_end);
        let fault = None;
        let fetched_us = None;
        shard.scrubber.schedule_scans(&corrupt_ranges);
        Ok(ReadOnlyShard {
            shard,
            standby,
            applies_state_records: is_complete,
            are_tables_complete: is_complete,
            serves_from,
            gaps,
            corrupt_ranges,
            reload: ReloadAfterRepair::NotNeeded,
            invalid_record_reason: fault,
            fetched_us,
        })
    }

    /// Serves nothing before the tables have the record of a hole at this position. As a master, this
    /// broker may have punched it before its page had a watermark that covers the record.
    pub(crate) fn block_reads_until_hole_record(&mut self, position: LogPosition) {
        if let StartupOffsetGaps::HolesKnownAt(end) = &mut self.gaps {
            *end = position.max(*end);
        }
    }

    /// Serves nothing before it has caught up: the records of holes may be lost with the end of the log.
    pub(crate) fn block_reads_until_caught_up(&mut self) {
        self.gaps = StartupOffsetGaps::Unexplained;
    }

    /// Records the end of the master's log: the records up to there explain all gaps.
    pub(crate) fn set_master_end(&mut self, end: LogPosition) {
        if self.gaps == StartupOffsetGaps::Unexplained {
            self.gaps = StartupOffsetGaps::HolesKnownAt(end);
        }
    }

    /// Allocates a block for incoming units.
    pub(crate) fn allocate(&mut self, bytes: usize) -> LogBlock {
        self.shard.cx.log.allocate(bytes)
    }

    /// The log position up to which records are applied to the tables.
    pub(crate) fn applied_end(&self) -> LogPosition {
        LogPosition(self.shard.cx.log.appended())
    }

    /// Whether the tables are intact, end in this epoch, and depend on nothing from `position` on.
    pub(crate) fn has_nothing_from(&self, position: LogPosition, epoch: u32) -> bool {
        self.applied_end() <= position
            && self.shard.cx.log.epoch() == epoch
            && self.are_gaps_known_holes()
            && self.reload == ReloadAfterRepair::NotNeeded
            && !self.is_corrupt()
    }

    /// The log continues at `next`: it begins there, or has a hole before it.
    pub(crate) fn skip_to(&mut self, segment: Option<Segment>, next: LogPosition) {
        let log = &mut self.shard.cx.log;
        segment.into_iter().for_each(|segment| log.begin_replicated_unit(segment));
        let epoch = log.epoch();
        log.finish_replicated_unit(next, epoch);
    }

    /// Records that this range has no write unit: it is a hole, if a later record says so, or
    /// corrupt. State records may have been there too, so the tables wait for a later snapshot.
    pub(crate) fn mark_range_without_units(&mut self, from: LogPosition, to: LogPosition) {
        let from = from.0;
        let to = to.0;
        (self.applies_state_records, self.are_tables_complete) = (false, false);
        self.standby.discard();
        let cx = &mut self.shard.cx;
        cx.indexes.replicated_gaps_until = to;
        cx.state.clear_except_queues();
        cx.state.pops.init_clock_and_nonces(cx.log.epoch(), cx.now);
        match self.corrupt_ranges.last_mut() {
            Some(last) if last.to == from => last.to = to,
            _ => self.corrupt_ranges.push(CorruptRange {
                from,
                to,
                reason: "no write unit begins here",
            }),
        }
    }

    /// Has the scrubber check this position, which may be corrupt rather than a hole.
    pub(crate) fn suspect_corruption(&mut self, position: LogPosition) {
        self.shard.cx.reads.request_scrub(position.0);
    }

    /// The units at this position could not be read to be applied.
    pub(crate) fn note_failed_read(&mut self, position: LogPosition) {
        self.shard.cx.note_failed_read(DiskReadOwner::Replication, position.0);
    }

    /// A corrupt unit begins at this position. A promotion must read its segment, to find its intact records.
    pub(crate) fn mark_corrupt(&mut self, segment: Segment, position: LogPosition) {
        self.shard.cx.log.begin_replicated_unit(segment);
        self.shard.cx.log.mark_rows_partial(position);
    }

    /// Adds units that are about to be applied to the tail cache, if a consumer has fetched
    /// recently.
    pub(crate) fn cache_units(&mut self, range: Range<LogPosition>, block: Option<&Rc<LogBlock>>) {
        let cx = &mut self.shard.cx;
        let is_read =
            self.fetched_us.is_some_and(|at_us| cx.now.mono_us < at_us + TAIL_CACHE_IDLE_US);
        match block.filter(|_| is_read) {
            Some(block) => cx.log.cache_replicated(range, block),
            // The units in memory have no gaps between them.
            None if cx.log.tail.bytes() > 0 => cx.log.tail.clear(),
            None => {}
        }
    }

    /// Retires the first segment once it is applied, and its index is written or not needed.
    /// Returns whether it may be deleted.
    pub(crate) fn try_retire_segment(&mut self, segment: &Segment) -> bool {
        let Shard { cx, maintenance: upkeep, timers, .. } = &mut self.shard;
        let is_retired =
            segment.end() <= cx.log.appended() && upkeep.retire_as_slave(cx, timers, segment);
        if is_retired {
            self.standby.forget_segment(segment.base);
        }
        is_retired
    }

    /// Takes the standby and the rows of the active segment, if both have all records.
    pub(crate) fn take_standby(&mut self, page: &ReplicaPage) -> Option<StandbyTables> {
        if self.is_corrupt() || self.invalid_record_reason.is_some() {
            return None;
        }
        let cx = &mut self.shard.cx;
        let active = cx.log.active_segment();
        let mut rows = cx.log.take_replicated_rows();
        let has_gap = rows.base < cx.indexes.replicated_gaps_until;
        if has_gap || rows.coverage != IndexCoverage::Complete {
            return None;
        }
        for &slot in cx.sealing.queue_slots_in_active(active) {
            cx.state.queues.at_mut(slot).collect_index_rows(slot, active, &mut rows);
        }
        self.standby.take_tables(rows, page)
    }

    /// Whether the index of a segment is written.
    pub(crate) fn has_index(&self, base: u64) -> bool {
        self.shard.cx.log.segment_of(base).is_some_and(|segment| segment.index.is_some())
    }
}

/// Whether replay recovered the complete state of topics, groups and offsets.
fn is_replay_complete(replayed: &ReplayedSlaveLog, tables: &LogReplayer) -> bool {
    let from = match replayed.snapshot {
        Some(begin) if tables.complete_snapshot.is_some() => begin,
        None if replayed.segments.front().is_some_and(|first| first.base == 0) => 0,
        _ => return false,
    };
    replayed.corrupt_ranges.iter().all(|range| range.to <= from)
}

/// Whether requests with this opcode write no record.
fn is_served_by_slave(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::Fetch
            | Opcode::QueryOffsets
            | Opcode::SearchOffsets
            | Opcode::GetMessage
            | Opcode::FindMessages
            | Opcode::QueryLag
            | Opcode::CountMessages
            | Opcode::DescribeTopic
            | Opcode::ListTopics
            | Opcode::QueryQueues
            | Opcode::ListGroups
            | Opcode::ListFunctions
    )
}

impl ReadOnlyShard {
    /// Serves a read-only request. `watermark` is the last known one.
    pub(crate) fn handle_request(
        &mut self,
        connection: ConnectionId,
        frame: Frame<'_>,
        watermark: LogPosition,
        now: Now,
        out: &mut Outbox,
    ) -> RequestResult {
        let reply_to = ReplyTo::from_frame(connection, &frame);
        let Some(opcode) = frame.header.opcode().filter(|opcode| is_served_by_slave(*opcode))
        else {
            let text = format!(
                "this broker is a read-only slave of replica set {}: ask the name server for its \
                 master",
                self.shard.cx.config.broker
            );
            return Err(request_error(Status::NotMaster, text));
        };
        self.check_serving(watermark)?;
        self.shard.cx.now = now;
        if opcode == Opcode::Fetch {
            self.fetched_us = Some(now.mono_us);
        }
        self.shard.dispatch(reply_to, frame, out).map_err(|error| match error.status {
            Status::UnknownTopic | Status::UnknownGroup => {
                let text = format!("{}; only the master knows whether it is new", error.message);
                request_error(Status::NotReady, text).with_retry_after_ms(RETRY_AFTER_MS)
            }
            _ => error,
        })
    }

    /// Looks up a user. Fails while the tables are incomplete.
    pub(crate) fn user(&self, name: &str) -> Result<Option<&User>, String> {
        if !self.are_tables_complete {
            let reason =
                "this slave is still catching up with its master, and does not know all users";
            return Err(reason.to_owned());
        }
        Ok(self.shard.user(name))
    }

    /// Checks that the sender of a request may send it.
    pub(crate) fn check_caller(&self, caller: &Caller, frame: &Frame<'_>) -> RequestResult {
        if let Err(reason) = self.user("")
            && !caller.is_server()
        {
            return Err(request_error(Status::NotReady, reason).with_retry_after_ms(RETRY_AFTER_MS));
        }
        self.shard.cx.authorize(caller, frame)
    }

    /// Sets the sender of the current request, so that lists show only what it may see.
    pub(crate) fn set_caller(&mut self, caller: Option<&Caller>) {
        self.shard.cx.caller = caller.filter(|caller| !caller.is_server()).cloned();
    }

    fn are_gaps_known_holes(&self) -> bool {
        matches!(self.gaps, StartupOffsetGaps::HolesKnownAt(end) if end <= self.applied_end())
    }

    fn check_serving(&self, watermark: LogPosition) -> RequestResult {
        let reason = match (self.invalid_record_reason, self.corrupt_ranges.first()) {
            (Some(WRITTEN_BY_NEWER_VERSION), _) => {
                format!("it cannot read a record of its log: {WRITTEN_BY_NEWER_VERSION}")
            }
            (Some(fault), _) => format!("its log has an invalid record: {fault}"),
            (None, Some(CorruptRange { from, to, .. })) => {
                format!("its log is corrupt from {from} to {to}")
            }
            (None, None) if !self.are_tables_complete => {
                "it is still catching up with its master".to_owned()
            }
            (None, None) if watermark < self.serves_from => {
                "it has not heard from its master since it started".to_owned()
            }
            (None, None) if !self.are_gaps_known_holes() => {
                "it has started and does not know yet which messages have expired".to_owned()
            }
            (None, None) => return Ok(()),
        };
        let broker = &self.shard.cx.config.broker;
        let text = format!("this slave of replica set {broker} cannot serve reads: {reason}");
        Err(request_error(Status::NotReady, text).with_retry_after_ms(RETRY_AFTER_MS))
    }

    /// Handles a completed read of records or of an index.
    pub(crate) fn on_read_complete(
        &mut self,
        read: ReadId,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        self.shard.complete_read(read, result, out);
    }

    /// Handles the result of writing a segment's index.
    pub(crate) fn on_index_written(
        &mut self,
        base: u64,
        result: Result<crate::index::IndexSummary, DiskError>,
    ) {
        let Shard { cx, maintenance: upkeep, .. } = &mut self.shard;
        upkeep.complete_index_write(cx, base, result);
    }

    /// Handles the master's response to a request for a corrupt range.
    pub(crate) fn on_repair_response(&mut self, result: Result<&[u8], String>, out: &mut Outbox) {
        let Shard { cx, scrubber, .. } = &mut self.shard;
        scrubber.handle_replica_response(cx, result, out);
    }

    /// Handles the result of overwriting a corrupt range.
    pub(crate) fn on_repair_written(&mut self, result: Result<(), DiskError>, out: &mut Outbox) {
        let Shard { cx, scrubber, .. } = &mut self.shard;
        let Some(repaired) = scrubber.complete_repair_write(cx, result, out) else { return };
        let overlaps =
            |range: &CorruptRange| range.from < repaired.end && repaired.start < range.to;
        if self.corrupt_ranges.iter().any(overlaps) {
            self.reload = ReloadAfterRepair::Pending;
            cx.log
                .segment_of(repaired.start)
                .into_iter()
                .for_each(|s| cx.indexes.mark_incomplete(s.base));
        }
    }

    /// Whether a repair restored records that the tables are missing, so that the shard must be
    /// reopened. True at most once.
    pub(crate) fn take_reopen_request(&mut self) -> bool {
        let Shard { cx, scrubber, .. } = &self.shard;
        let is_complete = |range: &CorruptRange| {
            // The index of a sealed segment must be complete, because recovery relies on it.
            let segment = cx.log.segment_of(range.from);
            !scrubber.has_corruption_in(range)
                && segment.is_none_or(|segment| cx.recovery_finds_all_records(&segment))
        };
        let can_open = cx.role.has_master() && !cx.stopping && cx.log.failure().is_none();
        let is_outdated = self.reload == ReloadAfterRepair::Pending
            && can_open
            && !scrubber.has_urgent_scan()
            && self.corrupt_ranges.iter().all(is_complete);
        if is_outdated {
            self.reload = ReloadAfterRepair::Reopening;
        }
        is_outdated
    }

    /// Whether the log is known to be corrupt, or has ranges without units that no hole explains.
    pub(crate) fn is_corrupt(&self) -> bool {
        !self.corrupt_ranges.is_empty() || self.shard.scrubber.has_confirmed_corruption()
    }

    /// The disk failed: nothing more is written.
    pub(crate) fn fail(&mut self, reason: &str) {
        self.shard.cx.log.fail(reason.to_owned());
    }

    /// Drops the pending requests of a closed connection.
    pub(crate) fn close_connection(&mut self, connection: ConnectionId) {
        let Shard { cx, fetches, lookups, .. } = &mut self.shard;
        fetches.close_connection(cx, connection);
        lookups.close_connection(connection);
    }

    /// Sets whether records may be sent from file to socket.
    pub(crate) fn set_file_to_socket_enabled(&mut self, can: bool) {
        self.shard.cx.can_transfer = can;
    }

    pub(crate) fn set_durable_writes_on_disk(&mut self, has: bool) {
        self.shard.cx.has_durable_writes_on_disk = has;
    }

    /// Applies the settings that can change at run time.
    pub(crate) fn apply_live_settings(&mut self, new: &ShardConfig) {
        self.shard.cx.config.apply_live_settings(new);
        self.shard.scrubber.handle_rate_change(self.shard.cx.now.mono_us);
    }

    /// Serves requests whose messages have arrived, writes indexes, and scrubs. `has_master`: the
    /// slave is replicating.
    pub(crate) fn step(&mut self, now: Now, has_master: bool, out: &mut Outbox) {
        let shard = &mut self.shard;
        shard.cx.now = now;
        shard.cx.role = ReplicationRole::Slave {
            has_partial_state: shard.cx.role.has_partial_state(),
            has_master,
        };
        // Requests that were pending before a hole must not be checked against incomplete tables. A
        // snapshot may come before the record that says what expired with the hole.
        let is_partial = !self.are_tables_complete || !self.corrupt_ranges.is_empty();
        shard.cx.role = ReplicationRole::Slave { has_partial_state: is_partial, has_master };
        if shard.fetches.next_due().is_some_and(|due| due <= now.mono_us) {
            shard.fetches.serve_due_fetches(&mut shard.cx, out);
        }
        let woken = shard.cx.take_woken();
        if !woken.is_empty() {
            shard.serve_woken(woken, out);
        }
        let Shard { cx, lookups, maintenance: upkeep, timers, scrubber, replicas, .. } = shard;
        lookups.step(cx, out);
        // Incomplete rows must not be written as an index once a reopen is requested.
        if self.reload != ReloadAfterRepair::Reopening {
            upkeep.step_as_slave(cx, timers, out);
            scrubber.step(cx, replicas, out);
        }
        shard.fail_stale_index_reads(out);
    }

    /// Sets the position from which the master's log contains every function deploy.
    pub(crate) fn set_functions_confirmed_from(&mut self, position: LogPosition) {
        self.shard.cx.functions_confirmed_from = position;
    }

    /// Lets readers call functions. Only in a tick, so that the master's acknowledgements do not wait.
    pub(crate) fn step_filter_functions(&mut self, out: &mut Outbox) {
        self.shard.end_revoked_polls(out);
        self.shard.step_function_calls(out);
    }

    /// The counters of each filter function.
    pub(crate) fn function_usage(&self) -> Vec<FilterFunctionStats> {
        self.shard.function_usage()
    }

    /// Completes all pending requests, because the shard stops.
    pub(crate) fn stop(&mut self, out: &mut Outbox) {
        let Shard { cx, fetches, lookups, .. } = &mut self.shard;
        cx.stopping = true;
        fetches.complete_all(cx, out);
        lookups.reject_all(cx, out);
        self.shard.drain_call_queue(out);
    }

    /// Whether no index is being written.
    pub(crate) fn has_no_index_write(&self) -> bool {
        !self.shard.cx.sealing.is_writing() && !self.shard.maintenance.is_writing_index()
    }

    /// When the next step is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self) -> Option<u64> {
        let Shard { cx, fetches, lookups, maintenance: upkeep, scrubber, .. } = &self.shard;
        let readers = fetches
            .next_due()
            .into_iter()
            .chain(lookups.next_wake())
            .chain(self.shard.next_calls_wake());
        if self.reload == ReloadAfterRepair::Reopening {
            return readers.min();
        }
        let upkeep = upkeep.next_wake(cx).into_iter().chain(cx.sealing.next_wake());
        readers.chain(upkeep).chain(scrubber.next_wake(cx)).min()
    }

    /// The metrics of the reads that this slave has served.
    pub(crate) fn metrics(&self) -> ShardMetrics {
        let Shard { cx, fetches, scrubber, .. } = &self.shard;
        let mut metrics = ShardMetrics {
            queues: cx.state.queues.len() as u64,
            topics: cx.state.registry.topics().len() as u64,
            waiting_fetches: fetches.len() as u64,
            tail_bytes: cx.log.tail.bytes() as u64,
            failing_readers: cx.reads.failures.failing_readers(cx.now.mono_us),
            ..cx.metrics
        };
        scrubber.fill_metrics(&mut metrics);
        metrics
    }

    /// Describes each request that waits although nothing will wake it.
    pub(crate) fn stalled_requests(&self) -> Vec<String> {
        self.shard.describe_lost_wake_ups()
    }
}
