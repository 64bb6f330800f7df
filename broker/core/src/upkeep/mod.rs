//! Keeps a log small and its indexes whole. It runs beside requests, a bounded step at a time.
//!
//! | part | what it does |
//! |---|---|
//! | `seal` | writes the index of a segment that is full, from the rows in `state/sealing.rs` |
//! | `retention` | hides expired messages, and deletes segments that nobody needs |
//! | `size_limit` | divides a topic's `retention_bytes` between the shards |
//! | `compaction` | appends the newest messages of keys again before they expire |
//! | `early_roll` | begins snapshots and segments early, so that expired segments can be deleted |
//! | `punching` | frees the space of expired messages in segments that others still need |
//! | `rebuild` | rebuilds damaged indexes, and makes smaller ones for segments with holes |
//! | `copied` | does what a slave needs of this |
//! | `snapshots` | writes the tables into the log, so that recovery does not need its beginning |

use crate::context::Context;
use crate::index::Indexed;
use crate::seam::{DiskError, Memory, Outbox};
use crate::timers::Timers;
use crate::topics::changes::Changes;
use crate::upkeep::compaction::Renewal;
use crate::upkeep::punching::Punching;
use crate::upkeep::rebuild::Mending;
use crate::upkeep::retention::Retention;
use crate::upkeep::seal::finish_sealing;
use crate::upkeep::snapshots::Snapshots;
use std::collections::BTreeSet;
use std::rc::Rc;

pub(crate) mod compaction;
mod copied;
pub(crate) mod early_roll;
pub(crate) mod punching;
pub(crate) mod rebuild;
pub(crate) mod retention;
pub(crate) mod seal;
mod size_limit;
pub(crate) mod snapshots;

/// See the module.
#[derive(Debug)]
pub(crate) struct Upkeep {
    retention: Retention,
    punching: Punching,
    mending: Mending,
    snapshots: Snapshots,
    renewal: Renewal,
}

impl Upkeep {
    /// For a shard that was just opened. The holes of the segments in `unsure` may not have been
    /// punched.
    pub(crate) fn new(retention: Retention, unsure: BTreeSet<u64>, snapshots: Snapshots) -> Upkeep {
        let (punching, mending) = (Punching::new(unsure), Mending::default());
        Upkeep { retention, punching, mending, snapshots, renewal: Renewal::default() }
    }

    /// When the next step is due, in `Now::mono_us`.
    pub(crate) fn next_wake<M: Memory>(&self, cx: &Context<M>) -> Option<u64> {
        let snapshot = self.snapshots.is_under_way().then_some(0);
        let mending = self.mending.next_wake(&cx.indexes);
        mending.into_iter().chain(snapshot).chain(self.renewal.next_wake(cx)).min()
    }

    /// Continues with everything that is under way.
    pub(crate) fn step<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        changes: &Changes,
        out: &mut Outbox<M::Block>,
    ) {
        self.seal(cx, timers, out);
        self.snapshots.step(cx, changes, out);
        self.step_retention(cx, timers, out);
        self.renew(cx, out);
        self.mending.step(cx, timers, out);
    }

    /// Appends messages again that are about to expire and are the newest of their keys.
    fn renew<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        if let Some(task) = self.retention.wants_renewal.take() {
            self.renewal.begin(task);
        }
        if self.renewal.step(cx, out) {
            self.retention.look_soon(&cx.state.contents);
        }
    }

    /// Messages were read that are to be appended again, or could not be.
    pub(crate) fn latest_read<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        read: u64,
        result: Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        self.renewal.read_ended(cx, read, result, out);
    }

    /// The shard stops and everything is durable. Returns whether every index that can be written
    /// is written.
    pub(crate) fn finish<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        while cx.sealing.has_work() || cx.log.has_sealed() && cx.sealing.is_idle() {
            self.seal(cx, timers, out);
        }
        finish_sealing(cx, out)
    }

    /// The shard stops: writes a whole snapshot at once, if one can begin.
    pub(crate) fn write_snapshot<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        changes: &Changes,
        out: &mut Outbox<M::Block>,
    ) {
        self.snapshots.finish(cx, changes, out);
    }

    /// No timer of a segment is pending any more, or space was freed: punches the next hole.
    pub(crate) fn punch_next<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        out: &mut Outbox<M::Block>,
    ) {
        self.punching.punch_next(cx, timers, out);
    }

    /// The record of a segment's hole is durable.
    pub(crate) fn punch<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        base: u64,
        out: &mut Outbox<M::Block>,
    ) {
        self.punching.punch(cx, base, out);
    }

    /// A hole was punched, or could not be.
    pub(crate) fn punched<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        out: &mut Outbox<M::Block>,
    ) {
        self.punching.punched(cx);
        // The index comes before the next segment, which would take all the space.
        cx.sealing.retry_at(cx.now.mono_us);
        cx.log.retry_segment_soon(cx.now);
        self.punching.punch_next(cx, timers, out);
    }

    /// The index of a segment was written, or could not be.
    pub(crate) fn index_ended<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        base: u64,
        result: Result<Indexed, DiskError>,
    ) {
        if self.mending.awaits(base) {
            self.mending.written(cx, result);
        } else {
            self.index_written(cx, base, result);
        }
    }

    /// A part of a segment whose index is rebuilt was read, or could not be.
    pub(crate) fn segment_read<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        read: u64,
        result: Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        self.mending.read_ended(cx, read, result, out);
    }

    /// Pages that show what can be punched were read, or could not be.
    pub(crate) fn pages_read<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        read: u64,
        result: Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        self.punching.read_ended(cx, timers, read, result, out);
        self.punching.punch_next(cx, timers, out);
    }
}
