//! Log maintenance: keeps a log small and its indexes intact. It runs between requests, in bounded
//! steps.
//!
//! | part | what it does |
//! |---|---|
//! | `seal` | writes the index of a segment that is full, from the rows in `state/sealing.rs` |
//! | `retention` | hides expired messages, and deletes segments that nobody needs |
//! | `size_limit` | divides a topic's `retention_bytes` between the shards |
//! | `readable_bytes` | measures a topic for its size limit, and finds its oldest messages |
//! | `compaction` | appends the newest messages of keys again before they expire |
//! | `early_roll` | begins snapshots and segments early, so that expired segments can be deleted |
//! | `hole_punching` | frees the space of expired messages in segments that others still need |
//! | `rebuild` | rebuilds corrupt indexes, and makes smaller ones for segments with holes |
//! | `slave` | runs the maintenance that a slave needs |
//! | `snapshots` | writes the tables into the log, so that recovery does not need its beginning |

use crate::context::ShardContext;
use crate::index::IndexSummary;
use crate::interface::{DiskError, LogBlock, Outbox};
use crate::maintenance::compaction::Compactor;
use crate::maintenance::hole_punching::HolePuncher;
use crate::maintenance::rebuild::IndexRebuilder;
use crate::maintenance::retention::RetentionScanner;
use crate::maintenance::seal::finish_sealing_at_shutdown;
use crate::maintenance::snapshots::SnapshotWriter;
use crate::timers::TimerScheduler;
use crate::topics::changes::RegistryCoordinator;
use std::collections::BTreeSet;
use std::rc::Rc;

pub(crate) mod compaction;
pub(crate) mod early_roll;
pub(crate) mod hole_punching;
mod readable_bytes;
pub(crate) mod rebuild;
pub(crate) mod retention;
pub(crate) mod seal;
mod size_limit;
mod slave;
pub(crate) mod snapshots;

/// A shard's background work on its log: retention, holes, indexes, snapshots and compaction.
#[derive(Debug)]
pub(crate) struct LogMaintenance {
    retention: RetentionScanner,
    punching: HolePuncher,
    index_rebuild: IndexRebuilder,
    snapshots: SnapshotWriter,
    compactor: Compactor,
}

impl LogMaintenance {
    /// The state for a shard that was just opened. The holes of the segments in `unconfirmed_holes`
    /// may not have been punched.
    pub(crate) fn new(
        retention: RetentionScanner,
        unconfirmed_holes: BTreeSet<u64>,
        snapshots: SnapshotWriter,
    ) -> LogMaintenance {
        let punching = HolePuncher::new(unconfirmed_holes);
        let index_rebuild = IndexRebuilder::default();
        LogMaintenance {
            retention,
            punching,
            index_rebuild,
            snapshots,
            compactor: Compactor::default(),
        }
    }

    /// When the next step is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self, cx: &ShardContext) -> Option<u64> {
        let snapshot = self.snapshots.is_in_progress().then_some(0);
        let index_rebuild = self.index_rebuild.next_wake(&cx.indexes);
        let others = self.compactor.next_wake(cx).into_iter().chain(self.retention.next_wake(cx));
        index_rebuild.into_iter().chain(snapshot).chain(others).min()
    }

    /// Runs one step of every maintenance task.
    pub(crate) fn step(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        changes: &RegistryCoordinator,
        out: &mut Outbox,
    ) {
        self.advance_sealing(cx, timers, out);
        self.snapshots.step(cx, changes, out);
        self.step_retention(cx, timers, out);
        self.step_compaction(cx, out);
        self.index_rebuild.step(cx, timers, out);
    }

    /// Appends messages again that are about to expire and are the newest of their keys.
    fn step_compaction(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        if let Some(task) = self.retention.pending_compaction.take() {
            self.compactor.begin(task);
        }
        if self.compactor.step(cx, out) {
            self.retention.request_round(&cx.state.segment_topics);
        }
    }

    /// Handles a completed or failed read for compaction.
    pub(crate) fn complete_compaction_read(
        &mut self,
        cx: &mut ShardContext,
        read: u64,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        self.compactor.complete_read(cx, read, result, out);
    }

    /// Writes the remaining indexes at shutdown, once everything is durable. Returns whether every
    /// index that can be written is written.
    pub(crate) fn write_indexes_at_shutdown(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        out: &mut Outbox,
    ) -> bool {
        while cx.sealing.has_work() || cx.log.has_sealed_rows() && cx.sealing.is_idle() {
            self.advance_sealing(cx, timers, out);
        }
        finish_sealing_at_shutdown(cx, out)
    }

    /// Writes a complete snapshot at shutdown, if one can begin.
    pub(crate) fn write_final_snapshot(
        &mut self,
        cx: &mut ShardContext,
        changes: &RegistryCoordinator,
        out: &mut Outbox,
    ) {
        self.snapshots.write_at_shutdown(cx, changes, out);
    }

    /// Starts on the next hole, after a segment's timers were relocated or space was freed.
    pub(crate) fn punch_next(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        out: &mut Outbox,
    ) {
        self.punching.punch_next(cx, timers, out);
    }

    /// Punches a segment's hole once its record is durable.
    pub(crate) fn punch_hole(&mut self, cx: &mut ShardContext, base: u64, out: &mut Outbox) {
        self.punching.punch(cx, base, out);
    }

    /// Handles a completed or failed hole punch.
    pub(crate) fn complete_punch(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        out: &mut Outbox,
    ) {
        self.punching.complete_punch(cx);
        // Retry the index before the next segment, which would take all the freed space.
        cx.sealing.hasten_index_write_retry(cx.now.mono_us);
        cx.log.retry_segment_soon(cx.now);
        self.punching.punch_next(cx, timers, out);
    }

    /// Handles a completed or failed index write.
    pub(crate) fn complete_index_write(
        &mut self,
        cx: &mut ShardContext,
        base: u64,
        result: Result<IndexSummary, DiskError>,
    ) {
        if self.index_rebuild.is_writing_segment(base) {
            self.index_rebuild.complete_write(cx, result);
        } else {
            self.complete_seal_write(cx, base, result);
        }
    }

    /// Handles a completed or failed segment read for an index rebuild.
    pub(crate) fn complete_rebuild_read(
        &mut self,
        cx: &mut ShardContext,
        read: u64,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        self.index_rebuild.complete_read(cx, read, result, out);
    }

    /// Handles a completed or failed read of index pages for hole punching.
    pub(crate) fn complete_punch_read(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        read: u64,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        self.punching.complete_read(cx, timers, read, result, out);
        self.punching.punch_next(cx, timers, out);
    }
}
