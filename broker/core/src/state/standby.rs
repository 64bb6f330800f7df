//! Lets a slave become the master without replaying its log.
//!
//! A replay has two halves. Where each message lies is in the indexes, and in the rows that a slave
//! builds for the next one. All else follows from the records since the last snapshot, to which a
//! slave applies the code of recovery as they arrive. A promotion joins the halves, as a start after
//! a clean stop joins the indexes and the last snapshot.
//!
//! Invariants:
//! - the standby has seen every record since a complete snapshot began, or since the log began. After
//!   a gap or an invalid record there is none until the next snapshot is complete;
//! - it begins again with each snapshot, so it forgets what the master has forgotten without a record;
//! - whatever is missing at a promotion, the log is replayed instead.

use crate::config::ShardConfig;
use crate::index::SegmentIndexRows;
use crate::interface::{CorruptRange, LogFiles, Now};
use crate::log::Segment;
use crate::log::error::OpenError;
use crate::log::recovery::{RecoveredLog, ReplayVisitor, list_segments, replay_known_tail};
use crate::log::replica_page::{PendingTruncation, ReplicaPage};
use crate::state::replay::LogReplayer;
use crate::state::snapshot;
use ringmq_schema::placement::HOME_SHARD;
use ringmq_schema::record::{RecordKind, RecordRef};
use std::collections::BTreeMap;

/// The replay that a slave keeps up to date, without the locations of messages.
pub(crate) struct StandbyReplay {
    config: ShardConfig,
    opened_at: Now,
    /// Base and end of each segment.
    segment_bounds: BTreeMap<u64, u64>,
    /// From the last complete snapshot on.
    current: Option<Box<LogReplayer>>,
    /// From the snapshot on that the master is writing.
    next: Option<Box<LogReplayer>>,
}

/// What a slave that has stopped leaves to its promotion. It is valid while nothing else has opened
/// the shard's files.
pub struct StandbyTables {
    replayer: Box<LogReplayer>,
    /// The rows of the segment with the last record that `replayer` has. They end where the log is
    /// to be read on.
    rows: SegmentIndexRows,
    log_end: u64,
    replica_id: u64,
}

/// Passes the replay with which a slave opens its log to the standby too.
pub(crate) struct ReplayWithStandby<'a> {
    pub(crate) tables: &'a mut LogReplayer,
    pub(crate) standby: &'a mut StandbyReplay,
}

impl StandbyReplay {
    pub(crate) fn new(config: &ShardConfig, now: Now) -> StandbyReplay {
        StandbyReplay {
            config: config.clone(),
            opened_at: now,
            segment_bounds: BTreeMap::new(),
            current: None,
            next: None,
        }
    }

    fn new_replayer(&self) -> Option<Box<LogReplayer>> {
        // A learner is promoted only while it is stopped.
        if self.config.replication.is_learner {
            return None;
        }
        let is_home = self.config.shard == HOME_SHARD;
        let mut replayer = LogReplayer::new(&self.config, is_home, self.opened_at);
        replayer.segment_bounds.clone_from(&self.segment_bounds);
        Some(Box::new(replayer))
    }

    /// The next record is the first of the log.
    pub(crate) fn begin_at_start_of_log(&mut self) {
        self.current = self.new_replayer();
        if let Some(current) = &mut self.current {
            current.begin_at_start_of_log();
        }
    }

    /// Registers the segment of the next records, if it is new.
    pub(crate) fn add_segment(&mut self, segment: Segment) {
        if self.segment_bounds.insert(segment.base, segment.end()).is_none() {
            for replayer in self.current.iter_mut().chain(&mut self.next) {
                replayer.segment_bounds.insert(segment.base, segment.end());
            }
        }
    }

    pub(crate) fn forget_segment(&mut self, base: u64) {
        self.segment_bounds.remove(&base);
    }

    /// Applies the next record of the log.
    pub(crate) fn apply(&mut self, record: &RecordRef<'_>) {
        let Some(kind) = RecordKind::from_code(record.header.prefix.kind) else {
            return self.discard();
        };
        match kind {
            // A new master does not complete the snapshot of the last one.
            RecordKind::Epoch => self.next = None,
            RecordKind::Snapshot if snapshot::is_begin(record.payload) => {
                self.next = self.new_replayer();
            }
            _ => {}
        }
        for replayer in [&mut self.current, &mut self.next] {
            replayer.take_if(|it| it.replay_without_location(kind, record).is_err());
        }
        if let Some(next) = self.next.take_if(|next| next.complete_snapshot.is_some()) {
            self.current = Some(next);
        }
    }

