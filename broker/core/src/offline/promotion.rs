//! Decides where the log of a learner's shard ends when it is promoted.
//!
//! It keeps all that is complete, and what follows without a gap. A later gap is a torn write, or a
//! hole whose record the learner may not have: the units after it would not be a prefix of the log.
//! Only the newest segments are read, so the time does not depend on the size of the log.

use super::handed_over_moves_in;
use crate::config::ShardConfig;
use crate::interface::{DiskError, LogFiles};
use crate::log::error::OpenError;
use crate::log::recovery::LearnerLog;
use crate::log::replica_page::{LearnerCheckpoint, PendingTruncation, ReplicaPageFile};
use crate::peer::RegistryOp;
use crate::position::LogPosition;
use crate::replicate::truncate::truncate_log;
use crate::state::records::read_change;
use ringmq_schema::record::{FLAG_MOVED, FLAG_REAPPENDED, RecordKind, RecordRef};
use std::collections::BTreeMap;

/// The search for moves goes back this far.
const MOVE_SEARCH_MS: i64 = 3_600_000;
/// A search reads no earlier segment once it has read this much of a shard.
const SEARCH_BYTES_MAX: u64 = 2 << 30;

/// What a promotion keeps of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardPromotion {
    /// Up to when the log is complete, and the last contact with the master.
    pub checkpoint: LearnerCheckpoint,
    /// Where the log is to end.
    pub end: LogPosition,
    /// Store time of the newest record, if the last segments have one.
    pub newest_record_ms: Option<i64>,
}

/// Why a learner's shard cannot be promoted. Its files were not changed.
#[derive(Debug, thiserror::Error)]
pub enum PromotionError {
    /// It has only a part of its master's log.
    #[error("its initial sync is incomplete, so there is no time up to which it has all messages")]
    IncompleteSync,
    /// The disk has lost what the learner had flushed.
    #[error(
        "its log was complete up to position {complete_end}, but is missing or corrupt from \
         {intact_end} on"
    )]
    LostEnd {
        /// Up to where the learner had the log.
        complete_end: LogPosition,
        /// Where the last intact unit ends.
        intact_end: LogPosition,
    },
    /// The log cannot be read.
    #[error(transparent)]
    Open(#[from] OpenError),
}

/// The queues that have lately moved away from a broker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecentMoves {
    /// Store time of the oldest record that was searched.
    pub since_ms: Option<i64>,
    /// By target: the time of the last step that handed messages over to it.
    pub last_step_ms: BTreeMap<String, i64>,
}

impl ShardPromotion {
    /// Reads the replica page and the end of the log, and makes that durable.
    pub fn plan(
        config: &ShardConfig,
        files: &mut dyn LogFiles,
    ) -> Result<ShardPromotion, PromotionError> {
        let page = ReplicaPageFile::open(files, config.log_id, 0).map_err(OpenError::from)?.page;
        let checkpoint = page.learner;
        let complete_end = checkpoint.complete_end;
        let limit = match page.truncation {
            _ if checkpoint.complete_until_ms <= 0 => return Err(PromotionError::IncompleteSync),
            PendingTruncation::Resync(_) => return Err(PromotionError::IncompleteSync),
            PendingTruncation::Truncate(from) => LogPosition(from),
            PendingTruncation::None => LogPosition::MAX,
        };
        let mut log = LearnerLog::open(config, files)?;
        let mut end = LogPosition::ZERO;
        let mut newest_record_ms = None;
        for segment in log.segments.clone().into_iter().filter(|it| it.range().end >= complete_end)
        {
            if segment.range().start >= limit {
                break;
            }
            end = log.read_segment(segment, complete_end, limit, &mut |_, record| {
                newest_record_ms = newest_record_ms.max(Some(record.header.store_ms.get()));
            })?;
            if end < segment.range().end {
                break;
            }
        }
        if end < complete_end {
            return Err(PromotionError::LostEnd { complete_end, intact_end: end });
        }
        // A killed learner's last writes may be readable and not durable. A power failure before the
        // promotion is repeated would leave a gap before `end`.
        files.sync().map_err(OpenError::from)?;
        Ok(ShardPromotion { checkpoint, end, newest_record_ms })
    }

    /// Searches the newest segments for queues that were handed over to other brokers.
    pub fn recent_moves(
        &self,
        config: &ShardConfig,
        files: &mut dyn LogFiles,
    ) -> Result<RecentMoves, OpenError> {
        let from_ms = self.checkpoint.complete_until_ms.saturating_sub(MOVE_SEARCH_MS);
        let mut last_step_ms = BTreeMap::new();
        let since_ms = self.search_back(config, files, from_ms, &mut |_, record| {
            let time_ms = record.header.store_ms.get();
            for (_, target) in handed_over_moves_in(record) {
                let last_ms = last_step_ms.entry(target).or_insert(time_ms);
                *last_ms = time_ms.max(*last_ms);
            }
        })?;
        Ok(RecentMoves { since_ms, last_step_ms })
    }

