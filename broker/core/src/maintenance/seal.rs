//! The steps of [sealing](crate::state::sealing).

use crate::context::ShardContext;
use crate::index::{IndexCoverage, IndexSummary, TopicTotalsRow};
use crate::interface::{Action, DiskError, Outbox};
use crate::log::{SealedSegmentIndexRows, Segment};
use crate::maintenance::LogMaintenance;
use crate::state::sealing::SealStage;
use crate::timers::TimerScheduler;
use std::sync::Arc;

/// Queues handled in one step.
const QUEUES_PER_STEP: usize = 1000;

/// Backoff before a failed index write is retried.
const RETRY_BACKOFF_US: u64 = 5_000_000;

/// Takes the next step of sealing. Returns a segment whose index is in use from here on, with the
/// topics that it holds.
fn step_sealing(cx: &mut ShardContext, out: &mut Outbox) -> Option<(u32, Box<[TopicTotalsRow]>)> {
    let now = cx.now;
    let mut completed = None;
    let step = std::mem::take(&mut cx.sealing.step);
    cx.sealing.step = match step {
        SealStage::Idle => match cx.log.take_sealed_rows() {
            None => SealStage::Idle,
            Some(mut sealed) => {
                let rows = &mut sealed.rows;
                if rows.base < cx.indexes.replicated_gaps_until
                    && rows.coverage == IndexCoverage::Complete
                {
                    rows.coverage = IndexCoverage::Unknown;
                }
                let segment = sealed.segment.number;
                let touched = cx.sealing.take_queue_slots_of(segment);
                SealStage::CollectEntries {
                    segment,
                    rows: sealed.rows,
                    queue_slots: touched,
                    at: 0,
                }
            }
        },
        SealStage::CollectEntries { segment, mut rows, queue_slots: touched, at } => {
            let end = (at + QUEUES_PER_STEP).min(touched.len());
            for &slot in &touched[at..end] {
                cx.state.queues.at_mut(slot).collect_index_rows(slot, segment, &mut rows);
            }
            if end < touched.len() {
                SealStage::CollectEntries { segment, rows, queue_slots: touched, at: end }
            } else {
                let rows = Arc::new(rows);
                out.actions.push(Action::WriteIndex { rows: Arc::clone(&rows) });
                SealStage::WriteIndex { segment, rows }
            }
        }
        SealStage::RetryWrite { segment, rows, due_us } if now.mono_us >= due_us => {
            out.actions.push(Action::WriteIndex { rows: Arc::clone(&rows) });
            SealStage::WriteIndex { segment, rows }
        }
        SealStage::SwitchToDiskIndex { segment, indexed, at } => {
            let stretches = &indexed.stretches;
            let mut end = (at + QUEUES_PER_STEP).min(stretches.len());
            // A queue's stretches are replaced all at once.
            while end > at
                && end < stretches.len()
                && stretches[end].slot == stretches[end - 1].slot
            {
                end += 1;
            }
            for queue_stretches in stretches[at..end].chunk_by(|a, b| a.slot == b.slot) {
                cx.state.queues.switch_to_disk_index(segment, queue_stretches);
            }
            if end < stretches.len() {
                SealStage::SwitchToDiskIndex { segment, indexed, at: end }
            } else {
                completed = Some((segment, indexed.topics));
                SealStage::Idle
            }
        }
        unchanged => unchanged,
    };
    completed
}

/// At shutdown, once everything is durable: writes the indexes that are still missing, and last
/// that of the active segment. Returns whether all is done.
pub(super) fn finish_sealing_at_shutdown(cx: &mut ShardContext, out: &mut Outbox) -> bool {
    loop {
        match &cx.sealing.step {
            SealStage::Stopped => return true,
            SealStage::CollectEntries { .. } | SealStage::SwitchToDiskIndex { .. } => return false,
            SealStage::WriteIndex { .. } | SealStage::WriteIndexAtShutdown { .. } => return false,
            // The index write failed. The next start reads the segment instead.
            SealStage::RetryWrite { .. } => cx.sealing.step = SealStage::Stopped,
            SealStage::Idle => cx.sealing.step = write_active_index(cx, out),
        }
    }
}

fn write_active_index(cx: &mut ShardContext, out: &mut Outbox) -> SealStage {
    let Some(SealedSegmentIndexRows { segment, mut rows }) = cx.log.take_active_rows() else {
        return SealStage::Stopped;
    };
    if cx.indexes.is_incomplete(segment.base) {
        // The next start reads the segment instead, and finds what was repaired.
        return SealStage::Stopped;
    }
    for slot in cx.sealing.take_queue_slots_of(segment.number) {
        cx.state.queues.at_mut(slot).collect_index_rows(slot, segment.number, &mut rows);
    }
    out.actions.push(Action::WriteIndex { rows: Arc::new(rows) });
    SealStage::WriteIndexAtShutdown { base: segment.base }
}

impl LogMaintenance {
    /// Handles the completed or failed index write of the segment being sealed.
    pub(super) fn complete_seal_write(
        &mut self,
        cx: &mut ShardContext,
        base: u64,
        result: Result<IndexSummary, DiskError>,
    ) {
        let now = cx.now;
        // Pages of an index that was replaced are out of date.
        cx.index_pages.remove_segment(base);
        let step = std::mem::take(&mut cx.sealing.step);
        cx.sealing.step = match (step, result) {
            (SealStage::WriteIndex { segment, rows }, Ok(indexed)) if rows.base == base => {
                cx.metrics.segments_indexed += 1;
                cx.log.set_index(segment, indexed.layout);
                SealStage::SwitchToDiskIndex { segment, indexed, at: 0 }
            }
            (SealStage::WriteIndex { segment, rows }, Err(_)) if rows.base == base => {
                // On a full disk this may last until the segment itself is deleted, so retention
                // must know its topics.
                self.record_segment_topics(cx, segment, &rows.summary().topics);
                SealStage::RetryWrite { segment, rows, due_us: now.mono_us + RETRY_BACKOFF_US }
            }
            // If the final index could not be written, the next start creates it.
            (SealStage::WriteIndexAtShutdown { base: last }, _) if last == base => {
                SealStage::Stopped
            }
            (other, _) => other,
        };
    }

    /// Takes the next step of sealing.
    pub(crate) fn advance_sealing(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        out: &mut Outbox,
    ) {
        if let Some((segment, topics)) = step_sealing(cx, out) {
            self.handle_segment_indexed(cx, timers, segment, &topics);
            if let Some(Segment { base, .. }) = cx.log.segment_by_number(segment) {
                cx.rebuild_index_if_incomplete(base);
            }
        }
    }
}