    /// Records are missing.
    pub(crate) fn discard(&mut self) {
        (self.current, self.next) = (None, None);
    }

    /// The records before the snapshot at `begin` were left out, so only its end makes up for them.
    pub(crate) fn require_snapshot(&mut self, begin: u64) {
        self.current.take_if(|current| current.complete_snapshot < Some(begin));
    }

    /// Ends the standby of a slave whose log is durable up to the end that `page` has.
    pub(crate) fn take_tables(
        &mut self,
        rows: SegmentIndexRows,
        page: &ReplicaPage,
    ) -> Option<StandbyTables> {
        let replayer = self.current.take()?;
        Some(StandbyTables { replayer, rows, log_end: page.durable.0, replica_id: page.replica_id })
    }
}

impl std::fmt::Debug for StandbyTables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StandbyTables").field("log_end", &self.log_end).finish_non_exhaustive()
    }
}

impl StandbyTables {
    /// Whether the log with this page is the one that the slave has left.
    pub(crate) fn matches(&self, page: &ReplicaPage) -> bool {
        (page.replica_id, page.durable.0) == (self.replica_id, self.log_end)
            && !page.is_master
            && page.truncation == PendingTruncation::None
    }

    /// Returns what a replay of the log would. Of the log itself, only the units above the last
    /// known watermark are read. `None`: the log must be replayed, which also reports any error.
    pub(crate) fn recover(
        self,
        config: &ShardConfig,
        files: &mut dyn LogFiles,
        now: Now,
    ) -> Option<(LogReplayer, RecoveredLog)> {
        let StandbyTables { replayer, rows, log_end, .. } = self;
        let (unapplied, epoch) = (rows.end..log_end, rows.epoch);
        let segments = list_segments(files).ok()?;
        let mut tables = LogReplayer::new(config, config.shard == HOME_SHARD, now);
        let mut active = None;
        for segment in segments.iter().filter(|segment| segment.base < rows.end) {
            let indexed_until = tables.begin_segment(*segment, files).ok()?;
            if segment.base == rows.base && indexed_until == segment.base {
                active = Some(*segment);
            } else if indexed_until != segment.end() {
                return None;
            }
        }
        if let Some(segment) = active {
            tables.adopt_rows(segment, rows);
        }
        tables.adopt_tables(*replayer, now);
        let (epoch, records) =
            replay_known_tail(config, files, &segments, unapplied, epoch, &mut tables)?;
        let snapshot = tables.complete_snapshot.unwrap_or(0);
        if snapshot < segments.front()?.base {
            return None;
        }
        let corrupt_ranges = tables.finish(Vec::new(), &segments, snapshot);
        let recovered = RecoveredLog {
            segments,
            end: log_end,
            epoch: epoch + 1,
            snapshot,
            // The first unit of the new epoch references the snapshot in any case.
            referenced_snapshot: 0,
            records,
            torn_bytes: 0,
            is_end_guessed: false,
            has_torn_tail: false,
            corrupt_ranges,
        };
        Some((tables, recovered))
    }
}

impl ReplayVisitor for ReplayWithStandby<'_> {
    fn begin_segment(
        &mut self,
        segment: Segment,
        files: &mut dyn LogFiles,
    ) -> Result<u64, OpenError> {
        if segment.base == 0 {
            self.standby.begin_at_start_of_log();
        }
        self.standby.add_segment(segment);
        self.tables.begin_segment(segment, files)
    }

    fn replay_record(
        &mut self,
        segment: Segment,
        record: &RecordRef<'_>,
        applies_state: bool,
    ) -> Result<(), &'static str> {
        if applies_state {
            self.standby.apply(record);
        }
        self.tables.replay_record(segment, record, applies_state)
    }

    fn finish_segment(
        &mut self,
        segment: Segment,
        epoch: u32,
        files: &mut dyn LogFiles,
    ) -> Result<(), OpenError> {
        self.tables.finish_segment(segment, epoch, files)
    }

    fn corrupt_range(&mut self, corrupt: &CorruptRange) {
        self.standby.discard();
        self.tables.corrupt_range(corrupt);
    }
}
