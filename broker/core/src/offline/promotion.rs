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
use crate::position::LogPosition;
use crate::replicate::truncate::truncate_log;
use std::collections::BTreeMap;

/// The search for moves goes back this far, or reads this much.
const MOVE_SEARCH_MS: i64 = 3_600_000;
const MOVE_SEARCH_BYTES: u64 = 2 << 30;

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
    /// Reads the replica page and the end of the log.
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
            end = log.read_segment(segment, complete_end, limit, &mut |record| {
                newest_record_ms = newest_record_ms.max(Some(record.header.store_ms.get()));
            })?;
            if end < segment.range().end {
                break;
            }
        }
        if end < complete_end {
            return Err(PromotionError::LostEnd { complete_end, intact_end: end });
        }
        Ok(ShardPromotion { checkpoint, end, newest_record_ms })
    }

    /// Searches the newest segments for queues that were handed over to other brokers.
    pub fn recent_moves(
        &self,
        config: &ShardConfig,
        files: &mut dyn LogFiles,
    ) -> Result<RecentMoves, OpenError> {
        let mut log = LearnerLog::open(config, files)?;
        let from_ms = self.checkpoint.complete_until_ms.saturating_sub(MOVE_SEARCH_MS);
        let mut moves = RecentMoves::default();
        for segment in log.segments.clone().into_iter().rev().filter(|it| it.base < self.end.0) {
            log.read_segment(segment, self.end, self.end, &mut |record| {
                let time_ms = record.header.store_ms.get();
                moves.since_ms = Some(moves.since_ms.map_or(time_ms, |it| it.min(time_ms)));
                for (_, target) in handed_over_moves_in(record) {
                    let last_ms = moves.last_step_ms.entry(target).or_insert(time_ms);
                    *last_ms = time_ms.max(*last_ms);
                }
            })?;
            let is_far_enough = moves.since_ms.is_some_and(|since_ms| since_ms <= from_ms);
            if is_far_enough || self.end.0 - segment.base >= MOVE_SEARCH_BYTES {
                break;
            }
        }
        Ok(moves)
    }

    /// Durably removes what follows `end`. It can be repeated. Without its replica page, the log is
    /// then what a restore makes.
    pub fn truncate(files: &mut dyn LogFiles, end: LogPosition) -> Result<(), DiskError> {
        truncate_log(files, end).map(drop)
    }
}
