//! Opening a shard: replays the log, begins an epoch, and sends the other shards what they need.

use crate::clients::ClientRegistry;
use crate::config::{ReplicationMode, ShardConfig, ShardMetrics};
use crate::context::ShardContext;
use crate::context::deferred::DeferredStep;
use crate::context::repairs::RepairWaits;
use crate::fetch::pending::PendingFetches;
use crate::groups::heartbeat::GroupCoordinator;
use crate::groups::lag::LagTracker;
use crate::interface::{
    BLOCK_BYTES, CorruptRange, LogFiles, Memory, NoReplicas, Now, Outbox, StartupRepairReplicas,
};
use crate::log::epochs::Epoch;
use crate::log::error::OpenError;
use crate::log::recovery::{self, RecoveredLog, TornTailPolicy, check_first_block};
use crate::log::replica_page::{PendingTruncation, ReplicaPageFile, UNKNOWN_REPLICA};
use crate::log::{Log, ResumePoint};
use crate::lookup::ActiveLookups;
use crate::maintenance::LogMaintenance;
use crate::maintenance::early_roll::two_snapshots_bytes;
use crate::maintenance::retention::RetentionScanner;
use crate::maintenance::snapshots::SnapshotWriter;
use crate::moves::import::skip_missing_offsets;
use crate::moves::list::MoveReports;
use crate::peer::PeerMessage;
use crate::pop::pending::PendingPops;
use crate::position::LogPosition;
use crate::replicate::MasterReplication;
use crate::replicate::minimum::{has_minimum, reset_expected_replicas};
use crate::replicate::truncate::finish_truncation;
use crate::replies::ReplyRouter;
use crate::scrub::Scrubber;
use crate::scrub::at_start::repair_log;
use crate::scrub::tail::{check_not_behind_replicas, repair_tail};
use crate::shard::Shard;
use crate::state::records::CommittedOffset;
use crate::state::replay::LogReplayer;
use crate::state::sealing::SegmentSealer;
use crate::state::standby::StandbyTables;
use crate::state::{ShardState, records as state};
use crate::timers::TimerScheduler;
use crate::topics::changes::{HomeShardRegistrySync, RegistryCoordinator};
use crate::transactions::TransactionCoordinator;
use ringmq_schema::limits::QUEUES_PER_REQUEST_MAX;
use ringmq_schema::placement::{HOME_SHARD, shard_of_group};
use ringmq_schema::record::RecordKind;
use std::collections::BTreeSet;

/// Checks the first block of a segment, before any file of a data directory is opened for use.
/// Rejects a file of another log or of a newer version.
pub fn check_segment_identity(
    config: &ShardConfig,
    base: u64,
    first_block: &[u8],
) -> Result<(), OpenError> {
    check_first_block(config.log_id, u32::from(config.shard), base, first_block)
}

/// The recovered state from which a shard is assembled, besides its log.
pub(crate) struct RecoveredShardParts {
    pub(crate) state: ShardState,
    pub(crate) timers: TimerScheduler,
    pub(crate) sealing: SegmentSealer,
    /// See [`LogReplayer::unconfirmed_holes`].
    pub(crate) unconfirmed_holes: BTreeSet<u64>,
    /// See [`LogReplayer::last_ms`].
    pub(crate) last_ms: Option<i64>,
    /// Start position and length of the last snapshot.
    pub(crate) snapshot_start_and_len: (u64, u64),
    pub(crate) replicas: MasterReplication,
    pub(crate) corrupt_ranges: Vec<CorruptRange>,
    pub(crate) metrics: ShardMetrics,
}

/// Replays the log of a master.
fn replay_log(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
    page: &ReplicaPageFile,
    tail: TornTailPolicy,
    now: Now,
) -> Result<(LogReplayer, RecoveredLog), OpenError> {
    let mut tables = LogReplayer::new(config, config.shard == HOME_SHARD, now);
    let mut recovered = recovery::recover(config, files, &page.page, tail, &mut tables)?;
    let corrupt_ranges = std::mem::take(&mut recovered.corrupt_ranges);
    recovered.corrupt_ranges =
        tables.finish(corrupt_ranges, &recovered.segments, recovered.snapshot);
    Ok((tables, recovered))
}