    /// Ends this shard before its first change of topics or groups that the `home` shard may not have.
    /// Changes begin at the home shard, so it would undo a deletion or a move without what this shard
    /// had, and never resume a queue that this shard has paused for a move.
    ///
    /// Returns the time of a deletion or a step of a move that stays in the log, because later records
    /// have freed earlier parts of it.
    pub fn end_before_change_unknown_to_home(
        &mut self,
        home: &ShardPromotion,
        config: &ShardConfig,
        files: &mut dyn LogFiles,
    ) -> Result<Option<i64>, OpenError> {
        let from_ms = home.checkpoint.complete_until_ms.max(home.newest_record_ms.unwrap_or(0));
        let has_all_segments = files.segments()?.first().is_some_and(|first| first.base == 0);
        let mut changes = Vec::new();
        let mut last_needed_unit = None;
        self.search_back(config, files, from_ms, &mut |unit, record| {
            let time_ms = record.header.store_ms.get();
            if let Some(change) = registry_op_in(record).filter(|_| time_ms >= from_ms) {
                changes.push((unit, time_ms, is_deletion_or_move(&change)));
            }
            let kind = RecordKind::from_code(record.header.prefix.kind);
            if kind == Some(RecordKind::Hole)
                || kind == Some(RecordKind::Snapshot) && !has_all_segments
            {
                last_needed_unit = last_needed_unit.max(Some(unit));
            }
        })?;
        changes.sort_unstable();
        let (kept, removable) =
            changes.split_at(changes.partition_point(|(unit, ..)| Some(*unit) <= last_needed_unit));
        if let Some(&(unit, time_ms, _)) = removable.first() {
            // The other records of that unit were acknowledged after the change.
            self.end = unit;
            self.checkpoint.complete_until_ms = self.checkpoint.complete_until_ms.min(time_ms);
            self.newest_record_ms = self.newest_record_ms.min(Some(time_ms));
        }
        Ok(kept.iter().find(|(.., is_harmful)| *is_harmful).map(|(_, time_ms, _)| *time_ms))
    }

    /// Passes on the records of the newest segments, back to the one that has `from_ms`. Returns the
    /// time of the oldest one.
    fn search_back(
        &self,
        config: &ShardConfig,
        files: &mut dyn LogFiles,
        from_ms: i64,
        visit: &mut dyn FnMut(LogPosition, &RecordRef<'_>),
    ) -> Result<Option<i64>, OpenError> {
        let mut log = LearnerLog::open(config, files)?;
        let mut oldest_ms: Option<i64> = None;
        for segment in log.segments.clone().into_iter().rev().filter(|it| it.base < self.end.0) {
            log.read_segment(segment, self.end, self.end, &mut |unit, record| {
                // A message that was moved or compacted keeps an earlier time.
                if record.header.flags.get() & (FLAG_MOVED | FLAG_REAPPENDED) == 0 {
                    let time_ms = record.header.store_ms.get();
                    oldest_ms = Some(oldest_ms.map_or(time_ms, |it| it.min(time_ms)));
                }
                visit(unit, record);
            })?;
            let is_far_enough = oldest_ms.is_some_and(|oldest_ms| oldest_ms < from_ms);
            if is_far_enough || self.end.0 - segment.base >= SEARCH_BYTES_MAX {
                break;
            }
        }
        Ok(oldest_ms)
    }

    /// Durably removes what follows `end`. It can be repeated. Without its replica page, the log is
    /// then what a restore makes.
    pub fn truncate(files: &mut dyn LogFiles, end: LogPosition) -> Result<(), DiskError> {
        truncate_log(files, end).map(drop)
    }
}

fn registry_op_in(record: &RecordRef<'_>) -> Option<RegistryOp> {
    let kind = RecordKind::from_code(record.header.prefix.kind);
    let is_change = matches!(kind, Some(RecordKind::Topic | RecordKind::Group));
    is_change.then(|| read_change(record.payload))?.map(|it| it.change)
}

fn is_deletion_or_move(change: &RegistryOp) -> bool {
    match change {
        RegistryOp::TopicDeleted { .. } | RegistryOp::GroupDeleted { .. } => true,
        RegistryOp::Topic { settings, .. } => {
            settings.moves.iter().flat_map(|moves| &moves.list).any(|it| it.is_outgoing())
        }
        _ => false,
    }
}
