//! The log of one shard in a data directory that no broker uses.
//!
//! Its tables come from the replay that a starting broker would make.

use super::requests::{MoveResult, move_error};
use super::restorer::SourceLog;
use crate::config::ShardConfig;
use crate::interface::{LogFiles, Now};
use crate::log::error::OpenError;
use crate::log::recovery::{self, TornTailPolicy};
use crate::log::replica_page::ReplicaPage;
use crate::offline::TrashScan;
use crate::state::ShardState;
use crate::state::replay::LogReplayer;
use crate::state::timer_key::TimerKey;
use ringmq_schema::error::Status;
use ringmq_schema::placement::HOME_SHARD;
use ringmq_schema::record::RecordRef;
use std::cell::RefCell;
use std::ops::Range;

/// The log of one shard, with its tables.
pub struct SavedLog {
    files: RefCell<Box<dyn LogFiles>>,
    pub(super) log_id: u64,
    pub(super) shard: u16,
    pub(super) state: ShardState,
    /// The parts of the segments that belong to the log.
    pub(super) ranges: Vec<Range<u64>>,
}

impl std::fmt::Debug for SavedLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the log of shard {}", self.shard)
    }
}

impl SavedLog {
    /// Replays a log. Recovery tidies up, so `files` must ignore writes.
    pub fn open(config: &ShardConfig, mut files: Box<dyn LogFiles>) -> Result<SavedLog, OpenError> {
        let now = Now { mono_us: 0, wall_ms: 0 };
        let mut tables = LogReplayer::new(config, config.shard == HOME_SHARD, now);
        let page = ReplicaPage::default();
        let log = recovery::recover(config, &mut *files, &page, TornTailPolicy::Keep, &mut tables)?;
        tables.finish(log.corrupt_ranges, &log.segments, log.snapshot);
        Ok(SavedLog {
            files: RefCell::new(files),
            log_id: config.log_id,
            shard: config.shard,
            state: tables.state,
            ranges: log.segments.iter().map(|it| it.base..it.end().min(log.end)).collect(),
        })
    }

    /// The names of the topics that the log has.
    pub fn topic_names(&self) -> impl Iterator<Item = &str> {
        self.state.registry.topics().map(|it| it.settings.name.as_str())
    }

    pub(super) fn source(&self) -> SourceLog<impl AsyncFnMut(u64, u32) -> MoveResult<Vec<u8>>> {
        let read = async |position, bytes: u32| {
            let mut found = vec![0; bytes as usize];
            let read = self.files.borrow_mut().read(position, &mut found);
            read.map(|()| found).map_err(|error| move_error(Status::ReadFailed, error))
        };
        SourceLog { log_id: self.log_id, shard: self.shard, read }
    }

    /// Whether a delayed message is pending. The shard's marks pass over those that a move has
    /// handed over, so these need a `scan` of the log.
    pub(super) fn is_pending_timer(
        &self,
        record: &RecordRef<'_>,
        scan: Option<&TrashScan>,
    ) -> bool {
        let key = TimerKey::of_record(record.header);
        let segments = self.ranges.partition_point(|it| it.start <= key.position);
        let base = self.ranges[..segments].last().map_or(0, |it| it.start);
        let is_pending = match scan {
            Some(scan) => scan.is_pending(record),
            None => self.state.timer_marks.is_pending(base, key),
        };
        // A hole is only punched in a segment without pending timers.
        is_pending && self.state.holes.get(base).is_none()
    }
}