/// Replays and repairs the log until the tables have everything that any replica has. A master
/// derives state from its tables and persists it, so what is missing at this point stays lost. Also
/// returns the number of repaired bytes.
fn replay_and_repair_log(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
    other_replicas: &mut dyn StartupRepairReplicas,
    page: &ReplicaPageFile,
    standby: Option<StandbyTables>,
    now: Now,
) -> Result<(LogReplayer, RecoveredLog, u64), OpenError> {
    // Neither a controller nor an operator has compared this log with the others.
    let resumes_as_master =
        (page.page.is_master || !page.exists) && config.replication.elected.is_none();
    // A torn tail may be an acknowledged write. A master that is restarted while it waits must find
    // it again.
    let tail = if page.is_in_replica_set() && page.page.sync_replication {
        TornTailPolicy::Keep
    } else {
        TornTailPolicy::Truncate
    };
    let (mut tables, mut recovered) = match standby.and_then(|it| it.recover(config, files, now)) {
        Some(in_place) => in_place,
        None => replay_log(config, files, page, tail, now)?,
    };
    // Only the replay that truncates the torn tail sees it and its epochs.
    let torn_bytes = recovered.torn_bytes;
    let epoch = recovered.epoch;
    if tables.remove_incomplete_indexes(&recovered.segments, &recovered.corrupt_ranges, files)? {
        (tables, recovered) = replay_log(config, files, page, tail, now)?;
    }
    let mut repaired_bytes = 0;
    if page.is_in_replica_set() && !recovered.corrupt_ranges.is_empty() {
        repaired_bytes = repair_log(
            config,
            &recovered,
            &tables.state.holes,
            &page.page.epochs,
            files,
            other_replicas,
        )?;
    }
    if recovered.has_torn_tail
        || resumes_as_master && page.is_in_replica_set() && recovered.is_end_guessed
    {
        // A disk can also lose its last writes without a trace, and the slaves would truncate them.
        let expected = &page.page.expected_replicas;
        let has_slaves = page.page.sync_replication && !expected.is_empty();
        let numbers = expected.iter().copied().filter(|it| *it != UNKNOWN_REPLICA);
        other_replicas.expect_slaves(numbers.collect());
        let waits = resumes_as_master && (recovered.has_torn_tail || has_slaves);
        repaired_bytes +=
            repair_tail(config, &recovered, &page.page.epochs, waits, files, other_replicas)?;
    }
    if repaired_bytes > 0 || recovered.has_torn_tail {
        (tables, recovered) = replay_log(config, files, page, TornTailPolicy::Truncate, now)?;
    }
    // A log without a replica page is compared too: it may be a restored backup.
    let is_compared = match config.replication.mode {
        ReplicationMode::Auto => recovered.end > 0,
        mode => mode == ReplicationMode::Sync,
    };
    if resumes_as_master && is_compared && !config.replication.skips_unrepaired {
        check_not_behind_replicas(config, &recovered, &page.page.epochs, other_replicas)?;
    }
    recovery::remove_clean_stop_index(config, files, &recovered.segments)?;
    recovered.torn_bytes = torn_bytes.max(recovered.torn_bytes);
    recovered.epoch = epoch.max(recovered.epoch);
    Ok((tables, recovered, repaired_bytes))
}

impl Shard {
    /// Recovers the shard from its files and begins a new epoch. The first unit of the epoch and
    /// the messages to other shards are left in `out`. Requests are rejected with `NotReady` until
    /// the epoch is durable.
    pub fn open(
        config: ShardConfig,
        memory: Box<dyn Memory>,
        files: &mut dyn LogFiles,
        now: Now,
        out: &mut Outbox,
    ) -> Result<Shard, OpenError> {
        Shard::open_in_replica_set(config, None, memory, files, &mut NoReplicas, now, out)
    }

