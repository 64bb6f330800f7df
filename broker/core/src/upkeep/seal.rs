//! The steps of [sealing](crate::state::sealing).

use crate::context::Context;
use crate::index::{Coverage, Indexed, TopicRows};
use crate::log::{SealedRows, Segment};
use crate::seam::{Action, DiskError, Memory, Outbox};
use crate::state::sealing::Step;
use crate::timers::Timers;
use crate::upkeep::Upkeep;
use std::sync::Arc;

/// Queues handled in one step.
const QUEUES_A_STEP: usize = 1000;

/// Pause before an index that could not be written is tried again.
const RETRY_US: u64 = 5_000_000;

/// Takes the next step of sealing. Returns a segment whose index is in use from here on, with the
/// topics that it holds.
fn step_sealing<M: Memory>(
    cx: &mut Context<M>,
    out: &mut Outbox<M::Block>,
) -> Option<(u32, Box<[TopicRows]>)> {
    let now = cx.now;
    let mut ended = None;
    let step = std::mem::take(&mut cx.sealing.step);
    cx.sealing.step = match step {
        Step::Idle => match cx.log.take_sealed() {
            None => Step::Idle,
            Some(mut sealed) => {
                let rows = &mut sealed.rows;
                if rows.base < cx.indexes.gaps_until && rows.coverage == Coverage::Complete {
                    rows.coverage = Coverage::Unknown;
                }
                let segment = sealed.segment.number;
                let touched = cx.sealing.take(segment);
                Step::Gather { segment, rows: sealed.rows, touched, at: 0 }
            }
        },
        Step::Gather { segment, mut rows, touched, at } => {
            let end = (at + QUEUES_A_STEP).min(touched.len());
            for &slot in &touched[at..end] {
                cx.state.queues.at_mut(slot).gather(slot, segment, &mut rows);
            }
            if end < touched.len() {
                Step::Gather { segment, rows, touched, at: end }
            } else {
                let rows = Arc::new(rows);
                out.actions.push(Action::WriteIndex { rows: Arc::clone(&rows) });
                Step::Write { segment, rows }
            }
        }
        Step::Retry { segment, rows, due_us } if now.mono_us >= due_us => {
            out.actions.push(Action::WriteIndex { rows: Arc::clone(&rows) });
            Step::Write { segment, rows }
        }
        Step::Replace { segment, indexed, at } => {
            let stretches = &indexed.stretches;
            let mut end = (at + QUEUES_A_STEP).min(stretches.len());
            // A queue's stretches are replaced all at once.
            while end > at
                && end < stretches.len()
                && stretches[end].slot == stretches[end - 1].slot
            {
                end += 1;
            }
            for of_queue in stretches[at..end].chunk_by(|a, b| a.slot == b.slot) {
                cx.state.queues.replace(segment, of_queue);
            }
            if end < stretches.len() {
                Step::Replace { segment, indexed, at: end }
            } else {
                ended = Some((segment, indexed.topics));
                Step::Idle
            }
        }
        waits => waits,
    };
    ended
}

/// The shard stops and everything is durable: writes the indexes that are still missing, and last
/// that of the active segment. Returns whether all is done.
pub(super) fn finish_sealing<M: Memory>(cx: &mut Context<M>, out: &mut Outbox<M::Block>) -> bool {
    loop {
        match &cx.sealing.step {
            Step::Stopped => return true,
            Step::Gather { .. } | Step::Replace { .. } => return false,
            Step::Write { .. } | Step::Last { .. } => return false,
            // The disk refuses. The next start reads the segment instead.
            Step::Retry { .. } => cx.sealing.step = Step::Stopped,
            Step::Idle => cx.sealing.step = index_active(cx, out),
        }
    }
}

fn index_active<M: Memory>(cx: &mut Context<M>, out: &mut Outbox<M::Block>) -> Step {
    let Some(SealedRows { segment, mut rows }) = cx.log.take_active() else {
        return Step::Stopped;
    };
    if cx.indexes.is_lacking(segment.base) {
        // The next start reads the segment instead, and finds what was repaired.
        return Step::Stopped;
    }
    for slot in cx.sealing.take(segment.number) {
        cx.state.queues.at_mut(slot).gather(slot, segment.number, &mut rows);
    }
    out.actions.push(Action::WriteIndex { rows: Arc::new(rows) });
    Step::Last { base: segment.base }
}

impl Upkeep {
    /// The index of a segment was written, or could not be.
    pub(super) fn index_written<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        base: u64,
        result: Result<Indexed, DiskError>,
    ) {
        let now = cx.now;
        // Pages of an index that was replaced are out of date.
        cx.index_pages.forget(base);
        let step = std::mem::take(&mut cx.sealing.step);
        cx.sealing.step = match (step, result) {
            (Step::Write { segment, rows }, Ok(indexed)) if rows.base == base => {
                cx.figures.segments_indexed += 1;
                cx.log.indexed(segment, indexed.pages);
                Step::Replace { segment, indexed, at: 0 }
            }
            (Step::Write { segment, rows }, Err(_)) if rows.base == base => {
                // On a full disk this may last until the segment itself is deleted, so retention
                // must know its topics.
                self.note_topics(cx, segment, &rows.indexed().topics);
                Step::Retry { segment, rows, due_us: now.mono_us + RETRY_US }
            }
            // If it could not be written, the next start creates it.
            (Step::Last { base: last }, _) if last == base => Step::Stopped,
            (other, _) => other,
        };
    }

    /// Takes the next step of sealing.
    pub(crate) fn seal<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        out: &mut Outbox<M::Block>,
    ) {
        if let Some((segment, topics)) = step_sealing(cx, out) {
            self.segment_indexed(cx, timers, segment, &topics);
            if let Some(Segment { base, .. }) = cx.log.segment_numbered(segment) {
                cx.fill_up_index(base);
            }
        }
    }
}