    /// Like [`Shard::open`], for a master that has other replicas. Corruption that recovery finds
    /// is repaired from them first. That may take long, and `now` is the time before it.
    /// With the tables that a slave has left on these files, the log need not be replayed.
    pub fn open_in_replica_set(
        config: ShardConfig,
        standby: Option<StandbyTables>,
        memory: Box<dyn Memory>,
        files: &mut dyn LogFiles,
        other_replicas: &mut dyn StartupRepairReplicas,
        now: Now,
        out: &mut Outbox,
    ) -> Result<Shard, OpenError> {
        check_config(&config)?;
        let mut page = ReplicaPageFile::open(files, config.log_id, config.replication.replica_id)?;
        let standby = standby.filter(|standby| standby.matches(&page.page));
        let unreplayed_bytes = recovery::replay_staging_ring(&config, files)?;
        match page.page.truncation {
            PendingTruncation::None => {}
            // This replica was promoted meanwhile. Everything that all replicas had lies before the
            // truncation point.
            PendingTruncation::Truncate(_) => _ = finish_truncation(&mut page, files)?,
            PendingTruncation::Resync(_) => {
                return Err(OpenError::IncompleteReplica {
                    what: "replicate its log from the start",
                });
            }
        }
        let is_home = config.shard == HOME_SHARD;
        let (tables, recovered, repaired_bytes) =
            replay_and_repair_log(&config, files, other_replicas, &page, standby, now)?;
        let RecoveredLog {
            mut segments,
            end,
            epoch,
            snapshot,
            records,
            torn_bytes,
            corrupt_ranges,
            referenced_snapshot: named,
            ..
        } = recovered;
        let torn_bytes = torn_bytes + unreplayed_bytes;
        let elected = config.replication.elected.as_ref();
        let epoch = elected.map_or(epoch, |elected| elected.epoch.max(epoch));
        let LogReplayer { mut state, rows, sealing: touched, indexes, .. } = tables;
        state.finish_replay();
        state.compacted.mark_reappended(end);
        state.pops.init_clock_and_nonces(epoch, now);
        for (number, pages) in indexes {
            segments[number as usize].index = Some(pages);
        }
        // A hole is only punched in a segment without pending timers.
        for segment in segments.iter().filter(|segment| state.holes.get(segment.base).is_some()) {
            state.timer_marks.drop_stragglers(segment.base, segment.end());
        }
        let mut timer_rows = tables.timer_rows;
        timer_rows.retain(|(base, _)| state.holes.get(*base).is_none());
        let indexed =
            segments.iter().filter_map(|segment| segment.index.map(|i| (segment.base, i)));
        let indexed = indexed.filter(|(base, _)| state.holes.get(*base).is_none());
        let timers = TimerScheduler::open(&state.timer_marks, timer_rows, indexed);
        // Recovery made the whole log durable, so consumers may see it.
        state.queues.make_all_visible();
        let ShardState { queues, offsets, .. } = &mut state;
        let rewound =
            offsets.rewind_to_queue_ends(|id| queues.get(id).map_or(0, |queue| queue.next));
        let fenced_bytes: u64 = corrupt_ranges.iter().map(|range| range.to - range.from).sum();
        let is_first = |moved: &&CommittedOffset| queues.mark_truncated(moved.queue);
        let queues_set_back = rewound.iter().filter(is_first).count() as u64;
        let metrics = ShardMetrics {
            replayed: records,
            torn_bytes,
            unreplayed_bytes,
            corrupt_bytes: fenced_bytes + repaired_bytes,
            repaired_bytes,
            queues_rewound: queues_set_back,
            ..ShardMetrics::default()
        };
        let resume = ResumePoint { segments, end, rows, snapshot, referenced_snapshot: named };
        let new_epoch =
            Epoch { number: epoch, id: config.replication.epoch_id, start: LogPosition(end) };
        // A manually promoted replica no longer waits for a controller.
        page.page.has_controller = elected.is_some();
        if page.exists || elected.is_some() {
            reset_expected_replicas(&mut page.page, &config.replication);
            // The units from here on are this replica's own.
            (page.page.is_master, page.page.durable) = (true, new_epoch.start);
            // Only an operator can promote a replica that has lost part of its log.
            page.page.watermark = page.page.watermark.min(new_epoch.start);
            page.page.sync_replication = has_minimum(&page.page, &config.replication);
            page.page.epochs.truncate(new_epoch.start);
            page.page.epochs.begin(new_epoch);
            page.store(files)?;
        }
        let mut replicas = MasterReplication::new(page, new_epoch);
        replicas.init_in_sync_set(&config.replication, now);
        let parts = RecoveredShardParts {
            state,
            timers,
            sealing: touched,
            unconfirmed_holes: tables.unconfirmed_holes,
            last_ms: tables.last_ms,
            snapshot_start_and_len: (snapshot, tables.snapshot_bytes),
            replicas,
            corrupt_ranges,
            metrics,
        };
        let home =
            is_home.then(|| HomeShardRegistrySync::new(config.shards, &parts.state.registry));
        let mut shard = Shard::assemble(config, memory, epoch, resume, parts, home, now);
        shard.transactions.schedule_startup_check_backs(&shard.cx);
        shard.begin_epoch(&rewound, out);
        Ok(shard)
    }

    /// Builds a shard from its replayed tables.
    pub(crate) fn assemble(
        config: ShardConfig,
        memory: Box<dyn Memory>,
        epoch: u32,
        resume: ResumePoint,
        parts: RecoveredShardParts,
        home: Option<HomeShardRegistrySync>,
        now: Now,
    ) -> Shard {
        let RecoveredShardParts {
            mut state,
            timers,
            sealing,
            unconfirmed_holes,
            last_ms,
            replicas,
            corrupt_ranges,
            metrics,
            ..
        } = parts;
        let (snapshot, snapshot_bytes) = parts.snapshot_start_and_len;
        let end = resume.end;
        let mut log = Log::new(&config, memory, epoch, resume, now);
        let active = log.active_segment();
        let hold_ms = config.clock_hold_ms;
        state.clock_jumps.init_reference_time(last_ms, now);
        let retention =
            RetentionScanner::new(&mut state.segment_topics, active, last_ms, hold_ms, now);
        let snapshots = SnapshotWriter::new(snapshot, snapshot_bytes, end);
        log.set_disk_full_reserve(two_snapshots_bytes(&snapshots));
        log.set_clock(retention.clock());
        let maintenance = LogMaintenance::new(retention, unconfirmed_holes, snapshots);
        let repairs =
            RepairWaits::new(&config.replication, replicas.was_ever_replicated(), &corrupt_ranges);
        let mut shard = Shard {
            maintenance,
            fetches: PendingFetches::default(),
            pending_pops: PendingPops::default(),
            lookups: ActiveLookups::default(),
            timers,
            transactions: TransactionCoordinator::default(),
            replies: ReplyRouter::default(),
            clients: ClientRegistry::default(),
            groups: GroupCoordinator::new(now),
            needs_settings_check: home.is_some(),
            changes: RegistryCoordinator { home },
            move_reports: MoveReports::default(),
            lags: LagTracker::default(),
            replicas,
            scrubber: Scrubber::new(&corrupt_ranges),
            corrupt_ranges,
            held_reads: Default::default(),
            stopped: false,
            cx: ShardContext::new(config, log, state, sealing, repairs, metrics, now),
        };
        let ShardState { registry, pops, .. } = &mut shard.cx.state;
        for group in registry.groups() {
            pops.set_attempts_max(group.id, group.settings.attempt_limit());
        }
        shard
    }

    fn begin_epoch(&mut self, rewound_offsets: &[CommittedOffset], out: &mut Outbox) {
        let now = self.cx.now;
        let mut end = self.cx.log.append_state(RecordKind::Epoch, &[], true, now, out);
        for offsets in rewound_offsets.chunks(QUEUES_PER_REQUEST_MAX) {
            let payload = state::write_offsets(offsets);
            end = self.cx.log.append_state(RecordKind::Offsets, &payload, true, now, out);
        }
        let topics = self.cx.state.registry.topics().filter(|it| it.settings.moves.is_some());
        for topic in topics.map(|it| it.id).collect::<Vec<_>>() {
            skip_missing_offsets(&mut self.cx, topic, None, out);
        }
        let appended = self.cx.log.appended();
        self.cx.jump_at_start_of_epoch(out);
        if self.cx.log.appended() != appended {
            // No message gets an offset before the jumps are durable on all in-sync replicas.
            end = self.cx.log.appended();
        }
        self.replicas.set_epoch_record_end(LogPosition(end));
        self.cx.deferred.push(end, true, DeferredStep::EpochDurable);
        self.cx.log.group_commit(now, out);
        let owners: Vec<_> = self.cx.state.offsets.owners().collect();
        for ownership in owners {
            let Some(group) = self.cx.state.registry.group(ownership.group) else { continue };
            let to = shard_of_group(&group.name, self.cx.config.shards);
            self.cx.send_to_shard(to, PeerMessage::RecoveredOwnership(ownership), out);
        }
        self.cx.restart_readers_with_differing_filters(out);
        self.cx.log.group_commit(now, out);
    }
}

pub(crate) fn check_config(config: &ShardConfig) -> Result<(), OpenError> {
    let invalid = |text: String| Err(OpenError::Config(text));
    let segment = config.segment_bytes;
    let unit = config.unit_bytes as u64;
    if config.shards == 0 || config.shard >= config.shards {
        return invalid(format!("there is no shard {} of {}", config.shard, config.shards));
    }
    if !segment.is_multiple_of(BLOCK_BYTES as u64) || segment < 2 * unit || segment > 1 << 40 {
        return invalid(format!(
            "segment_bytes {segment} must be a multiple of {BLOCK_BYTES}, at least twice unit_bytes {unit}"
        ));
    }
    let first = config.first_segment_bytes;
    if !first.is_multiple_of(BLOCK_BYTES as u64) || first < 16 * BLOCK_BYTES as u64 {
        let min = 16 * BLOCK_BYTES;
        return invalid(format!(
            "first_segment_bytes {first} must be a multiple of {BLOCK_BYTES}, at least {min}"
        ));
    }
    if !unit.is_multiple_of(BLOCK_BYTES as u64)
        || unit == 0
        || config.units_in_flight == 0
        || config.small_units_in_flight == 0
    {
        return invalid(format!(
            "unit_bytes {unit} must be a multiple of {BLOCK_BYTES}, and units must be allowed in flight"
        ));
    }
    Ok(())
}
